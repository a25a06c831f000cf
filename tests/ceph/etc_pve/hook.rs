//! The scenarios of the hook before a start.

use super::sweep::{Extent, Fault, Trial, sweep};
use super::{SETTINGS, require};
use crate::common::executable;
use crate::common::node::{DEFAULT, Node, Ran};
use rbd_preflight::rbd::findings::Code;

/// The first file that a survey reads once Ceph has answered.
pub const READ_AFTER_THE_IMAGES: &str = ".members";
const SCRIPT: &str = "local:snippets/own.sh";
const CHECKED: &str = " checked, continuing with the start";
/// A busy machine can cause these in `mode: report`, which has only seconds.
const OUT_OF_TIME: [Code; 3] =
    [Code::ClusterNotAsked, Code::ClusterUnreachable, Code::ImageUnreadable];

pub fn guest() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", SETTINGS);
    (node, vmid, spec)
}

/// Sets `mode: report` for the whole cluster. A node knows that during an outage only from its last
/// run.
fn set_mode_report(node: &Node, vmid: u32) {
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    node.check(vmid);
}

pub fn pre_start(node: &Node, vmid: u32) -> Ran {
    node.run(["hook", &vmid.to_string(), "pre-start"])
}

/// Requires that the hook names no findings but these, and no script that the guest never had.
fn require_truth(ran: &Ran, true_codes: &[Code]) -> Result<(), Fault> {
    let mut words = ran.stderr.split(|it: char| !it.is_ascii_lowercase() && it != '-');
    let is_false =
        |word: &str| Code::from_name(word).is_some_and(|code| !true_codes.contains(&code));
    require(!words.any(is_false), "it names a problem that the guest does not have", &ran.stderr)?;
    let has_doubt = ran.stderr.contains("may belong to an earlier guest");
    require(!has_doubt, "it doubts a record that is right, or does not exist", &ran.stderr)
}

/// The guest's disks are on two connections, one of them with a ceph.conf in /etc/pve/priv.
pub fn healthy_guest(extent: Extent) -> Vec<String> {
    let (node, vmid, _) = guest();
    node.image(&format!("rbd/vm-{vmid}-disk-1"), DEFAULT);
    node.storage("far", &format!("monhost {}; pool rbd", monitor_of(&node)));
    let keyring = node.path("/etc/pve/priv/ceph/far.keyring");
    let conf = format!("[global]\nkeyring = {}\n", keyring.display());
    node.write("/etc/pve/priv/ceph/far.conf", &conf);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("scsi1: far:vm-{vmid}-disk-1,size=8M\n"));
    sweep("a healthy guest", &node, extent, 4, &|trial| {
        let _pmxcfs = trial.mount();
        let ran = pre_start(&node, vmid);
        require(ran.code == 0, "the start is refused", &ran.stderr)?;
        require_truth(&ran, &[])?;
        let is_checked = ran.stderr.contains(CHECKED);
        require(is_checked || trial.has_long_outage(), "the start is not checked", &ran.stderr)
    })
}

pub fn monitor_of(node: &Node) -> String {
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    storages.lines().find_map(|line| line.strip_prefix("\tmonhost ")).unwrap().to_owned()
}

pub fn second_writer(extent: Extent) -> Vec<String> {
    let (node, vmid, spec) = guest();
    let writer = node.lab.writer(&spec);
    let faults = sweep("beside a writer", &node, extent, 8, &|trial| {
        let _pmxcfs = trial.mount();
        let ran = pre_start(&node, vmid);
        require_truth(&ran, &[Code::InUseElsewhere])?;
        let may_be_unseen = trial.has_long_outage() && !trial.had_reached(READ_AFTER_THE_IMAGES);
        let is_right = ran.code == 4 || may_be_unseen && ran.code == 0;
        require(is_right, "the start is not refused for the writer", &ran.stderr)
    });
    assert!(writer.alive());
    faults
}

fn install_script(node: &Node) {
    let script = "#!/bin/sh\necho \"$2\" >>\"$RBD_PREFLIGHT_ROOT/calls\"\n";
    executable(&node.path("/var/lib/vz/snippets/own.sh"), script);
    node.write("/calls", "");
}

/// Requires that the script has run once, and the start goes on. After a long outage, the start may
/// also have failed without the script, with one of `long_outage_codes`.
fn require_one_call(
    node: &Node,
    trial: &Trial<'_>,
    ran: &Ran,
    long_outage_codes: &[i32],
) -> Result<(), Fault> {
    let calls = std::fs::read_to_string(node.path("/calls")).unwrap();
    if trial.has_long_outage() && calls.is_empty() && long_outage_codes.contains(&ran.code) {
        return Ok(());
    }
    require(ran.code == 0, "the start is refused", &ran.stderr)?;
    require(calls == "pre-start\n", "the script has not run once", &ran.stderr)
}

/// The script is worth a wait even in `mode: report`.
pub fn own_script(extent: Extent) -> Vec<String> {
    let (node, vmid, _) = guest();
    install_script(&node);
    set_mode_report(&node, vmid);
    sweep("with its own script", &node, extent, 4, &|trial| {
        let _pmxcfs = trial.mount();
        let ran = node.run(["hook", "--earlier", SCRIPT, &vmid.to_string(), "pre-start"]);
        require_one_call(&node, trial, &ran, &[1])?;
        require_truth(&ran, &OUT_OF_TIME)
    })
}

/// That release recorded the script in /etc/pve, so a long outage can hide that there is one.
pub fn script_of_the_first_release(extent: Extent) -> Vec<String> {
    let (node, vmid, _) = guest();
    install_script(&node);
    node.write(&format!("/etc/pve/rbd-preflight/chain/{vmid}"), &format!("{SCRIPT}\n"));
    sweep("with a script that 0.1.0 recorded", &node, extent, 4, &|trial| {
        let _pmxcfs = trial.mount();
        let ran = pre_start(&node, vmid);
        require_one_call(&node, trial, &ran, &[0, 1])?;
        require_truth(&ran, &[])
    })
}

pub fn mode_report(extent: Extent) -> Vec<String> {
    let (node, vmid, spec) = guest();
    let _writer = node.lab.writer(&spec);
    set_mode_report(&node, vmid);
    sweep("mode: report", &node, extent, 3, &|trial| {
        let pmxcfs = trial.mount();
        let ran = pre_start(&node, vmid);
        require(ran.code == 0, "the start is refused", &ran.stderr)?;
        let has_waited = ran.took.as_secs() >= 15 || pmxcfs.progress().is_back;
        require(!(trial.has_long_outage() && has_waited), "it waits", &ran.stderr)?;
        require_truth(&ran, &[&OUT_OF_TIME[..], &[Code::InUseElsewhere]].concat())?;
        let kept = node.path("/var/lib/rbd-preflight/valid-rbd-preflight.yaml");
        let is_kept = std::fs::read_to_string(kept).unwrap() == "mode: report\n";
        require(is_kept, "the last valid settings are lost", &ran.stderr)
    })
}
