//! What the HA manager is doing or has been asked to do: maintenance modes and moves. It moves no
//! guest to a node in maintenance mode (`PVE::HA::NodeStatus::list_online_nodes`).
//!
//! `ha-manager` only appends a line to the command queue. Every 10 s the manager empties the queue,
//! works through a round, and writes its status (`update_crm_commands` in `PVE::HA::Manager`).

use crate::base::reading::Failure;
use crate::read::pve::ha::{ManagerStatus, STATUS, ServiceStatus, read_status};
use crate::sys::root::Root;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

const QUEUE: &str = "/etc/pve/ha/crm_commands";
const DATACENTER: &str = "/etc/pve/datacenter.cfg";
/// The states of a resource that is being moved. In the last one, HA moves a stopped guest to the
/// node on which it is about to start it.
const MOVING_STATES: [&str; 3] = ["migrate", "relocate", "request_start_balance"];
/// How long to wait for the end of the manager's round.
const ROUND: Duration = Duration::from_secs(10);

/// A line of the queue that is JSON, as a migration with options is since Proxmox VE 9.3.
#[derive(Deserialize)]
struct JsonCommand {
    task: String,
    sid: String,
    node: String,
}

/// HA's state once the manager has taken the commands in its queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HaPlans {
    /// The nodes that are in maintenance mode, or have been asked to enter it.
    pub maintenance: BTreeSet<String>,
    pub is_disarmed: bool,
    /// The resources (`vm:100`) in the state `error`.
    pub failed: BTreeSet<String>,
    /// The resources that HA moves or has been asked to move.
    pub moving: BTreeMap<String, HaMove>,
}

/// The two nodes of a migration or a relocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaMove {
    pub source: String,
    pub target: Option<String>,
}

impl HaPlans {
    /// Returns the resources that are on their way to a node, each with the node that it leaves.
    pub fn arrivals_at(&self, node: &str) -> BTreeMap<String, String> {
        let arriving = self.moving.iter().filter(|(_, it)| it.target.as_deref() == Some(node));
        arriving.map(|(resource, it)| (resource.clone(), it.source.clone())).collect()
    }
}

/// Reads HA's state. During a round, a request is in neither the queue nor the status. So if
/// `node` is given and no maintenance of it is in sight, this waits for the round to end, and
/// fails if `limit` is over first.
pub fn read_ha_plans(root: &Root, node: Option<&str>, limit: Duration) -> Result<HaPlans, Failure> {
    let modified = |file| root.path(file).metadata().and_then(|it| it.modified()).ok();
    let begun = Instant::now();
    loop {
        // The order matters: a request moves from the queue to the status.
        let queue = root.read_text(QUEUE)?.unwrap_or_default();
        let is_in_round = modified(QUEUE) > modified(STATUS);
        let state = plans(read_status(root)?, &queue);
        let may_miss = node.is_some_and(|node| is_in_round && !state.maintenance.contains(node));
        if !may_miss || begun.elapsed() >= ROUND {
            return Ok(state);
        }
        if begun.elapsed() >= limit {
            let why = "the deadline came before the end of its round";
            return Err(Failure::new("read what the HA manager is about to do", why));
        }
        sleep(Duration::from_millis(200));
    }
}

fn plans(status: ManagerStatus, queue: &str) -> HaPlans {
    let entered = status.node_status.into_iter().filter(|(_, state)| state == "maintenance");
    let asked = status.node_request.into_iter().flatten().filter(|(_, it)| it.maintenance != 0);
    let mut maintenance: BTreeSet<String> =
        entered.map(|(node, _)| node).chain(asked.map(|(node, _)| node)).collect();
    let mut is_disarmed = status.disarm.is_some();
    let mut queued_moves = BTreeMap::new();
    for line in queue.lines() {
        let json: Option<JsonCommand> = serde_json::from_str(line).ok();
        let words: Vec<&str> = match &json {
            Some(JsonCommand { task, sid, node }) => vec![task, sid, node],
            None => line.split_whitespace().collect(),
        };
        match words[..] {
            ["enable-node-maintenance", node] if !is_disarmed => {
                maintenance.extend([node.to_owned()])
            }
            ["disarm-ha", _] => is_disarmed = true,
            ["arm-ha"] => is_disarmed = false,
            ["migrate" | "relocate", resource, target] => {
                queued_moves.insert(resource.to_owned(), target.to_owned());
            }
            // A node that is to leave maintenance mode counts as in it until it has.
            _ => {}
        }
    }
    let services = status.service_status.unwrap_or_default();
    let mut moving = BTreeMap::new();
    for (resource, service) in &services {
        let Some(source) = service.node.clone() else { continue };
        if MOVING_STATES.contains(&service.state.as_str()) {
            moving.insert(resource.clone(), HaMove { source, target: service.target.clone() });
        } else if service.state == "started" && !is_disarmed {
            // A queued command replaces the one that the manager has taken.
            let queued = queued_moves.get(resource).filter(|target| **target != source);
            if let Some(target) = queued.map(String::as_str).or(commanded_target(service)) {
                moving.insert(resource.clone(), HaMove { source, target: Some(target.to_owned()) });
            }
        }
    }
    let failed = services.iter().filter(|(_, service)| service.state == "error");
    HaPlans {
        maintenance,
        is_disarmed,
        failed: failed.map(|(resource, _)| resource.clone()).collect(),
        moving,
    }
}

/// Returns the target of a move that the manager has taken from its queue, and has not begun. The
/// move's options may follow it.
fn commanded_target(service: &ServiceStatus) -> Option<&str> {
    match service.cmd.as_deref()? {
        [command, target, ..] if command == "migrate" || command == "relocate" => target.as_str(),
        _ => None,
    }
}

/// What a node's reboot does to its HA guests (`shutdown_request` in `PVE::HA::LRM`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownPolicy {
    Conditional,
    Freeze,
    Failover,
    Migrate,
}

/// Reads `ha: shutdown_policy=…`. Like HA, it takes any other value for `conditional`.
pub fn read_shutdown_policy(root: &Root) -> Result<ShutdownPolicy, Failure> {
    let text = root.read_text(DATACENTER)?.unwrap_or_default();
    let options = text.lines().filter_map(|line| line.strip_prefix("ha:")).next_back();
    let mut options = options.unwrap_or_default().split(',');
    Ok(match options.find_map(|option| option.trim().strip_prefix("shutdown_policy=")) {
        Some("freeze") => ShutdownPolicy::Freeze,
        Some("failover") => ShutdownPolicy::Failover,
        Some("migrate") => ShutdownPolicy::Migrate,
        _ => ShutdownPolicy::Conditional,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    fn read(status: &str, queue: &str) -> HaPlans {
        read_ha_plans(&tree(&[(STATUS, status), (QUEUE, queue)]).1, None, ROUND).unwrap()
    }

    #[test]
    fn a_round_that_outlasts_the_deadline_leaves_the_plans_unknown() {
        let (_directory, root) = tree(&[(STATUS, ""), (QUEUE, "")]);
        let status = std::fs::File::open(root.path(STATUS)).unwrap();
        status.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(read_ha_plans(&root, Some("a"), Duration::ZERO).is_err());
        assert!(read_ha_plans(&root, None, Duration::ZERO).is_ok());
    }

    #[test]
    fn the_queue_counts_as_the_manager_will_take_it() {
        let (enable, disarmed) = ("enable-node-maintenance a\n", r#"{"disarm":{"mode":"freeze"}}"#);
        for (status, queue, is_requested) in [
            ("", enable.to_owned(), true),
            ("", format!("disarm-ha freeze\n{enable}"), false),
            (disarmed, enable.to_owned(), false),
            (disarmed, format!("arm-ha\n{enable}"), true),
            ("", "enable-node-maintenance ab\n".to_owned(), false),
        ] {
            let state = read(status, &queue);
            assert_eq!(state.maintenance.contains("a"), is_requested, "{status} {queue}");
        }
    }

    #[test]
    fn a_move_counts_from_its_request_to_its_end() {
        let status = r#"{"service_status":{
            "vm:1":{"node":"a","state":"started"},
            "vm:2":{"node":"a","state":"started","cmd":["migrate","b"]},
            "ct:3":{"node":"a","state":"relocate","target":"b"},
            "vm:4":{"node":"a","state":"started","cmd":["stop",60]},
            "vm:5":{"node":"a","state":"error"},
            "vm:6":{"node":"a","state":"started"}}}"#;
        let state = read(status, "migrate vm:1 b\nmigrate vm:5 b\nmigrate vm:6 a\n");
        assert_eq!(Vec::from_iter(state.moving.keys()), ["ct:3", "vm:1", "vm:2"]);
        assert_eq!(Vec::from_iter(state.failed), ["vm:5"]);
    }

    #[test]
    fn a_guest_arrives_only_where_the_status_or_a_request_sends_it() {
        let status = r#"{"service_status":{
            "vm:1":{"node":"a","state":"migrate","target":"b","uid":"x"},
            "ct:2":{"node":"a","state":"relocate","target":"b"},
            "vm:3":{"node":"c","state":"request_start_balance","target":"b"},
            "vm:4":{"node":"a","state":"started","cmd":["relocate","b"]},
            "vm:5":{"node":"a","state":"started","cmd":["migrate","c"]},
            "vm:6":{"node":"a","state":"migrate","target":"c"},
            "vm:7":{"node":"a","state":"started","maintenance_node":"b"},
            "vm:8":{"node":"b","state":"started"}}}"#;
        let arrivals = read(status, "migrate vm:5 b\nmigrate vm:8 b\n").arrivals_at("b");
        assert_eq!(Vec::from_iter(arrivals.keys()), ["ct:2", "vm:1", "vm:3", "vm:4", "vm:5"]);
        assert_eq!(arrivals["vm:3"], "c");
    }

    #[test]
    fn a_migration_with_options_is_an_arrival_too() {
        let status = r#"{"service_status":{
            "vm:1":{"node":"a","state":"started"},
            "vm:2":{"node":"a","state":"started","cmd":["migrate","b",{"with-conntrack-state":1}]},
            "ct:3":{"node":"a","state":"started","cmd":["relocate","b",{}]},
            "vm:4":{"node":"a","state":"started"}}}"#;
        let queue = r#"{"node":"b","options":{"online":1},"sid":"vm:1","task":"migrate"}
            {"node":"c","options":{},"sid":"vm:4","task":"migrate"}"#;
        let arrivals = read(status, queue).arrivals_at("b");
        assert_eq!(Vec::from_iter(arrivals.keys()), ["ct:3", "vm:1", "vm:2"]);
    }

    #[test]
    fn the_shutdown_policy_is_conditional_unless_it_is_set() {
        for (text, policy) in [
            ("keyboard: de\n", ShutdownPolicy::Conditional),
            ("#ha: shutdown_policy=freeze\n", ShutdownPolicy::Conditional),
            ("keyboard: de\nha: shutdown_policy=migrate\n", ShutdownPolicy::Migrate),
            ("ha: shutdown_policy=failover\n", ShutdownPolicy::Failover),
            ("ha: shutdown_policy=freeze\n", ShutdownPolicy::Freeze),
        ] {
            assert_eq!(read_shutdown_policy(&tree(&[(DATACENTER, text)]).1), Ok(policy));
        }
    }
}
