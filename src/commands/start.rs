//! `start`: repair, start, and if that fails find out why and try again while that can help.

use crate::act::run::{RepairRun, RunEvent};
use crate::act::session::GuestSession;
use crate::act::start_guest::start_guest;
use crate::act::wait::wait_and_recheck;
use crate::act::{ha_hand_back, own_maps};
use crate::commands::cli::Start;
use crate::commands::confirm::confirm;
use crate::commands::node_files::NodeFiles;
use crate::commands::{deferred_starts, guests, print_meanwhile, say, stderr_width};
use crate::diagnose::diagnose;
use crate::diagnose::outlook::Outlook;
use crate::observe::kernel::kmsg;
use crate::observe::pve::ha::{self, StartMethod};
use crate::observe::pve::node::running;
use crate::observe::pve::task::Tasks;
use crate::observe::survey::{DiskFacts, Survey};
use crate::plan::assessment::GuestReport;
use crate::plan::earlier_reasons::EarlierReasons;
use crate::plan::start_failure::StartFailure;
use crate::plan::tries::{Begin, Rung, begin, pause_before, rung};
use crate::rbd::action::ActionReport;
use crate::rbd::findings::Severity;
use crate::report::deferred_starts::starts_later;
use crate::report::layout::hanging;
use crate::report::{json, text};
use crate::settings::occasion::Occasion;
use crate::sys::exit::{Coded, Exit};
use crate::sys::process::masked;
use crate::sys::reading::Reading;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time::jitter;
use anyhow::Result;
use serde_json::json;
use std::time::{Duration, Instant};

/// No further try begins after this.
const LIMIT: Duration = Duration::from_secs(600);

struct Try {
    number: u32,
    rung: Rung,
    actions: Vec<ActionReport>,
    /// Why it failed; `None` if the guest runs.
    failure: Option<String>,
    /// The line which says that an image could not be opened or mapped.
    by_a_disk: Option<String>,
}

/// Repairs and starts a guest, and tries again while there is something to try.
pub fn start_by_hand(root: &Root, options: &Start) -> Result<Exit> {
    let Some(guest) = &options.guest else { return deferred_starts::start_all(root, options) };
    let vmid = guests::vmid(root, guest)?;
    let session = GuestSession::open(root, vmid)?;
    if options.from_error {
        ha_hand_back::hand_back(root, &session.guest)?;
        let is_up = await_running(&session, Instant::now() + limit(options), true);
        return Ok(if is_up { Exit::Ready } else { Exit::Stopped });
    }
    let title = text::title(&session.guest);
    let first = session.observe(session.policy.settings.check_deadline)?;
    match begin(&first) {
        Begin::Go => {}
        Begin::Runs => {
            outln!("{title} is already running.");
            return Ok(Exit::Ready);
        }
        Begin::No(why) => return Err(Coded::error(Exit::Refused, why)),
    }
    let findings = diagnose(&first, &session.policy);
    let refused = text::findings(Outlook::of(&findings).refused_by_pve(), stderr_width());
    if !refused.is_empty() {
        errln!("{}", refused.trim_end());
        let message = format!("{title} cannot be started; nothing was changed");
        return Err(Coded::error(Exit::Stopped, message));
    }
    // What is certain to be refused is not worth a change.
    let nobody = match way(&session)? {
        StartMethod::Nobody(why) => Some(why),
        StartMethod::Direct | StartMethod::Manager => session.hookscript_refuses(),
    };
    if let Some(why) = nobody {
        return Err(cannot(&session, &why));
    }
    confirm(options.yes, || {
        let tries = options.tries;
        let mut text = format!("{title} will be repaired and started, in up to {tries} tries.");
        if tries > 1 {
            text += " If an image cannot be opened or mapped, the last try first resets the \
                features of all the guest's disks.";
        }
        hanging("", &text, stderr_width()) + "\n"
    })?;
    let result = climb(session, options);
    match &result {
        Ok((_, Exit::Ready)) => own_maps::hand_over(),
        _ => own_maps::let_go(),
    }
    let (tries, end) = result?;
    if options.json {
        outln!("{}", json::printed(&to_json(vmid, &tries, end)));
    }
    let state = if end == Exit::Ready { "is running" } else { "was not started" };
    let times = if tries.len() == 1 { "try" } else { "tries" };
    tell(options, &format!("{title} {state}, after {} {times}.", tries.len()));
    if end != Exit::Ready && NodeFiles::new(root).starts_later(vmid) {
        tell(options, &format!("{title}: {}", starts_later()));
    }
    Ok(end)
}

fn limit(options: &Start) -> Duration {
    options.deadline.map_or(LIMIT, Duration::from_secs)
}

fn cannot(session: &GuestSession, why: &str) -> anyhow::Error {
    Coded::error(Exit::Stopped, format!("{} cannot be started: {why}", text::title(&session.guest)))
}

/// Tries until the guest runs, nothing is left to try, or the time is over.
fn climb(session: GuestSession, options: &Start) -> Result<(Vec<Try>, Exit)> {
    let mut session = session.on(Occasion::Start { reset: false });
    let deadline = Instant::now() + limit(options);
    let mut tries: Vec<Try> = Vec::new();
    let (mut by_a_disk, mut earlier) = (None, None);
    let mut standing = EarlierReasons::default();
    let tasks = Tasks::from_now(&session.root);
    for number in 1..=options.tries {
        let pause = if number > 1 { pause_before(number) + jitter() } else { Duration::ZERO };
        if Instant::now() + pause >= deadline {
            return Ok((tries, Exit::Deadline));
        }
        std::thread::sleep(pause);
        let rung = rung(number, options.tries, by_a_disk.is_some());
        session.policy.occasion = Occasion::Start { reset: rung == Rung::FeatureReset };
        let last = match rung {
            Rung::FeatureReset => ", the last: the features of every disk are reset first",
            Rung::RepairAgain if number == options.tries && !tries.is_empty() => {
                ", the last: image features stay as they are"
            }
            Rung::Repair | Rung::RepairAgain => "",
        };
        let title = if number == 1 { text::title(&session.guest) + ": " } else { String::new() };
        tell(options, &format!("{title}try {number} of {}{last}", options.tries));
        let report = repair(&session, options, deadline, &mut standing)?;
        let stopped = report.outlook().exit();
        let mut attempt =
            Try { number, rung, actions: report.actions.clone(), failure: None, by_a_disk: None };
        if stopped == Exit::Stopped || stopped == Exit::Refused {
            attempt.failure = Some(why(&report));
            tries.push(attempt);
            // Waiting has not helped, or would not.
            if report.outlook().is_hopeless()
                || report.outlook().wait_reason(&report.survey, number).is_some()
            {
                return Ok((tries, stopped));
            }
            continue;
        }
        if let Some(owed) = owed(&report.survey) {
            tell(options, &owed);
            attempt.failure = Some(owed);
            tries.push(attempt);
            continue;
        }
        if let Some(stopped) = stopped_since(&session, &tasks) {
            tell(options, &stopped);
            attempt.failure = Some(stopped);
            tries.push(attempt);
            return Ok((tries, Exit::Stopped));
        }
        let failure = start(&session, deadline)?;
        by_a_disk = failure.as_ref().and_then(|failure| failure.by_a_disk(&report.survey));
        attempt.failure = failure.as_ref().map(StartFailure::told);
        attempt.by_a_disk = by_a_disk.clone();
        let done = attempt.failure.is_none();
        tell(options, attempt.failure.as_deref().unwrap_or("started"));
        tries.push(attempt);
        if done {
            return Ok((tries, Exit::Ready));
        }
        let is_final = |(now, before): (&StartFailure, &StartFailure)| now.is_final(before);
        if by_a_disk.is_none() && failure.as_ref().zip(earlier.as_ref()).is_some_and(is_final) {
            let why = "it is not about opening or mapping an image, so another try would not help";
            tell(options, &format!("failed twice with the same message; {why}"));
            return Ok((tries, Exit::Stopped));
        }
        earlier = failure;
    }
    Ok((tries, Exit::Stopped))
}

fn repair(
    session: &GuestSession,
    options: &Start,
    deadline: Instant,
    standing: &mut EarlierReasons,
) -> Result<GuestReport> {
    let left = deadline.saturating_duration_since(Instant::now());
    let say = |event: RunEvent<'_>| text::event(event).iter().for_each(|line| tell(options, line));
    let mut run = RepairRun::new(session, Some(left), say).leaving_locks(options.leave_locks);
    let wait_reason = |report: &GuestReport, looks| {
        let cause = report.outlook().wait_reason(&report.survey, looks)?;
        Some((cause, cause.patience(&session.policy.settings)))
    };
    let again = |report: &GuestReport, longest: Duration| {
        let seconds = longest.as_secs();
        tell(options, &format!("{}: checking again for up to {seconds} s", why(report)));
    };
    let report = wait_and_recheck(|_| deadline, |_| run.repair(standing), wait_reason, again)?;
    if !options.json {
        let grave = report.findings.iter().filter(|finding| finding.severity > Severity::Note);
        print_meanwhile(&text::findings(grave, width()));
    }
    Ok(report)
}

/// The features that a run of this tool has taken off and could not put back yet. Without
/// exclusive-lock nothing keeps two clients from writing, so no start of ours follows.
fn owed(survey: &Survey) -> Option<String> {
    let of_disk = |disk: &DiskFacts| {
        let features = disk.taken_off.as_ref()?.features;
        Some(format!("{}: {features} could not be put back", disk.disk.key))
    };
    let owed: Vec<String> = survey.disks.iter().filter_map(of_disk).collect();
    (!owed.is_empty()).then(|| {
        format!(
            "{}; the guest is not started without \
        them",
            owed.join("; ")
        )
    })
}

/// What a person has done against the start while this run waited: until Proxmox VE is asked for
/// it, stopping the guest does nothing else.
fn stopped_since(session: &GuestSession, tasks: &Tasks) -> Option<String> {
    let vmid = session.guest.vmid;
    let task = tasks.read().into_iter().find(|task| task.is_against_start(vmid))?;
    let title = text::title(&session.guest);
    let kind = task.kind;
    Some(format!("{title} was stopped or replaced since (task `{kind}`), and will not be started"))
}

/// What stops the start, in short.
fn why(report: &GuestReport) -> String {
    let reasons = report.outlook().reasons();
    let reasons = reasons.map(|f| format!("{}: {}", f.disk.as_deref().unwrap_or("guest"), f.code));
    reasons.collect::<Vec<_>>().join(", ")
}

/// How the guest is started, as things stand.
fn way(session: &GuestSession) -> Result<StartMethod> {
    let managed = ha::resources(&session.root)?.contains_key(&session.guest.vmid);
    Ok(ha::way(managed, &ha::disarm(&session.root)))
}

/// Asks PVE, or the HA manager where the guest is its, to start the guest. `None` if it runs, else
/// what was said, and what the kernel said meanwhile.
fn start(session: &GuestSession, deadline: Instant) -> Result<Option<StartFailure>> {
    let (root, guest) = (&session.root, &session.guest);
    let mut log = kmsg::mark(root).ok();
    let left = || deadline.saturating_duration_since(Instant::now());
    let managed = match way(session)? {
        StartMethod::Direct => false,
        StartMethod::Manager => true,
        StartMethod::Nobody(why) => return Err(cannot(session, &why)),
    };
    if managed {
        // The manager may start it on another node.
        own_maps::let_go();
    }
    let tasks = managed.then(|| Tasks::from_now(root));
    let outcome = start_guest(root, guest, managed, left())?;
    if outcome.success() {
        // The HA manager only takes the wish; another node may even fulfil it.
        let until = if managed { deadline } else { Instant::now() + Duration::from_secs(5) };
        if await_running(session, until, managed) {
            return Ok(None);
        }
    }
    let kernel = log.as_mut().and_then(|log| log.since().ok()).into_iter().flatten();
    let (mut output, mut error) =
        (String::from_utf8_lossy(&outcome.stdout).into_owned(), outcome.stderr_tail);
    // The manager's program says nothing of a start; the task's log does, if this node made it.
    let said = |tasks: Tasks| tasks.read().iter().rfind(|task| task.is_start(guest.vmid))?.said();
    if let Some((said, ended)) = tasks.and_then(said) {
        (output, error) = (said, ended.unwrap_or(error));
    }
    Ok(Some(StartFailure {
        ended: format!("`{}`: {}", outcome.command, outcome.status),
        output: masked(&output),
        error: masked(&error),
        kernel: kernel.map(|line| line.text).collect(),
    }))
}

fn await_running(session: &GuestSession, until: Instant, managed: bool) -> bool {
    let (root, kind, vmid) = (&session.root, session.guest.kind, session.guest.vmid);
    loop {
        if running(root, kind, vmid) == Reading::Known(true) {
            return true;
        }
        if Instant::now() >= until || managed && ha::gave_up(root, kind, vmid) {
            return false;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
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
            "rung": attempt.rung,
            "actions": attempt.actions.iter().map(json::action).collect::<Vec<_>>(),
            "failure": attempt.failure,
            "by_a_disk": attempt.by_a_disk,
        })
    });
    json!({ "schema": json::SCHEMA, "vmid": vmid, "started": exit == Exit::Ready,
        "tries": tries.collect::<Vec<_>>() })
}
