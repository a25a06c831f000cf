//! Shares one connection per cluster among the queries of a survey, because authenticating costs
//! more than most queries.

use crate::base::reading::{Failure, Reading};
use crate::facts::pve::connection::Connection;
use crate::read::ceph::connect::connect;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::Cluster;
use libc::ETIMEDOUT;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// How long a connection is reused. After that its client may be dead.
const SHARED_FOR: Duration = Duration::from_secs(10);

/// Holds a connection once it is established. Other queries wait on the mutex until then.
type Slot = Arc<Mutex<Option<Arc<Cluster>>>>;

struct SharedSession {
    connection: Connection,
    since: Instant,
    slot: Slot,
}

/// The number of live `SharedSessions` guards, and the shared connections.
static OPEN: Mutex<(usize, Vec<SharedSession>)> = Mutex::new((0, Vec::new()));

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard: while one exists, [`open`] reuses its connections.
#[must_use = "connections are shared only until this is dropped"]
pub struct SharedSessions(());

impl SharedSessions {
    pub fn begin() -> Self {
        lock(&OPEN).0 += 1;
        Self(())
    }
}

impl Drop for SharedSessions {
    fn drop(&mut self) {
        let mut open = lock(&OPEN);
        open.0 -= 1;
        if open.0 == 0 {
            close(std::mem::take(&mut open.1));
        }
    }
}

/// Closes connections in the background, because that can block if the cluster is unresponsive.
fn close(sessions: Vec<SharedSession>) {
    if !sessions.is_empty() {
        let _ = thread::Builder::new().name("close".to_owned()).spawn(move || drop(sessions));
    }
}

/// Returns a connection for queries: the shared one if it exists, otherwise a new one. Each call on
/// a new connection times out after `limit`.
pub fn open(connection: &Connection, limit: Duration) -> Result<Arc<Cluster>, Failure> {
    let Some(slot) = slot_of(connection) else { return connect(connection, limit) };
    let mut slot = lock(&slot);
    if let Some(session) = &*slot {
        return Ok(Arc::clone(session));
    }
    let session = connect(connection, limit)?;
    *slot = Some(Arc::clone(&session));
    Ok(session)
}

fn slot_of(connection: &Connection) -> Option<Slot> {
    let mut open = lock(&OPEN);
    let (scopes, sessions) = &mut *open;
    let all = std::mem::take(sessions).into_iter();
    let (fresh, old) = all.partition(|shared| shared.since.elapsed() < SHARED_FOR);
    *sessions = fresh;
    close(old);
    if *scopes == 0 {
        return None;
    }
    if let Some(known) = sessions.iter().find(|shared| shared.connection == *connection) {
        return Some(Arc::clone(&known.slot));
    }
    let slot = Slot::default();
    let shared = SharedSession {
        connection: connection.clone(),
        since: Instant::now(),
        slot: Arc::clone(&slot),
    };
    sessions.push(shared);
    Some(slot)
}

/// Opens a private connection, for making a change, staying connected or testing a key.
pub fn open_own(connection: &Connection, limit: Duration) -> Result<Arc<Cluster>, Failure> {
    connect(connection, limit)
}

/// Runs a query on a cluster. Fails with `late` after `limit` plus at most a second.
pub fn ask<T: Send + 'static>(
    connection: &Connection,
    limit: Duration,
    late: Failure,
    question: impl FnOnce(&Arc<Cluster>) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let connection = connection.clone();
    deadline::answer(limit, late, move |_| question(&open(&connection, limit)?))
}

/// Calls `read` for each of `all` in order, over one connection. Returns within `deadline` plus at
/// most a second. Items not read by then get a timeout failure described by `what`.
pub fn read_each<T: Clone + Send + 'static, R: Clone + Send + 'static>(
    connection: &Connection,
    all: &[T],
    what: String,
    deadline: Duration,
    mut read: impl FnMut(&Arc<Cluster>, &T) -> Result<R, Failure> + Send + 'static,
) -> Vec<Reading<R>> {
    let mut readings = vec![Reading::Unknown(Failure::errno(what, ETIMEDOUT)); all.len()];
    let connection = connection.clone();
    let all = all.to_vec();
    let work = move |sender: &Sender<(usize, Reading<R>)>, wanted: &StillWanted| {
        let session = open(&connection, deadline);
        for (index, item) in all.iter().enumerate().take_while(|_| wanted.still()) {
            let reading =
                session.as_ref().map_err(Failure::clone).and_then(|session| read(session, item));
            let _ = sender.send((index, reading.into()));
        }
        session
    };
    if let Err(failure) =
        deadline::run_with_deadline(deadline, work, |(index, reading)| readings[index] = reading)
    {
        readings.fill(Reading::Unknown(failure));
    }
    readings
}
