//! `watch`: monitors the disks of running guests by polling Ceph and following the kernel log. It
//! changes nothing, except that with `--resume` [`crate::tools::rescue::command`] resumes paused
//! guests.

use crate::base::exit::Exit;
use crate::base::reading::{Failure, Origin, Reading};
use crate::commands::cli::WatchOptions as Options;
use crate::facts::ceph::cluster::NO_ANSWER;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::pve::qemu::QemuFacts;
use crate::read::ceph::session::SharedSessions;
use crate::read::pve::io_error_status::{self, QMP_TIMEOUT};
use crate::read::pve::node::node_name;
use crate::read::pve::qemu_block_graph::OpenDrives;
use crate::read::qemu_headers::{HEADERS_TIMEOUT, read_headers};
use crate::read::settings::load_settings;
use crate::report::json;
use crate::settings::Settings;
use crate::sys::exit::exit_process;
use crate::sys::parallel::{AT_ONCE, for_each};
use crate::sys::pmxcfs::{OutageCheck, read_without_outage};
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time;
use crate::tools::rescue::command;
use crate::tools::watch::diagnose::Watch;
use crate::tools::watch::diagnose::trouble::TroubleEvent;
use crate::tools::watch::facts::{ClusterLook, RunningDisk};
use crate::tools::watch::follow_kmsg::{Follower, KernelLogEvent};
use crate::tools::watch::mailer::{MailClock, Mailer};
use crate::tools::watch::metrics_file::MetricsFile;
use crate::tools::watch::other_programs::OtherPrograms;
use crate::tools::watch::persistent_connection::PersistentConnection;
use crate::tools::watch::read::{self, Running};
use crate::tools::watch::report;
use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// The capacity of the queue of kernel log lines. Further lines stay in the kernel's buffer.
const QUEUE_CAPACITY: usize = 1000;
/// How long to batch kernel log lines. A dying client logs dozens at once.
const GATHER: Duration = Duration::from_millis(250);

/// A cluster's connection parameters and persistent connection, or the reason there are none.
type KeptAccess = Result<(Connection, PersistentConnection), Failure>;

/// An input to the main loop.
enum Input {
    Kernel(KernelLogEvent),
    Stop,
}

/// Runs until SIGTERM, SIGINT or SIGHUP.
pub fn watch_disks(root: &Root, options: &Options) -> Result<Exit> {
    let (sender, inputs) = sync_channel(QUEUE_CAPACITY);
    let stop = sender.clone();
    // This must come before any other thread is spawned, so that all inherit the signal mask.
    wait_for_the_end(move || drop(stop.send(Input::Stop)))?;
    listen(root, sender);
    let metrics = options.metrics.clone().map(|file| MetricsFile::new(root, file));
    let every = Duration::from_secs(options.every);
    let mut watch = Watch::default();
    let to = Some(options.mail.as_str()).filter(|to| !["", "off"].contains(to));
    let post = to.map(|to| Mailer::open(root, to, MailClock::new(options.mail_speed), &mut watch));
    let mut service = WatchService {
        root: root.clone(),
        json: options.json,
        plain: !systemd_journal_logger::connected_to_journal(),
        resume: options.resume,
        watch,
        post,
        kept: BTreeMap::new(),
        other_programs: OtherPrograms::default(),
        settings: None,
        metrics,
    };
    service.follow(&inputs, every);
    service.metrics = None;
    // Exit without cleanup: closing a connection to an unresponsive cluster can block indefinitely.
    exit_process(Exit::Ready)
}

fn wait_for_the_end(stop: impl FnOnce() + Send + 'static) -> Result<()> {
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP].into_iter().collect();
    signals.thread_block().context("cannot set signals aside")?;
    thread::spawn(move || {
        let _ = signals.wait();
        stop();
    });
    Ok(())
}

/// Follows the kernel log in a thread. If that panics, the service exits and systemd restarts it.
fn listen(root: &Root, sender: SyncSender<Input>) {
    struct Deaf(SyncSender<Input>);
    impl Drop for Deaf {
        fn drop(&mut self) {
            let _ = self.0.send(Input::Stop);
        }
    }
    let follower = Follower::new(root);
    thread::spawn(move || {
        let stop_guard = Deaf(sender);
        follower.follow(|heard| stop_guard.0.send(Input::Kernel(heard)).is_ok());
    });
}

struct WatchService {
    root: Root,
    json: bool,
    /// Whether to print events as text on stdout. False if stdout already goes to the systemd
    /// journal.
    plain: bool,
    /// Whether to resume paused guests.
    resume: bool,
    watch: Watch,
    /// The persistent connections, keyed by the description of the cluster access.
    kept: BTreeMap<String, KeptAccess>,
    other_programs: OtherPrograms,
    /// The last settings that loaded successfully.
    settings: Option<Settings>,
    metrics: Option<MetricsFile>,
    post: Option<Mailer>,
}

impl WatchService {
    fn follow(&mut self, inputs: &Receiver<Input>, every: Duration) {
        let mut next = Instant::now();
        loop {
            if next <= Instant::now() {
                self.look();
                next = Instant::now() + self.soon().map_or(every, |soon| soon.min(every));
            }
            match inputs.recv_timeout(next.saturating_duration_since(Instant::now())) {
                Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
                Ok(Input::Kernel(first)) => {
                    let Some(heard) = gathered(first, inputs) else { return };
                    self.hear(&heard);
                    if let Some(soon) = self.soon() {
                        next = next.min(Instant::now() + soon);
                    }
                }
            }
        }
    }

    /// Returns the delay until an early poll, if one is needed. Mail is sent right after a poll.
    fn soon(&self) -> Option<Duration> {
        let mail = self.post.as_ref().and_then(|post| post.wait(&self.watch));
        self.watch.hurry().into_iter().chain(mail).min()
    }

    /// Handles kernel log lines. Rereads the mappings first, since a device may be newer than the
    /// last poll.
    fn hear(&mut self, heard: &[KernelLogEvent]) {
        self.look_at_node(&[]);
        let now = time::since_boot();
        for entry in heard {
            let events = match entry {
                KernelLogEvent::Line(line) => self.watch.lines(now, std::slice::from_ref(line)),
                KernelLogEvent::Readable => self.watch.kernel_log(now, None),
                KernelLogEvent::Unreadable(failure) => {
                    self.watch.kernel_log(now, Some(failure.clone()))
                }
            };
            self.tell(&events);
        }
        self.write_metrics();
        if let Some(post) = &self.post {
            post.note(&mut self.watch);
        }
    }

    fn look(&mut self) {
        let unopened =
            read_without_outage(&self.root, Duration::ZERO, || Ok(self.unopened_disks()));
        self.look_at_node(&unopened.unwrap_or_default());
        let check = OutageCheck::begin(&self.root);
        let mut looks = self.ask_clusters();
        if check.end().is_err() {
            looks.retain(is_from_ceph);
        }
        for look in &mut looks {
            self.other_programs.leave_out(&self.root, &self.watch, look);
        }
        let events = self.watch.clusters(time::since_boot(), looks);
        self.tell(&events);
        // Query QEMU after the clusters, whose state may explain why a guest is paused.
        let qemus = self.ask_qemus();
        let events = self.watch.qemus(time::since_boot(), qemus);
        self.tell(&events);
        if self.resume {
            let ready = self.watch.resumes(time::since_boot());
            ready.into_iter().for_each(|vmid| command::begin_resume(&self.root, vmid));
        }
        if let Some(metrics) = &mut self.metrics {
            metrics.looked_at = time::now().as_secs();
        }
        self.write_metrics();
        if let Some(post) = &mut self.post {
            post.mail(&mut self.watch);
        }
    }

    fn look_at_node(&mut self, unopened: &[RunningDisk]) {
        let root = self.root.clone();
        let running = read_without_outage(&root, Duration::ZERO, || Ok(self.read_running_guests()));
        let Running { mut look, clusters } = running.unwrap_or_else(|outage| {
            let failure = Failure::new("read the guests", outage.to_string());
            Running::unknown(&root, failure.on(Origin::Own))
        });
        if let Some(clusters) = clusters {
            self.keep(clusters);
        }
        if let Reading::Known(guests) = &mut look.guests {
            guests.disks.retain(|disk| !unopened.contains(disk));
        }
        let events = self.watch.node(time::since_boot(), look);
        self.tell(&events);
    }

    fn read_running_guests(&mut self) -> Running {
        let settings = match self.read_settings() {
            Reading::Known(settings) => settings,
            Reading::Unknown(failure) => return Running::unknown(&self.root, failure),
        };
        read::look_at_running_guests(&self.root, &|guest: &Guest, disk: &Disk| {
            let storages = guest.disks.iter().map(|disk| &disk.storage);
            settings.for_guest(guest.vmid, storages).disk(&disk.storage).mode
        })
    }

    /// Returns the disks without a watch that are only in their VM's config, and not in its QEMU.
    /// Leaving them out for one poll makes the watcher forget the client that it took for QEMU's.
    fn unopened_disks(&self) -> Vec<RunningDisk> {
        let mut disks: Vec<&RunningDisk> = self.watch.unwatched_disks().collect();
        let vmids: BTreeSet<u32> = disks.iter().map(|disk| disk.vmid).collect();
        let ask = |vmid: u32| Some((vmid, OpenDrives::read(&self.root, vmid, None, QMP_TIMEOUT)?));
        let answers: BTreeMap<u32, OpenDrives> =
            for_each(vmids, AT_ONCE, ask).into_iter().flatten().flatten().collect();
        disks.retain(|disk| answers.get(&disk.vmid).is_some_and(|it| !it.has_drive(&disk.key)));
        // Only for these does it matter whether another drive has the image.
        let answers = self.drives_with_images(disks.iter().map(|disk| disk.vmid).collect());
        disks.retain(|it| answers.get(&it.vmid).is_some_and(|all| !all.mentions(&it.image.image)));
        disks.into_iter().cloned().collect()
    }

    /// Asks each VM's QEMU for its status, and those that an error has paused for the failed disks.
    fn ask_qemus(&self) -> BTreeMap<u32, Reading<QemuFacts>> {
        let mut qemus = io_error_status::read_all(&self.root, &self.watch.guests());
        let paused =
            qemus.iter().filter(|(_, it)| it.known().is_some_and(QemuFacts::is_paused_by_error));
        for (vmid, drives) in self.drives_with_images(paused.map(|(vmid, _)| *vmid).collect()) {
            if let Some(Reading::Known(qemu)) = qemus.get_mut(&vmid)
                && let Some(failed) = drives.failed()
            {
                qemu.failed = failed;
            }
        }
        qemus
    }

    /// Reads the drives of these VMs, with their images if their headers answer. All the headers
    /// share one time limit, so that a silent cluster delays a poll only once.
    fn drives_with_images(&self, vmids: BTreeSet<u32>) -> BTreeMap<u32, OpenDrives> {
        let _shared = SharedSessions::begin();
        let (root, end) = (&self.root, Instant::now() + HEADERS_TIMEOUT);
        let answers = for_each(vmids, AT_ONCE, |vmid| {
            let left = end.saturating_duration_since(Instant::now());
            let headers = read_headers(root, vmid, left).ok();
            Some((vmid, OpenDrives::read(root, vmid, headers.as_ref(), QMP_TIMEOUT)?))
        });
        answers.into_iter().flatten().flatten().collect()
    }

    fn read_settings(&mut self) -> Reading<Settings> {
        match load_settings(&self.root) {
            Ok(settings) => {
                self.settings = Some(settings.clone());
                Reading::Known(settings)
            }
            Err(error) => {
                let failure = Failure::new("tell which disks to watch", format!("{error:#}"));
                Reading::Unknown(failure.on(Origin::Own))
            }
        }
    }

    /// Updates the persistent connections: keeps those still in use and closes the others.
    fn keep(&mut self, clusters: BTreeMap<String, Result<Connection, Failure>>) {
        let mut before = std::mem::take(&mut self.kept);
        for (place, connection) in clusters {
            let kept = match connection {
                Err(failure) => Err(failure),
                Ok(connection) => Ok(match before.remove(&place) {
                    Some(Ok((old, kept))) if old == connection => (old, kept),
                    _ => (connection.clone(), PersistentConnection::new(connection)),
                }),
            };
            self.kept.insert(place, kept);
        }
        if !before.is_empty() {
            thread::spawn(move || drop(before));
        }
    }

    /// Queries all clusters in parallel, so that an unresponsive one does not delay the others.
    fn ask_clusters(&self) -> Vec<ClusterLook> {
        let limit = self.settings.clone().unwrap_or_default().general().connect_timeout;
        let ask = |(place, kept): (&String, &KeptAccess)| match kept {
            Ok((_, kept)) => kept.ask(&self.watch.asks(place), limit),
            Err(failure) => Reading::Unknown(failure.clone()),
        };
        let answers = for_each(&self.kept, usize::MAX, ask);
        let looks = self.kept.keys().zip(answers).map(|(place, answer)| ClusterLook {
            cluster: place.clone(),
            answer: answer.unwrap_or_else(Reading::Unknown),
        });
        looks.collect()
    }

    fn tell(&self, events: &[TroubleEvent]) {
        for event in events {
            let line = report::line(event);
            to_journal(event, &line);
            if self.json {
                outln!("{}", json::in_one_line(&report::json(event, time::now().as_secs())));
            } else if self.plain {
                out!("{}", report::event_text(event, width()));
            }
        }
    }

    fn write_metrics(&mut self) {
        if let Some(metrics) = self.metrics.as_mut().filter(|metrics| metrics.looked_at > 0) {
            let node = node_name(&self.root).unwrap_or_default();
            let standing = self.watch.standing();
            let disks = self.watch.disks();
            metrics.write(&report::metrics(&node, standing, disks, metrics.looked_at));
        }
    }
}

/// Whether a cluster has answered or was silent. Any other failure may come from a ceph.conf or a
/// keyring that could not be read.
fn is_from_ceph(look: &ClusterLook) -> bool {
    look.answer.failure().is_none_or(|failure| failure.is_one_of(&NO_ANSWER))
}

/// Batches the kernel log lines that follow `first`. Returns `None` if the service is stopping.
fn gathered(first: KernelLogEvent, inputs: &Receiver<Input>) -> Option<Vec<KernelLogEvent>> {
    let until = Instant::now() + GATHER;
    let mut heard = vec![first];
    while heard.len() < QUEUE_CAPACITY {
        match inputs.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(Input::Kernel(more)) => heard.push(more),
            Ok(Input::Stop) | Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => break,
        }
    }
    Some(heard)
}

/// Logs an event as one systemd journal entry with structured fields, if there is a journal.
fn to_journal(event: &TroubleEvent, line: &str) {
    let fields = report::fields(event);
    let values: Vec<(&str, &str)> =
        fields.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let mut record = log::Record::builder();
    record.level(report::level(event)).target("rbd_preflight::diagnose::watch");
    log::logger().log(&record.args(format_args!("{line}")).key_values(&values.as_slice()).build());
}
