//! `start --all --onboot`: has Proxmox VE start the guests that should run, as soon as Ceph serves
//! their disks. With `--at-boot` it is the service that looks after the starts that were deferred
//! at boot.
//!
//! What is to be done stands in the notes ([`crate::journal::deferred_starts`]) and in Proxmox VE's
//! tasks, so a service that was killed goes on where it was.

use crate::act::bulk_start;
use crate::act::ha_hand_back::{self, HandBacks};
use crate::commands::cli::Start as Options;
use crate::commands::confirm::{await_quorum, confirm};
use crate::commands::waiting_disks::WaitingDisks;
use crate::commands::{history, post, say};
use crate::journal::deferred_starts::{self, DeferredStart, DeferredState, Service, milliseconds};
use crate::observe::intervention::Interventions;
use crate::observe::pve::guest::{self, Guest};
use crate::observe::pve::ha;
use crate::observe::pve::node::{GuestFile, guests_of_node, node_name, pve_has_quorum, running};
use crate::observe::pve::storage;
use crate::observe::pve::task::{End, Task, Tasks};
use crate::plan::deferred_starts::ready_together;
use crate::report::deferred_starts::{down_mail, line, summary, up_mail};
use crate::report::layout::listed;
use crate::report::text::title;
use crate::settings::{Mode, Settings};
use crate::sys::boot::is_going_down;
use crate::sys::exit::{Coded, Exit};
use crate::sys::reading::{Reading, error_text};
use crate::sys::root::Root;
use crate::sys::time::since_boot;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

/// Between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// How long the reason may have changed before it is said anew.
const NEWS: Duration = Duration::from_secs(300);
/// How long to wait for Proxmox VE to begin with its guests: it can be told to wait five minutes
/// itself (`startall-onboot-delay`).
const NOBODY_STARTS: Duration = Duration::from_secs(15 * 60);
/// How long `pvesh` may take until its task is there.
const TASK_BEGINS: Duration = Duration::from_secs(60);
/// How often Proxmox VE is asked to start a guest whose start fails although Ceph serves its disks.
const TRIES: u32 = 3;
/// How many times as long as a dead client is seen (`watcher_grace`) another one may have a disk
/// open before the guest is left alone: where Ceph comes back slowly, dead clients stay longer.
const IN_USE: u32 = 5;
/// The least time for all starts: as long as a start by hand has.
const ONE_START: u64 = 600;
/// A mail is sent once guests have waited for so long.
const MAIL_AFTER: Duration = Duration::from_secs(300);

pub fn start_all(root: &Root, options: &Options) -> Result<Exit> {
    let settings = Settings::load_readable(root).0.general();
    let by_settings = match settings.late_start {
        Duration::ZERO if options.at_boot => return Ok(Exit::Ready),
        limit => limit.max(Duration::from_secs(ONE_START)),
    };
    let Some(service) = Service::take(root)? else {
        let why = "the service is already starting the guests: `journalctl -u \
            rbd-preflight-late-start`";
        return Err(Coded::error(Exit::Busy, why));
    };
    if options.at_boot {
        await_quorum(root);
    }
    let end = since_boot() + options.deadline.map_or(by_settings, Duration::from_secs);
    let mut starts = DeferredStarts::new(root, service, options.at_boot, settings.watcher_grace);
    if options.at_boot {
        starts.take_over_from_earlier_service()?;
    } else if !starts.ask_which(options.yes)? {
        return Ok(Exit::Ready);
    }
    if let Err(error) = history::read_runs(root).and_then(|runs| ha_hand_back::finish(root, &runs))
    {
        log::warn!(
            "it is not known whether an interrupted run left a guest disabled in HA: \
            {}",
            error_text(&error)
        );
    }
    loop {
        let exit = starts.make_all(end);
        let grace = starts.grace;
        drop(starts);
        // A hook may have deferred a start just before the service ended.
        let is_over = !options.at_boot || deferred_starts::all(root)?.is_empty();
        if exit != Exit::Ready || is_over {
            return Ok(exit);
        }
        let Some(service) = Service::take(root)? else { return Ok(exit) };
        starts = DeferredStarts::new(root, service, true, grace);
    }
}

/// A guest of this node that should run.
struct WantedGuest {
    file: GuestFile,
    guest: Guest,
    runs: bool,
    by_ha: bool,
    /// Its note, if its start was deferred.
    deferred: Option<DeferredStart>,
    /// Whether it cannot be started now, whatever its disks are: a task is at work on it.
    is_busy: bool,
}

struct DeferredStarts<'a> {
    root: &'a Root,
    service: Service,
    at_boot: bool,
    /// `watcher_grace`: also the pause before a start that has failed is tried again.
    grace: Duration,
    /// When this process began, since the boot.
    began: Duration,
    /// Proxmox VE's tasks since the boot.
    tasks: Tasks,
    disks: WaitingDisks,
    hand_backs: HandBacks,
    /// Whether any start was deferred, and whether one was given up.
    has_deferred: bool,
    has_failed: bool,
    /// What was said last, and when.
    told: (Duration, DeferredState),
}

impl<'a> DeferredStarts<'a> {
    fn new(root: &'a Root, service: Service, at_boot: bool, grace: Duration) -> Self {
        // A service that goes on after another one does not mail once more.
        let mailed = deferred_starts::last_state(root).is_some_and(|state| state.mailed);
        Self {
            root,
            service,
            at_boot,
            grace,
            began: since_boot(),
            tasks: Tasks::of_this_boot(root),
            disks: WaitingDisks::default(),
            hand_backs: HandBacks::default(),
            has_deferred: false,
            has_failed: false,
            told: (Duration::ZERO, DeferredState { mailed, ..DeferredState::default() }),
        }
    }

    /// Defers the starts that an earlier service knew of without a note, such as those of
    /// containers, which fail before the hook is called.
    fn take_over_from_earlier_service(&self) -> Result<()> {
        let Some(state) = deferred_starts::last_state(self.root) else { return Ok(()) };
        let people = Interventions::read(self.root, &self.tasks)?;
        let deferred = deferred_starts::all(self.root)?;
        for vmid in state.waiting.keys().filter(|vmid| !deferred.contains_key(vmid)) {
            let last = people.last_start_task(*vmid);
            if let Some(last) = last.filter(|last| last.end(self.root) == End::Failed) {
                deferred_starts::note(self.root, *vmid, &DeferredStart::since(last.begun))?;
            }
        }
        Ok(())
    }

    /// Defers the start of every guest that should run and does not, once a person has agreed.
    /// Returns whether there is any.
    fn ask_which(&self, yes: bool) -> Result<bool> {
        let people = Interventions::read(self.root, &self.tasks)?;
        let is_starting_all = people.is_starting_all();
        let mut due = Vec::new();
        for one in self.read_guests(&people)? {
            let vmid = one.file.vmid;
            let is_to_come = is_starting_all && people.last_start(vmid).is_none();
            let is_with_ha = one.by_ha && !ha::gave_up(self.root, one.file.kind, vmid);
            let is_left = one.runs || one.is_busy || is_to_come || is_with_ha;
            if !is_left && people.of(vmid, Duration::ZERO)?.is_none() {
                due.push(one);
            }
        }
        if due.is_empty() {
            outln!(
                "There are no guests to start: those that start at boot are running, or were \
                    stopped since."
            );
            return Ok(false);
        }
        confirm(yes, || {
            let names: Vec<String> =
                due.iter().map(|one| format!("  {}\n", title(&one.guest))).collect();
            format!(
                "These guests will be started, each as soon as Ceph serves its \
                disks:\n{}",
                names.concat()
            )
        })?;
        for one in due {
            deferred_starts::note(self.root, one.file.vmid, &DeferredStart::now())?;
        }
        Ok(true)
    }

    /// Works until no start is left to make, or the time is over.
    fn make_all(&mut self, end: Duration) -> Exit {
        loop {
            if since_boot() >= end {
                let over = "the time for deferred starts is over (`late_start`)";
                say("", &format!("{over}; guests that are down stay down"));
                return Exit::Deadline;
            }
            match self.round() {
                Ok(Some(exit)) => return exit,
                Ok(None) => {}
                // /etc/pve is away while `pve-cluster` restarts.
                Err(error) => log::info!("deferred starts: {}", error_text(&error)),
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Looks at everything once, and asks for the starts that are due. Returns how it ended once
    /// nothing is left.
    fn round(&mut self) -> Result<Option<Exit>> {
        if !pve_has_quorum(self.root) {
            return Ok(None);
        }
        if is_going_down() == Some(true) {
            say("", "the node is shutting down; no more guests are started");
            return Ok(Some(Exit::Stopped));
        }
        let people = Interventions::read(self.root, &self.tasks)?;
        let not_started = self.check_bulk_start(&people)?;
        self.drop_what_is_over(&people)?;
        let mut guests = self.read_guests(&people)?;
        self.defer_failed_starts(&mut guests, &people)?;
        self.look_at_disks(&guests, &people)?;
        self.count_failures(&not_started, &guests)?;
        self.leave_disks_in_use(&mut guests);
        self.hand_back_to_ha(&guests)?;
        self.ask_for_starts()?;
        self.tell(&guests);
        Ok(self.is_over(&guests, &people).then(|| self.conclude(&guests)))
    }

    /// Checks whether the bulk start that was asked for has ended. Returns those of its guests that
    /// do not run.
    fn check_bulk_start(&self, people: &Interventions) -> Result<Vec<u32>> {
        let mut asked = deferred_starts::all(self.root)?;
        asked.retain(|_, deferred| deferred.asked.is_some());
        let Some(begun) = asked.values().filter_map(|deferred| deferred.asked).max() else {
            return Ok(Vec::new());
        };
        let begun = Duration::from_millis(begun);
        let mut tasks = people.tasks.iter().filter(|task| task.begun >= begun);
        let end = match tasks.find(|task| task.is_start_of_all()) {
            Some(task) => task.end(self.root),
            None if since_boot() < begun + TASK_BEGINS => End::Runs,
            None => End::Failed,
        };
        let is_starting = asked.keys().any(|vmid| people.last_start(*vmid) == Some(End::Runs));
        if end == End::Runs || is_starting {
            return Ok(Vec::new());
        }
        bulk_start::end(self.root);
        let mut not_started = Vec::new();
        for (vmid, deferred) in asked {
            let has_started = people.last_start(vmid) == Some(End::Done);
            if has_started {
                say("", &format!("guest {vmid} is running"));
                deferred_starts::forget(self.root, vmid);
            } else if end == End::Stopped {
                say("", &format!("guest {vmid} stays down: its start was stopped by hand"));
                deferred_starts::forget(self.root, vmid);
            } else {
                let deferred = DeferredStart { asked: None, ..deferred };
                deferred_starts::note(self.root, vmid, &deferred)?;
                not_started.push(vmid);
            }
        }
        Ok(not_started)
    }

    /// Removes the notes of guests that have run since, or that people want to stay down.
    fn drop_what_is_over(&self, people: &Interventions) -> Result<()> {
        for (vmid, deferred) in deferred_starts::all(self.root)? {
            if deferred.asked.is_some() || self.hand_backs.is_at_work(vmid) {
                continue;
            }
            if let Some(why) = people.of(vmid, deferred.since_boot())? {
                say("", &format!("guest {vmid} {why}, and will not be started"));
                deferred_starts::forget(self.root, vmid);
            }
        }
        Ok(())
    }

    /// The guests of this node that should run, without those that the settings leave out.
    fn read_guests(&self, people: &Interventions) -> Result<Vec<WantedGuest>> {
        let root = self.root;
        let (storages, deferred) = (storage::load(root)?, deferred_starts::all(root)?);
        let settings = Settings::load_readable(root).0;
        let mut guests = Vec::new();
        for file in guests_of_node(root, &node_name(root)?)? {
            let Ok(guest) = guest::load(root, &file, &storages) else { continue };
            let vmid = file.vmid;
            let of_guest = settings.for_guest(vmid, guest.disks.iter().map(|disk| &disk.storage));
            let is_off =
                of_guest.mode == Mode::Off || self.at_boot && of_guest.late_start.is_zero();
            if is_off {
                deferred_starts::forget(root, vmid);
            }
            if is_off || !people.should_run(&guest) {
                continue;
            }
            let last_start = people.last_start(vmid);
            // QEMU also runs, paused, for the backup of a stopped VM.
            let is_backed_up = guest.locked() == Some("backup") && last_start != Some(End::Done);
            let runs = running(root, file.kind, vmid) == Reading::Known(true) && !is_backed_up;
            let is_locked = match guest.locked() {
                // Proxmox VE removes a lock that a backup has left behind.
                Some("backup") => people.is_backup_running(),
                Some("suspended") | None => false,
                Some(_) => true,
            };
            let is_busy = is_locked || last_start == Some(End::Runs);
            let by_ha = people.is_managed(vmid);
            let deferred = deferred.get(&vmid).cloned();
            guests.push(WantedGuest { file, guest, runs, by_ha, deferred, is_busy });
        }
        Ok(guests)
    }

    /// Looks at the disks of the guests that are down and that nobody has stopped.
    fn look_at_disks(&mut self, guests: &[WantedGuest], people: &Interventions) -> Result<()> {
        let mut files = Vec::new();
        for one in guests.iter().filter(|one| !one.runs && !one.guest.disks.is_empty()) {
            let vmid = one.file.vmid;
            match &one.deferred {
                Some(deferred) if deferred.asked.is_some() => continue,
                Some(deferred) => self.disks.forget_before(vmid, deferred.since_boot()),
                None if people.of(vmid, Duration::ZERO)?.is_some() => continue,
                None => {}
            }
            files.push(one.file.clone());
        }
        self.disks.look(self.root, &files, guests.iter().any(|one| one.deferred.is_some()))
    }

    /// Defers the starts that fail without the hook having deferred them: those of containers and
    /// of VMs with a cloud-init image, whose disks Proxmox VE maps before it calls the hook.
    fn defer_failed_starts(
        &self,
        guests: &mut [WantedGuest],
        people: &Interventions,
    ) -> Result<()> {
        for one in guests.iter_mut().filter(|one| !one.runs && one.deferred.is_none()) {
            let vmid = one.file.vmid;
            let Some(last) = people.last_start_task(vmid) else { continue };
            if self.disks.reason(vmid).is_some() && people.of(vmid, Duration::ZERO)?.is_none() {
                let deferred = DeferredStart::since(last.begun);
                deferred_starts::note(self.root, vmid, &deferred)?;
                one.deferred = Some(deferred);
            }
        }
        Ok(())
    }

    /// Counts the starts that have failed although Ceph serves the disks, and gives a guest up
    /// after some.
    fn count_failures(&mut self, not_started: &[u32], guests: &[WantedGuest]) -> Result<()> {
        for one in guests.iter().filter(|one| not_started.contains(&one.file.vmid)) {
            let vmid = one.file.vmid;
            let Some(deferred) = one.deferred.clone() else { continue };
            if self.disks.reason(vmid).is_some() || one.is_busy {
                continue;
            }
            let failures = deferred.failures + 1;
            if failures >= TRIES {
                self.has_failed = true;
                let title = title(&one.guest);
                say(
                    "",
                    &format!(
                        "{title}: the start has failed {failures} times; the guest stays \
                    down"
                    ),
                );
                deferred_starts::forget(self.root, vmid);
            } else {
                self.disks.not_before(vmid, since_boot() + self.grace);
                let deferred = DeferredStart { failures, ..deferred };
                deferred_starts::note(self.root, vmid, &deferred)?;
            }
        }
        Ok(())
    }

    /// Leaves the guests alone whose disks another client keeps open, which is no dead one then.
    fn leave_disks_in_use(&self, guests: &mut [WantedGuest]) {
        for one in guests.iter_mut().filter(|one| one.deferred.is_some()) {
            let vmid = one.file.vmid;
            if self
                .disks
                .in_use(vmid)
                .is_some_and(|since| since_boot() >= since + self.grace * IN_USE)
            {
                let title = title(&one.guest);
                say(
                    "",
                    &format!(
                        "{title}: another client has its disks open; the guest stays \
                    down"
                    ),
                );
                deferred_starts::forget(self.root, vmid);
                one.deferred = None;
            }
        }
    }

    /// Hands the guests back to HA, once each, that it gave up for want of their disks.
    fn hand_back_to_ha(&mut self, guests: &[WantedGuest]) -> Result<()> {
        for one in guests.iter().filter(|one| one.by_ha && !one.runs) {
            let vmid = one.file.vmid;
            let Some(deferred) = one.deferred.clone().filter(|deferred| !deferred.handed_back)
            else {
                continue;
            };
            if !ha::gave_up(self.root, one.file.kind, vmid) || self.ready(one).is_none() {
                continue;
            }
            let deferred = DeferredStart { handed_back: true, ..deferred };
            deferred_starts::note(self.root, vmid, &deferred)?;
            let title = title(&one.guest);
            say("", &format!("{title}: Ceph serves its disks; handed back to HA"));
            self.hand_backs.begin(self.root, &one.guest, move |error| {
                say("", &format!("{title}: {}", error_text(&error)));
            });
        }
        Ok(())
    }

    /// Since when a guest can be started.
    fn ready(&self, one: &WantedGuest) -> Option<Duration> {
        if one.is_busy {
            None
        } else if one.guest.disks.is_empty() {
            Some(Duration::ZERO)
        } else {
            self.disks.ready(one.file.vmid)
        }
    }

    /// Asks Proxmox VE to start the guests whose time has come, one group at a time.
    fn ask_for_starts(&mut self) -> Result<()> {
        // The look at the disks took a while: more starts were deferred, or people have decided
        // against some.
        if deferred_starts::all(self.root)?.is_empty() {
            return Ok(());
        }
        let people = Interventions::read(self.root, &self.tasks)?;
        let mut waiting = Vec::new();
        for one in self.read_guests(&people)?.iter().filter(|one| !one.by_ha) {
            let Some(deferred) = &one.deferred else { continue };
            if deferred.asked.is_some() {
                return Ok(());
            }
            if people.of(one.file.vmid, deferred.since_boot())?.is_none() {
                waiting.push((one.file.vmid, self.ready(one)));
            }
        }
        let due = ready_together(&waiting, since_boot());
        if due.is_empty() {
            return Ok(());
        }
        for (vmid, deferred) in deferred_starts::all(self.root)? {
            if due.contains(&vmid) {
                let asked = Some(milliseconds(since_boot()));
                deferred_starts::note(self.root, vmid, &DeferredStart { asked, ..deferred })?;
            }
        }
        let names = listed(&due);
        say("", &format!("Ceph serves the disks of {names}: asking Proxmox VE to start them"));
        bulk_start::ask(self.root, &due)
    }

    /// Publishes how the guests stand, and says it where that has changed.
    fn tell(&mut self, guests: &[WantedGuest]) {
        let mut waiting = BTreeMap::new();
        for one in guests.iter().filter(|one| !one.runs) {
            if let Some(reason) = self.disks.reason(one.file.vmid) {
                waiting.insert(one.file.vmid, reason.to_owned());
            }
        }
        let (at, told) = &self.told;
        let mut state = DeferredState {
            at: since_boot().as_secs(),
            wanted: guests.len(),
            running: guests.iter().filter(|one| one.runs).count(),
            waiting,
            mailed: told.mailed,
        };
        let deferred = guests.iter().filter_map(|one| one.deferred.as_ref());
        let first = deferred.map(DeferredStart::since_boot).min();
        self.has_deferred |= first.is_some();
        if !state.mailed && first.is_some_and(|first| since_boot() >= first + MAIL_AFTER) {
            state.mailed = true;
            post::mail_root(self.root, |node, to| down_mail(node, to, &state));
        }
        if let Err(error) = self.service.publish(self.root, &state) {
            log::warn!("cannot save the state of the guests: {}", error_text(&error));
        }
        let is_same = told.waiting == state.waiting
            || told.waiting.keys().eq(state.waiting.keys()) && since_boot() < *at + NEWS;
        if is_same {
            self.told.1 = DeferredState { waiting: told.waiting.clone(), ..state };
        } else {
            if !state.waiting.is_empty() {
                say("", &line(&state));
            }
            self.told = (since_boot(), state);
        }
    }

    /// Whether no start is left to make, and Proxmox VE and HA have tried every guest.
    fn is_over(&self, guests: &[WantedGuest], people: &Interventions) -> bool {
        let waits = |one: &WantedGuest| {
            match &one.deferred {
                Some(deferred) if deferred.handed_back => self.hand_backs.waits(one.file.vmid),
                Some(_) => true,
                // Its start may be about to fail for want of them.
                None => self.disks.reason(one.file.vmid).is_some(),
            }
        };
        if self.hand_backs.any_at_work() || guests.iter().any(|one| !one.runs && waits(one)) {
            return false;
        }
        let has_begun = !self.at_boot
            || since_boot() > self.began + NOBODY_STARTS
            || people.tasks.iter().any(Task::is_start_of_all);
        has_begun && !people.is_starting_all()
    }

    fn conclude(&self, guests: &[WantedGuest]) -> Exit {
        for one in guests {
            deferred_starts::forget(self.root, one.file.vmid);
        }
        let down: Vec<String> =
            guests.iter().filter(|one| !one.runs).map(|one| title(&one.guest)).collect();
        if self.has_deferred {
            let summary = summary(guests.len(), &down, since_boot());
            say("", &summary);
            if self.told.1.mailed {
                post::mail_root(self.root, |node, to| up_mail(node, to, &summary));
                let _ = self.service.publish(self.root, &DeferredState::default());
            }
        }
        if self.has_failed { Exit::Stopped } else { Exit::Ready }
    }
}
