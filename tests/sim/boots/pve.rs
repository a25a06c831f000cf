//! Proxmox VE and HA: tasks, bulk starts, and the start of one guest with its hook.

use super::Process;
use super::invariants::Cause;
use super::machine::{Task, WATCH_TIMEOUT};
use super::scripts;
use super::systemd::await_quorum;
use super::world::STORAGE;
use crate::chance::seconds;
use crate::scheduler::Pid;
use rbd_preflight::facts::boot::{Starter, TaskKind, TaskStatus};
use rbd_preflight::flow::deadlines::Patience;
use rbd_preflight::flow::deferred_starts::hook::{
    DiskCheck, HookAnswer, StartAttempt, decide_start, defer_before_script,
};
use rbd_preflight::flow::deferred_starts::ledger::DiskState;
use rbd_preflight::settings::GuestSettings;
use std::time::Duration;

/// How long QEMU waits for Ceph's monitors (`client_mount_timeout`).
const MOUNT_TIMEOUT: Duration = seconds(300);

pub fn begin_task(p: &Process, kind: TaskKind, pid: Pid, starter: Starter) -> usize {
    trace!(p, "begins the task {kind:?}");
    let tasks = &mut p.machine().tasks;
    // Two processes may begin within one tick of the kernel's clock, but not two bulk starts.
    let begun = p.time() + Duration::from_nanos(tasks.len() as u64);
    tasks.push(Task {
        kind,
        begun,
        status: TaskStatus::Running,
        pid,
        starter,
        has_worker: true,
        was_seen_running: false,
    });
    tasks.len() - 1
}

/// Ends a process's task, and frees what the process held. A task that was stopped before keeps
/// that status.
pub fn end_task(p: &Process, pid: Pid, status: TaskStatus) {
    trace!(p, "ends a task: {status:?}");
    let machine = &mut *p.machine();
    if let Some(task) = machine.tasks.iter_mut().find(|task| task.pid == pid && task.has_worker) {
        task.has_worker = false;
        if task.status == TaskStatus::Running {
            task.status = status;
        }
        if matches!(task.kind, TaskKind::BulkStart(_)) {
            machine.bulk_start_end = p.time();
        }
    }
    for guest in &mut machine.guests {
        guest.locked_by.take_if(|owner| *owner == pid);
    }
}

/// `pvesh create /nodes/localhost/startall`. If its task is killed, its unit hangs.
pub fn start_all(p: &Process, starter: Starter, mut vmids: Vec<u32>) {
    p.pause_between(500, 3000);
    begin_task(p, TaskKind::BulkStart(None), p.pid, starter);
    let max_workers = p.machine().scenario.max_workers;
    let plan = |vmid: u32| p.machine().guest(vmid).plan;
    vmids.retain(|vmid| p.machine().guest(*vmid).should_run);
    vmids.sort_by_key(|vmid| (plan(*vmid).order, *vmid));
    let mut workers = Vec::new();
    let mut status = TaskStatus::Done;
    'orders: for order in vmids.chunk_by(|a, b| plan(*a).order == plan(*b).order) {
        for &vmid in order {
            if !p.machine().has_quorum(p.time()) {
                status = TaskStatus::Failed("no quorum".to_owned());
                p.machine().record_abort(starter, &vmids, p.time());
                break 'orders;
            }
            if !p.machine().guest(vmid).has_process {
                workers.push(spawn_start(p, vmid, starter));
                p.pause(plan(vmid).up);
                await_fewer(p, &workers, max_workers);
            } else if p.machine().guest(vmid).is_backed_up {
                p.machine().record_failure(vmid, starter, Cause::Other, p.time());
            }
        }
        await_fewer(p, &workers, 1);
    }
    end_task(p, p.pid, status);
    p.pause_between(10, 1000);
    let machine = &mut *p.machine();
    machine.bulk_start_unit.take_if(|unit| *unit == p.pid);
    machine.is_booting &= starter != Starter::Boot;
}

fn await_fewer(p: &Process, tasks: &[usize], than: usize) {
    let is_running = |id: &&usize| p.machine().tasks[**id].status == TaskStatus::Running;
    while tasks.iter().filter(is_running).count() >= than {
        p.pause(seconds(1));
    }
}

pub fn spawn_start(p: &Process, vmid: u32, starter: Starter) -> usize {
    p.machine().guest(vmid).history.first_start.get_or_insert(p.time());
    let pid = p.spawn(("start", vmid), move |p| {
        let begun = p.time();
        let status = match start(p, vmid, starter) {
            Ok(()) => TaskStatus::Done,
            Err(cause) => {
                p.machine().record_failure(vmid, starter, cause, begun);
                TaskStatus::Failed(cause.error().to_owned())
            }
        };
        p.pause_between(10, 300);
        end_task(p, p.pid, status);
    });
    begin_task(p, TaskKind::Start(vmid), pid, starter)
}

/// `qmstart` or `vzstart`.
fn start(p: &Process, vmid: u32, starter: Starter) -> Result<(), Cause> {
    let plan = p.machine().guest(vmid).plan;
    p.pause_between(100, 1000);
    let is_free = p.machine().has_quorum(p.time()) && lock_config(p, vmid) && {
        let machine = &mut *p.machine();
        let guest = machine.guest(vmid);
        guest.is_here && !guest.has_process && !guest.is_backed_up
    };
    if !is_free {
        return Err(Cause::Other);
    }
    let locked = p.time();
    if let Some(timeout) = plan.maps_first {
        open_disks(p, vmid, timeout)?;
    }
    let may_spare_script = plan.script.is_some() && starter == Starter::Boot;
    if may_spare_script && p.machine().has_tool && defer_before_script(p, vmid).is_some() {
        trace!(p, "is deferred before its script");
        p.machine().record_deferral(vmid, starter, p.time());
        return Err(Cause::Refused);
    }
    scripts::pre_start(p, vmid)?;
    if plan.has_hook && p.machine().has_tool {
        run_hook(p, vmid, starter)?;
    }
    let hookscript = p.machine().hookscript.filter(|_| plan.has_hook);
    hookscript.map_or(Ok(()), |hookscript| hookscript(p, vmid, starter))?;
    p.machine().check_script_has_agreed(vmid, locked);
    p.pause_between(300, 2000);
    // A container leaves no process behind.
    if plan.maps_first.is_none() && p.machine().next_up(vmid, p.time()) > p.time() {
        spawn_hung_qemu(p, vmid, false);
    }
    if let Err(cause) = open_disks(p, vmid, plan.time_limit) {
        if plan.outlives_timeout && plan.own_failures == 0 {
            spawn_hung_qemu(p, vmid, true);
            p.machine().record_start(vmid, starter, p.time());
        }
        return Err(cause);
    }
    p.machine().guest(vmid).hung_qemu = None;
    p.machine().touch(vmid, p.time());
    p.machine().guest(vmid).has_process = true;
    if p.machine().guest(vmid).plan.own_failures > 0 {
        p.pause_between(100, 500);
        let machine = &mut *p.machine();
        let guest = machine.guest(vmid);
        guest.has_process = false;
        guest.plan.own_failures -= 1;
        // Only a QEMU that has come up far enough is followed by a post-stop.
        if guest.plan.own_failures.is_multiple_of(2) {
            guest.post_stop();
        }
        guest.watched_until = Some(p.time() + WATCH_TIMEOUT);
        return Err(Cause::QemuExited);
    }
    trace!(p, "the guest runs");
    p.machine().record_start(vmid, starter, p.time());
    Ok(())
}

/// A QEMU that waits for Ceph outlives its start task, whether that times out or is stopped. Unless
/// it `goes_on`, it exits once it has opened its disks, or has given up on them. No post-stop
/// follows.
fn spawn_hung_qemu(p: &Process, vmid: u32, goes_on: bool) {
    let pid = p.spawn(("QEMU", vmid), move |p| {
        let served = p.machine().next_up(vmid, p.time());
        let end = if goes_on { served } else { served.min(p.time() + MOUNT_TIMEOUT) };
        p.pause_until(end);
        p.pause_between(100, 15_000);
        let machine = &mut *p.machine();
        let guest = machine.guest(vmid);
        if guest.hung_qemu.take_if(|qemu| *qemu == p.pid).is_some() && !goes_on {
            guest.has_process = false;
            if end == served {
                guest.watched_until = Some(p.time() + WATCH_TIMEOUT);
            }
        }
    });
    let machine = &mut *p.machine();
    let guest = machine.guest(vmid);
    (guest.has_process, guest.hung_qemu) = (true, Some(pid));
}

/// What `commands::hook::pre_start` makes of the answer of `flow`.
pub fn run_hook(p: &Process, vmid: u32, starter: Starter) -> Result<(), Cause> {
    let GuestSettings { deadline, connect_timeout, check_deadline, .. } =
        p.machine().scenario.settings;
    let (deadline, mut disks) = (p.time() + deadline, DiskState::Ready);
    let has_script_run = p.machine().guest(vmid).plan.script.is_some();
    let answer = decide_start(p, StartAttempt { vmid, starter, has_script_run }, &mut |patience| {
        disks = match patience {
            Patience::Brief => check_once(p, vmid, connect_timeout),
            Patience::OneCheck => check_once(p, vmid, check_deadline),
            Patience::Deadline => check_until(p, vmid, starter, deadline),
        };
        p.machine().record_check(vmid, starter, &disks, p.time());
        let late_storages = [STORAGE.to_owned()].into();
        DiskCheck {
            disks: disks.clone(),
            late_storages,
            may_leave_wait_to_pve: disks.is_away(),
            report: (),
        }
    });
    trace!(p, "the hook answers {answer:?}");
    p.machine().record_answer(vmid, starter, &answer, &disks, p.time());
    match (answer, disks) {
        (HookAnswer::ByDisks(()), DiskState::Ready) => Ok(()),
        (HookAnswer::ByDisks(()), DiskState::Away(_)) if starter != Starter::Person => Ok(()),
        _ => Err(Cause::Refused),
    }
}

fn check_once(p: &Process, vmid: u32, limit: Duration) -> DiskState {
    let disks = p.ask_ceph(&[vmid], limit).remove(&vmid).expect("each guest has an answer");
    if matches!(disks, DiskState::InUse(_)) {
        p.machine().record_client(vmid, p.time());
    }
    disks
}

/// Checks until the disks are ready or the time is over, as `flow::repair` does.
fn check_until(p: &Process, vmid: u32, starter: Starter, deadline: Duration) -> DiskState {
    let GuestSettings { watcher_grace, connect_timeout, check_deadline, .. } =
        p.machine().scenario.settings;
    let end = if starter == Starter::Person { deadline } else { deadline + watcher_grace };
    let (mut pause, mut limit, mut in_use) = (Duration::from_millis(500), connect_timeout, None);
    loop {
        let disks = check_once(p, vmid, limit);
        let (end_of_wait, latest) = match disks {
            DiskState::Ready => return disks,
            DiskState::Away(_) => {
                (limit, in_use) = ((limit * 2).min(check_deadline), None);
                (deadline, deadline)
            }
            DiskState::InUse(_) => (*in_use.get_or_insert(p.time()) + watcher_grace, end),
        };
        let check_at = end_of_wait.min(p.time() + pause);
        if p.time() >= end_of_wait || check_at >= latest {
            return disks;
        }
        p.pause_until(check_at);
        pause = (pause * 2).min(seconds(5));
    }
}

/// `lock_config`, which waits ten seconds.
pub fn lock_config(p: &Process, vmid: u32) -> bool {
    (0..20).any(|_| {
        let has_it = *p.machine().guest(vmid).locked_by.get_or_insert(p.pid) == p.pid;
        if !has_it {
            p.pause(Duration::from_millis(500));
        }
        has_it
    })
}

pub fn open_disks(p: &Process, vmid: u32, timeout: Duration) -> Result<(), Cause> {
    let (served, end) = (p.machine().next_up(vmid, p.time()), p.time() + timeout);
    p.pause_until(served.min(end));
    if served <= end { Ok(()) } else { Err(Cause::CephAway { from: end - timeout, until: served }) }
}

/// Tries twice (`max_restart: 1`), the first time within so many seconds, and then gives the guest
/// up. With `max_relocate: 1` and no other node, it tries twice more first. HA only looks for a
/// process, so a start that leaves one counts as a success, and HA begins anew when that exits.
pub fn run_by_ha(p: &Process, vmid: u32, within: u64) {
    let is_due = |p: &Process| {
        while p.machine().guest(vmid).is_backed_up || !p.machine().has_quorum(p.time()) {
            p.pause(seconds(10));
        }
        let machine = &mut *p.machine();
        let guest = machine.guest(vmid);
        guest.is_here && guest.should_run && !guest.has_process
    };
    let tries = if p.machine().rng.bool() { 2 } else { 4 };
    for most in [within, 10, 10, 10].into_iter().take(tries) {
        p.pause_between(5000, most * 1000);
        if !is_due(p) {
            return;
        }
        let task = spawn_start(p, vmid, Starter::Program);
        await_fewer(p, &[task], 1);
        if p.machine().tasks[task].status == TaskStatus::Done {
            return;
        }
        if p.machine().guest(vmid).hung_qemu.is_some() {
            while p.machine().guest(vmid).hung_qemu.is_some() {
                p.pause(seconds(10));
            }
            return run_by_ha(p, vmid, 10);
        }
    }
    p.pause_between(1000, 10_000);
    if is_due(p) {
        trace!(p, "gives the guest up");
        p.machine().guest(vmid).ha_gave_up = true;
    }
}

/// The second half of handing a guest back: once HA has noticed that it is disabled, it is enabled.
pub fn enable_in_ha(p: &Process, vmid: u32) {
    p.pause_between(1000, 10_000);
    await_quorum(p);
    trace!(p, "enables {vmid} in HA");
    p.machine().guest(vmid).ha_gave_up = false;
    p.machine().guest(vmid).is_being_handed_back = false;
    p.spawn(("HA", vmid), move |p| run_by_ha(p, vmid, 20));
}
