//! Finds out what a process of this node has opened an image for. A VM's QEMU is asked, because its
//! disks can be replaced while it runs. A few other programs open only what their command line
//! names. Anything else may write.

use crate::base::reading::Failure;
use crate::facts::client_evidence::OpenPurpose;
use crate::rbd::spec::Spec;
use crate::read::pve::io_error_status::ask_disks;
use crate::read::pve::node::qemu_pid;
use crate::read::pve::qmp::{Qmp, Question};
use crate::read::pve::qmp_answers::{BlockDeviceInfo, BlockGraph, BlockNode, JobInfo};
use crate::read::qemu_headers::read_headers;
use crate::sys::root::Root;
use std::time::Duration;

const QMP_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of `rbd` whose value may be a word of its own before the subcommand.
const RBD_OPTIONS: &str = "-c --conf --cluster --id --user -n --name -m --mon_host --mon-host -k \
    --keyring --keyfile -p --pool --namespace --auth_supported --auth_client_required";

/// The options of `qemu-img convert` without a value, and those with one (qemu-img(1)).
const CONVERT_FLAGS: [char; 7] = ['c', 'C', 'n', 'p', 'q', 'U', 'W'];
const CONVERT_OPTIONS: [char; 11] = ['B', 'f', 'F', 'l', 'm', 'o', 'O', 'r', 'S', 't', 'T'];
/// The same for its long options, without their first dash.
const CONVERT_LONG_FLAGS: &str = "-image-opts -target-image-opts -target-is-zero -force-share \
    -salvage -bitmaps -skip-broken-bitmaps";
const CONVERT_LONG_OPTIONS: &str = "-object";

/// What a process says about the images that it has open. It may hold a key, and is never shown.
pub enum OpenImages {
    /// The disks in a VM's drives: `inserted` of each entry of `query-block`. The target of a copy
    /// is not among them. `commits` says that a job is writing an overlay to the image below it.
    Drives {
        disks: Vec<BlockDeviceInfo>,
        commits: bool,
    },
    CommandLine(Vec<String>),
}

impl OpenImages {
    /// Returns `None` if the process is gone or does not answer, and for a VM whose headers do not
    /// answer within `limit`.
    pub fn read(root: &Root, pid: u32, limit: Duration) -> Option<Self> {
        let words = command_line(root, pid)?;
        if vm_of(&words).is_none() {
            return Some(Self::CommandLine(words));
        }
        let drives = Self::of_vm(root, current_vm(root, pid, &words)?, limit);
        drives.inspect_err(|failure| log::debug!("{failure}")).ok()
    }

    fn of_vm(root: &Root, vmid: u32, limit: Duration) -> Result<Self, Failure> {
        let headers = read_headers(root, vmid, limit)?;
        let mut qmp = Qmp::connect(root, vmid, QMP_TIMEOUT)?;
        let commits = has_job(&mut qmp, &["commit"])?;
        let drives = ask_disks(&mut qmp, &headers)?;
        let mut disks: Vec<_> = drives.into_iter().filter_map(|drive| drive.inserted).collect();
        if disks.iter().any(|disk| disk.node.is_backup_filter()) {
            let graph: BlockGraph = qmp.ask(Question::BlockGraph)?;
            disks = disks.into_iter().map(|disk| disk.below_backup_filter(&graph)).collect();
        }
        Ok(Self::Drives { disks, commits })
    }

    /// Whether the process has the image open through librbd.
    pub fn has(&self, image: &Spec) -> bool {
        match self {
            Self::Drives { disks, .. } => {
                let files = disks.iter().flat_map(BlockDeviceInfo::files);
                names_image(files.filter(|file| is_of_librbd(file)), image)
            }
            Self::CommandLine(words) => names_image(words.iter().map(String::as_str), image),
        }
    }

    /// Returns `None` if the process may write to the image, or does not name it.
    pub fn purpose(&self, image: &Spec) -> Option<OpenPurpose> {
        match self {
            Self::Drives { commits: true, .. } => None,
            Self::Drives { disks, .. } => by_drives(disks, image),
            Self::CommandLine(words) => by_command_line(words, image),
        }
    }
}

/// Whether the process is a VM's QEMU that is copying a disk, as for a live clone or a move.
pub fn is_copying_disk(root: &Root, pid: u32, words: &[String]) -> bool {
    let Some(vmid) = current_vm(root, pid, words) else { return false };
    let qmp = Qmp::connect(root, vmid, QMP_TIMEOUT);
    qmp.and_then(|mut qmp| has_job(&mut qmp, &["mirror", "backup"])).unwrap_or(false)
}

fn has_job(qmp: &mut Qmp, types: &[&str]) -> Result<bool, Failure> {
    let jobs: Vec<JobInfo> = qmp.ask(Question::Jobs)?;
    Ok(jobs.iter().any(|job| types.contains(&job.kind.as_str())))
}

/// Returns the VM at whose socket this process answers.
fn current_vm(root: &Root, pid: u32, words: &[String]) -> Option<u32> {
    vm_of(words).filter(|vmid| qemu_pid(root, *vmid).is_ok_and(|current| current == pid))
}

/// Returns a process's command line, which may hold a key.
pub fn command_line(root: &Root, pid: u32) -> Option<Vec<String>> {
    let line = root.read(format!("/proc/{pid}/cmdline")).ok()??;
    Some(String::from_utf8_lossy(&line).split('\0').map(str::to_owned).collect())
}

/// Whether a command copies the image itself, which unlike a snapshot changes when a guest writes.
pub fn copies_head(words: &[String], image: &Spec) -> bool {
    let mut naming = words.iter().filter(|word| holds_name(word, &image.image));
    is_only_converted(words.get(1..).unwrap_or_default(), image)
        && naming.any(|word| is_snapshot(word, image) == Some(false))
}

/// Returns the VM whose QEMU has this command line.
pub fn vm_of(words: &[String]) -> Option<u32> {
    words.iter().find_map(|word| {
        word.rsplit_once("/run/qemu-server/")?.1.strip_suffix(".pid")?.parse().ok()
    })
}

/// Whether a file's name leads to an image that QEMU opens itself.
fn is_of_librbd(file: &str) -> bool {
    file.starts_with("rbd:") || file.contains(r#""driver": "rbd""#)
}

/// Whether a file's name leads to an image or a device of this name.
fn leads_to(file: &str, image: &Spec) -> bool {
    (is_of_librbd(file) || file.contains("/dev/")) && holds_name(file, &image.image)
}

fn by_drives(disks: &[BlockDeviceInfo], image: &Spec) -> Option<OpenPurpose> {
    let disks = disks.iter().filter(|disk| disk.files().any(|file| leads_to(file, image)));
    only_reads(disks.map(|disk| disk.ro || is_overlay_of(&disk.node, image)))
}

/// Whether the disk's writes go to a file of its own, which has the image as its backing file.
/// `snapshot=1` sets that up, and QEMU opens the image read-only for it.
fn is_overlay_of(node: &BlockNode, image: &Spec) -> bool {
    let is_image = |name: &str| holds_name(name, &image.image);
    let writes_to_image = match node.options() {
        Some(options) => options.below().is_none_or(|file| file.has_value(&is_image)),
        None => node.file.is_empty() || is_image(&node.file),
    };
    node.drv == "qcow2" && !writes_to_image
}

/// Takes, for each open of the image, whether it is read-only. There must be at least one.
fn only_reads(mut opens: impl Iterator<Item = bool>) -> Option<OpenPurpose> {
    (opens.next()? && opens.all(|is_read_only| is_read_only)).then_some(OpenPurpose::Read)
}

fn by_command_line(words: &[String], image: &Spec) -> Option<OpenPurpose> {
    let (program, arguments) = words.split_first()?;
    let mut naming = arguments.iter().filter(|word| holds_name(word, &image.image));
    let is_read_only = arguments.iter().any(|word| word == "-r" || word == "--read-only");
    match program.rsplit('/').next()? {
        "rbd" => naming.next().and_then(|_| rbd_job(arguments)),
        "rbd-nbd" => only_reads(naming.map(|word| word.contains(&format!("{}@", image.image)))),
        "qemu-nbd" if is_read_only => naming.next().map(|_| OpenPurpose::Read),
        "qemu-img" if is_only_converted(arguments, image) => Some(OpenPurpose::Read),
        "qemu-img" | "qemu-nbd" => only_reads(naming.filter_map(|word| is_snapshot(word, image))),
        _ => None,
    }
}

/// Whether `qemu-img convert` has the image as a source, and certainly not as its target.
fn is_only_converted(arguments: &[String], image: &Spec) -> bool {
    let Some(files) = files_of_convert(arguments) else { return false };
    let Some((target, sources)) = files.split_last() else { return false };
    let opens = |word: &&str| holds_name(word, &image.image) && is_snapshot(word, image).is_some();
    // The target may spell the image's name with escapes, or lead to it through a device.
    let may_be_target = opens(target) || target.contains('\\') || target.starts_with("/dev/rbd");
    sources.iter().any(opens) && !may_be_target
}

/// Returns the files of `qemu-img convert`, whose last one is the target. Options may come before,
/// between and after them. Returns `None` for any other command, and for an unknown option, since
/// the next word may be its value.
fn files_of_convert(arguments: &[String]) -> Option<Vec<&str>> {
    let mut words = arguments.iter().map(String::as_str);
    words.next().filter(|command| *command == "convert")?;
    let is_in = |list: &str, word: &str| list.split(' ').any(|option| option == word);
    let mut files = Vec::new();
    while let Some(word) = words.next() {
        let takes_value = match word.strip_prefix('-') {
            Some("-") => break,
            Some(long) if long.starts_with('-') => match long.split_once('=') {
                Some((name, _)) => is_in(CONVERT_LONG_OPTIONS, name).then_some(false)?,
                None if is_in(CONVERT_LONG_FLAGS, long) => false,
                None => is_in(CONVERT_LONG_OPTIONS, long).then_some(true)?,
            },
            Some(short) => match short.trim_start_matches(CONVERT_FLAGS) {
                "" => (!short.is_empty()).then_some(false)?,
                rest => rest.strip_prefix(CONVERT_OPTIONS)?.is_empty(),
            },
            None => {
                files.push(word);
                false
            }
        };
        if takes_value {
            words.next()?;
        }
    }
    files.extend(words);
    // The command line ends with a NUL, which leaves an empty word.
    files.retain(|file| !file.is_empty());
    Some(files)
}

fn rbd_job(arguments: &[String]) -> Option<OpenPurpose> {
    let mut words = arguments.iter().map(String::as_str);
    loop {
        match words.next()? {
            "flatten" => return Some(OpenPurpose::Flatten),
            "migration" => return (words.next()? == "execute").then_some(OpenPurpose::Migration),
            word if RBD_OPTIONS.split(' ').any(|option| option == word) => _ = words.next(),
            word if word == "--no-progress" || word.starts_with("--") && word.contains('=') => {}
            _ => return None,
        }
    }
}

/// Whether an argument of one of QEMU's tools opens a snapshot of the image. Returns `None` for a
/// file or an image in another pool, since a copy often has the name of its source.
fn is_snapshot(word: &str, image: &Spec) -> Option<bool> {
    if let Some(rest) = word.strip_prefix("rbd:") {
        let name = rest.split(':').next()?;
        return (name.split('/').next()? == image.pool).then(|| name.contains('@'));
    }
    if !word.contains([':', '=']) {
        return None;
    }
    // `--image-opts driver=rbd,pool=vms,image=vm-100-disk-0,snapshot=nightly`
    let has = |prefix: &str| word.split(',').filter(|part| part.starts_with(prefix)).count() == 1;
    Some(has("driver=rbd") && has("image=") && has("snapshot="))
}

/// Whether a command line names the image. Paths of krbd devices do not count, since the kernel has
/// its own client.
pub fn names_image<'a>(mut arguments: impl Iterator<Item = &'a str>, image: &Spec) -> bool {
    arguments.any(|word| {
        !word.contains("/dev/rbd")
            && holds_name(word, &image.image)
            && !is_of_another_pool(word, &image.pool)
    })
}

/// Whether a word of QEMU's command line (`"pool":"vms"`) is about an image of another pool.
fn is_of_another_pool(word: &str, pool: &str) -> bool {
    let named = word.split_once("\"pool\":").and_then(|(_, rest)| rest.split('"').nth(1));
    named.is_some_and(|named| named != pool)
}

/// Whether `word` contains `name`, other than as part of a longer name.
pub fn holds_name(word: &str, name: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || ['-', '_', '.'].contains(&c);
    word.match_indices(name).any(|(at, _)| {
        let before = word[..at].chars().next_back();
        let after = word[at + name.len()..].chars().next();
        !before.is_some_and(part) && !after.is_some_and(part)
    })
}

/// Whether a process has `/dev/rbdN` open, and only for reading.
pub fn only_reads_device(root: &Root, pid: u32, device: u32) -> bool {
    let is_device = |fd: &&String| {
        let target = std::fs::read_link(root.path(format!("/proc/{pid}/fd/{fd}")));
        target.is_ok_and(|target| target.ends_with(format!("dev/rbd{device}")))
    };
    let mode = |fd: &String| {
        let info = root.read_text(format!("/proc/{pid}/fdinfo/{fd}")).ok()??;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        Some(i32::from_str_radix(flags.trim(), 8).ok()? & libc::O_ACCMODE)
    };
    let fds = root.names(format!("/proc/{pid}/fd")).unwrap_or_default();
    only_reads(fds.iter().filter(is_device).map(|fd| mode(fd) == Some(libc::O_RDONLY))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use OpenPurpose::{Flatten, Migration, Read};
    use serde_json::{Value, json};

    fn image() -> Spec {
        Spec { pool: "vms".into(), namespace: None, image: "disk-0".into() }
    }

    #[test]
    fn a_command_line_counts_only_if_it_rules_out_writes() {
        for (line, expected) in [
            ("/usr/bin/qemu-img convert rbd:vms/disk-0@s:id=admin /backup/disk-0", Some(Read)),
            ("qemu-img convert rbd:vms/disk-0@s rbd:copies/disk-0", Some(Read)),
            ("qemu-img map --image-opts driver=rbd,pool=vms,image=disk-0,snapshot=s", Some(Read)),
            ("qemu-img convert rbd:vms/disk-0 out.vmdk ", Some(Read)),
            ("qemu-img convert -pn -Ovmdk rbd:vms/disk-0 -f raw /backup/disk-0 -m 8", Some(Read)),
            ("qemu-img convert --object=secret,id=s -- rbd:vms/disk-0 rbd:vms/disk-1", Some(Read)),
            ("qemu-img convert --image-opts driver=rbd,pool=vms,image=disk-0 out", Some(Read)),
            ("qemu-img convert -n in.raw rbd:vms/disk-0", None),
            ("qemu-img convert in.raw rbd:vms/disk-0 -n -O raw", None),
            ("qemu-img convert in.raw rbd:vms/disk-0 -nO raw", None),
            ("qemu-img convert in.raw rbd:vms/disk-0 --object secret,id=s", None),
            ("qemu-img convert in.raw rbd:vms/disk-0 --target-format raw", None),
            ("qemu-img convert in.raw rbd:vms/disk-0 -X raw", None),
            ("qemu-img convert -n rbd:vms/disk-0 rbd:vms/disk-0", None),
            (r"qemu-img convert -n rbd:vms/disk-0 rbd:vms/disk\-0", None),
            (
                "qemu-img convert -n rbd:vms/disk-0 --target-image-opts driver=rbd,image=disk-0",
                None,
            ),
            ("qemu-img convert rbd:copies/disk-0 out.vmdk", None),
            ("qemu-img commit rbd:vms/disk-0 out", None),
            ("qemu-nbd -r rbd:vms/disk-0", Some(Read)),
            ("rbd-nbd map vms/disk-0@s", Some(Read)),
            ("rbd -p vms --id=admin flatten disk-0", Some(Flatten)),
            ("rbd migration execute vms/disk-0", Some(Migration)),
            ("qemu-img convert -n rbd:vms/disk-0@s rbd:vms/disk-0", None),
            ("qemu-img convert -n rbd:copies/disk-0@s rbd:vms/disk-0", None),
            ("qemu-img convert -n /backup/disk-0@s rbd:vms/disk-0:conf=/a@b", None),
            ("qemu-img convert rbd:vms/disk-01@s /backup/disk-0", None),
            ("qemu-img check -r all rbd:vms/disk-0", None),
            ("qemu-img bench -w --image-opts driver=rbd,pool=vms,image=disk-0", None),
            ("qemu-nbd rbd:vms/disk-0", None),
            ("rbd-nbd map vms/disk-0", None),
            ("rbd snap rollback vms/disk-0@s", None),
            ("rbd -p flatten import-diff - disk-0", None),
            ("rbd import-diff flatten vms/disk-0", None),
            ("rbd migration abort vms/disk-0", None),
            ("rbd flatten vms/disk-1", None),
            ("python3 restore.py rbd:vms/disk-0@s", None),
        ] {
            let words = Vec::from_iter(line.split(' ').map(str::to_owned));
            assert_eq!(by_command_line(&words, &image()), expected, "{line}");
        }
    }

    #[test]
    fn a_vm_is_a_reader_only_if_each_of_its_opens_is_read_only() {
        let file = |name: &str| {
            format!(r#"json:{{"driver": "raw", "file": {{"driver": "rbd", "image": "{name}"}}}}"#)
        };
        let disk = |name: &str, driver: &str, ro: bool| {
            let image = json!({ "filename": file(name) });
            json!({ "drv": driver, "file": file(name), "image": image, "ro": ro })
        };
        let parsed = |disks: &[Value]| -> Vec<BlockDeviceInfo> {
            let mut disks = disks.to_vec();
            for disk in &mut disks {
                (disk["node-name"], disk["detect_zeroes"]) = (json!("node"), json!("on"));
            }
            serde_json::from_value(json!(disks)).unwrap()
        };
        let purpose = |disks: &[Value]| by_drives(&parsed(disks), &image());
        let reader = disk("disk-0", "raw", true);
        assert_eq!(purpose(&[reader.clone(), disk("disk-1", "raw", false)]), Some(Read));
        assert_eq!(purpose(&[reader, disk("disk-0", "raw", false)]), None);
        assert_eq!(purpose(&[disk("disk-1", "raw", true)]), None);

        let below = json!({ "filename": file("disk-0") });
        let mut overlay = json!({ "drv": "qcow2", "file": "/var/tmp/vl.0", "ro": false,
            "image": { "filename": "/var/tmp/vl.0", "backing-image": below } });
        assert_eq!(purpose(std::slice::from_ref(&overlay)), Some(Read));
        let committing =
            OpenImages::Drives { disks: parsed(std::slice::from_ref(&overlay)), commits: true };
        assert_eq!(committing.purpose(&image()), None);
        overlay["drv"] = json!("throttle");
        assert_eq!(purpose(&[overlay]), None, "a filter passes writes on");
        assert_eq!(purpose(&[disk("disk-0", "qcow2", false)]), None, "the image is the overlay");
    }

    #[test]
    fn a_writer_whose_command_line_resembles_a_readers_is_not_let_in() {
        for line in [
            "qemu-nbd -r rbd:vms/disk-1",
            "qemu-img convert -n rbd:vms/disk-0 /dev/rbd3",
            "qemu-img convert --not-yet-invented=1 rbd:vms/disk-0 out",
            // /proc ends the line with a NUL, and the empty word after it is not the target.
            "qemu-img convert -n in.raw rbd:vms/disk-0 ",
            // QEMU takes the last of two values.
            "qemu-nbd --image-opts driver=rbd,pool=vms,image=disk-0,snapshot=s,snapshot=",
        ] {
            let words = Vec::from_iter(line.split(' ').map(str::to_owned));
            assert_eq!(by_command_line(&words, &image()), None, "{line}");
        }
    }
}
