//! The ports at which QEMU looks for the monitors of an external cluster.
//!
//! With `-blockdev`, Proxmox VE gives QEMU port 3300 for each monitor that `monhost` names without
//! a port (`PVE::Storage::RBDPlugin::qemu_blockdev_options`). `rbd` and this tool try 6789 too.

use crate::facts::ceph::conf::{DEFAULT_CONF, settings};
use crate::facts::ceph::mon_reachability::{PORT_V1, PORT_V2};
use crate::facts::pve::perl::split_list;
use crate::facts::pve::qemu::QemuPorts;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::read::pve::hosts::{host_and_port, monitor};
use crate::read::pve::qemu;
use crate::sys::limited_read::read_config_text;
use crate::sys::root::Root;
use std::cell::LazyCell;

/// Uses the monmap that was already read, without querying Ceph.
pub fn add_qemu_ports(root: &Root, surveys: &mut [Survey]) {
    let installed = LazyCell::new(|| qemu::installed(root));
    for Survey { guest, storages, disks, clusters, .. } in surveys {
        for (id, storage) in storages {
            let is_opened =
                |disk: &DiskFacts| disk.disk.storage == *id && disk.disk.is_librbd_drive();
            let cluster = clusters.get(storage.cluster).and_then(|cluster| cluster.known());
            let only = cluster.and_then(|cluster| cluster.only_protocol.found());
            if only.is_none_or(|only| only != "v1") || !disks.iter().any(is_opened) {
                continue;
            }
            let line = storage.section.monhost.as_deref().and_then(with_msgr1);
            storage.qemu_ports = line.filter(|_| !is_overridden(storage)).map(|with_msgr1| {
                QemuPorts { with_msgr1, by_blockdev: qemu::by_blockdev(guest, &installed) }
            });
        }
    }
}

/// Rewrites `monhost` with msgr1 ports. Returns `None` if any monitor has a port other than 3300,
/// since one reachable monitor is enough for QEMU.
fn with_msgr1(monhost: &str) -> Option<String> {
    let with_port = |address: &[u8]| {
        let (host, port) = host_and_port(address)?;
        let is_msgr2 = port.is_none_or(|port| port.parse() == Ok(PORT_V2));
        is_msgr2.then(|| format!("{}:{PORT_V1}", monitor(host.as_bytes())))
    };
    let all: Option<Vec<String>> =
        split_list(monhost.as_bytes()).into_iter().map(with_port).collect();
    all.filter(|all| !all.is_empty()).map(|all| all.join(","))
}

/// Whether the storage's ceph.conf overrides the monitors in `monhost`.
fn is_overridden(storage: &StorageFacts) -> bool {
    let path = storage.connection.conf.as_deref().unwrap_or(DEFAULT_CONF);
    let text = read_config_text(path).unwrap_or_default();
    !settings(&text, "mon_host_override").is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_monitor_with_a_port_of_its_own_is_enough() {
        for (monhost, expected) in [
            ("10.0.0.1 mon-b;10.0.0.3:3300", Some("10.0.0.1:6789,mon-b:6789,10.0.0.3:6789")),
            ("fd00::1,[fd00::2]", Some("[fd00::1]:6789,[fd00::2]:6789")),
            ("10.0.0.1,10.0.0.2:6789", None),
            (",", None),
        ] {
            assert_eq!(with_msgr1(monhost).as_deref(), expected, "{monhost}");
        }
    }
}
