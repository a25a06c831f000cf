//! The location of a watcher: the node and process that have an image open.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Where a client is. A survey has it in words: `this node: process 77 (rbd-nbd)`, `node pve2, with
/// guest 516`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", from = "String")]
pub enum WatcherLocation {
    /// This node, and the process or kernel that has the image open; `None` if that is not known.
    ThisNode(Option<String>),
    /// The client has an address of this node, but matches no process here.
    Lost {
        /// The node rebooted recently enough to explain this.
        by_reboot: bool,
    },
    /// This node, or any other host behind the same NAT: Ceph sees this node at the client's
    /// address, which the node does not have itself.
    BehindNat,
    /// Another node of the cluster, with those of its guests that reference the image.
    Node {
        name: String,
        /// The guests, joined with commas; empty without one.
        guests: String,
    },
}

/// Stands in for the process name when this node's kernel has the image mapped.
pub const ITS_KERNEL: &str = "its kernel";

const HERE: &str = "this node";
const LOST: &str = "this node, where no process has it open";
const LOST_BY_REBOOT: &str = "this node, perhaps before its reboot";
/// The spelling of `LOST_BY_REBOOT` in surveys saved by earlier releases.
const BEFORE_REBOOT: &str = "this node, before its reboot";
const BEHIND_NAT: &str = "this node, or another host behind the same NAT";
const NODE: &str = "node ";
const GUESTS: &str = ", with guest ";

impl WatcherLocation {
    /// Returns the guest of this node that owns the client, if a single process is named.
    pub fn guest_here(&self) -> Option<u32> {
        let Self::ThisNode(Some(process)) = self else { return None };
        let (name, vmid) = process.strip_suffix(')')?.rsplit_once(", guest ")?;
        vmid.parse().ok().filter(|_| !name.contains("), process "))
    }
}

impl From<String> for WatcherLocation {
    fn from(text: String) -> Self {
        if [LOST, LOST_BY_REBOOT, BEFORE_REBOOT].contains(&text.as_str()) {
            return Self::Lost { by_reboot: text != LOST };
        }
        if text == BEHIND_NAT {
            return Self::BehindNat;
        }
        if let Some(rest) = text.strip_prefix(HERE) {
            return Self::ThisNode(rest.strip_prefix(": ").map(str::to_owned));
        }
        let node = text.trim_prefix(NODE);
        let (name, guests) = node.split_once(GUESTS).unwrap_or((node, ""));
        Self::Node { name: name.to_owned(), guests: guests.to_owned() }
    }
}

impl From<WatcherLocation> for String {
    fn from(place: WatcherLocation) -> Self {
        place.to_string()
    }
}

impl fmt::Display for WatcherLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ThisNode(None) => f.write_str(HERE),
            Self::Lost { by_reboot: false } => f.write_str(LOST),
            Self::Lost { by_reboot: true } => f.write_str(LOST_BY_REBOOT),
            Self::BehindNat => f.write_str(BEHIND_NAT),
            Self::ThisNode(Some(program)) => write!(f, "{HERE}: {program}"),
            Self::Node { name, guests } if guests.is_empty() => write!(f, "{NODE}{name}"),
            Self::Node { name, guests } => write!(f, "{NODE}{name}{GUESTS}{guests}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_survey_has_places_in_words() {
        let node =
            |guests: &str| WatcherLocation::Node { name: "pve2".into(), guests: guests.into() };
        for (words, place) in [
            ("this node", WatcherLocation::ThisNode(None)),
            (
                "this node: process 77 (nbd)",
                WatcherLocation::ThisNode(Some("process 77 (nbd)".into())),
            ),
            ("this node, where no process has it open", WatcherLocation::Lost { by_reboot: false }),
            ("this node, perhaps before its reboot", WatcherLocation::Lost { by_reboot: true }),
            ("this node, or another host behind the same NAT", WatcherLocation::BehindNat),
            ("node pve2", node("")),
            ("node pve2, with guest 516, 517", node("516, 517")),
        ] {
            assert_eq!(WatcherLocation::from(words.to_owned()), place);
            assert_eq!(place.to_string(), words);
        }
    }
}
