//! The file tree of a Proxmox VE node that uses the lab's Ceph, and helpers to run the real binary
//! on it.

use super::{Lab, process_number, succeed, tool};
use serde_json::Value;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The features that an image gets with `rbd_default_features` 61.
pub const DEFAULT: &str = "layering,exclusive-lock,object-map,fast-diff,deep-flatten";

/// dpkg's database on a node with Proxmox VE 9.3.1.
pub const PVE_9_3: &str = "Package: libpve-guest-common-perl\nVersion: 6.0.16\n\n\
    Package: libpve-storage-perl\nVersion: 9.1.26\n\nPackage: pve-container\nVersion: 6.1.30\n\n\
    Package: qemu-server\nVersion: 9.2.26\n";

/// Settings with which a run that waits for a silent cluster takes longer than [`super::HANG`].
pub const PATIENT: &str = "connect_timeout: 300\ncheck_deadline: 3600\ndeadline: 3600\n";

/// Returns the binary under test. `RBD_PREFLIGHT_PROGRAM` can select another build or release.
pub fn program() -> String {
    let own = env!("CARGO_BIN_EXE_rbd-preflight");
    std::env::var("RBD_PREFLIGHT_PROGRAM").unwrap_or_else(|_| own.to_owned())
}

/// Returns a VMID that no other test in this run uses.
pub fn new_vmid() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    100_000 + process_number() % 100_000 * 1000 + NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A node of the lab: pve1, with a file tree of its own.
pub struct Node {
    /// The Ceph that its storages are on.
    pub lab: Lab,
    root: tempfile::TempDir,
}

impl Node {
    /// A node on the lab that `tests/run` started.
    pub fn new() -> Self {
        Self::on(Lab::shared())
    }

    /// A node on the given lab.
    pub fn on(lab: Lab) -> Self {
        let root = tempfile::tempdir().unwrap();
        succeed(tool("pve-tree").arg(lab.directory()).arg(root.path()));
        let node = Self { lab, root };
        node.link(env!("CARGO_BIN_EXE_rbd-preflight"), "/usr/sbin/rbd-preflight");
        // Tests must never contact a real host. The program `/peers/NODE` answers in place of a
        // node.
        node.link(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes/ssh"), "/bin/ssh");
        std::fs::create_dir(node.path("/peers")).unwrap();
        node
    }

    /// Creates a node with one VM whose scsi0 is on a krbd storage. Returns the node, the VMID and
    /// the image.
    pub fn with_vm(features: &str) -> (Self, u32, String) {
        Self::with_vm_on("ceph-krbd", "rbd", features)
    }

    /// The same on another storage, whose images are in `place`.
    pub fn with_vm_on(storage: &str, place: &str, features: &str) -> (Self, u32, String) {
        let (node, vmid) = (Self::new(), new_vmid());
        let spec = format!("{place}/vm-{vmid}-disk-0");
        node.image(&spec, features);
        node.vm(vmid, &format!("name: web\nscsi0: {storage}:vm-{vmid}-disk-0,size=8M\n"));
        (node, vmid, spec)
    }

    /// Creates a node with one VM whose krbd disk is the primary of a journal-based mirror. Returns
    /// the node, the VMID and the image.
    pub fn with_mirrored_vm() -> (Self, u32, String) {
        let (node, vmid) = (Self::new(), new_vmid());
        let pool = format!("mirror{vmid}");
        node.lab.ceph(&["osd", "pool", "create", &pool, "8"]);
        node.lab.rbd(&["pool", "init", &pool]);
        node.lab.rbd(&["mirror", "pool", "enable", &pool, "image"]);
        node.storage(&pool, &format!("krbd 1; pool {pool}"));
        let spec = format!("{pool}/vm-{vmid}-disk-0");
        node.image(&spec, "layering,exclusive-lock,journaling");
        node.lab.rbd(&["mirror", "image", "enable", &spec, "journal"]);
        node.vm(vmid, &format!("scsi0: {pool}:vm-{vmid}-disk-0\n"));
        (node, vmid, spec)
    }

    /// Resolves an absolute path within the node's file tree.
    pub fn path(&self, absolute: &str) -> PathBuf {
        self.root.path().join(absolute.trim_start_matches('/'))
    }

    /// Writes a file in the node's tree.
    pub fn write(&self, absolute: &str, text: &str) {
        let path = self.path(absolute);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn link(&self, target: &str, absolute: &str) {
        let path = self.path(absolute);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(target, path).unwrap();
    }

    /// Appends text to a file in the node's tree.
    pub fn append(&self, absolute: &str, text: &str) {
        let old = std::fs::read_to_string(self.path(absolute)).unwrap();
        self.write(absolute, &(old + text));
    }

    /// Gives the tool all the time it needs, for tests of something else whose checks can outlast
    /// `connect_timeout` on a busy machine. The node's own settings still override this.
    pub fn lift_time_limits(&self) {
        self.write("/etc/pve/rbd-preflight.yaml", PATIENT);
    }

    /// Writes a VM's config on this node.
    pub fn vm(&self, vmid: u32, config: &str) {
        self.write(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), config);
    }

    /// Adds an RBD storage that uses client.admin's key.
    pub fn storage(&self, id: &str, options: &str) {
        self.append(
            "/etc/pve/storage.cfg",
            &format!(
                "
rbd: {id}
	content images
	{}
",
                options.replace(
                    "; ", "
	"
                )
            ),
        );
        let key = |id: &str| self.path(&format!("/etc/pve/priv/ceph/{id}.keyring"));
        std::fs::copy(key("ceph-krbd"), key(id)).unwrap();
    }

    /// Gives the node the packages of Proxmox VE 9.3, for the tool and for the stand-ins.
    pub fn upgrade_to_9_3(&self) {
        self.write("/var/lib/dpkg/status", PVE_9_3);
    }

    /// Installs Proxmox VE's keyring check. With `old`, it is the one that libpve-storage-perl had
    /// before 9.1.9, and otherwise the later one.
    pub fn keyring_check(&self, old: bool) {
        let value = if old { r"\S+==" } else { r"\S+" };
        let module = format!(
            "package PVE::CephConfig;\nmy $ceph_check_keyfile = sub \
                {{\n    my ($filename, $type) = @_;\n    if ($type eq 'rbd') {{\n\
             \x20       die if $content !~ \
             /\\[\\S+\\]\\s*key\\s*=\\s*{value}\\s*$/m;\n    }}\n}};\n1;\n"
        );
        self.write("/usr/share/perl5/PVE/CephConfig.pm", &module);
    }

    /// Creates an 8 MiB image with these features.
    pub fn image(&self, spec: &str, features: &str) {
        self.lab.rbd(&["create", spec, "--size", "8M", "--image-feature", features]);
    }

    /// Fakes the files that the node would have if its kernel had mapped this image of the pool
    /// `rbd` as /dev/rbd0.
    pub fn mapped(&self, spec: &str) {
        let fsid = self.lab.ceph(&["fsid"]);
        let id = self.lab.rbd_json(&["info", spec])["id"].as_str().unwrap().to_owned();
        for (attribute, value) in [
            ("pool", "rbd"),
            ("pool_ns", ""),
            ("name", spec.split('/').nth(1).unwrap()),
            ("current_snap", "-"),
            ("cluster_fsid", fsid.trim()),
            ("client_addr", "10.77.0.2:0/492268007"),
            ("client_id", "client4324"),
            ("image_id", id.as_str()),
            ("config_info", "10.77.0.1:6789 name=admin,key=client.admin rbd x -"),
            ("size", "8388608"),
            ("features", "0x3d"),
            ("major", "252"),
            ("minor", "0"),
        ] {
            self.write(&format!("/sys/bus/rbd/devices/0/{attribute}"), &format!("{value}\n"));
        }
        self.write("/dev/rbd0", "");
        self.write("/sys/block/rbd0/ro", "0\n");
        self.write("/sys/block/rbd0/dev", "252:0\n");
        self.write("/proc/swaps", "Filename\tType\tSize\tUsed\tPriority\n");
        self.write("/proc/self/mountinfo", "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n");
        std::fs::create_dir_all(self.path("/proc/self/ns")).unwrap();
        std::os::unix::fs::symlink("mnt:[1]", self.path("/proc/self/ns/mnt")).unwrap();
    }

    /// The names of an image's features.
    pub fn features(&self, spec: &str) -> Vec<String> {
        let info = self.lab.rbd_json(&["info", spec]);
        serde_json::from_value(info["features"].clone()).unwrap()
    }

    /// The names of an image's flags.
    pub fn flags(&self, spec: &str) -> Vec<String> {
        serde_json::from_value(self.lab.rbd_json(&["info", spec])["flags"].clone()).unwrap()
    }

    /// Returns a command that runs the real binary on this node.
    pub fn command<const N: usize>(&self, arguments: [&str; N]) -> Command {
        let mut command = Command::new(program());
        command
            .env("RBD_PREFLIGHT_ROOT", self.root.path())
            .env_remove("PVE_MIGRATED_FROM")
            .args(arguments);
        let path = format!("{}:{}", self.path("/bin").display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).env("FAKE_PEERS", self.path("/peers"));
        command
    }

    /// Runs the real binary.
    pub fn run<const N: usize>(&self, arguments: [&str; N]) -> Ran {
        Ran::of(self.command(arguments))
    }

    /// Returns a command that runs the hook before a start, as a task of this type does. The task's
    /// parent has the title `parent`; without one, the task is an orphan.
    pub fn hook_in_task(&self, vmid: u32, kind: &str, parent: Option<&str>) -> Command {
        let hook = self.command(["hook", &vmid.to_string(), "pre-start"]);
        let task = r#"set -e
            proc=$RBD_PREFLIGHT_ROOT/proc
            mkdir -p $proc/$$ $proc/2
            echo "$1" >$proc/$$/cmdline
            echo "$2" >$proc/2/cmdline
            sed -E "s/\) (.) [0-9]+/) \1 $3/" /proc/$$/stat >$proc/$$/stat
            shift 3
            "$@"
            exit"#;
        let title = format!("task UPID:pve1:0000ABCD:00000001:67000000:{kind}:{vmid}:root@pam:");
        let mut command = Command::new("sh");
        command.args(["-c", task, "sh", &title, parent.unwrap_or_default()]);
        command.arg(if parent.is_some() { "2" } else { "1" });
        command.arg(hook.get_program()).args(hook.get_args()).env_remove("PVE_MIGRATED_FROM");
        command.envs(hook.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.process_group(0);
        command
    }

    /// Returns the report of `check --json`, regardless of the exit code.
    pub fn check(&self, vmid: u32) -> Value {
        let ran = self.run(["check", &vmid.to_string(), "--json"]);
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    /// Asserts that the guest is ready and has no finding above a note. For a healthy guest, such a
    /// finding would be a false alarm.
    pub fn assert_healthy(&self, vmid: u32) {
        let report = self.check(vmid);
        assert!(alarms(&report).is_empty() && report["verdict"] == "ready", "{report:#}");
    }

    /// Runs the fake `qm` (`tests/fakes`) on this node. It calls the real binary as its hookscript.
    pub fn qm(&self, command: &str, vmid: u32) -> Ran {
        let fakes = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fakes");
        let mut qm = Command::new(format!("{fakes}/qm"));
        qm.args([command, &vmid.to_string()])
            .env("PATH", format!("{fakes}:{}", std::env::var("PATH").unwrap()))
            .env("RBD_PREFLIGHT_ROOT", self.root.path())
            .env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight"))
            .env_remove("PVE_MIGRATED_FROM")
            .stdin(std::process::Stdio::null());
        Ran::of(qm)
    }

    /// The journal's records.
    pub fn journal(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(self.path("/var/lib/rbd-preflight/journal.jsonl"))
            .unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// The result of running a command.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
}

impl Ran {
    /// Runs a command to completion.
    pub fn of(mut command: Command) -> Self {
        let begun = Instant::now();
        let Output { status, stdout, stderr } = command.output().unwrap();
        Self {
            code: status.code().unwrap_or(-1),
            stdout: String::from_utf8(stdout).unwrap(),
            stderr: String::from_utf8(stderr).unwrap(),
            took: begun.elapsed(),
        }
    }
}

/// Returns the findings about the guest's current state. This excludes `last-start-failed`, which
/// is reported until a start succeeds, even after its cause is gone.
fn present_findings(report: &Value) -> impl Iterator<Item = &Value> {
    report["findings"].as_array().unwrap().iter().filter(|f| f["code"] != "last-start-failed")
}

/// Returns the finding codes in a report, sorted and deduplicated.
pub fn codes(report: &Value) -> Vec<String> {
    let mut codes: Vec<String> =
        present_findings(report).map(|f| f["code"].as_str().unwrap().to_owned()).collect();
    codes.sort();
    codes.dedup();
    codes
}

/// The first finding with this code.
pub fn finding<'a>(report: &'a Value, code: &str) -> &'a Value {
    let findings = report["findings"].as_array().unwrap();
    findings.iter().find(|f| f["code"] == code).unwrap_or_else(|| panic!("no {code} in {report:#}"))
}

/// Returns the codes of the findings that are more severe than a note.
pub fn alarms(report: &Value) -> Vec<&str> {
    let findings = present_findings(report);
    findings.filter(|f| f["severity"] != "note").map(|f| f["code"].as_str().unwrap()).collect()
}
