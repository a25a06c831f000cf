//! `doctor` checks of a storage's cephx key: its type, and which programs on this node can use it.

use crate::base::reading::Reading;
use crate::diagnose::access::keys::{code_of, cure_without_keys_repair};
use crate::facts::ceph::keyring::{KeyType, Keyring};
use crate::facts::krbd::key_types;
use crate::facts::pve::guest::{Disk, RbdDriver};
use crate::facts::pve::keyring::{KeyringFacts, repair_command, rewrite_command};
use crate::rbd::findings::{Advice, Code, Severity};
use crate::tools::doctor::diagnose::{DoctorCheck, SOURCE, blocks_if, rank};
use crate::tools::doctor::facts::{DoctorFacts, StorageCheck};

/// The result for one consumer of a key: the severity, the detail, and the code of the remedy.
type KeyUse = (Option<Severity>, String, Option<Code>);

/// Checks a storage's key against Ceph's libraries, the kernel and Proxmox VE's own validation, in
/// one line. Returns `None` if the storage's connection settings are unknown.
pub(super) fn check(facts: &DoctorFacts, storage: &StorageCheck) -> Option<DoctorCheck> {
    let connection = storage.connection.as_ref()?;
    let name = format!("key:{}", storage.section.id);
    let Some(keyring) = &storage.keyring else {
        let detail = match connection.offers_key() {
            true => "there is no keyring: Proxmox VE connects with the key that ceph.conf leads to",
            false => {
                "there is no keyring: Proxmox VE connects to this cluster without authentication"
            }
        };
        return Some(DoctorCheck::ok(name, detail));
    };
    let content = match &keyring.content {
        Reading::Known(content) => content,
        Reading::Unknown(failure) => return Some(DoctorCheck::unknown(name, failure.to_string())),
    };
    let user = user_of(storage);
    let mut parts = vec![
        (None, format!("client.{user} has {}", content.key), None),
        libraries(facts, storage, content),
    ];
    let offers_new_type = content.key == KeyType::Aes256k && connection.offers_key();
    parts.extend(offers_new_type.then(|| kernel(facts, storage)));
    parts.push(proxmox(&keyring.accepted));
    let worst = parts.iter().map(|(gravity, ..)| *gravity).max_by_key(|gravity| rank(*gravity));
    let details: Vec<&str> = parts.iter().map(|(_, detail, _)| detail.as_str()).collect();
    let check = DoctorCheck::new(name, worst.flatten(), details.join("; "));
    if keyring.is_key_type_rejected() {
        return Some(check.remedy(&Advice::UpgradeForKeyType));
    }
    Some(match parts.iter().find_map(|(.., code)| *code) {
        None => check,
        Some(code @ Code::KeyTypeUnsupported) => check.remedy_of(code),
        // The key would come from the wrong cluster.
        Some(_) if storage.section.is_monhost_ignored() => check.remedy_of(Code::MonhostDropped),
        Some(code) => {
            let rewrite = rewrite_command(SOURCE, &storage.section, user, true);
            check.remedy_lines(storage, rewrite, |line| format!("{}: {line}", code.remedy()))
        }
    })
}

/// Checks that QEMU finds the storage's key, and not a second copy of it.
pub(super) fn of_qemu(storage: &StorageCheck) -> Option<DoctorCheck> {
    let id = &storage.section.id;
    let user = user_of(storage);
    let name = format!("qemu-key:{id}");
    let connection = storage.connection.as_ref()?;
    let by_hand = |file| cure_without_keys_repair(&storage.section, connection, file);
    if let Some(lacking) = &storage.qemu_keyring {
        let looked = lacking.found.as_ref().map_or_else(|| lacking.paths.join(", "), Clone::clone);
        let detail = format!("QEMU does not find the key of client.{user}; it looks in {looked}");
        let check = DoctorCheck::fail(name, detail);
        if storage.keyring.as_ref().is_some_and(KeyringFacts::lacks_user) {
            let cause = Code::KeyringWithoutUser;
            return Some(check.remedy_of(cause).unless_explained(storage, cause));
        }
        let check = match by_hand(lacking.file()) {
            Some(advice) => check.remedy(&advice),
            None => check.remedy_of(Code::QemuKeyMissing),
        };
        return Some(check.unless_explained(storage, Code::QemuKeyMissing));
    }
    let second = storage.second_key.as_ref()?;
    let code = code_of(second, user)?;
    let state = blocks_if(code == Code::QemuKeyOutdated && second.by_blockdev == Some(true));
    let detail = format!("{} ({})", code.summary(), second.path);
    let repair = Advice::RepairQemuKey { command: repair_command(id) };
    let advice = by_hand(&second.path).unwrap_or(repair);
    Some(DoctorCheck::new(name, state, detail).remedy(&advice).unless_explained(storage, code))
}

/// Checks that Proxmox VE's own validation accepts the keyring.
fn proxmox(accepted: &Reading<bool>) -> KeyUse {
    const CHECK: &str = "Proxmox VE's own check";
    match accepted {
        Reading::Known(true) => (None, format!("{CHECK} accepts the keyring"), None),
        Reading::Known(false) => {
            let detail =
                format!("{CHECK} rejects the keyring (\"Not a proper rbd authentication file\")");
            (Some(Severity::Blocker), detail, Some(Code::KeyringRefusedByPve))
        }
        Reading::Unknown(failure) => {
            let detail = format!("the result of {CHECK} is not known: {failure}");
            (Some(Severity::Unknown), detail, None)
        }
    }
}

/// Checks that Ceph's libraries can use the key, judging by the connection attempt.
fn libraries(facts: &DoctorFacts, storage: &StorageCheck, content: &Keyring) -> KeyUse {
    let release = facts.release.as_ref().map(|release| format!("Ceph {release}"));
    let release = release.unwrap_or_else(|| "Ceph of unknown release".to_owned());
    let Reading::Unknown(failure) = &storage.cluster else {
        return (None, format!("{release} can use it"), None);
    };
    match content.why_unread(failure) {
        Some(why) => {
            let detail = format!("{release} cannot read the keyring: {why}");
            (Some(Severity::Blocker), detail, Some(Code::KeyringUnreadable))
        }
        None if content.key == KeyType::Aes => {
            (None, format!("{release} supports that type"), None)
        }
        None => {
            let detail =
                format!("it is not known whether {release} can use it, because it did not connect");
            (Some(Severity::Unknown), detail, None)
        }
    }
}

/// Checks that the kernel accepts an aes256k key. That matters only if the storage has krbd disks.
fn kernel(facts: &DoctorFacts, storage: &StorageCheck) -> KeyUse {
    let kernel = &facts.kernel;
    let linux = format!("Linux {}", kernel.release);
    let on_it = |disk: &Disk| disk.storage == storage.section.id && disk.access == RbdDriver::Krbd;
    let used = storage.section.krbd || facts.guests().flat_map(|guest| &guest.disks).any(on_it);
    let (state, detail) = match &kernel.takes_aes256k {
        Reading::Known(true) => return (None, format!("{linux} accepts it"), None),
        Reading::Known(false) => (Some(Severity::Blocker), format!("{linux} rejects such a key")),
        Reading::Unknown(_) if kernel.version == (0, 0) => {
            (Some(Severity::Unknown), format!("it is not known whether {linux} accepts it"))
        }
        Reading::Unknown(failure) => {
            let (verdict, state) = match key_types::unlikely(kernel.version) {
                true => ("most likely rejects", Some(Severity::Warning)),
                false => ("most likely accepts", None),
            };
            let why = &failure.message;
            (state, format!("judging by its version, {linux} {verdict} such a key ({why})"))
        }
    };
    match (used, state) {
        (false, _) => (None, format!("{detail}, but no disk of this storage needs that"), None),
        (true, None | Some(Severity::Unknown)) => (state, detail, None),
        (true, _) => (state, detail, Some(Code::KeyTypeUnsupported)),
    }
}

pub fn user_of(storage: &StorageCheck) -> &str {
    storage.connection.as_ref().map_or("admin", |connection| connection.user.as_str())
}
