//! Checks the text of every finding, as an administrator sees it. Each case in
//! `tests/golden/cases.yaml` patches a healthy guest's survey (`base.json`), and its
//! `check --verbose` output is stored in the same directory. `tests/scripts/docs-generate`
//! regenerates these files.

use crate::cases::{Case, NOTHING, When, base, cases};
use crate::proofs::{PROOFS, Proof};
use rbd_preflight::base::reading::Reading;
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::diagnose::finding::Finding;
use rbd_preflight::diagnose::images::orphans;
use rbd_preflight::facts::ceph::pools::ListedPool;
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::plan::assessment::GuestReport;
use rbd_preflight::plan::order::plan;
use rbd_preflight::rbd::findings::{Advice, Code, Variant, inspection};
use rbd_preflight::report::text::{self, Detail};
use rbd_preflight::settings::Settings;
use rbd_preflight::settings::policy::Policy;
use regex::Regex;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A finding that does not come from a case: its code, the reason, and a function that produces it.
type Otherwise = (Code, &'static str, fn() -> Vec<Finding>);
const OTHERWISE: &[Otherwise] = &[
    (
        Code::ImageOrphaned,
        "it is about no guest, and comes from the list of the pools' images (`check --all \
            --verbose`)",
        orphaned,
    ),
    (Code::HaRuleForbids, "only a rehearsal asks HA's rules", forbidden),
    (Code::SnapshotsTooMany, "511 snapshots are no text to be read", many_snapshots),
];

fn many_snapshots() -> Vec<Finding> {
    [511, 480].into_iter().flat_map(with_snapshots).collect()
}

fn with_snapshots(count: u32) -> Vec<Finding> {
    let snapshot = |number: u32| {
        let namespace = if number > 500 { "trash" } else { "user" };
        let flags = serde_json::json!({ "known": { "object_map_invalid": false,
            "fast_diff_invalid": false } });
        serde_json::json!({ "id": number, "name": format!("daily{number}"), "namespace": namespace,
            "flags": flags, "protected": false })
    };
    let mut survey = base();
    survey["disks"][1]["reading"]["found"]["snapshots"] =
        serde_json::json!({ "known": (1..=count).map(snapshot).collect::<Vec<_>>() });
    let survey: Survey = serde_json::from_value(survey).unwrap();
    let settings = Settings::default().for_guest(516, survey.storages.keys());
    diagnose(&survey, &Policy::new(settings))
}

fn forbidden() -> Vec<Finding> {
    vec![Finding::new(
        Code::HaRuleForbids,
        "rule `stays-on-pve2` (node-affinity, strict): pve2 only",
    )]
}

fn orphaned() -> Vec<Finding> {
    let names = [ListedPool {
        fsid: Some("c0c55799-7178-41aa-804e-6e900331f900".to_owned()),
        pool: ("vms".to_owned(), None),
        names: Reading::Known(
            ["vm-516-disk-0", "vm-517-disk-0", "vm-9999-pvc-4f2a61c0"].map(str::to_owned).into(),
        ),
    }];
    orphans::findings(&names.into(), &BTreeSet::from([516]), &|_, _| false)
}

fn report(case: &Case, base: &Value) -> (GuestReport, Policy) {
    let survey = case.survey(base);
    let policy = case.policy(&survey);
    let findings = diagnose(&survey, &policy);
    (GuestReport { survey, findings, actions: Vec::new() }, policy)
}

/// Returns the text that an administrator sees for a case, and its findings.
fn seen(case: &Case, base: &Value) -> (String, Vec<Finding>) {
    let (report, policy) = report(case, base);
    let changes = plan(&report.findings, &policy);
    let mut text = text::guest(&report, Detail::Full, None);
    if let Some(next) = text::next_step(&report)
        && case.when == When::Check
    {
        text.push_str(&format!("\n{next}\n"));
    }
    if !changes.is_empty() {
        text.push_str("\nrepair --dry-run:\n");
        changes.iter().for_each(|change| text.push_str(&format!("  {}\n", change.command_line())));
    }
    (text, report.findings)
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// Returns every golden text by name, as the code currently produces it.
fn texts() -> BTreeMap<String, String> {
    console::set_colors_enabled(false);
    let (base, mut texts) = (base(), BTreeMap::new());
    for case in cases() {
        let (text, findings) = seen(&case, &base);
        let found = match case.finds() {
            NOTHING => findings.is_empty(),
            code => findings.iter().any(|finding| finding.code.name() == code),
        };
        assert!(found, "{} does not find `{}`, but:\n{text}", case.name, case.finds());
        assert!(
            texts.insert(case.name.clone(), text).is_none(),
            "two cases have the name {}",
            case.name
        );
    }
    for (code, why, make) in OTHERWISE {
        let findings = make();
        assert!(findings.iter().any(|finding| finding.code == *code), "{code}: {why}");
        texts.insert(code.name().to_owned(), text::findings(&findings, None));
    }
    texts
}

#[test]
fn what_is_said_of_every_finding_is_what_was_read_and_approved() {
    let texts = texts();
    let file = |name: &str| folder().join(format!("{name}.txt"));
    let there = std::fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path());
    let there: BTreeSet<PathBuf> =
        there.filter(|path| path.extension().is_some_and(|e| e == "txt")).collect();
    let wanted: BTreeSet<PathBuf> = texts.keys().map(|name| file(name)).collect();
    if std::env::var_os("RBD_PREFLIGHT_WRITE_DOCS").is_some() {
        there.difference(&wanted).for_each(|old| std::fs::remove_file(old).unwrap());
        texts.iter().for_each(|(name, text)| std::fs::write(file(name), text).unwrap());
        return;
    }
    let hint = "tests/scripts/docs-generate updates tests/golden: read the difference as an \
        administrator would";
    for (name, text) in &texts {
        let golden = std::fs::read_to_string(file(name)).unwrap_or_default();
        assert!(golden == *text, "{name}.txt is\n{golden}\nand the code says\n{text}\n{hint}");
    }
    let old: Vec<&PathBuf> = there.difference(&wanted).collect();
    assert!(old.is_empty(), "texts without a case: {old:?}; {hint}");
}

#[test]
fn a_terminal_shows_the_same_words_in_lines_that_fit_and_breaks_no_command() {
    console::set_colors_enabled(false);
    let base = base();
    for case in cases() {
        let (report, _) = report(&case, &base);
        let whole = text::guest(&report, Detail::Full, None);
        let wrapped = text::guest(&report, Detail::Full, Some(80));
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(words(&wrapped), words(&whole), "{}", case.name);
        for command in whole.lines().flat_map(|line| line.split('`').skip(1).step_by(2)) {
            assert!(
                wrapped.contains(&format!("`{command}`")),
                "{}: {command} is broken:\n{wrapped}",
                case.name
            );
        }
        let commands: Vec<_> =
            report.findings.iter().flat_map(|finding| &finding.remedy.commands).collect();
        for line in wrapped.lines().filter(|line| line.chars().count() > 80) {
            let is_path = line.split_whitespace().any(|word| word.chars().count() > 60);
            let is_whole = is_path
                || line.contains('`')
                || commands.iter().any(|command| line.trim() == command.to_string());
            assert!(is_whole, "{}: {line}", case.name);
        }
    }
}

#[test]
fn every_finding_has_a_case() {
    let mut told: BTreeSet<String> = cases().iter().map(|case| case.finds().to_owned()).collect();
    told.extend(OTHERWISE.iter().map(|(code, ..)| code.name().to_owned()));
    let lacking: Vec<&str> =
        Code::all().map(Code::name).filter(|name| !told.contains(*name)).collect();
    assert!(
        lacking.is_empty(),
        "no case shows what is said of {lacking:?}: add one to tests/golden/cases.yaml, then run \
            tests/scripts/docs-generate"
    );
}

/// Returns the findings of all cases and of `OTHERWISE`.
fn all_findings() -> Vec<Finding> {
    let base = base();
    let of_cases = cases().into_iter().flat_map(|case| seen(&case, &base).1);
    let others = OTHERWISE.iter().flat_map(|(_, _, make)| make());
    of_cases.chain(others).collect()
}

/// A text that appears in no case has never been reviewed.
#[test]
fn every_variant_has_a_case() {
    let findings = all_findings();
    let mut told: BTreeSet<&str> = findings.iter().map(|finding| finding.remedy.row).collect();
    // This one only gives the summary, and the remedy is another row's.
    let locked = Variant::LockedAgainstStart { lock: "backup".to_owned() };
    if findings.iter().any(|finding| Some(&finding.summary) == locked.texts().0.as_ref()) {
        told.insert(locked.row().name);
    }
    let rows = Variant::ROWS.iter().map(|row| row.name);
    let lacking: Vec<&str> = rows.filter(|name| !told.contains(name)).collect();
    assert_eq!(lacking, [""; 0], "add a case for each to tests/golden/cases.yaml");
}

/// Matches a command within a sentence that names a guest or a file, and so is meant to be pasted.
const WHOLE_COMMAND: &str =
    r"`((?:ceph|rbd|rados|qm|pct|pvesm|if) [^`]*(?:/|\d{3})[^`]*|[^`]* --still-advised [^`]*)`";

/// Commands that need no guard, because they do no harm if run later or after a failure.
const ALWAYS_SAFE: [&str; 7] = [
    // These are read-only.
    r"^(ceph (health|df|osd (df|tree|ok-to-stop|blocklist ls))|pvecm status|qm config|ping|getent)",
    r"^rbd [^&;|]* (status|lock ls|snap ls|info) [^&;|]*$",
    // These repeat the check themselves.
    r"^rbd-preflight (repair|rescue|keys repair) [^&;|]*$",
    // If the problem is gone, these change nothing or are refused.
    r"^(ceph (osd unpause|osd unset(-group)? no(up|down)|mon enable-msgr2|config rm)|pvesm set \S+ --disable 0)",
    r"^(rbd (unmap [^/]|[^&;|]* (trash restore|mirror image promote|lock rm) )|pct unmount)",
    r"^(apt install|\(set -o noclobber; |key=.* >FILE\)$)",
    // This blocklists only one instance of a client.
    r"^ceph osd blocklist add \S+/[1-9]",
];

/// Rows whose command has a condition that only a person can check. Their text begins with it.
const LEFT_TO_A_PERSON: [&str; 3] = ["CapsUnread", "LockCapsUnread", "UnlockIfLeftBehind"];

#[test]
fn a_command_that_could_do_harm_later_checks_its_own_condition() {
    let in_text = Regex::new(WHOLE_COMMAND).unwrap();
    let always_safe = regex::RegexSet::new(ALWAYS_SAFE).unwrap();
    let guarded =
        r"^rbd-preflight check \d+ --still-advised \w{8} && |^if .*nothing was done.* fi$";
    let guarded = Regex::new(guarded).unwrap();
    let mut unguarded = BTreeSet::new();
    for Finding { remedy, .. } in all_findings() {
        let named = in_text.captures_iter(&remedy.text).map(|found| found[1].to_owned());
        let lines = remedy.commands.iter().map(ToString::to_string).chain(named);
        let lines = lines.filter(|line| !line.starts_with('#') && !always_safe.is_match(line));
        let lines = lines.filter(|line| !guarded.is_match(line));
        if !LEFT_TO_A_PERSON.contains(&remedy.row) {
            unguarded.extend(lines.map(|line| format!("{}: {line}", remedy.row)));
        }
    }
    assert!(unguarded.is_empty(), "use `Finding::steps` for {unguarded:#?}");
}

#[test]
fn a_command_that_only_shows_something_says_what() {
    let only_shows = regex::RegexSet::new(&ALWAYS_SAFE[..2]).unwrap();
    for line in all_findings().iter().flat_map(|finding| &finding.remedy.commands) {
        let is_explained =
            !only_shows.is_match(&line.to_string()) || inspection::shows(line).is_some();
        assert!(is_explained, "add a row for `{line}` to src/core/rbd/findings/inspection.rs");
    }
}

#[test]
fn advice_to_repair_names_the_guest() {
    for (name, text) in texts() {
        assert!(!text.contains("`rbd-preflight repair`"), "{name}: {text}");
    }
}

#[test]
fn a_test_runs_the_commands_of_every_row_that_prints_one() {
    let in_text = Regex::new(WHOLE_COMMAND).unwrap();
    let findings = all_findings();
    let prints = |finding: &&Finding| {
        // Changes that are made through librbd appear as comments.
        let is_run = |line: String| !line.starts_with('#');
        finding.remedy.commands.iter().map(ToString::to_string).any(is_run)
            || in_text.is_match(&finding.remedy.text)
    };
    let printing: BTreeSet<&str> =
        findings.iter().filter(prints).map(|finding| finding.remedy.row).collect();
    let proven: BTreeSet<&str> = PROOFS.iter().map(|(row, _)| *row).collect();
    // No case covers the advice of `doctor` and the commands, so each of these rows must be listed.
    let printing: BTreeSet<&str> =
        printing.into_iter().chain(Advice::ROWS.iter().map(|row| row.name)).collect();
    let without: Vec<&&str> = printing.difference(&proven).collect();
    assert!(without.is_empty(), "rows with commands that no test runs: {without:?}");
    let variants = Variant::ROWS.iter().map(|row| row.name);
    let advice = Advice::ROWS.iter().map(|row| row.name);
    let rows: BTreeSet<&str> = Code::all().map(Code::name).chain(variants).chain(advice).collect();
    let gone: Vec<&&str> = proven.difference(&rows).collect();
    assert!(gone.is_empty(), "there are no such rows: {gone:?}");
    for (row, proof) in PROOFS {
        match proof {
            Proof::Test(file, test) => {
                let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/{file}.rs"));
                let source = std::fs::read_to_string(source).unwrap();
                assert!(source.contains(&format!("fn {test}()")), "{row}: {file}: {test}");
            }
            Proof::Nowhere(why) => assert!(!why.is_empty(), "{row}"),
        }
    }
}

#[test]
fn the_base_is_a_guest_with_which_nothing_is_wrong() {
    let healthy = Case {
        name: "base".to_owned(),
        finds: None,
        when: When::Check,
        settings: BTreeMap::new(),
        survey: Value::Null,
    };
    let (text, findings) = seen(&healthy, &base());
    assert!(findings.is_empty(), "{text}");
}
