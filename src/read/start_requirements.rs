//! Reads what a start needs besides the guest's RBD disks, and how the last start ended. Only
//! `check` and `rehearse` use this: Proxmox VE refuses such starts itself, so the hook skips it.

use crate::base::reading::Failure;
use crate::diagnose::guests::own_hookscript::own_hookscript;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::start_requirements::MissingResource;
use crate::facts::survey::BeyondDisks;
use crate::rbd::findings::Severity;
use crate::read::pve::failed_start_task::failed_start_task;
use crate::read::pve::file_server::FileServers;
use crate::read::pve::local_resources::{self, NodeEquipment};
use crate::read::pve::node::GuestFile;
use crate::read::pve::snippet;
use crate::read::pve::storage::StorageConfig;
use crate::read::pve::stuck_process::stuck_processes;
use crate::read::pve::task_log::Tasks;
use crate::sys::root::Root;

/// The node's resources, read once for all guests.
pub struct NodeResources<'a> {
    root: &'a Root,
    storages: StorageConfig,
    equipment: NodeEquipment,
    servers: FileServers,
}

impl<'a> NodeResources<'a> {
    pub fn new(root: &'a Root, node: &str, storages: StorageConfig) -> Self {
        let equipment = NodeEquipment::look(root, node);
        Self { root, storages, equipment, servers: FileServers::default() }
    }

    /// Returns the resources that a guest from any node would be missing here. `file` is its
    /// config.
    pub fn for_rehearsal(&self, guest: &Guest, file: &GuestFile) -> BeyondDisks {
        let unread = |failure: Failure| {
            MissingResource::new("config", Severity::Unknown, failure.to_string())
        };
        let lacks = self.lacks(guest, file).unwrap_or_else(|failure| vec![unread(failure)]);
        let offline_files = self.servers.offline_files(&self.storages, guest);
        BeyondDisks { lacks, offline_files, ..BeyondDisks::default() }
    }

    /// Returns the resources that a stopped guest of this node is missing, and the leftovers of its
    /// last start. Facts that could not be read are omitted.
    pub fn for_check(&self, guest: &Guest, file: &GuestFile, tasks: &Tasks) -> BeyondDisks {
        let mut facts = self.for_rehearsal(guest, file);
        facts.lacks.retain(|lack| lack.severity != Severity::Unknown);
        if own_hookscript(guest).is_some() {
            facts.lacks.iter_mut().for_each(MissingResource::allow_for_hookscript);
        }
        facts.failed_start = failed_start_task(self.root, tasks, file);
        if guest.kind == Kind::Qemu {
            facts.stuck_processes = stuck_processes(self.root, guest.vmid);
        }
        facts
    }

    fn lacks(&self, guest: &Guest, file: &GuestFile) -> Result<Vec<MissingResource>, Failure> {
        let mut needs = local_resources::needs(file.kind, &file.read(self.root)?, &self.storages);
        // A storage that is disabled, or not on this node, has a finding of its own.
        needs.retain(|need| !guest.refusals.iter().any(|refusal| refusal.key == need.key));
        let there = |path: &str| snippet::exists(self.root, path);
        Ok(local_resources::lacks(&needs, file.vmid, &file.node, &self.equipment, &there))
    }
}
