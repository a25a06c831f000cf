//! Problems that administrators have really had. Each is reproduced on a real Ceph, and must be
//! reported promptly and be gone after the advised fix.

use crate::advice::{paste, run_all};
use crate::common::node::{DEFAULT, Node, PATIENT, codes, finding, new_vmid};
use crate::common::{HANG, Lab, succeed, wait_until};
use serde_json::Value;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

/// The cluster was paused for a planned power-off and never unpaused. The hook must not wait for a
/// reply that cannot come.
#[test]
fn a_cluster_that_was_paused_is_named_at_once() {
    let node = Node::on(Lab::own(&[]));
    let (vmid, spec) = (new_vmid(), |vmid| format!("rbd/vm-{vmid}-disk-0"));
    node.image(&spec(vmid), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    node.write("/etc/rbd-preflight/config.yaml", PATIENT);
    node.lab.ceph(&["osd", "pause"]);
    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(ran.code == 3 && ran.stderr.contains("[cluster-paused]"), "{ran:?}");
    assert!(ran.took < HANG, "{ran:?}");
    let report = node.check(vmid);
    assert!(
        !codes(&report).contains(&"image-unreadable".to_owned()),
        "said once, by its cause: {report:#}"
    );
    let resume =
        finding(&report, "cluster-paused")["remedy"]["commands"][0].as_str().unwrap().to_owned();
    assert_eq!(paste(&node, &resume).code, 0);
    node.assert_healthy(vmid);

    // Guides to a shutdown set `nodown` too, and then `ceph osd tree` lists dead OSDs as up.
    node.lab.ceph(&["osd", "set", "nodown"]);
    node.lab.ceph(&["osd", "pause"]);
    crate::advice::run_all(&node, finding(&node.check(vmid), "cluster-paused"));
    assert!(!node.lab.ceph(&["osd", "dump"]).contains("nodown"));
    node.assert_healthy(vmid);
}

#[test]
fn an_image_whose_data_pool_is_gone_is_not_ready() {
    let (node, vmid) = (Node::new(), new_vmid());
    let (pool, spec) = (format!("data{vmid}"), format!("rbd/vm-{vmid}-disk-0"));
    node.lab.ceph(&["osd", "pool", "create", &pool, "1"]);
    node.lab.ceph(&["osd", "pool", "application", "enable", &pool, "rbd"]);
    node.lab.rbd(&["create", &spec, "--size", "8M", "--data-pool", &pool]);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    node.lab.ceph(&["config", "set", "mon", "mon_allow_pool_delete", "true"]);
    node.lab.ceph(&["osd", "pool", "delete", &pool, &pool, "--yes-i-really-really-mean-it"]);
    let report = node.check(vmid);
    assert_eq!(finding(&report, "data-pool-missing")["severity"], "blocker", "{report:#}");
}

/// An image keeps the data pool that it was created with, whatever storage.cfg says now.
#[test]
fn a_full_data_pool_is_named_though_only_the_image_names_it() {
    let (node, vmid) = (Node::on(Lab::own(&["--manager"])), new_vmid());
    node.lab.ceph(&["osd", "pool", "create", "data", "1"]);
    node.lab.ceph(&["osd", "pool", "application", "enable", "data", "rbd"]);
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.lab.rbd(&["create", &spec, "--size", "8M", "--data-pool", "data"]);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
    node.assert_healthy(vmid);
    // Create the objects first, because a write to a pool that is over its quota blocks forever.
    for object in ["a", "b"] {
        node.lab.rados(&["-p", "data", "create", object]);
    }
    node.lab.ceph(&["osd", "pool", "set-quota", "data", "max_objects", "1"]);
    wait_until("the pool is full", HANG, || {
        node.lab.ceph(&["health", "detail"]).contains("POOL_FULL")
    });
    let report = node.check(vmid);
    let found = finding(&report, "cluster-full");
    assert_eq!(found["severity"], "warning", "the guest starts, and its writes wait: {report:#}");
    assert!(found["detail"].as_str().unwrap().starts_with("full: data ("), "{found:#}");
}

/// Proxmox VE recreates a missing cloud-init image in the storage's data pool.
#[test]
fn a_data_pool_in_which_no_image_of_cloud_init_can_be_made_is_named() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.storage("mine", "krbd 0; data-pool lost");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("ide2: mine:vm-{vmid}-cloudinit,media=cdrom\n"));
    let report = node.check(vmid);
    let found = finding(&report, "data-pool-missing");
    assert_eq!((&found["severity"], &found["disk"]), (&"blocker".into(), &"ide2".into()));
    assert!(found["detail"].as_str().unwrap().starts_with("no pool lost, "), "{found:#}");
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    node.write("/etc/pve/storage.cfg", &storages.replace("data-pool lost", "data-pool pool2"));
    node.assert_healthy(vmid);
}

/// Verifies the error message that `docs/when-a-guest-does-not-start.md` quotes for people who
/// search for it.
#[test]
fn an_image_that_is_open_is_not_removed_and_says_so() {
    let (node, _, spec) = Node::with_vm(DEFAULT);
    let writer = node.lab.writer(&spec);
    let remove = ["rm", "--no-progress", spec.as_str()];
    let ran = Command::new("rbd").args(["-c", &node.lab.conf()]).args(remove).output().unwrap();
    let said = String::from_utf8_lossy(&ran.stderr);
    assert!(!ran.status.success() && said.contains("image still has watchers"), "{said}");
    writer.stop();
}

/// Ceph does not need the fsid in ceph.conf, but Proxmox VE uses it in the device's path.
#[test]
fn a_cluster_id_that_proxmox_ve_would_look_in_vain_for_is_named() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.assert_healthy(vmid);
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    let line = conf.lines().find(|line| line.trim_start().starts_with("fsid")).unwrap();
    for wrong in [
        "",
        "fsid = 00000000-0000-4000-8000-000000000000",
        &line.to_uppercase().replace("FSID", "fsid"),
    ] {
        node.write("/etc/pve/ceph.conf", &conf.replace(line, wrong));
        let report = node.check(vmid);
        let found = finding(&report, "fsid-wrong");
        assert_eq!(found["severity"], "blocker", "{report:#}");
        let edit = found["remedy"]["commands"][0].as_str().unwrap();
        assert_eq!(paste(&node, edit).code, 0, "{edit}");
        node.assert_healthy(vmid);
    }
}

/// The kernel cannot map an image with 511 snapshots, and Proxmox VE's error does not say why.
#[test]
fn an_image_with_more_snapshots_than_the_kernel_takes_is_not_ready() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    let snapshots = |from: u32, to: u32| {
        let script = "import sys, rados, rbd\n\
            with rados.Rados(conffile=sys.argv[1]) as cluster, cluster.open_ioctx('rbd') as pool:\n\
            \x20   with rbd.Image(pool, sys.argv[2]) as image:\n\
            \x20       for number in range(int(sys.argv[3]), int(sys.argv[4])): \
            image.create_snap(f'daily{number}')\n";
        let image = spec.trim_start_matches("rbd/");
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", script]).arg(node.lab.conf()).args([
            image,
            &from.to_string(),
            &to.to_string(),
        ]);
        succeed(&mut command);
        let report = node.check(vmid);
        codes(&report).contains(&"snapshots-too-many".to_owned()).then(|| {
            finding(&report, "snapshots-too-many")["severity"].as_str().unwrap().to_owned()
        })
    };
    assert_eq!(snapshots(0, 449), None);
    assert_eq!(snapshots(449, 510).as_deref(), Some("warning"));
    assert_eq!(snapshots(510, 511).as_deref(), Some("blocker"));
    let report = node.check(vmid);
    let list = finding(&report, "snapshots-too-many")["remedy"]["commands"][0]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        paste(&node, &list).stdout.lines().filter(|line| line.contains("daily")).count(),
        511
    );
    // The kernel also reads the snapshots of each ancestor.
    let clone = new_vmid();
    let copy = format!("rbd/vm-{clone}-disk-0");
    node.lab.rbd(&["clone", "--rbd-default-clone-format", "2", &format!("{spec}@daily7"), &copy]);
    node.vm(clone, &format!("scsi0: ceph-krbd:vm-{clone}-disk-0,size=8M\n"));
    let report = node.check(clone);
    let found = finding(&report, "snapshots-too-many");
    assert!(
        found["detail"].as_str().unwrap().starts_with(&format!("parent {spec} has 511")),
        "{found:#}"
    );
    assert_eq!(paste(&node, found["remedy"]["commands"][0].as_str().unwrap()).code, 0);
    assert!(!codes(&node.check(clone)).contains(&"snapshots-too-many".to_owned()));
}

/// The storage is a USB disk or a share that the administrator mounts. Proxmox VE refuses every
/// start while it is not mounted.
#[test]
fn a_disk_on_a_storage_that_is_not_mounted_is_named_and_a_silent_server_keeps_nobody_waiting() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let storages = format!(
        "dir: usb\n\tpath /mnt/usb\n\tcontent images\n\tis_mountpoint yes\n\n\
         nfs: nas\n\tpath /mnt/pve/nas\n\tserver 127.0.0.1\n\texport /e\n\tcontent images\n\
         \toptions port={}\n\n",
        server.local_addr().unwrap().port()
    );
    node.append("/etc/pve/storage.cfg", &storages);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    let own = std::fs::read_to_string(node.path(&config)).unwrap();
    let mounted = |usb: &str| {
        let root = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n";
        node.write("/proc/self/mountinfo", &format!("{root}{usb}"));
    };
    let line =
        |storage: &str| format!("{own}scsi1: {storage}:{vmid}/vm-{vmid}-disk-1.raw,size=8G\n");

    node.write(&config, &line("usb"));
    mounted("");
    let found = finding(&node.check(vmid), "volume-missing").clone();
    assert_eq!((&found["severity"], &found["disk"]), (&"blocker".into(), &Value::Null));
    assert!(found["detail"].as_str().unwrap().contains("is not mounted: '/mnt/usb'"), "{found:#}");
    mounted("31 22 8:17 / /mnt/usb rw - ext4 /dev/sdb1 rw\n");
    let found = finding(&node.check(vmid), "volume-missing").clone();
    assert!(found["detail"].as_str().unwrap().contains("does not exist"), "{found:#}");
    let disk = node.path(&format!("/mnt/usb/images/{vmid}/vm-{vmid}-disk-1.raw"));
    std::fs::create_dir_all(&disk).unwrap();
    node.assert_healthy(vmid);
    std::fs::remove_dir(&disk).unwrap();
    std::fs::write(&disk, "").unwrap();
    node.assert_healthy(vmid);

    // Proxmox VE mounts a share itself, and we cannot know whether that will succeed.
    node.write(&config, &line("nas"));
    node.assert_healthy(vmid);
    mounted("30 22 0:40 / /mnt/pve/nas rw - nfs4 127.0.0.1:/e rw\n");
    assert!(codes(&node.check(vmid)).contains(&"volume-missing".to_owned()));
    // Listing the share hangs.
    crate::common::executable(&node.path("/bin/ls"), "#!/bin/sh\nexec sleep 1000\n");
    let begun = std::time::Instant::now();
    node.assert_healthy(vmid);
    assert!(begun.elapsed() < HANG, "{:?}", begun.elapsed());
}

/// Proxmox VE refuses every start of such a guest: "No such file or directory".
#[test]
fn a_hookscript_that_was_saved_on_windows_is_mended_by_the_command_that_is_shown() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    let script = "/var/lib/vz/snippets/own.sh";
    node.write(script, "#!/bin/sh\r\nexit 0\r\n");
    std::fs::set_permissions(node.path(script), std::fs::Permissions::from_mode(0o755)).unwrap();
    node.append(
        &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"),
        "hookscript: local:snippets/own.sh\n",
    );
    let number = vmid.to_string();
    let hook = || node.run(["hook", "--earlier", "local:snippets/own.sh", &number, "pre-start"]);
    let ran = hook();
    assert!(ran.code == 1 && ran.stderr.contains(r"`sed -i 's/\r$//'`"), "{ran:?}");
    succeed(Command::new("sed").args(["-i", r"s/\r$//"]).arg(node.path(script)));
    assert_eq!(hook().code, 0);
}

#[test]
fn a_ceph_conf_that_has_lost_its_first_line_is_named_with_the_line() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.assert_healthy(vmid);
    let conf = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    node.write("/etc/pve/ceph.conf", &conf.replace("[global]\n", ""));
    let found = finding(&node.check(vmid), "ceph-conf-invalid").clone();
    let detail = found["detail"].as_str().unwrap();
    assert!(
        detail.contains("line 2: it comes before the first section; add the line `[global]`"),
        "{found:#}"
    );
}

/// `rbd : vm-pool`
#[test]
fn a_storage_whose_header_is_written_wrong_is_not_to_be_added_once_more() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    node.assert_healthy(vmid);
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    node.write("/etc/pve/storage.cfg", &storages.replace("rbd: ceph-krbd", "rbd : ceph-krbd"));
    let report = node.check(vmid);
    let found = finding(&report, "storage-unknown");
    let text = found["remedy"]["text"].as_str().unwrap();
    assert!(text.starts_with("correct the line of storage.cfg"), "{report:#}");
    let line = finding(&report, "storage-line-dropped")["detail"].as_str().unwrap();
    assert!(line.ends_with("a section begins with `rbd: ceph-krbd`"), "{line}");
}

/// A new pool in the shared lab, a storage of the same name, and a VM with a disk there.
pub fn vm_in_own_pool(options: &str) -> (Node, u32, String) {
    let (node, vmid) = (Node::new(), new_vmid());
    let pool = format!("own{vmid}");
    node.lab.ceph(&["osd", "pool", "create", &pool, "1"]);
    node.lab.rbd(&["pool", "init", &pool]);
    node.storage(&pool, &format!("pool {pool}; {options}"));
    node.image(&format!("{pool}/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: {pool}:vm-{vmid}-disk-0,size=8M\n"));
    (node, vmid, pool)
}

fn text_of(found: &Value) -> String {
    format!("{}; {}; {}", found["summary"], found["detail"], found["remedy"]["text"])
}

#[test]
fn a_plugin_that_this_node_lacks_is_named_with_the_writes_in_its_cache() {
    let (node, vmid, pool) = vm_in_own_pool("krbd 0");
    let spec = format!("{pool}/vm-{vmid}-disk-0");
    let id = node.lab.rbd_json(&["info", &spec])["id"].as_str().unwrap().to_owned();
    let header = format!("rbd_header.{id}");
    // Some builds of Ceph have pwl_cache.
    node.lab.rbd(&["config", "pool", "set", &pool, "rbd_plugins", "other_cache"]);
    assert_eq!(node.lab.try_rbd(&["info", &spec]).status.code(), Some(38));
    let report = node.check(vmid);
    let text = text_of(finding(&report, "plugin-missing"));
    assert!(text.contains("`rbd_plugins` of the pool has other_cache"), "{text}");
    assert!(text.contains("flush the persistent caches there first"), "{text}");
    assert_eq!(report["verdict"], "blocked");
    node.lab.rbd(&["config", "pool", "remove", &pool, "rbd_plugins"]);
    node.assert_healthy(vmid);

    node.lab.rbd(&["config", "image", "set", &spec, "rbd_plugins", "other_cache"]);
    let text = text_of(finding(&node.check(vmid), "plugin-missing"));
    assert!(text.contains("the key metadata_conf_rbd_plugins"), "{text}");
    node.lab.rados(&["-p", &pool, "rmomapkey", &header, "metadata_conf_rbd_plugins"]);
    node.assert_healthy(vmid);

    // librbd leaves this state on the image while a cache on pve2 holds unflushed writes.
    let state = r#"{"present":true,"clean":false,"host":"pve2","path":"/mnt/c"}"#;
    node.lab.rbd(&["image-meta", "set", &spec, ".rbd_persistent_cache_state", state]);
    node.lab.rbd(&["config", "pool", "set", &pool, "rbd_plugins", "other_cache"]);
    let features = node.path("/features");
    std::fs::write(&features, (0x3d_u64 | 0x800).to_le_bytes()).unwrap();
    let features = features.to_str().unwrap();
    node.lab.rados(&["-p", &pool, "setomapval", &header, "features", "--input-file", features]);
    let text = text_of(finding(&node.check(vmid), "plugin-missing"));
    assert!(text.contains("unwritten data is on pve2") && text.contains("Do not remove"), "{text}");
    node.lab.ceph(&["osd", "pool", "rm", &pool, &pool, "--yes-i-really-really-mean-it"]);
}

#[test]
fn an_image_of_the_missing_ones_name_in_another_pool_is_named_as_a_question() {
    let (node, vmid, pool) = vm_in_own_pool("krbd 0");
    let (name, line) = (format!("vm-{vmid}-disk-0"), format!("scsi0: {pool}:vm-{vmid}-disk-0\n"));
    let missing = |config: &str, code: &str| {
        node.vm(vmid, config);
        let found = finding(&node.check(vmid), code).clone();
        assert_eq!(found["remedy"]["commands"], serde_json::json!([]), "{found:#}");
        text_of(&found)
    };
    // The config is from before the disk was moved.
    let old = format!("scsi1: ceph-librbd:{name}\n");
    let text = missing(&old, "image-missing");
    let seen = format!("found {pool}/{name} (storage {pool}, 8 MiB, header last changed 20");
    assert!(text.contains(&seen) && text.contains("may also be an old copy"), "{text}");
    // Each storage numbers a guest's disks from 0.
    assert!(!missing(&format!("{line}{old}"), "image-missing").contains("found "));
    // Unlike a manual check, the hook does not search a storage that has `mode: off`.
    node.vm(vmid, &old);
    node.write("/etc/rbd-preflight/config.yaml", &format!("storages: {{{pool}: {{mode: off}}}}\n"));
    let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(hook.code == 3 && !hook.stderr.contains(&format!("{pool}/")), "{hook:?}");
    node.write("/etc/rbd-preflight/config.yaml", "");

    let renamed = format!("{pool}-new");
    node.lab.ceph(&["osd", "pool", "rename", &pool, &renamed]);
    let text = missing(&line, "pool-missing");
    assert!(text.contains(&format!("found {renamed}/{name} (no storage, 8 MiB")), "{text}");
    assert!(text.contains("Was the pool renamed?") && !text.contains("create it"), "{text}");
    node.lab.ceph(&["osd", "pool", "rename", &renamed, &pool]);
    node.assert_healthy(vmid);
}

#[test]
fn a_backup_that_has_a_snapshot_open_is_refused_but_not_called_a_writer() {
    const BACKUP: &str = "import sys, rados, rbd\n\
        with rados.Rados(conffile=sys.argv[1]) as cluster, cluster.open_ioctx('rbd') as pool:\n\
        \x20   with rbd.Image(pool, sys.argv[2], snapshot='daily'):\n\
        \x20       print(flush=True); sys.stdin.read()\n";
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.lab.rbd(&["snap", "create", &format!("{spec}@daily")]);
    let mut backup = Command::new("/usr/bin/python3");
    backup.args(["-c", BACKUP, &node.lab.conf(), spec.trim_start_matches("rbd/")]);
    let mut backup = backup.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    backup.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let report = node.check(vmid);
    let found = finding(&report, "in-use-elsewhere");
    assert_eq!(report["verdict"], "refused");
    let text = text_of(found);
    assert!(text.contains("it is not writing") && !text.contains("second writer"), "{text}");
    assert!(run_all(&node, found).contains("watcher="));
    drop(backup.stdin.take());
    assert!(backup.wait().unwrap().success());
    node.assert_healthy(vmid);
}

/// A real librbd client stands in for the kernel client, and plain files stand in for its device.
#[test]
fn a_node_names_its_own_mapping_of_another_nodes_guest() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    let config = |node_name: &str| format!("/etc/pve/nodes/{node_name}/qemu-server/{vmid}.conf");
    std::fs::rename(node.path(&config("pve1")), node.path(&config("pve2"))).unwrap();
    let writer = node.lab.writer(&spec);
    node.assert_healthy(vmid);
    node.mapped(&spec);
    let status = node.lab.rbd_json(&["status", &spec]);
    let address = status["watchers"][0]["address"].as_str().unwrap();
    node.write("/sys/bus/rbd/devices/0/client_addr", &format!("{address}\n"));
    let report = node.check(vmid);
    let found = finding(&report, "in-use-elsewhere");
    assert_eq!(report["verdict"], "refused");
    assert!(text_of(found).contains("refuses to start the guest on pve2"), "{found:#}");
    assert_eq!(found["remedy"]["commands"][0], format!("rbd unmap {spec}"));
    // The guest is migrating to this node.
    node.append(&config("pve2"), "lock: migrate\n");
    node.assert_healthy(vmid);
    writer.stop();
}
