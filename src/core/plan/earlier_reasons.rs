//! Remembers the reasons to refuse a start across the checks of one run. No I/O.
//!
//! To decide whether an earlier reason still applies, facts that cannot be read now are replaced by
//! their last known values ([`as_last_read`]) and passed to [`diagnose`]. Old values can only
//! sustain a refusal. They never add a reason or justify a change.

use crate::diagnose::finding::Finding;
use crate::diagnose::{causes, diagnose, disk_of};
use crate::facts::survey::Survey;
use crate::plan::last_read::as_last_read;
use crate::plan::urgency::is_part;
use crate::rbd::action::{Action, ActionReport};
use crate::rbd::findings::{Code, RemedyKind, Trait};
use crate::settings::policy::Policy;
use std::cmp::Reverse;

/// Groups of alternative states: of one device, and of an image's clients. Only the most severe of
/// each group is reported, so another may appear once it clears.
const STATES: [&[Code]; 2] = [
    &[Code::MappingDead, Code::MappingBusy, Code::MappingUnwatched, Code::MappingReadOnly],
    &[Code::InUseElsewhere, Code::LockDying],
];

#[derive(Debug, Clone, Default)]
pub struct EarlierReasons(Vec<EarlierReason>);

#[derive(Debug, Clone)]
struct EarlierReason {
    finding: Finding,
    /// Each fact as it was last read.
    seen: Survey,
}

impl EarlierReasons {
    /// Returns the findings of a new survey, and the earlier reasons that still stand.
    pub fn judge(&mut self, survey: &Survey, policy: &Policy) -> Vec<Finding> {
        let mut findings = diagnose(survey, policy);
        // The earlier reasons that this survey does not find, and does not show to be gone either.
        let mut standing: Vec<EarlierReason> = Vec::new();
        // Those that it finds again. It may not have read all of their earlier evidence.
        let mut confirmed: Vec<EarlierReason> = Vec::new();
        for reason in std::mem::take(&mut self.0) {
            if reason.is_among(&findings) {
                confirmed.extend(reason.recheck(survey, policy));
                continue;
            }
            let Some(reason) = reason.recheck(survey, policy) else { continue };
            // It may have turned into another state of the same problem, which is known already.
            let is_known = reason.is_among(&findings)
                || standing.iter().any(|other| is_same(&other.finding, &reason.finding));
            if !is_known {
                standing.push(reason);
            }
        }
        findings.retain(|new| !standing.iter().any(|reason| reason.covers(survey, new)));

        for finding in findings.iter().filter(|finding| finding.stops()) {
            let earlier = confirmed.iter().find(|reason| is_same(&reason.finding, finding));
            let seen = earlier.map_or(survey, |reason| &reason.seen).clone();
            self.0.push(EarlierReason { finding: finding.clone(), seen });
        }
        findings.extend(standing.iter().map(|reason| reason.finding.clone()));
        causes::sort(&mut findings);
        self.0.extend(standing);
        self.0.sort_by_key(|reason| Reverse(reason.finding.severity));
        findings
    }

    /// Adds the risks to data that a survey has seen although /etc/pve went away during it, and
    /// returns whether it has seen any. Such a survey proves nothing else, so it drops no reason.
    pub fn add_risks(&mut self, survey: &Survey, policy: &Policy) -> bool {
        let mut risks = diagnose(survey, policy);
        risks.retain(Finding::is_risk_to_data);
        for risk in &risks {
            if !self.0.iter().any(|reason| is_same(&reason.finding, risk)) {
                self.0.push(EarlierReason { finding: risk.clone(), seen: survey.clone() });
            }
        }
        self.0.sort_by_key(|reason| Reverse(reason.finding.severity));
        !risks.is_empty()
    }

    /// Drops the reasons whose causes these changes have removed. No survey may follow to show it.
    pub fn drop_repaired(&mut self, history: &[ActionReport]) {
        self.0.retain(|reason| !reason.was_repaired(history));
    }

    /// The reasons, the gravest first.
    pub fn reasons(&self) -> Vec<Finding> {
        self.0.iter().map(|reason| reason.finding.clone()).collect()
    }
}

/// Withholds the repair of a reason that could not be checked again. It is still worth waiting for.
pub fn postpone_repair(reason: &mut Finding) {
    if reason.remedy.kind == RemedyKind::Automatic {
        reason.remedy.leave_unrepaired("it could not be checked again".to_owned());
        reason.remedy.unrepaired_for_now = true;
    }
}

impl EarlierReason {
    /// Whether one of the findings is this reason, and still stops the start.
    fn is_among(&self, findings: &[Finding]) -> bool {
        findings.iter().any(|finding| finding.stops() && is_same(finding, &self.finding))
    }

    /// Returns the reason as it is after a new survey; `None` if it is gone.
    fn recheck(self, survey: &Survey, policy: &Policy) -> Option<Self> {
        if self.was_repaired(&survey.history) {
            return None;
        }
        let Self { mut finding, mut seen } = self;
        // Proxmox VE starts the guest with the config that it read before it called the hook. So a
        // config that has moved since, or has lost the disk, does not remove the reason.
        let is_still_here = survey.guest.node == survey.node.name;
        let has_disk = |survey| disk_of(survey, &finding).is_some();
        if is_still_here && has_disk(survey) == has_disk(&seen) {
            seen = as_last_read(survey, &seen);
            let mut findings = diagnose(&seen, policy).into_iter();
            finding = findings.find(|found| found.stops() && continues(found, &finding))?;
        }
        postpone_repair(&mut finding);
        Some(Self { finding, seen })
    }

    /// Whether this run has made all changes that remove the cause. The last reading is then out of
    /// date.
    fn was_repaired(&self, history: &[ActionReport]) -> bool {
        let actions = &self.finding.remedy.actions;
        !actions.is_empty() && actions.iter().all(|action| was_made(action, history))
    }

    /// Whether a new finding is redundant: it is this reason with a lower severity because less
    /// could be read, or it only says that there was no time to find out why the cluster does not
    /// answer.
    fn covers(&self, survey: &Survey, new: &Finding) -> bool {
        let is_cut_off = [Code::ClusterNotAsked, Code::ImageUnreadable].contains(&new.code)
            && survey.is_unanswered()
            && self.finding.code.has(Trait::AwaitsCluster);
        (new.code == self.finding.code || is_cut_off) && has_same_subject(new, &self.finding)
    }
}

fn was_made(action: &Action, history: &[ActionReport]) -> bool {
    history.iter().any(|report| report.done() && is_part(action, &report.action))
}

fn is_same(one: &Finding, other: &Finding) -> bool {
    one.code == other.code && has_same_subject(one, other)
}

/// Whether a finding is an earlier reason, or another state of the same device or clients.
fn continues(finding: &Finding, reason: &Finding) -> bool {
    let is_other_state =
        STATES.iter().any(|codes| codes.contains(&finding.code) && codes.contains(&reason.code));
    (finding.code == reason.code || is_other_state) && has_same_subject(finding, reason)
}

/// Whether two findings are about the same disk or cluster, or both about the guest.
fn has_same_subject(one: &Finding, other: &Finding) -> bool {
    let shares_storage = one.storages.iter().any(|storage| other.storages.contains(storage));
    one.disk == other.disk && (shares_storage || one.storages == other.storages)
}

#[cfg(test)]
mod tests;
