//! Features that are enabled while a guest has its disk mapped. krbd does not notice them, so the
//! guest's later writes are missing from the object map.

use crate::assert_said;
use crate::common::kernel::{Disk, KRBD, Kernel, KernelNode, disk, on_the_kernel};
use crate::common::node::Ran;

/// The offset in MiB at which the guest writes. The image has no object there beforehand.
const PLACE: u32 = 20;
const PLAIN: &str = "layering";
const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";
/// An emulated node on a busy machine is slow.
const PATIENT: &str = "check_deadline: 200\nconnect_timeout: 100\ndeadline: 280\n";

/// A guest whose disk was mapped when the image had no object map.
struct Guest<'a> {
    kernel: &'a Kernel,
    node: KernelNode<'a>,
    vmid: u32,
    disk: Disk,
    process: u32,
}

impl<'a> Guest<'a> {
    /// If `hooked` is set, the hook runs at the start but is not allowed to enable features.
    /// Otherwise, the hook is attached after the start.
    fn start(kernel: &'a Kernel, hooked: bool) -> Self {
        let (node, vmid) = (kernel.node(1), kernel.new_vmid());
        let disk = disk(KRBD, format!("vm-{vmid}-disk-0"));
        kernel.rbd(&["create", "--size", "64M", "--image-feature", PLAIN, &disk.spec()]);
        node.guest(vmid, &format!("scsi0: {}:{},size=64M\n", KRBD.id, disk.image));
        if hooked {
            node.put(SETTINGS, &format!("{PATIENT}change: {{ features: false }}\n"));
            assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
        }
        assert_eq!(node.pve_start(std::slice::from_ref(&disk)), [0]);
        let process = node.run_guest(vmid, &disk);
        node.put(SETTINGS, PATIENT);
        Self { kernel, node, vmid, disk, process }
    }

    fn hook(&self, phase: &str, code: i32, said: &[&str]) {
        let ran = self.node.preflight(&format!("hook {} {phase}", self.vmid));
        assert_said(&ran, code, said);
    }

    fn enable_features(&self) {
        let spec = self.disk.spec();
        self.kernel.rbd(&["feature", "enable", &spec, "exclusive-lock", "object-map", "fast-diff"]);
    }

    fn rebuild(&self) {
        self.kernel.rbd(&["object-map", "rebuild", "--no-progress", &self.disk.spec()]);
    }

    fn write(&self, text: &str) {
        let device = self.node.device(&self.disk);
        self.node.must(&format!(
            "yes {text} | head -c 4096 | dd of={device} bs=4096 count=1 seek={} oflag=direct \
                conv=notrunc,nocreat iflag=fullblock status=none",
            PLACE * 256
        ));
    }

    fn read(&self) -> String {
        let device = self.node.device(&self.disk);
        let read =
            format!("dd if={device} bs=4096 count=1 skip={} iflag=direct status=none", PLACE * 256);
        self.node.must(&format!("{read} | tr -d '\\0' | head -n 1")).trim().to_owned()
    }

    /// Stops the VM as Proxmox VE does, which unmaps the disks before it calls the post-stop hook.
    /// There is no pre-stop phase if the guest shuts itself down.
    fn stop(&self, by_proxmox_ve: bool) {
        if by_proxmox_ve {
            self.hook("pre-stop", 0, &[]);
        }
        self.node.kill(self.process);
        self.node.must(&format!("rm /var/run/qemu-server/{}.pid", self.vmid));
        self.node.unmap(std::slice::from_ref(&self.disk));
    }

    /// Starts the guest through the hook, and asserts that it reads back what it wrote.
    fn assert_reads_after_start(&self, text: &str) {
        self.hook("pre-start", 0, &["continuing with the start"]);
        assert_eq!(self.node.pve_start(std::slice::from_ref(&self.disk)), [0]);
        assert_eq!(self.read(), text);
        let features = self.kernel.features(&self.disk);
        assert!(features.contains(&"object-map".to_owned()), "{features:?}");
        assert_eq!(self.kernel.flags(&self.disk.spec()), [""; 0]);
        self.node.unmap(std::slice::from_ref(&self.disk));
    }
}

/// Asserts the exit code and the output of `check` or `repair`, regardless of line wrapping.
fn assert_shown(ran: &Ran, code: i32, words: &[&str]) {
    assert_eq!(ran.code, code, "{ran:#?}");
    let said = format!("{}{}", ran.stdout, ran.stderr);
    let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
    for word in words {
        assert!(said.contains(word), "`{word}` is not in {ran:#?}");
    }
}

/// This holds whether the hook was attached before or after the start, and however the guest stops.
#[test]
fn a_guest_reads_what_it_wrote_past_its_object_map() {
    on_the_kernel(|kernel| {
        for hooked in [true, false] {
            let guest = Guest::start(kernel, hooked);
            guest.enable_features();
            guest.rebuild();
            guest.write("written");
            let said = guest.node.preflight(&format!("check {}", guest.vmid));
            assert_shown(&said, 4, &["object-map-incomplete", "rbd", "feature disable"]);
            guest.stop(!hooked);
            guest.assert_reads_after_start("written");
        }
    });
}

/// The guest shuts itself down, so no hook sees its device. Only `attach` has seen it.
#[test]
fn a_guest_that_was_attached_while_it_ran_reads_what_it_wrote() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, false);
        guest.enable_features();
        guest.rebuild();
        guest.write("written");
        // The node has no `qm`, so put the hook in the config first, as it would be in an upgrade.
        let config = format!("/etc/pve/qemu-server/{}.conf", guest.vmid);
        guest.node.must(&format!("echo 'hookscript: local:snippets/rbd-preflight' >>{config}"));
        guest.node.must("mkdir -p /var/lib/vz/snippets");
        let ran = guest.node.preflight("attach --update --yes");
        assert!(ran.code == 0 && !ran.stderr.contains("not recorded"), "{ran:#?}");
        guest.stop(false);
        guest.assert_reads_after_start("written");
    });
}

/// The command that `check` suggests preserves the data of a guest that keeps writing.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn the_command_that_check_prints_helps_while_the_guest_runs() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, false);
        guest.enable_features();
        guest.rebuild();
        guest.write("before");
        let check = guest.node.check(guest.vmid);
        let finding = &check["findings"][0];
        assert_eq!(finding["code"], "object-map-incomplete", "{check:#}");
        let command = finding["remedy"]["commands"][0].as_str().unwrap();
        let id = kernel.image_id(&guest.disk.spec());
        let late = guest.node.run(&command.replacen(&id, "0123456789ab", 1));
        assert_shown(&late, 1, &["nothing was done"]);
        guest.node.must(command);
        guest.write("after");
        assert!(guest.node.writes(guest.process), "the guest goes on writing");
        guest.stop(false);
        guest.assert_reads_after_start("after");
    });
}

/// This is the state that Proxmox VE itself leaves: the object map is flagged invalid and not used.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn features_that_were_enabled_without_a_rebuild_do_no_harm() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, true);
        guest.enable_features();
        guest.write("written");
        let said = guest.node.preflight(&format!("check {}", guest.vmid));
        assert_shown(&said, 0, &["is shut down: rebuild the object map"]);
        guest.stop(false);
        guest.assert_reads_after_start("written");
    });
}

/// Proxmox VE maps the volume of a container before it calls the hook.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_does_not_start_on_an_object_map_without_its_data() {
    on_the_kernel(|kernel| {
        let (node, ctid) = (kernel.node(1), kernel.new_vmid());
        let volume = disk(KRBD, format!("vm-{ctid}-disk-0"));
        kernel.rbd(&["create", "--size", "64M", "--image-feature", PLAIN, &volume.spec()]);
        node.container(ctid, &format!("rootfs: {}:{},size=64M\n", KRBD.id, volume.image));
        let mapped = std::slice::from_ref(&volume);
        assert_eq!(node.pve_start(mapped), [0]);
        let guest = Guest { kernel, node, vmid: ctid, disk: volume.clone(), process: 0 };
        // The container is never seen running in this test; only the stop that follows matters.
        guest.enable_features();
        guest.rebuild();
        guest.write("written");
        // No post-stop hook has run, so the next pre-start finds the incomplete object map.
        assert_said(&node.hook(ctid), 4, &["object-map-incomplete", "rbd-preflight repair"]);
        // Wait until the mapping is too old to count as about to be opened.
        node.must("sleep 11");
        assert_shown(&node.preflight(&format!("repair {ctid} --yes")), 0, &["done: rebuild"]);
        assert_eq!(node.pve_start(mapped), [0]);
        assert_said(&node.hook(ctid), 0, &["continuing with the start"]);
        assert_eq!(guest.read(), "written");
    });
}

/// A repair that ends after its first rebuild, and then the usual rebuild by hand. Each is followed
/// by a rollback to a snapshot whose map is still invalid.
#[test]
fn a_guest_reads_its_data_after_a_rollback() {
    on_the_kernel(|kernel| {
        let guest = Guest::start(kernel, false);
        let (node, spec) = (&guest.node, guest.disk.spec());
        let disks = std::slice::from_ref(&guest.disk);
        let snap =
            |verb, name| kernel.rbd(&["snap", verb, "--no-progress", &format!("{spec}@{name}")]);
        guest.write("written");
        guest.stop(false);
        snap("create", "old");
        snap("create", "new");
        guest.enable_features();
        node.must("mkdir -p /tmp/once");
        node.put(
            "/tmp/once/rbd",
            "#!/bin/sh\nmkdir /tmp/once/used || exit 5\nexec /usr/bin/rbd \"$@\"\n",
        );
        let repair = format!("rbd-preflight repair {} --yes", guest.vmid);
        let ran = node.run(&format!("chmod 755 /tmp/once/rbd && PATH=/tmp/once:$PATH {repair}"));
        assert!(format!("{ran:?}").contains("FAILED: rebuild"), "{ran:#?}");
        snap("rollback", "new");
        assert_eq!(node.pve_start(disks), [0]);
        assert_eq!(guest.read(), "written");
        node.unmap(disks);

        guest.rebuild();
        snap("rollback", "new");
        assert_eq!(node.pve_start(disks), [0]);
        assert_eq!(guest.read(), "", "librbd no longer has this fault");
        // This device has loaded the wrong map, so the guest must not get it.
        node.put(SETTINGS, &format!("{PATIENT}rebuild_deadline: 0\n"));
        guest.hook("pre-start", 0, &["done: unmap", "done: flag the object map"]);
        assert_eq!(node.pve_start(disks), [0]);
        assert_eq!(guest.read(), "written");
        node.unmap(disks);
    });
}
