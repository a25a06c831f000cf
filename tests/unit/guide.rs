//! The messages that the guide explains are real, and lead to the findings that it names.

use crate::cases::base;
use rbd_preflight::diagnose::diagnose;
use rbd_preflight::diagnose::finding::Finding;
use rbd_preflight::plan::order::plan;
use rbd_preflight::rbd::findings::Severity;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use regex::Regex;
use serde_json::json;
use std::collections::BTreeSet;

const GUIDE: &str = include_str!("../../docs/when-a-guest-does-not-start.md");

/// A text that the guide explains.
struct Explained {
    text: String,
    source: Source,
    /// For a kernel message: the log up to and including this line.
    log: Vec<String>,
    /// The finding codes that the text's section mentions.
    codes: BTreeSet<String>,
}

/// Where a text appears.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// Proxmox VE's task log.
    Task,
    /// What `rbd` prints when a map fails.
    Rbd,
    Kernel,
}

/// Returns every text that the guide explains, section by section: kernel messages, `rbd map`
/// errors by number, texts quoted in headings, and the task log messages in the first column of a
/// table.
fn explained() -> Vec<Explained> {
    let quoted = Regex::new("`([^`\n]+)`").unwrap();
    let error = Regex::new(r"(?i)(?:error|or) (\d+) \(E[A-Z]+, ([^)]+)\)").unwrap();
    let is_code = |name: &String| rbd_preflight::rbd::findings::Code::from_name(name).is_some();
    let quotes = |text: &str| -> Vec<String> {
        quoted.captures_iter(text).map(|found| found[1].to_owned()).collect()
    };
    let mut all = Vec::new();
    for section in GUIDE.split("\n#").skip(1) {
        let codes: BTreeSet<String> = quotes(section).into_iter().filter(is_code).collect();
        let mut add = |text: String, source, log: Vec<String>| {
            all.push(Explained { text, source, log, codes: codes.clone() });
        };
        for block in section.split("```kernel\n").skip(1) {
            let lines: Vec<String> =
                block.split("```").next().unwrap().lines().map(str::to_owned).collect();
            for (number, line) in lines.iter().enumerate() {
                add(line.clone(), Source::Kernel, lines[..=number].to_vec());
            }
        }
        for found in error.captures_iter(section) {
            add(format!("map failed: ({}) {}", &found[1], &found[2]), Source::Rbd, vec![]);
        }
        let heading = section.lines().next().unwrap();
        if heading.contains("`failed to ") {
            quotes(heading).into_iter().for_each(|text| add(text, Source::Rbd, vec![]));
        }
        let table = section.split("| the kernel logs |").nth(1).unwrap_or_default();
        for row in table.lines().skip(2).filter(|line| line.starts_with('|')) {
            let cells: Vec<&str> = row.split('|').collect();
            let lines = quotes(cells[1]);
            for (number, line) in lines.iter().enumerate() {
                add(line.clone(), Source::Kernel, lines[..=number].to_vec());
            }
            quotes(cells[2]).into_iter().for_each(|text| add(text, Source::Rbd, vec![]));
        }
        let table = section.split("| the task log says |").nth(1).unwrap_or_default();
        for row in table.lines().filter_map(|line| line.strip_prefix("| ")) {
            let first = row.split(" | ").next().unwrap();
            quotes(first).into_iter().for_each(|text| add(text, Source::Task, vec![]));
        }
    }
    all
}

/// Collects the lines of all text files below `directory`, including the Proxmox VE stand-ins.
fn sources(directory: &std::path::Path, lines: &mut Vec<String>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match std::fs::read_to_string(&path) {
            Ok(text) => lines.extend(text.lines().map(str::to_owned)),
            Err(_) if path.is_dir() => sources(&path, lines),
            Err(_) => {}
        }
    }
}

/// Proxmox VE's messages for a wrong `fsid`. The stand-ins do not look up devices by `fsid`.
const OF_FSID: [&str; 2] = ["cluster fsid has invalid format", "can't open '/dev/rbd-pve/…'"];

#[test]
fn every_text_of_the_guide_is_produced_by_a_test() {
    let mut lines = Vec::new();
    for directory in ["tests", "src"] {
        sources(&std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut lines);
    }
    let all = explained();
    assert!(all.len() > 40, "{}", all.len());
    for Explained { text, source, .. } in all {
        let parts: Vec<&str> = text.split('…').collect();
        let holds = |line: &String| {
            let mut rest = line.as_str();
            parts.iter().all(|part| match rest.find(part) {
                Some(at) => {
                    rest = &rest[at + part.len()..];
                    true
                }
                None => false,
            })
        };
        match source {
            Source::Kernel => {
                assert!(rbd_preflight::facts::krbd::messages::parse(&text).is_some(), "{text}")
            }
            // The next test checks the errno and its description.
            Source::Rbd if text.starts_with("map failed: (") => {}
            Source::Task if OF_FSID.contains(&text.as_str()) => {}
            Source::Task | Source::Rbd => {
                assert!(lines.iter().any(holds), "no test says: {text}")
            }
        }
    }
}

/// The section that explains a text names the finding that results when a map fails with that text.
#[test]
fn the_guides_texts_name_what_is_found_where_a_map_fails_with_them() {
    let policy = Policy::default().on(Trigger::Start { reset: false });
    let findings = |survey| diagnose(&serde_json::from_value(survey).unwrap(), &policy);
    let planned = json!(plan(&findings(base()), &policy)[0]);
    let found = |errno: i32, message: &str, log: &[&str]| {
        let mut survey = base();
        let failed = json!({ "action": planned, "result": "failed", "errno": errno,
            "message": message, "kernel_log": log });
        survey["history"] = json!(vec![failed; 9]);
        let stops = |finding: &Finding| finding.severity >= Severity::Blocker;
        findings(survey).into_iter().find(stops).map(|finding| finding.code.name().to_owned())
    };
    let mut asked = 0;
    for Explained { text, source, log, codes } in explained() {
        let by_kernel = rbd_preflight::facts::krbd::messages::parse(&text)
            .and_then(|line| line.message.map_errno());
        let told = match (source, by_kernel) {
            (Source::Kernel, Some(errno)) => {
                let log: Vec<&str> = log.iter().map(String::as_str).collect();
                found(errno, "exit: rbd: sysfs write failed", &log)
            }
            // These messages come from a mapping that has died, not from a failed map.
            (Source::Kernel, None) => continue,
            (Source::Rbd, _) if text.starts_with("map failed: (") => {
                let (errno, words) = text["map failed: (".len()..].split_once(") ").unwrap();
                let errno: i32 = errno.parse().unwrap();
                assert_eq!(
                    nix::errno::Errno::from_raw(errno).desc(),
                    words,
                    "the errno's own words"
                );
                // For these errors, the kernel's message determines the finding, or the dead client
                // is reported separately.
                if [108, 13, 2, 22].contains(&errno) {
                    continue;
                }
                found(errno, &format!("exit {errno}: rbd: {text}"), &[])
            }
            (Source::Rbd, _) => found(22, &format!("exit 22: rbd: {text}"), &[]),
            (Source::Task, _) => continue,
        };
        assert!(told.as_ref().is_some_and(|code| codes.contains(code)), "{text}: {told:?}");
        asked += 1;
    }
    assert!(asked > 14, "{asked}");
}
