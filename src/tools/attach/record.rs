//! Which guests have been attached or detached before, so that `attach --all --new` attaches each
//! at most once.
//!
//! Each VMID has a file, with a line of JSON for each guest that has had this number, since an
//! earlier one may come back from a backup. Only the node that owns the guest writes it, except
//! for what another node's journal adds ([`crate::tools::attach::journaled`]).

use crate::base::reading::Failure;
use crate::facts::guest_identity::GuestIdentity;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::journal::unrecorded::ATTACH_RECORDS;
use crate::rbd::identity::Same;
use crate::sys::root::Root;
use serde::{Deserialize, Serialize};

/// How many guests are remembered per VMID. Short-lived guests may reuse a VMID indefinitely.
const MOST_GUESTS: usize = 100;

/// A line of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedGuest {
    pub kind: Kind,
    pub uid: Option<String>,
    pub uuid: Option<String>,
}

impl RecordedGuest {
    pub fn of(guest: &Guest) -> Self {
        Self { kind: guest.kind, uid: guest.uid.clone(), uuid: guest.uuid.clone() }
    }

    pub fn same(&self, other: &Self) -> Same {
        let identity = |it: &Self| GuestIdentity { uid: it.uid.clone(), uuid: it.uuid.clone() };
        if self.kind == other.kind { identity(self).same(&identity(other)) } else { Same::No }
    }
}

/// Combines the comparisons of a guest with several others: whether it is any of them.
pub fn likeliest(answers: impl IntoIterator<Item = Same>) -> Same {
    let answers: Vec<Same> = answers.into_iter().collect();
    [Same::Yes, Same::Unknown].into_iter().find(|it| answers.contains(it)).unwrap_or(Same::No)
}

/// The file of one VMID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachRecord(String);

impl AttachRecord {
    pub fn file(vmid: u32) -> String {
        format!("{ATTACH_RECORDS}/{vmid}")
    }

    pub fn read(root: &Root, vmid: u32) -> Result<Self, Failure> {
        Ok(Self(root.read_text(Self::file(vmid))?.unwrap_or_default()))
    }

    /// Whether the record lists this guest. An unparsable line may refer to any guest.
    pub fn has(&self, guest: &RecordedGuest) -> Same {
        likeliest(self.guests().map(|line| line.map_or(Same::Unknown, |it| it.same(guest))))
    }

    /// Returns the file's text with this guest added, or `None` if it is already listed.
    pub fn with(&self, guest: &RecordedGuest) -> Option<String> {
        if self.guests().flatten().any(|known| known == *guest) {
            return None;
        }
        let new = serde_json::to_string(guest).ok()?;
        let lines: Vec<&str> = self.lines().chain([new.as_str()]).collect();
        Some(lines[lines.len().saturating_sub(MOST_GUESTS)..].join("\n") + "\n")
    }

    fn lines(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter(|line| !line.trim().is_empty())
    }

    fn guests(&self) -> impl Iterator<Item = Option<RecordedGuest>> {
        self.lines().map(|line| serde_json::from_str(line).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(uuid: impl ToString) -> RecordedGuest {
        RecordedGuest { kind: Kind::Qemu, uid: None, uuid: Some(uuid.to_string()) }
    }

    fn record(guests: impl IntoIterator<Item = RecordedGuest>) -> AttachRecord {
        let add = |record: AttachRecord, guest| record.with(&guest).map_or(record, AttachRecord);
        guests.into_iter().fold(AttachRecord::default(), add)
    }

    #[test]
    fn a_guest_is_new_only_if_it_is_known_to_be_none_of_those_recorded() {
        let container = || RecordedGuest { kind: Kind::Lxc, uid: None, uuid: None };
        for (recorded, guest, expected) in [
            (vec![], container(), Same::No),
            (vec![vm(1)], vm(2), Same::No),
            (vec![vm(1), vm(2)], vm(1), Same::Yes),
            (vec![container()], vm(1), Same::No),
            (vec![container()], container(), Same::Unknown),
            (vec![vm(1)], RecordedGuest { uuid: None, ..vm(1) }, Same::Unknown),
        ] {
            assert_eq!(record(recorded.clone()).has(&guest), expected, "{recorded:?} {guest:?}");
        }
        assert_eq!(AttachRecord("garbled\n".to_owned()).has(&vm(1)), Same::Unknown);
    }

    #[test]
    fn the_file_has_each_guest_once_and_stays_small() {
        assert_eq!(record([vm(1), vm(1)]).0.lines().count(), 1);
        let many = record((0..=MOST_GUESTS).map(vm));
        assert_eq!([0, 1].map(|uuid| many.has(&vm(uuid))), [Same::No, Same::Yes]);
    }
}
