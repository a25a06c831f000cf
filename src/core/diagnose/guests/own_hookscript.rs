//! What a guest's own hookscript means for a verdict that was reached before it has run. It may
//! stop another guest, enable a storage or bring up a network. Pure.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{Needs, StartVerdict};
use crate::facts::pve::guest::{Guest, Role};
use crate::facts::pve::our_snippet::{innermost, ours};
use crate::facts::survey::Survey;
use crate::rbd::findings::Code;
use crate::settings::policy::Policy;

/// What Proxmox VE has settled by the time that it calls a hookscript.
const SETTLED: [Code; 9] = [
    Code::ConfigUnreadable,
    Code::GuestOnOtherNode,
    Code::GuestLocked,
    Code::QuorumMissing,
    Code::HaError,
    Code::HookscriptMissing,
    Code::CicustomMissing,
    Code::DiskDropped,
    Code::DiskOptionsRefused,
];

/// Returns the guest's own hookscript, whether Proxmox VE calls it or our hook does.
pub fn own_hookscript(guest: &Guest) -> Option<String> {
    innermost(guest.hookscript.as_deref()?)
}

/// Whether the start is blocked beyond repair, but only by what the script may still remove.
pub fn may_change_verdict(survey: &Survey, findings: &[Finding]) -> bool {
    let verdict = StartVerdict::of(findings);
    // The cloud-init image is written before the script runs.
    let is_of_cloudinit = |reason: &Finding| {
        let mut disks = survey.guest.disks.iter();
        disks.any(|disk| disk.role == Role::Cloudinit && Some(&disk.key) == reason.disk.as_ref())
    };
    own_hookscript(&survey.guest).is_some()
        && survey.node.running != Reading::Known(true)
        && verdict.needs() > Needs::Repair
        && !verdict.reasons().any(|it| SETTLED.contains(&it.code) || is_of_cloudinit(it))
}

/// Whether another client that may be alive blocks the start.
pub fn is_blocked_by_client(findings: &[Finding]) -> bool {
    let codes = [Code::InUseElsewhere, Code::LockOwnerAlive, Code::MappingBusy];
    StartVerdict::of(findings).reasons().any(|reason| codes.contains(&reason.code))
}

/// Whether `start` asks for a start that is blocked now, so that the hook decides after the script.
/// HA is not asked beside another client: after a refusal it would move the guest to another node,
/// and then leave it in the state `error`.
pub fn is_worth_a_start(survey: &Survey, findings: &[Finding], is_by_ha: bool) -> bool {
    may_change_verdict(survey, findings) && !(is_by_ha && is_blocked_by_client(findings))
}

/// Whether, by the config and the settings, our hook runs the script and then decides on the start.
pub fn is_followed_by_hook(guest: &Guest, policy: &Policy) -> bool {
    let snippet = guest.hookscript.as_deref().and_then(ours);
    snippet.is_some_and(|snippet| snippet.own_script.is_some()) && policy.settings.mode.acts()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::findings::RemedyKind;
    use crate::samples::configured_survey;
    use crate::settings::Mode;

    const WITH_OWN_SCRIPT: &str = "rbd-preflight+local+own.sh";

    fn with_script(name: &str) -> Survey {
        let mut survey = configured_survey();
        survey.guest.hookscript = Some(format!("local:snippets/{name}"));
        survey
    }

    #[test]
    fn only_an_acting_hook_that_calls_the_script_decides() {
        for (name, mode, expected) in [
            (WITH_OWN_SCRIPT, Mode::Repair, true),
            (WITH_OWN_SCRIPT, Mode::Check, true),
            (WITH_OWN_SCRIPT, Mode::Report, false),
            (WITH_OWN_SCRIPT, Mode::Off, false),
            ("rbd-preflight", Mode::Repair, false),
            ("own.sh", Mode::Repair, false),
        ] {
            let mut policy = Policy::default();
            policy.settings.mode = mode;
            let guest = with_script(name).guest;
            assert_eq!(is_followed_by_hook(&guest, &policy), expected, "{name} {mode}");
        }
    }

    #[test]
    fn ha_is_not_asked_beside_another_client() {
        let survey = with_script(WITH_OWN_SCRIPT);
        let is_asked = |codes: &[Code], is_by_ha| {
            let findings = Vec::from_iter(codes.iter().map(|code| Finding::new(*code, "")));
            is_worth_a_start(&survey, &findings, is_by_ha)
        };
        for client in [Code::InUseElsewhere, Code::LockOwnerAlive, Code::MappingBusy] {
            assert!(is_asked(&[client], false) && !is_asked(&[client], true), "{client}");
            assert!(!is_asked(&[Code::StorageDisabled, client], true), "{client}");
        }
        assert!(is_asked(&[Code::StorageDisabled], true));
    }

    #[test]
    fn a_script_changes_nothing_that_is_settled_before_it_runs() {
        let of = |code| Finding { disk: Some("scsi0".to_owned()), ..Finding::new(code, "") };
        let in_use = [of(Code::InUseElsewhere)];
        assert!(may_change_verdict(&with_script("own.sh"), &in_use));
        assert!(!may_change_verdict(&with_script("rbd-preflight"), &in_use));

        let mut survey = with_script(WITH_OWN_SCRIPT);
        let repairable = of(Code::JournalingOnKrbd).fixed_by(RemedyKind::Automatic);
        assert!(!may_change_verdict(&survey, &[repairable]));
        assert!(!may_change_verdict(&survey, &[of(Code::InUseElsewhere), of(Code::GuestLocked)]));
        survey.guest.disks[1].role = Role::Cloudinit;
        assert!(may_change_verdict(&survey, &in_use));
        survey.guest.disks[0].role = Role::Cloudinit;
        assert!(!may_change_verdict(&survey, &in_use));

        let mut running = with_script(WITH_OWN_SCRIPT);
        running.node.running = Reading::Known(true);
        assert!(!may_change_verdict(&running, &in_use));
    }
}
