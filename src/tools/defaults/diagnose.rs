//! Default features for new images (`rbd_default_features`): which sets are valid, and which
//! setting takes effect. Pure.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::conf::{Setting, effective_setting};
use crate::facts::pve::connection::Connection;
use crate::rbd::default_features::DEFAULT_FEATURES_OPTION;
use crate::rbd::features::Features;
use crate::read::ceph::monitors::{HeldOption, parse_features};
use crate::tools::defaults::read::DefaultFeatures;

/// The features that every kernel since 5.3 can map and that Proxmox VE enables for krbd disks
/// anyway. Excludes deep-flatten, which can be disabled but never re-enabled.
pub const RECOMMENDED: Features = Features(0x1d);

/// Why [`RECOMMENDED`] is recommended.
pub const WHY: &str = "every kernel since 5.3 supports them, and Proxmox VE turns them on for krbd \
    disks anyway, so a start has nothing left to change; deep-flatten can be removed from an \
    image, but never added again";

/// What decides which features new images get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DefaultSource {
    /// This line of ceph.conf.
    File(Setting),
    /// A line in ceph.conf that Ceph finds but this tool does not.
    FileSomewhere,
    /// The monitors hold the value (`ceph config set`).
    Monitors(HeldOption),
    /// Ceph's own default.
    BuiltIn,
    Unknown,
}

/// Returns the source of the value for `client.USER`. ceph.conf overrides the monitors
/// (`common/config.h`, `CONF_FILE` over `CONF_MON`). `lines` are the lines of ceph.conf that set
/// it.
pub fn source(lines: &[Setting], user: &str, observed: &DefaultFeatures) -> DefaultSource {
    if let Some(line) = effective_setting(lines, user) {
        return DefaultSource::File(line.clone());
    }
    if observed.by_file.known() != observed.built_in.known() {
        return DefaultSource::FileSomewhere;
    }
    match observed.cluster.known().map(|cluster| &cluster.held) {
        Some(Reading::Known(held)) => strongest_held(held, user)
            .map_or(DefaultSource::BuiltIn, |held| DefaultSource::Monitors(held.clone())),
        _ => DefaultSource::Unknown,
    }
}

/// The value that the monitors hold for `client.USER`. Values for single hosts do not count.
pub fn strongest_held<'a>(held: &'a [HeldOption], user: &str) -> Option<&'a HeldOption> {
    let of = |section: String| {
        held.iter().find(move |held| held.section == section && held.mask.is_empty())
    };
    [format!("client.{user}"), "client".to_owned(), "global".to_owned()].into_iter().find_map(of)
}

/// Whether Ceph reads a value different from the one on this line of ceph.conf.
pub fn misread(line: &Setting, observed: &DefaultFeatures) -> bool {
    observed.by_file.known().is_some_and(|taken| parse_features(&line.value) != Some(*taken))
}

/// The line of ceph.conf that `client.USER` follows instead of one in `[global]`.
pub fn overruled<'a>(lines: &'a [Setting], user: &str) -> Option<&'a Setting> {
    effective_setting(lines, user).filter(|line| line.section != "global")
}

pub fn value(features: Features) -> String {
    features.to_string()
}

pub fn line(features: Features) -> String {
    format!("{DEFAULT_FEATURES_OPTION} = {}", value(features))
}

/// A user of a cluster, and the features that this user's new images get.
#[derive(Debug, Clone)]
pub struct UserDefaults {
    /// The storages of this cluster with this user.
    pub storages: Vec<String>,
    pub connection: Connection,
    pub conf: String,
    pub seen: DefaultFeatures,
    pub source: DefaultSource,
}

impl UserDefaults {
    /// Returns the features that new images get, and the failure if the cluster could not be asked.
    pub fn effective(&self) -> (&Reading<Features>, Option<&Failure>) {
        match &self.seen.cluster {
            Reading::Known(cluster) => (&cluster.effective, None),
            Reading::Unknown(failure) => (&self.seen.by_file, Some(failure)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::ceph::conf::settings;
    use crate::rbd::default_features::parse;
    use crate::tools::defaults::read::FromCluster;

    #[test]
    fn names_and_numbers_are_taken() {
        for text in ["29", "0x1d", "layering, exclusive-lock, object-map, fast-diff", " 29 "] {
            assert_eq!(parse(text), Ok(RECOMMENDED), "{text}");
        }
        assert_eq!(parse("fast-diff,layering,object-map,exclusive-lock"), Ok(RECOMMENDED));
        assert_eq!(parse("layering"), Ok(Features(1)));
        assert_eq!(parse("125").map(|all| all.0), Ok(125));
    }

    fn seen(built_in: u64, by_file: u64, held: Reading<Vec<HeldOption>>) -> DefaultFeatures {
        let known = |bits| Reading::Known(Features(bits));
        let cluster =
            FromCluster { fsid: String::new(), effective: known(by_file), held, pools: Vec::new() };
        DefaultFeatures {
            built_in: known(built_in),
            by_file: known(by_file),
            cluster: Reading::Known(cluster),
        }
    }

    fn held(section: &str, mask: &str) -> HeldOption {
        HeldOption {
            section: section.into(),
            name: DEFAULT_FEATURES_OPTION.into(),
            value: "5".into(),
            mask: mask.into(),
        }
    }

    #[test]
    fn the_file_is_stronger_than_the_monitors_and_those_than_nobody() {
        let monitors =
            Reading::Known(vec![held("global", ""), held("client", "host:pve2"), held("mgr", "")]);
        let lines = settings("[global]\nrbd default features = 1\n", DEFAULT_FEATURES_OPTION);
        let by_file = DefaultSource::File(lines[0].clone());
        assert_eq!(source(&lines, "admin", &seen(61, 1, monitors.clone())), by_file);
        let global = DefaultSource::Monitors(held("global", ""));
        assert_eq!(source(&[], "admin", &seen(61, 61, monitors.clone())), global);
        assert_eq!(source(&[], "admin", &seen(61, 1, monitors)), DefaultSource::FileSomewhere);
        assert_eq!(
            source(&[], "admin", &seen(61, 61, Reading::Known(vec![]))),
            DefaultSource::BuiltIn
        );
        let unknown = Reading::Unknown(Failure::errno("x", 13));
        assert_eq!(source(&[], "admin", &seen(61, 61, unknown)), DefaultSource::Unknown);
    }

    #[test]
    fn a_value_that_ceph_does_not_understand_is_seen() {
        let lines = settings("[global]\nrbd_default_features = 0x1\n", DEFAULT_FEATURES_OPTION);
        assert!(misread(&lines[0], &seen(61, 61, Reading::Known(vec![]))));
        let lines = settings(
            "[global]\nrbd_default_features = layering, exclusive-lock\n",
            DEFAULT_FEATURES_OPTION,
        );
        assert!(!misread(&lines[0], &seen(61, 5, Reading::Known(vec![]))));
    }
}
