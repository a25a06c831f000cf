//! What the service tells the administrator, and how often.

use super::fake_node::FakeNode;
use super::*;
use crate::flow::deferred_starts::service::ServiceEnd;
use crate::flow::world::Clock;

#[test]
fn a_long_wait_gets_one_line_in_the_log_and_one_mail_after_five_minutes() {
    let node = FakeNode::without_ceph();
    assert_eq!(node.serve_for(700), ServiceEnd::TimedOut);
    assert_eq!(
        node.reports.take(),
        [(100, "waiting"), (400, "waiting long"), (800, "closed"), (800, "finished, after a mail")]
    );
}

#[test]
fn a_new_reason_to_wait_is_logged_at_most_every_five_minutes() {
    let node = FakeNode { has_changing_reason: true, ..FakeNode::without_ceph() };
    node.serve_for(700);
    assert_eq!(node.reported("waiting"), [100, 400, 700]);
}

#[test]
fn a_change_among_the_waiting_guests_is_logged_at_once() {
    type Event = fn(&mut NodeReading);
    const JOINS: Event = |node| node.add_waiting(OTHER);
    const HANGS: Event = |node| {
        node.add_start(105, failed());
        node.guest().has_process = true;
        node.silent.insert(VMID);
    };
    fn in_second_110(node: &FakeNode, event: Event) {
        if node.now() == secs(110) {
            event(&mut node.state.borrow_mut());
        }
    }
    let events: [fn(&FakeNode); 2] = [|it| in_second_110(it, JOINS), |it| in_second_110(it, HANGS)];
    for during_check in events {
        let node = FakeNode { during_check, ..FakeNode::without_ceph() };
        node.serve_for(20);
        assert_eq!(node.reported("waiting"), [100, 110]);
    }
}

#[test]
fn a_guest_whose_disks_are_ready_is_only_said_to_wait_if_its_qemu_hangs() {
    let mut node = FakeNode::new();
    node.serve_for(20);
    assert_eq!(node.reported("waiting"), [0; 0]);

    node = FakeNode::new();
    node.state().add_start(50, failed());
    node.state().guest().has_process = true;
    node.state().silent.insert(VMID);
    node.serve_for(20);
    assert_eq!(node.reported("waiting"), [100]);
}

#[test]
fn the_service_sums_up_only_if_it_has_reported_a_guest_or_sent_a_mail() {
    let mut healthy_boot = FakeNode::new();
    healthy_boot.state().ledger.entries.clear();
    assert_eq!(healthy_boot.serve_for(20), ServiceEnd::Finished);
    assert_eq!(healthy_boot.reports.take(), []);

    let mut started = FakeNode::new();
    started.state().add_start(90, TaskStatus::Done);
    started.serve_for(20);
    assert_eq!(started.reports.take(), [(100, "closed"), (100, "finished")]);

    // An earlier service has sent the mail, and was killed before it could send the all-clear.
    let mut restarted = FakeNode::new();
    restarted.state().ledger = Ledger { is_mailed: true, ..Ledger::default() };
    restarted.serve_for(20);
    assert_eq!(restarted.reports.take(), [(100, "finished, after a mail")]);
}

#[test]
fn root_hears_of_a_guest_without_the_hook_that_stays_down_for_a_mapped_disk() {
    let mut node = FakeNode::new();
    node.state().ledger = Ledger { is_open: true, ..Ledger::default() };
    node.state().add_start(90, failed());
    node.state().guest().mapped = Some(0);
    node.serve_for(20);
    assert_eq!(node.reported("closed"), [100]);
}

/// Somebody has typed, and these guests had their first starts in these seconds.
fn attended_with_starts(seconds: &[u64]) -> FakeNode {
    let mut node = FakeNode::without_ceph();
    node.activity.get_mut().type_in_terminal();
    for (vmid, begun) in (VMID..).zip(seconds) {
        node.state().add_waiting(vmid);
        node.state().add_task(TaskKind::Start(vmid), *begun, failed());
    }
    node
}

#[test]
fn the_first_guests_that_are_left_to_a_person_are_told_at_once_and_the_others_gathered() {
    let node = attended_with_starts(&[100, 120, 140, 450, 460]);
    node.serve_for(900);
    assert_eq!(node.reported("closed"), [400, 420, 440, 750, 760]);
    assert_eq!(node.reported("left to person"), [400, 700, 760]);
    for other_mail in ["waiting long", "finished, after a mail"] {
        assert_eq!(node.reported(other_mail), [0; 0], "{other_mail}");
    }
}

#[test]
fn a_mail_about_guests_that_are_left_to_a_person_is_followed_by_a_last_one() {
    let mut node = attended_with_starts(&[100]);
    node.state().add_waiting(OTHER);
    node.state().guests.get_mut(&OTHER).unwrap().leave_to_person_after = Some(secs(3600));
    node.serve_for(900);
    assert_eq!(node.reported("left to person"), [400]);
    assert_eq!(node.reported("finished, after a mail"), [1000]);
}

#[test]
fn gathered_guests_are_not_told_of_once_they_no_longer_wait_for_a_person() {
    let mut node = attended_with_starts(&[100, 120, 900]);
    node.during_check = |it| {
        if it.now() == secs(500) {
            let mut state = it.state.borrow_mut();
            state.guests.retain(|vmid, _| *vmid > OTHER);
        }
    };
    node.serve_for(700);
    assert_eq!(node.reported("left to person"), [400]);
}
