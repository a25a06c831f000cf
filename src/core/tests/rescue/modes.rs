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
