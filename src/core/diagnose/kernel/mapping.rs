//! Findings about krbd mappings on this node: leftover, busy, dead, or not mapped yet.

use crate::base::command::Command;
use crate::base::reading::{Reading, errno_text};
use crate::diagnose::clients::second_writer::excuse_holder;
use crate::diagnose::clients::watchers::WatcherKind;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::images::{features, object_map};
use crate::diagnose::kernel::device::{self, DeviceState};
use crate::diagnose::kernel::krbd_client_sharing::{clients, rxbounce, takes};
use crate::diagnose::kernel::map_failure;
use crate::diagnose::kernel::unmapping::{allow_by_age, allow_unmap, listed, unmap, unmap_by_hand};
use crate::diagnose::live::running;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::client::{ClientIdentity, Sharing};
use crate::facts::krbd::holders::{DeviceMaker, Holder, Process};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Role;
use crate::facts::survey::Survey;
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::{Code, RemedyKind, Severity, Variant};
use crate::settings::trigger::Trigger;
use std::cmp::Reverse;

/// Proxmox VE looks for the device below `/dev/rbd-pve/FSID`, and takes the id from its ceph.conf.
fn fsid_wrong(image: &ImageCase) -> Option<Finding> {
    let named = image.survey.storage_of(image.disk)?.device_fsid.found()?;
    let own = image.fsid();
    let (configured, edit) = match named.as_str() {
        "" => {
            ("no fsid in [global]".to_owned(), format!(r"/^[[:blank:]]*\[global\]/a fsid = {own}"))
        }
        other => (
            format!("fsid = {other}"),
            format!(r"s/^\([[:blank:]]*fsid[[:blank:]]*=\).*/\1 {own}/"),
        ),
    };
    let detail = format!("/etc/pve/ceph.conf has {configured}; the cluster's is {own}");
    let sed = Command::new("sed").args(["-i", &edit, "/etc/pve/ceph.conf"]);
    Some(Finding::new(Code::FsidWrong, detail).steps(image.survey.guest.vmid, [sed]))
}

pub fn findings(image: &ImageCase, map: bool) -> Vec<Finding> {
    let mapped = image.mapped.known().map_or(&[][..], Vec::as_slice);
    // QEMU opens a librbd disk itself: a device of its image is a leftover, or has another user.
    let map = map && image.by_kernel();
    let mut findings = Vec::new();
    match image.survey.node.running {
        Reading::Known(true) => findings.extend(running::dead(image, mapped)),
        _ => findings.extend(mapped.iter().map(|mapping| of_mapping(image, mapping, map))),
    }
    if !image.by_kernel() {
        return findings;
    }
    findings.extend(fsid_wrong(image));
    if let Some(&size) = image.disk.file_at_link.found() {
        findings.push(file_at_link(image, size));
    }
    if mapped.is_empty() {
        let shared = dead_and_shared(image);
        // Map as Proxmox VE would, or with `noshare` if the shared kernel client is dead.
        let noshare = matches!(shared, SharedClient::Dead(_)) || map_failure::client_is_dead(image);
        let next = Change::Map { noshare, rxbounce: rxbounce(image.survey, image.disk) };
        findings.extend(map_failure::finding(image, &next));
        // A device that is mapped after a stop would keep the guest from starting on another node.
        let needs_own_client =
            matches!(shared, SharedClient::Dead(_)) && *image.trigger != Trigger::AfterStop;
        if let Some(failure) = &image.kernel().load_failure {
            findings.push(Finding::new(Code::KernelModuleMissing, failure.clone()));
        } else if map || needs_own_client {
            findings.push(not_mapped(image, next, &shared, map));
        }
    } else if map && lacks_link(image, mapped) {
        let device = mapped.first().map_or_default(|mapping| mapping.id);
        findings.push(Finding::new(Code::UdevLinkMissing, format!("mapped as /dev/rbd{device}")));
    }
    findings
}

/// Whether udev has made no link to the device, although the image still has its name.
fn lacks_link(image: &ImageCase, mapped: &[Mapping]) -> bool {
    let same_name = mapped.iter().any(|mapping| mapping.spec() == image.spec);
    same_name && image.disk.linked_device.is_none() && image.disk.file_at_link.is_absent()
}

/// The file may hold what was meant for the disk, so it is moved, not removed.
fn file_at_link(image: &ImageCase, size: u64) -> Finding {
    let path = format!("/dev/rbd-pve/{}/{}", image.fsid(), image.spec);
    let aside = format!("/var/tmp/{}.from-dev", image.spec.image);
    let command = Command::new("mv").args(["-n", path.as_str(), aside.as_str()]);
    Finding::new(Code::DevicePathTaken, format!("{path} is a regular file of {size} bytes"))
        .steps(image.survey.guest.vmid, [command])
}

/// Returns the finding for a stopped guest's device, which is either a leftover or was just mapped
/// by Proxmox VE.
fn of_mapping(image: &ImageCase, mapping: &Mapping, map: bool) -> Finding {
    let state = device::state(image.survey, image.disk, mapping);
    let action = unmap(mapping);
    let finding = worst_device_problem(image, mapping, &state, &action);
    let finding = match allow_and_want_unmap(image, mapping, &state, &action, map) {
        Err(why) if finding.code == Code::MappingLeftover => {
            let detail = format!("{}; {why}", finding.detail);
            let left = left_by_other_nodes_guest(image, mapping, &detail);
            return left.unwrap_or_else(|| Finding::new(Code::MappedHere, detail));
        }
        Err(why) => finding.fixed_by(RemedyKind::Manual).unrepaired(why),
        Ok(()) => {
            let mut finding = finding.fixed_by(RemedyKind::Automatic);
            finding.remedy.actions = vec![action];
            finding
        }
    };
    let finding = match finding.code {
        Code::MappingDead if is_container_stopping(image.survey, mapping) => {
            return finding.told_as(Variant::ContainerStillStopping);
        }
        Code::MappingBusy => with_holder_advice(image, mapping, finding),
        _ => finding,
    };
    finding.commands([unmap_by_hand(image.survey, mapping)])
}

/// Whether only what is left of the container's last run holds the device. LXC's post-stop hook
/// unmounts its volumes after the container counts as stopped, which is slow on a dead client.
fn is_container_stopping(survey: &Survey, mapping: &Mapping) -> bool {
    let is_left = |holder: &Holder| {
        holder.guest() == Some(survey.guest.vmid)
            || holder.may_pass()
            || matches!(holder, Holder::Kernel { .. })
    };
    survey.guest.kind == Kind::Lxc
        && survey.node.running == Reading::Known(false)
        && holders(survey, mapping).is_some_and(|all| !all.is_empty() && all.iter().all(is_left))
}

/// An unused device of another node's guest. To that node it is a second client of the image.
fn left_by_other_nodes_guest(
    image: &ImageCase,
    mapping: &Mapping,
    detail: &str,
) -> Option<Finding> {
    let survey = image.survey;
    let guest = &image.survey.guest;
    // A migration maps the disks on its target before the config moves there.
    let is_settled = *image.trigger == Trigger::ByHand && guest.locked().is_none();
    let is_watching = !image.users.which(|who| *who == WatcherKind::Kernel).is_empty();
    if guest.node == survey.node.name || guest.template || !is_settled || !is_watching {
        return None;
    }
    allow_unmap(survey, mapping).ok()?;
    let finding = Finding::of(Variant::LeftMappedHere { owner: guest.node.clone() }, detail);
    let finding = finding.commands([unmap_by_hand(survey, mapping)]);
    // While the guest runs there, it only concerns the next start.
    let may_run = image.users.in_the_way().next().is_some();
    Some(if may_run { finding.severity(Severity::Warning) } else { finding })
}

/// Returns the device's most severe problem, or reports it as a leftover if it has none.
fn worst_device_problem(
    image: &ImageCase,
    mapping: &Mapping,
    state: &DeviceState,
    action: &Action,
) -> Finding {
    let by_kernel = image.by_kernel();
    let name = format!("/dev/rbd{}, client at {}", mapping.id, mapping.client_address);
    let busy = busy(image, mapping).or_else(|| {
        unidentified_holder(image, mapping, action).filter(|_| image.start_may_write())
    });
    let busy = busy.map(|(severity, holders)| {
        // A read-only mapping of a disk that QEMU writes to can only harm its own reader.
        let reads = !by_kernel && mapping.read_only == Some(true);
        (if reads { Severity::Warning } else { severity }, holders)
    });
    let nuisance = busy.as_ref().is_none_or(|(severity, _)| *severity == Severity::Warning);
    match (state, busy) {
        (DeviceState::Fenced(entry), _) if by_kernel => {
            let detail = format!("{name}, on the blocklist until {}", entry.until);
            Finding::new(Code::MappingDead, detail)
        }
        (DeviceState::Unwatched(seconds), _) if by_kernel && nuisance => {
            let detail = format!("{name}, which has not watched the image for {seconds} s");
            Finding::new(Code::MappingUnwatched, detail)
        }
        (DeviceState::ReadOnly, _) if by_kernel && nuisance => {
            Finding::new(Code::MappingReadOnly, name).severity(read_only(image))
        }
        (_, Some((severity, holders))) => {
            Finding::new(Code::MappingBusy, format!("{name}: {holders}")).severity(severity)
        }
        _ => Finding::new(Code::MappingLeftover, name),
    }
}

/// # Errors
/// Why the device is not unmapped.
fn allow_and_want_unmap(
    image: &ImageCase,
    mapping: &Mapping,
    state: &DeviceState,
    action: &Action,
    map: bool,
) -> Result<(), String> {
    image.may_change_guest.clone()?;
    allow_unmap(image.survey, mapping)?;
    let is_dead = matches!(state, DeviceState::Fenced(_) | DeviceState::Unwatched(_));
    if !is_dead {
        if *image.trigger == Trigger::BeforeStart && image.disk.disk.before_hook {
            return Err("Proxmox VE has opened it for this start".to_owned());
        }
        if image.was_mapped() || !is_in_the_way(image, mapping, state, map) {
            return Err("Proxmox VE uses it for the start".to_owned());
        }
        // The guest's own start does not use the device of a disk that QEMU opens.
        let trigger = if image.by_kernel() { image.trigger } else { &Trigger::ByHand };
        allow_by_age(image.survey, mapping, trigger)?;
    }
    match image.gave_up(action) {
        Some((_, message)) => Err(format!("the first attempt failed: {message}")),
        None => Ok(()),
    }
}

/// Whether the start is better off without the device. Proxmox VE uses a healthy one.
fn is_in_the_way(image: &ImageCase, mapping: &Mapping, state: &DeviceState, map: bool) -> bool {
    // A device with a client of its own was made because the shared client was dead.
    let own_client = ClientIdentity::of_mapping(mapping).is_private();
    let on_purpose = own_client && !matches!(dead_and_shared(image), SharedClient::Fit);
    *state != DeviceState::Sound
        || (!map && !on_purpose)
        || object_map::bypasses_object_map(image.facts, mapping)
        || image.if_unmapped(has_repairs)
}

/// Whether the image has repairs to be made, which a device would hold up.
fn has_repairs(image: &ImageCase) -> bool {
    let findings = features::findings(image).into_iter().chain(object_map::findings(image));
    findings.into_iter().any(|finding| finding.remedy.kind == RemedyKind::Automatic)
}

/// Picks the advice for a busy device according to its holders.
fn with_holder_advice(image: &ImageCase, mapping: &Mapping, finding: Finding) -> Finding {
    let survey = image.survey;
    let openers = holders(survey, mapping).unwrap_or_default();
    let in_kernel = |holder: &Holder| matches!(holder, Holder::Kernel { .. });
    if openers.is_empty() || openers.iter().any(in_kernel) {
        return finding.told_as(Variant::HeldInKernel);
    }
    if are_holders_temporary(survey, &unexcused_holders(image, mapping)) {
        return finding.told_as(Variant::HeldForAMoment);
    }
    with_release_commands(survey.guest.vmid, finding, openers)
}

/// Adds commands that remove the devices stacked on this one. Each fails while its device is in
/// use, so the newest is removed first.
fn with_release_commands(vmid: u32, mut finding: Finding, holders: &[Holder]) -> Finding {
    let mut built: Vec<(&str, &str, DeviceMaker)> =
        holders.iter().filter_map(built_on_it).collect();
    built.sort_by_key(|(device, ..)| Reverse(device.trim_start_matches("dm-").parse::<u32>().ok()));
    // Mounts and processes that hold the device have to go first.
    if holders.iter().all(Holder::is_built_on_it) {
        let is_by = |wanted: DeviceMaker| built.iter().any(|(_, _, maker)| *maker == wanted);
        if is_by(DeviceMaker::Multipath) {
            finding = finding.told_as(Variant::ClaimedByMultipath);
        } else if is_by(DeviceMaker::Luks) {
            finding = finding.told_as(Variant::ClaimedByLuks);
        } else if is_by(DeviceMaker::Lvm) {
            finding = finding.told_as(Variant::ClaimedByLvm);
        }
    }
    let release = |(_, name, maker): (&str, &str, DeviceMaker)| {
        let (program, action) = match maker {
            DeviceMaker::Multipath => ("multipath", "-f"),
            DeviceMaker::Luks => ("cryptsetup", "close"),
            // Not `vgchange`: a volume group of the node itself may have the same name.
            DeviceMaker::Lvm => ("dmsetup", "remove"),
        };
        Command::new(program).arg(action).names([name])
    };
    if built.is_empty() { finding } else { finding.steps(vmid, built.into_iter().map(release)) }
}

/// The device's name in sysfs, device-mapper's name for it, and what made it.
fn built_on_it(holder: &Holder) -> Option<(&str, &str, DeviceMaker)> {
    match holder {
        Holder::Block { device, name: Some(name), maker: Some(maker) } => {
            Some((device, name, *maker))
        }
        _ => None,
    }
}

/// What was seen to have the device open; `None` where that is not known.
fn holders<'a>(survey: &'a Survey, mapping: &Mapping) -> Option<&'a [Holder]> {
    survey.node.mapping_users.get(&mapping.id)?.holders.known().map(Vec::as_slice)
}

/// Whether all of these holders may be gone in a moment.
fn are_holders_temporary(survey: &Survey, holders: &[Holder]) -> bool {
    let mut users = holders.iter().filter(|holder| !holder.is_built_on_it()).peekable();
    users.peek().is_some()
        && users.all(|holder| holder.may_pass() || is_old_process(survey, holder))
}

/// Whether a holder is a process of the guest.
pub fn is_own_process(survey: &Survey, holder: &Holder) -> bool {
    let own = Some(survey.guest.vmid);
    matches!(holder, Holder::Process { process, .. } if process.guest == own)
}

/// Whether a holder is the guest's previous process, still exiting. A large VM needs up to half a
/// minute to free its memory.
fn is_old_process(survey: &Survey, holder: &Holder) -> bool {
    survey.node.running == Reading::Known(false) && is_own_process(survey, holder)
}

/// Whether the guest's own process from before still has one of its disks open.
pub fn has_old_process(survey: &Survey) -> bool {
    let holders = survey.node.mapping_users.values().filter_map(|users| users.holders.known());
    holders.flatten().any(|holder| is_old_process(survey, holder))
}

/// Returns the severity of a read-only device: QEMU cannot open it, while `mount` falls back to
/// read-only.
fn read_only(image: &ImageCase) -> Severity {
    match image.disk.disk.role {
        Role::Rootfs | Role::Mountpoint => Severity::Warning,
        _ => Severity::Blocker,
    }
}

/// Whether a holder is another container of this node that shares the volume, which is allowed: the
/// kernel has one file system for both.
fn is_shared(survey: &Survey, mapping: &Mapping, holder: &Holder) -> bool {
    let Holder::Mount { seen_by: Some(Process { guest: Some(vmid), .. }), .. } = holder else {
        return false;
    };
    let users = survey.node.mapping_users.get(&mapping.id);
    let runs = users.and_then(|users| users.guests.get(vmid)) == Some(&Reading::Known(true));
    survey.guest.kind == Kind::Lxc && *vmid != survey.guest.vmid && runs
}

fn unexcused_holders(image: &ImageCase, mapping: &Mapping) -> Vec<Holder> {
    let counts = |holder: &&Holder| {
        !is_shared(image.survey, mapping, holder)
            && excuse_holder(image.survey, image.guest_settings, image.disk, mapping, holder)
                .is_none()
    };
    holders(image.survey, mapping).unwrap_or_default().iter().filter(counts).cloned().collect()
}

/// What has the device open while the guest does not run. An activated volume group is a warning; a
/// process or a mount is a second user of the disk.
fn busy(image: &ImageCase, mapping: &Mapping) -> Option<(Severity, String)> {
    let survey = image.survey;
    let holders = unexcused_holders(image, mapping);
    // A container's volume gets mounted. The kernel refuses to mount a device that is held
    // exclusively, and waits for a file system that is being unmounted.
    let is_mounted = survey.guest.kind == Kind::Lxc;
    let is_harmless = |holder: &Holder| match holder {
        Holder::Block { .. } => true,
        Holder::Kernel { .. } => is_mounted,
        _ => false,
    };
    let severity =
        if holders.iter().all(is_harmless) { Severity::Warning } else { Severity::Unsafe };
    (!holders.is_empty()).then(|| (severity, listed(&holders)))
}

/// Reports an unidentified holder after an unmap has failed with EBUSY. The device counts as busy
/// until a scan finds no holder, and permanently if every attempt failed that way, because some
/// in-kernel users do not open it exclusively. Brief opens by udev do not count.
fn unidentified_holder(
    image: &ImageCase,
    mapping: &Mapping,
    action: &Action,
) -> Option<(Severity, String)> {
    let refused = Some(libc::EBUSY);
    let last = image.recent().into_iter().rfind(|report| report.action == *action)?.failure()?;
    let users = image.survey.node.mapping_users.get(&mapping.id);
    let is_free = holders(image.survey, mapping) == Some(&[]) && image.gave_up(action).is_none();
    let is_udev = users.is_some_and(|users| users.udev);
    (last.0 == refused && !is_free && !is_udev).then(|| {
        let errno = errno_text(libc::EBUSY);
        (
            Severity::Unsafe,
            format!(
                "it is in use by something that could not be identified: \
            unmapping it fails with {errno}"
            ),
        )
    })
}

/// The state of the kernel client that a plain `rbd map` of the image would share.
enum SharedClient {
    /// It is dead and cannot be removed. The text distinguishes it from other clients: ` with
    /// rxbounce`.
    Dead(String),
    Perhaps,
    /// It is alive, or can be removed before the map.
    Fit,
}

fn dead_and_shared(image: &ImageCase) -> SharedClient {
    let survey = image.survey;
    if survey.dead_mappings().next().is_none() {
        return SharedClient::Fit;
    }
    let all = clients(survey);
    let mut shared = SharedClient::Fit;
    // A check must not count on an unmap that the settings forbid. A start just tries the map.
    let stays = |mappings: &[&Mapping]| {
        image.is_check_without_repairs
            || mappings.iter().any(|mapping| allow_unmap(survey, mapping).is_err())
    };
    for client in all.iter().filter(|client| client.entry.is_some() && stays(&client.mappings)) {
        match takes(survey, image.disk, client, &all) {
            Sharing::Yes => return SharedClient::Dead(client.with(&all)),
            Sharing::Unknown(_) => shared = SharedClient::Perhaps,
            Sharing::No(_) => {}
        }
    }
    shared
}

/// The image is to be mapped: for a start, or because PVE's own map would fail.
fn not_mapped(image: &ImageCase, next: Change, shared: &SharedClient, map: bool) -> Finding {
    let finding = match (shared, map) {
        (SharedClient::Dead(client), false) => {
            let errno = errno_text(libc::ESHUTDOWN);
            Finding::of(Variant::NeedsOwnClient { errno, client: client.clone() }, "")
        }
        _ => Finding::new(Code::NotMapped, ""),
    };
    image.fix(finding, true, vec![next])
}
