//! Writes and removes the record of a VM's last start ([`crate::journal::last_start`]).

use crate::base::reading::error_text;
use crate::diagnose::watch_of_failed_start::start_note;
use crate::facts::survey::Survey;
use crate::journal::last_start::{remove_start_note, write_start_note};
use crate::sys::root::Root;
use crate::sys::time;

/// Records the watchers just before a start, so that if it fails the next start can identify the
/// one that QEMU left behind. Without the record, the next start merely takes longer.
pub fn note_start(root: &Root, survey: &Survey) {
    let note = start_note(survey, time::since_boot());
    if note.images.is_empty() {
        return forget_start(root, survey.guest.vmid);
    }
    if let Err(error) = write_start_note(root, survey.guest.vmid, &note) {
        log::debug!("the start was not noted: {}", error_text(&error));
    }
}

/// Removes the note of a start that has succeeded.
pub fn forget_start(root: &Root, vmid: u32) {
    if let Err(error) = remove_start_note(root, vmid) {
        log::debug!("the note of the last start was not removed: {}", error_text(&error));
    }
}
