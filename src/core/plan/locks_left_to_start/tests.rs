//! Tests each condition under which a start does without the second check of a lock's owner.

use super::*;
use crate::diagnose::{diagnose, lock_takeover};
use crate::plan::order::plan;
use crate::rbd::features::Features;
use crate::samples::sample_survey;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use serde_json::{Value, json};

const LIBRBD: usize = 0;
const KRBD: usize = 1;
const HERE: &str = "10.9.0.11:0/7";
const THERE: &str = "10.9.0.12:0/7";

/// A guest with one disk, whose lock's owner has just been seen without a watch.
struct Case(Value);
type Edit = (&'static str, fn(&mut Case));

impl Case {
    fn locked(disk: usize, address: &str) -> Self {
        let mut case = Self(json!(sample_survey()));
        case.0["disks"] = json!([case.0["disks"][disk]]);
        case.0["clusters"][0]["known"]["own_addresses"] = json!(["10.9.0.11:0/1"]);
        let owner = json!({ "client": "client.4", "cookie": "auto 77", "address": address });
        case.image()["lock"] =
            json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
        *case.look() = json!({ "open": [], "looked_at": 9, "unread": [], "unwatched_for": 0,
            "watch_timeout": 30 });
        case
    }

    /// The owner is recorded as the guest's client on a node that HA has fenced.
    fn failover(disk: usize) -> Self {
        let mut case = Self::locked(disk, THERE);
        let record = json!({ "image": case.image()["id"], "node": "lost", "boot": "b", "client": 4,
            "address": THERE });
        case.image()["marks"] = json!({ "known": { "client": record } });
        *case.ha() = json!({ "requested_ago": 9000, "owner_nodes": {} });
        *case.node() = json!({ "is_online": false, "state": "unknown", "lrm_state": "active",
            "lrm_mode": "active", "silent_for": 130, "uptime": null });
        case
    }

    /// The same after that node has booted again.
    fn rebooted(disk: usize) -> Self {
        let mut case = Self::failover(disk);
        *case.node() = json!({ "is_online": true, "state": "online", "lrm_mode": "active",
            "lrm_state": "wait_for_agent_lock", "silent_for": 3, "uptime": 50 });
        case
    }

    fn image(&mut self) -> &mut Value {
        &mut self.0["disks"][0]["reading"]["found"]
    }

    fn look(&mut self) -> &mut Value {
        &mut self.0["disks"][0]["lock_owner"]
    }

    fn record(&mut self) -> &mut Value {
        &mut self.image()["marks"]["known"]["client"]
    }

    fn ha(&mut self) -> &mut Value {
        &mut self.0["node"]["client_evidence"]["ha_start"]
    }

    fn node(&mut self) -> &mut Value {
        &mut self.ha()["nodes"]["lost"]
    }

    fn invalidate_object_map(&mut self) {
        self.image()["objects"] = json!(1);
        self.image()["flags"]["known"]["object_map_invalid"] = json!(true);
    }

    /// Whether the lock is left to the start. If so, only a map may be planned, and it does not
    /// wait. If not, no change of the image may go ahead at once.
    fn is_left(&self) -> bool {
        let survey: Survey = serde_json::from_value(self.0.clone()).unwrap();
        let policy = Policy::default().on(Trigger::BeforeStart);
        let mut findings = diagnose(&survey, &policy);
        leave_locks(&survey, &mut findings);
        let is_hint =
            |it: &Finding| it.code == Code::LockStale && it.remedy.kind == RemedyKind::Hint;
        let is_left = findings.iter().any(is_hint);
        let planned = plan(&findings, &policy);
        let goes = |action: &Action| lock_takeover::allow_now(&survey, action).is_ok();
        let disk = &survey.disks[0];
        if is_left {
            assert_eq!(planned.len(), usize::from(disk.disk.access == RbdDriver::Krbd));
        }
        let is_failover = fenced_node_of_owner(&survey, disk).is_some();
        assert!(planned.iter().all(|it| goes(it) == (it.is_map() && is_failover)), "{planned:?}");
        is_left
    }
}

fn assert_each(base: fn(usize) -> Case, edits: &[Edit], is_left: bool) {
    for disk in [LIBRBD, KRBD] {
        assert!(base(disk).is_left(), "disk {disk}");
        for (what, edit) in edits {
            let mut case = base(disk);
            edit(&mut case);
            assert_eq!(case.is_left(), is_left, "disk {disk}: {what}");
        }
    }
}

#[test]
fn a_lock_of_this_node_is_left_only_if_no_process_may_own_it() {
    let with = |disk, address, unowned: &[u64]| {
        let mut case = Case::locked(disk, address);
        case.0["node"]["client_evidence"]["unowned_locks"] = json!(unowned);
        case
    };
    assert!(with(LIBRBD, HERE, &[77]).is_left());
    assert!(!with(LIBRBD, HERE, &[]).is_left());
    assert!(!with(LIBRBD, HERE, &[78]).is_left());
    assert!(!with(LIBRBD, THERE, &[77]).is_left());
    assert!(!with(KRBD, HERE, &[77]).is_left());
    let mut rebuilds = with(LIBRBD, HERE, &[77]);
    rebuilds.invalidate_object_map();
    assert!(!rebuilds.is_left());
}

#[test]
fn a_failover_waits_for_no_second_check() {
    let edits: &[Edit] = &[
        ("as early as can be", |it| it.node()["silent_for"] = json!(100)),
        ("as late as can be", |it| it.node()["silent_for"] = json!(599)),
        ("another client of that host", |it| it.record()["address"] = json!("10.9.0.12:0/8")),
        ("address and record agree", |it| it.ha()["owner_nodes"][THERE] = json!("lost")),
        ("by the address alone", |it| {
            *it.record() = Value::Null;
            it.ha()["owner_nodes"][THERE] = json!("lost");
        }),
        ("a repair that can wait", Case::invalidate_object_map),
    ];
    assert_each(Case::failover, edits, true);
}

#[test]
fn every_other_start_keeps_its_second_check() {
    let of_both: &[Edit] = &[
        ("HA does not make this start", |it| *it.ha() = Value::Null),
        ("a person has asked HA for it", |it| it.ha()["requested_ago"] = json!(15)),
        ("the node's status is not known", |it| it.ha()["nodes"] = json!({})),
        ("fencing has not succeeded", |it| it.node()["state"] = json!("fence")),
        ("the LRM was stopped", |it| it.node()["lrm_mode"] = json!("restart")),
        ("the owner's node is not known", |it| *it.record() = Value::Null),
        ("a clone's copy of the record", |it| it.record()["image"] = json!("parent")),
        ("the record is of another host", |it| it.record()["address"] = json!("10.9.0.13:0/7")),
        ("the record is of another node", |it| it.record()["node"] = json!("other")),
        ("the address is another node's", |it| it.ha()["owner_nodes"][THERE] = json!("other")),
        ("NAT", |it| it.0["clusters"][0]["known"]["own_addresses"] = json!(["10.9.0.12:0/1"])),
        ("the owner has another image open", |it| it.look()["open"] = json!(["rbd/a"])),
        ("the search has failed", |it| it.look()["unread"] = json!(["rbd/a"])),
        ("the owner watches", |it| {
            it.image()["watchers"]["known"] =
                json!([{ "address": THERE, "client": 4, "cookie": 77 }]);
        }),
    ];
    let of_down: &[Edit] = &[
        ("online", |it| it.node()["is_online"] = json!(true)),
        ("no watchdog", |it| it.node()["lrm_state"] = json!("wait_for_agent_lock")),
        ("too early", |it| it.node()["silent_for"] = json!(99)),
        ("too late", |it| it.node()["silent_for"] = json!(600)),
    ];
    let of_back: &[Edit] = &[
        ("offline", |it| it.node()["is_online"] = json!(false)),
        ("it runs HA guests", |it| it.node()["lrm_state"] = json!("active")),
        ("no reboot", |it| it.node()["uptime"] = json!(600)),
        ("its uptime is not known", |it| it.node()["uptime"] = Value::Null),
        ("not the guest's client", |it| it.record()["address"] = json!("10.9.0.12:0/8")),
    ];
    assert_each(Case::failover, &[of_both, of_down].concat(), false);
    assert_each(Case::rebooted, &[of_both, of_back].concat(), false);
}

#[test]
fn a_failover_leaves_no_lock_that_the_start_cannot_break() {
    let mut journaled = Case::failover(KRBD);
    journaled.image()["features"] =
        json!(Features::LAYERING | Features::PVE | Features::JOURNALING);
    assert!(!journaled.is_left(), "the kernel cannot map it before a repair");
    let mut expiring = Case::failover(LIBRBD);
    expiring.0["clusters"][0]["known"]["blocklist_expire_seconds"] = json!({ "known": 60 });
    assert!(!expiring.is_left(), "librbd breaks no lock with that option");
}
