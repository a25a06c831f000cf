//! Adds the facts that only `check` uses to a survey, then assesses it. Commands that start or
//! repair a guest do not read them.

use crate::base::reading::Reading;
use crate::facts::pve::guest::Guest;
use crate::facts::survey::{BeyondDisks, ModeOff, Survey};
use crate::node::files::NodeFiles;
use crate::plan::assessment::{GuestReport, assess};
use crate::read::client_evidence::{librbd_cookies, unowned};
use crate::read::pve::active_tasks::TasksBeforeSurvey;
use crate::read::pve::node::{GuestFile, guests_of_node};
use crate::read::pve::storage;
use crate::read::settings::load_readable_settings;
use crate::read::start_requirements::NodeResources;
use crate::settings::Mode;
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use std::cell::OnceCell;

pub struct Checker<'a> {
    root: &'a Root,
    /// Whether disks with `mode: off` are checked too.
    pub despite_mode: bool,
    pub files: NodeFiles,
    /// The node's resources and its guests' configs, read once if any guest is stopped.
    node: OnceCell<Option<(NodeResources<'a>, Vec<GuestFile>)>>,
}

impl<'a> Checker<'a> {
    pub fn new(root: &'a Root, despite_mode: bool) -> Self {
        Self { root, despite_mode, files: NodeFiles::for_report(root), node: OnceCell::new() }
    }

    pub fn judge(
        &self,
        mut survey: Survey,
        tasks: &TasksBeforeSurvey,
        policy: &Policy,
    ) -> GuestReport {
        let Survey { guest, node, .. } = &survey;
        let is_to_start =
            guest.node == node.name && node.running == Reading::Known(false) && !guest.template;
        if is_to_start && (self.despite_mode || policy.settings.mode != Mode::Off) {
            survey.node.beyond_disks = self.beyond_disks(guest).unwrap_or_default();
            self.add_unowned_cookies(&mut survey);
        }
        tasks.add_running_tasks(self.root, &mut survey);
        if self.despite_mode {
            survey.checked_despite = self.modes_off(survey.guest.vmid, policy);
        }
        assess(survey, policy)
    }

    /// `None` if the node's files cannot be read.
    fn beyond_disks(&self, guest: &Guest) -> Option<BeyondDisks> {
        let read_node = || {
            let storages = storage::load(self.root).ok()?;
            let files = guests_of_node(self.root, &guest.node).ok()?;
            Some((NodeResources::new(self.root, &guest.node, storages), files))
        };
        let (resources, files) = self.node.get_or_init(read_node).as_ref()?;
        let file = files.iter().find(|file| file.vmid == guest.vmid)?;
        Some(resources.for_check(guest, file, self.files.task_logs()))
    }

    /// Finds the watches that the QEMU of a failed start may have left. Their location does not
    /// show that, because it stays vague if any daemon of the node has librados loaded.
    fn add_unowned_cookies(&self, survey: &mut Survey) {
        let cookies = librbd_cookies(survey);
        let Some(start) = &mut survey.node.beyond_disks.failed_start else { return };
        if start.is_recent() && !cookies.is_empty() {
            start.unowned_cookies = unowned(self.root, &cookies).unwrap_or_default();
        }
    }

    /// Returns each `mode: off` that applies to the guest or its disks, with its file and line.
    fn modes_off(&self, vmid: u32, policy: &Policy) -> Vec<ModeOff> {
        let off = policy.settings.storages.iter().filter(|(_, disks)| disks.mode == Mode::Off);
        let mut storages: Vec<Option<&str>> = off.map(|(id, _)| Some(id.as_str())).collect();
        let is_whole_guest = policy.settings.mode == Mode::Off;
        if storages.is_empty() {
            if !is_whole_guest {
                return Vec::new();
            }
            storages.push(None);
        }
        let (settings, _) = load_readable_settings(self.root);
        let mode_off = |storage: Option<&str>| {
            let origin = settings.origin_of_mode(vmid, storage).map(|origin| origin.to_string());
            let storage = storage.filter(|_| !is_whole_guest).map(str::to_owned);
            ModeOff { storage, origin: origin.unwrap_or_else(|| "the settings".to_owned()) }
        };
        let mut all: Vec<ModeOff> = storages.into_iter().map(mode_off).collect();
        all.dedup();
        all
    }
}
