//! Executes changes to images and devices. Each is locked against other runs, validated against a
//! fresh survey, and journaled before and after.

use crate::base::reading::error_text;
use crate::change::break_stale_lock::{NotBroken, break_stale_lock};
use crate::change::guest_lock::{GuestLock, WorkLength};
use crate::change::image_meta::{self, RebuildRecord};
use crate::change::invalidate_map::UnusedImage;
use crate::change::map_options::write_map_options;
use crate::change::own_maps;
use crate::change::permitted::RbdRunner;
use crate::change::run_rbd::{LockedGuests, failed, run_rbd, unmap};
use crate::change::session::{GuestSession, intent};
use crate::facts::krbd::messages::{self, LogSubject};
use crate::facts::run_id::LockHolder;
use crate::facts::survey::Survey;
use crate::flow::world::ChangeBatch;
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::run_lock::{self, Busy, LockName, RunLock};
use crate::journal::{Intent, Journal};
use crate::plan::change_source::allow_now;
use crate::plan::urgency::is_owed;
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::findings::Advice;
use crate::read::krbd::kmsg::{self, LogLine};
use crate::sys::parallel::for_each;
use crate::sys::shutdown::{self, ShutdownGuard};
use anyhow::{Error, Result};
use nix::errno::Errno;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long to wait for a run that holds an image's lock only to test it.
const LOCK_PROBE_WAIT: Duration = Duration::from_millis(100);
const STORAGE_GONE: &str = "its storage is no longer in storage.cfg";

/// Makes the changes of one batch.
pub struct Executor<'a> {
    pub session: &'a GuestSession,
    pub batch: &'a ChangeBatch<'a>,
    /// Taken under the batch's locks.
    pub survey: &'a Survey,
    pub runner: RbdRunner<'a>,
}

/// The locks held while a batch runs. The fields are dropped in this order.
pub struct BatchLocks {
    _guest: Option<GuestLock>,
    images: LockedImages,
    _signals: ShutdownGuard,
}

/// What the changes of a batch share.
struct BatchState {
    /// The changes that the source still asks for, given the fresh survey.
    wanted: Vec<Action>,
    /// Other guests whose configs refer to the images.
    locked_guests: LockedGuests,
    locks: BatchLocks,
    /// Whether a librbd call on an image has timed out and is still running.
    is_librbd_still_at_work: AtomicBool,
    began: Instant,
    /// The image whose object maps are flagged, from the first flag on.
    flagged_image: OnceLock<Arc<UnusedImage>>,
}

/// The locks of a batch's images.
struct LockedImages {
    locks: Vec<RunLock>,
    /// The maps that proceed without the lock, because another run holds it for a rebuild.
    beside_rebuild: Vec<Action>,
}

impl ChangeGuard<Action> for LockedImages {
    fn covers(&self, action: &Action) -> bool {
        run_lock::has_image(&self.locks, action.target.identity())
            || self.beside_rebuild.contains(action)
    }
}

/// Locks a batch's images against other runs, waiting up to `patience`, and its guest against
/// Proxmox VE tasks. If Proxmox VE called this run, the calling task already holds the guest's
/// lock.
pub fn lock_batch(
    session: &GuestSession,
    actions: &[Action],
    patience: Duration,
) -> Result<BatchLocks, ActionResult> {
    shutdown::on_signal(own_maps::end);
    let _signals = shutdown::delay_shutdown();
    let images = match lock_images(session, actions, patience) {
        Ok(images) => images,
        Err(error) if error.is::<Busy>() => {
            return Err(ActionResult::Busy { why: error_text(&error) });
        }
        Err(error) => return Err(ActionResult::withheld(error_text(&error))),
    };
    // Writing map options is in no task's way, and `pct stop` may still hold the guest's lock.
    if session.is_called_by_pve() || actions.iter().all(Action::is_of_map_options) {
        return Ok(BatchLocks { _guest: None, images, _signals });
    }
    let is_long = actions.iter().any(Action::may_take_long);
    let work = if is_long { WorkLength::Long } else { WorkLength::Short };
    let guest_lock = GuestLock::take(&session.root, session.guest.vmid, work)?;
    Ok(BatchLocks { _guest: Some(guest_lock), images, _signals })
}

/// A start does not wait for an object map rebuild. Maps proceed during the rebuild, since librbd
/// hands over the exclusive lock, and any other change is skipped.
fn lock_images(
    session: &GuestSession,
    actions: &[Action],
    mut patience: Duration,
) -> Result<LockedImages> {
    let root = &session.root;
    let starts = session.policy.trigger.starts();
    let holder = LockHolder { pid: std::process::id(), vmid: Some(session.guest.vmid) };
    let mut beside_rebuild = Vec::new();
    let mut names = Vec::new();
    for action in actions {
        let meets_rebuild =
            starts && run_lock::rebuilding(root, action.target.identity()).is_some();
        if meets_rebuild && action.is_map() {
            beside_rebuild.push(action.clone());
            continue;
        }
        if meets_rebuild {
            patience = LOCK_PROBE_WAIT;
        }
        names.extend(lock_names(action));
    }
    let locks = RunLock::acquire_all(root, names, holder, patience)?;
    Ok(LockedImages { locks, beside_rebuild })
}

impl Executor<'_> {
    /// Makes the changes that the survey allows. `progress` gets the percentage of a rebuild.
    pub fn make_all(
        &self,
        locks: BatchLocks,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Vec<ActionReport> {
        let root = &self.session.root;
        let batch = self.batch.actions;
        let state = BatchState {
            wanted: self.batch.source.wanted(self.survey),
            locked_guests: LockedGuests::take(root, self.survey, batch),
            locks,
            is_librbd_still_at_work: AtomicBool::new(false),
            began: Instant::now(),
            flagged_image: OnceLock::new(),
        };
        let is_for_kernel = batch.iter().any(Action::is_map_or_unmap);
        let kernel_log = if is_for_kernel { kmsg::mark(root).ok() } else { None };
        let mut reports = if self.batch.sets_flags() {
            self.make_in_order(&state, progress)
        } else {
            self.make_in_parallel(batch, &state, progress)
        };
        if self.batch.only_image().is_some() {
            let made = reports.iter().take_while(|report| report.done()).count();
            image_meta::remove_settled_record(self.session, self.survey, &batch[..made]);
        }
        if state.is_librbd_still_at_work.into_inner() {
            // Hold the locks until the process exits, which also ends the librbd call.
            std::mem::forget(state.locks.images);
        }
        if let Some(mut kernel_log) = kernel_log {
            let mapped = self.survey.mappings().map(|mapping| mapping.id).collect();
            attribute(&kernel_log.since().unwrap_or_default(), &mapped, &mut reports);
        }
        reports
    }

    fn make_in_parallel(
        &self,
        actions: &[Action],
        state: &BatchState,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Vec<ActionReport> {
        let results =
            for_each(actions, usize::MAX, |action| self.change_if_allowed(action, state, progress));
        let mut reports = Vec::new();
        for (action, result) in actions.iter().zip(results) {
            let result = match result {
                Ok(result) => result,
                Err(_panic) => ActionResult::withheld("rbd-preflight itself failed; see stderr"),
            };
            reports.push(ActionReport::new(action.clone(), result));
        }
        reports
    }

    /// Makes the batch's changes one after another, within its time limit. The reports end with the
    /// first change that was not made.
    fn make_in_order(
        &self,
        state: &BatchState,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Vec<ActionReport> {
        let mut reports = Vec::new();
        for action in self.batch.actions {
            if self.time_left(state).is_zero() || shutdown::has_begun() {
                let no_time = ActionResult::withheld(Advice::RepairMakesIt.text());
                reports.push(ActionReport::new(action.clone(), no_time));
            } else {
                reports.extend(self.make_in_parallel(slice::from_ref(action), state, progress));
            }
            if !reports.last().is_some_and(ActionReport::done) {
                break;
            }
        }
        reports
    }

    fn time_left(&self, state: &BatchState) -> Duration {
        self.batch.time.limit.saturating_sub(state.began.elapsed())
    }

    /// Makes one change if the fresh survey allows it, and journals it before and after.
    fn change_if_allowed(
        &self,
        action: &Action,
        state: &BatchState,
        progress: &(dyn Fn(u64) + Sync),
    ) -> ActionResult {
        let request = Request {
            journal: &Journal::open(&self.session.root),
            run: &self.batch.run,
            lock: &state.locks.images,
            change: action.clone(),
            intent: self.intent(self.survey, action),
            is_owed: is_owed(self.survey, action),
        };
        let result = request.make(
            |action| self.judge(action, state),
            |permit| self.change_image(permit, state, progress),
        );
        let vmid = self.session.guest.vmid;
        let line = result.of(&action.describe());
        log::info!("guest {vmid}: {line} [{}]", action.command_line());
        result
    }

    /// Checks that the fresh survey still calls for the change.
    ///
    /// # Errors
    /// Returns the reason if it does not.
    fn judge(&self, action: &Action, state: &BatchState) -> Result<()> {
        allow_now(self.batch.source, &state.wanted, self.survey, action).map_err(Error::msg)?;
        if action.is_map() && self.session.policy.trigger.starts() {
            // If no start follows, the record says what to unmap.
            own_maps::record(self.session, &self.batch.run, action)?;
        }
        Ok(())
    }

    fn change_image(
        &self,
        permit: Permit<Action>,
        state: &BatchState,
        progress: &(dyn Fn(u64) + Sync),
    ) -> ActionResult {
        let root = &self.session.root;
        let survey = self.survey;
        let action = permit.change().clone();
        run_lock::begin_change(&state.locks.images.locks, action.target.identity());
        if let Some(features_to_restore) = self.batch.puts_back {
            // Without this image metadata, other nodes would not know which features to restore.
            if let Err(failure) = image_meta::record_features_off(
                survey,
                &self.batch.run,
                &action,
                features_to_restore,
            ) {
                return ActionResult::withheld(failure.to_string());
            }
        }
        let result = match &action.change {
            Change::InvalidateObjectMap { .. } => self.invalidate_map(permit, state),
            Change::BreakLock { .. } => self.break_lock(permit, state),
            Change::AddNoshare { .. } | Change::RestoreMapOptions { .. } => {
                self.change_map_options(permit)
            }
            Change::Unmap { device } => {
                match image_meta::record_before_unmap(root, survey, &action) {
                    Ok(()) => unmap(root, &state.locked_guests, survey, &action, *device, || {
                        run_rbd(&permit, self.runner, root, self.batch.time, progress)
                    }),
                    Err(failure) => ActionResult::withheld(failure.to_string()),
                }
            }
            Change::RebuildObjectMap { .. } => {
                let _record = RebuildRecord::begin(survey, &action);
                run_rbd(&permit, self.runner, root, self.batch.time, progress)
            }
            _ => run_rbd(&permit, self.runner, root, self.batch.time, progress),
        };
        if action.is_map() {
            own_maps::record_end(&action, &result);
        }
        let is_done = matches!(result, ActionResult::Done { .. });
        let recheck = || self.session.survey_until(self.batch.only_image(), self.batch.recheck);
        if !is_done && !took_effect_despite_error(&action, &result, recheck) {
            return result;
        }
        ActionResult::done()
    }

    fn change_map_options(&self, permit: Permit<Action>) -> ActionResult {
        let Some(storage) = self.survey.storages.get(&permit.change().target.storage) else {
            return ActionResult::withheld(STORAGE_GONE);
        };
        let limit = self.batch.time.limit.min(self.batch.recheck.connect_timeout);
        match write_map_options(permit, &storage.connection, limit) {
            Ok(()) => ActionResult::done(),
            Err(failure) => failed(&failure),
        }
    }

    fn invalidate_map(&self, permit: Permit<Action>, state: &BatchState) -> ActionResult {
        let target = &permit.change().target;
        let storage = self.survey.storages.get(&target.storage);
        let facts = self.survey.image(target.identity());
        let (Some(storage), Some(facts)) = (storage, facts) else {
            return ActionResult::withheld(STORAGE_GONE);
        };
        let image = state
            .flagged_image
            .get_or_init(|| Arc::new(UnusedImage::new(facts, &storage.connection)));
        match image.invalidate_map(permit, self.time_left(state)) {
            Ok(()) => ActionResult::done(),
            Err(failure) => failed(&failure),
        }
    }

    /// Breaks the lock that a dead client has left on an image.
    fn break_lock(&self, permit: Permit<Action>, state: &BatchState) -> ActionResult {
        let survey = self.survey;
        let target = &permit.change().target;
        let Some(storage) = survey.storages.get(&target.storage) else {
            return ActionResult::withheld(STORAGE_GONE);
        };
        let facts = survey.image(target.identity());
        let lost = facts.and_then(|facts| facts.lost_client.clone());
        let broken = break_stale_lock(permit, &storage.connection, lost, self.batch.time.limit);
        let Err(not_broken) = broken else { return ActionResult::done() };
        if matches!(not_broken, NotBroken::TimedOut(_)) {
            state.is_librbd_still_at_work.store(true, Ordering::Relaxed);
        }
        match not_broken {
            NotBroken::MayNotBlocklist(failure)
            | NotBroken::HeldExternally(failure)
            | NotBroken::BlocklistExpiry(failure)
            | NotBroken::Failed(failure)
            | NotBroken::TimedOut(failure) => failed(&failure),
            // The tool itself refused, and nothing was tried.
            refusal => ActionResult::withheld(refusal.to_string()),
        }
    }

    fn intent(&self, survey: &Survey, action: &Action) -> Intent {
        let facts = survey.image(action.target.identity());
        let before = match facts {
            Some(facts) => {
                json!({ "features": facts.features, "flags": facts.flags, "lock": facts.lock })
            }
            None => Value::Null,
        };
        Intent {
            image: Some(action.target.spec.to_string()),
            before,
            undoes: self.batch.source.undoes().cloned(),
            puts_back: self.batch.puts_back,
            ..intent(&survey.guest, json!(action), action.command_line())
        }
    }
}

/// Returns the run locks that a change needs: one for its image, and another for a rebuild.
fn lock_names(action: &Action) -> Vec<LockName> {
    let image = action.target.identity();
    let mut names = Vec::from_iter(LockName::image(image));
    if action.may_take_long() {
        names.push(LockName::rebuild(image));
    }
    names
}

/// Whether a change took effect although its command failed.
pub fn took_effect_despite_error(
    action: &Action,
    result: &ActionResult,
    recheck: impl FnOnce() -> Result<Survey>,
) -> bool {
    if !in_doubt(action, result) {
        return false;
    }
    let Ok(survey) = recheck() else { return false };
    let Some(facts) = survey.image(action.target.identity()) else { return false };
    match &action.change {
        Change::DisableFeatures { features } => !facts.features.intersects(*features),
        Change::EnableFeatures { features } => facts.features.contains(*features),
        Change::BreakLock { owner, .. } => {
            facts.lock.known().is_some_and(|lock| !lock.lockers.contains(owner))
        }
        _ => false,
    }
}

/// Whether a change may have been made although it failed.
///
/// `rbd` writes features first and notifies the image's watchers last. A watcher that died less
/// than 30 s ago does not answer, and `rbd` fails with 110 (ETIMEDOUT). After 22 (EINVAL) nothing
/// was changed. A lock is in doubt only after a timeout.
fn in_doubt(action: &Action, result: &ActionResult) -> bool {
    let ActionResult::Failed { errno, .. } = result else { return false };
    match action.change {
        Change::DisableFeatures { .. } | Change::EnableFeatures { .. } => {
            *errno != Some(Errno::EINVAL as i32)
        }
        Change::BreakLock { .. } => *errno == Some(Errno::ETIMEDOUT as i32),
        _ => false,
    }
}

/// Attaches the new kernel log lines to each failed map or unmap, except lines about other images
/// or previously mapped disks. A line may still belong to a concurrent map, so compare it with the
/// errno.
pub(super) fn attribute(
    log: &[LogLine],
    mapped_before: &BTreeSet<u32>,
    reports: &mut [ActionReport],
) {
    let images_of_batch: Vec<String> =
        reports.iter().map(|report| report.action.target.spec.image.clone()).collect();
    for report in reports {
        if report.done() || !report.action.is_map_or_unmap() {
            continue;
        }
        report.kernel_log = log
            .iter()
            .filter(|line| !is_about_other(line, &report.action, &images_of_batch, mapped_before))
            .map(|line| line.text.clone())
            .collect();
    }
}

/// Whether a line of the kernel log names another image of the batch, or a device that was mapped
/// before and that `action` does not unmap.
fn is_about_other(
    line: &LogLine,
    action: &Action,
    images_of_batch: &[String],
    mapped_before: &BTreeSet<u32>,
) -> bool {
    let Some(message) = messages::parse(&line.text) else { return false };
    match message.about {
        LogSubject::Image(image) => {
            image != action.target.spec.image && images_of_batch.contains(&image)
        }
        LogSubject::Disk(device) => {
            action.change != Change::Unmap { device } && mapped_before.contains(&device)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
