//! Sends mail through this node's sendmail.

use crate::base::reading::error_text;
use crate::change::mail::send_mail;
use crate::change::permitted::SENDMAIL;
use crate::rbd::findings::Advice;
use crate::read::pve::node::node_name;
use crate::sys::root::Root;
use anyhow::{Result, bail};

/// The environment variable with the services' mail recipient. `off` disables mail.
const ADDRESS: &str = "RBD_PREFLIGHT_MAIL";

/// Sends one mail to root, or to the address in the environment. `text` is called with the node's
/// name and the address. A failure is only logged.
pub fn mail_root(root: &Root, text: impl FnOnce(&str, &str) -> String) {
    let to = std::env::var(ADDRESS).unwrap_or_else(|_| "root".to_owned());
    if to == "off" {
        return;
    }
    let node = node_name(root).unwrap_or_default();
    if let Err(error) = has_agent(root).and_then(|()| send_mail(root, &text(&node, &to))) {
        log::info!("no mail to {to}: {}", error_text(&error));
    }
}

pub fn has_agent(root: &Root) -> Result<()> {
    if !root.exists(SENDMAIL)? {
        bail!("there is no {SENDMAIL}: {}", Advice::InstallMailer.text());
    }
    Ok(())
}
