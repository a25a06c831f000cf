//! A Ceph user's permissions on an image. The report matches what the real OSDs allow and claims
//! nothing that was not read. The suggested command adds the missing caps without removing any.

use super::advice::{paste, steps_of};
use super::caps::{as_ceph_says, as_user, new_user};
use crate::common::Lab;
use crate::common::node::{Node, codes, finding, new_vmid};
use rbd_preflight::facts::ceph::caps::{ALL, Caps, READ};
use rbd_preflight::facts::ceph::osd_caps::{PoolAndNamespace, may};
use serde_json::Value;

const MON: (&str, &str) = ("mon", "profile rbd");

/// Returns whether a real OSD lets the user read, and whether it allows everything needed to open
/// an image for writing, in the pool `pool2` or its namespace.
fn real(lab: &Lab, user: &str, namespace: Option<&str>) -> (bool, bool) {
    let rados = |arguments: &[&str]| {
        let place =
            [&["-p", "pool2"][..], namespace.map_or(&[][..], |_| &["--namespace", "tenant"])]
                .concat();
        as_user(lab, "rados", user, &[&place, arguments].concat())
    };
    let object = format!("probe-{user}");
    let there = [
        &["-p", "pool2"][..],
        namespace.map_or(&[][..], |_| &["--namespace", "tenant"]),
        &["create", &object],
    ];
    lab.rados(&there.concat());
    let read = rados(&["stat", &object]);
    (read, read && rados(&["setxattr", &object, "a", "b"]) && rados(&["lock", "get", &object, "l"]))
}

#[test]
fn an_osd_lets_do_what_we_say() {
    let lab = Lab::shared();
    let mut wrong = Vec::new();
    for (osd, namespace) in [
        ("profile rbd", None),
        ("profile rbd pool=pool2", None),
        ("profile rbd pool=rbd", None),
        ("profile=rbd pool pool2", None),
        ("allow *", None),
        ("allow rwx pool=pool2", None),
        ("allow pool pool2 rwx", None),
        ("allow rw pool=pool2, allow x", None),
        ("allow rw pool=pool2", None),
        ("allow r", None),
        ("allow r class-read pool=pool2; profile rbd pool=rbd", None),
        ("profile rbd-read-only pool=pool2", None),
        ("profile rbd pool=pool2 namespace=tenant", None),
        ("profile rbd pool=pool2 namespace=tenant", Some("tenant")),
        ("profile rbd pool=pool2 namespace=ten*", Some("tenant")),
        ("profile rbd pool=pool2 namespace=other", Some("tenant")),
        ("profile rbd pool=pool2 namespace=\"\"", Some("tenant")),
        ("profile rbd pool=pool2", Some("tenant")),
        ("allow rwx pool=pool2 object_prefix rbd_", None),
        ("profile rbd network 203.0.113.0/24", None),
    ] {
        let user = new_user(&lab, &[MON, ("osd", osd)]);
        let caps = Caps([("osd".to_owned(), osd.to_owned())].into());
        let place = PoolAndNamespace { pool: "pool2", namespace };
        let said = (may(&caps, place, READ), may(&caps, place, ALL));
        let seen = real(&lab, &user, namespace);
        let right = |said: Option<bool>, seen| said.is_none_or(|said| said == seen);
        let sure = !osd.contains("object_prefix") && !osd.contains("network");
        if !right(said.0, seen.0) || !right(said.1, seen.1) || said.0.is_some() != sure {
            wrong.push((osd, namespace, said, seen));
        }
    }
    assert_eq!(wrong, []);
}

/// Creates a node with a guest whose disk is on the storage `mine`. That storage is on Proxmox VE's
/// own cluster and uses a Ceph user with these caps.
fn guest_of(osd: &str, mon: &str, create: &[&str]) -> (Node, u32, String) {
    let (node, vmid) = (Node::new(), new_vmid());
    let user = new_user(&node.lab, &[("mon", mon), ("osd", osd)]);
    node.storage("mine", &format!("krbd 0; username {user}"));
    std::fs::copy(node.lab.keyring(&user), node.path("/etc/pve/priv/ceph/mine.keyring")).unwrap();
    node.lab.rbd(&[&["create", "--size", "8M", &format!("rbd/vm-{vmid}-disk-0")], create].concat());
    node.vm(vmid, &format!("scsi0: mine:vm-{vmid}-disk-0,size=8M\n"));
    (node, vmid, user)
}

/// Runs a suggested command verbatim, as the lab's client.admin.
fn run(node: &Node, line: &str) {
    let ran = paste(node, line);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
}

fn line_of(report: &Value, code: &str) -> String {
    finding(report, code)["remedy"]["commands"][0].as_str().unwrap().to_owned()
}

/// Whether the user can perform an operation that requires opening the image for writing.
fn writes(node: &Node, user: &str, vmid: u32) -> bool {
    let image = format!("rbd/vm-{vmid}-disk-0");
    as_user(&node.lab, "rbd", user, &["image-meta", "set", &image, "a", "b"])
}

/// Whether the user can write objects to a pool, as every guest write does. `rbd bench` is no use
/// here: it would die at the first failed write and leave its lock behind.
fn writes_to(node: &Node, user: &str, pool: &str) -> bool {
    as_user(&node.lab, "rados", user, &["-p", pool, "create", &format!("probe-{user}")])
}

#[test]
fn a_data_pool_that_is_not_in_the_caps_stops_the_start_and_the_line_fixes_it() {
    let (node, vmid, user) =
        guest_of("profile rbd pool=rbd", "profile rbd", &["--data-pool", "pool2"]);
    assert!(
        writes(&node, &user, vmid) && !writes_to(&node, &user, "pool2"),
        "it opens, and the first write fails"
    );
    let report = node.check(vmid);
    let missing = finding(&report, "rights-missing");
    assert_eq!(
        (&missing["severity"], &report["verdict"]),
        (&"blocker".into(), &"blocked".into()),
        "{report:#}"
    );
    let detail = missing["detail"].as_str().unwrap();
    assert!(
        detail.contains(&format!("client.{user} is not allowed to read the pool pool2")),
        "{detail}"
    );
    let line = line_of(&report, "rights-missing");
    assert_eq!(
        steps_of(&line),
        format!(
            "ceph auth caps client.{user} mon 'profile rbd' osd 'profile rbd pool=rbd, profile rbd \
                pool=pool2'"
        )
    );
    let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(hook.code == 3 && hook.stderr.contains("start refused (rights-missing)"), "{hook:?}");
    run(&node, &line);
    assert!(writes_to(&node, &user, "pool2"));
    node.assert_healthy(vmid);
}

#[test]
fn where_the_caps_cannot_be_read_an_osds_own_refusal_is_told_and_nothing_else() {
    let (node, vmid, user) =
        guest_of("profile rbd pool=rbd", "profile rbd", &["--data-pool", "pool2"]);
    let admin = node.path("/etc/pve/priv/ceph.client.admin.keyring");
    let its_key = std::fs::read(&admin).unwrap();
    std::fs::remove_file(&admin).unwrap();
    let report = node.check(vmid);
    let missing = finding(&report, "rights-missing");
    assert!(
        missing["detail"].as_str().unwrap().contains("is not allowed to read the pool pool2"),
        "{missing}"
    );
    assert!(missing["remedy"]["text"].as_str().unwrap().contains("could not be read"), "{missing}");
    let line = line_of(&report, "rights-missing");
    assert!(line.contains("profile rbd pool=pool2"), "{missing}");
    std::fs::write(&admin, its_key).unwrap();
    run(&node, &line);
    node.assert_healthy(vmid);
    // This user may read the data pool but not write to it.
    let osd = "profile rbd pool=rbd, profile rbd-read-only pool=pool2";
    let (node, vmid, _) = guest_of(osd, "profile rbd", &["--data-pool", "pool2"]);
    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    let report = node.check(vmid);
    let missing = finding(&report, "rights-missing")["detail"].as_str().unwrap();
    assert!(missing.contains("is not allowed to write to the pool pool2"), "{missing}");
    let (node, vmid, _) = guest_of("profile rbd", "profile rbd", &["--data-pool", "pool2"]);
    std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
    node.assert_healthy(vmid);
    assert!(!user.is_empty());
}

#[test]
fn a_user_that_may_only_read_cannot_open_a_disk_for_writing() {
    let (node, vmid, user) = guest_of("profile rbd-read-only pool=rbd", "profile rbd", &[]);
    assert!(!writes(&node, &user, vmid));
    let report = node.check(vmid);
    let detail = finding(&report, "rights-missing")["detail"].as_str().unwrap();
    assert!(detail.contains("open images in the pool rbd for writing"), "{detail}");
    let line = line_of(&report, "rights-missing");
    assert!(line.contains("profile rbd-read-only pool=rbd, profile rbd pool=rbd"), "{line}");
    node.vm(vmid, &format!("ide2: mine:vm-{vmid}-disk-0,media=cdrom\n"));
    let report = node.check(vmid);
    assert_eq!(report["verdict"], "ready", "a CD is only read: {report:#}");
    node.vm(vmid, &format!("scsi0: mine:vm-{vmid}-disk-0\n"));
    run(&node, &line);
    assert!(writes(&node, &user, vmid));
}

#[test]
fn an_ancestor_in_a_pool_that_the_user_may_not_read_is_named() {
    let (node, vmid, user) = guest_of("profile rbd pool=rbd", "profile rbd", &[]);
    let parent = format!("pool2/parent-{vmid}");
    let child = format!("rbd/vm-{vmid}-disk-1");
    node.lab.rbd(&["create", "--size", "8M", &parent]);
    node.lab.rbd(&["snap", "create", &format!("{parent}@s")]);
    node.lab.rbd(&["snap", "protect", &format!("{parent}@s")]);
    node.lab.rbd(&["clone", &format!("{parent}@s"), &child]);
    node.vm(vmid, &format!("scsi0: mine:vm-{vmid}-disk-1,size=8M\n"));
    assert!(!as_user(&node.lab, "rbd", &user, &["info", &child]));
    let report = node.check(vmid);
    let missing = finding(&report, "rights-missing");
    let detail = missing["detail"].as_str().unwrap();
    assert!(
        detail.contains("in pool pool2") && detail.contains(&format!("client.{user}")),
        "{detail}"
    );
    assert_eq!(missing["severity"], "blocker");
    run(&node, &line_of(&report, "rights-missing"));
    assert!(as_user(&node.lab, "rbd", &user, &["info", &child]));
}

/// The OSDs check the caps against the pool that receives the request.
#[test]
fn a_cache_tier_that_is_not_in_the_caps_is_added_by_the_line() {
    let (node, vmid, pool) = super::causes::vm_in_own_pool("krbd 0");
    let ceph = |line: String| node.lab.ceph(&line.split(' ').collect::<Vec<_>>());
    let hot = format!("{pool}-hot");
    ceph(format!("osd pool create {hot} 1"));
    ceph(format!("osd tier add-cache {pool} {hot} 1000000000"));
    let use_pool = |storage: &str, allowed: &str| {
        let user = new_user(&node.lab, &[MON, ("osd", &format!("profile rbd pool={allowed}"))]);
        node.storage(storage, &format!("krbd 0; pool {pool}; username {user}"));
        let keyring = node.path(&format!("/etc/pve/priv/ceph/{storage}.keyring"));
        std::fs::copy(node.lab.keyring(&user), keyring).unwrap();
        node.vm(vmid, &format!("scsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
        let image = format!("{pool}/vm-{vmid}-disk-0");
        as_user(&node.lab, "rbd", &user, &["image-meta", "set", &image, "a", "b"])
    };
    assert!(!use_pool("base", &pool));
    let report = node.check(vmid);
    let line = line_of(&report, "rights-missing");
    assert!(
        steps_of(&line).ends_with(&format!("pool={pool}, profile rbd pool={hot}'")),
        "{report:#}"
    );
    run(&node, &line);
    node.assert_healthy(vmid);
    assert!(use_pool("tier", &hot));
    node.assert_healthy(vmid);
    // Remove the cache tier, because it causes warnings for the whole lab.
    ceph(format!("osd tier cache-mode {hot} proxy"));
    node.lab.rados(&["-p", &hot, "cache-flush-evict-all"]);
    ceph(format!("osd tier remove-overlay {pool}"));
    ceph(format!("osd tier remove {pool} {hot}"));
    ceph(format!("osd pool rm {hot} {hot} --yes-i-really-really-mean-it"));
}

#[test]
fn whoever_may_not_blocklist_is_told_in_a_note_and_starts() {
    let (node, vmid, user) = guest_of("profile rbd pool=rbd", "allow r", &[]);
    let report = node.check(vmid);
    assert_eq!(report["verdict"], "ready", "{report:#}");
    let note = finding(&report, "blocklist-not-permitted");
    assert_eq!(note["severity"], "note");
    run(&node, &line_of(&report, "blocklist-not-permitted"));
    assert_eq!(as_ceph_says(&node.lab, &user).0["mon"], "profile rbd");
    let report = node.check(vmid);
    assert!(!codes(&report).contains(&"blocklist-not-permitted".to_owned()), "{report:#}");
}

#[test]
fn whoever_may_do_all_that_is_needed_hears_nothing() {
    for (osd, mon, create) in [
        ("profile rbd", "profile rbd", &["--data-pool", "pool2"][..]),
        ("profile rbd pool=rbd, profile rbd pool=pool2", "profile rbd", &["--data-pool", "pool2"]),
        ("profile rbd pool=rbd, allow rw pool=pool2", "profile rbd", &["--data-pool", "pool2"]),
        ("allow *", "allow *", &["--data-pool", "pool2"]),
        ("allow rwx pool=rbd", "allow rw", &[]),
        ("allow class-read object_prefix rbd_children, allow rwx pool=rbd", "profile rbd", &[]),
        (
            "profile rbd network 127.0.0.0/8",
            "profile rbd network 127.0.0.0/8",
            &["--data-pool", "pool2"],
        ),
        ("profile rbd pool=rbd network 127.0.0.0/8", "profile rbd", &[]),
    ] {
        let (node, vmid, _) = guest_of(osd, mon, create);
        let report = node.check(vmid);
        assert_eq!(report["verdict"], "ready", "{osd}: {report:#}");
        let grave = report["findings"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|f| f["severity"] != "note")
            .count();
        assert_eq!(grave, 0, "{osd}: {report:#}");
    }
}

/// No node has an admin key for an external cluster.
#[test]
fn a_user_that_may_only_read_is_not_ready_although_nobody_can_read_its_caps() {
    let told = |osd: &str| {
        let (node, vmid, user) = guest_of(osd, "profile rbd", &[]);
        std::fs::remove_file(node.path("/etc/pve/priv/ceph.client.admin.keyring")).unwrap();
        let before = node.lab.rados(&["-p", "rbd", "ls"]);
        let report = node.check(vmid);
        assert!(!before.contains("no-such-object"));
        assert!(!node.lab.rados(&["-p", "rbd", "ls"]).contains("no-such-object"));
        assert_eq!(writes(&node, &user, vmid), report["verdict"] == "ready", "{report:#}");
        report
    };
    let report = told("profile rbd-read-only");
    let missing = finding(&report, "rights-missing");
    assert_eq!(missing["severity"], "blocker");
    let detail = missing["detail"].as_str().unwrap();
    assert!(
        detail.ends_with("is not allowed to open images in the pool rbd for writing"),
        "{detail}"
    );
    for enough in ["profile rbd", "allow rwx object_prefix rbd"] {
        assert!(!codes(&told(enough)).contains(&"rights-missing".to_owned()), "{enough}");
    }
}
