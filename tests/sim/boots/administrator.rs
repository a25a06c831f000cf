//! What people do to the node while it boots, and what else happens to it.

use super::Process;
use super::invariants::Wish;
use super::machine::Machine;
use super::pve::{begin_task, end_task, lock_config, run_by_ha, spawn_start, start_all};
use super::scenario::{Event, SPARE};
use super::systemd::{await_quorum, kill_service, run_service, start_service};
use crate::chance::seconds;
use rbd_preflight::facts::boot::{Starter, TaskKind, TaskStatus};
use rbd_preflight::flow::deferred_starts::ledger::{PersonRequest, RequestTime};
use rbd_preflight::flow::deferred_starts::node_reading::NodeReading;

pub fn act(p: &Process, event: Event) {
    await_quorum(p);
    trace!(p, "{event:?}");
    let now = p.time();
    let by_ha = |vmid| p.machine().guest(vmid).plan.by_ha;
    let is_on_ceph = |vmid| p.machine().guest(vmid).plan.pool.is_some();
    let object = |vmid, wish| p.machine().guest(vmid).history.object(wish, now);
    match event {
        Event::Start(vmid) | Event::BulkStart(vmid) if by_ha(vmid) => {}
        Event::AttachDiskElsewhere(vmid) | Event::MapDisk(vmid) if !is_on_ceph(vmid) => {}
        Event::Start(vmid) => {
            p.machine().guest(vmid).history.is_disturbed = true;
            spawn_start(p, vmid, Starter::Person);
        }
        Event::BulkStart(vmid) => {
            p.machine().guest(vmid).history.is_disturbed = true;
            start_all(p, Starter::Person, vec![vmid]);
        }
        Event::Stop(vmid) => {
            begin_task(p, TaskKind::Stop(vmid), p.pid, Starter::Person);
            object(vmid, Wish::Stop);
            if by_ha(vmid) {
                p.machine().guest(vmid).should_run = false;
            }
            if lock_config(p, vmid) && std::mem::take(&mut p.machine().guest(vmid).has_process) {
                p.machine().guest(vmid).hung_qemu = None;
                p.machine().guest(vmid).post_stop();
            }
            end_task(p, p.pid, TaskStatus::Done);
        }
        Event::TurnOnbootOff(vmid) => {
            p.machine().guest(vmid).should_run = false;
            object(vmid, Wish::OnbootOff);
        }
        Event::AttachDiskElsewhere(vmid) => {
            p.machine().guest(vmid).shared_since = Some(now);
            object(vmid, Wish::AttachDisk);
        }
        Event::MapDisk(vmid) => {
            p.machine().guest(vmid).is_mapped = true;
            object(vmid, Wish::MapDisk);
        }
        Event::GiveAwayLocalDisk(vmid) => {
            p.machine().guest(vmid).local_disk_given = Some(now);
            if p.machine().guest(vmid).does_spare_run {
                object(vmid, Wish::TakeLocalDisk);
            }
            p.pause_between(1000, 30_000);
            start_spare(p, vmid);
        }
        // A mount from before the guest's turn is one that Proxmox VE alone would start it beside.
        Event::MountLocalDisk(vmid) => {
            if p.machine().has_had_turn(vmid) {
                p.machine().guest(vmid).is_local_disk_mounted = true;
                object(vmid, Wish::MountDisk);
            }
        }
        Event::StartRival(vmid) => start_spare(p, vmid),
        Event::TakePlaceUnseen(vmid, trace) => {
            let machine = &mut *p.machine();
            machine.traces.push((now, trace));
            if machine.is_watched(now) && machine.has_had_turn(vmid) {
                machine.guest(vmid).history.replaced_at = Some(now);
            }
        }
        Event::LookAround(trace) => p.machine().traces.push((now, trace)),
        Event::MoveToAnotherNode(vmid) => {
            if p.machine().guest(vmid).locked_by.is_none() {
                p.machine().guest(vmid).is_here = false;
                object(vmid, Wish::Move);
            }
        }
        Event::PowerOffInside(vmid) => power_off_inside(p, vmid),
        Event::Backup(vmid) => back_up(p, vmid),
        Event::StopSomeTask => stop_some_task(p),
        Event::StartAllOnboot => start_all_onboot(p),
        Event::TakePlaceAfterCommand(vmid, later) => {
            p.spawn(("command", 0), start_all_onboot);
            p.pause(later);
            p.machine().guest(vmid).history.replace_if_asked_for(p.time());
        }
        Event::StopService if p.machine().is_service_by_hand => {
            if kill_service(p) {
                p.machine().record_killed_command(now);
            }
        }
        Event::StopService => {
            // Before its first write, a service cannot be told from one that never ran.
            let has_begun = p.machine().ledger.is_open;
            if has_begun && kill_service(p) {
                let machine = &mut *p.machine();
                machine.is_service_stopped = true;
                machine.guests.iter_mut().for_each(|it| it.history.object(Wish::StopService, now));
            }
        }
        // The service runs until Proxmox VE has stopped its guests, which may take any time.
        Event::ShutDown => p.machine().record_shutdown(now),
        // These only restart the unit.
        Event::Upgrade | Event::KillService if p.machine().is_service_by_hand => {}
        Event::Upgrade | Event::KillService => {
            if kill_service(p) {
                let restart_sec = if matches!(event, Event::KillService) { 3 } else { 0 };
                start_service(p, seconds(restart_sec));
            }
        }
    }
}

fn start_spare(p: &Process, vmid: u32) {
    if p.machine().guest(vmid).does_spare_run {
        return;
    }
    begin_task(p, TaskKind::Start(vmid + SPARE), p.pid, Starter::Person);
    let is_standby = vmid.is_multiple_of(2) && p.machine().is_watched(p.time());
    p.machine().guest(vmid).is_spare_started_by_ha |= is_standby;
    p.machine().record_rival(vmid, p.time());
    p.pause_between(500, 3000);
    p.machine().guest(vmid).does_spare_run = true;
    end_task(p, p.pid, TaskStatus::Done);
}

/// HA starts such a guest again.
fn power_off_inside(p: &Process, vmid: u32) {
    let is_starting = |machine: &Machine| {
        let mut tasks = machine.tasks.iter();
        tasks.any(|task| task.kind == TaskKind::Start(vmid) && task.status == TaskStatus::Running)
    };
    let by_ha = {
        let machine = &mut *p.machine();
        let is_starting = is_starting(machine);
        let is_served = machine.next_up(vmid, p.time()) == p.time();
        let guest = machine.guest(vmid);
        // A QEMU that has outlived its timeout has yet to boot its guest.
        let has_booted = guest.hung_qemu.is_none()
            && (!guest.plan.outlives_timeout || guest.plan.by_ha && is_served);
        if !guest.has_process || guest.is_backed_up || is_starting || !has_booted {
            return;
        }
        guest.has_process = false;
        guest.post_stop();
        guest.plan.by_ha
    };
    if by_ha {
        run_by_ha(p, vmid, 20);
    }
}

/// For the backup of a stopped VM, QEMU runs paused.
fn back_up(p: &Process, vmid: u32) {
    let was_down = {
        let machine = &mut *p.machine();
        let is_served = machine.next_up(vmid, p.time()) == p.time();
        let guest = machine.guest(vmid);
        let is_busy = guest.is_backed_up || guest.locked_by.is_some() || guest.hung_qemu.is_some();
        if is_busy || !is_served {
            return;
        }
        guest.history.is_disturbed = true;
        guest.is_backed_up = true;
        !std::mem::replace(&mut guest.has_process, true)
    };
    begin_task(p, TaskKind::Backup, p.pid, Starter::Person);
    p.pause_between(10_000, 300_000);
    p.machine().guest(vmid).has_process &= !was_down;
    p.machine().guest(vmid).is_backed_up = false;
    end_task(p, p.pid, TaskStatus::Done);
}

/// Watches the web interface for a minute, and stops a start that is running. A bulk start catches
/// the signal, and goes on until it is killed five seconds later. The starts that it has begun are
/// processes of their own.
fn stop_some_task(p: &Process) {
    for _ in 0..20 {
        let picked = {
            let machine = &mut *p.machine();
            let running = machine.tasks.iter().filter(|task| {
                let is_start = matches!(task.kind, TaskKind::Start(_) | TaskKind::BulkStart(_));
                let is_spare =
                    matches!(task.kind, TaskKind::Start(id) if !machine.vmids().contains(&id));
                is_start && !is_spare && task.status == TaskStatus::Running
            });
            let running: Vec<_> = running.map(|task| (task.kind, task.pid, task.starter)).collect();
            machine.rng.choice(running)
        };
        if let Some((kind, pid, starter)) = picked {
            trace!(p, "stops the task {kind:?} of {starter:?}");
            p.machine().record_stopped_task(pid, p.time());
            if matches!(kind, TaskKind::BulkStart(_)) {
                for task in p.machine().tasks.iter_mut().filter(|task| task.pid == pid) {
                    task.status = TaskStatus::Stopped;
                }
                p.pause_between(0, 5000);
            }
            end_task(p, pid, TaskStatus::Stopped);
            return p.kill(pid);
        }
        p.pause(seconds(3));
    }
}

/// `rbd-preflight start --all --onboot`, as `commands::deferred_starts` does it.
fn start_all_onboot(p: &Process) {
    if !p.machine().has_tool {
        return;
    }
    let at = p.time();
    let Ok(node) = NodeReading::read_with_qemus(p) else { return };
    let startable = node.startable(p, at).into_iter();
    let vmids: Vec<u32> = startable.filter(|it| it.1.is_none()).map(|it| it.0).collect();
    if vmids.is_empty() || p.machine().last_request.is_some_and(|(later, _)| later > at) {
        return;
    }
    let end = p.time() + p.machine().scenario.settings.late_start;
    let time = RequestTime { begin: p.time(), end, has_deadline: false };
    let request = PersonRequest { at, vmids, time };
    if p.machine().service.is_some() {
        p.machine().request = Some(request.clone());
    }
    p.machine().record_person_episode(&request);
    while p.machine().service.is_some() {
        p.pause(seconds(2));
        if p.machine().ledger.outcomes(&request).is_some() {
            return;
        }
    }
    {
        let machine = &mut *p.machine();
        (machine.service, machine.holds_service_lock) = (Some(p.pid), true);
        machine.is_service_by_hand = true;
        machine.record_service_by_hand();
    }
    run_service(p, Some(&request));
}
