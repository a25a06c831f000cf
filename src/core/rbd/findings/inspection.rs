//! Descriptions of read-only diagnostic commands. A report prints one above each such command,
//! because a bare command below the steps is easily mistaken for the fix.

use crate::base::command::Command;
use crate::rbd::findings::ShellLine;

/// The leading words of each command, without `rbd`'s options, and what it shows.
const SHOWS: &[(&str, &str)] = &[
    ("ceph df", "how full the pools are"),
    ("ceph health detail", "what Ceph itself reports"),
    ("ceph osd blocklist ls", "the OSD blocklist"),
    ("ceph osd df", "how full the OSDs are"),
    ("ceph osd ok-to-stop", "whether the cluster can do without that OSD"),
    ("ceph osd tree", "which OSDs are up, and where they are"),
    ("getent ahosts", "whether the name resolves"),
    ("pct config", "the guest's config"),
    ("ping", "whether large packets get through"),
    ("pvecm status", "which nodes this one can reach"),
    ("qm config", "the guest's config"),
    ("rbd info", "which image that is"),
    ("rbd lock ls", "who owns the image's lock"),
    ("rbd snap ls", "all snapshots of the image"),
    ("rbd status", "which clients have the image open"),
];

/// Returns what a line shows; `None` if it may change something.
pub fn shows(line: &ShellLine) -> Option<&'static str> {
    let ShellLine::Command(Command { program, args, .. }) = line else { return None };
    // Each option before the subcommand has a value.
    let options = args.chunks(2).take_while(|pair| pair[0].as_encoded_bytes().starts_with(b"-"));
    let subcommand = &args[options.flatten().count()..];
    let is_it = |known: Command| known.program == *program && subcommand.starts_with(&known.args);
    SHOWS.iter().find(|(words, _)| is_it(Command::words(words))).map(|(_, shown)| *shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_that_changes_nothing_shows_something() {
        let line = |words| ShellLine::from(Command::words(words));
        let open = Some("which clients have the image open");
        assert_eq!(shows(&line("rbd -p vms -n client.vms status vm-516-disk-0")), open);
        for line in [
            line("rbd -p status trash restore 5e2c"),
            line("rbd -p vms lock rm status 1 client.4"),
            "rbd -p vms status a && rbd -p vms flatten a".to_owned().into(),
            line("ceph osd unpause"),
        ] {
            assert_eq!(shows(&line), None, "{line}");
        }
    }
}
