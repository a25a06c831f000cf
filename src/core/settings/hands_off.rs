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
    has_text(node, &|text| {
        let text = text.trim().to_lowercase();
        // `check` is a mode, but `check_deadline` is not.
        let is_forbidding =
            |word: &str| word == "check" || word.split('_').any(|part| FORBIDDING.contains(&part));
        yes_or_no(&text) == Some(false)
            || text.split(|c: char| !c.is_alphanumeric() && c != '_').any(is_forbidding)
    })
}

/// Like `says_hands_off`, for an entry whose key resembles no setting. Outside of remarks,
/// non-ASCII text counts too: no release has such a setting, so it may mean "off" in another
/// language.
pub(super) fn entry_says_hands_off(key: &Node, value: &Node) -> bool {
    says_hands_off(key) || says_hands_off(value) || is_foreign_entry(key, value)
}

fn is_foreign_entry(key: &Node, value: &Node) -> bool {
    !is_remark(key) && (is_foreign(key) || is_foreign(value))
}

fn is_foreign(node: &Node) -> bool {
    match &node.value {
        Value::Nothing => false,
        Value::Text(text) => !text.is_ascii(),
        Value::List(items) => items.iter().any(is_foreign),
        Value::Map(map) => map.iter().any(|(key, value)| is_foreign_entry(key, value)),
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
