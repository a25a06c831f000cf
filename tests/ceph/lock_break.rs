//! The last checks before a lock's owner is fenced. The owners here are alive, although the permit
//! says that they are dead.

use crate::ceph_facts::{facts, lock_break};
use crate::common::permit::with_permit;
use crate::common::{HANG, Lab, Writer, wait_until};
use rbd_preflight::change::break_stale_lock::{NotBroken, break_stale_lock};
use rbd_preflight::facts::ceph::image::LostClient;
use rbd_preflight::facts::pve::connection::Connection;
use rbd_preflight::rbd::action::{Action, Change};
use rbd_preflight::rbd::lock::{Locker, Watcher};
use rbd_preflight::rbd::spec::Spec;
use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A client that has an image open for writing, and does not take its lock.
pub struct IdleClient(Child);

impl IdleClient {
    pub fn start(lab: &Lab, image: &Spec) -> Self {
        let script = "import sys, rados, rbd\n\
            cluster = rados.Rados(conffile=sys.argv[1], rados_id='admin')\n\
            cluster.connect()\n\
            image = rbd.Image(cluster.open_ioctx('rbd'), sys.argv[2])\n\
            print('open', flush=True)\n\
            sys.stdin.read()";
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", script, &lab.conf(), &image.image]);
        let mut client = Self(python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let said = BufReader::new(client.0.stdout.take().unwrap()).lines().next();
        assert_eq!(said.unwrap().unwrap(), "open");
        client
    }
}

impl Drop for IdleClient {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct LockedImage {
    lab: Lab,
    image: Spec,
    writer: Writer,
    owner: Locker,
    watch: Watcher,
}

impl LockedImage {
    fn new() -> Self {
        let lab = Lab::shared();
        let image = lab.image("locked", &[]);
        let writer = lab.writer(&image);
        let facts = facts(&lab, &image);
        let owner = facts.lock.take().unwrap().lockers.remove(0);
        Self { lab, image, writer, owner, watch: facts.watchers.take().unwrap().remove(0) }
    }

    /// `lost` is the watch of the client that is recorded to have died with its node.
    fn break_lock(
        &self,
        connection: &Connection,
        lost: Option<Watcher>,
        readers: Vec<Watcher>,
        limit: Duration,
    ) -> Result<(), NotBroken> {
        let lost = lost.map(|Watcher { client, address, .. }| LostClient {
            client,
            address,
            watches: true,
            qemu: None,
        });
        let change = Change::BreakLock { owner: self.owner.clone(), readers };
        let action = Action { change, ..lock_break(&self.image, &self.owner) };
        with_permit(action, |permit| break_stale_lock(permit, connection, lost, limit))
    }

    fn is_owner_on_blocklist(&self) -> bool {
        self.lab.ceph(&["osd", "blocklist", "ls", "-f", "json"]).contains(&self.owner.address)
    }

    #[track_caller]
    fn assert_owner_is_not_fenced(&self) {
        assert!(!self.is_owner_on_blocklist() && self.writer.alive());
    }
}

/// The lab's writer stands in for a reader that owns the lock. Its writes are not checked, because
/// librbd fails a write with EROFS in the moment in which the tool holds the lock.
#[test]
fn an_owner_that_still_answers_is_asked_for_the_lock_and_not_fenced() {
    let locked = LockedImage::new();
    let readers = vec![locked.watch.clone()];
    // The owner may take the lock back at once, so the release may fail.
    let result = locked.break_lock(&locked.lab.connection("admin"), None, readers, HANG);
    assert_matches!(result, Ok(()) | Err(NotBroken::Failed(_)));
    assert!(!locked.is_owner_on_blocklist());
}

#[test]
fn an_owner_is_not_fenced_because_another_client_has_died() {
    let locked = LockedImage::new();
    let _other = IdleClient::start(&locked.lab, &locked.image);
    let watchers = facts(&locked.lab, &locked.image).watchers.take().unwrap();
    let lost = watchers.into_iter().find(|watch| *watch != locked.watch);
    let readers = vec![locked.watch.clone()];
    let result = locked.break_lock(&locked.lab.connection("admin"), lost, readers, HANG);
    assert_matches!(result, Err(NotBroken::Watched(_)));
    locked.assert_owner_is_not_fenced();
}

#[test]
fn a_lock_is_not_broken_under_a_client_that_has_just_opened_the_image() {
    let locked = LockedImage::new();
    let _other = IdleClient::start(&locked.lab, &locked.image);
    let lost = Some(locked.watch.clone());
    let result = locked.break_lock(&locked.lab.connection("admin"), lost, Vec::new(), HANG);
    assert_matches!(result, Err(NotBroken::Watched(_)));
    locked.assert_owner_is_not_fenced();
}

#[test]
fn a_lock_whose_owner_could_not_be_fenced_is_not_called_broken() {
    let locked = LockedImage::new();
    let lost = Some(locked.watch.clone());
    let result = locked.break_lock(&locked.lab.connection("poor"), lost, Vec::new(), HANG);
    assert_matches!(result, Err(NotBroken::MayNotBlocklist(_)));
}

/// A break that began this late could take effect after the hook has let the guest start.
#[test]
fn no_owner_is_fenced_once_the_time_for_that_is_up() {
    let locked = LockedImage::new();
    let limit = Duration::from_secs(12);
    // The connection waits at this pipe until the test puts the real ceph.conf in its place.
    let directory = tempfile::tempdir().unwrap();
    let conf = directory.path().join("ceph.conf");
    nix::unistd::mkfifo(&conf, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let connection =
        Connection { conf: Some(conf.display().to_string()), ..locked.lab.connection("admin") };
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            let _pipe = std::fs::File::create(&conf).unwrap();
            let begun = Instant::now();
            std::fs::remove_file(&conf).unwrap();
            std::fs::copy(locked.lab.conf(), &conf).unwrap();
            wait_until("half of the time is over", HANG, || begun.elapsed() > limit / 2);
        });
        locked.break_lock(&connection, Some(locked.watch.clone()), Vec::new(), limit)
    });
    locked.assert_owner_is_not_fenced();
    assert!(result.unwrap_err().to_string().contains("ETIMEDOUT"));
}
