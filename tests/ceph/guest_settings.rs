//! Guests that start but do not boot, or that Proxmox VE or QEMU refuses regardless of Ceph.

use super::advice::{guard_of, line_within, paste_too_late, steps_of};
use crate::advice::{cure, paste};
use crate::common::Lab;
use crate::common::node::{DEFAULT, Node, alarms, codes, finding, new_vmid};
use rbd_preflight::rbd::findings::Code;
use serde_json::json;
use std::process::Command;

fn config(vmid: u32) -> String {
    format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf")
}

/// Returns a node with a VM whose config consists of `lines` and a disk named `key`.
fn vm(storage: &str, key: &str, lines: &str) -> (Node, u32) {
    let (node, vmid) = (Node::new(), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("{lines}{key}: {storage}:vm-{vmid}-disk-0,size=8M\n"));
    (node, vmid)
}

#[test]
fn a_boot_order_without_the_disk_is_named_and_mended() {
    let others = "ide2: none,media=cdrom\nnet0: virtio=BC:24:11:00:00:01,bridge=vmbr0\n";
    let (node, vmid) =
        vm("ceph-librbd", "virtio0", &format!("boot: order=scsi0;ide2;net0\n{others}"));
    let found = cure(&node, vmid, Code::BootOrderSkipsDisks);
    assert_eq!(found["severity"], "warning", "Proxmox VE starts it");
    let now = std::fs::read_to_string(node.path(&config(vmid))).unwrap();
    assert!(now.contains("boot: order=virtio0\n"), "{now}");
    // The guest may be meant to boot from the network.
    node.vm(vmid, &now.replace("order=virtio0", "order=net0"));
    node.assert_healthy(vmid);
    let found = finding(&node.check(vmid), Code::BootOrderSkipsDisks.name()).clone();
    assert_eq!(found["severity"], "note");
}

/// SeaBIOS boots only from devices in the boot order, or from any device if the order lists none.
#[test]
fn qemu_boots_from_no_disk_that_the_order_leaves_out() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    // mov dx, 3f8h; mov al, 'B'; out dx, al; hlt
    let mut sector = vec![0xba, 0xf8, 0x03, 0xb0, b'B', 0xee, 0xf4, 0xeb, 0xfd];
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    sector.resize(1 << 20, 0);
    std::fs::write(file("disk"), sector).unwrap();
    let boots = |disk: &str, network: &str| {
        let serial = file("serial");
        let mut qemu = Command::new("timeout");
        qemu.args(["20", "qemu-system-x86_64", "-accel", "tcg", "-m", "64", "-display", "none"])
            .args(["-boot", "menu=on,strict=on", "-serial", &format!("file:{serial}")])
            .args(["-drive", &format!("file={},format=raw,if=none,id=disk", file("disk"))])
            .args(["-device", &format!("virtio-blk-pci,drive=disk{disk}")])
            .args(["-netdev", "user,restrict=on,id=net"])
            .args(["-device", &format!("virtio-net-pci,netdev=net,romfile={network}")]);
        qemu.output().unwrap();
        std::fs::read(&serial).unwrap().contains(&b'B')
    };
    assert!(boots(",bootindex=100", ""));
    assert!(!boots("", ",bootindex=100"), "the order has the network card alone");
    assert!(boots("", ""), "nothing that the order names is there");
}

#[test]
fn an_image_that_is_smaller_than_the_config_says_is_named() {
    let (node, vmid) = vm("ceph-librbd", "scsi0", "");
    node.assert_healthy(vmid);
    let text = std::fs::read_to_string(node.path(&config(vmid))).unwrap();
    node.vm(vmid, &text.replace("size=8M", "size=32G"));
    let report = node.check(vmid);
    let found = finding(&report, Code::ImageSmaller.name());
    assert_eq!(found["detail"], "the config says 32 GiB, the image has 8 MiB");
    assert_eq!((&found["severity"], &report["verdict"]), (&"warning".into(), &"ready".into()));
    // If the config understates the size, Proxmox VE corrects it automatically.
    node.vm(vmid, &text.replace("size=8M", "size=4M"));
    node.assert_healthy(vmid);
}

#[test]
fn disk_options_that_qemu_refuses_stop_the_start_on_krbd_alone() {
    let disk = tempfile::NamedTempFile::new().unwrap();
    disk.as_file().set_len(1 << 20).unwrap();
    let blockdev = |direct: bool| {
        let options = json!({ "driver": "file", "node-name": "disk", "filename": disk.path(),
            "aio": "native", "cache": { "direct": direct } });
        let options = options.to_string();
        let mut qemu = Command::new("timeout");
        qemu.args(["20", "qemu-system-x86_64", "-display", "none", "-S", "-blockdev", &options]);
        String::from_utf8(qemu.output().unwrap().stderr).unwrap()
    };
    assert!(blockdev(false).contains("requires cache.direct=on"));
    assert!(!blockdev(true).contains("requires cache.direct=on"));

    for (storage, options, is_refused) in [
        ("ceph-krbd", "aio=native,cache=writeback", true),
        ("ceph-krbd", "aio=native,cache=unsafe", true),
        ("ceph-krbd", "aio=native", false),
        ("ceph-krbd", "aio=native,cache=none", false),
        ("ceph-krbd", "aio=io_uring,cache=writeback", false),
        ("ceph-librbd", "aio=native,cache=writeback", false),
    ] {
        let (node, vmid) = vm(storage, "scsi0", "");
        node.vm(vmid, &format!("scsi0: {storage}:vm-{vmid}-disk-0,{options},size=8M\n"));
        let report = node.check(vmid);
        let found = codes(&report).contains(&Code::DiskOptionsRefused.name().to_owned());
        assert_eq!(found, is_refused, "{storage} {options}: {report:#}");
        let verdict = if is_refused { "blocked" } else { "ready" };
        assert_eq!(report["verdict"], verdict, "{storage} {options}: {report:#}");
    }
}

#[test]
fn a_firmware_file_that_is_missing_is_named_with_its_package() {
    let (node, vmid) = vm("ceph-librbd", "scsi0", "bios: ovmf\n");
    let folder = "/usr/share/pve-edk2-firmware";
    // Without this directory the machine is not a Proxmox VE node, so the firmware is not checked.
    assert_eq!(node.check(vmid)["verdict"], "ready");
    for file in ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd", "OVMF_VARS.fd"] {
        node.write(&format!("{folder}/{file}"), "");
    }
    let report = node.check(vmid);
    let found = finding(&report, Code::FirmwareMissing.name());
    assert!(found["detail"].as_str().unwrap().contains(&format!("{folder}/OVMF_CODE.fd")));
    let install = "apt install --reinstall pve-edk2-firmware-legacy";
    assert_eq!(
        (&found["severity"], &found["remedy"]["commands"][0]),
        (&"blocker".into(), &install.into())
    );
    node.write(&format!("{folder}/OVMF_CODE.fd"), "");
    node.assert_healthy(vmid);
}

#[test]
fn a_snapshot_that_was_left_half_deleted_is_named_and_removed() {
    let (node, vmid) = vm("ceph-librbd", "scsi0", "");
    let text = std::fs::read_to_string(node.path(&config(vmid))).unwrap();
    let snapshot = format!("\n[daily]\n{text}snapstate: delete\n");
    // While the deletion task is running, the snapshot is not reported.
    node.vm(vmid, &format!("lock: snapshot-delete\n{text}{snapshot}"));
    assert!(!codes(&node.check(vmid)).contains(&"config-line-dropped".to_owned()));
    node.vm(vmid, &format!("{text}{snapshot}"));
    assert!(alarms(&node.check(vmid)).is_empty());
    cure(&node, vmid, Code::ConfigLineDropped);
    assert_eq!(std::fs::read_to_string(node.path(&config(vmid))).unwrap().trim(), text.trim());
}

/// The guest's node is dead, and HA does not manage the guest, so nothing moves it automatically.
#[test]
fn the_guest_of_a_dead_node_is_moved_unless_somebody_has_its_disk_open() {
    let (node, vmid) = vm("ceph-librbd", "scsi0", "");
    let (here, there) = (config(vmid), config(vmid).replace("pve1", "pve2"));
    let text = std::fs::read_to_string(node.path(&here)).unwrap();
    std::fs::remove_file(node.path(&here)).unwrap();
    node.write(&there, &text);
    node.assert_healthy(vmid);
    let members = std::fs::read_to_string(node.path("/etc/pve/.members")).unwrap();
    let off =
        members.replace(r#""pve2": { "id": 2, "online": 1"#, r#""pve2": { "id": 2, "online": 0"#);
    assert_ne!(off, members);
    node.write("/etc/pve/.members", &off);

    let writer = node.lab.writer(&format!("rbd/vm-{vmid}-disk-0"));
    let report = node.check(vmid);
    let found = finding(&report, "guest-on-other-node");
    assert_eq!(found["severity"], "blocker");
    assert!(found["remedy"]["commands"].as_array().unwrap().is_empty(), "{found:#}");
    writer.stop();

    let report = node.check(vmid);
    let command =
        finding(&report, "guest-on-other-node")["remedy"]["commands"][0].as_str().unwrap();
    let ran = node.run(["start", &vmid.to_string(), "--yes"]);
    assert!(
        ran.code == 4 && ran.stderr.contains(&line_within(command)) && !ran.stderr.contains("ssh"),
        "{ran:?}"
    );
    // An hour later the node is back.
    node.write("/etc/pve/.members", &members);
    paste_too_late(&node, command);
    assert!(node.path(&there).exists());
    node.write("/etc/pve/.members", &off);
    assert_eq!(paste(&node, command).code, 0, "{command}");
    node.assert_healthy(vmid);
    assert!(node.path(&here).exists());

    // HA moves the guests that it manages.
    std::fs::rename(node.path(&here), node.path(&there)).unwrap();
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate started\n"));
    node.assert_healthy(vmid);
}

#[test]
fn a_guest_whose_config_is_gone_is_told_of_its_disks() {
    let (node, vmid) = vm("ceph-librbd", "scsi0", "");
    std::fs::remove_file(node.path(&config(vmid))).unwrap();
    let ran = node.run(["check", &vmid.to_string()]);
    let disks = format!("its disks are still there: ceph-krbd:vm-{vmid}-disk-0.");
    assert!(ran.code == 1 && ran.stderr.contains(&disks), "{ran:?}");
    assert!(ran.stderr.contains(&format!("`qm disk rescan --vmid {vmid}`")), "{ran:?}");

    let spec = format!("rbd/vm-{vmid}-disk-0");
    let id = format!("rbd/{}", node.lab.rbd_json(&["info", &spec])["id"].as_str().unwrap());
    node.lab.rbd(&["trash", "mv", &spec]);
    for command in ["check", "start"] {
        let ran = node.run([command, &vmid.to_string()]);
        let trashed = format!("in the trash: ceph-krbd:vm-{vmid}-disk-0 (as {id}, since ");
        assert!(ran.code == 1 && ran.stderr.contains(&trashed), "{ran:?}");
        assert!(ran.stderr.contains("`rbd trash restore POOL/ID`"), "{ran:?}");
    }
    assert_eq!(paste(&node, &format!("rbd trash restore {id}")).code, 0);
    assert!(node.run(["check", &vmid.to_string()]).stderr.contains(&disks));

    let other = new_vmid().to_string();
    let ran = node.run(["check", &other]);
    assert!(ran.code == 1 && !ran.stderr.contains("disks"), "{ran:?}");
}

#[test]
fn a_storage_whose_own_pool_is_erasure_coded_is_named() {
    let lab = Lab::own(&["--hosts", "pve1=mon,osd pve2=osd pve3=osd"]);
    let (node, vmid) = (Node::on(lab), new_vmid());
    let profile = ["osd", "erasure-code-profile", "set", "coded", "k=2", "m=1"];
    node.lab.ceph(&profile);
    node.lab.ceph(&["osd", "pool", "create", "coded", "1", "1", "erasure", "coded"]);
    node.storage("coded", "krbd 0; pool coded");
    // Proxmox VE creates a missing cloud-init image automatically, but cannot do so in this pool.
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    let disks = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n");
    node.vm(vmid, &format!("{disks}ide2: coded:vm-{vmid}-cloudinit,media=cdrom\n"));
    let report = node.check(vmid);
    let found = finding(&report, Code::PoolErasureCoded.name());
    assert_eq!((&found["severity"], &found["disk"]), (&"blocker".into(), &"ide2".into()));
    let ran = node.run(["doctor", "--json"]);
    let told: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
    let checks = told["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == "storage:coded").unwrap();
    assert_eq!(check["state"], "fail", "{check:#}");

    // To serve as a data pool, an erasure-coded pool must allow overwrites.
    node.storage("data", "krbd 0; data-pool coded");
    node.vm(vmid, &format!("{disks}ide2: data:vm-{vmid}-cloudinit,media=cdrom\n"));
    let create = ["create", "--size", "4M", "--data-pool", "coded", "trial"];
    assert!(!node.lab.try_rbd(&create).status.success());
    // The lab's OSDs do not use BlueStore.
    let option = "mon_debug_no_require_bluestore_for_ec_overwrites";
    node.lab.ceph(&["config", "set", "mon", option, "true"]);
    assert_eq!(cure(&node, vmid, Code::PoolErasureCoded)["severity"], "blocker");
    node.assert_healthy(vmid);
    node.lab.rbd(&create);
}

/// While multipath holds the device, `rbd unmap` fails regardless of what the guest does.
#[test]
fn a_device_that_multipath_has_taken_is_named_with_what_gives_it_back() {
    let (node, vmid) = vm("ceph-krbd", "scsi0", "");
    node.mapped(&format!("rbd/vm-{vmid}-disk-0"));
    node.write("/sys/block/rbd0/holders/dm-3/x", "");
    for (file, text) in [("dev", "253:3"), ("dm/name", "mpatha"), ("dm/uuid", "mpath-0QEMU")] {
        node.write(&format!("/sys/block/dm-3/{file}"), &format!("{text}\n"));
    }
    let report = node.check(vmid);
    let found = finding(&report, Code::MappingBusy.name());
    let commands = found["remedy"]["commands"].as_array().unwrap();
    let line = commands[0].as_str().unwrap();
    assert_eq!(steps_of(line), "multipath -f mpatha", "{found:#}");
    assert_eq!(paste(&node, &guard_of(line)).code, 0, "{line}");
    assert!(commands[1].as_str().unwrap().starts_with("rbd unmap "), "{found:#}");
}
