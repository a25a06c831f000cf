//! Tests of the command lines that users type and the files that they attach. They run the real
//! binary, without Ceph.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

const SURVEY: &str = include_str!("../golden/base.json");

/// A node with two storages and three guests, two of which have the same name.
pub struct Node(pub tempfile::TempDir);

impl Node {
    pub fn new() -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        node.write(
            "/etc/pve/storage.cfg",
            "rbd: vm-pool\n\tpool rbd\n\tcontent images\n\nrbd: other\n\tpool rbd\n",
        );
        for (vmid, name) in [(100, "web1"), (101, "db"), (102, "db")] {
            node.write(
                &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"),
                &format!("name: {name}\nscsi0: vm-pool:vm-{vmid}-disk-0,size=8M\n"),
            );
        }
        symlink("nodes/pve1", node.0.path().join("etc/pve/local")).unwrap();
        node
    }

    pub fn write(&self, absolute: &str, text: &str) {
        let path = self.0.path().join(absolute.trim_start_matches('/'));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    /// The exit code, stdout and stderr of a command line.
    pub fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
        command
            .args(line.split(' '))
            .env("RBD_PREFLIGHT_ROOT", self.0.path())
            .env_remove("RBD_PREFLIGHT_LOG");
        read(&command.output().unwrap())
    }
}

fn read(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
}

#[test]
fn a_guest_may_be_named_wherever_a_vmid_can_stand() {
    let node = Node::new();
    assert_eq!(node.run("disks web1"), node.run("disks 100"));
    assert_eq!(node.run("disks WEB1").0, 0);
    for command in
        ["disks", "check", "repair --dry-run", "start --yes", "history", "attach --dry-run"]
    {
        let (code, _, said) = node.run(&format!("{command} db"));
        assert!(code == 2 && said.contains("101 on pve1, 102 on pve1"), "{command}: {code} {said}");
        let (code, _, said) = node.run(&format!("{command} web2"));
        assert!(code == 2 && said.contains("did you mean `web1`?"), "{command}: {code} {said}");
    }
}

#[test]
fn a_guest_alone_is_checked() {
    let node = Node::new();
    for line in ["100", "web1", "-v 100"] {
        let (_, shown, said) = node.run(line);
        assert!(shown.contains("VM 100 \"web1\" on pve1"), "{line}: {shown}{said}");
    }
}

#[test]
fn a_filter_that_can_match_nothing_is_an_error() {
    let node = Node::new();
    for line in [
        "check 100 --storage vmpool",
        "check --all --storage vmpool",
        "check --all --prometheus --storage vmpool",
    ] {
        let (code, shown, said) = node.run(line);
        assert_eq!((code, shown.as_str()), (2, ""), "{line}: {said}");
        assert!(
            said.contains("no storage `vmpool` in storage.cfg; did you mean `vm-pool`?"),
            "{line}: {said}"
        );
    }
    let (code, _, said) = node.run("check 100 --storage other");
    assert!(code == 2 && said.contains("no disk of guest 100 is on the storage `other`"), "{said}");
    assert_eq!(
        node.run("check --all --storage other --json").0,
        0,
        "none of its guests is there now"
    );
}

#[test]
fn a_guest_that_the_filter_leaves_out_is_not_reported() {
    let node = Node::new();
    node.write("/survey", SURVEY);
    let survey = node.0.path().join("survey").display().to_string();
    let (code, shown, _) = node.run(&format!("check --survey {survey} --only refused"));
    assert!(code == 0 && shown.ends_with(" is ready, and not shown\n"), "{shown}");
    let (code, shown, _) = node.run(&format!("check --survey {survey} --only refused --json"));
    let json: serde_json::Value = serde_json::from_str(&shown).unwrap();
    assert_eq!((code, json["guests"].as_array().map(Vec::len)), (0, Some(0)));
}

#[test]
fn all_guests_of_the_cluster_are_those_of_every_node() {
    let node = Node::new();
    node.write("/etc/pve/nodes/pve2/qemu-server/200.conf", "name: far\n");
    for (line, guests) in [("check --all", 3), ("check --cluster", 4), ("check --all --cluster", 4)]
    {
        let (_, shown, said) = node.run(line);
        assert!(shown.starts_with(&format!("{guests} guests: ")), "{line}: {shown}{said}");
        assert_eq!(shown.contains("VM 200"), guests == 4, "{line}: {shown}");
    }
}

/// The guest's config is still in the source node's directory.
#[test]
fn the_target_of_a_migration_names_itself() {
    let node = Node::new();
    node.write(
        "/etc/pve/nodes/pve2/qemu-server/200.conf",
        "scsi0: vm-pool:vm-200-disk-0,size=8M\n",
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
    command.args(["hook", "200", "pre-start"]).env("PVE_MIGRATED_FROM", "pve2");
    let (code, _, said) = read(&command.env("RBD_PREFLIGHT_ROOT", node.0.path()).output().unwrap());
    assert!(code == 0 && said.contains("VM 200 on pve1: checking only: "), "{code} {said}");
}

#[test]
fn history_tells_every_change_in_words() {
    let node = Node::new();
    let record = |run: u32, action: &str, result: &str| {
        let begin = format!(
            "{{\"schema\":1,\"run\":\"r{run}\",\"step\":1,\"at\":1797765176,\"action\":{action}"
        );
        format!(
            "{begin},\"phase\":\"intent\"}}\n{begin},\"phase\":\"outcome\",\"result\":{result}}}\n"
        )
    };
    let features = r#"{"change":"set-default-features","features":["layering"]}"#;
    let journal = [
        record(1, features, r#"{"result":"done"}"#),
        record(2, features, r#"{"result":"failed","message":"no quorum"}"#),
        record(3, r#"{"change":"of-a-later-release"}"#, r#"{"result":"unheard-of"}"#),
    ];
    node.write("/var/lib/rbd-preflight/journal.jsonl", &journal.concat());
    let (code, shown, said) = node.run("history");
    for line in [
        "  done: give new images layering (0.0 s)\n",
        "  FAILED: give new images layering: no quorum\n",
        "  ended in a way unknown to this version: a change unknown to this version\n",
    ] {
        assert!(code == 0 && shown.contains(line) && !shown.contains('{'), "{line}: {shown}{said}");
    }
}

#[test]
fn a_survey_is_read_as_it_was_attached() {
    let node = Node::new();
    let check = |text: &str| {
        node.write("/survey", text);
        node.run(&format!("check --survey {}", node.0.path().join("survey").display()))
    };
    let plain = check(SURVEY);
    assert_eq!(plain.0, 0, "{plain:?}");
    assert_eq!(check(&format!("\u{feff}{SURVEY}")), plain);
    assert_eq!(check(&format!("```json\n{SURVEY}\n```\n")), plain);
    let (code, _, said) = check(&SURVEY[..900]);
    assert!(code == 1 && said.contains("is cut off at line"), "{said}");
}

#[test]
fn the_help_begins_with_the_everyday_commands() {
    let (_, shown, _) = Node::new().run("--help");
    let lines = shown.lines().skip_while(|line| *line != "Commands:").skip(1);
    let commands = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let first: Vec<&str> = commands.filter(|word| !word.is_empty()).take(5).collect();
    assert_eq!(first, ["check", "repair", "start", "attach", "doctor"]);
}

const CLUSTER_FILE: &str = "/etc/pve/rbd-preflight.yaml";
const NODE_FILE: &str = "/etc/rbd-preflight/config.yaml";

#[test]
fn the_settings_that_apply_are_shown_with_file_and_line() {
    let node = Node::new();
    let cluster = "deadline: 2m\nstorages:\n  vm-pool: check\n  other: off\n\
        guests:\n  100:\n    map: no\n  101:\n    colour: red\n";
    node.write(CLUSTER_FILE, cluster);
    node.write(NODE_FILE, "\ndeadline: 90\n");
    // Returns the lines other than built-in defaults, with whitespace collapsed.
    let shown = |line: &str| {
        let (code, shown, said) = node.run(line);
        assert!(code == 0 && shown.contains("  built in\n"), "{shown}{said}");
        let lines = shown.lines().filter(|line| !line.is_empty() && !line.ends_with("built in"));
        lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>()
    };
    let of_guest = [
        "Settings for VM 100 \"web1\", when it starts on pve1:",
        "deadline: 90 /etc/rbd-preflight/config.yaml:2",
        "map: false /etc/pve/rbd-preflight.yaml:7",
        "Different for disks on the storage vm-pool:",
        "mode: check /etc/pve/rbd-preflight.yaml:3",
    ];
    assert_eq!(shown("doctor --settings web1"), of_guest);
    let general = [
        "Settings on pve1:",
        of_guest[1],
        "Different for disks on the storage other:",
        "mode: off /etc/pve/rbd-preflight.yaml:4",
        of_guest[3],
        of_guest[4],
        "Different for guest 100:",
        of_guest[2],
        "Mistakes:",
        "/etc/pve/rbd-preflight.yaml:9: this release does not know the setting `colour`",
    ];
    assert_eq!(shown("doctor --settings"), general);
    assert_eq!(node.run("doctor --settings 999").0, 1);
}

/// Uses the two commands from docs/when-a-guest-does-not-start.md.
#[test]
fn the_hook_is_switched_off_and_on_again_and_no_setting_is_lost() {
    let node = Node::new();
    // Without a Ceph storage, `doctor` does not contact a cluster.
    node.write("/etc/pve/storage.cfg", "");
    let guide = include_str!("../../docs/when-a-guest-does-not-start.md");
    let [off, on] = ["printf ", "sed -i "].map(|program| {
        let is_it = |line: &&str| line.starts_with(program) && line.contains(CLUSTER_FILE);
        guide.lines().find(is_it).unwrap().replace(CLUSTER_FILE, &format!(".{CLUSTER_FILE}"))
    });
    let paste = |line: &str| {
        let status = Command::new("sh").args(["-c", line]).current_dir(node.0.path()).status();
        assert!(status.unwrap().success(), "{line}");
        let (_, shown, _) = node.run("doctor");
        shown.lines().find_map(|line| line.strip_prefix("warn     mode: ")).map(str::to_owned)
    };
    let everywhere = "the hook is off for every guest on this node: `mode: off` in ";
    assert_eq!(paste(&off).unwrap(), format!("{everywhere}{CLUSTER_FILE}:2"));
    assert_eq!(paste(&on), None);
    // The file has a `mode` already, and no line break at its end.
    node.write(CLUSTER_FILE, "mode: check\nguests:\n  100: repair\n  101:\n    map: no");
    let before = node.run("doctor --settings");
    let but = format!("but that is overridden for guest 100 by `mode: repair` in {CLUSTER_FILE}:3");
    assert_eq!(
        paste(&off).unwrap(),
        format!("the hook is off (`mode: off` in {CLUSTER_FILE}:6), {but}")
    );
    node.write(NODE_FILE, "mode: repair\n");
    let said = paste("true").unwrap();
    assert!(
        said.starts_with("the hook is still on: ") && said.ends_with("config.yaml:1"),
        "{said}"
    );
    node.write(NODE_FILE, "");
    assert_eq!(paste(&on), None);
    assert_eq!(node.run("doctor --settings"), before);
}

#[test]
fn doctor_only_counts_what_is_ok_unless_asked() {
    let node = Node::new();
    node.write("/etc/pve/storage.cfg", "");
    let ok = |line: &str| -> Vec<String> {
        node.run(line).1.lines().filter(|it| it.starts_with("ok ")).map(str::to_owned).collect()
    };
    let all = ok("doctor --verbose").len();
    let [mode, others] = &ok("doctor")[..] else { panic!("{:?}", ok("doctor")) };
    assert!(mode.starts_with("ok       mode: `repair` (built in)"), "{mode}");
    assert_eq!(*others, format!("ok       {all} checks; --verbose lists them"));
    assert_eq!(ok("-v doctor").len(), all);
}

/// Runs a command line with `root` as the root directory. Returns its exit code, stdout and stderr.
fn in_root(root: &Path, line: &str) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
    read(&command.args(line.split(' ')).env("RBD_PREFLIGHT_ROOT", root).output().unwrap())
}

#[test]
fn without_proxmox_ve_it_is_said_once_with_what_works() {
    let empty = tempfile::tempdir().unwrap();
    for line in ["check 100", "check --all", "repair 100", "disks 100", "attach --all"] {
        let (code, shown, said) = in_root(empty.path(), line);
        assert_eq!((code, shown.as_str(), said.lines().count()), (1, "", 1), "{line}: {said}");
        assert!(
            said.contains("no Proxmox VE on this machine") && said.contains("--survey"),
            "{line}: {said}"
        );
    }
    let (code, shown, _) = in_root(empty.path(), "doctor");
    assert!(
        code == 1 && shown.contains("FAIL     proxmox-ve: ") && !shown.contains(" 0 failed"),
        "{shown}"
    );
}

/// Restarting pve-cluster does not help in this case, because it fails every time.
#[test]
fn a_node_whose_name_is_the_loopbacks_is_told_why_pmxcfs_does_not_start() {
    let node = tempfile::tempdir().unwrap();
    for directory in ["etc/pve", "var/lib/pve-cluster"] {
        std::fs::create_dir_all(node.path().join(directory)).unwrap();
    }
    let host = nix::sys::utsname::uname().unwrap();
    let host = host.nodename().to_str().unwrap().split('.').next().unwrap().to_owned();
    let hosts = |address: &str| {
        let text = format!("127.0.0.1 localhost\n{address} {host}.lan {host}\n");
        std::fs::write(node.path().join("etc/hosts"), text).unwrap();
    };
    hosts("127.0.1.1");
    let why = format!("/etc/hosts, line 2, has 127.0.1.1 for {host}");
    let (code, _, said) = in_root(node.path(), "check --all");
    assert!(code == 1 && said.contains(&why), "{said}");
    let (_, shown, _) = in_root(node.path(), "doctor");
    assert!(shown.contains(&why) && !shown.contains("restart pve-cluster"), "{shown}");
    hosts("10.0.0.11");
    let (_, shown, _) = in_root(node.path(), "doctor");
    assert!(!shown.contains("/etc/hosts") && shown.contains("restart pve-cluster"), "{shown}");
}

/// /etc/pve is empty during the restart, so there seem to be no guests, no HA and no settings.
#[test]
fn while_pve_cluster_restarts_no_command_says_that_there_is_nothing_to_do() {
    let node = tempfile::tempdir().unwrap();
    for directory in ["etc/pve", "var/lib/pve-cluster"] {
        std::fs::create_dir_all(node.path().join(directory)).unwrap();
    }
    for line in [
        "check --all",
        "disks 100",
        "repair --all --yes",
        "repair --all --onboot --yes",
        "start --all --onboot --yes",
        "attach --all",
        "leave",
        "keys",
    ] {
        let (code, shown, said) = in_root(node.path(), line);
        assert_eq!((code, shown.as_str(), said.lines().count()), (1, "", 1), "{line}: {said}");
        assert!(said.contains("is pmxcfs (pve-cluster.service) running?"), "{line}: {said}");
    }
    let (code, shown, _) = in_root(node.path(), "doctor");
    assert!(code == 1 && shown.contains("FAIL     pmxcfs: "), "{shown}");
}
