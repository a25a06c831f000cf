//! Which sets of features are valid for `rbd_default_features`.

use crate::rbd::features::{Changeable, Features};

/// The features that `text` names, by names joined with commas or by a number, if new images may
/// get them by default.
///
/// # Errors
/// What is wrong with it: the rules are those of `librbd/image/CreateRequest.cc`
/// (`validate_features`), and of PVE, whose linked clones need layering.
pub fn parse(text: &str) -> Result<Features, String> {
    let text = text.trim();
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    };
    let features = match number {
        Some(number) => Features(number),
        None => text.split(',').map(str::trim).try_fold(Features::NONE, |all, name| {
            let feature = Features::from_name(name).filter(|_| !name.starts_with("0x"));
            let feature = feature.map(|feature| all | feature);
            feature.ok_or_else(|| {
                format!(
                    "`{name}` is not a feature; the features are: \
                {}",
                    choice()
                )
            })
        })?,
    };
    check(features)?;
    Ok(features)
}

/// Returns the features that are allowed as defaults.
fn choice() -> Features {
    Features::LAYERING | Features::DEEP_FLATTEN | Features::with_change(Changeable::Both)
}

fn check(features: Features) -> Result<(), String> {
    let internal = features & Features::with_change(Changeable::Internal);
    if !internal.is_empty() {
        return Err(format!("Ceph sets {internal} itself"));
    }
    let single = features & (Features::STRIPING | Features::DATA_POOL);
    if !single.is_empty() {
        return Err(format!("{single} can only be set for a single image, when it is created"));
    }
    let unknown = features - choice();
    if !unknown.is_empty() {
        return Err(format!("no feature has the bits {unknown}"));
    }
    if !features.contains(Features::LAYERING) {
        return Err("layering is missing: Proxmox VE's linked clones need it".to_owned());
    }
    for (feature, needed) in Features::NEEDS {
        if features.contains(feature) && !features.contains(needed) {
            return Err(format!(
                "{feature} needs {needed}: without it, Ceph could not create any \
                image"
            ));
        }
    }
    Ok(())
}

/// The option of librbd that new images' features come from.
pub const DEFAULT_FEATURES_OPTION: &str = "rbd_default_features";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ceph_or_pve_could_not_use_is_refused() {
        let refused = [
            ("", "is not a feature"),
            ("layering,warp", "`warp` is not a feature"),
            ("layering,0x4", "`0x4` is not a feature"),
            ("layering,,exclusive-lock", "is not a feature"),
            ("0", "layering is missing"),
            ("-1", "is not a feature"),
            ("0x", "is not a feature"),
            ("18446744073709551616", "is not a feature"),
            ("exclusive-lock", "layering is missing"),
            ("layering,object-map", "object-map needs exclusive-lock"),
            ("layering,exclusive-lock,fast-diff", "fast-diff needs object-map"),
            ("65", "journaling needs exclusive-lock"),
            ("0x101", "Ceph sets operations itself"),
            ("layering,migrating", "Ceph sets migrating itself"),
            ("0x83", "striping, data-pool can only"),
            ("0x1001", "no feature has the bits 0x1000"),
        ];
        for (text, why) in refused {
            assert!(parse(text).is_err_and(|said| said.contains(why)), "{text}: {:?}", parse(text));
        }
    }
}
