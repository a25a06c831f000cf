//! A persistent Ceph connection, so that `watch` does not authenticate again every half minute.

use crate::base::reading::{Failure, OrFailure, Reading};
use crate::facts::pve::connection::Connection;
use crate::rbd::blocklist::{BlocklistEntry, entry_of};
use crate::rbd::lock::{Watcher, watcher_of};
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::Cluster;
use crate::read::ceph::monitors::{read_blocklist, read_own_addresses};
use crate::read::ceph::session::open_own;
use libc::{ESHUTDOWN, ETIMEDOUT};
use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// An image whose watchers are to be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchersQuestion {
    pub image: Spec,
    /// Its id, which a rename does not change, where it is known.
    pub id: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchersAnswer {
    pub fsid: String,
    /// The addresses of this service's own client. All clients on this node share its IP address.
    pub own: Vec<String>,
    pub blocklist: Reading<Vec<BlocklistEntry>>,
    pub watchers: Vec<(Spec, Reading<Vec<Watcher>>)>,
    /// The address of each lock's owner that does not watch its image.
    pub silent_owners: BTreeMap<Spec, String>,
}

impl WatchersAnswer {
    /// Returns the owner of an image's lock if it is on the blocklist and has lost its watch.
    pub fn fenced_owner(&self, image: &Spec) -> Option<&str> {
        let owner = self.silent_owners.get(image)?;
        entry_of(owner, self.blocklist.known()?).map(|_| owner.as_str())
    }
}

/// The clients of one image.
struct Clients {
    watchers: Vec<Watcher>,
    /// The address of the lock's owner, unless that is one of the watchers.
    silent_owner: Option<String>,
}

/// How long to wait for a worker before a new connection is made. All of Ceph's own timeouts have
/// passed long before; a call that does not return by then never does.
const GIVEN_UP: Duration = Duration::from_mins(10);

/// A cluster connection that is opened on first use and reopened after a failure.
pub struct PersistentConnection {
    connection: Connection,
    session: Arc<Mutex<KeptSession>>,
}

enum KeptSession {
    None,
    /// An idle connection.
    Open(Arc<Cluster>),
    /// In use by a worker since this time. The worker may be stuck until Ceph's timeouts expire.
    Lent(Instant),
}

enum WatchersUpdate {
    Connected(Result<WatchersAnswer, Failure>),
    Watchers(Spec, Result<Clients, Failure>),
}

impl PersistentConnection {
    pub fn new(connection: Connection) -> Self {
        Self { connection, session: Arc::new(Mutex::new(KeptSession::None)) }
    }

    pub fn place(&self) -> String {
        describe_connection(&self.connection)
    }

    /// Reads the blocklist and the watchers of some images. Registers no watch and changes nothing.
    /// Returns within `deadline` plus at most a second, omitting images not read by then.
    pub fn ask(
        &self,
        questions: &[WatchersQuestion],
        deadline: Duration,
    ) -> Reading<WatchersAnswer> {
        let mut answer = Err(Failure::errno(format!("ask {}", self.place()), ETIMEDOUT));
        let now = Instant::now();
        let Some(session) = self.lend(now) else { return answer.into() };
        let shared = Arc::clone(&self.session);
        let connection = self.connection.clone();
        let questions = questions.to_vec();
        let work = move |sender: &Sender<WatchersUpdate>, wanted: &StillWanted| {
            let after = work(session, &connection, questions, deadline, sender, wanted);
            put_back(&shared, now, after);
        };
        let hear = |news| match news {
            WatchersUpdate::Connected(first) => answer = first,
            WatchersUpdate::Watchers(image, clients) => {
                let Ok(answer) = &mut answer else { return };
                if let Ok(Clients { silent_owner: Some(owner), .. }) = &clients {
                    answer.silent_owners.insert(image.clone(), owner.clone());
                }
                answer.watchers.push((image, clients.map(|clients| clients.watchers).into()));
            }
        };
        if let Err(failure) = deadline::run_with_deadline(deadline, work, hear) {
            put_back(&self.session, now, None);
            return Reading::Unknown(failure);
        }
        answer.into()
    }

    /// The connection, for one worker; `None` while another one still has it.
    fn lend(&self, now: Instant) -> Option<Option<Arc<Cluster>>> {
        let mut session = self.session.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(&*session, KeptSession::Lent(since) if now.duration_since(*since) < GIVEN_UP) {
            return None;
        }
        match std::mem::replace(&mut *session, KeptSession::Lent(now)) {
            KeptSession::Open(cluster) => Some(Some(cluster)),
            KeptSession::None | KeptSession::Lent(_) => Some(None),
        }
    }
}

/// Returns the connection that was lent at `since`. Does nothing if that worker was abandoned.
fn put_back(session: &Mutex<KeptSession>, since: Instant, cluster: Option<Arc<Cluster>>) {
    let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
    if matches!(&*session, KeptSession::Lent(lent) if *lent == since) {
        *session = cluster.map_or(KeptSession::None, KeptSession::Open);
    }
}

/// Runs the queries and returns the connection for reuse, or `None` if it must be reopened.
fn work(
    session: Option<Arc<Cluster>>,
    connection: &Connection,
    questions: Vec<WatchersQuestion>,
    deadline: Duration,
    sender: &Sender<WatchersUpdate>,
    wanted: &StillWanted,
) -> Option<Arc<Cluster>> {
    let (cluster, answer) = match begin(session, connection, deadline) {
        Ok(begun) => begun,
        Err(failure) => {
            let _ = sender.send(WatchersUpdate::Connected(Err(failure)));
            return None;
        }
    };
    let _ = sender.send(WatchersUpdate::Connected(Ok(answer)));
    for ask in questions {
        if !wanted.still() {
            return None;
        }
        let clients = read_clients(&cluster, &ask);
        let errno = clients.as_ref().err().and_then(|failure| failure.errno);
        let _ = sender.send(WatchersUpdate::Watchers(ask.image, clients));
        if [Some(ETIMEDOUT), Some(ESHUTDOWN)].contains(&errno) {
            // Either the OSDs do not answer, and the next image would time out too, or this client
            // is blocklisted and this connection is useless.
            return None;
        }
    }
    Some(cluster)
}

fn begin(
    session: Option<Arc<Cluster>>,
    connection: &Connection,
    deadline: Duration,
) -> Result<(Arc<Cluster>, WatchersAnswer), Failure> {
    let cluster = session.map_or_else(|| open_own(connection, deadline), Ok)?;
    let blocklist = read_blocklist(&cluster);
    if let Some(failure) = blocklist.failure().filter(|failure| failure.is_no_answer()) {
        return Err(failure.clone());
    }
    let fsid = cluster.fsid()?;
    let own = read_own_addresses(&cluster);
    let (watchers, silent_owners) = (Vec::new(), BTreeMap::new());
    Ok((cluster, WatchersAnswer { fsid, own, blocklist, watchers, silent_owners }))
}

/// Reads an image's watchers. This opens the image, because the librados C API cannot list them.
/// The open reads its lock anyway.
fn read_clients(
    cluster: &Arc<Cluster>,
    WatchersQuestion { image, id }: &WatchersQuestion,
) -> Result<Clients, Failure> {
    let Spec { pool, namespace, .. } = image;
    let found = cluster.pool(pool, namespace.as_deref());
    let pool = found.or_failure(format_args!("look into the pool {pool}"))?;
    let open = match id.as_deref().filter(|id| !id.is_empty()) {
        Some(id) => pool.open_by_id(id)?,
        None => pool.open(&image.image)?,
    };
    let watchers = open.watchers().or_failure(format_args!("list the watchers of {image}"))?;
    let lock = open.lock().ok().filter(|lock| lock.set_by_hand().is_none());
    let mut owners = lock.into_iter().flat_map(|lock| lock.lockers);
    let silent_owner = owners.find(|owner| watcher_of(owner, &watchers).is_none());
    Ok(Clients { silent_owner: silent_owner.map(|owner| owner.address), watchers })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_never_returns_does_not_keep_the_cluster_silent_for_ever() {
        let user = "admin".to_owned();
        let kept = PersistentConnection::new(Connection {
            conf: None,
            mon_host: None,
            user,
            keyring: None,
            ..Connection::default()
        });
        let is_lent = |now| kept.lend(now).is_some();
        let first = Instant::now();
        let second = first + GIVEN_UP;
        assert!(is_lent(first) && !is_lent(first) && !is_lent(second - Duration::from_secs(1)));
        assert!(is_lent(second));
        put_back(&kept.session, first, None);
        assert!(!is_lent(second), "the first worker returned, and the second is still at work");
        put_back(&kept.session, second, None);
        assert!(is_lent(second));
    }
}
