//! Classifies an image's watchers and decides which of them block a start. Every decision about
//! other clients is based on this classification. Pure.

use crate::base::reading::{Failure, Reading};
use crate::diagnose::clients::watch_of_failed_start::left_by_failed_start;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::krbd::Mapping;
use crate::facts::lock_owner::blocklist_of;
use crate::facts::run_id::LockHolder;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::same_client;
use crate::rbd::blocklist::entry_of;
use crate::rbd::lock::Watcher;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatcherKind {
    /// This node's kernel. Its device has users of its own: [`crate::diagnose::kernel::device`].
    Kernel,
    /// Another run of this tool on this node, which hands the lock over.
    OwnRun(LockHolder),
    /// A run of this tool on the named node that rebuilds the object map, and hands the lock over.
    Rebuild(String),
    /// rbd-mirror, which copies the image to another cluster and writes nothing to it.
    MirrorDaemon,
    /// The cluster's manager, which hands the lock over.
    Manager,
    /// A client on the OSD blocklist: Ceph drops its watch within half a minute.
    Dead,
    /// Almost certainly the guest's own QEMU, whose start failed this long ago. It does not block a
    /// start, but without proof it still forbids changes.
    LeftByFailedStart(Duration),
    /// A client that may be harmless, with the reason why that could not be confirmed.
    Unsure(ClientDoubt),
    /// A second user of the disk.
    Other,
}

/// Why it is not known whether a client is harmless.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientDoubt {
    /// The image is mirrored, and rbd-mirror's clients could not be read.
    Mirror(Failure),
    /// The manager has this task for the image, and its clients could not be read.
    Manager(String, Failure),
}

impl WatcherKind {
    fn blocks_start(&self) -> bool {
        !matches!(self, Self::Kernel | Self::LeftByFailedStart(_)) && !self.lets_map()
    }

    /// Whether the image may be mapped while this client has it open.
    fn lets_map(&self) -> bool {
        matches!(self, Self::OwnRun(_) | Self::Rebuild(_) | Self::MirrorDaemon | Self::Manager)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User<'a> {
    pub watcher: &'a Watcher,
    pub who: WatcherKind,
}

/// The clients that have an image open.
#[derive(Debug, Clone)]
pub struct ImageClients<'a>(Result<Vec<User<'a>>, &'a Failure>);

impl<'a> ImageClients<'a> {
    /// The users of a disk's image; `mapped` is where this node's kernel has it.
    pub fn of(
        survey: &'a Survey,
        disk: &'a DiskFacts,
        facts: &'a ImageFacts,
        mapped: &Reading<Vec<Mapping>>,
    ) -> Self {
        let watchers = match &facts.watchers {
            Reading::Known(watchers) => watchers,
            Reading::Unknown(failure) => return Self(Err(failure)),
        };
        let evidence =
            Evidence { survey, disk, facts, mapped: mapped.known().map_or(&[][..], Vec::as_slice) };
        let mut users: Vec<User> =
            watchers.iter().map(|watcher| User { watcher, who: evidence.who(watcher) }).collect();
        evidence.find_own_run(&mut users);
        evidence.doubt(&mut users);
        Self(Ok(users))
    }

    /// All of them.
    ///
    /// # Errors
    /// Why they could not be read.
    pub fn all(&self) -> Result<&[User<'a>], &'a Failure> {
        self.0.as_deref().map_err(|failure| *failure)
    }

    /// Returns the clients that block a start. Empty if the watchers could not be read.
    pub fn in_the_way(&self) -> impl Iterator<Item = &User<'a>> {
        self.0.iter().flatten().filter(|user| user.who.blocks_start())
    }

    /// The watches of one kind of user.
    pub fn which(&self, is: impl Fn(&WatcherKind) -> bool) -> Vec<&'a Watcher> {
        self.0.iter().flatten().filter(|user| is(&user.who)).map(|user| user.watcher).collect()
    }

    /// Returns the watchers that do not prevent mapping the image.
    pub fn let_map(&self) -> Vec<Watcher> {
        self.which(WatcherKind::lets_map).into_iter().cloned().collect()
    }
}

struct Evidence<'a, 'b> {
    survey: &'a Survey,
    disk: &'a DiskFacts,
    facts: &'a ImageFacts,
    mapped: &'b [Mapping],
}

impl Evidence<'_, '_> {
    /// Classifies a watcher by its address.
    fn who(&self, watcher: &Watcher) -> WatcherKind {
        let records = self.facts.records();
        if let Some(rebuild) =
            records.and_then(|records| records.rebuild_by(&self.facts.id, watcher))
        {
            return WatcherKind::Rebuild(rebuild.node.clone());
        }
        // A kernel client has one address for all its mappings.
        if self.mapped.iter().any(|mapping| mapping.client_address == watcher.address) {
            return WatcherKind::Kernel;
        }
        if self.is_mirror_daemon(watcher) {
            return WatcherKind::MirrorDaemon;
        }
        if self.is_manager(watcher) {
            return WatcherKind::Manager;
        }
        let blocklist = blocklist_of(self.survey, self.disk);
        if blocklist.is_some_and(|list| entry_of(&watcher.address, list).is_some()) {
            return WatcherKind::Dead;
        }
        match left_by_failed_start(self.survey, self.disk, watcher) {
            Some(age) => WatcherKind::LeftByFailedStart(age),
            None => WatcherKind::Other,
        }
    }

    fn is_mirror_daemon(&self, watcher: &Watcher) -> bool {
        let Some(Reading::Known(daemons)) = &self.disk.mirror_daemons else { return false };
        // A lock's owner always counts as a writer.
        if self.facts.is_locked_by(watcher) {
            return false;
        }
        // rbd-mirror's watches on the pool and on the image have different cookies.
        daemons
            .iter()
            .any(|daemon| daemon.client == watcher.client && daemon.address == watcher.address)
    }

    fn is_manager(&self, watcher: &Watcher) -> bool {
        let Some(manager) = &self.disk.manager else { return false };
        let Some(clients) = manager.clients.known() else { return false };
        clients.iter().any(|client| same_client(client, &watcher.address))
    }

    /// Identifies the client of another run of this tool on this node: the one named in the image
    /// metadata, or else the only unexplained local client.
    fn find_own_run(&self, users: &mut [User]) {
        let Some(run) = &self.disk.own_run else { return };
        if users.iter().any(|user| user.who == WatcherKind::Rebuild(self.survey.node.name.clone()))
        {
            return;
        }
        let mut unexplained_here = users.iter_mut().filter(|user| {
            user.who == WatcherKind::Other && self.survey.node.has_own_client(&user.watcher.address)
        });
        if let Some(user) = unexplained_here.next()
            && unexplained_here.next().is_none()
        {
            user.who = WatcherKind::OwnRun(*run);
        }
    }

    /// Marks unexplained clients that may be rbd-mirror or the manager.
    fn doubt(&self, users: &mut [User]) {
        let mut unexplained: Vec<&mut User> = users
            .iter_mut()
            .filter(|user| matches!(user.who, WatcherKind::Other | WatcherKind::Dead))
            .collect();
        // The manager opens images with a single client.
        let manager_doubt = if unexplained.len() == 1 { self.manager_doubt() } else { None };
        let mirror_failure = self.disk.mirror_daemons.as_ref().and_then(Reading::failure);
        for user in &mut unexplained {
            let doubt = match mirror_failure {
                Some(failure) if !self.facts.is_locked_by(user.watcher) => {
                    Some(ClientDoubt::Mirror(failure.clone()))
                }
                _ => manager_doubt.clone(),
            };
            if let Some(doubt) = doubt {
                user.who = WatcherKind::Unsure(doubt);
            }
        }
    }

    /// Returns a doubt if the manager has a task for the image, and its clients could not be read.
    fn manager_doubt(&self) -> Option<ClientDoubt> {
        let manager = self.disk.manager.as_ref()?;
        let failure = manager.clients.failure()?;
        let task = manager.task.known()?.as_ref()?;
        Some(ClientDoubt::Manager(task.clone(), failure.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::watcher_location::WatcherLocation;
    use crate::samples::sample_survey;
    use serde_json::{Value, json};

    const HERE: &str = "10.0.0.11:0/77";
    const AWAY: &str = "10.0.0.12:0/78";
    const BEHIND_NAT: &str = "10.0.0.99:0/80";

    /// What the clients of scsi0 are, by their addresses, while a run of this node works on it.
    fn who(addresses: &[&str], records: Value) -> Vec<WatcherKind> {
        let mut survey = json!(sample_survey());
        let client = |address: &&str| json!({ "address": address, "client": 9, "cookie": 8 });
        let watchers: Vec<Value> = addresses.iter().map(client).collect();
        survey["disks"][0]["reading"]["found"]["watchers"] = json!({ "known": watchers });
        survey["disks"][0]["reading"]["found"]["marks"] = json!({ "known": records });
        survey["disks"][0]["own_run"] = json!({ "pid": 4711, "vmid": 516 });
        survey["node"]["whereabouts"] = json!({ HERE: "this node", "10.0.0.11:0/79": "this node",
            BEHIND_NAT: WatcherLocation::BehindNat });
        let survey: Survey = serde_json::from_value(survey).unwrap();
        let disk = &survey.disks[0];
        let users =
            ImageClients::of(&survey, disk, disk.facts().unwrap(), &Reading::Known(Vec::new()));
        users.all().unwrap().iter().map(|user| user.who.clone()).collect()
    }

    fn rebuild(image: &str, address: &str) -> Value {
        json!({ "rebuild": { "image": image, "node": "pve2", "client": 9, "address": address } })
    }

    #[test]
    fn a_run_of_this_node_explains_the_only_client_here_and_none_elsewhere() {
        let run = WatcherKind::OwnRun(LockHolder { pid: 4711, vmid: Some(516) });
        assert_eq!(who(&[HERE], json!({})), std::slice::from_ref(&run));
        assert_eq!(who(&[AWAY], json!({})), [WatcherKind::Other]);
        assert_eq!(who(&[BEHIND_NAT], json!({})), [WatcherKind::Other]);
        assert_eq!(who(&[AWAY, HERE], json!({})), [WatcherKind::Other, run]);
        assert_eq!(
            who(&[HERE, "10.0.0.11:0/79"], json!({})),
            [WatcherKind::Other, WatcherKind::Other]
        );
    }

    #[test]
    fn a_record_explains_the_client_that_it_names_on_whichever_node() {
        let id = sample_survey().disks[0].facts().unwrap().id.clone();
        let (there, here) =
            (WatcherKind::Rebuild("pve2".into()), WatcherKind::Rebuild("pve1".into()));
        assert_eq!(who(&[AWAY], rebuild(&id, AWAY)), [there]);
        assert_eq!(who(&[AWAY], rebuild("another", AWAY)), [WatcherKind::Other]);
        assert_eq!(who(&[AWAY], rebuild(&id, "10.0.0.12:0/79")), [WatcherKind::Other]);
        // The image metadata names this node's run, so the other client is unrelated.
        let mut own = rebuild(&id, HERE);
        own["rebuild"]["node"] = json!("pve1");
        assert_eq!(who(&[HERE, "10.0.0.11:0/79"], own), [here, WatcherKind::Other]);
    }
}
