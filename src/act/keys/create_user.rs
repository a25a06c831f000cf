//! Makes a user of Ceph's.

use crate::journal::permit::Permit;
use crate::observe::ceph::connect::place;
use crate::observe::ceph::session::open_own;
use crate::observe::pve::connection::Connection;
use crate::plan::renewal::KeyStep;
use crate::sys::reading::{Failure, OrFailure};
use std::time::Duration;

/// Makes the user of the step, or finds the one that is there.
///
/// # Errors
/// The monitors refuse, or do not answer in time.
pub fn create_user(
    permit: &Permit<KeyStep>,
    administrator: &Connection,
    limit: Duration,
) -> Result<(), Failure> {
    let what = format!("make a user through {}", place(administrator));
    let cluster = open_own(administrator, limit)?;
    // The answer has the key, so it is dropped.
    cluster.change_by_monitors(permit).map(drop).or_failure(what)
}
