//! Looks up memory addresses in the running child processes of this process.

use crate::sys::procfs::{in_memory, pids, read_process_stat};
use crate::sys::root::Root;

/// Whether an address is in the memory of one of our child processes.
pub fn have_address(address: u64) -> bool {
    let root = Root::new("/");
    let is_child = |pid: &u32| {
        let stat = read_process_stat(&root, *pid).ok().flatten();
        stat.is_some_and(|stat| stat.parent == std::process::id())
    };
    let mut children = pids(&root).into_iter().flatten().filter(is_child);
    children.any(|pid| in_memory(&root, pid, &[address]).is_ok_and(|found| !found.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::procfs::own_memory;
    use std::fs;
    use std::process::{Command, Stdio};

    #[test]
    fn the_memory_of_a_child_is_found_and_its_own_is_not() {
        let mut child =
            Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stack = |pid: u32| {
            let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
            own_memory(maps.lines().find(|line| line.ends_with("[stack]")).unwrap())[0].start
        };
        let (theirs, ours) = (stack(child.id()), stack(std::process::id()));
        assert!(have_address(theirs) && !have_address(ours) && !have_address(0));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!have_address(theirs));
    }
}
