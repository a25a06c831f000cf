//! Groups the findings that are one problem on several disks, so that a report tells it once.

use crate::diagnose::finding::Finding;
use crate::rbd::address::host_of;
use crate::report::layout::{group_similar, words};
use std::net::IpAddr;

/// Groups the findings that have the same meaning and the same remedy. If they are about disks,
/// they may differ in what was seen, in their commands, and in the client that their advice names.
pub fn same_problems<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<Vec<&'a Finding>> {
    group_similar(findings, |one, other| is_same_problem(one, other))
}

fn is_same_problem(one: &Finding, other: &Finding) -> bool {
    let has_same_meaning = one.code == other.code
        && one.severity == other.severity
        && one.ignored == other.ignored
        && one.summary == other.summary;
    let has_same_outcome =
        one.remedy.kind == other.remedy.kind && one.remedy.unrepaired == other.remedy.unrepaired;
    if !has_same_meaning || !has_same_outcome {
        return false;
    }
    if one.disk.is_some() && other.disk.is_some() {
        differ_only_in_clients(&one.remedy.text, &other.remedy.text)
    } else {
        one.detail == other.detail && one.remedy.text == other.remedy.text
    }
}

/// QEMU has a Ceph client for each disk, so the same advice names another address for each. The
/// clients must be on one host, because advice to fence them depends on that host being off.
fn differ_only_in_clients(one: &str, other: &str) -> bool {
    let (one, other) = (words(one), words(other));
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|(a, b)| *a == b || without_nonce(a).is_some_and(|a| Some(a) == without_nonce(b)))
}

/// If a word is a client's address, such as `10.0.0.1:0/77`, or a command that ends with one,
/// returns the text before the address, and the client's host.
fn without_nonce(word: &str) -> Option<(&str, IpAddr)> {
    let (command, address) = word.rsplit_once(' ').unwrap_or(("", word));
    if !address.contains(":0/") {
        return None;
    }
    Some((command, host_of(address)?))
}

/// Returns the advice for a group of [`same_problems`]. Where it names a client, it lists those of
/// all disks.
pub fn shared_advice(group: &[&Finding]) -> String {
    let texts: Vec<Vec<&str>> = group.iter().map(|finding| words(&finding.remedy.text)).collect();
    let mut advice = Vec::new();
    for (position, first) in texts[0].iter().enumerate() {
        let mut variants = vec![first.trim_end_matches(',')];
        for text in &texts {
            let word = text[position].trim_end_matches(',');
            if !variants.contains(&word) {
                variants.push(word);
            }
        }
        let comma = &first[variants[0].len()..];
        advice.push(variants.join(", ") + comma);
    }
    advice.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::findings::{Code, RemedyKind, Severity};

    fn advised(disk: &str, text: &str) -> Finding {
        let mut finding = Finding::new(Code::InUseElsewhere, format!("seen on {disk}"));
        finding.disk = Some(disk.to_owned());
        finding.remedy.text = text.to_owned();
        finding
    }

    fn advice_for(findings: &[Finding]) -> Vec<String> {
        same_problems(findings).iter().map(|group| shared_advice(group)).collect()
    }

    #[test]
    fn findings_that_differ_in_their_meaning_or_their_outcome_are_two_problems() {
        let (one, other) = (advised("scsi0", "wait"), advised("scsi1", "wait"));
        assert!(is_same_problem(&one, &other));
        let edits: [fn(&mut Finding); 6] = [
            |it| it.code = Code::LockDying,
            |it| it.severity = Severity::Note,
            |it| it.ignored = true,
            |it| it.summary = "another".into(),
            |it| it.remedy.kind = RemedyKind::Automatic,
            |it| it.remedy.unrepaired = Some("no quorum".into()),
        ];
        for edit in edits {
            let mut other = other.clone();
            edit(&mut other);
            assert!(!is_same_problem(&one, &other), "{other:#?}");
        }
    }

    #[test]
    fn a_finding_without_a_disk_is_only_the_same_problem_as_one_with_the_same_words() {
        let one = Finding { disk: None, ..advised("scsi0", "wait") };
        assert!(is_same_problem(&one, &advised("scsi0", "wait")));
        assert!(!is_same_problem(&one, &advised("scsi1", "wait")));
        assert!(!is_same_problem(&one, &advised("scsi0", "hurry")));
    }

    #[test]
    fn shared_advice_names_every_client_once() {
        let findings = [
            advised("scsi0", "run `fence 10.0.0.2:0/1`, `fence [fd00::2]:0/5` now"),
            advised("scsi1", "run `fence 10.0.0.2:0/2`, `fence [fd00::2]:0/6` now"),
            advised("scsi2", "run `fence 10.0.0.2:0/1`, `fence [fd00::2]:0/5` now"),
        ];
        let expected = "run `fence 10.0.0.2:0/1`, `fence 10.0.0.2:0/2`, `fence [fd00::2]:0/5`, \
            `fence [fd00::2]:0/6` now";
        assert_eq!(advice_for(&findings), [expected]);
    }

    #[test]
    fn advice_that_differs_in_anything_else_is_not_merged() {
        let texts = [
            "remove the line `scsi0`",
            "remove the line `scsi1`",
            "look at 10.0.0.2",
            "look at 10.0.0.3",
            "look at 10.0.0.3 again",
            "if its host is off: `fence 10.0.0.50:0/1`",
            "if its host is off: `fence 10.0.0.60:0/2`",
            "if its host is off: `unfence 10.0.0.60:0/3`",
        ];
        assert_eq!(advice_for(&texts.map(|text| advised("scsi0", text))), texts);
    }
}
