//! The quorum votes of the Proxmox VE cluster, from /etc/pve/corosync.conf. Without quorum,
//! /etc/pve is read-only, no guest starts, and the HA watchdog resets nodes that run HA guests.

use crate::base::command::Command;
use crate::base::reading::{Failure, Reading};
use crate::sys::process::{self, Outcome};
use crate::sys::root::Root;
use std::collections::BTreeMap;
use std::time::Duration;

const FILE: &str = "/etc/pve/corosync.conf";
/// Time limit for corosync's answer.
const LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Votes {
    /// By node.
    pub nodes: BTreeMap<String, u32>,
    /// The qdevice's votes, or 0 if there is none.
    pub device: u32,
    /// The votes needed for quorum.
    pub needed: u32,
}

/// Reads the file; `None` on a node without a cluster.
pub fn read_votes(root: &Root) -> Result<Option<Votes>, Failure> {
    let Some(text) = root.read_text(FILE)? else { return Ok(None) };
    let failure = |why| Failure::new(format!("read {FILE}"), why);
    parse(&text).map(Some).map_err(failure)
}

/// A number in a section of the file.
fn number(settings: &BTreeMap<&str, &str>, key: &str) -> Result<Option<u32>, String> {
    let value = settings.get(key);
    value.map(|value| value.parse().map_err(|_| format!("{key} is no number: {value}"))).transpose()
}

/// Parses the file like corosync (`exec/coroparse.c`, votequorum(5)): each line is a setting, or
/// opens or closes a section. A lower quorum through `last_man_standing` is not relied on.
fn parse(text: &str) -> Result<Votes, String> {
    let mut votes = Votes::default();
    let mut total = 0_u32;
    let mut expected = None;
    let mut two_nodes = false;
    // The sections that are open: their names and settings.
    let mut open: Vec<(&str, BTreeMap<&str, &str>)> = Vec::new();
    let lines = text.lines().map(str::trim);
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((name, _)) = line.split_once('{') {
            open.push((name.trim(), BTreeMap::new()));
        } else if line.starts_with('}') {
            let (name, settings) = open.pop().ok_or("a section ends that has not begun")?;
            let parent = open.last().map_or("", |(name, _)| *name);
            match (parent, name) {
                ("nodelist", "node") => {
                    let name = settings.get("name").or(settings.get("ring0_addr"));
                    let name = name.ok_or("a node has no name")?;
                    let own = number(&settings, "quorum_votes")?.unwrap_or(1);
                    total = total.saturating_add(own);
                    votes.nodes.insert((*name).to_owned(), own);
                }
                ("quorum", "device") => {
                    votes.device = number(&settings, "votes")?.unwrap_or(1);
                    total = total.saturating_add(votes.device);
                }
                ("", "quorum") => {
                    expected = number(&settings, "expected_votes")?;
                    two_nodes = number(&settings, "two_node")? == Some(1);
                }
                _ => {}
            }
        } else if let (Some((key, value)), Some((_, settings))) =
            (line.split_once(':'), open.last_mut())
        {
            settings.insert(key.trim(), value.trim());
        }
    }
    if !open.is_empty() || votes.nodes.is_empty() {
        return Err("it has no whole list of nodes".to_owned());
    }
    votes.needed = if two_nodes { 1 } else { expected.unwrap_or(total) / 2 + 1 };
    Ok(votes)
}

/// Whether the qdevice is currently voting, according to corosync on this node.
pub fn device_votes() -> Reading<bool> {
    let ask = Command::new("corosync-quorumtool").args(["-s"]).deadline(LIMIT);
    let what = "ask corosync whether the qdevice is there";
    let answer = process::ask(&ask).map_err(|error| Failure::new(what, format!("{error:#}")));
    // The exit code only indicates quorum, so parse the output.
    let understood = |answer: Outcome| {
        let odd = || Failure::new(what, answer.with_stderr(answer.status));
        has_device(&String::from_utf8_lossy(&answer.stdout)).ok_or_else(odd)
    };
    answer.and_then(understood).into()
}

/// The qdevice is the member with ID 0, and shows 0 votes while it is not voting
/// (`tools/corosync-quorumtool.c`, `display_nodes_data`).
fn has_device(text: &str) -> Option<bool> {
    let mut members = text.lines().skip_while(|line| !line.starts_with("Membership information"));
    members.next()?;
    let words = |line: &str| {
        let mut words = line.split_whitespace();
        Some((words.next()?.parse::<u32>().ok()?, words.next()?.parse::<u32>().ok()?))
    };
    let members: Vec<(u32, u32)> = members.filter_map(words).collect();
    (!members.is_empty()).then(|| members.iter().any(|(id, votes)| *id == 0 && *votes > 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    /// Returns a corosync.conf as `pvecm` writes it, with extra settings in its `quorum` section.
    fn conf(votes: &[u32], quorum: &str) -> String {
        let node = |(number, votes): (usize, &u32)| {
            format!(
                "  node {{\n    name: pve{0}\n    nodeid: {0}\n    quorum_votes: {votes}\n    \
                    ring0_addr: 10.0.0.{0}\n  }}\n",
                number + 1
            )
        };
        let nodes: String = votes.iter().enumerate().map(node).collect();
        format!(
            "logging {{\n  to_syslog: yes\n}}\n\nnodelist {{\n{nodes}}}\n\nquorum \
                {{\n  provider: corosync_votequorum\n{quorum}}}\n\n\
             totem {{\n  interface {{\n    linknumber: 0\n  }}\n  version: 2\n}}\n"
        )
    }

    #[test]
    fn a_quorum_is_more_than_half_of_all_votes() {
        let device = "  device {\n    model: net\n    net {\n      host: 10.0.0.9\n    }\n    \
            votes: 1\n  }\n";
        for (votes, quorum, device, needed) in [
            (&[1, 1, 1][..], "", 0, 2),
            (&[1, 1, 1, 1], "", 0, 3),
            (&[2, 1, 1], "", 0, 3),
            (&[1, 1, 1, 1], device, 1, 3),
            (&[1, 1], "  two_node: 1\n", 0, 1),
            (&[1, 1], "  expected_votes: 1\n", 0, 1),
        ] {
            let read = parse(&conf(votes, quorum)).unwrap();
            assert_eq!((read.device, read.needed), (device, needed), "{votes:?} {quorum}");
            assert_eq!(read.nodes.values().copied().collect::<Vec<_>>(), votes);
            assert_eq!(read.nodes.keys().next().map(String::as_str), Some("pve1"));
        }
    }

    #[test]
    fn a_file_that_is_not_whole_is_not_understood() {
        let whole = conf(&[1, 1, 1], "");
        assert!(parse(&whole[..whole.len() / 2]).is_err());
        assert!(parse("").is_err());
        assert!(parse(&whole.replace("quorum_votes: 1", "quorum_votes: x")).is_err());
        assert_eq!(read_votes(&tree::<&str>(&[]).1), Ok(None), "a node without a cluster");
        assert!(read_votes(&tree(&[("/etc/pve/corosync.conf", "")]).1).is_err());
    }

    #[test]
    fn a_qdevice_is_there_where_it_votes() {
        let members = "Quorum information\n------------------\n\
            Nodes:            2\nQuorate:          Yes\n\n\
            Membership information\n----------------------\n\
            \x20   Nodeid      Votes    Qdevice Name\n\
            \x20        1          1    A,V,NMW pve1 (local)\n\
            \x20        2          1    A,V,NMW pve2\n";
        for (device, votes) in [
            ("         0          1            Qdevice\n", true),
            ("         0          0            Qdevice (votes 1)\n", false),
            ("", false),
        ] {
            assert_eq!(has_device(&format!("{members}{device}")), Some(votes), "{device}");
        }
        assert_eq!(has_device("Cannot initialize CMAP service\n"), None);
    }
}
