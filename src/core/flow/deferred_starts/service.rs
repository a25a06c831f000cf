//! The main loop of the deferred start service: opens the ledger and runs [`Round`]s until no guest
//! is waiting.

use crate::base::reading::Failure;
use crate::flow::deferred_starts::attendance::Attendance;
use crate::flow::deferred_starts::ledger::{
    CloseReason, DiskState, EntryState, Ledger, PersonRequest,
};
use crate::flow::deferred_starts::node_reading::{NodeReading, has_failed_to_start};
use crate::flow::deferred_starts::round::{Round, ServiceFacts};
use crate::flow::world::{BootStatus, FlowEvent, NodeReader, World};
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

/// Between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Root gets a mail once guests have been waiting for this long. If only their reason changes, the
/// log repeats it no more often either. Mails about guests that are left to a person are at least
/// this far apart, except for the last one.
const LONG_WAIT: Duration = Duration::from_mins(5);
/// Root gets a mail once a failed reading has kept ready guests down for this long.
const LONG_DOUBT: Duration = Duration::from_mins(1);
/// If the service starts again this soon after it has left a guest to a person, it is still the
/// same outage, and that person may still be at work.
const SAME_OUTAGE: Duration = Duration::from_hours(1);
/// A command whose request no service takes does the work itself long before this, if it is alive.
const REQUEST_PICKUP: Duration = Duration::from_mins(1);
/// A check that takes this long has waited for Ceph. Proxmox VE's shortest timeout for Ceph is 5 s.
const SLOW_CHECK: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceEnd {
    Finished,
    /// It gave up on a guest whose starts kept failing.
    StartsFailed,
    TimedOut,
    ShuttingDown,
}

/// What follows a round.
enum AfterRound {
    NextRound,
    End(ServiceEnd),
}

/// The service's in-memory state. Losing it in a restart does not keep any guest from starting.
pub struct Service {
    began: Duration,
    watcher_grace: Duration,
    /// Whether Ceph was away or slow at any time. If so, a failed start may have been its fault.
    was_ceph_late: bool,
    has_checked: bool,
    /// Whether the last round got as far as its look for a person.
    has_looked: bool,
    /// Since when a failed reading has kept ready guests down, and whether root knows.
    doubt_since: Option<Duration>,
    has_mailed_doubt: bool,
    has_reported: bool,
    last_decision: Duration,
    end: ServiceEnd,
    /// The waiting guests as they were last logged, and when that was.
    last_status: (Duration, BootStatus),
}

impl Service {
    /// Opens the ledger. If this process is `start --all --onboot`, it brings its `request`, and
    /// goes on with what the service has recorded.
    pub fn open(
        world: &impl World,
        watcher_grace: Duration,
        request: Option<&PersonRequest>,
    ) -> Result<Self> {
        let mut ledger = world.node().ledger()?;
        match request {
            Some(request) => {
                ledger.open_episodes(request);
                ledger.command_seen = Some(world.now());
            }
            None => {
                ledger.close_after_command();
                if !ledger.is_open {
                    begin_outage(world, &mut ledger);
                }
            }
        }
        // An earlier service may have been killed while it waited for Ceph.
        let was_ceph_late = ledger.is_open;
        ledger.is_open = true;
        world.write_ledger(&ledger)?;
        Ok(Self {
            began: world.now(),
            watcher_grace,
            was_ceph_late,
            has_checked: false,
            has_looked: false,
            doubt_since: None,
            has_mailed_doubt: false,
            has_reported: false,
            last_decision: Duration::ZERO,
            end: ServiceEnd::Finished,
            last_status: Default::default(),
        })
    }

    /// Runs rounds until no guest is waiting, or `limit` has expired and no bulk start is running.
    pub fn run(mut self, world: &impl World, limit: Duration) -> ServiceEnd {
        let deadline = world.now() + limit;
        // A hard limit, since no round completes while the node cannot be read or the ledger
        // cannot be written.
        while world.now() < deadline.max(self.last_decision) + LONG_WAIT {
            match self.play_round(world, deadline) {
                Ok(AfterRound::End(end)) => return end,
                Ok(AfterRound::NextRound) => {}
                Err(error) => world.report(FlowEvent::Error(&error)),
            }
            world.sleep(PAUSE);
        }
        ServiceEnd::TimedOut
    }

    fn play_round(&mut self, world: &impl World, deadline: Duration) -> Result<AfterRound> {
        // The record must not wait for the first check, and a terminal not for /etc/pve.
        if !std::mem::take(&mut self.has_looked) {
            look_for_person(world)?;
        }
        let before = NodeReading::read(world.node())?;
        let checked = world.now();
        let disks = world.check_disks(&self.guests_to_check(&before));
        // A check that an outage of /etc/pve has spoiled has still waited for Ceph.
        if world.now() >= checked + SLOW_CHECK {
            self.was_ceph_late = true;
        }
        let disks = disks?;
        self.has_checked = true;
        if disks.values().any(DiskState::is_away) {
            self.was_ceph_late = true;
        }

        let unread_sign = look_for_person(world)?;
        self.has_looked = true;

        // Read the units before the tasks that they create.
        let units = world.units()?;
        let mut node = NodeReading::read_with_qemus(world.node())?;
        node.read_mounts(world.node(), &guests_that_may_be_due(&node, &disks));
        if units.is_shutting_down {
            return Ok(AfterRound::End(ServiceEnd::ShuttingDown));
        }
        if !units.has_quorum {
            return Ok(AfterRound::NextRound);
        }
        let now = world.now();
        let is_time_over = now >= deadline;
        let Self { began, watcher_grace, was_ceph_late, .. } = *self;
        let service =
            ServiceFacts { began, watcher_grace, was_ceph_late, is_time_over, unread_sign };
        let mut decision = Round { before, checked, disks, units, node, now, service }.decide();

        if let Some(seen) = &mut decision.node.ledger.command_seen {
            *seen = now;
        }
        // Write the ledger first, so that reports and requests are remembered after a crash.
        world.write_ledger(&decision.node.ledger)?;
        self.last_decision = now;
        for (vmid, error) in &decision.failed {
            world.report(FlowEvent::TryFailed(*vmid, error.as_deref()));
        }
        self.report_doubts(world, &decision.doubts, now);
        for vmid in &decision.hand_back {
            world.report(FlowEvent::HandingBack(*vmid));
            world.hand_back_to_ha(*vmid);
        }
        if !decision.start.is_empty() {
            world.report(FlowEvent::Starting(&decision.start));
            world.start_guests(&decision.start)?;
        }
        self.report(world, &mut decision.node, decision.is_last)?;
        if !decision.is_last {
            return Ok(AfterRound::NextRound);
        }
        Ok(AfterRound::End(if is_time_over { ServiceEnd::TimedOut } else { self.end }))
    }

    fn guests_to_check(&self, node: &NodeReading) -> Vec<u32> {
        let mut vmids = Vec::new();
        for (&vmid, guest) in &node.guests {
            if guest.is_on_ceph && self.needs_check(node, vmid) {
                vmids.push(vmid);
            }
        }
        vmids
    }

    /// Whether the guest waits or, during the boot, was tried and is not up. The first round of the
    /// boot checks the other guests too, to learn whether Ceph is late.
    fn needs_check(&self, node: &NodeReading, vmid: u32) -> bool {
        if node.objection(vmid).is_some() {
            return false;
        }
        if node.ledger.entries.contains_key(&vmid) {
            return true;
        }
        if node.ledger.is_past_boot {
            return false;
        }
        !self.has_checked || node.last_start(vmid).is_some()
    }

    /// Reports new events to the administrator, and then records that in the ledger.
    fn report(&mut self, world: &impl World, node: &mut NodeReading, is_last: bool) -> Result<()> {
        let now = world.now();
        let status = node.status(true);
        let ledger = &mut node.ledger;
        self.report_closed(world, ledger, &status, now);
        tell_person(world, ledger, &status, now, is_last);
        if is_any_held_up(&status) {
            self.log_waiting(world, &status, now);
            mail_long_wait(world, ledger, &status, now);
        }
        if is_last {
            if self.has_reported || ledger.is_mailed {
                world.report(FlowEvent::Finished(&status, ledger.is_mailed));
            }
            ledger.close();
        }
        world.write_ledger(ledger)
    }

    /// Reports the guests that no longer wait, each only once.
    fn report_closed(
        &mut self,
        world: &impl World,
        ledger: &mut Ledger,
        status: &BootStatus,
        now: Duration,
    ) {
        let mut closed = Vec::new();
        for (&vmid, entry) in &mut ledger.entries {
            let EntryState::Closed { close_reason, is_reported } = &mut entry.state else {
                continue;
            };
            if *is_reported {
                continue;
            }
            *is_reported = true;
            if let CloseReason::Failed(_) = close_reason {
                self.end = ServiceEnd::StartsFailed;
            }
            if close_reason.waits_for_person() {
                ledger.last_left = Some(now);
            }
            closed.push((vmid, close_reason.clone()));
        }
        if !closed.is_empty() {
            world.report(FlowEvent::Closed(&closed, status));
            self.has_reported = true;
        }
    }

    /// Logs that a failed reading keeps ready guests down, and mails root once if that lasts.
    fn report_doubts(
        &mut self,
        world: &impl World,
        doubts: &BTreeMap<u32, Failure>,
        now: Duration,
    ) {
        match self.doubt_since {
            _ if doubts.is_empty() => self.doubt_since = None,
            None => {
                world.report(FlowEvent::InDoubt(doubts));
                self.doubt_since = Some(now);
            }
            Some(since) if now >= since + LONG_DOUBT && !self.has_mailed_doubt => {
                world.report(FlowEvent::InDoubtForLong(doubts));
                self.has_mailed_doubt = true;
            }
            Some(_) => {}
        }
    }

    /// Logs the waiting guests at once if they are other ones than before. A mere change of their
    /// reasons is logged at most once in [`LONG_WAIT`].
    fn log_waiting(&mut self, world: &impl World, status: &BootStatus, now: Duration) {
        let (at, last) = &self.last_status;
        let has_new_reason = last.waiting != status.waiting && now >= *at + LONG_WAIT;
        let has_other_guests =
            !last.waiting.keys().eq(status.waiting.keys()) || last.silent != status.silent;
        if has_new_reason || has_other_guests {
            world.report(FlowEvent::Waiting(status));
            self.last_status = (now, status.clone());
        }
    }
}

/// Looks for input at the terminals, which is the only sign that can be read without quorum.
pub fn look_for_input(world: &impl World) -> Result<()> {
    let mut ledger = world.node().ledger()?;
    let earlier = ledger.attendance.clone();
    ledger.attendance.add_terminals(&world.terminals()?, world.now());
    if ledger.attendance != earlier {
        world.write_ledger(&ledger)?;
    }
    Ok(())
}

/// Looks for signs of a person, and keeps them in the ledger. Returns why it may have missed one.
fn look_for_person(world: &impl World) -> Result<Option<Failure>> {
    let mut ledger = world.node().ledger()?;
    if !ledger.attendance.is_open() {
        return Ok(None);
    }
    let earlier = ledger.attendance.clone();
    let activity = world.activity();
    let failure = ledger.attendance.add_look(&activity, world.now());
    if ledger.attendance != earlier {
        world.write_ledger(&ledger)?;
    }
    Ok(failure)
}

/// Prepares a closed ledger for the outage for which systemd has started the service.
fn begin_outage(world: &impl World, ledger: &mut Ledger) {
    let now = world.now();
    if let Ok(Some(request)) = world.node().request()
        && now > request.begin() + REQUEST_PICKUP
    {
        ledger.last_request = ledger.last_request.max(Some(request.at));
    }
    if ledger.last_left.is_some_and(|left| now <= left + SAME_OUTAGE) {
        return;
    }
    record_earlier_mounts(world.node(), ledger);
    // If the service was installed since the boot, its first run is in a later outage.
    let is_boot = !ledger.is_past_boot && world.units().is_ok_and(|units| units.is_booting);
    let input_since = if is_boot { Duration::ZERO } else { now };
    ledger.attendance = Attendance { input_since, ..Attendance::default() };
}

/// Records the mounts that Proxmox VE alone would start the guests beside. That does not apply to a
/// guest whose start has already failed. If the node cannot be read, every mount counts as new.
fn record_earlier_mounts(reader: &impl NodeReader, ledger: &mut Ledger) {
    let Ok(mut node) = NodeReading::read(reader) else { return };
    let mut vmids = Vec::from_iter(node.guests.keys().copied());
    vmids.retain(|vmid| !has_failed_to_start(&node.tasks, *vmid));
    node.read_mounts(reader, &vmids);
    ledger.earlier_mounts.extend(node.mounts.unwrap_or_default());
}

/// Returns the guests that this round may start, given the `disks` that it has checked.
fn guests_that_may_be_due(node: &NodeReading, disks: &BTreeMap<u32, DiskState>) -> Vec<u32> {
    let mut vmids = Vec::from_iter(node.waiting().map(|(vmid, _)| vmid));
    vmids.extend(disks.keys());
    vmids.retain(|vmid| disks.get(vmid).is_none_or(|state| *state == DiskState::Ready));
    vmids
}

/// Whether a guest waits for its disks or for a hung QEMU, and not just for its turn.
fn is_any_held_up(status: &BootStatus) -> bool {
    for (vmid, disks) in &status.waiting {
        if *disks != DiskState::Ready || status.silent.contains(vmid) {
            return true;
        }
    }
    false
}

/// Tells people at once of the first guests that are left to them. Those that follow are gathered
/// for [`LONG_WAIT`], or until the last round.
fn tell_person(
    world: &impl World,
    ledger: &mut Ledger,
    status: &BootStatus,
    now: Duration,
    is_last: bool,
) {
    let has_news = ledger.last_left > ledger.last_told && status.left_to_person().next().is_some();
    let is_due = is_last || ledger.last_told.is_none_or(|told| now >= told + LONG_WAIT);
    if has_news && is_due {
        world.report(FlowEvent::LeftToPerson(status));
        ledger.last_told = Some(now);
        // This mail names the guests that still wait, too. In the last round, it is the last mail.
        ledger.is_mailed = !is_last;
    }
}

/// Sends root one mail once guests have been held up for [`LONG_WAIT`].
fn mail_long_wait(world: &impl World, ledger: &mut Ledger, status: &BootStatus, now: Duration) {
    let since = ledger.waiting_since.unwrap_or(now);
    ledger.waiting_since = Some(since);
    if now >= since + LONG_WAIT && !ledger.is_mailed {
        world.report(FlowEvent::WaitingLong(status));
        ledger.is_mailed = true;
    }
}
