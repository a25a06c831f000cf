//! What `watch` reports for a given sequence of events, and when. The events are simulated, without
//! Ceph or a kernel.

use rbd_preflight::base::reading::{Failure, Origin, Reading};
use rbd_preflight::facts::krbd::{Mapping, messages};
use rbd_preflight::facts::pve::guest::RbdDriver;
use rbd_preflight::facts::pve::qemu::QemuFacts;
use rbd_preflight::rbd::blocklist::BlocklistEntry;
use rbd_preflight::rbd::findings::Code;
use rbd_preflight::rbd::lock::Watcher;
use rbd_preflight::rbd::spec::Spec;
use rbd_preflight::tools::watch::diagnose::Watch;
use rbd_preflight::tools::watch::diagnose::mail::MailRecord;
use rbd_preflight::tools::watch::diagnose::trouble::TroubleEvent;
use rbd_preflight::tools::watch::facts::{ClusterLook, NodeLook, RunningDisk, RunningGuests};
use rbd_preflight::tools::watch::mail_text::mail_text;
use rbd_preflight::tools::watch::persistent_connection::WatchersAnswer;
use rbd_preflight::tools::watch::report;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const FSID: &str = "c0c55799-7178-41aa-804e-6e900331f900";
const PLACE: &str = "Ceph as client.admin";
/// The node's kernel client.
const KERNEL: &str = "10.0.0.1:0/77";
/// The client of a QEMU on this node.
const QEMU: &str = "10.0.0.1:0/4000";
/// The Ceph client of `watch` itself.
const OWN: &str = "10.0.0.1:0/9";
const ELSEWHERE: &str = "10.0.0.2:0/5";

fn image(name: &str) -> Spec {
    Spec { pool: "rbd".into(), namespace: None, image: name.into() }
}

fn disk(vmid: u32, access: RbdDriver) -> RunningDisk {
    RunningDisk {
        vmid,
        key: "scsi0".into(),
        storage: "ceph".into(),
        cluster: PLACE.into(),
        image: image(&format!("vm-{vmid}-disk-0")),
        access,
        writes: true,
    }
}

fn mapping(id: u32, vmid: u32, address: &str) -> Mapping {
    serde_json::from_value(serde_json::json!({
        "id": id, "pool": "rbd", "namespace": null, "image": format!("vm-{vmid}-disk-0"),
        "snapshot": null,
        "fsid": FSID, "client_address": address, "client": 77, "read_only": false,
        "image_id": format!("id{vmid}"),
    }))
    .unwrap()
}

fn node(disks: &[RunningDisk], mappings: &[Mapping]) -> NodeLook {
    let guests = RunningGuests { disks: disks.to_vec(), ..RunningGuests::default() };
    NodeLook {
        guests: Reading::Known(guests),
        mappings: Reading::Known(Arc::new(mappings.to_vec())),
    }
}

fn entry(address: &str) -> BlocklistEntry {
    BlocklistEntry {
        address: address.into(),
        until: "2026-11-29T16:00:00".into(),
        range: address.ends_with("/24"),
    }
}

fn answer(blocklist: &[&str], watchers: &[(u32, &[&str])]) -> ClusterLook {
    let watcher = |address: &&str| Watcher { address: (*address).into(), client: 1, cookie: 1 };
    let watchers = watchers.iter().map(|(vmid, addresses)| {
        (
            image(&format!("vm-{vmid}-disk-0")),
            Reading::Known(addresses.iter().map(watcher).collect()),
        )
    });
    let answer = WatchersAnswer {
        fsid: FSID.into(),
        own: vec![OWN.into()],
        blocklist: Reading::Known(blocklist.iter().map(|address| entry(address)).collect()),
        watchers: watchers.collect(),
        silent_owners: BTreeMap::new(),
    };
    ClusterLook { cluster: PLACE.into(), answer: Reading::Known(answer) }
}

/// Returns the answer for guest 516's image, whose lock has an `owner` that does not watch it.
fn locked_by(owner: &str, blocklist: &[&str], watchers: &[&str]) -> ClusterLook {
    let mut look = answer(blocklist, &[(516, watchers)]);
    let Reading::Known(said) = &mut look.answer else { unreachable!() };
    said.silent_owners.insert(image("vm-516-disk-0"), owner.into());
    look
}

fn no_answer() -> ClusterLook {
    ClusterLook { cluster: PLACE.into(), answer: Reading::Unknown(Failure::errno("ask Ceph", 110)) }
}

/// A `Watch` with a simulated clock.
#[derive(Default)]
struct Play {
    watch: Watch,
    now: u64,
}

/// Formats events as `disk-dead 516` or `over disk-dead 516`.
fn told(events: Vec<TroubleEvent>) -> Vec<String> {
    let one = |event: TroubleEvent| {
        let over = if event.over { "over " } else { "" };
        let guests = event.trouble.guests.iter().map(|vmid| format!(" {vmid}")).collect::<String>();
        format!("{over}{}{guests}", event.trouble.code)
    };
    events.into_iter().map(one).collect()
}

impl Play {
    fn at(&mut self, now: u64) -> Duration {
        assert!(now >= self.now, "time goes forward");
        self.now = now;
        Duration::from_secs(1000 + now)
    }

    fn node(&mut self, now: u64, look: NodeLook) -> Vec<String> {
        let now = self.at(now);
        told(self.watch.node(now, look))
    }

    fn clusters(&mut self, now: u64, look: ClusterLook) -> Vec<String> {
        let now = self.at(now);
        told(self.watch.clusters(now, vec![look]))
    }

    fn lines(&mut self, now: u64, lines: &[&str]) -> Vec<String> {
        let now = self.at(now);
        let lines: Vec<_> = lines.iter().map(|line| messages::parse(line).unwrap()).collect();
        told(self.watch.lines(now, &lines))
    }

    /// Feeds in the status that QEMU reports for guest 516, or no answer if `status` is `None`.
    fn qemu(&mut self, now: u64, status: Option<&str>) -> Vec<TroubleEvent> {
        let facts = |status: &str| QemuFacts {
            status: status.into(),
            failed: BTreeMap::from([("scsi0".to_owned(), "failed".to_owned())]),
            ..QemuFacts::default()
        };
        let answer = status.map(facts).ok_or_else(|| Failure::new("ask QEMU", "no answer"));
        let now = self.at(now);
        self.watch.qemus(now, BTreeMap::from([(516, answer.into())]))
    }

    /// One healthy guest that runs on `/dev/rbd0`.
    fn krbd() -> Self {
        let mut play = Self::default();
        assert!(
            play.node(0, node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)]))
                .is_empty()
        );
        assert!(play.clusters(0, answer(&[], &[(516, &[KERNEL])])).is_empty());
        play
    }

    /// One healthy guest whose disk QEMU opens through librbd.
    fn librbd() -> Self {
        let mut play = Self::default();
        assert!(play.node(0, node(&[disk(516, RbdDriver::Librbd)], &[])).is_empty());
        assert!(play.clusters(0, answer(&[], &[(516, &[QEMU, ELSEWHERE])])).is_empty());
        play
    }

    fn asked(&self) -> Vec<String> {
        self.watch.asks(PLACE).into_iter().map(|ask| ask.image.image).collect()
    }
}

const DEAD: [&str; 3] = [
    "rbd: rbd0: encountered watch error: -107",
    "rbd: rbd0: failed to reregister watch: -108",
    "rbd: rbd0: write result -108",
];

#[test]
fn a_dead_kernel_client_is_told_with_every_guest_on_it_and_once() {
    let mut play = Play::default();
    let disks = [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Krbd)];
    let mappings =
        [mapping(0, 516, KERNEL), mapping(1, 517, KERNEL), mapping(2, 900, "10.0.0.1:0/78")];
    assert!(play.node(0, node(&disks, &mappings)).is_empty());
    assert!(play.clusters(0, answer(&[], &[])).is_empty());
    let expected = ["disk-dead 516", "disk-dead 517", "client-dead 516 517"];
    assert_eq!(play.clusters(30, answer(&[KERNEL], &[])), expected);
    assert!(play.clusters(60, answer(&[KERNEL], &[])).is_empty());
    assert!(play.node(60, node(&disks, &mappings)).is_empty());
    // The blocklist entry expires, but the disks stay dead.
    assert!(play.clusters(4000, answer(&[], &[])).is_empty());
    // One guest is shut down and started again, with a new client.
    let anew = [mapping(3, 516, "10.0.0.1:0/79"), mapping(1, 517, KERNEL)];
    assert_eq!(play.node(4010, node(&disks, &anew)), ["over disk-dead 516"]);
    assert_eq!(
        play.node(4020, node(&disks[..1], &anew[..1])),
        ["over disk-dead 517", "over client-dead 516 517"]
            .map(|text| text.replace("516 517", "517"))
    );
}

#[test]
fn a_dead_kernel_client_is_told_with_the_guests_that_the_hook_is_too_late_for() {
    let mut play = Play::default();
    let mut look = node(&[disk(515, RbdDriver::Krbd)], &[mapping(0, 515, KERNEL)]);
    let Reading::Known(guests) = &mut look.guests else { panic!() };
    guests.mapped_without_hook = [(516, "ceph".to_owned()), (601, "other".to_owned())].into();
    play.node(0, look);
    let now = play.at(30);
    let events = play.watch.clusters(now, vec![answer(&[KERNEL], &[])]);
    let dead = events.iter().find(|event| event.trouble.code == Code::ClientDead).unwrap();
    assert!(dead.trouble.seen.ends_with("may fail for guest 516, 601"), "{dead:?}");
    assert!(Code::ClientDead.alarm().remedy.contains("`rbd-preflight start VMID`"));
}

/// The kernel may eventually reuse an address for another client.
#[test]
fn a_client_that_nothing_uses_any_more_is_forgotten() {
    let mut play = Play::krbd();
    assert_eq!(play.clusters(30, answer(&[KERNEL], &[])), ["disk-dead 516", "client-dead 516"]);
    assert_eq!(play.node(40, node(&[], &[])).len(), 2);
    assert!(
        play.node(4000, node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)])).is_empty()
    );
}

#[test]
fn a_client_that_watches_and_is_not_on_the_list_lives() {
    let mut play = Play::krbd();
    assert_eq!(
        play.clusters(30, answer(&[KERNEL], &[(516, &[KERNEL])])),
        ["disk-dead 516", "client-dead 516"]
    );
    let expected = ["over disk-dead 516", "over client-dead 516"];
    assert_eq!(play.clusters(60, answer(&[], &[(516, &[KERNEL])])), expected);
}

#[test]
fn the_kernels_own_word_is_enough_and_holds_for_every_disk_of_the_client() {
    let mut play = Play::default();
    let disks = [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Krbd)];
    assert!(
        play.node(0, node(&disks, &[mapping(0, 516, KERNEL), mapping(1, 517, KERNEL)])).is_empty()
    );
    let expected = ["disk-dead 516", "disk-dead 517", "client-dead 516 517", "io-errors 516"];
    assert_eq!(play.lines(10, &DEAD), expected);
    assert!(play.lines(11, &DEAD).is_empty(), "it is told once");
    // The cluster only confirms it.
    assert!(play.clusters(12, answer(&[KERNEL], &[])).is_empty());
}

#[test]
fn failed_input_and_output_is_told_once_and_over_after_a_while() {
    let mut play = Play::krbd();
    assert_eq!(play.lines(10, &["rbd: rbd0: write result -5"]), ["io-errors 516"]);
    assert!(play.lines(200, &["rbd: rbd0: child read result -5"]).is_empty());
    assert!(play.clusters(499, answer(&[], &[])).is_empty());
    assert_eq!(play.clusters(501, answer(&[], &[])), ["over io-errors 516"]);
    // Log lines about an unmapped device, or about no device, affect no guest.
    assert!(play.lines(510, &["rbd: rbd7: write result -5", "libceph: osd3 down"]).is_empty());
}

#[test]
fn a_guest_that_pauses_is_told_at_once_with_the_cause_and_when_it_runs_on() {
    let mut play = Play::krbd();
    assert!(play.qemu(0, Some("running")).is_empty());
    assert_eq!(play.watch.hurry(), None);
    assert_eq!(play.lines(10, &["rbd: rbd0: write result -108"]).len(), 3);
    assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)), "QEMU is asked at once");
    let begun = play.qemu(12, Some("io-error"));
    let TroubleEvent { over: false, trouble } = &begun[0] else { panic!("{begun:?}") };
    assert_eq!(
        (begun.len(), trouble.code, trouble.disk.as_deref()),
        (1, Code::GuestPaused, Some("scsi0"))
    );
    assert!(
        trouble.seen.starts_with("requests have failed at scsi0: /dev/rbd0: client"),
        "{trouble:?}"
    );
    assert_eq!(play.watch.hurry(), None);
    // The pause is reported once, and a missing answer from QEMU does not resolve it.
    assert!(play.qemu(42, Some("io-error")).is_empty() && play.qemu(72, None).is_empty());
    assert_eq!(told(play.qemu(102, Some("running"))), ["over guest-paused 516"]);
    // A guest that keeps getting errors without pausing does not cause constant polling.
    assert!(play.lines(110, &["rbd: rbd0: write result -108"]).is_empty());
    assert_eq!(play.watch.hurry(), None);
    assert_eq!(told(play.qemu(112, Some("io-error"))), ["guest-paused 516"]);
    let ended = play.node(120, node(&[], &[]));
    assert!(ended.contains(&"over guest-paused 516".to_owned()), "{ended:?}");
}

#[test]
fn a_paused_guest_is_let_go_on_once_its_cluster_answers_and_ever_more_seldom() {
    let mut play = Play::krbd();
    play.qemu(0, Some("io-error"));
    play.clusters(10, no_answer());
    let resumes = |play: &mut Play, now| {
        let now = play.at(now);
        play.watch.resumes(now)
    };
    assert!(resumes(&mut play, 10).is_empty(), "its cluster is silent");
    play.clusters(20, answer(&[], &[(516, &[KERNEL])]));
    let tried: Vec<u64> =
        (20..1000).step_by(10).filter(|now| !resumes(&mut play, *now).is_empty()).collect();
    assert_eq!(tried, [20, 80, 200, 440, 920]);
    // The guest ran for hours, so this is a new fault and the backoff starts over.
    let tried: Vec<u64> =
        (9000..9100).step_by(10).filter(|now| !resumes(&mut play, *now).is_empty()).collect();
    assert_eq!(tried, [9000, 9060]);
    play.clusters(9200, answer(&[KERNEL], &[]));
    assert!(resumes(&mut play, 20000).is_empty(), "a dead disk needs another client");
}

#[test]
fn a_device_of_the_same_number_is_another_one_with_another_client() {
    let mut play = Play::krbd();
    assert_eq!(play.lines(10, &["rbd: rbd0: write result -5"]), ["io-errors 516"]);
    assert_eq!(
        play.node(20, node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, "10.0.0.1:0/79")])),
        ["over io-errors 516"]
    );
}

#[test]
fn a_watch_that_krbd_loses_and_takes_again_is_not_told() {
    let mut play = Play::krbd();
    assert!(play.lines(10, &["rbd: rbd0: encountered watch error: -107"]).is_empty());
    assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)), "it is looked at at once");
    assert_eq!(play.asked(), ["vm-516-disk-0"]);
    assert!(play.clusters(12, answer(&[], &[(516, &[])])).is_empty());
    assert!(play.watch.hurry().is_some());
    assert!(play.clusters(23, answer(&[], &[(516, &[KERNEL])])).is_empty());
    assert_eq!(play.watch.hurry(), None);
    assert!(play.clusters(200, answer(&[], &[(516, &[KERNEL])])).is_empty());
}

#[test]
fn a_watch_that_stays_lost_is_told_within_a_minute_and_its_end_too() {
    let mut play = Play::krbd();
    assert!(play.lines(10, &["rbd: rbd0: encountered watch error: -107"]).is_empty());
    let (mut now, mut heard) = (10, Vec::new());
    while heard.is_empty() {
        now += play.watch.hurry().unwrap().as_secs();
        assert!(now <= 60, "not within a minute");
        heard = play.clusters(now, answer(&[], &[(516, &[ELSEWHERE])]));
    }
    assert_eq!(heard, ["watch-lost 516"]);
    assert_eq!(play.watch.hurry(), None, "what is told is not hurried after");
    assert!(play.clusters(90, answer(&[], &[(516, &[])])).is_empty());
    assert_eq!(play.clusters(120, answer(&[], &[(516, &[KERNEL])])), ["over watch-lost 516"]);
}

/// vzdump resumes a guest that is paused after an I/O error.
#[test]
fn a_guest_that_writes_again_when_its_client_is_off_the_blocklist_is_told() {
    let mut play = Play::krbd();
    play.qemu(0, Some("running"));
    play.clusters(30, answer(&[KERNEL], &[(516, &[])]));
    assert_eq!(told(play.qemu(40, Some("io-error"))), ["guest-paused 516"]);
    assert!(
        play.clusters(4000, answer(&[], &[(516, &[])])).is_empty(),
        "it is paused and writes nothing"
    );
    assert_eq!(
        told(play.qemu(4010, Some("running"))),
        ["over guest-paused 516", "unlocked-writes 516"]
    );
    // The guest is restarted.
    let ended =
        play.node(4020, node(&[disk(516, RbdDriver::Krbd)], &[mapping(1, 516, "10.0.0.1:0/79")]));
    assert!(ended.contains(&"over unlocked-writes 516".to_owned()), "{ended:?}");
}

/// `rescue` maps the disk of a running guest again in this way.
#[test]
fn a_disk_that_is_mapped_anew_has_a_client_that_nobody_has_looked_for() {
    let mut play = Play::krbd();
    assert_eq!(play.clusters(30, answer(&[KERNEL], &[(516, &[])])).len(), 2);
    assert!(play.clusters(55, answer(&[KERNEL], &[(516, &[])])).is_empty());
    let anew = "10.0.0.1:0/79";
    let events = play.node(60, node(&[disk(516, RbdDriver::Krbd)], &[mapping(1, 516, anew)]));
    assert!(events.iter().all(|event| event.starts_with("over ")), "{events:?}");
    assert_eq!(play.clusters(60, answer(&[KERNEL], &[(516, &[anew])])), ["blocklist-entry"]);
    // The same, without an answer from the cluster in between.
    play.node(70, node(&[disk(516, RbdDriver::Krbd)], &[mapping(2, 516, "10.0.0.1:0/80")]));
    assert!(play.clusters(70, answer(&[KERNEL], &[(516, &[])])).is_empty());
}

/// QEMU may have a disk open without watching it: an image it has not read, or one it only reads.
#[test]
fn a_watch_that_qemu_was_never_seen_to_have_is_not_lost() {
    let mut play = Play::default();
    assert!(play.node(0, node(&[disk(516, RbdDriver::Librbd)], &[])).is_empty());
    for now in [0, 30, 60, 90] {
        assert!(play.clusters(now, answer(&[], &[(516, &[ELSEWHERE])])).is_empty());
    }
    assert_eq!(play.watch.hurry(), None);
}

#[test]
fn a_process_whose_client_is_on_the_blocklist_has_a_dead_disk() {
    let mut play = Play::librbd();
    assert!(
        play.clusters(30, answer(&[QEMU], &[])).is_empty(),
        "it may have another client by now"
    );
    assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)));
    assert_eq!(play.asked(), ["vm-516-disk-0"]);
    assert_eq!(play.clusters(32, answer(&[QEMU], &[(516, &[])])), ["disk-dead 516"]);
    assert!(
        play.clusters(4000, answer(&[], &[(516, &[])])).is_empty(),
        "it stays dead when the entry ends"
    );
    assert_eq!(
        play.clusters(4030, answer(&[], &[(516, &["10.0.0.1:0/4001"])])),
        ["over disk-dead 516"]
    );
}

/// QEMU crashed and was started again. The start broke the old lock, which blocklisted the old
/// client.
#[test]
fn a_process_that_was_started_again_has_a_living_disk() {
    let mut play = Play::librbd();
    let again = answer(&[QEMU], &[(516, &["10.0.0.1:0/4001"])]);
    let heard = play.clusters(30, again.clone());
    assert_eq!(heard, ["blocklist-entry"]);
    assert!(play.clusters(60, again).is_empty());
}

#[test]
fn entries_for_this_node_are_told_together_and_those_of_others_and_of_daemons_are_not() {
    let mut play = Play::librbd();
    let list =
        ["10.0.0.1:0/11", "10.0.0.1:0/12", "10.0.0.1:6800/13", "10.0.0.2:0/14", "10.0.1.0:0/24"];
    let now = play.at(30);
    let events = play.watch.clusters(now, vec![answer(&list, &[])]);
    assert_eq!(events.len(), 1);
    assert_eq!(events[0].trouble.client.as_deref(), Some("10.0.0.1:0/11, 10.0.0.1:0/12"));
    assert_eq!(play.clusters(60, answer(&list[1..], &[])), ["over blocklist-entry"]);
}

/// Without a running guest, the watcher no longer reads the cluster's blocklist.
#[test]
fn entries_are_not_said_to_be_gone_when_the_last_guest_stops() {
    let mut play = Play::librbd();
    assert_eq!(play.clusters(30, answer(&["10.0.0.1:0/11"], &[])), ["blocklist-entry"]);
    let now = play.at(60);
    let lines = Vec::from_iter(play.watch.node(now, node(&[], &[])).iter().map(report::line));
    assert!(lines.len() == 1 && lines[0].contains("or no guest that runs here"), "{lines:?}");
}

#[test]
fn an_entry_for_the_whole_node_is_told_with_every_guest() {
    for entry in ["10.0.0.1:0/0", "10.0.0.0:0/24"] {
        let mut play = Play::krbd();
        assert_eq!(
            play.clusters(30, answer(&[entry], &[])),
            ["disk-dead 516", "client-dead 516", "node-fenced 516"],
            "{entry}"
        );
        assert_eq!(play.clusters(60, answer(&[], &[])), ["over node-fenced 516"]);
    }
}

#[test]
fn a_silent_cluster_is_told_once_with_its_guests_and_changes_nothing_else() {
    let mut play = Play::krbd();
    assert!(play.clusters(30, no_answer()).is_empty(), "monitors may be electing a leader");
    assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)));
    assert_eq!(play.clusters(42, no_answer()), ["cluster-silent 516"]);
    assert_eq!(play.watch.hurry(), None);
    for now in [80, 120, 4000] {
        assert!(play.clusters(now, no_answer()).is_empty());
    }
    assert_eq!(play.clusters(4030, answer(&[], &[(516, &[KERNEL])])), ["over cluster-silent 516"]);
}

#[test]
fn a_fault_of_ones_own_is_not_told_as_one_of_the_cluster() {
    let mut play = Play::krbd();
    for failure in [
        Failure::new("load librados.so.2", "no such file").on(Origin::Library),
        Failure::errno("osd blocklist ls", 13),
    ] {
        let look = ClusterLook { cluster: PLACE.into(), answer: Reading::Unknown(failure) };
        assert_eq!(play.clusters(play.now + 30, look), ["cannot-look 516"]);
        assert_eq!(play.clusters(play.now + 30, answer(&[], &[])), ["over cannot-look 516"]);
    }
}

#[test]
fn what_cannot_be_read_is_as_it_was() {
    let mut play = Play::krbd();
    assert_eq!(play.lines(10, &DEAD).len(), 3);
    let failure = || Failure::errno("list /etc/pve/nodes", 2);
    let gone =
        NodeLook { guests: Reading::Unknown(failure()), mappings: Reading::Unknown(failure()) };
    assert_eq!(play.node(20, gone.clone()), ["pve-unreadable", "cannot-look"]);
    assert!(play.node(50, gone).is_empty(), "it is told once");
    assert!(play.clusters(51, no_answer()).is_empty());
    let back = node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)]);
    assert_eq!(play.node(60, back), ["over pve-unreadable", "over cannot-look"]);
    // If it is unknown whether the guest is running, it is assumed to be still running.
    let unsure = RunningGuests { unsure: [516].into(), ..RunningGuests::default() };
    let look = NodeLook {
        guests: Reading::Known(unsure),
        mappings: Reading::Known(Arc::new(vec![mapping(0, 516, KERNEL)])),
    };
    assert!(play.node(70, look).is_empty());
    assert_eq!(
        play.node(80, node(&[], &[])),
        ["over disk-dead 516", "over client-dead 516", "over io-errors 516"]
    );
}

#[test]
fn a_disk_whose_storage_is_gone_from_the_configuration_is_as_it_was() {
    let mut play = Play::krbd();
    assert_eq!(play.lines(10, &DEAD).len(), 3);
    assert_eq!(told(play.qemu(12, Some("io-error"))), ["guest-paused 516"]);
    let mappings = Reading::Known(Arc::new(vec![mapping(0, 516, KERNEL)]));
    let gone =
        RunningGuests { unread: [(516, "scsi0".to_owned())].into(), ..RunningGuests::default() };
    assert!(play.node(30, NodeLook { guests: Reading::Known(gone), mappings }).is_empty());
    assert_eq!(play.node(60, node(&[], &[])).len(), 4);
}

#[test]
fn a_storage_that_is_off_is_not_told_of() {
    let mut play = Play::default();
    let guests = RunningGuests { off: [image("vm-516-disk-0")].into(), ..RunningGuests::default() };
    let look = NodeLook {
        guests: Reading::Known(guests),
        mappings: Reading::Known(Arc::new(vec![mapping(0, 516, KERNEL)])),
    };
    assert!(play.node(0, look).is_empty());
    assert!(play.lines(10, &DEAD).is_empty());
    assert!(play.asked().is_empty());
}

#[test]
fn a_guest_in_mode_report_is_watched_like_any_other() {
    let mut play = Play::default();
    let mut look = node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)]);
    let Reading::Known(guests) = &mut look.guests else { unreachable!() };
    guests.report_only.insert(516);
    assert!(play.node(0, look).is_empty());
    assert_eq!(play.lines(10, &DEAD), Play::krbd().lines(10, &DEAD));
    let dead = play.watch.standing().find(|trouble| trouble.guests.contains(&516)).unwrap();
    assert!(dead.seen.ends_with("the hook would not act for guest 516 (`mode: report`)"));
}

#[test]
fn a_kernel_log_that_cannot_be_read_is_told_once() {
    let mut play = Play::krbd();
    let now = play.at(10);
    let failure = Failure::errno("follow /dev/kmsg", 1);
    assert_eq!(told(play.watch.kernel_log(now, Some(failure.clone()))), ["cannot-look"]);
    assert!(play.watch.kernel_log(now, Some(failure)).is_empty());
    assert_eq!(told(play.watch.kernel_log(now, None)), ["over cannot-look"]);
}

#[test]
fn few_images_are_asked_for_at_a_time_and_all_get_their_turn() {
    let mut play = Play::default();
    let disks: Vec<RunningDisk> = (1000..1100).map(|vmid| disk(vmid, RbdDriver::Librbd)).collect();
    play.node(0, node(&disks, &[]));
    let (mut seen, mut most) = (BTreeSet::new(), 0);
    for look in 0..120 {
        let asked: Vec<String> = play.asked();
        most = most.max(asked.len());
        let watchers = asked.iter().map(|name| {
            (
                image(name),
                Reading::Known(vec![Watcher { address: QEMU.into(), client: 1, cookie: 1 }]),
            )
        });
        let ClusterLook { cluster, answer: Reading::Known(said) } = answer(&[], &[]) else {
            unreachable!()
        };
        let look_at = ClusterLook {
            cluster,
            answer: Reading::Known(WatchersAnswer { watchers: watchers.collect(), ..said }),
        };
        assert!(play.clusters(look * 30, look_at).is_empty());
        if look > 5 {
            assert_eq!(asked.len(), 1, "without a reason only one, in turn");
            seen.extend(asked);
        }
    }
    assert!(most <= 33, "{most} at once");
    assert_eq!(seen.len(), 100, "every image has had its turn");
}

#[test]
fn an_image_that_cannot_be_read_is_not_asked_for_without_a_pause() {
    let mut play = Play::default();
    play.node(0, node(&[disk(516, RbdDriver::Librbd)], &[]));
    let ClusterLook { cluster, answer: Reading::Known(said) } = answer(&[], &[]) else {
        unreachable!()
    };
    let unread = (image("vm-516-disk-0"), Reading::Unknown(Failure::errno("open", 2)));
    let look = ClusterLook {
        cluster,
        answer: Reading::Known(WatchersAnswer { watchers: vec![unread], ..said }),
    };
    assert!(play.clusters(0, look).is_empty());
    assert_eq!(play.watch.hurry(), None);
}

/// Returns a cluster answer in which the guest's disk is either dead or healthy.
fn standing(is_dead: bool) -> ClusterLook {
    answer(if is_dead { &[KERNEL] } else { &[] }, &[(516, &[KERNEL])])
}

impl Play {
    /// Returns the contents of the mail that is due at `now`, if any, in the format of [`told`].
    fn mail(&mut self, now: u64) -> Option<Vec<String>> {
        self.at(now);
        self.watch.note_for_mail(1_000_000 + now);
        let event = |record: &MailRecord| TroubleEvent {
            over: record.over.is_some(),
            trouble: record.trouble.clone(),
        };
        let write = |news: &[MailRecord]| told(news.iter().map(event).collect()).join(", ");
        let mail = self.watch.mails.next(1_000_000 + now, write).map(str::to_owned)?;
        self.watch.mails.sent();
        Some(mail.split(", ").map(str::to_owned).collect())
    }

    /// Restarts the watcher within the same boot. Its saved state goes through JSON, as in its
    /// file.
    fn restart(&mut self) {
        let kept = serde_json::to_string(&self.watch.keep("boot")).unwrap();
        self.watch = Watch::default();
        self.watch.recall(serde_json::from_str(&kept).unwrap(), "boot");
    }
}

#[test]
fn troubles_that_begin_together_are_one_mail_and_their_end_is_another() {
    let mut play = Play::default();
    let disks = [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Krbd)];
    play.node(0, node(&disks, &[mapping(0, 516, KERNEL), mapping(1, 517, KERNEL)]));
    play.clusters(0, answer(&["10.0.0.1:0/11"], &[]));
    assert_eq!(play.mail(20), None, "a notice asks for nothing");
    // The kernel logs an error first, and the cluster shows the fence five seconds later.
    play.lines(30, &["rbd: rbd0: write result -5"]);
    assert_eq!(play.mail(30), None);
    play.clusters(35, answer(&[KERNEL], &[]));
    assert_eq!((play.mail(35), play.mail(89)), (None, None));
    assert_eq!(play.mail(90).unwrap(), ["disk-dead 516", "disk-dead 517"]);
    for now in [91, 400, 4000] {
        assert_eq!(play.mail(now), None, "{now}");
    }
    play.node(5000, node(&[], &[]));
    assert_eq!((play.mail(5000), play.mail(5059)), (None, None));
    assert_eq!(play.mail(5060).unwrap().len(), 2);
    assert_eq!(play.mail(9000), None);
}

/// Simulates polling guest 516 as `watch` does: every 30 s, and whenever a mail is due. The guest
/// is paused during `pauses`, given as start and end in seconds. Returns the mails with their
/// times.
fn mails_of(pauses: &[(u64, u64)], until: u64) -> Vec<(u64, String)> {
    let (mut play, mut mails, mut now) = (Play::krbd(), Vec::new(), 0);
    while now <= until {
        let is_paused = pauses.iter().any(|(from, to)| (*from..*to).contains(&now));
        play.qemu(now, Some(if is_paused { "io-error" } else { "running" }));
        mails.extend(play.mail(now).map(|mail| (now, mail.join(", "))));
        let due =
            play.watch.mails.wait(1_000_000 + now).map_or(30, |wait| wait.as_secs().clamp(1, 30));
        now += due;
    }
    mails
}

/// The guest is fenced every ten minutes and rescued in between, after various delays.
#[test]
fn each_of_five_pauses_in_an_hour_is_mailed() {
    for stands in [90, 150, 300, 540, 570] {
        let pauses: Vec<_> = (0..5).map(|fence| (fence * 600, fence * 600 + stands)).collect();
        let mails = mails_of(&pauses, 7200);
        let begun: Vec<u64> = mails
            .iter()
            .filter(|(_, mail)| mail == "guest-paused 516")
            .map(|(at, _)| *at)
            .collect();
        assert_eq!(begun.len(), 5, "each stands for {stands} s: {mails:?}");
        let in_time = |(mailed, (from, _)): (&u64, &(u64, u64))| mailed - from <= 90;
        assert!(begun.iter().zip(&pauses).all(in_time), "{mails:?}");
        assert_eq!(mails.last().unwrap().1, "over guest-paused 516");
        assert!(mails.len() <= 10, "{mails:?}");
    }
}

#[test]
fn a_pause_that_ends_by_itself_within_a_minute_is_not_mailed() {
    for lasts in [1, 30, 59] {
        let pauses: Vec<_> = (0..5).map(|pause| (pause * 600, pause * 600 + lasts)).collect();
        assert_eq!(mails_of(&pauses, 7200), [], "{lasts} s");
    }
    assert_eq!(mails_of(&[(300, 100_000)], 80_000), [(360, "guest-paused 516".to_owned())]);
}

#[test]
fn a_guest_that_was_rescued_and_paused_again_between_two_looks_is_mailed_again() {
    let mut play = Play::krbd();
    let paused = |play: &mut Play, now, succeeded| {
        let facts = QemuFacts {
            status: "io-error".into(),
            succeeded: Some(succeeded),
            ..QemuFacts::default()
        };
        let now = play.at(now);
        told(play.watch.qemus(now, BTreeMap::from([(516, Reading::Known(facts))])))
    };
    assert!(paused(&mut play, 0, 7).is_empty() && play.mail(0).is_none());
    assert_eq!(paused(&mut play, 2, 7), ["guest-paused 516"]);
    assert!(paused(&mut play, 60, 7).is_empty());
    assert_eq!(play.mail(60).unwrap(), ["guest-paused 516"]);
    assert_eq!(paused(&mut play, 90, 8), ["over guest-paused 516"]);
    assert_eq!(play.mail(90), None);
    assert_eq!(paused(&mut play, 92, 8), ["guest-paused 516"]);
    assert_eq!(play.mail(149), None);
    assert!(paused(&mut play, 150, 8).is_empty());
    assert_eq!(play.mail(150).unwrap(), ["guest-paused 516"]);
    assert_eq!(play.mail(9000), None);
}

/// A script resumes the guest every half minute, but its disk is still dead.
#[test]
fn a_guest_that_pauses_again_and_again_is_mailed_once() {
    let pauses: Vec<_> = (0..1000).map(|pause| (pause * 40, pause * 40 + 35)).collect();
    let mails = mails_of(&pauses, 39_000);
    assert_eq!(mails.iter().filter(|(_, mail)| mail == "guest-paused 516").count(), 1, "{mails:?}");
}

#[test]
fn a_cluster_that_comes_and_goes_is_mailed_once_and_its_end_too() {
    for minutes in [2, 4, 9] {
        let (mut play, mut mails) = (Play::krbd(), Vec::new());
        for half in 0..2 * 24 * 60 {
            let is_silent = half / 2 < 12 * 60 && half / 2 / minutes % 2 == 0;
            play.clusters(30 * half, if is_silent { no_answer() } else { standing(false) });
            mails.extend(play.mail(30 * half));
        }
        let expected = [["cluster-silent 516"], ["over cluster-silent 516"]];
        assert_eq!(mails, expected, "every {minutes} minutes");
    }
}

#[test]
fn what_is_fenced_while_a_mail_is_written_is_in_the_next_one_a_minute_later() {
    let mut play = Play::default();
    let disks =
        [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Krbd), disk(518, RbdDriver::Krbd)];
    let clients = [KERNEL, "10.0.0.1:0/78", "10.0.0.1:0/79"];
    let mappings =
        [mapping(0, 516, clients[0]), mapping(1, 517, clients[1]), mapping(2, 518, clients[2])];
    play.node(0, node(&disks, &mappings));
    play.clusters(0, answer(&clients[..1], &[]));
    assert_eq!(play.mail(0), None);
    play.clusters(30, answer(&clients[..2], &[]));
    assert_eq!(play.mail(30), None);
    play.clusters(55, answer(&clients, &[]));
    assert_eq!(play.mail(60).unwrap(), ["disk-dead 516", "disk-dead 517"]);
    assert_eq!(play.mail(119), None);
    assert_eq!(play.mail(120).unwrap(), ["disk-dead 518"]);
}

#[test]
fn a_fence_is_reported_although_its_client_was_never_seen() {
    const NEW_QEMU: &str = "10.0.0.1:0/4001";
    let mut never_seen = Play::default();
    never_seen.node(0, node(&[disk(516, RbdDriver::Librbd)], &[]));
    for mut play in [never_seen, Play::librbd()] {
        let fenced = || locked_by(NEW_QEMU, &[NEW_QEMU], &[]);
        assert!(play.clusters(30, fenced()).is_empty());
        assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)));
        assert_eq!(play.clusters(32, fenced()), ["disk-dead 516"]);
        assert_eq!(play.watch.hurry(), Some(Duration::from_secs(11)));
        // The client stays dead after its entry has expired.
        assert!(play.clusters(4000, locked_by(NEW_QEMU, &[], &[])).is_empty());
    }
}

#[test]
fn a_starting_guest_is_not_taken_for_the_fenced_owner_of_its_lock() {
    let mut play = Play::default();
    play.node(0, node(&[disk(516, RbdDriver::Librbd)], &[]));
    assert!(play.clusters(0, locked_by(ELSEWHERE, &[ELSEWHERE], &[])).is_empty());
    for now in [2, 32] {
        assert!(play.clusters(now, locked_by(ELSEWHERE, &[ELSEWHERE], &[QEMU])).is_empty());
    }
    assert_eq!(play.watch.hurry(), None);
}

#[test]
fn the_mail_for_a_paused_guest_names_the_client_of_its_failed_disk_and_warns_of_backups() {
    const OTHER: &str = "10.0.0.1:0/4001";
    let other = RunningDisk { vmid: 516, key: "scsi1".into(), ..disk(517, RbdDriver::Librbd) };
    let mut play = Play::default();
    play.node(0, node(&[disk(516, RbdDriver::Librbd), other], &[]));
    play.clusters(0, answer(&[], &[(516, &[QEMU]), (517, &[OTHER])]));
    play.clusters(30, answer(&[QEMU, OTHER], &[(516, &[]), (517, &[])]));
    play.qemu(30, Some("io-error"));
    play.watch.note_for_mail(1_000_030);
    let mail = Vec::from_iter(mailed_text(&mut play, 100).split_whitespace()).join(" ");
    assert!(mail.contains("scsi0") && mail.contains(QEMU) && !mail.contains(OTHER), "{mail}");
    assert!(mail.contains("when a backup ends, Proxmox VE powers off"), "{mail}");
}

/// With several disks on the node, it is not this image's turn when the blocklist is read.
#[test]
fn the_first_line_about_a_pause_names_a_client_that_is_on_the_blocklist() {
    let mut play = Play::librbd();
    play.clusters(30, answer(&[QEMU], &[]));
    let begun = play.qemu(30, Some("io-error"));
    assert!(begun[0].trouble.seen.contains(QEMU), "{begun:?}");
}

/// The client is fenced after the cluster was asked, and before QEMU is.
#[test]
fn a_pause_without_a_cause_waits_for_one_recheck() {
    for (mut play, client) in [(Play::krbd(), KERNEL), (Play::librbd(), QEMU)] {
        assert_eq!(play.qemu(30, Some("io-error")), []);
        assert_eq!(play.watch.hurry(), Some(Duration::from_secs(2)));
        let now = play.at(32);
        let events = play.watch.clusters(now, vec![answer(&[client], &[])]);
        let paused = events.iter().find(|event| event.trouble.code == Code::GuestPaused);
        assert!(paused.unwrap().trouble.seen.contains(client), "{events:?}");
        assert_eq!(play.qemu(32, Some("io-error")), []);
    }
}

#[test]
fn a_pause_is_reported_after_the_recheck_whatever_that_finds() {
    for (status, expected) in [
        (Some("io-error"), &["guest-paused 516"][..]),
        (None, &["guest-paused 516"]),
        (Some("running"), &["guest-paused 516", "over guest-paused 516"]),
    ] {
        let mut play = Play::librbd();
        play.qemu(30, Some("io-error"));
        assert_eq!(told(play.qemu(32, status)), expected);
        assert_eq!(play.watch.hurry(), None);
    }
    // A recheck would take as long as the timeout.
    let mut play = Play::librbd();
    play.clusters(30, no_answer());
    assert_eq!(told(play.qemu(30, Some("io-error"))), ["guest-paused 516"]);
}

#[test]
fn the_recheck_finds_a_fenced_client_that_was_never_seen_watching() {
    const NEW_QEMU: &str = "10.0.0.1:0/4002";
    let mut play = Play::default();
    play.node(0, node(&[515, 516].map(|vmid| disk(vmid, RbdDriver::Librbd)), &[]));
    play.clusters(0, answer(&[], &[(515, &[OWN]), (516, &[QEMU])]));
    play.qemu(30, Some("io-error"));
    assert_eq!(play.watch.asks(PLACE)[0].image, image("vm-516-disk-0"));
    let now = play.at(32);
    let begun = play.watch.clusters(now, vec![locked_by(NEW_QEMU, &[NEW_QEMU], &[])]);
    assert!(begun[0].trouble.seen.contains(NEW_QEMU), "{begun:?}");
}

#[test]
fn the_alarm_for_a_lost_watch_advises_waiting_before_a_restart() {
    let mut play = Play::librbd();
    play.clusters(30, locked_by(QEMU, &[], &[]));
    let now = play.at(52);
    let line = report::line(&play.watch.clusters(now, vec![locked_by(QEMU, &[], &[])])[0]);
    let (before, _) = line.split_once("shut it down").unwrap();
    assert!(before.contains("wait until Ceph has been reachable for five minutes"), "{line}");
}

/// Returns the text of the mail about guest 516 that is due at `now`.
fn mailed_text(play: &mut Play, now: u64) -> String {
    play.watch.note_for_mail(1_000_000 + now);
    let mail = play
        .watch
        .mails
        .next(1_000_000 + now, |news| mail_text("pve1", "root", news, None))
        .unwrap()
        .to_owned();
    play.watch.mails.sent();
    mail
}

#[test]
fn a_mail_knows_a_cause_that_is_seen_after_the_pause_or_has_ended_since() {
    // Even the recheck does not show the cause.
    let mut play = Play::librbd();
    play.qemu(28, Some("io-error"));
    let begun = play.qemu(30, Some("io-error"));
    assert!(begun[0].trouble.seen.ends_with("the cause is not known"), "{begun:?}");
    play.watch.note_for_mail(1_000_030);
    play.clusters(60, answer(&[QEMU], &[]));
    play.clusters(62, answer(&[QEMU], &[(516, &[])]));
    let mail = mailed_text(&mut play, 90);
    assert!(mail.contains("scsi0: QEMU's client 10.0.0.1:0/4000,"), "{mail}");

    // The cluster was silent for so long that a request failed.
    for (silent_until, asked) in [(60, 30), (30, 60)] {
        let mut play = Play::krbd();
        play.clusters(10, no_answer());
        play.clusters(20, no_answer());
        let mut looks = [(silent_until, true), (asked, false)];
        looks.sort_unstable();
        for (now, is_answer) in looks {
            if is_answer {
                play.clusters(now, standing(false));
            } else {
                play.qemu(now, Some("io-error"));
            }
            play.watch.note_for_mail(1_000_000 + now);
        }
        play.restart();
        play.node(100, node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)]));
        play.clusters(100, standing(false));
        play.qemu(100, Some("io-error"));
        let mail = mailed_text(&mut play, 150);
        assert!(mail.contains("guest is paused") && mail.contains("ask Ceph:"), "{mail}");
    }
}

/// The monitors respond, but reads and writes hang.
#[test]
fn osds_that_do_not_answer_are_a_silent_cluster() {
    let mut play = Play::krbd();
    let silent = || {
        let ClusterLook { cluster, answer: Reading::Known(said) } = answer(&[], &[]) else {
            unreachable!()
        };
        let unread =
            (image("vm-516-disk-0"), Reading::Unknown(Failure::errno("open vm-516-disk-0", 110)));
        ClusterLook {
            cluster,
            answer: Reading::Known(WatchersAnswer { watchers: vec![unread], ..said }),
        }
    };
    assert!(play.clusters(30, silent()).is_empty(), "an OSD may be starting");
    assert_eq!(play.clusters(42, silent()), ["cluster-silent 516"]);
    assert_eq!(play.clusters(60, standing(false)), ["over cluster-silent 516"]);
}

/// Returns the same answer as if it came through another connection to the cluster.
fn by(place: &str, look: ClusterLook) -> ClusterLook {
    ClusterLook { cluster: place.into(), ..look }
}

/// The storage gets a different user or different monitors, or is unreadable for a while.
#[test]
fn a_storage_that_is_reached_in_another_way_is_as_it_was() {
    const OTHER: &str = "Ceph as client.vms";
    let list = ["10.0.0.1:0/11", QEMU];
    let disks = |place: &str| {
        node(&[RunningDisk { cluster: place.into(), ..disk(516, RbdDriver::Librbd) }], &[])
    };
    let unreadable = || {
        let failure = Failure::errno("look for a keyring", 40).on(Origin::Own);
        ClusterLook { cluster: "the storage ceph".into(), answer: Reading::Unknown(failure) }
    };
    let mut play = Play::librbd();
    assert_eq!(
        play.clusters(30, answer(&list, &[(516, &[])])),
        ["disk-dead 516", "blocklist-entry"]
    );
    assert_eq!((play.mail(30), play.mail(90).unwrap()), (None, vec!["disk-dead 516".to_owned()]));
    let nothing: [String; 0] = [];
    assert_eq!(play.node(100, disks(OTHER)), nothing);
    assert_eq!(play.clusters(100, by(OTHER, no_answer())), nothing);
    assert_eq!(play.clusters(102, by(OTHER, no_answer())), ["cluster-silent 516"]);
    assert_eq!(
        play.clusters(130, by(OTHER, answer(&list, &[(516, &[])]))),
        ["over cluster-silent 516"]
    );
    // Each monitor formats an entry's expiry in its own local time.
    let ClusterLook { cluster, answer: Reading::Known(mut said) } = answer(&list, &[]) else {
        unreachable!()
    };
    said.blocklist = Reading::Known(
        list.map(|address| BlocklistEntry {
            until: "2026-11-29T17:00:00+0100".into(),
            ..entry(address)
        })
        .into(),
    );
    assert_eq!(
        play.clusters(150, by(OTHER, ClusterLook { cluster, answer: Reading::Known(said) })),
        nothing
    );
    assert_eq!(play.node(160, disks("the storage ceph")), nothing);
    assert_eq!(play.clusters(160, unreadable()), ["cannot-look 516"]);
    assert_eq!(play.node(190, disks(PLACE)), nothing);
    assert_eq!(play.clusters(190, answer(&list, &[(516, &[])])), ["over cannot-look 516"]);
    // The same applies after a restart, when the saved state has only the old connection.
    play.restart();
    assert_eq!(play.node(200, disks(OTHER)), nothing);
    let look = by(OTHER, answer(&list[..1], &[(516, &[])]));
    assert_eq!(play.clusters(200, look), ["disk-dead 516", "blocklist-entry"]);
    for now in [200, 300, 1000, 5000] {
        assert_eq!(play.mail(now), None);
    }
    // The storage now points to another cluster.
    let ClusterLook { answer: Reading::Known(said), .. } = answer(&[], &[]) else { unreachable!() };
    let other = WatchersAnswer { fsid: "0d3b3e5c-4c1f-4f53-8d3b-0a2f3ce0f7a1".into(), ..said };
    let look = ClusterLook { cluster: OTHER.into(), answer: Reading::Known(other) };
    assert_eq!(play.clusters(5000, look), ["over disk-dead 516", "over blocklist-entry"]);
}

#[test]
fn a_watcher_that_is_started_again_mails_nothing_again_and_takes_nothing_unknown_for_over() {
    let mut play = Play::librbd();
    play.clusters(30, answer(&[QEMU], &[(516, &[])]));
    assert_eq!((play.mail(30), play.mail(90)), (None, Some(vec!["disk-dead 516".to_owned()])));
    play.restart();
    // The entry has ended meanwhile, and the cluster is silent at first.
    let running = || node(&[disk(516, RbdDriver::Librbd)], &[]);
    play.node(4000, running());
    for now in [4000, 4700, 5400] {
        play.clusters(now, no_answer());
        assert_eq!(
            play.mail(now).unwrap_or_default().iter().find(|told| told.contains("disk-dead")),
            None
        );
    }
    assert_eq!(
        play.clusters(6000, answer(&[], &[(516, &[])])),
        ["over cluster-silent 516", "disk-dead 516"]
    );
    assert_eq!(
        (play.mail(6000), play.mail(6600)),
        (None, Some(vec!["over cluster-silent 516".to_owned()]))
    );
    play.restart();
    play.node(7000, running());
    play.clusters(7000, answer(&[], &[(516, &["10.0.0.1:0/4001"])]));
    assert_eq!(
        (play.mail(7000), play.mail(7060).unwrap()),
        (None, vec!["over disk-dead 516".to_owned()])
    );
}

/// The guest's QEMU does not answer the first poll after the watcher restarts.
#[test]
fn a_paused_guest_is_paused_for_the_next_run_until_its_qemu_says_otherwise() {
    let mut play = Play::krbd();
    play.qemu(10, Some("io-error"));
    assert_eq!(
        (play.mail(10), play.mail(70).unwrap()),
        (None, vec!["guest-paused 516".to_owned()])
    );
    play.restart();
    play.node(100, node(&[disk(516, RbdDriver::Krbd)], &[mapping(0, 516, KERNEL)]));
    play.clusters(100, standing(false));
    assert_eq!(told(play.qemu(100, None)), ["guest-paused 516"]);
    assert_eq!((play.mail(100), play.mail(1000)), (None, None));
    assert_eq!(told(play.qemu(1000, Some("running"))), ["over guest-paused 516"]);
    assert_eq!(
        (play.mail(1000), play.mail(1060).unwrap()),
        (None, vec!["over guest-paused 516".to_owned()])
    );
}

#[test]
fn a_clock_that_is_set_back_holds_up_no_mail() {
    let mut play = Play::krbd();
    play.qemu(0, Some("io-error"));
    play.watch.note_for_mail(9_000_000);
    assert_eq!((play.mail(0), play.mail(60).unwrap()), (None, vec!["guest-paused 516".to_owned()]));
}

#[test]
fn a_mail_that_could_not_be_handed_over_is_tried_again_and_told_once() {
    let mut play = Play::krbd();
    play.clusters(0, standing(true));
    let mut handed = Vec::new();
    play.watch.note_for_mail(1_000_000);
    for now in 1_000_000..1_000_700 {
        if let Some(mail) = play.watch.mails.next(now, |news| format!("{} at {now}", news.len())) {
            handed.push((mail.to_owned(), now - 1_000_000, play.watch.mails.failed()));
        }
    }
    let once = "1 at 1000060".to_owned();
    assert_eq!(handed, [(once.clone(), 60, true), (once.clone(), 360, false), (once, 660, false)]);
}

#[test]
fn a_mail_says_what_happened_to_which_guests_and_what_to_do() {
    let mut play = Play::default();
    let disks = [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Krbd)];
    play.node(0, node(&disks, &[mapping(0, 516, KERNEL), mapping(1, 517, KERNEL)]));
    play.clusters(30, answer(&[KERNEL], &[]));
    play.watch.note_for_mail(1_795_410_000);
    let mail =
        play.watch.mails.next(1_795_410_060, |news| mail_text("pve1", "root", news, None)).unwrap();
    assert_eq!(mail, include_str!("../fixtures/watch.mail"));
    assert!(mail.lines().all(|line| line.len() <= 80));
}

/// docs/monitoring.md shows this mail as an example.
#[test]
fn the_mail_of_a_paused_guest_is_that_of_the_docs() {
    let mut play = Play::librbd();
    play.clusters(30, answer(&[QEMU], &[(516, &[])]));
    play.qemu(30, Some("io-error"));
    play.watch.note_for_mail(1_795_410_000);
    let mail =
        play.watch.mails.next(1_795_410_060, |news| mail_text("pve1", "root", news, None)).unwrap();
    let (headers, body) = mail.split_once("\n\n").unwrap();
    let subject = headers.lines().find(|line| line.starts_with("Subject: ")).unwrap();
    let shown =
        format!("```\n{subject}\n\n{}\n```\n", body.split_once("\n-- ").unwrap().0.trim_end());
    assert!(
        include_str!("../../docs/monitoring.md").contains(&shown),
        "docs/monitoring.md lacks:\n{shown}"
    );
}

/// The advice for the paused guest also covers its dead disk.
#[test]
fn a_paused_guest_is_one_piece_of_news() {
    let mut play = Play::krbd();
    play.lines(10, &DEAD);
    play.watch.note_for_mail(5000);
    play.qemu(12, Some("io-error"));
    play.watch.note_for_mail(5002);
    let mail = play.watch.mails.next(5060, |news| mail_text("pve1", "root", news, None)).unwrap();
    assert!(
        mail.contains("Subject: pve1: guest is paused after an I/O error (guest 516)\n"),
        "{mail}"
    );
}

/// Every release must be able to read the state saved by earlier ones.
#[test]
fn what_an_earlier_watcher_has_kept_is_understood() {
    let kept = include_str!("../fixtures/watch.json");
    let recalled = || serde_json::from_str(kept).unwrap();
    let mut play = Play::default();
    play.watch.recall(recalled(), "boot");
    let disks = [disk(516, RbdDriver::Krbd), disk(517, RbdDriver::Librbd)];
    assert_eq!(
        play.node(0, node(&disks, &[mapping(0, 516, KERNEL)])),
        ["disk-dead 516", "client-dead 516"]
    );
    assert_eq!(play.clusters(0, answer(&[], &[(517, &[])])), ["disk-dead 517"]);
    assert_eq!((play.mail(0), play.mail(600)), (None, Some(vec!["disk-dead 517".to_owned()])));
    play.node(700, node(&[], &[]));
    let over = ["over disk-dead 516", "over disk-dead 517"].map(str::to_owned).to_vec();
    assert_eq!((play.mail(700), play.mail(760)), (None, Some(over)));
    // A saved record of a problem whose resolution was already mailed, and that was kept for a day.
    let (stands, was_over) = (
        r#""over":null,"mailed":true,"again":false"#,
        r#""over":999950,"mailed":false,"again":true"#,
    );
    assert!(kept.contains(stands));
    let mut later = Play::default();
    later.watch.recall(serde_json::from_str(&kept.replace(stands, was_over)).unwrap(), "boot");
    later.node(0, node(&[], &[]));
    assert_eq!((later.mail(0), later.mail(700)), (None, None));
    // After a reboot, a disk that was dead is no longer considered dead.
    let mut next = Play::default();
    next.watch.recall(recalled(), "another boot");
    assert!(next.node(0, node(&disks, &[mapping(0, 516, KERNEL)])).is_empty());
}

fn event() -> TroubleEvent {
    let mut play = Play::krbd();
    let now = play.at(10);
    let lines: Vec<_> = DEAD.iter().map(|line| messages::parse(line).unwrap()).collect();
    play.watch.lines(now, &lines).remove(0)
}

#[test]
fn an_event_is_one_line_and_has_its_fields() {
    let event = event();
    let line = report::line(&event);
    assert!(
        !line.contains('\n') && line.starts_with("error: guest 516, scsi0 (rbd/vm-516-disk-0): "),
        "{line}"
    );
    assert!(line.ends_with("[disk-dead]") && line.contains("108 (ESHUTDOWN"), "{line}");
    let fields = report::fields(&event);
    let get =
        |name: &str| fields.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_str());
    for (name, value) in [
        ("MESSAGE_ID", Code::DiskDead.alarm().message_id),
        ("CODE", "disk-dead"),
        ("STATE", "begun"),
        ("VMID", "516"),
        ("DISK", "scsi0"),
        ("DEVICE", "/dev/rbd0"),
        ("IMAGE", "rbd/vm-516-disk-0"),
        ("STORAGE", "ceph"),
        ("CEPH_FSID", FSID),
        ("CEPH_CLIENT", KERNEL),
        ("ERRNO", "108"),
    ] {
        assert_eq!(get(name), Some(value), "{name}");
    }
    assert_eq!(report::level(&event), log::Level::Error);
    let over = TroubleEvent { over: true, ..event };
    let line = "over: guest 516, scsi0 (rbd/vm-516-disk-0): the disk is no longer used through the \
        dead client [disk-dead]";
    assert_eq!(report::line(&over), line);
    assert_eq!(report::level(&over), log::Level::Info);
}

#[test]
fn each_code_has_a_name_and_a_message_id_of_its_own() {
    let names: BTreeSet<&str> = Code::alarms().map(Code::name).collect();
    let ids: BTreeSet<&str> = Code::alarms().map(|code| code.alarm().message_id).collect();
    assert_eq!((names.len(), ids.len()), (11, 11));
    assert!(ids.iter().all(|id| id.len() == 32 && id.chars().all(|c| c.is_ascii_hexdigit())));
}

/// librados aborts the process if it cannot start a thread.
#[test]
fn the_unit_has_room_for_twice_what_thirty_users_were_measured_to_need() {
    let costs = include_str!("../../docs/costs.md");
    let figures = regex::Regex::new(r"(\d+) threads, (\d+) MiB of memory and (\d+) open files");
    let (_, measured) = figures.unwrap().captures(costs).unwrap().extract::<3>();
    for (name, measured) in ["TasksMax", "MemoryMax", "LimitNOFILE"].into_iter().zip(measured) {
        let needed = 2 * measured.parse::<u64>().unwrap();
        assert!(crate::watch_unit::limit(name) >= Some(needed), "{name} must be {needed} or more");
    }
}
