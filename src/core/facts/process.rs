//! A process as `/proc/PID/stat` shows it, and what identifies it across time.

use serde::{Deserialize, Serialize};

/// Some fields of `/proc/PID/stat` (proc_pid_stat(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ProcessStat {
    /// The state of its first thread: `R`, `S`, `D`, `Z` and so on.
    pub state: char,
    /// The ID of its parent.
    pub parent: u32,
    /// The number of its threads, including a first one that is a zombie.
    pub threads: u32,
    /// When it started, in hundredths of a second since the boot.
    pub started: u64,
}

impl ProcessStat {
    /// Parses the file. Its second field, the program's name, may hold blanks and `)`.
    pub fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3);
        Some(Self {
            state: field(3)?.parse().ok()?,
            parent: field(4)?.parse().ok()?,
            threads: field(20)?.parse().ok()?,
            started: field(22)?.parse().ok()?,
        })
    }

    /// Whether its first thread has exited. Others may still run.
    pub fn is_zombie(self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }

    /// Whether all its threads have exited, so that it has no memory and no connections.
    pub fn has_exited(self) -> bool {
        self.is_zombie() && self.threads <= 1
    }
}

/// One process in one boot. Its ID alone may be given out again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ProcessIdentity {
    /// Its ID.
    pub pid: u32,
    /// When it started, in hundredths of a second since the boot.
    pub started: u64,
    /// The namespace in which it has that ID: `pid:[4026531836]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}
