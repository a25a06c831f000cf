//! Finds a time with a unit in the cluster's settings, which release 0.1.0 does not understand.

use crate::read::settings::read_file;
use crate::settings::line_numbers::parse_file;
use crate::settings::read::Entry;
use crate::settings::yaml::Node;
use crate::settings::{CLUSTER_FILE, TIMES, seconds_in};
use crate::sys::root::Root;

/// Finds the first duration with a unit. Returns its line, the entry, and the entry in plain
/// seconds. Release 0.1.0 rejects a file with such an entry, and then checks and repairs no guest.
pub(super) fn first_time_with_unit(text: &str) -> Option<(usize, String, String)> {
    let root = parse_file(text).ok()?;
    let (key, value) = find_time_with_unit(&root)?;
    let name = key.text();
    let written = value.text();
    let seconds = seconds_in(&value.word())?;
    Some((key.line?, format!("{name}: {written}"), format!("{name}: {seconds}")))
}

fn find_time_with_unit(node: &Node) -> Option<Entry<'_>> {
    for (key, value) in node.entries()? {
        let is_time = TIMES.iter().any(|(name, ..)| *name == key.text());
        let has_unit = value.text().parse::<u64>().is_err() && seconds_in(&value.word()).is_some();
        if is_time && has_unit {
            return Some((key, value));
        }
        if let Some(found) = find_time_with_unit(value) {
            return Some(found);
        }
    }
    None
}

/// Finds an entry in the cluster's file that makes release 0.1.0 reject the whole file. Returns its
/// location, its text, and an equivalent that both releases understand.
pub fn unknown_to_0_1_0(root: &Root) -> Option<(String, String, String)> {
    let text = read_file(root, CLUSTER_FILE).ok()?;
    let (line, written, plain) = first_time_with_unit(&text)?;
    Some((format!("{CLUSTER_FILE}:{line}"), written, plain))
}
