//! Parses storage.cfg the same way Proxmox VE does.

use crate::base::nearest::nearest;
use crate::base::plain::character;
use crate::base::reading::Failure;
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::config_types::{Dropped, Note};
use crate::facts::pve::perl::{
    LONGEST_NAME, PerlPattern, excerpt, is_blank, leading_digits, lossy, split_list, trim_end,
    trim_start,
};
use crate::facts::pve::storage::{DroppedLine, RbdStorage};
use crate::facts::pve::volume::{is_lvm_name, is_storage_id};
use crate::read::pve::hosts::{host_and_port, is_node_name, is_server};
use crate::read::pve::property::is_word;
use crate::read::pve::sections::{Block, blocks, property, typed};
use crate::sys::limited_read::read_config;
use crate::sys::root::Root;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The contents of storage.cfg after Proxmox VE's validation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageConfig {
    /// The rbd sections, sorted by id.
    pub rbd: Vec<RbdStorage>,
    /// The other storages of built-in types, by ID.
    pub others: BTreeMap<String, OtherStorage>,
    /// The type of each storage whose type is not built in, by ID. A third-party plugin may provide
    /// it.
    pub foreign: BTreeMap<String, String>,
    /// The IDs of sections that Proxmox VE skips because a byte order mark precedes their header.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub behind_mark: BTreeSet<String>,
    /// Anomalies and ignored lines.
    pub notes: Vec<Note>,
}

/// A non-RBD storage, with only the settings that affect whether a guest can start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherStorage {
    /// Its type: `dir`, `lvmthin`, …
    #[serde(rename = "type")]
    pub storage_type: String,
    /// The allowed content types.
    pub content: Vec<String>,
    /// The nodes it is restricted to. `None` means all nodes.
    pub nodes: Option<Vec<String>>,
    /// The storage is switched off (`disable`).
    pub disabled: bool,
    /// The directory of its snippets, if it is of a type that holds files
    /// (`PVE::Storage::Plugin::get_subdir`: `content-dirs`, else `snippets`, under its path).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snippets: Option<String>,
    /// The directory of its ISO images, likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isos: Option<String>,
    /// The directory of its disks, likewise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<String>,
    /// The directory that has to be a mount point (`is_mountpoint`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_point: Option<String>,
    /// All nodes see the same volumes, because of its type or its `shared` flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Its path, if it is a directory storage with the default layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Its server, if it is an NFS or CIFS share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<FileServer>,
    /// Whether it is a CephFS of this node's own Ceph cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_own_cephfs: bool,
}

/// The server of an NFS or CIFS share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileServer {
    /// Its name or address.
    pub host: String,
    /// The TCP ports that Proxmox VE's online check may use.
    pub ports: Vec<u16>,
}

impl FileServer {
    /// The NFS plugin's `check_connection` contacts the portmapper or the NFS port, and the CIFS
    /// plugin's runs `smbclient`. If `options` sets a TCP port, only that port matters.
    fn of(storage_type: &str, host: &str, options: &str) -> Option<Self> {
        let usual = match storage_type {
            "nfs" => [2049, 111],
            "cifs" => [445, 139],
            _ => return None,
        };
        let is_tcp = !options.contains("rdma") && !options.contains("udp");
        let named =
            options.split(',').find_map(|option| option.strip_prefix("port=")?.parse().ok());
        let ports = named.filter(|port| is_tcp && *port != 0).map_or(usual.into(), |it| vec![it]);
        Some(Self { host: host.trim_matches(['[', ']']).to_owned(), ports })
    }
}

/// The settings, common to all storage types, that decide whether a volume may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StorageRules<'a> {
    pub storage_type: &'a str,
    pub content: &'a [String],
    pub nodes: Option<&'a [String]>,
    pub disabled: bool,
}

/// The storage types that Proxmox VE mounts automatically when one of their volumes is used.
const MOUNTED: [&str; 4] = ["nfs", "cifs", "cephfs", GLUSTERFS];

impl OtherStorage {
    /// Whether Proxmox VE mounts it automatically.
    pub fn is_mounted_by_pve(&self) -> bool {
        MOUNTED.contains(&self.storage_type.as_str())
    }

    /// Whether it can be unavailable, because its files are on a file server or below a mount
    /// point.
    pub fn may_be_away(&self) -> bool {
        self.is_mounted_by_pve() || self.mount_point.is_some()
    }
}

impl StorageConfig {
    pub fn rbd(&self, id: &str) -> Option<&RbdStorage> {
        let at = self.rbd.binary_search_by(|storage| storage.id.as_str().cmp(id)).ok()?;
        self.rbd.get(at)
    }

    /// The rules of the storage of that id, if PVE knows it.
    pub fn rules(&self, id: &str) -> Option<StorageRules<'_>> {
        let (storage_type, content, nodes, disabled) = match (self.rbd(id), self.others.get(id)) {
            (Some(rbd), _) => ("rbd", &rbd.content, &rbd.nodes, rbd.disabled),
            (None, Some(other)) => {
                (&*other.storage_type, &other.content, &other.nodes, other.disabled)
            }
            (None, None) => return None,
        };
        Some(StorageRules { storage_type, content, nodes: nodes.as_deref(), disabled })
    }

    /// Returns Proxmox VE's error if a storage is disabled, or is restricted to other nodes.
    pub fn why_off(&self, id: &str, node: &str) -> Option<String> {
        let rules = self.rules(id)?;
        if rules.disabled {
            return Some(format!("storage '{id}' is disabled"));
        }
        let is_elsewhere = rules.nodes.is_some_and(|nodes| nodes.iter().all(|name| name != node));
        is_elsewhere.then(|| format!("storage '{id}' is not available on node '{node}'"))
    }
}

/// The guest volume types, each with the legacy content type that covers it. `content` may list
/// them from API version [`WITH_TYPES`] on. Earlier versions ignore a line that does.
const TYPED: [(&str, &str); 3] =
    [("vm-vol", "images"), ("vm-state", "images"), ("ct-vol", "rootdir")];

/// The first storage API version with volume types, that of Proxmox VE 9.3.
const WITH_TYPES: u32 = 17;

/// The types that `content` may name since Proxmox VE 9.3.
pub fn volume_types() -> impl Iterator<Item = &'static str> {
    TYPED.iter().map(|(kind, _)| *kind)
}

fn legacy_content_type(kind: &str) -> Option<&'static str> {
    TYPED.iter().find(|(typed, _)| *typed == kind).map(|(_, older)| *older)
}

/// Whether a storage with this `content` may hold this kind of volume
/// (`PVE::Storage::Common::content_allows`). A legacy content type is allowed if any of its volume
/// types is.
pub fn allows(content: &[String], kind: &str) -> bool {
    let covers = |allowed: &String| {
        allowed == kind
            || legacy_content_type(kind) == Some(allowed.as_str())
            || legacy_content_type(allowed) == Some(kind)
    };
    content.iter().any(covers)
}

/// Returns the type of a volume that its plugin reports as `images`. Proxmox VE derives it from the
/// name (`guest_volume_vtype`), so a container's plain image also counts as a VM volume.
pub fn volume_type(name: &[u8]) -> &'static str {
    static STATE: PerlPattern = PerlPattern::new(r"^(?:.*/)?vm-\d+-state-");
    if STATE.is_match(name) { "vm-state" } else { "vm-vol" }
}

/// A storage type that is built in up to Proxmox VE 8.
const GLUSTERFS: &str = "glusterfs";

/// A storage type that is built in since Proxmox VE 9.3.
const NVMEOF: &str = "nvmeof";

/// What differs between the releases of Proxmox VE's storage library.
#[derive(Debug, Clone, Copy, Default)]
struct StorageLibrary {
    /// Whether it supports volume types, or `None` if that is not known.
    knows_types: Option<bool>,
    /// Whether it is known to have no plugin for GlusterFS.
    lacks_glusterfs: bool,
    /// Whether it is known to have no plugin for NVMe over Fabrics.
    lacks_nvmeof: bool,
}

impl StorageLibrary {
    fn installed(root: &Root) -> Self {
        static VERSION: PerlPattern =
            PerlPattern::new(r"(?m)^\s*use\s+constant\s+APIVER\s*=>\s*(\d+)\s*;");
        let Ok(source) = read_config(root.path("/usr/share/perl5/PVE/Storage.pm")) else {
            return Self::default();
        };
        let version = VERSION.captures(&source).and_then(|found| found.get(1));
        let version = version.and_then(|it| lossy(it.as_bytes()).parse::<u32>().ok());
        Self {
            knows_types: version.map(|version| version >= WITH_TYPES),
            lacks_glusterfs: !lossy(&source).contains("GlusterfsPlugin"),
            lacks_nvmeof: !lossy(&source).contains("NVMeOFPlugin"),
        }
    }
}

/// Reads this cluster's storage.cfg.
pub fn load(root: &Root) -> Result<StorageConfig, Failure> {
    const FILE: &str = "/etc/pve/storage.cfg";
    let path = root.path(FILE);
    let bytes = read_config(&path).map_err(|error| {
        let mut failure = Failure::path("read", &path, &error);
        // pmxcfs is not mounted, or its daemon has died.
        if failure.is_one_of(&[libc::ENOENT, libc::ENOTCONN, libc::ECONNABORTED, libc::EIO]) {
            failure.message.push_str("; is pmxcfs (pve-cluster.service) running?");
        }
        failure
    })?;
    let text = String::from_utf8_lossy(&bytes);
    let release_matters = volume_types().chain([GLUSTERFS, NVMEOF]).any(|word| text.contains(word));
    let library =
        if release_matters { StorageLibrary::installed(root) } else { StorageLibrary::default() };
    Ok(parse_as(FILE, &bytes, library))
}

/// Reads storage.cfg as `PVE::Storage::Plugin::parse_config` does. `file` is only for the notes.
pub fn parse(file: &str, bytes: &[u8]) -> StorageConfig {
    parse_as(file, bytes, StorageLibrary::default())
}

/// Parses storage.cfg as this library does. Where its release is unknown, a storage allows what any
/// release would, so that no start is wrongly refused.
fn parse_as(file: &str, bytes: &[u8], library: StorageLibrary) -> StorageConfig {
    let known = BTreeMap::new();
    let foreign = BTreeMap::new();
    let mut reader = StorageReader {
        file,
        library,
        known,
        foreign,
        behind_mark: BTreeSet::new(),
        notes: Vec::new(),
    };
    let mut ignored = Vec::new();
    // The lines at which a section begins or was meant to, with its id if Proxmox VE reads it.
    let mut headers = BTreeMap::new();
    for block in blocks(bytes, typed, |number, line| ignored.push((number, line))) {
        headers.insert(block.line, is_storage_id(block.id).then(|| lossy(block.id)));
        reader.section(block);
    }
    for (number, line) in ignored {
        let above = headers.range(..number).next_back().and_then(|(_, id)| id.clone());
        let (storage, why) = match (header_meant(line), above) {
            (Some((kind, id)), _) => {
                headers.insert(number, None);
                let why = format!("; a section begins with `{kind}: {id}`");
                (Some(id), why)
            }
            (None, Some(id)) if property(line).is_some() => {
                let why = format!("; an empty line above it ends the section of {id}");
                (Some(id), why)
            }
            (None, _) if trim_start(line).is_empty() => (None, String::new()),
            (None, _) => {
                headers.insert(number, None);
                (None, String::new())
            }
        };
        let text = format!("Proxmox VE ignores this line: {}{why}", shown_line(trim_start(line)));
        reader.note(number, storage.as_deref(), text);
    }
    reader.notes.sort_by_key(|note| note.line);
    let mut config = reader.finish();
    add_ignored_lines(&mut config, bytes);
    config
}

/// Records the ignored lines that were meant to change where a storage's images are, or its user.
fn add_ignored_lines(config: &mut StorageConfig, bytes: &[u8]) {
    if config.notes.is_empty() {
        return;
    }
    let noted: BTreeSet<(usize, &str)> = config
        .notes
        .iter()
        .filter_map(|note| Some((note.line, note.storage.as_deref()?)))
        .collect();
    // The storage that the lines are meant for, whether or not Proxmox VE reads its header.
    let mut meant = String::new();
    for (number, line) in (1..).zip(bytes.split(|&byte| byte == b'\n')) {
        if let Some((_, id)) = header_meant(line) {
            meant = id;
            continue;
        }
        if !noted.contains(&(number, meant.as_str())) {
            continue;
        }
        let Ok(at) = config.rbd.binary_search_by(|storage| storage.id.cmp(&meant)) else {
            continue;
        };
        let section = &mut config.rbd[at];
        let (key, text) = property_meant(line);
        if would_change(section, &key, &text) {
            section.ignored_lines.insert(key, DroppedLine { line: number, text });
        }
    }
}

/// Quotes a line that Proxmox VE ignores. Its value may be a key in any encoding, so it is only
/// shown for a header and for the properties that hold no secret.
fn shown_line(line: &[u8]) -> String {
    let (name, value) = property_meant(line);
    let is_known = RBD_PROPERTIES.split(' ').any(|known| known == name && known != "keyring");
    if is_known || header_meant(line).is_some() {
        excerpt(line)
    } else if name.len() > LONGEST_NAME {
        "***".to_owned()
    } else if value.is_empty() {
        excerpt(line)
    } else {
        let line = lossy(line);
        excerpt(format!("{}***", line.trim_end().trim_suffix(&*value)).as_bytes())
    }
}

/// Returns the key and the value of a line that may be malformed: `pool=team`, `Pools: team`.
fn property_meant(line: &[u8]) -> (String, String) {
    let is_separator = |c: char| c.is_whitespace() || c == '=' || c == ':';
    let line = lossy(line);
    let (key, value) = line.trim().split_once(is_separator).unwrap_or((line.trim(), ""));
    (key_meant(key).unwrap_or(key).to_owned(), value.trim_start_matches(is_separator).to_owned())
}

/// Returns the property that a name is or most likely stands for, if that property decides where a
/// storage's images are, or its user.
fn key_meant(name: &str) -> Option<&'static str> {
    match name.to_ascii_lowercase().as_str() {
        // ceph.conf also takes `mon host`, and Ceph's programs have the option `--user`.
        "mon" => Some("monhost"),
        "user" => Some("username"),
        name => nearest(name, ["monhost", "namespace", "pool", "username"]),
    }
}

/// Whether the storage's cluster, pool, namespace or user would differ if this line counted. A line
/// that has lost its value may have been meant to replace the default.
fn would_change(section: &RbdStorage, key: &str, value: &str) -> bool {
    match (key, value) {
        ("monhost", _) => section.monhost.is_none(),
        ("namespace", "") => false,
        ("namespace", _) => section.namespace.as_deref() != Some(value),
        ("pool", "") => section.pool == "rbd",
        ("pool", _) => section.pool != value,
        ("username", "") => section.username.is_none(),
        ("username", _) => section.username.as_deref().unwrap_or(ADMIN) != value,
        _ => false,
    }
}

/// Returns the storage type and ID from a malformed header that Proxmox VE does not recognize: `rbd
/// : vm-pool`, `rbd vm-pool`, ` rbd: vm-pool`.
fn header_meant(line: &[u8]) -> Option<(String, String)> {
    let is_separator = |&byte: &u8| is_blank(byte) || byte == b':';
    let mut words = line.split(is_separator).filter(|word| !word.is_empty());
    let kind = words.next()?.to_ascii_lowercase();
    let is_type = TYPES.iter().any(|known| known.name.as_bytes() == kind);
    words.next().filter(|id| is_type && is_storage_id(id)).map(|id| (lossy(&kind), lossy(id)))
}

/// The sections parsed so far. In `known`, `None` marks an ID whose last section Proxmox VE
/// discards.
struct StorageReader<'f> {
    file: &'f str,
    library: StorageLibrary,
    known: BTreeMap<String, Option<Storage>>,
    foreign: BTreeMap<String, String>,
    behind_mark: BTreeSet<String>,
    notes: Vec<Note>,
}

/// Returns the last `monhost` line of a section that has no valid one.
fn dropped_monhost(section: &RbdStorage, body: &[(usize, &[u8])]) -> Option<DroppedLine> {
    if section.monhost.is_some() {
        return None;
    }
    let monhost = |&(line, text): &(usize, &[u8])| {
        let (name, value) = property(text)?;
        (name == b"monhost").then(|| DroppedLine { line, text: lossy(value.unwrap_or_default()) })
    };
    body.iter().filter_map(monhost).next_back()
}

/// A section that has passed its checks.
enum Storage {
    Rbd(RbdStorage),
    /// A non-RBD storage with its path, regardless of layout.
    Other(OtherStorage, Option<String>),
}

impl StorageReader<'_> {
    fn note(&mut self, line: usize, storage: Option<&str>, text: String) {
        let storage = storage.map(str::to_owned);
        self.notes.push(Note { storage, ..Note::new(self.file, line, text) });
    }

    /// Notes a line that Proxmox VE ignores, or that only a newer one may accept.
    fn note_dropped(&mut self, line: usize, storage: &str, what: &str, dropped: &Dropped) {
        self.notes.push(Note {
            storage: Some(storage.to_owned()),
            may_be_newer: dropped.may_be_newer(),
            ..Note::new(self.file, line, dropped.describe(what))
        });
    }

    fn section(&mut self, block: Block<'_>) {
        let Block { line: number, kind: name, id, body } = block;
        if !is_storage_id(id) {
            let is_type = TYPES.iter().any(|kind| kind.name == name);
            // As in `keyring: KEY`, which only looks like a header.
            let shown = if is_type { excerpt(id) } else { shown_line(id) };
            let text = format!("{shown} is not a storage ID; Proxmox VE skips the section");
            // As in `rbd: "ceph"` and `rbd: ceph,`.
            let meant = lossy(id);
            let meant = meant.trim_matches(|c: char| !c.is_ascii_alphanumeric());
            return self.note(number, is_storage_id(meant.as_bytes()).then_some(meant), text);
        }
        let id = lossy(id);
        // No plugin has such a type, and an editor may not show the character.
        if let Some(odd) = name.chars().find(|c| !c.is_ascii_graphic()) {
            let is_mark = name.starts_with('\u{feff}');
            let what = if is_mark { "a byte order mark".to_owned() } else { character(odd) };
            let text = format!("Proxmox VE skips the storage {id}: its first line has {what}");
            self.note(number, Some(&id), text);
            self.behind_mark.extend(is_mark.then_some(id));
            return;
        }
        let is_gone = name == GLUSTERFS && self.library.lacks_glusterfs;
        let is_lacking = is_gone || name == NVMEOF && self.library.lacks_nvmeof;
        let Some(kind) = TYPES.iter().find(|kind| kind.name == name && !is_lacking) else {
            let why = format!(
                "its type {} is not built in, and needs a plugin",
                excerpt(name.as_bytes())
            );
            let dropped = Dropped { unknown_choice: !is_gone, ..Dropped::wrong(why) };
            self.note_dropped(number, &id, &format!("the storage {id}"), &dropped);
            self.foreign.insert(id, name);
            return;
        };
        let properties = self.properties(kind, &id, &body);
        let mut storage = build(kind, &id, &properties, self.library.knows_types);
        if let Ok(Storage::Rbd(section)) = &mut storage {
            section.monhost_dropped = dropped_monhost(section, &body);
        }
        if let Err(why) = &storage {
            self.note(number, Some(&id), format!("Proxmox VE removes the storage {id}: {why}"));
        }
        if self.known.insert(id.clone(), storage.ok()).is_some() {
            let text = format!("the storage {id} exists twice; Proxmox VE uses the last one");
            self.note(number, Some(&id), text);
        }
    }

    /// Returns the properties that Proxmox VE keeps. Of duplicates, the first valid one wins. A
    /// `content` that only a newer Proxmox VE may accept is kept too.
    fn properties<'v>(
        &mut self,
        kind: &Type,
        id: &str,
        body: &[(usize, &'v [u8])],
    ) -> BTreeMap<&'v str, &'v [u8]> {
        let mut kept = BTreeMap::new();
        let mut newer_content = None;
        for &(number, line) in body {
            let Some((name, value)) = property(line) else {
                let (storage, text) = no_property(id, line);
                self.note(number, Some(&storage), text);
                continue;
            };
            let valid = match std::str::from_utf8(name) {
                Err(_) => Err(Dropped::wrong("unknown".to_owned())),
                Ok(name) if kept.contains_key(name) => Err(Dropped::wrong("doubled".to_owned())),
                Ok("content") if self.ignores_types(value) => {
                    let value = excerpt(value.unwrap_or_default());
                    Err(Dropped::wrong(format!("`{value}` is not valid before Proxmox VE 9.3")))
                }
                Ok(name) => check(kind, name, value).map(|value| kept.insert(name, value)),
            };
            let Err(dropped) = valid else { continue };
            if dropped.unknown_choice {
                newer_content = value;
            }
            let what = format!("{} of the storage {id}", shown_line(name));
            self.note_dropped(number, id, &what, &dropped);
        }
        if let Some(value) = newer_content {
            kept.entry("content").or_insert(value);
        }
        kept
    }

    /// Whether this `content` names types that PVE does not know yet.
    fn ignores_types(&self, content: Option<&[u8]>) -> bool {
        let is_typed = |kind: &&[u8]| legacy_content_type(&lossy(kind)).is_some();
        self.library.knows_types == Some(false)
            && split_list(content.unwrap_or_default()).iter().any(is_typed)
    }

    fn finish(mut self) -> StorageConfig {
        let found = self.known.remove("local").flatten();
        self.known.insert("local".to_owned(), local(found));
        let mut config = StorageConfig { notes: self.notes, ..StorageConfig::default() };
        for (id, storage) in self.known {
            match storage {
                Some(Storage::Rbd(rbd)) => config.rbd.push(rbd),
                Some(Storage::Other(other, _)) => drop(config.others.insert(id, other)),
                None => {}
            }
        }
        // A section of an unknown type does not override a built-in storage with the same ID.
        self.foreign.retain(|id, _| config.rules(id).is_none());
        config.foreign = self.foreign;
        self.behind_mark.retain(|id| config.rules(id).is_none());
        config.behind_mark = self.behind_mark;
        config
    }
}

/// Returns the affected storage and a note for a line in section `id` that is not a property, such
/// as a header that Proxmox VE does not recognize.
fn no_property(id: &str, line: &[u8]) -> (String, String) {
    let Some((_, storage)) = header_meant(line) else {
        let text =
            format!("Proxmox VE ignores this line in the section {id}: `{}`", shown_line(line));
        return (id.to_owned(), text);
    };
    let windows =
        if line.ends_with(b"\r") { ", because the file has Windows line endings" } else { "" };
    let text = format!(
        "there has to be an empty line before a section: Proxmox VE reads this as a line of the \
            section {id}, and ignores it{windows}: `{}`",
        excerpt(trim_end(line))
    );
    (storage, text)
}

/// `local` is always a directory at /var/lib/vz, on every node.
fn local(found: Option<Storage>) -> Option<Storage> {
    const PATH: &str = "/var/lib/vz";
    match found {
        Some(Storage::Other(other, path))
            if other.storage_type == "dir" && path.as_deref() == Some(PATH) =>
        {
            Some(Storage::Other(OtherStorage { nodes: None, ..other }, path))
        }
        _ => {
            let content = "backup,images,iso,rootdir,snippets,vztmpl";
            let properties = [("path", PATH.as_bytes()), ("content", content.as_bytes())];
            build(&TYPES[0], "local", &properties.into(), None).ok()
        }
    }
}

/// Properties and what their values must be.
type Required = &'static [(&'static str, fn(&[u8]) -> bool)];

/// A built-in storage type, with what is needed to parse its sections.
struct Type {
    name: &'static str,
    /// The content types it supports.
    content: &'static [&'static str],
    /// The content types it allows if the section lists none.
    default_content: &'static [&'static str],
    /// Properties without which PVE removes the storage.
    required: Required,
}

impl Type {
    /// Whether it is a directory storage, whose path is validated more strictly.
    fn is_directory(&self) -> bool {
        matches!(self.name, "dir" | "btrfs")
    }
}

const FILES: &[&str] = &["images", "rootdir", "vztmpl", "iso", "backup", "snippets", "import"];
const FILES_OR_NONE: &[&str] =
    &["images", "rootdir", "vztmpl", "iso", "backup", "snippets", "none", "import"];
const GUESTS: &[&str] = &["images", "rootdir"];
const IMAGES: &[&str] = &["images"];

/// `PVE::Storage`'s own plugins, their `plugindata` and the `fixed` of their `options`.
static TYPES: [Type; 16] = [
    kind("dir", FILES_OR_NONE, GUESTS, &[("path", is_path)]),
    kind("btrfs", FILES_OR_NONE, GUESTS, &[("path", is_path)]),
    kind("nfs", FILES, IMAGES, &[("server", is_server), ("export", is_path)]),
    kind("cifs", FILES, IMAGES, &[("server", is_server), ("share", any)]),
    kind("cephfs", &["vztmpl", "iso", "backup", "snippets", "import"], &["backup"], &[]),
    kind(
        GLUSTERFS,
        &["images", "vztmpl", "iso", "backup", "snippets", "import"],
        IMAGES,
        &[("volume", any)],
    ),
    kind("lvm", GUESTS, IMAGES, &[("vgname", is_lvm_name)]),
    kind("lvmthin", GUESTS, GUESTS, &[("vgname", is_lvm_name), ("thinpool", is_lvm_name)]),
    kind("zfspool", GUESTS, GUESTS, &[("pool", any)]),
    kind(
        "zfs",
        IMAGES,
        IMAGES,
        &[
            ("portal", is_portal),
            ("target", any),
            ("pool", any),
            ("blocksize", is_block_size),
            ("iscsiprovider", any),
        ],
    ),
    kind("iscsi", &["images", "none"], IMAGES, &[("portal", is_portal), ("target", any)]),
    kind("iscsidirect", &["images", "none"], IMAGES, &[("portal", is_portal), ("target", any)]),
    kind(NVMEOF, &["images", "none"], IMAGES, &[("subsysnqn", any)]),
    kind("rbd", GUESTS, IMAGES, &[]),
    kind("pbs", &["backup", "none"], &["backup"], &[("server", is_server), ("datastore", any)]),
    kind("esxi", &["import"], &["import"], &[("server", is_server), ("username", any)]),
];

const fn kind(
    name: &'static str,
    content: &'static [&'static str],
    default_content: &'static [&'static str],
    required: Required,
) -> Type {
    Type { name, content, default_content, required }
}

fn any(_: &[u8]) -> bool {
    true
}

/// The format `pve-storage-path`.
fn is_path(path: &[u8]) -> bool {
    matches!(path, [b'/', next, ..] if !b";()".contains(next))
}

/// The format `pve-storage-portal-dns`.
fn is_portal(portal: &[u8]) -> bool {
    host_and_port(portal).is_some()
}

/// The format `pve-storage-zfs-blocksize`: a power of two from 512 bytes to 16 MiB, perhaps with k
/// or M.
fn is_block_size(size: &[u8]) -> bool {
    let digits = leading_digits(size);
    let unit = match &size[digits..] {
        b"" => 1,
        b"k" | b"K" => 1 << 10,
        b"m" | b"M" => 1 << 20,
        _ => return false,
    };
    let number = lossy(&size[..digits]).parse::<u64>().ok();
    let bytes = number.and_then(|number| number.checked_mul(unit)).unwrap_or_default();
    !size.starts_with(b"0") && bytes.is_power_of_two() && (512..=16 << 20).contains(&bytes)
}

/// A value as PVE keeps it (`PVE::SectionConfig::check_value`), or why it drops the property.
///
/// Properties that affect neither the connection nor the start are kept unchecked.
fn check<'v>(kind: &Type, name: &str, value: Option<&'v [u8]>) -> Result<&'v [u8], Dropped> {
    let boolean = name == "disable" || (name == "krbd" && kind.name == "rbd");
    let value = match value {
        Some(value) => value,
        None if boolean => b"1",
        None if is_checked(kind, name) => return Err(Dropped::wrong("it has no value".to_owned())),
        None => return Ok(b""),
    };
    let valid = match name {
        _ if boolean => matches!(value, b"0" | b"1"),
        "nodes" => split_list(value).into_iter().all(is_node_name),
        "content" => split_list(value).into_iter().all(is_content),
        "monhost" => split_list(value).into_iter().all(is_portal),
        _ if kind.name == "rbd" && !RBD_PROPERTIES.split(' ').any(|known| known == name) => {
            // No release has a property such as `pool:` or `Pool`.
            if name.contains(|c: char| c == ':' || c == '=' || c.is_ascii_uppercase()) {
                return Err(Dropped::wrong("unknown".to_owned()));
            }
            return Err(match key_meant(name) {
                Some(meant) => Dropped::wrong(format!("unknown; did you mean `{meant}`?")),
                None => Dropped::for_unknown_option("unknown".to_owned()),
            });
        }
        _ => kind.required.iter().all(|(required, valid)| *required != name || valid(value)),
    };
    if value.contains(&b'\r') && is_checked(kind, name) {
        return Err(Dropped::wrong("it holds a carriage return".to_owned()));
    }
    if valid {
        return Ok(value);
    }
    let why = format!("`{}` is not valid", excerpt(value));
    let unknown_choice = name == "content" && split_list(value).into_iter().all(is_word);
    Err(Dropped { unknown_choice, ..Dropped::wrong(why) })
}

/// The valid properties of an rbd section (`PVE::Storage::RBDPlugin::options`).
const RBD_PROPERTIES: &str =
    "nodes disable monhost pool data-pool namespace username content krbd keyring bwlimit";

/// Whether this tool uses the property, so that its value has to be validated.
fn is_checked(kind: &Type, name: &str) -> bool {
    let required = kind.required.iter().any(|(required, _)| *required == name);
    required || kind.name == "rbd" || matches!(name, "nodes" | "content" | "disable" | "path")
}

/// The format `pve-storage-content`.
fn is_content(kind: &[u8]) -> bool {
    let is_typed = || TYPED.iter().any(|(typed, _)| typed.as_bytes() == kind);
    FILES_OR_NONE.iter().any(|known| known.as_bytes() == kind) || is_typed()
}

/// `check_config` of the type's plugin: the storage, or why PVE removes it.
fn build(
    kind: &Type,
    id: &str,
    properties: &BTreeMap<&str, &[u8]>,
    knows_types: Option<bool>,
) -> Result<Storage, String> {
    for (name, _) in kind.required {
        if !properties.contains_key(name) {
            return Err(format!("it has no valid {name}"));
        }
    }
    let text = |name: &str| properties.get(name).map(|value| lossy(value));
    let list = |name: &str| properties.get(name).map(|value| split_list(value));
    let nodes = list("nodes").map(|nodes| sorted(nodes.into_iter().map(lossy)));
    let disabled = properties.get("disable") == Some(&&b"1"[..]);
    let content = content(kind, list("content"), knows_types)?;
    if kind.name != "rbd" {
        let path = text("path").map(|path| directory(kind, &path)).transpose()?;
        let content_dirs = text("content-dirs");
        let files =
            |content, usual| files(kind, path.as_deref()?, content_dirs.as_deref(), content, usual);
        let mount_point = text("is_mountpoint").filter(|_| kind.is_directory());
        let is_usual = kind.is_directory() && content_dirs.is_none();
        let other = OtherStorage {
            storage_type: kind.name.to_owned(),
            is_own_cephfs: kind.name == "cephfs" && text("monhost").is_none(),
            content,
            nodes,
            disabled,
            snippets: files("snippets", "snippets"),
            isos: files("iso", "template/iso"),
            images: files("images", "images"),
            mount_point: mount_point.and_then(|value| mount_point_of(&value, path.as_deref())),
            shared: match kind.name {
                "dir" | "btrfs" | "lvm" => properties.get("shared") == Some(&&b"1"[..]),
                "lvmthin" | "zfspool" => false,
                _ => true,
            },
            path: path.clone().filter(|_| is_usual),
            server: text("server").and_then(|host| {
                FileServer::of(kind.name, &host, &text("options").unwrap_or_default())
            }),
        };
        return Ok(Storage::Other(other, path));
    }
    Ok(Storage::Rbd(RbdStorage {
        id: id.to_owned(),
        // Perl treats a pool named `0` as unset.
        pool: text("pool").filter(|pool| pool != "0").unwrap_or_else(|| "rbd".to_owned()),
        namespace: text("namespace"),
        data_pool: text("data-pool"),
        krbd: properties.get("krbd") == Some(&&b"1"[..]),
        username: text("username"),
        monhost: text("monhost"),
        monhost_dropped: None,
        ignored_lines: BTreeMap::new(),
        content,
        nodes,
        disabled,
    }))
}

/// `PVE::Storage::DirPlugin::parse_is_mountpoint`: the storage's own path, or another one.
fn mount_point_of(value: &str, path: Option<&str>) -> Option<String> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "on" | "yes" | "true" => path.map(str::to_owned),
        _ => value.starts_with('/').then(|| value.to_owned()),
    }
}

/// Returns the content types that a section allows. Those that its storage type does not support
/// are dropped, and it is an error if none remain.
fn content(
    kind: &Type,
    named: Option<Vec<&[u8]>>,
    knows_types: Option<bool>,
) -> Result<Vec<String>, String> {
    let usual = || kind.default_content.iter().map(|&name| name.to_owned());
    let Some(named) = named else { return Ok(sorted(usual())) };
    let can_hold = |name: &str| kind.content.contains(&legacy_content_type(name).unwrap_or(name));
    let named: Vec<String> = named.into_iter().map(lossy).collect();
    let is_typed = named.iter().any(|name| legacy_content_type(name).is_some());
    let has_unknown = named.iter().any(|name| !is_content(name.as_bytes()));
    let supported = named.into_iter().filter(|name| can_hold(name));
    // A release that does not know one of the types ignores the line, and a newer one may accept
    // it. So the storage may hold both the line's other types and the default ones.
    if has_unknown || is_typed && knows_types.is_none() {
        return Ok(sorted(supported.chain(usual())));
    }
    let supported = sorted(supported);
    if supported.len() > 1 && supported.iter().any(|name| name == "none") {
        return Err("content none excludes any other".to_owned());
    }
    if supported.is_empty() && !can_hold("none") {
        return Err(format!("its content is nothing that {} can hold", kind.name));
    }
    Ok(supported)
}

/// The path of a directory storage, tidied like Perl's `canonpath`.
fn directory(kind: &Type, path: &str) -> Result<String, String> {
    let plain = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-/_.@".contains(&byte));
    if kind.is_directory() && !plain {
        return Err("its path holds signs that a directory storage may not have".to_owned());
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    Ok(format!("/{}", parts.join("/")))
}

/// The directory of a storage's files of one kind: `content-dirs KIND=DIR`, else the `usual` one,
/// under its path.
fn files(
    kind: &Type,
    path: &str,
    content_dirs: Option<&str>,
    content: &str,
    usual: &str,
) -> Option<String> {
    if !kind.content.contains(&content) {
        return None;
    }
    let overrides = split_list(content_dirs.unwrap_or_default().as_bytes()).into_iter().map(lossy);
    let named = |part: String| Some(part.strip_prefix(content)?.strip_prefix('=')?.to_owned());
    let directory = overrides.filter_map(named).next_back().unwrap_or_else(|| usual.to_owned());
    let inside = directory.split('/').all(|part| part != "..");
    inside.then(|| format!("{path}/{}", directory.trim_matches('/')))
}

fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};

    fn config(text: &str) -> StorageConfig {
        parse("storage.cfg", text.as_bytes())
    }

    fn ids(text: &str) -> Vec<String> {
        config(text).rbd.into_iter().map(|storage| storage.id).collect()
    }

    fn only(properties: &str) -> RbdStorage {
        config(&format!("rbd: ceph\n\t{}\n", properties.replace('|', "\n\t"))).rbd.remove(0)
    }

    #[test]
    fn nvmeof_is_built_in_where_the_library_has_it() {
        let text = "nvmeof: fast\n\tsubsysnqn nqn.2014-08.org.example:a\n\tportals 127.0.0.9\n";
        for (library, is_built_in) in [("use PVE::Storage::NVMeOFPlugin;\n", true), ("", false)] {
            let files =
                [("/etc/pve/storage.cfg", text), ("/usr/share/perl5/PVE/Storage.pm", library)];
            let config = load(&tree(&files).1).unwrap();
            assert_eq!(config.others.get("fast").is_some_and(|it| it.shared), is_built_in);
            assert_eq!(config.notes.is_empty(), is_built_in, "{:?}", config.notes);
        }
    }

    #[test]
    fn the_value_of_an_unknown_option_is_never_quoted() {
        for value in [
            "QVFCYVdscGFXbHBhV2hBQXBhV2xwYVdscGFXbHBhV2xwUT09Cg==",
            "0123456789abcdef".repeat(3).as_str(),
        ] {
            for line in [
                "\tkeyring=",
                "\tkeyring:",
                "\tuserKey=",
                "keyring ",
                "\nkeyring=",
                "\nkey: ",
                "\t",
            ] {
                let notes = config(&format!("rbd: ceph\n\tpool p\n{line}{value}\n")).notes;
                assert_eq!(notes.len(), 1, "{line}");
                assert!(!notes[0].text.contains(&value[8..24]), "{line}: {}", notes[0].text);
            }
        }
        let notes = config("rbd: ceph\n\tpool=team\n\tkeyring=short\n").notes;
        assert!(notes[0].text.contains("pool=team"), "{notes:?}");
        assert!(notes[1].text.contains("keyring=*** of the storage ceph"), "{notes:?}");
    }

    #[test]
    fn line_ends_of_windows_are_named_where_a_section_is_lost() {
        let text = b"dir: local\r\n\tpath /x\r\n\r\nrbd: ceph\r\n\tpool p\r\n";
        let notes = parse("storage.cfg", text).notes;
        let note = notes.iter().find(|note| note.line == 4).unwrap();
        assert!(note.text.contains("Windows line endings: `rbd: ceph`"), "{notes:?}");
    }

    #[test]
    fn a_storage_cfg_that_cannot_be_read_is_a_failure() {
        let (_directory, root) = tree::<&str>(&[]);
        assert_eq!(load(&root).unwrap_err().errno, Some(2));
        put(&root, "/etc/pve/storage.cfg", "rbd: aa\n");
        assert_eq!(load(&root).unwrap().rbd.len(), 1);
    }

    #[test]
    fn a_section_ends_only_at_an_empty_line_or_a_zero() {
        assert_eq!(ids("rbd: aa\n\nrbd: bb\n0\nrbd: cc"), ["aa", "bb", "cc"]);
        for between in ["", " \t\n", "\r\n", "# x\n", "00\n"] {
            assert_eq!(ids(&format!("rbd: aa\n{between}rbd: bb\n")), ["aa"], "{between:?}");
        }
        assert_eq!(ids("rbd: aa\n  rbd: bb\n\n"), ["aa"]);
        let merged = config("rbd: aa\nrbd: bb\n\tpool p\n");
        assert_eq!(merged.rbd[0].pool, "p");
        assert_eq!(merged.notes[0].line, 2);
    }

    #[test]
    fn headers() {
        assert_eq!(ids("RBD: aa"), ["aa"]);
        assert_eq!(ids("rbd:aa \r"), ["aa"]);
        let wrong = "rbd: a|rbd: aa # x| rbd: aa|rbd : aa|rbd: 4a|rbd: a-|rbd:|rbd aa|: aa";
        for not in wrong.split('|') {
            assert_eq!(ids(not), [""; 0], "{not}");
        }
    }

    #[test]
    fn a_header_that_is_written_wrong_names_its_storage() {
        for wrong in ["rbd : vm-pool", "rbd vm-pool", " RBD: vm-pool", "rbd :vm-pool"] {
            let notes = config(&format!("{wrong}\n\tpool p\n")).notes;
            assert_eq!(notes[0].storage.as_deref(), Some("vm-pool"), "{wrong}");
            assert!(notes[0].text.ends_with("; a section begins with `rbd: vm-pool`"), "{notes:?}");
        }
        assert_eq!(config("pool vm-pool\n").notes[0].storage, None);
    }

    #[test]
    fn a_bad_id_or_type_swallows_all_up_to_the_next_empty_line() {
        assert_eq!(ids("rbd: 4a\nrbd: bb\n\nlinbit: cc\nrbd: dd\n"), [""; 0]);
        let foreign = config("linbit: cc\n\nrbd: dd\n\nlinbit: dd\n").foreign;
        assert_eq!(foreign, [("cc".to_owned(), "linbit".to_owned())].into());
    }

    #[test]
    fn booleans_are_bare_zero_or_one() {
        for dropped in ["krbd yes", "krbd on", "krbd true", "krbd 2", "krbd 01", "krbd 0"] {
            assert!(!only(dropped).krbd, "{dropped}");
        }
        for set in ["krbd 1", "krbd", "krbd yes|krbd 1", "krbd 1|krbd 0"] {
            assert!(only(set).krbd, "{set}");
        }
        assert!(only("disable").disabled && !only("disable 0").disabled);
    }

    #[test]
    fn values() {
        assert_eq!(only("pool p # x").pool, "p # x");
        assert_eq!(only("pool 0").pool, "rbd");
        assert_eq!(only("namespace 0").namespace.as_deref(), Some("0"));
        assert_eq!(only("namespace").namespace, None);
        assert_eq!(only("data-pool ec|username vms").data_pool.as_deref(), Some("ec"));
        assert_eq!(only("pool p\rq").pool, "rbd");
        let pool = &config("rbd: aa\npool p\n").rbd[0].pool;
        assert_eq!(pool, "rbd", "a property begins with a blank");
    }

    #[test]
    fn contents() {
        assert_eq!(only("content images,bogus").content, ["images"], "the property is dropped");
        for removed in ["iso", "none", "import", ","] {
            assert_eq!(ids(&format!("rbd: aa\n\tcontent {removed}\n")), [""; 0], "{removed}");
        }
    }

    #[test]
    fn a_storage_holds_what_its_content_covers() {
        let may = |content: &str, kind: &str| {
            let content: Vec<String> = content.split(',').map(str::to_owned).collect();
            allows(&content, kind)
        };
        for (content, allowed, refused) in [
            ("images", "images vm-vol vm-state", "rootdir ct-vol"),
            ("rootdir", "rootdir ct-vol", "images vm-vol vm-state"),
            ("vm-vol", "images vm-vol", "rootdir ct-vol vm-state"),
            ("iso,vm-state", "images vm-state iso", "vm-vol ct-vol"),
            ("ct-vol", "rootdir ct-vol", "images vm-vol"),
        ] {
            assert!(allowed.split(' ').all(|kind| may(content, kind)), "{content}");
            assert!(refused.split(' ').all(|kind| !may(content, kind)), "{content}");
        }
        for name in ["vm-1-disk-0", "base-1-disk-0/vm-2-disk-0"] {
            assert_eq!(volume_type(name.as_bytes()), "vm-vol");
        }
        for name in ["vm-1-state-a", "1/vm-1-state-a.raw"] {
            assert_eq!(volume_type(name.as_bytes()), "vm-state");
        }
    }

    #[test]
    fn a_line_that_was_meant_for_a_storage_is_noted_for_it() {
        for (text, storages) in [
            ("rbd: ceph\n\tpool p\n\n\tkrbd 1\n", vec![Some("ceph")]),
            ("rbd: \"ceph\"\n\tpool p\n", vec![Some("ceph")]),
            ("rbd: ceph\n\nrbd : far\n\tpool p\n", vec![Some("far"), None]),
            ("rbd: ceph\n\nfar\n\tpool p\n", vec![None, None]),
        ] {
            let notes = parse("f", text.as_bytes()).notes;
            let noted: Vec<_> = notes.iter().map(|note| note.storage.as_deref()).collect();
            assert_eq!(noted, storages, "{text}");
        }
    }

    #[test]
    fn an_ignored_line_is_recorded_only_if_it_would_change_its_storage() {
        for (lines, expected) in [
            ("\tpool=team", "pool 2 team"),
            ("\tPool: team", "pool 2 team"),
            ("namespace a", "namespace 2 a"),
            ("\tpool p\n\tpool q", "pool 3 q"),
            ("\tpool", "pool 2 "),
            ("\n\tusername vms", "username 3 vms"),
            ("\tusername", "username 2 "),
            ("\tmonhost=127.0.0.9", "monhost 2 127.0.0.9"),
            ("\tmon_host = 127.0.0.9", "monhost 2 127.0.0.9"),
            ("\tmon host = 127.0.0.9", "monhost 2 host = 127.0.0.9"),
            ("\tmonhosts 127.0.0.9", "monhost 2 127.0.0.9"),
            ("\tpools team\n\tname-space a", "namespace 3 a, pool 2 team"),
            ("\tuser vms", "username 2 vms"),
            ("\tusernmae vms", "username 2 vms"),
            ("\tdata_pool team\n\tport 6789\n\tmonhost 127.0.0.9\n\tmon_host 127.0.0.8", ""),
            ("\tpool=rbd\n\tusername=admin\n\tnamespace", ""),
            ("\tpool p\n\tpool p\n\tpool\n\tusername a\n\tusername", ""),
            ("\tnamespace a\n\tnamespace a\n\tkrbd no", ""),
            ("\tmonhost 127.0.0.9\n\tmonhost 127.0.0.8", ""),
            // The second line is meant for a storage whose header Proxmox VE does not read.
            ("\tpool p\nrbd: other\n\tpool q", ""),
        ] {
            let section = config(&format!("rbd: ceph\n{lines}\n")).rbd.remove(0);
            let mut recorded = Vec::new();
            for (key, DroppedLine { line, text }) in section.ignored_lines {
                recorded.push(format!("{key} {line} {text}"));
            }
            assert_eq!(recorded.join(", "), expected, "{lines}");
        }
        assert!(!config("rbd: ceph\n\tpool: team\n").notes[0].may_be_newer);
    }

    #[test]
    fn types_of_volumes_count_by_the_release_of_proxmox_ve() {
        let (_directory, root) = tree(&[("/etc/pve/storage.cfg", "rbd: aa\n\tcontent ct-vol\n")]);
        let content = |api: &str| {
            let source = format!("package PVE::Storage;\n{api}\n");
            put(&root, "/usr/share/perl5/PVE/Storage.pm", source);
            let config = load(&root).unwrap();
            let notes = config.notes.into_iter().map(|note| note.text).collect::<String>();
            (config.rbd[0].content.join(","), notes)
        };
        let dropped = "Proxmox VE ignores content of the storage aa: `ct-vol` is not valid before \
            Proxmox VE 9.3";
        for (api, held, note) in [
            ("use constant APIVER => 17;", "ct-vol", ""),
            ("use constant APIVER => 18;", "ct-vol", ""),
            ("use constant APIVER => 15;", "images", dropped),
            // Support for volume types is unknown.
            ("# APIVER => 17", "ct-vol,images", ""),
        ] {
            assert_eq!(content(api), (held.to_owned(), note.to_owned()), "{api}");
        }
    }

    #[test]
    fn of_a_doubled_id_the_last_counts() {
        assert_eq!(ids("rbd: aa\n\nrbd: aa\n\tcontent iso\n"), [""; 0]);
        assert_eq!(ids("rbd: aa\n\nlinbit: aa\n"), ["aa"]);
        assert_eq!(ids("rbd: aa\n\nnfs: aa\n"), [""; 0], "an nfs storage without server");
    }

    #[test]
    fn monitors_and_nodes() {
        for bad in ["[v2:1.2.3.4:3300,v1:1.2.3.4:6789]", "mon_a", "10.0.0.1:"] {
            assert_eq!(only(&format!("monhost {bad}")).monhost, None, "{bad}");
        }
        assert_eq!(only("monhost ,").monhost.as_deref(), Some(","));
        let dropped = only("monhost [v2:10.0.0.1:3300/0]").monhost_dropped.unwrap();
        assert_eq!(dropped.text, "[v2:10.0.0.1:3300/0]");
        assert_eq!(only("monhost 10.0.0.1").monhost_dropped, None);
        assert_eq!(only("nodes ,").nodes.unwrap(), [""; 0]);
    }

    #[test]
    fn local_is_always_a_directory() {
        assert_eq!(ids("rbd: local\n"), [""; 0]);
        let found = config("dir: local\n\tpath /var//lib/./vz/\n\tcontent iso\n\tnodes n1\n");
        assert_eq!(found.others["local"].content, ["iso"]);
        assert_eq!(found.others["local"].nodes, None);
        let replaced = config("dir: local\n\tpath /srv\n\tcontent iso\n");
        assert_eq!(replaced.others["local"].content.len(), 6);
    }

    #[test]
    fn snippets_lie_under_the_storages_path() {
        let of = |text: &str| {
            config(&format!("dir: aa\n\tpath /srv/x\n{text}")).others.remove("aa").unwrap().snippets
        };
        assert_eq!(of("").as_deref(), Some("/srv/x/snippets"));
        let named = of("\tcontent-dirs iso=i,snippets=hooks/a\n");
        assert_eq!(named.as_deref(), Some("/srv/x/hooks/a"));
        assert_eq!(of("\tcontent-dirs snippets=../../etc\n"), None);
        for text in ["", "dir: local\n\tpath /var/lib/vz\n"] {
            let local = config(text).others.remove("local").unwrap();
            assert_eq!(local.snippets.as_deref(), Some("/var/lib/vz/snippets"), "{text}");
        }
        assert_eq!(config("lvm: l1\n\tvgname pve\n").others["l1"].snippets, None);
    }

    #[test]
    fn other_types_need_their_properties() {
        let whole = "dir: d1\n\tpath /srv/x\n\nlvmthin: l1\n\tvgname pve\n\tthinpool data\n\n\
            nfs: n1\n\tserver a.b\n\texport /x\n\ncephfs: c1\n\nzfspool: z1\n\tpool tank\n\n\
            pbs: p1\n\tserver ::1\n\tdatastore d\n\n\
            zfs: zz\n\tportal 10.0.0.1\n\ttarget t\n\tpool p\n\tblocksize 4k\n\
            \tiscsiprovider LIO\n";
        let found: Vec<_> = config(whole).others.into_keys().collect();
        assert_eq!(found, ["c1", "d1", "l1", "local", "n1", "p1", "z1", "zz"]);
        for broken in [
            "dir: aa\n\tpath srv\n",
            "dir: aa\n\tpath /s v\n",
            "lvm: aa\n",
            "lvm: aa\n\tvgname p!\n",
            "nfs: aa\n\tserver a_b\n\texport /x\n",
            "zfspool: aa\n",
            "zfs: aa\n\tportal 10.0.0.1\n\ttarget t\n\tpool p\n\tblocksize 3\n\tiscsiprovider \
                LIO\n",
            "iscsi: aa\n\tportal x_y\n\ttarget t\n",
        ] {
            assert!(!config(broken).others.contains_key("aa"), "{broken}");
        }
    }

    #[test]
    fn what_is_dropped_is_noted() {
        let lines =
            |text: &str| config(text).notes.into_iter().map(|note| note.line).collect::<Vec<_>>();
        let odd = "x\n\nrbd: aa\n\tpool p\n\tpool q\n\tcolour b\n\tkrbd yes\nodd\n";
        assert_eq!(lines(odd), [1, 5, 6, 7, 8]);
        assert_eq!(lines("rbd: aa\n\tpool p\n\tkrbd 1\n"), [0; 0]);
    }
}
