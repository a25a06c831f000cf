//! Tests `attach`, `detach` and guests' own scripts with the real binary and fakes of Proxmox VE's
//! programs (`tests/fakes`).

mod ignored_lines;
mod interference;
mod move_and_restore;
mod own_script;
mod script_storage;

use super::advice::{guard_of, steps_of};
use super::rescue::Guest;
use crate::common::guest::USUAL;
use crate::common::node::{DEFAULT, Node, Ran, codes, program};
use crate::common::{HANG, executable, wait_until};
use crate::examples::faults;
use nix::fcntl::{Flock, FlockArg};
use rbd_preflight::base::quote::quoted;
use serde_json::{Value, json};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const FAKES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
const OURS: &str = "local:snippets/rbd-preflight";
/// Our snippet's volume ID for a guest whose previous hookscript was `old.sh`.
const WITH_OLD: &str = "local:snippets/rbd-preflight+local+old.sh";
/// The snippet of the first release.
pub const FIRST_SNIPPET: &str =
    include_str!("../fixtures/released/0.1.0-d63060a/node/var/lib/vz/snippets/rbd-preflight");
const SHIPPED: &str = include_str!("../../hooks/rbd-preflight");
/// An administrator's own script that calls rbd-preflight.
pub const WRAPPER: &str = "#!/bin/sh\nlogger start\nexec rbd-preflight hook \"$@\"\n";
/// The legacy record of the previous hookscript of guest 517.
const LEFT_BEHIND: &str = "/etc/pve/rbd-preflight/chain/517";
const WITHOUT: &str = "#a note\ncores: 2\nname: web\nscsi0: \
    local:516/vm-516-disk-0.raw,size=1G\n\n[before]\ncores: 1\n";
const WITH: &str = "cores: 2\nhookscript: local:snippets/old.sh\nname: db\n";

/// Builds a command that runs as on a node: the fakes come first in `PATH`, and the snippet finds
/// the real binary.
fn on_node(root: &Path, program: &str, arguments: &[&str]) -> Command {
    let ours = crate::common::node::program();
    let mut command = Command::new(if program == "rbd-preflight" { &ours } else { program });
    command
        .args(arguments)
        .env("PATH", format!("{FAKES}:{}", std::env::var("PATH").unwrap()))
        .env("RBD_PREFLIGHT_ROOT", root)
        .env("RBD_PREFLIGHT", &ours)
        .env("FAKE_PEERS", root.join("peers"))
        .env_remove("PVE_MIGRATED_FROM")
        .stdin(Stdio::null());
    command
}

fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

/// Returns a script that logs each call to ROOT/calls and exits with the code in `code-PHASE`.
fn noting(root: &Path) -> String {
    let root = root.display();
    format!(
        "#!/bin/sh\necho \"$0 $* stdin=$(cat | wc -c) from=$PVE_MIGRATED_FROM\" >>{root}/calls\n\
         echo out-of-old; echo err-of-old >&2\nread -r code 2>/dev/null <{root}/code-$2 && exit \
         $code\nexit 0\n"
    )
}

/// Adds the node pve2 to pve1's file tree, at `ROOT/pve2`. It has rbd-preflight installed, shares
/// /etc/pve, and is reachable through the fake ssh.
pub fn with_second_node(root: &Path) {
    let two = root.join("pve2");
    for (node, name) in [(root, "pve1"), (&two, "pve2")] {
        std::fs::create_dir_all(node.join("usr/sbin")).unwrap();
        let _ = symlink(env!("CARGO_BIN_EXE_rbd-preflight"), node.join("usr/sbin/rbd-preflight"));
        std::fs::create_dir_all(node.join("etc/pve")).unwrap();
        let local = node.join("etc/pve/local");
        let _ = std::fs::remove_file(&local);
        symlink(format!("nodes/{name}"), local).unwrap();
    }
    std::fs::create_dir_all(two.join("var/lib/vz")).unwrap();
    for name in ["nodes", "storage.cfg", ".members", "rbd-preflight", "priv", "ceph.conf"] {
        symlink(root.join("etc/pve").join(name), two.join("etc/pve").join(name)).unwrap();
    }
    let answers = format!("#!/bin/sh\nexec env RBD_PREFLIGHT_ROOT={} \"$@\"\n", two.display());
    executable(&root.join("peers/pve2"), &answers);
}

/// A node without Ceph: pve1 in a three-node cluster where pve3 is offline.
struct Tree(tempfile::TempDir);

impl Tree {
    fn new() -> Self {
        let tree = Self(tempfile::tempdir().unwrap());
        for directory in ["nodes/pve1/qemu-server", "nodes/pve1/lxc", "nodes/pve2/qemu-server"] {
            std::fs::create_dir_all(tree.path(&format!("/etc/pve/{directory}"))).unwrap();
        }
        std::fs::create_dir_all(tree.path("/var/lib/vz")).unwrap();
        write(
            &tree.path("/etc/pve/storage.cfg"),
            "dir: local\n\tpath /var/lib/vz\n\tcontent iso,snippets\n\nrbd: ceph\n",
        );
        tree.members(0);
        with_second_node(tree.0.path());
        executable(&tree.path("/var/lib/vz/snippets/old.sh"), &noting(tree.0.path()));
        tree.guest("pve1/qemu-server/516", WITHOUT);
        tree.guest("pve1/qemu-server/517", WITH);
        tree.guest(
            "pve1/lxc/520",
            "arch: amd64\nhookscript: local:snippets/old.sh\nhostname: ct\n",
        );
        tree.guest("pve2/qemu-server/600", "cores: 1\n");
        tree
    }

    /// Writes the member list as pmxcfs does. `third` is pve3's `online` flag.
    fn members(&self, third: u8) {
        let node = |number: u8, online: u8| {
            format!(
                r#""pve{number}":{{"id":{number},"online":{online},"ip":"10.77.0.{}"}}"#,
                number + 1
            )
        };
        let nodes = [node(1, 1), node(2, 1), node(3, third)].join(",");
        let members =
            format!(r#"{{"nodename":"pve1","cluster":{{"quorate":1}},"nodelist":{{{nodes}}}}}"#);
        write(&self.path("/etc/pve/.members"), &members);
    }

    /// Like `run`, but on the node pve2.
    fn on_second(&self, program: &str, arguments: &[&str]) -> Ran {
        Ran::of(on_node(&self.path("/pve2"), program, arguments))
    }

    /// Moves a VM's config to another node, as HA and an offline migration do.
    fn move_vm(&self, vmid: u32, from: &str, to: &str) {
        let file =
            |node: &str| self.path(&format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"));
        std::fs::rename(file(from), file(to)).unwrap();
    }

    fn path(&self, absolute: &str) -> PathBuf {
        self.0.path().join(absolute.trim_start_matches('/'))
    }

    fn read(&self, absolute: &str) -> String {
        std::fs::read_to_string(self.path(absolute)).unwrap_or_default()
    }

    fn guest(&self, place: &str, config: &str) {
        write(&self.path(&format!("/etc/pve/nodes/{place}.conf")), config);
    }

    fn config(&self, vmid: u32) -> String {
        let kind = if vmid == 520 { "lxc" } else { "qemu-server" };
        self.read(&format!("/etc/pve/nodes/pve1/{kind}/{vmid}.conf"))
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Ran {
        Ran::of(on_node(self.0.path(), program, arguments))
    }

    /// Runs a command and asserts that it succeeds.
    fn good(&self, program: &str, arguments: &[&str]) -> Ran {
        let ran = self.run(program, arguments);
        assert_eq!(ran.code, 0, "{program} {arguments:?}: {ran:?}");
        ran
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let ran = self.run("rbd-preflight", arguments);
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    /// Returns the calls of the guest's own script, and clears their log.
    fn calls(&self) -> Vec<String> {
        let calls = self
            .read("/calls")
            .replace(&format!("{}/var/lib/vz/snippets/", self.0.path().display()), "");
        write(&self.path("/calls"), "");
        calls.lines().map(str::to_owned).collect()
    }
}

#[test]
fn a_life_with_the_hook_leaves_the_config_as_it_was() {
    let tree = Tree::new();
    for (tool, vmid) in [("qm", 516), ("qm", 517), ("pct", 520)] {
        let (number, before) = (vmid.to_string(), tree.config(vmid));
        tree.good("rbd-preflight", &["attach", &number, "--yes"]);
        let ours = if vmid == 516 { OURS } else { WITH_OLD };
        assert!(
            tree.config(vmid).contains(&format!("hookscript: {ours}\n")),
            "{}",
            tree.config(vmid)
        );
        tree.good(tool, &["start", &number]);
        tree.good(tool, &["stop", &number]);
        let calls = tree.calls();
        let phases = ["pre-start", "post-start", "pre-stop", "post-stop"];
        let expected = phases.map(|phase| format!("old.sh {vmid} {phase} stdin=0 from="));
        assert_eq!(calls, if vmid == 516 { &[][..] } else { &expected }, "{vmid}");
        tree.good("rbd-preflight", &["detach", &number, "--yes"]);
        assert_eq!(tree.config(vmid), before, "{vmid}");
    }
    let kept = std::fs::read_dir(tree.path("/etc/pve/rbd-preflight")).unwrap().flatten();
    assert_eq!(kept.map(|entry| entry.file_name()).collect::<Vec<_>>(), ["attach-records"]);
}

#[test]
fn history_tells_what_was_attached_and_detached_and_undo_names_the_way_back() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    tree.good("rbd-preflight", &["detach", "517", "--yes"]);
    let history = tree.json(&["history", "--json"]);
    assert_eq!(faults("docs/report.schema.json", "history", &history), "", "{history:#}");
    let runs = history["runs"].as_array().unwrap();
    let of_517: Vec<&Value> = runs.iter().filter(|run| run["guest"] == 517).collect();
    let [attached, detached] = of_517[..] else { panic!("{history:#}") };
    let change = &attached["changes"][0];
    assert_eq!(change["before"]["hookscript"], "local:snippets/old.sh");
    assert_eq!(change["change"]["hookscript"], WITH_OLD);
    assert_eq!((&change["result"]["result"], runs.len()), (&Value::from("done"), 3), "{history:#}");
    for (run, command) in
        [(attached, "rbd-preflight detach 517"), (detached, "rbd-preflight attach 517")]
    {
        let told = tree.good("rbd-preflight", &["undo", run["run"].as_str().unwrap()]);
        assert!(told.stdout.contains(&format!("`{command}` takes it back")), "{told:?}");
    }
}

#[test]
fn the_snippet_is_what_pve_takes() {
    let tree = Tree::new();
    let snippet = tree.path("/var/lib/vz/snippets/rbd-preflight");
    let target = tree.path("/target");
    write(&target, "#!/bin/sh\nexec rbd-preflight hook \"$@\"\n");
    symlink(&target, &snippet).unwrap();
    let ran = tree.run("rbd-preflight", &["attach", "516", "--yes"]);
    assert_eq!(ran.code, 1, "a link to what may be anybody's: {ran:?}");
    std::fs::remove_file(&snippet).unwrap();
    symlink("/nonexistent", &snippet).unwrap();
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    let meta = std::fs::symlink_metadata(&snippet).unwrap();
    assert!(meta.is_file() && meta.permissions().mode() & 0o777 == 0o755, "{meta:?}");
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/hooks/rbd-preflight");
    assert_eq!(std::fs::read(&snippet).unwrap(), std::fs::read(shipped).unwrap());

    write(&tree.path("/var/lib/vz/snippets/rbd-preflight+local+old.sh"), "#!/bin/sh\necho mine\n");
    let ran = tree.run("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(ran.code == 1 && ran.stderr.contains("not from rbd-preflight"), "{ran:?}");
    assert_eq!(tree.config(517), WITH);
}

/// The package runs this command when it is installed.
#[test]
fn the_installation_places_the_snippet_over_nothing_but_a_released_one() {
    let tree = Tree::new();
    let place = ["attach", "--snippet-only", "--yes"];
    let local = "dir: local\n\tpath /var/lib/vz\n\tcontent iso\n\tcontent-dirs snippets=hooks\n";
    write(&tree.path("/etc/pve/storage.cfg"), local);
    let members = tree.read("/etc/pve/.members");
    write(&tree.path("/etc/pve/.members"), &members.replace("\"quorate\":1", "\"quorate\":0"));
    let file = "/var/lib/vz/hooks/rbd-preflight";
    tree.good("rbd-preflight", &["attach", "--snippet-only", "--dry-run"]);
    assert_eq!(tree.run("rbd-preflight", &place[..2]).code, 2);
    assert!(!tree.path(file).exists());
    tree.good("rbd-preflight", &place);
    assert!(!tree.path("/peers/log").exists(), "no other node is asked");
    write(&tree.path("/etc/pve/.members"), &members);
    tree.good("qm", &["set", "516", "--hookscript", OURS]);
    tree.good("qm", &["start", "516"]);
    tree.good("qm", &["stop", "516"]);
    let edited = format!("{SHIPPED}# mine\n");
    for (before, code, after) in
        [(FIRST_SNIPPET, 0, SHIPPED), (WRAPPER, 1, WRAPPER), (&edited, 1, &edited)]
    {
        write(&tree.path(file), before);
        let ran = tree.run("rbd-preflight", &place);
        assert_eq!((ran.code, tree.read(file).as_str()), (code, after), "{ran:?}");
    }
    std::fs::remove_file(tree.path(file)).unwrap();
    symlink("/nonexistent", tree.path(file)).unwrap();
    assert_eq!(tree.run("rbd-preflight", &place).code, 1);
    assert!(tree.path(file).is_symlink());
}

/// Returns the config of a VM with an RBD disk. The UUID distinguishes it from other VMs with the
/// same VMID.
fn vm_with_uuid(digit: char) -> String {
    format!(
        "{DISK}smbios1: uuid={}\n",
        "00000000-0000-4000-8000-00000000000x".replace('x', &digit.to_string())
    )
}

fn timer_command() -> Vec<&'static str> {
    let unit = include_str!("../../packaging/rbd-preflight-attach.service");
    let command = unit.lines().find_map(|it| it.strip_prefix("ExecStart=/usr/sbin/rbd-preflight "));
    command.unwrap().split(' ').collect()
}

#[test]
fn a_new_node_gets_every_copy_that_a_guest_names_from_the_installation_and_from_the_timer() {
    for command in [vec!["attach", "--snippet-only", "--yes"], timer_command()] {
        let tree = Tree::new();
        let nas = format!(
            "dir: nas\n\tpath /mnt/nas\n\tshared 1\n\n{}",
            tree.read("/etc/pve/storage.cfg")
        );
        write(&tree.path("/etc/pve/storage.cfg"), &nas);
        executable(&tree.path("/mnt/nas/snippets/own.sh"), &noting(tree.0.path()));
        let config =
            format!("hookscript: {OURS}+nas+own.sh\n\n[before]\nhookscript: {OURS}+nas+then.sh\n");
        tree.guest("pve2/qemu-server/600", &config);
        tree.guest("pve2/lxc/601", &format!("hookscript: {OURS}+nas+ct.sh\n"));
        let copies = || {
            ["own", "then", "ct"]
                .map(|name| tree.read(&format!("/var/lib/vz/snippets/rbd-preflight+nas+{name}.sh")))
        };
        let unconfirmed = &command[..command.len() - 1];
        tree.good("rbd-preflight", &[unconfirmed, &["--dry-run"]].concat());
        assert_eq!(tree.run("rbd-preflight", unconfirmed).code, 2);
        assert_eq!(copies(), [""; 3]);
        let _ = std::fs::remove_file(tree.path("/peers/log"));
        tree.good("rbd-preflight", &command);
        assert_eq!(copies(), [SHIPPED; 3], "{command:?}");
        assert!(!tree.path("/peers/log").exists(), "no other node is asked");
        tree.move_vm(600, "pve2", "pve1");
        tree.good("qm", &["start", "600"]);
        tree.good("qm", &["stop", "600"]);
        assert_eq!(tree.calls().len(), 4);
    }
}

#[test]
fn nothing_that_is_wrong_with_one_copy_or_with_the_cluster_keeps_a_node_from_getting_the_others() {
    for (command, code) in [(vec!["attach", "--snippet-only", "--yes"], 1), (timer_command(), 4)] {
        let tree = Tree::new();
        let storages = "dir: absent\n\tpath /absent\n\nnfs: nas\n\tpath /mnt/nas\n\
            \tserver 127.0.0.1\n\texport /e\n\ndir: disk\n\tpath /mnt/disk\n\tis_mountpoint 1\n";
        write(&tree.path("/etc/pve/storage.cfg"), storages);
        write(&tree.path("/proc/self/mountinfo"), "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
        let unmounted = ["/mnt/nas", "/mnt/disk"].map(|point| tree.path(point));
        unmounted.iter().for_each(|point| std::fs::create_dir_all(point).unwrap());
        for (vmid, storage) in (600..).zip(["absent", "nas", "disk", "removed", "local"]) {
            let config = format!("hookscript: {storage}:snippets/rbd-preflight+nas+own.sh\n");
            tree.guest(&format!("pve2/qemu-server/{vmid}"), &config);
        }
        tree.guest("pve2/qemu-server/610", &format!("hookscript: {OURS}\n"));
        executable(&tree.path("/var/lib/vz/snippets/rbd-preflight"), WRAPPER);
        let members = tree.read("/etc/pve/.members");
        write(&tree.path("/etc/pve/.members"), &members.replace("\"quorate\":1", "\"quorate\":0"));
        let ran = tree.run("rbd-preflight", &command);
        assert_eq!(tree.read("/var/lib/vz/snippets/rbd-preflight+nas+own.sh"), SHIPPED, "{ran:?}");
        assert_eq!(tree.read("/var/lib/vz/snippets/rbd-preflight"), WRAPPER);
        assert!(unmounted.iter().all(|point| !point.join("snippets").exists()), "{ran:?}");
        assert!(ran.code == code && ran.stderr.contains("/absent/snippets/"), "{ran:?}");
    }
}

#[test]
fn the_timer_attaches_each_guest_at_most_once() {
    let command = timer_command();
    let tree = Tree::new();
    let vm = |vmid: u32, text: &str| tree.guest(&format!("pve1/qemu-server/{vmid}"), text);
    let after_timer = || -> Vec<u32> {
        tree.good("rbd-preflight", &command);
        (530..=537).filter(|vmid| tree.config(*vmid).contains(OURS)).collect()
    };
    let config = vm_with_uuid('1');
    (530..=537).for_each(|vmid| vm(vmid, &config));
    vm(531, &format!("{config}template: 1\n"));
    vm(532, &format!("lock: clone\n{config}"));
    write(&tree.path("/etc/pve/rbd-preflight.yaml"), "guests: {533: off, 537: {read_only: yes}}");
    tree.good("rbd-preflight", &["detach", "534"]);
    tree.good("rbd-preflight", &["attach", "535", "--yes"]);
    vm(535, &config);
    // Attached with `qm set`, or as the clone of an attached guest.
    vm(536, &format!("hookscript: {OURS}\n{config}"));
    assert_eq!(after_timer(), [530, 536]);

    // Terraform removes the hookscript.
    [530, 536].into_iter().for_each(|vmid| vm(vmid, &config));
    std::fs::remove_file(tree.path("/peers/log")).unwrap();
    assert_eq!(after_timer(), [0; 0]);
    assert!(!tree.path("/peers/log").exists(), "without a new guest, no other node is asked");
    tree.move_vm(530, "pve1", "pve2");
    assert_eq!(tree.on_second("rbd-preflight", &command).stdout, "No new guests to attach.\n");
    tree.move_vm(530, "pve2", "pve1");

    // Another guest reuses the VMID, and the clone finishes. The timer runs all the checks of
    // `attach`.
    vm(530, &vm_with_uuid('2'));
    vm(532, &config);
    std::fs::rename(tree.path("/peers/pve2"), tree.path("/peers/away")).unwrap();
    assert_eq!(tree.run("rbd-preflight", &command).code, 4);
    std::fs::rename(tree.path("/peers/away"), tree.path("/peers/pve2")).unwrap();
    assert_eq!(after_timer(), [530, 532]);
    // The earlier guest is restored from a backup.
    vm(530, &config);
    assert_eq!(after_timer(), [532]);

    // Once attached, this guest could not start on pve3, which is offline and cannot receive the
    // snippet.
    vm(530, &format!("hookscript: local:snippets/old.sh\n{}", vm_with_uuid('3')));
    assert_eq!(after_timer(), [532]);
    let members = tree.read("/etc/pve/.members");
    let (two_nodes, _) = members.split_once(r#","pve3""#).unwrap();
    write(&tree.path("/etc/pve/.members"), &(two_nodes.to_owned() + "}}"));
    assert_eq!(after_timer(), [530, 532]);
}

#[test]
fn a_guest_that_is_detached_while_the_timer_asks_the_other_nodes_stays_so() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/530", &vm_with_uuid('1'));
    let detach = format!("{} detach 530 </dev/null >/dev/null\nexec env", quoted(program()));
    let peer = tree.read("/peers/pve2").replace("exec env", &detach);
    executable(&tree.path("/peers/pve2"), &peer);
    let ran = tree.good("rbd-preflight", &["attach", "--all", "--new", "--yes"]);
    assert!(ran.stdout.contains("skipped: it has just been attached or detached"), "{ran:?}");
    assert_eq!(tree.config(530), vm_with_uuid('1'));
}

#[test]
fn templates_are_named_before_they_are_attached_and_a_missing_storage_is_not_no_disk() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/530", &format!("{DISK}template: 1\n"));
    tree.guest("pve1/qemu-server/531", "scsi0: gone:vm-531-disk-0\n");
    let warning = "Warning: 530 is a template. Clones inherit the hookscript, and Terraform";
    let dry = tree.good("rbd-preflight", &["attach", "--all", "--dry-run"]).stdout;
    assert!(dry.contains(warning), "{dry}");
    let unknown = "VM 531: it is not known whether it has RBD disks: the storage `gone` of scsi0";
    assert!(dry.contains(unknown), "{dry}");
    let attach = ["attach", "--all", "--yes"];
    assert!(tree.good("rbd-preflight", &attach).stderr.contains(warning));
    assert!(tree.config(530).contains(OURS));
    assert_eq!(tree.good("rbd-preflight", &attach).stderr, "", "it is attached already");
}

#[test]
fn the_snippet_goes_where_the_storage_keeps_snippets() {
    let tree = Tree::new();
    std::fs::create_dir_all(tree.path("/srv/x")).unwrap();
    std::fs::create_dir_all(tree.path("/pve2/srv/x")).unwrap();
    let more = "\ndir: other\n\tpath /srv/x\n\tcontent snippets\n\tcontent-dirs snippets=hooks\n\
                \ncephfs: cfs\n\tpath /mnt/pve/cfs\n\tcontent snippets\n";
    write(&tree.path("/etc/pve/storage.cfg"), &(tree.read("/etc/pve/storage.cfg") + more));
    let ran = tree.good("rbd-preflight", &["attach", "516", "--storage", "other", "--yes"]);
    assert!(tree.path("/srv/x/hooks/rbd-preflight").is_file(), "{ran:?}");
    assert!(tree.config(516).contains("hookscript: other:snippets/rbd-preflight\n"));
    tree.good("qm", &["start", "516"]);
    tree.good("qm", &["stop", "516"]);
    let ran = tree.run("rbd-preflight", &["attach", "516", "--storage", "cfs", "--yes"]);
    assert!(ran.code == 1 && ran.stderr.contains("is the storage cfs mounted?"), "{ran:?}");
    std::fs::create_dir_all(tree.path("/mnt/pve/cfs")).unwrap();
    symlink(tree.path("/mnt"), tree.path("/pve2/mnt")).unwrap();
    let ran = tree.good("rbd-preflight", &["attach", "516", "--storage", "cfs", "--yes"]);
    assert!(ran.stdout.contains("cfs is a network storage (cephfs)"), "{ran:?}");
    for storage in ["ceph", "none"] {
        let ran = tree.run("rbd-preflight", &["attach", "516", "--storage", storage, "--yes"]);
        assert_eq!(ran.code, 2, "{ran:?}");
    }
}

#[test]
fn a_second_time_changes_nothing_and_asks_nothing() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    let before =
        (tree.config(516), tree.config(517), tree.read("/fakes.log").matches("set").count());
    let ran = tree.good("rbd-preflight", &["attach", "517", "516", "517"]);
    assert!(
        ran.stdout.contains("already attached; it also calls local:snippets/old.sh"),
        "{ran:?}"
    );
    assert_eq!(
        (tree.config(516), tree.config(517), tree.read("/fakes.log").matches("set").count()),
        before
    );
    tree.good("rbd-preflight", &["detach", "516", "517", "--yes"]);
    let ran = tree.good("rbd-preflight", &["detach", "516", "517"]);
    assert_eq!(ran.stdout.matches("not attached").count(), 2, "{ran:?}");
    assert_eq!(tree.config(517), WITH);
}

#[test]
fn nothing_is_changed_without_a_yes() {
    let tree = Tree::new();
    assert_eq!(tree.run("rbd-preflight", &["attach", "517"]).code, 2);
    let dry = tree.good("rbd-preflight", &["attach", "517", "--dry-run"]);
    assert_eq!(tree.config(517), WITH);
    assert!(!tree.path("/etc/pve/rbd-preflight").exists());
    assert!(!tree.path("/var/lib/vz/snippets/rbd-preflight").exists());
    let command_in = |dry: &Ran| {
        let lines: Vec<&str> = dry.stdout.lines().filter(|line| !line.starts_with('#')).collect();
        let [line] = lines[..] else { panic!("{dry:?}") };
        line.to_owned()
    };
    // `qm set` alone would name a snippet that no node has yet.
    assert_eq!(command_in(&dry), "rbd-preflight attach 517 --yes");
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("rbd-preflight", &["detach", "517", "--yes"]);
    let line = &command_in(&tree.good("rbd-preflight", &["attach", "517", "--dry-run"]));
    assert_eq!(steps_of(line), format!("qm set 517 --hookscript {WITH_OLD}"));
    let guard = guard_of(line);
    let test: Vec<&str> = guard.split(' ').skip(1).collect();
    tree.good("rbd-preflight", &test);
    // If the hookscript has changed since the dry run, pasting the line would replace the new one.
    tree.guest("pve1/qemu-server/517", &WITH.replace("old.sh", "new.sh"));
    assert_eq!(tree.run("rbd-preflight", &test).code, 4);
    tree.guest("pve1/qemu-server/517", WITH);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert_eq!(tree.run("rbd-preflight", &["detach", "517"]).code, 2);
    let dry = tree.good("rbd-preflight", &["detach", "--all", "--dry-run"]);
    assert!(dry.stdout.contains("qm set 517 --hookscript local:snippets/old.sh'\n"), "{dry:?}");
    assert!(tree.config(517).contains(WITH_OLD));
}

#[test]
fn disks_are_told_to_pause_the_guest_and_keep_their_other_options() {
    let tree = Tree::new();
    let disk = "scsi0: ceph:vm-518-disk-0,iothread=1,size=32G";
    let config = format!("cores: 2\nscsi1: local:518/disk.raw,size=1G\n{disk}\n");
    tree.guest("pve1/qemu-server/518", &config);
    let attach = ["attach", "518", "--pause-on-error", "--yes"];
    // The dry run prints `qm set` only once every node has the snippet.
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    // If the config has changed since the dry run, the printed command must not overwrite it.
    let dry =
        tree.good("rbd-preflight", &["attach", "518", "--pause-on-error", "--dry-run"]).stdout;
    let steps = steps_of(dry.lines().find(|line| line.contains("--scsi0")).unwrap());
    tree.guest("pve1/qemu-server/518", &config.replace("disk-0", "disk-7"));
    let words: Vec<&str> = steps.split(' ').skip(1).take_while(|word| *word != "&&").collect();
    let ran = tree.run("qm", &words);
    assert!(ran.code != 0 && ran.stderr.contains("modified configuration"), "{ran:?}");
    tree.guest("pve1/qemu-server/518", &config);

    let ran = tree.good("rbd-preflight", &attach);
    assert!(ran.stdout.contains("attached; it pauses on an I/O error of a disk"), "{ran:?}");
    assert!(ran.stdout.contains("HA considers it running"), "{ran:?}");
    let changed = tree.config(518);
    assert!(changed.contains(&format!("{disk},werror=stop,rerror=stop\n")), "{changed}");
    assert!(changed.contains("scsi1: local:518/disk.raw,size=1G\n"), "{changed}");
    let history = tree.json(&["history", "518", "--json"]);
    let run = &history["runs"][0];
    assert_eq!(run["changes"][0]["before"]["scsi0"], disk["scsi0: ".len()..], "{history:#}");
    let undo = tree.good("rbd-preflight", &["undo", run["run"].as_str().unwrap()]).stdout;
    assert!(
        undo.contains("`rbd-preflight detach 518` takes it back; the guest still pauses"),
        "{undo}"
    );
    let ran = tree.good("rbd-preflight", &attach[..3]);
    assert!(ran.stdout.contains("already attached"), "{ran:?}");
    assert_eq!(tree.config(518), changed);
    // Also try a guest that is already attached, and a container, which cannot pause.
    tree.guest("pve1/qemu-server/518", &changed.replace(",werror=stop,rerror=stop", ""));
    tree.good("rbd-preflight", &attach);
    assert_eq!(tree.config(518), changed);
    tree.good("rbd-preflight", &["attach", "520", "--pause-on-error", "--yes"]);
    assert!(!tree.config(520).contains("werror"));
}

#[test]
fn guests_of_other_nodes_and_without_rbd_disks_are_skipped_with_a_word() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/518", "scsi0: ceph:vm-518-disk-0\n");
    tree.guest("pve1/qemu-server/519", "lock: backup\nscsi0: ceph:vm-519-disk-0\n");
    let ran = tree.good("rbd-preflight", &["attach", "600", "--yes"]);
    assert!(
        ran.stdout.contains("skipped: it is on pve2: run `rbd-preflight attach 600` there"),
        "{ran:?}"
    );
    assert!(!tree.path("/var/lib/vz/snippets/rbd-preflight").exists(), "nobody needs it");
    let report = tree.json(&["attach", "--all", "--yes", "--json"]);
    let rows: Vec<_> = report["guests"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (&row["vmid"], &row["outcome"]))
        .collect();
    let rows: Vec<String> =
        rows.into_iter().map(|(vmid, outcome)| format!("{vmid} {outcome}")).collect();
    let expected = ["516 skipped", "517 skipped", "518 done", "519 refused", "520 skipped"];
    assert_eq!(
        rows.iter().map(|row| row.replace('"', "")).collect::<Vec<_>>(),
        expected,
        "{report:#}"
    );
    assert!(report["notes"][0].as_str().unwrap().contains("1 guest"), "{report:#}");
    tree.good("rbd-preflight", &["detach", "--all", "--yes"]);
    assert_eq!(tree.config(518), "scsi0: ceph:vm-518-disk-0\n");
}

#[test]
fn detach_counts_only_the_attached_guests_of_other_nodes() {
    let tree = Tree::new();
    let detach = || tree.good("rbd-preflight", &["detach", "--all", "--yes"]).stdout;
    tree.guest("pve2/qemu-server/601", "hookscript: local:snippets/old.sh\n");
    assert_eq!(detach(), "No guests to change.\n");
    tree.guest("pve2/lxc/602", &format!("hookscript: {WITH_OLD}\n"));
    assert!(detach().contains("On other nodes: 1 guest;"), "{}", detach());
}

/// Those guests may move to this node, and Proxmox VE does not start a guest whose hookscript is
/// missing.
#[test]
fn attaching_all_guests_puts_the_snippet_where_guests_of_other_nodes_ask_for_it_too() {
    let tree = Tree::new();
    let names = || -> Vec<String> {
        let files = std::fs::read_dir(tree.path("/var/lib/vz/snippets")).unwrap().flatten();
        let mut names: Vec<String> =
            files.map(|file| file.file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    tree.guest("pve2/qemu-server/601", &format!("hookscript: {WITH_OLD}\n"));
    tree.guest("pve2/lxc/602", "hookscript: nas:snippets/rbd-preflight+nas+x\n");
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    assert_eq!(names(), ["old.sh", "rbd-preflight"]);
    tree.good("rbd-preflight", &["attach", "--all", "--yes"]);
    assert_eq!(names(), ["old.sh", "rbd-preflight", "rbd-preflight+local+old.sh"]);
}

/// Proxmox VE does not start a guest on, or migrate it to, a node that lacks the guest's
/// hookscript.
#[test]
fn an_attached_guest_starts_on_every_node() {
    let tree = Tree::new();
    let ran = tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    assert!(ran.stdout.contains("pve3") && ran.stdout.contains("the node is offline"), "{ran:?}");
    executable(&tree.path("/pve2/var/lib/vz/snippets/old.sh"), &noting(tree.0.path()));
    for vmid in [516, 517] {
        tree.move_vm(vmid, "pve1", "pve2");
        for command in ["start", "stop"] {
            let ran = tree.on_second("qm", &[command, &vmid.to_string()]);
            assert!(ran.code == 0 && !ran.stderr.contains("does not exist"), "{vmid}: {ran:?}");
        }
        tree.move_vm(vmid, "pve2", "pve1");
    }
    let report = tree.json(&["attach", "516", "--yes", "--json"]);
    let nodes = report["nodes"].as_array().unwrap();
    let rows = nodes
        .iter()
        .map(|node| format!("{} {} {}", node["node"], node["snippet"], node["program"]));
    let rows: Vec<String> = rows.map(|row| row.replace('"', "")).collect();
    assert_eq!(rows, ["pve2 present present", "pve3 unknown unknown"], "{report:#}");
    assert_eq!(report["snippet"], report["snippets"][0], "as the first release had it");
    assert!(!tree.read("/fakes.log").contains("pvesh"), "a Perl program takes a second to begin");
}

#[test]
fn no_guest_is_attached_while_an_online_node_lacks_something() {
    let tree = Tree::new();
    let program = tree.path("/pve2/usr/sbin/rbd-preflight");
    std::fs::remove_file(&program).unwrap();
    let refused = |what: &str, wanted: &str| {
        let before = tree.config(516);
        let ran = tree.run("rbd-preflight", &["attach", "516", "--yes"]);
        assert!(ran.code == 4 && ran.stdout.contains(wanted), "{what}: {ran:?}");
        assert!(ran.stdout.contains("--even-if-missing"), "{what}: {ran:?}");
        assert_eq!(tree.config(516), before, "{what}");
    };
    refused(
        "no program",
        "scp -o HostKeyAlias=pve2 /usr/sbin/rbd-preflight root@10.77.0.3:/usr/sbin/rbd-preflight",
    );
    // If the guest is attached anyway, it still starts on that node, but without a check.
    tree.good("rbd-preflight", &["attach", "516", "--yes", "--even-if-missing"]);
    tree.move_vm(516, "pve1", "pve2");
    let mut command = on_node(&tree.path("/pve2"), "qm", &["start", "516"]);
    command.env("RBD_PREFLIGHT", "/nonexistent");
    let ran = Ran::of(command);
    assert!(ran.code == 0, "{ran:?}");
    assert_eq!(ran.stdout.matches("not installed on this node").count(), 1, "{ran:?}");
    let mut command = on_node(&tree.path("/pve2"), "qm", &["stop", "516"]);
    command.env("RBD_PREFLIGHT", "/nonexistent");
    let ran = Ran::of(command);
    assert!(ran.code == 0 && !ran.stdout.contains("rbd-preflight"), "{ran:?}");
    tree.move_vm(516, "pve2", "pve1");
    tree.good("rbd-preflight", &["detach", "516", "--yes"]);

    symlink(env!("CARGO_BIN_EXE_rbd-preflight"), &program).unwrap();
    let snippet = tree.path("/pve2/var/lib/vz/snippets/rbd-preflight");
    write(&snippet, "#!/bin/sh\necho mine\n");
    refused("somebody else's file", "not from rbd-preflight");
    write(&snippet, WRAPPER);
    refused("a file that only has our name in it", "has been edited");
    executable(&snippet, WRAPPER);
    refused("the same, ready to run", "has been edited");
    assert_eq!(std::fs::read_to_string(&snippet).unwrap(), WRAPPER);
    executable(&snippet, FIRST_SNIPPET);
    let ran = tree.good("rbd-preflight", &["attach", "516", "--dry-run"]);
    assert!(ran.stdout.contains(&format!("pve2: {OURS}: there\n")), "{ran:?}");
    std::fs::remove_dir_all(tree.path("/pve2/var/lib/vz")).unwrap();
    refused("no such storage there", "/var/lib/vz/snippets/rbd-preflight cannot be put there");
    std::fs::remove_file(tree.path("/peers/pve2")).unwrap();
    refused("no answer", "No route to host");
}

/// `cargo install` puts the binary in a directory that Proxmox VE does not search.
#[test]
fn no_guest_is_attached_where_the_hook_does_not_find_the_program() {
    let tree = Tree::new();
    let program = tree.path("/usr/sbin/rbd-preflight");
    std::fs::remove_file(&program).unwrap();
    let ran = tree.run("rbd-preflight", &["attach", "516", "--yes"]);
    // The path is quoted if it contains a space.
    let (line, ours) = (ran.stdout.lines().next().unwrap(), env!("CARGO_BIN_EXE_rbd-preflight"));
    let install = line.contains("`install ")
        && line.contains(ours)
        && line.ends_with(" /usr/sbin/rbd-preflight`");
    assert!(ran.code == 4 && install, "{ran:?}");
    assert_eq!(tree.config(516), WITHOUT);
    std::fs::create_dir_all(tree.path("/root/.cargo/bin")).unwrap();
    symlink(env!("CARGO_BIN_EXE_rbd-preflight"), tree.path("/root/.cargo/bin/rbd-preflight"))
        .unwrap();
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
}

/// The other node sees the snippet that this node writes. If the storage is not mounted there,
/// nothing is written below its mount point.
#[test]
fn a_shared_storage_is_written_once() {
    let tree = Tree::new();
    let nas = "\ndir: nas\n\tpath /mnt/nas\n\tcontent snippets\n\tshared 1\n";
    write(&tree.path("/etc/pve/storage.cfg"), &(tree.read("/etc/pve/storage.cfg") + nas));
    for node in ["/mnt/nas", "/pve2/mnt/nas"] {
        std::fs::create_dir_all(tree.path(node)).unwrap();
    }
    let attach = ["attach", "516", "--storage", "nas", "--yes"];
    let ran = tree.run("rbd-preflight", &attach);
    assert!(
        ran.code == 4 && ran.stdout.contains("is the storage nas mounted on that node?"),
        "{ran:?}"
    );
    assert_eq!(tree.config(516), WITHOUT);
    std::fs::remove_dir(tree.path("/pve2/mnt/nas")).unwrap();
    symlink(tree.path("/mnt/nas"), tree.path("/pve2/mnt/nas")).unwrap();
    tree.good("rbd-preflight", &attach);
}

#[test]
fn the_own_scripts_failure_means_what_it_means_to_pve() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    write(&tree.path("/code-pre-start"), "7\n");
    let ran = tree.run("qm", &["start", "517"]);
    assert!(
        ran.code == 255 && ran.stderr.contains("517 pre-start' failed: exit code 7"),
        "{ran:?}"
    );
    assert!(ran.stdout.contains("out-of-old") && ran.stdout.contains("err-of-old"), "{ran:?}");
    assert!(tree.run("qm", &["status", "517"]).stdout.contains("stopped"));
    std::fs::remove_file(tree.path("/code-pre-start")).unwrap();
    for phase in ["post-start", "pre-stop", "post-stop"] {
        write(&tree.path(&format!("/code-{phase}")), "7\n");
    }
    let ran = tree.good("qm", &["start", "517"]);
    assert!(ran.stdout.contains("hookscript error for 517 on post-start"), "{ran:?}");
    let ran = tree.good("qm", &["stop", "517"]);
    for phase in ["pre-stop", "post-stop"] {
        assert!(ran.stdout.contains(&format!("hookscript error for 517 on {phase}")), "{ran:?}");
    }
    assert!(ran.stdout.contains("local:snippets/old.sh failed: exit code 7"), "{ran:?}");
    // A missing script of the guest fails the start, as it would without rbd-preflight.
    std::fs::remove_file(tree.path("/var/lib/vz/snippets/old.sh")).unwrap();
    let ran = tree.run("qm", &["start", "517"]);
    assert!(
        ran.code == 255 && ran.stdout.contains("script 'local:snippets/old.sh' does not exist"),
        "{ran:?}"
    );
}

#[test]
fn a_script_that_calls_our_hook_is_called_once() {
    let tree = Tree::new();
    let old = tree.path("/var/lib/vz/snippets/old.sh");
    let again =
        format!("{}rbd-preflight+local+old.sh", tree.path("/var/lib/vz/snippets/").display());
    executable(&old, &noting(tree.0.path()).replace("exit 0\n", &format!("exec {again} \"$@\"\n")));
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let ran = tree.good("qm", &["start", "517"]);
    assert!(ran.stdout.contains("it is not run again"), "{ran:?}");
    tree.good("qm", &["stop", "517"]);
    assert_eq!(tree.calls().len(), 4);
    // A copy of our snippet under another name is not taken for the guest's own script.
    tree.guest("pve1/qemu-server/518", "hookscript: local:snippets/copy\n");
    std::fs::copy(&again, tree.path("/var/lib/vz/snippets/copy")).unwrap();
    tree.good("rbd-preflight", &["attach", "518", "--yes"]);
    assert!(tree.config(518).contains(&format!("hookscript: {OURS}\n")));
    // The hook does not run the copy even if its name was put into the snippet's by hand.
    std::fs::copy(&again, tree.path("/var/lib/vz/snippets/rbd-preflight+local+copy")).unwrap();
    tree.guest("pve1/qemu-server/518", "hookscript: local:snippets/rbd-preflight+local+copy\n");
    let ran = tree.good("qm", &["start", "518"]);
    assert!(ran.stdout.contains("is this hook itself"), "{ran:?}");
    tree.good("qm", &["stop", "518"]);
}

#[test]
fn a_watchdog_that_the_own_script_has_begun_restarts_the_guest_with_that_script() {
    let tree = Tree::new();
    let root = tree.0.path().display();
    let watchdog = format!(
        "env >>{root}/environment\n\
        if [ $2 = post-start ] && mkdir {root}/watchdog; then\n\
        (until [ -e {root}/restart ] || [ ! -e {root} ]; do sleep 0.1; done\n\
        qm stop $1; qm start $1; touch {root}/restarted) >/dev/null 2>&1 &\nfi\nexit 0\n"
    );
    let script = noting(tree.0.path()).replace("exit 0\n", &watchdog);
    executable(&tree.path("/var/lib/vz/snippets/old.sh"), &script);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("env", &["RBD_PREFLIGHT_DEFERRED_START=1", "qm", "start", "517"]);
    tree.calls();
    write(&tree.path("/restart"), "");
    wait_until("the restart", HANG, || tree.path("/restarted").exists());
    let calls = tree.calls();
    tree.good("qm", &["stop", "517"]);
    let phases: Vec<&str> = calls.iter().filter_map(|call| call.split(' ').nth(2)).collect();
    assert_eq!(phases, ["pre-stop", "post-stop", "pre-start", "post-start"]);
    let environment = tree.read("/environment");
    for name in ["RBD_PREFLIGHT_DEFERRED_START", "RBD_PREFLIGHT_VERDICT"] {
        assert!(!environment.contains(name), "the script has inherited {name}");
    }
}

/// The snippet runs the earlier script even where the tool is not installed.
#[test]
fn without_the_tool_the_own_script_is_still_called() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    for vmid in ["516", "517"] {
        let mut command = on_node(tree.0.path(), "qm", &["start", vmid]);
        command.env("RBD_PREFLIGHT", "/nonexistent");
        let ran = Ran::of(command);
        assert!(ran.code == 0 && ran.stdout.contains("not installed"), "{ran:?}");
        assert!(!ran.stdout.contains("cannot open"), "{ran:?}");
        tree.good("qm", &["stop", vmid]);
    }
    assert_eq!(tree.calls()[0], "old.sh 517 pre-start stdin=0 from=");
}

#[test]
fn a_guest_that_another_task_holds_is_told_as_busy() {
    let tree = Tree::new();
    let lock = tree.path("/var/lock/qemu-server/lock-517.conf");
    write(&lock, "");
    let mut holder =
        Command::new("flock").arg("--no-fork").arg(&lock).args(["sleep", "1000"]).spawn().unwrap();
    // `flock` becomes `sleep` once it has the lock.
    let name = format!("/proc/{}/comm", holder.id());
    wait_until("the lock is held", HANG, || std::fs::read_to_string(&name).unwrap() == "sleep\n");
    let ran = tree.run("rbd-preflight", &["attach", "517", "--yes"]);
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert_eq!(ran.code, 75, "{ran:?}");
    assert!(
        ran.stdout.contains("another task is using its config")
            && ran.stdout.contains("got timeout"),
        "{ran:?}"
    );
    assert_eq!(tree.config(517), WITH);
}

#[test]
fn without_quorum_nothing_is_begun() {
    let tree = Tree::new();
    write(
        &tree.path("/etc/pve/.members"),
        &tree.read("/etc/pve/.members").replace("\"quorate\":1", "\"quorate\":0"),
    );
    let ran = tree.run("rbd-preflight", &["attach", "516", "--yes"]);
    assert!(ran.code == 4 && ran.stderr.contains("no quorum"), "{ran:?}");
    assert!(!tree.path("/var/lib/vz/snippets/rbd-preflight").exists());
}

/// Proxmox VE waits until every process has closed the hook's output. A child of the guest's own
/// script may keep running if it does not hold that output open.
#[test]
fn nothing_of_ours_keeps_pve_waiting() {
    let tree = Tree::new();
    let old = tree.path("/var/lib/vz/snippets/old.sh");
    executable(
        &old,
        "#!/bin/sh\nsleep 300 </dev/null >/dev/null 2>&1 &\necho $! \
            >>$RBD_PREFLIGHT_ROOT/children\nexit 0\n",
    );
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let ran = tree.good("qm", &["start", "517"]);
    assert!(ran.took < HANG, "{ran:?}");
    let ran = tree.good("qm", &["stop", "517"]);
    assert!(ran.took < HANG, "{ran:?}");
    let children = tree.read("/children");
    assert_eq!(children.lines().count(), 4);
    Command::new("kill").args(children.lines()).status().unwrap();
}

/// A disk that makes `attach --all` select the guest. These tests have no Ceph, so the disk is
/// removed before the guest starts.
const DISK: &str = "scsi0: ceph:vm-1-disk-0\n";

/// Starts and stops a guest. Returns the guest's own script's calls and the output.
fn life(tree: &Tree, tool: &str, vmid: u32) -> (Vec<String>, String) {
    let number = vmid.to_string();
    if tool == "qm" {
        tree.guest(&format!("pve1/qemu-server/{vmid}"), &tree.config(vmid).replace(DISK, ""));
    }
    let said =
        tree.good(tool, &["start", &number]).stdout + &tree.good(tool, &["stop", &number]).stdout;
    (tree.calls(), said)
}

fn all_phases(vmid: u32) -> Vec<String> {
    let phases = ["pre-start", "post-start", "pre-stop", "post-stop"];
    phases.map(|phase| format!("old.sh {vmid} {phase} stdin=0 from=")).into()
}

/// The modification time of the legacy records. Guests are created before or after it.
const THEN: u64 = 1_750_000_000;

/// Writes a legacy record: the first release stores the previous hookscript by VMID, and puts only
/// our snippet's plain name in the config.
fn noted(tree: &Tree, vmid: u32, script: &str) {
    let file = tree.path(&format!("/etc/pve/rbd-preflight/chain/{vmid}"));
    write(&file, &format!("{script}\n"));
    let then = std::time::UNIX_EPOCH + Duration::from_secs(THEN);
    std::fs::File::options().write(true).open(file).unwrap().set_modified(then).unwrap();
}

/// Returns the `meta` line of a VM created `seconds` after the legacy record was written.
fn created(seconds: i64) -> String {
    format!("meta: creation-qemu=9.0.2,ctime={}\n", THEN.checked_add_signed(seconds).unwrap())
}

#[test]
fn a_later_guest_of_the_same_number_never_runs_the_script_of_the_one_before() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "520", "--yes"]);
    noted(&tree, 517, "local:snippets/old.sh");
    for (tool, vmid, place) in [("qm", 517, "qemu-server"), ("pct", 520, "lxc")] {
        let number = vmid.to_string();
        tree.good(tool, &["destroy", &number]);
        // The VMID is reused first by a clone of an attached guest, then by a handwritten config.
        if tool == "qm" {
            tree.good(tool, &["clone", "516", &number]);
            assert!(tree.config(vmid).contains(&format!("hookscript: {OURS}\n")));
            assert_eq!(life(&tree, tool, vmid).0, [""; 0]);
            tree.good(tool, &["destroy", &number]);
        }
        tree.guest(&format!("pve1/{place}/{vmid}"), &format!("hookscript: {OURS}\n"));
        let (calls, said) = life(&tree, tool, vmid);
        assert_eq!(calls, [""; 0], "{said}");
        assert_eq!(
            said.contains("is not run: if it is this guest's, `rbd-preflight attach 517`"),
            vmid == 517,
            "{said}"
        );
    }
}

#[test]
fn a_clone_and_a_restored_guest_run_what_their_origin_ran_and_detach_gives_it_back() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "520", "--yes"]);
    for (tool, origin, vmid) in [("qm", "517", 530), ("pct", "520", 531)] {
        let number = vmid.to_string();
        tree.good(tool, &["clone", origin, &number]);
        assert_eq!(life(&tree, tool, vmid).0, all_phases(vmid), "{tool}");
        tree.good("rbd-preflight", &["detach", &number, "--yes"]);
        assert!(
            tree.good(tool, &["config", &number])
                .stdout
                .contains("hookscript: local:snippets/old.sh\n")
        );
    }
    // A backup contains the unchanged config. It is restored under another VMID, or under the same
    // one after the guest was destroyed.
    let backup = tree.config(517);
    tree.good("qm", &["destroy", "517"]);
    for vmid in [532, 517] {
        tree.guest(&format!("pve1/qemu-server/{vmid}"), &backup);
        assert_eq!(life(&tree, "qm", vmid).0, all_phases(vmid), "{vmid}");
    }
}

#[test]
fn a_rollback_brings_back_what_the_guest_ran_then() {
    let tree = Tree::new();
    let runs = |what: &str, expected: &[String]| {
        let (calls, said) = life(&tree, "qm", 517);
        assert_eq!(calls, expected, "{what}: {said}");
    };
    tree.good("qm", &["snapshot", "517", "before"]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("qm", &["snapshot", "517", "attached"]);
    tree.good("rbd-preflight", &["detach", "517", "--yes"]);
    tree.good("qm", &["rollback", "517", "attached"]);
    runs("after a detach", &all_phases(517));
    assert!(tree.config(517).contains(&format!("hookscript: {WITH_OLD}\n")));
    tree.good("qm", &["rollback", "517", "before"]);
    assert!(tree.config(517).starts_with("cores: 2\nhookscript: local:snippets/old.sh\n"));
    runs("from before the attach", &all_phases(517));
    // A snapshot from a time when the guest had our snippet and no script of its own.
    tree.good("qm", &["set", "517", "--delete", "hookscript"]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("qm", &["snapshot", "517", "alone"]);
    tree.good("qm", &["rollback", "517", "attached"]);
    tree.good("qm", &["rollback", "517", "alone"]);
    runs("alone", &[]);
}

/// The target node runs the hook while the config still belongs to the source node.
#[test]
fn a_migrated_guest_runs_on_the_target_what_it_ran_on_the_source() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    let at = |node: &str| tree.path(&format!("/etc/pve/nodes/{node}/qemu-server/517.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
    let snippet = tree.path("/var/lib/vz/snippets/rbd-preflight+local+old.sh");
    let call = |tool: &str| {
        let mut command = on_node(tree.0.path(), snippet.to_str().unwrap(), &["517", "pre-start"]);
        command.env("PVE_MIGRATED_FROM", "pve2").env("RBD_PREFLIGHT", tool);
        let ran = Ran::of(command);
        assert_eq!(ran.code, 0, "{ran:?}");
        tree.calls()
    };
    let expected = ["old.sh 517 pre-start stdin=0 from=pve2"];
    assert_eq!(call(env!("CARGO_BIN_EXE_rbd-preflight")), expected);
    assert_eq!(call("/nonexistent"), expected);
    std::fs::rename(at("pve2"), at("pve1")).unwrap();
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517));
}

/// After its storage is renamed, neither Proxmox VE nor our hook can find the script. The start
/// fails as it would without rbd-preflight.
#[test]
fn a_script_on_a_storage_that_was_renamed_stops_the_start_and_is_told() {
    let tree = Tree::new();
    let more = |name: &str| format!("\ndir: {name}\n\tpath /srv/x\n\tcontent snippets\n");
    let local = tree.read("/etc/pve/storage.cfg");
    write(&tree.path("/etc/pve/storage.cfg"), &(local.clone() + &more("nas")));
    executable(&tree.path("/srv/x/snippets/a b+c.sh"), &noting(tree.0.path()));
    tree.guest("pve1/qemu-server/518", "hookscript: nas:snippets/a b+c.sh\n");
    tree.good("rbd-preflight", &["attach", "518", "--yes"]);
    assert_eq!(tree.config(518), "hookscript: local:snippets/rbd-preflight+nas+a b+c.sh\n");
    tree.good("qm", &["start", "518"]);
    tree.good("qm", &["stop", "518"]);
    assert_eq!(tree.calls().len(), 4);
    write(&tree.path("/etc/pve/storage.cfg"), &(local + &more("nas2")));
    let ran = tree.run("qm", &["start", "518"]);
    assert!(ran.code == 255 && ran.stdout.contains("storage 'nas' does not exist"), "{ran:?}");
    let mut command = on_node(tree.0.path(), "qm", &["start", "518"]);
    command.env("RBD_PREFLIGHT", "/nonexistent");
    assert_eq!(Ran::of(command).code, 255);
    assert_eq!(tree.calls(), [""; 0]);
}

/// After an upgrade from the first release, the legacy record is newer than the guest, so it cannot
/// belong to another guest.
#[test]
fn a_hookscript_that_the_first_release_noted_down_goes_on() {
    let old = |tree: &Tree| {
        tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}\n{}{DISK}", created(-9)));
        tree.guest("pve1/qemu-server/516", &format!("hookscript: {OURS}\n{}", created(-9000)));
        noted(tree, 517, "local:snippets/old.sh");
        let ours = tree.path("/var/lib/vz/snippets/rbd-preflight");
        std::fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/hooks/rbd-preflight"), ours).unwrap();
    };
    let tree = Tree::new();
    old(&tree);
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "by the hook");
    assert!(tree.path(LEFT_BEHIND).exists());
    for (command, hookscript) in [
        (&["attach", "--all", "--yes"][..], WITH_OLD),
        (&["attach", "--update", "--yes"], WITH_OLD),
        (&["detach", "--all", "--yes"], "local:snippets/old.sh"),
    ] {
        old(&tree);
        tree.good("rbd-preflight", command);
        assert!(tree.config(517).contains(&format!("hookscript: {hookscript}\n")), "{command:?}");
        assert!(!tree.path(LEFT_BEHIND).exists(), "{command:?}");
        assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "{command:?}");
    }
}

/// A clone inherits the creation time of its source, and may reuse the VMID of a destroyed guest.
#[test]
fn a_hookscript_that_may_be_another_guests_waits_for_roots_word() {
    let tree = Tree::new();
    let meta = created(-9);
    tree.guest("pve1/qemu-server/516", &format!("hookscript: {OURS}\n{meta}"));
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    tree.good("qm", &["destroy", "517"]);
    tree.good("qm", &["clone", "516", "517"]);
    noted(&tree, 517, "local:snippets/old.sh");
    let (calls, said) = life(&tree, "qm", 517);
    let told = "is not run: if it is this guest's, `rbd-preflight attach 517` keeps it";
    assert!(calls.is_empty() && said.contains(told), "{said}");
    tree.guest("pve1/qemu-server/517", &(tree.config(517) + DISK));
    for command in [["attach", "--all"], ["attach", "--update"], ["detach", "--all"]] {
        let ran = tree.run("rbd-preflight", &[command[0], command[1], "--yes"]);
        assert!(
            ran.code == 4 && ran.stdout.contains("`rbd-preflight attach 517` keeps it"),
            "{ran:?}"
        );
        assert!(tree.config(517).contains(&format!("hookscript: {OURS}\n")));
    }
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(tree.config(517).contains(&format!("hookscript: {WITH_OLD}\n")));

    // The record cannot belong to a guest that was created after it.
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}\n{}", created(9)));
    noted(&tree, 517, "local:snippets/old.sh");
    assert_eq!(life(&tree, "qm", 517).0, [""; 0]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(
        tree.config(517).contains(&format!("hookscript: {OURS}\n"))
            && !tree.path(LEFT_BEHIND).exists()
    );

    // An invalid record does not block a start. The script is unknown, so it is neither run nor
    // kept by `attach`.
    write(&tree.path(LEFT_BEHIND), "/bin/sh\n");
    let ran = tree.good("qm", &["start", "517"]);
    assert!(
        ran.stdout.contains("chain/517 does not hold") && ran.stdout.contains("is not run"),
        "{ran:?}"
    );
    tree.good("qm", &["stop", "517"]);
    let ran = tree.run("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(ran.code == 4 && ran.stdout.contains("its earlier hookscript is not known"), "{ran:?}");
    std::fs::remove_file(tree.path(LEFT_BEHIND)).unwrap();
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
}

/// A snapshot taken under the first release references only our plain snippet.
#[test]
fn a_rollback_to_the_first_releases_time_brings_back_the_hookscript_of_then() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}\n{}", created(-9)));
    noted(&tree, 517, "local:snippets/old.sh");
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    tree.good("qm", &["snapshot", "517", "then"]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("qm", &["snapshot", "517", "now"]);
    for _ in 0..2 {
        tree.good("qm", &["rollback", "517", "then"]);
        assert!(tree.config(517).contains(&format!("hookscript: {OURS}\n")));
        assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "by the hook");
        tree.good("rbd-preflight", &["attach", "517", "--yes"]);
        assert!(tree.config(517).contains(&format!("hookscript: {WITH_OLD}\n")));
    }
    tree.good("qm", &["rollback", "517", "now"]);
    let ran = tree.good("rbd-preflight", &["attach", "517"]);
    assert!(
        ran.stdout.contains("already attached; it also calls local:snippets/old.sh"),
        "{ran:?}"
    );
    // Detaching and attaching again keeps the record that the next rollback needs.
    tree.good("qm", &["rollback", "517", "then"]);
    tree.good("rbd-preflight", &["detach", "517", "--yes"]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    tree.good("qm", &["rollback", "517", "then"]);
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "by the hook");
    // If you delete the hookscript and attach the guest again, the old script does not come back.
    tree.good("qm", &["rollback", "517", "then"]);
    tree.good("qm", &["set", "517", "--delete", "hookscript"]);
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert_eq!(life(&tree, "qm", 517).0, [""; 0]);
}

/// The guest is attached by this release, then by the first release, then by this one again. In
/// between, our snippet calls itself.
#[test]
fn a_downgrade_and_an_upgrade_keep_the_earlier_hookscript() {
    let tree = Tree::new();
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    let meta = created(-9);
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}\n{meta}"));
    noted(&tree, 517, WITH_OLD);
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "by the hook");
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(tree.config(517).contains(&format!("hookscript: {WITH_OLD}\n")));
    // The second release leaves this nested name in the config.
    let nested = "local:snippets/rbd-preflight+local+rbd-preflight+local+old.sh";
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {nested}\n{meta}"));
    let file = nested.replace("local:", "/var/lib/vz/");
    std::fs::copy(tree.path("/var/lib/vz/snippets/rbd-preflight"), tree.path(&file)).unwrap();
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517), "by the hook");
    tree.good("rbd-preflight", &["attach", "517", "--yes"]);
    assert!(tree.config(517).contains(&format!("hookscript: {WITH_OLD}\n")));
}

/// The package runs this command when it is upgraded.
#[test]
fn an_upgrade_brings_the_snippet_up_to_date_and_attaches_nobody() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/518", "scsi0: ceph:vm-518-disk-0\n");
    let update = ["attach", "--update", "--yes"];
    assert_eq!(tree.good("rbd-preflight", &update).stdout, "", "nothing is attached");
    tree.good("rbd-preflight", &["attach", "516", "517", "--yes"]);
    tree.guest("pve2/qemu-server/601", "hookscript: gone:snippets/rbd-preflight\n");
    let files = [OURS, WITH_OLD].map(|volid| tree.path(&volid.replace("local:", "/var/lib/vz/")));
    let shipped = std::fs::read_to_string(&files[0]).unwrap();
    for file in &files {
        std::fs::write(file, FIRST_SNIPPET).unwrap();
    }
    tree.good("rbd-preflight", &update);
    for file in &files {
        assert_eq!(std::fs::read_to_string(file).unwrap(), shipped);
    }
    // An edited snippet is left alone, and the other snippets are still updated.
    std::fs::write(&files[0], WRAPPER).unwrap();
    std::fs::write(&files[1], FIRST_SNIPPET).unwrap();
    let ran = tree.good("rbd-preflight", &update);
    assert_eq!(files.map(|file| std::fs::read_to_string(file).unwrap()), [WRAPPER, SHIPPED]);
    assert!(ran.stdout.contains("has been edited"), "{ran:?}");
    assert_eq!(tree.config(518), "scsi0: ceph:vm-518-disk-0\n");
    assert!(tree.config(516).contains(&format!("hookscript: {OURS}\n")));
    std::fs::remove_dir_all(tree.path("/etc/pve")).unwrap();
    assert_eq!(tree.good("rbd-preflight", &update).stdout, "", "not on a node of Proxmox VE");
}

/// A node on the lab's Ceph with a guest that has our snippet and `old.sh`.
fn with_own_script_on_ceph(features: &str) -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm(features);
    node.append(
        &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"),
        "hookscript: local:snippets/old.sh\n",
    );
    executable(&node.path("/var/lib/vz/snippets/old.sh"), &noting(&node.path("/")));
    with_second_node(&node.path("/"));
    let ran =
        Ran::of(on_node(&node.path("/"), "rbd-preflight", &["attach", &vmid.to_string(), "--yes"]));
    assert_eq!(ran.code, 0, "{ran:?}");
    (node, vmid, spec)
}

/// Returns the Proxmox VE commands that ran inside hookscripts, according to the log of the fakes.
fn in_hooks(log: &str) -> Vec<&str> {
    let mut inside = false;
    let mut ran = Vec::new();
    for line in log.lines() {
        match line.strip_prefix("hook ") {
            Some(what) => inside = what.ends_with("begins"),
            None if inside => ran.push(line),
            None => {}
        }
    }
    ran
}

#[test]
fn the_hook_calls_the_own_script_then_fixes_and_runs_nothing_that_takes_the_configs_lock() {
    let (node, vmid, spec) = with_own_script_on_ceph("layering,exclusive-lock,journaling");
    let number = vmid.to_string();
    let ran = Ran::of(on_node(&node.path("/"), "qm", &["start", &number]));
    assert_eq!(ran.code, 0, "{ran:?}");
    let at = |text: &str| ran.stdout.find(text).unwrap_or_else(|| panic!("no {text}: {ran:?}"));
    assert!(at("err-of-old") < at("done: disable journaling"), "{ran:?}");
    assert!(!node.features(&spec).contains(&"journaling".to_owned()));
    assert_eq!(Ran::of(on_node(&node.path("/"), "qm", &["stop", &number])).code, 0);
    let calls = std::fs::read_to_string(node.path("/calls")).unwrap();
    assert_eq!(calls.lines().count(), 4, "{calls}");
    let log = std::fs::read_to_string(node.path("/fakes.log")).unwrap();
    assert_eq!(in_hooks(&log), [""; 0], "{log}");
    assert_eq!(log.matches("begins").count(), 4, "{log}");
}

#[test]
fn where_our_part_stops_the_start_the_own_script_has_run_once() {
    let (node, vmid, spec) = with_own_script_on_ceph(DEFAULT);
    node.lab.rbd(&["rm", &spec, "--no-progress"]);
    let ran = Ran::of(on_node(&node.path("/"), "qm", &["start", &vmid.to_string()]));
    assert!(ran.code == 255 && ran.stdout.contains("image-missing"), "{ran:?}");
    assert_eq!(std::fs::read_to_string(node.path("/calls")).unwrap().lines().count(), 1);
}

/// If our hook is stuck past its deadline, the start continues after the guest's own script,
/// unless a finding made so far blocks it.
#[test]
fn the_own_script_has_its_turn_when_our_part_is_given_up() {
    let (node, vmid, _) = with_own_script_on_ceph("layering,exclusive-lock");
    node.write("/etc/rbd-preflight/config.yaml", "deadline: 15\nwatcher_grace: 1\n");
    let vmid = vmid.to_string();
    let hook = ["hook", "--earlier", "local:snippets/old.sh", &vmid, "pre-start"];
    let inner = on_node(&node.path("/"), "rbd-preflight", &hook);
    let mut command = Command::new("strace");
    command.args([
        "-f",
        "-o",
        "/dev/null",
        "-e",
        "trace=flock",
        "-e",
        "inject=flock:delay_enter=30000000",
    ]);
    command.arg(inner.get_program()).args(inner.get_args());
    command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.stdin(Stdio::null());
    let ran = Ran::of(command);
    assert!(ran.code == 0 && ran.stderr.contains("gave up after "), "{ran:?}");
    assert!(ran.stderr.contains("err-of-old"), "{ran:?}");
    assert!(std::fs::read_to_string(node.path("/calls")).unwrap().contains("pre-start"), "{ran:?}");
}

/// A hook that has run `rbd` leaves no process behind.
#[test]
fn the_hook_leaves_no_child_behind() {
    let (node, vmid, _) = Node::with_vm("layering,exclusive-lock,journaling");
    let marker = format!("RBD_PREFLIGHT_TEST=hook-of-{vmid}");
    let mut command = node.command(["hook", &vmid.to_string(), "pre-start"]);
    let (name, value) = marker.split_once('=').unwrap();
    command.env(name, value);
    let ran = Ran::of(command);
    assert!(ran.code == 0 && ran.stderr.contains("done: "), "{ran:?}");
    let left = std::fs::read_dir("/proc").unwrap().flatten().filter(|process| {
        let environment = std::fs::read(process.path().join("environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes())
    });
    assert_eq!(left.count(), 0);
}

/// A container has no creation time, and a clone inherits that of its source. A disk, however, was
/// created for the VMID in its name.
#[test]
fn a_disk_says_whether_its_guest_had_the_number_then() {
    let (node, vmid, _) = Node::with_vm(DEFAULT);
    executable(&node.path("/var/lib/vz/snippets/old.sh"), &noting(&node.path("/")));
    let now = std::time::SystemTime::now();
    let hour = Duration::from_hours(1);
    let modified = |file: &str, time| {
        std::fs::File::options()
            .write(true)
            .open(node.path(file))
            .unwrap()
            .set_modified(time)
            .unwrap();
    };
    modified(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), now + 2 * hour);
    for (written, runs) in [(now + hour, true), (now - hour, false)] {
        let file = format!("/etc/pve/rbd-preflight/chain/{vmid}");
        node.write(&file, "local:snippets/old.sh\n");
        modified(&file, written);
        let ran = node.run(["hook", &vmid.to_string(), "post-start"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        assert_eq!(node.path("/calls").exists(), runs, "{ran:?}");
        let _ = std::fs::remove_file(node.path("/calls"));
    }
}

/// Perl takes seconds to start on a busy node.
#[test]
fn perl_is_started_once_for_each_change_and_side_by_side() {
    let tree = Tree::new();
    let calls = tree.path("/calls");
    for program in ["pvesh", "pvesm", "pvecm", "pvenode", "qm", "pct"] {
        // Each command that changes a guest waits until all three have started.
        let script = format!(
            "#!/bin/sh\necho {program} >>{0}\nfor i in $(seq 20); do [ $(wc -l <{0}) -ge 3 ] && \
                exec {FAKES}/{program} \"$@\"; sleep 1; done\n\
             echo 'nobody else has begun' >&2\nexit 1\n",
            calls.display()
        );
        executable(&tree.path("/slow").join(program), &script);
    }
    let run = |arguments: &[&str]| {
        let mut command = on_node(tree.0.path(), "rbd-preflight", arguments);
        let path =
            format!("{}:{FAKES}:{}", tree.path("/slow").display(), std::env::var("PATH").unwrap());
        command.env("PATH", path);
        Ran::of(command)
    };
    run(&["doctor"]);
    assert!(!calls.exists(), "doctor asks {}", tree.read("/calls"));
    let ran = run(&["attach", "516", "517", "520", "--yes"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let mut calls: Vec<String> = tree.read("/calls").lines().map(str::to_owned).collect();
    calls.sort();
    assert_eq!(calls, ["pct", "qm", "qm"]);
}

/// A VM that was started without the hook, on a disk that was mapped without an object map.
fn running_on_krbd() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.write("/proc/sys/kernel/random/boot_id", "first\n");
    assert_eq!(node.qm("start", vmid).code, 0);
    node.mapped(&spec);
    node.write("/sys/bus/rbd/devices/0/features", "0x1\n");
    (node, vmid, spec)
}

fn recorded_client(node: &Node, spec: &str) -> Option<Value> {
    let all = node.lab.rbd(&["image-meta", "list", spec, "--format", "json"]);
    let all: Value = serde_json::from_str(&all).ok()?;
    serde_json::from_str(all["rbd-preflight.client"].as_str()?).ok()
}

#[test]
fn guests_that_already_run_are_recorded() {
    let (node, vmid, spec) = running_on_krbd();
    let id = vmid.to_string();
    let attach = |arguments: &[&str]| {
        let arguments = [&["attach"], arguments].concat();
        let ran = Ran::of(on_node(&node.path("/"), &program(), &arguments));
        assert_eq!(ran.code, 0, "{ran:?}");
        (recorded_client(&node, &spec), ran.stderr)
    };
    assert_eq!(attach(&["--update", "--yes"]).0, None, "it is not attached");
    let (client, said) = attach(&[&id, "--yes", "--even-if-missing"]);
    let client = client.unwrap_or_else(|| panic!("no record: {said}"));
    assert_eq!((&client["client"], &client["features"]), (&json!(4324), &json!(["layering"])));
    let boots = node.path("/var/lib/rbd-preflight/boots");
    assert_eq!(std::fs::read_to_string(&boots).unwrap(), "first\n");

    // An upgrade finds a guest that an earlier release attached without recording its client.
    node.lab.rbd(&["image-meta", "remove", &spec, "rbd-preflight.client"]);
    assert_eq!(attach(&["--update", "--dry-run"]).0, None);
    node.write("/etc/rbd-preflight/config.yaml", "mode: check\n");
    assert_eq!(attach(&["--update", "--yes"]).0, None, "the settings forbid changes");
    node.write("/etc/rbd-preflight/config.yaml", "");
    let task = std::fs::File::create(node.path(&format!("/var/lock/qemu-server/lock-{vmid}.conf")));
    let task = Flock::lock(task.unwrap(), FlockArg::LockExclusive).unwrap();
    let (none, said) = attach(&["--update", "--yes"]);
    assert!(none.is_none() && said.contains("`rbd-preflight attach --update`"), "{said}");
    drop(task);
    assert_eq!(attach(&["--update", "--yes"]), (Some(client), String::new()));

    let upgrade =
        || Ran::of(on_node(&node.path("/"), &program(), &["attach", "--update", "--yes"]));
    // The other node does not answer, which is worth saying.
    let unchanged = upgrade().stdout;
    assert!(unchanged.starts_with("On the other nodes"), "{unchanged}");
    assert_eq!(unchanged.lines().count(), 2, "{unchanged}");
    node.lab.rbd(&["image-meta", "remove", &spec, "rbd-preflight.client"]);
    assert_eq!(upgrade().stdout, unchanged + "Recorded the Ceph clients of 1 running guest.\n");

    // The guest loses power, and its device is gone.
    std::fs::remove_dir_all(node.path("/sys/bus/rbd/devices/0")).unwrap();
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.vm(vmid, &std::fs::read_to_string(node.path(&config)).unwrap().replace("hookscript", "#"));
    assert_eq!(node.qm("stop", vmid).code, 0);
    assert!(codes(&node.check(vmid)).contains(&"object-map-incomplete".to_owned()));
}

/// The other machine has the same name and IDs as this one, and its guest's client is alive.
#[test]
fn a_twin_does_not_fence_the_client_of_a_running_guest() {
    let guest = Guest::start(1, USUAL);
    let (node, id) = (&guest.node, guest.vmid.to_string());
    node.write("/proc/sys/kernel/random/boot_id", "first\n");
    assert_eq!(node.run(["hook", &id, "post-start"]).code, 0);
    let client = recorded_client(node, &guest.images[0]).expect("QEMU's client is recorded");
    assert_eq!(client["boot"], "first");

    let twin = Node::new();
    std::fs::copy(node.path("/etc/machine-id"), twin.path("/etc/machine-id")).unwrap();
    twin.write("/proc/sys/kernel/random/boot_id", "second\n");
    twin.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    twin.vm(guest.vmid, &format!("scsi0: ceph-librbd:vm-{id}-disk-0\n"));
    let hook = twin.run(["hook", &id, "pre-start"]);
    assert!(hook.code == 4 && hook.stderr.contains("in-use-elsewhere"), "{hook:?}");
    guest.writes_on();
}
