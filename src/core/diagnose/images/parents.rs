//! Findings about a linked clone's ancestors. The kernel opens each of them read-only.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::{ImageCase, SNAPSHOTS};
use crate::diagnose::remedies::advice;
use crate::facts::ceph::image::Parent;
use crate::rbd::features::Features;
use crate::rbd::findings::guard::while_closed;
use crate::rbd::findings::{Code, Variant};

/// How many ancestors the kernel follows (`RBD_MAX_PARENT_CHAIN_LEN`, `drivers/block/rbd.c`).
pub const MAX_CHAIN: usize = 16;

pub fn findings(image: &ImageCase) -> Vec<Finding> {
    let Reading::Known(parents) = &image.facts.parents else { return Vec::new() };
    let mut findings: Vec<Finding> =
        parents.iter().filter_map(|parent| unopened(image, parent)).collect();
    if image.by_kernel() {
        findings.extend(parents.iter().filter_map(|parent| unsupported(image, parent)));
        findings.extend(parents.iter().filter_map(|parent| too_many_snapshots(image, parent)));
        if parents.len() > MAX_CHAIN {
            let detail = format!("{} ancestors; the kernel supports {MAX_CHAIN}", parents.len());
            findings.push(flattened(image, Finding::new(Code::ParentChainTooDeep, detail)));
        }
    }
    findings
}

fn unopened(image: &ImageCase, parent: &Parent) -> Option<Finding> {
    let failure = parent.features.failure()?;
    let detail = format!("parent {}@{}: {failure}", parent.spec, parent.snapshot);
    if failure.errno == Some(libc::ENOENT) {
        return Some(Finding::new(Code::ParentMissing, detail));
    }
    let advice = advice::unread(image.survey.guest.vmid, &[failure]);
    Some(Finding::of(Variant::UnreadFacts { advice }, detail))
}

fn unsupported(image: &ImageCase, parent: &Parent) -> Option<Finding> {
    let features = *parent.features.known()?;
    let supported = *image.kernel().supported.known()?;
    let missing = (features & Features::READ_INCOMPATIBLE) - supported;
    (!missing.is_empty()).then(|| {
        let release = &image.kernel().release;
        let detail = format!(
            "parent {}@{} has {missing}: kernel {release} does not support them",
            parent.spec, parent.snapshot
        );
        flattened(image, Finding::new(Code::ParentUnsupported, detail))
    })
}

/// The kernel reads the list of a parent's snapshots as it reads the image's own.
fn too_many_snapshots(image: &ImageCase, parent: &Parent) -> Option<Finding> {
    let count = parent.snapshots.filter(|count| *count > SNAPSHOTS)?;
    let detail =
        format!("parent {} has {count} snapshots; the kernel supports {SNAPSHOTS}", parent.spec);
    Some(flattened(image, Finding::of(Variant::SnapshotsOfParent, detail)))
}

fn flattened(image: &ImageCase, finding: Finding) -> Finding {
    let command = image.rbd("flatten", &[&image.spec.image]).display();
    finding.commands([while_closed(&image.target_by_hand(), &[command])])
}
