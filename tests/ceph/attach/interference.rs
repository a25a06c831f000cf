//! `attach` while a guest changes after the plan, or while one of its steps fails.

use super::{FAKES, LEFT_BEHIND, OURS, Tree, WITH_OLD, WITHOUT};
use super::{all_phases, created, life, noted, on_node, vm_with_uuid, write};
use crate::common::executable;
use crate::common::node::Ran;

/// Asserts that `attach` leaves VM 530 alone if it gets this config while the other node is asked.
fn assert_left_alone(config: &str, words: &str) {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/530", &vm_with_uuid('1'));
    write(&tree.path("/edited"), config);
    let [from, to] =
        ["/edited", "/etc/pve/nodes/pve1/qemu-server/530.conf"].map(|it| tree.path(it));
    let edit = format!("cp {} {}\nexec env", from.display(), to.display());
    executable(&tree.path("/peers/pve2"), &tree.read("/peers/pve2").replace("exec env", &edit));
    let ran = tree.run("rbd-preflight", &["attach", "530", "--yes"]);
    assert_eq!(tree.config(530), config, "{ran:?}");
    assert!(ran.code == 1 && ran.stdout.contains(words), "{ran:?}");
}

/// Runs the tool with a `qm` that changes nothing, and exits with this code.
fn with_idle_qm(tree: &Tree, code: u8, arguments: &[&str]) -> Ran {
    executable(&tree.path("/tools/qm"), &format!("#!/bin/sh\nexit {code}\n"));
    let path = std::env::var("PATH").unwrap();
    let mut command = on_node(&tree.path("/"), "rbd-preflight", arguments);
    command.env("PATH", format!("{}:{FAKES}:{path}", tree.path("/tools").display()));
    Ran::of(command)
}

/// Release 0.1.0 has attached VM 517, and only its file names the guest's own script.
fn tree_of_first_release() -> Tree {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/517", &format!("hookscript: {OURS}\n{}", created(-9)));
    noted(&tree, 517, "local:snippets/old.sh");
    tree.good("rbd-preflight", &["attach", "516", "--yes"]);
    tree
}

#[test]
fn a_hookscript_that_somebody_has_just_set_is_not_lost() {
    let config = vm_with_uuid('1') + "hookscript: local:snippets/old.sh\n";
    assert_left_alone(&config, "has just changed its hookscript");
}

#[test]
fn a_guest_that_has_just_become_a_template_does_not_pass_the_hook_to_its_clones() {
    assert_left_alone(&(vm_with_uuid('1') + "template: 1\n"), "has just become a template");
}

#[test]
fn a_guest_that_has_just_got_the_number_is_not_changed_by_anothers_plan() {
    assert_left_alone(&vm_with_uuid('2'), "another guest has got its VMID");
}

#[test]
fn a_guest_is_not_called_protected_unless_its_config_says_so() {
    let tree = Tree::new();
    tree.guest("pve1/qemu-server/530", &vm_with_uuid('1'));
    let ran = with_idle_qm(&tree, 0, &["attach", "530", "--yes"]);
    assert!(ran.code == 1 && ran.stdout.contains("names the hookscript none"), "{ran:?}");
    tree.good("rbd-preflight", &["attach", "530", "--yes"]);
    let ran = with_idle_qm(&tree, 0, &["attach", "530", "--pause-on-error", "--yes"]);
    assert!(ran.code == 1 && ran.stdout.contains("does not have the options"), "{ran:?}");
}

#[test]
fn a_guest_keeps_its_own_script_if_its_config_cannot_be_changed() {
    let tree = tree_of_first_release();
    assert_eq!(with_idle_qm(&tree, 255, &["attach", "517", "--yes"]).code, 1);
    assert_eq!(life(&tree, "qm", 517).0, all_phases(517));
}

#[test]
fn the_script_of_an_old_snapshot_is_not_forgotten_if_it_cannot_be_recorded() {
    let tree = tree_of_first_release();
    tree.good("qm", &["snapshot", "517", "then"]);
    std::os::unix::fs::symlink("nowhere", tree.path("/etc/pve/rbd-preflight/snapshots")).unwrap();
    let ran = tree.run("rbd-preflight", &["attach", "517", "--yes"]);
    assert_eq!(tree.read(LEFT_BEHIND), "local:snippets/old.sh\n");
    assert!(ran.code == 1 && ran.stdout.contains("cannot write"), "{ran:?}");
}

#[test]
fn no_guest_gets_a_hookscript_that_could_not_be_written_to_another_node() {
    let tree = Tree::new();
    std::fs::remove_dir(tree.path("/pve2/var/lib/vz")).unwrap();
    let ran = tree.run("rbd-preflight", &["attach", "516", "--yes"]);
    assert_eq!((ran.code, tree.config(516).as_str()), (4, WITHOUT), "{ran:?}");
}

#[test]
fn a_link_to_a_storage_that_is_not_mounted_yet_is_not_replaced() {
    let tree = Tree::new();
    tree.guest("pve2/qemu-server/600", &format!("hookscript: {WITH_OLD}\n"));
    let copy = tree.path("/var/lib/vz/snippets/rbd-preflight+local+old.sh");
    std::os::unix::fs::symlink(tree.path("/mnt/shared/hook"), &copy).unwrap();
    tree.good("rbd-preflight", &["attach", "--snippet-only", "--yes"]);
    assert!(copy.is_symlink());
}
