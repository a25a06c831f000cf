//! What `rescue` does in the modes that forbid repairs.

use super::Guest;
use crate::advice::paste;
use crate::common::guest::USUAL;

const SETTINGS: &str = "/etc/pve/rbd-preflight.yaml";
const MODES: [&str; 2] = ["mode: report\n", "mode: check\n"];

#[test]
fn a_fenced_guest_is_rescued_once_the_line_that_the_refusal_names_is_added() {
    let guest = Guest::start(1, USUAL);
    for mode in MODES {
        guest.node.write(SETTINGS, mode);
        guest.fence_until_paused();
        let said = guest.assert_refused(&format!("to the end of {SETTINGS}"));
        assert!(said.contains(mode.trim()), "{said}");
        let quoted = |start| said.split('`').find(|part| part.starts_with(start)).unwrap();
        guest.node.append(SETTINGS, quoted("guests:"));
        // On a terminal, the command asks first.
        let ran = paste(&guest.node, &format!("{} --yes", quoted("rbd-preflight ")));
        assert_eq!(ran.code, 0, "{said}{ran:?}");
        guest.writes_on();
    }
    guest.assert_whole();
}

#[test]
fn a_guest_is_resumed_after_a_timeout_although_repairs_are_forbidden() {
    let guest = Guest::start_on_own_cluster();
    for mode in MODES {
        guest.node.write(SETTINGS, mode);
        guest.pause_by_silence();
        guest.assert_rescued();
    }
    guest.assert_whole();
}
