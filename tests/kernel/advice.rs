//! Runs the commands that `check` suggests for this node's devices, exactly as printed.

use crate::common::kernel::{KRBD, on_the_kernel};
use crate::common::node::{DEFAULT, finding};
use serde_json::json;

/// An hour later, the device number may belong to another image, so the command names the image.
/// The kernel refuses to unmap a device that a guest has open, and the guest keeps writing.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_device_is_unmapped_by_its_images_name_and_never_under_a_guest() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        assert_eq!(node.pve_start(&disks), [0]);
        let holder = node.writer(&disks[0], "live");
        let found = finding(&node.check(vmid), "mapping-busy").clone();
        let unmap = format!("rbd unmap {}", disks[0].spec());
        assert_eq!(found["remedy"]["commands"], json!([unmap]), "{found:#}");
        assert_eq!(node.run(&unmap).code, 16, "the device is open");
        assert!(node.writes(holder));

        node.kill(holder);
        node.blocklist_client_of(&disks[0]);
        let found = finding(&node.check(vmid), "mapping-dead").clone();
        assert_eq!(found["remedy"]["commands"], json!([unmap]), "{found:#}");
        node.must(&unmap);
        assert_eq!(node.mapped().len(), 0);
        assert_eq!(node.pve_start(&disks), [0]);
    });
}
