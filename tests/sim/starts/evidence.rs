//! What a simulated node can see of the clients at a guest's images, as
//! `src/read/client_evidence.rs` reads it of a real one.

use super::ceph::{Handle, WATCH_TIMEOUT};
use super::cluster::Cluster;
use super::scenario::{Difference, Fact, HOSTS, HostId, OUTSIDER};
use super::survey::image_of;
use super::tool::Tool;
use crate::scheduler::Pid;
use rbd_preflight::base::reading::Reading;
use rbd_preflight::facts::boot::Starter;
use rbd_preflight::facts::ceph::image_meta::GuestClient;
use rbd_preflight::facts::client_evidence::{
    ClientEvidence, OpenPurpose, QemuProcess, WatchOwner, WatchesOfLastStart,
};
use rbd_preflight::facts::lock_owner::owner_without_watch;
use rbd_preflight::facts::process::{ProcessIdentity, ProcessStat};
use rbd_preflight::facts::survey::{DiskFacts, Survey};
use rbd_preflight::plan::guest_clients::ThisBoot;
use rbd_preflight::rbd::lock::Watcher;
use rbd_preflight::settings::trigger::Trigger;
use std::collections::{BTreeMap, BTreeSet};

fn boot_id(node: HostId, boot: u32) -> String {
    format!("boot {boot} of {}", HOSTS[node])
}

fn watchers(disk: &DiskFacts) -> &[Watcher] {
    disk.facts().and_then(|facts| facts.watchers.known()).map_or(&[], Vec::as_slice)
}

impl Cluster {
    pub fn this_boot(&self, node: HostId) -> ThisBoot {
        let id = boot_id(node, self.hosts[node].boot);
        ThisBoot { machine: Some(HOSTS[node].to_owned()), id }
    }

    /// Records a client of the outsider on its image, as the hook of a clone of a node does.
    pub fn record_twin(&mut self, handle: Handle, of: HostId, difference: Difference, qemu: Pid) {
        let ThisBoot { machine, id } = self.this_boot(of);
        let unless =
            |differs, same: String| if difference == differs { "another".to_owned() } else { same };
        let Watcher { client, address, .. } = self.watcher(handle);
        let mut ids = self.hosts[OUTSIDER].process_ids.iter();
        let (&pid, _) = ids.find(|it| *it.1 == qemu).expect("it runs on the outsider");
        let image = &mut self.ceph.images[handle.image];
        let earlier = image.records.client.take().filter(GuestClient::keeps_no_object_map);
        image.modified += 1;
        image.records.client = Some(GuestClient {
            image: handle.image.to_string(),
            node: unless(Difference::Name, HOSTS[of].to_owned()),
            machine: machine.map(|id| unless(Difference::MachineId, id)),
            boot: unless(Difference::Boot, id),
            client,
            address,
            features: earlier.and_then(|earlier| earlier.features),
            process: Some(ProcessIdentity { pid, started: qemu as u64, namespace: None }),
        });
    }

    /// `/proc/ID/stat`. The simulation's own number of a process stands for its start time.
    fn stat(&self, node: HostId, id: u32) -> Option<ProcessStat> {
        let pid = *self.hosts[node].process_ids.get(&id)?;
        let state = self.hosts[node].stuck.get(&pid).copied().unwrap_or('S');
        Some(ProcessStat { state, parent: 1, threads: 2, started: pid as u64 })
    }

    fn process_of(&self, watcher: &Watcher) -> Option<Pid> {
        self.ceph.clients[watcher.client as usize].process
    }
}

impl Tool<'_> {
    /// The node has listed each of its boots.
    pub fn read_evidence(&self, survey: &Survey) -> ClientEvidence {
        let cluster = &*self.p.machine();
        let ThisBoot { machine, id } = cluster.this_boot(self.node);
        let own_boots = (0..=cluster.hosts[self.node].boot).map(|it| boot_id(self.node, it));
        let recorded = |disk: &DiskFacts| {
            let id = disk.facts()?.records()?.client.as_ref()?.process.as_ref()?.pid;
            Some((id, self.read(cluster, (Fact::Processes, None), || cluster.stat(self.node, id))))
        };
        let addresses = cluster.scenario.addresses;
        let is_behind_nat = addresses[0] == addresses[1];
        let own_address = |disk: &DiskFacts| {
            let address = &disk.facts()?.records()?.client.as_ref()?.address;
            (!is_behind_nat && address.starts_with(addresses[self.node])).then(|| address.clone())
        };
        ClientEvidence {
            machine,
            own_addresses: survey.disks.iter().filter_map(own_address).collect(),
            boot: Some(id),
            own_boots: own_boots.collect(),
            processes: survey.disks.iter().filter_map(recorded).collect(),
            qemu: self.read_qemu(cluster, survey),
            failed_start: self.read_failed_start(cluster, survey),
            unowned_locks: self.read_unowned_locks(cluster, survey),
            is_start_by_ha: self.is_below_ha(cluster),
            watch_owners: self.read_watch_owners(cluster, survey),
            device_readers: self.read_device_readers(cluster),
            is_backup_of_stopped_vm: self.is_hook() && cluster.is_backed_up(self.vmid),
            ..ClientEvidence::default()
        }
    }

    fn is_hook(&self) -> bool {
        self.policy.trigger == Trigger::BeforeStart
    }

    /// Whether the run is the hook in a start that HA makes.
    pub fn is_below_ha(&self, cluster: &Cluster) -> bool {
        self.is_hook()
            && self.policy.starter == Starter::Program
            && !cluster.is_backed_up(self.vmid)
    }

    fn read_unowned_locks(&self, cluster: &Cluster, survey: &Survey) -> BTreeSet<u64> {
        let is_here =
            |cookie: &u64| cluster.processes.get(&((cookie >> 32) as Pid)) == Some(&self.node);
        let cookies = survey.disks.iter().filter_map(|disk| owner_without_watch(disk)?.watch());
        cookies.filter(|it| self.can_read(cluster, Fact::Processes, None) && !is_here(it)).collect()
    }

    /// While the guest runs, only its own QEMU is asked.
    fn read_watch_owners(&self, cluster: &Cluster, survey: &Survey) -> Vec<WatchOwner> {
        let qemu = cluster.guest(self.vmid).qemu[self.node];
        let is_asked = |pid: &Pid| {
            cluster.processes.get(pid) == Some(&self.node)
                && qemu.is_none_or(|qemu| qemu == *pid)
                && self.can_read(cluster, Fact::Processes, None)
        };
        let mut owners = BTreeMap::new();
        for disk in &survey.disks {
            for watcher in watchers(disk) {
                let Some(pid) = cluster.process_of(watcher).filter(is_asked) else { continue };
                let (cookies, purposes) = Default::default();
                let owner =
                    owners.entry(pid).or_insert(WatchOwner { pid: pid as u32, cookies, purposes });
                owner.cookies.insert(watcher.cookie);
                if cluster.ceph.clients[watcher.client as usize].only_reads {
                    owner.purposes.insert(disk.disk.key.clone(), OpenPurpose::Read);
                }
            }
        }
        owners.into_values().collect()
    }

    fn read_device_readers(&self, cluster: &Cluster) -> BTreeSet<(u32, u32)> {
        let readers = cluster.devices(self.node).flat_map(|device| {
            let holders = device.holders.iter();
            let readers =
                holders.filter(|(_, guest)| cluster.only_reads(*guest, device.handle.image));
            readers.map(|(pid, _)| (device.id, *pid as u32))
        });
        readers.filter(|_| self.can_read(cluster, Fact::Processes, None)).collect()
    }

    /// Every other cookie of another process lies in QEMU's memory too, far more often than in
    /// reality. The exception is an image on its command line at which QEMU has lost its own watch:
    /// there nothing would show the mistake. A quiet history has no such chance.
    fn read_qemu(&self, cluster: &Cluster, survey: &Survey) -> Option<QemuProcess> {
        let qemu = cluster.guest(self.vmid).qemu[self.node]?;
        self.can_read(cluster, Fact::Processes, None).then_some(())?;
        let (id, _) = cluster.hosts[self.node].process_ids.iter().find(|it| *it.1 == qemu)?;
        let named = &cluster.guest(self.vmid).started_with[self.node];
        let is_named =
            |disk: &&DiskFacts| disk.spec().is_some_and(|it| named.contains(&image_of(&it)));
        let is_own = |watcher: &Watcher| cluster.process_of(watcher) == Some(qemu);
        let cookies = survey.disks.iter().flat_map(|disk| {
            let has_chance = !cluster.scenario.is_quiet
                && (!is_named(&disk) || watchers(disk).iter().any(is_own));
            let by_chance = move |it: &Watcher| {
                has_chance && it.cookie.is_multiple_of(2) && cluster.process_of(it).is_some()
            };
            watchers(disk).iter().filter(move |it| is_own(it) || by_chance(it))
        });
        Some(QemuProcess {
            identity: ProcessIdentity { pid: *id, started: qemu as u64, namespace: None },
            disks: survey.disks.iter().filter(is_named).map(|it| it.disk.key.clone()).collect(),
            cookies: cookies.map(|watcher| watcher.cookie).collect(),
        })
    }

    fn read_failed_start(&self, cluster: &Cluster, survey: &Survey) -> Option<WatchesOfLastStart> {
        let host = &cluster.hosts[self.node];
        let (note, failed_at) = host.last_starts.get(&self.vmid)?;
        let is_here = |pid: Pid| cluster.processes.get(&pid) == Some(&self.node);
        let all = survey.disks.iter().flat_map(watchers);
        let unowned = all.filter(|watcher| !cluster.process_of(watcher).is_some_and(is_here));
        let unowned = || unowned.map(|watcher| watcher.cookie).collect();
        Some(WatchesOfLastStart {
            note: note.clone(),
            failed_at: (*failed_at)? - host.booted_at,
            now: self.p.time() - host.booted_at,
            watch_timeout: Reading::Known(WATCH_TIMEOUT),
            unowned_cookies: self.read(cluster, (Fact::Processes, None), unowned),
        })
    }
}
