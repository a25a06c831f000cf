//! The guests that this node has attached or detached according to its journal. Earlier releases
//! wrote no attach record, so the journal may be all that keeps the timer away from a guest.

use crate::base::reading::error_text;
use crate::change::steps::attach_step::SET_HOOKSCRIPT;
use crate::facts::pve::config_types::Kind;
use crate::journal::{Journal, JournalRecord};
use crate::rbd::identity::Same;
use crate::read::pve::guest::identity;
use crate::read::pve::node::all_guests;
use crate::sys::root::Root;
use crate::tools::attach::record::{AttachRecord, RecordedGuest, likeliest};
use crate::tools::attach::write_record::add_to_record;
use anyhow::Result;
use std::collections::BTreeMap;

/// The guests by VMID, or why the journal cannot be read.
pub struct JournaledGuests(Result<BTreeMap<u32, Vec<RecordedGuest>>, String>);

impl JournaledGuests {
    /// For commands that do not ask whether a guest is new.
    pub const NONE: Self = Self(Ok(BTreeMap::new()));

    pub fn read(root: &Root) -> Self {
        let by_vmid = |(records, _): (Vec<JournalRecord>, _)| {
            let mut guests: BTreeMap<u32, Vec<RecordedGuest>> = BTreeMap::new();
            for (vmid, guest) in records.into_iter().filter_map(changed_guest) {
                guests.entry(vmid).or_default().push(guest);
            }
            guests
        };
        let unread = |error| format!("the journal cannot be read: {}", error_text(&error));
        Self(Journal::open(root).read_all().map(by_vmid).map_err(unread))
    }

    pub fn has(&self, vmid: u32, guest: &RecordedGuest) -> Result<Same, String> {
        let journaled = self.0.as_ref()?.get(&vmid).into_iter().flatten();
        Ok(likeliest(journaled.map(|it| it.same(guest))))
    }

    /// Adds those that may still exist to the attach records, because a guest may be on another
    /// node by now, and the journal drops its oldest entries.
    ///
    /// # Errors
    /// A config cannot be read, or a record cannot be written.
    pub fn copy_to_records(&self, root: &Root) -> Result<()> {
        let Ok(guests) = &self.0 else { return Ok(()) };
        for file in all_guests(root)? {
            let Some(journaled) = guests.get(&file.vmid) else { continue };
            let found = identity(file.kind, &file.read(root)?);
            let present = RecordedGuest { kind: file.kind, uid: found.uid, uuid: found.uuid };
            let Some(guest) = journaled.iter().rfind(|it| it.same(&present) != Same::No) else {
                continue;
            };
            if AttachRecord::read(root, file.vmid)?.has(&present) == Same::No {
                add_to_record(root, file.vmid, guest)?;
            }
        }
        Ok(())
    }
}

/// Returns the VMID and the guest if this is the outcome of a successful `attach` or `detach`.
fn changed_guest(record: JournalRecord) -> Option<(u32, RecordedGuest)> {
    let change = record.change;
    if change.action["change"] != SET_HOOKSCRIPT || record.result["result"] != "done" {
        return None;
    }
    let is_container = change.command?.starts_with(Kind::Lxc.tool());
    let kind = if is_container { Kind::Lxc } else { Kind::Qemu };
    Some((change.guest?, RecordedGuest { kind, uid: change.guest_uid, uuid: change.guest_uuid }))
}
