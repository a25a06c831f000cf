//! A guest's first write to an object times out while the OSD is down. After a resume, the stored
//! object map must not hide that object from anybody.

use super::{Guest, WEAK, forms};
use crate::common::guest::{SMALL_OBJECTS, Started, USUAL, stop_before_new_object};
use crate::common::node::{DEFAULT, Node};
use crate::common::{HANG, Lab, succeed, tool, unique, wait_until};
use crate::watch::Watcher;
use serde_json::json;

const NONE: [&str; 0] = [];

/// Returns a paused guest whose next request is the first write to an object.
fn guest_before_new_object(lab: &Lab) -> Guest {
    let (node, form) = (Node::on(lab.borrowed()), forms().last().unwrap());
    node.append("/etc/pve/ceph.conf", "\n[client]\nrados_osd_op_timeout = 4\n");
    let prepare = |node: &Node, image: &str| {
        node.lab.rbd(&["rm", "--no-progress", image]);
        node.lab
            .rbd(&[&["create", image, "--image-feature", DEFAULT], &SMALL_OBJECTS[..]].concat());
        node.lab.rbd(&["snap", "create", "--no-progress", &format!("{image}@before")]);
    };
    let guest = Guest::start_prepared(node, "ceph-librbd", 1, Started { form, ..USUAL }, prepare);
    stop_before_new_object(|command| guest.ask(command, json!({})));
    guest
}

/// A frozen OSD would not do, because it carries out the old requests when it thaws.
fn time_out(lab: &Lab, guests: &[Guest]) {
    let osd = |command| succeed(tool("ceph").arg(command).arg(lab.directory()));
    osd("osd-down");
    guests.iter().for_each(|guest| drop(guest.ask("cont", json!({}))));
    wait_until("the writes to time out", HANG, || {
        guests.iter().all(|guest| guest.status() == "io-error")
    });
    osd("osd-up");
    for image in guests.iter().flat_map(|guest| [&guest.images[0], &guest.efi]) {
        wait_until("the client to watch again", HANG, || {
            lab.rbd_json(&["status", image])["watchers"] != json!([])
        });
    }
}

impl Guest {
    /// Lets the guest write on, shuts it down, and returns the readers that miss flushed records.
    fn readers_with_losses(&self) -> Vec<&'static str> {
        self.writes_on();
        self.ask("stop", json!({}));
        let backup = self.is_backup_whole();
        self.shut_down();
        let next_guest = self.faulty_records().is_empty();
        // The tests that cannot take the lock rely on this.
        assert_eq!(self.faulty_records_by(&["--leave-lock"]).is_empty(), next_guest);
        [("backup", backup), ("fast-diff", self.is_diff_whole()), ("next guest", next_guest)]
            .into_iter()
            .filter_map(|(reader, is_whole)| (!is_whole).then_some(reader))
            .collect()
    }

    /// QEMU asks its own client which parts of the disk it can skip.
    fn is_backup_whole(&self) -> bool {
        let file = self.node.path("/backup");
        let job = json!({ "job-id": "copy", "device": "drive-scsi0", "target": file,
            "format": "raw", "sync": "full" });
        self.ask("drive-backup", job);
        wait_until("the backup to end", HANG, || self.ask("query-jobs", json!({})) == json!([]));
        self.verify_records(&file, self.flushed()[0]).code == 0
    }

    /// Whether an incremental backup between two snapshots has every flushed record.
    fn is_diff_whole(&self) -> bool {
        let (lab, after) = (&self.node.lab, format!("{}@after", self.images[0]));
        lab.rbd(&["snap", "create", "--no-progress", &after]);
        let diff = lab.rbd_json(&["diff", "--whole-object", "--from-snap", "before", &after]);
        (1..=u64::from(self.flushed()[0])).all(|record| {
            diff.as_array().unwrap().iter().any(|extent| {
                let [offset, length] =
                    ["offset", "length"].map(|key| extent[key].as_u64().unwrap());
                (offset..offset + length).contains(&(record * 4096))
            })
        })
    }
}

#[test]
fn after_a_timeout_the_object_map_hides_no_flushed_record() {
    let lab = Lab::own(&[]);
    let guests = [(); 4].map(|()| guest_before_new_object(&lab));
    time_out(&lab, &guests);
    let [by_hand, rescued, watched, fenced] = &guests;

    // A plain `qm resume` shows that the fault is there, and that the readers notice it.
    by_hand.ask("cont", json!({}));
    let losses = by_hand.readers_with_losses();
    assert!(losses.ends_with(&["fast-diff", "next guest"]), "{losses:?}");
    lab.rbd(&["object-map", "rebuild", "--no-progress", &by_hand.images[0]]);
    by_hand.assert_records();

    let owner = || lab.rbd_json(&["lock", "ls", &rescued.images[0]])[0]["locker"].clone();
    let before = owner();
    rescued.assert_rescued();
    assert_eq!(owner(), before);
    let by_rescue = rescued.readers_with_losses();

    let watcher = Watcher::with(&watched.node, "1", &["--resume"]);
    wait_until("the watcher to finish the resume", HANG, || {
        watched.node.journal().iter().filter(|it| it["action"]["change"] == "resume").count() == 2
    });
    watcher.end();
    let by_watcher = watched.readers_with_losses();

    // The map is stale already when the disk gets a new client.
    fenced.ask("cont", json!({}));
    fenced.writes_on();
    fenced.fence_until_paused();
    fenced.assert_rescued();
    assert_eq!([by_rescue, by_watcher, fenced.readers_with_losses()], [NONE; 3]);

    let Guest { node, vmid, images, .. } = rescued;
    assert_eq!(node.flags(&images[0]), ["object map invalid", "fast diff invalid"]);
    assert!(node.journal().iter().any(|record| {
        record["action"]["change"] == "invalidate-object-map" && record["image"] == images[0]
    }));
    let repaired = node.run(["repair", &vmid.to_string(), "--yes"]);
    assert_eq!(node.flags(&images[0]), NONE, "{repaired:#?}");
    rescued.assert_records();
}

/// New clients of the storage's user can no longer write.
#[test]
fn a_guest_whose_object_map_cannot_be_flagged_stays_paused() {
    let (node, user) = (Node::new(), unique(WEAK));
    let entity = format!("client.{user}");
    let auth = |node: &Node, verb, osd| {
        node.lab.ceph(&["auth", verb, &entity, "mon", "profile rbd", "osd", osd])
    };
    let keyring = auth(&node, "get-or-create", "profile rbd");
    node.storage(&user, &format!("pool rbd; username {user}"));
    node.write(&format!("/etc/pve/priv/ceph/{user}.keyring"), &keyring);
    let guest = Guest::start_on(node, &user, 1, USUAL);
    guest.fence_until_paused();
    auth(&guest.node, "caps", "profile rbd-read-only");
    let ran = guest.rescue();
    assert!(ran.code == 4 && ran.stderr.contains("object map may lack"), "{ran:#?}");
    println!("{}", ran.stderr);
    assert_eq!(guest.status(), "io-error");
    auth(&guest.node, "caps", "profile rbd");
    guest.assert_rescued();
    guest.assert_whole();
}
