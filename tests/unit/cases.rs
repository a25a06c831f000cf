//! Loads the cases of `tests/golden/cases.yaml`, which has at least one survey for every finding.

use rbd_preflight::facts::survey::Survey;
use rbd_preflight::settings::Settings;
use rbd_preflight::settings::policy::Policy;
use rbd_preflight::settings::trigger::Trigger;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// What triggered the run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum When {
    /// `check`, run manually.
    #[default]
    Check,
    /// The hook before a start.
    Hook,
    /// The hook after a stop.
    AfterStop,
    /// The hook on the target of a migration.
    MigrationTarget,
    /// `repair --all --onboot`.
    Boot,
    /// The last try of `start`.
    LastTry,
}

/// The value of `finds` for a healthy guest.
pub const NOTHING: &str = "nothing";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Cases {
    /// Pieces that cases share (YAML anchors).
    #[serde(rename = "pieces")]
    _pieces: serde_yaml::Value,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    /// The name of the case's golden file, and the default for `finds`.
    pub name: String,
    /// The code of the expected finding; [`NOTHING`] for a guest that looks odd but is healthy.
    pub finds: Option<String>,
    #[serde(default)]
    pub when: When,
    #[serde(default)]
    pub settings: BTreeMap<String, serde_yaml::Value>,
    /// A JSON merge patch (RFC 7396) for the base survey. A list can be patched too, with an object
    /// whose keys are the elements' `key` fields (`scsi1`) or their indices ("0").
    #[serde(default)]
    pub survey: Value,
}

impl Case {
    pub fn finds(&self) -> &str {
        self.finds.as_deref().unwrap_or(&self.name)
    }

    pub fn policy(&self, survey: &Survey) -> Policy {
        let settings = serde_yaml::to_string(&self.settings).unwrap();
        let settings = Settings::parse([("cases.yaml", settings.as_str())]);
        assert_eq!(settings.problems(), []);
        let policy = Policy::new(settings.for_guest(survey.guest.vmid, survey.storages.keys()));
        let rebuilds = policy.settings.rebuild_deadline;
        let is_acting = ![When::Check, When::MigrationTarget].contains(&self.when);
        Policy { is_acting, ..policy }.on(match self.when {
            When::Check => Trigger::ByHand,
            When::Hook => Trigger::BeforeStart,
            When::AfterStop => Trigger::AfterStop,
            When::MigrationTarget => {
                Trigger::LookOnly("the guest is being migrated here from node pve2".to_owned())
            }
            When::Boot => Trigger::AtBoot { rebuilds },
            When::LastTry => Trigger::Start { reset: true },
        })
    }

    /// Returns the base survey with this case's patch applied.
    pub fn survey(&self, base: &Value) -> Survey {
        let mut survey = base.clone();
        patch(&mut survey, &self.survey);
        serde_json::from_value(survey).unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }
}

/// Applies a JSON merge patch, extended to reach into lists.
fn patch(target: &mut Value, change: &Value) {
    match (target, change) {
        (_, Value::Null) => {}
        // A new reading whose answer is "none".
        (target @ Value::Null, _) if *change == serde_json::json!({ "known": null }) => {
            *target = change.clone();
        }
        (Value::Array(list), Value::Object(changes)) => {
            for (name, change) in changes {
                let by_key = list.iter().position(|element| element["key"] == name.as_str());
                let at = by_key.or_else(|| name.parse().ok()).filter(|at| *at < list.len());
                patch(
                    &mut list[at.unwrap_or_else(|| panic!("there is no `{name}` in the list"))],
                    change,
                );
            }
        }
        (target, Value::Object(changes)) => {
            if !target.is_object() {
                *target = Value::Object(serde_json::Map::new());
            }
            for (name, change) in changes {
                if change.is_null() {
                    target.as_object_mut().unwrap().remove(name);
                } else {
                    patch(&mut target[name], change);
                }
            }
        }
        (target, change) => *target = change.clone(),
    }
}

/// Returns the survey of a healthy guest.
pub fn base() -> Value {
    serde_json::from_str(include_str!("../golden/base.json")).unwrap()
}

pub fn cases() -> Vec<Case> {
    let mut yaml: serde_yaml::Value =
        serde_yaml::from_str(include_str!("../golden/cases.yaml")).unwrap();
    yaml.apply_merge().unwrap();
    serde_yaml::from_value::<Cases>(yaml).unwrap().cases
}
