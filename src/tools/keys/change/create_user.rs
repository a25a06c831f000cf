//! Creates a Ceph user.

use crate::base::reading::{Failure, OrFailure};
use crate::change::steps::key_step::KeyStep;
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::session::open_own;
use std::time::Duration;

/// Creates the user named in the permit, unless it exists.
///
/// # Errors
/// The monitors refuse, or do not answer in time.
pub fn create_user(
    permit: &Permit<KeyStep>,
    administrator: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let operation = format!("make a user through {}", describe_connection(administrator));
    let cluster = open_own(administrator, limit)?;
    // The reply contains the key, so it is discarded.
    cluster.change_by_monitors(permit).map(drop).or_failure(operation)
}
