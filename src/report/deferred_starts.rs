//! The status lines and mails about guests whose start was deferred at boot.

use crate::base::plain::plain;
use crate::base::reading::Failure;
use crate::diagnose::finding::Finding;
use crate::facts::pve::config_types::Kind;
use crate::flow::deferred_starts::attendance::PersonSign;
use crate::flow::deferred_starts::ledger::{CloseReason, DiskState};
use crate::flow::world::BootStatus;
use crate::rbd::findings::{Advice, Code};
use crate::report::layout::{first_clause, listed};
use crate::report::mail;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The command that shows the service's log.
pub const LOG: &str = "journalctl -u rbd-preflight-late-start";
/// The condition in each promise of a later start.
pub const UNLESS_ATTENDED: &str =
    "unless that takes more than five minutes and somebody has stepped in";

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

/// The notice for a user who checks or tries to start a guest whose start is deferred.
pub fn starts_later() -> String {
    format!(
        "the guest will be started automatically as soon as its disks are ready, {UNLESS_ATTENDED}"
    )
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
        CloseReason::LeftToPerson(sign) => format!("it {}", why_left_to_person("was", sign)),
        CloseReason::InUse => "another client keeps one of its disks open".to_owned(),
        CloseReason::Failed(Some(error)) => format!("its start keeps failing: {error}"),
        CloseReason::Failed(None) => "Proxmox VE was asked to start it, and did not".to_owned(),
        CloseReason::TimedOut => "the time for deferred starts is over (`late_start`)".to_owned(),
    })
}

fn why_left_to_person(verb: &str, sign: &PersonSign) -> String {
    let sign = match sign {
        PersonSign::Terminal(name) => format!("the terminal {name} was open on this node"),
        PersonSign::WebTask { user, node } => {
            format!("{user} began a task on {node} through the web interface")
        }
        PersonSign::NewGuest(vmid) => format!("guest {vmid} is new"),
        PersonSign::NewDrive { vmid, key } => format!("guest {vmid} has a new drive, {key}"),
    };
    plain(&format!(
        "{verb} held up for more than five minutes, and somebody has stepped in: {sign}"
    ))
}

/// Returns the guests that wait for a person, by the sign of that person.
fn guests_left_to_person(status: &BootStatus) -> BTreeMap<&PersonSign, Vec<u32>> {
    let mut guests: BTreeMap<_, Vec<u32>> = BTreeMap::new();
    for (vmid, why) in &status.down {
        if let Some(CloseReason::LeftToPerson(sign)) = why {
            guests.entry(sign).or_default().push(*vmid);
        }
    }
    guests
}

/// Says which guests wait for a person, why, and how to start them. Empty if there are none.
fn left_to_person_lines(status: &BootStatus) -> Vec<String> {
    let mut lines = Vec::new();
    for (sign, vmids) in guests_left_to_person(status) {
        lines.push(match vmids[..] {
            [vmid] => {
                format!(
                    "Guest {vmid} now waits for a person. It {}",
                    why_left_to_person("was", sign)
                )
            }
            _ => format!(
                "Guests {} now wait for a person. They {}",
                listed(vmids),
                why_left_to_person("were", sign)
            ),
        });
    }
    if !lines.is_empty() {
        lines.push(Advice::StartGuestsLeftToYou.text());
    }
    lines
}

/// The notice for each open terminal.
pub fn left_to_person_notice(node: &str, status: &BootStatus) -> String {
    let lines = left_to_person_lines(status).into_iter();
    let text: String = lines.map(|line| mail::wrapped("", &format!("{line}."))).collect();
    format!("\nMessage from rbd-preflight on {}:\n{text}\n", plain(node))
}

pub fn left_to_person_mail(
    node: &str,
    to: &str,
    status: &BootStatus,
    scripts: &OwnScripts,
) -> String {
    let vmids = Vec::from_iter(guests_left_to_person(status).into_values().flatten());
    let subject = match vmids[..] {
        [vmid] => format!("guest {vmid} waits for you"),
        _ => format!("{} guests wait for you", vmids.len()),
    };
    let body = format!(
        "{}. A start that Proxmox VE or HA is still trying goes on.{}",
        left_to_person_lines(status).join(". "),
        scripts.name_unrun(vmids)
    );
    mail::short(node, to, &subject, &body, LOG)
}

/// Says that a guest whose disks are ready still waits.
pub fn doubt_line(vmid: u32, failure: &Failure) -> String {
    plain(&format!(
        "guest {vmid} waits until it is known that nothing has taken its place: {failure}"
    ))
}

pub fn doubt_mail(node: &str, to: &str, doubts: &BTreeMap<u32, Failure>) -> String {
    let mut body = String::new();
    for (vmid, failure) in doubts {
        let advice = Advice::StartRefusedGuest { vmid: vmid.to_string() }.text();
        body += &format!("Ceph is back, but {}. {advice}. ", doubt_line(*vmid, failure));
    }
    mail::short(node, to, "guests wait although their disks are ready", body.trim_end(), LOG)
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
        match why {
            None | Some(CloseReason::LeftToPerson(_)) => {}
            Some(why) => lines.push(closed_line(*vmid, why)),
        }
    }
    let left_to_person = left_to_person_lines(status);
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
    let line = line(status);
    let guests = listed(status.waiting.keys());
    let mut body = format!(
        "{line}. These guests will be started automatically as soon as their disks are ready: \
            {guests}."
    );
    if status.is_any_unattended {
        body += " That holds only until somebody steps in: opens a terminal on this node, begins a \
            task in the web interface, or adds a guest or a drive. Then they wait for \
            `rbd-preflight start --all --onboot`.";
    }
    body += &scripts.name_unrun(status.waiting.keys().copied());
    mail::short(node, to, &subject, &body, LOG)
}

/// The follow-up mail, sent once no guest is waiting any more.
pub fn finished_mail(node: &str, to: &str, summary: &str) -> String {
    mail::short(node, to, "no guest is waiting for Ceph any more", &format!("{summary}."), LOG)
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
    fn what_is_missing_is_named_where_it_is_known() {
        let detail = "1 of 3 monitors answer, but 10.0.0.12:3300 does not; storage ceph: error 110";
        let missing = "1 of 3 monitors answer, but 10.0.0.12:3300 does not";
        assert_eq!(reason(&Finding::new(Code::MonitorsTooFew, detail)), missing);
        let silent = reason(&Finding::new(Code::ClusterUnreachable, detail));
        assert_eq!(silent, "the Ceph cluster does not answer this node");
    }
}
