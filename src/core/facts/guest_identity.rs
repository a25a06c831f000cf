//! Distinguishes guests that have had the same VMID, since Proxmox VE reuses VMIDs.

use crate::rbd::identity::Same;
use std::fmt;

/// The identifiers in a guest's config, now or at the time of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestIdentity {
    /// `uid` of `meta`. It outlives restores and migrations, and is never given out twice. Proxmox
    /// VE 9.3 gives each guest one.
    pub uid: Option<String>,
    /// `uuid` of a VM's `smbios1`. A restored copy has the same.
    pub uuid: Option<String>,
}

impl GuestIdentity {
    /// Whether two guests with the same VMID are the same guest.
    pub fn same(&self, other: &Self) -> Same {
        let compare =
            |one: &Option<String>, two: &Option<String>| Some(one.as_ref()? == two.as_ref()?);
        match compare(&self.uid, &other.uid).or_else(|| compare(&self.uuid, &other.uuid)) {
            Some(true) => Same::Yes,
            Some(false) => Same::No,
            None => Same::Unknown,
        }
    }
}

impl fmt::Display for GuestIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.uid, &self.uuid) {
            (Some(uid), _) => write!(f, "uid {uid}"),
            (None, Some(uuid)) => write!(f, "uuid {uuid}"),
            (None, None) => f.write_str("uid that is not known"),
        }
    }
}

/// The guest's `uid` in a `meta` line (`PVE::GuestIdentity`), if it is one, in the known form.
pub fn uid(meta: &[u8]) -> Option<String> {
    let mut named = meta.split(|byte| *byte == b',').filter_map(|part| part.strip_prefix(b"uid="));
    let uid = named.next().filter(|_| named.next().is_none())?;
    let is_uid =
        uid.len() == 20 && uid.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'2'..=b'7'));
    is_uid.then(|| String::from_utf8_lossy(uid).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "abcdefghijklmnopqr27";

    #[test]
    fn a_uid_is_taken_in_its_own_form_alone() {
        let found = |meta: &str| uid(meta.as_bytes());
        for good in [
            format!("creation-qemu=11.1.3,ctime=1,rtime=1700000000000,uid={UID}"),
            format!("later=1,uid={UID},what"),
        ] {
            assert_eq!(found(&good).as_deref(), Some(UID), "{good}");
        }
        for bad in [
            "ctime=1".to_owned(),
            format!("uid={UID}a"),
            format!("uid={}", &UID[1..]),
            format!("uid={}", UID.to_uppercase()),
            format!("uid={}1", &UID[1..]),
            format!("uid={UID},uid={UID}"),
            format!("gid={UID}"),
        ] {
            assert_eq!(found(&bad), None, "{bad}");
        }
    }

    #[test]
    fn the_uid_decides_where_both_have_one() {
        let identity = |uid: &str, uuid: &str| {
            let named = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
            GuestIdentity { uid: named(uid), uuid: named(uuid) }
        };
        for (one, two, same) in [
            (identity("a", "1"), identity("a", "2"), Same::Yes),
            (identity("a", "1"), identity("b", "1"), Same::No),
            (identity("", "1"), identity("b", "1"), Same::Yes),
            (identity("", "1"), identity("b", "2"), Same::No),
            (identity("a", ""), identity("", "2"), Same::Unknown),
            (identity("", ""), identity("a", "1"), Same::Unknown),
        ] {
            assert_eq!((one.same(&two), two.same(&one)), (same, same), "{one:?} {two:?}");
        }
    }
}
