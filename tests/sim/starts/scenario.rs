//! One history, drawn from a seed. Each kind of trouble is off in many histories, so that none
//! hides the others. Nothing here aims at a known bug.

use crate::chance::{between, pick, rng_of, seconds};
use fastrand::Rng;
use rbd_preflight::rbd::features::Features;
use rbd_preflight::settings::GuestSettings;
use std::fmt;
use std::time::Duration;

/// The VMID of the first guest.
pub const FIRST: u32 = 101;
/// The two nodes, and a machine outside their cluster.
pub const HOSTS: [&str; 3] = ["pve1", "pve2", "outsider"];
pub const OUTSIDER: HostId = 2;

/// The number of kinds of events. The first four are runs of the tool.
const KINDS: u32 = 40;

/// An index into [`HOSTS`].
pub type HostId = usize;
/// An index into [`Scenario::images`].
pub type ImageId = usize;

#[derive(Debug, Clone)]
pub struct Scenario {
    /// The last one is no guest's disk.
    pub images: Vec<ImagePlan>,
    pub guests: Vec<GuestPlan>,
    /// The settings until the calm, which has the built-in ones.
    pub settings: GuestSettings,
    /// The time limit of `start`.
    pub start_limit: Duration,
    /// The address by which Ceph knows each host. Hosts behind the same NAT share one.
    pub addresses: [&'static str; 3],
    /// Whether every step takes its average time, and no calm follows ([`super::comparison`]).
    pub is_quiet: bool,
    /// How long Ceph takes for a request at most, in milliseconds.
    pub latency: u64,
    /// One run of the tool in so many may be killed at any step; 0 is none.
    pub kills_one_in: u32,
    /// One `rbd` command of the tool in so many fails, before or after its work; 0 is none.
    pub failures_one_in: u32,
    /// At one survey in so many, something happens to the run's node or guest; 0 is none.
    pub meddles_one_in: u32,
    /// One change in so many is held up between its plan and its fresh survey; 0 is none.
    pub stalls_one_in: u32,
    /// The kinds of events that this history has.
    pub kinds: Vec<u32>,
    /// Each with the time since the one before it.
    pub events: Vec<(Duration, Event)>,
}

#[derive(Debug, Clone, Copy)]
pub struct ImagePlan {
    pub by_kernel: bool,
    pub features: Features,
    pub objects: u64,
}

#[derive(Debug, Clone)]
pub struct GuestPlan {
    pub node: HostId,
    pub disks: Vec<ImageId>,
    /// The disks with `ro=1`.
    pub read_only: Vec<ImageId>,
}

#[derive(Debug, Clone, Copy)]
pub enum Event {
    /// A guest that runs is stopped before a start.
    Start(u32),
    StartByHa(u32),
    /// `rbd-preflight start`. QEMU fails so many times because it cannot open an image.
    StartWithTries {
        vmid: u32,
        tries: u32,
        failures: u32,
    },
    /// QEMU exits during this start, as with a bad option.
    FailingStart(u32),
    Repair(u32, HostId),
    Stop(u32),
    KillQemu(u32),
    /// QEMU is killed, but hangs in this state, `D` or `Z`, while its other threads still write.
    /// Proxmox VE takes the guest for stopped.
    StuckQemu {
        vmid: u32,
        state: char,
        lasts: Duration,
    },
    /// The guest gets the image that is no guest's disk. Another client may have that open.
    AddDisk {
        vmid: u32,
        hot_plugged: bool,
        used_by: Option<(HostId, Duration)>,
    },
    /// A start fails, a program opens the image, and the guest is started again.
    FailedStartRepeated {
        vmid: u32,
        host: HostId,
        image: ImageId,
        writes: bool,
        lasts: Duration,
    },
    /// A program has the image open with librbd, and takes no lock.
    Backup {
        host: HostId,
        image: ImageId,
        lasts: Duration,
    },
    /// `qemu-img` reads a snapshot of the image.
    Reader {
        host: HostId,
        image: ImageId,
        lasts: Duration,
    },
    /// vzdump starts the QEMU of a stopped guest, paused. A `qm start` resumes it without the hook.
    BackUpStopped {
        vmid: u32,
        is_resumed: bool,
    },
    /// The node's watchdog resets it. After `recovery`, HA starts its guests on the other node,
    /// even if it is back by then.
    Failover {
        host: HostId,
        lasts: Duration,
        recovery: Duration,
    },
    /// A living client of the other node owns the image's lock without a watch, and the guest is
    /// started.
    StartBesideQuietNode {
        vmid: u32,
        image: ImageId,
        is_by_ha: bool,
    },
    /// A live migration if the guest runs.
    Migrate {
        vmid: u32,
        fails: bool,
    },
    /// After `recovery`, the guests of a node that is still down move to the other one.
    PowerCut {
        host: HostId,
        lasts: Duration,
        recovery: Duration,
    },
    /// The host cannot reach Ceph.
    Hitch {
        host: HostId,
        lasts: Duration,
    },
    /// The image's OSD drops its watches. A kernel may never register its own again.
    WatchesLost {
        image: ImageId,
        for_good: bool,
    },
    /// For one image, or for all.
    Unreadable {
        host: HostId,
        fact: Fact,
        image: Option<ImageId>,
        lasts: Duration,
    },
    /// A script writes to the image with librbd.
    Script {
        host: HostId,
        image: ImageId,
        lasts: Duration,
        crashes: bool,
    },
    /// `rbd map`, perhaps a program that opens the device, and `rbd unmap`.
    MapByHand {
        host: HostId,
        image: ImageId,
        lasts: Duration,
        opens: bool,
    },
    /// A living client takes the image's lock, and then loses its watch on it. It keeps that on the
    /// `other` image, which the nodes may be unable to read.
    QuietOwner {
        host: HostId,
        by_kernel: bool,
        image: ImageId,
        other: Option<ImageId>,
        is_other_hidden: bool,
        lasts: Duration,
    },
    /// The outsider is a clone of this node. It runs its copy of a guest on the same image, and its
    /// hook records that client.
    Twin {
        of: HostId,
        difference: Difference,
        image: ImageId,
        lasts: Duration,
    },
    /// `rbd lock rm`, which fences the owner whether it lives or not.
    RemoveLock(ImageId),
    /// The image that is no guest's disk is mapped by hand, and its lock removed. That fences the
    /// node's kernel client.
    FenceKernel {
        host: HostId,
        lasts: Duration,
    },
    InvalidateObjectMap(ImageId),
    /// The stopped guest's image is mapped, and the device is fenced or loses its watch. The guest
    /// is started when the device has this age.
    StartOnDeadDevice {
        vmid: u32,
        image: ImageId,
        is_fenced: bool,
        age: Duration,
    },
    /// The stopped guest's image is mapped, and the guest is started while a process has the device
    /// open. That may be the guest's old QEMU. It closes the device so long after the start began.
    StartBesideHolder {
        vmid: u32,
        image: ImageId,
        is_old_qemu: bool,
        lasts: Duration,
    },
    /// An OSD returns, and all watches that Ceph still lists are timed anew.
    Peering,
}

/// The only thing that tells a clone from its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    Address,
    Boot,
    Name,
    MachineId,
}

/// What the tool may fail to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    Config,
    Blocklist,
    /// The image cannot be opened, or its OSD does not answer.
    Image,
    Answer,
    Watchers,
    Lock,
    Records,
    Flags,
    Snapshots,
    /// The watchers of other images, in the search for a lock's owner.
    OtherImages,
    Mappings,
    Holders,
    /// What `/proc` shows of processes and their memory.
    Processes,
}

impl Fact {
    pub const ALL: [Self; 13] = [
        Self::Config,
        Self::Blocklist,
        Self::Image,
        Self::Answer,
        Self::Watchers,
        Self::Lock,
        Self::Records,
        Self::Flags,
        Self::Snapshots,
        Self::OtherImages,
        Self::Mappings,
        Self::Holders,
        Self::Processes,
    ];
}

/// A time that is as often short as long.
fn time(rng: &mut Rng, limits: &[u64]) -> Duration {
    let longest = pick(rng, limits);
    between(rng, 0, longest)
}

/// Half of the histories have the built-in settings.
fn draw_settings(rng: &mut Rng) -> GuestSettings {
    if rng.bool() {
        return GuestSettings::default();
    }
    let drawn = GuestSettings {
        deadline: seconds(pick(rng, &[120, 10, 25, 60, 200])),
        check_deadline: seconds(pick(rng, &[30, 10, 60])),
        command_timeout: seconds(pick(rng, &[60, 15])),
        connect_timeout: seconds(pick(rng, &[10, 5, 20])),
        rebuild_deadline: seconds(pick(rng, &[60, 0, 10])),
        watcher_grace: seconds(pick(rng, &[40, 0, 10, 90])),
        map: rng.u32(0..4) > 0,
        ..GuestSettings::default()
    };
    GuestSettings { watcher_grace_of_ha: drawn.watcher_grace, ..drawn }
}

impl Scenario {
    pub fn draw(seed: u64) -> Self {
        let rng = &mut rng_of(seed);
        let (mut images, mut guests) = (Vec::new(), Vec::<GuestPlan>::new());
        let drivers = pick(rng, &[[false; 2], [true; 2], [false, true]]);
        for _ in 0..rng.usize(1..=2) {
            let mut disks = Vec::new();
            for _ in 0..pick(rng, &[1, 1, 2]) {
                disks.push(images.len());
                images.push(ImagePlan::draw(rng, drivers));
            }
            // A config that was copied by hand names another guest's image.
            disks.extend((!guests.is_empty() && rng.u32(0..4) == 0).then_some(0));
            let mut read_only =
                Vec::from_iter(disks.iter().copied().filter(|_| rng.u32(0..6) == 0));
            // Two guests use one image on purpose, and at least one of them only reads it.
            if !disks.contains(&0) && rng.u32(0..3) == 0 {
                disks.push(0);
                read_only.push(0);
            }
            guests.push(GuestPlan { node: pick(rng, &[0, 0, 1]), disks, read_only });
        }
        images.push(ImagePlan { features: Features::PVE, ..ImagePlan::draw(rng, drivers) });
        let [one, two, three] = ["10.0.0.11", "10.0.0.12", "10.0.0.99"];
        let usual = [one, two, three];
        let addresses = pick(rng, &[usual, usual, usual, [one, two, one], [three; 3]]);
        let mut scenario = Self {
            addresses,
            is_quiet: false,
            settings: draw_settings(rng),
            start_limit: seconds(pick(rng, &[600, 600, 30])),
            latency: pick(rng, &[50, 50, 500, 3000]),
            kills_one_in: pick(rng, &[0, 2, 4]),
            failures_one_in: pick(rng, &[0, 0, 0, 4]),
            meddles_one_in: pick(rng, &[0, 5, 15]),
            stalls_one_in: pick(rng, &[0, 2, 4]),
            kinds: (0..KINDS).filter(|_| rng.bool()).chain([0]).collect(),
            events: Vec::new(),
            images,
            guests,
        };
        if rng.u32(0..4) == 0 {
            let outsider = scenario.addresses[OUTSIDER].parse().expect("it is an address");
            scenario.settings.readers.push(outsider);
        }
        scenario.settings.shared_disks.extend((rng.u32(0..3) == 0).then(|| "scsi0".to_owned()));
        for vmid in (FIRST..).take(scenario.guests.len()) {
            scenario.events.extend(rng.bool().then_some((Duration::ZERO, Event::Start(vmid))));
        }
        for _ in 0..rng.usize(1..=5) {
            // Trouble matters when a run meets it.
            let guest = rng.usize(0..scenario.guests.len());
            let (vmid, node) = (FIRST + guest as u32, scenario.guests[guest].node);
            for _ in 0..rng.usize(0..=3) {
                let event = scenario.draw_trouble(rng, vmid, node);
                scenario.events.push((time(rng, &[1, 5, 15, 45]), event));
            }
            let run = rng.u32(0..4);
            let run = scenario.draw_event(rng, run, vmid, node);
            scenario.events.push((time(rng, &[1, 5, 15, 45]), run));
        }
        scenario
    }

    /// Whether `readers` lists the outsider. Its librbd clients then really only read.
    pub fn lists_outsider(&self) -> bool {
        !self.settings.readers.is_empty()
    }

    /// Whether `shared_disks` lists the image.
    pub fn shares(&self, image: ImageId) -> bool {
        self.settings.shared_disks.contains(&format!("scsi{image}"))
    }

    /// Something that most likely concerns this guest and its node.
    pub fn draw_trouble(&self, rng: &mut Rng, vmid: u32, node: HostId) -> Event {
        let kind = pick(rng, &self.kinds);
        self.draw_event(rng, kind, vmid, node)
    }

    /// Something that happens in the middle of a run. Often a reading fails from then on.
    pub fn draw_meddling(&self, rng: &mut Rng, vmid: u32, node: HostId) -> Event {
        if rng.u32(0..3) > 0 {
            return self.draw_trouble(rng, vmid, node);
        }
        let any = pick(rng, &Fact::ALL);
        let fact = pick(rng, &[any, any, Fact::Config, Fact::OtherImages]);
        Event::Unreadable { host: node, fact, image: None, lasts: time(rng, &[10, 60, 200]) }
    }

    fn draw_event(&self, rng: &mut Rng, kind: u32, vmid: u32, home: HostId) -> Event {
        let own = pick(rng, &self.guests[(vmid - FIRST) as usize].disks);
        let (any_image, any_host) = (rng.usize(0..self.images.len()), rng.usize(0..HOSTS.len()));
        let (image, host) = (pick(rng, &[own, own, any_image]), pick(rng, &[home, any_host]));
        let (node, lasts) = (pick(rng, &[home, home, home, 1 - home]), time(rng, &[10, 60, 200]));
        match kind {
            0 => Event::Start(vmid),
            1 => Event::StartByHa(vmid),
            2 => Event::StartWithTries {
                vmid,
                tries: rng.u32(2..=3),
                failures: pick(rng, &[0, 1, 2, 2]),
            },
            3 => Event::Repair(vmid, node),
            4 => Event::FailingStart(vmid),
            5 => Event::Stop(vmid),
            6 => Event::KillQemu(vmid),
            7 => Event::Migrate { vmid, fails: rng.u32(0..4) == 0 },
            8 => {
                Event::PowerCut { host, lasts: lasts + seconds(8), recovery: between(rng, 1, 120) }
            }
            9 => Event::Hitch { host, lasts },
            10 => Event::WatchesLost { image, for_good: rng.bool() },
            11 | 12 => Event::Script { host, image, lasts, crashes: rng.bool() },
            13 | 14 => Event::MapByHand { host, image, lasts, opens: rng.bool() },
            15 => Event::RemoveLock(image),
            16 => Event::InvalidateObjectMap(image),
            20 => Event::StuckQemu { vmid, state: pick(rng, &['D', 'Z']), lasts },
            21 => {
                let used_by = rng.bool().then_some((host, lasts + seconds(60)));
                Event::AddDisk { vmid, hot_plugged: rng.bool(), used_by }
            }
            22 => Event::Backup { host, image, lasts },
            23 => Event::KillQemu(vmid),
            24 => Event::FailedStartRepeated { vmid, host, image, writes: rng.bool(), lasts },
            25..=27 => Event::QuietOwner {
                host: any_host,
                by_kernel: rng.u32(0..3) == 0,
                image: own,
                other: (any_image != own).then_some(any_image),
                is_other_hidden: rng.u32(0..3) == 0,
                lasts: lasts + seconds(30),
            },
            28 | 29 => {
                // With the node's address and no other difference, nothing would show the clone.
                let difference = match self.addresses[OUTSIDER] == self.addresses[home] {
                    true => pick(rng, &[Difference::Boot, Difference::Name, Difference::MachineId]),
                    false => Difference::Address,
                };
                Event::Twin { of: home, difference, image: own, lasts: lasts + seconds(30) }
            }
            34 | 35 => Event::Reader { host, image, lasts },
            36 => Event::BackUpStopped { vmid, is_resumed: rng.bool() },
            37 => {
                let (lasts, recovery) = (lasts + seconds(90), between(rng, 120, 150));
                Event::Failover { host: home, lasts, recovery }
            }
            38 | 39 => Event::StartBesideQuietNode { vmid, image: own, is_by_ha: rng.bool() },
            31..=33 => {
                let (is_fenced, age) = (rng.u32(0..3) > 0, time(rng, &[5, 12]));
                Event::StartOnDeadDevice { vmid, image: own, is_fenced, age }
            }
            30 => Event::FenceKernel { host: home, lasts: lasts + seconds(30) },
            _ => {
                let (fact, image) = (pick(rng, &Fact::ALL), rng.bool().then_some(image));
                Event::Unreadable { host: node, fact, image, lasts }
            }
        }
    }
}

impl ImagePlan {
    fn draw(rng: &mut Rng, drivers: [bool; 2]) -> Self {
        let (usual, journaled) = (Features::PVE, Features::PVE | Features::JOURNALING);
        let features = [usual, usual, usual, journaled, Features::EXCLUSIVE_LOCK, Features::NONE];
        Self {
            by_kernel: pick(rng, &drivers),
            features: Features::LAYERING | Features::DEEP_FLATTEN | pick(rng, &features),
            objects: pick(rng, &[500, 500, 10_000, 100_000]),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, ImagePlan { by_kernel, features, objects }) in self.images.iter().enumerate() {
            let driver = if *by_kernel { "krbd" } else { "librbd" };
            writeln!(f, "disk-{id}: {driver}, {objects} objects, {features}")?;
        }
        for (vmid, GuestPlan { node, disks, read_only }) in (FIRST..).zip(&self.guests) {
            writeln!(
                f,
                "guest {vmid}: on {}, with the disks {disks:?}, {read_only:?} read-only",
                HOSTS[*node]
            )?;
        }
        writeln!(f, "{:?}; `start` has {:?}", self.settings, self.start_limit)?;
        let Self { addresses, latency, .. } = self;
        write!(f, "Ceph sees the hosts 0 to 2, {HOSTS:?}, at {addresses:?}; ")?;
        write!(f, "it answers within {latency} ms")
    }
}
