//! Finds out whether only `mode: report` or `mode: check` keeps a guest from being repaired, so
//! that a command can say how to allow it. No I/O.

use crate::diagnose::diagnose;
use crate::plan::assessment::GuestReport;
use crate::plan::order::plan;
use crate::rbd::action::Change;
use crate::rbd::findings::Advice;
use crate::settings::policy::Policy;

/// Returns how to allow repairs, if `mode: repair` would make a change that the guest's mode
/// forbids. An ordinary map does not count, because Proxmox VE makes it too.
pub fn how_to_allow(report: &GuestReport, policy: &Policy) -> Option<Advice> {
    let repairing = policy.as_if_repairing();
    if repairing == *policy {
        return None;
    }
    let allowed = plan(&report.findings, policy);
    for action in plan(&diagnose(&report.survey, &repairing), &repairing) {
        let is_ordinary_map = matches!(action.change, Change::Map { noshare: false, .. });
        if !is_ordinary_map && !allowed.contains(&action) {
            return Some(policy.repair_setting.advice(report.survey.guest.vmid));
        }
    }
    None
}

/// The same, but only if the guest cannot start without a repair, however long it waits.
pub fn how_to_allow_start(report: &GuestReport, policy: &Policy) -> Option<Advice> {
    if !report.start_verdict().lasting().any(|reason| reason.remedy.unrepaired.is_some()) {
        return None;
    }
    how_to_allow(report, policy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::assessment::assess;
    use crate::samples::sample_survey;
    use crate::settings::Settings;
    use serde_json::{Value, json};

    /// Whether there is advice at all, and whether there is advice for the start.
    fn advised(settings: &str, fault: impl Fn(&mut Value)) -> [bool; 2] {
        let mut survey = json!(sample_survey());
        fault(&mut survey);
        let settings = Settings::parse([("file", settings)]).for_guest(516, [""; 0]);
        let policy = Policy::new(settings);
        let report = assess(serde_json::from_value(survey).unwrap(), &policy);
        [how_to_allow, how_to_allow_start].map(|advise| advise(&report, &policy).is_some())
    }

    fn krbd_image(survey: &mut Value) -> &mut Value {
        &mut survey["disks"][1]["reading"]["found"]
    }

    fn journaling(survey: &mut Value) {
        krbd_image(survey)["features"].as_array_mut().unwrap().push(json!("journaling"));
    }

    #[test]
    fn the_advice_is_given_only_if_the_mode_is_what_withholds_a_repair() {
        for mode in ["mode: report", "mode: check"] {
            assert_eq!(advised(mode, journaling), [true, true], "{mode}");
            assert_eq!(advised(mode, |_| ()), [false, false], "{mode}");
            let without_maps = |survey: &mut Value| {
                krbd_image(survey)["features"] = json!(["layering", "exclusive-lock"]);
            };
            assert_eq!(advised(mode, without_maps), [true, false], "{mode}");
            let without_quorum = |survey: &mut Value| {
                journaling(survey);
                survey["node"]["quorate"] = json!({ "known": false });
            };
            assert_eq!(advised(mode, without_quorum), [false, false], "{mode}");
        }
        for settings in ["", "mode: off", "mode: chek", "mode: check\nchange: false"] {
            assert_eq!(advised(settings, journaling), [false, false], "{settings}");
        }
    }
}
