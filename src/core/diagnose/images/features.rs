//! Findings about image features: unsupported by the kernel, missing, or due to be reset.

use crate::base::reading::Reading;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::facts::ceph::object_maps::{ObjectMaps, allow_emptying};
use crate::rbd::action::Change;
use crate::rbd::features::{Changeable, Features};
use crate::rbd::findings::{Advice, Code, Variant};

/// Features that have findings of their own.
const OWN_CODES: Features =
    Features(Features::MIGRATING.0 | Features::NON_PRIMARY.0 | Features::JOURNALING.0);

pub fn findings(image: &ImageCase) -> Vec<Finding> {
    let rules = [unsupported, journaling, missing, reset, deep_flatten];
    rules.into_iter().filter_map(|rule| rule(image)).collect()
}

fn deep_flatten(image: &ImageCase) -> Option<Finding> {
    let features = image.facts.features;
    let finding = || Finding::new(Code::DeepFlattenMissing, format!("features: {features}"));
    (!features.contains(Features::DEEP_FLATTEN)).then(finding)
}

/// The kernel maps no image that has a feature it does not know (`_rbd_dev_v2_snap_features`).
fn unsupported(image: &ImageCase) -> Option<Finding> {
    let supported = *image.kernel().supported.known()?;
    // `unwritten-cache` reports a cache with writes: `krbd 0` would lose them.
    let cache =
        if image.facts.unwritten.is_some() { Features::DIRTY_CACHE } else { Features::NONE };
    let lacking = image.facts.features - supported - OWN_CODES - cache;
    if lacking.is_empty() || !image.by_kernel() {
        return None;
    }
    let detail = format!("{lacking}: kernel {} does not support them", image.kernel().release);
    let finding = Finding::new(Code::FeaturesUnsupported, detail);
    let changeable =
        Features::with_change(Changeable::Both) | Features::with_change(Changeable::DisableOnly);
    Some(if changeable.contains(lacking) {
        disable(image, finding.told_as(Variant::DisableUnsupported), lacking)
    } else {
        finding
    })
}

/// Disables features along with those that depend on them. Journaling on a mirrored image is left
/// to an administrator.
fn disable(image: &ImageCase, finding: Finding, features: Features) -> Finding {
    let features = features.with_dependents() & image.facts.features;
    let change = Change::DisableFeatures { features };
    let mut finding = image.fix(finding, image.settings.change.features, vec![change]);
    if features.contains(Features::JOURNALING) && image.facts.mirroring != Reading::Known(None) {
        finding.remedy.leave_unrepaired(
            "that would also disable journaling, and the image is \
            mirrored"
                .to_owned(),
        );
        finding.remedy.commands.clear();
    }
    finding
}

fn journaling(image: &ImageCase) -> Option<Finding> {
    if !image.facts.features.contains(Features::JOURNALING) || !image.by_kernel() {
        return None;
    }
    let finding =
        Finding::new(Code::JournalingOnKrbd, format!("features: {}", image.facts.features));
    match &image.facts.mirroring {
        // `image-mirrored` says why the start is blocked.
        Reading::Known(Some(_)) => None,
        Reading::Known(None) => {
            let change = Change::DisableFeatures { features: Features::JOURNALING };
            Some(image.fix(finding, image.settings.change.journaling, vec![change]))
        }
        Reading::Unknown(failure) => {
            let why = format!("it is not known whether the image is mirrored: {failure}");
            Some(finding.unrepaired(why))
        }
    }
}

/// Enables features that a krbd disk should have, and those that an earlier run disabled on any
/// disk. Also rebuilds the object map, which Proxmox VE never does.
fn missing(image: &ImageCase) -> Option<Finding> {
    // Format 1 has no features, and `rbd` refuses to give it any (22).
    if image.facts.format == 1 {
        return None;
    }
    // `reset` re-enables the features that this run disabled.
    let disabled_features =
        image.disk.disabled_features.as_ref().filter(|_| image.reset_so_far().0.is_none());
    let to_come_back =
        disabled_features.map_or(Features::NONE, |off| off.features & restorable_features(image));
    let supported = image.kernel().supported.known().copied().filter(|_| image.by_kernel());
    let wanted = image.settings.krbd_features.set() & supported.unwrap_or(Features::NONE);
    let missing = (wanted | to_come_back) - image.facts.features;
    if missing.is_empty() || !Features::with_change(Changeable::Both).contains(missing) {
        return None;
    }
    let mut finding = Finding::new(Code::LockFeaturesMissing, format!("missing: {missing}"));
    if let Some(off) = disabled_features
        && missing.intersects(to_come_back)
    {
        let node = off.node.as_ref().map_or_default(|node| format!(" on node {node}"));
        finding.detail += &format!("; run {}{node}", off.run);
        finding = finding.told_as(Variant::FeaturesTakenOff);
    }
    let mut changes = vec![Change::EnableFeatures { features: missing }];
    if missing.contains(Features::OBJECT_MAP) {
        let maps = ObjectMaps::of(image.facts);
        changes.extend(maps.all_rebuilds());
        if maps.iter().any(|map| map.is_of_group) {
            finding = finding.advised(&Advice::EnableWithoutRebuild);
        }
    }
    Some(image.fix(finding, image.settings.change.features, changes))
}

/// Disables and re-enables, once, all features that can be re-enabled. A reset that has begun is
/// always finished.
fn reset(image: &ImageCase) -> Option<Finding> {
    if !image.is_reset() {
        return None;
    }
    let (off, back) = image.reset_so_far();
    let set = off.unwrap_or(image.facts.features) & restorable_features(image);
    let finding = Finding::new(Code::FeatureReset, set.to_string());
    if off.is_none() {
        if let Err(why) = allow_reset(image, set, back) {
            return Some(finding.unrepaired(why));
        }
    } else if back.contains(set) {
        return None;
    }
    let mut changes = vec![Change::EnableFeatures { features: set }];
    if off.is_none() {
        changes.push(Change::DisableFeatures { features: set });
    }
    if set.contains(Features::OBJECT_MAP) {
        changes.extend(ObjectMaps::of(image.facts).all_rebuilds());
    }
    Some(image.fix(finding, image.settings.change.features, changes))
}

/// Checks whether to begin a reset of these `features`. This run has already `enabled` some.
/// [`crate::flow::deadlines::Deadlines::time_for`] checks later that there is time for the rebuild.
///
/// # Errors
/// Why the image is left alone.
fn allow_reset(image: &ImageCase, features: Features, enabled: Features) -> Result<(), String> {
    if image.facts.features.contains(Features::JOURNALING) {
        return Err("it has journaling, which needs exclusive-lock".to_owned());
    }
    if features.is_empty() {
        return Err("it has no feature that can be turned off and on again".to_owned());
    }
    if enabled.contains(features) {
        return Err("its features have just been turned on".to_owned());
    }
    if !features.contains(Features::OBJECT_MAP) {
        return Ok(());
    }
    if !image.settings.change.object_map {
        return Err("the settings do not allow a rebuild of its object map (`change:`)".to_owned());
    }
    allow_emptying(image.facts)
}

/// Returns the features that a reset re-enables: those this kernel can map. The others stay
/// disabled.
fn restorable_features(image: &ImageCase) -> Features {
    let all = Features::EXCLUSIVE_LOCK | Features::MAPS;
    let supported = image.kernel().supported.known().filter(|_| image.by_kernel());
    supported.map_or(all, |supported| all & *supported)
}
