//! Fits advice to what a disk is for. The tables' texts are written for a VM's data disk. Pure.

use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::guest::Role;
use crate::facts::survey::Survey;
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};

/// The ways in which the tables offer librbd as an alternative to the kernel.
const BY_LIBRBD: [&str; 2] =
    [", or set `krbd 0` on the storage", "set `krbd 0` on the storage, or "];

/// Whether Proxmox VE's CSI driver has named the image: `vm-9999-pvc-UUID`.
pub fn is_kubernetes_volume(image: &str) -> bool {
    image.splitn(3, '-').nth(2).is_some_and(|name| name.starts_with("pvc-"))
}

pub(crate) fn fit_advice(survey: &Survey, finding: &mut Finding) {
    let disk = disk_of(survey, finding);
    let Some(disk) = disk.map(|disk| &disk.disk) else { return };
    if matches!(disk.role, Role::Tpm | Role::Rootfs | Role::Mountpoint) {
        // The kernel opens these whatever the storage says.
        for alternative in BY_LIBRBD {
            finding.remedy.text = finding.remedy.text.replace(alternative, "");
        }
    }
    if survey.guest.kind == Kind::Lxc && finding.code == Code::SnapshotsTooMany {
        finding.remedy.text = finding.remedy.text.replace("`qm ", "`pct ");
    }
    if !is_data_lost(finding) {
        return;
    }
    let key = disk.key.clone();
    let of_kubernetes = disk.image.as_deref().is_some_and(is_kubernetes_volume);
    // Nothing was found that might be the image.
    if finding.remedy.row == Code::ImageMissing.name() {
        let variant = match disk.role {
            Role::Efi => Variant::EfiDiskMissing,
            Role::Tpm => Variant::TpmStateMissing { warning: Advice::NewTpmLocksOut.text() },
            Role::Rootfs => Variant::RootfsMissing,
            Role::Disk if of_kubernetes => Variant::KubernetesVolumeMissing { key },
            _ => return,
        };
        *finding = finding.clone().told_as(variant);
        return;
    }
    match disk.role {
        Role::Efi => append(finding, &Advice::NewEfiDisk),
        Role::Tpm => append(finding, &Advice::NewTpmLocksOut),
        Role::Cloudinit => append(finding, &Advice::NewCloudInitImage),
        _ => {}
    }
}

/// Whether the disk's content may be gone, so that an administrator may think of a new disk.
fn is_data_lost(finding: &Finding) -> bool {
    let codes =
        [Code::ImageMissing, Code::ImageInTrash, Code::DataPoolMissing, Code::ParentMissing];
    // A cloud-init image that is yet to be created has advice of its own.
    let is_uncreated = finding.is_told_as(&Variant::CloudInitDataPoolMissing);
    codes.contains(&finding.code) && finding.remedy.kind != RemedyKind::None && !is_uncreated
}

pub(crate) fn append(finding: &mut Finding, advice: &Advice) {
    finding.remedy.text += &format!(". {}", advice.text());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::diagnose;
    use crate::facts::ceph::image::ImageReading;
    use crate::samples::sample_survey;
    use crate::settings::policy::Policy;

    fn with_role(role: Role) -> Survey {
        let mut survey = sample_survey();
        survey.disks[1].disk.role = role;
        survey
    }

    fn fitted(role: Role, finding: Finding) -> String {
        let mut finding = Finding { disk: Some("scsi1".to_owned()), ..finding };
        fit_advice(&with_role(role), &mut finding);
        finding.remedy.text
    }

    #[test]
    fn a_missing_image_gets_the_advice_for_its_role() {
        for (role, words) in [
            (Role::Disk, "Remove the disk from the guest's config"),
            (Role::Efi, "add a new EFI disk"),
            (Role::Tpm, "recovery key"),
            (Role::Rootfs, "cannot start without"),
        ] {
            let mut survey = with_role(role);
            survey.disks[1].reading = Some(ImageReading::ImageMissing);
            let advice = diagnose(&survey, &Policy::default()).remove(0).remedy.text;
            assert!(advice.contains(words), "{advice}");
            assert_eq!(advice.contains("nobody needs its data"), role == Role::Disk, "{advice}");
        }
    }

    #[test]
    fn other_losses_say_what_a_new_disk_costs() {
        for (role, words) in
            [(Role::Efi, "boot entries"), (Role::Tpm, "recovery key"), (Role::Cloudinit, "anew")]
        {
            for finding in
                [Finding::new(Code::DataPoolMissing, ""), Finding::of(Variant::RemovalBegun, "")]
            {
                assert!(fitted(role, finding).contains(words), "{role:?}");
            }
        }
    }

    #[test]
    fn librbd_is_not_offered_for_what_only_the_kernel_opens() {
        let variants = Variant::ROWS.iter().filter(|row| row.code != Code::KeyTypeUnsupported);
        let texts = Code::all().map(Code::remedy).chain(variants.filter_map(|row| row.remedy));
        let offers: Vec<&str> = texts.filter(|text| text.contains("krbd 0")).collect();
        assert!(!offers.is_empty());
        for text in offers {
            let mut finding = Finding::new(Code::FeaturesUnsupported, "");
            text.clone_into(&mut finding.remedy.text);
            assert_eq!(fitted(Role::Disk, finding.clone()), text);
            for role in [Role::Tpm, Role::Rootfs, Role::Mountpoint] {
                assert!(!fitted(role, finding.clone()).contains("krbd"), "{text}");
            }
        }
    }
}
