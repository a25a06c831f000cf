//! The files below /etc/pve that the stand-ins read and write.

use super::{Died, Outcome};
use std::collections::BTreeMap;
use std::fs::{read_to_string, rename, write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The main section of a guest's config; what follows it is kept as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub settings: BTreeMap<String, String>,
    rest: String,
}

impl Config {
    pub fn parse(text: &str) -> Self {
        let (main, rest) = match text.find("\n[") {
            Some(at) => text.split_at(at + 1),
            None => (text, ""),
        };
        let pair = |line: &str| {
            line.split_once(':').map(|(key, value)| (key.to_owned(), value.trim().to_owned()))
        };
        Self { settings: main.lines().filter_map(pair).collect(), rest: rest.to_owned() }
    }

    pub fn text(&self) -> String {
        let lines: String =
            self.settings.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
        lines + &self.rest
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// The disks' keys and volumes, such as `scsi0` and `ceph-vm:vm-101-disk-0`.
    pub fn disks(&self) -> Vec<(&str, &str)> {
        self.settings.iter().filter_map(as_disk).collect()
    }
}

fn as_disk<'a>((key, line): (&'a String, &'a String)) -> Option<(&'a str, &'a str)> {
    let number = key.strip_prefix("scsi")?;
    number.parse::<u8>().ok()?;
    Some((key, line.split(',').next()?))
}

/// The pool and the image of a volume such as `ceph-vm:base-100-disk-0/vm-101-disk-0`: a linked
/// clone's names the template's disk first. Each storage has the pool of its name.
pub fn image(volume: &str) -> Option<(&str, &str)> {
    let (storage, name) = volume.split_once(':')?;
    Some((pool(storage), name.rsplit('/').next().unwrap_or(name)))
}

/// The pool of a storage: `ceph-vm` is that of Ceph's first one, `rbd`.
pub fn pool(storage: &str) -> &str {
    if storage == "ceph-vm" { "rbd" } else { storage }
}

const STORAGES: &str = "/etc/pve/storage.cfg";

/// An option of an rbd storage, if it has it; `disable` has no value.
pub fn storage_option(storage: &str, name: &str) -> Option<String> {
    let (text, head) = (read_to_string(STORAGES).ok()?, format!("rbd: {storage}"));
    let own = text.lines().skip_while(|line| *line != head).skip(1);
    let mut options = own.take_while(|line| line.starts_with('\t')).map(|line| {
        let option = line.trim();
        option.split_once(' ').unwrap_or((option, ""))
    });
    options.find_map(|(key, value)| (key == name).then(|| value.to_owned()))
}

/// Proxmox VE starts nothing whose storage is switched off.
pub fn check_storage(config: &Config) -> Outcome {
    for (_, volume) in config.disks() {
        let storage = volume.split(':').next().unwrap_or_default();
        if storage_option(storage, "disable").is_some() {
            return Err(Died(format!("storage '{storage}' is disabled")));
        }
    }
    Ok(())
}

/// `pvesm set`: gives a storage this option, or takes the one of this name away.
pub fn set_storage(storage: &str, name: &str, option: Option<&str>) -> Outcome {
    check_quorum()?;
    let text = read_to_string(STORAGES)?;
    let head = format!("rbd: {storage}");
    let (mut new, mut inside) = (String::new(), false);
    for line in text.lines() {
        inside = if line.starts_with('\t') { inside } else { line == head };
        if !inside || line.split_whitespace().next() != Some(name) {
            new += &format!("{line}\n");
        }
        if line == head
            && let Some(option) = option
        {
            new += &format!("\t{option}\n");
        }
    }
    replace(Path::new(STORAGES), &new)
}

pub fn node() -> Outcome<String> {
    Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned())
}

/// As `PVE::Cluster::check_cfs_quorum`.
pub fn has_quorum() -> bool {
    std::fs::symlink_metadata("/etc/pve/local").is_ok_and(|local| local.mode() & 0o200 != 0)
}

pub fn check_quorum() -> Outcome {
    if has_quorum() { Ok(()) } else { Err(Died("cluster not ready - no quorum?".to_owned())) }
}

pub fn of_node(node: &str, vmid: u32) -> PathBuf {
    PathBuf::from(format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf"))
}

/// The config of a guest of this node.
pub fn load(vmid: u32) -> Outcome<Config> {
    load_from(&node()?, vmid)
}

pub fn load_from(node: &str, vmid: u32) -> Outcome<Config> {
    let text = read_to_string(of_node(node, vmid)).map_err(|_| {
        Died(format!("Configuration file 'nodes/{node}/qemu-server/{vmid}.conf' does not exist"))
    })?;
    Ok(Config::parse(&text))
}

pub fn save(vmid: u32, config: &Config) -> Outcome {
    replace(&of_node(&node()?, vmid), &config.text())
}

/// As `PVE::Tools::file_set_contents`: a new file, renamed over the old one.
pub fn replace(path: &Path, text: &str) -> Outcome {
    let new = path.with_extension(format!("tmp.{}", std::process::id()));
    write(&new, text)
        .map_err(|error| Died(format!("unable to open file '{}' - {error}", new.display())))?;
    Ok(rename(new, path)?)
}

/// The guests of a node, by number.
pub fn guests_of(node: &str) -> Vec<u32> {
    let names = std::fs::read_dir(format!("/etc/pve/nodes/{node}/qemu-server"))
        .into_iter()
        .flatten()
        .flatten();
    let number = |name: std::ffi::OsString| name.to_str()?.strip_suffix(".conf")?.parse().ok();
    let mut found: Vec<u32> = names.filter_map(|entry| number(entry.file_name())).collect();
    found.sort_unstable();
    found
}

/// Which guests HA manages, and the state that each is asked for.
pub fn managed(resources: &str) -> BTreeMap<u32, String> {
    let mut found = BTreeMap::new();
    let mut last = None;
    for line in resources.lines() {
        if let Some(vmid) =
            line.strip_prefix("vm: ").and_then(|number| number.trim().parse::<u32>().ok())
        {
            found.insert(vmid, "started".to_owned());
            last = Some(vmid);
        } else if let Some(state) = line.trim().strip_prefix("state ")
            && let Some(vmid) = last
        {
            found.insert(vmid, state.to_owned());
        }
    }
    found
}

pub const RESOURCES: &str = "/etc/pve/ha/resources.cfg";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_is_written_as_it_was_read() {
        let text =
            "memory: 16\nscsi0: ceph-vm:vm-101-disk-0,size=1M\nscsihw: x\n[snap]\nmemory: 8\n";
        let config = Config::parse(text);
        assert_eq!(config.text(), text);
        assert_eq!(config.get("memory"), Some("16"));
        assert_eq!(config.disks(), [("scsi0", "ceph-vm:vm-101-disk-0")]);
    }

    #[test]
    fn ha_starts_what_no_state_is_said_of() {
        let managed = managed("vm: 101\n\tstate stopped\n\nvm: 102\n");
        assert_eq!(managed, [(101, "stopped".to_owned()), (102, "started".to_owned())].into());
    }
}
