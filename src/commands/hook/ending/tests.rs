//! What the hook leaves behind when it ends. `tests/ceph/ending.rs` tests its exit codes.

use super::*;
use crate::change::own_maps::tests::{UNMAPPED, node_with_own_map};
use crate::change::tests::node;
use crate::sys::time::now;
use crate::testing::fake_qemu::FakeQemu;
use crate::testing::own_process::{in_own_process, output_of_own_process};
use crate::testing::{HANG, put, quorate_node, wait_until};
use std::sync::mpsc::channel;

/// How long a test looks for something that must not happen. A slow machine cannot make it fail.
const MOMENT: Duration = Duration::from_secs(1);

fn pre_start(root: &Root) -> Ending {
    Ending::new(root, &Hook { own_script: None, vmid: 516, phase: HookPhase::PreStart })
}

fn exit_after(ending: &Ending, own_work: impl FnOnce() -> Result<Exit>) -> Exit {
    ending.run_pre_start(
        &PmxcfsWait::outside_start(&ending.root, ending.vmid),
        || ControlFlow::Continue(None::<()>),
        |_| own_work(),
    )
}

#[test]
fn a_refused_start_leaves_no_device_that_keeps_the_image_from_other_nodes() {
    in_own_process(|programs| {
        let (_directory, root) = node_with_own_map();
        exit_after(&pre_start(&root), || Ok(Exit::Refused));
        assert_eq!(programs.calls(), UNMAPPED);
    });
}

#[test]
fn a_fault_after_the_refusal_does_not_let_the_guest_start() {
    in_own_process(|_| {
        let (_directory, root) = node("a");
        let ending = pre_start(&root);
        let exit = exit_after(&ending, || {
            ending.refuse(Exit::Refused);
            Err(anyhow!("the report cannot be written"))
        });
        assert_eq!(exit, Exit::Refused);
    });
}

#[test]
fn a_refusal_does_not_cut_a_change_off() {
    in_own_process(|_| {
        let (_directory, root) = node("a");
        let change = shutdown::delay_shutdown();
        let (exit, has_exited) = channel();
        std::thread::spawn(move || exit.send(exit_after(&pre_start(&root), || Ok(Exit::Refused))));
        assert!(has_exited.recv_timeout(MOMENT).is_err());
        drop(change);
        assert_eq!(has_exited.recv(), Ok(Exit::Refused));
    });
}

#[test]
fn a_hook_that_gives_up_begins_no_change_that_its_exit_would_cut_off() {
    let output = output_of_own_process(|_| {
        let (_directory, root) = node("a");
        let ending = pre_start(&root);
        exit_after(&ending, || {
            let _change = shutdown::delay_shutdown();
            ending.set_fallback(Fallback::Start(OnError::Block));
            ending.set_deadline(since_boot());
            wait_until("the work is told to stop", shutdown::has_begun);
            println!("the work has stopped");
            Ok(Exit::Ready)
        });
    });
    assert_eq!(output.status.code(), Some(124), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("the work has stopped"), "{output:?}");
}

#[test]
fn the_deadline_does_not_cut_off_the_clean_up_of_a_hook_that_has_finished() {
    in_own_process(|_| {
        let (_directory, root) = node("a");
        let ending = pre_start(&root);
        exit_after(&ending, || Ok(Exit::Refused));
        ending.set_deadline(since_boot());
        assert!(!crate::sys::retry::until(MOMENT, MOMENT / 100, shutdown::has_begun));
    });
}

#[test]
fn a_guest_with_the_same_disk_stops_only_a_start_that_has_waited_and_may_be_refused() {
    let (_directory, root) = quorate_node();
    put(&root, "/etc/pve/storage.cfg", "");
    std::os::unix::fs::symlink("nodes/pve1", root.path("/etc/pve/local")).unwrap();
    for vmid in [516, 517] {
        put(&root, &format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), "scsi1: /dev/sdb\n");
    }
    let (begun, at) = (since_boot().as_millis() / 10, now().as_secs());
    let upid = format!("UPID:pve1:00000001:{begun:08X}:{at:08X}:qmstart:517:root@pam:");
    put(&root, &format!("/var/log/pve/tasks/0/{upid}"), "TASK OK\n");
    let refusal = |fallback, ended| {
        let ending = pre_start(&root);
        let success =
            ScriptSuccess { script: "own.sh".to_owned(), began: Duration::ZERO, at: ended };
        ending.state().script_success = Some(success);
        ending.set_fallback(fallback);
        ending.refusal_for_other_guest()
    };
    let (start, long_ago) = (Fallback::Start(OnError::Allow), Duration::ZERO);
    assert_eq!(refusal(start, long_ago), None, "the other guest has stopped again");
    let _running = FakeQemu::start(&root, 517);
    assert_eq!(refusal(start, long_ago), Some(Exit::Refused));
    assert_eq!(refusal(start, since_boot() + HANG), None, "the script's answer is fresh");
    assert_eq!(refusal(Fallback::Report, long_ago), None);
    assert_eq!(refusal(Fallback::Migration, long_ago), None);
}
