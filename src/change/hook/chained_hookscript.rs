//! Runs the chained hookscript: the one that a guest had before ours. Proxmox VE allows one script
//! per guest, so ours calls the other with the same arguments, after our own work in pre-start and
//! post-start, and before it in the stop phases.
//!
//! The chained script is encoded in the snippet's name ([`crate::read::pve::own_snippet`]), and
//! so in the guest's `hookscript:`, which only root may set (`PVE::API2::Qemu`, `PVE::LXC`):
//! * it belongs to the guest and not to its number: it goes when the guest is destroyed, and
//!   Proxmox VE copies it with the config to a clone, a snapshot, a backup, another node, and
//!   brings it back with a rollback or a restore;
//! * nothing else does all that: a clone gets a new `smbios1` uuid, a restore may keep it,
//!   `vmgenid` is new after a rollback, and a container has neither;
//! * the snippet needs no tool and no file to know it.
//!
//! The first release recorded it in a file per VMID instead ([`crate::legacy::hookscript_chain`]).

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::base::reading::error_text;
use crate::change::hook::phase::HookPhase;
use crate::change::hook::verdict_fd;
use crate::change::own_maps;
use crate::change::session::hookscript_refusal;
use crate::facts::pve::own_snippet::innermost;
use crate::legacy::hookscript_chain;
use crate::read::pve::own_snippet::is_ours;
use crate::read::pve::start_trigger::{DEFERRED, above};
use crate::read::pve::{snippet, storage};
use crate::sys::exit::exit_process;
use crate::sys::process::{end_as, exec_program, pass_through};
use crate::sys::root::Root;
use crate::sys::shutdown;
use anyhow::{Context, Result, ensure};
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

/// The environment variable that lists the enclosing hook calls, to detect recursion through
/// chained scripts: `516/pre-start/4242`, with the PID of the hook.
const CALLS: &str = "RBD_PREFLIGHT_CHAIN";
/// How long a refusal waits for a running change that must not be interrupted.
const WORK: Duration = Duration::from_secs(8);

/// The chained hookscript, if any, for one invocation of the hook.
#[derive(Debug, Clone)]
pub struct ChainedHookscript {
    root: Root,
    vmid: u32,
    phase: HookPhase,
    /// The volume ID of the chained hookscript, from the snippet's name.
    chained: Option<String>,
}

struct Script {
    volid: String,
    path: PathBuf,
    calls: String,
}

impl Script {
    /// The script may leave a process running that starts guests later, so it gets none of our
    /// variables that would then mislead the hook.
    fn environment(&self) -> [(&str, Option<&str>); 3] {
        [(CALLS, Some(&self.calls)), (DEFERRED, None), (verdict_fd::VARIABLE, None)]
    }
}

impl ChainedHookscript {
    /// `earlier` is the volume ID of the chained hookscript, from the snippet's name.
    pub fn new(root: &Root, vmid: u32, phase: HookPhase, chained: Option<String>) -> Self {
        // A snippet name from an older release may chain our snippet to itself.
        let chained = chained.and_then(|volid| innermost(&volid));
        Self { root: root.clone(), vmid, phase, chained }
    }

    /// Refuses the start before anything is changed if the chained hookscript cannot be run, since
    /// that would fail the start anyway.
    pub fn refuse_if_broken(&self) -> Option<Exit> {
        let volid = self.chained.as_deref()?;
        // A recursive call does not run the script again.
        self.calls()?;
        let storages = storage::load(&self.root).ok()?;
        let why = hookscript_refusal(&self.root, &storages, volid)?;
        Some(self.cannot(&anyhow::Error::msg(why)))
    }

    /// Exits the process while our own work is stuck. In pre-start, the chained script still gets
    /// its turn.
    pub fn end(&self, exit: Exit) -> ! {
        shutdown::begin();
        let exit =
            if self.phase == HookPhase::PreStart { self.run_after_check(exit) } else { exit };
        exit_process(exit)
    }

    /// Runs the chained hookscript unless our own check refused the start. If either one refuses,
    /// the devices that this process mapped are unmapped.
    pub fn run_after_check(&self, ours: Exit) -> Exit {
        shutdown::claim();
        let exit = if ours == Exit::Ready { self.exec_chained_script() } else { ours };
        if exit == Exit::Ready {
            own_maps::keep_mapped();
        } else {
            shutdown::await_work(WORK);
            own_maps::unmap_all();
        }
        exit
    }

    /// Runs the chained hookscript before our own work.
    pub fn run_before_check(&self) -> Exit {
        let run = || match self.script()? {
            Some(script) => self.wait_for(&script),
            None => Ok(()),
        };
        run().map_or_else(|error| self.cannot(&error), |()| Exit::Ready)
    }

    /// Execs the chained hookscript, so that Proxmox VE sees its exit status, signals and output.
    /// Returns if there is none or it cannot be run, which fails the start as it would without us.
    ///
    /// If this process has mapped disks, the script runs as a child instead, so that they can be
    /// unmapped if it fails. Its exit status is passed on.
    fn exec_chained_script(&self) -> Exit {
        let script = match self.script() {
            Ok(Some(script)) => script,
            Ok(None) => return Exit::Ready,
            Err(error) => return self.cannot(&error),
        };
        say(&format!("running the guest's earlier hookscript {}", script.volid));
        verdict_fd::confirm_exit_code();
        let arguments = self.arguments();
        let environment = script.environment();
        let error = if own_maps::any() {
            match pass_through(&script.path, &arguments, &environment) {
                Ok(ended) if ended.success() => return Exit::Ready,
                Ok(ended) => {
                    own_maps::unmap_all();
                    end_as(ended)
                }
                Err(error) => error,
            }
        } else {
            exec_program(&script.path, &arguments, &environment)
        };
        self.cannot(&anyhow::Error::new(error).context(format!("cannot run {}", script.volid)))
    }

    fn wait_for(&self, script: &Script) -> Result<()> {
        // From here on the snippet must not run it once more.
        verdict_fd::confirm_exit_code();
        let ended = pass_through(&script.path, &self.arguments(), &script.environment())
            .with_context(|| format!("cannot run {}", script.volid))?;
        ensure!(ended.success(), "{} failed: {}", script.volid, how(ended));
        Ok(())
    }

    /// Returns the script that release 0.1.0 recorded, if it belongs to this guest.
    fn legacy_script(&self) -> Option<String> {
        hookscript_chain::script_to_run(&self.root, self.vmid).unwrap_or_else(|doubt| {
            if self.phase == HookPhase::PreStart {
                say(&doubt);
            }
            None
        })
    }

    fn cannot(&self, error: &anyhow::Error) -> Exit {
        verdict_fd::confirm_exit_code();
        say(&format!("the earlier hookscript of guest {}: {}", self.vmid, error_text(error)));
        Exit::Error
    }

    fn arguments(&self) -> [OsString; 2] {
        [self.vmid.to_string().into(), self.phase.name().into()]
    }

    /// Returns the value of [`CALLS`] for the script, or `None` if this call is recursive.
    fn calls(&self) -> Option<String> {
        // Process ancestry comes from the real /proc, whatever `--root` says.
        let lineage: Vec<u32> = above(&Root::new("/"), std::process::id()).collect();
        let inherited = std::env::var(CALLS).unwrap_or_default();
        extend_call_chain(&inherited, self.vmid, &self.phase, &lineage)
    }

    /// Returns the chained hookscript, unless there is none or this call is recursive.
    fn script(&self) -> Result<Option<Script>> {
        let Some(volid) = self.chained.clone().or_else(|| self.legacy_script()) else {
            return Ok(None);
        };
        let Some(calls) = self.calls() else {
            say(&format!("{volid} called this hook itself, so it is not run again"));
            return Ok(None);
        };
        let path =
            snippet::path(&storage::load(&self.root)?, &volid).map_err(anyhow::Error::msg)?;
        snippet::check(&self.root, &path, &volid).map_err(anyhow::Error::msg)?;
        let path = self.root.path(path);
        if is_ours(&path) {
            say(&format!("{volid} is this hook itself, so it is not run again"));
            return Ok(None);
        }
        Ok(Some(Script { volid, path, calls }))
    }
}

/// Appends this call to the list of enclosing calls. Returns `None` if it is already listed.
/// `lineage` is this process and its ancestors. The call of any other process is over, and was
/// inherited from something that its script has left running.
fn extend_call_chain(calls: &str, vmid: u32, phase: &HookPhase, lineage: &[u32]) -> Option<String> {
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

fn how(ended: ExitStatus) -> String {
    match (ended.code(), ended.signal()) {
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
        extend_call_chain(calls, vmid, &HookPhase::PreStart, &[std::process::id(), 42])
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
