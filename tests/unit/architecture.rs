//! Checks which modules may refer to which, and that certain things are done in only one place. The
//! compiler and `src/core/clippy.toml` enforce that the core does no I/O.

use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

/// The code of each file in `src/` by module path (`diagnose::lock`), without tests and comments.
type House = BTreeMap<String, String>;

/// The layers, from the bottom up. A layer may refer only to those before it.
const ROOMS: [&str; 16] = [
    "base", "rbd", "facts", "settings", "diagnose", "plan", "flow", "sys", "journal", "read",
    "change", "report", "node", "commands", "tools", "dispatch",
];

/// The files outside the tools that have to call `legacy`, which is in the same layer as `change`.
const CALLS_LEGACY: [&str; 4] = [
    "read::disabled_features",
    "change::hook::script_runner",
    "change::permitted::files",
    "change::steps::attach_step",
];

/// The tools that depend on another tool. Their module comment must say so.
const TOOL_NEEDS: [(&str, &str); 3] =
    [("leave", "rehearse"), ("undo", "keys"), ("watch", "rescue")];

/// Each rule lists modules, a pattern that their code must not contain, and the reason. A directory
/// stands for all of its files, and `*` for every tool.
const NEVER: [(&[&str], &str, &str); 9] = [
    (&["read::pve", "read::krbd"], r"\bcrate::read::ceph\b", "Ceph is asked in read/ceph/ alone"),
    (
        &["tools::*::diagnose", "tools::*::plan"],
        concat!(
            r"\bstd::(fs|process|env|thread)\b|\bio::(pipe|PipeReader|PipeWriter)\b",
            r"|\bsys::(time|process|root|private_dir)\b|\bInstant\b|\bSystemTime\b",
        ),
        "what decides takes and returns values: no file, no program, no clock",
    ),
    (
        &["read", "diagnose", "plan", "change", "report", "node", "commands", "tools"],
        r"\.(summary|detail|remedy\.text)\s*\.(contains|starts_with|ends_with|strip_prefix|find|split)",
        "what is said of a finding decides nothing",
    ),
    (
        &["tools::watch", "node::mail", "change::mail"],
        concat!(
            r"\bcrate::change::(carry_out|session|run_rbd|own_maps|image_meta|start_guest|steps)",
            r"|\bsys::process\b|\bbase::command\b|\bjournal::Journal\b|\bRequest\b|\bfor_record\b",
            r"|\bDelegatedTask::([^S]|S[^e])|\bOwnFile::[^M]|\btools::rescue::change\b",
        ),
        "`watch` only sends mails and writes its metrics, and resumes by the command `rescue`",
    ),
    (
        &[
            "tools::rehearse",
            "tools::leave::command",
            "tools::leave::ok_to_stop",
            "commands::check_here",
            "node::many_guests",
            "read::pve::peer_ssh",
            "read::pve::local_resources",
            "read::pve::ha_rules",
        ],
        r"\bcrate::(change|journal)\b",
        "a rehearsal changes nothing",
    ),
    (
        &[
            "tools::watch::command",
            "tools::watch::diagnose",
            "tools::watch::follow_kmsg",
            "tools::watch::persistent_connection",
            "tools::watch::read",
            "tools::watch::report",
        ],
        r"\bcrate::change\b|\bpermit::",
        "`watch` makes no change outside its mailer and its file of metrics",
    ),
    (&["tools::watch::mailer", "node::mail"], r"\bpermit::", "change/mail.rs has a mail's permit"),
    (
        &["read::gather"],
        r"\bcrate::journal::([^r]|runs)|\bacquire",
        "a survey only asks the journal which run holds a lock",
    ),
    (&["read"], r"\bRunLock\b|\bcrate::change\b", "a survey locks nothing and changes nothing"),
];

/// Things that are done in only one place: the files, the pattern to look for, and the reason.
const ONCE: [(&[&str], &str, &str); 3] = [
    (
        &["sys::parallel", "read::ceph::cluster"],
        r"\bthread::scope\b",
        "work side by side begins in sys/parallel.rs",
    ),
    (
        &["read::ceph::session"],
        r"crate::read::ceph::connect::connect\b",
        "connections to Ceph are made in ceph/session.rs",
    ),
    (
        &["rbd::findings::severity"],
        r"(?m)^pub enum \w+ \{[^}]*\bWarn(ing)?,",
        "there is one scale of gravity, `Severity`",
    ),
];

/// Patterns of code that can change something outside this tool's own directories, the only files
/// that may contain them, and the reason. A directory stands for all of its files.
const CHANGES: [(&str, &[&str], &str); 6] = [
    (
        r"\bjournal::permit::(Request|LockedByCommand|\*)|\bfor_(task|own_file|record)\b|\bRequest \{",
        &[
            "change",
            "journal::permit",
            "legacy::hookscript_migration",
            "tools::*::change",
            "tools::attach::write_record",
            "tools::watch::metrics_file",
        ],
        "only the files that make changes ask for permits",
    ),
    (
        r"\b(System|Runner)\b|\bstd::process::Command\b",
        &["change::permitted::programs", "sys"],
        "a program is run with a permit, or by `process::ask` if it only reads",
    ),
    (
        r"\b(exec_program|pass_through)\b",
        &["change::hook::script_runner", "sys"],
        "only a guest's own script is run without a permit",
    ),
    (
        r"\b(ByMonitors|ByQemu) for\b|\b(ByMonitors|ByQemu) as\b",
        &["change::permitted::requests"],
        "one file lists what QEMU and the monitors are asked to change",
    ),
    (
        concat!(
            r"\bfs::(write|copy|rename|remove_|create_dir|hard_link|set_permissions)",
            r"|\bcreate_new\(|\bset_permissions\(|\bFile::create\b|\bsys::write\b|\bsymlink\(",
            r"|\.(write|append|truncate)\(true\)|\.persist\(|\bunlink\b|\bmkdir\b",
            r"|\bset_times|\bset_modified\(",
        ),
        &[
            "change::permitted::files",
            "sys",
            // Proxmox VE's locks, which are directories.
            "change::cluster_lock",
            // The pipe to the snippet.
            "change::hook::verdict_fd",
            // These write to the tool's own directories.
            "journal",
            "tools::watch::mailer",
            // The file that the user has named (`check --save-survey`).
            "commands::check",
        ],
        "a file outside the tool's own directories is written with a permit",
    ),
    (
        r"\bPrivateDir\b",
        &[
            "change",
            "sys",
            "journal",
            "read::guest_caches",
            "read::unwatched_since",
            "tools::watch::mailer",
        ],
        "few write into the tool's own directories",
    ),
];

/// The only file that decides whether findings stop a start.
const JUDGE: &str = "diagnose::start_verdict";

/// The files that may contain `unsafe` code.
const UNSAFE: [&str; 2] = ["read::ceph::ffi", "sys::syscalls"];

fn read(directory: &Path, room: &str, house: &mut House) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        let module = if room.is_empty() { name.clone() } else { format!("{room}::{name}") };
        let is_product = !["tests", "testing", "samples", "survey_schema"].contains(&name.as_str());
        if path.is_dir() && is_product {
            // The main crate refers to the core's modules as if they were its own.
            read(&path, if module == "core" { "" } else { &module }, house);
        } else if path.extension().is_some_and(|extension| extension == "rs") && is_product {
            let module = if name == "mod" { room.to_owned() } else { module };
            house.insert(module, code(&std::fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Returns a file's code up to its test module, without comments.
fn code(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn house() -> House {
    let mut house = House::new();
    read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "", &mut house);
    house
}

/// Expands an import tree such as `a::{b, c::{d, e}}` into full paths.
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
                leaves(rest.trim_suffix('}'), &format!("{before}{head}"), into);
            }
            None => into.push(format!("{before}{}", part.trim())),
        }
        part.clear();
    }
}

/// Returns every full path into this crate or the standard library that a file's code refers to.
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

/// Returns the files that a file refers to, except itself and its parent modules.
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

/// Returns a cycle in the graph, if there is one.
fn circle(arrows: &BTreeMap<String, BTreeSet<String>>) -> Option<String> {
    let mut left = arrows.clone();
    // A node with no edge to a remaining node cannot be part of a cycle.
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

fn tool(module: &str) -> Option<&str> {
    module.strip_prefix("tools::").map(room)
}

fn is_in(module: &str, places: &[&str]) -> bool {
    let place = |place: &&str| place.replace('*', tool(module).unwrap_or_default()) + "::";
    places.iter().map(place).any(|place| format!("{module}::").starts_with(&place))
}

/// Returns why `module` may not refer to `named`, or `None` if it may.
fn objection(module: &str, named: &str) -> Option<&'static str> {
    let floor = |module: &str| {
        let room = if room(module) == "legacy" { "change" } else { room(module) };
        ROOMS.iter().position(|name| *name == room)
    };
    match (tool(module), tool(named)) {
        (Some(one), Some(other)) if one != other && !TOOL_NEEDS.contains(&(one, other)) => {
            Some("which belongs to another tool")
        }
        _ if room(named) == "legacy" => {
            let may = is_in(module, &CALLS_LEGACY) || is_in(module, &["legacy", "tools"]);
            (!may).then_some("which only migrates stored data")
        }
        _ => (floor(named) > floor(module)).then_some("which stands above it"),
    }
}

/// Returns all violations of the rules.
fn breaches(house: &House) -> Vec<String> {
    let mut all = Vec::new();
    for (rooms, pattern, why) in NEVER {
        let pattern = Regex::new(pattern).unwrap();
        for (module, text) in house.iter().filter(|(module, _)| is_in(module, rooms)) {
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
        for (module, text) in house.iter().filter(|(module, _)| !is_in(module, places)) {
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
    for (module, named) in &files {
        if !ROOMS.contains(&room(module)) && room(module) != "legacy" {
            all.push(format!("{module} stands in no room"));
        }
        for named in named {
            all.extend(
                objection(module, named).map(|why| format!("{module} names {named}, {why}")),
            );
        }
    }
    all
}

#[test]
fn the_house_stands_as_it_is_meant_to() {
    assert_eq!(breaches(&house()), Vec::<String>::new());
}

/// A rule that names a renamed file would silently stop applying.
#[test]
fn the_rules_name_only_modules_that_exist() {
    let house = house();
    let ruled = NEVER.iter().chain(&ONCE).flat_map(|rule| rule.0);
    for place in ruled.chain(CHANGES.iter().flat_map(|rule| rule.1)).chain(&CALLS_LEGACY) {
        assert!(house.keys().any(|module| is_in(module, &[place])), "{place}");
    }
}

#[test]
fn a_tool_that_needs_another_says_so() {
    for (tool, needed) in TOOL_NEEDS {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/tools/{tool}/mod.rs"));
        let comment = std::fs::read_to_string(file).unwrap();
        assert!(comment.contains(&format!("It needs [`super::{needed}`]")), "{tool}");
    }
}

fn text_of(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// The files in SECURITY.md's table, which is the only list of the code that decides on safety.
/// `tests/scripts/mutants` reads it too.
fn part_to_audit() -> BTreeSet<String> {
    let page = text_of("SECURITY.md");
    let part = page.split("\n## ").find(|part| part.starts_with("The part to audit")).unwrap();
    let cells = part.lines().filter(|line| line.starts_with('|')).flat_map(|row| row.split('`'));
    cells.filter(|cell| cell.starts_with("src/")).map(str::to_owned).collect()
}

/// Whether a path is a file of tests, or a directory that has nothing else.
fn is_only_tests(path: &Path) -> bool {
    let has_only_tests =
        |mut entries: std::fs::ReadDir| entries.all(|it| is_only_tests(&it.unwrap().path()));
    path.file_stem().is_some_and(|name| name == "tests")
        || std::fs::read_dir(path).is_ok_and(has_only_tests)
}

#[test]
fn each_file_beside_the_part_to_audit_is_sorted_in_or_out() {
    let (root, audited) = (Path::new(env!("CARGO_MANIFEST_DIR")), part_to_audit());
    let folders: BTreeSet<&str> = audited.iter().map(|it| it.rsplit_once('/').unwrap().0).collect();
    let entries = folders.iter().flat_map(|folder| std::fs::read_dir(root.join(folder)).unwrap());
    let paths = entries.map(|entry| entry.unwrap().path()).filter(|path| !is_only_tests(path));
    let others: BTreeSet<String> = paths
        .map(|path| path.strip_prefix(root).unwrap().display().to_string())
        .filter(|path| !audited.contains(path) && !folders.contains(path.as_str()))
        .collect();
    let list = "tests/fixtures/not-to-audit.txt";
    let sorted_out: BTreeSet<String> =
        text_of(list).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    let new = Vec::from_iter(others.difference(&sorted_out));
    assert!(new.is_empty(), "add these to SECURITY.md's part to audit, or to {list}: {new:?}");
    let gone = Vec::from_iter(sorted_out.difference(&others));
    assert!(gone.is_empty(), "remove these from {list}: {gone:?}");
}

#[test]
fn no_file_that_changes_an_image_is_sorted_out() {
    let module = |file: &String| {
        let path = file.trim_start_matches("src/").trim_start_matches("core/");
        path.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::")
    };
    let audited: BTreeSet<String> = part_to_audit().iter().map(module).collect();
    let decides_or_changes = Regex::new(
        r"Permit<Action>|\brun_rbd\(|\bpub fn (allow_image|allow_now|allow_unmap)\(|\bplan\(findings: |\benum Change\b",
    )
    .unwrap();
    let mut left_out = house();
    left_out.retain(|module, text| decides_or_changes.is_match(text) && !audited.contains(module));
    // The binding to Ceph's libraries decides nothing.
    assert_eq!(Vec::from_iter(left_out.keys()), ["read::ceph::ffi"]);
}

#[test]
fn the_size_of_the_part_to_audit_is_stated() {
    let count = |file: &String| code(&text_of(file)).lines().filter(|it| !it.is_empty()).count();
    let lines: usize = part_to_audit().iter().map(count).sum();
    let rounded = format!("{},{}00", lines / 1000, lines % 1000 / 100);
    assert!(text_of("SECURITY.md").contains(&format!("{rounded} lines")), "{rounded} lines");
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

/// Collects all Rust files below `directory`, except build output.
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

/// Returns the lines that are longer than 100 columns, except those of raw strings.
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

/// rustfmt does not wrap comments and strings.
#[test]
fn lines_have_at_most_100_columns() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    ["src", "tests", "packaging", "fuzz/fuzz_targets"]
        .iter()
        .for_each(|directory| sources(&root.join(directory), &mut files));
    let mut found = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let name = file.strip_prefix(root).unwrap().display().to_string();
        let long = long_lines(&text);
        found.extend(long.map(|line| format!("{name}: above 100 columns: {line}")));
    }
    assert_eq!(found, Vec::<String>::new());
}

#[test]
fn the_map_and_the_guide_name_every_room() {
    let map = text_of("src/lib.rs") + &text_of("src/core/lib.rs");
    let guide = text_of("docs/development/how-it-works.md");
    for room in
        house().keys().map(|module| room(module)).filter(|room| !["lib", "main"].contains(room))
    {
        assert!(
            map.contains(&format!(" [`{room}`] ")),
            "src/lib.rs does not say what is in {room}"
        );
        let there =
            [format!("`{room}/`"), format!("`{room}.rs`")].iter().any(|name| guide.contains(name));
        assert!(there, "docs/development/how-it-works.md does not say what is in {room}");
    }
}

#[test]
fn every_rule_is_broken_by_what_it_is_for() {
    for (module, line, expected) in [
        (
            "read::pve::guest",
            "use crate::read::ceph::conf;",
            "read::pve::guest names crate::read::ceph",
        ),
        (
            "read::krbd::sysfs",
            "fn f() { crate::read::ceph::conf::lines() }",
            "read::krbd::sysfs names crate::read::ceph",
        ),
        ("tools::undo::plan", "use std::fs;", "tools::undo::plan names std::fs"),
        ("tools::undo::plan", "use std::io::{Read, pipe};", "tools::undo::plan names io::pipe"),
        ("change", "fn f() { std::fs::set_times(FILE, times); }", "change names set_times: a file"),
        ("tools::undo::plan", "fn f() { Instant::now(); }", "tools::undo::plan names Instant"),
        ("tools::undo::plan", "use crate::sys::{boot, time};", "tools::undo::plan names sys::time"),
        ("tools::watch", "use crate::change::carry_out;", "tools::watch names crate::change"),
        ("tools::watch::read", "use crate::change::snippet;", "tools::watch::read names crate::ch"),
        ("node::mail", "use crate::journal::permit::Permit;", "node::mail names permit::"),
        ("read::gather", "use crate::journal::boots;", "read::gather names crate::journal"),
        ("change::mail", "fn f() { DelegatedTask::StartVm }", "change::mail names DelegatedTask"),
        ("tools::rehearse", "use crate::change::snippet;", "tools::rehearse names crate::change"),
        ("read::gather", "fn f() { RunLock::acquire() }", "read::gather names RunLock"),
        (
            "commands",
            "use crate::tools::undo::plan;",
            "commands names tools::undo::plan, which stands above it",
        ),
        (
            "tools::keys",
            "use crate::tools::undo::plan;",
            "tools::keys names tools::undo::plan, which belongs to another tool",
        ),
        ("commands", "use crate::legacy;", "commands names legacy, which only migrates stored"),
        ("change", "use crate::report::text;", "change names report::text, which stands above it"),
        (
            "plan::order",
            "use crate::change::carry_out;",
            "plan::order names change::carry_out, which stands above it",
        ),
        ("lost", "", "lost stands in no room"),
        ("change::carry_out", "fn f() { unsafe { g() } }", "change::carry_out holds unsafe code"),
        (
            "change",
            "fn f() { finding.severity >= Severity::Blocker }",
            "change decides whether a start is stopped",
        ),
        ("change", "fn f() { finding.detail.contains(\"dead\") }", "change names .detail.contains"),
        (
            "sys::boot",
            "use crate::sys::{time, root::Root};",
            "a circle of files: sys::boot -> sys::root -> sys::boot",
        ),
        (
            "rbd::spec",
            "use super::lock::Lock;",
            "a circle of files: rbd::lock -> rbd::spec -> rbd::lock",
        ),
        (
            "base::plain",
            "use crate::rbd::address;",
            "base::plain names rbd::address, which stands above",
        ),
        ("change", "fn f() { std::thread::scope(|_| ()) }", "change: work side by side begins"),
        (
            "change",
            "use crate::read::ceph::connect::connect;",
            "change: connections to Ceph are made",
        ),
        (
            "rbd::lock",
            "fn f() { Permit::for_task(task); }",
            "rbd::lock names for_task: only the files that make changes ask",
        ),
        (
            "read::krbd::sysfs",
            "use crate::sys::process::{Runner, System};",
            "read::krbd::sysfs names Runner: a program is run with a permit",
        ),
        (
            "change::snippet",
            "fn f() { System.run(&Command::new(\"rbd\").arg(\"rm\")); }",
            "change::snippet names System: a program is run with a permit",
        ),
        (
            "change::snippet",
            "fn f() { pass_through(program); }",
            "change::snippet names pass_through: only a guest's own script",
        ),
        (
            "change::snippet",
            "impl ByQemu for Mail {}",
            "change::snippet names ByQemu for: one file lists",
        ),
        (
            "change::snippet",
            "fn f() { std::fs::remove_file(FILE); }",
            "change::snippet names fs::remove_: a file outside",
        ),
        (
            "read::pve::guest",
            "fn f() { std::fs::remove_file(FILE); }",
            "read::pve::guest names fs::remove_: a file outside",
        ),
        (
            "change",
            "pub enum State {\n    Ok,\n    Warning,\n}",
            "change: there is one scale of gravity",
        ),
    ] {
        let mut house: House = [
            ("change", ""),
            ("change::carry_out", ""),
            ("diagnose::image", ""),
            ("diagnose::lock", ""),
            ("read::ceph::conf", ""),
            ("read::ceph::connect", ""),
            ("read::krbd::sysfs", ""),
            ("plan::order", ""),
            ("read::pve::guest", ""),
            ("rbd", ""),
            ("rbd::address", ""),
            ("rbd::lock", "use crate::rbd::spec::Spec;"),
            ("rbd::spec", ""),
            ("sys::boot", ""),
            ("legacy", ""),
            ("tools::undo::plan", ""),
            ("report::text", ""),
            ("rbd::action", "use crate::base::quote;"),
            ("base::plain", ""),
            ("base::quote", ""),
            ("sys::root", "use crate::sys::boot::Boot;"),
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
