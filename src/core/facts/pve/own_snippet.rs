//! The name of our snippet, which also encodes a chained hookscript.

use crate::facts::pve::snippet;

/// The file name of our snippet. The chained hookscript may be appended to it.
pub const NAME: &str = "rbd-preflight";

/// Precedes each part of the chained hookscript's name. Storage IDs cannot contain it.
pub const MARK: char = '+';

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnSnippetName {
    pub storage: String,
    /// The chained hookscript, which our snippet also calls.
    pub chained: Option<String>,
}

/// Parses a volume ID as a name of our snippet.
pub fn ours(volid: &str) -> Option<OwnSnippetName> {
    let (storage, chained) = parts(volid)?;
    let chained = chained.and_then(|chained| innermost(&chained));
    Some(OwnSnippetName { storage: storage.to_owned(), chained })
}

/// Strips our snippet from a hookscript's volume ID and returns the chained hookscript, or `None`
/// if there is none. Any other hookscript is returned unchanged. The names can be nested if two
/// releases attached the guest one after the other.
pub fn innermost(volid: &str) -> Option<String> {
    let mut volid = volid.to_owned();
    while let Some((_, chained)) = parts(&volid) {
        volid = chained?;
    }
    Some(volid)
}

/// Splits our snippet's volume ID into its storage and the chained hookscript, one level deep.
fn parts(volid: &str) -> Option<(&str, Option<String>)> {
    let (storage, name) = snippet::parse(volid)?;
    let chained = match name.strip_prefix(NAME)? {
        "" => None,
        rest => {
            let (chained_storage, name) = rest.strip_prefix(MARK)?.split_once(MARK)?;
            let chained = format!("{chained_storage}:snippets/{name}");
            snippet::parse(&chained)?;
            Some(chained)
        }
    };
    Some((storage, chained))
}
