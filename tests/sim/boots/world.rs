//! What the hook and the service see of the simulated node.

use super::Process;
use super::machine::{Guest, Machine, Task};
use super::scenario::{FIRST, OtherConfig, SPARE, Trace};
use super::{pve, systemd};
use crate::chance::seconds;
use anyhow::{Result, bail};
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::facts::activity::{
    Activity, GuestOutline, NamedDrive, Terminal, TerminalTimes, WebTask,
};
use rbd_preflight::facts::boot::{
    ConfigLock, DiskSharer, GuestFacts, HaState, Starter, TaskFacts, TaskKind, Units,
};
use rbd_preflight::facts::claims::{Claims, DeviceMount, PciDevice, WrittenDisk};
use rbd_preflight::flow::deferred_starts::ledger::{DiskState, HookNote, Ledger, PersonRequest};
use rbd_preflight::flow::world::{Clock, FlowEvent, MountScan, NodeReader, World};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What each guest calls its storage on Ceph.
pub const STORAGE: &str = "ceph";
/// The VMID of a guest that somebody creates.
const NEW_GUEST: u32 = 900;

impl Machine {
    pub fn activity(&self, now: Duration) -> Activity {
        let (mut terminals, mut web_tasks, mut guests) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (vmid, guest) in (FIRST..).zip(&self.guests) {
            let has_local_disk = guest.local_disk_given.is_some();
            let mut spare = outline(&claims(vmid, guest, has_local_disk));
            spare.starts_unattended = guest.is_spare_started_by_ha;
            if guest.shared_since.is_some() {
                spare
                    .drives
                    .push(NamedDrive { key: "scsi0".to_owned(), volume: Some(STORAGE.to_owned()) });
            }
            guests.insert(vmid + SPARE, Reading::Known(spare));
            let own = outline(&claims(vmid, guest, true));
            guests.insert(
                vmid,
                Reading::Known(GuestOutline { starts_unattended: guest.should_run, ..own }),
            );
        }
        if self.scenario.has_idle_terminal {
            terminals.push(terminal("tty1".to_owned(), seconds(1), seconds(2)));
        }
        for (number, &(begun, trace)) in self.traces.iter().enumerate() {
            match trace {
                Trace::Terminal(time) if now < begun + time => {
                    let login = begun.saturating_sub(seconds(10));
                    terminals.push(terminal(format!("pts/{number}"), login, begun));
                }
                Trace::Terminal(_) => {}
                Trace::WebTask => {
                    let (upid, user, node) = Default::default();
                    web_tasks.push(WebTask { upid, user, node, begun });
                }
                Trace::NewGuest => {
                    guests.insert(NEW_GUEST, Reading::Known(GuestOutline::default()));
                }
            }
        }
        let terminals = Reading::Known(terminals);
        if self.scenario.no_etc_pve.contains(&now) {
            let away = Failure::new("read /etc/pve", "it is empty");
            let (web_tasks, guests) = (Reading::Unknown(away.clone()), Reading::Unknown(away));
            return Activity { terminals, web_tasks, guests };
        }
        Activity { terminals, web_tasks: Reading::Known(web_tasks), guests: Reading::Known(guests) }
    }

    pub fn task_facts(&self) -> Vec<TaskFacts> {
        let facts = |task: &Task| {
            let starter = task.has_worker.then_some(task.starter);
            let kind = match task.kind {
                TaskKind::BulkStart(_) => TaskKind::BulkStart(starter),
                kind => kind,
            };
            TaskFacts { kind, begun: task.begun, status: task.status.clone() }
        };
        self.tasks.iter().map(facts).collect()
    }

    pub fn silent_vms(&mut self, vmids: &[u32]) -> BTreeSet<u32> {
        let is_silent = |vmid: &u32| {
            let guest = self.guest(*vmid);
            guest.hung_qemu.is_some() || !guest.has_process
        };
        vmids.iter().copied().filter(is_silent).collect()
    }

    /// Only the service knows that a guest which HA has as disabled is being handed back.
    pub fn guest_facts(&self, for_service: bool) -> BTreeMap<u32, GuestFacts> {
        let facts = |vmid: u32, guest: &Guest| {
            let is_handed_back = guest.is_being_handed_back && for_service;
            let has_given_up = guest.ha_gave_up && !is_handed_back;
            let is_shared = guest.shared_since.is_some()
                || guest.plan.other_config == Some(OtherConfig::OldCopy);
            let sharer = DiskSharer {
                vmid: vmid + SPARE,
                starts_unattended: false,
                runs: false,
                written: guest.shared_since,
            };
            let should_run = guest.should_run && (is_handed_back || !guest.is_being_handed_back);
            GuestFacts {
                order: guest.plan.order,
                is_on_ceph: guest.plan.pool.is_some(),
                clusters: BTreeMap::from_iter(
                    self.cluster(vmid).map(|cluster| (STORAGE.to_owned(), cluster.to_string())),
                ),
                starts_unattended: should_run,
                should_run,
                may_be_deferred: true,
                leave_to_person_after: Some(self.scenario.settings.leave_to_person_after),
                ha: (guest.plan.by_ha).then_some(if has_given_up {
                    HaState::GaveUp
                } else {
                    HaState::Active
                }),
                lock: guest.is_backed_up.then_some(ConfigLock::Backup),
                has_process: guest.has_process,
                mapped: guest.is_mapped.then_some(0),
                sharers: Vec::from_iter(is_shared.then_some(sharer)),
                claims: claims(vmid, guest, true),
                unread: None,
            }
        };
        let mut all = BTreeMap::new();
        for (vmid, guest) in (FIRST..).zip(&self.guests).filter(|(_, guest)| guest.is_here) {
            all.insert(vmid, facts(vmid, guest));
            // A spare guest that nobody has touched would only slow the simulation down.
            let is_starting = self.tasks.iter().any(|it| it.kind == TaskKind::Start(vmid + SPARE));
            if is_starting || guest.local_disk_given.is_some() || guest.shared_since.is_some() {
                all.insert(vmid + SPARE, spare_facts(vmid, guest));
            }
        }
        all
    }

    pub fn mounts(&mut self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        let mut mounts = BTreeMap::new();
        for &vmid in devices.keys() {
            if self.vmids().contains(&vmid) && self.guest(vmid).is_local_disk_mounted {
                let (device, directory) = (format!("sd{vmid}"), Some("/mnt".to_owned()));
                mounts.insert(vmid, vec![DeviceMount { device, directory, guest: None }]);
            }
        }
        Ok(mounts)
    }
}

fn terminal(name: String, login: Duration, last_input: Duration) -> Terminal {
    let times = TerminalTimes { login, changed: login, accessed: last_input };
    Terminal { name, times, last_input }
}

/// Returns the claims of a guest, or of its spare guest.
fn claims(vmid: u32, guest: &Guest, has_local_disk: bool) -> Claims {
    let name = format!("/dev/sd{vmid}");
    let disk = WrittenDisk { volume: name.clone(), name, ..WrittenDisk::default() };
    Claims {
        disks: Vec::from_iter(has_local_disk.then_some(disk)),
        script: guest.plan.script.map(|_| format!("{vmid}.sh")),
        pci_devices: Vec::from_iter(
            guest.plan.script.map(|_| PciDevice::at(&format!("{vmid}:00"))),
        ),
    }
}

fn outline(claims: &Claims) -> GuestOutline {
    let drive = |disk: &WrittenDisk| NamedDrive {
        key: "scsi1".to_owned(),
        volume: Some(disk.volume.clone()),
    };
    GuestOutline {
        drives: claims.disks.iter().map(drive).collect(),
        pci_devices: claims.pci_devices.clone(),
        ..GuestOutline::default()
    }
}

fn spare_facts(vmid: u32, guest: &Guest) -> GuestFacts {
    GuestFacts {
        has_process: guest.does_spare_run,
        claims: claims(vmid, guest, guest.local_disk_given.is_some()),
        starts_unattended: guest.is_spare_started_by_ha,
        ..GuestFacts::default()
    }
}

impl NodeReader for Process<'_> {
    fn tasks(&self) -> Vec<TaskFacts> {
        self.call(|machine| machine.task_facts())
    }

    fn notes(&self) -> Result<BTreeMap<u32, HookNote>> {
        Ok(self.call(|machine| machine.notes.clone()))
    }

    fn request(&self) -> Result<Option<PersonRequest>> {
        Ok(self.call(|machine| {
            if machine.service == Some(self.pid) {
                machine.unread_request.clear();
            }
            machine.request.clone()
        }))
    }

    fn guests(&self) -> Result<BTreeMap<u32, GuestFacts>> {
        self.call(|machine| {
            if machine.scenario.no_etc_pve.contains(&self.time()) {
                bail!("/etc/pve is empty");
            }
            Ok(machine.guest_facts(machine.service == Some(self.pid)))
        })
    }

    fn silent_vms(&self, vmids: &[u32]) -> BTreeSet<u32> {
        let silent = self.call(|machine| machine.silent_vms(vmids));
        if !silent.is_empty() {
            self.pause(Duration::from_secs(1));
        }
        silent
    }

    fn mounts(&self, devices: &BTreeMap<u32, Vec<&str>>) -> MountScan {
        self.call(|machine| machine.mounts(devices))
    }

    fn ledger(&self) -> Result<Ledger> {
        Ok(self.call(|machine| machine.ledger.clone()))
    }

    fn service_runs(&self) -> bool {
        self.call(|machine| machine.holds_service_lock)
    }
}

impl Clock for Process<'_> {
    fn now(&self) -> Duration {
        self.time()
    }

    fn sleep(&self, time: Duration) {
        self.pause(time);
    }
}

impl World for Process<'_> {
    fn node(&self) -> &impl NodeReader {
        self
    }

    fn units(&self) -> Result<Units> {
        Ok(self.call(|machine| Units {
            has_quorum: machine.has_quorum(self.time()),
            is_shutting_down: machine.shutting_down_since.is_some(),
            is_booting: machine.is_booting,
            has_bulk_start: machine.bulk_start_unit.is_some(),
        }))
    }

    fn activity(&self) -> Activity {
        self.call(|machine| machine.activity(self.time()))
    }

    fn terminals(&self) -> Result<Vec<Terminal>, Failure> {
        self.activity().terminals.take()
    }

    fn check_disks(&self, vmids: &[u32]) -> Result<BTreeMap<u32, DiskState>> {
        let limit = self.machine().scenario.settings.check_deadline;
        let begun = self.time();
        let disks = self.ask_ceph(vmids, limit);
        let outage = self.machine().scenario.no_etc_pve.clone();
        if !vmids.is_empty() && outage.start < self.time() && begun < outage.end {
            bail!("/etc/pve was away during the check");
        }
        self.machine().check_wait_for_clients(&disks, self.time());
        Ok(disks)
    }

    fn write_note(&self, vmid: u32, note: &HookNote) -> Result<()> {
        self.call(|machine| machine.notes.insert(vmid, note.clone()));
        trace!(self, "writes {note:?}");
        Ok(())
    }

    fn write_ledger(&self, ledger: &Ledger) -> Result<()> {
        let before = self.call(|machine| std::mem::replace(&mut machine.ledger, ledger.clone()));
        for task in &mut self.machine().tasks {
            task.was_seen_running |= ledger.starter_at(task.begun) == Some(Starter::Person);
        }
        if self.is_traced() {
            let is_new = |(vmid, entry): &(&u32, _)| before.entries.get(vmid) != Some(*entry);
            for (vmid, entry) in ledger.entries.iter().filter(is_new) {
                trace!(self, "records {vmid}: {:?}", entry.state);
            }
        }
        Ok(())
    }

    fn start_service(&self) -> Result<()> {
        if self.call(|machine| machine.service.is_none()) {
            systemd::start_service(self, Duration::ZERO);
        }
        Ok(())
    }

    fn start_guests(&self, vmids: &[u32]) -> Result<()> {
        // The product first stops the unit, which may hang.
        if let Some(pid) = self.call(|machine| machine.bulk_start_unit.take()) {
            self.kill(pid);
            self.machine().check_bulk_start_has_ended(pid);
        }
        self.call(Machine::check_ceph_was_late);
        self.machine().check_may_ask(self.time());
        vmids.iter().for_each(|vmid| self.machine().check_place_is_free(*vmid, self.time()));
        let vmids = vmids.to_vec();
        let pid =
            self.spawn(("our bulk start", 0), |p| pve::start_all(p, Starter::Deferred, vmids));
        self.machine().bulk_start_unit = Some(pid);
        Ok(())
    }

    fn hand_back_to_ha(&self, vmid: u32) {
        self.machine().check_may_ask(self.time());
        let is_due = self.call(|machine| {
            let guest = machine.guest(vmid);
            guest.ha_gave_up && guest.should_run && guest.is_here
        });
        if is_due {
            self.machine().check_hand_back(vmid, self.time());
            self.machine().guest(vmid).is_being_handed_back = true;
            let thread = self.spawn(("service", 0), move |p| pve::enable_in_ha(p, vmid));
            self.machine().service_threads.push(thread);
        }
    }

    fn report(&self, event: FlowEvent<'_>) {
        self.call(|machine| machine.record_report(event, self.time()));
        trace!(self, "says {event:?}");
    }
}
