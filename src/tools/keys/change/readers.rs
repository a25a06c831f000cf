//! Finds what else reads a keyring, before a key in it is written or the file is moved.

use crate::change::ceph_conf::CONF;
use crate::facts::ceph::conf::{effective_setting, settings};
use crate::facts::ceph::keyring::has_same_key;
use crate::facts::pve::connection::Connection;
use crate::rbd::findings::Advice;
use crate::read::ceph::qemu_keyring::{self, KeySetting};
use crate::read::pve::connection::connection;
use crate::read::pve::storage;
use crate::sys::limited_read::{read_config, read_config_text};
use crate::tools::keys::change::storage::KeyStorage;
use anyhow::{Context, Result};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// Something that finds its keyring through a ceph.conf.
struct KeyringReader {
    /// The storage whose QEMUs these are; `None` for Ceph's own programs.
    storage: Option<String>,
    connection: Connection,
}

/// Whether a reader looks for its key in a file, or would if the file existed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadsFile {
    Yes,
    No,
    Unknown,
}

impl KeyringReader {
    fn reads(&self, file: &str) -> ReadsFile {
        let paths = match qemu_keyring::source(&self.connection) {
            Some(KeySetting::Files(paths)) => paths,
            Some(KeySetting::Unknown) => return ReadsFile::Unknown,
            Some(KeySetting::Conf) | None => return ReadsFile::No,
        };
        // Ceph reads only the first file that exists.
        match paths.iter().find(|path| *path == file || Path::new(path).exists()) {
            Some(first) if is_same_file(first, file) => ReadsFile::Yes,
            _ => ReadsFile::No,
        }
    }

    fn has_conf_of(&self, storage: &KeyStorage<'_>) -> bool {
        let confs = self.connection.conf.as_ref().zip(storage.own.conf.as_ref());
        confs.is_some_and(|(one, other)| is_same_file(one, other))
    }

    /// Whether it is known to connect to the storage's cluster.
    fn is_in_cluster_of(&self, storage: &KeyStorage<'_>) -> bool {
        if self.has_conf_of(storage) {
            return true;
        }
        // A storage's `monhost` overrides its ceph.conf, so the fsid there proves nothing.
        if self.storage.is_some() {
            return share_key(&self.connection, &storage.own);
        }
        let Some(own) = fsid(&storage.own) else { return false };
        fsid(&self.connection) == Some(own)
    }

    /// Whether it may lose its key if the user's key for this storage is written to the file.
    fn is_affected_by(&self, storage: &KeyStorage<'_>, user: &str, file: &str) -> bool {
        let reads = self.reads(file);
        if reads == ReadsFile::No {
            return false;
        }
        if self.connection.user != user {
            // A new file would hide the one that follows it in the reader's list.
            let has_keyring = qemu_keyring::file(&self.connection).is_some();
            return reads == ReadsFile::Yes && has_keyring && !Path::new(file).exists();
        }
        // A ceph.conf that names the storage's own keyring is meant for the storage's cluster. So
        // only the VMs of a storage count for that file, and only if they are known to read it.
        if file == storage.keyring && (self.storage.is_none() || reads == ReadsFile::Unknown) {
            return false;
        }
        !self.is_in_cluster_of(storage)
    }
}

/// Whether both keyrings are known to have the same key for the first connection's user.
fn share_key(one: &Connection, other: &Connection) -> bool {
    let (Some(first), Some(second)) = (&one.keyring, &other.keyring) else { return false };
    let (Ok(first), Ok(second)) = (read_config(first), read_config(second)) else { return false };
    has_same_key(&first, &second, &one.user) == Some(true)
}

fn fsid(connection: &Connection) -> Option<String> {
    let all = settings(&read_config_text(connection.conf.as_ref()?).ok()?, "fsid");
    Some(effective_setting(&all, &connection.user)?.value.clone())
}

fn is_same_file(one: &str, other: &str) -> bool {
    let real = |path: &str| fs::canonicalize(path).unwrap_or_else(|_| path.into());
    real(one) == real(other)
}

/// Returns the QEMUs of all RBD storages, and Ceph's programs as `user` with each ceph.conf here.
fn readers(storage: &KeyStorage<'_>, user: &str) -> Result<Vec<KeyringReader>> {
    let root = storage.root;
    let mut all = Vec::new();
    for section in storage::load(root)?.rbd {
        let connection = connection(root, &section)?;
        all.push(KeyringReader { storage: Some(section.id), connection });
    }
    let mut confs = vec![root.path(CONF)];
    match fs::read_dir(root.path("/etc/ceph")) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        entries => {
            for entry in entries.context("cannot list /etc/ceph")? {
                confs.push(entry?.path());
            }
        }
    }
    confs.retain(|path| path.extension().is_some_and(|it| it == "conf") && path.exists());
    all.extend(confs.iter().map(|conf| KeyringReader {
        storage: None,
        connection: Connection { conf: Some(conf.display().to_string()), ..storage.by(user) },
    }));
    Ok(all)
}

/// Whether anything may read the user's key in the file. With `is_conf_redirected`, the readers
/// that use the storage's ceph.conf do not count, because it is about to name another keyring.
pub fn may_be_read(
    storage: &KeyStorage<'_>,
    user: &str,
    file: &str,
    is_conf_redirected: bool,
) -> bool {
    let Ok(all) = readers(storage, user) else { return true };
    for reader in all {
        if is_conf_redirected && reader.has_conf_of(storage) {
            continue;
        }
        if reader.connection.user == user && reader.reads(file) != ReadsFile::No {
            return true;
        }
    }
    false
}

/// Returns why the user's key must not be written into a file, if something else looks for another
/// key there.
pub fn why_shared(storage: &KeyStorage<'_>, user: &str, file: &str) -> Result<Option<String>> {
    let mut all = readers(storage, user)?.into_iter();
    let Some(reader) = all.find(|reader| reader.is_affected_by(storage, user, file)) else {
        return Ok(None);
    };
    let Connection { conf, user, keyring, .. } = reader.connection;
    let (who, conf, keyring) = match reader.storage {
        Some(id) => {
            let conf = conf.unwrap_or_else(|| format!("/etc/pve/priv/ceph/{id}.conf"));
            (format!("the VMs on {id}"), conf, keyring.unwrap_or_default())
        }
        None => ("Ceph's programs".into(), conf.unwrap_or_default(), "ANOTHER_FILE".into()),
    };
    let advice = Advice::SeparateKeyring { keyring, user, conf }.text();
    Ok(Some(format!("{who} may look in {file} for the key of another cluster or user. {advice}")))
}
