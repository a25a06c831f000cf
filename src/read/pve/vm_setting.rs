//! Validates VM settings like Proxmox VE, which treats an invalid setting as unset.

use crate::facts::pve::config_types::{Dropped, Kind};
use crate::facts::pve::perl::{all_blank, boolean, lossy, split_list};
use crate::facts::pve::volume::split_volid;
use crate::read::pve::drive::{DriveOption, vm_key};
use crate::read::pve::hosts::is_dns_name;
use crate::read::pve::property::ValueType::{Boolean, Enum, Integer, Valid};
use crate::read::pve::property::{self, Schema, ValueType};
use crate::read::pve::resource_lines;
use std::collections::BTreeMap;

pub(super) const BOOLEANS: &str = "acpi allow-ksm autostart ciupgrade freeze keephugepages kvm \
    localtime numa onboot protection reboot tablet tdf template";
pub(super) const INTEGERS: &str =
    "balloon cores cpuunits migrate_speed shares smp snaptime sockets vcpus";
pub(super) const NUMBERS: &str = "cpulimit migrate_downtime";

/// Whether a key is one of these words.
pub(super) fn is_among(words: &str, key: &str) -> bool {
    words.split(' ').any(|word| word == key)
}

/// Returns a VM setting's value unless Proxmox VE drops the line. Containers need no such check,
/// because Proxmox VE only warns about their invalid settings.
pub(super) fn vm_setting<'v>(key: &str, value: &'v [u8]) -> Option<&'v [u8]> {
    if rejection(Kind::Qemu, key, value).is_some_and(|dropped| !dropped.may_be_newer()) {
        return None;
    }
    // A text without a format is not checked, and loses its quotes.
    let is_plain_text = matches!(key, "arch" | "bios" | "lock" | "ostype");
    Some(value.strip_circumfix(b"\"", b"\"").filter(|_| is_plain_text).unwrap_or(value))
}

/// Returns why Proxmox VE rejects a line that is no drive. It knows all booleans and numbers, but
/// only the formats of the settings that this program reads.
pub(super) fn rejection(kind: Kind, key: &str, value: &[u8]) -> Option<Dropped> {
    let by = |schema| property::parse(schema, value).rejected();
    let unless = |is_valid: bool, wanted: &str| {
        (!is_valid).then(|| Dropped::wrong(format!("its value is not {wanted}")))
    };
    match key {
        _ if kind == Kind::Lxc => resource_lines::rejection(kind, key, value),
        "args" => None,
        _ if value.contains(&b'\r') => {
            Some(Dropped::wrong("it holds a carriage return".to_owned()))
        }
        _ if is_among(BOOLEANS, key) => unless(boolean(value).is_some(), "a boolean"),
        _ if is_among(INTEGERS, key) => unless(is_digits(value), "a number"),
        _ if is_among(NUMBERS, key) => {
            unless(value.splitn(2, |byte| *byte == b'.').all(is_digits), "a number")
        }
        "hookscript" | "vmstate" => unless(split_volid(value).is_some(), "a volume"),
        "name" => unless(is_dns_name(value), "a DNS name"),
        "cicustom" => unless(cicustom(value).is_some(), "a list of snippets"),
        "startup" => unless(startup_order(value).is_some(), "like `order=1,up=30,down=60`"),
        "bootdisk" => unless(matches!(vm_key(&lossy(value)), DriveOption::Volume(..)), "a drive"),
        "boot" => by(&BOOT),
        "smbios1" => by(&SMBIOS),
        "amd-sev" => by(&AMD_SEV),
        "intel-tdx" => by(&INTEL_TDX),
        "runningmachine" => resource_lines::rejection(kind, "machine", value),
        _ => resource_lines::rejection(kind, key, value),
    }
}

fn is_digits(value: &[u8]) -> bool {
    !value.is_empty() && value.iter().all(u8::is_ascii_digit)
}

/// Returns the order in `order=2,up=30` or `2,up=30`, if there is one. The result is `None` if any
/// part is invalid (`PVE::JSONSchema::pve_parse_startup_order`).
pub fn startup_order(value: &[u8]) -> Option<Option<u32>> {
    let mut order = None;
    for part in value.split(|byte| *byte == b',').filter(|part| !all_blank(part)) {
        let delay = part.strip_prefix(b"up=").or(part.strip_prefix(b"down="));
        let number = delay.unwrap_or(part.trim_prefix(b"order="));
        if !is_digits(number) {
            return None;
        }
        if delay.is_none() {
            order = lossy(number).parse().ok();
        }
    }
    // To Perl, a plain `0` is no value.
    (value != b"0").then_some(order)
}

static BOOT: Schema = Schema {
    default_key: "legacy",
    groups: &[&[
        ("legacy", Valid(is_legacy_order, "up to four of the letters a, c, d and n")),
        ("order", Valid(|value| split_list(value).into_iter().all(may_boot), "a list of devices")),
    ]],
    required: &[],
};

fn is_legacy_order(value: &[u8]) -> bool {
    value.len() <= 4 && value.iter().all(|letter| b"acdn".contains(letter))
}

/// Whether a name has the form of a device: letters, and then a number.
fn may_boot(device: &[u8]) -> bool {
    let letters = device.iter().take_while(|byte| byte.is_ascii_lowercase()).count();
    letters > 0 && is_digits(&device[letters..])
}

static SMBIOS: Schema = Schema {
    default_key: "value without a name",
    groups: &[&[
        ("base64", Boolean),
        ("family", BASE64),
        ("manufacturer", BASE64),
        ("product", BASE64),
        ("serial", BASE64),
        ("sku", BASE64),
        ("uuid", Valid(is_uuid, "a UUID")),
        ("version", BASE64),
    ]],
    required: &[],
};

const BASE64: ValueType = Valid(
    |value| value.iter().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(it)),
    "base64",
);

pub(super) fn is_uuid(value: &[u8]) -> bool {
    value.len() == 36 && value.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-')
}

static AMD_SEV: Schema = Schema {
    default_key: "type",
    groups: &[&[
        ("allow-smt", Boolean),
        ("kernel-hashes", Boolean),
        ("no-debug", Boolean),
        ("no-key-sharing", Boolean),
        ("type", Enum(&["std", "es", "snp"])),
    ]],
    required: &["type"],
};

static INTEL_TDX: Schema = Schema {
    default_key: "type",
    groups: &[&[
        ("attestation", Boolean),
        ("type", Enum(&["tdx"])),
        ("vsock-cid", Integer(Some(2.0))),
        ("vsock-port", Integer(Some(0.0))),
    ]],
    required: &["type"],
};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::config::parse_config;

    fn setting(kind: Kind, line: &str) -> Option<String> {
        let key = line.split(':').next().unwrap();
        parse_config(kind, "", line.as_bytes()).main.setting(kind, key).map(lossy)
    }

    #[test]
    fn a_vm_loses_an_invalid_line_and_a_container_keeps_it() {
        for line in [
            "onboot: 0 # off for now",
            "onboot: \"0\"",
            "kvm: 0 # nested",
            "memory: 4G",
            "startup: order=1 # first",
            "machine: pc-q35-9.2 # pinned",
            "boot: order=scsi0 # disk",
            "bootdisk: \"scsi0\"",
            "smbios1: uuid=b3b9f1c2-0000-4000-8000-000000000001,product=My VM",
            "amd-sev: snp,no-debug=2",
            "vmstate: gone",
        ] {
            assert_eq!(setting(Kind::Qemu, line), None, "{line}");
        }
        let is_on =
            |kind| parse_config(kind, "", b"onboot: 0 # off for now").main.is_on(kind, "onboot");
        assert_eq!([Kind::Qemu, Kind::Lxc].map(is_on), [false, true]);
    }

    #[test]
    fn a_valid_line_is_kept_and_plain_text_loses_its_quotes() {
        for (line, value) in [
            ("onboot: Yes", "Yes"),
            ("onboot: 1\nonboot: 0 # later", "1"),
            ("cpulimit: 0.5", "0.5"),
            ("boot: order=scsi0;ide2;net0", "order=scsi0;ide2;net0"),
            ("boot: cdn", "cdn"),
            ("machine: q35,later=1", "q35,later=1"),
            ("bios: \"ovmf\"", "ovmf"),
            ("bios: ovmf\nbios: ovmf # UEFI", "ovmf # UEFI"),
            ("arch: \"aarch64\"", "aarch64"),
        ] {
            assert_eq!(setting(Kind::Qemu, line).as_deref(), Some(value), "{line}");
        }
    }

    #[test]
    fn one_wrong_part_takes_the_order_away() {
        assert_eq!(startup_order(b"order=2,up=30"), Some(Some(2)));
        assert_eq!(startup_order(b"1,down=5,3"), Some(Some(3)));
        assert_eq!(startup_order(b"up=30"), Some(None));
        assert_eq!(startup_order(b"order=2, up=30"), None);
    }
}
