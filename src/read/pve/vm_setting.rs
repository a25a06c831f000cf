//! Validates VM settings like Proxmox VE, which treats an invalid setting as unset.

use crate::facts::pve::perl::{boolean, lossy};
use crate::facts::pve::volume::split_volid;
use crate::read::pve::hosts::is_dns_name;
use crate::read::pve::property::{self, Schema, ValueType};
use std::collections::BTreeMap;

/// Returns a VM setting's value if it passes validation. Containers need no such check, because
/// Proxmox VE only warns about their invalid settings.
pub(super) fn vm_setting<'v>(key: &str, value: &'v [u8]) -> Option<&'v [u8]> {
    let valid = match key {
        "hookscript" => split_volid(value).is_some(),
        "name" => is_dns_name(value),
        "template" => boolean(value).is_some(),
        "cicustom" => cicustom(value).is_some(),
        "bios" => matches!(value, b"seabios" | b"ovmf"),
        _ => true,
    };
    if !valid || value.contains(&b'\r') {
        return None;
    }
    let bare = value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    Some(bare.filter(|_| matches!(key, "lock" | "ostype")).unwrap_or(value))
}

/// `user=local:snippets/u.yaml,network=…` (`PVE::QemuServer`, `$cicustom_fmt`); `None` where PVE
/// drops the line.
pub fn cicustom(value: &[u8]) -> Option<BTreeMap<String, String>> {
    const VOLUME: ValueType = ValueType::Valid(|value| split_volid(value).is_some(), "a volume");
    const PARTS: &[(&str, ValueType)] =
        &[("meta", VOLUME), ("network", VOLUME), ("user", VOLUME), ("vendor", VOLUME)];
    let schema = Schema { default_key: "", groups: &[PARTS], required: &[] };
    let found = property::parse(&schema, value);
    if found.rejected().is_some() {
        return None;
    }
    let named =
        PARTS.iter().filter_map(|(part, _)| Some(((*part).to_owned(), lossy(found.get(part)?))));
    Some(named.collect())
}
