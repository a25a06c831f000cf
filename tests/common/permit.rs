//! Permits for tests that change Ceph or QEMU through the product's own functions.

use rbd_preflight::journal::permit::{ChangeGuard, Permit, Request};
use rbd_preflight::journal::{Intent, Journal, new_run_id};
use rbd_preflight::rbd::action::ActionResult;
use rbd_preflight::read::ceph::ffi::ByMonitors;
use rbd_preflight::read::pve::qmp::ByQemu;
use rbd_preflight::sys::root::Root;

/// A command for the monitors of the lab, in JSON.
pub struct ForMonitors(pub String);

impl ByMonitors for ForMonitors {
    fn monitor_command(&self) -> Option<String> {
        Some(self.0.clone())
    }
}

/// A command for a QEMU that the test has started.
pub struct ForQemu<'a>(pub &'a str);

impl ByQemu for ForQemu<'_> {
    fn needs(&self, command: &str) -> bool {
        self.0 == command
    }
}

/// A test changes only what it has created itself, so it needs no locking.
struct OwnLab;

impl<C> ChangeGuard<C> for OwnLab {
    fn covers(&self, _: &C) -> bool {
        true
    }
}

/// Makes a change under a permit, as `change` does, using a temporary journal.
pub fn with_permit<C, T>(change: C, make: impl FnOnce(Permit<C>) -> T) -> T {
    let directory = tempfile::tempdir().unwrap();
    let request = Request {
        journal: &Journal::open(&Root::new(directory.path())),
        run: &new_run_id(),
        lock: &OwnLab,
        change,
        intent: Intent::default(),
        is_owed: false,
    };
    let mut made = None;
    let result = request.make(
        |_| Ok(()),
        |permit| {
            made = Some(make(permit));
            ActionResult::done()
        },
    );
    made.unwrap_or_else(|| panic!("{result:?}"))
}
