//! The files of deferred starts in `/run/rbd-preflight`. Nothing here outlives a reboot.
//!
//! | file | written by | content |
//! |---|---|---|
//! | `put-off,VMID` | the hook | that the guest has to wait, and in which episode |
//! | `late-start-request.json` | `start --all --onboot` | what a person asks of a running service |
//! | `late-start-ledger.json` | the service | each guest's state, and what people have done |
//! | `late-start` | | the service's lock |

use crate::flow::deferred_starts::ledger::{HookNote, Ledger, PersonRequest};
use crate::journal::run_files::{read_json, write_json};
use crate::sys::private_dir::{PrivateDir, RUN, lock_within};
use crate::sys::root::Root;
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
const REQUEST: &str = "late-start-request.json";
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

/// The content of a note's file. After an upgrade or a downgrade, another release reads it.
#[derive(Serialize, Deserialize)]
struct NoteFile {
    note: HookNote,
}

pub fn write_note(root: &Root, vmid: u32, note: &HookNote) -> Result<()> {
    write_json(root, &format!("{NOTE}{vmid}"), &NoteFile { note: note.clone() })
}

/// The notes that can be read, by VMID.
pub fn read_notes(root: &Root) -> Result<BTreeMap<u32, HookNote>> {
    let mut notes = BTreeMap::new();
    for name in root.names(RUN)? {
        let Some(Ok(vmid)) = name.strip_prefix(NOTE).map(str::parse) else { continue };
        if let Ok(Some(NoteFile { note })) = read_json(root, &name) {
            notes.insert(vmid, note);
        }
    }
    Ok(notes)
}

pub fn write_request(root: &Root, request: &PersonRequest) -> Result<()> {
    write_json(root, REQUEST, request)
}

pub fn read_request(root: &Root) -> Result<Option<PersonRequest>> {
    read_json(root, REQUEST)
}

pub fn write_ledger(root: &Root, ledger: &Ledger) -> Result<()> {
    write_json(root, LEDGER, ledger)
}

pub fn read_ledger(root: &Root) -> Result<Ledger> {
    Ok(read_json(root, LEDGER)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
    fn a_note_has_the_format_that_the_last_release_reads() {
        let (_directory, root) = node();
        let note = HookNote { reason: "no Ceph".to_owned(), ..HookNote::default() };
        write_note(&root, 516, &note).unwrap();
        let zero = json!({ "secs": 0, "nanos": 0 });
        let expected = json!({ "note": { "episode": zero, "at": zero, "reason": "no Ceph" } });
        assert_eq!(read_json(&root, "put-off,516").unwrap(), Some(expected));
    }
}
