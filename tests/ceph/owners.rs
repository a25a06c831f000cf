//! Whether a lock's owner is alive, judged by everything that a real Ceph shows about it.

use crate::common::node::{DEFAULT, Node};
use crate::common::{Writer, wait_until};
use crate::repair::assert_owner_is_left_alone;
use serde_json::{Value, json};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(90);

/// What `check` reads about the owner of the lock of a guest's first disk.
fn owner(node: &Node, vmid: u32) -> Value {
    let file = node.path("/survey.json");
    node.run(["check", &vmid.to_string(), "--save-survey", file.to_str().unwrap()]);
    let survey: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    survey["disks"][0]["lock_owner"].clone()
}

fn is_watched(node: &Node, spec: &str) -> bool {
    node.lab.rbd_json(&["status", spec])["watchers"] != json!([])
}

/// Suspends the client until Ceph has dropped its watch.
fn lose(node: &Node, spec: &str, writer: &Writer) {
    writer.signal("STOP");
    wait_until("the writer's watch is dropped", LONG, || !is_watched(node, spec));
}

/// Resumes the client, and waits until it watches the image again.
fn bring_back(node: &Node, spec: &str, writer: &Writer) {
    writer.signal("CONT");
    wait_until("the writer watches again", LONG, || is_watched(node, spec));
    assert!(writer.alive());
}

/// Two checks that each fall into a separate network outage do not prove that the client is dead,
/// even if no check ran in between.
#[test]
fn a_client_that_came_back_between_two_looks_is_not_gone() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    let sightings = || {
        let files = std::fs::read_dir(node.path("/run/rbd-preflight")).unwrap();
        files
            .filter(|file| {
                file.as_ref().unwrap().file_name().to_string_lossy().starts_with("unwatched")
            })
            .count()
    };
    let writer = node.lab.writer(&spec);
    lose(&node, &spec, &writer);
    let first = owner(&node, vmid);
    assert_eq!((&first["unwatched_for"], sightings()), (&json!(0), 1), "{first}");
    bring_back(&node, &spec, &writer);
    lose(&node, &spec, &writer);
    let second = owner(&node, vmid);
    assert_eq!(second["unwatched_for"], 0, "{second}");
    // A sign of life immediately discards the earlier observation.
    bring_back(&node, &spec, &writer);
    assert_eq!((owner(&node, vmid), sightings()), (Value::Null, 0));
}

/// Breaking the lock would also cut the owner off from its other image, which no storage of this
/// node gives access to.
#[test]
fn an_owner_is_alive_whose_other_image_is_on_no_storage_of_this_node() {
    for (options, place) in
        [("disable", "pool2/tenant"), ("nodes pve2", "pool2/tenant"), ("", "pool2")]
    {
        let (node, vmid, spec) = Node::with_vm(DEFAULT);
        let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
        let limited =
            storages.replace("\tnamespace tenant\n", &format!("\tnamespace tenant\n\t{options}\n"));
        node.write("/etc/pve/storage.cfg", &limited);
        let other = format!("{place}/vm-{vmid}0-disk-0");
        node.image(&other, DEFAULT);
        assert_owner_is_left_alone(&node, vmid, &spec, &other);
    }
}

/// The disk's Ceph user may read only one pool, so the other pools are read through storages that
/// this node does not use. Pools that no storage can read are skipped, and are no reason to doubt
/// that the owner is dead.
#[test]
fn pools_that_a_user_may_not_read_are_read_by_other_storages_or_passed_over() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let user = format!("narrow{vmid}");
    let caps = ["mon", "profile rbd", "osd", "profile rbd pool=rbd"];
    let name = format!("client.{user}");
    let keyring = node.lab.ceph(&[&["auth", "get-or-create", &name], &caps[..]].concat());
    node.storage("narrow", &format!("pool rbd; username {user}"));
    node.write("/etc/pve/priv/ceph/narrow.keyring", &keyring);
    node.vm(vmid, &format!("scsi0: narrow:vm-{vmid}-disk-0,size=8M\n"));
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let other = format!("pool2/tenant/vm-{vmid}0-disk-0");
    node.image(&other, DEFAULT);
    node.write(
        "/etc/pve/storage.cfg",
        &storages.replace("\tkrbd 1\n\tnamespace", "\tdisable\n\tnamespace"),
    );
    assert_owner_is_left_alone(&node, vmid, &spec, &other);

    let (_, narrow) = storages.rsplit_once("rbd: narrow").unwrap();
    node.write("/etc/pve/storage.cfg", &format!("rbd: narrow{narrow}"));
    let look = owner(&node, vmid);
    assert_eq!((&look["open"], &look["unread"]), (&json!([]), &json!([])), "{look}");
    assert!(look["looked_at"].as_u64().is_some_and(|images| images > 0), "{look}");
}
