//! Plays one round on hosts of its own: the guests start, the events happen, all calms down, and
//! what was seen is returned.

use crate::ceph;
use crate::cluster::{Cluster, clear, repo};
use crate::condition::troubles;
use crate::events::{Event, Guest, Round};
use crate::eyes::{Eyes, Fenced};
use crate::host::must;
use crate::judge::{self, Started, Story};
use crate::layout::{HOSTS, here, scaled};
use crate::log::{self, now, say};
use crate::pve::boot::RESUMES;
use crate::records::{Life, missing};
use crate::stage::{Stage, images};
use crate::watch::{self, Watch};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{read, write};
use std::io::{Error, Result};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A guest that has written nothing for so long does not run, or is frozen.
pub const PAUSE: Duration = Duration::from_secs(5);

/// Images that are small, so that they can be read whole, with many objects all the same.
const IMAGE: &str = "--size 1M --object-size 64K";

/// The disk that linked clones have for a parent.
const BASE: &str = "base-100-disk-0";

/// Makes the cluster of a round, with its guests.
pub fn set_up(round: &Round, with_tool: bool) -> Result<Cluster> {
    clear()?;
    log::begin();
    say(&format!(
        "seed {}, {} rbd-preflight",
        round.seed,
        if with_tool { "with" } else { "without" }
    ));
    let program = here("bin/rbd-preflight");
    let away = here("rbd-preflight.away");
    let _ =
        if with_tool { std::fs::rename(&away, &program) } else { std::fs::rename(&program, &away) };
    let resumes = here(RESUMES);
    if round.resumes {
        write(resumes, "")?
    } else {
        drop(std::fs::remove_file(resumes))
    }
    let cluster = Cluster::new(round.external, round.spare_off)?;
    // A template's disk.
    must(&mut ceph::client(&format!("rbd create rbd/{BASE} {IMAGE}")))?;
    must(&mut ceph::client(&format!("rbd snap create --no-progress rbd/{BASE}@__base__")))?;
    must(&mut ceph::client(&format!("rbd snap protect rbd/{BASE}@__base__")))?;
    for guest in &round.guests {
        make_guest(guest, with_tool)?;
    }
    Ok(cluster)
}

pub fn play(round: &Round, with_tool: bool) -> Result<(Story, Vec<String>)> {
    let cluster = set_up(round, with_tool)?;
    let eyes = Eyes::open(&repo().join("tests/storm/eyes.py"))?;
    let stage = Stage::new(cluster, round.spare_off, with_tool);
    let story = watched(round, &stage, |watch| tell(round, &stage, watch, &eyes));
    let said = stage.said.lock().map_or_default(|said| said.clone());
    let fenced = eyes.seen.lock().map_or_default(|seen| seen.fenced.clone());
    let own = stage.fenced.lock().map_or_default(|own| own.clone());
    let cuts = stage.cuts.lock().map_or_default(|cuts| cuts.clone());
    let lived = |fenced: &Fenced| !own.contains(&fenced.client) && !fenced.had_no_power(&cuts);
    let fenced = fenced.into_iter().filter(lived);
    let fenced = fenced.map(|one| format!("{}, which had {} open", one.client, one.image));
    let fenced = fenced.collect();
    let mut crashed = stage.crashed.lock().map_or_default(|crashed| crashed.clone());
    crashed.extend(HOSTS.iter().flat_map(|host| crashed_units(host)));
    story.map(|story| (Story { fenced, crashed, ..story }, said))
}

/// Plays while the hosts are kept as they have to be, and the guests' writes are watched.
pub fn watched<T>(round: &Round, stage: &Stage, play: impl FnOnce(&Watch) -> T) -> T {
    let vmids: Vec<u32> = round.guests.iter().map(|guest| guest.vmid).collect();
    let (watch, over) = (Watch::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| stage.keep());
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                watch.look(&vmids);
                std::thread::sleep(Duration::from_millis(400));
            }
        });
        let played = play(&watch);
        over.store(true, Ordering::Relaxed);
        stage.end();
        played
    })
}

/// The ends of a host's units that nobody asked for: by a signal such as SIGABRT (134) and SIGSEGV
/// (139), or a panic (101).
fn crashed_units(host: &str) -> Vec<String> {
    let crashes = |unit: &str| -> Vec<String> {
        let log = std::fs::read_to_string(here(&format!("hosts/{host}/disk/log/{unit}.log")))
            .unwrap_or_default();
        let crashed = ["ended with 101", "ended with 134", "ended with 139"];
        let crashes = log.lines().filter(|line| crashed.iter().any(|end| line.ends_with(end)));
        crashes.map(|line| format!("{unit} on {host} {line}")).collect()
    };
    ["watch", "late-start"].into_iter().flat_map(crashes).collect()
}

/// What a host's watcher has complained of and has not called over since it began.
fn alarms(host: &str) -> Vec<String> {
    let log = here(&format!("hosts/{host}/disk/log/watch.log"));
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let own = log.rsplit("begins\n").next().unwrap_or_default();
    let mut open = BTreeMap::new();
    for line in own.lines() {
        let Some((text, code)) = line.rsplit_once(" [") else { continue };
        if text.starts_with("over: ") {
            open.remove(code);
        } else if text.starts_with("warning: ") || text.starts_with("error: ") {
            open.insert(code, format!("the watcher on {host} says: {text}"));
        }
    }
    open.into_values().collect()
}

/// Its images, and its config. Those are on krbd's features, whoever opens them.
fn make_guest(guest: &Guest, with_tool: bool) -> Result<()> {
    let vmid = guest.vmid;
    let mut config = format!("machine: pc-i440fx-9.2\nmemory: 16\nname: guest{vmid}\n");
    for disk in 0..guest.disks {
        let name = format!("vm-{vmid}-disk-{disk}");
        let made = if guest.cloned {
            format!("clone rbd/{BASE}@__base__ rbd/{name} --object-size 64K")
        } else {
            format!("create rbd/{name} {IMAGE}")
        };
        must(&mut ceph::client(&format!("rbd {made} --image-feature {}", guest.features)))?;
        let pauses = if guest.pauses { ",rerror=stop,werror=stop" } else { "" };
        let base = if guest.cloned { format!("{BASE}/") } else { String::new() };
        config += &format!("scsi{disk}: ceph-vm:{base}{name}{pauses},size=1M\n");
    }
    if let Some(order) = guest.order {
        config += &format!("onboot: 1\nstartup: order={order}\n");
    }
    if with_tool {
        config += "hookscript: local:snippets/rbd-preflight\n";
    }
    if guest.ha {
        let file = here("pve/ha/resources.cfg");
        let known = std::fs::read_to_string(&file).unwrap_or_default();
        write(file, format!("{known}vm: {vmid}\n\tstate started\n\n"))?;
    }
    write(here(&format!("pve/nodes/{}/qemu-server/{vmid}.conf", HOSTS[guest.host])), config)
}

/// Asks until the answer is yes, or the time is over.
pub fn soon(limit: Duration, mut ask: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !ask() {
        if began.elapsed() > limit {
            return false;
        }
        std::thread::sleep(Duration::from_millis(300));
    }
    true
}

/// Waits until the hosts are up, and starts the guests.
pub fn begin(round: &Round, stage: &Stage, watch: &Watch) -> Result<()> {
    let all_ready = soon(Duration::from_secs(90), || {
        let state = stage.state();
        (0..HOSTS.len()).all(|host| {
            state.manager.has_quorum(host)
                && state.cluster.hosts[host].has_file(crate::pve::boot::READY)
        })
    });
    if !all_ready {
        return Err(Error::other("the hosts do not come up"));
    }
    std::thread::scope(|scope| {
        // HA starts its own.
        for guest in round.guests.iter().filter(|guest| !guest.ha) {
            scope.spawn(|| stage.tell(guest.host, &["qm", "start", &guest.vmid.to_string()]));
        }
    });
    if !soon(Duration::from_secs(90), || {
        round.guests.iter().all(|guest| watch.came_up(guest.vmid, PAUSE).is_some())
    }) {
        return Err(Error::other("the guests do not come up"));
    }
    Ok(())
}

fn tell(round: &Round, stage: &Stage, watch: &Watch, eyes: &Eyes) -> Result<Story> {
    let came_up = |vmid: u32| watch.came_up(vmid, PAUSE);
    begin(round, stage, watch)?;
    say("all guests write; the events begin");
    let start = now();
    std::thread::scope(|scope| {
        for timed in &round.events {
            scope.spawn(move || {
                std::thread::sleep(Duration::from_millis(timed.at.into()));
                say(&format!("* {}", timed.event));
                stage.play(&timed.event);
            });
        }
    });
    let calm = soon(Duration::from_mins(2), || {
        let state = stage.state();
        let hosts = state.cluster.hosts.iter().zip(&state.conditions);
        hosts.clone().all(|(host, condition)| condition.is_calm(host)) && state.manager.is_calm()
    });
    // After a power cut at the wrong moment an OSD can miss the newest map, and after a jump of the
    // clock a monitor the others: it waits for ever. People restart it then.
    let patience = Duration::from_secs(90);
    let whole = stage.wait_for_ceph(patience) || {
        stage.restart_ceph();
        stage.wait_for_ceph(patience)
    };
    if !calm || !whole {
        return Err(Error::other(format!("the hosts do not calm down: {calm}, {whole}")));
    }
    // What was begun comes to its end: the starts at boot, and what people and the units do.
    let tasks = "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' ' | grep -c 'tas[k] \
        UPID\\|storm-boo[t]\\|star[t] --all'";
    let idle = |host| {
        stage
            .run(host, &["sh", "-c", tasks])
            .is_some_and(|ran| String::from_utf8_lossy(&ran.stdout).trim() == "0")
    };
    let ended = soon(scaled(600), || (0..HOSTS.len()).all(idle) && stage.state().manager.is_calm());
    // Ceph keeps the watches of dead clients for so long once it can be asked again.
    std::thread::sleep(scaled(36));
    say(if ended { "all is calm" } else { "all is calm, but for tasks that do not end" });
    let mut story = Story { disturbed: disturbed(round, start), ..Story::default() };
    for guest in &round.guests {
        let up = came_up(guest.vmid);
        say(&format!(
            "guest {}: {}",
            guest.vmid,
            up.map_or("down".to_owned(), |away| format!("up, after {away:.0?} away"))
        ));
        if up.is_none()
            && let Some(host) = stage.node_of(guest.vmid)
        {
            let last = format!(
                "f=$(ls -t /var/log/pve/tasks/*/*:qmstart:{}:* | head -n 1); tail -n 4 \"$f\"",
                guest.vmid
            );
            let ran = stage.run(host, &["sh", "-c", &last]);
            say(&format!(
                "  its last start: {}",
                ran.map_or_default(|ran| String::from_utf8_lossy(&ran.stdout).into_owned())
            ));
        }
        let was_locked = unlock(stage, guest.vmid);
        story.guests.push(judge::Guest {
            vmid: guest.vmid,
            up,
            was_locked,
            ..judge::Guest::default()
        });
    }
    if stage.with_tool {
        for guest in &mut story.guests {
            ask_and_start(stage, guest, &|vmid| came_up(vmid).is_some());
        }
        let alarms = || HOSTS.iter().flat_map(|host| alarms(host)).collect::<Vec<_>>();
        soon(scaled(300), || alarms().is_empty());
        story.false_alarms = alarms();
    }
    for guest in &round.guests {
        stop(stage, guest.vmid);
    }
    let changed = eyes.seen.lock().map_or_default(|seen| seen.changed.clone());
    left_behind(round, stage, &changed, &mut story);
    let writes = watch.guests.lock().map_or_default(|guests| guests.clone());
    for guest in &mut story.guests {
        guest.lost = lost(guest.vmid)?;
        guest.writes = writes.get(&guest.vmid).cloned().unwrap_or_default();
    }
    story.promises = stage.promises.lock().map_or_default(|promises| promises.clone());
    Ok(story)
}

/// Takes away the `lock:` of a task that is no more, as a person has to; whether there was one.
fn unlock(stage: &Stage, vmid: u32) -> bool {
    let Some(host) = stage.node_of(vmid) else { return false };
    let vmid = vmid.to_string();
    let config = stage.run(host, &["qm", "config", &vmid]).map_or_default(|ran| ran.stdout);
    let left = ["backup", "clone", "migrate"].map(|lock| format!("lock: {lock}"));
    let was_locked =
        String::from_utf8_lossy(&config).lines().any(|line| left.iter().any(|lock| lock == line));
    if was_locked {
        stage.tell(host, &["qm", "unlock", &vmid]);
    }
    was_locked
}

/// When something is taken away that the tool could not foresee.
fn disturbed(round: &Round, start: Duration) -> Vec<Duration> {
    let disturbs = |event: &Event| {
        !troubles(event).is_empty()
            || matches!(
                event,
                Event::PowerCut { .. }
                    | Event::Fence { .. }
                    | Event::Qm { .. }
                    | Event::Migrate { .. }
                    | Event::BackUp { .. }
                    | Event::Clone { .. }
                    | Event::MoveDisk { .. }
                    | Event::StorageOff { .. }
            )
    };
    let events = round.events.iter().filter(|timed| disturbs(&timed.event));
    events.map(|timed| start + Duration::from_millis(timed.at.into())).collect()
}

/// What `check` says of a guest, and whether it starts if it is not up.
fn ask_and_start(stage: &Stage, guest: &mut judge::Guest, is_up: &dyn Fn(u32) -> bool) {
    let vmid = guest.vmid.to_string();
    let Some(host) = stage.node_of(guest.vmid) else { return };
    let service = format!("vm:{vmid}");
    let managed =
        stage.run(host, &["grep", "-q", &format!("vm: {vmid}$"), "/etc/pve/ha/resources.cfg"]);
    let managed = managed.is_some_and(|ran| ran.status.success());
    if !is_up(guest.vmid) {
        // It may be frozen.
        if managed {
            stage.tell(host, &["ha-manager", "set", &service, "--state", "disabled"]);
            // Until the manager has noticed, the guest may be in state `error`.
            let is_in_error = || {
                let status = std::fs::read(here("pve/ha/manager_status")).unwrap_or_default();
                let status: Value = serde_json::from_slice(&status).unwrap_or_default();
                status["service_status"][&service]["state"] == "error"
            };
            soon(scaled(60), || {
                stage
                    .run(host, &["qm", "status", &vmid])
                    .is_some_and(|ran| ran.stdout.ends_with(b"stopped\n"))
                    && !is_in_error()
            });
        } else {
            stage.tell(host, &["qm", "stop", &vmid]);
        }
    }
    let check = || {
        let ran = stage.tell(host, &["rbd-preflight", "check", &vmid, "--json"]);
        let said: Option<Value> = ran.and_then(|ran| serde_json::from_slice(&ran.stdout).ok());
        said.and_then(|said| said["verdict"].as_str().map(str::to_owned))
    };
    guest.verdict = check();
    if guest.verdict.as_deref() == Some("refused") {
        end_elsewhere(stage, guest.vmid, host);
        // As `check` says too: Ceph forgets a client that was killed, here perhaps by `qm stop`.
        std::thread::sleep(scaled(45));
        guest.verdict = check();
    }
    say(&format!("guest {vmid}: `check` says {}", guest.verdict.as_deref().unwrap_or("nothing")));
    if is_up(guest.vmid) {
        return;
    }
    let start = || {
        let why = if managed {
            stage.tell(host, &["ha-manager", "set", &service, "--state", "started"]);
            "HA did not start it".to_owned()
        } else {
            let ran = stage.tell(host, &["qm", "start", &vmid]);
            ran.map_or_default(|ran| String::from_utf8_lossy(&ran.stderr).trim().to_owned())
        };
        let limit = if managed { scaled(300) } else { scaled(45) };
        if soon(limit, || is_up(guest.vmid)) { Ok(()) } else { Err(why) }
    };
    guest.started = Some(match start() {
        Ok(()) => Started::Runs,
        Err(why) => {
            stage.tell(host, &["qm", "set", &vmid, "--delete", "hookscript"]);
            if start().is_ok() { Started::OnlyWithoutHook(why) } else { Started::Fails(why) }
        }
    });
}

/// A migration that lost its other node leaves the guest's QEMU there. A person ends it, as `check`
/// says.
fn end_elsewhere(stage: &Stage, vmid: u32, home: usize) {
    let end = format!("kill -9 $(cat /run/qemu-server/{vmid}.pid)");
    for host in (0..HOSTS.len()).filter(|host| *host != home) {
        stage.tell(host, &["sh", "-c", &end]);
    }
}

fn stop(stage: &Stage, vmid: u32) {
    let Some(host) = stage.node_of(vmid) else { return };
    let _ = std::fs::remove_file(here("pve/ha/resources.cfg"));
    stage.run(host, &["qm", "stop", &vmid.to_string()]);
}

/// What is there that was not there before, once no guest runs.
fn left_behind(round: &Round, stage: &Stage, changed: &BTreeSet<String>, story: &mut Story) {
    let ask = |line: String| -> Value {
        let said = must(&mut ceph::client(&line)).unwrap_or_default();
        serde_json::from_str(&said).unwrap_or_default()
    };
    let mut left = |what: String| story.left_behind.push(what);
    let history = |host| {
        let ran = stage.run(host, &["rbd-preflight", "history", "--json"]);
        ran.map_or_default(|ran| String::from_utf8_lossy(&ran.stdout).into_owned())
    };
    let history: String = if changed.is_empty() || !stage.with_tool {
        String::new()
    } else {
        (0..HOSTS.len()).map(history).collect()
    };
    for guest in &round.guests {
        for image in images(guest.vmid) {
            let info = ask(format!("rbd info --format json {image}"));
            let header = format!("rbd_header.{}", info["id"].as_str().unwrap_or_default());
            let told =
                history.lines().any(|line| line.contains("feature") && line.contains(&image));
            if stage.with_tool && changed.contains(&header) && !told {
                left(format!("`history` does not tell that the features of {image} were changed"));
            }
            let features: Vec<&str> = info["features"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .collect();
            for feature in guest.features.split(',').filter(|feature| !features.contains(feature)) {
                left(format!("{image} has lost its feature {feature}"));
            }
            for feature in features
                .iter()
                .filter(|feature| !guest.features.split(',').any(|had| had == **feature))
            {
                left(format!("{image} has got the feature {feature}"));
            }
            let marks = ask(format!("rbd image-meta list --format json {image}"));
            // The guest's last client stays noted until its next start.
            let is_due = |(key, _): &(&String, &Value)| *key != "rbd-preflight.client";
            for (key, value) in marks.as_object().into_iter().flatten().filter(is_due) {
                left(format!("{image} has the mark {key}: {value}"));
            }
            let status = ask(format!("rbd status --format json {image}"));
            for watcher in status["watchers"].as_array().into_iter().flatten() {
                left(format!("{image} is still open: {watcher}"));
            }
        }
        let config = stage
            .node_of(guest.vmid)
            .map(|host| format!("pve/nodes/{}/qemu-server/{}.conf", HOSTS[host], guest.vmid));
        let config =
            config.and_then(|file| std::fs::read_to_string(here(&file)).ok()).unwrap_or_default();
        if let Some(lock) = config.lines().find(|line| line.starts_with("lock:")) {
            left(format!("guest {} has `{lock}`", guest.vmid));
        }
    }
    for entry in std::fs::read_dir(here("pve/priv/lock")).into_iter().flatten().flatten() {
        left(format!("the cluster's lock {}", entry.file_name().to_string_lossy()));
    }
    for (host, name) in HOSTS.iter().enumerate() {
        let processes = "for p in /proc/[0-9]*; do c=$(tr '\\0' ' ' <$p/cmdline 2>/dev/null); case \
            $c in *rbd-preflight*|rbd\\ *) echo $c;; esac; done";
        let ran = stage.run(host, &["sh", "-c", processes]);
        let said = ran.map_or_default(|ran| String::from_utf8_lossy(&ran.stdout).into_owned());
        for process in
            said.lines().filter(|line| !line.contains("/proc/[0-9]") && !line.contains(" watch"))
        {
            left(format!("{name} still runs `{process}`"));
        }
    }
}

/// The records that a guest had flushed, and that were not there when the next boot began, or at
/// the end.
fn lost(vmid: u32) -> Result<Vec<String>> {
    let (logs, images) = (watch::logs(vmid), images(vmid));
    let mut lost = Vec::new();
    for (number, log) in logs.iter().enumerate() {
        let Some(life) = Life::last(&watch::read(vmid, log)) else { continue };
        let next = logs.get(number + 1).map(|next| next.trim_end_matches(".log").to_owned());
        for (disk, known) in life.disks.iter().enumerate() {
            if let Some(wrong) = &known.wrong {
                lost.push(format!("{log}: {wrong}, as it read it again"));
            }
            let image = match &next {
                Some(next) => here(&format!("guests/{vmid}/{next}.before{disk}")),
                None => {
                    let file = here(&format!("guests/{vmid}/end{disk}"));
                    let Some(image) = images.get(disk) else { continue };
                    must(&mut ceph::client(&format!(
                        "{} {image} {}",
                        here("bin/read-back").display(),
                        file.display()
                    )))?;
                    file
                }
            };
            // It could not be read at that time.
            let Ok(image) = read(Path::new(&image)) else { continue };
            let faults = missing(&image, life.nonce, known.flushed);
            if let Some(first) = faults.first() {
                lost.push(format!(
                    "{log}, disk {disk}: {first}, and {} more of {}",
                    faults.len() - 1,
                    known.flushed
                ));
            }
        }
    }
    Ok(lost)
}
