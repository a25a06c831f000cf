//! The names of a pool's images and namespaces, from its directory objects (`cls_rbd`, methods
//! `dir_list` and `namespace_list`).

use crate::base::reading::Errno;
use crate::facts::ceph::image::{REMOVING, Trashed};
use crate::read::ceph::encoding::{Decoder, encoded_text};
use crate::read::ceph::ffi::Pool;
use crate::read::ceph::objects::{DIRECTORY, NAMESPACES, TRASH};
use libc::{EIO, ENOENT, ERANGE};

/// Entries per request. The reply has to fit into 4 KiB.
const PAGE: u64 = 32;

/// The names of a pool's images, in order, each with its id.
pub fn images(pool: &Pool) -> Result<Vec<(String, String)>, Errno> {
    let parse = |answer: &mut Decoder<'_>| Some((answer.text()?, answer.text()?));
    entries(pool, DIRECTORY, "dir_list", parse, |(name, _)| name)
}

/// Lists a pool's namespaces in order. `pool` must be the default namespace.
pub fn namespaces(pool: &Pool) -> Result<Vec<String>, Errno> {
    entries(pool, NAMESPACES, "namespace_list", |answer| answer.text(), String::as_str)
}

/// Lists the images whose removal has begun, with their names. librbd omits them from the trash
/// listing and lists them as images.
pub fn being_removed(pool: &Pool) -> Result<Vec<(String, Trashed)>, Errno> {
    let all = entries(pool, TRASH, "trash_list", trashed, |(_, trashed)| &trashed.id)?;
    Ok(all.into_iter().filter(|(_, trashed)| trashed.source == REMOVING).collect())
}

/// An id and a `cls::rbd::TrashImageSpec`.
fn trashed(answer: &mut Decoder<'_>) -> Option<(String, Trashed)> {
    let id = answer.text()?;
    let mut spec = answer.structure()?;
    // 3 is `TRASH_IMAGE_SOURCE_REMOVING`. The other sources do not matter here.
    let source = if spec.u8()? == 3 { REMOVING } else { "" }.to_owned();
    let name = spec.text()?;
    // A time is its seconds and nanoseconds.
    let mut time = || spec.u32().zip(spec.u32()).map(|(seconds, _)| seconds.into());
    let deleted = time()?;
    let kept_until = time()?;
    Some((name, Trashed { id, source, deleted, kept_until }))
}

/// All entries of a directory object, page by page; none where there is no such object.
fn entries<T>(
    pool: &Pool,
    object: &str,
    method: &str,
    parse: fn(&mut Decoder<'_>) -> Option<T>,
    name: fn(&T) -> &str,
) -> Result<Vec<T>, Errno> {
    let mut entries = Vec::new();
    let mut page = PAGE;
    loop {
        let last = entries.last().map_or_default(name);
        match pool.class_call(object, method, &request(last, page)) {
            Ok(answer) => {
                let more = list(&answer, parse).ok_or(EIO)?;
                if more.is_empty() {
                    return Ok(entries);
                }
                entries.extend(more);
            }
            Err(ENOENT) => return Ok(entries),
            Err(ERANGE) if page > 1 => page /= 2,
            Err(errno) => return Err(errno),
        }
    }
}

/// Encodes a page request: the name to start after, and the maximum number of entries.
fn request(after: &str, at_most: u64) -> Vec<u8> {
    [&encoded_text(after)[..], &at_most.to_le_bytes()].concat()
}

/// A list or a map: its length, and its entries.
fn list<T>(answer: &[u8], parse: fn(&mut Decoder<'_>) -> Option<T>) -> Option<Vec<T>> {
    let mut answer = Decoder::new(answer);
    (0..answer.u32()?).map(|_| parse(&mut answer)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_and_an_answer_cut_short_is_none() {
        let answer = b"\x02\0\0\0\x01\0\0\0a\x02\0\0\0id\x01\0\0\0b\0\0\0\0";
        let named = |name: &str, id: &str| (name.to_owned(), id.to_owned());
        let parse = |answer| list(answer, |answer| Some((answer.text()?, answer.text()?)));
        assert_eq!(parse(answer), Some(vec![named("a", "id"), named("b", "")]));
        assert!((0..answer.len()).all(|length| parse(&answer[..length]).is_none()));
        assert_eq!(request("a", 2), b"\x01\0\0\0a\x02\0\0\0\0\0\0\0");
    }
}
