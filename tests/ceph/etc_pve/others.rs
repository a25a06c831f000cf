//! The scenarios of `start` and of the services.

use super::hook::monitor_of;
use super::pmxcfs::Pmxcfs;
use super::sweep::{Extent, Fault, MARK, Trial, sweep};
use super::{SETTINGS, require};
use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, Lab, executable, wait_until};
use crate::watch::{Watcher, runs};
use rbd_preflight::flow::deferred_starts::ledger::{EntryState, HookNote};
use rbd_preflight::journal::deferred_starts::{read_ledger, write_note};
use rbd_preflight::sys::root::Root;
use serde_json::Value;
use std::fs::File;

/// Creates a VM with a disk on this storage, and returns its VMID and the image.
fn new_vm(node: &Node, storage: &str, more_config: &str) -> (u32, String) {
    let vmid = new_vmid();
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, DEFAULT);
    node.vm(vmid, &format!("{more_config}scsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
    (vmid, spec)
}

/// Returns a node with a Ceph of its own. The services would report what other tests leave behind,
/// and the many images of the resets would slow those tests down.
fn lone_node() -> Node {
    let node = Node::on(Lab::own(&[]));
    node.write("/etc/rbd-preflight/config.yaml", SETTINGS);
    node
}

fn text_of(node: &Node, file: &str) -> String {
    std::fs::read_to_string(node.path(file)).unwrap_or_default()
}

fn await_return(pmxcfs: &Pmxcfs) {
    wait_until("/etc/pve is back", HANG, || {
        let progress = pmxcfs.progress();
        progress.is_back || !progress.has_gone
    });
}

/// QEMU cannot open the disk, so the second try of `start` turns its features off and on again.
/// The sweep goes from the first `rbd` command of that reset to the end of the last.
pub fn feature_reset(extent: Extent) -> Vec<String> {
    let node = lone_node();
    let qm = "#!/bin/sh\n\
        echo \"kvm: -drive file=rbd:rbd/vm-$2-disk-0,id=drive-scsi0: error opening\"\n\
        echo 'start failed: QEMU exited with code 1' >&2\nexit 255\n";
    executable(&node.path("/bin/qm"), qm);
    let mark = format!("test -e \"$RBD_PREFLIGHT_ROOT/etc/pve/{MARK}\"");
    let rbd = format!("#!/bin/sh\n{mark}\n/usr/bin/rbd \"$@\"\ncode=$?\n{mark}\nexit $code\n");
    executable(&node.path("/bin/rbd"), &rbd);
    sweep("a feature reset", &node, extent, 8, &|trial| {
        let (vmid, spec) = new_vm(&node, "ceph-librbd", "");
        let pmxcfs = trial.mount();
        let ran = node.run(["start", &vmid.to_string(), "--yes", "--tries", "2"]);
        let output = &format!("{}{}", ran.stdout, ran.stderr);
        let image = node.lab.rbd_json(&["info", &spec]);
        let features: Vec<String> = serde_json::from_value(image["features"].clone()).unwrap();
        require(features.join(",") == DEFAULT, "features stay off", output)?;
        require(image["flags"] == Value::Array(Vec::new()), "the object map is invalid", output)?;
        // Under load, the run needs more accesses, so its outage may come before the reset.
        let is_reset = !node.journal().is_empty();
        require(is_reset || pmxcfs.progress().has_gone, "there is no reset", output)
    })
}

/// One guest is healthy. The other's storage has a broken ceph.conf, and that alarm has to stay.
pub fn watcher(extent: Extent) -> Vec<String> {
    let node = lone_node();
    node.storage("broken", &format!("monhost {}; pool rbd", monitor_of(&node)));
    node.write("/etc/pve/priv/ceph/broken.conf", "[global\n");
    let (healthy, spec) = new_vm(&node, "ceph-librbd", "");
    let (broken, _) = new_vm(&node, "broken", "");
    let _qemu = node.lab.writer(&spec);
    runs(&node, healthy);
    runs(&node, broken);
    node.write("/dev/kmsg", "");
    sweep("the watcher", &node, extent, 20, &|trial| {
        let pmxcfs = trial.mount();
        let watcher = Watcher::with(&node, "1", &[]);
        watcher.looks(1);
        if pmxcfs.progress().has_gone {
            await_return(&pmxcfs);
            watcher.looks(2);
        }
        let mut events = watcher.events();
        events.retain(|event| event["code"] != "pve-unreadable");
        let output = &format!("{events:#?}");
        require(events.iter().all(|event| event["over"] == false), "an alarm is cleared", output)?;
        let is_true = |event: &Value| event["guests"] == serde_json::json!([broken]);
        require(events.len() == 1 && is_true(&events[0]), "the alarms are not the true one", output)
    })
}

/// Returns the metrics without those that are times.
fn without_times(metrics: &str) -> Vec<&str> {
    metrics.lines().filter(|line| !line.contains("_seconds")).collect()
}

/// Requires that a timer's command has printed the same metrics as ever. It may also fail, which
/// keeps the last ones, if /etc/pve was gone before it had begun its work or stayed away.
fn require_same_metrics(trial: &Trial<'_>, ran: &Ran, usual: &Ran) -> Result<(), Fault> {
    if ran.code == 0 {
        let is_same = without_times(&ran.stdout) == without_times(&usual.stdout);
        return require(is_same, "it stores a false result", &ran.stdout);
    }
    let may_fail = trial.has_long_outage() || !trial.had_reached("storage.cfg");
    require(may_fail, "it does not read again", &ran.stderr)
}

pub fn metrics(extent: Extent) -> Vec<String> {
    let node = lone_node();
    new_vm(&node, "ceph-librbd", "");
    let check_all = || node.run(["check", "--all", "--prometheus"]);
    let usual = check_all();
    sweep("the metrics", &node, extent, 4, &|trial| {
        let _pmxcfs = trial.mount();
        require_same_metrics(trial, &check_all(), &usual)
    })
}

/// The guest is HA's, and the other node answers that it could start there.
pub fn rehearsal(extent: Extent) -> Vec<String> {
    let node = lone_node();
    let (vmid, _) = new_vm(&node, "ceph-librbd", "");
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n"));
    let mut answer: Value = node.run(["check", "--here", "--json"]).stdout.parse().unwrap();
    answer["node"] = "pve2".into();
    executable(&node.path("/peers/pve2"), &format!("#!/bin/sh\ncat <<'END'\n{answer}\nEND\n"));
    let rehearse = || node.run(["rehearse", "--prometheus"]);
    let usual = rehearse();
    let can_move = |line: &str| line.contains("_ha_elsewhere{") && line.ends_with(" 1");
    assert!(usual.stdout.lines().any(can_move), "{usual:?}");
    sweep("the rehearsal", &node, extent, 4, &|trial| {
        let _pmxcfs = trial.mount();
        require_same_metrics(trial, &rehearse(), &usual)
    })
}

/// Two starts were deferred. The first guest's disk is ready, and the second's is still in use.
pub fn deferred_starts(extent: Extent) -> Vec<String> {
    let node = Node::new();
    node.write("/etc/rbd-preflight/config.yaml", "check_deadline: 60\nwatcher_grace: 600\n");
    let root = Root::new(node.path("/"));
    let (ready, _) = new_vm(&node, "ceph-librbd", "onboot: 1\nstartup: order=1\n");
    let (in_use, spec) = new_vm(&node, "ceph-librbd", "onboot: 1\nstartup: order=2\n");
    let _writer = node.lab.writer(&spec);
    for vmid in [ready, in_use] {
        write_note(&root, vmid, &HookNote::default()).unwrap();
    }
    let systemctl = "#!/bin/sh\ncase $1 in\n\
        is-system-running) echo running ;;\n\
        show) printf 'ActiveState=inactive\\nJob=\\n' ;;\nesac\n";
    executable(&node.path("/bin/systemctl"), systemctl);
    let systemd_run = "#!/bin/sh\necho \"$*\" >>\"$RBD_PREFLIGHT_ROOT/requests\"\n";
    executable(&node.path("/bin/systemd-run"), systemd_run);
    sweep("the service for deferred starts", &node, extent, 5, &|trial| {
        let _pmxcfs = trial.mount();
        let log = File::create(node.path("/log")).unwrap();
        let mut command = node.command(["start", "--all", "--onboot", "--at-boot", "--yes"]);
        let mut service = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let are_both_waiting = || {
            let ledger = read_ledger(&root).unwrap();
            ledger.entries.values().all(|entry| matches!(entry.state, EntryState::Waiting(_)))
        };
        wait_until("the service's first decision", HANG, || {
            !text_of(&node, "/requests").is_empty()
                || !are_both_waiting()
                || service.try_wait().unwrap().is_some()
        });
        let _ = service.kill();
        service.wait().unwrap();
        let (requests, log) = (text_of(&node, "/requests"), text_of(&node, "/log"));
        require(are_both_waiting(), "a guest is given up", &log)?;
        require(!requests.contains(&in_use.to_string()), "a guest starts too early", &log)?;
        require(requests.contains(&ready.to_string()), "the ready guest does not start", &log)
    })
}
