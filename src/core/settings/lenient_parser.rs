//! Fallback parser for a settings file that is not valid YAML. It reads entry by entry, so that one
//! typo does not cancel a `mode: off` or an `ignore`.

use crate::settings::yaml::{Node, Value, parse_part};

/// Entries nested deeper than this are skipped. No setting is half as deep, and each level parses
/// its lines again.
const DEEPEST_ENTRY: usize = 10;
/// Stray punctuation around a value with an unbalanced quote or bracket.
const QUOTES: &[char] = &['\'', '"', '[', ']', '{', '}', ',', ' '];

/// Returns the entries that can be recovered. Tabs must already be replaced by spaces.
pub(super) fn read_by_line(text: &str) -> Node {
    let lines: Vec<SettingsLine> = text.lines().filter_map(SettingsLine::new).collect();
    let mut entries = Vec::new();
    for section in lines.chunk_by(|_, next| next.heading().is_none()) {
        let found = read_entries(section, 0);
        // As in an INI file, the lines after `[100]` apply to that guest only.
        match section.first().and_then(SettingsLine::heading) {
            Some(vmid) if vmid.parse::<u32>().is_ok() => {
                entries.push((word_node("guests"), Node::unplaced(one_section(vmid, found))));
            }
            _ => entries.extend(found),
        }
    }
    Node::unplaced(Value::Map(entries))
}

fn one_section(name: &str, entries: Vec<(Node, Node)>) -> Value {
    Value::Map(vec![(word_node(name), Node::unplaced(Value::Map(entries)))])
}

/// A line that is neither empty nor a comment.
struct SettingsLine<'t> {
    whole: &'t str,
    indent: usize,
    /// The line without its indentation and comment.
    content: &'t str,
}

impl<'t> SettingsLine<'t> {
    fn new(whole: &'t str) -> Option<Self> {
        let rest = whole.trim_start();
        let comment = if rest.starts_with('#') { Some(0) } else { rest.find(" #") };
        let content = rest[..comment.unwrap_or(rest.len())].trim_end();
        // Document markers and the opening brace of JSON carry no entries.
        let is_empty = ["", "---", "...", "{"].contains(&content);
        (!is_empty).then_some(Self { whole, indent: whole.len() - rest.len(), content })
    }

    /// The name in `[name]`.
    fn heading(&self) -> Option<&'t str> {
        self.content.strip_circumfix('[', ']').filter(|_| self.indent == 0)
    }
}

/// Splits lines into entries: a first line and those that are indented further. A list item or a
/// closing bracket may have the same indentation as its key.
fn split_entries<'l, 't>(mut lines: &'l [SettingsLine<'t>]) -> Vec<&'l [SettingsLine<'t>]> {
    let mut entries = Vec::new();
    while let Some((first, rest)) = lines.split_first() {
        let belongs = |line: &&SettingsLine| {
            line.indent > first.indent || line.content.starts_with([']', '}', '-'])
        };
        let (entry, later) = lines.split_at(1 + rest.iter().take_while(belongs).count());
        entries.push(entry);
        lines = later;
    }
    entries
}

fn read_entries(lines: &[SettingsLine], depth: usize) -> Vec<(Node, Node)> {
    let mut entries = Vec::new();
    if depth > DEEPEST_ENTRY {
        return entries;
    }
    for entry in split_entries(lines) {
        let text = entry.iter().map(|line| line.whole).collect::<Vec<_>>().join("\n");
        entries.extend(parse_map(&text).unwrap_or_else(|| read_broken_entry(entry, depth)));
    }
    entries
}

fn read_broken_entry(lines: &[SettingsLine], depth: usize) -> Vec<(Node, Node)> {
    let Some((first, below)) = lines.split_first() else { return Vec::new() };
    let mut entries = read_line(first);
    // Without a key, it is not known which guests the lines below are about.
    let Some((key, value)) = entries.last_mut() else { return entries };
    let is_open = match &value.value {
        Value::Nothing => true,
        Value::Text(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(map) => map.is_empty(),
    };
    if below.is_empty() {
        return entries;
    }
    if is_open {
        value.value =
            read_list(below).unwrap_or_else(|| Value::Map(read_entries(below, depth + 1)));
    } else if ["guests", "storages"].contains(&key.word().as_str()) && !value.text().is_empty() {
        // The lines below `guests: 100` are not meant for all guests.
        let name = value.text().trim_end_matches(':');
        value.value = one_section(name, read_entries(below, depth + 1));
    } else {
        // Lines below a complete entry are indented by mistake.
        entries.extend(read_entries(below, depth + 1));
    }
    entries
}

/// Returns the words of a list, if each line is an item.
fn read_list(lines: &[SettingsLine]) -> Option<Value> {
    let item = |line: &SettingsLine| match line.content {
        "-" => Some(word_node("")),
        content => content.strip_prefix("- ").map(word_node),
    };
    lines.iter().map(item).collect::<Option<_>>().map(Value::List)
}

/// Parses a line as YAML, or else leniently: `mode:off`, `mode = off`, `ignore: [a, b`.
fn read_line(line: &SettingsLine) -> Vec<(Node, Node)> {
    let text = line.content;
    if let Some(map) = parse_map(line.whole).or_else(|| parse_map(&with_brackets_closed(text))) {
        return map;
    }
    let (key, value) = text.split_once([' ', ':', '=']).unwrap_or((text, ""));
    let key = word_node(key);
    if !key.text().starts_with(char::is_alphanumeric) {
        return Vec::new();
    }
    vec![(key, word_node(value.trim_start_matches([' ', ':', '='])))]
}

fn with_brackets_closed(text: &str) -> String {
    let mut missing = Vec::new();
    for c in text.chars() {
        match c {
            '{' => missing.push('}'),
            '[' => missing.push(']'),
            '}' | ']' => drop(missing.pop()),
            _ => {}
        }
    }
    text.chars().chain(missing.into_iter().rev()).collect()
}

fn parse_map(text: &str) -> Option<Vec<(Node, Node)>> {
    match parse_part(text)?.value {
        Value::Map(map) => Some(map),
        _ => None,
    }
}

fn word_node(text: &str) -> Node {
    Node::unplaced(match text.trim_matches(QUOTES) {
        "" => Value::Nothing,
        word => Value::Text(word.to_owned()),
    })
}
