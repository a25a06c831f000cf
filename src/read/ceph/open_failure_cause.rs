//! Finds the cause behind the errno when an image cannot be opened or created. The header can still
//! be read with OSD class methods, which do not need librbd.

use crate::base::reading::Errno;
use crate::facts::ceph::open_failure_cause::{MissingPlugin, OpenFailureCause, OptionLevel};
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::objects::{HEAD, HeaderObject, exists, image_id, own_value};
use crate::read::ceph::parents::MAX_PARENTS;
use crate::read::ceph::write_cache::read_write_cache;
use libc::EPERM;
use std::path::Path;
use std::sync::Arc;

const PLUGINS: &str = "rbd_plugins";

/// Finds the missing plugin that makes librbd return ENOSYS (38). A plugin whose file exists is not
/// reported, because it may fail to load only in this process.
pub fn find_missing_plugin(
    cluster: &Arc<Cluster>,
    spec: &Spec,
) -> Result<Option<OpenFailureCause>, Errno> {
    let header = header_of(&cluster.pool(&spec.pool, spec.namespace.as_deref())?, spec)?;
    let of_image = own_value(header.pool(), header.object(), PLUGINS)?;
    let of_pool = own_value(&*cluster.pool(&spec.pool, None)?, "rbd_info", PLUGINS)?;
    let (names, set_for) = match (of_image, of_pool) {
        (Some(names), _) => (names, OptionLevel::Image),
        (None, Some(names)) => (names, OptionLevel::Pool),
        (None, None) => (cluster.option(PLUGINS)?, OptionLevel::Client),
    };
    let Some((name, path)) = first_missing(&names, &cluster.option("plugin_dir")?) else {
        return Ok(None);
    };
    let has_cache = header.features(HEAD)?.contains(Features::DIRTY_CACHE);
    let unwritten = has_cache.then(|| read_write_cache(&header)).flatten();
    Ok(Some(OpenFailureCause::PluginMissing(MissingPlugin { name, path, set_for, unwritten })))
}

/// The name and file of the first plugin that is in neither of the places where Ceph looks.
fn first_missing(names: &str, directory: &str) -> Option<(String, String)> {
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).find_map(|name| {
        let paths =
            ["/librbd", ""].map(|kind| format!("{directory}{kind}/libceph_librbd_{name}.so"));
        let is_missing = paths.iter().all(|path| matches!(Path::new(path).try_exists(), Ok(false)));
        is_missing.then(|| (name.to_owned(), paths[0].clone()))
    })
}

/// The first ancestor whose header the OSDs refuse to the user; `None` if they refuse the image's
/// own pool, or no header at all.
pub fn find_refused_ancestor(
    cluster: &Arc<Cluster>,
    spec: &Spec,
) -> Result<Option<OpenFailureCause>, Errno> {
    let mut header = match header_of(&cluster.pool(&spec.pool, spec.namespace.as_deref())?, spec) {
        Err(EPERM) => return Ok(None),
        header => header?,
    };
    for _ in 0..MAX_PARENTS {
        let Some(link) = header.parent()? else { break };
        let pool = cluster.pool_by_id(link.pool, Some(&link.namespace))?;
        header = HeaderObject::of(&pool, &link.image);
        if exists(&pool, header.object()) == Err(EPERM) {
            let namespace = Some(link.namespace).filter(|name| !name.is_empty());
            let pool = cluster.pool_name(link.pool)?;
            return Ok(Some(OpenFailureCause::AncestorRefused { pool, namespace }));
        }
    }
    Ok(None)
}

fn header_of(pool: &Arc<Pool>, spec: &Spec) -> Result<HeaderObject, Errno> {
    Ok(HeaderObject::of(pool, &image_id(pool, &spec.image)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_whose_file_exists_is_not_missing() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("librbd")).unwrap();
        for file in ["librbd/libceph_librbd_pwl_cache.so", "libceph_librbd_parent_cache.so"] {
            std::fs::write(directory.path().join(file), "").unwrap();
        }
        let missing = |names| Some(first_missing(names, directory.path().to_str()?)?.0);
        assert_eq!(missing("pwl_cache, parent_cache,"), None);
        assert_eq!(missing("pwl_cache,other").as_deref(), Some("other"));
    }
}
