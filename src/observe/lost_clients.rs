//! Clients that died when this node lost its power. Ceph keeps such a client's watch for 30 s after
//! the image is first touched again, and its lock until somebody breaks it.
//!
//! The client's address proves nothing: it may have been given out again, or be another program's.
//! But the hook has noted on the image which client the guest used, on which machine and in which
//! boot of it ([`crate::observe::ceph::marks::GuestClient`]). No client outlives its machine's
//! boot.
//!
//! A machine from the same disk image may have this one's name and IDs. So the boot has to be in
//! this machine's own list. If the image was taken of a running machine, it has that list too, and
//! only the client's address shows that it is another machine's.

use crate::journal::boots::own_boots;
use crate::observe::ceph::image::{ImageFacts, ImageReading, LostClient};
use crate::observe::ceph::marks::GuestClient;
use crate::observe::node_addresses::Whereabouts;
use crate::observe::survey::Survey;
use crate::rbd::lock::Watcher;
use crate::sys::boot;
use crate::sys::reading::Reading;
use crate::sys::root::Root;
use std::cell::LazyCell;

/// Tells the lost clients from the watchers, of which each may be alive.
pub fn add_lost_clients(root: &Root, surveys: &mut [Survey]) {
    let (Some(boot), Some(machine)) = (boot::id(root), boot::machine(root)) else { return };
    let (boots, places) =
        (LazyCell::new(|| own_boots(root)), LazyCell::new(|| Whereabouts::read(root)));
    for survey in surveys {
        // Behind NAT, the cluster knows this node by the address of the tool's own client.
        let is_here = |address: &str| {
            let mut clusters = survey.clusters.iter().filter_map(Reading::known);
            clusters.any(|cluster| cluster.is_of_this_node(address)) || places.is_own(address)
        };
        let is_lost = |noted: &GuestClient| {
            let is_of_this_machine =
                noted.node == survey.node.name && noted.machine.as_ref() == Some(&machine);
            is_of_this_machine
                && noted.boot != boot
                && boots.contains(&noted.boot)
                && is_here(&noted.address)
        };
        for disk in &mut survey.disks {
            if let Some(ImageReading::Found(facts)) = &mut disk.reading {
                facts.lost_client = lost_client(facts, is_lost);
                forget_watch(facts);
            }
        }
    }
}

fn lost_client(facts: &ImageFacts, is_lost: impl Fn(&GuestClient) -> bool) -> Option<LostClient> {
    let noted = facts.marks()?.client_of(&facts.id).filter(|noted| is_lost(noted))?;
    let watches = facts.watchers.known()?.iter().any(|watcher| noted.is(watcher));
    let (client, address) = (noted.client, noted.address.clone());
    Some(LostClient { client, address, watches })
}

fn forget_watch(facts: &mut ImageFacts) {
    let Some(lost) = &facts.lost_client else { return };
    if let Reading::Known(watchers) = &mut facts.watchers {
        watchers.retain(|watcher: &Watcher| !lost.is(watcher.client, &watcher.address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::boots::add_this_boot;
    use serde_json::{Value, json};

    const HERE: &str = "10.0.0.11:0/7";

    /// What is left of a client that was noted on this node in this boot and still watches.
    fn seen(node: &str, boot: &str, machine: &str, address: &str) -> ImageFacts {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::create_dir_all(root.path("/proc/sys/kernel/random")).unwrap();
        for id in ["before", "now"] {
            std::fs::write(root.path(boot::ID), format!("{id}\n")).unwrap();
            add_this_boot(&root).unwrap();
        }
        std::fs::create_dir_all(root.path("/proc/net")).unwrap();
        let addresses = "Local:\n  |-- 10.0.0.11\n     /32 host LOCAL\n";
        std::fs::write(root.path("/proc/net/fib_trie"), addresses).unwrap();
        std::fs::create_dir_all(root.path("/etc")).unwrap();
        std::fs::write(root.path("/etc/machine-id"), format!("{machine}\n")).unwrap();
        let noted = boot::machine(&root);
        std::fs::write(root.path("/etc/machine-id"), "this\n").unwrap();
        let mut survey: Value = json!(Survey::example());
        let facts = &mut survey["disks"][0]["reading"]["found"];
        let client = 7;
        let watcher = |client| json!({ "client": client, "address": address, "cookie": 1 });
        facts["watchers"] = json!({ "known": [watcher(client), watcher(8)] });
        let mark = json!({ "image": facts["id"], "node": node, "machine": noted, "boot": boot,
            "client": client, "address": address });
        facts["marks"] = json!({ "known": { "client": mark } });
        let mut surveys = [serde_json::from_value(survey).unwrap()];
        add_lost_clients(&root, &mut surveys);
        surveys[0].disks[0].facts().unwrap().clone()
    }

    #[test]
    fn only_a_client_of_an_earlier_boot_of_this_node_is_lost() {
        let node = Survey::example().node.name;
        let lost = seen(&node, "before", "this", HERE);
        assert!(lost.lost_client.as_ref().unwrap().watches);
        let left: Vec<u64> =
            lost.watchers.known().unwrap().iter().map(|watcher| watcher.client).collect();
        assert_eq!(left, [8], "the other one may be alive");
        for (node, boot, machine, address) in [
            (node.as_str(), "now", "this", HERE),
            (node.as_str(), "", "this", HERE),
            ("another", "before", "this", HERE),
            // A node of another cluster that uses the same pool.
            (node.as_str(), "before", "another", HERE),
            // A machine from the same disk image, behind the same NAT.
            (node.as_str(), "of-the-twin", "this", HERE),
            // This machine is a copy of the other one, made while that was running.
            (node.as_str(), "before", "this", "10.0.0.12:0/7"),
        ] {
            let alive = seen(node, boot, machine, address);
            assert_eq!(alive.lost_client, None, "{node} {boot} {machine} {address}");
            assert_eq!(alive.watchers.known().unwrap().len(), 2);
        }
    }
}
