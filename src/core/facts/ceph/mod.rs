//! Facts about Ceph: clusters, images, image metadata, caps, ceph.conf and keyrings.

pub mod caps;
pub mod cluster;
pub mod conf;
pub mod image;
pub mod image_meta;
pub mod keyring;
pub mod keyring_paths;
pub mod manager;
pub mod map_invalidation;
pub mod map_options;
pub mod migration;
pub mod mon_probe;
pub mod mon_reachability;
pub mod object_maps;
pub mod open_failure_cause;
pub mod osd_caps;
pub mod pools;
pub mod qemu_keyring;
