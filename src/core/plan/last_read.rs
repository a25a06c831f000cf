//! Fills the gaps in a survey with the last values that could be read. No I/O.
//!
//! Such a survey mixes facts of different times. It only serves to decide whether an earlier reason
//! against a start stands ([`super::earlier_reasons`]), never to plan or permit a change.
//!
//! The patterns below name every field, so that a new fact does not compile until it has a place
//! here. A field bound to `_` comes from Proxmox VE's files or is read with its parent.
//! [`add`] only suits a fact that is `None` whenever it could not be read.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Origin, Reading};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::{ImageFacts, ImageReading};
use crate::facts::lock_owner::owner_without_watch;
use crate::facts::survey::{DiskFacts, NodeFacts, StorageFacts, Survey};
use crate::rbd::action::{ActionReport, ActionResult};

/// Returns the new survey with each fact that it could not read taken from the last one.
pub(super) fn as_last_read(new: &Survey, last: &Survey) -> Survey {
    let mut survey = new.clone();
    fill_node(&mut survey.node, &last.node);
    for (id, storage) in &mut survey.storages {
        let Some(earlier) = last.storages.get(id) else { continue };
        let disks = || new.disks.iter().filter(|disk| disk.disk.storage == *id);
        fill_storage(storage, earlier, disks().any(has_unread_users));
        let cluster = survey.clusters.get_mut(storage.cluster);
        if let Some((cluster, earlier)) = cluster.zip(last.clusters.get(earlier.cluster)) {
            fill_cluster(cluster, earlier, disks().filter(|disk| disk.failure().is_some()));
        }
    }
    for disk in &mut survey.disks {
        let is_same = |earlier: &&DiskFacts| earlier.disk.volid == disk.disk.volid;
        let Some(earlier) = last.disks.iter().find(is_same) else { continue };
        if disk.failure().is_some() {
            // A change that failed cannot be tried again on an image that cannot be read.
            // One that was never tried has not failed, so a start waits for it.
            let is_missing = |report: &&ActionReport| {
                Some(&report.action.target.spec) == disk.spec().as_ref()
                    && !matches!(report.result, ActionResult::Withheld { .. })
                    && !survey.history.contains(report)
            };
            let missing: Vec<_> = last.history.iter().filter(is_missing).cloned().collect();
            survey.history.splice(..0, missing);
        }
        fill_disk(disk, earlier, new.storage_of(disk).is_some_and(has_caps));
    }
    survey
}

/// Whether a failure replaces an earlier one. Some reasons are based on a failure, such as a
/// rejected key. An internal failure proves nothing, and a timeout does not override an answer.
fn supersedes(failure: &Failure, earlier: &Failure) -> bool {
    let is_silence = failure.is_no_answer() && earlier.origin == Origin::Outside;
    !is_silence && !matches!(failure.origin, Origin::Own | Origin::Late)
}

/// Whether a read failed, so that the last known value is used instead.
fn is_unread(failure: Option<&Failure>, earlier: Option<&Failure>) -> bool {
    failure.is_some_and(|failure| !earlier.is_some_and(|earlier| supersedes(failure, earlier)))
}

fn fill<T: Clone>(fact: &mut Reading<T>, last: &Reading<T>) {
    if is_unread(fact.failure(), last.failure()) {
        fact.clone_from(last);
    }
}

/// Fills a fact that only exists, or is only asked for, in some cases.
fn fill_if_asked<T: Clone>(fact: &mut Option<Reading<T>>, last: &Option<Reading<T>>) {
    if let Some(fact) = fact
        && let Some(last) = last
    {
        fill(fact, last);
    }
}

/// Fills a fact also if it was not looked for.
fn fill_or_add<T: Clone>(fact: &mut Option<Reading<T>>, last: &Option<Reading<T>>) {
    fill_if_asked(fact, last);
    add(fact, last);
}

/// Adds a fact that was not looked for. No rule may use it in a case where it is not looked for.
fn add<T: Clone>(fact: &mut Option<T>, last: &Option<T>) {
    if fact.is_none() {
        fact.clone_from(last);
    }
}

fn fill_lookup<T: Clone>(fact: &mut Lookup<T>, last: &Lookup<T>) {
    if fact.is_unknown() {
        fact.clone_from(last);
    }
}

fn fill_node(node: &mut NodeFacts, last: &NodeFacts) {
    let NodeFacts {
        quorate,
        running,
        kernel,
        mapping_users,
        watcher_locations,
        snippets,
        lock_task,
        rbd_release,
        qemu,
        name: _,
        owner_away: _,
        left_behind: _,
        ha_error: _,
        // It only changes the words of a reason.
        stopped_qemu: _,
        copied_disks: _,
        // It can only remove a reason, and a process or a start of the past must not do that.
        client_evidence: _,
        // Never read before a start.
        beyond_disks: _,
        running_tasks: _,
    } = node;
    if running.failure().is_some() {
        add(qemu, &last.qemu);
    }
    fill_if_asked(qemu, &last.qemu);
    fill(running, &last.running);
    fill(quorate, &last.quorate);
    fill(&mut kernel.supported, &last.kernel.supported);
    fill(&mut kernel.mappings, &last.kernel.mappings);
    fill(&mut kernel.takes_aes256k, &last.kernel.takes_aes256k);
    fill_if_asked(lock_task, &last.lock_task);
    fill_or_add(rbd_release, &last.rbd_release);
    for (id, earlier) in &last.mapping_users {
        let users = mapping_users.entry(*id).or_insert_with(|| earlier.clone());
        fill(&mut users.holders, &earlier.holders);
        for (guests, earlier) in
            [(&mut users.guests, &earlier.guests), (&mut users.locked, &earlier.locked)]
        {
            for (vmid, state) in guests {
                earlier.get(vmid).inspect(|earlier| fill(state, earlier));
            }
        }
    }
    for (address, place) in &last.watcher_locations {
        watcher_locations.entry(address.clone()).or_insert_with(|| place.clone());
    }
    for snippet in snippets {
        let earlier = last.snippets.iter().find(|earlier| earlier.volid == snippet.volid);
        earlier.inspect(|earlier| fill(&mut snippet.refused, &earlier.refused));
    }
}

/// Whether it is not known who has a disk's image open or locked.
fn has_unread_users(disk: &DiskFacts) -> bool {
    let is_unread =
        |facts: &ImageFacts| facts.watchers.failure().or(facts.lock.failure()).is_some();
    disk.failure().is_some() || disk.facts().is_some_and(is_unread)
}

/// Whether the user's caps were read. No OSD is then asked whether the user may write, and an old
/// answer must not contradict them.
fn has_caps(storage: &StorageFacts) -> bool {
    matches!(storage.caps, Some(Reading::Known(_)))
}

fn fill_storage(storage: &mut StorageFacts, last: &StorageFacts, has_unread_users: bool) {
    let has_caps = has_caps(storage);
    let StorageFacts {
        caps,
        may_write,
        keyring,
        second_key,
        qemu_ports,
        device_fsid,
        reachability,
        keyring_written,
        section: _,
        connection: _,
        unusable_key: _,
        rejected_conf: _,
        cluster: _,
        qemu_keyring: _,
        reached_by_default: _,
    } = storage;
    if !has_caps {
        fill_or_add(may_write, &last.may_write);
    }
    if has_unread_users {
        add(caps, &last.caps);
    }
    fill_if_asked(caps, &last.caps);
    if let Some(keyring) = keyring
        && let Some(last) = &last.keyring
    {
        fill(&mut keyring.content, &last.content);
        fill(&mut keyring.accepted, &last.accepted);
    }
    if let Some(key) = second_key
        && let Some(last) = &last.second_key
    {
        fill_or_add(&mut key.accepted, &last.accepted);
    }
    fill_lookup(device_fsid, &last.device_fsid);
    if let Some(reachability) = &mut *reachability
        && let Some(last) = &last.reachability
    {
        fill(&mut reachability.conf, &last.conf);
    }
    add(qemu_ports, &last.qemu_ports);
    add(reachability, &last.reachability);
    add(keyring_written, &last.keyring_written);
}

/// `unread` are the disks whose images could not be read.
fn fill_cluster<'a>(
    cluster: &mut Reading<ClusterFacts>,
    last: &Reading<ClusterFacts>,
    unread: impl Iterator<Item = &'a DiskFacts>,
) {
    fill(cluster, last);
    let (Reading::Known(cluster), Reading::Known(last)) = (cluster, last) else { return };
    let ClusterFacts {
        fsid,
        own_addresses,
        full_pools,
        pools_over_quota,
        inactive_pools,
        groups_per_osd,
        cache_tiers,
        osds,
        // It only changes the words of a reason.
        clock_skew: _,
        header_placements,
        only_protocol,
        blocklist,
        health,
        default_features,
        blocklist_expire_seconds,
    } = cluster;
    if *fsid != last.fsid {
        return;
    }
    if own_addresses.is_empty() {
        own_addresses.clone_from(&last.own_addresses);
    }
    if full_pools.as_ref().is_some_and(|pools| pools.failure().is_some()) {
        pools_over_quota.clone_from(&last.pools_over_quota);
    }
    fill_if_asked(full_pools, &last.full_pools);
    fill_if_asked(inactive_pools, &last.inactive_pools);
    if health.failure().is_some() {
        add(groups_per_osd, &last.groups_per_osd);
    }
    let mut unread = unread.peekable();
    if cache_tiers.is_empty() && unread.peek().is_some() {
        cache_tiers.clone_from(&last.cache_tiers);
    }
    fill_or_add(osds, &last.osds);
    for image in unread.filter_map(DiskFacts::spec) {
        if !header_placements.iter().any(|placement| placement.image == image) {
            let earlier = last.header_placements.iter().find(|placement| placement.image == image);
            header_placements.extend(earlier.cloned());
        }
    }
    fill_lookup(only_protocol, &last.only_protocol);
    fill(blocklist, &last.blocklist);
    fill(health, &last.health);
    fill(default_features, &last.default_features);
    fill(blocklist_expire_seconds, &last.blocklist_expire_seconds);
}

fn fill_disk(disk: &mut DiskFacts, last: &DiskFacts, has_caps: bool) {
    let has_unread_users = has_unread_users(disk);
    let lacks_records = disk.facts().is_some_and(|facts| facts.records().is_none());
    let is_image_unread = is_unread(disk.failure(), last.failure());
    let DiskFacts {
        reading,
        lost_data_pool,
        linked_device,
        file_at_link,
        map_options,
        map_option_levels,
        unwatched_for,
        mirror_daemons,
        manager,
        own_run,
        disabled_features,
        namesakes,
        elsewhere,
        migration,
        open_failure_cause,
        // See `fill_owner_search`.
        lock_owner: _,
        disk: _,
        // Never read before a start.
        librbd_cache: _,
        shared_with: _,
    } = disk;
    if is_image_unread {
        reading.clone_from(&last.reading);
        namesakes.clone_from(&last.namesakes);
        elsewhere.clone_from(&last.elsewhere);
        migration.clone_from(&last.migration);
    }
    if has_unread_users {
        add(own_run, &last.own_run);
    }
    if is_image_unread || lacks_records {
        add(disabled_features, &last.disabled_features);
    }
    if let Some(ImageReading::Found(facts)) = reading
        && let Some(last) = last.facts()
    {
        fill_image(facts, last, has_caps);
    }
    fill_lookup(lost_data_pool, &last.lost_data_pool);
    fill_lookup(open_failure_cause, &last.open_failure_cause);
    if file_at_link.is_unknown() {
        add(linked_device, &last.linked_device);
    }
    fill_lookup(file_at_link, &last.file_at_link);
    fill_lookup(unwatched_for, &last.unwatched_for);
    fill_or_add(map_options, &last.map_options);
    fill_or_add(map_option_levels, &last.map_option_levels);
    fill_or_add(mirror_daemons, &last.mirror_daemons);
    if let Some(manager) = &mut *manager
        && let Some(last) = &last.manager
    {
        fill(&mut manager.clients, &last.clients);
        fill(&mut manager.task, &last.task);
    }
    add(manager, &last.manager);
    fill_owner_search(disk, last);
}

/// Keeps the images that a lock's owner had open, unless they were searched again. Call this once
/// the image's lock and watchers are filled.
fn fill_owner_search(disk: &mut DiskFacts, last: &DiskFacts) {
    let owner = |disk| owner_without_watch(disk).map(|owner| &owner.address);
    if owner(disk) != owner(last) {
        return;
    }
    if let Some(search) = &mut disk.lock_owner
        && let Some(last) = &last.lock_owner
    {
        let missed = last.open.iter().filter(|image| search.may_have_missed(image));
        let missed: Vec<String> =
            missed.filter(|image| !search.open.contains(image)).cloned().collect();
        search.open.extend(missed);
    }
    add(&mut disk.lock_owner, &last.lock_owner);
}

fn fill_image(image: &mut ImageFacts, last: &ImageFacts, has_caps: bool) {
    let ImageFacts {
        id,
        op_features,
        flags,
        snapshots,
        lock,
        watchers,
        parents,
        mirroring,
        migration,
        unwritten,
        data_pool,
        records,
        lost_client,
        format: _,
        size: _,
        object_size: _,
        objects: _,
        features: _,
        pool_id: _,
    } = image;
    if *id != last.id {
        return;
    }
    if watchers.failure().is_some() {
        add(lost_client, &last.lost_client);
    }
    fill(watchers, &last.watchers);
    fill(lock, &last.lock);
    fill(op_features, &last.op_features);
    fill(flags, &last.flags);
    fill(snapshots, &last.snapshots);
    fill(parents, &last.parents);
    fill(mirroring, &last.mirroring);
    fill(migration, &last.migration);
    fill_if_asked(unwritten, &last.unwritten);
    fill_if_asked(data_pool, &last.data_pool);
    fill_if_asked(records, &last.records);
    if let Reading::Known(parents) = parents
        && let Reading::Known(last) = &last.parents
    {
        for (parent, last) in parents.iter_mut().zip(last).filter(|(new, old)| new.id == old.id) {
            fill(&mut parent.features, &last.features);
            add(&mut parent.snapshots, &last.snapshots);
        }
    }
    if let Some(Reading::Known(pool)) = data_pool
        && let Some(Reading::Known(last)) = &last.data_pool
    {
        fill(&mut pool.readable, &last.readable);
        if !has_caps {
            fill_or_add(&mut pool.writable, &last.writable);
        }
    }
}

#[cfg(test)]
mod tests;
