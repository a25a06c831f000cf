//! Measures the cost of a start in machine-independent terms: libraries loaded, requests sent
//! and programs started.
//! `tests/scripts/bench` measures the times.

use crate::common::link::wrapped;
use crate::common::node::{DEFAULT, Node, Ran, codes, new_vmid};
use crate::common::wait_until;
use crate::common::{HANG, Lab, succeed};
use rbd_preflight::facts::survey::Survey;
use rbd_preflight::read::gather::{GuestSurveyOptions, resurvey_node, survey_guest};
use rbd_preflight::settings::trigger::WhichStart;
use rbd_preflight::sys::root::Root;
use std::process::Command;
use std::time::Duration;

/// The shared libraries that a hook of this guest loads, as the dynamic linker reports them.
fn loaded(node: &Node, vmid: u32) -> String {
    let output = node
        .command(["hook", &vmid.to_string(), "pre-start"])
        .env("LD_DEBUG", "files")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_guest_without_rbd_disks_loads_nothing_of_ceph() {
    let (node, vmid, _) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.assert_healthy(vmid);
    let with = loaded(&node, vmid);
    assert!(
        with.contains("librados.so.2") && with.contains("librbd.so.1"),
        "the linker's report: {with}"
    );
    let vmid = new_vmid();
    node.vm(vmid, "scsi0: local-lvm:vm-1-disk-0\nnet0: virtio=02:00:00:00:00:01,bridge=vmbr0\n");
    let without = loaded(&node, vmid);
    assert!(without.contains("libc.so.6"), "the linker's report: {without}");
    assert!(!without.contains("librados") && !without.contains("librbd"), "{without}");
}

/// Requests that the OSD has answered so far.
pub fn answered(lab: &Lab) -> u64 {
    requests_answered(|ceph| ceph, lab)
}

/// The same for a lab that `ceph` only reaches once `wrap` has been applied to it.
pub fn requests_answered(wrap: impl Fn(Command) -> Command, lab: &Lab) -> u64 {
    let mut ceph = lab.command("ceph");
    ceph.args(["tell", "osd.0", "perf", "dump", "--format", "json"]);
    let counters = succeed(&mut wrap(ceph));
    serde_json::from_str::<serde_json::Value>(&counters).unwrap()["osd"]["op"].as_u64().unwrap()
}

/// Runs a command, and returns the names of the programs that it and its children have started.
pub fn programs_of(node: &Node, command: &Command) -> (Ran, Vec<String>) {
    let log = node.path("/programs");
    let mut strace = Command::new("strace");
    strace.args(["-f", "--seccomp-bpf", "-z", "-e", "trace=execve", "-o"]).arg(&log);
    let ran = Ran::of(wrapped(strace, command));
    let log = std::fs::read_to_string(log).unwrap();
    let paths = log.lines().filter_map(|line| line.split_once("execve(\"")?.1.split('"').next());
    let programs = Vec::from_iter(paths.filter_map(|it| it.rsplit('/').next()).map(str::to_owned));
    assert!(programs.iter().any(|program| program == "rbd-preflight"), "{log}");
    (ran, programs)
}

#[test]
fn a_healthy_start_costs_the_same_however_many_images_the_cluster_has() {
    let (node, vmid) = (Node::on(Lab::own(&[])), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    let cost = || {
        let before = answered(&node.lab);
        let hook = node.command(["hook", &vmid.to_string(), "pre-start"]);
        let (ran, programs) = programs_of(&node, &hook);
        assert_eq!(ran.code, 0, "{ran:?}");
        (answered(&node.lab) - before, programs)
    };
    let alone = cost();
    let mut create = Command::new("/usr/bin/python3");
    create.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/many_images.py"));
    succeed(create.args([&node.lab.conf(), "rbd", "1000", "50", "4"]));
    assert_eq!(cost(), alone);
}

/// Returns the number of requests for one check of a guest with `disks` disks.
fn requests(node: &Node, disks: usize) -> u64 {
    let vmid = new_vmid();
    let volumes: Vec<String> = (0..disks).map(|disk| format!("vm-{vmid}-disk-{disk}")).collect();
    for volume in &volumes {
        node.image(&format!("rbd/{volume}"), DEFAULT);
    }
    let lines = volumes
        .iter()
        .enumerate()
        .map(|(n, volume)| format!("scsi{n}: ceph-librbd:{volume},size=8M\n"));
    node.vm(vmid, &lines.collect::<String>());
    let before = answered(&node.lab);
    let ran = node.run(["check", &vmid.to_string()]);
    let after = answered(&node.lab);
    assert_eq!(ran.code, 0, "{ran:?}");
    after - before
}

/// The number was measured with Ceph 16.2. Each request is a round trip. librbd sends most of an
/// image's requests sequentially, but different images are read in parallel.
#[test]
fn an_image_costs_thirteen_requests() {
    let node = Node::on(Lab::own(&[]));
    let (one, nine) = (requests(&node, 1), requests(&node, 9));
    let each = (nine - one) as f64 / 8.0;
    println!("requests to the OSD: {one} for one image, {each:.1} for each further one");
    assert!(each <= 13.0 && one <= 13, "{one} for one image, {each:.1} for each further one");
}

/// Returns the number of requests for one check of a clone with `ancestors` ancestors.
fn requests_of_a_clone(node: &Node, ancestors: usize) -> u64 {
    let vmid = new_vmid();
    let disk = format!("vm-{vmid}-disk-0");
    let name =
        |level: usize| if level == 0 { disk.clone() } else { format!("above-{level}-of-{vmid}") };
    node.image(&format!("rbd/{}", name(ancestors)), "layering");
    let clone = ["--rbd-default-clone-format", "2", "--image-feature", "layering"];
    for level in (0..ancestors).rev() {
        let source = format!("{}@s", name(level + 1));
        node.lab.rbd(&["snap", "create", "--no-progress", &source]);
        node.lab.rbd(&[&["clone", &source, &name(level)], &clone[..]].concat());
    }
    node.vm(vmid, &format!("scsi0: ceph-librbd:{disk},size=8M\n"));
    let before = answered(&node.lab);
    let ran = node.run(["check", &vmid.to_string()]);
    assert_eq!(ran.code, 0, "{ran:?}");
    answered(&node.lab) - before
}

/// librbd opens all ancestors along with the clone. Opening each of them again would also reopen
/// the whole chain above it.
#[test]
fn each_further_ancestor_costs_the_same() {
    let node = Node::on(Lab::own(&[]));
    let (two, ten) = (requests_of_a_clone(&node, 2), requests_of_a_clone(&node, 10));
    let each = (ten - two) as f64 / 8.0;
    println!("requests to the OSD: {two} with two ancestors, {each:.1} for each further one");
    assert!(each <= 18.0, "{two} with two ancestors, {each:.1} for each further one");
}

/// Reading each snapshot would take a round trip, and some images have hundreds.
#[test]
fn further_snapshots_cost_next_to_nothing() {
    let node = Node::on(Lab::own(&[]));
    let vmid = new_vmid();
    let image = format!("rbd/vm-{vmid}-disk-0");
    node.image(&image, DEFAULT);
    node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    let requests = |snapshots: std::ops::Range<u32>| {
        for n in snapshots {
            node.lab.rbd(&["snap", "create", "--no-progress", &format!("{image}@daily{n}")]);
        }
        let before = answered(&node.lab);
        assert_eq!(node.run(["check", &vmid.to_string()]).code, 0);
        answered(&node.lab) - before
    };
    let (two, forty) = (requests(0..2), requests(2..40));
    assert!(forty <= two + 2, "{two} with two snapshots, {forty} with forty");
}

/// Ceph is queried only once per map (the kernel lab counts that), and then only the node is read
/// again. That gives the same survey if nothing has changed, and `None` if the guest's config has.
#[test]
fn a_look_at_the_node_alone() {
    let node = Node::on(Lab::own(&[]));
    let vmid = new_vmid();
    let config = format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n");
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &config);
    let root = Root::new(node.path("/"));
    let limit = Duration::from_secs(10);
    let options = GuestSurveyOptions {
        pinned: None,
        start: WhichStart::Next,
        only: None,
        limit,
        search_limit: limit,
        changes: false,
        is_by_hand: false,
        is_start_by_ha: false,
        off: &|_| false,
    };
    let seen = survey_guest(&root, vmid, &options).unwrap();
    let before = answered(&node.lab);
    let again = resurvey_node(&root, &seen, WhichStart::Next, None).unwrap().unwrap();
    assert_eq!(answered(&node.lab), before);
    assert_eq!(Survey { taken_at: seen.taken_at, ..again }, seen);
    node.vm(vmid, &format!("{config}scsi1: ceph-librbd:vm-{vmid}-disk-1,size=8M\n"));
    assert!(resurvey_node(&root, &seen, WhichStart::Next, None).unwrap().is_none());
}

/// Counts the connections to Ceph daemons during one check of a guest, including those of child
/// processes.
fn connections(node: &Node, vmid: u32) -> usize {
    let log = node.path("/connections");
    let check = node.command(["check", &vmid.to_string()]);
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=connect", "-o"]).arg(&log);
    command.arg(check.get_program()).args(check.get_args());
    command.envs(check.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = command.output().unwrap();
    assert!(output.status.code().is_some(), "{output:?}");
    std::fs::read_to_string(log).unwrap().matches("sin_port").count()
}

/// Connecting and authenticating costs more than the requests do.
#[test]
fn a_dead_clients_lock_costs_no_further_connection() {
    let (node, vmid, spec) = Node::with_vm_on("ceph-librbd", "rbd", DEFAULT);
    node.assert_healthy(vmid);
    let healthy = connections(&node, vmid);
    node.lab.writer(&spec).kill();
    wait_until("Ceph has dropped the dead client", HANG, || {
        node.lab.rbd_json(&["status", &spec])["watchers"].as_array().is_some_and(Vec::is_empty)
    });
    assert!(codes(&node.check(vmid)).contains(&"lock-stale".to_owned()));
    assert_eq!((healthy > 0, connections(&node, vmid)), (true, healthy));
}
