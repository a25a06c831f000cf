//! Refuses changes while the Proxmox VE cluster has no quorum.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::Reading;
use crate::read::pve::node::quorate;
use crate::sys::root::Root;
use anyhow::Result;

pub fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(ExitCodeError::error(Exit::Refused, format!("nothing was changed: {}", why.into())))
}

/// Like [`refuse`], for a step of a run that may have changed something already.
pub fn refuse_step(why: String) -> Result<()> {
    Err(ExitCodeError::error(Exit::Refused, why))
}

/// Fails without quorum. Call it before showing a plan and again right before the change, since
/// quorum may be lost while waiting for a lock.
pub fn has_quorum(root: &Root) -> Result<()> {
    why_no_quorum(root).map_or(Ok(()), refuse)
}

/// Like [`has_quorum`], for a step of a run that may have changed something already.
pub fn has_quorum_for_step(root: &Root) -> Result<()> {
    why_no_quorum(root).map_or(Ok(()), refuse_step)
}

fn why_no_quorum(root: &Root) -> Option<String> {
    match quorate(root) {
        Reading::Known(true) => None,
        Reading::Known(false) => {
            Some("the cluster has no quorum, and /etc/pve cannot be written".to_owned())
        }
        Reading::Unknown(failure) => {
            Some(format!("cannot tell whether the cluster has quorum: {failure}"))
        }
    }
}
