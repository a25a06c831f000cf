//! Builds a survey from Proxmox VE's config files, this node's kernel, and the Ceph clusters that
//! hold the guest's disks. [`images`] creates it, and [`gather`] lists what is added to it.
//!
//! The callers check that /etc/pve was there all the time ([`crate::sys::pmxcfs`]), because they
//! read more of it themselves.

mod as_qemu;
mod clusters;
mod image_users;
mod images;
mod mappings;
mod node;
mod qemu;
mod readers;
mod rights;
mod silent_owners;
mod watchers;

pub use readers::with_disks_to_record;

use crate::facts::ceph::pools::ListedPools;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::{NodeFacts, Survey};
use crate::rbd::spec::Spec;
use crate::read::ceph::session;
use crate::read::fsids::Fsids;
use crate::read::gather::image_users::ImageUsers;
use crate::read::krbd;
use crate::read::pve::load::{Index, PinnedConfig, load_pinned};
use crate::read::pve::node::quorate;
use crate::read::pve::storage::StorageConfig;
use crate::read::{
    cloudinit_recreate, daemons, disabled_features, exclusive_open, lost_watch, migrations,
    other_pools, owner_search, renamed_images,
};
use crate::settings::trigger::WhichStart;
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::{Context, Result};
use std::time::Duration;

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

/// Options for surveying one guest.
pub struct GuestSurveyOptions<'a> {
    pub start: WhichStart,
    pub pinned: Option<&'a PinnedConfig>,
    /// The only image to read, or `None` for all.
    pub only: Option<&'a Spec>,
    /// How long Ceph has to answer. Anything that it has not answered by then is unknown.
    pub limit: Duration,
    /// How long the search of all pools for the owner of a lock may take.
    pub search_limit: Duration,
    /// As in [`SurveyOptions`].
    pub changes: bool,
    /// Whether the survey is for a start that HA's local resource manager makes.
    pub is_start_by_ha: bool,
    /// Whether the survey is for a command by hand that starts no guest, such as `repair`.
    pub is_by_hand: bool,
    /// Whether to leave out the disks on a storage.
    pub off: &'a (dyn Fn(&str) -> bool + Sync),
}

pub fn survey_guest(root: &Root, vmid: u32, options: &GuestSurveyOptions<'_>) -> Result<Survey> {
    let &GuestSurveyOptions { start, pinned, only, limit, changes, off, .. } = options;
    let (guest, config) = load_pinned(root, vmid, start, pinned)?;
    let index = if only.is_none() { Index::read(root, &config)? } else { Index::default() };
    let general_options = SurveyOptions {
        config: &config,
        index: &index,
        list: false,
        changes,
        limit,
        on_image: &|| (),
        off: &|_, storage| off(storage),
    };
    let (mut surveys, ..) = gather(root, vec![guest], &general_options, Some(options))?;
    let mut survey =
        surveys.pop().context("no guest was checked; this is a bug in rbd-preflight")?;
    silent_owners::add_silent_owner_facts(root, &mut survey);
    Ok(survey)
}

/// Surveys several guests, with one connection per cluster and one read per shared image. Returns
/// the surveys in the order of the guests, the pool listings, and the storages' fsids.
pub fn survey_guests(
    root: &Root,
    guests: Vec<Guest>,
    options: &SurveyOptions<'_>,
) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
    let (mut surveys, pools, fsids) = gather(root, guests, options, None)?;
    exclusive_open::probe_exclusive_opens(root, &mut surveys);
    Ok((surveys, pools, fsids))
}

/// Reads the guests' images, and then adds the facts that depend on what was found there.
/// `guest_options` is set if the survey is of one guest.
fn gather(
    root: &Root,
    guests: Vec<Guest>,
    options: &SurveyOptions<'_>,
    guest_options: Option<&GuestSurveyOptions<'_>>,
) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
    let _shared = session::SharedSessions::begin();
    let &SurveyOptions { config, index, limit, changes, off, .. } = options;
    let (only, search_limit, is_start_by_ha) = match guest_options {
        Some(guest) => (guest.only, guest.search_limit, guest.is_start_by_ha),
        None => (None, limit, false),
    };
    let is_by_hand = guest_options.is_some_and(|guest| guest.is_by_hand);
    let (mut surveys, pools, fsids) = images::read_images(root, guests, only, options)?;
    for survey in &mut surveys {
        survey.node.client_evidence.is_start_by_ha = is_start_by_ha;
    }
    let image_users = ImageUsers { index, fsids: &fsids };

    // Each of these needs the first reading, and nothing that another one adds.
    mappings::add_mapping_facts(root, &image_users, &mut surveys, limit);
    daemons::add_daemons(root, &mut surveys, limit);
    cloudinit_recreate::add_lost_data_pools(&mut surveys, limit);
    if only.is_none() {
        renamed_images::add_renamed_images(root, &mut surveys, limit);
        other_pools::add_images_elsewhere(root, config, &fsids, off, &mut surveys, limit);
    }
    migrations::add_migrations(&mut surveys, limit);
    owner_search::add_lock_owners(
        root,
        config,
        &fsids,
        &mut surveys,
        search_limit,
        changes,
        is_by_hand,
    );
    disabled_features::add_disabled_features(root, &mut surveys);
    rights::add_rights(root, &mut surveys, limit);
    // This also needs the holders of the mappings.
    watchers::add_watcher_facts(root, &image_users, &mut surveys, limit);
    qemu::add_qemu_facts(root, &mut surveys, limit);
    Ok((surveys, pools, fsids))
}

/// Refreshes an earlier survey from Proxmox VE's files and the kernel, without querying Ceph.
/// Returns `None` if the guest's config has changed.
pub fn resurvey_node(
    root: &Root,
    previous: &Survey,
    start: WhichStart,
    pinned: Option<&PinnedConfig>,
) -> Result<Option<Survey>> {
    let (guest, config) = load_pinned(root, previous.guest.vmid, start, pinned)?;
    if guest != previous.guest {
        return Ok(None);
    }
    let index = Index::read(root, &config)?;
    let node = NodeFacts {
        watcher_locations: previous.node.watcher_locations.clone(),
        rbd_release: previous.node.rbd_release.clone(),
        qemu: previous.node.qemu.clone(),
        stopped_qemu: previous.node.stopped_qemu,
        copied_disks: previous.node.copied_disks.clone(),
        client_evidence: previous.node.client_evidence.clone(),
        ..node::node_facts(
            root,
            &config,
            &guest,
            &previous.node.name,
            quorate(root),
            krbd::gather(root),
        )
    };
    let mut survey =
        Survey { node, taken_at: time::now().as_secs(), history: Vec::new(), ..previous.clone() };
    let fsids = Fsids::read(root, &config, &previous.storages, &previous.clusters);
    let image_users = ImageUsers { index: &index, fsids: &fsids };
    mappings::add_mapping_users(root, &image_users, std::slice::from_mut(&mut survey));
    lost_watch::exempt_new_devices(&mut survey, previous);
    Ok(Some(survey))
}
