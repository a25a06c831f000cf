//! Whether the kernel, QEMU and Proxmox VE can use the keys of the storages' users on this node.

use crate::base::quote::quoted;
use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::keyring::{ADMIN, KeyType};
use crate::facts::ceph::qemu_keyring::{NoKeyForQemu, SecondKey};
use crate::facts::krbd::key_types;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{RbdDriver, Role};
use crate::facts::pve::keyring::{KeyringFacts, keyring_file, repair_command, rewrite_command};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::findings::{Advice, Code, Severity, Variant};
use std::path::Path;

pub fn findings(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, storage) in &survey.storages {
        let disks =
            survey.disks.iter().filter(|disk| disk.disk.storage == *id && !disk.is_dropped());
        let disks: Vec<&DiskFacts> = disks.collect();
        if !disks.is_empty() {
            let found = [
                refused(survey, storage),
                unsupported(survey, storage, &disks),
                unfound_by_qemu(storage),
                second_key(storage),
            ];
            let of_storage = |finding| Finding { storages: vec![id.clone()], ..finding };
            findings.extend(found.into_iter().flatten().map(of_storage));
        }
    }
    findings
}

/// Proxmox VE's own check refuses the keyring.
fn refused(survey: &Survey, storage: &StorageFacts) -> Option<Finding> {
    let facts = storage.keyring.as_ref()?;
    if facts.accepted != Reading::Known(false) {
        return None;
    }
    let section = &storage.section;
    let connection = &storage.connection;
    let path = connection.keyring.as_deref().unwrap_or_default();
    let user = &connection.user;
    let mut detail = format!(
        "storage {}: {path}: Proxmox VE fails with \"Not a proper rbd authentication file\"",
        section.id
    );
    if let Some(keyring) = facts.content.known() {
        detail += &format!("; client.{user} has {}", keyring.key);
    }
    let mut finding = Finding::new(Code::KeyringRefusedByPve, detail);
    if facts.is_key_type_rejected() {
        return Some(finding.advised(&Advice::UpgradeForKeyType));
    }
    if facts.may_reject_key_type() {
        let rewrite = Code::KeyringRefusedByPve.remedy().to_owned();
        finding = finding.told_as(Variant::RewriteAndPerhapsUpgrade { rewrite });
    }
    let commands = rewrite_command(&format!("check {}", survey.guest.vmid), section, user, true);
    Some(finding.commands(commands))
}

/// Reports a key type that the kernel does not support, if the storage has krbd disks.
fn unsupported(survey: &Survey, storage: &StorageFacts, disks: &[&DiskFacts]) -> Option<Finding> {
    let by_kernel = disks.iter().copied().filter(|disk| disk.disk.access == RbdDriver::Krbd);
    let disks: Vec<&DiskFacts> = by_kernel.collect();
    let key = &storage.keyring.as_ref()?.content.known()?.key;
    if disks.is_empty() || *key != KeyType::Aes256k || !storage.connection.offers_key() {
        return None;
    }
    let kernel = &survey.node.kernel;
    let (severity, why) = match &kernel.takes_aes256k {
        Reading::Known(true) => return None,
        Reading::Known(false) => (Severity::Blocker, "rejects such a key".to_owned()),
        Reading::Unknown(_) if !key_types::unlikely(kernel.version) => return None,
        Reading::Unknown(failure) => {
            let (major, minor) = key_types::AES256K_SINCE;
            let why = &failure.message;
            let guess = format!("is older than {major}.{minor}, and could not be tested: {why}");
            (Severity::Unknown, guess)
        }
    };
    // Proxmox VE does not map an image that is already mapped.
    let all_mapped =
        disks.iter().all(|disk| survey.mapped(disk).known().is_some_and(|all| !all.is_empty()));
    let severity = if all_mapped { Severity::Warning } else { severity };
    let keys = disks.iter().map(|disk| disk.disk.key.as_str()).collect::<Vec<_>>().join(", ");
    let id = &storage.section.id;
    let user = &storage.connection.user;
    let key = KeyType::Aes256k;
    let detail = format!(
        "storage {id}: client.{user} has {key}; Linux {} {why}; mapped by the kernel: {keys}",
        kernel.release
    );
    let mut finding = Finding::new(Code::KeyTypeUnsupported, detail).severity(severity);
    if severity == Severity::Unknown {
        finding = finding.told_as(Variant::KeyTypeProbablyUnsupported);
    }
    if may_use_librbd(survey, &disks) {
        finding = finding.told_as(Variant::KeyTypeOrLibrbd);
    }
    // It chooses the type of key that every node of the storage can use.
    let renew = format!("rbd-preflight keys renew {} --yes", quoted(id));
    Some(finding.steps(survey.guest.vmid, [renew]))
}

/// Reports that QEMU cannot find the user's key, because it does not use the keyring that is passed
/// to `rbd`.
fn unfound_by_qemu(storage: &StorageFacts) -> Option<Finding> {
    let lacking = storage.qemu_keyring.as_ref()?;
    let NoKeyForQemu { paths, found, by_blockdev } = lacking;
    let section = &storage.section;
    let connection = &storage.connection;
    let severity = match by_blockdev {
        Some(true) => Severity::Blocker,
        Some(false) => return None,
        None => Severity::Note,
    };
    let where_ = match found {
        Some(path) => format!("in {path}, which has no key for client.{}", connection.user),
        None => format!("for {}, but there is no such file", paths.join(", ")),
    };
    // It would not help to point QEMU to the storage's keyring.
    if storage.keyring.as_ref().is_some_and(KeyringFacts::lacks_user) {
        let detail = format!("storage {}: QEMU looks {where_}", section.id);
        return Some(Finding::of(Variant::QemuKeyNotInKeyring, detail).severity(severity));
    }
    let own = keyring_file(section);
    let detail =
        format!("storage {}: QEMU looks {where_}; {own} is only passed to rbd", section.id);
    let finding = Finding::new(Code::QemuKeyMissing, detail).severity(severity);
    let finding = finding.advised(&set_keyring(section, connection));
    Some(with_cure(finding, storage, lacking.file()))
}

/// Adds the cure for a QEMU that looks for its key in `file`, with a command if there is one.
fn with_cure(finding: Finding, storage: &StorageFacts, file: &str) -> Finding {
    let StorageFacts { section, connection, .. } = storage;
    let Some(advice) = cure_without_keys_repair(section, connection, file) else {
        return finding.commands([repair_command(&section.id)]);
    };
    let finding = finding.advised(&advice);
    if connection.conf.is_some() {
        return finding;
    }
    let own = quoted(keyring_file(section));
    let conf = quoted(conf_file(section));
    // The file may exist by the time this is pasted, and must not be overwritten.
    let write = format!("printf '[global]\\n\\tkeyring = %s\\n' {own} >{conf}");
    finding.commands([format!("(set -o noclobber; {write})")])
}

/// Returns the cure for a QEMU that looks for its key in `file`, if `keys repair` would refuse.
/// That command creates no ceph.conf, and writes the own cluster's admin key only into /etc/pve.
pub fn cure_without_keys_repair(
    section: &RbdStorage,
    connection: &Connection,
    file: &str,
) -> Option<Advice> {
    let is_own_admin = section.monhost.is_none() && connection.user == ADMIN;
    if connection.conf.is_none() || is_own_admin && !is_on_every_node(file, connection) {
        return Some(set_keyring(section, connection));
    }
    None
}

/// Whether a file is in /etc/pve, where the ceph.conf of this connection to the own cluster is.
pub fn is_on_every_node(file: &str, own_cluster: &Connection) -> bool {
    let etc_pve = own_cluster.conf.as_ref().and_then(|conf| Path::new(conf).parent());
    etc_pve.is_some_and(|etc_pve| Path::new(file).starts_with(etc_pve))
}

/// Returns the advice to name the storage's own keyring in the ceph.conf that QEMU reads.
fn set_keyring(storage: &RbdStorage, connection: &Connection) -> Advice {
    let section = match connection.conf {
        // Only the user's own section overrides a `keyring` in every other one.
        Some(_) => format!("client.{}", connection.user),
        None => "global".to_owned(),
    };
    Advice::KeyringNotInConf { keyring: keyring_file(storage), section, file: conf_file(storage) }
}

/// Returns the ceph.conf that Proxmox VE gives to QEMU, or would if it existed.
fn conf_file(storage: &RbdStorage) -> String {
    match storage.monhost {
        Some(_) => format!("/etc/pve/priv/ceph/{}.conf", storage.id),
        None => "/etc/pve/ceph.conf".to_owned(),
    }
}

/// QEMU reads another copy of the key than the storage's own keyring.
fn second_key(storage: &StorageFacts) -> Option<Finding> {
    let second = storage.second_key.as_ref()?;
    let id = &storage.section.id;
    let user = &storage.connection.user;
    let code = code_of(second, user)?;
    let SecondKey { path, same, by_blockdev, .. } = second;
    let own = keyring_file(&storage.section);
    let key = if *same { "the same key" } else { "another key" };
    let detail =
        format!("storage {id}: QEMU reads the key of client.{user} from {path}; {own} has {key}");
    let finding = with_cure(Finding::new(code, detail), storage, path);
    // Without a pinned machine version, it is not always known whether QEMU uses `-blockdev`.
    let may_be = code == Code::QemuKeyOutdated && by_blockdev.is_none();
    Some(if may_be { finding.severity(Severity::Unknown) } else { finding })
}

/// What is wrong with a copy of the user's key that QEMU reads; `None`: nothing, or it is unknown.
pub fn code_of(second: &SecondKey, user: &str) -> Option<Code> {
    match (second.same, &second.accepted) {
        _ if second.by_blockdev == Some(false) => None,
        (false, Some(Reading::Known(false))) => Some(Code::QemuKeyOutdated),
        // Proxmox VE changes all copies of client.admin's key, one after the other.
        _ if user == ADMIN => None,
        (true, _) | (false, Some(Reading::Known(true))) => Some(Code::QemuKeyCopied),
        (false, _) => None,
    }
}

/// `krbd 0` does not help a container's volumes or a TPM's state, which the kernel always opens.
fn may_use_librbd(survey: &Survey, disks: &[&DiskFacts]) -> bool {
    let by_setting = |disk: &&DiskFacts| disk.disk.krbd_storage && disk.disk.role != Role::Tpm;
    survey.guest.kind == Kind::Qemu && disks.iter().all(by_setting)
}
