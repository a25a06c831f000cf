//! The commands that `check` suggests for a running guest are safe to paste while it runs: the
//! guest keeps writing, and reads back what it wrote. Commands that would lose data are not shown
//! until the guest is shut down.

use super::advice::{cure, run_all};
use super::rescue::Guest;
use crate::common::Lab;
use crate::common::guest::USUAL;
use crate::common::node::{Node, codes, finding};
use rbd_preflight::rbd::findings::Code;
use serde_json::json;

const KEYRING: &str = "/etc/pve/priv/ceph/ceph-librbd.keyring";

/// Uses a private cluster, because some of the advice affects the whole cluster.
#[test]
fn advice_for_a_running_guest_costs_it_no_record() {
    let node = Node::on(Lab::own(&["--watch-timeout", "10"]));
    node.lift_time_limits();
    node.keyring_check(false);
    let prepare = |node: &Node, image: &str| {
        if image.ends_with("-disk-0") {
            node.lab.rbd(&["migration", "prepare", image, image]);
        }
    };
    let guest = Guest::start_prepared(node, "ceph-librbd", 2, USUAL, prepare);
    let (node, vmid) = (&guest.node, guest.vmid);
    let cured = |code: Code| {
        cure(node, vmid, code);
        guest.writes_on();
    };
    cured(Code::ImageMigrating);

    let name = guest.images[0].split('/').nth(1).unwrap();
    node.lab.rados(&["-p", "rbd", "rm", &format!("rbd_id.{name}")]);
    cured(Code::ImageNameLost);

    let good = std::fs::read_to_string(node.path(KEYRING)).unwrap();
    node.write(KEYRING, &format!("\u{feff}{good}"));
    cured(Code::KeyringUnreadable);
    std::fs::remove_file(node.path(KEYRING)).unwrap();
    cured(Code::KeyringMissing);

    for who in ["global", "client"] {
        node.lab.ceph(&["config", "set", who, "rbd_blocklist_expire_seconds", "60"]);
    }
    cured(Code::BlocklistExpireSet);

    node.storage("off", "pool rbd; disable");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    let lines = std::fs::read_to_string(node.path(&config)).unwrap();
    node.write(&config, &lines.replace("scsi1: ceph-librbd:", "scsi1: off:"));
    cured(Code::StorageDisabled);
    guest.assert_whole();
}

/// The guest's config puts the disk on a krbd storage, and an administrator has to change the
/// image's features.
#[test]
fn what_would_cost_a_running_guest_data_waits_until_it_is_shut_down() {
    let node = Node::new();
    node.write("/etc/rbd-preflight/config.yaml", "change: { journaling: false }\n");
    let prepare = |node: &Node, image: &str| {
        node.lab.rbd(&["feature", "enable", image, "journaling"]);
    };
    let guest = Guest::start_prepared(node, "ceph-krbd", 1, USUAL, prepare);
    let (node, vmid) = (&guest.node, guest.vmid);
    let found = finding(&node.check(vmid), "journaling-on-krbd").clone();
    let condition = format!("once VM {vmid} is shut down");
    assert_eq!(found["remedy"]["condition"], json!(condition), "{found:#}");
    assert!(found["remedy"]["text"].as_str().unwrap().starts_with(&condition), "{found:#}");
    assert_eq!(found["remedy"]["commands"], json!([]), "pasted now, it would cost data");
    guest.writes_on();

    guest.shut_down();
    let found = finding(&node.check(vmid), "journaling-on-krbd").clone();
    assert_eq!(found["remedy"].get("condition"), None, "{found:#}");
    run_all(node, &found);
    assert!(!codes(&node.check(vmid)).contains(&"journaling-on-krbd".to_owned()));
    guest.assert_records();
}
