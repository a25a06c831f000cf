//! Compares the real binary's `disks --json` with Proxmox VE's own answers, and feeds it hostile
//! configs.

use proptest::prelude::*;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

fn vectors() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/vectors")
}

/// Creates a node's file tree with one guest. A VM is running, so pending changes do not apply yet.
fn tree(kind: &str, vmid: u64, config: &[u8], storages: &[u8]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("etc/pve/nodes/pve1").join(if kind == "lxc" {
        "lxc"
    } else {
        "qemu-server"
    });
    std::fs::create_dir_all(&folder).unwrap();
    std::os::unix::fs::symlink("nodes/pve1", root.path().join("etc/pve/local")).unwrap();
    std::fs::write(folder.join(format!("{vmid}.conf")), config).unwrap();
    std::fs::write(root.path().join("etc/pve/storage.cfg"), storages).unwrap();
    for (folder, file, text) in [
        ("run/qemu-server", format!("{vmid}.pid"), "7\n".to_owned()),
        ("proc/7", "cmdline".to_owned(), format!("kvm\0-id\0{vmid}\0")),
    ] {
        std::fs::create_dir_all(root.path().join(folder)).unwrap();
        std::fs::write(root.path().join(folder).join(file), text).unwrap();
    }
    root
}

fn disks(root: &Path, vmid: u64) -> Value {
    // The kernel kills it after 3 s of processor time, which other processes do not add to.
    let mut command = Command::new("prlimit");
    let output = command
        .args(["--cpu=3", env!("CARGO_BIN_EXE_rbd-preflight")])
        .arg("--root")
        .arg(root)
        .args(["disks", &vmid.to_string(), "--json"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{vmid}: {}: {said}", output.status);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the fields that both we and Proxmox VE report for a disk that Proxmox VE accepts.
fn row(disk: &Value, krbd: bool) -> Value {
    json!([
        disk["key"],
        disk["volid"],
        disk["storage"],
        disk["pool"],
        disk["namespace"],
        disk["image"],
        krbd
    ])
}

#[test]
fn the_binary_agrees_with_pve_on_every_vector() {
    let lines = std::fs::read_to_string(vectors().join("expected.jsonl")).unwrap();
    let mut compared = 0;
    for line in lines.lines() {
        let expected: Value = serde_json::from_str(line).unwrap();
        let read =
            |key: &str| std::fs::read(vectors().join(expected[key].as_str().unwrap())).unwrap();
        let vmid = expected["vmid"].as_u64().unwrap();
        let root =
            tree(expected["kind"].as_str().unwrap(), vmid, &read("file"), &read("storage_cfg"));
        let told = disks(root.path(), vmid);
        let held = told["disks"].as_array().unwrap().iter();
        let held = held.filter(|disk| disk["pve_drops"].is_null() && !disk["image"].is_null());
        let ours: Vec<Value> =
            held.map(|disk| row(disk, disk["krbd_storage"].as_bool().unwrap())).collect();
        let empty = Vec::new();
        let theirs = expected["volumes"].as_array().unwrap_or(&empty).iter();
        let theirs: Vec<Value> = theirs.map(|disk| row(disk, disk["krbd"] == 1)).collect();
        assert_eq!(ours, theirs, "{}", expected["file"]);
        compared += 1;
    }
    assert!(compared >= 80, "{compared}");
}

#[test]
fn a_config_of_two_thousand_lines_and_a_value_of_a_mebibyte_are_read_in_no_time() {
    let mut config: String =
        (0..2000).map(|n| format!("scsi{}: ceph:vm-100-disk-{n},size=1G\n", n % 31)).collect();
    config.push_str(&format!("scsi1: ceph:vm-100-{}\n", "x,".repeat(1 << 19)));
    let root = tree("qemu", 100, config.as_bytes(), b"rbd: ceph\n\tpool rbd\n");
    disks(root.path(), 100);
}

/// Ten times the usual size: 300 storages, and a guest with all its disks in each of 200 snapshots.
#[test]
fn ten_times_the_usual_is_read_in_no_time_and_what_no_pmxcfs_holds_is_refused() {
    let lines: String =
        (0..31).map(|n| format!("scsi{n}: ceph{n}:vm-100-disk-{n},size=1G\n")).collect();
    let snapshots: String = (0..200).map(|n| format!("\n[snap{n}]\n{lines}")).collect();
    let storages: String = (0..300)
        .map(|n| format!("rbd: ceph{n}\n\tpool p{n}\n\tmonhost 10.0.0.1,10.0.0.2\n\n"))
        .collect();
    let root = tree("qemu", 100, (lines + &snapshots).as_bytes(), storages.as_bytes());
    assert_eq!(disks(root.path(), 100)["disks"].as_array().unwrap().len(), 31);
    std::fs::write(root.path().join("etc/pve/storage.cfg"), vec![b'#'; 5 << 20]).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
    let refused = command.arg("--root").arg(root.path()).args(["disks", "100"]).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        refused.status.code() == Some(1) && said.contains("storage.cfg: error 27 (EFBIG"),
        "{said}"
    );
    assert!(said.contains("the limit is 4 MiB") && !said.contains("pmxcfs"), "{said}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn random_bytes_neither_panic_nor_hang_the_binary(
        config in prop::collection::vec(any::<u8>(), 0..2000),
        storages in prop::collection::vec(any::<u8>(), 0..500)
    ) {
        for kind in ["qemu", "lxc"] {
            let root = tree(kind, 100, &config, &storages);
            disks(root.path(), 100);
        }
    }
}
