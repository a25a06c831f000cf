//! Findings about the guest itself, its config and its node.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::clients::second_writer::is_shared_on_purpose;
use crate::diagnose::finding::Finding;
use crate::diagnose::guests::{script_faults, unmounted};
use crate::diagnose::live::paused;
use crate::diagnose::modes;
use crate::diagnose::remedies::disk_role;
use crate::diagnose::safety::HARMLESS_LOCKS;
use crate::facts::pve::config_lock;
use crate::facts::pve::config_types::{Kind, Note};
use crate::facts::pve::guest::{Guest, Refusal, RefusalKind, Role};
use crate::facts::pve::members::{MEMBERS_FILE as MEMBERS, OwnerAway};
use crate::facts::pve::our_snippet::ours;
use crate::facts::pve::snippet::{self, FIRMWARE, OWN_SCRIPT, SnippetFacts};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::guard::rechecked;
use crate::rbd::findings::{Advice, Code, Severity, Variant};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;

pub fn findings(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    let of_refusal = |refused| {
        let finding = refusal(&survey.guest, refused);
        match is_left_to_pve(&survey.guest, policy, refused) {
            true => finding.severity(Severity::Warning),
            false => finding,
        }
    };
    let mut findings: Vec<Finding> = survey.guest.refusals.iter().map(of_refusal).collect();
    if let Some(note) = &survey.guest.parser_dies {
        findings.push(Finding::new(Code::ConfigUnreadable, at(note)));
    }
    findings.extend(detached(&survey.guest));
    findings.extend(state(survey, policy));
    findings.extend(shared(survey, policy));
    // For a storage hidden by a byte order mark, the refusal already says what the note would.
    let is_reported = |note: &&Note| {
        note.storage.as_ref().is_some_and(|id| survey.guest.storages_behind_mark.contains(id))
    };
    let mut notes: Vec<&Note> = survey.guest.notes.iter().filter(|it| !is_reported(it)).collect();
    // A report takes the first of these findings for the cause of others.
    notes.sort_by_key(|note| !may_be_cause(survey, note));
    findings.extend(notes.into_iter().map(|note| noted(survey, policy, note)));
    if survey.guest.template && policy.trigger.foresees_pve() {
        findings.extend(survey.disks.iter().filter_map(without_base_snapshot));
    }
    findings
}

/// Whether a line of storage.cfg may be why a storage or its images are not found.
fn may_be_cause(survey: &Survey, note: &Note) -> bool {
    let Some(id) = &note.storage else { return false };
    match survey.storages.get(id) {
        Some(storage) => storage.section.ignored_lines.values().any(|it| it.line == note.line),
        None => survey.guest.refusals.iter().any(|refusal| refusal.storage == *id),
    }
}

/// Whether the hook only warns of a refusal, because it is not about an RBD storage. Proxmox VE
/// checks that itself a moment later.
fn is_left_to_pve(guest: &Guest, policy: &Policy, refusal: &Refusal) -> bool {
    policy.trigger == Trigger::BeforeStart
        && refusal.foreign_type.is_none()
        && !guest.disks.iter().any(|disk| disk.storage == refusal.storage)
}

/// Whether Proxmox VE is expected to fail a start that the hook lets through. A device that was
/// mapped for it would keep the guest from starting on another node.
pub(crate) fn fails_after_hook(guest: &Guest, policy: &Policy) -> bool {
    guest.refusals.iter().any(|refusal| is_left_to_pve(guest, policy, refusal))
}

fn noted(survey: &Survey, policy: &Policy, note: &Note) -> Finding {
    let code = match (&note.disk, &note.storage) {
        (Some(_), _) => Code::DiskDropped,
        (None, Some(_)) => Code::StorageLineDropped,
        (None, None) => Code::ConfigLineDropped,
    };
    let finding = Finding { disk: note.disk.clone(), ..Finding::new(code, at(note)) };
    if note.may_be_newer {
        return finding.told_as(match code {
            Code::DiskDropped => Variant::DiskPerhapsDropped,
            Code::StorageLineDropped => Variant::StorageLinePerhapsDropped,
            _ => Variant::LinePerhapsDropped,
        });
    }
    if survey.guest.kind != Kind::Lxc || note.disk.as_deref() != Some("rootfs") {
        return finding;
    }
    // `PVE::LXC::update_lxc_config` fails before the hook is called.
    let is_to_start = policy.trigger.foresees_pve()
        && !survey.guest.template
        && may_run(survey) != Some(true)
        && !modes::skips_guest(survey, policy);
    let finding = finding.told_as(Variant::RootfsUnread);
    if is_to_start { finding.severity(Severity::Blocker) } else { finding }
}

/// Linked clones are made of the snapshot `__base__` of each image (`RBDPlugin::create_base`).
fn without_base_snapshot(disk: &DiskFacts) -> Option<Finding> {
    let is_cloned =
        matches!(disk.disk.role, Role::Disk | Role::Efi | Role::Rootfs | Role::Mountpoint);
    let spec = disk.spec().filter(|spec| is_cloned && spec.image.starts_with("base-"))?;
    let snapshots = disk.facts()?.snapshots.known()?;
    if snapshots.iter().any(|snapshot| snapshot.name == "__base__") {
        return None;
    }
    let finding = Finding::new(Code::BaseSnapshotMissing, "the image has no snapshot `__base__`");
    Some(Finding { disk: Some(disk.disk.key.clone()), image: Some(spec.to_string()), ..finding })
}

/// Reports a volume whose storage Proxmox VE skips because of a byte order mark. Returns `None`
/// otherwise.
fn hidden_by_bom(guest: &Guest, option: &str, volid: &str) -> Option<Finding> {
    let (storage, _) = volid.split_once(':')?;
    let storage = guest.storages_behind_mark.get(storage)?.clone();
    let detail = format!("{option} is {volid}: storage '{storage}' does not exist");
    let remove = r"LC_ALL=C sed -i 's/^\xEF\xBB\xBF//' /etc/pve/storage.cfg".to_owned();
    Some(Finding::of(Variant::StorageBehindMark { storage }, detail).steps(guest.vmid, [remove]))
}

fn at(note: &Note) -> String {
    format!("{}:{}: {}", note.file, note.line, note.text)
}

fn refusal(guest: &Guest, refusal: &Refusal) -> Finding {
    if let Some(finding) = hidden_by_bom(guest, &refusal.key, &refusal.volid) {
        return Finding { disk: Some(refusal.key.clone()), ..finding };
    }
    let code = match refusal.kind {
        RefusalKind::StorageUnknown => Code::StorageUnknown,
        RefusalKind::StorageDisabled => Code::StorageDisabled,
        RefusalKind::StorageNotOnNode => Code::StorageNotOnNode,
        RefusalKind::ContentMissing => Code::StorageContent,
        RefusalKind::VolumeNameInvalid => Code::VolumeNameInvalid,
    };
    let mut finding =
        Finding::new(code, format!("{} is {}: {}", refusal.key, refusal.volid, refusal.message));
    finding.disk = Some(refusal.key.clone());
    if let Some(plugin) = &refusal.foreign_type {
        // Where that plugin is installed PVE refuses nothing.
        finding.detail.push_str(&format!("; its type `{plugin}` is not one of Proxmox VE's own"));
        return finding.severity(Severity::Note);
    }
    let unread = guest.notes.iter().find(|note| note.storage.as_deref() == Some(&refusal.storage));
    match code {
        Code::StorageUnknown if unread.is_some() => finding.told_as(Variant::StorageLineUnread),
        Code::StorageDisabled => {
            finding.commands([format!("pvesm set {} --disable 0", quoted(&refusal.storage))])
        }
        _ => finding,
    }
}

/// Reports detached disks, as left by a cloning tool that expects a different disk, or by an
/// unfinished detach.
fn detached(guest: &Guest) -> Option<Finding> {
    let [first, ..] = guest.detached.as_slice() else { return None };
    let finding =
        Finding::new(Code::DiskDetached, format!("unused: {}", guest.detached.join(", ")));
    let set = Command::new("qm").args(["set", &guest.vmid.to_string(), "--scsi0", first]);
    let boot = format!("qm set {} --boot order=scsi0", guest.vmid);
    // Only an administrator knows which of several disks is the boot disk.
    let is_alone = guest.detached.len() == 1;
    Some(if is_alone { finding.steps(guest.vmid, [set.display(), boot]) } else { finding })
}

/// What keeps Proxmox VE from starting the guest, or this tool from changing its images.
fn state(survey: &Survey, policy: &Policy) -> Vec<Finding> {
    let guest = &survey.guest;
    let node = &survey.node;
    // Whether Proxmox VE has yet to run its own checks. They are done by the time it calls the
    // hook.
    let pve_checks_pending = policy.trigger.foresees_pve() && !guest.template;
    let to_start =
        pve_checks_pending && guest.node == node.name && node.running == Reading::Known(false);
    // Cluster-wide state in /etc/pve applies on whichever node the guest starts. It no longer
    // blocks a start once Proxmox VE's checks are done.
    let runs = if pve_checks_pending { may_run(survey) } else { Some(true) };
    let mut findings = Vec::new();
    if guest.node != node.name {
        let detail = format!(
            "its config is in the directory of {}; this node is {}, and cannot see the kernel, \
                snippets and devices of {}",
            guest.node, node.name, guest.node
        );
        findings.push(match node.owner_away {
            Some(why) if pve_checks_pending => owner_away(survey, why),
            _ => Finding::new(Code::GuestOnOtherNode, detail),
        });
    }
    match node.qemu.as_ref().and_then(Reading::known) {
        Some(qemu) if qemu.is_paused_by_error() => findings.push(paused::finding(survey, qemu)),
        _ if node.running == Reading::Known(true) => {
            findings.push(Finding::new(Code::GuestRunning, running(survey)));
        }
        _ => {}
    }
    if node.quorate == Reading::Known(false) {
        let detail = format!("node {} is not quorate", node.name);
        let finding =
            Finding::new(Code::QuorumMissing, detail).commands([Command::words("pvecm status")]);
        findings.push(if to_start { finding } else { finding.severity(Severity::Warning) });
    }
    if node.ha_error && runs != Some(true) {
        let service = guest.kind.service(guest.vmid);
        let set = |state: &str| format!("ha-manager set {service} --state {state}");
        let finding = Finding::new(Code::HaError, format!("{service} is in state error"));
        // The manager reads the requested state every few seconds, and must have seen `disabled`.
        let wait_for_manager =
            format!("while ha-manager status | grep '{service} .*error'; do sleep 2; done");
        let finding =
            finding.steps(guest.vmid, [set("disabled"), wait_for_manager, set("started")]);
        findings.push(if runs.is_some() { finding } else { finding.severity(Severity::Warning) });
    }
    // A client may have the disks open because of the very fault that HA gave up on.
    if node.ha_error && pve_checks_pending && runs == Some(true) && guest.node != node.name {
        let detail = format!("{} is in state error", guest.kind.service(guest.vmid));
        let variant =
            Variant::HaErrorElsewhere { vmid: guest.vmid.to_string(), node: guest.node.clone() };
        findings.push(Finding::of(variant, detail));
    }
    for failure in [node.running.failure(), node.quorate.failure()].into_iter().flatten() {
        findings.push(Finding::new(Code::GuestStateUnknown, failure.to_string()));
    }
    findings.extend(guest.locked().map(|lock| locked(survey, lock, runs == Some(false))));
    if guest.template {
        findings.push(Finding::new(Code::GuestTemplate, "template: 1"));
    }
    // A file on a share that is offline has a finding of its own.
    let offline = &node.beyond_disks.offline_files;
    let snippets =
        node.snippets.iter().filter(|it| !offline.iter().any(|file| file.volid == it.volid));
    let is_checked = to_start && !modes::skips_guest(survey, policy);
    findings.extend(snippets.map(|facts| {
        match hidden_by_bom(guest, &facts.option, &facts.volid) {
            Some(finding) if is_checked => finding,
            Some(_) => snippet(guest, facts, false),
            None if to_start => unmounted::explain(snippet(guest, facts, true), survey, facts),
            None => snippet(guest, facts, false),
        }
    }));
    findings
}

/// Reports that the guest's node cannot start it. The config may be moved only if the guest is
/// certainly down, or it would run on two nodes.
fn owner_away(survey: &Survey, why: OwnerAway) -> Finding {
    let Guest { vmid, node: owner, kind, .. } = &survey.guest;
    let (state, certain) = match why {
        OwnerAway::Offline => ("is offline", format!("{owner} is off, and stays off")),
        OwnerAway::NoMember => (
            "is no longer a node of this cluster",
            format!("no machine still runs guests as {owner}"),
        ),
    };
    let owner = owner.clone();
    let vmid = vmid.to_string();
    let detail = format!("{MEMBERS}: {owner} {state}");
    let state = state.to_owned();
    let runs = may_run(survey);
    if runs != Some(false) {
        let unread = unread_users(survey).filter(|_| runs.is_none()).map(|failure| {
            format!("; it is not known whether a client has the guest's disks open: {failure}")
        });
        let may_run = || "; the guest may still be running there".to_owned();
        let detail = format!("{detail}{}", unread.unwrap_or_else(may_run));
        return Finding::of(Variant::OwnerAwayPerhapsRunning { owner, state }, detail);
    }
    // A renamed node still has the local disks, because it is this node.
    if why == OwnerAway::Offline && !survey.node.left_behind.is_empty() {
        let disks = survey.node.left_behind.join(", ");
        return Finding::of(Variant::OwnerAwayWithDisks { owner, state, disks }, detail);
    }
    let directory = |node: &str| match kind {
        Kind::Qemu => format!("/etc/pve/nodes/{node}/qemu-server/"),
        Kind::Lxc => format!("/etc/pve/nodes/{node}/lxc/"),
    };
    let from = format!("{}{vmid}.conf", directory(&owner));
    let mv = Command::new("mv").args([from, directory(&survey.node.name)]);
    let detail = format!("{detail}; no client has the guest's disks open");
    let variant = Variant::OwnerAway { owner, state, certain };
    Finding::of(variant, detail).steps(survey.guest.vmid, [mv])
}

/// Why it is not known who has the guest's disks open.
fn unread_users(survey: &Survey) -> Option<&Failure> {
    let failure = |disk| DiskFacts::failure(disk).or_else(|| disk.facts()?.watchers.failure());
    survey.disks.iter().find_map(failure)
}

/// Whether the guest is running, or `None` if unknown. For another node's guest this is inferred
/// from the disks: while it runs, QEMU or the kernel watches every writable image.
pub(crate) fn may_run(survey: &Survey) -> Option<bool> {
    if survey.guest.node == survey.node.name {
        return survey.node.running.known().copied();
    }
    let is_open =
        |disk: &&DiskFacts| disk.usage().is_open_for_writing() && disk.disk.is_open_while_running();
    let watched = survey.disks.iter().filter(is_open);
    let watched = watched.map(|disk| Some(!disk.facts()?.watchers.known()?.is_empty()));
    let watched: Vec<Option<bool>> = watched.collect();
    let is_seen = |state: bool| watched.contains(&Some(state));
    let is_known = watched.iter().all(Option::is_some);
    if is_seen(true) { Some(true) } else { (is_known && is_seen(false)).then_some(false) }
}

/// `lock:` in the config. It only stops a start that is still to come.
fn locked(survey: &Survey, lock: &str, is_down: bool) -> Finding {
    let guest = &survey.guest;
    let task = survey.node.lock_task.as_ref();
    let finding = Finding::new(Code::GuestLocked, format!("lock: {lock}"));
    if is_down && !config_lock::lets_start(guest.kind, lock) {
        let finding = finding.told_as(Variant::LockedAgainstStart { lock: lock.to_owned() });
        return finding.advised(&config_lock::lock_advice(guest.kind, guest.vmid, lock, task));
    }
    finding.told_as(match HARMLESS_LOCKS.contains(&lock) {
        true => Variant::LockedButRepairable,
        false => Variant::LockedByOthers,
    })
}

fn running(survey: &Survey) -> String {
    let running = format!("guest {} is running", survey.guest.vmid);
    match &survey.node.qemu {
        Some(Reading::Unknown(failure)) => {
            format!("{running}; it is not known whether it is paused: {failure}")
        }
        _ => running,
    }
}

/// A hookscript or a cloud-init snippet that Proxmox VE refuses.
fn snippet(guest: &Guest, facts: &SnippetFacts, to_start: bool) -> Finding {
    let is_own_script = facts.option == OWN_SCRIPT;
    let hookscript = is_own_script || facts.option == "hookscript";
    let code = match hookscript {
        true => Code::HookscriptMissing,
        false if facts.option == FIRMWARE => Code::FirmwareMissing,
        false if guest.isos.contains_key(&facts.option) => Code::IsoMissing,
        false if guest.files.contains_key(&facts.option) => Code::VolumeMissing,
        false => Code::CicustomMissing,
    };
    let why = match &facts.refused {
        Reading::Known(why) => why.clone(),
        Reading::Unknown(failure) => failure.to_string(),
    };
    let finding = Finding::new(code, format!("{}: {}: {why}", facts.option, facts.volid));
    if facts.refused.failure().is_some() {
        return finding.told_as(match code {
            Code::HookscriptMissing => Variant::HookscriptUnread,
            Code::IsoMissing => Variant::IsoUnread,
            Code::VolumeMissing => Variant::VolumeUnread,
            _ => Variant::CicustomUnread,
        });
    }
    if !to_start {
        return finding.severity(Severity::Note).needs_nothing();
    }
    if let Some(interpreter) = facts.missing_interpreter.clone() {
        return finding.told_as(Variant::InterpreterMissing { interpreter });
    }
    if let Some(variant) = script_faults::variant(guest.vmid, facts) {
        return finding.told_as(variant);
    }
    let tool = guest.tool().to_owned();
    let vmid = guest.vmid.to_string();
    match code {
        Code::HookscriptMissing => {
            let delete = format!("{tool} set {vmid} --delete hookscript");
            let remove = rechecked(&format!("check {vmid}"), [delete]);
            finding.told_as(match ours(&facts.volid) {
                Some(own) => Variant::OwnSnippetMissing { storage: quoted(&own.storage), vmid },
                None if is_own_script => Variant::CalledHookscriptMissing { remove, vmid },
                None => Variant::HookscriptFileMissing { remove },
            })
        }
        Code::IsoMissing => {
            let empty = format!("{tool} set {vmid} --{} none,media=cdrom", quoted(&facts.option));
            finding.steps(guest.vmid, [empty])
        }
        Code::VolumeMissing if facts.option == "tpmstate0" => {
            let mut finding = finding;
            disk_role::append(&mut finding, &Advice::NewTpmLocksOut);
            finding
        }
        Code::VolumeMissing => finding,
        Code::FirmwareMissing => {
            let package = snippet::firmware_package(&facts.volid).to_owned();
            finding.commands([Advice::ReinstallPackage { package }.text()])
        }
        _ => finding.commands([Command::new(tool).args(["config", &vmid.to_string()])]),
    }
}

fn shared(survey: &Survey, policy: &Policy) -> impl Iterator<Item = Finding> {
    survey.disks.iter().enumerate().filter_map(|(index, disk)| {
        let twin = survey.disks[..index].iter().find(|other| is_same(survey, disk, other));
        let twin = twin.map(|twin| format!("{} of this guest", twin.disk.key));
        let others = disk.shared_with.iter().map(|vmid| format!("guest {vmid}"));
        let named_by: Vec<String> = twin.into_iter().chain(others).collect();
        let is_meant =
            !disk.usage().may_change_data() || is_shared_on_purpose(&policy.settings, disk);
        if named_by.is_empty() || is_meant {
            return None;
        }
        let key = Some(disk.disk.key.clone());
        let image = Some(disk.spec()?.to_string());
        let finding =
            Finding::new(Code::ImageShared, format!("also used by {}", named_by.join(", ")));
        let finding = match disk.shared_with.is_empty() {
            true => finding.told_as(Variant::ImageTwiceInGuest),
            false => finding,
        };
        Some(Finding { disk: key, image, ..finding })
    })
}

/// Whether two disks may be one image. One name in two clusters is two images (PVE bug 3969).
fn is_same(survey: &Survey, first: &DiskFacts, second: &DiskFacts) -> bool {
    match (survey.identity(first), survey.identity(second)) {
        (Some(first), Some(second)) => first.may_be(second),
        _ => first.disk.storage == second.disk.storage && first.spec() == second.spec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::diagnose;
    use crate::plan::order::plan;
    use crate::samples::configured_survey;

    #[test]
    fn the_hook_neither_refuses_nor_maps_for_a_storage_that_is_not_rbd() {
        let rbd = configured_survey().guest.disks[0].storage.clone();
        for (storage, plugin, trigger, expected) in [
            ("nas", None, Trigger::BeforeStart, (Severity::Warning, false)),
            ("nas", Some("linstor"), Trigger::BeforeStart, (Severity::Note, true)),
            ("nas", None, Trigger::ByHand, (Severity::Blocker, false)),
            (&rbd, None, Trigger::BeforeStart, (Severity::Blocker, false)),
        ] {
            let mut survey = configured_survey();
            survey.guest.refusals.push(Refusal {
                key: "scsi5".to_owned(),
                volid: format!("{storage}:vm-516-disk-5"),
                storage: storage.to_owned(),
                kind: RefusalKind::StorageUnknown,
                message: String::new(),
                foreign_type: plugin.map(str::to_owned),
            });
            let policy = Policy::default().on(trigger);
            let findings = diagnose(&survey, &policy);
            let found = findings.iter().find(|it| it.code == Code::StorageUnknown).unwrap();
            let maps = plan(&findings, &policy).iter().any(|action| action.is_map());
            assert_eq!((found.severity, maps), expected, "{storage} {:?}", policy.trigger);
        }
    }
}
