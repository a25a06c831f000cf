//! What a list of findings means for a start.

use crate::diagnose::finding::Finding;
use crate::diagnose::start_verdict::{Needs, StartVerdict, WaitReason};
use crate::rbd::action::Change;
use crate::rbd::findings::RemedyKind::{Automatic, Manual, Wait};
use crate::rbd::findings::{Code, RemedyKind, Severity};
use crate::samples::{action, sample_survey};
use crate::settings::trigger::Trigger;
use crate::tests::values::holds_unless;

fn finding(code: Code, kind: RemedyKind) -> Finding {
    Finding { disk: Some("scsi0".into()), ..Finding::new(code, "").fixed_by(kind) }
}

fn withheld() -> Finding {
    finding(Code::JournalingOnKrbd, Manual).unrepaired("it is in use")
}

fn codes<'a>(findings: impl Iterator<Item = &'a Finding>) -> Vec<Code> {
    findings.map(|finding| finding.code).collect()
}

#[test]
fn a_withheld_repair_needs_time_only_beside_a_passing_reason_on_its_disk() {
    let needs = |findings: &[Finding]| StartVerdict::of(findings).needs();
    assert_eq!(needs(&[finding(Code::ImageMissing, Manual)]), Needs::Administrator);
    let both = [withheld(), finding(Code::MappingBusy, Wait)];
    assert_eq!(StartVerdict::of(&both).wait_reason(&sample_survey()), Some(WaitReason::Holder));
    assert_eq!(needs(&both.map(|it| Finding { disk: None, ..it })), Needs::OtherCircumstances);
}

#[test]
fn a_devices_holder_is_brief_only_if_the_start_waits_for_it() {
    holds_unless(
        || finding(Code::MappingBusy, Wait),
        Finding::is_held_briefly,
        &[
            ("it stays", |it| it.remedy.kind = Manual),
            ("it stops nothing", |it| it.severity = Severity::Warning),
        ],
    );
}

#[test]
fn a_start_is_deferred_only_for_ceph_or_for_a_client_that_may_be_dead() {
    let (in_use, unread) =
        (finding(Code::InUseElsewhere, Wait), finding(Code::ImageUnreadable, Manual));
    let on =
        |disk: Option<&str>, it: &Finding| Finding { disk: disk.map(Into::into), ..it.clone() };
    let (other, scsi1) = (finding(Code::MappingBusy, Wait), Some("scsi1"));
    let mut for_now = withheld();
    for_now.remedy.unrepaired_for_now = true;
    for (findings, expected) in [
        (vec![], (false, false)),
        (vec![on(scsi1, &other), for_now, unread.clone()], (false, false)),
        (vec![finding(Code::ClusterPaused, Manual)], (true, true)),
        (vec![on(None, &in_use), on(None, &unread)], (false, true)),
        (vec![in_use, unread], (true, true)),
    ] {
        let (verdict, survey) = (StartVerdict::of(&findings), sample_survey());
        let answers = (verdict.awaits_disks(&survey), verdict.may_be_ready_later(&survey));
        assert_eq!(answers, expected, "{:?}", codes(findings.iter()));
    }
}

#[test]
fn the_reasons_are_what_no_repair_removes() {
    use Code::{GuestLocked, InUseElsewhere, InUseUnknown, JournalingOnKrbd};
    let findings = [
        finding(JournalingOnKrbd, Automatic),
        finding(InUseElsewhere, Wait),
        finding(GuestLocked, Manual),
        finding(InUseUnknown, Manual),
    ];
    let verdict = StartVerdict::of(&findings);
    assert_eq!(codes(verdict.reasons_and_failures()), [InUseElsewhere, GuestLocked, InUseUnknown]);
    assert_eq!(codes(verdict.lasting()), [GuestLocked]);
    assert_eq!(codes(verdict.refused_by_pve()), [GuestLocked]);
}

#[test]
fn a_withheld_repair_refuses_no_start_if_its_disk_is_about_to_be_unmapped() {
    let with_unmap = || {
        let mut leftover = finding(Code::MappingLeftover, Automatic);
        leftover.remedy.actions.push(action("a", Change::Unmap { device: 0 }));
        [withheld(), leftover]
    };
    let starts = |it: &[Finding; 2]| {
        StartVerdict::of(it).reasons_after_repair(&Trigger::BeforeStart).is_empty()
    };
    holds_unless(
        with_unmap,
        starts,
        &[
            ("there is no repair", |it| it[0].remedy.unrepaired = None),
            ("there is no unmap", |it| it[1].remedy.actions.clear()),
            ("another disk is unmapped", |it| it[1].disk = Some("scsi1".into())),
            ("neither is about a disk", |it| (it[0].disk, it[1].disk) = (None, None)),
        ],
    );
}
