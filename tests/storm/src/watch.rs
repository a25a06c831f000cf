//! Watches the guests' logs while a round is played: when each has written, and whether two did at
//! once.

use crate::layout::here;
use crate::log::now;
use crate::records::Life;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

/// Two that write for less long may only be one that ends while the other begins.
const BOTH: u32 = 3;

#[derive(Debug, Clone, Default)]
pub struct Writes {
    /// When it was seen that more was flushed, in order.
    pub times: Vec<Duration>,
    /// Those of them at which a boot wrote for the first time.
    pub begun: Vec<Duration>,
    /// Two boots of the guest that wrote by turns.
    pub two_writers: Option<String>,
    pub boots: BTreeMap<String, Boot>,
}

#[derive(Debug, Clone, Default)]
pub struct Boot {
    seen: (u32, u32),
    first: Option<Duration>,
    after_another: u32,
}

#[derive(Debug, Default)]
pub struct Watch {
    pub guests: Mutex<BTreeMap<u32, Writes>>,
}

/// The logs of a guest's boots, in order.
pub fn logs(vmid: u32) -> Vec<String> {
    let names = std::fs::read_dir(here(&format!("guests/{vmid}"))).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        names.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| name.ends_with(".log"));
    names.sort();
    names
}

pub fn read(vmid: u32, log: &str) -> String {
    let bytes = std::fs::read(here(&format!("guests/{vmid}/{log}"))).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Watch {
    pub fn look(&self, guests: &[u32]) {
        let Ok(mut all) = self.guests.lock() else { return };
        for vmid in guests {
            let logs = logs(*vmid);
            // What is older than the last three boots writes no more, or the one after it would
            // have been seen.
            let newest: Vec<(String, Option<Life>)> = logs
                .iter()
                .rev()
                .take(3)
                .rev()
                .map(|log| (log.clone(), Life::last(&read(*vmid, log))))
                .collect();
            all.entry(*vmid).or_default().add(now(), &newest);
        }
    }
}

impl Watch {
    /// What is known of a guest's writes.
    pub fn of(&self, vmid: u32) -> Writes {
        let guests = self.guests.lock().ok();
        guests.and_then(|guests| guests.get(&vmid).cloned()).unwrap_or_default()
    }

    /// See [`Writes::came_up`].
    pub fn came_up(&self, vmid: u32, pause: Duration) -> Option<Duration> {
        self.of(vmid).came_up(now(), pause)
    }
}

impl Writes {
    fn add(&mut self, at: Duration, lives: &[(String, Option<Life>)]) {
        for (name, life) in lives {
            let Some(life) = life else { continue };
            let seen = (life.nonce, life.progress());
            let later =
                self.boots.range(name.clone()..).skip(usize::from(self.boots.contains_key(name)));
            let later = later
                .filter(|(_, boot)| boot.first.is_some_and(|first| first < at))
                .map(|(name, _)| name.clone())
                .next();
            let boot = self.boots.entry(name.clone()).or_default();
            if seen.1 == 0 || seen == boot.seen {
                continue;
            }
            boot.seen = seen;
            if boot.first.is_none() {
                boot.first = Some(at);
                self.begun.push(at);
            }
            self.times.push(at);
            if let Some(later) = later {
                boot.after_another += 1;
                if boot.after_another >= BOTH {
                    self.two_writers.get_or_insert_with(|| {
                        format!("{name} still wrote at {:.1} s, after {later}", at.as_secs_f32())
                    });
                }
            }
        }
    }

    /// The longest time from its last write to the first one of its next boot, if it writes now:
    /// longer than this pause, or zero. One that only waited for Ceph was not away.
    pub fn came_up(&self, now: Duration, pause: Duration) -> Option<Duration> {
        let known: Vec<Duration> = self.times.iter().copied().filter(|at| *at <= now).collect();
        let runs = known.last().is_some_and(|last| now - *last <= pause);
        let boots = known.windows(2).filter(|two| self.begun.contains(&two[1]));
        let gaps = boots.map(|two| two[1] - two[0]).filter(|gap| *gap > pause);
        runs.then(|| gaps.max().unwrap_or_default())
    }

    /// When it was back from the longest time that it was away.
    pub fn came_back(&self) -> Option<Duration> {
        let boots = self.times.windows(2).filter(|two| self.begun.contains(&two[1]));
        boots.max_by_key(|two| two[1] - two[0]).map(|two| two[1])
    }

    /// The longest time between these two moments in which it wrote nothing.
    pub fn longest_pause(&self, from: Duration, to: Duration) -> Duration {
        let inside = self.times.iter().copied().filter(|at| *at > from && *at < to);
        let mut last = from;
        let mut longest = Duration::ZERO;
        for at in inside.chain([to]) {
            longest = longest.max(at - last);
            last = at;
        }
        longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn life(nonce: u32, flushed: u32) -> Option<Life> {
        Life::last(&format!("boot {nonce}\ndisk 0 {flushed}\n"))
    }

    #[test]
    fn two_that_write_by_turns_are_seen_and_one_after_the_other_is_not() {
        let mut writes = Writes::default();
        for at in 1..5 {
            writes.add(seconds(at.into()), &[("1".into(), life(1, at)), ("2".into(), None)]);
        }
        for at in 5..9 {
            writes.add(seconds(at.into()), &[("1".into(), life(1, 4)), ("2".into(), life(2, at))]);
        }
        assert_eq!(writes.two_writers, None);
        for at in 9..13 {
            writes.add(seconds(at.into()), &[("1".into(), life(1, at)), ("2".into(), life(2, at))]);
        }
        assert!(writes.two_writers.is_some());
    }

    #[test]
    fn pauses_are_measured() {
        let times = [1, 2, 3, 10, 11, 12].map(seconds).into();
        let mut writes = Writes { times, ..Writes::default() };
        assert_eq!(writes.came_up(seconds(13), seconds(5)), Some(seconds(0)), "it was frozen");
        writes.begun = vec![seconds(1), seconds(10)];
        assert_eq!(writes.came_up(seconds(13), seconds(5)), Some(seconds(7)));
        assert_eq!(writes.came_back(), Some(seconds(10)));
        assert_eq!(writes.came_up(seconds(30), seconds(5)), None);
        assert_eq!(writes.came_up(seconds(4), seconds(5)), Some(seconds(0)));
        assert_eq!(Writes::default().came_up(seconds(4), seconds(5)), None);
        assert_eq!(writes.longest_pause(seconds(2), seconds(12)), seconds(7));
        assert_eq!(writes.longest_pause(seconds(12), seconds(20)), seconds(8));
    }
}
