//! `leave`: decides whether a node can be shut down now. Queries Ceph, and every node as `rehearse`
//! does. With `--wait` the caller acts on the answer, so a reservation is written to /etc/pve for
//! the other nodes to see.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::reading::{Failure, Reading, error_text};
use crate::commands::cli::Leave;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::rbd::findings::Advice;
use crate::rbd::spec::Spec;
use crate::read::ceph::caps::admin;
use crate::read::pve::cluster_tasks::{find_migrations, list_tasks};
use crate::read::pve::connection::connection;
use crate::read::pve::guest;
use crate::read::pve::local_resources::memory;
use crate::read::pve::members::{Member, Members};
use crate::read::pve::node::{GuestFile, all_guests, node_name, quorate};
use crate::read::pve::storage::{self, StorageConfig};
use crate::report::json;
use crate::sys::boot::Boot;
use crate::sys::parallel::for_each;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time::now;
use crate::tools::leave::change::{ReservationResult, release_reservation, reserve_reboot};
use crate::tools::leave::diagnose::{
    Asked, Away, LeaveDecision, LeaveReason, LeaveSurvey, QuorumVotes, StalledDisk, Why, away,
    decide,
};
use crate::tools::leave::ha_maintenance::read_ha_plans;
use crate::tools::leave::leaving_guests::read_fates;
use crate::tools::leave::ok_to_stop::{self, OkToStop};
use crate::tools::leave::reboot_reservation::{self, RebootReservation, RebootReservations};
use crate::tools::leave::{quorum_votes, report};
use crate::tools::rehearse::command;
use crate::tools::rehearse::diagnose::RehearsalRow;
use anyhow::Result;
use std::collections::{BTreeMap, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a node may take to answer.
const NODE_LIMIT: Duration = Duration::from_mins(2);
/// How long `pvesh` may take to list the cluster's tasks. It is slow to load on a busy node.
const TASKS_LIMIT: Duration = Duration::from_mins(2);
/// The timeout for each of the two Ceph queries.
const CEPH_LIMIT: Duration = Duration::from_secs(20);
/// How many nodes are asked at a time.
const PARALLEL: usize = 4;
/// The minimum pause between two surveys. After a slower survey, the pause is as long as that took.
const PAUSE: Duration = Duration::from_secs(10);

/// When `--deadline` is over, if it was given.
#[derive(Clone, Copy)]
struct LeaveDeadline(Option<Instant>);

impl LeaveDeadline {
    fn left(self) -> Duration {
        self.0.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()))
    }
}

/// Checks once, or with `--wait` repeatedly until the node can be shut down.
pub fn ask_to_leave(root: &Root, options: &Leave) -> Result<Exit> {
    if options.cancel {
        return cancel(root);
    }
    let this_node = node_name(root)?;
    let node = options.node.clone().unwrap_or_else(|| this_node.clone());
    command::asked(root, std::slice::from_ref(&node))?;
    let end = options.deadline.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let deadline = LeaveDeadline(end);
    let mut previous = None;
    loop {
        let begun = Instant::now();
        let Some(decision) = judge(root, &node, deadline, options.wait) else {
            continue;
        };
        let took = begun.elapsed();
        let pause = took.max(PAUSE);
        // A survey that the deadline cuts short would replace the reasons with "not known".
        let has_time = deadline.left() > pause + took;
        let is_last = !options.wait || decision.exit() == Exit::Ready || !has_time;
        if options.json && is_last {
            outln!("{}", json::printed(&report::json(&decision)));
        } else if !options.json && previous.as_ref() != Some(&decision) {
            let between = if previous.is_some() { "\n" } else { "" };
            outln!("{between}{}", report::leave_text(&decision, width()).trim_end());
        }
        if is_last {
            let is_late = options.wait && decision.exit() != Exit::Ready;
            if is_late {
                errln!(
                    "rbd-preflight: the deadline passed, and {} still may not go down",
                    plain(&node)
                );
            } else if !options.wait && node == this_node && decision.exit() == Exit::Ready {
                errln!(
                    "rbd-preflight: no turn was reserved, so other nodes may get a yes too; {}",
                    Advice::LeaveAndReboot.text()
                );
            }
            return Ok(if is_late { Exit::Deadline } else { decision.exit() });
        }
        previous = Some(decision);
        sleep(pause);
    }
}

/// Surveys the cluster and decides. With `reserve`, a yes is backed by a reservation. Returns
/// `None` if another node got a reservation in the meantime, so the survey must be repeated.
fn judge(root: &Root, node: &str, deadline: LeaveDeadline, reserve: bool) -> Option<LeaveDecision> {
    let unknown = |why: String| LeaveReason { guest: None, why: Why::Unknown(why) };
    let (survey, reservations) = match survey_node(root, node, deadline) {
        Ok(found) => found,
        Err(error) => {
            let node = node.to_owned();
            let reasons = vec![unknown(error_text(&error))];
            return Some(LeaveDecision { node, reasons, ..LeaveDecision::default() });
        }
    };
    let mut decision = decide(&survey);
    if reserve && decision.exit() == Exit::Ready {
        match make_reservation(root, &survey, &reservations) {
            Ok(ReservationResult::Yes) => decision.is_reserved = true,
            Ok(ReservationResult::Overtaken) => return None,
            Err(failure) => {
                let why = format!("the other nodes cannot be told: {failure}");
                decision.reasons.push(unknown(why));
            }
        }
    }
    Some(decision)
}

/// Writes the reservation that tells the other nodes that the surveyed node is going down.
fn make_reservation(
    root: &Root,
    survey: &LeaveSurvey,
    reservations: &RebootReservations,
) -> Result<ReservationResult, Failure> {
    let boot = survey.answer_of(&survey.node).and_then(|answer| answer.boot.as_ref());
    let boot = boot.ok_or_else(|| {
        Failure::new(format!("ask {} when it has booted", survey.node), "it did not say")
    })?;
    let reservation =
        RebootReservation { boot: boot.id.clone(), uptime: boot.uptime, at: now().as_secs() };
    let is_away = |node: &str| survey.away.iter().any(|away| away.node == node);
    let expired: Vec<String> = reservations.keys().filter(|node| !is_away(node)).cloned().collect();
    reserve_reboot(root, &survey.node, &reservation, reservations, &expired)
}

/// Cancels this node's reservation.
fn cancel(root: &Root) -> Result<Exit> {
    let node = node_name(root)?;
    if Boot::read(root).is_some_and(|boot| boot.ending == Some(true)) {
        let why = format!(
            "{node} is shutting down, or has a shutdown scheduled (`shutdown -c` cancels \
                that)"
        );
        return Err(ExitCodeError::error(Exit::Refused, why));
    }
    let was_reserved = release_reservation(root, &node)?;
    let state = match was_reserved {
        true => "stays up: it no longer counts as down",
        false => "had no turn to go down",
    };
    outln!("{} {state}", plain(&node));
    Ok(Exit::Ready)
}

/// Returns a fresh survey, and the reservations that existed before it.
fn survey_node(
    root: &Root,
    node: &str,
    deadline: LeaveDeadline,
) -> Result<(LeaveSurvey, RebootReservations)> {
    // Read these before the nodes are asked, so that a reservation made during the survey is
    // noticed before we write ours.
    let reservations = reboot_reservation::read_reservations(root)?;
    let (rows, columns) = read_without_outage(root, Duration::ZERO, || {
        let nodes = command::asked(root, &[])?;
        // Nodes are asked in batches, each of which may take the whole limit.
        let batches = u32::try_from(nodes.len().div_ceil(PARALLEL)).unwrap_or(u32::MAX).max(1);
        let limit = NODE_LIMIT.min(deadline.left() / batches);
        command::rehearse_starts(root, &nodes, limit, PARALLEL)
    })?;
    // A migration may begin while the nodes are asked, so this comes after them. It may take
    // minutes, so it comes before HA and Ceph, whose answers must be fresh.
    let tasks = list_tasks(TASKS_LIMIT.min(deadline.left()));
    // This may wait for the end of HA's round, so it comes before the questions to Ceph too.
    let has_ha = rows.iter().any(|row| row.guest.ha);
    let ha = read_ha_plans(root, has_ha.then_some(node), deadline.left());
    let members = Members::read(root)?.unwrap_or_default().nodes;
    let away = away(node, &members, &reservations, &columns);
    let files: BTreeMap<u32, GuestFile> =
        all_guests(root)?.into_iter().map(|file| (file.vmid, file)).collect();
    let memory = files
        .values()
        .filter_map(|file| Some((file.vmid, memory(file.kind, &file.read(root).ok()?))))
        .collect();
    let storages = storage::load(root)?;
    let clusters = clusters(root, node, &away, &storages, CEPH_LIMIT.min(deadline.left()));
    let parts = clusters.iter().filter_map(|asked| asked.part.known()?.outage.known());
    let outages: Vec<OkToStop> = parts.filter(|outage| !outage.pools.is_empty()).cloned().collect();
    let disks = match outages.is_empty() {
        true => Vec::new(),
        false => disks(root, &outages, &rows, &files, &storages, deadline),
    };
    let answer = columns.iter().find(|column| column.node == node).map(|column| &column.answer);
    let node_report = answer.and_then(|answer| answer.as_ref().ok());
    let daemons = node_report.and_then(|answer| answer.ceph_daemons);
    let daemons = daemons.ok_or_else(|| {
        let why = match answer {
            Some(Err((_, why))) => why.as_str(),
            _ => "it did not say",
        };
        Failure::new(format!("ask {node} which Ceph daemons run on it"), why)
    });
    let quorum = quorum(root, node, &away, &members, deadline.left()).into();
    let has_guests = rows.iter().any(|row| row.guest.node == node);
    let migrations = tasks.map(|tasks| find_migrations(&tasks, node, has_guests, &members));
    let bulk_migrations = migrations.as_ref().map_or_default(|it| it.bulk.clone());
    // If HA's state cannot be read, that is reported for each of its guests.
    let plans = ha.clone().unwrap_or_default();
    let fates =
        migrations.and_then(|it| read_fates(root, node, (&rows, &members), &plans, it.guests));
    let arrivals = match &ha {
        Ok(ha) => Reading::Known(ha.arrivals_at(node)),
        Err(failure) if has_ha => Reading::Unknown(failure.clone()),
        Err(_) => Reading::Known(BTreeMap::new()),
    };
    let survey = LeaveSurvey {
        arrivals,
        fates: fates.into(),
        bulk_migrations,
        node: node.to_owned(),
        rows,
        columns,
        away,
        clusters,
        daemons: daemons.into(),
        quorum,
        maintenance: ha.map(|ha| ha.maintenance).into(),
        disks,
        memory,
    };
    Ok((survey, reservations))
}

/// Returns the corosync votes that remain without the node.
fn quorum(
    root: &Root,
    node: &str,
    away: &[Away],
    members: &BTreeMap<String, Member>,
    limit: Duration,
) -> Result<QuorumVotes, Failure> {
    if !root.exists("/etc/pve/corosync.conf")? && members.keys().all(|other| other == node) {
        return Ok(QuorumVotes::NotNeeded);
    }
    // Without quorum, /etc/pve may lack the other nodes' reservations.
    if quorate(root) != Reading::Known(true) {
        let why = "this node has no quorum, so it may be out of date";
        return Err(Failure::new("read /etc/pve", why));
    }
    Ok(QuorumVotes::without(node, away, members, &quorum_votes::read_votes(limit)?))
}

/// Reads the node's role in the Ceph cluster managed by Proxmox VE, and in each external cluster
/// that a storage uses.
fn clusters(
    root: &Root,
    node: &str,
    away: &[Away],
    storages: &StorageConfig,
    limit: Duration,
) -> Vec<Asked> {
    let own = match root.exists("/etc/pve/ceph.conf") {
        Ok(false) => None,
        Ok(true) => Some(admin(root).ok_or_else(|| {
            let keyring = "/etc/pve/priv/ceph.client.admin.keyring";
            Failure::new("ask Ceph as client.admin", format!("there is no {keyring}"))
        })),
        Err(failure) => Some(Err(failure)),
    };
    let mut connections: Vec<(bool, Result<Connection, Failure>)> =
        own.into_iter().map(|own| (true, own)).collect();
    let is_external = |storage: &&RbdStorage| storage.monhost.is_some() && !storage.disabled;
    for storage in storages.rbd.iter().filter(is_external) {
        let access = (false, connection(root, storage));
        if !connections.contains(&access) {
            connections.push(access);
        }
    }
    let hosts: Vec<String> = away.iter().map(|away| away.node.clone()).collect();
    let owned: Vec<bool> = connections.iter().map(|(own, _)| *own).collect();
    let parts = for_each(connections, usize::MAX, |(_, access)| {
        access.map(|access| ok_to_stop::read_outage(&access, node, hosts.clone(), limit))
    });
    let part =
        |part: Result<Result<_, _>, _>| part.and_then(|part| part).unwrap_or_else(Reading::Unknown);
    owned.into_iter().zip(parts).map(|(own, read)| Asked { own, part: part(read) }).collect()
}

/// Returns the disks of all guests that may be running, and whether I/O on each would stall.
fn disks(
    root: &Root,
    outages: &[OkToStop],
    rows: &[RehearsalRow],
    files: &BTreeMap<u32, GuestFile>,
    storages: &StorageConfig,
    deadline: LeaveDeadline,
) -> Vec<StalledDisk> {
    let mut disks = Vec::new();
    let mut wanted: HashMap<Connection, Vec<(u32, String, Spec)>> = HashMap::new();
    let may_run = rows.iter().filter(|row| row.running != Some(false));
    for file in may_run.filter_map(|row| files.get(&row.guest.vmid)) {
        let unknown = |key: &str, failure| StalledDisk {
            vmid: file.vmid,
            key: key.to_owned(),
            stalls: Reading::Unknown(failure),
        };
        let guest = match guest::load(root, file, storages) {
            Ok(guest) => guest,
            Err(failure) => {
                disks.push(unknown("a disk", failure));
                continue;
            }
        };
        for disk in guest.disks.iter().filter(|disk| disk.is_open_while_running()) {
            let reached = disk.spec().zip(storages.rbd(&disk.storage));
            let Some((spec, storage)) = reached else { continue };
            match connection(root, storage) {
                Ok(connection) => {
                    wanted.entry(connection).or_default().push((file.vmid, disk.key.clone(), spec))
                }
                Err(failure) => disks.push(unknown(&disk.key, failure)),
            }
        }
    }
    for (connection, images) in wanted {
        let specs: Vec<Spec> = images.iter().map(|(_, _, spec)| spec.clone()).collect();
        let stalls =
            ok_to_stop::stalls(outages, &connection, &specs, CEPH_LIMIT.min(deadline.left()));
        let found = images.into_iter().zip(stalls);
        disks.extend(found.map(|((vmid, key, _), stalls)| StalledDisk { vmid, key, stalls }));
    }
    disks.sort_by(|one, other| (one.vmid, &one.key).cmp(&(other.vmid, &other.key)));
    disks
}
