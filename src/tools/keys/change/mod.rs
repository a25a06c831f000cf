//! Changes the user, the keyring or the ceph.conf that a storage connects with, a step at a time.

mod create_user;
pub mod storage;

use crate::base::reading::Reading;
use crate::change::ceph_conf;
use crate::change::permitted::{run_command, write_config};
use crate::change::quorum::has_quorum;
use crate::change::steps::key_step::KeyStep;
use crate::facts::ceph::conf::with_setting;
use crate::facts::ceph::keyring::{ADMIN, has_same_key};
use crate::facts::pve::connection::Connection;
use crate::facts::run_id::RunId;
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::run_lock::RunLock;
use crate::journal::{Intent, Journal};
use crate::read::ceph::qemu_keyring::{self, is_accepted};
use crate::sys::limited_read::{read_config, read_config_text};
use crate::tools::keys::ceph_users::key_of;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::plan::with_key;
use crate::tools::keys::read::holders;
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
        |step| judge(storage, step, is_undo),
        |permit| make_step(&permit, storage, administrator),
    )
}

/// Whether a step can still be made.
fn judge(storage: &KeyStorage<'_>, step: &KeyStep, is_undo: bool) -> Result<()> {
    has_quorum(storage.root)?;
    match step {
        KeyStep::MoveCopy { user, file, .. } => {
            let can_go = may_put_away(storage, user, file, false);
            ensure!(can_go, "{file} may still be needed, so it stays where it is");
        }
        KeyStep::UseUser { user, .. } => {
            let user = user.as_deref().unwrap_or(ADMIN);
            storage.try_out(user, is_undo).context("the storage keeps its present user")?;
        }
        KeyStep::CreateUser { .. } | KeyStep::AddKey { .. } | KeyStep::LeadQemu { .. } => {}
    }
    Ok(())
}

fn make_step(
    permit: &Permit<KeyStep>,
    storage: &KeyStorage<'_>,
    administrator: Option<&Connection>,
) -> Result<()> {
    let administrator =
        || administrator.context("no user on this node may read keys from the monitors");
    match permit.change() {
        KeyStep::CreateUser { key_type, .. } => {
            create_user::create_user(permit, administrator()?, storage.limit).with_context(|| {
                match key_type {
                    Some(_) => {
                        "the monitors may not allow keys of this type; `ceph mon set \
                            auth_allowed_ciphers aes,aes256k` and `ceph config set mon \
                            mon_auth_allow_insecure_key true` let them"
                    }
                    None => "the monitors did not create the user",
                }
            })
        }
        KeyStep::AddKey { user, file, .. } => {
            let key = key_of(administrator()?, user, storage.limit)?;
            let key = key.with_context(|| format!("client.{user} no longer exists"))?;
            let old = match read_config_text(file) {
                Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
                read => read.with_context(|| format!("cannot read {file}"))?,
            };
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
    has_quorum(storage.root)?;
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

/// Whether a copy of the user's key can be moved away: QEMU does not read it, or an earlier step
/// points QEMU at the storage's own keyring.
pub fn may_put_away(storage: &KeyStorage<'_>, user: &str, copy: &str, is_led_away: bool) -> bool {
    let reads_another = || {
        let read = qemu_keyring::file(&storage.by(user));
        read.is_some_and(|read| read != copy)
    };
    (is_led_away || reads_another()) && is_spare(storage, user, copy)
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
            Some(false) => {
                is_accepted(&storage.by(user), copy, storage.limit) == Reading::Known(false)
            }
            None => false,
        }
}
