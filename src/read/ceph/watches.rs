//! Finds the images in a cluster that given clients have open. A client with no watch on one image
//! may still be alive and watch others.
//!
//! A watch is a registration on an image's header object. The OSD drops it
//! `osd_client_watch_timeout` after the client's last ping (`Watch::got_ping` in Ceph's
//! `src/osd/Watch.cc`). Only a client that opens an image for writing has one. The search opens no
//! image: there may be thousands, and some may crash librbd. Instead it reads each image's lock
//! with one short request, because a writer to an image with exclusive-lock owns the lock. `rados`
//! then lists the watchers of the images that these clients have locked, and of as many others as
//! time allows.

use crate::base::command::Command;
use crate::base::reading::{Failure, OrFailure, Reading, error_text};
use crate::facts::ceph::pools::PoolName;
use crate::facts::pve::connection::{Connection, arguments};
use crate::rbd::address::bare_address;
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use crate::read::ceph::cluster::side_by_side;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::image_names;
use crate::read::ceph::objects::header;
use crate::read::ceph::session::{ask, open};
use crate::sys::process::{self, Outcome, Status};
use libc::{ENOENT, ERANGE, ETIMEDOUT};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// The result of searching some pools for watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watches {
    pub fsid: String,
    /// The images that were checked, each with its watchers.
    pub images: Vec<(Spec, Vec<Watcher>)>,
    /// Required reads that failed. One of the clients may have such an image open.
    pub unread: Vec<Failure>,
    /// The images that none of the clients has locked. Only some of them may be in `images`.
    pub others: Vec<Spec>,
    /// The pools whose images could not be listed, with the error, such as missing caps.
    pub closed: Vec<(PoolName, Failure)>,
    /// For each lock that one of the clients owns: the client id, and a token that changes when the
    /// client re-registers its watch. The token has the lock cookie and the header's mtime, because
    /// librbd often reuses the cookie.
    pub locks: Vec<(u64, String)>,
    /// `osd_client_watch_timeout` as this client sees it; a value set only for OSDs is not visible.
    /// `None` if there is no ceph.conf that could have set it.
    pub watch_timeout: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Search {
    /// The pools and namespaces to search, all of one cluster. A pool's default namespace implies
    /// its other namespaces.
    pub pools: Vec<PoolName>,
    /// Whether all other pools of the cluster are searched as well.
    pub everywhere: bool,
    /// Images to search besides those of the pools, each with its ID.
    pub images: Vec<(Spec, String)>,
    /// Images whose watchers are known already.
    pub known: BTreeSet<Spec>,
    /// The clients' numbers: 4127 is `client.4127`.
    pub clients: Vec<u64>,
    /// How long to keep beginning reads of images that none of the clients has locked. The rest are
    /// skipped.
    pub others: Duration,
    /// Whether reads of those images that are under way by then may finish. Otherwise they are cut
    /// off, and their images count as skipped too.
    pub finishes_others: bool,
}

/// Searches some pools for images that the clients have open. Registers no watch and changes
/// nothing. Returns within `deadline` plus at most a second; required reads that did not finish are
/// reported in `unread`.
pub fn read_watches(
    connection: &Connection,
    search: &Search,
    deadline: Duration,
) -> Reading<Watches> {
    let mut cluster = None;
    let mut over = false;
    let mut images = Vec::new();
    let mut unread = Vec::new();
    let mut closed = Vec::new();
    let mut locks = Vec::new();
    let mut others = Vec::new();
    let job = WatchSearch { connection: connection.clone(), search: search.clone(), deadline };
    let hear = |news| match news {
        WatchSearchUpdate::Connected(result) => cluster = Some(result),
        WatchSearchUpdate::Image(spec, watchers) => images.push((spec, watchers)),
        WatchSearchUpdate::Unread(failure) => unread.push(failure),
        WatchSearchUpdate::Closed(pool, failure) => closed.push((pool, failure)),
        WatchSearchUpdate::Lock(client, trace) => locks.push((client, trace)),
        WatchSearchUpdate::Over(left) => (over, others) = (true, left),
    };
    if let Err(failure) =
        deadline::run_with_deadline(deadline, move |sender, wanted| job.run(sender, wanted), hear)
    {
        return Reading::Unknown(failure);
    }
    let late = |what: &str| {
        Failure::errno(format!("{what} {}", describe_connection(connection)), ETIMEDOUT)
    };
    match cluster {
        Some(Ok((fsid, watch_timeout))) => {
            if !over {
                unread.push(late("look through all images of"));
            }
            Reading::Known(Watches { fsid, images, unread, others, closed, locks, watch_timeout })
        }
        Some(Err(failure)) => Reading::Unknown(failure),
        None => Reading::Unknown(late("connect to")),
    }
}

/// Ceph's default of `osd_client_watch_timeout`.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads how long an OSD keeps a dead client's watch. Returns within `limit` plus at most a second.
pub fn read_watch_timeout(connection: &Connection, limit: Duration) -> Result<Duration, Failure> {
    let late = Failure::errno(format!("connect to {}", describe_connection(connection)), ETIMEDOUT);
    let own = connection.clone();
    ask(connection, limit, late, move |session| {
        Ok(watch_timeout(&own, session).unwrap_or(WATCH_TIMEOUT))
    })
}

fn watch_timeout(connection: &Connection, session: &Cluster) -> Option<Duration> {
    connection.conf.as_ref()?;
    let value = session.option("osd_client_watch_timeout").ok()?;
    value.trim().parse().ok().map(Duration::from_secs)
}

enum WatchSearchUpdate {
    Connected(Result<(String, Option<Duration>), Failure>),
    Image(Spec, Vec<Watcher>),
    Unread(Failure),
    Closed(PoolName, Failure),
    Lock(u64, String),
    /// All required reads are done. These images are left.
    Over(Vec<Spec>),
}

struct WatchSearch {
    connection: Connection,
    search: Search,
    deadline: Duration,
}

struct ListedImage {
    pool: Arc<Pool>,
    spec: Spec,
    id: String,
}

impl WatchSearch {
    /// Send errors are ignored: a closed channel means that the caller has stopped waiting.
    fn run(&self, sender: &Sender<WatchSearchUpdate>, wanted: &StillWanted) {
        let end = Instant::now() + self.deadline;
        let session = match open(&self.connection, self.deadline) {
            Ok(session) => session,
            Err(failure) => return drop(sender.send(WatchSearchUpdate::Connected(Err(failure)))),
        };
        let timeout = watch_timeout(&self.connection, &session);
        let connected = session.fsid().map(|fsid| (fsid, timeout));
        let _ = sender.send(WatchSearchUpdate::Connected(connected));
        let mut images = self.images(&session, sender, wanted);
        for (spec, id) in &self.search.images {
            match reach(&session, &spec.pool, spec.namespace.as_deref()) {
                Ok(None) => {}
                Ok(Some(pool)) => {
                    images.push(ListedImage { pool, spec: spec.clone(), id: id.clone() })
                }
                Err(failure) => drop(sender.send(WatchSearchUpdate::Unread(failure))),
            }
        }
        let (found, locks) = channel();
        side_by_side(&images, wanted, |_, image| match self.lock_of(image, sender) {
            Ok(lock) => drop(found.send((image, lock))),
            Err(failure) => drop(sender.send(WatchSearchUpdate::Unread(failure))),
        });
        drop(found);
        let is_asked = |(image, lock): &(&ListedImage, LockOwner)| {
            *lock != LockOwner::Gone && !self.search.known.contains(&image.spec)
        };
        let (theirs, mut others): (Vec<_>, Vec<_>) =
            locks.iter().filter(is_asked).partition(|(_, lock)| *lock == LockOwner::Theirs);
        side_by_side(&theirs, wanted, |_, (image, _)| {
            let _ = sender.send(match watchers(&self.connection, image, end) {
                Ok(watchers) => WatchSearchUpdate::Image(image.spec.clone(), watchers),
                Err(failure) => WatchSearchUpdate::Unread(failure),
            });
        });
        // Reads may have been skipped otherwise. The caller no longer listens then either.
        if wanted.still() {
            let left = others.iter().map(|(image, _)| image.spec.clone()).collect();
            let _ = sender.send(WatchSearchUpdate::Over(left));
        }
        // Check unlocked images first: a locked image is usually open only by the lock owner.
        others.sort_by_key(|(_, lock)| *lock == LockOwner::Others);
        let until = Instant::now() + self.search.others;
        let end = if self.search.finishes_others { end } else { end.min(until) };
        side_by_side(&others, wanted, |_, (image, _)| {
            if Instant::now() >= until {
                return;
            }
            if let Ok(watchers) = watchers(&self.connection, image, end) {
                let _ = sender.send(WatchSearchUpdate::Image(image.spec.clone(), watchers));
            }
        });
    }

    /// Lists the images to check. Pools are listed in parallel, so an unresponsive one does not
    /// delay the others.
    fn images(
        &self,
        session: &Arc<Cluster>,
        sender: &Sender<WatchSearchUpdate>,
        wanted: &StillWanted,
    ) -> Vec<ListedImage> {
        let mut pools: BTreeMap<String, BTreeSet<Option<String>>> = BTreeMap::new();
        if self.search.everywhere {
            match session.pools().or_failure("list the cluster's pools") {
                Ok(all) => pools.extend(all.into_iter().map(|pool| (pool, BTreeSet::from([None])))),
                Err(failure) => drop(sender.send(WatchSearchUpdate::Unread(failure))),
            }
        }
        for (pool, namespace) in &self.search.pools {
            pools.entry(pool.clone()).or_default().insert(namespace.clone());
        }
        let pools: Vec<_> = pools.into_iter().collect();
        let (found, images) = channel();
        side_by_side(&pools, wanted, |_, (pool, namespaces)| {
            let mut namespaces = namespaces.clone();
            let closed = |namespace: Option<String>, failure| {
                drop(sender.send(WatchSearchUpdate::Closed((pool.clone(), namespace), failure)));
            };
            if namespaces.contains(&None) {
                match namespaces_of(session, pool) {
                    Ok(more) => namespaces.extend(more.into_iter().map(Some)),
                    Err(failure) => closed(None, failure),
                }
            }
            for namespace in namespaces {
                match listed(session, pool, namespace.as_deref()) {
                    Ok(more) => drop(found.send(more)),
                    Err(failure) => closed(namespace, failure),
                }
            }
        });
        drop(found);
        images.into_iter().flatten().collect()
    }

    /// Reads the owner of an image's lock, and reports the lock if one of the clients owns it.
    fn lock_of(
        &self,
        image: &ListedImage,
        sender: &Sender<WatchSearchUpdate>,
    ) -> Result<LockOwner, Failure> {
        let header = header(&image.id);
        let what = format!("read the lock of {}", image.spec);
        let owners = match image.pool.class_method(c"lock", &header, "get_info", &LOCK_NAME) {
            Ok(answer) => {
                owners(&answer).ok_or_else(|| Failure::new(&what, "answer not understood"))?
            }
            // ENOENT: no header, so the image cannot be open. ERANGE: more owners than an exclusive
            // lock can have.
            Err(ENOENT) => return Ok(LockOwner::Gone),
            Err(ERANGE) => return Ok(LockOwner::Theirs),
            Err(errno) => return Err(Failure::errno(what, errno)),
        };
        let theirs: Vec<_> =
            owners.iter().filter(|(client, _)| self.search.clients.contains(client)).collect();
        if theirs.is_empty() {
            return Ok(if owners.is_empty() { LockOwner::Nobodys } else { LockOwner::Others });
        }
        let modified = image.pool.modified(&header).or_failure(what)?;
        for (client, cookie) in theirs {
            let _ = sender.send(WatchSearchUpdate::Lock(
                *client,
                format!("{} {cookie:?} {modified}", image.spec),
            ));
        }
        Ok(LockOwner::Theirs)
    }
}

/// The owner of an image's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockOwner {
    /// One of the clients being searched for, or possibly one.
    Theirs,
    /// A different client. The clients being searched for may still have the image open.
    Others,
    Nobodys,
    /// There is no such image any more.
    Gone,
}

/// `cls_lock_get_info_op` for the lock `rbd_lock` (Ceph's `src/cls/lock/cls_lock_ops.h`): version
/// 1, compatible with 1, twelve bytes, a name of eight.
const LOCK_NAME: [u8; 18] = *b"\x01\x01\x0c\0\0\0\x08\0\0\0rbd_lock";

/// The numbers of the clients that an answer to `get_info` names as owners, and their cookies: a
/// map of `locker_id_t` (`entity_name_t`, a cookie) to `locker_info_t`
/// (`src/cls/lock/cls_lock_types.h`).
fn owners(answer: &[u8]) -> Option<Vec<(u64, String)>> {
    let mut answer = Decoder::new(answer).structure()?;
    let number = answer.u32()?;
    let owner = |_| {
        let mut id = answer.structure()?;
        let _kind = id.u8()?;
        let client = id.u64()?;
        let cookie = id.text()?;
        answer.structure()?;
        Some((client, cookie))
    };
    (0..number).map(owner).collect()
}

/// Opens a pool or namespace. `None` if the pool does not exist, in which case it has no images.
fn reach(
    session: &Arc<Cluster>,
    pool: &str,
    namespace: Option<&str>,
) -> Result<Option<Arc<Pool>>, Failure> {
    match session.pool(pool, namespace) {
        Err(ENOENT) => Ok(None),
        found => found.map(Some).or_failure(format_args!("look into the pool {pool}")),
    }
}

fn namespaces_of(session: &Arc<Cluster>, pool: &str) -> Result<Vec<String>, Failure> {
    let Some(found) = reach(session, pool, None)? else { return Ok(Vec::new()) };
    image_names::namespaces(&found)
        .or_failure(format_args!("list the namespaces of the pool {pool}"))
}

fn listed(
    session: &Arc<Cluster>,
    pool: &str,
    namespace: Option<&str>,
) -> Result<Vec<ListedImage>, Failure> {
    let Some(found) = reach(session, pool, namespace)? else { return Ok(Vec::new()) };
    let images = image_names::images(&found);
    let images = images.or_failure(format_args!("list the images of the pool {pool}"))?;
    let all = images.into_iter().map(|(image, id)| ListedImage {
        pool: Arc::clone(&found),
        spec: Spec { pool: pool.to_owned(), namespace: namespace.map(str::to_owned), image },
        id,
    });
    Ok(all.collect())
}

/// `rados` may take until `end`. It needs seconds to start on a busy node.
fn watchers(
    connection: &Connection,
    image: &ListedImage,
    end: Instant,
) -> Result<Vec<Watcher>, Failure> {
    let left = end.saturating_duration_since(Instant::now());
    let Spec { pool, namespace, .. } = &image.spec;
    listed_by_rados(connection, pool, namespace.as_deref(), &header(&image.id), left)
}

/// Lists an object's watchers with `rados`, because the librados C API has no call for it. Empty if
/// the object does not exist. Times out after `limit`.
pub(super) fn listed_by_rados(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    object: &str,
    limit: Duration,
) -> Result<Vec<Watcher>, Failure> {
    let failed =
        |message| Failure::new(format!("list the watchers of {object} in {pool}"), message);
    let listed = ask_rados(connection, pool, namespace, "listwatchers", object, limit);
    let one = |line| parse_watcher(line).ok_or_else(|| failed(format!("not understood: {line}")));
    listed.map_err(failed)?.lines().map(one).collect()
}

/// Runs a `rados` command on an object and returns its output or its error message. The output is
/// empty if the object does not exist.
pub(super) fn ask_rados(
    connection: &Connection,
    pool: &str,
    namespace: Option<&str>,
    command: &str,
    object: &str,
    limit: Duration,
) -> Result<String, String> {
    let arguments = arguments(pool, namespace, connection);
    let command = Command::new("rados").args(arguments).args([command, object]).deadline(limit);
    let outcome = process::ask(&command).map_err(|error| error_text(&error))?;
    match outcome.status {
        Status::Exit(0) => Ok(String::from_utf8_lossy(&outcome.stdout).into_owned()),
        // Match the object's name, because a missing pool, keyring or ceph.conf gives the same
        // errno.
        _ if outcome.said().contains(&format!("{pool}/{object}: (2)")) => Ok(String::new()),
        _ => Err(failure_cause(&outcome)),
    }
}

/// Why `rados` failed. It prints nothing while it waits for an OSD, or if it is killed.
fn failure_cause(outcome: &Outcome) -> String {
    match (outcome.status, outcome.said()) {
        (Status::Exit(_), said) if !said.is_empty() => said,
        (Status::TimedOut, _) => {
            outcome.with_stderr(format!("no answer within {} s", outcome.duration.as_secs()))
        }
        (status, _) => outcome.with_stderr(status),
    }
}

/// `watcher=127.0.0.1:0/3016423158 client.4127 cookie=1`.
fn parse_watcher(line: &str) -> Option<Watcher> {
    let mut words = line.split_whitespace();
    let address = bare_address(words.next()?.strip_prefix("watcher=")?).to_owned();
    let client = words.next()?.strip_prefix("client.")?.parse().ok()?;
    let cookie = words.next()?.strip_prefix("cookie=")?.parse().ok()?;
    Some(Watcher { address, client, cookie })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::ceph::encoding::encoded_text;

    #[test]
    fn the_owners_of_a_lock_are_read_from_an_answer() {
        let structure = |inside: &[u8]| {
            [&[1, 1][..], &u32::try_from(inside.len()).unwrap().to_le_bytes(), inside].concat()
        };
        let id =
            structure(&[b"\x08\x1f\x10\0\0\0\0\0\0".as_slice(), &encoded_text("auto 7")].concat());
        let info = structure(&[0; 40]);
        let answer = structure(&[&[1, 0, 0, 0][..], &id, &info, &[1, 0, 0, 0, 0]].concat());
        assert_eq!(owners(&answer), Some(vec![(4127, "auto 7".to_owned())]));
        assert_eq!(owners(&structure(&[0; 9])), Some(Vec::new()));
        assert!((0..answer.len()).all(|length| owners(&answer[..length]).is_none()), "cut short");
    }

    #[test]
    fn a_rados_that_fails_without_a_word_still_has_a_cause() {
        for (status, stderr, expected) in [
            (Status::TimedOut, "", "no answer within 5 s"),
            (Status::Signal(9), "", "killed by signal 9"),
            (Status::Exit(1), "\n", "exit 1"),
            (Status::Signal(6), "terminate called\n", "killed by signal 6: terminate called"),
            (Status::Exit(1), "error opening pool x\n", "error opening pool x"),
        ] {
            let outcome = Outcome {
                command: "rados listwatchers x".to_owned(),
                status,
                stdout: Vec::new(),
                stdout_truncated: false,
                stderr_tail: stderr.to_owned(),
                duration: Duration::from_secs(5),
                survived_kill: false,
            };
            assert_eq!(failure_cause(&outcome), expected);
        }
    }

    #[test]
    fn what_rados_lists_is_a_watcher() {
        let watcher =
            Watcher { address: "127.0.0.1:0/3016423158".to_owned(), client: 4127, cookie: 1 };
        assert_eq!(
            parse_watcher("watcher=127.0.0.1:0/3016423158 client.4127 cookie=1"),
            Some(watcher)
        );
        assert_eq!(parse_watcher("watcher= client.4127 cookie="), None);
    }
}
