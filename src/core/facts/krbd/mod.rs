//! Facts about this node's kernel client: what it has mapped, and who holds the devices.

pub mod client;
pub mod holders;
pub mod key_types;
pub mod messages;
pub mod protocol_features;

use crate::base::reading::Reading;
use crate::rbd::features::Features;
use crate::rbd::identity::ImageIdentity;
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An image that this node's kernel has mapped (`/sys/bus/rbd/devices/N`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Mapping {
    /// The device's number, `N` of `/dev/rbdN`.
    pub id: u32,
    /// The pool's name.
    pub pool: String,
    /// The pool's number, which a rename of the pool does not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_id: Option<i64>,
    /// The namespace, if not the default one.
    pub namespace: Option<String>,
    /// The image, by the name that it had when it was mapped.
    pub image: String,
    /// The snapshot; `None` is the head.
    pub snapshot: Option<String>,
    /// The cluster's fsid.
    pub fsid: String,
    /// The kernel client's address, `10.0.0.1:0/492268007`.
    pub client_address: String,
    /// The kernel client's number.
    pub client: u64,
    /// The image's id, which a rename does not change.
    #[serde(default)]
    pub image_id: Option<String>,
    /// The options it was mapped with, `name=admin,key=client.admin,rxbounce`; a key itself is
    /// never kept.
    #[serde(default)]
    pub options: Option<String>,
    /// Its size in bytes.
    #[serde(default)]
    pub size: Option<u64>,
    /// The features that it had when it was mapped; krbd never reads them again.
    #[serde(default)]
    pub features: Option<Features>,
    /// It is mapped for reading only.
    #[serde(default)]
    pub read_only: Option<bool>,
    /// When its device appeared, seconds since 1970; `None` where that could not be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub made_at: Option<u64>,
}

impl Mapping {
    /// The image, by the name that it had when it was mapped.
    pub fn spec(&self) -> Spec {
        let Self { pool, namespace, image, .. } = self;
        Spec { pool: pool.clone(), namespace: namespace.clone(), image: image.clone() }
    }

    /// Which image it is. Every kernel that shows a mapping's client (`client_addr`, since 4.9)
    /// shows its `image_id` (Linux `Documentation/ABI/testing/sysfs-bus-rbd`).
    pub fn identity(&self) -> ImageIdentity<'_> {
        let Self { fsid, pool, namespace, image, image_id, .. } = self;
        ImageIdentity {
            fsid,
            pool,
            namespace: namespace.as_deref(),
            name: image,
            id: image_id.as_deref(),
        }
    }
}

/// What this node's kernel can do and has mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KernelFacts {
    /// The kernel's release, as `uname -r` prints it.
    pub release: String,
    /// Major and minor version; `(0, 0)` where the release says none.
    pub version: (u32, u32),
    /// What krbd can map: from sysfs, or by the kernel's version while the module is not loaded.
    pub supported: Reading<Features>,
    /// The features came from `/sys/bus/rbd/supported_features`.
    pub module_loaded: bool,
    /// What is mapped here; one list for the surveys of all guests.
    pub mappings: Reading<Arc<Vec<Mapping>>>,
    /// Why the module could not be loaded, if that was tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_failure: Option<String>,
    /// The kernel was probed, and accepts keys of type aes256k.
    #[serde(default = "key_types::not_asked")]
    pub takes_aes256k: Reading<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_survey_without_the_later_fields_is_read() {
        let text = r#"{"id":0,"pool":"p","namespace":null,"image":"i","snapshot":null,"fsid":"f",
            "client_address":"a","client":1}"#;
        let mapping: Mapping = serde_json::from_str(text).unwrap();
        assert_eq!((mapping.read_only, mapping.size), (None, None));
    }
}
