//! Executes `rescue`: replaces the dead Ceph clients of a running guest's disks, one step at a
//! time, rereading the state before each.
//!
//! [`crate::plan::rescue`] plans the steps. The guest stays paused until every disk has its
//! new client. QEMU then retries the failed requests, so the guest never sees an error. The
//! progress of a killed run is visible in QEMU and the kernel, and the next run continues from
//! there. So does this run, after a step that has failed during an outage of /etc/pve.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::{Failure, error_text};
use crate::change::guest_lock::{GuestLock, WorkLength};
use crate::change::invalidate_map::invalidate_map;
use crate::change::permitted::{RbdRunner, ResumeGuest};
use crate::change::run_rbd::{failed, run_rbd, still_there, unless_busy};
use crate::change::session::{GuestSession, intent};
use crate::facts::ceph::map_invalidation::InvalidateMap;
use crate::facts::krbd::holders;
use crate::facts::outage::Outage;
use crate::facts::pve::block_graph::{JOB, QemuBlockGraph, QemuDrive, Unused};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::connection::Connection;
use crate::facts::run_id::{LockHolder, RunId};
use crate::facts::survey::{DiskFacts, Survey};
use crate::flow::deadlines::{PMXCFS_WAIT, TimeLimit};
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::run_lock::{LockName, RunLock, has_image, or_busy};
use crate::journal::{Intent, Journal, JournalRecord, new_run_id};
use crate::plan::rescue::disk_swap::{Reopen, Swap};
use crate::plan::rescue::{Instead, NewClient, RescueRefusal, RescueStep, Scene, steps};
use crate::rbd::action::{Action, ActionResult, Change, Target};
use crate::read::krbd::{device, sysfs};
use crate::read::pve::guest::drive_option;
use crate::read::pve::node::find_guest;
use crate::read::pve::qemu_block_graph::read_block_graph;
use crate::read::pve::qmp::{ByQemu, Qmp, Question};
use crate::read::pve::qmp_answers::{JobInfo, StatusInfo};
use crate::read::qemu_headers::read_headers;
use crate::sys::pmxcfs::{OutageCheck, read_once, read_when_mounted};
use crate::sys::retry::until;
use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The timeout for QMP queries.
const ANSWER: Duration = Duration::from_secs(10);
/// The timeout for switching a disk to another device. QEMU copies no data for that.
const SWAP: Duration = Duration::from_mins(1);
/// How long the guest may take to run again.
const RESUME: Duration = Duration::from_secs(20);
/// A request that is repeated and fails again pauses the guest within this time.
const RUNS: Duration = Duration::from_secs(1);
/// How long udev may keep a device open that is to be unmapped, or may take to make a link.
const UDEV: Duration = Duration::from_secs(20);
/// How often to ask again.
const POLL: Duration = Duration::from_millis(100);
/// How long to wait for another run of this tool at the same images.
const LOCK_PATIENCE: Duration = Duration::from_secs(20);
/// How often a step is tried.
const TRIES: usize = 3;
/// The field of a record in the journal that has the dead client's address.
const DEAD: &str = "dead_client";
/// The journal's name for the step that resumes the guest.
const RESUME_CHANGE: &str = "resume";

/// The state from which a rescue is planned.
pub struct RescueScene {
    pub survey: Survey,
    pub machine: QemuBlockGraph,
    /// Why QEMU was not asked for `machine`.
    unasked: Option<Failure>,
    earlier: Vec<NewClient>,
    invalidated: Vec<String>,
}

impl RescueScene {
    /// Reads the guest, its images and its QEMU. It waits for /etc/pve, and then reads them all.
    ///
    /// # Errors
    /// The guest's config or the journal cannot be read, or QEMU does not answer.
    pub fn take(session: &GuestSession) -> Result<Self> {
        read_when_mounted(&session.root, PMXCFS_WAIT, || {
            Self::of(session, session.survey_once(session.policy.settings.check_deadline)?)
        })
    }

    /// Reads the state after a step. `next` is the step that was planned to follow it.
    fn after(
        mut self,
        session: &GuestSession,
        step: &RescueStep,
        next: Option<&RescueStep>,
    ) -> Result<Self> {
        let invalidated = std::mem::take(&mut self.invalidated);
        // Ask Ceph again after a reopen, to see QEMU's new client, and after a map, to see whether
        // the new device still has the lock (QEMU reads from it next, which takes the lock back).
        // An invalidation may have waited for seconds. Also confirm before resuming that no other
        // client uses the images.
        let by_ceph =
            !matches!(step, RescueStep::Swap(_) | RescueStep::Resume | RescueStep::Unmap(_));
        let mut scene = if by_ceph || matches!(next, Some(RescueStep::Resume)) {
            Self::take(session)?
        } else {
            self.again(session)?
        };
        // A guest that pauses again has had a new error.
        if *step != RescueStep::Resume {
            scene.invalidated = invalidated;
        }
        Ok(scene)
    }

    /// Rereads the node and QEMU, but keeps the earlier results from Ceph.
    fn again(self, session: &GuestSession) -> Result<Self> {
        let result = read_once(&session.root, || {
            let survey = session.resurvey_node(&self.survey)?;
            Self::of(session, survey.context("the guest's config has changed in the meantime")?)
        });
        let mut scene = match result {
            // Those results would be too old after a wait for /etc/pve.
            Err(error) if error.is::<Outage>() => Self::take(session)?,
            result => result?,
        };
        // QEMU names the files of its unused nodes only while the VM is paused.
        for node in scene.machine.unused.iter_mut().filter(|node| node.file.is_none()) {
            let before = self.machine.unused.iter().find(|before| before.name == node.name);
            node.file = before.and_then(|before| before.file.clone());
        }
        // Some VMs show their drives only while they are paused, too.
        if scene.machine.status == "running" && scene.machine.drives.is_empty() {
            scene.machine.drives = self.machine.drives;
        }
        Ok(scene)
    }

    fn of(session: &GuestSession, survey: Survey) -> Result<Self> {
        let (root, vmid) = (&session.root, session.guest.vmid);
        let (mut machine, mut unasked) = (QemuBlockGraph::default(), None);
        if survey.node.running.known() == Some(&true) && session.guest.kind == Kind::Qemu {
            match read_headers(root, vmid, ANSWER) {
                Ok(headers) => machine = read_block_graph(root, vmid, &headers, ANSWER)?,
                Err(failure) => unasked = Some(failure),
            }
        }
        let earlier = earlier(&Journal::open(root), vmid)?;
        Ok(Self { survey, machine, unasked, earlier, invalidated: Vec::new() })
    }

    /// What is left to do, or why nothing may be done.
    ///
    /// # Errors
    /// No step is safe.
    pub fn steps(&self, session: &GuestSession) -> Result<Vec<RescueStep>, RescueRefusal> {
        let Self { survey, machine, unasked, earlier, invalidated } = self;
        if let Some(failure) = unasked {
            let why = format!("one of its images could not be read: {failure}");
            return Err(RescueRefusal { disk: None, why, instead: Instead::Again });
        }
        steps(&Scene { survey, machine, policy: &session.policy, earlier, invalidated })
    }
}

/// Returns the client replacements that rescues of this guest have made or begun.
fn earlier(journal: &Journal, vmid: u32) -> Result<Vec<NewClient>> {
    let (records, _) = journal.read_all()?;
    let of_guest = records.into_iter().filter(|record| record.change.guest == Some(vmid));
    let mut clients: Vec<NewClient> = Vec::new();
    for JournalRecord { change, result, .. } in of_guest {
        let is_done = || matches!(serde_json::from_value(result), Ok(ActionResult::Done { .. }));
        if change.action["change"] == RESUME_CHANGE && is_done() {
            clients.iter_mut().for_each(|client| client.resumed = true);
        }
        let target = serde_json::from_value(change.action["target"].clone());
        if let Some(dead) = change.before[DEAD].as_str()
            && let Ok(target) = target
        {
            clients.push(NewClient { target, dead: dead.to_owned(), resumed: false });
        }
    }
    Ok(clients)
}

/// What came of a rescue.
pub enum RescueOutcome {
    /// Nothing is left to do.
    Done,
    /// The remaining steps are not safe. The guest stays as the last step left it.
    Refused(RescueRefusal),
}

/// Runs all steps of a rescue, and stops as soon as `may` rejects one of those remaining. `seen` is
/// an earlier survey of the guest. `tell` receives a line for each completed step.
///
/// # Errors
/// A step has failed, or another run or task is at the guest. The guest is as the last step has
/// left it.
pub fn rescue(
    session: &GuestSession,
    seen: &Survey,
    may: &dyn Fn(&RescueStep) -> bool,
    tell: &dyn Fn(&str),
) -> Result<RescueOutcome> {
    let root = &session.root;
    let vmid = session.guest.vmid;
    let names = seen.disks.iter().filter_map(|disk| seen.identity(disk)).flat_map(LockName::image);
    let holder = LockHolder { pid: std::process::id(), vmid: Some(vmid) };
    let images = RunLock::acquire_all(root, names, holder, LOCK_PATIENCE).map_err(or_busy)?;
    let guest = GuestLock::take(root, vmid, WorkLength::Rescue).map_err(|result| {
        let exit =
            if matches!(result, ActionResult::Busy { .. }) { Exit::Busy } else { Exit::Error };
        ExitCodeError::error(exit, result.of("rescue the guest"))
    })?;
    let work = RescueRun { session, id: new_run_id(), images, _guest: guest, tell };
    work.make_all(RescueScene::take(session)?, may)
}

/// A rescue at work.
struct RescueRun<'a> {
    session: &'a GuestSession,
    id: RunId,
    images: Vec<RunLock>,
    _guest: GuestLock,
    tell: &'a dyn Fn(&str),
}

/// One step of a rescue, with the reading that it rests on.
#[derive(Clone, Copy)]
struct Turn<'a> {
    /// The images that were locked when the rescue began. The guest may have other disks by now.
    images: &'a [RunLock],
    step: &'a RescueStep,
    look: &'a RescueScene,
}

impl Turn<'_> {
    /// Whether the image of such a disk is locked.
    fn has_disk(&self, predicate: impl Fn(&DiskFacts) -> bool) -> bool {
        let survey = &self.look.survey;
        let disks = survey.disks.iter().filter(|disk| predicate(disk));
        disks.filter_map(|disk| survey.identity(disk)).any(|image| has_image(self.images, image))
    }
}

impl ChangeGuard<Action> for Turn<'_> {
    fn covers(&self, action: &Action) -> bool {
        // A device keeps the name that its pool had when it was mapped.
        let has_device = |disk: &DiskFacts| {
            let survey = &self.look.survey;
            let mut devices = survey.mappings().filter(|one| survey.is_mapping_of(disk, one));
            devices.any(|one| action.change == Change::Unmap { device: one.id })
        };
        has_image(self.images, action.target.identity()) || self.has_disk(has_device)
    }
}

impl ChangeGuard<Reopen> for Turn<'_> {
    fn covers(&self, reopen: &Reopen) -> bool {
        has_image(self.images, reopen.target.identity())
    }
}

impl ChangeGuard<InvalidateMap> for Turn<'_> {
    fn covers(&self, map: &InvalidateMap) -> bool {
        has_image(self.images, map.target.identity())
    }
}

impl ChangeGuard<Swap> for Turn<'_> {
    fn covers(&self, swap: &Swap) -> bool {
        self.has_disk(|disk| disk.disk.key == swap.key)
    }
}

/// A resume changes no image, and every rescue holds the guest's lock.
impl ChangeGuard<ResumeGuest> for Turn<'_> {
    fn covers(&self, _: &ResumeGuest) -> bool {
        true
    }
}

impl RescueRun<'_> {
    /// Makes the steps that are left in `scene`, and reads the state again after each.
    fn make_all(
        &self,
        mut scene: RescueScene,
        may: &dyn Fn(&RescueStep) -> bool,
    ) -> Result<RescueOutcome> {
        let Self { session, tell, .. } = *self;
        let mut tried_steps: Vec<RescueStep> = Vec::new();
        loop {
            let left = match scene.steps(session) {
                Ok(left) if left.iter().all(may) => left,
                Ok(_) => {
                    let why = "its disks need new clients".to_owned();
                    return Ok(RescueOutcome::Refused(RescueRefusal {
                        disk: None,
                        why,
                        instead: Instead::Again,
                    }));
                }
                Err(refusal) => return Ok(RescueOutcome::Refused(refusal)),
            };
            let Some(step) = left.first() else { return Ok(RescueOutcome::Done) };
            if tried_steps.iter().filter(|other| *other == step).count() >= TRIES {
                bail!("{}: tried {TRIES} times without effect", step.describe());
            }
            tried_steps.push(step.clone());
            let check = OutageCheck::begin(&session.root);
            match (step, self.make(step, &scene)) {
                (RescueStep::Invalidate(map), Ok(())) => scene.invalidated.push(map.key.clone()),
                // Both this tool and QEMU need ceph.conf and the keyring to open an image.
                (_, Err(error)) if check.end().is_err() => {
                    tell(&format!("{error}; trying again, because /etc/pve was away"));
                    scene = RescueScene::take(session)?;
                    continue;
                }
                (RescueStep::Invalidate(map), Err(error)) => {
                    return Ok(RescueOutcome::Refused(RescueRefusal {
                        disk: Some(map.key.clone()),
                        why: format!(
                            "the guest stays paused, because the disk's object map may lack some \
                                of its writes ({error})"
                        ),
                        instead: Instead::Again,
                    }));
                }
                // The next reading would also show that the step is still to be made.
                (_, made) => made?,
            }
            scene = scene.after(session, step, left.get(1))?;
        }
    }

    /// Makes one step; it is in the journal before and after.
    fn make(&self, step: &RescueStep, look: &RescueScene) -> Result<()> {
        let turn = Turn { images: &self.images, step, look };
        let result = match step {
            RescueStep::Invalidate(map) => {
                let InvalidateMap { key, target, .. } = map;
                let action =
                    json!({ "change": "invalidate-object-map", "disk": key, "target": target });
                let disk = look.survey.disks.iter().find(|disk| disk.disk.key == *key);
                let flags = disk.and_then(|disk| disk.facts()?.flags.known());
                let intent =
                    self.intent(step, look, action, Some(target), json!({ "flags": flags }));
                self.change(turn, intent, map, |permit| {
                    to_action_result(self.invalidate(permit, look))
                })
            }
            RescueStep::Map { action, dead } => {
                let image = Some(&action.target);
                let intent = self.intent(step, look, json!(action), image, json!({ DEAD: dead }));
                self.change(turn, intent, action, |permit| self.run_rbd(&permit))
            }
            RescueStep::Unmap(action) => {
                let image = Some(&action.target);
                let intent = self.intent(step, look, json!(action), image, Value::Null);
                self.change(turn, intent, action, |permit| self.unmap(&permit, &look.machine))
            }
            RescueStep::Swap(swap) => {
                let action =
                    json!({ "change": "swap-device", "disk": swap.key, "device": swap.device });
                let before = json!({ "file": swap.drive.file });
                let intent = self.intent(step, look, action, None, before);
                self.change(turn, intent, swap, |permit| {
                    to_action_result(self.swap(&permit, &look.machine))
                })
            }
            RescueStep::Reopen(reopen) => {
                let Reopen { key, target, dead, .. } = reopen;
                let action = json!({ "change": "reopen", "disk": key, "target": target });
                let intent = self.intent(step, look, action, Some(target), json!({ DEAD: dead }));
                self.change(turn, intent, reopen, |permit| {
                    to_action_result(self.reopen(&permit, look))
                })
            }
            RescueStep::Resume => {
                let before = json!({ "status": look.machine.status });
                let intent =
                    self.intent(step, look, json!({ "change": RESUME_CHANGE }), None, before);
                self.change(turn, intent, &ResumeGuest, |permit| {
                    to_action_result(self.resume(&permit))
                })
            }
        };
        let line = result.of(&step.describe());
        if !matches!(result, ActionResult::Done { .. }) {
            return Err(anyhow!(line));
        }
        (self.tell)(&line);
        Ok(())
    }

    fn intent(
        &self,
        step: &RescueStep,
        look: &RescueScene,
        action: Value,
        image: Option<&Target>,
        before: Value,
    ) -> Intent {
        let image = image.map(|target| target.spec.to_string());
        Intent { image, before, ..intent(&look.survey.guest, action, step.command_line()) }
    }

    /// Makes `change`, the payload of a step, if that step is still the next one in the plan.
    fn change<'a, C: Clone>(
        &self,
        turn: Turn<'a>,
        intent: Intent,
        change: &C,
        make: impl FnOnce(Permit<C>) -> ActionResult,
    ) -> ActionResult
    where
        Turn<'a>: ChangeGuard<C>,
    {
        let request = Request {
            journal: &Journal::open(&self.session.root),
            run: &self.id,
            lock: &turn,
            change: change.clone(),
            intent,
            is_owed: false,
        };
        let is_next = |_: &C| {
            let left = turn.look.steps(self.session).map_err(|refusal| anyhow!(refusal.why))?;
            ensure!(left.first() == Some(turn.step), "it is not the next step of the rescue");
            Ok(())
        };
        request.make(is_next, make)
    }

    fn run_rbd(&self, permit: &Permit<Action>) -> ActionResult {
        let limit = self.session.policy.settings.command_timeout;
        let time = TimeLimit { limit, cut: false };
        run_rbd(permit, RbdRunner::SYSTEM, &self.session.root, time, &|_| ())
    }

    fn invalidate(&self, permit: Permit<InvalidateMap>, look: &RescueScene) -> Result<(), Failure> {
        let Some(storage) = look.survey.storages.get(&permit.change().target.storage) else {
            return Err(Failure::new("reach the image", "its storage is unknown"));
        };
        invalidate_map(permit, &storage.connection, self.session.policy.settings.command_timeout)
    }

    /// Unmaps a dead device once udev has closed it, and waits until its link leads to the new one.
    fn unmap(&self, permit: &Permit<Action>, machine: &QemuBlockGraph) -> ActionResult {
        let action = permit.change();
        let Change::Unmap { device } = action.change else {
            return ActionResult::withheld("it is no unmap");
        };
        let root = &self.session.root;
        if let Err(why) = still_there(&sysfs::mapping_now(root, device), action) {
            return ActionResult::withheld(format!("/dev/rbd{device} {why}"));
        }
        let Target { fsid, spec, .. } = &action.target;
        let files = [format!("/dev/rbd{device}"), device::link(fsid, spec)];
        let has_it = |node: &&Unused| node.file.as_ref().is_some_and(|file| files.contains(file));
        for node in machine.unused.iter().filter(has_it) {
            let qmp = Qmp::connect(root, self.session.guest.vmid, ANSWER);
            if let Err(failure) = qmp.and_then(|mut qmp| close(permit, &mut qmp, &node.name)) {
                return ActionResult::Failed { errno: None, message: failure.to_string() };
            }
        }
        let result = unless_busy(UDEV, || self.run_rbd(permit));
        let leads_on = || {
            let linked =
                device::linked(root, fsid, spec).and_then(|path| holders::device_number_of(&path));
            linked.is_some_and(|linked| linked != device)
        };
        if matches!(result, ActionResult::Done { .. }) && !until(UDEV, POLL, leads_on) {
            log::warn!("udev has made no link to the new device of {spec}");
        }
        result
    }

    /// Puts a new device under a disk of the paused guest.
    fn swap(&self, permit: &Permit<Swap>, machine: &QemuBlockGraph) -> Result<(), Failure> {
        let swap = permit.change();
        let Some(device) = swap.device else {
            return Err(Failure::new("swap the device", "it is not mapped"));
        };
        self.replace(permit, &swap.key, &swap.drive, machine, || self.device(swap, device))
    }

    /// Has QEMU open an image with a new client for a disk of the paused guest. The dead client is
    /// closed with that.
    fn reopen(&self, permit: &Permit<Reopen>, look: &RescueScene) -> Result<(), Failure> {
        let reopen = permit.change();
        let Reopen { key, target, drive, .. } = reopen;
        self.replace(permit, key, drive, &look.machine, || {
            let Some(storage) = look.survey.storages.get(&target.storage) else {
                return Err(Failure::new("open the image", "its storage is unknown"));
            };
            self.image(reopen, &storage.connection)
        })
    }

    /// Switches a disk to the target that `new` describes, with a mirror job that copies no data.
    ///
    /// `blockdev-add` is not used because QEMU keeps such a node open until told to close it, which
    /// Proxmox VE does only from machine version 10.0 on. With older ones, the device could not be
    /// unmapped after moving the disk to another storage.
    fn replace(
        &self,
        permit: &Permit<impl ByQemu>,
        key: &str,
        drive: &QemuDrive,
        machine: &QemuBlockGraph,
        new: impl FnOnce() -> Result<Value, Failure>,
    ) -> Result<(), Failure> {
        let job = format!("{JOB}{key}");
        let mut qmp = Qmp::connect(&self.session.root, self.session.guest.vmid, SWAP)?;
        if !machine.jobs.iter().any(|other| other.id == job) {
            let new = new()?;
            // An earlier rescue's node has such a name too.
            let is_free = |name: &String| !machine.nodes.contains(name);
            let node =
                (0..=machine.nodes.len()).map(|number| format!("{job}-{number}")).find(is_free);
            let mut mirror = json!({
                "job-id": job, "device": drive.top, "target": format!("json:{new}"),
                "node-name": node,
                "mode": "existing", "sync": "none", "auto-dismiss": false,
            });
            if let Some(below) = &drive.below {
                mirror["replaces"] = json!(below);
            }
            qmp.change(permit, "drive-mirror", mirror)?;
        }
        complete(permit, &mut qmp, &job)?;
        if let Some(below) = &drive.below {
            // It is gone already unless the disk was moved while the guest ran.
            if let Err(failure) = close(permit, &mut qmp, below) {
                log::debug!("{below} of {key}: {failure}");
            }
        }
        Ok(())
    }

    /// Returns QEMU's options for opening the image, from the storage's connection and the disk.
    fn image(&self, reopen: &Reopen, connection: &Connection) -> Result<Value, Failure> {
        let Reopen { key, target, drive, size, .. } = reopen;
        let Connection { conf, mon_host, user, keyring, .. } = connection;
        let settings = [
            ("auth_client_required", connection.authentication()),
            ("mon_host", mon_host.as_deref()),
            ("keyring", keyring.as_deref()),
        ];
        let settings: Vec<&str> = settings
            .into_iter()
            .filter_map(|(name, value)| Some([name, value?]))
            .flatten()
            .collect();
        let mut file = json!({
            "driver": "rbd", "pool": target.spec.pool, "image": target.spec.image, "user": user,
            // What QEMU makes of `rbd:POOL/IMAGE:keyring=…`. It has no other way to name a keyring.
            "=keyvalue-pairs": json!(settings).to_string(),
        });
        for (option, value) in [("namespace", &target.spec.namespace), ("conf", conf)] {
            if let Some(value) = value {
                file[option] = json!(value);
            }
        }
        let cache = json!({ "direct": drive.uncached == Some(true), "no-flush": false });
        let mut image = json!({
            "driver": "raw", "cache": cache, "discard": self.discard(key)?,
            "detect-zeroes": drive.detect_zeroes,
            "file": file,
        });
        if let Some(size) = size {
            image["size"] = json!(size);
        }
        Ok(image)
    }

    /// Whether the guest's discards reach the image, as QEMU has it: `unmap` or `ignore`.
    fn discard(&self, key: &str) -> Result<&'static str, Failure> {
        let on = self.option(key, "discard")?.as_deref() == Some("on");
        Ok(if on { "unmap" } else { "ignore" })
    }

    /// An option of a disk in the guest's config.
    fn option(&self, key: &str, option: &str) -> Result<Option<String>, Failure> {
        let root = &self.session.root;
        let config = read_once(root, || {
            let file = find_guest(root, self.session.guest.vmid)?;
            Ok(file.map(|file| file.read(root)).transpose()?)
        });
        let config =
            config.map_err(|error| Failure::new("read the guest's config", error_text(&error)))?;
        Ok(config.and_then(|config| drive_option(&config, key, option)))
    }

    /// Returns QEMU's options for opening the new device, matching those that Proxmox VE uses.
    fn device(&self, swap: &Swap, device: u32) -> Result<Value, Failure> {
        let drive = &swap.drive;
        let aio = self.option(&swap.key, "aio")?.unwrap_or_else(|| "io_uring".to_owned());
        let discard = self.discard(&swap.key)?;
        let cache = json!({ "direct": true, "no-flush": false });
        Ok(json!({
            "driver": "raw", "read-only": drive.read_only, "cache": cache,
            "discard": discard, "detect-zeroes": drive.detect_zeroes,
            "file": {
                "driver": "host_device", "filename": format!("/dev/rbd{device}"),
                "read-only": drive.read_only,
                "cache": cache, "discard": discard, "aio": aio,
            },
        }))
    }

    /// Resumes the guest, and waits until it runs.
    fn resume(&self, permit: &Permit<ResumeGuest>) -> Result<(), Failure> {
        let mut qmp = Qmp::connect(&self.session.root, self.session.guest.vmid, RESUME)?;
        qmp.change(permit, "cont", json!({}))?;
        let until = Instant::now() + RUNS;
        while Instant::now() < until {
            let StatusInfo { status } = qmp.ask(Question::Status)?;
            if status != "running" {
                let why = format!("QEMU reports \"{status}\" again");
                return Err(Failure::new("resume the guest", why));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}

/// Closes an unused block node. QEMU does that by itself only for nodes created by another node or
/// a job. A disk that was moved while the guest ran has a standalone node.
fn close(permit: &Permit<impl ByQemu>, qmp: &mut Qmp, node: &str) -> Result<(), Failure> {
    qmp.change(permit, "blockdev-del", json!({ "node-name": node })).map(drop)
}

/// Completes a mirror job, which switches from the source to the target, and waits for it.
fn complete(permit: &Permit<impl ByQemu>, qmp: &mut Qmp, job: &str) -> Result<(), Failure> {
    let mut completed = false;
    loop {
        let jobs: Vec<JobInfo> = qmp.ask(Question::Jobs)?;
        let own = jobs.iter().find(|other| other.id == job);
        match own.map(|own| (own.status.as_str(), own.error.as_deref())) {
            // A second `job-complete` would make QEMU keep the old device open.
            Some(("ready", _)) if !std::mem::replace(&mut completed, true) => {
                qmp.change(permit, "job-complete", json!({ "id": job }))?;
            }
            Some(("concluded", error)) => {
                qmp.change(permit, "job-dismiss", json!({ "id": job }))?;
                return error.map_or(Ok(()), |error| Err(Failure::new("swap the device", error)));
            }
            None => return Err(Failure::new("swap the device", "QEMU has cancelled the job")),
            Some(_) => {}
        }
        std::thread::sleep(POLL);
    }
}

fn to_action_result(result: Result<(), Failure>) -> ActionResult {
    result.map_or_else(|failure| failed(&failure), |()| ActionResult::done())
}

#[cfg(test)]
mod tests;
