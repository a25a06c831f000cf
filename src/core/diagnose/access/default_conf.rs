//! A mistake in /etc/ceph/ceph.conf, which an external storage uses if it has no ceph.conf of its
//! own. `rbd` fails on such a file, whereas QEMU and this tool connect without it. Pure.

use crate::diagnose::access::unusable_key::needs_rbd_for_role;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::mon_reachability::ConfFile;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::Variant;

pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, storage) in &survey.storages {
        let Some(ConfFile { path, junk: Some(line), why: Some(why), .. }) = &storage.rejected_conf
        else {
            continue;
        };
        let mut detail = format!(
            "storage {id} has no ceph.conf of its own, so rbd reads {path}; line {line}: {why}"
        );
        let path = path.clone();
        let mut disks = survey.disks.iter().filter(|disk| disk.disk.storage == *id);
        let variant = match disks.find(|disk| needs_rbd(survey, disk)) {
            Some(disk) => {
                detail += &format!("; Proxmox VE runs rbd for {}", disk.disk.key);
                Variant::DefaultConfInvalid { path }
            }
            None => Variant::DefaultConfNotNeededByStart { path },
        };
        findings.push(Finding { storages: vec![id.clone()], ..Finding::of(variant, detail) });
    }
    findings
}

/// Whether the start is certain to fail for this disk if `rbd` does. Proxmox VE does not map an
/// image that is mapped already.
fn needs_rbd(survey: &Survey, disk: &DiskFacts) -> bool {
    let is_unmapped = survey.mapped(disk).known().is_some_and(Vec::is_empty);
    let needs_map = disk.disk.access == RbdDriver::Krbd && is_unmapped;
    !disk.is_dropped() && (needs_map || needs_rbd_for_role(disk.disk.role))
}
