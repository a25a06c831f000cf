//! Test helpers that build a fake node file tree.

use crate::sys::root::Root;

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
