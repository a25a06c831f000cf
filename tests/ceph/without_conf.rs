//! The printed `ceph` and `rbd` commands work on a node without /etc/ceph/ceph.conf. A node that
//! only uses an external cluster has no ceph.conf at all.

use crate::advice::paste;
use crate::caps::new_user;
use crate::common::Lab;
use crate::common::guest::rom;
use crate::common::node::{DEFAULT, Node, finding, new_vmid};
use serde_json::Value;
use std::fs;

const KEYRING: &str = "/etc/pve/priv/ceph/far.keyring";

/// A node whose only storage is external, and a VM on it.
struct ExternalOnly {
    node: Node,
    vmid: u32,
    monitors: String,
}

impl ExternalOnly {
    fn new(lab: Lab) -> Self {
        let (node, vmid) = (Node::on(lab), new_vmid());
        for file in ["ceph/ceph.conf", "pve/ceph.conf", "pve/priv/ceph.client.admin.keyring"] {
            fs::remove_file(node.path(&format!("/etc/{file}"))).unwrap();
        }
        let storages = fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
        let monitors = storages.lines().find_map(|line| line.strip_prefix("\tmonhost ")).unwrap();
        node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
        node.vm(vmid, &format!("machine: pc-i440fx-9.2\nscsi0: far:vm-{vmid}-disk-0\n"));
        Self { node, vmid, monitors: monitors.to_owned() }
    }

    fn use_user(&self, user: &str, keyring: &str) {
        let options = format!("\tcontent images\n\tmonhost {}\n\tusername {user}", self.monitors);
        self.node.write("/etc/pve/storage.cfg", &format!("rbd: far\n{options}\n"));
        self.node.write(KEYRING, &fs::read_to_string(keyring).unwrap());
    }

    fn json(&self, arguments: &str) -> Value {
        let ran = paste(&self.node, &format!("rbd-preflight {arguments} --json"));
        serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"))
    }

    fn remedy_of_check(&self, code: &str) -> Value {
        finding(&self.json(&format!("check {}", self.vmid)), code)["remedy"].clone()
    }

    fn remedy_of_doctor(&self, name: &str) -> String {
        let report = self.json("doctor");
        let check = report["checks"].as_array().unwrap().iter().find(|it| it["name"] == name);
        let remedy = check.and_then(|check| check["remedy"].as_str());
        remedy.unwrap_or_else(|| panic!("{report:#}")).to_owned()
    }

    /// Pastes a line, which must name the monitors and succeed. Returns its output.
    #[track_caller]
    fn paste(&self, line: &str) -> String {
        // Without `-m`, Ceph would ask the DNS for monitors.
        assert!(line.contains(&format!(" -m {} ", self.monitors)), "{line}");
        let ran = paste(&self.node, line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    }
}

fn first_command(remedy: &Value) -> &str {
    remedy["commands"][0].as_str().unwrap_or_else(|| panic!("{remedy:#}"))
}

fn first_in_backticks(text: &str) -> &str {
    text.split('`').nth(1).unwrap_or_else(|| panic!("{text}"))
}

#[test]
fn commands_with_the_storages_key_run_without_any_conf() {
    let far = ExternalOnly::new(Lab::own(&[]));
    let (node, vmid) = (&far.node, far.vmid);
    far.use_user("admin", &node.lab.keyring("admin"));

    // A command of its own, which changes the cluster.
    node.lab.ceph(&["config", "set", "global", "rbd_blocklist_expire_seconds", "60"]);
    far.paste(first_command(&far.remedy_of_check("blocklist-expire-set")));
    assert!(!node.lab.ceph(&["config", "dump"]).contains("rbd_blocklist_expire_seconds"));

    // `rbd`, behind a test that the advice still holds.
    let image = format!("vm-{vmid}-disk-0");
    node.lab.rbd(&["trash", "mv", &image]);
    far.paste(first_command(&far.remedy_of_check("image-in-trash")));

    // `rados`.
    node.lab.rados(&["-p", "rbd", "rm", &format!("rbd_id.{image}")]);
    far.paste(first_command(&far.remedy_of_check("image-name-lost")));
    node.lab.rbd(&["info", &image]);

    // A command within a sentence, of `check` and of `doctor`.
    node.lab.rbd(&["rm", "--no-progress", &image]);
    node.append("/etc/pve/storage.cfg", "\tpool renamed\n");
    let of_check = far.remedy_of_check("pool-missing")["text"].as_str().unwrap().to_owned();
    for text in [of_check, far.remedy_of_doctor("storage:far")] {
        let command = text.split('`').find(|part| part.starts_with("ceph ")).unwrap();
        assert!(far.paste(command).contains("pool2"));
    }
}

#[test]
fn commands_that_need_the_admin_key_run_here_and_on_the_clusters_nodes() {
    let far = ExternalOnly::new(Lab::shared());
    let (node, lab) = (&far.node, &far.node.lab);
    // The user may read its caps, but may not blocklist.
    let caps = [("mon", "allow r, allow command \"auth get\""), ("osd", "profile rbd")];
    let user = new_user(lab, &caps);
    far.use_user(&user, &lab.keyring(&user));
    // The storage's own ceph.conf does not help a command that has only `-m`.
    node.write("/etc/pve/priv/ceph/far.conf", "[global]\n");

    let replace_caps = far.remedy_of_doctor("caps:far");
    assert!(replace_caps.contains(" auth caps "), "{replace_caps}");
    far.paste(&format!("{replace_caps} --keyring {}", lab.keyring("admin")));

    // On a node of the cluster, only its ceph.conf says where the admin key is.
    node.write(KEYRING, &format!("[client.{user}]\n\tkey = abcd==\n"));
    let get_key = first_command(&far.remedy_of_check("keyring-unreadable")).to_owned();
    far.paste(&format!("cp {} /etc/ceph/ceph.conf && {get_key}", lab.conf()));
    far.use_user(&user, node.path("/root/FILE").to_str().unwrap());
    node.assert_healthy(far.vmid);
}

#[test]
fn the_disk_of_a_lost_guest_comes_back_in_an_own_cluster_without_a_default_conf() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    fs::remove_file(node.path("/etc/ceph/ceph.conf")).unwrap();
    fs::remove_file(node.path(&format!("/etc/pve/qemu-server/{vmid}.conf"))).unwrap();
    let id = node.lab.rbd_json(&["info", &spec])["id"].as_str().unwrap().to_owned();
    node.lab.rbd(&["trash", "mv", &spec]);
    let lost = paste(&node, &format!("rbd-preflight check {vmid}")).stderr;
    let restore = first_in_backticks(&lost).replace("POOL/ID", &format!("rbd/{id}"));
    // Without options, Ceph would ask the DNS for monitors.
    assert!(restore.starts_with("rbd -"), "{lost}");
    assert_eq!(paste(&node, &restore).code, 0, "{restore}");
    node.lab.rbd(&["info", &spec]);
}

#[test]
fn the_admin_keyring_and_the_new_keyring_have_different_placeholders() {
    let far = ExternalOnly::new(Lab::shared());
    let (node, lab) = (&far.node, &far.node.lab);
    far.use_user("vms", &lab.keyring("vms"));
    node.write(KEYRING, "[client.vms]\n\tkey = abcd==\n");
    let admin = fs::read_to_string(lab.keyring("admin")).unwrap();
    node.write("/root/admin.keyring", &admin);

    let remedy = far.remedy_of_check("keyring-unreadable");
    let text = remedy["text"].as_str().unwrap();
    let option = text.split('`').find(|part| part.starts_with("--keyring ")).unwrap();
    let placeholder = option.strip_prefix("--keyring ").unwrap();
    let get_key = first_command(&remedy).replace(" auth ", &format!(" {option} auth "));
    far.paste(&get_key.replace(placeholder, "/root/admin.keyring"));
    assert_eq!(fs::read_to_string(node.path("/root/admin.keyring")).unwrap(), admin);
    let set = paste(node, remedy["commands"][1].as_str().unwrap());
    assert_eq!(set.code, 0, "{set:?}");
    node.assert_healthy(far.vmid);
}

#[test]
fn a_default_conf_that_rbd_rejects_stops_only_a_start_that_needs_rbd() {
    let far = ExternalOnly::new(Lab::shared());
    let node = &far.node;
    far.use_user("admin", &node.lab.keyring("admin"));
    std::os::unix::fs::symlink(rom(), node.path("/fakes.rom")).unwrap();

    // Only some releases of Ceph reject the first file.
    for conf in ["[global]\nms_type = async+posix", "[global]\nms_type\n", "[global]\n"] {
        node.write("/root/ceph.conf", conf);
        let run = |line: &str| paste(node, &format!("cp /root/ceph.conf /etc/ceph/; {line}"));
        let is_rejected = run(&format!("rbd -m {} --keyring {KEYRING} ls", far.monitors)).code != 0;
        for has_cloudinit in [false, true] {
            let vmid = new_vmid();
            node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
            let mut config = format!("machine: pc-i440fx-9.2\nscsi0: far:vm-{vmid}-disk-0\n");
            if has_cloudinit {
                node.image(&format!("rbd/vm-{vmid}-cloudinit"), DEFAULT);
                config += &format!("ide2: far:vm-{vmid}-cloudinit,media=cdrom\n");
            }
            node.vm(vmid, &config);
            let fails = is_rejected && has_cloudinit;
            for command in [format!("check {vmid}"), format!("hook {vmid} pre-start")] {
                let ran = run(&format!("rbd-preflight {command} 2>&1"));
                assert_eq!(ran.code != 0, fails, "{conf}: {ran:?}");
                let first = ran.stdout.lines().next().unwrap();
                let is_named = first.contains("/etc/ceph/ceph.conf has a line");
                assert_eq!(is_named, is_rejected, "{conf}: {ran:?}");
            }
            let twin = run(&format!("qm start {vmid} && qm stop {vmid}"));
            assert_eq!(twin.code != 0, fails, "{conf}: {twin:?}");
        }
    }
}
