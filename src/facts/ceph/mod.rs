//! Facts about Ceph: clusters, images, image metadata, caps, ceph.conf and keyrings.

pub mod caps;
pub mod cluster;
pub mod conf;
pub mod image;
pub mod image_meta;
pub mod keyring;
pub mod osd_caps;
