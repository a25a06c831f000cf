//! The status lines and mails about guests whose start was deferred at boot.

use crate::base::plain::plain;
use crate::base::reading::Failure;
use crate::diagnose::finding::Finding;
use crate::facts::pve::config_types::Kind;
use crate::flow::deferred_starts::attendance::PersonSign;
use crate::flow::deferred_starts::ledger::{CloseReason, DiskState};
use crate::flow::world::{BootStatus, StartOutlook};
use crate::rbd::findings::{Advice, Code};
use crate::report::layout::{first_clause, listed};
use crate::report::mail;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The command that shows the service's log.
pub const LOG: &str = "journalctl -u rbd-preflight-late-start";

/// The guests that have their own hookscript.
#[derive(Default)]
pub struct OwnScripts {
    pub guests: BTreeSet<u32>,
    /// Those whose start was deferred before the script could run.
    pub unrun: BTreeMap<u32, Kind>,
}

impl OwnScripts {
    /// Returns a sentence for each of these guests whose script has not run.
    fn name_unrun(&self, vmids: impl IntoIterator<Item = u32>) -> String {
        let mut text = String::new();
        for vmid in vmids {
            if let Some(kind) = self.unrun.get(&vmid) {
                text += &format!(" {}.", script_has_not_run(vmid, *kind));
            }
        }
        text
    }
}

pub fn script_has_not_run(vmid: u32, kind: Kind) -> String {
    Advice::ScriptHasNotRun { vmid: vmid.to_string(), tool: kind.tool().to_owned() }.text()
}

/// Returns briefly why a guest is waiting, naming what is missing if that is known.
pub fn reason(finding: &Finding) -> String {
    match finding.code {
        Code::MonitorsTooFew | Code::OsdsSilent => first_clause(&finding.short_detail()).to_owned(),
        _ => first_clause(&finding.summary).to_owned(),
    }
}

/// Returns an allowed delay without rounding it.
pub fn delay_in_words(delay: Duration) -> String {
    match delay.as_secs() {
        300 => "five minutes".to_owned(),
        3600 => "an hour".to_owned(),
        seconds if seconds.is_multiple_of(3600) => format!("{} hours", seconds / 3600),
        seconds if seconds.is_multiple_of(60) => format!("{} minutes", seconds / 60),
        seconds => format!("{seconds} seconds"),
    }
}

/// The condition in each promise of a later start.
pub fn unless_attended(allowed_delay: Duration) -> String {
    let time = delay_in_words(allowed_delay);
    format!("unless that takes more than {time} and somebody has stepped in")
}

/// The notice for a user who checks or tries to start a guest whose start is deferred.
pub fn starts_later(outlook: StartOutlook) -> String {
    match outlook {
        StartOutlook::Unattended(delay) | StartOutlook::Attended(delay) => format!(
            "the guest will be started automatically as soon as its disks are ready, {}",
            unless_attended(delay)
        ),
        StartOutlook::LastTry => {
            "the guest is left to you unless the start that is under way succeeds".to_owned()
        }
    }
}

/// Returns what `check` says about a guest that waits, for the service or for a person.
pub fn guest_lines(status: &BootStatus, vmid: u32) -> Vec<String> {
    if let Some(outlook) = status.outlooks.get(&vmid) {
        return vec![format!("Its start at boot was deferred: {}", starts_later(*outlook))];
    }
    left_to_person_lines(status.left_to_person().filter(|(other, _)| *other == vmid))
}

/// Returns why a guest will not be started, as a clause to follow a colon.
pub fn why_not_started(close_reason: &CloseReason) -> String {
    plain(&match close_reason {
        CloseReason::HasRun => "it has been started in the meantime".to_owned(),
        CloseReason::Gone => "it was removed, or moved to another node".to_owned(),
        CloseReason::Unwanted => "it is no longer set to start automatically".to_owned(),
        CloseReason::GuestStopped => "it was stopped, restored or rolled back".to_owned(),
        CloseReason::StartStopped => "its start task was stopped".to_owned(),
        CloseReason::BulkStartStopped => "the bulk start was stopped".to_owned(),
        CloseReason::SharesDisk(other) => {
            format!("guest {other} has one of its disks too, and may be used to work on it")
        }
        CloseReason::Mapped(id) => {
            format!("one of its disks is mapped at /dev/rbd{id}, not by Proxmox VE")
        }
        CloseReason::Mounted { device, directory: Some(directory) } => {
            format!(
                "one of its disks is in use on the host: /dev/{device} is mounted at {directory}"
            )
        }
        CloseReason::Mounted { device, directory: None } => {
            format!("one of its disks is in use on the host: /dev/{device} is swap space")
        }
        CloseReason::Rival(other) => {
            format!("guest {other} has one of its PCI devices, and might be shut down for it")
        }
        CloseReason::LeftToPerson { .. } | CloseReason::CommandEnded => {
            format!("it was {}", why_left_to_person(close_reason))
        }
        CloseReason::InUse => "another client keeps one of its disks open".to_owned(),
        CloseReason::Failed(Some(error)) => format!("its start keeps failing: {error}"),
        CloseReason::Failed(None) => "Proxmox VE was asked to start it, and did not".to_owned(),
        CloseReason::TimedOut => "the time for deferred starts is over (`late_start`)".to_owned(),
    })
}

/// Returns why a guest waits for a person, in words that follow "it was" or "they were".
fn why_left_to_person(close_reason: &CloseReason) -> String {
    let CloseReason::LeftToPerson { sign, after } = close_reason else {
        return "still waiting when `start --all --onboot` ended".to_owned();
    };
    let sign = match sign {
        PersonSign::Terminal(name) => {
            format!("a key was pressed in the terminal {name} on this node")
        }
        PersonSign::WebTask { user, node } => {
            format!("{user} began a task on {node} through the web interface")
        }
        PersonSign::NewGuest(vmid) => format!("guest {vmid} is new"),
        PersonSign::NewDrive { vmid, key } => format!("guest {vmid} has a new drive, {key}"),
        PersonSign::Command => "`start --all --onboot` was run on this node".to_owned(),
    };
    let time = delay_in_words(*after);
    plain(&format!("held up for more than {time}, and somebody has stepped in: {sign}"))
}

/// Says that these guests wait for a person, why, and how to start them. Empty if there are none.
fn left_to_person_lines<'a>(guests: impl Iterator<Item = (u32, &'a CloseReason)>) -> Vec<String> {
    let mut by_reason: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for (vmid, close_reason) in guests {
        by_reason.entry(why_left_to_person(close_reason)).or_default().push(vmid);
    }
    let mut lines = Vec::new();
    for (why, vmids) in by_reason {
        lines.push(match vmids[..] {
            [vmid] => format!("Guest {vmid} now waits for a person. It was {why}"),
            _ => format!("Guests {} now wait for a person. They were {why}", listed(vmids)),
        });
    }
    if !lines.is_empty() {
        lines.push(Advice::StartGuestsLeftToYou.text());
    }
    lines
}

/// Says what is going to become of the waiting guests.
fn outlook_lines(status: &BootStatus) -> Vec<String> {
    let mut by_outlook: BTreeMap<StartOutlook, Vec<u32>> = BTreeMap::new();
    for (vmid, outlook) in &status.outlooks {
        by_outlook.entry(*outlook).or_default().push(*vmid);
    }
    let mut lines = Vec::new();
    for (outlook, vmids) in by_outlook {
        let guests = listed(vmids);
        lines.push(match outlook {
            StartOutlook::Unattended(delay) => format!(
                "These guests will be started automatically as soon as their disks are ready: \
                    {guests}. But a guest that is held up for more than {} is left to you if \
                    somebody steps in: types in a terminal on this node, begins a task in the web \
                    interface, or adds a guest or a drive",
                delay_in_words(delay)
            ),
            StartOutlook::Attended(delay) => format!(
                "These guests are still waiting: {guests}. Somebody has stepped in, so each is \
                    left to you once it has been held up for {}",
                delay_in_words(delay)
            ),
            StartOutlook::LastTry => format!(
                "These guests are left to you unless the start that is under way succeeds: {guests}"
            ),
        });
    }
    lines
}

/// The notice for each open terminal.
pub fn left_to_person_notice(node: &str, status: &BootStatus) -> String {
    let lines = [left_to_person_lines(status.left_to_person()), outlook_lines(status)].concat();
    let text: String = lines.iter().map(|line| mail::wrapped("", &format!("{line}."))).collect();
    format!("\nMessage from rbd-preflight on {}:\n{text}\n", plain(node))
}

pub fn left_to_person_mail(
    node: &str,
    to: &str,
    status: &BootStatus,
    scripts: &OwnScripts,
) -> String {
    let mut sentences = status_lines(status);
    sentences.push("A start that Proxmox VE or HA is still trying goes on".to_owned());
    sentences.extend(outlook_lines(status));
    let unrun = scripts.name_unrun(status.left_to_person().map(|(vmid, _)| vmid));
    let body = as_paragraph(&sentences) + &unrun;
    mail::short(node, to, &outcome_subject(status), &body, LOG)
}

/// Returns a subject that has the worst that is known about the node's guests.
fn outcome_subject(status: &BootStatus) -> String {
    let left = Vec::from_iter(status.left_to_person().map(|(vmid, _)| vmid));
    match (&left[..], status.wanted - status.running) {
        ([], 0) => "no guest is waiting for Ceph any more".to_owned(),
        ([], 1) => "1 guest is not running".to_owned(),
        ([], down) => format!("{down} guests are not running"),
        ([vmid], _) => format!("guest {vmid} waits for you"),
        _ => format!("{} guests wait for you", left.len()),
    }
}

fn as_paragraph(lines: &[String]) -> String {
    let mut sentences = lines.to_vec();
    for first_letter in sentences.iter_mut().filter_map(|sentence| sentence.get_mut(..1)) {
        first_letter.make_ascii_uppercase();
    }
    sentences.join(". ") + "."
}

/// Says what the service asks for. `unready` has the reason of each guest that no longer waits for
/// Ceph although the check has not found its disks ready.
pub fn request_line(request: &str, vmids: &[u32], unready: &BTreeMap<u32, String>) -> String {
    match unready.iter().find(|(vmid, _)| vmids.contains(vmid)) {
        Some((vmid, why)) => plain(&format!(
            "{request}, although the disks of guest {vmid} are not known to be ready: {why}"
        )),
        None => format!("the disks are ready: {request}"),
    }
}

/// Says that a guest whose start is due still waits.
pub fn doubt_line(vmid: u32, failure: &Failure) -> String {
    plain(&format!(
        "guest {vmid} waits until it is known that nothing has taken its place: {failure}"
    ))
}

pub fn doubt_mail(node: &str, to: &str, doubts: &BTreeMap<u32, Failure>) -> String {
    let mut body = String::new();
    for (vmid, failure) in doubts {
        let advice = Advice::StartRefusedGuest { vmid: vmid.to_string() }.text();
        body += &format!("The start is due, but {}. {advice}. ", doubt_line(*vmid, failure));
    }
    mail::short(node, to, "guests wait because this node cannot be checked", body.trim_end(), LOG)
}

/// Describes the outcome for a guest that is no longer waiting.
pub fn closed_line(vmid: u32, close_reason: &CloseReason) -> String {
    match close_reason {
        CloseReason::HasRun => format!("guest {vmid} is running"),
        _ => format!("guest {vmid} stays down: {}", why_not_started(close_reason)),
    }
}

/// `12 of 41 guests that start at boot are running; 29 wait for Ceph: …; down: 101`, with the
/// reason that most of the waiting guests have.
pub fn line(status: &BootStatus) -> String {
    let BootStatus { wanted, running, waiting, down, silent, .. } = status;
    let mut line = format!("{running} of {wanted} guests that start at boot are running");
    // The number of guests that wait for Ceph, by reason.
    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    let mut in_use = 0;
    let mut ready = 0;
    for disks in waiting.values() {
        match disks {
            DiskState::Away(reason) => *reasons.entry(reason).or_default() += 1,
            DiskState::InUse(_) => in_use += 1,
            DiskState::Ready => ready += 1,
        }
    }
    let most = reasons.iter().max_by_key(|(reason, guests)| (!reason.is_empty(), **guests));
    if let Some((reason, _)) = most {
        line += &format!("; {} for Ceph", wait(reasons.values().sum()));
        line.extend((!reason.is_empty()).then(|| format!(": {reason}")));
    }
    if in_use > 0 {
        line += &format!("; {} for another client to let go of a disk", wait(in_use));
    }
    if ready > 0 {
        line += &format!("; {} to be started", wait(ready));
    }
    line.extend((!down.is_empty()).then(|| format!("; down: {}", listed(down.keys()))));
    if !silent.is_empty() {
        line += &format!("; QEMU does not answer after a failed start: {}", listed(silent));
    }
    plain(&line)
}

fn wait(guests: usize) -> String {
    format!("{guests} {}", if guests == 1 { "waits" } else { "wait" })
}

/// Returns the [`line()`], one line per abandoned start and what to do about those, or nothing if
/// all guests are running.
pub fn status_lines(status: &BootStatus) -> Vec<String> {
    if status.waiting.is_empty() && status.down.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![line(status)];
    for (vmid, why) in &status.down {
        if let Some(why) = why
            && !why.waits_for_person()
        {
            lines.push(closed_line(*vmid, why));
        }
    }
    let left_to_person = left_to_person_lines(status.left_to_person());
    if left_to_person.is_empty() && !status.down.is_empty() {
        lines.push(Advice::StartGuestsThatAreDown.text());
    }
    lines.extend(left_to_person);
    lines
}

/// The service's last line: `7 min 12 s after the boot, 2 of 3 guests that start at boot are …`.
pub fn summary(status: &BootStatus, uptime: Duration) -> String {
    let took = match (uptime.as_secs() / 60, uptime.as_secs() % 60) {
        (0, seconds) => format!("{seconds} s"),
        (minutes, seconds) => format!("{minutes} min {seconds} s"),
    };
    match status.wanted {
        all if all == status.running => {
            format!("all guests that start at boot are running ({all}), {took} after the boot")
        }
        _ => format!("{took} after the boot, {}", line(status)),
    }
}

/// The mail to the administrator of a node whose guests have waited for some minutes.
pub fn waiting_mail(node: &str, to: &str, status: &BootStatus, scripts: &OwnScripts) -> String {
    let subject = match status.waiting.len() {
        1 => "1 guest waits".to_owned(),
        n => format!("{n} guests wait"),
    };
    let is_ceph_away = status.waiting.values().any(DiskState::is_away);
    let subject = subject + if is_ceph_away { " for Ceph" } else { " to be started" };
    let sentences = [vec![line(status)], outlook_lines(status)].concat();
    let body = as_paragraph(&sentences) + &scripts.name_unrun(status.waiting.keys().copied());
    mail::short(node, to, &subject, &body, LOG)
}

/// The last mail, sent when the service ends.
pub fn finished_mail(node: &str, to: &str, status: &BootStatus, summary: &str) -> String {
    let mut sentences = vec![summary.to_owned()];
    sentences.extend(status_lines(status).into_iter().skip(1));
    mail::short(node, to, &outcome_subject(status), &as_paragraph(&sentences), LOG)
}

/// The mail about guests that the service has given up on.
pub fn given_up_mail(
    node: &str,
    to: &str,
    guests: &[(u32, &CloseReason)],
    scripts: &OwnScripts,
) -> String {
    let subject = match guests {
        [(vmid, _)] => format!("guest {vmid} stays down"),
        _ => format!("{} guests stay down", guests.len()),
    };
    let mut body = String::new();
    for (vmid, why) in guests {
        body += &format!("Guest {vmid} stays down: {}. ", why_not_started(why));
        if matches!(why, CloseReason::Failed(Some(_))) && scripts.guests.contains(vmid) {
            body += &format!("{}. ", Advice::UndoFirstPreStart.text());
        }
        // `check` knows nothing of the other reasons.
        if matches!(why, CloseReason::Failed(_) | CloseReason::InUse | CloseReason::TimedOut) {
            body += &format!("{}. ", Advice::CheckForMore { vmid: vmid.to_string() }.text());
        }
    }
    body += &format!("{}.", Advice::StartGuestsThatAreDown.text());
    body += &scripts.name_unrun(guests.iter().map(|(vmid, _)| *vmid));
    mail::short(node, to, &subject, &body, LOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_has_the_reason_that_most_wait_for() {
        let waiting = |reasons: &[&str]| {
            let reasons = reasons.iter().map(|reason| DiskState::Away((*reason).to_owned()));
            let waiting = (101..).zip(reasons).collect();
            line(&BootStatus { wanted: 4, running: 1, waiting, ..BootStatus::default() })
        };
        let running = "1 of 4 guests that start at boot are running";
        assert_eq!(waiting(&[]), running);
        assert_eq!(waiting(&["a", "b", "b"]), format!("{running}; 3 wait for Ceph: b"));
        assert_eq!(waiting(&["", "", "a"]), format!("{running}; 3 wait for Ceph: a"));
        assert_eq!(waiting(&[""]), format!("{running}; 1 waits for Ceph"));
    }

    #[test]
    fn a_guest_whose_disk_is_in_use_does_not_wait_for_ceph() {
        let waiting = [(101, DiskState::InUse("another client has the image open".to_owned()))];
        let status = BootStatus { wanted: 1, waiting: waiting.into(), ..BootStatus::default() };
        assert!(line(&status).ends_with("; 1 waits for another client to let go of a disk"));
        assert!(
            !waiting_mail("pve1", "root", &status, &OwnScripts::default()).contains("for Ceph")
        );
    }

    #[test]
    fn guests_that_are_down_are_named_with_the_reason() {
        let mut status = BootStatus { wanted: 4, running: 1, ..BootStatus::default() };
        assert_eq!(status_lines(&status), [""; 0]);
        status.waiting.insert(101, DiskState::Ready);
        status.down.extend([(102, None), (103, Some(CloseReason::InUse))]);
        let expected = [
            "1 of 4 guests that start at boot are running; 1 waits to be started; down: 102, 103",
            "guest 103 stays down: another client keeps one of its disks open",
        ];
        assert_eq!(status_lines(&status)[..2], expected);
        assert!(status_lines(&status)[2].contains("`rbd-preflight start --all --onboot`"));
    }

    #[test]
    fn the_last_mail_is_good_news_only_if_all_guests_run() {
        for (running, down, subject) in [
            (3, None, "no guest is waiting for Ceph any more"),
            (2, None, "1 guest is not running"),
            (1, Some(CloseReason::TimedOut), "2 guests are not running"),
            (2, Some(CloseReason::CommandEnded), "guest 101 waits for you"),
        ] {
            let down = BTreeMap::from_iter(down.map(|why| (101, Some(why))));
            let status = BootStatus { wanted: 3, running, down, ..BootStatus::default() };
            let mail = finished_mail("pve1", "root", &status, "summary");
            assert!(mail.contains(&format!("Subject: pve1: {subject}\n")), "{mail}");
        }
    }

    #[test]
    fn the_first_mail_promises_a_start_only_while_nobody_has_stepped_in() {
        let time = Duration::from_secs(330);
        for (outlook, words) in [
            (StartOutlook::Unattended(time), "held up for more than 330 seconds"),
            (StartOutlook::Attended(time), "left to you once it has been held up for 330 seconds"),
            (StartOutlook::LastTry, "left to you unless the start that is under way succeeds"),
        ] {
            let status = BootStatus { outlooks: [(101, outlook)].into(), ..BootStatus::default() };
            let mail = waiting_mail("pve1", "root", &status, &OwnScripts::default());
            let mail = mail.replace('\n', " ");
            assert!(mail.contains(words), "{mail}");
            assert_eq!(mail.contains("will be started"), outlook == StartOutlook::Unattended(time));
        }
    }

    #[test]
    fn no_name_in_the_notice_controls_a_terminal() {
        let name = "a\x1b[2J\rb";
        let sign = PersonSign::WebTask { user: name.to_owned(), node: name.to_owned() };
        let why = CloseReason::LeftToPerson { sign, after: Duration::from_mins(5) };
        let status = BootStatus { down: [(101, Some(why))].into(), ..BootStatus::default() };
        let notice = left_to_person_notice(name, &status);
        assert!(notice.contains("Guest 101") && !notice.contains(['\x1b', '\r']), "{notice:?}");
    }

    #[test]
    fn what_is_missing_is_named_where_it_is_known() {
        let detail = "1 of 3 monitors answer, but 10.0.0.12:3300 does not; storage ceph: error 110";
        let missing = "1 of 3 monitors answer, but 10.0.0.12:3300 does not";
        assert_eq!(reason(&Finding::new(Code::MonitorsTooFew, detail)), missing);
        let silent = reason(&Finding::new(Code::ClusterUnreachable, detail));
        assert_eq!(silent, "the Ceph cluster does not answer this node");
    }
}
