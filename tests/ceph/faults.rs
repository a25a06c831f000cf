//! Tests safety rules 7 and 8. After any fault at any command of a plan, the next run must reach
//! the same state as a run without faults, and `history` must show what happened.
//!
//! `RBD_PREFLIGHT_FAULTS=N` tries N moments in the middle of each command instead of one.

use crate::common::fault::{Fault, Spoiled};
use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, wait_until};
use serde_json::{Value, json};
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The number of concurrent runs. Each mostly waits for a watch to expire or a deadline to pass.
const AT_ONCE: usize = 12;

/// The number of repairs that are killed while they break a lock.
const BREAKS: u64 = 8;
/// Seconds that are enough for any run, on the slowest machine.
const SLOWEST: u64 = 100;

/// A guest and what is done to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plan {
    /// Features are enabled, and the object maps of the image and of its snapshot rebuilt.
    Enable,
    /// Journaling is disabled.
    Journaling,
    /// A repair is undone: object-map and fast-diff are disabled, and journaling is enabled again.
    Undo,
}

/// One guest of the node.
struct Case {
    vmid: u32,
    spec: String,
    /// The run to be undone.
    undoes: Option<String>,
}

impl Plan {
    /// Returns the number of `rbd` commands in the plan.
    fn commands(self) -> usize {
        match self {
            Self::Enable => 3,
            Self::Journaling => 1,
            Self::Undo => 2,
        }
    }

    fn prepare(self, node: &Node) -> Case {
        let features = match self {
            Self::Enable => "layering".to_owned(),
            Self::Journaling => format!("{DEFAULT},journaling"),
            Self::Undo => "layering,exclusive-lock,journaling".to_owned(),
        };
        let mut case = Case::new(node, &features);
        if self == Self::Undo {
            let ran = node.run(["repair", &case.vmid.to_string(), "--yes"]);
            assert_eq!(ran.code, 0, "{ran:?}");
            case.undoes = Some(case.last_run(node)["run"].as_str().unwrap().to_owned());
        }
        case
    }
}

impl Case {
    /// A guest whose image has these features and a snapshot.
    fn new(node: &Node, features: &str) -> Self {
        let vmid = new_vmid();
        let spec = format!("rbd/vm-{vmid}-disk-0");
        node.image(&spec, features);
        node.lab.rbd(&["snap", "create", &format!("{spec}@a"), "--no-progress"]);
        node.vm(vmid, &format!("scsi0: ceph-krbd:vm-{vmid}-disk-0,size=8M\n"));
        Self { vmid, spec, undoes: None }
    }

    fn watched(&self, node: &Node) -> bool {
        node.lab.rbd_json(&["status", &self.spec])["watchers"] != json!([])
    }

    /// Runs the repair or undo into which the fault is injected.
    fn act(&self, node: &Node, rbd: &Spoiled, deadline: &str) -> Ran {
        let mut command = match &self.undoes {
            None => {
                node.command(["repair", &self.vmid.to_string(), "--yes", "--deadline", deadline])
            }
            Some(run) => node.command(["undo", run, "--yes"]),
        };
        rbd.before(&mut command);
        Ran::of(command)
    }

    /// Performs the next run, without faults. After a repair, that is the pre-start hook, which
    /// waits for whatever a killed `rbd` left behind. An undo is repeated, after a repair if it
    /// asks for one. On a partly created journal, `rbd` from Ceph 16 and 18 occasionally dies of
    /// signal 11, and has done so twice in a row. Each crash is reported, and a later run succeeds.
    fn again(&self, node: &Node) -> Ran {
        let hook = || node.run(["hook", &self.vmid.to_string(), "pre-start"]);
        let Some(run) = &self.undoes else { return hook() };
        let gone = || !self.watched(node);
        let undo = || {
            wait_until("the watch of what was killed is dropped", HANG, gone);
            node.run(["undo", run, "--yes"])
        };
        let mut ran = undo();
        for _ in 0..4 {
            if ran.stdout.contains("killed by signal 11") {
                ran = undo();
            }
        }
        if ran.stdout.contains("its lock was left behind") {
            assert_eq!(hook().code, 0);
            ran = undo();
        }
        ran
    }

    /// Returns the final state: features, flags of the image and its snapshot, and lockers. Without
    /// an object map the flags are meaningless, and a snapshot may keep stale ones.
    fn end(&self, node: &Node) -> Value {
        let features = node.features(&self.spec);
        let has_map = features.contains(&"object-map".to_owned());
        let flags = |spec: &str| if has_map { node.flags(spec) } else { Vec::new() };
        let lockers = node.lab.rbd_json(&["lock", "ls", &self.spec]);
        json!([features, flags(&self.spec), flags(&format!("{}@a", self.spec)), lockers])
    }

    fn last_run(&self, node: &Node) -> Value {
        let ran = node.run(["history", "--json", "--guest", &self.vmid.to_string()]);
        assert_eq!(ran.code, 0, "{ran:?}");
        let told: Value = serde_json::from_str(&ran.stdout).unwrap();
        told["runs"].as_array().unwrap().last().cloned().unwrap_or_default()
    }
}

/// Returns the faults to inject into each command.
fn faults() -> Vec<Fault> {
    let moments = std::env::var("RBD_PREFLIGHT_FAULTS").map_or(1, |n| n.parse::<u32>().unwrap());
    let mut faults = vec![
        Fault::Fails(5),
        Fault::Fails(22),
        Fault::FailsAfter(110),
        Fault::FailsAfter(5),
        Fault::FailsAfter(22),
        Fault::Hangs,
        Fault::HangsAfter,
        Fault::IsKilled { during: 40 },
        Fault::KillBefore,
        Fault::KillAfter,
    ];
    // A command takes about 120 ms here.
    faults.extend((1..=moments).map(|n| Fault::KillDuring { during: 120 * n / (moments + 1) }));
    faults
}

/// Asserts that `history` shows the fault at the run's change number `at`, counted from 1.
fn assert_told(run: &Value, at: usize, fault: Fault, context: &str) {
    let changes = run["changes"].as_array().unwrap();
    let (spoiled, before) = (&changes[at - 1], &changes[..at - 1]);
    assert!(before.iter().all(|change| change["result"]["result"] == "done"), "{context}: {run:#}");
    assert_eq!(spoiled["interrupted"], json!(fault.kills()), "{context}: {run:#}");
    let result = &spoiled["result"];
    if fault.kills() {
        assert_eq!((result, changes.len()), (&Value::Null, at), "{context}: {run:#}");
        return;
    }
    let is_feature_change = spoiled["change"]["change"] != "rebuild-object-map";
    let says = match fault {
        Fault::Fails(5) => Some("error 5 (EIO, Input/output error): rbd: it was made to fail"),
        Fault::Fails(_) => Some("error 22 (EINVAL, Invalid argument): rbd: it was made to fail"),
        // A change that was already made also fails with 22, so another client may have made this
        // one. We must not report it as done or undo it.
        Fault::FailsAfter(22) => Some("error 22 (EINVAL"),
        Fault::FailsAfter(_) | Fault::HangsAfter if is_feature_change => None,
        Fault::FailsAfter(5) => Some("error 5 (EIO"),
        Fault::FailsAfter(_) => Some("error 110 (ETIMEDOUT"),
        Fault::IsKilled { .. } => return,
        _ => Some("killed at its deadline"),
    };
    match says {
        Some(says) => assert!(
            result["result"] == "failed" && result["message"].as_str().unwrap().contains(says),
            "{context}: {run:#}"
        ),
        // A change that took effect is reported as done, even if the command reported a failure.
        None => assert_eq!(result["result"], "done", "{context}: {run:#}"),
    }
}

/// Injects one fault and checks the following run. `short` is the deadline, in seconds, for runs
/// that may hang.
fn disturb(node: &Node, plan: Plan, at: usize, fault: Fault, (end, short): (&Value, u64)) {
    let case = plan.prepare(node);
    let rbd = Spoiled::new(Some((at, fault)));
    // Ceph may return a spurious error 22 once. The same run then retries, or finds the change
    // already made.
    let fixed_at_once =
        plan != Plan::Undo && matches!(fault, Fault::Fails(22) | Fault::FailsAfter(22));
    // In any other run, a short deadline could end the command before its fault does.
    let may_hang = matches!(fault, Fault::Hangs | Fault::HangsAfter);
    let deadline = if may_hang { short } else { HANG.as_secs() };
    let ran = case.act(node, &rbd, &deadline.to_string());
    if let Fault::KillDuring { during: during @ 1.. } = fault {
        // On a fast machine, the command finished and was recorded before the kill. Retry with an
        // earlier kill.
        if case.last_run(node)["changes"][at - 1]["result"]["result"] == "done" {
            return disturb(node, plan, at, Fault::KillDuring { during: during / 2 }, (end, short));
        }
    }
    if rbd.calls().len() < at && short < SLOWEST {
        // The machine has slowed down, so the deadline passed before that command ran. Retry with a
        // longer deadline.
        return disturb(node, plan, at, fault, (end, short * 2));
    }
    let context = format!("{plan:?}, {fault:?} at command {at}: {:?}: {ran:?}", rbd.calls());
    assert!(rbd.calls().len() >= at, "{context}");
    assert_eq!(ran.code == -1, fault.kills(), "{context}");
    assert_told(&case.last_run(node), at, fault, &context);
    assert!(ran.code == 0 || !fixed_at_once, "{context}");
    let again = case.again(node);
    assert_eq!(again.code, 0, "{context}: {again:?}");
    assert_eq!(&case.end(node), end, "{context}: {again:?}");
}

/// Runs the jobs on a few threads, and panics if any of them fails.
fn all_at_once<T: Sync>(jobs: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE.min(jobs.len()) {
            scope.spawn(|| {
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    work(job);
                }
            });
        }
    });
}

#[test]
fn a_fault_at_any_command_is_told_and_fixed_by_the_next_run() {
    let begun = Instant::now();
    let node = Node::new();
    let mut jobs = Vec::new();
    let mut longest = Duration::ZERO;
    for plan in [Plan::Enable, Plan::Journaling, Plan::Undo] {
        let (case, rbd) = (plan.prepare(&node), Spoiled::new(None));
        let ran = case.act(&node, &rbd, "60");
        assert_eq!(ran.code, 0, "{ran:?}");
        let end = case.end(&node);
        longest = longest.max(ran.took);
        let commands = rbd.calls().len();
        assert_eq!(commands, plan.commands(), "{:?}", rbd.calls());
        jobs.extend((1..=commands).flat_map(|at| {
            let end = end.clone();
            faults().into_iter().map(move |fault| (plan, at, fault, end.clone()))
        }));
    }
    // Scale the deadline to this machine's current speed, allowing for the concurrent runs.
    let short = (longest.as_secs_f64() * 6.0) as u64 + 6;
    node.write("/etc/rbd-preflight/config.yaml", &format!("command_timeout: {}\n", short * 2 / 3));
    let done = Mutex::new(0);
    all_at_once(&jobs, |(plan, at, fault, end)| {
        disturb(&node, *plan, *at, *fault, (end, short));
        *done.lock().unwrap() += 1;
    });
    let kills = jobs.iter().filter(|job| job.2.kills()).count();
    let faults = jobs.len() - kills;
    assert_eq!(*done.lock().unwrap(), jobs.len());
    println!(
        "{kills} kill points and {faults} other faults survived in {} s",
        begun.elapsed().as_secs()
    );
}

/// Starts a repair, waits until the journal records the intent to break the lock, and kills the
/// repair `after` that.
fn kill_while_it_breaks(node: &Node, case: &Case, after: Duration) {
    let mut command = node.command(["repair", &case.vmid.to_string(), "--yes"]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let journal = node.path("/var/lib/rbd-preflight/journal.jsonl");
    let intent = format!("\"guest\":{}", case.vmid);
    let until = Instant::now() + Duration::from_mins(2);
    while !std::fs::read_to_string(&journal).is_ok_and(|text| text.contains(&intent)) {
        assert!(Instant::now() < until, "{} is not about to break its lock", case.vmid);
        std::thread::sleep(Duration::from_millis(1));
    }
    std::thread::sleep(after);
    child.kill().unwrap();
    child.wait().unwrap();
}

/// librbd breaks the lock inside our process, so there is no `rbd` command to inject a fault into.
#[test]
fn killed_while_it_breaks_a_dead_writers_lock() {
    let (begun, node) = (Instant::now(), Node::new());
    let witness = node.lab.image("witness", &[]);
    let writer = node.lab.writer(&witness);
    let cases: Vec<Case> = (0..=BREAKS).map(|_| Case::new(&node, DEFAULT)).collect();
    all_at_once(&cases, |case| node.lab.writer(&case.spec).kill());
    wait_until("the dead writers' watches are dropped", HANG, || {
        !cases.iter().any(|case| case.watched(&node))
    });

    // This is the first observation of each owner. The second one happens just before each break.
    node.run(["check", "--all"]);

    let (undisturbed, killed) = cases.split_first().unwrap();
    let ran = node.run(["repair", &undisturbed.vmid.to_string(), "--yes"]);
    let end = undisturbed.end(&node);
    assert_eq!((ran.code, &end[3]), (0, &json!([])), "{ran:?}");
    let mut took = undisturbed.last_run(&node)["changes"][0]["duration_ms"].as_u64().unwrap();

    let mut interrupted = 0;
    for (case, number) in killed.iter().zip(0..) {
        let after = Duration::from_millis(took * number / BREAKS);
        kill_while_it_breaks(&node, case, after);
        let run = case.last_run(&node);
        let change = &run["changes"][0];
        let context = format!("killed {after:?} after it began, of {took} ms: {run:#}");
        assert_eq!(change["change"]["change"], "break-lock", "{context}");
        let done = change["result"]["result"] == "done";
        assert!(
            change["interrupted"] == json!(!done) && (done || change["result"].is_null()),
            "{context}"
        );
        interrupted += u64::from(!done);
        // On a busy machine, a break may be slower or faster than the previous one.
        took = change["duration_ms"].as_u64().unwrap_or(took);
    }
    assert!(interrupted > 0, "{interrupted} of {BREAKS} were killed in time");
    let owned = killed.iter().filter(|case| case.end(&node)[3] != json!([])).count();

    all_at_once(killed, |case| {
        let again = case.again(&node);
        assert_eq!((again.code, &case.end(&node)), (0, &end), "{again:?}");
    });
    assert!(writer.alive(), "the witness still writes");
    let watchers = &node.lab.rbd_json(&["status", &witness.to_string()])["watchers"];
    let address = watchers[0]["address"].as_str().unwrap();
    let blocklist = node.lab.ceph(&["osd", "blocklist", "ls"]);
    assert!(!blocklist.contains(address), "{address}: {blocklist}");
    println!(
        "{BREAKS} breaks of {took} ms killed, {interrupted} before they ended, {owned} locks left, \
            in {} s",
        begun.elapsed().as_secs()
    );
}

/// In the middle of a distribution upgrade, the loader ends `rbd` with 127.
#[test]
fn an_rbd_that_cannot_run_is_not_said_to_have_an_expired_key() {
    let (node, vmid, _) = Node::with_vm(&format!("{DEFAULT},journaling"));
    let mut repair = node.command(["repair", &vmid.to_string(), "--yes"]);
    let rbd = Spoiled::new(Some((1, Fault::Fails(127))));
    rbd.before(&mut repair);
    for ran in [Ran::of(repair), node.run(["history"])] {
        let said = ran.stdout + &ran.stderr;
        assert!(said.contains("exit code 127") && !said.contains("expired"), "{said}");
    }
}
