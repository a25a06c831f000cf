//! Hands the services' mail to this node's mail transfer agent.

pub use crate::change::permitted::SENDMAIL;

use crate::change::permitted::run_command;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::DelegatedTask;
use crate::sys::root::Root;
use anyhow::Result;

/// Hands a mail with its headers to this node's mail transfer agent.
pub fn send_mail(root: &Root, text: &str) -> Result<()> {
    run_command(root, &Permit::for_task(DelegatedTask::SendMail { text: text.to_owned() }))
}
