//! `rehearse`: asks every node which guests it could start right now. Read-only.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::Failure;
use crate::commands::cli::Rehearse;
use crate::commands::print_exactly;
use crate::commands::{check_here, guests};
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::node::many_guests::BulkSurveyOptions;
use crate::read::pve::members::Members;
use crate::read::pve::node::{GuestFile, all_guests, node_name, nodes};
use crate::read::pve::{ha, peer_ssh};
use crate::report::{json, many_guests};
use crate::sys::parallel::for_each;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::process::{self, Outcome, Status};
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time;
use crate::tools::rehearse::diagnose::{
    self, Column, ListedGuest, NodeReport, NodeSilence, RehearsalRow,
};
use crate::tools::rehearse::report;
use anyhow::Result;
use std::time::{Duration, Instant};

/// The part of a node's timeout that is reserved for connecting and returning the answer.
const SSH_MARGIN: Duration = Duration::from_secs(15);

pub fn rehearse(root: &Root, options: &Rehearse) -> Result<Exit> {
    let began = Instant::now();
    let at = time::now().as_secs();
    let limit = Duration::from_secs(options.deadline);
    let (mut rows, columns) = read_without_outage(root, PMXCFS_WAIT, || {
        rehearse_starts(root, &asked(root, &options.node)?, limit, options.parallel.into())
    })?;
    let is_unmatched = |id: &&String| !rows.iter().any(|row| row.storages.contains(*id));
    if let Some(id) = options.filter.storage.as_ref().filter(is_unmatched) {
        guests::known_storage(root, id)?;
    }
    let any_ha = rows.iter().any(|row| row.guest.ha);
    rows.retain(|row| wanted(row, options));
    let took = began.elapsed().as_secs_f64();
    if options.json {
        outln!("{}", json::printed(&report::json(&rows, &columns)));
    } else if options.prometheus {
        print_exactly(&report::prometheus(&rows, &columns, at, took));
        return Ok(Exit::Ready);
    } else {
        let shown: Vec<&RehearsalRow> =
            rows.iter().filter(|row| !options.quiet || !row.is_ready()).collect();
        out!("{}", report::rehearsal_text(&shown, &rows, any_ha, &columns, width()));
    }
    if columns.iter().all(|column| column.answer.is_err()) {
        return Ok(Exit::Error);
    }
    Ok(diagnose::exit(&rows, &columns, !options.node.is_empty()))
}

/// Returns a row per guest and a column per node. Each node has `limit` to answer.
pub fn rehearse_starts(
    root: &Root,
    nodes: &[String],
    limit: Duration,
    parallel: usize,
) -> Result<(Vec<RehearsalRow>, Vec<Column>)> {
    let managed = ha::resources(root)?;
    let listed = |file: GuestFile| ListedGuest {
        vmid: file.vmid,
        kind: file.kind,
        node: file.node,
        ha: managed.contains_key(&file.vmid),
    };
    let guests: Vec<ListedGuest> = all_guests(root)?.into_iter().map(listed).collect();
    let columns = ask_all(root, nodes, limit, parallel)?;
    Ok((diagnose::rows(&guests, &columns), columns))
}

fn wanted(row: &RehearsalRow, options: &Rehearse) -> bool {
    let filter = &options.filter;
    let reasons = || row.cells.iter().flat_map(|cell| cell.reasons.iter().chain(&cell.remarks));
    (filter.only.is_empty()
        || row.cells.iter().any(|cell| filter.only.contains(&cell.reported_verdict())))
        && filter.storage.as_ref().is_none_or(|storage| row.storages.contains(storage))
        && filter.code.is_none_or(|code| reasons().any(|reason| reason.code == code.name()))
}

/// Returns the named nodes, or all nodes if none is named. Fails on an unknown name.
pub fn asked(root: &Root, named: &[String]) -> Result<Vec<String>> {
    let all = nodes(root)?;
    if let Some(other) = named.iter().find(|name| !all.contains(name)) {
        let message = format!("there is no node {other}; the cluster has {}", all.join(", "));
        return Err(ExitCodeError::error(Exit::Usage, message));
    }
    Ok(all.into_iter().filter(|node| named.is_empty() || named.contains(node)).collect())
}

/// Queries the nodes, `parallel` at a time.
fn ask_all(
    root: &Root,
    nodes: &[String],
    limit: Duration,
    parallel: usize,
) -> Result<Vec<Column>, Failure> {
    let this_node = node_name(root)?;
    let members = Members::read(root).map(Option::unwrap_or_default);
    let ask = |node: &String| {
        let answer = if *node == this_node {
            ask_here(root, limit)
        } else {
            match &members {
                Ok(members) => ask_there(root, node, members, limit),
                Err(failure) => Err((NodeSilence::NoAnswer, failure.to_string())),
            }
        };
        Column { node: node.clone(), answer }
    };
    for_each(nodes, parallel, ask).into_iter().collect()
}

type Answered = Result<NodeReport, (NodeSilence, String)>;

/// Checks this node in process, without SSH.
fn ask_here(root: &Root, limit: Duration) -> Answered {
    let options = BulkSurveyOptions {
        at_most: Some(own_time(limit)),
        quiet: true,
        ..BulkSurveyOptions::default()
    };
    let node_report = || -> Result<NodeReport> {
        let results = check_here::look_at_this_node(root, options)?;
        let value = many_guests::here(&results, &check_here::speaker(root)?);
        Ok(serde_json::from_value(value)?)
    };
    node_report().map_err(|error| (NodeSilence::NoAnswer, format!("{error:#}")))
}

/// Returns how much of the overall `limit` a node may spend on its survey.
fn own_time(limit: Duration) -> Duration {
    limit.saturating_sub(SSH_MARGIN).max(limit / 2)
}

fn ask_there(root: &Root, node: &str, members: &Members, limit: Duration) -> Answered {
    let Some(member) = members.nodes.get(node) else {
        let why = "the cluster's list of members does not have it; a node that was removed leaves \
            its directory behind";
        return Err((NodeSilence::Offline, why.to_owned()));
    };
    if member.online != 1 {
        return Err((NodeSilence::Offline, "corosync does not see it".to_owned()));
    }
    let Some(address) = member.address() else {
        return Err((NodeSilence::NoAnswer, "pmxcfs has no address for it".to_owned()));
    };
    let seconds = own_time(limit).as_secs().max(1).to_string();
    let arguments = ["rbd-preflight", "check", "--here", "--json", "--deadline", &seconds];
    let command = peer_ssh::command(root, node, address, &arguments, limit);
    let outcome =
        process::ask(&command).map_err(|error| (NodeSilence::NoAnswer, format!("{error:#}")))?;
    parse_answer(node, &outcome)
}

/// Parses a node's answer. Exit code 255 means that ssh failed, and 126 or 127 that the shell could
/// not run the program.
fn parse_answer(node: &str, outcome: &Outcome) -> Answered {
    let last = outcome.stderr_tail.trim().lines().map(str::trim).rfind(|line| !line.is_empty());
    let last = last.unwrap_or("it printed nothing").to_owned();
    let (silence, why) = match outcome.status {
        Status::TimedOut => {
            (NodeSilence::NoAnswer, format!("no answer within {} s", outcome.duration.as_secs()))
        }
        Status::Exit(255) => (NodeSilence::NoAnswer, last),
        Status::Exit(126 | 127) => (NodeSilence::NoTool, last),
        _ if outcome.stdout_truncated => {
            (NodeSilence::NoSense, "its answer is longer than 16 MiB".to_owned())
        }
        status => match serde_json::from_slice::<NodeReport>(&outcome.stdout) {
            Ok(answer) if answer.node == node => return Ok(answer),
            Ok(answer) => (NodeSilence::NoSense, format!("it says that it is {}", answer.node)),
            Err(error) if outcome.stdout.is_empty() => {
                (NodeSilence::NoSense, format!("{status}, and no JSON ({error}): {last}"))
            }
            Err(error) => {
                let why = format!("its answer is not the JSON of `check --here`: {error}");
                (NodeSilence::NoSense, why)
            }
        },
    };
    Err((silence, why))
}
