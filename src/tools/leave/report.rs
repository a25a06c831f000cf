//! Formats the decision of `leave`, whether a node can be shut down, as text and JSON.

use crate::base::dates::shown;
use crate::base::plain::plain;
use crate::base::reading::Reading;
use crate::rbd::findings::{Advice, Code};
use crate::report::json::SCHEMA;
use crate::report::layout::{lines, listed};
use crate::report::text::{self, count};
use crate::tools::leave::diagnose::{Away, Gone, GuestTitle, LeaveDecision, LeaveReason, Why};
use crate::tools::leave::ha_maintenance::ShutdownPolicy;
use crate::tools::leave::leaving_guests::{GuestFate, StayReason};
use crate::tools::leave::missing_copies::{DownOsd, MissingCopies};
use crate::tools::leave::osd_flags::BlockingFlag;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// How many down OSDs the first line names.
const NAMED_OSDS: usize = 3;

/// Formats the decision on one line, followed by the reasons.
pub fn leave_text(decision: &LeaveDecision, width: Option<usize>) -> String {
    let node = plain(&decision.node);
    let is_leaving = |reason: &LeaveReason| matches!(reason.why, Why::Leaving(_));
    let leaving = decision.reasons.iter().filter(|reason| is_leaving(reason)).count();
    let is_arriving = |reason: &&LeaveReason| matches!(reason.why, Why::Arriving(_));
    let arriving = decision.reasons.iter().filter(is_arriving).count();
    let only_waits = decision.reasons.iter().all(|reason| {
        matches!(
            reason.why,
            Why::Leaving(_) | Why::Arriving(_) | Why::BulkMigration(_) | Why::Unknown(_)
        )
    });
    let is_bulk = decision.reasons.iter().any(|it| matches!(it.why, Why::BulkMigration(_)));
    let mut out = match decision.may_go_down() {
        Some(false) if only_waits && is_bulk => {
            format!("{node} may not go down yet: a bulk migration is running\n")
        }
        Some(false) if only_waits && leaving == 0 => {
            format!("{node} may not go down yet: HA is moving {} to it\n", count(arriving, "guest"))
        }
        Some(false) if only_waits => {
            let verb = if leaving == 1 { "is" } else { "are" };
            format!(
                "{node} may not go down yet: {} {verb} still leaving\n",
                count(leaving, "guest")
            )
        }
        Some(true) => format!("{node} may go down now\n"),
        Some(false) => format!("{node} may not go down now: {}\n", summary(decision)),
        None => format!("it is not known whether {node} may go down now\n"),
    };
    if !decision.reasons.is_empty() {
        out.push('\n');
        decision.away.iter().for_each(|away| out += &(counted(away).1 + "\n"));
    }
    out += &decision.reasons.iter().map(|reason| sentence(reason).1 + "\n").collect::<String>();
    for (title, fate) in &decision.staying {
        if decision.reasons.is_empty() || matches!(fate, GuestFate::Stays(_)) {
            out += &(of_guest(title, &fate_text(fate)) + "\n");
        }
    }
    for (guest, title) in &decision.unchecked {
        let title = text::name(guest.kind, guest.vmid, title.as_deref());
        out += &format!("{title} on {node}: {}\n", Code::NotChecked.summary());
    }
    let stuck: BTreeSet<u32> = decision.reasons.iter().filter_map(may_never_leave).collect();
    if !stuck.is_empty() {
        out += &format!("\n{}\n", Advice::MoveGuestsByHand { guests: listed(stuck) }.text());
    }
    lines(&out, width)
}

/// Returns the VMID if this is about a guest that waiting may not move. HA's placement has more
/// rules than `leave` knows, so that includes every guest which HA has not begun to move.
fn may_never_leave(LeaveReason { guest, why }: &LeaveReason) -> Option<u32> {
    match why {
        Why::NoOtherNode(_) | Why::NoMemory(_) | Why::Leaving(GuestFate::AwaitsHa) => {
            guest.as_ref().map(|(guest, _)| guest.vmid)
        }
        _ => None,
    }
}

/// Says what becomes of a guest, in words that follow its name.
fn fate_text(fate: &GuestFate) -> String {
    let by_policy = |policy| match policy {
        ShutdownPolicy::Conditional => {
            "the reboot shuts it down, and HA starts it here again afterwards (shutdown policy \
                `conditional`)"
        }
        ShutdownPolicy::Freeze => {
            "the reboot shuts it down, and HA starts it here again afterwards (shutdown policy \
                `freeze`)"
        }
        ShutdownPolicy::Failover => {
            "the reboot shuts it down, and HA starts it on another node unless this one is back \
                soon (shutdown policy `failover`)"
        }
        ShutdownPolicy::Migrate => "HA migrates it before the reboot (shutdown policy `migrate`)",
    };
    match fate {
        GuestFate::Migrating => "is being migrated".to_owned(),
        GuestFate::AwaitsHa => "is waiting for HA to move it".to_owned(),
        GuestFate::Unmanaged => "is still running: the reboot shuts it down".to_owned(),
        GuestFate::ByPolicy(Reading::Known(policy)) => {
            format!("is still running: {}", by_policy(*policy))
        }
        GuestFate::ByPolicy(Reading::Unknown(failure)) => {
            format!("is still running, and the reboot may shut it down: {failure}")
        }
        GuestFate::Stays(reason) => {
            let stops = "the reboot stops it";
            let (why, effect) = match reason {
                StayReason::Ignored => ("HA ignores it".to_owned(), "the reboot shuts it down"),
                StayReason::InError => ("it is in HA's state `error`".to_owned(), stops),
                StayReason::Disarmed => ("HA is disarmed".to_owned(), stops),
                StayReason::Requested(state) => {
                    (format!("its HA state is set to `{state}`"), stops)
                }
                StayReason::NoEligibleNode => (
                    "HA has no other node for it".to_owned(),
                    "the reboot shuts it down, or waits for it under the shutdown policy `migrate`",
                ),
            };
            format!("stays, because {why}: {effect}")
        }
    }
}

/// `VM 101 "web" on pve1 would freeze: scsi0`
fn of_guest((guest, name): &GuestTitle, message: &str) -> String {
    let title = text::name(guest.kind, guest.vmid, name.as_deref());
    format!("{title} on {} {}", plain(&guest.node), plain(message))
}

fn guest_json((guest, name): &GuestTitle) -> Value {
    json!({ "vmid": guest.vmid, "kind": guest.kind, "name": name, "node": guest.node })
}

/// Summarizes the most serious reason in a few words.
fn summary(LeaveDecision { reasons, missing_copies, .. }: &LeaveDecision) -> String {
    let because = match causes(missing_copies, NAMED_OSDS).as_slice() {
        [] => String::new(),
        causes => format!(", because {}", causes.join(", and ")),
    };
    let number = |is: fn(&Why) -> bool| reasons.iter().filter(|reason| is(&reason.why)).count();
    let frozen = number(|why| matches!(why, Why::DisksFreeze(_)));
    let immovable = number(|why| matches!(why, Why::NoOtherNode(_) | Why::NoMemory(_)));
    if frozen > 0 {
        format!("{} would freeze{because}", count(frozen, "running guest"))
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
        format!("some of Ceph's pools need it{because}")
    }
}

/// Says why Ceph has no copies to spare, and names at most `most` OSDs.
fn causes(missing: &MissingCopies, most: usize) -> Vec<String> {
    let mut causes = Vec::new();
    match missing.down_osds.as_slice() {
        [] => {}
        [osd] => causes.push(format!("{} is down", osd_name(osd))),
        all => {
            let named = listed(all.iter().take(most).map(osd_name));
            let more = if all.len() > most { ", …" } else { "" };
            causes.push(format!("{} OSDs are down ({named}{more})", all.len()));
        }
    }
    if missing.is_recovering {
        causes.push("Ceph is still recovering".to_owned());
    }
    causes
}

/// `osd.1 on pve2`
fn osd_name(DownOsd { id, host, .. }: &DownOsd) -> String {
    if host.is_empty() { format!("osd.{id}") } else { format!("osd.{id} on {}", plain(host)) }
}

/// Returns why another node counts as down: the JSON name and the text.
fn counted(Away { node, why }: &Away) -> (&'static str, String) {
    let (name, why) = match why {
        Gone::Offline => ("offline", "it is offline".to_owned()),
        Gone::Reserved(at) => {
            let at = at.map_or_default(|at| format!(" at {}", shown(at)));
            // A node that has just booted does not answer yet, and so keeps its reservation.
            let why = format!(
                "its turn to go down was reserved{at}, and it is not known to have rebooted since"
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
            let place = place.as_ref().map_or_default(|place| format!(" on {place}"));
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
        Why::Leaving(fate) => ("guest-leaving", fate_text(fate)),
        Why::Arriving(node) => ("guest-leaving", format!("is being moved to {node} by HA")),
        Why::BulkMigration(task) => {
            ("guest-leaving", format!("the task {task} may have more guests to migrate"))
        }
        Why::Unknown(what) => ("unknown", format!("not known: {what}")),
    };
    (name, guest.as_ref().map_or_else(|| plain(&message), |title| of_guest(title, &message)))
}

/// `{"schema":1,"node":"pve2","may_go_down":false,"promised":false,"reasons":[…],"away":[…]}`.
pub fn json(decision: &LeaveDecision) -> Value {
    let reasons = decision.reasons.iter().map(|reason| {
        let (code, text) = sentence(reason);
        json!({ "code": code, "guest": reason.guest.as_ref().map(guest_json), "text": text })
    });
    let staying = decision.staying.iter().map(|(title, fate)| {
        json!({ "guest": guest_json(title), "text": of_guest(title, &fate_text(fate)) })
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
        "causes": causes(&decision.missing_copies, usize::MAX),
        "away": away.collect::<Vec<_>>(),
        "staying": staying.collect::<Vec<_>>(),
        "not_checked": decision.unchecked.iter().map(|(guest, _)| guest.vmid).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_names_a_few_down_osds_and_the_json_all() {
        let osd = |id| DownOsd { id, host: "pve2".to_owned(), is_out: false };
        let down_osds = (4..8).map(osd).collect();
        let why = Why::PoolsStopped(vec!["vms".to_owned()]);
        let decision = LeaveDecision {
            node: "pve3".to_owned(),
            reasons: vec![LeaveReason { guest: None, why }],
            missing_copies: MissingCopies { down_osds, is_recovering: true },
            ..LeaveDecision::default()
        };
        assert_eq!(
            leave_text(&decision, None).lines().next().unwrap(),
            "pve3 may not go down now: some of Ceph's pools need it, because 4 OSDs are down \
                (osd.4 on pve2, osd.5 on pve2, osd.6 on pve2, …), and Ceph is still recovering"
        );
        assert!(json(&decision)["causes"][0].as_str().unwrap().ends_with("osd.7 on pve2)"));
    }

    #[test]
    fn a_reservation_is_no_proof_that_the_node_has_not_rebooted() {
        let (_, text) = counted(&Away { node: "pve2".to_owned(), why: Gone::Reserved(None) });
        assert!(text.ends_with("it is not known to have rebooted since"), "{text}");
    }
}
