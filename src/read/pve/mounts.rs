//! The kernel's mount table. Accessing a file whose server is down can block forever and keep the
//! whole process from exiting, whereas reading the table contacts no server.

use crate::read::krbd::holders::unescaped;
use crate::sys::root::Root;
use std::path::Path;

/// File system types that are served by another host or a daemon.
const REMOTE: [&str; 8] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "9p", "glusterfs", "autofs"];

/// The mount points in mount order, each with whether it depends on a server or a daemon.
pub(super) struct Mounts(Vec<(String, bool)>);

impl Mounts {
    /// `None` if the list cannot be read.
    pub fn read(root: &Root) -> Option<Self> {
        let text = root.read("/proc/self/mountinfo").ok()??;
        Some(Self(text.split(|&byte| byte == b'\n').filter_map(mount).collect()))
    }

    /// Whether this exact directory is a mount point.
    pub fn has(&self, directory: &str) -> bool {
        self.0.iter().any(|(at, _)| at == directory)
    }

    /// Whether a path is on a file system that depends on a server or a daemon.
    pub fn is_remote(&self, path: &str) -> bool {
        let below = self.0.iter().filter(|(at, _)| Path::new(path).starts_with(at));
        // If several are mounted at the same point, the last one hides the others.
        below.max_by_key(|(at, _)| at.len()).is_some_and(|(_, remote)| *remote)
    }
}

/// `36 35 98:0 /root /at opts … - type source superopts` (proc_pid_mountinfo(5)).
fn mount(line: &[u8]) -> Option<(String, bool)> {
    let mut fields = line.split(|&byte| byte == b' ');
    let at = String::from_utf8_lossy_owned(unescaped(fields.nth(4)?));
    let kind = String::from_utf8_lossy(fields.skip_while(|field| *field != b"-").nth(1)?);
    let remote = REMOTE.contains(&kind.as_ref()) || kind.starts_with("fuse");
    Some((at, remote))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn the_nearest_mount_says_whether_a_server_has_to_answer() {
        let list = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
            30 22 0:40 / /mnt/pve/my\\040nas rw,relatime shared:5 - nfs4 nas:/e rw\n\
            31 22 8:2 / /mnt/pve/my\\040nas/usb rw - ext4 /dev/sdb1 rw\n";
        let (_directory, root) = tree(&[("/proc/self/mountinfo", list)]);
        let mounts = Mounts::read(&root).unwrap();
        assert!(mounts.has("/mnt/pve/my nas") && !mounts.has("/mnt/pve"));
        assert!(mounts.is_remote("/mnt/pve/my nas/images/516/a.raw"));
        for local in ["/mnt/pve/my nas/usb/a", "/mnt/pve/my nast/a", "/var/lib/vz"] {
            assert!(!mounts.is_remote(local), "{local}");
        }
    }
}
