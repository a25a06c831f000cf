//! What `osd ok-to-stop` leaves out or may get wrong: OSD flags, erasure-coded pools and recovery.
//! Each answer is compared with what a writing client sees once the node is down.

use super::{Cluster, Guests, SOUND, assert_named_freeze, reasons, three_nodes};
use crate::common::{HANG, wait_until};
use serde_json::{Value, json};

/// Only pve1 has a monitor, so that nothing but their OSDs counts for the others.
const LAYOUT: &str = "pve1=mon,osd pve2=osd pve3=osd";

impl Cluster {
    fn ceph(&self, line: &str) -> String {
        self.one.lab.ceph(&line.split(' ').collect::<Vec<_>>())
    }

    /// Starts the guests 101, 102, … on pve1, each with its data all over one of these pools.
    fn writers(&self, pools: &[&str]) -> Guests {
        let guests = (101..).zip(pools).map(|(vmid, pool)| {
            let image = format!("three/vm-{vmid}-disk-0");
            let shape = ["--size", "4M", "--object-size", "64K", "--image-feature", "layering"];
            self.one.lab.rbd(&[&["create", &image, "--data-pool", pool], &shape[..]].concat());
            self.running(vmid, "pve1", &format!("memory: 16\nscsi0: three:vm-{vmid}-disk-0\n"));
            (vmid, image)
        });
        let guests = Guests::open(&self.one.lab, guests.collect());
        self.sync();
        guests
    }

    /// Waits until the manager knows that each placement group is active on all of its OSDs.
    fn wait_for_groups(&self, state: &str) {
        let json = |line| serde_json::from_str::<Value>(&self.ceph(line)).unwrap();
        wait_until("the placement groups to be back", HANG, || {
            let map = json("osd dump -f json");
            let is_current = |group: &Value| {
                group["acting"].as_array().unwrap().iter().all(|id| {
                    let osd = &map["osds"][usize::try_from(id.as_u64().unwrap()).unwrap()];
                    osd["up"] == 1 && group["reported_epoch"].as_u64() >= osd["up_from"].as_u64()
                })
            };
            json("pg ls -f json")["pg_stats"].as_array().unwrap().iter().all(|group| {
                let now = group["state"].as_str().unwrap();
                now.starts_with(state) && !now.contains("undersized") && is_current(group)
            })
        });
    }

    /// Asserts that `leave` names these guests, and that they are the ones that freeze.
    fn assert_freeze(&self, guests: &mut Guests, host: &str, frozen: &[u32], context: &str) {
        let (said, _, named) = self.leave(host);
        assert_named_freeze(self, guests, host, context);
        assert_eq!(Vec::from_iter(named), frozen, "{context}: {said:#}");
    }

    fn bring_back(&self, guests: &mut Guests, host: &str, state: &str) {
        self.lab(&["host-up", host]);
        wait_until("all to write again", HANG, || guests.waiting("").is_empty());
        self.wait_for_groups(state);
    }
}

/// Each row has the arguments of `ceph osd set…`, and the words with which `leave` objects, if any.
fn compare_flags(rows: &[(&[&str], Option<&str>)]) {
    let mut cluster = Cluster::new(LAYOUT);
    cluster.pools(&SOUND[..1]);
    cluster.monitors(&[
        json!({ "prefix": "osd crush rm-device-class", "ids": ["1"] }),
        json!({ "prefix": "osd crush set-device-class", "class": "fast", "ids": ["1"] }),
    ]);
    let mut guests = cluster.writers(&["three"]);
    cluster.wait_for_groups("active+clean");
    for (flags, objection) in rows {
        let change = |verb: &str| {
            let command = |flag: &&str| match flag.split_once(' ') {
                Some((flags, who)) => {
                    json!({ "prefix": format!("osd {verb}-group"), "flags": flags, "who": [who] })
                }
                None => json!({ "prefix": format!("osd {verb}"), "key": flag }),
            };
            cluster.monitors(&flags.iter().map(command).collect::<Vec<_>>());
        };
        change("set");
        let ran = cluster.one.run(["leave", "pve2"]);
        assert_named_freeze(&cluster, &mut guests, "pve2", &flags.join(", "));
        assert!(ran.stdout.contains(objection.unwrap_or("may go down now")), "{ran:#?}");
        assert_eq!(guests.waiting("").is_empty(), objection.is_none());
        change("unset");
        cluster.bring_back(&mut guests, "pve2", "active+clean");
    }
}

#[test]
fn nodown_keeps_a_node_up_and_harmless_flags_do_not() {
    let harmless = "norebalance nobackfill norecover noup noin noscrub nodeep-scrub nosnaptrim \
        notieragent";
    let of_groups = ["noout,noup,noin pve2", "nodown pve3", "nodown osd.0"];
    let harmless: Vec<&str> = harmless.split(' ').chain(of_groups).collect();
    compare_flags(&[(&["nodown"], Some("`nodown` is set,")), (&harmless, None)]);
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn a_flag_counts_wherever_it_is_set() {
    compare_flags(&[
        (&["nodown osd.1"], Some("`nodown` is set on osd.1")),
        (&["nodown pve2"], Some("`nodown` is set on pve2")),
        (&["nodown default"], Some("`nodown` is set on default")),
        (&["nodown fast"], Some("`nodown` is set on fast")),
        (&["pause"], Some("`pause` is set")),
    ]);
}

/// In a rolling reboot, pve2 is back before its OSD is, and the OSD is up before it has caught up.
#[test]
fn the_next_node_is_told_which_osd_it_waits_for() {
    let cluster = three_nodes(LAYOUT);
    let first_line = || {
        let ran = cluster.one.run(["leave", "pve3"]);
        assert_eq!(ran.code, 3, "{ran:#?}");
        ran.stdout.lines().next().unwrap().to_owned()
    };
    let no = "pve3 may not go down now: 1 running guest would freeze";
    cluster.ceph("osd set norecover");
    cluster.lab(&["host-down", "pve2"]);
    cluster.ceph("osd down 1");
    let write = ["--io-type", "write", "--io-size", "4M", "--io-total", "8M"];
    cluster.one.lab.rbd(&[&["bench", "three/vm-101-disk-0"], &write[..]].concat());
    assert_eq!(first_line(), format!("{no}, because osd.1 on pve2 is down"));
    assert_eq!(cluster.leave("pve3").0["causes"], json!(["osd.1 on pve2 is down"]));

    cluster.lab(&["host-up", "pve2"]);
    cluster.wait_for_groups("active");
    assert_eq!(first_line(), format!("{no}, because Ceph is still recovering"));
}

#[test]
#[ignore = "nightly: tests/run slow"]
fn erasure_coded_and_recovering_pools_freeze_as_predicted() {
    let mut cluster = Cluster::new(LAYOUT);
    cluster.pools(&SOUND[..1]);
    // With so many placement groups, each pair of hosts shares some.
    cluster.monitors(&[
        json!({ "prefix": "osd pool create", "pool": "two", "pg_num": 32, "size": 2 }),
        json!({ "prefix": "osd pool set", "pool": "two", "var": "min_size", "val": "1" }),
        json!({ "prefix": "osd pool application enable", "pool": "two", "app": "rbd" }),
    ]);
    cluster.ceph("config set mon mon_debug_no_require_bluestore_for_ec_overwrites true");
    cluster.ceph("osd erasure-code-profile set small k=2 m=1 crush-failure-domain=host");
    cluster.ceph("osd pool create coded 8 8 erasure small");
    cluster.ceph("osd pool set coded allow_ec_overwrites true");
    cluster.ceph("osd pool application enable coded rbd");
    cluster.ceph("osd pool set coded min_size 3");
    let mut guests = cluster.writers(&["coded", "two"]);
    cluster.wait_for_groups("active+clean");
    cluster.assert_freeze(&mut guests, "pve2", &[101], "each shard is needed");
    cluster.ceph("osd pool set coded min_size 2");
    cluster.bring_back(&mut guests, "pve2", "active+clean");

    // pve3 misses a write to each object, and does not catch up.
    cluster.ceph("osd set norecover");
    cluster.assert_freeze(&mut guests, "pve3", &[], "one shard may be missing");
    cluster.bring_back(&mut guests, "pve3", "active");
    cluster.assert_freeze(&mut guests, "pve3", &[], "its own copies are out of date");
    cluster.bring_back(&mut guests, "pve3", "active");
    cluster.assert_freeze(&mut guests, "pve2", &[101, 102], "pve3's copies are out of date");
}

#[test]
fn a_node_in_maintenance_mode_takes_no_ha_guest() {
    let cluster = three_nodes(LAYOUT);
    cluster.running(102, "pve2", "memory: 16\n");
    cluster.one.write("/etc/pve/ha/resources.cfg", "vm: 102\n");
    let rule = "node-affinity: near\n\tresources vm:102\n\tnodes pve2,pve3\n\tstrict 1\n";
    cluster.one.write("/etc/pve/ha/rules.cfg", rule);
    cluster.sync();
    let answer = |status: &str| {
        cluster.one.write("/etc/pve/ha/manager_status", status);
        cluster.leave("pve2")
    };
    let own =
        r#"{"node_status":{"pve2":"maintenance","pve3":"online"},"node_request":{"pve3":{}}}"#;
    assert_eq!(reasons(&answer(own)), ["guest-leaving"]);
    let entered = r#"{"node_status":{"pve3":"maintenance"}}"#;
    for status in [entered, r#"{"node_request":{"pve3":{"maintenance":1}}}"#] {
        let said = answer(status);
        assert_eq!((said.1, reasons(&said)), (3, vec!["no-other-node"]), "{:#}", said.0);
        assert!(said.0.to_string().contains("pve3: in maintenance mode"), "{:#}", said.0);
    }
    assert_eq!(answer("{").1, 1);
    cluster.one.write("/etc/pve/ha/resources.cfg", "");
    assert_eq!(answer(r#"{"node_status":{"pve1":"maintenance","pve3":"maintenance"}}"#).1, 0);
    assert_eq!(answer("{").1, 0);
}
