//! What comes before a change: the question, and the wait for quorum.

use crate::observe::pve::node::{is_clustered, pve_has_quorum, quorate};
use crate::sys::exit::{Coded, Exit};
use crate::sys::reading::Reading;
use crate::sys::root::Root;
use anyhow::Result;
use std::io::{IsTerminal, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Shows what is to be done and asks on a terminal, unless `yes`. Without one nothing is done.
pub fn confirm(yes: bool, show: impl FnOnce() -> String) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        let why = "nothing was changed: there is no terminal to ask on. Use --yes to go ahead, or \
            --dry-run to see the commands";
        return Err(Coded::error(Exit::Usage, why));
    }
    eprint!("{}Continue? [y/N] ", show());
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Coded::error(Exit::Usage, "nothing was changed")),
    }
}

/// Between two checks. It adds to the time for which the repair at boot holds up all guests.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the cluster's members may be unknown though Proxmox VE has quorum. It starts guests
/// then, so nobody's start waits for longer; the gate before each change asks again.
const DOUBT: Duration = Duration::from_secs(15);
/// pmxcfs has quorum once corosync says so, and takes over the other nodes' changes right after
/// (`dfsm`, "all data is up to date"): until then /etc/pve is what it was when this node went down.
const SETTLE: Duration = Duration::from_secs(3);

/// Returns when Proxmox VE would start guests and /etc/pve is the cluster's.
pub fn await_quorum(root: &Root) {
    FreshQuorum::wait(root).settle(root);
}

/// Proxmox VE has quorum, but /etc/pve may still lack the other nodes' changes.
pub struct FreshQuorum {
    since: Instant,
    /// Whether the cluster's members were known by then.
    is_confirmed: bool,
}

impl FreshQuorum {
    /// Returns when Proxmox VE would start guests (`PVE::API2::Nodes`, `startall`). It waits
    /// without limit, because no guest starts before that anyway. A signal ends the process.
    pub fn wait(root: &Root) -> Self {
        if !pve_has_quorum(root) {
            let begun = Instant::now();
            errln!("rbd-preflight: waiting for quorum; Proxmox VE starts no guest before that");
            while !pve_has_quorum(root) {
                sleep(PAUSE);
            }
            errln!("rbd-preflight: waited {} s for quorum", begun.elapsed().as_secs());
        }
        Self { is_confirmed: is_quorate(root), since: Instant::now() }
    }

    /// Returns when /etc/pve is the cluster's. The time since [`Self::wait`] counts towards that.
    pub fn settle(self, root: &Root) {
        while !is_quorate(root) && self.since.elapsed() < DOUBT {
            sleep(PAUSE);
        }
        let settled = if self.is_confirmed { self.since.elapsed() } else { Duration::ZERO };
        if is_clustered(root) {
            sleep(SETTLE.saturating_sub(settled));
        }
    }
}

fn is_quorate(root: &Root) -> bool {
    quorate(root) == Reading::Known(true)
}
