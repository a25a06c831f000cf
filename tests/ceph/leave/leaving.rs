//! Guests that are on their way off a node. The stand-in for HA goes through the steps of
//! `PVE::HA::Manager` and `PVE::HA::LRM`, and `leave` is asked after each of them.

use super::{Cluster, reasons, three_nodes};
use crate::common::executable;
use crate::common::node::Ran;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

const QUEUE: &str = "/etc/pve/ha/crm_commands";
const STATUS: &str = "/etc/pve/ha/manager_status";
const RESOURCES: &str = "/etc/pve/ha/resources.cfg";

/// The HA manager of a cluster whose VMs 102 and 103 run on pve2. VM 104 runs there without HA.
struct Manager<'a> {
    cluster: &'a Cluster,
    status: Value,
}

impl<'a> Manager<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        [102, 103, 104].into_iter().for_each(|vmid| cluster.running(vmid, "pve2", "memory: 16\n"));
        cluster.one.write(RESOURCES, "vm: 102\n\nvm: 103\n");
        let started = json!({ "node": "pve2", "state": "started", "running": 1 });
        let status = json!({ "master_node": "pve1",
            "node_status": { "pve1": "online", "pve2": "online", "pve3": "online" },
            "service_status": { "vm:102": started, "vm:103": started } });
        let manager = Self { cluster, status };
        manager.empty_queue();
        manager.write_status();
        manager
    }

    /// Replaces a file at once, as pmxcfs does.
    fn write(&self, file: &str, text: &str) {
        let (one, new) = (&self.cluster.one, format!("{file}.tmp"));
        one.write(&new, text);
        std::fs::rename(one.path(&new), one.path(file)).unwrap();
    }

    /// Begins a round, some seconds after the last one.
    fn empty_queue(&self) {
        if let Ok(status) = std::fs::File::open(self.cluster.one.path(STATUS)) {
            status.set_modified(SystemTime::now() - Duration::from_secs(9)).unwrap();
        }
        self.write(QUEUE, "");
    }

    fn write_status(&self) {
        self.write(STATUS, &self.status.to_string());
    }

    fn round(&mut self, decide: impl FnOnce(&mut Value)) {
        self.empty_queue();
        decide(&mut self.status);
        self.write_status();
    }

    fn move_config(&self, vmid: u32) {
        let on =
            |node| self.cluster.one.path(&format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"));
        std::fs::rename(on("pve2"), on("pve3")).unwrap();
    }

    /// Returns the guests that `leave` waits for.
    #[track_caller]
    fn awaited(&self) -> Vec<u64> {
        let said = self.cluster.leave("pve2");
        assert!(reasons(&said).iter().all(|code| *code == "guest-leaving"), "{:#}", said.0);
        assert_eq!(said.1, if reasons(&said).is_empty() { 0 } else { 3 });
        let all = said.0["reasons"].as_array().unwrap().iter();
        all.map(|reason| reason["guest"]["vmid"].as_u64().unwrap()).collect()
    }

    #[track_caller]
    fn assert_says(&self, code: i32, text: &str) {
        let ran = Ran::of(self.cluster.one.command(["leave", "pve2"]));
        println!("{}", ran.stdout);
        assert!(ran.code == code && ran.stdout.contains(text), "{ran:#?}");
    }

    /// Only guests that HA will move are waited for, and a yes says what becomes of the others.
    fn assert_fates(&mut self) {
        let (one, before) = (&self.cluster.one, self.status.clone());
        self.assert_says(0, "VM 104 on pve2 is still running: the reboot shuts it down\n");
        self.assert_says(0, "VM 102 on pve2 is still running: the reboot shuts it down, and HA");
        one.write("/etc/pve/datacenter.cfg", "ha: shutdown_policy=migrate\n");
        self.assert_says(0, "VM 102 on pve2 is still running: HA migrates it before the reboot");
        one.write("/etc/pve/datacenter.cfg", "");

        self.round(|it| it["node_status"]["pve2"] = json!("maintenance"));
        one.write(RESOURCES, "vm: 102\n\nvm: 103\n\tstate ignored\n");
        assert_eq!(self.awaited(), [102]);
        self.round(|it| it["service_status"]["vm:102"]["state"] = json!("error"));
        self.assert_says(3, "VM 102 on pve2 stays, because it is in HA's state `error`");
        self.assert_says(3, "VM 103 on pve2 stays, because HA ignores it");
        assert_eq!(reasons(&self.cluster.leave("pve2")), ["no-other-node"]);
        self.round(|it| it["service_status"]["vm:102"]["state"] = json!("started"));
        one.write(RESOURCES, "vm: 102\n\nvm: 103\n");
        let rule = "node-affinity: here\n\tresources vm:103\n\tnodes pve2\n\tstrict 1\n";
        one.write("/etc/pve/ha/rules.cfg", rule);
        self.assert_says(3, "VM 103 on pve2 stays, because HA has no other node for it");
        self.assert_says(3, "migrate it or shut it down by hand: 102, 103\n");
        assert_eq!(reasons(&self.cluster.leave("pve2")), ["no-other-node", "guest-leaving"]);
        one.write("/etc/pve/ha/rules.cfg", "");
        self.round(|it| it["disarm"] = json!({ "mode": "freeze", "state": "disarmed" }));
        self.assert_says(0, "VM 103 on pve2 stays, because HA is disarmed");
        self.round(|it| *it = before);
    }

    /// A migration that a person has begun counts while its task runs, whatever the lock says.
    fn assert_migration_is_awaited(&self) {
        self.cluster.running(104, "pve2", "memory: 16\nlock: migrate\n");
        let mut task = json!({ "node": "pve2", "type": "qmigrate", "id": "104", "starttime": 5 });
        self.cluster.one.write("/cluster-tasks", &json!([task]).to_string());
        let said = self.cluster.leave("pve2");
        assert_eq!((said.1, reasons(&said)), (3, vec!["guest-leaving"]), "{:#}", said.0);
        task["endtime"] = json!(9);
        self.cluster.one.write("/cluster-tasks", &json!([task]).to_string());
        assert!(!reasons(&self.cluster.leave("pve2")).contains(&"guest-leaving"));
        self.cluster.one.write("/cluster-tasks", "no list");
        self.assert_says(1, "not known: which guests are leaving");
        self.cluster.running(104, "pve2", "memory: 16\n");
        self.assert_says(1, "not known: which guests are leaving");
    }

    /// Between two of its guests, a bulk migration is the only task, and no guest is locked.
    fn assert_bulk_migration_is_awaited(&self) {
        for (node, kind) in [("pve2", "migrateall"), ("pve1", "bulk-migrate")] {
            let task = json!({ "node": node, "type": kind, "id": "", "starttime": 5 });
            self.cluster.one.write("/cluster-tasks", &json!([task]).to_string());
            self.assert_says(3, "pve2 may not go down yet: a bulk migration is running");
        }
        assert_eq!(reasons(&self.cluster.leave("pve2")), ["guest-leaving"]);
        self.cluster.one.write("/cluster-tasks", "[]");
    }

    /// HA brings a guest from pve3. Its status names the source until the move has succeeded.
    fn assert_arrival_is_awaited(&mut self) {
        let (one, before) = (&self.cluster.one, self.status.clone());
        self.cluster.running(105, "pve3", "memory: 16\n");
        one.write(RESOURCES, "vm: 102\n\nvm: 103\n\nvm: 105\n");
        let moving = json!({ "node": "pve3", "state": "migrate", "target": "pve2", "uid": "x" });
        self.round(|it| it["service_status"]["vm:105"] = moving);
        self.assert_says(
            3,
            "pve2 may not go down yet: HA is moving 1 guest to it\n\n\
                VM 105 on pve3 is being moved to pve2 by HA\n",
        );
        assert_eq!(self.awaited(), [105]);
        self.round(|it| it["service_status"]["vm:105"]["target"] = json!("pve1"));
        self.assert_says(0, "pve2 may go down now");
        std::fs::remove_file(one.path("/etc/pve/nodes/pve3/qemu-server/105.conf")).unwrap();
        one.write(RESOURCES, "vm: 102\n\nvm: 103\n");
        self.round(|it| *it = before);
    }

    /// A request may be hidden in the manager's round, so there is no yes before that has ended.
    fn assert_deadline_cuts_the_round_short(&self) {
        self.empty_queue();
        let ran = Ran::of(self.cluster.on("pve2", ["leave", "--wait", "--deadline", "4"]));
        assert!(ran.code == 124 && ran.took < Duration::from_secs(10), "{ran:#?}");
        self.write_status();
    }
}

/// Steps 2 and 3 of docs/reboot-a-node.md, without a pause between them.
#[test]
fn there_is_no_yes_before_the_last_ha_guest_has_left() {
    let cluster = three_nodes("pve1=mon,osd pve2=osd pve3=osd");
    let mut ha = Manager::new(&cluster);
    cluster.sync();
    ha.assert_arrival_is_awaited();
    ha.assert_fates();
    ha.assert_migration_is_awaited();
    ha.assert_bulk_migration_is_awaited();
    ha.assert_deadline_cuts_the_round_short();

    // `ha-manager crm-command node-maintenance enable pve2`
    ha.write(QUEUE, "enable-node-maintenance pve2\n");
    ha.assert_says(3, "pve2 may not go down yet: 2 guests are still leaving");

    // The manager has taken the request from the queue, and has yet to write its status.
    ha.empty_queue();
    let mut wait = cluster.on("pve2", ["leave", "--wait", "--deadline", "300"]);
    let mut wait = wait.stdout(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(wait.stdout.take().unwrap()).lines().map(Result::unwrap);
    std::thread::sleep(Duration::from_secs(3));
    ha.status["node_request"]["pve2"]["maintenance"] = json!(1);
    ha.write_status();
    assert!(told.next().unwrap().starts_with("pve2 may not go down yet"));

    // The LRM enters maintenance mode in its own round. Only then does the manager move guests.
    assert_eq!(ha.awaited(), [102, 103]);
    ha.round(|it| it["node_status"]["pve2"] = json!("maintenance"));
    assert_eq!(ha.awaited(), [102, 103]);
    let migrating = json!({ "node": "pve2", "state": "migrate", "target": "pve3" });
    ha.round(|it| it["service_status"] = json!({ "vm:102": migrating, "vm:103": migrating }));
    for (vmid, left) in [(102, &[102, 103][..]), (103, &[103])] {
        ha.move_config(vmid);
        assert_eq!(ha.awaited(), left);
        assert_eq!(wait.try_wait().unwrap(), None);
        let arrived = json!({ "node": "pve3", "state": "started" });
        ha.round(|it| it["service_status"][format!("vm:{vmid}")] = arrived);
    }
    let yes: Vec<String> = told.skip_while(|line| line != "pve2 may go down now").collect();
    assert_eq!(yes[1..], ["VM 104 on pve2 is still running: the reboot shuts it down"]);
    assert!(wait.wait().unwrap().success());
}

#[test]
fn a_slow_pvesh_is_waited_for_and_ceph_is_asked_after_it() {
    let cluster = three_nodes("pve1=mon,osd pve2=osd pve3=osd");
    let pvesh_first_runs = |line: &str| {
        let file = cluster.one.path("/bin/pvesh");
        std::fs::remove_file(&file).unwrap();
        executable(&file, &format!("#!/bin/sh\n{line}\necho '[]'\n"));
    };
    let wait = |deadline| cluster.one.run(["leave", "pve2", "--wait", "--deadline", deadline]);

    let lab = &cluster.one.lab;
    let ceph = format!("ceph --conf {} --keyring {}", lab.conf(), lab.keyring("admin"));
    pvesh_first_runs(&format!("{ceph} osd set nodown"));
    let said = cluster.leave("pve2");
    assert!(reasons(&said).contains(&"osd-flag"), "{:#}", said.0);
    lab.ceph(&["osd", "unset", "nodown"]);

    pvesh_first_runs("exec sleep 3600");
    let ran = wait("1");
    assert!(ran.code == 124 && ran.took < Duration::from_secs(100), "{ran:#?}");

    pvesh_first_runs("sleep 12");
    let ran = wait("60");
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "pve2 may go down now\n"), "{ran:#?}");
}

#[test]
fn a_bulk_migration_that_begins_while_the_nodes_are_asked_is_awaited() {
    let cluster = three_nodes("pve1=mon,osd pve2=osd pve3=osd");
    let task = json!([{ "node": "pve2", "type": "migrateall", "id": "", "starttime": 5 }]);
    let begin = format!("\necho '{task}' >'{}'\n", cluster.one.path("/cluster-tasks").display());
    let peer = cluster.one.path("/peers/pve3");
    executable(&peer, &std::fs::read_to_string(&peer).unwrap().replacen('\n', &begin, 1));
    let said = cluster.leave("pve2");
    assert_eq!((said.1, reasons(&said)), (3, vec!["guest-leaving"]), "{:#}", said.0);
}
