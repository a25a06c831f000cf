//! Spawns child processes, captures their output and enforces their deadlines.

use crate::base::command::Command;
use crate::base::secret::masked;
use crate::sys::process::{Outcome, Runner, STDERR_TAIL, STDOUT_LIMIT, Status, Stream};
use crate::sys::retry::until;
use crate::sys::shutdown;
use anyhow::{Context, Result, anyhow};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// How often to check whether a child has exited while its pipes are still open.
const TICK: Duration = Duration::from_millis(20);
/// How long to keep reading after the child has exited. A grandchild may hold the pipes open
/// forever.
const DRAIN: Duration = Duration::from_secs(1);
/// How long to wait for a killed child to exit. In uninterruptible sleep it does not.
const KILL: Duration = Duration::from_secs(5);
/// Runs its arguments as a command that [`Command::finishes_system_call`]. When its input closes, a
/// subshell stops the command, and kills the group 3 s later. A stop does not interrupt the
/// kernel's waits for Ceph. The group keeps the command's PID from being reused.
const STOP_THEN_KILL: &str = r#"exec 3<&0 </dev/null
(trap '' HUP; read -r _ <&3; kill -STOP $$ || exit; command -p sleep 3; kill -KILL 0) >&- 2>&- &
exec "$@" 3<&-"#;
/// An upper bound for the length of a base64 key, in bytes.
const LONGEST_KEY: usize = 256;
/// Searched after `PATH`, which may lack the sbin directories under `su` or in a daemon.
const USUAL_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs commands on this machine.
///
/// Each command gets its own process group, and dies with this process, even on SIGKILL: by
/// [`STOP_THEN_KILL`], or else by `setpriv --pdeathsig`. The kernel sends the latter's signal when
/// the *thread* that spawned the child exits. `run` blocks that thread until the child is gone, so
/// the signal never comes early.
#[derive(Debug, Clone, Copy, Default)]
pub struct System;

impl Runner for System {
    fn run_watched(
        &self,
        command: &Command,
        watch: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<Outcome> {
        let started = Instant::now();
        log::debug!("runs {}", command.display());
        let mut group = ProcessGroup::spawn(command)?;
        let events = group.pump(command.stdin.clone())?;
        let mut output = Output::default();
        let deadline =
            started.checked_add(command.deadline).unwrap_or(started + Duration::from_hours(24));
        let cut_off = || command.can_be_cut_off && shutdown::cuts_off();
        let mut ended = group.collect(&events, &mut output, watch, (deadline, &cut_off))?;
        let timed_out = ended.is_none();
        let is_interrupted = cut_off() && Instant::now() < deadline;
        if timed_out {
            if is_interrupted && command.finishes_system_call {
                drop(group.child.stdin.take());
            } else {
                group.kill();
            }
            ended =
                group.collect(&events, &mut output, watch, (Instant::now() + KILL, &|| false))?;
        }
        let stderr_tail = output.stderr_tail();
        let outcome = Outcome {
            command: command.display(),
            // If the child exited just before we killed it, report its real status.
            status: match ended {
                Some(end) if !timed_out || end.signal() != Some(Signal::SIGKILL as i32) => {
                    status(end)
                }
                _ if is_interrupted => Status::Interrupted,
                _ => Status::TimedOut,
            },
            stdout: output.stdout,
            stdout_truncated: output.truncated,
            stderr_tail,
            duration: started.elapsed(),
            survived_kill: ended.is_none(),
        };
        let Outcome { command, status, duration, .. } = &outcome;
        log::debug!("{command}: {status} after {} ms", duration.as_millis());
        Ok(outcome)
    }
}

/// A running child and its process group. Dropping it before the child has exited kills the group.
struct ProcessGroup {
    child: Child,
    reaped: bool,
}

/// A piece of output, sent by a reader thread.
type Chunk = (Stream, Vec<u8>);

#[derive(Default)]
struct Output {
    stdout: Vec<u8>,
    truncated: bool,
    stderr: Vec<u8>,
    stderr_truncated: bool,
}

impl ProcessGroup {
    fn spawn(command: &Command) -> Result<Self> {
        let (program, args) = command_line(command)?;
        let mut process = std::process::Command::new(program);
        process.args(args).process_group(0).env("LC_ALL", "C");
        process.envs(command.env.iter().map(|(name, value)| (name, value)));
        let has_pipe = command.stdin.is_some() || command.finishes_system_call;
        process.stdin(if has_pipe { Stdio::piped() } else { Stdio::null() });
        process.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = process.spawn().with_context(|| format!("cannot run {}", command.display()))?;
        Ok(Self { child, reaped: false })
    }

    /// Starts the threads that feed stdin and read stdout and stderr. Each ends when its pipe
    /// closes, so it lingers if a grandchild holds the pipe open.
    fn pump(&mut self, input: Option<Vec<u8>>) -> Result<Receiver<Chunk>> {
        let (sender, events) = sync_channel(64);
        if let Some(pipe) = self.child.stdout.take() {
            let sender = sender.clone();
            thread::Builder::new().spawn(move || pump(Stream::Stdout, pipe, &sender))?;
        }
        if let Some(pipe) = self.child.stderr.take() {
            thread::Builder::new().spawn(move || pump(Stream::Stderr, pipe, &sender))?;
        }
        let pipe = self.child.stdin.take_if(|_| input.is_some());
        if let Some(mut pipe) = pipe
            && let Some(input) = input
        {
            // Ignore write errors: a child need not read its input, and reports any problem itself.
            thread::Builder::new().spawn(move || drop(pipe.write_all(&input)))?;
        }
        Ok(events)
    }

    /// Collects output until the child has exited and either its pipes are closed or [`DRAIN`] has
    /// passed. Returns `None` if it is still running at `limit`, or when `cut_off` returns true.
    fn collect(
        &mut self,
        events: &Receiver<Chunk>,
        output: &mut Output,
        watch: &mut dyn FnMut(Stream, &[u8]),
        (mut limit, cut_off): (Instant, &dyn Fn() -> bool),
    ) -> Result<Option<ExitStatus>> {
        let mut ended = None;
        let mut open = true;
        loop {
            if ended.is_none() {
                ended = self.child.try_wait().context("cannot learn how a command ended")?;
                if ended.is_some() {
                    self.reaped = true;
                    limit = Instant::now() + DRAIN;
                }
            }
            let left = limit.saturating_duration_since(Instant::now());
            if left.is_zero() || (ended.is_some() && !open) || (ended.is_none() && cut_off()) {
                return Ok(ended);
            }
            if !open {
                // The child closed its output, most likely because it is just ending.
                thread::sleep(left.min(Duration::from_millis(1)));
                continue;
            }
            match events.recv_timeout(left.min(TICK)) {
                Ok((stream, bytes)) => {
                    output.take(stream, &bytes);
                    watch(stream, &bytes);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => open = false,
            }
        }
    }

    /// Kills the child's process group. The child is not reaped yet, so its PID cannot have been
    /// reused.
    fn kill(&self) {
        if let Ok(pid) = i32::try_from(self.child.id()) {
            // This fails only if the group is already gone.
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if self.reaped {
            return;
        }
        self.kill();
        let has_ended = || !matches!(self.child.try_wait(), Ok(None));
        until(Duration::from_millis(200), Duration::from_millis(1), has_ended);
    }
}

impl Output {
    fn take(&mut self, stream: Stream, bytes: &[u8]) {
        match stream {
            Stream::Stdout => {
                let room = STDOUT_LIMIT - self.stdout.len();
                self.truncated |= bytes.len() > room;
                self.stdout.extend_from_slice(&bytes[..bytes.len().min(room)]);
            }
            Stream::Stderr => {
                self.stderr.extend_from_slice(bytes);
                let surplus = self.stderr.len().saturating_sub(STDERR_TAIL + 2 * LONGEST_KEY);
                self.stderr_truncated |= surplus > 0;
                self.stderr.drain(..surplus);
            }
        }
    }

    /// Returns the end of standard error, sanitized and with keys masked.
    fn stderr_tail(&self) -> String {
        // Truncated output may begin with the second half of a key, which no pattern would match.
        let cut = if self.stderr_truncated { LONGEST_KEY } else { 0 };
        let whole = self.stderr.get(cut..).unwrap_or_default();
        let text = masked(&printable(whole));
        let surplus = text.len().saturating_sub(STDERR_TAIL);
        text[text.ceil_char_boundary(surplus)..].to_owned()
    }
}

/// Forwards data from a pipe until EOF, or until the receiver is dropped.
fn pump(stream: Stream, mut pipe: impl Read, events: &SyncSender<Chunk>) {
    let mut buffer = [0; 16 << 10];
    loop {
        match pipe.read(&mut buffer) {
            Ok(0) => return,
            Ok(n) if events.send((stream, buffer[..n].to_vec())).is_err() => return,
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(_) => return,
        }
    }
}

fn status(ended: ExitStatus) -> Status {
    match (ended.code(), ended.signal()) {
        (Some(code), _) => Status::Exit(code),
        (None, signal) => Status::Signal(signal.unwrap_or_default()),
    }
}

/// Makes output safe for a terminal: carriage returns (progress lines) become newlines, and control
/// characters other than newline and tab become `?`.
fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n").replace('\r', "\n");
    text.chars().map(|c| if c.is_control() && c != '\n' && c != '\t' { '?' } else { c }).collect()
}

/// Returns the executable and its arguments, wrapped so that it ends with this process.
fn command_line(command: &Command) -> Result<(PathBuf, Vec<OsString>)> {
    let program = find(&command.program).ok_or_else(|| anyhow!(not_found(&command.program)))?;
    let (wrapper, words) = match command.finishes_system_call {
        true => ("sh", ["-c", STOP_THEN_KILL, "sh"]),
        false => ("setpriv", ["--pdeathsig", "KILL", "--"]),
    };
    let Some(wrapper) = find(wrapper) else { return Ok((program, command.args.clone())) };
    let mut args: Vec<OsString> = words.map(OsString::from).into();
    args.push(program.into_os_string());
    args.extend_from_slice(&command.args);
    Ok((wrapper, args))
}

/// Looks for a program in `PATH`, then in the standard directories.
pub fn find(program: &str) -> Option<PathBuf> {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(if path.is_empty() { "" } else { ":" });
    path.push(USUAL_PATH);
    which::which_in(program, Some(path), "/").ok()
}

fn not_found(program: &str) -> String {
    let install = package(program).map(|package| format!(": install the package {package}"));
    format!("there is no program `{program}` here{}", install.unwrap_or_default())
}

fn package(program: &str) -> Option<&'static str> {
    Some(match program {
        "rbd" | "ceph" | "rados" | "ceph-conf" => "ceph-common",
        "qm" => "qemu-server",
        "pct" => "pve-container",
        "pvesm" => "libpve-storage-perl",
        "pvesh" | "pvenode" => "pve-manager",
        "pvecm" => "pve-cluster",
        "ha-manager" => "pve-ha-manager",
        "modprobe" => "kmod",
        "udevadm" => "udev",
        "setpriv" => "util-linux",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{HANG, wait_until};
    use nix::sys::signal::kill;
    use std::path::Path;

    fn sh(script: &str) -> Command {
        Command::new("sh").args(["-c", script]).deadline(2 * HANG)
    }

    fn run(command: &Command) -> Outcome {
        System.run(command).unwrap()
    }

    const POLL: Duration = Duration::from_millis(20);

    /// Waits until the process is gone (or dead and not reaped).
    fn gone(pid: &str) -> bool {
        until(HANG, POLL, || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            stat.is_empty() || stat.contains(") Z ")
        })
    }

    fn await_file(file: &Path) -> String {
        let read = || std::fs::read_to_string(file).unwrap_or_default();
        assert!(until(HANG, POLL, || read().ends_with('\n')), "no {}", file.display());
        read().trim().to_owned()
    }

    #[test]
    fn what_a_command_writes_and_how_it_ends_come_back() {
        for (script, status, stdout, stderr) in [
            ("echo out; echo err >&2; exit 108", Status::Exit(108), "out\n", "err\n"),
            ("kill -TERM $$", Status::Signal(15), "", ""),
            ("echo $LC_ALL $ADDED; cat", Status::Exit(0), "C yes\n", ""),
            ("exec >&- 2>&-; sleep 0.3; exit 4", Status::Exit(4), "", ""),
            // A grandchild keeps the pipes for as long as this process lives.
            (
                "echo done; setsid tail -f /dev/null --pid=$PPID & exit 3",
                Status::Exit(3),
                "done\n",
                "",
            ),
        ] {
            let outcome = run(&sh(script).env("ADDED", "yes"));
            let expected = (status, stderr);
            assert_eq!((outcome.status, outcome.stderr_tail.as_str()), expected, "{script}");
            assert_eq!(String::from_utf8_lossy(&outcome.stdout), stdout, "{script}");
            assert!(outcome.duration < HANG, "{script}: {:?}", outcome.duration);
        }
    }

    #[test]
    fn a_command_reads_what_it_is_given_and_need_not() {
        let much = vec![b'x'; 1 << 20];
        assert_eq!(run(&sh("cat").stdin(much.clone())).stdout, much);
        assert_eq!(run(&sh("true").stdin(much)).status, Status::Exit(0));
    }

    #[test]
    fn the_whole_group_is_killed_at_the_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 1000 & echo $! >{}; echo begun; wait", file.display());
        // On a busy machine, the deadline may come before the shell has begun.
        let mut deadline = Duration::from_millis(250);
        wait_until("the shell begins before the deadline", || {
            deadline *= 2;
            let outcome = run(&sh(&script).deadline(deadline));
            assert_eq!(outcome.status, Status::TimedOut);
            assert!(!outcome.survived_kill && outcome.duration < HANG);
            outcome.stdout == b"begun\n"
        });
        assert!(gone(&await_file(&file)));
    }

    #[test]
    fn output_is_bounded_and_the_child_is_not_blocked_by_it() {
        let script =
            "head -c 20000000 /dev/zero; head -c 9000 /dev/zero | tr '\\0' x >&2; echo end >&2";
        let outcome = run(&sh(script));
        assert_eq!(outcome.status, Status::Exit(0));
        assert!(outcome.stdout_truncated && outcome.stdout.len() == STDOUT_LIMIT);
        assert_eq!(outcome.stderr_tail.len(), STDERR_TAIL);
        assert!(outcome.stderr_tail.ends_with("xend\n"));
    }

    #[test]
    fn progress_is_handed_over_as_it_comes() {
        let mut seen = Vec::new();
        let say = "printf 'Object Map Rebuild: 10%% complete...\\r' >&2";
        let dir = tempfile::tempdir().unwrap();
        let heard = dir.path().join("heard");
        let wait = format!("until [ -e {} ]; do sleep 0.05; done", heard.display());
        let command = sh(&format!("{say}; {wait}; printf 'done.\\n' >&2"));
        let mut watch = |stream, bytes: &[u8]| {
            seen.push((stream, String::from_utf8_lossy(bytes).into_owned()));
            std::fs::write(&heard, "").unwrap();
        };
        let outcome = System.run_watched(&command, &mut watch).unwrap();
        assert_eq!(seen[0], (Stream::Stderr, "Object Map Rebuild: 10% complete...\r".to_owned()));
        assert_eq!(seen.len(), 2);
        assert_eq!(outcome.stderr_tail, "Object Map Rebuild: 10% complete...\ndone.\n");
    }

    #[test]
    fn no_key_is_kept_of_what_was_said_nor_a_part_of_one() {
        let key = "AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==";
        let said = run(&sh(&format!("echo 'type=key val={key}: Malformed input' >&2"))).stderr_tail;
        assert_eq!(said, "type=key val=***\n");
        // What is kept begins somewhere within the key, and masking what follows makes room for it.
        let kept = STDERR_TAIL + 2 * LONGEST_KEY;
        let secrets = format!("\nsecret={}", "0".repeat(100)).repeat(10);
        for first in (0..key.len()).step_by(5) {
            let plain = kept - (key.len() - first) - secrets.len();
            let fill = format!("head -c {plain} /dev/zero | tr '\\0' '\\n' >&2");
            let said = run(&sh(&format!("printf '{key}{secrets}' >&2; {fill}"))).stderr_tail;
            assert!(said.contains("secret=***"), "from {first}: {said:.60}");
            assert!(!said.contains(&key[30..]), "from {first}: {said:.60}");
        }
    }

    #[test]
    fn terminal_escapes_in_stderr_are_harmless() {
        assert_eq!(printable(b"a\x1b[2Jb\tc\r\nd\xff"), "a?[2Jb\tc\nd\u{fffd}");
    }

    #[test]
    fn a_missing_program_names_its_package() {
        assert!(not_found("rbd").ends_with("install the package ceph-common"));
        let said = System.run(&Command::new("no-such-program")).unwrap_err().to_string();
        assert_eq!(said, "there is no program `no-such-program` here");
    }

    #[test]
    fn a_watcher_that_panics_leaves_no_child() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let command = sh(&format!("echo $$ >{}; echo go; exec sleep 1000", file.display()));
        let result = std::panic::catch_unwind(|| {
            System.run_watched(&command, &mut |_, _| panic!("on purpose"))
        });
        assert!(result.is_err());
        assert!(gone(&await_file(&file)));
    }

    /// Not a test: the process that the next tests end.
    #[test]
    #[ignore = "run by the tests that call parent_and_child"]
    fn parent_to_be_ended() {
        let Some(file) = std::env::var_os("RBD_PREFLIGHT_TEST_PID_FILE") else { return };
        let command = sh(&format!("echo $$ >{}; exec sleep 1000", Path::new(&file).display()));
        let finishes = std::env::var("RBD_PREFLIGHT_TEST_FINISHES").unwrap() == "true";
        let command = if finishes { command.finishes_system_call() } else { command };
        let _work = shutdown::delay_shutdown();
        shutdown::on_signal(|| shutdown::await_work(HANG));
        let said = format!("ended as {:?}\n", run(&command.can_be_cut_off()).status);
        std::io::stdout().write_all(said.as_bytes()).unwrap();
    }

    /// Returns a process that runs a command, and that command's PID.
    fn parent_and_child(finishes: bool) -> (Child, String) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let parent = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "sys::process::system::tests::parent_to_be_ended", "--ignored"])
            .env("RBD_PREFLIGHT_TEST_PID_FILE", &file)
            .env("RBD_PREFLIGHT_TEST_FINISHES", finishes.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        (parent, await_file(&file))
    }

    #[test]
    fn a_child_dies_with_us_even_if_we_are_killed() {
        let (mut parent, pid) = parent_and_child(false);
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert!(gone(&pid), "process {pid} outlived its parent");
    }

    #[test]
    fn a_child_that_finishes_its_system_call_is_stopped_before_it_dies() {
        for signal in [Signal::SIGKILL, Signal::SIGTERM] {
            let (parent, pid) = parent_and_child(true);
            // The kernel hangs up a group that becomes orphaned while a member is stopped. That is
            // harmless, because a stopped process is in no system call, but it would hide the stop.
            // With a child of ours in it, the group is not orphaned.
            let mut member = std::process::Command::new("sleep")
                .arg("1000")
                .process_group(pid.parse().unwrap())
                .spawn()
                .unwrap();
            kill(Pid::from_raw(parent.id().try_into().unwrap()), signal).unwrap();
            let stat = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
            assert!(until(HANG, POLL, || stat().contains(") T ")), "{signal}");
            assert!(gone(&pid), "process {pid} outlived its parent");
            assert_eq!(member.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
            let said = String::from_utf8(parent.wait_with_output().unwrap().stdout).unwrap();
            assert_eq!(said.contains("ended as Interrupted"), signal == Signal::SIGTERM, "{said}");
        }
    }

    #[test]
    fn a_child_that_finishes_its_system_call_keeps_its_status_and_deadline() {
        let status = |command: Command| run(&command.finishes_system_call()).status;
        assert_eq!(status(sh("cat; sleep 0.3; exit 108")), Status::Exit(108));
        assert_eq!(status(sh("kill -TERM $$")), Status::Signal(15));
        assert_eq!(status(sh("exec sleep 1000").deadline(POLL)), Status::TimedOut);
    }
}
