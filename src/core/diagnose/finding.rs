//! The `Finding` type: what is wrong, where, how severe it is, and its remedy.

pub use crate::rbd::findings::RemedyKind;

use crate::base::first_few::{first_few, is_long};
use crate::base::one_command::serialize_commands;
use crate::rbd::action::Action;
use crate::rbd::findings::{Advice, Code, SafeWhen, Severity, ShellLine, Trait, Variant};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Remedy {
    /// What fixes it: the tool, an administrator, or time.
    pub kind: RemedyKind,
    /// What is to be done, in one sentence. It begins with the condition, if there is one.
    pub text: String,
    /// The name of the table row that the text comes from. Tests match on it.
    #[serde(skip)]
    pub row: &'static str,
    /// When it is safe to follow the text and run the commands.
    #[serde(skip)]
    pub safe: SafeWhen,
    /// A precondition that is not met, or not known to be met.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Commands that do it, ready to paste into bash. In JSON, each also runs without a shell.
    #[serde(serialize_with = "serialize_commands")]
    pub commands: Vec<ShellLine>,
    /// Why `repair` skips a fix that it would normally make.
    #[serde(rename = "withheld", skip_serializing_if = "Option::is_none")]
    pub unrepaired: Option<String>,
    /// Whether the obstacle is temporary, such as a lost quorum or a failed read.
    #[serde(skip)]
    pub unrepaired_for_now: bool,
    /// Whether a safety rule forbids the repair.
    #[serde(skip)]
    pub refused: bool,
    /// The changes that `plan` may schedule. Only automatic remedies have any.
    #[serde(skip)]
    pub actions: Vec<Action>,
}

/// One thing that is not as it should be, or worth knowing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The finding code, as used in the manual and in `ignore:`.
    pub code: Code,
    /// The severity in this case, which may differ from the code's default.
    pub severity: Severity,
    /// The disk's config key, if it is about one.
    pub disk: Option<String>,
    /// The image, if it is about one.
    pub image: Option<String>,
    /// The storages that it is about, if it is about a cluster.
    #[serde(skip)]
    pub storages: Vec<String>,
    /// What it means, in one sentence.
    pub summary: String,
    /// The evidence, shown as `seen:` in the report.
    pub detail: String,
    /// The long lists in `detail`, each with its short form ([`Self::short_detail`]).
    #[serde(skip)]
    pub long_lists: Vec<(String, String)>,
    /// The code of another finding of the same report, if this one is only its consequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<Code>,
    /// How to fix it.
    pub remedy: Remedy,
    /// The settings or `start --ignore` say that this shall not stop the guest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignored: bool,
    /// Whether only `start --ignore` ignores it, not the settings.
    #[serde(skip)]
    pub ignored_once: bool,
}

impl Remedy {
    /// Adds the VMID to advice to run `repair`, so that it can be pasted. The text tables have no
    /// VMID.
    pub fn name_guest(&mut self, vmid: u32) {
        for text in std::iter::once(&mut self.text).chain(&mut self.unrepaired) {
            *text =
                text.replace("`rbd-preflight repair`", &format!("`rbd-preflight repair {vmid}`"));
        }
    }

    /// Leaves to an administrator what `repair` would have done, and says why.
    pub fn leave_unrepaired(&mut self, why: String) {
        if self.kind == RemedyKind::Automatic {
            self.kind = RemedyKind::Manual;
            self.actions.clear();
            self.unrepaired = Some(why);
        }
    }
}

impl Finding {
    /// A finding with the code's own severity, sentence and remedy text.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let kind = match code.severity() {
            _ if code.has(Trait::NeedsNothing) => RemedyKind::None,
            Severity::Note => RemedyKind::Hint,
            _ => RemedyKind::Manual,
        };
        Self {
            code,
            severity: code.severity(),
            disk: None,
            image: None,
            storages: Vec::new(),
            summary: code.summary().to_owned(),
            detail: detail.into(),
            long_lists: Vec::new(),
            caused_by: None,
            remedy: Remedy {
                kind,
                text: code.remedy().to_owned(),
                row: code.name(),
                safe: code.safe_when(),
                condition: None,
                commands: Vec::new(),
                unrepaired: None,
                unrepaired_for_now: false,
                refused: false,
                actions: Vec::new(),
            },
            ignored: false,
            ignored_once: false,
        }
    }

    /// Creates the default finding for a variant's code, with the overrides from the variant's row.
    pub fn of(variant: Variant, detail: impl Into<String>) -> Self {
        Self::new(variant.row().code, detail).told_as(variant)
    }

    /// Whether the finding has this variant's advice, with whatever values in it.
    pub fn is_told_as(&self, variant: &Variant) -> bool {
        self.remedy.row == variant.row().name
    }

    /// Applies a variant's wording, keeping the detail and the commands added so far.
    pub fn told_as(mut self, variant: Variant) -> Self {
        let row = variant.row();
        let (summary, remedy) = variant.texts();
        self.code = row.code;
        self.severity = row.severity.unwrap_or(self.severity);
        self.summary = summary.unwrap_or(self.summary);
        self.remedy.text = remedy.unwrap_or(self.remedy.text);
        self.remedy.kind = row.kind.unwrap_or(self.remedy.kind);
        self.remedy.row = row.name;
        self.remedy.safe = row.safe;
        self
    }

    /// Notes that the detail has these items, joined with `separator`, and that they may be many.
    pub fn listing(mut self, items: &[String], separator: &str) -> Self {
        if is_long(items.len()) {
            self.long_lists.push((items.join(separator), first_few(items, separator)));
        }
        self
    }

    /// Returns the detail with only the first few items of each long list. JSON and `--verbose`
    /// have all of them.
    pub fn short_detail(&self) -> String {
        let mut detail = self.detail.clone();
        for (list, short) in &self.long_lists {
            detail = detail.replace(list, short);
        }
        detail
    }

    /// Overrides the default severity. The code's row must list the new one.
    pub fn severity(mut self, severity: Severity) -> Self {
        debug_assert!(
            severity == self.code.severity() || self.code.other_severities().contains(&severity),
            "the row of {} has no severity {severity}",
            self.code
        );
        self.severity = severity;
        self
    }

    /// Adds commands that are safe to run at any time and in any order.
    pub fn commands(mut self, commands: impl IntoIterator<Item = impl Into<ShellLine>>) -> Self {
        self.remedy.commands.extend(commands.into_iter().map(Into::into));
        self
    }

    /// Adds steps that change something, as one command line that runs them only if `check` still
    /// advises them for this guest.
    pub fn steps(self, vmid: u32, steps: impl IntoIterator<Item = impl Into<ShellLine>>) -> Self {
        self.commands([ShellLine::rechecked(&format!("check {vmid}"), steps)])
    }

    /// Replaces the code's remedy with advice that several findings share.
    pub fn advised(mut self, advice: &Advice) -> Self {
        self.remedy.text = advice.text();
        self.remedy.row = advice.row().name;
        self.remedy.safe = advice.row().safe;
        self
    }

    /// Marks the finding as needing no action.
    pub fn needs_nothing(mut self) -> Self {
        self.remedy.kind = RemedyKind::None;
        self.remedy.text.clear();
        self
    }

    /// Changes the kind of remedy and keeps its text.
    pub fn fixed_by(mut self, kind: RemedyKind) -> Self {
        self.remedy.kind = kind;
        self
    }

    /// Records why `repair` does not fix it.
    pub fn unrepaired(mut self, why: impl Into<String>) -> Self {
        self.remedy.unrepaired = Some(why.into());
        self
    }
}
