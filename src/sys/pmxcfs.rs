//! The rule for an outage of /etc/pve, and how a reading notices one.
//!
//! /etc/pve is served by pmxcfs. While `pve-cluster` restarts, the directory is empty. After pmxcfs
//! has crashed, every access fails, except that the kernel answers `stat` from its cache for up to
//! a second. Either way, guests, settings, ceph.conf and the keyrings seem to be missing, also to
//! librados and `rbd`.
//!
//! # The rule
//!
//! 1. **A reading that overlapped an outage proves nothing about what is missing,** even if the
//!    outage is over by its end. Its result is replaced by the error [`Outage`], so it causes no
//!    refusal, alarm or repair, and replaces nothing that is stored. A caller that has time reads
//!    again ([`read_without_outage`]). A change that has failed during an outage is planned again.
//! 2. **A risk to data that such a reading has seen stands,** until it is repaired or read as gone.
//!    The error carries the survey for that purpose alone ([`crate::flow::repair`]).
//! 3. **Before a start, the hook waits up to 15 s for /etc/pve.** In `mode: report`, for a
//!    migration and in its other phases, it waits only to find the guest's own script.
//!
//! So wrap a whole reading in [`read_without_outage`] or an [`OutageCheck`], and do not guard the
//! single files in it. Only the outermost layer should read again, because it drops whatever an
//! inner one has read after the outage.
//!
//! # How an outage is noticed
//!
//! pmxcfs's start time is read before and after the reading. It has whole seconds, which is enough,
//! because a new pmxcfs answers nothing in its first second (`cfs_loop_start_worker`). The mount's
//! ID and device number would not do, since the next mount gets the same ones.
//!
//! **Never keep a file in /etc/pve open to notice an outage.** After a crash, pmxcfs cannot remove
//! its old mount while a file there is open, and so cannot start again.

use crate::facts::outage::Outage;
use crate::sys::limited_read::read_config;
use crate::sys::retry::until_ok;
use crate::sys::root::Root;
use anyhow::Result;
use libc::{EMFILE, ENFILE, ENOMEM};
use std::io::ErrorKind::{NotFound, PermissionDenied};
use std::time::Duration;

/// pmxcfs generates this file for each read, so no cache answers in its place.
const VERSION_FILE: &str = "/etc/pve/.version";
const RESTARTED: &str = "pmxcfs (pve-cluster.service) has restarted while /etc/pve was being read";

#[derive(Debug, PartialEq, Eq)]
enum Pmxcfs {
    Away,
    /// It answers, with the line of [`VERSION_FILE`] that has its start time. There is no such line
    /// for a user who may not read that file, or in a plain directory tree.
    Serving(Option<String>),
    /// This process lacks the resources to ask, so its other reads fail with that error too.
    Unknown,
}

impl Pmxcfs {
    fn ask(root: &Root) -> Self {
        match read_config(root.path(VERSION_FILE)) {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                let line = text.lines().find(|line| line.contains("\"starttime\""));
                Self::Serving(line.map(str::to_owned))
            }
            Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => {
                // A machine without Proxmox VE has nothing that could be away.
                if root.has_pmxcfs() || root.is_pve() == Ok(false) {
                    Self::Serving(None)
                } else {
                    Self::Away
                }
            }
            Err(error) if matches!(error.raw_os_error(), Some(EMFILE | ENFILE | ENOMEM)) => {
                Self::Unknown
            }
            Err(_) => Self::Away,
        }
    }
}

/// Notices an outage between its beginning and its end.
#[must_use = "only `end` says whether there was an outage"]
pub struct OutageCheck<'a> {
    root: &'a Root,
    before: Pmxcfs,
}

impl<'a> OutageCheck<'a> {
    /// Begins a check around work that is done even while /etc/pve is away.
    pub fn begin(root: &'a Root) -> Self {
        Self { root, before: Pmxcfs::ask(root) }
    }

    /// Begins a check around a reading that is pointless while /etc/pve is away.
    pub fn begin_if_mounted(root: &'a Root) -> Result<Self, Outage> {
        let check = Self::begin(root);
        if check.before == Pmxcfs::Away {
            return Err(Outage::new(root.pmxcfs_is_away()));
        }
        Ok(check)
    }

    /// Fails if /etc/pve was away at any time since the beginning.
    pub fn end(self) -> Result<(), Outage> {
        let over = || Outage { is_over: true, ..Outage::new(RESTARTED) };
        match (self.before, Pmxcfs::ask(self.root)) {
            (_, Pmxcfs::Away) => Err(Outage::new(self.root.pmxcfs_is_away())),
            (Pmxcfs::Away, _) => Err(over()),
            (Pmxcfs::Serving(before), Pmxcfs::Serving(now)) if now != before => Err(over()),
            _ => Ok(()),
        }
    }
}

/// Fails if /etc/pve is away right now.
pub fn ensure_mounted(root: &Root) -> Result<(), Outage> {
    OutageCheck::begin_if_mounted(root).map(drop)
}

/// Returns the result of a call of `read` that no outage has overlapped. If /etc/pve goes during
/// the first call, this waits up to `wait` for its return, and reads again.
///
/// # Errors
/// The error of `read`, or [`Outage`] if /etc/pve is away to begin with, or does not return.
pub fn read_without_outage<T>(
    root: &Root,
    wait: Duration,
    mut read: impl FnMut() -> Result<T>,
) -> Result<T> {
    let check = OutageCheck::begin_if_mounted(root)?;
    let result = read();
    if check.end().is_ok() {
        return result;
    }
    retry_during_outage(wait, || read_once(root, &mut read))
}

/// Like [`read_without_outage`], but also waits if /etc/pve is away to begin with. This is for a
/// run that is already at work.
pub fn read_when_mounted<T>(
    root: &Root,
    wait: Duration,
    mut read: impl FnMut() -> Result<T>,
) -> Result<T> {
    match read_once(root, &mut read) {
        // The wait begins only now, because the reading may have taken longer than it.
        Err(error) if error.is::<Outage>() => {
            retry_during_outage(wait, || read_once(root, &mut read))
        }
        result => result,
    }
}

/// Returns the result of `read`, or [`Outage`] if /etc/pve was away at any time during the call.
pub fn read_once<T>(root: &Root, read: impl FnOnce() -> Result<T>) -> Result<T> {
    let check = OutageCheck::begin_if_mounted(root)?;
    let result = read();
    check.end()?;
    result
}

/// Repeats `attempt` for up to `wait`, as long as it fails with [`Outage`].
pub fn retry_during_outage<T>(wait: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    until_ok(wait, || match attempt() {
        Err(error) if error.is::<Outage>() => Err(error),
        result => Ok(result),
    })?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::own_process::in_own_process;
    use crate::testing::{make_unreadable, put, tree};
    use anyhow::bail;
    use std::process::Command;

    fn start(root: &Root, at: u32, guest_list: u32) {
        let text = format!("{{\n\"starttime\": {at},\n\"vmlist\": {guest_list},\n}}\n");
        put(root, VERSION_FILE, text);
        put(root, "/etc/pve/nodes/pve1/x", "");
    }

    fn stop(root: &Root) {
        std::fs::remove_dir_all(root.path("/etc/pve")).unwrap();
    }

    fn node() -> (tempfile::TempDir, Root) {
        let (directory, root) = tree(&[("/var/lib/pve-cluster/config.db", "")]);
        start(&root, 100, 1);
        (directory, root)
    }

    /// Returns whether the outage is over, or `None` if none is noticed.
    fn noticed(meanwhile: impl FnOnce(&Root)) -> Option<bool> {
        let (_directory, root) = node();
        let check = OutageCheck::begin(&root);
        meanwhile(&root);
        check.end().err().map(|outage| outage.is_over)
    }

    #[test]
    fn an_outage_is_noticed_whether_it_lasts_or_is_over() {
        assert_eq!(noticed(stop), Some(false));
        assert_eq!(noticed(|root| start(root, 101, 1)), Some(true));
        // After a crash, /etc/pve/nodes may still seem to exist.
        assert_eq!(noticed(|root| make_unreadable(root, VERSION_FILE)), Some(false));
    }

    #[test]
    fn a_change_of_the_files_is_no_outage_and_neither_is_a_machine_without_proxmox_ve() {
        assert_eq!(noticed(|root| start(root, 100, 2)), None);
        let (_directory, root) = tree::<&str>(&[]);
        assert!(OutageCheck::begin_if_mounted(&root).unwrap().end().is_ok());
    }

    #[test]
    fn a_lack_of_file_descriptors_is_not_blamed_on_pmxcfs() {
        in_own_process(|_| {
            let (_directory, root) = node();
            let check = OutageCheck::begin(&root);
            let limit = ["--nofile=3:", "--pid", &std::process::id().to_string()];
            assert!(Command::new("prlimit").args(limit).status().unwrap().success());
            assert!(check.end().is_ok());
            let read = || Ok(read_config(root.path("/etc/pve/nodes/pve1/x"))?);
            let error = read_without_outage(&root, Duration::ZERO, read).unwrap_err();
            assert!(error.to_string().contains("Too many open files"), "{error}");
        });
    }

    #[test]
    fn an_outage_that_has_begun_earlier_counts_too() {
        let (_directory, root) = node();
        stop(&root);
        assert!(OutageCheck::begin_if_mounted(&root).is_err());
        let check = OutageCheck::begin(&root);
        start(&root, 101, 1);
        assert!(check.end().is_err());
    }

    #[test]
    fn an_interrupted_reading_is_repeated_and_any_other_error_is_not() {
        let (_directory, root) = node();
        let mut calls = 0;
        let result = read_without_outage(&root, Duration::ZERO, || {
            calls += 1;
            start(&root, 101, 1);
            Ok(calls)
        });
        assert_eq!(result.unwrap(), 2);

        let result: Result<()> = read_without_outage(&root, Duration::from_secs(1), || {
            calls += 1;
            bail!("there is no such guest")
        });
        assert_eq!((result.unwrap_err().is::<Outage>(), calls), (false, 3));
    }

    #[test]
    fn a_reading_has_no_result_if_etc_pve_does_not_return() {
        let (_directory, root) = node();
        let result = read_without_outage(&root, Duration::from_millis(200), || {
            stop(&root);
            Ok(())
        });
        assert!(result.unwrap_err().is::<Outage>());
    }
}
