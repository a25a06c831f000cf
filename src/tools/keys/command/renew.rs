//! `keys renew` and its undo: gives a storage its own Ceph user, with a new key that is stored only
//! in the storage's keyring.

use crate::base::exit::Exit;
use crate::base::quote::quoted;
use crate::base::reading::error_text;
use crate::change::quorum::refuse;
use crate::change::steps::key_step::KeyStep;
use crate::commands::cli::{self, ChangeOptions};
use crate::commands::history;
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::keyring::{ADMIN, AES, AES256K, KeyType, read_key, type_of};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::run_id::RunId;
use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::rbd::findings::Advice;
use crate::read::ceph::qemu_keyring::{lacking, second_key};
use crate::read::keyring::read_keyring;
use crate::read::pve::members::Members;
use crate::read::pve::node::{node_name, nodes};
use crate::read::pve::peer_ssh;
use crate::read::pve::storage::allows;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::process;
use crate::sys::root::Root;
use crate::tools::keys::ceph_users::{ClusterUsers, caps_of, key_of};
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::command::steps::PlannedKeySteps;
use crate::tools::keys::command::{not_during_migration, read_storage};
use crate::tools::keys::plan::{names, next_name, own_name};
use crate::tools::keys::pools::rights;
use crate::tools::keys::read::KeyTypeSupport;
use anyhow::{Context, Result};
use std::time::Duration;

/// The timeout for asking another node which key types it supports.
const PEER: Duration = Duration::from_secs(20);

pub fn renew_key(root: &Root, options: &cli::Renew) -> Result<Exit> {
    let storage = read_storage(root, &options.storage)?;
    not_during_migration(root)?;
    let id = &storage.section.id;
    let users = storage.users()?;
    let connection = users.administrator.as_ref().unwrap_or(&storage.own);
    let caps = rights(connection, &storage.section, storage.limit)?;
    let key_type = choose_type(&storage, &users)?;
    let create = |user: &str| KeyStep::CreateUser {
        storage: id.clone(),
        user: user.to_owned(),
        caps: caps.clone(),
        key_type: key_type.clone(),
    };
    let (user, mut steps) = match &users.administrator {
        Some(administrator) => {
            let user = user(&storage, administrator, &caps, key_type.as_deref())?;
            let steps = vec![create(&user), add_key(&storage, &user)];
            (user, steps)
        }
        None => {
            let user = next_name(&storage.section, &storage.own.user);
            if !storage.has_key(&user) {
                // What keeps QEMU from the key is said before anybody creates a user.
                storage.lead_qemu(&user)?;
                return refuse(how_to_create(&storage, &user, &create(&user)));
            }
            (user, Vec::new())
        }
    };
    steps.extend(storage.lead_qemu(&user)?);
    steps.push(KeyStep::UseUser { storage: id.clone(), user: Some(user) });
    let plan = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: users.administrator.as_ref(),
        source: format!("keys renew {}", quoted(id)),
        undoes: None,
        meaning: meaning(&storage) + ".",
    };
    if let Some(run) = plan.carry_out(&options.manner)? {
        print_follow_up(&storage, &run);
    }
    Ok(Exit::Ready)
}

/// Says how to create the user in a cluster that this node does not administer.
fn how_to_create(storage: &KeyStorage<'_>, user: &str, step: &KeyStep) -> String {
    let id = &storage.section.id;
    let file = quoted(format!("{user}.keyring"));
    let create = step.command().replace("/dev/null", &file);
    // The keyring's last line may lack its end.
    let add = format!("(echo; cat {file}) >>{}", quoted(&storage.keyring));
    let renew = format!("rbd-preflight keys renew {}", quoted(id));
    let how = Advice::MakeUserElsewhere { create, add, renew }.text();
    format!("no user on this node may create users in the cluster of {id}. {how}")
}

/// Returns the step that adds a user's key to the storage's own keyring.
pub fn add_key(storage: &KeyStorage<'_>, user: &str) -> KeyStep {
    KeyStep::AddKey {
        storage: storage.section.id.clone(),
        user: user.to_owned(),
        file: storage.keyring.clone(),
    }
}

/// Describes how a change of the storage's user affects running guests.
fn meaning(storage: &KeyStorage<'_>) -> String {
    let user = &storage.own.user;
    format!("Running guests keep client.{user} until their next start or live migration")
}

/// Prints the follow-up advice after the storage's user has changed.
fn print_follow_up(storage: &KeyStorage<'_>, run: &RunId) {
    outln!("{}", Advice::LeaveKeyAsItIs { why: meaning(storage) }.text());
    outln!("{}", Advice::UndoRenewal { run: run.to_string() }.text());
}

/// Picks the new user: the one that an interrupted run began to create, or the first free name.
fn user(
    storage: &KeyStorage<'_>,
    administrator: &Connection,
    caps: &Caps,
    key_type: Option<&str>,
) -> Result<String> {
    let key = |user: &str| key_of(administrator, user, storage.limit);
    if let Some(user) = unfinished(&history::read_runs(storage.root)?, storage) {
        // The storage may need other pools or another type of key by now.
        let Some(key) = key(&user)? else { return Ok(user) };
        let is_of_type = |wanted| (wanted == AES256K) == type_of(&key.0).is_aes256k();
        if key_type.is_none_or(is_of_type) && caps_of(administrator, &user, storage.limit)? == *caps
        {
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

/// Returns the user from a renewal that was interrupted before it switched the storage over.
fn unfinished(runs: &[JournaledRun], storage: &KeyStorage<'_>) -> Option<String> {
    let changes = runs.iter().flat_map(|run| &run.changes);
    let steps = changes.filter_map(|change| Some((change, step_of(change)?)));
    // Steps of `keys repair` concern the storage's current user, and do not count.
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

/// Picks the newest key type that the cluster and every node support, or `None` if the cluster has
/// only one type. Prints on stderr which nodes rule out the newest type.
fn choose_type(storage: &KeyStorage<'_>, users: &ClusterUsers) -> Result<Option<String>> {
    if users.key_type != AES256K {
        return Ok(None);
    }
    // If the storage already has such a key, only nodes known not to support it count.
    let count_unknown =
        read_key(&read_keyring(&storage.keyring)?, &storage.own.user).key != KeyType::Aes256k;
    let section = &storage.section;
    let by_kernel = section.krbd
        || allows(&section.content, "rootdir")
        || storage.disks()?.iter().any(|disk| disk.access == RbdDriver::Krbd);
    let unfit = unfit(storage.root, section, by_kernel, count_unknown)?;
    if unfit.is_empty() {
        return Ok(Some(AES256K.to_owned()));
    }
    errln!("rbd-preflight: the new key will be of type {AES}, not {AES256K}: {}", unfit.join("; "));
    Ok(Some(AES.to_owned()))
}

/// Returns why the storage's nodes cannot use the newer key type ([`KeyTypeSupport::why_not`]).
fn unfit(
    root: &Root,
    section: &RbdStorage,
    by_kernel: bool,
    count_unknown: bool,
) -> Result<Vec<String>> {
    let this_node = node_name(root)?;
    let members = Members::read(root)?.unwrap_or_default();
    let is_on = |node: &String| section.nodes.as_ref().is_none_or(|nodes| nodes.contains(node));
    let nodes: Vec<String> = nodes(root)?.into_iter().filter(is_on).collect();
    let ask = |node: &String| -> Result<KeyTypeSupport> {
        if *node == this_node {
            return KeyTypeSupport::read(root);
        }
        let member = members.nodes.get(node).filter(|member| member.online == 1);
        let address = member.and_then(|member| member.address()).context("it is offline")?;
        process::ask(&peer_ssh::command(
            root,
            node,
            address,
            &["rbd-preflight", "keys", "--here"],
            PEER,
        ))?
        .json()
    };
    let why = |node: &String| match ask(node) {
        Ok(fitness) => fitness.why_not(by_kernel, count_unknown),
        Err(error) => count_unknown.then(|| {
            let why = error_text(&error);
            format!("{node} could not be asked ({})", why.lines().next().unwrap_or_default())
        }),
    };
    let reasons = for_each(&nodes, AT_ONCE, why).into_iter();
    Ok(reasons.filter_map(|why| why.unwrap_or_else(|failure| Some(failure.to_string()))).collect())
}

/// Restores the user that a storage had before a run. Returns `None` if the run changed no keys.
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
    let current = &storage.own.user;
    let before: Option<String> = serde_json::from_value(change.before["username"].clone())?;
    let old = before.as_deref().unwrap_or(ADMIN);
    if current == old {
        outln!("nothing to undo: {id} connects as client.{current}");
        return Ok(Some(Exit::Ready));
    }
    if user.as_deref().unwrap_or(ADMIN) != current {
        return refuse(format!("changed since that run: {id} connects as client.{current}"));
    }
    not_during_migration(root)?;
    // Admin access is only needed if the old user's key is no longer in the keyring.
    let missing = !storage.has_key(old);
    let administrator = if missing { storage.users()?.administrator } else { None };
    let mut steps: Vec<KeyStep> = missing.then(|| add_key(&storage, old)).into_iter().collect();
    if old != ADMIN && qemu_needs(&storage, old) {
        steps.extend(storage.lead_qemu(old)?);
    }
    steps.push(KeyStep::UseUser { storage: id.to_owned(), user: before.clone() });
    let plan = PlannedKeySteps {
        storage: &storage,
        steps,
        administrator: administrator.as_ref(),
        source: format!("undo {}", quoted(&run.run.0)),
        undoes: Some(&run.run),
        meaning: meaning(&storage) + ".",
    };
    let manner = ChangeOptions { dry_run: options.dry_run, yes: options.yes, json: false };
    if let Some(run) = plan.carry_out(&manner)? {
        print_follow_up(&storage, &run);
    }
    Ok(Some(Exit::Ready))
}

/// Whether QEMU would find no key for the user, or one that differs from the storage's keyring.
fn qemu_needs(storage: &KeyStorage<'_>, user: &str) -> bool {
    let by_user = storage.by(user);
    lacking(&by_user).is_some() || second_key(&by_user).is_some_and(|second| !second.same)
}
