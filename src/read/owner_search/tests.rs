//! When a series of searches lets a lock's owner count as dead, and so be fenced.
//! `tests/ceph/owner_search.rs` has the searches themselves.

use super::*;
use crate::facts::lock_owner::LockOwnerLiveness::{self, Alive, Dead, NotYet, Unknown};
use crate::facts::lock_owner::lock_owner_liveness;
use crate::rbd::lock::{Locker, Watcher};
use crate::read::pve::storage;
use crate::read::unwatched_since::{ClientAddress, UnwatchedSince};
use crate::samples::{owner, sample_survey};
use crate::testing::{HANG, make_unreadable, tree};
use anyhow::Result;
use serde_json::json;
use std::assert_matches;
use std::cell::Cell;

const LIBRBD_COOKIE: &str = "auto 140192430251296";
const KERNEL_COOKIE: &str = "auto 18446462598732840961";

/// A node with a clock that the test moves. A client on another host has locked its guest's disk.
struct Node {
    _directory: tempfile::TempDir,
    root: Root,
    clock: Cell<Duration>,
    survey: Survey,
}

impl UnwatchedRecords for Node {
    fn since_boot(&self) -> Duration {
        self.clock.get()
    }

    fn first_look(&self, client: ClientAddress<'_>) -> Result<Option<UnwatchedSince>> {
        self.root.first_look(client)
    }

    fn keep(&self, client: ClientAddress<'_>, look: UnwatchedSince) -> Result<()> {
        self.root.keep(client, look)
    }

    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>) {
        self.root.forget(clients);
    }
}

impl Node {
    fn new() -> Self {
        Self::with_owner(LIBRBD_COOKIE)
    }

    fn with_owner(cookie: &str) -> Self {
        let (_directory, root) = tree(&[("/run/x", "")]);
        let mut survey = json!(sample_survey());
        let owner = Locker { cookie: cookie.to_owned(), ..owner() };
        survey["disks"][0]["reading"]["found"]["lock"]["known"] =
            json!({ "tag": "internal", "exclusive": true, "lockers": [owner] });
        let survey = serde_json::from_value(survey).unwrap();
        Self { _directory, root, clock: Cell::new(Duration::from_secs(1000)), survey }
    }

    /// In a start by HA, one search is enough.
    fn in_failover(cookie: &str) -> Self {
        let mut node = Self::with_owner(cookie);
        node.survey.node.client_evidence.is_start_by_ha = true;
        node
    }

    fn wait(&self, seconds: u64) {
        self.clock.set(self.clock.get() + Duration::from_secs(seconds));
    }

    fn check(&self, found: Watches) -> LockOwnerLiveness {
        self.check_by(|_| vec![found.clone()])
    }

    /// `search` returns what each of the cluster's storages has found.
    fn check_by(&self, search: impl Fn(SearchScope) -> Vec<Watches>) -> LockOwnerLiveness {
        let mut surveys = [self.survey.clone()];
        add_owner_looks(self, &mut surveys, |_, _, scope, _| {
            let mut seen = ClusterWatches::default();
            for found in search(scope) {
                seen.add(found, &mut UnsearchedPools::new());
            }
            seen
        });
        lock_owner_liveness(&surveys[0], &surveys[0].disks[0]).unwrap()
    }

    fn check_slowly(&self, seconds: u64) -> LockOwnerLiveness {
        self.check_by(|_| {
            self.wait(seconds);
            vec![silent()]
        })
    }

    /// Searches with the product's own code, while no storage leads to the cluster.
    fn check_without_cluster(&self) -> LockOwnerLiveness {
        make_unreadable(&self.root, "/etc/pve/priv");
        let mut surveys = [self.survey.clone()];
        let config = storage::parse("storage.cfg", b"");
        add_lock_owners(&self.root, &config, &Fsids::default(), &mut surveys, HANG, true, false);
        lock_owner_liveness(&surveys[0], &surveys[0].disks[0]).unwrap()
    }
}

/// A complete search that has found the owner's lock, and no watch.
fn silent() -> Watches {
    Watches {
        fsid: String::new(),
        images: Vec::new(),
        unread: Vec::new(),
        others: Vec::new(),
        closed: Vec::new(),
        locks: vec![(4, "vms/vm-516-disk-0".to_owned())],
        watch_timeout: None,
    }
}

fn owners_watch() -> Watcher {
    Watcher { address: owner().address, client: 4, cookie: 1 }
}

fn watching_another_image() -> Watches {
    let image = Spec { pool: "vms".into(), namespace: None, image: "vm-600-disk-0".into() };
    Watches { images: vec![(image, vec![owners_watch()])], ..silent() }
}

fn incomplete() -> Watches {
    Watches { unread: vec![Failure::late("read the lock of vms/vm-600-disk-0")], ..silent() }
}

#[test]
fn an_owner_that_was_seen_on_another_image_between_two_outages_is_not_fenced() {
    let node = Node::new();
    node.check(silent());
    assert_matches!(node.check(watching_another_image()), Alive(_));
    node.wait(60);
    assert_eq!(node.check(silent()), NotYet(30));
    node.wait(30);
    assert_eq!(node.check(silent()), Dead);
}

#[test]
fn an_owner_that_another_guests_check_has_seen_between_two_outages_is_not_fenced() {
    let node = Node::new();
    node.check(silent());
    let mut other = json!(sample_survey());
    other["disks"][1]["reading"]["found"]["watchers"]["known"] = json!([owners_watch()]);
    add_owner_looks(
        &node,
        &mut [serde_json::from_value(other).unwrap()],
        |_, _, _, _| unreachable!(),
    );
    node.wait(60);
    assert_eq!(node.check(silent()), NotYet(30));
}

#[test]
fn an_owner_is_not_fenced_after_only_one_complete_search() {
    let node = Node::new();
    node.check(incomplete());
    node.wait(60);
    assert_eq!(node.check(silent()), NotYet(30));
}

#[test]
fn a_failover_fences_no_owner_that_may_watch_an_unread_image() {
    let node = Node::in_failover(KERNEL_COOKIE);
    assert_matches!(node.check(incomplete()), Unknown(_));
    assert_eq!(node.check(silent()), Dead);
}

#[test]
fn a_failover_fences_no_owner_if_the_search_has_not_reached_the_cluster() {
    for cookie in [LIBRBD_COOKIE, KERNEL_COOKIE] {
        let liveness = Node::in_failover(cookie).check_without_cluster();
        assert_matches!(liveness, Unknown(_), "{cookie}: {liveness:?}");
    }
}

#[test]
fn a_failover_fences_no_kernel_client_that_serves_another_guest() {
    let liveness = Node::in_failover(KERNEL_COOKIE).check_by(|scope| match scope {
        SearchScope::OwnImages => vec![silent()],
        SearchScope::Cluster => vec![watching_another_image()],
    });
    assert_matches!(liveness, Alive(_));
}

/// The survey has seen the lock a moment before the search.
#[test]
fn an_owner_whose_lock_comes_and_goes_is_not_fenced() {
    let node = Node::new();
    let released = Watches { locks: Vec::new(), ..silent() };
    node.check(released.clone());
    node.wait(60);
    assert_eq!(node.check(released), NotYet(30));
}

#[test]
fn an_owner_that_has_released_another_lock_meanwhile_is_not_fenced() {
    let node = Node::new();
    let mut two_locks = silent();
    two_locks.locks.push((4, "vms/vm-600-disk-0".to_owned()));
    node.check(two_locks);
    node.wait(60);
    assert_eq!(node.check(silent()), NotYet(30));
}

/// The first search may have read the owner's other image last, and the second one first.
#[test]
fn slow_searches_do_not_shorten_the_time_in_which_an_owner_can_come_back() {
    let node = Node::new();
    node.check_slowly(40);
    assert_eq!(node.check_slowly(40), NotYet(30));
}

#[test]
fn an_owner_is_not_fenced_before_the_clusters_own_watch_timeout() {
    let node = Node::new();
    // The second storage has no ceph.conf, so it does not know the option.
    let search =
        |_| vec![Watches { watch_timeout: Some(Duration::from_mins(2)), ..silent() }, silent()];
    node.check_by(search);
    node.wait(119);
    assert_eq!(node.check_by(search), NotYet(1));
    node.wait(1);
    assert_eq!(node.check_by(search), Dead);
}

#[test]
fn a_node_that_cannot_read_its_records_fences_no_owner() {
    let node = Node::new();
    make_unreadable(&node.root, "/run/rbd-preflight");
    assert_eq!(node.check(silent()), NotYet(30));
}
