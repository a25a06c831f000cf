//! Finds the tasks that people have begun through the web interface, in the cluster's log.
//!
//! Every node has the same last 50 entries (`clog_dump_json` in pmxcfs). Each task adds "starting
//! task UPID…", with the name of the program as its tag (`PVE::RESTEnvironment::fork_worker`).

use crate::base::reading::Failure;
use crate::facts::activity::WebTask;
use crate::sys::root::Root;
use crate::sys::time::boot_time;
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

const CLUSTER_LOG: &str = "/etc/pve/.clusterlog";

#[derive(Deserialize)]
struct ClusterLog {
    data: Vec<ClusterLogEntry>,
}

#[derive(Deserialize)]
struct ClusterLogEntry {
    /// In seconds since 1970.
    time: u64,
    tag: String,
    node: String,
    user: String,
    msg: String,
}

pub fn read_web_tasks(root: &Root) -> Result<Vec<WebTask>, Failure> {
    match root.read_text(CLUSTER_LOG)? {
        Some(text) => parse_web_tasks(&text, boot_time()),
        None => Ok(Vec::new()),
    }
}

/// `booted` is the time of this node's boot since 1970.
fn parse_web_tasks(text: &str, booted: Duration) -> Result<Vec<WebTask>, Failure> {
    let log: ClusterLog = serde_json::from_str(&as_valid_json(text))
        .map_err(|error| Failure::new(format!("read {CLUSTER_LOG}"), error.to_string()))?;
    let mut tasks = Vec::new();
    for ClusterLogEntry { time, tag, node, user, msg } in log.data {
        // The name of an API token has a `!`.
        if tag == "pvedaemon"
            && !user.contains('!')
            && let Some(upid) = msg.strip_prefix("starting task ")
        {
            let begun = Duration::from_secs(time).saturating_sub(booted);
            tasks.push(WebTask { upid: upid.to_owned(), user, node, begun });
        }
    }
    Ok(tasks)
}

/// Escapes each entry's user and message. pmxcfs escapes no backslash in either and no quote in
/// the user, and it cuts a long message anywhere. But each entry has a line of its own.
fn as_valid_json(text: &str) -> String {
    let mut valid = String::new();
    for line in text.lines() {
        if let Some((head, rest)) = line.split_once(r#""user": ""#)
            && let Some((user, rest)) = rest.split_once(r#"", "msg": ""#)
            && let Some((message, comma)) = rest.rsplit_once("\"}")
        {
            let (user, message) = (json!(user), json!(message));
            valid += &format!(r#"{head}"user": {user}, "msg": {message}}}{comma}"#);
        } else {
            valid += line;
        }
        valid.push('\n');
    }
    valid
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tasks_in(entries: &[(&str, &str, &str)]) -> Vec<WebTask> {
        let line = |(tag, user, message): &(&str, &str, &str)| {
            format!(
                "{{\"uid\": 1, \"time\": 1060, \"pri\": 6, \"tag\": \"{tag}\", \"pid\": 9, \
                    \"node\": \"pve2\", \"user\": \"{user}\", \"msg\": \"{message}\"}}"
            )
        };
        let lines = Vec::from_iter(entries.iter().map(line)).join(",\n");
        parse_web_tasks(&format!("{{\n\"data\": [\n{lines}\n]\n}}\n"), Duration::from_secs(1000))
            .unwrap()
    }

    #[test]
    fn only_the_beginning_of_a_task_by_a_user_of_the_web_interface_counts() {
        let others = [
            ("pvedaemon", "root@pam", "successful auth for user 'root@pam'"),
            ("pvedaemon", "root@pam", "end task UPID:a \\\"no\\\""),
            ("pvedaemon", "backup@pve!job", "starting task UPID:b"),
            ("qm", "root@pam", "starting task UPID:c"),
            ("pve-ha-lrm", "root@pam", "starting task UPID:d"),
            ("pvescheduler", "root@pam", "starting task UPID:e"),
        ];
        assert_eq!(tasks_in(&others), []);
        for user in ["root@pam", "DOMAIN\\user@ad", "a\"b@pve"] {
            let (upid, node) = ("UPID:f".to_owned(), "pve2".to_owned());
            let task = WebTask { upid, user: user.to_owned(), node, begun: Duration::from_mins(1) };
            assert_eq!(tasks_in(&[("pvedaemon", user, "starting task UPID:f")]), [task]);
        }
    }

    #[test]
    fn no_other_message_spoils_the_log() {
        let task = ("pvedaemon", "root@pam", "starting task UPID:f");
        for notes in [r"C:\", r"\u4e2d\", r"\u4e2d\u4e", r#"\\"a\""#, r#"\"},"#, "a\tb\r"] {
            let message = format!("update VM 516: -description {notes}");
            let update = ("pvedaemon", "root@pam", message.as_str());
            assert_eq!(tasks_in(&[update, task, update]), tasks_in(&[task]), "{notes}");
        }
    }

    #[test]
    fn a_log_that_is_cut_off_is_not_an_empty_one() {
        assert!(parse_web_tasks("{\n\"data\": [\n", Duration::ZERO).is_err());
    }
}
