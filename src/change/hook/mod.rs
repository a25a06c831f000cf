//! The hookscript protocol: phases, the chained hookscript, and the verdict sent to the snippet.

pub mod chained_hookscript;
pub mod phase;
pub(crate) mod verdict_fd;
