//! Faults whose first symptom points to the wrong culprit. Each has its real cause, and the message
//! must name that.

use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid};
use crate::common::{Lab, executable, succeed, tool, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Only guards against a hang.
const LONG: Duration = Duration::from_mins(5);

fn vm_on(lab: Lab) -> (Node, u32) {
    let (node, vmid) = (Node::on(lab), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    (node, vmid)
}

fn check(node: &Node, vmid: u32) -> Ran {
    node.run(["check", &vmid.to_string()])
}

#[test]
fn the_last_line_of_start_names_the_cause() {
    let (node, vmid) = vm_on(Lab::shared());
    let cause = "kvm: cannot set up guest memory 'pc.ram': Cannot allocate memory";
    let noise = "kvm: warning: host doesn't support requested feature\n".repeat(12);
    let failure = format!("2\n{noise}{cause}\n---\nstart failed: QEMU exited with code 1\n");
    node.write(&format!("/fakes.fail/{vmid}"), &failure);
    let start = || {
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        let mut command = node.command(["start", &vmid.to_string(), "--yes"]);
        command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        Ran::of(command)
    };
    let ran = start();
    let last = ran.stdout.lines().last().unwrap();
    assert!(ran.code == 3 && last.contains(&format!("was not started: {cause}")), "{ran:?}");
    assert!(last.ends_with(&format!("run `rbd-preflight start {vmid}` again")), "{ran:?}");
    assert!(!ran.stdout.contains("warning"), "{ran:?}");
    assert_eq!(start().code, 0);
    assert_eq!(node.qm("stop", vmid).code, 0);
}

#[test]
fn a_hookscript_without_its_interpreter_is_named_before_the_start() {
    let (node, vmid) = vm_on(Lab::shared());
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/old.py\n");
    for (line, missing) in [
        ("/usr/bin/python1.5 -u", Some("needs /usr/bin/python1.5,")),
        ("/bin/sh\r", Some(r"needs /bin/sh\r,")),
        ("/usr/bin/perl -w\r", None),
        (" /bin/sh -e", None),
    ] {
        executable(&node.path("/var/lib/vz/snippets/old.py"), &format!("#!{line}\n"));
        let ran = check(&node, vmid);
        assert_eq!(ran.code, if missing.is_some() { 3 } else { 0 }, "{ran:?}");
        assert!(ran.stdout.contains(missing.unwrap_or_default()), "{ran:?}");
        assert_eq!(node.run(["hook", &vmid.to_string(), "pre-start"]).code, 0);
    }
}

#[test]
fn a_repair_that_is_interrupted_has_met_no_deadline() {
    let (node, vmid, _) = Node::with_vm("layering,exclusive-lock");
    let begun = node.path("/begun");
    let slow = format!(
        "#!/bin/sh\ncase $* in *rebuild*) touch {}; exec sleep 300;; esac\n\
            exec /usr/bin/rbd \"$@\"\n",
        begun.display()
    );
    executable(&node.path("/bin/rbd"), &slow);
    let mut repair = node.command(["repair", &vmid.to_string(), "--yes"]);
    let mut repair = repair.stdout(Stdio::null()).spawn().unwrap();
    wait_until("the rebuild to begin", LONG, || begun.exists());
    kill(Pid::from_raw(repair.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    repair.wait().unwrap();
    let history = node.run(["history"]).stdout;
    assert!(history.contains("interrupted after") && !history.contains("deadline"), "{history}");
}

#[test]
fn an_image_without_its_header_is_a_blocker_with_no_command() {
    let (node, vmid) = vm_on(Lab::shared());
    let info = node.lab.rbd_json(&["info", &format!("rbd/vm-{vmid}-disk-0")]);
    node.lab.rados(&["-p", "rbd", "rm", &format!("rbd_header.{}", info["id"].as_str().unwrap())]);
    let ran = check(&node, vmid);
    assert!(ran.code == 3 && ran.stdout.contains("the image's header is missing"), "{ran:?}");
    assert!(!ran.stdout.contains('`'), "{ran:?}");
}

#[test]
fn rdma_on_a_node_without_it_is_named_and_other_storages_are_checked() {
    let (node, healthy) = vm_on(Lab::shared());
    let env = std::fs::read_to_string(node.lab.directory().join("env")).unwrap();
    let monitor = env.lines().find_map(|line| line.strip_prefix("export MONHOST=")).unwrap();
    node.storage("fast", &format!("pool rbd; monhost {}", monitor.trim_matches('\'')));
    node.write("/etc/pve/priv/ceph/fast.conf", "[global]\nms_type = async+rdma\n");
    let vmid = new_vmid();
    node.vm(vmid, &format!("scsi0: fast:vm-{vmid}-disk-0\n"));
    let ran = node.run(["check", "--all"]);
    assert!(ran.stdout.starts_with("2 guests: 1 unknown, 1 ready"), "{healthy}: {ran:?}");
    let said = check(&node, vmid).stdout;
    assert!(said.contains("fast.conf: line 2: `ms_type = async+rdma` needs an RDMA"), "{said}");
}

#[test]
fn the_key_is_not_blamed_if_only_another_clusters_monitor_answers() {
    let (node, vmid) = vm_on(Lab::own(&[]));
    let mon_host = |lab: &Lab| {
        let conf = std::fs::read_to_string(lab.conf()).unwrap();
        conf.lines().find_map(|line| line.trim().strip_prefix("mon_host = ")).unwrap().to_owned()
    };
    let (own, other) = (mon_host(&node.lab), mon_host(&Lab::shared()));
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    // librados only reports a rejection if no other monitor is still being tried.
    let hosts = format!("{own},{other}\n\tmon_client_hunt_parallel = 1");
    node.write("/etc/pve/ceph.conf", &conf.replace(&own, &hosts));
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 8\n");
    succeed(tool("ceph").arg("host-down").arg(node.lab.directory()).args(["-", "mon"]));
    let port = own.split_once("v2:").unwrap().1.split(',').next().unwrap();
    // It tries the monitors in a random order.
    for _ in 0..6 {
        let report = node.check(vmid);
        let few = finding(&report, "monitors-too-few");
        assert!(few["detail"].as_str().unwrap().contains(port), "{report:#}");
        assert!(!codes(&report).contains(&"cluster-auth-failed".to_owned()), "{report:#}");
    }
}

#[test]
fn a_range_on_the_blocklist_is_named_as_one() {
    let (node, vmid) = vm_on(Lab::own(&[]));
    node.lab.ceph(&["osd", "blocklist", "range", "add", "127.0.0.0/24", "600"]);
    let names_range = || check(&node, vmid).stdout.contains("Only `blocklist range rm` removes");
    wait_until("the range to be named", LONG, names_range);
    node.lab.ceph(&["osd", "blocklist", "rm", "127.0.0.0/24"]);
    assert!(names_range());
    let remove = ["osd", "blocklist", "range", "rm", "127.0.0.0/24"];
    assert!(check(&node, vmid).stdout.contains("`profile rbd` does not allow it"));
    let mut as_storage = Command::new("ceph");
    as_storage.args(node.lab.connection("vms").options()).args(remove);
    assert_eq!(Ran::of(as_storage).code, libc::EACCES);
    node.lab.ceph(&remove);
    wait_until("the node to be let in again", LONG, || check(&node, vmid).code == 0);
}

#[test]
fn files_on_a_cephfs_without_a_metadata_server_are_explained() {
    let (node, vmid) = vm_on(Lab::own(&[]));
    let storage = "\ncephfs: cephfs\n\tpath /mnt/pve/cephfs\n\tcontent iso,snippets\n";
    node.append("/etc/pve/storage.cfg", storage);
    node.write("/proc/self/mountinfo", "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
    let disk = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n");
    node.vm(vmid, &format!("{disk}ide2: cephfs:iso/debian.iso,media=cdrom\n"));
    node.assert_healthy(vmid);

    for pool in ["metadata", "data"] {
        node.lab.ceph(&["osd", "pool", "create", pool]);
    }
    node.lab.ceph(&["fs", "new", "cephfs", "metadata", "data"]);
    wait_until("the missing server to be named", LONG, || {
        check(&node, vmid).stdout.contains("Start a metadata server")
    });
    node.vm(vmid, &format!("{disk}hookscript: cephfs:snippets/mine.sh\n"));
    let ran = check(&node, vmid);
    assert!(ran.code == 3 && ran.stdout.contains("Start a metadata server"), "{ran:?}");
    assert!(!ran.stdout.contains("--delete") && !ran.stdout.contains("Copy"), "{ran:?}");
}

#[test]
fn a_qemu_that_a_signal_has_stopped_is_named() {
    let (node, vmid) = vm_on(Lab::shared());
    node.write(&format!("/var/run/qemu-server/{vmid}.pid"), "4711\n");
    node.write("/proc/4711/cmdline", &format!("/usr/bin/kvm\0-id\0{vmid}\0"));
    node.write("/proc/4711/stat", &format!("4711 (kvm) T{}\n", " 1".repeat(49)));
    wait_until("the lost watch to be explained", LONG, || {
        let said = check(&node, vmid).stdout;
        assert!(!said.contains("without a lock"), "{said}");
        said.contains("Find out who stopped process 4711")
    });
}
