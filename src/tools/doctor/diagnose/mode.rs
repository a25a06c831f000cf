//! Says which mode is in force on this node.

use crate::rbd::findings::Advice;
use crate::settings::{Concerns, Mode, Settings};
use crate::tools::doctor::diagnose::DoctorCheck;

/// The name of the check. It is shown even if it has passed.
pub const NAME: &str = "mode";
/// The most exceptions that are named.
const NAMED: usize = 5;

pub fn check(settings: &Settings) -> DoctorCheck {
    let mode = settings.general().mode;
    let origin =
        settings.origin_of_mode(0, None).map_or("built in".to_owned(), |it| it.to_string());
    let effect = match mode {
        Mode::Off => "the hook does nothing",
        Mode::Report => "the hook only says what it would do, and protects no guest",
        Mode::Check => "the hook refuses unsafe starts, and repairs nothing",
        Mode::Repair => "the hook repairs what is safe to repair, and refuses unsafe starts",
    };
    let mut exceptions = Vec::new();
    for section in settings.sections() {
        let (vmid, storage) = section.guest_and_storage();
        let own = settings.mode_of(vmid, storage);
        match section {
            Concerns::Storage(id) if own != mode => {
                exceptions.push(format!("storage {id} has `{own}`"))
            }
            Concerns::Guest(vmid) if own != mode => {
                exceptions.push(format!("guest {vmid} has `{own}`"))
            }
            _ => {}
        }
    }
    let scope = if exceptions.is_empty() { "" } else { "by default, " };
    let mut detail = format!("`{mode}` ({origin}): {scope}{effect}");
    exceptions.iter().take(NAMED).for_each(|exception| detail += &format!("; {exception}"));
    if exceptions.len() > NAMED {
        detail += &format!("; `doctor --settings` shows {} more", exceptions.len() - NAMED);
    }
    match has_report(settings) {
        true => DoctorCheck::warn(NAME, detail).remedy(&Advice::ListWouldAct),
        false => DoctorCheck::ok(NAME, detail),
    }
}

/// Whether any guest or storage has `mode: report`.
fn has_report(settings: &Settings) -> bool {
    settings.general().mode == Mode::Report
        || settings.sections().into_iter().any(|section| {
            let (vmid, storage) = section.guest_and_storage();
            settings.mode_of(vmid, storage) == Mode::Report
        })
}
