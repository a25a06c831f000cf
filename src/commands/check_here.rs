//! `check --here`, which `rehearse` runs on each node: checks every guest in the cluster as if it
//! were stopped and on this node.

use crate::base::reading::{Failure, error_text};
use crate::diagnose::failover::as_rehearsed;
use crate::diagnose::finding::Finding;
use crate::facts::failover_survey::as_if_stopped_here;
use crate::facts::pve::our_snippet::ours;
use crate::facts::survey::Survey;
use crate::node::many_guests::{self, BulkSurveyOptions};
use crate::plan::assessment::{GuestReport, assess};
use crate::rbd::findings::{Code, Severity};
use crate::read::krbd::{self, daemons, module};
use crate::read::pve::ha_rules::Rules;
use crate::read::pve::node::{GuestFile, all_guests, node_name, nodes};
use crate::read::pve::{ha, storage};
use crate::read::start_requirements::NodeResources;
use crate::report::many_guests::{GuestReports, ReportingNode};
use crate::settings::policy::Policy;
use crate::sys::boot::Boot;
use crate::sys::memory::available;
use crate::sys::root::Root;
use anyhow::Result;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The caller has to wrap this in [`crate::sys::pmxcfs::read_without_outage`].
pub fn look_at_this_node(root: &Root, options: BulkSurveyOptions) -> Result<GuestReports> {
    let homes: BTreeMap<u32, GuestFile> =
        all_guests(root)?.into_iter().map(|file| (file.vmid, file)).collect();
    let node = node_name(root)?;
    let here: Vec<GuestFile> =
        homes.values().map(|file| GuestFile { node: node.clone(), ..file.clone() }).collect();
    let unloadable = module::loadable(root, &krbd::gather(root)).and_then(Result::err);
    let rehearsal = Rehearsal {
        resources: NodeResources::new(root, &node, storage::load(root)?),
        node,
        managed: ha::resources(root)?.into_keys().collect(),
        rules: nodes(root).and_then(|nodes| Rules::read(root, &nodes)),
        at: homes.values().map(|file| (file.kind.service(file.vmid), file.node.clone())).collect(),
        homes: &homes,
        unloadable: unloadable.map(|error| error_text(&error)),
    };
    let mut results = many_guests::survey_and_judge(root, &here, options, &|survey, policy| {
        rehearsal.judge(survey, policy)
    })?;
    for unread in &mut results.unread {
        if let Some(home) = homes.get(&unread.file.vmid) {
            unread.file.node.clone_from(&home.node);
        }
    }
    Ok(results)
}

/// Returns this node's name, available memory, boot and running Ceph daemons.
pub fn speaker(root: &Root) -> Result<ReportingNode> {
    Ok(ReportingNode {
        node: node_name(root)?,
        memory: available(root),
        boot: Boot::read(root),
        ceph_daemons: daemons::running(root).ok(),
    })
}

/// The facts about this node and the cluster that all guests are assessed against.
struct Rehearsal<'a> {
    node: String,
    resources: NodeResources<'a>,
    managed: BTreeSet<u32>,
    rules: Result<Rules, Failure>,
    at: BTreeMap<String, String>,
    homes: &'a BTreeMap<u32, GuestFile>,
    unloadable: Option<String>,
}

impl Rehearsal<'_> {
    fn judge(&self, survey: Survey, policy: &Policy) -> GuestReport {
        let vmid = survey.guest.vmid;
        let home = self.homes.get(&vmid).map_or(&survey.guest.node, |file| &file.node).clone();
        let running = survey.node.running.clone();
        let mut survey = as_if_stopped_here(survey, &home);
        survey.node.kernel.load_failure.clone_from(&self.unloadable);
        if let Some(file) = self.homes.get(&vmid) {
            survey.node.beyond_disks = self.resources.for_rehearsal(&survey.guest, file);
        }
        let GuestReport { mut survey, mut findings, .. } = assess(survey, policy);
        findings.retain(|it| ![Code::CloudinitBeforeHook, Code::NoshareAdded].contains(&it.code));
        findings.extend(self.forbidden(vmid).into_iter().map(|finding| ignore(finding, policy)));
        let hook = survey.guest.hookscript.as_deref().and_then(ours).is_some();
        let is_late = |finding: &Finding| {
            let mut late = survey.disks.iter().filter(|disk| disk.disk.before_hook);
            late.any(|disk| finding.disk.as_ref() == Some(&disk.disk.key))
        };
        let rehearsed = |finding: Finding| {
            let hooked = hook && !is_late(&finding);
            as_rehearsed(finding, hooked)
        };
        let mut findings: Vec<Finding> = findings.into_iter().map(rehearsed).collect();
        findings.sort_by_key(|finding| Reverse(finding.severity));
        survey.guest.node = home;
        survey.node.running = running;
        GuestReport { survey, findings, actions: Vec::new() }
    }

    /// Returns a finding for each HA rule that keeps the guest off this node.
    fn forbidden(&self, vmid: u32) -> Vec<Finding> {
        let managed = self.homes.get(&vmid).filter(|_| self.managed.contains(&vmid));
        let Some(file) = managed else { return Vec::new() };
        let finding = |why: String| Finding::new(Code::HaRuleForbids, why);
        match &self.rules {
            Ok(rules) => {
                let why = rules.forbid(&file.kind.service(file.vmid), &self.node, &self.at);
                why.into_iter().map(finding).collect()
            }
            Err(failure) => vec![finding(failure.to_string()).severity(Severity::Unknown)],
        }
    }
}

/// Downgrades a finding to a warning if the settings ignore its code.
fn ignore(mut finding: Finding, policy: &Policy) -> Finding {
    if finding.severity > Severity::Warning && policy.ignored(None).contains(&finding.code) {
        finding.severity = Severity::Warning;
        finding.ignored = true;
    }
    finding
}
