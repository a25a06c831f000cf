//! Findings about the Ceph clusters: connection, health checks and blocklist.

use crate::base::command::Command;
use crate::base::reading::Reading;
use crate::diagnose::access::connection_failure;
use crate::diagnose::clients::lock::needs_lock;
use crate::diagnose::finding::Finding;
use crate::diagnose::health::{inactive_groups, osd_flags, pool_availability, silent_osds};
use crate::facts::ceph::cluster::{ClusterFacts, FULL, Health, UNAVAILABLE};
use crate::facts::lock_owner::owner_without_watch;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::blocklist::BlocklistEntry;
use crate::rbd::findings::{Code, Severity, Variant};

/// Health checks under which some reads or writes hang (Ceph `doc/rados/operations/health-checks`).
/// Others do not stop them, not even those of a cluster in `HEALTH_ERR`: scrub errors, a failed
/// module of the manager, CephFS.
const IO_STOPPERS: [&str; 4] = ["PG_AVAILABILITY", "OBJECT_UNFOUND", "OSD_FULL", "POOL_FULL"];

/// Requests that a daemon has not answered for half a minute (`osd_op_complaint_time`).
const SLOW_OPS: &str = "SLOW_OPS";

fn stops_io((code, summary): &(String, String)) -> bool {
    match code.as_str() {
        // Under both `noup` and `nodown`, requests wait for every OSD that has restarted.
        "OSDMAP_FLAGS" => {
            summary.contains("pause")
                || summary.contains("full")
                || summary.contains("noup") && summary.contains("nodown")
        }
        // A monitor's slow ops are not guest I/O.
        SLOW_OPS => summary.contains("osd."),
        code => IO_STOPPERS.contains(&code),
    }
}

pub fn findings(survey: &Survey) -> Vec<Finding> {
    let vmid = survey.guest.vmid;
    let dropped = survey.storages.values().filter_map(|storage| {
        let finding = connection_failure::monhost_dropped(vmid, &storage.section)?;
        Some(Finding { storages: vec![storage.section.id.clone()], ..finding })
    });
    let of_clusters = survey.clusters.iter().enumerate().flat_map(|(index, cluster)| {
        let storages = survey.storages.values().filter(|storage| storage.cluster == index);
        let storages: Vec<&StorageFacts> = storages.collect();
        let names: Vec<String> =
            storages.iter().map(|storage| storage.section.id.clone()).collect();
        let findings: Vec<Finding> = match (cluster, storages.first()) {
            (_, None) => Vec::new(),
            (Reading::Known(facts), _) => {
                let full = pool_availability::full(survey, facts, &names);
                let inactive = inactive_groups::finding(survey, facts, &names);
                let service: Vec<Finding> = pool_availability::paused(facts)
                    .map(|paused| osd_flags::with_noup(paused, facts))
                    .into_iter()
                    .chain(full)
                    .chain(inactive)
                    .collect();
                let answers = answers(survey, facts, &names, &service);
                let service =
                    service.into_iter().chain(silent_osds::pools_without_osds(vmid, facts));
                answers.into_iter().chain(service).chain(shut_out(facts)).collect()
            }
            // The storages share one connection, so the first stands for all of them.
            (Reading::Unknown(failure), Some(first)) => {
                let source = format!("check {vmid}");
                vec![connection_failure::attempt(&source, first, &names.join(", "), failure).why()]
            }
        };
        findings.into_iter().map(move |finding| Finding { storages: names.clone(), ..finding })
    });
    dropped.chain(of_clusters).collect()
}

/// Whether librbd has to break a lock on these storages. krbd breaks one whatever the option says.
fn lock_to_break(survey: &Survey, storages: &[String]) -> bool {
    let here = |disk: &&DiskFacts| {
        storages.contains(&disk.disk.storage) && disk.disk.access != RbdDriver::Krbd
    };
    survey
        .disks
        .iter()
        .filter(here)
        .any(|disk| owner_without_watch(disk).is_some() && needs_lock(survey, disk))
}

fn shut_out(facts: &ClusterFacts) -> Option<Finding> {
    let BlocklistEntry { address, until, range } = facts.node_entry()?;
    let own = facts.own_addresses.join(", ");
    let detail = format!("{address} until {until}; this node's clients use that address ({own})");
    let finding = Finding::new(Code::NodeBlocklisted, detail)
        .commands([Command::words("ceph osd blocklist ls")]);
    Some(if *range { finding.told_as(Variant::NodeInBlocklistedRange) } else { finding })
}

/// Findings about a cluster that answers, besides those of `service`.
fn answers(
    survey: &Survey,
    facts: &ClusterFacts,
    storages: &[String],
    service: &[Finding],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Reading::Known(health) = &facts.health {
        let is_reported = |code| service.iter().any(|finding| finding.code == code);
        let full: &[&str] = if is_reported(Code::ClusterFull) { &FULL } else { &[] };
        let inactive: &[&str] =
            if is_reported(Code::PlacementGroupsInactive) { &[UNAVAILABLE] } else { &[] };
        let paused: &[&str] =
            if is_reported(Code::ClusterPaused) { &["OSDMAP_FLAGS"] } else { &[] };
        let slow: &[&str] = if inactive_groups::has_stuck_groups(survey, facts, storages) {
            &[SLOW_OPS]
        } else {
            &[]
        };
        let is_spared = inactive_groups::are_only_other_pools_inactive(survey, facts);
        let finding = unhealthy(health, &[full, inactive, paused, slow].concat(), is_spared);
        // The findings about a pause, inactive groups and silent images name `noup` themselves.
        let names_flag = facts.has_flag("nodown")
            && !is_reported(Code::PlacementGroupsInactive)
            && !is_reported(Code::ClusterPaused)
            && survey.disks.iter().all(|disk| disk.failure().is_none());
        findings.extend(finding.map(|finding| match finding.severity {
            Severity::Warning if names_flag => osd_flags::with_noup(finding, facts),
            _ => finding,
        }));
    }
    if let Reading::Known(seconds @ 1..) = facts.blocklist_expire_seconds {
        let severity =
            if lock_to_break(survey, storages) { Severity::Blocker } else { Severity::Warning };
        let option = "rbd_blocklist_expire_seconds";
        let detail = format!("{option} = {seconds}");
        let remove = |section| Command::words("ceph config rm").args([section, option]);
        let finding = Finding::new(Code::BlocklistExpireSet, detail).severity(severity);
        findings.push(finding.commands(["global", "client"].map(remove)));
    }
    findings
}

/// The OSDs in `3 slow ops, oldest one blocked for 40 sec, daemons [osd.0,osd.1] have slow ops.`
fn osds_in(summary: &str) -> String {
    let words = summary.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    let osds = words.map(|word| word.trim_end_matches('.')).filter(|word| word.starts_with("osd."));
    osds.collect::<Vec<_>>().join(", ")
}

/// Reports the health status: a warning if a check can stall I/O, otherwise a note. `elsewhere`
/// lists the checks that have their own findings. `is_spared` says that no inactive placement group
/// is the guest's.
fn unhealthy(health: &Health, elsewhere: &[&str], is_spared: bool) -> Option<Finding> {
    let checks = health.checks.iter().filter(|(code, _)| !elsewhere.contains(&code.as_str()));
    let checks: Vec<(String, String)> = checks.cloned().collect();
    if health.status == "HEALTH_OK" || checks.is_empty() && !elsewhere.is_empty() {
        return None;
    }
    let list = |checks: &mut dyn Iterator<Item = &(String, String)>| {
        checks.map(|(code, summary)| format!("{code}: {summary}")).collect::<Vec<_>>().join("; ")
    };
    let relevant = checks.iter().filter(|(code, _)| !(is_spared && code == UNAVAILABLE));
    let stoppers: Vec<&(String, String)> = relevant.filter(|check| stops_io(check)).collect();
    let slow = match stoppers.as_slice() {
        [(code, summary)] if code == SLOW_OPS => Some(Variant::SlowOsds { osds: osds_in(summary) }),
        _ => None,
    };
    let stopping = list(&mut stoppers.into_iter());
    let is_note = stopping.is_empty() || health.only_keys();
    let shown = if stopping.is_empty() { list(&mut checks.iter()) } else { stopping };
    let finding = Finding::new(Code::ClusterHealth, format!("{}: {shown}", health.status))
        .commands([Command::words("ceph health detail")]);
    let finding = match slow {
        Some(variant) => finding.told_as(variant),
        None => finding,
    };
    let finding = if is_note { finding.severity(Severity::Note) } else { finding };
    Some(if health.only_keys() { finding.told_as(Variant::InsecureKeys) } else { finding })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::ceph::cluster::InactivePool;
    use crate::samples::sample_survey;

    fn worst(inactive: Option<(&str, usize)>) -> Option<Severity> {
        let mut survey = serde_json::to_value(sample_survey()).unwrap();
        let pool = |(pool, count): (&str, usize)| {
            let groups = vec!["pg 9.0 is down".to_owned()];
            Reading::Known(vec![InactivePool {
                pool: pool.to_owned(),
                count,
                groups,
                cause: None,
                is_early: false,
            }])
        };
        let cluster = &mut survey["clusters"][0]["known"];
        cluster["inactive_pools"] = serde_json::json!(inactive.map(pool));
        cluster["health"]["known"] = serde_json::json!({
            "status": "HEALTH_WARN", "checks": [[UNAVAILABLE, "Reduced data availability"]],
        });
        findings(&serde_json::from_value(survey).unwrap()).iter().map(|it| it.severity).max()
    }

    #[test]
    fn inactive_groups_are_a_note_only_if_all_are_known_to_be_in_other_pools() {
        assert_eq!(worst(Some(("unused", 49))), Some(Severity::Note));
        for inactive in [Some(("unused", 50)), Some(("vms", 1)), None] {
            assert_eq!(worst(inactive), Some(Severity::Warning), "{inactive:?}");
        }
    }
}
