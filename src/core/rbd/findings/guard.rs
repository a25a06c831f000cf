//! Builds shell commands that are safe to paste at any time. Each checks its precondition first,
//! stops at the first step that fails, and reports if it did nothing.

use crate::base::one_command::one_command;
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::rbd::action::{Action, Target};
use sha2::{Digest, Sha256};

/// The option that turns a read-only command into a test: it exits with 0 if the command would
/// still print the advice with this ID.
pub const STILL_ADVISED: &str = "--still-advised";

/// Returns one line that runs the steps if `rbd-preflight {source}` still advises exactly these.
/// `source` is already quoted for a shell: `check 516`.
pub fn rechecked(source: &str, steps: impl IntoIterator<Item = String>) -> String {
    let steps = steps.into_iter().collect::<Vec<_>>().join(" && ");
    format!("{} && {steps}", recheck(source, &steps))
}

/// One step in the output of `--dry-run`.
pub struct ScriptStep {
    /// A command, or a comment if no command can make the step.
    line: String,
    /// A comment that says what the command does.
    explanation: Option<String>,
}

impl ScriptStep {
    pub fn of_change(action: &Action) -> Self {
        // The line of a change without a command says in words what it does.
        let explanation = action.command().map(|_| format!("# by rbd: {}", action.describe()));
        Self { line: plain(&action.command_line()), explanation: explanation.as_deref().map(plain) }
    }
}

impl From<String> for ScriptStep {
    fn from(line: String) -> Self {
        Self { line, explanation: None }
    }
}

/// Returns the output of `--dry-run` for steps that only our own command makes safely: the steps as
/// comments, then that command, which runs if it would still make exactly these steps.
pub fn own_script(source: &str, steps: impl IntoIterator<Item = impl Into<ScriptStep>>) -> String {
    let mut script = Vec::new();
    for step in steps {
        let ScriptStep { line, explanation } = step.into();
        let line = format!("# {}", plain(line.trim_start_matches("# ")));
        script.push(ScriptStep { line, explanation });
    }
    script.push(format!("rbd-preflight {source} --yes").into());
    rechecked_script(source, script)
}

/// Like `rechecked`, but for the output of `--dry-run`: the comments, then the guard and all steps
/// as one command. A script may run each line by itself, so no step has a line of its own.
pub fn rechecked_script(
    source: &str,
    steps: impl IntoIterator<Item = impl Into<ScriptStep>>,
) -> String {
    let steps: Vec<ScriptStep> = steps.into_iter().map(Into::into).collect();
    // The ID stands for the commands alone, so that a saved script still runs after an explanation
    // has been reworded.
    let lines: Vec<&str> = steps.iter().map(|step| step.line.as_str()).collect();
    let guard = recheck(&format!("{source} --dry-run"), &lines.join("\n"));
    let mut output = Vec::new();
    let mut commands = Vec::new();
    for ScriptStep { line, explanation } in steps {
        output.extend(explanation);
        if line.starts_with('#') {
            output.push(line);
        } else {
            commands.push(line);
        }
    }
    if !commands.is_empty() {
        output.push(one_command(&format!("{guard} && {}", commands.join(" && "))));
    }
    output.iter().map(|line| format!("{line}\n")).collect()
}

/// Returns one line that runs the steps if all conditions hold, and otherwise fails and says why.
/// Unlike [`rechecked`], it also works for advice that only a start gives and `check` does not.
pub fn only_if(conditions: &[String], steps: &[String], otherwise: &str) -> String {
    let conditions = conditions.join(" && ");
    let steps = steps.join(" && ");
    let message = quoted(format!("nothing was done: {otherwise}"));
    format!("if {conditions}; then {steps}; else echo {message} >&2; false; fi")
}

/// Returns one line that runs the steps only if the image is still the same and no client has it
/// open.
pub fn while_closed(target: &Target, steps: &[String]) -> String {
    let status = target.rbd("status", &[&target.spec.image]).display();
    let is_closed = format!("{status} | grep -qx 'Watchers: none'");
    let conditions: Vec<String> = has_same_id(target).into_iter().chain([is_closed]).collect();
    only_if(&conditions, steps, "the image is in use, was replaced, or cannot be read")
}

/// Returns a shell test that the name still refers to the same image. `None` if the ID is unknown
/// or the image has none (format 1).
pub fn has_same_id(target: &Target) -> Option<String> {
    let id = target.id.as_ref().filter(|id| !id.is_empty())?;
    let info = target.rbd("info", &[&target.spec.image]).display();
    Some(format!("{info} | grep -qwF {}", quoted(format!("id: {id}"))))
}

/// Returns a shell test that a sysfs attribute of `/dev/rbdN` has this value.
pub fn device_has(device: u32, attribute: &str, value: &str) -> String {
    format!("grep -qsxF {} /sys/bus/rbd/devices/{device}/{attribute}", quoted(value))
}

fn recheck(source: &str, steps: &str) -> String {
    let id: String = Sha256::digest(steps).iter().take(4).map(|b| format!("{b:02x}")).collect();
    format!("rbd-preflight {source} {STILL_ADVISED} {id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script in which `rbd-preflight` exits with `advised`; returns the code and output.
    fn pasted(script: &str, advised: u8) -> (Option<i32>, String) {
        let script = format!(
            "rbd-preflight() {{ return {advised}; }}\nexport -f rbd-preflight\nexec 2>&1\n{script}"
        );
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn a_step_runs_only_if_all_before_it_succeeded() {
        let steps = ["echo 1", "false", "echo 3"].map(str::to_owned);
        let commented = ["# a", "echo 1", "# b", "false", "echo 3", "# c"].map(str::to_owned);
        for script in [rechecked("doctor", steps), rechecked_script("repair 516", commented)] {
            assert_eq!(pasted(&script, 0), (Some(1), "1\n".to_owned()), "{script}");
            assert_eq!(pasted(&script, 4), (Some(4), String::new()), "{script}");
        }
        assert_eq!(rechecked_script("repair 516", ["# a".to_owned()]), "# a\n");
    }

    #[test]
    fn only_a_condition_that_fails_is_reported_as_nothing_done() {
        let line = |condition: &str| {
            only_if(&[condition.to_owned()], &["echo 1", "false"].map(str::to_owned), "it's in use")
        };
        assert_eq!(pasted(&line("true"), 0), (Some(1), "1\n".to_owned()));
        let refused = (Some(1), "nothing was done: it's in use\n".to_owned());
        assert_eq!(pasted(&line("false"), 0), refused);
    }

    #[test]
    fn other_steps_have_another_id() {
        assert_ne!(recheck("doctor", "rm a"), recheck("doctor", "rm b"));
    }

    #[test]
    fn a_comment_explains_each_step_and_changes_no_command() {
        use crate::rbd::action::Change;
        let changes = [
            Change::InvalidateObjectMap { snapshot: None },
            Change::RebuildObjectMap { snapshot: None },
        ];
        let actions = changes.map(|change| crate::samples::action("a", change));
        let explained = || actions.iter().map(ScriptStep::of_change);
        let bare = || actions.iter().map(Action::command_line);
        let explanation = format!("# by rbd: {}\n", actions[1].describe());
        for (explained, bare) in [
            (rechecked_script("repair 516", explained()), rechecked_script("repair 516", bare())),
            (own_script("repair 516", explained()), own_script("repair 516", bare())),
        ] {
            assert!(explained.contains(&explanation), "{explained}");
            assert_eq!(explained.replace(&explanation, ""), bare);
        }
    }
}
