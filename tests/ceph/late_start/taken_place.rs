//! The service starts no guest whose place somebody has taken, and every other guest that waits.

use super::{Boot, given_up};
use crate::common::node::{new_vmid, program};
use std::os::unix::fs::symlink;
use std::time::{Duration, UNIX_EPOCH};

/// Shuts down the guest that has had the graphics card before.
const TAKES_TURNS: &str = r#"if [ $2 = pre-start ]; then
    if [ -s owner ] && [ $(cat owner) != $1 ]; then qm stop $(cat owner); fi
    echo $1 >owner
fi
"#;

impl Boot {
    /// Adds a disk with one partition to the node, and returns its path under /dev/disk/by-id.
    pub(super) fn plug_in(&self, disk: &str) -> String {
        let minor = 16 * u32::from(disk.as_bytes()[2] - b'a');
        self.node.write(&format!("/sys/block/{disk}/dev"), &format!("8:{minor}\n"));
        self.node.write(&format!("/sys/block/{disk}/{disk}1/dev"), &format!("8:{}\n", minor + 1));
        self.node.write(&format!("/dev/{disk}"), "");
        self.node.write(&format!("/dev/{disk}1"), "");
        if !self.node.path("/proc/self/mountinfo").exists() {
            self.node.write("/proc/self/mountinfo", "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
        }
        let link = format!("/dev/disk/by-id/ata-{disk}");
        std::fs::create_dir_all(self.node.path("/dev/disk/by-id")).unwrap();
        symlink(format!("../../{disk}"), self.node.path(&link)).unwrap();
        link
    }

    /// Mounts the device that has this directory below /sys/block.
    fn mount(&self, device: &str, directory: &str) {
        let number = self.read(&format!("/sys/block/{device}/dev"));
        let line = format!("40 22 {} / {directory} rw - ext4 /dev/x rw\n", number.trim());
        self.node.append("/proc/self/mountinfo", &line);
    }

    /// Stacks the device-mapper device `above` on a disk.
    fn stack(&self, above: &str, disk: &str) {
        self.node.write(&format!("/sys/block/{disk}/holders/{above}/x"), "");
        self.node.write(&format!("/sys/block/{above}/dev"), &format!("253:{}\n", &above[3..]));
    }

    pub(super) fn add_line(&self, vmid: u32, line: &str) {
        let config = std::fs::read_to_string(self.config_file(vmid)).unwrap();
        self.node.vm(vmid, &format!("{config}{line}\n"));
    }

    /// Creates a VM on Ceph that also has this drive.
    fn guest_with(&self, drive: &str) -> u32 {
        let vmid = self.guest("order=1,up=0");
        self.add_line(vmid, &format!("scsi1: {drive}"));
        vmid
    }

    /// Creates a VM that needs no Ceph, with a config from before the boot.
    fn old_guest(&self, config: &str) -> u32 {
        let vmid = new_vmid();
        self.node.vm(vmid, &format!("{config}\n"));
        let file = std::fs::File::options().append(true).open(self.config_file(vmid)).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(0x6000_0000)).unwrap();
        vmid
    }

    pub(super) fn start_by_hand(&self, vmid: u32) {
        let ran = self.run("qm", &["start", &vmid.to_string()]);
        assert_eq!(ran.code, 0, "{ran:?}");
    }

    /// Resumes Ceph, and asserts that each guest stays down for its reason, wherever that is told.
    fn assert_stay_down(&mut self, reasons: &[(u32, String)]) {
        self.node.lab.resume("all");
        self.await_end();
        let by_hand = self.run(&program(), &["start", "--all", "--onboot", "--yes"]);
        assert_eq!(by_hand.code, 4, "{by_hand:?}");
        let said = [self.said(), self.mails(), self.check_all(), by_hand.stdout];
        for (vmid, why) in reasons {
            assert!(said[3].contains(&format!("`rbd-preflight start {vmid}`")), "{}", said[3]);
            assert!(!self.started().contains(vmid), "{vmid} was started\n{}", self.said());
            let line = format!("uest {vmid} stays down: {why}");
            for text in &said {
                let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
                assert!(text.contains(&line), "{line}\n{text}");
            }
        }
    }

    fn assert_starts_by_its_number(&self, vmid: u32) {
        let ran = self.run(&program(), &["start", &vmid.to_string(), "--yes"]);
        assert!(ran.code == 0 && self.runs(vmid), "{ran:?}");
    }
}

fn has_its_disk(other: u32) -> String {
    format!("guest {other} has one of its disks too")
}

fn is_rival(other: u32) -> String {
    format!("guest {other} has one of its PCI devices")
}

#[test]
fn a_guest_stays_down_whose_disk_outside_ceph_was_given_to_another_guest() {
    let mut boot = Boot::new();
    let drives = [boot.plug_in("sdb"), boot.plug_in("sdc"), "local:1/vm-1-disk-0.raw".to_owned()];
    let [attached, detached, with_volume] = drives.map(|drive| boot.guest_with(&drive));
    boot.set_hookscript(detached, None);
    let (spare, stopped) = (boot.old_guest("name: spare"), boot.old_guest("name: stopped"));
    let onboot = boot.old_guest("onboot: 1");
    boot.miss_ceph(&[attached, detached, with_volume], &[detached]);
    boot.run("qm", &["stop", &onboot.to_string()]);

    boot.add_line(spare, "scsi1: /dev/sdb");
    boot.start_by_hand(spare);
    boot.add_line(onboot, "scsi1: /dev/sdc,shared=1");
    boot.add_line(stopped, "scsi1: local:1/vm-1-disk-0.raw");
    boot.start_by_hand(onboot);
    boot.start_by_hand(stopped);
    let reasons = [(attached, spare), (detached, onboot), (with_volume, stopped)];
    boot.assert_stay_down(&reasons.map(|(vmid, other)| (vmid, has_its_disk(other))));
    boot.assert_starts_by_its_number(attached);
}

#[test]
fn a_guest_stays_down_whose_disk_is_mounted_on_the_host() {
    let mut boot = Boot::new();
    let disks = ["sdb", "sdc", "sdd"].map(|disk| boot.plug_in(disk));
    boot.plug_in("sde");
    let [on_partition, stacked, swapped] = disks.map(|disk| boot.guest_with(&disk));
    let has_partition = boot.guest_with("/dev/sde1");
    boot.set_hookscript(stacked, None);
    boot.miss_ceph(&[on_partition, stacked, swapped, has_partition], &[stacked]);

    boot.mount("sdb/sdb1", "/mnt/rescue");
    boot.stack("dm-3", "sdc");
    boot.mount("dm-3", "/mnt/volume");
    boot.node
        .write("/proc/swaps", "Filename Type Size Used Priority\n/dev/sdd1 partition 8 0 -2\n");
    boot.mount("sde/sde1", "/mnt/own");
    let reasons = [
        (on_partition, "sdb1 is mounted at /mnt/rescue"),
        (stacked, "dm-3 is mounted at /mnt/volume"),
        (swapped, "sdd1 is swap space"),
        (has_partition, "sde1 is mounted at /mnt/own"),
    ];
    let in_use = "one of its disks is in use on the host";
    boot.assert_stay_down(&reasons.map(|(vmid, how)| (vmid, format!("{in_use}: /dev/{how}"))));
    boot.assert_starts_by_its_number(on_partition);
}

#[test]
fn the_service_does_not_run_a_script_that_would_shut_a_rival_down() {
    let mut boot = Boot::new();
    let first = boot.guest_with_script("order=1,up=0", TAKES_TURNS);
    boot.add_line(first, "hostpci0: mapping=gpu");
    boot.node.write("/etc/pve/mapping/pci.cfg", "gpu\n\tmap node=pve1,path=0000:02:00\n");
    let [by_script, by_card] = ["hostpci0: 02:00", "hostpci0: 01:00"].map(|it| boot.old_guest(it));
    boot.set_hookscript(by_script, Some(&format!("local:snippets/{first}.sh")));
    let detached = boot.guest_with_script("order=1,up=0", "");
    boot.set_hookscript(detached, Some(&format!("local:snippets/{detached}.sh")));
    boot.add_line(detached, "hostpci0: 0000:01:00.0,pcie=1");
    boot.miss_ceph(&[first, detached], &[first, detached]);

    // The script of a second guest would stop the first one, which is a reason of its own.
    std::fs::remove_file(boot.node.path("/owner")).unwrap();
    boot.start_by_hand(by_script);
    boot.start_by_hand(by_card);
    boot.assert_stay_down(&[(first, is_rival(by_script)), (detached, is_rival(by_card))]);
    assert!(boot.runs(by_script) && boot.pre_starts(first) == 1, "{}", boot.said());
    boot.assert_starts_by_its_number(first);
    assert!(!boot.runs(by_script), "the script does what it is for");
}

/// Once somebody has started it, HA has the standby in the state `started`, like any other guest.
#[test]
fn a_guest_stays_down_whose_standby_was_started_through_ha() {
    let mut boot = Boot::new();
    let with_disk = boot.guest_with(&boot.plug_in("sdb"));
    let with_card = boot.guest_with_script("order=0,up=0", "");
    boot.add_line(with_card, "hostpci0: 01:00");
    let standbys = ["scsi1: /dev/sdb", "hostpci0: 01:00"].map(|config| boot.old_guest(config));
    let resources = standbys.map(|vmid| format!("vm: {vmid}\n\tstate stopped\n\n"));
    boot.node.write("/etc/pve/ha/resources.cfg", &resources.concat());
    boot.miss_ceph(&[with_disk, with_card], &[with_card]);
    for standby in standbys {
        boot.start_by_hand(standby);
        boot.wait_for("HA to start the standby", |boot| boot.runs(standby));
    }
    let [by_disk, by_card] = standbys;
    boot.assert_stay_down(&[(with_disk, has_its_disk(by_disk)), (with_card, is_rival(by_card))]);
}

#[test]
fn a_guest_waits_while_its_mounts_cannot_be_read() {
    let mut boot = Boot::new();
    let vmid = boot.guest_with(&boot.plug_in("sdb"));
    boot.defer(&[vmid]);
    std::fs::create_dir(boot.node.path("/proc/swaps")).unwrap();
    boot.node.lab.resume("all");
    boot.wait_for("the doubt", |boot| boot.said().contains("/proc/swaps") || boot.runs(vmid));
    boot.await_rounds(2);
    assert!(!boot.runs(vmid), "{}", boot.said());
    std::fs::remove_dir(boot.node.path("/proc/swaps")).unwrap();
    boot.recover(&[vmid]);
}

#[test]
fn a_guest_whose_place_is_taken_is_not_handed_back_to_ha() {
    let mut boot = Boot::new();
    let vmid = boot.guest_with(&boot.plug_in("sdb"));
    boot.set_hookscript(vmid, None);
    boot.node.write(&format!("/fakes.fail/{vmid}"), "1\nstart failed: got timeout\n");
    given_up(&mut boot, "vm", vmid);
    boot.mount("sdb/sdb1", "/mnt");
    boot.assert_stay_down(&[(vmid, "one of its disks is in use on the host".to_owned())]);
    assert!(!boot.said().contains("handed back"), "{}", boot.said());
}

#[test]
fn guests_come_back_that_only_seem_to_share_a_disk() {
    let mut boot = Boot::new();
    let disks = ["sdb", "sdc", "sdd", "sde", "sdf", "sdg"].map(|disk| boot.plug_in(disk));
    let [read_only, unused, old_copy, in_a_pair, pending, backed_up] = &disks;
    let iso = "local:iso/debian.iso,media=cdrom";
    boot.node.write("/var/lib/vz/template/iso/debian.iso", "");
    let clone_of = |vmid| format!("local:9/base-9-disk-0.raw/{vmid}/vm-{vmid}-disk-0.qcow2");
    let mut guests = Vec::from_iter(disks.iter().map(|disk| boot.guest_with(disk)));
    guests.extend([boot.guest_with(iso), boot.guest_with(&clone_of(1))]);
    let tagged = boot.old_guest(&format!("lock: backup\nscsi1: {old_copy}"));
    let in_backup = boot.old_guest(&format!("scsi1: {backed_up}"));
    let peers = [
        boot.old_guest(&format!("onboot: 1\nstartup: order=2,up=0\nscsi1: {in_a_pair}")),
        boot.local_guest("order=2,up=0"),
    ];
    boot.add_line(peers[1], &format!("scsi1: {pending}\n[PENDING]\nmemory: 128"));
    boot.defer(&guests);
    boot.add_line(tagged, "tags: old");

    let spare = boot.old_guest("name: spare");
    let drives = format!("scsi1: {read_only},ro=1\nunused0: {unused}\nide2: {iso}");
    boot.add_line(spare, &format!("{drives}\nscsi2: {}", clone_of(2)));
    boot.start_by_hand(spare);
    boot.begin_backup(in_backup);
    guests.extend([spare, peers[0], peers[1]]);
    boot.recover(&guests);
    assert!(boot.mails().is_empty(), "{}", boot.mails());
}

impl Boot {
    /// Leaves a stopped VM as its backup does: locked, and with a process but no start task.
    pub(super) fn begin_backup(&mut self, vmid: u32) {
        // This stands for the task's worker, and then for QEMU.
        let sleep = ["-c", "import time; time.sleep(600)", "-id", &vmid.to_string()];
        self.begin(self.command("python3", &sleep), "/backup.log");
        let pid = self.children.last().unwrap().id();
        symlink(format!("/proc/{pid}"), self.node.path(&format!("/proc/{pid}"))).unwrap();
        self.running_task(pid, "vzdump", &vmid.to_string());
        self.node.write("/backup-runs", "1");
        self.add_line(vmid, "lock: backup");
        self.node.write(&format!("/var/run/qemu-server/{vmid}.pid"), &format!("{pid}\n"));
    }
}

#[test]
fn guests_come_back_whose_devices_are_not_mounted_by_an_administrator() {
    let mut boot = Boot::new();
    let disks = ["sdb", "sdc", "sdd", "sde"].map(|disk| boot.plug_in(disk));
    let guests = disks.map(|disk| boot.guest_with(&disk));
    boot.mount("sdb/sdb1", "/srv/from-fstab");
    boot.plug_in("sdf");
    let container = super::container(&boot);
    let config = format!("/etc/pve/nodes/pve1/lxc/{container}.conf");
    boot.node.append(&config, "mp0: /dev/sdf1,mp=/data\nmp1: /srv/from-fstab,mp=/srv\n");
    boot.defer(&guests);

    boot.stack("dm-3", "sdc");
    std::fs::create_dir_all(boot.node.path("/proc/7/fd")).unwrap();
    symlink("/dev/sdd", boot.node.path("/proc/7/fd/3")).unwrap();
    boot.mount("sdf/sdf1", &format!("/var/lib/lxc/{container}/rootfs/data"));
    let lasting = boot.read("/proc/self/mountinfo");
    boot.mount("sde/sde1", "/mnt/for-a-moment");
    boot.await_rounds(1);
    boot.node.write("/proc/self/mountinfo", &lasting);
    let config = format!("/etc/pve/nodes/pve1/lxc/{}.conf", new_vmid());
    boot.node.write(&config, "mp0: /srv/from-fstab,mp=/srv\n");
    boot.recover(&guests);
    assert!(boot.log("vzstart").contains("TASK OK") && boot.mails().is_empty(), "{}", boot.said());
}

#[test]
fn a_guest_comes_back_beside_guests_that_only_have_its_script() {
    let mut boot = Boot::new();
    let [helper, in_backup, by_cron, onboot] =
        ["", "", "", "onboot: 1"].map(|it| boot.old_guest(it));
    let starts_helper = format!(
        "if [ $2 = pre-start -a $(cat main) = $1 -a ! -e calls.{helper} ]; then \
            qm start {helper}; fi\n"
    );
    let vmid = boot.guest_with_script("order=1,up=0", &starts_helper);
    boot.node.write("/main", &vmid.to_string());
    for other in [helper, in_backup, by_cron, onboot] {
        boot.set_hookscript(other, Some(&format!("local:snippets/{vmid}.sh")));
    }
    boot.miss_ceph(&[vmid], &[vmid]);
    boot.begin_backup(in_backup);
    boot.start_by_hand(by_cron);
    boot.recover(&[vmid, helper, by_cron, onboot]);
}
