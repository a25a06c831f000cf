//! The quorum votes of the Proxmox VE cluster, from the running corosync. Without quorum, /etc/pve
//! is read-only, no guest starts, and the HA watchdog resets nodes that run HA guests.
//!
//! corosync.conf is no substitute: corosync overrides some of its values, `pvecm expected` changes
//! others, and it does not show for which nodes a QDevice votes.

use crate::base::command::Command;
use crate::base::reading::Failure;
use crate::sys::process;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for corosync's answer.
const LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Votes {
    /// The nodes that corosync sees now, by node ID.
    pub nodes: BTreeMap<u32, Voter>,
    /// The QDevice's votes, or 0 if there is none.
    pub device: u32,
    /// The votes needed for quorum. `last_man_standing` and `auto_tie_breaker` may make do with
    /// fewer, which is not relied on.
    pub needed: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    pub votes: u32,
    /// Whether the QDevice votes for this node. Each node has its own connection to it.
    pub has_device: bool,
}

/// Asks this node's corosync.
pub fn read_votes(limit: Duration) -> Result<Votes, Failure> {
    // `-i` avoids name lookups.
    let ask = Command::new("corosync-quorumtool").args(["-s", "-i"]).deadline(limit.min(LIMIT));
    let what = "ask corosync for the cluster's votes";
    let answer = process::ask(&ask).map_err(|error| Failure::new(what, format!("{error:#}")))?;
    // The exit code is not 0 without quorum either, so go by the output.
    parse(&String::from_utf8_lossy(&answer.stdout))
        .ok_or_else(|| Failure::new(what, answer.with_stderr(answer.status)))
}

/// Parses the output of `corosync-quorumtool -s` (`display_quorum_data` in its source).
fn parse(text: &str) -> Option<Votes> {
    let (summary, members) = text.split_once("Membership information")?;
    // The tool goes on after this error, and prints arbitrary votes for the node.
    if summary.contains("Unable to get") {
        return None;
    }
    let number = |label: &str| {
        let value = summary.lines().find_map(|line| line.strip_prefix(label))?;
        value.split_whitespace().next()?.parse::<u32>().ok()
    };
    let mut votes = Votes { needed: number("Quorum:")?, ..Votes::default() };
    for line in members.lines().skip_while(|line| !line.contains("Nodeid")).skip(1) {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            // The first form is that of a QDevice that does not vote for the node that is asked.
            ["0", .., "(votes", count] | ["0", count, ..] => {
                votes.device = count.trim_end_matches(')').parse().ok()?;
            }
            [id, count, state, ..] => {
                // The device is alive and casts its vote.
                let has_device = state.starts_with("A,V,");
                votes
                    .nodes
                    .insert(id.parse().ok()?, Voter { votes: count.parse().ok()?, has_device });
            }
            _ => {}
        }
    }
    (usize::try_from(number("Nodes:")?) == Ok(votes.nodes.len())).then_some(votes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(rows: &str) -> String {
        format!(
            "Quorum provider:  corosync_votequorum\nNodes:            2\nQuorum:           3  \n\n\
             Membership information\n----------------------\n    Nodeid      Votes Name\n{rows}"
        )
    }

    #[test]
    fn a_qdevice_votes_for_each_node_separately() {
        for (rows, device, has_device) in [
            ("1 1 127.0.0.2 (local)\n7 2 127.0.0.3\n", 0, [false, false]),
            ("1 1 A,V,NMW a (local)\n7 2 NR b\n0 1 Qdevice\n", 1, [true, false]),
            ("1 1 A,NV,NMW a (local)\n7 2 A,V,NMW b\n0 0 Qdevice (votes 2)\n", 2, [false, true]),
            ("1 1 NR a (local)\n7 2 NA,V,NMW b\n0 0 (votes 1)\n", 1, [false, false]),
        ] {
            let voter = |votes, has_device| Voter { votes, has_device };
            let nodes = [(1, voter(1, has_device[0])), (7, voter(2, has_device[1]))].into();
            assert_eq!(parse(&status(rows)), Some(Votes { nodes, device, needed: 3 }), "{rows}");
        }
    }

    #[test]
    fn an_incomplete_answer_is_not_understood() {
        let whole = status("1 1 a\n2 1 b\n");
        assert!(parse(&whole).is_some());
        for text in [
            String::new(),
            status("1 1 a\n"),
            status("1 1 a\n2 x b\n"),
            whole.replace("Quorum:", "Other:"),
            format!("Unable to get node 2 info\n{whole}"),
        ] {
            assert_eq!(parse(&text), None, "{text}");
        }
    }
}
