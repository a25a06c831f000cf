//! Collects which cephx keys exist and which clients use them. Read-only.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::keyring::{ADMIN, has_same_key, holders, read_key};
use crate::facts::krbd::key_types;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::Survey;
use crate::read::ceph::ffi;
use crate::read::gather::{SurveyOptions, survey_guests};
use crate::read::keyring::read_keyring;
use crate::read::krbd;
use crate::read::pve::connection::connection;
use crate::read::pve::guest;
use crate::read::pve::keyring::{accepts_aes256k, installed_check};
use crate::read::pve::load::Index;
use crate::read::pve::node::{all_guests, node_name};
use crate::read::pve::sections::{Section, sections};
use crate::read::pve::storage::{self, StorageConfig};
use crate::sys::limited_read::read_config;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::root::Root;
use crate::tools::keys::ceph_users::{ClusterUsers, Fingerprints, read_fingerprints, read_users};
use crate::tools::keys::facts::nodes::{Answers, NodeUse, ask_nodes, unasked};
use crate::tools::keys::facts::pending::connected_before;
use crate::tools::keys::facts::silent::{SilentCause, SilentDisk, silent_disks};
use crate::tools::keys::facts::{KeyFacts, OpenDisk, StorageKeyFacts};
use crate::tools::keys::pve_key_migration::RECORD;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// The extra time that a cluster gets per image, on top of its time limit.
const PER_IMAGE: Duration = Duration::from_millis(50);

/// Looks at every rbd storage, and at the disks of all guests of the cluster. Each cluster has
/// `limit` to answer.
pub fn gather(root: &Root, limit: Duration) -> Result<KeyFacts> {
    let config = storage::load(root)?;
    let connections: Vec<_> = config.rbd.iter().map(|section| connection(root, section)).collect();
    let known: Vec<_> = connections.iter().flatten().cloned().collect();
    // Do this first, or this run's other connections would show up among the clients.
    let mut users = read_users(root, &known, limit).into_iter();
    let mut storages = Vec::new();
    let files = files(root);
    for (section, connection) in config.rbd.iter().zip(connections) {
        let (user, keyring, users) = match connection {
            Ok(connection) => {
                let missing = || Reading::Unknown(Failure::late("ask the monitors"));
                (connection.user, connection.keyring, users.next().unwrap_or_else(missing))
            }
            Err(failure) => {
                (section.username.clone().unwrap_or_default(), None, Reading::Unknown(failure))
            }
        };
        let text = keyring.map(|path| read_keyring(&path)).transpose()?;
        let held = text.iter().flat_map(|text| holders(text)).collect::<BTreeSet<_>>();
        let keys = users.known().map(|users| keys(users, held.iter().chain([&user]), limit));
        let is_copy = |(file, user): &&(String, String)| {
            let texts = text.as_ref().zip(read_config(root.path(file)).ok());
            texts.is_some_and(|(own, copy)| has_same_key(own, &copy, user) == Some(true))
        };
        storages.push(StorageKeyFacts {
            copies: files.iter().filter(is_copy).cloned().collect(),
            section: section.clone(),
            key: text.as_ref().map(|text| read_key(text, &user).key),
            others: held.into_iter().filter(|other| *other != user).collect(),
            user,
            users,
            keys: keys.unwrap_or_default(),
        });
    }
    // Unseen key holders matter only if a keyring has other users or a key is being rotated.
    let is_changed =
        |keys: &Option<Fingerprints>| keys.as_ref().is_some_and(|keys| keys.pending.is_some());
    let matters =
        storages.iter().any(|one| !one.others.is_empty() || one.keys.values().any(is_changed));
    let nodes = if matters { Some(ask_nodes(root)?) } else { None };
    let (disks, silent) = read_disks(root, &config, nodes.as_ref(), limit)?;
    let record = read_config(root.path(RECORD)).unwrap_or_default();
    let connected_before = connected_before(&record);
    let nodes = nodes.unwrap_or_default();
    Ok(KeyFacts { storages, disks, silent, nodes, connected_before, files })
}

/// Returns the key fingerprints of these users and of all connected users. The map is empty without
/// admin access.
fn keys<'u>(
    users: &'u ClusterUsers,
    named: impl Iterator<Item = &'u String>,
    limit: Duration,
) -> BTreeMap<String, Option<Fingerprints>> {
    let Some(administrator) = &users.administrator else { return BTreeMap::new() };
    let connected = users.clients.known().into_iter().flatten().map(|client| &client.user);
    let names = named.chain(connected).cloned().collect();
    read_fingerprints(administrator, names, limit).known().cloned().unwrap_or_default()
}

/// The guests' disks that have watchers, and those that may be open without Ceph seeing it.
type WatchedDisks = (Vec<OpenDisk>, Vec<SilentDisk>);

/// `nodes` is `None` if silent clients do not matter.
fn read_disks(
    root: &Root,
    config: &StorageConfig,
    nodes: Option<&Answers>,
    limit: Duration,
) -> Result<WatchedDisks> {
    let mut guests = Vec::<Guest>::new();
    let mut silent = Vec::new();
    for file in all_guests(root)? {
        match guest::load(root, &file, config) {
            Ok(guest) => guests.push(guest),
            Err(failure) => {
                let why = format!("the disks of guest {} are not known: {failure}", file.vmid);
                let until = format!("{} can be read", file.file);
                let cause = SilentCause::Disk { why, until };
                silent.push(SilentDisk { guest: file.vmid, storage: None, client: None, cause });
            }
        }
    }
    let images = guests.iter().map(|guest| guest.disks.len()).sum::<usize>();
    let limit = limit + PER_IMAGE * u32::try_from(images).unwrap_or(u32::MAX);
    let (surveys, ..) = read_without_outage(root, Duration::ZERO, || {
        let survey_options = SurveyOptions {
            config,
            index: &Index::read(root, config)?,
            list: false,
            changes: false,
            limit,
            on_image: &|| (),
            off: &|_, _| false,
        };
        survey_guests(root, guests.clone(), &survey_options)
    })?;
    if let Some(nodes) = nodes {
        let new = Err(unasked("it is new"));
        let node = |survey: &Survey| nodes.get(&survey.guest.node).unwrap_or(&new);
        silent.extend(surveys.iter().flat_map(|survey| silent_disks(survey, node(survey))));
    }
    Ok((surveys.iter().flat_map(open).collect(), silent))
}

fn open(survey: &Survey) -> impl Iterator<Item = OpenDisk> {
    let guest = &survey.guest;
    survey.disks.iter().filter_map(move |facts| {
        let watchers = facts.facts()?.watchers.known().filter(|watchers| !watchers.is_empty())?;
        Some(OpenDisk {
            guest: guest.vmid,
            kind: guest.kind,
            node: guest.node.clone(),
            disk: facts.disk.key.clone(),
            storage: facts.disk.storage.clone(),
            access: facts.disk.access,
            clients: watchers.iter().map(|watcher| watcher.client).collect(),
            key: None,
        })
    })
}

/// Lists the other keyrings and the CephFS storages, each with its user. Skips the keyring that
/// QEMU finds by user name, since that one serves the RBD storages too.
fn files(root: &Root) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for directory in ["/etc/ceph", "/etc/pve/priv"] {
        let Ok(entries) = std::fs::read_dir(root.path(directory)) else { continue };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if Path::new(&name).extension().is_none_or(|extension| extension != "keyring") {
                continue;
            }
            let for_qemu = |user: &String| {
                directory != "/etc/ceph"
                    && user != ADMIN
                    && name == format!("ceph.client.{user}.keyring")
            };
            let users = holders(&read_config(entry.path()).unwrap_or_default()).into_iter();
            let users = users.filter(|user| !for_qemu(user));
            found.extend(users.map(|user| (format!("{directory}/{name}"), user)));
        }
    }
    let config = root.read_text("/etc/pve/storage.cfg").ok().flatten().unwrap_or_default();
    found.extend(file_systems(&config));
    found.sort();
    found
}

/// The storages of type cephfs in storage.cfg, and their users.
fn file_systems(config: &str) -> Vec<(String, String)> {
    let user = |section: Section| {
        let user = section.get("username").unwrap_or(ADMIN).to_owned();
        (format!("storage {}", section.id), user)
    };
    sections(config).into_iter().filter(|section| section.kind == "cephfs").map(user).collect()
}

/// A node's answer to `keys --here`: which components support aes256k keys, and what may be holding
/// a key. `None` means unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTypeSupport {
    pub node: String,
    /// Ceph's libraries. Those without support reject the entire keyring if it contains such a key.
    pub libraries: Option<bool>,
    /// The kernel, for disks that it maps.
    pub kernel: Option<bool>,
    /// Proxmox VE's own check of keyrings.
    pub check: Option<bool>,
    /// The node's guests and kernel mappings.
    pub in_use: Reading<NodeUse>,
}

impl KeyTypeSupport {
    /// Reads the facts of this node.
    pub fn read(root: &Root) -> Result<Self> {
        let kernel = krbd::gather(root);
        let by_version = (kernel.version != (0, 0)).then(|| !key_types::unlikely(kernel.version));
        Ok(Self {
            node: node_name(root)?,
            libraries: ffi::release().and_then(|release| knows_aes256k(&release)),
            kernel: kernel.takes_aes256k.known().copied().or(by_version),
            check: installed_check(root).known().map(accepts_aes256k),
            in_use: NodeUse::read(root, &kernel).into(),
        })
    }

    /// Names the first component that cannot use an aes256k key. With `may_be`, unknown support
    /// counts too. `by_kernel` says whether the disks are opened through krbd.
    pub fn why_not(&self, by_kernel: bool, may_be: bool) -> Option<String> {
        let kernel = if by_kernel { self.kernel } else { Some(true) };
        let all = [
            (self.libraries, "Ceph's libraries"),
            (kernel, "the kernel"),
            (self.check, "Proxmox VE's check of keyrings"),
        ];
        let unfit = |takes: &Option<bool>| takes.map_or(may_be, |takes| !takes);
        let (takes, what) = all.into_iter().find(|(takes, _)| unfit(takes))?;
        let how = if takes.is_some() { "cannot" } else { "may not be able to" };
        Some(format!("{what} on {} {how} use it", self.node))
    }
}

/// Since 19.2.6, 20.2.4 and 21.2.
fn knows_aes256k(release: &str) -> Option<bool> {
    let mut numbers = release.split(['.', '-']).map(str::parse::<u32>);
    let release = (numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?);
    Some(match release.0 {
        19 => release >= (19, 2, 6),
        20 => release >= (20, 2, 4),
        major => major > 20,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_know_the_new_type_since_their_own_fix() {
        for (release, knows) in [
            ("16.2.15", Some(false)),
            ("19.2.5", Some(false)),
            ("19.2.6-pve1", Some(true)),
            ("20.2.3", Some(false)),
            ("20.2.4", Some(true)),
            ("21.2.0", Some(true)),
            ("nonsense", None),
        ] {
            assert_eq!(knows_aes256k(release), knows, "{release}");
        }
    }

    #[test]
    fn storages_of_file_systems_have_users_too() {
        let config = "cephfs: a\n\tpath /a\n\nrbd: b\n\tusername x\n\ncephfs: c\n\tusername vms\n";
        let expected = [("storage a", "admin"), ("storage c", "vms")];
        let expected = expected.map(|(id, user)| (id.to_owned(), user.to_owned()));
        assert_eq!(file_systems(config), expected);
    }

    #[test]
    fn a_kernel_that_maps_nothing_need_not_take_the_key() {
        let fit = KeyTypeSupport {
            node: "a".into(),
            libraries: Some(true),
            kernel: Some(false),
            check: Some(true),
            in_use: Reading::Known(NodeUse::default()),
        };
        assert_eq!(fit.why_not(false, true), None);
        assert_eq!(fit.why_not(true, false).as_deref(), Some("the kernel on a cannot use it"));
        let unknown = KeyTypeSupport { check: None, ..fit };
        assert_eq!(unknown.why_not(false, false), None);
        let expected = Some("Proxmox VE's check of keyrings on a may not be able to use it");
        assert_eq!(unknown.why_not(false, true).as_deref(), expected);
    }
}
