//! Reads the facts of an open RBD image: features, snapshots, lock, watchers, mirroring.

use crate::base::reading::{Errno, Failure, OrFailure, Reading};
use crate::facts::ceph::image::{DataPool, Flags, ImageFacts, Mirroring, Snapshot};
use crate::rbd::features::Features;
use crate::rbd::lock::{Lock, Watcher};
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::{Image, Pool, Sizes, name_of};
use crate::read::ceph::objects::{HeaderObject, MIRRORING, exists};
use crate::read::ceph::parents::read_parents;
use crate::read::ceph::{image_meta, write_cache};
use libc::{ENOENT, EPERM};
use std::sync::{Arc, OnceLock};

/// A pool or namespace, with a cache for facts that all of its images share.
pub struct ImagePool {
    pub pool: Arc<Pool>,
    mirrored: OnceLock<Result<bool, Errno>>,
}

impl ImagePool {
    pub fn new(pool: Arc<Pool>) -> Self {
        Self { pool, mirrored: OnceLock::new() }
    }

    /// Whether the pool's `rbd_mirroring` object exists; without it no image is mirrored. librbd
    /// would query it once per image.
    pub fn has_mirroring(&self) -> Result<bool, Errno> {
        *self.mirrored.get_or_init(|| exists(&self.pool, MIRRORING))
    }
}

/// Reads all facts of an image in `pool` that is open read-only. Fails if its id, sizes or features
/// cannot be read. Other failures are recorded per field.
pub fn read_facts(spec: &Spec, image: &Image, pool: &ImagePool) -> Result<ImageFacts, Failure> {
    let Sizes { size, object_size, objects } =
        image.sizes().or_failure(format_args!("read the size of {spec}"))?;
    let old_format = image.old_format().or_failure(format_args!("read the format of {spec}"))?;
    // A format 1 image has no id, and librbd returns EINVAL (22) for it.
    let id = if old_format { Ok(String::new()) } else { image.id() };
    let id = id.or_failure(format_args!("read the id of {spec}"))?;
    let features = image.features().or_failure(format_args!("read the features of {spec}"))?;
    let features = Features(features);
    let flags = reading(spec, "the flags", image.flags().map(flags));
    let snapshots = snapshots(spec, image, &id);
    let read_records = || image_meta::read_records(&HeaderObject::of(image.pool(), &id));
    Ok(ImageFacts {
        format: if old_format { 1 } else { 2 },
        size,
        object_size,
        objects,
        features,
        op_features: reading(spec, "the op features", image.op_features().map(op_feature_names)),
        flags,
        snapshots,
        lost_client: None,
        records: (!old_format).then(|| reading(spec, "the marks", read_records())),
        lock: read_lock(spec, image).into(),
        watchers: read_watchers(spec, image).into(),
        parents: read_parents(spec, image).into(),
        mirroring: reading(spec, "the mirroring", mirroring(image, old_format, pool)),
        migration: migration(spec, image, features),
        unwritten: features
            .contains(Features::DIRTY_CACHE)
            .then(|| write_cache::read_write_cache(&HeaderObject::of(image.pool(), &id)))
            .flatten(),
        pool_id: Some(image.pool().id()),
        data_pool: features.contains(Features::DATA_POOL).then(|| data_pool(spec, image).into()),
        id,
    })
}

/// Finds the image's data pool and tests read access. The test object need not exist, because an
/// OSD checks caps before it looks up the object.
fn data_pool(spec: &Spec, image: &Image) -> Result<DataPool, Failure> {
    let cluster = image.pool().cluster();
    let failure = |errno| Failure::errno(format!("look for the data pool of {spec}"), errno);
    let id = image.data_pool_id().map_err(failure)?;
    let name = cluster.pool_name(id).map_err(failure)?;
    let pool = cluster.pool_by_id(id, spec.namespace.as_deref()).map_err(failure)?;
    let readable = match pool.stat("rbd_data") {
        Ok(()) | Err(ENOENT) => Reading::Known(true),
        Err(EPERM) => Reading::Known(false),
        Err(errno) => {
            Reading::Unknown(Failure::errno(format!("read in the data pool {name}"), errno))
        }
    };
    Ok(DataPool { name, readable, writable: None })
}

/// The lock object, as it was when the image was opened.
pub fn read_lock(spec: &Spec, image: &Image) -> Result<Lock, Failure> {
    image.lock().or_failure(format_args!("read the lock of {spec}"))
}

/// Queries the image's current watchers.
pub fn read_watchers(spec: &Spec, image: &Image) -> Result<Vec<Watcher>, Failure> {
    image.watchers().or_failure(format_args!("read the watchers of {spec}"))
}

fn reading<T>(spec: &Spec, what: &str, result: Result<T, Errno>) -> Reading<T> {
    result.or_failure(format_args!("read {what} of {spec}")).into()
}

fn flags(bits: u64) -> Flags {
    Flags { object_map_invalid: bits & 1 != 0, fast_diff_invalid: bits & 2 != 0 }
}

/// `RBD_OPERATION_FEATURE_*` by name; bits without a name in hexadecimal.
fn op_feature_names(bits: u64) -> Vec<String> {
    const NAMES: [&str; 4] = ["clone-parent", "clone-child", "group", "snap-trash"];
    let named = NAMES.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 != 0);
    let mut names: Vec<String> = named.map(|(_, name)| (*name).to_owned()).collect();
    let rest = bits & !0xf;
    if rest != 0 {
        names.push(format!("{rest:#x}"));
    }
    names
}

fn snapshots(spec: &Spec, image: &Image, id: &str) -> Reading<Vec<Snapshot>> {
    let read = || {
        let list = image.snapshots()?;
        let flags = snapshot_flags(image, id, &list);
        let all = list.into_iter().zip(flags);
        all.map(|((id, name), flags)| snapshot(spec, image, id, name, flags)).collect()
    };
    reading(spec, "the snapshots", read())
}

fn snapshot(
    spec: &Spec,
    image: &Image,
    id: u64,
    name: String,
    flags: Result<Flags, Errno>,
) -> Result<Snapshot, Errno> {
    // `rbd_snap_namespace_type_t`.
    const KINDS: [&str; 4] = ["user", "group", "trash", "mirror"];
    let kind = image.snapshot_namespace(id)?;
    // Only user snapshots can be protected, and librbd finds no others by name.
    let protected = kind == 0 && image.snapshot_protected(&name)?;
    let flags = reading(spec, &format!("the flags of snapshot {name}"), flags);
    Ok(Snapshot { id, name, namespace: name_of(kind, &KINDS), flags, protected })
}

/// Reads the flags directly from the header. librbd would have to switch to each snapshot and load
/// its whole object map.
fn snapshot_flags(
    image: &Image,
    image_id: &str,
    list: &[(u64, String)],
) -> Vec<Result<Flags, Errno>> {
    if image_id.is_empty() {
        return list.iter().map(|_| Ok(Flags::default())).collect(); // format 1 has no object map
    }
    let ids: Vec<u64> = list.iter().map(|(id, _)| *id).collect();
    HeaderObject::of(image.pool(), image_id)
        .flags(&ids)
        .into_iter()
        .map(|read| read.map(flags))
        .collect()
}

fn mirroring(
    image: &Image,
    old_format: bool,
    pool: &ImagePool,
) -> Result<Option<Mirroring>, Errno> {
    if old_format {
        return Ok(None); // cannot be mirrored
    }
    match pool.has_mirroring() {
        Ok(false) => Ok(None),
        // Caps can allow the class's methods and nothing else.
        Ok(true) | Err(EPERM) => {
            let (state, primary) = image.mirror_state()?;
            mirror(state, primary, || image.mirror_mode())
        }
        Err(errno) => Err(errno),
    }
}

/// An image with its mirroring disabled has no mode to ask for.
fn mirror(
    state: i32,
    primary: bool,
    mode: impl FnOnce() -> Result<i32, Errno>,
) -> Result<Option<Mirroring>, Errno> {
    // `rbd_mirror_image_state_t`, `rbd_mirror_image_mode_t`.
    const STATES: [&str; 4] = ["disabling", "enabled", "disabled", "creating"];
    const MODES: [&str; 2] = ["journal", "snapshot"];
    if state == 2 {
        return Ok(None);
    }
    Ok(Some(Mirroring { mode: name_of(mode()?, &MODES), state: name_of(state, &STATES), primary }))
}

/// Reads the live migration state, but only if the `migrating` feature is set, because librbd
/// reopens the image for this.
fn migration(spec: &Spec, image: &Image, features: Features) -> Reading<Option<String>> {
    if !features.contains(Features::MIGRATING) {
        return Reading::Known(None);
    }
    let state = image.pool().migration_state(&spec.image);
    state.map(|state| Some(name_of(state, &MIGRATION_STATES))).into()
}

/// `rbd_image_migration_state_t`.
const MIGRATION_STATES: [&str; 6] =
    ["error", "preparing", "prepared", "executing", "executed", "aborting"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn op_features_have_names_and_unknown_bits_stay() {
        assert_eq!(op_feature_names(0), Vec::<String>::new());
        assert_eq!(op_feature_names(0b1010), ["clone-child", "snap-trash"]);
        assert_eq!(op_feature_names(0x21), ["clone-parent", "0x20"]);
    }

    #[test]
    fn flags_are_two_bits() {
        assert!(!flags(0).any());
        assert_eq!(flags(3), Flags { object_map_invalid: true, fast_diff_invalid: true });
        assert!(flags(2).fast_diff_invalid);
    }

    #[test]
    fn an_image_whose_mirroring_is_disabled_is_not_asked_for_a_mode() {
        assert_eq!(mirror(2, false, || Err(95)), Ok(None));
        let found = mirror(1, true, || Ok(1)).unwrap().unwrap();
        let expected = ("snapshot", "enabled", true);
        assert_eq!((found.mode.as_str(), found.state.as_str(), found.primary), expected);
    }

    #[test]
    fn migration_states_have_names() {
        for (state, name) in [(2, "prepared"), (-1, "unknown -1"), (9, "unknown 9")] {
            assert_eq!(name_of(state, &MIGRATION_STATES), name);
        }
    }
}
