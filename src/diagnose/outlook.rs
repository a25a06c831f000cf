//! Whether findings stop a start, what of that passes by itself, and what to do next. Pure.
//!
//! The only place that answers these questions, for the hook, `start`, `repair`, `check`, a
//! rehearsal and the report.

use crate::diagnose::finding::{Finding, RemedyKind};
use crate::diagnose::mapping::has_old_process;
use crate::journal::ledger::Starter;
use crate::observe::survey::Survey;
use crate::rbd::action::{Action, Change};
use crate::rbd::findings::{Code, Severity, Trait};
use crate::settings::OnError;
use crate::settings::occasion::Occasion;
use crate::sys::exit::Exit;
use clap::ValueEnum;
use serde::Serialize;
use std::collections::BTreeSet;

/// Whether the guest can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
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
        let value = self.to_possible_value();
        f.pad(value.as_ref().map_or("", |value| value.get_name()))
    }
}

impl Verdict {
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

/// What a start waits for, since it passes by itself. `flow/deadlines.rs` says for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitReason {
    /// A process that has a disk open for a moment.
    Holder,
    /// The guest's own earlier process, which is still exiting.
    OldProcess,
    /// Ceph forgets a client that crashed within half a minute.
    Watcher,
    /// The node may have quorum again in a moment, and a reading may succeed that a repair needs.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// `repair` fixes all that stops the start.
    Repair,
    /// `repair` fixes some of it; the rest needs an administrator.
    RepairAndMore,
    /// An administrator has to fix it.
    Administrator,
    /// A reading failed, and the guest starts all the same.
    Unknown,
}

impl Finding {
    /// Whether the start is stopped as things are now.
    pub fn stops(&self) -> bool {
        self.severity >= Severity::Blocker
    }

    /// Whether the start is stopped, and `repair` does not fix it.
    pub fn stops_for_good(&self) -> bool {
        self.stops() && !self.is_repaired()
    }

    fn is_repaired(&self) -> bool {
        self.remedy.kind == RemedyKind::Automatic
    }

    fn waits(&self) -> bool {
        self.remedy.kind == RemedyKind::Wait
    }

    /// Whether it stops the start only while a process has the device open, perhaps for a moment.
    pub fn is_a_moment(&self) -> bool {
        matches!(self.code, Code::MappingBusy | Code::MappingOtherImage)
            && self.stops()
            && self.waits()
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Outlook<'a>(&'a [Finding]);

impl<'a> Outlook<'a> {
    pub fn of(findings: &'a [Finding]) -> Self {
        Self(findings)
    }

    pub fn verdict(self) -> Verdict {
        let left = self.0.iter().filter(|finding| !finding.is_repaired());
        match Verdict::by_gravest(left.map(|finding| finding.severity).max()) {
            Verdict::Ready if self.0.iter().any(Finding::is_repaired) => Verdict::Repairable,
            verdict => verdict,
        }
    }

    pub fn stops(self) -> bool {
        self.0.iter().any(Finding::stops)
    }

    pub fn stops_for_good(self) -> bool {
        self.0.iter().any(Finding::stops_for_good)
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

    /// The exit code of the hook, which decides whether the guest starts. Unless the settings say
    /// so, a failed reading stops no start, nor does a cluster that is not ready yet where a
    /// program starts the guest ([`Self::awaits_cluster`]).
    pub fn exit_of_hook(self, on_error: OnError, starter: Starter) -> Exit {
        match self.exit_by_reasons() {
            _ if on_error == OnError::Block => self.exit(),
            Some(Exit::Stopped) if starter != Starter::Person && self.awaits_cluster() => {
                Exit::Ready
            }
            refusal => refusal.unwrap_or(Exit::Ready),
        }
    }

    /// The exit code of a start that is refused now; `None` if no reason stands against it. A
    /// failed reading beside a reason does not outweigh it.
    pub fn exit_by_reasons(self) -> Option<Exit> {
        let exit = if self.verdict() == Verdict::Refused { Exit::Refused } else { Exit::Stopped };
        self.stops().then_some(exit)
    }

    /// The reasons against the start in one line: `scsi0: in-use-elsewhere`.
    pub fn reasons_in_short(self) -> String {
        let place = |reason: &Finding| reason.disk.clone().unwrap_or_else(|| "guest".to_owned());
        Vec::from_iter(self.reasons().map(|it| format!("{}: {}", place(it), it.code))).join(", ")
    }

    /// Whether the only reason against the start is a cluster that does not serve the disks yet.
    /// Proxmox VE waits for it when it maps them, and nobody repeats a start that was refused at
    /// boot or to the HA manager.
    pub fn awaits_cluster(self) -> bool {
        let awaits = |reason: &Finding| reason.code.has(Trait::AwaitsCluster);
        self.stops() && self.0.iter().filter(|finding| finding.stops()).all(awaits)
    }

    /// Whether Ceph does not serve the disks yet, and may soon.
    pub fn awaits_disks(self, survey: &Survey) -> bool {
        self.awaits_cluster() || self.wait_reason(survey) == Some(WaitReason::Answer)
    }

    /// Whether the disks may be ready soon without anybody doing anything: Ceph does not serve them
    /// yet, or has not dropped a client that died with the node. At boot, such a start is deferred.
    pub fn may_be_ready_later(self, survey: &Survey) -> bool {
        self.awaits_disks(survey) || self.wait_reason(survey) == Some(WaitReason::Watcher)
    }

    /// The reasons against the start; without those that `repair` can fix if it cannot fix all.
    pub fn reasons(self) -> impl Iterator<Item = &'a Finding> {
        let for_good = self.stops_for_good();
        self.0.iter().filter(move |finding| finding.stops() && !(for_good && finding.is_repaired()))
    }

    /// The reasons against the start, and the readings that failed.
    pub fn reasons_and_failures(self) -> impl Iterator<Item = &'a Finding> {
        self.reasons().chain(self.0.iter().filter(|finding| finding.severity == Severity::Unknown))
    }

    /// The warnings that may be the cause of what stops the start.
    pub fn causes(self) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(|finding| {
            finding.severity == Severity::Warning
                && (finding.ignored || finding.code.has(Trait::MayExplain))
        })
    }

    /// Whether trying again is useless: an administrator has to fix one of the reasons.
    pub fn is_hopeless(self) -> bool {
        self.reasons().any(|reason| !reason.is_repaired() && !self.passes(reason))
    }

    /// Whether a reason passes by itself. So does one that is left unrepaired on a disk with such
    /// a reason, which most likely is why.
    fn passes(self, reason: &Finding) -> bool {
        let same_disk = |other: &Finding| reason.disk.is_some() && other.disk == reason.disk;
        let unrepaired = reason.remedy.unrepaired.is_some();
        reason.waits()
            || unrepaired
                && (reason.remedy.unrepaired_for_now
                    || self.reasons().any(|other| other.waits() && same_disk(other)))
    }

    /// The codes that have to be ignored for the guest to start, with those that are ignored once
    /// already. `None` if one of them would make the start fail all the same, or put data at risk.
    pub fn codes_to_ignore(self, on_error: OnError) -> Option<BTreeSet<Code>> {
        let is_unknown = |finding: &Finding| finding.severity == Severity::Unknown;
        let counts = |finding: &&Finding| !is_unknown(finding) || on_error == OnError::Block;
        let reasons: Vec<&Finding> = self.reasons_and_failures().filter(counts).collect();
        let may_start = |reason: &&Finding| {
            (is_unknown(reason) || reason.code.has(Trait::MayStartAnyway))
                && !reason.code.risks_data()
        };
        let is_offered = !reasons.is_empty() && reasons.iter().all(may_start);
        let all = reasons.into_iter().chain(self.0.iter().filter(|finding| finding.ignored_once));
        is_offered.then(|| all.map(|finding| finding.code).collect())
    }

    /// Whether a reason against the start is one that only an administrator can remove, whatever
    /// is repaired or waited for.
    pub fn needs_administrator(self) -> bool {
        let is_manual = |reason: &Finding| {
            reason.remedy.kind == RemedyKind::Manual && reason.remedy.unrepaired.is_none()
        };
        self.reasons().any(is_manual)
    }

    /// What Proxmox VE itself refuses the start for, whatever is repaired.
    pub fn refused_by_pve(self) -> impl Iterator<Item = &'a Finding> {
        self.0.iter().filter(|finding| finding.stops() && finding.code.has(Trait::ByProxmoxVe))
    }

    /// The reasons for which the start that follows this run will be refused, whatever is repaired.
    pub fn refusal(self, occasion: &Occasion) -> Vec<&'a Finding> {
        let is_fixed = |reason: &Finding| match reason.remedy.kind {
            RemedyKind::Automatic => true,
            // At boot the start comes later than this.
            RemedyKind::Wait => matches!(occasion, Occasion::AtBoot { .. }),
            RemedyKind::Manual | RemedyKind::Hint | RemedyKind::None => {
                self.is_unmapped_first(reason)
            }
        };
        let refuses = |reason: &&Finding| reason.stops() && !is_fixed(reason);
        self.0.iter().filter(|_| occasion.comes_before_a_start()).filter(refuses).collect()
    }

    /// Whether it is left unrepaired while the disk is mapped, and the disk is to be unmapped.
    fn is_unmapped_first(self, reason: &Finding) -> bool {
        let same_disk = |other: &&Finding| other.disk.is_some() && other.disk == reason.disk;
        let mut actions = self.0.iter().filter(same_disk).flat_map(|other| &other.remedy.actions);
        reason.remedy.unrepaired.is_some()
            && actions.any(|action| matches!(action.change, Change::Unmap { .. }))
    }

    /// Whether the start that follows would be refused without a change.
    pub fn requires(self, is_wanted: impl Fn(&Action) -> bool) -> bool {
        let stopping = self.0.iter().filter(|finding| finding.stops());
        stopping.flat_map(|finding| &finding.remedy.actions).any(is_wanted)
    }

    /// What the hook waits for; `None` if waiting changes nothing.
    pub fn wait_reason(self, survey: &Survey) -> Option<WaitReason> {
        let mut failed = self.0.iter().filter(|finding| finding.severity == Severity::Unknown);
        match self.verdict() {
            Verdict::Refused | Verdict::Blocked => {
                (!self.is_hopeless()).then(|| self.first_wait_reason(survey))
            }
            Verdict::Unknown => {
                let may_succeed = survey.is_unanswered()
                    || !failed.all(|finding| finding.code.has(Trait::OfThisNode));
                may_succeed.then_some(WaitReason::Reading)
            }
            Verdict::Repairable | Verdict::Ready => None,
        }
    }

    fn first_wait_reason(self, survey: &Survey) -> WaitReason {
        // A reading that failed does not tell whether the client is gone.
        let unread = |reason: &Finding| {
            let same_disk = |other: &&Finding| reason.disk.is_some() && other.disk == reason.disk;
            reason.waits()
                && self.0.iter().filter(same_disk).any(|other| other.code == Code::ImageUnreadable)
        };
        if self.reasons().any(|reason| reason.code.has(Trait::MayAnswerLater) || unread(reason)) {
            WaitReason::Answer
        } else if self.reasons().any(|reason| reason.remedy.unrepaired_for_now) {
            WaitReason::Repair
        } else if !self.reasons().filter(|reason| reason.waits()).all(Finding::is_a_moment) {
            WaitReason::Watcher
        } else if has_old_process(survey) {
            WaitReason::OldProcess
        } else {
            WaitReason::Holder
        }
    }

    /// What to do after a check; `None` if there is nothing to do.
    pub fn next_step(self) -> Option<NextStep> {
        match (self.verdict(), self.0.iter().any(Finding::is_repaired)) {
            (Verdict::Unknown, false) => Some(NextStep::Unknown),
            (Verdict::Ready, _) => None,
            (_, false) if self.reasons().all(Finding::waits) => None,
            (_, false) => Some(NextStep::Administrator),
            (_, true) if self.stops_for_good() => Some(NextStep::RepairAndMore),
            (_, true) => Some(NextStep::Repair),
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
            Outlook::of(&findings).codes_to_ignore(on_error).map(Vec::from_iter)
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
    fn what_is_unrepaired_for_what_passes_leaves_hope() {
        let of =
            |code, disk: &str| Finding { disk: Some(disk.to_owned()), ..Finding::new(code, "") };
        let open = of(Code::InUseElsewhere, "scsi0").fixed_by(RemedyKind::Wait);
        let mut journaling = of(Code::JournalingOnKrbd, "scsi0").fixed_by(RemedyKind::Automatic);
        journaling.remedy.leave_unrepaired("another client has the image open".to_owned());
        let is_hopeless = |findings: &[Finding]| Outlook::of(findings).is_hopeless();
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
