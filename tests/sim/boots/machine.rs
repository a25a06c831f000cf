//! The simulated node and its Ceph, as they really are.

use super::Process;
use super::invariants::{History, Outcome};
use super::scenario::{FIRST, GuestPlan, OtherConfig, Scenario, Trace};
use super::scripts::Script;
use crate::chance::{NEVER, seconds};
use crate::scheduler::Pid;
use fastrand::Rng;
use rbd_preflight::facts::boot::{Starter, TaskKind, TaskStatus};
use rbd_preflight::flow::deferred_starts::ledger::{DiskState, HookNote, Ledger, PersonRequest};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// How long an OSD keeps the watch of a dead client.
pub const WATCH_TIMEOUT: Duration = seconds(30);

pub struct Machine {
    pub has_tool: bool,
    /// What guests that have the hook run instead of the usual one.
    pub hookscript: Option<super::report_mode::Hookscript>,
    pub is_traced: bool,
    pub rng: Rng,
    pub scenario: Scenario,
    pub guests: Vec<Guest>,
    pub tasks: Vec<Task>,
    /// The process of the service's unit or of `start --all --onboot`, and its threads.
    pub service: Option<Pid>,
    pub service_threads: Vec<Pid>,
    pub is_service_by_hand: bool,
    pub holds_service_lock: bool,
    /// Whether `pve-guests.service` is queued or running, and the process in our bulk start's unit.
    pub is_booting: bool,
    pub bulk_start_unit: Option<Pid>,
    pub shutting_down_since: Option<Duration>,
    /// When the last bulk start ended.
    pub bulk_start_end: Duration,
    pub notes: BTreeMap<u32, HookNote>,
    pub request: Option<PersonRequest>,
    pub ledger: Ledger,
    /// What people have left for the tool to see, and when.
    pub traces: Vec<(Duration, Trace)>,
    // The rest is for the invariants.
    pub service_kills: u32,
    /// When `late_start` is over for the latest service.
    pub service_due: Duration,
    pub is_service_stopped: bool,
    /// When the last `start --all --onboot` read the node, and when its time is over.
    pub last_request: Option<(Duration, Duration)>,
    /// The guests of that command, until the service has read its request.
    pub unread_request: Vec<u32>,
    /// When the service for the latest outage had its quorum.
    pub watched_since: Option<Duration>,
    pub outcome: Outcome,
}

pub struct Guest {
    pub plan: GuestPlan,
    pub is_here: bool,
    /// `onboot`, or HA's state `started`.
    pub should_run: bool,
    pub ha_gave_up: bool,
    /// Whether the service has disabled it in HA for a moment, as its journal says.
    pub is_being_handed_back: bool,
    /// The process that has its `lock_config`.
    pub locked_by: Option<Pid>,
    pub is_backed_up: bool,
    pub has_process: bool,
    /// Its QEMU, while that waits for Ceph and does not answer on its monitor.
    pub hung_qemu: Option<Pid>,
    pub is_mapped: bool,
    /// When its spare guest was given its passed-through disk.
    pub local_disk_given: Option<Duration>,
    pub is_local_disk_mounted: bool,
    pub does_spare_run: bool,
    /// Whether somebody has asked HA to run its spare guest.
    pub is_spare_started_by_ha: bool,
    /// When another config came to name its disk, as far as the node can tell.
    pub shared_since: Option<Duration>,
    /// Until when Ceph has the watch of a dead client; `None` before the image was touched.
    pub watched_until: Option<Duration>,
    /// Whether its own script's pre-start has succeeded, with no post-stop since.
    pub is_set_up: bool,
    /// When its own script's pre-start last succeeded.
    pub script_agreed: Option<Duration>,
    /// Whether this node can reach its storage.
    pub has_route: bool,
    pub history: History,
}

pub struct Task {
    pub kind: TaskKind,
    pub begun: Duration,
    pub status: TaskStatus,
    pub pid: Pid,
    pub starter: Starter,
    /// Whether its process is alive. That of a stopped bulk start is, until it is killed.
    pub has_worker: bool,
    /// Whether the service has recorded who asked for it while it ran.
    pub was_seen_running: bool,
}

impl Machine {
    pub fn new(scenario: Scenario, seed: u64, has_tool: bool, is_traced: bool) -> Self {
        let guest = |plan: &GuestPlan| Guest {
            plan: *plan,
            is_here: true,
            should_run: true,
            ha_gave_up: false,
            is_being_handed_back: false,
            locked_by: None,
            is_backed_up: false,
            has_process: false,
            hung_qemu: None,
            is_mapped: false,
            local_disk_given: None,
            is_local_disk_mounted: false,
            does_spare_run: false,
            is_spare_started_by_ha: false,
            shared_since: (plan.other_config == Some(OtherConfig::OfUnknownAge))
                .then_some(Duration::ZERO),
            watched_until: (!plan.dead_client).then_some(Duration::ZERO),
            is_set_up: false,
            script_agreed: None,
            has_route: plan.script != Some(Script::OpensStorage),
            history: History::default(),
        };
        Self {
            has_tool,
            hookscript: None,
            is_traced,
            rng: Rng::with_seed(seed),
            guests: scenario.guests.iter().map(guest).collect(),
            scenario,
            tasks: Vec::new(),
            service: None,
            service_threads: Vec::new(),
            is_service_by_hand: false,
            holds_service_lock: false,
            is_booting: true,
            bulk_start_unit: None,
            shutting_down_since: None,
            bulk_start_end: Duration::ZERO,
            notes: BTreeMap::new(),
            request: None,
            ledger: Ledger::default(),
            traces: Vec::new(),
            watched_since: None,
            service_kills: 0,
            service_due: Duration::ZERO,
            is_service_stopped: false,
            last_request: None,
            unread_request: Vec::new(),
            outcome: Outcome::default(),
        }
    }

    pub fn guest(&mut self, vmid: u32) -> &mut Guest {
        &mut self.guests[(vmid - FIRST) as usize]
    }

    pub fn vmids(&self) -> Range<u32> {
        FIRST..FIRST + self.guests.len() as u32
    }

    pub fn has_quorum(&self, now: Duration) -> bool {
        !self.scenario.no_quorum.contains(&now) && !self.scenario.no_etc_pve.contains(&now)
    }

    pub fn outages(&self, vmid: u32) -> &[Range<Duration>] {
        let pool = self.guests[(vmid - FIRST) as usize].plan.pool;
        pool.map_or(&[], |pool| &self.scenario.pools[pool].0)
    }

    /// The Ceph cluster of a guest. A storage that only its script can open has one of its own.
    pub fn cluster(&self, vmid: u32) -> Option<u32> {
        let plan = self.guests[(vmid - FIRST) as usize].plan;
        let pool = plan.pool? as u32;
        Some(if plan.script == Some(Script::OpensStorage) { vmid } else { pool })
    }

    /// Whether the service has had time to make its record, so that what people do now is new.
    pub fn is_watched(&self, now: Duration) -> bool {
        self.service.is_some() && self.watched_since.is_some_and(|since| now > since + seconds(30))
    }

    /// When Ceph next serves a guest's disks.
    pub fn next_up(&self, vmid: u32, time: Duration) -> Duration {
        let guest = &self.guests[(vmid - FIRST) as usize];
        let time = if guest.has_route { time } else { time.max(NEVER) };
        guest.plan.pool.map_or(time, |pool| self.scenario.pools[pool].next_up(time))
    }

    /// Opens a guest's image, and returns whether a client has a watch on it.
    pub fn touch(&mut self, vmid: u32, at: Duration) -> bool {
        let guest = self.guest(vmid);
        let until = *guest.watched_until.get_or_insert(at + WATCH_TIMEOUT);
        at < until.max(guest.plan.in_use_until) || guest.has_process
    }
}

impl Process<'_> {
    /// Pauses for a random number of milliseconds.
    pub fn pause_between(&self, least: u64, most: u64) {
        let time = self.machine().rng.u64(least..=most);
        self.pause(Duration::from_millis(time));
    }

    /// One call to the outside: it takes a moment, in which others may run, and then has its
    /// effect.
    pub fn call<T>(&self, effect: impl FnOnce(&mut Machine) -> T) -> T {
        let stalls = {
            let machine = &mut *self.machine();
            machine.rng.u32(0..machine.scenario.stall_one_in) == 0
        };
        self.pause_between(1, if stalls { 2000 } else { 4 });
        effect(&mut self.machine())
    }

    /// Checks disks as the product does: Ceph gets three quarters of the limit, and the check ends
    /// when the last image has answered.
    pub fn ask_ceph(&self, vmids: &[u32], limit: Duration) -> BTreeMap<u32, DiskState> {
        if vmids.is_empty() {
            return BTreeMap::new();
        }
        let begun = self.call(|_| self.time());
        let (timeout, mut end, mut disks) = (begun + limit * 3 / 4, begun, BTreeMap::new());
        for &vmid in vmids {
            let machine = &mut *self.machine();
            let asked = machine.next_up(vmid, begun);
            let answered = machine.next_up(vmid, asked + machine.scenario.ceph_latency);
            end = end.max(answered.min(timeout));
            let state = if answered > timeout {
                DiskState::Away(String::new())
            } else if machine.touch(vmid, answered) {
                DiskState::InUse(String::new())
            } else {
                DiskState::Ready
            };
            disks.insert(vmid, state);
        }
        self.pause_until(end);
        trace!(self, "has checked for {:.1?}: {disks:?}", end - begun);
        disks
    }
}
