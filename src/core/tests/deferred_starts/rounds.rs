//! What one round of the service decides.

use super::*;
use crate::facts::boot::ConfigLock;
use crate::facts::boot::HaState::{Active, GaveUp};
use crate::facts::boot::TaskStatus::{Done, Running};
use crate::flow::deferred_starts::ledger::{DiskState, HookNote, WaitingGuest};
use crate::flow::deferred_starts::round::{Round, RoundDecision, ServiceFacts};
use crate::tests::values::{Edit, with};

const AWAY: DiskState = DiskState::Away(String::new());
const IN_USE: DiskState = DiskState::InUse(String::new());

/// The inputs of a round in second 200.
struct Inputs {
    node: NodeReading,
    /// Turns the node into what it was before the check.
    earlier: fn(&mut NodeReading),
    disks: std::collections::BTreeMap<u32, DiskState>,
    units: Units,
    service: ServiceFacts,
}

impl Inputs {
    fn decide(&self) -> RoundDecision {
        let (node, mut before, now) = (self.node.clone(), self.node.clone(), secs(200));
        (self.earlier)(&mut before);
        let (disks, service) =
            (self.disks.clone(), ServiceFacts { unread_sign: None, ..self.service });
        Round { before, checked: now, disks, units: self.units, node, now, service }.decide()
    }

    fn close_reason(&self) -> Option<CloseReason> {
        match &self.decide().node.entry().state {
            EntryState::Closed { close_reason, .. } => Some(close_reason.clone()),
            EntryState::Waiting(_) => None,
        }
    }

    fn starts(&self) -> bool {
        self.decide().start.contains(&VMID)
    }

    /// The guest's disks have been in this state since that second.
    fn set_disks(&mut self, vmid: u32, disks: DiskState, since: u64) {
        self.disks.insert(vmid, disks.clone());
        let guest = waiting(&mut self.node, vmid);
        (guest.disks, guest.since) = (disks, secs(since));
    }
}

pub fn waiting(node: &mut NodeReading, vmid: u32) -> &mut WaitingGuest {
    match &mut node.ledger.entries.get_mut(&vmid).unwrap().state {
        EntryState::Waiting(waiting) => waiting,
        closed => panic!("{closed:?}"),
    }
}

/// Ceph has just begun to serve the guest's disks.
fn ready() -> Inputs {
    let (began, watcher_grace) = (secs(1), secs(30));
    let service = ServiceFacts {
        began,
        watcher_grace,
        was_ceph_late: true,
        is_time_over: false,
        unread_sign: None,
    };
    let disks = [(VMID, DiskState::Ready)].into();
    Inputs { node: deferred(), earlier: |_| (), disks, units: IDLE, service }
}

/// The service has asked for the start in second 100.
fn asked() -> Inputs {
    let mut it = ready();
    it.node.ledger.asked = Some(secs(100));
    waiting(&mut it.node, VMID).asked = Some(secs(100));
    it
}

/// That start has failed.
fn tried() -> Inputs {
    with(asked, |it| it.node.add_start(101, failed()))()
}

fn note(inputs: &mut Inputs, at: u64) {
    inputs.node.notes.insert(VMID, HookNote { at: secs(at), ..HookNote::default() });
}

#[test]
fn a_guest_is_started_only_if_it_is_ready_and_nothing_else_works_on_it() {
    holds_unless(
        ready,
        Inputs::starts,
        &[
            ("Ceph is away", |it| it.set_disks(VMID, AWAY, 0)),
            ("its disks were not checked", |it| it.disks.clear()),
            ("its next try is not due", |it| it.set_disks(VMID, DiskState::Ready, 201)),
            ("it is starting", |it| it.node.add_start(190, Running)),
            ("it is locked", |it| it.node.guest().lock = Some(ConfigLock::Other)),
            ("it is being backed up", |it| {
                it.node.guest().lock = Some(ConfigLock::Backup);
                it.node.add_task(TaskKind::Backup, 190, Running);
            }),
            ("its process has just appeared", |it| {
                it.node.guest().has_process = true;
                it.earlier = |node| node.guest().has_process = false;
            }),
            ("a bulk start runs", |it| it.node.add_bulk_start(Starter::Deferred, 190, Running)),
            ("a bulk start has no task yet", |it| {
                it.node.add_bulk_start(Starter::Deferred, 90, Done);
                (it.node.ledger.asked, it.units.has_bulk_start) = (Some(secs(199)), true);
            }),
            ("HA manages it", |it| it.node.guest().ha = Some(GaveUp)),
        ],
    );
    assert_each(
        ready,
        Inputs::starts,
        true,
        &[
            ("a backup has left its lock", |it| it.node.guest().lock = Some(ConfigLock::Backup)),
            ("it only waits for its turn", |it| {
                it.node.guest().is_on_ceph = false;
                it.disks.clear();
            }),
        ],
    );
}

#[test]
fn only_a_ready_guest_that_ha_has_given_up_is_handed_back() {
    let given_up = with(ready, |it| it.node.guest().ha = Some(GaveUp));
    holds_unless(
        given_up,
        |it| it.decide().hand_back == [VMID],
        &[
            ("HA still tries", |it| it.node.guest().ha = Some(Active)),
            ("Ceph is away", |it| it.set_disks(VMID, AWAY, 0)),
            ("it was stopped during a bulk start", |it| {
                it.set_disks(VMID, DiskState::Ready, 0);
                it.node.add_stop();
                it.units.has_bulk_start = true;
            }),
        ],
    );
    assert_eq!(waiting(&mut given_up().decide().node, VMID).asked, Some(secs(200)));
}

#[test]
fn a_try_counts_as_failed_only_if_it_is_over_and_ceph_was_not_the_cause() {
    let counts = |it: &Inputs| waiting(&mut it.decide().node, VMID).failures == 1;
    let excuses: &[Edit<Inputs>] = &[
        ("the hook has deferred it again", |it| note(it, 102)),
        ("Ceph is away again", |it| it.set_disks(VMID, AWAY, 0)),
        ("it has failed during the check", |it| it.earlier = |node| node.tasks[0].status = Running),
        ("it still runs", |it| it.node.tasks[0].status = Running),
        ("its bulk start still runs", |it| it.units.has_bulk_start = true),
        ("HA still tries", |it| it.node.guest().ha = Some(Active)),
    ];
    holds_unless(tried, counts, excuses);
    assert_each(tried, Inputs::starts, false, excuses);
    assert_each(
        tried,
        counts,
        true,
        &[
            ("the note is from before the try", |it| note(it, 99)),
            ("the service has restarted", |it| it.service.began = secs(150)),
        ],
    );
    // Proxmox VE has made no start since the request.
    let left_out = with(asked, |it| {
        it.node.add_start(99, failed());
        it.service.began = secs(100);
    });
    holds_unless(
        left_out,
        counts,
        &[
            ("the service may have died before it asked", |it| it.service.began = secs(150)),
            ("the guest is locked", |it| it.node.guest().lock = Some(ConfigLock::Other)),
        ],
    );
}

#[test]
fn a_failed_try_is_repeated_twice_after_a_pause_but_never_for_ha() {
    let error = Some("no".to_owned());
    assert_eq!(tried().decide().failed, [(VMID, error.clone())]);
    assert_eq!(waiting(&mut asked().decide().node, VMID).since, secs(230));
    assert_eq!(with(tried, |it| waiting(&mut it.node, VMID).failures = 1)().close_reason(), None);
    assert_each(
        tried,
        Inputs::close_reason,
        Some(CloseReason::Failed(error.clone())),
        &[
            ("the third try", |it| waiting(&mut it.node, VMID).failures = 2),
            ("HA has tried", |it| it.node.guest().ha = Some(GaveUp)),
        ],
    );
    for (begun, error) in [(99, None), (100, error)] {
        let mut it = asked();
        it.node.add_bulk_start(Starter::Deferred, begun, failed());
        assert_eq!(it.decide().failed, [(VMID, error)]);
    }
}

#[test]
fn a_guest_has_run_only_if_its_process_lasts_and_ceph_serves_it() {
    let running = with(ready, |it| it.node.guest().has_process = true);
    holds_unless(
        running,
        |it| it.close_reason() == Some(CloseReason::HasRun),
        &[
            ("it has just appeared", |it| it.earlier = |node| node.guest().has_process = false),
            ("it has just gone", |it| {
                it.node.guest().has_process = false;
                it.earlier = |node| node.guest().has_process = true;
            }),
            ("Ceph is away", |it| it.set_disks(VMID, AWAY, 0)),
            ("it runs for a backup", |it| it.node.guest().lock = Some(ConfigLock::Backup)),
            ("its start may still fail", |it| it.node.add_start(190, Running)),
            ("its QEMU does not answer", |it| it.node.silent = [VMID].into()),
        ],
    );
}

#[test]
fn a_guest_whose_qemu_does_not_answer_waits_without_using_up_a_try() {
    let hung = with(tried, |it| {
        it.node.guest().has_process = true;
        it.node.silent.insert(VMID);
    });
    let mut decision = hung().decide();
    assert!(decision.start.is_empty() && decision.failed.is_empty() && !decision.is_last);
    assert_eq!(decision.node.status(true).silent, [VMID].into());
    assert_eq!(waiting(&mut decision.node, VMID).failures, 0);
    assert_eq!(hung().node.startable(&hung().node, secs(200)), [(VMID, None)]);

    let mut it = hung();
    waiting(&mut it.node, VMID).asked = None;
    assert!(!it.starts());
    it.set_disks(VMID, IN_USE, 0);
    assert_eq!(it.close_reason(), None, "the client is its own QEMU");
    it.service.is_time_over = true;
    assert_eq!(it.close_reason(), Some(CloseReason::TimedOut));
}

#[test]
fn a_guest_is_not_given_up_while_it_may_still_start() {
    let is_given_up = |it: &Inputs| it.close_reason().is_some();
    holds_unless(
        with(ready, |it| it.set_disks(VMID, IN_USE, 50)),
        is_given_up,
        &[
            ("the client may still be dead", |it| it.set_disks(VMID, IN_USE, 51)),
            ("Ceph was away until now", |it| waiting(&mut it.node, VMID).disks = AWAY),
            ("the client may be its own", |it| it.node.add_start(190, Running)),
        ],
    );
    let stopped = with(ready, |it| {
        it.node.add_stop();
        it.node.add_waiting(OTHER);
        it.node.add_task(TaskKind::Start(OTHER), 190, Running);
    });
    holds_unless(
        stopped,
        is_given_up,
        &[
            ("it is starting", |it| it.node.add_start(190, Running)),
            ("a bulk start runs", |it| it.units.has_bulk_start = true),
        ],
    );
    let late = with(ready, |it| it.service.is_time_over = true);
    holds_unless(late, is_given_up, &[("a bulk start runs", |it| it.units.has_bulk_start = true)]);
}

/// Until it is killed, a stopped bulk start goes on with further guests.
#[test]
fn a_stopped_bulk_start_is_over_only_once_its_worker_is_gone() {
    for starter in [Starter::Boot, Starter::Deferred] {
        let mut it = asked();
        it.units.is_booting = starter == Starter::Boot;
        it.node.add_bulk_start(starter, 101, TaskStatus::Stopped);
        assert_eq!(it.close_reason(), Some(CloseReason::BulkStartStopped));
        assert!(it.decide().is_last, "{starter:?}");

        it.node.tasks[0].kind = TaskKind::BulkStart(Some(starter));
        assert!(!it.decide().is_last, "{starter:?}");
        assert!(!it.starts(), "{starter:?}");
        // The boot's "Start all" never returns to a guest that it has tried.
        assert_eq!(it.close_reason().is_some(), starter == Starter::Boot);
    }
}

#[test]
fn a_ready_guest_waits_a_while_for_one_that_comes_before_it() {
    let second = with(ready, |it| {
        it.node.add_waiting(OTHER);
        it.node.guest().order = 2;
        it.set_disks(OTHER, AWAY, 190);
        it.set_disks(VMID, DiskState::Ready, 181);
    });
    holds_unless(
        second,
        |it| !it.starts(),
        &[
            ("it has waited enough", |it| it.set_disks(VMID, DiskState::Ready, 180)),
            ("the other is ready", |it| it.set_disks(OTHER, DiskState::Ready, 200)),
            ("their order is the same", |it| it.node.guest().order = 0),
        ],
    );
    for (since, starts) in [(171, false), (170, true)] {
        let mut it = second();
        it.set_disks(VMID, DiskState::Ready, 0);
        it.set_disks(OTHER, IN_USE, since);
        assert_eq!(it.starts(), starts, "the other's client may be dead for 30 s");
    }
}

#[test]
fn a_start_that_failed_before_the_hook_is_taken_up_only_if_ceph_was_late_at_boot() {
    let is_taken_up = |it: &Inputs| it.decide().node.ledger.entries.contains_key(&VMID);
    let unnoted = with(tried, |it| it.node.ledger.entries.clear());
    holds_unless(
        unnoted,
        is_taken_up,
        &[
            ("Ceph was in time", |it| it.service.was_ceph_late = false),
            ("the boot is over", |it| it.node.ledger.is_past_boot = true),
            ("it is not on Ceph", |it| it.node.guest().is_on_ceph = false),
            ("it was stopped", |it| it.node.add_stop()),
            ("its start still runs", |it| it.node.tasks[0].status = Running),
            ("it has not had its turn", |it| it.node.tasks.clear()),
        ],
    );
    let aborted = with(ready, |it| {
        it.node.ledger.entries.clear();
        it.node.add_bulk_start(Starter::Boot, 10, failed());
    });
    holds_unless(
        aborted,
        is_taken_up,
        &[
            ("HA starts it", |it| it.node.guest().ha = Some(Active)),
            ("an earlier guest is still starting", |it| {
                it.node.add_waiting(OTHER);
                it.node.add_task(TaskKind::Start(OTHER), 11, Running);
            }),
        ],
    );
}

#[test]
fn the_service_ends_only_once_no_guest_can_need_it() {
    let is_last = |it: &Inputs| it.decide().is_last;
    fn idle() -> Inputs {
        let mut it = ready();
        it.node.ledger.entries.clear();
        it.service.was_ceph_late = false;
        it
    }
    holds_unless(
        idle,
        is_last,
        &[
            ("a guest waits", |it| it.node.add_waiting(VMID)),
            ("the boot goes on", |it| it.units.is_booting = true),
            ("a bulk start runs", |it| it.units.has_bulk_start = true),
            ("a guest is starting", |it| it.node.add_start(190, Running)),
            ("a start has failed since the check", |it| {
                it.node.add_start(190, failed());
                it.disks.clear();
            }),
        ],
    );
    assert_each(
        idle,
        is_last,
        true,
        &[
            ("a start has failed, but not for Ceph", |it| it.node.add_start(190, failed())),
            ("a guest was never tried", |it| it.disks.clear()),
            ("a guest without Ceph has failed", |it| {
                it.node.add_start(190, failed());
                it.node.guest().is_on_ceph = false;
                it.disks.clear();
            }),
            ("the boot's unit hangs after a stop", |it| {
                it.units.is_booting = true;
                it.node.add_bulk_start(Starter::Boot, 10, TaskStatus::Stopped);
            }),
        ],
    );
    holds_unless(
        with(idle, |it| it.node.guest().ha = Some(Active)),
        |it| !is_last(it),
        &[
            ("HA's guest runs", |it| it.node.guest().has_process = true),
            ("it was stopped", |it| it.node.add_stop()),
            ("the boot is over", |it| it.node.ledger.is_past_boot = true),
            ("the time is over", |it| it.service.is_time_over = true),
        ],
    );
}

#[test]
fn the_ledger_remembers_that_the_boots_bulk_start_is_over() {
    for (was_over, is_booting, is_over) in
        [(false, true, false), (false, false, true), (true, true, true), (true, false, true)]
    {
        let mut it = ready();
        (it.node.ledger.is_start_all_over, it.units.is_booting) = (was_over, is_booting);
        assert_eq!(it.decide().node.ledger.is_start_all_over, is_over);
    }
}

#[test]
fn a_task_on_the_guest_does_not_cut_the_pause_between_two_tries_short() {
    let mut it = ready();
    it.set_disks(VMID, DiskState::Ready, 220);
    it.node.guest().lock = Some(ConfigLock::Other);
    assert_eq!(waiting(&mut it.decide().node, VMID).since, secs(220));
}

/// Only a check can show whether Ceph was the cause. But root must hear of each guest that is left.
#[test]
fn a_guest_whose_disks_were_not_checked_keeps_its_try_until_the_time_is_over() {
    let mut it = tried();
    it.set_disks(VMID, DiskState::Ready, 0);
    it.disks.clear();
    assert_eq!((it.decide().failed, it.close_reason()), (Vec::new(), None));
    it.service.is_time_over = true;
    assert_eq!(it.close_reason(), Some(CloseReason::TimedOut));
}
