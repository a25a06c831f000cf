//! Formats guest reports and findings as text. `width` is the terminal width in columns. Without
//! one, lines are not wrapped.

use crate::base::bytes::shown_size;
use crate::base::plain::plain;
use crate::base::reading::{Reading, error_text};
use crate::base::secret::without_keys;
use crate::diagnose::causes::causes_first;
use crate::diagnose::disk_risk::DiskRisk;
use crate::diagnose::finding::Finding;
use crate::diagnose::guests::own_hookscript::{may_change_verdict, own_hookscript};
use crate::diagnose::start_verdict::{NextStep, Verdict, WaitReason};
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::{Disk, Guest, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::flow::world::RunEvent;
use crate::plan::assessment::GuestReport;
use crate::rbd::action::{ActionReport, Change};
use crate::rbd::findings::guard::{ScriptStep, own_script, rechecked_script};
use crate::rbd::findings::inspection::shows;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, ShellLine, Trait};
use crate::report::coloured;
use crate::report::json::word;
use crate::report::layout::{columns, comments, group_similar, hanging, listed, steps};
use crate::report::same_problems::{same_problems, shared_advice};
use crate::settings::ignore_once::joined;
use crate::settings::{CLUSTER_FILE, OnError};
use std::fmt::Write as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Notes that most guests have are counted, not shown.
    Short,
    /// Also shows all notes, the images' features, and long lists in full.
    Full,
}

/// Formats a guest's report: its verdict, its disks and the findings.
pub fn guest(report: &GuestReport, detail: Detail, width: Option<usize>) -> String {
    let disks = &report.survey.disks;
    let mut out = heading(report, width);
    if !disks.is_empty() {
        out = out + "\n" + &table(disks.iter().map(disk_row).collect(), width);
    }
    if detail == Detail::Full {
        let images = disks.iter().filter_map(|facts| match &facts.reading {
            Some(ImageReading::Found(image)) => Some((&facts.disk.key, image.features)),
            _ => None,
        });
        for group in group_similar(images, |one, other| one.1 == other.1) {
            let keys = listed(group.iter().map(|(key, _)| plain(key)));
            let head = format!("  features of {keys}: ");
            let _ = writeln!(out, "{}", hanging(&head, &group[0].1.to_string(), width));
        }
    }
    out + &details(report, detail, false, width)
}

/// Formats a guest's report without the disk table, for use after a repair.
pub fn outcome(report: &GuestReport, detail: Detail, width: Option<usize>) -> String {
    heading(report, width) + &details(report, detail, true, width)
}

/// Formats a dry run: commands that can be pasted, and what repair cannot fix as shell comments.
pub fn plan(report: &GuestReport, width: Option<usize>) -> String {
    let inner = width.map(|width| width.saturating_sub(2));
    let steps = report.actions.iter().map(|planned| ScriptStep::of_change(&planned.action));
    let source = format!("repair {}", report.survey.guest.vmid);
    let commands = if needs_own_steps(&report.actions) {
        own_script(&source, steps)
    } else {
        rechecked_script(&source, steps)
    };
    let is_left = |f: &Finding| f.severity > Severity::Note && f.remedy.actions.is_empty();
    let left =
        problems(report, Layout { images: true, detail: Detail::Short, width: inner }, is_left)
            .concat();
    comments(&heading(report, inner), None) + &commands + &comments(&left, None)
}

/// Whether a step runs `rbd` on an image that first needs a change which `rbd` cannot make. If it
/// were pasted, it would break the lock without the second check that the owner is dead, or clear
/// the flag that shows other object maps to be suspect.
fn needs_own_steps(planned: &[ActionReport]) -> bool {
    let actions = || planned.iter().map(|planned| &planned.action);
    let mut own = actions()
        .filter(|it| it.is_invalidation() || matches!(it.change, Change::BreakLock { .. }));
    own.any(|own| actions().any(|it| it.target == own.target && it.command().is_some()))
}

/// `VM 516 "web" on pve1: blocked: scsi1: the image does not exist in its pool (and 1 more)`
pub fn heading(report: &GuestReport, width: Option<usize>) -> String {
    let verdict = report.verdict();
    let serious = report.findings.iter().filter(|finding| finding.severity > Severity::Note);
    let more = more_problems(&same_problems(serious));
    let problem = gravest_problem(report).map(|(code, why)| (code, why + &more));
    let text = match (problem, report.disk_risk()) {
        // That finding's own summary says that the disk reads zeros.
        (Some((code, why)), Some(risk))
            if code != Code::ObjectMapIncomplete || verdict == Verdict::Ready =>
        {
            with_risk(report, risk, &why)
        }
        (Some((_, why)), _) if verdict != Verdict::Ready => {
            format!("{}: {why}", coloured(verdict, &verdict.to_string()))
        }
        (Some((Code::LastStartFailed, why)), _) => {
            format!("{}, but {why}", without_obstacle(report))
        }
        (Some((_, why)), _) => format!("{}, with a warning: {why}", without_obstacle(report)),
        (None, _) => without_obstacle(report),
    };
    hanging(&format!("{}: ", title(&report.survey.guest)), &text, width) + "\n"
}

/// Returns ` (and 2 more)` for the problems after the first. Mere consequences do not count.
fn more_problems(groups: &[Vec<&Finding>]) -> String {
    let independent = groups.iter().filter(|group| cause_of(group[0], groups).is_none());
    match independent.count() {
        0 | 1 => String::new(),
        count => format!(" (and {} more)", count - 1),
    }
}

/// Returns the index of the problem of which a finding is only a consequence.
fn cause_of(finding: &Finding, groups: &[Vec<&Finding>]) -> Option<usize> {
    let cause = finding.caused_by?;
    groups.iter().position(|group| group[0].code == cause)
}

/// Returns the heading's text for a guest whose disks are at risk. `why` is its gravest problem.
fn with_risk(report: &GuestReport, risk: DiskRisk, why: &str) -> String {
    let verdict = report.verdict();
    let verdict_word = coloured(verdict, &verdict.to_string());
    let clause = coloured(Verdict::Blocked, risk.clause());
    if report.findings.iter().any(|finding| finding.severity > Severity::Warning) {
        return format!("{verdict_word}: {why}; also, {clause}");
    }
    match guest_state(&report.survey) {
        _ if verdict != Verdict::Ready => format!("{verdict_word}, but {clause}: {why}"),
        Some(state) => format!("{state}; {clause}: {why}"),
        None => format!("{clause}: {why}"),
    }
}

/// Describes a guest that is not about to be started on this node.
fn guest_state(Survey { guest, node, .. }: &Survey) -> Option<&'static str> {
    match () {
        () if guest.template => Some("a template"),
        () if guest.node != node.name => Some("a guest of another node"),
        () if node.running == Reading::Known(true) => Some("running"),
        () => None,
    }
}

/// Returns the heading's text if nothing blocks the start. It only vouches for the disks, because a
/// start can fail for many reasons that are not checked.
fn without_obstacle(report: &GuestReport) -> String {
    let Survey { guest, disks, .. } = &report.survey;
    let state = guest_state(&report.survey);
    let has_warning = report.findings.iter().any(|finding| finding.severity > Severity::Note);
    let of_disks = match not_checked(&report.findings) {
        Some(words) => Some(words),
        None if state.is_some() && has_warning => None,
        None if guest.disks.is_empty() && disks.is_empty() => Some("no RBD disks".to_owned()),
        None if state.is_some() => Some("no problem found with its disks".to_owned()),
        None => Some(format!("its disks are {}", coloured(Verdict::Ready, "ready"))),
    };
    state.map(str::to_owned).into_iter().chain(of_disks).collect::<Vec<_>>().join("; ")
}

/// Returns `not checked: mode: off`, prefixed with the disks unless the whole guest is off.
pub fn not_checked(findings: &[Finding]) -> Option<String> {
    let skipped = findings.iter().filter(|finding| finding.code == Code::NotChecked);
    let skipped: Vec<&Finding> = skipped.collect();
    (!skipped.is_empty()).then(|| with_place(&skipped))
}

/// Returns the summary of a group of findings, prefixed with their disks.
fn with_place(group: &[&Finding]) -> String {
    let place = place(group, false);
    let place = if place.is_empty() { place } else { place + ": " };
    place + &shown(&group[0].summary)
}

/// Returns the code and description of the most severe problem, or `None` if there is none.
pub fn gravest_problem(report: &GuestReport) -> Option<(Code, String)> {
    let groups = same_problems(&report.findings);
    let group = &groups[gravest(&groups, report.verdict())?];
    Some((group[0].code, with_place(group)))
}

/// Formats the findings, and the number of hidden notes.
fn details(report: &GuestReport, detail: Detail, images: bool, width: Option<usize>) -> String {
    let is_quiet = |f: &Finding| {
        detail == Detail::Short && f.severity == Severity::Note && f.code.has(Trait::Quiet)
    };
    let shown = problems(report, Layout { images, detail, width }, |finding| !is_quiet(finding));
    let mut out: String = shown.into_iter().map(|problem| "\n".to_owned() + &problem).collect();
    let hidden = same_problems(report.findings.iter().filter(|finding| is_quiet(finding))).len();
    if hidden > 0 {
        let _ = writeln!(out, "\n{} with --verbose", count(hidden, "more note"));
    }
    out
}

/// How findings are formatted.
#[derive(Clone, Copy)]
struct Layout {
    /// Whether the disks' image names are shown, which is needed if no table has them.
    images: bool,
    detail: Detail,
    width: Option<usize>,
}

/// Formats the findings below the heading.
fn problems(report: &GuestReport, layout: Layout, shown: impl Fn(&Finding) -> bool) -> Vec<String> {
    let groups = same_problems(&report.findings);
    let in_heading = gravest(&groups, report.verdict());
    let indices = told_order(&groups).into_iter().filter(|at| shown(groups[*at][0]));
    indices.map(|at| problem(&groups, at, in_heading != Some(at), layout)).collect()
}

/// Returns the indices of the problems in the order in which they are told.
fn told_order(groups: &[Vec<&Finding>]) -> Vec<usize> {
    causes_first(0..groups.len(), |at| cause_of(groups[at][0], groups))
}

/// Returns the index of the problem that the heading names, or `None` if there is none.
fn gravest(groups: &[Vec<&Finding>], verdict: Verdict) -> Option<usize> {
    let repaired = |finding: &Finding| {
        verdict == Verdict::Repairable && finding.remedy.kind == RemedyKind::Automatic
    };
    let first =
        groups.iter().position(|group| group[0].severity > Severity::Note || repaired(group[0]))?;
    if groups[first][0].severity > Severity::Warning {
        return cause_of(groups[first][0], groups).or(Some(first));
    }
    let risks = groups.iter().enumerate();
    let risks = risks.filter_map(|(index, group)| Some((DiskRisk::of(group[0])?, index)));
    Some(risks.min().map_or(first, |(_, index)| index))
}

/// `VM 516 "xds-dev-516" on pve1`, safe for a terminal.
pub fn title(guest: &Guest) -> String {
    title_on(guest, &guest.node)
}

/// Like `title`, but names `node` instead of the node that has the guest's config.
pub fn title_on(guest: &Guest, node: &str) -> String {
    format!("{} on {}", name(guest.kind, guest.vmid, guest.name.as_deref()), plain(node))
}

/// `VM 516 "xds-dev-516"`, safe for a terminal.
pub fn name(kind: Kind, vmid: u32, name: Option<&str>) -> String {
    let name = name.map_or_default(|name| format!(" \"{}\"", shown(name)));
    format!("{} {vmid}{name}", kind.label())
}

/// Says that the guest's own hookscript may remove what blocks the start, if that is so.
pub fn hookscript_caveat(report: &GuestReport) -> Option<String> {
    let script = plain(&own_hookscript(&report.survey.guest)?);
    may_change_verdict(&report.survey, &report.findings).then(|| {
        format!(
            "A start first runs the guest's own hookscript, {script}, which may change this \
                verdict."
        )
    })
}

/// What to do after a check, in a sentence.
pub fn next_step(report: &GuestReport) -> Option<String> {
    let vmid = report.survey.guest.vmid.to_string();
    Some(match report.start_verdict().next_step()? {
        NextStep::Repair => Advice::RepairMarked { vmid }.text(),
        NextStep::RepairAndMore => {
            let repair = Advice::RepairMarked { vmid }.text();
            format!("{repair} The other problems need an administrator.")
        }
        NextStep::Administrator => Advice::SaveWhilePaused { command: rescue(report)? }.text(),
        NextStep::Unknown => {
            "It is not known whether the guest can start; the hook lets it start, unless the \
                settings say `on_error: block`."
                .to_owned()
        }
    })
}

/// Returns the finding of which this one is only a consequence, if the report has it.
pub fn cause_in<'a>(report: &'a GuestReport, finding: &Finding) -> Option<&'a Finding> {
    report.findings.iter().find(|other| Some(other.code) == finding.caused_by)
}

/// Returns the findings, each preceded by its cause if the report has it.
pub fn with_causes<'a>(
    report: &'a GuestReport,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Vec<&'a Finding> {
    let mut all = Vec::new();
    for finding in findings {
        for next in cause_in(report, finding).into_iter().chain([finding]) {
            if !all.contains(&next) {
                all.push(next);
            }
        }
    }
    all
}

/// Describes the first problem that blocks the start, with its disks, or else its cause.
pub fn first_reason(report: &GuestReport) -> String {
    let groups = same_problems(report.start_verdict().reasons());
    let Some(group) = groups.first() else { return String::new() };
    match cause_in(report, group[0]) {
        Some(cause) => with_place(&[cause]) + &more_problems(&groups),
        None => with_place(group) + &more_problems(&groups),
    }
}

/// Returns advice to try again, if a start was refused for a watch that may yet expire.
pub fn second_try_advice(report: &GuestReport) -> Option<String> {
    let start_verdict = report.start_verdict();
    let is_watched =
        start_verdict.reasons().any(|it| matches!(it.code, Code::InUseElsewhere | Code::LockDying));
    if is_watched && start_verdict.wait_reason(&report.survey) == Some(WaitReason::Watcher) {
        return Some(Advice::TryAgainAfterPeering.text());
    }
    None
}

/// Returns advice on overriding a refusal, if that can help and risks no data. `start --ignore`
/// does not affect a start by HA, so an HA guest needs the settings instead.
pub fn override_advice(
    report: &GuestReport,
    on_error: OnError,
    is_managed: bool,
) -> Option<String> {
    let codes = report.start_verdict().codes_to_ignore(on_error)?;
    let vmid = report.survey.guest.vmid.to_string();
    let advice = match is_managed {
        true => Advice::IgnoreReasons { vmid, codes: listed(codes), file: CLUSTER_FILE.to_owned() },
        false => Advice::StartIgnoring { vmid, codes: joined(&codes) },
    };
    Some(advice.text())
}

/// Returns the `rescue` command for a paused guest, if it can be rescued.
fn rescue(report: &GuestReport) -> Option<String> {
    let paused =
        report.start_verdict().reasons().find(|reason| reason.code == Code::GuestPaused)?;
    let rescue = format!("rbd-preflight rescue {}", report.survey.guest.vmid);
    paused.remedy.commands.contains(&rescue.clone().into()).then_some(rescue)
}

/// Formats findings with their disks, details and remedies, sanitized for a terminal. The commands
/// of automatic repairs are only shown by `--dry-run`.
pub fn findings<'a>(
    findings: impl IntoIterator<Item = &'a Finding>,
    width: Option<usize>,
) -> String {
    let groups = same_problems(findings);
    let layout = Layout { images: true, detail: Detail::Short, width };
    told_order(&groups).into_iter().map(|at| problem(&groups, at, true, layout)).collect()
}

/// Formats one of the groups of findings. `summary` adds its summary, which is otherwise in the
/// heading. A consequence does not repeat the advice for its cause.
fn problem(groups: &[Vec<&Finding>], index: usize, summary: bool, layout: Layout) -> String {
    let Layout { images, detail, width } = layout;
    let group = &groups[index];
    let finding = group[0];
    let remedy = &group[0].remedy;
    let cause = cause_of(finding, groups).map(|cause| &groups[cause][0].remedy);
    let place = Some(place(group, images)).filter(|place| !place.is_empty());
    let summary = summary.then(|| shown(&finding.summary));
    let text = place.into_iter().chain(summary).collect::<Vec<_>>().join(": ");
    let ignored = match (finding.ignored, finding.ignored_once) {
        (false, _) => "",
        (true, false) => ", ignored by the settings",
        (true, true) => ", ignored for this start",
    };
    let text = format!("{text} [{}{ignored}]", finding.code);
    let mut out = hanging(&format!("{:<8} ", finding.severity), text.trim_start(), width) + "\n";
    let mut line = |label: &str, text: &str| {
        let _ = writeln!(out, "{}", hanging(&format!("         {label} "), text, width));
    };
    let same_details =
        group_similar(group.iter().copied(), |one, other| one.detail == other.detail);
    for same in same_details.iter().filter(|same| !same[0].detail.is_empty()) {
        let seen = match detail {
            Detail::Short => shown(&same[0].short_detail()),
            Detail::Full => plain(&same[0].detail),
        };
        match same_details.len() {
            1 => line("seen:  ", &seen),
            _ => line("seen:  ", &format!("{}: {seen}", self::place(same, false))),
        }
    }
    let label = match remedy.kind {
        RemedyKind::None => return out,
        RemedyKind::Hint => "hint:  ",
        RemedyKind::Automatic => "repair:",
        RemedyKind::Manual => "to do: ",
        // Other conditions that clear with time can be ended sooner by hand, so they get "to do".
        RemedyKind::Wait if finding.code == Code::LockDying => "wait:  ",
        RemedyKind::Wait => "to do: ",
    };
    let mut label = label;
    let advice = shared_advice(group);
    let given = cause.map_or_default(|cause| steps(&cause.text));
    for step in steps(&advice).into_iter().filter(|step| !given.contains(step)) {
        line(label, &shown(step));
        label = "       ";
    }
    if let Some(why) = &remedy.unrepaired {
        line("not done automatically:", &shown(why));
    }
    if remedy.kind != RemedyKind::Automatic {
        let mut commands: Vec<_> =
            group.iter().flat_map(|finding| &finding.remedy.commands).collect();
        commands.dedup();
        commands.retain(|command| !advice.contains(&format!("`{command}`")));
        commands.retain(|command| !cause.is_some_and(|cause| cause.commands.contains(command)));
        out += &command_lines(&commands, width);
    }
    out
}

/// Formats the commands of the remedy, then the read-only ones under a line saying what they show.
fn command_lines(commands: &[&ShellLine], width: Option<usize>) -> String {
    let mut groups = group_similar(commands, |one, other| shows(one) == shows(other));
    groups.sort_by_key(|group| shows(group[0]).is_some());
    let mut out = String::new();
    for group in groups {
        if let Some(shown) = shows(group[0]) {
            let _ = writeln!(out, "{}", hanging("         to see ", &format!("{shown}:"), width));
        }
        group.iter().for_each(|line| out += &format!("           {}\n", plain(&line.to_string())));
    }
    out
}

/// Lists the disks of the findings, with their image names if `images` is set.
fn place(group: &[&Finding], images: bool) -> String {
    let disk = |finding: &&Finding| {
        let disk = finding.disk.as_ref()?;
        let image = finding.image.as_ref().filter(|_| images);
        Some(shown(&image.map_or(disk.clone(), |image| format!("{disk} ({image})"))))
    };
    let mut disks: Vec<String> = group.iter().filter_map(disk).collect();
    // One disk can have the same problem twice, for example with two devices.
    disks.dedup();
    listed(disks)
}

/// Formats a finding on one line: disk, summary, detail and code.
pub fn finding_line(finding: &Finding) -> String {
    sentence(
        finding.disk.as_deref(),
        &finding.summary,
        &finding.short_detail(),
        finding.code.name(),
    )
}

/// Formats each problem on one line.
pub fn problem_lines<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<String> {
    same_problems(findings).iter().flat_map(|group| lines_of_problem(group)).collect()
}

/// Formats a group of [`same_problems`]. If its disks differ in what was seen, the first stands for
/// all. Failed readings get a line each, because each error may have another cause.
pub fn lines_of_problem(group: &[&Finding]) -> Vec<String> {
    let first = group[0];
    let detail = if group.iter().all(|finding| finding.detail == first.detail) {
        first.short_detail()
    } else if first.severity == Severity::Unknown || first.detail.is_empty() {
        return group.iter().copied().map(finding_line).collect();
    } else {
        format!("for example, {}: {}", place(&[first], false), first.short_detail())
    };
    let disks = Some(place(group, false)).filter(|disks| !disks.is_empty());
    vec![sentence(disks.as_deref(), &first.summary, &detail, first.code.name())]
}

/// `scsi0: the image does not exist in its pool (no image rbd/vm-516-disk-0) [image-missing]`
pub fn sentence(disk: Option<&str>, summary: &str, detail: &str, code: &str) -> String {
    let place = disk.map_or_default(|disk| format!("{disk}: "));
    let seen = if detail.is_empty() { String::new() } else { format!(" ({})", shown(detail)) };
    plain(&format!("{place}{summary}{seen} [{code}]"))
}

pub fn action(report: &ActionReport) -> String {
    plain(&report.result.of(&report.action.describe()))
}

/// Describes an event of a repair run. Returns `None` for events that the caller reports itself.
pub fn event(event: RunEvent<'_>) -> Option<String> {
    match event {
        RunEvent::Changed(report) => Some(action(report)),
        RunEvent::SecondLook(wait) => {
            let why = "one check is not enough to call a client dead";
            Some(format!("checking again in {} s: {why}", wait.as_secs_f32().ceil()))
        }
        RunEvent::Waits(report, longest) => {
            let why = report.start_verdict().reasons_in_short();
            let why = if why.is_empty() { "not everything could be read" } else { &why };
            Some(format!("{why}: checking again for up to {} s", longest.as_secs()))
        }
        RunEvent::WaitsForFiles(error, longest) => {
            let seconds = longest.as_secs();
            Some(format!("retrying for up to {seconds} s: {}", error_text(error)))
        }
        RunEvent::NotChecked(error) => {
            Some(format!("could not check again: {}", error_text(error)))
        }
        RunEvent::Found(_)
        | RunEvent::Diagnosed(..)
        | RunEvent::Planned(_)
        | RunEvent::Reasons(_) => None,
    }
}

/// Formats the output of `disks`, which uses only the config and not Ceph.
pub fn disks(guest: &Guest, width: Option<usize>) -> String {
    let disks = count(guest.disks.len(), "RBD disk");
    let refused = listed(guest.refusals.iter().map(|refusal| shown(&refusal.key)));
    let refused = if refused.is_empty() {
        refused
    } else {
        format!(
            "; Proxmox VE refuses \
        {refused}"
        )
    };
    let mut out = hanging("", &format!("{}: {disks}{refused}", title(guest)), width) + "\n";
    if !guest.disks.is_empty() {
        out = out + "\n" + &table(guest.disks.iter().map(config_row).collect(), width);
    }
    let refusals =
        guest.refusals.iter().map(|refusal| format!("{}: {}", refusal.key, refusal.message));
    let notes =
        guest.notes.iter().map(|note| format!("{}:{}: {}", note.file, note.line, note.text));
    for text in refusals.chain(notes) {
        let _ = writeln!(out, "\n{}", hanging("", &shown(&text), width));
    }
    out
}

fn config_row(disk: &Disk) -> Vec<String> {
    let image = match (&disk.image, &disk.namespace) {
        (Some(image), Some(namespace)) => format!("{}/{namespace}/{image}", disk.pool),
        (Some(image), None) => format!("{}/{image}", disk.pool),
        (None, _) => disk.volid.clone(),
    };
    let role = if disk.role == Role::Disk { String::new() } else { word(&disk.role) };
    let dropped = disk.pve_drops.as_ref().map(|dropped| dropped.describe("the line"));
    vec![disk.key.clone(), image, word(&disk.access), role, dropped.unwrap_or_default()]
}

fn disk_row(facts: &DiskFacts) -> Vec<String> {
    let mut row = config_row(&facts.disk);
    let state = match &facts.reading {
        Some(ImageReading::Found(image)) => image_state(image),
        Some(ImageReading::ImageMissing) => "no such image".to_owned(),
        Some(ImageReading::NameLost(_)) => "its name is lost".to_owned(),
        Some(ImageReading::InTrash(_)) => "in the trash".to_owned(),
        Some(ImageReading::PoolMissing) => "no such pool".to_owned(),
        Some(ImageReading::NamespaceMissing) => "no such namespace".to_owned(),
        Some(ImageReading::PoolErasureCoded) => "no such image".to_owned(),
        Some(ImageReading::ParentMissing(_)) => "its parent is gone".to_owned(),
        Some(ImageReading::Unknown(_)) => "not read".to_owned(),
        None => "no image".to_owned(),
    };
    row.insert(4, state);
    row
}

fn image_state(image: &ImageFacts) -> String {
    let mut parts = vec![shown_size(image.size)];
    if image.flags.known().is_some_and(|flags| flags.any()) {
        parts.push("object map invalid".to_owned());
    }
    match image.watchers.known().map(Vec::len) {
        Some(0) => {}
        Some(n) => parts.push(count(n, "watcher")),
        None => parts.push("watchers unknown".to_owned()),
    }
    if image.lock.known().is_some_and(|lock| !lock.lockers.is_empty()) {
        parts.push("locked".to_owned());
    }
    parts.join("; ")
}

pub fn count(n: usize, noun: &str) -> String {
    if n == 1 { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

/// The maximum number of characters shown of untrusted text. A name in a config can be 1 MiB long.
const LONGEST_SHOWN: usize = 4000;

/// Sanitizes untrusted text for a terminal, and truncates it if it is too long.
fn shown(text: &str) -> String {
    // The first few characters of a key could not be recognized.
    let text = &without_keys(text);
    match text.char_indices().nth(LONGEST_SHOWN) {
        Some((end, _)) => plain(&text[..end]) + "…",
        None => plain(text),
    }
}

/// Formats an indented table, with its cells sanitized for a terminal.
pub fn table(rows: Vec<Vec<String>>, width: Option<usize>) -> String {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| shown(cell)).collect()).collect();
    columns("  ", &rows, width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_said_exactly() {
        let sizes = [0, 1536, 4 << 20, 40 << 30].map(shown_size);
        assert_eq!(sizes, ["0 B", "1536 B", "4 MiB", "40 GiB"]);
    }

    #[test]
    fn a_mebibyte_of_name_is_cut() {
        let long = "x".repeat(1 << 20);
        let text = table(vec![vec![long.clone(), "b".into()], vec!["a".into(), long]], None);
        assert!(text.len() < 3 * LONGEST_SHOWN && text.contains('…'), "{} bytes", text.len());
    }
}
