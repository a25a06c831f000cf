//! Parses a settings file into a tree of YAML values.

use crate::base::plain::is_hidden;
use crate::settings::LARGEST_FILE;
use serde::Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use std::cell::Cell;
use std::fmt;

/// How many brackets may be open at once. The parser has the same limit, but applies it only after
/// a scan whose time grows with the square of the depth.
const DEEPEST_BRACKETS: usize = 128;
/// How many bytes all values may have together, with each alias (`*name`) written out.
const LARGEST_EXPANSION: usize = 2 * LARGEST_FILE;

/// Why a text is not a settings file.
#[derive(Debug)]
pub struct Malformed {
    pub line: Option<usize>,
    pub why: String,
}

/// A value in the file.
#[derive(Debug)]
pub struct Node {
    pub value: Value,
    /// The line that it begins in, from 1. `None` in a file that is not valid, and for a text that
    /// has escapes or several lines.
    pub line: Option<usize>,
    /// Whether it is known to be followed by a colon, unlike the `locks` in `{locks}`.
    pub has_colon: bool,
}

#[derive(Debug)]
pub enum Value {
    /// `key:` with nothing behind it, or `~`.
    Nothing,
    /// A number, a word or a sentence, with or without quotes.
    Text(String),
    List(Vec<Node>),
    /// Keys and their values. A key may be there twice.
    Map(Vec<(Node, Node)>),
}

/// Parses the YAML documents of a file; usually there is one. The text is that of
/// [`with_ascii_punctuation`].
pub(super) fn parse_documents(text: &str) -> Result<Vec<Node>, Malformed> {
    if let Some((before, _)) = text.split_once('\0') {
        let why = "the file has NUL bytes, so it is damaged or in UTF-16 without a byte-order mark \
            (save it as UTF-8)";
        return Err(Malformed { line: Some(before.split('\n').count()), why: why.to_owned() });
    }
    if let Some(line) = too_deep_at(text) {
        let why = format!("more than {DEEPEST_BRACKETS} brackets are open at once");
        return Err(Malformed { line: Some(line), why });
    }
    let seed = NodeSeed { bytes: &Cell::new(0), most_bytes: LARGEST_EXPANSION, skips_tags: false };
    let documents = serde_yaml::Deserializer::from_str(text).map(|it| seed.deserialize(it));
    documents.collect::<Result<_, _>>().map_err(|error| Malformed {
        line: error.location().map(|location| location.line()),
        why: format!("the file is not valid YAML: {error}"),
    })
}

impl Node {
    /// A value whose line is not known.
    pub fn unplaced(value: Value) -> Self {
        Self { value, line: None, has_colon: false }
    }

    /// Keys and their values. A list of maps is read like one map. `None` if it is neither.
    pub fn entries(&self) -> Option<Vec<(&Self, &Self)>> {
        let mut entries = Vec::new();
        match &self.value {
            Value::Nothing => {}
            Value::Text(_) => return None,
            Value::List(items) => {
                for item in items {
                    entries.extend(item.entries()?);
                }
            }
            Value::Map(map) => entries.extend(map.iter().map(|(key, value)| (key, value))),
        }
        Some(entries)
    }

    /// A number, word or sentence as it was written; empty for anything else.
    pub fn text(&self) -> &str {
        match &self.value {
            Value::Text(text) => text.trim(),
            _ => "",
        }
    }

    /// Returns the text in lower case.
    pub fn word(&self) -> String {
        self.text().to_lowercase()
    }

    /// The words of a list. `a`, `a, b` and `{a, b}` are read as lists too.
    pub fn words(&self) -> Option<Vec<String>> {
        let words = match &self.value {
            Value::Nothing => Vec::new(),
            Value::Text(text) => text.split([',', ' ']).map(str::to_lowercase).collect(),
            Value::List(items) => items.iter().map(Self::word).collect(),
            Value::Map(map) => {
                if map.iter().any(|(_, value)| !matches!(value.value, Value::Nothing)) {
                    return None;
                }
                map.iter().map(|(key, _)| key.word()).collect()
            }
        };
        Some(words.into_iter().filter(|word| !word.is_empty()).collect())
    }
}

/// Parses the common spellings of a boolean.
pub(super) fn yes_or_no(word: &str) -> Option<bool> {
    match word {
        "true" | "yes" | "on" | "1" | "all" => Some(true),
        "false" | "no" | "off" | "0" | "none" | "never" => Some(false),
        _ => None,
    }
}

/// Replaces the spaces, quotes and colons of word processors, web pages and Chinese keyboards with
/// their ASCII equivalents, and removes invisible characters.
pub(super) fn with_ascii_punctuation(text: &str) -> String {
    let in_ascii = |c| match c {
        // A file that a crash has filled with NUL bytes is not valid.
        '\n' | '\0' => Some(c),
        '\r' | '\u{85}' | '\u{2028}' | '\u{2029}' => Some('\n'),
        '\u{2018}'..='\u{201b}' => Some('\''),
        '\u{201c}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => Some('"'),
        // The full-width forms of `!` to `~`.
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(c) - 0xfee0),
        _ if c.is_whitespace() => Some(' '),
        _ if is_hidden(c) => None,
        _ => Some(c),
    };
    // YAML does not allow tabs as indentation. Treat each as eight spaces, as it is displayed.
    text.replace("\r\n", "\n").replace('\t', "        ").chars().filter_map(in_ascii).collect()
}

/// The line in which too many brackets are open. Those in comments and quotes do not count.
fn too_deep_at(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (number, line) in (1..).zip(text.lines()) {
        let mut quote = None;
        let mut before = ' ';
        for c in line.chars() {
            match c {
                _ if quote.is_some() => quote = quote.filter(|quote| *quote != c),
                '"' | '\'' if " [{,:".contains(before) => quote = Some(c),
                '#' if before == ' ' => break,
                '[' | '{' => depth += 1,
                ']' | '}' => depth = depth.saturating_sub(1),
                _ => {}
            }
            if depth > DEEPEST_BRACKETS {
                return Some(number);
            }
            before = c;
        }
    }
    None
}

/// Parses some lines of a file that is not valid as a whole.
pub(super) fn parse_part(text: &str) -> Option<Node> {
    if too_deep_at(text).is_some() {
        return None;
    }
    // The parts of a file share its limit.
    let most_bytes = LARGEST_EXPANSION.min(4 * text.len());
    let seed = NodeSeed { bytes: &Cell::new(0), most_bytes, skips_tags: true };
    seed.deserialize(serde_yaml::Deserializer::from_str(text)).ok()
}

/// Deserializes a value and its children, limiting their total size.
#[derive(Clone, Copy)]
struct NodeSeed<'c> {
    /// The size of the values so far, and its limit.
    bytes: &'c Cell<usize>,
    most_bytes: usize,
    /// Whether `!word value` is read as the value. Otherwise it is an error, since the word of
    /// `mode: !off` would be lost unnoticed.
    skips_tags: bool,
}

impl<'de> DeserializeSeed<'de> for NodeSeed<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        let node = Node::unplaced(deserializer.deserialize_any(self)?);
        let length = if let Value::Text(text) = &node.value { text.len() } else { 0 };
        self.bytes.set(self.bytes.get() + length + 1);
        if self.bytes.get() > self.most_bytes {
            return Err(Error::custom(format!("its values exceed {} bytes", self.most_bytes)));
        }
        Ok(node)
    }
}

fn text_value<E>(text: impl ToString) -> Result<Value, E> {
    Ok(Value::Text(text.to_string()))
}

impl<'de> Visitor<'de> for NodeSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a word, a number, a list or a map")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Nothing)
    }

    /// A document without content.
    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Nothing)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_i128<E>(self, value: i128) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_u128<E>(self, value: u128) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        text_value(value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry_seed(self, self)? {
            entries.push(entry);
        }
        Ok(Value::Map(entries))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Value, A::Error> {
        if !self.skips_tags {
            return Err(Error::custom("a word cannot begin with `!`"));
        }
        let (_, content) = tagged.variant::<String>()?;
        Ok(content.newtype_variant_seed(self)?.value)
    }
}
