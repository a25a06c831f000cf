//! `undo`: restores the image features that a journaled run changed. `keys` undoes its own runs.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::change::session::GuestSession;
use crate::change::start_guest::START_IGNORING;
use crate::change::steps::attach_step::{PAUSE_ON_ERROR, SET_HOOKSCRIPT};
use crate::commands::confirm::confirm;
use crate::commands::{self, cli, history, stderr_width};
use crate::facts::pve::our_snippet::ours;
use crate::facts::survey::{DiskFacts, Survey};
use crate::flow::deadlines::Deadlines;
use crate::flow::repair::RepairRun;
use crate::flow::world::Clock;
use crate::journal::runs::{self, ChangeState};
use crate::legacy::rbd_id_mtime::read_names;
use crate::node::guest::RealGuest;
use crate::plan::order::plan;
use crate::rbd::action::{ActionReport, ActionResult, Target};
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::{ScriptStep, rechecked_script};
use crate::report::layout::{comments, group_similar, hanging, lines, listed};
use crate::report::text;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::tools::keys::command;
use crate::tools::undo::plan::{ImageName, ImageUndo, UndoPlan, UndoVerdict, without_id};
use anyhow::{Context, Result};
use std::time::Duration;

/// Restores the features that a run changed. Asks for confirmation unless `--yes` is given.
pub fn undo_run(root: &Root, options: &cli::UndoOptions) -> Result<Exit> {
    let runs = history::read_runs(root)?;
    let run = find(&runs, &options.run)?;
    if let Some(exit) = command::undo(root, run, options)? {
        return Ok(exit);
    }
    if let Some(text) = of_config(run) {
        outln!("that run changed no image: {text}");
        return Ok(Exit::Ready);
    }
    let vmid = run.guest.context("that run was not for a guest: there is nothing to undo")?;
    let session = GuestSession::open(root, vmid)?;
    let survey = session.survey_within(session.policy.settings.check_deadline)?;
    let names = names(&session, &survey, run);
    let undo = UndoPlan { run, runs: &runs, policy: &session.policy, names: &names };
    let images = undo.judge(&survey);
    let title = format!("{}: undo of run {}", text::title(&session.guest), run.run);
    if options.dry_run {
        out!("{}", plan_lines(&title, &run.run.0, &images));
        return Ok(Exit::Ready);
    }
    if images.iter().all(|image| planned(image).is_empty()) {
        out!("{}", status_text(&title, &images, width()));
        return Ok(exit_code(&images, &[]));
    }
    confirm(options.yes, || status_text(&title, &images, stderr_width()))?;
    let world = RealGuest::new(&session, commands::print_event);
    let deadlines = Deadlines::within(world.now(), Duration::MAX);
    let mut repair_run = RepairRun::new(&world, &session.policy, deadlines);
    let (after, done) = repair_run.apply(&undo)?;
    let run_id = repair_run.id;
    let changed = done.iter().any(ActionReport::done);
    // Anything refused earlier is reported with the verdict it had then.
    let left = undo.judge(&after);
    outln!();
    out!("{}", status_text(&title, &left, width()));
    if changed {
        let undo_advice = Advice::UndoThis { run: run_id.to_string() }.text();
        let again = redo_warning(&session, &after);
        outln!("\n{}", hanging("", &(undo_advice + &again), width()));
    }
    Ok(exit_code(&left, &done))
}

/// Returns advice for a run that changed no image, such as `attach` or `detach`. It does not
/// restore the disks' config lines, because they may have changed since.
fn of_config(run: &runs::JournaledRun) -> Option<String> {
    let last = |change: &str| run.changes.iter().rfind(|made| made.recorded["change"] == change);
    let hookscript = last(SET_HOOKSCRIPT).zip(run.guest).map(|(set, vmid)| {
        let own = set.recorded["hookscript"].as_str().and_then(ours);
        let command = if own.is_some() { "detach" } else { "attach" };
        Advice::TakeBackHookscript { command: command.to_owned(), vmid: vmid.to_string() }.text()
    });
    let disks = last(PAUSE_ON_ERROR).map(|_| {
        let lines = Advice::ShowLinesOfBefore.text();
        format!("the guest still pauses on an I/O error of a disk; {lines}")
    });
    let start = last(START_IGNORING).map(|_| "it ignored findings for one start".to_owned());
    let parts: Vec<String> = hookscript.into_iter().chain(disks).chain(start).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn find<'a>(runs: &'a [runs::JournaledRun], name: &str) -> Result<&'a runs::JournaledRun> {
    let run = runs.iter().find(|run| run.run.0 == name).with_context(|| {
        format!("this node's journal has no run {name}: {}", Advice::ListRuns.text())
    })?;
    if run.changes.iter().any(|change| change.state == ChangeState::UnderWay) {
        let why = format!("run {name} is still running; nothing was changed");
        return Err(ExitCodeError::error(Exit::Busy, why));
    }
    Ok(run)
}

/// Reads when each image got its name, for images that release 0.1.0 journaled without an ID.
fn names(session: &GuestSession, survey: &Survey, run: &runs::JournaledRun) -> Vec<ImageName> {
    let limit = session.policy.settings.connect_timeout;
    let of = |target: Target| {
        let is_target = |disk: &&DiskFacts| {
            let identity = survey.identity(disk);
            identity.is_some_and(|image| image.fsid == target.fsid)
                && disk.spec().as_ref() == Some(&target.spec)
        };
        let disk = survey.disks.iter().find(is_target)?;
        let connection = &survey.storages.get(&disk.disk.storage)?.connection;
        let given = read_names(connection, std::slice::from_ref(&target.spec), limit).pop()?;
        Some(ImageName { fsid: target.fsid, spec: target.spec, given })
    };
    without_id(run).into_iter().filter_map(of).collect()
}

fn planned(image: &ImageUndo) -> &[crate::rbd::action::Action] {
    match &image.verdict {
        UndoVerdict::Change(actions) => actions,
        _ => &[],
    }
}

/// Formats the dry run: commands that can be pasted, and everything else as shell comments.
fn plan_lines(title: &str, run: &str, images: &[ImageUndo]) -> String {
    let steps = images.iter().flat_map(planned).map(ScriptStep::of_change);
    let commands = rechecked_script(&format!("undo {}", quoted(run)), steps);
    let mut remarks = words(images);
    if commands.is_empty() {
        remarks.push("nothing will be changed".to_owned());
    }
    comments(title, width()) + &commands + &comments(&remarks.join("\n"), width())
}

/// Formats the state of each image: its pending changes, then any remarks.
fn status_text(title: &str, images: &[ImageUndo], width: Option<usize>) -> String {
    let to_do =
        images.iter().flat_map(planned).map(|action| format!("to do: {}", action.describe()));
    let all = to_do.chain(words(images)).map(|words| format!("  {}\n", plain(&words)));
    lines(&(title.to_owned() + "\n" + &all.collect::<String>()), width)
}

/// Returns the verdicts and remarks for the images, grouping images that have the same text.
fn words(images: &[ImageUndo]) -> Vec<String> {
    let words = images.iter().flat_map(|image| {
        let verdict = match &image.verdict {
            UndoVerdict::Change(_) => None,
            UndoVerdict::Nothing(why) => Some((*why).to_owned()),
            UndoVerdict::Refused(why) => Some(format!("REFUSED: {why}")),
            UndoVerdict::Unread(why) => Some(format!("not read: {why}")),
        };
        verdict.into_iter().chain(image.remarks.clone()).map(|words| (image.image.as_str(), words))
    });
    let format_group = |group: Vec<(&str, String)>| {
        let each = if group.len() > 1 { "each of " } else { "" };
        format!("{each}{}: {}", listed(group.iter().map(|(image, _)| image)), group[0].1)
    };
    group_similar(words, |one, other| one.1 == other.1).into_iter().map(format_group).collect()
}

/// Returns a warning if the next repair would redo the change, with the setting that prevents it.
fn redo_warning(session: &GuestSession, survey: &Survey) -> String {
    let policy = &session.policy;
    let again = plan(&crate::diagnose::diagnose(survey, policy), policy);
    let Some(first) = again.first() else { return String::new() };
    plain(&format!(
        " The next repair, or a start with the hook, would change it again ({}), unless {} has \
            `guests: {{{}: {{mode: check}}}}`.",
        first.describe(),
        crate::settings::NODE_FILE,
        survey.guest.vmid
    ))
}

fn exit_code(images: &[ImageUndo], done: &[ActionReport]) -> Exit {
    let result = |is: fn(&ActionResult) -> bool| done.iter().any(|report| is(&report.result));
    let verdict = |is: fn(&UndoVerdict) -> bool| images.iter().any(|image| is(&image.verdict));
    if result(|r| matches!(r, ActionResult::Failed { .. })) {
        Exit::Error
    } else if result(|r| matches!(r, ActionResult::Busy { .. })) {
        Exit::Busy
    } else if result(|r| matches!(r, ActionResult::Withheld { .. }))
        || verdict(|v| matches!(v, UndoVerdict::Refused(_)))
    {
        Exit::Refused
    } else if verdict(|v| matches!(v, UndoVerdict::Unread(_) | UndoVerdict::Change(_))) {
        Exit::Error
    } else {
        Exit::Ready
    }
}
