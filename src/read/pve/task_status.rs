//! The text of a task's log: how the task ended, and which line names the cause of a failure.
//!
//! A log holds whatever QEMU, LXC and hookscripts have printed, so it may be of any size and
//! contain anything.

use crate::base::secret::masked;
use crate::facts::pve::perl::PerlPattern;
use crate::rbd::findings::guard::STILL_ADVISED;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// How many bytes to read from the end of a log. A timeout error contains QEMU's whole command
/// line.
const TAIL: u64 = 256 << 10;
/// How many characters of a line are quoted.
const QUOTED: usize = 200;
/// The prefix of the lines that our own hook prints.
const OWN_LINE: &str = "rbd-preflight: ";
/// What our own hook says when it stops a start.
const OWN_REFUSALS: [&str; 3] = ["start refused", ": start deferred: ", ": not started: "];

/// Lines that cannot be the cause: progress, warnings and follow-up errors.
static NO_CAUSE: PerlPattern = PerlPattern::new(concat!(
    r"^(QEMU: )?(WARN: |kvm: (-\S+ \S+: )?warning: |swtpm_setup: Not overwriting|/dev/rbd\d+$",
    r"|generating cloud-init ISO|Resuming suspended VM|trying to acquire lock|OK$",
    r"|stopping swtpm instance|kvm: .*network script (\S+ )?failed|Use -machine help)",
));
/// An error of LXC, such as `run_buffer: 571 Script exited with status 32`. Each caller adds a line
/// of its own, so the first one is nearest to the cause.
static OF_LXC: PerlPattern = PerlPattern::new(r"^\w+: \d+ ");

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskLog {
    /// The task's output before its error.
    pub said: String,
    /// The error that it ended with.
    pub error: Option<String>,
}

impl TaskLog {
    /// Reads the end of a log; `None` if it cannot be read.
    pub fn read(path: &Path) -> Option<Self> {
        let mut options = std::fs::File::options();
        let mut file = options.read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?;
        let size = file.metadata().ok()?.len();
        if size > TAIL {
            file.seek(SeekFrom::Start(size - TAIL)).ok()?;
        }
        let mut bytes = Vec::new();
        file.take(TAIL).read_to_end(&mut bytes).ok()?;
        Some(Self::parse(&String::from_utf8_lossy(&bytes)))
    }

    /// A hookscript may print the error of another task, so only the end of the log counts.
    fn parse(text: &str) -> Self {
        match text.rsplit_once("TASK ERROR: ").filter(|_| !ends_well(text)) {
            Some((said, error)) => {
                Self { said: said.to_owned(), error: Some(error.trim_end().to_owned()) }
            }
            None => Self { said: text.to_owned(), error: None },
        }
    }

    /// Whether the task has ended with OK or WARNINGS.
    pub fn is_done(&self) -> bool {
        self.error.is_none() && ends_well(&self.said)
    }

    fn has_error(&self, prefix: &str) -> bool {
        self.error.as_ref().is_some_and(|error| error.starts_with(prefix))
    }

    /// The line in which our own hook has refused or deferred the start.
    pub fn own_refusal(&self) -> Option<&str> {
        let is_refusal = |line: &&str| {
            line.starts_with(OWN_LINE) && OWN_REFUSALS.iter().any(|words| line.contains(words))
        };
        self.said.lines().rfind(is_refusal).filter(|_| self.has_error("hookscript error"))
    }

    /// Whether QEMU was started as the target of a live migration. Only then does Proxmox VE prefix
    /// its output (`PVE::QemuServer::vm_start_nolock`).
    pub fn is_of_migration(&self) -> bool {
        self.said.lines().any(|line| line.starts_with("QEMU: "))
    }

    /// The line with the cause, if the error only says that QEMU, LXC or a hookscript failed.
    pub fn cause(&self) -> Option<String> {
        let lines = || {
            let lines = self.said.lines().map(str::trim);
            lines.filter(|line| !line.is_empty() && !line.starts_with(OWN_LINE))
        };
        let last = || lines().rfind(|line| !NO_CAUSE.is_match(line.as_bytes()));
        let cause = if self.has_error("startup for container") {
            lines().find(|line| OF_LXC.is_match(line.as_bytes())).or_else(last)
        } else if self.has_error("hookscript error") {
            self.own_refusal().or_else(last)
        } else if self.error.as_ref()?.contains("QEMU exited") {
            last().or_else(|| lines().rfind(|line| line.contains("network script")))
        } else {
            None
        };
        cause.map(quotable)
    }

    /// Returns the task's error as one line, preceded by its cause if that is on another line.
    pub fn quote_error(&self) -> Option<String> {
        let error = quotable(self.error.as_ref()?);
        Some(self.cause().map_or_else(|| error.clone(), |cause| format!("{cause}; {error}")))
    }
}

fn ends_well(text: &str) -> bool {
    let last = text.trim_end().lines().next_back().unwrap_or_default();
    last.starts_with("TASK OK") || last.starts_with("TASK WARNINGS")
}

/// Returns log text as one short line with keys masked. It also removes the marker that a printed
/// command looks for in the output of `check`, so that quoted text cannot satisfy that recheck.
pub fn quotable(text: &str) -> String {
    let line = masked(&text.split_whitespace().collect::<Vec<_>>().join(" "));
    let line = line.replace(STILL_ADVISED, "…");
    if line.chars().count() <= QUOTED {
        return line;
    }
    let characters: Vec<char> = without_arguments(&line).unwrap_or(line).chars().collect();
    match characters.len().checked_sub(QUOTED / 2).filter(|_| characters.len() > QUOTED) {
        Some(end) => {
            characters[..QUOTED / 2].iter().chain(&['…']).chain(&characters[end..]).collect()
        }
        None => characters.into_iter().collect(),
    }
}

/// Shortens an error to the form `command '/usr/bin/kvm …' failed: got timeout`.
fn without_arguments(error: &str) -> Option<String> {
    let (before, command) = error.split_once("command '")?;
    let (command, why) = command.rsplit_once("' failed: ")?;
    let (program, _) = command.split_once(' ')?;
    Some(format!("{before}command '{program} …' failed: {why}"))
}
