//! Formats the results of `rehearse` as a table of guests and nodes, as JSON and as metrics.

use crate::base::plain::plain;
use crate::diagnose::start_verdict::Verdict;
use crate::rbd::findings::Code;
use crate::report::layout::{self, group_similar, hanging, listed};
use crate::report::prometheus::{escaped, family, gauge, labels_of};
use crate::report::text::{count, name, sentence};
use crate::report::{NOT_CHECKED, coloured, json};
use crate::tools::rehearse::diagnose::{Cell, Column, RehearsalRow, ReportedFinding};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The most guests that the line about `mode: report` names. More are only counted.
const NAMED_GUESTS: usize = 5;

/// Formats a summary of `all` rows, a table of the `shown` ones, the errors of nodes that did not
/// answer, and the findings. `managed` is whether HA manages any guest, in these rows or not.
pub fn rehearsal_text(
    shown: &[&RehearsalRow],
    all: &[RehearsalRow],
    managed: bool,
    columns: &[Column],
    width: Option<usize>,
) -> String {
    let mut out = hanging("", &summary(all, managed, columns), width) + "\n";
    if !shown.is_empty() {
        out = out + "\n" + &table(shown, columns, width);
    }
    let silent = columns.iter().filter_map(|column| {
        let (silence, detail) = column.answer.as_ref().err()?;
        let why = format!("{}: {}", silence.word(), plain(detail));
        Some((format!("{}: ", plain(&column.node)), why))
    });
    let reasons = shown.iter().flat_map(|row| {
        let guest = name(row.guest.kind, row.guest.vmid, None);
        // Merge findings that apply to the same nodes and differ only in the disk.
        let by_nodes =
            group_similar(reasons(row, columns), |one, other| one.1 == other.1).into_iter();
        let by_nodes =
            by_nodes.map(|group| (listed(group.iter().map(|(node, _)| plain(node))), group[0].1));
        let same = |one: &(String, &ReportedFinding), other: &(String, &ReportedFinding)| {
            one.0 == other.0
                && *one.1 == ReportedFinding { disk: one.1.disk.clone(), ..other.1.clone() }
        };
        group_similar(by_nodes, same).into_iter().map(move |group| {
            let (nodes, finding) = &group[0];
            let disks = listed(group.iter().filter_map(|(_, finding)| finding.disk.as_deref()));
            let disks = Some(disks).filter(|disks| !disks.is_empty());
            let text = sentence(disks.as_deref(), &finding.summary, &finding.detail, &finding.code);
            (format!("{guest} on {nodes}: "), text)
        })
    });
    let lines = silent.chain(reasons).chain(in_report_mode(shown, columns));
    let lines: String = lines.map(|(head, text)| hanging(&head, &text, width) + "\n").collect();
    if lines.is_empty() { out } else { out + "\n" + &lines }
}

/// Returns the head and the text of the one line about `mode: report`, which usually applies to all
/// guests. `check` says which disks of a guest have that mode.
fn in_report_mode(rows: &[&RehearsalRow], columns: &[Column]) -> Option<(String, String)> {
    let mut guests = Vec::new();
    let mut nodes = BTreeSet::new();
    let mut are_whole_guests = true;
    for row in rows {
        let mut notes = Vec::new();
        for (column, cell) in columns.iter().zip(&row.cells) {
            for note in cell.remarks.iter().filter(|it| is_about_report_mode(it)) {
                nodes.insert(plain(&column.node));
                notes.push(note);
            }
        }
        if !notes.is_empty() {
            guests.push(name(row.guest.kind, row.guest.vmid, None));
            are_whole_guests &= notes.iter().all(|note| note.disk.is_none());
        }
    }
    let guests = match guests.len() {
        0 => return None,
        1..=NAMED_GUESTS => listed(guests),
        many => count(many, "guest"),
    };
    let disks = if are_whole_guests { "" } else { "Disks of " };
    let code = Code::ReportOnly;
    let text = sentence(None, code.summary(), "", code.name());
    Some((format!("{disks}{guests} on {}: ", listed(nodes)), text))
}

fn is_about_report_mode(finding: &ReportedFinding) -> bool {
    finding.code == Code::ReportOnly.name()
}

/// Each reason and remark of a row with its node, except for the note about `mode: report`.
fn reasons<'a>(
    row: &'a RehearsalRow,
    columns: &'a [Column],
) -> impl Iterator<Item = (&'a str, &'a ReportedFinding)> {
    let cells = columns.iter().zip(&row.cells);
    cells.flat_map(|(column, cell)| {
        let findings = cell.findings().into_iter().filter(|it| !is_about_report_mode(it));
        findings.map(|finding| (column.node.as_str(), finding))
    })
}

fn table(rows: &[&RehearsalRow], nodes: &[Column], width: Option<usize>) -> String {
    let head = ["GUEST", "NAME", "STATE"].map(str::to_owned).into_iter();
    let head = head.chain(nodes.iter().map(|column| plain(&column.node)));
    let line = |row: &&RehearsalRow| {
        let guest = name(row.guest.kind, row.guest.vmid, None);
        let title = plain(row.name.as_deref().unwrap_or_default());
        let verdict = |cell: &Cell| match cell.silent {
            Some(silence) => silence.word().to_owned(),
            None if cell.is_unchecked() => NOT_CHECKED.to_owned(),
            None => coloured(cell.verdict, &cell.verdict.to_string()),
        };
        [guest, title, state(row)].into_iter().chain(row.cells.iter().map(verdict)).collect()
    };
    let lines: Vec<Vec<String>> =
        std::iter::once(head.collect()).chain(rows.iter().map(line)).collect();
    layout::columns("", &lines, width)
}

/// `pve1, running, HA`
fn state(row: &RehearsalRow) -> String {
    let running = match row.running {
        Some(true) => ", running",
        Some(false) => ", stopped",
        None => "",
    };
    let ha = if row.guest.ha { ", HA" } else { "" };
    format!("{}{running}{ha}", plain(&row.guest.node))
}

/// `3 guests, 2 nodes asked, 2 answered. Managed by HA: 2, of which 1 could start on a node other
/// than its own; …`
fn summary(rows: &[RehearsalRow], managed: bool, columns: &[Column]) -> String {
    let answered = columns.iter().filter(|column| column.answer.is_ok()).count();
    let guests =
        if rows.is_empty() { "No guests to show".to_owned() } else { count(rows.len(), "guest") };
    let mut out = format!("{guests}, {} asked, {answered} answered", count(columns.len(), "node"));
    let of = |wanted: Option<bool>, is_unchecked: bool| {
        let guests = rows.iter().filter(|row| row.elsewhere == wanted && row.guest.ha);
        let guests = guests.filter(|row| row.is_unchecked == is_unchecked);
        guests.map(|row| name(row.guest.kind, row.guest.vmid, None)).collect::<Vec<_>>()
    };
    let [could, could_not, unknown] = [Some(true), Some(false), None].map(|it| of(it, false));
    let unchecked = of(Some(true), true);
    match could.len() + could_not.len() + unknown.len() + unchecked.len() {
        0 if rows.is_empty() => return out + ".",
        0 if managed => return out + ". None of the guests shown is managed by HA.",
        0 => return out + ". No guest is managed by HA.",
        ha => {
            out += &format!(". Managed by HA: {ha}, of which {} could start", could.len());
            out += " on a node other than its own";
        }
    }
    for (guests, words) in
        [(could_not, "could not"), (unknown, "not known"), (unchecked, NOT_CHECKED)]
    {
        if !guests.is_empty() {
            out += &format!("; {words}: {}", guests.join(", "));
        }
    }
    out + "."
}

impl RehearsalRow {
    /// Whether the guest could start on every node.
    pub fn is_ready(&self) -> bool {
        self.cells.iter().all(|cell| cell.verdict == Verdict::Ready)
    }
}

/// `{"schema":1,"nodes":[…],"guests":[…]}`.
pub fn json(rows: &[RehearsalRow], columns: &[Column]) -> Value {
    let nodes = columns.iter().map(|column| {
        let (state, version, error) = match &column.answer {
            Ok(answer) => ("answered", Some(&answer.version), None),
            Err((silence, why)) => (silence.name(), None, Some(why)),
        };
        json!({ "node": column.node, "state": state, "version": version, "error": error })
    });
    let guests = rows.iter().map(|row| {
        let on = columns.iter().zip(&row.cells).map(|(column, cell)| {
            let finding = |reported: &ReportedFinding| {
                json!({
                    "code": reported.code,
                    "severity": reported.severity,
                    "disk": reported.disk,
                    "summary": reported.summary,
                    "detail": reported.detail,
                })
            };
            json!({
                "node": column.node,
                "verdict": cell.reported_verdict(),
                "reasons": cell.reasons.iter().map(finding).collect::<Vec<_>>(),
                "remarks": cell.remarks.iter().map(finding).collect::<Vec<_>>(),
            })
        });
        json!({
            "vmid": row.guest.vmid,
            "kind": row.guest.kind,
            "name": row.name,
            "node": row.guest.node,
            "running": row.running,
            "ha": row.guest.ha,
            "elsewhere": row.reported_elsewhere(),
            "on": on.collect::<Vec<_>>(),
        })
    });
    let nodes = nodes.collect::<Vec<_>>();
    let guests = guests.collect::<Vec<_>>();
    json!({ "schema": json::SCHEMA, "nodes": nodes, "guests": guests })
}

/// Formats the metrics of a rehearsal. `at` is its start in seconds since 1970, `took` in seconds.
pub fn prometheus(rows: &[RehearsalRow], columns: &[Column], at: u64, took: f64) -> String {
    let guest = |row: &RehearsalRow| labels_of(row.guest.vmid, &row.guest.node, row.guest.kind);
    let cells = |of: &dyn Fn(&Cell) -> bool| {
        let each = rows.iter().flat_map(|row| {
            columns.iter().zip(&row.cells).map(move |(column, cell)| {
                let labels = format!("{},target=\"{}\"", guest(row), escaped(&column.node));
                (labels, u8::from(of(cell)).to_string())
            })
        });
        each.collect::<Vec<_>>()
    };
    // A guest with `mode: off` is skipped on purpose, and must not raise an alert.
    let elsewhere = rows.iter().filter(|row| row.guest.ha && !row.is_unchecked);
    let elsewhere =
        elsewhere.map(|row| (guest(row), u8::from(row.elsewhere == Some(true)).to_string()));
    let answered = columns.iter().map(|column| {
        let labels = format!("target=\"{}\"", escaped(&column.node));
        (labels, u8::from(column.answer.is_ok()).to_string())
    });
    [
        family(
            "rehearse_ready",
            "Whether the guest could start on the node `target` now: 1 if so, 0 if not or not \
                known.",
            cells(&|cell| cell.reported_verdict() == Verdict::Ready),
        ),
        family(
            "rehearse_unknown",
            "Whether it is not known if the guest could start on the node `target`.",
            cells(&|cell| cell.reported_verdict() == Verdict::Unknown),
        ),
        family(
            "rehearse_ha_elsewhere",
            "Whether a guest managed by HA could start on a node other than its own: 1 if so, 0 if \
                not or not known.",
            elsewhere.collect(),
        ),
        family("rehearse_answered", "Whether the node `target` answered.", answered.collect()),
        gauge("rehearse_timestamp_seconds", "When the rehearsal began.", at),
        gauge("rehearse_duration_seconds", "How long it took.", format!("{took:.3}")),
    ]
    .concat()
}
