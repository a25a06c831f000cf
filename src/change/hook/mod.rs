//! The hookscript protocol: phases, the guest's own script, and the verdict sent to the snippet.

pub mod own_script;
pub mod phase;
pub(crate) mod verdict_fd;
