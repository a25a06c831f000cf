//! Shared helpers for the tests on a real Ceph: the lab, its commands, unique names, a live writer.
// Each test file uses only some of the helpers, and a helper that fails must fail the test.
#![allow(dead_code, clippy::unwrap_used)]

pub mod fault;
pub mod guest;
pub mod kernel;
pub mod link;
pub mod model;
pub mod node;
pub mod permit;
pub mod watch_unit;

use rbd_preflight::facts::pve::connection::Connection;
use rbd_preflight::rbd::spec::Spec;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A number that no other test process on the same lab has. `tests/lab/run-tests` numbers its
/// processes, because a long run meets the same process ID twice.
pub fn process_number() -> u32 {
    let number = std::env::var("RBD_PREFLIGHT_TEST_NUMBER");
    number.map_or_else(|_| std::process::id(), |number| number.parse().unwrap())
}

/// How long a test waits before it takes something for hung. This says nothing about speed, which
/// `tests/scripts/bench` measures. To show that a run does not wait for something, make that wait
/// longer than this, as [`node::PATIENT`] does.
pub const HANG: Duration = Duration::from_mins(3);

/// A name that no other test and no other run uses.
pub fn unique(what: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("{what}-{}-{}", process_number(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// An image in the pool `rbd`.
pub fn spec(image: &str) -> Spec {
    Spec { pool: "rbd".to_owned(), namespace: None, image: image.to_owned() }
}

/// Polls until `yes` returns true. After `limit`, it panics with a message that includes `what`.
pub fn wait_until(what: &str, limit: Duration, mut yes: impl FnMut() -> bool) {
    let until = Instant::now() + limit;
    let mut asked = Instant::now();
    while !yes() {
        assert!(Instant::now() < until, "not within {limit:?}: {what}");
        // An expensive question would otherwise take the processor from what it waits for.
        let pause = 3 * asked.elapsed();
        std::thread::sleep(pause.clamp(Duration::from_millis(200), Duration::from_millis(1500)));
        asked = Instant::now();
    }
}

/// Waits until this process has closed its cluster connections. The tool leaves that to a
/// background thread and to `_exit`. A test process runs destructors when it exits, and Ceph's
/// threads must be gone by then. The wait ends after two seconds, because other tests may have
/// connections open; the last test to finish runs alone.
pub fn until_closed() {
    let until = Instant::now() + Duration::from_secs(2);
    while threads().iter().any(|name| name == "ceph\n") && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The names of this process's threads.
fn threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    tasks
        .flatten()
        .filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok())
        .collect()
}

/// Writes a script that can be executed immediately. A separate process does the writing. If this
/// one did, a child forked by a concurrent test could briefly inherit the open file, and running
/// the script would fail (error 26, ETXTBSY, Text file busy).
pub fn executable(path: &Path, text: &str) {
    let mut install = Command::new("install");
    install.args(["-D", "-m", "755", "/dev/stdin"]).arg(path).stdin(Stdio::piped());
    let mut child = install.spawn().unwrap();
    child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{}", path.display());
}

/// Returns a command for the lab script `tests/lab/NAME`.
pub fn tool(name: &str) -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab").join(name))
}

/// Records that the test, or a part of it, cannot run here. `tests/lab/run-tests` then counts it as
/// skipped.
pub fn not_tested(why: &str) {
    // Unlike `eprintln!`, this is not captured.
    let line = format!("\nNOT TESTED: {why}\n");
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).unwrap();
}

/// Runs a command that must succeed, and returns its stdout.
pub fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{command:?}: {}: {}", output.status, text(&output.stderr));
    text(&output.stdout)
}

/// A running Ceph: one monitor, one OSD in memory.
pub struct Lab {
    directory: PathBuf,
    /// The directory of a private lab. Such a lab is stopped when the test ends.
    own: Option<tempfile::TempDir>,
}

impl Lab {
    /// Returns the lab that all tests in this run share. Names in it must be [`unique`], and no
    /// test may pause it.
    pub fn shared() -> Self {
        let directory = std::env::var_os("RBD_PREFLIGHT_LAB").expect(
            "RBD_PREFLIGHT_LAB is not set: these tests need a real Ceph; run them with tests/run",
        );
        Self { directory: directory.into(), own: None }
    }

    /// Starts a private lab, which the test is free to pause or fill. `options` are passed to
    /// `tests/lab/ceph start`.
    pub fn own(options: &[&str]) -> Self {
        let own = tempfile::tempdir().unwrap();
        let directory = own.path().join("lab");
        succeed(tool("ceph").arg("start").arg(&directory).args(options));
        Self { directory, own: Some(own) }
    }

    /// Returns a handle for another node on this lab. It must not outlive a private lab.
    pub fn borrowed(&self) -> Self {
        Self { directory: self.directory.clone(), own: None }
    }

    /// The lab's directory: `ceph.conf`, `keyring.USER`, `run/`, `log/`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path of the lab's ceph.conf.
    pub fn conf(&self) -> String {
        self.directory.join("ceph.conf").to_str().unwrap().to_owned()
    }

    /// The keyring of a user: `admin`, `vms`, `poor` (may not blocklist), `reader` (may not write).
    pub fn keyring(&self, user: &str) -> String {
        self.directory.join(format!("keyring.{user}")).to_str().unwrap().to_owned()
    }

    /// Returns the connection that a Proxmox VE storage would use to reach this lab as `user`.
    pub fn connection(&self, user: &str) -> Connection {
        Connection {
            conf: Some(self.conf()),
            mon_host: None,
            user: user.to_owned(),
            keyring: Some(self.keyring(user)),
            ..Connection::default()
        }
    }

    /// Returns a command that runs a Ceph program as client.admin.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .arg("--conf")
            .arg(self.conf())
            .args(["--id", "admin", "--keyring"])
            .arg(self.keyring("admin"));
        command.env_remove("CEPH_CONF").env_remove("CEPH_ARGS");
        command
    }

    /// Like `command`, but the program is killed after five minutes. Ceph's programs wait forever
    /// on a full or paused pool, which would hang the test.
    pub fn limited(&self, program: &str, arguments: &[&str]) -> Command {
        let unlimited = self.command(program);
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--verbose", "--signal=KILL", "300", program]);
        command.args(unlimited.get_args()).args(arguments);
        command.env_remove("CEPH_CONF").env_remove("CEPH_ARGS");
        command
    }

    /// Runs `rbd`, which must succeed.
    pub fn rbd(&self, arguments: &[&str]) -> String {
        succeed(&mut self.limited("rbd", arguments))
    }

    /// Runs `rbd`, which may fail. Its log is switched off, because another thread writes that,
    /// sometimes into the middle of the error message.
    pub fn try_rbd(&self, arguments: &[&str]) -> Output {
        let no_log = ["--log-to-stderr=false", "--err-to-stderr=false"];
        self.limited("rbd", arguments).args(no_log).output().unwrap()
    }

    /// Runs `ceph`, which must succeed.
    pub fn ceph(&self, arguments: &[&str]) -> String {
        let ceph = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/quick-ceph");
        succeed(&mut self.limited(ceph, arguments))
    }

    /// Runs `rados`, which must succeed.
    pub fn rados(&self, arguments: &[&str]) -> String {
        succeed(&mut self.limited("rados", arguments))
    }

    /// Returns the parsed output of `rbd ARGUMENTS --format json`.
    pub fn rbd_json(&self, arguments: &[&str]) -> serde_json::Value {
        serde_json::from_str(&self.rbd(&[arguments, &["--format", "json"]].concat())).unwrap()
    }

    /// A new image in the pool `rbd`, of 8 MiB unless `options` say otherwise.
    pub fn image(&self, what: &str, options: &[&str]) -> Spec {
        let name = unique(what);
        self.rbd(&[&["create", "--size", "8M", &name], options].concat());
        spec(&name)
    }

    /// Creates a format 1 image. librbd still opens these, but creates them only when forced to.
    pub fn old_image(&self, name: &str) {
        let create = ["create", "--image-format", "1", "--size", "8M", name];
        succeed(self.command("rbd").env("RBD_FORCE_ALLOW_V1", "1").args(create));
    }

    /// Freezes Ceph daemons: `mon`, `osd` or `all`. Only for a private lab.
    pub fn pause(&self, daemons: &str) {
        assert!(self.own.is_some(), "the shared lab is not to be paused");
        succeed(tool("ceph").arg("pause").arg(&self.directory).arg(daemons));
    }

    /// Unfreezes the daemons.
    pub fn resume(&self, daemons: &str) {
        succeed(tool("ceph").arg("resume").arg(&self.directory).arg(daemons));
    }

    /// Restarts the monitor. Only for a private lab.
    pub fn restart_monitor(&self) {
        self.restart(&["mon-restart"]);
    }

    /// Restarts the OSD, keeping its data. Only for a private lab.
    pub fn restart_osd(&self) {
        self.restart(&["osd-down", "osd-up"]);
    }

    fn restart(&self, commands: &[&str]) {
        assert!(self.own.is_some(), "the shared lab is not to be restarted");
        for command in commands {
            succeed(tool("ceph").arg(command).arg(&self.directory));
        }
    }

    /// Starts a librbd client that owns the image's lock and writes continuously.
    pub fn writer(&self, spec: &impl std::fmt::Display) -> Writer {
        self.writer_as("admin", spec)
    }

    /// Like `writer`, but as another user. The lab must have that user's keyring.
    pub fn writer_as(&self, user: &str, spec: &impl std::fmt::Display) -> Writer {
        let pid_file = self.directory.join(format!("run/{}.pid", unique("writer")));
        let mut start = tool("writer");
        start
            .arg("start")
            .arg(&self.directory)
            .arg(spec.to_string())
            .arg(&pid_file)
            .args(["--user", user]);
        succeed(&mut start);
        Writer { pid_file }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.own.is_some() {
            let _ = tool("ceph").arg("stop").arg(&self.directory).status();
        }
    }
}

/// A live librbd client; it is killed when it is dropped.
pub struct Writer {
    pid_file: PathBuf,
}

impl Writer {
    fn run(&self, what: &str) -> bool {
        tool("writer").arg(what).arg(&self.pid_file).status().unwrap().success()
    }

    /// Whether the client is running and its writes still succeed.
    pub fn alive(&self) -> bool {
        self.run("alive")
    }

    /// How many writes have succeeded.
    pub fn writes(&self) -> u64 {
        std::fs::read_to_string(self.pid_file.with_extension("pid.count"))
            .unwrap()
            .trim()
            .parse()
            .unwrap()
    }

    pub fn pid(&self) -> String {
        let pid = std::fs::read_to_string(&self.pid_file).unwrap();
        pid.split_whitespace().next().unwrap().to_owned()
    }

    /// Sends the client a signal. After `STOP`, it is unresponsive until `CONT`.
    pub fn signal(&self, signal: &str) {
        succeed(Command::new("kill").args([&format!("-{signal}"), &self.pid()]));
    }

    /// Closes the image properly.
    pub fn stop(self) {
        assert!(self.run("stop"), "the writer did not stop");
    }

    /// Kills the client as in a crash, leaving its lock and watch behind.
    pub fn kill(self) {
        assert!(self.run("kill"), "the writer did not die");
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = tool("writer").arg("kill").arg(&self.pid_file).output();
    }
}
