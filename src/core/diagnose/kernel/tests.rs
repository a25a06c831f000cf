//! Unit tests of the decisions about a krbd device's holders and what they mean for its guest.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, Reading};
use crate::diagnose::clients::lock_takeover;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::{device, unmapping};
use crate::diagnose::start_verdict::StartVerdict;
use crate::facts::krbd::Mapping;
use crate::facts::krbd::holders::{Holder, Process};
use crate::facts::pve::config_types::Kind;
use crate::facts::survey::{MappingUsers, Survey};
use crate::plan::order::plan;
use crate::rbd::action::{Action, ActionReport, ActionResult, Change};
use crate::rbd::findings::{Code, RemedyKind, Severity};
use crate::samples::sample_survey;
use crate::settings::Settings;
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The disk that QEMU opens, and the one that the kernel opens.
const BOTH: [usize; 2] = [0, 1];

/// A disk's image, mapped by this node's kernel for a minute.
fn mapping(survey: &Survey, disk: usize, id: u32) -> Mapping {
    let image = survey.identity(&survey.disks[disk]).unwrap();
    let mapping = json!({
        "id": id, "pool": image.pool, "namespace": null, "image": image.name, "snapshot": null,
        "fsid": image.fsid, "client_address": "10.0.0.11:0/5", "client": 5, "image_id": image.id,
        "options": "name=admin,key=client.admin", "read_only": false,
        "made_at": survey.taken_at - 60,
    });
    serde_json::from_value(mapping).unwrap()
}

/// The healthy guest 516, one of whose images is mapped as /dev/rbd0; nothing has it open.
fn mapped(disk: usize) -> Survey {
    let mut survey = sample_survey();
    survey.node.kernel.mappings = Reading::Known(Arc::new(vec![mapping(&survey, disk, 0)]));
    let users = MappingUsers {
        holders: Reading::Known(Vec::new()),
        guests: BTreeMap::from([(516, Reading::Known(false))]),
        locked: BTreeMap::new(),
        udev: false,
    };
    survey.node.mapping_users.insert(0, users);
    survey.disks[disk].linked_device = Some("rbd0".to_owned());
    survey
}

fn hold(survey: &mut Survey, holder: Holder) {
    survey.node.mapping_users.get_mut(&0).unwrap().holders = Reading::Known(vec![holder]);
}

fn judge(survey: &Survey, trigger: Trigger) -> (Vec<Finding>, Vec<Action>) {
    let settings = Settings::default().for_guest(516, ["ceph-vm", "ceph-krbd"]);
    let policy = Policy::new(settings).on(trigger);
    let findings = diagnose(survey, &policy);
    let actions = plan(&findings, &policy);
    (findings, actions)
}

/// The finding that the device has another user, where it stops a start.
fn busy(survey: &Survey) -> Option<Finding> {
    let (findings, _) = judge(survey, Trigger::BeforeStart);
    StartVerdict::of(&findings).reasons().find(|finding| finding.code == Code::MappingBusy).cloned()
}

fn unmap(actions: &[Action]) -> Option<&Action> {
    actions.iter().find(|action| matches!(action.change, Change::Unmap { device: 0 }))
}

#[test]
fn a_device_that_the_kernel_itself_uses_is_given_to_no_guest() {
    for disk in BOTH {
        let mut survey = mapped(disk);
        assert_eq!(busy(&survey), None);
        hold(&mut survey, Holder::Kernel { device: "rbd0".to_owned() });
        let found = busy(&survey).unwrap();
        assert_eq!((found.severity, found.remedy.kind), (Severity::Unsafe, RemedyKind::Wait));
        assert!(found.detail.contains("used inside the kernel"), "{found:?}");
        for trigger in [Trigger::BeforeStart, Trigger::AfterStop, Trigger::ByHand] {
            assert_eq!(unmap(&judge(&survey, trigger).1), None);
        }
        // The kernel does not mount a device that is held exclusively.
        survey.guest.kind = Kind::Lxc;
        assert_eq!(busy(&survey), None);
    }
}

/// An NVMe export does not open the device exclusively. udev and others open it only briefly.
#[test]
fn a_device_that_the_kernel_does_not_unmap_has_a_user_until_a_look_finds_none() {
    let free = mapped(0);
    let action = unmap(&judge(&free, Trigger::BeforeStart).1).unwrap().clone();
    let after = |errno: i32, times: usize| {
        let message = "rbd: unmap failed".to_owned();
        let result = ActionResult::Failed { errno: Some(errno), message };
        Survey { history: vec![ActionReport::new(action.clone(), result); times], ..free.clone() }
    };
    assert_eq!(busy(&after(16, 1)), None, "the look after it has found nobody");
    assert!(unmap(&judge(&after(16, 1), Trigger::BeforeStart).1).is_some(), "it is tried again");
    let found = busy(&after(16, 3)).unwrap();
    assert_eq!(found.severity, Severity::Unsafe);
    assert!(found.detail.contains("error 16 (EBUSY"), "{found:?}");
    assert_eq!(busy(&after(110, 3)), None);
    let with = |times, change: &dyn Fn(&mut MappingUsers)| {
        let mut survey = after(16, times);
        change(survey.node.mapping_users.get_mut(&0).unwrap());
        busy(&survey)
    };
    assert_eq!(with(3, &|users| users.udev = true), None);
    let unread = |users: &mut MappingUsers| {
        users.holders = Reading::Unknown(Failure::errno("list /proc", 5))
    };
    assert!(with(1, &unread).is_some(), "no look has found it free");
}

/// A backup in stop mode holds no lock while it maps a container's volumes.
#[test]
fn what_was_just_mapped_stays_where_proxmox_ve_keeps_no_task_away() {
    let (ct, vm) = (Kind::Lxc, Kind::Qemu);
    for (kind, age, is_unmapped) in [(ct, 3, false), (ct, 10, true), (vm, 3, true), (vm, 10, true)]
    {
        let mut survey = mapped(1);
        survey.guest.kind = kind;
        survey.guest.lock = Some("backup".to_owned());
        let mut mapping = survey.mappings().next().unwrap().clone();
        mapping.made_at = Some(survey.taken_at - age);
        survey.node.kernel.mappings = Reading::Known(Arc::new(vec![mapping]));
        let (_, actions) = judge(&survey, Trigger::AfterStop);
        assert_eq!(unmap(&actions).is_some(), is_unmapped, "{kind:?} {age} s");
    }
}

/// Two containers may share a volume. A mount of one that does not run was left behind.
#[test]
fn a_volume_is_shared_only_with_a_container_that_runs() {
    let mut survey = mapped(1);
    survey.guest.kind = Kind::Lxc;
    let process = Process { pid: 7, command: "lxc-start".to_owned(), guest: Some(600) };
    let (device, at) = ("rbd0".to_owned(), "/srv".to_owned());
    hold(&mut survey, Holder::Mount { device, at, seen_by: Some(process) });
    for runs in [true, false] {
        let users = survey.node.mapping_users.get_mut(&0).unwrap();
        users.guests.insert(600, Reading::Known(runs));
        assert_eq!(busy(&survey).is_some(), !runs);
    }
}

#[test]
fn a_device_is_unmapped_only_once_its_watch_is_surely_lost() {
    let mut survey = mapped(1);
    let both = vec![mapping(&survey, 0, 1), mapping(&survey, 1, 0)];
    let action = unmapping::unmap(&both[1]);
    survey.node.kernel.mappings = Reading::Known(Arc::new(both));
    survey.disks[0].unwatched_for = Lookup::Found(60);
    let mut not_yet = |seconds| {
        survey.disks[1].unwatched_for = Lookup::known(seconds);
        device::allow_now(&survey, &action)
    };
    assert_eq!(not_yet(Some(3)).unwrap_err().due_in(), Some(7));
    let why = not_yet(Some(3)).unwrap_err().to_string();
    assert!(why.contains("/dev/rbd0") && why.contains("in 7 s"), "{why}");
    assert_eq!([Some(10), Some(60), None].map(&mut not_yet), [Ok(()), Ok(()), Ok(())]);
    // The other disk's watch says nothing of this device.
    survey.disks[0].unwatched_for = Lookup::Found(3);
    assert_eq!(device::allow_now(&survey, &action), Ok(()));
}

#[test]
fn only_the_device_of_a_blocklisted_client_needs_no_second_check() {
    let mut survey = mapped(1);
    let own = mapping(&survey, 1, 0);
    let other = Mapping { client_address: "10.0.0.11:0/6".to_owned(), ..mapping(&survey, 1, 1) };
    let entry = json!([{ "address": own.client_address, "until": "in a moment", "range": false }]);
    let unmaps = [&own, &other].map(unmapping::unmap);
    survey.node.kernel.mappings = Reading::Known(Arc::new(vec![own, other]));
    survey.disks[1].unwatched_for = Lookup::Found(0);
    let Reading::Known(cluster) = &mut survey.clusters[0] else { unreachable!() };
    cluster.blocklist = Reading::Known(serde_json::from_value(entry).unwrap());
    let answers = unmaps.map(|it| device::allow_now(&survey, &it).map_err(|why| why.due_in()));
    assert_eq!(answers, [Ok(()), Err(Some(10))]);
}

/// Each rule must refuse on its own, because another rule that happens to need the same fact may
/// change.
mod in_doubt {
    use super::*;
    use crate::diagnose::images::image::ImageCase;
    use crate::facts::ceph::image::{ImageFacts, ImageReading};

    fn unread<T>() -> Reading<T> {
        Reading::Unknown(Failure::new("read it", "no answer"))
    }

    fn facts(survey: &mut Survey) -> &mut ImageFacts {
        match &mut survey.disks[0].reading {
            Some(ImageReading::Found(facts)) => facts,
            other => panic!("{other:?}"),
        }
    }

    fn policy(survey: &Survey) -> Policy {
        Policy::of(&Settings::default(), &survey.guest).0
    }

    #[test]
    fn no_lock_is_taken_over() {
        let healthy = sample_survey();
        let policy = policy(&healthy);
        let image = ImageCase::of(&healthy, &policy, &healthy.disks[0]).unwrap();
        let map = image.action(Change::Map { noshare: false, rxbounce: false });
        assert_eq!(lock_takeover::allow_now(&healthy, &map), Ok(()));
        type Spoil = fn(&mut Survey);
        let doubts: [(&str, Spoil); 5] = [
            ("lock", |survey| facts(survey).lock = unread()),
            ("watchers", |survey| facts(survey).watchers = unread()),
            ("image", |survey| survey.disks[0].reading = None),
            ("another image of its name", |survey| facts(survey).id = "other".to_owned()),
            ("mappings", |survey| survey.node.kernel.mappings = unread()),
        ];
        let allowed = doubts.into_iter().filter(|(_, spoil)| {
            let mut survey = healthy.clone();
            spoil(&mut survey);
            lock_takeover::allow_now(&survey, &map).is_ok()
        });
        assert_eq!(allowed.map(|(doubt, _)| doubt).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn no_device_is_unmapped() {
        let mut survey = mapped(1);
        let unmap = crate::diagnose::kernel::unmapping::unmap(&mapping(&survey, 1, 0));
        assert_eq!(device::allow_now(&survey, &unmap), Ok(()));
        survey.node.kernel.mappings = unread();
        assert!(device::allow_now(&survey, &unmap).is_err());
    }

    #[test]
    fn no_image_counts_as_unmapped() {
        let may_change = |survey: &Survey| {
            let policy = policy(survey);
            let image = ImageCase::of(survey, &policy, &survey.disks[0]).unwrap();
            image.if_unmapped(|image| image.may_change.is_ok())
        };
        let mut survey = sample_survey();
        assert!(may_change(&survey));
        survey.node.kernel.mappings = unread();
        assert!(!may_change(&survey));
    }
}
