//! Pools and namespaces, and the names of the images in them.

use crate::base::reading::Reading;

/// The images in each pool and namespace, once per cluster and user.
pub type ListedPools = Vec<ListedPool>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPool {
    /// `None` if the cluster did not answer.
    pub fsid: Option<String>,
    /// The pool and namespace.
    pub pool: PoolName,
    /// In Ceph's order.
    pub names: Reading<Vec<String>>,
}

/// A pool's name, and a namespace in it.
pub type PoolName = (String, Option<String>);
