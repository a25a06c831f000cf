//! Explains a file that a start needs, and that is on a storage which is not mounted.

use crate::diagnose::finding::Finding;
use crate::facts::pve::snippet::{SnippetFacts, UnmountedStorage};
use crate::facts::survey::Survey;
use crate::rbd::findings::{Advice, Code, Variant};

/// Ceph's health check for a file system without any metadata server.
const NO_METADATA_SERVER: &str = "MDS_ALL_DOWN";

/// Replaces the finding about a file whose storage is not mounted. The file is probably still
/// there, so nobody is told to copy it back or to do without it.
pub(crate) fn explain(finding: Finding, survey: &Survey, file: &SnippetFacts) -> Finding {
    let Some(kind) = file.unmounted.filter(|_| file.fault.is_none()) else { return finding };
    let storage = file.volid.split(':').next().unwrap_or_default().to_owned();
    let health = no_metadata_server(survey).filter(|_| kind == UnmountedStorage::OwnCephfs);
    let detail = match health {
        Some(health) => format!("{}; {NO_METADATA_SERVER}: {health}", finding.detail),
        None => finding.detail.clone(),
    };
    let advice = match health {
        Some(_) => Advice::StartMetadataServer.text(),
        None => Advice::BringStorageBack.text(),
    };
    match finding.code {
        // Before 9.3, Proxmox VE does not mount a storage for a hookscript.
        Code::HookscriptMissing if file.refused.known().is_some() => {
            Finding::of(Variant::HookscriptUnmounted { storage, advice }, detail)
        }
        _ if health.is_some() && !finding.stops() => {
            Finding::of(Variant::CephfsWithoutServer { storage, advice }, detail)
        }
        _ => finding,
    }
}

/// Returns what the health of this node's own cluster says about a CephFS that is offline. That
/// health is only known if the guest has an RBD disk on the cluster.
fn no_metadata_server(survey: &Survey) -> Option<&str> {
    let own = survey.storages.values().filter(|storage| storage.section.monhost.is_none());
    let clusters = own.filter_map(|storage| survey.clusters.get(storage.cluster)?.known());
    let mut checks = clusters.filter_map(|it| it.health.known()).flat_map(|health| &health.checks);
    checks.find(|(code, _)| code == NO_METADATA_SERVER).map(|(_, summary)| summary.as_str())
}
