//! What Proxmox VE's files, tasks and QEMU processes reveal about a guest. These tests run the real
//! binary, without Ceph.

use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::process::Command;

const UID: &str = "abcdefghijklmnopqrst";
const OTHER_UID: &str = "bcdefghijklmnopqrstu";

/// The node pve1 with the VM 516, whose only disk is on the storage `vms`.
struct Node(tempfile::TempDir);

impl Node {
    fn new() -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        node.write("/etc/pve/storage.cfg", "rbd: vms\n\tpool rbd\n");
        node.config("");
        symlink("nodes/pve1", node.0.path().join("etc/pve/local")).unwrap();
        node
    }

    fn write(&self, absolute: &str, text: &str) {
        let path = self.0.path().join(absolute.trim_start_matches('/'));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn config(&self, lines: &str) {
        let config = format!("name: web\n{lines}scsi0: vms:vm-516-disk-0,iothread=1,size=8M\n");
        self.write("/etc/pve/nodes/pve1/qemu-server/516.conf", &config);
    }

    /// Installs a fake program, which comes first in the binary's `PATH`.
    fn program(&self, name: &str, script: &str) {
        let file = format!("/bin/{name}");
        self.write(&file, &format!("#!/bin/sh\n{script}\n"));
        let path = self.0.path().join(&file[1..]);
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }

    fn run(&self, line: &str) -> String {
        let path =
            format!("{}:{}", self.0.path().join("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
        command.args(line.split(' ')).env("RBD_PREFLIGHT_ROOT", self.0.path()).env("PATH", path);
        String::from_utf8(command.env_remove("RBD_PREFLIGHT_LOG").output().unwrap().stdout).unwrap()
    }

    /// Runs `check` on the guest and returns the finding with this code.
    fn finding(&self, code: &str) -> Option<Value> {
        let report: Value = serde_json::from_str(&self.run("check 516 --json")).unwrap();
        report["findings"]
            .as_array()
            .unwrap()
            .iter()
            .find(|finding| finding["code"] == code)
            .cloned()
    }
}

#[test]
fn a_content_type_that_we_do_not_know_refuses_no_volume() {
    let node = Node::new();
    let storages = "rbd: vms\n\tpool rbd\n\ndir: isos\n\tpath /srv\n\tcontent iso,newtype\n";
    node.write("/etc/pve/storage.cfg", storages);
    node.write("/srv/template/iso/a.iso", "");
    node.config("ide2: isos:iso/a.iso,media=cdrom\n");
    assert_eq!(node.finding("storage-content"), None);
    let found = node.finding("storage-line-dropped").unwrap();
    assert!(found["summary"].as_str().unwrap().contains("a newer Proxmox VE may accept it"));
    node.write("/etc/pve/storage.cfg", &storages.replace("newtype", "new/type"));
    assert!(node.finding("storage-content").is_some(), "no release accepts that");
}

#[test]
fn a_mount_option_that_we_do_not_know_stops_no_container() {
    let node = Node::new();
    std::fs::remove_file(node.0.path().join("etc/pve/local/qemu-server/516.conf")).unwrap();
    node.write("/proc/net/unix", "");
    let finding = |options: &str| {
        let config = format!("rootfs: vms:vm-516-disk-0,mountoptions={options}\n");
        node.write("/etc/pve/nodes/pve1/lxc/516.conf", &config);
        node.finding("disk-dropped").unwrap()
    };
    let newer = finding("noatime;newoption");
    assert_eq!(newer["severity"], "warning");
    assert!(newer["summary"].as_str().unwrap().contains("a newer Proxmox VE may accept it"));
    assert_eq!(finding("noatime # fast")["severity"], "blocker");
}

#[test]
fn glusterfs_is_a_storage_type_until_its_plugin_is_gone() {
    let node = Node::new();
    let storages = "rbd: vms\n\tpool rbd\n\nglusterfs: gl\n\tpath /mnt/pve/gl\n\tvolume gv0\n\
        \tcontent images,iso\n";
    node.write("/etc/pve/storage.cfg", storages);
    node.config("scsi1: gl:516/vm-516-disk-0.qcow2\nide2: gl:iso/a.iso,media=cdrom\n");
    node.write("/usr/share/perl5/PVE/Storage.pm", "use PVE::Storage::GlusterfsPlugin;\n");
    for code in ["storage-line-dropped", "storage-unknown", "storage-content"] {
        assert_eq!(node.finding(code), None);
    }
    for code in ["volume-missing", "iso-missing"] {
        assert!(node.finding(code).is_none_or(|it| it["severity"] == "note"), "it is not mounted");
    }
    node.write("/usr/share/perl5/PVE/Storage.pm", "use PVE::Storage::NFSPlugin;\n");
    assert!(node.finding("storage-line-dropped").is_some());
}

#[test]
fn a_storage_for_containers_volumes_holds_no_vms_disk() {
    let node = Node::new();
    let finds = |version: u32, content: &str| {
        node.write(
            "/usr/share/perl5/PVE/Storage.pm",
            &format!("use constant APIVER => {version};\n"),
        );
        node.write("/etc/pve/storage.cfg", &format!("rbd: vms\n\tpool rbd\n\tcontent {content}\n"));
        node.finding("storage-content").map(|finding| finding["severity"].clone())
    };
    assert_eq!(finds(17, "ct-vol"), Some(json!("blocker")));
    assert_eq!(finds(17, "vm-vol"), None);
    assert_eq!(finds(15, "ct-vol"), None, "Proxmox VE 9.2 drops the line, and takes the default");
}

#[test]
fn a_guest_that_ha_has_given_up_is_not_ready_on_any_node() {
    let node = Node::new();
    let status = json!({ "service_status": { "vm:516": { "node": "pve2", "state": "error" } } });
    node.write("/etc/pve/ha/manager_status", &status.to_string());
    assert_eq!(node.finding("ha-error").unwrap()["severity"], "blocker");
    let pve2 = node.0.path().join("etc/pve/nodes/pve2");
    std::fs::create_dir_all(&pve2).unwrap();
    std::fs::rename(node.0.path().join("etc/pve/nodes/pve1/qemu-server"), pve2.join("qemu-server"))
        .unwrap();
    // Without Ceph, it is unknown whether the guest is running on pve2.
    assert_eq!(node.finding("ha-error").unwrap()["severity"], "warning");
}

#[test]
fn a_lock_that_was_left_behind_is_told_from_one_of_a_task() {
    let node = Node::new();
    node.config("lock: migrate\n");
    let way_out = |tasks: &str, online: u8| {
        node.program("pvesh", &format!("echo '{tasks}'"));
        let members =
            json!({ "nodelist": { "pve1": { "online": 1 }, "pve2": { "online": online } } });
        node.write("/etc/pve/.members", &members.to_string());
        node.finding("guest-locked").unwrap()["remedy"]["text"].as_str().unwrap().to_owned()
    };
    let migration =
        r#"[{"upid":"UPID:","node":"pve2","type":"qmigrate","id":"516","starttime":1}]"#;
    let left = way_out("[]", 1);
    assert!(left.contains(" && qm unlock 516` removes") && !left.contains("Wait"), "{left}");
    assert!(way_out(migration, 1).ends_with("Wait for the task `qmigrate` on pve2 to end"));
    assert!(way_out("[]", 0).contains("is running: cannot ask pve2 for its tasks: it is offline"));
}

#[test]
fn the_history_of_a_number_tells_its_guests_apart() {
    let node = Node::new();
    let record = json!({ "schema": 1, "run": "20261201T000000.000Z-1-0", "step": 0,
        "at": 1_796_083_200,
        "phase": "outcome", "action": { "change": "later" }, "guest": 516, "guest_uid": UID });
    node.write("/var/lib/rbd-preflight/journal.jsonl", &format!("{record}\n"));
    let directory = node.0.path().join("var/lib/rbd-preflight");
    std::fs::set_permissions(directory, PermissionsExt::from_mode(0o700)).unwrap();
    for (config, text, same) in [
        (format!("meta: ctime=1,rtime=2,uid={UID}\n"), " for guest 516,", json!(true)),
        (
            format!("meta: rtime=2,uid={OTHER_UID}\n"),
            " for an earlier guest with the VMID 516,",
            json!(false),
        ),
        ("meta: ctime=1\n".to_owned(), " for guest 516,", json!(null)),
    ] {
        node.config(&config);
        let shown = node.run("history 516");
        assert!(shown.contains(text), "{config}: {shown}");
        let told: Value = serde_json::from_str(&node.run("history 516 --json")).unwrap();
        let run = &told["runs"][0];
        assert_eq!((&run["guest_uid"], &run["same_guest"]), (&json!(UID), &same), "{config}");
    }
}

#[test]
fn doctor_names_the_guests_of_a_qemu_that_may_crash() {
    let node = Node::new();
    node.write("/var/run/qemu-server/516.pid", "4711\n");
    let command = "kvm\0-id\x00516\0-blockdev\0{\"driver\":\"rbd\"}\0-device\0\
        virtio-scsi-pci,id=virtioscsi0,iothread=iothread-virtioscsi0\0";
    node.write("/proc/4711/cmdline", command);
    let socket = UnixListener::bind(node.0.path().join("var/run/qemu-server/516.qmp")).unwrap();
    std::thread::spawn(move || {
        for stream in socket.incoming() {
            let mut stream = stream.unwrap();
            let mut said = "{\"QMP\": {}}\n".to_owned();
            let mut commands = BufReader::new(stream.try_clone().unwrap()).lines();
            while stream.write_all(said.as_bytes()).is_ok() {
                let Some(Ok(command)) = commands.next() else { break };
                let version = json!({ "qemu": { "major": 10, "minor": 0, "micro": 2 } });
                let answer = if command.contains("query-version") { version } else { json!({}) };
                said = format!("{}\n", json!({ "return": answer }));
            }
        }
    });
    let told: Value = serde_json::from_str(&node.run("doctor --json")).unwrap();
    let checks = told["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == "qemu-release").unwrap();
    assert!(
        check["state"] == "warn" && check["detail"].as_str().unwrap().ends_with(": 516"),
        "{check}"
    );
}
