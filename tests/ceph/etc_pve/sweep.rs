//! Plays a run again and again, and takes /etc/pve away at each of its accesses in turn.

use super::pmxcfs::{End, Moment, Outage, Pmxcfs, Progress};
use crate::common::node::Node;
use crate::common::succeed;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// The outage outlasts a survey, but not the kernel's cache.
pub const BRIEF: Duration = Duration::from_millis(700);
/// The outage outlasts the hook's wait of 15 s.
pub const LONG: Duration = Duration::from_secs(17);
/// How many accesses a sample tries.
const SAMPLE_SIZE: usize = 6;
/// If a run looks for this file in /etc/pve, only the accesses between the first and the last time
/// are swept.
pub const MARK: &str = "mark";

#[derive(Debug, Clone, Copy)]
pub enum Extent {
    /// Every access, with each of three lengths of an outage.
    Whole,
    /// A few accesses that are spread over the run, with one of the two shorter outages.
    Sample,
    /// Only a long outage, which begins with the first access to this file.
    LongFrom(&'static str),
    /// A stop and a crash of this length, at the first open of a file with this text in its path.
    FirstOpen(&'static str, Duration),
    /// A brief outage at each open of such a file.
    EachOpen(&'static str),
}

/// What was wrong with a run, and what it has printed.
pub struct Fault {
    pub what: &'static str,
    pub output: String,
}

/// One run. It has its own copy of the node's files, under the node's paths.
pub struct Trial<'a> {
    node: &'a Node,
    outage: Option<Outage>,
    progress: Arc<Mutex<Progress>>,
}

impl Trial<'_> {
    /// Puts the stand-in on /etc/pve. From now on, the test itself must keep out of there.
    pub fn mount(&self) -> Pmxcfs {
        Pmxcfs::mount(&self.node.path("/etc/pve"), self.outage, Arc::clone(&self.progress))
    }

    pub fn has_long_outage(&self) -> bool {
        self.outage.is_some_and(|outage| outage.lasts == LONG)
    }

    /// Whether the run had come to this file in /etc/pve when the outage began.
    pub fn had_reached(&self, file: &str) -> bool {
        self.progress.lock().unwrap().accesses.iter().any(|access| access == Path::new(file))
    }

    fn play(&self, run: &Run<'_>) -> Result<(), Fault> {
        // The namespaces are this thread's, and end with it.
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        // Without /etc/pve, a node knows its name only from the kernel.
        nix::unistd::sethostname("pve1").unwrap();
        let (root, copy) = (self.node.path("/"), tempfile::tempdir().unwrap());
        succeed(Command::new("cp").arg("-aT").args([&root, copy.path()]));
        mount(Some(copy.path()), &root, none, MsFlags::MS_BIND, none).unwrap();
        run(self)
    }

    /// Whether the run only waits for /etc/pve, and so needs no processor.
    fn is_idle(&self) -> bool {
        let progress = self.progress.lock().unwrap();
        self.has_long_outage() && progress.has_gone && !progress.is_back
    }
}

type Run<'a> = dyn Fn(&Trial<'_>) -> Result<(), Fault> + Sync + 'a;

/// Plays the run without an outage, and then with those that `extent` asks for, `width` at a time.
/// Prints the counts, and returns a description of each kind of fault.
pub fn sweep(name: &str, node: &Node, extent: Extent, width: usize, run: &Run<'_>) -> Vec<String> {
    let begun = Instant::now();
    let new_trial = |outage| Trial { node, outage, progress: Arc::default() };
    let calm = [new_trial(None)];
    if let Err(Fault { what, output }) = &play_all(&calm, 1, run)[0] {
        panic!("{name}, without an outage: {what}\n{output}");
    }
    let usual = calm[0].progress.lock().unwrap().clone();
    let trials = Vec::from_iter(outages(extent, &usual).into_iter().map(Some).map(new_trial));
    let results = play_all(&trials, width, run);

    let mut played = 0;
    let mut faults: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (trial, result) in trials.iter().zip(results) {
        let Progress { accesses, has_gone, .. } = &*trial.progress.lock().unwrap();
        played += usize::from(*has_gone);
        if let Err(Fault { what, output }) = result {
            let moment = format!("{:?} of {:?}", trial.outage.unwrap(), accesses.last().unwrap());
            faults.entry(what).or_default().push(format!("{moment}:\n{output}"));
        }
    }
    let wrong: usize = faults.values().map(Vec::len).sum();
    let seconds = begun.elapsed().as_secs();
    // The test runner shows lines with this indentation.
    println!("    {name}: {played} outages, {wrong} wrong ({seconds} s)");
    // The kernel's cache spares a fast run some accesses, so it may end before its outage.
    assert!(played > 0 && 2 * played >= trials.len(), "{name}: most runs had no outage");
    let describe = |(what, runs): (&str, Vec<String>)| {
        println!("      {}: {what}", runs.len());
        format!("{name}: {what}, for example at {}", runs[0])
    };
    faults.into_iter().map(describe).collect()
}

/// Returns the outages to play. Stops and crashes take turns.
fn outages(extent: Extent, usual: &Progress) -> Vec<Outage> {
    let accesses = &usual.accesses;
    let numbers_of = |file: &str| {
        let numbered = (1..).zip(accesses).filter(|(_, access)| *access == Path::new(file));
        Vec::from_iter(numbered.map(|(number, _)| number))
    };
    let swept = match numbers_of(MARK)[..] {
        [first, .., last] => first + 1..last,
        _ => 1..accesses.len() + 1,
    };
    let mut moments = Vec::new();
    match extent {
        Extent::Whole => {
            for access in swept {
                moments.extend(
                    [Duration::ZERO, BRIEF, LONG].map(|lasts| (Moment::Access(access), lasts)),
                );
            }
        }
        Extent::Sample => {
            for number in 0..SAMPLE_SIZE {
                let lasts = if number % 3 == 0 { Duration::ZERO } else { BRIEF };
                let access = swept.start + (number + 1) * swept.len() / (SAMPLE_SIZE + 1);
                moments.push((Moment::Access(access), lasts));
            }
        }
        Extent::LongFrom(file) => moments.extend([(Moment::Access(numbers_of(file)[0]), LONG); 2]),
        Extent::FirstOpen(part, lasts) => moments.extend([(Moment::Open(part, 1), lasts); 2]),
        Extent::EachOpen(part) => {
            for number in 1..=usual.count_opens(part) {
                moments.push((Moment::Open(part, number), BRIEF));
            }
        }
    }
    let ends = [End::Stop, End::Crash].into_iter().cycle();
    let outage = |((at, lasts), end)| Outage { at, end, lasts };
    moments.into_iter().zip(ends).map(outage).collect()
}

fn play_all(trials: &[Trial<'_>], width: usize, run: &Run<'_>) -> Vec<Result<(), Fault>> {
    std::thread::scope(|scope: &Scope<'_, '_>| {
        let mut threads: Vec<ScopedJoinHandle<'_, _>> = Vec::new();
        for trial in trials {
            let is_busy = |(trial, thread): &(&Trial<'_>, &ScopedJoinHandle<'_, _>)| {
                !thread.is_finished() && !trial.is_idle()
            };
            while trials.iter().zip(&threads).filter(is_busy).count() >= width {
                std::thread::sleep(Duration::from_millis(20));
            }
            threads.push(scope.spawn(|| trial.play(run)));
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}
