//! Sets the default features of new images, in ceph.conf or the monitors' config database.

use crate::change::ceph_conf::{self, CONF};
use crate::change::permitted::{back_up_config, run_command, write_config};
use crate::change::quorum::has_quorum;
use crate::change::steps::new_default::NewDefault;
use crate::facts::run_id::RunId;
use crate::journal::permit::{ChangeGuard, Permit, Request};
use crate::journal::run_lock::RunLock;
use crate::journal::{Intent, Journal};
use crate::sys::root::Root;
use anyhow::{Context, Result};

impl ChangeGuard<NewDefault> for RunLock {
    fn covers(&self, _: &NewDefault) -> bool {
        self.is_of_keys()
    }
}

/// Sets the new default, and journals it before and after. `verify` checks that it took effect. The
/// original ceph.conf is saved as `backup`.
pub fn set_default(
    root: &Root,
    change: &NewDefault,
    run: &RunId,
    intent: Intent,
    backup: &str,
    verify: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let lock = RunLock::of_keys(root)?;
    let request = Request {
        journal: &Journal::open(root),
        run,
        lock: &lock,
        change: change.clone(),
        intent,
        is_owed: false,
    };
    let make = |permit: Permit<NewDefault>| {
        match permit.change() {
            NewDefault::Monitors(_) => run_command(root, &permit)?,
            NewDefault::File { old, new, .. } => {
                // Taken last, because a cluster lock outlives a killed run by two minutes.
                let _lock = ceph_conf::lock(root)?;
                has_quorum(root)?;
                back_up_config(&permit, &root.path(backup))
                    .and_then(|()| write_config(&permit, old, new))
                    .with_context(|| format!("cannot write {CONF}"))?;
            }
        }
        verify()
    };
    request.make(|_| has_quorum(root), make)
}
