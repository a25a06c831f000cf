//! What a run of the tool sees of the simulated cluster. It is read in the order of
//! `src/read/gather`, and the product's own functions draw the conclusions.

use super::ceph::{Handle, Program};
use super::cluster::{Cluster, Device};
use super::events::meddle;
use super::scenario::{Fact, HOSTS, HostId, ImageId};
use super::tool::Tool;
use anyhow::{Result, ensure};
use libc::{EIO, ETIMEDOUT};
use rbd_preflight::base::lookup::Lookup;
use rbd_preflight::base::reading::{Failure, Reading};
use rbd_preflight::facts::ceph::cluster::ClusterFacts;
use rbd_preflight::facts::ceph::image::{Flags, ImageFacts, ImageReading};
use rbd_preflight::facts::krbd::Mapping;
use rbd_preflight::facts::krbd::holders::{self, Holder};
use rbd_preflight::facts::outage::Outage;
use rbd_preflight::facts::previous_boot_clients;
use rbd_preflight::facts::pve::guest::{Disk, Guest};
use rbd_preflight::facts::run_id::LockHolder;
use rbd_preflight::facts::survey::{DiskFacts, MappingUsers, Survey};
use rbd_preflight::facts::watcher_location::{ITS_KERNEL, WatcherLocation};
use rbd_preflight::flow::world::{Clock, SurveyLimits};
use rbd_preflight::rbd::blocklist::BlocklistEntry;
use rbd_preflight::rbd::lock::{Lock, Locker, Watcher};
use rbd_preflight::rbd::spec::Spec;
use rbd_preflight::read::owner_search::{ClusterWatches, SearchScope, add_owner_looks};
use rbd_preflight::read::unwatched_since::{ClientAddress, UnwatchedRecords, UnwatchedSince};
use rbd_preflight::read::{disabled_features, lost_watch};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// A healthy guest whose first disk is opened by QEMU, and its second one by the kernel. Facts that
/// no history varies are copied from it.
static BASE: LazyLock<Survey> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../golden/base.json")).expect("it is a survey")
});

fn base_cluster() -> &'static ClusterFacts {
    BASE.clusters[0].known().expect("its cluster answers")
}

fn spec_of(image: ImageId) -> Spec {
    Spec { pool: BASE.disks[0].disk.pool.clone(), namespace: None, image: format!("disk-{image}") }
}

pub fn image_of(spec: &Spec) -> ImageId {
    image_named(&spec.image)
}

/// The image of `disk-0` or `vms/disk-0`.
pub fn image_named(name: &str) -> ImageId {
    name.rsplit('-').next().and_then(|id| id.parse().ok()).expect("it is a simulated image")
}

/// The time in seconds since 1970.
pub fn date(time: Duration) -> u64 {
    BASE.taken_at + time.as_secs()
}

impl Cluster {
    pub fn watcher(&self, Handle { client, cookie, .. }: Handle) -> Watcher {
        Watcher {
            address: self.ceph.clients[client].address.clone(),
            client: client as u64,
            cookie,
        }
    }

    pub fn lock(&self, image: ImageId) -> Lock {
        let locker = |Watcher { address, client, cookie }| Locker {
            client: format!("client.{client}"),
            cookie: format!("auto {cookie}"),
            address,
        };
        let owner = self.ceph.images[image].owner.map(|owner| locker(self.watcher(owner)));
        Lock { tag: "internal".to_owned(), exclusive: true, lockers: Vec::from_iter(owner) }
    }

    pub fn mapping(&self, device: &Device) -> Mapping {
        let Spec { pool, namespace, image } = spec_of(device.handle.image);
        let noshare = if device.noshare { ",noshare" } else { "" };
        Mapping {
            id: device.id,
            pool,
            pool_id: None,
            namespace,
            image,
            snapshot: None,
            fsid: base_cluster().fsid.clone(),
            client_address: self.ceph.clients[device.handle.client].address.clone(),
            client: device.handle.client as u64,
            image_id: Some(device.handle.image.to_string()),
            options: Some(format!("name=admin,key=client.admin{noshare}")),
            size: None,
            features: Some(device.features),
            read_only: Some(false),
            made_at: device.made_at.map(date),
        }
    }

    fn guest_config(&self, vmid: u32) -> Guest {
        let guest = self.guest(vmid);
        let lock = guest.migration.holder().map(|_| "migrate".to_owned());
        let lock = lock.or(guest.backup.holder().map(|_| "backup".to_owned()));
        Guest { vmid, node: HOSTS[guest.node].to_owned(), lock, ..BASE.guest.clone() }
    }

    /// Where a node finds a client. It takes any client with its own address for one of its own.
    fn place(&self, node: HostId, handle: Handle) -> Option<WatcherLocation> {
        let (client, addresses) = (&self.ceph.clients[handle.client], self.scenario.addresses);
        if addresses[client.host] != addresses[node] {
            let name = HOSTS[..2].get(client.host)?.to_string();
            return Some(WatcherLocation::Node { name, guests: String::new() });
        }
        Some(match client.program {
            _ if !client.is_alive || client.host != node => {
                WatcherLocation::Lost { by_reboot: false }
            }
            Program::Kernel => WatcherLocation::ThisNode(Some(ITS_KERNEL.to_owned())),
            _ => WatcherLocation::ThisNode(None),
        })
    }
}

impl Tool<'_> {
    pub fn can_read(&self, cluster: &Cluster, fact: Fact, image: Option<ImageId>) -> bool {
        cluster.can_read(self.node, fact, image, self.p.time())
    }

    pub fn read<T>(
        &self,
        cluster: &Cluster,
        (fact, image): (Fact, Option<ImageId>),
        value: impl FnOnce() -> T,
    ) -> Reading<T> {
        match self.can_read(cluster, fact, image) {
            true => Reading::Known(value()),
            false => Reading::Unknown(Failure::errno(format!("read {fact:?}"), EIO)),
        }
    }

    pub fn has_etc_pve(&self) -> bool {
        self.can_read(&self.p.machine(), Fact::Config, None)
    }

    fn read_config(&self) -> Result<Guest> {
        self.p.step();
        meddle(self.p, self.node, self.vmid);
        let is_readable = self.has_etc_pve();
        if !is_readable {
            trace!(self.p, "cannot read the config");
            self.p.machine().note_failure(self.p.pid);
        }
        ensure!(is_readable, Outage::new("/etc/pve is empty"));
        self.p.machine().note_config(self.p.pid, self.vmid);
        Ok(self.p.machine().guest_config(self.vmid))
    }

    pub fn read_all(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey> {
        let (p, settings) = (self.p, &self.policy.settings);
        let limit = settings.check_deadline.min(limits.end.saturating_sub(self.now()));
        let (until, guest) = (p.time() + limit.min(limits.connect_timeout), self.read_config()?);
        let mut images = p.machine().guest(self.vmid).disks.clone();
        images.retain(|image| only.is_none_or(|spec| image_of(spec) == *image));

        let known_before = p.machine().knowledge_of(p.pid);
        let is_answered = p.request(self.node, until).is_ok();
        let mut survey = self.read_ceph(&p.machine(), guest, &images, is_answered);
        self.note_images(&images, is_answered);
        let is_silent = |image: &ImageId| !self.can_read(&p.machine(), Fact::Answer, Some(*image));
        let is_silent = images.iter().any(is_silent);
        if is_silent {
            p.pause_until(until);
        }
        p.pause_between(1, 20);
        self.read_node(&mut survey);
        survey.node.client_evidence = self.read_evidence(&survey);
        previous_boot_clients::add_dead_clients(&mut survey);
        let search = |_: &[Survey], _: &str, scope: SearchScope, clients: &[u64]| {
            self.search(clients, scope, &images, limit)
        };
        add_owner_looks(self, std::slice::from_mut(&mut survey), search);
        lost_watch::add_lost_watches(self, std::slice::from_mut(&mut survey));
        let cluster = p.machine();
        for (disk, image) in survey.disks.iter_mut().zip(images) {
            disk.disabled_features = disabled_features::by_record(disk);
            let watchers = disk.facts().and_then(|facts| facts.watchers.known());
            let lock = cluster.hosts[self.node].run_locks.get(&image).filter(|it| it.is_changing);
            let run = lock.and_then(|lock| lock.file.holder());
            let run =
                run.filter(|pid| *pid != p.pid && watchers.is_some_and(|all| !all.is_empty()));
            disk.own_run = run.map(|pid| LockHolder { pid: pid as u32, vmid: None });
        }
        drop(cluster);
        if limit < settings.connect_timeout {
            survey = survey.timeouts_are_ours();
        }
        if !self.has_etc_pve() {
            trace!(p, "finds that /etc/pve has gone during the survey");
            p.machine().note_outage(p.pid, known_before);
            return Err(Outage::new("/etc/pve is empty").during(Some(survey)).into());
        }
        Ok(survey)
    }

    pub fn read_node_again(&self, last: &Survey) -> Result<Option<Survey>> {
        if self.read_config()? != last.guest {
            return Ok(None);
        }
        let mut survey = Survey { history: Vec::new(), ..last.clone() };
        self.read_node(&mut survey);
        lost_watch::exempt_new_devices(&mut survey, last);
        Ok(Some(survey))
    }

    fn read_ceph(
        &self,
        cluster: &Cluster,
        guest: Guest,
        images: &[ImageId],
        is_answered: bool,
    ) -> Survey {
        let mut survey = Survey {
            schema: BASE.schema,
            taken_at: 0,
            node: BASE.node.clone(),
            guest,
            storages: BTreeMap::new(),
            clusters: Vec::new(),
            disks: Vec::new(),
            history: Vec::new(),
            checked_despite: Vec::new(),
        };
        survey.node.name = HOSTS[self.node].to_owned();
        let silence = |what: &str| Failure::errno(what, ETIMEDOUT);
        survey.clusters.push(match is_answered {
            true => Reading::Known(self.read_cluster(cluster)),
            false => Reading::Unknown(silence("connect to the cluster")),
        });
        for &image in images {
            let base = &BASE.disks[usize::from(cluster.scenario.images[image].by_kernel)];
            let (storage, name) = (&base.disk.storage, spec_of(image).image);
            survey
                .storages
                .entry(storage.clone())
                .or_insert_with(|| BASE.storages[storage].clone());
            let (key, volid) = (format!("scsi{image}"), format!("{storage}:{name}"));
            let read_only = cluster.only_reads(Some(self.vmid), image);
            let disk = Disk { key, volid, read_only, image: Some(name), ..base.disk.clone() };
            let facts = || self.read_image(cluster, image, base.facts().expect("it was read"));
            let reading = match is_answered && self.can_read(cluster, Fact::Answer, Some(image)) {
                true => self.read(cluster, (Fact::Image, Some(image)), facts).take(),
                false => Err(silence("open the image")),
            };
            let reading = Some(reading.map_or_else(ImageReading::Unknown, ImageReading::Found));
            let shared_with = cluster.naming(image).filter(|vmid| *vmid != self.vmid).collect();
            let file_at_link = if is_answered { Lookup::Absent } else { Lookup::Unknown };
            survey.disks.push(DiskFacts {
                disk,
                reading,
                shared_with,
                file_at_link,
                ..base.clone()
            });
            for handle in cluster.ceph.watchers(image, self.p.time()) {
                let place = cluster.place(self.node, handle);
                let address = cluster.watcher(handle).address;
                survey.node.watcher_locations.extend(place.map(|place| (address, place)));
            }
        }
        survey
    }

    fn read_cluster(&self, cluster: &Cluster) -> ClusterFacts {
        let entry = |address: &String| BlocklistEntry {
            address: address.clone(),
            until: "later".to_owned(),
            range: false,
        };
        let fenced = cluster.ceph.clients.iter().filter(|client| client.is_fenced);
        let blocklist = || fenced.map(|client| entry(&client.address)).collect();
        ClusterFacts {
            own_addresses: vec![format!("{}:0/9999", cluster.scenario.addresses[self.node])],
            blocklist: self.read(cluster, (Fact::Blocklist, None), blocklist),
            ..base_cluster().clone()
        }
    }

    fn read_image(&self, cluster: &Cluster, id: ImageId, base: &ImageFacts) -> Box<ImageFacts> {
        let (image, of) = (&cluster.ceph.images[id], |fact| (fact, Some(id)));
        let is_invalid = image.model.map_invalid;
        let flags = || Flags { object_map_invalid: is_invalid, fast_diff_invalid: is_invalid };
        let watchers = cluster.ceph.watchers(id, self.p.time()).map(|it| cluster.watcher(it));
        Box::new(ImageFacts {
            id: id.to_string(),
            objects: cluster.scenario.images[id].objects,
            features: image.model.features,
            flags: self.read(cluster, of(Fact::Flags), flags),
            snapshots: self.read(cluster, of(Fact::Snapshots), Vec::new),
            lock: self.read(cluster, of(Fact::Lock), || cluster.lock(id)),
            watchers: self.read(cluster, of(Fact::Watchers), || watchers.collect()),
            records: Some(self.read(cluster, of(Fact::Records), || image.records.clone())),
            ..base.clone()
        })
    }

    /// Whether the guest runs, what the kernel has mapped, and who uses that.
    fn read_node(&self, survey: &mut Survey) {
        self.note_devices(survey.disks.iter().filter_map(DiskFacts::spec).map(|it| image_of(&it)));
        let (cluster, node) = (&*self.p.machine(), self.node);
        survey.taken_at = date(self.p.time());
        survey.node.running = Reading::Known(cluster.runs(self.vmid, node));
        let mappings = || Arc::new(cluster.devices(node).map(|it| cluster.mapping(it)).collect());
        survey.node.kernel.mappings = self.read(cluster, (Fact::Mappings, None), mappings);
        for disk in &mut survey.disks {
            let device = disk.spec().and_then(|spec| cluster.linked(node, image_of(&spec)));
            let device = device.filter(|_| disk.file_at_link.is_absent());
            disk.linked_device = device.map(|device| format!("rbd{}", device.id));
        }
        let own = survey.disks.iter().filter_map(|disk| survey.mapped(disk).take().ok()).flatten();
        let dead = survey.dead_mappings().map(|(mapping, _)| mapping.id);
        let wanted: Vec<u32> = own.map(|mapping| mapping.id).chain(dead).collect();
        let devices = cluster.devices(node).filter(|device| wanted.contains(&device.id));
        survey.node.mapping_users = devices.map(|it| (it.id, self.users_of(cluster, it))).collect();
        if self.is_called_by_pve() {
            survey.forget_task(self.vmid);
        }
    }

    fn users_of(&self, cluster: &Cluster, device: &Device) -> MappingUsers {
        let holder = |&(pid, guest): &(usize, Option<u32>)| {
            let command = if guest.is_some() { "kvm" } else { "dd" }.to_owned();
            let process = holders::Process { pid: pid as u32, command, guest };
            Holder::Process { device: format!("rbd{}", device.id), process }
        };
        let (node, holders) = (self.node, || device.holders.iter().map(holder).collect());
        let here =
            || cluster.naming(device.handle.image).filter(|it| cluster.guest(*it).node == node);
        let is_locked = |vmid| {
            let lock = cluster.hosts[node].guest_locks.get(&vmid);
            (vmid, Reading::Known(lock.is_some_and(|lock| lock.file.holder().is_some())))
        };
        let is_idle = |it: &u32| cluster.guest(*it).node != node || !cluster.runs(*it, node);
        MappingUsers {
            holders: self.read(cluster, (Fact::Holders, None), holders),
            guests: here().map(|vmid| (vmid, Reading::Known(cluster.runs(vmid, node)))).collect(),
            locked: cluster.naming(device.handle.image).filter(is_idle).map(is_locked).collect(),
            udev: false,
        }
    }

    /// Searches for the owners of locks, after a survey of these images.
    fn search(
        &self,
        clients: &[u64],
        scope: SearchScope,
        surveyed: &[ImageId],
        limit: Duration,
    ) -> ClusterWatches {
        let is_answered = self.p.request(self.node, self.p.time() + limit).is_ok();
        let (cluster, mut seen) = (&mut *self.p.machine(), ClusterWatches::default());
        let is_complete = match scope {
            SearchScope::OwnImages => {
                surveyed.iter().all(|id| self.can_read(cluster, Fact::OtherImages, Some(*id)))
            }
            SearchScope::Cluster => self.can_read(cluster, Fact::OtherImages, None),
        };
        if is_answered && is_complete {
            self.note_search(cluster, clients, surveyed);
        } else {
            cluster.note_failure(self.p.pid);
            cluster.outcome.count("searches for a lock's owner that failed");
        }
        for (id, image) in cluster.ceph.images.iter().enumerate() {
            if scope == SearchScope::OwnImages && !surveyed.contains(&id) {
                continue;
            }
            if !is_answered || !self.can_read(cluster, Fact::OtherImages, Some(id)) {
                seen.unread.push(format!("{} cannot be read", spec_of(id)));
                continue;
            }
            let watchers = cluster.ceph.watchers(id, self.p.time());
            seen.images
                .insert(spec_of(id), watchers.map(|it| cluster.watcher(it).address).collect());
            let owner = image.owner.filter(|owner| clients.contains(&(owner.client as u64)));
            let lock = |it: Handle| (it.client as u64, format!("{} {}", it.cookie, image.modified));
            seen.locks.extend(owner.map(lock));
        }
        seen
    }
}

impl UnwatchedRecords for Tool<'_> {
    fn since_boot(&self) -> Duration {
        self.now()
    }

    fn first_look(&self, (_, client): ClientAddress<'_>) -> Result<Option<UnwatchedSince>> {
        Ok(self.p.machine().hosts[self.node].unwatched.get(client).cloned())
    }

    fn keep(&self, (_, client): ClientAddress<'_>, look: UnwatchedSince) -> Result<()> {
        self.p.machine().hosts[self.node].unwatched.insert(client.to_owned(), look);
        Ok(())
    }

    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>) {
        for (_, client) in clients {
            self.p.machine().hosts[self.node].unwatched.remove(client);
        }
    }
}
