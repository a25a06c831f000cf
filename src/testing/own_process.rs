//! Runs a test in a process of its own. `cargo test` has one process for all tests, so none of them
//! could begin a shutdown, exit, or replace a program in `PATH`.

use crate::sys::process;
use crate::sys::root::Root;
use crate::testing::put;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

/// Tells the new process where its directory is.
const VARIABLE: &str = "RBD_PREFLIGHT_TEST_DIRECTORY";

/// The directory of such a process. It comes first in `PATH`.
pub struct Programs(Root);

impl Programs {
    /// Replaces a program with a shell script.
    pub fn replace(&self, program: &str, script: &str) {
        let calls = self.0.path("/calls");
        let log = format!("echo \"{program} $*\" >>'{}'", calls.display());
        put(&self.0, program, format!("#!/bin/sh\n{log}\n{script}\n"));
        std::fs::set_permissions(self.0.path(program), Permissions::from_mode(0o755)).unwrap();
        // On a file system with `noexec`, the test would run the real program.
        assert_eq!(process::find(program), Some(self.0.path(program)));
    }

    /// Returns the command lines with which the replaced programs were run.
    pub fn calls(&self) -> Vec<String> {
        let calls = std::fs::read_to_string(self.0.path("/calls")).unwrap_or_default();
        calls.lines().map(str::to_owned).collect()
    }
}

/// Runs the body of the current test in a new process, in which `rbd` does nothing and succeeds.
pub fn in_own_process(body: impl FnOnce(&Programs)) {
    let Output { status, stdout, stderr } = output_of_own_process(body);
    let output = String::from_utf8_lossy_owned([stdout, stderr].concat());
    assert!(status.success() && output.contains("the body has ended"), "{status}: {output}");
}

/// The same for a body that ends the process. The new process runs the test up to this call.
pub fn output_of_own_process(body: impl FnOnce(&Programs)) -> Output {
    if let Some(directory) = std::env::var_os(VARIABLE) {
        let programs = Programs(Root::new(directory));
        programs.replace("rbd", "");
        body(&programs);
        println!("the body has ended");
        std::process::exit(0);
    }
    let directory = tempfile::tempdir().unwrap();
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture", std::thread::current().name().unwrap()])
        .env(VARIABLE, directory.path())
        .env("TMPDIR", directory.path())
        .env("PATH", path)
        .output()
        .unwrap()
}
