//! Finds out why opening an image failed. Ceph returns ENOENT for a missing image and for a missing
//! parent alike.

use crate::base::reading::{Errno, Failure, OrFailure};
use crate::facts::ceph::image::{ImageReading, Trashed};
use crate::rbd::spec::Spec;
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::Pool;
use crate::read::ceph::image_names;
use crate::read::ceph::monitors::is_erasure_coded;
use crate::read::ceph::objects::{HeaderObject, exists, image_id};
use crate::read::ceph::parents::MAX_PARENTS;
use libc::{EIO, ENOENT, EPERM};
use std::sync::Arc;

pub fn of_pool(spec: &Spec, errno: Errno) -> ImageReading {
    match errno {
        ENOENT => ImageReading::PoolMissing,
        _ => ImageReading::Unknown(Failure::errno(format!("reach the pool {}", spec.pool), errno)),
    }
}

pub fn of_image(spec: &Spec, pool: &Arc<Pool>, errno: Errno) -> ImageReading {
    let failure = Failure::errno(format!("open {spec}"), errno);
    // An OSD returns EPERM if the user's caps are insufficient.
    if errno == EPERM {
        return ImageReading::Unknown(refused(spec, pool).unwrap_or(failure));
    }
    if errno != ENOENT {
        return ImageReading::Unknown(failure);
    }
    let gap = match look_for(spec, pool) {
        Ok(None) => return no_image(spec, pool),
        Ok(Some(id)) => find_gap(spec, pool, &id),
        Err(failure) => Err(failure),
    };
    gap.map_or_else(ImageReading::Unknown, |gap| gap.unwrap_or(ImageReading::Unknown(failure)))
}

/// Finds the header, of the image or an ancestor, that the OSDs deny this user access to.
fn refused(spec: &Spec, pool: &Arc<Pool>) -> Option<Failure> {
    let id = look_for(spec, pool).ok()??;
    find_gap(spec, pool, &id).err().filter(|failure| failure.errno == Some(EPERM))
}

/// Looks up an image's id by name; `None` if there is no such name. Fails for format 1, which has
/// no ids.
fn look_for(spec: &Spec, pool: &Pool) -> Result<Option<String>, Failure> {
    let failure = |errno| Failure::errno(format!("look for {spec}"), errno);
    match pool.read(&format!("rbd_id.{}", spec.image)) {
        Ok(bytes) => Ok(Some(Decoder::new(&bytes).text().ok_or_else(|| failure(EIO))?)),
        Err(ENOENT) if exists(pool, &format!("{}.rbd", spec.image)).map_err(failure)? => {
            Err(Failure::errno(format!("open {spec}"), ENOENT))
        }
        Err(ENOENT) => Ok(None),
        Err(errno) => Err(failure(errno)),
    }
}

/// Explains a missing image: its namespace may be missing, or it may be in the trash. If these
/// checks fail, the image is simply reported as missing.
fn no_image(spec: &Spec, pool: &Arc<Pool>) -> ImageReading {
    if let Some(namespace) = &spec.namespace {
        let whole_pool = pool.cluster().pool(&spec.pool, None);
        if let Ok(Ok(false)) = whole_pool.map(|pool| pool.namespace_exists(namespace)) {
            return ImageReading::NamespaceMissing;
        }
    }
    let trash = pool.trash().unwrap_or_default();
    let removed = image_names::being_removed(pool).unwrap_or_default();
    match in_trash(&spec.image, trash.into_iter().chain(removed).collect()) {
        trashed if trashed.is_empty() => match listed_id(pool, &spec.image) {
            Some(id) => ImageReading::NameLost(id),
            None if is_erasure_coded(pool.cluster(), &spec.pool) => ImageReading::PoolErasureCoded,
            None => ImageReading::ImageMissing,
        },
        trashed => ImageReading::InTrash(trashed),
    }
}

/// The id that the pool's directory lists for a name, provided that the image's header also exists.
fn listed_id(pool: &Arc<Pool>, name: &str) -> Option<String> {
    let id = image_id(pool, name).ok()?;
    HeaderObject::of(pool, &id).exists().ok()?.then_some(id)
}

/// The images in the trash that had this name, the last one first.
fn in_trash(name: &str, entries: Vec<(String, Trashed)>) -> Vec<Trashed> {
    let named = entries.into_iter().filter(|(old, _)| old == name);
    let mut named: Vec<Trashed> = named.map(|(_, trashed)| trashed).collect();
    named.sort_by_key(|entry| std::cmp::Reverse(entry.deleted));
    named
}

/// Follows the headers of an image and its ancestors until one is missing; `None`: all are there.
fn find_gap(spec: &Spec, pool: &Arc<Pool>, id: &str) -> Result<Option<ImageReading>, Failure> {
    let failure = |errno| Failure::errno(format!("follow the parents of {spec}"), errno);
    let broken = |message| Failure { message, ..Failure::errno(format!("open {spec}"), ENOENT) };
    let no_parent = |message| Ok(Some(ImageReading::ParentMissing(broken(message))));
    let mut header = HeaderObject::of(pool, id);
    if !header.exists().map_err(failure)? {
        return Ok(Some(ImageReading::without_header(spec, header.object())));
    }
    for _ in 0..MAX_PARENTS {
        let link = match header.parent() {
            Ok(Some(link)) => link,
            Ok(None) | Err(EIO) => return Ok(None),
            Err(errno) => return Err(failure(errno)),
        };
        let pool = match header.pool().cluster().pool_by_id(link.pool, Some(&link.namespace)) {
            Err(ENOENT) => return no_parent(format!("the pool {} of a parent is gone", link.pool)),
            other => other.map_err(failure)?,
        };
        header = HeaderObject::of(&pool, &link.image);
        let parent = format!("the parent of id {} in {}", link.image, pool_name(&pool, link.pool));
        if !header.exists().or_failure(format_args!("read {parent}, of {spec}"))? {
            return no_parent(format!("{parent} is gone"));
        }
        if header.snapshot_name(link.snapshot) == Err(ENOENT) {
            return no_parent(format!("snapshot {} of {parent} is gone", link.snapshot));
        }
    }
    Ok(None)
}

fn pool_name(pool: &Pool, id: i64) -> String {
    let name = pool.cluster().pool_name(id);
    format!("pool {}", name.unwrap_or_else(|_| id.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_trash_what_had_the_name_counts_the_last_one_first() {
        let entry = |id: &str, name: &str, deleted| {
            let source = "user".to_owned();
            (name.to_owned(), Trashed { id: id.to_owned(), source, deleted, kept_until: 0 })
        };
        let trash =
            vec![entry("1", "a", 10), entry("2", "b", 30), entry("3", "a", 20), entry("4", "a", 0)];
        let found = in_trash("a", trash);
        let expected = ["3", "1", "4"];
        assert_eq!(found.iter().map(|trashed| trashed.id.as_str()).collect::<Vec<_>>(), expected);
    }
}
