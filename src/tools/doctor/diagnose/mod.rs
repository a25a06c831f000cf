//! The checks of `doctor`: whether this node has what the tool needs. Pure: it evaluates
//! [`DoctorFacts`] gathered elsewhere.

mod guests;
mod kernel_clients;
mod keys;
pub mod mode;
mod node;
mod storages;

use crate::diagnose::causes::ignored_key_behind;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::rbd::findings::{Advice, Code, Severity, ShellLine};
use crate::settings::Problem;
use crate::settings::origin::SwitchedOff;
use crate::tools::doctor::facts::{DoctorFacts, StorageCheck};
use serde::{Serialize, Serializer};

/// Returns a check's result as a word. No severity means `ok`.
pub fn state(gravity: Option<Severity>) -> &'static str {
    match gravity {
        None => "ok",
        Some(Severity::Unknown) => "unknown",
        Some(Severity::Note | Severity::Warning) => "warn",
        Some(Severity::Blocker | Severity::Unsafe) => "fail",
    }
}

fn as_state<S: Serializer>(gravity: &Option<Severity>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(state(*gravity))
}

/// Returns the severity of a problem that can keep guests from starting: a blocker if it does,
/// otherwise a warning.
fn blocks_if(is_grave: bool) -> Option<Severity> {
    Some(if is_grave { Severity::Blocker } else { Severity::Warning })
}

/// The command that prints this advice, and that a pasted line runs again to confirm it.
const SOURCE: &str = "doctor";

fn route(storage: &StorageCheck) -> ClusterRoute<'_> {
    ClusterRoute::of(storage.connection.as_ref(), storage.cluster.known().is_some())
}

/// Returns a sort key for a severity. A warning ranks above an unknown result.
pub fn rank(gravity: Option<Severity>) -> usize {
    ["ok", "unknown", "warn", "fail"].iter().position(|word| *word == state(gravity)).unwrap_or(0)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DoctorCheck {
    /// What was looked at: `rbd`, `storage:ceph-krbd`.
    pub name: String,
    /// The severity of the problem, or `None` if the check passed.
    #[serde(rename = "state", serialize_with = "as_state")]
    pub gravity: Option<Severity>,
    pub detail: String,
    /// The command that fixes it, or what to do.
    pub remedy: Option<String>,
}

impl DoctorCheck {
    fn new(name: impl Into<String>, gravity: Option<Severity>, detail: impl Into<String>) -> Self {
        Self { name: name.into(), gravity, detail: detail.into(), remedy: None }
    }

    fn ok(name: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(name, None, detail)
    }

    fn warn(name: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(name, Some(Severity::Warning), detail)
    }

    fn fail(name: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(name, Some(Severity::Blocker), detail)
    }

    fn unknown(name: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(name, Some(Severity::Unknown), detail)
    }

    fn remedy(self, advice: &Advice) -> Self {
        self.remedy_text(advice.text())
    }

    /// With the code's own remedy, as `check` shows it.
    fn remedy_of(self, code: Code) -> Self {
        self.remedy_text(code.remedy())
    }

    /// With commands for the storage's cluster, which `wording` gets in one line. Of two, the first
    /// is for a node of that cluster ([`crate::facts::pve::keyring::rewrite_command`]).
    fn remedy_lines(
        mut self,
        storage: &StorageCheck,
        mut lines: Vec<ShellLine>,
        wording: impl FnOnce(String) -> String,
    ) -> Self {
        self.detail += &route(storage).direct(&mut String::new(), &mut lines);
        self.remedy_text(wording(match lines.as_slice() {
            [there, here] => format!("`{there}` on that cluster, then here `{here}`"),
            lines => lines.iter().map(ToString::to_string).collect::<Vec<_>>().join(" && "),
        }))
    }

    /// If an ignored line of storage.cfg explains the fault, names that line first and replaces the
    /// remedy, which would change what is not broken.
    fn unless_explained(mut self, storage: &StorageCheck, fault: Code) -> Self {
        let StorageCheck { section, keyring, .. } = storage;
        let Some(key) = ignored_key_behind(fault, section, keyring.as_ref()) else { return self };
        let Some(ignored) = section.ignored_line(key) else { return self };
        self.detail = format!(
            "Proxmox VE ignores the storage's `{key}` in line {} of storage.cfg, which is probably \
                why {}",
            ignored.line, self.detail
        );
        self.remedy_of(match key {
            "monhost" => Code::MonhostDropped,
            _ => Code::StorageLineDropped,
        })
    }

    fn remedy_text(mut self, text: impl Into<String>) -> Self {
        self.remedy = Some(text.into());
        self
    }
}

/// The tool's own settings on this node.
#[derive(Debug, Clone)]
pub struct OwnSettings {
    pub files: Vec<&'static str>,
    /// The settings that do not take effect as written, or why the files cannot be read.
    pub problems: Result<Vec<Problem>, String>,
    /// A `mode: off` for all guests, and what overrides it.
    pub switched_off: Option<SwitchedOff>,
    /// The mode that is in force; `None` if the settings cannot be read.
    pub mode: Option<DoctorCheck>,
    /// Whether starts that came before Ceph was ready are deferred and retried.
    pub late_start: bool,
}

/// Evaluates the facts and returns the checks in dependency order.
pub fn examine(facts: &DoctorFacts, settings: &OwnSettings) -> Vec<DoctorCheck> {
    let mut checks = node::checks(facts, settings);
    checks.extend(storages::checks(facts));
    checks.extend(kernel_clients::checks(facts));
    checks.extend(guests::checks(facts));
    checks
}

/// At least one check failed, so that the tool does not work here as it should.
pub fn fails(checks: &[DoctorCheck]) -> bool {
    checks.iter().any(|check| check.gravity == Some(Severity::Blocker))
}
