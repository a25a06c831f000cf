//! The file of metrics that `watch` keeps up to date for node_exporter.

use crate::base::reading::cause_text;
use crate::change::permitted::{remove_own_file, write_own_file};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::OwnFile;
use crate::sys::root::Root;
use std::io::ErrorKind;
use std::path::PathBuf;

/// A file for node_exporter's textfile collector. It is either complete and current, or absent.
pub struct MetricsFile {
    root: Root,
    file: PathBuf,
    /// When the node was last checked, in seconds since 1970, or 0 before the first check.
    pub looked_at: u64,
    complained: bool,
}

impl MetricsFile {
    /// Removes the stale file that an earlier process may have left.
    pub fn new(root: &Root, file: PathBuf) -> Self {
        let metrics = Self { root: root.clone(), file, looked_at: 0, complained: false };
        metrics.remove();
        metrics
    }

    fn permit(&self) -> Permit<OwnFile> {
        Permit::for_own_file(OwnFile::Metrics { file: self.file.clone() })
    }

    fn remove(&self) {
        let _ = remove_own_file(&self.root, &self.permit());
    }

    pub fn write(&mut self, text: &str) {
        match write_own_file(&self.root, &self.permit(), text.as_bytes()) {
            Ok(()) => self.complained = false,
            // No node_exporter is installed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if !self.complained => {
                self.complained = true;
                self.remove();
                errln!(
                    "rbd-preflight: cannot write the metrics {}: {}; still watching, and will try \
                        again",
                    self.file.display(),
                    cause_text(&error)
                );
            }
            Err(_) => {}
        }
    }
}

impl Drop for MetricsFile {
    fn drop(&mut self) {
        self.remove();
    }
}
