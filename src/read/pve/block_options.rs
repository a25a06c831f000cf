//! Parses the options with which QEMU opens its disks, on its command line and in its file names.

use crate::rbd::spec::Spec;
use crate::read::pve::qmp_answers::NodeOptions;

/// Returns the images that QEMU's command line tells it to open with librbd.
pub fn started_images(command: &[u8]) -> Vec<Spec> {
    let mut images: Vec<Spec> =
        blockdevs(command).iter().filter_map(|node| node.innermost().image()).collect();
    // `file=rbd:POOL/NAMESPACE/IMAGE@SNAPSHOT:conf=…`, where the namespace is optional.
    for option in String::from_utf8_lossy(command).split(['\0', ',']) {
        let Some(path) = option.strip_prefix("file=rbd:") else { continue };
        let parts: Vec<&str> = path.split([':', '@']).next().unwrap_or(path).split('/').collect();
        let (pool, namespace, image) = match parts[..] {
            [pool, image] => (pool, None, image),
            [pool, namespace, image] => (pool, Some(namespace.to_owned()), image),
            _ => continue,
        };
        images.push(Spec { pool: pool.to_owned(), namespace, image: image.to_owned() });
    }
    images
}

/// The block nodes on QEMU's command line, each with those below it. Proxmox VE gives them there
/// since machine version 10.0.
pub(super) fn blockdevs(command: &[u8]) -> Vec<NodeOptions> {
    let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
    let pairs = words.array_windows().filter(|[option, _]| *option == b"-blockdev");
    pairs.filter_map(|[_, value]| serde_json::from_slice(value).ok()).collect()
}
