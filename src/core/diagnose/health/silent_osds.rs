//! Explains why an image does not open although the monitors answer, from the placement of its
//! header object and the OSDs that are down or unresponsive.
//!
//! A request waits at the primary OSD of its group also if a replica is dead, or if the OSDs cannot
//! reach each other. So an OSD is only named if it failed a probe itself. `ceph osd ok-to-stop` is
//! no safeguard, because it counts a dead OSD that is still marked up.

use crate::base::command::Command;
use crate::base::dates::shown_duration;
use crate::base::first_few::first_few;
use crate::base::reading::Failure;
use crate::diagnose::finding::Finding;
use crate::diagnose::health::activating;
use crate::diagnose::health::osd_flags::{with_nodown, with_noup};
use crate::diagnose::remedies::daemons::DaemonManagement;
use crate::facts::ceph::cluster::{
    ClockSkew, ClusterFacts, HeaderPlacement, Osds, PoolSpread, SilentOsd,
};
use crate::facts::ceph::mon_probe::ProbeAnswer;
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};
use crate::rbd::spec::Spec;
use std::collections::BTreeMap;

/// The difference between the monitors' clocks from which it is named as a cause. Ceph warns from
/// 0.05 s on, which is common and harmless. A monitor's lease lasts 5 s (`mon_lease`).
const HARMFUL_SKEW_SECS: u64 = 5;

/// Pools whose CRUSH rule finds too few OSDs to serve any data, however many of them are up.
pub(crate) fn pools_without_osds(vmid: u32, facts: &ClusterFacts) -> Vec<Finding> {
    let mut by_pool: BTreeMap<&str, (&HeaderPlacement, &PoolSpread)> = BTreeMap::new();
    for placement in &facts.header_placements {
        if let Some(spread) = spread_too_thin(placement) {
            by_pool.entry(&placement.image.pool).or_insert((placement, spread));
        }
    }
    let explain = |(pool, (placement, spread))| {
        let finding = too_few_osds(vmid, pool, placement, spread);
        // The advice to add OSDs could make somebody wipe the disks that have the data.
        if facts.has_no_osd() { finding.advised(&Advice::MonitorsPerhapsNew) } else { finding }
    };
    by_pool.into_iter().map(explain).collect()
}

/// Whether [`pools_without_osds`] says why nothing in a pool answers.
pub(crate) fn lacks_osds_by_rule(facts: &ClusterFacts, pool: &str) -> bool {
    let mut own = facts.header_placements.iter().filter(|placement| placement.image.pool == pool);
    own.any(|placement| spread_too_thin(placement).is_some())
}

/// How the image's pool spreads its copies, if that leaves the image without enough OSDs. Data that
/// is older than the rule may still be served by the OSDs that have it.
fn spread_too_thin(placement: &HeaderPlacement) -> Option<&PoolSpread> {
    let spread = placement.spread.as_ref()?;
    let is_too_thin = spread.buckets < spread.min_size && placement.osds.len() < spread.min_size;
    is_too_thin.then_some(spread)
}

fn too_few_osds(
    vmid: u32,
    pool: &str,
    placement: &HeaderPlacement,
    spread: &PoolSpread,
) -> Finding {
    let PoolSpread { size, min_size, rule, root, device_class, bucket, buckets, left_out, osds } =
        spread;
    let class = device_class.as_ref().map_or_default(|class| format!(" of class {class}"));
    let are_osds = bucket == "osd";
    let plural = if *buckets == 1 { "" } else { "s" };
    let choices = match class.as_str() {
        _ if are_osds => format!("{buckets} OSD{plural}{class}"),
        "" => format!("{buckets} {bucket}{plural}"),
        _ => format!("{buckets} {bucket}{plural} with OSDs{class}"),
    };
    let detail = format!(
        "pool {pool} keeps {size} copies, each on another {bucket}, and needs {min_size} of them; \
            its rule `{rule}` can choose from {choices}; placement group {} has {}; \
            the monitors answer",
        placement.group,
        listed_osds(&placement.osds),
    );
    let wanted = if are_osds { format!("{size} OSDs") } else { format!("{size} {bucket}s") };
    let pool = pool.to_owned();
    if *osds == 0 && device_class.is_some() {
        let finding = Finding::of(Variant::NoOsdForPool { pool, class }, detail);
        return finding.commands([Command::words("ceph osd tree")]);
    }
    if *left_out > 0 {
        let found = format!("its CRUSH rule can use {buckets} of {}", buckets + left_out);
        let finding = Finding::of(Variant::OsdsLeftOut { pool, wanted, found }, detail);
        return finding.commands([Command::words("ceph osd tree")]);
    }
    if bucket == "host" && *buckets == 1 && osds >= min_size {
        let create = Command::words("ceph osd crush rule create-replicated per-osd");
        let create = create.names([root, "osd"].into_iter().chain(device_class.as_deref()));
        let set = Command::words("ceph osd pool set").names([&pool, "crush_rule", "per-osd"]);
        let finding = Finding::of(Variant::SingleHostForPool { pool, wanted }, detail);
        return finding.steps(vmid, [create, set]);
    }
    let found = match buckets {
        _ if are_osds => format!("its rule finds {buckets}"),
        0 => "none has OSDs".to_owned(),
        1 => "only 1 has OSDs".to_owned(),
        several => format!("only {several} have OSDs"),
    };
    Finding::of(Variant::TooFewHostsForPool { pool, wanted, found }, detail)
}

fn listed_osds(osds: &[String]) -> String {
    if osds.is_empty() { "no OSD".to_owned() } else { osds.join(", ") }
}

/// An image that does not answer, and what is known of its cluster.
#[derive(Clone, Copy)]
pub(crate) struct SilentImage<'a> {
    pub facts: &'a ClusterFacts,
    pub daemons: DaemonManagement,
    pub image: &'a Spec,
    /// The error from opening it.
    pub failure: &'a Failure,
}

impl SilentImage<'_> {
    /// Explains why the image does not answer, or returns `None` if its pool's placement groups
    /// already do.
    pub(crate) fn why(self) -> Option<Finding> {
        let finding = self.by_named_osds().or_else(|| self.without_culprit())?;
        Some(with_clock_skew(with_noup(finding, self.facts), self.facts))
    }

    fn placement(&self) -> Option<&HeaderPlacement> {
        self.facts.header_placements.iter().find(|placement| placement.image == *self.image)
    }

    /// The OSDs of the image's placement group that failed their probes. `None` unless each of
    /// them was probed.
    fn silent_in_group(&self) -> Option<&[SilentOsd]> {
        self.placement()?.silent.as_deref()
    }

    /// The OSDs of the whole cluster that failed their probes.
    fn silent_anywhere(&self) -> &[SilentOsd] {
        self.facts.known_osds().map_or(&[], |osds| &osds.silent)
    }

    /// Returns the error from opening the image, and where the image is.
    fn failure_and_place(&self) -> String {
        let failure = self.failure;
        let Some(HeaderPlacement { object, group, osds, .. }) = self.placement() else {
            return failure.to_string();
        };
        format!("{failure}; {object} is in placement group {group}, on {}", listed_osds(osds))
    }

    fn finding(&self, evidence: &str) -> Finding {
        let detail = format!("{evidence}; the monitors answer; {}", self.failure_and_place());
        Finding::new(Code::OsdsSilent, detail).fixed_by(RemedyKind::Wait)
    }

    /// Returns the finding if there is evidence against particular OSDs.
    pub(crate) fn by_named_osds(self) -> Option<Finding> {
        let osds = self.facts.known_osds();
        let in_group = self.silent_in_group();
        if let Some(finding) = osds.and_then(|osds| unfound_object(self, osds)) {
            return Some(finding);
        }
        if !self.placement().is_some_and(lacks_osds)
            && let Some(finding) = in_group.and_then(|silent| failed_probes(self, silent))
        {
            return Some(finding);
        }
        osds.and_then(|osds| osds_down(self, osds))
            .or_else(|| failed_probes(self, in_group.unwrap_or(self.silent_anywhere())))
            .or_else(|| osds_offer_no_mode(self, osds?))
    }

    fn without_culprit(self) -> Option<Finding> {
        let Self { facts, image, .. } = self;
        if activating::is_stuck(facts, &image.pool, true) || has_lost_groups(facts, &image.pool) {
            return None;
        }
        let has_osds = self.placement().is_some_and(|placement| !placement.osds.is_empty());
        if has_osds && self.silent_in_group().is_some() {
            let mut finding = self.finding(
                "the image does not answer, although each OSD of its placement group accepts \
                    connections",
            );
            let others = described_probes(self.silent_anywhere());
            if !others.is_empty() {
                finding.detail += &format!("; outside that group: {}", others.join("; "));
            }
            return Some(finding.listing(&others, "; ").told_as(Variant::NoOsdSilent));
        }
        let seen = self.failure_and_place();
        if let Some(unanswered) = unanswered_by_monitors(facts) {
            let detail = format!("requests to the monitors time out; {unanswered}; {seen}");
            let advice = Advice::CheckSlowMonitors.text();
            return Some(Finding::of(Variant::MonitorsTimeOut { advice }, detail));
        }
        let evidence = "requests for the image are not answered, although the monitors answer";
        Some(Finding::of(Variant::ImageSilent, format!("{evidence}; {seen}")))
    }
}

/// Returns the first question that the monitors did not answer in time. The blocklist and the
/// health are asked for at once, so that they cannot just have come too late in the survey.
fn unanswered_by_monitors(facts: &ClusterFacts) -> Option<&Failure> {
    let failures = [facts.blocklist.failure(), facts.health.failure()];
    failures.into_iter().flatten().find(|failure| failure.is_timeout())
}

/// Puts the clocks first if they are far apart. OSDs then get no valid keys, and starting them does
/// not help.
fn with_clock_skew(mut finding: Finding, facts: &ClusterFacts) -> Finding {
    let Some(ClockSkew { monitor, seconds }) = &facts.clock_skew else { return finding };
    if *seconds < HARMFUL_SKEW_SECS {
        return finding;
    }
    let skew = shown_duration(*seconds);
    finding.detail = format!(
        "MON_CLOCK_SKEW: the clock of mon.{monitor} differs from the leading monitor's by \
            {seconds} s; {}",
        finding.detail
    );
    let advice = match unanswered_by_monitors(facts) {
        Some(_) => Advice::CheckSlowMonitors.text(),
        None => finding.remedy.text.clone(),
    };
    // The advice may still end with the steps for the OSDs.
    let safe = finding.remedy.safe;
    finding = finding.told_as(Variant::ClocksApart { skew, advice });
    finding.remedy.safe = safe;
    finding
}

/// Whether the finding about the pool's inactive groups stops the start, and explains that their
/// data may be on no OSD.
fn has_lost_groups(facts: &ClusterFacts, pool: &str) -> bool {
    match (facts.inactive_pool(pool), facts.known_osds()) {
        (Some(found), Some(osds)) => {
            !found.is_early && osds.may_have_lost_groups(found.known_cause())
        }
        _ => false,
    }
}

/// Whether the image's placement group has too few OSDs to serve requests.
fn lacks_osds(placement: &HeaderPlacement) -> bool {
    placement.spread.as_ref().is_some_and(|spread| placement.osds.len() < spread.min_size)
}

/// The last writes of an object are on an OSD that is down, and Ceph lets every request for the
/// object wait until it is back.
fn unfound_object(silent: SilentImage<'_>, osds: &Osds) -> Option<Finding> {
    let HeaderPlacement { group, .. } = silent.placement().filter(|placement| placement.unfound)?;
    let commands = ["ceph health detail", "ceph osd tree"].map(Command::words);
    let until = match osds.down.as_slice() {
        [] => {
            let evidence =
                format!("placement group {group} has unfound objects, and no OSD is down");
            let variant = Variant::ObjectUnfoundAllUp { group: group.clone() };
            return Some(
                silent.finding(&evidence).told_as(variant).commands([commands[0].clone()]),
            );
        }
        [one] => format!("{one} is back"),
        several => format!("one of these OSDs is back: {}", first_few(several, ", ")),
    };
    let evidence =
        format!("placement group {group} has unfound objects; down: {}", osds.down.join(", "));
    let variant = Variant::ObjectUnfound { until, start: silent.daemons.start_osds() };
    Some(silent.finding(&evidence).listing(&osds.down, ", ").told_as(variant).commands(commands))
}

/// While fewer than half of the OSDs are down the others take their place, unless the image's own
/// placement group lacks too many.
fn osds_down(silent: SilentImage<'_>, osds: &Osds) -> Option<Finding> {
    let Osds { all, down, .. } = osds;
    if down.is_empty() || 2 * down.len() < *all && !silent.placement().is_some_and(lacks_osds) {
        return None;
    }
    let how_many = match down.len() {
        1 if *all == 1 => "the only OSD is".to_owned(),
        1 => format!("1 of {all} OSDs is"),
        several => format!("{several} of {all} OSDs are"),
    };
    let evidence = format!("{} of {all} OSDs are down: {}", down.len(), down.join(", "));
    let variant = Variant::OsdsDown { how_many, start: silent.daemons.start_osds() };
    let finding = silent.finding(&evidence).listing(down, ", ").told_as(variant);
    Some(finding.commands([Command::words("ceph osd tree")]))
}

/// Reports OSDs that the monitors list as up, but that do not answer this node. `failed` are those
/// of the image's placement group if all of its OSDs were probed, or else those of the cluster.
fn failed_probes(silent: SilentImage<'_>, failed: &[SilentOsd]) -> Option<Finding> {
    if failed.is_empty() {
        return None;
    }
    let others = silent.silent_anywhere().iter();
    let further = others.filter(|other| failed.iter().all(|one| one.osd != other.osd));
    let all: Vec<SilentOsd> = failed.iter().chain(further).cloned().collect();
    let probes = described_probes(&all);
    let finding = silent.finding(&probes.join("; ")).listing(&probes, "; ");
    let finding = match failed {
        [one] if silent.silent_in_group().is_some() => {
            of_one_osd(finding, one, all.len() == 1, silent.daemons)
        }
        _ => finding.told_as(Variant::OsdsOutOfReach),
    };
    Some(with_nodown(finding, silent.facts))
}

/// Names the only OSD of the image's group that failed its probe. `is_alone` says that no other OSD
/// of the cluster did.
fn of_one_osd(
    finding: Finding,
    silent: &SilentOsd,
    is_alone: bool,
    daemons: DaemonManagement,
) -> Finding {
    let osd = silent.osd.clone();
    let number = osd.trim_start_matches("osd.").split(' ').next().unwrap_or_default().to_owned();
    match silent.probe.answer {
        ProbeAnswer::Silence if is_alone => {
            let ask = Command::words("ceph osd ok-to-stop").arg(&number);
            let restart = daemons.restart_osd(number.clone());
            finding.told_as(Variant::WaitsForOsd { osd, number, restart }).commands([ask])
        }
        ProbeAnswer::Silence => finding.told_as(Variant::OsdsOutOfReach),
        // This node cannot tell a dead OSD from one that only it cannot reach.
        _ => {
            let status = daemons.status_of_osd(&number);
            finding.told_as(Variant::OsdOutOfReach { osd, number, status })
        }
    }
}

fn described_probes(silent: &[SilentOsd]) -> Vec<String> {
    silent.iter().map(|SilentOsd { osd, probe }| format!("{osd}: {probe}")).collect()
}

fn osds_offer_no_mode(silent: SilentImage<'_>, osds: &Osds) -> Option<Finding> {
    let mode = osds.only_mode.as_ref()?;
    let evidence = format!(
        "the OSDs accept connections, but this node only accepts the mode `{mode}` \
            (`ms_client_mode`)"
    );
    Some(silent.finding(&evidence).told_as(Variant::OsdsOfferNoMode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    /// Five OSDs on five hosts; the image is on the first three.
    fn facts(change: Value) -> ClusterFacts {
        let placement = json!({
            "image": { "pool": "vms", "namespace": null, "image": "vm-1-disk-0" },
            "object": "rbd_id.vm-1-disk-0", "group": "2.1f",
            "osds": ["osd.0 on pve1", "osd.1 on pve2", "osd.2 on pve3"],
            "spread": { "size": 3, "min_size": 2, "rule": "replicated_rule", "root": "default",
                "bucket": "host", "buckets": 5, "osds": 5 },
        });
        let unknown = json!({ "unknown": { "what": "x", "message": "y" } });
        let mut facts = json!({
            "fsid": "f", "blocklist": unknown, "health": unknown, "default_features": unknown,
            "blocklist_expire_seconds": unknown, "osds": { "known": { "all": 5 } },
            "header_placements": [placement],
        });
        merge(&mut facts, change);
        from_value(facts).unwrap()
    }

    fn merge(into: &mut Value, change: Value) {
        match (into, change) {
            (Value::Object(into), Value::Object(change)) => {
                for (key, value) in change {
                    merge(into.entry(key).or_insert(Value::Null), value);
                }
                into.retain(|_, value| !value.is_null());
            }
            (Value::Array(into), change @ Value::Object(_)) => merge(&mut into[0], change),
            (into, change) => *into = change,
        }
    }

    fn why(change: Value) -> Finding {
        let image = Spec { pool: "vms".into(), namespace: None, image: "vm-1-disk-0".into() };
        let (facts, failure) = (&facts(change), &Failure::errno("open", 110));
        SilentImage { facts, daemons: DaemonManagement::OfProxmoxVe, image: &image, failure }
            .why()
            .unwrap()
    }

    #[test]
    fn an_osd_is_only_blamed_if_it_was_asked_itself() {
        let osds = |osds: Value| {
            let mut known = json!({ "all": 5, "down": [], "silent": [], "noup": false,
                "only_mode": null });
            merge(&mut known, osds);
            json!({ "osds": { "known": known } })
        };
        let group = |osds: &[&str], unfound: bool, down: &[&str]| {
            json!({ "osds": { "known": { "all": 5, "down": down } },
                "header_placements": [{
                    "image": { "pool": "vms", "namespace": null, "image": "vm-1-disk-0" },
                    "object": "o", "group": "2.1f", "osds": osds, "unfound": unfound,
                    "spread": { "size": 3, "min_size": 2, "rule": "r", "root": "default",
                        "bucket": "host", "buckets": 5, "osds": 5 },
                }] })
        };
        let silent = |osd: &str| {
            json!([{ "osd": osd, "knock": { "address": "10.0.0.1:6800", "asked": "any",
                "answer": "silence" } }])
        };
        let probed = |mut change: Value, silent: Value| {
            change["header_placements"] = json!({ "silent": silent });
            change
        };
        let refused = |osd: &str| {
            json!([{ "osd": osd, "knock": { "address": "10.0.0.1:6800", "asked": "any",
                "answer": { "failed": Failure::errno("connect", 111) } } }])
        };
        let (first, replica, far) = ("osd.0 on pve1", "osd.2 on pve3", "osd.4 on pve5");
        let nodown = json!({ "health": { "unknown": null, "known": { "status": "HEALTH_WARN",
            "checks": [["OSDMAP_FLAGS", "nodown,noout flag(s) set"]] } } });
        let two = json!([silent(first)[0], refused(replica)[0]]);
        let both = ["osd.0 on pve1", "osd.1 on pve2"];
        for (change, row, words) in [
            (json!({}), "ImageSilent", "but the image does not"),
            (probed(json!({}), json!([])), "NoOsdSilent", "not known which"),
            (probed(osds(json!({ "silent": silent(far) })), json!([])), "NoOsdSilent", ""),
            (probed(json!({}), silent(first)), "WaitsForOsd", first),
            (probed(json!({}), silent(replica)), "WaitsForOsd", replica),
            (probed(json!({}), refused(replica)), "OsdOutOfReach", replica),
            (probed(nodown, refused(replica)), "OsdsKeptUp", replica),
            // No restart while another OSD may be dead and still marked up.
            (probed(json!({}), two), "OsdsOutOfReach", ""),
            (probed(osds(json!({ "silent": refused(far) })), silent(first)), "OsdsOutOfReach", ""),
            (osds(json!({ "silent": silent(first) })), "OsdsOutOfReach", ""),
            (osds(json!({ "silent": silent("osd.4 on pve5") })), "OsdsOutOfReach", ""),
            // One of five is down, and others have taken its place.
            (probed(osds(json!({ "down": [far] })), json!([])), "NoOsdSilent", ""),
            (osds(json!({ "only_mode": "secure" })), "OsdsOfferNoMode", ""),
            (osds(json!({ "activating": 3 })), "ImageSilent", "but the image does not"),
            // Two of five are down, and the image is on these two.
            (group(&["osd.2 on pve3"], false, &both), "OsdsDown", "2 of 5 OSDs are down"),
            (
                group(&["osd.2 on pve3"], true, &both[..1]),
                "ObjectUnfound",
                "until osd.0 on pve1 is",
            ),
            (group(&["osd.2 on pve3"], true, &both), "ObjectUnfound", "one of these OSDs is back"),
            (json!({ "header_placements": [] }), "ImageSilent", "but the image does not"),
        ] {
            let finding = why(change.clone());
            assert_eq!(finding.remedy.row, row, "{change}");
            assert!(finding.summary.contains(words), "{}", finding.summary);
        }
    }

    #[test]
    fn a_pools_rule_is_only_blamed_where_the_image_lacks_osds() {
        let told = |osds: &[&str], spread: Value| {
            let findings = pools_without_osds(
                516,
                &facts(json!({ "header_placements": {
                "osds": osds, "spread": spread } })),
            );
            findings.into_iter().map(|finding| finding.summary).collect::<Vec<_>>().concat()
        };
        let one = ["osd.0 on pve1"];
        let racks = json!({ "bucket": "rack", "buckets": 0 });
        assert!(told(&one, racks).contains("wants copies on 3 racks, but none has OSDs"));
        let host = json!({ "buckets": 1, "osds": 1 });
        assert!(told(&one, host.clone()).contains("3 hosts, but only 1 has OSDs"));
        // What was written before the rule is still where it was.
        assert_eq!(told(&["osd.0 on pve1", "osd.1 on pve1"], host), "");
        assert_eq!(told(&one, json!({})), "", "the others are down");
    }
}
