//! A hint from the kernel's log that one of this node's Ceph clients is dead. It needs no answer
//! from Ceph. Device numbers are reused, so it may be outdated, and never justifies a change.

use crate::facts::krbd::messages::{self, LogSubject};
use crate::read::krbd::{kmsg, sysfs};
use crate::sys::root::Root;

/// Whether the log says that the client of a device that is mapped now is on the blocklist.
pub fn is_in_kernel_log(root: &Root) -> bool {
    let mappings = sysfs::mappings(root);
    let Some(mappings) = mappings.known().filter(|all| !all.is_empty()) else { return false };
    let lines = kmsg::oldest(root).and_then(|mut log| log.since()).unwrap_or_default();
    lines.iter().rev().filter_map(|line| messages::parse(&line.text)).any(|line| {
        line.message.shows_dead_client()
            && mappings.iter().any(|mapping| line.about == LogSubject::Disk(mapping.id))
    })
}
