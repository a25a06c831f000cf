//! `rescue`: replaces the dead Ceph clients of a running guest's disks.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::reading::error_text;
use crate::change::session::GuestSession;
use crate::commands::cli::Rescue;
use crate::commands::confirm::confirm;
use crate::commands::guests;
use crate::facts::pve::guest::Disk;
use crate::plan::rescue::{Instead, RescueRefusal, RescueStep, unlocked};
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::{own_script, rechecked};
use crate::read::settings::load_readable_settings;
use crate::report::layout::listed;
use crate::report::text;
use crate::settings::trigger::WhichStart;
use crate::sys::root::Root;
use crate::tools::rescue::change::{RescueOutcome, RescueScene, rescue};
use anyhow::{Error, Result};
use std::collections::BTreeSet;
use std::io::Write as _;

/// Shows the remaining rescue steps for a guest, asks for confirmation and runs them.
pub fn rescue_guest(root: &Root, options: &Rescue) -> Result<Exit> {
    let vmid = guests::vmid(root, &options.guest)?;
    let session = open(root, vmid)?;
    let title = text::title(&session.guest);
    let scene = RescueScene::take(&session)?;
    let steps = scene.steps(&session).map_err(|refusal| refused(&session, &refusal))?;
    if steps.is_empty() {
        if let Some(refusal) = unlocked(&scene.survey) {
            return Err(refused(&session, &refusal));
        }
        match describe_disks_off(&session) {
            Some(unread) => outln!("{title}: nothing was done. {}", plain(&unread)),
            None => outln!("{title}: none of its disks has a dead Ceph client; nothing to do"),
        }
        return Ok(Exit::Ready);
    }
    if options.dry_run {
        outln!("# {title}");
        let lines = steps.iter().map(|step| plain(&step.command_line()));
        out!("{}", own_script(&format!("rescue {vmid}"), lines));
        return Ok(Exit::Ready);
    }
    confirm(options.yes, || question(&title, &scene.machine.status, &steps))?;
    // A closed stdout does not abort the work.
    let tell = |line: &str| drop(writeln!(crate::sys::stdout::stdout(), "{}", plain(line)));
    match rescue(&session, &scene.survey, &|_| true, &tell)? {
        RescueOutcome::Done => match describe_disks_off(&session) {
            Some(unread) => tell(&format!("{title} is running. {unread}")),
            None => {
                tell(&format!("{title} is running, and all its disks have working Ceph clients"))
            }
        },
        RescueOutcome::Refused(refusal) => return Err(refused(&session, &refusal)),
    }
    Ok(Exit::Ready)
}

/// Opens a session for the disks that the guest is running with, whatever changes are pending.
fn open(root: &Root, vmid: u32) -> Result<GuestSession> {
    let mut session = GuestSession::open(root, vmid)?;
    session.policy.start = WhichStart::Begun;
    Ok(session)
}

/// Returns the confirmation prompt: QEMU's status and the planned steps.
fn question(title: &str, status: &str, steps: &[RescueStep]) -> String {
    let state = plain(&format!("{title}: QEMU says `{status}`"));
    let steps = steps.iter().map(|step| format!("  {}\n", plain(&step.describe())));
    format!("{state}\n\nThis will be done:\n{}", steps.collect::<String>())
}

fn refused(session: &GuestSession, refusal: &RescueRefusal) -> anyhow::Error {
    let RescueRefusal { disk, why, instead } = refusal;
    let disk = disk.as_ref().map_or_default(|disk| format!("{disk}: "));
    let vmid = session.guest.vmid.to_string();
    let source = format!("rescue {vmid} --dry-run");
    let advice = match instead {
        Instead::Migrate => Advice::MigrateInstead { vmid },
        Instead::Restart => {
            let steps = [format!("qm stop {vmid}"), format!("rbd-preflight start {vmid}")];
            Advice::RestartInstead { command: rechecked(&source, steps) }
        }
        Instead::Suspend => {
            Advice::SuspendFirst { command: rechecked(&source, [format!("qm suspend {vmid}")]) }
        }
        Instead::Wait => Advice::WaitForReconnect,
        Instead::Again => Advice::RescueAgain,
        Instead::AllowRepairs => {
            let allow = session.policy.repair_setting.advice(session.guest.vmid).text();
            Advice::AllowAndRun { allow, command: "rescue".to_owned(), vmid }
        }
        Instead::AllowReading => {
            let unread = describe_disks_off(session).unwrap_or_default();
            let allow = session.policy.repair_setting.advice(session.guest.vmid).text();
            Advice::AllowAndAskRescue { unread, allow, vmid }
        }
        Instead::LeaveBackup => Advice::LeaveBackupRunning,
    };
    let instead = advice.text();
    ExitCodeError::error(Exit::Refused, format!("{disk}{why}. {instead}"))
}

/// Names the disks that have `mode: off`, and the lines that set it. `None` if there are none.
fn describe_disks_off(GuestSession { root, guest, policy, .. }: &GuestSession) -> Option<String> {
    let (settings, _) = load_readable_settings(root);
    let mut keys = Vec::new();
    let mut places = BTreeSet::new();
    for disk in &guest.disks {
        if disk.is_open_while_running() && policy.skips_storage(&disk.storage) {
            keys.push(&disk.key);
            let origin = settings.origin_of_mode(guest.vmid, Some(&disk.storage));
            places.insert(origin.map_or_else(|| "the settings".to_owned(), |it| it.to_string()));
        }
    }
    if keys.is_empty() {
        return None;
    }
    let (keys, places) = (listed(keys), listed(places));
    Some(format!("`rescue` did not check {keys} because of `mode: off` in {places}"))
}

/// For `watch --resume`: resumes a guest that was paused by an I/O error, if `rescue` considers
/// that safe, but replaces no client. Runs in its own thread and logs the result.
pub fn begin_resume(root: &Root, vmid: u32) {
    let root = root.clone();
    std::thread::spawn(move || match resume(&root, vmid) {
        Ok(true) => {
            log::info!(
                "guest {vmid} was paused by an I/O error and has been resumed: its disks answer \
                    again"
            )
        }
        Ok(false) => {
            let how = Advice::RescueSaysWhy { vmid: vmid.to_string() }.text();
            log::info!("guest {vmid} stays paused: {how}")
        }
        Err(error) => log::warn!("guest {vmid} stays paused: {}", error_text(&error)),
    });
}

/// Does the work of [`begin_resume`], and returns whether the guest was resumed.
pub fn resume(root: &Root, vmid: u32) -> Result<bool> {
    let session = open(root, vmid)?;
    // An automatic resume needs `mode: repair`. In `report` and `check`, a manual `rescue` still
    // resumes a guest after a timeout, but it gives no fenced disk a new client.
    let allow = |disk: &Disk| session.policy.allow(&disk.storage).map_err(Error::msg);
    session.guest.disks.iter().try_for_each(allow)?;
    let scene = RescueScene::take(&session)?;
    let may = |step: &RescueStep| matches!(step, RescueStep::Invalidate(_) | RescueStep::Resume);
    let outcome = rescue(&session, &scene.survey, &may, &|_| ())?;
    Ok(matches!(outcome, RescueOutcome::Done))
}

#[cfg(test)]
mod tests {

    #[test]
    fn the_question_has_its_lines() {
        let asked = super::question("VM 516 \"web\"", "io-error", &[]);
        assert_eq!(asked, "VM 516 \"web\": QEMU says `io-error`\n\nThis will be done:\n");
    }
}
