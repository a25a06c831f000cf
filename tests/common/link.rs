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

/// Runs `body` on a node behind a link to a Ceph of its own, which is the [`Lab::shared`] there.
/// For that, the test with this `name` runs a second time, in the link's network namespace.
pub fn run_behind_link(name: &str, words: &[&str], body: impl FnOnce()) {
    const ON_THE_NODE: &str = "RBD_PREFLIGHT_TEST_BEHIND_LINK";
    if std::env::var_os(ON_THE_NODE).is_some() {
        // This fails outside the link's namespace, before the test changes the network.
        succeed(Command::new("ip").args(["link", "show", "slow0"]));
        return body();
    }
    let lab = Link::lab();
    let link = Link::to(&lab, words);
    let mut copy = Command::new(std::env::current_exe().unwrap());
    copy.args(["--include-ignored", "--nocapture", name]);
    copy.env(ON_THE_NODE, "1").env("RBD_PREFLIGHT_LAB", lab.directory());
    let output = succeed(&mut link.within(&copy));
    assert!(output.contains(" 1 passed"), "{output}");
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
