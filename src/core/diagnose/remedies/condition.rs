//! Adds a precondition to advice that is not known to be safe right now. Pure.
//!
//! The text tables say when each remedy is safe ([`SafeWhen`]). If the survey does not confirm
//! that, the text starts with the condition and the commands are omitted, because pasting them now
//! could lose a running guest's writes.

use crate::base::reading::Reading;
use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::diagnose::guests::guest::may_run;
use crate::facts::pve::config_types::Kind;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{RemedyKind, SafeWhen};

/// Puts the condition first in the findings whose advice would do harm now, or might.
pub fn put_first(survey: &Survey, findings: &mut [Finding]) {
    for finding in findings {
        let remedy = &finding.remedy;
        // `repair` has checks of its own just before each change.
        if matches!(remedy.kind, RemedyKind::Automatic | RemedyKind::None) {
            continue;
        }
        let disk = disk_of(survey, finding);
        if let Some(condition) = missing(survey, disk, remedy.safe) {
            finding.remedy.text = format!("{condition}: {}", remedy.text);
            finding.remedy.commands.clear();
            finding.remedy.condition = Some(condition);
        }
    }
}

/// What still has to happen; `None` if the advice is safe now.
fn missing(survey: &Survey, disk: Option<&DiskFacts>, safe: SafeWhen) -> Option<String> {
    let runs = may_run(survey);
    let is_missing = match safe {
        // Advice that needs an administrator's judgment states its own condition.
        SafeWhen::Anytime | SafeWhen::JustChecked | SafeWhen::MadeSure => false,
        SafeWhen::GuestStopped => runs != Some(false),
        SafeWhen::ImageClosed => {
            runs == Some(true) || !disk.is_some_and(|disk| is_closed(survey, disk))
        }
    };
    let kind = match survey.guest.kind {
        Kind::Qemu => "VM",
        Kind::Lxc => "container",
    };
    let vmid = survey.guest.vmid;
    is_missing.then(|| match (safe, runs) {
        (_, Some(true)) => format!("once {kind} {vmid} is shut down"),
        (SafeWhen::ImageClosed, _) => "once no client has the image open".to_owned(),
        _ => format!("once it is certain that {kind} {vmid} is not running"),
    })
}

/// Whether no client has a disk's image open. What was not read may be open.
fn is_closed(survey: &Survey, disk: &DiskFacts) -> bool {
    let watchers = disk.facts().and_then(|facts| facts.watchers.known());
    watchers.is_some_and(Vec::is_empty)
        && matches!(survey.mapped(disk), Reading::Known(mapped) if mapped.is_empty())
}
