//! With `mode: report`, a boot goes exactly as it does without the tool, but with a hookscript that
//! takes as long as the hook's one check. Each task begins at the same time and ends the same way.
//!
//! All processes draw their delays from one generator, so the service here reads the node without
//! drawing any. As soon as it or the hook does anything else, the two boots differ.

use super::invariants::Cause;
use super::machine::Machine;
use super::scenario::Scenario;
use super::{HORIZON, Process, pve, systemd};
use crate::scheduler::Scheduler;
use crate::seeds::play_all;
use anyhow::Result;
use rbd_preflight::base::reading::Failure;
use rbd_preflight::facts::activity::{Activity, Terminal};
use rbd_preflight::facts::boot::{GuestFacts, Starter, TaskFacts, Units};
use rbd_preflight::flow::deadlines::WOULD_ACT;
use rbd_preflight::flow::deferred_starts::ledger::{DiskState, HookNote, Ledger, PersonRequest};
use rbd_preflight::flow::deferred_starts::node_reading::apply_settings;
use rbd_preflight::flow::deferred_starts::service::Service;
use rbd_preflight::flow::world::{Clock, FlowEvent, MountScan, NodeReader, World};
use rbd_preflight::settings::{GuestSettings, Settings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

pub type Hookscript = fn(&Process, u32, Starter) -> Result<(), Cause>;

static SETTINGS: LazyLock<GuestSettings> =
    LazyLock::new(|| Settings::parse([("config.yaml", "mode: report")]).general());

/// Waits until Ceph has answered, or the time for a forecast is over.
fn only_wait(p: &Process, vmid: u32, _: Starter) -> Result<(), Cause> {
    let latency = p.machine().scenario.ceph_latency;
    let answered = p.machine().next_up(vmid, p.time()) + latency;
    p.pause_until(answered.min(p.time() + WOULD_ACT));
    Ok(())
}

/// What `commands::hook` does before a start.
fn hook(p: &Process, vmid: u32, starter: Starter) -> Result<(), Cause> {
    if SETTINGS.mode.acts() {
        pve::run_hook(p, vmid, starter)?;
    }
    only_wait(p, vmid, starter)
}

fn power_on_with_service(p: &Process) {
    p.spawn(("service", 0), |p| {
        p.machine().holds_service_lock = true;
        let world = InstantNode(p);
        let service = Service::open(&world, SETTINGS.watcher_grace, None);
        service.expect("/run can be written").run(&world, SETTINGS.late_start);
        p.machine().holds_service_lock = false;
    });
    systemd::power_on(p);
}

/// The node as the service sees it with these settings. Reading it takes no time.
struct InstantNode<'a, 'p>(&'a Process<'p>);

impl NodeReader for InstantNode<'_, '_> {
    fn tasks(&self) -> Vec<TaskFacts> {
        self.0.machine().task_facts()
    }

    fn notes(&self) -> Result<BTreeMap<u32, HookNote>> {
        Ok(self.0.machine().notes.clone())
    }

    fn request(&self) -> Result<Option<PersonRequest>> {
        Ok(None)
    }

    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>> {
        let mut guests = self.0.machine().guest_facts(true);
        guests.values_mut().for_each(|facts| apply_settings(facts, &SETTINGS));
        Ok(guests)
    }

    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32> {
        self.0.machine().silent_vms(vmids)
    }

    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        self.0.machine().mounts(devices)
    }

    fn ledger(&self) -> Result<Ledger> {
        Ok(self.0.machine().ledger.clone())
    }

    fn service_runs(&self) -> bool {
        true
    }
}

impl Clock for InstantNode<'_, '_> {
    fn now(&self) -> Duration {
        self.0.time()
    }

    fn sleep(&self, time: Duration) {
        self.0.pause(time);
    }
}

impl World for InstantNode<'_, '_> {
    fn node(&self) -> &impl NodeReader {
        self
    }

    fn units(&self) -> Result<Units> {
        let machine = self.0.machine();
        Ok(Units {
            has_quorum: machine.has_quorum(self.now()),
            is_shutting_down: false,
            is_booting: machine.is_booting,
            has_bulk_start: machine.bulk_start_unit.is_some(),
        })
    }

    fn activity(&self) -> Activity {
        self.0.machine().activity(self.now())
    }

    fn write_ledger(&self, ledger: &Ledger) -> Result<()> {
        self.0.machine().ledger = ledger.clone();
        Ok(())
    }

    fn terminals(&self) -> Result<Vec<Terminal>, Failure> {
        self.activity().terminals.take()
    }

    fn check_disks(&self, vmids: &[u32]) -> Result<BTreeMap<u32, DiskState>> {
        self.0.check_disks(vmids)
    }

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()> {
        self.0.write_note(vmid, note)
    }

    fn start_service(&self) -> Result<()> {
        self.0.start_service()
    }

    fn start_guests(&self, vmids: &[u32]) -> Result<()> {
        self.0.start_guests(vmids)
    }

    fn hand_back_to_ha(&self, vmid: u32) {
        self.0.hand_back_to_ha(vmid);
    }

    fn report(&self, event: FlowEvent<'_>) {
        self.0.report(event);
    }
}

#[test]
fn every_boot_ends_as_it_does_without_the_tool() {
    let (mut scheduler, mut left_down) = (Scheduler::default(), 0);
    let boots = play_all("report_mode", 0..1000, |seed, is_traced| {
        let mut boot = |hookscript: Hookscript, power_on: fn(&Process)| {
            // The administrator of a node without the tool does nothing to the service.
            let mut machine = Machine::new(Scenario::draw(seed), seed, false, is_traced);
            machine.hookscript = Some(hookscript);
            scheduler.run(machine, HORIZON, is_traced, ("systemd", power_on))
        };
        let without = boot(only_wait, systemd::power_on);
        let with = boot(hook, power_on_with_service);
        let running = |it: &Machine| Vec::from_iter(it.guests.iter().map(|it| it.has_process));
        left_down += u64::from(running(&without).contains(&false));
        let differences = [
            (with.task_facts() != without.task_facts(), "the tasks differ"),
            (running(&with) != running(&without), "other guests run"),
            (!with.notes.is_empty() || !with.ledger.entries.is_empty(), "a start was deferred"),
        ];
        let found = differences.into_iter().filter(|(differs, _)| *differs);
        found.map(|(_, what)| what.to_owned()).collect::<BTreeSet<String>>()
    });
    // In these boots, `mode: repair` would have made a difference.
    assert!(boots < 100 || left_down > boots / 4);
}
