//! The UEFI firmware files that a VM needs on its node (`PVE::QemuServer::OVMF`).

const FOLDER: &str = "/usr/share/pve-edk2-firmware";

/// Returns the firmware files that Proxmox VE requires to start the VM. Empty for confidential VMs,
/// which use other files, and for ARM VMs with pre-enrolled keys, whose files depend on the
/// release.
pub(super) fn files<'c>(setting: &dyn Fn(&str) -> Option<&'c [u8]>) -> Vec<String> {
    let is_ordinary = setting("amd-sev").is_none() && setting("intel-tdx").is_none();
    if setting("bios") != Some(b"ovmf") || !is_ordinary || !cfg!(target_arch = "x86_64") {
        return Vec::new();
    }
    let variables = setting("efidisk0").unwrap_or_default();
    let has = |option: &[u8]| variables.split(|byte| *byte == b',').any(|part| part == option);
    let paths = |files: [&str; 2]| files.map(|file| format!("{FOLDER}/{file}")).to_vec();
    match setting("arch") {
        None | Some(b"x86_64") => {}
        Some(b"aarch64") if !has(b"pre-enrolled-keys=1") => {
            return paths(["AAVMF_CODE.fd", "AAVMF_VARS.fd"]);
        }
        Some(_) => return Vec::new(),
    }
    let is_q35 =
        setting("machine").is_some_and(|machine| machine.windows(3).any(|part| part == b"q35"));
    paths(match (has(b"efitype=4m"), is_q35, has(b"pre-enrolled-keys=1")) {
        (false, ..) => ["OVMF_CODE.fd", "OVMF_VARS.fd"],
        (true, false, false) => ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"],
        (true, false, true) => ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.ms.fd"],
        (true, true, false) => ["OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.fd"],
        (true, true, true) => ["OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd"],
    })
}

/// Whether the firmware directory exists, as it does on every Proxmox VE node. Only then is a
/// missing file meaningful.
pub(super) fn is_known(root: &crate::sys::root::Root) -> bool {
    root.path(FOLDER).is_dir()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::config_types::Kind;
    use crate::facts::pve::snippet::firmware_package;
    use crate::read::pve::config;

    #[test]
    fn each_kind_of_vm_has_its_own_files() {
        let of = |config: &str| {
            let main = config::parse_config(Kind::Qemu, "", config.as_bytes()).main;
            let setting = |key: &str| main.last(key).map(|entry| &entry.value[..]);
            let files = files(&setting).into_iter();
            files
                .map(|file| file.replace(&format!("{FOLDER}/"), "").replace("OVMF_", ""))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let efi = "efidisk0: ceph:vm-1-disk-0,efitype=4m,pre-enrolled-keys=1,size=4M\n";
        for (config, expected) in [
            (format!("bios: ovmf\nmachine: q35\n{efi}"), "CODE_4M.secboot.fd VARS_4M.ms.fd"),
            (
                format!("bios: ovmf\nmachine: pc-q35-9.2+pve1\n{efi}"),
                "CODE_4M.secboot.fd VARS_4M.ms.fd",
            ),
            (format!("bios: ovmf\n{efi}"), "CODE_4M.fd VARS_4M.ms.fd"),
            ("bios: ovmf\nefidisk0: ceph:vm-1-disk-0,size=128K\n".to_owned(), "CODE.fd VARS.fd"),
            ("bios: ovmf\n".to_owned(), "CODE.fd VARS.fd"),
            (format!("bios: seabios\n{efi}"), ""),
            // It boots with SeaBIOS.
            ("tpmstate0: ceph:vm-1-disk-1,size=4M,version=v2.0\n".to_owned(), ""),
            ("bios: ovmf\narch: aarch64\n".to_owned(), "AAVMF_CODE.fd AAVMF_VARS.fd"),
            (format!("bios: ovmf\narch: aarch64\n{efi}"), ""),
            (format!("bios: ovmf\namd-sev: snp\n{efi}"), ""),
        ] {
            assert_eq!(of(&config), expected, "{config}");
        }
        assert_eq!(firmware_package("/x/OVMF_CODE.fd"), "pve-edk2-firmware-legacy");
        assert_eq!(firmware_package("/x/AAVMF_CODE.fd"), "pve-edk2-firmware-aarch64");
    }
}
