//! The steps that only touch files, after something has changed since they were planned.
//! `tests/ceph/renew/steps.rs` has those that ask Ceph.

use super::*;
use crate::facts::run_id::LockHolder;
use crate::journal::new_run_id;
use crate::journal::run_lock::LockName;
use crate::sys::root::Root;
use crate::testing::{HANG, make_unreadable, permit_for, permit_under, put, quorate_node};
use std::time::Duration;

const STORAGES: &str = "rbd: shop\n\tpool rbd\n\tusername vms\n";
const OWN: &str = "/etc/pve/priv/ceph/shop.keyring";
const COPY: &str = "/etc/pve/priv/ceph.client.vms.keyring";
const NEW: &str = "/root/new.keyring";
const KEPT: &str = "/root/kept.keyring";

fn keyring(user: &str, key: &str) -> String {
    format!("[client.{user}]\n\tkey = {key}\n")
}

/// A node with the storage `shop`, and a copy of its keyring that nothing reads.
struct Node {
    _directory: tempfile::TempDir,
    root: Root,
}

impl Node {
    fn new() -> Self {
        let (_directory, root) = quorate_node();
        put(&root, "/etc/pve/storage.cfg", STORAGES);
        for (file, key) in [(OWN, "present"), (COPY, "present"), (NEW, "new")] {
            put(&root, file, keyring("vms", key));
        }
        let node = Self { _directory, root };
        node.write_conf(ceph_conf::CONF, &[OWN]);
        node
    }

    fn path(&self, file: &str) -> String {
        self.root.path(file).display().to_string()
    }

    fn read(&self, file: &str) -> Option<String> {
        self.root.read_text(file).unwrap()
    }

    fn write_conf(&self, conf: &str, keyrings: &[&str]) {
        let keyrings = Vec::from_iter(keyrings.iter().map(|file| self.path(file))).join(",");
        put(&self.root, conf, format!("[global]\nmon_host = 127.0.0.1:1\nkeyring = {keyrings}\n"));
    }

    /// Adds a storage of another cluster, whose VMs read the first of these files that exists.
    fn add_far_storage(&self, user: &str, keyrings: &[&str]) {
        let far = format!("\nrbd: far\n\tmonhost 127.0.0.2\n\tusername {user}\n");
        put(&self.root, "/etc/pve/storage.cfg", format!("{STORAGES}{far}"));
        put(&self.root, "/etc/pve/priv/ceph/far.keyring", keyring(user, "far"));
        self.write_conf("/etc/pve/priv/ceph/far.conf", keyrings);
    }

    fn storage(&self) -> KeyStorage<'_> {
        KeyStorage::read(&self.root, "shop", Duration::ZERO).unwrap()
    }

    fn make(&self, step: &KeyStep) -> Result<()> {
        change_keys(&self.storage(), None, step, &new_run_id(), Intent::default())
    }

    fn move_copy(&self, user: &str) -> KeyStep {
        let (file, to) = (self.path(COPY), self.path("/root/"));
        KeyStep::MoveCopy { storage: "shop".into(), user: user.into(), file, to }
    }

    fn add_key(&self, file: &str, kept: Option<&str>) -> KeyStep {
        KeyStep::AddKey {
            storage: "shop".into(),
            user: "vms".into(),
            file: self.path(file),
            kept: kept.map(|kept| self.path(kept)),
            from: Some(self.path(NEW)),
        }
    }

    /// Asserts that the step fails with these words, and leaves the keyrings as they are.
    #[track_caller]
    fn assert_refuses(&self, step: &KeyStep, words: &str) {
        let before = [OWN, COPY, KEPT].map(|file| self.read(file));
        let result = self.make(step);
        assert_eq!([OWN, COPY, KEPT].map(|file| self.read(file)), before);
        let error = format!("{:#}", result.unwrap_err());
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn a_spare_keyring_is_moved_without_overwriting_an_earlier_one() {
    let node = Node::new();
    put(&node.root, "/root/ceph.client.vms.keyring", "earlier");
    node.make(&node.move_copy("vms")).unwrap();
    assert_eq!(node.read(COPY), None);
    assert_eq!(node.read("/root/ceph.client.vms.keyring.~1~").as_deref(), Some("earlier"));
}

#[test]
fn a_keyring_that_something_may_read_is_not_moved_away() {
    let changes: [fn(&Node); 4] = [
        |node| node.write_conf("/etc/ceph/backup.conf", &[COPY]),
        |node| {
            std::os::unix::fs::symlink(node.path(COPY), node.path("/link")).unwrap();
            node.write_conf("/etc/ceph/backup.conf", &["/link"]);
        },
        |node| node.write_conf("/etc/ceph/backup.conf", &["/$host.keyring"]),
        |node| make_unreadable(&node.root, "/etc/ceph"),
    ];
    for change in changes {
        let node = Node::new();
        change(&node);
        node.assert_refuses(&node.move_copy("vms"), "may still be needed");
    }
}

#[test]
fn the_only_copy_of_a_key_is_not_moved_away() {
    let two_users = keyring("vms", "present") + &keyring("backup", "other");
    for (file, text) in [(COPY, two_users), (OWN, keyring("backup", "other"))] {
        let node = Node::new();
        put(&node.root, file, text);
        node.assert_refuses(&node.move_copy("vms"), "may still be needed");
    }
}

#[test]
fn proxmox_ve_keeps_its_admin_keyring() {
    let node = Node::new();
    for file in [OWN, COPY] {
        put(&node.root, file, keyring(ADMIN, "present"));
    }
    node.assert_refuses(&node.move_copy(ADMIN), "may still be needed");
}

#[test]
fn no_key_is_replaced_without_a_copy() {
    let node = Node::new();
    node.assert_refuses(&node.add_key(OWN, None), "has another key");
    node.make(&node.add_key(OWN, Some(KEPT))).unwrap();
    assert_eq!(node.read(OWN), Some(keyring("vms", "new")));
    assert_eq!(node.read(KEPT), Some(keyring("vms", "present")));
}

#[test]
fn the_copy_of_an_earlier_key_is_not_overwritten() {
    let node = Node::new();
    put(&node.root, KEPT, keyring("vms", "earlier"));
    node.assert_refuses(&node.add_key(OWN, Some(KEPT)), "cannot copy");
}

#[test]
fn a_key_that_may_be_another_clusters_is_not_replaced() {
    let node = Node::new();
    // It names no fsid.
    node.write_conf("/etc/ceph/backup.conf", &[COPY]);
    node.assert_refuses(&node.add_key(COPY, Some(KEPT)), "Ceph's programs may look in");
    node.add_far_storage("vms", &[OWN]);
    node.assert_refuses(&node.add_key(OWN, Some(KEPT)), "the VMs on far may look in");
}

#[test]
fn a_new_keyring_does_not_hide_the_key_of_another_storages_vms() {
    let node = Node::new();
    std::fs::remove_file(node.path(COPY)).unwrap();
    node.add_far_storage("tenant", &[COPY, "/etc/pve/priv/ceph/far.keyring"]);
    node.assert_refuses(&node.add_key(COPY, None), "the VMs on far may look in");
}

#[test]
fn an_edit_that_somebody_has_just_made_is_not_overwritten() {
    let node = Node::new();
    let (conf, keyring) = (node.path(ceph_conf::CONF), node.path(OWN));
    let lead_qemu = KeyStep::LeadQemu { storage: "shop".into(), user: "vms".into(), conf, keyring };
    for (step, file) in [(node.add_key(OWN, None), OWN), (lead_qemu, ceph_conf::CONF)] {
        let read_earlier = node.read(file).unwrap();
        put(&node.root, file, "edited");
        assert!(write_config(&permit_for(step), &read_earlier, "ours").is_err());
        assert_eq!(node.read(file).as_deref(), Some("edited"));
    }
}

#[test]
fn no_key_is_changed_by_a_node_that_has_lost_its_quorum() {
    let node = Node::new();
    let storage = node.storage();
    put(&node.root, "/etc/pve/.members", r#"{"nodename":"pve1","cluster":{"quorate":0}}"#);
    let step = node.add_key(OWN, Some(KEPT));
    assert!(change_keys(&storage, None, &step, &new_run_id(), Intent::default()).is_err());
    assert_eq!(node.read(OWN), Some(keyring("vms", "present")));
}

#[test]
fn two_runs_do_not_write_a_keyring_at_once() {
    let node = Node::new();
    let step = node.add_key(OWN, Some(KEPT));
    let other_run = RunLock::of_keys(&node.root).unwrap();
    let (result, results) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| result.send(node.make(&step)).unwrap());
        assert!(results.recv_timeout(Duration::from_secs(1)).is_err());
        drop(other_run);
        results.recv().unwrap().unwrap();
    });

    // Another kind of lock would not keep the other run out.
    let survey = crate::samples::sample_survey();
    let name = LockName::rebuild(survey.identity(&survey.disks[0]).unwrap());
    let lock = RunLock::acquire(&node.root, &name, LockHolder { pid: 1, vmid: None }, HANG);
    assert!(permit_under(&lock.unwrap(), step).is_none());
}

#[test]
fn no_user_is_created_whose_key_qemu_would_never_read() {
    let node = Node::new();
    assert!(node.storage().lead_qemu("pve-shop").is_ok());
    put(&node.root, ceph_conf::CONF, "[client]\nkeyfile = /etc/ceph/secret\n");
    assert!(node.storage().lead_qemu("pve-shop").is_err());
}
