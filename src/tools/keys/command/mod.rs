//! `keys`: shows which clients use each storage's cephx key, and dispatches `renew` and `repair`.

mod renew;
mod repair;
mod steps;
mod undo;

pub use undo::undo;

use crate::base::exit::Exit;
use crate::base::reading::Reading;
use crate::change::quorum::refuse;
use crate::commands::cli::{KeysChange, KeysOptions};
use crate::commands::{guests, show};
use crate::read::settings::load_settings;
use crate::sys::root::Root;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::diagnose::StorageKeys;
use crate::tools::keys::pve_key_migration::{PROGRAM, is_under_way};
use crate::tools::keys::read::{KeyTypeSupport, gather};
use crate::tools::keys::report::{json, keys_text};
use anyhow::Result;
use std::time::Duration;

/// Shows which clients use each key, or runs `keys renew` or `keys repair`.
pub fn show_or_change_keys(root: &Root, options: &KeysOptions) -> Result<Exit> {
    match &options.change {
        Some(KeysChange::Renew(renew)) => return renew::renew_key(root, renew),
        Some(KeysChange::Repair(repair)) => return repair::repair_key(root, repair),
        None => {}
    }
    if options.here {
        outln!("{}", serde_json::to_string(&KeyTypeSupport::read(root)?)?);
        return Ok(Exit::Ready);
    }
    let storages = gather(root, limit(root)?)?.judge();
    show(options.json, || json(&storages), |width| keys_text(&storages, width));
    let known = |storage: &StorageKeys| storage.unknown.is_none();
    Ok(if storages.iter().all(known) { Exit::Ready } else { Exit::Error })
}

/// Fails if Proxmox VE's own key migration is in progress, or may be.
fn not_during_migration(root: &Root) -> Result<()> {
    let next =
        format!("`{PROGRAM}` changes nothing if run without options, and shows the next step");
    match is_under_way(root) {
        Reading::Known(false) => Ok(()),
        Reading::Known(true) => refuse(format!(
            "Proxmox VE is changing Ceph's keys itself, and no other program may change keys until \
                that is confirmed. {next}"
        )),
        Reading::Unknown(failure) => {
            let why = "cannot tell whether Proxmox VE is changing Ceph's keys itself";
            refuse(format!("{why}: {failure}. {next}"))
        }
    }
}

/// Validates the storage ID and reads that storage.
fn read_storage<'a>(root: &'a Root, id: &str) -> Result<KeyStorage<'a>> {
    guests::known_storage(root, id)?;
    KeyStorage::read(root, id, limit(root)?)
}

/// Returns the timeout for a cluster's answer.
fn limit(root: &Root) -> Result<Duration> {
    Ok(load_settings(root)?.general().connect_timeout)
}
