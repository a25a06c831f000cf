//! A change of the features that new images get. No I/O.

use crate::base::command::Command;
use crate::rbd::default_features::DEFAULT_FEATURES_OPTION;
use std::path::PathBuf;

/// Where the new default is set.
#[derive(Clone)]
pub enum NewDefault {
    /// A ceph.conf that says `old` now.
    File { file: PathBuf, old: String, new: String },
    /// The monitors' database of options.
    Monitors(MonitorDefault),
}

/// The default for the monitors, and how client.admin reaches them.
#[derive(Clone)]
pub struct MonitorDefault {
    pub conf: String,
    pub keyring: String,
    /// The features, as Ceph takes them.
    pub value: String,
}

impl MonitorDefault {
    pub fn command(&self) -> Command {
        Command::new("ceph")
            .args(["-c", &self.conf, "-n", "client.admin", "--keyring", &self.keyring])
            .args(["config", "set", "global", DEFAULT_FEATURES_OPTION, &self.value])
    }
}
