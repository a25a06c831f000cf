//! Changes to an RBD image and their results. `diagnose` proposes them, `plan` orders them, and
//! `change` carries them out.

use crate::base::command::Command;
use crate::rbd::features::Features;
use crate::rbd::identity::ImageIdentity;
use crate::rbd::lock::{Locker, Watcher};
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::time::Duration;

/// The image to change and how to reach it. Which image it is, its [`Target::identity`] says: a
/// command names it by `spec`, and is only run while that name still is this image's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Target {
    /// The storage's id; empty where none is needed (an unmap).
    pub storage: String,
    /// The cluster's fsid.
    pub fsid: String,
    /// The image's pool, namespace and name when the change was planned.
    pub spec: Spec,
    /// The image's id, empty for format 1; `None` where it could not be read, and in journals of
    /// versions before it was kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// PVE's own arguments for `rbd` on this storage, before the command's name.
    pub rbd_arguments: Vec<String>,
}

impl Target {
    pub fn identity(&self) -> ImageIdentity<'_> {
        ImageIdentity::new(&self.fsid, &self.spec, self.id.as_deref())
    }

    /// Returns `rbd` with the storage's arguments, a subcommand such as `lock ls`, and its names.
    pub fn rbd(&self, subcommand: &str, names: &[&str]) -> Command {
        Command::new("rbd").args(&self.rbd_arguments).args(subcommand.split(' ')).names(names)
    }
}

/// What is changed. Changes of one image are made in this order ([`Change::order`]).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum Change {
    /// `rbd unmap`, never by force: the kernel refuses where the device is open.
    Unmap {
        /// `N` of `/dev/rbdN`.
        device: u32,
    },
    /// Adds `noshare` to the image's own `rbd_default_map_options`, so that Proxmox VE's own
    /// `rbd map` gets a new kernel client. A record on the image keeps both values.
    AddNoshare {
        /// The image's own value; `None` if it has none. The change fails if it has another by now.
        #[serde(rename = "options_before")]
        from: Option<String>,
        /// The new value.
        #[serde(rename = "options_after")]
        to: String,
    },
    /// Takes that change back, and removes its record.
    RestoreMapOptions {
        /// The image's own value; `None` if it has none. The change fails if it has another by now.
        #[serde(rename = "options_before")]
        from: Option<String>,
        /// The new value, or `None` to remove it. It equals `from` if that is no longer ours.
        #[serde(rename = "options_after")]
        to: Option<String>,
    },
    /// Flags an object map invalid, so that no client trusts it. This takes no lock.
    InvalidateObjectMap {
        /// A snapshot's map; `None` is the head's.
        snapshot: Option<String>,
    },
    /// librbd takes the exclusive lock from an owner that is gone, and releases it.
    BreakLock {
        /// The owner that is gone.
        owner: Locker,
        /// The watchers that are known only to read. Any other watcher cancels the change.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        readers: Vec<Watcher>,
    },
    /// Disables features (`rbd feature disable`).
    DisableFeatures {
        /// All in one command; Ceph orders them.
        features: Features,
    },
    /// Enables features (`rbd feature enable`).
    EnableFeatures {
        /// All in one command; Ceph orders them.
        features: Features,
    },
    /// Rebuilds an object map (`rbd object-map rebuild`), which may take many minutes.
    RebuildObjectMap {
        /// A snapshot's map; `None` is the head's.
        snapshot: Option<String>,
    },
    /// `rbd map`, left mapped for PVE, which then finds the device and does not map it itself.
    Map {
        /// With a kernel client of its own, since the shared one is on the blocklist.
        noshare: bool,
        /// As PVE maps the disks of Windows guests (bug 5779).
        rxbounce: bool,
    },
}

impl Change {
    /// Compares changes of one image for a stable sort. Object maps keep the order that they were
    /// given ([`crate::facts::ceph::object_maps`]), because a name does not show an age.
    pub fn order(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::InvalidateObjectMap { .. }, Self::InvalidateObjectMap { .. })
            | (Self::RebuildObjectMap { .. }, Self::RebuildObjectMap { .. }) => Ordering::Equal,
            _ => self.cmp(other),
        }
    }
}

/// One change of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Action {
    /// The image that is changed.
    pub target: Target,
    /// What is changed in it.
    #[serde(flatten)]
    pub change: Change,
}

impl Action {
    /// The change in words: `disable journaling on rbd/vm-516-disk-1`.
    pub fn describe(&self) -> String {
        let spec = &self.target.spec;
        match &self.change {
            Change::Unmap { device } => format!("unmap /dev/rbd{device} ({spec})"),
            Change::Map { noshare: false, .. } => format!("map {spec}"),
            Change::Map { noshare: true, .. } => {
                format!("map {spec} with a kernel client of its own (noshare)")
            }
            Change::AddNoshare { to, .. } => format!("set the map options of {spec} to {to}"),
            Change::RestoreMapOptions { from, to } if from == to => {
                format!("remove the outdated note on the map options of {spec}")
            }
            Change::RestoreMapOptions { .. } => format!("restore the map options of {spec}"),
            Change::BreakLock { owner, .. } => {
                format!("break the lock of {spec}, left by {} at {}", owner.client, owner.address)
            }
            Change::DisableFeatures { features } => format!("disable {features} on {spec}"),
            Change::EnableFeatures { features } => format!("enable {features} on {spec}"),
            Change::InvalidateObjectMap { snapshot } => {
                format!("flag the object map of {spec}{} as invalid", at(snapshot.as_deref()))
            }
            Change::RebuildObjectMap { snapshot } => {
                format!("rebuild the object map of {spec}{}", at(snapshot.as_deref()))
            }
        }
    }

    /// Returns a command for an administrator to paste, or a shell comment if the change is made
    /// through Ceph's libraries.
    pub fn command_line(&self) -> String {
        match self.command() {
            Some(command) => command.display(),
            None if self.only_writes_header() => format!("# by librados: {}", self.describe()),
            None => format!("# by librbd: {}", self.describe()),
        }
    }

    pub fn is_map(&self) -> bool {
        matches!(self.change, Change::Map { .. })
    }

    /// Whether the change only writes the image's map options. That neither opens the image nor
    /// takes its lock.
    pub fn is_of_map_options(&self) -> bool {
        matches!(self.change, Change::AddNoshare { .. } | Change::RestoreMapOptions { .. })
    }

    pub fn is_invalidation(&self) -> bool {
        matches!(self.change, Change::InvalidateObjectMap { .. })
    }

    /// Whether the change is written straight to the image's header, without the lock.
    pub fn only_writes_header(&self) -> bool {
        self.is_of_map_options() || self.is_invalidation()
    }

    /// Whether the change affects this node's kernel mappings rather than the image.
    pub fn is_map_or_unmap(&self) -> bool {
        matches!(self.change, Change::Map { .. } | Change::Unmap { .. })
    }

    /// Whether the duration grows with the size of the image.
    pub fn may_take_long(&self) -> bool {
        matches!(self.change, Change::RebuildObjectMap { .. })
    }

    /// Returns the `rbd` command for the change, or `None` if it is made through Ceph's libraries.
    ///
    /// Features are listed in Proxmox VE's order (`PVE::Storage::RBDPlugin`,
    /// `$krbd_feature_update`). The safety gate has already rejected names that could be parsed as
    /// an option.
    pub fn command(&self) -> Option<Command> {
        let image = &self.target.spec.image;
        let feature = |verb: &str, features: Features| {
            vec!["feature".into(), verb.into(), image.clone(), in_pve_order(features)]
        };
        let tail: Vec<String> = match &self.change {
            // `rbd config image` would take the exclusive lock.
            Change::AddNoshare { .. } | Change::RestoreMapOptions { .. } => return None,
            Change::InvalidateObjectMap { .. } | Change::BreakLock { .. } => return None,
            Change::Unmap { device } => {
                // A device needs no pool, and Proxmox VE omits the namespace too.
                return Some(Command::words("rbd unmap").arg(format!("/dev/rbd{device}")));
            }
            Change::Map { noshare, rxbounce } => {
                let options = [("noshare", *noshare), ("rxbounce", *rxbounce)];
                let options: Vec<&str> =
                    options.iter().filter(|(_, on)| *on).map(|(name, _)| *name).collect();
                let mut words = vec!["map".into(), image.clone()];
                if !options.is_empty() {
                    words.extend(["--options".into(), options.join(",")]);
                }
                words
            }
            Change::DisableFeatures { features } => feature("disable", *features),
            Change::EnableFeatures { features } => feature("enable", *features),
            Change::RebuildObjectMap { snapshot } => {
                let snapshot = at(snapshot.as_deref());
                vec!["object-map".into(), "rebuild".into(), format!("{image}{snapshot}")]
            }
        };
        Some(Command::new("rbd").args(&self.target.rbd_arguments).args(tail))
    }
}

/// What came of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum ActionResult {
    /// It is planned, not made.
    Planned,
    /// It was made.
    Done {
        /// How long it took.
        duration_ms: u64,
    },
    /// It was tried and failed.
    Failed {
        /// The errno, if there was one. For `rbd`, this is its exit code, which is no errno if the
        /// message says `exit code`.
        errno: Option<i32>,
        /// The error message, in one line.
        message: String,
    },
    /// It was not made, because the fresh survey did not allow it.
    Withheld {
        /// The reason, in one sentence.
        why: String,
    },
    /// It was not made, because another run is working on the same image.
    Busy {
        /// Which run that is, and how long this one waited for it.
        why: String,
    },
}

impl ActionResult {
    /// Returns a success without a duration. The caller that timed the change fills it in.
    pub fn done() -> Self {
        Self::Done { duration_ms: 0 }
    }

    pub fn withheld(why: impl Into<String>) -> Self {
        Self::Withheld { why: why.into() }
    }

    /// Formats the result as one line. `what` is the description of the change.
    pub fn of(&self, what: &str) -> String {
        match self {
            Self::Planned => what.to_owned(),
            Self::Done { duration_ms } => {
                format!("done: {what} ({}.{} s)", duration_ms / 1000, duration_ms % 1000 / 100)
            }
            Self::Failed { message, .. } => format!("FAILED: {what}: {message}"),
            Self::Withheld { why } | Self::Busy { why } => format!("not done: {what}: {why}"),
        }
    }
}

/// A change and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ActionReport {
    /// The change that was planned.
    pub action: Action,
    /// What came of it.
    #[serde(flatten)]
    pub result: ActionResult,
    /// What the kernel's rbd driver and Ceph client logged meanwhile. Only for maps and unmaps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernel_log: Vec<String>,
}

impl ActionReport {
    pub fn new(action: Action, result: ActionResult) -> Self {
        Self { action, result, kernel_log: Vec::new() }
    }

    pub fn done(&self) -> bool {
        matches!(self.result, ActionResult::Done { .. })
    }

    /// Returns how long the change took: zero if it was not attempted, `None` if it failed.
    pub fn duration(&self) -> Option<Duration> {
        match &self.result {
            ActionResult::Done { duration_ms } => Some(Duration::from_millis(*duration_ms)),
            ActionResult::Planned | ActionResult::Withheld { .. } | ActionResult::Busy { .. } => {
                Some(Duration::ZERO)
            }
            ActionResult::Failed { .. } => None,
        }
    }

    /// Returns the errno, if any, and the message. `None` if the change succeeded or is only
    /// planned.
    pub fn failure(&self) -> Option<(Option<i32>, &str)> {
        match &self.result {
            ActionResult::Planned | ActionResult::Done { .. } => None,
            ActionResult::Failed { errno, message } => Some((*errno, message)),
            ActionResult::Withheld { why } | ActionResult::Busy { why } => Some((None, why)),
        }
    }
}

/// Whether both actions may affect the same image. This includes equal names with an unknown ID.
pub fn is_same_image(a: &Action, b: &Action) -> bool {
    a.target.identity().may_be(b.target.identity())
}

/// Returns what follows an image's name to name one of its snapshots.
fn at(snapshot: Option<&str>) -> String {
    snapshot.map_or_default(|name| format!("@{name}"))
}

/// Joins feature names with commas, dependents before their dependencies, as Proxmox VE does.
fn in_pve_order(features: Features) -> String {
    const ORDER: [&str; 5] =
        ["journaling", "fast-diff", "object-map", "deep-flatten", "exclusive-lock"];
    let mut names = features.names();
    names.reverse();
    names.sort_by_key(|name| ORDER.iter().position(|known| known == name).unwrap_or(ORDER.len()));
    names.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(change: Change) -> Action {
        Action {
            target: Target {
                storage: "ceph".into(),
                fsid: "f".into(),
                spec: Spec { pool: "rbd".into(), namespace: None, image: "vm-1-disk-0".into() },
                id: Some("12ab".into()),
                rbd_arguments: vec!["-p".into(), "rbd".into()],
            },
            change,
        }
    }

    #[test]
    fn commands_are_those_of_pve() {
        let maps = Features::EXCLUSIVE_LOCK | Features::OBJECT_MAP | Features::FAST_DIFF;
        let changes = [
            Change::EnableFeatures { features: maps },
            Change::DisableFeatures { features: maps | Features::DEEP_FLATTEN },
            Change::RebuildObjectMap { snapshot: Some("a".into()) },
        ];
        let commands = [
            "rbd -p rbd feature enable vm-1-disk-0 fast-diff,object-map,exclusive-lock",
            "rbd -p rbd feature disable vm-1-disk-0 \
                fast-diff,object-map,deep-flatten,exclusive-lock",
            "rbd -p rbd object-map rebuild vm-1-disk-0@a",
        ];
        assert_eq!(changes.map(|change| action(change).command_line()), commands);
    }

    #[test]
    fn a_new_image_of_the_old_name_is_another_one() {
        let one = action(Change::RebuildObjectMap { snapshot: None });
        let of = |id: Option<&str>| {
            let target = Target { id: id.map(Into::into), ..one.target.clone() };
            Action { target, ..one.clone() }
        };
        assert!(is_same_image(&one, &of(Some("12ab"))) && is_same_image(&one, &of(None)));
        assert!(!is_same_image(&one, &of(Some("34cd"))));
    }

    #[test]
    fn a_journal_from_before_the_ids_is_read() {
        let old = r#"{"target":{"storage":"ceph","fsid":"f","spec":{"pool":"rbd","namespace":null,"image":"a"},
            "rbd_arguments":[]},"change":"rebuild-object-map","snapshot":null}"#;
        let action: Action = serde_json::from_str(old).unwrap();
        assert_eq!(action.target.id, None);
        assert!(!serde_json::to_string(&action).unwrap().contains("\"id\""));
    }
}
