//! Being Proxmox VE's hookscript: when it is called, what it answers, which guests have it.

pub mod earlier;
pub mod phase;
pub(crate) mod verdict_fd;
