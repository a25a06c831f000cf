//! Detects Proxmox VE's own cephx key migration (pve-manager 9.2.19 and later). While it is in
//! progress some users have two keys, and no other program may change keys.

use crate::base::reading::{Failure, Reading};
use crate::sys::root::Root;
use serde_json::Value;

/// The migration's state file. It contains keys, so its content is never shown.
pub const RECORD: &str = "/etc/pve/priv/cephx-key-migration.json";

/// Proxmox VE's migration script. Without options it changes nothing and prints the next step.
pub const PROGRAM: &str = "/usr/share/pve-manager/migrations/pve-cephx-rotate-service-keys";

/// The state file's top-level fields other than `staged`. Every file that Proxmox VE writes has at
/// least one of them.
const KNOWN: [&str; 6] =
    ["client_keys_seen", "client_refresh", "done", "previous_keys", "rotated", "client_grace"];

/// Whether any user has a staged key that has not been confirmed yet.
pub fn is_under_way(root: &Root) -> Reading<bool> {
    let odd = "it has a form that rbd-preflight does not know";
    let staged = |text: Vec<u8>| {
        has_staged(&text).ok_or_else(|| Failure::new(format!("read {RECORD}"), odd))
    };
    root.read(RECORD).and_then(|text| text.map_or(Ok(false), staged)).into()
}

/// Returns `None` if the file's format is not recognized.
fn has_staged(text: &[u8]) -> Option<bool> {
    let Value::Object(record) = serde_json::from_slice(text).ok()? else { return None };
    match record.get("staged") {
        Some(Value::Object(staged)) => Some(!staged.is_empty()),
        Some(_) => None,
        None => (record.is_empty() || KNOWN.iter().any(|name| record.contains_key(*name)))
            .then_some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn what_is_staged_is_seen_and_another_form_is_not_known() {
        for (text, expected) in [
            (
                r#"{"staged":{"client.admin":{"key":"f","written":1}},"client_refresh":{}}"#,
                Some(true),
            ),
            (r#"{"staged":{"client.vms":{"key":"f","aborting":1}}}"#, Some(true)),
            (r#"{"staged":{},"previous_keys":{"mgr.a":{"key":"SECRET"}}}"#, Some(false)),
            (r#"{"previous_keys":{"mgr.a":{"key":"SECRET"}},"done":{"mgr.a":1}}"#, Some(false)),
            ("{}", Some(false)),
            (r#"{"staged":["client.admin"]}"#, None),
            (r#"{"staged":null,"done":{}}"#, None),
            (r#"{"version":2,"users":{"client.admin":"SECRET"}}"#, None),
            (r#"["SECRET"]"#, None),
            (r#"{"staged":{"client.admin":"SECRET"#, None),
            ("", None),
        ] {
            let (_directory, root) = tree(&[(RECORD, text)]);
            let reading = is_under_way(&root);
            assert_eq!(reading.known().copied(), expected, "{text}");
            assert!(!format!("{reading:?}").contains("SECRET"));
        }
        let (_directory, root) = tree(&[("/etc/pve/priv/x", "")]);
        assert_eq!(is_under_way(&root), Reading::Known(false));
    }
}
