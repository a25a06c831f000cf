//! `start --all --onboot`: has Proxmox VE start the guests that should be running, as soon as their
//! disks are available. With `--at-boot` it is the service that handles the starts deferred at
//! boot. [`crate::flow::deferred_starts::service`] does the work.
//!
//! Only one process does that work at a time. So a person's command leaves a request, and either
//! becomes the service, or follows the one that is running.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::error_text;
use crate::change::deferred_starts::end_bulk_start;
use crate::change::{ha_hand_back, session};
use crate::commands::cli::Start as Options;
use crate::commands::confirm::{await_quorum, confirm_start};
use crate::commands::{history, say};
use crate::facts::boot::Starter;
use crate::flow::deferred_starts::ledger::{CloseReason, PersonRequest};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::deferred_starts::service::{Service, ServiceEnd};
use crate::journal::deferred_starts::{ServiceLock, read_ledger, service_runs, write_request};
use crate::node::files::NodeFiles;
use crate::node::world::RealWorld;
use crate::rbd::findings::{Advice, Code};
use crate::read::pve::node::{guests_of_node, node_name};
use crate::read::pve::{guest, ha, storage};
use crate::read::settings::load_readable_settings;
use crate::report::deferred_starts::{LOG, closed_line};
use crate::report::text::title;
use crate::settings::Mode;
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// The minimum time limit for all starts together: the same as for one manual start.
const ONE_START: Duration = Duration::from_mins(10);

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
        return start_for_person(&world, options.yes, limits);
    }
    if settings.late_start.is_zero() {
        return Ok(Exit::Ready);
    }
    let lock = ServiceLock::take(root)?.ok_or_else(service_is_busy)?;
    serve(&world, lock, Starter::Boot, limits)
}

fn service_is_busy() -> anyhow::Error {
    ExitCodeError::error(Exit::Busy, format!("the service is already starting the guests: `{LOG}`"))
}

fn start_for_person(world: &RealWorld, yes: bool, limits: ServiceLimits) -> Result<Exit> {
    let root = &world.files.root;
    name_unchecked_guests(root);
    let mut request = PersonRequest { at: since_boot(), vmids: Vec::new() };
    let mut has_refused = false;
    let node = NodeReading::read_with_qemus(&world.files)?;
    for (vmid, objection) in node.startable(&world.files, request.at) {
        match objection {
            Some(close_reason) => {
                say("", &closed_line(vmid, &close_reason));
                advise_start_by_number(vmid);
                has_refused = true;
            }
            None => request.vmids.push(vmid),
        }
    }
    if request.vmids.is_empty() {
        return answer_without_start(root, has_refused);
    }
    // This comes before the lock. A hook would take a command at its prompt for the service.
    confirm_request(&world.files, &request, yes)?;
    write_request(root, &request)?;
    let exit = serve_or_follow(world, &request, limits)?;
    for (vmid, close_reason) in read_ledger(root)?.outcomes(&request).unwrap_or_default() {
        if close_reason.is_refusal() {
            advise_start_by_number(vmid);
            has_refused = true;
        }
    }
    Ok(if exit == Exit::Ready && has_refused { Exit::Refused } else { exit })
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

fn confirm_request(files: &NodeFiles, request: &PersonRequest, yes: bool) -> Result<()> {
    confirm_start(yes, || {
        let guests = request.vmids.iter().filter_map(|it| session::guest(&files.root, *it).ok());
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
    let end = since_boot() + limits.whole_run;
    if service_runs(root) {
        say("", &format!("the service starts these guests, even if you end this command: `{LOG}`"));
    }
    while since_boot() < end {
        // Each try to take the lock waits for two seconds.
        if let Some(lock) = ServiceLock::take(root)?
            && read_ledger(root)?.outcomes(request).is_none()
        {
            let whole_run = end.saturating_sub(since_boot());
            return serve(world, lock, Starter::Person, ServiceLimits { whole_run, ..limits });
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

/// Does the service's work until no guest waits any more.
fn serve(
    world: &RealWorld,
    _lock: ServiceLock,
    starter: Starter,
    limits: ServiceLimits,
) -> Result<Exit> {
    let root = &world.files.root;
    world.files.task_logs().keep_boot()?;
    let service = Service::open(world, limits.watcher_grace, starter)?;
    if starter == Starter::Boot {
        await_quorum(root);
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
