//! Detects writes that are still in a host's persistent write-back cache and not yet in the
//! cluster.
//!
//! librbd sets the image's feature `dirty-cache` while there is such a cache, and keeps its state
//! with the image, as JSON (`src/librbd/cache/pwl/ImageCacheState.cc`). The state's key and the
//! names in it differ between releases.

use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::ceph::image::WriteCache;
use crate::read::ceph::objects::{HeaderObject, metadata};
use serde::Deserialize;

/// The keys under which the state is kept: of Ceph 16 to 18, and of later ones.
const KEYS: [&str; 2] = [".rbd_persistent_cache_state", ".librbd/persistent_cache_state"];

/// The state, with the names of 16.2.0 beside those of all later releases.
#[derive(Deserialize)]
struct CacheState {
    #[serde(default)]
    present: bool,
    #[serde(default)]
    clean: bool,
    #[serde(alias = "pwl_host")]
    host: String,
    #[serde(alias = "pwl_path")]
    path: String,
}

/// Reads the state of the cache of an image that has the feature `dirty-cache`; `None` where the
/// cluster has all writes.
pub fn read_write_cache(header: &HeaderObject) -> Option<Reading<WriteCache>> {
    let what = format!("read the state of the persistent write-back cache of {}", header.object());
    for key in KEYS {
        match metadata(header.pool(), header.object(), key).or_failure(&what) {
            Ok(None) => {}
            Ok(Some(text)) => {
                let failure = |error| Failure::new(what, format!("not understood: {error}"));
                return parse(&text).map_err(failure).transpose().map(Reading::from);
            }
            Err(failure) => return Some(Reading::Unknown(failure)),
        }
    }
    let message = "the image has the feature dirty-cache, and no such state";
    Some(Reading::Unknown(Failure::new(what, message)))
}

fn parse(text: &str) -> Result<Option<WriteCache>, serde_json::Error> {
    let CacheState { present, clean, host, path } = serde_json::from_str(text)?;
    Ok((present && !clean).then_some(WriteCache { host, path }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cache_with_writes_of_its_own_counts() {
        let state = |host: &str, present, clean| {
            let path = host.replace("host", "path");
            format!(
                r#"{{"present":{present},"empty":false,"clean":{clean},"{host}":"pve2","{path}":"/mnt/c","size":1,"mode":"ssd"}}"#
            )
        };
        let cache = WriteCache { host: "pve2".to_owned(), path: "/mnt/c".to_owned() };
        for name in ["host", "pwl_host"] {
            assert_eq!(parse(&state(name, true, false)).unwrap().as_ref(), Some(&cache));
            assert_eq!(parse(&state(name, true, true)).unwrap(), None);
            assert_eq!(parse(&state(name, false, false)).unwrap(), None);
        }
        assert!(parse("{}").is_err() && parse("").is_err());
    }
}
