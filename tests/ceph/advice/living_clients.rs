//! Advice about another client warns of what it does to a program that is still at work.

use super::{cure, healthy};
use crate::common::node::{Node, finding, new_vmid};
use crate::common::{HANG, wait_until};
use rbd_preflight::rbd::findings::Code;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

#[test]
fn an_import_is_left_to_finish() {
    let (node, vmid) = (Node::new(), new_vmid());
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    node.write("/etc/pve/rbd-preflight.yaml", "watcher_grace: 0\n");
    let mut import = node.lab.command("rbd");
    import.args(["import", "--no-progress", "-", &spec]);
    let mut import = import.stdin(Stdio::piped()).spawn().unwrap();
    let process = format!("/proc/{}", import.id());
    std::os::unix::fs::symlink(&process, node.path(&process)).unwrap();
    let mut input = import.stdin.take().unwrap();
    input.write_all(&vec![1; 5 << 20]).unwrap();
    wait_until("the import to write", HANG, || !node.lab.rbd(&["lock", "ls", &spec]).is_empty());

    let id = vmid.to_string();
    for ran in [node.run(["check", &id]), node.run(["hook", &id, "pre-start"])] {
        let said = ran.stdout + &ran.stderr;
        println!("{said}");
        let (before, _) = said.split_once("stop it").expect(&said);
        assert!(ran.code == 4 && before.contains("let it finish"), "{said}");
    }
    drop(input);
    assert!(import.wait().unwrap().success());
    node.assert_healthy(vmid);
}

/// Sets a lock as `rbd lock add` does, closes the image, and runs until its input ends.
const LOCKER: &str = "
import rados, rbd, sys
with rados.Rados(conffile=sys.argv[1]) as cluster, cluster.open_ioctx('rbd') as pool:
    with rbd.Image(pool, sys.argv[2]) as image:
        image.lock_exclusive('backup')
    print('locked', flush=True)
    sys.stdin.read()
";

#[test]
fn removing_a_lock_is_said_to_blocklist_the_program_that_set_it() {
    let (node, vmid, spec) = healthy();
    let mut locker = Command::new("/usr/bin/python3");
    locker.args(["-c", LOCKER, &node.lab.conf(), spec.trim_start_matches("rbd/")]);
    let mut locker = locker.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(locker.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "locked");
    let locks = node.lab.rbd_json(&["lock", "ls", &spec]);
    let report = node.check(vmid);

    cure(&node, vmid, Code::LockExternal);
    let blocklist = node.lab.ceph(&["osd", "blocklist", "ls"]);
    locker.wait().unwrap();
    assert!(blocklist.contains(locks[0]["address"].as_str().unwrap()), "{locks}: {blocklist}");
    let advice = finding(&report, "lock-external")["remedy"]["text"].as_str().unwrap();
    assert!(advice.split_once("lock rm").unwrap().0.contains("OSD blocklist"), "{advice}");
}
