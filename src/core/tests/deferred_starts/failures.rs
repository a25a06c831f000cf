//! What the hook and the service do if the notes or the ledger cannot be read or written. That
//! never happens in the simulation.

use super::fake_node::Fault::{ReadLedger, ReadNotes, Request, WriteLedger, WriteNote};
use super::fake_node::{FakeNode, Fault};
use super::*;
use crate::facts::boot::HaState;
use crate::flow::deadlines::Patience::{self, Brief, Deadline, OneCheck};
use crate::flow::deferred_starts::hook::HookAnswer;
use crate::flow::deferred_starts::ledger::{DiskState, HookNote};
use crate::flow::deferred_starts::service::ServiceEnd;
use crate::flow::world::Clock;
use crate::tests::values::with;

const AWAY: &str = "Ceph is away";

/// All that a hook has done.
#[derive(Debug, Clone, PartialEq)]
struct HookRun {
    answer: HookAnswer<()>,
    checks: Vec<Patience>,
    /// The reason in the guest's note.
    note: Option<String>,
    errors: usize,
    seconds: u64,
    calls_service: bool,
}

/// The disks decide after these checks, and nothing else happens.
fn by_disks(checks: &[Patience]) -> HookRun {
    let (answer, checks) = (HookAnswer::ByDisks(()), checks.to_vec());
    HookRun { answer, checks, note: None, errors: 0, seconds: 0, calls_service: false }
}

/// The start is deferred after these checks, with a note.
fn deferred_for(reason: &str, checks: &[Patience]) -> HookRun {
    let answer = HookAnswer::Deferred(reason.to_owned());
    HookRun { answer, note: Some(reason.to_owned()), ..by_disks(checks) }
}

/// Runs the hook on a node where this call always fails.
fn hook(node: FakeNode, starter: Starter, fault: Fault) -> HookRun {
    node.fault.set(Some((fault, Duration::MAX)));
    run_hook(&node, starter)
}

fn run_hook(node: &FakeNode, starter: Starter) -> HookRun {
    let answer = node.hook(starter);
    HookRun {
        answer,
        checks: node.checks.take(),
        note: node.state.borrow().notes.get(&VMID).map(|note| note.reason.clone()),
        errors: node.reported("error").len(),
        seconds: node.now().as_secs() - 100,
        calls_service: !node.requests.take().is_empty(),
    }
}

fn late_ceph() -> FakeNode {
    FakeNode { disks: DiskState::Away(AWAY.to_owned()), ..FakeNode::new() }
}

/// Ceph is up, but the start of an earlier guest was deferred.
fn behind_another() -> FakeNode {
    let mut node = FakeNode::new();
    node.state().add_waiting(OTHER);
    node.state().notes.insert(OTHER, HookNote { reason: AWAY.to_owned(), ..HookNote::default() });
    node
}

#[test]
fn no_failure_affects_a_start_by_a_person() {
    for fault in [ReadNotes, ReadLedger, WriteNote, WriteLedger] {
        for node in [FakeNode::new(), late_ceph(), behind_another()] {
            assert_eq!(hook(node, Starter::Person, fault), by_disks(&[Deadline]), "{fault:?}");
        }
    }
}

#[test]
fn no_failure_delays_a_boot_with_a_healthy_ceph() {
    for fault in [ReadNotes, ReadLedger, WriteNote, WriteLedger] {
        assert_eq!(hook(FakeNode::new(), Starter::Boot, fault), by_disks(&[Brief]), "{fault:?}");
    }
}

/// A start that is refused without a note that the service can read would never be made.
#[test]
fn a_start_at_boot_waits_for_ceph_itself_if_it_cannot_be_deferred() {
    let waits = by_disks(&[Brief, Deadline]);
    for (fault, expected) in [
        (ReadNotes, HookRun { seconds: 15, ..waits.clone() }),
        (ReadLedger, HookRun { seconds: 15, ..waits.clone() }),
        (WriteNote, HookRun { errors: 1, ..waits.clone() }),
        (WriteLedger, deferred_for(AWAY, &[Brief])),
    ] {
        assert_eq!(hook(late_ceph(), Starter::Boot, fault), expected, "{fault:?}");
    }
    // Only the ledger says that a service which does not run is about to.
    let mut restarting = FakeNode { service_runs_from: secs(105), ..late_ceph() };
    restarting.state().ledger.is_open = true;
    assert_eq!(hook(restarting, Starter::Boot, ReadLedger), waits);
}

#[test]
fn a_start_at_boot_is_deferred_if_a_reading_fails_only_for_a_while() {
    for fault in [ReadNotes, ReadLedger] {
        let node = late_ceph();
        node.fault.set(Some((fault, secs(105))));
        let expected = HookRun { seconds: 5, ..deferred_for(AWAY, &[Brief]) };
        assert_eq!(run_hook(&node, Starter::Boot), expected, "{fault:?}");
    }
}

#[test]
fn a_start_at_boot_goes_ahead_of_its_turn_if_it_cannot_be_deferred() {
    let answer = HookAnswer::Deferred(format!("guest 102 comes first, and had to wait ({AWAY})"));
    for (fault, expected) in [
        (ReadNotes, by_disks(&[Brief])),
        (ReadLedger, HookRun { seconds: 15, ..by_disks(&[Brief]) }),
        (WriteNote, HookRun { errors: 1, ..by_disks(&[Deadline]) }),
        (WriteLedger, HookRun { answer, ..deferred_for(AWAY, &[]) }),
    ] {
        assert_eq!(hook(behind_another(), Starter::Boot, fault), expected, "{fault:?}");
    }
}

/// Without the note, root would not hear that the guest stays down.
#[test]
fn a_start_at_boot_beside_a_mapped_disk_is_only_called_off_with_a_note() {
    let mapped = with(late_ceph, |it| it.state().guest().mapped = Some(0));
    let answer = HookAnswer::CalledOff(CloseReason::Mapped(0));
    let called_off = HookRun { answer, ..deferred_for(AWAY, &[Brief, OneCheck]) };
    assert_eq!(hook(mapped(), Starter::Boot, WriteLedger), called_off);
    let waits = HookRun { errors: 1, ..by_disks(&[Brief, OneCheck, Deadline]) };
    assert_eq!(hook(mapped(), Starter::Boot, WriteNote), waits);
}

/// An administrator may have stopped the guest, and the service asks again.
#[test]
fn a_deferred_start_is_refused_while_the_node_cannot_be_read() {
    for fault in [ReadNotes, ReadLedger] {
        let reason = format!("cannot tell whether it is still wanted: {fault:?} fails");
        let before_check = HookRun { seconds: 15, ..deferred_for(&reason, &[]) };
        assert_eq!(hook(FakeNode::new(), Starter::Deferred, fault), before_check);
    }
    let during_check = |it: &FakeNode| it.fault.set(Some((ReadNotes, Duration::MAX)));
    let reason = "cannot tell whether it is still wanted: ReadNotes fails";
    assert_eq!(
        run_hook(&FakeNode { during_check, ..FakeNode::new() }, Starter::Deferred),
        HookRun { seconds: 15, ..deferred_for(reason, &[OneCheck]) }
    );
}

#[test]
fn a_deferred_start_gets_the_same_answer_if_nothing_can_be_written() {
    let stopped_service = with(FakeNode::new, |it| it.service_runs_from = Duration::MAX);
    let by_service = HookRun { answer: HookAnswer::ServiceStopped, ..deferred_for("", &[]) };
    let cases: [(&dyn Fn() -> FakeNode, HookRun); 3] = [
        (&FakeNode::new, by_disks(&[OneCheck])),
        (&late_ceph, deferred_for(AWAY, &[OneCheck])),
        (&stopped_service, by_service),
    ];
    for (node, usual) in cases {
        assert_eq!(hook(node(), Starter::Deferred, WriteLedger), usual);
        let without_note = HookRun { note: None, errors: usual.note.iter().count(), ..usual };
        assert_eq!(hook(node(), Starter::Deferred, WriteNote), without_note);
    }
}

#[test]
fn a_start_by_ha_goes_by_its_disks_even_if_the_service_cannot_be_called() {
    let by_ha = with(late_ceph, |it| {
        it.state().guest().ha = Some(HaState::Active);
        it.state().add_start(99, TaskStatus::Running);
    });
    let usual = by_disks(&[Deadline]);
    let noted = HookRun { note: Some(AWAY.to_owned()), ..usual.clone() };
    for (fault, expected) in [
        (ReadNotes, HookRun { seconds: 15, ..usual.clone() }),
        (ReadLedger, HookRun { seconds: 15, ..usual.clone() }),
        (WriteNote, HookRun { errors: 1, ..usual.clone() }),
        (WriteLedger, HookRun { calls_service: true, ..noted.clone() }),
        (Request, HookRun { errors: 1, ..noted }),
    ] {
        assert_eq!(hook(by_ha(), Starter::Program, fault), expected, "{fault:?}");
        assert_eq!(hook(FakeNode::new(), Starter::Program, fault), usual, "{fault:?}");
    }
}

#[test]
fn the_service_does_not_begin_without_its_ledger() {
    for fault in [ReadLedger, WriteLedger] {
        let mut node = FakeNode::new();
        node.fault.set(Some((fault, Duration::MAX)));
        assert!(node.open_service().is_err() && !node.state().ledger.is_open, "{fault:?}");
    }
}

/// Runs a service whose call fails from its first round until this time.
fn serve(fault: Fault, until: Duration) -> (FakeNode, ServiceEnd) {
    let node = FakeNode::new();
    let service = node.open_service().unwrap();
    node.fault.set(Some((fault, until)));
    let end = service.run(&node, secs(10));
    (node, end)
}

#[test]
fn the_service_starts_the_guest_as_soon_as_a_failure_is_over() {
    for fault in [ReadNotes, ReadLedger, WriteLedger] {
        let (node, _) = serve(fault, secs(103));
        assert_eq!(node.reported("error"), [100, 101, 102], "{fault:?}");
        assert_eq!(node.reported("starting"), [103], "{fault:?}");
    }
}

#[test]
fn the_service_starts_nothing_during_a_failure_and_ends_five_minutes_after_its_time() {
    for fault in [ReadNotes, ReadLedger, WriteLedger] {
        let (node, end) = serve(fault, Duration::MAX);
        assert_eq!((end, node.now()), (ServiceEnd::TimedOut, secs(410)), "{fault:?}");
        assert_eq!(node.requests.take(), [], "{fault:?}");
    }
}
