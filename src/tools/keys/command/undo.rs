//! `undo` for a run of `keys`: restores the storage's user, and the keys that the run replaced.

use crate::base::exit::Exit;
use crate::base::quote::quoted;
use crate::base::reading::Reading;
use crate::change::quorum::refuse;
use crate::change::steps::key_step::KeyStep;
use crate::commands::cli::{self, ChangeOptions};
use crate::facts::ceph::keyring::ADMIN;
use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::read::ceph::qemu_keyring::{is_accepted, lacking, second_key};
use crate::sys::root::Root;
use crate::tools::keys::ceph_users::fingerprint;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::change::{key_in, plan_key};
use crate::tools::keys::command::renew::{meaning, print_follow_up, step_of};
use crate::tools::keys::command::steps::{PlannedKeySteps, REPLACED_BY};
use crate::tools::keys::command::{not_during_migration, read_storage};
use anyhow::Result;

/// Returns `None` if the run changed no keys.
pub fn undo(root: &Root, run: &JournaledRun, options: &cli::UndoOptions) -> Result<Option<Exit>> {
    let made: Vec<(&JournaledChange, KeyStep)> =
        run.changes.iter().filter_map(|change| Some((change, step_of(change)?))).collect();
    let Some((_, first)) = made.first() else { return Ok(None) };
    let id = first.storage();
    let storage = read_storage(root, id)?;
    let mut user = storage.own.user.clone();
    let mut steps = Vec::new();
    for (change, step) in &made {
        let KeyStep::UseUser { user: set, .. } = step else { continue };
        let before: Option<String> = serde_json::from_value(change.before["username"].clone())?;
        user = before.as_deref().unwrap_or(ADMIN).to_owned();
        steps = restore_user(&storage, set.as_deref().unwrap_or(ADMIN), before)?;
    }
    let switches = !steps.is_empty();
    for (change, step) in &made {
        steps.extend(restore_key(&storage, change, step, &user)?);
    }
    if steps.is_empty() {
        outln!("nothing to undo: {id} connects as client.{user}, and there is no key to restore");
        return Ok(Some(Exit::Ready));
    }
    not_during_migration(root)?;
    // Admin access is only needed if the old user's key is no longer in the keyring.
    let fetches_key = steps.iter().any(|step| matches!(step, KeyStep::AddKey { from: None, .. }));
    let administrator = if fetches_key { storage.users()?.administrator } else { None };
    let plan = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: administrator.as_ref(),
        source: format!("undo {}", quoted(&run.run.0)),
        undoes: Some(&run.run),
        meaning: match switches {
            true => meaning(&storage) + ".",
            false => "Running guests are not affected.".to_owned(),
        },
    };
    let manner = ChangeOptions { dry_run: options.dry_run, yes: options.yes, json: false };
    let run = plan.carry_out(&manner)?;
    if switches && let Some(run) = run {
        print_follow_up(&storage, &run, storage.users().is_ok_and(|it| it.administrator.is_some()));
    }
    Ok(Some(Exit::Ready))
}

/// Plans the switch from the user that a run has `set` back to the one `before` it.
fn restore_user(
    storage: &KeyStorage<'_>,
    set: &str,
    before: Option<String>,
) -> Result<Vec<KeyStep>> {
    let id = &storage.section.id;
    let current = &storage.own.user;
    let old = before.as_deref().unwrap_or(ADMIN);
    let mut steps = Vec::new();
    if current == old {
        return Ok(steps);
    }
    if current != set {
        return refuse(format!("changed since that run: {id} connects as client.{current}"));
    }
    if !storage.has_key(old) {
        steps.push(plan_key(storage, old, &storage.keyring, None)?);
    }
    if !storage.is_own_admin(old) && qemu_needs(storage, old) {
        steps.extend(storage.lead_qemu(old)?);
    }
    steps.push(KeyStep::UseUser { storage: id.clone(), user: before });
    Ok(steps)
}

/// Plans putting back the key that a step replaced. The storage keeps the working key of
/// `next_user`, as whom it connects after the undo.
fn restore_key(
    storage: &KeyStorage<'_>,
    change: &JournaledChange,
    step: &KeyStep,
    next_user: &str,
) -> Result<Option<KeyStep>> {
    let KeyStep::AddKey { user, file, kept: Some(kept), .. } = step else { return Ok(None) };
    if *file == storage.keyring && user == next_user {
        return Ok(None);
    }
    let read = |file| key_in(file, user).map(|key| key.map(|key| fingerprint(&key.0)));
    let (now, old) = (read(file)?, read(kept)?);
    let is_as_left = now.is_some() && now.as_deref() == change.before[REPLACED_BY].as_str();
    if now == old || !is_as_left && change.result["result"] != "done" {
        return Ok(None);
    }
    // `new_key` would stop the step too, but only after the question.
    if old.is_none() {
        return refuse(format!("the earlier key of client.{user} is no longer in {kept}"));
    }
    if !is_as_left {
        return refuse(format!(
            "changed since that run: the key of client.{user} in {file}. The earlier key is \
                in {kept}"
        ));
    }
    if is_accepted(&storage.by(user), kept, storage.limit) == Reading::Known(false) {
        errln!(
            "rbd-preflight: warning: Ceph rejects the earlier key of client.{user}. Once it is \
                restored, programs and VMs that read it from {file} cannot connect"
        );
    }
    plan_key(storage, user, file, Some(kept.clone())).map(Some)
}

/// Whether QEMU would find no key for the user, or one that differs from the storage's keyring.
fn qemu_needs(storage: &KeyStorage<'_>, user: &str) -> bool {
    let by_user = storage.by(user);
    lacking(&by_user).is_some() || second_key(&by_user).is_some_and(|second| !second.same)
}
