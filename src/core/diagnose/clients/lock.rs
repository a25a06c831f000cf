//! Findings about an image's watchers and locks: in use elsewhere, stale lock, manual lock.

use crate::base::reading::{Failure, Reading, is_not_permitted};
use crate::diagnose::clients::second_writer::{
    self, Excuse, excuse_for_all, excuse_holder, setting_for, why_not_written,
};
use crate::diagnose::clients::watchers::{ClientDoubt, User, WatcherKind};
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::live::paused::fenced_owner;
use crate::diagnose::remedies::advice;
use crate::facts::ceph::caps::{Caps, caps_command, caps_template, may_blocklist, template_remark};
use crate::facts::ceph::image::{ImageFacts, LostClient};
use crate::facts::client_evidence::OpenPurpose;
use crate::facts::lock_owner::{
    LockOwnerLiveness, blocklist_of, is_expected_open, lock_owner_liveness, lost_owner,
    owner_without_watch,
};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::facts::watcher_location::{ITS_KERNEL, WatcherLocation};
use crate::rbd::action::Change;
use crate::rbd::address::same_client;
use crate::rbd::blocklist::entry_of;
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, Variant};
use crate::rbd::lock::{Locker, Watcher};
use crate::settings::trigger::Trigger;

pub fn findings(image: &ImageCase) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        in_use(image).into_iter().chain(excused(image)).chain(stale_watches(image)).collect();
    findings.extend(open_beside_running_guest(image));
    if let Reading::Known(lock) = &image.facts.lock {
        match lock.set_by_hand() {
            Some(locker) => findings.push(external(image, locker)),
            None => findings.extend(stale(image)),
        }
    }
    findings
}

fn in_use(image: &ImageCase) -> Option<Finding> {
    // A non-primary image is reported as `image-non-primary`. Only rbd-mirror writes to it.
    if is_expected_open(image.survey) || image.facts.is_non_primary() {
        return None;
    }
    if excuse_for_all(image.survey, image.guest_settings, image.disk).is_some() {
        return None;
    }
    if let Err(failure) = image.users.all() {
        return Some(in_use_unknown(image, failure, failure.to_string()));
    }
    let others: Vec<&User> =
        image.users.in_the_way().filter(|user| excuse(image, user).is_none()).collect();
    let watchers: Vec<&Watcher> = others.iter().map(|user| user.watcher).collect();
    let detail =
        watchers.iter().map(|watcher| client(image, watcher)).collect::<Vec<_>>().join("; ");
    let command = image.rbd("status", &[&image.spec.image]);
    if others.iter().any(|user| user.who == WatcherKind::Other) {
        let advice = advice_to_stop_clients(image, &watchers);
        return Some(Finding::of(by_lock(image, &watchers, advice), detail).commands([command]));
    }
    let doubt = others.iter().find_map(|user| match &user.who {
        WatcherKind::Unsure(doubt) => Some(doubt),
        _ => None,
    });
    match doubt {
        Some(ClientDoubt::Mirror(failure)) => {
            let why = "the image is mirrored, and it is not known whether that client is \
                rbd-mirror";
            Some(in_use_unknown(image, failure, format!("{detail}: {why}: {failure}")))
        }
        Some(ClientDoubt::Manager(task, failure)) => {
            let why = format!(
                "the manager has a task for it ({task}), and it is not known whether that client \
                    is the manager"
            );
            Some(Finding::new(Code::InUseUnknown, format!("{detail}: {why}: {failure}")))
        }
        None => (!others.is_empty()).then(|| {
            Finding::new(Code::LockDying, detail).fixed_by(RemedyKind::Wait).commands([command])
        }),
    }
}

/// Warns if another node has a disk open that the guest writes to here. A guest without the hook
/// gets into that state when HA restarts it although its old node lives on.
fn open_beside_running_guest(image: &ImageCase) -> Option<Finding> {
    let survey = image.survey;
    let runs_here =
        survey.guest.node == survey.node.name && survey.node.running == Reading::Known(true);
    if !runs_here || *image.trigger != Trigger::ByHand {
        return None;
    }
    // Both nodes of a migration have the disk open. Ceph's daemons regularly open a mirrored image,
    // and their clients are not read for a running guest.
    let may_be_mirrored = !matches!(image.facts.mirroring, Reading::Known(None));
    if survey.guest.locked() == Some("migrate") || may_be_mirrored {
        return None;
    }
    if excuse_for_all(survey, image.guest_settings, image.disk).is_some() {
        return None;
    }
    for user in image.users.in_the_way() {
        let location = survey.node.watcher_locations.get(&user.watcher.address);
        let Some(WatcherLocation::Node { name, guests }) = location else { continue };
        // A disk that another guest has too is reported as `image-shared`.
        if guests.is_empty() && user.who == WatcherKind::Other && excuse(image, user).is_none() {
            let variant = Variant::InUseBesideRunningGuest { node: name.clone() };
            let status = image.rbd("status", &[&image.spec.image]);
            return Some(Finding::of(variant, client(image, user.watcher)).commands([status]));
        }
    }
    None
}

fn excuse(image: &ImageCase, user: &User) -> Option<Excuse> {
    second_writer::excuse(image.survey, image.guest_settings, image.disk, user.watcher)
}

/// Reports the clients, and the users of this node's devices, that do not stop the start.
fn excused(image: &ImageCase) -> Option<Finding> {
    if is_expected_open(image.survey) || image.facts.is_non_primary() {
        return None;
    }
    let of_user = |user: &User| Some((client(image, user.watcher), excuse(image, user)?));
    let all: Vec<(String, Excuse)> =
        image.users.in_the_way().filter_map(of_user).chain(excused_holders(image)).collect();
    let detail = Vec::from_iter(all.iter().map(|(who, why)| format!("{who}: {why}"))).join("; ");
    if all.iter().any(|(_, why)| *why == Excuse::Backup) {
        let vmid = image.survey.guest.vmid.to_string();
        return Some(Finding::of(Variant::InUseDuringBackup { vmid }, detail));
    }
    (!all.is_empty()).then(|| Finding::new(Code::InUseAllowed, detail))
}

fn excused_holders(image: &ImageCase) -> Vec<(String, Excuse)> {
    let mut excused = Vec::new();
    for mapping in image.mapped.known().into_iter().flatten() {
        let users = image.survey.node.mapping_users.get(&mapping.id);
        for holder in users.and_then(|users| users.holders.known()).into_iter().flatten() {
            let why =
                excuse_holder(image.survey, image.guest_settings, image.disk, mapping, holder);
            excused.extend(why.map(|why| (format!("/dev/rbd{}, {holder}", mapping.id), why)));
        }
    }
    excused
}

/// Whether the guest cannot use the disk without the image's lock. krbd takes it with the map, and
/// librbd needs it even to read a journaled image.
pub fn needs_lock(survey: &Survey, disk: &DiskFacts) -> bool {
    let has = |feature| disk.facts().is_some_and(|facts| facts.features.contains(feature));
    let is_non_primary = disk.facts().is_some_and(ImageFacts::is_non_primary);
    disk.disk.access == RbdDriver::Krbd
        || has(Features::JOURNALING) && !is_non_primary
        || has(Features::EXCLUSIVE_LOCK) && why_not_written(survey, disk).is_none()
}

/// Reports stale watches left by the guest's exited QEMU. A watcher that owns the lock is reported
/// with the lock instead.
fn stale_watches(image: &ImageCase) -> Option<Finding> {
    if is_expected_open(image.survey) {
        return None;
    }
    let is_fenced = |address: &str| {
        blocklist_of(image.survey, image.disk).is_some_and(|list| entry_of(address, list).is_some())
    };
    let lost = image.facts.lost_client.as_ref().filter(|lost| lost.watches && lost.qemu.is_some());
    let lost = lost.filter(|lost| lost_owner(image.disk).is_none() && !is_fenced(&lost.address));
    let failed = image.users.all().into_iter().flatten().filter_map(|User { watcher, who }| {
        let WatcherKind::LeftByFailedStart(age) = who else { return None };
        let Watcher { client, address, .. } = watcher;
        let age = age.as_secs();
        Some(format!(
            "client.{client} at {address}, left by the guest's own QEMU, whose start failed \
                {age} s ago"
        ))
    });
    let all: Vec<String> =
        lost.map(|lost| lost_client(image, lost)).into_iter().chain(failed).collect();
    (!all.is_empty()).then(|| Finding::of(Variant::WatchOfExitedQemu, all.join("; ")))
}

/// `client.4127 at 10.0.0.1:0/77, left by the guest's own QEMU (process 4711), which has exited`.
fn lost_client(image: &ImageCase, lost: &LostClient) -> String {
    let whose = if image.disk.shared_with.is_empty() { "the guest's own" } else { "a guest's" };
    let how = match lost.qemu {
        Some(pid) => format!("left by {whose} QEMU (process {pid}), which has exited"),
        None => "left from before this node's reboot".to_owned(),
    };
    format!("client.{} at {}, {how}", lost.client, lost.address)
}

/// Whether the clients write, as far as the image's exclusive lock shows it. A backup opens an
/// image or a snapshot without taking the lock, but so does a guest until its first write.
fn by_lock(image: &ImageCase, clients: &[&Watcher], advice: String) -> Variant {
    let facts = image.facts;
    if !facts.features.contains(Features::EXCLUSIVE_LOCK) || facts.lock.failure().is_some() {
        Variant::InUsePerhapsWritten { advice }
    } else if clients.iter().any(|client| facts.is_locked_by(client)) {
        Variant::InUseElsewhereBy { advice }
    } else {
        Variant::InUseWithoutLock { advice }
    }
}

/// Returns advice on finding and stopping the clients. Commands get pasted, so none of them fences
/// a client that may be alive, and ending a process is advised only if it certainly has the image
/// open.
fn advice_to_stop_clients(image: &ImageCase, others: &[&Watcher]) -> String {
    let place = |watcher: &&Watcher| image.survey.node.watcher_locations.get(&watcher.address);
    let is_lost = |watcher: &&Watcher| matches!(place(watcher), Some(WatcherLocation::Lost { .. }));
    let mut texts = Vec::new();
    let vmid = image.survey.guest.vmid;
    if !others.iter().all(is_lost) {
        texts.push(Code::InUseElsewhere.remedy().to_owned());
    }
    let mut add_once = |advice: Advice| {
        let text = advice.text();
        if !texts.contains(&text) {
            texts.push(text);
        }
    };
    for watcher in others {
        let advice = match place(watcher) {
            Some(WatcherLocation::ThisNode(Some(program))) if program == ITS_KERNEL => {
                Advice::UsedByThisKernel
            }
            Some(WatcherLocation::ThisNode(Some(program))) => {
                Advice::UsedByProcessHere { program: program.to_string() }
            }
            Some(WatcherLocation::ThisNode(None)) => Advice::UsedSomewhereHere,
            Some(WatcherLocation::Lost { by_reboot: true }) => Advice::LostInReboot,
            Some(WatcherLocation::Lost { by_reboot: false }) => Advice::LostWithItsProcess,
            Some(WatcherLocation::BehindNat) => Advice::UsedBehindNat,
            Some(WatcherLocation::Node { name, guests }) if guests.is_empty() => {
                // HA moves the config away from a node that it has fenced. If the fence has failed,
                // the guest still runs there.
                add_once(Advice::PowerOffFencedNode { node: name.clone() });
                if !watcher.is_kernel_client() {
                    continue;
                }
                Advice::LookForMapping { host: name.clone(), vmid: vmid.to_string() }
            }
            None if watcher.is_kernel_client() => {
                Advice::LookForMapping { host: "its host".to_owned(), vmid: vmid.to_string() }
            }
            Some(WatcherLocation::Node { .. }) | None => continue,
        };
        add_once(advice);
    }
    let is_away = |watcher: &&&Watcher| !image.survey.node.has_client(&watcher.address);
    let fences: Vec<String> = others
        .iter()
        .filter(is_away)
        .map(|watcher| format!("`ceph osd blocklist add {}`", watcher.address))
        .collect();
    if !fences.is_empty() {
        texts.push(Advice::FenceLostHost { commands: fences.join(", ") }.text());
    }
    texts.extend(setting_for(image.survey, image.disk, others).map(|advice| advice.text()));
    texts.join(". ")
}

fn in_use_unknown(image: &ImageCase, failure: &Failure, detail: String) -> Finding {
    let command = image.rbd("status", &[&image.spec.image]);
    let advice = advice::unread(image.survey.guest.vmid, &[failure]);
    Finding::of(Variant::UnreadUsers { advice }, detail).commands([command])
}

/// `client.4127 at 10.0.0.2:0/77 (node pve2, with guest 516), holding the exclusive lock`.
fn client(image: &ImageCase, watcher: &Watcher) -> String {
    let lock = if image.facts.is_locked_by(watcher) { ", holding the exclusive lock" } else { "" };
    let node = image.survey.node.watcher_locations.get(&watcher.address);
    let node = node.map_or_default(|node| format!(" ({node})"));
    format!("client.{} at {}{node}{lock}", watcher.client, watcher.address)
}

/// A lock set by hand blocks every client that needs the exclusive lock, which includes all krbd
/// disks.
fn external(image: &ImageCase, locker: &Locker) -> Finding {
    let detail = format!("{} at {}, id \"{}\"", locker.client, locker.address, locker.cookie);
    let command = image.rbd("lock ls", &[&image.spec.image]);
    let remove = image.rbd("lock rm", &[&image.spec.image, &locker.cookie, &locker.client]);
    let finding = Finding::of(Variant::LockSetByHand { remove: remove.display() }, detail)
        .commands([command]);
    if needs_lock(image.survey, image.disk) { finding } else { finding.severity(Severity::Warning) }
}

fn stale(image: &ImageCase) -> Option<Finding> {
    let owner = owner_without_watch(image.disk)?;
    // A lock held by a running guest's dead client proves that no other client has written.
    // `disk-dead` reports that case.
    if image.survey.node.running == Reading::Known(true)
        && fenced_owner(image.survey, image.disk).is_some()
    {
        return None;
    }
    // A lock held by this node's kernel is released with its device, which has its own finding.
    let mapped = image.mapped.known().into_iter().flatten();
    let with_device =
        mapped.into_iter().any(|mapping| same_client(&mapping.client_address, &owner.address));
    if with_device || !image.facts.features.contains(Features::EXCLUSIVE_LOCK) {
        return None;
    }
    let detail = match lost_owner(image.disk) {
        Some(lost) => lost_client(image, lost),
        None => format!("{} at {} has no watch on the image", owner.client, owner.address),
    };
    let life = if is_expected_open(image.survey) {
        None
    } else {
        lock_owner_liveness(image.survey, image.disk)
    };
    let lock_ls = || [image.rbd("lock ls", &[&image.spec.image])];
    let needs_lock = needs_lock(image.survey, image.disk);
    if let Some(LockOwnerLiveness::Alive(open)) = &life {
        let finding =
            Finding::new(Code::LockOwnerAlive, format!("{detail}, but {}", open.join(", ")))
                .listing(open, ", ");
        // A backup, and QEMU with `snapshot=1`, ask what is allocated. For that, librbd takes the
        // lock and fences its owner.
        let asks = image.survey.guest.locked() == Some("backup") || image.disk.disk.overlay;
        if !needs_lock && !asks {
            return Some(finding.severity(Severity::Warning).commands(lock_ls()));
        }
        return Some(finding.fixed_by(RemedyKind::Wait).commands(lock_ls()));
    }
    let readers = readers_beside_start(image);
    let image = &image.beside(&readers);
    let has_readers = !readers.is_empty();
    let change = Change::BreakLock { owner: owner.clone(), readers };
    let gave_up = image.gave_up(&image.action(change.clone()));
    let may_not = caps_of(image).and_then(may_blocklist) == Some(false);
    if may_not || gave_up.is_some_and(|(errno, _)| errno.is_some_and(is_not_permitted)) {
        let finding = not_permitted(image, &detail);
        // Beside a reader, a failed attempt leaves the start as it would be without the attempt.
        let stops = needs_lock && (may_not || !has_readers);
        return Some(if stops { finding } else { finding.severity(Severity::Warning) });
    }
    let finding = Finding::new(Code::LockStale, detail);
    if let Some(LockOwnerLiveness::Unknown(why)) = life {
        let why = format!("its owner may be alive: {why}");
        let finding = finding.told_as(Variant::LockOwnerPerhapsAlive);
        return Some(finding.unrepaired(why).commands(lock_ls()));
    }
    let facts = image.survey.cluster_facts(image.disk);
    if facts.is_some_and(|facts| matches!(facts.blocklist_expire_seconds, Reading::Known(1..))) {
        // librbd cannot break the lock. krbd sends no expiry time with the blocklist entry, so it
        // can break the lock when it maps the image.
        return Some(match image.by_kernel() {
            true => finding.told_as(Variant::LockBrokenByKernel),
            false => finding.unrepaired(
                "rbd_blocklist_expire_seconds is set, and until it is removed, librbd breaks no \
                    lock",
            ),
        });
    }
    if image.would_delay_reader() {
        return Some(finding.told_as(Variant::LockLeftByReader));
    }
    let may_break = image.may_change.is_ok() && image.settings.change.locks;
    if may_break && image.is_for_the_hook(&[image.action(change.clone())]) {
        return Some(finding.told_as(Variant::LockLeftAtBoot));
    }
    let finding = finding.told_as(stale_lock_variant(owner, life.as_ref()));
    Some(image.fix(finding, image.settings.change.locks, vec![change]))
}

/// Returns the watchers that are known only to read, if a start that writes follows. They must not
/// shield a silent writer, which could come back and write beside the guest.
fn readers_beside_start(image: &ImageCase) -> Vec<Watcher> {
    if !image.trigger.starts() || !image.start_may_write() {
        return Vec::new();
    }
    let reads = |user: &&User| {
        matches!(excuse(image, user), Some(Excuse::Opened(OpenPurpose::Read) | Excuse::ListedHost))
    };
    let mut readers =
        Vec::from_iter(image.users.in_the_way().filter(reads).map(|user| user.watcher.clone()));
    // The change is compared with that of a fresh survey.
    readers.sort();
    readers
}

fn stale_lock_variant(owner: &Locker, life: Option<&LockOwnerLiveness>) -> Variant {
    let owner = owner.address.clone();
    match life {
        Some(LockOwnerLiveness::Fenced) => Variant::LockOfFencedOwner,
        Some(LockOwnerLiveness::NotYet(seconds)) => {
            Variant::LockAfterSecondLook { seconds: seconds.to_string(), owner }
        }
        Some(_) => Variant::LockOfDeadOwner { owner },
        // The owner was not checked, because the guest is running or belongs to another node.
        None => Variant::LockOwnerPerhapsAlive,
    }
}

fn caps_of<'a>(image: &ImageCase<'a>) -> Option<&'a Caps> {
    image.storage()?.caps.as_ref()?.known()
}

/// krbd and librbd both put a dead owner on the blocklist before they break its lock.
pub fn not_permitted(image: &ImageCase, detail: &str) -> Finding {
    let user = image.storage().map_or("admin", |storage| storage.connection.user.as_str());
    let detail = format!(
        "{detail}; client.{user} is not allowed to put the lock's owner on the OSD blocklist"
    );
    let finding = Finding::new(Code::LockBreakNotPermitted, detail);
    if let Some(caps) = caps_of(image) {
        return finding.steps(image.survey.guest.vmid, [caps_command(user, caps)]);
    }
    let template = caps_template(user, image.storage().map(|storage| &storage.section));
    let compare = template_remark(user);
    finding.told_as(Variant::LockCapsUnread { compare }).commands([template])
}
