//! `start --all --onboot`: has Proxmox VE start the guests that should be running, as soon as their
//! disks are available. With `--at-boot` it is the service that handles the starts deferred at
//! boot. [`crate::flow::deferred_starts::service`] does the work.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::error_text;
use crate::change::deferred_starts::end_bulk_start;
use crate::change::{ha_hand_back, session};
use crate::commands::cli::Start as Options;
use crate::commands::confirm::{await_quorum, confirm_start};
use crate::commands::{history, say};
use crate::flow::deferred_starts::node_reading::NodeReading;
use crate::flow::deferred_starts::service::{Service, ServiceEnd};
use crate::journal::deferred_starts::{ServiceLock, service_runs};
use crate::node::files::NodeFiles;
use crate::node::world::RealWorld;
use crate::rbd::findings::Code;
use crate::read::pve::node::{guests_of_node, node_name};
use crate::read::pve::{guest, ha, storage};
use crate::read::settings::load_readable_settings;
use crate::report::deferred_starts::closed_line;
use crate::report::text::title;
use crate::settings::Mode;
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::time::Duration;

/// The minimum time limit for all starts together: the same as for one manual start.
const ONE_START: Duration = Duration::from_mins(10);

pub fn start_all(root: &Root, options: &Options) -> Result<Exit> {
    let settings = load_readable_settings(root).0.general();
    if options.at_boot && settings.late_start.is_zero() {
        return Ok(Exit::Ready);
    }
    let world = RealWorld::new(root, |line| say("", line));
    let asked_at = since_boot();
    let mut chosen = Vec::new();
    // Prompt before taking the lock. Otherwise a hook would mistake a command that is waiting at
    // the prompt for the running service.
    if !options.at_boot && !service_runs(root) {
        name_unchecked_guests(root);
        chosen = choose_guests(&world.files, asked_at, options.yes)?;
        if chosen.is_empty() {
            return Ok(Exit::Ready);
        }
    }
    let Some(_lock) = ServiceLock::take(root)?.filter(|_| options.at_boot || !chosen.is_empty())
    else {
        let why = "the service is already starting the guests: `journalctl -u \
            rbd-preflight-late-start`";
        return Err(ExitCodeError::error(Exit::Busy, why));
    };
    world.files.task_logs().keep_boot()?;
    let service = Service::open(&world, settings.watcher_grace, &chosen, asked_at)?;
    if options.at_boot {
        await_quorum(root);
        name_unchecked_guests(root);
    }
    if let Err(error) = history::read_runs(root).and_then(|runs| ha_hand_back::finish(root, &runs))
    {
        let why = error_text(&error);
        log::warn!("it is not known whether an interrupted run left a guest disabled in HA: {why}");
    }
    let limit = options.deadline.map_or(settings.late_start.max(ONE_START), Duration::from_secs);
    let end = service.run(&world, limit);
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

/// Returns the stopped guests that should be running, once the user has confirmed their start.
fn choose_guests(files: &NodeFiles, now: Duration, yes: bool) -> Result<Vec<u32>> {
    let mut chosen = Vec::new();
    for (vmid, objection) in NodeReading::read_with_qemus(files)?.startable(files, now) {
        match objection {
            Some(close_reason) => say("", &closed_line(vmid, &close_reason)),
            None => chosen.push(vmid),
        }
    }
    if chosen.is_empty() {
        outln!("There are no guests to start.");
        return Ok(chosen);
    }
    confirm_start(yes, || {
        let guests = chosen.iter().filter_map(|vmid| session::guest(&files.root, *vmid).ok());
        let names: String = guests.map(|guest| format!("  {}\n", title(&guest))).collect();
        format!("These guests will be started, each as soon as Ceph serves its disks:\n{names}")
    })?;
    Ok(chosen)
}
