//! Reads whole files up to a size limit, so that a huge one cannot use up the memory. Only the
//! kernel's own files in /proc and /sys need none.

use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result};
use std::path::Path;

/// The size limit of a file, in MiB.
#[derive(Debug, Clone, Copy)]
pub struct SizeLimit(u64);

impl SizeLimit {
    /// For configs, keyrings and other small files. pmxcfs itself allows at most 1 MiB per file.
    pub const CONFIG: Self = Self(4);
    /// For a saved survey. Parsing can take a hundred times its size in memory.
    pub const SURVEY: Self = Self(16);
    /// For files that grow with use: the journal, the list of task logs, dpkg's list of packages.
    pub const LIST: Self = Self(64);

    /// Reads the file at `path`.
    ///
    /// # Errors
    /// It cannot be read, or exceeds the limit (`FileTooLarge`, with a message that names it).
    pub fn read(self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        self.read_open(&File::open(path)?)
    }

    /// Like `read`, for a file that is already open.
    pub fn read_open(self, file: &File) -> Result<Vec<u8>> {
        let most = self.0 << 20;
        let mut bytes = Vec::new();
        // A pipe or a device has no size.
        if file.metadata()?.len() > most
            || file.take(most + 1).read_to_end(&mut bytes)? as u64 > most
        {
            let message = format!("File too large; the limit is {} MiB", self.0);
            return Err(Error::new(ErrorKind::FileTooLarge, message));
        }
        Ok(bytes)
    }
}

/// Reads a configuration file or a keyring.
pub fn read_config(path: impl AsRef<Path>) -> Result<Vec<u8>> {
    SizeLimit::CONFIG.read(path)
}

/// Like `read_config`, but fails unless the file is valid UTF-8.
pub fn read_config_text(path: impl AsRef<Path>) -> Result<String> {
    String::from_utf8(read_config(path)?).map_err(|error| Error::new(ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_reach_the_limit_and_an_endless_one_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4 << 20).unwrap();
        assert_eq!(read_config(file.path()).unwrap().len(), 4 << 20);
        file.as_file().set_len((4 << 20) + 1).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read_config(path).unwrap_err().kind(), ErrorKind::FileTooLarge);
        }
    }
}
