//! Builds a survey from Proxmox VE's config files, this node's kernel, and the Ceph clusters that
//! hold the guest's disks. The clusters are queried in parallel.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Reading, error_text};
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::conf::settings;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::pools::{ListedPool, ListedPools, PoolName};
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::client_evidence::ClientEvidence;
use crate::facts::krbd::{KernelFacts, Mapping};
use crate::facts::lock_owner::owner_without_watch;
use crate::facts::previous_boot_clients;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest, RbdDriver};
use crate::facts::pve::members::OwnerAway;
use crate::facts::pve::own_snippet::ours;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{
    BeyondDisks, DiskFacts, MappingUsers, NodeFacts, SCHEMA, StorageFacts, Survey,
};
use crate::facts::watcher_location::{ITS_KERNEL, WatcherLocation};
use crate::journal::run_lock;
use crate::rbd::spec::Spec;
use crate::read::ceph::caps::{find_caps, find_caps_as_admin};
use crate::read::ceph::cluster::{ClusterQuery, read_all};
use crate::read::ceph::default_client::is_reached_by_default;
use crate::read::ceph::sharing::share;
use crate::read::ceph::{mon_reachability, qemu_keyring, session};
use crate::read::fsids::Fsids;
use crate::read::keyring::keyring_facts;
use crate::read::krbd::holders::holders_of;
use crate::read::krbd::programs::{self, Programs};
use crate::read::krbd::{self, device, module};
use crate::read::node_addresses::NodeAddresses;
use crate::read::pve::connection::connection;
use crate::read::pve::keyring::{self, KeyringPattern};
use crate::read::pve::load::{Index, load_for};
use crate::read::pve::local_resources::left_behind;
use crate::read::pve::members::Members;
use crate::read::pve::node::{GuestFile, node_name, quorate, running};
use crate::read::pve::start_config::WhichStart;
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::{guest_flock, ha, io_error_status, qemu, snippet};
use crate::read::{
    client_evidence, cloudinit_recreate, daemons, disabled_features, exclusive_open,
    krbd_map_options, lost_watch, open_failure_causes, other_pools, owner_search, qemu_ports,
    renamed_images, write_permission,
};
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::{Context, Result};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::time::Duration;

/// Surveys a guest with all its images, or `only` one, skipping disks on storages that are `off`.
/// Anything Ceph has not answered within `limit` is unknown. `search_limit` bounds the search of
/// all pools for lock owners. For `changes`, see [`SurveyOptions`].
pub fn survey_guest(
    root: &Root,
    (vmid, start): (u32, WhichStart),
    only: Option<&Spec>,
    (limit, search_limit): (Duration, Duration),
    changes: bool,
    off: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Survey> {
    let (guest, config) = load_for(root, vmid, start)?;
    let index = if only.is_none() { Index::read(root, &config)? } else { Index::default() };
    let fleet = SurveyOptions {
        config: &config,
        index: &index,
        list: false,
        changes,
        limit,
        on_image: &|| (),
        off: &|_, storage| off(storage),
    };
    let (mut surveys, ..) =
        Gathering { root, fleet: &fleet, only, search_limit }.at(vec![guest])?;
    surveys.pop().context("no guest was checked; this is a bug in rbd-preflight")
}

/// Refreshes an earlier survey from Proxmox VE's files and the kernel, without querying Ceph.
/// Returns `None` if the guest's config has changed.
pub fn resurvey_node(root: &Root, previous: &Survey, start: WhichStart) -> Result<Option<Survey>> {
    let (guest, config) = load_for(root, previous.guest.vmid, start)?;
    if guest != previous.guest {
        return Ok(None);
    }
    let index = Index::read(root, &config)?;
    let node = NodeFacts {
        whereabouts: previous.node.whereabouts.clone(),
        rbd_release: previous.node.rbd_release.clone(),
        qemu: previous.node.qemu.clone(),
        client_evidence: previous.node.client_evidence.clone(),
        ..node_facts(
            root,
            &config,
            &guest,
            &previous.node.name,
            (quorate(root), krbd::gather(root)),
        )
    };
    let mut survey =
        Survey { node, taken_at: time::now().as_secs(), history: Vec::new(), ..previous.clone() };
    let fsids = Fsids::read(root, &config, &previous.storages, &previous.clusters);
    let image_users = ImageUsers { index: &index, fsids: &fsids };
    look_at_mappings(root, &image_users, std::slice::from_mut(&mut survey));
    lost_watch::exempt_new_devices(&mut survey, previous);
    Ok(Some(survey))
}

/// Options for surveying several guests.
pub struct SurveyOptions<'a> {
    pub config: &'a StorageConfig,
    /// The images referenced by the configs of all guests in the cluster.
    pub index: &'a Index,
    /// Whether to list the images in the pools of this node's storages too.
    pub list: bool,
    /// Whether an image is about to be changed. If so, more images are searched for a lock's owner.
    pub changes: bool,
    /// How long Ceph has to answer.
    pub limit: Duration,
    /// Called for each image that was read.
    pub on_image: &'a (dyn Fn() + Sync),
    /// Whether to leave out a guest's disks on a storage.
    pub off: &'a (dyn Fn(u32, &str) -> bool + Sync),
}

/// The images that guests use, and the clusters of their storages.
struct ImageUsers<'a> {
    index: &'a Index,
    fsids: &'a Fsids,
}

impl<'a> ImageUsers<'a> {
    /// The guests that may use an image of a cluster.
    fn by(&self, fsid: &str, spec: &Spec) -> impl Iterator<Item = &'a GuestFile> {
        let here = |(guest, storage): (&'a GuestFile, &str)| {
            self.fsids.may_be(storage, fsid).then_some(guest)
        };
        let guests = self.index.naming(spec).filter_map(here);
        guests.map(|guest| (guest.vmid, guest)).collect::<BTreeMap<_, _>>().into_values()
    }
}

/// Surveys several guests, with one connection per cluster and one read per shared image. Returns
/// the surveys in the order of the guests, the pool listings, and the storages' fsids.
pub fn survey_guests(
    root: &Root,
    guests: Vec<Guest>,
    fleet: &SurveyOptions<'_>,
) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
    let (mut surveys, names, fsids) =
        Gathering { root, fleet, only: None, search_limit: fleet.limit }.at(guests)?;
    exclusive_open::probe_exclusive_opens(root, &mut surveys);
    Ok((surveys, names, fsids))
}

struct Gathering<'a> {
    root: &'a Root,
    fleet: &'a SurveyOptions<'a>,
    /// The only image to read.
    only: Option<&'a Spec>,
    /// The time limit for searching all images of the pools for a lock's owner.
    search_limit: Duration,
}

impl Gathering<'_> {
    fn at(&self, guests: Vec<Guest>) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
        let _shared = session::SharedSessions::begin();
        let (root, &SurveyOptions { config, index, limit, .. }) = (self.root, self.fleet);
        let own: Vec<Vec<DiskFacts>> = guests.iter().map(|guest| self.disks(guest)).collect();
        let counts: Vec<usize> = own.iter().map(Vec::len).collect();
        let mut disks: Vec<DiskFacts> = own.into_iter().flatten().collect();
        let node = node_name(root)?;
        let ((storages, clusters), names) = self.ask_ceph(&node, &mut disks);
        let (quorate, kernel) = (quorate(root), krbd::gather(root));
        let mut disks = disks.into_iter();
        let mut surveys = Vec::with_capacity(guests.len());
        for (guest, count) in guests.into_iter().zip(counts) {
            let disks: Vec<DiskFacts> = disks.by_ref().take(count).collect();
            let (storages, clusters) = storages_and_clusters_of(&disks, &storages, &clusters);
            surveys.push(Survey {
                schema: SCHEMA,
                taken_at: time::now().as_secs(),
                node: node_facts(root, config, &guest, &node, (quorate.clone(), kernel.clone())),
                guest,
                storages,
                clusters,
                disks,
                history: Vec::new(),
                checked_despite: Vec::new(),
            });
        }
        client_evidence::add_client_evidence(root, &mut surveys, limit);
        surveys.iter_mut().for_each(previous_boot_clients::add_dead_clients);
        let fsids = Fsids::read(root, config, &storages, &clusters);
        let image_users = ImageUsers { index, fsids: &fsids };
        look_at_mappings(root, &image_users, &mut surveys);
        krbd_map_options::add_client_facts(&mut surveys, limit);
        daemons::look_for_mirrors(&mut surveys, limit);
        cloudinit_recreate::add_lost_data_pools(&mut surveys, limit);
        if self.only.is_none() {
            renamed_images::add_renamed_images(root, &mut surveys, limit);
            let (storages, off) = ((config, &fsids), self.fleet.off);
            other_pools::add_images_elsewhere(root, storages, off, &mut surveys, limit);
        }
        daemons::look_for_managers(root, &mut surveys, limit);
        let search = (self.search_limit, self.fleet.changes);
        owner_search::add_lock_owners(root, config, &fsids, &mut surveys, search);
        disabled_features::add_disabled_features(root, &mut surveys);
        let places = LazyCell::new(|| NodeAddresses::read(root));
        let programs = LazyCell::new(|| programs::of_ceph(root));
        for survey in &mut surveys {
            add_sharing_guests(&image_users, survey);
            survey.node.whereabouts = watcher_locations(&places, &programs, &image_users, survey);
        }
        lost_watch::add_lost_watches(root, &mut surveys);
        look_for_module(root, &mut surveys);
        look_for_own_runs(root, &mut surveys);
        look_for_caps(root, &mut surveys, limit);
        write_permission::add_write_rights(&mut surveys, limit);
        open_failure_causes::add_obstacles(&mut surveys, limit);
        qemu_ports::add_qemu_ports(root, &mut surveys);
        look_for_qemus_keys(root, &mut surveys, limit);
        look_for_device_fsids(root, &mut surveys);
        ask_qemus(root, &mut surveys);
        Ok((surveys, names, fsids))
    }

    /// The guest's disks that are to be read.
    fn disks(&self, guest: &Guest) -> Vec<DiskFacts> {
        let wanted = |disk: &&Disk| {
            self.only.is_none_or(|spec| disk.spec().as_ref() == Some(spec))
                && !(self.fleet.off)(guest.vmid, &disk.storage)
        };
        let disks = guest.disks.iter().filter(wanted).map(|disk| DiskFacts {
            shared_with: Vec::new(),
            taken_off: None,
            disk: disk.clone(),
            reading: None,
            namesakes: Vec::new(),
            elsewhere: Vec::new(),
            obstacle: Lookup::Unknown,
            lost_data_pool: Lookup::Unknown,
            linked_device: None,
            file_at_link: Lookup::Unknown,
            unwatched_for: Lookup::Unknown,
            own_run: None,
            map_options: None,
            lock_owner: None,
            mirror_daemons: None,
            manager: None,
        });
        disks.collect()
    }

    /// Reads the images of all disks, querying the clusters in parallel over one connection each.
    fn ask_ceph(&self, node: &str, disks: &mut [DiskFacts]) -> (StoragesAndClusters, ListedPools) {
        let &SurveyOptions { config, list, limit, on_image, .. } = self.fleet;
        let ids: BTreeSet<&str> = disks.iter().map(|disk| disk.disk.storage.as_str()).collect();
        let listed = config.rbd.iter().filter(|storage| list && storage.is_on(node));
        let listed: BTreeSet<&str> = listed.map(|storage| storage.id.as_str()).collect();
        let (mut storages, mut clusters) = StoragesAndClusters::default();
        let (mut reachable, mut connections) = (Vec::new(), Vec::new());
        let check = keyring::installed_check(self.root);
        let mut add = |section: &RbdStorage, connection, cluster| {
            storages.insert(section.id.clone(), storage(section, connection, cluster, &check));
        };
        for section in ids.union(&listed).filter_map(|id| config.rbd(id)) {
            match connection(self.root, section) {
                Ok(connection) => {
                    reachable.push(section);
                    connections.push(connection);
                }
                Err(failure) => {
                    add(section, Connection::unknown(section), clusters.len());
                    clusters.push(Reading::Unknown(failure));
                }
            }
        }
        let shared = share(&connections);
        for ((section, connection), index) in reachable.into_iter().zip(connections).zip(&shared.of)
        {
            add(section, connection, clusters.len() + index);
        }
        let queries = (clusters.len()..).take(shared.connections.len()).map(|cluster| {
            let here = |id: &str| storages.get(id).filter(|storage| storage.cluster == cluster);
            let disks = disks.iter().filter(|disk| here(&disk.disk.storage).is_some());
            let specs: BTreeSet<Spec> = disks.filter_map(DiskFacts::spec).collect();
            let storages = listed.iter().filter_map(|id| here(id));
            let pools: BTreeSet<PoolName> =
                storages.map(|storage| owner_search::pool_of(&storage.section)).collect();
            (Vec::from_iter(specs), Vec::from_iter(pools))
        });
        let queries: Vec<(Vec<Spec>, Vec<PoolName>)> = queries.collect();
        let asked = shared.connections.iter().zip(&queries);
        let readings = for_each(asked, usize::MAX, |(connection, (specs, pools))| {
            let wish = ClusterQuery { specs, pools };
            let read = || read_all(connection, &wish, limit, on_image);
            mon_reachability::beside(connection, limit, read, |(read, _)| unanswered(read))
        });
        let mut names = ListedPools::new();
        for (reading, (specs, pools)) in readings.into_iter().zip(&queries) {
            let ((reading, listed), way) =
                reading.unwrap_or_else(|failure| ((Reading::Unknown(failure), Vec::new()), None));
            let (facts, images) = by_image(reading, specs);
            let own = storages.iter_mut().filter(|(_, storage)| storage.cluster == clusters.len());
            for (id, storage) in own {
                storage.way.clone_from(&way);
                for disk in disks.iter_mut().filter(|disk| disk.disk.storage == *id) {
                    disk.reading = disk.spec().and_then(|spec| images.get(&spec).cloned());
                }
            }
            let fsid = facts.known().map(|facts| &facts.fsid);
            let listed = pools.iter().cloned().zip(listed);
            names.extend(listed.map(|(pool, names)| ListedPool {
                fsid: fsid.cloned(),
                pool,
                names,
            }));
            clusters.push(facts);
        }
        ((storages, clusters), names)
    }
}

/// Records which other guests use each disk's image. The same name in two clusters means two
/// different images (Proxmox VE bug 3969).
fn add_sharing_guests(image_users: &ImageUsers, survey: &mut Survey) {
    let own = survey.guest.vmid;
    for disk in &mut survey.disks {
        let Some(spec) = disk.spec() else { continue };
        let same = |storage: &str| image_users.fsids.same(storage, &disk.disk.storage);
        let others = image_users
            .index
            .naming(&spec)
            .filter(|(guest, storage)| guest.vmid != own && same(storage));
        let others: BTreeSet<u32> = others.map(|(guest, _)| guest.vmid).collect();
        disk.shared_with = others.into_iter().collect();
    }
}

/// Collects the facts about this node, except for the users of its mappings.
fn node_facts(
    root: &Root,
    config: &StorageConfig,
    guest: &Guest,
    name: &str,
    (quorate, kernel): (Reading<bool>, KernelFacts),
) -> NodeFacts {
    let earlier = guest.hookscript.as_deref().and_then(ours).and_then(|ours| ours.earlier);
    let here = guest.node == name;
    let snippets = if here {
        snippet::check_snippets(root, config, guest, earlier.as_deref())
    } else {
        Vec::new()
    };
    let owner_away =
        if here { None } else { owner_away(root, guest, quorate == Reading::Known(true)) };
    NodeFacts {
        ha_error: ha::is_in_error_state(root, guest.kind, guest.vmid),
        lock_task: None,
        left_behind: match owner_away {
            Some(_) => left_behind(root, config, guest, name),
            None => Vec::new(),
        },
        owner_away,
        snippets,
        name: name.to_owned(),
        quorate,
        running: running(root, guest.kind, guest.vmid),
        kernel,
        mapping_users: BTreeMap::new(),
        whereabouts: BTreeMap::new(),
        rbd_release: None,
        qemu: None,
        client_evidence: ClientEvidence::default(),
        beyond_disks: BeyondDisks::default(),
    }
}

/// Returns why the guest cannot be started on the node that owns its config. Returns `None` for HA
/// guests, because HA relocates them itself.
fn owner_away(root: &Root, guest: &Guest, is_quorate: bool) -> Option<OwnerAway> {
    let is_managed = ha::managed(root).ok()?.contains_key(&guest.vmid);
    if is_managed || !is_quorate {
        return None;
    }
    let is_alone = !root.exists("/etc/pve/corosync.conf").ok()?;
    Members::read(root).ok()??.owner_away(&guest.node, is_alone)
}

/// Returns only the storages and clusters that these disks use, with the clusters renumbered.
fn storages_and_clusters_of(
    disks: &[DiskFacts],
    storages: &BTreeMap<String, StorageFacts>,
    clusters: &[Reading<ClusterFacts>],
) -> StoragesAndClusters {
    let used: BTreeSet<&str> = disks.iter().map(|disk| disk.disk.storage.as_str()).collect();
    let own: Vec<(&str, &StorageFacts)> =
        used.into_iter().filter_map(|id| Some((id, storages.get(id)?))).collect();
    let kept: BTreeSet<usize> = own.iter().map(|(_, storage)| storage.cluster).collect();
    let renumbered = own.into_iter().map(|(id, storage)| {
        let cluster = kept.range(..storage.cluster).count();
        (id.to_owned(), StorageFacts { cluster, ..storage.clone() })
    });
    (renumbered.collect(), kept.iter().filter_map(|at| clusters.get(*at).cloned()).collect())
}

/// Checks whether the kernel's rbd module can be loaded, if a disk needs it. Loads nothing.
fn look_for_module(root: &Root, surveys: &mut [Survey]) {
    let needed =
        |survey: &&mut Survey| survey.disks.iter().any(|disk| disk.disk.access == RbdDriver::Krbd);
    let mut needing = surveys.iter_mut().filter(needed).peekable();
    let Some(first) = needing.peek() else { return };
    let failure = module::loadable(root, &first.node.kernel).and_then(Result::err);
    let failure = failure.map(|error| error_text(&error));
    needing.for_each(|survey| survey.node.kernel.load_failure.clone_from(&failure));
}

/// Checks, for each image with watchers, whether another run of this tool is working on it.
fn look_for_own_runs(root: &Root, surveys: &mut [Survey]) {
    for survey in surveys {
        for index in 0..survey.disks.len() {
            let watchers = survey.disks[index].facts().and_then(|facts| facts.watchers.known());
            let watched = watchers.is_some_and(|watchers| !watchers.is_empty());
            let run = survey.identity(&survey.disks[index]).filter(|_| watched);
            survey.disks[index].own_run = run.and_then(|image| run_lock::changing_run(root, image));
        }
    }
}

/// Checks that QEMU finds the right keys for the disks it opens through librbd. QEMU is not given
/// the keyring that `rbd` gets.
fn look_for_qemus_keys(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let installed = LazyCell::new(|| qemu::installed(root));
    let mut tried: BTreeMap<String, Reading<bool>> = BTreeMap::new();
    for survey in surveys {
        let Survey { guest, storages, disks, clusters, .. } = survey;
        let opened = |id: &str| {
            disks
                .iter()
                .any(|disk| disk.disk.storage == id && disk.disk.access == RbdDriver::Librbd)
        };
        let by_blockdev = || qemu::by_blockdev(guest, &installed);
        for (_, storage) in storages.iter_mut().filter(|(id, _)| opened(id)) {
            let connection = &storage.connection;
            storage.qemu_keyring = qemu_keyring::lacking(connection)
                .map(|lacking| NoKeyForQemu { by_blockdev: by_blockdev(), ..lacking });
            let Some(second) = qemu_keyring::second_key(connection) else { continue };
            let by_blockdev = by_blockdev();
            // Testing the second key proves nothing if the storage's own key cannot connect either.
            let reached = clusters.get(storage.cluster).and_then(Reading::known).is_some();
            let accepted = (!second.same && reached && by_blockdev != Some(false)).then(|| {
                let accepted = || qemu_keyring::is_accepted(connection, &second.path, limit);
                tried.entry(storage.section.id.clone()).or_insert_with(accepted).clone()
            });
            storage.second_key = Some(SecondKey { accepted, by_blockdev, ..second });
        }
    }
}

/// Compares each cluster's fsid with the one in this node's ceph.conf. Proxmox VE builds device
/// paths from the latter (`get_rbd_dev_path` in its RBDPlugin); Ceph itself does not need it there.
fn look_for_device_fsids(root: &Root, surveys: &mut [Survey]) {
    let text = LazyCell::new(|| root.read_text("/etc/pve/ceph.conf"));
    for Survey { storages, clusters, .. } in surveys {
        let own = storages.values_mut().filter(|storage| storage.connection.mon_host.is_none());
        for storage in own {
            let cluster = clusters.get(storage.cluster).and_then(Reading::known);
            let (Some(cluster), Ok(text)) = (cluster, &*text) else {
                storage.device_fsid = Lookup::Unknown;
                continue;
            };
            let Some(text) = text else { continue };
            let mut lines = settings(text, "fsid").into_iter();
            let named = lines.rfind(|setting| setting.section == "global");
            let named = named.map(|setting| setting.value).unwrap_or_default();
            storage.device_fsid = Lookup::known((named != cluster.fsid).then_some(named));
        }
    }
}

/// Queries QEMU for the status of each VM running on this node.
fn ask_qemus(root: &Root, surveys: &mut [Survey]) {
    let runs = |survey: &&Survey| {
        survey.guest.kind == Kind::Qemu && survey.node.running == Reading::Known(true)
    };
    let vmids: Vec<u32> = surveys.iter().filter(runs).map(|survey| survey.guest.vmid).collect();
    let mut answers = io_error_status::read_all(root, &vmids);
    surveys.iter_mut().for_each(|survey| survey.node.qemu = answers.remove(&survey.guest.vmid));
}

/// Reads the caps of the storages' Ceph users. They matter when a lock is stale, since breaking it
/// requires permission to blocklist, and when an OSD has refused an operation. Otherwise they are
/// read only if that is cheap.
fn look_for_caps(root: &Root, surveys: &mut [Survey], limit: Duration) {
    let mut known: BTreeMap<(String, bool), Option<Reading<Caps>>> = BTreeMap::new();
    for survey in surveys {
        let needed = |disk: &&DiskFacts| {
            disk.failure().is_some_and(Failure::is_refusal) || owner_without_watch(disk).is_some()
        };
        let needed: BTreeSet<String> =
            survey.disks.iter().filter(needed).map(|disk| disk.disk.storage.clone()).collect();
        for (id, storage) in &mut survey.storages {
            let reached = survey.clusters.get(storage.cluster).and_then(Reading::known).is_some();
            let connection = &storage.connection;
            let needed = needed.contains(id);
            let find = || match needed {
                true => Some(find_caps(root, connection, &connection.user, limit)),
                false if reached => find_caps_as_admin(root, connection, limit),
                false => None,
            };
            storage.caps = known.entry((id.clone(), needed)).or_insert_with(find).clone();
        }
    }
}

/// Locates the clients that have the guest's images open, keyed by client address.
fn watcher_locations(
    places: &impl Deref<Target = NodeAddresses>,
    programs: &impl Deref<Target = Programs>,
    named: &ImageUsers,
    survey: &Survey,
) -> BTreeMap<String, WatcherLocation> {
    let watchers = owner_search::watchers(std::slice::from_ref(survey));
    let found = watchers.filter_map(|(fsid, spec, address)| {
        if is_here(survey, places, fsid, address) {
            let place = match survey.is_kernels(address) {
                true => WatcherLocation::ThisNode(Some(ITS_KERNEL.to_owned())),
                false => {
                    let guests: Vec<u32> = named.by(fsid, &spec).map(|guest| guest.vmid).collect();
                    match programs.place_of(&spec, &guests) {
                        named @ WatcherLocation::ThisNode(Some(_)) => named,
                        _ if places.is_foreign(address) => WatcherLocation::BehindNat,
                        place => place,
                    }
                }
            };
            return Some((address.to_owned(), place));
        }
        let node = places.node_of(address)?;
        let there = |guest: &&GuestFile| guest.node == node;
        let guests: Vec<String> =
            named.by(fsid, &spec).filter(there).map(|guest| guest.vmid.to_string()).collect();
        let (name, guests) = (node.to_owned(), guests.join(", "));
        Some((address.to_owned(), WatcherLocation::Node { name, guests }))
    });
    found.collect()
}

/// Whether a client is on this node: it has one of the node's addresses, or that of the tool's own
/// client.
fn is_here(survey: &Survey, places: &NodeAddresses, fsid: &str, address: &str) -> bool {
    let clusters = survey.clusters.iter().filter_map(Reading::known);
    let mut own = clusters.filter(|cluster| cluster.fsid == fsid);
    places.is_own(address) || own.any(|cluster| cluster.is_of_this_node(address))
}

/// Finds the users of the mappings that belong to the guests' images or to blocklisted kernel
/// clients.
fn look_at_mappings(root: &Root, named: &ImageUsers, surveys: &mut [Survey]) {
    let mut wanted: Vec<BTreeMap<u32, Mapping>> = Vec::new();
    for survey in surveys.iter_mut() {
        link_devices(root, survey);
        let own =
            survey.disks.iter().filter_map(|disk| survey.mapped(disk).known().cloned()).flatten();
        let wrong_devices =
            survey.disks.iter().flat_map(|disk| survey.wrong_devices(disk).cloned());
        let dead = survey.dead_mappings().map(|(mapping, _)| mapping.clone());
        wanted.push(own.chain(wrong_devices).chain(dead).map(|m| (m.id, m)).collect());
    }
    let ids: BTreeSet<u32> = wanted.iter().flat_map(|mappings| mappings.keys().copied()).collect();
    if ids.is_empty() {
        return;
    }
    let holders = holders_of(root, &ids.into_iter().collect::<Vec<_>>());
    for (survey, mappings) in surveys.iter_mut().zip(wanted) {
        for (id, mapping) in mappings {
            let spec = mapping.spec();
            let here =
                named.by(&mapping.fsid, &spec).filter(|guest| guest.node == survey.node.name);
            let guests: BTreeMap<u32, Reading<bool>> =
                here.map(|guest| (guest.vmid, running(root, guest.kind, guest.vmid))).collect();
            let stopped = guests.iter().filter(|(_, running)| **running == Reading::Known(false));
            let locked =
                stopped.map(|(vmid, _)| (*vmid, guest_flock::is_held(root, *vmid))).collect();
            let users = holders.map(|all| all.get(&id).cloned().unwrap_or_default());
            let udev = users.known().is_some_and(|users| users.udev);
            let holders = users.map(|users| users.holders.clone());
            survey.node.mapping_users.insert(id, MappingUsers { holders, guests, locked, udev });
        }
    }
}

/// Checks what is at each disk's device path: a link to a device, or a regular file.
fn link_devices(root: &Root, survey: &mut Survey) {
    for index in 0..survey.disks.len() {
        let disk = &survey.disks[index];
        let place = survey.cluster_facts(disk).map(|cluster| &cluster.fsid).zip(disk.spec());
        let device = place.as_ref().and_then(|(fsid, spec)| device::linked(root, fsid, spec));
        let file =
            place.map_or(Lookup::Unknown, |(fsid, spec)| device::file_at_link(root, fsid, &spec));
        let disk = &mut survey.disks[index];
        (disk.linked_device, disk.file_at_link) = (device, file);
    }
}

type StoragesAndClusters = (BTreeMap<String, StorageFacts>, Vec<Reading<ClusterFacts>>);

/// Returns why the cluster could not be read, or the first image read that got no answer.
fn unanswered(read: &Reading<(ClusterFacts, Vec<ImageReading>)>) -> Option<&Failure> {
    match read {
        Reading::Unknown(failure) => Some(failure),
        Reading::Known((_, images)) => images.iter().find_map(|image| match image {
            ImageReading::Unknown(failure) if failure.is_no_answer() => Some(failure),
            _ => None,
        }),
    }
}

fn storage(
    section: &RbdStorage,
    connection: Connection,
    cluster: usize,
    check: &KeyringPattern,
) -> StorageFacts {
    let keyring = keyring_facts(&connection, check);
    StorageFacts {
        section: section.clone(),
        reached_by_default: is_reached_by_default(&connection),
        connection,
        cluster,
        caps: None,
        may_write: None,
        keyring,
        qemu_keyring: None,
        second_key: None,
        qemu_ports: None,
        device_fsid: Lookup::Absent,
        way: None,
        keyring_written: None,
    }
}

/// Splits a reading into the cluster's facts and a map of its images.
fn by_image(
    reading: Reading<(ClusterFacts, Vec<ImageReading>)>,
    specs: &[Spec],
) -> (Reading<ClusterFacts>, BTreeMap<&Spec, ImageReading>) {
    match reading {
        Reading::Known((facts, images)) => {
            (Reading::Known(facts), specs.iter().zip(images).collect())
        }
        Reading::Unknown(failure) => {
            let unread = |spec| (spec, ImageReading::Unknown(failure.clone()));
            let images = specs.iter().map(unread).collect();
            (Reading::Unknown(failure), images)
        }
    }
}
