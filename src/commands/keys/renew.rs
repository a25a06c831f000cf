//! `keys renew`: a user of its own for a storage, with a new key that stands in the storage's
//! keyring alone; and what undoes that.

use super::steps::PlannedKeySteps;
use super::{not_during_migration, read_storage, refuse};
use crate::act::keys::storage::KeyStorage;
use crate::commands::cli::{self, ChangeOptions};
use crate::commands::history;
use crate::journal::RunId;
use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::observe::ceph::keyring::{ADMIN, AES, AES256K, KeyType, read_key, type_of};
use crate::observe::ceph::qemu_keyring::{lacking, second_key};
use crate::observe::ceph::users::{ClusterUsers, key_of, rights};
use crate::observe::keys::gather::Fitness;
use crate::observe::pve::connection::Connection;
use crate::observe::pve::guest::Access;
use crate::observe::pve::members::Members;
use crate::observe::pve::node::{node_name, nodes};
use crate::observe::pve::peer;
use crate::observe::pve::storage::{RbdStorage, allows};
use crate::plan::renewal::{KeyStep, names, own_name};
use crate::rbd::findings::Advice;
use crate::sys::exit::Exit;
use crate::sys::process;
use crate::sys::quote::quoted;
use crate::sys::reading::error_text;
use crate::sys::root::Root;
use crate::sys::side_by_side::{AT_ONCE, for_each};
use anyhow::{Context, Result};
use std::time::Duration;

/// How long another node may take to say which keys it can use.
const PEER: Duration = Duration::from_secs(20);

pub fn renew_key(root: &Root, options: &cli::Renew) -> Result<Exit> {
    let storage = read_storage(root, &options.storage)?;
    not_during_migration(root)?;
    let id = &storage.section.id;
    let users = storage.users()?;
    let asked = users.administrator.as_ref().unwrap_or(&storage.own);
    let caps = rights(asked, &storage.section, storage.limit)?;
    let new =
        |user: String, key_type| KeyStep::CreateUser { storage: id.clone(), user, caps, key_type };
    let Some(administrator) = &users.administrator else {
        let user = own_name(id);
        let create =
            new(user.clone(), None).command().replace("/dev/null", &format!("{user}.keyring"));
        let set = KeyStep::UseUser { storage: id.clone(), user: Some(user.clone()) }.command();
        // QEMU has to find the new user's key too. `repair` needs no administrator for that.
        let set = match storage.lead_qemu(&user)? {
            Some(_) => format!("{set} && rbd-preflight keys repair {id}"),
            None => set.to_string(),
        };
        let add = format!("cat {user}.keyring >>{}", storage.keyring);
        let how = Advice::MakeUserElsewhere { create, add, set }.text();
        return refuse(format!(
            "no user on this node may create users in the cluster of {id}. {how}"
        ));
    };
    let key_type = choose_type(&storage, &users)?;
    let user = user(&storage, administrator, key_type.as_deref())?;
    let mut steps = vec![new(user.clone(), key_type), add_key(&storage, &user)];
    steps.extend(storage.lead_qemu(&user)?);
    steps.push(KeyStep::UseUser { storage: id.clone(), user: Some(user) });
    let work = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: Some(administrator),
        source: format!("keys renew {}", quoted(id)),
        undoes: None,
        meaning: meaning(&storage) + ".",
    };
    if let Some(run) = work.carry_out(&options.manner)? {
        say_who_is_left(&storage, &run);
    }
    Ok(Exit::Ready)
}

/// The step that puts a user's key into the storage's own keyring.
pub fn add_key(storage: &KeyStorage<'_>, user: &str) -> KeyStep {
    KeyStep::AddKey {
        storage: storage.section.id.clone(),
        user: user.to_owned(),
        file: storage.keyring.clone(),
    }
}

/// What a change of the storage's user means for guests that run.
fn meaning(storage: &KeyStorage<'_>) -> String {
    let user = &storage.own.user;
    format!("Running guests keep client.{user} until their next start or live migration")
}

/// What there is to know once the storage has another user.
fn say_who_is_left(storage: &KeyStorage<'_>, run: &RunId) {
    outln!("{}", Advice::LeaveKeyAsItIs { why: meaning(storage) }.text());
    outln!("{}", Advice::UndoRenewal { run: run.to_string() }.text());
}

/// The new user: the one that a killed run has begun to make, or the first whose name is not taken.
fn user(
    storage: &KeyStorage<'_>,
    administrator: &Connection,
    key_type: Option<&str>,
) -> Result<String> {
    let key = |user: &str| key_of(administrator, user, storage.limit);
    if let Some(user) = unfinished(&history::read_runs(storage.root)?, storage) {
        // An earlier release may have made its key of the older type.
        let fits =
            key(&user)?.is_none_or(|key| key_type != Some(AES256K) || type_of(&key.0).is_aes256k());
        if fits {
            return Ok(user);
        }
    }
    for name in names(&storage.section) {
        if key(&name)?.is_none() {
            return Ok(name);
        }
    }
    None.context("every user name that the tool would choose for this storage is already taken")
}

fn step_of(change: &JournaledChange) -> Option<KeyStep> {
    serde_json::from_value(change.recorded.clone()).ok()
}

/// The user that a run has begun to make for the storage, and was killed before the storage had it.
fn unfinished(runs: &[JournaledRun], storage: &KeyStorage<'_>) -> Option<String> {
    let changes = runs.iter().flat_map(|run| &run.changes);
    let steps = changes.filter_map(|change| Some((change, step_of(change)?)));
    // `keys repair` is about the user that the storage has.
    let is_renewal = |step: &KeyStep| match step {
        KeyStep::LeadQemu { user, .. } => *user != storage.own.user,
        KeyStep::MoveCopy { .. } => false,
        _ => true,
    };
    let mut own =
        steps.filter(|(_, step)| step.storage() == storage.section.id && is_renewal(step));
    let (change, step) = own.next_back()?;
    let user = match step {
        KeyStep::CreateUser { user, .. }
        | KeyStep::AddKey { user, .. }
        | KeyStep::LeadQemu { user, .. } => user,
        KeyStep::UseUser { user, .. } if change.result["result"] != "done" => user?,
        KeyStep::UseUser { .. } | KeyStep::MoveCopy { .. } => return None,
    };
    (user.starts_with(&own_name(&storage.section.id)) && user != storage.own.user).then_some(user)
}

/// The type of the new key: the newest that the cluster makes and every node can use. `None` where
/// the cluster knows one type only. Says on stderr which node prevents the newest.
fn choose_type(storage: &KeyStorage<'_>, users: &ClusterUsers) -> Result<Option<String>> {
    if users.key_type != AES256K {
        return Ok(None);
    }
    // Where the storage has such a key already, only what is known to be wrong with it counts.
    let may_be =
        read_key(&std::fs::read(&storage.keyring)?, &storage.own.user).key != KeyType::Aes256k;
    let section = &storage.section;
    let by_kernel = section.krbd
        || allows(&section.content, "rootdir")
        || storage.disks()?.iter().any(|disk| disk.access == Access::Krbd);
    let unfit = unfit(storage.root, section, (by_kernel, may_be))?;
    if unfit.is_empty() {
        return Ok(Some(AES256K.to_owned()));
    }
    errln!("rbd-preflight: the new key will be of type {AES}, not {AES256K}: {}", unfit.join("; "));
    Ok(Some(AES.to_owned()))
}

/// Why nodes that have the storage cannot use a key of the newer type, by [`Fitness::why_not`].
fn unfit(
    root: &Root,
    section: &RbdStorage,
    (by_kernel, may_be): (bool, bool),
) -> Result<Vec<String>> {
    let (this, members) = (node_name(root)?, Members::read(root)?.unwrap_or_default());
    let is_on = |node: &String| section.nodes.as_ref().is_none_or(|nodes| nodes.contains(node));
    let nodes: Vec<String> = nodes(root)?.into_iter().filter(is_on).collect();
    let ask = |node: &String| -> Result<Fitness> {
        if *node == this {
            return Fitness::read(root);
        }
        let member = members.nodes.get(node).filter(|member| member.online == 1);
        let address = member.and_then(|member| member.address()).context("it is offline")?;
        process::ask(&peer::command(
            root,
            node,
            address,
            &["rbd-preflight", "keys", "--here"],
            PEER,
        ))?
        .json()
    };
    let why = |node: &String| match ask(node) {
        Ok(fitness) => fitness.why_not(by_kernel, may_be),
        Err(error) => may_be.then(|| {
            let why = error_text(&error);
            format!("{node} could not be asked ({})", why.lines().next().unwrap_or_default())
        }),
    };
    let reasons = for_each(&nodes, AT_ONCE, why).into_iter();
    Ok(reasons.filter_map(|why| why.unwrap_or_else(|failure| Some(failure.to_string()))).collect())
}

/// Gives a storage back the user that it had before a run; `None` for a run of another kind.
pub fn undo(root: &Root, run: &JournaledRun, options: &cli::UndoOptions) -> Result<Option<Exit>> {
    let steps: Vec<(&JournaledChange, KeyStep)> =
        run.changes.iter().filter_map(|change| Some((change, step_of(change)?))).collect();
    let Some((change, last)) = steps.last() else { return Ok(None) };
    let id = last.storage();
    let storage = read_storage(root, id)?;
    let KeyStep::UseUser { user, .. } = last else {
        outln!("nothing to undo: that run did not change the user of {id}");
        return Ok(Some(Exit::Ready));
    };
    let now = &storage.own.user;
    let before: Option<String> = serde_json::from_value(change.before["username"].clone())?;
    let old = before.as_deref().unwrap_or(ADMIN);
    if now == old {
        outln!("nothing to undo: {id} connects as client.{now}");
        return Ok(Some(Exit::Ready));
    }
    if user.as_deref().unwrap_or(ADMIN) != now {
        return refuse(format!("changed since that run: {id} connects as client.{now}"));
    }
    not_during_migration(root)?;
    // Where the old user's key still is, nobody has to be asked for it.
    let missing = !storage.has_key(old);
    let administrator = if missing { storage.users()?.administrator } else { None };
    let mut steps: Vec<KeyStep> = missing.then(|| add_key(&storage, old)).into_iter().collect();
    if old != ADMIN && qemu_needs(&storage, old) {
        steps.extend(storage.lead_qemu(old)?);
    }
    steps.push(KeyStep::UseUser { storage: id.to_owned(), user: before.clone() });
    let work = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: administrator.as_ref(),
        source: format!("undo {}", quoted(&run.run.0)),
        undoes: Some(&run.run),
        meaning: meaning(&storage) + ".",
    };
    let manner = ChangeOptions { dry_run: options.dry_run, yes: options.yes, json: false };
    if let Some(run) = work.carry_out(&manner)? {
        say_who_is_left(&storage, &run);
    }
    Ok(Some(Exit::Ready))
}

/// Whether QEMU would find no key of the user, or another than the storage's own keyring has.
fn qemu_needs(storage: &KeyStorage<'_>, user: &str) -> bool {
    let by_user = storage.by(user);
    lacking(&by_user).is_some() || second_key(&by_user).is_some_and(|second| !second.same)
}
