//! Checks over SSH whether the other nodes have the program and the snippet, and installs the
//! snippet.
//! Proxmox VE can neither start a guest on nor migrate it to a node that lacks its hookscript.

use crate::base::quote::quoted;
use crate::change::snippet::check_snippet_on;
use crate::commands::snippet::{FOLDERS, SnippetPlace, program};
use crate::facts::pve::our_snippet::{NAME, ours};
use crate::journal::unrecorded::SnippetFile;
use crate::rbd::findings::Advice;
use crate::read::pve::members::{Member, Members};
use crate::read::pve::node::{guests_of_node, is_clustered, node_name};
use crate::read::pve::our_snippet::{NOT_RELEASED, OtherNode, Presence};
use crate::read::pve::{guest, peer_ssh, storage};
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::process::{Outcome, Status};
use crate::sys::root::Root;
use anyhow::{Result, bail};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The timeout for a node's answer, including the SSH connection.
const LIMIT: Duration = Duration::from_secs(20);
/// The shorter timeout for metrics. A node that misses it is left out.
const METRICS_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnippetRequest {
    Ask,
    /// Write the snippet where it is missing. A shared storage has it from this node.
    Write,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum File {
    /// Proxmox VE can run it.
    Runs,
    /// It does not exist, and can be written.
    Missing,
    /// Proxmox VE can run it, but this release does not recognize it as our snippet.
    Unknown,
    /// It cannot be written, for this reason.
    Failed(String),
}

struct ScriptAnswer {
    program: Option<String>,
    /// The program's release.
    release: Option<String>,
    /// The files, in the order of the places.
    files: Vec<File>,
}

/// Queries the other nodes in parallel. Returns one row per node and place, in order.
pub fn ask(root: &Root, places: &[SnippetPlace], errand: SnippetRequest) -> Vec<OtherNode> {
    PeerSnippetQuery { root, places, errand, limit: LIMIT }.ask_all()
}

/// For metrics: checks the other nodes for the snippets that this node's guests use. Skips
/// unreadable guests, and returns nothing if less than a second is `left`.
pub fn ask_for_attached(root: &Root, left: Duration) -> Vec<OtherNode> {
    let limit = left.min(METRICS_LIMIT);
    if limit < Duration::from_secs(1) {
        return Vec::new();
    }
    let Some((files, storages)) = node_name(root)
        .and_then(|node| guests_of_node(root, &node))
        .ok()
        .zip(storage::load(root).ok())
    else {
        return Vec::new();
    };
    let hookscripts =
        files.iter().filter_map(|file| guest::load(root, file, &storages).ok()?.hookscript);
    let names: BTreeSet<String> = hookscripts.filter(|volid| ours(volid).is_some()).collect();
    let places: Vec<SnippetPlace> =
        names.iter().filter_map(|volid| SnippetPlace::of(&storages, volid).ok()).collect();
    PeerSnippetQuery { root, places: &places, errand: SnippetRequest::Ask, limit }.ask_all()
}

/// The cluster's other nodes by name; none where there is no cluster.
fn others(root: &Root) -> Result<Vec<(String, Member)>> {
    let this_node = node_name(root)?;
    let members = Members::read(root)?.unwrap_or_default();
    if members.nodes.is_empty() && is_clustered(root) {
        bail!("{}", Advice::ShowCorosync.text());
    }
    Ok(members.nodes.into_iter().filter(|(node, _)| *node != this_node).collect())
}

/// A request to the other nodes, with the timeout for each.
struct PeerSnippetQuery<'a> {
    root: &'a Root,
    places: &'a [SnippetPlace],
    errand: SnippetRequest,
    limit: Duration,
}

impl PeerSnippetQuery<'_> {
    fn ask_all(&self) -> Vec<OtherNode> {
        if self.places.is_empty() {
            return Vec::new();
        }
        let nodes = match others(self.root) {
            Ok(nodes) => nodes,
            Err(error) => return self.silent("other nodes", true, &format!("{error:#}")),
        };
        let all = for_each(&nodes, AT_ONCE, |(node, member)| self.rows(node, member));
        let rows = nodes.iter().zip(all).flat_map(|((node, _), rows)| {
            rows.unwrap_or_else(|failure| self.silent(node, true, &failure.to_string()))
        });
        rows.collect()
    }

    fn rows(&self, node: &str, member: &Member) -> Vec<OtherNode> {
        if member.online != 1 {
            return self.silent(node, false, &Advice::DoctorOnceBack.text());
        }
        let Some(address) = member.address() else {
            let why = "the cluster has no address for it in /etc/pve/.members";
            return self.silent(node, true, why);
        };
        let outcome =
            check_snippet_on(self.root, node, address, &FOLDERS, &self.files(), self.limit);
        match outcome.and_then(|outcome| parse_answer(&outcome, self.places.len())) {
            Ok(answer) => {
                let rows = self.places.iter().zip(&answer.files);
                rows.map(|(place, file)| self.row(node, address, place, file, &answer)).collect()
            }
            Err(error) => self.silent(node, true, &format!("{error:#}")),
        }
    }

    /// Returns the rows for a node that could not be queried.
    fn silent(&self, node: &str, online: bool, why: &str) -> Vec<OtherNode> {
        let row = |place: &SnippetPlace| OtherNode {
            node: node.to_owned(),
            online,
            volid: place.volid.clone(),
            snippet: Presence::Unknown,
            program: Presence::Unknown,
            release: None,
            is_writable: false,
            text: why.to_owned(),
        };
        self.places.iter().map(row).collect()
    }

    /// Lists the snippet files to check or write. Those on shared storage are written by this node.
    fn files(&self) -> Vec<SnippetFile> {
        let mut files = Vec::new();
        for place in self.places {
            let writes = self.errand == SnippetRequest::Write && !place.shared;
            files.push(SnippetFile {
                path: place.path.clone(),
                writes,
                mount_point: place.mount_point.clone(),
            });
        }
        files
    }

    fn row(
        &self,
        node: &str,
        address: IpAddr,
        place: &SnippetPlace,
        file: &File,
        answer: &ScriptAnswer,
    ) -> OtherNode {
        let mut texts = Vec::new();
        if answer.program.is_none() {
            let here = program(self.root).unwrap_or_else(|| format!("/usr/sbin/{NAME}"));
            let copy =
                peer_ssh::copy(self.root, node, address, &here, &format!("/usr/sbin/{NAME}"));
            texts.push(format!(
                "{NAME} is not installed there: install its package as on this node, or copy the \
                    program: `{}`",
                copy.display()
            ));
        }
        match file {
            File::Runs => {}
            File::Missing if place.shared => texts.push(format!(
                "there is no {} there: is the storage {} mounted on that node?",
                quoted(&place.path),
                place.storage
            )),
            // Installing the package there installs the snippet too.
            File::Missing if answer.program.is_none() => {}
            File::Missing => texts.push("rbd-preflight attach --update".to_owned()),
            File::Unknown => texts.push(format!("{} there {NOT_RELEASED}", quoted(&place.path))),
            File::Failed(why) => {
                texts.push(format!("{} cannot be put there: {why}", quoted(&place.path)))
            }
        }
        let presence = |there| if there { Presence::Present } else { Presence::Missing };
        OtherNode {
            node: node.to_owned(),
            online: true,
            volid: place.volid.clone(),
            snippet: if *file == File::Unknown {
                Presence::Unknown
            } else {
                presence(*file == File::Runs)
            },
            program: presence(answer.program.is_some()),
            release: answer.release.clone(),
            is_writable: *file == File::Missing && self.errand == SnippetRequest::Ask,
            text: texts.join("; "),
        }
    }
}

fn parse_answer(outcome: &Outcome, files: usize) -> Result<ScriptAnswer> {
    if outcome.status != Status::Exit(0) {
        let last = outcome.stderr_tail.trim().lines().last().unwrap_or("no reason given");
        bail!("ssh: {}: {last}", outcome.status);
    }
    let text = String::from_utf8_lossy(&outcome.stdout);
    // Skip any output of login scripts.
    let mut lines = text.lines().skip_while(|line| line.split(' ').next() != Some("program"));
    let program = lines.next().and_then(|line| line.strip_prefix("program "));
    // `/usr/sbin/rbd-preflight rbd-preflight 0.3.6`
    let release = program.and_then(|program| program.split(' ').nth(2)).map(str::to_owned);
    let program = program.map(str::to_owned);
    let answers = lines.take(files).map(file).collect::<Result<Vec<File>>>()?;
    if answers.len() < files {
        bail!("ssh: its answer was incomplete");
    }
    Ok(ScriptAnswer { program, release, files: answers })
}

/// Parses a line printed by the remote script's `file` function.
fn file(line: &str) -> Result<File> {
    Ok(match line.split_once(' ').unwrap_or((line, "")) {
        ("there", _) => File::Runs,
        ("missing", _) => File::Missing,
        ("foreign", "runs") => File::Unknown,
        ("foreign", _) => File::Failed(format!("the file that has this name there {NOT_RELEASED}")),
        ("failed", why) => File::Failed(why.to_owned()),
        _ => bail!("its answer was not understood: {line}"),
    })
}
