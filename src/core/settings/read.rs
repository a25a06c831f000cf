//! Validates the entries of a settings file and converts them into a layer.
//!
//! An unrecognized setting is reported and has no effect. If it may be meant to forbid changes,
//! none are made for the guests in its scope.

use crate::base::nearest::nearest;
use crate::rbd::findings::{Code, RETIRED};
use crate::settings::hands_off::{entry_says_hands_off, is_remark, says_hands_off};
use crate::settings::lenient_parser::read_by_line;
use crate::settings::line_numbers::parse_file;
use crate::settings::matching::KnownNames;
use crate::settings::yaml::{Malformed, Node, Value, with_ascii_punctuation, yes_or_no};
use crate::settings::{
    Concerns, DiskKeys, GuestKeys, Layer, Mode, OnError, Problem, TIMES, WantedFeatures,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The top-level keys. A guest's section may contain all but the last two.
const KEYS: [&str; 18] = [
    "mode",
    "on_error",
    "deadline",
    "check_deadline",
    "command_timeout",
    "connect_timeout",
    "rebuild_deadline",
    "watcher_grace",
    "late_start",
    "leave_to_person_after",
    "map",
    "features",
    "change",
    "ignore",
    "shared_disks",
    "readers",
    "storages",
    "guests",
];
/// What the section of a storage may set.
const OF_STORAGE: [&str; 4] = ["mode", "features", "change", "ignore"];
/// What `change:` may set, in the order of [`DiskKeys::change`].
const CHANGES: [&str; 4] = ["features", "journaling", "object_map", "locks"];
/// The full names of [`CHANGES`].
pub(super) const CHANGE_NAMES: [&str; 4] =
    ["change.features", "change.journaling", "change.object_map", "change.locks"];
/// Settings whose default allows everything, so any other value is meant as a restriction.
const RESTRICTING: [&str; 4] = ["mode", "change", "storages", "guests"];

/// Returns the top-level keys, each with a description of its allowed values.
pub fn keys() -> impl Iterator<Item = (&'static str, String)> {
    KEYS.into_iter().map(|key| (key, possible(key)))
}

/// Describes the allowed values of a key.
fn possible(key: &str) -> String {
    if let Some((_, seconds, _)) = TIMES.iter().find(|(name, ..)| *name == key) {
        let (least, most) = (seconds.start(), seconds.end());
        let examples = if seconds.contains(&90) { "`90s` or `2m`" } else { "`10m` or `2h`" };
        return format!("seconds from {least} to {most}, also as {examples}");
    }
    let words = match key {
        "mode" => "`off`, `report`, `check`, `repair`",
        "on_error" => "`allow` or `block`",
        "ignore" => "codes of findings",
        "shared_disks" => "in a guest's section, a list of its disks, such as `[scsi1]`",
        "readers" => "a list of IP addresses",
        "krbd" => "`pve` or a list of feature names",
        "features" => "`krbd:`, and there `pve` or a list of feature names",
        "change" => {
            "`false` for nothing at all; or below it `features:`, `journaling:`, `object_map:`, \
                `locks:`, each `true` or `false`"
        }
        "storages" => "the id of a storage, and below it what holds for its disks",
        "guests" => "a VMID, and below it what holds for the guest",
        _ => "`true`, `false`",
    };
    words.to_owned()
}

/// Reads a file. The names of its sections are compared with those in the `cluster`.
///
/// # Errors
/// The file is not valid YAML, or does not consist of settings.
pub(super) fn read_layer(
    file: &str,
    text: &str,
    cluster: Option<&KnownNames>,
) -> Result<(Layer, Vec<Problem>), Malformed> {
    let root = parse_file(text)?;
    let Some(entries) = root.entries() else {
        let why = "the file does not consist of `setting: value`".to_owned();
        return Err(Malformed { line: root.line, why });
    };
    let mut reader = Reader::new(file, cluster);
    reader.read_file(entries);
    reader.problems.sort_by_key(|problem| problem.line.unwrap_or(usize::MAX));
    Ok((reader.layer, reader.problems))
}

/// Recovers as many settings as possible from a file that is not valid YAML.
pub(super) fn read_broken_layer(text: &str) -> Layer {
    let root = read_by_line(&with_ascii_punctuation(text));
    let mut reader = Reader::new("", None);
    reader.read_file(root.entries().unwrap_or_default());
    reader.layer
}

struct Reader<'d> {
    file: &'d str,
    cluster: Option<&'d KnownNames>,
    /// The scope of the current section.
    concerns: Concerns,
    layer: Layer,
    problems: Vec<Problem>,
}

/// A key and its value.
pub type Entry<'d> = (&'d Node, &'d Node);

impl<'d> Reader<'d> {
    fn new(file: &'d str, cluster: Option<&'d KnownNames>) -> Self {
        let layer = Layer::default();
        let problems = Vec::new();
        Self { file, cluster, concerns: Concerns::All, layer, problems }
    }

    /// Reports a mistake. If it `forbids` changes, none are made in the scope of the current
    /// section.
    fn report(&mut self, node: &Node, mut what: String, forbids: bool) {
        if forbids {
            what += "; until this is corrected, nothing is changed";
        }
        self.problems.push(Problem {
            file: self.file.to_owned(),
            line: node.line,
            what,
            concerns: self.concerns.clone(),
            forbids,
        });
    }

    /// Reports an invalid value for the setting `name`.
    fn report_value(&mut self, name: &str, key: &Node, value: &Node) {
        let key_text = key.text();
        let what = match &value.value {
            Value::Nothing => format!("`{key_text}:` has no value"),
            Value::Text(text) => format!("`{key_text}: {text}` is not understood"),
            _ => format!("the value of `{key_text}` is not understood"),
        };
        let is_time = TIMES.iter().any(|(time, ..)| *time == name);
        let forbids = match &value.value {
            Value::Nothing => false,
            Value::Text(text) if is_time && text.trim().parse::<u64>().is_ok() => false,
            _ => RESTRICTING.contains(&name) || name == "locks" || says_hands_off(value),
        };
        self.report(key, format!("{what} (possible: {})", possible(name)), forbids);
    }

    /// Reports a key that is none of the `known` ones.
    fn report_key(&mut self, (key, value): Entry<'d>, known: &[&str]) {
        let text = key.text();
        let is_vmid = text.parse::<u32>().is_ok();
        let is_section = matches!(value.value, Value::Map(_));
        let forbids = match intended_setting(key, known) {
            // Each key below `change:` allows or forbids something.
            _ if known == CHANGES => yes_or_no(&value.word()) != Some(true) || says_hands_off(key),
            Some("storages" | "guests") if is_section => entry_says_hands_off(key, value),
            Some("shared_disks" | "readers") => entry_says_hands_off(key, value),
            Some(meant) => RESTRICTING.contains(&meant) || says_hands_off(value),
            None => entry_says_hands_off(key, value),
        };
        let what = if is_vmid {
            format!("`{text}` cannot be set here; guests belong below `guests:`")
        } else if is_remark(key) && !forbids {
            format!(
                "`{text}` is a remark and has no effect; to forbid changes, write `mode: check`"
            )
        } else if KEYS.contains(&setting_name(key).as_str()) {
            format!("`{text}` cannot be set here (possible: {})", known.join(", "))
        } else if let Some(similar) = nearest(text, known.iter().copied()) {
            format!("there is no setting `{text}`; did you mean `{similar}`?")
        } else {
            format!("this release does not know the setting `{text}`")
        };
        let outer_scope = self.concerns.clone();
        // It may be the section of another guest or storage that is indented too far.
        let has_vmid = text.matches(|c: char| c.is_ascii_digit()).count() > 2;
        if is_vmid || has_vmid || is_section {
            self.concerns = Concerns::All;
        }
        self.report(key, what, forbids);
        self.concerns = outer_scope;
    }

    fn read_file(&mut self, entries: Vec<Entry<'d>>) {
        let mut general = GuestKeys::default();
        for (name, key, value) in self.known_entries(entries, &KEYS) {
            match name {
                "storages" => self.read_storages(key, value),
                "guests" => self.read_guests(key, value),
                _ => self.read_setting(&mut general, name, key, value),
            }
        }
        self.layer.general = general;
        let ids = self.layer.storages.keys().rev();
        self.layer.storage_ids = ids.map(|id| (id.to_ascii_lowercase(), id.clone())).collect();
    }

    /// Returns the entries whose keys are `known`, with their canonical names, and reports the
    /// others.
    fn known_entries(
        &mut self,
        entries: Vec<Entry<'d>>,
        known: &[&'static str],
    ) -> Vec<(&'static str, &'d Node, &'d Node)> {
        let mut found = Vec::new();
        let mut seen = BTreeSet::new();
        for (key, value) in entries {
            let written = setting_name(key);
            let Some(name) = known.iter().find(|name| **name == written) else {
                self.report_key((key, value), known);
                continue;
            };
            // Our advice adds a `guests` line for each guest, whatever the file has already.
            if !seen.insert(name) && *name != "guests" {
                self.report(key, format!("`{name}` is set twice; {}", which_counts(name)), false);
            }
            found.push((*name, key, value));
        }
        found
    }

    fn read_storages(&mut self, key: &'d Node, value: &'d Node) {
        let Some(sections) = value.entries() else {
            return self.report_value("storages", key, value);
        };
        let ids: Vec<&str> = sections.iter().map(|(id, _)| id.text()).collect();
        for (id, section) in sections {
            let name = id.text();
            if !self.may_be_storage(id) {
                let what = format!("`{name}` is not the id of a storage");
                self.report(id, what, entry_says_hands_off(id, section));
                continue;
            }
            let problems_before = self.problems.len();
            self.concerns = Concerns::Storage(name.to_owned());
            let disk = self.layer.storages.remove(name).unwrap_or_default();
            let mut keys = GuestKeys { disk, ..GuestKeys::default() };
            self.read_section(&mut keys, id, section, &OF_STORAGE);
            if let Some(cluster) = self.cluster.filter(|cluster| !cluster.has_storage(name)) {
                let forbids = keys.disk.forbids()
                    || self.problems[problems_before..].iter().any(|problem| problem.forbids);
                self.report_missing_storage(id, forbids, cluster.similar_storages(name, &ids));
            }
            self.layer.storages.insert(name.to_owned(), keys.disk);
            self.concerns = Concerns::All;
        }
    }

    /// Whether a key below `storages:` can be a storage ID, rather than a setting that is not
    /// indented enough.
    fn may_be_storage(&self, id: &Node) -> bool {
        let name = id.text();
        let is_id = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_setting = match self.cluster {
            Some(cluster) => {
                !cluster.has_storage(name) && intended_setting(id, &OF_STORAGE).is_some()
            }
            None => OF_STORAGE.contains(&name),
        };
        !name.is_empty() && name.chars().all(is_id) && !is_setting
    }

    /// Reports the section of a storage that does not exist. If it `forbids` changes, that applies
    /// to the storages with a `similar` name.
    fn report_missing_storage(&mut self, id: &Node, forbids: bool, similar: Vec<&str>) {
        let what = format!("there is no storage `{}` in storage.cfg", id.text());
        self.concerns = Concerns::Storage(id.text().to_owned());
        if similar.is_empty() {
            return self.report(id, what, false);
        }
        for storage in similar {
            self.concerns = Concerns::Storage(storage.to_owned());
            self.report(id, format!("{what}; did you mean `{storage}`?"), forbids);
        }
    }

    fn read_guests(&mut self, key: &'d Node, value: &'d Node) {
        let Some(sections) = value.entries() else {
            return self.report_value("guests", key, value);
        };
        for (vmid, section) in sections {
            // Proxmox VE gives out no VMID below 100.
            let may_exist = |number: &u32| {
                *number >= 100 || self.cluster.is_none_or(|known| known.guests.contains(number))
            };
            let Some(number) = vmid.text().parse().ok().filter(may_exist) else {
                let what = format!("`{}` is not a VMID; write the guest's number", vmid.text());
                self.report(vmid, what, entry_says_hands_off(vmid, section));
                continue;
            };
            self.concerns = Concerns::Guest(number);
            if self.cluster.is_some_and(|cluster| !cluster.guests.contains(&number)) {
                self.report(vmid, format!("no guest of the cluster has the VMID {number}"), false);
            }
            let mut keys = self.layer.guests.remove(&number).unwrap_or_default();
            self.read_section(&mut keys, vmid, section, &KEYS[..KEYS.len() - 2]);
            self.layer.guests.insert(number, keys);
            self.concerns = Concerns::All;
        }
    }

    /// Reads the section of a storage or guest. A bare mode is allowed as shorthand:
    /// `my-storage: off`.
    fn read_section(
        &mut self,
        keys: &mut GuestKeys,
        key: &'d Node,
        section: &'d Node,
        known: &[&'static str],
    ) {
        // `{516, 517: off}` may be meant for both, but YAML gives only 517 a value. Without a line,
        // it is not known whether there is a colon.
        if matches!(section.value, Value::Nothing) && key.line.is_some() && !key.has_colon {
            let name = key.text();
            let what = format!("`{name}` has no colon, and so no settings; write `{name}: {{…}}`");
            return self.report(key, what, true);
        }
        let Some(entries) = section.entries() else {
            return self.read_setting(keys, "mode", key, section);
        };
        for (name, key, value) in self.known_entries(entries, known) {
            self.read_setting(keys, name, key, value);
        }
    }

    fn read_setting(
        &mut self,
        keys: &mut GuestKeys,
        name: &'static str,
        key: &'d Node,
        value: &'d Node,
    ) {
        match name {
            "features" => self.read_features(&mut keys.disk, key, value),
            "change" => self.read_change(&mut keys.disk, key, value),
            "ignore" => self.read_ignore(&mut keys.disk, key, value),
            "shared_disks" => {
                let is_of_guest = matches!(self.concerns, Concerns::Guest(_));
                let parse = |word: &str| (is_of_guest && is_data_disk(word)).then(|| word.into());
                let disks = self.read_list(&mut keys.disk, name, (key, value), parse);
                keys.shared_disks = disks.or(keys.shared_disks.take());
            }
            "readers" => {
                let parse = |word: &str| word.parse().ok().map(|it: IpAddr| it.to_canonical());
                let hosts = self.read_list(&mut keys.disk, name, (key, value), parse);
                keys.readers = hosts.or(keys.readers.take());
            }
            _ => match set_word(keys, name, &value.word()) {
                Some(true) => keys.disk.note(name, key),
                Some(false) => {}
                None => self.report_value(name, key, value),
            },
        }
    }

    /// Reads a flat list. Items that are not understood are reported and left out.
    fn read_list<T>(
        &mut self,
        keys: &mut DiskKeys,
        name: &'static str,
        (key, value): Entry<'d>,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<Vec<T>> {
        let words = match &value.value {
            Value::Nothing => return None,
            Value::List(items) => items.iter().map(Node::word).collect(),
            _ => value.words().unwrap_or_else(|| vec![String::new()]),
        };
        if let Some(word) = words.iter().find(|word| parse(word).is_none()) {
            let item = if word.is_empty() { "this value".to_owned() } else { format!("`{word}`") };
            let what = format!("`{name}` cannot take {item} here (possible: {})", possible(name));
            // It may be the section of another guest that is indented too far.
            let is_section = matches!(value.value, Value::Map(_));
            let scope = if is_section { Concerns::All } else { self.concerns.clone() };
            let outer_scope = std::mem::replace(&mut self.concerns, scope);
            self.report(key, what, entry_says_hands_off(key, value));
            self.concerns = outer_scope;
        }
        let items: Vec<T> = words.iter().filter_map(|word| parse(word)).collect();
        if items.is_empty() && !words.is_empty() {
            return None;
        }
        keys.note(name, key);
        Some(items)
    }

    fn read_features(&mut self, keys: &mut DiskKeys, key: &'d Node, value: &'d Node) {
        let Some(entries) = value.entries() else {
            return self.report_value("features", key, value);
        };
        for (_, key, value) in self.known_entries(entries, &["krbd"]) {
            let Some(names) = value.words() else {
                self.report_value("krbd", key, value);
                continue;
            };
            if matches!(value.value, Value::Nothing) {
                continue;
            }
            match WantedFeatures::from_names(&names) {
                Ok(wanted) => {
                    keys.krbd_features = Some(wanted);
                    keys.note("features.krbd", key);
                }
                Err(why) => self.report(key, why, says_hands_off(value)),
            }
        }
    }

    fn read_change(&mut self, keys: &mut DiskKeys, key: &'d Node, value: &'d Node) {
        // `change: false` forbids every change.
        if let Some(may_change) = yes_or_no(&value.word()) {
            (0..CHANGES.len()).for_each(|index| keys.set_change(index, may_change, key));
            return;
        }
        let Some(entries) = value.entries() else {
            return self.report_value("change", key, value);
        };
        for (name, key, value) in self.known_entries(entries, &CHANGES) {
            if matches!(value.value, Value::Nothing) && !key.has_colon {
                // Like `[locks]`, `{locks}` may mean that nothing else is to be changed.
                self.report(key, format!("`{name}` needs `: true` or `: false`"), true);
                continue;
            }
            let Some(may_change) = yes_or_no(&value.word()) else {
                // Each of the four is `true` or `false`, as `locks` is.
                self.report_value("locks", key, value);
                continue;
            };
            if let Some(index) = CHANGES.iter().position(|change| *change == name) {
                keys.set_change(index, may_change, key);
            }
        }
    }

    fn read_ignore(&mut self, keys: &mut DiskKeys, key: &'d Node, value: &'d Node) {
        if matches!(value.value, Value::Nothing) {
            return;
        }
        let Some(words) = value.words() else {
            return self.report_value("ignore", key, value);
        };
        let is_nested = |item: &Node| matches!(item.value, Value::List(_) | Value::Map(_));
        if matches!(&value.value, Value::List(items) if items.iter().any(is_nested)) {
            self.report_value("ignore", key, value);
        }
        keys.note("ignore", key);
        let codes = keys.ignore.get_or_insert_default();
        if yes_or_no(&value.word()) == Some(false) {
            return;
        }
        for word in words {
            let name = word.replace('_', "-");
            if let Some(code) = Code::from_name(&name) {
                codes.push(code);
            } else if !RETIRED.contains(&name.as_str()) {
                let mut what = format!("this release does not know the finding `{word}`");
                if let Some(similar) = nearest(&name, Code::all().map(Code::name)) {
                    what += &format!("; did you mean `{similar}`?");
                }
                // A newer release's code forbids nothing, but `ignore: 100` may mean a guest.
                let is_code = name.starts_with(|c: char| c.is_ascii_lowercase())
                    && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
                let is_off = yes_or_no(&word) == Some(false)
                    || mode(&word).is_some_and(|mode| mode != Mode::Repair);
                self.report(key, what, !is_code || is_off);
            }
        }
    }
}

impl DiskKeys {
    /// Records the line that has set a setting.
    fn note(&mut self, name: &'static str, key: &Node) {
        self.set_by.insert(name, key.line);
    }

    fn set_change(&mut self, index: usize, may_change: bool, key: &Node) {
        if set_stricter(&mut self.change[index], may_change) {
            self.note(CHANGE_NAMES[index], key);
        }
    }
}

/// Whether a word is the key of a VM's disk or a container's mount point that guests can share.
fn is_data_disk(word: &str) -> bool {
    let buses = ["ide", "sata", "scsi", "virtio", "mp"];
    let mut slots = buses.iter().filter_map(|it| word.strip_prefix(it));
    slots.any(|slot| slot.parse::<u8>().is_ok())
}

/// The name of a setting as it would be written in the documentation.
fn setting_name(key: &Node) -> String {
    key.word().replace(['-', ' '], "_")
}

/// The setting that a key was probably meant for: one that belongs in another section, or the most
/// similar of the `known` ones.
fn intended_setting<'n>(key: &Node, known: &[&'n str]) -> Option<&'n str> {
    let name = setting_name(key);
    let elsewhere = KEYS.into_iter().find(|setting| *setting == name);
    elsewhere.or_else(|| nearest(key.text(), known.iter().copied()))
}

/// Applies a single-word setting and returns whether the value took effect. `None` if the value is
/// invalid.
fn set_word(keys: &mut GuestKeys, name: &'static str, word: &str) -> Option<bool> {
    match name {
        "mode" => return Some(set_stricter(&mut keys.disk.mode, mode(word)?)),
        "map" => return Some(set_stricter(&mut keys.map, yes_or_no(word)?)),
        "on_error" => keys.on_error = Some(on_error(word)?),
        _ => {
            let (_, possible, _) = TIMES.iter().find(|(time, ..)| *time == name)?;
            let seconds = seconds(word).filter(|seconds| possible.contains(seconds))?;
            keys.times.insert(name, Duration::from_secs(seconds));
        }
    }
    Some(true)
}

/// Says what comes of a setting that a section has twice.
fn which_counts(name: &str) -> &'static str {
    match name {
        "mode" | "map" => "the more cautious one counts",
        _ if name == "on_error" || TIMES.iter().any(|(time, ..)| *time == name) => {
            "the last one counts"
        }
        _ if CHANGES.contains(&name) => "the more cautious one counts",
        "ignore" | "storages" | "change" => "both count",
        _ => "keep only one",
    }
}

/// Sets a value unless a stricter one is already set, since a file may have two sections for one
/// guest. Returns whether the new value was stored.
fn set_stricter<T: Copy + Ord>(setting: &mut Option<T>, value: T) -> bool {
    let is_stricter = setting.is_none_or(|before| value < before);
    if is_stricter {
        *setting = Some(value);
    }
    is_stricter
}

/// Parses a mode. YAML 1.1 reads `off` as a boolean, so tools may rewrite it as `false`.
fn mode(word: &str) -> Option<Mode> {
    match word {
        "off" | "no" | "false" => Some(Mode::Off),
        "report" => Some(Mode::Report),
        "check" => Some(Mode::Check),
        "repair" => Some(Mode::Repair),
        _ => None,
    }
}

fn on_error(word: &str) -> Option<OnError> {
    match word {
        "allow" => Some(OnError::Allow),
        "block" => Some(OnError::Block),
        _ => None,
    }
}

/// The seconds of `90`, `90s`, `2m`, `2 min` or `1h`; `never` is 0.
pub fn seconds(word: &str) -> Option<u64> {
    if yes_or_no(word) == Some(false) {
        return Some(0);
    }
    let end = word.find(|c: char| !c.is_ascii_digit()).unwrap_or(word.len());
    let (number, unit) = word.split_at(end);
    let unit = match unit.trim() {
        "" | "s" | "sec" | "secs" | "second" | "seconds" => 1,
        "m" | "min" | "mins" | "minute" | "minutes" => 60,
        "h" | "hour" | "hours" => 3600,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}
