//! The allowlist of read-only commands, which may be run without a permit.

use crate::base::command::Command;
use crate::sys::process::system::System;
use crate::sys::process::{Outcome, Runner};
use anyhow::{Result, bail};

/// The leading words of each read-only command, not counting connection options.
const READ_ONLY_COMMANDS: [&str; 18] = [
    "ceph-conf --lookup",
    "corosync-quorumtool -s",
    "ip -j route get",
    "ls -d",
    "modprobe --dry-run",
    "ping -n -q",
    "pvesh get",
    "pvesm path",
    "rados listomapvals",
    "rados listwatchers",
    "rbd --version",
    "rbd info",
    "rbd ls",
    "ssh rbd-preflight check --here",
    "ssh rbd-preflight keys --here",
    "systemctl is-system-running",
    "systemctl show",
    "timedatectl show",
];
/// The connection options of Ceph's tools. Each takes a value.
const CEPH_OPTIONS: [&str; 7] =
    ["-p", "--namespace", "-c", "-m", "--auth_client_required", "-n", "--keyring"];

/// Runs a read-only command. Any other command needs a permit and is run by `change`.
///
/// # Errors
/// The command is not on the allowlist, or cannot be run.
pub fn ask(command: &Command) -> Result<Outcome> {
    if !is_reading(command) {
        bail!("`{}` may change something, and was not run", command.display());
    }
    System.run(command)
}

fn is_reading(command: &Command) -> bool {
    let arguments: Vec<_> = command.args.iter().map(|word| word.to_string_lossy()).collect();
    let arguments: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
    let program = command.program.as_str();
    let words = match program {
        "rbd" | "rados" | "ceph-conf" => after(&CEPH_OPTIONS, &arguments),
        "ssh" => match after(&["-e", "-o"], &arguments) {
            // These words are interpreted by a shell on the remote node.
            [_host, words @ ..] if words.iter().all(|word| is_plain(word)) => words,
            _ => return false,
        },
        _ => &arguments,
    };
    READ_ONLY_COMMANDS.iter().any(|reading| {
        let reading: Vec<&str> = reading.split(' ').collect();
        reading[0] == program && words.starts_with(&reading[1..])
    })
}

/// Skips the leading `options` and their values. The subcommand has to be found by position,
/// because an image may be named `info`.
fn after<'a>(options: &[&str], arguments: &'a [&'a str]) -> &'a [&'a str] {
    match arguments {
        [option, _value, rest @ ..] if options.contains(option) => after(options, rest),
        _ => arguments,
    }
}

fn is_plain(word: &str) -> bool {
    word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_may_change_something_is_not_run() {
        let reading = Command::new("rbd").args(["-p", "rbd", "info", "vm-1-disk-0"]);
        let changing = Command::new("rbd").args(["-p", "rbd", "rm", "vm-1-disk-0"]);
        assert!(is_reading(&reading) && !is_reading(&changing));
        let hidden = Command::new("rbd").args(["-p", "rbd", "feature", "disable", "info"]);
        assert!(!is_reading(&hidden), "the image is called `info`");
        assert!(is_reading(&Command::new("rbd").arg("--version")));
        let refusal = ask(&Command::new("true")).unwrap_err().to_string();
        assert_eq!(refusal, "`true` may change something, and was not run");
    }

    #[test]
    fn a_word_that_reads_counts_only_in_its_place() {
        let is_reading = |line: &&str| {
            let mut words = line.split(' ');
            is_reading(&Command::new(words.next().unwrap()).args(words))
        };
        let reading = [
            "rados -p rbd --namespace a -n client.admin listwatchers rbd_header.1",
            "ssh -e none -o BatchMode=yes root@127.0.0.2 rbd-preflight keys --here",
            "ssh -e none root@127.0.0.2 rbd-preflight check --here --json --deadline 9",
            "ceph-conf -c ceph.conf --lookup fsid",
            "ip -j route get 127.0.0.2",
            "pvesh get /cluster/tasks",
        ];
        assert_eq!(reading.into_iter().filter(is_reading).collect::<Vec<_>>(), reading);
        let changing = [
            "rbd --no-progress rm info",
            "pvesh delete /nodes/localhost/qemu/100 --comment get",
            "ip link del get",
            "systemctl stop pve-cluster is-system-running",
            "ssh root@127.0.0.2 rbd rm vm-100-disk-0 --here",
            "ssh root@127.0.0.2 rbd-preflight keys --here ;reboot",
        ];
        assert_eq!(changing.into_iter().filter(is_reading).collect::<Vec<_>>(), [""; 0]);
    }
}
