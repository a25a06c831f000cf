//! Prometheus metrics in the text format (`docs/instrumenting/exposition_formats`). Names are
//! stable.

use crate::base::secret::without_keys;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::plan::assessment::GuestReport;
use crate::read::pve::our_snippet::{OtherNode, Presence};
use crate::report::json;
use crate::report::many_guests::{GuestReports, WORST_FIRST};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Formats the metrics of a check. `nodes` are the other cluster nodes, `at` is the start time in
/// seconds since 1970, and `took` is the duration in seconds.
pub fn metrics_text(results: &GuestReports, nodes: &[OtherNode], at: u64, took: f64) -> String {
    let GuestReports { reports, unread, findings } = results;
    let mut verdicts = Vec::new();
    for report in reports {
        let labels = labels(report);
        for verdict in WORST_FIRST {
            let is = u8::from(report.reported_verdict() == verdict);
            verdicts.push((format!("{labels},verdict=\"{verdict}\""), is.to_string()));
        }
    }
    let counts = counted(reports);
    let disks = reports.iter().map(|r| (labels(r), r.survey.disks.len().to_string())).collect();
    [
        family(
            "guest_verdict",
            "Whether the guest can start: 1 for the verdict that holds, 0 for the others. A \
                stopped guest, also one without RBD disks, is blocked if the node lacks a device, \
                a bridge or a file for it, unless the settings have `ignore: [resource-missing]`.",
            verdicts,
        ),
        family("guest_disks", "Disks of the guest that are on Ceph RBD.", disks),
        family("guest_findings", "What was found of a guest, by code and severity.", counts),
        gauge("guests_unread", "Guests whose config could not be read.", unread.len()),
        gauge("images_orphaned", "Images named after guests that no node has.", findings.len()),
        family(
            "node_prepared",
            "Whether another node has the program and the snippet that attached guests of this one \
                need there.",
            prepared(nodes),
        ),
        gauge("check_timestamp_seconds", "When the check began.", at),
        gauge("check_duration_seconds", "How long the check took.", format!("{took:.3}")),
    ]
    .concat()
}

/// Returns the `node_prepared` samples. Nodes that are offline or did not answer have none.
fn prepared(nodes: &[OtherNode]) -> Vec<(String, String)> {
    let mut targets: BTreeMap<&str, bool> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.snippet != Presence::Unknown) {
        let is_prepared = node.snippet == Presence::Present && node.program == Presence::Present;
        *targets.entry(&node.node).or_insert(true) &= is_prepared;
    }
    let sample = |(node, is_prepared)| {
        (format!("target=\"{}\"", escaped(node)), u8::from(is_prepared).to_string())
    };
    targets.into_iter().map(sample).collect()
}

fn counted(reports: &[GuestReport]) -> Vec<(String, String)> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for report in reports {
        for finding in &report.findings {
            let code = finding.code;
            let severity = finding.severity;
            let labels = format!("{},code=\"{code}\",severity=\"{severity}\"", labels(report));
            *counts.entry(labels).or_default() += 1;
        }
    }
    counts.into_iter().map(|(labels, number)| (labels, number.to_string())).collect()
}

fn labels(report: &GuestReport) -> String {
    let Guest { vmid, node, kind, .. } = &report.survey.guest;
    labels_of(*vmid, node, *kind)
}

/// The labels of a guest.
pub fn labels_of(vmid: u32, node: &str, kind: Kind) -> String {
    format!("vmid=\"{vmid}\",node=\"{}\",kind=\"{}\"", escaped(node), json::word(&kind))
}

/// Escapes backslashes, quotes and newlines in a label value.
pub fn escaped(text: &str) -> String {
    without_keys(text).replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Formats a gauge with its help text. Each sample is a pair of labels and value.
pub fn family(name: &str, help: &str, samples: Vec<(String, String)>) -> String {
    let mut out =
        format!("# HELP rbd_preflight_{name} {help}\n# TYPE rbd_preflight_{name} gauge\n");
    for (labels, value) in samples {
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        let _ = writeln!(out, "rbd_preflight_{name}{labels} {value}");
    }
    out
}

/// A gauge with one sample, which has no labels.
pub fn gauge(name: &str, help: &str, value: impl ToString) -> String {
    family(name, help, vec![(String::new(), value.to_string())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_a_label_is_masked() {
        assert_eq!(escaped("AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==/vm-1"), "***/vm-1");
    }

    #[test]
    fn values_of_labels_are_escaped() {
        assert_eq!(escaped("a\"b\\c\n"), "a\\\"b\\\\c\\n");
    }
}
