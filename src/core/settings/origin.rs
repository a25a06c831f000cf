//! Finds the file and line that each effective setting comes from.

use crate::settings::read::CHANGE_NAMES;
use crate::settings::{
    Concerns, DiskKeys, Layer, MayChange, Mode, Settings, TIMES, WantedFeatures,
};
use std::collections::BTreeSet;
use std::fmt;

/// The source of a setting's value. It prints as `/etc/pve/rbd-preflight.yaml:3`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingOrigin {
    pub file: String,
    /// The line, from 1; `None` while the file is not valid.
    pub line: Option<usize>,
    /// Why the value is not simply what the file says.
    pub remark: Option<&'static str>,
}

/// A setting with the value that applies, written as in a settings file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedSetting {
    /// The full name, such as `change.locks`.
    pub name: &'static str,
    pub value: String,
    /// `None` for a built-in value.
    pub origin: Option<SettingOrigin>,
}

/// A `mode: off` that is meant for all guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwitchedOff {
    pub origin: SettingOrigin,
    /// Each `mode` that overrides it on this node, with its scope and source.
    pub overrides: Vec<(Concerns, Mode, SettingOrigin)>,
}

/// What a layer was read from.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct LayerSource {
    pub file: String,
    version: FileVersion,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum FileVersion {
    /// The file as it is now.
    Valid,
    /// The saved copy, which applies while the file is broken or unreadable.
    LastValid,
    /// The entries recovered from a file that is not valid YAML.
    #[default]
    Broken,
}

impl LayerSource {
    pub fn new(file: &str, version: FileVersion) -> Self {
        Self { file: file.to_owned(), version }
    }

    fn origin(&self, line: Option<usize>) -> SettingOrigin {
        let (line, remark) = match &self.version {
            FileVersion::Valid => (line, None),
            FileVersion::LastValid => (None, Some("its last valid version")),
            FileVersion::Broken => (None, Some("not valid YAML")),
        };
        SettingOrigin { file: self.file.clone(), line, remark }
    }
}

/// The `mode` that the files give, and the section that has it.
struct WrittenMode<'s> {
    mode: Mode,
    section: &'s DiskKeys,
    origin: SettingOrigin,
}

impl Layer {
    /// Returns the `mode` of one of its sections, if that has one.
    fn written_mode<'s>(&self, section: &'s DiskKeys) -> Option<WrittenMode<'s>> {
        let origin = self.source.origin(*section.set_by.get("mode")?);
        Some(WrittenMode { mode: section.mode?, section, origin })
    }
}

impl Settings {
    /// Where `mode` comes from for a guest's disks on a storage, or without a storage for the guest
    /// itself. `None` if it has its built-in value.
    pub fn origin_of_mode(&self, vmid: u32, storage: Option<&str>) -> Option<SettingOrigin> {
        let written = self.written_mode(vmid, storage);
        let allows_changes = written.as_ref().is_none_or(|it| it.mode == Mode::Repair);
        match self.forbidding_problem(vmid, storage).filter(|_| allows_changes) {
            Some(problem) => Some(SettingOrigin {
                file: problem.file.clone(),
                line: problem.line,
                remark: Some("a mistake there forbids changes"),
            }),
            None => written.map(|it| it.origin),
        }
    }

    fn written_mode(&self, vmid: u32, storage: Option<&str>) -> Option<WrittenMode<'_>> {
        let mut written: Option<WrittenMode<'_>> = None;
        for layer in &self.layers {
            let modes = layer.sections(vmid, storage).filter_map(|it| layer.written_mode(it));
            let Some(last) = modes.last() else { continue };
            let before = written.as_ref().map_or(Mode::Repair, |it| it.mode);
            if !layer.is_addition || last.mode < before {
                written = Some(last);
            }
        }
        written
    }

    /// Where any other setting comes from.
    fn origin_of(&self, name: &str, vmid: u32, storage: Option<&str>) -> Option<SettingOrigin> {
        self.layers.iter().rev().find_map(|layer| {
            let sections = layer.sections(vmid, storage);
            let keys = sections.filter(|keys| keys.set_by.contains_key(name)).last()?;
            let adds_codes = name == "ignore" && keys.ignore.iter().flatten().next().is_some();
            let line = keys.set_by.get(name).filter(|_| !layer.is_addition || adds_codes)?;
            Some(layer.source.origin(*line))
        })
    }

    /// Returns the effective settings for a guest's disks on a storage. Pass VMID 0 or `None` for a
    /// guest or storage that has no section of its own.
    pub fn applied(&self, vmid: u32, storage: Option<&str>) -> Vec<AppliedSetting> {
        let mut guest = self.without_disks(vmid);
        let disk = self.for_disk(vmid, storage);
        let mut values = vec![("on_error", guest.on_error.to_string())];
        for (name, _, time) in &TIMES {
            values.push((name, time(&mut guest).as_secs().to_string()));
        }
        values.push(("map", guest.map.to_string()));
        let krbd = match disk.krbd_features {
            WantedFeatures::Pve => "pve".to_owned(),
            WantedFeatures::Set(features) => format!("[{features}]"),
        };
        values.push(("features.krbd", krbd));
        let MayChange { features, journaling, object_map, locks } = disk.change;
        let changes = [features, journaling, object_map, locks].map(|may| may.to_string());
        values.extend(CHANGE_NAMES.into_iter().zip(changes));
        let mut codes: Vec<&str> = disk.ignore.iter().map(|code| code.name()).collect();
        codes.sort_unstable();
        codes.dedup();
        values.push(("ignore", format!("[{}]", codes.join(", "))));
        values.push(("shared_disks", format!("[{}]", guest.shared_disks.join(", "))));
        let readers = Vec::from_iter(guest.readers.iter().map(ToString::to_string));
        values.push(("readers", format!("[{}]", readers.join(", "))));

        let origin = self.origin_of_mode(vmid, storage);
        let mode = AppliedSetting { name: "mode", value: disk.mode.to_string(), origin };
        let others = values.into_iter().map(|(name, value)| AppliedSetting {
            name,
            value,
            origin: self.origin_of(name, vmid, storage),
        });
        [mode].into_iter().chain(others).collect()
    }

    /// The storages and guests that have a section in either file, each once.
    pub fn sections(&self) -> Vec<Concerns> {
        let storages = self.layers.iter().flat_map(|layer| layer.storages.keys());
        let guests = self.layers.iter().flat_map(|layer| layer.guests.keys());
        let storages = storages.map(|id| Concerns::Storage(id.clone()));
        let mut sections: Vec<_> = storages.chain(guests.map(|id| Concerns::Guest(*id))).collect();
        sections.sort();
        sections.dedup();
        sections
    }

    /// The `mode: off` at the top of a file, if there is one, and what takes precedence over it.
    pub fn switched_off(&self) -> Option<SwitchedOff> {
        let origin = self.layers.iter().rev().find_map(|layer| {
            let written = layer.written_mode(&layer.general.disk)?;
            (written.mode == Mode::Off).then_some(written.origin)
        })?;
        let mut listed = BTreeSet::new();
        let mut overrides = Vec::new();
        for concerns in [Concerns::All].into_iter().chain(self.sections()) {
            let (vmid, storage) = concerns.guest_and_storage();
            let Some(written) = self.written_mode(vmid, storage) else { continue };
            // A section without its own `mode` inherits one that is already listed.
            if written.mode != Mode::Off && listed.insert(std::ptr::from_ref(written.section)) {
                overrides.push((concerns, written.mode, written.origin));
            }
        }
        Some(SwitchedOff { origin, overrides })
    }
}

impl Concerns {
    /// The arguments of [`Settings::applied`] for this section.
    pub fn guest_and_storage(&self) -> (u32, Option<&str>) {
        match self {
            Self::All => (0, None),
            Self::Storage(id) => (0, Some(id)),
            Self::Guest(vmid) => (*vmid, None),
        }
    }
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        self.remark.map_or(Ok(()), |remark| write!(f, " ({remark})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::read::keys;

    /// The settings that do not have their built-in value, a line each.
    fn written(settings: &Settings, vmid: u32, storage: Option<&str>) -> Vec<String> {
        let applied = settings.applied(vmid, storage).into_iter();
        applied.filter_map(|it| Some(format!("{} {} {}", it.name, it.value, it.origin?))).collect()
    }

    #[test]
    fn each_setting_names_the_line_that_holds() {
        let cluster = "# all nodes\nmode: check\ndeadline: 2m\nchange:\n  features: true\n  locks: \
            no\nstorages:\n  Ceph: off\nguests:\n  7:\n    ignore: [lock-stale]\n    mode: repair";
        let node = "deadline: 90\nfeatures:\n  krbd: pve\nmap: maybe";
        let settings = Settings::parse([("c", cluster), ("n", node)]);
        let shared = [
            "deadline 90 n:1",
            "features.krbd pve n:3",
            "change.features true c:5",
            "change.locks false c:6",
        ];
        assert_eq!(written(&settings, 8, None), [&["mode check c:2"][..], &shared].concat());
        assert_eq!(written(&settings, 8, Some("ceph"))[0], "mode off c:8");
        let of_guest = [&["mode repair c:12"][..], &shared, &["ignore [lock-stale] c:11"]];
        assert_eq!(written(&settings, 7, Some("ceph")), of_guest.concat());
    }

    #[test]
    fn of_two_lines_for_one_setting_the_one_that_holds_is_named() {
        for (text, line) in [("mode: off\nmode: repair", 1), ("mode: repair\nmode: off", 2)] {
            let settings = Settings::parse([("n", text)]);
            assert_eq!(written(&settings, 7, None), [format!("mode off n:{line}")]);
        }
    }

    #[test]
    fn every_key_of_the_file_is_shown() {
        let applied = Settings::default().applied(7, None);
        for (key, _) in keys().filter(|(key, _)| !["storages", "guests"].contains(key)) {
            assert!(applied.iter().any(|it| it.name.split('.').next() == Some(key)), "{key}");
        }
    }

    #[test]
    fn what_overrides_an_off_for_all_is_named() {
        let named = |cluster: &str, node: &str| {
            let off = Settings::parse([("c", cluster), ("n", node)]).switched_off()?;
            let overrides = off.overrides.iter().map(|(_, mode, at)| format!(", {mode} {at}"));
            Some(off.origin.to_string() + &overrides.collect::<String>())
        };
        let cluster = "mode: off\nguests:\n  7: repair\n  8: {map: no}\nstorages:\n  a: check";
        assert_eq!(named(cluster, "").unwrap(), "c:1, check c:6, repair c:3");
        assert_eq!(named(cluster, "\nmode: repair").unwrap(), "c:1, repair n:2");
        assert_eq!(named(cluster, "\nmode: off").unwrap(), "n:2");
        assert_eq!(named("guests: {7: off}", ""), None);
    }
}
