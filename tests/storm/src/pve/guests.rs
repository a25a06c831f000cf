//! `qm`.

use super::config::{self, Config, RESOURCES, check_quorum};
use super::{Died, Outcome, copies, migration, qemu, task};
use nix::fcntl::{Flock, FlockArg};
use serde_json::json;
use std::fs::{File, OpenOptions, read_to_string};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long a task waits for the lock of a guest's config.
const PATIENCE: Duration = Duration::from_secs(10);

fn number(word: &str) -> Outcome<u32> {
    word.parse().map_err(|_| Died(format!("400 Parameter verification failed. vmid: {word}")))
}

pub fn qm(words: &[&str]) -> Outcome {
    let [verb, vmid, rest @ ..] = words else {
        return Err(Died("400 wrong number of arguments".to_owned()));
    };
    let number = number(vmid)?;
    match *verb {
        "status" => {
            config::load(number)?;
            println!("status: {}", if qemu::pid(number).is_some() { "running" } else { "stopped" });
            Ok(())
        }
        "config" => {
            print!("{}", config::load(number)?.text());
            Ok(())
        }
        "unlock" => change(number, |config| {
            config.settings.remove("lock");
        }),
        "set" => set(number, rest),
        // The other side of a live migration.
        "start" | "stop" if !rest.is_empty() => task::run(&format!("qm{verb}"), vmid, words),
        "clone" | "disk-move" => task::run(&format!("qm{verb}"), vmid, words),
        "destroy" => copies::destroy(number),
        "start" | "stop" | "shutdown" => {
            check_quorum()?;
            if managed(number) {
                let state = if *verb == "start" { "started" } else { "stopped" };
                println!("Requesting HA {verb} for VM {vmid}");
                return super::programs::ask_ha(number, state);
            }
            task::run(&format!("qm{verb}"), vmid, &[verb, vmid])
        }
        "migrate" => task::run("qmigrate", vmid, words),
        "resume" | "suspend" | "reset" => task::run(&format!("qm{verb}"), vmid, words),
        _ => Err(Died(format!("this stand-in does not know: qm {verb}"))),
    }
}

fn managed(vmid: u32) -> bool {
    config::managed(&read_to_string(RESOURCES).unwrap_or_default()).contains_key(&vmid)
}

/// What HA's resource manager of a node does: `start VMID`, `stop VMID`.
pub fn by_ha(words: &[&str]) -> Outcome {
    let [verb, vmid] = words else { return Err(Died("start or stop, and a VMID".to_owned())) };
    check_quorum()?;
    task::run(&format!("qm{verb}"), vmid, words)
}

/// What the worker of a task does.
pub fn work(words: &[&str]) -> Outcome {
    let [verb, rest @ ..] = words else { return Err(Died("nothing to do".to_owned())) };
    if *verb == "startall" {
        return super::boot::start_all(rest.first().copied());
    }
    let vmid = number(rest.first().copied().unwrap_or_default())?;
    if *verb == "vzdump" {
        return copies::back_up(vmid, rest.get(1) == Some(&"stop"));
    }
    let _lock = lock(vmid)?;
    if let [_, "--migratedfrom", node] = rest {
        return migration::other_side(verb, vmid, node);
    }
    let config = config::load(vmid)?;
    match *verb {
        "restore" => config::save(vmid, &config),
        "start" => {
            check_lock(&config)?;
            start(vmid, &config, "", qemu::First::Runs)
        }
        "clone" => copies::clone(vmid, &config, number(rest.get(1).copied().unwrap_or_default())?),
        "disk-move" => copies::move_disk(vmid, config),
        "stop" | "shutdown" => stop(vmid, &config),
        "resume" if rest.contains(&"--skiplock") => qemu::ask(vmid, "cont", &json!({})).map(|_| ()),
        "resume" => {
            check_lock(&config).and_then(|()| qemu::ask(vmid, "cont", &json!({})).map(|_| ()))
        }
        "suspend" => {
            check_lock(&config).and_then(|()| qemu::ask(vmid, "stop", &json!({})).map(|_| ()))
        }
        "reset" => check_lock(&config)
            .and_then(|()| qemu::ask(vmid, "system_reset", &json!({})).map(|_| ())),
        "migrate" => {
            check_quorum()?;
            check_lock(&config)?;
            let to = rest.get(1).copied().unwrap_or_default();
            match qemu::pid(vmid) {
                Some(_) => migration::online(vmid, config, to),
                None => migration::offline(vmid, to),
            }
        }
        _ => Err(Died(format!("no such work: {verb}"))),
    }
}

/// The lock of a guest's config on this node.
pub fn lock(vmid: u32) -> Outcome<Flock<File>> {
    let path = format!("/var/lock/qemu-server/lock-{vmid}.conf");
    let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
    let began = Instant::now();
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err(_) if began.elapsed() > PATIENCE => {
                return Err(Died(format!("can't lock file '{path}' - got timeout")));
            }
            Err((back, _)) => file = back,
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub fn check_lock(config: &Config) -> Outcome {
    config.get("lock").map_or(Ok(()), |lock| Err(Died(format!("VM is locked ({lock})"))))
}

/// `from` is the node that the guest is migrated from, if it is.
pub fn start(vmid: u32, config: &Config, from: &str, first: qemu::First) -> Outcome {
    if qemu::pid(vmid).is_some() {
        return Err(Died(format!("VM {vmid} already running")));
    }
    config::check_storage(config)?;
    hook(config, vmid, "pre-start", from)?;
    qemu::launch(vmid, config, first)?;
    if let Err(died) = hook(config, vmid, "post-start", from) {
        eprintln!("{died}");
    }
    Ok(())
}

pub fn stop(vmid: u32, config: &Config) -> Outcome {
    if qemu::pid(vmid).is_some() {
        let _ = hook(config, vmid, "pre-stop", "");
        qemu::end(vmid)?;
        after_stop(vmid, config, "");
    }
    Ok(())
}

pub fn after_stop(vmid: u32, config: &Config, from: &str) {
    if let Err(died) = hook(config, vmid, "post-stop", from) {
        eprintln!("{died}");
    }
}

/// Runs the guest's hookscript, if it has one.
fn hook(config: &Config, vmid: u32, phase: &str, from: &str) -> Outcome {
    let Some(script) = config.get("hookscript") else { return Ok(()) };
    let name = script.split_once(":snippets/").map_or_default(|(_, name)| name);
    let path = format!("/var/lib/vz/snippets/{name}");
    if !Path::new(&path).metadata().is_ok_and(|file| file.permissions().mode() & 0o111 != 0) {
        return Err(Died(format!(
            "hookscript error for {vmid} on {phase}: script '{script}' does not exist"
        )));
    }
    let mut command = Command::new(&path);
    command.args([&vmid.to_string(), phase]).env("PVE_MIGRATED_FROM", from).stdin(Stdio::null());
    let status = command.status()?;
    match status.code() {
        Some(0) => Ok(()),
        code => {
            let how =
                code.map_or_else(|| "got a signal".to_owned(), |code| format!("exit code {code}"));
            Err(Died(format!(
                "hookscript error for {vmid} on {phase}: command '{path} {vmid} {phase}' failed: \
                    {how}"
            )))
        }
    }
}

pub fn change(vmid: u32, edit: impl FnOnce(&mut Config)) -> Outcome {
    check_quorum()?;
    let _lock = lock(vmid)?;
    let mut config = config::load(vmid)?;
    edit(&mut config);
    config::save(vmid, &config)
}

/// `--KEY VALUE` and `--delete KEY`.
fn set(vmid: u32, options: &[&str]) -> Outcome {
    change(vmid, |config| {
        for pair in options.chunks(2) {
            let [key, value] = pair else { continue };
            match key.trim_start_matches('-') {
                "digest" => {}
                "delete" => drop(config.settings.remove(*value)),
                key => drop(config.settings.insert(key.to_owned(), (*value).to_owned())),
            }
        }
    })
}
