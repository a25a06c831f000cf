//! The read-only Ceph commands and class methods, which need no permit. Everything else may change
//! something and needs a [`Permit`](crate::journal::permit::Permit).

use serde_json::Value;

/// The last words of the monitors' commands that only read, such as `osd pool ls`.
const READING_COMMANDS: [&str; 14] = [
    "df",
    "dump",
    "find",
    "get",
    "health",
    "ls",
    "map",
    "metadata",
    "ok-to-stop",
    "quorum_status",
    "sessions",
    "status",
    "time-sync-status",
    "tree",
];

/// Whether a command for the monitors, in JSON, only reads.
pub fn is_reading_command(command: &str) -> bool {
    let parsed: Value = serde_json::from_str(command).unwrap_or_default();
    let name = parsed["prefix"].as_str().unwrap_or_default();
    name.split(' ').next_back().is_some_and(|word| READING_COMMANDS.contains(&word))
}

/// Whether a method of an object class only reads. Ceph names those `get_…`, `…_get` and `…_list`.
pub fn is_reading_method(method: &str) -> bool {
    method.split('_').any(|word| matches!(word, "get" | "list"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_something_is_no_question() {
        let command = |name: &str| format!(r#"{{"prefix":"{name}","entity":"client.a"}}"#);
        for name in ["auth get", "osd blocklist ls", "osd map", "mon dump", "pg dump"] {
            assert!(is_reading_command(&command(name)), "{name}");
        }
        for name in ["auth get-or-create", "auth rm", "osd blocklist", "config set", "osd out", ""]
        {
            assert!(!is_reading_command(&command(name)), "{name}");
        }
        assert!(!is_reading_command("osd dump"), "it is no JSON");
        for method in ["get_features", "metadata_list", "dir_get_id", "parent_overlap_get"] {
            assert!(is_reading_method(method), "{method}");
        }
        for method in ["metadata_set", "metadata_remove", "set_features", "break_lock", "unlock"] {
            assert!(!is_reading_method(method), "{method}");
        }
    }
}
