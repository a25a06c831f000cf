//! `leave`: whether a node may go down now. Asks Ceph, and every node as `rehearse` does. With
//! `--wait` the answer is acted on, so the other nodes are told of it: a promise in /etc/pve.

use crate::act::promises::{PromiseResult, promise_departure, withdraw_promise};
use crate::commands::cli::Leave;
use crate::commands::rehearse;
use crate::diagnose::leave::{
    Asked, Away, LeaveDecision, LeaveReason, LeaveSurvey, QuorumVotes, StalledDisk, Why, away,
    decide,
};
use crate::diagnose::rehearsal::{NodeReport, RehearsalRow};
use crate::observe::ceph::caps::admin;
use crate::observe::ceph::outage::{self, Outage};
use crate::observe::kernel::daemons::Daemons;
use crate::observe::pve::connection::{Connection, connection};
use crate::observe::pve::guest;
use crate::observe::pve::members::{Member, Members};
use crate::observe::pve::needs::memory;
use crate::observe::pve::node::{GuestFile, all_guests, node_name, quorate};
use crate::observe::pve::promises::{self, Promise, Promises};
use crate::observe::pve::storage::{self, RbdStorage, StorageConfig};
use crate::observe::pve::votes;
use crate::rbd::findings::Advice;
use crate::rbd::spec::Spec;
use crate::report::{json, leave as view};
use crate::sys::boot::Boot;
use crate::sys::exit::{Coded, Exit};
use crate::sys::plain::plain;
use crate::sys::reading::{Failure, Reading, error_text};
use crate::sys::root::Root;
use crate::sys::side_by_side::for_each;
use crate::sys::stdout::width;
use crate::sys::time::now;
use anyhow::Result;
use std::collections::{BTreeMap, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a node may take to answer.
const NODE_LIMIT: Duration = Duration::from_secs(120);
/// How long Ceph may take for each of its two questions.
const CEPH_LIMIT: Duration = Duration::from_secs(20);
/// How many nodes are asked at a time.
const PARALLEL: usize = 4;
/// The shortest time between two looks. A look that takes longer is followed by as long a pause.
const PAUSE: Duration = Duration::from_secs(10);

/// Looks once, or with `--wait` until the node may go down.
pub fn ask_to_leave(root: &Root, options: &Leave) -> Result<Exit> {
    if options.cancel {
        return cancel(root);
    }
    let this = node_name(root)?;
    let node = options.node.clone().unwrap_or_else(|| this.clone());
    rehearse::asked(root, std::slice::from_ref(&node))?;
    let until = options.deadline.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let left =
        || until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
    let mut before = None;
    loop {
        let begun = Instant::now();
        let Some(decision) = judge(root, &node, left().min(NODE_LIMIT), options.wait) else {
            continue;
        };
        let pause = begun.elapsed().max(PAUSE);
        let is_last = !options.wait || decision.exit() == Exit::Ready || left() <= pause;
        if options.json && is_last {
            outln!("{}", json::printed(&view::json(&decision)));
        } else if !options.json && before.as_ref() != Some(&decision) {
            let between = if before.is_some() { "\n" } else { "" };
            outln!("{between}{}", view::leave_text(&decision, width()).trim_end());
        }
        if is_last {
            let is_late = options.wait && decision.exit() != Exit::Ready;
            if options.wait && !is_late && !decision.promised {
                errln!(
                    "rbd-preflight: {} has an older release, so the other nodes do not count it \
                        as down: {}",
                    plain(&node),
                    Advice::OneNodeAtATime.text()
                );
            }
            if is_late {
                errln!(
                    "rbd-preflight: the deadline passed, and {} still may not go down",
                    plain(&node)
                );
            } else if !options.wait && node == this && decision.exit() == Exit::Ready {
                errln!(
                    "rbd-preflight: no turn was reserved, so other nodes may get a yes too; {}",
                    Advice::LeaveAndReboot.text()
                );
            }
            return Ok(if is_late { Exit::Deadline } else { decision.exit() });
        }
        before = Some(decision);
        sleep(pause);
    }
}

/// Looks and decides. If the answer is to be acted on, a yes is promised to the node first. `None`
/// if another node was promised something meanwhile: all has to be judged anew.
fn judge(root: &Root, node: &str, limit: Duration, promises: bool) -> Option<LeaveDecision> {
    let unknown = |why: String| LeaveReason { guest: None, why: Why::Unknown(why) };
    let (look, seen) = match survey_node(root, node, limit) {
        Ok(found) => found,
        Err(error) => {
            let (node, reasons) = (node.to_owned(), vec![unknown(error_text(&error))]);
            let (away, unchecked) = Default::default();
            return Some(LeaveDecision { node, reasons, away, promised: false, unchecked });
        }
    };
    let mut decision = decide(&look);
    let is_told = !look.answer_of(node).is_some_and(NodeReport::is_of_an_older_release);
    if promises && decision.exit() == Exit::Ready && is_told {
        match promise(root, &look, &seen) {
            Ok(PromiseResult::Yes) => decision.promised = true,
            Ok(PromiseResult::Overtaken) => return None,
            Err(failure) => {
                let why = format!("the other nodes cannot be told: {failure}");
                decision.reasons.push(unknown(why));
            }
        }
    }
    Some(decision)
}

/// Tells the other nodes that this one goes down.
fn promise(root: &Root, look: &LeaveSurvey, seen: &Promises) -> Result<PromiseResult, Failure> {
    let boot = look.answer_of(&look.node).and_then(|answer| answer.boot.as_ref());
    let boot = boot.ok_or_else(|| {
        let why = "it did not say; is its rbd-preflight older than this one?";
        Failure::new(format!("ask {} when it has booted", look.node), why)
    })?;
    let promise = Promise { boot: boot.id.clone(), uptime: boot.uptime, at: now().as_secs() };
    let holds = |node: &str| look.away.iter().any(|away| away.node == node);
    let spent: Vec<String> = seen.keys().filter(|node| !holds(node)).cloned().collect();
    promise_departure(root, &look.node, &promise, seen, &spent)
}

/// Withdraws what this node was promised.
fn cancel(root: &Root) -> Result<Exit> {
    let node = node_name(root)?;
    if Boot::read(root).is_some_and(|boot| boot.ending == Some(true)) {
        let why = format!(
            "{node} is shutting down, or has a shutdown scheduled (`shutdown -c` cancels \
                that)"
        );
        return Err(Coded::error(Exit::Refused, why));
    }
    let was_promised = withdraw_promise(root, &node)?;
    let state = match was_promised {
        true => "stays up: it no longer counts as down",
        false => "had no turn to go down",
    };
    outln!("{} {state}", plain(&node));
    Ok(Exit::Ready)
}

/// What is seen now, and what was promised before.
fn survey_node(root: &Root, node: &str, limit: Duration) -> Result<(LeaveSurvey, Promises)> {
    // Read first: a promise that is made from now on is noticed before this node gets one.
    let promises = promises::read_promises(root)?;
    let nodes = rehearse::asked(root, &[])?;
    let (rows, columns) = rehearse::rehearse_starts(root, &nodes, limit, PARALLEL)?;
    let members = Members::read(root)?.unwrap_or_default().nodes;
    let away = away(node, &members, &promises, &columns);
    let files: BTreeMap<u32, GuestFile> =
        all_guests(root)?.into_iter().map(|file| (file.vmid, file)).collect();
    let memory = files
        .values()
        .filter_map(|file| Some((file.vmid, memory(file.kind, &file.read(root).ok()?))))
        .collect();
    let storages = storage::load(root)?;
    let clusters = clusters(root, node, &away, &storages);
    let parts = clusters.iter().filter_map(|asked| asked.part.known()?.outage.known());
    let outages: Vec<Outage> = parts.filter(|outage| !outage.pools.is_empty()).cloned().collect();
    let disks = match outages.is_empty() {
        true => Vec::new(),
        false => disks(root, &outages, &rows, &files, &storages),
    };
    let answer = columns.iter().find(|column| column.node == node).map(|column| &column.answer);
    let said = answer.and_then(|answer| answer.as_ref().ok());
    let daemons = match said {
        // Then only those count that Ceph itself names.
        Some(answer) if answer.is_of_an_older_release() => Some(Daemons::default()),
        _ => said.and_then(|answer| answer.ceph_daemons),
    };
    let daemons = daemons.ok_or_else(|| {
        let why = match answer {
            Some(Err((_, why))) => why.as_str(),
            _ => "it did not say; is its rbd-preflight older than this one?",
        };
        Failure::new(format!("ask {node} which Ceph daemons run on it"), why)
    });
    let quorum = quorum(root, node, &away, &members).into();
    let look = LeaveSurvey {
        node: node.to_owned(),
        rows,
        columns,
        away,
        clusters,
        daemons: daemons.into(),
        quorum,
        disks,
        memory,
    };
    Ok((look, promises))
}

/// The votes that Proxmox VE's cluster has without the node.
fn quorum(
    root: &Root,
    node: &str,
    away: &[Away],
    members: &BTreeMap<String, Member>,
) -> Result<QuorumVotes, Failure> {
    let Some(votes) = votes::read_votes(root)? else {
        return match members.keys().any(|other| other != node) {
            true => {
                Err(Failure::new("count the cluster's votes", "there is no /etc/pve/corosync.conf"))
            }
            false => Ok(QuorumVotes::NotNeeded),
        };
    };
    // Without quorum /etc/pve may not show what the other nodes were promised.
    if quorate(root) != Reading::Known(true) {
        let why = "this node has no quorum, so it may be out of date";
        return Err(Failure::new("read /etc/pve", why));
    }
    let has_device = if votes.device > 0 { votes::device_votes() } else { Reading::Known(false) };
    Ok(QuorumVotes::without(node, away, members, &votes, has_device))
}

/// What the node has of Proxmox VE's own Ceph, and of every other one that a storage is on.
fn clusters(root: &Root, node: &str, away: &[Away], storages: &StorageConfig) -> Vec<Asked> {
    let own = match root.exists("/etc/pve/ceph.conf") {
        Ok(false) => None,
        Ok(true) => Some(admin(root).ok_or_else(|| {
            let keyring = "/etc/pve/priv/ceph.client.admin.keyring";
            Failure::new("ask Ceph as client.admin", format!("there is no {keyring}"))
        })),
        Err(failure) => Some(Err(failure)),
    };
    let mut ways: Vec<(bool, Result<Connection, Failure>)> =
        own.into_iter().map(|own| (true, own)).collect();
    let is_external = |storage: &&RbdStorage| storage.monhost.is_some() && !storage.disabled;
    for storage in storages.rbd.iter().filter(is_external) {
        let way = (false, connection(root, storage));
        if !ways.contains(&way) {
            ways.push(way);
        }
    }
    let hosts: Vec<String> = away.iter().map(|away| away.node.clone()).collect();
    let owned: Vec<bool> = ways.iter().map(|(own, _)| *own).collect();
    let parts = for_each(ways, usize::MAX, |(_, way)| {
        way.map(|way| outage::read_outage(&way, node, hosts.clone(), CEPH_LIMIT))
    });
    let part =
        |part: Result<Result<_, _>, _>| part.and_then(|part| part).unwrap_or_else(Reading::Unknown);
    owned.into_iter().zip(parts).map(|(own, read)| Asked { own, part: part(read) }).collect()
}

/// The disks of all guests that run, or may, and whether each would freeze.
fn disks(
    root: &Root,
    outages: &[Outage],
    rows: &[RehearsalRow],
    files: &BTreeMap<u32, GuestFile>,
    storages: &StorageConfig,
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
        let stalls = outage::stalls(outages, &connection, &specs, CEPH_LIMIT);
        let found = images.into_iter().zip(stalls);
        disks.extend(found.map(|((vmid, key, _), stalls)| StalledDisk { vmid, key, stalls }));
    }
    disks.sort_by(|one, other| (one.vmid, &one.key).cmp(&(other.vmid, &other.key)));
    disks
}
