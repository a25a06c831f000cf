//! Finds the line of every value in a settings file, in a second pass over it.
//!
//! The parser reports positions only in its errors. But if it is asked for a text, it returns a
//! slice of its input, whose address gives the position. The first pass cannot ask for texts,
//! because it does not yet know which values are lists or maps.

use crate::settings::yaml::{Malformed, Node, Value, parse_documents, with_ascii_punctuation};
use serde::Deserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// Parses a settings file into a list of its YAML documents, with the line of each value.
pub fn parse_file(text: &str) -> Result<Node, Malformed> {
    let text = &with_ascii_punctuation(text);
    let mut documents = parse_documents(text)?;
    let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
    for (node, document) in documents.iter_mut().zip(serde_yaml::Deserializer::from_str(text)) {
        // The text has been parsed before, and an error would only cost line numbers.
        let _ = PlaceSeed { node, text, line_ends: &line_ends }.deserialize(document);
    }
    let is_content = |line: &str| !line.trim().is_empty() && !line.trim().starts_with('#');
    let line = text.lines().position(is_content).map(|index| index + 1);
    Ok(Node { line, ..Node::unplaced(Value::List(documents)) })
}

/// Deserializes a value again, and notes its place in `node`.
struct PlaceSeed<'a> {
    node: &'a mut Node,
    text: &'a str,
    /// The offset of each newline in `text`.
    line_ends: &'a [usize],
}

impl<'de> DeserializeSeed<'de> for PlaceSeed<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.node.value {
            Value::Nothing => deserializer.deserialize_ignored_any(IgnoredAny).map(drop),
            Value::Text(_) => deserializer.deserialize_str(self),
            Value::List(_) | Value::Map(_) => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for PlaceSeed<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the value of the first pass")
    }

    fn visit_borrowed_str<E>(self, slice: &'de str) -> Result<(), E> {
        if let Some(place) = self.text.substr_range(slice) {
            self.node.line = Some(self.line_ends.partition_point(|end| *end < place.start) + 1);
            let behind = &self.text[place.end..];
            self.node.has_colon = behind.trim_start_matches([' ', '"', '\'']).starts_with(':');
        }
        Ok(())
    }

    /// The parser had to build this text, so it is not part of the input.
    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Value::List(items) = &mut self.node.value else { return Ok(()) };
        for node in items.iter_mut() {
            list.next_element_seed(PlaceSeed { node, ..self })?;
        }
        self.node.line = items.first().and_then(|item| item.line);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Value::Map(entries) = &mut self.node.value else { return Ok(()) };
        for (key, value) in entries.iter_mut() {
            map.next_entry_seed(
                PlaceSeed { node: key, ..self },
                PlaceSeed { node: value, ..self },
            )?;
        }
        self.node.line = entries.first().and_then(|(key, _)| key.line);
        Ok(())
    }
}
