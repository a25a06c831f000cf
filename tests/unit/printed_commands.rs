//! Runs each entry of `commands` in JSON, and each line of a dry run, with and without a shell.
//! Only stand-ins are in PATH, and they record their arguments.

use crate::cases::{base, cases};
use crate::usage::Node;
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::plan::assessment::assess;
use rbd_preflight::report::text;
use regex::Regex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

const PROGRAMS: &str = "apt bash ceph cp cryptsetup dmsetup getent grep ha-manager losetup mv \
    multipath pct ping pvecm pvesm qm rados rbd rbd-preflight sed sleep";

/// With `$OUTDATED`, each test of a guard fails. The wait for HA's error state ends at once.
const STAND_IN: &str = r#"#!/bin/sh
name=${0##*/}
[ "$name" = bash ] && { printf 'bash\036' >>shells; exec /bin/bash "$@"; }
IFS=$(printf '\037')
printf '%s\036' "$name$IFS$*" >>calls
case $name$* in
    grep*error) exit 1 ;;
    rbd-preflight*--still-advised*) [ -z "$REAL" ] || exec "$REAL" "$@"; [ -z "$OUTDATED" ] ;;
    grep*) [ -z "$OUTDATED" ] ;;
esac
"#;

/// Endings for names. If a shell takes one for code, it creates `marker` in the test's directory.
const HOSTILE: [&str; 2] = [
    r#" $(>marker) `>marker` ;>marker; '$(>marker)' "$(>marker)" \"#,
    // This needs `$'…'`, which only bash reads as one word.
    "\u{1b}';>marker;#\n>marker #",
];

const OWN_REPAIR: &str = "&& rbd-preflight repair 516 --yes";

/// The names in the golden cases that come from outside.
const NAMES: &str = "vm-516-disk-[01]|base-516-disk-1|5e2c74b0dc51|61aa74b0dc51|\
    \\b(vms|admin|ceph-krbd|ceph-vm|pve2|mpatha|secret|data-home|daily|vzdump)\\b";

#[derive(Debug, Clone, Copy)]
enum Way {
    /// As Ansible's `command` does it: the line is only split into words.
    WithoutShell,
    Shell(&'static str),
}

const WAYS: [Way; 3] = [Way::WithoutShell, Way::Shell("/bin/sh"), Way::Shell("/bin/bash")];

#[derive(Debug, PartialEq)]
struct Ran {
    succeeded: bool,
    /// Each call's program and arguments. They are sorted, since a pipeline has no order.
    calls: Vec<Vec<String>>,
}

/// The directory in which commands run.
struct Sandbox {
    directory: tempfile::TempDir,
    variables: Vec<(&'static str, PathBuf)>,
}

impl Sandbox {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::create_dir(path("bin")).unwrap();
        // A file that this process has written cannot be run while another thread forks.
        std::fs::write(path("text"), STAND_IN).unwrap();
        let copy = Command::new("cp").args([path("text"), path("stand-in")]).status();
        assert!(copy.unwrap().success());
        std::fs::set_permissions(path("stand-in"), PermissionsExt::from_mode(0o755)).unwrap();
        for program in PROGRAMS.split(' ') {
            symlink(path("stand-in"), path("bin").join(program)).unwrap();
        }
        Self { variables: vec![("PATH", path("bin"))], directory }
    }

    fn run(&self, line: &str, way: Way) -> Ran {
        // The shell itself opens the target of a redirection, so that must be in our directory.
        static OUTSIDE: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r#">[\s$'"\\]*[/~]|\.\./"#).unwrap());
        let line = line.replace("/etc/", "etc/");
        assert!(!OUTSIDE.is_match(&line), "{line}");
        let path = |name: &str| self.directory.path().join(name);
        for made in ["etc/pve/priv/ceph", "calls"] {
            let _ = std::fs::remove_dir_all(path(made)).or(std::fs::remove_file(path(made)));
        }
        std::fs::create_dir_all(path("etc/pve/priv/ceph")).unwrap();
        let words = match way {
            Way::WithoutShell => split(&line),
            Way::Shell(shell) => vec![shell.to_owned(), "-c".to_owned(), line.clone()],
        };
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).current_dir(self.directory.path()).stdin(Stdio::null());
        let output = command.env_clear().envs(self.variables.clone()).output();
        assert!(!path("marker").exists(), "{way:?} ran a name as code: {line}");
        let calls = std::fs::read_to_string(path("calls")).unwrap_or_default();
        let call = |call: &str| call.split('\u{1f}').map(str::to_owned).collect();
        let mut calls: Vec<Vec<String>> = calls.split_terminator('\u{1e}').map(call).collect();
        calls.sort();
        Ran { succeeded: output.is_ok_and(|output| output.status.success()), calls }
    }
}

/// Splits a line into words. Only quotes and backslashes have a meaning.
fn split(line: &str) -> Vec<String> {
    shlex::split(line).unwrap_or_else(|| panic!("unbalanced quotes: {line}"))
}

fn with_ending(value: Value, names: &Regex, ending: &str) -> Value {
    let renamed = |text: &str| {
        names.replace_all(text, |name: &regex::Captures| format!("{}{ending}", &name[0])).into()
    };
    let inner = |value| with_ending(value, names, ending);
    match value {
        Value::String(text) => Value::String(renamed(&text)),
        Value::Array(items) => items.into_iter().map(inner).collect(),
        Value::Object(map) => {
            Value::Object(map.into_iter().map(|(key, it)| (renamed(&key), inner(it))).collect())
        }
        other => other,
    }
}

/// What the golden cases print if their names have this ending.
#[derive(Default)]
struct Printed {
    /// Each entry of `commands`, with the line that `check` shows for it.
    entries: BTreeMap<String, String>,
    /// Each line of `repair --dry-run` that is no comment, with its number of steps.
    dry_runs: BTreeMap<String, usize>,
}

fn printed(ending: &str) -> Printed {
    let (base, names) = (base(), Regex::new(NAMES).unwrap());
    let mut printed = Printed::default();
    for case in cases() {
        let survey = with_ending(json!(case.survey(&base)), &names, ending);
        let survey: Survey = serde_json::from_value(survey).unwrap();
        let policy = case.policy(&survey);
        for finding in diagnose(&survey, &policy) {
            let entries: Vec<String> =
                serde_json::from_value(json!(finding)["remedy"]["commands"].take()).unwrap();
            assert_eq!(entries.len(), finding.remedy.commands.len());
            printed.entries.extend(
                entries.into_iter().zip(finding.remedy.commands.iter().map(ToString::to_string)),
            );
        }
        let report = assess(survey, &policy);
        let steps = report.actions.iter().filter(|it| it.action.command().is_some()).count();
        let script = text::plan(&report, None);
        let lines = script.lines().filter(|line| !line.starts_with('#'));
        let steps = if script.contains(OWN_REPAIR) { 1 } else { steps };
        printed.dry_runs.extend(lines.map(|line| (line.to_owned(), steps)));
    }
    printed
}

fn assert_entries_run(ending: &str) {
    let sandbox = Sandbox::new();
    let entries = printed(ending).entries;
    for (entry, shown) in &entries {
        // A comment stands for a change that has no command.
        if entry.starts_with('#') {
            assert_eq!(sandbox.run(entry, WAYS[1]), Ran { succeeded: true, calls: Vec::new() });
            continue;
        }
        let pasted = sandbox.run(shown, Way::Shell("/bin/bash"));
        for way in WAYS {
            assert_eq!(sandbox.run(entry, way), pasted, "{way:?}: {entry}");
        }
        assert!(pasted.succeeded, "{shown}: {pasted:?}");
    }
    let with_ending = entries.keys().filter(|entry| ending.is_empty() || entry.contains("marker"));
    assert!(with_ending.count() > 40, "{entries:#?}");
}

#[test]
fn each_entry_of_commands_does_the_same_with_and_without_a_shell() {
    assert_entries_run("");
}

#[test]
fn no_name_in_an_entry_of_commands_is_run_as_code() {
    HOSTILE.into_iter().for_each(assert_entries_run);
}

#[test]
fn each_line_of_a_dry_run_has_the_guard_and_all_steps() {
    let sandbox = Sandbox::new();
    for ending in ["", HOSTILE[0], HOSTILE[1]] {
        let lines = printed(ending).dry_runs;
        assert!(lines.values().any(|steps| *steps > 1), "{lines:#?}");
        for (line, steps) in &lines {
            let ran = WAYS.map(|way| sandbox.run(line, way));
            assert!(ran[0].succeeded && ran[0].calls.len() == steps + 1, "{line}: {ran:?}");
            assert!(ran.iter().all(|other| *other == ran[0]), "{line}: {ran:?}");
        }
    }
}

#[test]
fn a_guard_that_fails_stops_all_steps() {
    let mut sandbox = Sandbox::new();
    sandbox.variables.push(("OUTDATED", "1".into()));
    let Printed { entries, dry_runs } = printed("");
    let is_guarded = |shown: &str| shown.contains("--still-advised") || shown.starts_with("if ");
    let guarded = entries.iter().filter(|(_, shown)| is_guarded(shown)).map(|(entry, _)| entry);
    let lines: Vec<&String> = guarded.chain(dry_runs.keys()).collect();
    assert!(lines.len() > 40, "{lines:#?}");
    let is_test = |call: &Vec<String>| {
        call.iter().any(|word| ["--still-advised", "grep", "info"].contains(&word.as_str()))
    };
    for line in lines {
        for way in WAYS {
            let Ran { succeeded, calls } = sandbox.run(line, way);
            let is_stopped = !succeeded && !calls.is_empty() && calls.iter().all(is_test);
            assert!(is_stopped, "{way:?}: {line}: {calls:?}");
        }
    }
}

#[test]
fn no_pasted_step_breaks_a_lock_in_passing() {
    let case = cases().into_iter().find(|it| it.name == "lock-stale-before-the-second-look");
    let case = case.unwrap();
    let mut survey = json!(case.survey(&base()));
    let flags = &mut survey["disks"][1]["reading"]["found"]["flags"]["known"];
    flags["object_map_invalid"] = json!(true);
    let survey: Survey = serde_json::from_value(survey).unwrap();
    let policy = case.policy(&survey);
    let script = text::plan(&assess(survey, &policy), None);
    assert!(script.contains("break the lock") && script.contains("object-map rebuild"), "{script}");
    let calls = Sandbox::new().run(&script, WAYS[2]).calls;
    assert!(script.contains(OWN_REPAIR) && calls.iter().all(|call| call[0] != "rbd"), "{script}");
}

#[test]
fn every_command_about_an_external_cluster_names_its_monitors() {
    const MONITOR: &str = "127.0.0.9";
    let (base, sandbox, mut count) = (base(), Sandbox::new(), 0);
    for case in cases() {
        let mut survey = case.survey(&base);
        for storage in survey.storages.values_mut() {
            storage.section.monhost = Some(MONITOR.to_owned());
            storage.connection.mon_host = Some(MONITOR.to_owned());
            storage.reached_by_default = false;
        }
        for finding in diagnose(&survey, &case.policy(&survey)) {
            let remedy = &finding.remedy;
            let calls = remedy
                .commands
                .iter()
                .flat_map(|line| sandbox.run(&line.to_string(), WAYS[2]).calls);
            let texts = [&remedy.text, &finding.detail].into_iter().chain(&remedy.unrepaired);
            let named = texts.flat_map(|text| text.split('`').skip(1).step_by(2));
            let named = named.filter(|it| it.starts_with("ceph ")).map(str::to_owned);
            for line in calls.map(|call| call.join(" ")).chain(named) {
                let begins = |all: &[&str]| all.iter().any(|it| line.starts_with(it));
                let is_for_there = begins(&["ceph mon dump", "ceph daemon", "ceph -s"])
                    && remedy.text.contains("on one of that cluster's nodes");
                if begins(&["ceph ", "rbd ", "rados "]) && !begins(&["rbd unmap", "ceph fs"]) {
                    assert!(line.contains(MONITOR) || is_for_there, "{}: {line}", case.name);
                    count += 1;
                }
            }
        }
    }
    assert!(count > 100, "{count}");
}

/// Here the guard is the real program.
#[test]
fn a_dry_run_does_nothing_once_it_is_no_longer_advised() {
    // As an earlier release prints it.
    const SAVED: &str = "rbd-preflight detach 100 --dry-run --still-advised 66281241 &&\n\
        qm set 100 --delete hookscript\n";
    let node = Node::new();
    let mut sandbox = Sandbox::new();
    sandbox.variables.push(("REAL", env!("CARGO_BIN_EXE_rbd-preflight").into()));
    sandbox.variables.push(("RBD_PREFLIGHT_ROOT", node.0.path().into()));
    let set_hookscript = |name: &str| {
        let config = format!("hookscript: local:snippets/{name}\n");
        node.write("/etc/pve/nodes/pve1/qemu-server/100.conf", &config);
    };
    set_hookscript("rbd-preflight");
    let (_, script, _) = node.run("detach 100 --dry-run");
    let lines: Vec<&str> = script.lines().filter(|line| !line.starts_with('#')).collect();
    let [line] = lines[..] else { panic!("{script}") };
    for (hookscript, is_advised) in [("rbd-preflight", true), ("own.sh", false)] {
        set_hookscript(hookscript);
        let whole = [(script.as_str(), WAYS[1]), (SAVED, WAYS[2])];
        for (text, way) in WAYS.map(|way| (line, way)).into_iter().chain(whole) {
            let Ran { succeeded, calls } = sandbox.run(text, way);
            let is_changed = calls.iter().any(|call| call[0] == "qm");
            assert_eq!([succeeded, is_changed], [is_advised; 2], "{way:?}: {text}: {calls:?}");
        }
    }
}
