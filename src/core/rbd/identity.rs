//! Decides whether two references mean the same RBD image. The name is not enough: an image can be
//! renamed, or removed and recreated, and two clusters may both have `rbd/vm-516-disk-0` (Proxmox
//! VE bug 3969). An image is identified by its cluster's fsid, its pool and namespace, and the ID
//! that Ceph assigned at creation (stored in `rbd_id.NAME`, and shown as `image_id` in sysfs).

use crate::rbd::spec::Spec;

/// A borrowed view of the fields that identify an image, as far as they are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageIdentity<'a> {
    pub fsid: &'a str,
    pub pool: &'a str,
    pub namespace: Option<&'a str>,
    /// The name at the time the image was read.
    pub name: &'a str,
    /// The image ID: `None` if it could not be read, empty for format 1, which has none.
    pub id: Option<&'a str>,
}

/// Whether two identities refer to the same image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Same {
    Yes,
    No,
    /// The names match but an ID is unknown, so the image may have been recreated.
    Unknown,
}

impl<'a> ImageIdentity<'a> {
    pub fn new(fsid: &'a str, spec: &'a Spec, id: Option<&'a str>) -> Self {
        let Spec { pool, namespace, image } = spec;
        Self { fsid, pool, namespace: namespace.as_deref(), name: image, id }
    }

    /// Compares by ID, or by name for format 1 images. If an ID is unknown, different names count
    /// as different images, since Proxmox VE identifies images by name too.
    pub fn same(self, other: Self) -> Same {
        let location = |image: Self| (image.fsid, image.pool, image.namespace.unwrap_or_default());
        let same_name = self.name == other.name;
        match (self.id, other.id) {
            _ if location(self) != location(other) => Same::No,
            (Some(""), Some("")) if same_name => Same::Yes,
            (Some(""), Some("")) => Same::No,
            (Some(id), Some(other_id)) if id == other_id => Same::Yes,
            (None, _) | (_, None) if same_name => Same::Unknown,
            _ => Same::No,
        }
    }

    pub fn is(self, other: Self) -> bool {
        self.same(other) == Same::Yes
    }

    pub fn may_be(self, other: Self) -> bool {
        self.same(other) != Same::No
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ImageIdentity<'_> = ImageIdentity {
        fsid: "f",
        pool: "rbd",
        namespace: None,
        name: "vm-516-disk-0",
        id: Some("12ab"),
    };

    #[test]
    fn the_id_decides_and_the_name_only_where_there_is_none() {
        let renamed = ImageIdentity { name: "vm-516-disk-9", ..A };
        let made_anew = ImageIdentity { id: Some("34cd"), ..A };
        let unread = ImageIdentity { id: None, ..A };
        let old_format = ImageIdentity { id: Some(""), ..A };
        for (one, two, expected) in [
            (A, A, Same::Yes),
            (A, renamed, Same::Yes),
            (A, made_anew, Same::No),
            (A, unread, Same::Unknown),
            (unread, unread, Same::Unknown),
            (renamed, unread, Same::No),
            (old_format, old_format, Same::Yes),
            (old_format, ImageIdentity { name: "other", ..old_format }, Same::No),
            (old_format, A, Same::No),
            (old_format, unread, Same::Unknown),
            (A, ImageIdentity { namespace: Some(""), ..A }, Same::Yes),
        ] {
            assert_eq!((one.same(two), two.same(one)), (expected, expected), "{one:?} {two:?}");
            assert_eq!(one.is(two), expected == Same::Yes);
            assert_eq!(one.may_be(two), expected != Same::No);
        }
    }

    /// PVE bug 3969: one name, two clusters.
    #[test]
    fn another_place_is_another_image_whatever_else_is_equal() {
        for other in [
            ImageIdentity { fsid: "g", ..A },
            ImageIdentity { pool: "rbd2", ..A },
            ImageIdentity { namespace: Some("ns"), ..A },
        ] {
            assert_eq!(A.same(other), Same::No, "{other:?}");
            let [unread, other] = [A, other].map(|image| ImageIdentity { id: None, ..image });
            assert_eq!(unread.same(other), Same::No, "{other:?}");
        }
    }
}
