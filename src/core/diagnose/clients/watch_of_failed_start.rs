//! Recognizes the stale watch that QEMU leaves when it exits during startup. Pure.
//!
//! Its client was never recorded, so there is strong evidence that it is dead, but no proof. That
//! is enough to allow the next start, as would happen without this tool. The watch still counts as
//! a watcher, so it forbids every change.
//!
//! All of this must be known:
//!
//! - The image has `exclusive-lock`, and no client holds the lock.
//! - The watch comes from an address of this node, and not from a kernel client.
//! - It is the only such watch that is new since the last start was let through. If several starts
//!   fail in a row, each watch counts for the start that left it.
//! - That start failed at most `osd_client_watch_timeout` ago, according to its task log. Without
//!   a task log, the time counts from when the start was let through.
//! - Its cookie lies in the memory of no process on this node.
//!
//! If no hook has noted the start, the watch counts as another client's. `check` then still names
//! the failed start as its likely cause.

use crate::base::reading::Reading;
use crate::diagnose::disk_of;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::last_start::{EarlierWatch, StartNote};
use crate::facts::pve::guest::RbdDriver;
use crate::facts::survey::{DiskFacts, Survey};
use crate::rbd::features::Features;
use crate::rbd::findings::Code;
use crate::rbd::lock::Watcher;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The range of user-space addresses. A cookie outside it comes from a kernel or a counter, so
/// finding no process for it proves nothing.
const USER_SPACE: Range<u64> = 1 << 22..1 << 56;

/// Returns the time since the failed start that left this watch, or `None` if its origin is in any
/// doubt.
pub fn left_by_failed_start(
    survey: &Survey,
    disk: &DiskFacts,
    watch: &Watcher,
) -> Option<Duration> {
    let now = survey.node.client_evidence.failed_start.as_ref()?.now;
    now.checked_sub(left_at(survey, disk, watch)?)
}

/// Returns when that start failed, as time since boot.
fn left_at(survey: &Survey, disk: &DiskFacts, watch: &Watcher) -> Option<Duration> {
    let node = &survey.node;
    let facts = disk.facts()?;
    let start = node.client_evidence.failed_start.as_ref()?;
    let is_stopped_here = survey.guest.node == node.name && node.running == Reading::Known(false);
    let unowned = start.unowned_cookies.known()?;
    if !is_stopped_here || !has_no_writer(facts) || !has_no_process(survey, unowned, watch) {
        return None;
    }
    let before_start = start.note.images.get(&image_key(survey, disk)?)?;
    let failed_at = match earlier_watch(before_start, watch) {
        // Only a living client renews its watch.
        Some(earlier) if earlier.watcher.cookie != watch.cookie => return None,
        // Two starts in a row failed. The second does not extend the first watch's timeout.
        Some(earlier) => earlier.left_at?,
        None => {
            let new_watches = facts
                .watchers
                .known()?
                .iter()
                .filter(|other| earlier_watch(before_start, other).is_none())
                .filter(|other| has_no_process(survey, unowned, other));
            // QEMU opens an image once, so one of two new watches is another client's.
            if new_watches.count() != 1 {
                return None;
            }
            start.failed_at
        }
    };
    let age = start.now.checked_sub(failed_at)?;
    if age > *start.watch_timeout.known()? {
        // Ceph would have dropped a dead client's watch by now.
        return None;
    }
    Some(failed_at)
}

/// Names the failed start as the cause where its QEMU is probably the other client. This changes
/// only the words of a report, and never its verdict.
pub(crate) fn mark_likely_leftovers(survey: &Survey, findings: &mut [Finding]) {
    for finding in findings.iter_mut().filter(|it| it.code == Code::InUseElsewhere) {
        if disk_of(survey, finding).is_some_and(|disk| has_only_likely_leftovers(survey, disk)) {
            finding.caused_by = Some(Code::LastStartFailed);
            finding.detail +=
                "; it is probably the QEMU of the failed start, which Ceph drops after about 30 s";
        }
    }
}

fn has_only_likely_leftovers(survey: &Survey, disk: &DiskFacts) -> bool {
    let Some(start) = &survey.node.beyond_disks.failed_start else { return false };
    let Some(facts) = disk.facts() else { return false };
    let Some(watches) = facts.watchers.known() else { return false };
    if !start.is_recent() || !has_no_writer(facts) || watches.is_empty() {
        return false;
    }
    watches.iter().all(|watch| {
        has_no_process(survey, &start.unowned_cookies, watch)
            && !was_unexplained_before_start(survey, disk, watch)
    })
}

/// Whether the start's note has this watch, and does not put it down to the start before.
fn was_unexplained_before_start(survey: &Survey, disk: &DiskFacts, watch: &Watcher) -> bool {
    let Some(start) = &survey.node.client_evidence.failed_start else { return false };
    let before_start = image_key(survey, disk).and_then(|key| start.note.images.get(&key));
    let earlier = before_start.and_then(|watches| earlier_watch(watches, watch));
    earlier.is_some_and(|earlier| earlier.left_at.is_none())
}

/// Whether a client needs the image's lock to write, and none holds it.
fn has_no_writer(facts: &ImageFacts) -> bool {
    facts.features.contains(Features::EXCLUSIVE_LOCK)
        && facts.lock.known().is_some_and(|lock| lock.lockers.is_empty())
}

/// Whether a watch is known to come from a librbd client of this node whose process is gone.
fn has_no_process(survey: &Survey, unowned_cookies: &BTreeSet<u64>, watch: &Watcher) -> bool {
    // Without the list of mappings, the watch could be the kernel's.
    if survey.node.kernel.mappings.known().is_none() {
        return false;
    }
    survey.node.has_own_client(&watch.address)
        && !survey.is_own_kernel_client(&watch.address)
        && USER_SPACE.contains(&watch.cookie)
        && unowned_cookies.contains(&watch.cookie)
}

/// Returns the watch that the same client had before the start.
fn earlier_watch<'a>(
    before_start: &'a [EarlierWatch],
    watch: &Watcher,
) -> Option<&'a EarlierWatch> {
    before_start.iter().find(|earlier| earlier.watcher.has_same_client(watch))
}

/// The name of a disk's image in a [`StartNote`]; `None` unless QEMU opens it with librbd.
fn image_key(survey: &Survey, disk: &DiskFacts) -> Option<String> {
    if disk.disk.access != RbdDriver::Librbd {
        return None;
    }
    let image = survey.identity(disk)?;
    Some(format!("{}/{}/{}", image.fsid, image.pool, image.id?))
}

/// Returns the record of a start that is allowed at `at`, measured since boot.
pub fn start_note(survey: &Survey, at: Duration) -> StartNote {
    let mut note = StartNote { at, images: BTreeMap::new() };
    for disk in &survey.disks {
        let Some(key) = image_key(survey, disk) else { continue };
        let Some(watchers) = disk.facts().and_then(|facts| facts.watchers.known()) else {
            continue;
        };
        let watches = watchers.iter().map(|watcher| EarlierWatch {
            watcher: watcher.clone(),
            left_at: left_at(survey, disk, watcher),
        });
        note.images.insert(key, watches.collect());
    }
    note
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnose::diagnose;
    use crate::diagnose::start_verdict::{StartVerdict, WaitReason};
    use crate::facts::client_evidence::WatchesOfLastStart;
    use crate::plan::earlier_reasons::EarlierReasons;
    use crate::plan::order::plan;
    use crate::samples::sample_survey;
    use crate::settings::Settings;
    use crate::settings::policy::Policy;
    use serde_json::{Value, json};

    const COOKIE: u64 = 0x7f00_0000_1000;
    const HERE: &str = "10.0.0.11:0/7";
    const SECOND: &str = "10.0.0.11:0/8";

    fn image(survey: &mut Value) -> &mut Value {
        &mut survey["disks"][0]["reading"]["found"]
    }

    fn start(survey: &mut Value) -> &mut Value {
        &mut survey["node"]["client_evidence"]["failed_start"]
    }

    fn unread() -> Value {
        json!({ "unknown": { "what": "read it", "errno": 5, "message": "I/O error" } })
    }

    fn parsed(survey: &Value) -> Survey {
        serde_json::from_value(survey.clone()).unwrap()
    }

    /// A start is let through at this second and fails in the next. Its QEMU leaves a watch, and
    /// the survey is taken ten seconds later.
    fn fail(survey: &mut Value, at: u64, address: &str) {
        let note = start_note(&parsed(survey), Duration::from_secs(at));
        let watch = json!({ "client": at, "address": address, "cookie": COOKIE });
        image(survey)["watchers"]["known"].as_array_mut().unwrap().push(watch);
        survey["node"]["whereabouts"][address] = json!("this node");
        *start(survey) = json!(WatchesOfLastStart {
            note,
            failed_at: Duration::from_secs(at + 1),
            now: Duration::from_secs(at + 11),
            watch_timeout: Reading::Known(Duration::from_secs(30)),
            unowned_cookies: Reading::Known([COOKIE].into()),
        });
    }

    fn after_failure() -> Value {
        let mut survey = json!(sample_survey());
        fail(&mut survey, 100, HERE);
        survey
    }

    fn policy() -> Policy {
        Policy::new(Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]))
    }

    fn findings(survey: &Value) -> Vec<Finding> {
        diagnose(&parsed(survey), &policy())
    }

    fn is_in_use(survey: &Value) -> bool {
        findings(survey).iter().any(|finding| finding.code == Code::InUseElsewhere)
    }

    #[test]
    fn the_watch_of_a_failed_start_stops_no_start_and_permits_no_change() {
        let mut survey = after_failure();
        image(&mut survey)["flags"]["known"]["object_map_invalid"] = json!(true);
        let found = findings(&survey);
        assert!(!StartVerdict::of(&found).stops(), "{found:#?}");
        assert_eq!(plan(&found, &policy()), []);
        let said = "left by the guest's own QEMU, whose start failed 10 s ago";
        assert!(found.iter().any(|finding| finding.detail.ends_with(said)), "{found:#?}");
    }

    #[test]
    fn a_start_that_needs_a_change_waits_for_the_watch_to_go() {
        let mut survey = after_failure();
        let record = json!({ "image": image(&mut survey)["id"], "node": "pve1", "boot": "b",
            "client": 3, "address": SECOND, "features": ["layering"] });
        image(&mut survey)["marks"] = json!({ "known": { "client": record } });
        let wait = StartVerdict::of(&findings(&survey)).wait_reason(&parsed(&survey));
        assert_eq!(wait, Some(WaitReason::Repair));
    }

    #[test]
    fn any_doubt_makes_it_another_client() {
        fn cookie(survey: &mut Value, cookie: u64) {
            image(survey)["watchers"]["known"][0]["cookie"] = json!(cookie);
            start(survey)["unowned_cookies"]["known"] = json!([cookie]);
        }
        type Case = (&'static str, fn(&mut Value));
        let cases: [Case; 18] = [
            ("no start has failed", |it| *start(it) = Value::Null),
            ("it failed too long ago", |it| start(it)["now"]["secs"] = json!(132)),
            ("the timeout is shorter", |it| start(it)["watch_timeout"]["known"]["secs"] = json!(9)),
            ("the timeout is unknown", |it| start(it)["watch_timeout"] = unread()),
            ("a script has the cookie", |it| start(it)["unowned_cookies"]["known"] = json!([])),
            ("a process cannot be read", |it| start(it)["unowned_cookies"] = unread()),
            ("a kernel's cookie", |it| cookie(it, 0xffff_0000_0000_0001)),
            ("a counter as a cookie", |it| cookie(it, 1)),
            ("another host", |it| it["node"]["whereabouts"] = json!({})),
            ("the guest may run", |it| it["node"]["running"] = unread()),
            ("a disk of krbd", |it| it["disks"][0]["access"] = json!("krbd")),
            ("the mappings are unknown", |it| it["node"]["kernel"]["mappings"] = unread()),
            ("a mapping has the address", |it| {
                it["node"]["kernel"]["mappings"] = json!({ "known": [{ "id": 0, "pool": "vms",
                    "image": "other", "fsid": "f", "client_address": HERE, "client": 3,
                    "image_id": "1", "options": "" }] });
            }),
            ("a disk that was added later", |it| image(it)["id"] = json!("another")),
            ("no exclusive-lock", |it| image(it)["features"] = json!(["layering"])),
            ("the lock is unknown", |it| image(it)["lock"] = unread()),
            ("the lock is held", |it| {
                let owner = json!({ "client": "client.4", "cookie": "auto 4", "address": SECOND });
                image(it)["lock"]["known"] =
                    json!({ "tag": "internal", "exclusive": true, "lockers": [owner] });
            }),
            ("a masqueraded machine has come too", |it| {
                let note = start(it)["note"].clone();
                fail(it, 100, SECOND);
                start(it)["note"] = note;
            }),
        ];
        assert!(!is_in_use(&after_failure()));
        for (what, change) in cases {
            let mut survey = after_failure();
            change(&mut survey);
            assert!(is_in_use(&survey), "{what}");
        }
    }

    #[test]
    fn without_a_note_the_failed_start_is_only_named_if_nothing_speaks_against_it() {
        fn task(survey: &mut Value) -> &mut Value {
            &mut survey["node"]["beyond_disks"]["failed_start"]
        }
        fn cause(change: fn(&mut Value)) -> Option<Code> {
            let mut survey = after_failure();
            *start(&mut survey) = Value::Null;
            *task(&mut survey) =
                json!({ "age": 5, "error": "e", "log": "l", "unowned_cookies": [COOKIE] });
            change(&mut survey);
            let first = findings(&survey).remove(0);
            assert!(first.code == Code::InUseElsewhere && first.stops(), "{first:#?}");
            first.caused_by
        }
        type Case = (&'static str, fn(&mut Value));
        let cases: [Case; 8] = [
            ("no start has failed", |it| *task(it) = Value::Null),
            ("it failed long ago", |it| task(it)["age"] = json!(301)),
            ("a process has the cookie", |it| task(it)["unowned_cookies"] = json!([])),
            ("another host", |it| it["node"]["whereabouts"] = json!({})),
            ("no exclusive-lock", |it| image(it)["features"] = json!(["layering"])),
            ("the lock is unknown", |it| image(it)["lock"] = unread()),
            ("the lock is held", |it| {
                let owner = json!({ "client": "client.100", "cookie": "auto 4", "address": HERE });
                image(it)["lock"]["known"] =
                    json!({ "tag": "internal", "exclusive": true, "lockers": [owner] });
            }),
            ("a note shows that the watch is older", |it| fail(it, 111, SECOND)),
        ];
        assert_eq!(cause(|_| ()), Some(Code::LastStartFailed));
        for (what, change) in cases {
            assert_eq!(cause(change), None, "{what}");
        }
    }

    #[test]
    fn the_watch_may_be_as_old_as_the_timeout() {
        let mut survey = after_failure();
        start(&mut survey)["now"]["secs"] = json!(131);
        assert!(!is_in_use(&survey));
    }

    #[test]
    fn an_earlier_watch_is_only_a_failed_starts_if_it_was_then_and_for_no_longer() {
        let mut survey = after_failure();
        fail(&mut survey, 111, SECOND);
        assert!(!is_in_use(&survey), "two starts have failed");
        start(&mut survey)["now"]["secs"] = json!(132);
        assert!(is_in_use(&survey), "the first watch has outlived the timeout");

        let mut survey = after_failure();
        *start(&mut survey) = Value::Null;
        fail(&mut survey, 111, SECOND);
        assert!(is_in_use(&survey), "nothing explained the first watch");
    }

    #[test]
    fn a_client_that_has_renewed_its_watch_is_alive() {
        let mut survey = after_failure();
        let mut note = start_note(&parsed(&survey), Duration::from_secs(105));
        start(&mut survey)["note"] = json!(note);
        assert!(!is_in_use(&survey));
        note.images.values_mut().flatten().for_each(|earlier| earlier.watcher.cookie += 16);
        start(&mut survey)["note"] = json!(note);
        assert!(is_in_use(&survey));
    }

    #[test]
    fn earlier_evidence_removes_no_reason() {
        let (mut locked, mut unreadable) = (after_failure(), json!(sample_survey()));
        image(&mut locked)["lock"] = unread();
        image(&mut unreadable)["watchers"] = unread();
        let mut earlier = EarlierReasons::default();
        let stops = [locked, unreadable, after_failure()]
            .map(|survey| StartVerdict::of(&earlier.judge(&parsed(&survey), &policy())).stops());
        assert_eq!(stops, [true, true, false]);
    }
}
