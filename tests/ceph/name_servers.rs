//! A `monhost` with DNS names, whose name server is slow or silent. The server and Ceph run in a
//! network namespace of the test's own.

use crate::advice::paste;
use crate::common::node::{Node, PATIENT, Ran, new_vmid};
use crate::common::{Lab, link, unique};

const SETTINGS: &str = "/etc/pve/rbd-preflight.yaml";
const MONITOR: &str = "10.77.0.1";
/// A delay in seconds that no test outlasts.
const SILENT: u32 = 3600;

/// Runs a shell line while the name server takes so many `seconds` for each answer.
fn with_name_server(node: &Node, network: &str, seconds: u32, line: &str) -> Ran {
    node.write("/root/name_server.py", include_str!("../lab/name_server.py"));
    // `paste` has an /etc of its own.
    let script = format!(
        "set -e
        rm -f /etc/resolv.conf /etc/nsswitch.conf /etc/hosts
        printf 'nameserver 127.0.0.1\\noptions timeout:30\\n' >/etc/resolv.conf
        echo 'hosts: files dns' >/etc/nsswitch.conf
        nsenter --net=/run/netns/{network} \
            python3 name_server.py {seconds} {MONITOR} sh -c '{line}'"
    );
    let ran = paste(node, &script);
    println!("{line}: {:?}\n{}{}", ran.took, ran.stdout, ran.stderr);
    ran
}

#[test]
fn names_that_resolve_too_slowly_are_named_and_refuse_no_start() {
    let network = unique("rbd-preflight-names");
    let (node, vmid) = (Node::on(Lab::own(&["--netns", &network])), new_vmid());
    link::image(&node.lab, &format!("rbd/vm-{vmid}-disk-0"));
    node.vm(vmid, &format!("scsi0: ceph-poor:vm-{vmid}-disk-0\n"));
    let by_address = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    node.write("/etc/pve/storage.cfg", &by_address.replace(MONITOR, "mon1.test"));
    let run = |seconds, line: &str| with_name_server(&node, &network, seconds, line);
    let check = format!("rbd-preflight check {vmid}");
    let assert_ready =
        |ran: Ran| assert!(ran.code == 0 && ran.stdout.contains("its disks are ready"), "{ran:?}");

    // This is too slow for the tool's own probe of a name, but fast enough for the check.
    node.write(SETTINGS, PATIENT);
    assert_ready(run(1, &check));

    node.write(SETTINGS, "connect_timeout: 2\ndeadline: 5\n");
    let ran = run(SILENT, &format!("rbd-preflight hook {vmid} pre-start"));
    assert_eq!(ran.code, 0, "{ran:?}");
    for seconds in [20, SILENT] {
        let ran = run(seconds, &check);
        let first_line = ran.stdout.lines().next().unwrap_or_default();
        assert!(ran.code == 1 && first_line.contains("names did not resolve in time"), "{ran:?}");
        for words in ["[cluster-not-asked]", "addresses", "mon1.test to /etc/hosts"] {
            assert!(ran.stdout.contains(words), "{words}: {ran:?}");
        }
    }

    // Each of the two remedies is enough.
    node.write(SETTINGS, PATIENT);
    assert_ready(run(SILENT, &format!("echo {MONITOR} mon1.test >/etc/hosts; {check}")));
    node.write("/etc/pve/storage.cfg", &by_address);
    assert_ready(run(SILENT, &check));
}
