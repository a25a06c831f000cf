//! Changes the user, the keyring or the ceph.conf that a storage connects with, a step at a time.

mod create_user;
mod readers;
pub mod storage;

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::change::ceph_conf;
use crate::change::permitted::{back_up_keyring, run_command, write_config};
use crate::change::quorum::{has_quorum_for_step, refuse, refuse_step};
use crate::change::steps::key_step::KeyStep;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::conf::{settings, with_setting};
use crate::facts::ceph::keyring::{ADMIN, has_same_key, holders};
use crate::facts::pve::connection::Connection;
use crate::facts::run_id::RunId;
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::run_lock::RunLock;
use crate::journal::{Intent, Journal};
use crate::read::ceph::qemu_keyring::{self, is_accepted};
use crate::sys::limited_read::{read_config, read_config_text};
use crate::sys::pmxcfs::{OutageCheck, read_when_mounted};
use crate::tools::keys::ceph_users::{Secret, key_of};
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::plan::with_key;
use anyhow::{Context, Result, bail, ensure};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

impl ChangeGuard<KeyStep> for RunLock {
    fn covers(&self, _: &KeyStep) -> bool {
        self.is_of_keys()
    }
}

/// Makes one step, with a record in the journal before and after. `administrator` is the connection
/// by which users are made and keys are read.
pub fn change_keys(
    storage: &KeyStorage<'_>,
    administrator: Option<&Connection>,
    step: &KeyStep,
    run: &RunId,
    intent: Intent,
) -> Result<()> {
    let lock = RunLock::of_keys(storage.root)?;
    let is_undo = intent.undoes.is_some();
    let request = Request {
        journal: &Journal::open(storage.root),
        run,
        lock: &lock,
        change: step.clone(),
        intent,
        is_owed: false,
    };
    request.make(
        |step| read_when_mounted(storage.root, PMXCFS_WAIT, || judge(storage, step, is_undo)),
        |permit| {
            let check = OutageCheck::begin(storage.root);
            let result = make_step(&permit, storage, administrator);
            if result.is_err() {
                // Its own error would blame Ceph or a file that only seemed to be missing.
                check.end().context("the step was interrupted")?;
            }
            result
        },
    )
}

/// Whether a step can still be made.
fn judge(storage: &KeyStorage<'_>, step: &KeyStep, is_undo: bool) -> Result<()> {
    has_quorum_for_step(storage.root)?;
    match step {
        KeyStep::MoveCopy { user, file, .. } => {
            let can_go = may_put_away(storage, user, file, false);
            ensure!(can_go, "{file} may still be needed, so it stays where it is");
        }
        KeyStep::UseUser { user, .. } => {
            let user = user.as_deref().unwrap_or(ADMIN);
            storage.try_out(user, is_undo).context("the storage keeps its present user")?;
        }
        KeyStep::AddKey { user, file, .. } => {
            if let Some(why) = readers::why_shared(storage, user, file)? {
                return refuse_step(why);
            }
        }
        KeyStep::CreateUser { .. } | KeyStep::LeadQemu { .. } => {}
    }
    Ok(())
}

fn make_step(
    permit: &Permit<KeyStep>,
    storage: &KeyStorage<'_>,
    administrator: Option<&Connection>,
) -> Result<()> {
    match permit.change() {
        KeyStep::CreateUser { key_type, .. } => {
            let administrator = administrator.context(NO_ADMINISTRATOR)?;
            let route = ClusterRoute::for_keys(Some(administrator), None);
            let ceph = |words| route.display(Command::words(words));
            create_user::create_user(permit, administrator, storage.limit).with_context(|| {
                match key_type {
                    Some(_) => format!(
                        "the monitors may not allow keys of this type; `{}` and `{}` let them",
                        ceph("ceph mon set auth_allowed_ciphers aes,aes256k"),
                        ceph("ceph config set mon mon_auth_allow_insecure_key true")
                    ),
                    None => "the monitors did not create the user".to_owned(),
                }
            })
        }
        KeyStep::AddKey { user, file, kept, from, .. } => {
            let key = new_key(storage, administrator, user, from.as_deref())?;
            let old = keyring_text(file)?;
            match kept {
                Some(kept) => back_up_keyring(permit, &old)
                    .with_context(|| format!("cannot copy {file} to {kept}"))?,
                None => ensure!(
                    key_in_text(&old, user).is_none_or(|old| old.0 == key.0),
                    "{file} has another key of client.{user}, so it stays as it is"
                ),
            }
            write_config(permit, &old, &with_key(&old, user, &key.0))
                .with_context(|| format!("cannot write {file}"))
        }
        KeyStep::LeadQemu { user, conf, keyring, .. } => {
            lead_qemu(permit, storage, user, Path::new(conf), keyring)
        }
        KeyStep::MoveCopy { .. } => run_command(storage.root, permit),
        KeyStep::UseUser { user, .. } => {
            run_command(storage.root, permit)?;
            let user = user.as_deref().unwrap_or(ADMIN);
            let now = storage.user_now()?;
            let other = "`pvesm` succeeded, but the storage still connects as";
            ensure!(now == user, "{other} client.{now}");
            Ok(())
        }
    }
}

/// Returns the step that puts the user's key into a keyring, from the keyring `from` or else
/// from the monitors. If that may replace a key, the step keeps a copy in /root.
pub fn plan_key(
    storage: &KeyStorage<'_>,
    user: &str,
    file: &str,
    from: Option<String>,
) -> Result<KeyStep> {
    // `judge` checks this again, right before the step.
    if let Some(why) = readers::why_shared(storage, user, file)? {
        return refuse(why);
    }
    // An interrupted renewal has already added the same key.
    let is_repeated = || {
        from.is_none()
            && file == storage.keyring
            && is_accepted(&storage.by(user), file, storage.limit) == Reading::Known(true)
    };
    let name = file.rsplit('/').next().unwrap_or_default();
    let mut places = (1..).map(|number| storage.root.path(format!("/root/{name}.old-{number}")));
    let replaced = key_in(file, user)?.filter(|_| !is_repeated());
    let kept = replaced.and_then(|_| places.find(|path| path.symlink_metadata().is_err()));
    Ok(KeyStep::AddKey {
        storage: storage.section.id.clone(),
        user: user.to_owned(),
        file: file.to_owned(),
        kept: kept.map(|path| path.display().to_string()),
        from,
    })
}

const NO_ADMINISTRATOR: &str = "no user on this node may read keys from the monitors";

/// Returns the key that a step writes: the one in the keyring `from`, or else the monitors'.
pub fn new_key(
    storage: &KeyStorage<'_>,
    administrator: Option<&Connection>,
    user: &str,
    from: Option<&str>,
) -> Result<Secret> {
    if let Some(from) = from {
        return key_in(from, user)?.with_context(|| format!("{from} has no key of client.{user}"));
    }
    let key = key_of(administrator.context(NO_ADMINISTRATOR)?, user, storage.limit)?;
    key.with_context(|| format!("client.{user} no longer exists"))
}

/// Returns the user's key in a keyring; `None` if there is no such key or file.
pub fn key_in(file: &str, user: &str) -> Result<Option<Secret>> {
    Ok(key_in_text(&keyring_text(file)?, user))
}

fn key_in_text(keyring: &str, user: &str) -> Option<Secret> {
    let section = format!("client.{user}");
    let key = settings(keyring, "key").into_iter().rfind(|key| key.section == section)?;
    Some(Secret(key.value))
}

/// A keyring that cannot be read is not empty. `write_config` would not replace it either.
fn keyring_text(file: &str) -> Result<String> {
    match read_config_text(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {file}")),
    }
}

/// Sets `keyring` in the user's section of a ceph.conf. Every client of the cluster reads the file,
/// so the new text is tried first.
fn lead_qemu(
    permit: &Permit<KeyStep>,
    storage: &KeyStorage<'_>,
    user: &str,
    conf: &Path,
    keyring: &str,
) -> Result<()> {
    // Taken last, because a cluster lock outlives a killed run by two minutes.
    let _lock = ceph_conf::lock(storage.root)?;
    has_quorum_for_step(storage.root)?;
    let old = read_config_text(conf).with_context(|| format!("cannot read {}", conf.display()))?;
    let new = with_setting(&old, &format!("client.{user}"), "keyring", keyring);
    let mut trial =
        tempfile::NamedTempFile::new().context("cannot make a file to try the new text with")?;
    trial.write_all(new.as_bytes())?;
    let with_trial = Connection {
        conf: Some(trial.path().to_string_lossy().into_owned()),
        ..storage.own.clone()
    };
    match is_accepted(&with_trial, &storage.keyring, storage.limit) {
        Reading::Known(true) => {}
        Reading::Known(false) => bail!("Ceph refuses the storage's own key"),
        Reading::Unknown(failure) => {
            return Err(failure)
                .with_context(|| format!("{} would not work with the new line", conf.display()));
        }
    }
    if new != old {
        write_config(permit, &old, &new)
            .with_context(|| format!("cannot write {}", conf.display()))?;
    }
    let is_found = qemu_keyring::file(&storage.by(user)).as_ref() == Some(&storage.keyring);
    ensure!(is_found, "QEMU would still not read {}", storage.keyring);
    Ok(())
}

/// Whether a copy of the user's key can be moved away: nothing reads it, at least once an earlier
/// step has pointed the storage's ceph.conf at the storage's own keyring (`is_conf_redirected`).
pub fn may_put_away(
    storage: &KeyStorage<'_>,
    user: &str,
    copy: &str,
    is_conf_redirected: bool,
) -> bool {
    // Proxmox VE reads client.admin's keyring whatever a ceph.conf says.
    user != ADMIN
        && !readers::may_be_read(storage, user, copy, is_conf_redirected)
        && is_spare(storage, user, copy)
}

/// Whether a copy of the user's key that QEMU does not read is redundant: it holds no other user's
/// key, and its key is either the storage's own or rejected by Ceph.
fn is_spare(storage: &KeyStorage<'_>, user: &str, copy: &str) -> bool {
    let (Ok(text), Ok(own)) = (read_config(copy), read_config(&storage.keyring)) else {
        return false;
    };
    holders(&text) == [user]
        && match has_same_key(&own, &text, user) {
            Some(true) => true,
            // A key that an external cluster rejects may be that of the node's own.
            Some(false) if storage.is_external() => false,
            Some(false) => {
                is_accepted(&storage.by(user), copy, storage.limit) == Reading::Known(false)
            }
            None => false,
        }
}

#[cfg(test)]
mod tests;
