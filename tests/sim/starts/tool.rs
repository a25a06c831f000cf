//! The tool on a simulated node: the hook's phases, `repair` and `start`, as `src/commands` has
//! them, each around the product's own loop.

use super::Process;
use super::cluster::Held;
use super::invariants::Witness;
use super::pve;
use super::scenario::{HOSTS, HostId, ImageId};
use super::survey::image_of;
use crate::chance::{NEVER, pick, seconds};
use crate::scheduler::Name;
use anyhow::Result;
use rbd_preflight::base::exit::Exit;
use rbd_preflight::diagnose::clients::watch_of_failed_start::start_note;
use rbd_preflight::diagnose::finding::Finding;
use rbd_preflight::diagnose::start_verdict::StartVerdict;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::facts::ceph::image_meta::ImageMetaKey;
use rbd_preflight::facts::pve::config_types::Kind;
use rbd_preflight::facts::run_id::RunId;
use rbd_preflight::facts::survey::{DiskFacts, Survey};
use rbd_preflight::flow::deadlines::{Deadlines, Patience};
use rbd_preflight::flow::repair::RepairRun;
use rbd_preflight::flow::start::{TryOptions, start_with_tries};
use rbd_preflight::flow::world::{
    ChangeBatch, Clock, GuestWorld, RunEvent, StartEvent, StartRequest, StartWorld, SurveyLimits,
};
use rbd_preflight::plan::guest_clients::{add_reader, missing_clients, missing_readers};
use rbd_preflight::plan::image_meta::outdated;
use rbd_preflight::plan::start_output::StartOutput;
use rbd_preflight::plan::tries::{Begin, begin};
use rbd_preflight::rbd::action::{Action, ActionReport, ActionResult};
use rbd_preflight::rbd::findings::Code;
use rbd_preflight::rbd::spec::Spec;
use rbd_preflight::settings::GuestSettings;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// A doomed run is killed at one step in so many: between changes, and during one.
const KILL_ODDS: (u32, u32) = (40, 8);

/// The ages in seconds at which the rules change their answer: that of a survey before a map, of a
/// new device, of a lost watch or an unopened device, and of a silent owner or a failed start.
const THRESHOLDS: [u64; 4] = [2, 5, 10, 30];

/// One process of the tool.
pub struct Tool<'a> {
    pub p: &'a Process<'a>,
    pub node: HostId,
    pub vmid: u32,
    pub policy: Policy,
    /// The locks of the records of what it has mapped for a start.
    pub own_maps: Rc<RefCell<BTreeMap<ImageId, Held>>>,
    /// The reasons against the start that were seen last.
    reasons: Rc<RefCell<Vec<Finding>>>,
}

/// The policy of a run that begins now.
fn policy(p: &Process, trigger: Trigger) -> Policy {
    let cluster = p.machine();
    let settings =
        if cluster.is_calm { GuestSettings::default() } else { cluster.scenario.settings.clone() };
    Policy::new(settings).on(trigger)
}

/// Runs the tool to its end, if the nodes have it.
fn run_tool(caller: &Process, node: HostId, name: Name, body: impl FnOnce(&Process) + 'static) {
    if caller.machine().has_tool {
        caller.run_on(node, name, body);
    }
}

/// The hook before a start, as Proxmox VE's `task` calls it. Returns whether the start goes on.
pub fn pre_start(task: &Process, node: HostId, vmid: u32, starter: Starter) -> bool {
    if !task.machine().has_tool {
        return true;
    }
    let policy = Policy { starter, ..policy(task, Trigger::BeforeStart) };
    let (begun, booted_at) = (task.time(), task.machine().hosts[node].booted_at);
    let deadlines = Deadlines::of_hook(begun - booted_at, &policy);
    let (own_maps, reasons, answer) = (Rc::default(), Rc::default(), Rc::new(Cell::new(None)));
    // The watchdog is a thread of the hook, and answers in its place.
    let spawn = |name, cut_off: Option<usize>| {
        let (own_maps, reasons, answer) =
            (Rc::clone(&own_maps), Rc::clone(&reasons), answer.clone());
        let policy = policy.clone();
        let hook = move |p: &Process| {
            let tool = Tool { own_maps, reasons, ..Tool::new(p, node, vmid, policy) };
            match cut_off {
                Some(hook) => p.machine().note_watchdog(hook, p.pid),
                None => p.machine().note_hook(p.pid, starter, &tool.policy.settings),
            }
            let mut run = RepairRun::new(&tool, &tool.policy, deadlines);
            let report = cut_off.is_none().then(|| run.repair(Patience::Deadline).ok()).flatten();
            let findings =
                report.as_ref().map_or_else(|| tool.reasons.take(), |it| it.findings.clone());
            let start_verdict = StartVerdict::of(&findings);
            let goes_on = start_verdict.exit_of_hook(&tool.policy) == Exit::Ready;
            let reasons = start_verdict.reasons_in_short();
            trace!(p, "{} [{reasons}]", if goes_on { "lets the start go on" } else { "refuses" });
            tool.check_answer(goes_on, start_verdict.reasons());
            let is_left = |it: &Finding| it.code == Code::LockDying && !it.stops();
            if goes_on && findings.iter().any(is_left) {
                p.machine().outcome.count("starts beside the watch of a QEMU that has exited");
            }
            answer.set(Some(goes_on));
            match report {
                _ if !goes_on => tool.unmap_own_maps(),
                Some(report) => {
                    tool.record_clients(&report.survey);
                    let note = start_note(&report.survey, tool.now());
                    p.machine().hosts[node].last_starts.insert(vmid, (note, None));
                }
                None => {}
            }
            if !goes_on {
                tool.check_nothing_mapped();
            }
        };
        task.spawn_on(node, (name, vmid), hook).expect("its task runs on that node")
    };
    let hook = spawn("hook", None);
    if !task.wait_for(hook, booted_at + deadlines.watchdog) {
        let last = match answer.get() {
            Some(_) => hook,
            None => {
                task.sigkill(hook);
                spawn("watchdog", Some(hook))
            }
        };
        task.wait_for(last, NEVER);
    }
    answer.get().unwrap_or_else(|| {
        // The hook was killed. It has told the snippet whether its last reasons put data at risk.
        let goes_on = StartVerdict::of(&reasons.borrow()).risks_to_data().is_empty();
        task.check_killed_hook(hook, goes_on);
        goes_on
    })
}

pub fn post_start(task: &Process, node: HostId, vmid: u32) {
    run_tool(task, node, ("post-start", vmid), move |p| {
        let tool = Tool::new(p, node, vmid, policy(p, Trigger::ByHand));
        p.machine().hosts[node].last_starts.remove(&vmid);
        if let Ok(survey) = tool.observe(seconds(5)) {
            tool.record_clients(&survey);
        }
    });
}

pub fn post_stop(task: &Process, node: HostId, vmid: u32) {
    run_tool(task, node, ("post-stop", vmid), move |p| {
        let tool = Tool::new(p, node, vmid, policy(p, Trigger::AfterStop));
        let deadlines = Deadlines::of_hook(tool.now(), &tool.policy);
        let _ = RepairRun::new(&tool, &tool.policy, deadlines).repair(Patience::Brief);
    });
}

/// `repair --yes`, or `repair --onboot` for one guest.
pub fn repair(caller: &Process, node: HostId, vmid: u32, is_at_boot: bool) {
    let trigger =
        if is_at_boot { Trigger::AtBoot { rebuilds: seconds(60) } } else { Trigger::ByHand };
    run_tool(caller, node, ("repair", vmid), move |p| {
        let tool = Tool::new(p, node, vmid, policy(p, trigger));
        let limit = if is_at_boot { tool.policy.settings.deadline } else { NEVER };
        let deadlines = Deadlines::within(tool.now(), limit);
        if let Ok(report) = RepairRun::new(&tool, &tool.policy, deadlines).repair(Patience::Brief) {
            trace!(p, "ends: {}", report.verdict());
        }
    });
}

/// `start --yes`. Without the tool, a person tries `qm start` as often.
pub fn start(caller: &Process, node: HostId, vmid: u32, tries: u32) {
    if !caller.machine().has_tool {
        let _ = (0..tries).any(|_| pve::start(caller, node, vmid, Starter::Person).is_ok());
    }
    run_tool(caller, node, ("start", vmid), move |p| {
        let tool = Tool::new(p, node, vmid, policy(p, Trigger::Start { reset: false }));
        let first = tool.observe(tool.policy.settings.check_deadline);
        if first.is_ok_and(|survey| begin(&survey) == Begin::Go) {
            let limit = p.machine().scenario.start_limit;
            p.machine().note_deadline(p.pid, p.time() + limit);
            let options = TryOptions { tries, limit, hook_decides: false };
            let end = start_with_tries(&tool, &tool, &tool.policy, options);
            let exit = end.map(|(_, end)| end.exit()).ok();
            trace!(p, "ends: {exit:?}");
            if exit != Some(Exit::Ready) {
                tool.check_nothing_mapped();
            }
        }
    });
}

impl<'a> Tool<'a> {
    fn new(p: &'a Process<'a>, node: HostId, vmid: u32, policy: Policy) -> Self {
        trace!(p, "begins on {}", HOSTS[node]);
        let cluster = &mut *p.machine();
        if cluster.happens(cluster.scenario.kills_one_in) {
            cluster.doomed.insert(p.pid, KILL_ODDS.0);
        }
        cluster.witnesses.insert(p.pid, Witness::new(node, vmid, p.time()));
        Self { p, node, vmid, policy, own_maps: Rc::default(), reasons: Rc::default() }
    }

    pub fn name(&self) -> &'static str {
        HOSTS[self.node]
    }

    pub fn is_called_by_pve(&self) -> bool {
        self.policy.trigger.keeps_tasks_away(Kind::Qemu)
    }

    fn observe(&self, limit: Duration) -> Result<Survey> {
        let connect_timeout = self.policy.settings.connect_timeout;
        self.read_all(None, SurveyLimits { end: self.now() + limit, connect_timeout })
    }

    /// `image_meta::record_guest_clients`.
    fn record_clients(&self, survey: &Survey) {
        self.count_lookalikes();
        let boot = self.p.machine().this_boot(self.node);
        for (disk, client) in missing_clients(survey, &boot) {
            let image = image_of(&disk.spec().expect("its name is valid"));
            trace!(self.p, "notes client.{} on disk-{image}", client.client);
            let _ = self.write_record(image, |records| records.client = Some(client));
        }
        for (disk, reader) in missing_readers(survey) {
            let image = image_of(&disk.spec().expect("its name is valid"));
            // The real write is a compare-and-swap, so it sees the watches of its own moment.
            if self.write_record(image, |_| ()).is_ok() {
                let (now, mut cluster) = (self.p.time(), self.p.machine());
                let watchers = cluster.ceph.watchers(image, now).map(|it| cluster.watcher(it));
                let watchers = Vec::from_iter(watchers);
                add_reader(&mut cluster.ceph.images[image].records.readers, &watchers, reader);
            }
        }
    }

    /// Now and then lets time pass between the plan and the fresh survey, as on a loaded node.
    fn stall(&self) {
        let odds = self.p.machine().scenario.stalls_one_in;
        if self.p.machine().happens(odds) {
            let threshold = pick(&mut self.p.machine().rng, &THRESHOLDS);
            trace!(self.p, "stalls for about {threshold} s");
            self.p.machine().outcome.count("stalls before a change");
            let was_new = self.has_new_dead_device();
            self.p.pause_between(threshold * 500, threshold * 1000 + 2000);
            if was_new && !self.has_new_dead_device() {
                self.p.machine().outcome.count("stalls in which a dead device ceases to be new");
            }
        }
    }

    /// Whether a device without a watch is too new for the tool to miss that watch.
    fn has_new_dead_device(&self) -> bool {
        let (cluster, now) = (self.p.machine(), self.p.time());
        cluster.devices(self.node).any(|device| {
            cluster.ceph.lapses_at(device.handle) <= now
                && device.made_at.is_some_and(|at| now < at + seconds(6))
        })
    }

    fn set_kill_odds(&self, one_in: u32) {
        self.p.machine().doomed.entry(self.p.pid).and_modify(|odds| *odds = one_in);
    }
}

impl Clock for Tool<'_> {
    fn now(&self) -> Duration {
        self.p.time() - self.p.machine().hosts[self.node].booted_at
    }

    fn sleep(&self, time: Duration) {
        self.check_sleep(time);
        self.p.pause(time);
        self.p.step();
    }
}

impl GuestWorld for Tool<'_> {
    type Locks = Vec<Held>;

    fn survey(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey> {
        self.read_all(only, limits)
    }

    fn survey_node(&self, last: &Survey) -> Result<Option<Survey>> {
        self.read_node_again(last)
    }

    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        work();
        !self.has_etc_pve()
    }

    fn load_module(&self) {}

    fn unmap_leftovers(&self) {
        self.clear_left();
    }

    fn lock(&self, actions: &[Action], patience: Duration) -> Result<Vec<Held>, ActionResult> {
        self.stall();
        self.lock_batch(actions, patience)
    }

    fn change(&self, _locks: Vec<Held>, batch: &ChangeBatch, survey: &Survey) -> Vec<ActionReport> {
        self.set_kill_odds(KILL_ODDS.1);
        self.p.machine().note_changing(self.p.pid, true);
        let reports = self.make_all(batch, survey);
        self.p.step();
        self.p.machine().note_changing(self.p.pid, false);
        self.set_kill_odds(KILL_ODDS.0);
        reports
    }

    fn remove_outdated_records(&self, survey: &Survey, limits: SurveyLimits) {
        let image = |disk: &DiskFacts| image_of(&disk.spec().expect("its name is valid"));
        let images: BTreeSet<ImageId> =
            outdated(survey, &self.policy).into_iter().map(|(disk, _)| image(disk)).collect();
        let lock = |image: &ImageId| self.try_lock_image(*image, false);
        let locks: Option<Vec<Held>> = images.iter().map(lock).collect();
        let Some(_locks) = locks.filter(|locks| !locks.is_empty()) else { return };
        // The run's answer does not rest on this survey.
        self.p.machine().note_aside(self.p.pid, true);
        let survey = self.read_all(None, limits);
        self.p.machine().note_aside(self.p.pid, false);
        for (disk, key) in survey.iter().flat_map(|survey| outdated(survey, &self.policy)) {
            if images.contains(&image(disk)) {
                if key == ImageMetaKey::Features {
                    self.note_outdated_features(image(disk));
                }
                self.remove_record(image(disk), key);
            }
        }
    }

    fn hold_signals(&self) -> impl Sized {}

    fn is_ending(&self) -> bool {
        false
    }

    fn new_run_id(&self) -> RunId {
        RunId(format!("run-{}", self.p.pid))
    }

    fn jitter(&self) -> Duration {
        Duration::from_millis(self.p.machine().rng.u64(0..500))
    }

    fn report(&self, event: RunEvent<'_>) {
        let p = self.p;
        match event {
            RunEvent::Reasons(reasons) => {
                if reasons != *self.reasons.borrow() {
                    let reasons = reasons.iter().map(|it| format!("{}: {}", it.code, it.detail));
                    trace!(p, "has these reasons: {:?}", Vec::from_iter(reasons));
                }
                self.reasons.replace(reasons.to_vec());
            }
            RunEvent::Found(findings) => {
                findings.iter().for_each(|it| trace!(p, "is going to repair {}", it.code));
            }
            RunEvent::SecondLook(wait) => {
                trace!(p, "waits {wait:.1?} for a second look");
                self.check_second_look(wait);
            }
            RunEvent::Changed(it) => trace!(p, "{}", it.result.of(&it.action.describe())),
            RunEvent::Waits(_, longest) | RunEvent::WaitsForFiles(_, longest) => {
                trace!(p, "waits for up to {longest:.0?}")
            }
            RunEvent::Diagnosed(..) | RunEvent::Planned(_) | RunEvent::NotChecked(_) => {}
        }
        p.machine().note_event(p.pid, event);
    }
}

impl StartWorld for Tool<'_> {
    fn stop_by_a_person(&self) -> Option<String> {
        None
    }

    fn start_guest(&self, _: StartRequest<'_>) -> Result<Option<StartOutput>> {
        let failure = pve::start(self.p, self.node, self.vmid, Starter::Person).err();
        Ok(failure.map(|error| StartOutput { error: error.to_owned(), ..Default::default() }))
    }

    fn hand_over_maps(&self) {
        self.own_maps.take();
    }

    fn unmap_own_maps(&self) {
        self.p.machine().note_letting_go(self.p.pid);
        self.let_go();
    }

    fn report(&self, event: StartEvent<'_>) {
        match event {
            StartEvent::Try(number, stage) => trace!(self.p, "begins try {number}: {stage:?}"),
            StartEvent::Failed(why) => trace!(self.p, "has failed: {why}"),
            StartEvent::NotStarted(failure) => trace!(self.p, "has failed: {}", failure.told()),
            _ => {}
        }
    }
}
