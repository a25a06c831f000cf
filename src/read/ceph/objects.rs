//! Reads RBD's metadata objects through the OSD object class `rbd` (`src/cls/rbd/cls_rbd.cc`),
//! without opening an image. The object names are from `src/cls/rbd/cls_rbd_types.h`. All methods
//! exist since Ceph 14. Errno 5 (EIO) means that a reply could not be decoded.

use crate::base::reading::Errno;
use crate::rbd::features::Features;
use crate::read::ceph::encoding::{Decoder, encoded_text};
use crate::read::ceph::ffi::Pool;
use libc::{EIO, ENOENT};
use std::sync::Arc;

/// Holds the names and ids of all images of format 2 in a pool or namespace.
pub const DIRECTORY: &str = "rbd_directory";
/// Holds the names of a pool's namespaces. It is in the default namespace.
pub const NAMESPACES: &str = "rbd_namespace";
/// Holds what is in the trash of a pool or namespace.
pub const TRASH: &str = "rbd_trash";
/// Holds the mirroring of all images in a pool or namespace.
pub const MIRRORING: &str = "rbd_mirroring";

/// The image itself, not one of its snapshots (`CEPH_NOSNAP`).
pub const HEAD: u64 = u64::MAX - 1;

pub fn header(id: &str) -> String {
    format!("rbd_header.{id}")
}

/// The header object of an image of format 2.
pub struct HeaderObject {
    pool: Arc<Pool>,
    object: String,
}

/// Where a clone's parent is (`cls::rbd::ParentImageSpec`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParentImage {
    pub pool: i64,
    /// The namespace; empty for the default one.
    pub namespace: String,
    pub image: String,
    pub snapshot: u64,
}

/// What a header says of its image's migration (`cls::rbd::MigrationSpec`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationLink {
    /// Whether this image is the new one.
    pub is_destination: bool,
    /// The pool of the other image; negative for a source outside this cluster's pools.
    pub pool: i64,
    /// Its namespace; empty for the default one.
    pub namespace: String,
    pub image: String,
    pub is_executed: bool,
}

impl HeaderObject {
    /// Refers to the header of the image with this id. Sends no request.
    pub fn of(pool: &Arc<Pool>, id: &str) -> Self {
        Self { pool: Arc::clone(pool), object: header(id) }
    }

    pub fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    pub fn object(&self) -> &str {
        &self.object
    }

    fn ask<T>(
        &self,
        method: &str,
        input: &[u8],
        read: impl FnOnce(&mut Decoder<'_>) -> Option<T>,
    ) -> Result<T, Errno> {
        let answer = self.pool.class_call(&self.object, method, input)?;
        read(&mut Decoder::new(&answer)).ok_or(EIO)
    }

    pub fn exists(&self) -> Result<bool, Errno> {
        exists(&self.pool, &self.object)
    }

    /// The image's features. They are the same for all of its snapshots.
    pub fn features(&self, snapshot: u64) -> Result<Features, Errno> {
        const READ_ONLY: u8 = 1;
        let mut input = snapshot.to_le_bytes().to_vec();
        input.push(READ_ONLY);
        self.ask("get_features", &input, |answer| answer.u64()).map(Features)
    }

    /// How many snapshots the image has, of all kinds.
    pub fn snapshot_count(&self) -> Result<usize, Errno> {
        let read = |answer: &mut Decoder<'_>| {
            let _newest = answer.u64()?;
            usize::try_from(answer.u32()?).ok()
        };
        self.ask("get_snapcontext", &[], read)
    }

    /// The size of an object and of the image, in bytes.
    pub fn sizes(&self, snapshot: u64) -> Result<(u64, u64), Errno> {
        let read = |answer: &mut Decoder<'_>| {
            Some((1_u64.checked_shl(answer.u8()?.into())?, answer.u64()?))
        };
        self.ask("get_size", &snapshot.to_le_bytes(), read)
    }

    /// The name prefix of the image's data objects.
    pub fn object_prefix(&self) -> Result<String, Errno> {
        self.ask("get_object_prefix", &[], |answer| answer.text())
    }

    /// The number of the pool that holds the image's data, where that is another one.
    pub fn data_pool(&self) -> Result<Option<i64>, Errno> {
        let pool = self.ask("get_data_pool", &[], |answer| answer.i64())?;
        Ok(Some(pool).filter(|pool| *pool >= 0))
    }

    /// Reads the `RBD_FLAG_*` bits of each snapshot in batches, because one round trip each adds up
    /// to seconds on a slow network. If a batch fails, for example because a snapshot was just
    /// removed, its snapshots are read one by one.
    pub fn flags(&self, snapshots: &[u64]) -> Vec<Result<u64, Errno>> {
        const METHOD: &str = "get_flags";
        let inputs: Vec<Vec<u8>> = snapshots.iter().map(|id| id.to_le_bytes().to_vec()).collect();
        let number = |answer: &mut Decoder<'_>| answer.u64();
        let read = |some: &[Vec<u8>]| -> Vec<_> {
            match self.pool.class_calls(&self.object, METHOD, some) {
                Ok(all) => {
                    all.iter().map(|one| number(&mut Decoder::new(one)).ok_or(EIO)).collect()
                }
                Err(_) => some.iter().map(|input| self.ask(METHOD, input, number)).collect(),
            }
        };
        inputs.chunks(512).flat_map(read).collect()
    }

    /// The image's parent; `None` for an image that is no clone. A clone that was flattened keeps
    /// it for as long as one of its snapshots has it: see [`overlap`](Self::overlap).
    pub fn parent(&self) -> Result<Option<ParentImage>, Errno> {
        let link = self.ask("parent_get", &[], parent_link)?;
        Ok((link.pool >= 0).then_some(link))
    }

    /// The image's migration. Fails for an image that is in none.
    pub fn migration(&self) -> Result<MigrationLink, Errno> {
        self.ask("migration_get", &[], migration_link)
    }

    /// How many bytes a snapshot shares with the image's parent; 0 for a snapshot that needs none.
    pub fn overlap(&self, snapshot: u64) -> Result<u64, Errno> {
        let read = |answer: &mut Decoder<'_>| match answer.u8()? {
            0 => Some(0),
            _ => answer.u64(),
        };
        self.ask("parent_overlap_get", &snapshot.to_le_bytes(), read)
    }

    /// A snapshot's name. For one in the trash this is its trash name, as in librbd. Errno 2 if
    /// there is no snapshot with this id.
    pub fn snapshot_name(&self, snapshot: u64) -> Result<String, Errno> {
        self.ask("snapshot_get", &snapshot.to_le_bytes(), snapshot_name)
    }
}

/// A value that is kept with an image, in its header (`rbd image-meta`), or with a pool.
pub fn metadata(pool: &Pool, object: &str, key: &str) -> Result<Option<String>, Errno> {
    match pool.class_call(object, "metadata_get", &encoded_text(key)) {
        Ok(answer) => Decoder::new(&answer).text().map(Some).ok_or(EIO),
        Err(ENOENT) => Ok(None),
        Err(errno) => Err(errno),
    }
}

pub fn exists(pool: &Pool, object: &str) -> Result<bool, Errno> {
    match pool.stat(object) {
        Ok(()) => Ok(true),
        Err(ENOENT) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// The name of an image, by its id, and whether it is in the trash. Errno 2 if there is none.
pub fn image_name(pool: &Pool, id: &str) -> Result<(String, bool), Errno> {
    match pool.class_call(DIRECTORY, "dir_get_name", &encoded_text(id)) {
        Ok(answer) => Ok((Decoder::new(&answer).text().ok_or(EIO)?, false)),
        Err(ENOENT) => {
            let answer = pool.class_call(TRASH, "trash_get", &encoded_text(id))?;
            Ok((trash_name(&mut Decoder::new(&answer)).ok_or(EIO)?, true))
        }
        Err(errno) => Err(errno),
    }
}

/// The id that the pool's directory has for an image's name. Errno 2 if it has none.
pub fn image_id(pool: &Pool, name: &str) -> Result<String, Errno> {
    let answer = pool.class_call(DIRECTORY, "dir_get_id", &encoded_text(name))?;
    Decoder::new(&answer).text().ok_or(EIO)
}

fn parent_link(answer: &mut Decoder<'_>) -> Option<ParentImage> {
    let mut spec = answer.structure()?;
    let pool = spec.i64()?;
    let namespace = spec.text()?;
    Some(ParentImage { pool, namespace, image: spec.text()?, snapshot: spec.u64()? })
}

fn migration_link(answer: &mut Decoder<'_>) -> Option<MigrationLink> {
    const DESTINATION: u8 = 2;
    const EXECUTED: u8 = 4;
    let mut spec = answer.structure()?;
    let is_destination = spec.u8()? == DESTINATION;
    let (pool, namespace, image) = (spec.i64()?, spec.text()?, spec.text()?);
    let _id = spec.text()?;
    for _snapshot in 0..spec.u32()? {
        let _ids = (spec.u64()?, spec.u64()?);
    }
    let (_overlap, _flatten, _mirroring) = (spec.u64()?, spec.u8()?, spec.u8()?);
    let is_executed = spec.u8()? == EXECUTED;
    Some(MigrationLink { is_destination, pool, namespace, image, is_executed })
}

/// `cls::rbd::SnapshotInfo`: a number, a namespace, a name.
fn snapshot_name(answer: &mut Decoder<'_>) -> Option<String> {
    let mut info = answer.structure()?;
    info.u64()?;
    info.structure()?;
    info.text()
}

/// Decodes the name from a `cls::rbd::TrashImageSpec`, where it follows the source.
fn trash_name(answer: &mut Decoder<'_>) -> Option<String> {
    let mut spec = answer.structure()?;
    spec.u8()?;
    spec.text()
}

/// Reads a pool-level (`rbd_info`) or image-level (header object) override of an option, as written
/// by `rbd config pool|image set`. It lists the keys, as librbd does: a user who is confined to a
/// namespace may list those of the pool, but not get one.
pub fn own_value(pool: &Pool, object: &str, option: &str) -> Result<Option<String>, Errno> {
    let wanted = format!("conf_{option}");
    let mut after = wanted.clone();
    after.pop();
    while after < wanted {
        let input = [encoded_text(&after), 1_u64.to_le_bytes().to_vec()].concat();
        let answer = match pool.class_call(object, "metadata_list", &input) {
            Err(ENOENT) => break,
            answer => answer?,
        };
        let mut answer = Decoder::new(&answer);
        if answer.u32().ok_or(EIO)? == 0 {
            break;
        }
        after = answer.text().filter(|key| *key > after).ok_or(EIO)?;
        if after == wanted {
            return answer.text().map(Some).ok_or(EIO);
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn structure(inside: &[u8]) -> Vec<u8> {
        [&[1, 1][..], &u32::try_from(inside.len()).unwrap().to_le_bytes(), inside].concat()
    }

    #[test]
    fn a_parent_link_is_pool_namespace_id_snapshot() {
        let (pool, snapshot) = (3_i64.to_le_bytes(), 7_u64.to_le_bytes());
        let answer =
            structure(&[&pool[..], &encoded_text("ns"), &encoded_text("abc"), &snapshot].concat());
        let (namespace, image) = ("ns".to_owned(), "abc".to_owned());
        let link = ParentImage { pool: 3, namespace, image, snapshot: 7 };
        let read = |length: usize| parent_link(&mut Decoder::new(&answer[..length]));
        assert_eq!(read(answer.len()), Some(link));
        assert!((0..answer.len()).all(|length| read(length).is_none()));
    }

    #[test]
    fn a_snapshots_name_stands_behind_its_namespace() {
        let trash = structure(&[&2_u32.to_le_bytes()[..], &encoded_text("old"), &[0; 4]].concat());
        let info =
            structure(&[&7_u64.to_le_bytes()[..], &trash, &encoded_text("new"), &[0; 12]].concat());
        assert_eq!(snapshot_name(&mut Decoder::new(&info)).as_deref(), Some("new"));
    }

    #[test]
    fn an_image_in_the_trash_has_the_name_that_it_had() {
        let spec = structure(&[&[0][..], &encoded_text("base"), &[0; 16]].concat());
        assert_eq!(trash_name(&mut Decoder::new(&spec)).as_deref(), Some("base"));
    }
}
