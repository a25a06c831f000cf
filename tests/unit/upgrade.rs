//! Settings, configs and journals that worked with an earlier release keep working.

use crate::cases::{base, cases};
use crate::usage::Node;
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::plan::order::plan;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::{CLUSTER_FILE, Mode, NODE_FILE, Settings};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

/// Returns why `repair` leaves an image with `journaling` on krbd alone; `None` if it repairs it.
fn why_unrepaired(settings: &str) -> Option<String> {
    let case = cases().into_iter().find(|case| case.name == "journaling-on-krbd").unwrap();
    let survey = case.survey(&base());
    let (policy, _) = Policy::of(&Settings::parse([(NODE_FILE, settings)]), &survey.guest);
    let findings = diagnose(&survey, &policy);
    let why = findings.iter().find_map(|finding| finding.remedy.unrepaired.clone());
    assert_eq!(why.is_some(), plan(&findings, &policy).is_empty(), "{settings}");
    why
}

#[test]
fn a_remark_in_another_language_does_not_stop_repairs() {
    for key in ["note", "comment", "description", "owner", "reason", "Note"] {
        for form in [
            "KEY: 测试集群",
            "KEY: Müller",
            "KEY: [Müller, 张三]",
            "guests:\n  516:\n    KEY: 测试",
            "guests:\n  KEY: 测试",
            "storages:\n  ceph-krbd:\n    KEY: 测试",
            "later:\n  KEY: 测试",
        ] {
            let text = form.replace("KEY", key);
            assert_eq!(why_unrepaired(&text), None, "{text}");
        }
    }
}

#[test]
fn a_line_that_may_forbid_changes_still_does_and_is_named() {
    // However many other mistakes precede it.
    let others = "colour: red\n".repeat(50);
    for line in [
        "disable: true",
        "description: do not edit",
        "note: 测试, read only",
        "禁止修改: true",
        "备注: test",
        "status: 禁止修改",
        "notes: 禁止修改",
        "later: {note: a, state: 关闭}",
    ] {
        let why = why_unrepaired(&format!("{others}{line}\n")).expect(line);
        assert!(why.contains(&format!("{NODE_FILE}:51")), "{line}: {why}");
        assert!(!why.contains("mode: check"), "{line}: {why}");
    }
    assert!(why_unrepaired("mode: check\ndisable: true").unwrap().contains("`mode: check`"));
}

#[test]
fn the_warning_about_a_remark_says_what_to_write_instead() {
    let node = Node::new();
    node.write("/etc/pve/storage.cfg", "");
    node.write(CLUSTER_FILE, "note: 禁止修改\n");
    node.write("/etc/pve/nodes/pve1/qemu-server/303.conf", "");
    let warning = "rbd-preflight.yaml:1: `note` is a remark and has no effect; to forbid changes, \
        write `mode: check`";
    for command in ["check 303", "doctor", "doctor --settings"] {
        let (_, stdout, stderr) = node.run(command);
        assert!(format!("{stdout}{stderr}").contains(warning), "{command}: {stdout}{stderr}");
    }
    let instead = Settings::parse([(CLUSTER_FILE, "note: 禁止修改\nmode: check")]);
    assert_eq!(instead.general().mode, Mode::Check);
}

/// A node with two processors, the bridge vmbr0, and no PCI device.
fn small_node() -> Node {
    let node = Node::new();
    node.write("/proc/cpuinfo", "processor\t: 0\nprocessor\t: 1\n");
    node.write("/sys/class/net/vmbr0/mtu", "1500\n");
    node.write("/usr/share/kvm/machine-versions-x86_64.json", r#"[{"id":"pc-q35-9.0"}]"#);
    node.write("/dev/kvm", "");
    node
}

/// Returns the exit code of `check`, and its findings as `severity code: detail`.
fn check(directory: &str, config: &str) -> (i32, Vec<String>) {
    let node = small_node();
    node.write(&format!("/etc/pve/nodes/pve1/{directory}/303.conf"), config);
    let (code, stdout, _) = node.run("check 303 --json");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let line = |it: &Value| {
        let text = |key: &str| it[key].as_str().unwrap();
        format!("{} {}: {}", text("severity"), text("code"), text("detail"))
    };
    (code, report["findings"].as_array().unwrap().iter().map(line).collect())
}

#[test]
fn a_line_that_proxmox_ve_drops_is_a_warning() {
    for line in [
        "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0 # uplink",
        "net0: virtio=BC:24:11:00:00:01, bridge=vmbr7",
        "net0: virtio=BC:24:11:00:00,bridge=vmbr7",
        "net0: virtio,bridge=vmbr7,tag=5000",
        "net0: virtio,e1000=BC:24:11:00:00:01,bridge=vmbr7",
        "net0: bridge=vmbr7",
        "hostpci0: 1:00.0",
        "hostpci0: 0A:00.0",
        "hostpci0: 01:00.0,pcie=2",
        "hostpci0: mapping=gpu # the card",
        "usb0: mapping=key,usb3=maybe",
        "virtiofs0: share,cache=sometimes",
        "machine: pc-q35-2.0 # old",
        "memory: 4G",
        "cores: +64",
    ] {
        let (code, findings) = check("qemu-server", &format!("name: a\n{line}\n"));
        let (key, _) = line.split_once(':').unwrap();
        let warning = format!("warning config-line-dropped: {key}: line 2: ");
        let is_warned = matches!(&findings[..], [only] if only.starts_with(&warning));
        assert!(code == 0 && is_warned, "{line}: exit {code}, {findings:?}");
    }
}

#[test]
fn a_line_that_proxmox_ve_may_drop_is_no_blocker() {
    for (directory, line) in [
        ("qemu-server", "net0: virtio,bridge=vmbr7,newer=1"),
        ("qemu-server", "net0: newer=BC:24:11:00:00:01,bridge=vmbr7"),
        ("qemu-server", "net32: virtio,bridge=vmbr7"),
        ("qemu-server", "machine: pc-q35-2.0,newer=1"),
        ("lxc", "net0: name=eth0,bridge=vmbr0 # uplink"),
    ] {
        let (code, findings) = check(directory, line);
        let is_warned = findings.iter().any(|it| it.starts_with("warning resource-missing"));
        assert!(code == 0 && is_warned, "{line}: exit {code}, {findings:?}");
    }
    assert_eq!(check("qemu-server", "net0: virtio,bridge=vmbr0,newer=1"), (0, Vec::new()));
}

#[test]
fn a_line_that_proxmox_ve_takes_still_blocks() {
    for (directory, config) in [
        ("qemu-server", "net31: e1000=bc:24:11:00:00:01,bridge=vmbr7,firewall=1,mtu=1,rate=1.5"),
        ("qemu-server", "net0: model=virtio,bridge=vmbr7,tag=4094,trunks=2;5-9,queues=4"),
        ("qemu-server", "hostpci0: 0000:0a:00.0;0a:00.1,pcie=1,x-vga=on,vendor-id=0x10DE"),
        ("qemu-server", "hostpci0: mapping=gpu,mdev=nvidia-63,romfile=a.bin"),
        ("qemu-server", "virtiofs0: share,cache=auto,direct-io=1"),
        ("qemu-server", "machine: pc-q35-2.0+pve1,viommu=intel"),
        // The last valid line counts.
        ("qemu-server", "net0: virtio,bridge=vmbr7\nnet0: virtio,bridge=vmbr0 # uplink"),
        ("qemu-server", "net0: virtio,bridge=vmbr7\n[PENDING]\nnet0: virtio,bridge=vmbr0 # a"),
        ("qemu-server", "cores: 64\ncores: 2 # fewer"),
        ("lxc", "net0: name=eth0,bridge=vmbr7,hwaddr=BC:24:11:00:00:01,ip=10.0.0.2/24,type=veth"),
    ] {
        let (code, findings) = check(directory, config);
        let is_blocked = findings.iter().any(|it| it.starts_with("blocker resource-missing"));
        assert!(code == 3 && is_blocked, "{config}: exit {code}, {findings:?}");
    }
}

const JOURNAL: &str = "/var/lib/rbd-preflight/journal.jsonl";
const UUID: &str = "4ed1cbc9-0000-4000-8000-000000000303";

fn vm_303(uuid: &str) -> String {
    format!("scsi0: vm-pool:vm-303-disk-0\nsmbios1: uuid={uuid}\n")
}

/// A node whose journal has a `detach 303` of a release that kept no other record of it.
fn after_old_detach(result: &str) -> Node {
    let node = Node::new();
    let storages = "rbd: vm-pool\n\ndir: local\n\tpath /var/lib/vz\n\tcontent snippets\n";
    node.write("/etc/pve/storage.cfg", storages);
    node.write("/var/lib/vz/snippets/other", "");
    for vmid in 100..=102 {
        node.write(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), "");
    }
    let outcome = json!({
        "schema": 1, "run": "20261225T202618.131Z-5639-0", "step": 0, "at": 1_798_230_378,
        "phase": "outcome", "action": { "change": "set-hookscript", "hookscript": null },
        "guest": 303, "guest_uuid": UUID,
        "before": { "hookscript": "local:snippets/rbd-preflight" },
        "command": "qm set 303 --delete hookscript", "result": { "result": result },
    });
    node.write(JOURNAL, &format!("{outcome}\n"));
    for (path, mode) in [("var/lib/rbd-preflight", 0o700), (&JOURNAL[1..], 0o600)] {
        std::fs::set_permissions(node.0.path().join(path), PermissionsExt::from_mode(mode))
            .unwrap();
    }
    node
}

/// Whether the timer would attach guest 303 if it had this config.
fn timer_attaches(node: &Node, config: &str) -> bool {
    node.write("/etc/pve/nodes/pve1/qemu-server/303.conf", config);
    let (code, plan, stderr) = node.run("attach --all --new --even-if-missing --dry-run");
    assert!(code == 0 && plan.contains("VM 303"), "{plan}{stderr}");
    plan.contains("VM 303: will be attached")
}

#[test]
fn the_timer_respects_a_detach_that_only_the_journal_has() {
    let node = after_old_detach("done");
    assert!(!timer_attaches(&node, &vm_303(UUID)));
    assert!(timer_attaches(&node, &vm_303(&UUID.replace("4ed1", "ffff"))), "another guest");
    assert!(!node.0.path().join("etc/pve/rbd-preflight").exists(), "a dry run records nothing");
    assert!(timer_attaches(&after_old_detach("failed"), &vm_303(UUID)));
}

#[test]
fn the_timer_attaches_nothing_while_the_journal_cannot_be_read() {
    let node = after_old_detach("failed");
    std::fs::create_dir(node.0.path().join(format!("{}.1", &JOURNAL[1..]))).unwrap();
    assert!(!timer_attaches(&node, &vm_303(UUID)));
}

/// Each node has its own journal, and the guest may have moved since.
#[test]
fn an_upgrade_and_the_timer_tell_the_other_nodes_of_such_a_detach() {
    for command in ["attach --update --yes", "attach --all --new --yes"] {
        let node = after_old_detach("done");
        node.write("/etc/pve/nodes/pve2/qemu-server/303.conf", &vm_303(UUID));
        let (code, stdout, stderr) = node.run(command);
        assert_eq!(code, 0, "{command}: {stdout}{stderr}");
        for directory in ["var/lib/rbd-preflight", "etc/pve/nodes/pve2"] {
            std::fs::remove_dir_all(node.0.path().join(directory)).unwrap();
        }
        assert!(!timer_attaches(&node, &vm_303(UUID)), "{command}");
    }
}

#[test]
fn the_metric_and_its_alert_say_that_they_cover_devices_and_how_to_turn_that_off() {
    const OFF: &str = "ignore: [resource-missing]";
    let node = small_node();
    node.write("/etc/pve/nodes/pve1/qemu-server/303.conf", "hostpci0: 01:00.0\n");
    let metrics = || node.run("check 303 --prometheus").1;
    let blocked = metrics();
    assert!(blocked.contains("verdict=\"blocked\"} 1"), "{blocked}");
    let help = blocked.lines().find(|line| line.starts_with("# HELP rbd_preflight_guest_verdict"));
    let rules = include_str!("../../packaging/prometheus/rbd-preflight.rules.yml");
    let alert = rules.split("- alert: ").find(|rule| rule.starts_with("RbdGuestCannotStart"));
    for text in [help.unwrap(), alert.unwrap()] {
        assert!(text.contains("without RBD disks") && text.contains(OFF), "{text}");
    }
    node.write(CLUSTER_FILE, OFF);
    assert!(metrics().contains("verdict=\"ready\"} 1"), "{}", metrics());
}
