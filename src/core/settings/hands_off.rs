//! Guesses whether an unrecognized setting may be meant to forbid changes.
//!
//! Never remove a word from this list: an existing file may rely on it to protect an image.

use crate::settings::yaml::{Node, Value, yes_or_no};

/// Words that may mean "hands off", also as a part of a name such as `read_only`.
const FORBIDDING: [&str; 17] = [
    "mode", "modes", "change", "changes", "off", "no", "not", "none", "never", "nothing", "false",
    "disable", "disabled", "only", "readonly", "exclude", "skip",
];

/// Whether the key is one under which people write remarks, in any language.
pub(super) fn is_remark(key: &Node) -> bool {
    ["note", "comment", "description", "owner", "reason"].contains(&key.word().as_str())
}

/// Whether any key or value in it may mean "hands off".
pub(super) fn says_hands_off(node: &Node) -> bool {
    has_text(node, &is_forbidding) || has_outside_remarks(node, names_mode_report)
}

/// Like `says_hands_off`, for an entry whose key resembles no setting. Outside of remarks,
/// non-ASCII text counts too: no release has such a setting, so it may mean "off" in another
/// language.
pub(super) fn entry_says_hands_off(key: &Node, value: &Node) -> bool {
    has_text(key, &is_forbidding)
        || has_text(value, &is_forbidding)
        || entry_has_outside_remarks(key, value, |text| names_mode_report(text) || !text.is_ascii())
}

fn is_forbidding(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    // `check` is a mode, but `check_deadline` is not.
    yes_or_no(&text) == Some(false)
        || words_in(&text).any(|word| word == "check")
        || words_in(&text).flat_map(|word| word.split('_')).any(|part| FORBIDDING.contains(&part))
}

/// Whether it has the word `report`, which counts only outside of remarks: `note: see the report`.
fn names_mode_report(text: &str) -> bool {
    words_in(text).any(|word| word.eq_ignore_ascii_case("report"))
}

fn words_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

fn entry_has_outside_remarks(key: &Node, value: &Node, is_wanted: fn(&str) -> bool) -> bool {
    !is_remark(key)
        && (has_outside_remarks(key, is_wanted) || has_outside_remarks(value, is_wanted))
}

fn has_outside_remarks(node: &Node, is_wanted: fn(&str) -> bool) -> bool {
    match &node.value {
        Value::Nothing => false,
        Value::Text(text) => is_wanted(text),
        Value::List(items) => items.iter().any(|item| has_outside_remarks(item, is_wanted)),
        Value::Map(map) => {
            map.iter().any(|(key, value)| entry_has_outside_remarks(key, value, is_wanted))
        }
    }
}

fn has_text(node: &Node, is_wanted: &dyn Fn(&str) -> bool) -> bool {
    match &node.value {
        Value::Nothing => false,
        Value::Text(text) => is_wanted(text),
        Value::List(items) => items.iter().any(|item| has_text(item, is_wanted)),
        Value::Map(map) => {
            map.iter().any(|(key, value)| has_text(key, is_wanted) || has_text(value, is_wanted))
        }
    }
}
