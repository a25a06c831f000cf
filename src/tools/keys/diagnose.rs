//! Key rotation for the storages' Ceph users: which clients use each key, whether an old user can
//! be removed, and how to give a storage its own user. Pure.
//!
//! Changing a key in place cuts off its clients when the OSDs next restart (tested on 16.2.15 and
//! 20.2.4). A storage therefore gets a new user, whose key is added next to the old one in its
//! keyring, so that a program that has just read storage.cfg still finds the old key.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::keyring::{ADMIN, AES256K, KeyType};
use crate::rbd::address::host_of;
use crate::rbd::findings::ShellLine;
use crate::tools::keys::ceph_users::ConnectedClient;
use crate::tools::keys::facts::nodes::{Mapped, UnreachableNode};
use crate::tools::keys::facts::pending::{HeldKey, KeyChange, held_key};
use crate::tools::keys::facts::silent::{KeyDoubt, doubts};
use crate::tools::keys::facts::{KeyFacts, OpenDisk, StorageKeyFacts};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// A storage's Ceph users, the current one first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StorageKeys {
    pub storage: String,
    pub user: String,
    /// The type of its key; `None` without a keyring.
    pub key: Option<KeyType>,
    /// Other storages with this user, and files of this node with its key.
    pub shared_with: Vec<String>,
    pub users: Vec<UserKeys>,
    /// Why a key of its own is advised: `rbd-preflight keys renew`.
    pub renew: Option<String>,
    /// Why it is not known who is connected.
    pub unknown: Option<String>,
}

/// What depends on a Ceph user, and whether it can be removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UserKeys {
    pub user: String,
    /// This storage's disks that are open as this user.
    pub disks: Vec<OpenDisk>,
    /// The number of guests with disks open as this user, on any storage.
    pub guests: usize,
    /// Its other clients, by host.
    pub programs: BTreeMap<String, usize>,
    /// Connections of the `rbd-preflight-watch` service, by host. It reconnects automatically.
    pub watchers: BTreeMap<String, usize>,
    /// The progress of the key rotation, if Proxmox VE is rotating this user's key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<KeyChange>,
    /// Other possible holders of its key, where that matters.
    pub doubts: Vec<KeyDoubt>,
    pub state: UserState,
}

/// Whether a Ceph user is still needed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum UserState {
    /// It is the storage's current user.
    Current,
    /// A client is still connected with its key.
    InUse,
    /// It is unused here but needed elsewhere, for the given reason.
    Kept { why: String },
    /// It is not known who uses it.
    Unknown { why: String },
    /// It is unused, and this command removes it.
    Unused { command: String },
}

impl KeyFacts {
    pub fn judge(&self) -> Vec<StorageKeys> {
        self.storages.iter().map(|storage| self.of_storage(storage)).collect()
    }

    pub fn of_storage(&self, storage: &StorageKeyFacts) -> StorageKeys {
        let id = &storage.section.id;
        let shared_with = self.shared_with(storage, &storage.user);
        let mut names = vec![storage.user.clone()];
        let own_disks = self.disks_of(storage).filter(|disk| disk.storage == *id);
        let openers = own_disks.flat_map(|disk| clients_of(storage, disk));
        let openers = openers.map(|client| client.user.clone());
        // The keyring may still hold the key of a removed user.
        let is_there = |user: &&String| storage.keys.get(*user) != Some(&None);
        let others: BTreeSet<String> =
            storage.others.iter().filter(is_there).cloned().chain(openers).collect();
        names.extend(others.into_iter().filter(|user| *user != storage.user));
        let unknown = storage.users.failure().or_else(|| storage.users.known()?.clients.failure());
        StorageKeys {
            storage: id.clone(),
            user: storage.user.clone(),
            key: storage.key.clone(),
            users: names.iter().map(|user| self.of_user(storage, user)).collect(),
            renew: storage.key.as_ref().and_then(|key| why_renew(storage, key, &shared_with)),
            shared_with,
            unknown: unknown.map(ToString::to_string),
        }
    }

    fn of_user(&self, storage: &StorageKeyFacts, user: &str) -> UserKeys {
        let is_by = |disk: &&OpenDisk| clients_of(storage, disk).any(|client| client.user == user);
        let with_key = |disk: &OpenDisk| OpenDisk {
            key: self.key_of_disk(storage, disk, user),
            ..disk.clone()
        };
        let open: Vec<OpenDisk> = self.disks_of(storage).filter(is_by).map(with_key).collect();
        let with_disks: BTreeSet<u64> =
            open.iter().flat_map(|disk| disk.clients.iter().copied()).collect();
        let others = clients(storage).iter().filter(|client| client.user == user);
        let others = others.filter(|client| !with_disks.contains(&client.number));
        let (watchers, programs): (Vec<&ConnectedClient>, Vec<&ConnectedClient>) =
            others.partition(|client| client.is_watcher);
        let doubts = self.doubts(storage, user);
        let change = self.change(storage, user, &open, &programs, &doubts);
        let state = match user == storage.user {
            true => UserState::Current,
            false => self.state_of(storage, user, open.is_empty() && programs.is_empty(), &doubts),
        };
        let matters =
            change.is_some() || matches!(state, UserState::InUse | UserState::Unknown { .. });
        UserKeys {
            user: user.to_owned(),
            guests: open.iter().map(|disk| disk.guest).collect::<BTreeSet<_>>().len(),
            disks: open.into_iter().filter(|disk| disk.storage == storage.section.id).collect(),
            programs: by_host(&programs),
            watchers: by_host(&watchers),
            change,
            doubts: if matters { doubts } else { Vec::new() },
            state,
        }
    }

    /// Returns the oldest of a user's keys with which a disk is open.
    fn key_of_disk(
        &self,
        storage: &StorageKeyFacts,
        disk: &OpenDisk,
        user: &str,
    ) -> Option<HeldKey> {
        let own = clients_of(storage, disk).filter(|client| client.user == user);
        own.filter_map(|client| self.key_of(storage, client)).max()
    }

    fn key_of(&self, storage: &StorageKeyFacts, client: &ConnectedClient) -> Option<HeldKey> {
        let keys = storage.keys.get(&client.user)?;
        // Proxmox VE only records the clients of its own cluster.
        let before = self.connected_before.get(&client.user);
        held_key(client, keys.as_ref(), before.filter(|_| storage.section.monhost.is_none()))
    }

    /// Returns the progress of a key rotation, or `None` if the user has no pending key.
    fn change(
        &self,
        storage: &StorageKeyFacts,
        user: &str,
        open: &[OpenDisk],
        programs: &[&ConnectedClient],
        doubts: &[KeyDoubt],
    ) -> Option<KeyChange> {
        storage.keys.get(user)?.as_ref()?.pending.as_ref()?;
        let mut change = KeyChange::default();
        for disk in open {
            change.add_guest(disk.guest, disk.key.unwrap_or(HeldKey::Unknown));
        }
        let with_old =
            programs.iter().filter(|client| self.key_of(storage, client) != Some(HeldKey::New));
        change.programs = by_host(&with_old.copied().collect::<Vec<_>>());
        let is_known = storage.users.known().is_some_and(|users| users.clients.known().is_some());
        change.done = is_known
            && doubts.is_empty()
            && change.old.is_empty()
            && change.unknown.is_empty()
            && change.programs.is_empty()
            && self.unknown_opener(storage).is_none();
        Some(change)
    }

    /// Returns the state of one of the storage's former users.
    fn state_of(
        &self,
        storage: &StorageKeyFacts,
        user: &str,
        unseen: bool,
        doubts: &[KeyDoubt],
    ) -> UserState {
        let unknown = |why: String| UserState::Unknown { why };
        if let Err(failure) = storage.users.get().and_then(|users| users.clients.get()) {
            return unknown(failure.to_string());
        }
        if !unseen {
            return UserState::InUse;
        }
        let shared = self.shared_with(storage, user);
        if user == ADMIN {
            return UserState::Kept { why: "Ceph's own programs need it".to_owned() };
        }
        let administrator = storage.users.known().and_then(|users| users.administrator.as_ref());
        if administrator.is_some_and(|administrator| administrator.user == user) {
            return UserState::Kept { why: "this node administers the cluster with it".to_owned() };
        }
        if !shared.is_empty() {
            return UserState::Kept { why: format!("it is also for {}", shared.join(", ")) };
        }
        if let Some(OpenDisk { guest, disk, .. }) = self.unknown_opener(storage) {
            return unknown(format!(
                "it is not known which user {disk} of guest {guest} was opened \
                with"
            ));
        }
        match doubts {
            [] => UserState::Unused { command: removal(storage, user) },
            [first, ..] => unknown(first.why.clone()),
        }
    }

    /// A disk that a client without a session has open.
    fn unknown_opener<'a>(&'a self, storage: &'a StorageKeyFacts) -> Option<&'a OpenDisk> {
        self.disks_of(storage).find(|disk| disk.clients.iter().any(|it| is_silent(storage, it)))
    }

    /// Lists clients that may hold the user's key without showing up in a session. An unresponsive
    /// guest could be using any user's key.
    fn doubts(&self, storage: &StorageKeyFacts, user: &str) -> Vec<KeyDoubt> {
        let is_silent = |client: &u64| is_silent(storage, client);
        let disks = self.silent.iter().filter(|disk| {
            disk.storage.as_ref().is_none_or(|other| self.is_in_cluster_of(storage, other))
                && disk.client.as_ref().is_none_or(is_silent)
        });
        let mut all = doubts(disks.clone());
        for (node, answer) in &self.nodes {
            match answer {
                Ok(found) => {
                    let is_here = |fsid: &String| {
                        storage.users.known().is_none_or(|users| users.fsid == *fsid)
                    };
                    let mapped = found.mapped.iter().filter(|mapped| {
                        let is_by = mapped.user.as_ref().is_none_or(|other| other == user);
                        is_by && is_here(&mapped.fsid) && is_silent(&mapped.client)
                    });
                    let until = "Ceph hears from it, or the image is unmapped";
                    all.extend(mapped.map(|Mapped { image, .. }| {
                        let why =
                            format!("{node} has {image} mapped, but Ceph does not hear from it");
                        KeyDoubt { guests: Vec::new(), why, until: until.to_owned() }
                    }));
                }
                Err(UnreachableNode { why, until })
                    if !disks.clone().any(|disk| disk.is_on(node)) =>
                {
                    let why = format!("{node}, {why}, may have images mapped");
                    all.push(KeyDoubt { guests: Vec::new(), why, until: until.clone() });
                }
                Err(_) => {}
            }
        }
        all
    }

    /// The disks that are open in the storage's cluster.
    fn disks_of<'a>(&'a self, storage: &'a StorageKeyFacts) -> impl Iterator<Item = &'a OpenDisk> {
        self.disks.iter().filter(move |disk| self.is_in_cluster_of(storage, &disk.storage))
    }

    /// Whether another storage, by its id, is in the same cluster.
    fn is_in_cluster_of(&self, storage: &StorageKeyFacts, other: &str) -> bool {
        self.storages.iter().any(|known| known.section.id == other && is_same(storage, known))
    }

    /// Lists the other storages of the same cluster, and the files, that use this user.
    fn shared_with(&self, storage: &StorageKeyFacts, user: &str) -> Vec<String> {
        let others = self.storages.iter().filter(|other| {
            other.section.id != storage.section.id && other.user == user && is_same(storage, other)
        });
        let is_foreign = |file: &(String, String)| {
            let mut foreign = self.storages.iter().filter(|other| !is_same(storage, other));
            !storage.copies.contains(file) && foreign.any(|other| other.copies.contains(file))
        };
        let files = self.files.iter().filter(|file| file.1 == user && !is_foreign(file));
        let files = files.map(|(file, _)| file.clone());
        others.map(|other| format!("storage {}", other.section.id)).chain(files).collect()
    }
}

/// Returns the line that removes a user, through the connection that has listed its clients.
fn removal(storage: &StorageKeyFacts, user: &str) -> String {
    let remove = Command::words("ceph auth rm").arg(format!("client.{user}"));
    let administrator = storage.users.known().and_then(|users| users.administrator.as_ref());
    ClusterRoute::for_keys(administrator, None).display(ShellLine::rechecked("keys", [remove]))
}

/// The clients that have a disk open.
fn clients_of<'a>(
    storage: &'a StorageKeyFacts,
    disk: &'a OpenDisk,
) -> impl Iterator<Item = &'a ConnectedClient> {
    clients(storage).iter().filter(|client| disk.clients.contains(&client.number))
}

/// Whether a client, by its number, has no session.
fn is_silent(storage: &StorageKeyFacts, client: &u64) -> bool {
    clients(storage).iter().all(|known| known.number != *client)
}

/// Whether both storages are on the same cluster, or might be.
fn is_same(one: &StorageKeyFacts, other: &StorageKeyFacts) -> bool {
    match (&one.users, &other.users) {
        (Reading::Known(one), Reading::Known(other)) => one.fsid == other.fsid,
        _ => true,
    }
}

fn by_host(clients: &[&ConnectedClient]) -> BTreeMap<String, usize> {
    let mut hosts = BTreeMap::new();
    for client in clients {
        let address =
            || host_of(&client.address).map_or_else(|| client.address.clone(), |ip| ip.to_string());
        *hosts.entry(client.host.clone().unwrap_or_else(address)).or_default() += 1;
    }
    hosts
}

fn clients(storage: &StorageKeyFacts) -> &[ConnectedClient] {
    storage.users.known().and_then(|users| users.clients.known()).map_or(&[], Vec::as_slice)
}

/// Why the storage should have a new user.
fn why_renew(storage: &StorageKeyFacts, key: &KeyType, shared_with: &[String]) -> Option<String> {
    let preferred = storage.users.known().map(|users| users.key_type.as_str());
    if storage.user == ADMIN {
        Some("it has the key of client.admin, which is allowed to do everything".to_owned())
    } else if !shared_with.is_empty() {
        Some("its user is shared with others".to_owned())
    } else if *key == KeyType::Aes && preferred == Some(AES256K) {
        Some("its key is of the type that CVE-2025-30156 affects".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use crate::facts::pve::config_types::Kind;
    use crate::facts::pve::guest::RbdDriver;
    use crate::facts::pve::storage::RbdStorage;
    use crate::rbd::findings::guard::rechecked;
    use crate::read::pve::storage;
    use crate::tools::keys::ceph_users::{ClusterUsers, Fingerprints};
    use crate::tools::keys::facts::nodes::{Answers, NodeUse};
    use crate::tools::keys::facts::silent::{SilentCause, SilentDisk};
    use std::assert_matches;

    fn client(user: &str, number: u64, host: &str) -> ConnectedClient {
        let (user, host) = (user.to_owned(), Some(host.to_owned()));
        let address = format!("10.0.0.1:0/{number}");
        ConnectedClient { user, number, address, host, key: None, is_watcher: false }
    }

    fn disk(guest: u32, storage: &str, clients: &[u64]) -> OpenDisk {
        let [node, disk, storage] = ["pve1", "scsi0", storage].map(str::to_owned);
        let (kind, access, clients) = (Kind::Qemu, RbdDriver::Librbd, clients.to_vec());
        OpenDisk { guest, kind, node, disk, storage, access, clients, key: None }
    }

    /// Two storages of one cluster: `a` has had client.vms, `b` has client.admin.
    fn facts(clients: Reading<Vec<ConnectedClient>>, disks: Vec<OpenDisk>) -> KeyFacts {
        let [fsid, key_type] = ["f", "aes256k"].map(str::to_owned);
        let users = ClusterUsers { fsid, key_type, administrator: None, clients };
        let of = |section: RbdStorage| StorageKeyFacts {
            user: section.username.clone().unwrap_or_else(|| ADMIN.to_owned()),
            key: Some(KeyType::Aes256k),
            others: if section.id == "aa" { vec!["vms".to_owned()] } else { Vec::new() },
            users: Reading::Known(users.clone()),
            keys: BTreeMap::new(),
            copies: Vec::new(),
            section,
        };
        let config =
            storage::parse("storage.cfg", b"rbd: aa\n\tusername pve-aa\n\nrbd: bb\n\tpool rbd\n");
        KeyFacts {
            storages: config.rbd.into_iter().map(of).collect(),
            disks,
            silent: Vec::new(),
            nodes: Answers::new(),
            connected_before: BTreeMap::new(),
            files: Vec::new(),
        }
    }

    fn earlier(facts: &KeyFacts) -> UserState {
        facts.judge()[0].users.iter().find(|user| user.user == "vms").unwrap().state.clone()
    }

    #[test]
    fn a_user_goes_only_when_nobody_can_be_using_it() {
        let command = || UserState::Unused {
            command: rechecked("keys", ["ceph auth rm client.vms".to_owned()]),
        };
        let known = |clients: &[ConnectedClient]| Reading::Known(clients.to_vec());
        assert_eq!(earlier(&facts(known(&[]), vec![])), command());
        let own = [client("pve-aa", 1, "pve1"), client("admin", 2, "pve1")];
        assert_eq!(earlier(&facts(known(&own), vec![disk(100, "aa", &[1])])), command());

        let old = client("vms", 3, "pve2");
        let by_guest = facts(known(std::slice::from_ref(&old)), vec![disk(100, "aa", &[3])]);
        assert_eq!(earlier(&by_guest), UserState::InUse);
        assert_eq!(earlier(&facts(known(&[old]), vec![])), UserState::InUse, "some program");
        let nobodys = facts(known(&own), vec![disk(100, "bb", &[9])]);
        let by_guest = |why: &str| why.contains("guest 100");
        assert_matches!(earlier(&nobodys), UserState::Unknown { why } if by_guest(&why));
        let unasked = facts(Reading::Unknown(Failure::new("ask", "no")), vec![]);
        assert_matches!(earlier(&unasked), UserState::Unknown { .. });

        let mut shared = facts(known(&[]), vec![]);
        shared.files = vec![("/etc/ceph/backup.keyring".to_owned(), "vms".to_owned())];
        let kept = |why: &str| UserState::Kept { why: format!("it is also for {why}") };
        assert_eq!(earlier(&shared), kept("/etc/ceph/backup.keyring"));
        shared.files.clear();
        shared.storages[1].user = "vms".to_owned();
        assert_eq!(earlier(&shared), kept("storage bb"));
        // The same name in another cluster is a different user.
        if let Reading::Known(users) = &mut shared.storages[1].users {
            users.fsid = "g".to_owned();
        }
        assert_eq!(earlier(&shared), command());
    }

    #[test]
    fn the_user_that_a_storage_has_is_never_removed() {
        let own = |facts: &KeyFacts| facts.judge()[0].users[0].clone();
        let idle = own(&facts(Reading::Known(Vec::new()), Vec::new()));
        assert_eq!((idle.user.as_str(), idle.state), ("pve-aa", UserState::Current));
        let unasked = own(&facts(Reading::Unknown(Failure::new("ask", "no")), Vec::new()));
        assert_eq!(unasked.state, UserState::Current);
    }

    #[test]
    fn client_admin_is_never_removed_and_no_storage_should_have_it() {
        let mut facts = facts(Reading::Known(Vec::new()), Vec::new());
        let renew = facts.judge().into_iter().map(|storage| storage.renew.is_some());
        assert_eq!(renew.collect::<Vec<_>>(), [false, true]);
        // Nobody has it any more, here or elsewhere, and no storage shares it.
        facts.storages[0].others = vec![ADMIN.to_owned()];
        facts.storages[1].user = "pve-bb".to_owned();
        let why = "Ceph's own programs need it".to_owned();
        assert_eq!(facts.judge()[0].users[1].state, UserState::Kept { why });
    }

    #[test]
    fn no_user_goes_while_a_guest_may_only_be_silent() {
        let silent = |storage: Option<&str>, client| SilentDisk {
            guest: 100,
            storage: storage.map(str::to_owned),
            client,
            cause: SilentCause::Disk { why: "guest 100 may run".to_owned(), until: String::new() },
        };
        let backup = client("admin", 4, "pve1");
        let mut facts = facts(Reading::Known(vec![backup]), Vec::new());
        let unknown = UserState::Unknown { why: "guest 100 may run".to_owned() };
        for disk in [silent(Some("aa"), None), silent(Some("bb"), Some(3)), silent(None, None)] {
            facts.silent = vec![disk];
            assert_eq!(earlier(&facts), unknown, "{:?}", facts.silent);
        }
        facts.silent = vec![silent(Some("aa"), Some(4))];
        assert_matches!(earlier(&facts), UserState::Unused { .. }, "it has a session of its own");
        facts.silent = vec![silent(Some("bb"), None)];
        if let Reading::Known(users) = &mut facts.storages[1].users {
            users.fsid = "g".to_owned();
        }
        assert_matches!(earlier(&facts), UserState::Unused { .. }, "of another cluster");
    }

    #[test]
    fn no_user_goes_while_a_node_may_have_its_key() {
        let mut facts = facts(Reading::Known(vec![client("admin", 4, "pve1")]), Vec::new());
        let mut state = |answer| {
            facts.nodes = Answers::from([("pve3".to_owned(), answer)]);
            earlier(&facts)
        };
        let mapped = |fsid: &str, client, user: Option<&str>| {
            let ([fsid, image], user) =
                ([fsid, "rbd/a"].map(str::to_owned), user.map(str::to_owned));
            Ok(NodeUse { mapped: vec![Mapped { fsid, client, user, image }], ..NodeUse::default() })
        };
        let offline = UnreachableNode { why: "which is offline".to_owned(), until: String::new() };
        let unknown = |why: &str| UserState::Unknown { why: why.to_owned() };
        assert_eq!(state(Err(offline)), unknown("pve3, which is offline, may have images mapped"));
        let silent = unknown("pve3 has rbd/a mapped, but Ceph does not hear from it");
        assert_eq!(state(mapped("f", 9, Some("vms"))), silent);
        assert_eq!(state(mapped("f", 9, None)), silent);
        for other in [mapped("f", 9, Some("x")), mapped("g", 9, Some("vms")), mapped("f", 4, None)]
        {
            assert_matches!(state(other), UserState::Unused { .. });
        }
    }

    #[test]
    fn a_removed_user_is_no_earlier_user() {
        let mut facts = facts(Reading::Known(Vec::new()), Vec::new());
        facts.storages[0].keys.insert("vms".to_owned(), None);
        assert_eq!(facts.judge()[0].users.len(), 1, "its key is left in the keyring");
        let client = client("vms", 3, "pve2");
        let Reading::Known(users) = &mut facts.storages[0].users else { panic!("they are known") };
        users.clients = Reading::Known(vec![client]);
        facts.disks = vec![disk(100, "aa", &[3])];
        let judged = facts.judge();
        let user = &judged[0].users[1];
        assert_eq!((&user.state, user.disks[0].key), (&UserState::InUse, Some(HeldKey::Ended)));
    }

    #[test]
    fn a_new_key_is_ready_only_when_all_are_known_to_have_it() {
        let keys = Fingerprints { current: "old".to_owned(), pending: Some("new".to_owned()) };
        let with = |number, key: Option<&str>| ConnectedClient {
            key: key.map(str::to_owned),
            ..client("pve-aa", number, "pve1")
        };
        let change = |clients: &[ConnectedClient], silent: bool| {
            let disks = vec![disk(101, "aa", &[1]), disk(102, "aa", &[2])];
            let mut facts = facts(Reading::Known(clients.to_vec()), disks);
            facts.storages[0].keys.insert("pve-aa".to_owned(), Some(keys.clone()));
            if silent {
                let cause =
                    SilentCause::Disk { why: "guest 100 may run".to_owned(), until: String::new() };
                facts.silent = vec![SilentDisk { guest: 100, storage: None, client: None, cause }];
            }
            facts.judge()[0].users[0].change.clone().unwrap()
        };
        let (new, old, unsaid) = (Some("new"), Some("old"), None);
        assert!(change(&[with(1, new), with(2, new)], false).done);
        assert!(!change(&[with(1, new), with(2, new)], true).done, "a silent guest");
        assert!(!change(&[with(1, new)], false).done, "a watcher without a session");
        let with_program = [with(1, new), with(2, new), with(3, old)];
        assert!(!change(&with_program, false).done, "another program");
        let mut service = with(3, old);
        service.is_watcher = true;
        assert!(change(&[with(1, new), with(2, new), service], false).done, "our own watcher");
        let half = change(&[with(1, old), with(2, unsaid)], false);
        assert_eq!((half.old, half.unknown, half.done), ([101].into(), [102].into(), false));
    }

    #[test]
    fn guests_that_hang_on_a_user_are_counted_on_all_storages() {
        let clients =
            [client("admin", 1, "pve1"), client("admin", 2, "pve1"), client("admin", 3, "backup")];
        let facts =
            facts(Reading::Known(clients.to_vec()), vec![disk(1, "aa", &[1]), disk(2, "bb", &[2])]);
        let told = facts.judge();
        let admin = &told[1].users[0];
        assert_eq!((admin.guests, admin.disks.len()), (2, 1));
        assert_eq!(admin.programs, BTreeMap::from([("backup".to_owned(), 1)]));
        assert_eq!(told[0].users[1].user, ADMIN, "by whom its disk is open");
    }
}
