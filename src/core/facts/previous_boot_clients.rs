//! Identifies clients that are provably dead because this node has rebooted or their QEMU has
//! exited. Ceph keeps such a client's watch for 30 s, and its lock until it is broken. Does no I/O.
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
use crate::rbd::lock::Watcher;

/// Moves provably dead clients out of the watcher lists. Any remaining watcher may be alive.
pub fn add_dead_clients(survey: &mut Survey) {
    let lost: Vec<_> = survey.disks.iter().map(|disk| lost_client(survey, disk)).collect();
    for (disk, lost) in survey.disks.iter_mut().zip(lost) {
        let Some(ImageReading::Found(facts)) = &mut disk.reading else { continue };
        if let (Some(lost), Reading::Known(watchers)) = (&lost, &mut facts.watchers) {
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
        let may_be_kernels = disk.disk.access != RbdDriver::Librbd
            || survey.node.kernel.mappings.failure().is_some();
        Some(
            recorded
                .process
                .as_ref()
                .filter(|qemu| !may_be_kernels && is_gone(evidence, qemu))?
                .pid,
        )
    } else if evidence.own_boots.contains(&recorded.boot) {
        None
    } else {
        return None;
    };
    let watches = facts.watchers.known()?.iter().any(|watcher| recorded.is(watcher));
    Some(LostClient { client: recorded.client, address: recorded.address.clone(), watches, qemu })
}

fn is_of_this_machine(survey: &Survey, disk: &DiskFacts, recorded: &GuestClient) -> bool {
    let evidence = &survey.node.client_evidence;
    // Behind NAT, the cluster knows this node by the address of the tool's own client. Other
    // machines have that address too, so the client must have been found in QEMU or in the kernel.
    let is_certain = recorded.process.is_some() || disk.disk.access == RbdDriver::Krbd;
    let mut clusters = survey.clusters.iter().filter_map(Reading::known);
    let is_here = evidence.own_addresses.contains(&recorded.address)
        || (is_certain && clusters.any(|cluster| cluster.is_of_this_node(&recorded.address)));
    let is_same_machine = recorded.machine.is_some() && recorded.machine == evidence.machine;
    recorded.node == survey.node.name && is_same_machine && is_here
}

/// Whether a kernel mapping or another client uses the address. Blocklisting works by address.
fn is_address_in_use(survey: &Survey, recorded: &GuestClient) -> bool {
    let is_other = |it: &Watcher| same_client(&it.address, &recorded.address) && !recorded.is(it);
    let watchers = survey.disks.iter().filter_map(|disk| disk.facts()?.watchers.known());
    survey.is_own_kernel_client(&recorded.address) || watchers.flatten().any(is_other)
}

/// Whether a process of this boot is certain to have exited with all its threads.
fn is_gone(evidence: &ClientEvidence, process: &ProcessIdentity) -> bool {
    let now = evidence.processes.get(&process.pid).and_then(Reading::known);
    process.namespace == evidence.pid_namespace
        && now.is_some_and(|now| {
            now.is_none_or(|it| it.started != process.started || it.has_exited())
        })
}
