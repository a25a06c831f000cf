//! The retry strategy of `start`. No I/O.
//!
//! Each attempt is a repair followed by a start. Before the last one, the disks' features are
//! disabled and re-enabled, if the start failed because an image could not be opened or mapped, and
//! the settings allow that. [`crate::plan::skipped_resets`] says which images were left alone.

use crate::base::exit::Exit;
use crate::base::reading::Reading;
use crate::facts::pve::config_lock;
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::pve::qemu::QemuFacts;
use crate::facts::survey::Survey;
use crate::rbd::findings::Advice;
use crate::settings::policy::Policy;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RetryStage {
    /// Repair what is wrong, then start.
    Repair,
    /// The same after a pause.
    RepairAgain,
    /// Disable and re-enable the changeable features where that is safe, then start.
    FeatureReset,
}

/// What a try does, counted from 1. `may_reset` is whether the start before it could not open or
/// map an image, and there are [`disks_to_reset`].
pub fn retry_stage(number: u32, tries: u32, may_reset: bool) -> RetryStage {
    match number {
        1 => RetryStage::Repair,
        _ if number >= tries && may_reset => RetryStage::FeatureReset,
        _ => RetryStage::RepairAgain,
    }
}

/// Returns the keys of the disks whose features the settings allow to be reset.
pub fn disks_to_reset<'a>(disks: impl Iterator<Item = &'a Disk>, policy: &Policy) -> Vec<&'a str> {
    let mut keys = Vec::new();
    for disk in disks.filter(|disk| disk.is_needed_at_start()) {
        if policy.allow(&disk.storage).is_ok() && policy.disk(&disk.storage).change.features {
            keys.push(disk.key.as_str());
        }
    }
    keys
}

/// Whether a try runs the pre-start of the guest's own hookscript.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnScriptRun {
    /// Only if it has not succeeded in an earlier try.
    Once,
    /// In any case. What it has set up may have ended with an earlier try, as virtiofsd does.
    Again,
}

/// The guest's own hookscript has succeeded in pre-start, and no post-start or post-stop has
/// followed. Only the hook writes this, and a later failure of the script leaves it as it is.
///
/// Many scripts cannot run twice: they create a directory or mount something in pre-start, and undo
/// that in post-stop. So the tries of one `start` command share a success. No other start does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptSuccess {
    /// The script's volume ID.
    pub script: String,
    /// When the script began, since the boot. The records of release 0.3.7 do not have it.
    #[serde(default)]
    pub began: Duration,
    /// When the script ended, since the boot.
    pub at: Duration,
}

impl ScriptSuccess {
    /// Whether it stands in for `script` in a try of the `start` command that began at that time.
    pub fn covers(&self, script: &str, command_began: Duration) -> bool {
        self.script == script && command_began <= self.at
    }
}

/// The variable in which `start` asks the hook for [`OwnScriptRun::Again`]. Its value is the VMID.
pub const RUN_SCRIPT_AGAIN: &str = "RBD_PREFLIGHT_RUN_SCRIPT";

/// How long to wait before a try: 2 s, doubling, half a minute at most.
pub fn pause_before(number: u32) -> Duration {
    Duration::from_secs(match number {
        0 | 1 => 0,
        2..=5 => 1 << (number - 1),
        _ => 30,
    })
}

/// What is known about the cause of a failed start, apart from the start's own output.
#[derive(Debug, Clone)]
pub enum StartFailureCause {
    /// The check had left a reason to the hook, which has refused the start with this exit code.
    RefusedByHook(Exit),
    RepairWithheld(WithheldRepair),
    /// A check after the start has found this reason, which no other mode would repair.
    Found(String),
    /// The start has failed at a disk that looks healthy, and the mode forbids trying a repair.
    DisksLookHealthy,
    Unknown,
}

/// A repair that the start needs, and that the guest's mode forbids.
#[derive(Debug, Clone)]
pub struct WithheldRepair {
    /// Why the guest cannot start, in one line.
    pub reason: String,
    pub allow: Advice,
}

/// Whether `start` has anything to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Begin {
    Go,
    Runs,
    /// Not from here or not now: why, and what to do instead.
    No(String),
}

pub fn begin(survey: &Survey) -> Begin {
    let Guest { vmid, node, template, .. } = &survey.guest;
    let tool = survey.guest.tool();
    if *node != survey.node.name {
        let advice = Advice::StartThere { node: node.clone(), vmid: vmid.to_string() }.text();
        return Begin::No(format!("guest {vmid} belongs to node {node}; {advice}"));
    }
    let refusal_for_backup = refuse_during_backup(survey);
    match &survey.node.running {
        Reading::Known(true) if refusal_for_backup.is_none() => return Begin::Runs,
        Reading::Known(_) => {}
        Reading::Unknown(failure) => {
            return Begin::No(format!(
                "it is not known whether guest {vmid} is running: {failure}"
            ));
        }
    }
    if *template {
        return Begin::No(format!(
            "guest {vmid} is a template; clone it: {tool} clone {vmid} NEWID"
        ));
    }
    if let Some(why) = refusal_for_backup {
        return Begin::No(why);
    }
    match survey.guest.locked() {
        Some(lock) if !config_lock::lets_start(survey.guest.kind, lock) => Begin::No(format!(
            "guest {vmid} is locked ({lock}): {}",
            config_lock::lock_advice(
                survey.guest.kind,
                *vmid,
                lock,
                survey.node.lock_task.as_ref()
            )
            .text()
        )),
        _ => Begin::Go,
    }
}

/// Whether a VM is stopped, and only has a QEMU because vzdump reads the disks through it. HA goes
/// by the same two facts (`PVE::HA::Resources::PVEVM`).
pub fn is_stopped_in_backup(guest: &Guest, qemu: &QemuFacts) -> bool {
    guest.locked() == Some("backup") && qemu.status == "prelaunch"
}

/// Returns why a VM must not be started, if it is known to be stopped and in a backup. `qm start`
/// would resume the backup's QEMU without a hook, which may have allowed it beside a writer.
pub fn refuse_during_backup(survey: &Survey) -> Option<String> {
    let qemu = survey.node.qemu.as_ref()?.known()?;
    if !is_stopped_in_backup(&survey.guest, qemu) {
        return None;
    }
    let vmid = survey.guest.vmid;
    let advice = Advice::StartAfterBackup { vmid: vmid.to_string() }.text();
    Some(format!(
        "guest {vmid} is locked (backup): it is stopped, and its QEMU only runs for the backup. \
            {advice}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_of_several_tries_resets_features() {
        let stages: Vec<RetryStage> = (1..=4).map(|number| retry_stage(number, 4, true)).collect();
        assert_eq!(
            stages,
            [
                RetryStage::Repair,
                RetryStage::RepairAgain,
                RetryStage::RepairAgain,
                RetryStage::FeatureReset
            ]
        );
        assert_eq!(retry_stage(1, 1, true), RetryStage::Repair);
        assert_eq!(retry_stage(2, 2, true), RetryStage::FeatureReset);
        assert_eq!(retry_stage(2, 2, false), RetryStage::RepairAgain);
    }

    #[test]
    fn a_success_covers_only_the_same_script_in_a_command_that_began_before_it() {
        let seconds = Duration::from_secs;
        let success =
            ScriptSuccess { script: "own.sh".to_owned(), began: seconds(49), at: seconds(50) };
        assert!(success.covers("own.sh", seconds(50)));
        assert!(!success.covers("own.sh", seconds(51)));
        assert!(!success.covers("other.sh", seconds(50)));
    }

    #[test]
    fn pauses_grow_and_are_bounded() {
        let pauses: Vec<u64> = (1..=8).map(|number| pause_before(number).as_secs()).collect();
        assert_eq!(pauses, [0, 2, 4, 8, 16, 30, 30, 30]);
    }
}
