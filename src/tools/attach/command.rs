//! `attach` and `detach`: set our snippet as a guest's hookscript, or restore the previous one.

use crate::base::exit::{Exit, ExitCodeError, exit_of};
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::base::reading::{Reading, error_text};
use crate::change::snippet::install_snippet;
use crate::change::steps::attach_step::AttachStep;
use crate::commands::cli::{Attach, ChangeOptions, Detach, GuestArguments};
use crate::commands::confirm::confirm;
use crate::commands::other_nodes::{self, SnippetRequest};
use crate::commands::snippet::{SnippetPlace, not_found};
use crate::commands::{guests, show, stderr_width};
use crate::diagnose::write_caches;
use crate::facts::pve::guest::{Guest, RefusalKind};
use crate::facts::pve::own_snippet::ours;
use crate::journal::new_run_id;
use crate::legacy::hookscript_chain;
use crate::rbd::findings::Advice;
use crate::rbd::identity::Same;
use crate::read::guest_caches::cached_disks;
use crate::read::pve::load::load;
use crate::read::pve::node::{all_guests, find_guest, node_name, quorate};
use crate::read::pve::own_snippet::{ON_LOCAL, Presence, is_ours, named_by_guests};
use crate::read::pve::snippet;
use crate::read::pve::storage::{self, StorageConfig};
use crate::read::pve::werror::WerrorSetting;
use crate::read::settings::load_settings;
use crate::report::layout::{hanging, listed};
use crate::report::text;
use crate::settings::{Mode, Problem, Settings};
use crate::sys::parallel::for_each;
use crate::sys::process::Failed;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::tools::attach::change::set_hookscript;
use crate::tools::attach::journaled::JournaledGuests;
use crate::tools::attach::local_copies::{
    copy_at_boot, copy_unattended, missing_copies, write_copies,
};
use crate::tools::attach::map_options::DueRestorations;
use crate::tools::attach::next_starts::foreseen_refusals;
use crate::tools::attach::plan::{
    self, AttachDecision, AttachFacts, AttachScope, Hookscript, ScriptTrouble, with_chained,
    with_pause,
};
use crate::tools::attach::record::{AttachRecord, RecordedGuest};
use crate::tools::attach::report::{AttachOutcome, AttachReport, AttachRow, OWN_COMMAND};
use crate::tools::attach::running_guests::record_running_guests;
use crate::tools::attach::write_record::add_to_record;
use anyhow::{Result, anyhow, bail};
use std::collections::BTreeSet;

/// The number of guests changed in parallel. `qm set` takes 1 to 2 s, mostly to start Perl.
const AT_ONCE: usize = 4;

/// What any `hookscript:` line costs a guest.
const LIMITS: &str = "A hookscript limits a guest in two ways, in every mode. Proxmox VE cannot \
    migrate it to another cluster until you detach it. And its backups do not start on a host that \
    lacks the snippet, until root writes that or removes the hookscript. The steps are in the \
    manual (docs/move-and-restore.md).";

/// What changes for a guest that has a hookscript already.
const RENAMED: &str = "A guest's own hookscript still runs, but its config now names our snippet. \
    If another tool has set that script, its uninstaller no longer finds the line, and the guest \
    does not start once the file is gone. So detach the guest before you uninstall that tool.";

/// Sets our snippet as the hookscript of the selected guests, and prints the result for each.
pub fn attach(root: &Root, options: &Attach) -> Result<Exit> {
    if options.update {
        return update(root, options);
    }
    if options.wait_quorum {
        return copy_at_boot(root, &options.manner);
    }
    if options.snippet_only {
        return place_snippets(root, options);
    }
    // This comes first, because guests need their copies even while nothing can be attached.
    let copied = if options.new { copy_unattended(root, &options.manner)? } else { Exit::Ready };
    let attached = attach_guests(root, options)?;
    Ok(if attached == Exit::Ready { copied } else { attached })
}

fn attach_guests(root: &Root, options: &Attach) -> Result<Exit> {
    let mut here = AttachContext::read(root, &options.guests)?;
    if options.new {
        here.journaled = read_journal(root, &options.manner);
    }
    let storage_warning = SnippetPlace::on(&here.storages, &options.storage)?.1;
    let mut plan = AttachPlan::plan(&here, |facts| {
        let decide = if options.new { plan::attach_if_new } else { plan::attach };
        match decide(facts, &options.storage, &here.extent) {
            decision @ AttachDecision::Nothing(_) if options.new => decision,
            decision if options.pause_on_error => with_pause(decision, facts),
            decision => decision,
        }
    })?;
    plan.only_new = options.new;
    // The timer runs every few minutes, and most runs need neither a report nor the other nodes.
    if options.new && !options.manner.dry_run && !options.manner.json {
        plan.guests.retain(|(_, decision)| {
            matches!(decision, AttachDecision::Change(_) | AttachDecision::Refuse(_))
        });
        if plan.guests.is_empty() {
            outln!("No new guests to attach.");
            return Ok(record_guests(root, &plan.attached));
        }
    }
    if !options.new {
        plan.elsewhere(&here, "attach");
    }
    if options.pause_on_error {
        plan.report.notes.push(Advice::AfterPauseOnError.text());
        plan.report.notes.extend(cache_warning(&here, &plan.guests)?);
    }
    if here.extent.all {
        // Guests of other nodes may migrate here.
        let of_storage =
            |volid: &String| ours(volid).is_some_and(|ours| ours.storage == options.storage);
        plan.asked = named_by_guests(root)?.into_iter().filter(of_storage).collect();
    }
    if !plan.names().is_empty() {
        plan.report.notes.extend(storage_warning);
    }
    let selected: BTreeSet<u32> = plan.guests.iter().map(|(facts, _)| facts.vmid).collect();
    let exit = plan.attach(&here, options)?;
    if !options.manner.dry_run {
        record_running_guests(root, |vmid| selected.contains(&vmid));
    }
    Ok(exit)
}

/// Installs the snippet on this node's storage, and the copies of it that guests name. This runs
/// during package installation, so it needs neither quorum nor the other nodes.
fn place_snippets(root: &Root, options: &Attach) -> Result<Exit> {
    let storages = storage::load(root)?;
    let (place, storage_warning) = SnippetPlace::on(&storages, &options.storage)?;
    let is_there = match place.is_dangling_link(root) {
        // The link may point to a storage that is not mounted at the moment.
        true => Err(anyhow!("{} is a broken link; it is left as it is", place.path)),
        false => place.is_there(root, &storages),
    };
    let copies = missing_copies(root, &storages, Some(&options.storage));
    let own = matches!(is_there, Ok(false)).then_some(&place);
    let others = copies.iter().flatten().filter(|copy| **copy != place);
    let missing: Vec<SnippetPlace> = own.into_iter().chain(others).cloned().collect();
    let (mut snippets, exit) = write_copies(root, &missing, &options.manner)?;
    copies?;
    if is_there? {
        snippets.insert(0, place.placed(format!("is at {}", place.path)));
    }
    let report = AttachReport {
        snippets,
        notes: storage_warning.into_iter().collect(),
        ..AttachReport::default()
    };
    show(options.manner.json, || report.json(), |width| report.text(width));
    Ok(exit)
}

/// Records guests, so that `attach --all --new` leaves them alone from now on. Prints a warning and
/// returns an error exit code if one cannot be recorded.
fn record_guests<'a>(root: &Root, guests: impl IntoIterator<Item = &'a AttachFacts>) -> Exit {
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

/// Reads which guests the journal names and, with `--yes`, records them for all nodes.
fn read_journal(root: &Root, manner: &ChangeOptions) -> JournaledGuests {
    let journaled = JournaledGuests::read(root);
    if manner.yes && !manner.dry_run {
        if let Err(error) = journaled.copy_to_records(root) {
            let why = plain(&error_text(&error));
            errln!("rbd-preflight: another node's timer may attach a detached guest again: {why}");
        }
    }
    journaled
}

/// `attach --update`. It runs during package upgrades, so it is silent if there is nothing to do.
fn update(root: &Root, options: &Attach) -> Result<Exit> {
    if !root.has_pmxcfs() {
        return Ok(Exit::Ready);
    }
    let updated = update_snippets(root, options);
    // The records need neither quorum nor the other nodes.
    let is_declined = updated.as_ref().is_err_and(|error| exit_of(error) == Exit::Usage);
    if !options.manner.dry_run && !is_declined {
        let recorded = record_running_guests(root, |_| true);
        if recorded > 0 && !options.manner.json {
            outln!("Recorded the Ceph clients of {}.", text::count(recorded, "running guest"));
        }
    }
    updated
}

fn update_snippets(root: &Root, options: &Attach) -> Result<Exit> {
    let here = AttachContext::read(root, &GuestArguments { named: Vec::new(), all: true })?;
    read_journal(root, &options.manner);
    let mut plan = AttachPlan::plan(&here, |facts| {
        match facts.hookscript.as_ref().and_then(|had| ours(&had.volid)) {
            // A guest without RBD disks that is attached was attached on purpose.
            Some(ours) => {
                let facts = AttachFacts { has_rbd: true, off: false, ..facts.clone() };
                plan::attach(&facts, &ours.storage, &here.extent)
            }
            None => AttachDecision::Nothing("not attached".to_owned()),
        }
    })?;
    plan.guests.retain(|(_, decision)| !matches!(decision, AttachDecision::Nothing(_)));
    for volid in named_by_guests(root)? {
        // `doctor` reports a hookscript on a storage that no longer exists.
        let Ok(place) = SnippetPlace::of(&here.storages, &volid) else { continue };
        // One edited file must not keep the others from being updated.
        match place.is_there(root, &here.storages) {
            Ok(_) => drop(plan.asked.insert(volid)),
            Err(error) => plan.report.notes.push(error_text(&error)),
        }
    }
    let is_empty = plan.guests.is_empty() && plan.asked.is_empty() && plan.report.notes.is_empty();
    if is_empty && !options.manner.json {
        return Ok(Exit::Ready);
    }
    plan.attach(&here, options)
}

/// Restores the previous hookscript of the selected guests, or unsets it if they had none.
pub fn detach(root: &Root, options: &Detach) -> Result<Exit> {
    let here = AttachContext::read(root, &options.guests)?;
    let mut plan = AttachPlan::plan(&here, |facts| plan::detach(facts, &here.extent))?;
    let own = plan.guests.iter().filter(|(facts, _)| facts.node == here.extent.node);
    let own: Vec<AttachFacts> = own.map(|(facts, _)| facts.clone()).collect();
    if here.extent.all {
        plan.guests.retain(|(_, decision)| !matches!(decision, AttachDecision::Nothing(_)));
    }
    plan.elsewhere(&here, "detach");
    plan.describe_plan("detached");
    let other_notes = plan.report.notes.len();
    let mut asks = false;
    if options.manner.dry_run || !options.manner.yes {
        let due = DueRestorations::read(root, plan.without_hook(&own));
        plan.report.notes.extend(due.plan());
        asks = !due.is_empty();
    }
    if options.manner.dry_run {
        let source = |vmid| format!("detach {vmid}");
        show(
            options.manner.json,
            || plan.report.json(),
            |width| plan.report.script(Some(&source), width),
        );
        return Ok(Exit::Ready);
    }
    plan.confirm(&options.manner, asks)?;
    // Record first, so that the timer never mistakes a detached guest for a new one.
    record_guests(root, &own);
    plan.carry_out(root, "detached");
    let mut restored = Exit::Ready;
    if options.manner.yes || asks || plan.has_outcome(AttachOutcome::Done) {
        // Read them now, since a stop could add the option for as long as the guest had the hook.
        let due = DueRestorations::read(root, plan.without_hook(&own));
        plan.report.notes.truncate(other_notes);
        restored = due.carry_out(root, &mut plan.report.notes);
    }
    let exit = plan.show(&options.manner);
    Ok(if exit == Exit::Ready { restored } else { exit })
}

/// The node's state and the selected guests, read once before planning.
struct AttachContext<'a> {
    root: &'a Root,
    vmids: BTreeSet<u32>,
    others: usize,
    storages: StorageConfig,
    settings: Settings,
    extent: AttachScope,
    journaled: JournaledGuests,
}

impl<'a> AttachContext<'a> {
    fn read(root: &'a Root, guests: &GuestArguments) -> Result<Self> {
        let node = node_name(root)?;
        if quorate(root) == Reading::Known(false) {
            let why =
                "the cluster has no quorum: /etc/pve cannot be written, so nothing was changed";
            return Err(ExitCodeError::error(Exit::Refused, why));
        }
        let vmids: BTreeSet<u32> = guests::vmids(root, guests)?.into_iter().collect();
        let others =
            if guests.all { all_guests(root)?.len().saturating_sub(vmids.len()) } else { 0 };
        let storages = storage::load(root)?;
        let settings = load_settings(root)?;
        let extent = AttachScope { node, all: guests.all };
        Ok(Self {
            root,
            vmids,
            others,
            storages,
            settings,
            extent,
            journaled: JournaledGuests::NONE,
        })
    }

    fn facts(&self, vmid: u32) -> Result<AttachFacts> {
        let guest = load(self.root, vmid)?.0;
        let storages: Vec<&str> = guest.disks.iter().map(|disk| disk.storage.as_str()).collect();
        let off = self.settings.for_guest(vmid, &storages).mode == Mode::Off;
        let problems = self.settings.problems_of(vmid, &storages);
        let identity = RecordedGuest::of(&guest);
        Ok(AttachFacts {
            pausing: pausing(self.root, &guest)?,
            vmid,
            kind: guest.kind,
            lock: guest.locked().map(str::to_owned),
            has_rbd: !guest.disks.is_empty(),
            unseen_disks: unseen_disks(&guest),
            is_template: guest.template,
            off,
            forbidden_by: problems.iter().find(|it| it.forbids).map(Problem::place),
            recorded: match is_recorded(self.root, vmid, &identity) {
                Ok(Same::No) => self.journaled.has(vmid, &identity),
                recorded => recorded,
            },
            identity,
            hookscript: self.hookscript(&guest),
            noted: hookscript_chain::read_chained_script(self.root, vmid)
                .map_err(|error| error_text(&error)),
            node: guest.node,
            name: guest.name,
        })
    }

    fn hookscript(&self, guest: &Guest) -> Option<Hookscript> {
        let volid = guest.hookscript.clone()?;
        let path = snippet::path(&self.storages, &volid);
        let named = ours(&volid);
        let is_ours =
            named.is_some() || path.as_ref().is_ok_and(|path| is_ours(&self.root.path(path)));
        let chained = named.and_then(|ours| ours.chained);
        let own = if is_ours { chained.as_ref() } else { Some(&volid) };
        let trouble = own.and_then(|own| self.trouble_of(own));
        Some(Hookscript { volid, ours: is_ours, chained, trouble })
    }

    fn trouble_of(&self, volid: &str) -> Option<ScriptTrouble> {
        let path = snippet::path(&self.storages, volid);
        let why = path.and_then(|path| snippet::check(self.root, &path, volid)).err()?;
        Some(if snippet::is_on_plugin(&self.storages, volid) {
            ScriptTrouble::NotLocated(why)
        } else if snippet::unmounted_storage(self.root, &self.storages, volid).is_some() {
            ScriptTrouble::NotLocated("its storage is not mounted".to_owned())
        } else {
            ScriptTrouble::Rejected(why)
        })
    }
}

fn is_recorded(root: &Root, vmid: u32, guest: &RecordedGuest) -> Result<Same, String> {
    AttachRecord::read(root, vmid).map(|record| record.has(guest)).map_err(|why| why.to_string())
}

/// Returns why the guest's config may have RBD disks that are missing from `guest.disks`.
fn unseen_disks(guest: &Guest) -> Option<String> {
    if guest.parser_dies.is_some() {
        return Some("Proxmox VE cannot read its config".to_owned());
    }
    let mut refusals = guest.refusals.iter();
    let missing =
        refusals.find(|it| it.kind == RefusalKind::StorageUnknown && it.foreign_type.is_none())?;
    Some(format!("the storage `{}` of {} is missing in storage.cfg", missing.storage, missing.key))
}

/// The planned change for each guest, and the report on it.
struct AttachPlan {
    guests: Vec<(AttachFacts, AttachDecision)>,
    /// Further volume IDs of our snippet that guests in the cluster use.
    asked: BTreeSet<String>,
    /// This node's attached guests, whether or not they need a change.
    attached: Vec<AttachFacts>,
    /// Whether to change only guests that are not yet in the attach record.
    only_new: bool,
    report: AttachReport,
}

impl AttachPlan {
    fn plan(
        here: &AttachContext<'_>,
        decide: impl Fn(&AttachFacts) -> AttachDecision,
    ) -> Result<Self> {
        let decided = |vmid: &u32| here.facts(*vmid).map(|facts| (facts.clone(), decide(&facts)));
        let guests: Vec<_> = here.vmids.iter().map(decided).collect::<Result<_>>()?;
        let all = guests.iter().map(|(facts, _)| facts);
        let attached = all.filter(|it| it.is_attached() && it.node == here.extent.node);
        let attached = attached.cloned().collect();
        let report = AttachReport::default();
        Ok(Self { guests, asked: BTreeSet::new(), attached, only_new: false, report })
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

    /// Returns a warning if the plan attaches any templates.
    fn template_warning(&self) -> Option<String> {
        let templates = self.newcomers().filter(|facts| facts.is_template);
        let templates: Vec<u32> = templates.map(|facts| facts.vmid).collect();
        let is = if templates.len() == 1 { "is a template" } else { "are templates" };
        let guests = listed(&templates);
        (!templates.is_empty()).then(|| {
            format!(
                "Warning: {guests} {is}. Clones inherit the hookscript, and Terraform and OpenTofu \
                    then try to delete it: with an API token the clone fails (\"only root can set \
                    'hookscript' config\"), and with a password it loses the hook. See \
                    \"Terraform\" in the manual (docs/usage.md)."
            )
        })
    }

    /// Returns our snippet's volume IDs that guests use now, or will use after the change.
    fn names(&self) -> BTreeSet<&String> {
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

    fn elsewhere(&mut self, here: &AttachContext<'_>, command: &str) {
        if here.others > 0 {
            let guests = text::count(here.others, "guest");
            let there = Advice::SameOnOtherNodes { guests, command: command.to_owned() };
            self.report.notes.push(there.text());
        }
    }

    /// Installs the snippet on every node, then attaches the guests. The order matters: Proxmox VE
    /// can neither start a guest on nor migrate it to a node that lacks its hookscript.
    fn attach(mut self, here: &AttachContext<'_>, options: &Attach) -> Result<Exit> {
        let root = here.root;
        let manner = &options.manner;
        let refusals = self.foresee_refusals(root);
        self.report.nodes =
            other_nodes::ask(root, &self.places(&here.storages)?, SnippetRequest::Ask);
        if self.only_new {
            self.wait_for_offline_nodes();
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
            let describe = |place: &SnippetPlace| {
                let text = if missing.contains(place) { text } else { "is at" };
                place.placed(format!("{text} {}", place.path))
            };
            places.iter().map(describe).collect::<Vec<_>>()
        };
        self.report.snippets = placed("will be written to");
        self.describe_plan("attached");
        let names_limits = !self.only_new && self.newcomers().next().is_some();
        let mut warnings = Vec::from_iter(names_limits.then(|| LIMITS.to_owned()));
        let has_script = self.newcomers().any(|facts| facts.hookscript.is_some());
        warnings.extend(has_script.then(|| RENAMED.to_owned()));
        warnings.extend(self.template_warning().into_iter().chain(refusals));
        if manner.yes && !manner.dry_run && !manner.json {
            // With --yes, the report comes only after the change.
            warnings.iter().for_each(|text| errln!("{}", hanging("", text, stderr_width())));
        } else {
            self.report.notes.extend(warnings);
        }
        if manner.dry_run {
            self.keep_snippets_first(&missing, options);
            let source = |vmid| command_for(options, vmid);
            show(
                manner.json,
                || self.report.json(),
                |width| self.report.script(Some(&source), width),
            );
            return Ok(Exit::Ready);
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
                self.describe_plan("attached");
            }
        }
        self.carry_out(root, "attached");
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
        let exit = self.show(manner);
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
    /// packaged one. They might not start on that node, and warnings from the timer go unread.
    fn wait_for_offline_nodes(&mut self) {
        let Some(offline) = self.report.nodes.iter().find(|node| !node.online) else { return };
        let needs_copy = |step: &AttachStep| step.sets().is_some_and(|volid| volid != ON_LOCAL);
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

    fn describe_plan(&mut self, done: &str) {
        self.report.guests =
            self.guests.iter().map(|(facts, decision)| planned(facts, decision, done)).collect();
    }

    fn has_outcome(&self, outcome: AttachOutcome) -> bool {
        self.report.guests.iter().any(|row| row.outcome == outcome)
    }

    /// Returns those of the guests that `detach` leaves without the hook.
    fn without_hook(&self, guests: &[AttachFacts]) -> impl Iterator<Item = u32> {
        use AttachOutcome::{Done, Planned, Unchanged};
        let keeps_hook = |vmid: u32| {
            let mut rows = self.report.guests.iter().filter(|row| row.guest.vmid == vmid);
            rows.any(|row| ![Planned, Done, Unchanged].contains(&row.outcome))
        };
        guests.iter().map(|facts| facts.vmid).filter(move |vmid| !keeps_hook(*vmid))
    }

    /// Asks for confirmation if a guest is to be changed, or if there are `other_changes`.
    fn confirm(&self, manner: &ChangeOptions, other_changes: bool) -> Result<()> {
        if other_changes || self.has_outcome(AttachOutcome::Planned) {
            confirm(manner.yes, || {
                format!("This will be done:\n{}", self.report.script(None, stderr_width()))
            })?;
        }
        Ok(())
    }

    fn carry_out(&mut self, root: &Root, done: &str) {
        let only_new = self.only_new;
        let guests = self.guests.iter().zip(&mut self.report.guests);
        for_each(guests, AT_ONCE, |((facts, decision), row)| {
            let AttachDecision::Change(steps) = decision else { return };
            // Querying the other nodes takes time, and the guest may have been detached since.
            if only_new && is_recorded(root, facts.vmid, &facts.identity) != Ok(Same::No) {
                row.outcome = AttachOutcome::Skipped;
                row.text = "it has just been attached or detached".to_owned();
            } else {
                // Assume failure until the real result is known, in case of a panic.
                row.outcome = AttachOutcome::Failed;
                row.text = "rbd-preflight itself failed; see stderr".to_owned();
                apply_steps(root, facts, steps, done, row);
            }
        });
    }

    fn show(&self, manner: &ChangeOptions) -> Exit {
        show(manner.json, || self.report.json(), |width| self.report.text(width));
        self.report.exit()
    }
}

/// Returns the command line that plans the same change for one guest.
fn command_for(options: &Attach, vmid: u32) -> String {
    let command = match options.storage.as_str() {
        _ if options.update => "attach --update".to_owned(),
        "local" => format!("attach {vmid}"),
        storage => format!("attach {vmid} --storage {}", quoted(storage)),
    };
    let pause = if options.pause_on_error { " --pause-on-error" } else { "" };
    let insist = if options.even_if_missing { " --even-if-missing" } else { "" };
    format!("{command}{pause}{insist}")
}

fn pausing(root: &Root, guest: &Guest) -> Result<WerrorSetting> {
    let config = find_guest(root, guest.vmid)?.map(|file| file.read(root)).transpose()?;
    Ok(config.map(|config| WerrorSetting::read(guest, &config)).unwrap_or_default())
}

fn planned(facts: &AttachFacts, decision: &AttachDecision, done: &str) -> AttachRow {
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
    AttachRow { guest: facts.clone(), outcome, text, commands }
}

fn apply_steps(
    root: &Root,
    facts: &AttachFacts,
    steps: &[AttachStep],
    done: &str,
    row: &mut AttachRow,
) {
    let run = new_run_id();
    let result = steps.iter().try_for_each(|step| set_hookscript(root, facts, step, &run));
    match result.and_then(|()| verify(root, facts, steps)) {
        Ok(chained) => {
            row.outcome = AttachOutcome::Done;
            row.text = describe(done, steps, chained.as_deref());
        }
        Err(error) => (row.outcome, row.text) = failure(&error),
    }
}

/// Checks that the config was changed as planned, and returns the chained hookscript, if any.
fn verify(root: &Root, facts: &AttachFacts, steps: &[AttachStep]) -> Result<Option<String>> {
    let guest = load(root, facts.vmid)?.0;
    let found = &guest.hookscript;
    let wanted = steps.iter().find_map(|step| match step {
        AttachStep::Set(volid) => Some(Some(volid)),
        AttachStep::Delete => Some(None),
        AttachStep::Pause(_) | AttachStep::Forget | AttachStep::Moved => None,
    });
    if wanted.is_some_and(|wanted| found.as_ref() != wanted) {
        let found = found.as_deref().unwrap_or("none");
        bail!("Proxmox VE reported success, but its config names the hookscript {found}");
    }
    if steps.iter().any(|step| matches!(step, AttachStep::Pause(_)))
        && !pausing(root, &guest)?.missing.is_empty()
    {
        bail!(
            "Proxmox VE reported success, but its config does not have the options that pause the \
                guest"
        );
    }
    Ok(guest.hookscript.and_then(|volid| ours(&volid)?.chained))
}

fn describe(done: &str, steps: &[AttachStep], chained: Option<&str>) -> String {
    match steps {
        [AttachStep::Pause(_), rest @ ..] => {
            let attached = match rest {
                [] => with_chained("already attached", chained),
                _ => describe(done, rest, chained),
            };
            format!("{attached}; it pauses on an I/O error of a disk")
        }
        [AttachStep::Forget] => format!(
            "the record of an earlier hookscript for its VMID was deleted; {}",
            with_chained("nothing else was changed", chained)
        ),
        [AttachStep::Set(volid), ..] if ours(volid).is_none() => {
            format!("{done}; its hookscript is {volid} again")
        }
        _ => with_chained(done, chained),
    }
}

/// Returns a warning if write caches would keep `rescue` from saving guests that pause on errors.
fn cache_warning(
    here: &AttachContext<'_>,
    planned: &[(AttachFacts, AttachDecision)],
) -> Result<Option<String>> {
    let mut guests = Vec::new();
    for (facts, decision) in planned {
        if matches!(decision, AttachDecision::Change(_) | AttachDecision::Nothing(_)) {
            guests.push((load(here.root, facts.vmid)?.0, facts.pausing.clone()));
        }
    }
    let limit = here.settings.general().connect_timeout;
    let disks = cached_disks(here.root, &here.storages, &guests, limit);
    let has_cache = disks.iter().any(|disk| disk.doubt.is_certain());
    Ok(write_caches::warning(&disks).map(|warning| match has_cache {
        true => format!("{warning}. To fix that, {}.", Advice::TurnCachesOff.text()),
        false => format!("{warning}."),
    }))
}

/// Classifies an error. "can't lock file" is the lock timeout of `PVE::Tools::lock_file_full`.
fn failure(error: &anyhow::Error) -> (AttachOutcome, String) {
    match error.downcast_ref::<Failed>() {
        Some(failed) if failed.stderr.contains("can't lock file") => (
            AttachOutcome::Busy,
            format!(
                "another task is using its config (Proxmox VE waited 10 s for the lock); {}. \
                    Proxmox VE said: {}",
                Advice::AttachAfterTask.text(),
                failed.stderr.trim_end().lines().last().unwrap_or_default()
            ),
        ),
        _ => (AttachOutcome::Failed, error_text(error)),
    }
}
