//! Parses and merges the settings. The node's `/etc/rbd-preflight/config.yaml` overrides the
//! cluster's `/etc/pve/rbd-preflight.yaml`.
//!
//! Each file becomes a layer of optional keys. Applying the layers to the defaults for one guest
//! gives [`GuestSettings`]. Within a layer, `guests` takes precedence over `storages`, and both
//! over the top level. `packaging/config.yaml` describes every key.

mod hands_off;
pub mod ignore_once;
mod lenient_parser;
pub mod line_numbers;
pub mod matching;
pub mod origin;
pub mod policy;
pub mod read;
pub mod repair_setting;
pub mod trigger;
pub mod yaml;

pub use read::seconds as seconds_in;

pub use read::keys;

use crate::rbd::features::{Changeable, Features};
use crate::rbd::findings::Code;
use crate::settings::matching::KnownNames;
use crate::settings::origin::{FileVersion, LayerSource};
use crate::settings::read::{read_broken_layer, read_layer};
use crate::settings::yaml::Malformed;
use anyhow::Result;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The cluster-wide settings, which pmxcfs replicates to all nodes.
pub const CLUSTER_FILE: &str = "/etc/pve/rbd-preflight.yaml";
/// This node's settings, which override the cluster's.
pub const NODE_FILE: &str = "/etc/rbd-preflight/config.yaml";
/// The size limit for a settings file, in bytes (the same as that of pmxcfs).
pub const LARGEST_FILE: usize = 1 << 20;
/// The default and the minimum of `leave_to_person_after`. Many of Proxmox VE's own starts wait as
/// long for Ceph, so a guest that is only this late may start without the tool too.
pub const LEAST_ALLOWED_DELAY: Duration = Duration::from_mins(5);

/// What the tool may do for a guest or a storage's disks, ordered from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// The tool does nothing.
    Off,
    /// It says what it would do, and neither changes a disk nor affects a start.
    Report,
    /// It refuses, delays or defers a start, and changes nothing.
    Check,
    /// It also changes what is safe to change.
    Repair,
}

impl Mode {
    /// Whether the tool may affect a start.
    pub fn acts(self) -> bool {
        self >= Self::Check
    }
}

/// What happens to a start if the tool itself fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnError {
    /// The guest starts as it would without the tool.
    Allow,
    /// The guest does not start.
    Block,
}

/// The features that a krbd disk should have enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedFeatures {
    /// What Proxmox VE sets itself.
    Pve,
    /// An explicit set, validated so that Proxmox VE would not undo it.
    Set(Features),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MayChange {
    /// exclusive-lock, object-map, fast-diff, and what the kernel cannot map.
    pub features: bool,
    /// Journaling may be turned off where it stops a map and the image is not mirrored.
    pub journaling: bool,
    /// Object maps flagged invalid may be rebuilt.
    pub object_map: bool,
    /// A lock whose owner is gone may be taken over.
    pub locks: bool,
}

/// The settings for a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSettings {
    pub mode: Mode,
    /// The file and line of the mistake that has lowered `mode` to `check`, if one has.
    pub forbidden_by: Option<String>,
    /// The features wanted on a disk that the kernel opens.
    pub krbd_features: WantedFeatures,
    pub change: MayChange,
    /// Findings that do not block a start. They are still reported.
    pub ignore: Vec<Code>,
}

/// The settings for one guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestSettings {
    /// The highest mode of any of its disks. With `off`, there is nothing to do at all.
    pub mode: Mode,
    pub on_error: OnError,
    /// Time limit for the whole hook.
    pub deadline: Duration,
    /// Time limit for a manual check.
    pub check_deadline: Duration,
    /// Time limit for one `rbd` command.
    pub command_timeout: Duration,
    /// How long the cluster may take to answer a connection.
    pub connect_timeout: Duration,
    /// Time limit for rebuilding object maps before a start, and at boot for all guests.
    /// Zero turns these rebuilds off.
    pub rebuild_deadline: Duration,
    /// How long to wait for a watcher that may be dead (an OSD drops it after a little over 30 s).
    pub watcher_grace: Duration,
    /// The same in a start by HA. It is longer unless `watcher_grace` is set: an OSD times a dead
    /// watch anew after each peering, and a failed node's OSDs often return during the failover.
    pub watcher_grace_of_ha: Duration,
    /// How long after boot a deferred start may still happen; zero disables deferred starts.
    pub late_start: Duration,
    /// A guest that is held up for longer than this is left to a person who has stepped in.
    pub leave_to_person_after: Duration,
    /// Whether the hook maps krbd disks, in parallel and with retries.
    pub map: bool,
    /// The keys of the disks that several guests write to on purpose.
    pub shared_disks: Vec<String>,
    /// The hosts whose clients only read.
    pub readers: Vec<IpAddr>,
    /// For disks of storages not in [`GuestSettings::storages`].
    pub general: DiskSettings,
    /// By storage ID: the storages that were requested, and those with `mode: off`.
    pub storages: BTreeMap<String, DiskSettings>,
}

/// The parsed settings files, and the problems found in them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    layers: Vec<Layer>,
    problems: Vec<Problem>,
    /// The index of each scope's first problem that forbids changes. Storage IDs are in lower case.
    forbidding: BTreeMap<Concerns, usize>,
}

/// A mistake in a settings file, or a part of it without effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub file: String,
    /// The line, from 1; `None` where the problem is the file itself.
    pub line: Option<usize>,
    pub what: String,
    /// The guests whose settings differ from what is written.
    pub concerns: Concerns,
    /// Whether changes are disabled for these guests until the mistake is corrected, because the
    /// entry may be meant to forbid them.
    pub forbids: bool,
}

/// The scope of a part of the settings: all guests, one storage or one guest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concerns {
    All,
    Storage(String),
    Guest(u32),
}

impl Concerns {
    fn include(&self, vmid: u32, storage: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::Storage(id) => storage.is_some_and(|storage| storage.eq_ignore_ascii_case(id)),
            Self::Guest(number) => *number == vmid,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Layer {
    general: GuestKeys,
    storages: BTreeMap<String, DiskKeys>,
    /// The keys of `storages`, by their lower-case form.
    storage_ids: BTreeMap<String, String>,
    guests: BTreeMap<u32, GuestKeys>,
    /// Whether this layer was recovered from a broken file and is applied on top of its last valid
    /// version. It then contributes only its `mode: off` and its `ignore` codes.
    is_addition: bool,
    source: LayerSource,
}

/// The guest-level keys of a section. [`GuestSettings`] documents their meaning.
#[derive(Debug, Clone, Default, PartialEq)]
struct GuestKeys {
    on_error: Option<OnError>,
    /// By the names in [`TIMES`].
    times: BTreeMap<&'static str, Duration>,
    map: Option<bool>,
    shared_disks: Option<Vec<String>>,
    readers: Option<Vec<IpAddr>>,
    disk: DiskKeys,
}

/// A duration setting: its name, its allowed range in seconds, and an accessor for its field.
type Time = (&'static str, RangeInclusive<u64>, fn(&mut GuestSettings) -> &mut Duration);

pub static TIMES: [Time; 8] = [
    ("deadline", 1..=3600, |resolved| &mut resolved.deadline),
    ("check_deadline", 1..=3600, |resolved| &mut resolved.check_deadline),
    ("command_timeout", 1..=3600, |resolved| &mut resolved.command_timeout),
    ("connect_timeout", 1..=300, |resolved| &mut resolved.connect_timeout),
    ("rebuild_deadline", 0..=3600, |resolved| &mut resolved.rebuild_deadline),
    ("watcher_grace", 0..=600, |resolved| &mut resolved.watcher_grace),
    ("late_start", 0..=604_800, |resolved| &mut resolved.late_start),
    ("leave_to_person_after", LEAST_ALLOWED_DELAY.as_secs()..=31_536_000, |resolved| {
        &mut resolved.leave_to_person_after
    }),
];

/// The disk-level keys of a section. A storage's section may contain only these.
#[derive(Debug, Clone, Default, PartialEq)]
struct DiskKeys {
    mode: Option<Mode>,
    krbd_features: Option<WantedFeatures>,
    /// In the order of the fields of [`MayChange`].
    change: [Option<bool>; 4],
    ignore: Option<Vec<Code>>,
    /// The line that gave each setting of the section its value, by the setting's full name, such
    /// as `change.locks`. It includes those in [`GuestKeys`].
    set_by: BTreeMap<&'static str, Option<usize>>,
}

impl Settings {
    /// Parses pairs of file name and text. Later files override earlier ones.
    pub fn parse<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut settings = Self::default();
        for (file, text) in files {
            if let Err(why) = settings.add(file, text, None) {
                settings.add_broken(file, text, why, "");
            }
        }
        settings
    }

    /// Adds a file as the top layer, if it is valid.
    pub fn add(
        &mut self,
        file: &str,
        text: &str,
        cluster: Option<&KnownNames>,
    ) -> Result<(), Malformed> {
        let (layer, problems) = read_layer(file, text, cluster)?;
        let source = LayerSource::new(file, FileVersion::Valid);
        self.layers.push(Layer { source, ..layer });
        problems.into_iter().for_each(|problem| self.add_problem(problem));
        Ok(())
    }

    pub fn add_problem(&mut self, problem: Problem) {
        if problem.forbids {
            let scope = match &problem.concerns {
                Concerns::Storage(id) => Concerns::Storage(id.to_ascii_lowercase()),
                other => other.clone(),
            };
            self.forbidding.entry(scope).or_insert(self.problems.len());
        }
        self.problems.push(problem);
    }

    /// Adds an invalid file as the top layer and forbids all changes. A typo must not change which
    /// starts are refused, so the lines that can be parsed still apply.
    pub fn add_broken(&mut self, file: &str, text: &str, error: Malformed, last_valid: &str) {
        let is_addition = self.add_last_valid(file, last_valid);
        let source = LayerSource::new(file, FileVersion::Broken);
        self.layers.push(Layer { is_addition, source, ..read_broken_layer(text) });
        let fallback = if is_addition {
            "the file's last valid version applies, with the `mode: off` and `ignore` of this one"
        } else {
            "the file is read line by line"
        };
        self.add_problem(Problem {
            file: file.to_owned(),
            line: error.line,
            what: format!(
                "{}; until this is corrected, nothing is changed, and {fallback}",
                error.why
            ),
            concerns: Concerns::All,
            forbids: true,
        });
    }

    /// Adds the last valid version of a file as the top layer, and returns whether it sets
    /// anything. Its own problems are dropped, since no changes are made anyway.
    pub fn add_last_valid(&mut self, file: &str, text: &str) -> bool {
        let layer = read_layer(file, text, None).map_or_default(|(layer, _)| layer);
        let sets_anything = layer != Layer::default();
        let source = LayerSource::new(file, FileVersion::LastValid);
        self.layers.push(Layer { source, ..layer });
        sets_anything
    }

    /// Whether any setting or problem forbids changes for any guest.
    pub fn forbids(&self) -> bool {
        self.layers.iter().any(Layer::forbids) || !self.forbidding.is_empty()
    }

    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Returns the problems that affect a guest with disks on these storages. Those that forbid
    /// changes come first.
    pub fn problems_of(&self, vmid: u32, storages: &[&str]) -> Vec<Problem> {
        let concerned = |problem: &&Problem| {
            let storages = storages.iter().copied().map(Some).chain([None]);
            storages.into_iter().any(|storage| problem.concerns.include(vmid, storage))
        };
        let mut problems: Vec<Problem> = self.problems.iter().filter(concerned).cloned().collect();
        problems.sort_by_key(|problem| !problem.forbids);
        problems
    }

    /// Returns the settings for a guest and storage that have no section of their own.
    pub fn general(&self) -> GuestSettings {
        self.for_guest(0, [""; 0])
    }

    /// Whether the tool may affect a guest's start, whichever storages its disks are on.
    pub fn may_act_on(&self, vmid: u32) -> bool {
        let storages = self.layers.iter().flat_map(|layer| layer.storages.keys());
        let mut storages = storages.map(|id| Some(id.as_str())).chain([None]);
        storages.any(|storage| self.mode_of(vmid, storage).acts())
    }

    /// The mode of a guest's disks on a storage, or on one that has no section.
    pub fn mode_of(&self, vmid: u32, storage: Option<&str>) -> Mode {
        self.for_disk(vmid, storage).mode
    }

    /// The settings for a guest with disks on these storages.
    pub fn for_guest(
        &self,
        vmid: u32,
        storages: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> GuestSettings {
        let mut resolved = self.without_disks(vmid);
        resolved.general = self.for_disk(vmid, None);
        for storage in storages {
            let storage = storage.as_ref();
            resolved.storages.insert(storage.to_owned(), self.for_disk(vmid, Some(storage)));
        }
        let modes = resolved.storages.values().map(|disk| disk.mode);
        resolved.mode = modes.max().unwrap_or(resolved.general.mode);
        // A missing image is looked for on other storages too, unless they are off.
        for storage in self.layers.iter().flat_map(|layer| layer.storages.keys()) {
            let disk = self.for_disk(vmid, Some(storage));
            if disk.mode == Mode::Off {
                resolved.storages.entry(storage.to_ascii_lowercase()).or_insert(disk);
            }
        }
        resolved
    }

    /// Resolves the settings that apply to the guest as a whole, such as its time limits.
    fn without_disks(&self, vmid: u32) -> GuestSettings {
        let mut resolved = GuestSettings::default();
        for layer in self.layers.iter().filter(|layer| !layer.is_addition) {
            resolved.apply(&layer.general);
            layer.guests.get(&vmid).into_iter().for_each(|keys| resolved.apply(keys));
        }
        resolved
    }

    fn for_disk(&self, vmid: u32, storage: Option<&str>) -> DiskSettings {
        let mut disk = DiskSettings::default();
        for layer in &self.layers {
            let apply = |disk: &mut DiskSettings| {
                layer.sections(vmid, storage).for_each(|keys| disk.apply(keys));
            };
            if layer.is_addition {
                let mut added = DiskSettings::default();
                apply(&mut added);
                disk.mode = disk.mode.min(added.mode);
                disk.ignore.extend(added.ignore);
            } else {
                apply(&mut disk);
            }
        }
        if disk.mode == Mode::Repair
            && let Some(problem) = self.forbidding_problem(vmid, storage)
        {
            disk.mode = Mode::Check;
            disk.forbidden_by = Some(problem.place());
        }
        disk
    }

    /// Returns the first problem that forbids changes to a guest's disks on a storage.
    fn forbidding_problem(&self, vmid: u32, storage: Option<&str>) -> Option<&Problem> {
        let of_storage = storage.map(|id| Concerns::Storage(id.to_ascii_lowercase()));
        let scopes = [Concerns::All, Concerns::Guest(vmid)].into_iter().chain(of_storage);
        self.problems.get(*scopes.filter_map(|scope| self.forbidding.get(&scope)).min()?)
    }
}

impl DiskKeys {
    fn forbids(&self) -> bool {
        self.mode.is_some_and(|mode| mode < Mode::Repair) || self.change.contains(&Some(false))
    }
}

impl Layer {
    fn forbids(&self) -> bool {
        let of_guests = self.guests.values().map(|keys| &keys.disk);
        let mut sections = of_guests.chain(self.storages.values()).chain([&self.general.disk]);
        sections.any(DiskKeys::forbids)
    }

    /// Returns the sections that apply to a guest's disks on a storage, lowest precedence first.
    fn sections(&self, vmid: u32, storage: Option<&str>) -> impl Iterator<Item = &DiskKeys> {
        let of_storage = storage.and_then(|storage| self.of_storage(storage));
        let of_guest = self.guests.get(&vmid).map(|keys| &keys.disk);
        [Some(&self.general.disk), of_storage, of_guest].into_iter().flatten()
    }

    /// Returns the section of a storage. An exact match is preferred to a case-insensitive one.
    fn of_storage(&self, id: &str) -> Option<&DiskKeys> {
        let alike = || self.storages.get(self.storage_ids.get(&id.to_ascii_lowercase())?);
        self.storages.get(id).or_else(alike)
    }
}

impl Problem {
    /// Returns `file:line`, or only the file.
    pub fn place(&self) -> String {
        self.line.map_or_else(|| self.file.clone(), |line| format!("{}:{line}", self.file))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place(), self.what)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Report => "report",
            Self::Check => "check",
            Self::Repair => "repair",
        })
    }
}

impl fmt::Display for OnError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Allow => "allow",
            Self::Block => "block",
        })
    }
}

impl Default for DiskSettings {
    fn default() -> Self {
        Self {
            mode: Mode::Repair,
            forbidden_by: None,
            krbd_features: WantedFeatures::Pve,
            change: MayChange { features: true, journaling: true, object_map: true, locks: true },
            ignore: Vec::new(),
        }
    }
}

impl DiskSettings {
    /// Whether the mode is `report` or `check` by choice, and not because of a mistake.
    pub fn is_only_checked(&self) -> bool {
        matches!(self.mode, Mode::Report | Mode::Check) && self.forbidden_by.is_none()
    }

    fn apply(&mut self, keys: &DiskKeys) {
        set(&mut self.mode, keys.mode);
        set(&mut self.krbd_features, keys.krbd_features);
        let MayChange { features, journaling, object_map, locks } = &mut self.change;
        for (flag, new) in [features, journaling, object_map, locks].into_iter().zip(keys.change) {
            set(flag, new);
        }
        set(&mut self.ignore, keys.ignore.clone());
    }
}

impl Default for GuestSettings {
    fn default() -> Self {
        Self {
            mode: Mode::Repair,
            on_error: OnError::Allow,
            deadline: Duration::from_mins(2),
            check_deadline: Duration::from_secs(30),
            command_timeout: Duration::from_mins(1),
            connect_timeout: Duration::from_secs(10),
            rebuild_deadline: Duration::from_mins(1),
            watcher_grace: Duration::from_secs(40),
            watcher_grace_of_ha: Duration::from_secs(70),
            late_start: Duration::from_hours(24),
            leave_to_person_after: LEAST_ALLOWED_DELAY,
            map: true,
            shared_disks: Vec::new(),
            readers: Vec::new(),
            general: DiskSettings::default(),
            storages: BTreeMap::new(),
        }
    }
}

impl GuestSettings {
    pub fn disk(&self, storage: &str) -> &DiskSettings {
        let of_others = || self.storages.get(&storage.to_ascii_lowercase());
        self.storages.get(storage).or_else(of_others).unwrap_or(&self.general)
    }

    fn apply(&mut self, keys: &GuestKeys) {
        set(&mut self.on_error, keys.on_error);
        for (name, _, time) in &TIMES {
            set(time(self), keys.times.get(name).copied());
        }
        set(&mut self.watcher_grace_of_ha, keys.times.get("watcher_grace").copied());
        set(&mut self.map, keys.map);
        set(&mut self.shared_disks, keys.shared_disks.clone());
        set(&mut self.readers, keys.readers.clone());
    }
}

fn set<T>(value: &mut T, configured: Option<T>) {
    if let Some(configured) = configured {
        *value = configured;
    }
}

impl WantedFeatures {
    pub fn set(self) -> Features {
        match self {
            Self::Pve => Features::PVE,
            Self::Set(features) => features,
        }
    }

    /// Parses feature names, or explains why that set is not allowed.
    fn from_names(names: &[String]) -> Result<Self, String> {
        if names == ["pve"] {
            return Ok(Self::Pve);
        }
        let mut set = Features::NONE;
        for name in names {
            set = set | changeable(name)?;
        }
        let pve = Features::PVE;
        let missing = pve - set;
        if !set.without_lock().is_empty() {
            return Err(format!("{} requires exclusive-lock", set.without_lock()));
        }
        if !missing.is_empty() {
            let why = format!("Proxmox VE turns {missing} on again before every map");
            return Err(format!("{why}: name {pve}, or write `pve`"));
        }
        Ok(Self::Set(set))
    }
}

/// Looks up a feature by name, and fails unless it can be enabled on a krbd image.
fn changeable(name: &str) -> Result<Features, String> {
    let valid = Features::with_change(Changeable::Both) - Features::JOURNALING;
    let refuse = |why: &str| Err(format!("{name} cannot be wanted: {why}; possible are {valid}"));
    let feature = match Features::from_name(name) {
        Some(feature) if !name.starts_with("0x") => feature,
        _ => return refuse("there is no such RBD feature"),
    };
    if feature == Features::JOURNALING {
        return refuse("no kernel can map an image with it");
    }
    if valid.contains(feature) {
        return Ok(feature);
    }
    match feature {
        Features::DEEP_FLATTEN => {
            refuse("it cannot be turned on after an image's creation, and is left as it is")
        }
        f if Features::with_change(Changeable::Internal).contains(f) => {
            refuse("Ceph sets and clears it itself")
        }
        _ => refuse("it is set for good when an image is created"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "node.yaml";
    const SHIPPED: &str = include_str!("../../../packaging/config.yaml");
    const NO_STORAGE: [&str; 0] = [];

    fn node(text: &str) -> Settings {
        Settings::parse([(NODE, text)])
    }

    /// What is said of a file, a problem a line.
    fn complaint(text: &str) -> String {
        node(text).problems().iter().map(|problem| format!("{problem}\n")).collect()
    }

    #[test]
    fn guest_goes_over_storage_over_general_and_node_over_cluster() {
        let cluster = "mode: check\nstorages: {a: {mode: off}}\nguests: {1: {mode: repair}}";
        let settings = Settings::parse([("cluster.yaml", cluster)]);
        assert_eq!(settings.for_guest(2, NO_STORAGE).mode, Mode::Check);
        assert_eq!(settings.for_guest(2, ["a"]).mode, Mode::Off);
        assert_eq!(settings.for_guest(2, ["a", "b"]).mode, Mode::Check);
        assert_eq!(settings.for_guest(2, ["a", "b"]).disk("a").mode, Mode::Off);
        assert_eq!(settings.for_guest(1, ["a"]).mode, Mode::Repair);
        let both = Settings::parse([("cluster.yaml", cluster), (NODE, "mode: off")]);
        assert_eq!(both.for_guest(1, ["a"]).mode, Mode::Off);
    }

    #[test]
    fn a_layer_changes_only_what_it_names() {
        let text = "change: {locks: false}\nguests: {7: {change: {features: false}, ignore: \
            [image-missing], on_error: block}}";
        let resolved = node(text).for_guest(7, NO_STORAGE);
        let expected =
            MayChange { features: false, journaling: true, object_map: true, locks: false };
        assert_eq!(resolved.general.change, expected);
        assert_eq!(resolved.general.ignore, [Code::ImageMissing]);
        assert_eq!(resolved.on_error, OnError::Block);
        assert_eq!(node(text).for_guest(8, NO_STORAGE).on_error, OnError::Allow);
    }

    /// Each form on the left is read as the one on the right, without a word.
    #[test]
    fn what_is_plainly_meant_is_taken() {
        for (written, meant) in [
            ("guests: {\"7\": {mode: off}}", "guests: {7: {mode: off}}"),
            ("guests: {'7': {mode: 'off'}}", "guests: {7: {mode: off}}"),
            (
                "guests: [{7: {mode: off}}, {8: {map: no}}]",
                "guests: {7: {mode: off}, 8: {map: false}}",
            ),
            ("guests:\n  7: off", "guests: {7: {mode: off}}"),
            ("storages:\n  Ceph: off", "storages: {ceph: {mode: off}}"),
            ("ignore: in-use-elsewhere", "ignore: [in-use-elsewhere]"),
            ("ignore: lock-stale, In_Use_Elsewhere", "ignore: [lock-stale, in-use-elsewhere]"),
            ("ignore: {lock-stale, image-missing}", "ignore: [lock-stale, image-missing]"),
            ("deadline: \"90\"", "deadline: 90"),
            ("deadline: 90s", "deadline: 90"),
            ("deadline: 90.0", "deadline: 90"),
            ("deadline: 2m", "deadline: 120"),
            ("deadline: 2 min", "deadline: 120"),
            ("deadline: 1h", "deadline: 3600"),
            ("map: no", "map: false"),
            ("map: Off", "map: false"),
            ("change: {locks: no, features: on}", "change: {locks: false, features: true}"),
            (
                "change: no",
                "change: {features: false, journaling: false, object_map: false, locks: false}",
            ),
            ("Mode: Check", "mode: check"),
            ("{\"mode\": \"check\", \"map\": false}", "mode: check\nmap: no"),
            ("ON-ERROR: Block", "on_error: block"),
            // Programs that know YAML 1.1 write `off` so.
            ("mode: false", "mode: off"),
            ("features: {krbd: PVE}", "features: {krbd: pve}"),
            (
                "features: {krbd: 'exclusive-lock, object-map, fast-diff'}",
                "features: {krbd: [exclusive-lock, object-map, fast-diff]}",
            ),
        ] {
            assert_eq!(complaint(written), "", "{written}");
            for vmid in [7, 8, 9] {
                let of = |text: &str| node(text).for_guest(vmid, ["ceph"]);
                assert_eq!(of(written), of(meant), "{written}: guest {vmid}");
                let is_built_in = of(meant) == GuestSettings::default() && !meant.contains("pve");
                assert!(vmid != 7 || !is_built_in, "{meant}");
            }
        }
    }

    /// Whatever is wrong beside them, these hold for guest 7.
    #[test]
    fn one_wrong_line_does_not_switch_off_the_rest() {
        let right = [
            "on_error: block",
            "ignore: [in-use-elsewhere]",
            "storages:\n  ceph:\n    mode: off",
            "guests:\n  7:\n    watcher_grace: 3",
        ];
        for wrong in [
            "deadline: soon",
            "deadline: 0",
            "deadline:",
            "deadline: [1, 2]",
            "newer_key: 1",
            "change: {object_map: maybe}",
            "features: {krbd: [x]}",
            "---\nmap: x",
        ] {
            for at in 0..=right.len() {
                let mut lines = right.to_vec();
                lines.insert(at, wrong);
                let text = lines.join("\n");
                let GuestSettings { on_error, mode, watcher_grace, general, .. } =
                    node(&text).for_guest(7, ["ceph"]);
                assert_eq!((on_error, mode), (OnError::Block, Mode::Off), "{text}");
                assert_eq!(general.ignore, [Code::InUseElsewhere], "{text}");
                assert_eq!(watcher_grace.as_secs(), 3, "{text}");
                let line = lines[..at].join("\n").lines().count() + wrong.lines().count();
                let said = complaint(&text);
                assert!(said.contains(&format!("node.yaml:{line}: ")), "{text}\n{said}");
            }
        }
    }

    #[test]
    fn what_is_wrong_is_named_in_the_words_of_the_file() {
        let table = [
            (
                "mode: off\non_error: maybe",
                "node.yaml:2: `on_error: maybe` is not understood (possible: `allow` or `block`)",
            ),
            (
                "mode: check\ndeadline: 0",
                "node.yaml:2: `deadline: 0` is not understood (possible: seconds from 1 to 3600, \
                    also as `90s` or `2m`)",
            ),
            ("deadline: -1", "seconds from 1 to 3600"),
            ("connect_timeout: 301", "seconds from 1 to 300,"),
            ("map:", "node.yaml:1: `map:` has no value (possible: `true`, `false`)"),
            (
                "mode: check\n\ndeadlin: 5\n",
                "node.yaml:3: there is no setting `deadlin`; did you mean `deadline`?",
            ),
            ("colour: red", "node.yaml:1: this release does not know the setting `colour`"),
            (
                "storages:\n  ceph:\n    deadline: 5\n",
                "node.yaml:3: `deadline` cannot be set here (possible: mode, features, change, \
                    ignore)",
            ),
            (
                "guests:\n  web: {mode: off}",
                "node.yaml:2: `web` is not a VMID; write the guest's number; until this is \
                    corrected, nothing is changed",
            ),
            (
                "change:\n  locks: 3",
                "node.yaml:2: `locks: 3` is not understood (possible: `true`, `false`); until",
            ),
            (
                "guests:\n  7: {mode: off}\n  8:\n    mode: x",
                "node.yaml:4: `mode: x` is not understood (possible: `off`, `report`, `check`, \
                    `repair`); until",
            ),
            (
                "deadline: 5\ndeadline: 6",
                "node.yaml:2: `deadline` is set twice; the last one counts",
            ),
            ("mode: check\nmode: repair", "`mode` is set twice; the more cautious one counts"),
            (
                "ignore:\n- image-missing\n- later-code",
                "node.yaml:1: this release does not know the finding `later-code`",
            ),
            ("ignore: [in-use-elsewere]", "did you mean `in-use-elsewhere`?"),
            (
                "guests: all",
                "`guests: all` is not understood (possible: a VMID, and below it what holds for \
                    the guest)",
            ),
            ("# a\nhello", "node.yaml:2: the file does not consist of `setting: value`; until"),
            ("a: 1\nmode: 'off", "node.yaml:2: the file is not valid YAML: "),
        ];
        for (text, part) in table {
            let said = complaint(text);
            assert!(said.contains(part) && said.lines().count() == 1, "{text:?}: {said}");
        }
    }

    #[test]
    fn readers_are_addresses_and_shared_disks_belong_to_one_guest() {
        let text = "readers: [10.0.0.9, 'fd00::9', '::ffff:10.0.0.8']\n\
            guests: {7: {shared_disks: [scsi1, virtio12, mp0], readers: []}}";
        assert_eq!(complaint(text), "");
        let [own, other] = [7, 8].map(|vmid| node(text).for_guest(vmid, NO_STORAGE));
        assert_eq!(own.shared_disks, ["scsi1", "virtio12", "mp0"]);
        assert_eq!(format!("{:?}", other.readers), "[10.0.0.9, fd00::9, 10.0.0.8]");
        assert!(own.readers.is_empty() && other.shared_disks.is_empty());
        for (wrong, forbids) in [
            ("shared_disks: [scsi1]", false),
            ("storages: {ceph: {shared_disks: [scsi1]}}", false),
            ("guests: {7: {shared_disks: [tpmstate0]}}", false),
            ("guests: {7: {shared_disks: [scsi]}}", false),
            ("readers: [10.0.0.0/24]", false),
            ("readers: [backup]", false),
            ("readers: [[10.0.0.9]]", false),
            ("readers: only", true),
            ("shared_disks: skip", true),
            ("no_shared_disks: true", true),
        ] {
            let resolved = node(wrong).for_guest(7, ["ceph"]);
            assert!(resolved.readers.is_empty() && resolved.shared_disks.is_empty(), "{wrong}");
            assert_eq!(node(wrong).problems().len(), 1, "{wrong}");
            assert_eq!(resolved.mode == Mode::Check, forbids, "{wrong}");
        }
    }

    /// Nodes of several releases share the cluster's file.
    #[test]
    fn a_name_that_only_a_newer_release_knows_forbids_nothing() {
        let settings = node("ignore: [later-code, image-missing]\ncolour: red\non_error: block");
        let resolved = settings.for_guest(7, NO_STORAGE);
        assert_eq!(resolved.general.ignore, [Code::ImageMissing]);
        assert_eq!((resolved.on_error, resolved.mode), (OnError::Block, Mode::Repair));
        assert_eq!(settings.problems().len(), 2);
    }

    #[test]
    fn a_section_with_nothing_under_it_is_empty() {
        for text in [
            "",
            "# only a comment\n",
            "guests:\n",
            "guests:\n  7:\n",
            "change:\n",
            "features:\n  krbd:\n",
        ] {
            assert_eq!(node(text).for_guest(7, NO_STORAGE), GuestSettings::default(), "{text:?}");
            assert_eq!(complaint(text), "", "{text:?}");
        }
    }

    #[test]
    fn a_wanted_set_that_cannot_hold_is_refused_with_the_reason() {
        let table = [
            ("exclusive-lock", "turns object-map, fast-diff on again"),
            ("exclusive-lock, object-map", "turns fast-diff on again"),
            ("", "turns exclusive-lock, object-map, fast-diff on again"),
            ("object-map, fast-diff", "requires exclusive-lock"),
            ("exclusive-lock, object-map, fast-diff, journaling", "no kernel can map"),
            ("exclusive-lock, object-map, fast-diff, deep-flatten", "after an image's creation"),
            (
                "layering, exclusive-lock, object-map, fast-diff",
                "for good when an image is created",
            ),
            ("data-pool", "for good when an image is created"),
            ("migrating", "Ceph sets and clears it itself"),
            ("0x4", "no such RBD feature"),
            ("exclusivelock", "no such RBD feature"),
        ];
        for (names, why) in table {
            let said = complaint(&format!("features:\n  krbd: [{names}]"));
            assert!(said.starts_with("node.yaml:2: ") && said.contains(why), "{names}: {said}");
        }
    }

    #[test]
    fn a_wanted_set_that_pve_keeps_is_taken() {
        let settings = node("features: {krbd: [fast-diff, object-map, exclusive-lock]}");
        let wanted = settings.for_guest(7, NO_STORAGE).general.krbd_features;
        assert_eq!(wanted, WantedFeatures::Set(Features(0x1c)));
        assert_eq!((wanted.set(), WantedFeatures::Pve.set()), (Features(0x1c), Features(0x1c)));
    }

    fn in_cluster(text: &str) -> Settings {
        let pools = [("vms", "vm-pool"), ("both", "a"), ("both", "b")];
        let cluster = KnownNames {
            storages: ["vm-pool", "local", "a", "b"].map(str::to_owned).into(),
            pools: pools.map(|(pool, id)| (pool.to_owned(), id.to_owned())).into(),
            guests: [516].into(),
        };
        let mut settings = Settings::default();
        settings.add(NODE, text, Some(&cluster)).unwrap();
        settings
    }

    #[test]
    fn what_matches_nothing_is_named() {
        let text =
            "storages:\n  vmpool: {ignore: []}\n  Local: off\nguests:\n  516: off\n  517: off";
        let settings = in_cluster(text);
        let problems = settings.problems().iter();
        let said: Vec<(String, &Concerns)> =
            problems.map(|problem| (problem.to_string(), &problem.concerns)).collect();
        let storage =
            "node.yaml:2: there is no storage `vmpool` in storage.cfg; did you mean `vm-pool`?";
        let guest = "node.yaml:6: no guest of the cluster has the VMID 517";
        let expected = [
            (storage.to_owned(), &Concerns::Storage("vm-pool".to_owned())),
            (guest.to_owned(), &Concerns::Guest(517)),
        ];
        assert_eq!(said, expected);
    }

    /// The section of a storage that was removed forbids nothing.
    #[test]
    fn what_is_forbidden_for_a_storage_holds_for_the_one_that_is_meant() {
        for (text, held) in [
            ("storages: {vmpool: off}", &["vm-pool"][..]),
            ("storages: {vmpool: {change: {locks: no}}}", &["vm-pool"]),
            ("storages: {vms: off}", &["vm-pool"]),
            ("storages: {both: off}", &["a", "b"]),
            ("storages: {vmpool: {mode: repair}}", &[]),
            ("storages: {vmpool: off, vm-pool: {mode: repair}}", &[]),
            ("storages: {gone-for-good: off}", &[]),
        ] {
            for storage in ["vm-pool", "a", "b"] {
                let mode = in_cluster(text).for_guest(516, [storage]).mode;
                assert_eq!(mode < Mode::Repair, held.contains(&storage), "{text}: {storage}");
            }
        }
    }

    #[test]
    fn the_shipped_file_sets_nothing_and_its_comments_are_the_built_in_values() {
        assert_eq!(node(SHIPPED).for_guest(7, NO_STORAGE), GuestSettings::default());
        let lines = SHIPPED.lines().filter_map(|line| line.strip_prefix('#'));
        let text: String = lines
            .filter(|line| !line.starts_with(' ') || line.starts_with("  "))
            .fold(String::new(), |all, line| all + line + "\n");
        assert_eq!(complaint(&text), "");
        let (layer, _) = read_layer(NODE, &text, None).unwrap();
        let GuestKeys { on_error, times, map, shared_disks, readers, disk } = &layer.general;
        assert!(shared_disks.is_some() && readers.is_some());
        let DiskKeys { mode, krbd_features, change, ignore, .. } = disk;
        assert!(on_error.is_some() && map.is_some() && mode.is_some());
        assert_eq!(times.len(), TIMES.len());
        assert!(krbd_features.is_some() && change.iter().all(Option::is_some) && ignore.is_some());
        assert!(!layer.guests.is_empty() && !layer.storages.is_empty());
        let settings = Settings { layers: vec![layer], ..Settings::default() };
        // A `watcher_grace` that is set applies to HA too, as its comment says.
        let built_in = GuestSettings::default();
        let expected = GuestSettings { watcher_grace_of_ha: built_in.watcher_grace, ..built_in };
        assert_eq!(settings.for_guest(7, NO_STORAGE), expected);
    }
}
