//! Tests the hook against real kernels, a real Ceph cluster and real crashes. Each way in which a
//! start can fail is shown to fail without the hook, and to be repaired or refused with it.
//! `tests/run` provides the two nodes; see tests/common/kernel.rs. It skips the ignored tests,
//! which `tests/run kernel` includes. No test that the safety rules cite is ignored.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;

mod advice;
mod before_hook;
mod boot;
mod by_hand;
mod clients;
mod devices;
mod failover;
mod images;
mod incident;
mod keys;
mod limits;
mod locks;
mod names;
mod no_start;
mod object_map;
mod readers;
mod rehearse;
mod rescue;
mod start;
mod storm;
mod units;
mod watch;

use common::node::Ran;

/// Asserts the hook's exit code, and that its stderr contains all of `words`.
fn assert_said(ran: &Ran, code: i32, words: &[&str]) {
    assert_eq!(ran.code, code, "{ran:#?}");
    for word in words {
        assert!(ran.stderr.contains(word), "`{word}` is not in {ran:#?}");
    }
    assert_eq!(ran.stdout, "", "the hook speaks on stderr only");
}

/// Asserts that `shown` matches the example that contains `word` in README.md, docs/incident.md or
/// docs/hook.md. Ignores values that vary between runs, and the order of the lines, because disks
/// are repaired in parallel.
fn assert_documented(word: &str, shown: &str) {
    assert_eq!(lines_of(shown), lines_of(documented(word)), "the example with {word}:\n{shown}");
}

/// Returns that example.
fn documented(word: &str) -> &'static str {
    let documents = concat!(
        include_str!("../../README.md"),
        include_str!("../../docs/incident.md"),
        include_str!("../../docs/hook.md")
    );
    documents.split("```").skip(1).step_by(2).find(|block| block.contains(word)).unwrap()
}

/// Returns the sorted lines, with placeholders for times, addresses, devices and sizes.
fn lines_of(text: &str) -> Vec<String> {
    let mut text = text.to_owned();
    for (pattern, word) in [
        (r"\d+\.\d+\.\d+\.\d+:0/\d+", "ADDRESS"),
        (r"\d+-\d+-\d+T[\d:.+]+", "DATE"),
        (r"\(\d+\.\d s\)", "(TIME)"),
        (r"/dev/rbd\d+", "/dev/rbdN"),
        (r"client\.\d+", "client.N"),
        // The `rbd` of Ceph 20 requests this mode by default.
        (" with ms_mode=prefer-crc", ""),
        (r"\d+ MiB", "SIZE"),
        (" +", " "),
    ] {
        text = regex::Regex::new(pattern).unwrap().replace_all(&text, word).into_owned();
    }
    let mut lines: Vec<_> =
        text.lines().filter(|line| !line.is_empty()).map(ToOwned::to_owned).collect();
    lines.sort();
    lines
}
