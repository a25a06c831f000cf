//! Reads a cluster and any number of its images over one connection, within a deadline.

use crate::base::lookup::Lookup;
use crate::base::reading::{Failure, OrFailure, Origin, Reading};
use crate::facts::ceph::cluster::{ClusterFacts, Health, Paused};
use crate::facts::ceph::image::ImageReading;
use crate::facts::ceph::pools::PoolName;
use crate::facts::pve::connection::Connection;
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline::{self, StillWanted};
use crate::read::ceph::ffi::{Cluster, Image, libraries};
use crate::read::ceph::header_placement::read_header_placements;
use crate::read::ceph::image::{ImagePool, read_facts};
use crate::read::ceph::session::{lock, open};
use crate::read::ceph::{enoent_cause, image_names, inactive_groups, monitors, osds};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// How many images are read in parallel.
const READERS: usize = 16;

/// Reads the cluster's state and each image of `specs` (any pools and namespaces of one cluster),
/// in the order of `specs`. Registers no watch and changes nothing. librbd is loaded only if there
/// are specs.
///
/// Returns within `deadline` plus at most a second. Anything not read by then is `Unknown` with
/// [`Origin::Late`]. Errno 110 comes from Ceph's own timeout, which is shorter. The whole result is
/// `Unknown` only if connecting failed: errno 110 for no answer, 13 or 1 for a wrong key, 2 for a
/// missing ceph.conf or keyring, no errno if librados is not installed.
pub fn read_cluster(
    connection: &Connection,
    specs: &[Spec],
    deadline: Duration,
) -> Reading<(ClusterFacts, Vec<ImageReading>)> {
    read_all(connection, &ClusterQuery { specs, ..ClusterQuery::default() }, deadline, &|| ()).0
}

/// What to read of a cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClusterQuery<'a> {
    pub specs: &'a [Spec],
    /// Pools, and namespaces in them, whose images are to be listed.
    pub pools: &'a [PoolName],
}

pub type ClusterReading = Reading<(ClusterFacts, Vec<ImageReading>)>;

/// [`read_cluster`], and over the same connection the names of all images in some pools, in the
/// order of the pools. `on_image` is called after each image that was read.
pub fn read_all(
    connection: &Connection,
    query: &ClusterQuery<'_>,
    deadline: Duration,
    on_image: &dyn Fn(),
) -> (ClusterReading, Vec<Reading<Vec<String>>>) {
    let ClusterQuery { specs, pools } = *query;
    let mut collected = PartialClusterFacts::nothing(query);
    let hear = |news| {
        match news {
            ClusterReadUpdate::Image(index, reading) => {
                collected.images[index] = Some(reading);
                on_image();
            }
            ClusterReadUpdate::Fact(put) => put(&mut collected),
        }
        // While reads are paused no OSD answers, so there is no point in waiting.
        match collected.cluster.health.known().and_then(Health::paused) {
            Some(Paused::Reads | Paused::All) => ControlFlow::Break(()),
            Some(Paused::Writes) | None => ControlFlow::Continue(()),
        }
    };
    let own = connection.clone();
    let images = specs.to_vec();
    let lists = pools.to_vec();
    let work = move |sender: &Sender<ClusterReadUpdate>, wanted: &StillWanted| {
        read_and_send(
            &own,
            &ClusterQuery { specs: &images, pools: &lists },
            deadline,
            sender,
            wanted,
        )
    };
    let ended = deadline::run_until(deadline, work, hear);
    let listed = std::mem::take(&mut collected.listed);
    let cluster = match ended {
        Ok(ended) => collected.finish(connection, specs, ended),
        Err(failure) => Reading::Unknown(failure.on(Origin::Own)),
    };
    (cluster, listed)
}

/// A partial result, which the worker sends as soon as it has it.
enum ClusterReadUpdate {
    Image(usize, ImageReading),
    /// Stores any other result in its field.
    Fact(Box<dyn FnOnce(&mut PartialClusterFacts) + Send>),
}

/// The results received so far. The others are preset to a timeout.
struct PartialClusterFacts {
    fsid: Option<Result<String, Failure>>,
    cluster: ClusterFacts,
    images: Vec<Option<ImageReading>>,
    listed: Vec<Reading<Vec<String>>>,
}

impl PartialClusterFacts {
    fn nothing(ClusterQuery { specs, pools, .. }: &ClusterQuery<'_>) -> Self {
        let cluster = ClusterFacts {
            fsid: String::new(),
            own_addresses: Vec::new(),
            full_pools: Some(late("ask the monitors for `osd pool ls detail`")),
            pools_over_quota: Vec::new(),
            inactive_pools: Some(late("ask the monitors for `health detail`")),
            groups_per_osd: None,
            cache_tiers: BTreeMap::new(),
            osds: None,
            clock_skew: None,
            header_placements: Vec::new(),
            only_protocol: Lookup::Unknown,
            blocklist: late("ask the monitors for `osd blocklist ls`"),
            health: late("ask the monitors for `health`"),
            default_features: late("read the option rbd_default_features"),
            blocklist_expire_seconds: late("read the option rbd_blocklist_expire_seconds"),
        };
        let listed = pools.iter().map(|(pool, _)| late(&format!("list the images of {pool}")));
        Self { fsid: None, cluster, images: vec![None; specs.len()], listed: listed.collect() }
    }

    /// Builds the result. If the worker has `ended` with results missing, it hit a resource limit.
    fn finish(self, connection: &Connection, specs: &[Spec], ended: bool) -> ClusterReading {
        let missing = |what: String| if ended { given_up(what) } else { Failure::late(what) };
        let fsid = match self.fsid {
            Some(Ok(fsid)) => fsid,
            Some(Err(failure)) => return Reading::Unknown(failure),
            None => {
                return Reading::Unknown(missing(format!(
                    "connect to {}",
                    describe_connection(connection)
                )));
            }
        };
        let unread = |spec: &Spec| ImageReading::Unknown(missing(format!("open and read {spec}")));
        let images = self.images.into_iter().zip(specs);
        let images = images.map(|(image, spec)| image.unwrap_or_else(|| unread(spec))).collect();
        Reading::Known((ClusterFacts { fsid, ..self.cluster }, images))
    }
}

fn late<T>(what: &str) -> Reading<T> {
    Reading::Unknown(Failure::late(what))
}

/// The failure for a worker that ended early, most likely because it could not spawn a thread.
fn given_up(what: String) -> Failure {
    Failure::new(
        what,
        "rbd-preflight itself gave up halfway; is there a limit on memory or processes?",
    )
    .on(Origin::Own)
}

/// Sends a cluster fact along with the field to store it in. A closed channel is not an error: the
/// caller has stopped waiting.
fn send_fact<T: Send + 'static>(
    sender: &Sender<ClusterReadUpdate>,
    fact: T,
    place: fn(&mut ClusterFacts) -> &mut T,
) {
    let _ = sender.send(ClusterReadUpdate::Fact(Box::new(move |collected| {
        *place(&mut collected.cluster) = fact
    })));
}

/// Reads everything requested and sends the results. Returns the handles that are still open.
fn read_and_send(
    connection: &Connection,
    ClusterQuery { specs, pools }: &ClusterQuery<'_>,
    deadline: Duration,
    sender: &Sender<ClusterReadUpdate>,
    wanted: &StillWanted,
) -> Option<(Vec<Image>, Arc<Cluster>)> {
    if !specs.is_empty() {
        // Load librbd while the monitors are queried. The first librbd call waits for it.
        thread::spawn(|| drop(libraries()));
    }
    let cluster = open(connection, deadline);
    let fsid = cluster.as_ref().map_err(Failure::clone).and_then(|cluster| cluster.fsid());
    let _ = sender.send(ClusterReadUpdate::Fact(Box::new(|collected| collected.fsid = Some(fsid))));
    let cluster = cluster.ok()?;
    send_fact(sender, monitors::read_own_addresses(&cluster), |facts| &mut facts.own_addresses);
    let unread = Mutex::new(specs.iter().collect::<BTreeSet<_>>());
    let open = thread::scope(|scope| {
        scope.spawn(|| ask_monitors(&cluster, sender));
        scope.spawn(|| list_pools(&cluster, pools, sender, wanted));
        let (done, late) = channel::<()>();
        let asked = &cluster;
        let unread = &unread;
        let look_at_osds = move || {
            // Ceph times out after three quarters of the deadline. The OSD probe must finish before
            // that.
            if late.recv_timeout(deadline / 2) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            scope.spawn(move || {
                let images = lock(unread).iter().map(|spec| (*spec).clone()).collect();
                read_header_placements(asked, images, |placements| {
                    send_fact(sender, placements, |facts| &mut facts.header_placements);
                });
            });
            scope.spawn(move || {
                send_fact(sender, monitors::read_clock_skew(asked), |facts| &mut facts.clock_skew);
            });
            send_fact(sender, Some(osds::probe_osds(asked)), |facts| &mut facts.osds);
        };
        scope.spawn(look_at_osds);
        let on_read = |spec: &Spec| {
            lock(unread).remove(spec);
        };
        let open = read_images(&cluster, specs, sender, wanted, on_read);
        drop(done);
        open
    });
    Some((open, cluster))
}

fn ask_monitors(cluster: &Arc<Cluster>, sender: &Sender<ClusterReadUpdate>) {
    let features = monitors::read_default_features(cluster).into();
    send_fact(sender, features, |facts| &mut facts.default_features);
    let expiry = monitors::read_blocklist_expiry(cluster);
    send_fact(sender, expiry, |facts| &mut facts.blocklist_expire_seconds);
    send_fact(sender, monitors::read_blocklist(cluster), |facts| &mut facts.blocklist);
    send_fact(sender, monitors::read_only_protocol(cluster), |facts| &mut facts.only_protocol);
    let health = monitors::read_health(cluster);
    send_fact(sender, health.clone(), |facts| &mut facts.health);
    let per_osd = monitors::read_groups_per_osd(cluster, &health);
    send_fact(sender, per_osd, |facts| &mut facts.groups_per_osd);
    let full = monitors::read_full_pools(cluster, &health);
    let over_quota = full.known().map_or_default(|pools| pools.over_quota.clone());
    send_fact(sender, over_quota, |facts| &mut facts.pools_over_quota);
    send_fact(sender, Some(full.map(|pools| pools.all.clone())), |facts| &mut facts.full_pools);
    let send_inactive = |pools| send_fact(sender, Some(pools), |facts| &mut facts.inactive_pools);
    let inactive = inactive_groups::read_inactive_pools(cluster, &health, |listed| {
        send_inactive(Reading::Known(listed));
    });
    let has_inactive = inactive.known().is_some_and(|pools| !pools.is_empty());
    send_inactive(inactive);
    if has_inactive || full.known().is_some_and(|pools| !pools.all.is_empty()) {
        read_and_send_osds(cluster, sender);
    }
}

/// Sends the state of the OSDs. It does not replace one that includes their probes.
fn read_and_send_osds(cluster: &Cluster, sender: &Sender<ClusterReadUpdate>) {
    let osds = osds::read_osds(cluster);
    let _ = sender.send(ClusterReadUpdate::Fact(Box::new(move |collected| {
        collected.cluster.osds.get_or_insert(osds);
    })));
}

fn list_pools(
    cluster: &Arc<Cluster>,
    pools: &[PoolName],
    sender: &Sender<ClusterReadUpdate>,
    wanted: &StillWanted,
) {
    for (index, (pool, namespace)) in pools.iter().enumerate() {
        if !wanted.still() {
            return;
        }
        let images =
            cluster.pool(pool, namespace.as_deref()).and_then(|pool| image_names::images(&pool));
        let names = images.map(|images| images.into_iter().map(|(name, _)| name).collect());
        let names = names.or_failure(format_args!("list the images of {pool}"));
        let _ = sender.send(ClusterReadUpdate::Fact(Box::new(move |collected| {
            collected.listed[index] = names.into()
        })));
    }
}

/// Reads the images from a shared queue, so that a slow image delays few others. Returns the images
/// that are still open.
fn read_images(
    cluster: &Arc<Cluster>,
    specs: &[Spec],
    sender: &Sender<ClusterReadUpdate>,
    wanted: &StillWanted,
    on_read: impl Fn(&Spec) + Sync,
) -> Vec<Image> {
    let mut pools = HashMap::new();
    let look_for = |Spec { pool, namespace, .. }: &Spec| {
        let namespace = namespace.as_deref();
        Arc::new(cluster.pool(pool, namespace).map(ImagePool::new))
    };
    let images: Vec<_> = specs
        .iter()
        .map(|spec| {
            let pool = pools.entry((&spec.pool, &spec.namespace)).or_insert_with(|| look_for(spec));
            (spec, Arc::clone(pool))
        })
        .collect();
    if pools.values().any(|pool| matches!(**pool, Err(libc::ENOENT))) {
        // Monitors that were made anew know neither pools nor OSDs.
        read_and_send_osds(cluster, sender);
    }
    thread::scope(|scope| {
        // Prefetch in the background: the image readers need this last.
        for pool in pools.values() {
            scope.spawn(|| pool.as_ref().as_ref().map(ImagePool::has_mirroring));
        }
        let last = side_by_side(&images, wanted, |index, (spec, pool)| {
            let (reading, image) = match &**pool {
                Ok(pool) => read_image(pool, spec),
                Err(errno) => (enoent_cause::of_pool(spec, *errno), None),
            };
            on_read(spec);
            let _ = sender.send(ClusterReadUpdate::Image(index, reading));
            image
        });
        last.into_iter().flatten().collect()
    })
}

/// Calls `with` on each item, on several threads. A thread keeps each result until it takes the
/// next item. Returns the last result of each thread.
pub(crate) fn side_by_side<'a, T: Sync, Kept: Send>(
    all: &'a [T],
    wanted: &StillWanted,
    with: impl Fn(usize, &'a T) -> Kept + Sync,
) -> Vec<Kept> {
    let next = AtomicUsize::new(0);
    let take = || {
        let index = next.fetch_add(1, Ordering::Relaxed);
        all.get(index).map(|one| (index, one))
    };
    let work = || {
        let mut kept = None;
        while let Some((index, one)) = take()
            && wanted.still()
        {
            drop(kept.take());
            kept = Some(with(index, one));
        }
        kept
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..READERS.min(all.len())).map(|_| scope.spawn(work)).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
    })
}

/// What was read of an image, and the image itself if it could be opened.
fn read_image(pool: &ImagePool, spec: &Spec) -> (ImageReading, Option<Image>) {
    match pool.pool.open(&spec.image) {
        Ok(image) => {
            let facts = read_facts(spec, &image, pool).map(Box::new);
            (facts.map_or_else(ImageReading::Unknown, ImageReading::Found), Some(image))
        }
        Err(Failure { errno: Some(errno), .. }) => {
            (enoent_cause::of_image(spec, &pool.pool, errno), None)
        }
        Err(failure) => (ImageReading::Unknown(failure), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection() -> Connection {
        Connection {
            conf: Some("/nonexistent/ceph.conf".to_owned()),
            mon_host: None,
            user: "admin".to_owned(),
            keyring: None,
            ..Connection::default()
        }
    }

    fn spec(image: &str) -> Spec {
        Spec { pool: "rbd".to_owned(), namespace: None, image: image.to_owned() }
    }

    #[test]
    fn what_was_read_in_time_is_kept_and_the_rest_is_late() {
        let specs = [spec("a"), spec("b")];
        let mut heard = PartialClusterFacts::nothing(&ClusterQuery {
            specs: &specs,
            ..ClusterQuery::default()
        });
        heard.fsid = Some(Ok("f".to_owned()));
        heard.cluster.blocklist_expire_seconds = Reading::Known(0);
        heard.images[1] = Some(ImageReading::ImageMissing);
        let reading = heard.finish(&connection(), &specs, false);
        let (cluster, images) = reading.known().unwrap();
        assert_eq!(cluster.blocklist_expire_seconds, Reading::Known(0));
        assert_eq!(cluster.health.failure().unwrap().origin, Origin::Late);
        let late = Failure::late("open and read rbd/a");
        assert_eq!(images, &[ImageReading::Unknown(late), ImageReading::ImageMissing]);
    }

    #[test]
    fn no_word_at_all_is_not_known_to_be_the_clusters_fault() {
        let reading = PartialClusterFacts::nothing(&ClusterQuery::default()).finish(
            &connection(),
            &[],
            false,
        );
        let failure = reading.failure().unwrap();
        assert_eq!(failure.what, "connect to Ceph as client.admin, conf /nonexistent/ceph.conf");
        assert_eq!((failure.origin, failure.is_no_answer()), (Origin::Late, false));
    }
}
