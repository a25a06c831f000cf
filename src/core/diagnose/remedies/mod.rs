//! Fits the advice of findings to the disk, the cluster and the moment.

pub(super) mod advice;
pub(super) mod condition;
pub(super) mod daemons;
pub mod disk_role;
pub mod external_cluster;
pub(super) mod other_user;
pub(super) mod running_task;
