//! `start`: repairs and starts a guest. If that fails, diagnoses it and retries while that can
//! help.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::reading::Reading;
use crate::change::last_start::note_start;
use crate::change::session::GuestSession;
use crate::change::start_guest::start_guest;
use crate::change::{ha_hand_back, own_maps};
use crate::commands::cli::Start;
use crate::commands::confirm::confirm_start;
use crate::commands::lost_guest::refuse_lost_guest;
use crate::commands::snippet::calls_program;
use crate::commands::{allow_and_run, deferred_starts, guests, print_meanwhile, say, stderr_width};
use crate::diagnose::diagnose;
use crate::diagnose::own_hookscript::{
    is_followed_by_hook, is_worth_a_start, may_change_verdict, own_hookscript,
};
use crate::diagnose::start_verdict::Needs;
use crate::facts::boot::{TaskFacts, TaskKind, TaskStatus};
use crate::facts::krbd::messages::each_once;
use crate::facts::pve::our_snippet::ours;
use crate::facts::survey::Survey;
use crate::flow::deferred_starts::node_reading::has_failed_to_start;
use crate::flow::start::{Try, TryOptions, start_with_tries};
use crate::flow::world::{RunEvent, StartEvent, StartWorld};
use crate::node::files::NodeFiles;
use crate::node::guest::RealGuest;
use crate::plan::assessment::{GuestReport, assess};
use crate::plan::start_output::StartOutput;
use crate::plan::tries::{Begin, OwnScriptRun, RetryStage, begin, disks_to_reset};
use crate::plan::withheld_repairs::how_to_allow_start;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity};
use crate::read::deferred_starts::silent_vms;
use crate::read::krbd::kmsg;
use crate::read::pve::ha::{self, StartMethod};
use crate::read::pve::node::{find_guest, running};
use crate::read::pve::task_log::Tasks;
use crate::read::pve::task_status::{TaskLog, quotable};
use crate::report::deferred_starts::starts_later;
use crate::report::layout::{hanging, listed};
use crate::report::{json, text};
use crate::settings::CLUSTER_FILE;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::sys::process::masked;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time::since_boot;
use anyhow::Result;
use serde_json::json;
use std::cell::{Cell, RefCell};
use std::time::Duration;

/// The default deadline, after which no new attempt begins.
const LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(500);
/// Some faults, such as a broken object map, only show when the tool maps the disk itself.
const UNEXPLAINED: &str = "A check of the disks finds no cause, and only in `mode: repair` does \
    rbd-preflight try to cure such a failure";

/// Repairs and starts a guest, and retries as long as another attempt could succeed.
pub fn start_by_hand(root: &Root, options: &Start) -> Result<Exit> {
    let Some(guest) = &options.guest else { return deferred_starts::start_all(root, options) };
    let vmid = guests::vmid(root, guest)?;
    refuse_lost_guest(root, vmid)?;
    let mut session = GuestSession::open(root, vmid)?.acting();
    if options.from_error {
        ha_hand_back::hand_back(root, &session.guest)?;
        let is_up = await_running(&session, since_boot() + limit(options), true);
        return Ok(if is_up { Exit::Ready } else { Exit::Stopped });
    }
    let title = text::title(&session.guest);
    if let Some(why) = why_not_ignored(&session, &options.ignore)? {
        return Err(not_started(&session, Exit::Refused, &why));
    }
    session.policy.ignore_once.clone_from(&options.ignore);
    let first = session.survey_within(session.policy.settings.check_deadline)?;
    let findings = diagnose(&first, &session.policy);
    let is_owner_away = findings.iter().any(|it| it.code == Code::GuestOnOtherNode && it.stops());
    match begin(&first) {
        Begin::Go => {}
        Begin::Runs if is_silent_after_failure(&session, &Tasks::of_this_boot(root).facts()) => {
            let why = "its last start has failed, and has left a QEMU process that does not \
                answer. The VM cannot be started until that process exits";
            return Err(not_started(&session, Exit::Stopped, why));
        }
        Begin::Runs => {
            outln!("{title} is already running.");
            return Ok(Exit::Ready);
        }
        // Its node cannot start it either. The findings say what to do instead.
        Begin::No(_) if is_owner_away => {}
        Begin::No(why) => return Err(ExitCodeError::error(Exit::Refused, why)),
    }
    let first = GuestReport { survey: first, findings, actions: Vec::new() };
    let start_verdict = first.start_verdict();
    if is_owner_away {
        return refuse(&session, options, &first, Exit::Refused);
    }
    let hook_decides = hook_decides(&session);
    let is_by_ha = start_method(&session).is_ok_and(|method| method == StartMethod::Manager);
    let is_left_to_hook =
        hook_decides && is_worth_a_start(&first.survey, &first.findings, is_by_ha);
    let caveat = text::hookscript_caveat(&first).filter(|_| is_left_to_hook);
    if caveat.is_none() && start_verdict.refused_by_pve().next().is_some() {
        return refuse(&session, options, &first, Exit::Stopped);
    }
    // Do not prompt for a start that cannot succeed. With `--yes`, the first attempt reports it.
    let cannot_succeed = start_verdict.needs() == Needs::Administrator
        || how_to_allow_start(&first, &session.policy).is_some();
    if caveat.is_none() && !options.yes && cannot_succeed {
        return refuse(&session, options, &first, start_verdict.exit());
    }
    // Make no changes if the start is certain to be refused.
    let refusal = match start_method(&session)? {
        StartMethod::Nobody(why) => Some(why),
        StartMethod::Direct | StartMethod::Manager => session.hookscript_refuses(),
    };
    if let Some(why) = refusal {
        return Err(not_started(&session, Exit::Stopped, &why));
    }
    if let Some(skipped) = text::not_checked(&first.findings) {
        tell(options, &format!("{title}: {skipped}"));
    }
    if let Some(caveat) = caveat {
        let why = text::first_reason(&first);
        tell(options, &format!("{title}: {why}. {caveat} The hook decides after it."));
    }
    confirm_start(options.yes, || question(&session, &first, options.tries))?;
    let session = session.with_trigger(Trigger::Start { reset: false });
    let world = RealGuest::new(&session, |event: RunEvent<'_>| {
        text::event(event).iter().for_each(|line| tell(options, line));
    });
    let pve = RealStart {
        session: &session,
        options,
        is_by_ha,
        tasks: Tasks::from_now(root),
        last: RefCell::default(),
        cause: RefCell::default(),
        withheld: RefCell::default(),
        is_unexplained: Cell::new(false),
        script: Cell::new(OwnScriptRun::Once),
    };
    let try_options = TryOptions { tries: options.tries, limit: limit(options), hook_decides };
    let deadline = since_boot().saturating_add(try_options.limit);
    let (tries, mut end) = start_with_tries(&world, &pve, &session.policy, try_options)?;
    if end != Exit::Ready && pve.has_come_up(deadline) {
        end = Exit::Ready;
    }
    if options.json {
        outln!("{}", json::printed(&to_json(vmid, &tries, end)));
    }
    let tried =
        if tries.len() == 1 { "1 try".to_owned() } else { format!("{} tries", tries.len()) };
    let last = pve.last.take().filter(|report| report.start_verdict().stops());
    let way_out = (end != Exit::Ready && !options.json).then(|| way_out_of_error(&session));
    match (last, way_out.flatten(), pve.withheld.take()) {
        _ if end == Exit::Ready => {
            let node = node_elsewhere(&session).unwrap_or_else(|| session.guest.node.clone());
            let title = text::title_on(&session.guest, &node);
            tell(options, &format!("{title} is running, after {tried}."));
        }
        (last, Some(way_out), withheld) => {
            let why = pve.cause.take().or_else(|| last.as_ref().map(text::first_reason));
            tell(options, &answer(&session, &why.unwrap_or_else(|| "HA gave up".to_owned())));
            if let Some(WithheldRepair { allow, .. }) = withheld {
                tell(options, &allow_and_run(&allow, "repair", vmid));
            }
            tell(options, &way_out);
        }
        (_, None, Some(WithheldRepair { reason, allow })) if options.json => {
            errln!("rbd-preflight: {}", plain(&answer(&session, &reason)));
            errln!("{}", allow_and_run(&allow, "start", vmid));
        }
        (_, None, Some(WithheldRepair { reason, allow })) => {
            tell(options, &answer(&session, &reason));
            tell(options, &allow_and_run(&allow, "start", vmid));
        }
        (Some(report), None, None) => {
            tell(options, &answer(&session, &text::first_reason(&report)));
            hints(&session, &report).iter().for_each(|hint| tell(options, hint));
        }
        (None, None, None) => {
            let ended = if end == Exit::Deadline { "the time was up" } else { "gave up" };
            let why = match pve.cause.take() {
                None => format!("{ended} after {tried}"),
                Some(cause) if pve.stop_by_a_person().is_some() => cause,
                Some(cause) if pve.is_unexplained.get() => {
                    let allow = session.policy.repair_setting.advice(vmid);
                    let again = allow_and_run(&allow, "start", vmid);
                    format!("{cause} ({ended} after {tried}). {UNEXPLAINED}. {again}")
                }
                Some(cause) => {
                    let again = Advice::FixAndStartAgain { vmid: vmid.to_string() }.text();
                    format!("{cause} ({ended} after {tried}). {again}")
                }
            };
            tell(options, &answer(&session, &why));
        }
    }
    if end != Exit::Ready && NodeFiles::new(root).starts_later(vmid) {
        tell(options, &format!("{title}: {}", starts_later()));
    }
    Ok(end)
}

fn limit(options: &Start) -> Duration {
    options.deadline.map_or(LIMIT, Duration::from_secs)
}

/// Whether our hook is sure to check the disks after the guest's own hookscript.
fn hook_decides(GuestSession { root, guest, policy, .. }: &GuestSession) -> bool {
    is_followed_by_hook(guest, policy) && calls_program(root, guest)
}

/// If HA has given up on the guest, returns how to clear that state. Any other advice would fail.
fn way_out_of_error(session: &GuestSession) -> Option<String> {
    let GuestSession { root, guest, policy, .. } = session;
    ha::is_in_error_state(root, guest.kind, guest.vmid).then_some(())?;
    let findings = diagnose(&session.survey_within(policy.settings.check_deadline).ok()?, policy);
    let error = findings.into_iter().find(|finding| finding.code == Code::HaError)?;
    // If HA has moved the guest, only its new node may be able to name the command.
    let command = error.remedy.commands.first().map(ToString::to_string);
    let way_out =
        command.map_or(error.remedy.text, |command| Advice::ClearHaError { command }.text());
    Some(format!("HA now has it in the state `error`, and refuses every start: {way_out}"))
}

/// Why `--ignore` cannot be used for this start.
fn why_not_ignored(session: &GuestSession, codes: &[Code]) -> Result<Option<String>> {
    if let Some(code) = codes.iter().find(|code| code.risks_data()) {
        let meaning = code.summary();
        return Ok(Some(format!("ignoring {code} can put data at risk ({meaning})")));
    }
    if codes.is_empty() || start_method(session)? == StartMethod::Direct {
        return Ok(None);
    }
    let vmid = session.guest.vmid.to_string();
    let codes = listed(codes);
    let advice = Advice::IgnoreReasons { vmid, codes, file: CLUSTER_FILE.to_owned() }.text();
    Ok(Some(format!(
        "HA manages it, and --ignore cannot reach a start that HA makes later, on any node. \
            {advice}"
    )))
}

/// Returns the confirmation prompt: what the check found, and what `start` is about to do.
fn question(session: &GuestSession, report: &GuestReport, tries: u32) -> String {
    let is_repaired = report.findings.iter().any(|finding| {
        finding.severity > Severity::Note && finding.remedy.kind == RemedyKind::Automatic
    });
    let action = if is_repaired { "repaired and started" } else { "started" };
    let mut text = format!("It will be {action}.");
    if tries > 1 {
        text = format!("It will be {action}, in up to {tries} tries.");
        if let Some(disks) = describe_disks_to_reset(session) {
            text += &format!(
                " If an image cannot be opened or mapped, the last try first resets the features \
                    of {disks}."
            );
        }
    }
    if report.survey.disks.iter().any(|disk| disk.failure().is_some()) {
        text += " A disk could not be read, so it is not known whether another client has it open.";
    }
    text::heading(report, stderr_width()) + &hanging("", &text, stderr_width()) + "\n"
}

/// Names the disks whose features the last try may reset. Returns `None` if there are none.
fn describe_disks_to_reset(GuestSession { guest, policy, .. }: &GuestSession) -> Option<String> {
    let keys = disks_to_reset(guest.disks.iter(), policy);
    let all = guest.disks.iter().filter(|disk| disk.is_needed_at_start()).count();
    if keys.is_empty() {
        None
    } else if keys.len() == all {
        Some("every disk".to_owned())
    } else {
        Some(listed(keys))
    }
}

/// Formats the "was not started" message that all refusals and failures share.
fn answer(session: &GuestSession, why: &str) -> String {
    format!("{} was not started: {why}", text::title(&session.guest))
}

fn not_started(session: &GuestSession, exit: Exit, why: &str) -> anyhow::Error {
    ExitCodeError::error(exit, answer(session, why))
}

/// Prints that the guest was not started, the full findings and any workaround.
fn refuse(
    session: &GuestSession,
    options: &Start,
    report: &GuestReport,
    exit: Exit,
) -> Result<Exit> {
    let start_verdict = report.start_verdict();
    let width = stderr_width();
    let findings = text::findings(start_verdict.reasons().chain(start_verdict.causes()), width);
    let why = text::first_reason(report);
    if options.json {
        errln!("{}", findings.trim_end());
        return Err(not_started(session, exit, &why));
    }
    errln!("{}\n\n{}", hanging("", &plain(&answer(session, &why)), width), findings.trim_end());
    for hint in hints(session, report) {
        errln!("\n{}", hanging("", &hint, width));
    }
    if NodeFiles::new(&session.root).starts_later(session.guest.vmid) {
        errln!("\n{}", hanging("", starts_later(), width));
    }
    Ok(exit)
}

/// Returns the ways to start the guest despite a refusal.
fn hints(session: &GuestSession, report: &GuestReport) -> Vec<String> {
    let GuestReport { survey, findings, .. } = report;
    let is_managed = start_method(session).is_ok_and(|method| method != StartMethod::Direct);
    let is_kept_from_ha = may_change_verdict(survey, findings)
        && !is_worth_a_start(survey, findings, is_managed)
        && hook_decides(session);
    let by_script = own_hookscript(&survey.guest).filter(|_| is_kept_from_ha).map(|script| {
        let command = format!("{} start {}", survey.guest.tool(), survey.guest.vmid);
        Advice::StartByScript { script: plain(&script), command }.text()
    });
    let ignoring = text::override_advice(report, session.policy.settings.on_error, is_managed);
    let allowing = how_to_allow_start(report, &session.policy)
        .map(|allow| allow_and_run(&allow, "start", survey.guest.vmid));
    let second_try = text::second_try_advice(report);
    by_script.into_iter().chain(second_try).chain(allowing).chain(ignoring).collect()
}

/// A repair that the start needs, and that the guest's mode forbids.
struct WithheldRepair {
    /// Why the guest cannot start, in one line.
    reason: String,
    allow: Advice,
}

impl WithheldRepair {
    fn of(report: &GuestReport, policy: &Policy) -> Option<Self> {
        let allow = how_to_allow_start(report, policy)?;
        Some(Self { reason: text::first_reason(report), allow })
    }
}

/// The [`StartWorld`] of a real node.
struct RealStart<'a> {
    session: &'a GuestSession,
    options: &'a Start,
    is_by_ha: bool,
    /// The Proxmox VE tasks since the first attempt began.
    tasks: Tasks,
    /// The report of the latest attempt.
    last: RefCell<Option<GuestReport>>,
    /// Why the latest attempt has failed, in one line.
    cause: RefCell<Option<String>>,
    /// Set if the latest attempt has failed for lack of a repair that the mode forbids.
    withheld: RefCell<Option<WithheldRepair>>,
    /// Whether the latest attempt has failed at a disk that looks healthy, and the mode forbids
    /// trying to repair it.
    is_unexplained: Cell<bool>,
    /// What the latest attempt has asked of the hook.
    script: Cell<OwnScriptRun>,
}

impl RealStart<'_> {
    /// Whether the guest runs although no attempt has succeeded: its own hookscript, a person or
    /// the service has started it meanwhile. Waits until `end` for a start that is under way. A
    /// process alone proves nothing, since a backup or a start that has timed out has one too.
    fn has_come_up(&self, end: Duration) -> bool {
        let GuestSession { root, guest, .. } = self.session;
        loop {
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
        let guest = &self.session.guest;
        let task = self.tasks.read().into_iter().find(|task| task.is_against_start(guest.vmid))?;
        let title = text::title(guest);
        let kind = task.kind;
        Some(format!(
            "{title} was stopped or replaced since (task `{kind}`), and will not be started"
        ))
    }

    fn start_guest(
        &self,
        survey: &Survey,
        end: Duration,
        script: OwnScriptRun,
    ) -> Result<Option<StartOutput>> {
        if self.has_come_up(end) {
            return Ok(None);
        }
        self.script.set(script);
        if script == OwnScriptRun::Again {
            tell(
                self.options,
                "the guest's own hookscript was skipped last time, so it runs again",
            );
        }
        // A start that was under way before ours has succeeded. After a try that has failed, the
        // process may be a leftover of that try.
        let was_second = |failure: &StartOutput| {
            self.cause.borrow().is_none() && failure.error.trim_end().ends_with(" already running")
        };
        let failure = start(self.session, survey, end, script)?;
        Ok(failure.filter(|failure| !was_second(failure) && !self.has_come_up(end)))
    }

    fn is_by_ha(&self) -> bool {
        self.is_by_ha
    }

    fn needs_withheld_repair(&self, failure: &StartOutput) -> bool {
        let Some((report, policy)) = self.check_unrepaired_disks() else { return false };
        if failure.by_a_disk(&report.survey).is_none() {
            return false;
        }
        let verdict = report.start_verdict();
        let Some(withheld) = WithheldRepair::of(&report, &policy) else {
            self.is_unexplained.set(verdict.exit() == Exit::Ready);
            if verdict.lasting().next().is_some() {
                self.cause.replace(Some(text::first_reason(&report)));
            }
            return false;
        };
        self.withheld.replace(Some(withheld));
        if !self.options.json {
            print_meanwhile(&text::findings(verdict.reasons().chain(verdict.causes()), width()));
        }
        true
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
                        format!(", the last: the features of {disks} are reset first")
                    }
                    _ if number == options.tries => {
                        ", the last: image features stay as they are".to_owned()
                    }
                    _ => String::new(),
                };
                tell(options, &format!("try {number} of {}{last}", options.tries));
            }
            StartEvent::Checked(report) => {
                self.withheld.replace(WithheldRepair::of(report, &self.session.policy));
                self.is_unexplained.set(false);
                if options.json {
                    return;
                }
                self.last.replace(Some(report.clone()));
                let serious = report.findings.iter().filter(|it| it.severity > Severity::Note);
                print_meanwhile(&text::findings(serious, width()));
            }
            StartEvent::Failed(why) => {
                tell(options, why);
                self.cause.replace(Some(why.to_owned()));
            }
            StartEvent::NotStarted(failure) => {
                // The start has run, so what the check had found before is not why it failed.
                self.last.take();
                if !failure.is_by_hookscript() {
                    self.withheld.take();
                }
                let cause = cause_of(failure);
                tell(options, &format!("{}, it said: {cause}", failure.ended));
                for line in each_once(&failure.kernel) {
                    tell(options, &format!("the kernel said: {line}"));
                }
                // A script that cannot run twice must not hide why the start had failed.
                let is_by_rerun =
                    self.script.get() == OwnScriptRun::Again && failure.is_by_hookscript();
                let cause = match self.cause.take() {
                    Some(earlier) if is_by_rerun => {
                        format!("{earlier}; and when its own hookscript ran again: {cause}")
                    }
                    _ => cause,
                };
                self.cause.replace(Some(cause));
            }
            StartEvent::SameFailure => tell(
                options,
                "failed twice with the same message; it is not about opening or mapping an image, \
                    so another try would not help",
            ),
            // The summary line reports this.
            StartEvent::Started => {}
        }
    }
}

/// Quotes why a start has failed, as `check` does from the task's log.
fn cause_of(failure: &StartOutput) -> String {
    let error = Some(failure.error.trim().to_owned()).filter(|error| !error.is_empty());
    let log = TaskLog { said: failure.output.clone(), error };
    let last_line = || log.said.lines().rfind(|line| !line.trim().is_empty()).map(quotable);
    log.quote_error().or_else(last_line).unwrap_or_else(|| "nothing".to_owned())
}

/// Returns how the guest can be started now: directly, through HA or not at all.
fn start_method(session: &GuestSession) -> Result<StartMethod> {
    let managed = ha::resources(&session.root)?.contains_key(&session.guest.vmid);
    Ok(ha::start_method(managed, &ha::disarm(&session.root)))
}

/// Asks Proxmox VE to start the guest, through the HA manager if it is an HA resource. Returns
/// `None` if it is running, or else the start's output and the kernel messages logged meanwhile.
fn start(
    session: &GuestSession,
    survey: &Survey,
    deadline: Duration,
    script: OwnScriptRun,
) -> Result<Option<StartOutput>> {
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
        // The HA manager only queues the request, and may start the guest on another node.
        let until = if managed { deadline } else { since_boot() + Duration::from_secs(5) };
        if await_running(session, until, managed) {
            return Ok(None);
        }
    } else if !managed && guest.hookscript.as_deref().and_then(ours).is_none() {
        // No hook has recorded this start, so the next attempt would wait for its QEMU's watcher.
        note_start(root, survey);
    }
    let kernel = log.as_mut().and_then(|log| log.since().ok()).into_iter().flatten();
    let mut output = String::from_utf8_lossy(&outcome.stdout).into_owned();
    let mut error = outcome.stderr_tail;
    // `ha-manager` prints nothing about the start. The task log does, if it ran on this node.
    let said = |tasks: Tasks| tasks.read().iter().rfind(|task| task.is_start(guest.vmid))?.said();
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

fn await_running(session: &GuestSession, until: Duration, managed: bool) -> bool {
    let root = &session.root;
    let kind = session.guest.kind;
    let vmid = session.guest.vmid;
    let tasks = Tasks::of_this_boot(root);
    loop {
        // HA's start has a process long before it is known to succeed.
        let has_process = running(root, kind, vmid) == Reading::Known(true);
        let runs = has_process && (!managed || is_start_over_and_well(session, &tasks));
        if runs || node_elsewhere(session).is_some() {
            return true;
        }
        if since_boot() >= until || managed && ha::is_in_error_state(root, kind, vmid) {
            return false;
        }
        std::thread::sleep(POLL);
    }
}

/// Whether the start that has launched the guest's process is over, and has left a running guest.
fn is_start_over_and_well(session: &GuestSession, tasks: &Tasks) -> bool {
    let GuestSession { root, guest, .. } = session;
    let tasks = tasks.facts();
    let is_under_way = |task: &TaskFacts| {
        task.kind == TaskKind::Start(guest.vmid) && task.status == TaskStatus::Running
    };
    !tasks.iter().any(is_under_way)
        && !is_silent_after_failure(session, &tasks)
        && running(root, guest.kind, guest.vmid) == Reading::Known(true)
}

/// Whether the VM's last start has failed, and its QEMU does not answer.
fn is_silent_after_failure(session: &GuestSession, tasks: &[TaskFacts]) -> bool {
    let vmid = session.guest.vmid;
    has_failed_to_start(tasks, vmid) && !silent_vms(&session.root, &[vmid]).is_empty()
}

/// Returns the other node on which HA has started the guest, if it has.
fn node_elsewhere(GuestSession { root, guest, .. }: &GuestSession) -> Option<String> {
    let node = ha::node_of_running(root, guest.kind, guest.vmid).filter(|it| *it != guest.node)?;
    (find_guest(root, guest.vmid).ok()??.node == node).then_some(node)
}

fn tell(options: &Start, line: &str) {
    if !options.json {
        say("", line);
    }
}

fn to_json(vmid: u32, tries: &[Try], exit: Exit) -> serde_json::Value {
    let tries = tries.iter().map(|attempt| {
        json!({
            "try": attempt.number,
            "rung": attempt.stage,
            "actions": attempt.actions.iter().map(json::action).collect::<Vec<_>>(),
            "failure": attempt.failure,
            "by_a_disk": attempt.by_a_disk,
        })
    });
    json!({ "schema": json::SCHEMA, "vmid": vmid, "started": exit == Exit::Ready,
        "tries": tries.collect::<Vec<_>>() })
}
