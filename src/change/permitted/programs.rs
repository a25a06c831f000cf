//! The external commands that make changes, for each type of permit.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::change::steps::attach_step::AttachStep;
use crate::change::steps::key_step::KeyStep;
use crate::change::steps::new_default::NewDefault;
use crate::facts::pve::config_types::Kind;
use crate::journal::deferred_starts::UNIT;
use crate::journal::permit::{ChangeGuard, LockedByCommand, Permit};
use crate::journal::unrecorded::{DelegatedTask, SnippetFile};
use crate::plan::tries::{OwnScriptRun, RUN_SCRIPT_AGAIN};
use crate::rbd::action::{Action, Change};
use crate::read::pve::our_snippet::{RELEASED, SNIPPET};
use crate::read::pve::peer_ssh;
use crate::read::pve::start_trigger::{BULK_START, DEFERRED};
use crate::settings::ignore_once;
use crate::sys::process::{Outcome, Runner, Stream, System};
use crate::sys::root::Root;
use anyhow::{Context, Result};
use std::time::Duration;

/// Every mail transfer agent of Debian's has it.
pub const SENDMAIL: &str = "/usr/sbin/sendmail";
/// Time limit for a program that only begins the work or hands it over.
const HAND_OVER: Duration = Duration::from_secs(20);
/// The same in the hook, where a start waits for it.
const HAND_OVER_IN_HOOK: Duration = Duration::from_secs(5);
/// Time limit for mounting a share. The mount programs give up earlier by default.
const MOUNT: Duration = Duration::from_mins(5);
/// The message for a permit whose change no program makes.
const NO_COMMAND: &str = "there is no command for it";

/// A change that a program makes.
pub trait ByCommand {
    /// `None` if this one is made in another way.
    fn to_command(&self, root: &Root) -> Option<Command>;
}

/// Runs the command of the change that the permit names.
///
/// # Errors
/// The command cannot be run, fails, or takes too long.
pub fn run_command(root: &Root, permit: &Permit<impl ByCommand>) -> Result<()> {
    run_for_outcome(root, permit).and_then(Outcome::check).map(drop)
}

/// Like `run_command`, but a command that fails is returned as an outcome, not an error.
///
/// # Errors
/// The command cannot be run.
pub fn run_for_outcome(root: &Root, permit: &Permit<impl ByCommand>) -> Result<Outcome> {
    System.run(&permit.change().to_command(root).context(NO_COMMAND)?)
}

/// Runs `rbd` for a change of an image, and nothing else.
#[derive(Clone, Copy)]
pub struct RbdRunner<'a>(&'a (dyn Runner + Sync));

impl RbdRunner<'_> {
    pub const SYSTEM: Self = Self(&System);

    /// Runs the command of the permit's change, and passes its output to `watch` as it comes.
    ///
    /// # Errors
    /// The command cannot be run.
    pub fn run(
        self,
        permit: &Permit<Action>,
        limit: Duration,
        watch: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<Outcome> {
        let action = permit.change();
        let command = action.command().context(NO_COMMAND)?.deadline(limit);
        // A later run recovers from an interruption: it finds a device by its record, and an object
        // map by its invalid flag.
        let can_be_cut_off = action.is_map() || action.may_take_long();
        let command = if can_be_cut_off { command.can_be_cut_off() } else { command };
        // A kill cancels the kernel's requests, even the one that gives the image's lock back. The
        // node's kernel client would keep that lock, and fence itself at the next map.
        let is_in_kernel = matches!(action.change, Change::Map { .. } | Change::Unmap { .. });
        let command = if is_in_kernel { command.finishes_system_call() } else { command };
        self.0.run_watched(&command, watch)
    }
}

#[cfg(test)]
impl<'a> RbdRunner<'a> {
    pub(crate) fn fake(runner: &'a (dyn Runner + Sync)) -> Self {
        Self(runner)
    }
}

/// Changes the hookscript or the disks' options in a guest's config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestSetting {
    pub kind: Kind,
    pub vmid: u32,
    pub step: AttachStep,
}

impl ByCommand for GuestSetting {
    fn to_command(&self, _: &Root) -> Option<Command> {
        self.step.command(self.kind, self.vmid)
    }
}

/// `qm set` and `pct set` take the lock of the guest's config.
impl ChangeGuard<GuestSetting> for LockedByCommand {
    fn covers(&self, _: &GuestSetting) -> bool {
        true
    }
}

/// Asks HA for a state of one of its guests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaRequest {
    /// The guest's name for HA, such as `vm:100`.
    pub service: String,
    pub state: &'static str,
}

impl HaRequest {
    pub fn command(&self) -> Command {
        Command::new("ha-manager").args(["set", &self.service, "--state", self.state])
    }
}

impl ByCommand for HaRequest {
    fn to_command(&self, _: &Root) -> Option<Command> {
        Some(self.command())
    }
}

/// The HA manager takes the lock of its own files.
impl ChangeGuard<HaRequest> for LockedByCommand {
    fn covers(&self, _: &HaRequest) -> bool {
        true
    }
}

impl ByCommand for KeyStep {
    fn to_command(&self, _: &Root) -> Option<Command> {
        self.mv().or_else(|| self.pvesm())
    }
}

impl ByCommand for NewDefault {
    fn to_command(&self, _: &Root) -> Option<Command> {
        match self {
            Self::Monitors(default) => Some(default.command()),
            Self::File { .. } => None,
        }
    }
}

/// `qm start` and `pct start` take the lock of the guest's config.
impl ChangeGuard<DelegatedTask> for LockedByCommand {
    fn covers(&self, task: &DelegatedTask) -> bool {
        matches!(task, DelegatedTask::StartVm { .. } | DelegatedTask::StartContainer { .. })
    }
}

impl ByCommand for DelegatedTask {
    fn to_command(&self, root: &Root) -> Option<Command> {
        let start = |kind: Kind, vmid: &u32, ignore: &Option<String>, script: &OwnScriptRun| {
            let mut start = Command::new(kind.tool()).args(["start", &vmid.to_string()]);
            if *script == OwnScriptRun::Again {
                start = start.env(RUN_SCRIPT_AGAIN, vmid.to_string());
            }
            ignore.iter().fold(start, |start, value| start.env(ignore_once::VARIABLE, value))
        };
        Some(match self {
            Self::StartVm { vmid, limit, ignore, script } => {
                start(Kind::Qemu, vmid, ignore, script).deadline(*limit)
            }
            Self::StartContainer { vmid, limit, ignore, script } => {
                start(Kind::Lxc, vmid, ignore, script).deadline(*limit)
            }
            Self::StartByHa { service, limit } => {
                HaRequest { service: service.clone(), state: "started" }.command().deadline(*limit)
            }
            Self::BulkStart { vmids } => bulk_start(vmids).deadline(HAND_OVER),
            Self::EndBulkStart => {
                Command::new("systemctl").args(["stop", "--quiet", BULK_START]).deadline(HAND_OVER)
            }
            Self::StartDeferredStartService => Command::new("systemctl")
                .args(["start", "--no-block", UNIT])
                .deadline(HAND_OVER_IN_HOOK),
            Self::LoadModule => Command::new("modprobe").arg("rbd").deadline(HAND_OVER),
            Self::ActivateStorage { storage } => Command::new("pvesm")
                .args(["list", storage, "--content", "snippets"])
                .deadline(MOUNT),
            Self::SendMail { text } => Command::new(root.path(SENDMAIL).display().to_string())
                .args(["-i", "-t"])
                .stdin(text.as_str())
                .deadline(HAND_OVER),
            Self::SnippetOnNode { node, address, folders, files, limit } => {
                peer_ssh::command(root, node, *address, &["bash", "-s"], *limit)
                    .stdin(snippet_script(folders, files))
            }
        })
    }
}

/// `pvesh` runs in its own unit because, if its task is stopped, it hangs for as long as the guests
/// that it started are running. Proxmox VE starts only guests with `onboot`. `force` would change
/// that, and Proxmox VE 8 does not support `max-workers`.
fn bulk_start(vmids: &[u32]) -> Command {
    let guests = vmids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let environment = format!("--setenv={DEFERRED}=1");
    let unit = format!("--unit={BULK_START}");
    // What a hookscript leaves running outlives the unit, as it would outlive any other start.
    let properties = ["--property=KillMode=process", "--property=TimeoutStopSec=5"];
    Command::new("systemd-run")
        .args(["--quiet", "--collect", &unit, &environment])
        .args(properties)
        .args(["pvesh", "create", "/nodes/localhost/startall", "--vms", &guests])
}

/// What bash runs on the other node. Every value in it is quoted.
fn snippet_script(folders: &[String], files: &[SnippetFile]) -> String {
    const SCRIPT: &str = include_str!("other_node.sh");
    /// The here-document delimiter. It must not occur as a line of the snippet.
    const END: &str = "END-OF-SNIPPET";
    let printing = |name, text| format!("{name}() {{ cat <<'{END}'\n{text}{END}\n}}\n");
    let mut script = printing("snippet", SNIPPET) + &printing("released", RELEASED) + SCRIPT;
    let folders: Vec<String> = folders.iter().map(quoted).collect();
    script.push_str(&format!("program {}\n", folders.join(" ")));
    for SnippetFile { path, writes, mount_point } in files {
        let word = if *writes { "write" } else { "ask" };
        let point = mount_point.as_ref().map_or_default(quoted);
        script.push_str(&format!("file {word} {} {point}\n", quoted(path)));
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{permit_under, tree};

    /// Runs the script for another node on this tree.
    fn run_on_other_node(root: &Root, path: &str, writes: bool) {
        let file = SnippetFile { path: path.to_owned(), writes, mount_point: None };
        let bash = Command::words("bash -s").env("RBD_PREFLIGHT_ROOT", root.path("/"));
        System.run(&bash.stdin(snippet_script(&[], &[file]))).unwrap().check().unwrap();
    }

    #[test]
    fn a_snippets_name_is_not_run_as_a_command_on_another_node() {
        let (_directory, root) = tree::<&str>(&[]);
        let path = "/snippets/rbd-preflight+local+$(echo run).sh";
        run_on_other_node(&root, path, true);
        assert_eq!(root.read_text(path).unwrap().as_deref(), Some(SNIPPET));
    }

    #[test]
    fn an_administrators_file_on_another_node_is_not_overwritten() {
        let path = "/snippets/rbd-preflight";
        let (_directory, root) = tree(&[(path, "my notes")]);
        run_on_other_node(&root, path, true);
        assert_eq!(root.read_text(path).unwrap().as_deref(), Some("my notes"));
    }

    #[test]
    fn a_task_that_takes_no_lock_does_not_pass_for_one_that_does() {
        assert!(permit_under(&LockedByCommand, DelegatedTask::EndBulkStart).is_none());
    }

    #[test]
    fn another_node_is_not_changed_before_the_administrator_has_agreed() {
        let (_directory, root) = tree::<&str>(&[]);
        run_on_other_node(&root, "/snippets/rbd-preflight", false);
        assert!(!root.path("/snippets").exists());
    }
}
