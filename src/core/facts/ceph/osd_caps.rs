//! Evaluates a user's OSD caps: allowed, denied or unknown. No I/O.
//!
//! Follows `src/osd/OSDCap.cc` (verified on 16.2.15). Grants are additive. Each is either `allow`
//! with permission letters and a pool or namespace, in either order, or a profile with a pool or
//! namespace. The effect of a grant that is restricted to a network, object prefix, class or tag is
//! unknown, as is that of a grant that cannot be parsed.

pub use crate::facts::ceph::caps::{ALL, EXECUTE, READ, WRITE};

use crate::facts::ceph::caps::{Caps, access, grants, words};

/// A pool and a namespace in it; `None` is the default one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolAndNamespace<'a> {
    pub pool: &'a str,
    pub namespace: Option<&'a str>,
}

/// Whether the caps allow all of `rights` in a pool and namespace; `None` if unknown.
pub fn may(caps: &Caps, place: PoolAndNamespace<'_>, rights: u8) -> Option<bool> {
    let osd = caps.0.get("osd").map_or_default(String::as_str);
    let mut certain = 0;
    let mut possible = 0;
    for grant in grants(osd) {
        match Grant::parse(&words(grant)) {
            Some(grant) if !grant.is_for(place) => {}
            Some(grant) if grant.bound => possible |= grant.rights | grant.partly,
            Some(grant) => {
                certain |= grant.rights;
                possible |= grant.partly;
            }
            None => possible |= ALL,
        }
    }
    match (rights & !certain == 0, rights & !(certain | possible) == 0) {
        (true, _) => Some(true),
        (_, false) => Some(false),
        (false, true) => None,
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Grant {
    rights: u8,
    /// Rights that it gives in part.
    partly: u8,
    pool: Option<String>,
    namespace: Option<String>,
    /// The grant has a restriction that is not evaluated here.
    bound: bool,
}

impl Grant {
    /// `None`: not understood.
    fn parse(words: &[String]) -> Option<Self> {
        let mut grant = Self::default();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let words = match words.as_slice() {
            [granted @ .., "network", _] => {
                grant.bound = true;
                granted
            }
            granted => granted,
        };
        let mut rest = match words {
            ["profile", name, rest @ ..] => {
                grant.profile(name)?;
                rest
            }
            ["allow", rest @ ..] if !rest.is_empty() => rest,
            _ => return None,
        };
        while let Some(left) = grant.take(rest) {
            rest = left;
        }
        rest.is_empty().then_some(grant)
    }

    /// Consumes the first clause and returns the rest. `None` at the end or on an unknown clause.
    fn take<'w>(&mut self, words: &'w [&'w str]) -> Option<&'w [&'w str]> {
        let rest = match *words {
            ["pool", name, ref rest @ ..] => {
                self.pool = Some(name.to_owned());
                rest
            }
            ["namespace", name, ref rest @ ..] => {
                self.namespace = Some(name.to_owned());
                rest
            }
            ["object_prefix", _, ref rest @ ..] | ["tag", _, _, _, ref rest @ ..] => {
                self.bound = true;
                rest
            }
            ["class-read" | "class-write", ref rest @ ..] => {
                self.partly |= EXECUTE;
                rest
            }
            [letters, ref rest @ ..] if !letters.is_empty() => {
                self.rights |= access(letters)?;
                rest
            }
            _ => return None,
        };
        Some(rest)
    }

    /// `OSDCapGrant::expand_profile`.
    fn profile(&mut self, name: &str) -> Option<()> {
        (self.rights, self.partly) = match name {
            "rbd" => (ALL, 0),
            // It also allows read-only class methods.
            "rbd-read-only" => (READ, EXECUTE),
            "read-only" => (READ, 0),
            "read-write" => (READ | WRITE, 0),
            _ => return None,
        };
        Some(())
    }

    fn is_for(&self, place: PoolAndNamespace<'_>) -> bool {
        let namespace = place.namespace.unwrap_or_default();
        let fits = |wanted: &String| match wanted.strip_suffix('*') {
            Some(prefix) => namespace.starts_with(prefix),
            None => namespace == wanted,
        };
        self.pool.as_deref().is_none_or(|pool| pool == place.pool)
            && self.namespace.as_ref().is_none_or(fits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caps(osd: &str) -> Caps {
        Caps([("osd".to_owned(), osd.to_owned())].into())
    }

    /// `tests/ceph/rights.rs` asks a real OSD the same.
    #[test]
    fn what_is_not_understood_is_never_a_no() {
        let place = PoolAndNamespace { pool: "data", namespace: None };
        for (osd, read, all) in [
            ("profile rbd pool=data", Some(true), Some(true)),
            ("profile rbd pool=rbd", Some(false), Some(false)),
            ("profile rbd", Some(true), Some(true)),
            ("allow rwx", Some(true), Some(true)),
            ("allow *", Some(true), Some(true)),
            ("allow rw pool=data, allow x pool data", Some(true), Some(true)),
            ("allow pool data rwx", Some(true), Some(true)),
            ("allow r", Some(true), Some(false)),
            ("profile rbd-read-only pool=data", Some(true), Some(false)),
            ("allow r pool=data;profile rbd pool=rbd", Some(true), Some(false)),
            ("profile rbd pool=data namespace=x", Some(false), Some(false)),
            ("profile rbd pool=data namespace=\"\"", Some(true), Some(true)),
            ("profile rbd pool=rbd, profile rbd pool=data network 10.0.0.0/8", None, None),
            ("allow rwx pool=data object_prefix rbd_", None, None),
            ("allow rwx tag rbd data=*", None, None),
            ("profile of-a-later-release", None, None),
            ("allow rwx pool=data and more", None, None),
            ("allow class rbd", None, None),
            ("", Some(false), Some(false)),
        ] {
            let found = [READ, ALL].map(|rights| may(&caps(osd), place, rights));
            assert_eq!(found, [read, all], "{osd}");
        }
        assert_eq!(may(&Caps::default(), place, READ), Some(false));
        let tenant = PoolAndNamespace { pool: "p", namespace: Some("tenant-1") };
        assert_eq!(may(&caps("profile rbd pool=p namespace=tenant-*"), tenant, ALL), Some(true));
        assert_eq!(may(&caps("profile rbd pool=p namespace=other"), tenant, ALL), Some(false));
    }
}
