//! Directs the `ceph` commands in advice to the cluster that they are about.
//!
//! Advice is written for the node's own Ceph, which a plain `ceph` reaches. For a storage with a
//! `monhost`, the same command would show or change the wrong cluster, so it gets options here.
//! So does a command for the node's own cluster, if the node has no /etc/ceph/ceph.conf for it.
//! Complete `rbd` commands are built with their storage's options in the first place.

use crate::base::command::Command;
use crate::base::quote::quoted;
use crate::diagnose::disk_of;
use crate::diagnose::finding::{Finding, Remedy};
use crate::facts::ceph::conf::DEFAULT_CONF;
use crate::facts::ceph::keyring::ADMIN;
use crate::facts::pve::connection::Connection;
use crate::facts::survey::{StorageFacts, Survey};
use crate::rbd::findings::{Advice, ShellLine};
use std::ffi::OsStr;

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

/// Subcommands of `rbd` that ask no cluster or already have their options.
const RBD_WITHOUT_NEED: [&str; 3] = ["device ", "unmap", "-"];

/// Stands in for a ceph.conf, because `ceph` does not run without one. `rbd` and `rados` do.
const EMPTY_CONF: &str = "/dev/null";

/// How the commands in advice reach a storage's cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterRoute<'a> {
    /// The connection, if the cluster is an external one.
    external: Option<&'a Connection>,
    /// The ceph.conf of the node's own cluster, if a plain `ceph` does not find it.
    own_conf: Option<&'a str>,
    /// Whether the connection works.
    is_reached: bool,
    /// Whether its user may run every command.
    is_administrator: bool,
}

impl<'a> ClusterRoute<'a> {
    /// Without a connection, commands stay as they are.
    pub fn of(connection: Option<&'a Connection>, is_reached: bool) -> Self {
        let external = connection.filter(|it| it.mon_host.is_some());
        let is_administrator = external.is_some_and(|it| it.user == ADMIN || it.keyring.is_none());
        let own = connection.filter(|it| it.mon_host.is_none());
        let own_conf = own.filter(|it| it.needs_conf_option).and_then(|it| it.conf.as_deref());
        Self { external, own_conf, is_reached, is_administrator }
    }

    /// Uses the connection whose user is known to have all rights, or else the storage's own.
    pub fn for_keys(administrator: Option<&'a Connection>, own: Option<&'a Connection>) -> Self {
        let route = Self::of(administrator.or(own), true);
        Self { is_administrator: route.is_administrator || administrator.is_some(), ..route }
    }

    /// Returns the options for a subcommand of `ceph`, and what else is needed to run it. Where the
    /// storage's key will not do, they only name the monitors: the command then works on that
    /// cluster's nodes, and is denied here.
    fn options(&self, subcommand: &str) -> (Vec<String>, Option<Advice>) {
        let is_one_of = |all: &[&str]| all.iter().any(|it| subcommand.starts_with(it));
        // `daemon` is run on a monitor's node.
        if let Some(conf) = self.own_conf
            && !is_one_of(&["daemon "])
        {
            return (vec!["-c".to_owned(), conf.to_owned()], None);
        }
        // A CephFS need not be in the cluster of the guest's disks.
        let Some(connection) = self.external.filter(|_| !is_one_of(&["fs "])) else {
            return (Vec::new(), None);
        };
        // `daemon` asks no monitor, and `mon dump` is advised to correct the monitors' addresses.
        // `-s` is advised to see the cluster from elsewhere.
        if is_one_of(&["daemon "]) || !self.is_reached && is_one_of(&["mon dump", "-s"]) {
            return (Vec::new(), Some(Advice::RunInExternalCluster));
        }
        // `auth get-key` is advised to replace the storage's keyring.
        let is_allowed = is_one_of(&OPEN_TO_STORAGE_USERS)
            || self.is_administrator && !is_one_of(&["auth get-key"]);
        let mut options = Vec::new();
        if self.is_reached && is_allowed {
            if connection.needs_conf_option && connection.conf.is_none() {
                options.extend(["-c".to_owned(), EMPTY_CONF.to_owned()]);
            }
            options.extend(connection.options());
            return (options, None);
        }
        if connection.needs_conf_option {
            // Ceph reads the first of these that exists. On that cluster's nodes, the default file
            // may say where the admin key is.
            options.extend(["-c".to_owned(), format!("{DEFAULT_CONF},{EMPTY_CONF}")]);
        }
        options.extend(["-m".to_owned(), connection.mon_host.clone().unwrap_or_default()]);
        (options, Some(Advice::AdministerExternalCluster))
    }

    /// Adds the options to each `ceph` command of a line. Returns what else they need.
    fn direct_line(&self, line: &mut ShellLine) -> Vec<Advice> {
        let direct = |Command { args, .. }: &mut Command| {
            let (options, need) = self.options(&args.join(OsStr::new(" ")).to_string_lossy());
            args.splice(..0, options.into_iter().map(Into::into));
            need
        };
        line.commands_mut().into_iter().filter(|it| it.program == "ceph").flat_map(direct).collect()
    }

    /// Returns a line as it is printed for this cluster.
    pub fn display(&self, line: impl Into<ShellLine>) -> String {
        let mut line = line.into();
        self.direct_line(&mut line);
        line.to_string()
    }

    /// Adds the options to the `ceph` commands of the lines, and to those that the text names
    /// between backticks. Returns what else is needed to run them, as sentences to append.
    pub fn direct(&self, text: &mut String, lines: &mut [ShellLine]) -> String {
        if self.external.is_none() && self.own_conf.is_none() {
            return String::new();
        }
        let mut needs: Vec<_> = lines.iter_mut().flat_map(|line| self.direct_line(line)).collect();
        let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
        for part in parts.iter_mut().skip(1).step_by(2) {
            if let Some(subcommand) = part.strip_prefix("ceph ") {
                let (options, need) = self.options(subcommand);
                *part = format!("{} {subcommand}", Command::new("ceph").args(options).display());
                needs.extend(need);
            } else if let Some(subcommand) = part.strip_prefix("rbd ")
                && let Some(conf) = self.own_conf
                && lacks_options(subcommand)
            {
                *part = format!("rbd -c {} {subcommand}", quoted(conf));
            }
        }
        *text = parts.join("`");
        let Some(connection) = self.external else { return String::new() };
        let for_ceph = needs.into_iter().max_by_key(|it| *it == Advice::RunInExternalCluster);
        let options = connection.options().iter().map(quoted).collect::<Vec<_>>().join(" ");
        let for_rbd = named(text, "rbd ").any(lacks_options);
        let for_rbd = for_rbd.then_some(Advice::ReachExternalCluster { options });
        for_ceph.iter().chain(&for_rbd).map(|advice| format!(". {}", advice.text())).collect()
    }
}

/// Whether a subcommand of `rbd` in a text is one that the reader completes, such as `rbd info`.
fn lacks_options(subcommand: &str) -> bool {
    !RBD_WITHOUT_NEED.iter().any(|it| subcommand.starts_with(it))
}

/// Returns the subcommands of a program that a text names between backticks.
fn named<'a>(text: &'a str, program: &'a str) -> impl Iterator<Item = &'a str> {
    text.split('`').skip(1).step_by(2).filter_map(move |part| part.strip_prefix(program))
}

/// Directs a finding's advice to the cluster of its disk, its storages, or else its guest.
pub(crate) fn direct_advice(survey: &Survey, finding: &mut Finding) {
    let meant =
        disk_of(survey, finding).map(|disk| &disk.disk.storage).or(finding.storages.first());
    let is_meant = |storage: &&StorageFacts| meant.is_none_or(|id| *id == storage.section.id);
    let mut storages = survey.storages.values().filter(is_meant);
    let Some(storage) = storages.next() else { return };
    let Remedy { text, commands, .. } = &mut finding.remedy;
    let is_reached = survey.clusters.get(storage.cluster).is_some_and(|it| it.known().is_some());
    if storages.all(|other| other.connection.mon_host == storage.connection.mon_host) {
        let remarks =
            ClusterRoute::of(Some(&storage.connection), is_reached).direct(text, commands);
        *text += &remarks;
    } else if named(text, "ceph ").next().is_some() {
        *text += &format!(". {}", Advice::ChooseCluster.text());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::findings::guard::rechecked;

    fn far(user: &str) -> Connection {
        let (mon_host, keyring) = (Some("127.0.0.9".to_owned()), Some("k".to_owned()));
        Connection { conf: None, mon_host, user: user.to_owned(), keyring, ..Connection::default() }
    }

    fn directed(line: ShellLine, connection: &Connection) -> String {
        ClusterRoute::of(Some(connection), true).display(line)
    }

    #[test]
    fn only_ceph_gets_options_and_only_for_an_external_cluster() {
        let get_key = Command::words("ceph auth get-key a");
        for (line, marked) in [
            (Command::words("ceph osd unpause").into(), "ceph @osd unpause"),
            (ShellLine::Within("key=$(", get_key, ")".into()), "key=$(ceph @auth get-key a)"),
            (Command::words("rbd -p ceph rm").arg("; ceph a").into(), "rbd -p ceph rm '; ceph a'"),
            (Command::words("ceph daemon mon.a mon_status").into(), "ceph daemon mon.a mon_status"),
        ] {
            assert_eq!(directed(line.clone(), &far("vms")), marked.replace('@', "-m 127.0.0.9 "));
            let own = Connection { mon_host: None, ..far("vms") };
            assert_eq!(directed(line, &own), marked.replace('@', ""));
        }
    }

    #[test]
    fn the_storages_key_is_used_where_it_will_do() {
        for (user, is_reached, command, has_key) in [
            ("admin", true, "ceph osd unpause", true),
            ("admin", false, "ceph osd unpause", false),
            ("admin", true, "ceph auth get-key a", false),
            ("vms", true, "ceph osd unpause", false),
            ("vms", true, "ceph osd tree", true),
            ("vms", true, "ceph mon dump", true),
            ("vms", false, "ceph mon dump", false),
        ] {
            let connection = far(user);
            let route = ClusterRoute::of(Some(&connection), is_reached);
            let mut text = format!("ceph says (`{command}`)");
            let remarks = route.direct(&mut text, &mut []);
            assert_eq!(text.contains("--keyring k"), has_key, "{text}");
            assert_eq!(remarks.is_empty(), has_key, "{text}");
            let mut lines = [Command::words(command).into()];
            assert_eq!(route.direct(&mut String::new(), &mut lines), remarks);
            assert_eq!(text, format!("ceph says (`{}`)", lines[0]));
        }
        let boss = far("boss");
        let remove = Command::words("ceph auth rm a");
        assert!(ClusterRoute::for_keys(Some(&boss), None).display(remove).contains("client.boss"));
    }

    #[test]
    fn advice_for_one_cluster_does_not_confirm_that_for_another() {
        let steps = ["ceph auth rm a", "ceph auth rm b"].map(Command::words);
        let line = directed(ShellLine::rechecked("keys", steps), &far("vms"));
        let steps = ["a", "b"].map(|user| format!("ceph -m 127.0.0.9 auth rm {user}"));
        assert_eq!(line, rechecked("keys", steps));
    }
}
