//! `disks`: a guest's RBD disks and how each is opened, from the config files alone.

use crate::base::exit::Exit;
use crate::change::session::guest;
use crate::commands::cli::DisksOptions;
use crate::commands::{guests, show};
use crate::report::{json, text};
use crate::sys::root::Root;
use anyhow::Result;

pub fn show_disks(root: &Root, options: &DisksOptions) -> Result<Exit> {
    let guest = guest(root, guests::vmid(root, &options.guest)?)?;
    show(options.json, || json::disks(&guest), |width| text::disks(&guest, width));
    Ok(Exit::Ready)
}
