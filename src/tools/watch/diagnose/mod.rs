//! The state machine of `watch`: what to report while guests run, and when. Pure, so that any
//! sequence of events can be replayed in a test.
//!
//! `tools/watch/command.rs` polls and listens. [`Watch`] turns its observations into events to
//! report. This module changes nothing, and must not refer to code that does.

pub mod mail;
mod memory;
mod resume;
pub mod trouble;
mod troubles;

use crate::base::reading::{Failure, Reading};
use crate::facts::krbd::messages::KernelLine;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::qemu::QemuFacts;
use crate::rbd::findings::Code;
use crate::rbd::spec::Spec;
use crate::tools::watch::diagnose::mail::Mails;
use crate::tools::watch::diagnose::memory::{KilledClients, Memory};
use crate::tools::watch::diagnose::trouble::{Trouble, TroubleEvent, TroubleKey};
use crate::tools::watch::facts::{ClusterLook, NodeLook, RunningDisk};
use crate::tools::watch::persistent_connection::WatchersQuestion;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most suspect images queried per poll, such as after a guest start or a lost watch.
const MAX_SUSPECTS_PER_POLL: usize = 32;
/// The number of other images queried per poll, round robin.
const ROUND_ROBIN_PER_POLL: usize = 1;
/// The poll interval while something is undecided.
const RECHECK_DELAY: Duration = Duration::from_secs(2);
/// The poll interval for a missing watch. krbd retries every ten seconds (`RBD_RETRY_DELAY`).
const LOST_WATCH_POLL_INTERVAL: Duration = Duration::from_secs(11);

/// The known state and the problems already reported. Every `now` is a monotonic time
/// ([`crate::sys::time::since_boot`]).
#[derive(Debug, Default)]
pub struct Watch {
    memory: Memory,
    told: BTreeMap<TroubleKey, Trouble>,
    /// The paused guests in `told` whose event waits for the next poll, which may find the cause.
    held_back: BTreeSet<u32>,
    /// Problems that have ended since the mail state was last updated, even if they have recurred.
    ended: Vec<TroubleKey>,
    /// What was mailed of it.
    pub mails: Mails,
    resumes: resume::Tries,
}

/// The state that is saved as JSON between runs of the watcher. Later releases must be able to read
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptWatch {
    /// The node's boot that this state belongs to.
    boot: String,
    dead: KilledClients,
    mails: Mails,
}

impl Watch {
    /// Processes a poll of this node's files and kernel.
    pub fn node(&mut self, now: Duration, look: NodeLook) -> Vec<TroubleEvent> {
        self.memory.take_node(look);
        self.tell(now)
    }

    /// Processes new lines from the kernel log.
    pub fn lines(&mut self, now: Duration, lines: &[KernelLine]) -> Vec<TroubleEvent> {
        for line in lines {
            self.memory.take_line(now, line);
        }
        self.tell(now)
    }

    /// Records whether the kernel log is readable.
    pub fn kernel_log(&mut self, now: Duration, failure: Option<Failure>) -> Vec<TroubleEvent> {
        self.memory.log = failure;
        self.tell(now)
    }

    pub fn clusters(&mut self, now: Duration, looks: Vec<ClusterLook>) -> Vec<TroubleEvent> {
        for look in looks {
            self.memory.take_cluster(now, look);
        }
        self.tell(now)
    }

    pub fn qemus(
        &mut self,
        now: Duration,
        answers: BTreeMap<u32, Reading<QemuFacts>>,
    ) -> Vec<TroubleEvent> {
        let is_anew = |(vmid, answer): (&u32, &Reading<QemuFacts>)| {
            let before = self.memory.paused.get(vmid)?;
            answer.known()?.is_paused_anew(before).then_some(*vmid)
        };
        let anew: Vec<u32> = answers.iter().filter_map(is_anew).collect();
        let mut events = Vec::new();
        for vmid in std::mem::take(&mut self.held_back) {
            events.extend(start_of_pause(&self.told, vmid));
        }
        if !anew.is_empty() {
            // Report every pause, even if the guest resumed and paused again between two polls.
            self.memory.paused.retain(|vmid, _| !anew.contains(vmid));
            events.extend(self.tell(now));
            self.ended.extend(anew.into_iter().map(TroubleKey::paused));
        }
        let of_earlier_run: BTreeSet<u32> = self.memory.paused_before.keys().copied().collect();
        self.memory.take_qemus(now, answers);
        for event in self.tell(now) {
            let is_new_pause = event.trouble.code == Code::GuestPaused
                && !event.over
                && event.trouble.guests.is_disjoint(&of_earlier_run);
            match event.trouble.guests.first() {
                Some(vmid) if is_new_pause && self.is_worth_a_recheck(*vmid) => {
                    self.held_back.insert(*vmid);
                }
                _ => events.push(event),
            }
        }
        events
    }

    /// Whether a quick poll may find why a guest is paused. Its client may have been fenced just
    /// after the blocklist was read. No poll is quick while a cluster does not answer.
    fn is_worth_a_recheck(&self, vmid: u32) -> bool {
        !self.memory.causes.contains_key(&vmid)
            && self.memory.clusters.values().all(|cluster| cluster.failures == 0)
    }

    /// Returns the events that were held back, if their pause has a cause now, or is over.
    fn release_pauses(&mut self, wrong: &BTreeMap<TroubleKey, Trouble>) -> Vec<TroubleEvent> {
        let mut events = Vec::new();
        for vmid in std::mem::take(&mut self.held_back) {
            if !self.memory.paused.contains_key(&vmid) {
                events.extend(start_of_pause(&self.told, vmid));
            } else if self.memory.causes.contains_key(&vmid) {
                events.extend(start_of_pause(wrong, vmid));
            } else {
                self.held_back.insert(vmid);
            }
        }
        events
    }

    /// Returns the paused guests to resume now, because no known problem affects their disks.
    pub fn resumes(&mut self, now: Duration) -> Vec<u32> {
        let answers = |disk: &RunningDisk| {
            let cluster = self.memory.clusters.get(&disk.cluster);
            cluster.is_some_and(|cluster| cluster.failure.is_none())
                && !self.told.contains_key(&TroubleKey::disk(Code::DiskDead, disk))
        };
        let ready =
            |vmid: &&u32| self.memory.disks.iter().all(|disk| disk.vmid != **vmid || answers(disk));
        let ready: Vec<u32> = self.memory.paused.keys().filter(ready).copied().collect();
        ready.into_iter().filter(|vmid| self.resumes.begin(now, *vmid)).collect()
    }

    /// The librbd disks that have lost the watch that they had, or that a fenced client has locked.
    /// That client may have been another program's.
    pub fn unwatched_disks(&self) -> impl Iterator<Item = &RunningDisk> {
        self.memory.disks.iter().filter(|disk| {
            let image = self.memory.image(disk).filter(|_| disk.access == RbdDriver::Librbd);
            image.is_some_and(|it| {
                it.fenced_owner.is_some() || it.watched_by.is_some() && it.missing_since.is_some()
            })
        })
    }

    /// The guests whose QEMUs have this image open through librbd.
    pub fn librbd_users(&self, cluster: &str, image: &Spec) -> Vec<u32> {
        let disks = self.memory.disks.iter().filter(|disk| disk.access == RbdDriver::Librbd);
        let disks = disks.filter(|disk| disk.cluster == cluster && disk.image == *image);
        disks.map(|disk| disk.vmid).collect()
    }

    /// The guests with disks that are watched.
    pub fn guests(&self) -> Vec<u32> {
        let guests: BTreeSet<u32> = self.memory.disks.iter().map(|disk| disk.vmid).collect();
        guests.into_iter().collect()
    }

    /// Returns the state to save for the next run. `boot` identifies the node's current boot.
    pub fn keep(&self, boot: &str) -> KeptWatch {
        KeptWatch { boot: boot.to_owned(), dead: self.memory.dead(), mails: self.mails.clone() }
    }

    /// Restores the state of an earlier run. Its clients are dropped if the node has rebooted
    /// since.
    pub fn recall(&mut self, kept: KeptWatch, boot: &str) {
        self.mails = kept.mails.recalled();
        if kept.boot == boot {
            self.memory.recall(kept.dead);
        }
    }

    /// Updates the mail state with the current problems. `now` is a Unix time.
    pub fn note_for_mail(&mut self, now: u64) {
        self.mails.take_ended(now, &std::mem::take(&mut self.ended));
        self.mails.take(now, &self.told, self.memory.is_whole());
    }

    /// Returns the reported problems that are still open.
    pub fn standing(&self) -> impl Iterator<Item = &Trouble> {
        self.told.values()
    }

    /// How many disks of running guests are watched.
    pub fn disks(&self) -> usize {
        self.memory.disks.len()
    }

    /// The images of a cluster whose watchers are wanted at the next look.
    pub fn asks(&self, cluster: &str) -> Vec<WatchersQuestion> {
        let mut images = BTreeMap::new();
        for disk in self.memory.disks.iter().filter(|disk| disk.cluster == cluster && disk.writes) {
            let tried = self.memory.image(disk).and_then(|image| image.tried);
            let id = self.memory.mapping_of(disk).and_then(|mapping| mapping.image_id.clone());
            if self.held_back.contains(&disk.vmid) {
                // It has only this poll, so it goes first, like an image that was never queried.
                images.insert(&disk.image, (false, None, id));
            } else {
                images.insert(&disk.image, (!self.is_suspect(disk), tried, id));
            }
        }
        let mut images: Vec<_> = images.into_iter().collect();
        images.sort_by_key(|(_, (calm, tried, _))| (*calm, *tried));
        let suspects =
            images.iter().filter(|(_, (calm, ..))| !calm).count().min(MAX_SUSPECTS_PER_POLL);
        let wanted = images.into_iter().take(suspects + ROUND_ROBIN_PER_POLL);
        wanted.map(|(image, (_, _, id))| WatchersQuestion { image: image.clone(), id }).collect()
    }

    /// Returns the delay until the next poll, if it should come sooner than usual.
    pub fn hurry(&self) -> Option<Duration> {
        if !self.held_back.is_empty() {
            return Some(RECHECK_DELAY);
        }
        let answers = |disk: &&RunningDisk| {
            let cluster = self.memory.clusters.get(&disk.cluster);
            disk.writes && cluster.is_some_and(|cluster| cluster.failures == 0)
        };
        let disks = || self.memory.disks.iter().filter(answers);
        let silent = self.memory.clusters.values().any(|cluster| cluster.failures == 1);
        let unasked = disks().any(|disk| {
            let tried = self.memory.image(disk).and_then(|image| image.tried);
            tried.is_none_or(|tried| self.is_doubted_since(disk, tried))
        });
        let missing = disks().any(|disk| {
            let image = self.memory.image(disk);
            image.is_some_and(|image| image.missing_since.is_some())
                && troubles::may_be_lost(&self.memory, disk)
                && !self.told.contains_key(&TroubleKey::disk(Code::WatchLost, disk))
        });
        // The kernel logs the error before QEMU pauses the guest.
        let errors = self.memory.devices.values().filter_map(|device| device.error.as_ref());
        let failed = errors.into_iter().any(|error| Some(error.first) > self.memory.qemus_asked);
        let may_be_fenced = disks().any(|disk| {
            self.memory.image(disk).is_some_and(|image| image.fenced_owner.is_some())
                && !self.told.contains_key(&TroubleKey::disk(Code::DiskDead, disk))
        });
        match (silent || unasked || failed || may_be_fenced, missing) {
            (true, _) => Some(RECHECK_DELAY),
            (false, true) => Some(LOST_WATCH_POLL_INTERVAL),
            (false, false) => None,
        }
    }

    /// Whether this disk's image should be queried now, ahead of its turn.
    fn is_suspect(&self, disk: &RunningDisk) -> bool {
        let Some(image) = self.memory.image(disk) else { return true };
        let is_fenced = |address: &String| self.memory.fenced.contains_key(address);
        image.watched_by.as_ref().is_some_and(is_fenced)
            || image.missing_since.is_some()
            || image.asked.is_none_or(|answered| self.is_doubted_since(disk, answered))
    }

    /// Whether, since `then`, the kernel has reported a lost watch, or a client that may be QEMU
    /// was blocklisted.
    fn is_doubted_since(&self, disk: &RunningDisk, then: Duration) -> bool {
        let lost = self.memory.device_of(disk).and_then(|device| device.watch_lost);
        let cluster = self.memory.clusters.get(&disk.cluster);
        let listed = cluster.and_then(|cluster| cluster.listed_anew);
        let listed = listed.filter(|_| disk.access == RbdDriver::Librbd);
        lost.is_some_and(|at| at >= then) || listed.is_some_and(|at| at > then)
    }

    /// Compares the current problems with those already reported, and returns the changes.
    fn tell(&mut self, now: Duration) -> Vec<TroubleEvent> {
        let wrong = troubles::now(&self.memory, now);
        self.memory.take_causes(now, troubles::causes(&self.memory, now, &wrong));
        let mut events = self.release_pauses(&wrong);
        let begun = wrong.iter().filter(|(key, _)| !self.told.contains_key(key));
        let ended = self.told.iter().filter(|(key, _)| !wrong.contains_key(key));
        events.extend(
            ended.map(|(_, trouble)| TroubleEvent { over: true, trouble: trouble.clone() }),
        );
        events.extend(
            begun.map(|(_, trouble)| TroubleEvent { over: false, trouble: trouble.clone() }),
        );
        self.told = wrong;
        trouble::joined(events)
    }
}

fn start_of_pause(troubles: &BTreeMap<TroubleKey, Trouble>, vmid: u32) -> Option<TroubleEvent> {
    let trouble = troubles.get(&TroubleKey::paused(vmid))?.clone();
    Some(TroubleEvent { over: false, trouble })
}
