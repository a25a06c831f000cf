//! The reasons for which `start` makes no try at all. Nothing has been changed at that point.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::change::session::GuestSession;
use crate::commands::cli::Start;
use crate::commands::snippet::calls_program;
use crate::commands::start::messages::{not_started, not_started_line};
use crate::commands::start::real_start::{is_silent_after_failure, start_method};
use crate::commands::{allow_and_run, stderr_width};
use crate::diagnose::guests::own_hookscript::{
    is_followed_by_hook, is_worth_a_start, may_change_verdict, own_hookscript,
};
use crate::diagnose::start_verdict::Needs;
use crate::node::files::NodeFiles;
use crate::plan::assessment::GuestReport;
use crate::plan::tries::{Begin, begin};
use crate::plan::withheld_repairs::how_to_allow_start;
use crate::rbd::findings::{Advice, Code};
use crate::read::pve::ha::StartMethod;
use crate::read::pve::task_log::Tasks;
use crate::report::deferred_starts::starts_later;
use crate::report::layout::{hanging, listed};
use crate::report::text;
use crate::settings::CLUSTER_FILE;
use anyhow::Result;

pub enum BeforeTries {
    AlreadyRunning,
    /// The findings of the first check say why.
    Refuse(Exit),
    Try(StartPlan),
}

/// How the guest is going to be started.
pub struct StartPlan {
    pub is_by_ha: bool,
    /// Whether our hook is sure to check the disks after the guest's own hookscript.
    pub hook_decides: bool,
    /// The sentence to print if that script may remove what the first check has found.
    pub script_caveat: Option<String>,
}

/// Decides by the `first` check whether to try a start.
///
/// # Errors
/// The start is refused with a single line. The error has the exit code.
pub fn decide_before_tries(
    session: &GuestSession,
    options: &Start,
    first: &GuestReport,
) -> Result<BeforeTries> {
    let is_owner_away =
        first.findings.iter().any(|it| it.code == Code::GuestOnOtherNode && it.stops());
    match begin(&first.survey) {
        Begin::Runs => {
            refuse_hung_qemu(session)?;
            return Ok(BeforeTries::AlreadyRunning);
        }
        // Its node cannot start it either. The findings say what to do instead.
        _ if is_owner_away => return Ok(BeforeTries::Refuse(Exit::Refused)),
        Begin::No(why) => return Err(ExitCodeError::error(Exit::Refused, why)),
        Begin::Go => {}
    }
    let plan = plan_start(session, first);
    if plan.script_caveat.is_none() {
        let verdict = first.start_verdict();
        // For example, HA has given up on the guest earlier.
        if verdict.refused_by_pve().next().is_some() {
            return Ok(BeforeTries::Refuse(Exit::Stopped));
        }
        // Do not prompt for a start that cannot succeed. With `--yes`, the first try reports it.
        let is_repair_withheld = how_to_allow_start(first, &session.policy).is_some();
        if !options.yes && (is_repair_withheld || verdict.needs() == Needs::Administrator) {
            return Ok(BeforeTries::Refuse(verdict.exit()));
        }
    }
    if let StartMethod::Nobody(why) = start_method(session)? {
        return Err(not_started(session, Exit::Stopped, &why));
    }
    if let Some(why) = session.hookscript_refuses() {
        return Err(not_started(session, Exit::Stopped, &why));
    }
    Ok(BeforeTries::Try(plan))
}

fn plan_start(session: &GuestSession, first: &GuestReport) -> StartPlan {
    let hook_decides = hook_decides(session);
    let is_by_ha = start_method(session).is_ok_and(|method| method == StartMethod::Manager);
    let mut script_caveat = None;
    if hook_decides && is_worth_a_start(&first.survey, &first.findings, is_by_ha) {
        script_caveat = text::hookscript_caveat(first);
    }
    StartPlan { is_by_ha, hook_decides, script_caveat }
}

fn hook_decides(GuestSession { root, guest, policy, .. }: &GuestSession) -> bool {
    is_followed_by_hook(guest, policy) && calls_program(root, guest)
}

/// Fails if the VM only seems to run.
fn refuse_hung_qemu(session: &GuestSession) -> Result<()> {
    if is_silent_after_failure(session, &Tasks::of_this_boot(&session.root).facts()) {
        let why = "its last start has failed, and has left a QEMU process that does not answer. \
            The VM cannot be started until that process exits";
        return Err(not_started(session, Exit::Stopped, why));
    }
    Ok(())
}

/// Fails if `--ignore` cannot be used for this start.
pub fn refuse_wrong_ignore(session: &GuestSession, codes: &[Code]) -> Result<()> {
    if let Some(code) = codes.iter().find(|code| code.risks_data()) {
        let why = format!("ignoring {code} can put data at risk ({})", code.summary());
        return Err(not_started(session, Exit::Refused, &why));
    }
    if codes.is_empty() || start_method(session)? == StartMethod::Direct {
        return Ok(());
    }
    let vmid = session.guest.vmid.to_string();
    let codes = listed(codes);
    let advice = Advice::IgnoreReasons { vmid, codes, file: CLUSTER_FILE.to_owned() }.text();
    let why = format!(
        "HA manages it, and --ignore cannot reach a start that HA makes later, on any node. \
            {advice}"
    );
    Err(not_started(session, Exit::Refused, &why))
}

/// Prints on stderr that the guest was not started, the full findings and any workaround.
pub fn refuse_with_findings(
    session: &GuestSession,
    options: &Start,
    report: &GuestReport,
    exit: Exit,
) -> Result<Exit> {
    let start_verdict = report.start_verdict();
    let width = stderr_width();
    let findings = text::findings(start_verdict.reasons().chain(start_verdict.causes()), width);
    let why = text::first_reason(report);
    if options.json {
        errln!("{}", findings.trim_end());
        return Err(not_started(session, exit, &why));
    }
    let line = plain(&not_started_line(session, &why));
    errln!("{}\n\n{}", hanging("", &line, width), findings.trim_end());
    for hint in hints(session, report) {
        errln!("\n{}", hanging("", &hint, width));
    }
    if let Some(outlook) = NodeFiles::new(&session.root).start_outlook(session.guest.vmid) {
        errln!("\n{}", hanging("", &starts_later(outlook), width));
    }
    Ok(exit)
}

/// Returns the ways to start the guest despite a refusal.
pub fn hints(session: &GuestSession, report: &GuestReport) -> Vec<String> {
    let GuestReport { survey, findings, .. } = report;
    let is_managed = start_method(session).is_ok_and(|method| method != StartMethod::Direct);
    let is_kept_from_ha = may_change_verdict(survey, findings)
        && !is_worth_a_start(survey, findings, is_managed)
        && hook_decides(session);
    let mut hints = Vec::new();
    if is_kept_from_ha && let Some(script) = own_hookscript(&survey.guest) {
        let command = format!("{} start {}", survey.guest.tool(), survey.guest.vmid);
        hints.push(Advice::StartByScript { script: plain(&script), command }.text());
    }
    hints.extend(text::second_try_advice(report));
    if let Some(allow) = how_to_allow_start(report, &session.policy) {
        hints.push(allow_and_run(&allow, "start", survey.guest.vmid));
    }
    hints.extend(text::override_advice(report, session.policy.settings.on_error, is_managed));
    hints
}
