//! Writes this tool's image metadata ([`crate::facts::ceph::image_meta`]) through the OSDs' `rbd`
//! object class, because `rbd image-meta` would take the exclusive lock away from its owner.

use crate::base::reading::{Failure, OrFailure};
use crate::facts::ceph::image_meta::{GuestReader, ImageMetaKey};
use crate::facts::pve::connection::Connection;
use crate::journal::permit::Permit;
use crate::journal::unrecorded::RecordChange;
use crate::plan::guest_clients::add_reader;
use crate::rbd::lock::Watcher;
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::deadline;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::objects::{header, metadata};
use crate::read::ceph::session::open_own;
use crate::sys::parallel::for_each;
use libc::{ECANCELED, ETIMEDOUT};
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How often a write of the list of readers is retried because another run has changed it first.
const MAX_WRITE_CONFLICTS: u32 = 100;

pub fn record_text(record: &impl Serialize) -> String {
    serde_json::to_string(record).unwrap_or_default()
}

/// An image, and how to reach it.
#[derive(Debug, Clone)]
pub struct ImageMetaWriter {
    pub connection: Connection,
    pub spec: Spec,
    pub id: String,
}

impl ImageMetaWriter {
    /// Sets a metadata key, or removes it if `value` is `None`. Returns at most a second after
    /// `limit`.
    pub fn write(
        &self,
        key: ImageMetaKey,
        value: Option<String>,
        limit: Duration,
    ) -> Result<(), Failure> {
        write_all(vec![(self.clone(), value)], limit, move |image, value| {
            image.write(key, value.as_deref())
        })
    }

    /// Connects to the image's pool, with each call of Ceph's bounded by `limit`.
    pub fn open(self, limit: Duration) -> Result<OpenImageMetaWriter, Failure> {
        let cluster = open_own(&self.connection, limit)?;
        self.open_in(&cluster)
    }

    fn open_in(self, cluster: &Arc<Cluster>) -> Result<OpenImageMetaWriter, Failure> {
        let Spec { pool, namespace, .. } = &self.spec;
        let pool = cluster.pool(pool, namespace.as_deref());
        let pool = pool.or_failure(format_args!("reach the pool of {}", self.spec))?;
        Ok(OpenImageMetaWriter { writer: self, pool })
    }
}

/// Writes a value to each of several images at once, with one connection for those that are reached
/// in the same way. Returns the first failure once all were tried, at most a second after `limit`.
pub fn write_all<T: Send + 'static>(
    values: Vec<(ImageMetaWriter, T)>,
    limit: Duration,
    write: impl Fn(&OpenImageMetaWriter, T) -> Result<(), Failure> + Copy + Send + Sync + 'static,
) -> Result<(), Failure> {
    let mut groups: HashMap<Connection, Vec<_>> = HashMap::new();
    for (writer, value) in values {
        groups.entry(writer.connection.clone()).or_default().push((writer, value));
    }
    let results = for_each(groups, usize::MAX, |(connection, values)| {
        let images = Vec::from_iter(values.iter().map(|(writer, _)| writer.spec.to_string()));
        let operation =
            format!("mark {} through {}", images.join(", "), describe_connection(&connection));
        deadline::answer(limit, Failure::errno(operation, ETIMEDOUT), move |_| {
            let cluster = open_own(&connection, limit)?;
            let results = for_each(values, usize::MAX, |(writer, value)| {
                write(&writer.open_in(&cluster)?, value)
            });
            results.into_iter().try_for_each(|result| result?)
        })
    });
    results.into_iter().try_for_each(|result| result?)
}

/// An image whose pool is connected.
pub struct OpenImageMetaWriter {
    writer: ImageMetaWriter,
    pool: Arc<Pool>,
}

impl OpenImageMetaWriter {
    /// Sets a metadata key, or removes it if `value` is `None`.
    pub fn write(&self, key: ImageMetaKey, value: Option<&str>) -> Result<(), Failure> {
        let object = header(&self.writer.id);
        let value = value.map(str::to_owned);
        let permit =
            Permit::for_record(RecordChange { object, key: key.name(), value, replaces: None });
        self.pool.change_metadata(&permit).or_failure(format_args!("mark {}", self.writer.spec))
    }

    /// Adds a reader to the image's list. VMs that share an image often start together, so the OSD
    /// accepts the new list only if nobody has written another meanwhile.
    pub fn add_reader(&self, reader: GuestReader) -> Result<(), Failure> {
        let (object, key) = (header(&self.writer.id), ImageMetaKey::Readers.name());
        let operation = format!("mark {}", self.writer.spec);
        for _ in 0..MAX_WRITE_CONFLICTS {
            let stored = metadata(&self.pool, &object, key).or_failure(&operation)?;
            let stored = stored.unwrap_or_default();
            let mut readers = serde_json::from_str(&stored).unwrap_or_default();
            add_reader(&mut readers, &self.watchers()?, reader.clone());
            let (value, replaces) = (Some(record_text(&readers)), Some(stored));
            let change = RecordChange { object: object.clone(), key, value, replaces };
            match self.pool.change_metadata(&Permit::for_record(change)) {
                Err(ECANCELED) => {}
                result => return result.or_failure(&operation),
            }
        }
        Err(Failure::errno(operation, ECANCELED))
    }

    pub fn watchers(&self) -> Result<Vec<Watcher>, Failure> {
        let watchers = self.pool.open_by_id(&self.writer.id)?.watchers();
        watchers.or_failure(format_args!("read the watchers of {}", self.writer.spec))
    }
}
