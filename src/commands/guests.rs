//! Resolves the guests on the command line (VMIDs, names or `--all`) and validates `--storage`.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::nearest::nearest;
use crate::commands::cli::{GuestArguments, GuestName, spoken_vmid};
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::rbd::findings::Advice;
use crate::read::pve::node::{GuestFile, all_guests, find_guest, guests_of_node, node_name};
use crate::read::pve::{guest, storage};
use crate::report::layout::listed;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::root::Root;
use anyhow::{Context, Result};

/// Rejects a storage that is not in storage.cfg, because a mistyped filter would never match.
pub fn known_storage(root: &Root, id: &str) -> Result<()> {
    let config = storage::load(root)?;
    if config.rules(id).is_some() || config.foreign.contains_key(id) {
        return Ok(());
    }
    let known = config.rbd.iter().map(|storage| storage.id.as_str());
    let hint = nearest(id, known).map_or_default(|meant| format!("; did you mean `{meant}`?"));
    Err(ExitCodeError::error(
        Exit::Usage,
        format!("there is no storage `{id}` in storage.cfg{hint}"),
    ))
}

/// Returns the VMIDs of the named guests, or with `--all` those of all guests on this node.
pub fn vmids(root: &Root, guests: &GuestArguments) -> Result<Vec<u32>> {
    if guests.all {
        return Ok(files(root, guests)?.into_iter().map(|guest| guest.vmid).collect());
    }
    named(guests)?.iter().map(|guest| vmid(root, guest)).collect()
}

/// Returns the named guests, and fails if there are none.
pub fn named(guests: &GuestArguments) -> Result<&[GuestName]> {
    if guests.named.is_empty() {
        return Err(ExitCodeError::error(Exit::Usage, "which guest? Give a VMID, or use --all"));
    }
    Ok(&guests.named)
}

/// Returns a guest's VMID. If /etc/pve goes during the search for a name, this waits for it.
pub fn vmid(root: &Root, guest: &GuestName) -> Result<u32> {
    match guest {
        GuestName::Vmid(vmid) => Ok(*vmid),
        GuestName::Name(_) => read_without_outage(root, PMXCFS_WAIT, || find_vmid(root, guest)),
    }
}

/// Like [`vmid`], for a caller that wraps a larger reading in [`read_without_outage`].
pub fn find_vmid(root: &Root, guest: &GuestName) -> Result<u32> {
    let name = match guest {
        GuestName::Vmid(vmid) => return Ok(*vmid),
        GuestName::Name(name) => name,
    };
    let config = storage::load(root)?;
    let named = |file: GuestFile| Some((guest::load(root, &file, &config).ok()?.name?, file));
    let guests: Vec<(String, GuestFile)> =
        all_guests(root)?.into_iter().filter_map(named).collect();
    let has_name = |(known, _): &&(String, GuestFile)| known.eq_ignore_ascii_case(name);
    let found: Vec<&GuestFile> = guests.iter().filter(has_name).map(|(_, file)| file).collect();
    if found.is_empty()
        && let Some(vmid) = spoken_vmid(name)
    {
        return Ok(vmid);
    }
    let message = match found.as_slice() {
        [only] => return Ok(only.vmid),
        [] => match nearest(name, guests.iter().map(|(known, _)| known.as_str())) {
            Some(meant) => format!("there is no guest `{name}`; did you mean `{meant}`?"),
            None => format!("there is no guest `{name}`; {}", Advice::ListGuests.text()),
        },
        several => {
            let each = listed(several.iter().map(|file| format!("{} on {}", file.vmid, file.node)));
            format!("several guests are called `{name}`: {each}; name the VMID")
        }
    };
    Err(ExitCodeError::error(Exit::Usage, message))
}

/// Returns the config files of the selected guests, without duplicates. This does not notice an
/// outage of /etc/pve.
pub fn files(root: &Root, guests: &GuestArguments) -> Result<Vec<GuestFile>> {
    if guests.all {
        return Ok(guests_of_node(root, &node_name(root)?)?);
    }
    let mut vmids = Vec::new();
    for guest in named(guests)? {
        vmids.push(find_vmid(root, guest)?);
    }
    vmids.sort_unstable();
    vmids.dedup();
    let file = |vmid| find_guest(root, vmid)?.with_context(|| format!("there is no guest {vmid}"));
    vmids.into_iter().map(file).collect()
}
