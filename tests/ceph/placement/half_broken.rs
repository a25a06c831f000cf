//! A cluster that serves some requests and not others. Each test makes several faults on one lab,
//! follows the advice, and reads the whole disk afterwards.

use super::{HOSTS, USUAL_LEASE, check_once_stopped};
use crate::advice::{paste, paste_too_late};
use crate::common::node::{Node, Ran, alarms, finding, new_vmid};
use crate::common::{HANG, Lab, succeed, tool, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

const INACTIVE: &str = "placement-groups-inactive";

/// A guest whose disk has data in every placement group of the pool `rbd`. Its storage has a user
/// with `profile rbd`, and so without any rights on the manager.
struct Site {
    node: Node,
    vmid: u32,
    image: String,
    content: String,
}

impl Site {
    fn new(hosts: &str, options: &[&str]) -> Self {
        let node = Node::on(Lab::own(&[&["--hosts", hosts], options].concat()));
        let vmid = new_vmid();
        let image = format!("vm-{vmid}-disk-0");
        let content = "data".repeat(1 << 18);
        node.write("/content", &content);
        let file = node.path("/content");
        node.lab.rbd(&["import", "--object-size", "8K", file.to_str().unwrap(), &image]);
        node.storage("vms", "krbd 0; pool rbd; username vms");
        let keyring = node.path("/etc/pve/priv/ceph/vms.keyring");
        std::fs::copy(node.lab.keyring("vms"), keyring).unwrap();
        node.vm(vmid, &format!("name: web\nscsi0: vms:{image}\n"));
        node.assert_healthy(vmid);
        Self { node, vmid, image, content }
    }

    fn ceph(&self, line: &str) -> String {
        self.node.lab.ceph(&Vec::from_iter(line.split(' ')))
    }

    fn ceph_json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ceph(&format!("{line} --format json"))).unwrap()
    }

    fn wait_for(&self, question: &str, answer: &str) {
        wait_until(answer, HANG, || self.ceph(question).contains(answer));
    }

    /// `action` is `host-down` or `host-up`.
    fn daemons(&self, action: &str, hosts: &[&str], kind: &str) {
        for host in hosts {
            succeed(tool("ceph").arg(action).arg(self.node.lab.directory()).args([host, kind]));
        }
    }

    fn lab_path(&self, name: &str) -> PathBuf {
        self.node.lab.directory().join(name)
    }

    /// Returns a command that works on the store of an OSD that is stopped.
    fn store_tool(&self, osd: &str, operation: &str) -> Command {
        let mut command = Command::new("ceph-objectstore-tool");
        command.args(["--no-mon-config", "--type", "memstore", "--op", operation, "--data-path"]);
        command.arg(self.lab_path(osd));
        command
    }

    /// Puts one placement group that has only data on the OSDs `odd`, and all others on `usual`.
    /// Returns that group.
    fn single_out_a_group(&self, odd: &str, usual: &str) -> String {
        let objects = self.node.lab.rados(&["-p", "rbd", "ls"]);
        let objects = objects.lines().filter(|name| !name.starts_with("rbd_data."));
        let group_of =
            |object: &str| text(&self.ceph_json(&format!("osd map rbd {object}"))["pgid"]);
        let with_metadata: BTreeSet<String> =
            objects.chain(["rbd_mirroring"]).map(group_of).collect();
        let groups: Vec<String> = (0..8).map(|number| format!("1.{number}")).collect();
        let chosen = groups.iter().find(|group| !with_metadata.contains(*group)).unwrap();
        self.ceph("osd set-require-min-compat-client luminous");
        for group in &groups {
            let osds = if group == chosen { odd } else { usual };
            self.ceph(&format!("osd pg-upmap {group} {osds}"));
        }
        wait_until("the groups have moved", HANG, || {
            let listed = self.ceph_json("pg ls-by-pool rbd");
            listed["pg_stats"].as_array().unwrap().iter().all(|group| {
                let osds = if group["pgid"] == **chosen { odd } else { usual };
                let acting = format!("[{}]", osds.replace(' ', ","));
                let acting: Value = serde_json::from_str(&acting).unwrap();
                group["state"] == "active+clean" && group["acting"] == acting
            })
        });
        chosen.clone()
    }

    /// Restarts the manager, and waits until it has told the monitors of groups that it does not
    /// know.
    fn restart_manager(&self) {
        let active_id = || self.ceph_json("mgr dump")["active_gid"].clone();
        let before = active_id();
        self.ceph("mgr fail x");
        wait_until("the manager is back", HANG, || {
            let now = active_id();
            now != before && now != 0
        });
        self.wait_for("health detail", "current state unknown");
    }

    fn run(&self, command: &str, last: &str) -> Ran {
        self.node.run([command, &self.vmid.to_string(), last])
    }

    fn finding(&self, code: &str) -> Value {
        finding(&self.node.check(self.vmid), code).clone()
    }

    fn paste(&self, line: &str) {
        let ran = paste(&self.node, line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
    }

    /// Asserts that every answer says that the disk may hang, and that the guest still starts.
    fn assert_may_hang(&self) {
        let check = self.node.run(["check", &self.vmid.to_string()]);
        println!("{}", check.stdout);
        let first = check.stdout.lines().next().unwrap();
        assert!(first.contains("pve1: parts of a disk may hang: ") && check.code == 0, "{check:?}");
        assert_eq!(self.node.check(self.vmid)["verdict"], "ready");
        let all = self.node.run(["check", "--all"]).stdout;
        assert!(all.contains("at risk  parts of a disk may hang;"), "{all}");
        assert!(all.contains("ready or repairable: 0 of 1"), "{all}");
        let hook = self.run("hook", "pre-start");
        assert!(hook.code == 0 && hook.stderr.contains("although parts of a disk"), "{hook:?}");
    }

    fn assert_disk_reads(&self) {
        let read = self.node.lab.rbd(&["export", "--no-progress", &self.image, "-"]);
        assert!(read == self.content, "the disk has other data");
    }

    fn assert_recovers(&self) {
        self.assert_disk_reads();
        wait_until("no problem is left", HANG, || alarms(&self.node.check(self.vmid)).is_empty());
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Asserts that the finding has these words in `seen`, and that its advice begins with those.
/// Returns its first command.
fn assert_told(found: &Value, seen: &str, first_step: &str) -> String {
    assert!(text(&found["detail"]).contains(seen), "{found:#}");
    assert!(text(&found["remedy"]["text"]).starts_with(first_step), "{found:#}");
    found["remedy"]["commands"][0].as_str().unwrap_or_default().to_owned()
}

#[test]
fn a_lost_group_is_told_from_one_that_the_manager_does_not_hear_of() {
    let site = Site::new(HOSTS, &[]);
    site.ceph("config set global mon_pg_stuck_threshold 3");
    site.ceph("osd pool set rbd size 1 --yes-i-really-mean-it");
    let group = site.single_out_a_group("2", "0");

    // These OSDs do not connect to the manager again, as behind a firewall.
    for cut_off in ["osd.2", "osd"] {
        site.ceph(&format!("config set {cut_off} mgr_connect_retry_interval 100000"));
        site.restart_manager();
        if cut_off == "osd" {
            site.wait_for("status", "100.000% pgs unknown");
        }
        let told = site.run("check", "--verbose").stdout;
        println!("{told}");
        assert!(told.contains("ready, with a warning: Ceph's manager does not"), "{told}");
        assert!(!told.contains("wipe") && !told.contains("may hang"), "{told}");
        site.assert_disk_reads();
    }
    site.ceph("config rm osd mgr_connect_retry_interval");
    site.ceph("config rm osd.2 mgr_connect_retry_interval");

    // The OSD with the only copy is purged. The manager has forgotten the group.
    site.daemons("host-down", &["pve3"], "osd");
    site.ceph("osd purge 2 --yes-i-really-mean-it");
    site.restart_manager();
    site.wait_for("health", "Reduced data availability: 1 pg inactive");
    site.assert_may_hang();
    let found = site.finding(INACTIVE);
    assert_told(&found, "removed from the cluster: osd.2", "Do not wipe or reuse the disks");
    assert!(!found.to_string().contains("manager"), "{found:#}");

    let file = site.lab_path("group");
    // Ceph 20 opens a store read-only for a plain `export`, which the lab's stores do not support.
    let mut export = site.store_tool("osd.2", "export-remove");
    succeed(export.args(["--pgid", &group, "--file"]).arg(&file));
    let is_on_first = site.ceph_json(&format!("pg map {group}"))["acting"][0] == 0;
    let (host, store) = if is_on_first { ("pve1", "osd") } else { ("pve2", "osd.1") };
    site.daemons("host-down", &[host], "osd");
    succeed(site.store_tool(store, "import").arg("--file").arg(&file));
    site.daemons("host-up", &[host], "osd");
    site.assert_recovers();
}

#[test]
fn osds_that_are_down_or_kept_down_are_named() {
    let site = Site::new("pve1=mon,osd pve2=osd pve3=osd pve4=osd", &USUAL_LEASE);
    let hosts = ["pve3", "pve4"];
    // The health never lists the group, as in its first minute.
    site.ceph("config set global mon_pg_stuck_threshold 100000");
    site.single_out_a_group("0 2 3", "0 1 2");
    site.daemons("host-down", &hosts, "osd");
    wait_until("the manager knows it", HANG, || {
        let listed = site.ceph("pg ls-by-pool rbd");
        listed.contains("peered") && site.ceph("status").contains("peered")
    });
    assert!(!site.ceph("health").contains("Reduced data availability"));
    site.assert_may_hang();
    let down = "down: osd.2 on pve3, osd.3 on pve4";
    assert_told(&site.finding(INACTIVE), down, "Start the OSDs that are down");

    // Starting them does not help while their hosts have the flag.
    site.ceph("osd set-group noup pve3 pve4");
    site.daemons("host-up", &hosts, "osd");
    site.paste(&assert_told(&site.finding(INACTIVE), down, "The flag `noup` on pve3, pve4 keeps"));
    site.assert_recovers();

    // Under both flags, OSDs that restart stay listed as up, and answer no request.
    site.wait_for("osd stat", "4 up");
    site.ceph("osd set noup");
    site.ceph("osd set nodown");
    site.daemons("host-down", &["pve1", "pve2"], "osd");
    site.daemons("host-up", &["pve1", "pve2"], "osd");
    let report = check_once_stopped(&site.node, site.vmid);
    let found = finding(&report, "osds-silent");
    site.paste(&assert_told(found, "the flag noup is set, and nodown", "The flag `noup` keeps"));
    site.assert_recovers();
}

#[test]
fn the_advice_for_a_full_pool_makes_room() {
    let site = Site::new(HOSTS, &[]);
    let (lab, vmid) = (&site.node.lab, site.vmid);
    lab.rbd(&["create", "--size", "24M", "--thick-provision", "--no-progress", "unneeded"]);

    // The lab's OSDs have 8 GiB each, so they are full with 17 MiB.
    for ratio in ["nearfull", "backfillfull", "full"] {
        site.ceph(&format!("osd set-{ratio}-ratio 0.002"));
    }
    site.wait_for("health", "3 full osd(s)");
    let found = site.finding("cluster-full");
    let full = "past the full ratio: osd.0 on pve1, osd.1 on pve2, osd.2 on pve3";
    let raise = assert_told(&found, full, "Raise the full ratio from 0.002 to 0.012");
    site.paste(&raise);
    wait_until("the OSDs take writes", HANG, || !site.ceph("health").contains(" full osd(s)"));
    paste_too_late(&site.node, &raise);
    lab.rbd(&["rm", "--no-progress", "unneeded"]);
    site.ceph("osd set-full-ratio 0.002");
    site.assert_recovers();

    site.ceph("osd pool set-quota rbd max_bytes 1");
    site.wait_for("health detail", "running out of quota");
    let found = site.finding("cluster-full");
    assert_told(&found, "pool rbd has reached its quota", "Raise the pool's quota");
    for named in text(&found["remedy"]["text"]).split('`').filter(|it| it.starts_with("ceph ")) {
        site.paste(&named.replace("SIZE", "1G"));
    }
    site.assert_recovers();

    // New data has nowhere to go once two hosts' OSDs are out.
    site.ceph("osd out 1 2");
    site.ceph("osd pool create new 1");
    site.node.storage("new", "krbd 0; pool new");
    site.node.vm(vmid, &format!("scsi0: new:{}\n", site.image));
    assert_told(&site.finding(INACTIVE), "can choose from 1 host", "Find out why the rule does");
    site.paste("ceph osd in 1");
    lab.rbd(&["create", "--size", "1M", &format!("new/{}", site.image)]);
    site.assert_recovers();
}

#[test]
fn monitors_that_do_not_start_or_are_new_are_named() {
    let site = Site::new("pve1=mon,osd pve2=mon,osd pve3=mon,osd", &[]);
    let hosts = ["pve1", "pve2", "pve3"];
    let stores = [("a", "mon"), ("b", "mon.b"), ("c", "mon.c")];
    site.daemons("host-down", &hosts[1..], "mon");
    wait_until("the last monitor has lost its quorum", HANG, || {
        site.node.check(site.vmid)["verdict"] != "ready"
    });
    let advice = text(&site.finding("monitors-too-few")["remedy"]["text"]);
    assert!(advice.contains("start the monitor there"), "{advice}");
    assert!(advice.contains("its log says why (`journalctl -u ceph-mon@ID`"), "{advice}");
    site.daemons("host-up", &hosts[1..], "mon");
    site.assert_recovers();

    // All monitors are made anew, with the same fsid and keys.
    site.daemons("host-down", &hosts, "osd");
    site.daemons("host-down", &hosts, "mon");
    let with_map_and_keys = |command: &mut Command| {
        command.arg("--monmap").arg(site.lab_path("monmap"));
        succeed(command.arg("--keyring").arg(site.lab_path("mon.keyring")))
    };
    for (id, store) in stores {
        std::fs::remove_dir_all(site.lab_path(store)).unwrap();
        let conf = site.node.lab.conf();
        with_map_and_keys(Command::new("ceph-mon").args(["-c", &conf, "--mkfs", "-i", id]));
    }
    site.daemons("host-up", &hosts, "mon");
    site.wait_for("osd stat", "0 osds");
    println!("{}", site.run("check", "--verbose").stdout);
    let found = site.finding("pool-missing");
    assert_told(&found, "the monitors know of no OSD", "Do not wipe any disk");
    assert!(!found.to_string().contains("backup"), "{found:#}");
    let doctor = site.node.run(["doctor"]).stdout;
    assert!(doctor.contains("Do not wipe any disk"), "{doctor}");

    // This is the recovery that the advice refers to.
    site.daemons("host-down", &hosts, "mon");
    let rebuilt = site.lab_path("rebuilt");
    std::fs::create_dir(&rebuilt).unwrap();
    for osd in ["osd", "osd.1", "osd.2"] {
        succeed(site.store_tool(osd, "update-mon-db").arg("--mon-store-path").arg(&rebuilt));
    }
    with_map_and_keys(Command::new("ceph-monstore-tool").arg(&rebuilt).args(["rebuild", "--"]));
    for (_, store) in stores {
        let store = site.lab_path(store).join("store.db");
        std::fs::remove_dir_all(&store).unwrap();
        succeed(Command::new("cp").arg("-R").arg(rebuilt.join("store.db")).arg(store));
    }
    site.daemons("host-up", &hosts, "mon");
    site.daemons("host-up", &hosts, "osd");
    site.assert_recovers();
}
