//! The start verdict: whether findings block a start, which of them are transient, and what to do
//! next. Pure.
//!
//! The hook, `start`, `repair`, `check`, `rehearse` and the report all get these answers from here.

use crate::base::exit::Exit;
use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::mapping::has_old_process;
use crate::facts::boot::Starter;
use crate::facts::survey::Survey;
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::{Code, RemedyKind, Severity, Trait};
use crate::settings::OnError;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use serde::Serialize;
use std::collections::BTreeSet;

/// Whether the guest can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Nothing stops the start, and there is nothing to repair.
    Ready,
    /// `repair` can fix everything that stops the start.
    Repairable,
    /// A reading failed.
    Unknown,
    /// The start is certain to fail, and fixing it needs an administrator.
    Blocked,
    /// The start would put data at risk.
    Refused,
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Repairable => "repairable",
            Self::Unknown => "unknown",
            Self::Blocked => "blocked",
            Self::Refused => "refused",
        }
    }

    /// The verdict where nothing is repaired, by the gravest finding.
    pub fn by_gravest(severity: Option<Severity>) -> Self {
        match severity {
            Some(Severity::Unsafe) => Self::Refused,
            Some(Severity::Blocker) => Self::Blocked,
            Some(Severity::Unknown) => Self::Unknown,
            Some(Severity::Warning | Severity::Note) | None => Self::Ready,
        }
    }
}

/// The transient condition that a start waits out. `flow/deadlines.rs` sets the time limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitReason {
    /// A process that has a disk open for a moment.
    Holder,
    /// The guest's own earlier process, which is still exiting.
    OldProcess,
    /// Ceph forgets a client that crashed within half a minute.
    Watcher,
    /// Quorum may return shortly, or a read that a repair depends on may succeed.
    Repair,
    /// A cluster or an image that does not answer may answer later, and a full pool may get room.
    Answer,
    /// A reading that failed may succeed the next time.
    Reading,
}

impl std::fmt::Display for WaitReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Holder => "a process to close a disk",
            Self::OldProcess => "the guest's last process to exit",
            Self::Watcher => "another client to let go of a disk",
            Self::Repair => "a repair to become possible",
            Self::Answer => "Ceph to serve the disks",
            Self::Reading => "a failed reading to succeed",
        })
    }
}

/// What it takes until the guest can start, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    Nothing,
    /// A change that this tool makes.
    Repair,
    /// Waiting, perhaps followed by a repair.
    Time,
    /// A lasting change of the circumstances, such as the settings that withhold a repair.
    OtherCircumstances,
    /// A step that only an administrator can take.
    Administrator,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// `repair` fixes everything that blocks the start.
    Repair,
    /// `repair` fixes some of it; the rest needs an administrator.
    RepairAndMore,
    /// An administrator has to fix it.
    Administrator,
    /// A read failed, but the guest starts anyway.
    Unknown,
}

impl Finding {
    /// Whether this finding currently blocks the start.
    pub fn stops(&self) -> bool {
        self.severity >= Severity::Blocker
    }

    /// Whether it blocks the start, and data would be at risk if the guest started anyway.
    pub fn is_risk_to_data(&self) -> bool {
        self.stops() && self.code.risks_data()
    }

    fn is_repaired(&self) -> bool {
        self.remedy.kind == RemedyKind::Automatic
    }

    fn waits(&self) -> bool {
        self.remedy.kind == RemedyKind::Wait
    }

    fn is_failed_reading(&self) -> bool {
        self.severity == Severity::Unknown
    }

    /// Whether `start --ignore` can get a guest past this finding: the start may well succeed, and
    /// no data is at risk.
    fn may_be_ignored(&self) -> bool {
        let may_start = self.is_failed_reading() || self.code.has(Trait::MayStartAnyway);
        may_start && !self.code.risks_data()
    }

    /// Whether it blocks the start only while a process has the device open, which may be brief.
    pub fn is_held_briefly(&self) -> bool {
        matches!(self.code, Code::MappingBusy | Code::MappingOtherImage)
            && self.stops()
            && self.waits()
    }
}

#[derive(Debug, Clone, Copy)]
pub struct StartVerdict<'a>(&'a [Finding]);

impl<'a> StartVerdict<'a> {
    pub fn of(findings: &'a [Finding]) -> Self {
        Self(findings)
    }

    pub fn verdict(self) -> Verdict {
        let unrepaired = self.0.iter().filter(|finding| !finding.is_repaired());
        let gravest = unrepaired.map(|finding| finding.severity).max();
        match Verdict::by_gravest(gravest) {
            Verdict::Ready if self.has_repairs() => Verdict::Repairable,
            verdict => verdict,
        }
    }

    fn has_repairs(self) -> bool {
        self.0.iter().any(Finding::is_repaired)
    }

    pub fn stops(self) -> bool {
        self.0.iter().any(Finding::stops)
    }

    /// Returns what it takes to remove the hardest of the reasons against the start.
    pub fn needs(self) -> Needs {
        self.stopping().map(|reason| self.needed_for(reason)).max().unwrap_or(Needs::Nothing)
    }

    fn needed_for(self, reason: &Finding) -> Needs {
        if reason.is_repaired() {
            Needs::Repair
        } else if self.is_transient(reason) {
            Needs::Time
        } else if reason.remedy.kind == RemedyKind::Manual && reason.remedy.unrepaired.is_none() {
            Needs::Administrator
        } else {
            Needs::OtherCircumstances
        }
    }

    fn stopping(self) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(|finding| finding.stops())
    }

    fn failed_readings(self) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(|finding| finding.is_failed_reading())
    }

    /// Yields all findings about the disk of `reason`, or none if it is not about a disk.
    fn of_same_disk(self, reason: &Finding) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(move |other| other.disk.is_some() && other.disk == reason.disk)
    }

    /// The exit code of `check`.
    pub fn exit(self) -> Exit {
        match self.verdict() {
            Verdict::Refused => Exit::Refused,
            Verdict::Blocked => Exit::Stopped,
            Verdict::Unknown => Exit::Error,
            Verdict::Repairable if self.stops() => Exit::Stopped,
            Verdict::Repairable | Verdict::Ready => Exit::Ready,
        }
    }

    /// Returns the hook's exit code, which decides whether the guest starts. Unless the settings
    /// say otherwise, a failed read never blocks a start, and a cluster that is not ready yet does
    /// not block an automated one ([`Self::awaits_cluster`]).
    pub fn exit_of_hook(self, policy: &Policy) -> Exit {
        if policy.settings.on_error == OnError::Block {
            return self.exit();
        }
        let Some(refusal) = self.exit_by_reasons() else { return Exit::Ready };
        let is_automated = policy.starter != Starter::Person;
        if refusal == Exit::Stopped && is_automated && self.awaits_cluster() {
            return Exit::Ready;
        }
        refusal
    }

    /// Returns the exit code for refusing the start now, or `None` if nothing blocks it. A blocking
    /// finding takes precedence over a failed read.
    pub fn exit_by_reasons(self) -> Option<Exit> {
        if !self.stops() {
            None
        } else if self.verdict() == Verdict::Refused {
            Some(Exit::Refused)
        } else {
            Some(Exit::Stopped)
        }
    }

    /// Returns the codes of the blockers that put data at risk. They outlast a crash of the hook.
    pub fn risks_to_data(self) -> BTreeSet<Code> {
        self.0.iter().filter(|finding| finding.is_risk_to_data()).map(|risk| risk.code).collect()
    }

    /// The reasons against the start in one line: `scsi0: in-use-elsewhere`.
    pub fn reasons_in_short(self) -> String {
        let mut reasons = Vec::new();
        for reason in self.reasons() {
            let subject = reason.disk.as_deref().unwrap_or("guest");
            reasons.push(format!("{subject}: {}", reason.code));
        }
        reasons.join(", ")
    }

    /// Whether the only blocker is a cluster that does not serve the disks yet. Proxmox VE waits
    /// for the cluster when it maps them, whereas a refused start is not retried at boot or by the
    /// HA manager.
    pub fn awaits_cluster(self) -> bool {
        self.stops() && self.stopping().all(|reason| reason.code.has(Trait::AwaitsCluster))
    }

    /// Whether Ceph does not serve the disks yet, and may soon.
    pub fn awaits_disks(self, survey: &Survey) -> bool {
        self.awaits_cluster() || self.wait_reason(survey) == Some(WaitReason::Answer)
    }

    /// Whether the disks may become ready without intervention: Ceph does not serve them yet, or
    /// has not dropped a client that died with the node. At boot, such a start is deferred.
    pub fn may_be_ready_later(self, survey: &Survey) -> bool {
        self.awaits_disks(survey) || self.wait_reason(survey) == Some(WaitReason::Watcher)
    }

    /// Returns the findings that block the start. If `repair` cannot fix them all, those that it
    /// can fix are omitted.
    pub fn reasons(self) -> impl Iterator<Item = &'a Finding> {
        let needs_more = self.needs() > Needs::Repair;
        self.stopping().filter(move |finding| !(needs_more && finding.is_repaired()))
    }

    /// The reasons against the start, and the readings that failed.
    pub fn reasons_and_failures(self) -> impl Iterator<Item = &'a Finding> {
        self.reasons().chain(self.failed_readings())
    }

    /// The warnings that may be the cause of what stops the start.
    pub fn causes(self) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(|finding| {
            finding.severity == Severity::Warning
                && (finding.ignored || finding.code.has(Trait::MayExplain))
        })
    }

    /// The reasons against the start that do not pass by themselves.
    pub fn lasting(self) -> impl Iterator<Item = &'a Finding> {
        self.reasons().filter(move |reason| !self.is_transient(reason))
    }

    /// Whether a blocker is transient. That includes a repair withheld on a disk with another
    /// transient blocker, which is most likely why it was withheld.
    fn is_transient(self, reason: &Finding) -> bool {
        if reason.waits() {
            return true;
        }
        if reason.remedy.unrepaired.is_none() {
            return false;
        }
        reason.remedy.unrepaired_for_now
            || self.of_same_disk(reason).any(|other| other.stops() && other.waits())
    }

    /// Returns the codes that must be ignored for the guest to start, including those already given
    /// to `start --ignore`. Returns `None` if one of them would make the start fail anyway, or put
    /// data at risk.
    pub fn codes_to_ignore(self, on_error: OnError) -> Option<BTreeSet<Code>> {
        let mut reasons: Vec<&Finding> = self.reasons().collect();
        if on_error == OnError::Block {
            reasons.extend(self.failed_readings());
        }
        if reasons.is_empty() || !reasons.iter().all(|reason| reason.may_be_ignored()) {
            return None;
        }
        reasons.extend(self.0.iter().filter(|finding| finding.ignored_once));
        Some(reasons.iter().map(|reason| reason.code).collect())
    }

    /// Returns the findings for which Proxmox VE itself refuses the start, regardless of repairs.
    pub fn refused_by_pve(self) -> impl Iterator<Item = &'a Finding> {
        self.stopping().filter(|finding| finding.code.has(Trait::ByProxmoxVe))
    }

    /// The reasons for which the start that follows this run will be refused, whatever is repaired.
    pub fn reasons_after_repair(self, trigger: &Trigger) -> Vec<&'a Finding> {
        if !trigger.comes_before_a_start() {
            return Vec::new();
        }
        self.stopping().filter(|reason| !self.is_gone_by_start(reason, trigger)).collect()
    }

    fn is_gone_by_start(self, reason: &Finding, trigger: &Trigger) -> bool {
        match reason.remedy.kind {
            RemedyKind::Automatic => true,
            // At boot, the start comes later, so there is time for this to clear.
            RemedyKind::Wait => matches!(trigger, Trigger::AtBoot { .. }),
            RemedyKind::Manual | RemedyKind::Hint | RemedyKind::None => {
                self.is_unmapped_first(reason)
            }
        }
    }

    /// Whether the repair is withheld while the disk is mapped, and an unmap is planned.
    fn is_unmapped_first(self, reason: &Finding) -> bool {
        let mut actions = self.of_same_disk(reason).flat_map(|other| &other.remedy.actions);
        reason.remedy.unrepaired.is_some()
            && actions.any(|action| matches!(action.change, Change::Unmap { .. }))
    }

    /// Whether the start that follows would be refused without a change.
    pub fn requires(self, is_wanted: impl Fn(&Action) -> bool) -> bool {
        self.stopping().flat_map(|finding| &finding.remedy.actions).any(is_wanted)
    }

    /// What the hook waits for; `None` if waiting changes nothing.
    pub fn wait_reason(self, survey: &Survey) -> Option<WaitReason> {
        match self.verdict() {
            Verdict::Refused | Verdict::Blocked if self.needs() <= Needs::Time => {
                Some(self.first_wait_reason(survey))
            }
            Verdict::Unknown if self.may_read_later(survey) => Some(WaitReason::Reading),
            _ => None,
        }
    }

    /// Whether a failed reading may succeed the next time, which it cannot if this node lacks
    /// something, or if only QEMU understands the image's name.
    fn may_read_later(self, survey: &Survey) -> bool {
        let is_lasting = |finding: &Finding| {
            finding.code.has(Trait::OfThisNode)
                || disk_of(survey, finding).is_some_and(|disk| disk.disk.split_by_qemu)
        };
        survey.is_unanswered() || !self.failed_readings().all(is_lasting)
    }

    fn first_wait_reason(self, survey: &Survey) -> WaitReason {
        if self.reasons().any(|reason| self.needs_answer(reason)) {
            WaitReason::Answer
        } else if self.reasons().any(|reason| reason.remedy.unrepaired_for_now) {
            WaitReason::Repair
        } else if self.reasons().any(|reason| reason.waits() && !reason.is_held_briefly()) {
            WaitReason::Watcher
        } else if has_old_process(survey) {
            WaitReason::OldProcess
        } else {
            WaitReason::Holder
        }
    }

    /// Whether only an answer from Ceph can remove a reason.
    fn needs_answer(self, reason: &Finding) -> bool {
        if reason.code.has(Trait::MayAnswerLater) {
            return true;
        }
        // After a failed read, it is not known whether the client is gone.
        reason.waits() && self.of_same_disk(reason).any(|other| other.code == Code::ImageUnreadable)
    }

    /// What to do after a check; `None` if there is nothing to do.
    pub fn next_step(self) -> Option<NextStep> {
        let verdict = self.verdict();
        if verdict == Verdict::Ready {
            None
        } else if self.has_repairs() && self.needs() > Needs::Repair {
            Some(NextStep::RepairAndMore)
        } else if self.has_repairs() {
            Some(NextStep::Repair)
        } else if verdict == Verdict::Unknown {
            Some(NextStep::Unknown)
        } else if self.reasons().all(Finding::waits) {
            None
        } else {
            Some(NextStep::Administrator)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignoring_is_offered_only_where_the_guest_may_then_start_safely() {
        let offered = |codes: &[Code], on_error| {
            let findings: Vec<Finding> = codes.iter().map(|code| Finding::new(*code, "")).collect();
            StartVerdict::of(&findings).codes_to_ignore(on_error).map(Vec::from_iter)
        };
        let (old, unread) = (Code::KernelTooOld, Code::ImageUnreadable);
        assert_eq!(offered(&[old, unread], OnError::Allow), Some(vec![old]));
        assert_eq!(offered(&[old, unread], OnError::Block), Some(vec![unread, old]));
        for other in [Code::ImageMissing, Code::InUseElsewhere, Code::InUseUnknown] {
            assert_eq!(offered(&[old, other], OnError::Block), None, "{other}");
        }
        assert_eq!(offered(&[], OnError::Block), None);
    }

    #[test]
    fn only_a_blocker_that_risks_data_outlasts_a_crash() {
        let findings = [
            Finding::new(Code::InUseElsewhere, ""),
            Finding::new(Code::MappingBusy, "").severity(Severity::Warning),
            Finding::new(Code::InUseUnknown, ""),
            Finding::new(Code::ClusterUnreachable, ""),
        ];
        assert_eq!(StartVerdict::of(&findings).risks_to_data(), [Code::InUseElsewhere].into());
    }

    #[test]
    fn what_is_unrepaired_for_what_passes_leaves_hope() {
        let of =
            |code, disk: &str| Finding { disk: Some(disk.to_owned()), ..Finding::new(code, "") };
        let open = of(Code::InUseElsewhere, "scsi0").fixed_by(RemedyKind::Wait);
        let mut journaling = of(Code::JournalingOnKrbd, "scsi0").fixed_by(RemedyKind::Automatic);
        journaling.remedy.leave_unrepaired("another client has the image open".to_owned());
        let is_hopeless = |findings: &[Finding]| StartVerdict::of(findings).needs() > Needs::Time;
        assert!(!is_hopeless(&[open.clone(), journaling.clone()]));
        assert!(is_hopeless(&[journaling.clone()]), "nothing passes");
        let other = Finding { disk: Some("scsi1".to_owned()), ..journaling };
        assert!(is_hopeless(&[open.clone(), other]), "what passes is at another disk");
        assert!(
            is_hopeless(&[open, of(Code::ImageMissing, "scsi0")]),
            "nothing is left unrepaired"
        );
    }
}
