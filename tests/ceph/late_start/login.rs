//! A login to the node, with a real terminal.

use super::Boot;
use crate::common::node::new_vmid;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const LOGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/login.py");

/// Dropping it closes the terminal.
pub struct Login {
    relay: Child,
    screen: PathBuf,
    begun: Instant,
    /// The terminal's name below /dev.
    pub terminal: String,
}

impl Drop for Login {
    fn drop(&mut self) {
        drop(self.relay.stdin.take());
        let _ = self.relay.wait();
    }
}

impl Login {
    pub fn press(&self, keys: &str) {
        self.relay.stdin.as_ref().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    /// Waits until input counts. The kernel rounds a terminal's times down to seconds.
    pub fn grow_old(&self) {
        std::thread::sleep(Duration::from_secs(10).saturating_sub(self.begun.elapsed()));
    }

    /// Types a line, late enough to be taken for a person's.
    pub fn enter(&self, line: &str) {
        self.grow_old();
        self.press(&format!("{line}\n"));
    }

    /// Returns all that the terminal has shown.
    pub fn screen(&self) -> String {
        std::fs::read_to_string(&self.screen).unwrap()
    }
}

impl Boot {
    /// Opens a shell, as `ssh` does.
    pub(super) fn log_in(&self) -> Login {
        let screen = self.node.path(&format!("/screen-{}", new_vmid()));
        let root = self.node.path("/");
        let words = [LOGIN, root.to_str().unwrap(), "bash", "--norc", "--noediting"];
        let mut command = self.command("/usr/bin/python3", &words);
        command.env("HISTFILE", "").env("PS1", "ready> ").env("COLUMNS", "80");
        command.stdin(Stdio::piped()).stdout(std::fs::File::create(&screen).unwrap());
        let relay = command.spawn().unwrap();
        let mut login = Login { relay, screen, begun: Instant::now(), terminal: String::new() };
        self.wait_for("the prompt", |_| login.screen().contains("ready> "));
        login.terminal = login.screen().split_whitespace().nth(1).unwrap().to_owned();
        login.begun = Instant::now();
        login
    }

    /// Returns the screen once all that was written to the terminal so far has arrived there.
    pub(super) fn await_screen(&self, login: &Login) -> String {
        let mark = format!("# {}", new_vmid());
        login.press(&format!("{mark}\n"));
        self.wait_for("the terminal's echo", |_| login.screen().contains(&mark));
        login.screen()
    }

    /// Logs in and types a command.
    pub(super) fn step_in(&self) -> Login {
        let login = self.log_in();
        login.enter("echo $((6 * 7))");
        self.wait_for("the shell's answer", |_| login.screen().contains("42\r\n"));
        login
    }
}
