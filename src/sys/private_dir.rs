//! Private state directories (mode 0700, symlinks are never followed) and file locks.

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, Flockable, OFlag, open, openat, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::fs::{DirBuilder, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Polling interval for a lock: negligible for a guest start, but long enough not to load the CPU.
const POLL: Duration = Duration::from_millis(20);

/// The directory for state that need not survive a reboot: locks between runs, and observations of
/// Ceph clients.
pub const RUN: &str = "/run/rbd-preflight";

/// Longer names are truncated to this many bytes and get a hash of the full name appended, because
/// file names are limited to 255 bytes.
const LONGEST_NAME: usize = 200;

/// An opened directory with mode 0700.
#[derive(Debug)]
pub(crate) struct PrivateDir {
    directory: File,
    path: PathBuf,
}

impl PrivateDir {
    /// Opens the directory. If it is missing, creates it first and syncs its parent.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        if let Some(existing) = Self::open(path)? {
            return Ok(existing);
        }
        let parent = path.parent().unwrap_or(path);
        std::fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
        match DirBuilder::new().mode(0o700).create(path) {
            Err(e) if e.kind() != ErrorKind::AlreadyExists => {
                return Err(e).with_context(|| format!("cannot create {}", path.display()));
            }
            _ => File::open(parent)
                .and_then(|parent| parent.sync_all())
                .with_context(|| format!("cannot sync {}", parent.display()))?,
        }
        Self::open(path)?.with_context(|| format!("{} is gone again", path.display()))
    }

    /// Opens the directory, or returns `None` if it is missing. Fails if it is a symlink or belongs
    /// to another user.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let directory = none_if_missing(open(path, flags, Mode::empty()))
            .with_context(|| format!("cannot open the directory {}", path.display()))?;
        let Some(directory) = directory.map(File::from) else { return Ok(None) };
        let meta = directory.metadata()?;
        if meta.uid() != nix::unistd::geteuid().as_raw() {
            bail!("{} belongs to the user {}, not to us", path.display(), meta.uid());
        }
        if meta.mode() & 0o077 != 0 {
            directory
                .set_permissions(Permissions::from_mode(0o700))
                .with_context(|| format!("cannot close {} to others", path.display()))?;
        }
        Ok(Some(Self { directory, path: path.to_owned() }))
    }

    /// Opens a file directly in this directory, with mode 0600 if `flags` create it. Fails on
    /// anything but a regular file.
    pub(crate) fn file(&self, name: &str, flags: OFlag) -> Result<File> {
        let file = self.try_file(name, flags)?;
        file.with_context(|| format!("there is no {}", self.path.join(name).display()))
    }

    /// Like `file`, but returns `None` if the file is missing.
    pub(crate) fn try_file(&self, name: &str, flags: OFlag) -> Result<Option<File>> {
        let path = self.path.join(name);
        // Without O_NONBLOCK, a planted FIFO would block open().
        let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let file =
            none_if_missing(openat(&self.directory, name, flags, Mode::S_IRUSR | Mode::S_IWUSR))
                .with_context(|| format!("cannot open {}", path.display()))?;
        let Some(file) = file.map(File::from) else { return Ok(None) };
        if !file.metadata()?.is_file() {
            bail!("{} is not a file", path.display());
        }
        Ok(Some(file))
    }

    /// Renames a file, replacing `to`. A missing source file is not an error.
    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<()> {
        none_if_missing(renameat(&self.directory, from, &self.directory, to))
            .with_context(|| format!("cannot rename {}", self.path.join(from).display()))?;
        Ok(())
    }

    /// Removes a file. A missing file is not an error.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        none_if_missing(unlinkat(&self.directory, name, UnlinkatFlags::NoRemoveDir))
            .with_context(|| format!("cannot remove {}", self.path.join(name).display()))?;
        Ok(())
    }

    /// Syncs the directory, so that created and renamed files survive a crash.
    pub(crate) fn sync(&self) -> Result<()> {
        self.directory.sync_all().with_context(|| format!("cannot sync {}", self.path.display()))
    }

    /// Locks the directory itself until the returned guard is dropped. Waits at most `timeout`.
    pub(crate) fn lock(&self, how: FlockArg, timeout: Duration) -> Result<Flock<File>> {
        // Open the directory again: an flock belongs to the open file description, so two threads
        // that share one would not exclude each other.
        let flags = OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let reopened = File::from(openat(&self.directory, ".", flags, Mode::empty())?);
        lock_within(reopened, how, timeout)
            .map_err(|(_, e)| e)
            .with_context(|| format!("cannot lock {}", self.path.display()))
    }
}

/// Turns ENOENT into `None`.
fn none_if_missing<T>(result: nix::Result<T>) -> nix::Result<Option<T>> {
    match result {
        Err(Errno::ENOENT) => Ok(None),
        result => result.map(Some),
    }
}

/// Builds a file name from parts. Different parts give different names, and the name is never
/// hidden and never escapes the directory.
pub(crate) fn file_name(parts: &[String]) -> String {
    let mut file = parts.iter().map(|part| escaped(part)).collect::<Vec<_>>().join(",");
    if file.len() > LONGEST_NAME {
        let hash = fnv1a(file.as_bytes());
        // Escaped text is ASCII, so it can be cut anywhere.
        file.truncate(LONGEST_NAME);
        file.push_str(&format!(",{hash:016x}"));
    }
    file
}

/// Escapes every byte except letters, digits, `-` and `.` as `_` and two hexadecimal digits.
fn escaped(part: &str) -> String {
    let safe = |byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    };
    part.bytes().map(safe).collect()
}

/// FNV-1a. Unlike the standard library's hash, it is stable across builds, and runs of different
/// builds have to agree on file names.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Takes an flock, retrying for at most `timeout`, then fails with `EWOULDBLOCK`. `how` must be a
/// `…Nonblock` variant.
pub(crate) fn lock_within<T: Flockable>(
    mut file: T,
    how: FlockArg,
    timeout: Duration,
) -> Result<Flock<T>, (T, Errno)> {
    let started = Instant::now();
    loop {
        match Flock::lock(file, how) {
            Ok(lock) => return Ok(lock),
            Err((back, Errno::EWOULDBLOCK | Errno::EINTR)) if started.elapsed() < timeout => {
                file = back;
                std::thread::sleep(POLL.min(timeout.saturating_sub(started.elapsed())));
            }
            Err(failed) => return Err(failed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn it_is_created_closed_and_an_open_one_is_closed() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("var/lib/ours");
        assert!(PrivateDir::open(&path).unwrap().is_none());
        PrivateDir::create(&path).unwrap();
        assert_eq!(mode(&path), 0o700);
        std::fs::set_permissions(&path, Permissions::from_mode(0o777)).unwrap();
        PrivateDir::create(&path).unwrap();
        assert_eq!(mode(&path), 0o700);
    }

    #[test]
    fn links_and_fifos_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let elsewhere = temporary.path().join("elsewhere");
        std::fs::create_dir(&elsewhere).unwrap();
        let link = temporary.path().join("link");
        std::os::unix::fs::symlink(&elsewhere, &link).unwrap();
        assert!(PrivateDir::create(&link).is_err());

        let ours = PrivateDir::create(&temporary.path().join("ours")).unwrap();
        std::os::unix::fs::symlink(elsewhere.join("stolen"), ours.path.join("file")).unwrap();
        assert!(ours.file("file", OFlag::O_CREAT | OFlag::O_RDWR).is_err());
        assert!(!elsewhere.join("stolen").exists());
        nix::unistd::mkfifo(&ours.path.join("fifo"), Mode::S_IRWXU).unwrap();
        let error = ours.file("fifo", OFlag::O_RDONLY).unwrap_err();
        assert!(error.to_string().contains("is not a file"));
    }

    #[test]
    fn files_are_created_for_us_alone() {
        let temporary = tempfile::tempdir().unwrap();
        let ours = PrivateDir::create(&temporary.path().join("ours")).unwrap();
        assert!(ours.try_file("a", OFlag::O_RDONLY).unwrap().is_none());
        ours.file("a", OFlag::O_CREAT | OFlag::O_RDWR).unwrap();
        assert_eq!(mode(&ours.path.join("a")), 0o600);
    }

    #[test]
    fn the_directory_is_locked_once_at_a_time() {
        let temporary = tempfile::tempdir().unwrap();
        let ours = PrivateDir::create(&temporary.path().join("ours")).unwrap();
        let held = ours.lock(FlockArg::LockExclusiveNonblock, Duration::ZERO).unwrap();
        assert!(ours.lock(FlockArg::LockSharedNonblock, Duration::from_millis(50)).is_err());
        drop(held);
        ours.lock(FlockArg::LockExclusiveNonblock, Duration::ZERO).unwrap();
    }
}
