//! Turns the findings of a check into those of a failover to this node (`check --here`).

use crate::diagnose::finding::Finding;
use crate::diagnose::images::object_map_advice::is_only_rebuilt_by_repair;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity};

/// Adapts a finding for a failover rehearsal. It offers no changes, and a problem that the hook
/// repairs does not block the start. `hooked` is whether the hook runs early enough to repair it.
#[must_use]
pub fn as_rehearsed(mut finding: Finding, hooked: bool) -> Finding {
    if finding.remedy.kind == RemedyKind::Automatic {
        finding.remedy.actions.clear();
        finding.remedy.commands.clear();
        let is_done_by_hook = hooked && !is_only_rebuilt_by_repair(&finding);
        finding = match (finding.stops(), is_done_by_hook) {
            (stops, true) => {
                if stops {
                    finding.severity = Severity::Warning;
                }
                finding.fixed_by(RemedyKind::Hint).advised(&Advice::HookRepairsFirst)
            }
            (true, false) => finding.fixed_by(RemedyKind::Manual).advised(&Advice::AttachForRepair),
            (false, false) => finding.fixed_by(RemedyKind::Hint),
        };
    }
    finding.remedy.unrepaired = None;
    match finding.code {
        // Proxmox VE then starts no guest and calls no hook.
        Code::QuorumMissing => finding.severity = Severity::Blocker,
        Code::GuestStateUnknown => finding.severity = Severity::Unknown,
        // A rehearsal shows no remedies, but no start on this node works without this one.
        Code::HookscriptMissing if finding.remedy.row == "HookscriptStorageOff" => {
            finding.detail = format!("{}. {}", finding.detail, finding.remedy.text);
        }
        _ => {}
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use Severity::{Blocker, Unknown, Warning};

    #[test]
    fn what_the_hook_does_in_time_stops_no_start_and_nothing_is_offered() {
        let automatic = |severity| {
            let finding = Finding::new(Code::MappingDead, "").fixed_by(RemedyKind::Automatic);
            Finding { severity, ..finding }
        };
        let hooked = as_rehearsed(automatic(Blocker), true);
        assert_eq!((hooked.severity, hooked.remedy.kind), (Warning, RemedyKind::Hint));
        let bare = as_rehearsed(automatic(Blocker), false);
        assert_eq!((bare.severity, bare.remedy.kind), (Blocker, RemedyKind::Manual));
        assert_eq!(as_rehearsed(automatic(Warning), false).remedy.kind, RemedyKind::Hint);
        assert_eq!(as_rehearsed(Finding::new(Code::QuorumMissing, ""), true).severity, Blocker);
        assert_eq!(as_rehearsed(Finding::new(Code::GuestStateUnknown, ""), true).severity, Unknown);
    }
}
