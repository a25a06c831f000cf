//! An "off" in the settings takes effect however it is written, and unrelated mistakes do not block
//! repairs.

use crate::vectors::processor_time;
use rbd_preflight::rbd::findings::Code;
use rbd_preflight::read::settings::{load_readable_settings, load_settings};
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::repair_setting::RepairSetting;
use rbd_preflight::settings::{CLUSTER_FILE, Mode, NODE_FILE, Settings};
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::time::Duration;

/// Files that may be meant to forbid changes for all guests, or for guests that cannot be
/// identified.
const FOR_ALL: &[&str] = &[
    // One character differs from what YAML expects.
    "mode = off",
    "mode=off",
    "mode:off",
    "mode off",
    "mode\t: off",
    "mode:\toff",
    "mode;off",
    "mode -> off",
    "mode:: off",
    "mode: off;",
    "mode: off,",
    "mode: off#comment",
    "mode: off // comment",
    "mode:\u{a0}off",
    "mode\u{a0}: off",
    "\u{a0}mode: off",
    "mode:\u{3000}off",
    "mode\u{ff1a}off",
    "mode\u{ff1a} \u{ff4f}\u{ff46}\u{ff46}",
    "mode: \u{201c}off\u{201d}",
    "mode: \u{201e}off\u{201c}",
    "mode: \u{ab}off\u{bb}",
    "mode: `off`",
    "mode: 'off",
    "mode: \"off",
    "mode: off\"",
    "\"mode: off\"",
    "mo\u{200b}de: off",
    "\u{feff}mode: off",
    "mode: off\r",
    "deadline: 5\rmode = off\r",
    " mode: off",
    "\tmode: off",
    "- mode: off",
    "- mode=off",
    "* mode: off",
    "--mode off",
    "--mode=off",
    "export MODE=off",
    "set mode off",
    // A different word is used.
    "mode: Off",
    "mode: OFF",
    "mode: 'no'",
    "mode: false",
    "mode: 0",
    "mode: disabled",
    "mode: none",
    "mode: never",
    "mode: read-only",
    "mode: check-only",
    "mode: dry run",
    "mode: aus",
    "mode: \u{5173}\u{95ed}",
    "mode: [off]",
    "mode: {off}",
    "mode: {all: off}",
    "mode:\n  off",
    "mode:\noff",
    "mode: |\n  off",
    "mode: o",
    "mode: on",
    "mod: off",
    "modes: off",
    "off",
    "off: true",
    "enabled: false",
    "enabled: no",
    "repair: off",
    "repair: never",
    "deadline: off",
    "disabled: true",
    "exclude: [100]",
    "ignore: 100",
    "guests: [100, 101]",
    "storages: [ceph]",
    "features: off",
    "features: none",
    "features: {krbd: off}",
    "deadline: 5\n  mode=off",
    "on_error: allow, mode=off",
    "ignore: in-use-elsewhere\n  mode=off",
    // The `change` setting.
    "change: none",
    "change: nothing",
    "change: never",
    "change: [locks]",
    "change: locks",
    "change: {locks}",
    "change: [features: false]\nchange: [locks]",
    "change = none",
    "change: {all: false}",
    "change: {lock: false}",
    "change: {locks: flase}",
    "change: {locks: 3}",
    "change: {mode: off}",
    "change: {map: no}",
    "change: {fast-diff: false}",
    "changes: no",
    "change: false\nchange: true",
    // It is unclear which guests or storages are meant.
    "guests:\n  100:\n  mode: off",
    "guests:\n100:\n  mode: off",
    "guests\n  100\n  mode: off",
    "vm100:\n  mode: off",
    "vm100: off",
    "100:\n  mode: off",
    "  100:\n    mode: off",
    "100: off",
    "100,101:\n  mode: off",
    "100-110:\n  mode: off",
    "guests:\n  vm100:\n    mode: off",
    "guests:\n  100,101:\n    mode: off",
    "guests:\n  100-110:\n    mode: off",
    "guests:\n  100 101: off",
    "guests:\n  all: off",
    "guests:\n  '*': off",
    "guests:\n  web1: off",
    "guests:\n    mode: off",
    "guests:\n#  100:\n    mode: off",
    "#guests:\n  100:\n    mode: off",
    "guests:\n  200:\n    deadline: 5\n    100:\n      mode: off",
    "guests:\n  200:\n    deadline: 5\n    100: off",
    "storages:\n  other:\n    ignore: []\n    ceph:\n      mode: off",
    "guests: off",
    "guests: 100: off",
    "guests:\n- vmid: 100\n  mode: off",
    "guest:\n  100:\n    mode: off",
    "gusts: {100: {change: {locks: no}}}",
    "vms:\n  100:\n    mode: off",
    "guests.100.mode: off",
    "guests[100]: off",
    "guest 100: off",
    "storage:\n  ceph:\n    mode: off",
    "storages:\n  ceph:\n  mode: off",
    "storages:\n      ceph:\n    mode: off",
    "storages:\n  ceph krbd: off",
    "storages:\n  !ceph:\n    mode: off",
    "guests:\n  100:\n    storages: {ceph: {mode: off}}",
    "storages: off",
    "ceph: off",
    "rbd-preflight:\n  mode: off",
    "settings: |\n  mode: off",
    "&all mode: off",
    "<<: {mode: off}",
    // Other formats, and files that were damaged.
    "{\"mode\": \"off\"}",
    "{mode:off}",
    "{\"mode\": \"off\"",
    "{\"mode\": \"off\", \"deadline\": 5",
    "{\n  \"mode\": \"off\",\n  \"deadline\": 5",
    "{\n  // comment\n  \"mode\": \"off\"\n}",
    "[general]\nmode = off",
    "[general]\nrepair=false",
    "[guests]\n100 = off",
    "[100]\nmode=off",
    "<mode>off</mode>",
    "<<<<<<< HEAD\nmode: off\n=======\nmode: repair\n>>>>>>> other",
    "guests:\n  100:\n<<<<<<< HEAD\n    mode: off\n=======\n    mode: repair\n>>>>>>> other",
    "---\nmode: off\n---\ndeadline: 5",
    "deadline: 5\n...\nmode: off",
    "%YAML 9.9\nmode: off",
    "@mode: off",
    "@ode: check",
    "mode: off\nmode: repair",
    "mode: repair\nmode: off",
    "mode: off\ndeadline: [5,",
    "deadline: [5,\nmode: off",
    "deadline: 'x\nmode: off",
    "deadline: \"5\nmode: off",
    "mode: \u{fffd}",
    // This overrides any setting for a guest or storage, since the "off" may be meant for that one.
    "mode: repair\nvm100: {mode: off}",
    "storages: {ceph: {mode: repair}}\nvm100: {mode: off}",
    "guests: {100: {mode: repair}, 100-110: {mode: off}}",
];

/// Invalid files. Whatever they contain, they may be meant to forbid something.
const BROKEN: &[&str] = &[
    "guests:\n  100: 'off",
    "guests:\n  100:\n    deadline: 5\n    mode=off",
    "guests:\n  100:\n    deadline: 5\n      mode: off",
    "guests: {100: {mode: off}",
    "{\"guests\": {\"100\": {\"mode\": \"off\"}}",
    "{\"guests\": {\"100\": \"off\"}, \"deadline\": 5",
    "deadline: [5",
    "deadline: 'x",
    "deadline 5",
    "mode = repair",
    "connect_timeout:5x",
    "hello",
    "@",
];

/// Files that clearly forbid changes for guest 100 only.
const FOR_ONE: &[&str] = &[
    "guests:\n  100:\n    mode: off",
    "guests:\n  100: off",
    "guests:\n  100:\n    mode=off",
    "guests:\n  100:\n    mode = off",
    "guests:\n  100:\n    mode:\u{a0}off",
    "guests:\n  100:\n    mode\u{ff1a}off",
    "guests:\n  100:\n    deadline: 5\n      mode=off",
    "guests:\n  100:\n  \tmode: off",
    "guests:\n  100:\n    - mode: off",
    "guests:\n  100: [off]",
    "guests:\n  100: none",
    "guests:\n  100:\n    mode:\n      off",
    "guests:\n  100:\n    change: none",
    "guests:\n  100:\n    change: [locks]",
    "guests:\n  100:\n    repair: false",
    "guests:\n  - 100: {mode: off}",
    "guests:\n- 100:\n    mode: off",
    "guests:\n  \"100\":\n    mode: off",
    "guests:\n  100 :\n    mode: off",
    "guests:\n  100:\r\n    mode: off\r\n",
    "guests:\n  100:\n    mode: off\n  200:\n    mode: repair",
    "guests:\n  100:\n    mode: off\nguests:\n  200:\n    map: no",
    "guests: {100: {mode: off}}\nguests: {100: {mode: repair}}",
    "guests: {100: {mode: of}}\nstorages: {ceph: {mode: repair}}",
];

/// Files that forbid nothing, whatever else is wrong with them.
const FOR_NOBODY: &[&str] = &[
    "",
    "# mode: off",
    "#mode: off",
    "  # mode = off",
    "\t# mode = off",
    "\u{ff03} mode: off",
    "deadline: 5 # mode: off",
    "guests:\n  100:\n#    mode: off\n  101:\n    deadline: 5",
    "guests:\n#  100:\n#    mode: off",
    "vm100: # off\n#  mode: off",
    "mode:",
    "mode: # off",
    "mode: ~",
    "guests:\n  100:\n    mode:",
    "deadline: 0",
    "change: all",
    "mode: repair",
    "mode: Repair",
    "mode: repair\nmode: repair",
    "change:\n  features: true",
    "change:\n#  features: false",
    "change: yes",
    "change: {features: true}\nchange: {locks: true}",
    "change: {of_later: true}",
    "deadline: soon",
    "deadline: 5000",
    "deadlin: 5",
    "check_deadlin: 5",
    "deadline: f\u{fc}nf",
    "deadline: 5\ndeadline: 6",
    "rebuild_deadline: 0",
    "watcher_grace: 0",
    "on_error: stop",
    "on_error: blokc",
    "map: no",
    "ignore: none",
    "ignore: [in-use-elsewere]",
    "ignore: [later-code, device-not-read]",
    "features: {krbd: [exclusive-lock]}",
    "colour: red",
    "later: 1",
    "later: {address: a@example.org, times: [5, 1.0]}",
    "guests:",
    "guests:\n  100:",
    "guests:\n  vm100:\n    deadline: 5",
    "guest:\n  100:\n    deadline: 5",
    "vm100: {deadline: 5, on_error: block, check_deadline: 7}",
    "storages:\n  ceph:\n    on_error: block",
    "storages:\n  ceph:\n    mode: repair",
    "---\n",
];

fn may_change(settings: &Settings, vmid: u32) -> bool {
    let resolved = settings.for_guest(vmid, ["ceph"]);
    let change = resolved.disk("ceph").change;
    resolved.mode == Mode::Repair
        && (change.features || change.journaling || change.object_map || change.locks)
}

/// Returns the text alone and surrounded by other settings.
fn among_others(text: &str) -> [String; 4] {
    [
        text.to_owned(),
        format!("{text}\n"),
        format!("{text}\nwatcher_grace: 50\n"),
        format!("watcher_grace: 50\n\n# a comment\n{text}\n"),
    ]
}

#[test]
fn a_no_holds_however_it_is_written() {
    let mut wrong = Vec::new();
    for (texts, held) in [
        (FOR_ALL, [true, true]),
        (BROKEN, [true, true]),
        (FOR_ONE, [true, false]),
        (FOR_NOBODY, [false, false]),
    ] {
        for text in texts.iter().flat_map(|text| among_others(text)) {
            let settings = Settings::parse([(NODE_FILE, text.as_str())]);
            let found = [100, 200].map(|vmid| !may_change(&settings, vmid));
            let problems = settings.problems_of(100, &["ceph"]);
            // A line that cannot be applied as intended must be reported as the first problem.
            let is_named =
                problems.first().is_some_and(|first| first.forbids && first.line.is_some());
            let is_taken = settings.for_guest(100, ["ceph"]).mode != Mode::Check;
            if found != held || held[0] && !is_named && !is_taken {
                wrong.push(format!("{text:?}: held back {found:?}, not {held:?}; {problems:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} forms:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_slip_stops_repairs_with_every_mode_that_forbids_them() {
    let mut wrong = Vec::new();
    for slip in [
        "guest: {516: MODE}",
        "guests: {516:MODE}",
        "guests: {516=MODE}",
        "guests: {516 MODE}",
        "guests: {vm516: MODE}",
        "guests: {510-520: MODE}",
        "guests: {516: {MODE}}",
        "guests: {516: {policy: MODE}}",
        "storage: {ceph: MODE}",
        "storages: {ceph:MODE}",
        "516: MODE",
        "vms: [{516: MODE}]",
        "MODE: [516]",
        "on_error: MODE",
        "readers: {516: MODE}",
        "ignore: [MODE]",
    ] {
        for mode in ["off", "report", "Report", "check"] {
            let text = format!("mode: repair\n{}\n", slip.replace("MODE", mode));
            if may_change(&Settings::parse([(NODE_FILE, text.as_str())]), 516) {
                wrong.push(text);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_report_in_a_remark_or_in_a_longer_name_is_no_mode() {
    for (text, is_allowed) in [
        ("note: see the report", true),
        ("comment: see the report", true),
        ("reason: report", true),
        ("guests: {516: {note: see the report}}", true),
        ("guest: {516: {note: see the report}}", true),
        ("report_to: root", true),
        ("guest: {516: repair}", true),
        ("note: no backup", false),
        ("note: check first", false),
    ] {
        assert_eq!(may_change(&Settings::parse([(NODE_FILE, text)]), 516), is_allowed, "{text}");
    }
}

#[test]
fn the_line_is_named_with_what_is_wrong() {
    for (text, parts) in [
        ("deadline: 5\nmode: 'off", &[":2: ", "not valid YAML"][..]),
        ("change: [locks]", &[":1: ", "possible: `false`"]),
        (
            "deadline: 5\n100:\n  mode: off",
            &[":2: ", "`100` cannot be set here; guests belong below `guests:`"],
        ),
        ("guests:\n  100-110: off", &[":2: ", "write the guest's number"]),
        ("guests:\n  100:\n  mode: off", &[":3: ", "`mode` is not a VMID"]),
    ] {
        let settings = Settings::parse([(NODE_FILE, text)]);
        let first = settings.problems_of(100, &["ceph"])[0].to_string();
        assert!(
            first.starts_with(NODE_FILE) && parts.iter().all(|part| first.contains(part)),
            "{text:?}: {first}"
        );
        assert!(first.contains("until this is corrected, nothing is changed"), "{first}");
    }
}

#[test]
fn no_other_line_or_file_takes_a_no_back() {
    let over =
        [(CLUSTER_FILE, "vm100: off"), (NODE_FILE, "mode: repair\nguests: {100: {mode: repair}}")];
    assert!(!may_change(&Settings::parse(over), 100));
    let over = [(CLUSTER_FILE, "mode: off"), (NODE_FILE, "mode: repare")];
    assert_eq!(Settings::parse(over).general().mode, Mode::Off);
    // The "off" follows more mistakes than are reported individually.
    let many = "x: 1\n".repeat(100) + "vm100: off\n";
    let settings = Settings::parse([(NODE_FILE, many.as_str())]);
    assert!(!may_change(&settings, 100));
    assert!(settings.problems_of(100, &[])[0].to_string().contains("`vm100`"));
}

#[test]
fn a_no_holds_in_any_encoding() {
    let text = "# gr\u{fc}\u{df}e\r\nguests:\r\n  vm100:\r\n    mode = off\r\n";
    let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let latin1 = text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    let bom = |bytes: Vec<u8>, mark: &[u8]| [mark, &bytes].concat();
    for bytes in [
        text.as_bytes().to_vec(),
        bom(text.as_bytes().to_vec(), b"\xef\xbb\xbf"),
        bom(utf16(u16::to_le_bytes), b"\xff\xfe"),
        bom(utf16(u16::to_be_bytes), b"\xfe\xff"),
        utf16(u16::to_le_bytes),
        latin1,
    ] {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::create_dir_all(root.path(NODE_FILE).parent().unwrap()).unwrap();
        std::fs::write(root.path(NODE_FILE), &bytes).unwrap();
        assert!(!may_change(&load_settings(&root).unwrap(), 100), "{bytes:x?}");
    }
}

/// Whatever such a file says, it does not count as empty.
#[test]
fn utf16_without_a_byte_order_mark_forbids_changes_and_is_named() {
    for text in ["mode: off\n", "mode: repair", "# a remark\n", "\n", "\u{5907}\u{6ce8}: a\n"] {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            let directory = tempfile::tempdir().unwrap();
            let root = Root::new(directory.path());
            std::fs::create_dir_all(root.path(NODE_FILE).parent().unwrap()).unwrap();
            std::fs::write(root.path(NODE_FILE), &bytes).unwrap();
            let settings = load_settings(&root).unwrap();
            assert!(!may_change(&settings, 100), "{bytes:x?}");
            let said = settings.problems()[0].to_string();
            assert!(said.contains("UTF-16 without a byte-order mark"), "{said}");
        }
    }
}

/// /etc/pve is empty while `pve-cluster` restarts.
#[test]
fn settings_that_cannot_be_seen_for_a_moment_are_not_forgotten() {
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    for made in ["/etc/pve/nodes", "/var/lib/pve-cluster"] {
        std::fs::create_dir_all(root.path(made)).unwrap();
    }
    let write = |text: &str| std::fs::write(root.path(CLUSTER_FILE), text).unwrap();
    write("map: false\n");
    assert!(!load_settings(&root).unwrap().general().map);

    std::fs::rename(root.path("/etc/pve"), root.path("/away")).unwrap();
    std::fs::create_dir(root.path("/etc/pve")).unwrap();
    assert!(load_settings(&root).is_err());
    assert!(!load_readable_settings(&root).0.general().map, "the last valid version holds");
    std::fs::remove_dir(root.path("/etc/pve")).unwrap();
    std::fs::rename(root.path("/away"), root.path("/etc/pve")).unwrap();

    write("map: [false\n");
    let settings = load_settings(&root).unwrap();
    assert!(!settings.general().map, "the last valid version holds");
    assert!(!may_change(&settings, 100));
}

/// The guests of `tests/scripts/settings-data`, with their storages.
const GUESTS: [(u32, &str); 3] = [(100, "ceph"), (200, "other"), (551, "ceph")];

/// A node like the one that `tests/scripts/settings-data` creates, without Ceph.
struct SettingsNode {
    directory: tempfile::TempDir,
}

impl SettingsNode {
    fn new() -> Self {
        let node = Self { directory: tempfile::tempdir().unwrap() };
        node.write("/etc/pve/storage.cfg", "rbd: ceph\n\tkrbd 1\n\nrbd: other\n\tkrbd 1\n");
        for (vmid, _) in GUESTS {
            node.write(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), "");
        }
        node
    }

    fn write(&self, file: &str, text: &str) {
        let path = Root::new(self.directory.path()).path(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn load(&self, file: &str, text: &str) -> Settings {
        self.write(file, text);
        load_settings(&Root::new(self.directory.path())).unwrap()
    }
}

/// Returns the effect of the settings on each guest, in the format of
/// `tests/scripts/settings-data`.
fn effects(settings: &Settings) -> [String; 3] {
    GUESTS.map(|(vmid, storage)| {
        let policy = Policy::new(settings.for_guest(vmid, [storage]));
        let disk = policy.disk(storage);
        let may_change = disk.mode == Mode::Repair;
        if disk.mode == Mode::Off {
            return "off".to_owned();
        }
        let words = [
            (may_change && disk.change.features).then_some("features"),
            (may_change && disk.change.journaling).then_some("journaling"),
            (!policy.ignored(Some(storage)).contains(&Code::ImageMissing)).then_some("refuses"),
        ];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    })
}

/// Where earlier releases agree about a file, this one agrees with them. Where they differ, it does
/// what the file's author meant.
#[test]
fn a_file_does_what_it_did_in_earlier_releases() {
    let lines = include_str!("../fixtures/settings.jsonl").lines();
    let files: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut wrong = Vec::new();
    for file in &files {
        let text = file["text"].as_str().unwrap();
        let (first, second) = (&file["5d89296"], &file["16fc3f21"]);
        assert!(
            first.is_array() && second.is_array(),
            "run tests/scripts/settings-data for {text:?}"
        );
        let expected = if first == second { first } else { &file["meant"] };
        let found = json!(effects(&SettingsNode::new().load(NODE_FILE, text)));
        if found != *expected {
            wrong.push(format!("{text:?}: {found}, not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{} files:\n{}", wrong.len(), wrong.join("\n"));
    for text in [FOR_ALL, BROKEN, FOR_ONE, FOR_NOBODY].concat() {
        let is_recorded = files.iter().any(|file| file["text"] == text);
        assert!(is_recorded, "add {text:?} to tests/fixtures/settings.jsonl");
    }
}

#[test]
fn off_and_ignore_in_a_broken_file_count_beside_its_last_valid_version() {
    const OFF: &str = "off";
    const REFUSES: &str = "refuses";
    const IGNORES: &str = "";
    for (valid, broken, expected) in [
        ("deadline: 5", "mode: off\n on_error: allow", [OFF; 3]),
        ("guests: {100: {mode: repair}}", "mode = off", [OFF; 3]),
        ("deadline: 5", "guests:\n  100:\n    mode: off\n\tmap: no", [OFF, REFUSES, REFUSES]),
        ("deadline: 5", "guests: 100\n  mode: off", [OFF, REFUSES, REFUSES]),
        ("deadline: 5", "storages:\n  other: off\nmap: 'no", [REFUSES, OFF, REFUSES]),
        ("deadline: 5", "mode: off\n map: no\nguests: {100: repair}", [REFUSES, OFF, OFF]),
        ("deadline: 5", "ignore:\n  - image-missing\n - # lock-stale", [IGNORES; 3]),
        ("ignore: [lock-stale]", "ignore: [image-missing", [IGNORES; 3]),
        ("ignore: [image-missing]", "ignore: [lock-stale", [IGNORES; 3]),
        ("guests: {200: {ignore: []}}", "ignore: [image-missing", [IGNORES; 3]),
        ("deadline: 5", "guests: {200: {ignore: [image-missing", [REFUSES, IGNORES, REFUSES]),
        ("mode: off", "mode: 'repair", [OFF; 3]),
        ("deadline: 5", "ignore: [lock-stale # image-missing", [REFUSES; 3]),
        ("deadline: 5", "# mode: off\n#ignore: [image-missing]\nmap: 'no", [REFUSES; 3]),
    ] {
        for file in [CLUSTER_FILE, NODE_FILE] {
            let node = SettingsNode::new();
            node.load(file, valid);
            let settings = node.load(file, broken);
            assert_eq!(effects(&settings), expected, "{valid:?}, then {broken:?}");
            assert!(settings.problems()[0].what.contains("last valid version"), "{broken:?}");
            assert!(settings.general().map, "nothing else of {broken:?} counts");
        }
    }
}

#[test]
fn a_typing_error_on_a_node_does_not_bring_the_clusters_off_back() {
    for valid in ["", "mode: repair\nignore: []"] {
        let node = SettingsNode::new();
        node.write(CLUSTER_FILE, "mode: off\nignore: [image-missing]");
        node.load(NODE_FILE, valid);
        let settings = node.load(NODE_FILE, "mode: repair\n ignore: []");
        assert_eq!(effects(&settings), ["refuses"; 3], "after {valid:?}");
    }
}

/// The file that the package ships is valid and sets nothing.
#[test]
fn a_last_valid_version_is_only_named_where_there_is_one() {
    for valid in ["", include_str!("../../packaging/config.yaml")] {
        let node = SettingsNode::new();
        node.load(NODE_FILE, valid);
        let settings = node.load(NODE_FILE, "on_error: allow\n map: false\n");
        let said = settings.problems()[0].to_string();
        assert!(said.contains(":2: ") && !said.contains("last valid"), "{said}");
        assert!(!settings.general().map);
    }
}

#[test]
fn a_file_beyond_the_limits_is_refused_at_once() {
    let aliases = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a, ".repeat(100));
    for (text, part) in [
        (format!("a: {}", "[".repeat(50_000)), ":2: more than 128 brackets"),
        (format!("a: {}", "{a: ".repeat(50_000)), ":2: more than 128 brackets"),
        (format!("a: {}", "[']', ".repeat(50_000)), ":2: more than 128 brackets"),
        (format!("a:{}", " [\n".repeat(5_000)), ":130: more than 128 brackets"),
        (format!("a:\n{}", "- ".repeat(5_000)), "recursion limit"),
        (aliases, "its values exceed"),
    ] {
        let begun = processor_time();
        let settings = Settings::parse([(NODE_FILE, format!("mode: off\n{text}").as_str())]);
        let said = settings.problems()[0].to_string();
        assert!(said.contains(part) && settings.problems()[0].forbids, "{part}: {said:.300}");
        let took = processor_time() - begun;
        assert!(took < Duration::from_secs(10), "{part}: {took:?}");
        assert_eq!(settings.general().mode, Mode::Off, "{part}");
    }
    let harmless = format!("# {0}\nmode: check # {0}\nlater: '{0}'\n", "[".repeat(200));
    let settings = Settings::parse([(NODE_FILE, harmless.as_str())]);
    assert!(settings.problems().iter().all(|problem| !problem.forbids), "{settings:?}");

    let node = SettingsNode::new();
    node.write(NODE_FILE, &"#".repeat((1 << 20) + 1));
    let error = load_settings(&Root::new(node.directory.path())).unwrap_err();
    assert!(error.to_string().contains("larger than 1048576 bytes"), "{error}");
}

/// Makes the edit that the advice describes, in the cluster's file or in the node's.
fn follow(advice: &str, files: &mut [String; 2]) {
    let quoted = advice.split('`').nth(1).unwrap();
    let text = &mut files[usize::from(advice.contains(NODE_FILE))];
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    if advice.contains("add the line") {
        lines.push(quoted.to_owned());
    } else {
        let (_, place) = advice.split_once(".yaml:").unwrap_or_else(|| panic!("{advice}"));
        let number: usize = place.split('.').next().unwrap().parse().unwrap();
        lines[number - 1] = lines[number - 1].replace("check", quoted);
    }
    *text = lines.join("\n");
}

#[test]
fn the_advised_edit_allows_repairs_for_one_guest_and_is_no_mistake() {
    let parse = |[cluster, node]: &[String; 2]| {
        Settings::parse([(CLUSTER_FILE, cluster.as_str()), (NODE_FILE, node.as_str())])
    };
    let storages = ["a", "b"];
    for files in [
        ["mode: report", ""],
        ["", "mode: check"],
        ["mode: report\nguests:\n  517:\n    mode: repair\n", ""],
        ["mode: report\nguests: {517: {mode: repair}}\n", ""],
        ["mode: report\nguests: {516: {ignore: [image-missing]}}\n", ""],
        ["mode: report\nguests:\n", ""],
        ["guests:\n  516:\n    mode: check\n", ""],
        ["mode: check\nguests: {516: {mode: repair}}\nguests: {516: check}", ""],
        ["mode: report\nguests:\n  516:\n    deadline: 5\n", "deadline: 9"],
        ["guests:\n  516:\n    mode: repair\n", "mode: report"],
        ["mode: report", "storages: {b: check}"],
        ["mode: report", "storages: {b: repair}"],
        ["mode: report", "storages: {b: off}"],
    ] {
        let mut files = files.map(str::to_owned);
        let before = parse(&files);
        let guests = [516, 520, 521];
        for vmid in guests {
            let advice = RepairSetting::of(&parse(&files), vmid, &storages).advice(vmid);
            follow(&advice.text(), &mut files);
            assert_eq!(parse(&files).problems(), [], "{files:?}");
            // The guide has this line for a guest of HA.
            files[0] += &format!("\nguests: {{{vmid}: {{ignore: [kernel-too-old]}}}}\n");
        }
        let after = parse(&files);
        assert_eq!(after.problems(), [], "{files:?}");
        for storage in storages {
            for vmid in guests {
                let disk = after.for_guest(vmid, storages).disk(storage).clone();
                assert_eq!(disk.mode, Mode::Repair, "{files:?}");
                assert!(disk.ignore.contains(&Code::KernelTooOld), "{files:?}");
            }
            for other in [517, 518] {
                let [was, is] = [&before, &after].map(|it| it.mode_of(other, Some(storage)));
                assert_eq!(was, is, "{files:?}");
            }
        }
    }
}

fn advice_to_allow_repairs(text: &str) -> String {
    let settings = Settings::parse([(CLUSTER_FILE, text)]);
    RepairSetting::of(&settings, 516, &["a", "b", "b"]).advice(516).text()
}

#[test]
fn the_advised_edit_names_a_storage_whose_off_it_overrides() {
    for mode in ["mode: report", "guests: {516: report}"] {
        let advice = advice_to_allow_repairs(&format!("{mode}\nstorages: {{b: off, c: off}}"));
        assert!(advice.contains("overrides `mode: off` for its disks on b, so"), "{advice}");
        let advice = advice_to_allow_repairs(&format!("{mode}\nstorages: {{c: off}}"));
        assert!(!advice.contains("overrides"), "{advice}");
    }
}

#[test]
fn the_advised_edit_of_an_invalid_file_is_to_correct_it() {
    let text = "mode: report\nguests: {517: {mode: repair}}\n  516: {mode: repair}\n";
    let expected = format!("To allow repairs, first correct the mistake in {CLUSTER_FILE}:3");
    assert_eq!(advice_to_allow_repairs(text), expected);
}

/// Returns postinst with its paths moved into the current directory.
fn postinst_in_a_directory() -> String {
    let mut script = include_str!("../../packaging/debian/rbd-preflight.postinst").to_owned();
    for path in ["/etc/", "/usr/share/", "/run/", "/var/"] {
        script = script.replace(path, &format!(".{path}"));
    }
    script
}

#[test]
fn the_installation_suggests_a_mode_only_if_none_is_set() {
    let wants = "./etc/systemd/system/multi-user.target.wants";
    let enable = format!("mkdir -p {wants}; ln -s unit {wants}/rbd-preflight-boot.service");
    // The program itself is not needed here.
    let script = postinst_in_a_directory()
        .replace("#DEBHELPER#", &enable)
        .replace("attempt rbd-preflight", "true");
    for (file, text, is_suggested) in [
        (CLUSTER_FILE, "guests:\n  516:\n    mode: off\n", true),
        (CLUSTER_FILE, "\nmode: report\n", false),
        (NODE_FILE, "mode: check\n", false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let shipped = include_str!("../../packaging/config.yaml");
        for (file, text) in [("/usr/share/rbd-preflight/config.yaml", shipped), (file, text)] {
            std::fs::create_dir_all(root.path(file).parent().unwrap()).unwrap();
            std::fs::write(root.path(file), text).unwrap();
        }
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &script, "postinst", "configure"]).current_dir(directory.path());
        let said = String::from_utf8(command.output().unwrap().stdout).unwrap();
        assert!(said.contains("install it on every node"), "{said}");
        assert!(said.contains("(repairs disks), as far as the mode allows"), "{said}");
        assert_eq!(said.contains("`mode: report`"), is_suggested, "{said}");
    }
}

/// The comments in a release's own config.yaml describe that release.
#[test]
fn an_upgrade_replaces_settings_that_nobody_has_edited() {
    let shipped = include_str!("../../packaging/config.yaml");
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    let script = postinst_in_a_directory();
    for made in ["/etc/rbd-preflight", "/usr/share/rbd-preflight"] {
        std::fs::create_dir_all(root.path(made)).unwrap();
    }
    std::fs::write(root.path("/usr/share/rbd-preflight/config.yaml"), shipped).unwrap();
    let upgraded = |text: &str| {
        std::fs::write(root.path(NODE_FILE), text).unwrap();
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &script, "postinst", "configure", "0.1.0"]);
        command.env("RBD_PREFLIGHT_ROOT", directory.path());
        assert!(command.current_dir(directory.path()).status().unwrap().success());
        std::fs::read_to_string(root.path(NODE_FILE)).unwrap()
    };
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/shipped-settings");
    for file in std::fs::read_dir(files).unwrap().map(|entry| entry.unwrap().path()) {
        let old = std::fs::read_to_string(&file).unwrap();
        assert!(upgraded(&old) == shipped, "{} was not replaced", file.display());
        let edited = old + "mode: off\n";
        assert_eq!(upgraded(&edited), edited);
    }
}

/// In YAML, `{100, 551: off}` gives only 551 a value.
#[test]
fn a_name_without_a_colon_forbids_changes_for_that_guest_or_storage_alone() {
    for (text, may_be_changed) in [
        ("guests: {100, 551: {mode: off}}", [false, true, false]),
        ("guests: {551: {map: no}, '100'}", [false, true, true]),
        ("guests: {100, 200}", [false, false, true]),
        ("guests:\n  ? 100", [false, true, true]),
        ("storages: {other, ceph: {mode: repair}}", [true, false, true]),
        ("storages: {othr, ceph: {mode: repair}}", [true, false, true]),
    ] {
        let settings = SettingsNode::new().load(NODE_FILE, text);
        let found = effects(&settings).map(|effect| effect.contains("features"));
        assert_eq!(found, may_be_changed, "{text}");
        let first = settings.problems()[0].to_string();
        assert!(first.contains("has no colon") && first.ends_with("is changed"), "{first}");
    }
}

#[test]
fn an_empty_section_is_no_mistake() {
    let usual = effects(&Settings::default());
    for text in [
        "guests:\n  100:\n  200: {}\n  551: ~\nstorages:\n  ceph:\n",
        "guests: {100: , 200 : , '551': }\nstorages: {ceph: }\n",
        "{\"guests\": {\"100\": null, \"\\x3200\": null}}\n",
    ] {
        let node = SettingsNode::new();
        let settings = node.load(NODE_FILE, text);
        assert_eq!((effects(&settings), settings.problems()), (usual.clone(), &[][..]), "{text}");
    }
    // The file is broken, first without a last valid version and then with one.
    let valid = "guests:\n  100:\n  551:\n    mode: off\n";
    let node = SettingsNode::new();
    for _ in 0..2 {
        let settings = node.load(NODE_FILE, &format!("{valid}deadline: '\n"));
        assert_eq!(effects(&settings), ["refuses", "refuses", "off"]);
        assert_eq!(settings.problems().len(), 1, "{:?}", settings.problems());
        assert_eq!(node.load(NODE_FILE, valid).problems(), []);
    }
}
