//! How long the hook waits for /etc/pve outside its surveys ([`crate::sys::pmxcfs`]).

use crate::flow::deadlines::PMXCFS_WAIT;
use crate::read::settings::load_readable_settings;
use crate::sys::pmxcfs::retry_during_outage;
use crate::sys::retry::until_ok;
use crate::sys::root::Root;
use anyhow::Result;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The time that the readings of the guest's own script, its config and the settings share.
pub struct PmxcfsWait<'a> {
    root: &'a Root,
    vmid: u32,
    /// Whether the check of the disks may delay this call: it is a pre-start, and no migration.
    is_ordinary_start: bool,
    left: Cell<Duration>,
}

impl<'a> PmxcfsWait<'a> {
    pub fn before_start(root: &'a Root, vmid: u32, is_ordinary_start: bool) -> Self {
        Self { root, vmid, is_ordinary_start, left: Cell::new(PMXCFS_WAIT) }
    }

    /// For the other phases, which wait only for the guest's own script.
    pub fn outside_start(root: &'a Root, vmid: u32) -> Self {
        Self::before_start(root, vmid, false)
    }

    /// Makes a reading that only the check needs. It is repeated after any failure, since an editor
    /// may take a file away for a moment too. But it never delays a migration, or a guest with
    /// `mode: report`.
    pub fn for_check<T>(&self, mut read: impl FnMut() -> Result<T>) -> Result<T> {
        let result = read();
        if result.is_err() && self.may_delay_start() {
            return self.spend(|left| until_ok(left, read));
        }
        result
    }

    /// Makes a reading that the guest's own script needs. That is worth the wait in any mode and
    /// any phase, because Proxmox VE alone would have run the script.
    pub fn for_own_script<T>(&self, read: impl FnMut() -> Result<T>) -> Result<T> {
        self.spend(|left| retry_during_outage(left, read))
    }

    fn spend<T>(&self, wait: impl FnOnce(Duration) -> T) -> T {
        let begun = Instant::now();
        let result = wait(self.left.get());
        self.left.set(self.left.get().saturating_sub(begun.elapsed()));
        result
    }

    /// While /etc/pve is away, this goes by the last valid version of the cluster's settings.
    fn may_delay_start(&self) -> bool {
        self.is_ordinary_start && load_readable_settings(self.root).0.may_act_on(self.vmid)
    }
}
