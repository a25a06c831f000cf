//! `doctor` checks of the RBD storages: whether they are reachable and their users have the
//! required caps.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::access::connection_failure::Attempt;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::caps::{ALL, caps_command, caps_template, may_blocklist, template_remark};
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::osd_caps::{PoolAndNamespace, may};
use crate::facts::pve::connection::rbd_arguments;
use crate::rbd::findings::guard::rechecked;
use crate::rbd::findings::{Advice, Code, Severity, ShellLine};
use crate::read::ceph::pool_images::Unlisted;
use crate::tools::doctor::diagnose::keys::{self, user_of};
use crate::tools::doctor::diagnose::{DoctorCheck, SOURCE, route};
use crate::tools::doctor::facts::{DoctorFacts, StorageCheck};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn checks(facts: &DoctorFacts) -> Vec<DoctorCheck> {
    let dropped = facts.dropped.iter().map(|note| {
        let detail = format!("{}:{}: {}", note.file, note.line, note.text);
        let name = note.file.rsplit('/').next().unwrap_or_default();
        DoctorCheck::warn(name, detail).remedy_of(Code::StorageLineDropped)
    });
    dropped.chain(of_storages(facts)).collect()
}

fn of_storages(facts: &DoctorFacts) -> Vec<DoctorCheck> {
    let storages = match &facts.storages {
        Reading::Known(storages) => storages,
        Reading::Unknown(failure) => {
            return vec![DoctorCheck::unknown("storages", failure.to_string())];
        }
    };
    if storages.is_empty() {
        let detail = format!("storage.cfg has no rbd storage for {}", facts.node);
        return vec![DoctorCheck::ok("storages", detail)];
    }
    let of_storage = |storage| {
        [
            Some(reach(storage)),
            packets(storage),
            listing(storage),
            keys::check(facts, storage),
            keys::of_qemu(storage),
            user(storage),
        ]
        .map(|check| Some(directed(storage, check?)))
    };
    let mut checks: Vec<DoctorCheck> = storages.iter().flat_map(of_storage).flatten().collect();
    checks.extend(expiry(storages));
    checks.extend(health(storages));
    checks
}

/// Directs the commands that a remedy names between backticks to the storage's cluster. A remedy
/// may be a line to paste, so remarks go to the detail.
fn directed(storage: &StorageCheck, mut check: DoctorCheck) -> DoctorCheck {
    if let Some(remedy) = &mut check.remedy {
        check.detail += &route(storage).direct(remedy, &mut []);
    }
    check
}

/// Checks that images can be looked up in the storage's pool.
fn reach(storage: &StorageCheck) -> DoctorCheck {
    let id = &storage.section.id;
    let name = format!("storage:{id}");
    let who = format!("client.{}", user_of(storage));
    let pool = &storage.section.pool;
    let fail = |detail: String| DoctorCheck::fail(&name, detail);
    let list = Advice::Inspect { command: rbd(storage, &["ls"]) };
    let template = Advice::CompareAndReplaceCaps {
        command: route(storage).display(caps_template(user_of(storage), [&storage.section])),
        compare: template_remark(user_of(storage)),
    };
    let (cluster, reading) = match &storage.cluster {
        Reading::Known(known) => known,
        Reading::Unknown(failure) => return unreached(storage, name, failure),
    };
    match reading {
        ImageReading::ImageMissing
        | ImageReading::NameLost(_)
        | ImageReading::InTrash(_)
        | ImageReading::Found(_) => {
            DoctorCheck::ok(&name, format!("{who} can access the pool {pool}"))
        }
        ImageReading::PoolMissing if cluster.has_no_osd() => {
            fail(format!("the cluster has no pool {pool}, and no OSD"))
                .remedy(&Advice::MonitorsPerhapsNew)
                .unless_explained(storage, Code::PoolMissing)
        }
        ImageReading::PoolMissing => fail(format!("the cluster has no pool {pool}"))
            .remedy_of(Code::PoolMissing)
            .unless_explained(storage, Code::PoolMissing),
        ImageReading::PoolErasureCoded => {
            fail(format!("the pool {pool} is erasure coded, so it can hold no image"))
                .remedy_of(Code::PoolErasureCoded)
                .unless_explained(storage, Code::PoolErasureCoded)
        }
        ImageReading::NamespaceMissing => {
            let namespace = storage.section.namespace.clone().unwrap_or_default();
            let command = rbd(storage, &["namespace", "create"]);
            fail(format!("the pool {pool} has no namespace {namespace}"))
                .remedy(&Advice::CreateNamespace { command })
                .unless_explained(storage, Code::NamespaceMissing)
        }
        ImageReading::Unknown(failure) | ImageReading::ParentMissing(failure) => {
            let place = PoolAndNamespace { pool, namespace: storage.section.namespace.as_deref() };
            let has_caps = storage.caps.known().and_then(|caps| may(caps, place, ALL));
            // `rbd ls` would hang too, and caps that name the pool need not be written again.
            let hangs = failure.is_timeout();
            let check = fail(format!("{who} connects, but cannot read the pool {pool}: {failure}"));
            match failure.is_refusal() {
                true if has_caps != Some(true) => {
                    check.remedy(&template).unless_explained(storage, Code::RightsMissing)
                }
                false if !hangs => check.remedy(&list),
                _ => check.remedy(&Advice::CheckAllGuests),
            }
        }
    }
}

/// Checks that large packets reach all OSD hosts. Monitors answer and healthy images open even if
/// they do not.
fn packets(storage: &StorageCheck) -> Option<DoctorCheck> {
    let (_, size) = storage.lost.first()?;
    let hosts: Vec<String> = storage.lost.iter().map(|(host, _)| host.to_string()).collect();
    let hosts = hosts.join(", ");
    let detail = format!(
        "packets of {size} bytes do not reach these Ceph hosts, but small ones do: {hosts}; \
            guests hang when they need one of them"
    );
    let name = format!("network:{}", storage.section.id);
    let check = DoctorCheck::warn(name, detail);
    Some(check.remedy_of(Code::PacketsLost))
}

/// One image that cannot be opened hides all others from Proxmox VE.
fn listing(storage: &StorageCheck) -> Option<DoctorCheck> {
    /// The maximum number of images to list.
    const SHOWN: usize = 8;
    let Unlisted { message, images } = storage.unlisted.as_ref()?;
    let is_removed = |reading: &ImageReading| matches!(reading, ImageReading::InTrash(_));
    let why = |(name, reading): &(String, ImageReading)| match reading {
        ImageReading::Unknown(failure) | ImageReading::ParentMissing(failure) => {
            format!("{name}: {failure}")
        }
        _ if is_removed(reading) => format!("{name}: its removal was begun, but not finished"),
        _ => format!("{name}: it cannot be opened"),
    };
    let reasons: Vec<String> = images.iter().take(SHOWN).map(why).collect();
    let detail = format!(
        "Proxmox VE shows no image of this storage, since `rbd ls -l` fails ({message}): {}",
        reasons.join("; ")
    );
    let removed = images.iter().find(|(_, reading)| is_removed(reading));
    let remedy = match removed {
        Some((name, _)) => Advice::EndRemoval {
            name: name.clone(),
            command: rechecked(SOURCE, [rbd(storage, &["rm", name])]),
        },
        None => Advice::CheckGuestOfImage,
    };
    Some(DoctorCheck::warn(format!("listing:{}", storage.section.id), detail).remedy(&remedy))
}

/// Explains a failed connection in the same way as `check` does for a guest.
fn unreached(storage: &StorageCheck, name: String, failure: &Failure) -> DoctorCheck {
    let Some(connection) = &storage.connection else {
        return DoctorCheck::unknown(&name, failure.to_string());
    };
    let attempt = Attempt {
        source: SOURCE,
        storages: &storage.section.id,
        section: &storage.section,
        connection,
        keyring: storage.keyring.as_ref(),
        reachability: storage.reachability.as_ref(),
        failure,
    };
    let Finding { code, severity, summary, detail, remedy, .. } = attempt.why();
    let state = Some(if severity == Severity::Unknown { severity } else { Severity::Blocker });
    let check = DoctorCheck::new(&name, state, format!("{summary}: {detail}"));
    let check = match remedy.commands.is_empty() {
        true => check.remedy_text(remedy.text),
        false => check.remedy_lines(storage, remedy.commands, |line| line),
    };
    check.unless_explained(storage, code)
}

/// Checks that the storage's user may blocklist a dead client, which breaking its lock requires.
fn user(storage: &StorageCheck) -> Option<DoctorCheck> {
    storage.cluster.known()?;
    let name = format!("caps:{}", storage.section.id);
    let user = user_of(storage);
    let unknown = |why: &str| {
        let detail = format!(
            "it is not known whether client.{user} is allowed to break stale \
            locks: {why}"
        );
        let get = Command::new("ceph").args(["auth", "get", &format!("client.{user}")]);
        let advice = |command| Advice::Inspect { command }.text();
        DoctorCheck::unknown(&name, detail).remedy_lines(storage, vec![get.into()], advice)
    };
    let caps = match &storage.caps {
        Reading::Known(caps) => caps,
        Reading::Unknown(failure) => return Some(unknown(&failure.to_string())),
    };
    Some(match may_blocklist(caps) {
        Some(true) => {
            DoctorCheck::ok(&name, format!("client.{user} is allowed to break stale locks"))
        }
        Some(false) => {
            let detail = format!(
                "client.{user} is not allowed to break the locks that a crashed node leaves \
                    behind: guests of that node will not start"
            );
            let replace = ShellLine::rechecked(SOURCE, [caps_command(user, caps)]);
            let advice = |command| Advice::ReplaceCaps { command }.text();
            DoctorCheck::fail(&name, detail).remedy_lines(storage, vec![replace], advice)
        }
        None => unknown(
            "one of its mon caps is limited to a network, or has a form that rbd-preflight does \
                not know",
        ),
    })
}

/// Checks that `rbd_blocklist_expire_seconds` is unset. Setting it keeps librbd from breaking
/// locks.
fn expiry(storages: &[StorageCheck]) -> Option<DoctorCheck> {
    let name = "blocklist-expiry";
    let mut set = Vec::new();
    let mut removals = BTreeSet::new();
    let mut unknown = None;
    let mut known = clusters(storages).peekable();
    known.peek()?;
    for (storage, facts) in known {
        match &facts.blocklist_expire_seconds {
            Reading::Known(0) => {}
            Reading::Known(seconds) => {
                set.push(format!("{} ({seconds})", storage.section.id));
                let conf = match storage.connection.as_ref().filter(|it| it.mon_host.is_some()) {
                    Some(external) => external.conf.as_deref().unwrap_or("/etc/ceph/ceph.conf"),
                    None => "/etc/pve/ceph.conf",
                };
                let remove = Command::words("ceph config rm client rbd_blocklist_expire_seconds");
                let (command, conf) = (route(storage).display(remove), quoted(conf));
                removals.insert(Advice::RemoveBlocklistExpiry { command, conf }.text());
            }
            Reading::Unknown(failure) => unknown = Some(failure.to_string()),
        }
    }
    Some(match (set.is_empty(), unknown) {
        (false, _) => {
            let detail = format!(
                "rbd_blocklist_expire_seconds is set for {}, so no stale lock can be broken (Ceph \
                    tracker 54613)",
                set.join(", ")
            );
            DoctorCheck::fail(name, detail).remedy_text(Vec::from_iter(removals).join("; "))
        }
        (true, Some(failure)) => DoctorCheck::unknown(name, failure),
        (true, None) => DoctorCheck::ok(name, "rbd_blocklist_expire_seconds is not set"),
    })
}

fn clusters(storages: &[StorageCheck]) -> impl Iterator<Item = (&StorageCheck, &ClusterFacts)> {
    storages.iter().filter_map(|storage| Some((storage, &storage.cluster.known()?.0)))
}

/// Reports each cluster's health status once.
fn health(storages: &[StorageCheck]) -> Vec<DoctorCheck> {
    let mut by_cluster = BTreeMap::new();
    for (storage, facts) in clusters(storages) {
        let (ids, ..) = by_cluster.entry(&facts.fsid).or_insert((Vec::new(), storage, facts));
        ids.push(storage.section.id.as_str());
    }
    let all = by_cluster.into_values();
    all.map(|(ids, first, facts)| of_cluster(&ids.join(", "), first, facts)).collect()
}

fn of_cluster(ids: &str, first: &StorageCheck, facts: &ClusterFacts) -> DoctorCheck {
    let name = format!("health:{}", facts.fsid);
    let health = match &facts.health {
        Reading::Known(health) => health,
        Reading::Unknown(failure) => {
            return DoctorCheck::unknown(name, format!("{failure} (storage {ids})"));
        }
    };
    let summaries: Vec<String> =
        health.checks.iter().map(|(code, summary)| format!("; {code}: {summary}")).collect();
    let detail = format!("{} (storage {ids}){}", health.status, summaries.concat());
    let show =
        Advice::Inspect { command: route(first).display(Command::words("ceph health detail")) };
    match health.status.as_str() {
        "HEALTH_OK" => DoctorCheck::ok(name, detail),
        _ if health.is_error() => DoctorCheck::fail(name, detail).remedy(&show),
        _ => DoctorCheck::warn(name, detail).remedy(&show),
    }
}

/// A command line with PVE's arguments for this storage.
fn rbd(storage: &StorageCheck, arguments: &[&str]) -> String {
    let options =
        storage.connection.as_ref().map(|connection| rbd_arguments(&storage.section, connection));
    Command::new("rbd").args(options.unwrap_or_default()).args(arguments).display()
}
