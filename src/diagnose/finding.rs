//! A finding: what is wrong, where, how grave, and what fixes it.

use crate::rbd::action::Action;
use crate::rbd::findings::guard::rechecked;
use crate::rbd::findings::{Advice, Code, SafeWhen, Severity, Trait, Variant};
use serde::Serialize;

pub use crate::rbd::findings::RemedyKind;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Remedy {
    /// What fixes it: the tool, an administrator, or time.
    pub kind: RemedyKind,
    /// What is to be done, in one sentence. It begins with the condition, if there is one.
    pub text: String,
    /// The row of the tables that the text is from; tests go by it.
    #[serde(skip)]
    pub row: &'static str,
    /// When the text and the commands do no harm.
    #[serde(skip)]
    pub safe: SafeWhen,
    /// What has to be true first and is not, or is not known to be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Commands that do it, ready to paste.
    pub commands: Vec<String>,
    /// Why `repair` does not do what it otherwise would.
    #[serde(rename = "withheld", skip_serializing_if = "Option::is_none")]
    pub unrepaired: Option<String>,
    /// What stands against it passes by itself: a missing quorum, or a reading that failed.
    #[serde(skip)]
    pub unrepaired_for_now: bool,
    /// It is a safety rule that forbids it.
    #[serde(skip)]
    pub refused: bool,
    /// The changes that `plan` may take up; only of automatic remedies.
    #[serde(skip)]
    pub actions: Vec<Action>,
}

/// One thing that is not as it should be, or worth knowing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What was found; the documents and `ignore:` know it by this.
    pub code: Code,
    /// How grave it is here, which may differ from the code's own.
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
    /// What was seen that it rests on; `seen:` in the report.
    pub detail: String,
    /// What fixes it, and who does that.
    pub remedy: Remedy,
    /// The settings or `start --ignore` say that this shall not stop the guest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignored: bool,
    /// It is only `start --ignore` that says so.
    #[serde(skip)]
    pub ignored_once: bool,
}

impl Remedy {
    /// Completes the advice to run `repair`, so that it can be pasted. The tables know no guest.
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

    /// A variant of a finding: the code's own finding with what its row says otherwise.
    pub fn of(variant: Variant, detail: impl Into<String>) -> Self {
        Self::new(variant.row().code, detail).told_as(variant)
    }

    /// The same finding in the words of a variant, with what was seen and the commands so far.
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

    /// The same finding in a case that is more or less grave than usual. The code's row has to list
    /// that severity.
    pub fn severity(mut self, severity: Severity) -> Self {
        debug_assert!(
            severity == self.code.severity() || self.code.other_severities().contains(&severity),
            "the row of {} has no severity {severity}",
            self.code
        );
        self.severity = severity;
        self
    }

    /// With further commands that do no harm whenever they are run, in any order.
    pub fn commands(mut self, commands: impl IntoIterator<Item = String>) -> Self {
        self.remedy.commands.extend(commands);
        self
    }

    /// With steps that change something, as one line that runs them only while `check` of the guest
    /// still advises them.
    pub fn steps(self, vmid: u32, steps: impl IntoIterator<Item = String>) -> Self {
        self.commands([rechecked(&format!("check {vmid}"), steps)])
    }

    /// With advice that several findings share, in place of the code's own remedy.
    pub fn advised(mut self, advice: &Advice) -> Self {
        self.remedy.text = advice.text();
        self.remedy.row = advice.row().name;
        self.remedy.safe = advice.row().safe;
        self
    }

    /// Without anything to do.
    pub fn needs_nothing(mut self) -> Self {
        self.remedy.kind = RemedyKind::None;
        self.remedy.text.clear();
        self
    }

    /// With another kind of remedy and the same text.
    pub fn fixed_by(mut self, kind: RemedyKind) -> Self {
        self.remedy.kind = kind;
        self
    }

    /// With the reason why `repair` does not fix it.
    pub fn unrepaired(mut self, why: impl Into<String>) -> Self {
        self.remedy.unrepaired = Some(why.into());
        self
    }
}
