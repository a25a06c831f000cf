//! A QMP client for querying and controlling a running VM's QEMU, over the socket that Proxmox VE
//! creates for each VM (`PVE::QemuServer::Monitor`).
//!
//! QEMU serves one client at a time, and Proxmox VE only waits a few seconds for its turn. A
//! connection is therefore used for a few commands and then closed, and nothing else is read while
//! it is open.

use crate::base::reading::Failure;
use crate::journal::permit::Permit;
use crate::read::pve::qmp_answers::{BlockGraph, StatusInfo};
use crate::sys::root::Root;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// The maximum size of a reply, in bytes. A VM with 30 disks replies with 100 KB.
const MAX_REPLY_BYTES: usize = 16 << 20;
/// The interval between connection attempts.
const POLL: Duration = Duration::from_millis(20);

/// Why a question has no answer.
#[derive(Debug)]
pub enum Unanswered {
    /// The question was not sent, because it could freeze the guest.
    WouldReadDisks(Failure),
    /// QEMU's answer has an unknown format.
    NotUnderstood(Failure),
    /// QEMU returned an error, or did not answer.
    Failed(Failure),
}

impl From<Unanswered> for Failure {
    fn from(unanswered: Unanswered) -> Self {
        match unanswered {
            Unanswered::WouldReadDisks(failure)
            | Unanswered::NotUnderstood(failure)
            | Unanswered::Failed(failure) => failure,
        }
    }
}

/// A change that QEMU makes. Only `change::permitted` may implement this.
pub trait ByQemu {
    /// Whether this QMP command is part of the change.
    fn needs(&self, command: &str) -> bool;
}

/// Proof that the headers of a VM's images have just answered. Only
/// [`crate::read::qemu_headers::read_headers`] makes one. Use it at once.
pub struct AnsweredHeaders(pub(in crate::read) ());

/// Everything that QEMU may be asked without a permit.
///
/// QEMU answers in its main loop, with its global lock held. If a question makes it wait for a
/// disk, the guest freezes until that disk answers, whether or not we are still waiting.
/// docs/development/interfaces.md says what each question can wait for. Read QEMU's source before
/// you add one.
#[derive(Clone, Copy)]
pub enum Question<'a> {
    Version,
    Status,
    Jobs,
    /// The drives with their counters, but without their images.
    /// Proxmox VE's pvestatd asks this too.
    BlockStats,
    /// The names of the block nodes, and how they are linked.
    BlockGraph,
    /// What the device with this ID does when a write fails.
    WriteErrorPolicy(&'a str),
    /// What it does when a read fails.
    ReadErrorPolicy(&'a str),
    /// The drives with their images. librbd first rereads each header that has changed.
    Block(&'a AnsweredHeaders),
    /// All block nodes with their files. QEMU also reads the start of each RBD image, so this is
    /// refused unless the VM is paused.
    NamedBlockNodes(&'a AnsweredHeaders),
}

impl Question<'_> {
    pub fn command(self) -> &'static str {
        match self {
            Self::Version => "query-version",
            Self::Status => "query-status",
            Self::Jobs => "query-jobs",
            Self::BlockStats => "query-blockstats",
            Self::BlockGraph => "x-debug-query-block-graph",
            Self::WriteErrorPolicy(_) | Self::ReadErrorPolicy(_) => "qom-get",
            Self::Block(_) => "query-block",
            Self::NamedBlockNodes(_) => "query-named-block-nodes",
        }
    }

    /// Reads an answer into one of the types in [`super::qmp_answers`].
    pub fn parse<T: DeserializeOwned>(self, answer: Value) -> Result<T, Failure> {
        let what = format!("run QEMU's command {}", self.command());
        // The parser's own message could quote a file's name, which may hold a key.
        serde_json::from_value(answer)
            .map_err(|_| Failure::new(what, "the answer is not understood"))
    }

    fn arguments(self) -> Value {
        let (device, property) = match self {
            Self::WriteErrorPolicy(device) => (device, "werror"),
            Self::ReadErrorPolicy(device) => (device, "rerror"),
            _ => return json!({}),
        };
        json!({ "path": format!("/machine/peripheral/{device}"), "property": property })
    }
}

/// A connection to a VM's QEMU.
pub struct Qmp {
    stream: UnixStream,
    /// Received bytes that do not form a complete line yet.
    rest: Vec<u8>,
    /// The deadline for everything on this connection.
    end: Instant,
}

impl Qmp {
    /// Connects to a VM's QEMU. `limit` covers both the connection and all commands sent over it.
    ///
    /// # Errors
    /// Fails if the socket is missing, or if QEMU does not respond because it is serving another
    /// client or is blocked on a disk.
    pub fn connect(root: &Root, vmid: u32, limit: Duration) -> Result<Self, Failure> {
        let what = || format!("ask QEMU of guest {vmid}");
        let path = root.path(format!("/var/run/qemu-server/{vmid}.qmp"));
        let end = Instant::now() + limit;
        let stream = loop {
            match connect_now(&path) {
                // The listen backlog is full.
                Err(Errno::EAGAIN) if Instant::now() < end => std::thread::sleep(POLL),
                Err(Errno::EAGAIN) => return Err(no_answer(what())),
                connected => {
                    break connected.map_err(|errno| Failure::errno(what(), errno as i32))?;
                }
            }
        };
        let mut qmp = Self { stream, rest: Vec::new(), end };
        // The greeting.
        qmp.line(&what())?;
        qmp.execute("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Asks a question and returns the answer.
    ///
    /// # Errors
    /// Fails if the question could freeze the guest, or if QEMU returns an error or times out.
    pub fn ask<T: DeserializeOwned>(&mut self, question: Question<'_>) -> Result<T, Failure> {
        self.try_ask(question).map_err(Failure::from)
    }

    /// Like [`Self::ask`], for a caller that has to know why there is no answer.
    pub fn try_ask<T: DeserializeOwned>(
        &mut self,
        question: Question<'_>,
    ) -> Result<T, Unanswered> {
        let reads_data = match question {
            Question::NamedBlockNodes(_) => true,
            Question::Block(_) => {
                self.try_ask::<BlockGraph>(Question::BlockGraph)?.has_drive_without_format()
            }
            _ => false,
        };
        // Proxmox VE cannot resume the VM while this connection is open.
        if reads_data && !self.is_paused()? {
            let what = format!("run QEMU's command {}", question.command());
            let why = "it would read the disks of a guest that is not paused";
            return Err(Unanswered::WouldReadDisks(Failure::new(what, why)));
        }
        let answer =
            self.execute(question.command(), question.arguments()).map_err(Unanswered::Failed)?;
        question.parse(answer).map_err(Unanswered::NotUnderstood)
    }

    fn is_paused(&mut self) -> Result<bool, Unanswered> {
        let StatusInfo { status } = self.try_ask(Question::Status)?;
        Ok(["paused", "io-error"].contains(&status.as_str()))
    }

    /// Runs a command that is part of the permitted change.
    ///
    /// # Errors
    /// Fails if QEMU returns an error or times out. After a timeout, the command may or may not
    /// have been carried out.
    pub fn change(
        &mut self,
        permit: &Permit<impl ByQemu>,
        command: &str,
        arguments: Value,
    ) -> Result<Value, Failure> {
        if !permit.change().needs(command) {
            let what = format!("run QEMU's command {command}");
            return Err(Failure::new(what, "the permit is for another change"));
        }
        self.execute(command, arguments)
    }

    /// Sends a command and returns its result, skipping events.
    fn execute(&mut self, command: &str, arguments: Value) -> Result<Value, Failure> {
        let what = format!("run QEMU's command {command}");
        let line = json!({ "execute": command, "arguments": arguments }).to_string() + "\n";
        let left = self.left(&what)?;
        let sent = self.stream.set_write_timeout(Some(left));
        sent.and_then(|()| self.stream.write_all(line.as_bytes()))
            .map_err(|error| Failure::io(what.clone(), &error))?;
        loop {
            let mut answer = self.line(&what)?;
            if let Some(value) = answer.get_mut("return") {
                return Ok(value.take());
            }
            if let Some(description) = answer["error"]["desc"].as_str() {
                return Err(Failure::new(what, description));
            }
        }
    }

    fn left(&self, what: &str) -> Result<Duration, Failure> {
        let left = self.end.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(no_answer(what)) } else { Ok(left) }
    }

    /// Reads one line, which is one JSON object.
    fn line(&mut self, what: &str) -> Result<Value, Failure> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                return serde_json::from_slice(&line)
                    .map_err(|error| Failure::new(what, error.to_string()));
            }
            if self.rest.len() > MAX_REPLY_BYTES {
                return Err(Failure::new(what, "the answer has no end"));
            }
            let left = self.left(what)?;
            let mut part = [0; 4096];
            let limited = self.stream.set_read_timeout(Some(left));
            match limited.and_then(|()| self.stream.read(&mut part)) {
                Ok(0) => return Err(Failure::new(what, "QEMU has closed the connection")),
                Ok(count) => self.rest.extend_from_slice(&part[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(no_answer(what)),
                Err(error) => return Err(Failure::io(what, &error)),
            }
        }
    }
}

/// Connects without blocking, because a blocked `connect` could not be cancelled. Fails with EAGAIN
/// if it would block.
fn connect_now(path: &Path) -> Result<UnixStream, Errno> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(socket.as_raw_fd(), &UnixAddr::new(path)?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false).map_err(|_| Errno::last())?;
    Ok(stream)
}

fn no_answer(what: impl Into<String>) -> Failure {
    Failure::new(what, "QEMU does not answer: another client asks it, or it waits for a disk")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_qemu_that_takes_no_connection_does_not_answer() {
        let (_directory, root) = tree(&[("/var/run/qemu-server/x", "")]);
        let path = root.path("/var/run/qemu-server/516.qmp");
        let _hangs = UnixListener::bind(&path).unwrap();
        // Fill the listen backlog.
        let waiting: Vec<UnixStream> = std::iter::from_fn(|| connect_now(&path).ok()).collect();
        assert!(!waiting.is_empty());
        let failure = Qmp::connect(&root, 516, Duration::from_millis(100)).err().unwrap();
        assert!(failure.to_string().contains("does not answer"), "{failure}");
    }

    /// A QEMU that answers each command with the next of these lines.
    fn qemu(answers: &'static [&'static str]) -> (tempfile::TempDir, Root) {
        let (directory, root) = tree(&[("/var/run/qemu-server/x", "")]);
        let listener = UnixListener::bind(root.path("/var/run/qemu-server/516.qmp")).unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"{\"QMP\": {}}\r\n").unwrap();
            let mut commands = BufReader::new(stream.try_clone().unwrap()).lines();
            for answer in ["{\"return\": {}}"].iter().chain(answers) {
                if commands.next().is_none() {
                    return;
                }
                stream.write_all(format!("{answer}\r\n").as_bytes()).unwrap();
            }
            // It keeps the connection open and sends nothing more.
            commands.for_each(drop);
        });
        (directory, root)
    }

    #[test]
    fn an_answer_is_told_from_an_event_and_from_a_refusal() {
        let (_directory, root) = qemu(&[
            "{\"event\": \"STOP\"}\r\n{\"return\": {\"status\": \"io-error\"}}",
            "{\"error\": {\"desc\": \"no\"}}",
        ]);
        let mut qmp = Qmp::connect(&root, 516, crate::testing::HANG).unwrap();
        assert_eq!(qmp.ask::<StatusInfo>(Question::Status).unwrap().status, "io-error");
        assert_eq!(qmp.execute("cont", json!({})).unwrap_err().message, "no");
    }

    #[test]
    fn a_question_that_reads_data_is_only_sent_to_a_paused_vm() {
        const RUNNING: &str = r#"{"return": {"status": "running"}}"#;
        const PAUSED: &str = r#"{"return": {"status": "io-error"}}"#;
        const ANSWER: &str = r#"{"return": []}"#;
        const BARE: &str = r#"{"return": {"edges": [{"name": "root", "parent": 1, "child": 2}]}}"#;
        const RAW: &str = concat!(
            r#"{"return": {"edges": [{"name": "root", "parent": 1, "child": 2},"#,
            r#"{"name": "file", "parent": 2, "child": 3}]}}"#
        );
        let headers = AnsweredHeaders(());
        let (nodes, block) = (Question::NamedBlockNodes(&headers), Question::Block(&headers));
        let cases: [(Question, &[&str], bool); 5] = [
            (nodes, &[RUNNING, ANSWER], false),
            (nodes, &[PAUSED, ANSWER], true),
            (block, &[RAW, ANSWER], true),
            (block, &[BARE, RUNNING, ANSWER], false),
            (block, &[BARE, PAUSED, ANSWER], true),
        ];
        for (question, answers, is_sent) in cases {
            let (_directory, root) = qemu(answers);
            let answer = Qmp::connect(&root, 516, crate::testing::HANG).unwrap().try_ask(question);
            assert_eq!(matches!(answer, Err(Unanswered::WouldReadDisks(_))), !is_sent);
            assert_eq!(answer.ok(), is_sent.then(|| json!([])), "{answers:?}");
        }
    }

    #[test]
    fn who_does_not_answer_is_not_waited_for() {
        let (_directory, root) = qemu(&[]);
        // The greeting has to arrive within this time too, even on a busy machine.
        let mut qmp = Qmp::connect(&root, 516, Duration::from_secs(5)).unwrap();
        let failure = qmp.ask::<StatusInfo>(Question::Status).unwrap_err();
        assert!(failure.message.contains("does not answer"));
        assert!(Qmp::connect(&root, 517, Duration::from_secs(1)).is_err());
    }
}
