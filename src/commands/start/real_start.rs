//! Asks Proxmox VE or HA for the start in each try, waits for it, and prints the progress.

use crate::base::exit::Exit;
use crate::base::reading::Reading;
use crate::base::secret::masked;
use crate::change::last_start::note_start;
use crate::change::own_maps;
use crate::change::session::{self, GuestSession};
use crate::change::start_guest::start_guest;
use crate::commands::cli::Start;
use crate::commands::print_meanwhile;
use crate::commands::start::messages::{
    describe_disks_to_reset, describe_skipped_reset, describe_withheld_repair, not_started,
    quote_failure, tell,
};
use crate::facts::boot::{TaskFacts, TaskKind, TaskStatus};
use crate::facts::krbd::messages::each_once;
use crate::facts::pve::our_snippet::ours;
use crate::flow::deferred_starts::node_reading::has_failed_to_start;
use crate::flow::world::{StartEvent, StartRequest, StartWorld};
use crate::plan::assessment::{GuestReport, assess};
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{OwnScriptRun, RetryStage, StartFailureCause, is_stopped_in_backup};
use crate::rbd::findings::Severity;
use crate::read::deferred_starts::silent_vms;
use crate::read::krbd::kmsg;
use crate::read::pve::ha::{self, StartMethod, Withdrawal};
use crate::read::pve::io_error_status::read_io_status;
use crate::read::pve::node::{find_guest, running};
use crate::read::pve::task_log::Tasks;
use crate::report::text;
use crate::settings::policy::Policy;
use crate::sys::stdout::width;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::cell::{Cell, OnceCell};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(500);

/// The [`StartWorld`] of a real node.
pub struct RealStart<'a> {
    pub session: &'a GuestSession,
    pub options: &'a Start,
    is_by_ha: bool,
    /// The Proxmox VE tasks since the first attempt began.
    tasks: Tasks,
    has_asked_ha: Cell<bool>,
    /// The first reading that has shown our request to HA as taken back. It is final.
    withdrawal: OnceCell<Withdrawal>,
}

impl<'a> RealStart<'a> {
    pub fn new(session: &'a GuestSession, options: &'a Start, is_by_ha: bool) -> Self {
        Self {
            session,
            options,
            is_by_ha,
            tasks: Tasks::from_now(&session.root),
            has_asked_ha: Cell::new(false),
            withdrawal: OnceCell::new(),
        }
    }

    /// Whether the guest runs although no attempt has succeeded: its own hookscript, a person or
    /// the service has started it meanwhile. Waits until `end` for a start that is under way. A
    /// process alone proves nothing, since a backup or a start that has timed out has one too.
    pub fn has_come_up(&self, end: Duration) -> bool {
        let GuestSession { root, guest, .. } = self.session;
        loop {
            if self.is_kept_down_by_ha() {
                return false;
            }
            let mut starts = self.tasks.facts();
            starts.retain(|task| task.kind == TaskKind::Start(guest.vmid));
            let has = |status| starts.iter().any(|task| task.status == status);
            if !has(TaskStatus::Running) || since_boot() >= end {
                let runs = running(root, guest.kind, guest.vmid) == Reading::Known(true);
                return has(TaskStatus::Done) && runs || node_elsewhere(self.session).is_some();
            }
            std::thread::sleep(POLL);
        }
    }

    /// Asks Proxmox VE to start the guest, through the HA manager if it is an HA resource. Returns
    /// `None` if it is running, or else the start's output and the kernel's messages since.
    fn request_start(&self, request: StartRequest<'_>) -> Result<Option<StartOutput>> {
        let StartRequest { survey, deadline, script, .. } = request;
        let session = self.session;
        let root = &session.root;
        let guest = &session.guest;
        let mut log = kmsg::mark(root).ok();
        let left = || deadline.saturating_sub(since_boot());
        let managed = match start_method(session)? {
            StartMethod::Direct => false,
            StartMethod::Manager => true,
            StartMethod::Nobody(why) => return Err(not_started(session, Exit::Stopped, &why)),
        };
        if managed {
            // The manager may start it on another node.
            own_maps::unmap_all();
        }
        let tasks = managed.then(|| Tasks::from_now(root));
        let outcome = start_guest(session, managed, left(), script)?;
        if outcome.success() {
            let runs =
                if managed { self.await_start_by_ha(deadline) } else { await_process(session) };
            if runs {
                return Ok(None);
            }
        } else if !managed && guest.hookscript.as_deref().and_then(ours).is_none() {
            // No hook has recorded this start, so the next try would wait for its QEMU's watcher.
            note_start(root, survey);
        }
        let kernel = log.as_mut().and_then(|log| log.since().ok()).into_iter().flatten();
        let mut output = String::from_utf8_lossy(&outcome.stdout).into_owned();
        let mut error = outcome.stderr_tail;
        // `ha-manager` prints nothing about the start. The task log does, if it ran on this node.
        let said =
            |tasks: Tasks| tasks.read().iter().rfind(|task| task.is_start(guest.vmid))?.said();
        if let Some((said, ended)) = tasks.and_then(said) {
            (output, error) = (said, ended.unwrap_or(error));
        }
        Ok(Some(StartOutput {
            ended: format!("`{}`: {}", outcome.command, outcome.status),
            output: masked(&output),
            error: masked(&error),
            kernel: kernel.map(|line| line.text).collect(),
        }))
    }

    /// Waits for HA, which has just queued our request and may start the guest on any node. Returns
    /// false if the time is up first, if HA gives up, or if somebody takes the request back.
    pub fn await_start_by_ha(&self, until: Duration) -> bool {
        let GuestSession { root, guest, .. } = self.session;
        self.has_asked_ha.set(true);
        let tasks = Tasks::of_this_boot(root);
        loop {
            if self.is_kept_down_by_ha() {
                return false;
            }
            // HA's start has a process long before it is known to succeed.
            let has_process = running(root, guest.kind, guest.vmid) == Reading::Known(true);
            let runs = has_process && is_start_over_and_well(self.session, &tasks);
            if runs || node_elsewhere(self.session).is_some() {
                return true;
            }
            if since_boot() >= until || !self.is_pending_in_ha() {
                return false;
            }
            std::thread::sleep(POLL);
        }
    }

    /// Whether HA has got our request, and is not known to have dropped it.
    pub fn is_pending_in_ha(&self) -> bool {
        let GuestSession { root, guest, .. } = self.session;
        self.has_asked_ha.get()
            && self.withdrawal().is_none()
            && !ha::is_in_error_state(root, guest.kind, guest.vmid)
    }

    /// Whether a start task that began since the first attempt has not ended. Its worker outlives
    /// a `qm` or `pct` that was killed at the deadline.
    pub fn is_start_under_way(&self) -> bool {
        has_start_under_way(&self.tasks.facts(), self.session.guest.vmid)
    }

    /// Whether HA was told to stop the guest after our request. A start that is under way may still
    /// succeed, but HA then shuts the guest down.
    fn is_kept_down_by_ha(&self) -> bool {
        matches!(self.withdrawal(), Some(Withdrawal::KeptDown(_)))
    }

    /// Goes by the requested state, because HA's own status lags behind it.
    fn withdrawal(&self) -> Option<&Withdrawal> {
        if !self.has_asked_ha.get() {
            return None;
        }
        if let Some(earlier) = self.withdrawal.get() {
            return Some(earlier);
        }
        let withdrawal = ha::read_withdrawal(&self.session.root, self.session.guest.vmid)?;
        Some(self.withdrawal.get_or_init(|| withdrawal))
    }

    /// Quotes the error of the guest's latest failed start on this node since the first attempt.
    pub fn quote_failed_task(&self) -> Option<String> {
        let mut starts = self.tasks.read();
        starts.retain(|task| task.is_start(self.session.guest.vmid));
        starts.iter().rev().find_map(|task| task.log()?.quote_error())
    }

    /// Reads the disks as `check` does, if a mode may withhold a repair from one of them.
    fn check_unrepaired_disks(&self) -> Option<(GuestReport, Policy)> {
        let GuestSession { root, guest, policy, .. } = self.session;
        if !guest.disks.iter().any(|disk| policy.disk(&disk.storage).is_only_checked()) {
            return None;
        }
        let session = GuestSession::open(root, guest.vmid).ok()?;
        let survey = session.survey_within(session.policy.settings.check_deadline).ok()?;
        Some((assess(survey, &session.policy), session.policy))
    }
}

impl StartWorld for RealStart<'_> {
    fn stop_by_a_person(&self) -> Option<String> {
        if let Some(withdrawal) = self.withdrawal_from_ha() {
            return Some(withdrawal);
        }
        let guest = &self.session.guest;
        let task = self.tasks.read().into_iter().find(|task| task.is_against_start(guest.vmid))?;
        let title = text::title(guest);
        let kind = task.kind;
        Some(format!(
            "{title} was stopped or replaced since (task `{kind}`), and will not be started"
        ))
    }

    fn start_guest(&self, request: StartRequest<'_>) -> Result<Option<StartOutput>> {
        if self.has_come_up(request.deadline) {
            return Ok(None);
        }
        if request.script == OwnScriptRun::Again {
            tell(
                self.options,
                "the guest's own hookscript was skipped last time, so it runs again",
            );
        }
        let Some(failure) = self.request_start(request)? else { return Ok(None) };
        // A start that was under way before ours has succeeded. After a try that has failed, the
        // process may be a leftover of that try.
        if request.is_first && failure.error.trim_end().ends_with(" already running") {
            return Ok(None);
        }
        if self.has_come_up(request.deadline) {
            return Ok(None);
        }
        Ok(Some(failure))
    }

    fn withdrawal_from_ha(&self) -> Option<String> {
        Some(match self.withdrawal()? {
            Withdrawal::KeptDown(state) => {
                format!("its requested HA state was changed to `{state}` in the meantime")
            }
            Withdrawal::Unmanaged => "it was taken out of HA in the meantime".to_owned(),
        })
    }

    fn is_by_ha(&self) -> bool {
        self.is_by_ha
    }

    fn find_cause_in_unrepaired_disks(&self, failure: &StartOutput) -> StartFailureCause {
        let Some((report, policy)) = self.check_unrepaired_disks() else {
            return StartFailureCause::Unknown;
        };
        if failure.by_a_disk(&report.survey).is_none() {
            return StartFailureCause::Unknown;
        }
        let verdict = report.start_verdict();
        if let Some(withheld) = describe_withheld_repair(&report, &policy) {
            if !self.options.json {
                let findings = verdict.reasons().chain(verdict.causes());
                print_meanwhile(&text::findings(findings, width()));
            }
            return StartFailureCause::RepairWithheld(withheld);
        }
        if verdict.lasting().next().is_some() {
            return StartFailureCause::Found(text::first_reason(&report));
        }
        if verdict.exit() == Exit::Ready {
            return StartFailureCause::DisksLookHealthy;
        }
        StartFailureCause::Unknown
    }

    fn hand_over_maps(&self) {
        own_maps::keep_mapped();
    }

    fn unmap_own_maps(&self) {
        own_maps::unmap_all();
    }

    fn report(&self, event: StartEvent<'_>) {
        let options = self.options;
        match event {
            StartEvent::Try(1, _) => {
                let title = text::title(&self.session.guest);
                tell(options, &format!("{title}: try 1 of {}", options.tries));
            }
            StartEvent::Try(number, stage) => {
                let last = match (stage, describe_disks_to_reset(self.session)) {
                    (RetryStage::FeatureReset, Some(disks)) => {
                        format!(", the last: the features of {disks} are reset first, if possible")
                    }
                    _ if number == options.tries => {
                        ", the last: image features stay as they are".to_owned()
                    }
                    _ => String::new(),
                };
                tell(options, &format!("try {number} of {}{last}", options.tries));
            }
            StartEvent::NotReset(skipped) => tell(options, &describe_skipped_reset(skipped)),
            StartEvent::Checked(_) if options.json => {}
            StartEvent::Checked(report) => {
                let serious = report.findings.iter().filter(|it| it.severity > Severity::Note);
                print_meanwhile(&text::findings(serious, width()));
            }
            StartEvent::Failed(why) => tell(options, why),
            StartEvent::NotStarted(failure) => {
                let said = quote_failure(failure).unwrap_or_else(|| "nothing".to_owned());
                tell(options, &format!("{}, it said: {said}", failure.ended));
                for line in each_once(&failure.kernel) {
                    tell(options, &format!("the kernel said: {line}"));
                }
            }
            StartEvent::SameFailure => tell(
                options,
                "failed twice with the same message; it is not about opening or mapping an image, \
                    so another try would not help",
            ),
        }
    }
}

/// Returns how the guest can be started now: directly, through HA or not at all.
pub fn start_method(session: &GuestSession) -> Result<StartMethod> {
    let managed = ha::resources(&session.root)?.contains_key(&session.guest.vmid);
    Ok(ha::start_method(managed, &ha::disarm(&session.root)))
}

/// Waits briefly for the guest's process, after `qm start` or `pct start` has succeeded.
fn await_process(GuestSession { root, guest, .. }: &GuestSession) -> bool {
    let until = since_boot() + Duration::from_secs(5);
    while running(root, guest.kind, guest.vmid) != Reading::Known(true) {
        if since_boot() >= until {
            return false;
        }
        std::thread::sleep(POLL);
    }
    true
}

/// Whether the start that has launched the guest's process is over, and has left a running guest.
fn is_start_over_and_well(session: &GuestSession, tasks: &Tasks) -> bool {
    let GuestSession { root, guest, .. } = session;
    let tasks = tasks.facts();
    !has_start_under_way(&tasks, guest.vmid)
        && !is_silent_after_failure(session, &tasks)
        && !is_process_of_backup(session)
        && running(root, guest.kind, guest.vmid) == Reading::Known(true)
}

fn has_start_under_way(tasks: &[TaskFacts], vmid: u32) -> bool {
    tasks
        .iter()
        .any(|task| task.kind == TaskKind::Start(vmid) && task.status == TaskStatus::Running)
}

/// Whether the VM is known to be stopped, although it has a process.
fn is_process_of_backup(GuestSession { root, guest, .. }: &GuestSession) -> bool {
    // The backup may have locked the config since this run has read it.
    let Ok(guest) = session::guest(root, guest.vmid) else { return false };
    guest.locked().is_some()
        && read_io_status(root, guest.vmid).is_ok_and(|qemu| is_stopped_in_backup(&guest, &qemu))
}

/// Whether the VM's last start has failed, and its QEMU does not answer.
pub fn is_silent_after_failure(session: &GuestSession, tasks: &[TaskFacts]) -> bool {
    let vmid = session.guest.vmid;
    has_failed_to_start(tasks, vmid) && !silent_vms(&session.root, &[vmid]).is_empty()
}

/// Returns the other node on which HA has started the guest, if it has.
pub fn node_elsewhere(GuestSession { root, guest, .. }: &GuestSession) -> Option<String> {
    let node = ha::node_of_running(root, guest.kind, guest.vmid).filter(|it| *it != guest.node)?;
    (find_guest(root, guest.vmid).ok()??.node == node).then_some(node)
}
