//! Which clients the evidence shows to be dead, and which it must leave in doubt.

use super::*;
use crate::diagnose::diagnose;
use crate::facts::previous_boot_clients::add_dead_clients;
use crate::journal::boots::add_this_boot;
use crate::plan::guest_clients::{ThisBoot, missing_clients};
use crate::plan::order::plan;
use crate::rbd::action::Change;
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::sys::procfs::stat_text;
use crate::testing::{HANG, failing_connection, make_unreadable, put, tree};
use serde_json::{Value, json};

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

/// What is left of a client that was recorded on this node in this boot and still watches.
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
    let mut survey: Value = json!(sample_survey());
    let facts = &mut survey["disks"][0]["reading"]["found"];
    let client = 7;
    facts["watchers"] = json!({ "known": [watch(client, address, 1), watch(8, OTHER, 1)] });
    let record = json!({ "image": facts["id"], "node": node, "machine": noted, "boot": boot,
        "client": client, "address": address });
    facts["marks"] = json!({ "known": { "client": record } });
    read(&root, &survey).disks[0].facts().unwrap().clone()
}

fn read(root: &Root, survey: &Value) -> Survey {
    let mut surveys = [serde_json::from_value(survey.clone()).unwrap()];
    add_client_evidence(root, &mut surveys, Duration::ZERO);
    let [mut survey] = surveys;
    add_dead_clients(&mut survey);
    survey
}

#[test]
fn only_a_client_of_an_earlier_boot_of_this_node_is_lost() {
    let node = sample_survey().node.name;
    let lost = seen(&node, "before", "this", HERE);
    assert!(lost.lost_client.as_ref().unwrap().watches);
    let left: Vec<u64> =
        lost.watchers.known().unwrap().iter().map(|watcher| watcher.client).collect();
    assert_eq!(left, [8], "the other one may be alive");
    assert!(seen(&node, "before", "this", "127.0.0.1:0/7").lost_client.is_some());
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
        let mut vm = Self { _directory, root, survey: json!(sample_survey()) };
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
        let (_, note) = missing_clients(&read(&self.root, &self.survey), &boot).pop()?;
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
            Change::BreakLock { owner, .. } => Some(owner.address),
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

#[test]
fn no_client_is_fenced_for_a_qemu_whose_memory_could_not_be_read() {
    let mut vm = RunningVm::new();
    vm.opened_by(&[watch(8, OTHER, ELSEWHERE)]);
    make_unreadable(&vm.root, "/proc/4711/maps");
    vm.record();
    vm.kill();
    assert_eq!(vm.fenced(), None);
}

/// QEMU was not started with the disk, and the client's cookie lies in its memory by chance.
#[test]
fn an_outdated_record_does_not_get_another_programs_client_fenced() {
    type Case = (&'static str, fn(&mut RunningVm));
    let cases: [Case; 2] = [
        ("of another QEMU", |vm| {
            vm.image()["marks"]["known"]["client"]["process"]["pid"] = json!(4712);
            put(&vm.root, "/proc/4712/stat", stat_text('S', 1, 30, 900));
        }),
        ("of an unplugged disk", |vm| vm.opened_by(&[watch(8, OTHER, IN_QEMU)])),
    ];
    for (what, change) in cases {
        let mut vm = RunningVm::new();
        vm.record();
        put(&vm.root, "/proc/4711/cmdline", "kvm\0");
        change(&mut vm);
        vm.record();
        vm.kill();
        assert_eq!(vm.fenced(), None, "{what}");
    }
}

/// A start may go on beside a watch that has no process.
#[test]
fn a_writer_whose_process_lives_or_cannot_be_read_is_not_taken_for_a_leftover() {
    let RunningVm { _directory, root, .. } = RunningVm::new();
    assert_eq!(unowned(&root, &[IN_QEMU, ELSEWHERE]), Ok(BTreeSet::from([ELSEWHERE])));
    for path in ["/proc/4711/maps", "/proc"] {
        make_unreadable(&root, path);
        assert!(unowned(&root, &[IN_QEMU]).is_err(), "{path}");
    }
}

/// Returns what is known of a start that the hook has just allowed, while Ceph cannot be asked.
fn last_start(vm: &RunningVm, allowed_at: Duration) -> Option<WatchesOfLastStart> {
    let mut survey: Survey = serde_json::from_value(vm.survey.clone()).unwrap();
    survey.storages.get_mut("ceph-vm").unwrap().connection = failing_connection(&vm.root);
    failed_start(&vm.root, &survey, StartNote { at: allowed_at, images: [].into() }, HANG)
}

/// A watch that outlives the timeout has a living client.
#[test]
fn a_writer_is_not_taken_for_a_leftover_by_a_guessed_watch_timeout() {
    let start = last_start(&RunningVm::killed(), time::since_boot()).unwrap();
    assert_eq!(start.watch_timeout.known(), None);
}

#[test]
fn a_writer_is_not_taken_for_the_leftover_of_a_start_that_succeeded() {
    for (status, has_failed) in [("TASK OK\n", false), ("TASK ERROR: start failed\n", true)] {
        let vm = RunningVm::killed();
        let allowed_at = time::since_boot();
        let (ticks, date) = (allowed_at.as_secs() * 100, time::now().as_secs());
        let upid = format!("UPID:pve1:0000ABCD:{ticks:08X}:{date:08X}:qmstart:516:root@pam:");
        put(&vm.root, &format!("/var/log/pve/tasks/{:X}/{upid}", date % 16), status);
        assert_eq!(last_start(&vm, allowed_at).is_some(), has_failed, "{status}");
    }
}
