//! Locks an image against other runs of this tool. A lock is a `flock` on a file in
//! `/run/rbd-preflight/`, which the kernel frees when its process ends, however it ends. The files
//! stay; an unlocked one means nothing.

pub use crate::sys::private_dir::RUN;

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::error_text;
use crate::facts::run_id::LockHolder;
use crate::rbd::identity::ImageIdentity;
use crate::sys::private_dir::{PrivateDir, file_name, lock_within};
use crate::sys::root::Root;
use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How long a command waits for another run that changes keys.
const KEYS_PATIENCE: Duration = Duration::from_secs(20);

/// The name of what is locked, which becomes its file's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockName {
    /// The parts, such as `image`, fsid, pool, namespace, image.
    parts: Vec<String>,
}

/// What a lock's file says while the lock is held.
#[derive(Serialize, Deserialize)]
struct LockFileText {
    #[serde(flatten)]
    holder: LockHolder,
    /// Whether the run has not begun its change yet, so that none of the image's clients is its
    /// own.
    only_looks: bool,
}

/// The error for a lock that another run held until the timeout. Detected with `downcast_ref`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Busy {
    pub name: LockName,
    /// The run that holds it, as far as the file says.
    pub holder: Option<LockHolder>,
    pub waited: Duration,
}

/// A held lock; dropping it frees it.
#[derive(Debug)]
#[must_use = "the lock is free as soon as this is dropped"]
pub struct RunLock {
    name: LockName,
    holder: LockHolder,
    file: Flock<File>,
}

impl LockName {
    fn new(what: &str, image: ImageIdentity<'_>, which: &str) -> Self {
        let ImageIdentity { fsid, pool, namespace, .. } = image;
        let parts = [what, fsid, pool, namespace.unwrap_or_default(), which];
        Self { parts: parts.map(String::from).into() }
    }

    /// Returns the lock names of an image: its name, which Proxmox VE and `rbd` use, and its ID if
    /// known (format 1 has none), so that two runs still exclude each other across a rename.
    pub fn image(image: ImageIdentity<'_>) -> Vec<Self> {
        let by_id = image.id.filter(|id| !id.is_empty()).map(|id| Self::new("image-id", image, id));
        [Self::new("image", image, image.name)].into_iter().chain(by_id).collect()
    }

    /// An additional lock held during an object map rebuild. It tells a map not to wait.
    pub fn rebuild(image: ImageIdentity<'_>) -> Self {
        Self::new("rebuild", image, image.name)
    }

    /// The users, keyrings and ceph.conf of this node's storages.
    pub fn keys() -> Self {
        Self { parts: vec!["keys".to_owned()] }
    }

    fn file(&self) -> String {
        file_name(&self.parts)
    }
}

impl fmt::Display for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.iter().filter(|part| !part.is_empty());
        let parts = parts.map(|part| part.escape_debug().to_string());
        f.write_str(&parts.collect::<Vec<_>>().join(" "))
    }
}

impl RunLock {
    /// Takes a lock, waiting at most `timeout` for another process or thread, or [`Busy`].
    pub fn acquire(
        root: &Root,
        name: &LockName,
        holder: LockHolder,
        timeout: Duration,
    ) -> Result<Self> {
        let started = Instant::now();
        let directory = PrivateDir::create(&root.path(RUN))?;
        let file = directory.file(&name.file(), OFlag::O_CREAT | OFlag::O_RDWR)?;
        let file = match lock_within(file, FlockArg::LockExclusiveNonblock, timeout) {
            Ok(file) => file,
            Err((file, Errno::EWOULDBLOCK)) => {
                let busy = Busy {
                    name: name.clone(),
                    holder: read_text(&file).map(|text| text.holder),
                    waited: started.elapsed(),
                };
                return Err(busy.into());
            }
            Err((_, e)) => return Err(e).with_context(|| format!("cannot lock {name}")),
        };
        let lock = Self { name: name.clone(), holder, file };
        lock.write_holder(true);
        Ok(lock)
    }

    /// Writes the holder into the lock file. This is only informational, so errors are logged.
    fn write_holder(&self, only_looks: bool) {
        if let Err(e) = write(&self.file, &LockFileText { holder: self.holder, only_looks }) {
            log::debug!("cannot write the holder of {}: {e:#}", self.name);
        }
    }

    /// Takes the lock of the users, keyrings and ceph.conf of this node's storages for a command.
    ///
    /// # Errors
    /// Another run still holds it ([`Exit::Busy`]), or it cannot be taken.
    pub fn of_keys(root: &Root) -> Result<Self> {
        let holder = LockHolder { pid: std::process::id(), vmid: None };
        Self::acquire(root, &LockName::keys(), holder, KEYS_PATIENCE).map_err(or_busy)
    }

    /// Takes several locks, always in the same order, so that two runs cannot each hold what the
    /// other waits for. They wait `timeout` in all.
    pub fn acquire_all(
        root: &Root,
        names: impl IntoIterator<Item = LockName>,
        holder: LockHolder,
        timeout: Duration,
    ) -> Result<Vec<Self>> {
        let started = Instant::now();
        let names: BTreeSet<LockName> = names.into_iter().collect();
        let left = || timeout.saturating_sub(started.elapsed());
        names.iter().map(|name| Self::acquire(root, name, holder, left())).collect()
    }

    /// Whether this is the lock that [`Self::of_keys`] takes.
    pub fn is_of_keys(&self) -> bool {
        self.name == LockName::keys()
    }
}

/// Whether these locks keep other runs from an image. Each run takes all names of an image, so one
/// of them is enough.
pub fn has_image(locks: &[RunLock], image: ImageIdentity<'_>) -> bool {
    let names = LockName::image(image);
    locks.iter().any(|lock| names.contains(&lock.name))
}

/// Tells other runs that a fresh survey has allowed a change of the image, which now begins.
pub fn begin_change(locks: &[RunLock], image: ImageIdentity<'_>) {
    let names = LockName::image(image);
    locks.iter().filter(|lock| names.contains(&lock.name)).for_each(|it| it.write_holder(false));
}

/// Gives the error the exit code [`Exit::Busy`] if another run holds the lock.
pub fn or_busy(error: anyhow::Error) -> anyhow::Error {
    if error.is::<Busy>() { ExitCodeError::error(Exit::Busy, error_text(&error)) } else { error }
}

/// Returns the other run that is changing an image, and so may be one of its clients. Creates no
/// files and keeps no lock. Also returns `None` if that cannot be determined.
pub fn changing_run(root: &Root, image: ImageIdentity<'_>) -> Option<LockHolder> {
    let text = LockName::image(image).iter().find_map(|name| holder(root, name))?;
    (!text.only_looks).then_some(text.holder)
}

/// The other run that rebuilds the image's object map now. librbd hands its lock over meanwhile.
pub fn rebuilding(root: &Root, image: ImageIdentity<'_>) -> Option<LockHolder> {
    holder(root, &LockName::rebuild(image)).map(|text| text.holder)
}

fn holder(root: &Root, name: &LockName) -> Option<LockFileText> {
    let file =
        PrivateDir::open(&root.path(RUN)).ok()??.try_file(&name.file(), OFlag::O_RDONLY).ok()??;
    // A shared lock does not disturb other probes, and a run that wants the lock retries.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((file, Errno::EWOULDBLOCK)) => {
            read_text(&file).filter(|text| text.holder.pid != std::process::id())
        }
        _ => None,
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        // An empty file shows that nobody holds it; if that fails, the next holder writes over it.
        let _ = self.file.set_len(0);
    }
}

fn read_text(file: &File) -> Option<LockFileText> {
    let mut bytes = [0; 256];
    let length = file.read_at(&mut bytes, 0).ok()?;
    serde_json::from_slice(&bytes[..length]).ok()
}

/// Overwrites before it truncates, so that another run never finds a held lock's file empty.
fn write(file: &File, text: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string(text)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)?;
    Ok(())
}

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.waited.as_secs();
        write!(f, "another run of rbd-preflight is working on {} (waited {seconds} s)", self.name)?;
        self.holder.map_or(Ok(()), |holder| write!(f, ": {holder}"))
    }
}

impl std::error::Error for Busy {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{HANG, wait_until};
    use std::process::Stdio;

    const US: LockHolder = LockHolder { pid: 4242, vmid: Some(516) };
    const SOON: Duration = Duration::from_millis(80);

    fn image(image: &str) -> ImageIdentity<'_> {
        ImageIdentity { fsid: "b1d8", pool: "rbd", namespace: None, name: image, id: None }
    }

    fn named(image: ImageIdentity<'_>) -> LockName {
        LockName::image(image).remove(0)
    }

    fn disk(name: &str) -> LockName {
        named(image(name))
    }

    fn root() -> (tempfile::TempDir, Root) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        (directory, root)
    }

    #[test]
    fn one_at_a_time_and_the_other_is_told_who() {
        let (_directory, root) = root();
        let held = RunLock::acquire(&root, &disk("a"), US, SOON).unwrap();
        let other = LockHolder { pid: 1, vmid: None };
        let error = RunLock::acquire(&root, &disk("a"), other, SOON).unwrap_err();
        let busy = error.downcast_ref::<Busy>().unwrap();
        assert_eq!(busy.holder, Some(US));
        assert!(busy.waited >= SOON);
        let said = "another run of rbd-preflight is working on image b1d8 rbd a (waited 0 s): \
            process 4242 for guest 516";
        assert_eq!(busy.to_string(), said);
        drop(held);
        let _taken = RunLock::acquire(&root, &disk("a"), other, SOON).unwrap();
    }

    #[test]
    fn different_images_do_not_wait_for_each_other() {
        let (_directory, root) = root();
        let names = [
            disk("a"),
            disk("b"),
            named(ImageIdentity { namespace: Some("ns"), ..image("a") }),
            named(ImageIdentity { pool: "rbd2", ..image("a") }),
            named(ImageIdentity { fsid: "b1d9", ..image("a") }),
            LockName::rebuild(image("a")),
        ];
        let held: Vec<_> =
            names.iter().map(|n| RunLock::acquire(&root, n, US, SOON).unwrap()).collect();
        assert_eq!(held.len(), 6);
        let unnamed = ImageIdentity { namespace: Some(""), ..image("a") };
        assert_eq!(named(unnamed).file(), disk("a").file());
    }

    #[test]
    fn a_rename_does_not_part_two_runs() {
        let (_directory, root) = root();
        let renamed = |name| LockName::image(ImageIdentity { id: Some("12ab"), ..image(name) });
        let held = RunLock::acquire_all(&root, renamed("a"), US, SOON).unwrap();
        assert_eq!(held.len(), 2);
        assert!(RunLock::acquire_all(&root, renamed("b"), US, SOON).unwrap_err().is::<Busy>());
        // A run that does not know the id goes by the name.
        assert!(RunLock::acquire_all(&root, [disk("a")], US, SOON).unwrap_err().is::<Busy>());
        assert!(RunLock::acquire_all(&root, [disk("b")], US, SOON).is_ok());
        let format_1 = ImageIdentity { id: Some(""), ..image("a") };
        assert_eq!(LockName::image(format_1).len(), 1, "it has no id");
    }

    #[test]
    fn a_run_at_an_image_is_seen_until_its_end() {
        let (_directory, root) = root();
        let renamed = ImageIdentity { id: Some("12ab"), ..image("b") };
        let held = LockName::image(ImageIdentity { id: Some("12ab"), ..image("a") });
        assert_eq!(changing_run(&root, image("a")), None);
        let lock = RunLock::acquire_all(&root, held.clone(), US, SOON).unwrap();
        let rebuild = RunLock::acquire(&root, &LockName::rebuild(image("a")), US, SOON).unwrap();
        assert_eq!(
            changing_run(&root, image("a")),
            None,
            "a client there would be somebody else's"
        );
        begin_change(&lock, ImageIdentity { id: Some("12ab"), ..image("a") });
        assert_eq!(
            (changing_run(&root, image("a")), changing_run(&root, renamed)),
            (Some(US), Some(US))
        );
        assert_eq!(
            (changing_run(&root, image("b")), rebuilding(&root, image("a"))),
            (None, Some(US))
        );
        drop((lock, rebuild));
        assert_eq!((changing_run(&root, image("a")), rebuilding(&root, image("a"))), (None, None));
        // What a killed run has left in the file says nothing.
        write(&File::create(root.path(RUN).join(held[0].file())).unwrap(), &US).unwrap();
        assert_eq!(changing_run(&root, image("a")), None);
        let own = LockHolder { pid: std::process::id(), vmid: None };
        let own = RunLock::acquire_all(&root, held, own, SOON).unwrap();
        begin_change(&own, image("a"));
        assert_eq!(changing_run(&root, image("a")), None, "it is this one");
    }

    #[test]
    fn a_lock_that_is_freed_in_time_is_had() {
        let (_directory, root) = root();
        let held = RunLock::acquire(&root, &disk("a"), US, SOON).unwrap();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| RunLock::acquire(&root, &disk("a"), US, HANG));
            std::thread::sleep(SOON);
            drop(held);
            assert!(waiting.join().unwrap().is_ok());
        });
    }

    #[test]
    fn several_are_taken_in_one_order_whatever_order_they_come_in() {
        let (_directory, root) = root();
        let takes_two = |names: &[&str]| {
            let names = || names.iter().map(|name| disk(name));
            (0..50).all(|_| RunLock::acquire_all(&root, names(), US, HANG).unwrap().len() == 2)
        };
        std::thread::scope(|scope| {
            let forth = scope.spawn(|| takes_two(&["a", "b", "a"]));
            assert!(takes_two(&["b", "a"]) && forth.join().unwrap());
        });
    }

    #[test]
    fn no_name_leaves_the_directory_or_is_taken_for_another() {
        for odd in ["../../etc/passwd", "/", "..", "a/b", "a\0b", "", "a,b", "a_2cb", "Größe"] {
            let file = disk(odd).file();
            assert!(!file.contains(['/', '\0']) && file.starts_with("image,"), "{file}");
        }
        let odd = ImageIdentity { pool: "a,b", ..image("c") };
        let other = ImageIdentity { pool: "a", namespace: Some("b"), ..odd };
        assert_ne!(named(odd).file(), named(other).file());
        assert_ne!(disk("a_2cb").file(), disk("a,b").file());
        let long = |end: &str| disk(&("x".repeat(400) + end)).file();
        assert!(long("a").len() <= 255 && long("a") != long("b"));
    }

    /// During an upgrade, a run of the previous release may still hold its lock under this name.
    #[test]
    fn the_file_of_a_lock_keeps_its_name_and_format() {
        let (_directory, root) = root();
        let _held = RunLock::acquire(&root, &disk("a"), US, SOON).unwrap();
        let text = std::fs::read_to_string(root.path("/run/rbd-preflight/image,b1d8,rbd,,a"));
        assert_eq!(text.unwrap(), r#"{"pid":4242,"vmid":516,"only_looks":true}"#);
    }

    /// Not a test: the process that the next test kills.
    #[test]
    #[ignore = "run by a_killed_process_frees_its_locks"]
    fn holder_to_be_killed() {
        let Some(place) = std::env::var_os("RBD_PREFLIGHT_TEST_ROOT") else { return };
        let root = Root::new(place);
        let _lock = RunLock::acquire(&root, &disk("a"), US, HANG).unwrap();
        std::fs::write(root.path("held"), "").unwrap();
        std::thread::sleep(HANG);
    }

    #[test]
    fn a_killed_process_frees_its_locks() {
        let (_directory, root) = root();
        let mut process = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "journal::run_lock::tests::holder_to_be_killed", "--ignored"])
            .env("RBD_PREFLIGHT_TEST_ROOT", root.path("/"))
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        wait_until("the lock is held", || root.path("held").exists());
        assert!(RunLock::acquire(&root, &disk("a"), US, SOON).is_err());
        process.kill().unwrap();
        process.wait().unwrap();
        assert!(RunLock::acquire(&root, &disk("a"), US, HANG).is_ok());
    }
}
