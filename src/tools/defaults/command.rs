//! `defaults`: shows the default features of new images. `--set` changes them in ceph.conf or in
//! the monitors' config database.

use crate::base::command::Command;
use crate::base::exit::{Exit, ExitCodeError};
use crate::base::plain::plain;
use crate::base::reading::{Failure, Reading};
use crate::change::ceph_conf::CONF;
use crate::change::quorum::{has_quorum, refuse};
use crate::change::steps::new_default::{MonitorDefault, NewDefault};
use crate::commands::cli::Defaults;
use crate::commands::confirm::confirm;
use crate::commands::show;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::conf::{difference, effective_setting, settings, with_global};
use crate::facts::krbd::KernelFacts;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::journal::{Intent, new_run_id};
use crate::rbd::default_features::DEFAULT_FEATURES_OPTION;
use crate::rbd::features::Features;
use crate::rbd::findings::Advice;
use crate::read::ceph::caps::admin;
use crate::read::ceph::monitors::{HeldOption, parse_features};
use crate::read::ceph::sharing::share;
use crate::read::krbd;
use crate::read::pve::connection::connection;
use crate::read::pve::node::node_name;
use crate::read::pve::storage;
use crate::read::settings::load_settings;
use crate::report::json::SCHEMA;
use crate::report::layout::lines;
use crate::sys::limited_read::{read_config, read_config_text};
use crate::sys::parallel::for_each;
use crate::sys::root::Root;
use crate::tools::defaults::change::set_default;
use crate::tools::defaults::diagnose::{UserDefaults, overruled, source, value};
use crate::tools::defaults::read::{in_file, read_defaults};
use crate::tools::defaults::report::{json, report};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::io::Write;
use std::time::Duration;

/// Shows the effective defaults, after changing them if `--set` is given.
pub fn show_or_set_defaults(root: &Root, options: &Defaults) -> Result<Exit> {
    let node = ThisNode::read(root)?;
    if let Some(wanted) = options.set {
        return set(&node, wanted, options);
    }
    if options.manner.dry_run || options.manner.yes {
        return Err(ExitCodeError::error(Exit::Usage, "--dry-run and --yes only work with --set"));
    }
    let defaults = node.look()?;
    let text = |width| report(&defaults, &node.kernel, width);
    show(options.manner.json, || json(&defaults, &node.kernel), text);
    let is_read = |place: &UserDefaults| matches!(place.effective(), (Reading::Known(_), None));
    Ok(if defaults.iter().all(is_read) { Exit::Ready } else { Exit::Error })
}

/// This node's kernel and its connections to Ceph clusters.
struct ThisNode<'a> {
    root: &'a Root,
    kernel: KernelFacts,
    limit: Duration,
    /// Each distinct connection, with the storages that use it and their pools.
    accesses: Vec<ClusterAccess>,
}

#[derive(Clone)]
struct ClusterAccess {
    connection: Connection,
    storages: Vec<String>,
    pools: Vec<String>,
}

impl<'a> ThisNode<'a> {
    fn read(root: &'a Root) -> Result<Self> {
        let name = node_name(root)?;
        let limit = load_settings(root)?.general().connect_timeout;
        let config = storage::load(root)?;
        let here: Vec<&RbdStorage> =
            config.rbd.iter().filter(|storage| storage.is_on(&name)).collect();
        let found =
            here.iter().map(|storage| connection(root, storage)).collect::<Result<Vec<_>, _>>()?;
        let shared = share(&found);
        let mut accesses: Vec<ClusterAccess> =
            shared.connections.into_iter().map(ClusterAccess::bare).collect();
        for (storage, access) in here.iter().zip(shared.of) {
            accesses[access].storages.push(storage.id.clone());
            if !accesses[access].pools.contains(&storage.pool) {
                accesses[access].pools.push(storage.pool.clone());
            }
        }
        if accesses.iter().all(|access| access.connection.mon_host.is_some()) {
            accesses.extend(admin(root).map(ClusterAccess::bare));
        }
        Ok(Self { root, kernel: krbd::gather(root), limit, accesses })
    }

    /// Queries all clusters in parallel.
    fn look(&self) -> Result<Vec<UserDefaults>, Failure> {
        for_each(&self.accesses, usize::MAX, |access| self.ask(access)).into_iter().collect()
    }

    fn ask(&self, access: &ClusterAccess) -> UserDefaults {
        let connection = access.connection.clone();
        let seen = read_defaults(&connection, &access.pools, self.limit);
        // Ceph's default, for a connection that names no config file.
        let conf = connection.conf.clone().unwrap_or_else(|| "/etc/ceph/ceph.conf".to_owned());
        let text = read_config(&conf).unwrap_or_default();
        let lines = settings(&String::from_utf8_lossy(&text), DEFAULT_FEATURES_OPTION);
        let source = source(&lines, &connection.user, &seen);
        UserDefaults { storages: access.storages.clone(), connection, conf, seen, source }
    }

    /// Returns the Ceph users that connect to the Ceph cluster managed by Proxmox VE.
    fn own_users(&self) -> Vec<String> {
        let own = self.accesses.iter().filter(|access| access.connection.mon_host.is_none());
        let mut users: Vec<String> =
            own.map(|access| access.connection.user.clone()).chain(["admin".to_owned()]).collect();
        users.sort_unstable();
        users.dedup();
        users
    }
}

impl ClusterAccess {
    fn bare(connection: Connection) -> Self {
        Self { connection, storages: Vec::new(), pools: Vec::new() }
    }
}

/// Sets the default features of new images. Asks for confirmation unless `--yes` is given.
fn set(node: &ThisNode<'_>, wanted: Features, options: &Defaults) -> Result<Exit> {
    ensure_can_set(node, wanted)?;
    let change = if options.mon { by_monitors(node, wanted)? } else { in_conf(node, wanted)? };
    let manner = &options.manner;
    let (text, made) = if let Some(change) = change {
        if manner.dry_run {
            let planned = || json!({ "state": "planned", "text": change.shown() });
            let json = || json!({ "schema": SCHEMA, "change": planned() });
            show(manner.json, json, |_| change.shown());
            return Ok(Exit::Ready);
        }
        confirm(manner.yes, || format!("This will be done:\n{}", change.shown()))?;
        change.make(node, wanted)?
    } else {
        ("Nothing to do: it is already set.".to_owned(), json!({ "state": "nothing" }))
    };
    let defaults = node.look()?;
    let json = || {
        let mut value = json(&defaults, &node.kernel);
        value["change"] = made;
        value
    };
    let text =
        |width| format!("{}\n{}", report(&defaults, &node.kernel, width), lines(&text, width));
    show(manner.json, json, text);
    Ok(Exit::Ready)
}

/// Fails unless this node's kernel supports the features and /etc/pve is writable.
fn ensure_can_set(node: &ThisNode<'_>, wanted: Features) -> Result<()> {
    match &node.kernel.supported {
        Reading::Known(supported) if supported.contains(wanted) => has_quorum(node.root),
        Reading::Known(supported) => {
            let release = &node.kernel.release;
            let lacking = wanted - *supported;
            refuse(format!("this node's kernel {release} cannot map images with {lacking}"))
        }
        Reading::Unknown(failure) => {
            refuse(format!("what the kernel can map is unknown: {failure}"))
        }
    }
}

fn in_conf(node: &ThisNode<'_>, wanted: Features) -> Result<Option<NewDefault>> {
    let file = node.root.path(CONF);
    let read_error = || format!("cannot read {CONF}: does this cluster have its own Ceph?");
    ensure!(
        file.symlink_metadata().with_context(read_error)?.is_file(),
        "{CONF} is not a regular file"
    );
    let old = read_config_text(&file).with_context(read_error)?;
    let lines = settings(&old, DEFAULT_FEATURES_OPTION);
    let users = node.own_users();
    for user in &users {
        if let Some(stronger) = overruled(&lines, user) {
            let number = stronger.line;
            let section = &stronger.section;
            return refuse(format!(
                "line {number} of {CONF}, in [{section}], sets it for client.{user} and overrides \
                    [global]: {}",
                Advice::RemoveStrongerLine.text()
            ));
        }
    }
    let path = file.to_string_lossy();
    let is_set = effective_setting(&lines, "admin")
        .is_some_and(|line| parse_features(&line.value) == Some(wanted));
    if is_set && verify_conf(&path, wanted, &users).is_ok() {
        return Ok(None);
    }
    let new = with_global(&old, DEFAULT_FEATURES_OPTION, &value(wanted));
    let mut trial =
        tempfile::NamedTempFile::new().context("cannot make a file to try the new text with")?;
    trial.write_all(new.as_bytes())?;
    verify_conf(&trial.path().to_string_lossy(), wanted, &users)
        .with_context(|| format!("nothing was changed: {CONF} would not work with the new line"))?;
    Ok(Some(NewDefault::File { file, old, new }))
}

/// Checks with librbd that this config file gives each user the wanted default features.
fn verify_conf(conf: &str, wanted: Features, users: &[String]) -> Result<()> {
    for user in users {
        let effective = in_file(Some(Some(conf)), user)?;
        ensure!(effective == wanted, "as client.{user}, Ceph would read it as {effective}");
    }
    Ok(())
}

fn by_monitors(node: &ThisNode<'_>, wanted: Features) -> Result<Option<NewDefault>> {
    let connection = admin(node.root).with_context(|| {
        format!("{CONF} or client.admin's keyring is missing: does this cluster have its own Ceph?")
    })?;
    let conf = connection.conf.clone().unwrap_or_default();
    let text = read_config_text(&conf).with_context(|| format!("cannot read {CONF}"))?;
    let lines = settings(&text, DEFAULT_FEATURES_OPTION);
    for user in node.own_users() {
        if let Some(strong) = effective_setting(&lines, &user) {
            let why = format!("line {} of {CONF} sets it, and overrides", strong.line);
            return refuse(why + " the monitors: leave --mon out");
        }
    }
    let held = read_defaults(&connection, &[], node.limit).cluster.take()?.held.take();
    let held = held.with_context(|| {
        format!("the monitors' value of {DEFAULT_FEATURES_OPTION} could not be read")
    })?;
    if let Some(specific) =
        held.iter().find(|held| held.section.starts_with("client") || !held.mask.is_empty())
    {
        let mask =
            if specific.mask.is_empty() { String::new() } else { format!("/{}", specific.mask) };
        let section = &specific.section;
        let remove = Command::words("ceph config rm")
            .names([&format!("{section}{mask}"), DEFAULT_FEATURES_OPTION]);
        let command = ClusterRoute::of(Some(&connection), true).display(remove);
        let remove = Advice::RemoveStrongerDefault { command }.text();
        return refuse(format!("the monitors have a more specific value for {section}: {remove}"));
    }
    let is_wanted =
        |held: &HeldOption| held.section == "global" && parse_features(&held.value) == Some(wanted);
    if held.iter().any(is_wanted) {
        return Ok(None);
    }
    let keyring = connection.keyring.unwrap_or_default();
    let value = value(wanted).replace(' ', "");
    Ok(Some(NewDefault::Monitors(MonitorDefault { conf, keyring, value })))
}

impl NewDefault {
    /// Returns the command, or a diff without context lines, because ceph.conf may contain keys.
    fn shown(&self) -> String {
        match self {
            Self::Monitors(default) => format!("{}\n", default.command().display()),
            Self::File { old, new, .. } => {
                let (line, removed, added) = difference(old, new);
                let marked = |mark: char, lines: Vec<&str>| {
                    lines.iter().map(|line| format!("{mark}{}\n", plain(line))).collect::<String>()
                };
                format!("{CONF}, line {line}:\n{}{}", marked('-', removed), marked('+', added))
            }
        }
    }

    /// Makes the change, journaled before and after. Returns the result as text and as JSON.
    fn make(&self, node: &ThisNode<'_>, wanted: Features) -> Result<(String, Value)> {
        let run = new_run_id();
        let backup = format!("{CONF}.rbd-preflight-{run}");
        let (before, command) = match self {
            Self::File { .. } => (
                json!({ "file": CONF, "backup": backup }),
                format!("rbd-preflight defaults --set {} --yes", value(wanted).replace(' ', "")),
            ),
            Self::Monitors(default) => (Value::Null, default.command().display()),
        };
        let intent = Intent {
            action: json!({ "change": "set-default-features", "features": wanted }),
            before,
            command: Some(command),
            ..Intent::default()
        };
        let verify = || self.verify(node, wanted, &backup);
        set_default(node.root, self, &run, intent, &backup, verify)?;
        let text = match self {
            Self::File { .. } => {
                format!("This was written to {CONF}; the previous file is {backup}.")
            }
            Self::Monitors(_) => "The monitors have this value now.".to_owned(),
        };
        Ok((text, json!({ "state": "done", "run": run, "text": self.shown() })))
    }

    /// Checks after the change that new images really get the wanted features.
    fn verify(&self, node: &ThisNode<'_>, wanted: Features, backup: &str) -> Result<()> {
        match self {
            Self::Monitors(default) => {
                let connection = admin(node.root).context("client.admin's keyring is missing")?;
                match read_defaults(&connection, &[], node.limit).cluster {
                    Reading::Known(cluster) if cluster.effective.known() == Some(&wanted) => Ok(()),
                    _ => bail!(
                        "`{}` succeeded, but new images do not get these \
                        features",
                        default.command().display()
                    ),
                }
            }
            Self::File { file, .. } => {
                verify_conf(&file.to_string_lossy(), wanted, &node.own_users()).with_context(|| {
                    format!("{CONF} was written; the previous file is kept as {backup}")
                })
            }
        }
    }
}
