//! Counts the Ceph daemons running on this node, however they were deployed. Those in cephadm
//! containers are included, since the host sees their processes.

use crate::base::reading::Failure;
use crate::read::krbd::holders::processes;
use crate::sys::root::Root;
use libc::{ENOENT, ESRCH};
use serde::{Deserialize, Serialize};

/// The number of daemons of each kind that disk or file I/O depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Daemons {
    pub mon: usize,
    pub osd: usize,
    pub mds: usize,
}

impl Daemons {
    pub fn is_none(self) -> bool {
        self == Self::default()
    }

    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { mon: self.mon + other.mon, osd: self.osd + other.osd, mds: self.mds + other.mds }
    }

    /// Returns the programs that have more instances here than in `other`.
    pub fn beyond(self, other: Self) -> Vec<&'static str> {
        let kinds = [
            ("ceph-mon", self.mon > other.mon),
            ("ceph-osd", self.osd > other.osd),
            ("ceph-mds", self.mds > other.mds),
        ];
        kinds.into_iter().filter(|(_, more)| *more).map(|(program, _)| program).collect()
    }
}

/// Counts the processes by name.
///
/// # Errors
/// The processes cannot be listed, or a process's name cannot be read.
pub fn running(root: &Root) -> Result<Daemons, Failure> {
    let mut found = Daemons::default();
    for pid in processes(root)? {
        let file = root.path(format!("/proc/{pid}/comm"));
        let name = match std::fs::read(&file) {
            Ok(name) => name,
            // The process has just exited.
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ESRCH)) => continue,
            Err(error) => return Err(Failure::path("read", file, &error)),
        };
        match name.trim_ascii_end() {
            b"ceph-mon" => found.mon += 1,
            b"ceph-osd" => found.osd += 1,
            b"ceph-mds" => found.mds += 1,
            _ => {}
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_are_counted_by_their_processes() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        assert!(running(&root).is_err(), "no /proc is no empty one");
        let names = ["ceph-osd", "ceph-osd", "ceph-mon", "kvm", "ceph-mgr"];
        for (pid, name) in names.iter().enumerate() {
            std::fs::create_dir_all(root.path(format!("/proc/{pid}"))).unwrap();
            std::fs::write(root.path(format!("/proc/{pid}/comm")), format!("{name}\n")).unwrap();
        }
        std::fs::create_dir_all(root.path("/proc/99")).unwrap();
        std::fs::create_dir_all(root.path("/proc/sys")).unwrap();
        let found = running(&root).unwrap();
        assert_eq!(found, Daemons { mon: 1, osd: 2, mds: 0 });
        let known = Daemons { mon: 1, osd: 1, mds: 1 };
        assert_eq!((found.beyond(known), found.beyond(found)), (vec!["ceph-osd"], Vec::new()));
        assert_eq!(known.and(found), Daemons { mon: 2, osd: 3, mds: 1 });
    }
}
