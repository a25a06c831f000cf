//! The main loop of the deferred start service: opens the ledger and runs [`Round`]s until no guest
//! is waiting.

use crate::flow::deferred_starts::ledger::{CloseReason, DiskState, EntryState};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::deferred_starts::round::{Round, ServiceFacts};
use crate::flow::world::{BootStatus, FlowEvent, NodeReader, World};
use anyhow::Result;
use std::time::Duration;

/// Between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Root gets a mail once guests have been waiting for this long. If only their reason changes, the
/// log repeats it no more often either.
const LONG_WAIT: Duration = Duration::from_secs(300);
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

/// The service's in-memory state. Losing it in a restart does not keep any guest from starting.
pub struct Service {
    began: Duration,
    watcher_grace: Duration,
    /// Whether Ceph was away or slow at any time. If so, a failed start may have been its fault.
    was_ceph_late: bool,
    has_checked: bool,
    has_reported: bool,
    last_decision: Duration,
    end: ServiceEnd,
    last_status: (Duration, BootStatus),
}

impl Service {
    /// Opens the ledger, and in it an episode for the guests that a person has asked for.
    pub fn open(
        world: &impl World,
        watcher_grace: Duration,
        vmids: &[u32],
        asked_at: Duration,
    ) -> Result<Self> {
        let mut ledger = world.node().ledger()?;
        // An earlier service may have been killed while it waited for Ceph.
        let was_ceph_late = std::mem::replace(&mut ledger.is_open, true);
        ledger.open_episodes(vmids, asked_at);
        world.write_ledger(&ledger)?;
        Ok(Self {
            began: world.now(),
            watcher_grace,
            was_ceph_late,
            has_checked: false,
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
                Ok(Some(end)) => return end,
                Ok(None) => {}
                Err(error) => world.report(FlowEvent::Error(&error)),
            }
            world.sleep(PAUSE);
        }
        ServiceEnd::TimedOut
    }

    fn play_round(&mut self, world: &impl World, deadline: Duration) -> Result<Option<ServiceEnd>> {
        let before = NodeReading::read(world.node())?;
        let checked = world.now();
        let disks = world.check_disks(&self.guests_to_check(&before));
        self.has_checked = true;
        self.was_ceph_late |=
            world.now() >= checked + SLOW_CHECK || disks.values().any(DiskState::is_away);

        // Read the units before the tasks that they create.
        let units = world.units()?;
        let node = NodeReading::read_with_qemus(world.node())?;
        if units.is_shutting_down || !units.has_quorum {
            return Ok(units.is_shutting_down.then_some(ServiceEnd::ShuttingDown));
        }
        let now = world.now();
        let is_time_over = now >= deadline;
        let Self { began, watcher_grace, was_ceph_late, .. } = *self;
        let service = ServiceFacts { began, watcher_grace, was_ceph_late, is_time_over };
        let mut decision = Round { before, checked, disks, units, node, now, service }.decide();

        // Write the ledger first, so that reports and requests are remembered after a crash.
        world.write_ledger(&decision.node.ledger)?;
        self.last_decision = now;
        for (vmid, error) in &decision.failed {
            world.report(FlowEvent::TryFailed(*vmid, error.as_deref()));
        }
        for vmid in &decision.hand_back {
            world.report(FlowEvent::HandingBack(*vmid));
            world.hand_back_to_ha(*vmid);
        }
        if !decision.start.is_empty() {
            world.report(FlowEvent::Starting(&decision.start));
            world.start_guests(&decision.start)?;
        }
        self.report(world, &mut decision.node, decision.is_last)?;
        Ok(decision.is_last.then_some(if is_time_over { ServiceEnd::TimedOut } else { self.end }))
    }

    /// The waiting guests, and during the boot those that were tried and are not up. The first
    /// round checks them all, to learn whether Ceph is late.
    fn guests_to_check(&self, node: &NodeReading) -> Vec<u32> {
        let is_due = |vmid| {
            let is_tried = !self.has_checked || node.last_start(vmid).is_some();
            node.ledger.entries.contains_key(&vmid) || is_tried && !node.ledger.is_past_boot
        };
        let vmids = node.guests.iter().filter(|(_, guest)| guest.is_on_ceph).map(|(vmid, _)| *vmid);
        vmids.filter(|vmid| is_due(*vmid) && node.objection(*vmid).is_none()).collect()
    }

    /// Reports new events to the administrator, and then records that in the ledger.
    fn report(&mut self, world: &impl World, node: &mut NodeReading, is_last: bool) -> Result<()> {
        let now = world.now();
        let status = node.status(true);
        let ledger = &mut node.ledger;
        let mut closed = Vec::new();
        for (vmid, entry) in &mut ledger.entries {
            if let EntryState::Closed { close_reason, is_reported: is_reported @ false } =
                &mut entry.state
            {
                closed.push((*vmid, close_reason.clone()));
                *is_reported = true;
            }
        }
        if !closed.is_empty() {
            world.report(FlowEvent::Closed(&closed));
            self.has_reported = true;
        }
        if closed.iter().any(|(_, close_reason)| matches!(close_reason, CloseReason::Failed(_))) {
            self.end = ServiceEnd::StartsFailed;
        }
        let is_held_up = |(vmid, disks): (&u32, &DiskState)| {
            *disks != DiskState::Ready || status.silent.contains(vmid)
        };
        if status.waiting.iter().any(is_held_up) {
            let (at, last) = &self.last_status;
            let has_new_reason = last.waiting != status.waiting && now >= *at + LONG_WAIT;
            let has_other_guests =
                !last.waiting.keys().eq(status.waiting.keys()) || last.silent != status.silent;
            if has_new_reason || has_other_guests {
                world.report(FlowEvent::Waiting(&status));
                self.last_status = (now, status.clone());
            }
            if now >= *ledger.waiting_since.get_or_insert(now) + LONG_WAIT && !ledger.is_mailed {
                world.report(FlowEvent::WaitingLong(&status));
                ledger.is_mailed = true;
            }
        }
        if is_last {
            if self.has_reported || ledger.is_mailed {
                world.report(FlowEvent::Finished(&status, ledger.is_mailed));
            }
            (ledger.waiting_since, ledger.is_mailed) = (None, false);
            (ledger.is_open, ledger.is_past_boot) = (false, true);
        }
        world.write_ledger(ledger)
    }
}
