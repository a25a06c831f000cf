//! Reads a cluster's default image features (`rbd_default_features`) and where they are set.

use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::pve::connection::Connection;
use crate::rbd::default_features::DEFAULT_FEATURES_OPTION;
use crate::rbd::features::Features;
use crate::read::ceph::connect::{describe_connection, refuse_fatal_conf};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::monitors::{self, HeldOption};
use crate::read::ceph::objects::own_value;
use crate::read::ceph::session;
use libc::ETIMEDOUT;
use std::sync::Arc;
use std::time::Duration;

/// The default features for one user of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultFeatures {
    /// librbd's built-in default.
    pub built_in: Reading<Features>,
    /// The value from ceph.conf alone, without the monitors.
    pub by_file: Reading<Features>,
    pub cluster: Reading<FromCluster>,
}

/// The values that need a connection to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FromCluster {
    pub fsid: String,
    /// The effective value: from ceph.conf, otherwise from the monitors.
    pub effective: Reading<Features>,
    /// The option's entries in the monitors' config database.
    pub held: Reading<Vec<HeldOption>>,
    /// Each requested pool's override (`rbd config pool set`), which takes precedence over the
    /// rest.
    pub pools: Vec<(String, Reading<Option<String>>)>,
}

/// Reads the defaults, including the overrides of `pools`. Returns within `deadline` plus at most a
/// second.
pub fn read_defaults(
    connection: &Connection,
    pools: &[String],
    deadline: Duration,
) -> DefaultFeatures {
    let built_in = in_file(None, &connection.user);
    let by_file = in_file(Some(connection.conf.as_deref()), &connection.user);
    let pools = pools.to_vec();
    let late = Failure::errno(
        format!("ask {} for {DEFAULT_FEATURES_OPTION}", describe_connection(connection)),
        ETIMEDOUT,
    );
    let cluster = session::ask(connection, deadline, late, move |cluster| ask(cluster, &pools));
    DefaultFeatures { built_in: built_in.into(), by_file: by_file.into(), cluster: cluster.into() }
}

/// The value that librbd derives from a ceph.conf for `client.USER`, without connecting.
/// `Some(None)` reads Ceph's default file if it exists; `None` reads no file.
pub fn in_file(conf: Option<Option<&str>>, user: &str) -> Result<Features, Failure> {
    let cluster = Cluster::create(user)?;
    if let Some(path) = conf {
        refuse_fatal_conf(path)?;
        let read = cluster.read_conf(path);
        if let Some(path) = path {
            read.or_failure(format_args!("read {path}"))?;
        }
    }
    monitors::read_default_features(&cluster)
}

fn ask(session: &Arc<Cluster>, pools: &[String]) -> Result<FromCluster, Failure> {
    let pools = pools.iter().map(|pool| (pool.clone(), of_pool(session, pool).into())).collect();
    Ok(FromCluster {
        fsid: session.fsid()?,
        effective: monitors::read_default_features(session).into(),
        held: monitors::read_held(session, DEFAULT_FEATURES_OPTION),
        pools,
    })
}

/// A pool's own value: an entry of its `rbd_info` (`librbd/api/Config.cc`).
fn of_pool(session: &Arc<Cluster>, pool: &str) -> Result<Option<String>, Failure> {
    let value = session
        .pool(pool, None)
        .and_then(|pool| own_value(&pool, "rbd_info", DEFAULT_FEATURES_OPTION));
    value.or_failure(format_args!("read the settings of the pool {pool}"))
}
