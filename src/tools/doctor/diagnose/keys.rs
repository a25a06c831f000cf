//! `doctor` checks of a storage's cephx key: its type, and which programs on this node can use it.

use crate::base::reading::Reading;
use crate::diagnose::keys::code_of;
use crate::facts::ceph::keyring::{KeyType, Keyring};
use crate::facts::krbd::key_types;
use crate::facts::pve::guest::{Disk, RbdDriver};
use crate::facts::pve::keyring::{repair_command, rewrite_command};
use crate::rbd::findings::{Advice, Code, Severity};
use crate::tools::doctor::diagnose::{DoctorCheck, SOURCE, blocks_if, in_one_line, rank};
use crate::tools::doctor::facts::{DoctorFacts, StorageCheck};

/// Checks a storage's key against Ceph's libraries, the kernel and Proxmox VE's own validation, in
/// one line. Returns `None` if the storage's connection settings are unknown.
pub(super) fn check(facts: &DoctorFacts, storage: &StorageCheck) -> Option<DoctorCheck> {
    storage.connection.as_ref()?;
    let name = format!("key:{}", storage.section.id);
    let Some(keyring) = &storage.keyring else {
        let detail = "there is no keyring: Proxmox VE connects to this cluster without \
            authentication";
        return Some(DoctorCheck::ok(name, detail));
    };
    let content = match &keyring.content {
        Reading::Known(content) => content,
        Reading::Unknown(failure) => {
            return Some(DoctorCheck::unknown(
                name,
                format!("the keyring was not read: {failure}"),
            ));
        }
    };
    let user = user_of(storage);
    let mut parts = vec![
        DoctorCheck::ok("", format!("client.{user} has {}", content.key)),
        libraries(facts, storage, content),
    ];
    if content.key == KeyType::Aes256k {
        parts.push(kernel(facts, storage));
    }
    parts.push(match &keyring.accepted {
        Reading::Known(true) => DoctorCheck::ok("", "Proxmox VE's own check accepts the keyring"),
        Reading::Known(false) => DoctorCheck::fail(
            "",
            "Proxmox VE's own check rejects the keyring (\"Not a proper rbd authentication file\")",
        )
        .remedy_text(with_commands(Code::KeyringRefusedByPve, storage)),
        Reading::Unknown(failure) => DoctorCheck::unknown(
            "",
            format!(
                "the result of Proxmox VE's own check is not known: \
                {failure}"
            ),
        ),
    });
    Some(joined(name, parts))
}

/// Checks that QEMU finds the storage's key, and not a second copy of it.
pub(super) fn of_qemu(storage: &StorageCheck) -> Option<DoctorCheck> {
    let id = &storage.section.id;
    let user = user_of(storage);
    let name = format!("qemu-key:{id}");
    if let Some(lacking) = &storage.qemu_keyring {
        let looked = lacking.found.as_ref().map_or_else(|| lacking.paths.join(", "), Clone::clone);
        let detail = format!("QEMU does not find the key of client.{user}; it looks in {looked}");
        return Some(DoctorCheck::fail(name, detail).remedy_of(Code::QemuKeyMissing));
    }
    let second = storage.second_key.as_ref()?;
    let code = code_of(second, user)?;
    let state = blocks_if(code == Code::QemuKeyOutdated && second.by_blockdev == Some(true));
    let detail = format!("{} ({})", code.summary(), second.path);
    Some(
        DoctorCheck::new(name, state, detail)
            .remedy(&Advice::RepairQemuKey { command: repair_command(id) }),
    )
}

/// Merges the results for each consumer of a key into one check.
fn joined(name: String, parts: Vec<DoctorCheck>) -> DoctorCheck {
    let worst = parts.iter().map(|part| part.gravity).max_by_key(|gravity| rank(*gravity));
    let details: Vec<&str> = parts.iter().map(|part| part.detail.as_str()).collect();
    let check =
        DoctorCheck::new(name, worst.unwrap_or(Some(Severity::Unknown)), details.join("; "));
    match parts.into_iter().find(|part| part.remedy.is_some()) {
        Some(DoctorCheck { remedy, .. }) => DoctorCheck { remedy, ..check },
        None => check,
    }
}

fn with_commands(code: Code, storage: &StorageCheck) -> String {
    let commands = in_one_line(&rewrite_command(SOURCE, &storage.section, user_of(storage), true));
    format!("{}: {commands}", code.remedy())
}

/// Checks that Ceph's libraries can use the key, judging by the connection attempt.
fn libraries(facts: &DoctorFacts, storage: &StorageCheck, content: &Keyring) -> DoctorCheck {
    let release = facts.release.as_ref().map(|release| format!("Ceph {release}"));
    let release = release.unwrap_or_else(|| "Ceph of unknown release".to_owned());
    match &storage.cluster {
        Reading::Known(_) => DoctorCheck::ok("", format!("{release} can use it")),
        Reading::Unknown(failure) => match content.why_unread(failure) {
            Some(why) => DoctorCheck::fail("", format!("{release} cannot read the keyring: {why}"))
                .remedy_text(with_commands(Code::KeyringUnreadable, storage)),
            None if content.key == KeyType::Aes => DoctorCheck::ok(
                "",
                format!(
                    "{release} supports that \
                type"
                ),
            ),
            None => DoctorCheck::unknown(
                "",
                format!("it is not known whether {release} can use it, because it did not connect"),
            ),
        },
    }
}

/// Checks that the kernel accepts an aes256k key. That matters only if the storage has krbd disks.
fn kernel(facts: &DoctorFacts, storage: &StorageCheck) -> DoctorCheck {
    let kernel = &facts.kernel;
    let linux = format!("Linux {}", kernel.release);
    let on_it = |disk: &Disk| disk.storage == storage.section.id && disk.access == RbdDriver::Krbd;
    let used = storage.section.krbd || facts.guests().flat_map(|guest| &guest.disks).any(on_it);
    let (state, detail) = match &kernel.takes_aes256k {
        Reading::Known(true) => return DoctorCheck::ok("", format!("{linux} accepts it")),
        Reading::Known(false) => (Some(Severity::Blocker), format!("{linux} rejects such a key")),
        Reading::Unknown(_) if kernel.version == (0, 0) => {
            (Some(Severity::Unknown), format!("it is not known whether {linux} accepts it"))
        }
        Reading::Unknown(failure) => {
            let (verdict, state) = match key_types::unlikely(kernel.version) {
                true => ("most likely rejects", Some(Severity::Warning)),
                false => ("most likely accepts", None),
            };
            (
                state,
                format!(
                    "judging by its version, {linux} {verdict} such a key \
                ({})",
                    failure.message
                ),
            )
        }
    };
    match (used, state) {
        (false, _) => {
            DoctorCheck::ok("", format!("{detail}, but no disk of this storage needs that"))
        }
        (true, None | Some(Severity::Unknown)) => DoctorCheck::new("", state, detail),
        (true, _) => DoctorCheck::new("", state, detail).remedy_of(Code::KeyTypeUnsupported),
    }
}

pub fn user_of(storage: &StorageCheck) -> &str {
    storage.connection.as_ref().map_or("admin", |connection| connection.user.as_str())
}
