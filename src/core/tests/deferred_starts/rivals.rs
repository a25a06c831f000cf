//! When another guest or the host has taken a waiting guest's place.

use super::fake_node::FakeNode;
use super::*;
use crate::base::reading::{Failure, Reading};
use crate::facts::activity::{GuestOutline, NamedDrive};
use crate::facts::boot::{ConfigLock, HaState};
use crate::facts::claims::{DeviceMount, PciDevice, WrittenDisk};
use crate::flow::deferred_starts::hook::HookAnswer;
use crate::flow::deferred_starts::ledger::DiskState;
use crate::flow::deferred_starts::node_reading::apply_settings;
use crate::flow::deferred_starts::service::Service;
use crate::flow::world::NodeReader;
use crate::tests::values::{policy, with};
use TaskStatus::{Done, Running, Stopped};
use std::assert_matches;

impl NodeReading {
    fn other(&mut self) -> &mut GuestFacts {
        self.guests.entry(OTHER).or_default()
    }

    fn start_other(&mut self, begun: u64) {
        self.add_task(TaskKind::Start(OTHER), begun, Done);
        self.other().has_process = true;
    }

    fn add_mount(&mut self, device: &str, directory: &str, guest: Option<u32>) {
        let mounts = self.mounts.as_mut().unwrap();
        mounts.entry(VMID).or_default().push(mount(device, directory, guest));
    }

    fn place(&self) -> Reading<Option<CloseReason>> {
        self.occupants(&[VMID]).remove(&VMID).unwrap()
    }

    fn occupant_of_guest(&self) -> Option<CloseReason> {
        self.place().known().unwrap().clone()
    }

    fn start_both_at_boot(&mut self) {
        (self.guest().starts_unattended, self.other().starts_unattended) = (true, true);
    }

    /// Records the guests as they are now.
    fn make_record(&mut self) {
        let outline = |guest: &GuestFacts| {
            let drive = |it: &WrittenDisk| NamedDrive {
                key: it.key.clone(),
                volume: Some(it.volume.clone()),
            };
            Some(GuestOutline {
                node: String::new(),
                starts_unattended: guest.starts_unattended,
                drives: guest.claims.disks.iter().map(drive).collect(),
                pci_devices: guest.claims.pci_devices.clone(),
            })
        };
        let record = self.guests.iter().map(|(vmid, guest)| (*vmid, outline(guest)));
        self.ledger.attendance.record = Some(record.collect());
    }

    fn recorded(&mut self, vmid: u32) -> &mut GuestOutline {
        self.ledger.attendance.record.as_mut().unwrap().get_mut(&vmid).unwrap().as_mut().unwrap()
    }
}

fn mount(device: &str, directory: &str, guest: Option<u32>) -> DeviceMount {
    DeviceMount { device: device.to_owned(), directory: Some(directory.to_owned()), guest }
}

/// The guest has waited since second 50. A stopped guest has had its disk /dev/sdb since before.
fn with_common_disk() -> NodeReading {
    let mut node = deferred();
    node.entry().episode = secs(50);
    let (key, volume, name) = ("scsi1".into(), "/dev/disk/by-id/a".into(), "/dev/sdb".into());
    let disk = WrittenDisk { key, volume, name, ..WrittenDisk::default() };
    node.guest().claims.disks.push(disk.clone());
    node.other().claims.disks.push(disk);
    node
}

fn is_disk_taken(node: &NodeReading) -> bool {
    assert_eq!(node.objection(VMID), None, "it only counts just before the start");
    node.occupant_of_guest() == Some(CloseReason::SharesDisk(OTHER))
}

fn list_as_shared(guest: &mut GuestFacts) {
    let settings = crate::settings::GuestSettings {
        shared_disks: vec!["scsi1".into()],
        ..policy("").settings
    };
    apply_settings(guest, &settings);
}

fn unreadable() -> Failure {
    Failure::errno("read it", libc::EIO)
}

#[test]
fn a_guest_that_runs_or_starts_with_the_same_disk_has_taken_it() {
    let running = with(with_common_disk, |it| it.start_other(60));
    holds_unless(
        running,
        is_disk_taken,
        &[
            ("it has stopped", |it| it.other().has_process = false),
            ("it has another disk", |it| it.other().claims.disks[0].name = "/dev/sdc".into()),
            ("it only runs for a backup", |it| {
                it.add_task(TaskKind::Stop(OTHER), 70, Done);
                it.other().lock = Some(ConfigLock::Backup);
            }),
            ("`shared_disks` lists the disk", |it| list_as_shared(it.guest())),
            ("it does for the other guest", |it| list_as_shared(it.other())),
            ("both start at boot, and there is no record", |it| it.start_both_at_boot()),
        ],
    );
    assert_each(
        running,
        is_disk_taken,
        true,
        &[
            ("it runs during its backup", |it| it.other().lock = Some(ConfigLock::Backup)),
            ("the disk is on Ceph", |it| it.guest().claims.disks[0].is_on_ceph = true),
            ("its start is under way", |it| {
                (it.tasks[0].status, it.other().has_process) = (Running, false);
            }),
        ],
    );
    let mut itself = with_common_disk();
    itself.add_start(60, Running);
    assert_eq!(itself.occupant_of_guest(), None);
}

#[test]
fn a_disk_is_shared_on_purpose_if_by_the_record_both_were_to_start_with_it() {
    let pair = with(with_common_disk, |it| {
        it.start_both_at_boot();
        it.make_record();
        it.start_other(60);
    });
    holds_unless(
        pair,
        |it| !is_disk_taken(it),
        &[
            ("HA had the other as stopped", |it| it.recorded(OTHER).starts_unattended = false),
            ("this guest was not to start", |it| it.recorded(VMID).starts_unattended = false),
            ("the other was given the disk", |it| it.recorded(OTHER).drives.clear()),
            ("this guest was given the disk", |it| it.recorded(VMID).drives.clear()),
            ("the other is new", |it| {
                it.ledger.attendance.record.as_mut().unwrap().remove(&OTHER);
            }),
        ],
    );
}

/// The guest has a script, and somebody has started another guest with its graphics card.
fn with_rival() -> NodeReading {
    let mut node = deferred();
    node.entry().episode = secs(50);
    node.guest().claims.script = Some("gpu.sh".into());
    node.guest().claims.pci_devices.push(PciDevice::at("01:00"));
    node.other().claims.pci_devices.push(PciDevice::at("01:00.0"));
    node.start_other(50);
    node
}

#[test]
fn a_rival_runs_with_a_device_of_a_guest_that_has_its_own_script() {
    let has_rival = |it: &NodeReading| it.occupant_of_guest() == Some(CloseReason::Rival(OTHER));
    holds_unless(
        with_rival,
        has_rival,
        &[
            ("this guest has no script", |it| it.guest().claims.script = None),
            ("it has stopped", |it| it.other().has_process = false),
            ("it has the same script, but another device", |it| {
                it.other().claims.script = Some("gpu.sh".into());
                it.other().claims.pci_devices = vec![PciDevice::at("02:00")];
            }),
            ("both were to start with the device", |it| {
                it.start_both_at_boot();
                it.make_record();
            }),
        ],
    );
    let mut given_the_device = with_rival();
    given_the_device.start_both_at_boot();
    given_the_device.make_record();
    given_the_device.recorded(OTHER).pci_devices.clear();
    assert!(has_rival(&given_the_device));
}

#[test]
fn a_scan_or_a_config_that_cannot_be_read_is_not_a_free_place() {
    let unread_scan = with(with_common_disk, |it| it.mounts = Err(unreadable()));
    let unread_config = with(with_common_disk, |it| {
        *it.other() = GuestFacts { unread: Some(unreadable()), ..GuestFacts::default() };
        it.start_other(60);
    });
    let is_unknown = |it: &NodeReading| it.place().known().is_none();
    holds_unless(
        unread_scan,
        is_unknown,
        &[("it has no device", |it| it.guest().claims.disks.clear())],
    );
    holds_unless(
        unread_config,
        is_unknown,
        &[
            ("that guest is stopped", |it| it.other().has_process = false),
            ("Ceph shows who uses the disk", |it| it.guest().claims.disks[0].is_on_ceph = true),
        ],
    );
    assert!(is_unknown(&with(deferred, |it| it.guest().unread = Some(unreadable()))()));
    for state in [unread_scan(), unread_config()] {
        let node = FakeNode { state: state.into(), ..FakeNode::new() };
        assert_matches!(node.hook(Starter::Deferred), HookAnswer::Deferred(_));
        assert!(node.serve().is_empty() && node.reported("in doubt") == [100]);
    }
}

#[test]
fn only_a_mount_that_somebody_has_made_during_the_wait_keeps_the_guest_down() {
    fn mount_for(node: &mut NodeReading, guest: u32) {
        node.mounts = Ok([(VMID, vec![mount("sdb1", "/data", Some(guest))])].into());
    }
    let mounted = with(with_common_disk, |it| it.add_mount("sdb1", "/mnt", None));
    let is_mounted =
        |it: &NodeReading| matches!(it.occupant_of_guest(), Some(CloseReason::Mounted { .. }));
    holds_unless(
        mounted,
        is_mounted,
        &[
            ("the boot has made it, and a sandbox shows it elsewhere", |it| {
                it.ledger.earlier_mounts = it.mounts.clone().unwrap();
                it.add_mount("sdb1", "/sandbox", None);
            }),
            ("its own start has left it", |it| mount_for(it, VMID)),
            ("a container has come up with it", |it| {
                mount_for(it, OTHER);
                it.other().starts_unattended = true;
                it.make_record();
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
                mount_for(it, OTHER);
                it.other().claims.disks.clear();
            }),
            ("a container was given the partition", |it| {
                mount_for(it, OTHER);
                it.other().starts_unattended = true;
                it.make_record();
                it.other().claims.disks[0].volume = "/dev/sdb1".into();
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
    Service::open(&by_person, secs(30), Some(&request(100))).unwrap();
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
    assert_eq!(reason(with_rival()), Some(CloseReason::Rival(OTHER)));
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
                *it.state() = with_common_disk();
                it.state().add_sharer(false, 50);
                let user = GuestFacts { has_process: true, ..it.state().other().clone() };
                it.state().guests.insert(103, user);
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
    let mut beside_stopped = doubtful();
    *beside_stopped.state() = with_common_disk();
    beside_stopped.state().add_sharer(false, 50);
    assert!(goes_on(&beside_stopped), "only a stopped guest has its disk outside Ceph");
    let mut in_use = doubtful();
    in_use.disks = DiskState::InUse(String::new());
    in_use.hook(Starter::Boot);
    assert_eq!(in_use.checks.take().len(), 3, "another client gets its usual wait");
}

#[test]
fn a_scripts_yes_does_not_cover_a_later_start_of_a_guest_with_the_same_disk() {
    let is_refused = |it: &NodeReading| it.started_since_script(VMID, secs(60)) == Ok(Some(OTHER));
    let overtaken = with(with_common_disk, |it| {
        it.guest().claims.script = Some("turns.sh".into());
        it.start_other(60);
    });
    holds_unless(
        overtaken,
        is_refused,
        &[
            ("the other start has begun first", |it| it.tasks[0].begun = secs(59)),
            ("the other start has failed", |it| it.tasks[0].status = failed()),
            ("the other start was stopped", |it| it.tasks[0].status = Stopped),
            ("the other was shut down again", |it| it.other().has_process = false),
            ("a third guest was started", |it| it.tasks[0].kind = TaskKind::Start(103)),
            ("the other has another disk", |it| it.other().claims.disks[0].name.clear()),
            ("`shared_disks` lists it", |it| list_as_shared(it.guest())),
            ("both start unattended, with different scripts", |it| it.start_both_at_boot()),
            ("they have done so only since the last outage", |it| {
                it.make_record();
                it.start_both_at_boot();
            }),
        ],
    );
    assert_each(
        overtaken,
        is_refused,
        true,
        &[
            ("the other start is under way", |it| {
                (it.tasks[0].status, it.other().has_process) = (Running, false);
            }),
            ("only this guest starts unattended", |it| it.guest().starts_unattended = true),
            ("only the other starts unattended", |it| it.other().starts_unattended = true),
            ("both start unattended, with the same script", |it| {
                it.start_both_at_boot();
                it.other().claims.script = Some("turns.sh".into());
            }),
            ("the other was a standby when this outage began", |it| {
                it.guest().starts_unattended = true;
                it.make_record();
                (it.other().starts_unattended, it.ledger.is_open) = (true, true);
            }),
            ("the disk is on Ceph", |it| it.guest().claims.disks[0].is_on_ceph = true),
        ],
    );
    let mut unread = overtaken();
    unread.other().claims.disks.clear();
    unread.other().unread = Some(unreadable());
    assert_eq!(unread.started_since_script(VMID, secs(60)), Err(unreadable()));
}
