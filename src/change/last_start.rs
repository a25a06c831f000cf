//! Writes and removes the record of a VM's last start ([`crate::journal::last_start`]).

use crate::base::reading::error_text;
use crate::diagnose::clients::watch_of_failed_start::start_note;
use crate::facts::last_start::StartNote;
use crate::facts::survey::Survey;
use crate::journal::last_start::{read_start_note, remove_start_note, write_start_note};
use crate::sys::root::Root;
use crate::sys::time;
use std::time::Duration;

/// Records the watchers just before a start, so that if it fails the next start can identify the
/// one that QEMU left behind. Without the record, the next start merely takes longer.
pub fn note_start(root: &Root, survey: &Survey) {
    store_note(root, survey.guest.vmid, &start_note(survey, time::since_boot()));
}

/// The same for further disks of a start whose hook has been running since `begun`. The disks that
/// it has recorded already stay in the note, and those of an earlier start do not.
pub fn add_to_start_note(root: &Root, survey: &Survey, begun: Duration) {
    let vmid = survey.guest.vmid;
    let mut note = start_note(survey, time::since_boot());
    if let Some(first_part) = read_start_note(root, vmid).filter(|it| it.at >= begun) {
        note.images.extend(first_part.images);
    }
    store_note(root, vmid, &note);
}

fn store_note(root: &Root, vmid: u32, note: &StartNote) {
    if note.images.is_empty() {
        return forget_start(root, vmid);
    }
    if let Err(error) = write_start_note(root, vmid, note) {
        log::debug!("the start was not noted: {}", error_text(&error));
    }
}

/// Removes the note of a start that has succeeded.
pub fn forget_start(root: &Root, vmid: u32) {
    if let Err(error) = remove_start_note(root, vmid) {
        log::debug!("the note of the last start was not removed: {}", error_text(&error));
    }
}
