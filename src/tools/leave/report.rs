//! Formats the decision of `leave`, whether a node can be shut down, as text and JSON.

use crate::base::dates::shown;
use crate::base::plain::plain;
use crate::rbd::findings::Code;
use crate::report::json::SCHEMA;
use crate::report::layout::{lines, listed};
use crate::report::text::{self, count};
use crate::tools::leave::diagnose::{Away, Gone, LeaveDecision, LeaveReason, Why};
use crate::tools::leave::osd_flags::BlockingFlag;
use serde_json::{Value, json};

/// Formats the decision on one line, followed by the reasons.
pub fn leave_text(decision: &LeaveDecision, width: Option<usize>) -> String {
    let node = plain(&decision.node);
    let mut out = match decision.may_go_down() {
        Some(true) => format!("{node} may go down now\n"),
        Some(false) => format!("{node} may not go down now: {}\n", summary(&decision.reasons)),
        None => format!("it is not known whether {node} may go down now\n"),
    };
    if !decision.reasons.is_empty() {
        out.push('\n');
        decision.away.iter().for_each(|away| out += &(counted(away).1 + "\n"));
    }
    out += &decision.reasons.iter().map(|reason| sentence(reason).1 + "\n").collect::<String>();
    for (guest, title) in &decision.unchecked {
        let title = text::name(guest.kind, guest.vmid, title.as_deref());
        out += &format!("{title} on {node}: {}\n", Code::NotChecked.summary());
    }
    lines(&out, width)
}

/// Summarizes the most serious reason in a few words.
fn summary(reasons: &[LeaveReason]) -> String {
    let number = |is: fn(&Why) -> bool| reasons.iter().filter(|reason| is(&reason.why)).count();
    let frozen = number(|why| matches!(why, Why::DisksFreeze(_)));
    let immovable = number(|why| matches!(why, Why::NoOtherNode(_) | Why::NoMemory(_)));
    if frozen > 0 {
        format!("{} would freeze", count(frozen, "running guest"))
    } else if number(|why| matches!(why, Why::MajorityLost(_))) > 0 {
        "Ceph's monitors would lose their majority".to_owned()
    } else if number(|why| matches!(why, Why::QuorumLost(..))) > 0 {
        "Proxmox VE's cluster would lose its quorum".to_owned()
    } else if number(|why| matches!(why, Why::ServersLost(_))) > 0 {
        "CephFS would have no metadata server".to_owned()
    } else if number(|why| matches!(why, Why::Flag(_))) > 0 {
        "one of Ceph's OSD flags would stall I/O".to_owned()
    } else if immovable > 0 {
        format!("{} could not run anywhere else", count(immovable, "guest"))
    } else {
        "some of Ceph's pools need it".to_owned()
    }
}

/// Returns why another node counts as down: the JSON name and the text.
fn counted(Away { node, why }: &Away) -> (&'static str, String) {
    let (name, why) = match why {
        Gone::Offline => ("offline", "it is offline".to_owned()),
        Gone::Reserved(at) => {
            let at = at.map_or(String::new(), |at| format!(" at {}", shown(at)));
            let why = format!(
                "its turn to go down was reserved{at}, and it has not rebooted \
                since"
            );
            ("promised", why)
        }
        Gone::Ending => ("shutting-down", "it is shutting down".to_owned()),
        Gone::Silent(why) => ("no-answer", format!("it does not answer: {why}")),
    };
    (name, plain(&format!("{node} counts as down: {why}")))
}

/// Returns a reason's JSON name and its text.
fn sentence(LeaveReason { guest, why }: &LeaveReason) -> (&'static str, String) {
    let (name, message) = match why {
        Why::MajorityLost(words) => (
            "monitors-without-majority",
            format!("Ceph's monitors would lose their majority: {words}"),
        ),
        Why::ServersLost(words) => {
            ("no-metadata-server", format!("CephFS would have no metadata server: {words}"))
        }
        Why::QuorumLost(left, needed) => {
            let votes = format!("it needs {needed} votes, and {left} would be left");
            ("quorum-lost", format!("Proxmox VE's cluster would lose its quorum: {votes}"))
        }
        Why::Flag(BlockingFlag::Pause) => {
            ("osd-flag", "Ceph's flag `pause` is set, which stops all I/O".to_owned())
        }
        Why::Flag(BlockingFlag::NoDown(place)) => {
            let place = place.as_ref().map_or(String::new(), |place| format!(" on {place}"));
            let effect = "so clients would keep waiting for the stopped OSDs";
            ("osd-flag", format!("Ceph's flag `nodown` is set{place}, {effect}"))
        }
        Why::PoolsStopped(pools) => {
            let pools = pools.join(", ");
            ("pools-stop", format!("Ceph needs the node's OSDs for these pools: {pools}"))
        }
        Why::DisksFreeze(disks) => ("disks-freeze", format!("would freeze: {}", disks.join(", "))),
        Why::NoOtherNode(nodes) => {
            let why = match nodes.as_slice() {
                [] => ": there is no other node".to_owned(),
                all => {
                    format!(
                        " ({})",
                        listed(all.iter().map(|(node, code)| format!("{node}: {code}")))
                    )
                }
            };
            ("no-other-node", format!("could not run anywhere else{why}"))
        }
        Why::NoMemory(bytes) => {
            let left = format!("no other node has {} MiB of memory left", bytes >> 20);
            ("no-memory", format!("could not run anywhere else: {left}"))
        }
        Why::Unknown(what) => ("unknown", format!("not known: {what}")),
    };
    let message = plain(&message);
    let message = match guest {
        Some((guest, title)) => {
            let title = text::name(guest.kind, guest.vmid, title.as_deref());
            format!("{title} on {} {message}", plain(&guest.node))
        }
        None => message,
    };
    (name, message)
}

/// `{"schema":1,"node":"pve2","may_go_down":false,"promised":false,"reasons":[…],"away":[…]}`.
pub fn json(decision: &LeaveDecision) -> Value {
    let reasons = decision.reasons.iter().map(|reason| {
        let (code, text) = sentence(reason);
        let guest = reason.guest.as_ref().map(|(guest, name)| {
            json!({ "vmid": guest.vmid, "kind": guest.kind, "name": name, "node": guest.node })
        });
        json!({ "code": code, "guest": guest, "text": text })
    });
    let away = decision.away.iter().map(|away| {
        let (why, text) = counted(away);
        json!({ "node": away.node, "why": why, "text": text })
    });
    json!({
        "schema": SCHEMA,
        "node": decision.node,
        "may_go_down": decision.may_go_down(),
        "promised": decision.is_reserved,
        "reasons": reasons.collect::<Vec<_>>(),
        "away": away.collect::<Vec<_>>(),
        "not_checked": decision.unchecked.iter().map(|(guest, _)| guest.vmid).collect::<Vec<_>>(),
    })
}
