//! A huge file that only librados would read is refused too.

use crate::common::node::{DEFAULT, Node};

#[test]
fn a_huge_file_of_keys_that_ceph_conf_names_is_refused_and_stops_no_start() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let (huge, vmid) = (node.path("/huge.key"), vmid.to_string());
    // One byte over the limit. librados loads the file several times before its size is checked,
    // so a much larger one can use up `connect_timeout` on a busy machine.
    std::fs::File::create(&huge).unwrap().set_len((4 << 20) + 1).unwrap();
    node.append("/etc/pve/ceph.conf", &format!("\n[client.admin]\nkeyfile = {}\n", huge.display()));
    let checked = node.run(["check", &vmid]);
    let said = checked.stdout;
    assert!(said.contains("huge.key") && said.contains("the limit is 4 MiB"), "{said}");
    let started = node.run(["hook", &vmid, "pre-start"]);
    assert_eq!(started.code, 0, "{started:?}");
}
