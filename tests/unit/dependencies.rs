//! Checks the dependencies against the rules of deny.toml, as far as that is possible offline, and
//! checks their minimum Rust version and their features.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// Runs Cargo on this workspace without the network, and returns what it printed.
fn cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let output = Command::new(cargo)
        .args(arguments)
        .args(["--locked", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn metadata() -> Value {
    // The platforms that deny.toml names; both need the same packages.
    let platform = "--filter-platform=x86_64-unknown-linux-gnu";
    serde_json::from_str(&cargo(&["metadata", "--format-version=1", platform])).unwrap()
}

fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

/// Returns the IDs of all packages that the product is built from, without dev-dependencies.
fn of_product(metadata: &Value) -> BTreeSet<&str> {
    let nodes = metadata["resolve"]["nodes"].as_array().unwrap();
    let nodes: BTreeMap<&str, &Value> = nodes.iter().map(|node| (text(node, "id"), node)).collect();
    let mut found = BTreeSet::new();
    let mut next = vec![metadata["resolve"]["root"].as_str().unwrap()];
    while let Some(id) = next.pop() {
        if !found.insert(id) {
            continue;
        }
        for dependency in nodes[id]["deps"].as_array().unwrap() {
            let mut kinds = dependency["dep_kinds"].as_array().unwrap().iter();
            if kinds.any(|kind| kind["kind"] != "dev") {
                next.push(text(dependency, "pkg"));
            }
        }
    }
    found
}

/// Returns the licences in the `allow` list of deny.toml.
fn allowed() -> BTreeSet<String> {
    let file =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("deny.toml")).unwrap();
    let list = file.split("allow = [").nth(1).unwrap().split(']').next().unwrap();
    list.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Whether the allowed licences satisfy an SPDX expression of names, AND, OR, WITH and parentheses.
/// AND binds more tightly than OR.
fn is_met(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    let mut rest = words.as_slice();
    any_of(&mut rest, allowed) && rest.is_empty()
}

fn any_of(words: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut met = all_of(words, allowed);
    while let ["OR", rest @ ..] = *words {
        *words = rest;
        met |= all_of(words, allowed);
    }
    met
}

fn all_of(words: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut met = one(words, allowed);
    while let ["AND", rest @ ..] = *words {
        *words = rest;
        met &= one(words, allowed);
    }
    met
}

fn one(words: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    match *words {
        ["(", rest @ ..] => {
            *words = rest;
            let met = any_of(words, allowed);
            let closed = words.strip_prefix(&[")"]);
            *words = closed.unwrap_or_default();
            met && closed.is_some()
        }
        [name, "WITH", exception, rest @ ..] => {
            *words = rest;
            allowed.contains(&format!("{name} WITH {exception}"))
        }
        [name, rest @ ..] => {
            *words = rest;
            allowed.contains(*name)
        }
        [] => false,
    }
}

#[test]
fn expressions_are_read_as_spdx_means_them() {
    let allowed = BTreeSet::from(["MIT".to_owned(), "Unicode-3.0".to_owned()]);
    for met in
        ["MIT", "GPL-3.0 OR MIT", "MIT/GPL-3.0", "(MIT OR A) AND Unicode-3.0", "A AND B OR MIT"]
    {
        assert!(is_met(met, &allowed), "{met}");
    }
    for not in
        ["", "GPL-3.0", "MIT AND GPL-3.0", "MIT WITH x", "(MIT", "(A OR B) AND MIT", "MIT MIT"]
    {
        assert!(!is_met(not, &allowed), "{not}");
    }
}

/// Covers every package that is built, including the dependencies of tests and build scripts.
#[test]
fn licences_are_allowed_and_sources_known() {
    let (metadata, allowed) = (metadata(), allowed());
    assert!(allowed.len() > 2, "{allowed:?}");
    let packages = metadata["packages"].as_array().unwrap();
    for package in packages {
        let (name, licence) = (text(package, "name"), text(package, "license"));
        assert!(is_met(licence, &allowed), "{name} is {licence:?}, which deny.toml does not allow");
        let source = text(package, "source");
        assert!(
            ["rbd-preflight", "rbd-preflight-commit", "rbd-preflight-core", "rbd-preflight-sim"]
                .contains(&name)
                || source.starts_with("registry+"),
            "{name} comes from {source:?}"
        );
        assert_ne!(name, "serde_yaml", "deny.toml bans it");
    }
    println!("{} packages", packages.len());
}

/// No dependency of the product needs a newer Rust than the `rust-version` in Cargo.toml.
#[test]
fn the_product_builds_with_its_rust_version() {
    let metadata = metadata();
    let product = of_product(&metadata);
    let version = |package: &Value| -> Option<Vec<u32>> {
        text(package, "rust_version").split('.').map(|part| part.parse().ok()).collect()
    };
    let packages = metadata["packages"].as_array().unwrap();
    let ours = packages
        .iter()
        .find(|package| text(package, "name") == "rbd-preflight")
        .and_then(version)
        .unwrap();
    assert_eq!(ours, [1, 100], "what the README says");
    let mut looked_at = 0;
    for package in packages.iter().filter(|package| product.contains(text(package, "id"))) {
        let needs = version(package).unwrap_or_default();
        assert!(
            needs[..needs.len().min(2)] <= ours[..],
            "{} needs Rust {needs:?}",
            text(package, "name")
        );
        looked_at += 1;
    }
    println!("{looked_at} of {} packages are the product's", packages.len());
    assert!(looked_at > 20 && looked_at < packages.len(), "{looked_at}");
}

/// Cargo unites the features that dev-dependencies ask for with ours. If that added any, the tests
/// and the package would not have the program of `cargo build`, and most of it would be compiled
/// twice.
#[test]
fn tests_enable_no_feature_of_the_programs_dependencies() {
    let with_features = |edges: &str| -> BTreeSet<String> {
        let tree = cargo(&["tree", edges, "--prefix=none", "--no-dedupe", "--format={p} {f}"]);
        tree.lines().map(str::to_owned).collect()
    };
    let program = with_features("--edges=normal,build");
    let tests = with_features("--edges=normal,build,dev");
    assert!(program.len() > 20 && tests.len() > program.len(), "{program:?}");
    let changed: Vec<&String> = program.difference(&tests).collect();
    assert!(changed.is_empty(), "tests have more features than these: {changed:?}");
}
