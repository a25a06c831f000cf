//! An outage at one particular moment of a command.

use super::hook::{READ_AFTER_THE_IMAGES, guest, pre_start};
use super::require;
use super::sweep::{Extent, Fault, LONG, MARK, Trial, sweep};
use crate::common::guest::USUAL;
use crate::common::node::{Node, Ran, new_vmid};
use crate::common::{HANG, executable};
use crate::rescue::Guest;
use rbd_preflight::change::session::GuestSession;
use rbd_preflight::facts::outage::Outage;
use rbd_preflight::sys::root::Root;
use serde_json::Value;
use std::sync::OnceLock;
use std::time::Duration;

/// How long `systemctl restart pve-cluster` takes.
const RESTART: Duration = Duration::from_secs(2);
const GUEST_CONFIG: &str = "qemu-server/";

/// Plays one run at a time, and fails if any has a fault.
#[track_caller]
fn assert_sweep(
    name: &str,
    node: &Node,
    extent: Extent,
    run: impl Fn(&Trial<'_>) -> Result<(), Fault> + Sync,
) {
    let faults = sweep(name, node, extent, 1, &run);
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

/// A third reading would get only the rest of `--deadline`, and end as "unknown" on a slow cluster.
#[test]
fn a_check_keeps_the_first_reading_that_no_outage_has_interrupted() {
    let (node, vmid, _) = guest();
    // Each connection to Ceph opens the keyring.
    let keyring = "ceph-librbd.keyring";
    let opens_per_reading = OnceLock::new();
    assert_sweep("check", &node, Extent::FirstOpen(keyring, Duration::ZERO), |trial| {
        let pmxcfs = trial.mount();
        let ran = node.run(["check", &vmid.to_string()]);
        require(ran.code == 0, "the guest is not ready", &format!("{ran:?}"))?;
        let opens = pmxcfs.progress().count_opens(keyring);
        let usual = *opens_per_reading.get_or_init(|| opens);
        let readings = (opens + usual / 2) / usual;
        require(readings <= 2, "it reads three times", &format!("{opens} opens, {usual} for each"))
    });
}

#[test]
fn every_command_finds_a_guest_by_its_name_after_an_outage() {
    let (node, ..) = guest();
    let mut faults = Vec::new();
    for line in [
        "check web",
        "disks web",
        "history web",
        "repair web --dry-run",
        "start web",
        "rescue web --dry-run",
        "attach web --dry-run",
        "doctor --settings web",
    ] {
        let usual_code = OnceLock::new();
        faults.extend(sweep(line, &node, Extent::FirstOpen(GUEST_CONFIG, RESTART), 2, &|trial| {
            let _pmxcfs = trial.mount();
            let mut command = node.command([]);
            command.args(line.split(' '));
            let ran = Ran::of(command);
            require(!ran.stderr.contains("there is no guest"), "it is not found", &ran.stderr)?;
            let is_usual = ran.code == *usual_code.get_or_init(|| ran.code);
            require(is_usual, "it has another exit code", &ran.stderr)
        }));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

#[test]
fn the_search_for_a_name_does_not_wait_past_the_deadline_of_a_check() {
    let (node, ..) = guest();
    assert_sweep("check web", &node, Extent::FirstOpen(GUEST_CONFIG, LONG), |trial| {
        let _pmxcfs = trial.mount();
        let ran = node.run(["check", "web", "--deadline", "2"]);
        let has_given_up = ran.code == 1 && ran.stderr.contains("pve-cluster");
        let is_right = has_given_up && ran.took < Duration::from_secs(15);
        require(is_right || !trial.has_long_outage(), "it does not give up", &format!("{ran:?}"))
    });
}

#[test]
fn the_hook_repeats_a_rebuild_that_an_outage_has_made_fail() {
    let (node, ..) = guest();
    node.write(&format!("/etc/pve/{MARK}"), "");
    let rbd = format!(
        "#!/bin/sh\ncase $* in *rebuild*) cat \"$RBD_PREFLIGHT_ROOT/etc/pve/{MARK}\" ;; esac\n\
            exec /usr/bin/rbd \"$@\"\n"
    );
    executable(&node.path("/bin/rbd"), &rbd);
    // `rbd` has to meet the outage even if it is slow to start.
    assert_sweep("a rebuild", &node, Extent::FirstOpen(MARK, 2 * RESTART), |trial| {
        let vmid = new_vmid();
        let spec = format!("rbd/vm-{vmid}-disk-0");
        node.image(&spec, "layering,exclusive-lock");
        node.lab.rbd(&["feature", "enable", &spec, "object-map", "fast-diff"]);
        assert_ne!(node.flags(&spec), [""; 0]);
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
        let _pmxcfs = trial.mount();
        let ran = pre_start(&node, vmid);
        require(ran.code == 0 && node.flags(&spec).is_empty(), "it is not rebuilt", &ran.stderr)
    });
}

/// Such a reading could miss that another guest has the disk too, and a map would rest on it.
#[test]
fn a_reading_of_the_node_alone_does_not_count_after_an_outage() {
    let (node, vmid, _) = guest();
    let session = GuestSession::open(&Root::new(node.path("/")), vmid).unwrap();
    let survey = session.survey_within(HANG).unwrap();
    let extent = Extent::FirstOpen(READ_AFTER_THE_IMAGES, Duration::ZERO);
    assert_sweep("a reading of the node", &node, extent, |trial| {
        let pmxcfs = trial.mount();
        let result = session.resurvey_node(&survey).map(drop);
        let is_noticed = result.as_ref().is_err_and(|error| error.is::<Outage>());
        require(is_noticed == pmxcfs.progress().has_gone, "it counts", &format!("{result:?}"))
    });
}

/// Each reading of the guest opens storage.cfg, and so does the search for the images' headers that
/// follows it.
#[test]
fn a_rescue_goes_on_after_an_outage_in_any_of_its_readings() {
    let guest = Guest::start(1, USUAL);
    // Each run has a copy of the node's files, and the copy of a socket leads nowhere.
    let outside = tempfile::tempdir().unwrap();
    let socket = guest.node.path(&format!("/run/qemu-server/{}.qmp", guest.vmid));
    std::fs::rename(&socket, outside.path().join("qmp")).unwrap();
    std::os::unix::fs::symlink(outside.path().join("qmp"), &socket).unwrap();
    assert_sweep("a rescue", &guest.node, Extent::EachOpen("storage.cfg"), |trial| {
        guest.fence_until_paused();
        let _pmxcfs = trial.mount();
        let ran = guest.rescue();
        let has_not_begun = ran.code == 1 && !trial.had_reached("ceph.conf");
        let is_rescued = ran.code == 0 && guest.status() == "running";
        require(
            is_rescued || has_not_begun,
            "it gives up",
            &format!("{}{}", ran.stdout, ran.stderr),
        )
    });
    guest.writes_on();
    guest.assert_whole();
}

/// ssh finds the other node's host key in /etc/pve, so that node seems to be out of reach.
#[test]
fn leave_asks_the_nodes_again_after_an_outage() {
    let (node, ..) = guest();
    let mut answer: Value = node.run(["check", "--here", "--json"]).stdout.parse().unwrap();
    answer["node"] = "pve2".into();
    let peer = format!(
        "#!/bin/sh\ncd \"$RBD_PREFLIGHT_ROOT\"\n\
            if [ -e restarts ]; then\n  mv restarts etc/pve/.version\n  \
            echo 'Host key verification failed.' >&2\n  exit 255\nfi\n\
            cat <<'END'\n{answer}\nEND\n"
    );
    executable(&node.path("/peers/pve2"), &peer);
    for program in ["pvesh", "corosync-quorumtool"] {
        let fake = format!("{}/tests/fakes/{program}", env!("CARGO_MANIFEST_DIR"));
        std::os::unix::fs::symlink(fake, node.path("/bin").join(program)).unwrap();
    }
    node.write("/etc/pve/.version", "\"starttime\": 100,\n");
    node.write("/restarts", "\"starttime\": 101,\n");
    let ran = node.run(["leave", "pve2"]);
    assert!(!node.path("/restarts").exists() && ran.stdout.contains("pve2"), "{ran:?}");
    assert!(!ran.stdout.contains("Host key"), "{ran:?}");
    assert_eq!(std::fs::read_to_string(node.path("/peers/log")).unwrap().lines().count(), 2);
}
