//! Finds what release 0.1.0 does not understand in the cluster's settings. One such entry makes it
//! reject the whole file, and then its hook lets every guest start unchecked, whatever `on_error`
//! says.

use crate::read::settings::read_file;
use crate::settings::line_numbers::parse_file;
use crate::settings::yaml::{Node, Value};
use crate::settings::{CLUSTER_FILE, TIMES, seconds_in};
use crate::sys::root::Root;

/// The codes that it accepts in `ignore`.
const CODES: &str = "\
    blocklist-expire-set cloudinit-before-hook cluster-auth-failed cluster-health \
    cluster-unreachable config-line-dropped config-unreadable deep-flatten-missing \
    facts-incomplete feature-reset features-unsupported features-unwanted guest-locked \
    guest-on-other-node guest-running guest-state-unknown guest-template image-migrating \
    image-mirrored image-missing image-non-primary image-orphaned image-shared image-unreadable \
    in-use-elsewhere in-use-unknown journaling-on-krbd kernel-module-missing library-missing \
    lock-break-not-permitted lock-dying lock-external lock-features-missing lock-stale map-failed \
    mapped-here mapping-busy mapping-dead mapping-leftover namespace-missing \
    node-client-blocklisted not-mapped object-map-broken object-map-invalid parent-chain-too-deep \
    parent-missing parent-unsupported pool-missing quorum-missing storage-content \
    storage-disabled storage-not-on-node storage-unknown udev-link-missing volume-name-invalid";

#[derive(Debug, Clone)]
pub struct UnknownSetting {
    /// The key, with its value if the key itself is known.
    pub written: String,
    pub line: Option<usize>,
    /// The same setting as both releases understand it, for a time with a unit.
    pub plain: Option<String>,
}

/// Returns nothing for a file that is not valid YAML, which `doctor` reports anyway.
pub fn unknown_to_0_1_0(root: &Root) -> Vec<UnknownSetting> {
    let file = read_file(root, CLUSTER_FILE).ok().and_then(|text| parse_file(&text).ok());
    file.map_or_else(Vec::new, |file| unknown_in("", &file))
}

/// `section` is the key above these entries. Each guest's or storage's own is `guest` or `storage`.
fn unknown_in(section: &str, entries: &Node) -> Vec<UnknownSetting> {
    let mut unknown = Vec::new();
    let mut has_guests = false;
    for (key, value) in entries.entries().unwrap_or_default() {
        let (name, text) = (key.text(), value.text());
        let entry = |written, plain| UnknownSetting { written, line: key.line, plain };
        if name == "guests" && std::mem::replace(&mut has_guests, true) {
            unknown.push(entry("guests: … guests: …".to_owned(), None));
        }
        let time = TIMES.iter().find(|(time, ..)| *time == name && name != "late_start");
        let is_boolean = ["true", "false"].contains(&value.word().as_str());
        let mut has_section = |section| {
            unknown.extend(unknown_in(section, value));
            matches!(value.value, Value::Map(_))
        };
        let is_understood = match (section, name) {
            ("guests", _) if name.parse::<u32>().is_ok() => has_section("guest"),
            ("storages", _) => has_section("storage"),
            ("", "guests" | "storages") => has_section(name),
            ("" | "guest" | "storage", "features" | "change") => has_section(name),
            ("" | "guest" | "storage", "mode") => ["off", "check", "repair"].contains(&text),
            ("" | "guest" | "storage", "ignore") => {
                let codes = if let Value::List(codes) = &value.value { Some(codes) } else { None };
                let names = codes.into_iter().flatten().map(Node::text);
                let new = names.filter(|code| !CODES.split(' ').any(|old| old == *code));
                unknown.extend(new.map(|code| entry(format!("{name}: [{code}]"), None)));
                codes.is_some()
            }
            ("" | "guest", "on_error") => ["allow", "block"].contains(&text),
            ("" | "guest", "map") => is_boolean,
            ("" | "guest", _) if time.is_some() => {
                time.zip(text.parse().ok()).is_some_and(|(time, it)| time.1.contains(&it))
            }
            ("change", "features" | "journaling" | "object_map" | "locks") => is_boolean,
            ("features", "krbd") => text == "pve" || matches!(value.value, Value::List(_)),
            _ => {
                unknown.push(entry(name.to_owned(), None));
                continue;
            }
        };
        if !is_understood && !matches!(value.value, Value::Nothing) {
            let seconds = seconds_in(&value.word());
            let seconds = seconds.filter(|it| time.is_some_and(|time| time.1.contains(it)));
            let written = format!("{name}: {text}").trim_end().to_owned();
            unknown.push(entry(written, seconds.map(|seconds| format!("{name}: {seconds}"))));
        }
    }
    unknown
}
