//! A search for a lock's owner must not pass for complete if it could have missed the owner's
//! watch. `src/read/owner_search/tests.rs` shows that an incomplete one gets no owner fenced.

use crate::ceph_facts::facts;
use crate::common::node::{DEFAULT, Node, new_vmid};
use crate::common::{HANG, Lab, executable, spec, succeed, unique};
use crate::lock_break::IdleClient;
use crate::repair::{KERNEL_COOKIE, TWO_IMAGES};
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::facts::survey::{OwnerLook, Survey};
use rbd_preflight::rbd::spec::Spec;
use rbd_preflight::read::ceph::session::{SharedSessions, open};
use rbd_preflight::read::ceph::watches::{Search, Watches, read_watches};
use rbd_preflight::read::fsids::Fsids;
use rbd_preflight::read::owner_search::add_lock_owners;
use rbd_preflight::read::pve::storage;
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A guest whose disk is locked by a client that does not watch it, but writes to an image in the
/// namespace `tenant` of pool2.
struct LivingOwner {
    node: Node,
    vmid: u32,
    client: Child,
}

impl LivingOwner {
    fn on(lab: Lab) -> Self {
        let (node, vmid) = (Node::on(lab), new_vmid());
        let (disk, other) = (format!("vm-{vmid}-disk-0"), format!("pool2/tenant/vm-{vmid}-other"));
        node.image(&disk, DEFAULT);
        node.image(&other, DEFAULT);
        node.vm(vmid, &format!("scsi0: ceph-librbd:{disk}\n"));
        node.lift_time_limits();
        let id = facts(&node.lab, &spec(&disk)).id;
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", TWO_IMAGES, &node.lab.conf(), &id, &other, KERNEL_COOKIE]);
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut owner = Self { node, vmid, client: python.spawn().unwrap() };
        let said = BufReader::new(owner.client.stdout.take().unwrap()).lines().next();
        assert_eq!(said.unwrap().unwrap(), "written");
        owner
    }

    fn survey(&self) -> Value {
        let file = self.node.path("/survey.json");
        self.node.run(["check", &self.vmid.to_string(), "--save-survey", file.to_str().unwrap()]);
        serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap()
    }

    /// Asserts that the search of `check` misses the owner, and admits that with these words.
    #[track_caller]
    fn assert_in_doubt(&self, words: &str) {
        let search = &self.survey()["disks"][0]["lock_owner"];
        assert!(
            search["open"] == json!([]) && search["unread"].to_string().contains(words),
            "{search}"
        );
    }

    /// Repeats the search for a survey that the test has edited.
    fn search(&self, mut survey: Value) -> OwnerLook {
        survey["disks"][0]["lock_owner"] = Value::Null;
        let mut surveys: [Survey; 1] = [serde_json::from_value(survey).unwrap()];
        let root = Root::new(self.node.path("/"));
        let config = storage::load(&root).unwrap();
        let fsids = Fsids::read(&root, &config, &surveys[0].storages, &surveys[0].clusters);
        add_lock_owners(&root, &config, &fsids, &mut surveys, HANG, false, false);
        surveys[0].disks[0].lock_owner.take().unwrap()
    }

    /// Returns a survey with a second disk, which has the name of the owner's other image.
    fn survey_with_other_image(&self) -> Value {
        let mut survey = self.survey();
        let mut disk = survey["disks"][0].clone();
        disk["key"] = json!("scsi1");
        disk["pool"] = json!("pool2");
        disk["namespace"] = json!("tenant");
        disk["image"] = json!(format!("vm-{}-other", self.vmid));
        disk["reading"]["found"]["lock"]["known"]["lockers"] = json!([]);
        survey["disks"].as_array_mut().unwrap().push(disk);
        survey
    }

    /// Leaves the node two storages, for the pools rbd and pool2. Their user may use the former,
    /// and in pool2 only the objects with these prefixes.
    fn limit_rights(&self, prefixes: &[&str]) {
        let user = unique("limited");
        let mut osd = "profile rbd pool=rbd".to_owned();
        for prefix in prefixes {
            osd += &format!(", allow rx pool=pool2 object_prefix {prefix}");
        }
        let entity = format!("client.{user}");
        let create = ["auth", "get-or-create", &entity, "mon", "profile rbd", "osd", &osd];
        let keyring = self.node.lab.ceph(&create);
        self.node.write("/etc/pve/storage.cfg", "");
        for (storage, pool) in [("ceph-librbd", "rbd"), ("second", "pool2")] {
            self.node.storage(storage, &format!("pool {pool}; username {user}"));
            self.node.write(&format!("/etc/pve/priv/ceph/{storage}.keyring"), &keyring);
        }
    }
}

impl Drop for LivingOwner {
    fn drop(&mut self) {
        drop(self.client.stdin.take());
        let _ = self.client.wait();
    }
}

#[test]
fn an_owner_is_not_taken_for_dead_because_a_storage_may_not_read_its_other_image() {
    let owner = LivingOwner::on(Lab::shared());
    for (prefixes, words) in [
        (["rbd_directory", "rbd_header"], "list the namespaces of the pool pool2"),
        (["rbd_namespace", "rbd_header"], "list the images of the pool pool2"),
        (["rbd_namespace", "rbd_directory"], "read the lock of pool2/tenant/"),
    ] {
        owner.limit_rights(&prefixes);
        owner.assert_in_doubt(words);
    }
}

#[test]
fn an_owner_is_not_taken_for_dead_because_its_image_is_on_no_storage() {
    let owner = LivingOwner::on(Lab::own(&[]));
    owner.node.write("/etc/pve/storage.cfg", "rbd: ceph-librbd\n\tcontent images\n\tpool rbd\n");
    assert_ne!(owner.survey()["disks"][0]["lock_owner"]["open"], json!([]));
    // With this entry, the images of the namespace cannot be listed.
    let damage = ["-p", "pool2", "-N", "tenant", "setomapval", "rbd_directory", "name_a", "x"];
    owner.node.lab.rados(&damage);
    owner.assert_in_doubt("list the images of the pool pool2");
}

#[test]
fn an_owner_is_not_taken_for_dead_because_rados_fails_or_is_not_understood() {
    let owner = LivingOwner::on(Lab::shared());
    for script in [
        "exit 1",
        // Its error has the same number as that for an image that is gone.
        "exec /usr/bin/rados \"$@\" --keyring /nonexistent",
        "/usr/bin/rados \"$@\" | sed s/watcher=/address=/",
    ] {
        executable(&owner.node.path("/bin/rados"), &format!("#!/bin/sh\n{script}\n"));
        owner.assert_in_doubt("list the watchers");
    }
}

#[test]
fn an_owner_is_not_taken_for_dead_after_a_search_of_another_cluster() {
    let owner = LivingOwner::on(Lab::shared());
    let mut survey = owner.survey();
    // The storage has led to another cluster until just now.
    survey["clusters"][0]["known"]["fsid"] = json!("another");
    let search = owner.search(survey);
    assert!(search.unread.concat().contains("it leads to another cluster"), "{search:?}");
}

#[test]
fn an_owner_is_found_on_a_disk_whose_watchers_the_check_could_not_read() {
    let owner = LivingOwner::on(Lab::shared());
    let mut survey = owner.survey_with_other_image();
    survey["disks"][1]["reading"]["found"]["watchers"] =
        json!(Reading::<()>::Unknown(Failure::late("read the watchers")));
    assert_eq!(owner.search(survey).open.len(), 1);
}

#[test]
fn an_owner_is_found_on_an_image_whose_name_a_disk_in_another_cluster_has_too() {
    let owner = LivingOwner::on(Lab::shared());
    let mut survey = owner.survey_with_other_image();
    let mut far = survey["clusters"][0].clone();
    far["known"]["fsid"] = json!("another");
    survey["clusters"] = json!([survey["clusters"][0], far]);
    survey["storages"]["far"] = survey["storages"]["ceph-librbd"].clone();
    survey["storages"]["far"]["cluster"] = json!(1);
    survey["disks"][1]["storage"] = json!("far");
    assert_eq!(owner.search(survey).open.len(), 1);
}

#[test]
fn an_owner_gets_as_long_to_come_back_as_the_cluster_gives_it() {
    let owner = LivingOwner::on(Lab::shared());
    owner.node.append("/etc/pve/ceph.conf", "\n[client]\nosd_client_watch_timeout = 120\n");
    assert_eq!(owner.survey()["disks"][0]["lock_owner"]["watch_timeout"], 120);
}

/// A search of one image.
fn search_of(lab: &Lab, image: &Spec) -> Search {
    Search {
        pools: Vec::new(),
        everywhere: false,
        images: vec![(image.clone(), facts(lab, image).id)],
        known: [].into(),
        clients: Vec::new(),
        others: Duration::ZERO,
        finishes_others: false,
    }
}

fn found_by(lab: &Lab, search: &Search) -> Watches {
    read_watches(&lab.connection("admin"), search, HANG).take().unwrap()
}

#[test]
fn an_owner_is_not_taken_for_dead_after_a_search_that_hangs() {
    let lab = Lab::own(&[]);
    let search = search_of(&lab, &lab.image("hangs", &[]));
    // The search gets the connection of its survey, whose requests have a longer timeout.
    let _shared = SharedSessions::begin();
    let connection = lab.connection("admin");
    open(&connection, HANG).unwrap();
    lab.pause("osd");
    let found = read_watches(&connection, &search, Duration::from_secs(2));
    lab.resume("osd");
    assert!(found.known().is_none_or(|found| !found.unread.is_empty()), "{found:?}");
}

#[test]
fn an_owner_is_not_taken_for_dead_because_a_pool_cannot_be_opened() {
    let lab = Lab::shared();
    let mut search = search_of(&lab, &lab.image("closed", &[]));
    search.images[0].0.pool = "r\0bd".to_owned();
    assert_ne!(found_by(&lab, &search).unread, []);
}

#[test]
fn an_owner_is_found_on_an_image_whose_list_of_locks_is_too_long_to_read() {
    // In the shared lab, every other search would have to ask for this image's watchers.
    let lab = Lab::own(&[]);
    let image = lab.image("long", &["--image-feature", "layering"]);
    let search = search_of(&lab, &image);
    let _client = IdleClient::start(&lab, &image);
    let header = format!("rbd_header.{}", search.images[0].1);
    let script = "import sys, rados\n\
        with rados.Rados(conffile=sys.argv[1], rados_id='admin') as cluster:\n \
        cluster.open_ioctx('rbd').lock_exclusive(sys.argv[2], 'rbd_lock', 'x' * 2**20)";
    succeed(Command::new("/usr/bin/python3").args(["-c", script, &lab.conf(), &header]));
    let found = found_by(&lab, &search);
    assert_matches!(&found.images[..], [(_, watchers)] if watchers.len() == 1, "{found:?}");
}

/// A client that comes back writes a cookie to its lock. It is often the same one, and the header's
/// time is only known to the second.
#[test]
fn an_owner_that_has_renewed_its_lock_between_two_searches_is_not_taken_for_dead() {
    let lab = Lab::shared();
    let image = lab.image("renewed", &[]);
    let dead_owner = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/dead_owner.py");
    succeed(Command::new("/usr/bin/python3").args([dead_owner, &lab.conf(), "qemu", &image.image]));
    let owner = facts(&lab, &image).lock.take().unwrap().lockers.remove(0);
    let clients = vec![owner.client.strip_prefix("client.").unwrap().parse().unwrap()];
    let search = Search { clients, known: [image.clone()].into(), ..search_of(&lab, &image) };
    let header = format!("rbd_header.{}", search.images[0].1);
    let locks_if_written_at = |time: &str| {
        lab.rados(&["-p", "rbd", "touch", &header, time]);
        found_by(&lab, &search).locks
    };
    let first = locks_if_written_at("1700000000");
    assert_eq!(locks_if_written_at("1700000000"), first);
    assert_ne!(locks_if_written_at("1700000001"), first);

    let rados = format!("rados -c {} -p rbd", lab.conf());
    let lock = format!("{header} lock.rbd_lock");
    let edit =
        format!("{rados} getxattr {lock} | sed 's/auto 1/auto 2/' | {rados} setxattr {lock}");
    succeed(Command::new("sh").args(["-c", &edit]));
    let renewed = locks_if_written_at("1700000000");
    assert!(renewed.len() == 1 && renewed != first, "{renewed:?}");
}
