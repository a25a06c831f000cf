//! The excuses that the invariants accept, and how often each of them applies.
//!
//! An excuse can hide a fault: if the product gets worse, the excuse is simply used more often. So
//! each has the number of histories that use it today, and a run fails if it finds far more.
//! `tests/run simulation` prints the current numbers.

use std::collections::{BTreeMap, BTreeSet};

/// The number of histories that the usual counts refer to, with the seeds from 1 on.
const REFERENCE_HISTORIES: f64 = 100_000.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Excuse {
    what: &'static str,
    /// How many of [`REFERENCE_HISTORIES`] use it today.
    usual: u32,
}

const fn excuse(usual: u32, what: &'static str) -> Excuse {
    Excuse { what, usual }
}

// Starts: what no tool can prevent. `starts/invariants.rs` explains each.
pub const OPENED_AFTER_LOOK: Excuse = excuse(2_808, "a client opens an image after the last look");
pub const TAKEN_FOR_OTHER_RUN: Excuse =
    excuse(2_506, "a client is taken for another run of the tool");
pub const FENCED_WITHOUT_WATCH: Excuse = excuse(3_035, "a client without a watch is fenced");
pub const FENCED_BY_OTHERS: Excuse = excuse(10_965, "QEMU or Proxmox VE fences a living client");
pub const MAP_IN_DOUBT: Excuse = excuse(1, "a device is taken for that of a killed run");
pub const DEVICE_NOT_UNMAPPED: Excuse = excuse(409, "a refused start cannot unmap its device");
pub const DEVICE_OF_KILLED_RUN: Excuse =
    excuse(1, "a killed run's device on the other node prevents a repair");

// Starts: what we have chosen.
pub const WATCHERS_UNREAD: Excuse =
    excuse(2_540, "a start goes on beside a writer it could not read");
pub const KILLED_BEFORE_LOOK: Excuse =
    excuse(1_750, "a hook is killed before it has seen a writer");
pub const IMAGE_UNREAD: Excuse = excuse(4_020, "a start goes on although its disk was never read");
pub const SHARED_DISK: Excuse = excuse(845, "a second writer gets in by `shared_disks`");
pub const RESUMED_BACKUP: Excuse = excuse(601, "a second writer gets in by resuming a backup");
pub const BEHIND_NAT: Excuse = excuse(31, "a writer behind NAT is taken for an exited QEMU");
pub const ONE_LOOK_BY_HA: Excuse = excuse(2_998, "a start by HA fences an owner after one look");
pub const ONE_LOOK_BY_READER: Excuse = excuse(1_695, "a start that only reads takes one look");
pub const ONE_LOOK_IN_A_HURRY: Excuse = excuse(502, "a start that is short of time takes one look");
pub const ONE_LOOK_IN_TROUBLE: Excuse =
    excuse(2_335, "a start that meets a failure or a migration takes one look");
pub const ONE_LOOK_LEFT_TO_QEMU: Excuse =
    excuse(7_333, "a start takes one look at an image in use, or at an owner with its own address");
pub const OTHER_IMAGES_UNSEEN: Excuse =
    excuse(280, "a start by HA misses an owner's watch on another guest's image");
pub const LOCK_BESIDE_READER: Excuse = excuse(531, "a lock is broken beside a reader");
pub const OWN_CLIENT_FENCED: Excuse = excuse(131, "a client of the tool itself is fenced");
pub const RECORD_LOST: Excuse = excuse(1, "features stay off because their record was removed");
pub const BUSY_CALLED_DEAD: Excuse = excuse(1, "a busy device is reported as dead");
pub const REPAIR_LEFT_OUT: Excuse =
    excuse(275, "a start leaves out a repair that it does not need");
pub const UNKNOWN_READER: Excuse = excuse(10_492, "a safe start is refused for an unknown reader");

// Boots. `boots/invariants.rs` explains each.
pub const TRIES_USED_UP: Excuse = excuse(1_574, "a guest stays down after its last try");
pub const OUT_OF_TIME: Excuse = excuse(508, "a guest stays down after a short `late_start`");
pub const DISK_STAYS_IN_USE: Excuse =
    excuse(2_104, "a guest stays down because its disk is in use");
pub const HELD_BACK: Excuse = excuse(548, "a guest stays down because another may need its disk");
pub const LEFT_TO_PERSON: Excuse =
    excuse(6_744, "a guest stays down after a long outage that a person has attended");
pub const NO_ROUTE: Excuse =
    excuse(0, "a guest stays down whose script has not opened its storage");
pub const SCRIPT_SAYS_NO: Excuse = excuse(1_613, "a guest stays down because its script says no");
pub const SCRIPT_CANNOT_RUN_TWICE: Excuse =
    excuse(1_219, "a guest stays down because its script cannot run twice");
pub const CEPH_LEAVES_DURING_WAIT: Excuse =
    excuse(1, "Ceph goes away again while the first guest waits for a dead client");
pub const SHORT_OUTAGE_MISSED: Excuse = excuse(0, "a guest fails in an outage too short to notice");
pub const OTHER_FAULT: Excuse = excuse(398, "a guest fails for a reason that is not Ceph");
pub const LEFT_TO_HA: Excuse = excuse(0, "a restart by HA fails before the hook");
pub const NO_HOOK_TO_CALL_OFF: Excuse = excuse(5, "no hook calls off an unwanted start");

impl Excuse {
    /// Returns how many histories may use it: half as many again as today, and four standard
    /// deviations for the chance of other seeds. The last four are for excuses that are very rare.
    fn limit(self, histories: u64) -> u64 {
        let expected = f64::from(self.usual) * histories as f64 / REFERENCE_HISTORIES;
        (1.5 * expected + 4.0 * expected.sqrt()) as u64 + 4
    }
}

/// The number of histories in which each excuse has applied.
#[derive(Default)]
pub struct ExcuseCounts(BTreeMap<Excuse, u64>);

impl ExcuseCounts {
    pub fn add_history(&mut self, excuses: &BTreeSet<Excuse>) {
        for excuse in excuses {
            *self.0.entry(*excuse).or_default() += 1;
        }
    }

    /// Prints the counts, and fails if an excuse is used far more often than today.
    pub fn assert_usual(&self, histories: u64) {
        let mut overused = Vec::new();
        for (excuse, count) in &self.0 {
            let limit = excuse.limit(histories);
            println!("{count:8} excused (at most {limit}): {}", excuse.what);
            if *count > limit {
                overused.push(excuse.what);
            }
        }
        assert!(overused.is_empty(), "these excuses are used far more than usual: {overused:#?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_usual_with(count: u64) {
        let one_in_ten = excuse(10_000, "an excuse");
        ExcuseCounts([(one_in_ten, count)].into()).assert_usual(1000);
    }

    #[test]
    fn an_excuse_may_be_used_a_little_more_often_than_today() {
        assert_usual_with(150);
    }

    #[test]
    #[should_panic(expected = "far more than usual")]
    fn an_excuse_that_is_used_twice_as_often_fails_the_run() {
        assert_usual_with(200);
    }
}
