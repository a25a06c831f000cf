//! Identifies clients that are provably dead because this node has rebooted or their QEMU has
//! exited. Ceph keeps such a client's watch for 30 s, and its lock until it is broken. After a
//! power cut of the whole cluster, the 30 s begin when the image is first accessed. Does no I/O.
//!
//! The client's address proves nothing: it may have been reused, or belong to another program. But
//! the hook records in the image metadata which client the guest used, on which machine, in which
//! boot and, for librbd, in which process ([`GuestClient`]). No client survives a reboot, and no
//! librbd client outlives its process. A kernel client does outlive the guest, and is shared.
//!
//! A machine cloned from the same disk image may have this one's name and IDs, so an earlier boot
//! must appear in this machine's own list of boots. A clone of a running machine also has that list
//! and the boot ID; then only the client's address tells the two apart.

use crate::base::reading::Reading;
use crate::facts::ceph::image::{ImageReading, LostClient};
use crate::facts::ceph::image_meta::GuestClient;
use crate::facts::client_evidence::ClientEvidence;
use crate::facts::process::ProcessIdentity;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::address::same_client;

/// Moves provably dead clients out of the watcher lists. Any remaining watcher may be alive.
pub fn add_dead_clients(survey: &mut Survey) {
    let lost: Vec<_> = survey.disks.iter().map(|disk| lost_client(survey, disk)).collect();
    for (disk, lost) in survey.disks.iter_mut().zip(lost) {
        let Some(ImageReading::Found(facts)) = &mut disk.reading else { continue };
        if let Some(lost) = &lost
            && let Reading::Known(watchers) = &mut facts.watchers
        {
            watchers.retain(|watcher| !lost.is(watcher.client, &watcher.address));
        }
        facts.lost_client = lost;
    }
}

fn lost_client(survey: &Survey, disk: &DiskFacts) -> Option<LostClient> {
    let facts = disk.facts()?;
    let evidence = &survey.node.client_evidence;
    let recorded = facts.records()?.client_of(&facts.id)?;
    if !is_of_this_machine(survey, disk, recorded) || is_address_in_use(survey, recorded) {
        return None;
    }
    let qemu = if recorded.boot == *evidence.boot.as_ref()? {
        // Within one boot, a client is only known to be dead if its QEMU has exited.
        Some(exited_qemu(survey, disk, recorded)?.pid)
    } else if evidence.own_boots.contains(&recorded.boot) {
        // The node has rebooted since, so it does not matter which process had the client.
        None
    } else {
        return None;
    };
    let watches = facts.watchers.known()?.iter().any(|watcher| recorded.is(watcher));
    Some(LostClient { client: recorded.client, address: recorded.address.clone(), watches, qemu })
}

/// Returns the QEMU process of a recorded librbd client, if that process is certain to be gone.
fn exited_qemu<'a>(
    survey: &Survey,
    disk: &DiskFacts,
    recorded: &'a GuestClient,
) -> Option<&'a ProcessIdentity> {
    // A kernel client outlives QEMU. Without the list of mappings, this client could be one.
    if disk.disk.access != RbdDriver::Librbd || survey.node.kernel.mappings.failure().is_some() {
        return None;
    }
    recorded.process.as_ref().filter(|qemu| is_gone(&survey.node.client_evidence, qemu))
}

fn is_of_this_machine(survey: &Survey, disk: &DiskFacts, recorded: &GuestClient) -> bool {
    let evidence = &survey.node.client_evidence;
    let is_same_machine = recorded.machine.is_some() && recorded.machine == evidence.machine;
    if recorded.node != survey.node.name || !is_same_machine {
        return false;
    }
    if evidence.own_addresses.contains(&recorded.address) {
        return true;
    }
    // Behind NAT, the cluster knows this node by the address of the tool's own client. Other
    // machines have that address too, so the client must have been found in QEMU or in the kernel.
    let was_found_here = recorded.process.is_some() || disk.disk.access == RbdDriver::Krbd;
    let mut clusters = survey.clusters.iter().filter_map(Reading::known);
    was_found_here && clusters.any(|cluster| cluster.is_of_this_node(&recorded.address))
}

/// Whether a kernel mapping or another client uses the address. Blocklisting works by address.
fn is_address_in_use(survey: &Survey, recorded: &GuestClient) -> bool {
    if survey.is_own_kernel_client(&recorded.address) {
        return true;
    }
    survey
        .disks
        .iter()
        .filter_map(|disk| disk.facts()?.watchers.known())
        .flatten()
        .any(|watcher| same_client(&watcher.address, &recorded.address) && !recorded.is(watcher))
}

/// Whether a process of this boot is certain to have exited with all its threads.
fn is_gone(evidence: &ClientEvidence, process: &ProcessIdentity) -> bool {
    // In another PID namespace, the same number means another process.
    if process.namespace != evidence.pid_namespace {
        return false;
    }
    match evidence.processes.get(&process.pid) {
        Some(Reading::Known(None)) => true,
        // With another start time, the PID has been reused.
        Some(Reading::Known(Some(now))) => now.started != process.started || now.has_exited(),
        Some(Reading::Unknown(_)) | None => false,
    }
}
