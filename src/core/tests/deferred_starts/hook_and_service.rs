//! What the hook and the service write and ask for, and in which order.

use super::fake_node::{FakeNode, Fault};
use super::*;
use crate::facts::boot::{ConfigLock, HaState};
use crate::flow::deadlines::Patience;
use crate::flow::deferred_starts::hook::{HookAnswer, defer_before_script, repeat_later};
use crate::flow::deferred_starts::ledger::{DiskState, HookNote};
use crate::flow::world::{Clock, NodeReader};
use std::collections::VecDeque;

/// A service that is killed right after a request must not make it again.
#[test]
fn a_request_is_in_the_ledger_before_it_is_made() {
    for (ha, bulk_start) in [(None, Some(secs(100))), (Some(HaState::GaveUp), None)] {
        let mut node = FakeNode::new();
        node.state().guest().ha = ha;
        let [stored] = &node.serve()[..] else { panic!("not exactly one request") };
        let EntryState::Waiting(guest) = &stored.entries[&VMID].state else { panic!() };
        assert_eq!((guest.asked, stored.asked), (Some(secs(100)), bulk_start));
        assert!(stored.is_open);
    }
}

#[test]
fn the_service_goes_by_the_node_as_it_is_after_the_check() {
    holds_unless(
        FakeNode::new,
        |it| !it.serve().is_empty(),
        &[
            ("no quorum", |it| it.units.has_quorum = false),
            ("the node shuts down", |it| it.units.is_shutting_down = true),
            ("the node cannot be read", |it| it.readable_from = Duration::MAX),
            ("the ledger cannot be written", |it| it.during_check = |it| it.is_full.set(true)),
            ("the guest is stopped", |it| it.during_check = |it| it.state.borrow_mut().add_stop()),
        ],
    );
}

#[test]
fn a_start_is_deferred_only_if_the_service_will_make_it() {
    let behind_another = || {
        let mut node = FakeNode::new();
        node.state().add_waiting(OTHER);
        node.state().notes.insert(OTHER, HookNote::default());
        node
    };
    for base in [FakeNode::without_ceph, behind_another] {
        holds_unless(
            base,
            FakeNode::defers_at_boot,
            &[
                ("the service has not begun", |it| it.service_runs_from = secs(101)),
                ("the service was stopped", |it| {
                    (it.state().ledger.is_open, it.service_runs_from) = (true, secs(111));
                }),
                ("the boot is over", |it| it.state().ledger.is_past_boot = true),
                ("the note cannot be written", |it| it.is_full.set(true)),
                ("the node cannot be read", |it| it.readable_from = Duration::from_millis(115_100)),
                ("late_start is 0", |it| it.state().guest().may_be_deferred = false),
            ],
        );
        assert_each(
            base,
            FakeNode::defers_at_boot,
            true,
            &[
                ("pmxcfs restarts", |it| it.readable_from = secs(115)),
                ("the service restarts", |it| {
                    (it.state().ledger.is_open, it.service_runs_from) = (true, secs(110));
                }),
            ],
        );
    }
    holds_unless(
        behind_another,
        FakeNode::defers_at_boot,
        &[
            ("the note is its own", |it| it.state().notes = [(VMID, HookNote::default())].into()),
            ("HA starts the other", |it| {
                it.state().guests.get_mut(&OTHER).unwrap().ha = Some(HaState::Active);
            }),
        ],
    );
    let mut node = behind_another();
    node.state().add_task(TaskKind::Start(OTHER), 90, TaskStatus::Done);
    assert!(!node.defers_at_boot(), "the other has started");
    node.state().add_bulk_start(Starter::Deferred, 89, TaskStatus::Running);
    assert!(node.defers_at_boot(), "the delay after the other is not over");
}

#[test]
fn a_start_that_cannot_be_deferred_is_called_off_only_for_a_stop_or_while_ceph_is_away() {
    let mut node = FakeNode::without_ceph();
    node.state().guest().mapped = Some(0);
    assert_eq!(node.hook(Starter::Boot), HookAnswer::CalledOff(CloseReason::Mapped(0)));
    node.disks = DiskState::InUse(String::new());
    assert_eq!(node.hook(Starter::Boot), HookAnswer::ByDisks(()));
    node.state().add_stop();
    assert_eq!(node.hook(Starter::Boot), HookAnswer::CalledOff(CloseReason::GuestStopped));
}

#[test]
fn a_deferred_start_looks_for_objections_before_and_after_its_repairs() {
    let goes_on = |it: &FakeNode| it.hook(Starter::Deferred) == HookAnswer::ByDisks(());
    holds_unless(
        FakeNode::new,
        goes_on,
        &[
            ("a stop before the check", |it| {
                it.state().add_stop();
                it.during_check = |_| panic!("the disks of a stopped guest are repaired");
            }),
            ("a stop during the check", |it| {
                it.during_check = |it| it.state.borrow_mut().add_stop()
            }),
            ("the service was stopped", |it| it.service_runs_from = Duration::MAX),
            ("the node cannot be read", |it| it.readable_from = Duration::MAX),
            ("Ceph is away, and no note can be written", |it| {
                *it = FakeNode { is_full: true.into(), ..FakeNode::without_ceph() };
            }),
        ],
    );
    let mut node = FakeNode::without_ceph();
    node.state().ledger.entries.clear();
    assert!(goes_on(&node), "the service has not asked for this guest");
}

#[test]
fn a_start_that_is_deferred_again_names_the_storages_that_are_late() {
    let node = FakeNode::without_ceph();
    node.hook(Starter::Deferred);
    assert_eq!(node.notes().unwrap()[&VMID].storages, ["ceph".to_owned()].into());
}

#[test]
fn the_service_is_called_only_for_a_start_by_ha_while_ceph_is_away() {
    let by_ha = || {
        let mut node = FakeNode::without_ceph();
        node.state().guest().ha = Some(HaState::Active);
        node.state().add_start(99, TaskStatus::Running);
        node
    };
    let calls = |it: &FakeNode| {
        assert_eq!(it.hook(Starter::Program), HookAnswer::ByDisks(()));
        !it.requests.take().is_empty()
    };
    holds_unless(
        by_ha,
        calls,
        &[
            ("Ceph answers", |it| it.disks = DiskState::Ready),
            ("HA does not manage it", |it| it.state().guest().ha = None),
            ("late_start is 0", |it| it.state().guest().may_be_deferred = false),
            ("a backup has called the hook", |it| it.state().tasks[0].status = failed()),
            ("the note cannot be written", |it| it.is_full.set(true)),
            ("the service runs, or was stopped", |it| it.state().ledger.is_open = true),
        ],
    );
    let node = by_ha();
    node.hook(Starter::Program);
    assert_eq!(node.notes().unwrap()[&VMID].episode, secs(99), "its episode begins with HA's try");
}

#[test]
fn a_failed_start_is_blamed_on_ceph_only_if_ceph_was_away_or_slow() {
    let unnoted = || {
        let mut node = FakeNode::new();
        node.state().ledger.entries.clear();
        node.state().add_start(90, failed());
        node
    };
    let is_left_alone = |it: &FakeNode| {
        it.serve();
        let ledger = it.ledger().unwrap();
        assert!(ledger.is_past_boot && !ledger.is_open);
        ledger.entries.is_empty()
    };
    holds_unless(
        unnoted,
        is_left_alone,
        &[
            ("Ceph is away", |it| it.disks = DiskState::Away(String::new())),
            ("Ceph is slow", |it| it.during_check = |it| it.sleep(secs(4))),
            ("an earlier service was killed", |it| it.state().ledger.is_open = true),
            ("Ceph is slow only in a check that fails", |it| {
                it.fault.set(Some((Fault::CheckDisks, secs(105))));
                it.during_check = |it| it.now.set(it.now().max(secs(104)));
            }),
        ],
    );
    let node = unnoted();
    node.fault.set(Some((Fault::CheckDisks, secs(130))));
    assert!(is_left_alone(&node), "only /etc/pve was away");
}

/// Returns a node on which the guest's own script has run, and the first checks have these answers.
fn after_script(answers: &[DiskState]) -> FakeNode {
    let first_answers = VecDeque::from(answers.to_vec()).into();
    FakeNode { has_script_run: true, first_answers, ..FakeNode::new() }
}

#[test]
fn a_guest_whose_script_has_run_is_not_deferred_behind_another() {
    let mut node = after_script(&[]);
    node.state().add_waiting(OTHER);
    node.state().notes.insert(OTHER, HookNote::default());
    assert_eq!(node.hook(Starter::Boot), HookAnswer::ByDisks(()));
    assert_eq!(node.checks.take(), [Patience::Brief]);
}

/// Another guest was deferred for its storage `ceph`, whose cluster this guest needs too.
fn behind_guest_on_its_cluster() -> FakeNode {
    let mut node = FakeNode::without_ceph();
    node.state().guest().clusters.insert("ceph".into(), "a".into());
    assert!(node.defers_at_boot());
    let state = node.state();
    let note = state.notes.remove(&VMID).unwrap();
    state.notes.insert(OTHER, note);
    state.add_waiting(OTHER);
    let clusters = [("ceph".into(), "a".into()), ("healthy".into(), "b".into())];
    state.guests.get_mut(&OTHER).unwrap().clusters = clusters.into();
    state.guest().clusters = [("fast".into(), "a".into())].into();
    node
}

#[test]
fn a_script_is_spared_only_if_earlier_guests_wait_for_all_of_its_clusters() {
    holds_unless(
        behind_guest_on_its_cluster,
        |it| defer_before_script(it, VMID).is_some(),
        &[
            ("no guest was deferred", |it| it.state().notes.clear()),
            ("it has no disk on Ceph", |it| it.state().guest().clusters.clear()),
            ("the other guest does not wait for its cluster", |it| {
                it.state().guest().clusters = [("healthy".into(), "b".into())].into();
            }),
            ("it is the first guest on a second cluster", |it| {
                it.state().guest().clusters.insert("remote".into(), "c".into());
            }),
            ("the other guest was stopped", |it| {
                it.state().add_task(TaskKind::Stop(OTHER), 90, TaskStatus::Done);
            }),
            ("late_start is 0", |it| it.state().guest().may_be_deferred = false),
            ("the service was stopped", |it| it.service_runs_from = Duration::MAX),
            ("the note cannot be written", |it| it.is_full.set(true)),
        ],
    );
}

#[test]
fn a_script_counts_as_not_run_until_the_next_start() {
    let mut node = behind_guest_on_its_cluster();
    // The start has begun in the same instant in which its hook writes the note.
    node.state().add_start(100, failed());
    defer_before_script(&node, VMID);
    assert_eq!(node.state().status(true).unrun_scripts, [VMID].into());
    node.state().add_start(101, failed());
    assert!(node.state().status(true).unrun_scripts.is_empty());
}

#[test]
fn a_refused_start_is_only_promised_again_if_the_service_will_make_it() {
    holds_unless(
        FakeNode::new,
        |it| {
            let is_promised = repeat_later(it, VMID, "");
            assert_eq!(is_promised, it.notes().unwrap().contains_key(&VMID));
            is_promised
        },
        &[
            ("the service was stopped", |it| it.service_runs_from = Duration::MAX),
            ("the boot is over", |it| it.state().ledger.is_past_boot = true),
            ("the guest was stopped", |it| it.state().add_stop()),
            ("the note cannot be written", |it| it.is_full.set(true)),
        ],
    );
}

#[test]
fn a_guest_whose_script_has_run_is_left_to_proxmox_ve_if_it_only_lacks_ceph() {
    use Patience::{Brief, Deadline};
    let (away, in_use) = (DiskState::Away(String::new()), DiskState::InUse(String::new()));
    for (answers, checks) in
        [(vec![away.clone()], vec![Brief]), (vec![in_use, away], vec![Brief, Deadline])]
    {
        let node = FakeNode { may_leave_wait_to_pve: true, ..after_script(&answers) };
        assert_eq!(node.hook(Starter::Boot), HookAnswer::ByDisks(()));
        assert_eq!(node.checks.take(), checks);
        assert!(node.notes().unwrap().is_empty(), "later guests do not wait for it");
    }
    let without_script = FakeNode { may_leave_wait_to_pve: true, ..FakeNode::without_ceph() };
    assert!(without_script.defers_at_boot());
}

#[test]
fn any_other_guest_whose_script_has_run_is_deferred_only_after_a_wait() {
    use Patience::{Brief, Deadline, OneCheck};
    let away = || DiskState::Away("no Ceph".to_owned());
    let in_use = || DiskState::InUse("a watcher".to_owned());
    for (answers, checks, deferred_for) in [
        (vec![away()], vec![Brief, OneCheck], None),
        (vec![away(), away()], vec![Brief, OneCheck], Some("no Ceph")),
        (vec![in_use()], vec![Brief, Deadline], None),
        (vec![away(), in_use()], vec![Brief, OneCheck, Deadline], None),
        (vec![away(), in_use(), in_use()], vec![Brief, OneCheck, Deadline], Some("a watcher")),
    ] {
        let node = after_script(&answers);
        let deferred = |reason: &str| HookAnswer::Deferred(reason.to_owned());
        let expected = deferred_for.map_or(HookAnswer::ByDisks(()), deferred);
        assert_eq!((node.hook(Starter::Boot), node.checks.take()), (expected, checks));
    }
}

#[test]
fn a_stop_before_or_during_that_wait_calls_the_start_off() {
    let called_off = HookAnswer::CalledOff(CloseReason::GuestStopped);
    let mut node = after_script(&[DiskState::Away(String::new())]);
    node.may_leave_wait_to_pve = true;
    node.state().add_stop();
    assert_eq!(node.hook(Starter::Boot), called_off);

    let mut node = FakeNode { has_script_run: true, ..FakeNode::without_ceph() };
    node.during_check = |node| {
        if node.checks.borrow().len() == 2 {
            node.state.borrow_mut().add_stop();
        }
    };
    assert_eq!(node.hook(Starter::Boot), called_off);
}

/// The hung QEMU exits after the service has read the guests, and a backup starts another one.
#[test]
fn the_answer_of_a_backups_qemu_does_not_show_that_the_guest_has_run() {
    let runs = |before_qemu_answers| {
        let mut node = FakeNode { before_qemu_answers, ..FakeNode::new() };
        node.state().add_start(50, failed());
        node.state().guest().has_process = true;
        NodeReading::read_with_qemus(&node).unwrap().runs(VMID)
    };
    assert!(runs(|_| ()));
    assert!(!runs(|node| node.state.borrow_mut().guest().lock = Some(ConfigLock::Backup)));
}

/// Each check is a request to a Ceph that is struggling to come up, and delays the next start.
#[test]
fn after_its_first_round_the_service_checks_only_guests_that_wait_or_have_failed() {
    const UNTRIED: u32 = 103;
    const STOPPED: u32 = 104;
    const LOCAL: u32 = 105;
    let checked = |is_past_boot| {
        let mut node = FakeNode { units: Units { is_booting: true, ..IDLE }, ..FakeNode::new() };
        let state = node.state();
        [OTHER, UNTRIED, STOPPED, LOCAL].into_iter().for_each(|vmid| state.add_waiting(vmid));
        state.ledger.entries.retain(|vmid, _| ![OTHER, UNTRIED].contains(vmid));
        state.add_task(TaskKind::Start(OTHER), 90, failed());
        state.add_task(TaskKind::Stop(STOPPED), 90, TaskStatus::Done);
        state.guests.get_mut(&LOCAL).unwrap().is_on_ceph = false;
        state.ledger.is_past_boot = is_past_boot;
        node.serve();
        node.checked_guests.take()
    };
    assert_eq!(checked(false), [vec![VMID, OTHER, UNTRIED], vec![VMID, OTHER]]);
    assert_eq!(checked(true), [[VMID], [VMID]]);
}
