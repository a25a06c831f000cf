//! A node whose answers the test gives, and which records what the hook and the service do.

use super::*;
use crate::base::reading::Failure;
use crate::facts::activity::{Activity, Terminal};
use crate::flow::deadlines::Patience;
use crate::flow::deferred_starts::hook::{DiskCheck, HookAnswer, StartAttempt, decide_start};
use crate::flow::deferred_starts::ledger::{DiskState, HookNote};
use crate::flow::deferred_starts::service::{Service, ServiceEnd};
use crate::flow::world::{Clock, FlowEvent, MountScan, NodeReader, World};
use anyhow::{Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A call to the node that can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    ReadNotes,
    ReadLedger,
    WriteNote,
    WriteLedger,
    /// /etc/pve was away during a check of the disks.
    CheckDisks,
    /// A request to Proxmox VE or systemd.
    Request,
}

pub struct FakeNode {
    pub state: RefCell<NodeReading>,
    pub now: Cell<Duration>,
    pub units: Units,
    pub shuts_down_at: Duration,
    pub activity: RefCell<Activity>,
    pub request: Option<PersonRequest>,
    pub disks: DiskState,
    /// Ceph is away until then, whatever `disks` says.
    pub ceph_from: Duration,
    /// The answers to the next checks, before `disks` applies.
    pub first_answers: RefCell<VecDeque<DiskState>>,
    pub has_script_run: bool,
    /// Whether Ceph's absence is all that stops the start, whenever a check finds it away.
    pub may_leave_wait_to_pve: bool,
    pub during_check: fn(&FakeNode),
    pub before_qemu_answers: fn(&FakeNode),
    /// Whether Ceph is away for another reason in each check.
    pub has_changing_reason: bool,
    pub is_full: Cell<bool>,
    /// A call that fails, and until when.
    pub fault: Cell<Option<(Fault, Duration)>>,
    pub readable_from: Duration,
    pub service_runs_from: Duration,
    /// The stored ledger at the time of each request to Proxmox VE or systemd.
    pub requests: RefCell<Vec<Ledger>>,
    /// The patience of each check by the hook.
    pub checks: RefCell<Vec<Patience>>,
    /// The guests whose disks the service has checked, for each round.
    pub checked_guests: RefCell<Vec<Vec<u32>>>,
    /// The second and the name of each event that was reported.
    pub reports: RefCell<Vec<(u64, &'static str)>>,
}

impl FakeNode {
    pub fn new() -> Self {
        Self {
            state: deferred().into(),
            now: secs(100).into(),
            units: IDLE,
            shuts_down_at: Duration::MAX,
            activity: super::attendance::quiet().into(),
            request: None,
            disks: DiskState::Ready,
            ceph_from: Duration::ZERO,
            first_answers: RefCell::default(),
            has_script_run: false,
            may_leave_wait_to_pve: false,
            during_check: |_| (),
            before_qemu_answers: |_| (),
            has_changing_reason: false,
            is_full: false.into(),
            fault: None.into(),
            readable_from: Duration::ZERO,
            service_runs_from: Duration::ZERO,
            requests: RefCell::default(),
            checks: RefCell::default(),
            checked_guests: RefCell::default(),
            reports: RefCell::default(),
        }
    }

    pub fn without_ceph() -> Self {
        Self { disks: DiskState::Away(String::new()), ..Self::new() }
    }

    pub fn state(&mut self) -> &mut NodeReading {
        self.state.get_mut()
    }

    fn check(&self) -> DiskState {
        (self.during_check)(self);
        if self.has_changing_reason {
            return DiskState::Away(format!("{:?}", self.now()));
        }
        if self.now() < self.ceph_from {
            return DiskState::Away(String::new());
        }
        self.first_answers.borrow_mut().pop_front().unwrap_or_else(|| self.disks.clone())
    }

    fn call(&self, call: Fault) -> Result<()> {
        let fails = |(fault, until)| fault == call && self.now() < until;
        ensure!(!self.fault.get().is_some_and(fails), "{call:?} fails");
        Ok(())
    }

    fn record_request(&self) -> Result<()> {
        self.call(Fault::Request)?;
        self.requests.borrow_mut().push(self.state.borrow().ledger.clone());
        Ok(())
    }

    pub fn hook(&self, starter: Starter) -> HookAnswer<()> {
        let attempt = StartAttempt { vmid: VMID, starter, has_script_run: self.has_script_run };
        decide_start(self, attempt, &mut |patience| {
            self.checks.borrow_mut().push(patience);
            let disks = self.check();
            let may_leave_wait_to_pve = self.may_leave_wait_to_pve && disks.is_away();
            let late_storages = ["ceph".to_owned()].into();
            DiskCheck { disks, late_storages, may_leave_wait_to_pve, report: () }
        })
    }

    pub fn defers_at_boot(&self) -> bool {
        matches!(self.hook(Starter::Boot), HookAnswer::Deferred(_))
    }

    pub fn open_service(&self) -> Result<Service> {
        Service::open(self, secs(30), None)
    }

    /// Runs the service with a `late_start` of so many seconds.
    pub fn serve_for(&self, seconds: u64) -> ServiceEnd {
        self.open_service().unwrap().run(self, secs(seconds))
    }

    pub fn serve(&self) -> Vec<Ledger> {
        self.serve_for(1);
        self.requests.take()
    }

    /// Returns the seconds in which an event of this name was reported.
    pub fn reported(&self, name: &str) -> Vec<u64> {
        self.reports.borrow().iter().filter(|it| it.1 == name).map(|it| it.0).collect()
    }
}

impl Clock for FakeNode {
    fn now(&self) -> Duration {
        self.now.get()
    }
    fn sleep(&self, time: Duration) {
        self.now.set(self.now() + time);
        assert!(self.now() < secs(2000), "it never ends");
    }
}

impl NodeReader for FakeNode {
    fn tasks(&self) -> Vec<TaskFacts> {
        self.state.borrow().tasks.clone()
    }
    fn notes(&self) -> Result<BTreeMap<u32, HookNote>> {
        self.call(Fault::ReadNotes)?;
        Ok(self.state.borrow().notes.clone())
    }
    fn request(&self) -> Result<Option<PersonRequest>> {
        Ok(self.request.clone())
    }
    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>> {
        ensure!(self.now() >= self.readable_from);
        Ok(self.state.borrow().guests.clone())
    }
    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32> {
        (self.before_qemu_answers)(self);
        vmids.iter().copied().filter(|vmid| self.state.borrow().silent.contains(vmid)).collect()
    }
    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        self.state.borrow().mounts(devices)
    }
    fn ledger(&self) -> Result<Ledger> {
        self.call(Fault::ReadLedger)?;
        Ok(self.state.borrow().ledger.clone())
    }
    fn service_runs(&self) -> bool {
        self.now() >= self.service_runs_from
    }
}

impl World for FakeNode {
    fn node(&self) -> &impl NodeReader {
        self
    }
    fn units(&self) -> Result<Units> {
        let is_shutting_down = self.units.is_shutting_down || self.now() >= self.shuts_down_at;
        Ok(Units { is_shutting_down, ..self.units })
    }
    fn activity(&self) -> Activity {
        self.activity.borrow().clone()
    }
    fn terminals(&self) -> Result<Vec<Terminal>, Failure> {
        self.activity().terminals.take()
    }
    fn check_disks(&self, vmids: &[u32]) -> Result<BTreeMap<u32, DiskState>> {
        self.checked_guests.borrow_mut().push(vmids.to_vec());
        let disks = vmids.iter().map(|vmid| (*vmid, self.check())).collect();
        self.call(Fault::CheckDisks)?;
        Ok(disks)
    }
    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()> {
        self.call(Fault::WriteNote)?;
        ensure!(!self.is_full.get());
        self.state.borrow_mut().notes.insert(vmid, note.clone());
        Ok(())
    }
    fn write_ledger(&self, ledger: &Ledger) -> Result<()> {
        self.call(Fault::WriteLedger)?;
        ensure!(!self.is_full.get());
        self.state.borrow_mut().ledger = ledger.clone();
        Ok(())
    }
    fn start_service(&self) -> Result<()> {
        self.record_request()
    }
    fn start_guests(&self, _: &[u32]) -> Result<()> {
        self.record_request()
    }
    fn hand_back_to_ha(&self, _: u32) {
        self.record_request().unwrap();
    }
    fn report(&self, event: FlowEvent<'_>) {
        let name = match event {
            FlowEvent::NotDeferred(..) => "not deferred",
            FlowEvent::Waiting(_) => "waiting",
            FlowEvent::WaitingLong(_) => "waiting long",
            FlowEvent::Starting(_) => "starting",
            FlowEvent::HandingBack(_) => "handing back",
            FlowEvent::TryFailed(..) => "try failed",
            FlowEvent::Closed(..) => "closed",
            FlowEvent::LeftToPerson(_) => "left to person",
            FlowEvent::InDoubt(_) => "in doubt",
            FlowEvent::InDoubtForLong(_) => "in doubt for long",
            FlowEvent::Finished(_, false) => "finished",
            FlowEvent::Finished(_, true) => "finished, after a mail",
            FlowEvent::Error(_) => "error",
        };
        self.reports.borrow_mut().push((self.now().as_secs(), name));
    }
}
