//! Adds what the storages' Ceph users may do, and why an image does not open.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::caps::Caps;
use crate::facts::lock_owner::owner_without_watch;
use crate::facts::survey::{DiskFacts, Survey};
use crate::read::ceph::caps::{find_caps, find_caps_as_admin};
use crate::read::{open_failure_causes, write_permission};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each step asks only about what those before it have left open.
pub fn add_rights(root: &Root, surveys: &mut [Survey], limit: Duration) {
    add_caps(root, surveys, limit);
    write_permission::add_write_rights(surveys, limit);
    open_failure_causes::add_open_failure_causes(surveys, limit);
}

/// Reads the caps of the storages' Ceph users. They matter when a lock is stale, since breaking it
/// requires permission to blocklist, and when an OSD has refused an operation. Otherwise they are
/// read only if that is cheap.
fn add_caps(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let mut known: BTreeMap<(String, bool), Option<Reading<Caps>>> = BTreeMap::new();
    for survey in surveys {
        let needed = |disk: &&DiskFacts| {
            disk.failure().is_some_and(Failure::is_refusal) || owner_without_watch(disk).is_some()
        };
        let needed: BTreeSet<String> =
            survey.disks.iter().filter(needed).map(|disk| disk.disk.storage.clone()).collect();
        for (id, storage) in &mut survey.storages {
            let reached = survey.clusters.get(storage.cluster).and_then(Reading::known).is_some();
            let connection = &storage.connection;
            let needed = needed.contains(id);
            let find = || match needed {
                true => Some(find_caps(root, connection, &connection.user, limit)),
                false if reached => find_caps_as_admin(root, connection, limit),
                false => None,
            };
            storage.caps = known.entry((id.clone(), needed)).or_insert_with(find).clone();
        }
    }
}
