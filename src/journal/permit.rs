//! Permits. Every function that changes something outside this tool's own directories needs one,
//! so code that has none does not compile. A permit names the one change that it allows, and the
//! function learns from it what to change.
//!
//! [`Request::make`] issues a permit for one change to one target. By then the target has been
//! locked and reread, the safety rules allow the change, and it is recorded in the journal:
//!
//! ```
//! use rbd_preflight::journal::permit::Permit;
//! use rbd_preflight::read::ceph::ffi::Image;
//! use rbd_preflight::rbd::action::Action;
//!
//! fn take_lock(permit: &Permit<Action>, image: &Image) {
//!     let _ = image.acquire_lock(permit);
//! }
//! ```
//!
//! Nobody can take a lock without a permit or with one for something else, or make one up:
//!
//! ```compile_fail,E0061
//! use rbd_preflight::read::ceph::ffi::Image;
//!
//! fn take_lock(image: &Image) {
//!     let _ = image.acquire_lock();
//! }
//! ```
//!
//! ```compile_fail,E0308
//! use rbd_preflight::journal::permit::Permit;
//! use rbd_preflight::journal::unrecorded::DelegatedTask;
//! use rbd_preflight::read::ceph::ffi::Image;
//!
//! fn take_lock(image: &Image) {
//!     let _ = image.acquire_lock(&Permit::for_task(DelegatedTask::LoadModule));
//! }
//! ```
//!
//! ```compile_fail,E0451
//! use rbd_preflight::journal::permit::Permit;
//!
//! let made_up = Permit { change: () };
//! ```
//!
//! Nor can a permit be copied:
//!
//! ```compile_fail,E0382
//! use rbd_preflight::journal::permit::Permit;
//!
//! fn change_twice<C>(permit: Permit<C>, change: fn(Permit<C>)) {
//!     change(permit);
//!     change(permit);
//! }
//! ```

use crate::base::reading::error_text;
use crate::facts::run_id::RunId;
use crate::journal::unrecorded::{DelegatedTask, OwnFile, RecordChange};
use crate::journal::{ChangeResult, Intent, Journal};
use crate::sys::time::now;
use anyhow::{Result, anyhow};

/// Allows one change, of type `C`.
#[derive(Debug)]
#[must_use = "a permit that is not used changes nothing"]
pub struct Permit<C> {
    change: C,
}

impl<C> Permit<C> {
    /// What this permit allows.
    pub fn change(&self) -> &C {
        &self.change
    }
}

impl Permit<DelegatedTask> {
    pub fn for_task(change: DelegatedTask) -> Self {
        Self { change }
    }
}

impl Permit<OwnFile> {
    pub fn for_own_file(change: OwnFile) -> Self {
        Self { change }
    }
}

impl Permit<RecordChange> {
    pub fn for_record(change: RecordChange) -> Self {
        Self { change }
    }
}

/// A lock that excludes other processes while a change of type `C` is made.
pub trait ChangeGuard<C> {
    /// Whether the lock covers the target of this change.
    fn covers(&self, change: &C) -> bool;
}

/// The command that makes the change takes Proxmox VE's own lock, as `qm set` does.
pub struct LockedByCommand;

/// A change that is about to be made.
pub struct Request<'a, C> {
    pub journal: &'a Journal,
    pub run: &'a RunId,
    /// Held until the change is over.
    pub lock: &'a dyn ChangeGuard<C>,
    pub change: C,
    /// What the journal records.
    pub intent: Intent,
    /// Whether the change re-enables features that were disabled earlier. The journal already
    /// announces it, so it is made even if the journal cannot be written.
    pub is_owed: bool,
}

impl<C> Request<'_, C> {
    /// Makes the change if the lock covers it and `judge` still allows it after a fresh reading of
    /// the target, and records it in the journal before and after. The compiler cannot know whether
    /// `judge` asks the safety rules: read it wherever this is called.
    pub fn make<T: ChangeResult>(
        self,
        judge: impl FnOnce(&C) -> Result<()>,
        make: impl FnOnce(Permit<C>) -> T,
    ) -> T {
        if !self.lock.covers(&self.change) {
            return T::refused(anyhow!("this run has not locked what it would change"));
        }
        if let Err(refusal) = judge(&self.change) {
            return T::refused(refusal);
        }
        let recorded = self.journal.intent(self.run, now().as_secs(), self.intent);
        let permit = Permit { change: self.change };
        match recorded {
            Ok(record) => self.journal.between(record, || make(permit)),
            Err(error) if self.is_owed => {
                log::error!(
                    "a change that has to be completed is made although {}",
                    error_text(&error)
                );
                make(permit)
            }
            Err(error) => T::refused(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{self, new_run_id};
    use crate::rbd::action::ActionResult;
    use crate::sys::root::Root;
    use anyhow::bail;
    use std::assert_matches;
    use std::cell::Cell;

    /// The lock of the target with this number.
    struct LockOf(u8);

    impl ChangeGuard<u8> for LockOf {
        fn covers(&self, change: &u8) -> bool {
            self.0 == *change
        }
    }

    fn request<'a>(journal: &'a Journal, run: &'a RunId, is_owed: bool) -> Request<'a, u8> {
        let intent = Intent::default();
        Request { journal, run, lock: &LockOf(7), change: 7, intent, is_owed }
    }

    #[test]
    fn a_change_is_in_the_journal_before_it_is_made() {
        let directory = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Root::new(directory.path()));
        let result = request(&journal, &new_run_id(), false).make(
            |_| Ok(()),
            |permit| {
                assert_eq!(*permit.change(), 7);
                assert_eq!(journal.read_all().unwrap().0.len(), 1);
                ActionResult::done()
            },
        );
        assert_matches!(result, ActionResult::Done { .. });
        assert_eq!(journal.read_all().unwrap().0.len(), 2);
    }

    #[test]
    fn what_the_rules_refuse_is_neither_made_nor_recorded() {
        let directory = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Root::new(directory.path()));
        let result = request(&journal, &new_run_id(), true)
            .make(|_| bail!("in use"), |_| -> ActionResult { unreachable!() });
        assert_eq!(result, ActionResult::withheld("in use"));
        assert_eq!(journal.read_all().unwrap().0.len(), 0);
    }

    #[test]
    fn the_lock_of_another_target_allows_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (journal, run) = (Journal::open(&Root::new(directory.path())), new_run_id());
        let request = Request { lock: &LockOf(8), ..request(&journal, &run, true) };
        let result = request.make(|_| Ok(()), |_| ActionResult::done());
        assert_eq!(result, ActionResult::withheld("this run has not locked what it would change"));
        assert_eq!(journal.read_all().unwrap().0.len(), 0);
    }

    #[test]
    fn without_a_journal_only_a_change_that_is_owed_is_made() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::create_dir_all(root.path("/var/lib")).unwrap();
        // A file stands where the journal's directory would be.
        std::fs::write(root.path(journal::DIRECTORY), "").unwrap();
        let journal = Journal::open(&root);
        for is_owed in [false, true] {
            let made = Cell::new(false);
            let _ = request(&journal, &new_run_id(), is_owed).make(
                |_| Ok(()),
                |_| {
                    made.set(true);
                    ActionResult::done()
                },
            );
            assert_eq!(made.get(), is_owed);
        }
    }
}
