//! Follows `/dev/kmsg` and reports new rbd and libceph messages as they arrive.

use crate::base::reading::Failure;
use crate::facts::krbd::messages::{self, KernelLine};
use crate::read::krbd::kmsg::{self, Mark};
use crate::sys::root::Root;
use anyhow::Error;
use std::thread;
use std::time::Duration;

/// The polling interval. A blocking read would wake up for every kernel line, and few are about
/// rbd.
const PAUSE: Duration = Duration::from_secs(1);

/// An event from following the kernel log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelLogEvent {
    Line(KernelLine),
    Readable,
    Unreadable(Failure),
}

/// Reads the kernel log from the position where it ended when the reader was created.
pub struct Follower {
    root: Root,
    mark: Result<Mark, Failure>,
    /// Whether the log was last reported as readable.
    said: Option<bool>,
}

impl Follower {
    /// Remembers where the log ends now.
    pub fn new(root: &Root) -> Self {
        Self { root: root.clone(), mark: kmsg::mark(root).map_err(failure), said: None }
    }

    /// Follows the log until `hear` returns false. Retries if the log cannot be read.
    pub fn follow(mut self, mut hear: impl FnMut(KernelLogEvent) -> bool) {
        while self.news().into_iter().all(&mut hear) {
            thread::sleep(PAUSE);
            if self.mark.is_err() {
                self.mark = kmsg::mark(&self.root).map_err(failure);
            }
        }
    }

    /// What was written since the last call.
    fn news(&mut self) -> Vec<KernelLogEvent> {
        let read = match &mut self.mark {
            Ok(mark) => mark.since().map_err(failure),
            Err(failure) => Err(failure.clone()),
        };
        let was_readable = self.said.replace(read.is_ok());
        match read {
            Ok(lines) => {
                let lines = lines
                    .iter()
                    .filter_map(|line| messages::parse(&line.text))
                    .map(KernelLogEvent::Line);
                (was_readable != Some(true))
                    .then_some(KernelLogEvent::Readable)
                    .into_iter()
                    .chain(lines)
                    .collect()
            }
            Err(failure) => {
                self.mark = Err(failure.clone());
                if was_readable == Some(false) {
                    Vec::new()
                } else {
                    vec![KernelLogEvent::Unreadable(failure)]
                }
            }
        }
    }
}

fn failure(error: Error) -> Failure {
    let errno =
        error.root_cause().downcast_ref::<std::io::Error>().and_then(std::io::Error::raw_os_error);
    match errno {
        Some(errno) => Failure::errno("follow /dev/kmsg", errno),
        None => Failure::new("follow /dev/kmsg", format!("{error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    fn write(root: &Root, line: &str) {
        let mut log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(root.path("/dev/kmsg"))
            .unwrap();
        writeln!(log, "4,1,1,-;{line}").unwrap();
    }

    #[test]
    fn what_is_written_after_the_reader_was_made_is_heard() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        std::fs::create_dir(root.path("/dev")).unwrap();
        write(&root, "rbd: rbd0: write result -5");
        let mut follower = Follower::new(&root);
        write(&root, "rbd: rbd1: write result -5");
        write(&root, "rbd: something else");
        let news = follower.news();
        assert_eq!(news.len(), 2, "{news:?}");
        assert_eq!(news.first(), Some(&KernelLogEvent::Readable));
        assert_eq!(follower.news(), []);
    }

    #[test]
    fn a_log_that_cannot_be_read_is_said_once_and_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let mut follower = Follower::new(&root);
        let unreadable = KernelLogEvent::Unreadable(Failure::errno("follow /dev/kmsg", 2));
        assert_eq!(follower.news(), [unreadable]);
        assert_eq!(follower.news(), []);
        std::fs::create_dir(root.path("/dev")).unwrap();
        write(&root, "rbd: rbd0: write result -5");
        follower.mark = kmsg::mark(&root).map_err(failure);
        assert_eq!(follower.news(), [KernelLogEvent::Readable]);
    }
}
