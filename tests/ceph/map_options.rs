//! The `noshare` that the hook adds to an image's map options after a stop, on a real Ceph. The
//! node's dead kernel client is made up; tests/kernel/before_hook.rs has a real one.

use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid, program};
use crate::common::{HANG, Lab, executable, wait_until};
use rbd_preflight::read::pve::guest_flock;
use rbd_preflight::sys::root::Root;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

const OPTION: &str = "conf_rbd_default_map_options";
const NOTE: &str = "rbd-preflight.map-options";

/// A node with a stopped guest, whose `image` Proxmox VE maps before it calls the hook.
pub struct Stopped {
    pub node: Node,
    pub vmid: u32,
    pub image: String,
}

impl Stopped {
    pub fn vm() -> Self {
        Self::vm_on(Node::new())
    }

    fn vm_on(node: Node) -> Self {
        let vmid = new_vmid();
        let image = format!("rbd/vm-{vmid}-cloudinit");
        node.image(&image, DEFAULT);
        node.vm(vmid, &format!("ide2: ceph-krbd:vm-{vmid}-cloudinit,media=cdrom\n"));
        Self { node, vmid, image }
    }

    /// Gives the node a dead client, which a volume group of another image keeps in use.
    pub fn beside_a_dead_client(self) -> Self {
        let (node, other) = (&self.node, format!("rbd/vm-{}-disk-0", new_vmid()));
        node.image(&other, DEFAULT);
        node.mapped(&other);
        node.write("/sys/block/rbd0/holders/dm-0", "");
        node.write("/sys/block/dm-0/dev", "253:0\n");
        let address = format!("127.0.0.71:0/{}", self.vmid);
        node.write("/sys/bus/rbd/devices/0/client_addr", &address);
        // The client has the mode that this release of `rbd` asks for.
        let is_new = node.lab.rbd(&["--version"]).contains("version 2");
        self.dead_client_has(if is_new { ",ms_mode=prefer-crc" } else { "" });
        node.lab.ceph(&["osd", "blocklist", "add", &address]);
        self
    }

    fn dead_client_has(&self, options: &str) {
        let info = format!("127.0.0.1:6789 name=admin,key=client.admin{options} rbd x -");
        self.node.write("/sys/bus/rbd/devices/0/config_info", &info);
    }

    fn client_is_gone(&self) {
        std::fs::remove_dir_all(self.node.path("/sys/bus/rbd/devices/0")).unwrap();
    }

    fn run(&self, command: &str, argument: &str) -> Ran {
        self.node.run([command, &self.vmid.to_string(), argument])
    }

    fn hook(&self, phase: &str) -> Ran {
        let ran = self.run("hook", phase);
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""), "{ran:?}");
        ran
    }

    fn metadata(&self) -> BTreeMap<String, String> {
        let text = self.node.lab.rbd(&["image-meta", "list", &self.image, "--format", "json"]);
        if text.trim().is_empty() { BTreeMap::new() } else { serde_json::from_str(&text).unwrap() }
    }

    fn option(&self) -> Option<String> {
        self.metadata().remove(OPTION)
    }

    fn set(&self, key: &str, value: &str) {
        self.node.lab.rbd(&["image-meta", "set", &self.image, key, value]);
    }

    /// Leaves the image as a stop beside a dead client does.
    fn with_noshare(self) -> Self {
        self.set(NOTE, r#"{"had":null,"wrote":"noshare"}"#);
        self.set(OPTION, "noshare");
        self
    }
}

#[test]
fn a_stop_adds_noshare_to_the_options_that_apply_and_a_start_takes_it_back() {
    let guest = Stopped::vm().beside_a_dead_client();
    guest.set(OPTION, "ms_mode=secure,queue_depth=64");
    guest.dead_client_has(",ms_mode=secure");
    let before = guest.metadata();
    let ran = guest.hook("post-stop");
    assert!(ran.stderr.contains("done: set the map options") && !ran.stderr.contains("blocked"));
    assert_eq!(guest.option().as_deref(), Some("ms_mode=secure,queue_depth=64,noshare"), "{ran:?}");
    let journal = guest.node.journal();
    let entry = |at: usize| (&journal[at]["phase"], &journal[at]["action"]["change"]);
    assert_eq!((journal.len(), entry(0)), (2, (&json!("intent"), &json!("add-noshare"))));
    assert_eq!(journal[0]["action"]["options_before"], "ms_mode=secure,queue_depth=64");

    let changed = guest.metadata();
    assert_eq!(guest.hook("post-stop").stderr, "", "a second stop has nothing to do");
    guest.hook("pre-start");
    assert_eq!(guest.run("repair", "--yes").code, 0);
    guest.hook("post-start");
    assert_eq!(guest.metadata(), changed, "it stays until the VM runs");
    assert_eq!(finding(&guest.node.check(guest.vmid), "noshare-added")["remedy"]["kind"], "none");

    assert_eq!(guest.node.qm("start", guest.vmid).code, 0);
    let ran = guest.hook("post-start");
    guest.node.qm("stop", guest.vmid);
    assert_eq!(guest.metadata(), before, "{ran:?}");
}

/// Returns an attached container.
fn container(features: &str) -> Stopped {
    let (node, vmid) = (Node::new(), new_vmid());
    let image = format!("rbd/vm-{vmid}-disk-0");
    node.image(&image, features);
    let config = format!("/etc/pve/nodes/pve1/lxc/{vmid}.conf");
    node.write(&config, &format!("rootfs: ceph-krbd:vm-{vmid}-disk-0,size=8M\n"));
    let snippet = include_str!("../../hooks/rbd-preflight");
    executable(&node.path("/var/lib/vz/snippets/rbd-preflight"), snippet);
    node.append(&config, "hookscript: local:snippets/rbd-preflight\n");
    node.write("/run/lock/lxc/other", "");
    Stopped { node, vmid, image }
}

/// Starts a container without our hook and stops it with it. Returns what the post-stop hook said.
fn pct_stop(guest: &Stopped) -> String {
    for (command, hook) in [("start", "/bin/true".to_owned()), ("stop", program())] {
        let mut pct = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/pct"));
        pct.args([command, &guest.vmid.to_string()]).env("RBD_PREFLIGHT", hook);
        pct.env("RBD_PREFLIGHT_ROOT", guest.node.path("/"));
        assert_eq!(Ran::of(pct).code, 0);
    }
    std::fs::read_to_string(guest.node.path("/lxc.log")).unwrap()
}

#[test]
fn a_container_counts_as_stopped_only_in_its_own_post_stop_hook() {
    let guest = container("layering,exclusive-lock,journaling");
    let (node, vmid) = (&guest.node, guest.vmid);
    let has_socket = |state: &str| {
        let line = format!("0: 00000003 00000000 {state} 7 @/var/lib/lxc/{vmid}/command\n");
        node.write("/proc/net/unix", &line);
    };
    has_socket("00000000 0001 03");
    guest.run("repair", "--yes");
    assert!(codes(&node.check(vmid)).contains(&"guest-running".to_owned()));
    has_socket("00010000 0001 01");
    guest.hook("post-stop");
    std::fs::remove_file(node.path("/proc/net/unix")).unwrap();
    let said = guest.hook("post-stop").stderr;
    assert!(said.contains("not known whether it has stopped"), "{said}");
    // The next start has begun.
    node.write("/proc/net/unix", "");
    let start = guest_flock::hold(&Root::new(node.path("/")), vmid).unwrap().unwrap();
    guest.hook("post-stop");
    drop(start);
    assert!(node.journal().is_empty());

    // A busy machine may need more than the few seconds after one stop.
    wait_until("a stop has repaired the volume", HANG, || {
        let said = pct_stop(&guest);
        assert!(!said.is_empty() && !said.contains("another task"), "{said}");
        !node.features(&guest.image).contains(&"journaling".to_owned())
    });
}

#[test]
fn a_container_that_a_backup_starts_again_is_locked_while_the_hook_runs() {
    let guest = container(DEFAULT);
    let writer = guest.node.lab.writer(&guest.image);
    let mut hook = guest.node.hook_in_task(guest.vmid, "vzdump", None);
    let mut hook = hook.stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(hook.stderr.take().unwrap()).lines();
    assert!(said.any(|line| line.unwrap().contains("checking again")));
    let is_held = guest_flock::is_held(&Root::new(guest.node.path("/")), guest.vmid);
    writer.stop();
    assert!(hook.wait().unwrap().success());
    assert_eq!(is_held.known(), Some(&true));
}

#[test]
fn the_lock_of_a_client_that_may_be_alive_is_neither_taken_nor_in_the_way() {
    let guest = Stopped::vm().beside_a_dead_client();
    let lab = &guest.node.lab;
    lab.writer(&guest.image).kill();
    wait_until("its watch is gone", HANG, || {
        lab.rbd(&["status", &guest.image]).contains("Watchers: none")
    });
    let lock = lab.rbd(&["lock", "ls", &guest.image]);
    assert!(lock.contains("1 exclusive lock"), "{lock}");
    let ran = guest.hook("post-stop");
    assert_eq!(guest.option().as_deref(), Some("noshare"), "{ran:?}");
    assert_eq!(lab.rbd(&["lock", "ls", &guest.image]), lock);
}

#[test]
fn mode_report_lists_the_stop_in_the_journal_and_changes_nothing() {
    let guest = Stopped::vm().beside_a_dead_client();
    guest.node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    let listed = crate::report_mode::listed_after(&guest.node, "post-stop", &[guest.vmid]);
    println!("{listed}");
    for words in [
        "would have repaired the disks (set the map options",
        "the next start is blocked",
        "[node-client-blocklisted]",
        &format!("`rbd-preflight check {}`", guest.vmid),
    ] {
        assert!(listed.contains(words), "`{words}` is not in {listed}");
    }
    let offers_map = || guest.run("check", "--json").stdout.contains("--options noshare");
    assert!(offers_map());
    let writer = guest.node.lab.writer(&guest.image);
    assert!(!offers_map(), "a map would take the lock from a live client");
    writer.stop();
    assert_eq!((guest.metadata(), guest.node.journal()), (BTreeMap::new(), Vec::new()));
}

#[test]
fn a_stop_on_a_healthy_node_writes_nothing() {
    let guest = Stopped::vm().beside_a_dead_client();
    guest.node.write("/sys/bus/rbd/devices/0/client_addr", "127.0.0.71:0/7");
    assert_eq!(guest.hook("post-stop").stderr, "");
    assert_eq!((guest.metadata(), guest.node.journal()), (BTreeMap::new(), Vec::new()));
}

#[test]
fn a_stop_that_leaves_the_next_start_blocked_says_so() {
    let guest = Stopped::vm().beside_a_dead_client();
    let (node, vmid) = (&guest.node, guest.vmid.to_string());
    let start = format!("`rbd-preflight start {vmid}`");
    let check = format!("`mode: repair` as `rbd-preflight check {vmid}` explains");
    let assert_blocked = |why: &str| {
        let said = guest.hook("post-stop").stderr;
        for words in
            ["stop itself succeeded, but the next start is blocked", "108", why, &check, &start]
        {
            assert!(said.contains(words), "`{words}` is not in {said}");
        }
        assert_eq!(guest.metadata(), BTreeMap::new());
    };
    let writer = node.lab.writer(&guest.image);
    let said = guest.hook("post-stop").stderr;
    assert!(said.contains(&start) && guest.option().is_none() && writer.alive(), "{said}");
    writer.stop();
    node.write("/etc/rbd-preflight/config.yaml", "mode: check\n");
    assert_blocked("mode: check");

    // The system's journal gets it too.
    let hook = node.command(["hook", &vmid, "post-stop"]);
    let mut journal = Command::new("unshare");
    let private_run = "mount -t tmpfs none /run && exec /usr/bin/python3 \"$0\" \"$@\"";
    journal.args(["--mount", "sh", "-c", private_run]);
    journal.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/common/journal.py"), "PRIORITY=4"]);
    journal.arg(hook.get_program()).args(hook.get_args());
    journal.envs(hook.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let entry = Ran::of(journal);
    assert!(entry.stdout.contains("the next start is blocked"), "{entry:?}");

    // A failed migration calls the hook on its target, which has nothing to say or to change.
    node.write("/etc/rbd-preflight/config.yaml", "");
    let at = |name| node.path(&format!("/etc/pve/nodes/{name}/qemu-server/{vmid}.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
    assert_eq!((guest.hook("post-stop").stderr, guest.option()), (String::new(), None));
}

#[test]
fn a_stop_that_runs_out_of_time_says_so_only_if_the_next_start_may_fail() {
    let guest = Stopped::vm_on(Node::on(Lab::own(&[]))).beside_a_dead_client();
    let (node, librbd) = (&guest.node, new_vmid());
    node.image(&format!("rbd/vm-{librbd}-disk-0"), DEFAULT);
    node.vm(librbd, &format!("scsi0: ceph-librbd:vm-{librbd}-disk-0\n"));
    node.write("/etc/rbd-preflight/config.yaml", "deadline: 6\n");
    node.lab.pause("osd");
    // A slow Ceph alone is no reason for an alarm.
    assert_eq!(guest.hook("post-stop").stderr, "");
    node.write("/dev/kmsg", "4,1,1000,-;rbd: rbd0: write result -108\n");
    let checked = guest.hook("post-stop");
    let mut stuck = node.command(["hook", &guest.vmid.to_string(), "post-stop"]);
    stuck.env("LD_PRELOAD", crate::ceph_facts::example("libfault_after_line.so"));
    stuck.env("FAULT", "stuck");
    let ran = Ran::of(stuck);
    // The next hook is in time for this guest, whatever it finds.
    for phase in ["post-start", "post-stop"] {
        assert_eq!(node.run(["hook", &librbd.to_string(), phase]).stderr, "", "{phase}");
    }
    node.lab.resume("osd");
    assert!(checked.stderr.contains("the next start may"), "{checked:?}");
    let said = "the stop itself succeeded, but the hook ran out of time. Not done: check its disks";
    assert!(ran.stderr.contains(said) && ran.stderr.contains("rbd-preflight start"), "{ran:?}");
}

/// No later hook comes in time for this disk, so one slow connection must not end the cure.
#[test]
fn a_stop_adds_noshare_on_a_node_that_is_too_slow_for_connect_timeout() {
    let guest = Stopped::vm().beside_a_dead_client();
    let node = &guest.node;
    let settings = "connect_timeout: 1\ncheck_deadline: 240\ndeadline: 600\n";
    node.write("/etc/rbd-preflight/config.yaml", settings);
    node.write("/dev/kmsg", "4,1,1000,-;rbd: rbd0: write result -108\n");
    let mut slow = node.command(["hook", &guest.vmid.to_string(), "post-stop"]);
    slow.env("LD_PRELOAD", crate::ceph_facts::example("libslow_send.so"));
    let ran = Ran::of(slow);
    assert!(guest.option().is_some_and(|options| options.ends_with("noshare")), "{ran:?}");
}

#[test]
fn check_and_doctor_name_a_guest_that_was_stopped_when_the_client_died() {
    let guest = Stopped::vm().beside_a_dead_client();
    let (node, vmid) = (&guest.node, guest.vmid);
    let remedy = finding(&node.check(vmid), "cloudinit-before-hook")["remedy"]["text"].to_string();
    assert!(remedy.contains(&format!("`rbd-preflight start {vmid}`")), "{remedy}");
    let all = node.run(["check", "--all"]).stdout;
    assert!(all.contains(&format!("client: {vmid}; ")) && all.contains("start VMID"), "{all}");
    let doctor = node.run(["doctor"]);
    assert!(doctor.code == 1 && doctor.stdout.starts_with("This node is not ready"), "{doctor:?}");
    for words in ["FAIL     kernel-clients", &format!("{vmid} ide2"), "rbd-preflight start VMID"] {
        assert!(doctor.stdout.contains(words), "`{words}` is not in {}", doctor.stdout);
    }
    guest.hook("post-stop");
    assert!(!codes(&node.check(vmid)).contains(&"cloudinit-before-hook".to_owned()));
    let doctor = node.run(["doctor"]).stdout;
    assert!(!doctor.contains("hook-too-late") && !doctor.contains("map-options"), "{doctor}");
}

#[test]
fn what_is_left_over_is_named_by_doctor_and_restored() {
    let guest = Stopped::vm().beside_a_dead_client();
    let (node, vmid) = (&guest.node, guest.vmid.to_string());
    guest.hook("post-stop");
    guest.client_is_gone();
    let doctor = node.run(["doctor"]).stdout;
    assert!(doctor.contains(&format!("to do:  rbd-preflight repair {vmid}\n")), "{doctor}");
    let changed = guest.metadata();
    let plan = guest.run("repair", "--dry-run").stdout;
    assert!(plan.contains("restore the map options") && guest.metadata() == changed, "{plan}");

    // The guest has no `onboot`, so its other problems are not for the repair at boot.
    node.lab.rbd(&["feature", "enable", &guest.image, "journaling"]);
    let boot = node.run(["repair", "--all", "--onboot", "--wait-quorum", "--yes"]);
    assert_eq!((boot.code, guest.metadata()), (0, BTreeMap::new()), "{boot:?}");
    assert!(node.features(&guest.image).contains(&"journaling".to_owned()));
    node.lab.rbd(&["feature", "disable", &guest.image, "journaling"]);

    let mut guest = guest;
    for (command, argument) in [("repair", "--yes"), ("hook", "post-stop"), ("hook", "post-start")]
    {
        guest = guest.with_noshare();
        let ran = guest.run(command, argument);
        assert_eq!((ran.code, guest.metadata()), (0, BTreeMap::new()), "{command}: {ran:?}");
    }
    let history = guest.node.run(["history"]).stdout;
    assert!(history.contains("done: set the map") && history.contains("done: restore the map"));
}

#[test]
fn a_repair_under_a_running_container_does_not_deny_its_change() {
    let guest = container(DEFAULT).with_noshare();
    let socket =
        format!("0: 00000003 00000000 00010000 0001 01 7 @/var/lib/lxc/{}/command\n", guest.vmid);
    guest.node.write("/proc/net/unix", &socket);
    let unchanged = "nothing is changed while it runs";
    let check = guest.run("check", "--verbose").stdout;
    assert!(check.contains("repair: ") && !check.contains(unchanged), "{check}");
    let said = guest.run("repair", "--yes").stdout;
    assert!(said.contains("done: restore the map") && !said.contains(unchanged), "{said}");
    let again = guest.run("repair", "--yes").stdout;
    assert!(!again.contains("done: ") && again.contains(unchanged), "{again}");
}

#[test]
fn it_is_restored_beside_a_writer_who_keeps_the_lock() {
    let guest = Stopped::vm().with_noshare();
    let writer = guest.node.lab.writer(&guest.image);
    let lock = guest.node.lab.rbd(&["lock", "ls", &guest.image]);
    let ran = guest.run("repair", "--yes");
    assert_eq!(guest.metadata(), BTreeMap::new(), "{ran:?}");
    assert!(writer.alive() && guest.node.lab.rbd(&["lock", "ls", &guest.image]) == lock);
    writer.stop();
}

#[test]
fn only_the_guests_node_restores_it_and_detach_always_does() {
    let guest = Stopped::vm().with_noshare().beside_a_dead_client();
    let (node, vmid, changed) = (&guest.node, guest.vmid, guest.metadata());
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let detach = |argument: &str| {
        let mut command = node.command(["detach", &vmid.to_string(), argument]);
        command.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
        command.stdin(Stdio::null());
        Ran::of(command)
    };
    let at = |name| node.path(&format!("/etc/pve/nodes/{name}/qemu-server/{vmid}.conf"));
    std::fs::rename(at("pve1"), at("pve2")).unwrap();
    for (command, argument) in [("repair", "--yes"), ("hook", "post-stop"), ("hook", "post-start")]
    {
        guest.run(command, argument);
    }
    detach("--yes");
    assert_eq!(guest.metadata(), changed);

    std::fs::rename(at("pve2"), at("pve1")).unwrap();
    let snippet = "/var/lib/vz/snippets/rbd-preflight";
    executable(&node.path(snippet), include_str!("../../hooks/rbd-preflight"));
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, "hookscript: local:snippets/rbd-preflight\n");
    node.write("/etc/rbd-preflight/config.yaml", "mode: off\n");
    assert!(detach("--dry-run").stdout.contains("restore the map options"));
    assert_eq!((detach("--json").code, guest.metadata()), (2, changed), "nobody was asked");
    let ran = detach("--yes");
    assert_eq!((ran.code, guest.metadata()), (0, BTreeMap::new()), "{ran:?}");
    assert!(ran.stdout.contains("detached") && ran.stdout.contains("were restored"), "{ran:?}");
}

#[test]
fn detach_works_without_ceph_and_can_be_repeated() {
    let guest = Stopped::vm_on(Node::on(Lab::own(&[]))).with_noshare();
    guest.node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 2\n");
    guest.node.lab.pause("mon");
    let ran = guest.run("detach", "--yes");
    guest.node.lab.resume("mon");
    let again = format!("`rbd-preflight detach {}` again", guest.vmid);
    assert!(ran.code == 0 && ran.stdout.contains(&again), "{ran:?}");
    guest.node.write("/etc/rbd-preflight/config.yaml", "");
    let ran = guest.run("detach", "--yes");
    assert_eq!((ran.code, guest.metadata()), (0, BTreeMap::new()), "{ran:?}");
}

#[test]
fn a_clone_keeps_it_until_it_is_restored() {
    let parent = Stopped::vm().with_noshare();
    let clone = Stopped::vm().beside_a_dead_client();
    let (lab, snapshot) = (&parent.node.lab, format!("{}@base", parent.image));
    lab.rbd(&["snap", "create", &snapshot]);
    lab.rbd(&["snap", "protect", &snapshot]);
    lab.rbd(&["rm", &clone.image]);
    lab.rbd(&["clone", &snapshot, &clone.image]);
    clone.run("repair", "--yes");
    assert_eq!(clone.metadata(), parent.metadata());
    clone.client_is_gone();
    assert_eq!((clone.run("repair", "--yes").code, clone.metadata()), (0, BTreeMap::new()));
}

#[test]
fn a_value_that_somebody_else_has_set_stays() {
    let guest = Stopped::vm().with_noshare();
    guest.set(OPTION, "queue_depth=64");
    let theirs = BTreeMap::from([(OPTION.to_owned(), "queue_depth=64".to_owned())]);
    assert_eq!((guest.run("repair", "--yes").code, guest.metadata()), (0, theirs.clone()));

    // It is also what a later stop goes back to.
    let guest = guest.with_noshare().beside_a_dead_client();
    guest.set(OPTION, "queue_depth=64");
    guest.hook("post-stop");
    assert_eq!(guest.option().as_deref(), Some("queue_depth=64,noshare"));
    guest.client_is_gone();
    assert_eq!((guest.run("repair", "--yes").code, guest.metadata()), (0, theirs));
}

/// Runs the post-stop hook up to its journal's first record, then `meanwhile`, and then lets it go
/// on or kills it. The hook waits there because this test holds the journal's lock.
fn held_before_its_write(guest: &Stopped, kills: bool, meanwhile: impl FnOnce()) {
    use nix::fcntl::{Flock, FlockArg};
    use std::os::unix::fs::DirBuilderExt;
    let directory = guest.node.path("/var/lib/rbd-preflight");
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory).unwrap();
    let file = std::fs::File::open(&directory).unwrap();
    let lock = Flock::lock(file, FlockArg::LockExclusive).unwrap();
    let mut command = guest.node.command(["hook", &guest.vmid.to_string(), "post-stop"]);
    let mut hook = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the hook has opened its journal's directory", HANG, || {
        let files = std::fs::read_dir(format!("/proc/{}/fd", hook.id())).unwrap().flatten();
        files.filter_map(|file| file.path().read_link().ok()).any(|open| open == directory)
    });
    meanwhile();
    if kills {
        hook.kill().unwrap();
    }
    drop(lock);
    hook.wait().unwrap();
}

#[test]
fn a_value_that_is_set_between_the_reading_and_the_write_stays() {
    let guest = Stopped::vm().beside_a_dead_client();
    held_before_its_write(&guest, false, || guest.set(OPTION, "noshare,queue_depth=64"));
    let theirs = BTreeMap::from([(OPTION.to_owned(), "noshare,queue_depth=64".to_owned())]);
    assert_eq!(guest.metadata(), theirs);
    let outcome = guest.node.journal()[1]["result"].to_string();
    assert!(outcome.contains("they were changed just now"), "{outcome}");
}

/// The note and the option are one write, so a kill leaves both or neither. A note alone is what
/// remains if somebody removes the option by hand.
#[test]
fn the_next_run_goes_on_from_whatever_a_killed_one_has_left() {
    let guest = Stopped::vm().beside_a_dead_client();
    held_before_its_write(&guest, true, || ());
    assert_eq!(guest.metadata(), BTreeMap::new());
    guest.hook("post-stop");
    let changed = guest.metadata();
    assert_eq!(changed.keys().collect::<Vec<_>>(), [OPTION, NOTE]);

    // Killed before the journal had the outcome.
    let journal = "/var/lib/rbd-preflight/journal.jsonl";
    guest.node.write(journal, &format!("{}\n", guest.node.journal()[0]));
    assert!(guest.node.run(["history"]).stdout.contains("INTERRUPTED"));
    assert_eq!(
        (guest.hook("post-stop").stderr, guest.metadata()),
        (String::new(), changed.clone())
    );

    let remove_option = || guest.node.lab.rbd(&["image-meta", "remove", &guest.image, OPTION]);
    remove_option();
    guest.hook("post-stop");
    assert_eq!(guest.metadata(), changed);
    remove_option();
    guest.client_is_gone();
    assert_eq!((guest.run("repair", "--yes").code, guest.metadata()), (0, BTreeMap::new()));
}
