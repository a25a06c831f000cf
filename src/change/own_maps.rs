//! Tracks the devices that a run has mapped for a start, and unmaps them if no start follows, since
//! they would keep other nodes from opening the images.
//!
//! Before each map, the run writes a record to `/run/rbd-preflight` and locks it. If the run
//! refuses the start or is terminated, it unmaps the device. The record remains if the start
//! proceeds, since Proxmox VE may still refuse it, and if the run is killed. The next run on the
//! node picks up unlocked records. It removes those whose guest is running or whose device is gone,
//! and unmaps the rest.
//!
//! Another guest with the same image may be about to open the device. Proxmox VE does not look at
//! that either when it deactivates the volumes of a start that failed.

use crate::base::plain::plain;
use crate::base::reading::{Reading, error_text};
use crate::change::guest_lock::{GuestLock, WorkLength};
use crate::change::permitted::RbdRunner;
use crate::change::run_rbd::{run_rbd, unless_busy};
use crate::change::session::GuestSession;
use crate::diagnose::kernel::unmapping::unmap;
use crate::facts::krbd::Mapping;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::facts::run_id::RunId;
use crate::flow::deadlines::TimeLimit;
use crate::journal::permit::{ChangeGuard, Request};
use crate::journal::{Intent, Journal};
use crate::rbd::action::{Action, ActionResult, Change, Target};
use crate::rbd::identity::Same;
use crate::read::krbd::sysfs;
use crate::read::pve::load::load;
use crate::read::pve::node::{find_guest, running};
use crate::sys::limited_read::SizeLimit;
use crate::sys::parallel::for_each;
use crate::sys::private_dir::{PrivateDir, RUN, file_name, lock_within};
use crate::sys::root::Root;
use crate::sys::shutdown;
use crate::sys::time::now;
use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The first part of a record's name.
const RECORD_PREFIX: &str = "mapped";
/// How many seconds after the record its device may appear. The kernel may finish a map after `rbd`
/// was killed.
const LONGEST_MAP: u64 = 300;
/// How long to retry unmapping a busy device. udev briefly opens each new one.
const UDEV: Duration = Duration::from_secs(4);
const UNMAP: TimeLimit = TimeLimit { limit: Duration::from_secs(30), cut: false };
/// How long a process that got a signal waits for changes that must not be interrupted, before it
/// unmaps. Proxmox VE sends SIGKILL five seconds after SIGTERM.
const CHANGES_BEFORE_UNMAP: Duration = Duration::from_secs(2);
/// How long it waits for them after that.
const CHANGES_BEFORE_EXIT: Duration = Duration::from_secs(30);

/// A map for a start, as it is written to the file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MapRecord {
    run: RunId,
    pub vmid: u32,
    kind: Kind,
    target: Target,
    /// When the map was begun, in seconds since 1970.
    begun: u64,
    /// When `rbd map` ended by itself. A device that appears later is somebody else's.
    #[serde(default)]
    ended: Option<u64>,
    /// Devices of the image that were there before.
    others: Vec<u32>,
}

struct OwnMap {
    root: Root,
    file: Flock<File>,
    name: String,
    record: MapRecord,
    /// Whether Proxmox VE called this run, and so holds the guest's lock.
    called_by_pve: bool,
}

/// How Proxmox VE's tasks are kept from a guest whose device is unmapped.
enum TasksKeptAway {
    /// Proxmox VE has called this run, and holds the guest's lock meanwhile.
    ByPve,
    ByThisRun {
        _lock: GuestLock,
    },
}

/// The image itself is not locked, so nothing but this node's device may be changed.
impl ChangeGuard<Action> for TasksKeptAway {
    fn covers(&self, action: &Action) -> bool {
        matches!(action.change, Change::Unmap { .. })
    }
}

/// What this process has mapped and not handed over.
static OWN: Mutex<Vec<OwnMap>> = Mutex::new(Vec::new());

fn own() -> MutexGuard<'static, Vec<OwnMap>> {
    OWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records a map that is about to be made for the start of the session's guest.
///
/// # Errors
/// The record cannot be written, or this process is to end: the map must not be made.
pub fn record(session: &GuestSession, run: &RunId, action: &Action) -> Result<()> {
    let root = &session.root;
    let guest = &session.guest;
    if shutdown::has_begun() {
        bail!("this run is being ended");
    }
    let mappings = match sysfs::mappings(root) {
        Reading::Known(mappings) => mappings,
        Reading::Unknown(failure) => bail!("{failure}"),
    };
    let target = &action.target;
    let record = MapRecord::new(run, guest, target, now().as_secs(), &mappings);
    let name = name_of(target);
    if let Some(map) = own().iter_mut().find(|map| map.name == name) {
        map.record.try_again(record);
        return map.write();
    }
    let file = PrivateDir::create(&root.path(RUN))?.file(&name, OFlag::O_CREAT | OFlag::O_RDWR)?;
    let file = lock_within(file, FlockArg::LockExclusiveNonblock, Duration::from_secs(1));
    let file = file.map_err(|(_, errno)| errno).with_context(|| format!("cannot lock {name}"))?;
    let called_by_pve = session.is_called_by_pve();
    let map = OwnMap { root: root.clone(), file, name, record, called_by_pve };
    map.write()?;
    own().push(map);
    Ok(())
}

/// Adds to the record of a map, if it has one, that `rbd` has ended with this result.
pub fn record_end(action: &Action, result: &ActionResult) {
    let name = name_of(&action.target);
    if let Some(map) = own().iter_mut().find(|map| map.name == name) {
        map.record.end(result, now().as_secs());
        map.write().unwrap_or_else(|error| log::warn!("{}", error_text(&error)));
    }
}

/// The name of the file with an image's record.
fn name_of(Target { fsid, spec, .. }: &Target) -> String {
    let namespace = spec.namespace.as_deref().unwrap_or_default();
    file_name(&[RECORD_PREFIX, fsid, &spec.pool, namespace, &spec.image].map(str::to_owned))
}

/// Leaves the mapped devices to Proxmox VE, because the start proceeds.
pub fn keep_mapped() {
    own().clear();
}

/// Unmaps the unused devices that this process mapped, because no start follows.
pub fn unmap_all() {
    let maps = std::mem::take(&mut *own());
    for_each(&maps, usize::MAX, OwnMap::unmap_if_unused);
}

/// Cleans up on a fatal signal: unmaps, and waits for changes that must not be interrupted.
pub fn end() {
    shutdown::await_work(CHANGES_BEFORE_UNMAP);
    unmap_all();
    shutdown::await_work(CHANGES_BEFORE_EXIT);
}

/// Unmaps what earlier runs mapped for starts that never happened. This run adopts the devices of
/// the guest that is `starting`.
pub fn clear_left(root: &Root, starting: Option<u32>, called_by_pve: bool) {
    if let Err(error) = try_clear_left(root, starting, called_by_pve) {
        log::warn!("cannot check what earlier runs have mapped: {}", error_text(&error));
    }
}

fn try_clear_left(root: &Root, starting: Option<u32>, called_by_pve: bool) -> Result<()> {
    let Some(directory) = PrivateDir::open(&root.path(RUN))? else { return Ok(()) };
    for entry in std::fs::read_dir(root.path(RUN))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with(&format!("{RECORD_PREFIX},")) {
            continue;
        }
        let Some(file) = directory.try_file(&name, OFlag::O_RDWR)? else { continue };
        let file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(file) => file,
            // Its run is still at work.
            Err((_, Errno::EWOULDBLOCK)) => continue,
            Err((_, errno)) => return Err(errno).with_context(|| format!("cannot lock {name}")),
        };
        let text =
            SizeLimit::CONFIG.read_open(&file).with_context(|| format!("cannot read {name}"))?;
        let Ok(record) = serde_json::from_slice::<MapRecord>(&text) else {
            // Its run was killed before the map.
            directory.remove(&name)?;
            continue;
        };
        let taken_over = starting == Some(record.vmid);
        let called_by_pve = called_by_pve && taken_over;
        let map = OwnMap { root: root.clone(), file, name, record, called_by_pve };
        if taken_over {
            own().push(map);
        } else if !map.is_kept_active() {
            map.unmap_if_unused();
        }
    }
    Ok(())
}

impl OwnMap {
    /// Overwrites the record in place, padded with spaces, so that a kill never leaves it
    /// incomplete.
    fn write(&self) -> Result<()> {
        let mut text = serde_json::to_vec(&self.record)?;
        text.resize(text.len().max(usize::try_from(self.file.metadata()?.len())?), b' ');
        self.file.write_all_at(&text, 0).with_context(|| format!("cannot write {}", self.name))
    }

    /// Unmaps the device if no guest runs on it and nobody has it open.
    fn unmap_if_unused(&self) {
        let Self { root, record, .. } = self;
        let lock = if self.called_by_pve {
            Ok(TasksKeptAway::ByPve)
        } else {
            let lock = GuestLock::take(root, record.vmid, WorkLength::Short);
            lock.map(|_lock| TasksKeptAway::ByThisRun { _lock })
        };
        // Another task is working on the guest, perhaps the start that it was mapped for.
        let Ok(lock) = lock else { return };
        match running(root, record.kind, record.vmid) {
            Reading::Known(false) => {}
            Reading::Known(true) => return self.forget(),
            Reading::Unknown(_) => return,
        }
        let Reading::Known(mappings) = sysfs::mappings(root) else { return };
        let own: Vec<&Mapping> = mappings.iter().filter(|mapping| record.is_of(mapping)).collect();
        if own.is_empty() && record.may_be_under_way(now().as_secs()) {
            return;
        }
        if own.iter().all(|mapping| self.unmap(mapping, &lock)) {
            self.forget();
        }
    }

    /// Unmaps a device, in the journal before and after. Returns whether the device is gone.
    fn unmap(&self, mapping: &Mapping, lock: &TasksKeptAway) -> bool {
        let Self { root, record, .. } = self;
        let action = unmap(mapping);
        let intent = Intent {
            action: json!(action),
            guest: Some(record.vmid),
            image: Some(action.target.spec.to_string()),
            command: Some(action.command_line()),
            ..Intent::default()
        };
        let description = action.describe();
        let request = Request {
            journal: &Journal::open(root),
            run: &record.run,
            lock,
            change: action,
            intent,
            is_owed: false,
        };
        let is_still_ours = |_: &Action| {
            let now = sysfs::mapping_now(root, mapping.id).take()?;
            ensure!(
                now.is_some_and(|now| record.is_of(&now)),
                "the device now belongs to another image"
            );
            Ok(())
        };
        let result = request.make(is_still_ours, |permit| {
            unless_busy(UDEV, || run_rbd(&permit, RbdRunner::SYSTEM, root, UNMAP, &|_| ()))
        });
        let line = plain(&result.of(&description));
        errln!("rbd-preflight: {line}: it was mapped for a start that did not take place");
        matches!(result, ActionResult::Done { .. })
    }

    /// Whether Proxmox VE may need the devices of a stopped guest, for the task that has locked its
    /// config (`keepActive`, vzdump).
    fn is_kept_active(&self) -> bool {
        match find_guest(&self.root, self.record.vmid) {
            Ok(None) => false,
            Ok(Some(_)) => load(&self.root, self.record.vmid)
                .map_or(true, |(guest, _)| guest.locked().is_some()),
            Err(_) => true,
        }
    }

    fn forget(&self) {
        let remove = |directory: Option<PrivateDir>| {
            directory.map_or(Ok(()), |directory| directory.remove(&self.name))
        };
        if let Err(error) = PrivateDir::open(&self.root.path(RUN)).and_then(remove) {
            log::warn!("{}", error_text(&error));
        }
        // Another run may have opened the file just before; an empty one has no record.
        let _ = self.file.set_len(0);
    }
}

impl MapRecord {
    /// For a map that is `begun` while the kernel has these mappings.
    pub fn new(
        run: &RunId,
        guest: &Guest,
        target: &Target,
        begun: u64,
        mappings: &[Mapping],
    ) -> Self {
        let same = |mapping: &&Mapping| mapping.identity().may_be(target.identity());
        let others = mappings.iter().filter(same).map(|mapping| mapping.id).collect();
        let run = run.clone();
        let target = target.clone();
        Self { run, vmid: guest.vmid, kind: guest.kind, target, begun, ended: None, others }
    }

    /// Whether the kernel may still be mapping the image.
    pub fn may_be_under_way(&self, now: u64) -> bool {
        self.ended.is_none() && now < self.begun + LONGEST_MAP
    }

    /// Notes the end of `rbd map`, unless it was killed or never ran.
    pub fn end(&mut self, result: &ActionResult, now: u64) {
        if let ActionResult::Done { .. } | ActionResult::Failed { errno: Some(_), .. } = result {
            self.ended = Some(now);
        }
    }

    /// Replaces this record with that of the retry, unless this map may still create the device.
    pub fn try_again(&mut self, next: Self) {
        if !self.may_be_under_way(next.begun) {
            *self = next;
        }
    }

    /// Whether this map created the mapping.
    pub fn is_of(&self, mapping: &Mapping) -> bool {
        let last = self.ended.unwrap_or(self.begun + LONGEST_MAP);
        let made = |at: u64| (self.begun.saturating_sub(1)..=last).contains(&at);
        mapping.identity().same(self.target.identity()) == Same::Yes
            && mapping.snapshot.is_none()
            && !self.others.contains(&mapping.id)
            && mapping.made_at.is_some_and(made)
    }
}

#[cfg(test)]
pub(crate) mod tests;
