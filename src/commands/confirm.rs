//! The confirmation prompt and the wait for quorum, which both come before a change.

use crate::base::exit::{Exit, ExitCodeError};
use crate::base::reading::Reading;
use crate::read::pve::node::{is_clustered, pve_has_quorum, quorate};
use crate::sys::root::Root;
use crate::sys::terminal::readable;
use anyhow::Result;
use std::io::{IsTerminal, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Shows the plan and asks for confirmation, unless `yes` is set. Fails if there is no terminal.
pub fn confirm(yes: bool, show: impl FnOnce() -> String) -> Result<()> {
    ask_to_continue(yes, "Use --yes to go ahead, or --dry-run to see the commands", show)
}

/// The same for `start`, which has no dry run.
pub fn confirm_start(yes: bool, show: impl FnOnce() -> String) -> Result<()> {
    ask_to_continue(yes, "Use --yes to go ahead", show)
}

/// `hint` says what to do without a terminal.
fn ask_to_continue(yes: bool, hint: &str, show: impl FnOnce() -> String) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        let why = format!("nothing was changed: there is no terminal to ask on. {hint}");
        return Err(ExitCodeError::error(Exit::Usage, why));
    }
    eprint!("{}", readable(format_args!("{}Continue? [y/N] ", show())));
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(ExitCodeError::error(Exit::Usage, "nothing was changed")),
    }
}

/// The polling interval. It adds to the time for which the boot-time repair delays all guests.
const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait for the member list once Proxmox VE has quorum. It starts guests from then on,
/// so they must not be delayed longer. Quorum is checked again before each change.
const MEMBER_LIST_WAIT: Duration = Duration::from_secs(15);
/// pmxcfs has quorum as soon as corosync does, and syncs the other nodes' changes right after
/// (`dfsm`, "all data is up to date"). Until then /etc/pve is as it was when this node went down.
const SETTLE: Duration = Duration::from_secs(3);

/// Proxmox VE has quorum, but /etc/pve may still lack the other nodes' changes.
pub struct FreshQuorum {
    since: Instant,
    /// Whether the cluster's members were known by then.
    is_confirmed: bool,
}

impl FreshQuorum {
    /// Returns when Proxmox VE would start guests (`PVE::API2::Nodes`, `startall`). It waits
    /// without limit, because no guest starts before that anyway. A signal ends the process.
    /// `meanwhile` is called once a second.
    pub fn wait(root: &Root, meanwhile: impl Fn()) -> Self {
        if !pve_has_quorum(root) {
            let begun = Instant::now();
            errln!("rbd-preflight: waiting for quorum; Proxmox VE starts no guest before that");
            let mut next_call = begun;
            while !pve_has_quorum(root) {
                if Instant::now() >= next_call {
                    meanwhile();
                    next_call = Instant::now() + Duration::from_secs(1);
                }
                sleep(PAUSE);
            }
            errln!("rbd-preflight: waited {} s for quorum", begun.elapsed().as_secs());
        }
        Self { is_confirmed: is_quorate(root), since: Instant::now() }
    }

    /// Waits until /etc/pve is in sync. The time since [`Self::wait`] counts towards the wait.
    pub fn settle(self, root: &Root) {
        while !is_quorate(root) && self.since.elapsed() < MEMBER_LIST_WAIT {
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
