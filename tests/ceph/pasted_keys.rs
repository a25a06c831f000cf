//! A Ceph key that somebody has pasted into one of the files that the tool reads. It must reach no
//! output, log, mail, journal or survey. `RBD_PREFLIGHT_SEED=N` selects other keys and places.

use crate::advice::paste;
use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::{Lab, executable};
use crate::renew;
use crate::sequences::Dice;
use std::path::{Path, PathBuf};

const SETTINGS: &str = "\
    KEY\nKEY: 1\nkey: KEY\nmode: KEY\nignore: [KEY]\nreaders: KEY\nfeatures: {krbd: [KEY]}\n\
    storages: {KEY: off}\nguests: {KEY: off}\ndeadline: \"KEY";
const CEPH_CONF: &str = "\
    KEY\nPAD KEY\nPAD = KEY\nkey = KEY\nkeyring = KEY\nmon_host = KEY\nmon_host_override = KEY\n\
    fsid = KEY\nms_type = KEY\npublic_network = KEY\n[KEY]";

const VM_CONFIG: &str = "/etc/pve/nodes/pve1/qemu-server/VMID.conf";

/// A file, its usual text if the node does not have one, and the lines to add to it, one at a time.
/// A comment is added too. `PAD` moves the key to where quoted text may be cut off.
type File = (&'static str, &'static str, &'static str);

const STORAGES_AND_GUESTS: &[File] = &[
    (
        "/etc/pve/storage.cfg",
        "",
        "KEY\nPAD KEY\nKEY: a\nrbd: KEY\n\tkey=KEY\n\tPAD=KEY\n\tKEY a\n\tkrbd PAD,KEY\n\
            \tmonhost KEY\n\tmon_host KEY\n\tpool=KEY\n\tnamespace KEY\n\tusername KEY",
    ),
    (
        VM_CONFIG,
        "",
        "KEY\nPAD KEY\nkey: KEY\nname: KEY\nlock: KEY\nscsi2: ceph-vm:KEY\nscsi2: KEY\n\
            scsi2: ceph-vm:vm-VMID-disk-2,PAD,KEY\nscsi2: ceph-vm:vm-VMID-disk-2,cache=KEY\n\
            hookscript: local:snippets/KEY\nhostpci0: KEY\nnet0: e1000,bridge=KEY\ncpu: KEY\n\
            boot: order=KEY\n[special:KEY]",
    ),
    (
        "/etc/pve/nodes/pve1/lxc/100.conf",
        "rootfs: ceph-vm:vm-100-disk-0\n",
        "KEY\nlxc.key: KEY\nmp0: KEY,mp=/a\nmp0: ceph-vm:vm-100-disk-1,mp=/a,ro=KEY\ndev0: KEY",
    ),
];

const FILES_OF_CEPH: &[File] = &[
    ("/etc/pve/ceph.conf", "", CEPH_CONF),
    ("/etc/pve/priv/ceph/far.conf", "[global]\n", CEPH_CONF),
    ("/etc/pve/priv/ceph/ceph-vm.keyring", "", "KEY\nPAD = KEY\nkey = KEY!\n[KEY]\nkey = KEY"),
    ("/etc/pve/priv/ceph/far.keyring", "[client.KEY]\n", "key = KEY"),
];

const FILES_OF_SETTINGS: &[File] = &[
    ("/etc/pve/rbd-preflight.yaml", "", SETTINGS),
    ("/etc/rbd-preflight/config.yaml", "", "KEY\nkey: KEY\non_error: KEY"),
];

const OTHER_FILES: &[File] = &[
    ("/etc/pve/ha/resources.cfg", "vm: VMID\n", "KEY\n\tkey KEY\n\tstate KEY\n\tgroup KEY"),
    ("/etc/pve/ha/groups.cfg", "group: a\n", "KEY\n\tnodes KEY\ngroup: KEY"),
    (
        "/etc/pve/ha/rules.cfg",
        "node-affinity: a\n\tresources vm:VMID\n\tstrict 1\n",
        "KEY\n\tnodes KEY\nnode-affinity: KEY",
    ),
    ("/etc/pve/ha/manager_status", "", "KEY\n{\"service_status\": \"KEY\"}"),
    ("/etc/pve/datacenter.cfg", "", "KEY\nkey: KEY\nha: shutdown_policy=KEY"),
    ("/etc/pve/replication.cfg", "local: VMID-0\n", "KEY\n\ttarget KEY"),
    ("/etc/pve/mapping/pci.cfg", "gpu\n", "KEY\n\tmap node=pve1,path=KEY,id=KEY"),
    ("/etc/pve/corosync.conf", "", "KEY"),
    ("/etc/hosts", "", "KEY\n127.0.0.1 KEY"),
    ("/var/lib/vz/snippets/own.sh", "", "#!KEY\n#!/PAD/KEY"),
];

/// Runs each command that shows what it has read.
const COMMANDS: &str = r#"
    run() { rbd-preflight --log debug "$@" 2>&1; }
    run check VMID --verbose --save-survey /root/survey.json
    run check --all --json
    run check --here --json
    run disks VMID --json
    run hook VMID pre-start
    run doctor --verbose
    run keys
    run attach --all --dry-run
    run leave
    cat /root/survey.json"#;

/// The tool must ask no name server for a key.
const WITHOUT_DNS: &str = "rm -f /etc/nsswitch.conf; echo 'hosts: files' >/etc/nsswitch.conf";

/// Returns a key of type aes or aes256k that opens nothing. A parser may split it at `/` or `+`.
fn new_key(dice: &mut Dice) -> String {
    const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    const FORMS: [&str; 2] = [
        "AQB??????????BAA????/?????????+??????w==",
        "AgC??????????CAA????/?????????+???????????????????????????w=",
    ];
    let form = FORMS[dice.below(2)];
    form.chars().map(|c| if c == '?' { char::from(BASE64[dice.below(64)]) } else { c }).collect()
}

fn dice() -> Dice {
    Dice::new(std::env::var("RBD_PREFLIGHT_SEED").map_or(1, |seed| seed.parse().unwrap()))
}

/// Returns a line that has a few characters of the key's secret, in any case.
fn line_with_secret<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let secret = key[16..].to_lowercase();
    let has_part = |line: &str| (8..secret.len()).any(|end| line.contains(&secret[end - 8..end]));
    text.lines().find(|line| has_part(&line.to_lowercase()))
}

/// Returns the files below a directory, without following links.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            files.extend(files_below(&entry.path()));
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    files
}

/// Returns the output of some commands, followed by the tool's own files, except those whose names
/// begin with `exempt`.
fn run_and_collect(node: &Node, commands: &str, exempt: Option<&str>) -> String {
    let ran = paste(node, &format!("{WITHOUT_DNS}\n{commands}"));
    let mut text = ran.stdout + &ran.stderr;
    for directory in ["/run/rbd-preflight", "/var/lib/rbd-preflight", "/etc/pve/rbd-preflight"] {
        for file in files_below(&node.path(directory)) {
            let name = file.file_name().unwrap().to_str().unwrap();
            if exempt.is_none_or(|exempt| !name.starts_with(exempt)) {
                let content = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
                text += &format!("\n{}: {content}", file.display());
            }
        }
    }
    text
}

/// Returns a node whose VM has a disk in the node's own cluster and one in an external cluster.
fn node_with_vm() -> (Node, u32) {
    let (node, vmid) = (renew::node(Lab::shared()), new_vmid());
    let env = std::fs::read_to_string(node.lab.directory().join("env")).unwrap();
    let monitor = env.lines().find_map(|line| line.strip_prefix("export MONHOST=")).unwrap();
    let storages = format!(
        "dir: local\n\tpath /var/lib/vz\n\tcontent snippets\n\n\
            rbd: far\n\tmonhost {}\n\nrbd: shop\n\tusername vms\n\n\
            rbd: ceph-vm\n\tcontent images,rootdir\n",
        monitor.trim_matches('\'')
    );
    node.write("/etc/pve/storage.cfg", &storages);
    std::fs::copy(node.lab.keyring("admin"), node.path("/etc/pve/priv/ceph/far.keyring")).unwrap();
    let mut config = "hookscript: local:snippets/own.sh\n".to_owned();
    for (number, storage) in ["ceph-vm", "far"].iter().enumerate() {
        node.image(&format!("rbd/vm-{vmid}-disk-{number}"), DEFAULT);
        config += &format!("scsi{number}: {storage}:vm-{vmid}-disk-{number}\n");
    }
    node.vm(vmid, &config);
    executable(&node.path("/var/lib/vz/snippets/own.sh"), "");
    (node, vmid)
}

#[test]
fn a_key_in_a_storage_or_a_guest_is_in_no_output_and_in_no_file_of_the_tool() {
    assert_no_leak_from(STORAGES_AND_GUESTS, None);
}

#[test]
fn a_key_in_a_file_of_ceph_is_in_no_output_and_in_no_file_of_the_tool() {
    assert_no_leak_from(FILES_OF_CEPH, None);
}

/// The tool reads its copy of the last valid settings in place of a broken file. It never shows it.
#[test]
fn a_key_in_the_settings_is_in_no_output_and_in_no_file_but_their_copy() {
    assert_no_leak_from(FILES_OF_SETTINGS, Some("valid-"));
}

#[test]
fn a_key_in_any_other_file_is_in_no_output_and_in_no_file_of_the_tool() {
    assert_no_leak_from(OTHER_FILES, None);
}

fn assert_no_leak_from(files: &[File], exempt: Option<&str>) {
    let (node, vmid) = node_with_vm();
    let of_vm = |text: &str| text.replace("VMID", &vmid.to_string());
    node.append(&of_vm(VM_CONFIG), "hostpci1: mapping=gpu\n");
    node.write("/etc/pve/ha/resources.cfg", &of_vm("vm: VMID\n\tgroup a\n"));
    // Ceph does not answer a client whose ceph.conf has such a key.
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 2\ndeadline: 5\n");
    let mut dice = dice();
    let mut leaks = Vec::new();
    for &(file, usual, lines) in files {
        let file = of_vm(file);
        let before = std::fs::read_to_string(node.path(&file)).ok();
        let usual = if usual.is_empty() { before.as_deref().unwrap_or_default() } else { usual };
        // The lines of ceph.conf are for the VM's user, whose section overrides all others.
        let section = if lines == CEPH_CONF { "[client.admin]\n" } else { "" };
        for line in lines.lines() {
            let key = new_key(&mut dice);
            let text = of_vm(&format!("{usual}{section}{line}\n# KEY\n"));
            let text = text.replace("PAD", &"x".repeat(45 + dice.below(15))).replace("KEY", &key);
            node.write(&file, &text);
            let all = run_and_collect(&node, &of_vm(COMMANDS), exempt);
            assert!(all.contains("called with: --log debug leave"), "{file}, {line:?}: {all}");
            if let Some(leak) = line_with_secret(&all, &key) {
                leaks.push(format!("{file}, {line:?}: {leak:.300}"));
            }
        }
        match before {
            Some(text) => node.write(&file, &text),
            None => std::fs::remove_file(node.path(&file)).unwrap(),
        }
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
}

#[test]
fn a_key_in_place_of_a_keyring_is_not_in_the_journal() {
    let (node, _) = node_with_vm();
    let key = new_key(&mut dice());
    // Without its padding, the key is a path at which QEMU finds nothing.
    node.append("/etc/pve/ceph.conf", &format!("\tkeyring = /{}\n", key.trim_end_matches('=')));
    let commands = "rbd-preflight keys repair shop --yes; rbd-preflight history --json";
    let all = run_and_collect(&node, commands, None);
    assert_eq!(node.journal().last().unwrap()["result"]["result"], "done", "{all}");
    assert_eq!(line_with_secret(&all, &key), None);
}

#[test]
fn a_key_is_in_no_mail_of_the_watcher() {
    let (node, vmid) = node_with_vm();
    node.write(&format!("/var/run/qemu-server/{vmid}.pid"), "4711\n");
    node.write("/proc/4711/cmdline", &format!("/usr/bin/kvm\0-id\0{vmid}\0"));
    node.write("/proc/4711/stat", &format!("4711 (kvm) S{}\n", " 1".repeat(49)));
    executable(
        &node.path("/usr/sbin/sendmail"),
        "#!/bin/sh\ncat >/root/new; mv /root/new /root/mail\n",
    );
    let key = new_key(&mut dice());
    node.append("/etc/pve/storage.cfg", &format!("\tusername {key}\n"));
    let commands = "
        rbd-preflight watch --every 1 --mail root --mail-speed 60 --metrics /root/metrics 2>&1 &
        trap 'kill $!' EXIT
        until [ -e /root/mail ]; do sleep 0.1; done
        cat /root/mail /root/metrics";
    let all = run_and_collect(&node, commands, None);
    let mail = std::fs::read_to_string(node.path("/root/mail")).unwrap();
    assert_eq!(line_with_secret(&all, &key), None);
    assert!(mail.contains("client.***"), "{mail}");
}

#[test]
fn an_image_whose_name_begins_like_a_key_is_repaired_and_restored() {
    let (node, vmid) = (Node::new(), new_vmid());
    let image = format!("vm-{vmid}-AQBackupOfTheCustomersDatabase");
    let spec = format!("rbd/{image}");
    node.image(&spec, "layering");
    node.vm(vmid, &format!("scsi0: ceph-krbd:{image}\n"));
    assert_eq!(node.check(vmid)["disks"][0]["image"], image);
    let printed = node.run(["repair", &vmid.to_string(), "--dry-run"]).stdout;
    assert!(printed.contains(&image) && !printed.contains("***"), "{printed}");
    assert_eq!(node.run(["repair", &vmid.to_string(), "--yes"]).code, 0);
    assert_ne!(node.features(&spec), ["layering"]);
    let ran = node.run(["undo", node.journal()[0]["run"].as_str().unwrap(), "--yes"]);
    assert_eq!(node.features(&spec), ["layering"], "{ran:?}");
}
