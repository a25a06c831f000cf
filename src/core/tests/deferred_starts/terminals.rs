//! When a terminal shows that somebody has stepped in.

use super::attendance::terminal;
use super::fake_node::FakeNode;
use super::*;
use crate::base::reading::Reading;
use crate::facts::activity::{Terminal, TerminalTimes};
use crate::flow::deferred_starts::attendance::Attendance;
use crate::flow::deferred_starts::service::look_for_input;

/// The time of the boot since 1970.
const BOOTED: u64 = 1_000_000;

/// A terminal with a login and its last input in these seconds.
pub fn session(login: u64, input: u64) -> Terminal {
    let (changed, accessed) = (secs(BOOTED + login), secs(BOOTED + input));
    let times = TerminalTimes { login: secs(login), changed, accessed };
    Terminal { name: "pts/0".into(), times, last_input: secs(input) }
}

/// Whether there is a sign after looks in these seconds.
fn is_sign(input_since: u64, looks: &[(u64, Terminal)]) -> bool {
    let mut attendance = Attendance { input_since: secs(input_since), ..Attendance::default() };
    for (now, terminal) in looks {
        attendance.add_terminals(std::slice::from_ref(terminal), secs(*now));
    }
    attendance.sign.is_some()
}

#[test]
fn input_counts_from_eight_seconds_after_the_login() {
    assert!(is_sign(0, &[(58, session(50, 58))]));
    assert!(is_sign(0, &[(58, session(50, 50)), (100, session(50, 64))]));
    assert!(!is_sign(0, &[(100, session(50, 57)), (200, session(50, 57))]));
    assert!(!is_sign(0, &[(51, session(50, 50)), (57, session(50, 56)), (99, session(50, 56))]));
}

#[test]
fn in_a_later_outage_input_counts_from_its_beginning() {
    assert!(!is_sign(100, &[(101, session(50, 99)), (200, session(50, 99))]));
    assert!(is_sign(100, &[(101, session(50, 100))]));
    assert!(is_sign(100, &[(101, session(50, 99)), (200, session(50, 150))]));
}

#[test]
fn a_step_of_the_clock_makes_no_sign_and_hides_none_in_a_known_terminal() {
    let idle = session(50, 50);
    let stepped_back = Terminal { last_input: secs(90), ..idle.clone() };
    assert!(!is_sign(0, &[(60, idle.clone()), (100, stepped_back.clone())]));
    assert!(!is_sign(0, &[(100, stepped_back)]));

    let mut stepped_before_question = idle.clone();
    stepped_before_question.times.changed -= secs(3600);
    assert!(!is_sign(0, &[(100, stepped_before_question)]));

    // The console's device is older than both the step and the login.
    let stale = |last_input| Terminal { last_input: secs(last_input), ..session(50, 150) };
    assert!(!is_sign(0, &[(100, stale(150)), (200, stale(150))]));

    let mut typed_after_step = Terminal { last_input: secs(90), ..idle.clone() };
    typed_after_step.times.accessed -= secs(3600);
    assert!(is_sign(0, &[(60, idle), (100, typed_after_step)]));
}

#[test]
fn a_new_login_with_the_same_number_makes_no_sign() {
    assert!(!is_sign(0, &[(60, session(50, 50)), (100, session(80, 80))]));
    // It has come between the reading of the processes and that of the device.
    let mut mixed = session(100, 100);
    mixed.times.login = secs(50);
    assert!(!is_sign(0, &[(60, session(50, 50)), (100, mixed)]));
    // The console keeps its device.
    let mut console = session(80, 80);
    console.times.changed = secs(BOOTED + 50);
    assert!(!is_sign(0, &[(60, session(50, 50)), (100, console)]));
}

#[test]
fn only_at_boot_does_input_from_before_the_service_count_and_it_needs_no_quorum() {
    let at_boot = || {
        let node = FakeNode { units: Units { is_booting: true, ..IDLE }, ..FakeNode::new() };
        node.activity.borrow_mut().terminals = Reading::Known(vec![session(50, 70)]);
        node
    };
    let has_sign = |node: &FakeNode| {
        node.open_service().unwrap();
        look_for_input(node).unwrap();
        let attendance = &node.state.borrow().ledger.attendance;
        assert_eq!((attendance.since, &attendance.record), (None, &None));
        attendance.sign == Some(terminal())
    };
    holds_unless(
        at_boot,
        has_sign,
        &[
            ("the service has handled the boot", |it| it.state().ledger.is_past_boot = true),
            ("the service was installed after the boot", |it| it.units.is_booting = false),
        ],
    );
}
