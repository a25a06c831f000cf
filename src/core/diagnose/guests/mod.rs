//! The guest itself: its config, its own hookscript, and what its start needs besides RBD disks.

pub mod after_attach;
pub(super) mod guest;
pub(super) mod guest_settings;
pub mod own_hookscript;
pub mod script_faults;
pub(super) mod start_requirements;
pub(super) mod unmounted;
