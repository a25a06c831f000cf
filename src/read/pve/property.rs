//! Property strings (`file,key=value,…`) and the schemas they are checked against.
//!
//! Follows `PVE::JSONSchema::parse_property_string` and `check_prop`: one invalid option
//! invalidates the whole string. The reason names the option and never quotes a value, which may be
//! a secret that was pasted in the wrong place.

use crate::facts::pve::config_types::Dropped;
use crate::facts::pve::perl::{PerlPattern, all_blank, boolean, is_true, name_excerpt};
use std::collections::HashSet;

/// What a property string may hold.
pub(crate) struct Schema {
    /// The option that a part without `=` is for.
    pub default_key: &'static str,
    /// All options, in groups that several schemas share.
    pub groups: &'static [&'static [(&'static str, ValueType)]],
    pub required: &'static [&'static str],
}

/// What a value may be.
#[derive(Clone, Copy)]
pub(crate) enum ValueType {
    /// Another name of an option.
    Alias(&'static str),
    /// `1`, `on`, `yes`, `true` or their opposites.
    Boolean,
    /// An integer with an optional minimum.
    Integer(Option<f64>),
    Number,
    Enum(&'static [&'static str]),
    /// Any number of these words, joined by semicolons.
    EnumList(&'static [&'static str]),
    /// A validator function, and a description of what it accepts.
    Valid(fn(&[u8]) -> bool, &'static str),
}

impl Schema {
    fn option(&self, key: &[u8]) -> Option<(&'static str, ValueType)> {
        let mut all = self.groups.iter().flat_map(|group| group.iter());
        all.find(|(name, _)| name.as_bytes() == key).copied()
    }
}

/// A parsed property string.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Properties<'v> {
    values: Vec<(&'static str, &'v [u8])>,
    unknown: Vec<&'v [u8]>,
    /// Describes the first value that is a word, but none of its option's choices.
    unknown_choice: Option<String>,
    wrong: Option<String>,
}

impl<'v> Properties<'v> {
    /// An option's value; booleans are `1` or `0`.
    pub fn get(&self, key: &str) -> Option<&'v [u8]> {
        self.values.iter().find(|(name, _)| *name == key).map(|(_, value)| *value)
    }

    /// Whether an option is set to a value that Perl considers true.
    pub fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(is_true)
    }

    /// Why PVE rejects the string, if it does.
    pub fn rejected(&self) -> Option<Dropped> {
        if let Some(why) = &self.wrong {
            return Some(Dropped::wrong(why.clone()));
        }
        if let Some(why) = &self.unknown_choice {
            return Some(Dropped::for_unknown_choice(why.clone()));
        }
        let names: Vec<String> =
            self.unknown.iter().take(4).map(|name| name_excerpt(name)).collect();
        let why = match &names[..] {
            [] => return None,
            [name] => format!("unknown option {name}"),
            _ => format!("unknown options {}", names.join(", ")),
        };
        Some(Dropped::for_unknown_option(why))
    }

    fn complain(&mut self, why: impl FnOnce() -> String) {
        self.wrong.get_or_insert_with(why);
    }

    fn set(&mut self, key: &'static str, value: &'v [u8]) {
        self.values.retain(|(name, _)| *name != key);
        self.values.push((key, value));
    }
}

/// Parses and validates a property string. The result holds the errors along with the values that
/// could be parsed.
pub(crate) fn parse<'v>(schema: &Schema, text: &'v [u8]) -> Properties<'v> {
    let mut found = Properties::default();
    let mut unknown = HashSet::new();
    let mut bare = false;
    for part in text.split(|&byte| byte == b',').filter(|part| !all_blank(part)) {
        match part.iter().position(|&byte| byte == b'=') {
            None => bare_part(schema, &mut found, part, std::mem::replace(&mut bare, true)),
            Some(at) if at == 0 || at + 1 == part.len() => {
                found.complain(|| "an option without a name or a value".to_owned());
            }
            Some(at) => option(schema, &mut found, &mut unknown, &part[..at], &part[at + 1..]),
        }
    }
    for key in schema.required {
        if found.get(key).is_none() {
            found.complain(|| format!("no {key}"));
        }
    }
    for (key, value) in found.values.clone() {
        if let Some((_, of)) = schema.option(key.as_bytes()).filter(|(_, of)| !accepts(*of, value))
        {
            let why = || format!("the value of `{key}` is not {}", wanted(of));
            if may_be_new_choice(of, value) {
                found.unknown_choice.get_or_insert_with(why);
            } else {
                found.complain(why);
            }
        }
    }
    found
}

/// Handles a part without `=`. To Perl, an earlier value of `0` counts as unset.
fn bare_part<'v>(schema: &Schema, found: &mut Properties<'v>, part: &'v [u8], is_duplicate: bool) {
    if is_duplicate || found.is_true(schema.default_key) {
        return found.complain(|| format!("a second {}", schema.default_key));
    }
    found.set(schema.default_key, part);
}

fn option<'v>(
    schema: &Schema,
    found: &mut Properties<'v>,
    unknown: &mut HashSet<&'v [u8]>,
    key: &'v [u8],
    value: &'v [u8],
) {
    let (key, value) = match schema.option(key) {
        Some((_, ValueType::Alias(target))) => (target, value),
        Some((name, ValueType::Boolean)) => {
            (name, boolean(value).map_or(value, |yes| if yes { b"1" } else { b"0" }))
        }
        Some((name, _)) => (name, value),
        None if LEGACY.contains(&key) => {
            return found.complain(|| format!("the legacy option {}", name_excerpt(key)));
        }
        // Invalid in every release. Whitespace around the name counts as part of it.
        None if !is_name(key) => {
            return found.complain(|| format!("no option is called `{}`", name_excerpt(key)));
        }
        None if unknown.insert(key) => return found.unknown.push(key),
        None => return found.complain(|| format!("option {} twice", name_excerpt(key))),
    };
    match found.get(key) {
        Some(_) => found.complain(|| format!("option {key} twice")),
        None => found.set(key, value),
    }
}

fn is_name(key: &[u8]) -> bool {
    key.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
}

/// Whether a value has the form of a choice, so that a newer Proxmox VE may know it.
fn may_be_new_choice(value_type: ValueType, value: &[u8]) -> bool {
    match value_type {
        ValueType::Enum(_) => is_word(value),
        ValueType::EnumList(_) => value.split(|&byte| byte == b';').all(is_word),
        _ => false,
    }
}

/// Whether a value looks like Proxmox VE's choices do: `io_uring`, `v2.0`, `ct-vol`.
pub(super) fn is_word(value: &[u8]) -> bool {
    !value.is_empty()
        && value.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
}

/// Old disk geometry, which PVE refuses while it reads a config.
const LEGACY: [&[u8]; 4] = [b"cyls", b"heads", b"secs", b"trans"];

/// `PVE::JSONSchema::check_prop` for one value.
fn accepts(value_type: ValueType, value: &[u8]) -> bool {
    match value_type {
        ValueType::Alias(_) => true,
        ValueType::Boolean => matches!(value, b"0" | b"1"),
        ValueType::Integer(minimum) => {
            INTEGER.is_match(value) && minimum.is_none_or(|minimum| number(value) >= minimum)
        }
        ValueType::Number => NUMBER.is_match(value),
        ValueType::Enum(words) => words.iter().any(|word| word.as_bytes() == value),
        ValueType::EnumList(words) => {
            value.split(|&byte| byte == b';').all(|one| accepts(ValueType::Enum(words), one))
        }
        ValueType::Valid(valid, _) => valid(value),
    }
}

fn wanted(value_type: ValueType) -> String {
    match value_type {
        ValueType::Alias(option) => option.to_owned(),
        ValueType::Boolean => "a boolean".to_owned(),
        ValueType::Integer(None) => "an integer".to_owned(),
        ValueType::Integer(Some(minimum)) => format!("an integer from {minimum} on"),
        ValueType::Number => "a number".to_owned(),
        ValueType::Enum(words) => format!("one of {}", words.join(", ")),
        ValueType::EnumList(words) => format!("a list of {}", words.join(", ")),
        ValueType::Valid(_, words) => words.to_owned(),
    }
}

/// `PVE::JSONSchema::is_integer`.
static INTEGER: PerlPattern = PerlPattern::new(r"^[+-]?\d+$");
/// `PVE::JSONSchema::is_number`.
static NUMBER: PerlPattern = PerlPattern::new(r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$");
/// A size like `32G`, `1.5T`, `8GiB` (`PVE::JSONSchema::parse_size`).
static SIZE: PerlPattern = PerlPattern::new(r"^\d+(\.\d+)?([KMGT](iB)?)?$");

pub(crate) fn is_size(value: &[u8]) -> bool {
    SIZE.is_match(value)
}

/// Parses a number for comparison with a minimum. Unparsable text becomes negative infinity.
fn number(value: &[u8]) -> f64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NEG_INFINITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: Schema = Schema {
        default_key: "file",
        groups: &[&[
            ("file", ValueType::Valid(|_| true, "a volume")),
            ("volume", ValueType::Alias("file")),
            ("on", ValueType::Boolean),
            ("count", ValueType::Integer(Some(2.0))),
            ("size", ValueType::Valid(is_size, "a size")),
        ]],
        required: &["file"],
    };

    fn why(text: &str) -> Option<String> {
        parse(&SCHEMA, text.as_bytes()).rejected().map(|dropped| dropped.why)
    }

    #[test]
    fn what_perl_makes_of_blanks_zeros_and_signs() {
        for (text, file, wrong) in [
            (" ,X, \t,on=YES", "X", None),
            ("file=a=b", "a=b", None),
            ("X ,size=8G", "X ", None),
            ("X, size=8G", "X", Some("no option is called ` size`")),
            ("file=0,X", "X", None),
            ("0,X", "0", Some("a second file")),
        ] {
            let found = parse(&SCHEMA, text.as_bytes());
            assert_eq!(found.get("file"), Some(file.as_bytes()), "{text}");
            assert_eq!(why(text).as_deref(), wrong, "{text}");
        }
    }

    #[test]
    fn unknown_options_alone_are_marked_so() {
        let unknown = |text: &str| {
            parse(&SCHEMA, text.as_bytes()).rejected().map(|dropped| dropped.unknown_option)
        };
        assert_eq!(["X,new=1", "X,new=1,newer=2"].map(unknown), [Some(true); 2]);
        assert_eq!(["X,new=1,on=2", "X,new=1,new=1", "X,cyls=1"].map(unknown), [Some(false); 3]);
        assert_eq!(unknown("X"), None);
    }

    #[test]
    fn sizes_and_numbers() {
        for (form, right, wrong) in [
            (&SIZE, "32G|1.5T|0|8GiB|4M|528K", "32g|8iB||G|.5G|5.|8GB|8 G|-1"),
            (&NUMBER, "1|+1.5|-.5|5.|1e3|1.5E-3", "|.|1.2.3|e3|1e|1e1.5|++1|x"),
            (&INTEGER, "-3", "3.0|"),
        ] {
            assert!(right.split('|').all(|text| form.is_match(text.as_bytes())), "{right}");
            assert!(!wrong.split('|').any(|text| form.is_match(text.as_bytes())), "{wrong}");
        }
    }

    #[test]
    fn half_a_million_unknown_options_take_linear_time() {
        let text: Vec<u8> = (0..500_000).flat_map(|n| format!("a{n}=1,").into_bytes()).collect();
        assert!(parse(&SCHEMA, &text).rejected().is_some());
    }
}
