//! Decides whether a node can be shut down now. Pure.
//!
//! It combines facts gathered earlier: what depends on the node's Ceph daemons and its corosync
//! vote, and which guest could start on which node.

use crate::base::exit::Exit;
use crate::base::reading::Reading;
use crate::diagnose::start_verdict::Verdict;
use crate::read::krbd::daemons::Daemons;
use crate::read::pve::members::Member;
use crate::tools::leave::leaving_guests::GuestFate;
use crate::tools::leave::missing_copies::MissingCopies;
use crate::tools::leave::ok_to_stop::Part;
use crate::tools::leave::osd_flags::BlockingFlag;
use crate::tools::leave::quorum_votes::{Voter, Votes};
use crate::tools::leave::reboot_reservation::RebootReservations;
use crate::tools::rehearse::diagnose::{
    Cell, Column, ListedGuest, NodeReport, NodeSilence, RehearsalRow,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone)]
pub struct LeaveSurvey {
    /// The node that is to go down.
    pub node: String,
    /// Every guest, with the expected result of a start on each node, in column order.
    pub rows: Vec<RehearsalRow>,
    pub columns: Vec<Column>,
    /// The other nodes that count as down.
    pub away: Vec<Away>,
    /// The node's role in each Ceph cluster that a storage uses.
    pub clusters: Vec<Asked>,
    /// The Ceph daemons running on the node, as reported by the node itself.
    pub daemons: Reading<Daemons>,
    pub quorum: Reading<QuorumVotes>,
    /// The nodes in HA's maintenance mode.
    pub maintenance: Reading<BTreeSet<String>>,
    /// What becomes of each guest that runs on the node or is leaving it.
    pub fates: Reading<BTreeMap<u32, GuestFate>>,
    /// The resources (`vm:100`) that HA is moving to the node, each with the node that it leaves.
    pub arrivals: Reading<BTreeMap<String, String>>,
    /// The running bulk migrations that may take guests from the node.
    pub bulk_migrations: Vec<String>,
    /// RBD disks of possibly running guests, in clusters where some I/O would stall.
    pub disks: Vec<StalledDisk>,
    /// The memory that each guest of the node is given, in bytes.
    pub memory: BTreeMap<u32, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Away {
    pub node: String,
    pub why: Gone,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gone {
    /// Corosync does not see it.
    Offline,
    /// It holds a reboot reservation, with the Unix time at which that was granted, if known.
    Reserved(Option<u64>),
    /// It is shutting down, or has a shutdown scheduled.
    Ending,
    /// It does not answer, and why: it may be shutting down.
    Silent(String),
}

/// A Ceph cluster that was queried for the node's role in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    /// Proxmox VE manages it.
    pub own: bool,
    pub part: Reading<Part>,
}

/// The votes of Proxmox VE's cluster while the node is down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuorumVotes {
    /// There is no other node that would need quorum.
    NotNeeded,
    Votes {
        /// The votes that each of the remaining nodes can count on.
        left: u32,
        needed: u32,
    },
}

impl QuorumVotes {
    /// Counts the votes that corosync has now, without `node` and those that are `away`.
    pub fn without(
        node: &str,
        away: &[Away],
        members: &BTreeMap<String, Member>,
        votes: &Votes,
    ) -> Self {
        if members.keys().all(|other| other == node) && votes.nodes.len() == 1 {
            return Self::NotNeeded;
        }
        let stays = |other: &str| other != node && !away.iter().any(|away| away.node == other);
        let staying = members.iter().filter(|(other, _)| stays(other));
        let staying: Vec<&Voter> =
            staying.filter_map(|(_, member)| votes.nodes.get(&member.id?)).collect();
        // A node without the QDevice's vote loses its quorum, even if its neighbors keep theirs.
        let has_device = !staying.is_empty() && staying.iter().all(|voter| voter.has_device);
        let device = if has_device { votes.device } else { 0 };
        let left = staying.iter().map(|voter| voter.votes).fold(device, u32::saturating_add);
        Self::Votes { left, needed: votes.needed }
    }
}

/// Returns the other nodes that count as down, according to corosync, the reboot reservations and
/// their own reports.
pub fn away(
    node: &str,
    members: &BTreeMap<String, Member>,
    reservations: &RebootReservations,
    columns: &[Column],
) -> Vec<Away> {
    let gone = |other: &String, member: &Member| {
        if member.online != 1 {
            return Some(Gone::Offline);
        }
        let answer =
            columns.iter().find(|column| column.node == *other).map(|column| &column.answer);
        let boot = answer.and_then(|answer| answer.as_ref().ok()?.boot.as_ref());
        match (reservations.get(other), answer) {
            (Some(None), _) => Some(Gone::Reserved(None)),
            (Some(Some(reservation)), _) if reservation.holds(boot) => {
                Some(Gone::Reserved(Some(reservation.at)))
            }
            // `Offline` here means that the node has only just come back.
            (_, Some(Err((NodeSilence::NoAnswer | NodeSilence::Offline, why)))) => {
                Some(Gone::Silent(why.clone()))
            }
            _ => boot.is_some_and(|boot| boot.ending == Some(true)).then_some(Gone::Ending),
        }
    };
    let others = members.iter().filter(|(other, _)| *other != node);
    let others = others.map(|(other, member)| (other.clone(), gone(other, member)));
    others.filter_map(|(node, why)| Some(Away { node, why: why? })).collect()
}

/// A disk of a guest that may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StalledDisk {
    pub vmid: u32,
    /// The disk's key in the config: `scsi0`.
    pub key: String,
    /// The guest would wait for it while the node is down.
    pub stalls: Reading<bool>,
}

/// Why a node may not go down, or why that is not known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Why {
    /// The monitors would lose quorum. Holds their message.
    MajorityLost(String),
    /// A CephFS file system would have no metadata server. Holds the monitors' message.
    ServersLost(String),
    /// Proxmox VE's cluster would have the first number of votes, and needs the second.
    QuorumLost(u32, u32),
    /// One of Ceph's OSD flags would stall I/O.
    Flag(BlockingFlag),
    /// Placement groups in these pools would become inactive. No guest is known to depend on them.
    PoolsStopped(Vec<String>),
    /// These disks of a running guest would freeze.
    DisksFreeze(Vec<String>),
    /// No other node could start a running guest. Holds the most severe finding on each node.
    NoOtherNode(Vec<(String, String)>),
    /// No node that could start a running guest has this many bytes of free memory.
    NoMemory(u64),
    /// A guest is on its way off the node, with this fate.
    Leaving(GuestFate),
    /// HA is moving a guest to the node, which has this name.
    Arriving(String),
    /// This bulk migration may not be done with the node.
    BulkMigration(String),
    /// Something could not be determined. Holds the explanation.
    Unknown(String),
}

/// A reason, and the guest that it is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaveReason {
    pub guest: Option<GuestTitle>,
    pub why: Why,
}

/// A guest and its name, for display.
pub type GuestTitle = (ListedGuest, Option<String>);

/// The decision on shutting a node down now, with every reason against it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaveDecision {
    pub node: String,
    pub reasons: Vec<LeaveReason>,
    pub away: Vec<Away>,
    /// Why Ceph cannot do without the node's OSDs, in all clusters together.
    pub missing_copies: MissingCopies,
    /// Whether a reboot reservation is recorded, so that other nodes count this one as down.
    pub is_reserved: bool,
    /// The node's running guests whose start elsewhere was not checked (`mode: off`).
    pub unchecked: Vec<GuestTitle>,
    /// The guests that run on the node and are not leaving it.
    pub staying: Vec<(GuestTitle, GuestFate)>,
}

impl Why {
    /// Whether it may be a reason only because other nodes count as down.
    fn depends_on_others(&self) -> bool {
        !matches!(
            self,
            Self::Unknown(_)
                | Self::NoOtherNode(_)
                | Self::NoMemory(_)
                | Self::Leaving(_)
                | Self::Arriving(_)
                | Self::BulkMigration(_)
        )
    }
}

impl LeaveDecision {
    /// Whether the node may go down, or `None` if that is not known.
    pub fn may_go_down(&self) -> Option<bool> {
        let is_doubtful = self.away.iter().any(|away| matches!(away.why, Gone::Silent(_)));
        let is_unknown = |reason: &LeaveReason| {
            matches!(reason.why, Why::Unknown(_)) || is_doubtful && reason.why.depends_on_others()
        };
        match (self.reasons.is_empty(), self.reasons.iter().all(is_unknown)) {
            (true, _) => Some(true),
            (false, true) => None,
            (false, false) => Some(false),
        }
    }

    pub fn exit(&self) -> Exit {
        match self.may_go_down() {
            Some(true) => Exit::Ready,
            Some(false) => Exit::Stopped,
            None => Exit::Error,
        }
    }
}

pub fn decide(survey: &LeaveSurvey) -> LeaveDecision {
    let frozen: Vec<LeaveReason> =
        survey.rows.iter().filter_map(|row| frozen(row, &survey.disks)).collect();
    let names_guests = frozen.iter().any(|reason| matches!(reason.why, Why::DisksFreeze(_)));
    let of_clusters = of_quorum(&survey.quorum).into_iter().chain(of_ceph(survey, names_guests));
    let of_clusters = of_clusters.map(|why| LeaveReason { guest: None, why });
    let mut reasons: Vec<_> = of_clusters.chain(frozen).chain(tied(survey)).collect();
    let unread = survey.fates.failure().map(|it| format!("which guests are leaving: {it}"));
    reasons.extend(unread.map(|what| LeaveReason { guest: None, why: Why::Unknown(what) }));
    let bulk = survey.bulk_migrations.iter().cloned().map(Why::BulkMigration);
    reasons.extend(bulk.map(|why| LeaveReason { guest: None, why }));
    reasons.extend(arriving(survey));
    let mut staying = Vec::new();
    for (vmid, fate) in survey.fates.known().into_iter().flatten() {
        let Some(row) = survey.rows.iter().find(|row| row.guest.vmid == *vmid) else { continue };
        // The config of a guest that is leaving may have moved already.
        let guest = ListedGuest { node: survey.node.clone(), ..row.guest.clone() };
        let title = (guest, row.name.clone());
        match fate {
            GuestFate::Migrating | GuestFate::AwaitsHa => {
                reasons.push(LeaveReason { guest: Some(title), why: Why::Leaving(fate.clone()) });
            }
            _ => staying.push((title, fate.clone())),
        }
    }
    let is_unchecked = |row: &&RehearsalRow| {
        row.guest.node == survey.node && row.running != Some(false) && row.is_unchecked
    };
    let unchecked = survey.rows.iter().filter(is_unchecked);
    let unchecked = unchecked.map(|row| (row.guest.clone(), row.name.clone())).collect();
    let node = survey.node.clone();
    let away = survey.away.clone();
    let missing_copies = missing_copies(survey);
    LeaveDecision { node, reasons, away, missing_copies, is_reserved: false, unchecked, staying }
}

/// Reports the guests that HA is moving to the node.
fn arriving(survey: &LeaveSurvey) -> Vec<LeaveReason> {
    if let Some(failure) = survey.arrivals.failure() {
        let why =
            Why::Unknown(format!("whether HA is moving a guest to {}: {failure}", survey.node));
        return vec![LeaveReason { guest: None, why }];
    }
    let mut reasons = Vec::new();
    for row in &survey.rows {
        let Some(source) = survey.source_of_arrival(row) else { continue };
        // The config moves before the migration has ended.
        let guest = ListedGuest { node: source.clone(), ..row.guest.clone() };
        let why = Why::Arriving(survey.node.clone());
        reasons.push(LeaveReason { guest: Some((guest, row.name.clone())), why });
    }
    reasons
}

fn of_quorum(quorum: &Reading<QuorumVotes>) -> Option<Why> {
    match quorum {
        Reading::Unknown(failure) => Some(Why::Unknown(failure.to_string())),
        Reading::Known(QuorumVotes::Votes { left, needed }) if left < needed => {
            Some(Why::QuorumLost(*left, *needed))
        }
        Reading::Known(_) => None,
    }
}

/// Returns the best answer of each Ceph cluster, by fsid. Several storages may share a cluster, and
/// not every Ceph user may run every query.
fn parts_by_cluster(survey: &LeaveSurvey) -> BTreeMap<&str, &Part> {
    let mut parts: BTreeMap<&str, &Part> = BTreeMap::new();
    for part in survey.clusters.iter().filter_map(|asked| asked.part.known()) {
        let known = parts.entry(&part.fsid).or_insert(part);
        if known.outage.known().is_none() {
            *known = part;
        }
    }
    parts
}

fn missing_copies(survey: &LeaveSurvey) -> MissingCopies {
    let mut all = MissingCopies::default();
    for outage in parts_by_cluster(survey).values().filter_map(|part| part.outage.known()) {
        all.down_osds.extend(outage.missing_copies.down_osds.iter().cloned());
        all.is_recovering |= outage.missing_copies.is_recovering;
    }
    all
}

/// Returns Ceph's objections. Stopped pools are omitted if the affected guests are already named.
fn of_ceph(survey: &LeaveSurvey, names_guests: bool) -> Vec<Why> {
    let parts = parts_by_cluster(survey);
    let mut reasons = Vec::new();
    for part in parts.values().filter(|part| !part.daemons.is_none()) {
        let outage = match &part.outage {
            Reading::Known(outage) => outage,
            Reading::Unknown(failure) => {
                reasons.push(Why::Unknown(failure.to_string()));
                continue;
            }
        };
        reasons.extend(outage.flags.iter().cloned().map(Why::Flag));
        reasons.extend(outage.servers_lost.clone().map(Why::ServersLost));
        if let Some(message) = &outage.majority_lost {
            reasons.push(Why::MajorityLost(message.clone()));
        } else if !names_guests && !outage.pools.is_empty() {
            reasons.push(Why::PoolsStopped(
                outage.pools.values().map(|pool| pool.name.clone()).collect(),
            ));
        }
    }
    let accounted = parts.values().fold(Daemons::default(), |sum, part| sum.and(part.daemons));
    reasons.extend(unaccounted(survey, accounted));
    reasons
}

/// Reports daemons that belong to none of the clusters that answered, since they may be needed.
fn unaccounted(survey: &LeaveSurvey, accounted: Daemons) -> Option<Why> {
    let silent = |own: bool| {
        let silent = survey.clusters.iter().filter(move |asked| asked.own == own);
        silent.filter_map(|asked| asked.part.failure()).map(ToString::to_string).collect::<Vec<_>>()
    };
    if let Some(failure) = silent(true).pop() {
        return Some(Why::Unknown(failure));
    }
    let daemons = match &survey.daemons {
        Reading::Known(daemons) => daemons.beyond(accounted),
        Reading::Unknown(failure) => return Some(Why::Unknown(failure.to_string())),
    };
    let more = silent(false).iter().map(|failure| format!("; {failure}")).collect::<String>();
    let question = format!("what {} on {} is needed for{more}", daemons.join(" and "), survey.node);
    (!daemons.is_empty()).then_some(Why::Unknown(question))
}

fn about(row: &RehearsalRow, why: Why) -> LeaveReason {
    LeaveReason { guest: Some((row.guest.clone(), row.name.clone())), why }
}

/// Reports the disks that would freeze under a guest that is or may be running.
fn frozen(row: &RehearsalRow, disks: &[StalledDisk]) -> Option<LeaveReason> {
    let own = || disks.iter().filter(|disk| disk.vmid == row.guest.vmid);
    let frozen = own().filter(|disk| disk.stalls == Reading::Known(true));
    let frozen: Vec<String> = frozen.map(|disk| disk.key.clone()).collect();
    let why = match row.running {
        Some(false) => return None,
        Some(true) if !frozen.is_empty() => Why::DisksFreeze(frozen),
        None if !frozen.is_empty() => {
            Why::Unknown(format!("whether it runs; {} would freeze", frozen.join(", ")))
        }
        _ => {
            let (key, failure) =
                own().find_map(|disk| Some((&disk.key, disk.stalls.failure()?)))?;
            Why::Unknown(format!("whether {key} would freeze: {failure}"))
        }
    };
    Some(about(row, why))
}

/// Reports the node's running guests that no other node can start or has memory for. Guests still
/// running on another node that is about to go down need a place too.
fn tied(survey: &LeaveSurvey) -> Vec<LeaveReason> {
    let is_own = |row: &&RehearsalRow| match row.running {
        Some(true) => row.guest.node == survey.node || survey.loses(&row.guest.node),
        None => row.guest.node == survey.node,
        Some(false) => false,
    };
    // A guest that is being migrated has its place, and its lock would forbid a start anywhere.
    let may_be_migrating = |row: &RehearsalRow| match survey.fates.known() {
        _ if survey.source_of_arrival(row).is_some() => true,
        Some(fates) => fates.get(&row.guest.vmid) == Some(&GuestFate::Migrating),
        None => row.guest.node == survey.node,
    };
    let own = survey.rows.iter().filter(|row| is_own(row) && !may_be_migrating(row));
    let mut own: Vec<(&RehearsalRow, Vec<(&Column, &Cell)>)> =
        own.map(|row| (row, others(survey, row))).collect();
    let need = |row: &RehearsalRow| survey.memory.get(&row.guest.vmid).copied().unwrap_or(0);
    let is_ready = |(_, cell): &&(&Column, &Cell)| cell.verdict == Verdict::Ready;
    // Place the guests with the fewest candidate nodes first, then the largest.
    own.sort_by_key(|(row, others)| (others.iter().filter(is_ready).count(), Reverse(need(row))));
    let free = |column: &Column| {
        Some((column.node.clone(), column.answer.as_ref().ok()?.available_memory?))
    };
    let mut free: BTreeMap<String, u64> = survey.columns.iter().filter_map(free).collect();
    let against = own.into_iter().filter_map(|(row, others)| {
        let ready = others.iter().filter(is_ready).map(|(column, _)| &column.node);
        let ready: Vec<&String> = ready.collect();
        let most = ready.iter().filter_map(|node| Some((*free.get(*node)?, *node))).max();
        if row.guest.ha
            && !ready.is_empty()
            && let Some(failure) = survey.maintenance.failure()
        {
            return Some(about(row, Why::Unknown(format!("where HA could move it: {failure}"))));
        }
        let why = match most {
            _ if row.running.is_none() => Why::Unknown("whether it runs".to_owned()),
            _ if ready.is_empty() => nowhere(survey, row, &others),
            Some((bytes, node)) if bytes >= need(row) => {
                free.insert(node.clone(), bytes - need(row));
                return None;
            }
            _ if ready.iter().all(|node| free.contains_key(*node)) => Why::NoMemory(need(row)),
            _ => Why::Unknown("whether another node has memory for it".to_owned()),
        };
        Some(about(row, why))
    });
    against.collect()
}

impl LeaveSurvey {
    /// What a node has answered, if it did.
    pub fn answer_of(&self, node: &str) -> Option<&NodeReport> {
        self.columns.iter().find(|column| column.node == node)?.answer.as_ref().ok()
    }

    /// Returns the node that a guest comes from, if HA is moving it to this one.
    fn source_of_arrival(&self, row: &RehearsalRow) -> Option<&String> {
        self.arrivals.known()?.get(&row.guest.kind.service(row.guest.vmid))
    }

    /// Whether a node is still up once this one is down.
    fn keeps(&self, node: &str) -> bool {
        node != self.node && !self.loses(node)
    }

    /// Whether a node's maintenance mode keeps HA from moving this guest there.
    fn is_closed_to(&self, node: &str, row: &RehearsalRow) -> bool {
        row.guest.ha && self.maintenance.known().is_some_and(|nodes| nodes.contains(node))
    }

    /// Whether another node is down, or is known to go down.
    fn loses(&self, node: &str) -> bool {
        self.away.iter().any(|away| away.node == node && !matches!(away.why, Gone::Silent(_)))
    }
}

/// Returns the expected result of starting a guest on each remaining node.
fn others<'a>(survey: &'a LeaveSurvey, row: &'a RehearsalRow) -> Vec<(&'a Column, &'a Cell)> {
    let is_open = |node: &str| survey.keeps(node) && !survey.is_closed_to(node, row);
    survey.columns.iter().zip(&row.cells).filter(|(column, _)| is_open(&column.node)).collect()
}

/// Returns the reason for a guest that is not known to be able to start on any of these nodes.
fn nowhere(survey: &LeaveSurvey, row: &RehearsalRow, others: &[(&Column, &Cell)]) -> Why {
    let unknown = others.iter().filter(|(_, cell)| cell.verdict == Verdict::Unknown);
    let unknown: Vec<&str> = unknown.map(|(column, _)| column.node.as_str()).collect();
    if !unknown.is_empty() {
        return Why::Unknown(format!("whether it could start on {}", unknown.join(" or ")));
    }
    let code = |cell: &Cell| match cell.reasons.first() {
        Some(reason) => reason.caused_by.as_ref().unwrap_or(&reason.code).clone(),
        None => String::new(),
    };
    let away = survey.away.iter().filter(|away| survey.loses(&away.node));
    let away = away.map(|away| (away.node.clone(), "counts as down".to_owned()));
    let others = others.iter().map(|(column, cell)| (column.node.clone(), code(cell)));
    let nodes = survey.columns.iter().map(|column| &column.node);
    let closed = nodes.filter(|node| survey.keeps(node) && survey.is_closed_to(node, row));
    let closed = closed.map(|node| (node.clone(), "in maintenance mode".to_owned()));
    Why::NoOtherNode(others.chain(closed).chain(away).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use crate::facts::pve::config_types::Kind;
    use crate::sys::boot::Boot;
    use crate::tools::leave::ok_to_stop::{OkToStop, Stopped};
    use crate::tools::leave::reboot_reservation::RebootReservation;
    use crate::tools::rehearse::diagnose::ReportedFinding;
    use Verdict::{Blocked, Ready, Unknown};
    use serde_json::{from_value, json};
    use std::assert_matches;

    const GIB: u64 = 1 << 30;

    fn column(node: &str, available_memory: Option<u64>) -> Column {
        let node = node.to_owned();
        let answer = NodeReport { node: node.clone(), available_memory, ..NodeReport::default() };
        Column { node, answer: Ok(answer) }
    }

    /// A guest of pve1, and how it would do on pve1, pve2 and pve3.
    fn row(vmid: u32, running: Option<bool>, verdicts: [Verdict; 3]) -> RehearsalRow {
        let said = json!({ "code": "storage-not-on-node", "severity": "blocker", "disk": null,
            "summary": "", "detail": "" });
        let said: ReportedFinding = from_value(said).unwrap();
        let cell = |verdict| {
            let reasons = if verdict == Blocked { vec![said.clone()] } else { Vec::new() };
            Cell { verdict, reasons, silent: None, remarks: Vec::new() }
        };
        let guest = ListedGuest { vmid, kind: Kind::Qemu, node: "pve1".to_owned(), ha: false };
        let (storages, cells) = (Default::default(), verdicts.map(cell).into());
        RehearsalRow {
            guest,
            name: None,
            running,
            storages,
            cells,
            elsewhere: None,
            is_unchecked: false,
        }
    }

    fn look(rows: Vec<RehearsalRow>) -> LeaveSurvey {
        let columns = [("pve1", 0), ("pve2", 4), ("pve3", 9)];
        let memory = rows.iter().map(|row| (row.guest.vmid, 4 * GIB)).collect();
        LeaveSurvey {
            node: "pve1".to_owned(),
            rows,
            columns: columns.map(|(node, free)| column(node, Some(free * GIB))).into(),
            away: Vec::new(),
            clusters: Vec::new(),
            daemons: Reading::Known(Daemons::default()),
            quorum: Reading::Known(QuorumVotes::NotNeeded),
            maintenance: Reading::Known(BTreeSet::new()),
            fates: Reading::Known(BTreeMap::new()),
            arrivals: Reading::Known(BTreeMap::new()),
            bulk_migrations: Vec::new(),
            disks: Vec::new(),
            memory,
        }
    }

    /// A cluster that has an OSD on the node.
    fn cluster(own: bool, fsid: &str, outage: Reading<OkToStop>) -> Asked {
        let daemons = Daemons { osd: 1, ..Daemons::default() };
        Asked { own, part: Reading::Known(Part { fsid: fsid.to_owned(), daemons, outage }) }
    }

    fn silent(own: bool) -> Asked {
        Asked { own, part: Reading::Unknown(Failure::errno("connect to Ceph", 110)) }
    }

    fn gone(node: &str, why: Gone) -> Away {
        Away { node: node.to_owned(), why }
    }

    fn reasons(look: &LeaveSurvey) -> Vec<(Option<u32>, Why)> {
        let reasons = decide(look).reasons.into_iter();
        reasons.map(|reason| (reason.guest.map(|(guest, _)| guest.vmid), reason.why)).collect()
    }

    #[test]
    fn a_running_guest_that_was_not_checked_is_named_and_keeps_no_node_up() {
        let off =
            |vmid, runs| RehearsalRow { is_unchecked: true, ..row(vmid, Some(runs), [Ready; 3]) };
        let decision = decide(&look(vec![off(100, true), off(101, false)]));
        let named: Vec<u32> = decision.unchecked.iter().map(|(guest, _)| guest.vmid).collect();
        assert_eq!((named, decision.exit()), (vec![100], Exit::Ready));
    }

    #[test]
    fn a_guest_that_runs_needs_another_node_and_one_that_is_stopped_none() {
        let nowhere = [("pve2", "storage-not-on-node"), ("pve3", "storage-not-on-node")];
        let nowhere = nowhere.map(|(node, code)| (node.to_owned(), code.to_owned())).into();
        let maybe = |text: &str| Why::Unknown(text.to_owned());
        for (running, verdicts, why) in [
            (Some(true), [Blocked, Blocked, Ready], None),
            (Some(false), [Ready, Blocked, Blocked], None),
            (Some(true), [Ready, Blocked, Blocked], Some(Why::NoOtherNode(nowhere))),
            (Some(true), [Ready, Blocked, Unknown], Some(maybe("whether it could start on pve3"))),
            (None, [Unknown, Ready, Ready], Some(maybe("whether it runs"))),
        ] {
            let expected: Vec<_> = why.into_iter().map(|why| (Some(100), why)).collect();
            assert_eq!(reasons(&look(vec![row(100, running, verdicts)])), expected);
        }
        let mut alone = look(vec![row(100, Some(true), [Ready; 3])]);
        alone.columns.truncate(1);
        assert_eq!(reasons(&alone), [(Some(100), Why::NoOtherNode(Vec::new()))]);
    }

    #[test]
    fn all_guests_together_need_the_memory() {
        // 4 GiB on pve2 and 9 on pve3 are room for three of 4 GiB, if the one that can only go to
        // pve2 goes there.
        let mut rows = vec![row(1, Some(true), [Ready; 3]), row(2, Some(true), [Ready; 3])];
        rows.push(row(3, Some(true), [Ready, Ready, Blocked]));
        assert_eq!(reasons(&look(rows.clone())), []);
        rows.push(row(4, Some(true), [Ready; 3]));
        assert_eq!(reasons(&look(rows.clone())), [(Some(4), Why::NoMemory(4 * GIB))]);
        let mut unreported = look(rows);
        unreported.columns[1] = column("pve2", None);
        let unknown = Why::Unknown("whether another node has memory for it".to_owned());
        assert!(reasons(&unreported).contains(&(Some(3), unknown)));
    }

    #[test]
    fn not_known_is_no_yes_and_a_reason_is_a_no() {
        let mut look = look(Vec::new());
        let answer = |look: &LeaveSurvey| (decide(look).may_go_down(), decide(look).exit());
        assert_eq!(answer(&look), (Some(true), Exit::Ready));
        look.clusters = vec![silent(true)];
        assert_eq!(answer(&look), (None, Exit::Error));
        look.rows = vec![row(100, Some(true), [Blocked; 3])];
        assert_eq!(answer(&look), (Some(false), Exit::Stopped));
    }

    /// Its config has arrived already, and its lock forbids a start on any node.
    #[test]
    fn a_guest_that_ha_is_bringing_is_waited_for() {
        let mut look = look(vec![row(100, Some(true), [Blocked; 3])]);
        look.arrivals = Reading::Known([("vm:100".to_owned(), "pve2".to_owned())].into());
        assert_eq!(reasons(&look), [(Some(100), Why::Arriving("pve1".to_owned()))]);
        look.rows.clear();
        look.arrivals = Reading::Unknown(Failure::new("read HA's status", "it is no JSON"));
        assert_eq!(decide(&look).may_go_down(), None);
    }

    #[test]
    fn a_disk_counts_while_its_guest_runs_or_may() {
        let stalls = |stalls| vec![StalledDisk { vmid: 100, key: "scsi0".to_owned(), stalls }];
        let pool = Stopped { name: "cephfs".to_owned(), ..Stopped::default() };
        let outage = OkToStop { pools: [(1, pool)].into(), ..OkToStop::default() };
        let why = |running, disks| {
            let look = LeaveSurvey {
                clusters: vec![cluster(true, "f", Reading::Known(outage.clone()))],
                disks,
                ..look(vec![row(100, running, [Ready; 3])])
            };
            reasons(&look)
        };
        let frozen = Why::DisksFreeze(vec!["scsi0".to_owned()]);
        assert_eq!(why(Some(true), stalls(Reading::Known(true))), [(Some(100), frozen)]);
        let nobody = (None, Why::PoolsStopped(vec!["cephfs".to_owned()]));
        for (running, disks) in [
            (Some(false), stalls(Reading::Known(true))),
            (Some(true), stalls(Reading::Known(false))),
            (Some(false), Vec::new()),
        ] {
            assert_eq!(why(running, disks), std::slice::from_ref(&nobody));
        }
        let perhaps = Why::Unknown("whether it runs; scsi0 would freeze".to_owned());
        assert!(why(None, stalls(Reading::Known(true))).contains(&(Some(100), perhaps)));
        let failure = Reading::Unknown(Failure::errno("look where rbd/x is", 110));
        assert_matches!(why(Some(true), stalls(failure))[1], (Some(100), Why::Unknown(_)));
    }

    #[test]
    fn a_node_that_is_about_to_go_down_takes_no_guests_and_brings_its_own() {
        let mut look = look(vec![row(100, Some(true), [Ready; 3])]);
        look.away = vec![gone("pve3", Gone::Reserved(None))];
        assert_eq!(reasons(&look), []);
        look.away.push(gone("pve2", Gone::Offline));
        let nowhere = ["pve3", "pve2"].map(|node| (node.to_owned(), "counts as down".to_owned()));
        assert_eq!(reasons(&look), [(Some(100), Why::NoOtherNode(nowhere.into()))]);
        // 4 GiB on pve2 are room for one guest: that of pve1, or that which pve3 still runs.
        look.away.truncate(1);
        let mut other = row(200, Some(true), [Ready; 3]);
        other.guest.node = "pve3".to_owned();
        look.memory.insert(200, 4 * GIB);
        look.rows.push(other.clone());
        assert_eq!(reasons(&look).len(), 1);
        other.running = Some(false);
        look.rows[1] = other;
        assert_eq!(reasons(&look), []);
    }

    #[test]
    fn daemons_that_no_cluster_accounts_for_are_no_yes() {
        let known = || Reading::Known(OkToStop::default());
        let refused = || Reading::Unknown(Failure::errno("ask Ceph for `osd ok-to-stop`", 13));
        for (clusters, osds, answer) in [
            (vec![], 0, Some(true)),
            (vec![], 1, None),
            (vec![silent(false)], 0, Some(true)),
            (vec![silent(false)], 1, None),
            (vec![silent(true)], 0, None),
            (vec![cluster(false, "f", known())], 1, Some(true)),
            (vec![cluster(false, "f", known())], 2, None),
            (vec![cluster(false, "f", known()), cluster(false, "g", known())], 2, Some(true)),
            (vec![cluster(true, "f", known()), cluster(false, "f", known())], 2, None),
            // Another Ceph user is allowed to run every query.
            (vec![cluster(false, "f", refused()), cluster(true, "f", known())], 1, Some(true)),
            (vec![cluster(false, "f", refused())], 1, None),
        ] {
            let daemons = Reading::Known(Daemons { osd: osds, ..Daemons::default() });
            let look = LeaveSurvey { clusters, daemons, ..look(Vec::new()) };
            assert_eq!(decide(&look).may_go_down(), answer, "{:?} {osds}", look.clusters);
        }
        let daemons = Reading::Unknown(Failure::new("ask pve1", "no answer"));
        assert_eq!(decide(&LeaveSurvey { daemons, ..look(Vec::new()) }).may_go_down(), None);
    }

    #[test]
    fn proxmox_ve_needs_more_than_half_of_the_votes() {
        let member = |id| (format!("pve{id}"), Member { id: Some(id), online: 1, ip: None });
        let members: BTreeMap<String, Member> = (1..=4).map(member).collect();
        let [with, without] = [true, false].map(|has_device| Voter { votes: 1, has_device });
        let votes = |voters: &[Voter]| Votes {
            nodes: (1..).zip(voters.iter().copied()).collect(),
            device: 1,
            needed: 3,
        };
        let reserved = [gone("pve2", Gone::Reserved(None))];
        for (voters, away, left) in [
            (&[without; 4][..], &[][..], 3),
            (&[without; 3], &[], 2),
            (&[without; 4], &reserved, 2),
            (&[with; 3], &[], 3),
            (&[without, with, with], &[], 3),
            (&[with, with, without], &[], 2),
            (&[with, without, with, with], &reserved, 3),
            (&[with, Voter { votes: 3, ..without }], &[], 3),
            (&[with], &[], 0),
        ] {
            let quorum = QuorumVotes::without("pve1", away, &members, &votes(voters));
            assert_eq!(quorum, QuorumVotes::Votes { left, needed: 3 }, "{voters:?}");
            let look = LeaveSurvey { quorum: Reading::Known(quorum), ..look(Vec::new()) };
            assert_eq!(decide(&look).may_go_down(), Some(left == 3), "{voters:?}");
        }
        let alone = QuorumVotes::without("pve1", &[], &[member(1)].into(), &votes(&[without]));
        assert_eq!(alone, QuorumVotes::NotNeeded);
    }

    #[test]
    fn a_node_counts_as_down_that_is_or_that_is_about_to_be() {
        let reservation = RebootReservation { boot: "a".to_owned(), uptime: 100, at: 7 };
        let reserved = Some(Some(reservation.clone()));
        let boot = |id: &str, ending| Some(Boot { id: id.to_owned(), uptime: 200, ending });
        let silent = || Err((NodeSilence::NoAnswer, "no route".to_owned()));
        for (online, reservation, answer, why) in [
            (1, None, Ok(boot("a", Some(false))), None),
            (0, None, silent(), Some(Gone::Offline)),
            (1, None, Ok(boot("a", Some(true))), Some(Gone::Ending)),
            (1, None, silent(), Some(Gone::Silent("no route".to_owned()))),
            (1, None, Err((NodeSilence::NoSense, String::new())), None),
            (1, reserved.clone(), Ok(boot("a", Some(false))), Some(Gone::Reserved(Some(7)))),
            (1, reserved.clone(), Ok(boot("b", Some(false))), None),
            (1, reserved.clone(), silent(), Some(Gone::Reserved(Some(7)))),
            (1, reserved, Ok(None), Some(Gone::Reserved(Some(7)))),
            (1, Some(None), Ok(boot("a", Some(false))), Some(Gone::Reserved(None))),
        ] {
            let members = ["pve1", "pve2"]
                .map(|node| (node.to_owned(), Member { online, ..Member::default() }))
                .into();
            let reservations = reservation
                .into_iter()
                .map(|reservation| ("pve2".to_owned(), reservation))
                .collect();
            let answer = answer.map(|boot| NodeReport { boot, ..NodeReport::default() });
            let columns = [Column { node: "pve2".to_owned(), answer }];
            let expected: Vec<Away> = why.into_iter().map(|why| gone("pve2", why)).collect();
            assert_eq!(away("pve1", &members, &reservations, &columns), expected);
        }
    }

    /// A node that does not answer may be up after all.
    #[test]
    fn a_no_that_rests_on_silence_is_not_known() {
        let outage = OkToStop { majority_lost: Some("words".to_owned()), ..OkToStop::default() };
        let mut look = look(Vec::new());
        look.clusters = vec![cluster(true, "f", Reading::Known(outage))];
        assert_eq!(decide(&look).may_go_down(), Some(false));
        look.away = vec![gone("pve2", Gone::Silent(String::new()))];
        assert_eq!(decide(&look).may_go_down(), None);
        look.rows = vec![row(100, Some(true), [Blocked; 3])];
        assert_eq!(decide(&look).may_go_down(), Some(false));
    }
}
