//! Finds values in a ceph.conf on which librados fails an assertion when it connects, which would
//! abort this process. Releases differ in what they accept, so a suspicious value is tried in a
//! child process first.

use crate::base::command::Command;
use crate::base::reading::{Failure, Origin};
use crate::facts::ceph::conf::{effective_setting, settings};
use crate::facts::ceph::mon_reachability::{entries, repeated_address};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::ffi::Cluster;
use crate::sys::limited_read::read_config_text;
use crate::sys::process::{self, Status};
use std::fs;
use std::time::Duration;

/// Ceph names the entries of a monitor list by one byte each, and asserts that the names differ
/// (`MonMap::add`).
const MOST_ENTRIES: usize = 256;
/// Where the kernel lists its RDMA devices.
const RDMA_DEVICES: &str = "/sys/class/infiniband";
/// The timeout for the child process.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Rejects the options of a client that has not connected yet, if librados would abort on them.
/// `conf` is the file that it has read.
pub fn refuse_fatal_options(
    cluster: &Cluster,
    connection: &Connection,
    conf: &str,
) -> Result<(), Failure> {
    // A client uses the first option of each pair that is set.
    let first_set = |options: [&'static str; 2]| {
        let value = |option| Some((option, cluster.option(option).ok()?));
        options.into_iter().filter_map(value).find(|(_, value)| !value.is_empty())
    };
    let messenger = first_set(["ms_public_type", "ms_type"]);
    if let Some((option, kind)) = messenger.as_ref().filter(|(_, kind)| kind.contains("rdma")) {
        // This stops no start, since the device may appear a moment later.
        if !fs::read_dir(RDMA_DEVICES).is_ok_and(|mut all| all.next().is_some()) {
            let why = format!(
                "`{option} = {kind}` needs an RDMA device, and this node has none: Ceph's programs \
                    and QEMU abort when they connect"
            );
            return Err(at_line(conf, connection, option, &why).on(Origin::Own));
        }
    }
    let monitors = first_set(["mon_host_override", "mon_host"]);
    let of_monitors = monitors.and_then(|(option, list)| Some((option, odd_list(option, &list)?)));
    let of_messenger =
        messenger.filter(|(_, kind)| kind != "async+posix" && !kind.contains("rdma"));
    let of_messenger = of_messenger
        .map(|(option, kind)| (option, format!("`{option} = {kind}` should be `async+posix`")));
    let Some((option, why)) = of_monitors.or(of_messenger) else { return Ok(()) };
    let (consequence, origin) = match aborts(connection) {
        Some(false) => return Ok(()),
        Some(true) => ("Ceph's programs on this node abort there", Origin::Conf),
        None => ("`rbd` cannot be run to see whether Ceph accepts that", Origin::Own),
    };
    Err(at_line(conf, connection, option, &format!("{why}; {consequence}")).on(origin))
}

/// Says what is suspicious about a list of monitors.
fn odd_list(option: &str, list: &str) -> Option<String> {
    if entries(list).len() > MOST_ENTRIES {
        return Some(format!("`{option}` has more than {MOST_ENTRIES} entries"));
    }
    Some(format!("`{option}` names {} twice", repeated_address(list)?))
}

/// Whether `rbd` aborts with this configuration, or `None` if that is unknown. Without a key it
/// gives up right after it has set up its monitors and its messenger.
fn aborts(connection: &Connection) -> Option<bool> {
    let keyless = Connection { keyring: Some("/nonexistent".to_owned()), ..connection.clone() };
    let trial = Command::new("rbd").args(keyless.options()).args(["ls"]).deadline(TRIAL_TIMEOUT);
    match process::ask(&trial).ok()?.status {
        Status::Exit(_) => Some(false),
        Status::Signal(libc::SIGABRT | libc::SIGSEGV) => Some(true),
        _ => None,
    }
}

fn at_line(path: &str, connection: &Connection, option: &str, why: &str) -> Failure {
    let lines = settings(&read_config_text(path).unwrap_or_default(), option);
    let line = effective_setting(&lines, &connection.user).map(|it| format!("line {}: ", it.line));
    Failure::new(format!("use {path}"), format!("{}{why}", line.unwrap_or_default()))
}
