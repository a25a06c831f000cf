//! The [`World`] implementation that runs deferred starts on a real node.

use crate::base::reading::{Failure, error_text};
use crate::change::terminals::write_to_terminal;
use crate::change::{deferred_starts, ha_hand_back, session};
use crate::diagnose::start_verdict::Verdict;
use crate::facts::activity::{Activity, Terminal};
use crate::facts::boot::Units;
use crate::facts::outage::Outage;
use crate::facts::survey::Survey;
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::flow::deferred_starts::ledger::{CloseReason, DiskState, HookNote, Ledger};
use crate::flow::world::{BootStatus, Clock, FlowEvent, NodeReader, World};
use crate::journal::deferred_starts::{write_ledger, write_note};
use crate::node::files::NodeFiles;
use crate::node::mail::mail_root;
use crate::node::many_guests::{BulkSurveyOptions, look_at_guests};
use crate::plan::assessment::{GuestReport, assess};
use crate::read::deferred_starts::{read_activity, read_units};
use crate::read::pve::node::{all_guests, node_name};
use crate::read::terminals::{read_logins, read_terminals};
use crate::report::deferred_starts::{
    OwnScripts, closed_line, doubt_line, doubt_mail, finished_mail, given_up_mail,
    left_to_person_mail, left_to_person_notice, line, request_line, waiting_mail, why_not_started,
};
use crate::report::layout::listed;
use crate::settings::policy::Policy;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::retry::until_ok;
use crate::sys::root::Root;
use crate::sys::shutdown;
use crate::sys::time::since_boot;
use anyhow::{Result, ensure};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub struct RealWorld {
    pub files: NodeFiles,
    /// Prints a line to the task log or the service's log.
    say: fn(&str),
    /// Suppresses repeats, because the service may hit the same error every second.
    last_error: RefCell<String>,
    /// The guests whose disks the last check has not found ready, each with the reason.
    unready: RefCell<BTreeMap<u32, String>>,
}

impl RealWorld {
    pub fn new(root: &Root, say: fn(&str)) -> Self {
        let (last_error, unready) = Default::default();
        Self { files: NodeFiles::new(root), say, last_error, unready }
    }

    /// Returns what a mail needs to know about the guests' own hookscripts, as far as that can be
    /// read.
    fn own_scripts(&self, status: &BootStatus) -> OwnScripts {
        let mut guests = self.files.guests().unwrap_or_default();
        guests.retain(|_, guest| guest.claims.script.is_some());
        let mut files = all_guests(&self.files.root).unwrap_or_default();
        files.retain(|file| status.unrun_scripts.contains(&file.vmid));
        OwnScripts {
            guests: guests.into_keys().collect(),
            unrun: files.iter().map(|file| (file.vmid, file.kind)).collect(),
        }
    }

    /// Logs the guests that no longer wait, and mails root about those that it has given up.
    fn report_closed(&self, closed: &[(u32, CloseReason)], status: &BootStatus) {
        let root = &self.files.root;
        let mut given_up = Vec::new();
        for (vmid, close_reason) in closed {
            (self.say)(&closed_line(*vmid, close_reason));
            if close_reason.needs_attention() && !close_reason.waits_for_person() {
                given_up.push((*vmid, close_reason));
            }
        }
        if !given_up.is_empty() {
            let scripts = self.own_scripts(status);
            mail_root(root, |node, to| given_up_mail(node, to, &given_up, &scripts));
        }
    }

    /// Tells everybody who is logged in which guests wait for a person.
    fn tell_terminals(&self, status: &BootStatus) {
        let root = &self.files.root;
        let notice = left_to_person_notice(&node_name(root).unwrap_or_default(), status);
        for name in read_logins(root).unwrap_or_default().into_keys() {
            if let Err(error) = write_to_terminal(root, &name, &notice) {
                log::warn!("the notice did not reach the terminal {name}: {error}");
            }
        }
    }
}

impl Clock for RealWorld {
    fn now(&self) -> Duration {
        since_boot()
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

impl World for RealWorld {
    fn node(&self) -> &impl NodeReader {
        &self.files
    }

    fn units(&self) -> Result<Units> {
        read_units(&self.files.root)
    }

    fn activity(&self) -> Activity {
        read_activity(&self.files.root)
    }

    fn terminals(&self) -> Result<Vec<Terminal>, Failure> {
        read_terminals(&self.files.root)
    }

    fn check_disks(&self, vmids: &[u32]) -> Result<BTreeMap<u32, DiskState>> {
        // A failed check must not keep a guest down. The start itself will show what is wrong.
        let mut disks: BTreeMap<_, _> = vmids.iter().map(|it| (*it, DiskState::Ready)).collect();
        let mut unready = self.unready.borrow_mut();
        *unready = vmids.iter().map(|it| (*it, "they could not be checked".to_owned())).collect();
        if vmids.is_empty() {
            return Ok(disks);
        }
        // An editor may take a file away for a moment. An outage is left to the next round.
        let checked = until_ok(PMXCFS_WAIT, || match check_guests(&self.files.root, vmids) {
            Err(error) if !error.is::<Outage>() => Err(error),
            reports_or_outage => Ok(reports_or_outage),
        });
        match checked {
            Ok(reports) => {
                for report in reports? {
                    let vmid = report.survey.guest.vmid;
                    disks.insert(vmid, disk_state(&report));
                    match why_unready(&report) {
                        Some(why) => unready.insert(vmid, why),
                        None => unready.remove(&vmid),
                    };
                }
            }
            Err(error) => self.report(FlowEvent::Error(&error)),
        }
        Ok(disks)
    }

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()> {
        write_note(&self.files.root, vmid, note)
    }

    fn write_ledger(&self, ledger: &Ledger) -> Result<()> {
        // Ctrl-C may wait for a hand-back to HA. No round gets past this to ask for another start.
        ensure!(!shutdown::has_begun(), "the command is ending");
        write_ledger(&self.files.root, ledger)
    }

    fn start_service(&self) -> Result<()> {
        deferred_starts::start_service(&self.files.root)
    }

    fn start_guests(&self, vmids: &[u32]) -> Result<()> {
        deferred_starts::begin_bulk_start(&self.files.root, vmids)
    }

    fn hand_back_to_ha(&self, vmid: u32) {
        let root = self.files.root.clone();
        let say = self.say;
        let thread = std::thread::spawn(move || {
            let guest = session::guest(&root, vmid);
            if let Err(error) = guest.and_then(|guest| ha_hand_back::hand_back(&root, &guest)) {
                say(&error_text(&error));
            }
        });
        self.files.hand_backs.borrow_mut().insert(vmid, thread);
    }

    fn report(&self, event: FlowEvent<'_>) {
        let root = &self.files.root;
        let say = self.say;
        match event {
            FlowEvent::NotDeferred(vmid, close_reason) => say(&format!(
                "guest {vmid} will not be started later if its disks are not ready now: {}",
                why_not_started(close_reason)
            )),
            FlowEvent::Waiting(status) => say(&line(status)),
            FlowEvent::WaitingLong(status) => {
                let scripts = self.own_scripts(status);
                mail_root(root, |node, to| waiting_mail(node, to, status, &scripts));
            }
            FlowEvent::Starting(vmids) => {
                let request = format!("asking Proxmox VE to start {}", listed(vmids));
                say(&request_line(&request, vmids, &self.unready.borrow()));
            }
            FlowEvent::HandingBack(vmid) => {
                let request = format!("guest {vmid} is handed back to HA");
                say(&request_line(&request, &[vmid], &self.unready.borrow()));
            }
            FlowEvent::TryFailed(vmid, error) => say(&format!(
                "guest {vmid} did not start, and will be tried again: {}",
                error.unwrap_or("Proxmox VE made no attempt")
            )),
            FlowEvent::Closed(closed, status) => self.report_closed(closed, status),
            FlowEvent::LeftToPerson(status) => {
                self.tell_terminals(status);
                let scripts = self.own_scripts(status);
                mail_root(root, |node, to| left_to_person_mail(node, to, status, &scripts));
            }
            FlowEvent::InDoubt(doubts) => {
                doubts.iter().for_each(|(vmid, failure)| say(&doubt_line(*vmid, failure)));
            }
            FlowEvent::InDoubtForLong(doubts) => {
                mail_root(root, |node, to| doubt_mail(node, to, doubts));
            }
            FlowEvent::Finished(status, was_mailed) => {
                let summary = crate::report::deferred_starts::summary(status, since_boot());
                say(&summary);
                if was_mailed {
                    mail_root(root, |node, to| finished_mail(node, to, status, &summary));
                }
            }
            FlowEvent::Error(error) => {
                let error = error_text(error);
                if self.last_error.replace(error.clone()) != error {
                    say(&format!("deferred starts: {error}"));
                }
            }
        }
    }
}

/// Checks guests by the same rules as the hook, but ignores the HA `error` state.
fn check_guests(root: &Root, vmids: &[u32]) -> Result<Vec<GuestReport>> {
    let mut files = read_without_outage(root, Duration::ZERO, || Ok(all_guests(root)?))?;
    files.retain(|file| vmids.contains(&file.vmid));
    let judge = |mut survey: Survey, policy: &Policy| {
        survey.node.ha_error = false;
        assess(survey, policy)
    };
    let options =
        BulkSurveyOptions { quiet: true, patient: true, is_acting: true, ..Default::default() };
    Ok(look_at_guests(root, &files, options, &judge)?.reports)
}

/// Classifies a guest's disks by whether they may become ready without intervention.
pub fn disk_state(report: &GuestReport) -> DiskState {
    let start_verdict = report.start_verdict();
    let reason =
        || start_verdict.reasons().next().map_or_default(crate::report::deferred_starts::reason);
    if start_verdict.awaits_disks(&report.survey) {
        DiskState::Away(reason())
    } else if start_verdict.may_be_ready_later(&report.survey) {
        DiskState::InUse(reason())
    } else {
        DiskState::Ready
    }
}

/// Returns the fault or the failed reading that keeps a guest's disks from being called ready.
fn why_unready(report: &GuestReport) -> Option<String> {
    let start_verdict = report.start_verdict();
    if start_verdict.verdict() <= Verdict::Repairable {
        return None;
    }
    let finding = start_verdict.reasons_and_failures().next()?;
    Some(format!("{} ({})", finding.summary, finding.short_detail()))
}

/// Returns the storages that the reasons against a start are about.
pub fn late_storages(report: &GuestReport) -> BTreeSet<String> {
    let mut storages = BTreeSet::new();
    for reason in report.start_verdict().reasons() {
        storages.extend(reason.storages.iter().cloned());
        let disks = report.survey.guest.disks.iter();
        let of_reason = disks.filter(|disk| reason.disk.as_ref() == Some(&disk.key));
        storages.extend(of_reason.map(|disk| disk.storage.clone()));
    }
    storages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::own_process::in_own_process;
    use crate::testing::tree;
    use std::time::Instant;

    #[test]
    fn no_round_gets_as_far_as_a_start_after_ctrl_c() {
        in_own_process(|_| {
            let (_directory, root) = tree::<&str>(&[]);
            let world = RealWorld::new(&root, |_| ());
            world.write_ledger(&Ledger::default()).unwrap();
            shutdown::begin();
            assert!(world.write_ledger(&Ledger::default()).is_err());
        });
    }

    /// The service would take the wait for a late Ceph, and repeat starts that have failed anyway.
    #[test]
    fn a_check_of_the_disks_does_not_wait_for_etc_pve() {
        let (_directory, root) = tree(&[("/var/lib/pve-cluster/config.db", "")]);
        let begun = Instant::now();
        let error = RealWorld::new(&root, |_| ()).check_disks(&[516]).unwrap_err();
        assert!(error.is::<Outage>() && begun.elapsed() < PMXCFS_WAIT, "{error}");
    }
}
