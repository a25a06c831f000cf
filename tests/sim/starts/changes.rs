//! How a run of the tool locks, changes and marks the simulated images, as `src/change` does the
//! real ones.

use super::ceph::{Handle, Program, TIMED_OUT};
use super::cluster::{Flock, Held};
use super::invariants::Work;
use super::scenario::{Fact, ImageId};
use super::survey::{date, image_of};
use super::tool::Tool;
use crate::chance::{NEVER, seconds};
use crate::model::Step;
use libc::{EIO, ETIMEDOUT};
use rbd_preflight::base::reading::errno_text;
use rbd_preflight::change::break_stale_lock::verdict;
use rbd_preflight::change::carry_out::took_effect_despite_error;
use rbd_preflight::change::own_maps::MapRecord;
use rbd_preflight::facts::ceph::image_meta::{ImageMetaKey, ImageRecords, Rebuild};
use rbd_preflight::facts::krbd::Mapping;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::flow::world::ChangeBatch;
use rbd_preflight::plan::change_source::allow_now;
use rbd_preflight::plan::guest_clients::before_unmap;
use rbd_preflight::plan::image_meta::{features_off, settled_by};
use rbd_preflight::rbd::action::{Action, ActionReport, ActionResult, Change};
use rbd_preflight::rbd::features::Features;
use rbd_preflight::rbd::lock::{Locker, Watcher};
use std::time::Duration;

/// How many objects a rebuild reads in a second.
const REBUILD_RATE: u64 = 1000;

/// Why a change was not made.
type Refusal = ActionResult;

fn failed(errno: i32) -> Refusal {
    match errno {
        TIMED_OUT => ActionResult::Failed { errno: None, message: "timed out".to_owned() },
        _ => ActionResult::Failed { errno: Some(errno), message: errno_text(errno) },
    }
}

impl Tool<'_> {
    /// `carry_out::lock_batch`. A start does not wait for a rebuild.
    pub fn lock_batch(&self, actions: &[Action], patience: Duration) -> Result<Vec<Held>, Refusal> {
        let (p, mut locks) = (self.p, Vec::new());
        let until = p.time() + patience;
        let mut actions: Vec<_> =
            actions.iter().map(|it| (image_of(&it.target.spec), it)).collect();
        actions.sort_by_key(|(image, _)| *image);
        actions.dedup_by_key(|(image, _)| *image);
        for &(image, action) in &actions {
            loop {
                if let Some(held) = self.try_lock_image(image, action.may_take_long()) {
                    break locks.push(held);
                }
                let is_beside_rebuild = self.policy.trigger.starts()
                    && p.machine().hosts[self.node].run_locks[&image].is_for_rebuild;
                if is_beside_rebuild && action.is_map() {
                    break;
                }
                if is_beside_rebuild || p.time() >= until {
                    return Err(ActionResult::Busy { why: "another run is at the image".into() });
                }
                p.pause(Duration::from_millis(200));
            }
        }
        if !self.is_called_by_pve() {
            locks.push(self.lock_guest(self.vmid, actions[0].1.may_take_long())?);
        }
        p.machine().note_locks(p.pid, p.time());
        Ok(locks)
    }

    pub fn try_lock_image(&self, image: ImageId, is_for_rebuild: bool) -> Option<Held> {
        let cluster = &mut *self.p.machine();
        let lock = cluster.hosts[self.node].run_locks.entry(image).or_default();
        let held = lock.file.try_lock(self.p.pid)?;
        (lock.is_for_rebuild, lock.is_changing) = (is_for_rebuild, false);
        Some(held)
    }

    /// `GuestLock::take`. A task that waits gets the lock after 7 s, or at once beside long work.
    fn lock_guest(&self, vmid: u32, is_long: bool) -> Result<Held, Refusal> {
        let cluster = &mut *self.p.machine();
        let lock = cluster.hosts[self.node].guest_locks.entry(vmid).or_default();
        let busy =
            || ActionResult::Busy { why: format!("another task is working on guest {vmid}") };
        let held = lock.file.try_lock(self.p.pid).ok_or_else(busy)?;
        lock.gives_way = self.p.time() + seconds(if is_long { 0 } else { 7 });
        lock.keeps_migration_waiting = !is_long;
        Ok(held)
    }

    /// `Executor::make_all`. The changes come one after the other, but share their time limit.
    pub fn make_all(&self, batch: &ChangeBatch<'_>, survey: &Survey) -> Vec<ActionReport> {
        let (wanted, until) = (batch.source.wanted(survey), self.p.time() + batch.time.limit);
        let make = |action: &Action| {
            let begun = self.p.time();
            let allowed = allow_now(batch.source, &wanted, survey, action);
            let made = allowed.map_err(|why| ActionResult::withheld(why.to_string()));
            let made = made.and_then(|()| self.make(action, batch, survey, until));
            let duration_ms = (self.p.time() - begun).as_millis() as u64;
            let result = made.err().unwrap_or(ActionResult::Done { duration_ms });
            ActionReport::new(action.clone(), result)
        };
        batch.actions.iter().map(make).collect()
    }

    /// `Executor::change_image`.
    fn make(
        &self,
        action: &Action,
        batch: &ChangeBatch<'_>,
        survey: &Survey,
        until: Duration,
    ) -> Result<(), Refusal> {
        let image = image_of(&action.target.spec);
        if let Some(lock) = self.p.machine().hosts[self.node].run_locks.get_mut(&image) {
            lock.is_changing |= lock.file.holder() == Some(self.p.pid);
        }
        if let Some(back) = batch.puts_back {
            let off = features_off(survey, &batch.run, action, back);
            self.write_record(image, |records| records.features = off)?;
        }
        let rbd =
            |step| self.may_fail(|| self.with_image(image, until, |it| self.rbd(it, step, until)));
        let made = match &action.change {
            Change::Unmap { device } => self.unmap(*device, image, survey, until),
            Change::Map { noshare, .. } => self.map(action, *noshare, (batch, survey), until),
            Change::BreakLock { owner, readers } => self.with_image(image, until, |it| {
                self.break_lock(it, (owner, readers), survey, until)
            }),
            Change::DisableFeatures { features } => rbd(Step::Disable(*features)),
            Change::EnableFeatures { features } => rbd(Step::Enable(*features)),
            Change::InvalidateObjectMap { .. } => self.may_fail(|| {
                self.p.request(self.node, until).map_err(failed)?;
                self.p.machine().ceph.images[image].model.map_invalid = true;
                Ok(())
            }),
            Change::RebuildObjectMap { .. } => rbd(Step::Rebuild(None)),
            Change::AddNoshare { .. } | Change::RestoreMapOptions { .. } => {
                unreachable!("the hook comes in time for every disk here")
            }
        };
        let recheck = || self.read_all(batch.only_image(), batch.recheck);
        if made.as_ref().is_err_and(|result| !took_effect_despite_error(action, result, recheck)) {
            return made;
        }
        if let Some(key) = settled_by(survey, &self.policy, std::slice::from_ref(action)) {
            self.remove_record(image, key);
        }
        Ok(())
    }

    /// Runs a command that fails now and then, before or after its work.
    fn may_fail(&self, command: impl FnOnce() -> Result<(), Refusal>) -> Result<(), Refusal> {
        let odds = self.p.machine().scenario.failures_one_in;
        if !self.p.machine().happens(odds) {
            return command();
        }
        let kind = self.p.machine().rng.u32(0..3);
        if kind == 0 {
            command()?;
        }
        Err(failed(if kind == 1 { EIO } else { ETIMEDOUT }))
    }

    /// Works on an image with a new client. If the time is over, that is killed.
    fn with_image(
        &self,
        image: ImageId,
        until: Duration,
        work: impl FnOnce(Handle) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let handle = self.p.open((self.node, image), Program::Tool, until).map_err(failed)?;
        let result = work(handle);
        let closed = self.p.close(handle, until).map_err(failed);
        self.p.machine().ceph.kill(self.p.time(), |id, _| id == handle.client);
        result.and(closed)
    }

    /// `rbd feature enable`, `rbd feature disable` or `rbd object-map rebuild`.
    fn rbd(&self, handle: Handle, step: Step, until: Duration) -> Result<(), Refusal> {
        let (p, image) = (self.p, handle.image);
        p.acquire(handle, until).map_err(failed)?;
        p.check_change(image, Work::Repair);
        if step == Step::Rebuild(None) {
            let takes = seconds(p.machine().scenario.images[image].objects) / REBUILD_RATE as u32;
            let (end, own) = (until.min(p.time() + takes), p.machine().watcher(handle));
            let (id, node) = (image.to_string(), self.name().to_owned());
            let write_record =
                Rebuild { image: id, node, client: own.client, address: own.address };
            // Without the mark, others take the rebuild for any client.
            let _ = self.write_record(image, |records| records.rebuild = Some(write_record));
            p.pause_until(end);
        }
        p.request(self.node, until).map_err(failed)?;
        p.machine().ceph.apply(image, step).map_err(failed)?;
        if matches!(step, Step::Disable(features) if features.contains(Features::EXCLUSIVE_LOCK)) {
            p.machine().ceph.images[image].features_off_by = Some(p.pid);
            p.machine().outcome.count("times that exclusive-lock was turned off");
        }
        trace!(p, "has changed disk-{image}: {}", p.machine().ceph.images[image].model.features);
        if step == Step::Rebuild(None) {
            self.remove_record(image, ImageMetaKey::Rebuild);
            return Ok(());
        }
        // `rbd` tells the watchers last, and waits in vain for one that is silent.
        let is_silent = |it: Handle| p.machine().ceph.lapses_at(it) != NEVER;
        let watchers: Vec<Handle> = p.machine().ceph.watchers(image, p.time()).collect();
        if watchers.into_iter().any(is_silent) {
            p.pause_until(until.min(p.time() + seconds(10)));
            return Err(failed(ETIMEDOUT));
        }
        Ok(())
    }

    /// `break_lock::break_stale_lock`.
    fn break_lock(
        &self,
        handle: Handle,
        (expected, readers): (&Locker, &[Watcher]),
        survey: &Survey,
        until: Duration,
    ) -> Result<(), Refusal> {
        let (p, image) = (self.p, handle.image);
        let lost = survey.disks.iter().find_map(|disk| disk.facts()?.lost_client.as_ref());
        let lost = lost.filter(|lost| lost.owns(expected));
        let cluster = p.machine();
        let watchers = cluster.ceph.watchers(image, p.time()).map(|it| cluster.watcher(it));
        let (of_lost, others): (Vec<_>, Vec<_>) =
            watchers.partition(|it| lost.is_some_and(|lost| lost.is(it.client, &it.address)));
        let (features, owner) =
            (cluster.ceph.images[image].model.features, cluster.ceph.images[image].owner);
        verdict(features, cluster.lock(image), others, expected, readers, handle.client as u64)
            .map_err(|refusal| ActionResult::withheld(refusal.to_string()))?;
        drop(cluster);
        if lost.is_some_and(|lost| lost.qemu.is_some()) {
            p.machine().outcome.count("locks of a killed QEMU broken at once");
        }
        if survey.node.client_evidence.is_start_by_ha && lost.is_none() {
            p.machine().outcome.count("starts by HA that have fenced a silent owner");
        }
        if !readers.is_empty() {
            p.machine().outcome.count("locks broken beside a reader");
        }
        p.check_change(image, Work::BreakLock);
        match owner.filter(|_| !of_lost.is_empty()) {
            Some(owner) => p.fence(owner),
            None => p.acquire(handle, until).map_err(failed)?,
        }
        Ok(())
    }

    fn map(
        &self,
        action: &Action,
        noshare: bool,
        (batch, survey): (&ChangeBatch<'_>, &Survey),
        until: Duration,
    ) -> Result<(), Refusal> {
        let (p, image) = (self.p, image_of(&action.target.spec));
        let starts = self.policy.trigger.starts();
        if starts {
            let (begun, mappings) = (date(p.time()), self.mappings()?);
            let next = MapRecord::new(&batch.run, &survey.guest, &action.target, begun, &mappings);
            let records = &mut p.machine().hosts[self.node].map_records;
            let (lock, record) = records.entry(image).or_insert((Flock::default(), next.clone()));
            if self.own_maps.borrow().contains_key(&image) {
                record.try_again(next);
            } else {
                let held =
                    lock.try_lock(p.pid).ok_or(ActionResult::withheld("its record is locked"))?;
                self.own_maps.borrow_mut().insert(image, held);
                *record = next;
            }
        }
        p.machine().maps_in_doubt.insert((self.node, image));
        let mapped = self.may_fail(|| match p.map((self.node, image), noshare, until) {
            Err(TIMED_OUT) if batch.time.cut => Err(ActionResult::withheld("no time was left")),
            mapped => mapped.map(drop).map_err(failed),
        });
        p.step();
        if matches!(mapped, Ok(()) | Err(ActionResult::Failed { errno: Some(_), .. })) {
            p.machine().maps_in_doubt.remove(&(self.node, image));
        }
        if let Some((_, record)) = p.machine().hosts[self.node].map_records.get_mut(&image)
            && starts
        {
            record.end(&mapped.clone().err().unwrap_or(ActionResult::done()), date(p.time()));
        }
        mapped
    }

    /// `marks::note_before_unmap` and `run_rbd::unmap`.
    fn unmap(
        &self,
        id: u32,
        image: ImageId,
        survey: &Survey,
        until: Duration,
    ) -> Result<(), Refusal> {
        let users = survey.node.mapping_users.get(&id);
        let stopped = users.into_iter().flat_map(|users| users.locked.keys());
        let _locks: Vec<Held> =
            stopped.map(|vmid| self.lock_guest(*vmid, false)).collect::<Result<_, _>>()?;
        let boot = self.p.machine().this_boot(self.node);
        if let Some(client) = before_unmap(survey, id, &boot) {
            self.write_record(image, |records| records.client = Some(client))?;
        }
        if !self.mappings()?.iter().any(|it| it.id == id && image_of(&it.spec()) == image) {
            return Err(ActionResult::withheld("the device is no longer that image"));
        }
        self.p.unmap(self.node, id, until).map_err(failed)
    }

    fn mappings(&self) -> Result<Vec<Mapping>, Refusal> {
        let cluster = &mut *self.p.machine();
        if !self.can_read(cluster, Fact::Mappings, None) {
            cluster.note_failure(self.p.pid);
            return Err(ActionResult::withheld("cannot read the mappings"));
        }
        Ok(cluster.devices(self.node).map(|device| cluster.mapping(device)).collect())
    }

    pub fn write_record(
        &self,
        image: ImageId,
        write: impl FnOnce(&mut ImageRecords),
    ) -> Result<(), Refusal> {
        if self.p.request(self.node, self.p.time() + seconds(5)).is_err() {
            self.p.machine().note_failure(self.p.pid);
            return Err(ActionResult::withheld("cannot mark the image"));
        }
        let image = &mut self.p.machine().ceph.images[image];
        write(&mut image.records);
        image.modified += 1;
        Ok(())
    }

    /// If that fails, a later run does it.
    pub fn remove_record(&self, image: ImageId, key: ImageMetaKey) {
        trace!(self.p, "removes the mark {} of disk-{image}", key.name());
        let _ = self.write_record(image, |records| match key {
            ImageMetaKey::Features => records.features = None,
            ImageMetaKey::Rebuild => records.rebuild = None,
            ImageMetaKey::Client => records.client = None,
            ImageMetaKey::Readers => records.readers.clear(),
            ImageMetaKey::MapOptions => records.map_options = None,
        });
    }

    /// `own_maps::clear_left`.
    pub fn clear_left(&self) {
        let images: Vec<ImageId> =
            self.p.machine().hosts[self.node].map_records.keys().copied().collect();
        for image in images {
            let mut cluster = self.p.machine();
            let record = cluster.hosts[self.node].map_records.get_mut(&image);
            let record = record.and_then(|(lock, it)| Some((lock.try_lock(self.p.pid)?, it.vmid)));
            let Some((held, vmid)) = record else { continue };
            let is_kept_active = cluster.guest(vmid).migration.holder().is_some();
            drop(cluster);
            if vmid == self.vmid && self.policy.trigger.starts() {
                self.own_maps.borrow_mut().insert(image, held);
            } else if !is_kept_active {
                self.let_go_of(image, false);
            }
        }
    }

    /// `own_maps::unmap_all`.
    pub fn let_go(&self) {
        for (image, _held) in self.own_maps.take() {
            self.let_go_of(image, self.is_called_by_pve());
        }
    }

    fn let_go_of(&self, image: ImageId, is_called_by_pve: bool) {
        let p = self.p;
        let record = p.machine().hosts[self.node].map_records[&image].1.clone();
        let lock = (!is_called_by_pve).then(|| self.lock_guest(record.vmid, false)).transpose();
        let (Ok(_lock), Ok(mut own)) = (lock, self.mappings()) else {
            return p.machine().note_failure(p.pid);
        };
        own.retain(|mapping| record.is_of(mapping));
        let unmap = |mapping: &Mapping| {
            let unmapped = p.unmap(self.node, mapping.id, p.time() + seconds(30));
            unmapped.inspect_err(|_| p.machine().note_failure(p.pid)).is_ok()
        };
        let runs = p.machine().runs(record.vmid, self.node);
        let may_come = own.is_empty() && record.may_be_under_way(date(p.time()));
        if runs || !may_come && own.iter().all(unmap) {
            p.machine().hosts[self.node].map_records.remove(&image);
        }
    }
}
