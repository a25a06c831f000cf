//! Reads the state of Ceph: the librados/librbd binding, clusters, images, locks, caps, ceph.conf
//! and keyrings.
//!
//! [`read_cluster::read_cluster`] reads everything over one connection; [`sharing::share`] finds
//! the storages that can share a connection. [`questions`] lists the requests that need no permit.

pub mod caps;
pub mod cluster;
pub mod conf;
pub(crate) mod connect;
pub(crate) mod deadline;
pub mod default_client;
pub mod defaults;
pub(crate) mod encoding;
pub mod ffi;
mod header_placement;
pub mod image;
pub mod image_marks;
mod image_names;
pub mod keep;
pub mod keyring;
pub mod liveness;
pub mod manager;
pub mod map_options;
pub mod marks;
pub mod mirror;
mod missing;
pub mod monitor_path;
pub mod monitors;
pub mod name_given;
pub(crate) mod objects;
pub mod obstacle;
pub mod osd_caps;
pub mod osds;
pub mod outage;
pub mod packets;
mod parents;
mod placement;
pub mod pool_images;
pub mod probe;
pub mod qemu_keyring;
pub mod questions;
pub mod read_cluster;
pub(crate) mod read_image;
pub(crate) mod session;
pub mod sharing;
mod stretch;
pub mod users;
pub mod watches;
pub mod write_cache;
