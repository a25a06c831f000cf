//! What becomes of the guests that a person asks for with `start --all --onboot`.

use super::attendance::{left_after, left_to_person};
use super::fake_node::FakeNode;
use super::*;
use crate::facts::boot::HaState;
use crate::flow::deferred_starts::attendance::PersonSign;
use crate::flow::deferred_starts::service::Service;
use crate::flow::world::NodeReader;

/// The guest was left to a person, who asks for it again. Ceph stays away.
fn node() -> FakeNode {
    FakeNode { state: left_to_person().into(), ..FakeNode::without_ceph() }
}

/// The command has read the node in second 20, and the person has confirmed in second 100.
fn confirmed(seconds: u64, has_deadline: bool) -> PersonRequest {
    let time = RequestTime { begin: secs(100), end: secs(100 + seconds), has_deadline };
    PersonRequest { time, ..request(20) }
}

/// Returns when and why the guest stops waiting, if the command does the work.
fn served_by_command(node: &FakeNode, request: &PersonRequest) -> (Vec<u64>, Option<CloseReason>) {
    let service = Service::open(node, secs(30), Some(request)).unwrap();
    service.run(node, request.time.end - request.time.begin);
    (node.reported("closed"), node.state.borrow().objection(VMID))
}

/// The same if the service does the work, with a `late_start` that is almost over.
fn served_by_service(node: FakeNode, request: PersonRequest) -> (Vec<u64>, Option<CloseReason>) {
    let node = FakeNode { request: Some(request), ..node };
    node.serve_for(10);
    (node.reported("closed"), node.state.borrow().objection(VMID))
}

#[test]
fn the_command_is_a_sign_and_begins_the_guests_time_anew() {
    for (setting, seconds) in [(None, 300), (Some(secs(600)), 600)] {
        let with_setting = || {
            let mut node = node();
            node.state().guest().leave_to_person_after = setting;
            node
        };
        let expected = (vec![100 + seconds], Some(left_after(PersonSign::Command, seconds)));
        assert_eq!(served_by_command(&with_setting(), &confirmed(900, false)), expected);
        assert_eq!(served_by_service(with_setting(), confirmed(900, false)), expected);
    }
}

/// The service is in the middle of a check when the request comes.
#[test]
fn the_guests_time_counts_from_the_request_although_the_service_sees_it_later() {
    let node = FakeNode { now: secs(130).into(), ..node() };
    assert_eq!(served_by_service(node, confirmed(900, false)).0, [400]);
}

#[test]
fn an_explicit_deadline_lengthens_the_guests_time_and_limits_the_run() {
    let with_setting = || {
        let mut node = node();
        node.state().guest().leave_to_person_after = Some(secs(300));
        node
    };
    for seconds in [60, 900] {
        let expected = (vec![100 + seconds], Some(CloseReason::CommandEnded));
        assert_eq!(served_by_command(&with_setting(), &confirmed(seconds, true)), expected);
        assert_eq!(served_by_service(with_setting(), confirmed(seconds, true)), expected);
    }
    assert_eq!(confirmed(60, true).time.allowed_delay(secs(300)), secs(300));
}

#[test]
fn another_commands_deadline_does_not_prolong_a_command() {
    let node = FakeNode { request: Some(confirmed(900, true)), ..node() };
    let own = PersonRequest { at: secs(10), ..confirmed(60, true) };
    assert_eq!(served_by_command(&node, &own).0, [160]);
}

/// The command has opened the ledger in second 100, and is gone.
fn after_killed_command() -> FakeNode {
    let node = FakeNode { service_runs_from: Duration::MAX, ..node() };
    Service::open(&node, secs(30), Some(&confirmed(900, false))).unwrap();
    node
}

#[test]
fn the_guests_of_a_command_that_has_ended_wait_for_a_person() {
    let mut node = after_killed_command();
    assert!(node.state().ledger.may_wait_for_person(VMID));
    assert!(NodeReading::read(&node).unwrap().waits_for_person(VMID));
    node.service_runs_from = Duration::ZERO;
    assert!(!NodeReading::read(&node).unwrap().waits_for_person(VMID), "the command is alive");

    node.ceph_from = Duration::ZERO;
    node.disks = crate::flow::deferred_starts::ledger::DiskState::Ready;
    assert_eq!(node.serve(), []);
    assert!(node.state().waits_for_person(VMID) && node.reports.take().is_empty());
}

#[test]
fn the_guests_of_a_stopped_service_do_not() {
    let mut node = FakeNode { service_runs_from: Duration::MAX, ..FakeNode::new() };
    node.open_service().unwrap();
    assert!(!node.state().ledger.may_wait_for_person(VMID));
    assert_eq!(NodeReading::read(&node).unwrap().objection(VMID), None);
}

#[test]
fn after_such_a_command_ha_calls_the_service_only_for_other_guests() {
    for is_of_command in [true, false] {
        let mut node = after_killed_command();
        if !is_of_command {
            node.state().ledger.entries.clear();
        }
        node.state().guest().ha = Some(HaState::Active);
        node.state().add_start(99, TaskStatus::Running);
        node.hook(Starter::Program);
        assert_eq!(node.requests.take().is_empty(), is_of_command);
    }
}

#[test]
fn the_sign_of_such_a_command_lasts_for_an_hour_after_its_last_round() {
    for (now, is_kept) in [(3750, true), (3751, false)] {
        let node = FakeNode { shuts_down_at: secs(151), ..node() };
        served_by_command(&node, &confirmed(900, false));
        node.now.set(secs(now));
        node.open_service().unwrap();
        assert_eq!(node.ledger().unwrap().attendance.sign.is_some(), is_kept);
    }
}

/// The service ended before it saw the request, and the command was killed before it took over.
#[test]
fn a_later_service_ignores_a_request_that_was_never_taken() {
    for (now, is_taken) in [(160, true), (161, false)] {
        let request = Some(confirmed(900, false));
        let node = FakeNode { now: secs(now).into(), request, ..node() };
        node.open_service().unwrap();
        assert_eq!(NodeReading::read(&node).unwrap().is_by_person(VMID), is_taken);
    }
}
