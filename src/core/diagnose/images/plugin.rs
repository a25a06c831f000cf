//! An image that does not open because librbd lacks a plugin that `rbd_plugins` names.

use crate::base::reading::{Failure, Reading};
use crate::diagnose::finding::Finding;
use crate::facts::ceph::image::WriteCache;
use crate::facts::ceph::open_failure_cause::{MissingPlugin, OpenFailureCause, OptionLevel};
use crate::facts::lock_owner::is_expected_open;
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::findings::{Severity, Variant};

/// How to remove the setting from an image. `rbd config image remove` cannot open the image either.
const OF_IMAGE: &str = "of the image (`rados rmomapkey`, with the object rbd_header.IMAGE_ID \
    and the key metadata_conf_rbd_plugins)";

/// Reports the missing plugin. `failure` is the error from opening the image.
pub(crate) fn finding(survey: &Survey, disk: &DiskFacts, failure: &Failure) -> Option<Finding> {
    let open_failure_cause =
        disk.open_failure_cause.found().filter(|_| failure.is_one_of(&[libc::ENOSYS]))?;
    let OpenFailureCause::PluginMissing(MissingPlugin { name, path, set_for, unwritten }) =
        open_failure_cause
    else {
        return None;
    };
    let (set, setting) = match set_for {
        OptionLevel::Image => ("the image", OF_IMAGE),
        OptionLevel::Pool => ("the pool", "of the pool (`rbd config pool remove`)"),
        OptionLevel::Client => ("the client", "in ceph.conf, or with `ceph config rm`"),
    };
    let detail = format!("`rbd_plugins` of {set} has {name}, but there is no {path}; {failure}");
    let name = name.clone();
    let finding = match unwritten {
        None => Finding::of(Variant::PluginSetAt { name, setting: setting.to_owned() }, detail),
        Some(Reading::Known(WriteCache { host, path })) => {
            let detail = format!("{detail}; unwritten data is on {host}, in {path}");
            Finding::of(Variant::PluginHoldsWrites { name, host: host.clone() }, detail)
        }
        Some(Reading::Unknown(unread)) => {
            let host = "the node where it last ran".to_owned();
            Finding::of(Variant::PluginHoldsWrites { name, host }, format!("{detail}; {unread}"))
        }
    };
    // `rbd map` also opens the image with librbd, but Proxmox VE skips the map if the image is
    // already mapped.
    let is_opened = disk.disk.access == RbdDriver::Librbd
        || survey.mapped(disk).known().is_some_and(Vec::is_empty);
    let is_certain = is_opened && !is_expected_open(survey);
    Some(if is_certain { finding } else { finding.severity(Severity::Unknown) })
}
