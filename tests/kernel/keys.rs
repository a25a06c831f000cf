//! Keys of type aes256k, which Ceph 20 creates by default and kernels before 7.0 do not support.

use crate::assert_said;
use crate::common::kernel::{KRBD, KernelNode, Storage, disk, on_the_kernel, say};
use crate::common::node::{DEFAULT, codes, finding};
use crate::common::wait_until;
use std::time::Duration;

/// The storage `KEYS` after the renewal has given it a new user.
const RENEWED: &Storage = &Storage { id: "krbd-keys", place: "rbd", user: "pve-krbd-keys" };
/// krbd, with a user whose key is changed in place.
const VICTIM: &Storage = &Storage { id: "krbd-victim", place: "rbd", user: "victim" };
/// krbd, with a dedicated user.
const KEYS: &Storage = &Storage { id: "krbd-keys", place: "rbd", user: "keys" };

/// Adds a storage to storage.cfg, replacing any modified copy that an earlier scenario left behind.
fn add_storage(node: KernelNode<'_>, Storage { id, user, .. }: &Storage) {
    node.must(&format!(
        "sed -i '/^rbd: {id}$/,/username/d' /etc/pve/storage.cfg; printf '\nrbd: {id}\n\tcontent \
            images\n\tkrbd 1\n\tpool rbd\n\tusername {user}\n' >>/etc/pve/storage.cfg"
    ));
}

/// A key that this kernel cannot use is reported before anything is mapped, and blocks the start.
/// With a key of type aes, the guest starts. Nothing is reported if the kernel supports the key, or
/// if Ceph does not create such keys.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_key_that_the_kernel_does_not_take() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let caps = ["mon", "profile rbd", "osd", "profile rbd"];
        let key = kernel.ceph(&[&["auth", "get-or-create-key", "client.keys"][..], &caps].concat());
        let keyring = |key: &str| {
            let text = format!("[client.keys]\n\tkey = {}\n", key.trim());
            node.put("/etc/pve/priv/ceph/krbd-keys.keyring", &text);
        };
        keyring(&key);
        add_storage(node, KEYS);
        let vmid = kernel.new_vmid();
        let disk = disk(KEYS, format!("vm-{vmid}-disk-0"));
        kernel.image(&disk, DEFAULT);
        node.guest(vmid, &format!("scsi0: krbd-keys:{}\n", disk.image));
        let release = node.must("uname -r");
        let major: u32 = release.split('.').next().unwrap().parse().unwrap();
        let is_new = key.starts_with("Ag");
        say(&format!(
            "a key of type {}, Linux {}",
            if is_new { "aes256k" } else { "aes" },
            release.trim()
        ));
        if is_new && major < 7 {
            let report = node.check(vmid);
            let found = finding(&report, "key-type-unsupported");
            assert_eq!(found["severity"], "blocker", "{report:#}");
            assert!(node.mapped().is_empty(), "nothing was mapped to find it out");
            assert_ne!(node.pve_start(std::slice::from_ref(&disk)), [0], "and so it is");
            let ran = node.hook(vmid);
            assert_said(&ran, 3, &["key-type-unsupported", "Linux 7.0", "type aes"]);
            assert!(
                !format!("{report} {ran:?}").contains(key.trim()),
                "the key itself is shown to nobody"
            );
            // Apply the workaround from the guide.
            kernel.ceph(&["mon", "set", "auth_allowed_ciphers", "aes,aes256k"]);
            kernel.ceph(&["config", "set", "mon", "mon_auth_allow_insecure_key", "true"]);
            let create = ["auth", "get-or-create", "--key_type", "aes", "client.krbd-keys-aes"];
            let new = kernel.ceph(&[&create[..], &caps].concat());
            let old = node.must("cat /etc/pve/priv/ceph/krbd-keys.keyring");
            node.put("/etc/pve/priv/ceph/krbd-keys.keyring", &(old + &new));
            node.must("sed -i 's/username keys$/username krbd-keys-aes/' /etc/pve/storage.cfg");
        }
        let told = codes(&node.check(vmid));
        assert!(!told.contains(&"key-type-unsupported".to_owned()), "{told:?}");
        assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
        node.assert_ready(&[disk]);
    });
}

/// Like any other client, a kernel client whose key was changed in place fails when the OSD
/// restarts. A renewal does it no harm. Tickets expire within seconds here.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_key_that_is_renewed_and_one_that_is_changed_in_place() {
    const TICKETS: u64 = 10;
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        for option in ["auth_service_ticket_ttl", "auth_mon_ticket_ttl"] {
            kernel.ceph(&["config", "set", "mon", option, &TICKETS.to_string()]);
        }
        let mut guests = Vec::new();
        for storage in [KEYS, VICTIM] {
            let Storage { id, user, .. } = storage;
            let user = format!("client.{user}");
            let keyring = kernel.ceph(&[
                "auth",
                "get-or-create",
                &user,
                "mon",
                "profile rbd",
                "osd",
                "profile rbd",
            ]);
            node.put(&format!("/etc/pve/priv/ceph/{id}.keyring"), &keyring);
            add_storage(node, storage);
            let (vmid, disks) = node.guest_with(&[(storage, DEFAULT)]);
            assert_eq!(node.pve_start(&disks), [0]);
            guests.push((vmid, disks[0].clone(), node.run_guest(vmid, &disks[0])));
        }
        let [(vmid, disk, renewed), (_, _, victim)] = guests.as_slice() else { unreachable!() };
        let old = kernel.ceph(&["auth", "export", "client.victim"]);
        let import = |change: &str| {
            let script = format!(
                "set -e; f=$(mktemp); printf '%s' '{old}' >$f; {change}; ceph auth import -i $f; \
                    rm $f"
            );
            kernel.host("sh", &["-c", &script]);
        };
        import(
            "ceph-authtool $f -n client.victim --gen-key --cap mon 'profile rbd' --cap osd \
                'profile rbd'",
        );
        node.stand_in("pvesm", "sed -i \"s/username keys$/username $4/\" /etc/pve/storage.cfg");
        let ran = node.run("PATH=/run/lab-path:$PATH rbd-preflight keys renew krbd-keys --yes");
        assert_eq!(ran.code, 0, "{ran:?}");
        kernel.restart_monitor();
        std::thread::sleep(Duration::from_secs(2 * TICKETS + 5));
        kernel.without_the_osd(|| ());
        wait_until("the guest with the old key writes on", Duration::from_mins(1), || {
            node.writes(*renewed)
        });
        wait_until("the key that was changed in place does harm", Duration::from_mins(1), || {
            !node.writes(*victim) && !node.writes(*victim)
        });
        say(&node.preflight("keys").stdout);
        let used =
            || node.preflight("keys").stdout.contains(&format!("VM {vmid} on pve1: scsi0 (krbd)"));
        assert!(used());

        // The next start uses the new key.
        node.kill(*renewed);
        node.unmap(std::slice::from_ref(disk));
        assert_said(&node.hook(*vmid), 0, &["continuing with the start"]);
        node.assert_ready(&[crate::common::kernel::disk(RENEWED, disk.image.clone())]);
        let options =
            node.mapped().into_iter().find(|mapping| mapping.spec == disk.spec()).unwrap().options;
        assert!(options.contains("name=pve-krbd-keys,"), "{options}");
        // If a key was already changed in place, importing the old one recovers the guest.
        import("true");
        wait_until("the old key is back", Duration::from_mins(2), || node.writes(*victim));
        // Until now, the other guest's disk was unreadable, so it was unknown whether that guest
        // uses this key.
        let told = node.preflight("keys").stdout;
        assert!(!told.contains("ceph auth rm"), "the other node has not answered: {told}");
        node.put("/run/keys-of-pve2", &kernel.node(2).preflight("keys --here").stdout);
        node.stand_in("ssh", "cat /run/keys-of-pve2");
        let told = node.run("PATH=/run/lab-path:$PATH rbd-preflight keys").stdout;
        assert!(told.contains(" && ceph auth rm client.keys`"), "{told}");
        say(&told);
        for option in ["auth_service_ticket_ttl", "auth_mon_ticket_ttl"] {
            kernel.ceph(&["config", "rm", "mon", option]);
        }
    });
}

/// Root's quota in the kernel keyring is used up, so `rbd map` exits with 122.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_keyring_of_the_kernels_that_is_full() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        let quota = node.must("cat /proc/sys/kernel/keys/root_maxkeys");
        // Root already has at least one key.
        node.must("echo 1 >/proc/sys/kernel/keys/root_maxkeys");
        let (alone, ran) = (node.pve_start(&disks), node.hook(vmid));
        node.must(&format!("echo {} >/proc/sys/kernel/keys/root_maxkeys", quota.trim()));
        assert_eq!(alone, [122], "Proxmox VE without us");
        assert_said(&ran, 3, &["kernel-keyring-refused", "Disk quota exceeded", "root_maxkeys"]);
        assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
        node.assert_ready(&disks);
    });
}

/// An option in `rbd_default_map_options` that this release of `rbd` does not know.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn an_option_that_nobody_knows() {
    on_the_kernel(|kernel| {
        let node = kernel.node(1);
        let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT)]);
        kernel.rbd(&[
            "config",
            "image",
            "set",
            &disks[0].spec(),
            "rbd_default_map_options",
            "nonsense",
        ]);
        assert_eq!(node.pve_start(&disks), [22]);
        let ran = node.hook(vmid);
        assert_said(
            &ran,
            3,
            &["map-option-unknown", "unknown map option 'nonsense'", "rbd_default_map_options"],
        );
        kernel.rbd(&["config", "image", "remove", &disks[0].spec(), "rbd_default_map_options"]);
        assert_said(&node.hook(vmid), 0, &["continuing with the start"]);
        node.assert_ready(&disks);
    });
}
