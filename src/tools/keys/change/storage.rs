//! A storage whose key or user is to be changed: how it is reached, and who can open its disks.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::Reading;
use crate::change::quorum::{has_quorum, refuse};
use crate::change::steps::key_step::KeyStep;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::keyring::{ADMIN, has_same_key, holders};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::Disk;
use crate::facts::pve::storage::RbdStorage;
use crate::rbd::findings::Advice;
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::read_cluster;
use crate::read::ceph::qemu_keyring::{KeySetting, file, is_accepted, lacking, second_key, source};
use crate::read::keyring::read_keyring;
use crate::read::pve::connection::connection;
use crate::read::pve::node::all_guests;
use crate::read::pve::{guest, storage};
use crate::sys::limited_read::read_config;
use crate::sys::root::Root;
use crate::tools::keys::ceph_users::{ClusterUsers, read_users};
use crate::tools::keys::pools::find_refusal;
use anyhow::{Context, Result, bail, ensure};
use std::time::Duration;

pub struct KeyStorage<'a> {
    pub root: &'a Root,
    pub section: RbdStorage,
    pub own: Connection,
    /// Its keyring's file.
    pub keyring: String,
    /// How long the cluster may take to answer.
    pub limit: Duration,
}

impl<'a> KeyStorage<'a> {
    /// `limit` is how long the cluster may take to answer.
    pub fn read(root: &'a Root, id: &str, limit: Duration) -> Result<Self> {
        // Each step checks this again.
        has_quorum(root)?;
        let Some(section) = storage::load(root)?.rbd(id).cloned() else {
            return Err(ExitCodeError::error(Exit::Usage, format!("{id} is not an rbd storage")));
        };
        let own = connection(root, &section)?;
        let Some(keyring) = own.keyring.clone() else {
            return refuse(format!("{id} has no keyring: Proxmox VE connects without a key"));
        };
        Ok(Self { root, section, own, keyring, limit })
    }

    pub fn users(&self) -> Result<ClusterUsers> {
        let users = read_users(self.root, std::slice::from_ref(&self.own), self.limit).pop();
        Ok(users.context("no monitor was asked; this is a bug in rbd-preflight")?.take()?)
    }

    /// Returns the storage's connection with another user.
    pub fn by(&self, user: &str) -> Connection {
        Connection { user: user.to_owned(), ..self.own.clone() }
    }

    pub fn is_external(&self) -> bool {
        self.section.monhost.is_some()
    }

    /// Whether this is client.admin of the node's own cluster, whose keyring Proxmox VE maintains.
    pub fn is_own_admin(&self, user: &str) -> bool {
        user == ADMIN && !self.is_external()
    }

    /// Returns the guest disks on this storage.
    ///
    /// # Errors
    /// A guest's config cannot be read: it may name such a disk.
    pub fn disks(&self) -> Result<Vec<Disk>> {
        let config = storage::load(self.root)?;
        let files = all_guests(self.root)?;
        let guests = files.iter().map(|file| guest::load(self.root, file, &config));
        let guests = guests.collect::<Result<Vec<_>, _>>()?;
        let disks = guests.into_iter().flat_map(|guest| guest.disks);
        Ok(disks.filter(|disk| disk.storage == self.section.id).collect())
    }

    /// Returns the step that makes QEMU read the user's key from the storage's own keyring, or
    /// `None` if it already does.
    pub fn lead_qemu(&self, user: &str) -> Result<Option<KeyStep>> {
        let by_user = self.by(user);
        if source(&by_user) == Some(KeySetting::Conf) {
            return refuse(format!(
                "the ceph.conf that QEMU reads has a `key` or `keyfile` for client.{user}, which \
                    is stronger than any keyring: {}",
                Advice::RemoveKeyLine.text()
            ));
        }
        if file(&by_user).as_ref() == Some(&self.keyring) {
            return Ok(None);
        }
        let Some(conf) = self.own.conf.clone() else {
            // Another user loses nothing if QEMU finds no key of this storage now either.
            if user != self.own.user && lacking(&self.own).is_some() {
                return Ok(None);
            }
            let keyring = self.keyring.to_string();
            let storage = self.section.id.clone();
            return refuse(format!(
                "{} has no ceph.conf of its own, and /etc/ceph/ceph.conf may be another cluster's \
                    or differ between nodes; {}",
                self.section.id,
                Advice::WriteStorageConf { keyring, storage }.text()
            ));
        };
        let step = KeyStep::LeadQemu {
            storage: self.section.id.clone(),
            user: user.to_owned(),
            conf,
            keyring: self.keyrings(user)?.join(","),
        };
        Ok(Some(step))
    }

    /// Returns this storage's keyring, then those of other storages with the same ceph.conf and
    /// user. The first one that exists is used, and Proxmox VE removes a keyring along with its
    /// storage.
    fn keyrings(&self, user: &str) -> Result<Vec<String>> {
        let mut all = vec![self.keyring.clone()];
        let config = storage::load(self.root)?;
        for other in config.rbd.iter().filter(|other| other.id != self.section.id) {
            let Connection { conf, user: others, keyring: Some(keyring), .. } =
                connection(self.root, other)?
            else {
                continue;
            };
            if others != user || conf.is_some() && conf != self.own.conf {
                continue;
            }
            let is_same_cluster = self.section.monhost.is_none() && other.monhost.is_none();
            let keys = (read_keyring(&self.keyring)?, read_keyring(&keyring)?);
            if !is_same_cluster && has_same_key(&keys.0, &keys.1, user) != Some(true) {
                return refuse(format!(
                    "the storage {} has a different client.{user}, whose key QEMU would no \
                        longer find: give one of the storages its own user, with \
                        `rbd-preflight keys renew {}`",
                    other.id, self.section.id
                ));
            }
            all.push(keyring);
        }
        Ok(all)
    }

    /// Whether the storage's keyring has a key for the user that Ceph does not reject.
    pub fn has_key(&self, user: &str) -> bool {
        let has = read_config(&self.keyring)
            .is_ok_and(|text| holders(&text).iter().any(|one| one == user));
        has && is_accepted(&self.by(user), &self.keyring, self.limit) != Reading::Known(false)
    }

    /// Checks that the user can open every disk that opens now, that it can read and write the data
    /// of the storage's images, and that QEMU finds it a valid key. A user that the storage had
    /// before (`is_earlier`) needs no rights for images that no guest has.
    pub fn try_out(&self, user: &str, is_earlier: bool) -> Result<()> {
        let new = self.by(user);
        let is_found = lacking(&self.own).is_some() || lacking(&new).is_none();
        ensure!(is_found, "QEMU does not find the key of client.{user}");
        if let Some(second) = second_key(&new).filter(|second| !second.same) {
            ensure!(
                is_accepted(&new, &second.path, self.limit) == Reading::Known(true),
                "QEMU finds another key of client.{user}, in {}, which Ceph does not accept",
                second.path
            );
        }
        let specs: Vec<Spec> = self.disks()?.iter().filter_map(Disk::spec).collect();
        let read = |connection| read_cluster(connection, &specs, self.limit);
        let (_, images) = read(&new).take()?;
        let old = read(&self.own).take().map(|(_, images)| images);
        for (number, (spec, new)) in specs.iter().zip(&images).enumerate() {
            let old = match &old {
                Ok(images) => images.get(number).cloned(),
                Err(failure) => Some(ImageReading::Unknown(failure.clone())),
            };
            ensure!(!loses_access(old.as_ref(), new), "client.{user} cannot open {spec}");
        }
        let only = is_earlier.then(|| specs.into_iter().map(|spec| spec.image).collect());
        if let Some(refused) = find_refusal(&new, &self.section, only, self.limit)? {
            bail!("client.{user} is not allowed to {refused}");
        }
        Ok(())
    }

    /// The user that storage.cfg gives it now.
    pub fn user_now(&self) -> Result<String> {
        let config = storage::load(self.root)?;
        let now = config.rbd(&self.section.id).and_then(|section| section.username.clone());
        Ok(now.unwrap_or_else(|| ADMIN.to_owned()))
    }
}

/// Whether switching users may lose access to an image. `old` and `new` are the results of reading
/// it as the current and the new user.
fn loses_access(old: Option<&ImageReading>, new: &ImageReading) -> bool {
    let is_unread = matches!(new, ImageReading::Unknown(_));
    match old {
        Some(ImageReading::Found(_)) => !matches!(new, ImageReading::Found(_)),
        // After a timeout, the present user may well be able to open it.
        Some(ImageReading::Unknown(failure)) => is_unread && !failure.is_refusal(),
        Some(_) => false,
        None => is_unread,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use crate::samples::sample_survey;
    use crate::testing::{put, quorate_node};
    use libc::{EACCES, EPERM, ETIMEDOUT};

    #[test]
    fn a_new_user_has_to_open_every_disk_that_the_present_one_may_open() {
        let found = sample_survey().disks[0].reading.clone().unwrap();
        let failed = |errno| ImageReading::Unknown(Failure::errno("open it", errno));
        for (old, new, expected) in [
            (found.clone(), found.clone(), false),
            (found.clone(), failed(EPERM), true),
            (found.clone(), ImageReading::ImageMissing, true),
            (failed(ETIMEDOUT), failed(EPERM), true),
            (failed(ETIMEDOUT), found.clone(), false),
            (failed(ETIMEDOUT), ImageReading::ImageMissing, false),
            // Nothing is lost where the present user is refused, or there is no image.
            (failed(EACCES), failed(EPERM), false),
            (ImageReading::ImageMissing, failed(EPERM), false),
        ] {
            assert_eq!(loses_access(Some(&old), &new), expected, "{old:?} {new:?}");
        }
    }

    #[test]
    fn a_guest_that_cannot_be_read_may_have_disks_on_the_storage() {
        let (_tree, root) = quorate_node();
        put(&root, "/etc/pve/storage.cfg", "rbd: ceph\n\tpool rbd\n\tmonhost 127.0.0.2\n");
        put(&root, "/etc/pve/priv/ceph/ceph.keyring", "[client.admin]\n");
        put(&root, "/etc/pve/nodes/pve1/qemu-server/100.conf", "scsi0: ceph:vm-100-disk-0\n");
        let storage = KeyStorage::read(&root, "ceph", Duration::ZERO).unwrap();
        assert_eq!(storage.disks().unwrap().len(), 1);
        std::fs::create_dir(root.path("/etc/pve/nodes/pve1/qemu-server/101.conf")).unwrap();
        assert!(storage.disks().is_err());
    }
}
