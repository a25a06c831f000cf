//! Whether the monitors have an address of the protocol that a map or QEMU will ask for. If not,
//! `rbd map` fails before it asks the kernel: `failed to get mon address (possible ms_mode
//! mismatch)`. QEMU waits until Proxmox VE gives up the start.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::kernel::krbd_client_sharing::wanted;
use crate::facts::lock_owner::is_expected_open;
use crate::facts::pve::qemu::QemuPorts;
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::{Code, Severity, Variant};
use crate::settings::trigger::Trigger;

/// Reports an `ms_mode` mismatch, provided that the monitor map, the image's default map options
/// and the `rbd` release were read. It is only a warning if a map follows, because the map settles
/// the question.
pub(crate) fn finding(image: &ImageCase, map: bool) -> Option<Finding> {
    let only = image.survey.cluster_facts(image.disk)?.only_protocol.found()?.as_str();
    // Proxmox VE does not map an image twice, and an attempted map has its own finding.
    let unmapped = matches!(&image.mapped, Reading::Known(mapped) if mapped.is_empty());
    let read = image.survey.node.rbd_release.as_ref()?.known().is_some();
    let options = image.disk.map_options.as_ref()?.known()?;
    let tried = image.recent().into_iter().any(|report| report.action.is_map());
    if !unmapped || !read || tried {
        return None;
    }
    let mode = wanted(image.survey, image.disk)?.ms_mode()?.to_owned();
    let asked = if mode == "legacy" { "v1" } else { "v2" };
    if asked == only {
        return None;
    }
    let by = match options.contains("ms_mode") {
        true => "rbd_default_map_options",
        false => "the default of this release of rbd",
    };
    let detail = format!(
        "the monitors have {only} addresses only; `rbd map` uses ms_mode={mode} ({asked}), because \
            of {by}"
    );
    let severity =
        if map || image.trigger.is_by_pve() { Severity::Warning } else { Severity::Blocker };
    let finding = Finding::new(Code::MsModeMismatch, detail).severity(severity);
    if only == "v1" {
        return Some(finding.commands([Command::words("ceph mon enable-msgr2")]));
    }
    if !options.is_empty() {
        // They may be set for the pool, the image or in ceph.conf, and the others must stay.
        return Some(finding);
    }
    let pool = image.spec.pool.as_str();
    let option = "rbd_default_map_options";
    let set = image.rbd_of_pool("config pool set", &[pool, option, "ms_mode=prefer-crc"]);
    Some(finding.steps(image.survey.guest.vmid, [set]))
}

/// Reports storages where QEMU would use the msgr2 port, although the monitors do not offer it.
pub(crate) fn of_qemu(survey: &Survey, trigger: &Trigger) -> Vec<Finding> {
    let of_storage = |storage: &StorageFacts| {
        let QemuPorts { with_msgr1, by_blockdev } = storage.qemu_ports.as_ref()?;
        let only = survey.clusters.get(storage.cluster)?.known()?.only_protocol.found()?;
        // The port is Proxmox VE's choice, and a later release may make another. So a start is
        // always tried.
        let is_forecast = *trigger == Trigger::ByHand && !is_expected_open(survey);
        let severity = match by_blockdev {
            Some(false) => return None,
            Some(true) if is_forecast => Severity::Blocker,
            Some(true) => Severity::Warning,
            None => Severity::Note,
        };
        let id = &storage.section.id;
        let monhost = storage.section.monhost.as_deref()?;
        let detail =
            format!("storage {id}: `monhost {monhost}`; the monitors have {only} addresses only");
        let set = Command::new("pvesm").args(["set", id, "--monhost", with_msgr1]);
        let finding = Finding::of(Variant::QemuAsksMsgr2, detail).severity(severity);
        let finding = finding.steps(survey.guest.vmid, [set]);
        Some(Finding { storages: vec![id.clone()], ..finding })
    };
    survey.storages.values().filter_map(of_storage).collect()
}
