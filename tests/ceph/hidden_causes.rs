//! One mistake in a storage's configuration can cause several findings. Every answer of one line
//! has to name the mistake, and not one of its consequences.

use crate::advice::{paste, run_all};
use crate::common::node::{DEFAULT, Node, finding, new_vmid};

const STORAGES: &str = "/etc/pve/storage.cfg";
const IGNORED: &str = "Proxmox VE ignores or misreads a line of storage.cfg";
const MISMATCH: &str = "the storage's keyring has no key for the storage's user";

/// Returns a node with one healthy VM, whose QEMU is not given the keyring of its storage. The
/// storage `shop` is in the node's own cluster, whose ceph.conf names that storage's keyring.
fn node_with_new_machine(storage: &str) -> (Node, u32) {
    let (node, vmid) = (Node::new(), new_vmid());
    node.storage("shop", "username vms");
    let keyring = node.path("/etc/pve/priv/ceph/shop.keyring");
    std::fs::copy(node.lab.keyring("vms"), &keyring).unwrap();
    edit(&node, "/etc/pve/ceph.conf", &node.lab.keyring("$id"), keyring.to_str().unwrap());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("machine: pc-i440fx-10.0\nscsi0: {storage}:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    (node, vmid)
}

fn edit(node: &Node, file: &str, old: &str, new: &str) {
    let text = std::fs::read_to_string(node.path(file)).unwrap();
    assert!(text.contains(old), "{text}");
    node.write(file, &text.replace(old, new));
}

/// Asserts that `check`, `check --all` and `start` all name the cause.
#[track_caller]
fn assert_named(node: &Node, vmid: u32, cause: &str) {
    let check = node.run(["check", &vmid.to_string()]).stdout;
    let all = node.run(["check", "--all"]).stdout;
    let start = paste(node, &format!("rbd-preflight start {vmid} --yes 2>&1")).stdout;
    for line in [
        check.lines().next(),
        all.lines().find(|line| line.starts_with(&format!("VM {vmid} "))),
        all.lines().find(|line| line.contains("Cannot start: ")),
        start.lines().find(|line| line.contains("was not started: ")),
    ] {
        assert!(line.is_some_and(|line| line.contains(cause)), "{line:?}\n{check}{all}{start}");
    }
}

#[test]
fn a_username_that_is_not_in_the_keyring() {
    let (node, vmid) = node_with_new_machine("shop");
    edit(&node, STORAGES, "username vms", "username reader");
    assert_named(&node, vmid, MISMATCH);

    // ceph.conf names the keyring already.
    let check = node.run(["check", &vmid.to_string()]).stdout;
    assert!(check.lines().next().unwrap().ends_with(MISMATCH), "{check}");
    for report in [check, node.run(["doctor"]).stdout] {
        assert!(report.contains("qemu-key") && !report.contains("set `keyring"), "{report}");
    }
    edit(&node, STORAGES, "username reader", "username vms");
    node.assert_healthy(vmid);
}

#[test]
fn a_ceph_conf_whose_line_for_the_keyring_is_broken() {
    let (node, vmid) = node_with_new_machine("ceph-poor");
    edit(&node, "/etc/pve/priv/ceph/ceph-poor.conf", "keyring = ", "keyring ");
    assert_named(&node, vmid, "the storage's ceph.conf has a line that Ceph cannot parse");
}

/// The ceph.conf of the node's own cluster does not lead QEMU to the storage's key.
#[test]
fn a_monhost_that_proxmox_ve_ignores() {
    let (node, vmid) = node_with_new_machine("ceph-poor");
    edit(&node, STORAGES, "monhost ", "monhost v2:");
    assert_named(&node, vmid, "Proxmox VE ignores the storage's `monhost` line");
}

#[test]
fn an_empty_line_that_cuts_off_the_rest_of_a_storage() {
    let (node, vmid) = node_with_new_machine("shop");
    edit(&node, STORAGES, "\tusername vms", "\n\tusername vms");
    assert_named(&node, vmid, IGNORED);

    // An ignored line is not blamed for a value that the storage does have.
    edit(&node, STORAGES, "\n\tusername vms", "\tusername reader\n\n\tkrbd 0");
    let check = node.run(["check", &vmid.to_string()]).stdout;
    assert!(check.lines().next().unwrap().contains(MISMATCH), "{check}");
}

/// Returns a node with a VM on the storage `far`, which storage.cfg does not have yet. The lab
/// stands for both clusters. The storage's key is good in neither, which this node cannot know.
fn node_with_foreign_key(machine: &str) -> (Node, u32) {
    let (node, vmid) = (Node::new(), new_vmid());
    node.vm(vmid, &format!("machine: pc-i440fx-{machine}\nscsi0: far:vm-{vmid}-disk-0\n"));
    let key = std::fs::read_to_string(node.lab.keyring("reader")).unwrap();
    node.write("/etc/pve/priv/ceph/far.keyring", &key.replace("client.reader", "client.vms"));
    edit(&node, "/etc/pve/ceph.conf", &node.lab.keyring("$id"), "/nowhere");
    (node, vmid)
}

#[test]
fn a_key_that_the_wrong_cluster_rejects_is_not_replaced() {
    let (node, vmid) = node_with_foreign_key("9.2");
    for (line, cause) in [
        ("monhost [v2:127.0.0.9:3300/0,v1:127.0.0.9:6789/0]", "[monhost-dropped]"),
        ("monhost=127.0.0.9", "[storage-line-dropped]"),
        ("mon_host 127.0.0.9", "[storage-line-dropped]"),
        ("monhosts 127.0.0.9", "[storage-line-dropped]"),
    ] {
        node.write(STORAGES, &format!("rbd: far\n\tusername vms\n\t{line}\n"));
        for command in ["hook VMID pre-start", "hook VMID post-stop", "check VMID", "start VMID -y"]
        {
            let command = command.replace("VMID", &vmid.to_string());
            let text = paste(&node, &format!("rbd-preflight {command} 2>&1")).stdout;
            let places = text.find(cause).zip(text.find("[cluster-auth-failed]"));
            assert!(places.is_some_and(|(cause, effect)| cause < effect), "{command}: {text}");
            assert!(!text.contains("get-key"), "{command}: {text}");
        }
        assert!(!node.check(vmid).to_string().contains("get-key"));
    }
}

#[test]
fn doctor_and_rehearse_name_an_ignored_monhost_and_advise_nothing_about_the_key() {
    let (node, vmid) = node_with_foreign_key("10.0");
    for line in ["monhost [v2:127.0.0.9:3300/0,v1:127.0.0.9:6789/0]", "mon_host 127.0.0.9"] {
        node.write(STORAGES, &format!("rbd: far\n\tusername vms\n\t{line}\n"));
        let doctor = node.run(["doctor"]).stdout;
        for check in ["storage:far", "qemu-key:far"] {
            let cause = format!("{check}: Proxmox VE ignores the storage's `monhost` in line 3 ");
            assert!(doctor.contains(&cause), "{doctor}");
        }
        assert!(!doctor.contains("get-key") && !doctor.contains("keys repair"), "{doctor}");

        let rehearse = node.run(["rehearse"]).stdout;
        let first = rehearse.lines().find(|line| line.starts_with(&format!("VM {vmid} on ")));
        assert!(first.is_some_and(|line| line.contains("`monhost`")), "{rehearse}");
        assert!(rehearse.contains("[cluster-auth-failed]"), "{rehearse}");
    }
}

#[test]
fn a_misspelt_pool_namespace_or_username_is_named_and_no_key_is_replaced() {
    let (node, vmid) = node_with_new_machine("shop");
    let storages = std::fs::read_to_string(node.path(STORAGES)).unwrap();
    edit(&node, STORAGES, "username vms", "user_name vms");
    assert_named(&node, vmid, IGNORED);
    for report in [node.run(["check", &vmid.to_string()]), node.run(["doctor"])] {
        let text = report.stdout;
        assert!(text.contains("did you mean `username`?") && !text.contains("get-key"), "{text}");
    }

    node.lab.rbd(&["rm", "--no-progress", &format!("vm-{vmid}-disk-0")]);
    for line in ["pools team", "name_space team"] {
        node.write(STORAGES, &format!("{storages}\t{line}\n"));
        assert_named(&node, vmid, IGNORED);
    }
}

#[test]
fn a_second_pool_line_is_not_blamed_where_an_image_is_found() {
    let (node, vmid) = node_with_new_machine("shop");
    node.lift_time_limits();
    edit(&node, STORAGES, "username vms", "username vms\n\tpool rbd\n\tpool other");
    let image = format!("vm-{vmid}-disk-0");
    let first_line = || {
        let report = node.run(["check", &vmid.to_string()]).stdout;
        report.lines().next().unwrap().to_owned()
    };
    let cure = |code: &str| {
        run_all(&node, finding(&node.check(vmid), code));
        assert!(first_line().contains("its disks are ready"), "{}", first_line());
    };
    node.lab.rbd(&["trash", "mv", &image]);
    assert!(first_line().contains("trash"), "{}", first_line());
    cure("image-in-trash");

    node.lab.rados(&["-p", "rbd", "rm", &format!("rbd_id.{image}")]);
    assert!(!first_line().contains(IGNORED), "{}", first_line());
    cure("image-name-lost");

    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("scsi1: shop:vm-{vmid}-disk-1\n"));
    assert!(first_line().contains("scsi1: the image does not exist"), "{}", first_line());
}

/// For each key of an RBD storage, a line that Proxmox VE ignores without any effect.
const HARMLESS: [&str; 11] = [
    "bwlimit=100",
    "content images",
    "data-pool=pool2",
    "disable no",
    "keyring=/etc/pve/priv/ceph/shop.keyring",
    "krbd no",
    "monhost",
    "namespace",
    "nodes=pve1",
    "pool rbd",
    "username vms",
];

#[test]
fn a_harmless_line_is_not_blamed_for_another_fault() {
    let (node, vmid) = node_with_new_machine("shop");
    edit(&node, STORAGES, "username vms", "pool rbd\n\tusername vms");
    let storages = std::fs::read_to_string(node.path(STORAGES)).unwrap();
    let first_line =
        || node.run(["check", &vmid.to_string()]).stdout.lines().next().map(String::from);
    let assert_first = |line: &str, cause: &str| {
        node.write(STORAGES, &format!("{storages}\t{line}\n"));
        let first = first_line().unwrap();
        assert!(first.contains(cause), "{line}: {first}");
    };
    // Without its `monhost`, a storage uses the node's own ceph.conf and the images there.
    let or_monhost = |line, cause| if line == "monhost" { "`monhost` line" } else { cause };
    for line in HARMLESS {
        assert_first(line, "its disks are ready, with a warning: Proxmox VE ignores");
    }

    let (conf, away) = (node.path("/etc/pve/ceph.conf"), node.path("/ceph.conf"));
    std::fs::rename(&conf, &away).unwrap();
    for line in HARMLESS.into_iter().chain(["pool=team", "namespace=team", "username reader"]) {
        assert_first(line, or_monhost(line, "ceph.conf"));
    }
    assert_named(&node, vmid, "ceph.conf");
    std::fs::rename(&away, &conf).unwrap();

    let keyring = node.path("/etc/pve/priv/ceph/shop.keyring");
    std::fs::copy(node.lab.keyring("poor"), &keyring).unwrap();
    assert_first("username poor", IGNORED);
    for line in HARMLESS.into_iter().chain(["pool=team", "namespace=team", "username reader"]) {
        assert_first(line, MISMATCH);
    }
    assert_named(&node, vmid, MISMATCH);
    std::fs::copy(node.lab.keyring("vms"), &keyring).unwrap();

    node.lab.rbd(&["rm", "--no-progress", &format!("vm-{vmid}-disk-0")]);
    for line in HARMLESS.into_iter().chain(["username reader"]) {
        assert_first(line, or_monhost(line, "the image does not exist"));
    }
}

#[test]
fn a_harmless_line_is_not_blamed_for_the_keyring_of_the_default_user() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.storage("shop", "krbd no");
    node.vm(vmid, &format!("machine: pc-i440fx-9.2\nscsi0: shop:vm-{vmid}-disk-0\n"));
    std::fs::copy(node.lab.keyring("poor"), node.path("/etc/pve/priv/ceph/shop.keyring")).unwrap();
    assert_named(&node, vmid, MISMATCH);
}

#[test]
fn an_ignored_pool_or_namespace_is_named_instead_of_the_image() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.image(&format!("pool2/tenant/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-ns:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    for (valid, ignored) in [
        ("\tnamespace tenant\n\tpool pool2", "\tkrbd no\n\tpool=pool2"),
        ("\tpool pool2", "\tpool: pool2"),
        ("\tpool pool2", "\tpool rbd\n\tpool pool2"),
        ("\tnamespace tenant", "\tnamespace=tenant"),
        ("\tnamespace tenant", "namespace tenant"),
    ] {
        let storages = std::fs::read_to_string(node.path(STORAGES)).unwrap();
        edit(&node, STORAGES, valid, ignored);
        assert_named(&node, vmid, IGNORED);
        let hook = node.run(["hook", &vmid.to_string(), "pre-start"]).stderr;
        assert!(hook.lines().next().unwrap().contains(IGNORED), "{hook}");
        assert!(!hook.lines().nth(1).unwrap().contains("krbd"), "{hook}");
        node.write(STORAGES, &storages);
    }
}
