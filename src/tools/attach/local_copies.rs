//! Gives this node the copies of the snippet that guests of the cluster name. A node that was added
//! or reinstalled lacks them, and Proxmox VE does not start those guests on it. This needs neither
//! quorum nor the other nodes.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::change::snippet::install_snippet;
use crate::commands::cli::ChangeOptions;
use crate::commands::complain;
use crate::commands::confirm::confirm;
use crate::commands::snippet::{Placed, SnippetPlace};
use crate::read::pve::own_snippet::named_by_guests;
use crate::read::pve::snippet::is_mounted;
use crate::read::pve::storage::{OtherStorage, StorageConfig};
use crate::sys::root::Root;
use anyhow::Result;

/// Returns the copies that this node lacks, or has from an earlier release. Leaves out what is not
/// ours to write, which `doctor` reports: edited files, links, and storages that no longer exist.
pub fn missing_copies(root: &Root, storages: &StorageConfig) -> Result<Vec<SnippetPlace>> {
    // A shared storage has its copies already, and its server may hang.
    let is_local = |storage: &OtherStorage| {
        let point = storage.mount_point.as_ref();
        !storage.shared && point.is_none_or(|point| is_mounted(root, point) == Some(true))
    };
    let is_missing = |place: &SnippetPlace| {
        storages.others.get(&place.storage).is_some_and(is_local)
            && !place.is_dangling_link(root)
            && place.is_there(root).is_ok_and(|is_there| !is_there)
    };
    let named = named_by_guests(root)?;
    let places = named.iter().filter_map(|volid| SnippetPlace::of(storages, volid).ok());
    Ok(places.filter(is_missing).collect())
}

/// Writes the snippet to each place once that is confirmed. A failure is printed, makes the exit
/// code an error, and does not stop the others.
pub fn write_copies(
    root: &Root,
    places: &[SnippetPlace],
    manner: &ChangeOptions,
) -> Result<(Vec<Placed>, Exit)> {
    let placed = |place: &SnippetPlace, done: &str| place.placed(format!("{done} {}", place.path));
    if manner.dry_run || places.is_empty() {
        let planned = places.iter().map(|place| placed(place, "will be written to"));
        return Ok((planned.collect(), Exit::Ready));
    }
    let line =
        |place: &SnippetPlace| format!("The snippet will be written to {}.\n", plain(&place.path));
    confirm(manner.yes, || places.iter().map(line).collect())?;
    let mut written = Vec::new();
    let mut exit = Exit::Ready;
    for place in places {
        match install_snippet(root, &place.storage, &place.path) {
            Ok(()) => written.push(placed(place, "was written to")),
            Err(error) => {
                complain(&error);
                exit = Exit::Error;
            }
        }
    }
    Ok((written, exit))
}
