//! Explains a failed connection to a storage's cluster by checking the steps in order: library,
//! this tool's options, ceph.conf, monitor list, name resolution, keyring, network, protocol, user.
//! The first step that failed is the cause, since the later ones were never tried.

use crate::base::command::Command;
use crate::base::reading::{Errno, Failure, Origin, Reading, is_not_permitted};
use crate::diagnose::finding::Finding;
use crate::diagnose::remedies::daemons::DaemonManagement;
use crate::facts::ceph::cluster::{NO_ANSWER, REFUSED};
use crate::facts::ceph::keyring::KeyType;
use crate::facts::ceph::mon_probe::{
    MonProbe, ProbeAnswer, Protocol, one_per_monitor, packet_header_size,
};
use crate::facts::ceph::mon_reachability::{
    Host, MonReachability, MonitorNames, ResolvedHost, as_pve_takes, is_closed_beside_msgr1,
};
use crate::facts::pve::connection::Connection;
use crate::facts::pve::keyring::{
    KeyringFacts, keyring_file, move_away, repair_command, rewrite_command,
};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::StorageFacts;
use crate::rbd::findings::guard::rechecked;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, ShellLine, Variant};
use std::fmt::Display;

/// A connection that failed, and all that is known of its steps.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    /// The command that prints the advice, and is run again to confirm it: `check 516`.
    pub source: &'a str,
    /// The ids of the storages that share the connection.
    pub storages: &'a str,
    pub section: &'a RbdStorage,
    pub connection: &'a Connection,
    pub keyring: Option<&'a KeyringFacts>,
    /// The results of probing the path to the monitors, or `None` if it was not probed.
    pub reachability: Option<&'a MonReachability>,
    pub failure: &'a Failure,
}

pub fn attempt<'a>(
    source: &'a str,
    storage: &'a StorageFacts,
    storages: &'a str,
    failure: &'a Failure,
) -> Attempt<'a> {
    let StorageFacts { section, connection, keyring, reachability, .. } = storage;
    Attempt {
        source,
        storages,
        section,
        connection,
        keyring: keyring.as_ref(),
        reachability: reachability.as_ref(),
        failure,
    }
}

impl Attempt<'_> {
    pub fn why(&self) -> Finding {
        let steps = [
            Self::library,
            Self::conf,
            Self::monitors,
            Self::names,
            Self::authentication,
            Self::keyring,
            Self::network,
            Self::user,
        ];
        steps.iter().find_map(|step| step(self)).unwrap_or_else(|| self.unknown())
    }

    fn found(&self, code: Code, detail: impl Display) -> Finding {
        Finding::new(code, format!("storage {}: {detail}", self.storages))
    }

    fn library(&self) -> Option<Finding> {
        match self.failure.origin {
            Origin::Library => Some(self.found(Code::LibraryMissing, self.failure)),
            Origin::Own => Some(self.not_asked(self.failure)),
            // librados can overrun its own timeout: it reconnects up to ten times if a monitor
            // accepts it and then advertises addresses other than the one it dialed.
            Origin::Late => Some(self.late()),
            Origin::Outside | Origin::Conf | Origin::Keyring => None,
        }
    }

    /// This tool's deadline has passed before Ceph's own. That stops no start, whatever the probes
    /// show.
    fn late(&self) -> Finding {
        if let Some(finding) = self.seen_at_monitors() {
            return finding.severity(Severity::Unknown);
        }
        let finding = Finding::new(Code::ClusterNotAsked, self.unreachable().detail);
        // Ceph contacts no monitor until it has resolved all their names.
        let names = self.unanswered_names();
        if !names.is_empty() {
            return finding.told_as(Variant::NamesNotResolvedInTime { names: names.join(", ") });
        }
        let probes = self.probes();
        // A monitor that cannot parse a user's caps accepts its key, and then drops its requests.
        if probes.iter().any(MonProbe::is_right) && self.connection.offers_key() {
            let user = format!("client.{}", self.connection.user);
            return finding.told_as(Variant::LoginNotFinishedInTime { user });
        }
        let reaches_none = probes.iter().all(|it| matches!(it.answer, ProbeAnswer::Failed(_)));
        match what_to_check(probes.iter(), self.daemons()) {
            Some(advice) if reaches_none => {
                finding.told_as(Variant::NoMonitorReachedInTime { advice })
            }
            _ => finding,
        }
    }

    /// Returns the monitors' names for which the resolver has given no answer.
    fn unanswered_names(&self) -> Vec<&str> {
        let Some(reachability) = self.reachability else { return Vec::new() };
        let mut names = Vec::new();
        for Host { name, found, .. } in &reachability.hosts {
            if matches!(found, ResolvedHost::NotNow(_)) && !names.contains(&name.as_str()) {
                names.push(name.as_str());
            }
        }
        names
    }

    /// A failure on this node, which says nothing about the cluster.
    fn not_asked(&self, failure: &Failure) -> Finding {
        let finding = self.found(Code::ClusterNotAsked, failure);
        match failure.errno.is_some_and(is_not_permitted) {
            true => finding.told_as(Variant::NeedsRoot),
            false => finding,
        }
    }

    fn conf(&self) -> Option<Finding> {
        if self.failure.origin != Origin::Conf {
            return None;
        }
        let conf = self.reachability.and_then(|reachability| reachability.conf.known());
        let junk = conf.and_then(|conf| Some((&conf.path, conf.junk?, conf.why.as_deref())));
        Some(match (junk, self.failure.errno) {
            (_, Some(libc::ENOENT)) => self.found(Code::CephConfMissing, self.failure),
            (_, Some(libc::EACCES)) => self.not_asked(self.failure),
            (Some((path, line, why)), Some(_)) => {
                let why = why.unwrap_or("it is neither a section nor `name = value`");
                let detail = format!("{path}, line {line}: {why}; {}", self.failure);
                self.found(Code::CephConfInvalid, detail)
            }
            // Without an errno the failure itself names the line.
            (_, None) => {
                self.found(Code::CephConfInvalid, self.failure).told_as(Variant::ConfAborts)
            }
            (None, _) => self.found(Code::CephConfInvalid, self.failure),
        })
    }

    /// No monitor is configured. Ceph then asks the DNS, and fails with 2 (ENOENT) if that names
    /// none either. It does not ask if `mon_host` has only brackets or commas.
    fn monitors(&self) -> Option<Finding> {
        let reachability = self.reachability?;
        if let Some(MonitorNames { by, text }) = &reachability.named {
            let has_failed = self.failure.is_one_of(&[libc::EINVAL, libc::ENOENT]);
            if !has_failed || !reachability.hosts.is_empty() {
                return None;
            }
            let detail =
                format!("{by}: `mon_host = {text}`; no monitor was contacted: {}", self.failure);
            let finding = self.found(Code::MonitorsNotNamed, detail);
            return Some(finding.told_as(Variant::MonitorListEmpty));
        }
        if !self.failure.is_one_of(&[libc::ENOENT]) {
            return None;
        }
        let conf = match &reachability.conf {
            Reading::Known(conf) => {
                let near = conf.near.as_ref().map_or_default(|near| format!(" ({near})"));
                format!("{} has no mon_host for client.{}{near}", conf.path, self.connection.user)
            }
            Reading::Unknown(failure) => failure.to_string(),
        };
        let detail = format!(
            "{conf}, and the DNS has no record of them (ceph-mon); no monitor was \
                contacted"
        );
        Some(self.found(Code::MonitorsNotNamed, detail))
    }

    /// If one name does not resolve, Ceph asks none of the monitors.
    fn names(&self) -> Option<Finding> {
        let reachability = self.reachability?;
        let MonitorNames { by, text } = reachability.named.as_ref()?;
        let unresolved = |host: &&Host| !matches!(host.found, ResolvedHost::At(_));
        let lost: Vec<&Host> = reachability.hosts.iter().filter(unresolved).collect();
        let first = lost.first()?;
        if !self.failure.is_one_of(&[libc::EINVAL]) && !self.failure.is_one_of(&NO_ANSWER) {
            return None;
        }
        let words = |host: &&Host| match &host.found {
            ResolvedHost::Unknown(words) | ResolvedHost::NotNow(words) => {
                format!("{} ({words})", host.name)
            }
            ResolvedHost::At(_) => host.name.clone(),
        };
        let all = lost.iter().map(words).collect::<Vec<_>>().join(", ");
        let detail =
            format!("monitors: {text} ({by}); {all}; no monitor was contacted: {}", self.failure);
        let getent = Command::words("getent ahosts").names([&first.name]);
        let finding = self.found(Code::MonitorNameUnresolved, detail).commands([getent]);
        // A resolver that fails now may answer in a moment, and then PVE's own start succeeds.
        let for_good = lost.iter().any(|host| matches!(host.found, ResolvedHost::Unknown(_)));
        Some(if for_good { finding } else { finding.severity(Severity::Unknown) })
    }

    /// ceph.conf and the monitors disagree on cephx, and Proxmox VE goes by ceph.conf.
    fn authentication(&self) -> Option<Finding> {
        let required = self.connection.conf_authentication.as_ref()?;
        let is_cephx_off = self.reachability.is_some_and(|it| it.without_key == Some(true));
        let (state, needed) = match self.connection.offers_key() {
            true if is_cephx_off => ("has authentication (cephx) turned off", "none"),
            false => ("requires authentication (cephx)", "cephx"),
            true => return None,
        };
        let detail = format!(
            "the cluster {state}, but /etc/pve/ceph.conf has `auth_client_required = \
                {required}`: {}",
            self.failure
        );
        let variant = Variant::ConfDisagreesOnCephx { needed: needed.to_owned() };
        let finding = self.found(Code::ClusterAuthFailed, detail).told_as(variant);
        self.failure.is_one_of(&REFUSED).then_some(finding)
    }

    fn keyring(&self) -> Option<Finding> {
        let Self { section, connection, failure, .. } = self;
        let user = &connection.user;
        let Some(path) = &connection.keyring else {
            return self.without_keyring();
        };
        if failure.origin == Origin::Keyring {
            let finding = self.found(Code::KeyringUnreadable, failure);
            return Some(finding.commands(self.key_commands()));
        }
        // Ceph 20 treats an unreadable keyring as missing.
        let without_key = failure.is_one_of(&REFUSED) || failure.is_one_of(&[libc::ENOENT]);
        let content = match &self.keyring?.content {
            Reading::Known(content) => content,
            // A keyring that could not be read is neither reported as wrong nor overwritten.
            Reading::Unknown(unread) => return without_key.then(|| self.not_asked(unread)),
        };
        if let Some(why) = content.why_unread(failure) {
            let detail = format!("{path}: {why}; no monitor was contacted: {failure}");
            return Some(self.found(Code::KeyringUnreadable, detail).commands(self.key_commands()));
        }
        if !without_key || !matches!(content.key, KeyType::NoKey | KeyType::NoFile) {
            return None;
        }
        let others = match content.others.as_slice() {
            [] => "no key at all".to_owned(),
            others => format!("the key of {}", others.join(", ")),
        };
        let detail = format!("{path} has no key for client.{user}; it has {others}: {failure}");
        let finding = self.found(Code::KeyringWithoutUser, detail);
        Some(match user.strip_prefix("client.") {
            Some(short) => {
                let set = Command::new("pvesm").args(["set", &section.id, "--username", short]);
                let variant = Variant::UsernameWithPrefix { short: short.to_owned() };
                // QEMU looks for the key by the user's name. No guest can start before either step.
                let steps = [set.display(), format!("{} --yes", repair_command(&section.id))];
                finding.told_as(variant).commands([rechecked(self.source, steps)])
            }
            None => finding.commands(self.key_commands()),
        })
    }

    fn without_keyring(&self) -> Option<Finding> {
        let Self { section, connection, failure, .. } = self;
        let is_refused = failure.is_one_of(&REFUSED);
        let (is_cause, consequence) = if connection.conf_authentication.is_some() {
            let finds_no_key =
                failure.is_one_of(&[libc::ENOENT]) || failure.origin == Origin::Keyring;
            (is_refused || finds_no_key, "and ceph.conf leads to no key that the monitors accept")
        } else {
            (
                is_refused,
                "so Proxmox VE connects without authentication, and the monitors refuse that",
            )
        };
        let detail = format!("there is no {}, {consequence}: {failure}", keyring_file(section));
        is_cause.then(|| self.found(Code::KeyringMissing, detail).commands(self.key_commands()))
    }

    /// Returns the commands that install the user's key for the storage, preserving any existing
    /// keyring.
    fn key_commands(&self) -> Vec<ShellLine> {
        let Connection { user, keyring, .. } = self.connection;
        rewrite_command(self.source, self.section, user, keyring.is_some())
    }

    fn network(&self) -> Option<Finding> {
        if !self.failure.is_one_of(&NO_ANSWER) {
            return None;
        }
        if let Some(finding) = self.seen_at_monitors() {
            return Some(finding);
        }
        let finding = self.unreachable();
        if !self.probes().iter().any(MonProbe::is_right) {
            let network =
                self.reachability.and_then(|reachability| reachability.network_without_us.clone());
            if let Some(network) = network {
                let advice = Advice::AskAnotherNode.text();
                return Some(finding.told_as(Variant::NoAddressInNetwork { network, advice }));
            }
            let Some(advice) = what_to_check(self.probes().iter(), self.daemons()) else {
                return Some(finding.fixed_by(RemedyKind::Wait));
            };
            let alone = self.reachability.is_some_and(|reachability| reachability.hosts.len() == 1);
            // If the other monitors were listed too, one being down would do no harm.
            return Some(finding.told_as(match self.connection.mon_host.is_some() && alone {
                true => Variant::OnlyMonitorSilent { advice },
                false => Variant::MonitorsSilent { advice },
            }));
        }
        Some(finding.told_as(match closed_for_msgr2(self.probes()).as_slice() {
            [] => Variant::MonitorsWithoutQuorum,
            closed => Variant::Msgr2Rejected { addresses: addresses(closed) },
        }))
    }

    fn daemons(&self) -> DaemonManagement {
        DaemonManagement::of(self.section)
    }

    fn probes(&self) -> &[MonProbe] {
        self.reachability.map_or(&[], |reachability| &reachability.probes)
    }

    fn unreachable(&self) -> Finding {
        let probes = self.probes().iter().map(|probe| format!("; {probe}")).collect::<String>();
        let named = self.reachability.and_then(|reachability| reachability.named.as_ref());
        let by =
            named.map_or_default(|MonitorNames { by, text }| format!("; monitors: {text} ({by})"));
        self.found(Code::ClusterUnreachable, format!("{}{by}{probes}", self.failure))
    }

    /// Returns the finding, if any, by which the monitor probes explain why none answers.
    fn seen_at_monitors(&self) -> Option<Finding> {
        let probes = self.probes();
        let finding = self.unreachable();
        if let Some(variant) = self.moved_monitors() {
            return Some(finding.told_as(variant));
        }
        if all_wrong(probes) {
            let forwarded = probes.iter().any(|probe| probe.goes_by.is_some());
            let code = if forwarded { Code::MonitorForwarded } else { Code::MonitorPortWrong };
            return Some(Finding::new(code, finding.detail));
        }
        if let Some(finding) =
            self.reachability.and_then(|reachability| packets_lost(reachability, &finding.detail))
        {
            return Some(finding);
        }
        let mut dropped = closed_for_msgr2(probes);
        dropped.retain(|probe| !is_refused(probe));
        if !dropped.is_empty() {
            return Some(finding.told_as(Variant::Msgr2Dropped { addresses: addresses(&dropped) }));
        }
        if let Some(finding) = without_majority(probes, &finding.detail, self.daemons()) {
            return Some(finding);
        }
        if !probes.iter().any(|probe| probe.is_right() && probe.seen_as.is_some()) {
            return None;
        }
        // NAT of this node alone does no harm, and then the monitors are silent for another reason.
        Some(finding.told_as(Variant::MonitorsBehindRelay))
    }

    /// Describes monitors that answer only at addresses which the list of monitors lacks.
    fn moved_monitors(&self) -> Option<Variant> {
        let MonReachability { named, moved_to, probes, .. } = self.reachability?;
        if moved_to.is_empty() || probes.iter().any(MonProbe::is_right) {
            return None;
        }
        let addresses = Vec::from_iter(moved_to.iter().map(ToString::to_string)).join(", ");
        Some(Variant::MonitorsMoved { by: named.as_ref()?.by.clone(), addresses })
    }

    /// The monitors answered and refused.
    fn user(&self) -> Option<Finding> {
        if !self.failure.is_one_of(&REFUSED) {
            return None;
        }
        let user = &self.connection.user;
        let without_key = self.reachability.and_then(|reachability| reachability.without_key);
        if without_key == Some(true)
            && let Some(keyring) = &self.connection.keyring
        {
            let detail = format!(
                "the cluster has authentication (cephx) turned off and rejects clients that offer \
                    a key; Proxmox VE offers one, because {keyring} exists: {}",
                self.failure
            );
            let finding = self.found(Code::ClusterAuthFailed, detail);
            let finding = finding.told_as(Variant::CephxSwitchedOff);
            return Some(finding.commands([rechecked(self.source, [move_away(self.section)])]));
        }
        let detail = format!("the monitors reject client.{user} with its key: {}", self.failure);
        // Monitors without a majority let no client in, so this answer is not from their cluster.
        if let Some(few) = without_majority(self.probes(), &detail, self.daemons()) {
            let advice = what_to_check(self.probes().iter(), self.daemons()).unwrap_or_default();
            let detail = format!("storage {}: {}", self.storages, few.detail);
            return Some(Finding::of(Variant::RejectedByMinority { advice }, detail));
        }
        Some(self.found(Code::ClusterAuthFailed, detail).commands(self.key_commands()))
    }

    fn unknown(&self) -> Finding {
        let mut finding = self.found(Code::ClusterNotAsked, self.failure);
        if let Some(conf) = self.reachability.and_then(|reachability| reachability.conf.known()) {
            finding.detail += &format!("; {} is read", conf.path);
        }
        let hosts = self.reachability.map_or(&[][..], |reachability| &reachability.hosts);
        if !hosts.is_empty() && hosts.iter().all(|host| matches!(host.found, ResolvedHost::At(_))) {
            finding.detail += "; all monitors have an address";
        }
        if let Some(keyring) = self.keyring.and_then(|keyring| keyring.content.known()) {
            finding.detail += &format!("; client.{} has {}", self.connection.user, keyring.key);
        }
        finding
    }
}

/// Reports an MTU problem: large packets are lost. A monitor's banner is small, but cluster maps
/// and image data are not.
pub(crate) fn packets_lost(reachability: &MonReachability, detail: &str) -> Option<Finding> {
    let host = reachability.probes.iter().find(|probe| probe.is_right())?.address.ip();
    let size = reachability.lost?;
    let detail =
        format!("{detail}; packets of {size} bytes do not reach {host}, but small ones do");
    let payload = size.saturating_sub(packet_header_size(host));
    let ping =
        Command::words("ping -c 3 -W 1 -M do -s").args([payload.to_string(), host.to_string()]);
    // A firewall that drops large pings looks the same, and then the cluster is merely slow.
    Some(Finding::new(Code::PacketsLost, detail).fixed_by(RemedyKind::Wait).commands([ping]))
}

/// Reports that the responding monitors are too few for a quorum.
fn without_majority(
    probes: &[MonProbe],
    detail: &str,
    daemons: DaemonManagement,
) -> Option<Finding> {
    let all = one_per_monitor(probes)?;
    let is_missing =
        |probe: &&&MonProbe| matches!(probe.answer, ProbeAnswer::Silence | ProbeAnswer::Failed(_));
    let missing: Vec<&MonProbe> = all.iter().filter(is_missing).copied().collect();
    let answering = all.len() - missing.len();
    let all = all.len();
    let advice =
        what_to_check(missing.iter().copied(), daemons).filter(|_| 2 * answering <= all)?;
    let missing = addresses(&missing);
    let detail = format!("{answering} of {all} monitors answer, but {missing} do not; {detail}");
    Some(Finding::of(Variant::MonitorsMissing { advice }, detail))
}

/// The closed ports of monitors that answer in msgr1, if no monitor answers in msgr2. Ceph's
/// libraries do not go back to msgr1 where a monitor has both.
fn closed_for_msgr2(probes: &[MonProbe]) -> Vec<&MonProbe> {
    if probes.iter().any(|probe| probe.answer == ProbeAnswer::Ceph(Protocol::V2)) {
        return Vec::new();
    }
    probes.iter().filter(|probe| is_closed_beside_msgr1(probe, probes)).collect()
}

fn is_refused(probe: &MonProbe) -> bool {
    matches!(&probe.answer, ProbeAnswer::Failed(why) if why.is_one_of(&[libc::ECONNREFUSED]))
}

fn addresses(probes: &[&MonProbe]) -> String {
    probes.iter().map(|probe| probe.address.to_string()).collect::<Vec<_>>().join(" and ")
}

/// What to check about addresses that do not answer, by the error of each.
fn what_to_check<'a>(
    probes: impl Iterator<Item = &'a MonProbe>,
    daemons: DaemonManagement,
) -> Option<String> {
    const NO_ROUTE: [Errno; 3] = [libc::EHOSTUNREACH, libc::ENETUNREACH, libc::EHOSTDOWN];
    let [mut refused, mut unrouted, mut dropped, mut hanging] = [const { Vec::new() }; 4];
    for probe in probes {
        match &probe.answer {
            _ if is_refused(probe) => refused.push(probe),
            ProbeAnswer::Failed(failure) if failure.is_one_of(&NO_ROUTE) => unrouted.push(probe),
            ProbeAnswer::Failed(_) => dropped.push(probe),
            ProbeAnswer::Silence => hanging.push(probe),
            ProbeAnswer::Ceph(_) | ProbeAnswer::Other => {}
        }
    }
    let may_be_cut_off = !unrouted.is_empty() || !dropped.is_empty();
    let may_have_moved = may_be_cut_off || !refused.is_empty();
    let of = |probes: Vec<&MonProbe>| (!probes.is_empty()).then(|| addresses(&probes));
    let advice = [
        of(refused).map(|addresses| daemons.start_monitors(addresses)),
        of(unrouted).map(|addresses| Advice::MonitorWithoutRoute { addresses }),
        of(dropped).map(|addresses| Advice::MonitorOutOfReach { addresses }),
        of(hanging).map(|addresses| Advice::MonitorHangs { addresses }),
    ];
    let mut texts: Vec<String> = advice.iter().flatten().map(Advice::text).collect();
    if may_be_cut_off {
        texts.insert(0, Advice::AskAnotherNode.text());
    }
    // Proxmox VE keeps the list of its own monitors up to date.
    if may_have_moved && daemons == DaemonManagement::External {
        texts.push(Advice::CompareMonhost.text());
    }
    (!texts.is_empty()).then(|| texts.join(". "))
}

/// Whether nothing at the monitors' addresses speaks the expected protocol, and none of them could
/// be just a slow monitor.
fn all_wrong(probes: &[MonProbe]) -> bool {
    // A monitor that advertises a different address in one protocol does so in the other too.
    let forwarded = |probe: &MonProbe| {
        let mut forwarded = probes.iter().filter(|other| other.goes_by.is_some());
        forwarded.any(|other| other.address.ip() == probe.address.ip())
    };
    let wrong = |probe: &MonProbe| match &probe.answer {
        ProbeAnswer::Ceph(_) if forwarded(probe) => true,
        ProbeAnswer::Ceph(_) => !probe.is_right(),
        ProbeAnswer::Other => true,
        ProbeAnswer::Silence | ProbeAnswer::Failed(_) => false,
    };
    probes.iter().any(wrong) && probes.iter().all(|probe| wrong(probe) || is_refused(probe))
}

/// Reports a `monhost` line that Proxmox VE ignores, so that it connects to this node's own cluster
/// instead.
pub fn monhost_dropped(vmid: u32, section: &RbdStorage) -> Option<Finding> {
    let dropped = section.monhost_dropped.as_ref()?;
    let detail = format!(
        "storage {}: storage.cfg, line {}: Proxmox VE ignores `monhost {}`, and uses this node's \
            own /etc/pve/ceph.conf",
        section.id, dropped.line, dropped.text
    );
    let set = |list: String| Command::new("pvesm").args(["set", &section.id, "--monhost", &list]);
    let finding = Finding::new(Code::MonhostDropped, detail);
    let Some(list) = as_pve_takes(&dropped.text) else { return Some(finding) };
    Some(finding.steps(vmid, [set(list)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::start_verdict::{StartVerdict, WaitReason};
    use crate::samples::sample_survey;
    use serde_json::{Value, from_value, json};

    /// The finding about a storage with a good keyring whose connection failed with this errno.
    fn why(errno: i32, reachability: Value) -> Finding {
        why_failed(&Failure::errno("connect", errno), reachability)
    }

    fn why_failed(failure: &Failure, reachability: Value) -> Finding {
        let storage = sample_survey().storages.into_values().next().unwrap();
        let [conf, keyring] = ["c", "k"].map(|file| Some(file.to_owned()));
        let connection = Connection {
            conf,
            mon_host: None,
            user: "admin".into(),
            keyring,
            ..Connection::default()
        };
        let keyring =
            json!({ "content": { "known": { "key": "aes" } }, "accepted": { "known": true } });
        let (section, connection) = (&storage.section, &connection);
        let (keyring, reachability) =
            (&from_value(keyring).unwrap(), &from_value(reachability).unwrap());
        let (keyring, reachability) = (Some(keyring), Some(reachability));
        Attempt {
            source: "doctor",
            storages: "ceph",
            section,
            connection,
            keyring,
            reachability,
            failure,
        }
        .why()
    }

    fn reachability(found: Value, answers: &[Value]) -> Value {
        let probe =
            |answer: &Value| json!({ "address": "10.0.0.1:3300", "asked": "v2", "answer": answer });
        json!({
            "conf": { "known": { "path": "c" } }, "named": { "by": "c, line 2", "text": "m" },
            "hosts": [{ "name": "m", "protocol": "any", "found": found }],
            "knocks": answers.iter().map(probe).collect::<Vec<_>>(),
        })
    }

    fn at() -> Value {
        json!({ "at": ["10.0.0.1"] })
    }

    #[test]
    fn a_name_service_that_does_not_answer_now_stops_nothing() {
        let late = || json!({ "not_now": "Temporary failure" });
        let gone = || json!({ "unknown": "Name or service not known" });
        for (errno, found, code, severity) in [
            (22, late(), Code::MonitorNameUnresolved, Severity::Unknown),
            (110, late(), Code::MonitorNameUnresolved, Severity::Unknown),
            (22, gone(), Code::MonitorNameUnresolved, Severity::Blocker),
            (110, gone(), Code::MonitorNameUnresolved, Severity::Blocker),
            // A monitor was asked.
            (13, late(), Code::ClusterAuthFailed, Severity::Blocker),
        ] {
            let finding = why(errno, reachability(found, &[]));
            assert_eq!((finding.code, finding.severity), (code, severity), "{errno}");
        }
    }

    #[test]
    fn a_monitor_that_may_be_late_is_waited_for_whatever_else_listens() {
        let [closed, silent] =
            [111, 110].map(|errno| json!({ "failed": Failure::errno("connect", errno) }));
        let (other, v1, v2) = (json!("other"), json!({ "ceph": "v1" }), json!({ "ceph": "v2" }));
        for (answers, expected) in [
            (vec![], Code::ClusterUnreachable),
            (vec![closed.clone()], Code::ClusterUnreachable),
            (vec![json!("silence")], Code::ClusterUnreachable),
            (vec![other.clone()], Code::MonitorPortWrong),
            (vec![v1.clone(), closed], Code::MonitorPortWrong),
            (vec![other, silent], Code::ClusterUnreachable),
            (vec![v1, v2.clone()], Code::ClusterUnreachable),
        ] {
            assert_eq!(why(110, reachability(at(), &answers)).code, expected, "{answers:?}");
        }
        assert!(why(110, reachability(at(), &[v2])).remedy.text.contains("quorum"));
    }

    /// With msgr2 behind a port forward, librados usually overruns its timeout.
    #[test]
    fn a_connection_that_took_too_long_is_judged_by_what_answers_there() {
        let late = |relayed: bool, answer: Value| {
            let mut reachability = reachability(at(), &[answer]);
            if relayed {
                reachability["knocks"][0]["seen_as"] = json!("10.0.0.9:4000");
            }
            let Finding { code, severity, detail, .. } =
                why_failed(&Failure::late("connect"), reachability);
            assert_eq!(severity, Severity::Unknown, "{detail}");
            code
        };
        assert_eq!(late(true, json!({ "ceph": "v2" })), Code::ClusterUnreachable);
        assert_eq!(late(false, json!("other")), Code::MonitorPortWrong);
        assert_eq!(late(false, json!({ "ceph": "v2" })), Code::ClusterNotAsked);
        assert_eq!(late(false, json!("silence")), Code::ClusterNotAsked);
    }

    #[test]
    fn packets_that_are_lost_are_waited_for() {
        let mut reachability = reachability(at(), &[json!({ "ceph": "v2" })]);
        reachability["lost"] = json!(9000);
        let lost = why(110, reachability);
        assert_eq!((lost.code, lost.remedy.kind), (Code::PacketsLost, RemedyKind::Wait));
        assert_eq!(
            lost.remedy.commands,
            [Command::words("ping -c 3 -W 1 -M do -s 8972 10.0.0.1").into()]
        );
        assert_eq!(
            StartVerdict::of(&[lost]).wait_reason(&sample_survey()),
            Some(WaitReason::Answer)
        );
    }

    #[test]
    fn what_no_step_explains_is_not_told_as_a_refusal_and_says_what_was_ruled_out() {
        for errno in [2, 22, 5, 95 + 1000] {
            let Finding { code, severity, detail, .. } = why(errno, reachability(at(), &[]));
            assert_eq!((code, severity), (Code::ClusterNotAsked, Severity::Unknown), "{errno}");
            let ruled_out =
                "; c is read; all monitors have an address; client.admin has a key of type aes";
            assert!(detail.ends_with(ruled_out), "{detail}");
        }
    }
}
