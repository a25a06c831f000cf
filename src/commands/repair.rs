//! `repair`: shows the fixes that are safe to make, asks for confirmation and applies them.

use crate::base::exit::{self, Exit};
use crate::base::plain::plain;
use crate::change::session::{self, GuestSession};
use crate::change::{image_meta, own_maps};
use crate::commands::absent_storages::AbsentStorages;
use crate::commands::cli::{GuestArguments, GuestName, Repair};
use crate::commands::confirm::{FreshQuorum, confirm};
use crate::commands::map_options::{has_disk, plan_restorations, restore_planned};
use crate::commands::{
    advice_on_mode, allow_and_run, complain, for_display, gravest, guests, print_meanwhile, say,
};
use crate::diagnose::images::rebuild_budget;
use crate::facts::pve::guest::Disk;
use crate::flow::deadlines::{Deadlines, Patience};
use crate::flow::repair::RepairRun;
use crate::flow::world::RunEvent;
use crate::flow::world::SurveyLimits;
use crate::node::guest::RealGuest;
use crate::node::many_guests;
use crate::plan::assessment::{GuestReport, assess};
use crate::plan::map_options::RestoreReason;
use crate::plan::withheld_repairs::how_to_allow;
use crate::rbd::action::{ActionReport, ActionResult};
use crate::rbd::findings::Severity;
use crate::read::pve::ha;
use crate::read::settings::{load_readable_settings, load_settings};
use crate::report::json;
use crate::report::layout::{comments, hanging, listed};
use crate::report::text::{self, Detail};
use crate::settings::policy::Policy;
use crate::settings::trigger::Trigger;
use crate::settings::{GuestSettings, Mode};
use crate::sys::exit::exit_process;
use crate::sys::pmxcfs::read_without_outage;
use crate::sys::root::Root;
use crate::sys::stdout::width;
use crate::sys::time::since_boot;
use crate::sys::watchdog::Watchdog;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the initial survey of many guests stays valid as the basis for a confirmation prompt.
const MAX_SURVEY_AGE: Duration = Duration::from_secs(30);
/// How long after the deadline the watchdog ends a boot-time repair, which all guests wait for.
const LAST_GRACE: Duration = Duration::from_secs(5);
/// At boot, rebuilds get a guest's time limit divided by this, to leave time for other changes.
const REBUILD_SHARE: u32 = 2;

/// Repairs each guest and returns the most severe exit code. An error in one guest does not stop
/// the others.
pub fn repair_guests(root: &Root, options: &Repair) -> Result<Exit> {
    let (mut vmids, mut idle) = select_guests(root, options)?;
    let mut reports = Vec::new();
    let mut exits = Vec::new();
    let names_several = options.guests.named.len() > 1;
    let mut begun = since_boot();
    if options.wait_quorum && !(vmids.is_empty() && idle.is_empty()) {
        let quorum = FreshQuorum::wait(root, || ());
        begun = since_boot();
        let skipped;
        (vmids, skipped) = await_guests(root, options, quorum, &vmids, &mut idle)?;
        if !skipped.is_empty() && !options.manner.dry_run {
            exits.push(Exit::Stopped);
        }
    }
    if options.manner.yes && !options.manner.dry_run {
        own_maps::clear_left(root, None, false);
    }
    let mut bounds = RepairTimeLimits::new(root, options, begun)?;
    let mut first = InitialSurvey::take(root, &vmids, options, bounds.left());
    for vmid in vmids {
        if bounds.left().is_some_and(|left| left.is_zero()) {
            errln!(
                "rbd-preflight: the deadline has passed; guest {vmid} and those after it were not \
                    checked"
            );
            exits.push(Exit::Deadline);
            break;
        }
        match of_guest(root, vmid, options, &mut bounds, first.of(vmid)) {
            Ok(report) => {
                exits.push(if options.manner.dry_run { Exit::Ready } else { outcome(&report) });
                reports.push(report);
            }
            Err(error) if options.guests.all || names_several => {
                complain(&error);
                exits.push(exit::exit_of(&error));
            }
            Err(error) => return Err(error),
        }
    }
    match restore_idle_guests(root, &idle, options, &bounds) {
        Ok(restored) => reports.extend(restored),
        Err(error) => complain(&error.context("map options were not restored")),
    }
    if options.manner.json {
        // One guest is one object; several are in a list.
        let value = match reports.as_slice() {
            [report] if !names_several => json::guest(report),
            _ => json::guests(&reports),
        };
        outln!("{}", json::printed(&value));
    }
    Ok(gravest(exits))
}

/// Waits until /etc/pve is in sync. Returns the guests to repair, and those skipped because their
/// Ceph is unavailable. `known` is the list of guests from before quorum. `idle` is read anew, and
/// keeps only guests whose Ceph is available.
fn await_guests(
    root: &Root,
    options: &Repair,
    quorum: FreshQuorum,
    known: &[u32],
    idle: &mut Vec<u32>,
) -> Result<(Vec<u32>, BTreeSet<u32>)> {
    // JSON has a report for every guest, which takes a full check.
    let is_urgent = options.onboot && !options.manner.json;
    let all = [known, &std::mem::take(idle)].concat();
    let limit = options.deadline.map_or(Duration::MAX, Duration::from_secs);
    let absent =
        if is_urgent { AbsentStorages::probe(root, &all, limit) } else { Default::default() };
    if absent.leave_no_work(root, &all) {
        return Ok((Vec::new(), absent.skip_guests(root, known)));
    }
    quorum.settle(root);
    // Guests may have been moved while this node was down.
    let (mut vmids, all_idle) = select_guests(root, options)?;
    *idle = absent.available_guests(root, all_idle);
    let skipped = absent.skip_guests(root, &vmids);
    vmids.retain(|vmid| !skipped.contains(vmid));
    Ok((vmids, skipped))
}

/// The time limits of a run. At boot no guest starts until the run ends, so each guest gets no more
/// time than its hook would, and all rebuilds share one budget.
struct RepairTimeLimits {
    end: Option<Duration>,
    /// The remaining rebuild budget at boot; `None` in a manual run.
    rebuilds: Option<Duration>,
}

impl RepairTimeLimits {
    /// `--deadline` counts from `begun`.
    fn new(root: &Root, options: &Repair, begun: Duration) -> Result<Self> {
        let limit = options.deadline.map(Duration::from_secs);
        let general = load_settings(root)?.general();
        if options.onboot
            && let Some(limit) = limit
        {
            Watchdog::start((begun + limit + LAST_GRACE).saturating_sub(since_boot()), move || {
                let seconds = (limit + LAST_GRACE).as_secs();
                errln!("rbd-preflight: gave up after {seconds} s; the hook does the rest");
                exit_process(Exit::Deadline)
            });
        }
        Ok(Self {
            end: limit.map(|limit| begun + limit),
            rebuilds: options.onboot.then_some(general.rebuild_deadline),
        })
    }

    fn left(&self) -> Option<Duration> {
        self.end.map(|end| end.saturating_sub(since_boot()))
    }

    /// Returns the time limit for one guest.
    fn of_guest(&self, settings: &GuestSettings) -> Option<Duration> {
        let boot_limit = self.rebuilds.map(|_| settings.deadline);
        self.left().into_iter().chain(boot_limit).min()
    }

    /// Returns how much of a guest's `limit` rebuilds may use; `None` (no limit) in a manual run.
    fn rebuilds(&self, settings: &GuestSettings, limit: Option<Duration>) -> Option<Duration> {
        let share = limit.map_or(Duration::MAX, |limit| limit / REBUILD_SHARE);
        Some(self.rebuilds?.min(share).min(settings.rebuild_deadline))
    }

    fn spend(&mut self, actions: &[ActionReport]) {
        if let Some(left) = &mut self.rebuilds {
            *left = left.saturating_sub(rebuild_budget::spent(actions));
        }
    }
}

/// Returns the guests to repair, and those that only get their map options restored.
fn select_guests(root: &Root, options: &Repair) -> Result<(Vec<u32>, Vec<u32>)> {
    read_without_outage(root, Duration::ZERO, || {
        let vmids = vmids(root, options)?;
        let idle = idle_guests(root, options, &vmids)?;
        Ok((vmids, idle))
    })
}

/// Returns the selected guests; at boot, only those with RBD disks that Proxmox VE or HA will
/// start.
fn vmids(root: &Root, options: &Repair) -> Result<Vec<u32>> {
    let mut vmids = guests::vmids(root, &options.guests)?;
    if options.onboot {
        let managed = ha::resources(root)?;
        let will_start = |vmid: u32| match session::guest(root, vmid) {
            Ok(guest) => !guest.disks.is_empty() && (guest.onboot || managed.contains_key(&vmid)),
            // Keep an unreadable HA guest, so that its error is reported.
            Err(_) => managed.contains_key(&vmid),
        };
        vmids.retain(|vmid| will_start(*vmid));
        drop_reported(root, &mut vmids);
    }
    Ok(vmids)
}

/// Returns the guests that do not start at boot, and whose images may have our `noshare`.
fn idle_guests(root: &Root, options: &Repair, starting: &[u32]) -> Result<Vec<u32>> {
    if !options.onboot {
        return Ok(Vec::new());
    }
    let mut vmids = guests::vmids(root, &options.guests)?;
    vmids.retain(|it| !starting.contains(it) && has_disk(root, *it, Disk::is_mapped_without_hook));
    drop_reported(root, &mut vmids);
    Ok(vmids)
}

/// Drops the guests with `mode: report`. The boot must not wait for quorum or Ceph because of them.
fn drop_reported(root: &Root, vmids: &mut Vec<u32>) {
    let (settings, _) = load_readable_settings(root);
    vmids.retain(|vmid| {
        let policy = session::guest(root, *vmid).map(|guest| Policy::of(&settings, &guest).0);
        !policy.is_ok_and(|policy| policy.settings.mode == Mode::Report)
    });
}

/// Restores the map options of guests that stay down, since the boot has ended every dead client.
/// Nothing else is changed for them. Returns a report for each guest that needed it.
fn restore_idle_guests(
    root: &Root,
    vmids: &[u32],
    options: &Repair,
    bounds: &RepairTimeLimits,
) -> Result<Vec<GuestReport>> {
    let has_time = || !bounds.left().is_some_and(|left| left.is_zero());
    let vmids = if has_time() { vmids } else { &[] };
    let plans = plan_restorations(root, vmids, RestoreReason::Boot, bounds.left())?;
    let mut reports = Vec::new();
    for plan in plans.iter().filter(|plan| !plan.actions.is_empty()) {
        let planned = plan.actions.iter().cloned();
        let actions = planned.map(|it| ActionReport::new(it, ActionResult::Planned)).collect();
        let mut report = GuestReport { survey: plan.survey.clone(), findings: Vec::new(), actions };
        if options.manner.dry_run {
            if !options.manner.json {
                out!("{}", text::plan(&report, width()));
            }
        } else if has_time() {
            confirm(options.manner.yes, || question(&report, options))?;
            report.actions = restore_planned(root, plan, RestoreReason::Boot, |event| {
                if !options.manner.json {
                    super::print_event(event)
                }
            })?;
        }
        reports.push(report);
    }
    Ok(reports)
}

/// An initial survey over one connection per cluster, for display and the confirmation prompt. The
/// repair itself surveys each guest again.
struct InitialSurvey {
    at: Duration,
    /// At boot there is no prompt, and a guest that needed no repair is not surveyed again.
    boot: bool,
    reports: BTreeMap<u32, GuestReport>,
}

impl InitialSurvey {
    /// Leaves out guests that could not be surveyed. Their individual survey then reports the
    /// error.
    fn take(root: &Root, vmids: &[u32], options: &Repair, at_most: Option<Duration>) -> Self {
        let survey_all = || -> Result<Vec<GuestReport>> {
            let named = vmids.iter().copied().map(GuestName::Vmid).collect();
            let files = guests::files(root, &GuestArguments { named, all: false })?;
            let survey_options = many_guests::BulkSurveyOptions {
                at_most,
                is_acting: options.onboot,
                quiet: options.quiet || options.manner.json,
                ..many_guests::BulkSurveyOptions::default()
            };
            Ok(many_guests::look_at_guests(root, &files, survey_options, &assess)?.reports)
        };
        let reports = if vmids.len() > 1 { survey_all().unwrap_or_default() } else { Vec::new() };
        let by_guest = reports.into_iter().map(|report| (report.survey.guest.vmid, report));
        Self { at: since_boot(), boot: options.onboot, reports: by_guest.collect() }
    }

    /// Returns a guest's report if it is still fresh. Repairing other guests may have taken a
    /// while.
    fn of(&mut self, vmid: u32) -> Option<GuestReport> {
        self.reports.remove(&vmid).filter(|_| self.boot || since_boot() < self.at + MAX_SURVEY_AGE)
    }
}

fn of_guest(
    root: &Root,
    vmid: u32,
    options: &Repair,
    bounds: &mut RepairTimeLimits,
    first_report: Option<GuestReport>,
) -> Result<GuestReport> {
    let mut session = GuestSession::open(root, vmid)?;
    session.changes = !options.manner.dry_run;
    session.policy.is_acting = options.onboot;
    let limit = bounds.of_guest(&session.policy.settings);
    let session = match bounds.rebuilds(&session.policy.settings, limit) {
        None => session,
        Some(rebuilds) => {
            let trigger = match session.hookscript_refuses() {
                Some(why) => Trigger::LookOnly(format!("its start will be refused: {why}")),
                None => Trigger::AtBoot { rebuilds },
            };
            session.with_trigger(trigger)
        }
    };
    if session.policy.trigger.comes_before_a_start() {
        // There is no point in changing a guest that cannot start because the rbd module is
        // missing.
        session.load_module();
    }
    let check_deadline = session.policy.settings.check_deadline;
    let before = match first_report {
        // At boot, reassess with the time that is left and with whether the guest can start at all.
        Some(report) if options.onboot => {
            assess(session.in_situation(report.survey), &session.policy)
        }
        Some(report) => report,
        None => {
            let survey = session
                .survey_within(limit.map_or(check_deadline, |limit| limit.min(check_deadline)))?;
            assess(survey, &session.policy)
        }
    };
    if options.manner.dry_run {
        if !options.manner.json {
            out!("{}", text::plan(&before, width()));
            if let Some(allow) = how_to_allow(&before, &session.policy) {
                out!("{}", comments(&allow_and_run(&allow, "repair", vmid), width()));
            }
        }
        return Ok(before);
    }
    if before.actions.is_empty() {
        if options.manner.yes {
            let connect_timeout = session.policy.settings.connect_timeout;
            let end = since_boot() + limit.map_or(connect_timeout, |it| it.min(connect_timeout));
            let limits = SurveyLimits { end, connect_timeout };
            image_meta::remove_outdated_records(&session, &before.survey, limits);
        }
        show(&before, &session.policy, options);
        tell_refusal(&before, &session.policy);
        return Ok(before);
    }
    confirm(options.manner.yes, || question(&before, options))?;
    let world = RealGuest::new(&session, |event: RunEvent<'_>| {
        if !options.manner.json {
            super::print_event(event)
        }
    });
    let deadlines = Deadlines::within(since_boot(), limit.unwrap_or(Duration::MAX));
    let after = RepairRun::new(&world, &session.policy, deadlines).repair(Patience::Brief)?;
    bounds.spend(&after.actions);
    if !options.manner.json && !options.quiet {
        print_meanwhile("\n");
    }
    show(&after, &session.policy, options);
    Ok(after)
}

/// Explains why available repairs are skipped at boot: the start would be refused anyway.
fn tell_refusal(report: &GuestReport, policy: &Policy) {
    let has_repairs = report.findings.iter().any(|finding| !finding.remedy.actions.is_empty());
    let refusal = report.start_verdict().reasons_after_repair(&policy.trigger);
    if has_repairs && !refusal.is_empty() {
        let title = plain(&text::title(&report.survey.guest));
        let codes: BTreeSet<&str> = refusal.iter().map(|reason| reason.code.name()).collect();
        let why = format!("its start will be refused ({})", listed(codes));
        errln!("rbd-preflight: {title}: nothing is changed: {why}");
    }
}

fn show(report: &GuestReport, policy: &Policy, options: &Repair) {
    if options.quiet {
        for finding in report.findings.iter().filter(|finding| finding.severity > Severity::Warning)
        {
            let head = format!("{}: ", text::title(&report.survey.guest));
            say(&head, &text::finding_line(finding));
        }
    } else if !options.manner.json {
        print_meanwhile(&text::outcome(&for_display(report), detail(options), width()));
        if let Some(advice) = advice_on_mode(report, policy) {
            print_meanwhile("\n");
            say("", &advice);
        }
    }
}

fn detail(options: &Repair) -> Detail {
    if options.verbose { Detail::Full } else { Detail::Short }
}

fn question(report: &GuestReport, options: &Repair) -> String {
    let width = super::stderr_width();
    let outcome = text::outcome(&for_display(report), detail(options), width);
    let mut lines = outcome + "\nThis will be done:\n";
    for planned in &report.actions {
        lines += &(hanging("  ", &text::action(planned), width) + "\n");
    }
    lines
}

/// Derives the exit code from the remaining findings. A fix blocked by a safety rule is a refusal.
fn outcome(report: &GuestReport) -> Exit {
    let busy = |report: &ActionReport| matches!(report.result, ActionResult::Busy { .. });
    let refused = report.findings.iter().any(|f| f.severity > Severity::Note && f.remedy.refused);
    match report.start_verdict().exit() {
        Exit::Ready if !refused => Exit::Ready,
        _ if report.actions.last().is_some_and(busy) => Exit::Busy,
        Exit::Ready | Exit::Stopped if refused => Exit::Refused,
        exit => exit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::action::Change;
    use crate::rbd::features::Features;
    use crate::samples::action;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn bounds(limit: Option<u64>, rebuilds: u64) -> RepairTimeLimits {
        let end = limit.map(|limit| since_boot() + seconds(limit));
        RepairTimeLimits { end, rebuilds: Some(seconds(rebuilds)) }
    }

    fn given(
        bounds: &RepairTimeLimits,
        deadline: u64,
        rebuild_deadline: u64,
    ) -> [Option<Duration>; 2] {
        let settings = GuestSettings {
            deadline: seconds(deadline),
            rebuild_deadline: seconds(rebuild_deadline),
            ..GuestSettings::default()
        };
        let limit = bounds.of_guest(&settings);
        [limit, bounds.rebuilds(&settings, limit)]
    }

    #[test]
    fn what_one_guests_rebuilds_took_is_not_there_for_the_next_one() {
        let made = |change, result| ActionReport::new(action("a", change), result);
        let rebuild = || Change::RebuildObjectMap { snapshot: None };
        let took = |seconds: u64| ActionResult::Done { duration_ms: seconds * 1000 };
        let mut bounds = bounds(None, 60);
        let features = Change::EnableFeatures { features: Features::OBJECT_MAP };
        let changes = [(rebuild(), 15), (features, 30), (rebuild(), 5)];
        bounds.spend(&changes.map(|(change, seconds)| made(change, took(seconds))));
        assert_eq!(bounds.rebuilds, Some(seconds(40)));
        let failed = ActionResult::Failed { errno: Some(110), message: String::new() };
        bounds.spend(&[made(rebuild(), failed)]);
        assert_eq!(bounds.rebuilds, Some(seconds(0)), "it may have taken all there was");
    }

    #[test]
    fn at_boot_a_guest_has_no_more_time_than_its_hook_and_than_is_left() {
        for (limit, deadline, rebuilds, rebuild_deadline, expected) in [
            (None, 120, 60, 60, (120, 60)),
            (None, 120, 60, 20, (120, 20)),
            (None, 120, 7, 60, (120, 7)),
            (None, 120, 60, 0, (120, 0)),
            // At most half of the remaining time, so that no rebuild starts that cannot finish.
            (None, 20, 60, 60, (20, 10)),
            (Some(0), 120, 60, 60, (0, 0)),
        ] {
            let given = given(&bounds(limit, rebuilds), deadline, rebuild_deadline);
            assert_eq!(given, [expected.0, expected.1].map(|limit| Some(seconds(limit))));
        }
        assert_eq!(
            given(&RepairTimeLimits { end: None, rebuilds: None }, 120, 60),
            [None, None],
            "by hand"
        );
    }
}
