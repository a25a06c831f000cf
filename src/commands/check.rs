//! `check`: reports what would block a start, and what `repair` would do. Read-only.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::secret::without_keys;
use crate::change::session::GuestSession;
use crate::commands::checker::Checker;
use crate::commands::cli::{CheckFilter, CheckOptions};
use crate::commands::lost_guest::refuse_lost_guest;
use crate::commands::{
    advice_on_mode, check_here, for_display, gravest, guests, other_nodes, print_exactly,
    saved_survey, show,
};
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::device;
use crate::facts::outage::Outage;
use crate::facts::survey::Survey;
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::flow::world::BootStatus;
use crate::node::many_guests::{BulkSurveyOptions, survey_and_judge};
use crate::plan::assessment::{GuestReport, assess};
use crate::rbd::findings::Code;
use crate::read::pve::active_tasks::TasksBeforeSurvey;
use crate::read::pve::node::all_guests;
use crate::read::pve::our_snippet::OtherNode;
use crate::read::settings::load_readable_settings;
use crate::report::layout::hanging;
use crate::report::many_guests::{self, GuestReports};
use crate::report::text::{self, Detail};
use crate::report::{deferred_starts, json, prometheus};
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::sys::pmxcfs::{ensure_mounted, read_without_outage, retry_during_outage};
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time;
use crate::sys::write::whole;
use anyhow::{Context, Result, ensure};
use std::cmp::Reverse;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long to wait for a process to close a disk's device, and the interval between checks.
const DEVICE_CLOSE_WAIT: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_millis(500);
/// Extra delay before the second survey, because observation times are stored in whole seconds.
const ROUNDING_MARGIN: Duration = Duration::from_millis(1100);
/// The time that a reading gets if an outage of /etc/pve has used up `--deadline`.
const SHORTEST_READING: Duration = Duration::from_secs(1);

/// Checks each guest and prints its report. Returns the most severe exit code.
pub fn check_guests(root: &Root, options: &CheckOptions) -> Result<Exit> {
    let asks_for_many = [options.guests.all, options.cluster, options.here, options.prometheus];
    // An administrator who names a guest wants it checked, whatever its mode.
    let despite_mode = !options.guests.named.is_empty() && !options.prometheus;
    let checker = Checker::new(root, despite_mode);
    if asks_for_many.contains(&true) || options.guests.named.len() > 1 {
        return many(root, &checker, options);
    }
    let report = match &options.survey {
        Some(file) => of_saved(file)?,
        None => match guests::named(&options.guests)?.first() {
            Some(guest) => {
                let report = read_within_deadline(root, options, |time_left| {
                    let vmid = guests::find_vmid(root, guest)?;
                    refuse_lost_guest(root, vmid)?;
                    of_guest(root, &Checker::new(root, despite_mode), vmid, time_left)
                })?;
                if let Some(file) = &options.save_survey {
                    save(file, &report.survey)?;
                }
                report
            }
            None => return Ok(Exit::Ready),
        },
    };
    refuse_unmatched_storage(root, std::slice::from_ref(&report), options)?;
    if !wanted(&report, &options.filter) {
        // Same result as when the filter hides all of several guests.
        let title = plain(&text::title(&report.survey.guest));
        let text = |_| format!("{title} is {}, and not shown\n", report.verdict());
        show(options.json, || many_guests::json(&GuestReports::default()), text);
        return Ok(Exit::Ready);
    }
    let settings = || match options.survey {
        Some(_) => Settings::default(),
        None => load_readable_settings(root).0,
    };
    show(
        options.json,
        || json::guest(&report),
        |_| in_words(&report, &settings(), options.verbose),
    );
    let is_live = options.survey.is_none() && !options.json;
    if is_live {
        let vmid = report.survey.guest.vmid;
        print_wait(checker.files.boot_status_for(&[vmid]).as_ref(), vmid);
    }
    Ok(report.start_verdict().exit())
}

/// Says so if the guest waits for the service for deferred starts, or for a person.
fn print_wait(status: Option<&BootStatus>, vmid: u32) {
    for line in status.map_or_default(|status| deferred_starts::guest_lines(status, vmid)) {
        outln!("{}", hanging("", &format!("{line}."), width()));
    }
}

/// Calls `read` with the time that is left of `--deadline`, and again after an outage of /etc/pve.
/// The wait for /etc/pve ends at that deadline too.
fn read_within_deadline<T>(
    root: &Root,
    options: &CheckOptions,
    read: impl Fn(Option<Duration>) -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    // This counts whole seconds, because the first reading must get all of the time. With a little
    // less than `connect_timeout`, it could not call a cluster unreachable.
    let time_left = || {
        let spent = began.elapsed().as_secs();
        options.deadline.map(|seconds| Duration::from_secs(seconds.saturating_sub(spent)))
    };
    let attempt = || {
        let read = || read(time_left().map(|left| left.max(SHORTEST_READING)));
        read_without_outage(root, Duration::ZERO, read)
    };
    ensure_mounted(root)?;
    match attempt() {
        Err(error) if error.is::<Outage>() => {
            let wait = time_left().map_or(PMXCFS_WAIT, |left| left.min(PMXCFS_WAIT));
            retry_during_outage(wait, attempt)
        }
        result => result,
    }
}

/// Rejects a `--storage` that cannot match, because a typo would keep monitoring green forever.
fn refuse_unmatched_storage(
    root: &Root,
    reports: &[GuestReport],
    options: &CheckOptions,
) -> Result<()> {
    let unmatched = |id: &&String| !reports.iter().any(|report| is_on(report, id));
    let Some(id) = options.filter.storage.as_ref().filter(unmatched) else { return Ok(()) };
    if options.survey.is_none() {
        guests::known_storage(root, id)?;
        if options.guests.named.is_empty() {
            return Ok(());
        }
    }
    let guests =
        reports.iter().map(|report| report.survey.guest.vmid.to_string()).collect::<Vec<_>>();
    let message = format!("no disk of guest {} is on the storage `{id}`", guests.join(", "));
    Err(ExitCodeError::error(Exit::Usage, message))
}

fn is_on(report: &GuestReport, storage: &str) -> bool {
    report.survey.disks.iter().any(|disk| disk.disk.storage == storage)
}

/// Checks many guests over one connection to each cluster.
fn many(root: &Root, checker: &Checker, options: &CheckOptions) -> Result<Exit> {
    ensure!(options.save_survey.is_none(), "--save-survey works for one guest at a time");
    let began = Instant::now();
    let at = time::now().as_secs();
    let (mut results, nodes) = read_within_deadline(root, options, |time_left| {
        let checker = Checker::new(root, checker.despite_mode);
        let results = look_at_many(root, &checker, options, time_left)?;
        Ok((results, ask_nodes_for_metrics(root, options, began)))
    })?;
    refuse_unmatched_storage(root, &results.reports, options)?;
    results.reports.retain(|report| wanted(report, &options.filter));
    results.reports.sort_by_key(|report| (Reverse(report.verdict()), report.survey.guest.vmid));
    if options.json {
        let value = if options.here {
            many_guests::here(&results, &check_here::speaker(root)?)
        } else {
            many_guests::json(&results)
        };
        outln!("{}", json::printed(&value));
    } else if options.prometheus {
        let took = began.elapsed().as_secs_f64();
        print_exactly(&prometheus::metrics_text(&results, &nodes, at, took));
        return Ok(Exit::Ready);
    } else {
        print_many(root, checker, &results, options);
    }
    let unread = if results.unread.is_empty() { Exit::Ready } else { Exit::Error };
    Ok(gravest(results.reports.iter().map(|report| report.start_verdict().exit()).chain([unread])))
}

fn look_at_many(
    root: &Root,
    checker: &Checker,
    options: &CheckOptions,
    time_left: Option<Duration>,
) -> Result<GuestReports> {
    let survey_options = BulkSurveyOptions {
        // For a rehearsal it is only an upper limit, so a dead cluster takes no longer than usual.
        deadline: time_left.filter(|_| !options.here),
        at_most: time_left.filter(|_| options.here),
        patient: false,
        is_acting: false,
        despite_mode: checker.despite_mode,
        orphans: options.guests.all || options.cluster,
        quiet: options.quiet || options.json || options.prometheus,
    };
    if options.here {
        check_here::look_at_this_node(root, survey_options)
    } else {
        let files = match options.cluster {
            true => all_guests(root)?,
            false => guests::files(root, &options.guests)?,
        };
        let tasks = TasksBeforeSurvey::read(root);
        let judge = |survey, policy: &Policy| checker.judge(survey, &tasks, policy);
        survey_and_judge(root, &files, survey_options, &judge)
    }
}

/// Asks the other nodes for the guests' snippets, if the metrics of all guests are wanted.
fn ask_nodes_for_metrics(root: &Root, options: &CheckOptions, began: Instant) -> Vec<OtherNode> {
    if !(options.prometheus && options.guests.all) {
        return Vec::new();
    }
    let left = options.deadline.map_or(Duration::MAX, |deadline| {
        Duration::from_secs(deadline).saturating_sub(began.elapsed())
    });
    other_nodes::ask_for_attached(root, left)
}

fn wanted(report: &GuestReport, filter: &CheckFilter) -> bool {
    let found = |code: Code| report.findings.iter().any(|finding| finding.code == code);
    (filter.only.is_empty() || filter.only.contains(&report.reported_verdict()))
        && filter.storage.as_ref().is_none_or(|storage| is_on(report, storage))
        && filter.code.is_none_or(found)
}

/// Prints the table, plus each guest's report with `--verbose`. Named guests get only the reports.
fn print_many(root: &Root, checker: &Checker, results: &GuestReports, options: &CheckOptions) {
    let named = !options.guests.named.is_empty();
    if !named {
        out!("{}", many_guests::guests_text(results, options.quiet, width()));
        let status = options.guests.all.then(|| checker.files.boot_status()).flatten();
        let lines = status.iter().flat_map(deferred_starts::status_lines);
        let lines: String =
            lines.map(|line| format!("\n{}", hanging("", &line, width()))).collect();
        if !lines.is_empty() {
            outln!("{lines}");
        }
    }
    if named || options.verbose {
        let (settings, _) = load_readable_settings(root);
        let vmids = Vec::from_iter(results.reports.iter().map(|it| it.survey.guest.vmid));
        let status = if named { checker.files.boot_status_for(&vmids) } else { None };
        for report in &results.reports {
            if !named {
                outln!();
            }
            out!("{}", in_words(report, &settings, options.verbose));
            print_wait(status.as_ref(), report.survey.guest.vmid);
        }
        for finding in &results.findings {
            let image = plain(finding.image.as_deref().unwrap_or_default());
            outln!("{image}: {}", text::finding_line(finding));
        }
    }
    if named {
        for guest in &results.unread {
            errln!("rbd-preflight: guest {}: {}", guest.file.vmid, plain(&guest.error));
        }
    }
}

fn of_guest(
    root: &Root,
    checker: &Checker,
    vmid: u32,
    time_left: Option<Duration>,
) -> Result<GuestReport> {
    let mut session = GuestSession::open(root, vmid)?;
    // Read the disks as if `mode: check` were set, but assess them with the real settings.
    let policy = session.policy.clone();
    session.policy = policy.clone().reading_all_disks();
    let deadline = time_left.unwrap_or(session.policy.settings.check_deadline);
    let end = time::since_boot() + deadline;
    let mut tasks = TasksBeforeSurvey::read(root);
    let mut report = assess(session.survey_once(deadline)?, &session.policy);
    let end = end.min(time::since_boot() + DEVICE_CLOSE_WAIT);
    while report.findings.iter().any(Finding::is_held_briefly) && time::since_boot() + PAUSE < end {
        std::thread::sleep(PAUSE);
        // If the config has changed in the meantime, keep the report on the old config.
        let Some(survey) = session.resurvey_node(&report.survey)? else { break };
        report = assess(survey, &session.policy);
    }
    let recheck_in = report.survey.disks.iter().filter_map(device::second_look_in).max();
    let recheck_in = recheck_in.map(|seconds| Duration::from_secs(seconds) + ROUNDING_MARGIN);
    if let Some(wait) = recheck_in.filter(|wait| *wait < deadline) {
        std::thread::sleep(wait);
        tasks = TasksBeforeSurvey::read(root);
        report = assess(session.survey_once(deadline)?, &session.policy);
    }
    Ok(checker.judge(report.survey, &tasks, &policy))
}

/// Formats a guest's report as text, followed by the suggested next step.
fn in_words(report: &GuestReport, settings: &Settings, verbose: bool) -> String {
    let detail = if verbose { Detail::Full } else { Detail::Short };
    let next = text::hookscript_caveat(report).into_iter().chain(text::next_step(report));
    let (policy, _) = Policy::of(settings, &report.survey.guest);
    let next = next.chain(advice_on_mode(report, &policy));
    let next = next.map(|next| format!("\n{}\n", hanging("", &next, width())));
    text::guest(&for_display(report), detail, width()) + &next.collect::<String>()
}

fn of_saved(file: &Path) -> Result<GuestReport> {
    let survey = saved_survey::read_survey(file)?;
    let policy =
        Policy::new(Settings::default().for_guest(survey.guest.vmid, survey.storages.keys()));
    Ok(assess(survey, &policy))
}

/// Writes a survey atomically, without the keys that somebody has pasted into a file.
fn save(file: &Path, survey: &Survey) -> Result<()> {
    let write = || -> Result<()> {
        // Never follow a planted symlink, and never replace a symlink or device (`/dev/stdout`).
        let is_other = std::fs::symlink_metadata(file).is_ok_and(|meta| !meta.is_file());
        ensure!(!is_other, "that is not a regular file; name another one");
        let text = without_keys(&serde_json::to_string_pretty(survey)?) + "\n";
        Ok(whole(file, ".survey.", text.as_bytes(), |_| Ok(()))?)
    };
    write().with_context(|| format!("cannot write the survey to {}", file.display()))
}
