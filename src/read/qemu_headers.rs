//! Reads the headers of the images that a running VM has open through librbd, before its QEMU is
//! asked anything that may make it read them too. We can give up on a header that does not answer.
//! QEMU cannot, and its guest freezes meanwhile.

use crate::base::reading::{Failure, error_text};
use crate::diagnose::access::unusable_key::leaves_key_open;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Guest, RbdDriver};
use crate::rbd::spec::Spec;
use crate::read::ceph::pool_images::probe_header;
use crate::read::ceph::session::SharedSessions;
use crate::read::pve::block_options::started_images;
use crate::read::pve::connection::connection;
use crate::read::pve::load::load_for;
use crate::read::pve::node::qemu_command;
use crate::read::pve::qmp::AnsweredHeaders;
use crate::settings::trigger::WhichStart;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::root::Root;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The longest wait for the headers of one VM.
pub const HEADERS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a VM's headers within `limit`. A VM without librbd disks needs no connection to Ceph.
///
/// # Errors
/// A header has not answered, or it is not known which images the VM has.
pub fn read_headers(root: &Root, vmid: u32, limit: Duration) -> Result<AnsweredHeaders, Failure> {
    let end = Instant::now() + limit.min(HEADERS_TIMEOUT);
    let what = format!("find the images of guest {vmid}");
    let (guest, storages) = load_for(root, vmid, WhichStart::Begun)
        .map_err(|error| Failure::new(&what, error_text(&error)))?;
    let images = librbd_images(&guest, &qemu_command(root, vmid)?);
    let _shared = SharedSessions::begin();
    let answers = for_each(images, AT_ONCE, |(storage, image)| {
        let storage =
            storages.rbd(storage).ok_or_else(|| Failure::new(&what, "a storage is unknown"))?;
        with_either_key(&connection(root, storage)?, |connection| {
            probe_header(connection, image.clone(), end.saturating_duration_since(Instant::now()))
        })
    });
    for answer in answers {
        answer??;
    }
    Ok(AnsweredHeaders(()))
}

/// Reads with the storage's own key. If that does not work, the VM may be running with another.
fn with_either_key(
    connection: &Connection,
    read: impl Fn(&Connection) -> Result<(), Failure>,
) -> Result<(), Failure> {
    match (read(connection), connection.of_qemu(true)) {
        (Err(failure), Some(of_qemu)) if !leaves_key_open(&failure) => read(&of_qemu),
        (answer, _) => answer,
    }
}

/// Returns the images that QEMU may have open, each with its storage. The config has those that
/// were hot-plugged, and the command line those whose line or storage was edited since. A pool that
/// the VM no longer uses is left out, because its cluster may be gone for good.
fn librbd_images<'a>(guest: &'a Guest, command: &[u8]) -> BTreeSet<(&'a str, Spec)> {
    let started = started_images(command);
    let mut images = BTreeSet::new();
    for disk in guest.disks.iter().filter(|disk| disk.is_open_while_running()) {
        let Some(image) = disk.spec() else { continue };
        for other in &started {
            if other.pool == image.pool && other.namespace == image.namespace {
                images.insert((disk.storage.as_str(), other.clone()));
            }
        }
        if disk.access == RbdDriver::Librbd {
            images.insert((disk.storage.as_str(), image));
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::config_types::Kind;
    use crate::read::pve::guest::{ConfigSource, read_guest};
    use crate::read::pve::storage;
    use crate::testing::{make_unreadable, put, tree};

    #[test]
    fn qemus_key_is_tried_after_a_refusal_and_not_after_a_silence() {
        let answers = |own: i32, of_qemu: Option<i32>| {
            let read = |connection: &Connection| {
                let errno = if connection.is_of_qemu { of_qemu } else { Some(own) };
                errno.map_or(Ok(()), |errno| Err(Failure::errno("connect to Ceph", errno)))
            };
            with_either_key(&Connection::default(), read).is_ok()
        };
        assert!(answers(libc::EACCES, None));
        assert!(!answers(libc::EACCES, Some(libc::EACCES)));
        assert!(!answers(libc::ETIMEDOUT, None));
    }

    #[test]
    fn the_images_are_those_of_the_config_and_of_the_command_line() {
        let storages = b"rbd: one\n\tpool vms\n\nrbd: two\n\tpool fast\n\tnamespace n\n\tkrbd 1\n";
        let config = b"scsi0: one:vm-5-plugged\nscsi1: two:vm-5-mapped\nunused0: one:vm-5-unused\n";
        let source = ConfigSource { vmid: 5, kind: Kind::Qemu, node: "n", file: "5.conf", config };
        let guest = read_guest(&source, &storage::parse("storage.cfg", storages));
        let command = b"kvm\0-drive\0if=none,file=rbd:vms/vm-5-edited@s:conf=/a/b,id=drive-scsi0\0\
            -drive\0file=rbd:old/vm-5-moved:conf=/a/b\0-blockdev\0{\"driver\":\"raw\",\"file\":\
            {\"driver\":\"rbd\",\"pool\":\"fast\",\"namespace\":\"n\",\"image\":\"vm-5-was\"}}\0";
        let images = librbd_images(&guest, command).into_iter();
        assert_eq!(
            Vec::from_iter(images.map(|(storage, image)| format!("{storage} {image}"))),
            ["one vms/vm-5-edited", "one vms/vm-5-plugged", "two fast/n/vm-5-was"]
        );
    }

    /// The config says that the disk is mapped, so only the command line shows what QEMU has open.
    #[test]
    fn a_vm_is_not_frozen_by_an_image_that_only_its_command_line_names() {
        let (_directory, root) = tree(&[
            ("/etc/pve/storage.cfg", "rbd: ceph\n\tpool vms\n\tnamespace n\n\tkrbd 1\n"),
            ("/etc/pve/nodes/pve1/qemu-server/516.conf", "scsi0: ceph:vm-516-disk-0\n"),
            ("/var/run/qemu-server/516.pid", "4711\n"),
            ("/proc/4711/cmdline", "kvm\0"),
        ]);
        // No header can be read.
        make_unreadable(&root, "/etc/pve/priv");
        let may_ask_qemu = || read_headers(&root, 516, HEADERS_TIMEOUT).is_ok();
        assert!(may_ask_qemu());
        put(&root, "/proc/4711/cmdline", "kvm\0-drive\0file=rbd:vms/n/vm-516-disk-0:id=admin\0");
        assert!(!may_ask_qemu());
        make_unreadable(&root, "/proc/4711/cmdline");
        assert!(!may_ask_qemu());
    }
}
