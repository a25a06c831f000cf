//! How `start` handles a failed guest start, with fake Proxmox VE programs (`tests/fakes`) and a
//! real Ceph.

mod backup;
mod endings;
mod ha_request;
mod reset;

use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, executable, wait_until};
use serde_json::{Value, json};

/// The features of an image that krbd cannot map until journaling is disabled.
const JOURNALED: &str = "layering,exclusive-lock,journaling";

/// Runs `start VMID --yes --json` with the fakes at the front of `PATH`.
fn start(node: &Node, vmid: u32, tries: &str) -> (Ran, Value) {
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut command =
        node.command(["start", &vmid.to_string(), "--yes", "--json", "--tries", tries]);
    command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    command.env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight"));
    let ran = Ran::of(command);
    let told = serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    (ran, told)
}

/// Makes the guest's start fail `often` times, after its hook has run. `printed` appears as QEMU's
/// output, and `error` as the task's error.
fn fails(node: &Node, vmid: u32, often: u32, printed: &str, error: &str) {
    node.write(&format!("/fakes.fail/{vmid}"), &format!("{often}\n{printed}---\n{error}\n"));
}

/// The image as `rbd` shows it.
fn state(node: &Node, spec: &str) -> (Value, Value) {
    let mut info = node.lab.rbd_json(&["info", spec]);
    info["access_timestamp"] = Value::Null;
    (info, node.lab.rbd_json(&["lock", "ls", spec]))
}

fn stop(node: &Node, vmid: u32) {
    let pid = node.path(&format!("/var/run/qemu-server/{vmid}.pid"));
    let pid = std::fs::read_to_string(pid).unwrap();
    std::process::Command::new("kill").args(["-KILL", pid.trim()]).status().unwrap();
}

#[test]
fn without_a_terminal_only_options_that_start_has_are_advised() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.append(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), "onboot: 1\n");
    for guests in [vmid.to_string(), "--all --onboot".to_owned()] {
        let ran = in_shell(&node, &format!("rbd-preflight start {guests}"));
        assert!(ran.code == 2 && ran.stderr.ends_with("Use --yes to go ahead\n"), "{ran:?}");
    }
}

/// `repair … | head -1` repairs every guest, and `start … | head -1` starts it.
#[test]
fn a_reader_that_has_gone_aborts_no_work() {
    let (node, first, spec) = Node::with_vm(JOURNALED);
    let second = new_vmid();
    let other = format!("rbd/vm-{second}-disk-0");
    node.image(&other, JOURNALED);
    node.vm(second, &format!("scsi0: ceph-krbd:vm-{second}-disk-0\n"));
    let run = |words: &str| {
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        let tool = env!("CARGO_BIN_EXE_rbd-preflight");
        let mut command = std::process::Command::new("bash");
        command
            .args(["-c", "exec > >(exec true); wait $!; exec \"$0\" \"$@\"", tool])
            .args(words.split(' '));
        command.env("RBD_PREFLIGHT_ROOT", node.path("/")).env("RBD_PREFLIGHT", tool);
        command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        Ran::of(command)
    };
    let ran = run(&format!("repair {first} {second} --yes"));
    for spec in [spec, other] {
        assert!(!node.features(&spec).contains(&"journaling".to_owned()), "{spec}: {ran:?}");
    }
    let ran = run(&format!("start {first} --yes --tries 1"));
    assert_eq!(ran.code, 0, "{ran:?}");
    stop(&node, first);
}

/// Guards against a case seen on a real node: three changes, followed by the same failure.
#[test]
fn a_failure_that_has_nothing_to_do_with_disks_changes_none() {
    let serial = "kvm: -device scsi-hd,drive=drive-scsi0,id=scsi0,serial=0123456789012345678901234\
        567890123456789: The serial number can't be longer than 36 characters\n";
    for (printed, error) in [
        ("", "MAX 2 vcpus allowed per VM on this node"),
        (serial, "start failed: QEMU exited with code 1"),
    ] {
        let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        let before = state(&node, &spec);
        fails(&node, vmid, 9, printed, error);
        let (ran, told) = start(&node, vmid, "3");
        assert_eq!(ran.code, 3, "{ran:?}");
        let stages: Vec<&Value> =
            told["tries"].as_array().unwrap().iter().map(|t| &t["rung"]).collect();
        assert_eq!(stages, ["repair", "repair-again"], "the same answer twice: {told:#}");
        for attempt in told["tries"].as_array().unwrap() {
            assert_eq!(attempt["actions"], json!([]), "{told:#}");
            assert!(attempt["failure"].as_str().unwrap().contains(error), "{told:#}");
        }
        assert_eq!(state(&node, &spec), before);
        assert!(node.journal().is_empty(), "{:?}", node.journal());
    }
}

#[test]
fn a_failure_that_a_disk_can_explain_resets_features_last() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.assert_healthy(vmid);
    let printed = format!(
        "kvm: -drive file=rbd:{spec}:conf=/etc/pve/ceph.conf,id=drive-scsi0: error opening\n"
    );
    fails(&node, vmid, 2, &printed, "start failed: QEMU exited with code 1");
    let (ran, told) = start(&node, vmid, "3");
    assert_eq!((ran.code, &told["started"]), (0, &json!(true)), "{told:#}");
    let [first, second, last] = &told["tries"].as_array().unwrap()[..] else { panic!("{told:#}") };
    assert_eq!((&first["actions"], &second["actions"]), (&json!([]), &json!([])));
    assert_eq!((&first["by_a_disk"], &last["by_a_disk"]), (&json!(printed.trim()), &Value::Null));
    assert_eq!(last["rung"], "feature-reset");
    assert_eq!(last["actions"].as_array().unwrap().len(), 3, "{told:#}");
    assert_eq!(
        (node.features(&spec), node.flags(&spec)),
        (DEFAULT.split(',').map(str::to_owned).collect(), vec![])
    );
    stop(&node, vmid);
}

/// If the start is certain to be refused, none of the guest's disks is changed.
#[test]
fn what_is_sure_to_stop_the_start_is_looked_at_before_anything_is_changed() {
    let (node, vmid) = (Node::new(), new_vmid());
    let spec = format!("rbd/vm-{vmid}-disk-0");
    node.image(&spec, JOURNALED);
    node.storage("away", "disable; pool rbd; krbd 1");
    let before = state(&node, &spec);
    for other in [format!("ceph-krbd:vm-{vmid}-disk-1"), format!("away:vm-{vmid}-disk-1")] {
        node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\nscsi1: {other}\n"));
        let (ran, told) = start(&node, vmid, "2");
        assert_eq!((ran.code, told["tries"].as_array().unwrap().len()), (3, 1), "{told:#}");
        let failure = told["tries"][0]["failure"].as_str().unwrap();
        assert!(failure.contains("scsi1: ") && !failure.contains("scsi0"), "{failure}");
        let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
        assert_eq!(ran.code, 3, "{ran:?}");
        assert!(
            !ran.stderr.contains("journaling-on-krbd"),
            "what would be repaired stops nothing: {ran:?}"
        );
        assert_eq!(state(&node, &spec), before, "{ran:?}");
        assert!(node.journal().is_empty(), "{:?}", node.journal());
    }
    // A manual `repair` is an explicit request, so it does make the change.
    let ran = node.run(["repair", &vmid.to_string(), "--yes"]);
    assert!(!node.features(&spec).contains(&"journaling".to_owned()), "{ran:?}");
}

/// The hook waits for a temporary problem to clear, and only then repairs the rest.
#[test]
fn the_hook_waits_for_one_disk_and_repairs_the_other_then() {
    let (node, vmid) = (Node::new(), new_vmid());
    let spec = |n: u32| format!("rbd/vm-{vmid}-disk-{n}");
    node.image(&spec(0), JOURNALED);
    node.image(&spec(1), DEFAULT);
    node.vm(
        vmid,
        &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\nscsi1: ceph-librbd:vm-{vmid}-disk-1\n"),
    );
    let writer = node.lab.writer(&spec(1));
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 2\n");
    let hook = || node.run(["hook", &vmid.to_string(), "pre-start"]);
    let before = state(&node, &spec(0));
    let ran = hook();
    assert_eq!((ran.code, state(&node, &spec(0))), (4, before), "{ran:?}");
    assert!(
        ran.stderr.contains("checking again for") && !ran.stderr.contains("journaling-on-krbd"),
        "{ran:?}"
    );
    writer.stop();
    let ran = hook();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(!node.features(&spec(0)).contains(&"journaling".to_owned()), "{ran:?}");
}

/// `qm` prints both of a task's output streams on its stdout. Its stderr only says how the hook
/// exited.
#[test]
fn what_the_hook_said_is_told_with_the_failure_of_the_start() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let snippet = node.path("/var/lib/vz/snippets/old.sh");
    executable(&snippet, "#!/bin/sh\necho why-it-stops >&2\nexit 3\n");
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/old.sh\n");
    let (ran, told) = start(&node, vmid, "1");
    assert_eq!(ran.code, 3, "{ran:?}");
    let failure = told["tries"][0]["failure"].as_str().unwrap();
    assert!(failure.contains("why-it-stops | hookscript error for "), "{failure}");
    assert!(failure.contains("on pre-start: command '"), "{failure}");
}

/// Nothing is changed either if a missing hookscript will stop the start, whether it fails
/// Proxmox VE's own check or is the script that our hook chains to.
#[test]
fn a_guest_whose_hookscript_is_gone_is_not_changed_for_a_start() {
    let (node, vmid, spec) = Node::with_vm(JOURNALED);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    let without = std::fs::read_to_string(node.path(&config)).unwrap();
    executable(&node.path("/var/lib/vz/snippets/rbd-preflight+local+gone.sh"), "#!/bin/sh\n");
    let before = state(&node, &spec);
    for script in ["gone.sh", "rbd-preflight+local+gone.sh"] {
        node.write(&config, &format!("onboot: 1\n{without}hookscript: local:snippets/{script}\n"));
        let fails = |arguments: &[&str], code: i32| {
            let mut command = node.command([]);
            let ran = Ran::of({
                command.args(arguments);
                command
            });
            assert_eq!(ran.code, code, "{arguments:?}: {ran:?}");
            let said = ran.stdout.clone() + &ran.stderr;
            assert!(
                said.contains("script 'local:snippets/gone.sh' does not exist"),
                "{arguments:?}: {ran:?}"
            );
            assert_eq!(state(&node, &spec), before, "{arguments:?}: {ran:?}");
        };
        let id = vmid.to_string();
        fails(&["start", &id, "--yes"], 3);
        fails(&["repair", "--all", "--onboot", "--yes"], 4);
        if script != "gone.sh" {
            fails(&["hook", "--earlier", "local:snippets/gone.sh", &id, "pre-start"], 1);
        }
    }
}

/// Without quorum, `qm start` exits with 2, as `qm set` does on a read-only pmxcfs. Other refusals
/// exit with 255. The message is what matters, and no image is changed.
#[test]
fn without_quorum_the_words_of_qm_are_told_whatever_it_ends_with() {
    let (node, vmid, spec) = Node::with_vm(JOURNALED);
    let before = state(&node, &spec);
    let local = node.path("/etc/pve/local");
    std::fs::remove_file(&local).unwrap();
    std::fs::create_dir(&local).unwrap();
    std::fs::set_permissions(&local, std::os::unix::fs::PermissionsExt::from_mode(0o555)).unwrap();
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    // A symlink's mode cannot be changed, so /etc/pve/local is a directory here. The node name then
    // comes from the hostname.
    let in_its_name = |program: &str, arguments: &[&str]| {
        let mut command = std::process::Command::new("unshare");
        command
            .args(["--uts", "sh", "-c", r#"hostname pve1 && exec "$0" "$@""#, program])
            .args(arguments);
        command.env("RBD_PREFLIGHT_ROOT", node.path("/")).stdin(std::process::Stdio::null());
        command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        Ran::of(command)
    };
    let id = vmid.to_string();
    let ran = in_its_name("qm", &["set", &id, "--delete", "hookscript"]);
    assert!(ran.code == 2 && ran.stderr.contains("Permission denied"), "{ran:?}");
    let ours = env!("CARGO_BIN_EXE_rbd-preflight");
    // Ignore the findings that cannot be repaired, or `start` would give up before calling `qm`.
    node.write("/etc/rbd-preflight/config.yaml", "ignore: [journaling-on-krbd, quorum-missing]\n");
    let ran = in_its_name(ours, &["start", &id, "--yes", "--tries", "1"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stdout.contains("exit 2, it said: cluster not ready - no quorum?"), "{ran:?}");
    assert_eq!(state(&node, &spec), before);
}

/// `ha-manager` only queues the request. The result of the start is in the task log, and the
/// manager's status shows when it has given up.
#[test]
fn of_a_guest_of_the_ha_manager_the_tasks_log_is_told() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate stopped\n"));
    fails(&node, vmid, 9, "kvm: warning\n", "MAX 2 vcpus allowed per VM on this node");
    let (ran, told) = start(&node, vmid, "1");
    assert_eq!(ran.code, 3, "{ran:?}");
    let failure = told["tries"][0]["failure"].as_str().unwrap();
    assert!(
        failure.contains("ha-manager set") && failure.contains("kvm: warning | MAX 2 vcpus"),
        "{failure}"
    );
}

/// Creates a guest whose hook refuses the start, although the fake `qm` could start it.
fn refused_by_a_prediction() -> (Node, u32, String) {
    let (node, vmid, spec) = Node::with_vm_on("ceph-poor", "rbd", DEFAULT);
    let status = "Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: 10.0.2-4\n\n";
    node.write("/var/lib/dpkg/status", status);
    std::fs::remove_file(node.path("/etc/pve/priv/ceph/ceph-poor.conf")).unwrap();
    let snippet = include_str!("../../hooks/rbd-preflight");
    executable(&node.path("/var/lib/vz/snippets/rbd-preflight"), snippet);
    let config = format!("/etc/pve/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/rbd-preflight\n");
    (node, vmid, spec)
}

/// Runs a command line in a shell that has the fakes and rbd-preflight in its `PATH`.
fn in_shell(node: &Node, line: &str) -> Ran {
    let program = &crate::common::node::program();
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let ours = program.trim_end_matches("/rbd-preflight");
    let mut command = std::process::Command::new("bash");
    command.args(["-c", line]).stdin(std::process::Stdio::null());
    command.env("RBD_PREFLIGHT_ROOT", node.path("/")).env("RBD_PREFLIGHT", program);
    command.env("PATH", format!("{fakes}:{ours}:{}", std::env::var("PATH").unwrap()));
    Ran::of(command)
}

/// Returns the backquoted text in the output that begins with `words`.
fn quoted(ran: &Ran, words: &str) -> String {
    let said = format!("{}{}", ran.stdout, ran.stderr);
    let found = said.split('`').find(|part| part.starts_with(words));
    found.unwrap_or_else(|| panic!("{words}: {ran:?}")).to_owned()
}

#[test]
fn one_start_is_let_through_past_the_hook() {
    let (node, vmid, _) = refused_by_a_prediction();
    let offered = quoted(&node.qm("start", vmid), "rbd-preflight start");
    assert_eq!(offered, format!("rbd-preflight start {vmid} --ignore qemu-key-missing"));
    // The refusal comes first, without a confirmation prompt.
    let ran = in_shell(&node, &format!("rbd-preflight start {vmid}"));
    assert_eq!((ran.code, quoted(&ran, "rbd-preflight start")), (3, offered.clone()));
    assert!(ran.stderr.lines().next().unwrap().contains(" was not started: "), "{ran:?}");

    let ran = in_shell(&node, &format!("{offered} --yes"));
    assert!(ran.code == 0 && ran.stdout.contains("ignored for this start"), "{ran:?}");
    assert_eq!(node.qm("stop", vmid).code, 0);
    let history = node.run(["history", &vmid.to_string()]).stdout;
    assert!(history.contains(&format!("done: {offered}")), "{history}");
    assert_ne!(node.qm("start", vmid).code, 0, "the next start is refused again");
}

/// Proxmox VE's task outlives `start`, and so does any process that a hookscript leaves running.
#[test]
fn what_start_has_ignored_ends_with_its_process() {
    let (node, vmid, _) = refused_by_a_prediction();
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let (tools, log) = (node.path("/tools"), node.path("/task.log"));
    let qm = format!(
        "#!/bin/bash\nstart=$PPID\nsetsid -f bash -c \"kill -KILL $start; while grep -qs \
         'State:.[^Z]' /proc/$start/status; do sleep 0.1; done; {fakes}/qm $*; echo ended \\$?\" \
         >{} 2>&1\nsleep 60\n",
        log.display()
    );
    executable(&tools.join("qm"), &qm);
    let start = format!("rbd-preflight start {vmid} --ignore qemu-key-missing --yes");
    in_shell(&node, &format!("PATH={}:$PATH {start}", tools.display()));
    let said = || std::fs::read_to_string(&log).unwrap_or_default();
    wait_until("the task has ended", HANG, || said().contains("ended "));
    assert!(said().contains("start refused (qemu-key-missing)"), "{}", said());
    let history = node.run(["history", &vmid.to_string()]).stdout;
    assert!(history.contains("INTERRUPTED"), "{history}");
}

#[test]
fn a_second_writer_is_ignored_neither_by_start_nor_by_the_hook() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/rbd-preflight/config.yaml", "watcher_grace: 0\n");
    let _writer = node.lab.writer(&spec);
    let ran = in_shell(&node, &format!("rbd-preflight start {vmid} --ignore in-use-elsewhere -y"));
    assert!(ran.code == 4 && ran.stderr.contains("can put data at risk"), "{ran:?}");
    let wish = format!("RBD_PREFLIGHT_IGNORE={vmid}:$$:in-use-elsewhere");
    let ran = in_shell(&node, &format!("{wish} rbd-preflight hook {vmid} pre-start; exit $?"));
    assert!(ran.code == 4 && ran.stderr.contains("in-use-elsewhere is not ignored"), "{ran:?}");
    assert!(node.journal().is_empty(), "{:?}", node.journal());
}

#[test]
fn a_guest_of_the_ha_manager_is_sent_to_the_settings() {
    let (node, vmid, _) = refused_by_a_prediction();
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate stopped\n"));
    let ran = in_shell(&node, &format!("rbd-preflight start {vmid} --ignore qemu-key-missing -y"));
    assert!(ran.code == 4 && ran.stderr.contains("HA manages it"), "{ran:?}");
    let hook = || node.run(["hook", &vmid.to_string(), "pre-start"]);
    let setting = quoted(&hook(), "guests:");
    assert_eq!(setting, quoted(&ran, "guests:"));
    node.write("/etc/pve/rbd-preflight.yaml", &setting);
    assert_eq!(hook().code, 0);
}

#[test]
fn a_guest_that_ha_gives_up_is_led_out_of_that_state() {
    for tries in [1, 3] {
        let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate stopped\n"));
        fails(&node, vmid, 1, "", "MAX 2 vcpus allowed per VM on this node");
        let ran = in_shell(&node, &format!("rbd-preflight start {vmid} --yes --tries {tries}"));
        println!("{}", ran.stdout);
        let (_, end) = ran.stdout.split_once(" was not started: ").unwrap();
        assert!(ran.code == 3 && end.contains("MAX 2 vcpus"), "{ran:?}");
        let first_command = end.split('`').find(|part| part.contains(&vmid.to_string())).unwrap();
        assert_eq!(in_shell(&node, first_command).code, 0, "{end}");
        let status = || in_shell(&node, "ha-manager status").stdout;
        wait_until("HA to start the guest", HANG, || status().contains("started"));
        stop(&node, vmid);
    }
}

#[test]
fn a_guest_that_somebody_else_has_started_meanwhile_is_running() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    let script = "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT; touch begun\n\
        until [ -e asked ]; do sleep 0.1; done\n";
    executable(&node.path("/var/lib/vz/snippets/slow.sh"), script);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/slow.sh\n");
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let qm = format!("#!/bin/sh\ntouch $RBD_PREFLIGHT_ROOT/asked\nexec {fakes}/qm \"$@\"\n");
    executable(&node.path("/tools/qm"), &qm);
    let line = format!(
        "cd $RBD_PREFLIGHT_ROOT; qm start {vmid} & until [ -e begun ]; do sleep 0.1; done
        PATH=$PWD/tools:$PATH rbd-preflight start {vmid} --yes; code=$?; touch asked; exit $code"
    );
    let ran = in_shell(&node, &line);
    stop(&node, vmid);
    assert!(ran.code == 0 && ran.stdout.contains("is running"), "{ran:?}");
}

/// HA itself takes such a VM for started.
#[test]
fn a_qemu_that_hangs_after_its_start_has_timed_out_is_no_running_vm() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate stopped\n"));
    node.write(&format!("/fakes.hang/{vmid}"), "");
    let start = format!("rbd-preflight start {vmid} --yes --tries 1");
    // The first command is still waiting for the VM when HA gives it up.
    let line = format!(
        "cd $RBD_PREFLIGHT_ROOT; {start} >first &
        until ha-manager status | grep -q started; do kill -0 $! || break; sleep 0.2; done
        {start}; echo second: $?
        sed -i s/started/error/ etc/pve/ha/manager_status; wait $!; echo first: $?"
    );
    let ran = in_shell(&node, &line);
    stop(&node, vmid);
    assert_eq!(ran.stdout, "second: 3\nfirst: 3\n", "{ran:?}");
    assert!(ran.stderr.contains("has left a QEMU process that does not answer"), "{ran:?}");
}

/// The fake QEMU has no socket, so it answers as little as a busy one. An administrator who repeats
/// `qm start` leaves a failed task each time.
#[test]
fn a_start_that_finds_the_vm_running_says_nothing_about_its_qemu() {
    for (hangs, code, said) in [(false, 0, "is already running"), (true, 3, "has left a QEMU")] {
        let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        if hangs {
            node.write(&format!("/fakes.hang/{vmid}"), "");
        }
        let line = format!(
            "for try in 1 2 3 4 5 6 7; do qm start {vmid}; done >/dev/null 2>&1
            rbd-preflight start {vmid} --yes 2>&1"
        );
        let ran = in_shell(&node, &line);
        stop(&node, vmid);
        assert!(ran.code == code && ran.stdout.contains(said), "{ran:?}");
    }
}

/// The stand-in does what the manager does when it places a guest on another node.
#[test]
fn a_guest_that_ha_has_started_on_another_node_is_running() {
    for (running, code, said) in
        [(r#","running":1"#, 0, "on pve2 is running"), ("", 3, "is not running yet")]
    {
        let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
        node.write("/etc/pve/ha/resources.cfg", &format!("vm: {vmid}\n\tstate stopped\n"));
        let service = format!(r#"{{"node":"pve2","state":"started"{running}}}"#);
        let manager = format!(
            "#!/bin/sh\ncd $RBD_PREFLIGHT_ROOT/etc/pve\n\
            sed -i s/stopped/started/ ha/resources.cfg\n\
            mv nodes/pve1/qemu-server/{vmid}.conf nodes/pve2/qemu-server\n\
            echo '{{\"service_status\":{{\"vm:{vmid}\":{service}}}}}' >ha/manager_status\n"
        );
        executable(&node.path("/tools/ha-manager"), &manager);
        let start = format!("rbd-preflight start {vmid} --yes --tries 1 --deadline 10");
        let ran = in_shell(&node, &format!("PATH=$RBD_PREFLIGHT_ROOT/tools:$PATH {start}"));
        assert!(ran.code == code && ran.stdout.contains(said), "{ran:?}");
    }
}
