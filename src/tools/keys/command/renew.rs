//! `keys renew`: gives a storage its own Ceph user, with a new key that is stored only in the
//! storage's keyring.

use crate::base::command::Command;
use crate::base::exit::Exit;
use crate::base::quote::quoted;
use crate::base::reading::error_text;
use crate::change::quorum::refuse;
use crate::change::steps::key_step::{KeyStep, creation};
use crate::commands::cli;
use crate::commands::history;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::keyring::{AES, AES256K, KeyType, read_key, type_of};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::pve::storage::RbdStorage;
use crate::facts::run_id::RunId;
use crate::journal::runs::{JournaledChange, JournaledRun};
use crate::rbd::findings::Advice;
use crate::read::ceph::qemu_keyring::read_conf;
use crate::read::keyring::read_keyring;
use crate::read::pve::members::Members;
use crate::read::pve::node::{node_name, nodes};
use crate::read::pve::peer_ssh;
use crate::read::pve::storage::allows;
use crate::report::layout::listed;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::process;
use crate::sys::root::Root;
use crate::tools::keys::ceph_users::{ClusterUsers, caps_of, key_of};
use crate::tools::keys::change::plan_key;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::command::steps::PlannedKeySteps;
use crate::tools::keys::command::{not_during_migration, read_storage};
use crate::tools::keys::plan::{names, next_name, own_name};
use crate::tools::keys::pools::{NewImagePools, rights};
use crate::tools::keys::read::KeyTypeSupport;
use crate::tools::keys::user_options::{differing_in_conf, differing_in_monitors};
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
    let new_images = NewImagePools::read(&storage.own, &storage.section, storage.limit)?;
    if let Some(pool) = &new_images.uninitialized {
        let init = Command::new("rbd").args(connection.options()).args(["pool", "init", pool]);
        return refuse(format!(
            "the pool {pool} has never had an image, and a user that is limited to a namespace \
                cannot create the first one. {}",
            Advice::InitializePool { command: init.display() }.text()
        ));
    }
    let caps = rights(connection, &storage.section, new_images.pools, storage.limit)?;
    let key_type = choose_type(&storage, &users)?;
    let (user, mut steps) = match &users.administrator {
        Some(administrator) => {
            let user = user(&storage, administrator, &caps, key_type.as_deref())?;
            let create =
                KeyStep::CreateUser { storage: id.clone(), user: user.clone(), caps, key_type };
            let steps = vec![create, plan_key(&storage, &user, &storage.keyring, None)?];
            (user, steps)
        }
        None => {
            let user = next_name(&storage.section, &storage.own.user);
            if !storage.has_key(&user) {
                // What keeps QEMU from the key is said before anybody creates a user.
                storage.lead_qemu(&user)?;
                let create = creation(&user, &caps, key_type.as_deref());
                return refuse(how_to_create(&storage, &user, create));
            }
            (user, Vec::new())
        }
    };
    refuse_other_options(&storage, users.administrator.as_ref(), &user)?;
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
        print_follow_up(&storage, &run, users.administrator.is_some());
    }
    Ok(Exit::Ready)
}

/// Says how to create the user in a cluster that this node does not administer.
fn how_to_create(storage: &KeyStorage<'_>, user: &str, create: Command) -> String {
    let id = &storage.section.id;
    let file = quoted(format!("{user}.keyring"));
    let create = format!("{} >{file}", ClusterRoute::of(Some(&storage.own), true).display(create));
    // The keyring's last line may lack its end.
    let add = format!("(echo; cat {file}) >>{}", quoted(&storage.keyring));
    let renew = format!("rbd-preflight keys renew {}", quoted(id));
    let how = Advice::MakeUserElsewhere { create, add, renew }.text();
    format!("no user on this node may create users in the cluster of {id}. {how}")
}

/// Refuses if Ceph would give the new user other options than the present one.
fn refuse_other_options(
    storage: &KeyStorage<'_>,
    administrator: Option<&Connection>,
    new: &str,
) -> Result<()> {
    let old = &storage.own.user;
    let (conf, text) = read_conf(&storage.own);
    let text = text.with_context(|| format!("cannot read {conf}"))?;
    let mut names = differing_in_conf(&text, [old, new]);
    let mut advice =
        Advice::CopyUserOptions { old: old.into(), new: new.into(), conf: conf.into() };
    if names.is_empty() {
        let connection = administrator.unwrap_or(&storage.own);
        let route = ClusterRoute::for_keys(administrator, Some(connection));
        let set =
            Command::words("ceph config set").args([&format!("client.{new}"), "OPTION", "VALUE"]);
        names = differing_in_monitors(connection, [old, new], storage.limit)?;
        advice = Advice::CopyMonitorOptions {
            dump: route.display(Command::words("ceph config dump")),
            set: route.display(set),
        };
    }
    if names.is_empty() {
        return Ok(());
    }
    refuse(format!(
        "these Ceph options differ between client.{old} and the new user client.{new}: {}. {}",
        listed(names),
        advice.text()
    ))
}

/// Describes how a change of the storage's user affects running guests.
pub fn meaning(storage: &KeyStorage<'_>) -> String {
    let user = &storage.own.user;
    format!("Running guests keep client.{user} until their next start or live migration")
}

/// Prints the follow-up advice after the storage's user has changed. `keys` can only list the
/// clients of a cluster that this node administers.
pub fn print_follow_up(storage: &KeyStorage<'_>, run: &RunId, is_administered: bool) {
    outln!("{}", Advice::LeaveKeyAsItIs { why: meaning(storage) }.text());
    let run = run.to_string();
    let advice =
        if is_administered { Advice::UndoRenewal { run } } else { Advice::UndoThis { run } };
    outln!("{}", advice.text());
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

pub fn step_of(change: &JournaledChange) -> Option<KeyStep> {
    serde_json::from_value(change.recorded.clone()).ok()
}

/// Returns the user from a renewal that was interrupted before it switched the storage over.
fn unfinished(runs: &[JournaledRun], storage: &KeyStorage<'_>) -> Option<String> {
    let changes = runs.iter().flat_map(|run| &run.changes);
    let steps = changes.filter_map(|change| Some((change, step_of(change)?)));
    // Steps of `keys repair` concern the storage's current user, and do not count.
    let is_renewal = |step: &KeyStep| match step {
        KeyStep::LeadQemu { user, .. } => *user != storage.own.user,
        KeyStep::MoveCopy { .. } | KeyStep::AddKey { from: Some(_), .. } => false,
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
