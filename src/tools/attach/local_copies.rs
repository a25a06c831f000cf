//! Gives this node the copies of the snippet that guests of the cluster name. A node that was added
//! or reinstalled lacks them, and Proxmox VE does not start those guests on it. This does not need
//! the other nodes.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::change::snippet::install_snippet;
use crate::commands::cli::{Attach, ChangeOptions};
use crate::commands::complain;
use crate::commands::confirm::confirm;
use crate::commands::snippet::{ChosenStorage, Placed, SnippetPlace};
use crate::read::pve::node::pve_has_quorum;
use crate::read::pve::our_snippet::named_by_guests;
use crate::read::pve::snippet::is_remote;
use crate::read::pve::storage::{self, StorageConfig};
use crate::sys::exit::exit_process;
use crate::sys::root::Root;
use crate::sys::watchdog::Watchdog;
use crate::tools::attach::report::AttachReport;
use anyhow::{Result, anyhow};
use std::time::Duration;

/// How long the copies may hold up a boot. Writing them takes milliseconds.
const BOOT_LIMIT: Duration = Duration::from_secs(5);

/// Installs the snippet on this node's storage, and the copies of it that guests name. This runs
/// during package installation, so it needs neither quorum nor the other nodes.
pub fn place_snippets(root: &Root, options: &Attach) -> Result<Exit> {
    let storages = storage::load(root)?;
    let ChosenStorage { place, warnings, .. } =
        ChosenStorage::choose(root, &storages, options.storage.as_deref())?;
    let is_there = match place.is_dangling_link(root) {
        // The link may point to a storage that is not mounted at the moment.
        true => Err(anyhow!("{} is a broken link; it is left as it is", place.path)),
        false => place.is_there(root, &storages),
    };
    let copies = missing_copies(root, &storages, Some(&place.storage));
    let own = matches!(is_there, Ok(false)).then_some(&place);
    let others = copies.iter().flatten().filter(|copy| **copy != place);
    let missing: Vec<SnippetPlace> = own.into_iter().chain(others).cloned().collect();
    let (mut snippets, exit) = write_copies(root, &missing, &options.manner)?;
    copies?;
    if is_there? {
        snippets.insert(0, place.placed("is at"));
    }
    let report = AttachReport { snippets, notes: warnings, ..AttachReport::default() };
    report.show(&options.manner);
    Ok(exit)
}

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
fn missing_copies(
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
fn write_copies(
    root: &Root,
    places: &[SnippetPlace],
    manner: &ChangeOptions,
) -> Result<(Vec<Placed>, Exit)> {
    if manner.dry_run || places.is_empty() {
        let planned = places.iter().map(|place| place.placed("will be written to"));
        return Ok((planned.collect(), Exit::Ready));
    }
    let line =
        |place: &SnippetPlace| format!("The snippet will be written to {}.\n", plain(&place.path));
    confirm(manner.yes, || places.iter().map(line).collect())?;
    let mut written = Vec::new();
    let mut exit = Exit::Ready;
    for place in places {
        match install_snippet(root, &place.storage, &place.path) {
            Ok(()) => written.push(place.placed("was written to")),
            Err(error) => {
                complain(&error);
                exit = Exit::Error;
            }
        }
    }
    Ok((written, exit))
}
