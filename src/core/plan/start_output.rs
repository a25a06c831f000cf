//! Parses the output of a failed start, and decides whether opening or mapping an image was the
//! cause. No I/O.
//!
//! The last resort disables the features of every disk, and only such a failure justifies that. An
//! error that names a disk is not enough, because QEMU quotes the whole option that it rejects,
//! whatever the reason. Unrecognized messages never justify it.
//!
//! A task's stdout and stderr are merged (`PVE::RESTEnvironment::fork_worker`), so `qm`'s stdout
//! has the output of the hookscript and QEMU. Its stderr has only the task's final error. The exit
//! code adds nothing: 255 for most refusals, 2 for some.

use crate::base::exit::Exit;
use crate::facts::krbd::messages::{LogSubject, parse};
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::spec::Spec;
use regex::Regex;
use std::sync::LazyLock;

/// How many lines of a start's output are shown: QEMU's reason is among the last.
const LINES_SHOWN: usize = 12;

/// In Proxmox VE's error if a hookscript has stopped the start.
const HOOKSCRIPT: &str = "hookscript error for ";

/// What our hook prints after the name of the guest's own hookscript if it skips that.
pub const SCRIPT_SKIPPED: &str = "is not run again: its pre-start has succeeded for this start";

type FailurePattern = LazyLock<Option<Regex>>;

/// The word `rbd` in a message; not in a path, or in the name of this tool or another program.
static RBD: FailurePattern =
    FailurePattern::new(|| Regex::new(r"(?:^|[^\w./-])(?:k|lib)?rbd(?:[^\w.-]|$)|/dev/rbd").ok());

/// How programs say that they could not open or map a disk.
static NOT_OPENED: FailurePattern = FailurePattern::new(|| {
    let words = [
        // QEMU, librbd, swtpm and `rbd`.
        r"(?:could not|cannot|can't|failed to|unable to) (?:open|map)\b",
        r"error (?:opening|connecting|reading header|getting image info)|OpenRequest: failed",
        r"could not (?:read image for determining|refresh total sector count)",
        r#"failed to get (?:shared )?"[\w ]+" lock|\bmap failed"#,
        // Proxmox VE, when it prepares an image for the kernel.
        r"unable to activate volume|could not (?:en|dis)able krbd",
        // mount, for a container.
        r"can't read superblock|special device \S+ does not exist",
    ];
    Regex::new(&format!("(?i){}", words.join("|"))).ok()
});

/// QEMU or the container failed; these words do not say why. `command '…'` is of PVE up to 8.
static LAUNCHED: FailurePattern = FailurePattern::new(|| {
    Regex::new(r"QEMU exited|start failed: command |startup for container|failed to start swtpm")
        .ok()
});

/// The option that QEMU repeats before its reason: `kvm: -device scsi-hd,…: `.
static OPTION: FailurePattern = FailurePattern::new(|| Regex::new(r"^[\w.-]+: -\w+ .*?: ").ok());

/// Programs that open disks begin their lines with their name.
static OPENER: FailurePattern = FailurePattern::new(|| {
    let line = r"^(?:kvm|qemu-[\w.-]+|swtpm|rbd|mount|lxc-start)(?: [\w.-]+)*:|^\d{4}-\d\d-\d\dT\S+ .*-1 \S*rbd";
    Regex::new(line).ok()
});

/// Matches transient causes, which may be gone by the next attempt.
static PASSING: FailurePattern = FailurePattern::new(|| {
    Regex::new(r"(?i)time(?:d )?out|quorum|\block|busy|again|temporar").ok()
});

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StartOutput {
    /// `` `qm start 516`: exit 255 ``
    pub ended: String,
    /// What the task printed: `qm`'s stdout.
    pub output: String,
    /// The error it ended with: `qm`'s stderr.
    pub error: String,
    /// What the kernel said of rbd and libceph meanwhile, by line.
    pub kernel: Vec<String>,
}

impl StartOutput {
    /// All of it in one line, with the end of a long output.
    pub fn told(&self) -> String {
        let output = lines(&self.output).collect::<Vec<_>>();
        let shown = output.iter().skip(output.len().saturating_sub(LINES_SHOWN)).copied();
        let said: Vec<&str> = shown.chain(lines(&self.error)).collect();
        let said = if said.is_empty() { "nothing".to_owned() } else { said.join(" | ") };
        let kernel = match self.kernel.as_slice() {
            [] => String::new(),
            lines => format!("; the kernel said: {}", lines.join(" | ")),
        };
        format!("{}, it said: {said}{kernel}", self.ended)
    }

    /// Returns our hook's exit code if a hookscript has stopped the start, or `otherwise` if that
    /// script has ended in another way.
    pub fn refusal_by_hook(&self, otherwise: Exit) -> Option<Exit> {
        let line = lines(&self.error).find(|line| line.contains(HOOKSCRIPT))?;
        let is_named = |exit: &Exit| line.ends_with(&format!("exit code {}", *exit as u8));
        Some([Exit::Stopped, Exit::Refused].into_iter().find(is_named).unwrap_or(otherwise))
    }

    /// Whether our hook has skipped the guest's own hookscript in this start.
    pub fn has_skipped_script(&self) -> bool {
        lines(&self.output).any(|line| line.ends_with(SCRIPT_SKIPPED))
    }

    /// Whether a hookscript has stopped the start.
    pub fn is_by_hookscript(&self) -> bool {
        self.error.contains(HOOKSCRIPT)
    }

    /// Whether another try is useless: both starts failed for the same reason, and it is not one
    /// that may pass. The caller has to rule out [`Self::by_a_disk`].
    pub fn is_final(&self, before: &Self) -> bool {
        let errors = self.errors();
        let program_errors = self.said_by_programs();
        let has_reason = !program_errors.is_empty()
            || !errors.is_empty() && !errors.iter().any(|line| matches(&LAUNCHED, line));
        has_reason
            && !self.may_pass()
            && self.error == before.error
            && program_errors == before.said_by_programs()
    }

    /// Whether the start names a cause that may be gone by the next try, such as a timeout.
    pub fn may_pass(&self) -> bool {
        self.errors().iter().any(|line| matches(&PASSING, line))
            || self.said_by_programs().iter().any(|line| matches(&PASSING, without_option(line)))
    }

    /// The line which says that an image of the guest could not be opened or mapped. `survey` is
    /// from just before the start.
    pub fn by_a_disk(&self, survey: &Survey) -> Option<String> {
        let is_not_opened = |line: &str| {
            matches(&NOT_OPENED, without_option(line)) && speaks_of_a_disk(line, survey)
        };
        let mut own_errors = self.errors().into_iter().filter(|line| !line.contains(HOOKSCRIPT));
        if let Some(line) = own_errors.find(|line| is_not_opened(line)) {
            return Some(line);
        }
        if !self.leaves_reason_to_programs() {
            return None;
        }
        if let Some(line) = self.program_lines().find(|line| is_not_opened(line)) {
            return Some(line.to_owned());
        }
        // A container's start says only that a script has failed. QEMU gives its own reason.
        let by_qemu = |line: &str| line.starts_with("kvm") || line.starts_with("qemu-");
        if self.program_lines().any(by_qemu) {
            return None;
        }
        self.kernel.iter().find(|line| is_failed_map(line, survey)).cloned()
    }

    /// The lines of Proxmox VE's error, without the commands that they quote: QEMU's names every
    /// disk of the guest.
    fn errors(&self) -> Vec<String> {
        let without_command =
            |line: &str| match (line.split_once("command '"), line.rsplit_once('\'')) {
                (Some((before, _)), Some((_, after))) => format!("{before}command{after}"),
                _ => line.to_owned(),
            };
        lines(&self.error).map(without_command).collect()
    }

    /// Whether Proxmox VE's error only says that a program failed, such as QEMU or the command that
    /// writes the cloud-init image.
    fn leaves_reason_to_programs(&self) -> bool {
        let errors = self.errors();
        let is_of_program = |line: &String| {
            (matches(&LAUNCHED, line) || line.contains("command failed"))
                && !line.contains(HOOKSCRIPT)
        };
        errors.is_empty() || errors.iter().any(is_of_program)
    }

    /// The errors of QEMU and the other programs that open disks.
    fn program_lines(&self) -> impl Iterator<Item = &str> {
        lines(&self.output).filter(|line| matches(&OPENER, line) && !line.contains(": warning: "))
    }

    /// The same where they are the reason, without librbd's log, whose lines differ in their time.
    fn said_by_programs(&self) -> Vec<&str> {
        if !self.leaves_reason_to_programs() {
            return Vec::new();
        }
        self.program_lines()
            .filter(|line| !line.starts_with(|c: char| c.is_ascii_digit()))
            .collect()
    }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

fn matches(pattern: &FailurePattern, line: &str) -> bool {
    pattern.as_ref().is_some_and(|pattern| pattern.is_match(line))
}

fn without_option(line: &str) -> &str {
    let option = OPTION.as_ref().and_then(|option| option.find(line));
    &line[option.map_or(0, |option| option.end())..]
}

/// Whether a line mentions RBD or a disk of the guest: `drive-scsi0`, its volume or its image.
fn speaks_of_a_disk(line: &str, survey: &Survey) -> bool {
    let named = |disk: &DiskFacts| {
        let spec = disk.spec().map_or_default(|spec: Spec| spec.to_string());
        let names = [format!("drive-{}", disk.disk.key), disk.disk.volid.clone(), spec];
        names.iter().any(|name| !name.is_empty() && has_word(line, name))
    };
    matches(&RBD, line) || survey.disks.iter().any(named)
}

/// Whether a text has the name, and not as a part of a longer one.
fn has_word(text: &str, name: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    text.match_indices(name).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + name.len()..].chars().next();
        !before.is_some_and(part) && !after.is_some_and(|c| part(c) && c != '.')
    })
}

/// Whether the kernel says why it could not map an image of the guest.
fn is_failed_map(line: &str, survey: &Survey) -> bool {
    let Some(line) = parse(line).filter(|line| line.message.map_errno().is_some()) else {
        return false;
    };
    let own = |disk: &DiskFacts| match &line.about {
        LogSubject::Image(image) => disk.disk.image.as_ref() == Some(image),
        LogSubject::Disk(number) => {
            survey.mapped(disk).known().is_some_and(|mapped| mapped.iter().any(|m| m.id == *number))
        }
        LogSubject::ImageId(_) | LogSubject::Driver | LogSubject::Client => false,
    };
    survey.disks.iter().any(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::sample_survey;
    use serde_json::json;

    /// The disk scsi0 is mapped as /dev/rbd3; /dev/rbd4 is another guest's, of the same client.
    fn example() -> Survey {
        let mut survey = sample_survey();
        let fsid = &survey.clusters[0].known().unwrap().fsid;
        let mappings = [(3, "vm-516-disk-0"), (4, "vm-600-disk-0")].map(|(id, image)| {
            json!({ "id": id, "pool": "vms", "namespace": null, "image": image, "snapshot": null,
                "options": "", "fsid": fsid, "client_address": "10.0.0.1:0/5", "client": 5 })
        });
        survey.node.kernel.mappings = serde_json::from_value(json!({ "known": mappings })).unwrap();
        survey
    }

    fn failure(output: &str, error: &str, kernel: &[&str]) -> StartOutput {
        let [ended, output, error] = ["`qm start 516`: exit 255", output, error].map(str::to_owned);
        let kernel = kernel.iter().map(|line| (*line).to_owned()).collect();
        StartOutput { ended, output, error, kernel }
    }

    fn by_a_disk(output: &str, error: &str, kernel: &[&str]) -> bool {
        failure(output, error, kernel).by_a_disk(&example()).is_some()
    }

    const HOOK: &str =
        "rbd-preflight: VM 516 on pve1: 1 RBD disk checked, continuing with the start (0.1 s)\n";
    const EXITED: &str = "start failed: QEMU exited with code 1\n";
    const OLD: &str = "start failed: command '/usr/bin/kvm -id 516 -drive \
        file=/dev/rbd-pve/f/rbd/vm-516-disk-0,id=drive-scsi0' failed: exit code 1\n";
    const SERIAL: &str = "kvm: -device scsi-hd,bus=scsihw0.0,drive=drive-scsi0,id=scsi0,\
        serial=lock-4567890123456789012345678901234567890: The serial number can't be longer than \
        36 characters\n";
    const CORES: &str = "MAX 2 vcpus allowed per VM on this node\n";
    const BRIDGE: &str = "no physical interface on bridge 'vmbr9'\n";

    #[test]
    fn what_has_nothing_to_do_with_disks_is_never_explained_by_one() {
        let quoted = "command '/usr/bin/kvm -drive file=rbd:rbd/vm-516-disk-0' failed: got timeout";
        // No feature of the image is to blame.
        let damaged = "mount: /x: wrong fs type, bad option, bad superblock on /dev/rbd3.\n";
        let gpu = "kvm: -device vfio-pci,host=0000:01:00.0: vfio 0000:01:00.0: failed to open\n";
        for (output, error) in [
            (HOOK, CORES),
            ("rbd: a line of the earlier hookscript\n", CORES),
            (HOOK, "cluster not ready - no quorum?\n"),
            ("", "can't lock file '/var/lock/qemu-server/lock-516.conf' - got timeout\n"),
            (HOOK, BRIDGE),
            (gpu, EXITED),
            (gpu, OLD),
            ("", EXITED),
            ("", OLD),
            ("", quoted),
            ("", ""),
            (
                "",
                "hookscript error for 516 on pre-start: command \
                    '/var/lib/vz/snippets/rbd-preflight 516 pre-start' failed: exit code 3\n",
            ),
            ("", "hookscript error for 516 on pre-start: storage 'rbd' does not exist\n"),
            ("", "can't activate LV '/dev/pve/vm-516-disk-0'\n"),
            (damaged, "startup for container '516' failed\n"),
            ("", "unable to open '/var/lib/vz/images/516/vm-516-disk-0.qcow2'\n"),
            (HOOK, "something that nobody has ever seen\n"),
        ] {
            assert!(!by_a_disk(output, error, &[]), "{output:?} {error:?}");
        }
    }

    #[test]
    fn an_image_that_cannot_be_opened_or_mapped_explains_a_failure() {
        for error in [
            "can't map rbd volume vm-516-disk-0: rbd: sysfs write failed\n",
            "rbd error: rbd: error opening image vm-516-disk-0: (108) Cannot send after transport \
                endpoint shutdown\n",
            "could not disable krbd-incompatible image features 'journaling' for rbd image: \
                vm-516-disk-0\n",
            "unable to activate volume ceph-vm:vm-516-disk-0.\n",
        ] {
            assert!(by_a_disk("", error, &[]), "{error}");
        }
        for output in [
            "kvm: -drive file=rbd:rbd/vm-516-disk-0:conf=/etc/pve/ceph.conf,id=drive-scsi0: error \
                opening\n",
            "kvm: -blockdev {\"driver\":\"rbd\",\"pool\":\"rbd\"}: error connecting: Operation \
                timed out\n",
            "kvm: -drive file=/dev/rbd-pve/f/rbd/vm-516-disk-0: Could not open: Input/output \
                error\n",
            "kvm: -device scsi-hd,drive=drive-scsi0: Failed to get \"write\" lock\n",
            "2026-11-29T15:04:42.123+0000 7f0 -1 librbd::image::OpenRequest: failed to open \
                image\n",
            "kvm: rbd: error reading header from vm-516-disk-0: No such file or directory\n",
        ] {
            let found = [EXITED, OLD].map(|error| by_a_disk(output, error, &[]));
            assert_eq!(found, [true; 2], "{output}");
        }
    }

    #[test]
    fn the_kernels_word_counts_where_it_is_about_a_disk_of_the_guest() {
        for (line, expected) in [
            ("rbd: rbd3: failed to acquire lock: -108", true),
            ("rbd: image vm-516-disk-0: image uses unsupported features: 0x40", true),
            ("rbd: rbd3: write result -108", false),
            ("rbd: rbd3: failed to unlock header: -108", false),
            ("rbd: rbd4: failed to acquire lock: -108", false),
            ("rbd: rbd7: failed to acquire lock: -108", false),
            ("rbd: image vm-600-disk-0: image uses unsupported features: 0x40", false),
            ("rbd: rbd3: breaking header lock owned by client4127", false),
            ("rbd: rbd3: capacity 8388608 features 0x3d", false),
            ("libceph: osd3 down", false),
            ("libceph: mon0 (2)10.0.0.1:6789 session established", false),
        ] {
            assert_eq!(by_a_disk("", EXITED, &[line]), expected, "{line}");
        }
    }

    #[test]
    fn an_error_that_only_names_a_disk_resets_nothing() {
        for output in [
            SERIAL,
            "kvm: -drive file=/dev/rbd-pve/f/vms/vm-516-disk-0,id=drive-scsi0,aio=native: \
                aio=native was specified, but it requires cache.direct=on, which was not \
                specified.\n",
            "kvm: -blockdev {\"driver\":\"rbd\",\"x\":1}: Parameter 'x' is unexpected\n",
            "kvm: -device scsi-hd,drive=drive-scsi0,bootindex=100: The bootindex 100 has already \
                been used\n",
            "kvm: -drive file=/mnt/pve/rbd/a.iso,id=drive-ide2: Could not open \
                '/mnt/pve/rbd/a.iso': No such file or directory\n",
            "2026-11-29T15:04:42.123+0000 7f0 -1 librbd::object_map::RefreshRequest: object map \
                smaller than current object count\nkvm: cannot set up guest memory 'pc.ram'\n",
        ] {
            for error in [EXITED, OLD] {
                // Nor does what the kernel says on the side.
                let kernel = ["rbd: rbd3: failed to acquire lock: -108"];
                assert!(!by_a_disk(output, error, &kernel), "{output}");
            }
        }
        assert!(!by_a_disk("", CORES, &["rbd: rbd3: failed to acquire lock: -108"]));
        assert!(!by_a_disk("", "can't unmap rbd device /dev/rbd3: rbd: sysfs write failed", &[]));
    }

    #[test]
    fn a_cloud_init_image_or_a_volume_of_a_container_may_be_the_one_that_cannot_be_opened() {
        let output = "qemu-img: Could not open 'rbd:vms/vm-516-cloudinit': error reading header";
        let error = "command 'genisoimage | qemu-img dd' failed: exit code 1";
        assert!(by_a_disk(output, error, &[]));
        let output = "mount: /x: can't read superblock on /dev/rbd3.";
        assert!(by_a_disk(output, "startup for container '516' failed", &[]));
    }

    #[test]
    fn what_qemu_says_twice_is_final_unless_it_may_pass() {
        let is_final = |first: &str, second: &str, error: &str| {
            failure(second, error, &[]).is_final(&failure(first, error, &[]))
        };
        for error in [EXITED, OLD] {
            let later = format!("{}{SERIAL}", HOOK.replace("0.1 s", "0.2 s"));
            assert!(is_final(&format!("{HOOK}{SERIAL}"), &later, error));
            assert!(!is_final("kvm: cannot set up guest memory 'pc.ram'", SERIAL, error));
            for output in [
                "kvm: warning: host doesn't support requested feature",
                "kvm: -device vfio-pci,host=0000:01:00.0: Device or resource busy",
                "kvm: -chardev socket,id=tpmchar: Connection timed out",
                "kvm: -device ide-hd,drive=drive-ide0: Failed to get \"write\" lock",
            ] {
                assert!(!is_final(output, output, error), "{output}");
            }
        }
        assert!(!is_final(SERIAL, SERIAL, &OLD.replace("exit code 1", "got timeout")));
    }

    #[test]
    fn a_refusal_that_comes_twice_is_final() {
        let twice = |error| failure("", error, &[]).is_final(&failure("other output", error, &[]));
        assert!(twice(CORES) && twice(BRIDGE) && twice("command 'ip link' failed: exit code 2"));
        for error in [
            EXITED,
            OLD,
            "",
            "cluster not ready - no quorum?\n",
            "can't lock file 'x' - got timeout\n",
            "cfs-lock 'storage-ceph' error: got lock request timeout\n",
        ] {
            assert!(!twice(error), "{error}");
        }
        assert!(!failure("", BRIDGE, &[]).is_final(&failure("", CORES, &[])));
    }

    #[test]
    fn the_hooks_refusal_keeps_its_exit_code() {
        let exit = |error: &str| failure("", error, &[]).refusal_by_hook(Exit::Error);
        let by_hook = |code| exit(&format!("{HOOKSCRIPT}516 on pre-start: exit code {code}\n"));
        assert_eq!([3, 4, 44].map(by_hook), [Exit::Stopped, Exit::Refused, Exit::Error].map(Some));
        assert_eq!(exit("command 'ip link' failed: exit code 4"), None);
    }

    #[test]
    fn all_that_was_said_is_told() {
        let told = failure(HOOK, EXITED, &["rbd: rbd3: write result -108"]).told();
        let (output, error) = (HOOK.trim(), EXITED.trim());
        let said = format!("`qm start 516`: exit 255, it said: {output} | {error}");
        assert_eq!(told, format!("{said}; the kernel said: rbd: rbd3: write result -108"));
        assert!(failure("", "", &[]).told().ends_with("it said: nothing"));
        let long: String = (0..100).map(|n| format!("line {n}\n")).collect();
        let told = failure(&long, EXITED, &[]).told();
        let has = [87, 88, 99].map(|number| told.contains(&format!("line {number} |")));
        assert_eq!(has, [false, true, true], "{told}");
    }
}
