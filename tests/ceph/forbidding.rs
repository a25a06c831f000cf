//! Settings that forbid changes take effect even if they are malformed.

use crate::common::node::{Node, new_vmid};

#[test]
fn a_no_that_is_written_a_little_wrong_changes_nothing_and_its_line_is_named() {
    let before = "layering,exclusive-lock,journaling";
    let (node, vmid, spec) = Node::with_vm(before);
    let file = "/etc/rbd-preflight/config.yaml";
    let hook = || node.run(["hook", &vmid.to_string(), "pre-start"]);
    for (text, line) in [
        ("mode = off\n".to_owned(), 1),
        (format!("on_error: allow\nguests:\n  {vmid}:\n  mode: off\n"), 4),
        (format!("vm{vmid}:\n  mode: off\n"), 1),
        ("change: none at all\n".to_owned(), 1),
        (format!("guests: {{{vmid}: {{disable: true}}}}\n"), 1),
    ] {
        node.write(file, &text);
        for ran in [hook(), node.run(["check", &vmid.to_string()]), node.run(["doctor"])] {
            let said = ran.stdout.clone() + &ran.stderr;
            assert!(said.contains(&format!("{file}:{line}: ")), "{text:?}: {ran:?}");
        }
        node.run(["repair", &vmid.to_string(), "--yes"]);
        assert_eq!(node.features(&spec).join(","), before, "{text:?}");
    }
    // Findings that the last valid settings ignored are still ignored, so the start continues.
    let absent = new_vmid();
    node.vm(absent, &format!("scsi0: ceph-librbd:vm-{absent}-disk-0\n"));
    let start = || node.run(["hook", &absent.to_string(), "pre-start"]);
    node.write(file, "deadline: 5\n");
    assert_eq!(start().code, 3);
    node.write(file, "mode: off\n on_error: allow\n");
    let ran = start();
    assert!(ran.code == 0 && ran.stderr.contains(&format!("{file}:2: ")), "{ran:?}");
    node.write(file, "ignore: [image-missing]\n");
    assert_eq!(start().code, 0);
    node.write(file, "ignore: [image-missing\ndeadline: 5\n");
    let ran = start();
    assert!(ran.code == 0 && ran.stderr.contains(&format!("{file}:2: ")), "{ran:?}");

    node.write(file, "deadlin: 5\ncolour: red\n");
    assert_eq!(hook().code, 0);
    assert!(
        !node.features(&spec).contains(&"journaling".to_owned()),
        "other mistakes forbid nothing"
    );
}
