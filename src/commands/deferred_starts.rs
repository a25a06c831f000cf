//! `start --all --onboot`: has Proxmox VE start the guests that should be running, as soon as their
//! disks are available. With `--at-boot` it is the service that handles the starts deferred at
//! boot. [`crate::flow::deferred_starts::service`] does the work.
//!
//! Only one process does that work at a time. So a person's command either becomes the service, or
//! leaves a request for the one that is running, and follows it.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::error_text;
use crate::change::deferred_starts::end_bulk_start;
use crate::change::{ha_hand_back, session};
use crate::commands::cli::Start as Options;
use crate::commands::confirm::{FreshQuorum, confirm_start};
use crate::commands::{history, say};
use crate::flow::deferred_starts::ledger::{CloseReason, PersonRequest, RequestTime};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::deferred_starts::service::{Service, ServiceEnd, look_for_input};
use crate::flow::world::{FlowEvent, World as _};
use crate::journal::deferred_starts::{ServiceLock, read_ledger, service_runs, write_request};
use crate::node::files::NodeFiles;
use crate::node::world::RealWorld;
use crate::rbd::findings::{Advice, Code};
use crate::read::pve::node::{guests_of_node, node_name};
use crate::read::pve::{guest, ha, storage};
use crate::read::settings::load_readable_settings;
use crate::report::deferred_starts::{LOG, closed_line, delay_in_words};
use crate::report::layout::listed;
use crate::report::text::title;
use crate::settings::policy::Policy;
use crate::settings::{LEAST_ALLOWED_DELAY, Mode};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use crate::sys::{shutdown, syscalls};
use anyhow::Result;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The minimum time limit for all starts together: the same as for one manual start.
const ONE_START: Duration = Duration::from_mins(10);

/// How long Ctrl-C waits for a guest that is being handed back to HA, and is disabled meanwhile.
const HAND_BACK: Duration = Duration::from_secs(90);

/// Whether this process does the service's work.
static IS_SERVING: AtomicBool = AtomicBool::new(false);

/// The time limits of one run.
#[derive(Clone, Copy)]
struct ServiceLimits {
    watcher_grace: Duration,
    whole_run: Duration,
}

pub fn start_all(root: &Root, options: &Options) -> Result<Exit> {
    let settings = load_readable_settings(root).0.general();
    let world = RealWorld::new(root, |line| say("", line));
    let by_settings = settings.late_start.max(ONE_START);
    let whole_run = options.deadline.map_or(by_settings, Duration::from_secs);
    let limits = ServiceLimits { watcher_grace: settings.watcher_grace, whole_run };
    if !options.at_boot {
        return start_for_person(&world, options, limits);
    }
    if settings.late_start.is_zero() {
        return Ok(Exit::Ready);
    }
    let lock = ServiceLock::take(root)?.ok_or_else(service_is_busy)?;
    serve(&world, lock, None, limits)
}

fn service_is_busy() -> anyhow::Error {
    ExitCodeError::error(Exit::Busy, format!("the service is already starting the guests: `{LOG}`"))
}

fn start_for_person(world: &RealWorld, options: &Options, limits: ServiceLimits) -> Result<Exit> {
    let root = &world.files.root;
    name_unchecked_guests(root);
    let (at, mut vmids) = (since_boot(), Vec::new());
    let mut has_refused = false;
    let node = NodeReading::read_with_qemus(&world.files)?;
    for (vmid, objection) in node.startable(&world.files, at) {
        match objection {
            Some(close_reason) => {
                say("", &closed_line(vmid, &close_reason));
                advise_start_by_number(vmid);
                has_refused = true;
            }
            None => vmids.push(vmid),
        }
    }
    if vmids.is_empty() {
        return answer_without_start(root, has_refused);
    }
    // This comes before the lock. A hook would take a command at its prompt for the service.
    confirm_request(&world.files, &vmids, options.yes)?;
    let (begin, has_deadline) = (since_boot(), options.deadline.is_some());
    let time = RequestTime { begin, end: begin + limits.whole_run, has_deadline };
    let request = PersonRequest { at, vmids, time };
    handle_signals(root);
    announce_allowed_delays(root, &request);

    let exit = serve_or_follow(world, &request, limits)?;
    let outcomes = read_ledger(root)?.outcomes(&request).unwrap_or_default();
    for (vmid, close_reason) in &outcomes {
        if close_reason.is_refusal() {
            advise_start_by_number(*vmid);
            has_refused = true;
        }
    }
    if outcomes.iter().any(|(_, close_reason)| close_reason.waits_for_person()) {
        say("", &Advice::StartGuestsLeftToYou.text());
        return Ok(Exit::Deadline);
    }
    Ok(if exit == Exit::Ready && has_refused { Exit::Refused } else { exit })
}

/// Lets the command outlive its terminal, and has Ctrl-C say what becomes of the guests.
fn handle_signals(root: &Root) {
    syscalls::ignore_hangup();
    let root = root.clone();
    shutdown::on_signal(move || {
        if !IS_SERVING.load(Ordering::SeqCst) && service_runs(&root) {
            return say("", &format!("interrupted; the service still starts the guests: `{LOG}`"));
        }
        say("", "interrupted; the guests that are still waiting will not be started");
        say("", &Advice::StartGuestsLeftToYou.text());
        shutdown::await_work(HAND_BACK);
    });
}

/// Says for how long the guests may be held up before they are left to the person again.
fn announce_allowed_delays(root: &Root, request: &PersonRequest) {
    let (settings, _) = load_readable_settings(root);
    let mut by_delay: BTreeMap<Duration, Vec<u32>> = BTreeMap::new();
    for &vmid in &request.vmids {
        let by_settings = settings.for_guest(vmid, [""; 0]).leave_to_person_after;
        by_delay.entry(request.time.allowed_delay(by_settings)).or_default().push(vmid);
    }
    for (delay, vmids) in &by_delay {
        let time = delay_in_words(*delay);
        let warning = format!("these guests are left to you if they are still held up in {time}");
        say("", &format!("{warning}: {}", listed(vmids)));
    }
    if by_delay.keys().any(|delay| *delay > LEAST_ALLOWED_DELAY) {
        say("", &Advice::TurnStartOffBeforeReplacing.text());
    }
}

fn answer_without_start(root: &Root, has_refused: bool) -> Result<Exit> {
    if has_refused {
        return Ok(Exit::Refused);
    }
    if service_runs(root) {
        return Err(service_is_busy());
    }
    outln!("There are no guests to start.");
    Ok(Exit::Ready)
}

fn advise_start_by_number(vmid: u32) {
    say("", &Advice::StartRefusedGuest { vmid: vmid.to_string() }.text());
}

fn confirm_request(files: &NodeFiles, vmids: &[u32], yes: bool) -> Result<()> {
    confirm_start(yes, || {
        let guests = vmids.iter().filter_map(|it| session::guest(&files.root, *it).ok());
        let names: String = guests.map(|guest| format!("  {}\n", title(&guest))).collect();
        format!("These guests will be started, each as soon as Ceph serves its disks:\n{names}")
    })
}

/// Returns once no guest of the request waits any more. If the service ends before that, this
/// process takes its place.
fn serve_or_follow(
    world: &RealWorld,
    request: &PersonRequest,
    limits: ServiceLimits,
) -> Result<Exit> {
    let root = &world.files.root;
    if !service_runs(root)
        && let Some(lock) = ServiceLock::take(root)?
    {
        return serve(world, lock, Some(request), limits);
    }
    write_request(root, request)?;
    say("", &format!("the service starts these guests, even if you end this command: `{LOG}`"));
    let end = request.time.end;
    while since_boot() < end {
        // Each try to take the lock waits for two seconds.
        if let Some(lock) = ServiceLock::take(root)?
            && read_ledger(root)?.outcomes(request).is_none()
        {
            let whole_run = end.saturating_sub(since_boot());
            return serve(world, lock, Some(request), ServiceLimits { whole_run, ..limits });
        }
        if let Some(outcomes) = read_ledger(root)?.outcomes(request) {
            return Ok(tell_outcomes(&outcomes));
        }
    }
    say("", "not all guests are running at the deadline; the service goes on");
    Ok(Exit::Deadline)
}

fn tell_outcomes(outcomes: &[(u32, CloseReason)]) -> Exit {
    let mut exit = Exit::Ready;
    for (vmid, close_reason) in outcomes {
        say("", &closed_line(*vmid, close_reason));
        match close_reason {
            CloseReason::TimedOut => exit = Exit::Deadline,
            CloseReason::Failed(_) if exit == Exit::Ready => exit = Exit::Stopped,
            _ => {}
        }
    }
    exit
}

/// Does the service's work until no guest waits any more. A person's command brings its `request`.
fn serve(
    world: &RealWorld,
    _lock: ServiceLock,
    request: Option<&PersonRequest>,
    limits: ServiceLimits,
) -> Result<Exit> {
    let root = &world.files.root;
    world.files.task_logs().keep_boot()?;
    IS_SERVING.store(true, Ordering::SeqCst);
    let service = Service::open(world, limits.watcher_grace, request)?;
    if request.is_none() {
        let watch_terminals = || {
            if let Err(error) = look_for_input(world) {
                world.report(FlowEvent::Error(&error));
            }
        };
        FreshQuorum::wait(root, watch_terminals).settle(root);
        name_unchecked_guests(root);
    }
    if let Err(error) = history::read_runs(root).and_then(|runs| ha_hand_back::finish(root, &runs))
    {
        let why = error_text(&error);
        log::warn!("it is not known whether an interrupted run left a guest disabled in HA: {why}");
    }
    let end = service.run(world, limits.whole_run);
    if end == ServiceEnd::ShuttingDown {
        say("", "the node is shutting down; no more guests are started");
        return Ok(Exit::Stopped);
    }
    // A guest that is being handed back must not be left disabled.
    world.files.hand_backs.take().into_values().for_each(|thread| drop(thread.join()));
    if end == ServiceEnd::TimedOut {
        return Ok(Exit::Deadline);
    }
    end_bulk_start(root);
    Ok(if end == ServiceEnd::StartsFailed { Exit::Stopped } else { Exit::Ready })
}

/// Lists the onboot and HA guests with RBD disks that are not checked because of `mode: off`.
fn name_unchecked_guests(root: &Root) {
    let (settings, _) = load_readable_settings(root);
    let managed = ha::managed(root).unwrap_or_default();
    let Ok(storages) = storage::load(root) else { return };
    let files = node_name(root).and_then(|node| guests_of_node(root, &node)).unwrap_or_default();
    let guests = files.iter().filter_map(|file| guest::load(root, file, &storages).ok());
    for guest in guests.filter(|guest| guest.onboot || managed.contains_key(&guest.vmid)) {
        if !guest.disks.is_empty() && Policy::of(&settings, &guest).0.settings.mode == Mode::Off {
            say("", &format!("guest {}: {}", guest.vmid, Code::NotChecked.summary()));
        }
    }
}
