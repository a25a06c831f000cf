//! Disks that Proxmox VE maps before it calls the hook, while a neighbour runs on the node's dead
//! kernel client. tests/lab/qm and tests/lab/pct map them when Proxmox VE does.

use crate::common::guest::READ_BACK;
use crate::common::kernel::{Disk, KRBD, Kernel, KernelNode, disk, on_the_kernel};
use crate::common::node::{DEFAULT, Ran};
use crate::{assert_documented, documented, lines_of};
use std::time::Duration;

const QM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/qm");
pub const PCT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/pct");
const WINDOWS: &str = "ostype: win11\n";
const LIMIT: Duration = Duration::from_secs(1000);

/// An attached VM with two disks and a cloud-init image, like the one of the incident.
struct Vm<'a> {
    kernel: &'a Kernel,
    node: KernelNode<'a>,
    vmid: u32,
    config: String,
    /// The cloud-init image comes last.
    disks: Vec<Disk>,
}

impl<'a> Vm<'a> {
    fn new(kernel: &'a Kernel, ostype: &str) -> Self {
        let vmid = kernel.new_vmid();
        let names = ["disk-0", "disk-1", "cloudinit"];
        let disks = Vec::from(names.map(|name| disk(KRBD, format!("vm-{vmid}-{name}"))));
        disks.iter().for_each(|disk| kernel.image(disk, DEFAULT));
        let config = format!(
            "hookscript: local:snippets/rbd-preflight\n\
                ide2: ceph-krbd:vm-{vmid}-cloudinit,media=cdrom\nname: xds-dev-{vmid}\n{ostype}\
                scsi0: ceph-krbd:vm-{vmid}-disk-0,size=8M\n\
                scsi1: ceph-krbd:vm-{vmid}-disk-1,size=8M\n"
        );
        let node = kernel.node(1);
        prepare(node);
        node.guest(vmid, &config);
        Self { kernel, node, vmid, config, disks }
    }

    fn qm(&self, command: &str) -> Ran {
        self.node.within(LIMIT, &format!("{QM} {command} {}", self.vmid))
    }

    /// Lets it run since before the test, without the time that its hooks would take.
    fn runs(&self) {
        self.node.must(&format!("RBD_PREFLIGHT=/bin/true {QM} start {}", self.vmid));
    }

    /// Stops it, which must leave the next start possible and nothing mapped.
    fn stop(&self) -> Ran {
        let ran = self.qm("stop");
        assert_eq!(ran.code, 0, "{ran:#?}");
        assert!(!ran.stderr.contains("blocked"), "{ran:#?}");
        let mapped = self.node.mapped();
        let is_mapped = |disk: &Disk| mapped.iter().any(|mapping| mapping.spec == disk.spec());
        assert!(!self.disks.iter().any(is_mapped), "{mapped:?}");
        ran
    }

    /// Starts it, and asserts that it runs, that what it writes reaches Ceph and can be read back,
    /// and that its images have no configuration of their own afterwards.
    fn start(&self) -> Ran {
        let ran = self.qm("start");
        assert_eq!(ran.code, 0, "{ran:#?}");
        let pid = self.node.must(&format!("cat /var/run/qemu-server/{}.pid", self.vmid));
        assert!(self.node.writes(pid.trim().parse().unwrap()));
        for disk in &self.disks {
            let (device, text) = (self.node.device(disk), format!("written to {}", disk.image));
            let place = "bs=4k count=1 status=none";
            let read = self.node.must(&format!(
                "printf '%4096s' '{text}' | dd of={device} {place} seek=512 oflag=direct \
                    iflag=fullblock && dd if={device} {place} skip=512 iflag=direct"
            ));
            assert_eq!(read.trim(), text);
            let export = format!("{READ_BACK} --leave-lock {} - | grep -ac '{text}'", disk.spec());
            assert_eq!(self.kernel.host("sh", &["-c", &export]).trim(), "1");
            assert_eq!(map_options(self.kernel, disk), "", "{ran:#?}");
        }
        ran
    }

    /// Returns the text with the names of the incident.
    fn as_documented(&self, text: &str) -> String {
        // The neighbour was created just before it.
        let text = text.replace(&(self.vmid - 1).to_string(), "<neighbour>");
        let text = text.replace(&self.vmid.to_string(), "516").replace("<neighbour>", "515");
        text.replace("rbd/vm-", "xds_kvm_dev_data/vm-")
    }
}

pub fn install_snippet(node: KernelNode<'_>) {
    let snippet = "/var/lib/vz/snippets/rbd-preflight";
    node.put(snippet, include_str!("../../hooks/rbd-preflight"));
    node.must(&format!("chmod 755 {snippet}"));
}

/// An emulated node on a busy machine needs more time to connect than a real one.
fn prepare(node: KernelNode<'_>) {
    install_snippet(node);
    node.put(
        "/etc/rbd-preflight/config.yaml",
        "connect_timeout: 60\ncheck_deadline: 120\ndeadline: 900\n",
    );
}

/// Starts a VM without the hook, and returns its disk.
fn neighbour(kernel: &Kernel, ostype: &str) -> (u32, Disk) {
    let vmid = kernel.new_vmid();
    let disk = disk(KRBD, format!("vm-{vmid}-disk-0"));
    kernel.image(&disk, DEFAULT);
    kernel.node(1).guest(vmid, &format!("{ostype}scsi0: ceph-krbd:{},size=8M\n", disk.image));
    kernel.node(1).must(&format!("{QM} start {vmid}"));
    (vmid, disk)
}

/// Returns the lines of the image's metadata that are about its map options.
fn map_options(kernel: &Kernel, disk: &Disk) -> String {
    let all = kernel.rbd(&["image-meta", "list", &disk.spec()]);
    all.lines()
        .filter(|line| line.contains("map_options") || line.contains("map-options"))
        .collect()
}

/// Returns a VM that was running when its neighbour's client died, and has been stopped since.
fn stopped_beside<'a>(kernel: &'a Kernel, ostype: &str, neighbours: &str) -> Vm<'a> {
    let (_, other) = neighbour(kernel, neighbours);
    let vm = Vm::new(kernel, ostype);
    vm.runs();
    vm.node.blocklist_client_of(&other);
    vm.stop();
    vm
}

#[test]
fn the_incidents_vm_starts_with_a_plain_qm_start() {
    on_the_kernel(|kernel| {
        let (_, other) = neighbour(kernel, "");
        let vm = Vm::new(kernel, "");
        vm.runs();
        let dead = vm.node.blocklist_client_of(&other);
        let stopped = vm.stop().stderr;
        assert_sounds_cured(&stopped);
        let said = stopped + &vm.start().stderr;
        // The example leaves out the lines that depend on how fast the node is.
        let (said, example) = (lines_of(&vm.as_documented(&said)), documented("# qm stop 516"));
        for line in lines_of(example).iter().filter(|line| line.starts_with("rbd-preflight: ")) {
            assert!(said.contains(line), "`{line}` is not in {said:#?}");
        }
        assert_eq!(vm.node.client_of(&other), dead, "the neighbour is left alone");
        assert_eq!(Vec::from_iter(kernel.newly_blocklisted()), [dead]);
    });
}

/// Its cloud-init image is first mapped without options, like the neighbour's disk.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_windows_guest_starts_beside_a_linux_neighbour() {
    on_the_kernel(|kernel| drop(stopped_beside(kernel, WINDOWS, "").start()));
}

/// Its cloud-init image is mapped a second time, with `rxbounce` like the neighbour's disk.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_windows_guest_starts_beside_a_windows_neighbour() {
    on_the_kernel(|kernel| drop(stopped_beside(kernel, WINDOWS, WINDOWS).start()));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn the_pools_map_options_still_apply() {
    struct PoolOption<'a>(&'a Kernel);
    impl Drop for PoolOption<'_> {
        fn drop(&mut self) {
            self.0.rbd(&["config", "pool", "remove", "rbd", "rbd_default_map_options"]);
        }
    }
    on_the_kernel(|kernel| {
        kernel.rbd(&["config", "pool", "set", "rbd", "rbd_default_map_options", "ms_mode=secure"]);
        let _removed = PoolOption(kernel);
        let vm = stopped_beside(kernel, "", "");
        vm.start();
        let mapped = vm.node.mapped();
        assert!(mapped.iter().all(|it| it.options.contains("ms_mode=secure")), "{mapped:?}");
    });
}

/// No post-stop hook follows a failed start.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn it_starts_after_a_start_that_has_failed_for_another_reason() {
    on_the_kernel(|kernel| {
        let vm = stopped_beside(kernel, "", "");
        vm.node.must("touch /run/lab-qm-fails");
        let ran = vm.qm("start");
        assert!(ran.code == 255 && ran.stderr.contains("QEMU exited with code 1"), "{ran:#?}");
        vm.start();
    });
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn it_starts_on_another_node() {
    on_the_kernel(|kernel| {
        let vm = stopped_beside(kernel, "", "");
        assert!(map_options(kernel, &vm.disks[2]).contains("noshare"));
        let vm = Vm { node: kernel.node(2), ..vm };
        prepare(vm.node);
        vm.node.guest(vm.vmid, &vm.config);
        vm.start();
    });
}

/// Runs only the stop with today's program. `RBD_PREFLIGHT_EARLIER` lists the programs of earlier
/// releases, and tests/run builds them.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn earlier_releases_start_a_guest_whose_image_has_the_option() {
    let programs = std::env::var("RBD_PREFLIGHT_EARLIER").expect("tests/run kernel sets it");
    on_the_kernel(|kernel| {
        let vm = stopped_beside(kernel, "", "");
        for program in programs.split(':') {
            assert!(map_options(kernel, &vm.disks[2]).contains("noshare"));
            let ran = vm.node.run(&format!("RBD_PREFLIGHT={program} {QM} start {}", vm.vmid));
            assert!(ran.code == 0 && ran.stderr.contains("3 RBD disks checked"), "{ran:#?}");
            vm.node.assert_ready(&vm.disks);
            vm.stop();
        }
        vm.start();
    });
}

/// No hook has run since the client died.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_that_was_already_stopped_is_named_and_started_by_the_tool() {
    on_the_kernel(|kernel| {
        let (_, other) = neighbour(kernel, "");
        let vm = Vm::new(kernel, "");
        let (node, vmid) = (vm.node, vm.vmid);
        node.blocklist_client_of(&other);
        let ran = vm.qm("start");
        assert!(ran.code == 255 && ran.stderr.contains("cloudinit: rbd: sysfs write"), "{ran:#?}");
        let check = node.preflight(&format!("check {vmid}"));
        let start = format!("rbd-preflight start {vmid}");
        assert!(check.code == 3 && check.stdout.contains(&start), "{check:#?}");
        for code in ["[not-mapped]", "[node-client-blocklisted]"] {
            assert!(check.stdout.contains(code), "{code}: {check:#?}");
        }
        // The example has the verdict, and the finding that names the cure.
        let mut paragraphs = check.stdout.split("\n\n");
        let verdict = paragraphs.next().unwrap();
        let finding = paragraphs.find(|it| it.contains("[cloudinit-before-hook]")).unwrap();
        let shown = format!(
            "# qm start 516\n{}# rbd-preflight check 516\n{verdict}\n…\n{finding}",
            ran.stderr
        );
        assert_documented("[cloudinit-before-hook]", &vm.as_documented(&shown));
        node.stand_in("qm", &format!("exec {QM} \"$@\""));
        let ran = node.run(&format!("PATH=/run/lab-path:$PATH {start} --yes"));
        assert!(ran.code == 0 && ran.stdout.contains("is running, after 1 try"), "{ran:#?}");
        node.assert_ready(&vm.disks);
    });
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn mode_report_names_the_incident_and_its_advice_works() {
    on_the_kernel(|kernel| {
        let (_, other) = neighbour(kernel, "");
        let vm = Vm::new(kernel, "");
        vm.node.must("echo 'mode: report' >>/etc/rbd-preflight/config.yaml");
        vm.runs();
        vm.node.blocklist_client_of(&other);
        let on_ceph = || {
            let of = |disk: &Disk| {
                let metadata = kernel.rbd(&["image-meta", "list", &disk.spec()]);
                (metadata, kernel.features(disk), kernel.lock_owner(disk))
            };
            (Vec::from_iter(vm.disks.iter().map(of)), kernel.newly_blocklisted())
        };
        let before = on_ceph();
        let said = vm.qm("stop").stderr;
        println!("{said}");
        for words in ["on the OSD blocklist", "noshare", "give it `mode: repair`"] {
            assert!(said.contains(words), "`{words}` is not in {said}");
        }
        assert_eq!((vm.qm("start").code, on_ceph()), (255, before));

        let check = vm.node.check(vm.vmid);
        for finding in check["findings"].as_array().unwrap() {
            for command in finding["remedy"]["commands"].as_array().unwrap() {
                println!("{command}");
                vm.node.must(command.as_str().unwrap());
            }
        }
        vm.start();
    });
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn in_mode_report_the_line_that_start_prints_cures_the_incident() {
    on_the_kernel(|kernel| {
        let (_, other) = neighbour(kernel, "");
        let vm = Vm::new(kernel, "");
        let (node, vmid) = (vm.node, vm.vmid);
        node.must("echo 'mode: report' >>/etc/rbd-preflight/config.yaml");
        vm.runs();
        let dead = node.blocklist_client_of(&other);
        vm.qm("stop");
        let on_ceph = |disk: &Disk| {
            let metadata = kernel.rbd(&["image-meta", "list", &disk.spec()]);
            (metadata, kernel.features(disk), kernel.lock_owner(disk))
        };
        let own_disks = || Vec::from_iter(vm.disks.iter().map(on_ceph));
        let (own_before, other_before) = (own_disks(), on_ceph(&other));
        node.stand_in("qm", &format!("exec {QM} \"$@\""));
        let start = format!("rbd-preflight start {vmid}");
        let run_start = || node.within(LIMIT, &format!("PATH=/run/lab-path:$PATH {start} --yes"));

        let [in_check, in_report] = ["check", "report"].map(|mode| {
            node.must(&format!(
                "sed -i 's/^mode: .*/mode: {mode}/' /etc/rbd-preflight/config.yaml"
            ));
            let ran = run_start();
            println!("{}", ran.stdout);
            assert!(ran.code == 3 && !ran.stdout.contains("try 2"), "{ran:#?}");
            ran.stdout.lines().last().unwrap().to_owned()
        });
        assert_eq!((own_disks(), &in_check), (own_before, &in_report));
        let advice = in_report;
        let [_, line, to_file, command, _] = advice.split('`').collect::<Vec<_>>()[..] else {
            panic!("{advice}")
        };
        let file = to_file.split_whitespace().nth(4).unwrap().trim_end_matches('.');
        assert_eq!(command, start);
        node.must(&format!("echo '{line}' >>{file}"));

        let ran = run_start();
        println!("{}", ran.stdout);
        assert!(ran.code == 0 && ran.stdout.contains("is running, after 1 try"), "{ran:#?}");
        node.assert_ready(&vm.disks);
        assert_eq!((on_ceph(&other), node.client_of(&other)), (other_before, dead));
    });
}

/// An attached container of a real LXC.
struct Container<'a> {
    node: KernelNode<'a>,
    ctid: u32,
    volume: Disk,
    neighbour: u32,
    /// The records that it had flushed when it was last asked.
    flushed: u32,
}

impl<'a> Container<'a> {
    /// Returns one that runs on the same kernel client as a neighbour. That client is dead.
    fn on_a_dead_client(kernel: &'a Kernel) -> Self {
        let (node, (neighbour, other)) = (kernel.node(1), neighbour(kernel, ""));
        let ctid = kernel.new_vmid();
        let volume = disk(KRBD, format!("vm-{ctid}-disk-0"));
        kernel.image_with(&volume, DEFAULT, "ext4");
        prepare(node);
        let rootfs = format!("rootfs: ceph-krbd:{},size=8M", volume.image);
        node.container(ctid, &format!("hookscript: local:snippets/rbd-preflight\n{rootfs}\n"));
        node.must(&format!("RBD_PREFLIGHT=/bin/true {PCT} start {ctid}"));
        let mut container = Self { node, ctid, volume, neighbour, flushed: 0 };
        container.assert_writes();
        assert_eq!(node.blocklist_client_of(&other), node.client_of(&container.volume));
        container
    }

    fn pct(&self, command: &str) {
        let ran = self.node.within(LIMIT, &format!("{PCT} {command} {}", self.ctid));
        assert_eq!(ran.code, 0, "{command}: {ran:#?}\npost-stop: {}", self.said_after_stop());
    }

    fn said_after_stop(&self) -> String {
        self.node.run(&format!("cat /run/lab-container.{}.post-stop", self.ctid)).stdout
    }

    /// Asserts that it has found its earlier records, and has written and read back more.
    fn assert_writes(&mut self) {
        let state = self.node.must(&format!("cat /run/lab-container.{}", self.ctid));
        let numbers: Vec<Option<u32>> = state.split(' ').map(|word| word.parse().ok()).collect();
        let [Some(found), Some(flushed)] = numbers[..] else { panic!("{state}") };
        assert!(found >= self.flushed && flushed > found, "{state}, after {}", self.flushed);
        self.flushed = flushed;
    }
}

/// Asserts that these commands of `pct` alone bring a container back from a dead client.
fn cured_by<'a>(kernel: &'a Kernel, commands: &[&str]) -> Container<'a> {
    let mut container = Container::on_a_dead_client(kernel);
    commands.iter().for_each(|command| container.pct(command));
    container.assert_writes();
    let said = container.said_after_stop();
    assert!(said.contains("done: set the map options") && !said.contains("cloud"), "{said}");
    assert_sounds_cured(&said);
    container
}

fn assert_sounds_cured(said: &str) {
    for words in ["blocked", "not done", "ran out of time", "failed"] {
        assert!(!said.to_lowercase().contains(words), "{said}");
    }
}

#[test]
fn a_container_is_cured_by_pct_stop() {
    on_the_kernel(|kernel| drop(cured_by(kernel, &["stop", "start"])));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_is_cured_by_pct_shutdown() {
    on_the_kernel(|kernel| drop(cured_by(kernel, &["shutdown", "start"])));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_is_cured_by_a_poweroff_from_inside() {
    on_the_kernel(|kernel| drop(cured_by(kernel, &["poweroff-inside", "start"])));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_is_cured_by_a_backup_in_stop_mode() {
    on_the_kernel(|kernel| drop(cured_by(kernel, &["backup"])));
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_is_cured_by_pct_reboot_and_then_reboots_from_inside() {
    on_the_kernel(|kernel| {
        let mut container = cured_by(kernel, &["reboot"]);
        assert!(map_options(kernel, &container.volume).contains("noshare"));
        container.pct("reboot-inside");
        container.assert_writes();

        let Container { node, ctid, volume, neighbour, .. } = container;
        node.must(&format!("{QM} stop {neighbour}"));
        let ran = node.preflight(&format!("repair {ctid} --yes"));
        assert_eq!((ran.code, map_options(kernel, &volume).as_str()), (0, ""), "{ran:#?}");
    });
}

/// A reboot from inside calls no hookscript.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_container_that_reboots_from_inside_is_warned_of_and_started_by_the_tool() {
    on_the_kernel(|kernel| {
        let mut container = Container::on_a_dead_client(kernel);
        let (node, ctid) = (container.node, container.ctid);
        let check = node.preflight(&format!("check {ctid}")).stdout;
        let start = format!("rbd-preflight start {ctid}");
        assert!(check.contains("a reboot from inside the container may fail"), "{check}");
        assert!(check.contains(&start), "{check}");
        assert_eq!(node.run(&format!("{PCT} reboot-inside {ctid}")).code, 255);
        node.stand_in("pct", &format!("exec {PCT} \"$@\""));
        node.must(&format!("PATH=/run/lab-path:$PATH {start} --yes"));
        container.assert_writes();
    });
}
