//! Identifies clients that are provably dead because this node has rebooted or their QEMU has
//! exited. Ceph keeps such a client's watch for 30 s, and its lock until it is broken. Does no I/O.
//!
//! The client's address proves nothing: it may have been reused, or belong to another program. But
//! the hook records in the image metadata which client the guest used, on which machine, in which
//! boot and, for librbd, in which process ([`GuestClient`]). No client survives a reboot, and no
//! librbd client outlives its process. A kernel client does outlive the guest, and is shared.
//!
//! A machine cloned from the same disk image may have this one's name and IDs, so an earlier boot
//! must appear in this machine's own list of boots. A clone of a running machine also has that list
//! and the boot ID; then only the client's address tells the two apart.

use crate::base::reading::Reading;
use crate::facts::ceph::image::{ImageReading, LostClient};
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::client_evidence::ClientEvidence;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::same_client;
use crate::rbd::lock::Watcher;
use crate::read::pve::guest::Access;
use crate::sys::procfs::ProcessIdentity;

/// Moves provably dead clients out of the watcher lists. Any remaining watcher may be alive.
pub fn add_lost_clients(survey: &mut Survey) {
    let lost: Vec<_> = survey.disks.iter().map(|disk| lost_client(survey, disk)).collect();
    for (disk, lost) in survey.disks.iter_mut().zip(lost) {
        let Some(ImageReading::Found(facts)) = &mut disk.reading else { continue };
        if let (Some(lost), Reading::Known(watchers)) = (&lost, &mut facts.watchers) {
            watchers.retain(|watcher| !lost.is(watcher.client, &watcher.address));
        }
        facts.lost_client = lost;
    }
}

fn lost_client(survey: &Survey, disk: &DiskFacts) -> Option<LostClient> {
    let (facts, evidence) = (disk.facts()?, &survey.node.client_evidence);
    let recorded = facts.marks()?.client_of(&facts.id)?;
    if !is_of_this_machine(survey, recorded) || is_address_in_use(survey, recorded) {
        return None;
    }
    let qemu = if recorded.boot == *evidence.boot.as_ref()? {
        let may_be_kernels =
            disk.disk.access != Access::Librbd || survey.node.kernel.mappings.failure().is_some();
        Some(
            recorded
                .process
                .as_ref()
                .filter(|qemu| !may_be_kernels && is_gone(evidence, qemu))?
                .pid,
        )
    } else if evidence.own_boots.contains(&recorded.boot) {
        None
    } else {
        return None;
    };
    let watches = facts.watchers.known()?.iter().any(|watcher| recorded.is(watcher));
    Some(LostClient { client: recorded.client, address: recorded.address.clone(), watches, qemu })
}

fn is_of_this_machine(survey: &Survey, recorded: &GuestClient) -> bool {
    let evidence = &survey.node.client_evidence;
    // Behind NAT, the cluster knows this node by the address of the tool's own client.
    let mut clusters = survey.clusters.iter().filter_map(Reading::known);
    let is_here = evidence.own_addresses.contains(&recorded.address)
        || clusters.any(|cluster| cluster.is_of_this_node(&recorded.address));
    let is_same_machine = recorded.machine.is_some() && recorded.machine == evidence.machine;
    recorded.node == survey.node.name && is_same_machine && is_here
}

/// Whether a kernel mapping or another client uses the address. Blocklisting works by address.
fn is_address_in_use(survey: &Survey, recorded: &GuestClient) -> bool {
    let is_other = |it: &Watcher| same_client(&it.address, &recorded.address) && !recorded.is(it);
    let watchers = survey.disks.iter().filter_map(|disk| disk.facts()?.watchers.known());
    survey.is_kernels(&recorded.address) || watchers.flatten().any(is_other)
}

/// Whether a process of this boot is certain to have exited with all its threads.
fn is_gone(evidence: &ClientEvidence, process: &ProcessIdentity) -> bool {
    let now = evidence.processes.get(&process.pid).and_then(Reading::known);
    process.namespace == evidence.pid_namespace
        && now.is_some_and(|now| {
            now.is_none_or(|it| it.started != process.started || it.has_exited())
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::diagnose;
    use crate::facts::ceph::image::ImageFacts;
    use crate::journal::boots::add_this_boot;
    use crate::plan::guest_clients::{ThisBoot, missing_notes};
    use crate::plan::order::plan;
    use crate::rbd::action::Change;
    use crate::read::client_evidence::add_client_evidence;
    use crate::read::pve::tests::{put, tree};
    use crate::settings::Settings;
    use crate::settings::policy::Policy;
    use crate::sys::boot;
    use crate::sys::procfs::stat_text;
    use crate::sys::root::Root;
    use serde_json::{Value, json};
    use std::time::Duration;

    const HERE: &str = "10.0.0.11:0/7";
    /// Another client with this node's host: a program here, or a machine behind the same NAT.
    const OTHER: &str = "10.0.0.11:0/8";
    const AWAY: &str = "10.0.0.12:0/9";
    /// Cookies in the memory of QEMU, and of another process.
    const IN_QEMU: u64 = 0x7f00_0000_1000;
    const ELSEWHERE: u64 = 0x7e00_0000_1000;

    fn watch(client: u64, address: &str, cookie: u64) -> Value {
        json!({ "client": client, "address": address, "cookie": cookie })
    }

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
        facts["watchers"] = json!({ "known": [watch(client, address, 1), watch(8, OTHER, 1)] });
        let mark = json!({ "image": facts["id"], "node": node, "machine": noted, "boot": boot,
            "client": client, "address": address });
        facts["marks"] = json!({ "known": { "client": mark } });
        read(&root, &survey).disks[0].facts().unwrap().clone()
    }

    fn read(root: &Root, survey: &Value) -> Survey {
        let mut surveys = [serde_json::from_value(survey.clone()).unwrap()];
        add_client_evidence(root, &mut surveys, Duration::ZERO);
        let [mut survey] = surveys;
        add_lost_clients(&mut survey);
        survey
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

    /// VM 516 on a node's tree. Its QEMU is process 4711, and has scsi0 open as client 7.
    struct RunningVm {
        _directory: tempfile::TempDir,
        root: Root,
        survey: Value,
    }

    impl RunningVm {
        fn new() -> Self {
            let (_directory, root) = tree(&[
                (boot::ID, "now\n"),
                ("/etc/machine-id", "this\n"),
                ("/var/run/qemu-server/516.pid", "4711\n"),
                ("/proc/4711/stat", &stat_text('S', 1, 30, 900)),
                ("/proc/4711/cmdline", "kvm\0-drive\0file=rbd:vms/vm-516-disk-0:id=admin\0"),
                ("/proc/4711/maps", "7f0000000000-7f0000021000 rw-p 00000000 00:00 0\n"),
            ]);
            let mut vm = Self { _directory, root, survey: json!(Survey::example()) };
            vm.survey["node"]["running"] = json!({ "known": true });
            vm.survey["node"]["whereabouts"] = json!({ HERE: "this node", OTHER: "this node" });
            vm.image()["marks"] = json!({ "known": {} });
            vm.opened_by(&[watch(7, HERE, IN_QEMU)]);
            vm
        }

        fn image(&mut self) -> &mut Value {
            &mut self.survey["disks"][0]["reading"]["found"]
        }

        /// The first of these clients owns the lock.
        fn opened_by(&mut self, watches: &[Value]) {
            let Value::Object(first) = &watches[0] else { return };
            let owner = json!({ "client": format!("client.{}", first["client"]),
                "cookie": format!("auto {}", first["cookie"]), "address": first["address"] });
            self.image()["watchers"] = json!({ "known": watches });
            self.image()["lock"] =
                json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
        }

        /// What the hook does after the start. Returns the client that is recorded with a process.
        fn record(&mut self) -> Option<u64> {
            let boot = ThisBoot { machine: boot::machine(&self.root), id: "now".to_owned() };
            let (_, note) = missing_notes(&read(&self.root, &self.survey), &boot).pop()?;
            self.image()["marks"]["known"]["client"] = json!(note);
            note.process.map(|_| note.client)
        }

        fn kill(&mut self) {
            std::fs::remove_dir_all(self.root.path("/proc/4711")).unwrap();
            self.survey["node"]["running"] = json!({ "known": false });
        }

        fn killed() -> Self {
            let mut vm = Self::new();
            assert_eq!(vm.record(), Some(7));
            vm.kill();
            vm
        }

        /// The address that a repair would put on the blocklist.
        fn fenced(&self) -> Option<String> {
            let policy = Policy::new(Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]));
            let findings = diagnose(&read(&self.root, &self.survey), &policy);
            plan(&findings, &policy).into_iter().find_map(|action| match action.change {
                Change::BreakLock { owner } => Some(owner.address),
                _ => None,
            })
        }
    }

    #[test]
    fn a_client_is_dead_once_its_qemu_is_certain_to_be_gone() {
        assert_eq!(RunningVm::killed().fenced().as_deref(), Some(HERE));
        for (what, stat, is_dead) in [
            ("another process has its ID", stat_text('S', 1, 30, 5000), true),
            ("a zombie", stat_text('Z', 1, 1, 900), true),
            ("a zombie with threads", stat_text('Z', 1, 2, 900), false),
            ("stuck in the kernel", stat_text('D', 1, 1, 900), false),
            ("alive without its pid file", stat_text('S', 1, 30, 900), false),
            ("unreadable", String::new(), false),
        ] {
            let vm = RunningVm::killed();
            put(&vm.root, "/proc/4711/stat", stat);
            assert_eq!(vm.fenced().is_some(), is_dead, "{what}");
        }
    }

    #[test]
    fn a_missing_process_proves_nothing_of_any_other_client_or_machine() {
        fn record(vm: &mut RunningVm) -> &mut Value {
            &mut vm.image()["marks"]["known"]["client"]
        }
        type Case = (&'static str, fn(&mut RunningVm));
        let cases: [Case; 12] = [
            ("an earlier release's record", |vm| record(vm)["process"] = Value::Null),
            ("a clone's copy of the record", |vm| record(vm)["image"] = json!("parent")),
            ("another namespace", |vm| record(vm)["process"]["namespace"] = json!("pid:[1]")),
            ("a machine behind the same NAT", |vm| put(&vm.root, "/etc/machine-id", "other\n")),
            ("a twin behind the same NAT", |vm| put(&vm.root, boot::ID, "of-the-twin\n")),
            ("a copy of the running machine", |vm| {
                vm.survey["clusters"][0]["known"]["own_addresses"] = json!([AWAY]);
            }),
            ("the guest has migrated away", |vm| vm.opened_by(&[watch(9, AWAY, IN_QEMU)])),
            ("a backup", |vm| vm.opened_by(&[watch(7, HERE, IN_QEMU), watch(8, OTHER, ELSEWHERE)])),
            ("the address again", |vm| {
                vm.survey["disks"][1]["reading"]["found"]["watchers"] =
                    json!({ "known": [watch(8, HERE, ELSEWHERE)] });
            }),
            ("a disk of krbd", |vm| vm.survey["disks"][0]["access"] = json!("krbd")),
            ("a mapping has the address", |vm| {
                vm.survey["node"]["kernel"]["mappings"] = json!({ "known": [{ "id": 0,
                    "pool": "vms", "image": "other", "fsid": "f", "client_address": HERE,
                    "client": 3, "image_id": "1", "options": "" }] });
            }),
            ("the mappings are unknown", |vm| {
                vm.survey["node"]["kernel"]["mappings"] =
                    json!({ "unknown": { "what": "read sysfs", "message": "no" } });
            }),
        ];
        for (what, change) in cases {
            let mut vm = RunningVm::killed();
            change(&mut vm);
            assert_eq!(vm.fenced(), None, "{what}");
        }
    }

    #[test]
    fn only_a_client_in_qemus_memory_is_recorded_with_its_process() {
        let (own, kernel) = (watch(7, HERE, IN_QEMU), watch(8, OTHER, 0xffff_0000_0000_0001));
        let (other, by_chance) = (watch(8, OTHER, ELSEWHERE), watch(8, OTHER, IN_QEMU + 64));
        for (what, watches, recorded) in [
            ("a migration's source", vec![watch(9, AWAY, ELSEWHERE), own.clone()], Some(7)),
            ("the same behind NAT, or a backup", vec![other.clone(), own.clone()], Some(7)),
            ("two cookies lie in QEMU", vec![by_chance, own], None),
            ("a masqueraded machine", vec![other], None),
            ("`rbd map` by hand", vec![kernel], None),
            ("another node's cookie lies in QEMU", vec![watch(9, AWAY, IN_QEMU)], None),
        ] {
            let mut vm = RunningVm::new();
            vm.opened_by(&watches);
            assert_eq!(vm.record(), recorded, "{what}");
            vm.kill();
            assert_eq!(vm.fenced(), None, "{what}");
        }
        let mut vm = RunningVm::new();
        put(&vm.root, "/proc/4711/cmdline", "kvm\0");
        assert_eq!(vm.record(), None, "a disk that was added later");
    }
}
