//! The config that Proxmox VE starts a guest with, where it differs from the file's main section.
//!
//! Facts: `PVE::QemuServer` (`vm_start`, `vm_start_nolock`, `config_to_command`),
//! `PVE::QemuConfig::__snapshot_rollback_hook`, `PVE::LXC::vm_start`.

use crate::facts::pve::config_types::Kind;
use crate::read::pve::config::{GuestConfig, GuestSection, KeyValue, SectionKind};
use crate::settings::trigger::WhichStart;

/// Returns the settings in effect for this start.
pub fn start_config(kind: Kind, config: &GuestConfig, start: WhichStart) -> GuestSection {
    let of_vm = |key| config.main.setting(kind, key).filter(|_| kind == Kind::Qemu);
    let resumes = of_vm("lock") == Some(b"suspended") || of_vm("vmstate").is_some();
    let mut main = if start == WhichStart::Next && !resumes {
        config.clone().with_pending(kind)
    } else {
        config.main.clone()
    };
    // Saved memory fits only the machine version that it was saved from.
    let saved_from = match start {
        _ if resumes => Some(&config.main),
        // The volume with the snapshot's saved memory is not checked. That is left to Proxmox VE.
        WhichStart::Rollback => of_vm("parent").and_then(|name| snapshot(config, name)),
        WhichStart::Next | WhichStart::Begun => None,
    };
    if let Some(saved) = saved_from.and_then(|section| section.setting(kind, "runningmachine")) {
        main.entries.push(KeyValue { line: 0, key: "machine".to_owned(), value: saved.to_vec() });
    }
    // A template starts only for a backup, and then on the latest machine version.
    if kind == Kind::Qemu && config.main.is_on(kind, "template") {
        main.entries.retain(|entry| entry.key != "machine");
    }
    main
}

/// Returns a snapshot's section. If the name is duplicated, the last one wins.
fn snapshot<'c>(config: &'c GuestConfig, name: &[u8]) -> Option<&'c GuestSection> {
    config.others.iter().rfind(
        |section| matches!(&section.kind, SectionKind::Snapshot(own) if own.as_bytes() == name),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::guest::Guest;
    use crate::read::pve::load::load_for;
    use crate::testing::tree;

    /// The stopped guest 100 of this node.
    fn guest(kind: Kind, config: &str, start: WhichStart) -> Guest {
        let folder = if kind == Kind::Qemu { "qemu-server" } else { "lxc" };
        let (_directory, root) = tree(&[
            (&format!("/etc/pve/nodes/n1/{folder}/100.conf"), config),
            ("/etc/pve/storage.cfg", "rbd: ceph\n\tcontent images,rootdir\n"),
            ("/proc/net/unix", ""),
        ]);
        std::os::unix::fs::symlink("nodes/n1", root.path("/etc/pve/local")).unwrap();
        load_for(&root, 100, start).unwrap().0
    }

    fn images(guest: Guest) -> String {
        assert_eq!(guest.refusals, []);
        let names = guest.disks.into_iter().map(|disk| disk.image.unwrap().replace("vm-100-", ""));
        names.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn pending_changes_count_only_where_proxmox_ve_will_still_apply_them() {
        let disks = "scsi0: ceph:vm-100-a\nscsi1: ceph:vm-100-b\n\
            [PENDING]\ndelete: scsi1\nscsi2: ceph:vm-100-c\n[old]\nvmstate: ceph:vm-100-old\n";
        for (head, start, expected) in [
            ("", WhichStart::Next, "a c"),
            ("lock: backup\n", WhichStart::Next, "a c"),
            ("lock: suspended\nvmstate: ceph:vm-100-state\n", WhichStart::Next, "a b state"),
            ("lock: suspended\n", WhichStart::Next, "a b"),
            ("vmstate: ceph:vm-100-state\n", WhichStart::Next, "a b state"),
            ("lock: backup\nvmstate: ceph:vm-100-state\n", WhichStart::Next, "a b state"),
            ("", WhichStart::Begun, "a b"),
            ("lock: backup\n", WhichStart::Begun, "a b"),
            ("lock: migrate\n", WhichStart::Begun, "a b"),
            ("parent: old\n", WhichStart::Rollback, "a b"),
        ] {
            let guest = guest(Kind::Qemu, &format!("{head}{disks}"), start);
            assert_eq!(images(guest), expected, "{head:?} {start:?}");
        }
    }

    #[test]
    fn a_containers_pending_volume_may_not_exist_yet() {
        let main = "rootfs: ceph:vm-100-a\nmp0: ceph:vm-100-b,mp=/b\n[pve:pending]\n";
        for (pending, start, expected) in [
            ("mp1: ceph:8,mp=/c", WhichStart::Next, "a b"),
            ("mp0: volume=ceph:0.5,mp=/b", WhichStart::Next, "a"),
            ("mp0: ceph:vm-100-c,mp=/b", WhichStart::Next, "a c"),
            ("mp0: ceph:vm-100-c,mp=/b", WhichStart::Begun, "a b"),
        ] {
            let guest = guest(Kind::Lxc, &format!("{main}{pending}\n"), start);
            assert_eq!(images(guest), expected, "{pending} {start:?}");
        }
    }

    /// The version decides whether QEMU gets the storage's keyring.
    #[test]
    fn the_machine_version_is_the_one_that_starts() {
        let rest = "machine: pc-q35-10.0\nparent: old\n[old]\nvmstate: ceph:vm-100-old\n\
            runningmachine: pc-q35-8.1+pve0\n";
        let running = "runningmachine: pc-q35-9.2+pve1\n";
        for (head, start, expected) in [
            (String::new(), WhichStart::Begun, Some("pc-q35-10.0")),
            (running.to_owned(), WhichStart::Next, Some("pc-q35-10.0")),
            (format!("lock: suspended\n{running}"), WhichStart::Next, Some("pc-q35-9.2+pve1")),
            (format!("lock: suspended\n{running}"), WhichStart::Begun, Some("pc-q35-9.2+pve1")),
            (String::new(), WhichStart::Rollback, Some("pc-q35-8.1+pve0")),
            ("template: 1\nlock: backup\n".to_owned(), WhichStart::Begun, None),
        ] {
            let guest = guest(Kind::Qemu, &format!("{head}{rest}"), start);
            assert_eq!(guest.machine.as_deref(), expected, "{head:?} {start:?}");
        }
    }

    #[test]
    fn a_rollback_is_told_by_the_type_of_its_task() {
        assert_eq!(
            [Some("qmrollback"), Some("qmstart"), None].map(WhichStart::of_task),
            [WhichStart::Rollback, WhichStart::Begun, WhichStart::Begun]
        );
    }
}
