//! Finds the running guests whose Ceph clients the hook would have recorded at their start
//! ([`crate::plan::guest_clients`]).

use crate::base::reading::Reading;
use crate::change::image_meta::may_record;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::our_snippet::ours;
use crate::facts::survey::Survey;
use crate::plan::guest_clients::{ThisBoot, missing_clients, missing_readers};
use crate::read::gather::with_disks_to_record;
use crate::read::pve::node::running;
use crate::read::pve::our_snippet::is_ours;
use crate::read::pve::snippet;
use crate::read::pve::storage::StorageConfig;
use crate::read::qemu_headers::HEADERS_TIMEOUT;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::sys::root::Root;

/// Whether a guest of this node runs, is attached, and has settings that allow records.
pub fn should_have_records(
    root: &Root,
    storages: &StorageConfig,
    settings: &Settings,
    guest: &Guest,
) -> bool {
    let is_attached = guest.hookscript.as_ref().is_some_and(|volid| {
        let path = snippet::path(storages, volid);
        ours(volid).is_some() || path.is_ok_and(|path| is_ours(&root.path(path)))
    });
    is_attached
        && !guest.disks.is_empty()
        && may_record(&Policy::of(settings, guest).0)
        && running(root, guest.kind, guest.vmid) == Reading::Known(true)
}

/// Whether one of the guest's images lacks a record that could be written now.
pub fn lacks_record(root: &Root, survey: &Survey, boot: &ThisBoot) -> bool {
    let survey = &with_disks_to_record(root, survey, HEADERS_TIMEOUT);
    !missing_clients(survey, boot).is_empty() || !missing_readers(survey).is_empty()
}
