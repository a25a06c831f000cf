//! `ImageCase`, the per-image input of the rules, and general findings about an image: missing,
//! unreadable, in the trash or mirrored.

use crate::base::bytes::shown_size;
use crate::base::command::Command;
use crate::base::dates;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::access::{caps, connection_failure};
use crate::diagnose::clients::lock_takeover;
use crate::diagnose::clients::second_writer::why_not_written;
use crate::diagnose::clients::watchers::{ImageClients, WatcherKind};
use crate::diagnose::finding::Finding;
use crate::diagnose::health::silent_osds::SilentImage;
use crate::diagnose::health::{inactive_groups, pool_availability, silent_osds};
use crate::diagnose::images::plugin;
use crate::diagnose::remedies::advice;
use crate::diagnose::remedies::daemons::DaemonManagement;
use crate::diagnose::remedies::disk_role::is_kubernetes_volume;
use crate::diagnose::safety;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::image::{
    ImageElsewhere, ImageFacts, ImageReading, Namesake, REMOVING, Trashed, WriteCache,
};
use crate::facts::ceph::open_failure_cause::OpenFailureCause;
use crate::facts::krbd::{KernelFacts, Mapping};
use crate::facts::lock_owner::{self, LockOwnerLiveness};
use crate::facts::pve::config_types::Kind;
use crate::facts::pve::connection::rbd_arguments;
use crate::facts::pve::guest::{Guest, RbdDriver, Role};
use crate::facts::pve::volume::owner;
use crate::facts::survey::{DiskFacts, StorageFacts, Survey};
use crate::rbd::action::{Action, ActionReport, ActionResult, Change, Target};
use crate::rbd::features::Features;
use crate::rbd::findings::guard::while_closed;
use crate::rbd::findings::{Advice, Code, RemedyKind, Variant};
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::settings::{DiskSettings, GuestSettings};

const AT_BOOT: &str = "at boot, all guests would have to wait for the second check that shows \
    whether the lock's owner is dead; the guest's hook does that when the guest starts, or a later \
    repair";

const ONLY_READ: &str = "this start only reads the disk, so it does not wait for the second check \
    that shows whether the lock's owner is dead";

/// An image that was read successfully, with the context that the rules need.
#[derive(Clone)]
pub struct ImageCase<'a> {
    pub survey: &'a Survey,
    pub disk: &'a DiskFacts,
    pub spec: Spec,
    pub facts: &'a ImageFacts,
    pub settings: DiskSettings,
    pub guest_settings: &'a GuestSettings,
    pub trigger: &'a Trigger,
    /// Where this node's kernel has it mapped.
    pub mapped: Reading<Vec<Mapping>>,
    /// Whether it may be changed, and why not.
    pub may_change: Result<(), String>,
    /// Whether it may be mapped, or why not. Some watchers do not prevent a map
    /// ([`ImageClients::let_map`]).
    may_map: Result<(), String>,
    pub users: ImageClients<'a>,
    /// Whether anything may be changed for its guest, and why not.
    pub may_change_guest: Result<(), String>,
    /// Whether this run affects no start, and the settings forbid changes on the disk's storage.
    pub is_check_without_repairs: bool,
    pub target: Target,
}

impl<'a> ImageCase<'a> {
    /// `None` if the disk's image was not found, or not read.
    pub fn of(survey: &'a Survey, policy: &'a Policy, disk: &'a DiskFacts) -> Option<Self> {
        let spec = disk.spec()?;
        let facts = disk.facts()?;
        let storage = survey.storage_of(disk)?;
        let mapped = survey.mapped(disk);
        let may_change_guest = policy
            .allow(&storage.section.id)
            .and_then(|()| safety::allow_guest(survey))
            .and_then(|()| safety::allow_storage(storage));
        let users = ImageClients::of(survey, disk, facts, &mapped);
        let harmless = users.let_map();
        let allow = |harmless: &[Watcher]| {
            may_change_guest.clone()?;
            allow_image(survey, disk, facts, &mapped, harmless)
        };
        let may_change = allow(&[]);
        let may_map = allow(&harmless);
        let target = Target {
            storage: storage.section.id.clone(),
            fsid: survey.cluster_facts(disk)?.fsid.clone(),
            spec: spec.clone(),
            id: Some(facts.id.clone()),
            rbd_arguments: rbd_arguments(&storage.section, &storage.connection),
        };
        let settings = policy.disk(&storage.section.id).clone();
        let is_check = policy.trigger == Trigger::ByHand && !policy.is_acting;
        Some(Self {
            survey,
            disk,
            spec,
            facts,
            settings,
            mapped,
            may_change,
            may_map,
            users,
            may_change_guest,
            is_check_without_repairs: is_check && policy.allow(&storage.section.id).is_err(),
            target,
            guest_settings: &policy.settings,
            trigger: &policy.trigger,
        })
    }

    pub fn storage(&self) -> Option<&'a StorageFacts> {
        self.survey.storage_of(self.disk)
    }

    pub fn fsid(&self) -> &str {
        &self.target.fsid
    }

    /// Judges the image as it would be if this node's kernel did not have it mapped.
    pub fn if_unmapped<T>(&self, judge: impl FnOnce(&ImageCase) -> T) -> T {
        let mut facts = self.facts.clone();
        if let Reading::Known(watchers) = &mut facts.watchers
            && let Some(own) = self.mapped.known()
        {
            watchers.retain(|watcher| {
                own.iter().all(|mapping| mapping.client_address != watcher.address)
            });
        }
        let mapped = self.mapped.map(|_| Vec::new());
        let may_change = self
            .may_change_guest
            .clone()
            .and_then(|()| allow_image(self.survey, self.disk, &facts, &mapped, &[]));
        judge(&ImageCase { facts: &facts, mapped, may_change, ..self.clone() })
    }

    /// Returns the same case as if these watchers forbade no change. Only use it to break a lock.
    pub fn beside(&self, readers: &[Watcher]) -> Self {
        let allow = |()| allow_image(self.survey, self.disk, self.facts, &self.mapped, readers);
        Self { may_change: self.may_change_guest.clone().and_then(allow), ..self.clone() }
    }

    /// Whether this start resets the image's features by disabling and re-enabling them.
    pub fn is_reset(&self) -> bool {
        *self.trigger == Trigger::Start { reset: true }
    }

    pub fn by_kernel(&self) -> bool {
        self.disk.disk.access == RbdDriver::Krbd
    }

    /// Whether this start may write to the image.
    pub fn start_may_write(&self) -> bool {
        why_not_written(self.survey, self.disk).is_none()
    }

    /// Whether a start that does not write would have to wait for the second check of the lock's
    /// owner.
    pub fn would_delay_reader(&self) -> bool {
        let liveness = || lock_owner::lock_owner_liveness(self.survey, self.disk);
        self.trigger.comes_before_a_start()
            && !self.start_may_write()
            && matches!(liveness(), Some(LockOwnerLiveness::NotYet(_)))
    }

    pub fn kernel(&self) -> &'a KernelFacts {
        &self.survey.node.kernel
    }

    /// Makes these changes the finding's remedy. It is automatic if the safety rules and the
    /// settings allow them, and manual otherwise.
    pub fn fix(&self, mut finding: Finding, allowed: bool, changes: Vec<Change>) -> Finding {
        let needs_own_client =
            |change: &Change| matches!(change, Change::Map { noshare: true, .. });
        let is_needed = finding.stops() || changes.iter().any(needs_own_client);
        let actions: Vec<Action> = changes.into_iter().map(|change| self.action(change)).collect();
        let is_needed = is_needed || actions.iter().any(Action::is_invalidation);
        let mut permission = self.allow(&actions, allowed);
        if !is_needed && !self.is_reset() && self.would_delay_reader() {
            permission = permission.and(Err(ONLY_READ.to_owned()));
        }
        finding.remedy.refused = permission.is_err() && self.may_change.is_err();
        // What a safety rule forbids is not offered as a command either.
        if !finding.remedy.refused {
            finding = finding.commands(self.lines_for(&actions));
        }
        if let Err(why) = permission {
            return finding.fixed_by(RemedyKind::Manual).unrepaired(why);
        }
        finding.remedy.actions = actions;
        finding.fixed_by(RemedyKind::Automatic)
    }

    /// # Errors
    /// Why `repair` does not make these changes.
    fn allow(&self, actions: &[Action], by_settings: bool) -> Result<(), String> {
        let only_maps = actions.iter().all(Action::is_map);
        if only_maps { &self.may_map } else { &self.may_change }.clone()?;
        if !by_settings {
            return Err("the settings do not allow it (`change:`)".to_owned());
        }
        let stopped = *self.trigger == Trigger::AfterStop;
        if stopped && !self.disk.disk.before_hook && !actions.iter().any(Action::is_invalidation) {
            return Err("the next start does it".to_owned());
        }
        if self.is_for_the_hook(actions) {
            return Err(AT_BOOT.to_owned());
        }
        let Some((_, why)) = actions.iter().find_map(|action| self.gave_up(action)) else {
            return Ok(());
        };
        let has_failed =
            |report: &&ActionReport| matches!(report.result, ActionResult::Failed { .. });
        let tried = self.recent().iter().any(has_failed);
        Err(format!("{}{why}", if tried { "the first attempt failed: " } else { "" }))
    }

    /// Whether to leave the changes to the guest's hook, because at boot all guests would have to
    /// wait for the second check of the lock owner. The hook is too late for disks that Proxmox VE
    /// opens before calling it, unless the only change is to break a lock, which opening the image
    /// does too.
    pub fn is_for_the_hook(&self, actions: &[Action]) -> bool {
        let breaks_lock = |action: &Action| matches!(action.change, Change::BreakLock { .. });
        let before_hook = self.disk.disk.before_hook;
        let waits = || match lock_owner::lock_owner_liveness(self.survey, self.disk) {
            Some(LockOwnerLiveness::NotYet(_)) => true,
            // The kernel would wait for an owner whose watch has not expired yet.
            Some(LockOwnerLiveness::Dead) => {
                lock_owner::lost_owner(self.disk).is_some_and(|lost| !before_hook || !lost.watches)
            }
            _ => false,
        };
        let at_boot = matches!(self.trigger, Trigger::AtBoot { .. });
        at_boot && (!before_hook || actions.iter().all(breaks_lock)) && waits()
    }

    /// What this run has done on this very image.
    fn history(&self) -> impl Iterator<Item = &'a ActionReport> {
        let own = self.target.identity();
        self.survey.history.iter().filter(move |report| report.action.target.identity().may_be(own))
    }

    pub fn was_mapped(&self) -> bool {
        self.history().any(|report| report.done() && report.action.is_map())
    }

    /// What this run has done on this image since its last change that succeeded, which may have
    /// fixed the causes of earlier failures.
    pub fn recent(&self) -> Vec<&'a ActionReport> {
        let all: Vec<&ActionReport> = self.history().collect();
        let since = all.iter().rposition(|report| report.done()).map_or(0, |last| last + 1);
        all[since..].to_vec()
    }

    /// Returns the features that this run disabled along with exclusive-lock, and those it has
    /// re-enabled.
    pub fn reset_so_far(&self) -> (Option<Features>, Features) {
        let mut so_far = (None, Features::NONE);
        for report in self.history().filter(|report| report.done()) {
            match &report.action.change {
                Change::DisableFeatures { features }
                    if features.contains(Features::EXCLUSIVE_LOCK) =>
                {
                    so_far = (Some(*features), Features::NONE);
                }
                Change::EnableFeatures { features } => so_far.1 = so_far.1 | *features,
                _ => {}
            }
        }
        so_far
    }

    /// Returns the last failure of a change if this run has used up its attempts.
    pub fn gave_up(&self, action: &Action) -> Option<(Option<i32>, &'a str)> {
        let same = self.recent().into_iter().filter(|report| report.action == *action);
        let failures: Vec<_> = same.filter_map(ActionReport::failure).collect();
        let last = *failures.last()?;
        (failures.len() >= tries(action, last.0)).then_some(last)
    }

    pub fn action(&self, change: Change) -> Action {
        Action { target: self.target.clone(), change }
    }

    /// Returns the target with the `rbd` arguments that an administrator needs on this node.
    pub fn target_by_hand(&self) -> Target {
        let mut target = self.target.clone();
        if let Some(storage) = self.storage() {
            target.rbd_arguments = storage.arguments_by_hand();
        }
        target
    }

    /// The lines with which an administrator makes these changes.
    pub fn lines_for(&self, actions: &[Action]) -> Vec<String> {
        let target = self.target_by_hand();
        let by_hand = |action: &Action| Action { target: target.clone(), ..action.clone() };
        let mut actions: Vec<Action> = actions.iter().map(by_hand).collect();
        actions.sort_by(|a, b| a.change.order(&b.change));
        let steps: Vec<_> = actions.iter().filter_map(|it| Some(it.command()?.display())).collect();
        let comments = actions.iter().filter(|it| it.command().is_none()).map(Action::command_line);
        comments.chain((!steps.is_empty()).then(|| while_closed(&target, &steps))).collect()
    }

    /// A command line for an administrator on this node.
    pub fn rbd(&self, subcommand: &str, names: &[&str]) -> Command {
        self.target_by_hand().rbd(subcommand, names)
    }

    /// The same as [`Self::rbd`] for a subcommand that takes the pool as an argument.
    pub fn rbd_of_pool(&self, subcommand: &str, names: &[&str]) -> String {
        let is_pool = |pair: &&[String]| ["-p", "--namespace"].contains(&pair[0].as_str());
        let all = self.target_by_hand().rbd_arguments;
        let kept = all.chunks(2).filter(|pair| !is_pool(pair));
        Command::new("rbd").args(kept.flatten()).args(subcommand.split(' ')).names(names).display()
    }
}

/// # Errors
/// Why the image must not be changed: a safety rule forbids it, or its lock owner may be alive.
fn allow_image(
    survey: &Survey,
    disk: &DiskFacts,
    facts: &ImageFacts,
    mapped: &Reading<Vec<Mapping>>,
    harmless: &[Watcher],
) -> Result<(), String> {
    let spec = disk.spec().ok_or("Proxmox VE cannot parse its name")?;
    safety::allow_image(&spec, facts, mapped, harmless)?;
    lock_takeover::allow(survey, disk)
}

/// Returns the number of attempts for a change that fails with this errno. Ceph may return 22
/// (EINVAL) or 110 (ETIMEDOUT) transiently (Ceph PR 66581; a dying watcher), and a map may get an
/// answer the next time.
fn tries(action: &Action, errno: Option<i32>) -> usize {
    match (&action.change, errno) {
        (Change::Map { .. }, None | Some(libc::ETIMEDOUT | libc::EIO)) => 3,
        // udev and others open a disk for a moment.
        (Change::Unmap { .. }, Some(libc::EBUSY)) => 3,
        (_, Some(libc::EINVAL | libc::ETIMEDOUT)) => 2,
        _ => 1,
    }
}

/// Findings about an image that was not found or not read.
pub fn reading_findings(survey: &Survey, policy: &Policy, disk: &DiskFacts) -> Vec<Finding> {
    let spec = disk.spec().map_or_default(|spec| spec.to_string());
    let finding = match &disk.reading {
        None | Some(ImageReading::Found(_)) => return Vec::new(),
        Some(ImageReading::ImageMissing | ImageReading::PoolMissing) if disk.disk.split_by_qemu => {
            let detail = format!("QEMU finds a namespace or a snapshot in the name {spec}");
            Finding::of(Variant::NameSplitByQemu, detail)
        }
        Some(ImageReading::PoolErasureCoded) => {
            let pool = &disk.disk.pool;
            Finding::new(Code::PoolErasureCoded, format!("pool {pool} is erasure coded"))
        }
        Some(reading) if reading.is_gone() && disk.lost_data_pool.found().is_some() => {
            let pool = disk.lost_data_pool.found().map_or_default(String::as_str);
            let storage = &disk.disk.storage;
            let detail = format!(
                "no pool {pool}, which is the `data-pool` of the storage {storage}; \
                    Proxmox VE creates the image there anew at the start"
            );
            Finding::of(Variant::CloudInitDataPoolMissing, detail)
        }
        Some(reading) if reading.is_gone() && disk.disk.role == Role::Cloudinit => {
            match disk.open_failure_cause.found() {
                Some(OpenFailureCause::NoOverwrites(pool)) => {
                    without_overwrites(survey, disk, pool)
                }
                _ => Finding::of(Variant::CloudInitImageMissing, format!("no image {spec}")),
            }
        }
        Some(ImageReading::InTrash(trashed)) => in_trash(survey, disk, &spec, trashed),
        Some(ImageReading::ImageMissing) if disk.disk.role == Role::Vmstate => {
            no_memory(survey, &spec)
        }
        Some(ImageReading::ImageMissing) => or_elsewhere(missing(survey, disk, &spec), disk),
        Some(ImageReading::NameLost(id)) => name_lost(survey, disk, &spec, id),
        Some(ImageReading::PoolMissing)
            if survey.cluster_facts(disk).is_some_and(ClusterFacts::has_no_osd) =>
        {
            let advice = Advice::MonitorsPerhapsNew.text();
            let detail = format!("no pool {}; the monitors know of no OSD", disk.disk.pool);
            Finding::of(Variant::ClusterWithoutOsds { advice }, detail)
        }
        Some(ImageReading::PoolMissing) => or_elsewhere(
            Finding::new(Code::PoolMissing, format!("no pool {}", disk.disk.pool)),
            disk,
        ),
        Some(ImageReading::NamespaceMissing) => {
            let pool = &disk.disk.pool;
            let namespace = disk.disk.namespace.as_deref().unwrap_or_default();
            let detail = format!("no namespace {namespace} in pool {pool}");
            or_elsewhere(Finding::new(Code::NamespaceMissing, detail), disk)
        }
        Some(ImageReading::ParentMissing(failure)) => {
            Finding::new(Code::ParentMissing, failure.to_string())
        }
        Some(reading @ ImageReading::Unknown(failure)) if reading.lacks_header() => {
            // The hook leaves it to Proxmox VE: `rbd create` writes the name before the header.
            let advice = Advice::KeepDataWithoutHeader.text();
            let variant = match policy.trigger.foresees_pve() {
                true => Variant::HeaderMissing { advice },
                false => Variant::UnreadImage { advice },
            };
            Finding::of(variant, failure.to_string())
        }
        Some(ImageReading::Unknown(failure)) => {
            return unanswered(survey, disk, failure).into_iter().collect();
        }
    };
    vec![finding]
}

/// An image that could not be read. A failure of the whole cluster is reported once, not here.
fn unanswered(survey: &Survey, disk: &DiskFacts, failure: &Failure) -> Option<Finding> {
    let cluster = survey.cluster_facts(disk)?;
    let spec = disk.spec()?;
    let is_shut_out = failure.errno == Some(libc::ESHUTDOWN) && cluster.node_entry().is_some();
    let lacks_osds = silent_osds::lacks_osds_by_rule(cluster, &disk.disk.pool);
    if is_shut_out || pool_availability::is_paused(cluster) || lacks_osds {
        return None;
    }
    if let Some(finding) = plugin::finding(survey, disk, failure) {
        return Some(finding);
    }
    let reachability = survey.storage_of(disk).and_then(|storage| storage.reachability.as_ref());
    let lost = || connection_failure::packets_lost(reachability?, &failure.to_string());
    Some(match caps::refused(survey, disk, failure) {
        Some(refused) => refused,
        None if failure.is_no_answer() => {
            let daemons = DaemonManagement::of(&survey.storage_of(disk)?.section);
            lost()
                .or_else(|| SilentImage { facts: cluster, daemons, image: &spec, failure }.why())?
        }
        None if failure.is_timeout() && inactive_groups::is_stopped_by_groups(survey, disk) => {
            return None;
        }
        None => {
            let advice = advice::unread(survey.guest.vmid, &[failure]);
            Finding::of(Variant::UnreadImage { advice }, failure.to_string())
        }
    })
}

/// `rbd create` fails with 22 (EINVAL): "pool missing required overwrite support".
fn without_overwrites(survey: &Survey, disk: &DiskFacts, pool: &str) -> Finding {
    let detail = format!(
        "pool {pool}, the `data-pool` of the storage {}, is erasure coded without overwrites; \
            Proxmox VE creates the image there at the start",
        disk.disk.storage
    );
    let finding = Finding::of(Variant::DataPoolWithoutOverwrites, detail);
    // `ceph` on this node does not reach an external cluster.
    if survey.storage_of(disk).is_none_or(|storage| storage.section.monhost.is_some()) {
        return finding;
    }
    let set = Command::words("ceph osd pool set").names([pool, "allow_ec_overwrites", "true"]);
    finding.steps(survey.guest.vmid, [set])
}

/// Adds images of the same name in other pools. Only an administrator can tell whether one of them
/// is the disk, so no command is offered, not even for an image in the disk's own pool.
fn or_elsewhere(mut finding: Finding, disk: &DiskFacts) -> Finding {
    if disk.elsewhere.is_empty() {
        return finding;
    }
    for ImageElsewhere { spec, storage, size, changed } in &disk.elsewhere {
        let storage =
            storage.as_ref().map_or("no storage".to_owned(), |id| format!("storage {id}"));
        let size = shown_size(*size);
        let changed = dates::shown(*changed);
        finding.detail +=
            &format!("; found {spec} ({storage}, {size}, header last changed {changed})");
    }
    finding.remedy.commands.clear();
    let has_storage = disk.elsewhere.iter().any(|image| image.storage.is_some());
    finding.advised(&match disk.reading {
        Some(ImageReading::PoolMissing) if !has_storage => Advice::PoolPerhapsRenamed,
        _ => Advice::DiskPerhapsMoved,
    })
}

/// Reports a missing image and looks for a renamed one: `qm template` renames an image before it
/// writes the config, and administrators rename images by hand.
fn missing(survey: &Survey, disk: &DiskFacts, spec: &str) -> Finding {
    let finding = Finding::new(Code::ImageMissing, format!("no image {spec}"));
    let name = disk.disk.image.as_deref().unwrap_or_default();
    let vmid = survey.guest.vmid;
    // A survey that an earlier release has saved may list other guests' images too.
    let mut namesakes = disk.namesakes.clone();
    namesakes.retain(|other| may_be_the_disk(vmid, name, &other.image));
    if namesakes.is_empty() {
        return finding;
    }
    let in_use = |other: &Namesake| if other.unused { "" } else { " (a client may have it open)" };
    let names = namesakes.iter().map(|other| format!("{}{}", other.image, in_use(other)));
    let names = names.collect::<Vec<_>>().join(", ");
    let detail = format!("no image {spec}; the pool has {names}, which no guest's config uses");
    let finding = Finding { detail, ..finding };
    let mut renamed = namesakes.iter().filter(|other| is_renamed(name, &other.image));
    let (Some(candidate), None, Some(storage)) =
        (renamed.next(), renamed.next(), survey.storage_of(disk))
    else {
        // A rescan adds only the images that are named after the guest.
        if namesakes.iter().any(|other| owner(&other.image) != Some(vmid)) {
            return finding.told_as(Variant::SeveralPerhapsRenamed);
        }
        let rescan = match survey.guest.kind {
            Kind::Qemu => "qm disk rescan",
            Kind::Lxc => "pct rescan",
        };
        return finding.told_as(Variant::OtherImagesOfGuest { rescan: rescan.to_owned() });
    };
    if !candidate.unused {
        return finding.told_as(Variant::RenamedImageInUse);
    }
    let rename = command("rbd", storage, "rename", &[&candidate.image, name]);
    finding.told_as(Variant::ImageRenamed).steps(vmid, [rename])
}

/// Whether the image `other` may be the disk that the config of guest `vmid` calls `missing`. A
/// Kubernetes volume is in no config while no pod uses it, and has another application's data.
pub fn may_be_the_disk(vmid: u32, missing: &str, other: &str) -> bool {
    !is_kubernetes_volume(other) && (owner(other) == Some(vmid) || is_renamed(missing, other))
}

/// A command line for an administrator on this node, for a storage.
pub fn command(program: &str, storage: &StorageFacts, subcommand: &str, names: &[&str]) -> Command {
    Command::new(program).args(storage.arguments_by_hand()).args(subcommand.split(' ')).names(names)
}

/// Whether `other` is `name` with a prefix or suffix, or with `vm-` and `base-` swapped.
fn is_renamed(name: &str, other: &str) -> bool {
    fn rest(name: &str) -> Option<&str> {
        name.strip_prefix("vm-").or_else(|| name.strip_prefix("base-"))
    }
    let is_longer = |(_, after): (&str, &str)| !after.starts_with(|c: char| c.is_ascii_digit());
    other.split_once(name).is_some_and(is_longer)
        || rest(name).is_some_and(|own| rest(other) == Some(own))
}

/// Reports that a hibernated VM's state image is missing. `qm unlock` leaves `vmstate:` in the
/// config, and `qm set --delete vmstate` fails if there is no image to delete. Either way, the next
/// start looks for it (`PVE::QemuServer::vm_start`).
fn no_memory(survey: &Survey, spec: &str) -> Finding {
    let Guest { vmid, node, .. } = &survey.guest;
    let config = format!("/etc/pve/nodes/{node}/qemu-server/{vmid}.conf");
    // Snapshots have a `vmstate:` of their own, below their headings.
    let lines = r"0,/^\[/{/^vmstate:/d;/^lock: suspended$/d}";
    let copy = Command::new("cp").args(["--backup=numbered", &config, "/root/"]);
    let remove = Command::new("sed").args(["-i", lines, &config]);
    Finding::of(Variant::SavedMemoryMissing, format!("no image {spec}"))
        .steps(*vmid, [copy, remove])
}

/// The pool's directory still lists the image. It opens by name again once `rbd_id.NAME` holds its
/// ID.
fn name_lost(survey: &Survey, disk: &DiskFacts, spec: &str, id: &str) -> Finding {
    let name = disk.disk.image.as_deref().unwrap_or_default();
    let detail = format!("{spec} has the ID {id}, but the object rbd_id.{name} is missing");
    let finding = Finding::new(Code::ImageNameLost, detail);
    let Some(storage) = survey.storage_of(disk) else { return finding };
    // Ceph's string encoding: a four-byte length, then the bytes.
    let format = format!(r"\{:03o}\000\000\000%s", id.len());
    let print = Command::new("printf").args([format.as_str(), id]).display();
    let object = format!("rbd_id.{name}");
    let put = command("rados", storage, "put", &[&object]).arg("-").display();
    finding.steps(survey.guest.vmid, [format!("{print} | {put}")])
}

fn in_trash(survey: &Survey, disk: &DiskFacts, spec: &str, trashed: &[Trashed]) -> Finding {
    let entry = |trashed: &Trashed| {
        let by = match trashed.source.as_str() {
            "user" | "user-parent" => String::new(),
            REMOVING => ", being removed".to_owned(),
            source => format!(", by {source}"),
        };
        let kept = match trashed.kept_until > trashed.deleted {
            true => format!("kept until {}", dates::shown(trashed.kept_until)),
            false => "may be purged at any time".to_owned(),
        };
        format!("as ID {}, moved there {}{by}, {kept}", trashed.id, dates::shown(trashed.deleted))
    };
    let entries = trashed.iter().map(entry).collect::<Vec<_>>().join("; ");
    let finding =
        Finding::new(Code::ImageInTrash, format!("no image {spec}; in the trash: {entries}"));
    if trashed.iter().all(|trashed| trashed.source == REMOVING) {
        return finding.told_as(Variant::RemovalBegun);
    }
    let Some(storage) = survey.storage_of(disk) else { return finding };
    let restore = |trashed: &Trashed| command("rbd", storage, "trash restore", &[&trashed.id]);
    let commands: Vec<_> = trashed.iter().filter(|it| it.can_be_restored()).map(restore).collect();
    let finding =
        if commands.len() > 1 { finding.told_as(Variant::SeveralInTrash) } else { finding };
    finding.commands(commands)
}

pub fn findings(image: &ImageCase) -> impl Iterator<Item = Finding> {
    let rules = [unread, snapshots, data_pool_missing, unwritten, mirroring, manager];
    rules.into_iter().filter_map(|rule| rule(image))
}

/// Facts that could not be read. Watchers have a code of their own.
fn unread(image: &ImageCase) -> Option<Finding> {
    let facts = image.facts;
    let unknown = [
        facts.flags.failure(),
        facts.snapshots.failure(),
        facts.lock.failure(),
        facts.parents.failure(),
        facts.mirroring.failure(),
        facts.migration.failure().filter(|_| image.disk.migration.is_none()),
    ];
    let unknown: Vec<&Failure> = unknown.into_iter().flatten().collect();
    let only_timeouts = unknown.iter().all(|failure| failure.is_timeout());
    if unknown.is_empty()
        || only_timeouts && inactive_groups::is_stopped_by_groups(image.survey, image.disk)
    {
        return None;
    }
    let detail = unknown.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    let advice = advice::unread(image.survey.guest.vmid, &unknown);
    Some(Finding::of(Variant::UnreadFacts { advice }, detail))
}

/// The most snapshots, of all kinds, with which krbd maps an image (`RBD_MAX_SNAP_COUNT`,
/// `drivers/block/rbd.c`).
pub(crate) const SNAPSHOTS: usize = 510;
/// The number of snapshots at which the warning starts.
const MANY_SNAPSHOTS: usize = 450;

fn snapshots(image: &ImageCase) -> Option<Finding> {
    let all = image.facts.snapshots.known().filter(|all| all.len() >= MANY_SNAPSHOTS)?;
    if !image.by_kernel() {
        return None;
    }
    let trashed = match all.iter().filter(|snapshot| snapshot.namespace == "trash").count() {
        0 => String::new(),
        n => format!(", {n} of them in the trash, which only `--all` shows"),
    };
    let detail = format!("{} snapshots{trashed}; the kernel supports {SNAPSHOTS}", all.len());
    let list = image.rbd("snap ls --all", &[&image.spec.image]);
    let finding = match all.len() > SNAPSHOTS {
        true => Finding::new(Code::SnapshotsTooMany, detail),
        false => Finding::of(Variant::SnapshotsNearlyTooMany, detail),
    };
    Some(finding.commands([list]))
}

/// An image opens without its data pool, and then every read fails with 19 (ENODEV).
fn data_pool_missing(image: &ImageCase) -> Option<Finding> {
    let failure = image.facts.data_pool.as_ref()?.failure()?;
    (failure.errno == Some(libc::ENOENT)).then(|| {
        let named = image.storage().and_then(|storage| storage.section.data_pool.as_deref());
        let named = named.map_or_default(|pool| format!("; storage.cfg names {pool}"));
        Finding::new(Code::DataPoolMissing, format!("{failure}{named}"))
    })
}

/// Reports unflushed writes in a persistent write-back cache on one host. QEMU on another host
/// neither sees them nor refuses to overwrite them.
fn unwritten(image: &ImageCase) -> Option<Finding> {
    let cache = match image.facts.unwritten.as_ref()? {
        Reading::Known(cache) => cache,
        Reading::Unknown(failure) => {
            return Some(Finding::of(Variant::WriteCacheUnread, failure.to_string()));
        }
    };
    let WriteCache { host, path } = cache;
    let detail = format!("on {host}, in {path}");
    // That host's defaults are unknown, so these have all of Proxmox VE's arguments.
    let status = image.target.rbd("status", &[&image.spec.image]).display();
    let flush = image.target.rbd("persistent-cache flush", &[&image.spec.image]).display();
    let flush = while_closed(&image.target, &[flush]);
    let host = host.clone();
    let variant = if image.by_kernel() {
        Variant::WriteCacheOfKernelDisk { host, flush, status }
    } else if host == image.survey.guest.node {
        Variant::WriteCacheOnThisHost
    } else {
        Variant::WriteCacheElsewhere { host, flush, status }
    };
    Some(Finding::of(variant, detail))
}

fn mirroring(image: &ImageCase) -> Option<Finding> {
    let mirroring = image.facts.mirroring.known().and_then(Option::as_ref);
    if image.facts.is_non_primary() {
        let mode = mirroring.map_or("unknown mode", |m| m.mode.as_str());
        let mut detail = format!("mirrored by {mode}, non-primary here");
        for Watcher { client, address, .. } in image.facts.watchers.known().into_iter().flatten() {
            detail += &format!(
                "; client.{client} at {address} has it open, as this site's rbd-mirror does"
            );
        }
        // Proxmox VE maps every image for writing, which the kernel refuses for this one.
        if !image.start_may_write() && !image.by_kernel() {
            return Some(Finding::new(Code::ImageMirrored, detail));
        }
        let command = image.rbd("mirror image promote", &[&image.spec.image]);
        return Some(Finding::new(Code::ImageNonPrimary, detail).commands([command]));
    }
    let mirroring = mirroring?;
    let mut detail = format!("mirrored by {}, {}, primary here", mirroring.mode, mirroring.state);
    for daemon in image.users.which(|who| *who == WatcherKind::MirrorDaemon) {
        detail += &format!("; rbd-mirror at {} copies it", daemon.address);
    }
    let finding = Finding::new(Code::ImageMirrored, detail);
    if !image.by_kernel() || !image.facts.features.contains(Features::JOURNALING) {
        return Some(finding);
    }
    Some(finding.told_as(Variant::MirroredByJournal))
}

fn manager(image: &ImageCase) -> Option<Finding> {
    let managers = image.users.which(|who| *who == WatcherKind::Manager);
    let watcher = managers.first()?;
    let task = image.disk.manager.as_ref().and_then(|manager| manager.task.known()?.as_deref());
    let task = task
        .unwrap_or("none of its tasks names the image, so it is most likely a scheduled snapshot");
    let detail = format!("client.{} at {}: {task}", watcher.client, watcher.address);
    Some(Finding::new(Code::ManagerTask, detail))
}
