//! Operating system access (files, clock, processes, signals) and general-purpose utilities.

pub mod boot;
pub mod children;
pub mod decode;
pub(crate) mod deferred_drop;
pub mod exit;
pub mod limited_read;
pub mod memory;
pub mod parallel;
pub mod pmxcfs;
pub mod private_dir;
pub mod process;
pub mod procfs;
pub mod progress;
pub(crate) mod retry;
pub mod root;
pub mod shutdown;
pub mod stdout;
pub(crate) mod syscalls;
pub mod terminal;
pub mod time;
pub mod watchdog;
pub mod write;
