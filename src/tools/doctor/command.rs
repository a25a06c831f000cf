//! `doctor`: checks that this node has everything the tool needs.

use crate::base::exit::Exit;
use crate::base::reading::error_text;
use crate::commands::cli::{Doctor, GuestName};
use crate::commands::other_nodes::{self, SnippetRequest};
use crate::commands::snippet::{SnippetPlace, not_found};
use crate::commands::{guests, show};
use crate::read::pve::load::load;
use crate::read::pve::node::node_name;
use crate::read::pve::storage::StorageConfig;
use crate::read::settings::load_settings;
use crate::report::text;
use crate::settings::{CLUSTER_FILE, NODE_FILE, Settings};
use crate::sys::root::Root;
use crate::tools::doctor::diagnose::{OwnSettings, examine, fails, mode};
use crate::tools::doctor::read::gather;
use crate::tools::doctor::report;
use crate::tools::doctor::settings_report::SettingsReport;
use anyhow::Result;

/// Prints the result of each check. Exits with 1 if any fails.
pub fn run_doctor(root: &Root, options: &Doctor) -> Result<Exit> {
    if let Some(guest) = &options.settings {
        return show_settings(root, guest.as_ref(), options.json);
    }
    // Asks the other nodes whether they have the program and these snippet volumes.
    let elsewhere = |storages: &StorageConfig, names: &[String]| {
        let places = names.iter().filter_map(|volid| SnippetPlace::of(storages, volid).ok());
        other_nodes::ask(root, &places.collect::<Vec<_>>(), SnippetRequest::Ask)
    };
    let not_found = not_found(root).map(|(why, command)| format!("{why}: {command}"));
    let settings = load_settings(root);
    let general = settings.as_ref().map_or_default(Settings::general);
    let facts = gather(root, not_found, &elsewhere, &general, settings.as_ref().ok())?;
    let files = [CLUSTER_FILE, NODE_FILE].into_iter().filter(|file| root.path(file).exists());
    let switched_off = settings.as_ref().ok().and_then(Settings::switched_off);
    let mode = settings.as_ref().ok().map(mode::check);
    let problems = settings.map(|all| all.problems().to_vec()).map_err(|error| error_text(&error));
    let own = OwnSettings {
        files: files.collect(),
        problems,
        switched_off,
        mode,
        late_start: !general.late_start.is_zero(),
    };
    let checks = examine(&facts, &own);
    show(
        options.json,
        || report::json(&checks),
        |width| report::doctor_text(&checks, options.verbose, width),
    );
    Ok(if fails(&checks) { Exit::Error } else { Exit::Ready })
}

fn show_settings(root: &Root, guest: Option<&GuestName>, as_json: bool) -> Result<Exit> {
    let settings = load_settings(root)?;
    let node = node_name(root)?;
    let report = match guest {
        None => SettingsReport::general(&settings, &node),
        Some(guest) => {
            let guest = load(root, guests::vmid(root, guest)?)?.0;
            let mut storages: Vec<&str> =
                guest.disks.iter().map(|it| it.storage.as_str()).collect();
            storages.sort_unstable();
            storages.dedup();
            let name = text::name(guest.kind, guest.vmid, guest.name.as_deref());
            SettingsReport::of_guest(&settings, &node, guest.vmid, &name, &storages)
        }
    };
    show(as_json, || report.json(), |width| report.text(width));
    Ok(Exit::Ready)
}
