//! Checks whether a Ceph user's caps allow breaking a stale lock, and builds the `ceph auth caps`
//! command that fixes them.
//!
//! Before krbd and librbd break a lock they blocklist its owner with the monitor command
//! `osd blocklist` (they fall back to `osd blacklist` only if the monitor does not know the newer
//! name, not if it denies it). `mon 'allow r'`, which many users were created with, does not allow
//! that; `profile rbd` does, for one client address at a time (Ceph `src/mon/MonCap.cc`,
//! `doc/rados/operations/user-management`). A user can rarely read its own caps, so a denied query
//! is repeated as client.admin.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::facts::ceph::conf::is_outside;
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::storage::RbdStorage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A user's caps by service (`mon`, `osd`, `mgr`, `mds`), as the monitors store them. Never
/// includes the key.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Caps(pub BTreeMap<String, String>);

/// The order in which Ceph's documentation writes them.
const SERVICES: [&str; 4] = ["mon", "osd", "mgr", "mds"];

/// Whether the caps allow `osd blocklist add` of a client's address. `None`: a grant is bound to a
/// network, or of a form that is not known here, and nothing else allows it.
pub fn may_blocklist(caps: &Caps) -> Option<bool> {
    let mon = caps.0.get("mon").map_or_default(String::as_str);
    let grants: Vec<Option<u8>> = grants(mon).map(|grant| allows(&words(grant))).collect();
    let allowed = grants.iter().flatten().fold(0, |all, one| all | one);
    match allowed == BLOCKLIST {
        true => Some(true),
        false if grants.contains(&None) => None,
        false => Some(false),
    }
}

/// Returns the grants that no daemon can parse. One such grant voids all caps for its service. The
/// monitors reject it (errno 22), but an older release or `ceph auth import` may have let it in.
pub fn broken_grants(caps: &Caps) -> Vec<String> {
    let all =
        caps.0.iter().flat_map(|(service, text)| grants(text).map(move |grant| (service, grant)));
    let broken = all.filter(|(service, grant)| is_broken(service, grant));
    broken.map(|(service, grant)| format!("{service} '{grant}'")).collect()
}

/// Every release requires a grant to start with `allow` or `profile` (`OSDCap.cc`, `MonCap.cc`,
/// `MgrCap.cc`, `MDSAuthCaps.cc`).
fn is_broken(service: &str, grant: &str) -> bool {
    let begins = words(grant).first().is_some_and(|first| first == "allow" || first == "profile");
    SERVICES.contains(&service) && !begins
}

/// Returns the caps without the grants that no daemon can parse.
fn parsable(caps: &Caps) -> Caps {
    let kept = |service: &str, text: &str| {
        let (broken, fit): (Vec<&str>, Vec<&str>) =
            grants(text).partition(|grant| is_broken(service, grant));
        if broken.is_empty() { text.to_owned() } else { fit.join(", ") }
    };
    let all = caps.0.iter().map(|(service, text)| (service.clone(), kept(service, text)));
    Caps(all.filter(|(_, text)| !text.is_empty()).collect())
}

/// Builds the `ceph auth caps` command that lets the user break locks and keeps its current rights.
/// The command replaces all caps, so it lists them all except [`broken_grants`].
pub fn caps_command(user: &str, caps: &Caps) -> Command {
    with_caps(Command::words("ceph auth caps"), user, caps)
}

/// Adds the arguments of [`caps_command`] to another `ceph auth` command.
pub fn with_caps(command: Command, user: &str, caps: &Caps) -> Command {
    let mut caps = parsable(caps);
    if may_blocklist(&caps) != Some(true) {
        let mon = caps.0.remove("mon").unwrap_or_default();
        let mon = with_profile(&mon, caps.0.contains_key("mds"));
        caps.0.insert("mon".to_owned(), mon);
    }
    let order = |service: &str| {
        SERVICES.iter().position(|known| *known == service).unwrap_or(SERVICES.len())
    };
    let mut all = Vec::from_iter(caps.0);
    all.sort_by_key(|(service, _)| order(service));
    command.arg(format!("client.{user}")).args(all.into_iter().flat_map(<[String; 2]>::from))
}

/// Returns the caps with `profile rbd` added for each pool and namespace.
pub fn with_pools(caps: &Caps, pools: &[(&str, Option<&str>)]) -> Caps {
    let mut caps = caps.clone();
    let osd = caps.0.get("osd").map(|osd| osd.trim().trim_end_matches([',', ';']).to_owned());
    let further = pools.iter().map(|(pool, namespace)| pool_grant(pool, *namespace));
    let all: Vec<String> = osd.into_iter().filter(|osd| !osd.is_empty()).chain(further).collect();
    if !all.is_empty() {
        caps.0.insert("osd".to_owned(), all.join(", "));
    }
    caps
}

/// Builds the command for a user whose caps are unknown, with the caps that Ceph's documentation
/// recommends for these storages. For client.admin it only shows the caps. Always show it with
/// [`template_remark`].
pub fn caps_template<'a>(
    user: &str,
    storages: impl IntoIterator<Item = &'a RbdStorage>,
) -> Command {
    let entity = format!("client.{user}");
    if user == ADMIN {
        return Command::words("ceph auth get").arg(entity);
    }
    let mut osd: Vec<String> = Vec::new();
    for storage in storages {
        for pool in [Some(&storage.pool), storage.data_pool.as_ref()].into_iter().flatten() {
            let grant = pool_grant(pool, storage.namespace.as_deref());
            if !osd.contains(&grant) {
                osd.push(grant);
            }
        }
    }
    Command::words("ceph auth caps").args([&entity, "mon", "profile rbd", "osd", &osd.join(", ")])
}

/// The warning to show with a [`caps_template`].
pub fn template_remark(user: &str) -> String {
    let who = format!("client.{user}");
    if user == ADMIN {
        return format!(
            "{who} is made with all rights (mon 'allow *'): see who took them from it, and why"
        );
    }
    format!(
        "The caps of {who} could not be read, and this command replaces all of them: look at `ceph \
            auth get {}` first, and add what else it has (pools of clones' parents, mgr, mds)",
        quoted(&who)
    )
}

pub fn pool_grant(pool: &str, namespace: Option<&str>) -> String {
    let namespace = namespace.map_or_default(|name| format!(" namespace={}", cap_word(name)));
    format!("profile rbd pool={}{namespace}", cap_word(pool))
}

/// Quotes a name for use in caps, unless it has only letters, digits and `_./-`.
fn cap_word(name: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_./-".contains(&byte);
    if name.bytes().all(plain) { name.to_owned() } else { format!("\"{name}\"") }
}

/// Adds `profile rbd` to the mon caps in place of `allow r`; the profile covers what RBD needs.
/// `allow r` stays if the user also uses CephFS.
fn with_profile(mon: &str, file_systems: bool) -> String {
    let contained = |grant: &&str| !file_systems && words(grant) == ["allow", "r"];
    let place = grants(mon).position(|grant| contained(&grant));
    let mut kept: Vec<&str> = grants(mon).filter(|grant| !contained(grant)).collect();
    kept.insert(place.unwrap_or(kept.len()).min(kept.len()), "profile rbd");
    kept.join(", ")
}

/// The right to read (`r`).
pub const READ: u8 = 1;
/// The right to write (`w`). On an OSD it also allows watching objects.
pub const WRITE: u8 = 2;
/// Calling object class methods (`x`), which implement RBD's lock and header.
pub const EXECUTE: u8 = 4;
/// The OSD rights needed to open an image for writing.
pub const ALL: u8 = READ | WRITE | EXECUTE;
/// The monitor rights needed for `osd blocklist`.
const BLOCKLIST: u8 = READ | WRITE;

/// The bits of [`BLOCKLIST`] that one grant allows (`MonCapGrant::get_allowed`); `None` if unknown.
fn allows(grant: &[String]) -> Option<u8> {
    let grant: Vec<&str> = grant.iter().map(String::as_str).collect();
    match grant[..] {
        // Where the user connects from is not known here.
        [ref granted @ .., "network", _] => {
            allowed_anywhere(granted).filter(|allowed| *allowed == 0)
        }
        ref granted => allowed_anywhere(granted),
    }
}

fn allowed_anywhere(grant: &[&str]) -> Option<u8> {
    match *grant {
        ["profile", name] | ["allow", "profile", name] => profile(name),
        ["allow", "service", "osd", letters]
        | ["allow", letters]
        | ["allow", letters, "fsname", _] => access(letters).map(|rights| rights & BLOCKLIST),
        ["allow", "service", _, letters] => access(letters).map(|_| 0),
        ["allow", "command", "osd blocklist", ref conditions @ ..] => {
            adds(conditions).then_some(BLOCKLIST)
        }
        // A grant for any other command does not allow blocklisting.
        ["allow", "command", other, ..] if !other.contains("blocklist") => Some(0),
        _ => None,
    }
}

/// Every RBD profile allows blocklisting, even `rbd-read-only` (seen on 16.2.15). `None` for an
/// unknown profile.
fn profile(name: &str) -> Option<u8> {
    const ALLOWED: [&str; 5] =
        ["simple-rados-client-with-blocklist", "read-write", "osd", "mds", "mgr"];
    const NOT_ALLOWED: [&str; 6] =
        ["simple-rados-client", "read-only", "crash", "role-definer", "fs-client", "cephfs-mirror"];
    if name.starts_with("rbd") || ALLOWED.contains(&name) {
        return Some(BLOCKLIST);
    }
    (NOT_ALLOWED.contains(&name) || name.starts_with("bootstrap-")).then_some(0)
}

/// The rights of `*`, `all`, or letters of `rwx`.
pub(super) fn access(letters: &str) -> Option<u8> {
    if letters == "*" || letters == "all" {
        return Some(ALL);
    }
    let right = |letter| match letter {
        'r' => Some(READ),
        'w' => Some(WRITE),
        'x' => Some(EXECUTE),
        _ => None,
    };
    letters.chars().try_fold(0, |all, letter| Some(all | right(letter)?))
}

/// Whether the conditions are absent, or no stricter than those of `profile rbd`.
fn adds(conditions: &[&str]) -> bool {
    const CLIENT: [&str; 3] = ["addr", "regex", "^[^/]+/[0-9]+$"];
    let Some((with, rest)) = conditions.split_first() else { return true };
    let rest = rest.trim_prefix(&["blocklistop", "add"]);
    *with == "with" && (rest.is_empty() || rest == CLIENT)
}

/// The grants of a service's caps, which commas or semicolons outside of quotes separate.
pub fn grants(caps: &str) -> impl Iterator<Item = &str> {
    let mut quote = None;
    let separates = move |c: char| is_outside(&mut quote, c) && matches!(c, ',' | ';');
    caps.split(separates).map(str::trim).filter(|grant| !grant.is_empty())
}

/// Splits a grant into unquoted words. `=` separates words like a space.
pub fn words(grant: &str) -> Vec<String> {
    let mut quote = None;
    let separates =
        move |c: char| is_outside(&mut quote, c) && (c.is_ascii_whitespace() || c == '=');
    let words = grant.split(separates).filter(|word| !word.is_empty());
    words.map(|word| word.trim_matches(['"', '\'']).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caps_line(user: &str, caps: &Caps) -> String {
        caps_command(user, caps).display()
    }

    fn caps(all: &[(&str, &str)]) -> Caps {
        Caps(
            all.iter().map(|(service, caps)| ((*service).to_owned(), (*caps).to_owned())).collect(),
        )
    }

    fn mon(text: &str) -> Caps {
        caps(&[("mon", text)])
    }

    /// `tests/ceph/caps.rs` asks a real monitor the same.
    #[test]
    fn blocklisting_is_allowed_by_rights_on_the_osds_or_by_the_command() {
        for (text, expected) in [
            ("allow *", Some(true)),
            ("allow rw", Some(true)),
            ("allow r, allow w", Some(true)),
            ("profile rbd", Some(true)),
            ("allow command \"osd blocklist\"", Some(true)),
            ("", Some(false)),
            ("allow r", Some(false)),
            ("allow command \"osd blacklist\"", Some(false)),
            ("allow r network 10.0.0.0/8, allow w", None),
        ] {
            assert_eq!(may_blocklist(&mon(text)), expected, "{text}");
        }
        assert_eq!(may_blocklist(&caps(&[("osd", "allow *")])), Some(false));
    }

    #[test]
    fn what_is_bound_to_a_network_or_not_understood_is_not_known() {
        for text in [
            "profile rbd network 127.0.0.0/8",
            "allow rw network 10.0.0.0/8",
            "allow r, profile of-a-later-release",
            "allow command \"osd blocklist\" with blocklistop=rm",
            "allow everything and more",
        ] {
            assert_eq!(may_blocklist(&mon(text)), None, "{text}");
            assert_eq!(may_blocklist(&mon(&format!("{text}, profile rbd"))), Some(true), "{text}");
        }
    }

    #[test]
    fn no_line_takes_rights_from_the_one_that_has_all() {
        assert_eq!(caps_template("admin", &[]).display(), "ceph auth get client.admin");
        assert!(!template_remark("admin").contains("replaces"));
    }

    #[test]
    fn the_line_keeps_all_and_puts_the_profile_in_place_of_reading() {
        let command =
            |mon: &str| caps_line("vms", &caps(&[("mon", mon), ("osd", "profile rbd pool=p")]));
        let table = [
            ("allow r", "'profile rbd'"),
            (
                "allow r, allow command \"osd blacklist\"",
                r#"'profile rbd, allow command "osd blacklist"'"#,
            ),
            ("allow command \"a, b\";allow r", r#"'allow command "a, b", profile rbd'"#),
            ("allow  profile=rbd-read-only", "'allow  profile=rbd-read-only'"),
            ("allow r network 10.0.0.0/8", "'allow r network 10.0.0.0/8, profile rbd'"),
            ("allow r, allow r", "'profile rbd'"),
            ("profile rbd", "'profile rbd'"),
            ("allow rw; allow r", "'allow rw; allow r'"),
        ];
        for (text, mon) in table {
            let expected = format!("ceph auth caps client.vms mon {mon} osd 'profile rbd pool=p'");
            assert_eq!(command(text), expected, "{text}");
        }
    }

    /// `tests/ceph/advice.rs` has a real monitor refuse the first and take the line.
    #[test]
    fn a_grant_that_no_daemon_parses_is_left_out_and_named() {
        let all = caps(&[("mon", "profile rbd"), ("osd", "profile rbd pool=rbd, osd blacklist")]);
        assert_eq!(broken_grants(&all), ["osd 'osd blacklist'"]);
        let line = "ceph auth caps client.v mon 'profile rbd' osd 'profile rbd pool=rbd'";
        assert_eq!(caps_line("v", &all), line);
        let further = with_pools(&all, &[("data", None)]);
        assert_eq!(
            caps_line("v", &further),
            "ceph auth caps client.v mon 'profile rbd' osd 'profile rbd pool=rbd, profile rbd \
                pool=data'"
        );
        let sound = caps(&[("osd", "allow rwx; profile=rbd"), ("mds", "allow *")]);
        assert!(broken_grants(&sound).is_empty());
    }

    #[test]
    fn every_service_is_restated_in_order_and_quoted() {
        let all = caps(&[
            ("mds", "allow r"),
            ("mgr", "profile rbd"),
            ("mon", "allow r"),
            ("osd", "allow rw pool=it's"),
            ("x", "y"),
        ]);
        let expected = r"ceph auth caps 'client.a b' mon 'allow r, profile rbd' osd 'allow rw pool=it'\''s' mgr 'profile rbd' mds 'allow r' x y";
        assert_eq!(caps_line("a b", &all), expected);
        assert_eq!(caps_line("v", &caps(&[])), "ceph auth caps client.v mon 'profile rbd'");
    }

    #[test]
    fn further_pools_are_added_to_what_is_there() {
        let with = |osd: &str| {
            let all = caps(&[("mon", "profile rbd"), ("osd", osd)]);
            let line = caps_line("v", &with_pools(&all, &[("d", Some("n"))]));
            line.split_once(" osd ").unwrap().1.to_owned()
        };
        let expected = "'profile rbd pool=p, profile rbd pool=d namespace=n'";
        assert_eq!(with("profile rbd pool=p"), expected);
        assert_eq!(with("allow r; "), "'allow r, profile rbd pool=d namespace=n'");
        assert_eq!(with(""), "'profile rbd pool=d namespace=n'");
    }
}
