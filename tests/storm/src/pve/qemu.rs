//! The process of a guest: a real QEMU that opens the guest's disks through librbd, and its socket.

use super::config::Config;
use super::{Died, Outcome, config};
use crate::layout::{IN_HOST, scaled};
use serde_json::{Value, json};
use std::fs::{OpenOptions, create_dir_all, read, read_to_string, remove_file};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const RUN: &str = "/var/run/qemu-server";
/// Requests a second and disk: enough to see that a guest lives, and little for the processors.
const PACE: u32 = 6;

/// What a busy machine needs to start QEMU, which is no shorter here than in reality.
const WORK: Duration = Duration::from_secs(10);

/// QEMU's process, if the guest runs on this node.
pub fn pid(vmid: u32) -> Option<i32> {
    let pid: i32 = read_to_string(format!("{RUN}/{vmid}.pid")).ok()?.trim().parse().ok()?;
    let command = read(format!("/proc/{pid}/cmdline")).ok()?;
    String::from_utf8_lossy(&command).contains(&format!("{vmid}.pid")).then_some(pid)
}

/// How QEMU finds a storage's cluster: by Proxmox VE's ceph.conf, or by the monitors that the
/// storage names.
fn cluster(storage: &str) -> String {
    config::storage_option(storage, "monhost").map_or_else(
        || "conf=/etc/pve/ceph.conf".to_owned(),
        |monitors| format!("mon_host={}", monitors.replace(' ', ";")),
    )
}

/// A volume's image.
pub fn image(volume: &str) -> Outcome<String> {
    let (pool, name) = config::image(volume)
        .ok_or_else(|| Died(format!("unable to parse volume ID '{volume}'")))?;
    Ok(format!("{pool}/{name}"))
}

/// How QEMU is told to open a volume: as its storage's user.
pub fn url(volume: &str) -> Outcome<String> {
    let storage = volume.split(':').next().unwrap_or_default();
    let keyring = format!("/etc/pve/priv/ceph/{storage}.keyring");
    let user = config::storage_option(storage, "username").unwrap_or_else(|| "admin".to_owned());
    Ok(format!("rbd:{}:{}:id={user}:keyring={keyring}", image(volume)?, cluster(storage)))
}

/// `rbd` as client.admin, whose key stays whatever becomes of the storages' own.
pub const RBD: [&str; 5] =
    ["rbd", "--id", "admin", "--keyring", "/etc/pve/priv/ceph.client.admin.keyring"];

/// What a new process of QEMU does first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum First {
    Runs,
    /// It waits, as for the backup of a guest that was stopped.
    Pauses,
    /// It waits for the guest's memory at this port.
    Listens(u16),
}

/// The log of a new boot: each has one of its own, in the order of all hosts.
fn new_log(directory: &str) -> Outcome<String> {
    let log =
        (1..).map(|boot| format!("{directory}/{boot:04}.{}", config::node().unwrap_or_default()));
    let numbered = |path: &str| {
        let (stem, _) = path.rsplit_once('.').unwrap_or_default();
        OpenOptions::new().write(true).create_new(true).open(format!("{stem}.taken")).is_ok()
    };
    log.take(10_000).find(|path| numbered(path)).ok_or_else(|| Died("too many boots".to_owned()))
}

/// Starts it as Proxmox VE does: it has to open all disks within 30 s.
pub fn launch(vmid: u32, config: &Config, first: First) -> Outcome {
    let directory = format!("{IN_HOST}/guests/{vmid}");
    create_dir_all(&directory)?;
    // A guest that is migrated goes on in the log that it has.
    let current = format!("{directory}/current");
    let log = match first {
        First::Listens(_) => read_to_string(&current)?,
        _ => new_log(&directory)?,
    };
    std::fs::write(&current, &log)?;
    let mut qemu = Command::new("timeout");
    qemu.args([
        "-s",
        "KILL",
        &format!("{:.1}", (scaled(30) + WORK).as_secs_f32()),
        "qemu-system-x86_64",
    ]);
    qemu.args([
        "-name",
        &format!("guest{vmid}"),
        "-accel",
        "tcg",
        "-M",
        "pc",
        "-m",
        "16",
        "-nodefaults",
        "-display",
        "none",
    ]);
    qemu.args(["-bios", &format!("{IN_HOST}/bin/guest.rom"), "-daemonize"]);
    qemu.args(["-pidfile", &format!("{RUN}/{vmid}.pid")]);
    qemu.args(["-chardev", &format!("socket,id=qmp,path={RUN}/{vmid}.qmp,server=on,wait=off")]);
    qemu.args(["-mon", "chardev=qmp,mode=control"]);
    qemu.args(["-chardev", &format!("file,id=log,path={log}.log,append=on")]);
    qemu.args(["-device", "isa-debugcon,iobase=0xe9,chardev=log"]);
    match first {
        First::Runs => {}
        First::Pauses => {
            qemu.arg("-S");
        }
        First::Listens(port) => {
            qemu.args(["-S", "-incoming", &format!("tcp:0.0.0.0:{port}")]);
        }
    }
    for (n, (key, volume)) in config.disks().into_iter().enumerate() {
        let image = image(volume)?;
        // What the boot before has flushed must be there. It is read with the cluster as it is, so
        // it may be missing. Taking the lock would do the work of the QEMU that is under test.
        let before = format!("{log}.before{n}");
        let mut export = Command::new("timeout");
        export
            .args(["-s", "KILL", "3"])
            .arg("read-back")
            .args(&RBD[1..])
            .args(["--leave-lock", &image, &before])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if !matches!(first, First::Listens(_)) {
            let _ = export
                .status()
                .map(|status| if status.success() { Ok(()) } else { remove_file(&before) });
        }
        let errors = config.settings[key]
            .split(',')
            .filter(|option| option.contains("error="))
            .collect::<Vec<_>>();
        let errors = errors.iter().map(|option| format!(",{option}")).collect::<String>();
        let drive = format!(
            "file={},if=none,id=drive-{key},format=raw,cache=none,\
             throttling.iops-total={PACE}{errors}",
            url(volume)?
        );
        qemu.args(["-drive", &drive, "-device", &format!("virtio-scsi-pci,id=virtioscsi{n}")]);
        qemu.args(["-device", &format!("scsi-hd,bus=virtioscsi{n}.0,drive=drive-{key},id={key}")]);
    }
    let status = qemu.status()?;
    match status.code() {
        Some(0) => Ok(()),
        Some(137) | None => {
            Err(Died("start failed: command '/usr/bin/kvm' failed: got timeout".to_owned()))
        }
        _ => Err(Died("start failed: QEMU exited with code 1".to_owned())),
    }
}

/// Gives QEMU a command by QMP, and returns its answer.
pub fn ask(vmid: u32, command: &str, arguments: &Value) -> Outcome<Value> {
    let socket = UnixStream::connect(format!("{RUN}/{vmid}.qmp"))?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    let mut answer = |command: &str, arguments: &Value| -> Outcome<Value> {
        writeln!(&socket, "{}", json!({ "execute": command, "arguments": arguments }))?;
        for line in lines.by_ref() {
            let said: Value = serde_json::from_str(&line?)?;
            if let Some(value) = said.get("return") {
                return Ok(value.clone());
            }
            if let Some(error) = said.get("error") {
                return Err(Died(error["desc"].as_str().unwrap_or_default().to_owned()));
            }
        }
        Err(Died("QEMU has closed its socket".to_owned()))
    };
    answer("qmp_capabilities", &json!({}))?;
    answer(command, arguments)
}

/// Ends it, by force where it does not hear.
pub fn end(vmid: u32) -> Outcome {
    let Some(pid) = pid(vmid) else { return Ok(()) };
    let _ = ask(vmid, "quit", &json!({}));
    let began = Instant::now();
    while self::pid(vmid).is_some() {
        if began.elapsed() > scaled(10) {
            let _ = nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(pid),
                nix::sys::signal::Signal::SIGKILL,
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let _ = remove_file(format!("{RUN}/{vmid}.pid"));
    Ok(())
}
