//! Reads the state of Ceph: the librados/librbd binding, clusters, images, locks, caps, ceph.conf
//! and keyrings.
//!
//! [`cluster::read_cluster`] reads everything over one connection;
//! [`sharing::share`] finds the storages that can share a connection.
//! [`read_only_commands`] lists the requests that need no permit.

pub mod caps;
pub mod cluster;
pub(crate) mod connect;
pub mod crush_tree;
pub(crate) mod deadline;
pub mod default_client;
pub(crate) mod encoding;
mod enoent_cause;
mod fatal_options;
pub mod ffi;
mod header_placement;
pub(crate) mod image;
pub mod image_meta;
pub mod image_names;
mod inactive_groups;
pub mod librbd_cache;
pub mod liveness;
pub mod manager;
pub mod map_options;
pub mod mirror;
mod mon_list;
pub mod mon_probe;
pub mod mon_reachability;
pub mod monitors;
pub(crate) mod objects;
pub mod open_failure_cause;
pub mod osds;
mod parents;
pub mod path_mtu;
pub mod pool_images;
pub mod qemu_keyring;
pub mod read_only_commands;
pub mod session;
pub mod sharing;
pub mod strict_json;
pub mod watches;
pub mod write_cache;
