//! Findings about what a start needs besides the guest's RBD disks, and about its last start. Only
//! the surveys of `check` and `rehearse` have these facts.

use crate::base::dates::shown_duration;
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::diagnose::finding::Finding;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::start_requirements::{
    FailedStartTask, MissingResource, MissingResourceKind, OfflineFile, StuckProcess,
};
use crate::facts::survey::Survey;
use crate::rbd::findings::{Code, Severity, Variant};

/// Lists the failed start first, so that the heading quotes it unless something is more severe.
pub(crate) fn findings(survey: &Survey) -> Vec<Finding> {
    let guest = &survey.guest;
    let facts = &survey.node.beyond_disks;
    let failed = facts.failed_start.iter().map(failed_start);
    let stuck = facts.stuck_processes.iter().map(|process| stuck(guest.vmid, process));
    let offline = facts.offline_files.iter().map(|file| offline(guest, file));
    failed.chain(stuck).chain(offline).chain(facts.lacks.iter().map(lacking)).collect()
}

fn failed_start(start: &FailedStartTask) -> Finding {
    let FailedStartTask { age, error, cause, log, config_changed, .. } = start;
    let mut evidence = Vec::from_iter(cause.as_ref().map(|_| error.clone()));
    evidence.push(format!("the task log is {log}"));
    evidence.extend(config_changed.then(|| "the guest's config has changed since".to_owned()));
    let age = shown_duration(*age);
    let why = plain(&match cause {
        // A script's last words need not be about its failure.
        Some(output) if error.starts_with("hookscript error") => {
            format!("a hookscript failed, and its last output was: {output}")
        }
        _ => cause.as_ref().unwrap_or(error).clone(),
    });
    Finding::of(Variant::StartFailedWith { age, why }, evidence.join("; "))
}

fn stuck(vmid: u32, process: &StuckProcess) -> Finding {
    let StuckProcess { pid, command, function, modules } = process;
    let mut detail = format!("process {pid} ({command}) in {vmid}.scope is in state D");
    if let Some(function) = function {
        detail += &format!(", and waits in {function}");
    }
    if !modules.is_empty() {
        detail += &format!(" (kernel modules: {})", modules.join(", "));
    }
    Finding::new(Code::ProcessStuck, detail)
}

fn offline(guest: &Guest, OfflineFile { option, volid, failure }: &OfflineFile) -> Finding {
    let detail = format!("{option}: {volid}: {failure}");
    if !guest.isos.contains_key(option) {
        return Finding::new(Code::ShareOffline, detail);
    }
    let empty =
        format!("{} set {} --{} none,media=cdrom", guest.tool(), guest.vmid, quoted(option));
    Finding::of(Variant::IsoShareOffline, detail).steps(guest.vmid, [empty])
}

fn lacking(lack: &MissingResource) -> Finding {
    let finding = Finding::new(Code::ResourceMissing, format!("{}: {}", lack.key, lack.text));
    // A saved survey may have any severity.
    let finding = Finding { severity: lack.severity, ..finding };
    match lack.kind {
        MissingResourceKind::Kvm => finding.told_as(Variant::KvmMissing),
        MissingResourceKind::Memory => finding.told_as(Variant::MemoryTooSmall),
        MissingResourceKind::NewerQemu => finding.told_as(Variant::MachineTooNew),
        MissingResourceKind::OlderQemu => finding.told_as(Variant::MachineTooOld),
        MissingResourceKind::Processors | MissingResourceKind::Other => {
            let what = plain(&lack.text);
            finding.told_as(match lack.severity {
                Severity::Blocker | Severity::Unsafe => Variant::ResourceLacking { what },
                _ => Variant::ResourcePerhapsLacking { what },
            })
        }
        MissingResourceKind::LineDropped => finding.told_as(Variant::ResourceLineDropped),
    }
}
