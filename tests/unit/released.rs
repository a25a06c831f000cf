//! Checks the current program against the files that each release left on nodes and the output that
//! it printed. `tests/release-data` generates this data.

use clap::Parser;
use clap::error::ErrorKind;
use rbd_preflight::commands::cli::Cli;
use rbd_preflight::journal::Journal;
use rbd_preflight::journal::deferred_starts::{read_ledger, read_notes, read_request};
use rbd_preflight::journal::runs::runs;
use rbd_preflight::journal::script_success::read_success;
use rbd_preflight::rbd::findings::guard::STILL_ADVISED;
use rbd_preflight::read::settings::load_settings;
use rbd_preflight::settings::{CLUSTER_FILE, Mode, Settings};
use rbd_preflight::sys::root::Root;
use rbd_preflight::tools::rehearse::diagnose::NodeReport;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Keys whose values are not compared: human-readable text, which may change, and times.
const WORDS: [&str; 12] = [
    "advice",
    "at",
    "command",
    "commands",
    "consequence",
    "detail",
    "duration_ms",
    "error",
    "message",
    "remedy",
    "summary",
    "text",
];

/// A value that one build of 0.1.0 prints and the release before it does not know, and the value
/// that the current program prints instead, which both know.
const BACK: (&str, &str) = ("image-in-trash", "image-missing");

/// A release's data, and a node that has its files.
struct Release {
    data: PathBuf,
    node: tempfile::TempDir,
}

impl Release {
    fn all() -> Vec<Self> {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/released");
        let data = std::fs::read_dir(released).unwrap().map(|release| release.unwrap().path());
        let releases: Vec<_> = data.map(Self::new).collect();
        assert!(releases.len() >= 2);
        releases
    }

    fn new(data: PathBuf) -> Self {
        let node = tempfile::tempdir().unwrap();
        let copied =
            Command::new("cp").arg("-RT").arg(data.join("node")).arg(node.path()).status().unwrap();
        assert!(copied.success());
        std::os::unix::fs::symlink("nodes/pve1", node.path().join("etc/pve/local")).unwrap();
        std::fs::write(node.path().join("etc/hostname"), "pve1\n").unwrap();
        let members = r#"{"nodename":"pve1","nodelist":{"pve1":{"online":1}}}"#;
        std::fs::write(node.path().join("etc/pve/.members"), members).unwrap();
        Self { data, node }
    }

    fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.data.join(file)).unwrap()
    }

    fn json(&self, file: &str) -> Value {
        serde_json::from_str(&self.text(file)).unwrap()
    }

    /// Runs the current program on the node.
    fn run(&self, arguments: &[&str]) -> Output {
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        let mut command = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
        command.args(arguments).stdin(Stdio::null()).env("RBD_PREFLIGHT_ROOT", self.node.path());
        command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap())).output().unwrap()
    }

    fn prints(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(!output.stdout.is_empty(), "{}: {arguments:?}: {output:?}", self.data.display());
        String::from_utf8(output.stdout).unwrap()
    }

    /// Asserts that the current program's JSON output contains everything that the release printed.
    fn assert_holds(&self, file: &str, arguments: &[&str]) {
        let (mut lost, mut then) = (Vec::new(), self.json(file));
        if arguments[0] == "check" {
            put_rebuilds_in_order(&mut then);
        }
        compare("", &then, &serde_json::from_str(&self.prints(arguments)).unwrap(), &mut lost);
        assert!(
            lost.is_empty(),
            "{}/{file}: {arguments:?}:\n{}",
            self.data.display(),
            lost.join("\n")
        );
    }
}

/// Releases before 0.3.0 planned to rebuild an image's object map before its snapshot's, which
/// makes a rollback unsafe.
fn put_rebuilds_in_order(value: &mut Value) {
    let rebuilds = |entry: &Value, of_snapshot: bool| {
        let action = &entry["change"];
        action["change"] == "rebuild-object-map" && action["snapshot"].is_string() == of_snapshot
    };
    match value {
        Value::Object(fields) => fields.values_mut().for_each(put_rebuilds_in_order),
        Value::Array(list) => {
            for at in 1..list.len() {
                let is_same_image = list[at - 1]["image"] == list[at]["image"];
                if is_same_image && rebuilds(&list[at - 1], false) && rebuilds(&list[at], true) {
                    list.swap(at - 1, at);
                }
            }
            list.iter_mut().for_each(put_rebuilds_in_order);
        }
        _ => {}
    }
}

/// Adds to `lost` each value of `then` that is missing or different in `now`. Lists of findings and
/// changes must keep their order.
fn compare(place: &str, then: &Value, now: &Value, lost: &mut Vec<String>) {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            for (key, value) in then {
                let place = format!("{place}/{key}");
                match now.get(key) {
                    None => lost.push(format!("{place}: gone")),
                    Some(_) if WORDS.contains(&key.as_str()) => {}
                    Some(now) => compare(&place, value, now, lost),
                }
            }
        }
        (Value::Array(then), Value::Array(now)) if then.len() == now.len() => {
            let pairs = then.iter().zip(now).enumerate();
            pairs.for_each(|(index, (then, now))| {
                compare(&format!("{place}/{index}"), then, now, lost)
            });
        }
        _ if then == now || (then == BACK.0 && now == BACK.1) => {}
        _ => lost.push(format!("{place}: {then} is now {now}")),
    }
}

#[test]
fn every_run_in_a_journal_is_understood() {
    for release in Release::all() {
        let lines = std::fs::read_to_string(
            release.node.path().join("var/lib/rbd-preflight/journal.jsonl"),
        )
        .unwrap();
        let (records, notes) = Journal::open(&Root::new(release.node.path())).read_all().unwrap();
        assert_eq!((records.len(), notes), (lines.lines().count(), Vec::new()));
        let runs = runs(&records, &|_| false);
        let changes = runs.iter().filter(|run| run.guest.is_some()).flat_map(|run| &run.changes);
        // `attach` changes a guest's config, and no image.
        for change in changes.filter(|change| change.image.is_some()) {
            assert!(change.action().is_some() && change.outcome().is_some(), "{change:?}");
        }
        release.assert_holds("json/history.json", &["history", "--json"]);
        let text = release.prints(&["history"]);
        assert!(!text.contains("unknown to this version"), "{text}");
    }
}

/// The package may be upgraded while guests wait for Ceph.
#[test]
fn every_ledger_opens_whole_with_its_notes_and_its_request() {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/ledgers");
    for release in ["0.3.7", "0.3.8", "0.4.0"] {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let run = root.path("/run/rbd-preflight");
        std::fs::create_dir_all(&run).unwrap();
        let mut stored = serde_json::Map::new();
        for file in formats.join(release).read_dir().unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), run.join(file.file_name())).unwrap();
            let content = serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap();
            stored.insert(file.file_name().into_string().unwrap(), content);
        }
        let opened = serde_json::json!({
            "late-start-ledger.json": read_ledger(&root).unwrap(),
            "late-start-request.json": read_request(&root).unwrap(),
            "pre-start,101": read_success(&root, 101),
            "put-off,101": { "note": read_notes(&root).unwrap()[&101] },
        });
        let mut lost = Vec::new();
        compare(release, &stored.into(), &opened, &mut lost);
        assert_eq!(lost, [""; 0]);
    }
}

#[test]
fn every_setting_holds() {
    let seconds = Duration::from_secs;
    for release in Release::all() {
        let root = Root::new(release.node.path());
        let settings = load_settings(&root).unwrap();
        assert_eq!(settings.problems(), []);
        let both = settings.for_guest(516, ["ceph-krbd"]);
        let times =
            [both.deadline, both.check_deadline, both.command_timeout, both.connect_timeout];
        assert_eq!(times, [121, 31, 61, 11].map(seconds));
        assert_eq!([both.rebuild_deadline, both.watcher_grace], [59, 41].map(seconds));
        assert_eq!((both.mode, both.map, both.general.change.locks), (Mode::Repair, false, false));

        let text = std::fs::read_to_string(root.path(CLUSTER_FILE)).unwrap();
        let cluster = Settings::parse([(CLUSTER_FILE, text.as_str())]);
        let poor = cluster.for_guest(518, ["ceph-poor"]);
        assert_eq!((poor.mode, poor.deadline), (Mode::Check, seconds(300)));
        assert!(!poor.disk("ceph-poor").change.journaling);
    }
}

#[test]
fn every_survey_is_judged_as_it_was() {
    for release in Release::all() {
        for guest in ["516", "517", "518"] {
            let survey = release.data.join(format!("surveys/{guest}.json"));
            let check = format!("surveys/{guest}.check.json");
            release
                .assert_holds(&check, &["check", "--survey", survey.to_str().unwrap(), "--json"]);
        }
    }
}

#[test]
fn every_disk_is_listed_as_it_was() {
    for release in Release::all() {
        release.assert_holds("json/disks.json", &["disks", "516", "--json"]);
    }
}

#[test]
fn every_command_has_its_options() {
    for release in Release::all() {
        for line in release.text("options").lines() {
            let (command, options) = line.split_once(' ').unwrap();
            let help = release.prints(&[command, "--help"]);
            let mut known: BTreeSet<&str> =
                help.split(|c: char| c.is_whitespace() || c == ',' || c == '[').collect();
            // Printed commands use this option, and the help does not show it.
            let guarded = Cli::try_parse_from(["rbd-preflight", command, STILL_ADVISED, "0", "-h"]);
            assert_eq!(guarded.unwrap_err().kind(), ErrorKind::DisplayHelp, "{command}");
            assert!(known.insert(STILL_ADVISED), "the help of {command} shows {STILL_ADVISED}");
            let lost: Vec<&str> =
                options.split(' ').filter(|option| !known.contains(option)).collect();
            assert!(lost.is_empty(), "{command} lost {lost:?}");
        }
    }
}

/// Returns the name of each metric, followed by the names of its labels.
fn metrics(text: &str) -> BTreeSet<String> {
    let one = |line: &str| {
        let (name, labels) = line.split_once('{').unwrap_or((line.split(' ').next()?, ""));
        let names =
            labels.split(',').filter_map(|label| label.split_once("=\"")).map(|(name, _)| name);
        Some(format!("{name} {}", names.collect::<Vec<_>>().join(" ")))
    };
    text.lines().filter(|line| !line.starts_with('#')).filter_map(one).collect()
}

/// Runs without Ceph, which affects only the values.
#[test]
fn every_metric_has_its_name_and_labels() {
    for release in Release::all() {
        std::fs::write(
            release.node.path().join("etc/rbd-preflight/config.yaml"),
            "connect_timeout: 1\n",
        )
        .unwrap();
        let now = metrics(&release.prints(&["check", "--all", "--prometheus"]));
        let then = metrics(&release.text("metrics"));
        assert!(then.is_subset(&now), "{then:#?} {now:#?}");
    }
}

/// During an upgrade, `rehearse` and `leave` query nodes that run another release.
#[test]
fn every_answer_of_another_node_is_understood() {
    let answers =
        Release::all().into_iter().filter(|release| release.data.join("json/here.json").exists());
    let answers: Vec<NodeReport> = answers
        .map(|release| serde_json::from_value(release.json("json/here.json")).unwrap())
        .collect();
    assert!(!answers.is_empty() && answers.iter().all(|answer| answer.guests.len() == 3));
}

/// The package runs `attach --update` on every upgrade.
/// No node gets this state any more, but the releases up to 0.3.8 may have saved it.
#[test]
fn a_saved_rehearsal_with_an_older_tool_fits_the_schema() {
    let schema: Value =
        serde_json::from_str(include_str!("../../docs/report.schema.json")).unwrap();
    let node = &schema["$defs"]["rehearsal"]["properties"]["nodes"]["items"]["properties"];
    assert!(node["state"]["enum"].as_array().unwrap().contains(&"older-tool".into()));
}

#[test]
fn every_earlier_hookscript_is_called_after_an_update() {
    for release in Release::all() {
        // The snippet looks for the program where the package puts it.
        let program = release.node.path().join("usr/sbin/rbd-preflight");
        std::fs::create_dir_all(program.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_rbd-preflight"), program).unwrap();
        let updated = release.run(&["attach", "--update", "--yes"]);
        assert!(updated.status.success(), "{updated:?}");
        let config = release.node.path().join("etc/pve/local/qemu-server/517.conf");
        let config = std::fs::read_to_string(config).unwrap();
        let volid =
            config.lines().find_map(|line| line.strip_prefix("hookscript: local:")).unwrap();
        let mut snippet = Command::new(release.node.path().join("var/lib/vz").join(volid));
        snippet
            .args(["517", "post-start"])
            .env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight"));
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        snippet.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        let said = snippet.env("RBD_PREFLIGHT_ROOT", release.node.path()).output().unwrap();
        assert_eq!(
            String::from_utf8_lossy(&said.stdout),
            "the earlier one: post-start\n",
            "{volid}: {said:?}"
        );
    }
}
