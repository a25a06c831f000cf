//! Tracks since when this node has seen a client without any watch. Runs share these records for a
//! while, so after a crash only the first guest to start has to wait for the second check.
//!
//! Any sign of life resets the record: a watch seen by any run ([`UnwatchedRecords::forget`]), or a
//! change in the client's locks, which shows that it was active in between.

use crate::rbd::address::bare_address;
use crate::sys::private_dir::{PrivateDir, RUN, file_name};
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::Result;
use nix::fcntl::OFlag;
use std::io::{Read, Write};
use std::time::Duration;

/// How long a first sighting stays valid.
const RECORD_LIFETIME: Duration = Duration::from_mins(15);

/// The read limit for a record, in bytes. A client may own several thousand locks.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A client of a cluster: the cluster's fsid, and the client's address.
pub type ClientAddress<'a> = (&'a str, &'a str);

/// When a client was first seen without a watch, and the locks that it had then.
#[derive(Debug, Clone)]
pub struct UnwatchedSince {
    pub at: Duration,
    pub locks: String,
}

/// Storage for first sightings: /run on a node, or memory in a simulation.
pub trait UnwatchedRecords {
    /// The time since the boot.
    fn since_boot(&self) -> Duration;
    fn first_look(&self, client: ClientAddress<'_>) -> Result<Option<UnwatchedSince>>;
    fn keep(&self, client: ClientAddress<'_>, look: UnwatchedSince) -> Result<()>;
    /// Drops the records of these clients, which are known to be alive.
    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>);
}

/// Returns how long before `now` (time since boot) the client was first seen without a watch and
/// with these locks. Returns zero on the first sighting, or if the record cannot be read.
pub fn silent_for(
    records: &impl UnwatchedRecords,
    client: ClientAddress<'_>,
    locks: &str,
    now: Duration,
) -> Duration {
    silent_while(records, client, locks, now, |first| first == locks)
}

/// Does the same after a search that has seen only some of the client's locks, one per line. The
/// first sighting may have had more.
pub fn silent_for_some_locks(
    records: &impl UnwatchedRecords,
    client: ClientAddress<'_>,
    locks: &str,
    now: Duration,
) -> Duration {
    silent_while(records, client, locks, now, |first| {
        locks.lines().all(|lock| first.lines().any(|earlier| earlier == lock))
    })
}

/// `is_unchanged` judges the locks of the first sighting.
fn silent_while(
    records: &impl UnwatchedRecords,
    client: ClientAddress<'_>,
    locks: &str,
    now: Duration,
    is_unchanged: impl Fn(&str) -> bool,
) -> Duration {
    let Ok(first) = records.first_look(client) else { return Duration::ZERO };
    if let Some(first) = first {
        // A record that has expired, or is dated in the future, does not count.
        let is_valid = first.at <= now && now - first.at <= RECORD_LIFETIME;
        if is_valid && is_unchanged(&first.locks) {
            return now - first.at;
        }
    }
    let record = UnwatchedSince { at: records.since_boot().max(now), locks: locks.to_owned() };
    if let Err(error) = records.keep(client, record) {
        log::debug!("{error:#}");
    }
    Duration::ZERO
}

impl UnwatchedRecords for Root {
    fn since_boot(&self) -> Duration {
        time::since_boot()
    }

    fn first_look(&self, client: ClientAddress<'_>) -> Result<Option<UnwatchedSince>> {
        let directory = PrivateDir::create(&self.path(RUN))?;
        let mut text = String::new();
        if let Some(file) = directory.try_file(&file_of(client), OFlag::O_RDONLY)? {
            file.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
        }
        Ok(parse_record(&text))
    }

    fn keep(&self, client: ClientAddress<'_>, record: UnwatchedSince) -> Result<()> {
        let flags = OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_TRUNC;
        let mut file = PrivateDir::create(&self.path(RUN))?.file(&file_of(client), flags)?;
        Ok(file.write_all(format!("{}\n{}\n", record.at.as_millis(), record.locks).as_bytes())?)
    }

    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>) {
        if let Err(error) = remove_records(self, clients) {
            log::debug!("cannot forget that clients were not seen: {error:#}");
        }
    }
}

/// Parses the time in milliseconds, and the lines of the locks. A truncated file is no record.
fn parse_record(text: &str) -> Option<UnwatchedSince> {
    let (at, locks) = text.split_once('\n')?;
    let at = Duration::from_millis(at.parse().ok()?);
    Some(UnwatchedSince { at, locks: locks.strip_suffix('\n')?.to_owned() })
}

fn remove_records<'a>(
    root: &Root,
    clients: impl IntoIterator<Item = ClientAddress<'a>>,
) -> Result<()> {
    // Without the directory there was no first look.
    let Some(directory) = PrivateDir::open(&root.path(RUN))? else { return Ok(()) };
    for client in clients {
        directory.remove(&file_of(client))?;
    }
    Ok(())
}

fn file_of((fsid, address): ClientAddress<'_>) -> String {
    file_name(&["unwatched", fsid, bare_address(address)].map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    const CLIENT: ClientAddress = ("f", "10.0.0.1:0/1");

    fn far(seconds: u64) -> Duration {
        time::since_boot() + Duration::from_secs(seconds)
    }

    #[test]
    fn the_first_look_counts_until_anything_speaks_for_a_life() {
        let (_directory, root) = tree(&[("/run/x", "")]);
        let seconds = |client, locks, after| silent_for(&root, client, locks, far(after)).as_secs();
        root.forget([CLIENT]);
        assert_eq!(seconds(CLIENT, "a 1", 0), 0);
        assert!((98..=100).contains(&seconds(CLIENT, "a 1", 100)));
        assert_eq!(seconds(("f", "10.0.0.1:0/2"), "a 1", 100), 0, "another client");
        assert_eq!(seconds(("g", CLIENT.1), "a 1", 100), 0, "another cluster");
        assert_eq!(seconds(CLIENT, "a 2", 100), 0, "it has been back");
        assert!((98..=100).contains(&seconds(CLIENT, "a 2", 200)));
        root.forget([("f", "v1:10.0.0.1:0/1")]);
        assert_eq!(seconds(CLIENT, "a 2", 200), 0, "it was seen alive");
        let too_late = 201 + RECORD_LIFETIME.as_secs();
        assert_eq!(seconds(CLIENT, "a 2", too_late), 0, "it may have been back meanwhile");
    }

    #[test]
    fn a_look_at_some_locks_keeps_a_first_look_that_had_them() {
        let (_directory, root) = tree(&[("/run/x", "")]);
        let seconds = |locks, after| silent_for_some_locks(&root, CLIENT, locks, far(after));
        silent_for(&root, CLIENT, "a 1\nb 1", far(0));
        assert!((98..=100).contains(&seconds("b 1", 100).as_secs()));
        assert!((98..=100).contains(&seconds("a 1\nb 1", 100).as_secs()));
        assert_eq!(seconds("b 12", 100), Duration::ZERO, "it has been back");
    }

    #[test]
    fn a_note_of_another_form_or_that_was_cut_short_is_none() {
        let (_directory, root) = tree(&[("/run/x", "")]);
        for text in ["", "12", "12\n", "12\na 1", "x\na 1\n", "99999999999999\na 1\n"] {
            silent_for(&root, CLIENT, "a 1", far(0));
            std::fs::write(root.path(format!("{RUN}/{}", file_of(CLIENT))), text).unwrap();
            assert_eq!(silent_for(&root, CLIENT, "a 1", far(100)), Duration::ZERO, "{text:?}");
        }
    }

    /// What is left of the record happens to equal the locks that the client has now.
    #[test]
    fn a_truncated_record_does_not_get_an_active_client_fenced() {
        let (_directory, root) = tree(&[("/run/x", "")]);
        silent_for(&root, CLIENT, "a 1\nb 1", far(0));
        let file = root.path(format!("{RUN}/{}", file_of(CLIENT)));
        let record = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, record.strip_suffix("\nb 1\n").unwrap()).unwrap();
        assert_eq!(silent_for(&root, CLIENT, "a 1", far(100)), Duration::ZERO);
    }
}
