//! Refuses changes while the Proxmox VE cluster has no quorum.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::Reading;
use crate::read::pve::node::quorate;
use crate::sys::root::Root;
use anyhow::Result;

pub fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(ExitCodeError::error(Exit::Refused, format!("nothing was changed: {}", why.into())))
}

/// Fails without quorum. Call it before showing a plan and again right before the change, since
/// quorum may be lost while waiting for a lock.
pub fn has_quorum(root: &Root) -> Result<()> {
    match quorate(root) {
        Reading::Known(true) => Ok(()),
        Reading::Known(false) => {
            refuse("the cluster has no quorum, and /etc/pve cannot be written")
        }
        Reading::Unknown(failure) => {
            refuse(format!("cannot tell whether the cluster has quorum: {failure}"))
        }
    }
}
