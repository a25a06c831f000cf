//! Maintains the records on images ([`crate::facts::ceph::image_meta`]) that tell other
//! nodes what a run on this node is doing. This file decides when; [`super::image_meta_writer`]
//! does what `rbd image-meta set` does.

use crate::base::reading::{Failure, error_text};
use crate::change::image_meta_writer::{
    ImageMetaWriter, OpenImageMetaWriter, record_text, write_all,
};
use crate::change::session::GuestSession;
use crate::diagnose::safety::allow_storage;
use crate::facts::ceph::image_meta::{ImageMetaKey, Rebuild};
use crate::facts::run_id::{LockHolder, RunId};
use crate::facts::survey::{DiskFacts, Survey};
use crate::flow::world::SurveyLimits;
use crate::journal::boots::add_this_boot;
use crate::journal::run_lock::{LockName, RunLock, has_image};
use crate::plan::guest_clients::{ThisBoot, before_unmap, missing_clients, missing_readers};
use crate::plan::image_meta::{disk_of, features_off, outdated, settled_by};
use crate::rbd::action::{Action, Change};
use crate::rbd::features::Features;
use crate::read::gather::with_disks_to_record;
use crate::settings::Mode;
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use crate::sys::{boot, children};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// Whether the settings allow a record on the guest's images.
pub fn may_record(policy: &Policy) -> bool {
    policy.settings.mode == Mode::Repair
}

/// How long writing one record may take.
const LIMIT: Duration = Duration::from_secs(5);
/// The shorter limit in post-start and pre-stop, where the task waits for the write.
const CLIENT_LIMIT: Duration = Duration::from_secs(2);
/// How long to wait for a run that holds an image's lock only to test it.
const LOCKING: Duration = Duration::from_millis(100);
/// The pause between two tries, which doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(300);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// How long the end of a rebuild may wait until its record is removed.
const REMOVAL: Duration = Duration::from_secs(2);

/// Records on the image which features a change disables that must be re-enabled.
pub fn record_features_off(
    survey: &Survey,
    run: &RunId,
    action: &Action,
    back: Features,
) -> Result<(), Failure> {
    let failure = || Failure::new("mark the image", "it was not read");
    let writer = writer_for_action(survey, action).ok_or_else(failure)?;
    let off = features_off(survey, run, action, back).ok_or_else(failure)?;
    writer.write(ImageMetaKey::Features, Some(record_text(&off)), LIMIT)
}

/// Removes the record that these changes to one image have made needless, if there is one.
pub fn remove_settled_record(session: &GuestSession, survey: &Survey, made: &[Action]) {
    let Some(key) = settled_by(survey, &session.policy, made) else { return };
    let Some(writer) = made.last().and_then(|last| writer_for_action(survey, last)) else { return };
    if let Err(failure) = writer.write(key, None, LIMIT) {
        log::warn!("the mark {} stays until a later run: {failure}", key.name());
    }
}

/// Removes obsolete records from images that may be changed. As for a change, the images are locked
/// and surveyed again first.
pub fn remove_outdated_records(session: &GuestSession, survey: &Survey, limits: SurveyLimits) {
    let policy = &session.policy;
    if !policy.may_clean_up() {
        return;
    }
    // A run writes its record before the change, and until then that record looks outdated.
    let images = outdated(survey, policy).into_iter().filter_map(|(disk, _)| survey.identity(disk));
    let names: Vec<LockName> = images.flat_map(LockName::image).collect();
    if names.is_empty() {
        return;
    }
    let holder = LockHolder { pid: std::process::id(), vmid: Some(session.guest.vmid) };
    let Ok(locks) = RunLock::acquire_all(&session.root, names, holder, LOCKING) else { return };
    let Ok(survey) = &session.survey_until(None, limits) else { return };
    let is_locked = |disk| survey.identity(disk).is_some_and(|image| has_image(&locks, image));
    for (disk, key) in outdated(survey, policy).into_iter().filter(|(disk, _)| is_locked(*disk)) {
        let Some(writer) = writer_for_disk(survey, disk) else { continue };
        let image = &writer.spec;
        let name = key.name();
        let time_left = limits.end.saturating_sub(since_boot());
        if time_left.is_zero() {
            return;
        }
        match writer.write(key, None, LIMIT.min(time_left)) {
            Ok(()) => log::info!("{image}: the mark {name} of an ended run was removed"),
            Err(failure) => log::warn!("{failure}"),
        }
    }
}

/// Records on each image of a running guest which Ceph client it uses, for the next start. Failures
/// are only logged.
pub fn record_guest_clients(session: &GuestSession, survey: &Survey) {
    if let Err(error) = try_record_guest_clients(session, survey, CLIENT_LIMIT) {
        log::warn!("{}", error_text(&error));
    }
}

/// The same with a time limit for each record. Returns the first failure once all were tried.
pub fn try_record_guest_clients(
    session: &GuestSession,
    survey: &Survey,
    limit: Duration,
) -> anyhow::Result<()> {
    let survey = &with_disks_to_record(&session.root, survey, limit);
    let writers = record_writers(session, survey, limit);
    let readers = missing_readers(survey)
        .into_iter()
        .filter_map(|(disk, reader)| Some((writer_for_disk(survey, disk)?, reader)));
    let readers = write_all(readers.collect(), limit, OpenImageMetaWriter::add_reader);
    writers?;
    Ok(readers?)
}

fn record_writers(session: &GuestSession, survey: &Survey, limit: Duration) -> anyhow::Result<()> {
    let records = missing_clients(survey, &this_boot(&session.root));
    if records.is_empty() {
        return Ok(());
    }
    let values = records
        .iter()
        .filter_map(|(disk, client)| Some((writer_for_disk(survey, disk)?, record_text(client))));
    let written = write_all(values.collect(), limit, |image, text: String| {
        image.write(ImageMetaKey::Client, Some(&text))
    });
    // This comes second because it waits for the disk, and the records matter more.
    let listed = add_this_boot(&session.root);
    written?;
    listed
}

/// Records, before a device is unmapped, that its writes bypassed the image's object map. Only the
/// device shows that, and without the record the object map would not be rebuilt.
pub fn record_before_unmap(root: &Root, survey: &Survey, action: &Action) -> Result<(), Failure> {
    let Change::Unmap { device } = action.change else { return Ok(()) };
    let Some(client) = before_unmap(survey, device, &this_boot(root)) else { return Ok(()) };
    let writer = disk_of(survey, action).and_then(|disk| writer_for_disk(survey, disk));
    let writer = writer.ok_or_else(|| Failure::new("mark the image", "it was not read"))?;
    writer.write(ImageMetaKey::Client, Some(record_text(&client)), LIMIT)
}

/// Identifies this machine and boot. Without a machine ID, a record cannot prove a client dead.
pub fn this_boot(root: &Root) -> ThisBoot {
    ThisBoot { machine: boot::machine(root), id: boot::id(root).unwrap_or_default() }
}

/// The record on an image while a child process rebuilds its object map. It names the child's Ceph
/// client, so it is only valid while that client lives. Dropping this removes it.
pub struct RebuildRecord {
    over: Option<Sender<()>>,
    removed: Receiver<()>,
}

impl RebuildRecord {
    /// Returns `None` if the image can have no record. Other nodes then see an ordinary client.
    pub fn begin(survey: &Survey, action: &Action) -> Option<Self> {
        let writer = writer_for_action(survey, action)?;
        let node = survey.node.name.clone();
        let (over, ended) = channel();
        let (done, removed) = channel::<()>();
        let work = move || {
            if let Err(failure) = hold_rebuild_record(writer, &node, &ended) {
                log::info!("the mark of the rebuild stays until a later run: {failure}");
            }
            drop(done);
        };
        std::thread::Builder::new().name("mark".to_owned()).spawn(work).ok()?;
        Some(Self { over: Some(over), removed })
    }
}

impl Drop for RebuildRecord {
    fn drop(&mut self) {
        drop(self.over.take());
        let _ = self.removed.recv_timeout(REMOVAL);
    }
}

/// Looks for the client, writes the record, and removes it when the rebuild has ended.
fn hold_rebuild_record(
    writer: ImageMetaWriter,
    node: &str,
    ended: &Receiver<()>,
) -> Result<(), Failure> {
    let is_over = |pause| ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
    let record = |image: &OpenImageMetaWriter| {
        let Some(rebuild) = client(image, &writer.id, node)? else { return Ok(false) };
        image.write(ImageMetaKey::Rebuild, Some(&record_text(&rebuild)))?;
        Ok(true)
    };
    let open = || writer.clone().open(LIMIT);
    let Some(image) = record_until_over(open, record, is_over) else { return Ok(()) };
    let _ = ended.recv();
    image.write(ImageMetaKey::Rebuild, None)
}

/// Tries to `record` until that succeeds or the rebuild is over, as most are after the first pause.
/// A failure is tried again, on a new connection: a rebuild may take an hour, and it is what makes
/// the cluster slow. Returns the connection through which the record was written.
fn record_until_over<T>(
    mut open: impl FnMut() -> Result<T, Failure>,
    mut record: impl FnMut(&T) -> Result<bool, Failure>,
    is_over: impl Fn(Duration) -> bool,
) -> Option<T> {
    let mut pause = FIRST_PAUSE;
    let mut kept = None;
    while !is_over(pause) {
        let image = kept.take().map_or_else(&mut open, Ok);
        match image.and_then(|image| Ok((record(&image)?, image))) {
            Ok((true, image)) => return Some(image),
            Ok((false, image)) => kept = Some(image),
            Err(failure) => log::info!("the rebuild is not marked yet: {failure}"),
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
    None
}

/// Finds the watcher that belongs to a child process. A watch cookie is the memory address of the
/// watch's librados object in that process (`get_cookie` in Ceph's `src/osdc/Objecter.h`).
fn client(image: &OpenImageMetaWriter, id: &str, node: &str) -> Result<Option<Rebuild>, Failure> {
    let watchers = image.watchers()?;
    let own = watchers.into_iter().find(|watcher| children::have_address(watcher.cookie));
    Ok(own.map(|watcher| Rebuild {
        image: id.to_owned(),
        node: node.to_owned(),
        client: watcher.client,
        address: watcher.address,
    }))
}

fn writer_for_disk(survey: &Survey, disk: &DiskFacts) -> Option<ImageMetaWriter> {
    let storage = survey.storage_of(disk)?;
    allow_storage(storage).ok()?;
    let connection = storage.connection.clone();
    let id = disk.facts().map(|facts| facts.id.clone()).filter(|id| !id.is_empty())?;
    Some(ImageMetaWriter { connection, spec: disk.spec()?, id })
}

/// Returns a writer for the image of an action, or `None` if it cannot have metadata (format 1).
fn writer_for_action(survey: &Survey, action: &Action) -> Option<ImageMetaWriter> {
    let storage = survey.storages.get(&action.target.storage)?;
    let id = action.target.id.clone().filter(|id| !id.is_empty())?;
    Some(ImageMetaWriter {
        connection: storage.connection.clone(),
        spec: action.target.spec.clone(),
        id,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// Returns the number of the connection that writes, given what each try answers.
    fn recording_connection(answers: Vec<Result<bool, Failure>>) -> Option<u32> {
        let (mut connections, mut answers) = (1.., answers.into_iter());
        record_until_over(
            || Ok(connections.next().unwrap()),
            |_| answers.next().unwrap(),
            |_| false,
        )
    }

    #[test]
    fn a_rebuild_is_recorded_although_ceph_did_not_answer_at_first() {
        let late = Err(Failure::late("read the watchers"));
        assert_eq!(recording_connection(vec![late, Ok(false), Ok(true)]), Some(2));
    }

    #[test]
    fn one_connection_is_enough_to_wait_for_the_rebuilds_client() {
        assert_eq!(recording_connection(vec![Ok(false), Ok(false), Ok(true)]), Some(1));
    }

    #[test]
    fn the_tries_end_with_the_rebuild() {
        let tries = Cell::new(0);
        let open = || {
            tries.set(tries.get() + 1);
            Err::<(), _>(Failure::late("connect"))
        };
        assert_eq!(record_until_over(open, |()| Ok(true), |_| tries.get() == 3), None);
        assert_eq!(tries.get(), 3);
    }
}
