//! Finds orphaned images, which are named after guests that no longer exist.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::remedies::disk_role::is_kubernetes_volume;
use crate::facts::ceph::pools::{ListedPool, ListedPools};
use crate::facts::pve::volume::owner;
use crate::rbd::findings::{Code, Variant};
use crate::rbd::spec::Spec;
use std::collections::BTreeSet;

/// A note on each image that is named after a guest (`vm-516-disk-0`, `base-516-disk-0`), if no
/// node has that guest and no guest uses the image. `named`: whether a guest uses an image in the
/// cluster of an fsid.
pub fn findings(
    names: &ListedPools,
    guests: &BTreeSet<u32>,
    named: &dyn Fn(Option<&str>, &Spec) -> bool,
) -> Vec<Finding> {
    let mut orphans: BTreeSet<(Option<&str>, Spec, u32)> = BTreeSet::new();
    let clusters: BTreeSet<_> = names.iter().map(|listed| &listed.fsid).collect();
    for ListedPool { fsid, pool: (pool, namespace), names } in names {
        let Reading::Known(names) = names else { continue };
        let fsid = fsid.as_deref();
        for image in names {
            let Some(vmid) = owner(image).filter(|vmid| !guests.contains(vmid)) else { continue };
            let spec =
                Spec { pool: pool.clone(), namespace: namespace.clone(), image: image.clone() };
            if !named(fsid, &spec) {
                orphans.insert((fsid, spec, vmid));
            }
        }
    }
    let finding = |(fsid, spec, vmid): (Option<&str>, Spec, u32)| {
        let place = fsid.filter(|_| clusters.len() > 1);
        let place = place.map_or_default(|fsid| format!("in the cluster {fsid}: "));
        let mut finding =
            Finding::new(Code::ImageOrphaned, format!("{place}there is no guest {vmid}"));
        if is_kubernetes_volume(&spec.image) {
            finding = finding.told_as(Variant::IdleKubernetesVolume);
        }
        finding.image = Some(spec.to_string());
        finding
    };
    orphans.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;

    #[test]
    fn only_images_of_guests_that_nobody_has_and_nobody_names() {
        let listed = "vm-100-disk-0 vm-200-disk-0 base-201-disk-0 vm-202-disk-0 golden vm-x-1";
        let listed = Reading::Known(listed.split(' ').map(str::to_owned).collect());
        let pool = |fsid: &str, pool: &str, names: &Reading<Vec<String>>| ListedPool {
            fsid: Some(fsid.to_owned()),
            pool: (pool.to_owned(), None),
            names: names.clone(),
        };
        let silent = Reading::Unknown(Failure::errno("list", 110));
        let mut names =
            vec![pool("f", "a", &listed), pool("f", "b", &silent), pool("f", "a", &listed)];
        let told = |names: &ListedPools| -> Vec<(String, String)> {
            let named = |fsid: Option<&str>, spec: &Spec| {
                fsid == Some("f") && spec.image == "vm-202-disk-0"
            };
            let found = findings(names, &BTreeSet::from([100]), &named);
            found.into_iter().map(|finding| (finding.image.unwrap(), finding.detail)).collect()
        };
        let none =
            |image: &str, vmid: u32| (format!("a/{image}"), format!("there is no guest {vmid}"));
        assert_eq!(told(&names), [none("base-201-disk-0", 201), none("vm-200-disk-0", 200)]);
        names.push(pool("g", "a", &Reading::Known(vec!["vm-202-disk-0".to_owned()])));
        // One name in another cluster is another image.
        let other = ["a/vm-202-disk-0", "in the cluster g: there is no guest 202"];
        assert_eq!(told(&names).last().unwrap(), &other.map(str::to_owned).into());
    }
}
