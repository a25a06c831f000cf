//! An image's lock and watchers, and how a lock owner is matched to its watch.

use crate::rbd::address::same_client;
use serde::{Deserialize, Serialize};

/// The tag of krbd's and librbd's own lock; `rbd lock add` sets any other (`RBD_LOCK_TAG`).
const INTERNAL_TAG: &str = "internal";
/// The cookie prefix of krbd's and librbd's own lock. The owner's watch cookie follows it.
const INTERNAL_COOKIE: &str = "auto ";

/// The kernel numbers its watches from here (`CEPH_LINGER_ID_START`); librbd uses addresses in
/// memory, which are lower.
const FIRST_KERNEL_COOKIE: u64 = 0xffff_0000_0000_0000;

/// Seconds after which a missing watch counts as lost. After a brief interruption, a watch is
/// normally re-established within ten.
pub const LOST_AFTER: u64 = 10;

/// An owner of the image's lock object.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Lock {
    /// `internal` for librbd's and krbd's own exclusive lock, anything else for `rbd lock add`.
    pub tag: String,
    /// The lock is exclusive (else shared).
    pub exclusive: bool,
    /// The owners; empty when nobody holds it.
    pub lockers: Vec<Locker>,
}

impl Lock {
    /// Returns the owner of a lock that librbd or krbd did not take: one from `rbd lock add` or a
    /// script, or a shared lock. Its purpose is unknown, so such a lock is never broken.
    pub fn set_by_hand(&self) -> Option<&Locker> {
        let managed = self.tag == INTERNAL_TAG && self.exclusive;
        self.lockers.iter().find(|locker| !managed || !locker.cookie.starts_with(INTERNAL_COOKIE))
    }

    pub fn is_owned_by(&self, watcher: &Watcher) -> bool {
        let watcher = std::slice::from_ref(watcher);
        self.lockers.iter().any(|locker| watcher_of(locker, watcher).is_some())
    }
}

/// One owner of a lock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Locker {
    /// The client's name, `client.4140`.
    pub client: String,
    /// The lock's cookie, `auto 140192430251296`; the watch has the number in it.
    pub cookie: String,
    /// `10.0.0.1:0/492268007`, no `v1:` or `v2:` before it.
    pub address: String,
}

impl Locker {
    /// Returns the watch cookie, the `N` in `auto N`. `None` for a lock that was set by hand.
    pub fn watch(&self) -> Option<u64> {
        self.cookie.strip_prefix(INTERNAL_COOKIE)?.parse().ok()
    }

    /// Whether the owner is a kernel client, which all of its node's mapped images may share.
    pub fn is_kernel_client(&self) -> bool {
        self.watch().is_some_and(|cookie| cookie >= FIRST_KERNEL_COOKIE)
    }
}

/// One client that watches the image's header.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Watcher {
    /// `10.0.0.1:0/492268007`, no `v1:` or `v2:` before it.
    pub address: String,
    /// The client's number: 4140 of `client.4140`.
    pub client: u64,
    /// The watch's cookie; krbd's begin at 0xffff000000000001.
    pub cookie: u64,
}

impl Watcher {
    /// Whether both watches belong to one client. A client that has lost its watch in an outage
    /// registers a new one, often with another cookie.
    pub fn has_same_client(&self, other: &Self) -> bool {
        (self.client, &self.address) == (other.client, &other.address)
    }

    /// Whether the client is krbd, on any host.
    pub fn is_kernel_client(&self) -> bool {
        self.cookie >= FIRST_KERNEL_COOKIE
    }
}

/// Returns the lock owner's watch, matched by address and cookie. `None` if the owner is dead, or
/// the lock was not taken by librbd or krbd.
pub fn watcher_of<'a>(locker: &Locker, watchers: &'a [Watcher]) -> Option<&'a Watcher> {
    let cookie = locker.watch()?;
    watchers.iter().find(|w| w.cookie == cookie && same_client(&w.address, &locker.address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locker(address: &str, cookie: &str) -> Locker {
        let [client, cookie, address] = ["client.4", cookie, address].map(str::to_owned);
        Locker { client, cookie, address }
    }

    fn watcher(address: &str, cookie: u64) -> Watcher {
        Watcher { address: address.to_owned(), client: 4, cookie }
    }

    #[test]
    fn any_tag_cookie_or_sharing_but_their_own_is_a_lock_set_by_hand() {
        let own = Lock {
            tag: "internal".to_owned(),
            exclusive: true,
            lockers: vec![locker("10.0.0.1:0/7", "auto 7")],
        };
        assert_eq!((own.set_by_hand(), Lock::default().set_by_hand()), (None, None));
        let mut two = own.clone();
        two.lockers.push(locker("10.0.0.2:0/8", "mine"));
        for lock in [
            Lock { tag: String::new(), ..own.clone() },
            Lock { exclusive: false, ..own.clone() },
            two,
        ] {
            assert_eq!(lock.set_by_hand(), lock.lockers.last(), "{lock:?}");
        }
    }

    #[test]
    fn an_owner_lives_if_address_and_cookie_both_watch() {
        let watchers =
            [watcher("10.0.0.1:0/7", 18_446_462_598_732_840_961), watcher("10.0.0.2:0/8", 5)];
        for (address, cookie, expected) in [
            ("v1:10.0.0.1:0/7", "auto 18446462598732840961", watchers.first()),
            ("10.0.0.1:0/7", "auto 5", None),
            ("10.0.0.2:0/9", "auto 5", None),
            // Locks that were added by hand.
            ("10.0.0.2:0/8", "5", None),
            ("10.0.0.2:0/8", "auto x", None),
        ] {
            assert_eq!(watcher_of(&locker(address, cookie), &watchers), expected, "{cookie}");
        }
    }
}
