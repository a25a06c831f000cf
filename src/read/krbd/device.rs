//! The links by which PVE finds a mapped image (`PVE::Storage::RBDPlugin::get_rbd_dev_path`).

use crate::base::lookup::Lookup;
use crate::rbd::spec::Spec;
use crate::sys::root::Root;
use std::io::ErrorKind::{NotADirectory, NotFound};

/// Where PVE looks for the device of an image.
pub fn link(fsid: &str, spec: &Spec) -> String {
    format!("/dev/rbd-pve/{fsid}/{spec}")
}

/// Returns the target of Proxmox VE's link to an image, such as `rbd0`, or `None` without a link.
/// udev creates it from the image's name at map time (`ceph-rbdnamer-pve`), so after a rename the
/// device may be a different image.
pub fn linked(root: &Root, fsid: &str, spec: &Spec) -> Option<String> {
    let target = std::fs::read_link(root.path(link(fsid, spec))).ok()?;
    Some(target.file_name()?.to_string_lossy().into_owned())
}

/// Returns the size of a regular file at the device path. Such a file appears if something writes
/// there while the image is unmapped, and udev does not replace it with the link.
pub fn file_at_link(root: &Root, fsid: &str, spec: &Spec) -> Lookup<u64> {
    match std::fs::symlink_metadata(root.path(link(fsid, spec))) {
        Ok(found) => Lookup::known(found.is_file().then_some(found.len())),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Lookup::Absent,
        Err(_) => Lookup::Unknown,
    }
}
