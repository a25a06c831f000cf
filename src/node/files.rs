//! The real node's files as [`crate::flow`] reads them, with the settings applied.

use crate::facts::boot::{GuestFacts, HaState, TaskFacts};
use crate::flow::deferred_starts::ledger::{HookNote, Ledger, PersonRequest};
use crate::flow::deferred_starts::node_reading::{NodeReading, apply_settings};
use crate::flow::world::{BootStatus, MountScan, NodeReader, StartOutlook};
use crate::journal::deferred_starts::{read_ledger, read_notes, read_request, service_runs};
use crate::read::deferred_starts::{read_guests, read_mounts, silent_vms};
use crate::read::pve::task_log::Tasks;
use crate::read::settings::load_readable_settings;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::root::Root;
use anyhow::Result;
use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::Duration;

pub struct NodeFiles {
    pub root: Root,
    /// Loaded lazily, because most hook runs never need the task logs.
    tasks: OnceCell<Tasks>,
    list_tasks: fn(&Root) -> Tasks,
    /// The threads that hand guests back to HA. Such a guest is disabled for a moment.
    pub hand_backs: RefCell<BTreeMap<u32, JoinHandle<()>>>,
}

impl NodeFiles {
    pub fn new(root: &Root) -> Self {
        Self {
            root: root.clone(),
            tasks: OnceCell::new(),
            list_tasks: Tasks::of_this_boot,
            hand_backs: RefCell::default(),
        }
    }

    /// Like `new`, but for reports, which use [`Tasks::latest`].
    pub fn for_report(root: &Root) -> Self {
        Self { list_tasks: Tasks::latest, ..Self::new(root) }
    }

    pub fn task_logs(&self) -> &Tasks {
        self.tasks.get_or_init(|| (self.list_tasks)(&self.root))
    }

    /// Returns the status of the starts at boot, or `None` if the service has not run since boot.
    pub fn boot_status(&self) -> Option<BootStatus> {
        self.ledger().ok().filter(|ledger| ledger.is_open || ledger.is_past_boot)?;
        Some(NodeReading::read_with_qemus(self).ok()?.status(self.service_runs()))
    }

    /// Returns what the service can promise this guest, if the guest is waiting for it.
    pub fn start_outlook(&self, vmid: u32) -> Option<StartOutlook> {
        if !self.service_runs() {
            return None;
        }
        self.boot_status()?.outlooks.get(&vmid).copied()
    }

    /// Returns the status if one of these guests may be waiting. Reading it takes long on a large
    /// node.
    pub fn boot_status_for(&self, vmids: &[u32]) -> Option<BootStatus> {
        let ledger = self.ledger().ok()?;
        let is_known = vmids.iter().any(|vmid| ledger.may_wait_for_person(*vmid));
        if is_known || self.service_runs() { self.boot_status() } else { None }
    }
}

impl NodeReader for NodeFiles {
    fn tasks(&self) -> Vec<TaskFacts> {
        self.task_logs().facts()
    }

    fn notes(&self) -> Result<BTreeMap<u32, HookNote>> {
        read_notes(&self.root)
    }

    fn request(&self) -> Result<Option<PersonRequest>> {
        read_request(&self.root)
    }

    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>> {
        let mut hand_backs = self.hand_backs.borrow_mut();
        hand_backs.retain(|_, thread| !thread.is_finished());
        read_without_outage(&self.root, Duration::ZERO, || {
            let (settings, _) = load_readable_settings(&self.root);
            read_guests(&self.root, self.task_logs(), |guest, facts| {
                let storages = guest.disks.iter().map(|disk| &disk.storage);
                apply_settings(facts, &settings.for_guest(guest.vmid, storages));
                if hand_backs.contains_key(&guest.vmid) {
                    facts.starts_unattended = true;
                    (facts.should_run, facts.ha) = (true, Some(HaState::Active));
                }
            })
        })
    }

    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32> {
        silent_vms(&self.root, vmids)
    }

    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        read_mounts(&self.root, devices)
    }

    fn ledger(&self) -> Result<Ledger> {
        read_ledger(&self.root)
    }

    fn service_runs(&self) -> bool {
        service_runs(&self.root)
    }
}
