//! The warning about a guest that runs here while another node has its disk open.

use super::values::*;
use crate::base::reading::Reading::Known;
use crate::diagnose::diagnose;
use crate::diagnose::finding::Finding;
use crate::facts::survey::Survey;
use crate::facts::watcher_location::WatcherLocation;
use crate::rbd::features::Features;
use crate::rbd::findings::Variant;
use crate::samples::sample_survey;
use crate::settings::trigger::Trigger;

fn locate(survey: &mut Survey, guests: &str) {
    let location = WatcherLocation::Node { name: "pve2".into(), guests: guests.into() };
    survey.node.watcher_locations.insert(AWAY.into(), location);
}

fn runs_twice() -> Survey {
    let mut survey = sample_survey();
    survey.node.running = Known(true);
    watch(&mut survey, LIBRBD, AWAY);
    locate(&mut survey, "");
    survey
}

fn warns(survey: &Survey, settings: &str, trigger: Trigger) -> bool {
    let warning = Finding::of(Variant::InUseBesideRunningGuest { node: "pve2".into() }, "");
    let findings = diagnose(survey, &policy(settings).on(trigger));
    findings.iter().any(|finding| finding.summary == warning.summary)
}

#[test]
fn check_warns_of_it_unless_something_explains_the_other_client() {
    holds_unless(
        runs_twice,
        |it| warns(it, "", Trigger::ByHand),
        &[
            ("the guest is another node's", |it| it.guest.node = "pve2".into()),
            ("it migrates", |it| it.guest.lock = Some("migrate".into())),
            ("the image may be mirrored", |it| image(it, LIBRBD).mirroring = unread()),
            ("a guest of that node has the disk too", |it| locate(it, "517")),
            ("the client is on no node", |it| it.node.watcher_locations.clear()),
        ],
    );
    let mut shared = runs_twice();
    image(&mut shared, LIBRBD).features = Features::NONE;
    assert!(!warns(&shared, "guests: { 516: { shared_disks: [scsi0] } }", Trigger::ByHand));
    assert!(!warns(&runs_twice(), "", Trigger::LookOnly(String::new())));
}
