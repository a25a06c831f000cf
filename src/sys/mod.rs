//! This machine: its directories, files, clock and programs.

pub mod boot;
pub mod bytes;
pub mod children;
pub mod command;
pub mod dates;
pub mod decode;
pub(crate) mod deferred_drop;
pub mod ending;
pub mod exit;
pub mod lookup;
pub mod memory;
pub mod nearest;
pub mod plain;
pub(crate) mod private_dir;
pub mod process;
pub mod progress;
pub mod quote;
pub mod reading;
pub(crate) mod retry;
pub mod root;
pub mod side_by_side;
pub mod stdout;
pub(crate) mod syscalls;
pub mod time;
pub mod watchdog;
pub mod write;
