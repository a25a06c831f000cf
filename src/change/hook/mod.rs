//! The hookscript protocol: phases, the guest's own script, and the verdict sent to the snippet.

pub mod phase;
pub mod script_runner;
pub(crate) mod verdict_fd;
