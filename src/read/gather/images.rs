//! The first reading, which creates the surveys: the guests' images and their clusters, this node,
//! and its kernel.

use crate::base::lookup::Lookup;
use crate::facts::ceph::pools::ListedPools;
use crate::facts::previous_boot_clients;
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, SCHEMA, Survey};
use crate::rbd::spec::Spec;
use crate::read::client_evidence;
use crate::read::fsids::Fsids;
use crate::read::gather::clusters::{ask_ceph, storages_and_clusters_of};
use crate::read::gather::node::node_facts;
use crate::read::gather::{SurveyOptions, as_qemu};
use crate::read::krbd;
use crate::read::pve::connection::connection;
use crate::read::pve::node::{node_name, quorate};
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::Result;

/// Returns a survey for each guest, or of `only` one image, the pool listings, and the storages'
/// fsids.
pub fn read_images(
    root: &Root,
    guests: Vec<Guest>,
    only: Option<&Spec>,
    options: &SurveyOptions,
) -> Result<(Vec<Survey>, ListedPools, Fsids)> {
    let &SurveyOptions { config, limit, .. } = options;
    let own: Vec<Vec<DiskFacts>> =
        guests.iter().map(|guest| disks_to_read(guest, only, options)).collect();
    let counts: Vec<usize> = own.iter().map(Vec::len).collect();
    let mut disks: Vec<DiskFacts> = own.into_iter().flatten().collect();
    let node = node_name(root)?;
    let by_pve = |section: &RbdStorage| connection(root, section);
    let ((storages, clusters), names) = ask_ceph(root, options, &node, &by_pve, &mut disks);
    let quorate = quorate(root);
    let kernel = krbd::gather(root);
    let mut disks = disks.into_iter();
    let mut surveys = Vec::with_capacity(guests.len());
    for (guest, count) in guests.into_iter().zip(counts) {
        let disks: Vec<DiskFacts> = disks.by_ref().take(count).collect();
        let (storages, clusters) = storages_and_clusters_of(&disks, &storages, &clusters);
        surveys.push(Survey {
            schema: SCHEMA,
            taken_at: time::now().as_secs(),
            node: node_facts(root, config, &guest, &node, quorate.clone(), kernel.clone()),
            guest,
            storages,
            clusters,
            disks,
            history: Vec::new(),
            checked_despite: Vec::new(),
        });
    }
    as_qemu::read_again(root, options, &mut surveys);
    client_evidence::add_client_evidence(root, &mut surveys, limit);
    // This removes the watches of clients known to be dead, so it comes before every topic.
    surveys.iter_mut().for_each(previous_boot_clients::add_dead_clients);
    let fsids = Fsids::read(root, config, &storages, &clusters);
    Ok((surveys, names, fsids))
}

/// The guest's disks that are to be read.
fn disks_to_read(guest: &Guest, only: Option<&Spec>, options: &SurveyOptions) -> Vec<DiskFacts> {
    let wanted = |disk: &&Disk| {
        only.is_none_or(|spec| disk.spec().as_ref() == Some(spec))
            && !(options.off)(guest.vmid, &disk.storage)
    };
    let disks = guest.disks.iter().filter(wanted).map(|disk| DiskFacts {
        shared_with: Vec::new(),
        disabled_features: None,
        disk: disk.clone(),
        reading: None,
        namesakes: Vec::new(),
        elsewhere: Vec::new(),
        migration: None,
        open_failure_cause: Lookup::Unknown,
        lost_data_pool: Lookup::Unknown,
        linked_device: None,
        file_at_link: Lookup::Unknown,
        unwatched_for: Lookup::Unknown,
        own_run: None,
        map_options: None,
        map_option_levels: None,
        librbd_cache: None,
        lock_owner: None,
        mirror_daemons: None,
        manager: None,
    });
    disks.collect()
}
