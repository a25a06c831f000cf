//! Finds the lines of a guest's config that Proxmox VE ignores. `qm set` and `pct set` write the
//! file anew without them. Such a line may hold a secret, so its value is quoted only once it is
//! gone from the file.

use crate::base::plain::plain;
use crate::base::secret::masked;
use crate::facts::pve::config_types::{Dropped, Kind};
use crate::facts::pve::perl::{all_blank, is_blank, lossy, trim_end};
use crate::facts::pve::version::Version;
use crate::read::pve::config::{
    DELETE, GuestConfig, GuestSection, KeyValue, SectionKind, key_in_parentheses,
    parse_as_installed, raw_setting,
};
use crate::read::pve::drive::{DriveOption, container_key, read_drive, vm_key};
use crate::read::pve::packages::version_numbers;
use crate::read::pve::vm_setting::{BOOLEANS, INTEGERS, NUMBERS, is_among, rejection};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

/// The versions of qemu-server and pve-container whose keys are listed here.
const KNOWN_FOR_VMS: Version = [9, 2, 26];
const KNOWN_FOR_CONTAINERS: Version = [6, 1, 30];
/// Up to this version, a container keeps a key that Proxmox VE does not know.
const LAST_TO_KEEP_KEYS: Version = [6, 1, 19];

/// A VM's other keys, without their numbers.
const OF_VM: &str = "affinity agent amd-sev arch args audio bios boot bootdisk cicustom \
    cipassword citype ciuser cpu hookscript hostpci hotplug hugepages intel-tdx ipconfig ivshmem \
    keyboard lock machine memory meta name nameserver net ostype parallel parent rng \
    running-nets-host-mtu runningcpu runningmachine scsihw searchdomain serial smbios \
    spice_enhancements sshkeys startdate startup tags unused usb vga virtiofs vmgenid vmstate \
    vmstatestorage watchdog";

/// A container's keys besides its volumes, without their numbers.
const OF_CONTAINER: &str = "arch cmode console cores cpulimit cpuunits debug dev entrypoint env \
    features hookscript hostname lock memory meta nameserver net onboot ostype parent protection \
    searchdomain snaptime startup swap tags template timezone tty unprivileged unused";

/// The `lxc.` keys that Proxmox VE keeps, without that prefix.
const OF_LXC: &str = "apparmor.allow_incomplete apparmor.allow_nesting apparmor.profile \
    apparmor.raw arch autodev cap.drop cap.keep console.logfile console.path devtty.dir \
    environment environment.hooks environment.runtime group hook.autodev hook.clone hook.destroy \
    hook.mount hook.post-stop hook.pre-mount hook.pre-start hook.start hook.stop hook.version \
    idmap include init.cmd init.cwd init.gid init.groups init.uid kmsg log.file log.level \
    mount.auto mount.entry mount.fstab pty.max rootfs.mount seccomp.notify.cookie \
    seccomp.notify.proxy seccomp.profile selinux.context signal.halt signal.reboot signal.stop \
    start.auto start.delay start.order sysctl.fs.mqueue sysctl.kernel.msgmax sysctl.kernel.msgmnb \
    sysctl.kernel.msgmni sysctl.kernel.sem sysctl.kernel.shm_rmid_forced sysctl.kernel.shmall \
    sysctl.kernel.shmmax sysctl.kernel.shmmni tty.max uts.name";

/// The spellings from before LXC 3.0, which it keeps too.
const OF_OLD_LXC: &str = "aa_allow_incomplete aa_profile console devttydir haltsignal id_map \
    init_cmd logfile loglevel mount network.flags network.hwaddr network.ipv4 \
    network.ipv4.gateway network.ipv6 network.ipv6.gateway network.link network.mtu network.name \
    network.script.down network.script.up network.type pts rebootsignal se_context seccomp \
    stopsignal tty utsname";

/// The groups of `lxc.` keys of which it keeps every one.
const LXC_GROUPS: &str = "cgroup cgroup2 limit net prlimit";

/// A line that is lost when Proxmox VE writes the config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IgnoredLine {
    /// Its number, counted from 1.
    pub number: usize,
    /// Its key, from [`key_in_parentheses`].
    key: String,
    /// False if the installed Proxmox VE may be newer than this program knows, and accept it.
    pub is_certain: bool,
}

impl fmt::Display for IgnoredLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}{}", self.number, self.key)
    }
}

/// A line that a config has lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedLine {
    /// The number that it had, counted from 1.
    pub number: usize,
    /// Its text, with Ceph keys and `cipassword` masked.
    pub text: String,
}

/// Returns the ignored lines of all sections of a config, in order.
pub fn ignored_lines(root: &Root, kind: Kind, config: &[u8]) -> Vec<IgnoredLine> {
    let lines: Vec<&[u8]> = config.split(|byte| *byte == b'\n').collect();
    let parsed = parse_as_installed(root, kind, "", config);
    let mut ignored: BTreeMap<usize, bool> = BTreeMap::new();
    let mut unknown_keys = Vec::new();
    for section in [&parsed.main].into_iter().chain(&parsed.others) {
        if !matches!(section.kind, SectionKind::Special(_)) {
            ignored.extend(dropped_values(kind, section));
            let unknown = section.entries.iter().filter(|entry| !is_known(kind, &entry.key));
            unknown_keys.extend(unknown.chain(&section.impossible_slots).map(|entry| entry.line));
        }
    }
    let numbered = || (1..).zip(&lines);
    let unknown_raw = numbered().filter(|(_, line)| kind == Kind::Lxc && is_unknown_raw(line));
    let unknown_raw: Vec<usize> = unknown_raw.map(|(number, _)| number).collect();
    if !unknown_keys.is_empty() || !unknown_raw.is_empty() {
        let (is_certain, keeps_keys) = installed_parser(root, kind);
        let lost_keys = unknown_keys.into_iter().filter(|_| !keeps_keys);
        ignored.extend(lost_keys.chain(unknown_raw).map(|number| (number, is_certain)));
    }
    ignored.extend(unparsed(&parsed, lines.len()).map(|number| (number, true)));
    let line = |(number, is_certain): (usize, bool)| {
        let bytes = lines.get(number.checked_sub(1)?).filter(|line| !all_blank(line))?;
        Some(IgnoredLine { number, key: key_in_parentheses(kind, bytes), is_certain })
    };
    ignored.into_iter().filter_map(line).collect()
}

/// Returns the lines that a config had `before` Proxmox VE wrote it, and lacks `after`.
pub fn deleted_lines(root: &Root, kind: Kind, before: &[u8], after: &[u8]) -> Vec<DeletedLine> {
    let mut surplus: HashMap<Vec<&[u8]>, isize> = HashMap::new();
    for (config, count) in [(before, 1), (after, -1)] {
        for line in config.split(|byte| *byte == b'\n') {
            *surplus.entry(sorted_words(line)).or_default() += count;
        }
    }
    let mut suspects = vanished_settings(root, kind, before, after);
    suspects.extend(ignored_lines(root, kind, before).iter().map(|line| line.number));
    let mut deleted = Vec::new();
    for (number, line) in (1..).zip(before.split(|byte| *byte == b'\n')) {
        // Older versions know fewer of the `lxc.` keys than are listed here.
        let is_suspect = suspects.contains(&number) || raw_setting(line).is_some();
        if is_suspect && surplus.get(&sorted_words(line)).is_some_and(|count| *count > 0) {
            deleted.push(DeletedLine { number, text: plain(&masked(&lossy(trim_end(line)))) });
        }
    }
    deleted
}

/// Returns what stays the same when Proxmox VE writes a line with its own separators, and with the
/// options in its own order.
fn sorted_words(line: &[u8]) -> Vec<&[u8]> {
    let words = line.split(|byte| is_blank(*byte) || b":=,".contains(byte));
    let mut words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    words.sort_unstable();
    words
}

/// Returns the numbers of the lines whose keys are gone `after`. This finds invalid values whose
/// format is not known here.
fn vanished_settings(root: &Root, kind: Kind, before: &[u8], after: &[u8]) -> BTreeSet<usize> {
    /// Proxmox VE removes or renames these for other reasons.
    const REWRITTEN: &str = "cdrom cores env hookscript lock smp unused";
    let [before, after] =
        [before, after].map(|text| parse_as_installed(root, kind, "", text).with_pending(kind));
    let kept: HashSet<&String> = after.entries.iter().map(|entry| &entry.key).collect();
    let has_vanished =
        |entry: &&KeyValue| !kept.contains(&entry.key) && !is_among(REWRITTEN, family(&entry.key));
    before.entries.iter().filter(has_vanished).map(|entry| entry.line).collect()
}

/// Returns a key without its number.
fn family(key: &str) -> &str {
    key.trim_end_matches(|c: char| c.is_ascii_digit())
}

/// Returns whether the installed parser has no other keys than those listed here, and whether it
/// keeps the lines of unknown keys.
fn installed_parser(root: &Root, kind: Kind) -> (bool, bool) {
    let (package, known) = match kind {
        Kind::Qemu => ("qemu-server", KNOWN_FOR_VMS),
        Kind::Lxc => ("pve-container", KNOWN_FOR_CONTAINERS),
    };
    let version = version_numbers(root, package).ok().flatten();
    let is_at_most = |last: Version| version.is_some_and(|version| version <= last);
    (is_at_most(known), kind == Kind::Lxc && is_at_most(LAST_TO_KEEP_KEYS))
}

/// Returns the numbers of the lines that are no setting, or are in a section that is skipped.
fn unparsed(config: &GuestConfig, last_line: usize) -> impl Iterator<Item = usize> {
    let ends = config.others.iter().skip(1).map(|next| next.line).chain([last_line + 1]);
    let sections = config.others.iter().zip(ends);
    let skipped = sections.filter(|(section, _)| matches!(section.kind, SectionKind::Unknown(_)));
    let of_skipped = skipped.flat_map(|(section, end)| section.line..end);
    config.notes.iter().map(|note| note.line).chain(of_skipped)
}

/// Returns the lines whose value is rejected, or replaced by another one further down. With each
/// comes whether that is certain.
fn dropped_values(kind: Kind, section: &GuestSection) -> Vec<(usize, bool)> {
    let mut dropped = Vec::new();
    let mut in_effect: HashMap<&str, &KeyValue> = HashMap::new();
    for entry in &section.entries {
        if let Some(why) = rejected_value(kind, entry) {
            dropped.push((entry.line, !why.may_be_newer()));
        } else if let Some(earlier) = in_effect.insert(&entry.key, entry)
            && earlier.value != entry.value
        {
            dropped.push((earlier.line, true));
        }
    }
    dropped
}

/// A container keeps an invalid value.
fn rejected_value(kind: Kind, entry: &KeyValue) -> Option<Dropped> {
    match (kind, vm_key(&entry.key)) {
        (Kind::Lxc, _) | (_, DriveOption::NoSlot { .. }) => None,
        (Kind::Qemu, DriveOption::Volume(bus, _)) => read_drive(bus, &entry.value).rejected,
        (Kind::Qemu, DriveOption::Other) => rejection(kind, &entry.key, &entry.value),
    }
}

fn is_known(kind: Kind, key: &str) -> bool {
    let (drive, lists) = match kind {
        Kind::Qemu => (vm_key(key), &[OF_VM, BOOLEANS, INTEGERS, NUMBERS][..]),
        Kind::Lxc => (container_key(key), &[OF_CONTAINER][..]),
    };
    match drive {
        DriveOption::Volume(..) => true,
        DriveOption::NoSlot { .. } => false,
        DriveOption::Other => key == DELETE || lists.iter().any(|list| is_among(list, family(key))),
    }
}

fn is_unknown_raw(line: &[u8]) -> bool {
    let Some(key) = raw_setting(line).map(lossy) else { return false };
    let name = key.trim_prefix("lxc.");
    let is_of_group = name.split_once('.').is_some_and(|(group, _)| is_among(LXC_GROUPS, group));
    !(is_of_group || is_among(OF_LXC, name) || is_among(OF_OLD_LXC, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    /// The ignored lines on a node with these versions, with `?` after each that is not certain.
    fn ignored(kind: Kind, version: &str, config: &str) -> Vec<String> {
        let package = |name| format!("Package: {name}\nVersion: {version}\n\n");
        let status = package("qemu-server") + &package("pve-container");
        let (_directory, root) = tree(&[("/var/lib/dpkg/status", status)]);
        let lines = ignored_lines(&root, kind, config.as_bytes()).into_iter();
        let text = |line: &IgnoredLine| config.lines().nth(line.number - 1).unwrap().to_owned();
        lines.map(|line| text(&line) + if line.is_certain { "" } else { "?" }).collect()
    }

    #[test]
    fn an_ordinary_config_has_none() {
        let vm = "#notes\nagent: 1\nboot: order=scsi0;ide2;net0\ncores: 2\ncores: 2\n\
            ide2: none,media=cdrom\nmemory: 2048\nmeta: creation-qemu=9.2.0,ctime=1\nnuma: 0\n\
            net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\nnuma0: cpus=0-1\nparent: old\n\
            scsi0: ceph:vm-1-disk-0,iothread=1,size=32G\nserial0: socket\n\
            unused0: ceph:vm-1-disk-1\n\n\
            [PENDING]\ndelete: agent\n\n[special:fleecing]\nfleecing-images: a:b\n\n\
            [old]\nrunningmachine: pc-i440fx-9.2+pve1\nsnaptime: 1\nvmstate: ceph:vm-1-state-old\n";
        assert_eq!(ignored(Kind::Qemu, "9.2.26", vm), [""; 0]);
        let container = "arch: amd64\nmemory: a lot\nmp0: ceph:vm-1-disk-1,mp=/a,size=8g\n\
            lxc.cgroup2.devices.allow: a\nlxc.idmap: u 0 1 1\nlxc.idmap: g 0 1 1\n";
        assert_eq!(ignored(Kind::Lxc, "6.1.30", container), [""; 0]);
    }

    #[test]
    fn what_every_version_ignores_is_certain() {
        for line in ["GPU_RESET=1", "scsi0: ceph:vm-1-disk-0,size=32g", "onboot: 0 # off for now"] {
            for section in ["", "[PENDING]\n", "[old]\n"] {
                assert_eq!(ignored(Kind::Qemu, "99.0.0", &format!("{section}{line}\n")), [line]);
            }
        }
        assert_eq!(ignored(Kind::Qemu, "99.0.0", "cores: 2\ncores: 4\n"), ["cores: 2"]);
        let skipped = "[my script]\n\npin: 1\n[old]\ncores: 2\n";
        assert_eq!(ignored(Kind::Qemu, "99.0.0", skipped), ["[my script]", "pin: 1"]);
        assert_eq!(ignored(Kind::Lxc, "99.0.0", "GPU_RESET=1\n"), ["GPU_RESET=1"]);
    }

    fn deleted(kind: Kind, before: &str, after: &str) -> Vec<String> {
        let (_directory, root) = tree::<&str>(&[]);
        let lines = deleted_lines(&root, kind, before.as_bytes(), after.as_bytes());
        lines.into_iter().map(|line| format!("{} {}", line.number, line.text)).collect()
    }

    #[test]
    fn a_setting_has_vanished_unless_proxmox_ve_had_a_reason() {
        let before =
            "acpi: 1\nhookscript: ab:snippets/c\nsmp: 2\nvga: big\n[PENDING]\ndelete: acpi\n";
        assert_eq!(deleted(Kind::Qemu, before, "sockets: 2\n"), ["4 vga: big"]);
        assert_eq!(deleted(Kind::Lxc, "env: A=1\n", "lxc.environment.runtime: A=1\n"), [""; 0]);
    }

    #[test]
    fn a_line_is_deleted_only_if_it_is_gone_in_every_spelling() {
        let [before, after] = ["scsi0:ab:c,size=1G,later=1\n", "scsi0: ab:c,later=1,size=1G\n"];
        assert_eq!(deleted(Kind::Qemu, before, after), [""; 0]);
        let after = "cores: 4\n[old]\ncores: 2\n";
        assert_eq!(deleted(Kind::Qemu, &format!("cores: 2\n{after}"), after), ["1 cores: 2"]);
        let before = "lxc.idmap = u 0 1 1\n[old]\nlxc.init.uid = 33\n";
        let after = "lxc.idmap: u 0 1 1\n\n[old]\n";
        assert_eq!(deleted(Kind::Lxc, before, after), ["3 lxc.init.uid = 33"]);
    }

    #[test]
    fn a_key_of_lxc_counts_as_a_whole() {
        let kept = "hook.start cap.drop mount aa_profile net.0.type prlimit.nofile \
            cgroup.cpuset.cpus sysctl.kernel.shmmax environment.runtime";
        let lost = "hook.start-host cap.add mount.entries net network.veth.pair rootfs.path \
            sysctl.fs.mqueue.msg_max";
        for name in kept.split(' ').chain(lost.split(' ')) {
            let ignored = ignored(Kind::Lxc, "6.1.30", &format!("lxc.{name}: 1\n"));
            assert_eq!(ignored.is_empty(), is_among(kept, name), "{name}");
        }
    }

    #[test]
    fn an_unknown_key_is_certain_only_in_a_version_that_is_known() {
        assert_eq!(ignored(Kind::Qemu, "9.2.26", "cpu_pins: 1-4\n"), ["cpu_pins: 1-4"]);
        assert_eq!(ignored(Kind::Qemu, "9.2.27", "cpu_pins: 1-4\n"), ["cpu_pins: 1-4?"]);
        let option = "scsi0: ceph:vm-1-disk-0,later=1";
        assert_eq!(ignored(Kind::Qemu, "9.2.26", option), [format!("{option}?")]);
        let container = "pins: 1\nlxc.sysctl.net.ipv4.ip_forward = 1\n";
        assert_eq!(ignored(Kind::Lxc, "6.1.20", container), Vec::from_iter(container.lines()));
        assert_eq!(ignored(Kind::Lxc, "6.1.19", container), ["lxc.sysctl.net.ipv4.ip_forward = 1"]);
    }
}
