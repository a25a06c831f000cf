//! This node, its cluster, and which node owns a guest.

use crate::base::reading::{Failure, Reading};
use crate::facts::process::ProcessIdentity;
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::members;
use crate::facts::pve::perl::lossy;
use crate::read::pve::container;
use crate::read::pve::members::Members;
use crate::sys::limited_read::read_config;
use crate::sys::procfs::{pid_namespace, read_process_stat};
use crate::sys::root::Root;
use libc::{ENOENT, ESRCH};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The location of a guest's config. The node whose directory holds it owns the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestFile {
    pub vmid: u32,
    pub kind: Kind,
    /// The node whose directory the config is in, which owns the guest.
    pub node: String,
    /// The config's path as PVE writes it: `/etc/pve/nodes/pve1/qemu-server/516.conf`.
    pub file: String,
}

impl GuestFile {
    /// Reads the config's bytes; they need not be UTF-8.
    pub fn read(&self, root: &Root) -> Result<Vec<u8>, Failure> {
        let path = root.path(&self.file);
        read_config(&path).map_err(|error| Failure::path("read", &path, &error))
    }
}

/// This node's name: what `/etc/pve/local` points to, else the host's name up to the first dot
/// (`PVE::INotify::nodename`).
pub fn node_name(root: &Root) -> Result<String, Failure> {
    let link = std::fs::read_link(root.path("/etc/pve/local")).ok();
    if let Some(name) = link.as_deref().and_then(Path::file_name).and_then(|name| name.to_str()) {
        return Ok(name.to_owned());
    }
    let host = nix::sys::utsname::uname()
        .map_err(|errno| Failure::errno("read this node's name", errno as i32))?;
    let name = host.nodename().to_string_lossy();
    match name.split('.').next() {
        Some(name) if !name.is_empty() => Ok(name.to_owned()),
        _ => Err(Failure::new(
            "read this node's name",
            "this host has no name; set one in /etc/hostname",
        )),
    }
}

/// Finds a guest's config on any node. pmxcfs guarantees that there is only one.
pub fn find_guest(root: &Root, vmid: u32) -> Result<Option<GuestFile>, Failure> {
    for node in nodes(root)? {
        for kind in [Kind::Qemu, Kind::Lxc] {
            let file = format!("{}/{vmid}.conf", directory(&node, kind));
            if root.exists(&file)? {
                return Ok(Some(GuestFile { vmid, kind, node, file }));
            }
        }
    }
    Ok(None)
}

pub fn guests_of_node(root: &Root, node: &str) -> Result<Vec<GuestFile>, Failure> {
    let mut found = Vec::new();
    for kind in [Kind::Qemu, Kind::Lxc] {
        let directory = directory(node, kind);
        for name in root.names(&directory)? {
            let Some(vmid) = guest_number(&name) else { continue };
            let node = node.to_owned();
            let file = format!("{directory}/{name}");
            found.push(GuestFile { vmid, kind, node, file });
        }
    }
    found.sort_by_key(|guest| guest.vmid);
    Ok(found)
}

pub fn all_guests(root: &Root) -> Result<Vec<GuestFile>, Failure> {
    let mut found = Vec::new();
    for node in nodes(root)? {
        found.extend(guests_of_node(root, &node)?);
    }
    found.sort_by_key(|guest| guest.vmid);
    Ok(found)
}

/// Returns the names of the cluster's nodes. Fails if pmxcfs is not mounted.
pub fn nodes(root: &Root) -> Result<Vec<String>, Failure> {
    const NODES: &str = "/etc/pve/nodes";
    if !root.has_pmxcfs() {
        return Err(Failure::new(format!("list {NODES}"), root.pmxcfs_is_away()));
    }
    root.names(NODES)
}

fn directory(node: &str, kind: Kind) -> String {
    let kind = match kind {
        Kind::Qemu => "qemu-server",
        Kind::Lxc => "lxc",
    };
    format!("/etc/pve/nodes/{node}/{kind}")
}

/// Returns the VMID of a file name of exactly the form `516.conf`.
fn guest_number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".conf")?;
    let plain = digits.bytes().all(|byte| byte.is_ascii_digit()) && !digits.starts_with('0');
    if plain { digits.parse().ok() } else { None }
}

/// Whether the cluster has quorum. A standalone node (no `/etc/pve/corosync.conf`) always does.
///
/// Proxmox VE checks the owner write bit of the link `/etc/pve/local`
/// (`PVE::Cluster::check_cfs_quorum`). `/etc/pve/.members` can only turn that into a negative or
/// unknown result: after every boot it has no `cluster` field until pmxcfs has connected to
/// corosync.
pub fn quorate(root: &Root) -> Reading<bool> {
    ask_quorum(root).into()
}

/// Whether Proxmox VE's own quorum check passes, which it waits for before starting guests at boot
/// (`PVE::Cluster::check_cfs_quorum`). It tests only the owner write bit of `/etc/pve/local`. An
/// inaccessible link counts as `false`.
pub fn pve_has_quorum(root: &Root) -> bool {
    is_writable(root).unwrap_or(false)
}

/// Whether this node is or may be in a cluster: `/etc/pve/corosync.conf` exists or cannot be
/// checked.
pub fn is_clustered(root: &Root) -> bool {
    root.exists("/etc/pve/corosync.conf").unwrap_or(true)
}

fn ask_quorum(root: &Root) -> Result<bool, Failure> {
    let reported = match Members::read(root)? {
        Some(members) => members.cluster.map(|cluster| cluster.quorate == 1),
        None => return is_writable(root),
    };
    if reported.is_none() && root.exists("/etc/pve/corosync.conf")? {
        let why = "this node has not connected to its cluster yet: corosync is not up, or has just \
            started (`systemctl status corosync`)";
        return Err(Failure::new(format!("read {}", members::MEMBERS_FILE), why));
    }
    if reported == Some(false) {
        return Ok(false);
    }
    match is_writable(root) {
        // A tree without the link is not pmxcfs, so rely on `.members` alone.
        Err(failure) if failure.errno == Some(ENOENT) => Ok(true),
        writable => writable,
    }
}

/// Whether the link `/etc/pve/local` itself has its owner's write bit.
fn is_writable(root: &Root) -> Result<bool, Failure> {
    let path = root.path("/etc/pve/local");
    let link = std::fs::symlink_metadata(&path);
    let link = link.map_err(|error| Failure::path("look at", &path, &error))?;
    Ok(link.mode() & 0o200 != 0)
}

/// Whether the guest is running on this node.
pub fn running(root: &Root, kind: Kind, vmid: u32) -> Reading<bool> {
    match kind {
        Kind::Qemu => vm_running(root, vmid),
        Kind::Lxc => container::is_running(root, vmid),
    }
    .into()
}

/// QEMU's pid file names a live process that is this VM's QEMU
/// (`PVE::QemuServer::Helpers::vm_running_locally`).
fn vm_running(root: &Root, vmid: u32) -> Result<bool, Failure> {
    // Real nodes have `/var/run` as a link to `/run`, test trees may not.
    let files = ["/var/run", "/run"].map(|run| format!("{run}/qemu-server/{vmid}.pid"));
    let mut found = files.iter().filter_map(|file| Some((file, root.read(file).transpose()?)));
    let Some((file, text)) = found.next() else { return Ok(false) };
    let Ok(pid) = lossy(&text?).trim().parse::<u32>() else {
        // QEMU may be writing it right now
        return Err(Failure::new(format!("read {file}"), "it holds no process number"));
    };
    let path = root.path(format!("/proc/{pid}/cmdline"));
    let command = match std::fs::read(&path) {
        Ok(command) => command,
        // no such process, or it ended while we read
        Err(error)
            if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(ESRCH) =>
        {
            return Ok(false);
        }
        Err(error) => return Err(Failure::path("read", &path, &error)),
    };
    let words: Vec<&[u8]> = command.split(|&byte| byte == 0).collect();
    let has_option = |option: &[u8], value: &str| {
        words.windows(2).any(|pair| pair == [option, value.as_bytes()])
    };
    Ok(has_option(b"-pidfile", &files[0]) || has_option(b"-id", &vmid.to_string()))
}

/// Returns the NUL-separated command line of a running VM's QEMU.
pub fn qemu_command(root: &Root, vmid: u32) -> Result<Vec<u8>, Failure> {
    qemu_file(root, vmid, "cmdline")
}

/// Reads a file from the `/proc` directory of a running VM's QEMU.
pub fn qemu_file(root: &Root, vmid: u32, name: &str) -> Result<Vec<u8>, Failure> {
    let path = root.path(format!("/proc/{}/{name}", qemu_pid(root, vmid)?));
    std::fs::read(&path).map_err(|error| Failure::path("read", &path, &error))
}

/// The process ID of a running VM's QEMU.
pub fn qemu_pid(root: &Root, vmid: u32) -> Result<u32, Failure> {
    let file = format!("/var/run/qemu-server/{vmid}.pid");
    let pid = root.read_text(&file)?.and_then(|text| text.trim().parse().ok());
    pid.ok_or_else(|| Failure::new(format!("read {file}"), "it holds no process number"))
}

/// Identifies a running VM's QEMU process. Returns `None` if it cannot be read.
pub fn qemu_identity(root: &Root, vmid: u32) -> Option<ProcessIdentity> {
    let pid = qemu_pid(root, vmid).ok()?;
    let started = read_process_stat(root, pid).ok()??.started;
    Some(ProcessIdentity { pid, started, namespace: pid_namespace(root) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::root::PMXCFS_NOT_MOUNTED;
    use crate::testing::{put, tree};
    use std::os::unix::fs::{PermissionsExt, symlink};

    /// Sets the mode of `/etc/pve/local`. It is a regular file here, because only pmxcfs can set
    /// the mode of a symlink.
    fn set_mode(root: &Root, mode: u32) {
        let bits = PermissionsExt::from_mode(mode);
        std::fs::set_permissions(root.path("/etc/pve/local"), bits).unwrap();
    }

    #[test]
    fn the_local_link_names_the_node() {
        let (_tree, root) = tree(&[("/etc/pve/nodes/pve7/x", "")]);
        let host = node_name(&root).unwrap();
        assert!(!host.is_empty() && !host.contains('.'));
        symlink("nodes/pve7", root.path("/etc/pve/local")).unwrap();
        assert_eq!(node_name(&root).unwrap(), "pve7");
    }

    #[test]
    fn guests_are_found_where_their_config_lies() {
        let (_tree, root) = tree(&[
            ("/etc/pve/nodes/b/qemu-server/516.conf", "lock: x"),
            ("/etc/pve/nodes/a/lxc/100.conf", ""),
            ("/etc/pve/nodes/a/lxc/100.conf.tmp.1", ""),
            ("/etc/pve/nodes/a/lxc/x.conf", ""),
            ("/etc/pve/nodes/a/lxc/0100.conf", ""),
        ]);
        let guest = find_guest(&root, 516).unwrap().unwrap();
        assert_eq!((guest.kind, guest.node.as_str()), (Kind::Qemu, "b"));
        assert_eq!(guest.file, "/etc/pve/nodes/b/qemu-server/516.conf");
        assert_eq!(guest.read(&root).unwrap(), b"lock: x");
        assert_eq!(find_guest(&root, 7).unwrap(), None);
        let numbers =
            |guests: Vec<GuestFile>| Vec::from_iter(guests.iter().map(|guest| guest.vmid));
        assert_eq!(numbers(guests_of_node(&root, "a").unwrap()), [100]);
        assert_eq!(numbers(all_guests(&root).unwrap()), [100, 516]);
        assert_eq!(numbers(guests_of_node(&root, "none").unwrap()), [0; 0]);
    }

    #[test]
    fn without_pmxcfs_no_guest_is_said_to_be_missing() {
        let (_tree, root) = tree(&[("/etc/pve/nodes", "")]);
        assert!(find_guest(&root, 516).is_err());
        let (_tree, root) = tree(&[("/var/lib/pve-cluster/config.db", "")]);
        assert_eq!(find_guest(&root, 516).unwrap_err().message, PMXCFS_NOT_MOUNTED);
        assert_eq!(guests_of_node(&root, "a").unwrap_err().message, PMXCFS_NOT_MOUNTED);
    }

    #[test]
    fn quorum() {
        let said = |text: &str| quorate(&tree(&[("/etc/pve/.members", text)]).1);
        for (text, quorate) in [
            (r#"{"nodename":"a","version":3}"#, true),
            (r#"{"nodename":"a","cluster":{"name":"c","quorate":1}}"#, true),
            (r#"{"nodename":"a","cluster":{"name":"c","quorate":0}}"#, false),
        ] {
            assert_eq!(said(text), Reading::Known(quorate), "{text}");
        }
        assert!(said("{").failure().is_some());
        let of = |members: &str, corosync: bool, mode: u32| {
            let (_tree, root) = tree(&[("/etc/pve/.members", members), ("/etc/pve/local", "")]);
            if corosync {
                put(&root, "/etc/pve/corosync.conf", "totem {}\n");
            }
            set_mode(&root, mode);
            quorate(&root)
        };
        let (unmet, met) = (r#"{"nodename":"a","version":0}"#, r#"{"cluster":{"quorate":1}}"#);
        assert_eq!(of(unmet, false, 0o755), Reading::Known(true), "a node without a cluster");
        assert_eq!(of(unmet, false, 0o555), Reading::Known(false));
        assert!(of(unmet, true, 0o555).failure().is_some(), "at every boot of a clustered node");
        assert!(of(unmet, true, 0o755).failure().is_some());
        assert_eq!(of(met, true, 0o755), Reading::Known(true));
        assert_eq!(of(met, true, 0o555), Reading::Known(false), "what PVE goes by");
        assert!(quorate(&tree::<&str>(&[]).1).failure().is_some());
        let (_tree, root) = tree(&[("/etc/pve/x", "")]);
        symlink("nodes/a", root.path("/etc/pve/local")).unwrap();
        assert_eq!(quorate(&root), Reading::Known(true));
    }

    #[test]
    fn pve_waits_for_the_owners_write_bit_and_nothing_else() {
        let (_tree, root) = tree(&[("/etc/pve/local", ""), ("/etc/pve/.members", "{")]);
        for (mode, quorum) in [(0o555, false), (0o755, true), (0o577, false)] {
            set_mode(&root, mode);
            assert_eq!(pve_has_quorum(&root), quorum, "{mode:o}");
        }
        assert!(!pve_has_quorum(&tree::<&str>(&[]).1), "pmxcfs is not mounted");
        assert!(!is_clustered(&root));
        put(&root, "/etc/pve/corosync.conf", "totem {}\n");
        assert!(is_clustered(&root));
    }

    #[test]
    fn a_vm_runs_if_its_pid_file_names_its_qemu() {
        let (_tree, root) = tree(&[("/var/run/qemu-server/516.pid", "77\n")]);
        let runs = || running(&root, Kind::Qemu, 516);
        assert_eq!(running(&root, Kind::Qemu, 517), Reading::Known(false), "no pid file");
        assert_eq!(runs(), Reading::Known(false), "no such process");
        put(&root, "/proc/77/cmdline", "/usr/bin/kvm\0-id\x00516\0-name\0x\0");
        assert_eq!(runs(), Reading::Known(true));
        put(&root, "/proc/77/cmdline", "/usr/bin/kvm\0-pidfile\0/var/run/qemu-server/516.pid\0");
        assert_eq!(runs(), Reading::Known(true));
        put(&root, "/proc/77/cmdline", "/usr/bin/kvm\0-id\x005160\0");
        assert_eq!(runs(), Reading::Known(false), "another VM's");
        put(&root, "/proc/77/cmdline", "");
        assert_eq!(runs(), Reading::Known(false), "a zombie");
        put(&root, "/var/run/qemu-server/516.pid", "");
        assert!(runs().failure().is_some(), "a pid file without a number");
    }

    #[test]
    fn what_cannot_be_read_is_unknown() {
        let (_tree, root) = tree(&[
            ("/run/qemu-server/516.pid/x", ""),
            ("/run/qemu-server/517.pid", "77"),
            ("/proc/77/cmdline/x", ""),
        ]);
        assert!(running(&root, Kind::Qemu, 516).failure().is_some());
        assert!(running(&root, Kind::Qemu, 517).failure().is_some());
        put(&root, "/proc/net/tcp", "");
        assert!(running(&root, Kind::Lxc, 100).failure().is_some());
    }

    #[test]
    fn a_container_runs_if_its_monitor_listens() {
        let table = "Num RefCount Protocol Flags Type St Inode Path\n\
            ffff: 00000002 00000000 00010000 0001 01 12345 @/var/lib/lxc/100/command\n\
            ffff: 00000002 00000000 00010000 0001 01 12346\n";
        let (_tree, root) = tree(&[("/proc/net/unix", table)]);
        assert_eq!(running(&root, Kind::Lxc, 100), Reading::Known(true));
        assert_eq!(running(&root, Kind::Lxc, 10), Reading::Known(false));
    }
}
