//! What a host does once it has power: Ceph's daemons, the package's units, and the start of all
//! guests.

#[allow(dead_code)]
#[path = "../../../common/watch_unit.rs"]
mod watch_unit;

use super::config::{self, has_quorum};
use super::{Outcome, task};
use crate::layout::{IN_HOST, scaled};
use std::collections::BTreeMap;
use std::fs::{File, create_dir_all, read_to_string, write};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// There once the units are through that come before Proxmox VE starts guests: HA's manager waits
/// for it.
pub const READY: &str = "/run/storm-ready";

/// There once `pve-guests.service` is through.
const STARTED_ALL: &str = "/run/storm-started-all";

/// Where that is there, the watchers resume guests.
pub const RESUMES: &str = "bin/resumes";

pub fn boot() -> ExitCode {
    let _ = write("/run/state", "starting\n");
    start("storm-sshd");
    for unit in read_to_string("/var/lib/ceph/daemons").unwrap_or_default().lines() {
        start(unit);
    }
    while !has_quorum() {
        std::thread::sleep(Duration::from_millis(200));
    }
    let program = format!("{IN_HOST}/bin/rbd-preflight");
    if Path::new(&program).exists() {
        late_start();
        // As in packaging/rbd-preflight-boot.service.
        let mut unit = Command::new("rbd-preflight");
        unit.args(["repair", "--all", "--onboot", "--wait-quorum", "--yes", "--deadline"]);
        let _ = log_to(unit.arg(scaled(120).as_secs().to_string()), "boot-unit").status();
    }
    if Path::new(&program).exists() {
        // As in packaging/rbd-preflight-watch.service, which is started anew when it ends.
        let watch = "while :; do echo begins; setpriv \"$0\" rbd-preflight watch --mail off \
            --every 10; echo \"ended with $?\"; sleep 10; done";
        let mut unit = Command::new("sh");
        let mut drop_in = "";
        if Path::new(IN_HOST).join(RESUMES).exists() {
            unit.env(watch_unit::RESUMES, "true");
            drop_in = watch_unit::drop_in(watch_unit::RESUMES);
        }
        let rights = watch_unit::bounding_set(drop_in);
        let _ = log_to(unit.args(["-c", watch, &rights]), "watch").spawn();
    }
    let _ = write(READY, "");
    let _ = write("/run/state", "running\n");
    if let Err(died) = task::run("startall", "", &["startall"]) {
        eprintln!("{died}");
    }
    let _ = write(STARTED_ALL, "");
    ExitCode::SUCCESS
}

/// As in packaging/rbd-preflight-late-start.service.
pub fn late_start() {
    let wants = Path::new("/etc/systemd/system/multi-user.target.wants");
    let _ = create_dir_all(wants);
    let _ = write(wants.join("rbd-preflight-late-start.service"), "");
    // Each line with the seconds since the boot.
    let unit = "while :; do rbd-preflight start --all --onboot --at-boot --yes; code=$?; echo \
        \"ended with $code\"; case $code in 0|2|3|75|124) break;; esac; sleep 3; done 2>&1 | \
        while read -r line; do read -r up _ </proc/uptime; echo \"$up $line\"; done";
    let _ = log_to(Command::new("sh").args(["-c", unit]), "late-start").spawn();
}

/// Starts a service or a daemon by its command line.
fn start(unit: &str) {
    let mut words = unit.split(' ');
    let program = words.next().unwrap_or_default();
    let mut command = Command::new(program);
    if program == "ceph-mgr" {
        // One whose clock was set back tells of placement groups as they were, for an hour.
        command.env_remove("LD_PRELOAD");
    }
    let _ = log_to(command.args(words), "units").spawn();
}

fn log_to<'a>(command: &'a mut Command, name: &str) -> &'a mut Command {
    let log = || File::options().create(true).append(true).open(format!("/var/log/{name}.log"));
    let stream = || log().map_or_else(|_| Stdio::null(), Stdio::from);
    command.stdin(Stdio::null()).stdout(stream()).stderr(stream())
}

/// As `startall` does: the guests of this node with `onboot`, by order, and the next order begins
/// when every start of this one has ended. What fails is not tried again. At boot that is all
/// guests without those of HA; `only` names those of a bulk start.
pub fn start_all(only: Option<&str>) -> Outcome {
    while !has_quorum() {
        std::thread::sleep(Duration::from_millis(200));
    }
    let managed = config::managed(&read_to_string(config::RESOURCES).unwrap_or_default());
    let is_meant = |vmid: u32| match only {
        Some(list) => list.split(',').any(|named| named == vmid.to_string()),
        None => !managed.contains_key(&vmid),
    };
    let mut orders: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for vmid in config::guests_of(&config::node()?) {
        let config = config::load(vmid)?;
        let is_running = super::qemu::pid(vmid).is_some();
        if config.get("onboot") == Some("1") && is_meant(vmid) && !is_running {
            let order = config
                .get("startup")
                .and_then(|startup| startup.strip_prefix("order=")?.parse().ok());
            orders.entry(order.unwrap_or(u32::MAX)).or_default().push(vmid);
        }
    }
    for guests in orders.values() {
        std::thread::scope(|scope| {
            for vmid in guests {
                scope.spawn(move || {
                    if let Err(died) =
                        task::run("qmstart", &vmid.to_string(), &["start", &vmid.to_string()])
                    {
                        println!("start VM {vmid}: {died}");
                    }
                });
                std::thread::sleep(scaled(3));
            }
        });
    }
    Ok(())
}

const UNITS: &str = "/run/storm-units";

/// `systemd-run --unit=UNIT --setenv=NAME=VALUE COMMAND...`: begins a command and comes back.
pub fn run_unit(words: &[&str]) -> Outcome {
    let options = words.iter().take_while(|word| word.starts_with("--"));
    let option = |name: &str| options.clone().find_map(|word| word.strip_prefix(name));
    let [program, arguments @ ..] = &words[options.clone().count()..] else {
        return Err(super::Died("nothing to run".to_owned()));
    };
    let mut command = Command::new(program);
    if let Some((name, value)) = option("--setenv=").and_then(|pair| pair.split_once('=')) {
        command.env(name, value);
    }
    let child = log_to(command.args(arguments), "units").spawn()?;
    create_dir_all(UNITS)?;
    let unit = option("--unit=").unwrap_or("unnamed");
    Ok(write(Path::new(UNITS).join(unit), child.id().to_string())?)
}

/// `systemctl show`, of `pve-guests.service` or a unit that was begun by `systemd-run`.
pub fn show_unit(unit: &str) -> &'static str {
    let pid = read_to_string(Path::new(UNITS).join(unit));
    // A zombie has no command line.
    let runs = pid.and_then(|pid| std::fs::read(format!("/proc/{pid}/cmdline")));
    match unit {
        "pve-guests.service" if !Path::new(STARTED_ALL).exists() => "ActiveState=inactive\nJob=42",
        _ if runs.is_ok_and(|command| !command.is_empty()) => "ActiveState=active\nJob=",
        _ => "ActiveState=inactive\nJob=",
    }
}

/// `systemctl stop UNIT`, of one that was begun by `systemd-run`.
pub fn stop_unit(unit: &str) -> Outcome {
    let pid = read_to_string(Path::new(UNITS).join(unit))?;
    let pid = nix::unistd::Pid::from_raw(pid.parse()?);
    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
    Ok(())
}
