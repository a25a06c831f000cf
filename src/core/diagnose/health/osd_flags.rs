//! Adds the flags `noup` and `nodown` to findings about OSDs that do not serve requests. They are
//! set for maintenance, and easily left behind.

use crate::base::command::Command;
use crate::base::first_few::first_few;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::rbd::findings::Advice;

/// Puts the advice to unset `noup` first, if that flag may keep an OSD from serving.
///
/// An OSD that restarts under both flags stays listed as up, accepts connections, and answers no
/// request.
pub(crate) fn with_noup(mut finding: Finding, facts: &ClusterFacts) -> Finding {
    let osds = facts.known_osds();
    let has_nodown = facts.has_flag("nodown");
    if osds.is_some_and(|osds| osds.down.is_empty()) && !has_nodown {
        return finding;
    }
    let groups = osds.map_or(&[][..], |osds| &osds.noup_groups);
    let (scope, unset) = if facts.has_flag("noup") || osds.is_some_and(|osds| osds.noup) {
        (String::new(), Command::words("ceph osd unset noup"))
    } else if groups.is_empty() {
        return finding;
    } else {
        let unset = Command::words("ceph osd unset-group noup").names(groups);
        (format!(" on {}", first_few(groups, ", ")), unset)
    };
    finding.detail += &format!("; the flag noup is set{scope}");
    if has_nodown {
        finding.detail += ", and nodown keeps OSDs listed as up";
    }
    finding.remedy.commands.insert(0, unset.into());
    let advice = finding.remedy.text.clone();
    finding.advised(&Advice::OsdsKeptDown { scope, advice })
}

/// Adds the flag `nodown`, if it is set, to a finding about OSDs that are marked up but silent.
pub(crate) fn with_nodown(finding: Finding, facts: &ClusterFacts) -> Finding {
    if !facts.has_flag("nodown") {
        return finding;
    }
    let advice = finding.remedy.text.clone();
    finding
        .advised(&Advice::OsdsKeptUp { advice })
        .commands([Command::words("ceph osd unset nodown")])
}
