//! Reads whether a container is running on this node ([`CommandSocket`]).

use crate::base::reading::Failure;
use crate::facts::pve::container::CommandSocket;
use crate::sys::root::Root;
use std::path::PathBuf;
use std::sync::OnceLock;

/// The container whose post-stop hook this process is. All its readers have to agree on that.
static POST_STOP_OF: OnceLock<u32> = OnceLock::new();

/// Records that this process is the container's post-stop hook.
pub fn enter_post_stop(vmid: u32) {
    POST_STOP_OF.get_or_init(|| vmid);
}

pub(super) fn is_running(root: &Root, vmid: u32) -> Result<bool, Failure> {
    Ok(command_socket(root, vmid)?.is_running(POST_STOP_OF.get() == Some(&vmid)))
}

/// A root without `/proc/net` has no network namespace of its own, so the running kernel's socket
/// table is used.
pub fn command_socket(root: &Root, vmid: u32) -> Result<CommandSocket, Failure> {
    let own = root.path("/proc/net/unix");
    let path = if root.exists("/proc/net")? { own } else { PathBuf::from("/proc/net/unix") };
    let table = std::fs::read(&path).map_err(|error| Failure::path("read", &path, &error))?;
    Ok(CommandSocket::in_table(&String::from_utf8_lossy(&table), vmid))
}
