//! What is concluded from one reading of the node's tasks, guests and ledger.

use super::*;
use crate::facts::boot::{ConfigLock, HaState};
use crate::flow::deferred_starts::ledger::{HookNote, StartDelay};
use crate::flow::deferred_starts::node_reading::apply_settings;
use crate::flow::world::{MountScan, NodeReader, StartOutlook};
use crate::tests::values::{policy, with};
use TaskStatus::{Done, Running, Stopped};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};

/// A node on which no QEMU answers.
impl NodeReader for NodeReading {
    fn tasks(&self) -> Vec<TaskFacts> {
        self.tasks.clone()
    }
    fn notes(&self) -> Result<BTreeMap<u32, HookNote>> {
        Ok(self.notes.clone())
    }
    fn request(&self) -> Result<Option<PersonRequest>> {
        Ok(None)
    }
    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>> {
        Ok(self.guests.clone())
    }
    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32> {
        vmids.iter().copied().collect()
    }
    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        let mut mounts = self.mounts.clone()?;
        mounts.retain(|vmid, _| devices.contains_key(vmid));
        Ok(mounts)
    }
    fn ledger(&self) -> Result<Ledger> {
        Ok(self.ledger.clone())
    }
    fn service_runs(&self) -> bool {
        true
    }
}

fn close(node: &mut NodeReading, close_reason: CloseReason) {
    node.entry().state = EntryState::Closed { close_reason, is_reported: true };
}

#[test]
fn the_settings_can_only_restrict_what_is_done_for_a_guest() {
    for (settings, is_onboot, should_run, may_be_deferred) in [
        ("", true, true, true),
        ("", false, false, true),
        ("late_start: 0", true, true, false),
        ("mode: report", true, true, false),
        ("mode: off", true, false, false),
    ] {
        let mut guest = GuestFacts { should_run: is_onboot, ..GuestFacts::default() };
        apply_settings(&mut guest, &policy(settings).settings);
        let found = (guest.should_run, guest.may_be_deferred);
        assert_eq!(found, (should_run, may_be_deferred), "{settings}");
    }
}

#[test]
fn only_a_note_of_a_later_episode_reopens_a_guest_that_was_given_up() {
    let is_reopened = |episode| {
        let mut node = deferred();
        node.entry().episode = secs(50);
        close(&mut node, CloseReason::InUse);
        node.notes.insert(VMID, HookNote { episode: secs(episode), ..HookNote::default() });
        NodeReading::read(&node).unwrap().objection(VMID).is_none()
    };
    assert_eq!([49, 50, 51].map(is_reopened), [false, false, true]);
}

#[test]
fn a_qemu_is_only_asked_if_a_failed_start_may_have_left_it() {
    holds_unless(
        with(deferred, |it| {
            it.guest().has_process = true;
            it.add_start(50, failed());
        }),
        |it| NodeReading::read_with_qemus(it).unwrap().silent.contains(&VMID),
        &[
            ("it has no process", |it| it.guest().has_process = false),
            ("no start has failed", |it| it.tasks.clear()),
            ("it has been seen to run", |it| close(it, CloseReason::HasRun)),
            ("an earlier start has succeeded", |it| {
                close(it, CloseReason::InUse);
                it.tasks.insert(0, TaskFacts { status: Done, ..it.tasks[0].clone() });
            }),
        ],
    );
}

#[test]
fn a_person_can_only_ask_for_guests_that_are_down_and_that_nothing_else_will_start() {
    let is_startable = |it: &NodeReading| it.clone().startable(it, secs(100)) == [(VMID, None)];
    let is_listed = |it: &NodeReading| !it.clone().startable(it, secs(100)).is_empty();
    let down = with(deferred, |it| {
        it.ledger = Ledger { is_start_all_over: true, ..Ledger::default() };
    });
    holds_unless(
        down,
        is_listed,
        &[
            ("onboot is off", |it| it.guest().should_run = false),
            ("it runs", |it| it.guest().has_process = true),
            ("it is locked", |it| it.guest().lock = Some(ConfigLock::Other)),
            ("HA will start it", |it| it.guest().ha = Some(HaState::Active)),
            ("the boot will start it", |it| it.add_bulk_start(Starter::Boot, 10, Running)),
            ("the boot has yet to begin", |it| it.ledger.is_start_all_over = false),
        ],
    );
    assert_each(
        down,
        is_startable,
        true,
        &[
            ("it waits for the service, and HA is still trying", |it| {
                it.add_waiting(VMID);
                it.guest().ha = Some(HaState::Active);
            }),
            ("the boot's task was stopped, and its unit hangs", |it| {
                it.ledger.is_start_all_over = false;
                it.add_bulk_start(Starter::Boot, 10, Stopped);
            }),
            ("HA has given up", |it| it.guest().ha = Some(HaState::GaveUp)),
            ("the boot has passed it", |it| {
                it.add_bulk_start(Starter::Boot, 10, Running);
                it.add_start(11, failed());
            }),
            ("its QEMU does not answer", |it| {
                it.guest().has_process = true;
                it.silent.insert(VMID);
            }),
        ],
    );
}

#[test]
fn the_status_counts_the_guests_that_should_run_and_lists_those_that_wait() {
    let mut node = deferred();
    node.add_waiting(OTHER);
    node.guest().has_process = true;
    let status = node.status(true);
    assert_eq!((status.wanted, status.running), (2, 1));
    assert_eq!(Vec::from_iter(status.waiting.into_keys()), [OTHER]);
    assert!(node.status(false).waiting.is_empty(), "no guest waits for a service that has ended");
    node.guests.get_mut(&OTHER).unwrap().should_run = false;
    assert!(node.status(true).waiting.is_empty(), "nor does one that is no longer wanted");
}

#[test]
fn the_status_promises_no_start_that_a_sign_has_ruled_out() {
    let mut node = deferred();
    let outlook = |node: &NodeReading| node.status(true).outlooks[&VMID];
    assert_eq!(outlook(&node), StartOutlook::Unattended(secs(300)));
    apply_settings(node.guest(), &policy("leave_to_person_after: 10m").settings);
    node.ask_by_hand(50);
    assert_eq!(outlook(&node), StartOutlook::Attended(secs(600)));
    super::rounds::waiting(&mut node, VMID).delay = StartDelay::Long;
    assert_eq!(outlook(&node), StartOutlook::LastTry);
    node.ledger.attendance.sign = None;
    assert_eq!(outlook(&node), StartOutlook::Unattended(secs(300)), "that time was over first");
}

#[test]
fn a_guest_counts_as_refused_only_if_something_else_has_its_place() {
    use CloseReason::{Failed, HasRun, InUse, Mapped, Mounted, Rival, SharesDisk, TimedOut};
    let mounted = Mounted { device: "sdb".into(), directory: None };
    for reason in [SharesDisk(OTHER), Mapped(0), mounted, Rival(OTHER), InUse] {
        assert!(reason.is_refusal(), "{reason:?}");
    }
    for reason in [HasRun, Failed(None), TimedOut] {
        assert!(!reason.is_refusal(), "{reason:?}");
    }
}

#[test]
fn a_guest_is_only_called_down_if_no_start_is_to_come() {
    let is_down = |it: &NodeReading| it.status(false).down.contains_key(&VMID);
    holds_unless(
        deferred,
        is_down,
        &[
            ("it is starting", |it| it.add_start(50, Running)),
            ("HA will start it", |it| it.guest().ha = Some(HaState::Active)),
        ],
    );
    let mut node = deferred();
    assert!(node.status(true).down.is_empty(), "the service will start it");
    node.add_waiting(OTHER);
    node.silent.insert(OTHER);
    assert_eq!(node.status(true).silent, [OTHER].into());
}

/// Returns who is taken to have asked for the last task, which is a bulk start.
fn last_starter(node: &NodeReading) -> Option<Starter> {
    let ledger = NodeReading::read(node).unwrap().ledger;
    let begun = node.tasks.last().unwrap().begun;
    assert_eq!(ledger.bulk_starts.iter().filter(|it| it.0 == begun).count(), 1);
    ledger.starter_at(begun)
}

#[test]
fn the_starter_of_a_bulk_start_is_recorded_once() {
    let mut node = deferred();
    node.add_task(TaskKind::BulkStart(Some(Starter::Deferred)), 50, Running);
    assert_eq!(last_starter(&node), Some(Starter::Deferred));
    node.add_bulk_start(Starter::Person, 60, Stopped);
    assert_eq!(last_starter(&node), Some(Starter::Person));
}

#[test]
fn a_bulk_start_that_ended_unseen_is_taken_for_the_one_that_was_still_expected() {
    let unseen = with(deferred, |it| it.add_task(TaskKind::BulkStart(None), 50, Stopped));
    assert_each(
        unseen,
        last_starter,
        Some(Starter::Boot),
        &[
            ("the boot's has not been seen", |_| ()),
            ("the service has asked later", |it| it.ledger.asked = Some(secs(51))),
            ("only a person's was seen", |it| {
                it.ledger.bulk_starts.push((secs(9), Starter::Person))
            }),
        ],
    );
    assert_each(
        unseen,
        last_starter,
        Some(Starter::Deferred),
        &[
            ("the service has asked", |it| it.ledger.asked = Some(secs(50))),
            ("it has asked again", |it| {
                it.ledger.bulk_starts.push((secs(30), Starter::Deferred));
                it.ledger.asked = Some(secs(40));
            }),
        ],
    );
    assert_each(
        unseen,
        last_starter,
        Some(Starter::Person),
        &[
            ("it has succeeded", |it| it.tasks[0].status = Done),
            ("the boot is over", |it| it.ledger.is_start_all_over = true),
            ("both were seen", |it| {
                it.ledger.asked = Some(secs(40));
                it.ledger.bulk_starts =
                    vec![(secs(9), Starter::Boot), (secs(41), Starter::Deferred)];
            }),
        ],
    );
}
