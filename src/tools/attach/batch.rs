//! Takes the selected guests through a run together: the plan, the snippets, the question, and the
//! changes.

use crate::base::exit::Exit;
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::base::reading::error_text;
use crate::change::snippet::install_snippet;
use crate::change::steps::attach_step::AttachStep;
use crate::commands::cli::{Attach, ChangeOptions};
use crate::commands::confirm::confirm;
use crate::commands::other_nodes::{self, SnippetRequest};
use crate::commands::snippet::{SnippetPlace, not_found};
use crate::commands::stderr_width;
use crate::facts::pve::our_snippet::ours;
use crate::rbd::findings::Advice;
use crate::rbd::identity::Same;
use crate::read::pve::our_snippet::Presence;
use crate::read::pve::snippet_storage::packaged_snippet;
use crate::read::pve::storage::StorageConfig;
use crate::report::layout::{hanging, listed};
use crate::report::text;
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::tools::attach::apply::apply_steps;
use crate::tools::attach::next_starts::foreseen_refusals;
use crate::tools::attach::plan::{AttachDecision, AttachFacts};
use crate::tools::attach::read::{AttachContext, is_recorded};
use crate::tools::attach::report::{AttachOutcome, AttachReport, AttachRow, OWN_COMMAND};
use crate::tools::attach::warnings::{LIMITS, RENAMED, lost_line_warnings, template_warning};
use crate::tools::attach::write_record::add_to_record;
use anyhow::Result;
use std::collections::BTreeSet;

/// The number of guests changed in parallel. `qm set` takes 1 to 2 s, mostly to start Perl.
const AT_ONCE: usize = 4;

/// The planned change for each guest, and the report on it.
pub struct AttachBatch {
    pub guests: Vec<(AttachFacts, AttachDecision)>,
    /// Further volume IDs of our snippet that guests in the cluster use.
    pub asked: BTreeSet<String>,
    /// This node's attached guests, whether or not they need a change.
    pub attached: Vec<AttachFacts>,
    /// Whether to change only guests that are not yet in the attach record.
    pub only_new: bool,
    /// What a changed guest is called: `attached` or `detached`.
    done: &'static str,
    pub report: AttachReport,
}

impl AttachBatch {
    pub fn plan(
        here: &AttachContext<'_>,
        done: &'static str,
        decide: impl Fn(&AttachFacts) -> AttachDecision,
    ) -> Result<Self> {
        let decided = |vmid: &u32| here.facts(*vmid).map(|facts| (facts.clone(), decide(&facts)));
        let guests: Vec<_> = here.vmids.iter().map(decided).collect::<Result<_>>()?;
        let all = guests.iter().map(|(facts, _)| facts);
        let attached = all.filter(|it| it.is_attached() && it.node == here.extent.node);
        let attached = attached.cloned().collect();
        let report = AttachReport::default();
        Ok(Self { guests, asked: BTreeSet::new(), attached, only_new: false, done, report })
    }

    /// Returns the guests that get the hook by this plan.
    fn newcomers(&self) -> impl Iterator<Item = &AttachFacts> {
        let changed = self.guests.iter().filter(|it| matches!(it.1, AttachDecision::Change(_)));
        changed.map(|(facts, _)| facts).filter(|facts| !facts.is_attached())
    }

    /// Returns a warning for each guest whose next start the hook would refuse. The timer skips
    /// such guests instead, since its warnings go unread.
    fn foresee_refusals(&mut self, root: &Root) -> Vec<String> {
        let starting = self.newcomers().filter(|facts| facts.has_rbd && !facts.is_template);
        let vmids: Vec<u32> = starting.map(|facts| facts.vmid).collect();
        let mut refusals = match foreseen_refusals(root, &vmids) {
            Ok(refusals) => refusals,
            Err(error) => {
                return vec![format!("The disks were not checked: {}", error_text(&error))];
            }
        };
        if self.only_new {
            for (facts, decision) in &mut self.guests {
                if let Some(why) = refusals.remove(&facts.vmid) {
                    *decision = AttachDecision::Skip(why);
                }
            }
        }
        refusals.iter().map(|(vmid, why)| plain(&format!("Warning: guest {vmid}: {why}"))).collect()
    }

    /// Returns our snippet's volume IDs that guests use now, or will use after the change.
    pub fn names(&self) -> BTreeSet<&String> {
        let names = self.guests.iter().filter_map(|(facts, decision)| {
            let current = facts.hookscript.as_ref().map(|script| &script.volid);
            match decision {
                AttachDecision::Change(steps) => {
                    steps.iter().find_map(AttachStep::sets).or(current)
                }
                AttachDecision::Nothing(_) => current,
                AttachDecision::Skip(_) | AttachDecision::Refuse(_) => None,
            }
        });
        names.filter(|volid| ours(volid).is_some()).chain(&self.asked).collect()
    }

    fn places(&self, storages: &StorageConfig) -> Result<Vec<SnippetPlace>> {
        self.names().into_iter().map(|volid| SnippetPlace::of(storages, volid)).collect()
    }

    pub fn elsewhere(&mut self, others: usize, command: &str) {
        if others > 0 {
            let guests = text::count(others, "guest");
            let there = Advice::SameOnOtherNodes { guests, command: command.to_owned() };
            self.report.notes.push(there.text());
        }
    }

    /// Installs the snippet on every node, then attaches the guests. The order matters: Proxmox VE
    /// can neither start a guest on nor migrate it to a node that lacks its hookscript.
    pub fn attach(mut self, here: &AttachContext<'_>, options: &Attach) -> Result<Exit> {
        let root = here.root;
        let manner = &options.manner;
        let refusals = self.foresee_refusals(root);
        self.report.nodes =
            other_nodes::ask(root, &self.places(&here.storages)?, SnippetRequest::Ask);
        if self.only_new {
            self.wait_for_offline_nodes(&packaged_snippet(root, &here.storages));
        }
        let not_found = not_found(root)
            .map(|(why, command)| format!("{why}: {}", Advice::InstallProgram { command }.text()));
        if !options.even_if_missing {
            self.refuse_if_unprepared(not_found.as_deref());
        } else {
            self.report.notes.extend(not_found);
        }
        let places = self.places(&here.storages)?;
        let mut missing = Vec::new();
        for place in &places {
            missing.extend((!place.is_there(root, &here.storages)?).then(|| place.clone()));
        }
        let placed = |text: &str| {
            let state = |place| if missing.contains(place) { text } else { "is at" };
            places.iter().map(|place| place.placed(state(place))).collect::<Vec<_>>()
        };
        self.report.snippets = placed("will be written to");
        self.describe_plan();
        let names_limits = !self.only_new && self.newcomers().next().is_some();
        let mut warnings = Vec::from_iter(names_limits.then(|| LIMITS.to_owned()));
        let has_script = self.newcomers().any(|facts| facts.hookscript.is_some());
        warnings.extend(has_script.then(|| RENAMED.to_owned()));
        warnings.extend(template_warning(self.newcomers()).into_iter().chain(refusals));
        warnings.extend(lost_line_warnings(&self.guests));
        if manner.yes && !manner.dry_run && !manner.json {
            // With --yes, the report comes only after the change.
            warnings.iter().for_each(|text| errln!("{}", hanging("", text, stderr_width())));
        } else {
            self.report.notes.extend(warnings);
        }
        if manner.dry_run {
            self.keep_snippets_first(&missing, options);
            return Ok(self.report.show_script(manner, &|vmid| command_for(options, vmid)));
        }
        let on_others = places.iter().any(|place| {
            self.report.nodes.iter().any(|node| node.volid == place.volid && node.is_writable)
        });
        self.confirm(manner, on_others || !missing.is_empty())?;
        if !manner.json {
            // The question has shown them.
            self.report.notes.retain(|note| note != LIMITS && note != RENAMED);
        }
        for place in &missing {
            install_snippet(root, &place.storage, &place.path)?;
        }
        self.report.snippets = placed("was written to");
        if on_others {
            self.report.nodes = other_nodes::ask(root, &places, SnippetRequest::Write);
            if !options.even_if_missing {
                self.refuse_if_unprepared(None);
                self.describe_plan();
            }
        }
        self.carry_out(root);
        let done = self.report.guests.iter().filter(|row| row.outcome == AttachOutcome::Done);
        let recorded = record_guests(root, done.map(|row| &row.guest).chain(&self.attached));
        if options.update && !manner.json {
            self.report.snippets.retain(|it| missing.iter().any(|place| place.volid == it.volid));
            if !on_others {
                self.report.nodes.retain(|node| {
                    (node.snippet, node.program) != (Presence::Present, Presence::Present)
                });
            }
            out!("{}", self.report.news(width()));
            return Ok(self.report.exit());
        }
        let exit = self.report.show(manner);
        Ok(if self.only_new && exit == Exit::Ready { recorded } else { exit })
    }

    /// Advises `attach` itself for guests whose snippet is still to be written, here or on another
    /// node. With `qm set` alone, such a guest could not start there.
    fn keep_snippets_first(&mut self, missing: &[SnippetPlace], options: &Attach) {
        let AttachReport { guests: rows, nodes, .. } = &mut self.report;
        let is_unwritten = |volid: &String| {
            missing.iter().any(|place| place.volid == *volid)
                || nodes.iter().any(|node| node.volid == *volid && node.is_writable)
        };
        for ((facts, decision), row) in self.guests.iter().zip(rows) {
            let AttachDecision::Change(steps) = decision else { continue };
            if steps.iter().filter_map(AttachStep::sets).any(is_unwritten) {
                row.commands =
                    vec![format!("{OWN_COMMAND}{} --yes", command_for(options, facts.vmid))];
            }
        }
    }

    /// While a node is offline, skips guests that need a copy of the snippet other than the
    /// `packaged` one. They might not start on that node, and warnings from the timer go unread.
    fn wait_for_offline_nodes(&mut self, packaged: &str) {
        let Some(offline) = self.report.nodes.iter().find(|node| !node.online) else { return };
        let needs_copy = |step: &AttachStep| step.sets().is_some_and(|volid| volid != packaged);
        for (_, decision) in &mut self.guests {
            if matches!(decision, AttachDecision::Change(steps) if steps.iter().any(needs_copy)) {
                let node = &offline.node;
                let why = format!("{node} is offline, and may lack the snippet that it would need");
                *decision = AttachDecision::Skip(why);
            }
        }
    }

    /// Refuses to attach guests if a node lacks the snippet or the program.
    fn refuse_if_unprepared(&mut self, not_found: Option<&str>) {
        let unprepared = self.report.nodes.iter().filter(|node| node.is_unprepared());
        let nodes = listed(unprepared.map(|node| &node.node).collect::<BTreeSet<_>>());
        let why = match not_found {
            Some(why) => why.to_owned(),
            None if nodes.is_empty() => return,
            None => format!("these nodes are not ready: {nodes}"),
        };
        let mut refused = false;
        for (_, decision) in &mut self.guests {
            let sets_ours =
                |step: &AttachStep| step.sets().is_some_and(|volid| ours(volid).is_some());
            if matches!(decision, AttachDecision::Change(steps) if steps.iter().any(sets_ours)) {
                *decision = AttachDecision::Refuse(why.clone());
                refused = true;
            }
        }
        if refused {
            let without = "guests on a node without the program start unchecked; on a node without \
                the snippet, they do not start";
            let note = format!("`--even-if-missing` attaches the guests anyway: {without}.");
            self.report.notes.push(note);
        }
    }

    pub fn describe_plan(&mut self) {
        let rows = self.guests.iter().map(|(facts, it)| AttachRow::planned(facts, it, self.done));
        self.report.guests = rows.collect();
    }

    /// Returns those of the guests that `detach` leaves without the hook.
    pub fn without_hook(&self, guests: &[AttachFacts]) -> impl Iterator<Item = u32> {
        use AttachOutcome::{Done, Planned, Unchanged};
        let keeps_hook = |vmid: u32| {
            let mut rows = self.report.guests.iter().filter(|row| row.guest.vmid == vmid);
            rows.any(|row| ![Planned, Done, Unchanged].contains(&row.outcome))
        };
        guests.iter().map(|facts| facts.vmid).filter(move |vmid| !keeps_hook(*vmid))
    }

    /// Asks for confirmation if a guest is to be changed, or if there are `other_changes`.
    pub fn confirm(&self, manner: &ChangeOptions, other_changes: bool) -> Result<()> {
        if other_changes || self.report.has(AttachOutcome::Planned) {
            confirm(manner.yes, || {
                format!("This will be done:\n{}", self.report.script(None, stderr_width()))
            })?;
        }
        Ok(())
    }

    pub fn carry_out(&mut self, root: &Root) {
        let guests = self.guests.iter().zip(&mut self.report.guests);
        for_each(guests, AT_ONCE, |((facts, decision), row)| {
            let AttachDecision::Change(steps) = decision else { return };
            // Querying the other nodes takes time, and the guest may have been detached since.
            if self.only_new && is_recorded(root, facts.vmid, &facts.identity) != Ok(Same::No) {
                row.outcome = AttachOutcome::Skipped;
                row.text = "it has just been attached or detached".to_owned();
            } else {
                // Assume failure until the real result is known, in case of a panic.
                row.outcome = AttachOutcome::Failed;
                row.text = "rbd-preflight itself failed; see stderr".to_owned();
                apply_steps(root, steps, self.done, row);
            }
        });
        self.report.notes.extend(self.report.guests.iter().flat_map(|row| row.losses.clone()));
    }
}

/// Returns the command line that plans the same change for one guest.
fn command_for(options: &Attach, vmid: u32) -> String {
    let command = match &options.storage {
        _ if options.update => "attach --update".to_owned(),
        None => format!("attach {vmid}"),
        Some(storage) => format!("attach {vmid} --storage {}", quoted(storage)),
    };
    let pause = if options.pause_on_error { " --pause-on-error" } else { "" };
    let insist = if options.even_if_missing { " --even-if-missing" } else { "" };
    format!("{command}{pause}{insist}")
}

/// Records guests, so that `attach --all --new` leaves them alone from now on. Prints a warning and
/// returns an error exit code if one cannot be recorded.
pub fn record_guests<'a>(root: &Root, guests: impl IntoIterator<Item = &'a AttachFacts>) -> Exit {
    let mut exit = Exit::Ready;
    for AttachFacts { vmid, identity, .. } in guests {
        if let Err(error) = add_to_record(root, *vmid, identity) {
            let why = plain(&error_text(&error));
            errln!("rbd-preflight: the attach timer may take guest {vmid} for a new one: {why}");
            exit = Exit::Error;
        }
    }
    exit
}
