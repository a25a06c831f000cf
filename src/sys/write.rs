//! Atomic file replacement.

use std::fs::File;
use std::io::{Result, Write};
use std::path::Path;

/// Replaces a file atomically, without following a symlink at `file`. The data goes to a temporary
/// file in the same directory, named with `prefix`, which is synced and then renamed. `prepare` can
/// set its attributes first.
pub fn whole(
    file: &Path,
    prefix: &str,
    bytes: &[u8],
    prepare: impl FnOnce(&File) -> Result<()>,
) -> Result<()> {
    unsynced(file, prefix, bytes, |new| prepare(new).and_then(|()| new.sync_all()))
}

/// Like `whole`, but without fsync, for a file that is rewritten often. It may be empty after a
/// power failure.
pub fn unsynced(
    file: &Path,
    prefix: &str,
    bytes: &[u8],
    prepare: impl FnOnce(&File) -> Result<()>,
) -> Result<()> {
    let directory =
        file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut new = tempfile::Builder::new().prefix(prefix).tempfile_in(directory)?;
    new.write_all(bytes)?;
    prepare(new.as_file())?;
    new.persist(file)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_and_left_alone_by_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a");
        whole(&file, ".a.", b"one", |_| Ok(())).unwrap();
        whole(&file, ".a.", b"two", |_| Err(std::io::ErrorKind::PermissionDenied.into()))
            .unwrap_err();
        assert_eq!(std::fs::read(&file).unwrap(), b"one");
        whole(&file, ".a.", b"two", |_| Ok(())).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"two");
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1, "nothing is left beside it");
    }
}
