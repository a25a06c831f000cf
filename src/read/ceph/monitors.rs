//! Sends read-only monitor commands and parses the replies. Also reads a connection's effective
//! options.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::ceph::cluster::{ClockSkew, GroupsPerOsd, Health, UNAVAILABLE};
use crate::rbd::address::{bare_address, unbracketed};
use crate::rbd::blocklist::BlocklistEntry;
use crate::rbd::features::Features;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::strict_json::to_strict_json;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Result as JsonResult, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

pub fn read_blocklist(cluster: &Cluster) -> Reading<Vec<BlocklistEntry>> {
    ask_for(cluster, "osd blocklist ls", parse_blocklist).into()
}

pub fn read_health(cluster: &Cluster) -> Reading<Health> {
    ask_for(cluster, "health", parse_health).into()
}

/// Reads the figures behind the health check `MON_CLOCK_SKEW`. Returns `None` if the clocks agree
/// to the second, or the monitors do not say.
pub fn read_clock_skew(cluster: &Cluster) -> Option<ClockSkew> {
    ask_for(cluster, "time-sync-status", parse_clock_skew).ok()?
}

fn parse_clock_skew(answer: &[u8]) -> JsonResult<Option<ClockSkew>> {
    #[derive(Deserialize)]
    struct MonitorClock {
        /// In seconds; negative if the clock is behind the leading monitor's.
        skew: f64,
    }
    #[derive(Deserialize)]
    struct TimeSyncStatus {
        #[serde(default)]
        time_skew_status: BTreeMap<String, MonitorClock>,
    }
    let clocks = serde_json::from_slice::<TimeSyncStatus>(answer)?.time_skew_status.into_iter();
    let skews = clocks
        .map(|(monitor, clock)| ClockSkew { monitor, seconds: clock.skew.abs().round() as u64 });
    Ok(skews.filter(|skew| skew.seconds > 0).max_by_key(|skew| skew.seconds))
}

/// The public IP addresses of the OSDs that are up.
pub fn osd_hosts(cluster: &Cluster) -> Result<BTreeSet<IpAddr>, Failure> {
    ask_for(cluster, "osd dump", parse_osd_hosts)
}

fn parse_osd_hosts(answer: &[u8]) -> JsonResult<BTreeSet<IpAddr>> {
    #[derive(Deserialize)]
    struct OsdHost {
        up: u8,
        public_addr: String,
    }
    #[derive(Deserialize)]
    struct MapWithHosts {
        osds: Vec<OsdHost>,
    }
    let up =
        serde_json::from_slice::<MapWithHosts>(answer)?.osds.into_iter().filter(|osd| osd.up == 1);
    let host =
        |osd: OsdHost| Some(osd.public_addr.split('/').next()?.parse::<SocketAddr>().ok()?.ip());
    Ok(up.filter_map(host).collect())
}

/// A pool in the answer to `osd pool ls detail`.
#[derive(Deserialize)]
pub struct PoolService {
    #[serde(default)]
    pub pool_id: i64,
    pub pool_name: String,
    #[serde(default)]
    pub min_size: usize,
    /// `hashpspool,full`; one that is `full` takes no more writes (`pg_pool_t::FLAG_FULL`).
    #[serde(default)]
    flags_names: String,
    /// 1 for copies, 3 for erasure coding (`pg_pool_t::TYPE_ERASURE`).
    #[serde(default, rename = "type")]
    pool_type: u8,
    /// The number of the cache tier that gets all requests for this pool; -1 without one.
    write_tier: Option<i64>,
}

impl PoolService {
    /// Whether clients write to erasure-coded objects themselves, and not to a cache tier.
    fn is_erasure_coded(&self) -> bool {
        const ERASURE: u8 = 3;
        self.pool_type == ERASURE && self.write_tier.is_none_or(|tier| tier < 0)
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.flags_names.split(',').any(|set| set == flag)
    }
}

pub(super) fn read_pools(cluster: &Cluster) -> Result<Vec<PoolService>, Failure> {
    let command = json!({ "prefix": "osd pool ls", "detail": "detail", "format": "json" });
    request(cluster, "ask the monitors for `osd pool ls detail`", &command, from_slice)
}

/// Whether a pool is erasure coded. False if that cannot be read.
pub fn is_erasure_coded(cluster: &Cluster, pool: &str) -> bool {
    let pools = read_pools(cluster).unwrap_or_default();
    pools.iter().any(|one| one.pool_name == pool && one.is_erasure_coded())
}

/// Whether a pool cannot hold the data of images, because its objects cannot be overwritten.
pub fn lacks_overwrites(cluster: &Cluster, pool: &str) -> Result<bool, Failure> {
    let lacks = |one: &PoolService| one.is_erasure_coded() && !one.has_flag("ec_overwrites");
    Ok(read_pools(cluster)?.iter().any(|one| one.pool_name == pool && lacks(one)))
}

/// The cache tiers, by the names of the pools whose requests they get.
pub fn read_cache_tiers(cluster: &Cluster) -> Result<BTreeMap<String, String>, Failure> {
    let pools = read_pools(cluster)?;
    let with_tier = |base: &PoolService| {
        let tier = pools.iter().find(|tier| Some(tier.pool_id) == base.write_tier)?;
        Some((base.pool_name.clone(), tier.pool_name.clone()))
    };
    Ok(pools.iter().filter_map(with_tier).collect())
}

/// The numbers of the health check `TOO_MANY_PGS`, if there is one. This sends no request: a client
/// is given the cluster's global options when it connects.
pub fn read_groups_per_osd(cluster: &Cluster, health: &Reading<Health>) -> Option<GroupsPerOsd> {
    let (_, summary) = health.known()?.checks.iter().find(|(code, _)| code == "TOO_MANY_PGS")?;
    parse_groups_per_osd(summary, &cluster.option("osd_max_pg_per_osd_hard_ratio").ok()?)
}

/// `too many PGs per OSD (17 > max 12)`, and `3.000000`.
fn parse_groups_per_osd(summary: &str, ratio: &str) -> Option<GroupsPerOsd> {
    let (average, warning) = summary.split_once('(')?.1.strip_suffix(')')?.split_once(" > max ")?;
    let warning: u32 = warning.parse().ok()?;
    let limit = (f64::from(warning) * ratio.parse::<f64>().ok()?) as u64;
    Some(GroupsPerOsd { average: average.parse().ok()?, warning: warning.into(), limit })
}

/// How many placement groups are in each state (`active+clean`), as the manager last told the
/// monitors.
pub(super) fn count_groups_by_state(cluster: &Cluster) -> Result<Vec<(String, u64)>, Failure> {
    ask_for(cluster, "status", |answer| {
        let status: Value = serde_json::from_slice(answer)?;
        let states = status["pgmap"]["pgs_by_state"].as_array().into_iter().flatten();
        let counted = |state: &Value| {
            Some((state["state_name"].as_str()?.to_owned(), state["count"].as_u64()?))
        };
        Ok(states.filter_map(counted).collect())
    })
}

/// The pools that take no more writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FullPools {
    pub all: Vec<String>,
    /// Those whose quota is used up.
    pub over_quota: Vec<String>,
}

/// If the cluster's health names no full OSD or pool, this sends no request.
pub fn read_full_pools(cluster: &Cluster, health: &Reading<Health>) -> Reading<FullPools> {
    match health {
        Reading::Unknown(failure) => Reading::Unknown(failure.clone()),
        Reading::Known(health) if !health.is_full() => Reading::Known(FullPools::default()),
        Reading::Known(_) => read_pools(cluster).map(|pools| full_pools(&pools)).into(),
    }
}

fn full_pools(pools: &[PoolService]) -> FullPools {
    let with_flag = |flag: &str| {
        pools.iter().filter(|pool| pool.has_flag(flag)).map(|pool| pool.pool_name.clone()).collect()
    };
    FullPools { all: with_flag("full"), over_quota: with_flag("full_quota") }
}

/// Reads what `health detail` says of inactive placement groups, by group: `2.1f`, and `pg 2.1f is
/// stuck inactive for 5m, current state …` (`PGMap::get_health_checks`).
pub(super) fn read_inactive_groups(cluster: &Cluster) -> Result<Vec<(String, String)>, Failure> {
    let command = json!({ "prefix": "health", "detail": "detail", "format": "json" });
    request(cluster, "ask the monitors for `health detail`", &command, parse_inactive_groups)
}

fn parse_inactive_groups(answer: &[u8]) -> JsonResult<Vec<(String, String)>> {
    let RawHealth { checks, .. } = serde_json::from_slice(answer)?;
    let details = checks.get(UNAVAILABLE).into_iter().flat_map(|check| &check.detail);
    let with_group = |Message { message }: &Message| {
        let (group, _) = message.strip_prefix("pg ")?.split_once(' ')?;
        Some((group.to_owned(), message.clone()))
    };
    Ok(details.filter_map(with_group).collect())
}

/// Reads the placement groups (`2.1f`) with unfound objects, whose newest copy is on no OSD that is
/// up, as reported by the manager.
pub fn read_groups_with_unfound_objects(cluster: &Cluster) -> Result<BTreeSet<String>, Failure> {
    let command = json!({ "prefix": "health", "detail": "detail", "format": "json" });
    request(
        cluster,
        "ask the monitors for `health detail`",
        &command,
        parse_groups_with_unfound_objects,
    )
}

/// `pg 2.1f has 1 unfound objects` (`PGMap::get_health_checks`).
fn parse_groups_with_unfound_objects(answer: &[u8]) -> JsonResult<BTreeSet<String>> {
    let RawHealth { checks, .. } = serde_json::from_slice(answer)?;
    let details = checks.get("OBJECT_UNFOUND").into_iter().flat_map(|check| &check.detail);
    let group = |Message { message }: &Message| {
        let (group, _) = message.strip_prefix("pg ")?.split_once(" has ")?;
        Some(group.to_owned())
    };
    Ok(details.filter_map(group).collect())
}

/// The protocol of the monitors' addresses (`mon dump`) if they all use the same one; otherwise
/// absent.
pub fn read_only_protocol(cluster: &Cluster) -> Lookup<String> {
    ask_for(cluster, "mon dump", parse_only_protocol).map_or(Lookup::Unknown, Lookup::known)
}

fn parse_only_protocol(answer: &[u8]) -> JsonResult<Option<String>> {
    let map: Value = serde_json::from_slice(answer)?;
    let monitors = map["mons"].as_array().into_iter().flatten();
    // If one monitor's entry cannot be parsed, draw no conclusion.
    let addresses: Option<Vec<_>> =
        monitors.map(|monitor| monitor["public_addrs"]["addrvec"].as_array()).collect();
    let addresses = addresses.into_iter().flatten().flatten();
    let protocols: BTreeSet<_> = addresses.map(|address| address["type"].as_str()).collect();
    let mut all = protocols.into_iter();
    // `any` and future address types count as neither protocol.
    Ok(match (all.next(), all.next()) {
        (Some(Some(one @ ("v1" | "v2"))), None) => Some(one.to_owned()),
        _ => None,
    })
}

/// The addresses of this client, without their messengers' types.
pub fn read_own_addresses(cluster: &Cluster) -> Vec<String> {
    cluster.addresses().map_or_default(|text| parse_addresses(&text))
}

/// `10.0.0.1:0/7`, or `[v2:10.0.0.1:0/7,v1:10.0.0.1:0/7]` (`operator<<` of `entity_addrvec_t`).
fn parse_addresses(text: &str) -> Vec<String> {
    let inner = unbracketed(text);
    let mut all: Vec<String> =
        inner.split(',').map(|address| bare_address(address.trim()).to_owned()).collect();
    all.retain(|address| address.contains('/') && !address.starts_with('-'));
    all.dedup();
    all
}

/// The effective `rbd_default_features`, from ceph.conf or the monitors' config database.
pub fn read_default_features(cluster: &Cluster) -> Result<Features, Failure> {
    option(cluster, "rbd_default_features", parse_features)
}

pub fn read_blocklist_expiry(cluster: &Cluster) -> Reading<u64> {
    option(cluster, "rbd_blocklist_expire_seconds", |text| text.trim().parse().ok()).into()
}

/// An entry in the monitors' config database.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct HeldOption {
    /// `global`, `client`, `client.admin`.
    pub section: String,
    pub name: String,
    pub value: String,
    /// Hosts or device classes that it is for; empty for all.
    #[serde(default)]
    pub mask: String,
}

/// Reads one option's entries from the monitors' config database (`config dump`).
pub fn read_held(cluster: &Cluster, option: &str) -> Reading<Vec<HeldOption>> {
    let held: Result<Vec<HeldOption>, Failure> = ask(cluster, "config dump");
    held.map(|all| all.into_iter().filter(|held| held.name == option).collect()).into()
}

/// Asks the monitors for the answer to a command without arguments.
pub fn ask<T: DeserializeOwned>(cluster: &Cluster, command: &str) -> Result<T, Failure> {
    ask_for(cluster, command, from_slice)
}

/// Like `ask`, with a custom parser.
pub(super) fn ask_for<T>(
    cluster: &Cluster,
    command: &str,
    parse: impl FnOnce(&[u8]) -> JsonResult<T>,
) -> Result<T, Failure> {
    let request_text = json!({ "prefix": command, "format": "json" });
    request(cluster, &format!("ask the monitors for `{command}`"), &request_text, parse)
}

/// Sends a command with its arguments; `what` names it in a failure.
pub fn request<T>(
    cluster: &Cluster,
    what: &str,
    command: &Value,
    parse: impl FnOnce(&[u8]) -> JsonResult<T>,
) -> Result<T, Failure> {
    let answer = cluster.mon_command(&command.to_string()).or_failure(what)?;
    parse(to_strict_json(&answer).as_bytes())
        .map_err(|error| Failure::new(what, format!("answer not understood: {error}")))
}

pub(super) fn from_slice<T: DeserializeOwned>(answer: &[u8]) -> JsonResult<T> {
    serde_json::from_slice(answer)
}

fn option<T>(
    cluster: &Cluster,
    name: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<T, Failure> {
    let what = format!("read the option {name}");
    let text = cluster.option(name).or_failure(&what)?;
    parse(&text).ok_or_else(|| Failure::new(what, format!("value not understood: {text}")))
}

#[derive(Deserialize)]
struct RawBlocklistEntry {
    addr: Option<String>,
    range: Option<String>,
    until: String,
}

/// One JSON document in the answer to `osd blocklist ls`.
#[derive(Deserialize)]
#[serde(untagged)]
enum BlocklistDocument {
    OneList(Vec<RawBlocklistEntry>),
    BothLists {
        blocklist: Vec<RawBlocklistEntry>,
        #[serde(default)]
        range_blocklist: Vec<RawBlocklistEntry>,
    },
}

/// Parses the answer to `osd blocklist ls`. Up to Ceph 20 it is two documents back to back,
/// `[addresses][ranges]`, or only the first one. Later monitors send one object with both lists
/// (Ceph PR 65681).
pub fn parse_blocklist(answer: &[u8]) -> JsonResult<Vec<BlocklistEntry>> {
    let mut entries = Vec::new();
    for document in serde_json::Deserializer::from_slice(answer).into_iter() {
        match document? {
            BlocklistDocument::OneList(list) => entries.extend(list),
            BlocklistDocument::BothLists { blocklist, range_blocklist } => {
                entries.extend(blocklist);
                entries.extend(range_blocklist);
            }
        }
    }
    Ok(entries.into_iter().filter_map(entry).collect())
}

fn entry(RawBlocklistEntry { addr, range, until }: RawBlocklistEntry) -> Option<BlocklistEntry> {
    let is_range = range.is_some();
    let address = range.or(addr)?;
    let address = address.strip_prefix("cidr:").unwrap_or_else(|| bare_address(&address));
    Some(BlocklistEntry { address: address.to_owned(), until, range: is_range })
}

#[derive(Deserialize)]
struct RawHealth {
    status: String,
    #[serde(default)]
    checks: BTreeMap<String, RawCheck>,
}

#[derive(Deserialize)]
struct RawCheck {
    #[serde(default)]
    severity: String,
    #[serde(default)]
    muted: bool,
    summary: Message,
    #[serde(default)]
    detail: Vec<Message>,
}

#[derive(Deserialize)]
struct Message {
    message: String,
}

pub fn parse_health(answer: &[u8]) -> JsonResult<Health> {
    let RawHealth { status, checks } = serde_json::from_slice(answer)?;
    let grave = checks.iter().filter(|(_, check)| check.severity == "HEALTH_ERR" && !check.muted);
    let errors = Some(grave.map(|(code, _)| code.clone()).collect());
    let checks = checks.into_iter().map(|(code, check)| (code, check.summary.message)).collect();
    Ok(Health { status, checks, errors })
}

/// An address in an answer of the monitors.
#[derive(Deserialize)]
pub struct MonitorAddress {
    addr: String,
    nonce: u64,
}

impl MonitorAddress {
    /// `10.0.0.1:0/492268007`.
    pub fn text(&self) -> String {
        format!("{}/{}", bare_address(&self.addr), self.nonce)
    }
}

/// A number (`61`, as librados gives it) or names joined with commas (as an administrator writes
/// it).
pub fn parse_features(text: &str) -> Option<Features> {
    let text = text.trim();
    if let Ok(number) = text.parse() {
        return Some(Features(number));
    }
    let names = text.split([',', '+']).map(str::trim).filter(|name| !name.is_empty());
    names.map(Features::from_name).try_fold(Features::NONE, |all, feature| Some(all | feature?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_osd_that_is_down_has_no_host_to_reach() {
        let map = br#"{"osds":[{"osd":0,"up":1,"public_addr":"10.0.0.1:6801/7"},{"osd":1,"up":0,"public_addr":"10.0.0.2:6801/7"},
            {"osd":2,"up":1,"public_addr":"[fd00::3]:6801/7"},{"osd":3,"up":1,"public_addr":"10.0.0.1:6805/9"}]}"#;
        let hosts: Vec<String> =
            parse_osd_hosts(map).unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(hosts, ["10.0.0.1", "fd00::3"]);
    }

    #[test]
    fn a_blocklist_is_two_documents_back_to_back() {
        for (answer, expected) in [
            (
                r#"[{"addr":"192.0.2.1:0/1","until":"u"}][{"range":"192.0.2.0:0/24","until":"u"}]"#,
                &[("192.0.2.1:0/1", false), ("192.0.2.0:0/24", true)][..],
            ),
            (
                r#"[{"addr":"v1:10.0.0.1:0/5","until":"u"}][{"range":"cidr:10.0.0.0:0/8","until":"u"}]"#,
                &[("10.0.0.1:0/5", false), ("10.0.0.0:0/8", true)],
            ),
            ("\n[][]", &[]),
            ("[]", &[]),
        ] {
            let list = parse_blocklist(answer.as_bytes()).unwrap();
            let seen: Vec<_> =
                list.iter().map(|entry| (entry.address.as_str(), entry.range)).collect();
            assert_eq!(seen, expected, "{answer}");
            assert!(list.iter().all(|entry| entry.until == "u"), "{answer}");
        }
        assert!(parse_blocklist(b"[{").is_err());
    }

    /// The format is the one that go-ceph's `common/admin/osd` parses.
    #[test]
    fn a_blocklist_may_be_one_object_with_both_lists() {
        let addresses = r#"[{"addr":"10.0.0.1:0/5","until":"u"}]"#;
        let ranges = r#"[{"range":"10.0.0.0:0/8","until":"u"}]"#;
        let object = format!(r#"{{"blocklist":{addresses},"range_blocklist":{ranges},"new":1}}"#);
        let list = parse_blocklist(object.as_bytes()).unwrap();
        assert_eq!(list.len(), 2);
        assert_eq!(list, parse_blocklist(format!("{addresses}{ranges}").as_bytes()).unwrap());
        assert!(parse_blocklist(br#"{"entries":[]}"#).is_err(), "it is no empty list");
    }

    #[test]
    fn health_is_status_and_checks() {
        let answer = br#"{"status":"HEALTH_WARN","checks":{"POOL_NO_REDUNDANCY":{"severity":"HEALTH_WARN","summary":{"message":"2 pool(s) have no replicas configured","count":2},"muted":false}},"mutes":[]}"#;
        let health = parse_health(answer).unwrap();
        assert_eq!(health.status, "HEALTH_WARN");
        let expected = ("POOL_NO_REDUNDANCY", "2 pool(s) have no replicas configured");
        assert_eq!(health.checks, [(expected.0.to_owned(), expected.1.to_owned())]);
        assert_eq!(health.errors, Some(vec![]));
    }

    #[test]
    fn monitors_of_one_protocol_are_told() {
        let address =
            |protocol: &&str| json!({ "type": protocol, "addr": "10.0.0.1:3300", "nonce": 0 });
        let monitor = |protocols: &&[&str]| {
            let addresses: Vec<_> = protocols.iter().map(address).collect();
            json!({ "name": "a", "public_addrs": { "addrvec": addresses } })
        };
        let of = |protocols: &[&[&str]]| {
            let monitors: Vec<_> = protocols.iter().map(monitor).collect();
            let map = json!({ "epoch": 2, "mons": monitors });
            parse_only_protocol(map.to_string().as_bytes()).unwrap()
        };
        assert_eq!(of(&[&["v2", "v1"], &["v2", "v1"]]), None);
        assert_eq!(of(&[&["v2"], &["v2", "v1"]]), None, "one of them is enough");
        assert_eq!(of(&[&["v2"], &["v2"]]).as_deref(), Some("v2"));
        assert_eq!(of(&[&["v1"]]).as_deref(), Some("v1"));
        assert_eq!(of(&[&["any"]]), None);
        assert_eq!(of(&[]), None);
        let unread = br#"{"mons":[{"public_addrs":{"addrvec":[{"type":"v2"}]}},{"name":"b"}]}"#;
        assert_eq!(parse_only_protocol(unread).unwrap(), None, "the other one may have both");
    }

    #[test]
    fn a_full_pool_may_be_over_its_quota() {
        let pools = r#"[{"pool_name":"rbd","flags_names":"hashpspool,full,full_quota"},
            {"pool_name":"big","flags_names":"full"},{"pool_name":"c","flags_names":"nearfull"}]"#;
        let FullPools { all, over_quota } =
            full_pools(&serde_json::from_str::<Vec<PoolService>>(pools).unwrap());
        assert_eq!(all, ["rbd", "big"]);
        assert_eq!(over_quota, ["rbd"]);
    }

    #[test]
    fn health_names_inactive_groups() {
        let messages = [
            "pg 2.0 is stuck inactive for 5m, current state unknown, last acting []",
            "pg 2.1f is down, acting [3]",
            "something else",
        ];
        let detail: Vec<_> = messages.iter().map(|message| json!({ "message": message })).collect();
        let answer = json!({ "status": "HEALTH_WARN", "checks": { "PG_AVAILABILITY": {
            "severity": "HEALTH_WARN", "muted": false, "detail": detail,
            "summary": { "message": "Reduced data availability: 2 pgs inactive" } } } });
        let found = parse_inactive_groups(answer.to_string().as_bytes()).unwrap();
        let seen = Vec::from_iter(found.iter().map(|(group, text)| (&**group, &**text)));
        assert_eq!(seen, [("2.0", messages[0]), ("2.1f", messages[1])]);
        assert_eq!(parse_inactive_groups(br#"{"status":"HEALTH_OK","checks":{}}"#).unwrap(), []);
    }

    /// The words are those of Ceph 16.2.15 and 20.2.4.
    #[test]
    fn the_limit_of_an_osd_is_a_multiple_of_the_warning() {
        let summary = "too many PGs per OSD (800 > max 250)";
        let expected = GroupsPerOsd { average: 800, warning: 250, limit: 750 };
        assert_eq!(parse_groups_per_osd(summary, "3.000000"), Some(expected));
        assert_eq!(parse_groups_per_osd(summary, "1.2").map(|groups| groups.limit), Some(300));
        assert_eq!(parse_groups_per_osd("too many PGs per OSD", "3"), None);
    }

    #[test]
    fn an_error_of_keys_alone_is_none_of_the_cluster() {
        let health = |status: &str, checks: &[(&str, &str, bool)]| {
            let check = |(code, severity, muted): &(&str, &str, bool)| {
                let summary = json!({ "message": "m" });
                let check = json!({ "severity": severity, "summary": summary, "muted": muted });
                ((*code).to_owned(), check)
            };
            let checks: serde_json::Map<_, _> = checks.iter().map(check).collect();
            let answer = json!({ "status": status, "checks": checks }).to_string();
            parse_health(answer.as_bytes()).unwrap()
        };
        let keys = ("AUTH_INSECURE_SERVICE_TICKETS", "HEALTH_ERR", false);
        let allowed = ("AUTH_INSECURE_KEYS_ALLOWED", "HEALTH_WARN", false);
        let damaged = |muted| ("PG_DAMAGED", "HEALTH_ERR", muted);
        for (status, checks, only_keys, is_error) in [
            ("HEALTH_ERR", &[keys, allowed][..], true, false),
            ("HEALTH_WARN", &[allowed], true, false),
            ("HEALTH_ERR", &[keys, ("OSD_DOWN", "HEALTH_WARN", false)], false, false),
            ("HEALTH_ERR", &[keys, damaged(false)], false, true),
            ("HEALTH_ERR", &[keys, damaged(true)], false, false),
            ("HEALTH_ERR", &[], false, true),
            ("HEALTH_WARN", &[damaged(true)], false, false),
        ] {
            let health = health(status, checks);
            let expected = (only_keys, is_error);
            assert_eq!((health.only_keys(), health.is_error()), expected, "{health:?}");
        }
        let older = Health { errors: None, ..health("HEALTH_ERR", &[keys]) };
        assert!(!older.is_error() && Health { checks: vec![], ..older }.is_error());
    }

    #[test]
    fn default_features_are_a_number_or_names() {
        assert_eq!(parse_features("61"), Some(Features(61)));
        assert_eq!(parse_features(" layering,exclusive-lock "), Some(Features(5)));
        assert_eq!(parse_features("layering, object-map"), Some(Features(9)));
        assert_eq!(parse_features("layering,warp"), None);
    }
}
