//! This node's krbd clients, and which of them a new map of a disk would share.

use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::image::ImageReading;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::client::{ClientIdentity, PlainMap, Sharing};
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::blocklist::BlocklistEntry;
use std::collections::BTreeMap;

/// A kernel client on this node, with its mappings.
pub struct KernelClientUse<'a> {
    /// Its address, `10.0.0.1:0/492268007`.
    pub address: &'a str,
    pub fsid: &'a str,
    /// What is mapped through it; at least one.
    pub mappings: Vec<&'a Mapping>,
    /// The blocklist entry that matches it, if it is dead.
    pub entry: Option<&'a BlocklistEntry>,
    /// The options that the kernel compares when it decides whether to share a client.
    pub identity: ClientIdentity,
}

/// All kernel clients of this node, in the order of their addresses.
pub fn clients(survey: &Survey) -> Vec<KernelClientUse<'_>> {
    let mut found: BTreeMap<(&str, &str), Vec<&Mapping>> = BTreeMap::new();
    for mapping in survey.mappings() {
        found.entry((&mapping.client_address, &mapping.fsid)).or_default().push(mapping);
    }
    let dead: BTreeMap<u32, &BlocklistEntry> =
        survey.dead_mappings().map(|(mapping, entry)| (mapping.id, entry)).collect();
    let clients = found.into_iter().filter_map(|((address, fsid), mappings)| {
        let entry = mappings.iter().find_map(|mapping| dead.get(&mapping.id).copied());
        // All mappings describe the same client. Prefer one whose options could be read.
        let identities = mappings.iter().map(|mapping| ClientIdentity::of_mapping(mapping));
        let identity = identities.min_by_key(ClientIdentity::doubts)?;
        Some(KernelClientUse { address, fsid, mappings, entry, identity })
    });
    clients.collect()
}

impl KernelClientUse<'_> {
    /// Describes the client: `client at 10.0.0.1:0/5`. Map options are included where they
    /// distinguish it: `client with rxbounce at 10.0.0.1:0/6`.
    pub fn told(&self, all: &[Self]) -> String {
        format!("client{} at {}", self.with(all), self.address)
    }

    /// Returns the part of [`Self::told`] that distinguishes this client: ` with rxbounce`, or
    /// nothing.
    pub fn with(&self, all: &[Self]) -> String {
        let shared = |other: &&Self| other.fsid == self.fsid && !other.identity.is_private();
        let mut others =
            all.iter().filter(shared).filter(|other| other.address != self.address).peekable();
        let several = others.peek().is_some();
        let users = others.any(|other| other.identity.user() != self.identity.user());
        let name = self.identity.user().filter(|_| users).map(|user| format!("name={user}"));
        let options = Some(self.identity.told()).filter(|options| !options.is_empty());
        let words: Vec<String> = name.into_iter().chain(options).collect();
        match words.as_slice() {
            [] if several && self.identity.doubts() == 0 => " without options".to_owned(),
            [] => String::new(),
            words => format!(" with {}", words.join(", ")),
        }
    }
}

/// Whether a map by Proxmox VE would share this client. `all` lists this node's clients.
pub fn takes(
    survey: &Survey,
    disk: &DiskFacts,
    client: &KernelClientUse<'_>,
    all: &[KernelClientUse<'_>],
) -> Sharing {
    takes_with(survey, disk, disk.map_options.as_ref(), client, all)
}

/// The same if `defaults` were the image's `rbd_default_map_options`.
pub fn takes_with(
    survey: &Survey,
    disk: &DiskFacts,
    defaults: Option<&Reading<String>>,
    client: &KernelClientUse<'_>,
    all: &[KernelClientUse<'_>],
) -> Sharing {
    let by_map = |rxbounce| match requested(survey, disk, defaults, rxbounce) {
        Some(wanted) => shares(survey, disk, &wanted, client, all),
        None => Sharing::No("the kernel does not map it".to_owned()),
    };
    let last_map = by_map(rxbounce(survey, disk));
    // Proxmox VE first maps a cloud-init image without options, to write it.
    if disk.disk.role == Role::Cloudinit { last_map.or(by_map(false)) } else { last_map }
}

/// Whether a map of the disk that asks for `wanted` would share this client.
fn shares(
    survey: &Survey,
    disk: &DiskFacts,
    wanted: &ClientIdentity,
    client: &KernelClientUse<'_>,
    all: &[KernelClientUse<'_>],
) -> Sharing {
    let sharing = wanted.takes(&client.identity);
    if sharing != Sharing::Yes {
        return sharing;
    }
    // Of two similar clients, the kernel shares the one with the same key, but does not show which
    // that is.
    let twin = all.iter().find(|other| {
        (other.address, other.fsid) != (client.address, client.fsid)
            && wanted.takes(&other.identity) == Sharing::Yes
    });
    if let Some(twin) = twin {
        let why =
            format!("the client at {} looks like it, so their keys are not the same", twin.address);
        return Sharing::Unknown(why);
    }
    let written = survey.storage_of(disk).and_then(|storage| storage.keyring_written);
    let last = client.mappings.iter().map(|mapping| mapping.made_at).max().flatten();
    match (written, last) {
        (Some(written), Some(last)) if written > last => Sharing::Unknown(
            "the storage's keyring was written after the client's last map".to_owned(),
        ),
        _ => Sharing::Yes,
    }
}

/// What the map for the guest asks the kernel for; `None` where there is nothing that the kernel
/// would map, or its cluster is not known.
pub(crate) fn wanted(survey: &Survey, disk: &DiskFacts) -> Option<ClientIdentity> {
    requested(survey, disk, disk.map_options.as_ref(), rxbounce(survey, disk))
}

fn requested(
    survey: &Survey,
    disk: &DiskFacts,
    defaults: Option<&Reading<String>>,
    rxbounce: bool,
) -> Option<ClientIdentity> {
    let there = matches!(disk.reading, Some(ImageReading::Found(_) | ImageReading::Unknown(_)));
    let storage = survey.storage_of(disk)?;
    let cluster = survey.cluster_facts(disk)?;
    let unread =
        Reading::Unknown(Failure::new("read the defaults of rbd map", "it was not looked for"));
    let map = PlainMap {
        fsid: &cluster.fsid,
        user: &storage.connection.user,
        keyring: storage.connection.offers_key(),
        rxbounce,
        defaults: defaults.unwrap_or(&unread),
        release: survey.node.rbd_release.as_ref().unwrap_or(&unread),
    };
    (there && disk.disk.access == RbdDriver::Krbd).then(|| ClientIdentity::of_map(&map))
}

/// PVE maps the disks of Windows guests with `rxbounce`, since libpve-storage-perl 9.0.16 (bug
/// 5779).
pub fn rxbounce(survey: &Survey, disk: &DiskFacts) -> bool {
    disk.disk.krbd_storage && survey.guest.is_windows() && !survey.guest.lacks_rxbounce
}
