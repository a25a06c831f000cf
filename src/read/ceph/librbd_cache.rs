//! Reads whether Ceph's settings give an image a write cache in librbd, whatever QEMU asks for.
//!
//! librbd takes an option from the image, else from the pool, else from its client
//! (`ImageCtx::apply_metadata`). QEMU sets its client's `rbd_cache` by the disk's cache mode, so
//! that option has no effect in ceph.conf or on the monitors. It does not set the others.
//!
//! For the persistent write log, the tests cover only the reading of its option and its feature,
//! because Debian does not build the plugin.

use crate::base::reading::{Errno, OrFailure, Reading};
use crate::facts::ceph::image::LibrbdCache;
use crate::facts::pve::connection::Connection;
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::objects::{HEAD, HeaderObject, image_id, own_value};
use crate::read::ceph::session::read_each;
use libc::ENOENT;
use std::sync::Arc;
use std::time::Duration;

const CACHE: &str = "rbd_cache";
const PERSISTENT_MODE: &str = "rbd_persistent_cache_mode";
const WHAT: &str = "read librbd's cache settings";

/// An image, with its id if that is already known. The id of a format 1 image is empty.
pub type NamedImage = (Spec, Option<String>);

/// Reads the cache of each image, in their order. Returns by `deadline` and at most a second.
pub fn read_librbd_caches(
    connection: &Connection,
    images: &[NamedImage],
    deadline: Duration,
) -> Vec<Reading<Option<LibrbdCache>>> {
    read_each(connection, images, WHAT.to_owned(), deadline, |cluster, image| {
        of_image(cluster, image).or_failure(WHAT)
    })
}

fn of_image(cluster: &Arc<Cluster>, (spec, id): &NamedImage) -> Result<Option<LibrbdCache>, Errno> {
    let place = cluster.pool(&spec.pool, spec.namespace.as_deref())?;
    let id = match id.clone().map_or_else(|| image_id(&place, &spec.image), Ok) {
        Ok(id) if !id.is_empty() => id,
        // The image is missing, or has format 1, which ignores the settings of its pool.
        Ok(_) | Err(ENOENT) => return Ok(None),
        Err(errno) => return Err(errno),
    };
    let header = HeaderObject::of(&place, &id);
    let pool = cluster.pool(&spec.pool, None)?;
    // A client keeps this feature set while it uses a write log, whatever the settings say by now.
    if header.features(HEAD)?.contains(Features::DIRTY_CACHE) {
        return Ok(Some(LibrbdCache::Persistent));
    }
    let setting = |option| match own_value(&place, header.object(), option)? {
        Some(value) => Ok(Some((LibrbdCache::ByImage, value))),
        None => own_value(&pool, "rbd_info", option)
            .map(|value| value.map(|value| (LibrbdCache::ByPool, value))),
    };
    if let Some((level, _)) = setting(CACHE)?.filter(|(_, value)| !is_false(value)) {
        return Ok(Some(level));
    }
    let mode = match setting(PERSISTENT_MODE)? {
        Some((_, mode)) => mode,
        None => match cluster.option(PERSISTENT_MODE) {
            // This release of Ceph has no write log.
            Err(ENOENT) => return Ok(None),
            mode => mode?,
        },
    };
    Ok((mode != "disabled").then_some(LibrbdCache::Persistent))
}

/// Whether Ceph reads a value as false (`strict_strtob`).
fn is_false(value: &str) -> bool {
    value.eq_ignore_ascii_case("false") || value.parse() == Ok(0_i64)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_clear_no_turns_the_cache_off() {
        assert_eq!(["false", "False", "0", "00"].map(super::is_false), [true; 4]);
        assert_eq!(["true", "1", "2", "", "no", "false "].map(super::is_false), [false; 6]);
    }
}
