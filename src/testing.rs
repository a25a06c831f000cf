//! Test helpers: a fake node file tree, and a guard against hangs.

use crate::sys::root::Root;
use std::time::Duration;

/// How long a test waits before it takes something for hung. This says nothing about speed.
pub const HANG: Duration = Duration::from_secs(180);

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
