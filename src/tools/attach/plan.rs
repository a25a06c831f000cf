//! Plans the steps of `attach` and `detach` from a guest's config and the settings. No I/O.

use crate::change::steps::attach_step::AttachStep;
use crate::facts::pve::config_lock;
use crate::facts::pve::config_types::Kind;
use crate::legacy::own_script_files::{self, LegacyOwnScript, ScriptOwner};
use crate::rbd::findings::Advice;
use crate::rbd::identity::Same;
use crate::read::pve::ignored_lines::IgnoredLine;
use crate::read::pve::werror::WerrorSetting;
use crate::tools::attach::record::{AttachRecord, RecordedGuest};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AttachFacts {
    pub vmid: u32,
    pub kind: Kind,
    pub node: String,
    pub name: Option<String>,
    /// The lock that keeps PVE from changing its config.
    #[serde(skip)]
    pub lock: Option<String>,
    #[serde(skip)]
    pub has_rbd: bool,
    /// Why it may have RBD disks although none was found.
    #[serde(skip)]
    pub unseen_disks: Option<String>,
    #[serde(skip)]
    pub is_template: bool,
    /// The settings say `mode: off`.
    #[serde(skip)]
    pub off: bool,
    /// The file and line of a mistake in the settings that forbids changes for it.
    #[serde(skip)]
    pub forbidden_by: Option<String>,
    #[serde(skip)]
    pub identity: RecordedGuest,
    /// Whether it has been attached or detached before, or why the record cannot be read.
    #[serde(skip)]
    pub recorded: Result<Same, String>,
    #[serde(skip)]
    pub hookscript: Option<Hookscript>,
    /// The guest's own script that the first release recorded for this VMID, or why it is unknown.
    #[serde(skip)]
    pub noted: Result<Option<LegacyOwnScript>, String>,
    /// Its disks that can pause it at an I/O error.
    #[serde(skip)]
    pub pausing: WerrorSetting,
    /// The lines that its config loses when Proxmox VE writes it.
    #[serde(skip)]
    pub ignored_lines: Vec<IgnoredLine>,
}

impl AttachFacts {
    /// Whether its hookscript is our snippet.
    pub fn is_attached(&self) -> bool {
        self.hookscript.as_ref().is_some_and(|script| script.ours)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hookscript {
    pub volid: String,
    /// Whether it is this tool's snippet, on any storage.
    pub ours: bool,
    /// The guest's own script, if this is our snippet.
    pub own_script: Option<String>,
    /// What is wrong with the guest's own script, whether Proxmox VE or our snippet calls it.
    pub trouble: Option<ScriptTrouble>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScriptTrouble {
    /// Its file cannot be looked at, so it may well work.
    NotLocated(String),
    /// Proxmox VE rejects it with this error. The advice is for a script that is not just missing.
    Rejected(String, Option<Advice>),
}

/// The scope of an `attach` or `detach` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachScope {
    pub node: String,
    /// Whether all guests were selected, rather than this one by its VMID.
    pub all: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachDecision {
    Change(Vec<AttachStep>),
    /// The guest is already in the desired state.
    Nothing(String),
    /// The command does not apply to this guest, for the given reason.
    Skip(String),
    /// It cannot be done now, and why.
    Refuse(String),
}

impl AttachDecision {
    /// Whether Proxmox VE writes the guest's config anew for it.
    pub fn writes_config(&self) -> bool {
        matches!(self, Self::Change(steps) if steps.iter().any(|step| step.recorded().is_some()))
    }
}

/// Plans how to make our snippet on `storage` the guest's hookscript.
pub fn attach(facts: &AttachFacts, storage: &str, extent: &AttachScope) -> AttachDecision {
    if facts.node != extent.node {
        return elsewhere(facts, "attach");
    }
    if extent.all && !facts.has_rbd {
        return AttachDecision::Skip(match &facts.unseen_disks {
            Some(why) => format!("it is not known whether it has RBD disks: {why}"),
            None => "it has no RBD disks".to_owned(),
        });
    }
    if extent.all && facts.off {
        return AttachDecision::Skip("the settings say `mode: off`".to_owned());
    }
    let (own_script, cleanup) = match &facts.hookscript {
        Some(script) if script.ours => match kept(facts, script, extent) {
            Ok(kept) => kept,
            Err(decision) => return decision,
        },
        Some(Hookscript { volid, trouble: Some(ScriptTrouble::NotLocated(why)), .. }) => {
            let why =
                format!("its hookscript {volid} cannot be located, and stays as it is: {why}");
            return AttachDecision::Refuse(why);
        }
        Some(Hookscript { trouble: Some(ScriptTrouble::Rejected(why, advice)), .. }) => {
            return rejected(facts, why, advice.as_ref());
        }
        script => (script.as_ref().map(|script| script.volid.clone()), forget(facts)),
    };
    let volid = match crate::read::pve::our_snippet::snippet_for(storage, own_script.as_deref()) {
        Ok(volid) => volid,
        Err(why) => return AttachDecision::Refuse(why),
    };
    let current_volid = facts.hookscript.as_ref().map(|script| &script.volid);
    if current_volid != Some(&volid) {
        return change(facts, std::iter::once(AttachStep::Set(volid)).chain(cleanup).collect());
    }
    match cleanup {
        Some(step) => AttachDecision::Change(vec![step]),
        None => AttachDecision::Nothing(with_own_script("already attached", own_script.as_deref())),
    }
}

/// Like `attach`, but for automatic runs, which must not undo what an administrator or a tool such
/// as Terraform has done.
pub fn attach_if_new(facts: &AttachFacts, storage: &str, extent: &AttachScope) -> AttachDecision {
    let vmid = facts.vmid;
    AttachDecision::Skip(match (&facts.recorded, &facts.lock) {
        _ if facts.is_attached() => return AttachDecision::Nothing("already attached".to_owned()),
        (Ok(Same::Yes), _) => "it has been attached or detached before".to_owned(),
        (Ok(Same::Unknown), _) => format!(
            "a guest with this VMID has been attached or detached before, and it may be this one \
                ({})",
            AttachRecord::file(vmid)
        ),
        (Err(why), _) => format!("it is not known whether it has been attached before: {why}"),
        _ if facts.is_template => "it is a template".to_owned(),
        (_, Some(lock)) => format!("Proxmox VE has locked its config ({lock})"),
        (Ok(Same::No), None) => match &facts.forbidden_by {
            Some(place) => format!("a mistake in the settings forbids changes ({place})"),
            None => return attach(facts, storage, extent),
        },
    })
}

/// Returns an attached guest's own script, and the step that cleans up the first
/// release's record. A script that may belong to a previous guest with this VMID is adopted only if
/// root selects the guest explicitly.
fn kept(
    facts: &AttachFacts,
    script: &Hookscript,
    extent: &AttachScope,
) -> Result<(Option<String>, Option<AttachStep>), AttachDecision> {
    if script.own_script.is_some() {
        return Ok((script.own_script.clone(), forget(facts)));
    }
    match &facts.noted {
        Ok(Some(LegacyOwnScript { owner: ScriptOwner::Unknown, script, .. })) if extent.all => {
            Err(left_to_root(facts, script))
        }
        Ok(Some(LegacyOwnScript {
            owner: ScriptOwner::ThisGuest | ScriptOwner::Unknown,
            script,
            from_snapshot,
        })) => Ok((Some(script.clone()), (!from_snapshot).then_some(AttachStep::Moved))),
        Ok(_) => Ok((None, forget(facts))),
        Err(why) => Err(unknown(facts, why)),
    }
}

/// Returns the step that removes an unused hookscript record. A record known from a snapshot is
/// kept for a later rollback, unless the guest's hookscript has been removed.
fn forget(facts: &AttachFacts) -> Option<AttachStep> {
    let noted = facts.noted.as_ref().ok()?.as_ref()?;
    (!noted.from_snapshot || facts.hookscript.is_none()).then_some(AttachStep::Forget)
}

/// Adds the step that makes the guest's disks pause it on an I/O error.
pub fn with_pause(decision: AttachDecision, facts: &AttachFacts) -> AttachDecision {
    if facts.pausing.missing.is_empty() {
        return decision;
    }
    let pause = AttachStep::Pause(facts.pausing.clone());
    match decision {
        AttachDecision::Change(steps) => {
            AttachDecision::Change(std::iter::once(pause).chain(steps).collect())
        }
        AttachDecision::Nothing(_) => change(facts, vec![pause]),
        AttachDecision::Skip(_) | AttachDecision::Refuse(_) => decision,
    }
}

/// Refuses a change that would certainly cost the guest's config some of its lines.
pub fn keep_ignored_lines(decision: AttachDecision, facts: &AttachFacts) -> AttachDecision {
    let lost = Vec::from_iter(facts.ignored_lines.iter().filter(|line| line.is_certain));
    if lost.is_empty() || !decision.writes_config() {
        return decision;
    }
    AttachDecision::Refuse(format!(
        "`{} set` would delete lines of its config that Proxmox VE ignores: {}. Correct or remove \
            them. A line that holds no secret can also stay among the guest's notes, with `#` \
            before it",
        facts.kind.tool(),
        named_lines(&lost)
    ))
}

/// Names the first few of these lines.
fn named_lines(lines: &[&IgnoredLine]) -> String {
    const MOST: usize = 10;
    let mut named = Vec::from_iter(lines.iter().take(MOST).map(ToString::to_string));
    named.extend((lines.len() > MOST).then(|| format!("{} more", lines.len() - MOST)));
    named.join("; ")
}

/// Plans how to restore the guest's original hookscript, or remove ours if it had none.
pub fn detach(facts: &AttachFacts, extent: &AttachScope) -> AttachDecision {
    if facts.node != extent.node {
        return elsewhere(facts, "detach");
    }
    let (own_script, cleanup) = match &facts.hookscript {
        Some(Hookscript {
            ours: true,
            trouble: Some(ScriptTrouble::Rejected(why, advice)),
            ..
        }) => {
            return rejected(facts, why, advice.as_ref());
        }
        Some(script) if script.ours => match kept(facts, script, extent) {
            Ok(kept) => kept,
            Err(decision) => return decision,
        },
        _ => {
            return match &facts.noted {
                Ok(Some(LegacyOwnScript { from_snapshot: false, .. })) => {
                    AttachDecision::Change(vec![AttachStep::Forget])
                }
                _ => AttachDecision::Nothing("not attached".to_owned()),
            };
        }
    };
    let step = own_script.map_or(AttachStep::Delete, AttachStep::Set);
    change(facts, std::iter::once(step).chain(cleanup).collect())
}

fn rejected(facts: &AttachFacts, why: &str, advice: Option<&Advice>) -> AttachDecision {
    let delete = AttachStep::Delete.line(facts.kind, facts.vmid);
    let cure = match advice {
        Some(advice) => format!(". To fix that: {}", advice.text()),
        None => format!("; fix that, or, only if nobody needs the script, remove it: {delete}"),
    };
    AttachDecision::Refuse(format!("Proxmox VE cannot run the guest's own hookscript: {why}{cure}"))
}

fn left_to_root(facts: &AttachFacts, script: &str) -> AttachDecision {
    let file = own_script_files::file(facts.vmid);
    let how = Advice::KeepOrForgetHookscript { vmid: facts.vmid.to_string(), file };
    AttachDecision::Refuse(format!(
        "the hookscript {script} was recorded for this VMID, for this guest or for an earlier one: \
            {}",
        how.text()
    ))
}

fn elsewhere(facts: &AttachFacts, command: &str) -> AttachDecision {
    let advice = Advice::RunThere {
        node: facts.node.to_string(),
        command: command.to_owned(),
        vmid: facts.vmid.to_string(),
    };
    AttachDecision::Skip(advice.text())
}

fn unknown(facts: &AttachFacts, why: &str) -> AttachDecision {
    let how = Advice::WriteHookscriptDown { file: own_script_files::file(facts.vmid) }.text();
    AttachDecision::Refuse(format!("its earlier hookscript is not known: {why}; {how}"))
}

fn change(facts: &AttachFacts, steps: Vec<AttachStep>) -> AttachDecision {
    match &facts.lock {
        Some(lock) => {
            let way_out = config_lock::lock_advice(facts.kind, facts.vmid, lock, None).text();
            AttachDecision::Refuse(format!("Proxmox VE has locked its config ({lock}): {way_out}"))
        }
        None => AttachDecision::Change(steps),
    }
}

/// Appends the guest's own script, if any, to a result message.
pub fn with_own_script(done: &str, own_script: Option<&str>) -> String {
    match own_script {
        Some(own_script) => format!("{done}; it also calls {own_script}"),
        None => done.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AttachDecision::{Change, Nothing, Refuse, Skip};
    use AttachStep::{Delete, Forget, Moved};
    use std::assert_matches;

    const OURS: &str = "local:snippets/rbd-preflight";
    const OLD: &str = "local:snippets/old.sh";
    const OLDER: &str = "local:snippets/older";
    const WITH_OLD: &str = "local:snippets/rbd-preflight+local+old.sh";
    const ON_NAS: &str = "nas:snippets/rbd-preflight+local+old.sh";

    /// A guest with RBD disks on pve1, with this hookscript.
    fn facts(hookscript: Option<&str>) -> AttachFacts {
        let script = |volid: &str| {
            let ours = crate::facts::pve::our_snippet::ours(volid);
            let (is_ours, own_script) = (ours.is_some(), ours.and_then(|ours| ours.own_script));
            Hookscript { volid: volid.to_owned(), ours: is_ours, own_script, trouble: None }
        };
        AttachFacts {
            pausing: WerrorSetting::default(),
            ignored_lines: Vec::new(),
            vmid: 516,
            kind: Kind::Qemu,
            node: "pve1".to_owned(),
            name: None,
            lock: None,
            has_rbd: true,
            unseen_disks: None,
            is_template: false,
            off: false,
            forbidden_by: None,
            identity: RecordedGuest { kind: Kind::Qemu, uid: None, uuid: None },
            recorded: Ok(Same::No),
            hookscript: hookscript.map(script),
            noted: Ok(None),
        }
    }

    /// The same, with a hookscript that the first release noted down for its number.
    fn noted(hookscript: Option<&str>, script: &str, owner: ScriptOwner) -> AttachFacts {
        let noted = LegacyOwnScript { script: script.to_owned(), owner, from_snapshot: false };
        AttachFacts { noted: Ok(Some(noted)), ..facts(hookscript) }
    }

    /// What `attach` and `detach` do to the guest, by its number and as one of all.
    fn decisions(facts: &AttachFacts) -> [AttachDecision; 4] {
        let [one, all] = [false, true].map(|all| AttachScope { node: "pve1".to_owned(), all });
        let attach = |extent| attach(facts, "local", extent);
        [attach(&one), detach(facts, &one), attach(&all), detach(facts, &all)]
    }

    fn set(volid: &str) -> AttachStep {
        AttachStep::Set(volid.to_owned())
    }

    #[test]
    fn attaching_keeps_what_was_there_and_detaching_brings_it_back() {
        let own = ScriptOwner::ThisGuest;
        let back = |hookscript| {
            let noted = LegacyOwnScript { script: OLD.to_owned(), owner: own, from_snapshot: true };
            AttachFacts { noted: Ok(Some(noted)), ..facts(hookscript) }
        };
        for (facts, attached, detached) in [
            (facts(None), vec![set(OURS)], vec![]),
            (facts(Some(OLD)), vec![set(WITH_OLD)], vec![]),
            (facts(Some(OURS)), vec![], vec![Delete]),
            (facts(Some(WITH_OLD)), vec![], vec![set(OLD)]),
            (facts(Some("nas:snippets/rbd-preflight")), vec![set(OURS)], vec![Delete]),
            (facts(Some(ON_NAS)), vec![set(WITH_OLD)], vec![set(OLD)]),
            // What an earlier version left is this guest's only where the guest has our snippet of
            // that version.
            (noted(None, OLD, own), vec![set(OURS), Forget], vec![Forget]),
            (noted(Some(OLD), OLD, own), vec![set(WITH_OLD), Forget], vec![Forget]),
            (noted(Some(OLD), OLDER, own), vec![set(WITH_OLD), Forget], vec![Forget]),
            (noted(Some(WITH_OLD), OLDER, own), vec![Forget], vec![set(OLD), Forget]),
            (noted(Some(OURS), OLD, own), vec![set(WITH_OLD), Moved], vec![set(OLD), Moved]),
            (noted(Some(OURS), OLD, ScriptOwner::EarlierGuest), vec![Forget], vec![Delete, Forget]),
            // A later rollback to the same snapshot needs it again.
            (back(Some(OURS)), vec![set(WITH_OLD)], vec![set(OLD)]),
            (back(Some(OLD)), vec![set(WITH_OLD)], vec![]),
            (back(None), vec![set(OURS), Forget], vec![]),
        ] {
            let steps = decisions(&facts).map(|decision| match decision {
                Change(steps) => steps,
                Nothing(_) => Vec::new(),
                other => panic!("{facts:?}: {other:?}"),
            });
            let expected = [attached.clone(), detached.clone(), attached, detached];
            assert_eq!(steps, expected, "{facts:?}");
        }
        assert_matches!(&decisions(&facts(Some(WITH_OLD)))[0], Nothing(said) if said.contains(OLD));
    }

    /// The script would run as root.
    #[test]
    fn a_script_that_may_be_an_earlier_guests_is_kept_only_if_root_names_the_guest() {
        let [attached, detached, all_attached, all_detached] =
            decisions(&noted(Some(OURS), OLD, ScriptOwner::Unknown));
        assert_eq!(attached, Change(vec![set(WITH_OLD), Moved]));
        assert_eq!(detached, Change(vec![set(OLD), Moved]));
        for decision in [all_attached, all_detached] {
            let told = |why: &str| why.contains(OLD) && why.contains("rm /etc/pve");
            assert_matches!(&decision, Refuse(why) if told(why));
        }
    }

    #[test]
    fn guests_that_are_not_meant_are_skipped_and_what_pve_would_refuse_is_not_begun() {
        let long = format!("local:snippets/{}", "x".repeat(250));
        let locked =
            |hookscript| AttachFacts { lock: Some("backup".to_owned()), ..facts(hookscript) };
        let unread = AttachFacts { noted: Err("EIO".to_owned()), ..facts(Some(OURS)) };
        let mut broken = facts(Some(OLD));
        broken.hookscript.as_mut().unwrap().trouble =
            Some(ScriptTrouble::Rejected("it does not exist".to_owned(), None));
        for (facts, expected) in [
            (AttachFacts { node: "pve2".to_owned(), ..facts(None) }, "skip skip skip skip"),
            // One named by its number is meant.
            (AttachFacts { has_rbd: false, ..facts(None) }, "change nothing skip nothing"),
            (AttachFacts { off: true, ..facts(None) }, "change nothing skip nothing"),
            (facts(Some(&long)), "refuse nothing refuse nothing"),
            (locked(None), "refuse nothing refuse nothing"),
            (locked(Some(OURS)), "nothing refuse nothing refuse"),
            (unread, "refuse refuse refuse refuse"),
            (broken, "refuse nothing refuse nothing"),
        ] {
            let found = decisions(&facts).map(|decision| match decision {
                Change(_) => "change",
                Nothing(_) => "nothing",
                Skip(why) if why.contains("pve2") == (facts.node == "pve2") => "skip",
                Refuse(why) if facts.lock.as_ref().is_none_or(|lock| why.contains(lock)) => {
                    "refuse"
                }
                other => panic!("{facts:?}: {other:?}"),
            });
            assert_eq!(found.join(" "), expected, "{facts:?}");
        }
    }

    #[test]
    fn unasked_only_a_guest_that_is_known_to_be_new_is_attached() {
        let all = AttachScope { node: "pve1".to_owned(), all: true };
        let decide = |facts: &AttachFacts| attach_if_new(facts, "local", &all);
        assert_eq!(decide(&facts(None)), Change(vec![set(OURS)]));
        assert_eq!(decide(&facts(Some(OLD))), Change(vec![set(WITH_OLD)]));
        assert_matches!(decide(&facts(Some(ON_NAS))), Nothing(_), "somebody chose that storage");
        for left_out in [
            AttachFacts { recorded: Ok(Same::Yes), ..facts(None) },
            AttachFacts { recorded: Ok(Same::Unknown), ..facts(None) },
            AttachFacts { recorded: Err("EIO".to_owned()), ..facts(None) },
            AttachFacts { is_template: true, ..facts(None) },
            AttachFacts { lock: Some("clone".to_owned()), ..facts(None) },
            AttachFacts { off: true, ..facts(None) },
            AttachFacts { forbidden_by: Some("config.yaml:1".to_owned()), ..facts(None) },
            AttachFacts { has_rbd: false, ..facts(None) },
        ] {
            assert_matches!(decide(&left_out), Skip(_), "{left_out:?}");
        }
    }
}
