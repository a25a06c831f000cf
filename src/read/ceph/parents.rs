//! Reads the parent chain of a clone.
//!
//! An open image has all of its ancestors open too, so each of them can be opened. Their details
//! are read from their headers, because reopening an ancestor would reopen the whole chain above
//! it.

use crate::base::reading::{Errno, Failure, OrFailure, Reading};
use crate::facts::ceph::image::Parent;
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::{Cluster, Image, ParentLink};
use crate::read::ceph::objects::{HeaderObject, image_name};
use libc::EIO;
use std::sync::Arc;

/// krbd follows 16 parents (`RBD_MAX_PARENT_CHAIN_LEN`); one more shows that there are too many.
pub const MAX_PARENTS: usize = 17;

/// Every ancestor, nearest first. One that cannot be opened is the last of the list, its features
/// not known.
pub fn read_parents(spec: &Spec, image: &Image) -> Result<Vec<Parent>, Failure> {
    let mut parents = Vec::new();
    let mut next = parent_of(spec, image)?;
    while let Some(link) = next {
        let (features, snapshots, above) = match by_header(&link, image.pool().cluster()) {
            Ok((features, snapshots, above)) => (Reading::Known(features), Some(snapshots), above),
            Err(_) => {
                let (features, above) = by_opening(&link, image)?;
                (features, None, above)
            }
        };
        let ParentLink { spec, id, snapshot, trashed, .. } = link;
        parents.push(Parent { spec, id, snapshot, trashed, features, snapshots });
        next = above.filter(|_| parents.len() < MAX_PARENTS);
    }
    Ok(parents)
}

/// Reads a parent's features, snapshot count and own parent from the headers. On failure the caller
/// falls back to librbd, which reports the cause.
fn by_header(
    link: &ParentLink,
    cluster: &Arc<Cluster>,
) -> Result<(Features, usize, Option<ParentLink>), Errno> {
    let pool = cluster.pool_by_id(link.pool_id, link.spec.namespace.as_deref())?;
    let header = HeaderObject::of(&pool, &link.id);
    let features = header.features(link.snapshot_id)?;
    if features.contains(Features::MIGRATING) {
        return Err(EIO); // the migration source is also a parent, which only librbd resolves
    }
    Ok((features, header.snapshot_count()?, link_above(&header, link.snapshot_id, cluster)?))
}

/// The parent that an image had when the snapshot was made; a head may have been flattened since.
fn link_above(
    header: &HeaderObject,
    snapshot: u64,
    cluster: &Arc<Cluster>,
) -> Result<Option<ParentLink>, Errno> {
    let Some(link) = header.parent()? else { return Ok(None) };
    if header.overlap(snapshot)? == 0 {
        return Ok(None);
    }
    let pool = cluster.pool_by_id(link.pool, Some(&link.namespace))?;
    let (image, trashed) = image_name(&pool, &link.image)?;
    let snapshot = HeaderObject::of(&pool, &link.image).snapshot_name(link.snapshot)?;
    let namespace = Some(link.namespace).filter(|name| !name.is_empty());
    Ok(Some(ParentLink {
        pool_id: link.pool,
        spec: Spec { pool: cluster.pool_name(link.pool)?, namespace, image },
        id: link.image,
        trashed,
        snapshot_id: link.snapshot,
        snapshot,
    }))
}

/// Like `by_header`, but opens the parent with librbd.
fn by_opening(
    link: &ParentLink,
    child: &Image,
) -> Result<(Reading<Features>, Option<ParentLink>), Failure> {
    let parent = match open(link, child) {
        Ok(parent) => parent,
        Err(failure) => return Ok((Reading::Unknown(failure), None)),
    };
    let features = parent.features().map(Features);
    let features =
        features.or_failure(format_args!("read the features of the parent {}", link.spec));
    Ok((features.into(), parent_of(&link.spec, &parent)?))
}

fn parent_of(spec: &Spec, image: &Image) -> Result<Option<ParentLink>, Failure> {
    image.parent().or_failure(format_args!("read the parent of {spec}"))
}

/// Opens a parent by its id, so in the trash too, and as it was when the clone was made: a head may
/// have been flattened since.
fn open(link: &ParentLink, child: &Image) -> Result<Image, Failure> {
    let what = format!("open the parent {} at its snapshot {}", link.spec, link.snapshot);
    let cluster = child.pool().cluster();
    let pool = cluster.pool_by_id(link.pool_id, link.spec.namespace.as_deref());
    let parent = pool.or_failure(&what)?.open_by_id(&link.id)?;
    parent.look_at_snapshot(link.snapshot_id).or_failure(what)?;
    Ok(parent)
}
