//! Parses Proxmox VE's section config files like `PVE::SectionConfig`: storage.cfg, HA rules,
//! groups and resources, resource mappings and replication jobs.
//!
//! Only an empty line ends a section. After a whitespace-only line, or with Windows line endings,
//! the next header is therefore ignored as an invalid property, and that section's properties are
//! added to the previous one.

use crate::facts::pve::perl::{is_blank, is_true, lossy, split_list, trim_end, trim_start};

/// A section with its body lines still unparsed.
pub(crate) struct Block<'a> {
    /// The number of its header's line, from 1.
    pub line: usize,
    /// The type before the colon, in lowercase. Empty if the file's headers have no type.
    pub kind: String,
    pub id: &'a [u8],
    /// The lines below the header, with their numbers.
    pub body: Vec<(usize, &'a [u8])>,
}

/// Reads a header: the section's type and its id.
type ReadHeader = fn(&[u8]) -> Option<(String, &[u8])>;

/// Splits a file into sections. `ignored` is called for each line outside a section, which Proxmox
/// VE ignores.
pub(crate) fn blocks<'a>(
    bytes: &'a [u8],
    header: ReadHeader,
    mut ignored: impl FnMut(usize, &'a [u8]),
) -> Vec<Block<'a>> {
    let numbered = (1..).zip(bytes.split(|&byte| byte == b'\n'));
    let mut lines = numbered.filter(|(_, line)| !trim_start(line).starts_with(b"#"));
    let mut blocks = Vec::new();
    while let Some((line, text)) = lines.next() {
        match header(text) {
            _ if ends_section(text) => {}
            Some((kind, id)) => {
                let body = lines.by_ref().take_while(|(_, line)| !ends_section(line)).collect();
                blocks.push(Block { line, kind, id, body });
            }
            None => ignored(line, text),
        }
    }
    blocks
}

/// Whether a line ends a section, which it does if Perl considers it false: empty or `0`. A
/// whitespace-only line does not.
fn ends_section(line: &[u8]) -> bool {
    !is_true(line)
}

/// Parses a header that is only an unindented `id`, as in mapping files.
fn bare(line: &[u8]) -> Option<(String, &[u8])> {
    let line = trim_end(line);
    (!line.is_empty() && !line.iter().any(|&byte| is_blank(byte))).then(|| (String::new(), line))
}

/// `type: id` at the beginning of the line and nothing else.
pub(crate) fn typed(line: &[u8]) -> Option<(String, &[u8])> {
    let line = trim_end(line);
    let word = line.iter().position(|&byte| is_blank(byte)).unwrap_or(line.len());
    let rest = trim_start(&line[word..]);
    let (kind, id) = if rest.is_empty() {
        // `type:id` without a space: split at the last colon that has text after it.
        let colon = line[..line.len().saturating_sub(1)].iter().rposition(|&byte| byte == b':')?;
        (&line[..colon], &line[colon + 1..])
    } else {
        (line[..word].strip_suffix(b":")?, rest)
    };
    let one_word = !id.iter().any(|&byte| is_blank(byte));
    (one_word && !kind.is_empty()).then(|| (lossy(kind).to_ascii_lowercase(), id))
}

/// Parses a property line into its name and optional value. The line must be indented.
pub(crate) fn property(line: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let text = trim_end(trim_start(line));
    if text.is_empty() || !line.first().copied().is_some_and(is_blank) {
        return None;
    }
    let word = text.iter().position(|&byte| is_blank(byte)).unwrap_or(text.len());
    let value = trim_start(&text[word..]);
    Some((&text[..word], (!value.is_empty()).then_some(value)))
}

/// A section of a file whose properties are not checked one by one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Section {
    /// The type before the colon. Empty if the file's headers have no type.
    pub kind: String,
    pub id: String,
    /// In file order, including duplicates: a mapping has one `map` for each node.
    properties: Vec<(String, String)>,
}

impl Section {
    /// Returns a property's value, or the first one if it is repeated.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    /// Returns every value of a repeated property.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.properties.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns a boolean property. Without a value it is true. Values other than 0 and 1 are
    /// ignored, even `yes`.
    pub fn boolean(&self, name: &str) -> Option<bool> {
        self.all(name).find_map(|value| match value {
            "" | "1" => Some(true),
            "0" => Some(false),
            _ => None,
        })
    }

    /// The parts of a list.
    pub fn list(&self, name: &str) -> Vec<String> {
        let value = self.get(name).unwrap_or_default();
        split_list(value.as_bytes()).into_iter().map(lossy).collect()
    }
}

/// Finds headers of these types that Proxmox VE reads as part of the previous section. Returns the
/// line number, the header and the previous section for each.
pub(crate) fn swallowed(text: &str, kinds: &[&str]) -> Vec<(usize, String, String)> {
    let mut found = Vec::new();
    for block in blocks(text.as_bytes(), typed, |_, _| ()) {
        for (number, line) in block.body {
            let Some((kind, id)) = typed(line) else { continue };
            if kinds.contains(&kind.as_str()) {
                let section = format!("{}: {}", block.kind, lossy(block.id));
                found.push((number, format!("{kind}: {}", lossy(id)), section));
            }
        }
    }
    found
}

/// Parses a file with typed headers. If a section is duplicated, the last one wins.
pub(crate) fn sections(text: &str) -> Vec<Section> {
    read_sections(text, typed)
}

pub(crate) fn mappings(text: &str) -> Vec<Section> {
    read_sections(text, bare)
}

fn read_sections(text: &str, header: ReadHeader) -> Vec<Section> {
    let mut all: Vec<Section> = Vec::new();
    for block in blocks(text.as_bytes(), header, |_, _| ()) {
        let properties = block.body.iter().filter_map(|(_, line)| {
            let (name, value) = property(line)?;
            Some((lossy(name), lossy(value.unwrap_or_default())))
        });
        let kind = block.kind;
        let id = lossy(block.id);
        let properties = properties.collect();
        let section = Section { kind, id, properties };
        all.retain(|other| (&other.kind, &other.id) != (&section.kind, &section.id));
        all.push(section);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_are_read_with_and_without_a_type() {
        let rule = sections("node-affinity: r1\n\tresources vm:100,ct:101\n\tstrict 1\n").remove(0);
        assert_eq!((rule.kind.as_str(), rule.id.as_str()), ("node-affinity", "r1"));
        assert_eq!(rule.list("resources"), ["vm:100", "ct:101"]);
        assert_eq!((rule.boolean("strict"), rule.boolean("disable")), (Some(true), None));
        let gpu =
            mappings("# x\ngpu\n\tmap node=a,path=1\n\tmap node=b,path=2\n\tmdev\n").remove(0);
        assert_eq!((gpu.kind.as_str(), gpu.id.as_str()), ("", "gpu"));
        assert_eq!((gpu.all("map").count(), gpu.boolean("mdev")), (2, Some(true)));
    }

    /// The expected results come from `PVE::SectionConfig` in pve-common 9.1.
    #[test]
    fn what_proxmox_ve_drops_is_dropped() {
        let ids = |text: &str| {
            sections(text).iter().map(|section| section.id.clone()).collect::<Vec<_>>()
        };
        for text in [
            // Neither a whitespace-only line nor an empty CRLF line ends a section.
            "a: one\n\tx 1\n  \na: two\n\ty 1\n",
            "a: one\r\n\tx 1\r\n\r\na: two\r\n",
            "a: one\n\tx 1\na: two\n",
            "A: one\n\nb: two words\n",
            "junk\na: one\n",
        ] {
            assert_eq!(ids(text), ["one"], "{text:?}");
        }
        let section =
            sections("a: x\n\tv 1\n\n a: y\n\na: x\n\tstrict yes\n\tdisable 0\n\tv 2\n\tv 3\n")
                .remove(0);
        assert_eq!(section.get("v"), Some("2"), "the last section, and the first value");
        assert_eq!((section.boolean("strict"), section.boolean("disable")), (None, Some(false)));
    }
}
