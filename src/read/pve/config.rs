//! Parses a guest config into sections and `key: value` lines, the same way Proxmox VE does.
//!
//! Follows `PVE::QemuServer::parse_vm_config` and `PVE::LXC::Config::parse_pct_config`, which
//! differ in small ways. Values are not interpreted here.

use crate::facts::pve::config_types::{Kind, Note};
use crate::facts::pve::perl::{
    self, PerlPattern, all_blank, boolean, is_true, lossy, name_excerpt, trim_end, trim_start,
};
use crate::facts::pve::version::Version;
use crate::read::pve::drive::{self, DriveOption, container_key, vm_key};
use crate::read::pve::packages::has_version;
use crate::read::pve::vm_setting::{rejection, vm_setting};
use crate::sys::root::Root;
use std::collections::{BTreeMap, HashMap, HashSet};

/// A guest config, split into sections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestConfig {
    /// The main section, which always exists.
    pub main: GuestSection,
    /// All other sections, in the file's order.
    pub others: Vec<GuestSection>,
    /// The lines that Proxmox VE ignores or misreads.
    pub notes: Vec<Note>,
    /// The line on which Proxmox VE's parser dies, and why.
    pub fatal: Option<Note>,
    /// Snapshots with a `snapstate`: a task is creating or deleting them, or was interrupted.
    pub unfinished_snapshots: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestSection {
    pub kind: SectionKind,
    /// The line of its header; 0 for the main section.
    pub line: usize,
    /// Its `key: value` lines in file order, including duplicate keys.
    pub entries: Vec<KeyValue>,
    /// The lines that are left out of `entries`, because no release has a slot with their number.
    pub impossible_slots: Vec<KeyValue>,
}

/// The kind of a section, as determined by its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SectionKind {
    /// Everything before the first header: the guest's current config.
    Main,
    /// `[PENDING]`, in a container `[pve:pending]`.
    Pending,
    /// `[name]`: a snapshot.
    Snapshot(String),
    /// `[special:…]` of a VM.
    Special(String),
    /// Any other header of a VM: PVE skips its lines.
    Unknown(String),
}

/// A `key: value` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    /// Its line, counted from 1.
    pub line: usize,
    pub key: String,
    /// The trimmed value. If it is all whitespace, the last whitespace character is kept.
    pub value: Vec<u8>,
}

impl GuestSection {
    fn new(kind: SectionKind, line: usize) -> Self {
        Self { kind, line, entries: Vec::new(), impossible_slots: Vec::new() }
    }

    /// Returns the last line with this key.
    pub fn last(&self, key: &str) -> Option<&KeyValue> {
        self.entries.iter().rfind(|entry| entry.key == key)
    }

    /// Returns the entries, keeping only the last line of a duplicated key.
    pub(super) fn last_of_each(&self) -> Vec<&KeyValue> {
        let mut seen = HashSet::new();
        let latest_first = self.entries.iter().rev();
        let mut last = Vec::from_iter(latest_first.filter(|entry| seen.insert(&entry.key)));
        last.reverse();
        last
    }

    /// Returns one line for each key: the last valid one, or else the first.
    pub(super) fn valid_of_each(&self, kind: Kind) -> impl Iterator<Item = &KeyValue> {
        let mut by_key = BTreeMap::new();
        for entry in &self.entries {
            if !by_key.contains_key(&entry.key) || passes_check(kind, entry) {
                by_key.insert(&entry.key, entry);
            }
        }
        by_key.into_values()
    }

    /// Returns a setting's effective value. If the key is duplicated the last line wins; for a VM,
    /// the last line that passes validation.
    pub(crate) fn setting(&self, kind: Kind, key: &str) -> Option<&[u8]> {
        let lines = self.entries.iter().filter(|entry| entry.key == key);
        let mut values = lines.rev().map(|entry| &entry.value[..]);
        match kind {
            Kind::Qemu => values.find_map(|value| vm_setting(key, value)),
            Kind::Lxc => values.next(),
        }
    }

    /// Whether a boolean setting such as `onboot` is on.
    pub(super) fn is_on(&self, kind: Kind, key: &str) -> bool {
        self.setting(kind, key).is_some_and(|text| boolean(text).unwrap_or(is_true(text)))
    }
}

/// How many of a config's ignored lines are named. The rest are only counted.
pub(super) const LINES_NAMED: usize = 10;

/// Describes the ignored lines that are not named. It is said of the first of them.
pub(super) fn remaining_lines(count: usize) -> String {
    format!("{count} more lines like these, from this one on")
}

/// Replaces all but the first notes with their number. A note about a container's root disk always
/// stays, because it decides whether the container starts.
pub(super) fn abridge_notes(notes: &mut Vec<Note>) {
    if notes.len() <= LINES_NAMED + 3 {
        return;
    }
    let mut rest = notes.split_off(LINES_NAMED);
    let of_root = rest.iter().position(|note| note.disk.as_deref() == Some("rootfs"));
    notes.extend(of_root.map(|index| rest.remove(index)));
    // A disk that the guest starts without is a warning, which a mere count would hide.
    let of_disk = rest.iter().position(|note| note.disk.is_some());
    notes.extend(of_disk.map(|index| rest.remove(index)));
    let count = |first: &Note| Note::new(&first.file, first.line, remaining_lines(rest.len()));
    notes.extend(rest.first().map(count));
}

/// The key in the pending section that lists the settings to remove.
pub(super) const DELETE: &str = "delete";

const SNAPSTATE: &[u8] = b"snapstate:";

impl GuestConfig {
    pub fn has_pending(&self) -> bool {
        self.others.iter().any(|section| section.kind == SectionKind::Pending)
    }

    /// The main section with the pending changes applied (`vmconfig_apply_pending`).
    pub fn with_pending(mut self, kind: Kind) -> GuestSection {
        // If there are several pending sections, the last one wins.
        let pending = self.others.into_iter().rfind(|section| section.kind == SectionKind::Pending);
        let pending = pending.map_or_default(|section| section.entries).into_iter();
        let (gone, set): (Vec<_>, Vec<_>) = pending.partition(|entry| entry.key == DELETE);
        // If there are several `delete` lines, the last one wins.
        if let Some(entry) = gone.last() {
            let keys = lossy(&entry.value);
            let is_between = |c: char| [',', ';', '\0'].contains(&c) || c.is_ascii_whitespace();
            let keys: HashSet<&str> =
                keys.split(is_between).map(|key| key.trim_start_matches('!')).collect();
            self.main.entries.retain(|old| !keys.contains(old.key.as_str()));
        }
        let mut set_keys: HashSet<_> = self.main.entries.iter().map(|it| it.key.clone()).collect();
        let mut applied_lines = HashMap::new();
        for new in set {
            // Proxmox VE ignores an invalid line and keeps the current value.
            if set_keys.contains(&new.key) && !passes_check(kind, &new) {
                continue;
            }
            applied_lines.insert(new.key.clone(), new.line);
            if is_yet_to_be_created(kind, &new) {
                set_keys.remove(&new.key);
            } else {
                set_keys.insert(new.key.clone());
                self.main.entries.push(new);
            }
        }
        self.main.entries.retain(|it| applied_lines.get(&it.key).is_none_or(|at| *at == it.line));
        self.main
    }
}

/// Whether a container's mount point names a size, as in `ceph:8`. Proxmox VE creates the volume
/// when it applies the line (`apply_pending_mountpoint`).
pub(super) fn is_yet_to_be_created(kind: Kind, entry: &KeyValue) -> bool {
    static SIZE: PerlPattern = PerlPattern::new(r"^[^:\s]+:\d+(\.\d+)?$");
    let is_size = |bus| SIZE.is_match(drive::read_drive(bus, &entry.value).file);
    kind == Kind::Lxc
        && matches!(container_key(&entry.key), DriveOption::Volume(bus, _) if is_size(bus))
}

/// Whether Proxmox VE accepts a line's value. It rejects truncated values and unknown options.
fn passes_check(kind: Kind, entry: &KeyValue) -> bool {
    let key = match kind {
        Kind::Qemu => vm_key(&entry.key),
        Kind::Lxc => container_key(&entry.key),
    };
    match key {
        DriveOption::Volume(bus, _) => drive::read_drive(bus, &entry.value).rejected.is_none(),
        DriveOption::NoSlot { .. } => false,
        DriveOption::Other if kind == Kind::Lxc => true,
        DriveOption::Other => {
            rejection(kind, &entry.key, &entry.value).is_none_or(|it| it.unknown_option)
        }
    }
}

/// Parses a guest config into sections. `file` is only used in the notes.
pub fn parse_config(kind: Kind, file: &str, bytes: &[u8]) -> GuestConfig {
    parse_lines(kind, file, bytes, false)
}

/// Like [`parse_config`], but keeps a line that merely ends like a `snapstate` if the installed
/// Proxmox VE is known to keep it.
pub(super) fn parse_as_installed(root: &Root, kind: Kind, file: &str, bytes: &[u8]) -> GuestConfig {
    /// The first version of qemu-server that looks for `snapstate` only at the start of a line.
    const ANCHORS_SNAPSTATE: Version = [9, 2, 16];
    let mut lines = bytes.split(|&byte| byte == b'\n');
    // Few configs have such a line, and dpkg's database is large.
    let anchors_snapstate = kind == Kind::Qemu
        && lines.any(|line| is_snapstate(line) && !line.starts_with(SNAPSTATE))
        && has_version(root, "qemu-server", ANCHORS_SNAPSTATE) == Ok(true);
    parse_lines(kind, file, bytes, anchors_snapstate)
}

fn parse_lines(kind: Kind, file: &str, bytes: &[u8], anchors_snapstate: bool) -> GuestConfig {
    let config = GuestConfig {
        main: GuestSection::new(SectionKind::Main, 0),
        others: Vec::new(),
        notes: Vec::new(),
        fatal: None,
        unfinished_snapshots: Vec::new(),
    };
    let mut reader = ConfigReader {
        kind,
        file,
        anchors_snapstate,
        config,
        snapshots_key: false,
        lxc_key: false,
    };
    for (number, line) in (1..).zip(bytes.split(|&byte| byte == b'\n')) {
        reader.line(number, line);
    }
    note_duplicate_sections(file, &mut reader.config);
    // A disk that also has a valid line is not missing.
    let GuestConfig { main, notes, .. } = &mut reader.config;
    let keys: HashSet<&String> = main.entries.iter().map(|entry| &entry.key).collect();
    for note in notes {
        note.disk.take_if(|disk| keys.contains(disk));
    }
    reader.config
}

enum ConfigLine<'a> {
    /// A blank line, a comment, a description: no setting.
    Nothing,
    Header(SectionKind),
    /// `snapstate: prepare|delete`, which may be at the end of another line.
    Snapstate,
    /// `delete: …`, which only the pending section may have.
    Delete(&'a [u8]),
    /// A raw LXC setting (`lxc.*`).
    Raw,
    KeyValue(&'a [u8], &'a [u8]),
    Unparsable,
}

/// The parser's state between lines.
struct ConfigReader<'f> {
    kind: Kind,
    file: &'f str,
    /// `snapstate` counts only at the start of a line.
    anchors_snapstate: bool,
    config: GuestConfig,
    /// The main section has a key `snapshots`.
    snapshots_key: bool,
    /// This section has a key `lxc`.
    lxc_key: bool,
}

impl ConfigReader<'_> {
    fn line(&mut self, number: usize, line: &[u8]) {
        match classify_line(self.kind, line, self.anchors_snapstate) {
            ConfigLine::Header(kind) => self.header(number, kind),
            _ if matches!(self.section().kind, SectionKind::Unknown(_)) => {}
            ConfigLine::Nothing => {}
            ConfigLine::Snapstate => self.snapstate(number, line),
            ConfigLine::Delete(keys) if matches!(self.section().kind, SectionKind::Pending) => {
                self.entry(KeyValue { line: number, key: DELETE.to_owned(), value: keys.to_vec() });
            }
            ConfigLine::Delete(_) => {
                self.note(number, "Proxmox VE ignores `delete` outside the pending section".into());
            }
            ConfigLine::Unparsable => {
                let (key, why) = (key_in_parentheses(self.kind, line), why_unparsable(line));
                self.note(number, format!("Proxmox VE ignores this line{key}: {why}"));
                // Only lines of the main section affect the disks of the next start.
                let disk = self.config.others.is_empty().then(|| meant_disk(self.kind, line));
                if let Some(note) = self.config.notes.last_mut() {
                    note.disk = disk.flatten();
                }
            }
            // A plain `lxc: …` line has stored a string where Perl now expects a list to push to.
            ConfigLine::Raw if self.lxc_key => {
                self.dies(
                    number,
                    "a setting named `lxc` further up keeps Proxmox VE from reading \
                    this one: remove that setting",
                );
            }
            ConfigLine::Raw => {}
            ConfigLine::KeyValue(key, value) => {
                self.entry(KeyValue { line: number, key: lossy(key), value: value.to_vec() })
            }
        }
    }

    /// Handles a `snapstate` line. In a snapshot section it records a task's progress. Anywhere
    /// else, or at the end of another line, it makes Proxmox VE lose that line's setting.
    fn snapstate(&mut self, number: usize, line: &[u8]) {
        match &self.section().kind {
            SectionKind::Snapshot(name) if line.starts_with(SNAPSTATE) => {
                let name = name.clone();
                self.config.unfinished_snapshots.push(name);
            }
            _ => {
                let key = key_in_parentheses(self.kind, line);
                let text = format!("Proxmox VE takes this line{key} for a snapshot's state");
                self.note(number, text);
            }
        }
    }

    fn entry(&mut self, entry: KeyValue) {
        self.lxc_key |= entry.key == "lxc";
        self.snapshots_key |= entry.key == "snapshots" && self.config.others.is_empty();
        if is_impossible_slot(&entry.key) {
            self.section().impossible_slots.push(entry);
        } else {
            self.section().entries.push(entry);
        }
    }

    /// Returns the section currently being parsed.
    fn section(&mut self) -> &mut GuestSection {
        self.config.others.last_mut().unwrap_or(&mut self.config.main)
    }

    fn header(&mut self, number: usize, kind: SectionKind) {
        let snapshot = matches!(kind, SectionKind::Snapshot(_));
        if self.kind == Kind::Lxc && snapshot && self.snapshots_key {
            self.dies(
                number,
                "a setting named `snapshots` further up keeps Proxmox VE from \
                reading this snapshot: remove that setting",
            );
        }
        if let SectionKind::Unknown(name) = &kind {
            let text = format!(
                "Proxmox VE skips the unknown section \
                [{}]",
                name_excerpt(name.as_bytes())
            );
            self.note(number, text);
        }
        self.lxc_key = false;
        self.config.others.push(GuestSection::new(kind, number));
    }

    fn dies(&mut self, number: usize, why: &str) {
        let text = format!("Proxmox VE's parser fails here: {why}");
        self.config.fatal.get_or_insert_with(|| Note::new(self.file, number, text));
    }

    fn note(&mut self, number: usize, text: String) {
        self.config.notes.push(Note::new(self.file, number, text));
    }
}

/// Whether a key ends in a number that is too high even for a future Proxmox VE. A guest's disks
/// and devices are compared with each other, so their number needs a limit.
fn is_impossible_slot(key: &str) -> bool {
    /// Twice as many as a container has for mount points, which have the most.
    const MOST_SLOTS: u32 = 512;
    let digits = key.trim_start_matches(|c: char| !c.is_ascii_digit());
    digits.len() > 3 || digits.parse().is_ok_and(|number: u32| number >= MOST_SLOTS)
}

/// Adds a note for each duplicate section. The last section with a name replaces earlier ones.
fn note_duplicate_sections(file: &str, config: &mut GuestConfig) {
    let mut seen = HashSet::new();
    for section in &config.others {
        let name = match &section.kind {
            SectionKind::Pending => "(pending)",
            SectionKind::Snapshot(name) | SectionKind::Special(name) => name,
            SectionKind::Main | SectionKind::Unknown(_) => continue,
        };
        if !seen.insert((std::mem::discriminant(&section.kind), name)) {
            let text = format!("the section {name} exists twice; Proxmox VE uses the last one");
            config.notes.push(Note::new(file, section.line, text));
        }
    }
}

/// Classifies a line, testing the cases in the same order as Proxmox VE.
fn classify_line(kind: Kind, line: &[u8], anchors_snapstate: bool) -> ConfigLine<'_> {
    if all_blank(line) {
        return ConfigLine::Nothing;
    }
    let header = match kind {
        Kind::Qemu => vm_header(line),
        Kind::Lxc => container_header(line),
    };
    if let Some(header) = header {
        return ConfigLine::Header(header);
    }
    if line.starts_with(b"#") {
        return ConfigLine::Nothing;
    }
    match raw_setting(line).filter(|_| kind == Kind::Lxc) {
        // Proxmox VE recognizes these keys, but rejects them or stores them elsewhere.
        Some(b"lxc.rootfs.path" | b"lxc.rootfs.options" | b"lxc.environment.runtime") => {
            return ConfigLine::Nothing;
        }
        Some(_) => return ConfigLine::Raw,
        None => {}
    }
    if setting(line, b"description").is_some() {
        return ConfigLine::Nothing;
    }
    if is_snapstate(line) && (!anchors_snapstate || line.starts_with(SNAPSTATE)) {
        return ConfigLine::Snapstate;
    }
    if let Some(keys) = setting(line, b"delete") {
        return ConfigLine::Delete(keys);
    }
    key_and_value(line, if kind == Kind::Qemu { b"_-" } else { b"_" })
}

/// Returns the disk key that a malformed line was probably meant to set: `SCSI0: …`, ` scsi0: …`,
/// `scsi0 = …`, or a key after a byte order mark.
fn meant_disk(kind: Kind, line: &[u8]) -> Option<String> {
    let line = lossy(line).to_lowercase();
    let line = line.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let (key, value) = line.split_at(line.find(|c: char| !c.is_ascii_alphanumeric())?);
    let meant = match kind {
        Kind::Qemu => vm_key(key),
        Kind::Lxc => container_key(key),
    };
    let names_a_volume = value.trim_start_matches([' ', '\t', ':', '=']).contains(':');
    (matches!(meant, DriveOption::Volume(..)) && names_a_volume).then(|| key.to_owned())
}

/// Returns the key that a line has or was meant to have, to follow the word "line" in a message.
/// It is empty if the line has no key. The rest is never quoted, because it may be a secret.
pub(super) fn key_in_parentheses(kind: Kind, line: &[u8]) -> String {
    let text = lossy(line);
    let text = text.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let key = text.trim_suffix(rest);
    let has_separator = rest.trim_start().starts_with([':', '=']);
    if key.is_empty() || !has_separator && meant_disk(kind, line).is_none() {
        return String::new();
    }
    format!(" (`{}`)", name_excerpt(key.as_bytes()))
}

/// Explains why a line does not parse as `key: value`, even though it may look correct.
fn why_unparsable(line: &[u8]) -> &'static str {
    let line = lossy(line);
    let key = line.split_once(':').map_or_default(|(key, _)| key);
    let name = key.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match key {
        _ if !is_name => "it is not `key: value`",
        _ if key.starts_with('\u{feff}') => "it begins with an invisible byte order mark",
        _ if !key.starts_with(name) => "it begins with a space or a tab",
        _ if key != name => "there is a space before the colon",
        _ if key.chars().any(|c| c.is_ascii_uppercase()) => "its key has capital letters",
        _ if line.len() == key.len() + 1 => "it has no value",
        _ => "it is not `key: value`",
    }
}

/// Parses `[name]` followed only by whitespace.
fn bracketed(line: &[u8]) -> Option<&[u8]> {
    let name = trim_end(line).strip_circumfix(b"[", b"]")?;
    (!name.contains(&b']')).then_some(name)
}

fn vm_header(line: &[u8]) -> Option<SectionKind> {
    let name = bracketed(line)?;
    Some(match &name.to_ascii_lowercase()[..] {
        b"pending" => SectionKind::Pending,
        b"special:cloudinit" | b"special:fleecing" => {
            SectionKind::Special(lossy(&name[b"special:".len()..]))
        }
        _ if is_snapshot_name(name) => SectionKind::Snapshot(lossy(name)),
        _ => SectionKind::Unknown(lossy(name)),
    })
}

/// In a container config, an unknown header does not start a new section.
fn container_header(line: &[u8]) -> Option<SectionKind> {
    let name = bracketed(line)?;
    if name.eq_ignore_ascii_case(b"pve:pending") {
        return Some(SectionKind::Pending);
    }
    is_snapshot_name(name).then(|| SectionKind::Snapshot(lossy(name)))
}

/// `PVE::JSONSchema::CONFIGID_RE`.
fn is_snapshot_name(name: &[u8]) -> bool {
    static NAME: PerlPattern = PerlPattern::new(r"^[a-zA-Z][\w-]+$");
    NAME.is_match(name)
}

/// The value of `key: value` for a fixed key, if it is not blank.
fn setting<'a>(line: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    let value = trim_end(trim_start(line.strip_prefix(key)?.strip_prefix(b":")?));
    (!value.is_empty()).then_some(value)
}

/// The key of a raw LXC line: `lxc.key: value` or `lxc.key = value`.
pub(super) fn raw_setting(line: &[u8]) -> Option<&[u8]> {
    static RAW: PerlPattern = PerlPattern::new(r"^(lxc\.[a-z0-9_.-]+)(:|\s*=)");
    // Most configs have no such line, and then the pattern is never compiled.
    if !line.starts_with(b"lxc.") {
        return None;
    }
    Some(RAW.captures(line)?.get(1)?.as_bytes())
}

/// Whether the line ends in `snapstate: prepare` or `snapstate: delete`, regardless of what
/// precedes it.
fn is_snapstate(line: &[u8]) -> bool {
    let line = trim_end(line);
    let before = line.strip_suffix(b"prepare").or_else(|| line.strip_suffix(b"delete"));
    before.is_some_and(|before| trim_end(before).ends_with(SNAPSTATE))
}

/// Parses `key: value`. A key is a lowercase letter, then lowercase letters or `punctuation`, then
/// optional digits.
fn key_and_value<'a>(line: &'a [u8], punctuation: &[u8]) -> ConfigLine<'a> {
    let is_name = |byte: u8| byte.is_ascii_lowercase() || punctuation.contains(&byte);
    let name = line.iter().take_while(|&&byte| is_name(byte)).count();
    let key = name + perl::leading_digits(&line[name..]);
    let starts_well = line.first().is_some_and(u8::is_ascii_lowercase);
    let Some(rest) = line[key..].strip_prefix(b":").filter(|rest| starts_well && !rest.is_empty())
    else {
        return ConfigLine::Unparsable;
    };
    let value = trim_end(trim_start(rest));
    // Proxmox VE's regex requires one character, so an all-whitespace value keeps its last.
    let value = if value.is_empty() { &rest[rest.len() - 1..] } else { value };
    ConfigLine::KeyValue(&line[..key], value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn main_of(kind: Kind, text: &str) -> Vec<(String, String)> {
        let entries = parse_config(kind, "f", text.as_bytes()).main.entries;
        entries.into_iter().map(|entry| (entry.key, lossy(&entry.value))).collect()
    }

    fn keys(kind: Kind, text: &str) -> Vec<String> {
        main_of(kind, text).into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn a_snapstate_counts_at_the_end_of_any_line() {
        for line in ["snapstate: prepare", "snapstate:delete", "name: snapstate:\t delete \r"] {
            assert!(is_snapstate(line.as_bytes()), "{line}");
        }
        for line in ["snapstate: prepared", "snapstate : delete", "snapstate: x delete", "delete"] {
            assert!(!is_snapstate(line.as_bytes()), "{line}");
        }
    }

    #[test]
    fn a_line_that_looks_right_is_told_with_what_is_wrong() {
        for (line, why) in [
            (" scsi0: a:b", "it begins with a space or a tab"),
            ("SCSI0: a:b", "its key has capital letters"),
            ("scsi0 : a:b", "there is a space before the colon"),
            ("\u{feff}scsi0: a:b", "it begins with an invisible byte order mark"),
            ("scsi0:", "it has no value"),
            ("scsi0 = a:b", "it is not `key: value`"),
        ] {
            let notes = parse_config(Kind::Qemu, "f", format!("{line}\n").as_bytes()).notes;
            assert!(notes[0].text.contains(why), "{line}: {notes:?}");
        }
    }

    #[test]
    fn of_a_line_only_the_key_is_quoted() {
        for (line, key) in [
            ("\u{feff} cipassword : a", " (`cipassword`)"),
            ("lxc.hook.start-host=a", " (`lxc.hook.start-host`)"),
            ("scsi2 ceph:vm-1-disk-2", " (`scsi2`)"),
            ("QBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==", " (`***`)"),
            ("QBaWlpaWlpaWhAApaWlpa/lpaWlpaWlpaWlpQ==", ""),
            ("correct horse battery", ""),
            ("=a", ""),
        ] {
            assert_eq!(key_in_parentheses(Kind::Qemu, line.as_bytes()), key);
        }
    }

    #[test]
    fn a_disk_whose_key_is_written_wrong_is_told_as_a_disk() {
        let disks = |kind, text: &str| {
            let notes = parse_config(kind, "f", text.as_bytes()).notes.into_iter();
            notes.map(|note| note.disk.unwrap_or_default()).collect::<Vec<_>>()
        };
        for key in ["SCSI0: ", " scsi0: ", "scsi0 : ", "scsi0=", "scsi0 ", "\u{feff}scsi0: "] {
            assert_eq!(disks(Kind::Qemu, &format!("{key}ceph:vm-1-disk-0")), ["scsi0"], "{key}");
        }
        assert_eq!(disks(Kind::Lxc, "Rootfs: ceph:vm-1-disk-0"), ["rootfs"]);
        assert_eq!(disks(Kind::Qemu, "Net0: virtio=1:2\nSCSI0: none\n"), ["", ""]);
        assert_eq!(disks(Kind::Qemu, " scsi0: ceph:vm-1-disk-0\nscsi0: ceph:vm-1-disk-0"), [""]);
        assert_eq!(disks(Kind::Qemu, "[snap]\nSCSI0: ceph:vm-1-disk-0\n"), [""]);
    }

    #[test]
    fn keys_and_values() {
        let pair = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
        for kind in [Kind::Qemu, Kind::Lxc] {
            assert_eq!(main_of(kind, "scsi0: A"), pair("scsi0", "A"));
            assert_eq!(main_of(kind, "scsi0:A \x0b\r\n"), pair("scsi0", "A"));
            assert_eq!(main_of(kind, "lock: \r\n"), pair("lock", "\r"));
            assert_eq!(main_of(kind, "a: b: c"), pair("a", "b: c"));
            let wrong = "scsi0 : A| scsi0: A|SCSI0: A|scsi0:|scsi0= A|0a: A|a0b: A|_a: A";
            for not in wrong.split('|') {
                assert_eq!(main_of(kind, not), [], "{not}");
                assert_eq!(parse_config(kind, "f", not.as_bytes()).notes.len(), 1, "{not}");
            }
        }
    }

    #[test]
    fn a_slot_that_no_release_can_have_is_no_entry() {
        let text = "scsi31: a\nhostpci511: a\nhostpci512: a\nscsi0000: a\nmp99999999999: a";
        assert_eq!(keys(Kind::Qemu, text), ["scsi31", "hostpci511"]);
    }

    #[test]
    fn of_a_duplicated_key_the_last_or_the_last_valid_line_is_taken() {
        let text = b"onboot: 0\nkvm: a\nonboot: 1\nonboot: a\nkvm: b\n";
        let main = parse_config(Kind::Qemu, "f", text).main;
        assert_eq!(Vec::from_iter(main.last_of_each().iter().map(|it| it.line)), [4, 5]);
        assert_eq!(Vec::from_iter(main.valid_of_each(Kind::Qemu).map(|it| it.line)), [2, 3]);
    }

    #[test]
    fn which_lines_are_settings() {
        for (kind, text, expected) in [
            (Kind::Qemu, "a-b: x", "a-b"),
            (Kind::Lxc, "a-b: x", ""),
            // A byte order mark only affects the first line.
            (Kind::Qemu, "\u{feff}scsi0: A\nscsi1: B", "scsi1"),
            // An unknown header ends only a VM's section.
            (Kind::Qemu, "[a b]\na: b", ""),
            (Kind::Lxc, "[a b]\na: b", "a"),
            // Raw LXC lines are not entries.
            (Kind::Lxc, "lxc.mount.entry: x\nlxc.idmap = u 0 1 2\nlxc.a b\nlxcmp0: x", "lxcmp0"),
        ] {
            assert_eq!(keys(kind, text).join(" "), expected, "{text}");
        }
    }

    #[test]
    fn comments_descriptions_and_swallowed_lines() {
        for kind in [Kind::Qemu, Kind::Lxc] {
            let text = "#scsi0: A\ndescription: x\nscsi1: B,snapstate: prepare\n\
                scsi2: snapstate:delete \na: b";
            assert_eq!(keys(kind, text), ["a"]);
            assert_eq!(parse_config(kind, "f", text.as_bytes()).notes.len(), 2);
            assert_eq!(keys(kind, "delete: scsi0\nsnapstate: other"), ["snapstate"]);
        }
    }

    #[test]
    fn a_snapshots_state_is_no_odd_line() {
        let text = "scsi0: A\n[daily]\nscsi0: A\nsnapstate: delete\n[weekly]\nscsi0: A\n\
            [half]\nsnapstate: prepare\nscsi1: B,snapstate: prepare\n";
        for kind in [Kind::Qemu, Kind::Lxc] {
            let config = parse_config(kind, "f", text.as_bytes());
            assert_eq!(config.unfinished_snapshots, ["daily", "half"]);
            assert_eq!(config.notes.len(), 1, "{:?}", config.notes);
        }
        assert_eq!(parse_config(Kind::Qemu, "f", b"snapstate: delete\n").notes.len(), 1);
    }

    #[test]
    fn vm_sections() {
        let text = "a: 1\n[pending] \nb: 2\n[snap-1]\nc: 3\n[special:CloudInit]\nd: 4\n\
            [pve:pending]\ne: 5\n[s2]\nf: 6";
        let config = parse_config(Kind::Qemu, "f", text.as_bytes());
        let kinds: Vec<_> = config.others.iter().map(|section| section.kind.clone()).collect();
        let expected = [
            SectionKind::Pending,
            SectionKind::Snapshot("snap-1".to_owned()),
            SectionKind::Special("CloudInit".to_owned()),
            SectionKind::Unknown("pve:pending".to_owned()),
            SectionKind::Snapshot("s2".to_owned()),
        ];
        assert_eq!(kinds, expected);
        assert_eq!(config.main.entries.len(), 1);
        assert_eq!(config.others[3].entries.len(), 0);
        assert_eq!(config.others[4].entries[0].line, 11);
    }

    #[test]
    fn a_start_goes_by_what_is_pending() {
        let text = "cores: 2\nhostpci0: 01:00\nhostpci1: mapping=gpu\n\
            [PENDING]\ncores: 4\ndelete: hostpci0,!hostpci1\nhostpci1: mapping=nic\n\
            [snap]\ncores: 8\n";
        let config = parse_config(Kind::Qemu, "f", text.as_bytes());
        assert_eq!(config.notes, []);
        let entries = config.with_pending(Kind::Qemu).entries.into_iter();
        let entries = entries.map(|entry| format!("{}: {}", entry.key, lossy(&entry.value)));
        assert_eq!(entries.collect::<Vec<_>>(), ["cores: 4", "hostpci1: mapping=nic"]);
    }

    #[test]
    fn a_pending_change_that_pve_ignores_leaves_the_disk_as_it_is() {
        let at_start = |kind, current: &str, header: &str, pending: &str| {
            let config =
                parse_config(kind, "f", format!("{current}\n{header}\n{pending}\n").as_bytes());
            let entries = config.with_pending(kind).entries.into_iter();
            let entries = entries.map(|entry| format!("{}: {}", entry.key, lossy(&entry.value)));
            entries.collect::<Vec<_>>().join("; ")
        };
        let current = "scsi0: ceph:vm-100-disk-0,size=8G";
        let good = "scsi0: ceph:vm-100-disk-1,size=8G";
        for ignored in [
            "scsi0",
            "scsi0: ceph:vm-100-disk-1,siz",
            "scsi0: ceph:vm-100-disk-1,size=",
            "scsi0: ceph:vm-100-disk-1,new_option=1",
            "delete: scsi",
            "delete: scsi0\ndelete: scsi1",
        ] {
            assert_eq!(at_start(Kind::Qemu, current, "[PENDING]", ignored), current, "{ignored}");
            let twice = format!("{good}\n{ignored}");
            if !ignored.starts_with("delete") {
                assert_eq!(at_start(Kind::Qemu, current, "[PENDING]", &twice), good, "{ignored}");
            }
        }
        assert_eq!(at_start(Kind::Qemu, current, "[PENDING]", "delete: net0\tscsi0"), "");
        let hookscript = "hookscript: local:snippets/a";
        assert_eq!(at_start(Kind::Qemu, hookscript, "[PENDING]", "hookscript: a"), hookscript);
        let mountpoint = "mp0: ceph:vm-100-disk-0,mp=/a";
        let cut_off = "mp0: ceph:vm-100-disk-1,m";
        assert_eq!(at_start(Kind::Lxc, mountpoint, "[pve:pending]", cut_off), mountpoint);
    }

    #[test]
    fn broken_headers_are_no_headers() {
        for kind in [Kind::Qemu, Kind::Lxc] {
            for header in [" [snap]", "[snap] x", "[snap]]", "[snap"] {
                assert_eq!(keys(kind, &format!("{header}\na: b")), ["a"], "{header}");
            }
        }
    }

    #[test]
    fn a_containers_pending_section_has_another_header() {
        let config = parse_config(Kind::Lxc, "f", b"[PENDING]\na: b\n[PVE:Pending]\nc: d");
        assert_eq!(config.others[0].kind, SectionKind::Snapshot("PENDING".to_owned()));
        assert_eq!(config.others[1].kind, SectionKind::Pending);
    }

    #[test]
    fn some_keys_kill_the_container_parser() {
        let fatal =
            |text: &str| parse_config(Kind::Lxc, "f", text.as_bytes()).fatal.map(|note| note.line);
        assert_eq!(fatal("snapshots: x\n[snap]"), Some(2));
        assert_eq!(fatal("snapshots: x\n[pve:pending]"), None);
        assert_eq!(fatal("lxc: x\nlxc.idmap: u"), Some(2));
        assert_eq!(parse_config(Kind::Qemu, "f", b"snapshots: x\n[snap]").fatal, None);
    }

    #[test]
    fn doubled_sections_are_noted() {
        let config = parse_config(Kind::Qemu, "f", b"[snap]\n[PENDING]\n[snap]\n");
        assert_eq!(config.notes.iter().map(|note| note.line).collect::<Vec<_>>(), [3]);
    }
}
