//! Finds the pools that a storage's images use, builds the caps for them, and asks the OSDs whether
//! a user may read and write there.

use crate::base::reading::{Errno, Failure, OrFailure, is_not_permitted};
use crate::facts::ceph::caps::{Caps, with_pools};
use crate::facts::ceph::pools::PoolName;
use crate::facts::pve::connection::Connection;
use crate::facts::pve::storage::RbdStorage;
use crate::read::ceph::deadline;
use crate::read::ceph::encoding::Decoder;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::image_names::images;
use crate::read::ceph::monitors::read_cache_tiers;
use crate::read::ceph::objects::{HeaderObject, exists, own_value};
use crate::read::ceph::session::open_own;
use crate::tools::keys::ceph_users::CALLS;
use libc::{EIO, ENOENT};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// What the names of the objects that hold an image's data begin with.
const DATA: &str = "rbd_data";

/// The object outside of all namespaces in which librbd keeps a pool's options. Before the pool's
/// first image, it writes [`VALIDATED`] there (`librbd/image/ValidatePoolRequest.cc`).
const INFO: &str = "rbd_info";
const VALIDATED: &[u8] = b"overwrite validated";

/// Where a user's new images on a storage keep their data and journals.
pub struct NewImagePools {
    pub pools: Vec<String>,
    /// The pool for their data, if a user that is limited to the storage's namespace cannot create
    /// images there yet.
    pub uninitialized: Option<String>,
}

impl NewImagePools {
    pub fn read(
        connection: &Connection,
        storage: &RbdStorage,
        limit: Duration,
    ) -> Result<Self, Failure> {
        let (own, section) = (connection.clone(), storage.clone());
        let late = Failure::late(format!("look for the pools of new images on {}", storage.id));
        deadline::answer(limit * CALLS, late, move |_| Self::of(&open_own(&own, limit)?, &section))
    }

    fn of(cluster: &Arc<Cluster>, storage: &RbdStorage) -> Result<Self, Failure> {
        let option = |name: &str| {
            let pool = cluster.pool(&storage.pool, None);
            let value = match pool.and_then(|pool| own_value(&pool, INFO, name)) {
                Ok(Some(value)) => Ok(value),
                Err(errno) if !is_not_permitted(errno) => Err(errno),
                _ => cluster.option(name),
            };
            let value = value.or_failure(format_args!("read {name} for the pool {}", storage.pool));
            value.map(|value| Some(value).filter(|value| !value.is_empty()))
        };
        let data = storage.data_pool.clone().or(option("rbd_default_data_pool")?);
        let data = data.unwrap_or_else(|| storage.pool.clone());
        let is_ready = storage.namespace.is_none()
            || option("rbd_validate_pool")?.as_deref() == Some("false")
            || match cluster.pool(&data, None).and_then(|pool| pool.read(INFO)) {
                Err(ENOENT) => false,
                // This user creates no image there either.
                Err(errno) if is_not_permitted(errno) => true,
                info => info.or_failure(format_args!("read {INFO} of {data}"))? == VALIDATED,
            };
        Ok(Self {
            uninitialized: (!is_ready).then(|| data.clone()),
            pools: [data].into_iter().chain(option("rbd_journal_pool")?).collect(),
        })
    }
}

/// Builds the caps that a storage's user needs: for its pool, its data pool, the pools of its
/// images' data, journals and parents, and the cache tiers of all these. The mon and osd caps cover
/// everything that Proxmox VE does with an image (verified on 20.2.4). The mgr caps allow `ceph rbd
/// task` as well. `for_new_images` are the [`NewImagePools`] of the present user.
pub fn rights(
    connection: &Connection,
    storage: &RbdStorage,
    for_new_images: Vec<String>,
    limit: Duration,
) -> Result<Caps, Failure> {
    let own = connection.clone();
    let section = storage.clone();
    let late = Failure::late(format!("look for the pools of the images of {}", storage.id));
    let places = deadline::answer(limit * CALLS, late, move |_| {
        let cluster = open_own(&own, limit)?;
        let mut places = Places::of(&cluster, &section, None)?;
        places.add_for_new_images(for_new_images, &section);
        // The OSDs check a request against the caps for the cache tier that gets it.
        let tiers = read_cache_tiers(&cluster)?;
        for (pool, namespace) in places.found.clone() {
            tiers.get(&pool).into_iter().for_each(|it| places.add((it.clone(), namespace.clone())));
        }
        Ok(places.found)
    })?;
    let places: Vec<(&str, Option<&str>)> =
        places.iter().map(|(pool, namespace)| (pool.as_str(), namespace.as_deref())).collect();
    let of =
        |places: &[_]| with_pools(&Caps::default(), places).0.remove("osd").unwrap_or_default();
    let all = [("mon", "profile rbd".to_owned()), ("osd", of(&places)), ("mgr", of(&places[..1]))];
    Ok(Caps(all.map(|(service, caps)| (service.to_owned(), caps)).into()))
}

/// Returns what the OSDs refuse the connection's user, such as `write to the pool vms-ec`. `None`
/// if it can read all data of the storage's images, and write all but that of their parents. `only`
/// limits that to the images with these names. Changes nothing.
pub fn find_refusal(
    connection: &Connection,
    storage: &RbdStorage,
    only: Option<BTreeSet<String>>,
    limit: Duration,
) -> Result<Option<String>, Failure> {
    let own = connection.clone();
    let section = storage.clone();
    let late = Failure::late(format!("try the rights of client.{}", connection.user));
    deadline::answer(limit * CALLS, late, move |_| {
        let cluster = open_own(&own, limit)?;
        // A pool that the user cannot discover lies behind one that it may not read.
        let mut places = Places::of(&cluster, &section, only.as_ref())?;
        if only.is_none() {
            places.add_for_new_images(NewImagePools::of(&cluster, &section)?.pools, &section);
        }
        let Places { found, written, .. } = places;
        let tiers = read_cache_tiers(&cluster)?;
        for place in &found {
            let (name, namespace) = place;
            let pool = match cluster.pool(name, namespace.as_deref()) {
                Err(ENOENT) => continue,
                pool => pool.or_failure(format_args!("look into the pool {name}"))?,
            };
            let refused = refused_in(&pool, written.contains(place));
            if let Some(verb) = refused.or_failure(format_args!("try the pool {name}"))? {
                let tier = tiers.get(name).map(|tier| format!(", whose cache tier is {tier}"));
                return Ok(Some(format!("{verb} the pool {name}{}", tier.unwrap_or_default())));
            }
        }
        Ok(None)
    })
}

/// librados sends these requests to the pool's cache tier, as it does a guest's.
fn refused_in(pool: &Pool, is_written: bool) -> Result<Option<&'static str>, Errno> {
    match exists(pool, DATA) {
        Err(errno) if is_not_permitted(errno) => return Ok(Some("read")),
        answer => answer?,
    };
    Ok((is_written && !pool.may_write_beside(DATA)?).then_some("write to"))
}

/// The pools and namespaces that a storage's images depend on, starting with the storage's own.
#[derive(Default)]
struct Places {
    found: Vec<PoolName>,
    /// Those that guests write to. The others only hold parents.
    written: BTreeSet<PoolName>,
    seen: BTreeSet<(i64, String, String)>,
}

impl Places {
    fn of(
        cluster: &Arc<Cluster>,
        storage: &RbdStorage,
        only: Option<&BTreeSet<String>>,
    ) -> Result<Self, Failure> {
        let RbdStorage { pool, namespace, data_pool, .. } = storage;
        let mut places = Self::default();
        for pool in std::iter::once(pool).chain(data_pool) {
            places.add_written((pool.clone(), namespace.clone()));
        }
        let reached = cluster.pool(pool, namespace.as_deref());
        let reached = reached.or_failure(format_args!("look into the pool {pool}"))?;
        let mut images = images(&reached).or_failure(format_args!("list the images of {pool}"))?;
        images.retain(|(name, _)| only.is_none_or(|only| only.contains(name)));
        for (name, id) in images {
            let journal = places.add_journal(cluster, &reached, namespace.clone(), &id);
            for followed in [journal, places.follow(cluster, &reached, namespace.clone(), &id)] {
                // A deleted image, parent or pool needs no caps, nor does anything reachable only
                // through it.
                if followed != Err(ENOENT) {
                    followed.or_failure(format_args!("look for the pools of {pool}/{name}"))?;
                }
            }
        }
        Ok(places)
    }

    fn add(&mut self, place: PoolName) {
        let whole = (place.0.clone(), None);
        if !self.found.contains(&place) && !self.found.contains(&whole) {
            self.found.push(place);
        }
    }

    fn add_for_new_images(&mut self, pools: Vec<String>, storage: &RbdStorage) {
        pools.into_iter().for_each(|pool| self.add_written((pool, storage.namespace.clone())));
    }

    fn add_written(&mut self, place: PoolName) {
        self.written.insert(place.clone());
        self.add(place);
    }

    /// Adds the pool of an image's journal (`--journal-pool`). Errno 2 (ENOENT) if it has none.
    fn add_journal(
        &mut self,
        cluster: &Cluster,
        pool: &Pool,
        inside: Option<String>,
        id: &str,
    ) -> Result<(), Errno> {
        let answer = pool.class_method(c"journal", &format!("journal.{id}"), "get_pool_id", &[])?;
        let number = Decoder::new(&answer).i64().ok_or(EIO)?;
        if number >= 0 {
            self.add_written((cluster.pool_name(number)?, inside));
        }
        Ok(())
    }

    /// Adds the data pools of an image and its ancestors, and the ancestors' pools. Stops at a pool
    /// that the user may not read. Errno 2 (ENOENT) if something in the chain is gone.
    fn follow(
        &mut self,
        cluster: &Arc<Cluster>,
        pool: &Arc<Pool>,
        mut inside: Option<String>,
        id: &str,
    ) -> Result<(), Errno> {
        let mut pool = pool.clone();
        let mut id = id.to_owned();
        let mut add: fn(&mut Self, PoolName) = Self::add_written;
        loop {
            let header = HeaderObject::of(&pool, &id);
            match header.data_pool() {
                Ok(Some(data)) => add(self, (cluster.pool_name(data)?, inside.clone())),
                Ok(None) => {}
                Err(errno) if is_not_permitted(errno) => return Ok(()),
                Err(errno) => return Err(errno),
            }
            add = Self::add;
            let Some(link) = header.parent()? else { return Ok(()) };
            if !self.seen.insert((link.pool, link.namespace.clone(), link.image.clone())) {
                return Ok(());
            }
            inside = Some(link.namespace).filter(|name| !name.is_empty());
            self.add((cluster.pool_name(link.pool)?, inside.clone()));
            pool = cluster.pool_by_id(link.pool, inside.as_deref())?;
            id = link.image;
        }
    }
}
