//! Asks each node of the cluster about its running guests and kernel mappings. Ceph does not see a
//! guest whose node has been cut off for a few minutes, and a guest that has never written holds no
//! lock either, so only its node knows that it is running.

use crate::base::reading::{Failure, Reading, error_text};
use crate::facts::krbd::KernelFacts;
use crate::facts::krbd::client::ClientIdentity;
use crate::read::krbd;
use crate::read::pve::members::Members;
use crate::read::pve::node::{guests_of_node, node_name, nodes, running};
use crate::read::pve::peer_ssh;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::process;
use crate::sys::root::Root;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long another node may take to answer.
const PEER: Duration = Duration::from_secs(20);

/// The guests and mappings of a node that may hold a key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeUse {
    /// Whether each of its guests runs, paused ones too.
    pub guests: BTreeMap<u32, Reading<bool>>,
    /// The images that its kernel has mapped, for any program.
    pub mapped: Vec<Mapped>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapped {
    pub fsid: String,
    pub client: u64,
    /// The user that it was mapped as, without `client.`; `None` where that is not known.
    pub user: Option<String>,
    /// `rbd/vm-516-disk-0`.
    pub image: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreachableNode {
    /// A clause to follow the node's name: `which is offline`.
    pub why: String,
    /// The condition that resolves it.
    pub until: String,
}

/// The answer of each node, by its name.
pub type Answers = BTreeMap<String, Result<NodeUse, UnreachableNode>>;

impl NodeUse {
    /// Reads the guests and mappings of this node.
    pub fn read(root: &Root, kernel: &KernelFacts) -> Result<Self, Failure> {
        let mappings = kernel.mappings.get().map_err(Failure::clone)?;
        let mapped = mappings.iter().map(|mapping| Mapped {
            fsid: mapping.fsid.clone(),
            client: mapping.client,
            user: ClientIdentity::of_mapping(mapping).user().map(str::to_owned),
            image: mapping.spec().to_string(),
        });
        let guests = guests_of_node(root, &node_name(root)?)?;
        let guests = guests.iter().map(|guest| (guest.vmid, running(root, guest.kind, guest.vmid)));
        Ok(Self { guests: guests.collect(), mapped: mapped.collect() })
    }
}

/// Asks all nodes in parallel. Ignores the leftover directory of a removed node if it has no
/// guests.
pub fn ask_nodes(root: &Root) -> Result<Answers> {
    let this = node_name(root)?;
    let members = Members::read(root)?.unwrap_or_default();
    let mut names = nodes(root)?;
    names.retain(|node| {
        let has_guests = || guests_of_node(root, node).map_or(true, |guests| !guests.is_empty());
        *node == this || members.nodes.contains_key(node) || has_guests()
    });
    let answers = for_each(&names, AT_ONCE, |node| ask(root, &this, &members, node));
    let panicked = |failure: Failure| Err(unasked(&failure.to_string()));
    let answers = answers.into_iter().map(|answer| answer.unwrap_or_else(panicked));
    Ok(names.iter().cloned().zip(answers).collect())
}

/// Describes a node that is not offline but could not be asked.
pub fn unasked(why: &str) -> UnreachableNode {
    let until = "it answers over ssh and has this release of rbd-preflight".to_owned();
    UnreachableNode { why: format!("which could not be asked ({why})"), until }
}

fn ask(root: &Root, this: &str, members: &Members, node: &str) -> Result<NodeUse, UnreachableNode> {
    /// The part of `keys --here` that matters.
    #[derive(Deserialize)]
    struct KeysAnswer {
        in_use: Reading<NodeUse>,
    }
    let failed = |failure: Failure| unasked(&failure.to_string());
    if node == this {
        return NodeUse::read(root, &krbd::gather(root)).map_err(failed);
    }
    let Some(member) = members.nodes.get(node).filter(|member| member.online == 1) else {
        return Err(UnreachableNode {
            why: "which is offline".to_owned(),
            until: "it is back".to_owned(),
        });
    };
    let address = member.address().ok_or_else(|| unasked("its address is not known"))?;
    let command =
        peer_ssh::command(root, node, address, &["rbd-preflight", "keys", "--here"], PEER);
    match process::ask(&command).and_then(|outcome| outcome.json::<KeysAnswer>()) {
        Ok(KeysAnswer { in_use: Reading::Known(found) }) => Ok(found),
        Ok(KeysAnswer { in_use: Reading::Unknown(failure) }) => Err(failed(failure)),
        Err(error) => Err(unasked(error_text(&error).lines().next_back().unwrap_or_default())),
    }
}
