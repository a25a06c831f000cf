//! Test helpers: a fake node file tree, permits, and a guard against hangs.

pub mod fake_qemu;
pub mod own_process;

use crate::facts::pve::connection::Connection;
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::{Intent, Journal, new_run_id};
use crate::sys::root::Root;
use std::time::Duration;

/// How long a test waits before it takes something for hung. This says nothing about speed.
pub const HANG: Duration = Duration::from_mins(3);

/// Polls until `yes` returns true, and panics after [`HANG`].
pub fn wait_until(what: &str, yes: impl FnMut() -> bool) {
    let has_happened = crate::sys::retry::until(HANG, Duration::from_millis(10), yes);
    assert!(has_happened, "not within {HANG:?}: {what}");
}

/// A root with these files, for tests.
pub fn tree<T: AsRef<[u8]>>(files: &[(&str, T)]) -> (tempfile::TempDir, Root) {
    let directory = tempfile::tempdir().unwrap();
    let root = Root::new(directory.path());
    files.iter().for_each(|(file, text)| put(&root, file, text));
    (directory, root)
}

/// Writes a file of such a root, with its directories.
pub fn put(root: &Root, file: &str, text: impl AsRef<[u8]>) {
    std::fs::create_dir_all(root.path(file).parent().unwrap()).unwrap();
    std::fs::write(root.path(file), text).unwrap();
}

/// A node of a cluster that has quorum.
pub fn quorate_node() -> (tempfile::TempDir, Root) {
    let members = r#"{"nodename":"pve1","cluster":{"quorate":1}}"#;
    tree(&[("/etc/pve/nodes/pve1/x", ""), ("/etc/pve/priv/x", ""), ("/etc/pve/.members", members)])
}

/// Replaces a file or directory with a link to itself, which not even root can read.
pub fn make_unreadable(root: &Root, file: &str) {
    let path = root.path(file);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let _ = std::fs::remove_dir_all(&path).or_else(|_| std::fs::remove_file(&path));
    std::os::unix::fs::symlink(&path, &path).unwrap();
}

/// A connection that fails before it asks a monitor, because its ceph.conf is missing.
pub fn failing_connection(root: &Root) -> Connection {
    let conf = root.path("/missing.conf").display().to_string();
    Connection { conf: Some(conf), user: "admin".to_owned(), ..Connection::default() }
}

/// A lock that covers every change.
pub struct AnyTarget;

impl<C> ChangeGuard<C> for AnyTarget {
    fn covers(&self, _: &C) -> bool {
        true
    }
}

pub fn permit_for<C>(change: C) -> Permit<C> {
    permit_under(&AnyTarget, change).unwrap()
}

/// Returns the permit that a run gets for a change while it holds this lock, if any.
pub fn permit_under<C>(lock: &dyn ChangeGuard<C>, change: C) -> Option<Permit<C>> {
    let (_directory, root) = tree::<&str>(&[]);
    let (journal, run) = (&Journal::open(&root), &new_run_id());
    let request = Request { journal, run, lock, change, intent: Intent::default(), is_owed: false };
    let mut issued = None;
    let _: anyhow::Result<()> = request.make(
        |_| Ok(()),
        |permit| {
            issued = Some(permit);
            Ok(())
        },
    );
    issued
}
