//! Each way in which the snippet can end. Nodes may share the snippet's storage, so during an
//! upgrade it runs with today's program on some nodes, and with an earlier release on others.

use super::{SNIPPET, called, program};
use crate::ceph_facts::example;
use crate::common::node::{self, DEFAULT, Node, Ran};

const PLAIN: &str = "rbd-preflight";
const WITH_SCRIPT: &str = "rbd-preflight+local+own.sh";
const NESTED: &str = "rbd-preflight+local+rbd-preflight+local+own.sh";
const SETTINGS: &str = "/etc/rbd-preflight/config.yaml";
const CONTINUES: &str = "were not checked; the start continues";

/// A VM with a disk and a script of its own, on a node that has this `tool`.
struct Guest {
    node: Node,
    vmid: u32,
    spec: String,
    tool: String,
}

impl Guest {
    fn new(tool: &str) -> Self {
        let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        let guest = Self { node, vmid, spec, tool: tool.to_owned() };
        guest.let_script_exit_with(0);
        guest
    }

    fn let_script_exit_with(&self, code: i32) {
        let text = format!("#!/bin/sh\necho own script: \"$@\"\nexit {code}\n");
        program(&self.node, "/var/lib/vz/snippets/own.sh", &text);
    }

    /// Calls the snippet under this name. The shell commands in `before` run in the program's
    /// process, before it begins.
    fn start(&self, name: &str, before: &str) -> Ran {
        let wrapper = format!("#!/bin/sh\n{before}\nexec '{}' \"$@\"\n", self.tool);
        self.start_with(name, &program(&self.node, "/tool", &wrapper))
    }

    fn start_with(&self, name: &str, tool: &str) -> Ran {
        let text = std::fs::read_to_string(SNIPPET).unwrap();
        let snippet = program(&self.node, &format!("/var/lib/vz/snippets/{name}"), &text);
        let path = concat!("PATH=", env!("CARGO_MANIFEST_DIR"), "/tests/fakes:$PATH;");
        called(&self.node, &snippet, self.vmid, tool, path)
    }

    /// Asserts the exit code, how often the guest's own script has run, and some words on stderr.
    #[track_caller]
    fn assert_ends(&self, ran: &Ran, code: i32, script_runs: usize, words: &str) {
        let runs = ran.stdout.matches(&format!("own script: {} pre-start\n", self.vmid)).count();
        assert_eq!((ran.code, runs), (code, script_runs), "{}: {ran:#?}", self.tool);
        assert!(ran.stderr.contains(words), "{}: {ran:#?}", self.tool);
    }
}

/// Returns the commands that have the program killed once it has printed this text.
fn killed_after(text: &str) -> String {
    let library = example("libfault_after_line.so");
    format!(
        "export LD_PRELOAD='{}' FAULT=sigkill FAULT_AFTER='{text}' RBD_PREFLIGHT_LOG=info",
        library.display()
    )
}

fn assert_starts_go_on(tool: &str) {
    let guest = Guest::new(tool);
    for (name, runs) in [(PLAIN, 0), (WITH_SCRIPT, 1), (NESTED, 1)] {
        guest.assert_ends(&guest.start(name, ""), 0, runs, "1 RBD disk checked");
        guest.assert_ends(&guest.start(name, "kill -KILL $$"), 0, runs, CONTINUES);
        // The program has run the guest's own script by then.
        guest.assert_ends(&guest.start(name, &killed_after("the hook has")), 0, runs, CONTINUES);
    }

    // A usage error is a failure like any other, and leads to no second call.
    let ran = guest.start(WITH_SCRIPT, "echo called >&2; set -- \"$@\" --no-such-option");
    guest.assert_ends(&ran, 0, 1, "itself failed (exit 2)");
    assert_eq!(ran.stderr.matches("called\n").count(), 1, "{ran:#?}");

    // A record of release 0.1.0 does not turn a failure into a refusal.
    let record = format!("/etc/pve/rbd-preflight/chain/{}", guest.vmid);
    guest.node.write(&record, "local:snippets/own.sh\n");
    guest.assert_ends(&guest.start(PLAIN, "set -- --no-such-option"), 0, 0, CONTINUES);
}

fn assert_refusals_stop_the_start(tool: &str) {
    // A directory cannot be opened for writing.
    const NO_DESCRIPTOR: &str = "exec 3</";
    let guest = Guest::new(tool);
    let Guest { node, vmid, spec, .. } = &guest;

    let writer = node.lab.writer(spec);
    let ran = guest.start(WITH_SCRIPT, &killed_after("checking again for"));
    guest.assert_ends(&ran, 137, 1, "it had found that data is at risk (in-use-elsewhere)");
    node.write(SETTINGS, "watcher_grace: 0\n");
    for before in ["", NO_DESCRIPTOR] {
        guest.assert_ends(&guest.start(WITH_SCRIPT, before), 4, 1, "in-use-elsewhere");
    }
    writer.stop();

    node.write(SETTINGS, "on_error: block\n");
    guest.assert_ends(&guest.start(WITH_SCRIPT, &killed_after("the hook has")), 137, 1, "");
    node.write(SETTINGS, "");

    node.vm(*vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-9\n"));
    for before in ["", NO_DESCRIPTOR] {
        guest.assert_ends(&guest.start(WITH_SCRIPT, before), 3, 1, "image-missing");
    }
}

fn assert_the_own_scripts_refusal_counts(tool: &str) {
    let guest = Guest::new(tool);
    guest.let_script_exit_with(7);
    guest.assert_ends(&guest.start(WITH_SCRIPT, ""), 7, 1, "");
    guest.assert_ends(&guest.start(WITH_SCRIPT, "kill -KILL $$"), 7, 1, CONTINUES);
    guest.assert_ends(&guest.start_with(WITH_SCRIPT, "/nonexistent"), 7, 1, "is not installed");
    let on_unknown_storage = "rbd-preflight+gone+own.sh";
    guest.assert_ends(&guest.start(on_unknown_storage, "kill -KILL $$"), 1, 0, CONTINUES);

    // Only a record of release 0.1.0 names the script, and it is newer than the guest.
    let Guest { node, vmid, .. } = &guest;
    let config = "hookscript: local:snippets/rbd-preflight\nmeta: ctime=1700000000\n";
    node.vm(*vmid, config);
    node.write(&format!("/etc/pve/rbd-preflight/chain/{vmid}"), "local:snippets/own.sh\n");
    guest.assert_ends(&guest.start(PLAIN, ""), 7, 1, "");
}

#[test]
fn a_start_goes_on_after_a_check_or_a_failure() {
    assert_starts_go_on(&node::program());
}

#[test]
fn a_refusal_stops_the_start() {
    assert_refusals_stop_the_start(&node::program());
}

#[test]
fn the_guests_own_script_stops_the_start() {
    assert_the_own_scripts_refusal_counts(&node::program());
}

/// `RBD_PREFLIGHT_EARLIER` lists their programs, and tests/run builds them.
#[test]
#[ignore = "nightly: tests/run slow"]
fn it_ends_in_the_same_ways_with_earlier_releases() {
    let programs = std::env::var("RBD_PREFLIGHT_EARLIER").expect("tests/run slow sets it");
    for tool in programs.split(':') {
        assert_starts_go_on(tool);
        assert_refusals_stop_the_start(tool);
        assert_the_own_scripts_refusal_counts(tool);
    }
}
