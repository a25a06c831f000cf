//! Three hosts, their network, their Ceph and their /etc/pve.

use crate::ceph;
use crate::host::{Host, must, words};
use crate::layout::{HERE, HOSTS, IN_HOST, address, here, scaled};
use crate::pve::config;
use std::fs::{File, copy, create_dir_all, write};
use std::io::{Error, Result};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What the programs in a host are called; each is this program.
const NAMES: [&str; 14] = [
    "storm-init",
    "storm-boot",
    "storm-pmxcfs",
    "storm-sshd",
    "qm",
    "pvesh",
    "pvesm",
    "ha-manager",
    "pve-ha-lrm",
    "systemctl",
    "systemd-run",
    "qmrestore",
    "ssh",
    "vzdump",
];

/// A node that has a vote, and no Ceph and no guests.
const SPARE: &str = "pve4";

/// The storages, each with a pool of its own; disks are moved from the first to the second.
pub const STORAGES: [&str; 2] = ["ceph-vm", "ceph-ssd"];

/// The repository that the storm is part of.
pub fn repo() -> PathBuf {
    std::env::var("STORM_REPO").unwrap_or_default().into()
}

/// Memory that a program has freed is overwritten, so that its use shows.
const FREED: &str = "GLIBC_TUNABLES=glibc.malloc.tcache_count=0:glibc.malloc.perturb=90";

/// Makes the storm's file system, with what no round changes.
pub fn prepare(program: &Path) -> Result<()> {
    let repo = repo();
    must(&mut words(&format!("mount -t tmpfs -o size=16G storm {HERE}")))?;
    // Ceph's programs write there; the machine's own is not theirs.
    must(&mut words("mount -t tmpfs run /run"))?;
    must(&mut words("ip link set lo up"))?;
    must(&mut words("ip link add storm type bridge"))?;
    must(&mut words("ip addr add 10.66.0.1/24 dev storm"))?;
    must(&mut words("ip link set storm up"))?;
    // A port that leads nowhere.
    must(&mut words("ip link add void type veth peer name nowhere"))?;
    must(&mut words("ip link set void master storm up"))?;
    create_dir_all(here("bin"))?;
    let own = here("bin/storm");
    copy(std::env::current_exe()?, &own)?;
    for name in NAMES {
        symlink("storm", here("bin").join(name))?;
    }
    create_dir_all(here("bin/tested"))?;
    copy(program, here("bin/tested/rbd-preflight"))?;
    write(
        here("bin/rbd-preflight"),
        format!("#!/bin/sh\n{FREED} exec {IN_HOST}/bin/tested/rbd-preflight \"$@\"\n"),
    )?;
    std::fs::set_permissions(here("bin/rbd-preflight"), std::fs::Permissions::from_mode(0o755))?;
    copy(repo.join("tests/lab/read-back"), here("bin/read-back"))?;
    copy(repo.join("tests/fakes/corosync-quorumtool"), here("bin/corosync-quorumtool"))?;
    copy(repo.join("target/guest.rom"), here("bin/guest.rom"))?;
    copy(repo.join("target/storm/clock.so"), here("bin/clock.so"))?;
    Ok(())
}

/// Throws away what the round before has left, and makes the hosts' file systems anew.
pub fn clear() -> Result<()> {
    let repo = repo();
    for name in HOSTS {
        let disk = here("hosts").join(name).join("disk");
        if disk.exists() {
            must(words("umount -l").arg(disk))?;
        }
    }
    for directory in ["guests", "pve", "hosts", "logs"] {
        let _ = std::fs::remove_dir_all(here(directory));
        create_dir_all(here(directory))?;
    }
    let _ = std::fs::remove_file(here("mon.keyring"));
    for name in HOSTS {
        let own = here("hosts").join(name);
        for directory in ["root", "disk", "ceph"] {
            create_dir_all(own.join(directory))?;
        }
        // What it writes besides Ceph's data; small enough to be filled.
        must(words("mount -t tmpfs -o size=32M disk").arg(own.join("disk")))?;
        for directory in ["log/ceph", "lib/vz/snippets", "lib/pve-cluster", "lib/rbd-preflight"] {
            create_dir_all(own.join("disk").join(directory))?;
        }
        symlink("/run", own.join("disk/run"))?;
        symlink("/run/lock", own.join("disk/lock"))?;
        let snippet = own.join("disk/lib/vz/snippets/rbd-preflight");
        copy(repo.join("hooks/rbd-preflight"), &snippet)?;
        std::fs::set_permissions(snippet, std::fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

#[derive(Debug)]
pub struct Cluster {
    pub hosts: [Host; 3],
}

impl Cluster {
    /// A new cluster whose hosts are up, with a pool for images. Its Ceph is Proxmox VE's, or an
    /// external one for it.
    pub fn new(external: bool, spare_off: bool) -> Result<Self> {
        ceph::make()?;
        make_pve(external, spare_off)?;
        for host in 0..HOSTS.len() {
            write_members(host, [true; 3], spare_off)?;
        }
        let mut cluster = Self { hosts: [Host::new(0), Host::new(1), Host::new(2)] };
        for host in &mut cluster.hosts {
            host.boot()?;
        }
        for host in &cluster.hosts {
            host.command(&["storm-pmxcfs", "shared"])
                .map(|mut command| must(&mut command))
                .transpose()?;
        }
        let osds = (0..HOSTS.len()).map(|number| {
            let uuid = std::fs::read_to_string(here(&format!("uuid.{number}")))?;
            Ok(format!("{{\"prefix\": \"osd new\", \"uuid\": \"{}\"}}\n", uuid.trim()))
        });
        let commands =
            osds.collect::<Result<String>>()? + "{\"prefix\": \"osd set\", \"key\": \"noout\"}\n";
        cluster.monitors(&commands)?;
        for pool in STORAGES.map(config::pool) {
            cluster.monitors(&format!(
                "{{\"prefix\": \"osd pool create\", \"pool\": \"{pool}\", \"pg_num\": 8}}\n\
                 {{\"prefix\": \"osd pool application enable\", \
                  \"pool\": \"{pool}\", \"app\": \"rbd\"}}\n"
            ))?;
            must(&mut ceph::client(&format!("rbd pool init {pool}")))?;
        }
        Ok(cluster)
    }

    /// Gives the monitors commands, a line of JSON each.
    pub fn monitors(&self, commands: &str) -> Result<()> {
        let script = repo().join("tests/lab/mon_commands.py");
        write(here("commands"), commands)?;
        let input = std::fs::File::open(here("commands"))?;
        let mut python = Command::new("/usr/bin/python3");
        python.arg(script).arg("60").stdin(input).env("CEPH_CONF", here("driver.conf"));
        let output = python.output()?;
        if output.status.success() {
            Ok(())
        } else {
            Err(Error::other(String::from_utf8_lossy(&output.stderr)))
        }
    }
}

/// Writes what pmxcfs says of the nodes on one of them.
pub fn write_members(host: usize, online: [bool; 3], spare_off: bool) -> Result<()> {
    let node = |(number, name): (usize, &&str)| {
        let (id, online, ip) = (number + 1, u8::from(online[number]), address(number));
        format!("  \"{name}\": {{ \"id\": {id}, \"online\": {online}, \"ip\": \"{ip}\"}}")
    };
    let mut nodes: Vec<String> = HOSTS.iter().enumerate().map(node).collect();
    nodes.extend(spare_off.then(|| format!("  \"{SPARE}\": {{ \"id\": 4, \"online\": 0}}")));
    let (count, nodes) = (nodes.len(), nodes.join(",\n"));
    let text = format!(
        "{{\n\"nodename\": \"{}\",\n\"version\": 4,\n\"cluster\": {{ \"name\": \"storm\", \
            \"version\": 3, \"nodes\": {count}, \"quorate\": 1 }},\n\"nodelist\": {{\n{nodes}\n  \
            }}\n}}\n",
        HOSTS[host]
    );
    // In place and of the same length: a host has this very file, and may be reading it.
    let file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(here("hosts").join(HOSTS[host]).join("members"))?;
    file.write_all_at(text.as_bytes(), 0)
}

/// What all nodes have in /etc/pve besides Ceph's settings.
fn make_pve(external: bool, spare_off: bool) -> Result<()> {
    let pve = here("pve");
    for directory in ["ha", "priv/lock", "local"] {
        create_dir_all(pve.join(directory))?;
    }
    let mut corosync = "nodelist {\n".to_owned();
    let spare = spare_off.then_some(&SPARE);
    for (number, name) in HOSTS.iter().chain(spare).enumerate() {
        create_dir_all(pve.join("nodes").join(name).join("qemu-server"))?;
        create_dir_all(pve.join("nodes").join(name).join("lxc"))?;
        corosync += &format!(
            "  node {{\n    name: {name}\n    nodeid: {}\n    quorum_votes: 1\n    ring0_addr: \
                {}\n  }}\n",
            number + 1,
            address(number)
        );
    }
    write(pve.join("corosync.conf"), corosync + "}\n")?;
    write(pve.join(".members"), "")?;
    let mut storages = "dir: local\n\tpath /var/lib/vz\n\tcontent iso,vztmpl,backup,snippets\n\n\
                        "
    .to_owned();
    let monitors = if external {
        format!("\tmonhost {}\n\tusername admin\n", [0, 1, 2].map(address).join(" "))
    } else {
        String::new()
    };
    for storage in STORAGES {
        let pool = config::pool(storage);
        storages +=
            &format!("rbd: {storage}\n\tcontent images\n\tkrbd 0\n\tpool {pool}\n{monitors}\n");
    }
    copy(pve.join("ceph.conf"), here("ceph.conf"))?;
    if external {
        std::fs::remove_file(pve.join("ceph.conf"))?;
        // As Proxmox VE 9 makes it, and what it takes from there of the cluster's times.
        let watch = format!("osd_client_watch_timeout = {}", scaled(30).as_secs());
        for storage in STORAGES {
            write(
                pve.join(format!("priv/ceph/{storage}.conf")),
                format!("[global]\nkeyring = /etc/pve/priv/ceph/{storage}.keyring\n{watch}\n"),
            )?;
        }
    }
    write(pve.join("storage.cfg"), storages)?;
    for storage in STORAGES {
        copy(
            pve.join("priv/ceph.client.admin.keyring"),
            pve.join(format!("priv/ceph/{storage}.keyring")),
        )?;
    }
    write(pve.join("rbd-preflight.yaml"), settings())?;
    Ok(())
}

/// The tool's own limits, scaled as the times of Ceph and Proxmox VE. Its work takes as long as
/// ever, so each has ten seconds more.
fn settings() -> String {
    let times = [
        ("deadline", 120),
        ("check_deadline", 30),
        ("command_timeout", 60),
        ("rebuild_deadline", 60),
        ("watcher_grace", 40),
    ];
    times.map(|(key, real)| format!("{key}: {}\n", scaled(real).as_secs() + 10)).concat()
}
