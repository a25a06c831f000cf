//! Formats the reports of many guests as a table and as JSON.

use crate::base::plain::plain;
use crate::base::reading::Reading;
use crate::diagnose::disk_risk::DiskRisk;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::maps_without_hook::warns_of_dead_client;
use crate::diagnose::start_verdict::Verdict;
use crate::plan::assessment::GuestReport;
use crate::rbd::findings::{Advice, Code};
use crate::read::krbd::daemons::Daemons;
use crate::read::pve::load::UnreadGuest;
use crate::read::pve::node::GuestFile;
use crate::report::layout::{columns, first_clause, group_similar, hanging, listed};
use crate::report::text::{cause_in, count, gravest_problem, name, not_checked};
use crate::report::{NOT_CHECKED, coloured, json};
use crate::sys::boot::Boot;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// The results of checking many guests.
pub struct GuestReports<Report = GuestReport> {
    pub reports: Vec<Report>,
    pub unread: Vec<UnreadGuest>,
    /// Findings that belong to no guest, such as orphaned images.
    pub findings: Vec<Finding>,
}

impl Default for GuestReports {
    fn default() -> Self {
        Self { reports: Vec::new(), unread: Vec::new(), findings: Vec::new() }
    }
}

/// Every verdict, the worst first.
pub const WORST_FIRST: [Verdict; 5] =
    [Verdict::Refused, Verdict::Blocked, Verdict::Unknown, Verdict::Repairable, Verdict::Ready];

/// Stands for the verdict `ready` where a disk is at risk.
const AT_RISK: &str = "at risk";

fn is_ready_but_at_risk(report: &GuestReport) -> bool {
    report.verdict() == Verdict::Ready && report.disk_risk().is_some()
}

/// Formats a summary and a row per guest, unreadable ones first. `quiet` omits ready guests.
pub fn guests_text(results: &GuestReports, quiet: bool, width: Option<usize>) -> String {
    let GuestReports { reports, unread, findings } = results;
    let mut out = summary(results) + "\n";
    if !findings.is_empty() {
        let images = count(findings.len(), "image");
        let _ =
            writeln!(out, "{images} named after guests that do not exist (--verbose lists them)");
    }
    let head =
        ["GUEST", "NAME", "STATE", "DISKS", "VERDICT", "WORST FINDING"].map(str::to_owned).to_vec();
    let is_ready =
        |report: &GuestReport| report.verdict() == Verdict::Ready && report.disk_risk().is_none();
    let shown = reports.iter().filter(|report| !quiet || !is_ready(report));
    let rows = unread.iter().map(unread_row).chain(shown.map(row));
    let rows: Vec<Vec<String>> = std::iter::once(head).chain(rows).collect();
    if rows.len() > 1 {
        out = out + "\n" + &columns("", &rows, width) + "\n";
        out += &(hanging("", &conclusion(results), width) + "\n");
    }
    out
}

/// The maximum number of reasons that the conclusion lists for guests that cannot start.
const REASONS: usize = 3;

/// Returns the conclusion below the table:
/// `Disks ready or repairable: 39 of 41 guests. Cannot start: db, mail (…).`
fn conclusion(GuestReports { reports, unread, .. }: &GuestReports) -> String {
    let of = |verdicts: &[Verdict]| -> Vec<&GuestReport> {
        reports.iter().filter(|report| verdicts.contains(&report.verdict())).collect()
    };
    let unchecked = reports.iter().filter(|report| report.is_unchecked()).count();
    let mut startable = of(&[Verdict::Ready, Verdict::Repairable]);
    startable.retain(|report| !report.is_unchecked() && report.disk_risk().is_none());
    let startable = startable.len();
    let unknown = of(&[Verdict::Unknown]).len() + unread.len();
    let short_name = |report: &&GuestReport| {
        let guest = &report.survey.guest;
        let namesakes = reports.iter().filter(|other| other.survey.guest.name == guest.name);
        match &guest.name {
            None => guest.vmid.to_string(),
            Some(name) if namesakes.count() == 1 => name.clone(),
            Some(shared) => name(guest.kind, guest.vmid, Some(shared)),
        }
    };
    let (running, stopped): (Vec<_>, Vec<_>) = of(&[Verdict::Refused, Verdict::Blocked])
        .into_iter()
        .partition(|report| report.survey.node.running == Reading::Known(true));
    let (paused, running): (Vec<_>, Vec<_>) =
        running.into_iter().partition(|report| report.finding(Code::GuestPaused).is_some());
    let cannot =
        group_similar(stopped, |one, other| why_not_startable(one) == why_not_startable(other));
    let guests = count(reports.len() + unread.len(), "guest");
    let mut out = format!("Disks ready or repairable: {startable} of {guests}.");
    let named = cannot.iter().take(REASONS);
    let mut reasons: Vec<String> = named
        .map(|group| {
            format!("{} ({})", listed(group.iter().map(short_name)), why_not_startable(group[0]))
        })
        .collect();
    let more: usize = cannot.iter().skip(REASONS).map(Vec::len).sum();
    if more > 0 {
        reasons.push(count(more, "more guest"));
    }
    if !reasons.is_empty() {
        out += &format!(" Cannot start: {}.", reasons.join("; "));
    }
    let risks: BTreeSet<DiskRisk> = reports.iter().filter_map(GuestReport::disk_risk).collect();
    for risk in risks {
        let at_risk = reports.iter().filter(|report| report.disk_risk() == Some(risk));
        let guests = listed(at_risk.map(|report| short_name(&report)));
        out += &format!(" At risk: {guests} ({}).", risk.clause());
    }
    if !paused.is_empty() {
        let guests = listed(paused.iter().map(short_name));
        out += &format!(" Paused after an I/O error: {guests}; {}.", Advice::AskRescue.text());
    }
    if !running.is_empty() {
        let guests = listed(running.iter().map(short_name));
        out += &format!(" Running, but with a problem: {guests}; check each for what to do.");
    }
    let mut failed = of(&[Verdict::Ready, Verdict::Repairable, Verdict::Unknown]);
    failed.retain(|report| report.finding(Code::LastStartFailed).is_some());
    if !failed.is_empty() {
        out += &format!(" Last start failed: {}.", listed(failed.iter().map(short_name)));
    }
    let late = reports.iter().filter(|report| report.findings.iter().any(warns_of_dead_client));
    let late: Vec<u32> = late.map(|report| report.survey.guest.vmid).collect();
    if !late.is_empty() {
        let guests = listed(late);
        let advice = Advice::StartBesideDeadClient.text();
        out += &format!(" May map a disk through a dead kernel client: {guests}; {advice}.");
    }
    if unchecked > 0 {
        out += &format!(" Not checked (mode: off): {}.", count(unchecked, "guest"));
    }
    let reported = reports.iter().filter(|it| it.finding(Code::ReportOnly).is_some()).count();
    if reported > 0 {
        out += &format!(" The hook would not act (mode: report): {}.", count(reported, "guest"));
    }
    if unknown > 0 {
        out += &format!(" Not known: {}.", count(unknown, "guest"));
    }
    plain(&out)
}

/// Returns in a few words why a guest cannot start.
fn why_not_startable(report: &GuestReport) -> &str {
    let Some(reason) = report.start_verdict().reasons().next() else { return "" };
    first_clause(&cause_in(report, reason).unwrap_or(reason).summary)
}

/// `12 guests: 1 refused, 2 repairable, 9 ready`.
fn summary(GuestReports { reports, unread, .. }: &GuestReports) -> String {
    let checked = || reports.iter().filter(|report| !report.is_unchecked());
    let (at_risk, others): (Vec<_>, Vec<_>) =
        checked().partition(|report| is_ready_but_at_risk(report));
    let mut counts = vec![(unread.len(), "not readable".to_owned())];
    for verdict in WORST_FIRST {
        if verdict == Verdict::Repairable {
            counts.push((at_risk.len(), AT_RISK.to_owned()));
        }
        let number = others.iter().filter(|report| report.verdict() == verdict).count();
        counts.push((number, verdict.to_string()));
    }
    counts.push((reports.len() - checked().count(), NOT_CHECKED.to_owned()));
    let counts = counts.into_iter().filter(|(number, _)| *number > 0);
    match reports.len() + unread.len() {
        0 => "no guests to show".to_owned(),
        guests => {
            let counts = listed(counts.map(|(number, state)| format!("{number} {state}")));
            format!("{}: {counts}", count(guests, "guest"))
        }
    }
}

fn unread_row(guest: &UnreadGuest) -> Vec<String> {
    let GuestFile { kind, vmid, node, .. } = &guest.file;
    let verdict = coloured(Verdict::Unknown, "unknown");
    let cells = [name(*kind, *vmid, None), String::new(), format!("on {node}"), String::new()];
    cells.into_iter().chain([verdict, plain(&guest.error)]).collect()
}

fn row(report: &GuestReport) -> Vec<String> {
    let guest = &report.survey.guest;
    let verdict = report.verdict();
    let worst = gravest_problem(report).map(|(code, words)| format!("{code}: {words}"));
    let risk = report.disk_risk().map(|risk| risk.clause().to_owned());
    let worst = risk.into_iter().chain(worst).chain(not_checked(&report.findings));
    let worst = worst.collect::<Vec<_>>().join("; ");
    let verdict = if report.is_unchecked() {
        NOT_CHECKED.to_owned()
    } else if is_ready_but_at_risk(report) {
        coloured(Verdict::Blocked, AT_RISK)
    } else {
        coloured(verdict, &verdict.to_string())
    };
    vec![
        name(guest.kind, guest.vmid, None),
        plain(guest.name.as_deref().unwrap_or_default()),
        state(report),
        report.survey.disks.len().max(guest.disks.len()).to_string(),
        verdict,
        plain(&worst),
    ]
}

fn state(report: &GuestReport) -> String {
    let guest = &report.survey.guest;
    let node = &report.survey.node;
    match &node.running {
        _ if guest.node != node.name => format!("on {}", guest.node),
        _ if guest.template => "template".to_owned(),
        Reading::Known(true) => "running".to_owned(),
        Reading::Known(false) => "stopped".to_owned(),
        Reading::Unknown(_) => "unknown".to_owned(),
    }
}

/// The facts that a node reports about itself to another node. `None` means unknown.
pub struct ReportingNode {
    pub node: String,
    /// The memory available for more guests, in bytes.
    pub memory: Option<u64>,
    pub boot: Option<Boot>,
    pub ceph_daemons: Option<Daemons>,
}

/// The output of `check --here --json`: the guests' reports, plus the node's facts and version.
pub fn here(results: &GuestReports, speaker: &ReportingNode) -> Value {
    let mut value = json(results);
    value["node"] = json!(speaker.node);
    value["version"] = json!(env!("CARGO_PKG_VERSION"));
    value["available_memory"] = json!(speaker.memory);
    value["boot"] = json!(speaker.boot);
    value["ceph_daemons"] = json!(speaker.ceph_daemons);
    value
}

/// `{"schema":1,"guests":[…],"unread":[…],"findings":[…]}`.
pub fn json(GuestReports { reports, unread, findings }: &GuestReports) -> Value {
    let mut value = json::guests(reports);
    let unread = unread.iter().map(|guest| {
        let GuestFile { vmid, kind, node, .. } = &guest.file;
        json!({ "vmid": vmid, "kind": kind, "node": node, "error": guest.error })
    });
    value["unread"] = json!(unread.collect::<Vec<_>>());
    value["findings"] = json!(findings);
    value
}
