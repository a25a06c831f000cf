//! `keys repair`: makes QEMU read the storage's own keyring instead of another copy of the key. No
//! key changes in Ceph, so this also works during Proxmox VE's key migration.

use crate::base::exit::Exit;
use crate::base::quote::quoted;
use crate::base::reading::Reading;
use crate::change::quorum::refuse;
use crate::change::steps::key_step::KeyStep;
use crate::commands::cli;
use crate::diagnose::access::keys::is_on_every_node;
use crate::facts::ceph::keyring::ADMIN;
use crate::rbd::findings::Advice;
use crate::read::ceph::qemu_keyring::{by_name, file, is_accepted, lacking, second_key};
use crate::report::json::printed;
use crate::sys::root::Root;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::change::{may_put_away, plan_key};
use crate::tools::keys::command::steps::PlannedKeySteps;
use crate::tools::keys::command::{not_during_migration, read_storage};
use crate::tools::keys::pve_key_migration::is_under_way;
use crate::tools::keys::report::steps_json;
use anyhow::Result;

pub fn repair_key(root: &Root, options: &cli::Renew) -> Result<Exit> {
    let storage = read_storage(root, &options.storage)?;
    let id = &storage.section.id;
    let user = &storage.own.user;
    match is_accepted(&storage.own, &storage.keyring, storage.limit) {
        Reading::Known(true) => {}
        Reading::Known(false) => {
            return refuse(format!(
                "Ceph refuses the key of client.{user} in the storage's own keyring: {}",
                Advice::DoctorShowsWhat.text()
            ));
        }
        Reading::Unknown(failure) => {
            let why = "cannot tell whether Ceph accepts the storage's own key";
            return refuse(format!("{why}: {failure}"));
        }
    }
    let steps = if storage.is_own_admin(user) { of_admin(&storage)? } else { of_user(&storage)? };
    if steps.is_empty() {
        if options.manner.json {
            let state = if options.manner.dry_run { "planned" } else { "done" };
            outln!("{}", printed(&steps_json(id, state, None, &[], KeyStep::describe)));
        } else {
            outln!("nothing to repair: QEMU finds the key that {id} has");
        }
        return Ok(Exit::Ready);
    }
    let plan = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: Some(&storage.own),
        source: format!("keys repair {}", quoted(&storage.section.id)),
        undoes: None,
        meaning: "Nothing changes in Ceph, and running guests are not affected.".to_owned(),
    };
    if plan.carry_out(&options.manner)?.is_some() {
        let file = file(&storage.own).unwrap_or_else(|| storage.keyring.clone());
        outln!("QEMU now reads the key of client.{user} from {file}.");
    }
    Ok(Exit::Ready)
}

/// Plans pointing ceph.conf at the storage's own keyring, and moving a redundant copy away.
fn of_user(storage: &KeyStorage<'_>) -> Result<Vec<KeyStep>> {
    let root = storage.root;
    let user = &storage.own.user;
    let is_needed = lacking(&storage.own).is_some() || second_key(&storage.own).is_some();
    let lead = if is_needed { storage.lead_qemu(user)? } else { None };
    let copy = root.path(by_name(user)).to_string_lossy().into_owned();
    // No keyring is moved during Proxmox VE's key migration.
    let no_migration = is_under_way(root) == Reading::Known(false);
    let is_spare = no_migration
        && storage.keyring != copy
        && may_put_away(storage, user, &copy, lead.is_some());
    let to = root.path("/root/").to_string_lossy().into_owned();
    let put_away = is_spare.then(|| KeyStep::MoveCopy {
        storage: storage.section.id.clone(),
        user: user.clone(),
        file: copy,
        to,
    });
    Ok(lead.into_iter().chain(put_away).collect())
}

/// Plans correcting or creating the own cluster's admin keyring, because Ceph's tools read it too.
fn of_admin(storage: &KeyStorage<'_>) -> Result<Vec<KeyStep>> {
    let missing = || lacking(&storage.own).map(|none| none.file().to_owned());
    let Some(file) = second_key(&storage.own).map(|second| second.path).or_else(missing) else {
        return Ok(Vec::new());
    };
    not_during_migration(storage.root)?;
    if !is_on_every_node(&file, &storage.own) {
        let why = "belongs to this node only: put client.admin's key into it by hand";
        return refuse(format!("{file} {why}"));
    }
    Ok(vec![plan_key(storage, ADMIN, &file, None)?])
}
