//! Tests what `check` reports for a guest that fails to start although its disks are ready, and for
//! a guest that the settings exclude.

use super::advice::cure;
use crate::common::node::{DEFAULT, Node, alarms, codes, finding, new_vmid};
use rbd_preflight::rbd::findings::Code;
use serde_json::{Value, json};
use std::net::TcpListener;
use std::time::{SystemTime, UNIX_EPOCH};

const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";
pub const QEMU_EXITED: &str = "TASK ERROR: start failed: QEMU exited with code 1\n";
const NO_MEMORY: &str = "kvm: cannot set up guest memory 'pc.ram': Cannot allocate memory";

fn config(vmid: u32) -> String {
    format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf")
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Writes the log of a task that started `ago` seconds ago.
pub fn task(node: &Node, ago: u64, kind: &str, vmid: u32, log: &str) {
    let at = format!("{:08X}", now() - ago);
    let upid = format!("UPID:pve1:0000ABCD:00001234:{at}:{kind}:{vmid}:root@pam:");
    node.write(&format!("/var/log/pve/tasks/{}/{upid}", &at[7..]), log);
}

fn runs(node: &Node, vmid: u32) {
    node.write(&format!("/run/qemu-server/{vmid}.pid"), &format!("{vmid}\n"));
    node.write(&format!("/proc/{vmid}/cmdline"), &format!("/usr/bin/kvm\0-id\0{vmid}\0"));
}

/// Returns the first line of `check` without the guest's title, and the exit code.
pub fn heading(node: &Node, vmid: u32) -> (String, i32) {
    let ran = node.run(["check", &vmid.to_string()]);
    let line = ran.stdout.lines().next().unwrap_or_else(|| panic!("{ran:?}"));
    (line.split_once(": ").unwrap().1.to_owned(), ran.code)
}

/// Asserts that the hook and `repair` succeed and do not mention this finding.
fn assert_only_check_knows(node: &Node, vmid: u32, code: &str) {
    let id = vmid.to_string();
    for ran in [node.run(["hook", &id, "pre-start"]), node.run(["repair", &id, "--yes", "-v"])] {
        assert!(ran.code == 0 && !(ran.stdout.clone() + &ran.stderr).contains(code), "{ran:?}");
    }
}

#[test]
fn a_failed_start_is_quoted_with_its_age_and_changes_no_exit_code() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    assert_eq!(heading(&node, vmid), ("its disks are ready".to_owned(), 0));
    task(&node, 7200, "qmstart", vmid, "TASK OK\n");
    task(&node, 181, "qmstart", vmid, &format!("{NO_MEMORY}\n{QEMU_EXITED}"));
    let why = format!("its last start failed 3 min ago: {NO_MEMORY}");
    assert_eq!(heading(&node, vmid), (format!("its disks are ready, but {why}"), 0));
    let report = node.check(vmid);
    assert_eq!(finding(&report, "last-start-failed")["severity"], "warning");
    assert_eq!((alarms(&report), &report["verdict"]), (vec![], &json!("ready")));
    let all = node.run(["check", "--all"]);
    assert!(all.code == 0 && all.stdout.contains(NO_MEMORY), "{all:?}");
    assert!(all.stdout.ends_with(" Last start failed: web.\n"), "{all:?}");
    assert_only_check_knows(&node, vmid, "last-start-failed");

    let survey = node.path("/survey.json").display().to_string();
    node.run(["check", &vmid.to_string(), "--save-survey", &survey]);
    assert!(node.run(["check", "--survey", &survey]).stdout.contains(NO_MEMORY));
}

#[test]
fn each_shape_of_a_task_log_gives_the_cause() {
    let node = Node::new();
    let timeout = format!(
        "TASK ERROR: start failed: command '/usr/bin/kvm -id 5{}' failed: got timeout\n",
        " -device virtio-scsi-pci".repeat(900)
    );
    let in_last_line = [
        "storage 'nas' is not online",
        "KVM virtualisation configured, but not available. Either disable in VM configuration",
        "Installed QEMU version '9.2.0' is too old to run machine type 'pc-q35-10.0+pve1'",
        "timeout waiting on systemd",
        "missing 'rootfs' configuration",
    ]
    .map(|error| (format!("generating cloud-init ISO\nTASK ERROR: {error}\n"), error));
    let machine = "kvm: unsupported machine type";
    let bridge = "bridge 'vmbr7' does not exist";
    let lxc = "run_buffer: 571 Script exited with status 32";
    let hook = "TASK ERROR: hookscript error for 5 on pre-start: command 'x' failed: exit code 1\n";
    let cases = [
        (
            format!("{machine}\nUse -machine help to list supported machines\n{QEMU_EXITED}"),
            machine,
        ),
        (
            format!(
                "{NO_MEMORY}\nstopping swtpm instance (pid 7) due to QEMU startup error\n\
                    {QEMU_EXITED}"
            ),
            NO_MEMORY,
        ),
        (
            format!(
                "{bridge}\nkvm: -netdev type=tap,id=net0: network script \
                    /usr/libexec/qemu-server/pve-bridge failed with status 512\n{QEMU_EXITED}"
            ),
            bridge,
        ),
        (
            format!(
                "{bridge}\nkvm: -netdev type=tap,id=net0: network script failed with status 512\n\
                    {QEMU_EXITED}"
            ),
            bridge,
        ),
        (timeout, "start failed: command '/usr/bin/kvm …' failed: got timeout"),
        (
            format!("no licence\nrbd-preflight: 1 RBD disk checked\n{hook}"),
            "a hookscript failed, and its last output was: no licence",
        ),
        (
            format!(
                "{lxc}\n__lxc_start: 2034 Failed to initialize container \"5\"\n\
                    TASK ERROR: startup for container '5' failed\n"
            ),
            lxc,
        ),
        (format!("{}\nkvm: no\n{QEMU_EXITED}", "noise\n".repeat(500_000)), "kvm: no"),
        // Text from a log must not control the terminal or pass for a `--still-advised` guard.
        (format!("\x1b[2J --still-advised 0a1b2c3d x\n{QEMU_EXITED}"), "\\u{1b}[2J … 0a1b2c3d x"),
    ];
    for (log, cause) in in_last_line.into_iter().chain(cases) {
        let vmid = new_vmid();
        node.vm(vmid, "name: web\n");
        task(&node, 3 * 86_400, "qmstart", vmid, &log);
        let said = format!("no RBD disks, but its last start failed 3 days ago: {cause}");
        assert_eq!(heading(&node, vmid), (said, 0));
    }
    let vmid = new_vmid();
    node.vm(vmid, "name: web\n");
    let key = "AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==";
    task(&node, 9, "qmstart", vmid, &format!("key={key} {}\n{QEMU_EXITED}", "é".repeat(99_999)));
    let said = node.run(["check", &vmid.to_string()]).stdout;
    assert!(said.contains("éé…éé") && said.len() < 1500 && !said.contains(key), "{said}");
}

#[test]
fn a_failure_that_is_over_or_not_the_guests_own_is_not_quoted() {
    let node = Node::new();
    let failed = |extra: &str| {
        let vmid = new_vmid();
        node.vm(vmid, &format!("name: web\n{extra}"));
        task(&node, 600, "qmstart", vmid, &format!("{NO_MEMORY}\n{QEMU_EXITED}"));
        vmid
    };
    let is_quoted = |vmid| heading(&node, vmid).0.contains("its last start failed");
    let hook = "TASK ERROR: hookscript error for 5 on pre-start: command 'x' failed: exit code 3\n";
    for (kind, log, stays) in [
        ("qmstart", "TASK OK\n", false),
        ("qmstart", "WARN: no efidisk\nTASK WARNINGS: 1\n", false),
        ("qmstart", "TASK ERROR: of a task that a hookscript ran\nTASK OK\n", false),
        ("qmstart", "generating cloud-init ISO\n", false),
        ("qmstart", "TASK ERROR: received interrupt\n", false),
        ("qmstart", "TASK ERROR: VM 5 already running\n", false),
        ("qmstart", &format!("rbd-preflight: VM 5 on pve1: start refused (x)\n{hook}"), false),
        ("qmstart", &format!("rbd-preflight: VM 5 on pve1: start deferred: x\n{hook}"), false),
        // This node was the target of a failed live migration, and the guest was moved here later.
        ("qmstart", &format!("QEMU: {NO_MEMORY}\n{QEMU_EXITED}"), false),
        // An earlier guest with this VMID.
        ("qmdestroy", "TASK OK\n", false),
        ("qmcreate", "TASK OK\n", false),
        ("qmrestore", "TASK OK\n", false),
        ("qmigrate", "TASK OK\n", false),
        ("qmdestroy", "TASK ERROR: protection mode enabled\n", true),
        // The HA task only requests a start. The start itself gets a normal task.
        ("hastart", "Requesting HA start for VM 5\nTASK OK\n", true),
        ("qmstop", "TASK OK\n", true),
        ("vzdump", "TASK OK\n", true),
    ] {
        let vmid = failed("");
        task(&node, 60, kind, vmid, log);
        assert_eq!(is_quoted(vmid), stays, "{kind}: {log}");
    }
    // A second start has found the QEMU that the first one left behind.
    let vmid = failed("");
    let timeout = "TASK ERROR: start failed: command 'kvm' failed: got timeout\n";
    task(&node, 120, "qmstart", vmid, timeout);
    task(&node, 60, "qmstart", vmid, "TASK ERROR: VM 5 already running\n");
    assert!(is_quoted(vmid));
    assert!(is_quoted(failed(&format!("meta: creation-qemu=10.1.2,ctime={}\n", now() - 900))));
    assert!(!is_quoted(failed(&format!("meta: creation-qemu=10.1.2,ctime={}\n", now() - 60))));

    let vmid = failed("");
    runs(&node, vmid);
    assert_eq!(heading(&node, vmid).0, "running; no RBD disks");
    assert_eq!(heading(&node, failed("template: 1\n")).0, "a template; no RBD disks");
    // This node was the target of a migration that failed.
    let vmid = failed("");
    std::fs::remove_file(node.path(&config(vmid))).unwrap();
    node.write(&format!("/etc/pve/nodes/pve2/qemu-server/{vmid}.conf"), "name: web\n");
    assert_eq!(heading(&node, vmid).0, "a guest of another node; no RBD disks");

    // A newer config is only a hint.
    let vmid = failed("");
    let file = std::fs::File::options().append(true).open(node.path(&config(vmid))).unwrap();
    file.set_modified(SystemTime::now() + std::time::Duration::from_secs(5)).unwrap();
    let report = node.check(vmid);
    let seen = finding(&report, "last-start-failed")["detail"].as_str().unwrap();
    assert!(seen.ends_with("the guest's config has changed since"), "{seen}");
}

/// Gives the node 64 GiB of memory, 8 GiB of swap, 4 processors and QEMU 9.2.
fn equip(node: &Node) {
    node.write(
        "/proc/meminfo",
        "MemTotal: 67108864 kB\nMemAvailable: 9 kB\nSwapTotal: 8388608 kB\n",
    );
    node.write("/proc/cpuinfo", &"processor\t: 0\n".repeat(4));
    node.write("/dev/kvm", "");
    let machines = ["5.1", "8.1", "9.2"].map(
        |version| json!({ "id": format!("pc-q35-{version}"), "type": "q35", "version": version }),
    );
    let list = format!("/usr/share/kvm/machine-versions-{}.json", std::env::consts::ARCH);
    node.write(&list, &json!(machines).to_string());
}

#[test]
fn check_and_rehearse_name_what_the_node_lacks() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let healthy = std::fs::read_to_string(node.path(&config(vmid))).unwrap();
    let with = |lines: &str| node.write(&config(vmid), &format!("{healthy}{lines}\n"));
    let rehearsed = || node.run(["rehearse", "--node", "pve1"]).stdout;
    // Facts that could not be read produce no finding.
    with("machine: pc-q35-99.0");
    node.write("/proc/meminfo", "");
    node.assert_healthy(vmid);
    equip(&node);
    with("memory: 73728\ncores: 4\nmachine: pc-q35-9.2+pve1\nnet0: virtio,bridge=vmbr0");
    node.assert_healthy(vmid);
    let lacks = |lines: &str, seen: &str, code: i32| {
        with(lines);
        let ran = node.run(["check", &vmid.to_string()]);
        let is_named = ran.stdout.contains(seen) && ran.stdout.contains("[resource-missing]");
        assert!(ran.code == code && is_named, "{lines}: {ran:?}");
        assert!(rehearsed().contains(seen), "{lines}: {}", rehearsed());
    };
    lacks("cores: 5", "needs 5 processors, but this node has 4", 3);
    lacks("memory: 524288", "needs 512 GiB, but this node has 72.0 GiB", 0);
    lacks("machine: pc-q35-10.0+pve1", "too old for the VM's machine version", 3);
    lacks("machine: type=pc-q35-2.11,viommu=intel", "no longer has the VM's machine version", 3);
    lacks("net0: virtio,bridge=vmbr7", "net0: bridge 'vmbr7' does not exist", 3);
    node.write("/var/lib/vz/snippets/net.sh", "");
    crate::common::executable(&node.path("/var/lib/vz/snippets/net.sh"), "#!/bin/sh\n");
    lacks("net0: virtio,bridge=vmbr7\nhookscript: local:snippets/net.sh", "bridge 'vmbr7'", 0);
    std::fs::remove_file(node.path("/dev/kvm")).unwrap();
    lacks("", "there is no /dev/kvm", 3);
    assert_only_check_knows(&node, vmid, "resource-missing");
    with("kvm: 0");
    node.assert_healthy(vmid);
    // A running guest already has the resources it needs.
    let other = new_vmid();
    node.vm(other, "cores: 5\n");
    runs(&node, other);
    node.assert_healthy(other);
}

#[test]
fn a_process_that_keeps_the_vms_scope_alive_is_named() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write(&format!("/sys/fs/cgroup/qemu.slice/{vmid}.scope/cgroup.procs"), "4711\n");
    node.write("/proc/4711/comm", "kvm\n");
    let stat = |begin: &str| format!("{begin}{}\n", " 1".repeat(20));
    node.write("/proc/4711/stat", &stat("4711 (kvm) Z"));
    node.write("/proc/4711/task/4712/stat", &stat("4712 (a) D b) R"));
    node.assert_healthy(vmid);
    node.write("/proc/4711/task/4712/stat", &stat("4712 (worker) D"));
    node.write("/proc/4711/task/4712/wchan", "rpc_wait_bit_killable");
    let stack = "[<0>] rpc_wait_bit_killable+0x11/0x80 [sunrpc]\n[<0>] nfs4_do_close+0x2/0x3 \
        [nfsv4]\n[<0>] do_exit+0x1/0x2\n";
    node.write("/proc/4711/task/4712/stack", stack);
    let seen = format!(
        "process 4711 (kvm) in {vmid}.scope is in state D, and waits in rpc_wait_bit_killable \
            (kernel modules: sunrpc, nfsv4)"
    );
    assert_eq!(finding(&node.check(vmid), "process-stuck")["detail"], seen);
    assert_only_check_knows(&node, vmid, "process-stuck");
}

#[test]
fn a_share_that_is_offline_is_a_blocker() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    // No other test uses this address, so the port stays closed once the listener is dropped.
    let server = TcpListener::bind("127.0.20.49:0").unwrap();
    let port = server.local_addr().unwrap().port();
    let share = format!(
        "nfs: nas\n\tserver 127.0.20.49\n\texport /e\n\tpath /mnt/pve/nas\n\toptions port={port}\n\
            \tcontent iso,snippets,images\n\n"
    );
    node.append("/etc/pve/storage.cfg", &share);
    let healthy = std::fs::read_to_string(node.path(&config(vmid))).unwrap();
    node.append(&config(vmid), "ide2: nas:iso/debian.iso,media=cdrom\n");
    node.assert_healthy(vmid);
    drop(server);
    let report = node.check(vmid);
    assert_eq!((alarms(&report), heading(&node, vmid).1), (vec!["share-offline"], 3));
    assert!(!codes(&report).contains(&"iso-missing".to_owned()), "{report:#}");
    assert!(node.run(["rehearse", "--node", "pve1"]).stdout.contains("[share-offline]"));
    assert_only_check_knows(&node, vmid, "share-offline");
    cure(&node, vmid, Code::ShareOffline);
    node.assert_healthy(vmid);
    for line in ["hookscript: nas:snippets/mine.sh", "scsi1: nas:5/vm-5-disk-0.qcow2"] {
        node.write(&config(vmid), &format!("{healthy}{line}\n"));
        assert_eq!(alarms(&node.check(vmid)), ["share-offline"], "{line}");
    }
}

#[test]
fn a_byte_order_mark_in_storage_cfg_is_named_and_removed() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let file = "/etc/pve/storage.cfg";
    let storages = std::fs::read_to_string(node.path(file)).unwrap();
    // Proxmox VE always defines `local`, regardless of the file.
    node.write(file, &format!("\u{feff}{storages}"));
    node.assert_healthy(vmid);
    node.write("/srv/snippets/mine.sh", "");
    crate::common::executable(&node.path("/srv/snippets/mine.sh"), "#!/bin/sh\n");
    node.append(&config(vmid), "hookscript: hooks:snippets/mine.sh\n");
    let hooks = "dir: hooks\n\tpath /srv\n\tcontent snippets\n\n";
    let of_disk = storages.replace("rbd: ceph-librbd", "\u{feff}rbd: ceph-librbd");
    for marked in [format!("\u{feff}{hooks}{storages}"), format!("{hooks}{of_disk}")] {
        node.write(file, &marked);
        let (said, code) = heading(&node, vmid);
        assert!(code == 3 && said.contains("storage.cfg has a byte order mark"), "{said}");
        cure(&node, vmid, Code::StorageUnknown);
        let now = std::fs::read_to_string(node.path(file)).unwrap();
        assert_eq!(now, format!("{hooks}{storages}"));
        node.assert_healthy(vmid);
    }
}

#[test]
fn a_container_whose_rootfs_line_is_not_read_is_blocked() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    let volume = format!("ceph-krbd:vm-{vmid}-disk-0");
    let verdict = |lines: String| {
        node.write(&format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf"), &(lines + "\n"));
        heading(&node, vmid)
    };
    for line in [
        format!("rootfs: {volume},size=8m"),
        format!("rootfs: {volume},size=8M # the system"),
        format!("rootfs: {volume}, size=8M"),
        format!(" rootfs: {volume},size=8M"),
    ] {
        let (said, code) = verdict(line);
        assert!(code == 3 && said.starts_with("blocked: rootfs: Proxmox VE cannot read"), "{said}");
    }
    // A newer Proxmox VE may know the option, and a container starts without a mount point.
    assert_eq!(verdict(format!("rootfs: {volume},size=8M,novel=1")).1, 0);
    assert_eq!(verdict(format!("rootfs: {volume},size=8M\nmp0: local:5/x.raw,size=1g")).1, 0);
}

#[test]
fn a_template_without_its_base_snapshot_allows_no_linked_clones() {
    let (node, vmid) = (Node::new(), new_vmid());
    let image = format!("base-{vmid}-disk-0");
    node.image(&format!("rbd/{image}"), DEFAULT);
    node.vm(vmid, &format!("template: 1\nscsi0: ceph-librbd:{image},size=8M\n"));
    let (said, code) = heading(&node, vmid);
    assert!(said.starts_with("a template, with a warning: scsi0: ") && code == 0, "{said}");
    assert_eq!(alarms(&node.check(vmid)), ["base-snapshot-missing"]);
    node.lab.rbd(&["snap", "create", &format!("rbd/{image}@__base__")]);
    assert_eq!(heading(&node, vmid).0, "a template; no problem found with its disks");
}

#[test]
fn mode_off_is_never_called_ready_and_a_named_guest_is_checked_anyway() {
    let (node, vmid) = (Node::new(), new_vmid());
    let id = vmid.to_string();
    node.vm(vmid, &format!("name: web\ncores: 100000\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    let of_guest = format!("guests:\n  {vmid}:\n    mode: off\n");
    let of_storage = "storages:\n  ceph-librbd:\n    mode: off\n";
    for (settings, line) in [("mode: off\n", 1), (&of_guest, 3), (of_storage, 3)] {
        node.write(SETTINGS, settings);
        let report = node.check(vmid);
        assert_eq!(alarms(&report), ["resource-missing", "image-missing"], "{settings}");
        assert_eq!(finding(&report, "hook-off")["detail"], format!("{SETTINGS}:{line}: mode: off"));
        assert_eq!(node.run(["check", &id, &id]).code, 3);
        for ran in [node.run(["check", "--all"]), node.run(["repair", &id, "--yes"])] {
            assert!(ran.code == 0 && ran.stdout.contains("not checked: mode: off"), "{ran:?}");
        }
    }
    node.vm(vmid, &format!("name: web\nscsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    let table = node.run(["check", "--all"]).stdout;
    assert!(table.starts_with("1 guest: 1 not checked\n") && table.contains(": 0 of 1"), "{table}");
    let ran = node.run(["start", &id]);
    assert!(ran.stdout.contains(": not checked: mode: off\n"), "{ran:?}");
    node.append(&config(vmid), "onboot: 1\n");
    let ran = node.run(["start", "--all", "--onboot"]);
    assert!(ran.stdout.contains(&format!("{vmid}: not checked: mode: off")), "{ran:?}");
    let parsed = |stdout: String| serde_json::from_str::<Value>(&stdout).unwrap();
    let all = parsed(node.run(["check", "--all", "--json"]).stdout);
    assert_eq!(all["guests"][0]["verdict"], "unknown");
    assert_eq!(codes(&all["guests"][0]), ["not-checked"]);
    let metrics = node.run(["check", &id, "--prometheus"]).stdout;
    assert!(
        metrics.contains("verdict=\"ready\"} 0") && metrics.contains("not-checked"),
        "{metrics}"
    );
    let ran = node.run(["rehearse", "--node", "pve1"]);
    assert!(ran.code == 0 && ran.stdout.contains("not checked: mode: off"), "{ran:?}");
    assert!(!ran.stdout.contains("ready"), "{ran:?}");
    let rehearsal = parsed(node.run(["rehearse", "--node", "pve1", "--json"]).stdout);
    assert_eq!(rehearsal["guests"][0]["on"][0]["verdict"], "unknown");
    assert_eq!(super::examples::faults("docs/report.schema.json", "rehearsal", &rehearsal), "");

    // The other disks of a guest are checked as usual.
    node.image(&format!("rbd/vm-{vmid}-disk-1"), DEFAULT);
    node.append(&config(vmid), &format!("scsi1: ceph-krbd:vm-{vmid}-disk-1\n"));
    let table = node.run(["check", "--all"]).stdout;
    assert!(table.contains("scsi0: not checked: mode: off"), "{table}");
}
