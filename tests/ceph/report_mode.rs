//! `mode: report` on a real Ceph: the hook says what it would have done, lets every start go on,
//! and changes nothing.

use crate::common::node::{DEFAULT, Node, Ran, finding, new_vmid};
use crate::common::{Lab, executable, wait_until};
use crate::map_options::Stopped;
use rbd_preflight::journal::deferred_starts::ServiceLock;
use rbd_preflight::sys::root::Root;
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const JOURNALING: &str = "layering,exclusive-lock,journaling";
/// A hook that waited for anything would take ten minutes with these settings.
const SETTINGS: &str = "mode: report\non_error: block\ndeadline: 600\nwatcher_grace: 600\n\
    connect_timeout: 300\ncheck_deadline: 600\n";
/// Far more than the hook's 5 s, so that a busy machine does not fail the test.
const IN_TIME: Duration = Duration::from_mins(1);
/// What the hook says if the machine was too busy for its one check.
const TOO_SLOW: [&str; 2] = ["the check ran out of time", "unless Ceph had answered"];

fn reporting(node: Node) -> Node {
    node.write("/etc/pve/rbd-preflight.yaml", SETTINGS);
    node
}

struct Vm {
    vmid: u32,
    image: String,
}

/// Adds a VM that starts at boot. Its image is only created if it has `features`.
fn vm(node: &Node, storage: &str, features: Option<&str>) -> Vm {
    let vmid = new_vmid();
    let image = format!("rbd/vm-{vmid}-disk-0");
    features.inspect(|features| node.image(&image, features));
    node.vm(vmid, &format!("onboot: 1\nscsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
    Vm { vmid, image }
}

fn hook(node: &Node, vmid: u32, phase: &str) -> Command {
    node.command(["hook", &vmid.to_string(), phase])
}

/// Runs a hook, which must let the start go on in time whatever the load. Returns its messages.
fn goes_on(hook: Command) -> String {
    let ran = Ran::of(hook);
    assert!(ran.code == 0 && ran.took < IN_TIME, "{ran:?}");
    ran.stderr
}

/// Returns the messages of a start for which the machine was fast enough to finish the check.
pub fn forecast(hook: impl Fn() -> Command) -> String {
    let mut said = String::new();
    wait_until("a check that ends in time", Duration::from_mins(5), || {
        said = goes_on(hook());
        !TOO_SLOW.iter().any(|words| said.contains(words))
    });
    said
}

/// All that the tool could change of an image.
fn state(lab: &Lab, image: &str) -> Value {
    let info = lab.rbd_json(&["info", image]);
    json!({
        "features": info["features"],
        "flags": info["flags"],
        "metadata": lab.rbd(&["image-meta", "list", image]),
        "lockers": lab.rbd_json(&["lock", "ls", image]),
    })
}

#[test]
fn the_hook_says_what_it_would_have_done_and_changes_nothing() {
    let node = reporting(Node::on(Lab::own(&["--watch-timeout", "10"])));
    let lab = &node.lab;
    let healthy = vm(&node, "ceph-librbd", Some(DEFAULT));
    let written = vm(&node, "ceph-librbd", Some(DEFAULT));
    let missing = vm(&node, "ceph-librbd", None);
    let journaled = vm(&node, "ceph-krbd", Some(JOURNALING));
    let locked = vm(&node, "ceph-krbd", Some(DEFAULT));
    let writer = lab.writer(&written.image);
    lab.writer(&locked.image).kill();
    let is_stale = || lab.rbd_json(&["status", &locked.image])["watchers"] == json!([]);
    wait_until("the dead client's watch is dropped", Duration::from_mins(2), is_stale);
    let everything = || {
        let images = [&healthy, &written, &journaled, &locked].map(|vm| state(lab, &vm.image));
        let (pool, blocklist) = (lab.rbd(&["ls", "rbd"]), lab.ceph(&["osd", "blocklist", "ls"]));
        json!({ "images": images, "pool": pool, "blocklist": blocklist })
    };
    let before = everything();

    for (vm, would, why) in [
        (&healthy, "done nothing", ""),
        (
            &written,
            "waited for another client to let go of a disk, and refused",
            "in-use-elsewhere",
        ),
        (&missing, "refused the start", "image-missing"),
        (&journaled, "repaired the disks (disable journaling", "journaling-on-krbd"),
        (&locked, "repaired the disks (break the lock", "lock-stale"),
    ] {
        let said = forecast(|| hook(&node, vm.vmid, "pre-start"));
        println!("{said}");
        assert!(said.contains(&format!("would have {would}")) && said.contains(why), "{said}");
        assert_eq!(node.qm("start", vm.vmid).code, 0);
        for phase in ["post-start", "pre-stop"] {
            assert_eq!(goes_on(hook(&node, vm.vmid, phase)), "");
        }
        node.qm("stop", vm.vmid);
        let said = forecast(|| hook(&node, vm.vmid, "post-stop"));
        if vm.vmid == missing.vmid {
            assert!(said.contains("the next start is blocked") && said.contains(why), "{said}");
        } else {
            assert_eq!(said, "");
        }
    }
    assert_ne!(node.run(["repair", &journaled.vmid.to_string(), "--yes"]).code, 0);
    assert!(writer.alive());
    assert_eq!(everything(), before);

    lab.ceph(&["osd", "pause"]);
    let mut said = String::new();
    wait_until("the pause is named", Duration::from_mins(5), || {
        said = goes_on(hook(&node, healthy.vmid, "pre-start"));
        said.contains("cluster-paused")
    });
    println!("{said}");
    assert!(said.contains("would have refused the start;"), "{said}");
    lab.ceph(&["osd", "unpause"]);
    for daemons in ["osd", "all"] {
        lab.pause(daemons);
        let said = goes_on(hook(&node, healthy.vmid, "pre-start"));
        let stopped = goes_on(hook(&node, healthy.vmid, "post-stop"));
        lab.resume(daemons);
        assert!(stopped.contains("would have done after this stop"), "{stopped}");
        println!("{said}");
        assert!(TOO_SLOW.iter().any(|words| said.contains(words)), "{said}");
    }

    // The writer may have lost its watch in an outage. librbd then registers a new one, and
    // renames its own lock after it.
    assert!(writer.alive());
    let [before, after] = [before, everything()].map(|mut all| {
        assert!(all["images"][1]["lockers"][0]["id"].take().is_string(), "{all}");
        all
    });
    assert_eq!(after, before);
    assert_eq!(node.journal(), Vec::<Value>::new());
}

#[test]
fn at_boot_nothing_is_deferred_repaired_or_waited_for() {
    let node = reporting(Node::new());
    node.storage("away", "monhost 127.0.0.1:1; pool rbd");
    let (away, journaled) = (vm(&node, "away", None), vm(&node, "ceph-krbd", Some(JOURNALING)));
    let _service = ServiceLock::take(&Root::new(node.path("/"))).unwrap().unwrap();
    let mut said = String::new();
    wait_until("a check that ends in time", Duration::from_mins(5), || {
        said = goes_on(node.hook_in_task(away.vmid, "startall", None));
        !said.contains(TOO_SLOW[0])
    });
    println!("{said}");
    assert!(said.contains("would have deferred the start"), "{said}");
    assert!(!node.path(&format!("/run/rbd-preflight/put-off,{}", away.vmid)).exists());

    let unit = include_str!("../../packaging/rbd-preflight-boot.service");
    let line = unit.lines().find_map(|it| it.strip_prefix("ExecStart=-/usr/sbin/rbd-preflight "));
    let mut repair = node.command([]);
    repair.args(line.unwrap().split(' '));
    assert_eq!(goes_on(repair), "");
    assert!(node.features(&journaled.image).contains(&"journaling".to_owned()));
}

#[test]
fn a_guests_other_disks_keep_their_own_mode() {
    let (node, vmid) = (Node::new(), new_vmid());
    node.storage("new", "pool rbd; krbd 1");
    let settings = "watcher_grace: 1\nstorages: {new: {mode: report}}\n";
    node.write("/etc/pve/rbd-preflight.yaml", settings);
    let [protected, reported] = [0, 1].map(|n| format!("rbd/vm-{vmid}-disk-{n}"));
    node.image(&protected, JOURNALING);
    node.image(&reported, JOURNALING);
    node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0\nscsi1: new:vm-{vmid}-disk-1\n"));
    let _writer = node.lab.writer(&reported);
    let before = state(&node.lab, &reported);

    let said = forecast(|| hook(&node, vmid, "pre-start"));
    println!("{said}");
    assert!(said.contains("would have waited") && said.contains("in-use-elsewhere"), "{said}");
    assert!(!node.features(&protected).contains(&"journaling".to_owned()), "{said}");
    assert_eq!(node.qm("start", vmid).code, 0);
    // This gives the hook a client to record.
    node.mapped(&reported);
    goes_on(hook(&node, vmid, "post-start"));
    node.qm("stop", vmid);
    assert_eq!(state(&node.lab, &reported), before);

    let _writer = node.lab.writer(&protected);
    let ran = Ran::of(hook(&node, vmid, "pre-start"));
    assert!(ran.code == 4 && !ran.stderr.contains("scsi1"), "{ran:?}");
}

#[test]
fn a_fault_refuses_nothing_and_the_own_script_decides_as_always() {
    let node = reporting(Node::new());
    let said = goes_on(hook(&node, new_vmid(), "pre-start"));
    assert!(said.contains("it is not known what the hook would have done"), "{said}");

    let missing = vm(&node, "ceph-librbd", None);
    let vmid = missing.vmid.to_string();
    for code in [7, 0] {
        executable(&node.path("/var/lib/vz/snippets/own"), &format!("#!/bin/sh\nexit {code}\n"));
        let ran = node.run(["hook", "--earlier", "local:snippets/own", &vmid, "pre-start"]);
        // The script runs first, so the disks are only checked if it succeeds.
        let continues = ran.stderr.contains("continuing with the start (`mode: report`");
        assert_eq!((ran.code, continues), (code, code == 0), "{ran:?}");
    }
}

#[test]
fn other_commands_judge_as_in_check_and_say_that_the_hook_would_not_act() {
    let node = Node::new();
    let missing = vm(&node, "ceph-librbd", None);
    let judged = |mode: &str| {
        node.write("/etc/pve/rbd-preflight.yaml", &format!("mode: {mode}\n"));
        let ran = node.run(["check", &missing.vmid.to_string()]);
        json!([ran.code, node.check(missing.vmid)["verdict"]])
    };
    assert_eq!(judged("check"), judged("report"));
    assert_eq!(finding(&node.check(missing.vmid), "report-only")["severity"], "note");
    for (ran, words) in [
        (node.run(["check", "--all"]), "The hook would not act (mode: report): 1 guest."),
        (node.run(["check", "--all", "--prometheus"]), r#"code="report-only",severity="note"} 1"#),
        (node.run(["rehearse"]), "the hook would not act (`mode: report`)"),
        (node.run(["attach", "--all", "--dry-run", "--even-if-missing"]), "will be attached"),
    ] {
        println!("{}", ran.stdout);
        assert!(ran.stdout.contains(words), "{ran:?}");
    }
}

#[test]
fn the_forecast_promises_no_rebuild_that_this_mode_leaves_out() {
    let node = Node::new();
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    let flagged = vm(&node, "ceph-librbd", Some("layering,exclusive-lock"));
    node.lab.rbd(&["feature", "enable", &flagged.image, "object-map"]);
    let said = forecast(|| hook(&node, flagged.vmid, "pre-start"));
    assert!(said.contains("in `mode: repair`, the next start does that"), "{said}");
    assert!(!node.flags(&flagged.image).is_empty());

    node.write("/etc/pve/rbd-preflight.yaml", "mode: repair\n");
    let said = goes_on(hook(&node, flagged.vmid, "pre-start"));
    assert!(node.flags(&flagged.image).is_empty(), "{said}");
}

#[test]
fn doctor_calls_the_mode_a_default_if_a_guest_has_another() {
    let node = reporting(Node::new());
    let said = node.run(["doctor"]).stdout;
    assert!(said.contains("): the hook only says what it would do"), "{said}");

    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\nguests: {201: {mode: repair}}\n");
    let said = node.run(["doctor"]).stdout;
    assert!(said.contains("): by default, the hook only says what it would do"), "{said}");
    assert!(said.contains("guest 201 has `repair`"), "{said}");
}

/// Runs `start` with the stand-ins for Proxmox VE's programs.
fn start(node: &Node, vmid: u32, tries: &str) -> Ran {
    let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
    let mut start = node.command(["start", &vmid.to_string(), "--yes", "--tries", tries]);
    start.env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()));
    let ran = Ran::of(start);
    println!("{}{}", ran.stdout, ran.stderr);
    ran
}

const MAP_FAILS: &str = "can't map rbd volume: rbd: sysfs write failed";

/// Returns the line that a command's output says to add to the settings, and the file.
fn advised_line(said: &str) -> (&str, &str) {
    let advice = said.split_once("add the line `").unwrap_or_else(|| panic!("{said}")).1;
    let (line, rest) = advice.split_once("` to ").unwrap();
    (
        line,
        rest.split_whitespace().find(|word| word.starts_with('/')).unwrap().trim_end_matches('.'),
    )
}

/// `tests/kernel/before_hook.rs` follows this advice with a real dead client.
#[test]
fn start_beside_a_dead_client_stops_at_once_and_says_how_to_allow_the_cure() {
    let Stopped { node, vmid, image } = Stopped::vm().beside_a_dead_client();
    let before = state(&node.lab, &image);
    node.write(&format!("/fakes.fail/{vmid}"), &format!("99\n{MAP_FAILS}"));
    for mode in ["report", "check"] {
        node.write("/etc/pve/rbd-preflight.yaml", &format!("mode: {mode}\n"));
        let ran = start(&node, vmid, "4");
        assert!(ran.code == 3 && !ran.stdout.contains("try 2"), "{ran:?}");
        assert!(ran.stdout.contains("[node-client-blocklisted]"), "{ran:?}");
        let line = format!("guests: {{{vmid}: {{mode: repair}}}}");
        assert_eq!(advised_line(&ran.stdout), (line.as_str(), "/etc/pve/rbd-preflight.yaml"));
    }
    assert_eq!((state(&node.lab, &image), node.journal()), (before, Vec::new()));
}

/// Only `mode: repair` unmaps the idle device that keeps the dead client in the kernel.
#[test]
fn a_guest_is_not_ready_beside_an_idle_dead_client_that_the_mode_leaves_alone() {
    let Stopped { node, vmid, .. } = Stopped::vm().beside_a_dead_client();
    std::fs::remove_file(node.path("/sys/block/rbd0/holders/dm-0")).unwrap();
    assert_eq!(node.check(vmid)["verdict"], "repairable");

    node.write(&format!("/fakes.fail/{vmid}"), &format!("99\n{MAP_FAILS}"));
    for mode in ["report", "check"] {
        node.write("/etc/pve/rbd-preflight.yaml", &format!("mode: {mode}\n"));
        let report = node.check(vmid);
        assert_eq!(report["verdict"], "blocked", "{report}");
        let commands = &finding(&report, "node-client-blocklisted")["remedy"]["commands"];
        assert!(commands.to_string().contains("rbd unmap"), "{report}");
        let ran = start(&node, vmid, "4");
        assert!(ran.code == 3 && !ran.stdout.contains("try 2"), "{ran:?}");
        assert!(ran.stdout.contains("[node-client-blocklisted]"), "{ran:?}");
        let all = node.run(["check", "--all"]).stdout;
        assert!(all.contains("does not have `mode: repair`, first follow"), "{all}");
    }
}

#[test]
fn start_retries_what_may_pass_and_announces_no_reset() {
    let node = Node::new();
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    let timeout = "can't map rbd volume: rbd: map failed: (110) Connection timed out";
    for (features, error) in [(DEFAULT, MAP_FAILS), (JOURNALING, timeout)] {
        let vmid = vm(&node, "ceph-krbd", Some(features)).vmid;
        node.write(&format!("/fakes.fail/{vmid}"), &format!("1\n{error}"));
        let ran = start(&node, vmid, "2");
        node.qm("stop", vmid);
        assert!(ran.code == 0 && ran.stdout.contains("image features stay as they are"), "{ran:?}");
    }
}

/// A broken object map is such a fault: it only shows when the kernel maps the image.
#[test]
fn start_says_how_to_allow_repairs_only_if_it_finds_no_other_cause() {
    let node = Node::new();
    node.write("/etc/pve/rbd-preflight.yaml", "mode: report\n");
    for (features, words) in
        [(Some(DEFAULT), "add the line `guests: "), (None, "the image does not exist")]
    {
        let vmid = vm(&node, "ceph-krbd", features).vmid;
        node.write(&format!("/fakes.fail/{vmid}"), &format!("99\n{MAP_FAILS}"));
        let ran = start(&node, vmid, "1");
        assert!(ran.code == 3 && ran.stdout.lines().last().unwrap().contains(words), "{ran:?}");
    }
}

#[test]
fn in_mode_check_a_start_with_a_warning_says_how_to_allow_its_repair() {
    let node = Node::new();
    node.write("/etc/pve/rbd-preflight.yaml", "mode: check\n");
    for (features, is_said) in [("layering", true), (DEFAULT, false)] {
        let said = goes_on(hook(&node, vm(&node, "ceph-krbd", Some(features)).vmid, "pre-start"));
        assert_eq!(said.contains("add the line `guests: "), is_said, "{said}");
    }
}

#[test]
fn the_line_that_the_commands_print_allows_repairs_for_one_guest() {
    for (mode, file) in
        [("report", "/etc/pve/rbd-preflight.yaml"), ("check", "/etc/rbd-preflight/config.yaml")]
    {
        let node = Node::new();
        node.write(file, &format!("mode: {mode}\n"));
        let [guest, other] = [(); 2].map(|()| vm(&node, "ceph-krbd", Some(JOURNALING)));
        let (vmid, before) = (guest.vmid.to_string(), state(&node.lab, &other.image));
        node.write(&format!("/fakes.fail/{vmid}"), &format!("99\n{MAP_FAILS}"));
        let refused = start(&node, guest.vmid, "4").stdout;
        let (line, advised_file) = advised_line(&refused);
        assert_eq!(advised_file, file);
        let mut outputs = vec![
            node.run(["check", &vmid]).stdout,
            node.run(["repair", &vmid, "--yes"]).stdout,
            node.run(["repair", &vmid, "--dry-run"]).stdout,
        ];
        if mode == "check" {
            outputs.push(node.run(["hook", &vmid, "pre-start"]).stderr);
        }
        for said in outputs {
            println!("{said}");
            assert_eq!((advised_line(&said), said.matches(line).count()), ((line, file), 1));
        }
        assert_eq!(node.journal(), Vec::<Value>::new());

        node.append(file, &format!("{line}\n"));
        node.write(&format!("/fakes.fail/{vmid}"), "0\n");
        let ran = start(&node, guest.vmid, "1");
        node.qm("stop", guest.vmid);
        assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{ran:?}");
        assert!(!node.features(&guest.image).contains(&"journaling".to_owned()));
        let said = node.run(["repair", &other.vmid.to_string(), "--yes"]).stdout;
        let line = format!("guests: {{{}: {{mode: repair}}}}", other.vmid);
        assert_eq!(advised_line(&said), (line.as_str(), file));
        assert_eq!(state(&node.lab, &other.image), before);
    }
}

#[test]
fn the_advice_can_be_followed_for_one_guest_after_another() {
    let node = reporting(Node::new());
    for _ in 0..3 {
        let guest = vm(&node, "ceph-krbd", Some(JOURNALING));
        let repair = || node.run(["repair", &guest.vmid.to_string(), "--yes"]);
        let said = repair().stdout;
        let (line, file) = advised_line(&said);
        node.append(file, &format!("{line}\n"));
        let ran = repair();
        assert!(ran.code == 0 && !format!("{ran:?}").contains(file), "{ran:?}");
        assert!(!node.features(&guest.image).contains(&"journaling".to_owned()));
    }
}

#[test]
fn rehearse_names_the_mode_once() {
    let node = reporting(Node::new());
    let [one, other] = [(); 2].map(|()| vm(&node, "ceph-librbd", Some(DEFAULT)).vmid);
    let said = node.run(["rehearse"]).stdout;
    println!("{said}");
    let lines: Vec<&str> = said.lines().filter(|line| line.contains("mode: report")).collect();
    let [line] = lines[..] else { panic!("{said}") };
    assert!(line.starts_with(&format!("VM {one}, VM {other} on pve1: ")), "{said}");
}

/// Runs the hook for each guest and then `$LIST`, beside a real journald that has a /run of its own
/// and reads nothing of the machine's.
const WITH_JOURNALD: &str = r#"
    mount -t tmpfs none /run; mount -t tmpfs none /var/log
    echo 0123456789abcdef0123456789abcdef >/run/machine-id
    mount --bind /run/machine-id /etc/machine-id
    mkdir -p /run/systemd/journald.conf.d
    printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\nForwardToWall=no\n' \
        >/run/systemd/journald.conf.d/own.conf
    unshare --net /lib/systemd/systemd-journald >&2 &
    journald=$!; trap 'kill $journald' EXIT
    await() { timeout 120 sh -c "until $1; do sleep 0.2; done"; }
    await 'test -S /run/systemd/journal/socket'
    for vmid; do "$0" hook "$vmid" "$PHASE"; done
    await "journalctl -q -t rbd-preflight VMID=$vmid | grep -q ."
    sh -c "$LIST"
"#;

const LIST: &str = "journalctl -t rbd-preflight CODE=would-act";

/// Returns what [`LIST`] prints after the hook has run for these guests.
pub fn listed_after(node: &Node, phase: &str, vmids: &[u32]) -> String {
    listed_by(LIST, node, phase, vmids)
}

fn listed_by(list: &str, node: &Node, phase: &str, vmids: &[u32]) -> String {
    let mut listed = String::new();
    wait_until("checks that end in time", Duration::from_mins(5), || {
        let tool = node.command([]);
        let mut week = Command::new("unshare");
        week.args(["--mount", "sh", "-euc", WITH_JOURNALD]).arg(tool.get_program());
        week.args(vmids.iter().map(u32::to_string)).env("LIST", list).env("PHASE", phase);
        week.envs(tool.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let ran = Ran::of(week);
        assert_eq!(ran.code, 0, "{ran:?}");
        listed = ran.stdout;
        !TOO_SLOW.iter().any(|words| listed.contains(words))
    });
    listed
}

#[test]
fn the_journal_lists_the_starts_that_matter() {
    let node = reporting(Node::new());
    let (healthy, missing) =
        (vm(&node, "ceph-librbd", Some(DEFAULT)), vm(&node, "ceph-librbd", None));
    let doctor: Value = serde_json::from_str(&node.run(["doctor", "--json"]).stdout).unwrap();
    let mode = doctor["checks"].as_array().unwrap().iter().find(|it| it["name"] == "mode").unwrap();
    let detail = mode["detail"].as_str().unwrap();
    assert!(detail.starts_with("`report` (/etc/pve/rbd-preflight.yaml:1)"), "{mode}");
    let list = mode["remedy"].as_str().unwrap().split('`').nth(1).unwrap();
    assert!(include_str!("../../docs/first-hour.md").contains(list), "{list}");

    assert_eq!(list, LIST);
    let listed = listed_after(&node, "pre-start", &[healthy.vmid, missing.vmid]);
    println!("{listed}");
    let starts: Vec<&str> = listed.lines().filter(|line| !line.starts_with("-- ")).collect();
    let [start] = starts[..] else { panic!("{listed}") };
    let refused = format!("VM {} on pve1: would have refused the start; scsi0: ", missing.vmid);
    assert!(start.contains(&refused) && start.ends_with("[image-missing]"), "{listed}");
}

#[test]
fn an_escape_sequence_in_a_name_is_visible_in_the_journal() {
    let node = Node::new();
    let repaired = vm(&node, "ceph-librbd", Some("layering,exclusive-lock"));
    // An object map that is enabled later is invalid, also in the snapshots.
    node.lab.rbd(&["snap", "create", &format!("{}@monday\u{1b}[2J", repaired.image)]);
    node.lab.rbd(&["feature", "enable", &repaired.image, "object-map"]);
    // This guest's entry shows that the journal has all earlier ones.
    let last = vm(&node, "ceph-librbd", None).vmid;
    node.write("/etc/pve/rbd-preflight.yaml", &format!("guests: {{{last}: {{mode: report}}}}\n"));
    let all = "journalctl --all -t rbd-preflight";
    let listed = listed_by(all, &node, "pre-start", &[repaired.vmid, last]);
    assert!(listed.contains("monday\\u{1b}[2J") && !listed.contains('\u{1b}'), "{listed:?}");
}
