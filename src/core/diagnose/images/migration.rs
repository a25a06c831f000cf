//! Findings about a disk in an `rbd migration`.

use crate::base::command::Command;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::{ImageCase, command};
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::migration::Migration;
use crate::facts::pve::guest::Role;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code, Severity, Variant};

/// krbd cannot map an image during a migration. librbd can open it once the migration is prepared.
pub(crate) fn of_open_image(image: &ImageCase) -> Option<Finding> {
    let state = image.facts.migration.known().and_then(Option::as_ref);
    if state.is_none() && !image.facts.features.contains(Features::MIGRATING) {
        return None;
    }
    let finding = match &image.disk.migration {
        Some(Migration { destination, .. }) => {
            let variant = Variant::MigrationCannotEnd { place: destination.to_string() };
            Finding::of(variant, "state: executed")
        }
        None => {
            let detail = format!("state: {}", state.map_or("migrating", String::as_str));
            let is_copied = state.is_some_and(|state| state == "executed");
            let steps = last_steps(is_copied, |step| image.rbd(step, &[&image.spec.image]));
            Finding::new(Code::ImageMigrating, detail).steps(image.survey.guest.vmid, steps)
        }
    };
    Some(if image.by_kernel() { finding } else { finding.severity(Severity::Warning) })
}

/// Explains an image that cannot be opened where the guest's config has it.
pub(crate) fn of_closed_image(survey: &Survey, disk: &DiskFacts) -> Option<Finding> {
    let Migration { destination, is_copied, is_source_gone } = disk.migration.as_ref()?;
    // Proxmox VE creates a missing cloud-init image anew.
    if disk.disk.role == Role::Cloudinit && disk.reading.as_ref()?.is_gone() {
        return None;
    }
    let (spec, place) = (disk.spec()?, destination.to_string());
    let advice = Advice::RestoreAfterLostMigration.text();
    let no_pool = format!("no pool {}", spec.pool);
    Some(match (disk.reading.as_ref()?, is_source_gone, is_copied) {
        (ImageReading::InTrash(_), false, _) => {
            let storage = survey.storage_of(disk)?;
            // Ceph finds the migration by the old name too.
            let steps =
                last_steps(*is_copied, |step| command("rbd", storage, step, &[&spec.image]));
            let detail = format!("no image {spec}; the trash has it as the source of a migration");
            Finding::of(Variant::MigratedAway { place }, detail).steps(survey.guest.vmid, steps)
        }
        (ImageReading::PoolMissing, true, true) => {
            Finding::of(Variant::OldPoolGoneAfterCopy { place }, no_pool)
        }
        (ImageReading::PoolMissing, true, false) => {
            Finding::of(Variant::OldPoolGoneBeforeCopy { place, advice }, no_pool)
        }
        (ImageReading::Unknown(failure), true, false) if failure.is_one_of(&[libc::ENOENT]) => {
            let detail =
                format!("the header of {spec} names a source in a pool that does not exist");
            Finding::of(Variant::MigrationWithoutSource { place, advice }, detail)
        }
        _ => return None,
    })
}

/// Returns the commands that finish a migration. A second `execute` would fail.
fn last_steps(is_copied: bool, rbd: impl Fn(&str) -> Command) -> impl Iterator<Item = Command> {
    ["migration execute", "migration commit"].into_iter().skip(usize::from(is_copied)).map(rbd)
}
