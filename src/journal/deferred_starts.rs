//! The files of deferred starts in `/run/rbd-preflight`. Nothing here outlives a reboot.
//!
//! | file | written by | content |
//! |---|---|---|
//! | `put-off,VMID` | the hook | that the guest has to wait, and in which episode |
//! | `late-start-ledger.json` | the service | each guest's state, and who began each bulk start |
//! | `late-start` | | the service's lock |
//!
//! The files of an earlier release's service, which has no ledger, are read too. It writes into the
//! notes, deletes a note when it is done with the guest, and lists who waits in `late-start.json`.

use crate::flow::deferred_starts::ledger::{
    CloseReason, EntryState, HookNote, Ledger, LedgerEntry,
};
use crate::journal::run_files::{read_json, write_json};
use crate::sys::private_dir::{PrivateDir, RUN, lock_within};
use crate::sys::root::Root;
use crate::sys::time::{now, since_boot};
use anyhow::Result;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

/// The service's unit.
pub const UNIT: &str = "rbd-preflight-late-start.service";
const LOCK: &str = "late-start";
const LEDGER: &str = "late-start-ledger.json";
/// The name of a note, before the guest's VMID.
const NOTE: &str = "put-off,";
/// How long to retry the lock. A hook holds it briefly to test whether the service is running.
const SERVICE_LOCK_WAIT: Duration = Duration::from_secs(2);

/// The lock that allows only one process at a time to make deferred starts.
#[derive(Debug)]
#[must_use = "the right is gone as soon as this is dropped"]
pub struct ServiceLock {
    _lock: Flock<File>,
}

impl ServiceLock {
    /// Takes the lock, or returns `None` if another process holds it.
    pub fn take(root: &Root) -> Result<Option<Self>> {
        let file =
            PrivateDir::create(&root.path(RUN))?.file(LOCK, OFlag::O_CREAT | OFlag::O_RDWR)?;
        match lock_within(file, FlockArg::LockExclusiveNonblock, SERVICE_LOCK_WAIT) {
            Ok(lock) => Ok(Some(Self { _lock: lock })),
            Err((_, Errno::EWOULDBLOCK)) => Ok(None),
            Err((_, errno)) => Err(errno.into()),
        }
    }
}

pub fn service_runs(root: &Root) -> bool {
    let file = || PrivateDir::open(&root.path(RUN)).ok()??.try_file(LOCK, OFlag::O_RDWR).ok()?;
    file().is_some_and(|file| {
        matches!(Flock::lock(file, FlockArg::LockSharedNonblock), Err((_, Errno::EWOULDBLOCK)))
    })
}

/// A note of any release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct NoteFile {
    /// When it was written, in seconds since 1970. A service without a ledger needs it.
    at: u64,
    note: Option<HookNote>,
    /// The rest is only in old notes. Times are in milliseconds since the boot.
    #[serde(skip_serializing)]
    deferred: Option<u64>,
    #[serde(skip_serializing)]
    asked: Option<u64>,
    #[serde(skip_serializing)]
    handed_back: bool,
}

pub fn write_note(root: &Root, vmid: u32, note: &HookNote) -> Result<()> {
    let file = NoteFile { at: now().as_secs(), note: Some(note.clone()), ..NoteFile::default() };
    write_json(root, &format!("{NOTE}{vmid}"), &file)
}

/// The notes, by VMID. What an old note says is in the ledger.
pub fn read_notes(root: &Root) -> Result<BTreeMap<u32, HookNote>> {
    let files = read_note_files(root)?.into_iter();
    Ok(files.map(|(vmid, file)| (vmid, file.note.unwrap_or_default())).collect())
}

fn read_note_files(root: &Root) -> Result<BTreeMap<u32, NoteFile>> {
    let note = |name: &String| {
        Some((name.strip_prefix(NOTE)?.parse().ok()?, read_json(root, name).ok()??))
    };
    Ok(root.names(RUN)?.iter().filter_map(note).collect())
}

pub fn write_ledger(root: &Root, ledger: &Ledger) -> Result<()> {
    write_json(root, LEDGER, ledger)
}

pub fn read_ledger(root: &Root) -> Result<Ledger> {
    read_json(root, LEDGER)?.map_or_else(|| ledger_of_old_files(root), Ok)
}

/// Builds a ledger from the files of a release that had none. It is empty if there are no such
/// files.
fn ledger_of_old_files(root: &Root) -> Result<Ledger> {
    #[derive(Deserialize)]
    struct OldState {
        waiting: BTreeMap<u32, String>,
    }
    let mut ledger = Ledger::default();
    for (vmid, old) in read_note_files(root)?.into_iter().filter(|(_, it)| it.note.is_none()) {
        // If the clock was set since, too early is better than too late.
        let age = now().as_secs().checked_sub(old.at).map(Duration::from_secs);
        let by_clock = since_boot().saturating_sub(age.unwrap_or(Duration::MAX));
        let mut entry = LedgerEntry::waiting(
            old.deferred.map_or(by_clock, Duration::from_millis),
            String::new(),
        );
        if old.handed_back {
            entry.state =
                EntryState::Closed { close_reason: CloseReason::Failed(None), is_reported: true };
        }
        ledger.entries.insert(vmid, entry);
        ledger.asked = ledger.asked.max(old.asked.map(Duration::from_millis));
    }
    // Containers that failed before the hook may be missing there. A service that takes over an
    // open ledger repeats all failed starts.
    let state = read_json::<OldState>(root, "late-start.json").ok().flatten();
    ledger.is_open = !ledger.entries.is_empty() || state.is_some_and(|it| !it.waiting.is_empty());
    // So that no bulk start of the past is taken for the boot's.
    ledger.is_start_all_over = ledger.is_open;
    Ok(ledger)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> (tempfile::TempDir, Root) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        (directory, root)
    }

    #[test]
    fn one_process_is_the_service() {
        let (_directory, root) = node();
        assert!(!service_runs(&root));
        let lock = ServiceLock::take(&root).unwrap().unwrap();
        assert!(service_runs(&root));
        drop(lock);
        assert!(!service_runs(&root));
    }

    #[test]
    fn a_new_note_opens_no_ledger() {
        let (_directory, root) = node();
        assert_eq!(read_notes(&root).unwrap(), BTreeMap::new());
        let note = HookNote { at: Duration::from_secs(7), ..HookNote::default() };
        write_note(&root, 516, &note).unwrap();
        assert_eq!(read_notes(&root).unwrap(), BTreeMap::from([(516, note)]));
        assert_eq!(read_ledger(&root).unwrap(), Ledger::default());
    }

    #[test]
    fn the_notes_of_earlier_releases_become_a_ledger() {
        let (_directory, root) = node();
        std::fs::create_dir_all(root.path(RUN)).unwrap();
        for (vmid, text) in [
            (516, r#"{"at":1}"#),
            (517, r#"{"at":18446744073709551615}"#),
            (518, r#"{"at":1,"deferred":9000,"asked":12000,"failures":1,"handed_back":false}"#),
            (519, r#"{"at":1,"deferred":9000,"failures":0,"handed_back":true}"#),
        ] {
            std::fs::write(root.path(RUN).join(format!("put-off,{vmid}")), text).unwrap();
        }
        let ledger = read_ledger(&root).unwrap();
        let state = |entry: &LedgerEntry| {
            (entry.episode.as_secs(), matches!(entry.state, EntryState::Waiting(_)))
        };
        let states: Vec<_> = ledger.entries.values().map(state).collect();
        assert_eq!(states, [(0, true), (0, true), (9, true), (9, false)]);
        assert!(ledger.is_open && ledger.asked == Some(Duration::from_secs(12)));
    }
}
