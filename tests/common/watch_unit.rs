//! The rights of the watcher's systemd unit, and the drop-ins that docs/monitoring.md offers for
//! it. A test that ran the watcher as plain root would see more than the service does.

use std::process::Command;

/// Words by which [`drop_in`] finds the drop-ins.
pub const RESUMES: &str = "RBD_PREFLIGHT_RESUME";
pub const SEES_QEMUS_CLIENTS: &str = "[Service]\nCapabilityBoundingSet";

/// Returns the drop-in of docs/monitoring.md that contains `words`.
pub fn drop_in(words: &str) -> &'static str {
    let blocks = include_str!("../../docs/monitoring.md").split("```ini").skip(1);
    let mut blocks = blocks.map(|block| block.split("```").next().unwrap());
    blocks.find(|block| block.contains(words)).unwrap()
}

/// Returns the option with which `setpriv` keeps only the capabilities of the unit and a drop-in.
pub fn bounding_set(drop_in: &str) -> String {
    let unit = include_str!("../../packaging/rbd-preflight-watch.service");
    let lines = unit.lines().chain(drop_in.lines());
    let sets = lines.filter_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let names = sets.flat_map(str::split_whitespace).map(|name| name.replace("CAP_", ",+"));
    format!("--bounding-set=-all{}", names.collect::<String>().to_lowercase())
}

/// Limits a command to the capabilities of the unit and a drop-in, which may be empty.
pub fn with_rights_of_the_unit(watch: &Command, drop_in: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.arg(bounding_set(drop_in)).arg(watch.get_program()).args(watch.get_args());
    for (name, value) in watch.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Returns a limit that the unit sets, such as `TasksMax`. Memory is in MiB.
pub fn limit(name: &str) -> Option<u64> {
    let unit = include_str!("../../packaging/rbd-preflight-watch.service");
    let value = unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim_end_matches('M').parse().unwrap())
}
