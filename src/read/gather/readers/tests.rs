//! When another VM on this node counts as a reader, so that a guest may start beside it.

use super::*;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::clients::second_writer::purpose_of;
use crate::read::krbd::programs::of_ceph;
use crate::samples::sample_survey;
use crate::testing::fake_qemu::FakeQemu;
use crate::testing::{HANG, make_unreadable, put, tree, wait_until};
use serde_json::{Value, json};

const CONFIG: &str = "/etc/pve/nodes/pve1/qemu-server/600.conf";
const HERE: &str = "10.0.0.11:0/7";
const IN_QEMU: u64 = 0x7e00_0000_1000;
const IMAGE: &str = "rbd:vms/vm-516-disk-0";

/// VM 600, which has opened the first disk of the example read-only.
struct OtherVm {
    _directory: tempfile::TempDir,
    root: Root,
    qemu: FakeQemu,
    survey: Value,
}

impl OtherVm {
    /// QEMU has opened the image through librbd.
    fn with_watch() -> Self {
        let maps = "7e0000000000-7e0000021000 rw-p 00000000 00:00 0\n\
            7f0000000000-7f0000001000 r-xp 00000000 08:01 5 /usr/lib/librados.so.2.0.0\n";
        let (_directory, root) = tree(&[
            (
                "/etc/pve/storage.cfg",
                "rbd: mapped\n\tpool vms\n\tkrbd 1\n\nrbd: down\n\tpool old\n",
            ),
            (CONFIG, "cores: 1\n"),
            ("/proc/4711/maps", maps),
        ]);
        let qemu = FakeQemu::start(&root, 600);
        let mut vm = Self { _directory, root, qemu, survey: json!(sample_survey()) };
        vm.survey["node"]["whereabouts"] = json!({ HERE: "this node" });
        vm.add_watch(7, HERE);
        vm.set_drive("raw", IMAGE, true);
        // On a busy machine, even the stand-in may miss the time limit for an answer.
        wait_until("the VM counts as a reader", || vm.is_reader());
        vm
    }

    /// QEMU has opened the image's device.
    fn with_device() -> Self {
        let mut vm = Self::with_watch();
        let sample = sample_survey();
        let image = sample.identity(&sample.disks[0]).unwrap();
        vm.survey = json!(sample);
        vm.survey["node"]["kernel"]["mappings"]["known"] = json!([{
            "id": 0, "fsid": image.fsid, "pool": image.pool, "image": image.name,
            "image_id": image.id, "client_address": HERE, "client": 7,
        }]);
        let process = Process { pid: 4711, command: "kvm".into(), guest: Some(600) };
        let holder = Holder::Process { device: "rbd0".into(), process };
        vm.survey["node"]["mapping_users"] =
            json!({ "0": { "holders": { "known": [holder] }, "guests": {}, "locked": {} } });
        put(&vm.root, "/proc/4711/fdinfo/9", "flags:\t02140000\n");
        std::fs::create_dir(vm.root.path("/proc/4711/fd")).unwrap();
        std::os::unix::fs::symlink("/dev/rbd0", vm.root.path("/proc/4711/fd/9")).unwrap();
        vm.set_drive("raw", "/dev/rbd-pve/f/vms/vm-516-disk-0", true);
        wait_until("the VM counts as a reader", || vm.is_reader());
        vm
    }

    fn add_watch(&mut self, client: u64, address: &str) {
        let watchers = &mut self.survey["disks"][0]["reading"]["found"]["watchers"]["known"];
        let watch = json!({ "client": client, "address": address, "cookie": IN_QEMU + client });
        watchers.as_array_mut().unwrap().push(watch);
    }

    fn set_drive(&self, driver: &str, file: &str, is_read_only: bool) {
        let inserted = json!({
            "node-name": "#block1", "drv": driver, "file": file, "ro": is_read_only,
            "detect_zeroes": "on", "image": { "filename": file },
        });
        self.qemu
            .answer("query-block", [json!([{ "device": "drive-scsi0", "inserted": inserted }])]);
    }

    fn is_reader(&self) -> bool {
        let mut survey = serde_json::from_value(self.survey.clone()).unwrap();
        add_readers(&self.root, &&of_ceph(&self.root, HANG), &mut survey, HANG);
        let disk = &survey.disks[0];
        match unexplained(disk).next() {
            Some(watch) => purpose_of(&survey, disk, watch).is_some(),
            None => survey.node.client_evidence.device_readers.contains(&(0, 4711)),
        }
    }

    /// Returns the survey as if this were the guest's own QEMU, which was started without the disk.
    fn as_own_qemu(&self) -> Survey {
        let mut survey = self.survey.clone();
        survey["node"]["client_evidence"]["qemu"] = json!({
            "identity": { "pid": 4711, "started": 900 }, "disks": [], "cookies": [IN_QEMU + 7],
        });
        serde_json::from_value(survey).unwrap()
    }

    fn times_asked_for_images(&self) -> usize {
        self.qemu.received("query-block").len()
    }
}

#[test]
fn no_guest_starts_beside_a_vm_that_commits_its_overlay_or_may_do_so() {
    let vm = OtherVm::with_watch();
    vm.qemu.answer("query-jobs", [json!([{ "id": "a", "type": "commit", "status": "running" }])]);
    assert!(!vm.is_reader());
    vm.qemu.refuse("query-jobs", "failed");
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_an_old_qemu_because_its_successor_only_reads() {
    let vm = OtherVm::with_watch();
    put(&vm.root, "/var/run/qemu-server/600.pid", "4712\n");
    put(&vm.root, "/proc/4712/cmdline", "kvm\0");
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_vm_that_is_configured_to_write() {
    let vm = OtherVm::with_watch();
    put(&vm.root, CONFIG, "scsi0: mapped:vm-516-disk-0\n");
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_watch_that_may_not_be_the_readers() {
    let mut vm = OtherVm::with_watch();
    // This may be the reader's own, from an address that is not known to be this node's.
    vm.add_watch(9, "10.0.0.12:0/9");
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_vm_because_it_reads_a_file_with_the_images_name() {
    let vm = OtherVm::with_watch();
    vm.set_drive("raw", "/backup/vm-516-disk-0", true);
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_vm_that_writes_qcow2_to_the_image() {
    let vm = OtherVm::with_watch();
    vm.set_drive("qcow2", IMAGE, false);
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_vm_that_has_the_device_open_for_writing() {
    let vm = OtherVm::with_device();
    put(&vm.root, "/proc/4711/fdinfo/9", "flags:\t02140002\n");
    assert!(!vm.is_reader());
}

#[test]
fn no_guest_starts_beside_a_vm_that_will_reopen_the_device_for_writing() {
    let vm = OtherVm::with_device();
    vm.set_drive("raw", "/dev/rbd-pve/f/vms/vm-516-disk-0", false);
    assert!(!vm.is_reader());
}

#[test]
fn a_vm_with_an_unreadable_image_is_not_frozen_by_a_question() {
    let vm = OtherVm::with_watch();
    put(&vm.root, CONFIG, "scsi1: down:vm-600-disk-0\n");
    make_unreadable(&vm.root, "/etc/pve/priv");
    let before = vm.times_asked_for_images();
    assert!(!vm.is_reader());
    assert_eq!(vm.times_asked_for_images(), before);
}

#[test]
fn a_vm_is_not_frozen_for_its_records_while_ceph_does_not_answer() {
    let vm = OtherVm::with_watch();
    let mut survey = vm.as_own_qemu();
    survey.clusters.push(Reading::Unknown(Failure::late("connect")));
    let before = vm.times_asked_for_images();
    with_disks_to_record(&vm.root, &survey, HANG);
    assert_eq!(vm.times_asked_for_images(), before);
}

/// A client that is recorded with QEMU's process is fenced once that process is gone.
#[test]
fn another_programs_client_is_not_recorded_as_that_of_a_hot_plugged_disk() {
    let vm = OtherVm::with_watch();
    let is_recorded = || {
        let survey = with_disks_to_record(&vm.root, &vm.as_own_qemu(), HANG);
        survey.node.client_evidence.qemu.unwrap().disks.contains("scsi0")
    };
    wait_until("QEMU's own client is recorded", is_recorded);
    for file in ["rbd:vms/vm-516-disk-7", "/backup/vm-516-disk-0"] {
        vm.set_drive("raw", file, false);
        assert!(!is_recorded(), "{file}");
    }
}
