//! Which guest could start on which node, by what each node reports (`check --here --json`). Pure.

use crate::base::exit::Exit;
use crate::diagnose::causes::causes_first;
use crate::diagnose::start_verdict::Verdict;
use crate::facts::pve::config_types::Kind;
use crate::rbd::findings::{Code, Severity};
use crate::read::krbd::daemons::Daemons;
use crate::sys::boot::Boot;
use serde::Deserialize;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A node's report on all guests: what is needed of the JSON of `check --here`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct NodeReport {
    pub node: String,
    #[serde(default)]
    pub version: String,
    /// Free memory in bytes.
    #[serde(default)]
    pub available_memory: Option<u64>,
    /// Identifies the node's current boot. `None` if the node does not report it.
    #[serde(default)]
    pub boot: Option<Boot>,
    /// How many of Ceph's daemons run on the node; `None` if that is not known.
    #[serde(default)]
    pub ceph_daemons: Option<Daemons>,
    #[serde(default)]
    pub guests: Vec<ReportedGuestCheck>,
    #[serde(default)]
    pub unread: Vec<UnreadConfig>,
}

/// A guest whose config a node could not read.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct UnreadConfig {
    pub vmid: u32,
    pub error: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedGuestCheck {
    pub guest: ReportedGuestInfo,
    pub disks: Vec<ReportedDiskInfo>,
    pub findings: Vec<ReportedFinding>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedGuestInfo {
    pub vmid: u32,
    pub name: Option<String>,
    /// Whether it runs on the node; `None` if that is not known.
    pub running: Option<bool>,
    #[serde(default)]
    pub template: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedDiskInfo {
    /// `scsi0`
    pub key: String,
    pub storage: String,
    /// `unknown` where the image could not be read.
    pub state: String,
    pub facts: Option<ReportedImageInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedImageInfo {
    /// `None` if they could not be read.
    pub watchers: Option<serde_json::Value>,
}

/// A finding in a node's report. Another version may have codes that this one does not know.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReportedFinding {
    pub code: String,
    pub severity: Severity,
    pub disk: Option<String>,
    pub summary: String,
    pub detail: String,
    /// The code of the finding that this one follows from.
    #[serde(default)]
    pub caused_by: Option<String>,
}

impl ReportedFinding {
    fn follows_from(&self, other: &Self) -> bool {
        self.caused_by.as_ref() == Some(&other.code)
    }
}

/// Why there is no report of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeSilence {
    /// It could not be reached, or did not answer in time.
    NoAnswer,
    /// Corosync does not see it; it was not asked.
    Offline,
    NoTool,
    /// Its output could not be parsed.
    NoSense,
}

impl NodeSilence {
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::NoAnswer => ("no answer", "no-answer"),
            Self::Offline => ("offline", "offline"),
            Self::NoTool => ("no tool", "no-tool"),
            Self::NoSense => ("bad answer", "no-sense"),
        }
    }

    /// In words, for a table's cell.
    pub fn word(self) -> &'static str {
        self.names().0
    }

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        self.names().1
    }
}

#[derive(Debug, Clone)]
pub struct Column {
    pub node: String,
    pub answer: Result<NodeReport, (NodeSilence, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedGuest {
    pub vmid: u32,
    pub kind: Kind,
    /// The node whose directory holds its config.
    pub node: String,
    /// Whether the HA manager manages it.
    pub ha: bool,
}

/// A guest, with the expected result of a start on each node, in column order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RehearsalRow {
    pub guest: ListedGuest,
    pub name: Option<String>,
    /// Whether it runs on its own node; `None` if that is not known.
    pub running: Option<bool>,
    /// The storages of its RBD disks.
    pub storages: BTreeSet<String>,
    pub cells: Vec<Cell>,
    /// Whether it could start on another node; `None` if that is not known, or no other was asked.
    pub elsewhere: Option<bool>,
    /// Whether that rests only on nodes that did not check all its disks (`mode: off`).
    pub is_unchecked: bool,
}

impl RehearsalRow {
    /// What is reported of [`Self::elsewhere`]. The exit code does not go by this.
    pub fn reported_elsewhere(&self) -> Option<bool> {
        self.elsewhere.filter(|_| !self.is_unchecked)
    }
}

/// The expected result of starting one guest on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    /// `Ready`, `Unknown`, `Blocked` or `Refused`.
    pub verdict: Verdict,
    /// The reasons against the start, most severe first. Empty if it is ready.
    pub reasons: Vec<ReportedFinding>,
    /// Why there is no report of the node.
    pub silent: Option<NodeSilence>,
    /// Findings that do not affect the verdict: skipped checks, `mode: report`, resources that may
    /// be insufficient, and the warnings from which a reason follows.
    pub remarks: Vec<ReportedFinding>,
}

impl Cell {
    /// Returns the reasons and then the remarks, except that a cause precedes its consequences.
    pub fn findings(&self) -> Vec<&ReportedFinding> {
        let all = || self.reasons.iter().chain(&self.remarks);
        causes_first(all(), |finding| all().find(|other| finding.follows_from(other)))
    }

    /// Whether nothing was found, but disks were left out for `mode: off`.
    pub fn is_unchecked(&self) -> bool {
        let is_skipped = |remark: &ReportedFinding| remark.code == Code::NotChecked.name();
        self.verdict == Verdict::Ready && self.remarks.iter().any(is_skipped)
    }

    /// The verdict for programs, in which "ready" never stands for "not checked".
    pub fn reported_verdict(&self) -> Verdict {
        if self.is_unchecked() { Verdict::Unknown } else { self.verdict }
    }
}

/// Findings about the users of an image. Only the guest's own node can judge them.
const OF_USERS: [Code; 5] = [
    Code::InUseElsewhere,
    Code::InUseUnknown,
    Code::LockOwnerAlive,
    Code::LockDying,
    Code::LockExternal,
];

/// The rows of all guests but templates, the worst first.
pub fn rows(guests: &[ListedGuest], columns: &[Column]) -> Vec<RehearsalRow> {
    let mut rows: Vec<RehearsalRow> =
        guests.iter().filter_map(|guest| row(guest, columns)).collect();
    let worst = |row: &RehearsalRow| row.cells.iter().map(|cell| cell.verdict).max();
    let not_ready =
        |row: &RehearsalRow| row.cells.iter().filter(|cell| cell.verdict != Verdict::Ready).count();
    rows.sort_by_key(|row| {
        let stuck = row.guest.ha && row.elsewhere != Some(true);
        (Reverse(stuck), Reverse(not_ready(row)), Reverse(worst(row)), row.guest.vmid)
    });
    rows
}

fn row(guest: &ListedGuest, columns: &[Column]) -> Option<RehearsalRow> {
    let reported = |column: &Column| {
        let answer = column.answer.as_ref().ok()?;
        answer.guests.iter().find(|reported| reported.guest.vmid == guest.vmid).cloned()
    };
    let all: Vec<Option<ReportedGuestCheck>> = columns.iter().map(reported).collect();
    if all.iter().flatten().any(|reported| reported.guest.template) {
        return None;
    }
    let home = columns.iter().position(|column| column.node == guest.node);
    let home_report = home.and_then(|at| all[at].as_ref());
    let is_home = |column: &Column| column.node == guest.node;
    let cells = columns.iter().zip(&all).map(|(column, reported)| {
        cell(guest, column, reported.as_ref(), home_report.filter(|_| !is_home(column)))
    });
    let cells: Vec<Cell> = cells.collect();
    let others = columns.iter().zip(&cells).filter(|(column, _)| !is_home(column));
    let is_checked = others.clone().any(|(_, cell)| cell.reported_verdict() == Verdict::Ready);
    let others: Vec<Verdict> = others.map(|(_, cell)| cell.verdict).collect();
    let is_unknown = others.is_empty() || others.contains(&Verdict::Unknown);
    let is_ready = others.contains(&Verdict::Ready);
    let disks = all.iter().flatten().flat_map(|reported| &reported.disks);
    Some(RehearsalRow {
        guest: guest.clone(),
        name: all.iter().flatten().find_map(|reported| reported.guest.name.clone()),
        running: home_report.and_then(|reported| reported.guest.running),
        storages: disks.map(|disk| disk.storage.clone()).collect(),
        cells,
        elsewhere: (is_ready || !is_unknown).then_some(is_ready),
        is_unchecked: is_ready && !is_checked,
    })
}

fn cell(
    guest: &ListedGuest,
    column: &Column,
    reported: Option<&ReportedGuestCheck>,
    home: Option<&ReportedGuestCheck>,
) -> Cell {
    let answer = match &column.answer {
        Ok(answer) => answer,
        Err((silence, _)) => {
            let (reasons, remarks) = Default::default();
            return Cell { verdict: Verdict::Unknown, reasons, silent: Some(*silence), remarks };
        }
    };
    let mut reasons =
        match (reported, answer.unread.iter().find(|unread| unread.vmid == guest.vmid)) {
            (Some(reported), _) => reported.findings.clone(),
            (None, Some(unread)) => vec![unsaid("its config could not be read", &unread.error)],
            (None, None) => {
                let detail = "its config may have just moved; try again";
                vec![unsaid("the node does not mention this guest", detail)]
            }
        };
    if let Some(home) = home {
        // Only the guest's own node can tell which clients use its disks, so its findings apply to
        // all nodes.
        let is_of_users =
            |finding: &ReportedFinding| OF_USERS.iter().any(|code| code.name() == finding.code);
        reasons.retain(|finding| {
            !(is_of_users(finding) && home.knows_users_of(finding.disk.as_deref()))
        });
        let from_home = home
            .findings
            .iter()
            .filter(|finding| is_of_users(finding) && !reasons.contains(finding));
        reasons.extend(from_home.cloned().collect::<Vec<_>>());
    }
    let remarks = reasons.iter().filter(|finding| is_remark(finding, &reasons)).cloned().collect();
    reasons.retain(|finding| finding.severity > Severity::Warning);
    reasons.sort_by_key(|finding| Reverse(finding.severity));
    let verdict = Verdict::by_gravest(reasons.first().map(|finding| finding.severity));
    Cell { verdict, reasons, silent: None, remarks }
}

/// Whether a finding is shown although it is no reason against the start.
fn is_remark(finding: &ReportedFinding, all: &[ReportedFinding]) -> bool {
    if finding.code == Code::NotChecked.name() || finding.code == Code::ReportOnly.name() {
        return true;
    }
    if finding.severity != Severity::Warning {
        return false;
    }
    let mut reasons = all.iter().filter(|other| other.severity > Severity::Warning);
    finding.code == Code::ResourceMissing.name() || reasons.any(|it| it.follows_from(finding))
}

impl ReportedGuestCheck {
    /// Whether the node has read who watches a disk's image, or that there is no image.
    fn knows_users_of(&self, key: Option<&str>) -> bool {
        let disk = self.disks.iter().find(|disk| Some(disk.key.as_str()) == key);
        disk.is_some_and(|disk| match (&disk.facts, disk.state.as_str()) {
            (Some(facts), _) => facts.watchers.is_some(),
            (None, state) => !matches!(state, "unknown" | "none"),
        })
    }
}

fn unsaid(summary: &str, detail: &str) -> ReportedFinding {
    ReportedFinding {
        code: Code::GuestStateUnknown.name().to_owned(),
        severity: Severity::Unknown,
        disk: None,
        summary: summary.to_owned(),
        detail: detail.to_owned(),
        caused_by: None,
    }
}

/// The exit code: 0 only if every guest under HA could start on a node other than its own. If only
/// `some` nodes were to be asked, guests without another node among them do not count.
pub fn exit(rows: &[RehearsalRow], columns: &[Column], is_subset: bool) -> Exit {
    let counts = |row: &&RehearsalRow| {
        !is_subset || columns.iter().any(|column| column.node != row.guest.node)
    };
    let ha = || rows.iter().filter(|row| row.guest.ha).filter(counts);
    let alone = columns.len() == 1 && !is_subset;
    if ha().any(|row| row.elsewhere == Some(false) || alone) {
        Exit::Stopped
    } else if ha().any(|row| row.elsewhere.is_none()) {
        Exit::Error
    } else {
        Exit::Ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Severity::{Blocker, Note, Unknown, Unsafe, Warning};
    use Verdict::{Blocked, Ready, Refused};
    use serde_json::json;

    fn said(code: Code, severity: Severity) -> ReportedFinding {
        let (code, summary) = (code.name().to_owned(), code.summary().to_owned());
        ReportedFinding {
            code,
            severity,
            disk: Some("scsi0".to_owned()),
            summary,
            detail: String::new(),
            caused_by: None,
        }
    }

    fn told(vmid: u32, findings: &[ReportedFinding]) -> ReportedGuestCheck {
        let told = json!({
            "guest": { "vmid": vmid, "name": "web", "running": false },
            "disks": [{ "key": "scsi0", "storage": "ceph", "state": "found",
                        "facts": { "watchers": [] } }],
            "findings": [],
        });
        ReportedGuestCheck { findings: findings.to_vec(), ..serde_json::from_value(told).unwrap() }
    }

    fn says(node: &str, guests: Vec<ReportedGuestCheck>) -> Column {
        let answer = NodeReport { node: node.to_owned(), guests, ..NodeReport::default() };
        Column { node: node.to_owned(), answer: Ok(answer) }
    }

    fn silent(node: &str, silence: NodeSilence) -> Column {
        Column { node: node.to_owned(), answer: Err((silence, "why".to_owned())) }
    }

    fn guest(vmid: u32, node: &str, ha: bool) -> ListedGuest {
        ListedGuest { vmid, kind: Kind::Qemu, node: node.to_owned(), ha }
    }

    fn verdicts(row: &RehearsalRow) -> Vec<Verdict> {
        row.cells.iter().map(|cell| cell.verdict).collect()
    }

    #[test]
    fn each_cell_is_as_grave_as_the_gravest_that_its_node_says() {
        let [missing, other, unread] =
            [Code::StorageNotOnNode, Code::MappingOtherImage, Code::ImageUnreadable];
        for (findings, verdict, elsewhere) in [
            (vec![], Ready, Some(true)),
            (vec![said(other, Note), said(missing, Warning)], Ready, Some(true)),
            (vec![said(unread, Unknown)], Verdict::Unknown, None),
            (vec![said(unread, Unknown), said(missing, Blocker)], Blocked, Some(false)),
            (vec![said(missing, Blocker), said(other, Unsafe)], Refused, Some(false)),
        ] {
            let columns =
                [says("pve1", vec![told(100, &[])]), says("pve2", vec![told(100, &findings)])];
            let rows = rows(&[guest(100, "pve1", true)], &columns);
            assert_eq!((verdicts(&rows[0]), rows[0].elsewhere), (vec![Ready, verdict], elsewhere));
        }
    }

    #[test]
    fn a_node_that_says_nothing_is_unknown_and_never_a_yes() {
        for silence in
            [NodeSilence::NoAnswer, NodeSilence::NoTool, NodeSilence::NoSense, NodeSilence::Offline]
        {
            let columns = [says("pve1", vec![told(100, &[])]), silent("pve2", silence)];
            let rows = rows(&[guest(100, "pve1", true)], &columns);
            assert_eq!((verdicts(&rows[0])[1], rows[0].elsewhere), (Verdict::Unknown, None));
            assert_eq!(exit(&rows, &columns, false), Exit::Error);
        }
        let forgotten = [says("pve1", vec![told(100, &[])]), says("pve2", vec![])];
        let rows = rows(&[guest(100, "pve1", true)], &forgotten);
        assert_eq!(verdicts(&rows[0])[1], Verdict::Unknown);
    }

    #[test]
    fn who_is_at_a_disk_is_for_the_guests_own_node_to_say_and_holds_for_all() {
        let strange = said(Code::InUseUnknown, Unknown);
        let of_two = |home: Column| {
            let columns = [
                home,
                says("pve2", vec![told(100, std::slice::from_ref(&strange))]),
                says("pve3", vec![told(100, &[])]),
            ];
            verdicts(&rows(&[guest(100, "pve1", true)], &columns)[0])
        };
        // It is the guest itself.
        assert_eq!(of_two(says("pve1", vec![told(100, &[])])), [Ready; 3]);
        let stranger = said(Code::InUseElsewhere, Unsafe);
        assert_eq!(of_two(says("pve1", vec![told(100, &[stranger])])), [Refused; 3]);
        let unknown = Verdict::Unknown;
        // pve3 has seen no other client.
        assert_eq!(of_two(silent("pve1", NodeSilence::NoAnswer)), [unknown, unknown, Ready]);
        let mut blind = told(100, &[said(Code::ClusterUnreachable, Blocker)]);
        blind.disks[0].facts = None;
        blind.disks[0].state = "unknown".to_owned();
        assert_eq!(of_two(says("pve1", vec![blind])), [Blocked, unknown, Ready]);
    }

    #[test]
    fn only_guests_of_ha_count_for_the_exit_code_and_only_other_nodes() {
        let bad = [said(Code::StorageNotOnNode, Blocker)];
        let columns = |two: &[ReportedFinding]| {
            let guests =
                |findings: &[ReportedFinding]| vec![told(100, findings), told(101, findings)];
            [says("pve1", guests(&[])), says("pve2", guests(two))]
        };
        let ended = |ha: bool, two: &[ReportedFinding]| {
            let (columns, guests) =
                (columns(two), [guest(100, "pve1", ha), guest(101, "pve2", false)]);
            exit(&rows(&guests, &columns), &columns, false)
        };
        assert_eq!(ended(true, &[]), Exit::Ready);
        assert_eq!(ended(true, &bad), Exit::Stopped);
        assert_eq!(ended(false, &bad), Exit::Ready);
        let one = [says("pve1", vec![told(100, &[])])];
        let alone = rows(&[guest(100, "pve1", true)], &one);
        assert_eq!(exit(&alone, &one, false), Exit::Stopped, "there is no other node");
        assert_eq!(exit(&alone, &one, true), Exit::Ready, "no other was to be asked");
    }

    #[test]
    fn a_guest_that_was_not_checked_is_not_called_ready_and_keeps_its_exit_code() {
        let off = [said(Code::NotChecked, Note)];
        let columns = [says("pve1", vec![told(100, &off)]), says("pve2", vec![told(100, &off)])];
        let rows = rows(&[guest(100, "pve1", true)], &columns);
        assert_eq!(rows[0].cells[1].reported_verdict(), Verdict::Unknown);
        assert_eq!(rows[0].reported_elsewhere(), None);
        assert_eq!(exit(&rows, &columns, false), Exit::Ready);
    }

    #[test]
    fn the_worst_comes_first_and_templates_do_not_come() {
        let bad = [said(Code::StorageNotOnNode, Blocker)];
        let mut template = told(103, &bad);
        template.guest.template = true;
        let two = vec![told(100, &[]), told(101, &bad), told(102, &bad), template];
        let guests = [100, 101, 102, 103].map(|vmid| guest(vmid, "pve1", vmid == 102));
        let one = [100, 101, 102, 103].map(|vmid| told(vmid, &[])).to_vec();
        let rows = rows(&guests, &[says("pve1", one), says("pve2", two)]);
        assert_eq!(rows.iter().map(|row| row.guest.vmid).collect::<Vec<_>>(), [102, 101, 100]);
    }
}
