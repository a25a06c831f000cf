//! Since when this node has seen a client without any watch. All runs share that for a while: after
//! a crash only the first guest that starts has to wait for the second look.
//!
//! Any sign of life voids the first look: a watch that a run reads ([`Sightings::forget`]), or a
//! change of the client's locks, which shows that it was back meanwhile.

use crate::rbd::address::bare_address;
use crate::sys::private_dir::{PrivateDir, RUN, file_name};
use crate::sys::root::Root;
use crate::sys::time;
use anyhow::Result;
use nix::fcntl::OFlag;
use std::io::{Read, Write};
use std::time::Duration;

/// For how long a first look counts.
const KEPT: Duration = Duration::from_secs(15 * 60);

/// The most bytes of a file that are read; a client may own some thousand locks.
const LONGEST: u64 = 4 << 20;

/// A client of a cluster: the cluster's fsid, and the client's address.
pub type ClientAddress<'a> = (&'a str, &'a str);

/// When a client was first seen without a watch, and the locks that it had then.
#[derive(Debug, Clone)]
pub struct Sighting {
    pub at: Duration,
    pub locks: String,
}

/// Where a node keeps its first looks: in /run, or in the memory of a simulation.
pub trait Sightings {
    /// The time since the boot.
    fn since_boot(&self) -> Duration;
    fn first_look(&self, client: ClientAddress<'_>) -> Result<Option<Sighting>>;
    fn keep(&self, client: ClientAddress<'_>, look: Sighting) -> Result<()>;
    /// Voids the first looks at these clients, since they live.
    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>);
}

/// How long before `now` (since the boot) a client was first seen without a watch and with these
/// locks. Zero if this is the first time, or if that cannot be read.
pub fn silent_for(
    looks: &impl Sightings,
    client: ClientAddress<'_>,
    locks: &str,
    now: Duration,
) -> Duration {
    let Ok(first) = looks.first_look(client) else { return Duration::ZERO };
    // A look that lies in the future or is too old does not count.
    let age = first.filter(|first| first.locks == locks).and_then(|it| now.checked_sub(it.at));
    age.filter(|age| *age <= KEPT).unwrap_or_else(|| {
        let look = Sighting { at: looks.since_boot().max(now), locks: locks.to_owned() };
        looks.keep(client, look).unwrap_or_else(|error| log::debug!("{error:#}"));
        Duration::ZERO
    })
}

impl Sightings for Root {
    fn since_boot(&self) -> Duration {
        time::since_boot()
    }

    fn first_look(&self, client: ClientAddress<'_>) -> Result<Option<Sighting>> {
        let (directory, mut text) = (PrivateDir::create(&self.path(RUN))?, String::new());
        if let Some(file) = directory.try_file(&file_of(client), OFlag::O_RDONLY)? {
            file.take(LONGEST).read_to_string(&mut text)?;
        }
        // A file that was cut short has no look.
        Ok(text.split_once('\n').and_then(|(at, locks)| {
            let at = Duration::from_millis(at.parse().ok()?);
            Some(Sighting { at, locks: locks.strip_suffix('\n')?.to_owned() })
        }))
    }

    fn keep(&self, client: ClientAddress<'_>, look: Sighting) -> Result<()> {
        let flags = OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_TRUNC;
        let mut file = PrivateDir::create(&self.path(RUN))?.file(&file_of(client), flags)?;
        Ok(file.write_all(format!("{}\n{}\n", look.at.as_millis(), look.locks).as_bytes())?)
    }

    fn forget<'a>(&self, clients: impl IntoIterator<Item = ClientAddress<'a>>) {
        let forget = || {
            // Without the directory there was no first look.
            let Some(directory) = PrivateDir::open(&self.path(RUN))? else { return Ok(()) };
            clients.into_iter().try_for_each(|client| directory.remove(&file_of(client)))
        };
        if let Err(error) = forget() {
            log::debug!("cannot forget that clients were not seen: {error:#}");
        }
    }
}

fn file_of((fsid, address): ClientAddress<'_>) -> String {
    file_name(&["unwatched", fsid, bare_address(address)].map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::pve::tree;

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
        let too_late = 201 + KEPT.as_secs();
        assert_eq!(seconds(CLIENT, "a 2", too_late), 0, "it may have been back meanwhile");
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
}
