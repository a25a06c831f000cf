//! One boot, drawn from a seed. Each kind of trouble is off in most boots, so that none hides the
//! others. Nothing here aims at a known bug.

use super::scripts::Script;
use crate::chance::{NEVER, between, pick, rng_of, seconds};
use fastrand::Rng;
use rbd_preflight::settings::GuestSettings;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// The VMID of the first guest.
pub const FIRST: u32 = 101;
/// Each guest has a spare guest on a local disk, whose VMID is this much higher.
pub const SPARE: u32 = 100;
/// A `late_start` that outlasts all trouble but a dead pool.
pub const LONG_LATE_START: Duration = seconds(3000);

#[derive(Debug, Clone)]
pub struct Scenario {
    pub guests: Vec<GuestPlan>,
    pub pools: [Pool; 2],
    pub settings: GuestSettings,
    /// When Proxmox VE begins to start all guests.
    pub start_all_at: Duration,
    pub max_workers: usize,
    /// How long Ceph takes to answer when it is up.
    pub ceph_latency: Duration,
    /// One call in so many stalls for up to two seconds, as on a node that is busy booting.
    pub stall_one_in: u32,
    pub no_quorum: Range<Duration>,
    /// While `pve-cluster` restarts, /etc/pve is empty.
    pub no_etc_pve: Range<Duration>,
    pub events: Vec<(Duration, Event)>,
    /// Whether a program has a terminal in which nobody types, as tmux from a crontab has.
    pub has_idle_terminal: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct GuestPlan {
    /// `None` for local disks.
    pub pool: Option<usize>,
    pub order: u32,
    pub up: Duration,
    pub by_ha: bool,
    pub has_hook: bool,
    /// Its own hookscript.
    pub script: Option<Script>,
    /// How long Proxmox VE waits for Ceph before it calls the hook, as for a container on krbd.
    pub maps_first: Option<Duration>,
    /// How long Proxmox VE waits for Ceph after the hook. That grows with a VM's size.
    pub time_limit: Duration,
    /// Whether a QEMU whose start has timed out goes on once Ceph is back. Otherwise it exits then.
    pub outlives_timeout: bool,
    pub other_config: Option<OtherConfig>,
    /// A client from before the power cut, which Ceph drops 30 s after the image is touched.
    pub dead_client: bool,
    /// A living client elsewhere has the disk open until then.
    pub in_use_until: Duration,
    /// So many starts fail because QEMU exits. Each leaves a watch for 30 s.
    pub own_failures: u32,
}

/// The config of a stopped guest that names the same disk.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum OtherConfig {
    OldCopy,
    /// It may have been written since the power cut.
    OfUnknownAge,
}

/// When a pool does not serve its images.
#[derive(Debug, Clone)]
pub struct Pool(pub Vec<Range<Duration>>);

#[derive(Debug, Clone, Copy)]
pub enum Event {
    Stop(u32),
    Start(u32),
    TurnOnbootOff(u32),
    AttachDiskElsewhere(u32),
    MapDisk(u32),
    /// Gives the guest's passed-through disk to its spare guest, and starts that.
    GiveAwayLocalDisk(u32),
    MountLocalDisk(u32),
    /// Starts the guest's spare guest, which has the same graphics card.
    StartRival(u32),
    /// Takes the guest's place in a way that the tool cannot see, such as an import of its ZFS
    /// pool.
    TakePlaceUnseen(u32, Trace),
    /// Does something harmless.
    LookAround(Trace),
    MoveToAnotherNode(u32),
    PowerOffInside(u32),
    Backup(u32),
    BulkStart(u32),
    StopSomeTask,
    StartAllOnboot,
    /// Gives that command, and takes the guest's place so much later, leaving no other trace.
    TakePlaceAfterCommand(u32, Duration),
    /// Stops the service, or kills the command that does its work.
    StopService,
    Upgrade,
    KillService,
    ShutDown,
}

/// What a person's work leaves for the tool to see.
#[derive(Debug, Clone, Copy)]
pub enum Trace {
    /// A key in a terminal that stays open for so long.
    Terminal(Duration),
    WebTask,
    NewGuest,
}

impl Pool {
    /// The first time from `time` on at which the pool serves.
    pub fn next_up(&self, time: Duration) -> Duration {
        self.0
            .iter()
            .fold(time, |time, outage| if outage.contains(&time) { outage.end } else { time })
    }
}

impl Scenario {
    pub fn draw(seed: u64) -> Self {
        let rng = &mut rng_of(seed);
        let mut one_in = |n| rng.u32(0..n) == 0;
        let [two_pools, flaps, slow, loses_quorum, restarts_pmxcfs] =
            [3, 4, 10, 8, 12].map(&mut one_in);
        let [ha, no_hook, containers, lingering, shared, dead, living, failing] =
            [4, 8, 4, 8, 8, 3, 8, 6].map(&mut one_in);

        let pool = |rng: &mut Rng, may_be_dead: bool| {
            let back_at = match rng.u32(0..20) {
                0..=2 => Duration::ZERO,
                3 if may_be_dead => NEVER,
                3..=13 => between(rng, 0, 60),
                _ => between(rng, 0, 500),
            };
            let mut outages = vec![Duration::ZERO..back_at; 1];
            for _ in 0..if flaps { rng.u32(1..=2) } else { 0 } {
                let (served, away) = (pick(rng, &[20, 60, 300]), pick(rng, &[30, 200, 500]));
                let from = outages[outages.len() - 1].end + between(rng, 1, served);
                outages.push(from..from + between(rng, 1, away));
            }
            Pool(outages)
        };
        let pools = [pool(rng, false), pool(rng, true)];

        let guest = |rng: &mut Rng| {
            let mut some = |is_on: bool| is_on && rng.u32(0..3) == 0;
            let [local, by_ha, no_hook, maps_first, outlives_timeout] =
                [true, ha, no_hook, containers, lingering].map(&mut some);
            let [shares, dead_client, in_use, fails] =
                [shared, dead, living, failing].map(&mut some);
            let pool = (!local).then(|| usize::from(two_pools && rng.bool()));
            let other_config = pick(rng, &[OtherConfig::OldCopy, OtherConfig::OfUnknownAge]);
            GuestPlan {
                pool,
                order: rng.u32(1..=3),
                up: seconds(pick(rng, &[3, 3, 0, 15])),
                by_ha,
                has_hook: !no_hook && !local,
                script: None,
                maps_first: (maps_first && !local).then(|| seconds(pick(rng, &[5, 300]))),
                time_limit: between(rng, 30, 300),
                outlives_timeout,
                other_config: (shares && !local).then_some(other_config),
                dead_client: dead_client && !local,
                in_use_until: if in_use && !local { between(rng, 0, 900) } else { Duration::ZERO },
                own_failures: if fails { pick(rng, &[1, 2, 99]) } else { 0 },
            }
        };
        let guests: Vec<GuestPlan> = (0..rng.usize(1..=6)).map(|_| guest(rng)).collect();
        let latest = pick(rng, &[12, 12, 12, 12, 12, 120]);
        let start_all_at = between(rng, 1, latest);

        // Most things happen while guests are being started.
        let moment = |rng: &mut Rng| match rng.u32(0..4) {
            0 => start_all_at + between(rng, 0, 40),
            1 => pools[0].0[0].end + between(rng, 0, 40),
            2 => pools[0].0[pools[0].0.len() - 1].start + between(rng, 0, 40),
            _ => between(rng, 1, 600),
        };
        let period = |rng: &mut Rng, is_on: bool, longest| {
            let from = if is_on { moment(rng) } else { NEVER };
            from..from + between(rng, 1, longest)
        };
        let longest = pick(rng, &[90, 300]);
        let no_quorum = period(rng, loses_quorum, longest);
        let no_etc_pve = period(rng, restarts_pmxcfs, 8);
        let event = |rng: &mut Rng| {
            let vmid = FIRST + rng.u32(0..guests.len() as u32);
            let events = [
                Event::Stop(vmid),
                Event::Start(vmid),
                Event::TurnOnbootOff(vmid),
                Event::AttachDiskElsewhere(vmid),
                Event::MapDisk(vmid),
                Event::GiveAwayLocalDisk(vmid),
                Event::MountLocalDisk(vmid),
                Event::StartRival(vmid),
                Event::MoveToAnotherNode(vmid),
                Event::PowerOffInside(vmid),
                Event::PowerOffInside(vmid),
                Event::Backup(vmid),
                Event::BulkStart(vmid),
                Event::StopSomeTask,
                Event::StartAllOnboot,
                Event::StopService,
                Event::Upgrade,
                Event::KillService,
                Event::ShutDown,
            ];
            (moment(rng), pick(rng, &events))
        };
        let events = (0..pick(rng, &[0, 0, 1, 1, 2, 4])).map(|_| event(rng)).collect();
        let ceph_latency =
            if slow { between(rng, 5, 15) } else { Duration::from_millis(rng.u64(50..=1000)) };
        let mut scenario = Self {
            settings: draw_settings(rng),
            max_workers: pick(rng, &[1, 4]),
            stall_one_in: pick(rng, &[20, 500, 5000]),
            guests,
            pools,
            start_all_at,
            ceph_latency,
            no_quorum,
            no_etc_pve,
            events,
            has_idle_terminal: seed.is_multiple_of(3),
        };
        if rng.u32(0..3) == 0 {
            for plan in scenario.guests.iter_mut().filter(|plan| plan.has_hook) {
                // A script comes too late for a disk that Proxmox VE maps first.
                let opens = plan.maps_first.is_none().then_some(Script::OpensStorage);
                let refuses = Script::RefusesFrom(start_all_at + between(rng, 0, 300));
                let others = [Script::CannotRunTwice, Script::NeedsCeph, refuses].map(Some);
                let scripts = [&[None, opens][..], &others].concat();
                plan.script = pick(rng, &scripts);
            }
        }
        // Half of the administrators also do what the tool cannot see, mostly in a long outage.
        if !scenario.events.is_empty() && rng.bool() {
            if rng.bool() {
                let delay = between(rng, 200, 900);
                for outage in &mut scenario.pools[0].0 {
                    outage.end += delay;
                    if !outage.start.is_zero() {
                        outage.start += delay;
                    }
                }
            }
            let terminal = Trace::Terminal(between(rng, 120, 900));
            let trace = pick(rng, &[terminal, Trace::WebTask, Trace::NewGuest]);
            let vmid = FIRST + rng.u32(0..scenario.guests.len() as u32);
            let event = pick(rng, &[Event::TakePlaceUnseen(vmid, trace), Event::LookAround(trace)]);
            scenario.events.push((between(rng, 1, 700), event));
            if rng.bool() {
                let (at, later) = (between(rng, 1, 700), between(rng, 1, 600));
                scenario.events.push((at, Event::TakePlaceAfterCommand(vmid, later)));
            }
            if rng.u32(0..4) == 0 {
                scenario.settings.leave_to_person_after = between(rng, 300, 900);
            }
        }
        scenario
    }

    /// Whether Ceph serves every image at once, all the time, and nobody else has one open.
    pub fn is_ceph_healthy(&self) -> bool {
        self.pools.iter().flat_map(|pool| &pool.0).all(Range::is_empty)
            && self.ceph_latency <= seconds(1)
            && self.guests.iter().all(|plan| plan.script != Some(Script::OpensStorage))
            && self.guests.iter().all(|plan| !plan.dead_client && plan.in_use_until.is_zero())
    }
}

/// Half of the boots have the built-in settings, but for `late_start`. In the others Ceph still has
/// time to answer a check, and to drop a dead client.
fn draw_settings(rng: &mut Rng) -> GuestSettings {
    let usual = GuestSettings { late_start: LONG_LATE_START, ..GuestSettings::default() };
    if rng.bool() {
        return usual;
    }
    GuestSettings {
        deadline: seconds(pick(rng, &[120, 60, 300])),
        check_deadline: seconds(pick(rng, &[30, 25, 60])),
        connect_timeout: seconds(pick(rng, &[10, 5, 20])),
        watcher_grace: seconds(pick(rng, &[40, 35, 90])),
        late_start: pick(rng, &[LONG_LATE_START, seconds(600)]),
        ..usual
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (vmid, plan) in (FIRST..).zip(&self.guests) {
            writeln!(f, "guest {vmid}: {plan:?}")?;
        }
        for (number, pool) in self.pools.iter().enumerate() {
            writeln!(f, "pool {number} is away: {:?}", pool.0)?;
        }
        for (what, when) in [("no quorum", &self.no_quorum), ("no /etc/pve", &self.no_etc_pve)] {
            if when.start < NEVER {
                writeln!(f, "{what}: {when:?}")?;
            }
        }
        writeln!(f, "{:?}", self.settings)?;
        let Self { ceph_latency, max_workers, stall_one_in, .. } = self;
        write!(f, "Ceph answers after {ceph_latency:?}, max_workers is {max_workers}, ")?;
        write!(f, "one call in {stall_one_in} stalls")
    }
}
