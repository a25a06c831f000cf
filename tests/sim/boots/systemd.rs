//! The boot, and the life of the service's process.

use super::Process;
use super::{administrator, pve};
use crate::chance::seconds;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::flow::deferred_starts::ledger::PersonRequest;
use rbd_preflight::flow::deferred_starts::service::{Service, look_for_input};
use rbd_preflight::settings::GuestSettings;
use std::time::Duration;

pub fn power_on(p: &Process) {
    let scenario = p.machine().scenario.clone();
    if p.machine().has_tool {
        start_service(p, Duration::ZERO);
    }
    for (at, event) in scenario.events {
        p.spawn(("administrator", 0), move |p| {
            p.pause_until(at);
            administrator::act(p, event);
        });
    }
    p.pause_until(scenario.start_all_at);
    await_quorum(p);
    let vmids = p.machine().vmids();
    let (by_ha, others) = vmids.partition(|vmid| p.machine().guest(*vmid).plan.by_ha);
    p.spawn(("Start all", 0), move |p| pve::start_all(p, Starter::Boot, others));
    for vmid in by_ha {
        p.spawn(("HA", vmid), move |p| pve::run_by_ha(p, vmid, 120));
    }
}

pub fn await_quorum(p: &Process) {
    while !p.machine().has_quorum(p.time()) {
        p.pause(seconds(1));
    }
}

pub fn start_service(p: &Process, after: Duration) {
    let pid = p.spawn(("service", 0), move |p| {
        p.pause(after);
        p.pause_between(20, 500);
        p.machine().holds_service_lock = true;
        run_service(p, None);
    });
    let machine = &mut *p.machine();
    (machine.service, machine.is_service_by_hand) = (Some(pid), false);
    machine.service_due = p.time() + machine.scenario.settings.late_start;
}

/// What `commands::deferred_starts` does once it has the service's lock.
pub fn run_service(p: &Process, request: Option<&PersonRequest>) {
    trace!(p, "begins");
    let GuestSettings { watcher_grace, late_start, .. } = p.machine().scenario.settings;
    let is_restart = {
        let ledger = &p.machine().ledger;
        ledger.is_open && ledger.command_seen.is_none()
    };
    if request.is_none() && !is_restart {
        p.machine().watched_since = None;
    }
    let service = Service::open(p, watcher_grace, request).expect("/run can be written");
    p.machine().is_service_stopped = false;
    while !p.machine().has_quorum(p.time()) {
        look_for_input(p).expect("/run can be written");
        p.pause(seconds(1));
    }
    if !p.machine().is_service_by_hand {
        p.pause(seconds(3));
    }
    let vmids = p.machine().vmids();
    for vmid in vmids {
        if p.machine().guest(vmid).is_being_handed_back {
            pve::enable_in_ha(p, vmid);
        }
    }
    let due = p.time() + late_start;
    p.machine().record_service_begin(due);
    p.machine().watched_since.get_or_insert(p.time());
    let end = service.run(p, late_start);
    p.machine().check_service_end(end, due, p.time());
    p.call(|machine| (machine.service, machine.holds_service_lock) = (None, false));
    trace!(p, "ends: {end:?}");
}

/// Returns whether there was a service to kill.
pub fn kill_service(p: &Process) -> bool {
    let machine = &mut *p.machine();
    let Some(pid) = machine.service.take() else { return false };
    machine.service_threads.drain(..).chain([pid]).for_each(|pid| p.kill(pid));
    machine.holds_service_lock = false;
    machine.service_kills += 1;
    true
}
