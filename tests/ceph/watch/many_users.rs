//! Measures the watcher at its largest, which is when it logs in twice for each Ceph user.

use super::{Size, Watcher, runs};
use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::watch_unit::limit;
use crate::common::{HANG, Lab, succeed, tool};
use std::time::{Duration, Instant};

const USERS: usize = 30;

/// Adds a running guest, with a storage and a Ceph user of its own.
fn add_tenant(node: &Node) {
    let vmid = new_vmid();
    let (name, caps) = (format!("tenant{vmid}"), ["mon", "profile rbd", "osd", "profile rbd"]);
    let keyring =
        node.lab.ceph(&[&["auth", "get-or-create", &format!("client.{name}")], &caps[..]].concat());
    node.storage(&name, &format!("pool rbd; username {name}"));
    node.write(&format!("/etc/pve/priv/ceph/{name}.keyring"), &keyring);
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: {name}:vm-{vmid}-disk-0,size=8M\n"));
    runs(node, vmid);
}

/// Returns the most that the watcher has at any moment until it has reported that the cluster is
/// silent, and then that this is over.
fn largest_size_in_outage(watcher: &Watcher) -> Size {
    let (end, mut largest) = (Instant::now() + HANG, Size::default());
    while !watcher.told("cluster-silent").iter().any(|event| event["over"] == true) {
        assert!(watcher.lives() && Instant::now() < end, "{largest:?} {}", watcher.complaints());
        largest = largest.max(&watcher.size());
        std::thread::sleep(Duration::from_millis(20));
    }
    largest
}

/// docs/costs.md has the figures that this prints.
#[test]
#[ignore = "nightly: tests/run slow"]
fn thirty_users_fit_into_the_unit_while_a_monitor_is_down_and_the_others_hold_an_election() {
    let node = Node::on(Lab::own(&["--monitors", "3"]));
    node.write("/dev/kmsg", "");
    (0..USERS).for_each(|_| add_tenant(&node));
    // With so short a pause, a login is under way at the moment when the election ends.
    let watcher = Watcher::with(&node, "1", &[]);
    // An election waits this long for the monitor that is down. Meanwhile, the others greet their
    // clients, but let none log in.
    node.lab.ceph(&["config", "set", "mon", "mon_election_timeout", "60"]);
    succeed(tool("ceph").arg("host-down").arg(node.lab.directory()).args(["mon3", "mon"]));
    let largest = largest_size_in_outage(&watcher);
    println!("{largest:?}");
    assert!(largest.threads as u64 <= limit("TasksMax").unwrap(), "{largest:?}");
    assert!(largest.kibibytes / 1024 <= limit("MemoryMax").unwrap(), "{largest:?}");
    assert!(largest.descriptors as u64 <= limit("LimitNOFILE").unwrap(), "{largest:?}");
    watcher.end();
}
