//! When a guest that is held up for long is left to a person.

use super::fake_node::{FakeNode, Fault};
use super::*;
use crate::base::reading::Reading;
use crate::facts::activity::{Activity, GuestOutline, NamedDrive, WebTask};
use crate::facts::boot::{ConfigLock, HaState};
use crate::flow::deferred_starts::attendance::{Attendance, PersonSign};
use crate::flow::deferred_starts::hook::HookAnswer;
use crate::flow::deferred_starts::ledger::{DiskState, HookNote, StartDelay};
use crate::flow::world::{Clock, NodeReader};
use crate::tests::values::{unread, with};
use TaskStatus::{Done, Running};

const AWAY: DiskState = DiskState::Away(String::new());

/// Nobody is at work, and the cluster has one guest without a drive.
pub fn quiet() -> Activity {
    Activity {
        terminals: Reading::Known(Vec::new()),
        web_tasks: Reading::Known(Vec::new()),
        guests: Reading::Known([(VMID, Reading::Known(GuestOutline::default()))].into()),
    }
}

impl Activity {
    pub fn type_in_terminal(&mut self) {
        self.terminals = Reading::Known(vec![super::terminals::session(50, 100)]);
    }

    fn begin_task(&mut self, begun: u64) {
        let (upid, user, node) = ("UPID:a".into(), "root@pam".into(), "pve2".into());
        self.web_tasks = Reading::Known(vec![WebTask { upid, user, node, begun: secs(begun) }]);
    }

    fn set_guest(&mut self, vmid: u32, guest: Reading<GuestOutline>) {
        let Reading::Known(guests) = &mut self.guests else { panic!() };
        guests.insert(vmid, guest);
    }
}

fn with_drive() -> Reading<GuestOutline> {
    let drive = NamedDrive { key: "scsi1".into(), volume: Some("/dev/sdb1".into()) };
    Reading::Known(GuestOutline { drives: vec![drive], ..GuestOutline::default() })
}

pub fn terminal() -> PersonSign {
    PersonSign::Terminal("pts/0".into())
}

/// Returns the sign after looks in the seconds 100, 200 and so on, and whether the last one may
/// have missed any.
fn after_looks(looks: &[fn(&mut Activity)]) -> (Option<PersonSign>, bool) {
    let (mut attendance, mut failure) = (Attendance::default(), None);
    for (number, edit) in (1..).zip(looks) {
        failure = attendance.add_look(&with(quiet, *edit)(), secs(100 * number));
    }
    (attendance.sign, failure.is_some())
}

#[test]
fn each_sign_counts_alone_and_is_remembered() {
    let task = PersonSign::WebTask { user: "root@pam".into(), node: "pve2".into() };
    let drive = PersonSign::NewDrive { vmid: VMID, key: "scsi1".into() };
    let signs: [(fn(&mut Activity), _); 4] = [
        (|it| it.type_in_terminal(), terminal()),
        (|it| it.begin_task(100), task),
        (|it| it.set_guest(OTHER, unread()), PersonSign::NewGuest(OTHER)),
        (|it| it.set_guest(VMID, with_drive()), drive),
    ];
    for (edit, sign) in signs {
        assert_eq!(after_looks(&[|_| (), edit, |_| ()]), (Some(sign), false));
    }
}

#[test]
fn what_was_there_at_the_first_look_is_no_sign_unless_it_is_input() {
    let harmless: [&[fn(&mut Activity)]; 6] = [
        &[|it| it.begin_task(99), |it| it.begin_task(99)],
        // A node has joined, and brought its old entries.
        &[|_| (), |it| it.begin_task(99)],
        // This node's clock is behind.
        &[|it| it.begin_task(150), |it| it.begin_task(150)],
        &[|it| it.set_guest(VMID, with_drive()), |it| it.set_guest(VMID, with_drive())],
        &[|it| it.set_guest(OTHER, with_drive()), |_| ()],
        &[|it| it.set_guest(VMID, unread()), |it| it.set_guest(VMID, with_drive())],
    ];
    for (index, looks) in harmless.into_iter().enumerate() {
        assert_eq!(after_looks(looks), (None, false), "{index}");
    }
    assert_eq!(after_looks(&[|it| it.type_in_terminal()]).0, Some(terminal()));
}

#[test]
fn a_drive_is_new_unless_it_has_moved_or_proxmox_ve_has_named_it() {
    let guest = |node: &str, key: &str, volume: Option<&str>| GuestOutline {
        node: node.into(),
        drives: vec![NamedDrive { key: key.into(), volume: volume.map(Into::into) }],
        ..GuestOutline::default()
    };
    for (earlier_volume, now, is_new) in [
        (Some("a"), guest("pve1", "scsi1", Some("a")), false),
        (Some("a"), guest("pve1", "scsi0", Some("b")), true),
        (Some("a"), guest("pve2", "scsi0", Some("b")), false),
        (Some("a"), guest("pve2", "scsi1", Some("b")), true),
        (None, guest("pve1", "scsi0", Some("b")), false),
        (None, guest("pve1", "scsi1", Some("b")), true),
    ] {
        let earlier = guest("pve1", "scsi0", earlier_volume);
        assert_eq!(now.new_drive(&earlier).is_some(), is_new, "{earlier_volume:?} {now:?}");
    }
    let device = |key, path| guest("pve1", key, Some(path));
    assert!(device("dev0", "/dev/ttyUSB1").new_drive(&device("dev0", "/dev/ttyUSB0")).is_none());
    assert!(device("dev1", "/dev/ttyUSB1").new_drive(&device("dev0", "/dev/ttyUSB0")).is_some());
}

#[test]
fn the_service_looks_until_it_has_both_a_sign_and_a_record() {
    let is_open_after = |edit: fn(&mut Activity)| {
        let mut attendance = Attendance::default();
        attendance.add_look(&with(quiet, edit)(), secs(100));
        attendance.is_open()
    };
    assert!(!is_open_after(|it| it.type_in_terminal()));
    assert!(is_open_after(|_| ()));
    assert!(is_open_after(|it| {
        it.type_in_terminal();
        it.guests = unread();
    }));
}

#[test]
fn a_sign_that_cannot_be_read_is_not_a_no() {
    let failures: [fn(&mut Activity); 4] = [
        |it| it.terminals = unread(),
        |it| it.web_tasks = unread(),
        |it| it.guests = unread(),
        |it| it.set_guest(VMID, unread()),
    ];
    for failure in failures {
        assert_eq!(after_looks(&[|_| (), failure]), (None, true));
        assert_eq!(after_looks(&[|it| it.type_in_terminal(), failure]), (Some(terminal()), false));
    }
}

/// The guest was deferred in second 100, and somebody types. Ceph returns in that second.
pub fn attended_until(back_at: u64) -> FakeNode {
    let mut node = FakeNode { ceph_from: secs(back_at), ..FakeNode::new() };
    node.state().add_start(100, failed());
    node.activity.get_mut().type_in_terminal();
    node
}

fn long_outage() -> FakeNode {
    attended_until(520)
}

pub fn left_after(sign: PersonSign, seconds: u64) -> CloseReason {
    CloseReason::LeftToPerson { sign, after: secs(seconds) }
}

/// Whether the service gives the guest up without asking for any start.
fn is_left_to_person(node: &FakeNode) -> bool {
    node.serve_for(500);
    let objection = node.state.borrow().objection(VMID);
    objection == Some(left_after(terminal(), 300)) && node.requests.borrow().is_empty()
}

#[test]
fn a_guest_is_left_to_a_person_five_minutes_after_its_first_start() {
    let node = long_outage();
    assert!(is_left_to_person(&node));
    assert_eq!(node.reported("closed"), [400]);
    holds_unless(
        long_outage,
        is_left_to_person,
        &[
            ("Ceph is back in time", |it| it.ceph_from = secs(399)),
            ("nobody has typed", |it| it.activity = quiet().into()),
            ("its turn came late", |it| it.state().tasks[0].begun = secs(221)),
            ("only another guest's turn came early", |it| {
                it.state().tasks[0].kind = TaskKind::Start(OTHER);
                it.state().add_start(221, failed());
            }),
            ("only a start of an earlier episode came early", |it| {
                it.state().entry().episode = secs(221);
                it.state().add_start(221, failed());
            }),
            ("its setting gives it more time", |it| {
                it.state().guest().leave_to_person_after = Some(secs(421));
            }),
            ("its QEMU answers", |it| it.state().guest().has_process = true),
        ],
    );
    assert_each(
        long_outage,
        is_left_to_person,
        true,
        &[
            ("HA has given up", |it| it.state().guest().ha = Some(HaState::GaveUp)),
            ("HA is still trying", |it| it.state().guest().ha = Some(HaState::Active)),
            ("its start still hangs", |it| it.state().tasks[0].status = Running),
            ("it has never had its turn", |it| it.state().tasks.clear()),
            ("it has failed again since", |it| it.state().add_start(300, failed())),
            ("a lock holds it up", |it| {
                (it.ceph_from, it.state().guest().lock) = (secs(0), Some(ConfigLock::Other));
            }),
            ("the terminal is closed again", |it| {
                it.during_check = |it| drop(it.activity.replace(quiet()));
            }),
            ("somebody types during the check that finds Ceph back", |it| {
                it.activity = quiet().into();
                it.during_check = |it| {
                    if it.now() >= it.ceph_from {
                        it.activity.borrow_mut().type_in_terminal();
                    }
                };
            }),
            ("the terminal is only open while /etc/pve is away", |it| {
                it.fault.set(Some((Fault::CheckDisks, secs(110))));
                it.activity = quiet().into();
                it.during_check = |it| {
                    let mut activity = quiet();
                    if it.now() == secs(105) {
                        activity.type_in_terminal();
                    }
                    it.activity.replace(activity);
                };
            }),
            ("Ceph has returned during a long pause of the service", |it| {
                it.during_check = |it| it.now.set(it.now().max(secs(530)));
            }),
        ],
    );
}

#[test]
fn the_setting_says_when_a_guest_is_left_and_may_change_until_then() {
    fn set_in_second(node: &FakeNode, second: u64, time: Option<u64>) {
        if node.now() == secs(second) {
            node.state.borrow_mut().guest().leave_to_person_after = time.map(secs);
        }
    }
    let cases: [(fn(&FakeNode), _); 4] = [
        (|_| (), 600),
        (|it| set_in_second(it, 650, Some(900)), 900),
        (|it| set_in_second(it, 200, Some(300)), 300),
        // Its config cannot be read any more.
        (|it| set_in_second(it, 200, None), 600),
    ];
    for (during_check, after) in cases {
        let mut node = FakeNode { during_check, ..attended_until(1500) };
        node.state().guest().leave_to_person_after = Some(secs(600));
        node.serve_for(1500);
        assert_eq!(node.state().objection(VMID), Some(left_after(terminal(), after)));
        assert_eq!(node.reported("closed"), [100 + after]);
        assert_eq!(node.reported("waiting long").is_empty(), after == 300);
        assert!(node.reported("waiting long").iter().all(|second| *second == 400));
    }
}

#[test]
fn a_guest_that_only_waits_for_its_turn_is_not_held_up() {
    // An earlier guest has a long delay, or the bulk start that has this guest is slow.
    for is_in_bulk_start in [false, true] {
        let mut node = attended_until(200);
        if is_in_bulk_start {
            node.during_check = |it| {
                if it.requests.borrow().len() == 1 && it.state.borrow().tasks.len() == 1 {
                    let now = it.now().as_secs();
                    it.state.borrow_mut().add_bulk_start(Starter::Deferred, now, Running);
                }
            };
        } else {
            node.state().add_bulk_start(Starter::Deferred, 150, Running);
        }
        node.shuts_down_at = secs(900);
        node.serve_for(5000);
        assert_eq!(node.state().objection(VMID), None);
        assert_eq!(
            super::rounds::waiting(node.state(), VMID).delay,
            StartDelay::ShortUntil(secs(400))
        );
    }
}

#[test]
fn a_retry_is_given_up_too() {
    // Each try fails at once, and the next one is due 30 s later.
    let node = attended_until(380);
    node.serve_for(500);
    assert_eq!(node.requests.borrow().len(), 1);
    assert!(node.state.borrow().waits_for_person(VMID));
}

#[test]
fn a_start_that_may_succeed_now_is_awaited() {
    let mut node = attended_until(390);
    node.state().tasks[0].status = Running;
    node.during_check = |it| {
        if it.now() == secs(410) {
            it.state.borrow_mut().tasks[0].status = Done;
        }
    };
    node.serve_for(500);
    assert_eq!(node.state().objection(VMID), Some(CloseReason::HasRun));
}

#[test]
fn a_late_start_waits_until_every_sign_can_be_read() {
    let unreadable = |back_at| {
        let mut node = attended_until(back_at);
        node.activity = Activity { web_tasks: unread(), ..quiet() }.into();
        node.during_check = |it| {
            if it.now() == secs(590) {
                it.activity.replace(quiet());
            }
        };
        node
    };
    for ha in [None, Some(HaState::GaveUp)] {
        let mut node = unreadable(520);
        node.state().guest().ha = ha;
        node.serve_for(495);
        assert_eq!([node.reported("starting"), node.reported("handing back")].concat(), [590]);
        assert_eq!(node.reported("in doubt"), [520]);
        assert_eq!(node.reported("in doubt for long"), [580]);
    }
    let in_time = unreadable(200);
    in_time.serve_for(105);
    assert_eq!(in_time.reported("starting"), [200]);
}

#[test]
fn a_later_outage_has_its_own_record_and_signs() {
    let after_an_outage = || {
        let mut node = FakeNode { now: secs(5000).into(), ..FakeNode::new() };
        node.state().ledger.attendance.sign = Some(terminal());
        node.state().ledger.last_left = Some(secs(1400));
        node
    };
    let is_remembered = |node: &FakeNode| {
        node.open_service().unwrap();
        node.ledger().unwrap().attendance.sign.is_some()
    };
    holds_unless(
        after_an_outage,
        is_remembered,
        &[
            ("a guest was left more than an hour ago", |it| it.now.set(secs(5001))),
            ("no guest was left to a person", |it| it.state().ledger.last_left = None),
        ],
    );
    let mut restarted = after_an_outage();
    (restarted.state().ledger.is_open, restarted.state().ledger.last_left) = (true, None);
    assert!(is_remembered(&restarted));

    let mut node = long_outage();
    node.serve_for(500);
    assert_eq!(node.state().ledger.last_left, Some(secs(400)));
}

#[test]
fn the_record_is_made_before_the_first_check() {
    let mut node = FakeNode::without_ceph();
    node.during_check = |it| it.activity.borrow_mut().set_guest(OTHER, with_drive());
    node.serve();
    assert_eq!(node.state().ledger.attendance.sign, Some(PersonSign::NewGuest(OTHER)));
}

/// HA tries the guest again in second 300.
fn after_next_try_of_ha(mut node: NodeReading) -> NodeReading {
    node.add_start(300, Running);
    node.notes.insert(VMID, HookNote { episode: secs(300), ..HookNote::default() });
    NodeReading::read(&node).unwrap()
}

pub fn left_to_person() -> NodeReading {
    let mut node = deferred();
    let close_reason = left_after(terminal(), 300);
    node.entry().state = EntryState::Closed { close_reason, is_reported: true };
    node
}

/// Release 0.4.0 rejects a time there, and somebody may go back to it before the next boot.
#[test]
fn a_guest_that_was_left_to_a_person_is_stored_with_its_time_only_if_that_is_longer() {
    for (seconds, has_time) in [(300, false), (600, true)] {
        let reason = left_after(terminal(), seconds);
        let stored = serde_json::to_string(&reason).unwrap();
        assert_eq!(stored.contains("after"), has_time, "{stored}");
        assert_eq!(serde_json::from_str::<CloseReason>(&stored).unwrap(), reason);
    }
}

#[test]
fn the_tries_of_ha_are_one_outage_until_the_guest_has_run() {
    for has_run in [false, true] {
        let (mut waiting, mut left) = (deferred(), left_to_person());
        super::rounds::waiting(&mut waiting, VMID).delay = StartDelay::Long;
        super::rounds::waiting(&mut waiting, VMID).allowed_delay = secs(600);
        waiting.entry().by_person = true;
        waiting.entry().request_time.has_deadline = true;
        if has_run {
            waiting.add_start(200, Done);
            left.add_start(200, Done);
        }
        let mut waiting = after_next_try_of_ha(waiting);
        let is_long = super::rounds::waiting(&mut waiting, VMID).delay == StartDelay::Long;
        let has_own_time = super::rounds::waiting(&mut waiting, VMID).allowed_delay == secs(600);
        let has_deadline = waiting.entry().request_time.has_deadline;
        assert_eq!(
            [is_long, has_own_time, has_deadline, waiting.is_by_person(VMID)],
            [!has_run; 4]
        );
        assert_eq!(after_next_try_of_ha(left).objection(VMID).is_none(), has_run);
    }
}

#[test]
fn a_try_of_ha_does_not_call_the_service_for_a_guest_that_waits_for_a_person() {
    let mut node = FakeNode { state: left_to_person().into(), disks: AWAY, ..FakeNode::new() };
    node.state().guest().ha = Some(HaState::Active);
    node.state().add_start(99, Running);
    assert_eq!(node.hook(Starter::Program), HookAnswer::ByDisks(()));
    assert!(node.requests.take().is_empty());
}

#[test]
fn a_guest_that_waits_for_a_person_is_listed_and_taken_over_until_it_runs() {
    let is_offered = |it: &NodeReading| {
        let is_listed = it.status(false).down.contains_key(&VMID);
        assert_eq!(is_listed, it.clone().startable(it, secs(500)) == [(VMID, None)]);
        is_listed
    };
    assert_each(
        left_to_person,
        is_offered,
        true,
        &[
            ("its start still hangs", |it| {
                it.add_start(100, Running);
                it.guest().has_process = true;
            }),
            ("HA is still trying", |it| it.guest().ha = Some(HaState::Active)),
        ],
    );
    holds_unless(
        left_to_person,
        is_offered,
        &[
            ("it runs", |it| it.guest().has_process = true),
            ("onboot is off", |it| it.guest().should_run = false),
        ],
    );
}

#[test]
fn a_service_that_is_running_takes_a_request_over_once() {
    let request = request(100);
    let mut node = FakeNode { state: left_to_person().into(), ..FakeNode::new() };
    assert_eq!(node.state().ledger.outcomes(&request), None, "the old reason is no answer");
    node.request = Some(request.clone());
    assert_eq!(NodeReading::read(&node).unwrap().ledger.outcomes(&request), None);
    assert_eq!(node.serve().len(), 1);
    let outcomes = NodeReading::read(&node).unwrap().ledger.outcomes(&request);
    assert_eq!(outcomes, Some(vec![(VMID, CloseReason::CommandEnded)]));
}

#[test]
fn the_time_after_which_a_guest_was_left_is_stored_with_its_sign() {
    for sign in [terminal(), PersonSign::NewGuest(OTHER), PersonSign::Command] {
        for reason in [300, 600].map(|seconds| left_after(sign.clone(), seconds)) {
            let stored = serde_json::to_string(&reason).unwrap();
            assert_eq!(serde_json::from_str::<CloseReason>(&stored).unwrap(), reason, "{stored}");
        }
    }
}
