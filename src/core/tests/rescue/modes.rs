//! A new client needs `mode: repair`, and a resume after a timeout does not.

use super::*;

/// The end of a blocklist entry that leaves no time for a rescue.
const SOON: &str = "2026-11-23T05:01:00.000000+0000";

fn steps_with(settings: &str, case: &Case) -> Result<Vec<RescueStep>, RescueRefusal> {
    let survey: Survey = serde_json::from_value(case.survey.clone()).unwrap();
    let settings = Settings::parse([("file", settings)]).for_guest(516, survey.storages.keys());
    let Case { machine, earlier, invalidated, .. } = case;
    steps(&Scene { survey: &survey, machine, policy: &Policy::new(settings), earlier, invalidated })
}

#[test]
fn a_fenced_guest_is_told_to_allow_repairs_only_if_that_saves_it() {
    for mode in ["mode: report", "mode: check"] {
        for mut case in [Case::new(), Case::of_librbd()] {
            let refusal = steps_with(mode, &case).unwrap_err();
            assert_eq!(refusal.instead, Instead::AllowRepairs, "{refusal:?}");
            assert!(refusal.why.contains(mode), "{refusal:?}");

            case.survey["clusters"][0]["known"]["blocklist"]["known"][0]["until"] = json!(SOON);
            let refusal = steps_with(mode, &case).unwrap_err();
            assert_eq!(refusal.instead, Instead::Restart, "{refusal:?}");
        }
    }
    let refusal = steps_with("mode: chek", &Case::of_librbd()).unwrap_err();
    assert!(refusal.why.contains("file:1") && refusal.instead == Instead::Again, "{refusal:?}");
}

#[test]
fn a_guest_is_resumed_after_a_timeout_although_repairs_are_forbidden() {
    for mode in ["mode: report", "mode: check"] {
        assert_eq!(steps_with(mode, &timed_out()), Ok(vec![RescueStep::Resume]), "{mode}");
    }
}

/// Plans the rescue while the storage of one disk has `mode: off`, so that the survey lacks it.
fn steps_without(index: usize, mut case: Case) -> Result<Vec<RescueStep>, RescueRefusal> {
    case.survey["guest"]["disks"] = case.survey["disks"].clone();
    let disk = case.survey["disks"].as_array_mut().unwrap().remove(index);
    steps_with(&format!("storages: {{{}: off}}", disk["storage"]), &case)
}

#[test]
fn mode_off_is_named_unless_the_disk_is_known_to_have_a_cache() {
    let refusal = steps_without(0, Case::of_librbd()).unwrap_err();
    assert_eq!((refusal.disk.as_deref(), refusal.instead), (Some("scsi0"), Instead::AllowReading));

    let mut cached = Case::of_librbd();
    cached.machine.drives[1].uncached = Some(false);
    assert_eq!(steps_without(0, cached).unwrap_err().instead, Instead::Restart);
}

#[test]
fn a_failed_request_is_not_repeated_on_a_krbd_disk_with_mode_off() {
    let mut case = Case::new();
    case.machine.drives[0].has_failed = true;
    let refusal = steps_without(1, case).unwrap_err();
    assert_eq!((refusal.disk.as_deref(), refusal.instead), (Some("scsi1"), Instead::AllowReading));
}

#[test]
fn a_krbd_disk_with_mode_off_does_not_prevent_the_rescue_of_another_disk() {
    let mut case = Case::of_librbd();
    case.machine.drives[1].has_failed = true;
    assert_eq!(steps_without(1, case).unwrap().last(), Some(&RescueStep::Resume));
}
