//! Small building blocks: a fact or why it is unknown, errnos, exit codes, dates, shell words,
//! and the masking of keys.

pub mod bytes;
pub mod command;
pub mod dates;
pub mod errno;
pub mod exit;
pub mod first_few;
pub mod lookup;
pub mod nearest;
pub mod one_command;
pub mod plain;
pub mod quote;
pub mod reading;
pub mod secret;
