//! When another guest or the host has taken a waiting guest's place.

use super::fake_node::FakeNode;
use super::*;
use crate::facts::boot::{ConfigLock, HaState};
use crate::facts::claims::{DeviceMount, PciDevice, WrittenDisk};
use crate::flow::deferred_starts::hook::HookAnswer;
use crate::flow::deferred_starts::ledger::DiskState;
use crate::flow::deferred_starts::node_reading::apply_settings;
use crate::flow::deferred_starts::rivals::started_since_script;
use crate::flow::deferred_starts::service::Service;
use crate::flow::world::NodeReader;
use crate::tests::values::{policy, with};
use TaskStatus::{Done, Running, Stopped};

impl NodeReading {
    fn other(&mut self) -> &mut GuestFacts {
        self.guests.entry(OTHER).or_default()
    }

    fn start_other(&mut self, begun: u64) {
        self.add_task(TaskKind::Start(OTHER), begun, Done);
        self.other().has_process = true;
    }

    fn add_mount(&mut self, device: &str, directory: &str, guest: Option<u32>) {
        self.mounts.entry(VMID).or_default().push(mount(device, directory, guest));
    }
}

fn mount(device: &str, directory: &str, guest: Option<u32>) -> DeviceMount {
    DeviceMount { device: device.to_owned(), directory: Some(directory.to_owned()), guest }
}

/// The guest has waited since second 50. A stopped guest has had its disk /dev/sdb since before.
fn with_common_disk() -> NodeReading {
    let mut node = deferred();
    node.entry().episode = secs(50);
    let disk = WrittenDisk { key: "scsi1".into(), name: "/dev/sdb".into(), ..Default::default() };
    node.guest().claims.disks.push(disk.clone());
    node.other().claims.disks.push(disk);
    node
}

fn is_disk_taken(node: &NodeReading) -> bool {
    node.objection(VMID) == Some(CloseReason::SharesDisk(OTHER))
}

#[test]
fn a_guest_that_is_started_by_hand_takes_a_disk_by_running_or_by_being_given_it() {
    holds_unless(
        with(with_common_disk, |it| it.start_other(60)),
        is_disk_taken,
        &[
            ("it has stopped", |it| it.other().has_process = false),
            ("it has another disk", |it| it.other().claims.disks[0].name = "/dev/sdc".into()),
            ("Ceph shows who uses the disk", |it| it.guest().claims.disks[0].is_on_ceph = true),
            ("it only runs for a backup", |it| {
                it.add_task(TaskKind::Stop(OTHER), 70, Done);
                it.other().lock = Some(ConfigLock::Backup);
            }),
        ],
    );
    let mut backed_up = with_common_disk();
    backed_up.start_other(60);
    backed_up.other().lock = Some(ConfigLock::Backup);
    assert!(is_disk_taken(&backed_up), "it runs during its backup");
    backed_up.other().has_process = false;
    assert!(!is_disk_taken(&backed_up), "it has shut itself down");
    holds_unless(
        with(with_common_disk, |it| it.other().edited = Some(secs(50))),
        is_disk_taken,
        &[
            ("its config is from before the boot", |it| it.other().edited = None),
            ("its config is from before the episode", |it| it.other().edited = Some(secs(49))),
        ],
    );
}

#[test]
fn a_guest_that_starts_unattended_takes_a_disk_only_if_it_runs_with_a_new_config() {
    let given_the_disk = || {
        let mut node = with_common_disk();
        (node.other().starts_unattended, node.other().edited) = (true, Some(secs(20)));
        node.start_other(30);
        node
    };
    holds_unless(
        given_the_disk,
        is_disk_taken,
        &[
            ("it has stopped", |it| it.other().has_process = false),
            ("its config is from before the boot", |it| it.other().edited = None),
            ("it has shared=1", |it| it.other().claims.disks[0].is_marked_shared = true),
            ("both have run with that config", |it| it.add_start(40, Done)),
        ],
    );
}

#[test]
fn a_start_that_is_under_way_has_the_disk_but_is_no_lasting_objection() {
    let starting = with(with_common_disk, |it| it.add_task(TaskKind::Start(OTHER), 60, Running));
    assert_eq!(starting().objection(VMID), None);
    holds_unless(
        starting,
        |it| it.occupant(VMID) == Some(CloseReason::SharesDisk(OTHER)),
        &[
            ("it has failed", |it| it.tasks[0].status = failed()),
            ("the boot makes it", |it| it.other().starts_unattended = true),
        ],
    );
}

/// Somebody has started another guest with the same script while this one was waiting.
fn with_rival() -> NodeReading {
    let mut node = deferred();
    node.entry().episode = secs(50);
    node.guest().claims.script = Some("gpu.sh".into());
    node.other().claims.script = Some("gpu.sh".into());
    node.start_other(50);
    node
}

#[test]
fn a_rival_is_a_guest_with_the_same_script_or_device_that_somebody_has_started() {
    let has_rival = |it: &NodeReading| it.occupant(VMID) == Some(CloseReason::Rival(OTHER));
    holds_unless(
        with_rival,
        has_rival,
        &[
            ("it has another script", |it| it.other().claims.script = Some("other.sh".into())),
            ("the boot starts it", |it| it.other().starts_unattended = true),
            ("it was started before the episode", |it| it.tasks[0].begun = secs(49)),
            ("the script has run since", |it| it.guest().script_ended = Some(secs(51))),
            ("it has stopped", |it| it.other().has_process = false),
            ("its start has failed", |it| it.tasks[0].status = failed()),
            ("it only runs for a backup", |it| {
                it.add_task(TaskKind::Stop(OTHER), 70, Done);
                it.other().lock = Some(ConfigLock::Backup);
            }),
        ],
    );
    let mut starting = with_rival();
    (starting.tasks[0].status, starting.other().has_process) = (Running, false);
    assert!(has_rival(&starting));
    holds_unless(
        with(with_rival, |it| {
            it.other().claims.script = None;
            it.guest().claims.pci_devices.push(PciDevice::Mapped("gpu".into()));
            it.other().claims.pci_devices.push(PciDevice::Mapped("gpu".into()));
        }),
        has_rival,
        &[
            ("this guest has no script", |it| it.guest().claims.script = None),
            ("it has another device", |it| {
                it.other().claims.pci_devices = vec![PciDevice::at("01:00")]
            }),
        ],
    );
    let mut itself = with_rival();
    itself.guests.remove(&OTHER);
    itself.add_start(60, Running);
    assert_eq!(itself.occupant(VMID), None);
}

#[test]
fn only_a_mount_that_somebody_has_made_during_the_wait_keeps_the_guest_down() {
    let mounted = || {
        let mut node = with_common_disk();
        node.add_mount("sdb1", "/mnt", None);
        node
    };
    let is_mounted =
        |it: &NodeReading| matches!(it.occupant(VMID), Some(CloseReason::Mounted { .. }));
    holds_unless(
        mounted,
        is_mounted,
        &[
            ("the boot has made it, and a sandbox shows it elsewhere", |it| {
                it.ledger.earlier_mounts = it.mounts.clone();
                it.add_mount("sdb1", "/sandbox", None);
            }),
            ("its own start has left it", |it| {
                it.mounts = [(VMID, vec![mount("sdb1", "/rootfs", Some(VMID))])].into();
            }),
            ("a container has come up with it", |it| {
                it.mounts = [(VMID, vec![mount("sdb1", "/data", Some(OTHER))])].into();
                it.other().starts_unattended = true;
            }),
        ],
    );
    assert_each(
        mounted,
        is_mounted,
        true,
        &[
            ("the boot's mount is gone", |it| {
                it.ledger.earlier_mounts.insert(VMID, vec![mount("sdb1", "/srv", None)]);
            }),
            ("the boot has mounted another partition", |it| {
                it.add_mount("sdb2", "/srv", None);
                it.ledger.earlier_mounts.insert(VMID, vec![mount("sdb2", "/srv", None)]);
            }),
            ("a container was started by hand", |it| {
                it.mounts = [(VMID, vec![mount("sdb1", "/data", Some(OTHER))])].into();
            }),
            ("a container was given the partition", |it| {
                it.mounts = [(VMID, vec![mount("sdb1", "/data", Some(OTHER))])].into();
                (it.other().starts_unattended, it.other().edited) = (true, Some(secs(10)));
            }),
        ],
    );
}

/// The guest's start has failed at boot, and its disk is mounted now.
fn mounted_on_the_host() -> FakeNode {
    let mut node = FakeNode { state: with_common_disk().into(), ..FakeNode::new() };
    node.state().add_start(50, failed());
    node.state().add_mount("sdb1", "/mnt", None);
    node
}

fn mounted_at_mnt() -> CloseReason {
    CloseReason::Mounted { device: "sdb1".into(), directory: Some("/mnt".into()) }
}

#[test]
fn the_service_neither_starts_nor_hands_back_a_guest_whose_place_is_taken() {
    for ha in [None, Some(HaState::GaveUp)] {
        let beside_rival = FakeNode { state: with_rival().into(), ..FakeNode::new() };
        for (mut node, reason) in
            [(mounted_on_the_host(), mounted_at_mnt()), (beside_rival, CloseReason::Rival(OTHER))]
        {
            node.state().guest().ha = ha;
            assert!(node.serve().is_empty() && reason.needs_attention());
            assert_eq!(node.state().objection(VMID), Some(reason));
        }
    }
}

#[test]
fn a_guest_that_the_same_round_finds_to_have_failed_is_not_started_beside_a_mount() {
    let mut node = mounted_on_the_host();
    node.state().ledger = Ledger { is_open: true, ..Ledger::default() };
    assert!(node.serve().is_empty());
    assert_eq!(node.state().objection(VMID), Some(mounted_at_mnt()));
}

#[test]
fn a_guest_that_has_left_ceph_is_not_started_beside_a_mount() {
    let mut node = mounted_on_the_host();
    node.state().guest().is_on_ceph = false;
    assert!(node.serve().is_empty());
}

#[test]
fn a_place_that_is_taken_counts_only_when_the_service_could_start_the_guest() {
    let close_reason = |mut node: FakeNode| {
        node.serve();
        node.state().objection(VMID)
    };
    let away = FakeNode { state: with_rival().into(), ..FakeNode::without_ceph() };
    assert_eq!(close_reason(away), Some(CloseReason::TimedOut));
    let mut left_to_ha = FakeNode { state: with_rival().into(), ..FakeNode::new() };
    left_to_ha.state().guest().ha = Some(HaState::Active);
    assert_eq!(close_reason(left_to_ha), Some(CloseReason::TimedOut));
}

#[test]
fn a_mount_counts_as_earlier_only_if_a_new_service_sees_it_before_the_guest_has_failed() {
    let is_recorded = |node: &FakeNode| {
        node.open_service().unwrap();
        node.ledger().unwrap().earlier_mounts.contains_key(&VMID)
    };
    let at_boot = with(mounted_on_the_host, |it| it.state().tasks.clear());
    holds_unless(
        at_boot,
        is_recorded,
        &[
            ("its start has failed", |it| it.state().add_start(50, failed())),
            ("the service was restarted", |it| it.state().ledger.is_open = true),
        ],
    );
    let by_person = at_boot();
    Service::open(&by_person, secs(30), &[VMID], secs(100)).unwrap();
    assert!(by_person.ledger().unwrap().earlier_mounts.is_empty());
}

#[test]
fn the_hook_calls_a_deferred_start_off_if_the_disk_was_mounted_since_the_request() {
    assert_eq!(
        mounted_on_the_host().hook(Starter::Deferred),
        HookAnswer::CalledOff(mounted_at_mnt())
    );
}

#[test]
fn a_person_who_asks_for_all_guests_is_told_what_has_their_place() {
    let reason = |node: NodeReading| node.clone().startable(&node, secs(100)).remove(0).1;
    assert_eq!(reason(mounted_on_the_host().state.into_inner()), Some(mounted_at_mnt()));
    holds_unless(
        with_rival,
        |it| reason(it.clone()) == Some(CloseReason::Rival(OTHER)),
        &[
            ("the guest has never waited", |it| it.ledger.entries.clear()),
            ("the guest has run since", |it| it.add_start(70, Done)),
        ],
    );
}

#[test]
fn a_guest_that_shares_a_disk_is_left_to_proxmox_ve_only_while_nothing_can_write_to_it() {
    let doubtful = || {
        let mut node = FakeNode { may_leave_wait_to_pve: true, ..FakeNode::without_ceph() };
        node.state().add_sharer(false, 0);
        node.state().other();
        node
    };
    let goes_on = |node: &FakeNode| {
        let answer = node.hook(Starter::Boot);
        assert!(node.notes().unwrap().contains_key(&VMID), "the service tells root by the note");
        answer == HookAnswer::ByDisks(())
    };
    holds_unless(
        doubtful,
        goes_on,
        &[
            ("the sharer is on another node", |it| drop(it.state().guests.remove(&OTHER))),
            ("the sharer runs", |it| it.state().other().has_process = true),
            ("the sharer starts", |it| it.state().add_task(TaskKind::Start(OTHER), 90, Running)),
            ("a disk is mapped", |it| it.state().guest().mapped = Some(0)),
            ("Ceph's absence is not all", |it| it.may_leave_wait_to_pve = false),
            ("a guest runs on its disk outside Ceph", |it| {
                *it.state() = with(with_common_disk, |it| it.start_other(60))();
            }),
            ("it is stopped during the check", |it| {
                it.during_check = |it| {
                    if it.checks.borrow().len() == 2 {
                        it.state.borrow_mut().add_stop();
                    }
                };
            }),
        ],
    );
    let mut in_use = doubtful();
    in_use.disks = DiskState::InUse(String::new());
    in_use.hook(Starter::Boot);
    assert_eq!(in_use.checks.take().len(), 3, "another client gets its usual wait");
}

#[test]
fn a_scripts_yes_does_not_cover_a_later_start_of_a_guest_with_the_same_disk() {
    fn list_as_shared(guest: &mut GuestFacts) {
        let settings = crate::settings::GuestSettings {
            shared_disks: vec!["scsi1".into()],
            ..policy("").settings
        };
        apply_settings(guest, &settings);
    }
    let is_refused = |it: &NodeReading| {
        started_since_script(&it.guests, &it.tasks, VMID, secs(60)) == Some(OTHER)
    };
    let overtaken = with(with_common_disk, |it| it.start_other(60));
    holds_unless(
        overtaken,
        is_refused,
        &[
            ("the other start has begun first", |it| it.tasks[0].begun = secs(59)),
            ("the other start has failed", |it| it.tasks[0].status = failed()),
            ("the other start was stopped", |it| it.tasks[0].status = Stopped),
            ("a third guest was started", |it| it.tasks[0].kind = TaskKind::Start(103)),
            ("the other has another disk", |it| it.other().claims.disks[0].name.clear()),
            ("its drive has shared=1", |it| it.guest().claims.disks[0].is_marked_shared = true),
            ("the other has shared=1", |it| it.other().claims.disks[0].is_marked_shared = true),
            ("`shared_disks` lists it", |it| list_as_shared(it.guest())),
            ("both start unattended", |it| {
                (it.guest().starts_unattended, it.other().starts_unattended) = (true, true);
            }),
        ],
    );
    assert_each(
        overtaken,
        is_refused,
        true,
        &[
            ("the other start is under way", |it| it.tasks[0].status = Running),
            ("only this guest starts unattended", |it| it.guest().starts_unattended = true),
            ("only the other starts unattended", |it| it.other().starts_unattended = true),
            ("the disk is on Ceph", |it| it.guest().claims.disks[0].is_on_ceph = true),
        ],
    );
}
