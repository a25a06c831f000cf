//! Writes straight to an image's header that the OSD rejects. Later changes rely on each of them.

use crate::ceph_facts::facts;
use crate::common::permit::with_permit;
use crate::common::{HANG, Lab};
use rbd_preflight::change::image_meta_writer::ImageMetaWriter;
use rbd_preflight::change::invalidate_map::UnusedImage;
use rbd_preflight::change::map_options::write_map_options;
use rbd_preflight::facts::ceph::image::ImageFacts;
use rbd_preflight::facts::ceph::image_meta::ImageMetaKey;
use rbd_preflight::rbd::action::{Action, Change, Target};
use std::sync::Arc;

fn new_image(lab: &Lab) -> (Target, ImageFacts) {
    let spec = lab.image("header", &[]);
    let facts = facts(lab, &spec);
    let (storage, fsid, rbd_arguments) = Default::default();
    (Target { storage, fsid, spec, id: Some(facts.id.clone()), rbd_arguments }, facts)
}

#[test]
fn an_object_map_that_still_hides_writes_is_not_called_flagged() {
    let lab = Lab::shared();
    let (target, facts) = new_image(&lab);
    let action = Action { target, change: Change::InvalidateObjectMap { snapshot: None } };
    for (user, may_write) in [("reader", false), ("vms", true)] {
        let image = Arc::new(UnusedImage::new(&facts, &lab.connection(user)));
        let result = with_permit(action.clone(), |permit| image.invalidate_map(permit, HANG));
        assert_eq!(result.is_ok(), may_write, "{result:?}");
    }
}

#[test]
fn an_image_that_would_still_get_the_dead_client_is_not_called_repaired() {
    let lab = Lab::shared();
    let change = Change::AddNoshare { from: None, to: "noshare".to_owned() };
    let action = Action { target: new_image(&lab).0, change };
    for (user, may_write) in [("reader", false), ("vms", true)] {
        let connection = lab.connection(user);
        let result =
            with_permit(action.clone(), |permit| write_map_options(permit, &connection, HANG));
        assert_eq!(result.is_ok(), may_write, "{result:?}");
    }
}

#[test]
fn a_record_that_no_other_node_would_find_is_not_called_written() {
    let lab = Lab::shared();
    let (Target { spec, .. }, ImageFacts { id, .. }) = new_image(&lab);
    for (user, may_write) in [("reader", false), ("vms", true)] {
        let writer = ImageMetaWriter {
            connection: lab.connection(user),
            spec: spec.clone(),
            id: id.clone(),
        };
        let result = writer.write(ImageMetaKey::Features, Some("{}".to_owned()), HANG);
        assert_eq!(result.is_ok(), may_write, "{result:?}");
    }
}
