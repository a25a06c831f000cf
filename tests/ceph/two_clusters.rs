//! A node with its own Ceph and the storage `far` on a second one. Both have the same users and
//! pools, so a key or a command that goes to the wrong cluster fails only later, or not at all.

use super::advice::{paste, run_all};
use super::renew::{guest, json, node, opens, run};
use crate::common::node::{Node, Ran, alarms, finding, new_vmid};
use crate::common::{HANG, Lab, wait_until};
use rbd_preflight::diagnose::remedies::external_cluster::OPEN_TO_STORAGE_USERS;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;

const FAR_CONF: &str = "/etc/pve/priv/ceph/far.conf";
const FAR_KEYRING: &str = "/etc/pve/priv/ceph/far.keyring";
const ADMIN_KEYRING: &str = "/etc/pve/priv/ceph.client.admin.keyring";
const STORAGES: [&str; 3] = ["ceph-vm", "shop", "far"];

struct TwoClusters {
    node: Node,
    far: Lab,
    /// A VM on each of [`STORAGES`].
    vmids: [u32; 3],
}

impl TwoClusters {
    fn new(own: Lab, far: Lab, user: &str) -> Self {
        let (node, vmids) = (node(own), STORAGES.map(|_| new_vmid()));
        let qemu = "Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: 11.1.3-1\n\n";
        node.write("/var/lib/dpkg/status", qemu);
        fs::create_dir_all(node.path("/root")).unwrap();
        guest(&node, vmids[0], "ceph-vm");
        guest(&node, vmids[1], "shop");
        let image = format!("vm-{}-disk-0", vmids[2]);
        far.rbd(&["create", "--size", "8M", &image]);
        node.vm(vmids[2], &format!("scsi0: far:{image}\n"));
        let settings = fs::read_to_string(far.directory().join("env")).unwrap();
        let monitor = settings.split("MONHOST='").nth(1).unwrap().split('\'').next().unwrap();
        let section = format!("\nrbd: far\n\tcontent images\n\tpool rbd\n\tmonhost {monitor}\n");
        node.append("/etc/pve/storage.cfg", &section);
        let both = Self { node, far, vmids };
        both.set_far_user(user);
        both.set_far_keyring("PRIV/ceph/far.keyring");
        both
    }

    fn set_far_user(&self, user: &str) {
        self.paste(&format!("pvesm set far --username {user}"));
        fs::copy(self.far.keyring(user), self.node.path(FAR_KEYRING)).unwrap();
    }

    /// Makes far.conf a copy of that cluster's ceph.conf, with this value of `keyring`.
    fn set_far_keyring(&self, value: &str) {
        let value = value.replace("PRIV", self.node.path("/etc/pve/priv").to_str().unwrap());
        let conf = fs::read_to_string(self.far.conf()).unwrap();
        self.node.write(FAR_CONF, &conf.replace(&self.far.keyring("$id"), &value));
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.node.path(file)).unwrap()
    }

    fn user(&self, storage: &str) -> String {
        let config = self.read("/etc/pve/storage.cfg");
        let section = config.split("rbd: ").find(|it| it.starts_with(storage)).unwrap();
        let user = section.lines().find_map(|line| line.strip_prefix("\tusername "));
        user.unwrap_or("admin").to_owned()
    }

    fn starts(&self, storage: &str) -> bool {
        let vmid = self.vmids[STORAGES.iter().position(|it| *it == storage).unwrap()];
        let conf = if storage == "far" { FAR_CONF } else { "/etc/pve/ceph.conf" };
        opens(&json!({
            "driver": "rbd", "pool": "rbd", "image": format!("vm-{vmid}-disk-0"),
            "node-name": "drive-scsi0", "conf": self.node.path(conf), "user": self.user(storage),
        }))
    }

    #[track_caller]
    fn paste(&self, line: &str) -> String {
        let ran = paste(&self.node, line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    }

    /// Asserts that `ceph` reaches both clusters, and that every VM starts.
    #[track_caller]
    fn assert_all_works(&self) {
        let far = format!("-c {FAR_CONF} --id {} --keyring {FAR_KEYRING}", self.user("far"));
        let fsids = self.paste(&format!("ceph fsid && ceph {far} fsid"));
        assert_eq!(fsids.lines().count(), 2);
        for (fsid, lab) in fsids.lines().zip([&self.node.lab, &self.far]) {
            assert!(fs::read_to_string(lab.conf()).unwrap().contains(fsid));
        }
        assert_eq!(STORAGES.map(|storage| self.starts(storage)), [true; 3]);
    }

    /// Runs a verb of `keys`, and returns the run's name.
    #[track_caller]
    fn change(&self, verb: &str, storage: &str) -> String {
        let done = json(&self.node, "renewal", &["keys", verb, storage, "--yes"]);
        self.assert_all_works();
        done["run"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    fn undo(&self, name: &str) {
        let ran = run(&self.node, &["undo", name, "--yes"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        self.assert_all_works();
    }

    /// Asserts that a command refuses with these words and changes nothing.
    #[track_caller]
    fn refused(&self, arguments: &[&str], words: &str) -> Ran {
        let records = self.node.journal().len();
        let ran = run(&self.node, &[arguments, &["--yes"]].concat());
        assert!(ran.code == 4 && ran.stderr.contains(words), "{ran:?}");
        assert_eq!(self.node.journal().len(), records);
        ran
    }
}

fn in_backticks(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

#[test]
fn a_repair_leaves_the_other_clusters_keys_alone() {
    let both = TwoClusters::new(Lab::shared(), Lab::own(&[]), "admin");
    let node = &both.node;
    let admin = both.read(ADMIN_KEYRING);
    for keyring in ["PRIV/$cluster.$name.keyring", "PRIV/ceph.$name.keyring"] {
        both.set_far_keyring(keyring);
        assert!(!both.starts("far"));
        both.undo(&both.change("repair", "far"));
        assert!(both.read(ADMIN_KEYRING) == admin);
    }

    // Without a conf of its own, the storage's QEMU reads that of the node's cluster.
    let conf = both.read("/etc/pve/ceph.conf");
    fs::remove_file(node.path(FAR_CONF)).unwrap();
    let ran = paste(node, "rbd-preflight keys repair far --yes");
    assert!(ran.code == 4 && ran.stderr.contains("far has no ceph.conf of its own"), "{ran:?}");
    assert!(both.read(ADMIN_KEYRING) == admin && both.read("/etc/pve/ceph.conf") == conf);

    // A file that the other cluster's VMs read is not moved, whichever cluster that is.
    let copy = node.path("/etc/pve/priv/ceph.client.vms.keyring");
    both.set_far_user("vms");
    both.set_far_keyring("PRIV/ceph.$name.keyring");
    node.write("/etc/pve/ceph.conf", conf.split("\n[client.vms]").next().unwrap());
    fs::copy(node.lab.keyring("vms"), &copy).unwrap();
    both.change("repair", "far");
    both.set_far_keyring("PRIV/ceph.$name.keyring");
    fs::copy(both.far.keyring("vms"), &copy).unwrap();
    both.change("repair", "shop");
}

/// The node's admin keyring has the other cluster's key.
#[test]
fn a_replaced_key_is_kept_and_comes_back_by_undo() {
    let both = TwoClusters::new(Lab::shared(), Lab::own(&[]), "admin");
    let node = &both.node;
    let foreign = both.read(FAR_KEYRING);
    node.write(ADMIN_KEYRING, &foreign);
    let repair = ["keys", "repair", "ceph-vm"];
    both.set_far_keyring("PRIV/ceph.$name.keyring");
    node.write("/etc/ceph/far.conf", &both.read(FAR_CONF));
    let ran = both.refused(&repair, "the VMs on far may look in");
    let [setting, section] = in_backticks(&ran.stderr)[..] else { panic!("{ran:?}") };
    node.append(FAR_CONF, &format!("{section}\n{setting}\n"));
    both.refused(&repair, "Ceph's programs may look in");
    node.write("/etc/ceph/far.conf", &both.read(FAR_CONF));

    // No key is replaced if it cannot be kept.
    fs::remove_dir_all(node.path("/root")).unwrap();
    assert_eq!(run(node, &["keys", "repair", "ceph-vm", "--yes"]).code, 1);
    assert!(both.read(ADMIN_KEYRING) == foreign);
    fs::create_dir(node.path("/root")).unwrap();

    let name = both.change("repair", "ceph-vm");
    let kept = "/root/ceph.client.admin.keyring.old-1";
    assert!(both.read(kept) == foreign);
    assert_eq!(node.path(kept).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let repaired = both.read(ADMIN_KEYRING);
    let newer = both.read("/etc/pve/priv/ceph/shop.keyring").replace("client.vms", "client.admin");
    node.write(ADMIN_KEYRING, &newer);
    both.refused(&["undo", &name], "changed since that run");
    node.write(ADMIN_KEYRING, &repaired);

    let undone = run(node, &["undo", &name, "--yes"]);
    assert!(undone.code == 0 && undone.stderr.contains("Ceph rejects the earlier"), "{undone:?}");
    both.paste(&format!("ceph -c {FAR_CONF} --keyring {ADMIN_KEYRING} fsid"));
    assert!(both.starts("far") && both.starts("shop"));
    assert!(run(node, &["undo", &name, "--yes"]).stdout.contains("nothing to undo"));
    json(node, "history", &["history"]);
    both.undo(node.journal().last().unwrap()["run"].as_str().unwrap());
}

#[test]
fn a_renewal_and_its_advice_reach_the_storages_cluster() {
    let both = TwoClusters::new(Lab::own(&[]), Lab::own(&[]), "admin");
    let node = &both.node;
    let exists = |user: &str| {
        [&node.lab, &both.far].map(|lab| lab.ceph(&["auth", "ls"]).contains(&format!("{user}\n")))
    };
    both.set_far_keyring("PRIV/$cluster.$name.keyring");
    node.write("/etc/pve/priv/far.client.admin.keyring", &both.read(FAR_KEYRING));
    let script = run(node, &["keys", "renew", "far", "--dry-run"]).stdout;
    both.paste(&script);
    assert_eq!(exists("client.pve-far"), [false, true]);
    both.assert_all_works();
    assert_eq!(paste(node, &script).code, 4, "a second paste makes no second user");
    both.undo(node.journal().last().unwrap()["run"].as_str().unwrap());
    assert_eq!(both.user("far"), "admin");
    both.undo(&both.change("renew", "shop"));
    both.change("renew", "far");

    // The own cluster has a user of the same name as the one that `far` no longer needs.
    node.lab.ceph(&["auth", "get-or-create", "client.pve-far"]);
    let writer = both.far.writer(&format!("rbd/vm-{}-disk-0", both.vmids[2]));
    let keys_of_far = || {
        let all = json(node, "keys", &["keys"])["storages"].take();
        all.as_array().unwrap().iter().find(|it| it["storage"] == "far").unwrap().clone()
    };
    let mut far = Value::Null;
    wait_until("the clients are known", HANG, || {
        far = keys_of_far();
        !far["unknown"].to_string().contains("just started")
    });
    let user = |name: &str| far["users"].as_array().unwrap().iter().find(|it| it["user"] == name);
    assert_eq!(user("admin").unwrap()["disks"][0]["guest"], both.vmids[2], "{far:#}");
    both.paste(user("pve-far").unwrap()["state"]["command"].as_str().unwrap());
    assert_eq!(exists("client.pve-far"), [true, false]);
    writer.stop();
    both.set_far_user("admin");
    assert_eq!(
        keys_of_far()["shared_with"].as_array().unwrap()[..],
        ["/etc/pve/priv/far.client.admin.keyring"]
    );
}

#[test]
fn advice_changes_only_the_cluster_that_it_is_about() {
    const OPTION: &str = "rbd_blocklist_expire_seconds";
    let both = TwoClusters::new(Lab::own(&[]), Lab::own(&[]), "admin");
    let (node, vmid) = (&both.node, both.vmids[2]);
    let labs = [&node.lab, &both.far];
    let set = |lab: &Lab| drop(lab.ceph(&["config", "set", "client", OPTION, "60"]));
    let is_set = || labs.map(|lab| lab.ceph(&["config", "dump"]).contains(OPTION));
    labs.into_iter().for_each(set);
    run_all(node, finding(&node.check(vmid), "blocklist-expire-set"));
    assert_eq!(is_set(), [true, false]);

    set(&both.far);
    both.set_far_user("vms");
    let report = node.check(vmid);
    let remedy = &finding(&report, "blocklist-expire-set")["remedy"];
    assert!(
        remedy["text"].as_str().unwrap().contains("add `--keyring ADMIN_KEYRING`"),
        "{remedy:#}"
    );
    let line = remedy["commands"][1].as_str().unwrap();
    // `ceph` may retry a rejected key for five minutes.
    let denied = paste(node, &format!("{line} --client_mount_timeout 2"));
    assert_ne!(denied.code, 0, "this node has no admin key of that cluster");
    both.paste(&format!("{line} --keyring {}", both.far.keyring("admin")));
    assert_eq!(is_set(), [true, false]);
    for command in OPEN_TO_STORAGE_USERS {
        both.paste(&format!("ceph -c {FAR_CONF} --id vms {command}"));
    }

    set(&both.far);
    both.set_far_user("admin");
    let doctor: Value = serde_json::from_str(&run(node, &["doctor", "--json"]).stdout).unwrap();
    let mut checks = doctor["checks"].as_array().unwrap().iter();
    let expiry = checks.find(|check| check["name"] == "blocklist-expiry").unwrap();
    paste(node, expiry["remedy"].as_str().unwrap());
    assert_eq!(is_set(), [false, false]);

    let image = format!("vm-{vmid}-disk-0");
    let id = both.far.rbd_json(&["info", &image])["id"].as_str().unwrap().to_owned();
    both.far.rbd(&["trash", "mv", &image]);
    fs::remove_file(node.path(&format!("/etc/pve/qemu-server/{vmid}.conf"))).unwrap();
    let lost = run(node, &["check", &vmid.to_string()]);
    both.paste(&in_backticks(&lost.stderr)[0].replace("POOL/ID", &format!("rbd/{id}")));
    assert!(both.starts("far"));
}

#[test]
fn qemu_reads_the_keyring_that_is_predicted_for_each_metavariable() {
    let both = TwoClusters::new(Lab::shared(), Lab::shared(), "vms");
    let (node, vmid) = (&both.node, both.vmids[2]);
    for (value, file) in [
        ("PRIV/$cluster.$name.keyring", "far.client.vms.keyring"),
        ("PRIV/$type-$id-$num", "client-vms-vms"),
        ("PRIV/${cluster}_${name}x${type}${id}${num}", "far_client.vmsxclientvmsvms"),
        ("PRIV/a,PRIV/$id2,PRIV/b", "vms2"),
    ] {
        both.set_far_keyring(value);
        assert!(!both.starts("far"), "{value}");
        assert_eq!(alarms(&node.check(vmid)), ["qemu-key-missing"], "{value}");
        node.write(&format!("/etc/pve/priv/{file}"), &both.read(FAR_KEYRING));
        assert!(both.starts("far"), "{value}");
        node.assert_healthy(vmid);
    }
    let unsure = ["host", "pid", "cctid", "home", "fsid", "data_dir", "cluster_network", "idx"];
    for value in unsure.map(|name| format!("PRIV/${name}")).into_iter().chain(["relative".into()]) {
        both.set_far_keyring(&value);
        let hook = node.run(["hook", &vmid.to_string(), "pre-start"]);
        assert_eq!(hook.code, 0, "{value}: {hook:?}");
    }
    // Our own client expands `$cluster` in other options as QEMU does.
    node.write("/etc/pve/priv/far.key", &both.far.ceph(&["auth", "get-key", "client.vms"]));
    both.set_far_keyring("PRIV/none\nkeyfile = PRIV/$cluster.key");
    assert!(both.starts("far"));
    node.assert_healthy(vmid);
}

#[test]
fn new_disks_are_created_after_a_renewal_as_before() {
    let both = TwoClusters::new(Lab::shared(), Lab::own(&[]), "admin");
    let (node, far) = (&both.node, &both.far);
    let renew = ["keys", "renew", "far"];
    let rbd = |words: &str| {
        let user = both.user("far");
        both.paste(&format!("rbd -c {FAR_CONF} --id {user} -p fresh --namespace a {words}"))
    };
    let renewed = || {
        let ran = run(node, &["keys", "renew", "far", "--yes"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        rbd(&format!("create --size 8M {}", both.user("far")));
        rbd(&format!("info {}", both.user("far")))
    };
    far.ceph(&["osd", "pool", "create", "fresh", "1"]);
    far.rbd(&["namespace", "create", "fresh/a"]);
    let config = both.read("/etc/pve/storage.cfg");
    let config = config.replace("pool rbd\n\tmonhost", "pool fresh\n\tnamespace a\n\tmonhost");
    node.write("/etc/pve/storage.cfg", &config);
    let ran = both.refused(&renew, "the pool fresh has never had an image");
    both.paste(in_backticks(&ran.stderr)[0]);

    let option = "\nrbd default data pool = pool2\n";
    node.append(FAR_CONF, &format!("[client.admin]{option}"));
    far.ceph(&["config", "set", "client.admin", "rbd_default_order", "20"]);
    let ran = both.refused(&renew, "client.pve-far: rbd_default_data_pool");
    node.append(FAR_CONF, &format!("{}{option}", in_backticks(&ran.stderr)[0]));
    let ran = both.refused(&renew, "client.pve-far: rbd_default_order");
    let [dump, set] = in_backticks(&ran.stderr)[..] else { panic!("{ran:?}") };
    assert!(both.paste(dump).contains("rbd_default_order"));
    both.paste(&set.replace("OPTION VALUE", "rbd_default_order 20"));
    let info = renewed();
    assert!(info.contains("data_pool: pool2") && info.contains("order 20"), "{info}");

    // The pool's own option names a pool that no image of the storage uses yet.
    both.set_far_keyring("PRIV/ceph/far.keyring");
    far.ceph(&["config", "rm", "client.pve-far", "rbd_default_order"]);
    far.rbd(&["config", "pool", "set", "fresh", "rbd_default_data_pool", "rbd"]);
    assert!(renewed().contains("data_pool: rbd"));
    rbd("bench --io-type write --io-total 4K pve-far-2");
}

/// In the ceph.conf of Proxmox VE, `[client]` names the keyring, which overrides `[global]`.
#[test]
fn qemu_finds_its_key_after_the_first_step_although_the_conf_is_another_clusters_copy() {
    for user in ["vms", "admin"] {
        let both = TwoClusters::new(Lab::shared(), Lab::shared(), user);
        let (node, vmid) = (&both.node, both.vmids[2]);
        let conf = fs::read_to_string(both.far.conf()).unwrap();
        let conf = conf.lines().filter(|line| !line.contains("keyring")).collect::<Vec<_>>();
        let keyring = node.path("/etc/pve/priv/$cluster.$name.keyring");
        let client = format!("[client]\n\tkeyring = {}\n", keyring.display());
        node.write(FAR_CONF, &format!("{}\n{client}", conf.join("\n")));
        assert!(!both.starts("far"));

        let report = node.check(vmid);
        let remedy = &finding(&report, "qemu-key-missing")["remedy"];
        assert!(remedy["text"].as_str().unwrap().contains(&format!("[client.{user}]")), "{remedy}");
        both.paste(&format!("{} --yes", remedy["commands"][0].as_str().unwrap()));
        both.assert_all_works();
        node.assert_healthy(vmid);
    }
}
