//! Whether this node can connect to a cluster, and what its Ceph user may do there.

pub mod caps;
pub mod connection_failure;
pub(super) mod default_conf;
pub mod keys;
pub(super) mod protocol;
pub mod unusable_key;
