//! What the command socket of LXC's monitor shows about a container. No I/O.
//!
//! The monitor listens from before it mounts the volumes until the container has ended. Then it
//! calls the post-stop hook, and closes its connections last (`lxc_end`). A task that stops the
//! container connects first, and waits for that (`PVE::LXC::vm_stop`).

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandSocket {
    Gone,
    /// The container has ended, and its stop is waiting for the post-stop hook.
    OnlyConnections,
    /// The monitor listens, or is about to.
    Open,
}

impl CommandSocket {
    /// Finds a container's sockets in the text of `/proc/net/unix`.
    pub fn in_table(table: &str, vmid: u32) -> Self {
        let name = format!(" @/var/lib/lxc/{vmid}/command");
        let state = |line: &str| match line.split_whitespace().nth(5) {
            // SS_CONNECTED, in the column `St`.
            Some("03") => Self::OnlyConnections,
            _ => Self::Open,
        };
        table.lines().filter(|line| line.ends_with(&name)).map(state).max().unwrap_or(Self::Gone)
    }

    /// Whether the container counts as running. Proxmox VE counts any socket
    /// (`PVE::LXC::list_active_containers`), and so does every run but the hook that it waits for.
    pub fn is_running(self, is_own_post_stop: bool) -> bool {
        match self {
            Self::Gone => false,
            Self::OnlyConnections => !is_own_post_stop,
            Self::Open => true,
        }
    }

    /// Whether the stop that waits for the post-stop hook holds the config's lock. Proxmox VE
    /// begins no start while a connection is left. Without one, the lock may be the next start's.
    pub fn is_locked_by_stop(self, is_lock_held: Option<bool>) -> bool {
        self == Self::OnlyConnections && is_lock_held == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::CommandSocket::{self, Gone, OnlyConnections, Open};

    /// The first two are as LXC 5.0 has them.
    const LISTENING: &str = "000000008ff0bd0d: 00000002 00000000 00010000 0001 01 10481";
    const CONNECTED: &str = "000000003e7e6223: 00000003 00000000 00000000 0001 03 12192";
    const BOUND: &str = "000000008ff0bd0d: 00000002 00000000 00000000 0001 01   481";

    #[test]
    fn a_container_has_ended_only_if_all_its_sockets_are_connections() {
        for (sockets, expected) in [
            (&[][..], Gone),
            (&[CONNECTED, CONNECTED], OnlyConnections),
            (&[LISTENING], Open),
            (&[CONNECTED, LISTENING, CONNECTED], Open),
            (&[BOUND, CONNECTED], Open),
            (&["another format"], Open),
        ] {
            let mut table = format!("{LISTENING} @/var/lib/lxc/3000/command\n{CONNECTED}\n");
            table.extend(sockets.iter().map(|it| format!("{it} @/var/lib/lxc/300/command\n")));
            assert_eq!(CommandSocket::in_table(&table, 300), expected, "{table}");
        }
    }

    #[test]
    fn only_its_own_post_stop_hook_takes_a_stopping_container_for_stopped() {
        let runs = |is_own| [Gone, OnlyConnections, Open].map(|it| it.is_running(is_own));
        assert_eq!(runs(true), [false, false, true]);
        assert_eq!(runs(false), [false, true, true]);
    }

    #[test]
    fn the_lock_is_the_stops_only_while_it_is_held_and_the_stop_waits() {
        let of = |held| [Gone, OnlyConnections, Open].map(|it| it.is_locked_by_stop(held));
        assert_eq!(of(Some(true)), [false, true, false]);
        assert_eq!([of(Some(false)), of(None)], [[false; 3]; 2]);
    }
}
