//! Finds the terminals that belong to logins to this node, and when each last had input.
//!
//! A login gives its processes a login UID and a controlling terminal. A daemon has neither, getty
//! only the terminal, and a job of cron or a command of a plain `ssh` only the UID. logind is no
//! help, because a node need not list any session there.

use crate::base::reading::Failure;
use crate::facts::activity::{Terminal, TerminalTimes};
use crate::sys::procfs::{
    controlling_terminal, has_login_uid, is_in_own_pid_namespace, pids, read_process_stat,
};
use crate::sys::root::Root;
use crate::sys::time::boot_time;
use nix::sys::stat::{major, minor};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

/// The major number of the devices in /dev/pts.
const PSEUDO_TERMINALS: u64 = 136;

pub fn read_terminals(root: &Root) -> Result<Vec<Terminal>, Failure> {
    let since_1970 = |seconds: i64| Duration::from_secs(seconds.try_into().unwrap_or(0));
    let mut terminals = Vec::new();
    for (name, login) in read_logins(root)? {
        let path = root.path(format!("/dev/{name}"));
        let device = match path.metadata() {
            Ok(device) => device,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(Failure::path("read the times of", &path, &error)),
        };
        let (changed, accessed) = (since_1970(device.ctime()), since_1970(device.atime()));
        let times = TerminalTimes { login, changed, accessed };
        terminals.push(Terminal { name, times, last_input: accessed.saturating_sub(boot_time()) });
    }
    Ok(terminals)
}

/// Returns when each terminal's login began, by the terminal's name below /dev. Logins to
/// containers are left out.
pub fn read_logins(root: &Root) -> Result<BTreeMap<String, Duration>, Failure> {
    let mut logins = BTreeMap::new();
    for pid in pids(root)? {
        if let Some(device) = controlling_terminal(root, pid)?
            && has_login_uid(root, pid)?
            && is_in_own_pid_namespace(root, pid)
            && let Some(process) = read_process_stat(root, pid)?
        {
            let started = Duration::from_millis(process.started.saturating_mul(10));
            let login = logins.entry(terminal_name(root, device)).or_insert(started);
            *login = started.min(*login);
        }
    }
    Ok(logins)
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

    /// The process starts in the second that its ID says.
    fn add_process(root: &Root, pid: u32, terminal: u64, login: &str, namespace: &str) {
        let stat = format!("{pid} (a b) S 1 7 7 {terminal} {}{pid}00 0\n", "1 ".repeat(14));
        put(root, &format!("/proc/{pid}/stat"), stat);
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
        assert_eq!(read_logins(&root), Ok(BTreeMap::new()));

        add_process(&root, 5, makedev(136, 300), "0", "pid:[1]");
        add_process(&root, 6, makedev(136, 300), "0", "pid:[1]");
        add_process(&root, 7, makedev(4, 2), "1000", "pid:[1]");
        let login = |name: &str, second| (name.to_owned(), Duration::from_secs(second));
        assert_eq!(read_logins(&root), Ok([login("pts/300", 5), login("tty2", 7)].into()));

        put(&root, "/proc/8/stat/x", "");
        assert!(read_logins(&root).is_err());
    }

    #[test]
    fn a_terminal_that_has_vanished_is_left_out_and_any_other_error_is_reported() {
        let (_directory, root) = tree(&[("/dev/pts/1", "")]);
        add_process(&root, 5, makedev(136, 0), "0", "pid:[1]");
        symlink("5", root.path("/proc/self")).unwrap();
        assert_eq!(read_terminals(&root), Ok(Vec::new()));
        symlink("0", root.path("/dev/pts/0")).unwrap();
        assert_eq!(read_terminals(&root).unwrap_err().errno, Some(libc::ELOOP));
    }
}
