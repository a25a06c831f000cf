//! Directs the `ceph` commands in advice to the cluster that they are about.
//!
//! Advice is written for the node's own Ceph, which a plain `ceph` reaches. For a storage with a
//! `monhost`, the same command would show or change the wrong cluster, so it gets options here.
//! Complete `rbd` commands are built with their storage's options in the first place.

use crate::base::quote::quoted;
use crate::diagnose::finding::Finding;
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::connection::Connection;
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::Advice;
use crate::rbd::findings::guard::with_steps;

/// The subcommands in advice that a storage's user may run with `mon 'profile rbd'`.
pub const OPEN_TO_STORAGE_USERS: [&str; 8] = [
    "df",
    "fsid",
    "health detail",
    "mon dump",
    "osd blocklist ls",
    "osd dump",
    "osd pool ls",
    "osd tree",
];

/// Subcommands that ask no monitor, are about a CephFS, or already have their options.
const LEFT_AS_THEY_ARE: [&str; 4] = ["daemon ", "fs ", "-c ", "-m "];

/// Subcommands of `rbd` that ask no cluster or already have their options.
const RBD_WITHOUT_NEED: [&str; 3] = ["device ", "unmap", "-"];

/// A cluster that a plain `ceph` on this node does not reach.
#[derive(Debug, Clone, Copy)]
pub struct ExternalCluster<'a> {
    connection: &'a Connection,
    monitors: &'a str,
    /// Whether the connection works.
    is_reached: bool,
    /// Whether its user may run every command.
    is_administrator: bool,
}

/// Returns a shell line whose `ceph` commands reach the cluster of a working connection.
pub fn directed(line: &str, connection: &Connection) -> String {
    ExternalCluster::of(connection, true).map_or_else(|| line.to_owned(), |it| it.line(line))
}

/// Like [`directed`], for a connection whose user is known to have all rights.
pub fn directed_as_administrator(line: &str, connection: &Connection) -> String {
    let direct = |cluster| ExternalCluster { is_administrator: true, ..cluster }.line(line);
    ExternalCluster::of(connection, true).map_or_else(|| line.to_owned(), direct)
}

impl<'a> ExternalCluster<'a> {
    /// Returns `None` for the node's own cluster.
    pub fn of(connection: &'a Connection, is_reached: bool) -> Option<Self> {
        let is_administrator = connection.user == ADMIN || connection.keyring.is_none();
        let monitors = connection.mon_host.as_deref()?;
        Some(Self { connection, monitors, is_reached, is_administrator })
    }

    fn storage_options(&self) -> String {
        self.connection.options().iter().map(quoted).collect::<Vec<_>>().join(" ")
    }

    /// Returns the options for a subcommand. Where the storage's key will not do, they only name
    /// the monitors: the command then works on that cluster's nodes, and is denied here.
    fn options(&self, subcommand: &str) -> Option<String> {
        let is_one_of = |all: &[&str]| all.iter().any(|it| subcommand.starts_with(it));
        // `mon dump` is advised to correct the monitors' addresses.
        if is_one_of(&LEFT_AS_THEY_ARE) || !self.is_reached && is_one_of(&["mon dump"]) {
            return None;
        }
        // `auth get-key` is advised to replace the storage's keyring.
        let is_allowed = is_one_of(&OPEN_TO_STORAGE_USERS)
            || self.is_administrator && !is_one_of(&["auth get-key"]);
        Some(match self.is_reached && is_allowed {
            true => self.storage_options(),
            false => format!("-m {}", quoted(self.monitors)),
        })
    }

    /// Adds the options to each `ceph` command of a shell line.
    pub fn line(&self, line: &str) -> String {
        with_steps(line, |steps| {
            let mut directed = steps.to_owned();
            for at in subcommands(steps).into_iter().rev() {
                if let Some(options) = self.options(&steps[at..]) {
                    directed.insert_str(at, &format!("{options} "));
                }
            }
            directed
        })
    }

    /// Adds the options to each `ceph` command between backticks.
    pub fn text(&self, text: &str) -> String {
        let direct = |(index, part): (usize, &str)| {
            if index % 2 == 1 { self.line(part) } else { part.into() }
        };
        text.split('`').enumerate().map(direct).collect::<Vec<_>>().join("`")
    }

    /// Says what else is needed to run the commands of a directed text and its shell lines.
    pub fn remarks(&self, text: &str, lines: &[String]) -> Vec<String> {
        let all = || in_backticks(text).chain(lines.iter().map(String::as_str));
        let options = self.storage_options();
        let keyless: Vec<&str> = all()
            .flat_map(|line| subcommands(line).into_iter().map(move |at| &line[at..]))
            .filter(|rest| !rest.starts_with(&options) && !rest.starts_with("fs "))
            .collect();
        let for_ceph =
            keyless.first().map(|_| match keyless.iter().all(|it| it.starts_with("-m ")) {
                true => Advice::AdministerExternalCluster,
                false => Advice::RunInExternalCluster,
            });
        // Texts name `rbd` commands that the reader completes, such as `rbd info`.
        let lacks_options = |rest: &str| !RBD_WITHOUT_NEED.iter().any(|it| rest.starts_with(it));
        let for_rbd = all().filter_map(|line| line.strip_prefix("rbd ")).any(lacks_options);
        let for_rbd = for_rbd.then_some(Advice::ReachExternalCluster { options });
        for_ceph.iter().chain(&for_rbd).map(Advice::text).collect()
    }
}

fn in_backticks(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the offset of the first argument of each `ceph` command in a shell line.
fn subcommands(line: &str) -> Vec<usize> {
    const PROGRAM: &str = "ceph ";
    const BEFORE_COMMAND: [&str; 6] = ["&& ", "| ", "; ", "(", "; then ", "; else "];
    let mut found = Vec::new();
    // Within quotes: whether a backslash escapes there, as it does in `$'…'`.
    let mut quote = None;
    let mut characters = line.char_indices();
    while let Some((at, character)) = characters.next() {
        let (before, rest) = line.split_at(at);
        match (quote, character) {
            (None | Some(true), '\\') => _ = characters.next(),
            (None, '\'') => quote = Some(before.ends_with('$')),
            (Some(_), '\'') => quote = None,
            (None, _) if rest.starts_with(PROGRAM) => {
                let is_program = ["", "if "].contains(&before)
                    || BEFORE_COMMAND.iter().any(|it| before.ends_with(it));
                found.extend(is_program.then_some(at + PROGRAM.len()));
            }
            _ => {}
        }
    }
    found
}

/// Directs a finding's advice to the cluster of its disk, its storages, or else its guest.
pub(super) fn direct_advice(survey: &Survey, finding: &mut Finding) {
    let disk = survey.disks.iter().find(|disk| Some(&disk.disk.key) == finding.disk.as_ref());
    let named = disk.map(|disk| &disk.disk.storage).or(finding.storages.first());
    let is_meant = |storage: &&StorageFacts| named.is_none_or(|id| *id == storage.section.id);
    let mut storages = survey.storages.values().filter(is_meant);
    let Some(storage) = storages.next() else { return };
    let remedy = &mut finding.remedy;
    let mut remarks = Vec::new();
    let is_reached = survey.clusters.get(storage.cluster).is_some_and(|it| it.known().is_some());
    if storages.any(|other| other.connection.mon_host != storage.connection.mon_host) {
        let names_ceph = in_backticks(&remedy.text).any(|line| !subcommands(line).is_empty());
        remarks.extend(names_ceph.then(|| Advice::ChooseCluster.text()));
    } else if let Some(cluster) = ExternalCluster::of(&storage.connection, is_reached) {
        remedy.text = cluster.text(&remedy.text);
        remedy.commands.iter_mut().for_each(|line| *line = cluster.line(line));
        remarks = cluster.remarks(&remedy.text, &remedy.commands);
    }
    remedy.text.extend(remarks.iter().map(|remark| format!(". {remark}")));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::findings::guard::rechecked;

    fn far(user: &str) -> Connection {
        let (mon_host, keyring) = (Some("127.0.0.9".to_owned()), Some("k".to_owned()));
        Connection { conf: None, mon_host, user: user.to_owned(), keyring }
    }

    #[test]
    fn only_a_program_gets_options_and_only_once() {
        for marked in [
            "ceph @osd unpause && ceph @osd in 1",
            "key=$(ceph @auth get-key a) && (echo; ceph @auth get a)",
            "if ceph @a | ceph @b; then ceph @c; else ceph @d; fi",
            r"rbd -p ceph rm '; ceph a'\''; ceph b' $'\'; ceph c' '\'; ceph @d",
            "ceph daemon mon.a mon_status",
        ] {
            let (line, expected) = (marked.replace('@', ""), marked.replace('@', "-m 127.0.0.9 "));
            assert_eq!(directed(&line, &far("vms")), expected);
            assert_eq!(directed(&expected, &far("vms")), expected);
            assert_eq!(directed(&line, &Connection { mon_host: None, ..far("vms") }), line);
        }
    }

    #[test]
    fn the_storages_key_is_used_where_it_will_do() {
        for (user, is_reached, command, has_key) in [
            ("admin", true, "osd unpause", true),
            ("admin", false, "osd unpause", false),
            ("admin", true, "auth get-key a", false),
            ("vms", true, "osd unpause", false),
            ("vms", true, "osd tree", true),
            ("vms", true, "mon dump", true),
            ("vms", false, "mon dump", false),
        ] {
            let connection = far(user);
            let cluster = ExternalCluster::of(&connection, is_reached).unwrap();
            let text = cluster.text(&format!("ceph says (`ceph {command}`)"));
            assert_eq!(text.contains("--keyring k"), has_key, "{text}");
            assert_eq!(cluster.remarks(&text, &[]).is_empty(), has_key, "{text}");
            assert!(text.starts_with("ceph says"), "{text}");
        }
        assert!(directed_as_administrator("ceph auth rm a", &far("boss")).contains("client.boss"));
    }

    #[test]
    fn advice_for_one_cluster_does_not_confirm_that_for_another() {
        let guarded = |step: &str| rechecked("keys", [step.to_owned()]);
        let line = directed(&guarded("ceph auth rm a"), &far("vms"));
        assert_eq!(line, guarded("ceph -m 127.0.0.9 auth rm a"));
    }
}
