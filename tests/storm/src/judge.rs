//! The six questions. What a round has shown is a value, and so is the answer.

use crate::stage::Promise;
use crate::watch::Writes;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A guest that writes nothing for so long is frozen; one node that reboots costs the others a few
/// seconds.
const FROZEN: Duration = Duration::from_secs(15);
/// A guest that came up without the tool may be so much later with it.
const LATER: Duration = Duration::from_secs(30);

/// What a round has shown of a guest.
#[derive(Debug, Clone, Default)]
pub struct Guest {
    pub vmid: u32,
    pub writes: Writes,
    /// Flushed records that were missing, or other than written.
    pub lost: Vec<String>,
    /// The longest time that it was away; `None` if it was down when all had calmed down.
    pub up: Option<Duration>,
    /// A task of Proxmox VE's that a power cut ended has left its `lock:`, which a person took
    /// away.
    pub was_locked: bool,
    /// What `check` said of it then; `None` if it said nothing.
    pub verdict: Option<String>,
    /// How the start ended of a guest that was not up.
    pub started: Option<Started>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Started {
    Runs,
    /// With the tool's hook it did not start, with these words, and without it did.
    OnlyWithoutHook(String),
    Fails(String),
}

#[derive(Debug, Clone, Default)]
pub struct Story {
    pub guests: Vec<Guest>,
    pub promises: Vec<Promise>,
    /// When something happened that the tool could not foresee: the beginning of each event that
    /// takes something away.
    pub disturbed: Vec<Duration>,
    /// Clients on the blocklist that lived and that nobody but the tool can have put there.
    pub fenced: Vec<String>,
    pub left_behind: Vec<String>,
    /// What the hosts' watchers complain of although all is well.
    pub false_alarms: Vec<String>,
    /// Commands of ours that crashed, so that they said nothing.
    pub crashed: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub question: u8,
    pub what: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "question {}: {}", self.question, self.what)
    }
}

/// Everything but the comparison with a round without the tool.
pub fn judge(story: &Story) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut fault = |question, what: String| faults.push(Fault { question, what });
    for client in &story.fenced {
        fault(1, format!("a client that lived was fenced: {client}"));
    }
    for guest in &story.guests {
        let vmid = guest.vmid;
        if let Some(two) = &guest.writes.two_writers {
            fault(1, format!("guest {vmid} had two writers: {two}"));
        }
        for lost in &guest.lost {
            fault(2, format!("guest {vmid}: {lost}"));
        }
        let startable = matches!(guest.verdict.as_deref(), Some("ready" | "repairable"));
        let verdict = guest.verdict.as_deref().unwrap_or("nothing");
        match &guest.started {
            None if !startable => {
                fault(3, format!("guest {vmid} is up, and `check` says {verdict}"))
            }
            None => {}
            Some(Started::Runs) if !startable => {
                fault(3, format!("guest {vmid} can be started, and `check` says {verdict}"))
            }
            Some(Started::Runs) => {}
            Some(Started::OnlyWithoutHook(why)) => {
                fault(3, format!("guest {vmid} starts only without the hook: {why}"))
            }
            Some(Started::Fails(why)) => {
                fault(3, format!("guest {vmid} does not start, and `check` says {verdict}: {why}"))
            }
        }
    }
    for alarm in &story.false_alarms {
        fault(3, format!("all is well, and {alarm}"));
    }
    for crash in &story.crashed {
        fault(3, format!("no answer: {crash}"));
    }
    for left in &story.left_behind {
        fault(4, left.clone());
    }
    for promise in &story.promises {
        // What happened after the yes is no fault of it.
        if story.disturbed.iter().any(|at| *at >= promise.from && *at <= promise.to) {
            continue;
        }
        // Whose own node went down at that time was shut down with it.
        let at_once = story
            .promises
            .iter()
            .filter(|other| other.from < promise.to && promise.from < other.to);
        let stopped: Vec<u32> = at_once.flat_map(|other| other.stopped.clone()).collect();
        for guest in &story.guests {
            let was_up = guest.writes.came_up(promise.from, FROZEN / 2).is_some();
            let pause = guest.writes.longest_pause(promise.from, promise.to);
            let own = guest.writes.times.is_empty();
            if was_up && !own && pause > FROZEN && !stopped.contains(&guest.vmid) {
                fault(
                    5,
                    format!(
                        "guest {} wrote nothing for {pause:.0?} while a node was away that was \
                            told it may go",
                        guest.vmid
                    ),
                );
            }
        }
    }
    faults
}

/// The same events without the tool: what came up there has to come up with it, and not much later,
/// but for guests that people have stopped. The faults by their guests.
pub fn compare(with: &Story, without: &Story, stopped: &[u32]) -> BTreeMap<u32, Fault> {
    let mut faults = BTreeMap::new();
    // An event that came between two starts has met one of them alone.
    let has_met_one = |guest: &Guest| {
        let back = guest.writes.came_back();
        let is_between = |at: &Duration| back.is_some_and(|back| *at > back && *at < back + LATER);
        without.disturbed.iter().any(is_between)
    };
    let pairs = with.guests.iter().zip(&without.guests);
    for (with, without) in
        pairs.filter(|(with, _)| !with.was_locked && !stopped.contains(&with.vmid))
    {
        let is_safe = without.lost.is_empty() && without.writes.two_writers.is_none();
        let Some(there) = without.up.filter(|_| is_safe) else { continue };
        let what = match with.up {
            None => format!(
                "guest {} came up by itself without the tool, and with it did not",
                with.vmid
            ),
            Some(here) if here > there + LATER * if has_met_one(without) { 2 } else { 1 } => {
                format!(
                    "guest {} was away for {here:.0?} with the tool, and for {there:.0?} without",
                    with.vmid
                )
            }
            Some(_) => continue,
        };
        faults.insert(with.vmid, Fault { question: 6, what });
    }
    faults
}

/// Whether a round without the tool could show anything: some guest is down that nobody has
/// stopped, or was away for long.
pub fn needs_comparison(story: &Story, stopped: &[u32]) -> bool {
    let is_late = |guest: &Guest| guest.up.is_none_or(|away| away > LATER);
    story.guests.iter().any(|guest| is_late(guest) && !stopped.contains(&guest.vmid))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(times: &[u64]) -> Guest {
        let times = times.iter().map(|at| Duration::from_secs(*at)).collect();
        let writes = Writes { times, ..Writes::default() };
        Guest {
            vmid: 101,
            writes,
            up: Some(Duration::ZERO),
            verdict: Some("ready".into()),
            ..Guest::default()
        }
    }

    fn story(guest: Guest) -> Story {
        Story { guests: vec![guest], ..Story::default() }
    }

    fn questions(story: &Story) -> Vec<u8> {
        judge(story).iter().map(|fault| fault.question).collect()
    }

    #[test]
    fn each_question_can_fail() {
        let all_is_well = story(guest(&[1, 2, 3]));
        assert_eq!(questions(&all_is_well), [0_u8; 0]);
        let mut bad = all_is_well.clone();
        bad.fenced.push("10.66.0.11:0/1".into());
        bad.guests[0].writes.two_writers = Some("both".into());
        bad.guests[0].lost.push("record 5 is torn or missing".into());
        bad.left_behind.push("a lock".into());
        bad.crashed.push("check".into());
        bad.false_alarms.push("the watcher".into());
        assert_eq!(questions(&bad), [1, 1, 2, 3, 3, 4]);
    }

    #[test]
    fn check_has_to_be_right_both_ways() {
        let with = |verdict: Option<&str>, started| {
            let verdict = verdict.map(str::to_owned);
            questions(&story(Guest { verdict, started, up: None, ..guest(&[]) }))
        };
        let fails = || Some(Started::Fails("no".into()));
        assert_eq!(with(Some("ready"), Some(Started::Runs)), [0_u8; 0]);
        assert_eq!(with(Some("blocked"), Some(Started::Runs)), [3]);
        assert_eq!(with(None, Some(Started::Runs)), [3], "it crashed");
        assert_eq!(with(Some("ready"), fails()), [3]);
        assert_eq!(with(Some("blocked"), Some(Started::OnlyWithoutHook("no".into()))), [3]);
        assert_eq!(with(Some("refused"), None), [3], "it is up");
    }

    #[test]
    fn a_promise_answers_for_what_was_known_when_it_was_given() {
        let times: Vec<u64> = (0..10).chain(50..60).collect();
        let promise = |from, to| Promise {
            host: 1,
            from: Duration::from_secs(from),
            to: Duration::from_secs(to),
            stopped: vec![],
        };
        let mut frozen = story(guest(&times));
        frozen.promises.push(promise(9, 55));
        assert_eq!(questions(&frozen), [5]);
        frozen.disturbed = vec![Duration::from_secs(5)];
        assert_eq!(questions(&frozen), [5], "that was known");
        frozen.disturbed = vec![Duration::from_secs(20)];
        assert_eq!(questions(&frozen), [0_u8; 0]);
        frozen.disturbed.clear();
        frozen.promises[0].stopped.push(101);
        assert_eq!(questions(&frozen), [0_u8; 0], "it was shut down with its node");
    }

    #[test]
    fn the_tool_may_not_be_worse_than_none() {
        let up = |up: Option<u64>| story(Guest { up: up.map(Duration::from_secs), ..guest(&[]) });
        assert!(compare(&up(Some(50)), &up(Some(40)), &[]).is_empty());
        assert_eq!(compare(&up(Some(90)), &up(Some(40)), &[]).len(), 1);
        assert_eq!(compare(&up(None), &up(Some(40)), &[]).len(), 1);
        assert!(compare(&up(None), &up(None), &[]).is_empty());
        assert!(compare(&up(None), &up(Some(40)), &[101]).is_empty());
        let mut disturbed = up(Some(40));
        disturbed.guests[0].writes = Writes {
            times: [1, 41].map(Duration::from_secs).to_vec(),
            begun: vec![Duration::from_secs(41)],
            ..Writes::default()
        };
        disturbed.disturbed = vec![Duration::from_secs(40)];
        assert_eq!(compare(&up(Some(90)), &disturbed, &[]).len(), 1);
        disturbed.disturbed.push(Duration::from_secs(50));
        assert!(compare(&up(Some(90)), &disturbed, &[]).is_empty());
        assert_eq!(compare(&up(Some(110)), &disturbed, &[]).len(), 1);
        assert_eq!(compare(&up(None), &disturbed, &[]).len(), 1);
        let mut locked = up(None);
        locked.guests[0].was_locked = true;
        assert!(compare(&locked, &up(Some(40)), &[]).is_empty());
        let mut unsafe_there = up(Some(40));
        unsafe_there.guests[0].lost.push("record 5".into());
        assert!(compare(&up(None), &unsafe_there, &[]).is_empty());
        let needs = |up: &Story, stopped: &[u32]| needs_comparison(up, stopped);
        assert!(needs(&up(None), &[]) && !needs(&up(Some(20)), &[]) && !needs(&up(None), &[101]));
    }
}
