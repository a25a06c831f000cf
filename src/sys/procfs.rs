//! Reads `/proc`: whether a process is still running, and which addresses are in its memory.

use crate::base::reading::Failure;
use crate::facts::process::ProcessStat;
use crate::sys::root::Root;
use libc::{ENOENT, ESRCH};
use std::ops::Range;

/// The size of glibc's per-thread heaps (`HEAP_MAX_SIZE` in `malloc/arena.c`). A larger mapping may
/// be guest RAM.
const HEAP: u64 = 64 << 20;

/// Returns `None` if there is no such process.
///
/// # Errors
/// The file cannot be read or parsed, or `/proc` may be hiding the process.
pub fn read_process_stat(root: &Root, pid: u32) -> Result<Option<ProcessStat>, Failure> {
    let Some(text) = read_file(root, pid, "stat")? else {
        return shows_all(root).map(|()| None);
    };
    let failure = || Failure::new(format!("read /proc/{pid}/stat"), "it is not understood");
    ProcessStat::parse(&text).map(Some).ok_or_else(failure)
}

/// Whether a signal has ended a zombie; `None` if that cannot be read. Its wait status is field 52
/// of `stat` (proc_pid_stat(5)).
pub fn was_killed(root: &Root, pid: u32) -> Option<bool> {
    let text = read_file(root, pid, "stat").ok()??;
    Some(libc::WIFSIGNALED(stat_field(&text, 52)?))
}

/// Returns the device number of a process's controlling terminal, if it has one.
pub fn controlling_terminal(root: &Root, pid: u32) -> Result<Option<u64>, Failure> {
    let Some(text) = read_file(root, pid, "stat")? else { return Ok(None) };
    match stat_field(&text, 7) {
        Some(0) => Ok(None),
        Some(device) => Ok(Some(device.cast_unsigned().into())),
        None => Err(Failure::new(format!("read /proc/{pid}/stat"), "it is not understood")),
    }
}

/// Returns a field of `stat`, counted from 1. The second one, the program's name, may hold blanks.
fn stat_field(text: &str, number: usize) -> Option<i32> {
    text.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

/// Whether a process descends from a login, for which PAM sets this ID (pam_loginuid(8)).
pub fn has_login_uid(root: &Root, pid: u32) -> Result<bool, Failure> {
    let text = read_file(root, pid, "loginuid")?.unwrap_or_default();
    Ok(text.trim().parse().is_ok_and(|uid: u32| uid != u32::MAX))
}

/// Whether a process is in our PID namespace, and so in no container.
pub fn is_in_own_pid_namespace(root: &Root, pid: u32) -> bool {
    namespace_of(root, &pid.to_string()) == pid_namespace(root)
}

/// The PID namespace of this process. In another one, the same IDs mean other processes.
pub fn pid_namespace(root: &Root) -> Option<String> {
    namespace_of(root, "self")
}

fn namespace_of(root: &Root, process: &str) -> Option<String> {
    std::fs::read_link(root.path(format!("/proc/{process}/ns/pid"))).ok()?.into_string().ok()
}

/// The IDs of all processes.
///
/// # Errors
/// `/proc` cannot be listed, or may hide some.
pub fn pids(root: &Root) -> Result<Vec<u32>, Failure> {
    shows_all(root)?;
    Ok(root.names("/proc")?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Fails if `/proc` hides processes: with the mount option `hidepid`, those that we may not inspect
/// appear not to exist. A test's directory tree always counts as complete.
fn shows_all(root: &Root) -> Result<(), Failure> {
    let failure = || Failure::new("read /proc", "it does not show all processes");
    (!root.is_system() || root.exists("/proc/1")?).then_some(()).ok_or_else(failure)
}

/// Reads `/proc/PID/NAME`. Returns `None` if the process is gone.
fn read_file(root: &Root, pid: u32, name: &str) -> Result<Option<String>, Failure> {
    let path = root.path(format!("/proc/{pid}/{name}"));
    match std::fs::read(&path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy_owned(bytes))),
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESRCH)) => Ok(None),
        Err(error) => Err(Failure::path("read", &path, &error)),
    }
}

/// Returns those of the addresses that lie in a process's [`own_memory`]. Address spaces are laid
/// out at random, so another process rarely has something at the same address.
///
/// # Errors
/// The process may still run, and its memory cannot be listed.
pub fn in_memory(root: &Root, pid: u32, addresses: &[u64]) -> Result<Vec<u64>, Failure> {
    let maps = read_file(root, pid, "maps")?.unwrap_or_default();
    // `maps` belongs to the main thread, and is empty if that has exited before the others.
    if maps.is_empty() && read_process_stat(root, pid)?.is_some_and(|stat| stat.threads > 1) {
        return Err(Failure::new(format!("read /proc/{pid}/maps"), "the process is exiting"));
    }
    let mut memory = own_memory(&maps);
    memory.retain(|piece| addresses.iter().any(|address| piece.contains(address)));
    // Only `smaps` distinguishes guest RAM from a heap. It is slow: the kernel counts every page.
    if memory.iter().any(|piece| piece.end - piece.start > HEAP) {
        memory = own_memory(&read_file(root, pid, "smaps")?.unwrap_or_default());
    }
    let is_mapped = |address: &u64| memory.iter().any(|piece| piece.contains(address));
    Ok(addresses.iter().copied().filter(is_mapped).collect())
}

/// Returns the writable ranges in `/proc/PID/maps` or `smaps`. With `smaps`, guest RAM is excluded:
/// QEMU marks it as not to be copied on fork (`dc`).
pub fn own_memory(maps: &str) -> Vec<Range<u64>> {
    let mut pieces: Vec<(Range<u64>, bool)> = Vec::new();
    for line in maps.lines() {
        match (line.strip_prefix("VmFlags:"), pieces.last_mut()) {
            (Some(flags), Some((_, is_own))) => *is_own &= !flags.split(' ').any(|it| it == "dc"),
            _ => pieces.extend(piece(line)),
        }
    }
    pieces.into_iter().filter(|(_, is_own)| *is_own).map(|(piece, _)| piece).collect()
}

/// The addresses of `7f21c0000000-7f21c4000000 rw-p …`, and whether they are writable.
fn piece(line: &str) -> Option<(Range<u64>, bool)> {
    let (addresses, rest) = line.split_once(' ')?;
    let (start, end) = addresses.split_once('-')?;
    let [start, end] = [start, end].map(|hex| u64::from_str_radix(hex, 16).ok());
    (start? < end?).then_some((start?..end?, rest.starts_with("rw")))
}

/// The text of `/proc/PID/stat` for a test's tree.
#[cfg(test)]
pub fn stat_text(state: char, parent: u32, threads: u32, started: u64) -> String {
    format!("12 (a) S 1 (b) {state} {parent} {}{threads} 0 {started} 0\n", "1 ".repeat(15))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::retry::until;
    use crate::testing::{put, tree};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    #[test]
    fn a_programs_name_may_look_like_the_rest_of_its_line() {
        let stat = ProcessStat { state: 'D', parent: 42, threads: 7, started: 900 };
        assert_eq!(ProcessStat::parse(&stat_text('D', 42, 7, 900)), Some(stat));
        assert_eq!(ProcessStat::parse("12 (a) S 1 12"), None);
    }

    #[test]
    fn a_process_that_cannot_be_read_is_not_missing() {
        let (_directory, root) = tree::<&str>(&[]);
        put(&root, "/proc/8/stat", "");
        put(&root, "/proc/9/stat/x", "");
        assert_eq!(read_process_stat(&root, 7), Ok(None));
        assert!(read_process_stat(&root, 8).is_err() && read_process_stat(&root, 9).is_err());
    }

    /// Its first thread exits, and a second one waits for the end of the input.
    #[test]
    fn a_zombie_has_not_exited_while_it_has_threads() {
        let script = "import ctypes, os, threading\n\
            threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()\n\
            ctypes.CDLL(None).pthread_exit(0)";
        let mut python = Command::new("python3");
        let mut child = python.args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let (root, pid) = (Root::new("/"), child.id());
        let stat = || read_process_stat(&root, pid).unwrap().unwrap();
        let soon = |is: &dyn Fn() -> bool| {
            assert!(until(Duration::from_mins(1), Duration::from_millis(10), is));
        };
        soon(&|| stat().is_zombie());
        assert_eq!((stat().parent, stat().has_exited()), (std::process::id(), false));
        assert!(in_memory(&root, pid, &[4096]).is_err());
        drop(child.stdin.take());
        soon(&|| stat().has_exited());
        assert_eq!(in_memory(&root, pid, &[4096]), Ok(Vec::new()));
        child.wait().unwrap();
        assert_eq!(read_process_stat(&root, pid), Ok(None));
    }

    #[test]
    fn neither_a_guests_memory_nor_reserved_addresses_are_a_processs_own() {
        let pieces = [
            ("100000000-200000000 rw-p 00000000 00:00 0", "rd wr mr mw me dc ac hg mg"),
            ("200000000-300000000 rw-p 00000000 00:00 0 [heap]", "rd wr mr mw me ac"),
            ("300000000-300021000 rw-p 00000000 00:00 0", "rd wr mr mw me nr"),
            ("300021000-304000000 ---p 00000000 00:00 0", "mr mw me nr"),
        ];
        let maps = pieces.map(|(line, _)| format!("{line}\n")).concat();
        let smaps = pieces.map(|(line, flags)| format!("{line}\nSize: 4 kB\nVmFlags: {flags} \n"));
        let (_directory, root) = tree(&[("/proc/7/maps", &maps)]);
        let [guest, heap, arena, reserved] = [1 << 32, 2 << 32, 3 << 32, (3 << 32) + (1 << 20)];
        assert_eq!(in_memory(&root, 7, &[arena, reserved]), Ok(vec![arena]), "without smaps");
        put(&root, "/proc/7/smaps", smaps.concat());
        assert_eq!(in_memory(&root, 7, &[guest, heap, arena, reserved]), Ok(vec![heap, arena]));
    }
}
