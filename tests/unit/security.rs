//! SECURITY.md names every change that a permit can allow, and every program that is run.

use regex::Regex;
use std::collections::BTreeSet;
use std::path::Path;

/// Permit types that wrap another type, whose variants name the actual changes.
const WRAPPERS: [(&str, &str); 2] = [("Action", "Change"), ("GuestSetting", "AttachStep")];

/// Returns the text of a file, or of all files in a directory, without tests and comments.
fn read(path: impl AsRef<Path>) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if path.is_dir() {
        let paths = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let for_tests = ["tests", "tests.rs", "testing", "testing.rs"];
        return paths
            .filter(|path| !for_tests.iter().any(|it| path.ends_with(it)))
            .map(read)
            .collect();
    }
    let text = std::fs::read_to_string(&path).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the first group of each match. Panics if there is none, because a pattern that matches
/// nothing would let every test pass.
fn found(pattern: &str, text: &str) -> BTreeSet<String> {
    let regex = Regex::new(pattern).unwrap();
    let all: BTreeSet<String> = regex.captures_iter(text).map(|it| it[1].to_owned()).collect();
    assert!(!all.is_empty(), "{pattern}");
    all
}

/// Returns every change that a permit can name: an enum variant such as `Change::Map`, or the name
/// of any other type, such as `Swap`.
fn permits(code: &str) -> BTreeSet<String> {
    let named = r"(?:\bPermit<|\bimpl (?:ByCommand|ByQemu|ByMonitors|InConfig) for )([A-Z]\w+)";
    let variants = |name: String| {
        let wrapped = WRAPPERS.iter().find(|(wrapper, _)| *wrapper == name);
        let name = wrapped.map_or(name.as_str(), |(_, inner)| inner);
        let Some((_, rest)) = code.split_once(&format!("\npub enum {name} {{")) else {
            return vec![name.to_owned()];
        };
        let variants = found(r"(?m)^    ([A-Z]\w+)", rest.split("\n}").next().unwrap());
        variants.iter().map(|variant| format!("{name}::{variant}")).collect()
    };
    found(named, code).into_iter().flat_map(variants).collect()
}

#[test]
fn the_page_names_every_permit_and_no_other() {
    let page = read("SECURITY.md");
    let changes = page.split("\n## ").find(|part| part.starts_with("What it changes")).unwrap();
    let first_cells = found(r"(?m)^\| (`[^|]+) \|", changes).into_iter().collect::<String>();
    let mut named = found(r"`([A-Z][\w:]+)`", &first_cells);
    // The table for `RecordChange` has one row per metadata key, not one per variant.
    named.extend(found("`(RecordChange)`", changes));
    let permits = permits(&read("src"));
    let differ: Vec<_> = permits.symmetric_difference(&named).collect();
    assert!(differ.is_empty(), "only in the code, or only in SECURITY.md: {differ:?}");
}

#[test]
fn the_page_names_every_program_request_and_key() {
    let page = read("SECURITY.md").replace("root@NODE ", "");
    let (reading, requests) =
        (read("src/sys/process/read_only.rs"), read("src/change/permitted/requests.rs"));
    let to_qemu = found(r#"(?m)(?:REPLACING: .* = |command == )(.*)$"#, &requests);
    let all = [
        found(r#"Command::new\("([^"]+)"\)"#, &read("src/change/permitted")),
        found(r#"(?m)^    "([a-z][^"]+)",$"#, &reading),
        found(r#""([^"]+)""#, &to_qemu.into_iter().collect::<String>()),
        found(r#""prefix": "([^"]+)""#, &requests),
        found(r#"=> "(rbd-preflight\.[^"]+)""#, &read("src/core/facts/ceph/image_meta.rs")),
    ];
    let is_named =
        |name: &String| ["`", " "].iter().any(|end| page.contains(&format!("`{name}{end}")));
    let missing: Vec<String> = all.into_iter().flatten().filter(|name| !is_named(name)).collect();
    assert_eq!(missing, [""; 0]);
}
