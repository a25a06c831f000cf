//! The course of a history: trouble and people, then the calm, in which every guest has to start.

use super::ceph::{Handle, Program, WATCH_TIMEOUT};
use super::invariants::time_to_close;
use super::scenario::{Event, Fact, HostId, ImageId, OUTSIDER};
use super::{Process, pve, tool};
use crate::chance::{NEVER, seconds};
use crate::excuses;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::rbd::features::Features;
use std::collections::BTreeSet;
use std::time::Duration;

/// How many events may come from [`meddle`] in one history.
const MEDDLINGS: usize = 6;

pub fn play(p: &Process) {
    let meddlings = p.machine().meddlings.clone();
    for (at, event) in meddlings {
        spawn_event_at(p, at, event);
    }
    let events = p.machine().scenario.events.clone();
    for (pause, event) in events {
        p.pause(pause);
        spawn_event(p, event);
    }
    loop {
        let Some(event) = p.machine().under_way.first().copied() else { break };
        p.wait_for(event, NEVER);
    }
    p.machine().is_calm = true;
    // Tasks may outlive whoever asked for them.
    while p.machine().is_busy() {
        p.pause(seconds(5));
    }
    trace!(p, "--- The trouble is over.");
    p.machine().guests.iter_mut().for_each(|guest| guest.failures.clear());
    let vmids = p.machine().vmids();
    if p.machine().scenario.is_quiet {
        // The last QEMU may have to wait for a dead client before its first write.
        p.pause(WATCH_TIMEOUT * 2);
    } else {
        vmids.for_each(|vmid| start_in_calm(p, vmid));
    }
    p.machine().outcome.is_finished = true;
    let left = p.machine().processes.clone();
    left.into_keys().for_each(|pid| p.kill(pid));
}

fn spawn_event(p: &Process, event: Event) {
    spawn_event_at(p, p.time(), event);
}

fn spawn_event_at(p: &Process, at: Duration, event: Event) {
    let pid = p.spawn(("", 0), move |p| {
        p.pause_until(at);
        trace!(p, "--- {event:?}");
        happen(p, event);
        p.machine().under_way.remove(&p.pid);
    });
    p.machine().under_way.insert(pid);
}

/// Now and then has something happen just when a run begins a survey.
pub fn meddle(p: &Process, node: HostId, vmid: u32) {
    let event = {
        let cluster = &mut *p.machine();
        if cluster.meddlings.len() >= MEDDLINGS || !cluster.happens(cluster.scenario.meddles_one_in)
        {
            return;
        }
        cluster.scenario.draw_meddling(&mut cluster.rng, vmid, node)
    };
    p.machine().meddlings.push((p.time(), event));
    spawn_event(p, event);
}

/// Stops the guest and those that share a disk with it, and starts it on either node.
fn start_in_calm(p: &Process, vmid: u32) {
    let disks = p.machine().guest(vmid).disks.clone();
    let naming = |image: &ImageId| Vec::from_iter(p.machine().naming(*image));
    for other in disks.iter().flat_map(naming).collect::<BTreeSet<u32>>() {
        for node in [0, 1] {
            if p.machine().runs(other, node) {
                let _ = pve::stop(p, node, other, false);
            }
        }
        // Only a run on the other guest's node can unmap what a killed run has left there.
        let node = p.machine().guest(other).node;
        if other != vmid {
            tool::repair(p, node, other, false);
        }
    }
    if p.machine().rng.bool() {
        let _ = pve::migrate(p, vmid, false);
    }
    let node = p.machine().guest(vmid).node;
    let starter = if p.machine().rng.bool() { Starter::Person } else { Starter::Program };
    let (begun, is_clear) = (p.time(), !p.machine().has_silent_client(&disks, p.time()));
    // A killed run's device stays on its node if the guest moves, and forbids every change.
    let has_killed_runs_device = {
        let cluster = p.machine();
        let mut of_guest = cluster.devices(1 - node).filter(|it| disks.contains(&it.handle.image));
        of_guest.any(|device| cluster.killed_runs.contains(&device.made_by))
    };
    let started = pve::start(p, node, vmid, starter);
    let no_repairs = if !is_clear || p.time() >= begun + seconds(45) {
        Some(excuses::REPAIR_LEFT_OUT)
    } else if has_killed_runs_device {
        Some(excuses::DEVICE_OF_KILLED_RUN)
    } else {
        None
    };
    // QEMU may have to wait for a dead client before its first write.
    p.pause(WATCH_TIMEOUT * 2);
    p.check_start_in_calm(vmid, started, no_repairs);
}

fn happen(p: &Process, event: Event) {
    let home = |vmid| p.machine().guest(vmid).node;
    if let Event::Start(vmid) | Event::StartByHa(vmid) | Event::StartWithTries { vmid, .. } = event
        && p.machine().guest(vmid).qemu != [None; 2]
    {
        let _ = pve::stop(p, home(vmid), vmid, false);
    }
    let is_listed = p.machine().scenario.lists_outsider();
    match event {
        Event::Script { host: OUTSIDER, image, lasts, .. }
        | Event::Backup { host: OUTSIDER, image, lasts }
        | Event::QuietOwner { host: OUTSIDER, by_kernel: false, image, lasts, .. }
        | Event::Twin { image, lasts, .. }
            if is_listed =>
        {
            happen(p, Event::Reader { host: OUTSIDER, image, lasts })
        }
        Event::Reader { host, image, lasts } => {
            p.run_on(host, ("qemu-img", 0), move |p| {
                let handle = p.open((host, image), Program::Script, NEVER)?;
                p.machine().ceph.clients[handle.client].only_reads = true;
                p.pause(lasts);
                p.close(handle, NEVER)
            });
        }
        Event::BackUpStopped { vmid, is_resumed } => {
            happen(p, Event::Stop(vmid));
            let _ = pve::back_up(p, home(vmid), vmid, is_resumed);
        }
        Event::Failover { host, lasts, recovery } => power_cut(p, host, lasts, recovery, true),
        Event::StartBesideQuietNode { vmid, image, is_by_ha } => {
            happen(p, Event::Stop(vmid));
            let host = 1 - home(vmid);
            p.spawn_on(host, ("script", 0), move |p| {
                let _ = own_quietly(p, host, image, None, seconds(50));
            });
            p.pause_between(1000, 8000);
            match is_by_ha {
                true => pve::start_by_ha(p, vmid),
                false => drop(pve::start(p, home(vmid), vmid, Starter::Person)),
            }
        }
        Event::Start(vmid) => drop(pve::start(p, home(vmid), vmid, Starter::Person)),
        Event::StartByHa(vmid) => pve::start_by_ha(p, vmid),
        Event::StartWithTries { vmid, tries, failures } => {
            p.machine().guest_mut(vmid).failures = vec![pve::CANNOT_OPEN; failures as usize];
            tool::start(p, home(vmid), vmid, tries);
        }
        Event::FailingStart(vmid) => {
            p.machine().guest_mut(vmid).failures.push(pve::BAD_OPTION);
            happen(p, Event::Start(vmid));
        }
        Event::Repair(vmid, node) => tool::repair(p, node, vmid, false),
        Event::Stop(vmid) => drop(pve::stop(p, home(vmid), vmid, false)),
        Event::KillQemu(vmid) => {
            let node = home(vmid);
            let Some(qemu) = p.machine().guest(vmid).qemu[node] else { return };
            p.sigkill(qemu);
            let _ = pve::stop(p, node, vmid, true);
        }
        Event::StuckQemu { vmid, state, lasts } => {
            let node = home(vmid);
            let Some(qemu) = p.machine().guest_mut(vmid).qemu[node].take() else { return };
            p.machine().hosts[node].stuck.insert(qemu, state);
            p.machine().outcome.count("QEMUs that were stuck");
            p.pause(lasts);
            if p.machine().processes.contains_key(&qemu) {
                p.sigkill(qemu);
                let _ = pve::stop(p, node, vmid, true);
            }
        }
        Event::AddDisk { vmid, hot_plugged, used_by } => {
            if let Some((host, lasts)) = used_by {
                let image = p.machine().ceph.images.len() - 1;
                spawn_event(p, Event::Script { host, image, lasts, crashes: false });
            }
            if pve::add_disk(p, vmid, hot_plugged).is_ok() {
                p.machine().outcome.count("disks added later");
            }
        }
        Event::FailedStartRepeated { vmid, host, image, writes, lasts } => {
            happen(p, Event::FailingStart(vmid));
            match writes {
                true => spawn_event(p, Event::Script { host, image, lasts, crashes: false }),
                false => spawn_event(p, Event::Backup { host, image, lasts }),
            }
            p.pause_between(0, 20_000);
            happen(p, Event::Start(vmid));
        }
        Event::Backup { host, image, lasts } => {
            p.run_on(host, ("backup", 0), move |p| {
                let handle = p.open((host, image), Program::Script, NEVER)?;
                p.pause(lasts);
                p.close(handle, NEVER)
            });
        }
        Event::Migrate { vmid, fails } => drop(pve::migrate(p, vmid, fails)),
        Event::PowerCut { host, lasts, recovery } => power_cut(p, host, lasts, recovery, false),
        Event::Hitch { host, lasts } => hitch(p, host, lasts),
        Event::WatchesLost { image, for_good } => {
            let ceph = &mut p.machine().ceph;
            ceph.lapse(p.time(), |handle, _| handle.image == image);
            for watch in ceph.watches.iter_mut().filter(|watch| watch.handle.image == image) {
                let is_kernel_client = ceph.clients[watch.handle.client].program == Program::Kernel;
                watch.is_lost_for_good |= for_good && is_kernel_client;
            }
        }
        Event::Unreadable { host, fact, image, lasts } => {
            p.machine().hosts[host].unreadable.push((fact, image, p.time() + lasts));
            p.pause(lasts);
        }
        Event::Script { host, image, lasts, crashes } => {
            p.run_on(host, ("script", 0), move |p| {
                let handle = p.open((host, image), Program::Script, NEVER)?;
                p.acquire(handle, NEVER)?;
                p.pause(lasts);
                trace!(p, "{}", if crashes { "crashes" } else { "is done" });
                if crashes { Ok(()) } else { p.close(handle, NEVER) }
            });
        }
        Event::MapByHand { host, image, lasts, opens } => {
            p.run_on(host, ("person", 0), move |p| map_by_hand(p, (host, image), lasts, opens));
        }
        Event::QuietOwner { host, by_kernel, image, other, is_other_hidden, lasts } => {
            for node in [0, 1].into_iter().filter(|_| is_other_hidden && other.is_some()) {
                let fact = Fact::OtherImages;
                spawn_event(p, Event::Unreadable { host: node, fact, image: other, lasts });
            }
            if by_kernel {
                for image in other.into_iter().chain([image]) {
                    spawn_event(p, Event::MapByHand { host, image, lasts, opens: true });
                }
                p.pause_between(1000, 8000);
                happen(p, Event::WatchesLost { image, for_good: true });
            } else {
                p.run_on(host, ("script", 0), move |p| own_quietly(p, host, image, other, lasts));
            }
        }
        Event::Twin { of, difference, image, lasts } => {
            p.run_on(OUTSIDER, ("twin", 0), move |p| {
                let handle = p.open((OUTSIDER, image), Program::Script, NEVER)?;
                p.machine().record_twin(handle, of, difference, p.pid);
                p.machine().outcome.count("clients of a node's clone");
                p.acquire(handle, NEVER)?;
                p.pause(lasts);
                p.close(handle, NEVER)
            });
        }
        Event::RemoveLock(image) => {
            let owner = p.machine().ceph.images[image].owner;
            owner.inspect(|owner| p.fence(*owner));
        }
        Event::FenceKernel { host, lasts } => {
            let image = p.machine().ceph.images.len() - 1;
            spawn_event(p, Event::MapByHand { host, image, lasts, opens: true });
            p.pause_between(1000, 8000);
            happen(p, Event::RemoveLock(image));
        }
        Event::StartOnDeadDevice { vmid, image, is_fenced, age } => {
            happen(p, Event::Stop(vmid));
            let (host, lasts) = (home(vmid), seconds(150));
            spawn_event(p, Event::MapByHand { host, image, lasts, opens: false });
            let latency = p.machine().scenario.latency;
            p.pause(Duration::from_millis(2 * latency + 1));
            match is_fenced {
                true => spawn_event(p, Event::RemoveLock(image)),
                false => spawn_event(p, Event::WatchesLost { image, for_good: true }),
            }
            p.pause(age);
            happen(p, Event::Start(vmid));
        }
        Event::StartBesideHolder { vmid, image, is_old_qemu, lasts } => {
            happen(p, Event::Stop(vmid));
            p.run_on(home(vmid), ("holder", 0), move |p| {
                hold_during_start(p, vmid, image, is_old_qemu, lasts);
            });
        }
        Event::Peering => {
            p.machine().ceph.time_watches_anew(p.time());
            p.machine().note_peering();
        }
        Event::InvalidateObjectMap(image) => {
            let image = &mut p.machine().ceph.images[image].model;
            image.map_invalid = image.features.contains(Features::OBJECT_MAP);
        }
    }
    if let Event::WatchesLost { image, .. } = event {
        renew_watches(p, |handle, _| handle.image == image);
    }
}

/// Opens the image's device, has the guest started, and exits when the time is over.
fn hold_during_start(p: &Process, vmid: u32, image: ImageId, is_old_qemu: bool, lasts: Duration) {
    let node = p.machine().guest(vmid).node;
    let linked = p.machine().linked(node, image).map(|device| device.id);
    let Some(id) = linked.or_else(|| p.map((node, image), false, NEVER).ok()) else { return };
    let guest = if is_old_qemu { Some(vmid) } else { None };
    p.machine().device(node, id).expect("it is mapped").holders.push((p.pid, guest));
    if lasts <= time_to_close(is_old_qemu) {
        p.machine().hosts[node].passing_holder = Some(p.pid);
    }
    spawn_event(p, Event::Start(vmid));
    p.pause(lasts);
}

/// One librbd client has both images open, and watches only the `other`.
fn own_quietly(
    p: &Process,
    host: HostId,
    image: ImageId,
    other: Option<ImageId>,
    lasts: Duration,
) -> Result<(), i32> {
    let handle = p.open((host, image), Program::Script, NEVER)?;
    let other = other.map(|other| p.machine().ceph.open(handle.client, other));
    p.acquire(handle, NEVER)?;
    trace!(p, "loses its watch on disk-{image}");
    p.machine().ceph.lose_watch(handle, p.time());
    p.pause(lasts);
    other.inspect(|other| p.machine().ceph.close(*other));
    p.close(handle, NEVER)
}

fn hitch(p: &Process, host: HostId, lasts: Duration) {
    let until = p.machine().hosts[host].cut_until.max(p.time() + lasts);
    p.machine().hosts[host].cut_until = until;
    p.machine().ceph.lapse(p.time() + WATCH_TIMEOUT, |_, client| client.host == host);
    p.pause_until(until);
    trace!(p, "--- The hitch of host {host} is over.");
    renew_watches(p, |_, of| of == host);
}

/// Living clients that can reach Ceph have their watches back within 9 s, one after the other.
fn renew_watches(p: &Process, is_meant: impl Fn(Handle, HostId) -> bool) {
    let host = |handle: Handle| p.machine().ceph.clients[handle.client].host;
    let mut handles: Vec<Handle> = p.machine().ceph.watches.iter().map(|it| it.handle).collect();
    handles.retain(|handle| is_meant(*handle, host(*handle)));
    handles.retain(|handle| p.machine().ceph.is_open(*handle));
    for handle in &handles {
        p.pause_between(0, 9000 / handles.len() as u64);
        let host = host(*handle);
        if p.machine().hosts[host].cut_until <= p.time() {
            p.machine().ceph.renew(*handle, p.time());
        }
    }
}

/// The guests that ran start again: on the other node, or after the repair at boot.
fn power_cut(p: &Process, host: HostId, lasts: Duration, recovery: Duration, is_fenced: bool) {
    if p.machine().hosts[host].is_down {
        return;
    }
    let vmids = p.machine().vmids();
    let is_here = |vmid: &u32| p.machine().guest(*vmid).node == host;
    let mut ran: Vec<u32> =
        vmids.filter(is_here).filter(|it| p.machine().runs(*it, host)).collect();
    p.cut_power(host);
    let boot = p.spawn(("", 0), move |p| {
        p.pause(lasts);
        trace!(p, "--- Host {host} boots.");
        let host = &mut p.machine().hosts[host];
        (host.is_down, host.boot, host.booted_at) = (false, host.boot + 1, p.time());
    });
    if is_fenced {
        p.pause(recovery);
        // A person may have started a guest again on a node that is back.
        ran.retain(|vmid| is_here(vmid) && !p.machine().hosts[host].has_guests);
        for &vmid in &ran {
            p.machine().guest_mut(vmid).node = 1 - host;
            p.machine().guest_mut(vmid).recovered_at = Some(p.time());
        }
    } else if p.wait_for(boot, p.time() + recovery) {
        ran.iter().for_each(|vmid| tool::repair(p, host, *vmid, true));
    } else {
        ran.iter().for_each(|vmid| p.machine().guest_mut(*vmid).node = 1 - host);
    }
    ran.iter().for_each(|vmid| pve::start_by_ha(p, *vmid));
    if p.machine().hosts[host].is_down {
        p.pause(lasts);
    }
}

fn map_by_hand(p: &Process, (host, image): (HostId, ImageId), lasts: Duration, opens: bool) {
    let Ok(id) = p.map((host, image), false, NEVER) else { return };
    let is_own = || p.machine().device(host, id).is_some_and(|device| device.made_by == p.pid);
    p.pause_between(0, 3000);
    if opens && is_own() {
        trace!(p, "opens /dev/rbd{id}");
        p.machine().device(host, id).expect("it is there").holders.push((p.pid, None));
    }
    p.pause(lasts);
    if is_own() {
        p.machine().device(host, id).expect("it is there").holders.retain(|it| it.0 != p.pid);
        let _ = p.unmap(host, id, NEVER);
    }
}
