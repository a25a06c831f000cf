//! The only way to change something outside this tool's own directories. Each function takes a
//! permit, and learns from it alone which program to run or which file to write. The traits that
//! say so are private, so this folder lists all that can be done.
//!
//! A permit for a mail sends that mail:
//!
//! ```
//! use rbd_preflight::change::permitted::run_command;
//! use rbd_preflight::journal::permit::Permit;
//! use rbd_preflight::journal::unrecorded::DelegatedTask;
//! use rbd_preflight::sys::root::Root;
//!
//! fn send(root: &Root, text: String) {
//!     let permit = Permit::for_task(DelegatedTask::SendMail { text });
//!     let _ = run_command(root, &permit);
//! }
//! ```
//!
//! It cannot run `rbd rm`:
//!
//! ```compile_fail,E0061
//! use rbd_preflight::change::permitted::run_command;
//! use rbd_preflight::journal::permit::Permit;
//! use rbd_preflight::journal::unrecorded::DelegatedTask;
//! use rbd_preflight::base::command::Command;
//! use rbd_preflight::sys::root::Root;
//!
//! fn send(root: &Root, text: String) {
//!     let permit = Permit::for_task(DelegatedTask::SendMail { text });
//!     let _ = run_command(root, &permit, &Command::new("rbd").args(["rm", "vm-100-disk-0"]));
//! }
//! ```
//!
//! A command is not a change that a permit could name, not even after the journal has recorded it:
//!
//! ```compile_fail,E0277
//! use rbd_preflight::change::permitted::run_command;
//! use rbd_preflight::journal::permit::Permit;
//! use rbd_preflight::base::command::Command;
//! use rbd_preflight::sys::root::Root;
//!
//! fn remove(root: &Root, permit: Permit<Command>) {
//!     let _ = run_command(root, &permit);
//! }
//! ```
//!
//! And no other file can add a kind of change:
//!
//! ```compile_fail,E0603
//! use rbd_preflight::change::permitted::programs::ByCommand;
//! use rbd_preflight::base::command::Command;
//! use rbd_preflight::sys::root::Root;
//!
//! struct Remove;
//!
//! impl ByCommand for Remove {
//!     fn to_command(&self, _: &Root) -> Option<Command> {
//!         Some(Command::new("rbd").args(["rm", "vm-100-disk-0"]))
//!     }
//! }
//! ```

mod files;
mod programs;
mod requests;

pub use files::{back_up_config, back_up_keyring, remove_own_file, write_config, write_own_file};
pub use programs::{GuestSetting, HaRequest, RbdRunner, SENDMAIL, run_command, run_for_outcome};
pub use requests::ResumeGuest;
