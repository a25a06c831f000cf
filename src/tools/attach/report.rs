//! The report of `attach` and `detach`: the result for each guest, and where the snippet is.

use crate::base::exit::Exit;
use crate::base::one_command::{one_command, serialize_commands};
use crate::base::plain::plain;
use crate::change::steps::attach_step::AttachStep;
use crate::commands::cli::ChangeOptions;
use crate::commands::show;
use crate::commands::snippet::Placed;
use crate::rbd::findings::guard::rechecked_script;
use crate::read::pve::our_snippet::{OtherNode, Presence};
use crate::report::json::{self, SCHEMA};
use crate::report::layout::{comments, group_similar, hanging, listed};
use crate::report::text::{name, table};
use crate::tools::attach::plan::{AttachDecision, AttachFacts};
use serde::Serialize;
use serde_json::{Value, json};

/// How a command begins that plans anew when it is run, and so needs no guard.
pub const OWN_COMMAND: &str = "rbd-preflight ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttachOutcome {
    Planned,
    /// The guest was changed, and the change was verified in its config.
    Done,
    Unchanged,
    Skipped,
    /// The guest cannot be changed in its current state.
    Refused,
    Busy,
    Failed,
}

#[derive(Debug, Clone, Serialize)]
pub struct AttachRow {
    /// The guest, as it was before.
    #[serde(flatten)]
    pub guest: AttachFacts,
    pub outcome: AttachOutcome,
    pub text: String,
    /// The equivalent shell commands.
    #[serde(serialize_with = "serialize_commands")]
    pub commands: Vec<String>,
    /// A note for each line that the change has deleted from its config.
    #[serde(skip)]
    pub losses: Vec<String>,
}

impl AttachRow {
    pub fn planned(facts: &AttachFacts, decision: &AttachDecision, done: &str) -> Self {
        let (outcome, text, steps) = match decision {
            AttachDecision::Change(steps) => {
                let pause = "it will pause on an I/O error of a disk";
                let text = match steps.as_slice() {
                    [AttachStep::Pause(_)] => pause.to_owned(),
                    [AttachStep::Pause(_), ..] => format!("will be {done}; {pause}"),
                    _ => format!("will be {done}"),
                };
                (AttachOutcome::Planned, text, steps.as_slice())
            }
            AttachDecision::Nothing(why) => (AttachOutcome::Unchanged, why.clone(), &[][..]),
            AttachDecision::Skip(why) => (AttachOutcome::Skipped, why.clone(), &[][..]),
            AttachDecision::Refuse(why) => (AttachOutcome::Refused, why.clone(), &[][..]),
        };
        let commands = steps.iter().map(|step| step.line(facts.kind, facts.vmid)).collect();
        Self { guest: facts.clone(), outcome, text, commands, losses: Vec::new() }
    }
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct AttachReport {
    /// The snippet, if it was needed, under each volume ID that guests use.
    pub snippets: Vec<Placed>,
    pub guests: Vec<AttachRow>,
    pub nodes: Vec<OtherNode>,
    pub notes: Vec<String>,
}

impl AttachReport {
    pub fn has(&self, outcome: AttachOutcome) -> bool {
        self.guests.iter().any(|row| row.outcome == outcome)
    }

    pub fn exit(&self) -> Exit {
        match () {
            () if self.has(AttachOutcome::Failed) => Exit::Error,
            () if self.has(AttachOutcome::Busy) => Exit::Busy,
            () if self.has(AttachOutcome::Refused) => Exit::Refused,
            () => Exit::Ready,
        }
    }

    /// Prints the report, and returns its exit code.
    pub fn show(&self, manner: &ChangeOptions) -> Exit {
        let none = if self.guests.is_empty() { "No guests to change.\n" } else { "" };
        show(manner.json, || self.json(), |width| none.to_owned() + &self.details(width));
        self.exit()
    }

    /// Prints the [`script`](Self::script) of a dry run, which always succeeds.
    pub fn show_script(&self, manner: &ChangeOptions, source: &dyn Fn(u32) -> String) -> Exit {
        show(manner.json, || self.json(), |width| self.script(Some(source), width));
        Exit::Ready
    }

    fn json(&self) -> Value {
        let mut value = json!(self);
        value["schema"] = json!(SCHEMA);
        // `snippet` is the first of `snippets`, or null if there is none.
        value["snippet"] = json!(self.snippets.first());
        value
    }

    /// Formats the report for a package's upgrade, which is silent if it is empty.
    pub fn news(&self, width: Option<usize>) -> String {
        self.details(width).trim_start_matches('\n').to_owned()
    }

    fn details(&self, width: Option<usize>) -> String {
        let mut out = match self.guests.as_slice() {
            [] | [_] => String::new(),
            all => {
                let outcomes =
                    group_similar(all, |one, other| one.outcome == other.outcome).into_iter();
                let count = |rows: Vec<&AttachRow>| {
                    format!("{} {}", rows.len(), json::word(&rows[0].outcome))
                };
                format!("{} guests: {}\n\n", all.len(), listed(outcomes.map(count)))
            }
        };
        out.push_str(&table(self.guests.iter().map(row).collect(), width));
        let paragraph = |text: &str| format!("\n{}\n", hanging("", &plain(text), width));
        for Placed { volid, text, .. } in &self.snippets {
            out += &paragraph(&format!("The snippet {volid} {text}."));
        }
        if !self.nodes.is_empty() {
            out += &paragraph(
                "On the other nodes (Proxmox VE does not start a guest where its snippet is \
                    missing):",
            );
            let same = |one: &&OtherNode, other: &&OtherNode| {
                one.volid == other.volid && describe(one) == describe(other)
            };
            let row = |nodes: Vec<&OtherNode>| {
                let names = listed(nodes.iter().map(|node| &node.node));
                vec![names, nodes[0].volid.clone(), describe(nodes[0])]
            };
            out.push_str(&table(
                group_similar(&self.nodes, same).into_iter().map(row).collect(),
                width,
            ));
        }
        out.extend(self.notes.iter().map(|note| paragraph(note)));
        out
    }

    /// Formats the commands that would be run, with everything else as shell comments. `source`
    /// returns the command that plans them for a VMID. With it they get a guard, and are safe to
    /// paste later.
    pub fn script(&self, source: Option<&dyn Fn(u32) -> String>, width: Option<usize>) -> String {
        let comment = |text: &str| comments(&plain(text), width);
        let mut out = String::new();
        for row in &self.guests {
            let name = name(row.guest.kind, row.guest.vmid, row.guest.name.as_deref());
            out += &comment(&format!("{name}: {}", row.text));
            let lines = row.commands.iter().map(|line| plain(line));
            let checks_itself = row.commands.iter().all(|line| line.starts_with(OWN_COMMAND));
            match source.filter(|_| !checks_itself) {
                Some(source) => {
                    out += &rechecked_script(&source(row.guest.vmid), lines);
                }
                None => out.extend(lines.map(|line| one_command(&line) + "\n")),
            }
        }
        if self.guests.is_empty() {
            out.push_str("# no guests to change\n");
        }
        for Placed { volid, text, .. } in &self.snippets {
            out += &comment(&format!("the snippet {volid} {text}"));
        }
        for other in &self.nodes {
            out += &comment(&format!("{}: {}: {}", other.node, other.volid, describe(other)));
        }
        self.notes.iter().for_each(|note| out += &comment(note));
        out
    }
}

fn row(row: &AttachRow) -> Vec<String> {
    let result = match row.outcome {
        AttachOutcome::Failed | AttachOutcome::Refused | AttachOutcome::Busy => {
            format!("NOT DONE: {}", row.text)
        }
        AttachOutcome::Skipped => format!("skipped: {}", row.text),
        AttachOutcome::Planned | AttachOutcome::Done | AttachOutcome::Unchanged => row.text.clone(),
    };
    let result = result.lines().collect::<Vec<_>>().join(" / ");
    vec![name(row.guest.kind, row.guest.vmid, row.guest.name.as_deref()), result]
}

fn describe(other: &OtherNode) -> String {
    match (other.snippet, other.program) {
        (Presence::Present, Presence::Present) => "there".to_owned(),
        (Presence::Present, _) => format!("there, but guests start unchecked: {}", other.text),
        (Presence::Missing, Presence::Present) if other.is_writable => {
            "will be written there".to_owned()
        }
        (Presence::Missing, _) => format!("MISSING: {}", other.text),
        (Presence::Unknown, _) => format!("not known: {}", other.text),
    }
}
