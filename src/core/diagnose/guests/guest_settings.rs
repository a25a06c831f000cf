//! Findings about a guest's settings that keep it from starting or booting, whatever its storage.

use crate::base::bytes::shown_size;
use crate::base::quote::quoted;
use crate::diagnose::finding::Finding;
use crate::facts::pve::guest::{BootOrder, Guest, Role};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Code, Variant};

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let guest = &survey.guest;
    let boot_order = guest.boot_order.iter().map(|order| boots_from_no_disk(guest, order));
    let snapshots = guest.unfinished_snapshots.iter().map(|name| unfinished_snapshot(guest, name));
    let of_disks = survey.disks.iter().flat_map(|disk| {
        let found = [smaller_than_named(disk), refused_by_qemu(disk)].into_iter().flatten();
        found.map(|finding| Finding { disk: Some(disk.disk.key.clone()), ..finding })
    });
    boot_order.chain(snapshots).chain(of_disks).collect()
}

/// The firmware then says "No bootable device".
fn boots_from_no_disk(guest: &Guest, found: &BootOrder) -> Finding {
    let BootOrder { order, gone, disks } = found;
    let order = order.iter().map(|key| match gone.contains(key) {
        true => format!("{key} (missing)"),
        false => key.clone(),
    });
    let order = order.collect::<Vec<_>>().join(", ");
    let detail = format!("boot order: {order}; disks: {}", disks.join(", "));
    let finding = match gone.is_empty() {
        false => Finding::new(Code::BootOrderSkipsDisks, detail),
        true => Finding::of(Variant::BootsFromNetwork, detail),
    };
    // Only an administrator knows which of several disks is the boot disk.
    let [disk] = disks.as_slice() else { return finding };
    finding.steps(guest.vmid, [format!("qm set {} --boot order={}", guest.vmid, quoted(disk))])
}

fn unfinished_snapshot(guest: &Guest, name: &str) -> Finding {
    let detail = format!("snapshot {name} has a `snapstate`, and the config is not locked");
    let delete = format!("{} delsnapshot {} {} --force", guest.tool(), guest.vmid, quoted(name));
    Finding::of(Variant::SnapshotUnfinished, detail).steps(guest.vmid, [delete])
}

/// Reports an image smaller than the config says, as left by an interrupted restore, import or
/// move, or by a manual resize.
fn smaller_than_named(disk: &DiskFacts) -> Option<Finding> {
    let named = disk.disk.named_size?;
    let size = disk.facts()?.size;
    let is_of_guest = matches!(disk.disk.role, Role::Disk | Role::Rootfs | Role::Mountpoint);
    (is_of_guest && size < named).then(|| {
        let detail =
            format!("the config says {}, the image has {}", shown_size(named), shown_size(size));
        Finding::new(Code::ImageSmaller, detail)
    })
}

/// "aio=native was specified, but it requires cache.direct=on, which was not specified."
fn refused_by_qemu(disk: &DiskFacts) -> Option<Finding> {
    let is_refused = disk.disk.native_aio_cached && !disk.is_dropped();
    is_refused.then(|| {
        let detail = "aio=native, and a cache mode that goes through the host's page cache";
        Finding::new(Code::DiskOptionsRefused, detail)
    })
}
