//! Types for the cluster state that the monitors report: health, OSDs, placement groups, blocklist.

use crate::base::lookup::Lookup;
use crate::base::reading::{Errno, Reading};
use crate::facts::ceph::mon_probe::MonProbe;
use crate::rbd::address::host_of;
use crate::rbd::blocklist::{BlocklistEntry, entry_of_host};
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The errors of `rados_connect` when the monitors reject the user, or Ceph finds no key for it.
/// ENOENT (2) and EINVAL (22) occur before any monitor is contacted.
pub const REFUSED: [Errno; 3] = [libc::EPERM, libc::EACCES, libc::EOPNOTSUPP];

/// The errors of `rados_connect` when no monitor answers.
pub const NO_ANSWER: [Errno; 5] =
    [libc::ETIMEDOUT, libc::ECONNREFUSED, libc::EHOSTUNREACH, libc::ENETUNREACH, libc::EHOSTDOWN];

/// The health checks for a full OSD or pool, which blocks writes.
pub const FULL: [&str; 2] = ["OSD_FULL", "POOL_FULL"];

/// The health check for inactive placement groups. It comes from the manager, so without one it is
/// missing or stale.
pub const UNAVAILABLE: &str = "PG_AVAILABILITY";

/// Which I/O is paused cluster-wide (`ceph osd pause`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Paused {
    Reads,
    Writes,
    All,
}

/// What `ceph health` says, without its details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// `HEALTH_OK`, `HEALTH_WARN`, `HEALTH_ERR`.
    pub status: String,
    /// Check code and its summary, such as `PG_AVAILABILITY`.
    pub checks: Vec<(String, String)>,
    /// The codes of those for which the status is `HEALTH_ERR`; muted ones are left out. `None` in
    /// older surveys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors: Option<Vec<String>>,
}

impl Health {
    /// Whether the check is about keys and tickets that CVE-2025-30156 lets an attacker forge, or
    /// about allowing them: `AUTH_INSECURE_CLIENT_KEY_TYPE`, `…_SERVICE_KEY_TYPE`,
    /// `…_SERVICE_TICKETS`, `…_ROTATING_SERVICE_KEY_TYPE`, `…_KEYS_ALLOWED`, `…_KEYS_CREATABLE`,
    /// since Ceph 19.2.6 and 20.2.4 (`doc/rados/operations/health-checks`). None of them blocks
    /// I/O. `…_GLOBAL_ID_RECLAIM` and `…_GLOBAL_ID_RECLAIM_ALLOWED` are older and unrelated.
    pub fn is_about_keys(code: &str) -> bool {
        code.strip_prefix("AUTH_INSECURE_").is_some_and(|what| !what.starts_with("GLOBAL_ID"))
    }

    /// Whether there are health checks, and all of them are about insecure keys.
    pub fn only_keys(&self) -> bool {
        !self.checks.is_empty() && self.checks.iter().all(|(code, _)| Self::is_about_keys(code))
    }

    /// Whether the status is `HEALTH_ERR` for a reason other than insecure keys.
    pub fn is_error(&self) -> bool {
        let by_others = match &self.errors {
            Some(errors) => {
                errors.is_empty() || errors.iter().any(|code| !Self::is_about_keys(code))
            }
            None => !self.only_keys(),
        };
        self.status == "HEALTH_ERR" && by_others
    }

    /// Which I/O is paused, according to the OSD map flags. The monitors know these even if no OSD
    /// answers.
    pub fn paused(&self) -> Option<Paused> {
        match (self.has_flag("pauserd"), self.has_flag("pausewr")) {
            (true, true) => Some(Paused::All),
            (true, false) => Some(Paused::Reads),
            (false, true) => Some(Paused::Writes),
            (false, false) => None,
        }
    }

    /// Whether this flag of the OSD map is set: `pauserd,pausewr,nodown flag(s) set`.
    pub fn has_flag(&self, flag: &str) -> bool {
        let checks = self.checks.iter().filter(|(code, _)| code == "OSDMAP_FLAGS");
        let lists = checks.filter_map(|(_, summary)| summary.split(' ').next());
        lists.flat_map(|flags| flags.split(',')).any(|set| set == flag)
    }

    fn has(&self, code: &str) -> bool {
        self.checks.iter().any(|(known, _)| known == code)
    }

    pub fn is_full(&self) -> bool {
        FULL.iter().any(|code| self.has(code))
    }

    /// Whether a manager runs, which reports the state of the placement groups.
    pub fn has_manager(&self) -> bool {
        !self.has("MGR_DOWN")
    }

    /// Whether placement groups are inactive, as a running manager says.
    pub fn has_inactive_groups(&self) -> bool {
        self.has(UNAVAILABLE) && self.has_manager()
    }

    /// Whether OSDs are down that the cluster still places data on.
    pub fn has_osds_down(&self) -> bool {
        self.has("OSD_DOWN")
    }
}

/// A pool some of whose placement groups are inactive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InactivePool {
    /// The pool's name.
    pub pool: String,
    /// How many of its groups are inactive. Without a `cause`, only those count that `health
    /// detail` names, which are 50 of all pools together at most (`mon_health_max_detail`).
    pub count: usize,
    /// The health messages for some of them: `pg 2.1f is stuck inactive for 5m, current state
    /// unknown, last acting []`.
    pub groups: Vec<String>,
    /// The gravest reason why one of them is inactive. `None` if the manager did not list the
    /// state of each group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<InactiveCause>,
    /// Whether `health detail` names none of them. It names most only after a minute
    /// (`mon_pg_stuck_threshold`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_early: bool,
}

/// The health lists inactive placement groups up to this number (`mon_health_max_detail`).
pub const GROUPS_IN_HEALTH_DETAIL: usize = 50;

/// Why the manager takes a placement group for inactive, from the mildest reason to the gravest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum InactiveCause {
    /// The manager has no report at all from the group's primary OSD. The group may work.
    OsdUnheard,
    /// No OSD reports the group, and it is not known why.
    Unreported,
    /// It waits for OSDs: too few of them are up, or they do not agree on its state.
    Waiting,
    /// The manager hears from the group's primary OSD, but not about this group. An OSD does not
    /// create a group anew that has existed before.
    NotOnItsOsd,
    /// The OSDs that are up do not have its latest writes (`down`, `incomplete`).
    Incomplete,
}

impl InactivePool {
    /// Returns the `cause`, or as much of it as the health messages show.
    pub fn known_cause(&self) -> InactiveCause {
        let is_unreported = self.groups.iter().all(|group| has_state(group, "unknown"));
        match self.cause {
            Some(cause) => cause,
            None if is_unreported => InactiveCause::Unreported,
            None => InactiveCause::Waiting,
        }
    }
}

/// The numbers behind the health check `TOO_MANY_PGS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GroupsPerOsd {
    /// How many placement groups an OSD that is in has to hold, on average.
    pub average: u64,
    /// Above this number Ceph warns (`mon_max_pg_per_osd`).
    pub warning: u64,
    /// The hard limit per OSD: `warning` times `osd_max_pg_per_osd_hard_ratio`.
    pub limit: u64,
}

/// What keeps a cluster's OSDs from serving requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Osds {
    /// How many the cluster has.
    pub all: usize,
    /// Those that the monitors know to be down: `osd.0 on pve1`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<String>,
    /// Those that the cluster has had, and that were purged or destroyed: `osd.2`. One whose number
    /// was given to a new OSD is not among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// Those that are past the full ratio: `osd.0 on pve1`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full: Vec<String>,
    /// The full ratio in hundredths of a percent: 9500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_ratio: Option<u32>,
    /// The OSDs that are marked up but do not answer this node. They are only probed if an image
    /// was slow to open, and of many only some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<SilentOsd>,
    /// Whether the `noup` flag keeps starting OSDs from being marked up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub noup: bool,
    /// The OSDs, CRUSH buckets and device classes that have a `noup` flag of their own: `osd.1`,
    /// `pve2`, `ssd`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub noup_groups: Vec<String>,
    /// The only mode in which this client connects (`ms_client_mode`: `crc`, `secure`); `None` if
    /// it takes several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_mode: Option<String>,
    /// How many placement groups are `activating`, which the health only says after a minute.
    /// `None` if that could not be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activating: Option<u64>,
}

impl Osds {
    /// Whether groups that are inactive for this cause may be on OSDs that were removed.
    pub fn may_miss_removed_ones(&self, cause: InactiveCause) -> bool {
        cause >= InactiveCause::NotOnItsOsd && !self.removed.is_empty()
    }

    /// Whether the manager reports that no OSD has the current data of such groups, although all
    /// are up. Its report may be from before the last OSD came up. That an OSD does not report a
    /// group is not enough, because the manager's last report from that OSD may be old.
    pub fn may_have_lost_groups(&self, cause: InactiveCause) -> bool {
        self.down.is_empty()
            && (cause == InactiveCause::Incomplete || self.may_miss_removed_ones(cause))
    }
}

/// The monitor whose clock differs most from the leading monitor's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClockSkew {
    /// Its name, without `mon.`.
    pub monitor: String,
    /// The difference in whole seconds, whichever clock is ahead.
    pub seconds: u64,
}

/// An OSD that does not answer this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SilentOsd {
    /// `osd.0 on pve1`.
    pub osd: String,
    /// The result of probing its address.
    #[serde(rename = "knock")]
    pub probe: MonProbe,
}

/// The placement (`osd map`) of an image that does not open although the monitors answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HeaderPlacement {
    /// The image.
    pub image: Spec,
    /// The object that does not answer: `rbd_id.vm-516-disk-0` or `rbd_header.5e2c74b0dc51`.
    pub object: String,
    /// Its placement group: `2.1f`.
    pub group: String,
    /// The OSDs that serve the group: `osd.1 on pve2`. All requests go to the first one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub osds: Vec<String>,
    /// Those of `osds` that do not answer this node. `None` unless each of them was probed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent: Option<Vec<SilentOsd>>,
    /// The group has objects whose newest copy is on no OSD that is up, as the manager reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfound: bool,
    /// How its pool spreads copies. `None` if that could not be read, or the pool's CRUSH rule is
    /// not a simple one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<PoolSpread>,
}

/// A pool's replication settings, and the failure domains available to its CRUSH rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PoolSpread {
    /// How many copies the pool wants.
    pub size: usize,
    /// With fewer copies than this, a placement group serves neither reads nor writes.
    pub min_size: usize,
    /// The pool's CRUSH rule.
    pub rule: String,
    /// The bucket below which the rule chooses: `default`.
    pub root: String,
    /// The device class that the rule asks for: `ssd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_class: Option<String>,
    /// The failure domain: `host`, `osd`, `rack`.
    pub bucket: String,
    /// How many of them have an OSD that the rule can choose.
    pub buckets: usize,
    /// How many more of them have OSDs that it cannot choose: they are out, of another device class
    /// or below another root.
    #[serde(default)]
    pub left_out: usize,
    /// How many OSDs the rule can choose from.
    pub osds: usize,
}

/// The state of a cluster, as its monitors report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterFacts {
    /// The cluster's unique id.
    pub fsid: String,
    /// The addresses of this tool's own client: `10.0.0.1:0/492268007`. Other clients on this node
    /// have the same IP address. Empty if they could not be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_addresses: Vec<String>,
    /// The pools that take no more writes (`full`: an OSD is full, or the pool's quota is used up).
    /// `None` in older surveys if the cluster's health names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_pools: Option<Reading<Vec<String>>>,
    /// Those of the `full_pools` whose quota is used up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools_over_quota: Vec<String>,
    /// The pools with inactive placement groups; unknown without a running
    /// manager. `None` in older surveys if the cluster's health names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inactive_pools: Option<Reading<Vec<InactivePool>>>,
    /// How many placement groups the OSDs have, if the cluster's health says that these are too
    /// many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_per_osd: Option<GroupsPerOsd>,
    /// The cache tiers that serve all requests for other pools, by the names of those pools. Only
    /// read if a user seems to lack rights.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cache_tiers: BTreeMap<String, String>,
    /// The state of the OSDs. Only read if an image was slow to open, or a pool is missing, is full
    /// or has inactive placement groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub osds: Option<Reading<Osds>>,
    /// How far the monitors' clocks are apart. Only read if an image was slow to open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew: Option<ClockSkew>,
    /// The placement of the images that were slow to open, where the monitors report it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub header_placements: Vec<HeaderPlacement>,
    /// `v1` or `v2` if the monmap has addresses for only that protocol. `rbd map` takes its
    /// addresses from the monmap, whatever ceph.conf says (verified on 16.2.15). Absent if it has
    /// both, `null` if it could not be read.
    #[serde(default, skip_serializing_if = "Lookup::is_absent")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub only_protocol: Lookup<String>,
    /// The OSD blocklist (`osd blocklist ls`).
    pub blocklist: Reading<Vec<BlocklistEntry>>,
    /// The cluster's health (`health`).
    pub health: Reading<Health>,
    /// The default features of new images.
    pub default_features: Reading<Features>,
    /// Seconds a broken lock's owner stays on the blocklist; 0 is the cluster's own default
    /// (tracker 54613: keep it 0).
    pub blocklist_expire_seconds: Reading<u64>,
}

impl ClusterFacts {
    /// The state of the OSDs, if it was read.
    pub fn known_osds(&self) -> Option<&Osds> {
        self.osds.as_ref()?.known()
    }

    /// Whether the cluster is known to have no OSD at all.
    pub fn has_no_osd(&self) -> bool {
        self.known_osds().is_some_and(|osds| osds.all == 0)
    }

    /// Whether a flag of the OSD map is known to be set.
    pub fn has_flag(&self, flag: &str) -> bool {
        self.health.known().is_some_and(|health| health.has_flag(flag))
    }

    /// Returns what is known of a pool's inactive placement groups, if it has any.
    pub fn inactive_pool(&self, pool: &str) -> Option<&InactivePool> {
        self.inactive_pools.as_ref()?.known()?.iter().find(|found| found.pool == pool)
    }

    /// The blocklist entry that blocks every client on this node (`ceph osd blocklist add HOST`, or
    /// a range). Assumes that the other clients use the same IP address as this tool.
    pub fn node_entry(&self) -> Option<&BlocklistEntry> {
        let list = self.blocklist.known()?;
        self.own_addresses.iter().find_map(|address| entry_of_host(address, list))
    }

    /// Whether a client has the same IP address as this tool, so that it is or was on this node or
    /// behind the same NAT.
    pub fn is_of_this_node(&self, address: &str) -> bool {
        let host = host_of(address);
        host.is_some() && self.own_addresses.iter().any(|own| host_of(own) == host)
    }
}

/// Whether a placement group's state (`activating+degraded`), or a line about it, has that state.
pub fn is_activating(text: &str) -> bool {
    has_state(text, "activating")
}

/// Like [`is_activating`], for `peering`: the group's OSDs are waiting for each other.
pub fn is_peering(text: &str) -> bool {
    has_state(text, "peering")
}

/// Like [`is_activating`], for any state.
pub fn has_state(text: &str, state: &str) -> bool {
    text.split([' ', '+', ',']).any(|word| word == state)
}
