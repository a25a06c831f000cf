//! How Proxmox VE reaches a storage's cluster: ceph.conf, monitors, user and keyring.

use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::storage::RbdStorage;
use serde::{Deserialize, Serialize};

/// The connection options of one rbd storage (`PVE::CephConfig::ceph_connect_option`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Connection {
    /// `/etc/pve/ceph.conf`, or the external storage's own conf if that file exists. The path
    /// includes the root prefix.
    pub conf: Option<String>,
    /// The monitors for `-m`, joined with commas; external clusters only.
    pub mon_host: Option<String>,
    /// The user without `client.`.
    pub user: String,
    /// The keyring's path, including the root prefix, if the file exists. Its content is never
    /// stored here.
    pub keyring: Option<String>,
    /// The value of `auth_client_required` in ceph.conf, if Proxmox VE goes by that and not by
    /// whether there is a keyring. Since 9.3 it does so for the node's own cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conf_authentication: Option<String>,
    /// It is the connection that a VM's QEMU makes, and not that of Proxmox VE's `rbd`. Without a
    /// `keyring`, ceph.conf then says where the key is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_qemu: bool,
    /// Commands on this node need the option `-c`. For the node's own cluster, `ceph` and `rbd` do
    /// not find it without `conf`. For an external one, the node has no default ceph.conf, without
    /// which `ceph` does not run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_conf_option: bool,
}

impl Connection {
    /// Returns a placeholder for options that could not be determined. It is never used to connect.
    pub fn unknown(storage: &RbdStorage) -> Self {
        let user = storage.username.clone().unwrap_or_else(|| "admin".to_owned());
        Self { user, ..Self::default() }
    }

    /// Returns the connection that QEMU makes for a disk of this storage, or `None` if Proxmox VE
    /// gives QEMU all that it gives `rbd` (`path` and `qemu_blockdev_options` in
    /// `PVE::Storage::RBDPlugin`).
    pub fn of_qemu(&self, by_blockdev: bool) -> Option<Self> {
        let has_keyring = self.keyring.is_some();
        if self.mon_host.is_some() && !(by_blockdev && has_keyring) {
            return None;
        }
        Some(Self {
            // Proxmox VE names the user only if the storage has a keyring.
            user: if has_keyring { self.user.clone() } else { ADMIN.to_owned() },
            keyring: if by_blockdev { None } else { self.keyring.clone() },
            is_of_qemu: true,
            ..self.clone()
        })
    }

    /// Returns the value of `auth_client_required`, or `None` if that is left to ceph.conf.
    /// Otherwise Proxmox VE takes a storage without a keyring to be on a cluster without cephx.
    pub fn authentication(&self) -> Option<&'static str> {
        if self.conf_authentication.is_some() || self.is_of_qemu && self.mon_host.is_none() {
            None
        } else if self.is_of_qemu || self.keyring.is_some() {
            Some("cephx")
        } else {
            Some("none")
        }
    }

    /// Whether the client offers a key: that of the `keyring`, or else one that ceph.conf leads to.
    pub fn offers_key(&self) -> bool {
        self.conf_authentication.as_deref().or(self.authentication()) != Some("none")
    }

    /// Returns the options with which `ceph`, `rbd` and `rados` make this connection.
    pub fn options(&self) -> Vec<String> {
        given(&[
            ("-c", self.conf.as_deref()),
            ("-m", self.mon_host.as_deref()),
            ("--auth_client_required", self.authentication()),
            ("-n", Some(&format!("client.{}", self.user))),
            ("--keyring", self.keyring.as_deref()),
        ])
    }
}

/// The arguments that PVE gives to `rbd` before the subcommand (`PVE::Storage::RBDPlugin`'s
/// `rbd_cmd`).
pub fn rbd_arguments(storage: &RbdStorage, connection: &Connection) -> Vec<String> {
    arguments(&storage.pool, storage.namespace.as_deref(), connection)
}

/// Returns the connection arguments for any pool and namespace. `rados` accepts them too.
pub fn arguments(pool: &str, namespace: Option<&str>, connection: &Connection) -> Vec<String> {
    [given(&[("-p", Some(pool)), ("--namespace", namespace)]), connection.options()].concat()
}

/// Returns the options that have a value, as arguments.
fn given(options: &[(&str, Option<&str>)]) -> Vec<String> {
    let given = options.iter().filter_map(|&(option, value)| Some([option, value?]));
    given.flatten().map(str::to_owned).collect()
}
