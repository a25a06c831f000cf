//! How the hook ends after a signal, a panic or a hang: the table in `commands/hook/ending.rs`.
//! `tests/kernel/no_start.rs` shows that the devices are unmapped, which needs a real kernel.

use crate::ceph_facts::example;
use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{Writer, executable};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};

/// The hook logs this before its first check.
const BEFORE_A_CHECK: &str = "the hook has";
/// It prints this once it has found another client at the disk.
const AFTER_A_REASON: &str = "checking again for";

struct Guest {
    node: Node,
    vmid: u32,
    _other_client: Option<Writer>,
}

#[derive(Debug)]
struct End {
    status: ExitStatus,
    stderr: String,
    /// Whether the snippet was told that the status is deliberate.
    is_meant: bool,
    has_run_own_script: bool,
}

impl Guest {
    fn new(is_in_use: bool, settings: &str) -> Self {
        let (node, vmid) = (Node::new(), new_vmid());
        let spec = format!("rbd/vm-{vmid}-disk-0");
        node.image(&spec, DEFAULT);
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0\n"));
        node.write("/etc/rbd-preflight/config.yaml", settings);
        let own_script = format!("#!/bin/sh\ntouch '{}'\n", node.path("/own-script-ran").display());
        executable(&node.path("/var/lib/vz/snippets/old.sh"), &own_script);
        let _other_client = is_in_use.then(|| node.lab.writer(&spec));
        Self { node, vmid, _other_client }
    }

    /// Runs a phase of the hook as the snippet does, with a fault after this text on stderr.
    fn hook(&self, phase: &str, fault: &str, after: Option<&str>) -> End {
        let Self { node, vmid, .. } = self;
        let mut command = std::process::Command::new("sh");
        let hook = node.command(["--log", "info", "hook", "--earlier", "local:snippets/old.sh"]);
        command.args(["-c", "export LD_PRELOAD=$LIBRARY; exec \"$@\" 3>\"$0\""]);
        command.arg(node.path("/verdict")).arg(hook.get_program()).args(hook.get_args());
        command.args([&vmid.to_string(), phase]);
        command.envs(hook.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.env("LIBRARY", example("libfault_after_line.so")).env("RBD_PREFLIGHT_VERDICT", "3");
        command
            .env("FAULT", fault)
            .envs(after.map(|text| ("FAULT_AFTER", text)))
            .stdin(Stdio::null());
        let output = command.output().unwrap();
        End {
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            is_meant: std::fs::read(node.path("/verdict")).unwrap().ends_with(b"meant\n"),
            has_run_own_script: node.path("/own-script-ran").exists(),
        }
    }
}

fn before_a_reason(fault: &str, settings: &str) -> End {
    Guest::new(false, settings).hook("pre-start", fault, Some(BEFORE_A_CHECK))
}

fn after_a_reason(fault: &str, settings: &str) -> End {
    Guest::new(true, settings).hook("pre-start", fault, Some(AFTER_A_REASON))
}

fn assert_goes_on(end: &End, words: &str) {
    assert!(
        end.status.success() && end.has_run_own_script && end.stderr.contains(words),
        "{end:#?}"
    );
}

fn assert_refuses(end: &End, code: i32, words: &str) {
    assert_eq!(end.status.code(), Some(code), "{end:#?}");
    assert!(end.is_meant && end.has_run_own_script && end.stderr.contains(words), "{end:#?}");
}

fn assert_last_line(end: &End, words: &str) {
    assert!(end.stderr.lines().last().is_some_and(|line| line.contains(words)), "{end:#?}");
}

#[test]
fn a_panic_lets_the_start_go_on_unless_there_is_a_reason_or_the_settings_block_it() {
    let failed = "rbd-preflight itself failed";
    assert_goes_on(&before_a_reason("panic", ""), failed);
    assert_refuses(&before_a_reason("panic", "on_error: block\n"), 1, failed);
    assert_refuses(&after_a_reason("panic", ""), 4, failed);
}

#[test]
fn a_stuck_hook_lets_the_start_go_on_unless_there_is_a_reason_or_the_settings_block_it() {
    let stuck = "gave up after";
    let allowed = before_a_reason("stuck", "deadline: 5\n");
    assert_goes_on(&allowed, stuck);
    assert_last_line(&allowed, "continuing with the start");
    let blocked = before_a_reason("stuck", "deadline: 5\non_error: block\n");
    assert_refuses(&blocked, 124, stuck);
    assert_last_line(&blocked, "start refused");
    let refused = after_a_reason("stuck", "deadline: 20\n");
    assert_refuses(&refused, 4, stuck);
    assert_last_line(&refused, "start refused");
}

#[test]
fn a_hang_in_librbd_counts_as_a_failed_reading_and_lifts_no_refusal() {
    let settings = "deadline: 20\n";
    assert_goes_on(&before_a_reason("librbd", settings), "could not be checked");
    assert_refuses(&before_a_reason("librbd", "deadline: 20\non_error: block\n"), 1, "refused");
    assert_refuses(&after_a_reason("librbd", settings), 4, "start refused");
}

#[test]
fn a_signal_ends_the_hook_without_a_verdict_unless_data_is_at_risk() {
    let ends = [(before_a_reason("sigterm", ""), false), (after_a_reason("sigterm", ""), true)];
    for (end, is_meant) in ends {
        assert_eq!(
            (end.status.signal(), end.is_meant),
            (Some(libc::SIGTERM), is_meant),
            "{end:#?}"
        );
    }
}

#[test]
fn a_crash_while_a_disk_in_mode_report_is_checked_blocks_no_start() {
    let guest = Guest::new(false, "on_error: block\nstorages:\n  ceph-krbd:\n    mode: report\n");
    let Guest { node, vmid, .. } = &guest;
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("scsi1: ceph-krbd:vm-{vmid}-disk-1\n"));
    let crash = |after: &str| {
        let mut snippet = std::process::Command::new(crate::hook::SNIPPET);
        let hook = node.command([]);
        snippet.envs(hook.get_envs().filter_map(|(name, value)| Some((name, value?))));
        snippet.env("RBD_PREFLIGHT", hook.get_program()).env("RBD_PREFLIGHT_LOG", "debug");
        snippet.env("LD_PRELOAD", example("libfault_after_line.so"));
        snippet.env("FAULT", "sigterm").env("FAULT_AFTER", after);
        snippet.args([&vmid.to_string(), "pre-start"]);
        Ran::of(snippet)
    };
    let ran = crash(BEFORE_A_CHECK);
    assert_ne!(ran.code, 0, "{ran:?}");
    let ran = crash("checking the disks in");
    assert!(ran.code == 0 && ran.stderr.contains("itself failed"), "{ran:?}");
}

#[test]
fn the_own_script_runs_after_a_start_even_if_the_hook_is_stuck() {
    let end = Guest::new(false, "").hook("post-start", "stuck", None);
    assert_goes_on(&end, "the start itself succeeded, but the hook ran out of time");
}
