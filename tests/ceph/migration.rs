//! Disks in an `rbd migration` to another pool, whose old pool may have been deleted.

use crate::advice::cure;
use crate::common::node::{DEFAULT, Node, alarms, finding, new_vmid};
use rbd_preflight::rbd::findings::Code;

/// A VM whose disk is on its way from a pool of its own to the pool `rbd`.
struct Moving {
    node: Node,
    vmid: u32,
    pool: String,
    new: String,
}

impl Moving {
    fn new() -> Self {
        let (node, vmid) = (Node::new(), new_vmid());
        let pool = format!("old{vmid}");
        let (old, new) = (format!("{pool}/vm-{vmid}-disk-0"), format!("rbd/vm-{vmid}-disk-0"));
        node.lift_time_limits();
        node.lab.ceph(&["osd", "pool", "create", &pool, "1"]);
        node.storage("old", &format!("pool {pool}"));
        node.image(&old, DEFAULT);
        node.lab.rbd(&["migration", "prepare", &old, &new]);
        Self { node, vmid, pool, new }
    }

    fn on(&self, storage: &str) {
        self.node.vm(self.vmid, &format!("scsi0: {storage}:vm-{}-disk-0\n", self.vmid));
    }

    fn delete_old_pool(&self) {
        let Self { node, pool, .. } = self;
        node.lab.ceph(&["osd", "pool", "rm", pool, pool, "--yes-i-really-really-mean-it"]);
    }

    /// Asserts that the only alarm names the migration, the new place and these words. Returns its
    /// number of commands.
    #[track_caller]
    fn assert_named(&self, storage: &str, code: &str, words: &str) -> usize {
        self.on(storage);
        let report = self.node.check(self.vmid);
        assert_eq!(alarms(&report), [code], "{report:#}");
        let found = finding(&report, code);
        for part in ["rbd migration", &self.new, words] {
            assert!(found["summary"].as_str().unwrap().contains(part), "{found:#}");
        }
        found["remedy"]["commands"].as_array().unwrap().len()
    }
}

#[test]
fn a_config_that_names_the_old_pool_gets_the_commands_that_finish_the_migration() {
    for is_copied in [false, true] {
        let disk = Moving::new();
        if is_copied {
            disk.node.lab.rbd(&["migration", "execute", "--no-progress", &disk.new]);
        }
        assert_eq!(disk.assert_named("old", "image-in-trash", "names the old place"), 1);
        cure(&disk.node, disk.vmid, Code::ImageInTrash);
        disk.on("ceph-librbd");
        disk.node.assert_healthy(disk.vmid);
        disk.delete_old_pool();
    }
}

#[test]
fn a_pool_that_is_deleted_before_the_copy_has_taken_the_data_along() {
    let disk = Moving::new();
    disk.delete_old_pool();
    assert_eq!(disk.assert_named("old", "pool-missing", "deleted before"), 0);
    assert_eq!(disk.assert_named("ceph-librbd", "parent-missing", "deleted before"), 0);
    assert!(!disk.node.lab.try_rbd(&["info", &disk.new]).status.success());
}

#[test]
fn a_pool_that_is_deleted_after_the_copy_leaves_an_image_to_be_copied() {
    let disk = Moving::new();
    let Moving { node, vmid, new, .. } = &disk;
    node.lab.rbd(&["migration", "execute", "--no-progress", new]);
    disk.delete_old_pool();
    assert_eq!(disk.assert_named("old", "pool-missing", "has moved the image"), 0);
    assert_eq!(disk.assert_named("ceph-librbd", "image-migrating", "cannot be committed"), 0);
    assert_eq!(node.check(*vmid)["verdict"], "ready");
    assert!(!node.lab.try_rbd(&["migration", "commit", new]).status.success());

    let (copy, aside) = (format!("rbd/copy-{vmid}"), format!("rbd/aside-{vmid}"));
    node.lab.rbd(&["cp", "--no-progress", new, &copy]);
    node.lab.rbd(&["mv", new, &aside]);
    node.lab.rbd(&["mv", &copy, new]);
    node.assert_healthy(*vmid);
}
