//! Which guests use an image, according to the configs of all guests.

use crate::rbd::spec::Spec;
use crate::read::fsids::Fsids;
use crate::read::pve::load::Index;
use crate::read::pve::node::GuestFile;
use std::collections::BTreeMap;

/// The images that guests use, and the clusters of their storages.
pub struct ImageUsers<'a> {
    pub index: &'a Index,
    pub fsids: &'a Fsids,
}

impl<'a> ImageUsers<'a> {
    /// The guests that may use an image of a cluster.
    pub fn by(&self, fsid: &str, spec: &Spec) -> impl Iterator<Item = &'a GuestFile> {
        let here = |(guest, storage): (&'a GuestFile, &str)| {
            self.fsids.may_be(storage, fsid).then_some(guest)
        };
        let guests = self.index.naming(spec).filter_map(here);
        guests.map(|guest| (guest.vmid, guest)).collect::<BTreeMap<_, _>>().into_values()
    }
}
