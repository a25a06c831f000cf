//! Predicts whether a new mapping shares an existing kernel client, using the kernel's own rules.
//!
//! A mapping reuses a client if they agree in everything that `ceph_compare_options` checks
//! (`net/ceph/ceph_common.c`; `rbd_client_find` in `drivers/block/rbd.c`): cluster, user, key,
//! libceph's flags and timeouts, connection mode and CRUSH location. This comes from the Linux 6.x
//! source, was tested option by option on 6.1, and is the same on 7.x. `noshare` on either side
//! prevents sharing. The rbd driver's own options (`queue_depth`, `ro`, …) are not compared, nor is
//! `cephx_require_signatures`, which is deprecated and ignored by the kernel.
//!
//! The kernel checks two more conditions, which are assumed to hold: both are in the host's network
//! namespace, and they have a monitor in common, since both use the cluster's monmap.

use crate::base::reading::Reading;
use crate::facts::krbd::Mapping;
use std::collections::BTreeMap;

/// The libceph options that are compared, with their defaults (`ceph_alloc_options`). Times are in
/// seconds.
const COMPARED: [(&str, &str); 15] = [
    ("share", YES),
    ("rxbounce", NO),
    ("ms_mode", "legacy"),
    ("crc", YES),
    ("cephx_sign_messages", YES),
    ("tcp_nodelay", YES),
    ("abort_on_full", NO),
    ("read_from_replica", "no"),
    ("crush_location", ""),
    ("mount_timeout", "60"),
    ("osd_idle_ttl", "60"),
    ("osdkeepalive", "5"),
    ("osd_request_timeout", "0"),
    ("fsid", ""),
    ("ip", ""),
];
const YES: &str = "yes";
const NO: &str = "no";
/// Flags that are set by their name and cleared by `no` before it.
const BOTH_WAYS: [&str; 4] = ["share", "crc", "cephx_sign_messages", "tcp_nodelay"];
/// Flags that can only be set.
const ONE_WAY: [&str; 2] = ["abort_on_full", "rxbounce"];
/// Options that are not compared: the rbd driver's (`rbd_parameters`), those of `rbd map` that
/// never reach the kernel (`udev`), and those the kernel ignores.
const NOT_COMPARED: [&str; 16] = [
    "_pool_ns",
    "alloc_size",
    "cephx_require_signatures",
    "compression_hint",
    "exclusive",
    "lock_on_read",
    "lock_timeout",
    "nocephx_require_signatures",
    "notrim",
    "noudev",
    "queue_depth",
    "read_only",
    "read_write",
    "ro",
    "rw",
    "udev",
];
/// The first Ceph release whose `rbd map` defaults to `ms_mode=prefer-crc` (`build_map_buf` in
/// `src/krbd.cc`, Ceph pull request 64635, in no release before 20). Tested with 16.2.15 and
/// 20.2.4.
const PREFER_CRC_SINCE: u32 = 20;

/// Whether a new mapping would reuse an existing client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sharing {
    Yes,
    /// It would not; holds the differences, such as `rxbounce`.
    No(String),
    /// It cannot be determined; holds the reason.
    Unknown(String),
}

impl Sharing {
    /// Whether at least one of two maps would reuse a client.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::Yes, _) | (_, Self::Yes) => Self::Yes,
            (Self::Unknown(why), _) | (_, Self::Unknown(why)) => Self::Unknown(why),
            (no, _) => no,
        }
    }
}

/// The settings that distinguish one kernel client from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    /// By option, and `cluster`, `name` and `key`: the value, or why it is not known.
    values: BTreeMap<&'static str, OptionValue>,
    /// Describes an unrecognized option, which may distinguish the client in unknown ways.
    odd: Option<String>,
}

type OptionValue = Result<String, String>;

#[derive(Debug, Clone, Copy)]
pub struct PlainMap<'a> {
    pub fsid: &'a str,
    /// The Ceph user, without `client.`.
    pub user: &'a str,
    /// The storage has a keyring, so the kernel is given the user's key.
    pub keyring: bool,
    /// The caller's own option `rxbounce`.
    pub rxbounce: bool,
    /// The effective `rbd_default_map_options` for the image.
    pub defaults: &'a Reading<String>,
    /// The release of the `rbd` that maps, `20.2.4`.
    pub release: &'a Reading<String>,
}

impl ClientIdentity {
    pub fn of_mapping(mapping: &Mapping) -> Self {
        let mut identity = Self::of_cluster(&mapping.fsid);
        match &mapping.options {
            Some(options) => identity.take(options),
            None => identity.forget("the options of a mapping could not be read"),
        }
        identity
    }

    /// Returns the client that a new mapping asks for. The caller's options override the configured
    /// defaults, and the `rbd` release decides `ms_mode` only if neither sets it (`execute_map` in
    /// Ceph's `src/tools/rbd/action/Kernel.cc`).
    pub fn of_map(map: &PlainMap<'_>) -> Self {
        let mut identity = Self::of_cluster(map.fsid);
        identity.set("ms_mode", mode_of_release(map.release));
        match map.defaults {
            Reading::Known(options) => identity.take(options),
            Reading::Unknown(failure) => {
                identity.forget(&format!("what maps take by default is not known: {failure}"));
            }
        }
        identity.set("name", Ok(map.user.to_owned()));
        let key = if map.keyring { format!("client.{}", map.user) } else { String::new() };
        identity.set("key", Ok(key));
        if map.rxbounce {
            identity.set("rxbounce", Ok(YES.to_owned()));
        }
        identity
    }

    /// Whether a mapping that asks for this identity reuses the existing `client`. One known
    /// difference is decisive, even if other values are unknown.
    pub fn takes(&self, client: &Self) -> Sharing {
        if self.is_private() || client.is_private() {
            return Sharing::No("noshare".to_owned());
        }
        let mut doubts: Vec<&str> =
            [&self.odd, &client.odd].into_iter().flatten().map(String::as_str).collect();
        let mut apart = Vec::new();
        for (option, ours) in &self.values {
            match (ours, client.values.get(option)) {
                (Ok(ours), Some(Ok(theirs))) if ours == theirs => {}
                (Ok(_), Some(Ok(theirs))) if *option == "key" && !theirs.is_empty() => {
                    doubts.push("the kernel compares the keys themselves, and they are not shown");
                }
                (Ok(ours), Some(Ok(theirs))) => apart.push(difference(option, ours, theirs)),
                (Err(why), _) | (_, Some(Err(why))) => doubts.push(why),
                (Ok(_), None) => {}
            }
        }
        doubts.dedup();
        match (apart.as_slice(), doubts.as_slice()) {
            ([], []) => Sharing::Yes,
            ([], doubts) => Sharing::Unknown(doubts.join("; ")),
            (apart, _) => Sharing::No(apart.join(", ")),
        }
    }

    /// Whether the client is known to be unshared (`noshare`).
    pub fn is_private(&self) -> bool {
        self.value("share") == Some(NO)
    }

    /// How many of its values are not known.
    pub fn doubts(&self) -> usize {
        self.values.values().filter(|value| value.is_err()).count()
            + usize::from(self.odd.is_some())
    }

    /// Lists the options that differ from the defaults, such as `rxbounce, ms_mode=prefer-crc`.
    pub fn told(&self) -> String {
        let options = COMPARED.iter().filter_map(|(option, default)| {
            let value = self.value(option)?;
            (value != *default).then(|| as_option(option, value))
        });
        options.collect::<Vec<_>>().join(", ")
    }

    /// The `ms_mode`, if it is known: `legacy`, `crc`, `secure`, `prefer-crc`, `prefer-secure`.
    pub fn ms_mode(&self) -> Option<&str> {
        self.value("ms_mode")
    }

    pub fn user(&self) -> Option<&str> {
        self.value("name")
    }

    fn of_cluster(fsid: &str) -> Self {
        let others = [("cluster", fsid), ("name", ""), ("key", "")];
        let values = COMPARED.into_iter().chain(others);
        Self {
            values: values.map(|(option, value)| (option, Ok(value.to_owned()))).collect(),
            odd: None,
        }
    }

    fn value(&self, option: &str) -> Option<&str> {
        self.values.get(option)?.as_ref().ok().map(String::as_str)
    }

    fn set(&mut self, option: &'static str, value: OptionValue) {
        self.values.insert(option, value);
    }

    /// Marks every value except the cluster as unknown.
    fn forget(&mut self, why: &str) {
        for (option, value) in &mut self.values {
            if *option != "cluster" {
                *value = Err(why.to_owned());
            }
        }
    }

    /// Applies options in the syntax of the kernel and `rbd map --options`. The last occurrence
    /// wins.
    fn take(&mut self, options: &str) {
        for option in options.trim_start().split(',').filter(|option| !option.is_empty()) {
            let (name, value) =
                option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
            match self.understood(name, value) {
                Some((option, value)) => self.set(option, value),
                None if NOT_COMPARED.contains(&name) => {}
                None => self.odd = Some(format!("`{name}` is an option that is not known here")),
            }
        }
    }

    /// Parses a compared option the way the kernel does.
    fn understood(&self, name: &str, value: Option<&str>) -> Option<(&'static str, OptionValue)> {
        let (option, cleared) = match name.strip_prefix("no") {
            Some(flag) if BOTH_WAYS.contains(&flag) => (flag, true),
            _ => (name, false),
        };
        let option = if name == "secret" { "key" } else { option };
        let (option, _) =
            self.values.get_key_value(option).filter(|(option, _)| **option != "cluster")?;
        let flag = BOTH_WAYS.contains(option) || ONE_WAY.contains(option);
        let value = match value {
            None if flag => Ok(if cleared { NO } else { YES }.to_owned()),
            Some(_) if name == "secret" => {
                Err("a key is given by itself, and is not shown".to_owned())
            }
            Some(value) if !flag => normal(option, value),
            _ => Err(format!("`{name}` is not written as it is known here")),
        };
        Some((*option, value))
    }
}

/// Normalizes a value for comparison.
fn normal(option: &str, value: &str) -> OptionValue {
    match option {
        "mount_timeout" | "osd_idle_ttl" | "osdkeepalive" | "osd_request_timeout" => {
            let number = value.parse::<u32>().map(|number| number.to_string());
            number.map_err(|_| format!("`{option}={value}` is not a number of seconds"))
        }
        // The order does not matter (`ceph_compare_crush_locs`).
        "crush_location" => {
            let mut places: Vec<&str> = value.split('|').collect();
            places.sort_unstable();
            Ok(places.join("|"))
        }
        "fsid" => Ok(value.to_ascii_lowercase()),
        // `rbd` appends port 0.
        "ip" => Ok(value.trim_suffix(":0").to_owned()),
        _ => Ok(value.to_owned()),
    }
}

/// Returns the default `ms_mode` of `rbd map` in a release.
fn mode_of_release(release: &Reading<String>) -> OptionValue {
    let unknown = |failure| format!("the release of rbd is not known: {failure}");
    let release = release.get().map_err(unknown)?;
    let major = release.split('.').next().and_then(|major| major.parse::<u32>().ok());
    let major = major
        .ok_or_else(|| format!("`{release}` is not a Ceph release that rbd-preflight knows"))?;
    Ok(if major >= PREFER_CRC_SINCE { "prefer-crc" } else { "legacy" }.to_owned())
}

fn as_option(option: &str, value: &str) -> String {
    match value {
        YES => option.to_owned(),
        NO if BOTH_WAYS.contains(&option) => format!("no{option}"),
        _ => format!("{option}={value}"),
    }
}

/// Describes a difference between two clients: the option for a flag, otherwise both values.
fn difference(option: &str, ours: &str, theirs: &str) -> String {
    let default = COMPARED.iter().find(|(name, _)| *name == option).map(|(_, default)| *default);
    if let Some(default @ (YES | NO)) = default {
        return as_option(option, if default == ours { theirs } else { ours });
    }
    let [ours, theirs] = [ours, theirs].map(|value| if value.is_empty() { "none" } else { value });
    format!("{option} {ours} here, {theirs} there")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use std::assert_matches;
    use std::sync::LazyLock;

    static NOTHING: Reading<String> = Reading::Known(String::new());
    static RELEASE: LazyLock<Reading<String>> = LazyLock::new(|| known("18.2.7"));

    /// The client of a mapping; `None`: its options could not be read.
    fn mapped(options: Option<&str>) -> ClientIdentity {
        let mapping = serde_json::json!({
            "id": 0, "pool": "rbd", "namespace": null, "image": "a", "snapshot": null, "fsid": "f",
            "client_address": "10.0.0.1:0/5", "client": 5, "options": options,
        });
        ClientIdentity::of_mapping(&serde_json::from_value(mapping).unwrap())
    }

    /// A client that was mapped with these options by client.admin.
    fn client(options: &str) -> ClientIdentity {
        mapped(Some(&format!("name=admin,key=client.admin,{options}")))
    }

    fn known(text: &str) -> Reading<String> {
        Reading::Known(text.to_owned())
    }

    fn unknown() -> Reading<String> {
        Reading::Unknown(Failure::errno("read it", 5))
    }

    /// A map by client.admin where nothing is set for all.
    fn plain() -> PlainMap<'static> {
        let (defaults, release) = (&NOTHING, &*RELEASE);
        PlainMap { fsid: "f", user: "admin", keyring: true, rxbounce: false, defaults, release }
    }

    /// The same where these options are set for all.
    fn map(defaults: &str) -> ClientIdentity {
        ClientIdentity::of_map(&PlainMap { defaults: &known(defaults), ..plain() })
    }

    fn is_no(sharing: &Sharing, what: &str) -> bool {
        matches!(sharing, Sharing::No(why) if why.contains(what))
    }

    fn is_unknown(sharing: &Sharing, what: &str) -> bool {
        matches!(sharing, Sharing::Unknown(why) if why.contains(what))
    }

    /// As the kernel answers it: tests/kernel/clients.rs asks a real one.
    #[test]
    fn each_option_is_compared_as_the_kernel_does() {
        let same = " share noshare,share crc nocrc,crc cephx_sign_messages \
            cephx_require_signatures nocephx_require_signatures tcp_nodelay ms_mode=legacy \
            ms_mode=secure,ms_mode=legacy mount_timeout=60 mount_timeout=060 osd_idle_ttl=60 \
            osdkeepalive=5 osd_request_timeout=0 read_from_replica=no \
            queue_depth=64,alloc_size=65536,lock_timeout=5,compression_hint=none,_pool_ns=tenant \
            exclusive,lock_on_read,notrim,ro rw read_only read_write";
        for same in same.split(' ') {
            assert_eq!(map("").takes(&client(same)), Sharing::Yes, "{same}");
            assert_eq!(map(same).takes(&client("")), Sharing::Yes, "{same}");
            assert_eq!(client(same).told(), "", "{same}");
        }
        let others = "noshare nocrc nocephx_sign_messages notcp_nodelay abort_on_full rxbounce \
            ms_mode=crc ms_mode=secure ms_mode=prefer-crc ms_mode=prefer-secure mount_timeout=61 \
            osd_idle_ttl=61 osdkeepalive=6 osd_request_timeout=30 read_from_replica=balance \
            read_from_replica=localize crush_location=host:a|rack:b \
            fsid=6ad4ff3e-2a7f-4c7b-8f0c-8a1c1f0a2f0a ip=10.0.0.9";
        for other in others.split(' ') {
            let name = other.split('=').next().unwrap();
            assert!(is_no(&map("").takes(&client(other)), name), "{other}");
            assert!(is_no(&map(other).takes(&client("")), name), "{other}");
            let same =
                if other == "noshare" { Sharing::No("noshare".into()) } else { Sharing::Yes };
            assert_eq!(map(other).takes(&client(other)), same, "{other}");
            assert_eq!(client(other).told(), other);
        }
    }

    #[test]
    fn order_and_spelling_tell_nothing_apart() {
        let fsid = "fsid=6ad4ff3e-2a7f-4c7b-8f0c-8a1c1f0a2f0a";
        for (one, another) in [
            ("rxbounce,ms_mode=crc", "ms_mode=crc,rxbounce"),
            ("crush_location=rack:b|host:a", "crush_location=host:a|rack:b"),
            ("ip=10.0.0.9", "ip=10.0.0.9:0"),
            (" rxbounce,,nocrc", "nocrc,rxbounce"),
            ("fsid=6AD4FF3E-2A7F-4C7B-8F0C-8A1C1F0A2F0A", fsid),
        ] {
            assert_eq!(map(one).takes(&client(another)), Sharing::Yes, "{one}");
        }
        let told = client("ms_mode=prefer-crc,nocrc,rxbounce").told();
        assert_eq!(told, "rxbounce, ms_mode=prefer-crc, nocrc");
    }

    #[test]
    fn cluster_user_and_key_are_part_of_it() {
        let takes = |map: PlainMap<'_>, options: &str| {
            ClientIdentity::of_map(&map).takes(&mapped(Some(options)))
        };
        let admin = "name=admin,key=client.admin";
        assert_eq!(takes(plain(), admin), Sharing::Yes);
        assert!(is_no(&takes(PlainMap { fsid: "g", ..plain() }, admin), "cluster"));
        let by_vms = takes(PlainMap { user: "vms", ..plain() }, admin);
        assert!(is_no(&by_vms, "name vms here, admin there"));
        let without = PlainMap { keyring: false, ..plain() };
        assert_eq!(takes(without, "name=admin"), Sharing::Yes, "a cluster without cephx");
        assert!(is_no(&takes(plain(), "name=admin"), "key"));
        // `rbd` takes a key that the kernel has from before.
        assert!(is_unknown(&takes(without, admin), "keys"));
        assert!(is_unknown(&takes(plain(), "name=admin,key=client.old"), "keys"));
        assert!(is_unknown(&takes(plain(), "name=admin,secret=…"), "not shown"));
    }

    /// What is sure is sure, whatever else is not known.
    #[test]
    fn what_is_not_known_is_neither_yes_nor_no() {
        let unread = mapped(None);
        assert!(is_unknown(&map("").takes(&unread), "could not be read"));
        assert!(unread.doubts() > 0 && client("rxbounce").doubts() == 0);
        assert_eq!(map("noshare").takes(&unread), Sharing::No("noshare".into()));
        // `rbd` takes no blank before an option.
        let odd = "warp;warp=9;crc, rxbounce;rxbounce=1;norxbounce;mount_timeout=soon;nocrc=1";
        for odd in odd.split(';') {
            assert_matches!(map("").takes(&client(odd)), Sharing::Unknown(_), "{odd}");
            let other = client(&format!("{odd},notcp_nodelay"));
            assert!(is_no(&map("tcp_nodelay").takes(&other), "notcp"), "{odd}");
        }
        let map = PlainMap { rxbounce: true, defaults: &unknown(), ..plain() };
        let map = ClientIdentity::of_map(&map);
        assert!(is_unknown(&map.takes(&client("rxbounce")), "by default is not known"));
        let rxbounce = Sharing::No("rxbounce".into());
        assert_eq!(map.takes(&client("")), rxbounce, "the caller's own option is known");
        assert!(is_no(&map.takes(&mapped(Some("name=vms,key=client.vms"))), "name"));
    }

    #[test]
    fn from_ceph_20_on_rbd_asks_for_another_way_to_connect() {
        let takes = |release: &Reading<String>, defaults: &str, options: &str| {
            let map = PlainMap { defaults: &known(defaults), release, ..plain() };
            ClientIdentity::of_map(&map).takes(&client(options))
        };
        for (release, mode) in [
            ("16.2.15", "ms_mode=legacy"),
            ("18.2.7", "ms_mode=legacy"),
            ("19.2.6", "ms_mode=legacy"),
            ("20.2.4", "ms_mode=prefer-crc"),
            ("21.0.0-123-gabcdef", "ms_mode=prefer-crc"),
        ] {
            let release = known(release);
            assert_eq!(takes(&release, "", mode), Sharing::Yes, "{release:?}");
            assert!(is_no(&takes(&release, "", "ms_mode=secure"), "ms_mode"), "{release:?}");
            // A command that names one is asked for no other.
            let named = takes(&release, "nocrc,ms_mode=secure", "ms_mode=secure,nocrc");
            assert_eq!(named, Sharing::Yes);
        }
        for release in [unknown(), known("tentacle")] {
            assert_matches!(takes(&release, "", ""), Sharing::Unknown(_));
            assert!(is_no(&takes(&release, "", "rxbounce"), "rxbounce"));
            let named = takes(&release, "ms_mode=legacy", "");
            assert_eq!(named, Sharing::Yes, "nothing is left to the release");
        }
    }
}
