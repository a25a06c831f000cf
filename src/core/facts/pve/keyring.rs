//! A storage's keyring file: what it holds, and the commands that repair it.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::base::reading::{Failure, Reading};
use crate::facts::ceph::keyring::{KeyType, Keyring};
use crate::facts::ceph::mon_reachability::MonReachability;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::rbd::findings::ShellLine;
use serde::{Deserialize, Serialize};

/// What is known of a storage's keyring. Nothing of its content but the key's type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyringFacts {
    /// What a Ceph client finds in it.
    pub content: Reading<Keyring>,
    /// Proxmox VE's own check accepts it.
    pub accepted: Reading<bool>,
    /// That check is known to accept keys of type aes256k, as it does since libpve-storage-perl
    /// 9.1.9. Older surveys may lack the field, which then means neither yes nor no.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepts_aes256k: Option<bool>,
}

impl KeyringFacts {
    /// Whether the keyring was read, and has no key for the storage's user.
    pub fn lacks_user(&self) -> bool {
        self.content.known().is_some_and(|content| content.key == KeyType::NoKey)
    }

    /// Whether Proxmox VE rejects the key for its type, so that no form of the keyring would pass.
    pub fn is_key_type_rejected(&self) -> bool {
        self.accepts_aes256k == Some(false) && self.may_reject_key_type()
    }

    /// Whether Proxmox VE rejects the keyring, and the key's type is not ruled out as the cause.
    pub fn may_reject_key_type(&self) -> bool {
        self.accepted == Reading::Known(false)
            && self.accepts_aes256k != Some(true)
            && self.content.known().is_some_and(|content| content.key.is_aes256k())
    }
}

/// Proxmox VE's connection for a storage, which fails because of the storage's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UnusableKey {
    /// The options that Proxmox VE gives to `rbd`.
    pub connection: Connection,
    /// Why that connection fails.
    pub failure: Failure,
    /// Facts about the storage's keyring; `None` without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyring: Option<KeyringFacts>,
    /// What was found out about the monitors after the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reachability: Option<MonReachability>,
    /// Whether the VM's disks are attached with `-blockdev`; `None` if unknown.
    pub by_blockdev: Option<bool>,
}

/// Returns shell commands that rewrite a storage's keyring in a form that every version of Ceph and
/// Proxmox VE accepts: only the key, without the caps or `pending key` that `ceph auth get` may
/// print. The key is never displayed.
///
/// The commands run on a Proxmox VE node, except that for an external cluster (`monhost`) the first
/// runs on a node of that cluster. With `keep`, the existing keyring, which may still be valid, is
/// backed up first. `source` is the command that gives this advice.
///
/// There are none while Proxmox VE ignores the storage's `monhost`: they would replace the key by
/// that of the wrong cluster.
pub fn rewrite_command(
    source: &str,
    storage: &RbdStorage,
    user: &str,
    keep: bool,
) -> Vec<ShellLine> {
    if storage.is_monhost_ignored() {
        return Vec::new();
    }
    let entity = format!("client.{user}");
    let path = keyring_file(storage);
    let copy =
        keep.then(|| Command::new("cp").args(["--backup=numbered", &path, KEYRING_BACKUP_DIR]));
    let write = |file: &str| {
        let format = quoted("[%s]\n\tkey = %s\n");
        // If the cluster does not respond, the keyring stays unchanged.
        let print =
            format!(") && (umask 077; printf {format} {} \"$key\" >{file})", quoted(&entity));
        ShellLine::Within("key=$(", Command::words("ceph auth get-key").arg(&entity), print)
    };
    let after_copy =
        |step| ShellLine::rechecked(source, copy.map(Into::into).into_iter().chain([step]));
    let set = Command::new("pvesm").args(["set", &storage.id, "--keyring", "FILE"]);
    match storage.monhost {
        None => vec![after_copy(write(&quoted(&path)))],
        Some(_) => vec![write("FILE"), after_copy(set.into())],
    }
}

/// Returns the command that makes QEMU read the storage's own keyring and no other copy of the key.
pub fn repair_command(storage: &str) -> String {
    Command::new("rbd-preflight").args(["keys", "repair", storage]).display()
}

/// Returns the command that moves a storage's keyring to the backup directory, so that Proxmox VE
/// connects without a key.
pub fn move_away(storage: &RbdStorage) -> String {
    Command::new("mv")
        .args(["--backup=numbered", &keyring_file(storage), KEYRING_BACKUP_DIR])
        .display()
}

/// Returns the path of a storage's own keyring.
pub fn keyring_file(storage: &RbdStorage) -> String {
    format!("/etc/pve/priv/ceph/{}.keyring", storage.id)
}

/// The backup directory for replaced keyrings. Only root can read it.
const KEYRING_BACKUP_DIR: &str = "/root/";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::storage::DroppedLine;
    use crate::samples::sample_survey;

    #[test]
    fn no_keyring_is_rewritten_from_the_own_cluster_while_monhost_is_ignored() {
        let mut storage = sample_survey().storages.into_values().next().unwrap().section;
        assert_eq!(rewrite_command("doctor", &storage, "vms", true).len(), 1);
        let line = DroppedLine { line: 2, text: "127.0.0.9".to_owned() };
        storage.ignored_lines.insert("monhost".to_owned(), line);
        assert_eq!(rewrite_command("doctor", &storage, "vms", true), []);
    }
}
