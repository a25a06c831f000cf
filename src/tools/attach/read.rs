//! Reads what `attach` and `detach` decide on: the node, and each selected guest.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::{Reading, error_text};
use crate::commands::cli::GuestArguments;
use crate::commands::guests;
use crate::diagnose::guests::script_faults;
use crate::facts::pve::guest::{Guest, RefusalKind};
use crate::facts::pve::our_snippet::ours;
use crate::legacy::own_script_files;
use crate::rbd::identity::Same;
use crate::read::pve::guest;
use crate::read::pve::hookscript::{self, Caller};
use crate::read::pve::ignored_lines::ignored_lines;
use crate::read::pve::load::load;
use crate::read::pve::node::{GuestFile, all_guests, find_guest, node_name, quorate};
use crate::read::pve::our_snippet::is_ours;
use crate::read::pve::snippet;
use crate::read::pve::storage::{self, StorageConfig};
use crate::read::pve::werror::WerrorSetting;
use crate::read::settings::load_settings;
use crate::settings::{Mode, Problem, Settings};
use crate::sys::root::Root;
use crate::tools::attach::journaled::JournaledGuests;
use crate::tools::attach::plan::{AttachFacts, AttachScope, Hookscript, ScriptTrouble};
use crate::tools::attach::record::{AttachRecord, RecordedGuest};
use anyhow::Result;
use std::collections::BTreeSet;

/// The node's state and the selected guests, read once before planning.
pub struct AttachContext<'a> {
    pub root: &'a Root,
    pub vmids: BTreeSet<u32>,
    /// With `--all`, the guests of the other nodes.
    pub others: Vec<GuestFile>,
    pub storages: StorageConfig,
    pub settings: Settings,
    pub extent: AttachScope,
    pub journaled: JournaledGuests,
}

impl<'a> AttachContext<'a> {
    pub fn read(root: &'a Root, guests: &GuestArguments) -> Result<Self> {
        let node = node_name(root)?;
        if quorate(root) == Reading::Known(false) {
            let why =
                "the cluster has no quorum: /etc/pve cannot be written, so nothing was changed";
            return Err(ExitCodeError::error(Exit::Refused, why));
        }
        let vmids: BTreeSet<u32> = guests::vmids(root, guests)?.into_iter().collect();
        let mut others = if guests.all { all_guests(root)? } else { Vec::new() };
        others.retain(|file| !vmids.contains(&file.vmid));
        let storages = storage::load(root)?;
        let settings = load_settings(root)?;
        let extent = AttachScope { node, all: guests.all };
        let journaled = JournaledGuests::NONE;
        Ok(Self { root, vmids, others, storages, settings, extent, journaled })
    }

    pub fn facts(&self, vmid: u32) -> Result<AttachFacts> {
        let guest = load(self.root, vmid)?.0;
        let storages: Vec<&str> = guest.disks.iter().map(|disk| disk.storage.as_str()).collect();
        let off = self.settings.for_guest(vmid, &storages).mode == Mode::Off;
        let problems = self.settings.problems_of(vmid, &storages);
        let identity = RecordedGuest::of(&guest);
        let config = read_config(self.root, vmid)?;
        Ok(AttachFacts {
            pausing: WerrorSetting::read(&guest, &config),
            ignored_lines: ignored_lines(self.root, guest.kind, &config),
            vmid,
            kind: guest.kind,
            lock: guest.locked().map(str::to_owned),
            has_rbd: !guest.disks.is_empty(),
            unseen_disks: unseen_disks(&guest),
            is_template: guest.template,
            off,
            forbidden_by: problems.iter().find(|it| it.forbids).map(Problem::place),
            recorded: match is_recorded(self.root, vmid, &identity) {
                Ok(Same::No) => self.journaled.has(vmid, &identity),
                recorded => recorded,
            },
            identity,
            hookscript: self.hookscript(&guest),
            noted: own_script_files::read_own_script(self.root, vmid)
                .map_err(|error| error_text(&error)),
            node: guest.node,
            name: guest.name,
        })
    }

    /// Counts the guests of other nodes that are attached, or whose config cannot be read.
    pub fn count_attached_others(&self) -> usize {
        self.others.iter().filter(|file| self.may_be_attached(file)).count()
    }

    fn may_be_attached(&self, file: &GuestFile) -> bool {
        let Ok(guest) = guest::load(self.root, file, &self.storages) else { return true };
        guest.hookscript.is_some_and(|volid| self.is_our_snippet(&volid))
    }

    fn is_our_snippet(&self, volid: &str) -> bool {
        let path = snippet::path(&self.storages, volid);
        ours(volid).is_some() || path.is_ok_and(|path| is_ours(&self.root.path(path)))
    }

    fn hookscript(&self, guest: &Guest) -> Option<Hookscript> {
        let volid = guest.hookscript.clone()?;
        let is_ours = self.is_our_snippet(&volid);
        let own_script = ours(&volid).and_then(|ours| ours.own_script);
        let own = if is_ours { own_script.as_ref() } else { Some(&volid) };
        let caller = if is_ours { Caller::Snippet } else { Caller::ProxmoxVe };
        let trouble = own.and_then(|own| self.trouble_of(guest, caller, own));
        Some(Hookscript { volid, ours: is_ours, own_script, trouble })
    }

    fn trouble_of(&self, guest: &Guest, caller: Caller, volid: &str) -> Option<ScriptTrouble> {
        let script = hookscript::trouble(self.root, &self.storages, &guest.node, caller, volid)?;
        let advice = script_faults::advice(guest.vmid, &script);
        Some(match script.refused {
            // Proxmox VE sets such a script, and the guest fails alike with and without our hook.
            _ if script.missing_interpreter.is_some() => return None,
            _ if script.unmounted.is_some() && advice.is_none() => {
                ScriptTrouble::NotLocated("its storage is not mounted".to_owned())
            }
            Reading::Unknown(failure) => ScriptTrouble::NotLocated(failure.message),
            Reading::Known(why) => ScriptTrouble::Rejected(why, advice),
        })
    }
}

pub fn is_recorded(root: &Root, vmid: u32, guest: &RecordedGuest) -> Result<Same, String> {
    AttachRecord::read(root, vmid).map(|record| record.has(guest)).map_err(|why| why.to_string())
}

/// Returns why the guest's config may have RBD disks that are missing from `guest.disks`.
fn unseen_disks(guest: &Guest) -> Option<String> {
    if guest.parser_dies.is_some() {
        return Some("Proxmox VE cannot read its config".to_owned());
    }
    let mut refusals = guest.refusals.iter();
    let missing =
        refusals.find(|it| it.kind == RefusalKind::StorageUnknown && it.foreign_type.is_none())?;
    Some(format!("the storage `{}` of {} is missing in storage.cfg", missing.storage, missing.key))
}

/// Returns the text of a guest's config, which is empty if the guest is gone.
pub fn read_config(root: &Root, vmid: u32) -> Result<Vec<u8>> {
    Ok(find_guest(root, vmid)?.map(|file| file.read(root)).transpose()?.unwrap_or_default())
}
