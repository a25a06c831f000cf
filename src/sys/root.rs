//! File access relative to a root directory (`/`, or a test's directory tree). No file in an
//! unmounted /etc/pve counts as missing. [`super::pmxcfs`] protects readings of several files.

use crate::base::reading::Failure;
use crate::sys::limited_read::{read_config, read_config_text};
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::io::Result as IoResult;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Returns the sorted names in a directory, skipping those that are not valid UTF-8.
///
/// # Errors
/// The directory is missing or cannot be read.
pub fn names(path: &Path) -> IoResult<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path)? {
        names.extend(entry?.file_name().into_string().ok());
    }
    names.sort();
    Ok(names)
}

/// The directory of the database behind /etc/pve.
const PMXCFS_FILES: &str = "/var/lib/pve-cluster";

/// The message for an unmounted /etc/pve.
pub const PMXCFS_NOT_MOUNTED: &str =
    "/etc/pve is not mounted; is pmxcfs (pve-cluster.service) running?";

/// Explains why pmxcfs (`lookup_node_ip`) finds no non-loopback address for this node in
/// /etc/hosts. Returns `None` if there is one.
fn lacks_address(hosts: &str, name: &str) -> Option<String> {
    let entries = (1..).zip(hosts.lines()).filter_map(|(number, line)| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address: IpAddr = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(name)).then_some((number, address))
    });
    let entries: Vec<(usize, IpAddr)> = entries.collect();
    let is_loopback = |(_, address): &(usize, IpAddr)| address.is_loopback();
    match entries.as_slice() {
        // Typical after the node was renamed.
        [] => Some(format!(
            "pmxcfs needs this node's address, and /etc/hosts has none for {name}: unless DNS has \
                one, it does not start"
        )),
        [(line, address), ..] if entries.iter().all(is_loopback) => Some(format!(
            "pmxcfs does not start, since /etc/hosts, line {line}, has {address} for {name}: it \
                needs the node's own address there"
        )),
        _ => None,
    }
}

/// The directory that absolute paths are resolved against (`--root`, `RBD_PREFLIGHT_ROOT`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Root(PathBuf);

impl Root {
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self(directory.into())
    }

    /// Whether this is the real `/`, whose /proc and /sys belong to the running kernel.
    pub fn is_system(&self) -> bool {
        self.0 == Path::new("/")
    }

    /// Whether the current user can read everything below it: true for root, and for a test's tree.
    pub fn is_readable_whole(&self) -> bool {
        !self.is_system() || nix::unistd::geteuid().is_root()
    }

    /// Resolves an absolute path, such as `/etc/pve/storage.cfg`, against this root.
    pub fn path(&self, absolute: impl AsRef<Path>) -> PathBuf {
        let absolute = absolute.as_ref();
        self.0.join(absolute.trim_prefix("/"))
    }

    /// Returns [`PMXCFS_NOT_MOUNTED`], followed by the cause if it is known.
    pub fn pmxcfs_is_away(&self) -> String {
        let why = self.why_no_pmxcfs().map_or_default(|why| format!(" {why}"));
        format!("{PMXCFS_NOT_MOUNTED}{why}")
    }

    /// Whether Proxmox VE's cluster file system is mounted on /etc/pve.
    pub fn has_pmxcfs(&self) -> bool {
        self.path("/etc/pve/nodes").exists()
    }

    /// Explains why pmxcfs does not start, if the cause is in /etc/hosts.
    pub fn why_no_pmxcfs(&self) -> Option<String> {
        let name =
            nix::sys::utsname::uname().ok()?.nodename().to_str()?.split('.').next()?.to_owned();
        let hosts = read_config_text(self.path("/etc/hosts")).ok()?;
        lacks_address(&hosts, &name)
    }

    /// Whether Proxmox VE is installed, even if /etc/pve is not mounted.
    ///
    /// # Errors
    /// The check itself failed.
    pub fn is_pve(&self) -> Result<bool, Failure> {
        Ok(self.has_pmxcfs() || self.exists(PMXCFS_FILES)?)
    }

    /// Returns `answer` for a missing path, but fails for one below an unmounted /etc/pve.
    /// Everything there appears to be missing whenever `pve-cluster` restarts.
    fn missing<T>(&self, verb: &str, absolute: &Path, answer: T) -> Result<T, Failure> {
        if absolute.starts_with("/etc/pve") && !self.has_pmxcfs() && self.is_pve()? {
            let what = format!("{verb} {}", absolute.display());
            return Err(Failure::new(what, self.pmxcfs_is_away()));
        }
        Ok(answer)
    }

    /// Whether a path exists. Symlinks are followed, so a dangling one counts as missing.
    ///
    /// # Errors
    /// The check itself failed. Callers must not treat that as "missing".
    pub fn exists(&self, absolute: impl AsRef<Path>) -> Result<bool, Failure> {
        match std::fs::metadata(self.path(&absolute)) {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {
                self.missing("look for", absolute.as_ref(), false)
            }
            Err(error) => Err(Failure::path("look for", absolute, &error)),
        }
    }

    /// Reads a file. Returns `None` if it is missing.
    ///
    /// # Errors
    /// The file may exist but could not be read.
    pub fn read(&self, absolute: impl AsRef<Path>) -> Result<Option<Vec<u8>>, Failure> {
        match read_config(self.path(&absolute)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == NotFound => self.missing("read", absolute.as_ref(), None),
            Err(error) => Err(Failure::path("read", absolute, &error)),
        }
    }

    /// Returns the sorted names in a directory, or an empty list if it is missing.
    ///
    /// # Errors
    /// The directory may exist but could not be read.
    pub fn names(&self, absolute: impl AsRef<Path>) -> Result<Vec<String>, Failure> {
        match names(&self.path(&absolute)) {
            Err(error) if error.kind() == NotFound => {
                self.missing("list", absolute.as_ref(), Vec::new())
            }
            names => names.map_err(|error| Failure::path("list", absolute, &error)),
        }
    }

    /// Reads a file as text. Returns `None` if it is missing. Proxmox VE reads bytes, so invalid
    /// UTF-8 is not an error and becomes U+FFFD. For that reason, never write the result back.
    ///
    /// # Errors
    /// The file may exist but could not be read.
    pub fn read_text(&self, absolute: impl AsRef<Path>) -> Result<Option<String>, Failure> {
        Ok(self.read(absolute)?.map(String::from_utf8_lossy_owned))
    }
}

impl Default for Root {
    fn default() -> Self {
        Self::new("/")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_name_has_no_address_of_its_own_is_told() {
        for (hosts, expected) in [
            ("127.0.0.1 localhost\n127.0.1.1 pve1.lan pve1\n", "line 2, has 127.0.1.1"),
            ("127.0.1.1\tPVE1 # old\n::1 pve1\n", "line 1, has 127.0.1.1"),
            ("127.0.1.1 pve1\n10.0.0.1 pve1\n", ""),
            ("10.0.0.1 pve1.lan pve1\n", ""),
            // The node was renamed.
            ("10.0.0.1 pve10\n#10.0.0.1 pve1\n", "unless DNS has one"),
        ] {
            let found = lacks_address(hosts, "pve1").unwrap_or_default();
            assert!(found.contains(expected), "{hosts}: {found}");
            assert_eq!(found.is_empty(), expected.is_empty(), "{hosts}: {found}");
        }
    }

    #[test]
    fn absolute_paths_hang_off_the_root() {
        assert_eq!(Root::default().path("/etc/pve"), Path::new("/etc/pve"));
        assert_eq!(Root::new("/lab").path("/etc/pve"), Path::new("/lab/etc/pve"));
        assert_eq!(Root::new("/lab").path("etc/pve"), Path::new("/lab/etc/pve"));
    }

    #[test]
    fn while_pmxcfs_is_away_nothing_of_it_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let file = "/etc/pve/ha/resources.cfg";
        assert_eq!(root.exists(file), Ok(false), "not Proxmox VE");
        std::fs::create_dir_all(root.path(PMXCFS_FILES)).unwrap();
        let what = |failure: Failure| (failure.what, failure.message);
        let away = |verb: &str| (format!("{verb} {file}"), PMXCFS_NOT_MOUNTED.to_owned());
        assert_eq!(root.exists(file).map_err(what), Err(away("look for")));
        assert_eq!(root.read(file).map_err(what), Err(away("read")));
        assert_eq!(root.names(file).map_err(what), Err(away("list")));
        assert_eq!(root.read("/etc/rbd-preflight/config.yaml"), Ok(None));
        std::fs::create_dir_all(root.path("/etc/pve/nodes")).unwrap();
        assert_eq!((root.exists(file), root.read(file)), (Ok(false), Ok(None)));
        assert_eq!(root.names(file), Ok(Vec::new()));
    }

    #[test]
    fn only_a_path_that_is_not_there_is_not_there() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::write(root.path("/a"), [b'x', 0xff]).unwrap();
        std::os::unix::fs::symlink("loop", root.path("/loop")).unwrap();
        assert_eq!((root.exists("/a"), root.read("/a")), (Ok(true), Ok(Some(vec![b'x', 0xff]))));
        let expected = (Ok(false), Ok(None), Ok(None));
        assert_eq!((root.exists("/b"), root.read("/b"), root.read_text("/b")), expected);
        let failure = root.exists("/loop").unwrap_err();
        let expected = ("look for /loop", Some(libc::ELOOP));
        assert_eq!((failure.what.as_str(), failure.errno), expected);
        assert_eq!(root.read_text("/a"), Ok(Some("x\u{fffd}".to_owned())));
        assert!(root.read("/a/b").is_err() && root.read_text("/a/b").is_err());
        std::fs::File::create(root.path("/huge")).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(root.read("/huge").unwrap_err().errno, Some(libc::EFBIG));
    }
}
