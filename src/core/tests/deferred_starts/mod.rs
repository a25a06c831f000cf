//! Each guard of the deferred starts, in a state where it alone decides. The simulation tests how
//! they work together.

mod attendance;
mod command;
mod failures;
mod fake_node;
mod hook_and_service;
mod node_reading;
mod reports;
mod rivals;
mod rounds;
mod terminals;

use crate::facts::boot::{DiskSharer, GuestFacts, Starter, TaskFacts, TaskKind, TaskStatus, Units};
use crate::flow::deferred_starts::ledger::{
    CloseReason, EntryState, Ledger, LedgerEntry, PersonRequest, RequestTime,
};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::tests::values::{assert_each, holds_unless};
use std::time::Duration;

const VMID: u32 = 101;
const OTHER: u32 = 102;
const IDLE: Units =
    Units { has_quorum: true, is_shutting_down: false, is_booting: false, has_bulk_start: false };

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn failed() -> TaskStatus {
    TaskStatus::Failed("no".into())
}

/// A person asks for the guest in this second, without `--deadline`.
fn request(at: u64) -> PersonRequest {
    PersonRequest { at: secs(at), vmids: vec![VMID], time: RequestTime::default() }
}

/// A node with one guest, whose start was deferred.
fn deferred() -> NodeReading {
    let (tasks, notes, guests, silent) = Default::default();
    let mounts = Ok(Default::default());
    let mut node = NodeReading { tasks, notes, guests, ledger: Ledger::default(), silent, mounts };
    node.add_waiting(VMID);
    node
}

impl NodeReading {
    fn add_waiting(&mut self, vmid: u32) {
        let guest = self.guests.entry(vmid).or_default();
        (guest.is_on_ceph, guest.should_run, guest.may_be_deferred) = (true, true, true);
        self.ledger.entries.insert(vmid, LedgerEntry::waiting(Duration::ZERO, String::new()));
    }

    fn guest(&mut self) -> &mut GuestFacts {
        self.guests.get_mut(&VMID).unwrap()
    }

    fn entry(&mut self) -> &mut LedgerEntry {
        self.ledger.entries.get_mut(&VMID).unwrap()
    }

    fn add_task(&mut self, kind: TaskKind, begun: u64, status: TaskStatus) {
        self.tasks.push(TaskFacts { kind, begun: secs(begun), status });
    }

    fn add_start(&mut self, begun: u64, status: TaskStatus) {
        self.add_task(TaskKind::Start(VMID), begun, status);
    }

    fn ask_by_hand(&mut self, at: u64) {
        self.ledger.open_episodes(&request(at));
    }

    fn add_stop(&mut self) {
        self.add_task(TaskKind::Stop(VMID), 60, TaskStatus::Done);
    }

    fn add_bulk_start(&mut self, starter: Starter, begun: u64, status: TaskStatus) {
        self.add_task(TaskKind::BulkStart(None), begun, status);
        self.ledger.bulk_starts.push((secs(begun), starter));
    }

    fn add_sharer(&mut self, runs: bool, written: u64) {
        let written = Some(secs(written));
        self.guest().sharers.push(DiskSharer {
            vmid: OTHER,
            starts_unattended: false,
            runs,
            written,
        });
    }
}

#[test]
fn a_guest_starts_unattended_only_if_nobody_has_intervened_in_its_episode() {
    use TaskStatus::{Done, Stopped};
    let since_50 = || {
        let mut node = deferred();
        node.entry().episode = secs(50);
        node
    };
    let may_start = |it: &NodeReading| it.objection(VMID).is_none();
    holds_unless(
        since_50,
        may_start,
        &[
            ("it was given up", |it| {
                it.entry().state =
                    EntryState::Closed { close_reason: CloseReason::InUse, is_reported: true };
            }),
            ("it is gone", |it| it.guests.clear()),
            ("it has run", |it| it.add_start(50, Done)),
            ("its start was stopped", |it| it.add_start(50, Stopped)),
            ("it was stopped", |it| it.add_stop()),
            ("the bulk start was stopped", |it| it.add_bulk_start(Starter::Boot, 50, Stopped)),
            ("onboot is off", |it| it.guest().should_run = false),
            ("late_start is 0", |it| it.guest().may_be_deferred = false),
            ("another guest runs on its disk", |it| it.add_sharer(true, 0)),
            ("another guest was given its disk", |it| it.add_sharer(false, 50)),
            ("its disk was mapped", |it| it.guest().mapped = Some(0)),
        ],
    );
    assert_each(
        since_50,
        may_start,
        true,
        &[
            ("it ran in an earlier episode", |it| it.add_start(49, Done)),
            ("its disk was shared before", |it| it.add_sharer(false, 49)),
            ("a guest that also starts at boot has its disk", |it| {
                it.add_sharer(true, 50);
                it.guest().sharers[0].starts_unattended = true;
            }),
            ("another guest's tasks", |it| {
                it.add_task(TaskKind::Start(OTHER), 50, Done);
                it.add_task(TaskKind::Start(OTHER), 51, Stopped);
                it.add_task(TaskKind::Stop(OTHER), 52, Done);
            }),
            ("a person's own bulk start", |it| it.add_bulk_start(Starter::Person, 50, Stopped)),
            ("HA starts it, not the bulk start", |it| {
                it.guest().ha = Some(crate::facts::boot::HaState::Active);
                it.add_bulk_start(Starter::Boot, 50, Stopped);
            }),
            ("a person has asked for it", |it| {
                it.guest().may_be_deferred = false;
                it.ask_by_hand(50);
            }),
        ],
    );
}
