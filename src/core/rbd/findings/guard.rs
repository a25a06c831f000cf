//! Builds shell commands that are safe to paste at any time. Each checks its precondition first,
//! stops at the first step that fails, and reports if it did nothing.

use crate::base::one_command::one_command;
use crate::base::plain::plain;
use crate::base::quote::quoted;
use crate::rbd::action::Target;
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

/// Returns the output of `--dry-run` for steps that only our own command makes safely: the steps as
/// comments, then that command, which runs if it would still make exactly these steps.
pub fn own_script(source: &str, steps: impl IntoIterator<Item = String>) -> String {
    let comment = |step: String| format!("# {}", plain(step.trim_start_matches("# ")));
    let own = format!("rbd-preflight {source} --yes");
    rechecked_script(source, steps.into_iter().map(comment).chain([own]))
}

/// Like `rechecked`, but for the output of `--dry-run`: the comments, then the guard and all steps
/// as one command. A script may run each line by itself, so no step has a line of its own.
pub fn rechecked_script(source: &str, lines: impl IntoIterator<Item = String>) -> String {
    let all: Vec<String> = lines.into_iter().collect();
    // Scripts that an earlier release has printed contain this ID, so it must not change.
    let guard = recheck(&format!("{source} --dry-run"), &all.join("\n"));
    let (mut lines, steps): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| it.starts_with('#'));
    if !steps.is_empty() {
        lines.push(one_command(&format!("{guard} && {}", steps.join(" && "))));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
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
    let status = target.rbd(&["status", &target.spec.image]).display();
    let is_closed = format!("{status} | grep -qx 'Watchers: none'");
    let conditions: Vec<String> = has_same_id(target).into_iter().chain([is_closed]).collect();
    only_if(&conditions, steps, "the image is in use, was replaced, or cannot be read")
}

/// Returns a shell test that the name still refers to the same image. `None` if the ID is unknown
/// or the image has none (format 1).
pub fn has_same_id(target: &Target) -> Option<String> {
    let id = target.id.as_ref().filter(|id| !id.is_empty())?;
    let info = target.rbd(&["info", &target.spec.image]).display();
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
}
