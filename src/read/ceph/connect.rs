//! Configures a librados client for a storage and connects it to the cluster.

use crate::base::command::Command;
use crate::base::reading::{Errno, Failure, OrFailure, Origin};
use crate::base::secret::has_key;
use crate::facts::ceph::cluster::REFUSED;
use crate::facts::ceph::conf::{DEFAULT_CONF, first_odd_character};
use crate::facts::ceph::mon_probe::{MonProbe, remaining_majority};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::deadline::spawn_worker;
use crate::read::ceph::fatal_options::refuse_fatal_options;
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::mon_list::{endpoints, resolve_monitors};
use crate::read::ceph::mon_probe::{PROBE_TIMEOUT, probe_monitor};
use crate::sys::limited_read::read_config;
use crate::sys::parallel::for_each;
use crate::sys::process::{self, Status};
use libc::{EACCES, EINVAL, ENOENT, ENOTDIR};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

/// The client's authentication method: `cephx` or `none`. Ceph 16 to 20 all accept this option,
/// also on the `rbd` command line (`src/common/options/global.yaml.in`).
pub(crate) const AUTHENTICATION: &str = "auth_client_required";

/// Turns off what a short-lived client does not need, and logging that would mix with our output.
/// See `doc/rados/configuration/{ceph-conf,log-and-debug}`, `doc/rbd/rbd-config-ref`.
const QUIET: [(&str, &str); 17] = [
    ("log_file", ""),
    ("log_to_stderr", "false"),
    ("err_to_stderr", "false"),
    ("log_to_syslog", "false"),
    ("err_to_syslog", "false"),
    ("log_to_journald", "false"),
    ("err_to_journald", "false"),
    ("log_to_graylog", "false"),
    ("err_to_graylog", "false"),
    // The in-memory crash log is never written out, and it slows down every request.
    ("debug_ms", "0/0"),
    ("debug_monc", "0/0"),
    ("debug_auth", "0/0"),
    ("debug_objecter", "0/0"),
    ("debug_rbd", "0/0"),
    ("admin_socket", ""),
    ("rbd_cache", "false"),
    ("rbd_tracing", "false"),
];

/// The options that bound Ceph's own calls, in whole seconds.
const TIMEOUTS: [&str; 3] =
    ["client_mount_timeout", "rados_mon_op_timeout", "rados_osd_op_timeout"];

/// Connects as Proxmox VE does (`PVE::CephConfig::ceph_connect_option`), with every Ceph call
/// bounded by `deadline`. Errno 2: no keyring; 13 or 1: wrong key; 110: no answer. A failure before
/// any monitor is contacted has an [`Origin`] other than `Outside`.
pub fn connect(connection: &Connection, deadline: Duration) -> Result<Arc<Cluster>, Failure> {
    let cluster = create_client(connection, deadline)?;
    log_in(cluster, connection, deadline).map(Arc::new)
}

/// Returns a client that is ready to connect, unless one of its files would crash this process.
fn create_client(connection: &Connection, deadline: Duration) -> Result<Cluster, Failure> {
    refuse_fatal_conf(connection.conf.as_deref())?;
    if let Some(keyring) = &connection.keyring {
        refuse_fatal_text(keyring, Origin::Keyring)?;
    }
    let cluster = Cluster::create(&connection.user)?;
    configure(&cluster, connection, deadline)?;
    refuse_fatal_options(&cluster, connection, connection.conf.as_deref().unwrap_or(DEFAULT_CONF))?;
    // ceph.conf and Ceph's defaults can name further files with keys. librados loads them while it
    // is being configured, so this check names a huge one but cannot keep it out of memory.
    for option in ["keyring", "keyfile"] {
        refuse_too_large(&cluster.option(option).unwrap_or_default())?;
    }
    if connection.offers_key() && connection.keyring.is_none() {
        let named = cluster.option("keyring").unwrap_or_default();
        if let Some(keyring) = named.split([',', ';', ' ']).find(|path| Path::new(path).exists()) {
            refuse_fatal_text(keyring, Origin::Keyring)?;
        }
    }
    Ok(cluster)
}

/// How long a login may take before the monitors are probed. A healthy one takes milliseconds.
const SLOW_LOGIN: Duration = Duration::from_secs(1);

/// Connects a configured client.
///
/// librados asks several monitors at once, and reports a rejection only when all of them have
/// answered (`MonClient::handle_auth_bad_method`). While one is down, a wrong key therefore ends in
/// a timeout. So if the login is slow, the remaining monitors are asked meanwhile. Only their
/// rejection counts, and the login never waits for them. A client that is left behind ends with its
/// own timeout.
fn log_in(
    cluster: Cluster,
    connection: &Connection,
    deadline: Duration,
) -> Result<Cluster, Failure> {
    let what = format!("connect to {}", describe_connection(connection));
    let mon_host = cluster.option("mon_host").unwrap_or_default();
    let overriding = cluster.option("mon_host_override").unwrap_or_default();
    // librados fails in the same way on such a list, but first prints it.
    if has_key(if overriding.is_empty() { &mon_host } else { &overriding }) {
        return Err(Failure::errno(what, EINVAL));
    }
    let (sender, answers) = channel();
    let of_login = sender.clone();
    spawn_worker(move || drop(of_login.send(cluster.connect().map(|()| cluster))))?;
    if let Ok(answer) = answers.recv_timeout(SLOW_LOGIN) {
        return answer.or_failure(what);
    }
    let connection = connection.clone();
    // Without this thread, the login still gives its own answer.
    let _ = spawn_worker(move || {
        if let Some(errno) = rejection_by_remaining(&connection, &mon_host, deadline) {
            let _ = sender.send(Err(errno));
        }
    });
    match answers.recv() {
        Ok(answer) => answer.or_failure(what),
        Err(_) => Err(Failure::new(what, "the login ended without an answer").on(Origin::Own)),
    }
}

/// Returns the errno with which the other monitors reject the user, if a minority is down.
fn rejection_by_remaining(
    connection: &Connection,
    mon_host: &str,
    deadline: Duration,
) -> Option<Errno> {
    let probe = |(address, protocol)| probe_monitor(address, protocol, PROBE_TIMEOUT);
    let probes = for_each(endpoints(&resolve_monitors(mon_host)), usize::MAX, probe);
    let probes: Result<Vec<MonProbe>, Failure> = probes.into_iter().collect();
    let remaining = remaining_majority(&probes.ok()?)?;
    let cluster = create_client(connection, deadline).ok()?;
    cluster.set("mon_host", &remaining).ok()?;
    cluster.connect().err().filter(|errno| REFUSED.contains(errno))
}

/// The timeout for `ceph-conf`.
const CEPH_CONF_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the ceph.conf that Ceph reads if it is given none.
pub(super) fn default_conf_path() -> String {
    std::env::var("CEPH_CONF").unwrap_or_else(|_| DEFAULT_CONF.to_owned())
}

/// Rejects a ceph.conf that would crash this process. `None` means Ceph's default file.
pub fn refuse_fatal_conf(path: Option<&str>) -> Result<(), Failure> {
    let path = &path.map_or_else(default_conf_path, str::to_owned);
    refuse_too_large(path)?;
    refuse_fatal_text(path, Origin::Conf)
}

/// Reads a file that librados reads without any limit. `None` if it cannot be read, which librados
/// then reports.
fn read_unless_too_large(path: &str) -> Result<Option<Vec<u8>>, Failure> {
    match read_config(path) {
        // The limit is ours, so this says nothing about whether the guest can start.
        Err(error) if error.kind() == ErrorKind::FileTooLarge => {
            Err(Failure::path("read", path, &error).on(Origin::Own))
        }
        text => Ok(text.ok()),
    }
}

/// Checks the size of the file that Ceph takes from a list of paths: the first that can be read.
fn refuse_too_large(paths: &str) -> Result<(), Failure> {
    let mut files = paths.split([',', ';', ' ']).map(read_unless_too_large);
    files.find_map(Result::transpose).transpose().map(drop)
}

/// Rejects a ceph.conf or keyring that would crash this process. Some Ceph builds abort on a
/// non-ASCII character (SIGABRT, an assertion in the parser). Such a file is therefore tested first
/// with `ceph-conf`, which has the same parser. The failure names the line and the character. Its
/// origin is `Origin::Own` if `ceph-conf` cannot be run.
fn refuse_fatal_text(path: &str, origin: Origin) -> Result<(), Failure> {
    let odd = read_unless_too_large(path)?.and_then(|text| first_odd_character(&text));
    let Some((line, why)) = odd else { return Ok(()) };
    let refused = |rest: &str, origin| {
        let message = format!("line {line}: {why}{rest}");
        Err(Failure::new(format!("read {path}"), message).on(origin))
    };
    let read = Command::new("ceph-conf")
        .args(["-c", path, "--lookup", "fsid"])
        .deadline(CEPH_CONF_TIMEOUT);
    match process::ask(&read) {
        Ok(outcome) if matches!(outcome.status, Status::Signal(_)) => {
            refused("; Ceph's programs on this node abort there", origin)
        }
        Ok(_) => Ok(()),
        Err(_) => {
            refused("; `ceph-conf` cannot be run to see whether Ceph reads that", Origin::Own)
        }
    }
}

/// Describes a connection for messages: user, ceph.conf, monitors and keyring.
pub fn describe_connection(connection: &Connection) -> String {
    let Connection { conf, mon_host, user, keyring, .. } = connection;
    let mut words = format!("Ceph as client.{user}");
    for (label, value) in [("conf", conf), ("monitors", mon_host), ("keyring", keyring)] {
        if let Some(value) = value {
            words.push_str(&format!(", {label} {value}"));
        }
    }
    words
}

/// Configures a client as Proxmox VE does. Only options that select the cluster or the identity are
/// required. Others are skipped if this Ceph release rejects them.
fn configure(
    cluster: &Cluster,
    connection: &Connection,
    deadline: Duration,
) -> Result<(), Failure> {
    read_conf(cluster, connection)?;
    let place = describe_connection(connection);
    let set = |option: &str, value: &str| {
        cluster.set(option, value).or_failure(format_args!("set {option} = {value} for {place}"))
    };
    let require =
        |option: &str, value: &str| set(option, value).map_err(|failure| failure.on(Origin::Own));
    let try_set = |option: &str, value: &str| {
        set(option, value).unwrap_or_else(|failure| log::debug!("{failure}"));
    };
    // Silence logging first: once the keyring is set, Ceph may log errors that quote the key.
    for (option, value) in QUIET {
        try_set(option, value);
    }
    if let Some(monitors) = &connection.mon_host {
        require("mon_host", monitors)?;
    }
    if let Some(keyring) = &connection.keyring {
        require("keyring", keyring)?;
    }
    // The option that Proxmox VE uses, `auth_supported`, was removed in 20.2.4.
    match connection.authentication() {
        // This is the default in every release.
        Some(method @ "cephx") => try_set(AUTHENTICATION, method),
        Some(method) => require(AUTHENTICATION, method)?,
        None => {}
    }
    for option in TIMEOUTS {
        try_set(option, &ceph_call_timeout(deadline).as_secs().to_string());
    }
    Ok(())
}

/// The timeout for one Ceph call, in whole seconds. It is shorter than the overall deadline so that
/// Ceph itself reports an unresponsive cluster, which our clock cannot distinguish from a slow
/// node. Never 0, which would disable the timeout.
fn ceph_call_timeout(deadline: Duration) -> Duration {
    Duration::from_secs((deadline * 3 / 4).as_secs().max(1))
}

fn read_conf(cluster: &Cluster, connection: &Connection) -> Result<(), Failure> {
    let Some(conf) = &connection.conf else {
        // Like QEMU when given only monitors, read Ceph's default file if that is possible.
        let _ = cluster.read_conf(None);
        return Ok(());
    };
    cluster.read_conf(Some(conf)).map_err(|errno| {
        // Any other errno is a resource limit of this process.
        let of_file = [ENOENT, ENOTDIR, EACCES, EINVAL].contains(&errno);
        let origin = if of_file { Origin::Conf } else { Origin::Own };
        Failure::errno(format!("read {conf}"), errno).on(origin)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_names_files_and_never_their_content() {
        let connection = Connection {
            conf: Some("/etc/pve/ceph.conf".to_owned()),
            mon_host: None,
            user: "admin".to_owned(),
            keyring: Some("/etc/pve/priv/ceph/vms.keyring".to_owned()),
            ..Connection::default()
        };
        let expected =
            "Ceph as client.admin, conf /etc/pve/ceph.conf, keyring /etc/pve/priv/ceph/vms.keyring";
        assert_eq!(describe_connection(&connection), expected);
    }
}
