//! Runs the guest's own script: the one that it had before ours. Proxmox VE allows one script
//! per guest, so ours calls the other with the same arguments. `commands::hook::ending` decides
//! when.
//!
//! That script is encoded in the snippet's name ([`crate::read::pve::our_snippet`]), and
//! so in the guest's `hookscript:`, which only root may set (`PVE::API2::Qemu`, `PVE::LXC`):
//! * it belongs to the guest and not to its number: it goes when the guest is destroyed, and
//!   Proxmox VE copies it with the config to a clone, a snapshot, a backup, another node, and
//!   brings it back with a rollback or a restore;
//! * nothing else does all that: a clone gets a new `smbios1` uuid, a restore may keep it,
//!   `vmgenid` is new after a rollback, and a container has neither;
//! * the snippet needs no tool and no file to know it.
//!
//! The first release recorded it in a file per VMID instead ([`crate::legacy::own_script_files`]).

use crate::base::plain::plain;
use crate::change::hook::phase::HookPhase;
use crate::change::hook::verdict_fd;
use crate::change::permitted::run_command;
use crate::facts::pve::our_snippet::innermost;
use crate::facts::pve::snippet::parse;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::legacy::own_script_files;
use crate::read::pve::our_snippet::is_ours;
use crate::read::pve::start_trigger::{DEFERRED, above};
use crate::read::pve::{hookscript, snippet, storage};
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::process::{exec_program, pass_through};
use crate::sys::root::Root;
use anyhow::{Error, Result, ensure};
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

/// The environment variable that lists the enclosing hook calls, to detect recursion through
/// guests' own scripts: `516/pre-start/4242`, with the PID of the hook.
const CALLS: &str = "RBD_PREFLIGHT_CHAIN";

/// The guest's own script, if any, for one invocation of the hook.
#[derive(Debug, Clone)]
pub struct OwnScript {
    root: Root,
    vmid: u32,
    phase: HookPhase,
    /// The volume ID of the guest's own script, from the snippet's name.
    volid: Option<String>,
}

/// A guest's own script that is ready to run.
pub struct Script {
    pub volid: String,
    path: PathBuf,
    arguments: [OsString; 2],
    calls: String,
}

impl Script {
    /// Replaces this process with the script. Returns only if that fails.
    pub fn exec(&self) -> Error {
        self.explain(exec_program(&self.path, &self.arguments, &self.environment()))
    }

    pub fn run(&self) -> Result<ExitStatus> {
        let status = pass_through(&self.path, &self.arguments, &self.environment())
            .map_err(|error| self.explain(error))?;
        // `env` and the shells exit with 127 if they cannot find a program.
        if let Some(cause) = (status.code() == Some(127)).then(|| self.likely_cause()).flatten() {
            say(&cause);
        }
        Ok(status)
    }

    fn likely_cause(&self) -> Option<String> {
        Some(format!("{} {}", self.volid, hookscript::why_it_failed(&self.path)?))
    }

    fn explain(&self, error: std::io::Error) -> Error {
        self.likely_cause().iter().for_each(|cause| say(cause));
        Error::new(error).context(format!("cannot run {}", self.volid))
    }

    pub fn run_to_success(&self) -> Result<()> {
        let status = self.run()?;
        ensure!(status.success(), "{} failed: {}", self.volid, describe(status));
        Ok(())
    }

    /// The script may leave a process running that starts guests later, so it gets none of our
    /// variables that would then mislead the hook.
    fn environment(&self) -> [(&str, Option<&str>); 3] {
        [(CALLS, Some(&self.calls)), (DEFERRED, None), (verdict_fd::VARIABLE, None)]
    }
}

impl OwnScript {
    /// `volid` is the volume ID of the guest's own script, from the snippet's name.
    pub fn new(root: &Root, vmid: u32, phase: HookPhase, volid: Option<String>) -> Self {
        // A snippet name from an older release may make our snippet call itself.
        let volid = volid.and_then(|volid| innermost(&volid));
        Self { root: root.clone(), vmid, phase, volid }
    }

    /// Whether the guest has its own script, or release 0.1.0 has recorded one for its VMID.
    pub fn is_expected(&self) -> bool {
        let is_recorded = |directory| self.root.path(format!("{directory}/{}", self.vmid)).exists();
        self.volid.is_some()
            || is_recorded(own_script_files::DIRECTORY)
            || is_recorded(own_script_files::SNAPSHOTS)
    }

    /// Returns the volume ID of the script: the one in the snippet's name, or else the one that
    /// release 0.1.0 recorded, if it belongs to this guest.
    ///
    /// # Errors
    /// /etc/pve is away, so it is not known whether there is such a record.
    pub fn volid(&self) -> Result<Option<String>> {
        if self.volid.is_some() {
            return Ok(self.volid.clone());
        }
        let read = || Ok(own_script_files::script_to_run(&self.root, self.vmid));
        match read_without_outage(&self.root, Duration::ZERO, read)? {
            Ok(volid) => Ok(volid),
            Err(doubt) => {
                if self.phase == HookPhase::PreStart {
                    say(&doubt);
                }
                Ok(None)
            }
        }
    }

    /// Returns the value of [`CALLS`] for the script, or `None` if this call is recursive.
    fn calls(&self) -> Option<String> {
        // Process ancestry comes from the real /proc, whatever `--root` says.
        let lineage: Vec<u32> = above(&Root::new("/"), std::process::id()).collect();
        let inherited = std::env::var(CALLS).unwrap_or_default();
        extend_calls(&inherited, self.vmid, &self.phase, &lineage)
    }

    /// Finds the script with this volume ID. Returns `None` if this call is recursive.
    pub fn locate(&self, volid: &str) -> Result<Option<Script>> {
        let Some(calls) = self.calls() else {
            say(&format!("{volid} called this hook itself, so it is not run again"));
            return Ok(None);
        };
        let find_path = || -> Result<_> {
            let storages = storage::load(&self.root)?;
            let is_unmounted = snippet::unmounted_storage(&self.root, &storages, volid).is_some();
            Ok((snippet::locate(&self.root, &storages, volid)?, is_unmounted))
        };
        let (path, is_unmounted) = match find_path() {
            Ok(found) => found,
            // Only a failure can be due to an outage of /etc/pve.
            Err(_) => read_without_outage(&self.root, Duration::ZERO, find_path)?,
        };
        if is_unmounted || !self.root.path(&path).exists() {
            self.activate_storage_of(volid)?;
        }
        snippet::check(&self.root, &path, volid).map_err(Error::msg)?;
        let path = self.root.path(path);
        if is_ours(&path) {
            say(&format!("{volid} is this hook itself, so it is not run again"));
            return Ok(None);
        }
        let arguments = [self.vmid.to_string().into(), self.phase.name().into()];
        Ok(Some(Script { volid: volid.to_owned(), path, arguments, calls }))
    }

    /// Has a script's storage mounted, if the installed Proxmox VE would have done so for it.
    fn activate_storage_of(&self, volid: &str) -> Result<()> {
        let Some((storage, _)) = parse(volid) else { return Ok(()) };
        if hookscript::activates_storage(&self.root) == Ok(false) {
            return Ok(());
        }
        let task = DelegatedTask::ActivateStorage { storage: storage.to_owned() };
        run_command(&self.root, &Permit::for_task(task))
    }
}

/// Appends this call to the list of enclosing calls. Returns `None` if it is already listed.
/// `lineage` is this process and its ancestors. The call of any other process is over, and was
/// inherited from something that its script has left running.
fn extend_calls(calls: &str, vmid: u32, phase: &HookPhase, lineage: &[u32]) -> Option<String> {
    let this_call = format!("{vmid}/{}", phase.name());
    let mut enclosing = Vec::new();
    for (call, pid) in calls.split(' ').filter_map(|call| call.rsplit_once('/')) {
        if pid.parse().is_ok_and(|pid| lineage.contains(&pid)) {
            if call == this_call {
                return None;
            }
            enclosing.push(format!("{call}/{pid}"));
        }
    }
    enclosing.push(format!("{this_call}/{}", std::process::id()));
    Some(enclosing.join(" "))
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, signal) => format!("got signal {}", signal.unwrap_or_default()),
    }
}

fn say(line: &str) {
    errln!("rbd-preflight: {}", plain(line));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Extends the list for a pre-start call below the process 42.
    fn extend(calls: &str, vmid: u32) -> Option<String> {
        extend_calls(calls, vmid, &HookPhase::PreStart, &[std::process::id(), 42])
    }

    #[test]
    fn a_call_is_never_part_of_itself() {
        let pid = std::process::id();
        let calls = extend("", 516).unwrap();
        assert_eq!(calls, format!("516/pre-start/{pid}"));
        assert_eq!(extend(&calls, 516), None);
        let other = extend("516/pre-start/42", 517).unwrap();
        assert_eq!(other, format!("516/pre-start/42 517/pre-start/{pid}"));
        assert_eq!(extend(&other, 516), None);
        // A script that starts its guest again after a stop is no loop.
        assert!(extend("516/post-stop/42", 516).is_some());
    }

    /// Earlier releases list their calls without a PID.
    #[test]
    fn a_call_that_is_over_is_dropped() {
        for calls in ["516/pre-start/0", "516/pre-start"] {
            assert_eq!(extend(calls, 516), extend("", 516), "{calls}");
        }
    }
}
