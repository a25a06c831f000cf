//! Whether a cluster serves requests: its health checks, pools, placement groups and OSDs.

pub(super) mod activating;
pub(super) mod cluster;
pub(super) mod inactive_groups;
pub(super) mod osd_flags;
pub(super) mod pool_availability;
pub(super) mod silent_osds;
