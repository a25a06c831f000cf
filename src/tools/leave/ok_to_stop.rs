//! Predicts what stalls while all Ceph daemons on a host are stopped. The monitors answer
//! `mon ok-to-stop` and `mds ok-to-stop`, and forward `osd ok-to-stop` to the manager. Without a
//! manager the state of the placement groups is unknown.

use crate::base::reading::{Errno, Failure, OrFailure, Reading};
use crate::facts::pve::connection::Connection;
use crate::rbd::features::Features;
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::side_by_side;
use crate::read::ceph::crush_tree::{CrushTree, NO_OSD};
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::objects::{HEAD, HeaderObject};
use crate::read::ceph::{deadline, monitors, session};
use crate::read::krbd::daemons::Daemons;
use crate::tools::leave::missing_copies::{DownOsd, GroupCopies, MissingCopies};
use crate::tools::leave::osd_flags::{BlockingFlag, OsdFlags};
use crate::tools::leave::placement::{RJENKINS, group_of};
use crate::tools::leave::stretch::{Sites, StretchMode, StretchRequirement};
use libc::{EAGAIN, EBUSY, EIO, ENOENT, ETIMEDOUT};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A host's daemons in one cluster, and the effect of stopping them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub fsid: String,
    /// Omits metadata servers if the user may not list them.
    pub daemons: Daemons,
    pub outage: Reading<OkToStop>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OkToStop {
    pub fsid: String,
    /// The monitors' message if they would lose quorum.
    pub majority_lost: Option<String>,
    /// The monitors' message if a CephFS file system would lose its metadata server.
    pub servers_lost: Option<String>,
    pub flags: BTreeSet<BlockingFlag>,
    /// The placement groups that would become inactive, by pool id.
    pub pools: BTreeMap<i64, Stopped>,
    pub missing_copies: MissingCopies,
}

/// The placement groups of a pool that would become inactive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stopped {
    pub name: String,
    /// How many placement groups the pool has.
    pub size: u32,
    /// Whether the pool uses rjenkins, the only object hash implemented here.
    pub hashed: bool,
    pub groups: BTreeSet<u32>,
}

impl Stopped {
    fn has(&self, namespace: &str, object: &str) -> bool {
        !self.hashed || self.groups.contains(&group_of(namespace, object, self.size))
    }
}

#[derive(Deserialize)]
struct Daemon {
    /// An OSD's number.
    id: Option<u32>,
    /// The name of a monitor or metadata server.
    name: Option<String>,
    /// Missing until the daemon's first start.
    #[serde(default)]
    hostname: String,
}

impl Daemon {
    /// Ceph has the fully qualified host name, Proxmox VE only the short one.
    fn host(&self) -> &str {
        self.hostname.split('.').next().unwrap_or_default()
    }
}

#[derive(Deserialize)]
struct OutageMap {
    pools: Vec<RawPool>,
    osds: Vec<RawOsd>,
    #[serde(default)]
    stretch_mode: StretchMode,
    #[serde(flatten)]
    flags: OsdFlags,
}

#[derive(Deserialize)]
struct RawPool {
    pool: i64,
    pool_name: String,
    pg_num: u32,
    size: usize,
    min_size: usize,
    object_hash: u8,
    #[serde(flatten)]
    sites: StretchRequirement,
}

#[derive(Deserialize)]
struct RawOsd {
    osd: u32,
    up: u8,
    #[serde(rename = "in")]
    is_in: u8,
    /// Includes the flags that are set on this OSD alone.
    state: Vec<String>,
}

/// What `osd ok-to-stop` says: placement groups by their ids, `2.1f`.
#[derive(Deserialize, Default)]
#[serde(default)]
struct StopReport {
    ok_to_stop: bool,
    bad_no_pool_pgs: Vec<String>,
    bad_already_inactive: Vec<String>,
    bad_become_inactive: Vec<String>,
}

#[derive(Deserialize)]
struct GroupDump {
    pg_stats: Vec<PlacementGroup>,
}

#[derive(Deserialize)]
struct PlacementGroup {
    /// `2.1f`.
    pgid: String,
    /// The OSDs that CRUSH has chosen. One that is being backfilled is not `acting` yet.
    up: Vec<u32>,
    acting: Vec<u32>,
}

/// What `pg ls degraded` says. It omits an empty list.
#[derive(Deserialize)]
struct DegradedGroups {
    #[serde(default)]
    pg_stats: Vec<DegradedGroup>,
}

#[derive(Deserialize)]
struct DegradedGroup {
    pgid: String,
    /// The OSDs that lack no object: `4`, or with the shard of an erasure-coded pool, `4(1)`.
    avail_no_missing: Vec<String>,
}

/// Reads which daemons run on `host`, and what stalls if they stop along with those on the `away`
/// hosts. Ceph itself takes up to half a minute to notice that those are down. Returns within
/// `limit` plus at most a second.
pub fn read_outage(
    connection: &Connection,
    host: &str,
    away: Vec<String>,
    limit: Duration,
) -> Reading<Part> {
    let host = host.to_owned();
    let late = Failure::late("ask Ceph what the node's daemons are needed for");
    session::ask(connection, limit, late, move |cluster| ask(cluster, &host, &away)).into()
}

/// For each image, whether a guest that has it open would block on one of its objects. False if the
/// connection leads to a cluster that is not in `outages`.
pub fn stalls(
    outages: &[OkToStop],
    connection: &Connection,
    images: &[Spec],
    limit: Duration,
) -> Vec<Reading<bool>> {
    let outages = outages.to_vec();
    let connection = connection.clone();
    let specs = images.to_vec();
    let what = "look where the guests' images are";
    let found = deadline::answer(limit, Failure::late(what), move |wanted| {
        let cluster = session::open(&connection, limit)?;
        let fsid = cluster.fsid()?;
        let outage = outages.iter().find(|outage| outage.fsid == fsid);
        let found = Mutex::new(vec![Reading::Unknown(Failure::late(what)); specs.len()]);
        side_by_side(&specs, wanted, |index, spec| {
            let stalls = outage.map_or(Ok(false), |outage| outage.stalls(&cluster, spec));
            let stalls = stalls.or_failure(format_args!("look where {spec} is"));
            found.lock().unwrap_or_else(PoisonError::into_inner)[index] = stalls.into();
        });
        Ok(found.into_inner().unwrap_or_else(PoisonError::into_inner))
    });
    found.unwrap_or_else(|failure| vec![Reading::Unknown(failure); images.len()])
}

fn ask(cluster: &Cluster, host: &str, away: &[String]) -> Result<Part, Failure> {
    let fsid = cluster.fsid()?;
    let list = |command: &str| {
        monitors::ask::<Vec<Daemon>>(cluster, command).map(|all| split(all, host, away))
    };
    let monitors = list("mon metadata")?;
    let osds: Vec<Daemon> = monitors::ask(cluster, "osd metadata")?;
    let osd_hosts = osds.iter().filter_map(|osd| Some((osd.id?, osd.host().to_owned()))).collect();
    let osds = split(osds, host, away);
    // `profile rbd` does not allow this command. The host itself knows whether it runs an MDS.
    let servers = list("mds metadata").unwrap_or_default();
    let daemons = Daemons { mon: monitors.0.len(), osd: osds.0.len(), mds: servers.0.len() };
    let outage = judge(cluster, &fsid, monitors, &osds, &osd_hosts, servers).into();
    Ok(Part { fsid, daemons, outage })
}

/// The daemons of the host, and those of the hosts that are away.
type Split = (Vec<Daemon>, Vec<Daemon>);

fn split(all: Vec<Daemon>, host: &str, away: &[String]) -> Split {
    let (own, others): Split = all.into_iter().partition(|daemon| daemon.host() == host);
    let is_away = |daemon: &Daemon| away.iter().any(|host| daemon.host() == host);
    (own, others.into_iter().filter(is_away).collect())
}

/// Works out what stalls without these daemons.
fn judge(
    cluster: &Cluster,
    fsid: &str,
    monitors: Split,
    (osds, osds_away): &Split,
    osd_hosts: &BTreeMap<u32, String>,
    servers: Split,
) -> Result<OkToStop, Failure> {
    let monitors_down = monitors.0.iter().chain(&monitors.1).filter_map(|one| one.name.clone());
    let monitors_down: Vec<String> = monitors_down.collect();
    // Daemons on away hosts matter only if this host stops one of the same kind.
    let words = |kind: &str, (own, away): Split| {
        if own.is_empty() {
            return Ok(None);
        }
        let names: Vec<String> =
            own.into_iter().chain(away).filter_map(|daemon| daemon.name).collect();
        ok_to_stop(cluster, kind, &names).map(|(_, words)| words)
    };
    let majority_lost = words("mon", monitors)?;
    let servers_lost = words("mds", servers)?;
    let mut outage =
        OkToStop { fsid: fsid.to_owned(), majority_lost, servers_lost, ..OkToStop::default() };
    let numbers =
        |daemons: &[Daemon]| daemons.iter().filter_map(|one| one.id).collect::<BTreeSet<u32>>();
    let osds = numbers(osds);
    let osds_away = numbers(osds_away);
    if osds.is_empty() {
        return Ok(outage);
    }
    let map: OutageMap = monitors::ask(cluster, "osd dump")?;
    let mut stopped = bad_groups(cluster, &osds)?;
    let tree: CrushTree = monitors::ask(cluster, "osd tree")?;
    // A flag stalls every group of these OSDs, however many copies it has.
    let mut flagged = BTreeSet::new();
    for RawOsd { osd, state, .. } in map.osds.iter().filter(|one| one.up != 0) {
        if osds.contains(osd) || osds_away.contains(osd) {
            let flags = map.flags.blocking(*osd, state, &tree);
            flagged.extend((!flags.is_empty()).then_some(*osd));
            outage.flags.extend(flags);
        }
    }
    let sites = match map.pools.iter().any(|pool| pool.sites.is_stretched()) {
        true => Some(Sites {
            mode: &map.stretch_mode,
            tree,
            monitors: monitors::ask(cluster, "mon dump")?,
            monitors_down,
        }),
        false => None,
    };
    // Ceph's answer is incomplete. 20.2.4 lists a group only if its last OSD would stop. Every
    // release omits a degraded group if the host's OSD has no complete copy, learns late that
    // another OSD is down, and ignores stretch sites. Any of these can leave a group short. Without
    // quorum the monitors cannot mark OSDs down, so all of their groups stall.
    let is_down = |osd: &u32| map.osds.iter().any(|one| one.osd == *osd && one.up == 0);
    let gone = |osd: &u32| osds.contains(osd) || osds_away.contains(osd) || is_down(osd);
    let complete = complete_copies(cluster)?;
    let mut short_groups = Vec::new();
    for PlacementGroup { pgid, up, acting } in groups(cluster)? {
        let pool =
            map.pools.iter().find(|pool| pgid.split('.').next() == Some(&pool.pool.to_string()));
        let left = acting.iter().filter(|osd| **osd != NO_OSD && !gone(osd)).copied();
        let left: BTreeSet<u32> = left.collect();
        let spans_too_few = |pool: &RawPool| {
            let met = |sites| pool.sites.is_met(&left, sites, gone);
            pool.sites.is_stretched() && !sites.as_ref().is_some_and(met)
        };
        // An OSD that is still recovering cannot stand in for a complete copy.
        let complete = complete.get(&pgid);
        let copies = match complete {
            Some(complete) if !complete.is_disjoint(&osds) => complete.intersection(&left).count(),
            _ => left.len(),
        };
        let is_here = acting.iter().any(|osd| osds.contains(osd));
        if let Some(pool) = pool.filter(|pool| is_here && copies < pool.min_size) {
            let living = up.iter().chain(&acting).filter(|osd| **osd != NO_OSD && !is_down(osd));
            let osds = living.copied().collect();
            short_groups.push(GroupCopies { size: pool.size, osds, complete });
        }
        let is_too_few = |pool: &RawPool| copies < pool.min_size || spans_too_few(pool);
        let too_few = outage.majority_lost.is_some() || pool.is_none_or(is_too_few);
        if acting.iter().any(|osd| flagged.contains(osd)) || (too_few && is_here) {
            stopped.insert(pgid);
        }
    }
    let down = down_osds(&map.osds, osd_hosts);
    outage.missing_copies = MissingCopies::of(&short_groups, down, &(&osds | &osds_away));
    outage.pools = pools(&stopped, map.pools);
    Ok(outage)
}

fn down_osds(osds: &[RawOsd], hosts: &BTreeMap<u32, String>) -> Vec<DownOsd> {
    let down = osds.iter().filter(|one| one.up == 0).map(|one| DownOsd {
        id: one.osd,
        host: hosts.get(&one.osd).cloned().unwrap_or_default(),
        is_out: one.is_in == 0,
    });
    down.collect()
}

/// Every placement group, and the OSDs that serve it.
fn groups(cluster: &Cluster) -> Result<Vec<PlacementGroup>, Failure> {
    let command = json!({ "prefix": "pg dump", "dumpcontents": ["pgs_brief"], "format": "json" });
    let parse = |text: &[u8]| serde_json::from_slice::<GroupDump>(text).map(|dump| dump.pg_stats);
    monitors::request(cluster, "ask Ceph for `pg dump pgs_brief`", &command, parse)
}

/// Returns, for each degraded placement group, the OSDs that have all of its objects.
fn complete_copies(cluster: &Cluster) -> Result<BTreeMap<String, BTreeSet<u32>>, Failure> {
    let command = json!({ "prefix": "pg ls", "states": ["degraded"], "format": "json" });
    let parse = |text: &[u8]| serde_json::from_slice::<DegradedGroups>(text);
    let degraded = monitors::request(cluster, "ask Ceph for `pg ls degraded`", &command, parse)?;
    let osd = |shard: &String| shard.split('(').next()?.parse().ok();
    let copies = |group: DegradedGroup| {
        (group.pgid, group.avail_no_missing.iter().filter_map(osd).collect())
    };
    Ok(degraded.pg_stats.into_iter().map(copies).collect())
}

/// The groups that `osd ok-to-stop` says would be inactive without these OSDs.
fn bad_groups(cluster: &Cluster, osds: &BTreeSet<u32>) -> Result<BTreeSet<String>, Failure> {
    let ids: Vec<String> = osds.iter().map(ToString::to_string).collect();
    let (answer, _) = ok_to_stop(cluster, "osd", &ids)?;
    let failure = |message: String| Failure::new("ask Ceph for `osd ok-to-stop`", message);
    let report: StopReport = serde_json::from_slice(&answer)
        .map_err(|error| failure(format!("answer not understood: {error}")))?;
    let bad = [report.bad_no_pool_pgs, report.bad_already_inactive, report.bad_become_inactive];
    let bad: BTreeSet<String> = bad.into_iter().flatten().collect();
    if !report.ok_to_stop && bad.is_empty() {
        return Err(failure("it says no, but names no placement group".to_owned()));
    }
    Ok(bad)
}

/// Runs `ok-to-stop` for monitors (`mon`), OSDs (`osd`) or metadata servers (`mds`). Returns the
/// output, and the status message if the answer is no.
fn ok_to_stop(
    cluster: &Cluster,
    kind: &str,
    ids: &[String],
) -> Result<(Vec<u8>, Option<String>), Failure> {
    let what = format!("ask Ceph for `{kind} ok-to-stop`");
    let request = json!({ "prefix": format!("{kind} ok-to-stop"), "ids": ids, "format": "json" });
    match cluster.mon_reply(&request.to_string()) {
        Ok((None, answer, _)) => Ok((answer, None)),
        Ok((Some(EBUSY), answer, words)) => Ok((answer, Some(words))),
        Ok((Some(ETIMEDOUT), ..)) if kind == "osd" => Err(Failure::new(
            what,
            "no manager answers (`ceph mgr stat`); only one knows the placement groups",
        )),
        // For example, a new manager has no report of some placement groups yet.
        Ok((Some(EAGAIN), _, words)) => Err(Failure::new(what, words)),
        Ok((Some(errno), ..)) | Err(errno) => Err(Failure::errno(what, errno)),
    }
}

/// Placement groups (`2.1f`) by their pools.
fn pools(groups: &BTreeSet<String>, known: Vec<RawPool>) -> BTreeMap<i64, Stopped> {
    let mut pools: BTreeMap<i64, Stopped> = BTreeMap::new();
    for (pool, group) in groups.iter().filter_map(|id| id.split_once('.')) {
        if let Ok(pool) = pool.parse()
            && let Ok(group) = u32::from_str_radix(group, 16)
        {
            pools.entry(pool).or_default().groups.insert(group);
        }
    }
    for RawPool { pool, pool_name, pg_num, object_hash, .. } in known {
        if let Some(stopped) = pools.get_mut(&pool) {
            (stopped.name, stopped.size, stopped.hashed) =
                (pool_name, pg_num, object_hash == RJENKINS);
        }
    }
    pools
}

impl OkToStop {
    /// Whether any object that a running guest uses is in a group that would be inactive. A clone's
    /// parent counts even where the clone has overwritten its data.
    fn stalls(&self, cluster: &Arc<Cluster>, spec: &Spec) -> Result<bool, Errno> {
        // The image cannot even be read then.
        if self.flags.contains(&BlockingFlag::Pause) {
            return Ok(true);
        }
        let mut pool = cluster.pool(&spec.pool, spec.namespace.as_deref())?;
        let mut namespace = spec.namespace.clone().unwrap_or_default();
        let mut id = match pool.class_call(&format!("rbd_id.{}", spec.image), "get_id", &[]) {
            Ok(answer) => Decoder::new(&answer).text().ok_or(EIO)?,
            // An image of format 1, whose objects have other names.
            Err(ENOENT) => return Ok(self.pools.contains_key(&pool.id())),
            Err(errno) => return Err(errno),
        };
        let mut snapshot = HEAD;
        let mut length = u64::MAX;
        loop {
            let header = HeaderObject::of(&pool, &id);
            let (object_size, size) = header.sizes(snapshot)?;
            let prefix = header.object_prefix()?;
            let data_pool = header.data_pool()?;
            let own = self.pools.get(&pool.id());
            if let Some(own) = own
                && snapshot == HEAD
            {
                let features = header.features(HEAD)?;
                // The journal's objects change all the time.
                let journal = features.contains(Features::JOURNALING);
                let map = features.contains(Features::OBJECT_MAP);
                if journal || map && own.has(&namespace, &format!("rbd_object_map.{id}")) {
                    return Ok(true);
                }
            }
            if let Some(data) = self.pools.get(&data_pool.unwrap_or(pool.id())) {
                let objects = 0..size.min(length).div_ceil(object_size);
                let mut names = objects.map(|number| format!("{prefix}.{number:016x}"));
                if names.any(|name| data.has(&namespace, &name)) {
                    return Ok(true);
                }
            }
            let Some(parent) = header.parent()? else { return Ok(false) };
            length = header.overlap(snapshot)?;
            if length == 0 {
                return Ok(false);
            }
            pool = cluster.pool_by_id(parent.pool, Some(&parent.namespace))?;
            (namespace, id, snapshot) = (parent.namespace, parent.image, parent.snapshot);
        }
    }
}
