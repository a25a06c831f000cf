//! Proxmox VE, HA and QEMU. Like the real ones, they wait for Ceph without a limit, and never look
//! who else has an image open.

use super::Process;
use super::ceph::{Handle, Program};
use super::cluster::{Device, Flock, Held};
use super::scenario::{HOSTS, HostId, ImageId};
use super::tool;
use crate::chance::{NEVER, seconds};
use crate::excuses;
use crate::model::Step;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::rbd::features::Features;

/// The error that a task ends with.
pub type TaskResult = Result<(), &'static str>;

/// The names of the processes that take locks for a guest.
pub const QEMU: &str = "kvm";
pub const START: &str = "qm start";
const MIGRATE: &str = "qm migrate";

pub const CANNOT_OPEN: &str = "kvm: could not open the rbd image: Input/output error";
pub const BAD_OPTION: &str = "kvm: -device scsi-hd: invalid option";

/// Runs a task for a guest of this node, under the guest's lock.
fn run_task(
    caller: &Process,
    node: HostId,
    (name, vmid): (&'static str, u32),
    work: impl FnOnce(&Process) -> TaskResult + 'static,
) -> TaskResult {
    let result = caller.run_on(node, (name, vmid), move |p| {
        trace!(p, "begins on {}", HOSTS[node]);
        let result = lock_config(p, node, vmid).and_then(|_lock| {
            let is_here = p.machine().guest(vmid).node == node;
            if is_here { work(p) } else { Err("the guest is on another node") }
        });
        trace!(p, "ends: {}", result.err().unwrap_or("OK"));
        result
    });
    result.unwrap_or(Err("the node is down"))
}

fn lock_config(p: &Process, node: HostId, vmid: u32) -> Result<Held, &'static str> {
    for _ in 0..20 {
        p.pause_between(400, 600);
        let cluster = &mut *p.machine();
        let lock = cluster.hosts[node].guest_locks.entry(vmid).or_default();
        let has_to_wait = lock.keeps_migration_waiting && p.program() == MIGRATE;
        if p.time() >= lock.gives_way && !has_to_wait {
            lock.file = Flock::default();
        }
        if let Some(held) = lock.file.try_lock(p.pid) {
            lock.gives_way = NEVER;
            return Ok(held);
        }
    }
    Err("can't lock file - got timeout")
}

/// `qm start`.
pub fn start(caller: &Process, node: HostId, vmid: u32, starter: Starter) -> TaskResult {
    run_task(caller, node, (START, vmid), move |p| start_locked(p, node, vmid, starter))
}

fn start_locked(p: &Process, node: HostId, vmid: u32, starter: Starter) -> TaskResult {
    if p.machine().runs(vmid, node) {
        return Err("the guest is already running");
    }
    p.machine().hosts[node].has_guests = true;
    p.machine().note_start(node, vmid, p.time());
    if !tool::pre_start(p, node, vmid, starter) {
        return Err("hookscript error for pre-start");
    }
    launch(p, node, vmid).inspect_err(|_| {
        if let Some((_, failed_at)) = p.machine().hosts[node].last_starts.get_mut(&vmid) {
            failed_at.get_or_insert(p.time());
        }
    })
}

/// vzdump of a stopped guest. It stops its QEMU again, unless a person has resumed that.
pub fn back_up(caller: &Process, node: HostId, vmid: u32, is_resumed: bool) -> TaskResult {
    run_task(caller, node, (START, vmid), move |p| {
        if p.machine().guest(vmid).migration.holder().is_some() {
            return Err("VM is locked (migrate)");
        }
        let _lock = p.machine().guest_mut(vmid).backup.try_lock(p.pid);
        start_locked(p, node, vmid, Starter::Program)?;
        p.pause_between(5000, 20_000);
        if !is_resumed {
            clean_up(p, node, vmid);
        } else if p.machine().has_other_writer(node, vmid, p.time()) {
            p.excuse(excuses::RESUMED_BACKUP);
        }
        Ok(())
    })
}

/// HA tries twice, and then once on the other node.
pub fn start_by_ha(p: &Process, vmid: u32) {
    for number in 0..3 {
        let node = p.machine().guest(vmid).node;
        if p.machine().runs(vmid, node) || start(p, node, vmid, Starter::Program).is_ok() {
            return;
        }
        p.pause(seconds(10));
        if p.machine().is_calm || number == 1 && migrate(p, vmid, false).is_err() {
            return;
        }
    }
}

/// The part of a start after the hook.
fn launch(p: &Process, node: HostId, vmid: u32) -> TaskResult {
    p.machine().hosts[node].has_guests = true;
    let disks = p.machine().guest(vmid).disks.clone();
    let activated = disks.iter().try_for_each(|image| activate(p, node, *image));
    let started = activated.and_then(|()| start_qemu(p, node, vmid));
    for device in &mut p.machine().hosts[node].devices {
        device.activated_by.take_if(|task| *task == p.pid);
    }
    match started {
        Ok(()) => tool::post_start(p, node, vmid),
        Err(_) => deactivate(p, node, vmid),
    }
    started
}

/// Takes any device that is there. Otherwise it enables its features, if it can, and maps.
fn activate(p: &Process, node: HostId, image: ImageId) -> TaskResult {
    if !p.machine().scenario.images[image].by_kernel {
        return Ok(());
    }
    if p.machine().linked(node, image).is_none() {
        let missing = Features::PVE - p.machine().ceph.images[image].model.features;
        if !missing.is_empty() {
            let _ = p.open((node, image), Program::Script, NEVER).and_then(|handle| {
                let _ = p.acquire(handle, NEVER).and_then(|()| p.request(node, NEVER));
                let _ = p.machine().ceph.apply(image, Step::Enable(missing));
                p.close(handle, NEVER)
            });
        }
        let mapped = p.map((node, image), false, NEVER);
        mapped.map_err(|_| "can't map rbd volume: rbd: sysfs write failed")?;
    }
    let cluster = &mut *p.machine();
    let id = cluster.linked(node, image).map(|device| device.id);
    id.and_then(|id| cluster.device(node, id)).expect("it is mapped").activated_by = Some(p.pid);
    Ok(())
}

fn deactivate(p: &Process, node: HostId, vmid: u32) {
    let disks = p.machine().guest(vmid).disks.clone();
    let is_of_guest = |device: &&Device| disks.contains(&device.handle.image);
    let ids: Vec<u32> = p.machine().devices(node).filter(is_of_guest).map(|it| it.id).collect();
    for id in ids {
        if p.machine().devices(node).filter(is_of_guest).any(|device| device.id == id) {
            let _ = p.unmap(node, id, NEVER);
        }
    }
}

/// How long a guest may boot before its first write.
pub const LATEST_FIRST_WRITE_MS: u64 = 5000;

/// QEMU has 30 s to open its disks. It takes their locks with its first writes, after that.
fn start_qemu(task: &Process, node: HostId, vmid: u32) -> TaskResult {
    task.pause_between(100, 1500);
    let failure = task.machine().guest_mut(vmid).failures.pop();
    let (disks, until) = (task.machine().guest(vmid).disks.clone(), task.time() + seconds(30));
    task.machine().guest_mut(vmid).started_with[node].clone_from(&disks);
    // Some options are refused before any disk is opened.
    if failure == Some(BAD_OPTION) && task.machine().rng.bool() {
        return Err(BAD_OPTION);
    }
    let opener = task.spawn(("", 0), |p| p.pause_until(NEVER));
    let qemu = task.spawn_on(node, (QEMU, vmid), move |p| {
        let open = |image: &ImageId| open_disk(p, (node, *image), vmid, until);
        let handles: Result<Vec<Option<Handle>>, i32> = disks.iter().map(open).collect();
        p.kill(opener);
        let (Ok(handles), None) = (handles, failure) else { return };
        p.pause_between(500, LATEST_FIRST_WRITE_MS);
        for handle in handles.into_iter().flatten() {
            if p.machine().takes_lock(vmid, handle.image) {
                let _ = p.acquire(handle, NEVER);
            }
        }
        p.machine().note_running(vmid, p.time());
        p.pause_until(NEVER);
    });
    task.machine().guest_mut(vmid).qemu[node] = qemu;
    task.wait_for(opener, until);
    task.kill(opener);
    task.pause_between(50, 500);
    if task.machine().runs(vmid, node) { Ok(()) } else { Err(failure.unwrap_or(CANNOT_OPEN)) }
}

/// Returns the handle if QEMU has a client of its own for the disk.
fn open_disk(
    p: &Process,
    (node, image): (HostId, ImageId),
    vmid: u32,
    until: std::time::Duration,
) -> Result<Option<Handle>, i32> {
    if !p.machine().scenario.images[image].by_kernel {
        let handle = p.open((node, image), Program::Qemu(vmid), until)?;
        let cluster = &mut *p.machine();
        cluster.ceph.clients[handle.client].only_reads = cluster.only_reads(Some(vmid), image);
        return Ok(Some(handle));
    }
    let cluster = &mut *p.machine();
    let id = cluster.linked(node, image).map(|device| device.id);
    let device = id.and_then(|id| cluster.device(node, id)).ok_or(libc::ENOENT)?;
    device.holders.push((p.pid, Some(vmid)));
    Ok(None)
}

/// QEMU closes its disks, and exits.
fn end_qemu(p: &Process, node: HostId, vmid: u32) {
    let Some(qemu) = p.machine().guest(vmid).qemu[node] else { return };
    let _ = p.request(node, NEVER);
    let ceph = &mut p.machine().ceph;
    let all = ceph.watches.iter().map(|watch| watch.handle);
    let own: Vec<Handle> = all.filter(|it| ceph.clients[it.client].process == Some(qemu)).collect();
    own.into_iter().for_each(|handle| ceph.close(handle));
}

fn clean_up(p: &Process, node: HostId, vmid: u32) {
    end_qemu(p, node, vmid);
    let qemu = p.machine().guest(vmid).qemu[node];
    qemu.inspect(|qemu| p.sigkill(*qemu));
    deactivate(p, node, vmid);
    tool::post_stop(p, node, vmid);
}

/// `qm stop`, or the `qm cleanup` that follows when QEMU has died.
pub fn stop(caller: &Process, node: HostId, vmid: u32, is_cleanup: bool) -> TaskResult {
    let name = if is_cleanup { "qm cleanup" } else { "qm stop" };
    let result = caller.run_on(node, (name, vmid), move |p| {
        let _lock = lock_config(p, node, vmid)?;
        let runs = p.machine().runs(vmid, node);
        if runs != is_cleanup {
            trace!(p, "begins on {}", HOSTS[node]);
            clean_up(p, node, vmid);
        }
        Ok(())
    });
    result.unwrap_or(Err("the node is down"))
}

/// `qm set` gives the guest an image that no guest has. A running QEMU opens it at once if it is
/// `hot_plugged`. A while later, `attach --update` records the guest's clients.
pub fn add_disk(caller: &Process, vmid: u32, hot_plugged: bool) -> TaskResult {
    let node = caller.machine().guest(vmid).node;
    let image = caller.machine().ceph.images.len() - 1;
    run_task(caller, node, ("qm set", vmid), move |p| {
        p.request(node, NEVER).map_err(|_| "got timeout")?;
        if p.machine().naming(image).next().is_some() {
            return Err("another guest has the image");
        }
        p.machine().guest_mut(vmid).disks.push(image);
        let is_opened = hot_plugged && !p.machine().scenario.images[image].by_kernel;
        let qemu = p.machine().guest(vmid).qemu[node];
        if qemu.is_some() && is_opened {
            let client = p.connect(node, Program::Qemu(vmid));
            p.machine().ceph.clients[client].process = qemu;
            p.machine().ceph.open(client, image);
        }
        Ok(())
    })?;
    caller.pause_between(0, 10_000);
    run_task(caller, node, ("attach", vmid), move |p| {
        p.machine().runs(vmid, node).then_some(()).ok_or("the guest does not run")?;
        tool::post_start(p, node, vmid);
        Ok(())
    })
}

/// `qm migrate`. On the target of a live migration the hook only warns, so it is left out.
pub fn migrate(caller: &Process, vmid: u32, fails: bool) -> TaskResult {
    let source = caller.machine().guest(vmid).node;
    let target = 1 - source;
    run_task(caller, source, (MIGRATE, vmid), move |p| {
        let _lock = p.machine().guest_mut(vmid).migration.try_lock(p.pid);
        if p.machine().hosts[target].is_down || p.machine().runs(vmid, target) {
            return Err("the target cannot take the guest");
        }
        let is_live = p.machine().runs(vmid, source);
        if is_live {
            let started = p.run_on(target, (START, vmid), move |p| {
                lock_config(p, target, vmid).and_then(|_lock| launch(p, target, vmid))
            });
            started.unwrap_or(Err("the target is down"))?;
            p.pause_between(2000, 20_000);
            if fails || !p.machine().runs(vmid, target) {
                return stop(p, target, vmid, false).and(Err("the migration has failed"));
            }
        }
        p.machine().guest_mut(vmid).node = target;
        if is_live {
            p.machine().outcome.count("live migrations");
            clean_up(p, source, vmid);
        } else {
            deactivate(p, source, vmid);
        }
        Ok(())
    })
}
