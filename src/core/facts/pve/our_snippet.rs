//! The name of our snippet, which also encodes a guest's own script.

use crate::facts::pve::snippet;

/// The file name of our snippet. The name of the guest's own script may be appended.
pub const NAME: &str = "rbd-preflight";

/// Precedes each part of the guest's own script's name. Storage IDs cannot contain it.
pub const MARK: char = '+';

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OurSnippetName {
    pub storage: String,
    /// The guest's own script, which our snippet also calls.
    pub own_script: Option<String>,
}

/// Parses a volume ID as a name of our snippet.
pub fn ours(volid: &str) -> Option<OurSnippetName> {
    let (storage, own_script) = parts(volid)?;
    let own_script = own_script.and_then(|own_script| innermost(&own_script));
    Some(OurSnippetName { storage: storage.to_owned(), own_script })
}

/// Strips our snippet from a hookscript's volume ID and returns the guest's own script, or `None`
/// if there is none. Any other hookscript is returned unchanged. The names can be nested if two
/// releases attached the guest one after the other.
pub fn innermost(volid: &str) -> Option<String> {
    let mut volid = volid.to_owned();
    while let Some((_, own_script)) = parts(&volid) {
        volid = own_script?;
    }
    Some(volid)
}

/// Splits our snippet's volume ID into its storage and the guest's own script, one level deep.
fn parts(volid: &str) -> Option<(&str, Option<String>)> {
    let (storage, name) = snippet::parse(volid)?;
    let own_script = match name.strip_prefix(NAME)? {
        "" => None,
        rest => {
            let (own_storage, name) = rest.strip_prefix(MARK)?.split_once(MARK)?;
            let own_script = format!("{own_storage}:snippets/{name}");
            snippet::parse(&own_script)?;
            Some(own_script)
        }
    };
    Some((storage, own_script))
}
