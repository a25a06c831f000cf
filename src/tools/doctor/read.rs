//! Collects the facts about this node for `doctor`. Changes nothing, and queries no cluster for
//! longer than the settings allow.

use crate::base::command::Command;
use crate::base::reading::{Failure, Origin, Reading, error_text};
use crate::change::image_meta::this_boot;
use crate::diagnose::live::write_caches::CachedDisk;
use crate::facts::ceph::caps::Caps;
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::mon_reachability::MonReachability;
use crate::facts::ceph::qemu_keyring::SecondKey;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::guest::{Disk, Guest};
use crate::facts::pve::our_snippet::{innermost, ours};
use crate::facts::pve::snippet::{ScriptFault, SnippetFacts};
use crate::facts::pve::storage::RbdStorage;
use crate::facts::survey::Survey;
use crate::journal::{Journal, deferred_starts};
use crate::legacy::own_script_files;
use crate::node::unrecorded_guests::{lacks_record, should_have_records};
use crate::rbd::spec::Spec;
use crate::read::ceph::caps::find_caps;
use crate::read::ceph::cluster::{ClusterReading, read_cluster};
use crate::read::ceph::monitors::osd_hosts;
use crate::read::ceph::path_mtu::hosts_with_loss;
use crate::read::ceph::pool_images::{ConnectedPool, Unlisted, find_unlisted};
use crate::read::ceph::sharing::share;
use crate::read::ceph::{ffi, mon_reachability, qemu_keyring, session};
use crate::read::gather::{SurveyOptions, survey_guests};
use crate::read::guest_caches::cached_disks;
use crate::read::keyring::keyring_facts;
use crate::read::krbd::{self, kmsg, module};
use crate::read::pve::connection::connection;
use crate::read::pve::hookscript::{self, Caller};
use crate::read::pve::keyring;
use crate::read::pve::load::Index;
use crate::read::pve::node::{find_guest, guests_of_node, node_name, qemu_command, running};
use crate::read::pve::our_snippet::{ON_LOCAL, OtherNode, is_released};
use crate::read::pve::snippet_storage::packaged_snippet;
use crate::read::pve::storage::{self, StorageConfig};
use crate::read::pve::werror::{WerrorSetting, started_drives};
use crate::read::pve::{guest, ha_rules, qemu, snippet};
use crate::settings::policy::Policy;
use crate::settings::{GuestSettings, Settings};
use crate::sys::parallel::{beside, for_each};
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::process::{self, Outcome, find};
use crate::sys::root::Root;
use crate::tools::doctor::facts::{
    CheckResult, DoctorFacts, NotedFacts, PROGRAMS, PausingFacts, QemuState, Snippet, SnippetState,
    StorageCheck,
};
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A nonexistent image name, looked up to test access to a pool.
const NO_IMAGE: &str = "rbd-preflight-doctor";
/// The time limit for system commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The udev files that create Proxmox VE's device links, each with its possible locations.
const UDEV: [(&str, &[&str]); 2] = [
    (
        "50-rbd-pve.rules",
        &[
            "/usr/lib/udev/rules.d/50-rbd-pve.rules",
            "/lib/udev/rules.d/50-rbd-pve.rules",
            "/etc/udev/rules.d/50-rbd-pve.rules",
        ],
    ),
    ("ceph-rbdnamer-pve", &["/usr/libexec/ceph-rbdnamer-pve"]),
];

/// Asks the other nodes whether they have the program, and the snippet under the given names.
type Elsewhere<'a> = dyn Fn(&StorageConfig, &[String]) -> Vec<OtherNode> + Sync + 'a;

/// Looks at this node. `not_found`: why the snippet does not find the program here.
pub fn gather(
    root: &Root,
    not_found: Option<String>,
    elsewhere: &Elsewhere<'_>,
    settings: &GuestSettings,
    all_settings: Option<&Settings>,
) -> Result<DoctorFacts> {
    let limit = settings.connect_timeout;
    let node = node_name(root)?;
    let config = storage::load(root);
    let kernel = krbd::gather(root);
    let guests = guests(root, &node, &config);
    let snippets = snippets(root, &node, &config, &guests);
    let names: Vec<String> = asked(&guests).into_iter().collect();
    let elsewhere = || config.as_ref().map_or_default(|config| elsewhere(config, &names));
    let ask = || match &config {
        Ok(config) => {
            let mut storages = ask_storages(root, &node, config, settings);
            look_for_lost_packets(&mut storages, limit);
            look_for_unlisted_images(&mut storages, limit);
            look_for_qemus_keys(root, &guests, &mut storages, limit);
            Reading::Known(storages)
        }
        Err(failure) => Reading::Unknown(failure.clone()),
    };
    let cached = || cached(root, &config, &guests, limit);
    let ask = || beside(cached, ask);
    let (elsewhere, (clock, (cached, storages))) =
        beside(elsewhere, || beside(|| clock(root), ask));
    let is_early = |_: &Guest, disk: &Disk| disk.is_opened_without_hook();
    let without_hook = survey_guests_with(root, &config, &guests, &storages, limit, &is_early);
    let is_recorded = |guest: &Guest, disk: &Disk| {
        config.as_ref().ok().zip(all_settings).is_some_and(|(config, settings)| {
            should_have_records(root, config, settings, guest)
                && !Policy::of(settings, guest).0.acting().skips_storage(&disk.storage)
        })
    };
    let recorded = survey_guests_with(root, &config, &guests, &storages, limit, &is_recorded);
    let boot = this_boot(root);
    let unrecorded = recorded.map(|surveys| {
        let lacks = |mut survey: Survey| {
            let guest = survey.guest.clone();
            survey.disks.retain(|disk| is_recorded(&guest, &disk.disk));
            lacks_record(root, &survey, &boot).then_some(guest.vmid)
        };
        surveys.into_iter().filter_map(lacks).collect()
    });
    Ok(DoctorFacts {
        without_hook: without_hook.into(),
        unrecorded: unrecorded.into(),
        is_pve: root.is_pve().unwrap_or(true),
        has_pmxcfs: root.has_pmxcfs(),
        why_no_pmxcfs: if root.has_pmxcfs() { None } else { root.why_no_pmxcfs() },
        may_read: root.is_readable_whole(),
        programs: PROGRAMS
            .map(|(name, ..)| (name, find(name).map(|path| path.display().to_string())))
            .into(),
        libraries: ffi::libraries()
            .map_err(|missing| format!("{}: {}", missing.library, missing.detail)),
        release: ffi::release(),
        loadable: module::loadable(root, &kernel).map(works),
        kernel,
        udev_missing: udev_missing(root),
        kernel_log: works(kmsg::mark(root)),
        clock: clock.ok().flatten(),
        journal: works(Journal::open(root).writable()),
        dropped: config
            .iter()
            .flat_map(|config| config.notes.clone())
            .chain(ha_rules::unseen(root))
            .collect(),
        storages,
        own_scripts: own_scripts(root, &node, &config, &guests),
        noted: all_noted(root).map_err(|error| error_text(&error)),
        not_found,
        in_snapshots: in_snapshots(root, &node, &guests),
        pausing: guests
            .known()
            .into_iter()
            .flatten()
            .filter_map(|guest| pausing(root, guest.as_ref().ok()?))
            .collect(),
        cached: cached.unwrap_or_default(),
        qemu: qemus(root, &guests),
        snippets,
        guests,
        elsewhere: elsewhere.unwrap_or_default(),
        boot_unit: is_enabled(root, "rbd-preflight-boot.service"),
        watch_unit: is_enabled(root, "rbd-preflight-watch.service"),
        late_start_unit: is_enabled(root, deferred_starts::UNIT),
        node,
    })
}

fn works<T>(result: Result<T>) -> CheckResult {
    result.map(drop).map_err(|error| error_text(&error))
}

fn udev_missing(root: &Root) -> Vec<&'static str> {
    let there = |places: &[&str]| places.iter().any(|place| root.path(place).is_file());
    UDEV.iter().filter(|(_, places)| !there(places)).map(|(name, _)| *name).collect()
}

/// Whether the clock is synchronized. systemd-timesyncd reports that in a file; for chrony, ntpd
/// and others, timedatectl does.
fn clock(root: &Root) -> Option<bool> {
    if root.path("/run/systemd/timesync/synchronized").exists() {
        return Some(true);
    }
    if !root.is_system() || find("timedatectl").is_none() {
        return None;
    }
    let command = Command::new("timedatectl")
        .args(["show", "-p", "NTPSynchronized", "--value"])
        .deadline(COMMAND_TIMEOUT);
    let outcome = process::ask(&command).and_then(Outcome::check).ok()?;
    match String::from_utf8_lossy(&outcome.stdout).trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

/// Checks this node's storages. As in a survey, those with the same cluster, user and key share a
/// connection, since a slow node cannot set up one for each in time. Each connection has its own
/// thread, so an unresponsive cluster delays no other.
fn ask_storages(
    root: &Root,
    node: &str,
    config: &StorageConfig,
    settings: &GuestSettings,
) -> Vec<StorageCheck> {
    let _shared = session::SharedSessions::begin();
    let pattern = &keyring::installed_check(root);
    let prepare = |section| match connection(root, section) {
        Ok(connection) => StorageCheck {
            keyring: keyring_facts(&connection, pattern),
            connection: Some(connection),
            ..unasked(section, Failure::late("ask the cluster"))
        },
        Err(failure) => unasked(section, failure),
    };
    let mut storages: Vec<_> = config.rbd.iter().filter(|it| it.is_on(node)).map(prepare).collect();
    let shared = share(&Vec::from_iter(storages.iter().filter_map(|it| it.connection.clone())));
    let mut groups = Vec::from_iter(shared.connections.iter().map(|it| (it, Vec::new())));
    for (storage, group) in storages.iter_mut().filter(|it| it.connection.is_some()).zip(shared.of)
    {
        groups[group].1.push(storage);
    }
    let answers = for_each(&groups, usize::MAX, |(connection, group)| {
        let specs = Vec::from_iter(group.iter().map(|storage| no_image_in(&storage.section)));
        ask_cluster(root, connection, &specs, settings)
    });
    for ((_, group), answer) in groups.into_iter().zip(answers) {
        let (cluster, reachability, caps) = answer.unwrap_or_else(|failure| {
            (Reading::Unknown(failure.clone()), None, Reading::Unknown(failure))
        });
        for (index, storage) in group.into_iter().enumerate() {
            storage.cluster = cluster.map(|(facts, images)| (facts.clone(), images[index].clone()));
            storage.reachability.clone_from(&reachability);
            storage.caps = caps.clone();
        }
    }
    storages
}

fn unasked(section: &RbdStorage, failure: Failure) -> StorageCheck {
    StorageCheck {
        section: section.clone(),
        connection: None,
        cluster: Reading::Unknown(failure.clone()),
        caps: Reading::Unknown(failure),
        keyring: None,
        qemu_keyring: None,
        second_key: None,
        reachability: None,
        lost: Vec::new(),
        unlisted: None,
    }
}

fn no_image_in(section: &RbdStorage) -> Spec {
    let RbdStorage { pool, namespace, .. } = section;
    Spec { pool: pool.clone(), namespace: namespace.clone(), image: NO_IMAGE.to_owned() }
}

/// Reads a cluster, the images and the user's caps. If our own time limit cuts that short, it asks
/// once more with `check_deadline`: explaining a missing image takes many requests in a row.
fn ask_cluster(
    root: &Root,
    connection: &Connection,
    specs: &[Spec],
    settings: &GuestSettings,
) -> (ClusterReading, Option<MonReachability>, Reading<Caps>) {
    let read_within = |limit| {
        let read = || read_cluster(connection, specs, limit);
        mon_reachability::beside(connection, limit, read, Reading::failure)
    };
    let mut limit = settings.connect_timeout;
    let (mut cluster, mut reachability) = read_within(limit);
    if is_cut_short(&cluster) {
        limit = limit.max(settings.check_deadline);
        (cluster, reachability) = read_within(limit);
    }
    let caps = match &cluster {
        Reading::Known(_) => find_caps(root, connection, &connection.user, limit),
        Reading::Unknown(failure) => Reading::Unknown(failure.clone()),
    };
    (cluster, reachability, caps)
}

fn is_cut_short(cluster: &ClusterReading) -> bool {
    let is_late = |failure: &Failure| failure.origin == Origin::Late;
    match cluster {
        Reading::Unknown(failure) => is_late(failure),
        Reading::Known((facts, images)) => {
            facts.blocklist.failure().is_some_and(is_late)
                || images.iter().any(|it| matches!(it, ImageReading::Unknown(why) if is_late(why)))
        }
    }
}

/// Checks which keys QEMU finds. QEMU is not given the keyring that `rbd` gets.
fn look_for_qemus_keys(
    root: &Root,
    guests: &LoadedGuests,
    storages: &mut [StorageCheck],
    limit: Duration,
) {
    let installed = qemu::installed(root);
    for storage in storages.iter_mut().filter(|storage| !storage.section.krbd) {
        let Some(connection) = &storage.connection else { continue };
        let opened = |guest: &&Guest| {
            let mut disks = guest.disks.iter();
            disks.any(|disk| disk.storage == storage.section.id && disk.is_librbd_drive())
        };
        let read = guests.known().into_iter().flatten().filter_map(|guest| guest.as_ref().ok());
        // A single guest that is started without a keyring option is enough.
        let by_blockdev =
            read.filter(opened).filter_map(|guest| qemu::by_blockdev(guest, &installed)).max();
        if by_blockdev == Some(true) {
            storage.qemu_keyring = qemu_keyring::lacking(connection);
        }
        let second = qemu_keyring::second_key(connection).filter(|_| by_blockdev != Some(false));
        let accepted =
            second.as_ref().filter(|second| !second.same && storage.cluster.known().is_some());
        let accepted =
            accepted.map(|second| qemu_keyring::is_accepted(connection, &second.path, limit));
        storage.second_key = second.map(|second| SecondKey { accepted, by_blockdev, ..second });
    }
}

/// Looks for packets that are lost on the way to OSDs, once for each cluster.
fn look_for_lost_packets(storages: &mut [StorageCheck], limit: Duration) {
    let mut known = BTreeMap::new();
    for storage in storages {
        let (Some(connection), Some((cluster, _))) = (&storage.connection, storage.cluster.known())
        else {
            continue;
        };
        let lost = known.entry(cluster.fsid.clone()).or_insert_with(|| {
            let osds = session::open(connection, limit).and_then(|cluster| osd_hosts(&cluster));
            // The list of OSDs is a large answer, so it is lost if the monitors are affected too.
            hosts_with_loss(
                osds.unwrap_or_else(|_| mon_reachability::monitor_addresses(connection)),
            )
        });
        storage.lost.clone_from(lost);
    }
}

/// Finds images that make Proxmox VE's image listing fail. This opens every image of a pool, so
/// storages that differ only in krbd or librbd access are checked once.
fn look_for_unlisted_images(storages: &mut [StorageCheck], limit: Duration) {
    let place = |storage: &StorageCheck| {
        storage.cluster.known()?;
        let connection = storage.connection.clone()?;
        Some(ConnectedPool {
            connection,
            pool: storage.section.pool.clone(),
            namespace: storage.section.namespace.clone(),
        })
    };
    let is_same = |one: &ConnectedPool, other: &ConnectedPool| {
        one.connection.conf == other.connection.conf
            && one.connection.mon_host == other.connection.mon_host
            && one.connection.user == other.connection.user
            && one.pool == other.pool
            && one.namespace == other.namespace
    };
    let mut places: Vec<ConnectedPool> = Vec::new();
    for place in storages.iter().filter_map(place) {
        if !places.iter().any(|known| is_same(known, &place)) {
            places.push(place);
        }
    }
    let found = for_each(&places, usize::MAX, |place| find_unlisted(place, limit));
    let found: Vec<Option<Unlisted>> =
        found.into_iter().map(|found| found.unwrap_or_default()).collect();
    for storage in storages {
        let Some(own) = place(storage) else { continue };
        let looked_at = places.iter().position(|known| is_same(known, &own));
        storage.unlisted = looked_at.and_then(|at| found[at].clone());
    }
}

/// Surveys the guests that have a wanted disk. It leaves out storages that have just failed, since
/// those have a check of their own and would cost another timeout.
fn survey_guests_with(
    root: &Root,
    config: &Result<StorageConfig, Failure>,
    guests: &LoadedGuests,
    storages: &Reading<Vec<StorageCheck>>,
    limit: Duration,
    is_wanted: &dyn Fn(&Guest, &Disk) -> bool,
) -> Result<Vec<Survey>, Failure> {
    let all = storages.known().into_iter().flatten();
    let answering: BTreeSet<&str> =
        all.filter(|it| it.cluster.known().is_some()).map(|it| it.section.id.as_str()).collect();
    let has_wanted = |guest: &&Guest| {
        guest.disks.iter().any(|disk| answering.contains(&*disk.storage) && is_wanted(guest, disk))
    };
    let read = guests.known().into_iter().flatten().filter_map(|guest| guest.as_ref().ok());
    let guests: Vec<Guest> = read.filter(has_wanted).cloned().collect();
    let Some(config) = config.as_ref().ok().filter(|_| !guests.is_empty()) else {
        return Ok(Vec::new());
    };
    let survey = || -> Result<Vec<Survey>> {
        let index = &Index::read(root, config)?;
        let off = &|_, storage: &str| !answering.contains(storage);
        let on_image = &|| ();
        let options =
            SurveyOptions { config, index, list: false, changes: false, limit, on_image, off };
        Ok(survey_guests(root, guests.clone(), &options)?.0)
    };
    read_without_outage(root, Duration::ZERO, survey)
        .map_err(|error| Failure::new("check the guests", error_text(&error)))
}

type LoadedGuests = Reading<Vec<Result<Guest, (u32, String)>>>;

fn guests(root: &Root, node: &str, config: &Result<StorageConfig, Failure>) -> LoadedGuests {
    let read = || -> Result<Vec<_>, Failure> {
        let config = config.as_ref().map_err(Failure::clone)?;
        let all = guests_of_node(root, node)?.into_iter();
        Ok(all
            .map(|file| {
                guest::load(root, &file, config).map_err(|failure| (file.vmid, failure.to_string()))
            })
            .collect())
    };
    read().into()
}

/// The hookscripts of the guests that could be read.
fn hookscripts(guests: &LoadedGuests) -> impl Iterator<Item = (u32, &String)> {
    let read = guests.known().into_iter().flatten().filter_map(|guest| guest.as_ref().ok());
    read.filter_map(|guest| Some((guest.vmid, guest.hookscript.as_ref()?)))
}

/// Returns the volume IDs under which guests reference our snippet.
fn asked(guests: &LoadedGuests) -> BTreeSet<String> {
    let all = hookscripts(guests).map(|(_, volid)| volid.clone());
    all.filter(|volid| ours(volid).is_some()).collect()
}

/// Checks the snippet under each name that guests reference, or under its plain name if none does.
fn snippets(
    root: &Root,
    node: &str,
    config: &Result<StorageConfig, Failure>,
    guests: &LoadedGuests,
) -> Vec<SnippetState> {
    let mut names = asked(guests);
    if names.is_empty() {
        names.insert(config.as_ref().map_or(ON_LOCAL.to_owned(), |it| packaged_snippet(root, it)));
    }
    names.into_iter().map(|volid| snippet(root, node, config, volid)).collect()
}

fn snippet(
    root: &Root,
    node: &str,
    config: &Result<StorageConfig, Failure>,
    volid: String,
) -> SnippetState {
    let usual = || {
        format!("/var/lib/vz/{}", volid.split_once(':').map_or(volid.as_str(), |(_, name)| name))
    };
    let path = config.as_ref().ok().and_then(|config| snippet::path(config, &volid).ok());
    let path = path.unwrap_or_else(usual);
    let there = match (snippet::check(root, &path, &volid), root.path(&path).is_file()) {
        (Ok(()), _) if crate::read::pve::our_snippet::is_ours(&root.path(&path)) => Snippet::Runs,
        (Ok(()), _) if is_released(&root.path(&path)) => Snippet::Other,
        (Ok(()), _) => Snippet::Foreign,
        (Err(_), true) => Snippet::NotExecutable,
        (Err(_), false) => Snippet::Missing,
    };
    let trouble = |config| hookscript::trouble(root, config, node, Caller::ProxmoxVe, &volid);
    let trouble = config.as_ref().ok().and_then(trouble);
    let storage_off = trouble.filter(|it| matches!(it.fault, Some(ScriptFault::StorageOff { .. })));
    SnippetState { volid, path, there, storage_off }
}

/// Returns the guests' own scripts that Proxmox VE would refuse.
fn own_scripts(
    root: &Root,
    node: &str,
    config: &Result<StorageConfig, Failure>,
    guests: &LoadedGuests,
) -> Vec<(u32, SnippetFacts)> {
    let broken = |(vmid, volid): (u32, &String)| {
        let (config, script) = (config.as_ref().ok()?, ours(volid)?.own_script?);
        let trouble = hookscript::trouble(root, config, node, Caller::Snippet, &script)?;
        let is_refused = trouble.refused.known().is_some() && trouble.missing_interpreter.is_none();
        is_refused.then_some((vmid, trouble))
    };
    hookscripts(guests).filter_map(broken).collect()
}

fn all_noted(root: &Root) -> Result<Vec<NotedFacts>> {
    let found = |vmid| -> Result<NotedFacts> {
        let noted =
            own_script_files::read_own_script(root, vmid).map_err(|error| error_text(&error));
        Ok(NotedFacts { vmid, noted, node: find_guest(root, vmid)?.map(|guest| guest.node) })
    };
    own_script_files::all(root)?.into_iter().map(found).collect()
}

/// Returns attached guests without their own script whose snapshots reference another
/// hookscript.
fn in_snapshots(root: &Root, node: &str, guests: &LoadedGuests) -> Vec<(u32, Vec<String>)> {
    let plain = |volid: &str| ours(volid).is_some_and(|ours| ours.own_script.is_none());
    let attached: BTreeSet<u32> =
        hookscripts(guests).filter(|(_, volid)| plain(volid)).map(|(vmid, _)| vmid).collect();
    let files = guests_of_node(root, node).unwrap_or_default().into_iter();
    let read = files.filter(|file| attached.contains(&file.vmid)).filter_map(|file| {
        let text = file.read(root).ok()?;
        let text = String::from_utf8_lossy(&text);
        let snapshots = text.lines().skip_while(|line| !line.starts_with('['));
        let named = snapshots.filter_map(|line| line.strip_prefix("hookscript:")).map(str::trim);
        let others: BTreeSet<String> = named.filter_map(innermost).collect();
        (!others.is_empty()).then(|| (file.vmid, others.into_iter().collect()))
    });
    read.collect()
}

/// Reads the QEMU versions of the running VMs that use librbd with an iothread. In affected
/// releases, blocklisting their client may crash them.
fn qemus(root: &Root, guests: &Reading<Vec<Result<Guest, (u32, String)>>>) -> QemuState {
    let guests = guests.known().into_iter().flatten().filter_map(|guest| guest.as_ref().ok());
    let has_both = |guest: &&Guest| {
        running(root, guest.kind, guest.vmid) == Reading::Known(true)
            && qemu_command(root, guest.vmid)
                .is_ok_and(|command| qemu::has_librbd_and_iothread(&command))
    };
    let version = |guest: &Guest| (guest.vmid, qemu::running_version(root, guest.vmid).into());
    QemuState {
        installed: qemu::installed(root),
        running: guests.filter(has_both).map(version).collect(),
    }
}

/// Reads which disks pause a VM on an I/O error. Returns `None` if no disk can.
fn pausing(root: &Root, guest: &Guest) -> Option<PausingFacts> {
    let WerrorSetting { set, missing, .. } = werror(root, guest)?;
    let started_drives =
        qemu_command(root, guest.vmid).map_or_default(|command| started_drives(&command));
    (!guest.template && set.len() + missing.len() > 0).then(|| PausingFacts {
        vmid: guest.vmid,
        set: !set.is_empty(),
        missing: !missing.is_empty(),
        waiting: set.iter().any(|key| started_drives.get(key) == Some(&false)),
    })
}

fn werror(root: &Root, guest: &Guest) -> Option<WerrorSetting> {
    let config = find_guest(root, guest.vmid).ok()??.read(root).ok()?;
    Some(WerrorSetting::read(guest, &config))
}

/// Reads the write caches of the VMs that pause on I/O errors.
fn cached(
    root: &Root,
    config: &Result<StorageConfig, Failure>,
    guests: &LoadedGuests,
    limit: Duration,
) -> Vec<CachedDisk> {
    let Ok(config) = config else { return Vec::new() };
    let guests = guests.known().into_iter().flatten().flatten().filter(|guest| !guest.template);
    let guests = guests.filter_map(|guest| Some((guest.clone(), werror(root, guest)?)));
    let pausing: Vec<_> = guests.filter(|(_, setting)| !setting.set.is_empty()).collect();
    cached_disks(root, config, &pausing, limit)
}

/// The unit is linked to a target, as `systemctl enable` does.
fn is_enabled(root: &Root, unit: &str) -> bool {
    let link = root.path("/etc/systemd/system/multi-user.target.wants").join(unit);
    link.symlink_metadata().is_ok()
}
