//! Validates the config lines that ask for a node's resources: devices, memory and the
//! machine version. Proxmox VE starts a VM without a line that it rejects.
//!
//! From `PVE::QemuServer` (`check_type`) and its `Network`, `PCI`, `USB`, `Virtiofs`, `Machine` and
//! `Memory`.

use crate::facts::pve::config_types::{Dropped, Kind};
use crate::facts::pve::perl::{PerlPattern, all_blank, lossy};
use crate::read::pve::property::ValueType::{Alias, Boolean, Enum, Integer, Valid};
use crate::read::pve::property::{self, Schema, ValueType};
use std::ops::RangeInclusive;

/// Returns why Proxmox VE 9.2 rejects such a line. With `unknown_option`, it is not certain that
/// the installed release ignores it. `None` for a valid line, and for any other key.
pub(super) fn rejection(kind: Kind, key: &str, value: &[u8]) -> Option<Dropped> {
    let uncertain = Dropped::for_unknown_option;
    let family = key.trim_end_matches(|c: char| c.is_ascii_digit());
    let by = |schema| property::parse(schema, value).rejected();
    let device = |slots: u32, rejected: Option<Dropped>| {
        let has_slot = (0..slots).any(|slot| slot.to_string() == key[family.len()..]);
        rejected.or_else(|| (!has_slot).then(|| uncertain(format!("version 9.2 has no {key}"))))
    };
    match (kind, family, key) {
        // A container keeps an invalid line, and what its start makes of that is not known.
        (Kind::Lxc, "net", _) => device(32, by(&CONTAINER_NET)).map(|it| uncertain(it.why)),
        (Kind::Lxc, ..) => None,
        (_, "net", _) => device(32, by(&NET).or_else(|| without_one_model(value))),
        (_, "hostpci", _) => device(16, by(&PCI)),
        (_, "usb", _) => device(14, by(&USB)),
        (_, "virtiofs", _) => device(10, by(&VIRTIOFS)),
        (.., "machine") => by(&MACHINE),
        (.., "memory") => by(&MEMORY),
        _ => None,
    }
}

/// The model is written as `virtio`, `model=virtio` or `virtio=ADDRESS`.
fn without_one_model(value: &[u8]) -> Option<Dropped> {
    let is_model = |part: &&[u8]| {
        let part = lossy(part);
        part.split_once('=').is_none_or(|(name, _)| name == "model" || MODELS.contains(&name))
    };
    let parts = value.split(|byte| *byte == b',').filter(|part| !all_blank(part));
    (parts.filter(is_model).count() != 1)
        .then(|| Dropped::wrong("it needs exactly one model, such as virtio".to_owned()))
}

/// A value that has to match a pattern, and its description.
macro_rules! matching {
    ($pattern:expr, $wanted:expr) => {{
        static PATTERN: PerlPattern = PerlPattern::new($pattern);
        Valid(|value| PATTERN.is_match(value), $wanted)
    }};
}

fn is_within(value: &[u8], range: RangeInclusive<i64>) -> bool {
    lossy(value).parse().is_ok_and(|number| range.contains(&number))
}

const BRIDGE: ValueType = matching!(r"^[\w.-]+$", "the name of a bridge");
const MAC: ValueType = matching!(r"(?i)^[\da-f][02468ace](:[\da-f]{2}){5}$", "a unicast address");
const MAPPING: ValueType = matching!(r"^[a-zA-Z][\w-]+$", "the name of a mapping");
const PCI_ID: ValueType = matching!(r"^0x[[:xdigit:]]{4}$", "an ID such as 0x10de");
const WORD: ValueType = matching!(r"^\S+$", "a single word");

const MODELS: [&str; 14] = [
    "virtio",
    "vmxnet3",
    "rtl8139",
    "pcnet",
    "ne2k_pci",
    "ne2k_isa",
    "i82551",
    "i82557b",
    "i82559er",
    "e1000",
    "e1000e",
    "e1000-82540em",
    "e1000-82544gc",
    "e1000-82545em",
];

/// Each model is also a name for the option with the address.
const ADDRESS_BY_MODEL: [(&str, ValueType); MODELS.len()] = {
    let mut options = [("", Alias("macaddr")); MODELS.len()];
    let mut index = 0;
    while index < MODELS.len() {
        options[index].0 = MODELS[index];
        index += 1;
    }
    options
};

const OF_ANY_NET: &[(&str, ValueType)] = &[
    ("bridge", BRIDGE),
    ("firewall", Boolean),
    ("link_down", Boolean),
    ("mtu", Valid(|value| is_within(value, 1..=65520), "a number from 1 to 65520")),
    ("rate", Valid(|value| lossy(value).parse().is_ok_and(|rate: f64| rate >= 0.0), "a rate")),
    ("tag", Valid(|value| is_within(value, 1..=4094), "a number from 1 to 4094")),
    ("trunks", matching!(r"^\d+(-\d+)?(;\d+(-\d+)?)*$", "a list of VLANs")),
];

static NET: Schema = Schema {
    default_key: "model",
    groups: &[
        OF_ANY_NET,
        &ADDRESS_BY_MODEL,
        &[
            ("host-tunnel", Boolean),
            ("macaddr", MAC),
            ("model", Enum(&MODELS)),
            ("queues", Valid(|value| is_within(value, 0..=64), "a number from 0 to 64")),
        ],
    ],
    required: &[],
};

static CONTAINER_NET: Schema = Schema {
    default_key: "value without a name",
    groups: &[
        OF_ANY_NET,
        &[
            ("gw", WORD),
            ("gw6", WORD),
            ("host-managed", Boolean),
            ("hwaddr", MAC),
            ("ip", WORD),
            ("ip6", WORD),
            ("name", WORD),
            ("type", Enum(&["veth"])),
        ],
    ],
    required: &["name"],
};

static PCI: Schema = Schema {
    default_key: "host",
    groups: &[&[
        ("device-id", PCI_ID),
        ("driver", Enum(&["vfio", "keep"])),
        ("host", Valid(is_pci_list, "an address such as 0000:0a:00.0")),
        ("legacy-igd", Boolean),
        ("mapping", MAPPING),
        ("mdev", matching!(r"^[^/.:]+$", "a type of mediated device")),
        ("pcie", Boolean),
        ("rombar", Boolean),
        ("romfile", Valid(|value| !value.contains(&b';'), "the name of a file")),
        ("sub-device-id", PCI_ID),
        ("sub-vendor-id", PCI_ID),
        ("vendor-id", PCI_ID),
        ("x-vga", Boolean),
    ]],
    required: &[],
};

/// Only lower-case digits are valid.
fn is_pci_list(value: &[u8]) -> bool {
    static ADDRESS: PerlPattern =
        PerlPattern::new(r"^([\da-f]{4,}:)?[\da-f]{2}:[\da-f]{2}(\.[\da-f])?$");
    value.split(|byte| *byte == b';').all(|address| ADDRESS.is_match(address))
}

const USB_HOST: ValueType = matching!(
    r"^((0x)?[[:xdigit:]]{4}:(0x)?[[:xdigit:]]{4}|\d+-\d+(\.\d+)*|(?i:spice))$",
    "a port, an ID such as 0529:0001, or spice"
);

static USB: Schema = Schema {
    default_key: "host",
    groups: &[&[("host", USB_HOST), ("mapping", MAPPING), ("usb3", Boolean)]],
    required: &[],
};

static VIRTIOFS: Schema = Schema {
    default_key: "dirid",
    groups: &[&[
        ("cache", Enum(&["auto", "always", "metadata", "never"])),
        ("direct-io", Boolean),
        ("dirid", MAPPING),
        ("expose-acl", Boolean),
        ("expose-xattr", Boolean),
    ]],
    required: &["dirid"],
};

const MACHINE_TYPE: ValueType = matching!(
    r"^(pc|q35|pc(-i440fx|-q35)?-\d+(\.\d+)+(\+pve\d+)?(\.pxe)?|virt(-\d+(\.\d+)+)?(\+pve\d+)?)$",
    "a machine type"
);

static MACHINE: Schema = Schema {
    default_key: "type",
    groups: &[&[
        ("aw-bits", Valid(|value| is_within(value, 32..=64), "a number from 32 to 64")),
        ("enable-s3", Boolean),
        ("enable-s4", Boolean),
        ("type", MACHINE_TYPE),
        ("viommu", Enum(&["intel", "virtio"])),
    ]],
    required: &[],
};

static MEMORY: Schema = Schema {
    default_key: "current",
    groups: &[&[("current", Integer(Some(16.0)))]],
    required: &["current"],
};
