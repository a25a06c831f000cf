//! The disks of a guest that runs here: which are dead, and whether it can be saved while it runs.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::kernel::device::{self, DeviceState};
use crate::diagnose::live::paused::{
    RescueObstacle, entries, fenced_owner, is_being_backed_up, is_efi_by_librbd, is_open_in_guest,
    rescue_obstacle,
};
use crate::diagnose::live::reconnecting::may_reconnect;
use crate::facts::krbd::Mapping;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::qemu::QemuFacts;
use crate::facts::survey::Survey;
use crate::rbd::findings::{Advice, Code, Variant};

/// The disk of a guest that runs here, if it is dead or QEMU does not have it.
pub fn dead(image: &ImageCase, mapped: &[Mapping]) -> Option<Finding> {
    if !image.disk.disk.is_open_while_running() {
        return None;
    }
    if !is_open_in_guest(image.survey, image.disk) {
        let detail = format!("none of QEMU's drives leads to {}", image.spec);
        return Some(Finding::of(Variant::NotOpenInQemu, detail));
    }
    let fenced =
        mapped.iter().find_map(|mapping| match device::state(image.survey, image.disk, mapping) {
            DeviceState::Fenced(entry) => Some((mapping, entry)),
            _ => None,
        });
    if let Some((mapping, entry)) = fenced {
        let client = format!("/dev/rbd{}, client at {}", mapping.id, mapping.client_address);
        let detail = format!(
            "{client}, on the OSD blocklist until {}: every read and write fails",
            entry.until
        );
        return Some(saved_by_rescue(image.survey, Finding::new(Code::DiskDead, detail)));
    }
    let seconds = *image.disk.unwatched_for.found()?;
    if let Some((owner, entry)) = fenced_owner(image.survey, image.disk) {
        let detail = format!(
            "QEMU no longer watches the image, and the owner of its lock, {owner}, is on \
                the OSD blocklist until {}",
            entry.until
        );
        return Some(saved_by_rescue(image.survey, Finding::new(Code::DiskDead, detail)));
    }
    let detail = format!("no client of this node has watched the image for {seconds} s");
    let variant = match device::second_look_in(image.disk) {
        Some(left) => Variant::WatchLostJustNow { seconds: left.to_string() },
        None => without_a_watch(image, mapped),
    };
    Some(Finding::of(variant, detail))
}

/// Describes a disk that has no watch although its client is not, or no longer, on the blocklist.
fn without_a_watch(image: &ImageCase, mapped: &[Mapping]) -> Variant {
    // librbd runs inside QEMU, whereas the kernel renews its watches without it.
    if let Some(pid) = image.survey.node.stopped_qemu
        && mapped.is_empty()
    {
        return Variant::QemuStopped { pid: pid.to_string() };
    }
    if may_reconnect(image.survey) {
        return match image.disk.disk.access {
            RbdDriver::Librbd => {
                Variant::QemuPerhapsReconnecting { advice: Advice::WaitForReconnect.text() }
            }
            RbdDriver::Krbd => Variant::KernelPerhapsReconnecting,
        };
    }
    let qemu = image.survey.node.qemu.as_ref().and_then(Reading::known);
    match (mapped.is_empty(), qemu.is_some_and(QemuFacts::is_paused_by_error)) {
        (false, true) => Variant::PausedWithoutWatch,
        (false, false) => Variant::WritesWithoutWatch,
        (true, _) => Variant::DeadOrWithoutWatch,
    }
}

/// Advises `rescue` where possible: a guest that has not seen an I/O error can get a new device
/// while it is paused. All dead disks of a guest get the same advice, because `rescue` saves either
/// all of them or none.
fn saved_by_rescue(survey: &Survey, finding: Finding) -> Finding {
    let vmid = survey.guest.vmid;
    let Some(qemu) = survey.node.qemu.as_ref().and_then(Reading::known) else { return finding };
    match (qemu.is_paused_by_error(), rescue_obstacle(survey, qemu)) {
        (true, Some(RescueObstacle::NeedsRestart(_))) => finding.told_as(Variant::DeadWhilePaused),
        (true, Some(RescueObstacle::DeviceFixed(_))) => finding.told_as(Variant::DeadBeyondRescue),
        (true, _) if is_being_backed_up(survey) => finding.told_as(Variant::DeadBeyondRescue),
        (true, _) => finding.told_as(Variant::RescueWhilePaused),
        (false, _) if is_being_backed_up(survey) => finding,
        (false, None | Some(RescueObstacle::CacheUnknown(_))) => match may_pause(survey, qemu) {
            MayPause::Yes => finding.told_as(Variant::PauseAndRescue).steps(
                vmid,
                [format!("qm suspend {vmid}"), format!("rbd-preflight rescue {vmid}")],
            ),
            MayPause::KnownIn(seconds) => {
                finding.told_as(Variant::DeadBesideLostWatch { seconds: seconds.to_string() })
            }
            MayPause::No => finding,
        },
        (false, Some(_)) => finding,
    }
}

/// Whether it is worth pausing a running guest for a rescue.
enum MayPause {
    Yes,
    /// That depends on whether a disk gets its watch back within this many seconds.
    KnownIn(u64),
    No,
}

fn may_pause(survey: &Survey, qemu: &QemuFacts) -> MayPause {
    let mut answer = MayPause::Yes;
    for disk in survey.disks.iter().filter(|disk| is_open_in_guest(survey, disk)) {
        if !entries(survey, disk).is_empty() {
            // Any other disk may show the guest an error before the pause.
            if !qemu.pausing.contains(&disk.disk.key) && !is_efi_by_librbd(disk) {
                return MayPause::No;
            }
        } else if disk.unwatched_for.found().is_some() && !disk.disk.cdrom {
            // Without the lock of a fenced client, nothing shows that nobody else has written.
            match device::second_look_in(disk) {
                Some(seconds) => answer = MayPause::KnownIn(seconds),
                None => return MayPause::No,
            }
        }
    }
    answer
}
