//! Whether a lock's owner is alive, judged by everything that a real Ceph shows about it.

use crate::common::node::{DEFAULT, Node, PATIENT, new_vmid};
use crate::common::{HANG, Lab, Writer, executable, succeed, wait_until};
use crate::repair::{
    KERNEL_COOKIE, LIBRBD_COOKIE, TWO_IMAGES, assert_hook_finds_owner, assert_owner_is_left_alone,
    assert_repair_spares_owner,
};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// What `check` reads about the owner of the lock of a guest's first disk.
fn owner(node: &Node, vmid: u32) -> Value {
    let file = node.path("/survey.json");
    node.run(["check", &vmid.to_string(), "--save-survey", file.to_str().unwrap()]);
    let survey: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    survey["disks"][0]["lock_owner"].clone()
}

fn is_watched(node: &Node, spec: &str) -> bool {
    node.lab.rbd_json(&["status", spec])["watchers"] != json!([])
}

/// Suspends the client until Ceph has dropped its watch.
fn lose(node: &Node, spec: &str, writer: &Writer) {
    writer.signal("STOP");
    wait_until("the writer's watch is dropped", HANG, || !is_watched(node, spec));
}

/// Resumes the client, and waits until it watches the image again.
fn bring_back(node: &Node, spec: &str, writer: &Writer) {
    writer.signal("CONT");
    wait_until("the writer watches again", HANG, || is_watched(node, spec));
    assert!(writer.alive());
}

/// Two checks that each fall into a separate network outage do not prove that the client is dead,
/// even if no check ran in between.
#[test]
fn a_client_that_came_back_between_two_looks_is_not_gone() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    let records = || {
        let files = std::fs::read_dir(node.path("/run/rbd-preflight")).unwrap();
        files
            .filter(|file| {
                file.as_ref().unwrap().file_name().to_string_lossy().starts_with("unwatched")
            })
            .count()
    };
    let writer = node.lab.writer(&spec);
    lose(&node, &spec, &writer);
    let first = owner(&node, vmid);
    assert_eq!((&first["unwatched_for"], records()), (&json!(0), 1), "{first}");
    bring_back(&node, &spec, &writer);
    lose(&node, &spec, &writer);
    let second = owner(&node, vmid);
    assert_eq!(second["unwatched_for"], 0, "{second}");
    // A sign of life immediately discards the earlier observation.
    bring_back(&node, &spec, &writer);
    assert_eq!((owner(&node, vmid), records()), (Value::Null, 0));
}

/// Breaking the lock would also cut the owner off from its other image, which no storage of this
/// node gives access to.
#[test]
fn an_owner_is_alive_whose_other_image_is_on_no_storage_of_this_node() {
    for (options, place) in
        [("disable", "pool2/tenant"), ("nodes pve2", "pool2/tenant"), ("", "pool2")]
    {
        let (node, vmid, spec) = Node::with_vm(DEFAULT);
        let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
        let limited =
            storages.replace("\tnamespace tenant\n", &format!("\tnamespace tenant\n\t{options}\n"));
        node.write("/etc/pve/storage.cfg", &limited);
        let other = format!("{place}/vm-{vmid}0-disk-0");
        node.image(&other, DEFAULT);
        assert_owner_is_left_alone(&node, vmid, &spec, &other);
    }
}

/// The disk's Ceph user may read only one pool, so the other pools are read through storages that
/// this node does not use. Pools that no storage can read are skipped, and are no reason to doubt
/// that the owner is dead.
#[test]
fn pools_that_a_user_may_not_read_are_read_by_other_storages_or_passed_over() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let user = format!("narrow{vmid}");
    let caps = ["mon", "profile rbd", "osd", "profile rbd pool=rbd"];
    let name = format!("client.{user}");
    let keyring = node.lab.ceph(&[&["auth", "get-or-create", &name], &caps[..]].concat());
    node.storage("narrow", &format!("pool rbd; username {user}"));
    node.write("/etc/pve/priv/ceph/narrow.keyring", &keyring);
    node.vm(vmid, &format!("scsi0: narrow:vm-{vmid}-disk-0,size=8M\n"));
    let storages = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let other = format!("pool2/tenant/vm-{vmid}0-disk-0");
    node.image(&other, DEFAULT);
    node.write(
        "/etc/pve/storage.cfg",
        &storages.replace("\tkrbd 1\n\tnamespace", "\tdisable\n\tnamespace"),
    );
    assert_owner_is_left_alone(&node, vmid, &spec, &other);

    let (_, narrow) = storages.rsplit_once("rbd: narrow").unwrap();
    node.write("/etc/pve/storage.cfg", &format!("rbd: narrow{narrow}"));
    let look = owner(&node, vmid);
    assert_eq!((&look["open"], &look["unread"]), (&json!([]), &json!([])), "{look}");
    assert!(look["looked_at"].as_u64().is_some_and(|images| images > 0), "{look}");
}

/// Has the hook wait for a lock's owner that has an image with these features open in `pool2`. Then
/// `hide` makes that image's watchers unreadable. `prepare` runs just before the hook.
fn assert_owner_stays_alive(
    features: &str,
    cookie: &str,
    prepare: fn(&Node),
    hide: impl Fn(&Node),
) {
    let (node, vmid) = (Node::on(Lab::own(&["--watch-timeout", "5"])), new_vmid());
    let (spec, other) = (format!("rbd/vm-{vmid}-disk-0"), "pool2/other");
    node.image(&spec, DEFAULT);
    node.image(other, features);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 20\ncheck_deadline: 8\n");
    let info = node.lab.rbd_json(&["info", &spec]);
    let mut owner = Command::new("/usr/bin/python3")
        .args(["-c", TWO_IMAGES, &node.lab.conf(), info["id"].as_str().unwrap(), other, cookie])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let written = BufReader::new(owner.stdout.take().unwrap()).lines().next();
    assert_eq!(written.unwrap().unwrap(), "written");
    let lock = node.lab.rbd_json(&["lock", "ls", &spec]);

    prepare(&node);
    let mut hook = node.command(["hook", &vmid.to_string(), "pre-start"]);
    let mut hook = hook.stderr(Stdio::piped()).spawn().unwrap();
    let (mut said, mut is_hidden) = (String::new(), false);
    for line in BufReader::new(hook.stderr.take().unwrap()).lines() {
        said += &(line.unwrap() + "\n");
        if !is_hidden && said.contains("checking again") {
            hide(&node);
            is_hidden = true;
        }
    }
    let code = hook.wait().unwrap().code();
    owner.kill().unwrap();
    owner.wait().unwrap();
    assert!(is_hidden && said.contains("start refused (lock-owner-alive"), "{said}");
    assert_eq!((code, node.lab.rbd_json(&["lock", "ls", &spec])), (Some(4), lock), "{said}");
}

#[test]
fn an_owner_stays_alive_while_the_pool_of_its_other_image_does_not_answer() {
    // The lab has one OSD.
    assert_owner_stays_alive(
        DEFAULT,
        LIBRBD_COOKIE,
        |_| (),
        |node| {
            node.lab.ceph(&["osd", "pool", "set", "pool2", "size", "2"]);
            node.lab.ceph(&["osd", "pool", "set", "pool2", "min_size", "2"]);
        },
    );
}

/// The search asks for the watchers of such images only as far as it gets, and reports no failure.
#[test]
fn an_owner_stays_alive_while_the_search_skips_an_image_that_it_has_open_without_a_lock() {
    for cookie in [LIBRBD_COOKIE, KERNEL_COOKIE] {
        assert_owner_stays_alive("layering", cookie, replay_rados, |node| {
            executable(&node.path("/bin/rados"), "#!/bin/sh\nexit 1\n");
        });
    }
}

/// Replaces `rados` with its present answer about the other image. For a librbd owner, the hook
/// gives that read one second, and on a busy machine the real program needs longer.
fn replay_rados(node: &Node) {
    let info = node.lab.rbd_json(&["info", "pool2/other"]);
    let header = format!("rbd_header.{}", info["id"].as_str().unwrap());
    let watchers = node.lab.rados(&["-p", "pool2", "listwatchers", &header]);
    let script = format!(
        "#!/bin/sh\ncase $* in *listwatchers*{header}) printf '{watchers}'; exit ;; esac\n\
            exec /usr/bin/rados \"$@\"\n"
    );
    executable(&node.path("/bin/rados"), &script);
}

/// After a power cut, many hooks run at once on a busy node. If the search gave up early, the start
/// would go on, and its QEMU would fence the owner. For images that the owner has not locked, the
/// hook waits only if the owner is a kernel client. A `repair` by hand always waits.
#[test]
fn an_owner_is_found_alive_on_a_node_where_rados_is_slow() {
    for (features, cookie, does_hook_wait) in [
        ("layering", LIBRBD_COOKIE, false),
        ("layering", KERNEL_COOKIE, true),
        (DEFAULT, LIBRBD_COOKIE, true),
    ] {
        let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
        let (spec, other) = (format!("rbd/vm-{vmid}-disk-0"), "pool2/other");
        node.image(&spec, DEFAULT);
        node.image(other, features);
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
        executable(&node.path("/bin/rados"), "#!/bin/sh\nsleep 6\nexec /usr/bin/rados \"$@\"\n");
        assert_repair_spares_owner(&node, vmid, &spec, other, cookie, || {
            if does_hook_wait {
                assert_hook_finds_owner(&node, vmid, other);
            }
        });
    }
}

/// The stand-in for `rados` never answers, so a search that waits for it holds up the start.
#[test]
fn the_search_for_a_librbd_owner_does_not_wait_for_images_that_it_has_not_locked() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.image(&format!("rbd/vm-{}-disk-0", new_vmid()), DEFAULT);
    // The hook needs the lock to rebuild this object map, so it does not leave the lock to QEMU.
    node.lab.rbd(&["feature", "disable", &spec, "object-map", "fast-diff"]);
    node.lab.rbd(&["feature", "enable", &spec, "object-map", "fast-diff"]);
    let dead_owner = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/dead_owner.py");
    let image = spec.strip_prefix("rbd/").unwrap();
    succeed(Command::new("/usr/bin/python3").args([dead_owner, &node.lab.conf(), "qemu", image]));
    node.write("/etc/rbd-preflight/config.yaml", PATIENT);
    executable(&node.path("/bin/rados"), "#!/bin/sh\nexec sleep 3600\n");
    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(ran.code == 0 && ran.took < HANG, "{ran:?}");
    // A search that had failed would have left the lock alone.
    assert_eq!(node.lab.rbd_json(&["lock", "ls", &spec]), json!([]), "{ran:?}");
}
