//! Without a record on the image, `rescue` tells another host's client from QEMU's by its address.

use super::Guest;
use super::recorded_client::overlap_memory;
use crate::common::guest::USUAL;
use crate::common::link::{beside_ceph, run_behind_link};
use crate::common::node::Node;
use crate::common::succeed;
use std::process::Command;

const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";

/// Starts a guest in `mode: report`, fences it, and then allows repairs.
fn paused_without_record() -> Guest {
    let guest = Guest::start(1, USUAL);
    guest.node.write(SETTINGS, "mode: report\n");
    guest.node.run(["hook", &guest.vmid.to_string(), "post-start"]);
    let metadata = guest.node.lab.rbd(&["image-meta", "list", &guest.images[0]]);
    assert!(!metadata.contains("rbd-preflight"), "{metadata}");
    guest.fence_until_paused();
    guest.node.write(SETTINGS, "mode: repair\n");
    show_interfaces(&guest.node);
    guest
}

fn show_interfaces(node: &Node) {
    node.write("/proc/net/fib_trie", &std::fs::read_to_string("/proc/net/fib_trie").unwrap());
}

fn lock_owner(guest: &Guest) -> String {
    let lockers = guest.node.lab.rbd_json(&["lock", "ls", &guest.images[0]]);
    lockers[0]["address"].as_str().unwrap().to_owned()
}

fn ip(words: &str) -> Command {
    let mut ip = Command::new("ip");
    ip.args(words.split(' '));
    ip
}

#[test]
fn a_fenced_qemu_of_another_host_is_not_taken_for_the_guests() {
    run_behind_link("a_fenced_qemu_of_another_host", &["0"], || {
        let guest = paused_without_record();
        let (vmid, images, efi) = (guest.vmid, guest.images.clone(), guest.efi.clone());
        let other = Guest { node: Node::new(), vmid, images, efi };
        other.boot_with(beside_ceph(&other.node.lab, &other.qemu("ceph-librbd", USUAL)));
        other.fence_until_paused();
        assert!(lock_owner(&guest).starts_with("10.77.0.1:"));
        // `setarch -R` usually has the same effect, but this does not depend on any timing.
        overlap_memory(&guest, &other.pid().unwrap().to_string());
        guest.assert_refused("others may have written since");
    });
}

#[test]
fn a_guest_behind_nat_is_rescued() {
    run_behind_link("a_guest_behind_nat_is_rescued", &["0", "--nat"], || {
        let guest = paused_without_record();
        assert!(lock_owner(&guest).starts_with("10.79.0.2:"));
        assert!(!succeed(&mut ip("address")).contains("10.79.0.2"));
        guest.assert_rescued();
        guest.assert_whole();
    });
}

#[test]
fn a_guest_whose_client_has_another_address_of_the_node_is_rescued() {
    run_behind_link("a_guest_whose_client_has_another_address", &["0"], || {
        let guest = paused_without_record();
        succeed(&mut beside_ceph(&guest.node.lab, &ip("route add 10.79.0.3 dev slow0")));
        succeed(&mut ip("address add 10.79.0.3 dev slow0"));
        succeed(&mut ip("route replace 10.77.0.0/24 dev slow0 src 10.79.0.3"));
        show_interfaces(&guest.node);
        assert!(lock_owner(&guest).starts_with("10.79.0.2:"));
        guest.assert_rescued();
        assert!(lock_owner(&guest).starts_with("10.79.0.3:"));
        guest.assert_whole();
    });
}
