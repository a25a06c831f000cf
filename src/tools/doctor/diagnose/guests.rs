//! `doctor` checks of this node's guests: whether they have the hookscript, and whether it runs
//! early enough to help.

use crate::base::quote::quoted;
use crate::base::reading::Reading;
use crate::diagnose::guests::script_faults;
use crate::diagnose::live::write_caches;
use crate::facts::pve::guest::{Guest, Role};
use crate::facts::pve::our_snippet::ours;
use crate::facts::pve::snippet::{ScriptFault, SnippetFacts};
use crate::legacy::own_script_files::{self, ScriptOwner};
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::rechecked;
use crate::read::pve::our_snippet::{NOT_RELEASED, ON_LOCAL, OtherNode, Presence, snippet_for};
use crate::read::pve::qemu::{FIRST_FIXED_QEMU, may_crash};
use crate::read::pve::snippet_storage::LOCAL;
use crate::tools::doctor::diagnose::{DoctorCheck, SOURCE, blocks_if};
use crate::tools::doctor::facts::{
    DoctorFacts, NotedFacts, PausingFacts, QemuState, Snippet, SnippetState,
};

pub(super) fn checks(facts: &DoctorFacts) -> Vec<DoctorCheck> {
    let mut checks: Vec<DoctorCheck> = not_found(facts).into_iter().collect();
    checks.extend(facts.snippets.iter().map(|there| snippet(facts, there)));
    checks.extend(facts.elsewhere.iter().map(elsewhere));
    checks.extend(
        facts.own_scripts.iter().filter_map(|(vmid, script)| own_script(facts, *vmid, script)),
    );
    checks.extend(noted(facts));
    checks.extend(facts.in_snapshots.iter().map(in_snapshots));
    match &facts.guests {
        Reading::Known(all) => {
            checks.extend(unread(all));
            checks.push(without_hook(facts));
            checks.extend(without_record(&facts.unrecorded));
            checks.push(before_hook(facts));
            checks.extend(pausing(facts));
            checks.extend(qemu(&facts.qemu));
        }
        Reading::Unknown(failure) => {
            checks.push(DoctorCheck::unknown(
                "guests",
                format!("the guests were not read: {failure}"),
            ));
        }
    }
    checks
}

fn without_hook(facts: &DoctorFacts) -> DoctorCheck {
    let name = "guests-without-hook";
    let unhooked: Vec<String> =
        with_disks(facts).filter(|guest| !is_hooked(guest)).map(number).collect();
    if unhooked.is_empty() {
        return DoctorCheck::ok(name, "every guest with RBD disks starts with the hook");
    }
    DoctorCheck::warn(name, format!("these start without the hook: {}", unhooked.join(", ")))
        .remedy(&Advice::AttachGuests { guests: unhooked.join(" ") })
}

/// A guest that was started before repairs were turned on has no record until its next start.
fn without_record(unrecorded: &Reading<Vec<u32>>) -> Option<DoctorCheck> {
    let name = "guests-without-record";
    let guests = match unrecorded {
        Reading::Known(guests) => Vec::from_iter(guests.iter().map(u32::to_string)),
        Reading::Unknown(failure) => return Some(DoctorCheck::unknown(name, failure.to_string())),
    };
    let detail = format!(
        "the Ceph clients of these running guests are not recorded, so a start after a crash may \
            have to wait for them: {}",
        guests.join(", ")
    );
    (!guests.is_empty()).then(|| DoctorCheck::warn(name, detail).remedy(&Advice::UpdateSnippets))
}

fn number(guest: &Guest) -> String {
    guest.vmid.to_string()
}

/// Guests that can be started and have RBD disks.
fn with_disks(facts: &DoctorFacts) -> impl Iterator<Item = &Guest> {
    facts.guests().filter(|guest| !guest.template && !guest.disks.is_empty())
}

/// The guest's hookscript is ours, on whatever storage.
pub(super) fn is_hooked(guest: &Guest) -> bool {
    guest.hookscript.as_deref().is_some_and(|volid| ours(volid).is_some())
}

/// Returns the name of a check, with the volume ID appended unless it is the default snippet.
fn named(prefix: &str, volid: &str) -> String {
    if volid == ON_LOCAL { prefix.to_owned() } else { format!("{prefix}:{volid}") }
}

/// PVE refuses to start a guest whose hookscript is not there.
fn snippet(facts: &DoctorFacts, snippet: &SnippetState) -> DoctorCheck {
    let path = &snippet.path;
    let name = named("snippet", &snippet.volid);
    let names_it = |guest: &&Guest| guest.hookscript.as_ref() == Some(&snippet.volid);
    let users: Vec<String> = facts.guests().filter(names_it).map(number).collect();
    let state = blocks_if(!users.is_empty());
    let meaning = match users.as_slice() {
        [] => "no guest is attached yet".to_owned(),
        _ => format!("Proxmox VE will not start guest {}", users.join(", ")),
    };
    let first = users.first().map_or("VMID", String::as_str);
    if let Some(off) = &snippet.storage_off {
        let why = off.refused.known().map_or_default(String::as_str);
        let check = DoctorCheck::new(name, state, format!("{why}: {meaning}"));
        return match &off.fault {
            Some(ScriptFault::StorageOff { instead: Some(storage), .. }) => {
                let storage = quoted(storage);
                check.remedy(&Advice::AttachOnOtherStorage { vmid: users.join(" "), storage })
            }
            _ => check.remedy(&Advice::EnableStorage { storage: LOCAL.to_owned() }),
        };
    }
    match snippet.there {
        Snippet::Runs => DoctorCheck::ok(name, path),
        Snippet::Other => {
            let detail = format!("{path} is from another release");
            DoctorCheck::warn(name, detail).remedy(&Advice::UpdateSnippets)
        }
        Snippet::Foreign => {
            let detail =
                format!("{path} {NOT_RELEASED}; neither `attach` nor an upgrade replaces it");
            DoctorCheck::warn(name, detail)
        }
        Snippet::NotExecutable => {
            DoctorCheck::new(name, state, format!("{path} is not executable: {meaning}"))
                .remedy(&Advice::MakeExecutable { path: quoted(path).to_string() })
        }
        Snippet::Missing => DoctorCheck::new(name, state, format!("there is no {path}: {meaning}"))
            .remedy(&Advice::AttachGuests { guests: first.to_owned() }),
    }
}

/// A guest's own script that cannot run blocks the start, as it would without the snippet.
fn own_script(facts: &DoctorFacts, vmid: u32, script: &SnippetFacts) -> Option<DoctorCheck> {
    let guest = facts.guests().find(|guest| guest.vmid == vmid)?;
    let detail = format!(
        "guest {vmid} does not start: its snippet also calls {}, and Proxmox VE says: {}",
        script.volid,
        script.refused.known()?
    );
    let alone = snippet_for(&ours(guest.hookscript.as_deref()?)?.storage, None).ok()?;
    let remedy = match script_faults::advice(vmid, script) {
        Some(advice) => advice,
        None if script.unmounted.is_some() => Advice::BringStorageBack,
        None => Advice::RestoreOwnHookscript { vmid: vmid.to_string(), ours: alone },
    };
    Some(DoctorCheck::fail(format!("earlier-hookscript:{vmid}"), detail).remedy(&remedy))
}

/// Without the program the snippet lets guests start unchecked.
fn not_found(facts: &DoctorFacts) -> Option<DoctorCheck> {
    let why = facts.not_found.as_ref()?;
    let (detail, text) = why.split_once(": ").unwrap_or((why, ""));
    let state = blocks_if(facts.guests().any(is_hooked));
    let detail = format!("{detail}: guests start unchecked");
    let remedy = Advice::AsOtherNodeSays { text: text.to_owned() };
    Some(DoctorCheck::new("hook-program", state, detail).remedy(&remedy))
}

/// Checks the guests' own scripts that release 0.1.0 recorded for guests that are on this node or
/// no longer exist.
fn noted(facts: &DoctorFacts) -> Vec<DoctorCheck> {
    let all = match &facts.noted {
        Ok(all) => all,
        Err(why) => return vec![DoctorCheck::unknown("earlier-hookscripts", why)],
    };
    let of_node =
        all.iter().filter(|noted| noted.node.as_ref().is_none_or(|node| *node == facts.node));
    of_node.map(|noted| of_number(facts, noted)).collect()
}

fn of_number(facts: &DoctorFacts, of: &NotedFacts) -> DoctorCheck {
    let vmid = of.vmid;
    let is_plain = |guest: &Guest| {
        let ours = guest.hookscript.as_deref().and_then(ours);
        guest.vmid == vmid && ours.is_some_and(|ours| ours.own_script.is_none())
    };
    let (script, owner) = match &of.noted {
        Ok(Some(noted)) => (noted.script.clone(), noted.owner),
        Ok(None) => ("our own snippet".to_owned(), ScriptOwner::EarlierGuest),
        Err(why) => (format!("an unknown script ({why})"), ScriptOwner::Unknown),
    };
    let evidence = format!("release 0.1.0 recorded {script} as the hookscript of guest {vmid}");
    let file = own_script_files::file(vmid);
    let forget = Advice::ForgetHookscript { command: rechecked(SOURCE, [format!("rm {file}")]) };
    let (detail, remedy) = match (&of.node, owner) {
        (None, _) => (format!("{evidence}, but there is no such guest"), forget),
        (Some(_), _) if !facts.guests().any(is_plain) => (
            format!("{evidence}, but the guest's config names another hookscript, or none"),
            forget,
        ),
        (Some(_), ScriptOwner::ThisGuest) => (
            format!("{evidence}; the hook runs it, but a clone or a restored guest would lose it"),
            Advice::UpdateSnippets,
        ),
        (Some(_), ScriptOwner::EarlierGuest) => {
            (format!("{evidence}, but that guest is gone; it is not run"), forget)
        }
        (Some(_), ScriptOwner::Unknown) => (
            format!(
                "{evidence}; it is not run, since it may belong to an earlier guest with that \
                VMID"
            ),
            Advice::AttachOrForget { vmid: vmid.to_string(), file: file.to_string() },
        ),
    };
    DoctorCheck::warn(format!("earlier-hookscript:{vmid}"), detail).remedy(&remedy)
}

/// Reports hookscripts that only snapshots name. The guest may have lost them in a clone, a
/// restore, or a rollback past a `detach` by an earlier release.
fn in_snapshots((vmid, scripts): &(u32, Vec<String>)) -> DoctorCheck {
    let scripts = scripts.join(", ");
    let detail = format!(
        "guest {vmid} runs only our own hookscript, but its snapshots name {scripts}: it is not \
            known whether that should run too"
    );
    DoctorCheck::unknown(format!("hookscript-in-snapshots:{vmid}"), detail)
        .remedy(&Advice::RunHookscriptToo { vmid: vmid.to_string() })
}

fn elsewhere(node: &OtherNode) -> DoctorCheck {
    let name = named(&format!("snippet:{}", node.node), &node.volid);
    let as_said = Advice::AsOtherNodeSays { text: node.text.clone() };
    match (node.snippet, node.program) {
        (Presence::Present, Presence::Present) => DoctorCheck::ok(name, &node.volid),
        (Presence::Present, _) => {
            DoctorCheck::warn(name, "guests start there unchecked").remedy(&as_said)
        }
        (Presence::Missing, _) => {
            let detail = format!(
                "no {} there: guests that use it can neither start on that node nor migrate to it",
                node.volid
            );
            DoctorCheck::warn(name, detail).remedy(&as_said)
        }
        (Presence::Unknown, _) => DoctorCheck::unknown(
            name,
            format!("it is not known whether it is there: {}", node.text),
        ),
    }
}

fn unread(all: &[Result<Guest, (u32, String)>]) -> Option<DoctorCheck> {
    let failed = all.iter().filter_map(|guest| guest.as_ref().err());
    let failed: Vec<String> = failed.map(|(vmid, why)| format!("{vmid}: {why}")).collect();
    let detail = format!("not read, and left out below: {}", failed.join("; "));
    (!failed.is_empty()).then(|| DoctorCheck::unknown("guests", detail))
}

/// PVE opens these before it calls the hook; the hook after a stop and the boot unit fix them.
fn before_hook(facts: &DoctorFacts) -> DoctorCheck {
    let name = "disks-before-hook";
    let early = |guest: &Guest| -> Vec<String> {
        let disks = guest.disks.iter().filter(|disk| disk.before_hook && disk.pve_drops.is_none());
        let of_role = |role| if role == Role::Cloudinit { " (cloud-init)" } else { "" };
        disks.map(|disk| format!("{} {}{}", guest.vmid, disk.key, of_role(disk.role))).collect()
    };
    let disks: Vec<String> = with_disks(facts).flat_map(early).collect();
    if disks.is_empty() {
        return DoctorCheck::ok(name, "Proxmox VE opens no disk before it calls the hook");
    }
    let evidence = format!("Proxmox VE opens these before it calls the hook: {}", disks.join(", "));
    if facts.boot_unit {
        let fixes = "the hook fixes them after each stop, and the boot unit before the first start";
        return DoctorCheck::ok(name, format!("{evidence}; {fixes}"));
    }
    let detail = format!(
        "{evidence}; without the boot unit, nothing fixes them before the first \
        start"
    );
    DoctorCheck::warn(name, detail).remedy(&Advice::EnableBootUnit)
}

/// The guests whose disks pause them at an I/O error, so that `rescue` can save them.
fn pausing(facts: &DoctorFacts) -> Option<DoctorCheck> {
    let those = |are: fn(&PausingFacts) -> bool| -> Vec<String> {
        let guests = facts.pausing.iter().filter(|guest| are(guest));
        guests.map(|guest| guest.vmid.to_string()).collect()
    };
    let name = "pause-on-error";
    let caches = write_caches::warning(&facts.cached);
    let has_cache = facts.cached.iter().any(|disk| disk.doubt.is_certain());
    if has_cache && let Some(detail) = caches.clone() {
        return Some(DoctorCheck::warn(name, detail).remedy(&Advice::TurnCachesOff));
    }
    let partly = those(|guest| guest.set && guest.missing);
    if !partly.is_empty() {
        let guests = partly.join(", ");
        let detail =
            format!("on an I/O error, some disks pause the guest and others do not: {guests}");
        let remedy = Advice::PauseOnError { guests: partly.join(" ") };
        return Some(DoctorCheck::warn(name, detail).remedy(&remedy));
    }
    let waiting = those(|guest| guest.waiting);
    if !waiting.is_empty() {
        let detail = format!(
            "these guests were started before `--pause-on-error` was set, and do not pause on an \
                I/O error yet: {}",
            waiting.join(", ")
        );
        return Some(DoctorCheck::warn(name, detail).remedy(&Advice::RenewQemu));
    }
    if let Some(detail) = caches {
        return Some(DoctorCheck::unknown(name, detail));
    }
    let detail = match those(|guest| guest.set).as_slice() {
        [] => "if a disk fails, guests see I/O errors and need a restart. `rbd-preflight attach \
            VMID --pause-on-error` makes a guest pause instead, so that `rescue` can save it \
            without a restart"
            .to_owned(),
        pausing => format!(
            "these guests pause on an I/O error, and `rescue` can save them: {}",
            pausing.join(", ")
        ),
    };
    (!facts.pausing.is_empty()).then(|| DoctorCheck::ok(name, detail))
}

/// The guests whose QEMU may crash when a client of theirs is put on the OSD blocklist.
fn qemu(facts: &QemuState) -> Option<DoctorCheck> {
    let name = "qemu-release";
    let those = |is: &dyn Fn(&Reading<String>) -> bool| -> Vec<String> {
        let found = facts.running.iter().filter(|(_, version)| is(version));
        found.map(|(vmid, _)| vmid.to_string()).collect()
    };
    let crashing = those(&|version| version.known().is_some_and(|version| may_crash(version)));
    if crashing.is_empty() {
        let unknown = those(&|version| version.known().is_none());
        let detail = format!(
            "it is not known which QEMU these guests run in: \
            {}",
            unknown.join(", ")
        );
        return (!unknown.is_empty()).then(|| DoctorCheck::unknown(name, detail));
    }
    let detail = format!(
        "these guests run in a QEMU release that may crash when Ceph puts its client on the OSD \
            blocklist: {}",
        crashing.join(", ")
    );
    // A guest keeps the QEMU that it was started with.
    let remedy = match &facts.installed {
        Reading::Known(installed) if !may_crash(installed) => Advice::RenewQemu,
        _ => Advice::UpgradeQemu { release: FIRST_FIXED_QEMU.to_string() },
    };
    Some(DoctorCheck::warn(name, detail).remedy(&remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use crate::rbd::findings::Severity;

    #[test]
    fn guests_of_a_crashing_qemu_are_named_until_they_run_in_another() {
        let known = |version: &str| Reading::Known(version.to_owned());
        let silent = || Reading::Unknown(Failure::new("ask", "no answer"));
        let told = |installed: &str, running: Vec<Reading<String>>| {
            let running =
                running.into_iter().zip(516..).map(|(version, vmid)| (vmid, version)).collect();
            qemu(&QemuState { installed: known(installed), running })
        };
        assert_eq!(told("10.0.2-4", vec![]), None);
        assert_eq!(told("11.1.3-1", vec![known("11.1.3")]), None);
        let found = told("11.1.3-1", vec![known("10.0.2"), known("11.1.3"), silent()]).unwrap();
        assert_eq!(found.gravity, Some(Severity::Warning));
        assert!(found.detail.ends_with(": 516"), "{found:?}");
        assert!(found.remedy.unwrap().starts_with("stop and start them"));
        let found = told("10.1.2-1", vec![known("10.0.2"), known("10.1.2")]).unwrap();
        assert!(found.detail.ends_with(": 516, 517") && found.remedy.unwrap().contains("10.2.1-1"));
        let found = told("10.1.2-1", vec![silent()]).unwrap();
        assert_eq!(found.gravity, Some(Severity::Unknown));
    }
}
