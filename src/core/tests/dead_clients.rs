//! Which clients count as dead, and what may then happen to their locks.

use super::values::*;
use crate::base::reading::Reading::Known;
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::lock_owner::{
    LockOwnerLiveness, disks_needing_owner_search, lock_owner_liveness,
};
use crate::facts::previous_boot_clients::add_dead_clients;
use crate::facts::process::ProcessStat;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::Survey;
use crate::samples::sample_survey;

fn record(survey: &mut Survey) -> &mut GuestClient {
    known(image(survey, LIBRBD).records.as_mut().unwrap()).client.as_mut().unwrap()
}

fn process(survey: &mut Survey, state: char, threads: u32, started: u64) {
    let stat = ProcessStat { state, parent: 1, threads, started };
    survey.node.client_evidence.processes.insert(4711, Known(Some(stat)));
}

/// The recorded QEMU is gone, but Ceph still has its watch and its lock.
fn after_a_kill() -> Survey {
    let mut survey = sample_survey();
    watch(&mut survey, LIBRBD, HERE);
    lock(&mut survey, LIBRBD, HERE);
    image(&mut survey, LIBRBD).records = parse(&format!(
        "known: {{ client: {{ image: 5e1b6b8b4567, node: pve1, machine: m, boot: now, client: 4,
            address: '{HERE}', process: {{ pid: 4711, started: 100, namespace: host }} }} }}"
    ));
    survey.node.client_evidence = parse(
        "{ machine: m, boot: now, own_boots: [before, now], pid_namespace: host,
            processes: { '4711': { known: null } } }",
    );
    survey
}

fn after_a_reboot() -> Survey {
    let mut survey = after_a_kill();
    record(&mut survey).boot = "before".into();
    process(&mut survey, 'S', 9, 100);
    survey
}

fn is_dead(survey: &Survey) -> bool {
    let mut survey = survey.clone();
    add_dead_clients(&mut survey);
    lock_owner_liveness(&survey, &survey.disks[LIBRBD]) == Some(LockOwnerLiveness::Dead)
}

#[test]
fn a_record_proves_a_death_only_for_this_very_machine_and_client() {
    for base in [after_a_kill, after_a_reboot] {
        holds_unless(
            base,
            is_dead,
            &[
                ("another image", |it| record(it).image = "parent".into()),
                ("another node", |it| record(it).node = "pve2".into()),
                ("another machine", |it| record(it).machine = Some("clone".into())),
                ("no machine has an ID", |it| {
                    (record(it).machine, it.node.client_evidence.machine) = (None, None);
                }),
                ("a boot of another machine", |it| record(it).boot = "clone".into()),
                ("this boot is unknown", |it| it.node.client_evidence.boot = None),
                ("another host's address", |it| cluster(it).own_addresses.clear()),
                ("the kernel has the address", |it| map_neighbour(it).client_address = HERE.into()),
                ("another client has the address", |it| {
                    watch(it, KRBD, HERE);
                    known(&mut image(it, KRBD).watchers)[0].client = 5;
                }),
                ("the lock has another owner", |it| lock(it, LIBRBD, AWAY)),
                ("the watchers are unknown", |it| image(it, LIBRBD).watchers = unread()),
            ],
        );
        let mut survey = base();
        cluster(&mut survey).own_addresses.clear();
        survey.node.client_evidence.own_addresses.insert(HERE.into());
        assert!(is_dead(&survey), "the address is on another of this node's interfaces");
    }
}

#[test]
fn behind_nat_only_a_client_of_qemu_or_of_the_kernel_dies_with_the_node() {
    let only_watcher = || {
        let mut survey = after_a_reboot();
        record(&mut survey).process = None;
        survey
    };
    assert!(!is_dead(&only_watcher()));
    assert_each(
        only_watcher,
        is_dead,
        true,
        &[
            ("no NAT", |it| _ = it.node.client_evidence.own_addresses.insert(HERE.into())),
            ("a kernel client", |it| it.disks[LIBRBD].disk.access = RbdDriver::Krbd),
        ],
    );
}

#[test]
fn a_client_of_this_boot_is_dead_only_once_its_whole_process_is_gone() {
    holds_unless(
        after_a_kill,
        is_dead,
        &[
            ("it runs", |it| process(it, 'S', 1, 100)),
            ("a thread is left", |it| process(it, 'Z', 2, 100)),
            ("it cannot be read", |it| {
                _ = it.node.client_evidence.processes.insert(4711, unread())
            }),
            ("it was not looked for", |it| it.node.client_evidence.processes.clear()),
            ("it was not recorded", |it| record(it).process = None),
            ("another PID namespace", |it| it.node.client_evidence.pid_namespace = None),
            ("a kernel client", |it| it.disks[LIBRBD].disk.access = RbdDriver::Krbd),
            ("perhaps a kernel client", |it| it.node.kernel.mappings = unread()),
        ],
    );
    assert_each(
        after_a_kill,
        is_dead,
        true,
        &[
            ("a zombie", |it| process(it, 'Z', 1, 100)),
            ("its PID was reused", |it| process(it, 'S', 1, 200)),
        ],
    );
}

#[test]
fn only_the_dead_clients_watch_is_set_aside() {
    let mut survey = after_a_kill();
    watch(&mut survey, LIBRBD, AWAY);
    add_dead_clients(&mut survey);
    let left = known(&mut image(&mut survey, LIBRBD).watchers).iter().map(|it| &it.address);
    assert_eq!(Vec::from_iter(left), [AWAY]);
}

#[test]
fn an_owner_is_searched_for_only_if_its_lock_may_be_broken_and_nothing_else_decides() {
    let locked = || {
        let mut survey = sample_survey();
        lock(&mut survey, KRBD, AWAY);
        survey
    };
    assert_eq!(disks_needing_owner_search(&locked()), [KRBD]);
    assert_each(
        locked,
        disks_needing_owner_search,
        Vec::new(),
        &[
            ("the guest runs", |it| it.node.running = Known(true)),
            ("another node's guest", |it| it.guest.node = "pve2".into()),
            ("it is fenced", |it| fence(it, AWAY)),
            ("it watches the image", |it| watch(it, KRBD, AWAY)),
            ("it watches the other disk", |it| watch(it, LIBRBD, AWAY)),
            ("it was searched for", |it| searched(it, KRBD, 0)),
            ("the lock was set by hand", |it| known(&mut image(it, KRBD).lock).tag.clear()),
        ],
    );
}
