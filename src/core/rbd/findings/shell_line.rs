//! A line of advice for bash. Its commands stay typed until it is printed, so that they can still
//! be directed to a cluster or explained.

use crate::base::command::Command;
use crate::rbd::findings::guard::rechecked;
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShellLine {
    Command(Command),
    /// Text that is already quoted, and is printed as it is. It must not call `ceph`.
    Script(String),
    /// A command between two pieces of such text.
    Within(&'static str, Command, String),
    /// The source and the steps for [`rechecked`]. The guard's ID depends on their final text.
    Rechecked(String, Vec<ShellLine>),
}

impl ShellLine {
    pub fn rechecked(source: &str, steps: impl IntoIterator<Item = impl Into<Self>>) -> Self {
        Self::Rechecked(source.to_owned(), steps.into_iter().map(Into::into).collect())
    }

    pub fn commands_mut(&mut self) -> Vec<&mut Command> {
        match self {
            Self::Command(command) | Self::Within(_, command, _) => vec![command],
            Self::Script(_) => Vec::new(),
            Self::Rechecked(_, steps) => steps.iter_mut().flat_map(Self::commands_mut).collect(),
        }
    }
}

impl From<Command> for ShellLine {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

impl From<String> for ShellLine {
    fn from(script: String) -> Self {
        Self::Script(script)
    }
}

impl fmt::Display for ShellLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&match self {
            Self::Command(command) => command.display(),
            Self::Script(script) => script.clone(),
            Self::Within(before, command, after) => format!("{before}{}{after}", command.display()),
            Self::Rechecked(source, steps) => rechecked(source, steps.iter().map(Self::to_string)),
        })
    }
}
