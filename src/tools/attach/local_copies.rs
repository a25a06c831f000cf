//! Gives this node the copies of the snippet that guests of the cluster name. A node that was added
//! or reinstalled lacks them, and Proxmox VE does not start those guests on it. This does not need
//! the other nodes.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::change::snippet::install_snippet;
use crate::commands::cli::ChangeOptions;
use crate::commands::complain;
use crate::commands::confirm::confirm;
use crate::commands::snippet::{Placed, SnippetPlace};
use crate::read::pve::node::pve_has_quorum;
use crate::read::pve::own_snippet::named_by_guests;
use crate::read::pve::snippet::is_remote;
use crate::read::pve::storage::{self, StorageConfig};
use crate::sys::exit::exit_process;
use crate::sys::root::Root;
use crate::sys::watchdog::Watchdog;
use anyhow::Result;
use std::time::Duration;

/// How long the copies may hold up a boot. Writing them takes milliseconds.
const BOOT_LIMIT: Duration = Duration::from_secs(5);

/// Writes the missing copies once the node has quorum. Until then it sees the guests' configs as
/// they were when it went down, and Proxmox VE starts no guest.
pub fn copy_at_boot(root: &Root, manner: &ChangeOptions) -> Result<Exit> {
    while !pve_has_quorum(root) {
        std::thread::sleep(Duration::from_millis(200));
    }
    Watchdog::start(BOOT_LIMIT, || {
        errln!("rbd-preflight: ran out of time; this node may still lack copies of the snippet");
        exit_process(Exit::Deadline)
    });
    copy_unattended(root, manner)
}

/// Writes the copies of the snippet that this node lacks, and names them on stderr.
pub fn copy_unattended(root: &Root, manner: &ChangeOptions) -> Result<Exit> {
    let missing = missing_copies(root, &storage::load(root)?, None)?;
    let (copies, exit) = write_copies(root, &missing, manner)?;
    for Placed { volid, text, .. } in copies {
        errln!("rbd-preflight: {}", plain(&format!("the snippet {volid} {text}")));
    }
    Ok(exit)
}

/// Returns the copies that this node lacks, or has from an earlier release. Leaves out what is not
/// ours to write, which `doctor` reports: edited files, links, and storages that no longer exist.
///
/// A storage whose server may hang is left out too, unless it is the `chosen` one.
pub fn missing_copies(
    root: &Root,
    storages: &StorageConfig,
    chosen: Option<&str>,
) -> Result<Vec<SnippetPlace>> {
    let is_missing = |place: &SnippetPlace| {
        let is_local = !place.shared && !is_remote(root, &place.path);
        (is_local || chosen == Some(&place.storage))
            && !place.is_dangling_link(root)
            && place.is_there(root, storages).is_ok_and(|is_there| !is_there)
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
