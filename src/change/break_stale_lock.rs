//! Breaks a stale exclusive lock by acquiring it through librbd, which blocklists the dead owner
//! first. Maps, feature changes and rebuilds also take over locks; see
//! [`crate::diagnose::clients::lock_takeover`].
//!
//! `rbd lock rm` is never used, because it does not check whether the owner is alive. Neither does
//! `rbd_lock_break`, so that is used only for an owner that is proven dead but still listed as a
//! watcher ([`crate::facts::previous_boot_clients`]).

use crate::base::reading::{Errno, Failure, is_not_permitted};
use crate::facts::ceph::image::LostClient;
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::rbd::action::{Action, Change};
use crate::rbd::features::Features;
use crate::rbd::lock::{Lock, Locker, Watcher};
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::Image;
use crate::read::ceph::image::{read_lock, read_watchers};
use crate::read::ceph::session::open_own;
use libc::{EBUSY, EINVAL, ETIMEDOUT};
use serde::{Deserialize, Serialize};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// Why a lock was not broken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NotBroken {
    /// Refused: the lock is no longer as it was when it was judged. It may be free already.
    Changed(Lock),
    /// Refused: somebody watches the image.
    Watched(Vec<Watcher>),
    /// Refused: the lock is of `rbd lock add` or another program's (its tag, its owners); only an
    /// administrator knows whose.
    External(Lock),
    /// Refused: the image has no exclusive-lock, so librbd has no lock to take over.
    NoExclusiveLock,
    /// Ceph: 16, locked by other means than exclusive-lock.
    HeldExternally(Failure),
    /// Ceph: 13 or 1, the user may not blocklist the dead owner; its mon caps need `profile rbd`.
    MayNotBlocklist(Failure),
    /// Ceph: 22, `rbd_blocklist_expire_seconds` is set and the monitors refuse how librbd sends it
    /// (tracker 54613).
    BlocklistExpiry(Failure),
    /// Anything else that failed, with what was tried and the errno.
    Failed(Failure),
    /// librbd has not returned in time: the lock may have been broken, or may still be. No other
    /// run may touch the image while this process lives.
    TimedOut(Failure),
}

impl std::fmt::Display for NotBroken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Changed(_) => f.write_str("the lock has changed since it was checked"),
            Self::Watched(watchers) => {
                let addresses: Vec<_> =
                    watchers.iter().map(|watcher| watcher.address.as_str()).collect();
                write!(f, "the image is in use at {}", addresses.join(", "))
            }
            Self::External(lock) => {
                write!(f, "the lock belongs to another program (tag `{}`)", lock.tag)
            }
            Self::NoExclusiveLock => f.write_str("the image has no exclusive-lock"),
            Self::HeldExternally(failure)
            | Self::MayNotBlocklist(failure)
            | Self::BlocklistExpiry(failure)
            | Self::Failed(failure)
            | Self::TimedOut(failure) => failure.fmt(f),
        }
    }
}

impl std::error::Error for NotBroken {}

/// Breaks the lock of the dead owner named in the permit. Rereads the lock and the watchers, and
/// refuses unless that owner is the only locker, and only this call and the permit's readers watch
/// the image. Then acquires and releases the exclusive lock, which leaves the image unlocked and
/// the owner blocklisted. `lost` is the owner if it died with its QEMU process or its node, in
/// which case its watcher is ignored.
///
/// Returns at most a second after `deadline`. The lock is acquired only in the first half of that
/// time, and each Ceph call gets less than the other half, so Ceph's result arrives before the
/// deadline.
pub fn break_stale_lock(
    permit: Permit<Action>,
    connection: &Connection,
    lost: Option<LostClient>,
    deadline: Duration,
) -> Result<(), NotBroken> {
    let Change::BreakLock { owner: expected, readers } = permit.change().change.clone() else {
        let failure = Failure::new("break a lock", "the permit is for another change");
        return Err(NotBroken::Failed(failure));
    };
    let mut outcome = None;
    let late = late(connection, &permit.change().target.spec);
    let job = LockBreaker {
        permit,
        connection: connection.clone(),
        lost: lost.filter(|lost| lost.owns(&expected)),
        expected,
        readers,
        each: deadline / 2,
        begins_until: Instant::now() + deadline / 2,
    };
    let work = move |sender: &Sender<_>, wanted: &StillWanted| drop(sender.send(job.run(wanted)));
    deadline::run_with_deadline(deadline, work, |result| outcome = Some(result))
        .map_err(NotBroken::Failed)?;
    outcome.unwrap_or(Err(NotBroken::TimedOut(late)))
}

fn late(connection: &Connection, spec: &Spec) -> Failure {
    Failure::errno(
        format!("break the lock of {spec} through {}", describe_connection(connection)),
        ETIMEDOUT,
    )
}

struct LockBreaker {
    permit: Permit<Action>,
    connection: Connection,
    expected: Locker,
    readers: Vec<Watcher>,
    lost: Option<LostClient>,
    /// Time limit of each of Ceph's calls.
    each: Duration,
    /// The lock is not taken after this.
    begins_until: Instant,
}

impl LockBreaker {
    fn run(&self, wanted: &StillWanted) -> Result<(), NotBroken> {
        let Self { permit, .. } = self;
        let spec = self.spec();
        let session = open_own(&self.connection, self.each).map_err(NotBroken::Failed)?;
        let pool = session
            .pool(&spec.pool, spec.namespace.as_deref())
            .map_err(|errno| self.failed("reach the pool of", errno))?;
        let image = pool.open_for_writing(permit).map_err(NotBroken::Failed)?;
        let is_watched = self.judge(&image, session.instance_id())?;
        // The caller waits beyond `begins_until`, so the second condition covers the first.
        if !wanted.still() || Instant::now() > self.begins_until {
            return Err(NotBroken::Failed(late(&self.connection, spec)));
        }
        // Ceph still lists the watch of an owner that is proven dead, so librbd would wait for it.
        if is_watched {
            return image.break_lock(permit).map_err(|errno| self.refused(errno));
        }
        image.acquire_lock(permit).map_err(|errno| self.refused(errno))?;
        image.release_lock(permit).map_err(|errno| self.failed("release the lock of", errno))
    }

    fn spec(&self) -> &Spec {
        &self.permit.change().target.spec
    }

    /// The final check before the change, on the newly opened image and its current watchers.
    /// Returns whether the dead owner is still listed as a watcher.
    fn judge(&self, image: &Image, own_id: u64) -> Result<bool, NotBroken> {
        // `verdict` would also refuse an empty answer for the features or the lock.
        let features =
            image.features().map_err(|errno| self.failed("read the features of", errno))?;
        let lock = read_lock(self.spec(), image).map_err(NotBroken::Failed)?;
        let mut watchers = read_watchers(self.spec(), image).map_err(NotBroken::Failed)?;
        let watcher_count = watchers.len();
        if let Some(lost) = &self.lost {
            watchers.retain(|watcher| !lost.is(watcher.client, &watcher.address));
        }
        let is_watched = watchers.len() < watcher_count;
        verdict(Features(features), lock, watchers, &self.expected, &self.readers, own_id)?;
        Ok(is_watched)
    }

    fn failed(&self, operation: &str, errno: Errno) -> NotBroken {
        NotBroken::Failed(Failure::errno(format!("{operation} {}", self.spec()), errno))
    }

    fn refused(&self, errno: Errno) -> NotBroken {
        let failure = Failure::errno(format!("take over the lock of {}", self.spec()), errno);
        match errno {
            _ if is_not_permitted(errno) => NotBroken::MayNotBlocklist(failure),
            EBUSY => NotBroken::HeldExternally(failure),
            EINVAL => NotBroken::BlocklistExpiry(failure),
            _ => NotBroken::Failed(failure),
        }
    }
}

/// Checks that the expected owner still holds the lock, and that only `own_id` and the `readers`
/// watch the image.
pub fn verdict(
    features: Features,
    lock: Lock,
    watchers: Vec<Watcher>,
    expected: &Locker,
    readers: &[Watcher],
    own_id: u64,
) -> Result<(), NotBroken> {
    let is_other = |watcher: &Watcher| watcher.client != own_id && !readers.contains(watcher);
    let others: Vec<_> = watchers.into_iter().filter(is_other).collect();
    if !others.is_empty() {
        return Err(NotBroken::Watched(others));
    }
    if lock.lockers != [expected.clone()] {
        return Err(NotBroken::Changed(lock));
    }
    if lock.set_by_hand().is_some() {
        return Err(NotBroken::External(lock));
    }
    if features.contains(Features::EXCLUSIVE_LOCK) {
        Ok(())
    } else {
        Err(NotBroken::NoExclusiveLock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> Locker {
        Locker {
            client: "client.4".to_owned(),
            cookie: "auto 7".to_owned(),
            address: "10.0.0.1:0/1".to_owned(),
        }
    }

    fn held_by(lockers: &[Locker]) -> Lock {
        Lock { tag: "internal".to_owned(), exclusive: true, lockers: lockers.to_vec() }
    }

    fn watcher(client: u64) -> Watcher {
        Watcher { address: format!("10.0.0.{client}:0/1"), client, cookie: 7 }
    }

    const OWN: u64 = 99;

    #[test]
    fn only_the_lock_that_was_judged_may_be_broken_and_only_if_it_is_librbds_own() {
        let newer = Locker { cookie: "auto 8".to_owned(), ..owner() };
        let by_hand = Locker { cookie: "mine".to_owned(), ..owner() };
        let changed: fn(Lock) -> NotBroken = NotBroken::Changed;
        let untagged = Lock { tag: String::new(), ..held_by(&[owner()]) };
        let shared = Lock { exclusive: false, ..held_by(&[owner()]) };
        for (lock, expected, refusal) in [
            (held_by(&[owner()]), owner(), None),
            (held_by(&[]), owner(), Some(changed)),
            (held_by(std::slice::from_ref(&newer)), owner(), Some(changed)),
            (held_by(&[owner(), newer]), owner(), Some(changed)),
            (untagged, owner(), Some(NotBroken::External)),
            (shared, owner(), Some(NotBroken::External)),
            (held_by(std::slice::from_ref(&by_hand)), by_hand, Some(NotBroken::External)),
        ] {
            let found = verdict(
                Features::EXCLUSIVE_LOCK,
                lock.clone(),
                vec![watcher(OWN)],
                &expected,
                &[],
                OWN,
            );
            assert_eq!(found.err(), refusal.map(|refusal| refusal(lock)));
        }
    }

    #[test]
    fn only_the_readers_in_the_permit_are_excused() {
        let beside = |other: Watcher| {
            let (lock, watchers) = (held_by(&[owner()]), vec![watcher(OWN), watcher(5), other]);
            verdict(Features::EXCLUSIVE_LOCK, lock, watchers, &owner(), &[5, 6].map(watcher), OWN)
        };
        assert_eq!(beside(watcher(6)), Ok(()));
        for other in [watcher(4), watcher(7), Watcher { cookie: 8, ..watcher(5) }] {
            assert_eq!(beside(other.clone()), Err(NotBroken::Watched(vec![other])));
        }
    }

    #[test]
    fn any_watcher_but_ourselves_and_an_image_without_exclusive_lock_forbid_it() {
        for other in [4, 5] {
            let watchers = vec![watcher(OWN), watcher(other)];
            let found = verdict(
                Features::EXCLUSIVE_LOCK,
                held_by(&[owner()]),
                watchers,
                &owner(),
                &[],
                OWN,
            );
            assert_eq!(found, Err(NotBroken::Watched(vec![watcher(other)])));
        }
        let found = verdict(Features::LAYERING, held_by(&[owner()]), vec![], &owner(), &[], OWN);
        assert_eq!(found, Err(NotBroken::NoExclusiveLock));
    }
}
