//! Finds the terminals at which people are logged in to this node.
//!
//! A login gives its processes a login UID and a controlling terminal. A daemon has neither, getty
//! only the terminal, and a job of cron or a command of a plain `ssh` only the UID. logind is no
//! help, because a node need not list any session there.

use crate::base::reading::Failure;
use crate::sys::procfs::{controlling_terminal, has_login_uid, is_in_own_pid_namespace, pids};
use crate::sys::root::Root;
use nix::sys::stat::{major, minor};
use std::collections::BTreeSet;

/// The major number of the devices in /dev/pts.
const PSEUDO_TERMINALS: u64 = 136;

/// Returns the terminals' names below /dev. Logins to containers are left out.
pub fn read_terminals(root: &Root) -> Result<Vec<String>, Failure> {
    let mut devices = BTreeSet::new();
    for pid in pids(root)? {
        if let Some(device) = controlling_terminal(root, pid)?
            && has_login_uid(root, pid)?
            && is_in_own_pid_namespace(root, pid)
        {
            devices.insert(device);
        }
    }
    Ok(devices.into_iter().map(|device| terminal_name(root, device)).collect())
}

fn terminal_name(root: &Root, device: u64) -> String {
    let (major, minor) = (major(device), minor(device));
    if major == PSEUDO_TERMINALS {
        return format!("pts/{minor}");
    }
    // udev links each device under this name, and sysfs has the one that people know.
    let by_number = format!("char/{major}:{minor}");
    let in_sysfs = std::fs::read_link(root.path(format!("/sys/dev/{by_number}")));
    let name = in_sysfs.ok().and_then(|link| Some(link.file_name()?.to_str()?.to_owned()));
    name.unwrap_or(by_number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};
    use nix::sys::stat::makedev;
    use std::os::unix::fs::symlink;

    const NO_LOGIN: &str = "4294967295";

    fn add_process(root: &Root, pid: u32, terminal: u64, login: &str, namespace: &str) {
        put(root, &format!("/proc/{pid}/stat"), format!("{pid} (a b) S 1 7 7 {terminal} 7 0\n"));
        put(root, &format!("/proc/{pid}/loginuid"), login);
        put(root, &format!("/proc/{pid}/ns/mnt"), "");
        symlink(namespace, root.path(format!("/proc/{pid}/ns/pid"))).unwrap();
    }

    #[test]
    fn only_a_login_to_the_node_with_a_terminal_counts() {
        let (_directory, root) = tree(&[("/sys/dev/char/x", "")]);
        symlink("../../devices/virtual/tty/tty2", root.path("/sys/dev/char/4:2")).unwrap();
        add_process(&root, 1, 0, NO_LOGIN, "pid:[1]");
        symlink("1", root.path("/proc/self")).unwrap();
        add_process(&root, 2, makedev(4, 1), NO_LOGIN, "pid:[1]"); // getty
        add_process(&root, 3, 0, "0", "pid:[1]"); // cron
        add_process(&root, 4, makedev(136, 0), "0", "pid:[2]"); // ssh -t to a container
        assert_eq!(read_terminals(&root), Ok(Vec::new()));

        add_process(&root, 5, makedev(136, 300), "0", "pid:[1]");
        add_process(&root, 6, makedev(136, 300), "0", "pid:[1]");
        add_process(&root, 7, makedev(4, 2), "1000", "pid:[1]");
        assert_eq!(read_terminals(&root).unwrap(), ["tty2", "pts/300"]);

        put(&root, "/proc/8/stat/x", "");
        assert!(read_terminals(&root).is_err());
    }
}
