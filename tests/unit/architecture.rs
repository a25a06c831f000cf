//! Where what stands, and who may name whom: the rules that keep `src/` a house that can be read
//! from the ground up.

use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

/// The files of `src/` by their module's path (`diagnose::lock`), without tests and comments.
type House = BTreeMap<String, String>;

/// The rooms, from the ground up: each names only those before it.
const ROOMS: [&str; 11] = [
    "sys", "rbd", "journal", "observe", "settings", "diagnose", "plan", "flow", "act", "report",
    "commands",
];

/// Rooms, what their code never names, and why.
const NEVER: [(&[&str], &str, &str); 3] = [
    (
        &["observe::pve", "observe::kernel"],
        r"\bcrate::observe::ceph\b",
        "Ceph is asked in observe/ceph/ alone",
    ),
    (
        &["diagnose", "flow", "plan", "rbd"],
        r"\bstd::(fs|process|env|thread)\b|\bsys::(time|process|root|private_dir)\b|\bInstant\b|\bSystemTime\b",
        "what decides takes and returns values: no file, no program, no clock",
    ),
    (
        &["observe", "diagnose", "plan", "act", "report", "commands"],
        r"\.(summary|detail|remedy\.text)\s*\.(contains|starts_with|ends_with|strip_prefix|find|split)",
        "what is said of a finding decides nothing",
    ),
];

/// What is done in one place alone: the files, what it looks like, and why.
const ONCE: [(&[&str], &str, &str); 3] = [
    (
        &["sys::side_by_side", "observe::ceph::read_cluster"],
        r"\bthread::scope\b",
        "work side by side begins in sys/parallel.rs",
    ),
    (
        &["observe::ceph::session"],
        r"crate::observe::ceph::connect::connect\b",
        "connections to Ceph are made in ceph/session.rs",
    ),
    (
        &["rbd::findings::severity"],
        r"(?m)^pub enum \w+ \{[^}]*\bWarn(ing)?,",
        "there is one scale of gravity, `Severity`",
    ),
];

/// What changes something outside this tool's own directories, or may, the only files that name it,
/// and why. A folder stands for all of its files.
const CHANGES: [(&str, &[&str], &str); 6] = [
    (
        r"\bjournal::permit::(Request|LockedByCommand|\*)|\bfor_(task|own_file|mark)\b|\bRequest \{",
        &["act", "journal::permit"],
        "only act/ asks for permits",
    ),
    (
        r"\b(System|Runner)\b|\bstd::process::Command\b",
        &["act::permitted::programs", "sys"],
        "a program is run with a permit, or by `process::ask` if it only reads",
    ),
    (
        r"\b(become_program|pass_through)\b",
        &["act::hook::earlier", "sys"],
        "only a guest's earlier hookscript is run without a permit",
    ),
    (
        r"\b(ByMonitors|ByQemu) for\b|\b(ByMonitors|ByQemu) as\b",
        &["act::permitted::requests"],
        "one file lists what QEMU and the monitors are asked to change",
    ),
    (
        concat!(
            r"\bfs::(write|copy|rename|remove_|create_dir|hard_link|set_permissions)",
            r"|\bcreate_new\(|\bset_permissions\(|\bFile::create\b|\bsys::write\b|\bsymlink\(",
            r"|\.(write|append|truncate)\(true\)|\.persist\(|\bunlink\b|\bmkdir\b",
        ),
        &[
            "act::permitted::files",
            "sys",
            // Proxmox VE's locks, which are directories.
            "act::cluster_lock",
            // The pipe to the snippet.
            "act::hook::verdict_fd",
            // Its own directories.
            "journal",
            "commands::post",
            // The file that the user has named (`check --save-survey`).
            "commands::check",
        ],
        "a file outside the tool's own directories is written with a permit",
    ),
    (
        r"\bPrivateDir\b",
        &["act", "sys", "journal", "observe::sightings", "commands::post"],
        "few write into the tool's own directories",
    ),
];

/// The only file that decides whether findings stop a start.
const JUDGE: &str = "diagnose::outlook";

/// The files that may hold `unsafe`.
const UNSAFE: [&str; 2] = ["observe::ceph::ffi", "sys::syscalls"];

fn read(directory: &Path, room: &str, house: &mut House) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        let module = if room.is_empty() { name.clone() } else { format!("{room}::{name}") };
        if path.is_dir() {
            read(&path, &module, house);
        } else if path.extension().is_some_and(|extension| extension == "rs") && name != "tests" {
            let module = if name == "mod" { room.to_owned() } else { module };
            house.insert(module, code(&std::fs::read_to_string(&path).unwrap()));
        }
    }
}

/// A file's code: what stands before its tests, without comments.
fn code(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn house() -> House {
    let mut house = House::new();
    read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "", &mut house);
    house
}

/// Every path of a tree of imports: `a::{b, c::{d, e}}`.
fn leaves(tree: &str, before: &str, into: &mut Vec<String>) {
    let (mut depth, mut part) = (0_usize, String::new());
    for c in tree.chars().chain([',']) {
        depth = depth + usize::from(c == '{') - usize::from(c == '}');
        if c != ',' || depth > 0 {
            part.push(c);
            continue;
        }
        match part.trim().split_once('{') {
            Some((head, rest)) => {
                leaves(rest.strip_suffix('}').unwrap_or(rest), &format!("{before}{head}"), into);
            }
            None => into.push(format!("{before}{}", part.trim())),
        }
        part.clear();
    }
}

/// Every path of this crate and of the standard library that a file's code names, whole.
fn paths(module: &str, text: &str) -> Vec<String> {
    static PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\b(?:crate|std)::(?:(?:\w+::)*\{[^;]*\}|[\w:]+)").unwrap());
    let parent = module
        .rsplit_once("::")
        .map_or("crate".to_owned(), |(parent, _)| format!("crate::{parent}"));
    let text = text.replace("super::", &format!("{parent}::"));
    let mut paths = Vec::new();
    PATH.find_iter(&text).for_each(|found| leaves(found.as_str(), "", &mut paths));
    paths
}

/// The files that a file names, itself left out, and the face of a room that it stands in.
fn names(house: &House, module: &str) -> BTreeSet<String> {
    let file = |path: String| {
        let mut path = path.strip_prefix("crate::")?;
        while !house.contains_key(path) {
            path = path.rsplit_once("::")?.0;
        }
        Some(path.to_owned())
    };
    let face = |file: &String| format!("{module}::").starts_with(&format!("{file}::"));
    paths(module, &house[module]).into_iter().filter_map(file).filter(|file| !face(file)).collect()
}

/// A way from something back to itself.
fn circle(arrows: &BTreeMap<String, BTreeSet<String>>) -> Option<String> {
    let mut left = arrows.clone();
    // What names nothing that is left is on no circle.
    while let Some(done) = left
        .iter()
        .find(|(_, to)| to.iter().all(|to| !left.contains_key(to)))
        .map(|(from, _)| from.clone())
    {
        left.remove(&done);
    }
    let mut way = vec![left.keys().next()?.clone()];
    loop {
        let next = left[way.last()?].iter().find(|to| left.contains_key(*to))?.clone();
        let known = way.iter().position(|step| *step == next);
        way.push(next);
        if let Some(known) = known {
            return Some(way[known..].join(" -> "));
        }
    }
}

fn room(module: &str) -> &str {
    module.split("::").next().unwrap_or_default()
}

/// All that breaks a rule.
fn breaches(house: &House) -> Vec<String> {
    let mut all = Vec::new();
    for (rooms, pattern, why) in NEVER {
        let pattern = Regex::new(pattern).unwrap();
        let is_in = |module: &str| {
            rooms.iter().any(|room| format!("{module}::").starts_with(&format!("{room}::")))
        };
        for (module, text) in house.iter().filter(|(module, _)| is_in(module)) {
            let named = paths(module, text).join("\n") + "\n" + text;
            all.extend(
                pattern
                    .find(&named)
                    .map(|found| format!("{module} names {}: {why}", found.as_str())),
            );
        }
    }
    let stops = Regex::new(r"(?:[<>=!]=|<|[^=]>)\s*Severity::(Blocker|Unsafe)\b").unwrap();
    let judges = house.iter().filter(|(module, text)| stops.is_match(text) && *module != JUDGE);
    all.extend(
        judges.map(|(module, _)| {
            format!("{module} decides whether a start is stopped; {JUDGE} does")
        }),
    );
    for (files, pattern, why) in ONCE {
        let pattern = Regex::new(pattern).unwrap();
        let others = house.iter().filter(|(module, _)| !files.contains(&module.as_str()));
        let named = |module: &String, text: &String| paths(module, text).join("\n") + "\n" + text;
        let others = others.filter(|(module, text)| pattern.is_match(&named(module, text)));
        all.extend(others.map(|(module, _)| format!("{module}: {why}")));
    }
    for (pattern, places, why) in CHANGES {
        let pattern = Regex::new(pattern).unwrap();
        let may = |module: &str| {
            places.iter().any(|place| format!("{module}::").starts_with(&format!("{place}::")))
        };
        for (module, text) in house.iter().filter(|(module, _)| !may(module)) {
            let named = paths(module, text).join("\n") + "\n" + text;
            let found = pattern.find(&named);
            all.extend(found.map(|found| format!("{module} names {}: {why}", found.as_str())));
        }
    }
    let word = Regex::new(r"\bunsafe\s+(\{|fn|impl|extern)|allow\(unsafe_code").unwrap();
    let with_unsafe = house
        .iter()
        .filter(|(module, text)| word.is_match(text) && !UNSAFE.contains(&module.as_str()));
    all.extend(with_unsafe.map(|(module, _)| format!("{module} holds unsafe code")));
    let modules = house.keys().filter(|module| !["lib", "main"].contains(&module.as_str()));
    let files: BTreeMap<String, BTreeSet<String>> =
        modules.map(|module| (module.clone(), names(house, module))).collect();
    all.extend(circle(&files).map(|way| format!("a circle of files: {way}")));
    let floor = |module: &str| ROOMS.iter().position(|name| *name == room(module));
    for (module, named) in &files {
        if floor(module).is_none() {
            all.push(format!("{module} stands in no room"));
        }
        let above = named.iter().filter(|named| floor(named) > floor(module));
        all.extend(above.map(|named| format!("{module} names {named}, which stands above it")));
    }
    all
}

#[test]
fn the_house_stands_as_it_is_meant_to() {
    assert_eq!(breaches(&house()), Vec::<String>::new());
}

/// SECURITY.md names every file that decides on a change of a disk or makes one, and README and
/// SECURITY.md say how many lines of code these have.
#[test]
fn the_part_to_audit_is_complete() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let security = std::fs::read_to_string(root.join("SECURITY.md")).unwrap();
    let named: BTreeSet<&str> = security
        .lines()
        .filter_map(|line| line.strip_prefix("| `src/")?.split_once(".rs` |"))
        .map(|(file, _)| file)
        .collect();
    let decides_or_changes = Regex::new(
        r"Permit<Action>|\brun_rbd\(|\bpub fn (allow_image|allow_now|allow_unmap)\(|\bplan\(findings: |\benum Change\b",
    )
    .unwrap();
    let house = house();
    let found: BTreeMap<String, usize> = house
        .iter()
        .filter(|(module, text)| {
            let is_named = ["journal::permit", "observe::lock_owner", "observe::lost_clients"]
                .contains(&module.as_str());
            // The binding to Ceph's libraries decides nothing.
            let is_binding = module.as_str() == "observe::ceph::ffi";
            is_named || decides_or_changes.is_match(text) && !is_binding
        })
        .map(|(module, text)| {
            let lines = text.lines().filter(|line| !line.trim().is_empty()).count();
            (module.replace("::", "/"), lines)
        })
        .collect();
    assert_eq!(found.keys().map(String::as_str).collect::<BTreeSet<_>>(), named);
    let lines: usize = found.values().sum();
    let rounded = format!("{},{}00 lines", lines / 1000, lines % 1000 / 100);
    let readme = std::fs::read_to_string(root.join("README.md")).unwrap();
    assert!(security.contains(&rounded) && readme.contains(&rounded), "{rounded}");
}

/// A search for a type finds one type, and a function's name says what it reads, runs or prints.
#[test]
fn each_name_has_one_meaning() {
    let types = Regex::new(
        r"(?m)^(?: {4})?(?:pub(?:\([^)]*\))? )?(?:struct|enum|trait) (\w+)|^(?:pub(?:\([^)]*\))? )?type (\w+)",
    )
    .unwrap();
    let vague = Regex::new(r"(?m)^(?:pub(?:\([^)]*\))? )?fn (read|run|look|of|text)\b").unwrap();
    let mut places: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut vaguely_named = Vec::new();
    for (module, text) in house() {
        for found in types.captures_iter(&text) {
            let name = found.get(1).or(found.get(2)).unwrap().as_str();
            places.entry(name.to_owned()).or_default().push(module.clone());
        }
        let functions = vague.captures_iter(&text);
        vaguely_named.extend(functions.map(|found| format!("{module}::{}", &found[1])));
    }
    places.retain(|_, modules| modules.len() > 1);
    assert_eq!((places, vaguely_named), (BTreeMap::new(), Vec::new()));
}

/// All Rust that is kept here.
fn sources(directory: &Path, into: &mut Vec<std::path::PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("target") {
            sources(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}

/// Lines above 100 columns, without those of raw strings.
fn long_lines(text: &str) -> impl Iterator<Item = &str> {
    static RAW: LazyLock<Regex> = LazyLock::new(|| Regex::new("\\bb?r(#*)\"").unwrap());
    let mut inside = None;
    text.lines().filter(move |line| {
        if let Some(end) = &inside {
            if line.contains(end) {
                inside = None;
            }
            return false;
        }
        let Some(raw) = RAW.captures_iter(line).last() else { return line.chars().count() > 100 };
        let end = format!("\"{}", &raw[1]);
        let rest = &line[raw.get(0).unwrap().end()..];
        inside = Some(end).filter(|end| end.len() > 1 && !rest.contains(end));
        false
    })
}

/// Lines end at 100 columns, but for what a raw string says. Sentences have a noun for a subject.
#[test]
fn code_and_comments_are_written_as_agreed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    ["src", "tests", "examples", "fuzz/fuzz_targets"]
        .iter()
        .for_each(|directory| sources(&root.join(directory), &mut files));
    let unclear = Regex::new(r"(?m)(//[/!]? |[.;:] )Who \w+s\b|\b[Ww]hoever\b").unwrap();
    let mut found = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let name = file.strip_prefix(root).unwrap().display().to_string();
        let long = long_lines(&text);
        found.extend(long.map(|line| format!("{name}: above 100 columns: {line}")));
        if name.starts_with("src/") {
            found.extend(unclear.find_iter(&text).map(|who| format!("{name}: {}", who.as_str())));
        }
    }
    assert_eq!(found, Vec::<String>::new());
}

#[test]
fn the_map_and_the_guide_name_every_room() {
    let read = |file: &str| {
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
    };
    let (map, guide) = (read("src/lib.rs"), read("docs/how-it-works.md"));
    for room in
        house().keys().map(|module| room(module)).filter(|room| !["lib", "main"].contains(room))
    {
        assert!(
            map.contains(&format!("//! | [`{room}`] | ")),
            "src/lib.rs does not say what is in {room}"
        );
        let there =
            [format!("`{room}/`"), format!("`{room}.rs`")].iter().any(|name| guide.contains(name));
        assert!(there, "docs/how-it-works.md does not say what is in {room}");
    }
}

#[test]
fn every_rule_is_broken_by_what_it_is_for() {
    for (module, line, expected) in [
        (
            "observe::pve::guest",
            "use crate::observe::ceph::conf;",
            "observe::pve::guest names crate::observe::ceph",
        ),
        (
            "observe::kernel::sysfs",
            "fn f() { crate::observe::ceph::conf::lines() }",
            "observe::kernel::sysfs names crate::observe::ceph",
        ),
        ("diagnose::lock", "use std::fs;", "diagnose::lock names std::fs"),
        ("plan::order", "use std::process::Command;", "plan::order names std::process"),
        ("rbd::lock", "fn f() { Instant::now(); }", "rbd::lock names Instant"),
        ("diagnose::image", "use crate::sys::{dates, time};", "diagnose::image names sys::time"),
        ("diagnose::image", "use crate::sys::time;", "diagnose::image names sys::time"),
        ("act", "use crate::report::text;", "act names report::text, which stands above it"),
        (
            "plan::order",
            "use crate::act::carry_out;",
            "plan::order names act::carry_out, which stands above it",
        ),
        ("lost", "", "lost stands in no room"),
        ("act::carry_out", "fn f() { unsafe { g() } }", "act::carry_out holds unsafe code"),
        (
            "act",
            "fn f() { finding.severity >= Severity::Blocker }",
            "act decides whether a start is stopped",
        ),
        ("act", "fn f() { finding.detail.contains(\"dead\") }", "act names .detail.contains"),
        (
            "sys::reading",
            "use crate::sys::{plain, root::Root};",
            "a circle of files: sys::reading -> sys::root -> sys::reading",
        ),
        (
            "rbd::spec",
            "use super::lock::Lock;",
            "a circle of files: rbd::lock -> rbd::spec -> rbd::lock",
        ),
        (
            "sys::plain",
            "use crate::rbd::address;",
            "sys::plain names rbd::address, which stands above",
        ),
        ("act", "fn f() { std::thread::scope(|_| ()) }", "act: work side by side begins"),
        ("act", "use crate::observe::ceph::connect::connect;", "act: connections to Ceph are made"),
        (
            "rbd::lock",
            "fn f() { Permit::for_task(task); }",
            "rbd::lock names for_task: only act/ asks for permits",
        ),
        (
            "observe::kernel::sysfs",
            "use crate::sys::process::{Runner, System};",
            "observe::kernel::sysfs names Runner: a program is run with a permit",
        ),
        (
            "act::outbox",
            "fn f() { System.run(&Command::new(\"rbd\").arg(\"rm\")); }",
            "act::outbox names System: a program is run with a permit",
        ),
        (
            "act::outbox",
            "fn f() { pass_through(program); }",
            "act::outbox names pass_through: only a guest's earlier hookscript",
        ),
        ("act::outbox", "impl ByQemu for Mail {}", "act::outbox names ByQemu for: one file lists"),
        (
            "act::outbox",
            "fn f() { std::fs::remove_file(FILE); }",
            "act::outbox names fs::remove_: a file outside",
        ),
        (
            "observe::pve::guest",
            "fn f() { std::fs::remove_file(FILE); }",
            "observe::pve::guest names fs::remove_: a file outside",
        ),
        ("act", "pub enum State {\n    Ok,\n    Warning,\n}", "act: there is one scale of gravity"),
    ] {
        let mut house: House = [
            ("act", ""),
            ("act::carry_out", ""),
            ("diagnose::image", ""),
            ("diagnose::lock", ""),
            ("observe::ceph::conf", ""),
            ("observe::ceph::connect", ""),
            ("observe::kernel::sysfs", ""),
            ("plan::order", ""),
            ("observe::pve::guest", ""),
            ("rbd", ""),
            ("rbd::address", ""),
            ("rbd::lock", "use crate::rbd::spec::Spec;"),
            ("rbd::spec", ""),
            ("sys::reading", ""),
            ("report::text", ""),
            ("rbd::action", "use crate::sys::quote;"),
            ("sys::plain", ""),
            ("sys::quote", ""),
            ("sys::root", "use crate::sys::reading::Failure;"),
        ]
        .map(|(module, text)| (module.to_owned(), text.to_owned()))
        .into();
        assert_eq!(breaches(&house), Vec::<String>::new(), "as it is meant to be");
        house.entry(module.to_owned()).or_default().push_str(&format!("\n{line}"));
        let found = breaches(&house);
        assert!(
            found.iter().any(|breach| breach.starts_with(expected)),
            "{module}: {line}: {found:?}"
        );
    }
}
