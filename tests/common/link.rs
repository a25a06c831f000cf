//! A network namespace for a node, with a high-latency link to its Ceph (tests/lab/slow-link).

use super::node::DEFAULT;
use super::{Lab, succeed, tool, unique};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

pub struct Link {
    network: String,
    child: Child,
}

impl Link {
    /// Starts a Ceph that is reachable only through such a link.
    pub fn lab() -> Lab {
        Lab::own(&["--netns", &unique("rbd-preflight-ceph")])
    }

    /// Creates a link to that Ceph. `words` gives the round-trip time in milliseconds and,
    /// optionally, the size of the largest packet that gets through.
    pub fn to(lab: &Lab, words: &[&str]) -> Self {
        let network = unique("rbd-preflight-link");
        let mut link = tool("slow-link");
        link.arg(lab.directory()).arg(&network).args(words);
        let mut child = link.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        Self { network, child }
    }

    /// Wraps `command` so that it runs in the link's network namespace.
    pub fn within(&self, command: &Command) -> Command {
        let mut inside = Command::new("ip");
        inside.args(["netns", "exec", &self.network]);
        wrapped(inside, command)
    }
}

/// Wraps `command` so that it runs in Ceph's own network namespace.
pub fn beside_ceph(lab: &Lab, command: &Command) -> Command {
    let mut inside = tool("ceph");
    inside.arg("exec").arg(lab.directory());
    wrapped(inside, command)
}

pub fn wrapped(mut wrapper: Command, command: &Command) -> Command {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
    wrapper
}

impl Drop for Link {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

/// Creates an image in a Ceph that this process cannot reach directly.
pub fn image(lab: &Lab, spec: &str) {
    let create =
        ["rbd", "--id", "admin", "create", "--size", "8M", "--image-feature", DEFAULT, spec];
    succeed(tool("ceph").arg("exec").arg(lab.directory()).args(create));
}
