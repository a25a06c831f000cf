//! Finds guests that may hold a key although Ceph does not hear from them. Does no I/O.
//!
//! A client that is cut off or stopped loses its watches after 30 s (`osd_client_watch_timeout`)
//! and its session after five minutes (`mon_session_timeout`). It resumes writing as soon as it is
//! back, unless it has been blocklisted by then.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::lock_owner::{LockOwnerLiveness, lock_owner_liveness, owner_without_watch};
use crate::facts::survey::{DiskFacts, Survey};
use crate::tools::keys::facts::nodes::{NodeUse, UnreachableNode};
use serde::Serialize;
use std::collections::BTreeMap;

/// A disk that may be open without Ceph seeing it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilentDisk {
    pub guest: u32,
    /// Its storage; `None` if the guest's disks are not known.
    pub storage: Option<String>,
    /// The number of the client that holds the image's lock. It is not silent if it has a session.
    pub client: Option<u64>,
    pub cause: SilentCause,
}

/// Why a disk may be open unseen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SilentCause {
    /// A cause specific to the disk, as a sentence, and the condition that resolves it.
    Disk {
        why: String,
        until: String,
    },
    Node {
        node: String,
        silence: UnreachableNode,
    },
}

impl SilentDisk {
    /// Whether the cause is that this node did not answer.
    pub fn is_on(&self, silent_node: &str) -> bool {
        matches!(&self.cause, SilentCause::Node { node, .. } if node == silent_node)
    }
}

/// A reason why a key may still be in use, for text and JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KeyDoubt {
    /// The guests that may have it; none where it is about something else.
    pub guests: Vec<u32>,
    pub why: String,
    /// The condition that resolves the doubt, as a clause to follow "when".
    pub until: String,
}

/// The guest's disks that may be open unseen. `node`: what the guest's node says.
pub fn silent_disks(survey: &Survey, node: &Result<NodeUse, UnreachableNode>) -> Vec<SilentDisk> {
    let silent = |disk: &DiskFacts| {
        let (client, cause) = match disk.reading.as_ref()? {
            ImageReading::ImageMissing
            | ImageReading::InTrash(_)
            | ImageReading::PoolMissing
            | ImageReading::NamespaceMissing
            | ImageReading::PoolErasureCoded => return None,
            ImageReading::Found(image) => by_image(survey, disk, image, node)?,
            ImageReading::NameLost(_) => (None, unread(survey, disk, None)),
            ImageReading::ParentMissing(failure) | ImageReading::Unknown(failure) => {
                (None, unread(survey, disk, Some(failure)))
            }
        };
        let storage = Some(disk.disk.storage.clone());
        Some(SilentDisk { guest: survey.guest.vmid, storage, client, cause })
    };
    // A template never runs.
    survey.disks.iter().filter(|_| !survey.guest.template).filter_map(silent).collect()
}

/// The owner of the lock, and why the disk may be open unseen; `None` if it cannot be.
fn by_image(
    survey: &Survey,
    disk: &DiskFacts,
    image: &ImageFacts,
    node: &Result<NodeUse, UnreachableNode>,
) -> Option<(Option<u64>, SilentCause)> {
    let vmid = survey.guest.vmid;
    let name = &survey.guest.node;
    let key = &disk.disk.key;
    let failure = image.lock.failure().or_else(|| image.watchers.failure());
    if failure.is_some() {
        return Some((None, unread(survey, disk, failure)));
    }
    let silent = |why: String| SilentCause::Disk { why, until: HEARD.to_owned() };
    if let Some(owner) = owner_without_watch(disk)
        && lock_owner_liveness(survey, disk) != Some(LockOwnerLiveness::Fenced)
    {
        let number = owner.client.strip_prefix("client.").and_then(|number| number.parse().ok());
        let who = format!("{} at {}", owner.client, owner.address);
        let why = format!(
            "{key} of guest {vmid} is locked by {who}, which is silent and may still be \
                writing"
        );
        return Some((number, silent(why)));
    }
    // The sessions show whose watchers these are.
    if image.watchers.known().is_some_and(|watchers| !watchers.is_empty()) {
        return None;
    }
    let found = match node {
        Ok(found) => found,
        Err(silence) => {
            return Some((
                None,
                SilentCause::Node { node: name.clone(), silence: silence.clone() },
            ));
        }
    };
    if !disk.usage().is_open_for_writing() {
        return None;
    }
    let why = match found.guests.get(&vmid) {
        Some(Reading::Known(false)) => return None,
        Some(Reading::Known(true)) => {
            format!("guest {vmid} runs on {name}, and no client has {key} open")
        }
        Some(Reading::Unknown(failure)) => format!("guest {vmid} may run on {name}: {failure}"),
        None => format!("guest {vmid} may run: it has just left {name}"),
    };
    Some((None, silent(why)))
}

const HEARD: &str = "Ceph hears from the guest, or it was stopped and started";

fn unread(survey: &Survey, disk: &DiskFacts, failure: Option<&Failure>) -> SilentCause {
    let why = failure.map_or_default(|failure| format!(": {failure}"));
    let vmid = survey.guest.vmid;
    SilentCause::Disk {
        why: format!("{} of guest {vmid} could not be read{why}", disk.disk.key),
        until: format!("what `rbd-preflight check {vmid}` shows is fixed"),
    }
}

/// Converts silent disks to doubts. All guests of an unresponsive node share one doubt.
pub fn doubts<'a>(disks: impl Iterator<Item = &'a SilentDisk>) -> Vec<KeyDoubt> {
    let mut all = Vec::new();
    let mut nodes = BTreeMap::<&str, (&UnreachableNode, Vec<u32>)>::new();
    for SilentDisk { guest, cause, .. } in disks {
        match cause {
            SilentCause::Disk { why, until } => {
                all.push(KeyDoubt { guests: vec![*guest], why: why.clone(), until: until.clone() });
            }
            SilentCause::Node { node, silence } => {
                let (_, guests) = nodes.entry(node).or_insert((silence, Vec::new()));
                if !guests.contains(guest) {
                    guests.push(*guest);
                }
            }
        }
    }
    all.extend(nodes.into_iter().map(|(node, (UnreachableNode { why, until }, guests))| {
        let numbers = guests.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let noun = if guests.len() == 1 { "guest" } else { "guests" };
        let why = format!("{noun} {numbers} may run on {node}, {why}");
        KeyDoubt { guests, why, until: until.clone() }
    }));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// VM 516 of pve1, which is this node; nobody has its disks open.
    fn healthy() -> Value {
        serde_json::from_str(include_str!("../../../../tests/golden/base.json")).unwrap()
    }

    /// What the guest's node says: whether the guest runs.
    fn node(runs: bool) -> Result<NodeUse, UnreachableNode> {
        Ok(NodeUse { guests: [(516, Reading::Known(runs))].into(), mapped: Vec::new() })
    }

    fn offline() -> Result<NodeUse, UnreachableNode> {
        Err(UnreachableNode { why: "which is offline".into(), until: "it is back".into() })
    }

    fn silent(value: &Value, node: &Result<NodeUse, UnreachableNode>) -> Vec<SilentDisk> {
        silent_disks(&serde_json::from_value(value.clone()).unwrap(), node)
    }

    fn why(value: &Value, node: &Result<NodeUse, UnreachableNode>) -> Vec<String> {
        doubts(silent(value, node).iter()).into_iter().map(|doubt| doubt.why).collect()
    }

    /// Changes one value, found by its JSON pointer.
    fn set(value: &mut Value, pointer: &str, to: Value) {
        *value.pointer_mut(pointer).unwrap() = to;
    }

    fn lock(value: &mut Value) {
        let (client, address) = ("client.4140", "10.0.0.12:0/9");
        let owner = json!({ "client": client, "cookie": "auto 7", "address": address });
        let lock = json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
        set(value, "/disks/0/reading/found/lock", lock);
    }

    #[test]
    fn the_owner_of_a_lock_without_a_watch_may_write_again_unless_it_is_fenced() {
        let mut value = healthy();
        assert_eq!(silent(&value, &node(false)), []);
        lock(&mut value);
        let found = silent(&value, &node(false));
        let said = "scsi0 of guest 516 is locked by client.4140 at 10.0.0.12:0/9, which is silent";
        assert!(why(&value, &node(false))[0].starts_with(said), "{found:?}");
        assert_eq!((found.len(), found[0].client), (1, Some(4140)));

        let mut fenced = value.clone();
        let entry = json!({ "address": "10.0.0.12:0/9", "until": "later", "range": false });
        set(&mut fenced, "/clusters/0/known/blocklist", json!({ "known": [entry] }));
        assert_eq!(silent(&fenced, &node(false)), []);
        let failure = json!({ "unknown": { "what": "ask", "message": "no" } });
        set(&mut fenced, "/clusters/0/known/blocklist", failure);
        assert_eq!(silent(&fenced, &node(false)).len(), 1, "whether it is fenced is not known");

        let watcher = json!({ "address": "10.0.0.12:0/9", "client": 4140, "cookie": 7 });
        set(&mut value, "/disks/0/reading/found/watchers", json!({ "known": [watcher] }));
        assert_eq!(silent(&value, &offline()).len(), 1, "scsi1, on a node that is offline");
        assert_eq!(silent(&value, &node(false)), []);
    }

    #[test]
    fn only_its_node_knows_that_a_guest_runs_which_has_never_written() {
        let value = healthy();
        assert_eq!(why(&value, &node(false)), [""; 0]);
        let runs = why(&value, &node(true));
        assert_eq!(runs[0], "guest 516 runs on pve1, and no client has scsi0 open");
        assert_eq!(why(&value, &offline()), ["guest 516 may run on pve1, which is offline"]);
        let mut unclear = node(true);
        let failure = Failure::new("read its number", "no answer");
        unclear.as_mut().unwrap().guests.insert(516, Reading::Unknown(failure));
        assert!(why(&value, &unclear)[0].starts_with("guest 516 may run on pve1: "));
        assert!(why(&value, &Ok(NodeUse::default()))[0].contains("it has just left pve1"));
        let mut template = value;
        set(&mut template, "/guest/template", json!(true));
        assert_eq!(why(&template, &offline()), [""; 0]);
    }

    #[test]
    fn what_could_not_be_read_is_not_closed() {
        let unknown = json!({ "unknown": { "what": "ask", "message": "no answer" } });
        for place in ["", "/found/lock", "/found/watchers"] {
            let mut value = healthy();
            set(&mut value, &format!("/disks/0/reading{place}"), unknown.clone());
            let said = why(&value, &node(false));
            let expected = "scsi0 of guest 516 could not be read: ";
            assert!(said[0].starts_with(expected), "{place}: {said:?}");
        }
        let mut gone = healthy();
        set(&mut gone, "/disks/0/reading", json!("image_missing"));
        assert_eq!(why(&gone, &node(false)), [""; 0]);
    }

    #[test]
    fn guests_of_one_silent_node_are_one_doubt() {
        let mut disks = silent(&healthy(), &offline());
        disks.extend(disks.clone().into_iter().map(|disk| SilentDisk { guest: 517, ..disk }));
        let all = doubts(disks.iter());
        assert_eq!(all[0].why, "guests 516, 517 may run on pve1, which is offline");
        assert_eq!((all.len(), all[0].guests.as_slice()), (1, &[516, 517][..]));
    }
}
