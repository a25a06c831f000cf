//! Maps each storage to its cluster's fsid, even if the storage was not queried. An image name
//! alone is ambiguous across clusters.

use crate::base::reading::Reading;
use crate::facts::ceph::cluster::ClusterFacts;
use crate::facts::ceph::conf;
use crate::facts::pve::connection::Connection;
use crate::facts::survey::StorageFacts;
use crate::read::ceph::sharing::share;
use crate::read::pve::connection::connection;
use crate::read::pve::storage::StorageConfig;
use crate::sys::limited_read::read_config_text;
use crate::sys::root::Root;
use std::collections::BTreeMap;

/// The fsid of each rbd storage's cluster, as far as it is known.
#[derive(Debug, Default)]
pub struct Fsids(BTreeMap<String, String>);

impl Fsids {
    /// Determines each RBD storage's fsid from its own reading, from another storage with the same
    /// ceph.conf and monitors, or from the fsid in its ceph.conf.
    pub fn read(
        root: &Root,
        config: &StorageConfig,
        storages: &BTreeMap<String, StorageFacts>,
        clusters: &[Reading<ClusterFacts>],
    ) -> Self {
        let asked = |id: &str| Some(clusters.get(storages.get(id)?.cluster)?.known()?.fsid.clone());
        let all: Vec<(&str, Connection)> = config
            .rbd
            .iter()
            .filter_map(|section| Some((section.id.as_str(), connection(root, section).ok()?)))
            .collect();
        let places: Vec<Connection> = all.iter().map(|(_, connection)| place(connection)).collect();
        let places = share(&places).of;
        let reported_fsid = |id: &str, place: usize| {
            let alike = || all.iter().zip(&places).filter(|(_, other)| **other == place);
            asked(id).or_else(|| alike().find_map(|((other, _), _)| asked(other)))
        };
        let known = all.iter().zip(&places).filter_map(|((id, connection), at)| {
            Some(((*id).to_owned(), reported_fsid(id, *at).or_else(|| named(connection))?))
        });
        Self(known.collect())
    }

    /// Returns the fsid of a storage's cluster, if known.
    pub fn of(&self, storage: &str) -> Option<&str> {
        self.0.get(storage).map(String::as_str)
    }

    /// Whether a storage may belong to this cluster.
    pub fn may_be(&self, storage: &str, fsid: &str) -> bool {
        self.of(storage).is_none_or(|own| own == fsid)
    }

    /// Whether two storages are known to belong to the same cluster.
    pub fn same(&self, one: &str, two: &str) -> bool {
        one == two || self.of(one).is_some_and(|fsid| self.of(two) == Some(fsid))
    }
}

/// A connection without its user.
fn place(connection: &Connection) -> Connection {
    Connection {
        user: String::new(),
        keyring: None,
        conf_authentication: None,
        ..connection.clone()
    }
}

/// Returns the fsid in the connection's ceph.conf. Ceph's tools and `pveceph init` both write it.
fn named(connection: &Connection) -> Option<String> {
    let text = read_config_text(connection.conf.as_ref()?).ok()?;
    let named = conf::settings(&text, "fsid");
    Some(conf::effective_setting(&named, &connection.user)?.value.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::pve::storage;
    use crate::samples::sample_survey;
    use crate::testing::tree;
    use serde_json::{from_value, json};

    const STORAGES: &str = "rbd: own\n\tpool rbd\n\trbd: own-krbd\n\n\
        rbd: other\n\tpool rbd\n\tmonhost 10.9.0.1 10.9.0.2\n\n\
        rbd: other-krbd\n\tpool rbd\n\tmonhost 10.9.0.2 10.9.0.1\n\tusername vms\n\n\
        rbd: third\n\tpool rbd\n\tmonhost 10.8.0.1\n";

    fn fsids(asked: &[(&str, &str)]) -> Fsids {
        let conf = "[global]\n\tfsid = OWN\n";
        let (_directory, root) =
            tree(&[("/etc/pve/storage.cfg", STORAGES), ("/etc/pve/ceph.conf", conf)]);
        let config = storage::load(&root).unwrap();
        let (mut storages, mut clusters) = (BTreeMap::new(), Vec::new());
        for (id, fsid) in asked {
            let section = config.rbd(id).unwrap().clone();
            let connection = connection(&root, &section).unwrap();
            let facts =
                json!({ "section": section, "connection": connection, "cluster": clusters.len() });
            storages.insert((*id).to_owned(), from_value(facts).unwrap());
            let mut cluster = json!(sample_survey().clusters[0]);
            cluster["known"]["fsid"] = json!(fsid);
            clusters.push(from_value(cluster).unwrap());
        }
        Fsids::read(&root, &config, &storages, &clusters)
    }

    #[test]
    fn a_cluster_is_known_by_asking_it_by_its_monitors_or_by_its_conf() {
        let nobody_asked = fsids(&[]);
        assert_eq!(nobody_asked.of("own"), Some("own"));
        assert_eq!([nobody_asked.of("other"), nobody_asked.of("third")], [None, None]);
        let asked = fsids(&[("other", "g")]);
        assert_eq!([asked.of("other"), asked.of("other-krbd")], [Some("g"), Some("g")]);
        assert_eq!(asked.of("third"), None);
        assert_eq!(fsids(&[("own", "f")]).of("own"), Some("f"), "the cluster itself knows best");
    }

    #[test]
    fn what_is_not_known_may_be_and_is_not_said_to_be() {
        let fsids = fsids(&[("own", "f"), ("other", "g")]);
        assert!(fsids.may_be("own", "f") && fsids.may_be("third", "g"));
        assert!(!fsids.may_be("own", "g"));
        assert!(fsids.same("other", "other-krbd") && fsids.same("third", "third"));
        assert!(!fsids.same("own", "other") && !fsids.same("own", "third"));
    }
}
