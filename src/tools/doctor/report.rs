//! Formats the results of `doctor` as text and JSON.

use crate::base::plain::plain;
use crate::rbd::findings::Severity;
use crate::report::json::SCHEMA;
use crate::report::layout::{group_similar, hanging, listed};
use crate::report::text::count;
use crate::tools::doctor::diagnose::{DoctorCheck, fails, mode, rank, state};
use serde_json::{Value, json};
use std::cmp::Reverse;

/// Lists the problems with their remedies, most severe first, and merges checks with identical
/// results. Passed checks other than the mode are only counted, unless `verbose` is set.
pub fn doctor_text(checks: &[DoctorCheck], verbose: bool, width: Option<usize>) -> String {
    let of = |state| checks.iter().filter(|check| check.gravity == state).count();
    let unknown = of(Some(Severity::Unknown));
    let verdict = match (fails(checks), unknown) {
        (true, _) => "This node is not ready",
        (false, 0) => "This node has what it needs",
        (false, _) => "This node could not be checked in full",
    };
    let mut out = format!(
        "{verdict}: of {}, {} failed and {unknown} had no answer; {}\n\n",
        count(checks.len(), "check"),
        of(Some(Severity::Blocker)),
        count(of(Some(Severity::Warning)), "warning"),
    );
    let is_shown =
        |check: &&DoctorCheck| verbose || check.gravity.is_some() || check.name == mode::NAME;
    let mut shown: Vec<&DoctorCheck> = checks.iter().filter(is_shown).collect();
    shown.sort_by_key(|check| Reverse(rank(check.gravity)));
    let same = |one: &&DoctorCheck, other: &&DoctorCheck| {
        (one.gravity, &one.detail, &one.remedy) == (other.gravity, &other.detail, &other.remedy)
    };
    for group in group_similar(shown, same) {
        let names = listed(group.iter().map(|check| &check.name));
        let DoctorCheck { gravity, detail, remedy, .. } = group[0];
        let word = state(*gravity).replace("fail", "FAIL");
        out += &hanging(&format!("{word:<8} "), &plain(&format!("{names}: {detail}")), width);
        if let Some(remedy) = remedy {
            // Not wrapped, so that a command can be copied.
            out += &format!("\n         to do:  {}", plain(remedy));
        }
        out.push('\n');
    }
    if !verbose && of(None) > 0 {
        out += &format!("ok       {}; --verbose lists them\n", count(of(None), "check"));
    }
    out
}

/// `{"schema": 1, "checks": [...]}`.
pub fn json(checks: &[DoctorCheck]) -> Value {
    json!({ "schema": SCHEMA, "checks": checks })
}
