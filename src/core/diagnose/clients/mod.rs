//! Who else uses an image: its watchers, its locks and their owners.

pub mod lock;
pub mod lock_takeover;
pub mod second_writer;
pub mod watch_of_failed_start;
pub mod watchers;
