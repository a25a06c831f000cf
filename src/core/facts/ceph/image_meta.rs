//! The records that rbd-preflight stores in image metadata (`rbd image-meta ls IMAGE`) for other
//! nodes to read. A clone inherits them, so one that is about a single image has its id. No I/O.

use crate::facts::ceph::map_options::MapOptionsRecord;
use crate::facts::process::ProcessIdentity;
use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// All keys begin with this.
pub const PREFIX: &str = "rbd-preflight";

/// The metadata key of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageMetaKey {
    Features,
    Rebuild,
    Client,
    Readers,
    MapOptions,
}

impl ImageMetaKey {
    pub fn name(self) -> &'static str {
        match self {
            Self::Features => "rbd-preflight.features",
            Self::Rebuild => "rbd-preflight.rebuild",
            Self::Client => "rbd-preflight.client",
            Self::Readers => "rbd-preflight.readers",
            Self::MapOptions => "rbd-preflight.map-options",
        }
    }
}

/// The records on an image. Records that this version cannot parse are omitted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Marks"))]
pub struct ImageRecords {
    /// Features that a run has temporarily disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub features: Option<FeaturesOff>,
    /// An object map rebuild in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Rebuild>,
    /// The client through which a guest has the image open, or had it when it last ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<GuestClient>,
    /// The watches of VMs that have opened the image read-only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<GuestReader>,
    /// What the image's map options were before `noshare` was added to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_options: Option<MapOptionsRecord>,
}

/// Written before features are disabled, and removed once they are enabled again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FeaturesOff {
    /// The image's id.
    pub image: String,
    /// The node of the run.
    pub node: String,
    /// The run, by its name in that node's journal.
    pub run: String,
    /// The features to enable again.
    pub features: Features,
    /// The image's features while these are off.
    pub left: Features,
}

/// Written while the object map is being rebuilt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Rebuild {
    /// The image's id.
    pub image: String,
    /// The node of the run.
    pub node: String,
    /// The number of the client that rebuilds: 4140 of `client.4140`.
    pub client: u64,
    /// Its address, `10.0.0.1:0/492268007`.
    pub address: String,
}

/// Written after each start of a guest, for the next start, which may be on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GuestClient {
    /// The image's id.
    pub image: String,
    /// The node on which the guest was started.
    pub node: String,
    /// The node's machine identity (`sys::boot::machine`), because two clusters may have
    /// nodes of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// That node's boot (`/proc/sys/kernel/random/boot_id`): no client outlives it.
    pub boot: String,
    /// The client's number: 4140 of `client.4140`.
    pub client: u64,
    /// Its address, `10.0.0.1:0/492268007`.
    pub address: String,
    /// For krbd: the features that every client has used since the object map was last rebuilt.
    /// krbd uses those that the image had when it was mapped. `None` for librbd, which notices when
    /// they change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub features: Option<Features>,
    /// For librbd: the QEMU process that hosts the client, which dies with it. `None` for krbd,
    /// whose client lives in the kernel, or if the process was uncertain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<ProcessIdentity>,
}

/// Written after the start of a VM whose QEMU says that it has opened the image read-only. QEMU
/// uses a new client for each open, so the record never fits a later one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GuestReader {
    /// The image's id.
    pub image: String,
    /// The node on which the VM runs.
    pub node: String,
    /// QEMU's watch.
    pub watch: Watcher,
}

impl GuestClient {
    pub fn is(&self, watcher: &Watcher) -> bool {
        (self.client, &self.address) == (watcher.client, &watcher.address)
    }

    /// Whether this client writes without updating the object map, so that a map enabled later
    /// misses its writes.
    pub fn keeps_no_object_map(&self) -> bool {
        self.features.is_some_and(|features| !features.contains(Features::OBJECT_MAP))
    }
}

impl ImageRecords {
    pub fn of(metadata: &[(String, String)]) -> Self {
        Self {
            features: parse(metadata, ImageMetaKey::Features),
            rebuild: parse(metadata, ImageMetaKey::Rebuild),
            client: parse(metadata, ImageMetaKey::Client),
            readers: parse(metadata, ImageMetaKey::Readers).unwrap_or_default(),
            map_options: parse(metadata, ImageMetaKey::MapOptions),
        }
    }

    /// The client through which a guest has the image open, or had it when it last ran.
    pub fn client_of(&self, image: &str) -> Option<&GuestClient> {
        self.client.as_ref().filter(|record| record.image == image)
    }

    /// The features that a finished run left disabled on the image, whose current features are
    /// `now`. `None` if the features were changed since, so that such a change is preserved.
    pub fn owed(&self, image: &str, now: Features) -> Option<&FeaturesOff> {
        let is_left = |off: &&FeaturesOff| off.left.set_by_hand() == now.set_by_hand();
        self.features.as_ref().filter(|off| off.image == image).filter(is_left)
    }

    pub fn rebuild_by(&self, image: &str, watcher: &Watcher) -> Option<&Rebuild> {
        let record = self.rebuild.as_ref().filter(|record| record.image == image)?;
        let is_its = (record.client, &record.address) == (watcher.client, &watcher.address);
        is_its.then_some(record)
    }

    /// The stale records: their work is done, their client is gone, or they are of another image.
    pub fn outdated(&self, image: &str, now: Features, watchers: &[Watcher]) -> Vec<ImageMetaKey> {
        let features = self.features.is_some() && self.owed(image, now).is_none();
        let is_rebuilt = watchers.iter().any(|watcher| self.rebuild_by(image, watcher).is_some());
        let rebuild = self.rebuild.is_some() && !is_rebuilt;
        let client = self.client.as_ref().is_some_and(|record| {
            let is_open = watchers.iter().any(|watcher| record.is(watcher));
            // An object map that is enabled later is built from all data written until then.
            let has_no_map = !now.contains(Features::OBJECT_MAP);
            record.image != image || !is_open && record.keeps_no_object_map() && has_no_map
        });
        let all = [
            (ImageMetaKey::Features, features),
            (ImageMetaKey::Rebuild, rebuild),
            (ImageMetaKey::Client, client),
        ];
        all.into_iter().filter(|(_, outdated)| *outdated).map(|(key, _)| key).collect()
    }
}

/// The record with this key; `None` if there is none, or none that this version understands.
fn parse<T: DeserializeOwned>(metadata: &[(String, String)], key: ImageMetaKey) -> Option<T> {
    let (_, text) = metadata.iter().find(|(name, _)| name == key.name())?;
    serde_json::from_str(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFF: &str = r#"{"image":"12ab","node":"pve1","run":"r","features":["exclusive-lock"],"left":["layering"]}"#;
    const REBUILD: &str = r#"{"image":"12ab","node":"pve1","client":7,"address":"10.0.0.1:0/7"}"#;

    fn records(features: &str, rebuild: &str) -> ImageRecords {
        let entry = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let [of_features, of_rebuild] =
            [ImageMetaKey::Features, ImageMetaKey::Rebuild].map(ImageMetaKey::name);
        ImageRecords::of(&[
            entry(of_features, features),
            entry(of_rebuild, rebuild),
            entry("z", "1"),
        ])
    }

    #[test]
    fn features_are_owed_to_the_recorded_image_while_nobody_has_changed_it() {
        let records = records(OFF, REBUILD);
        let (left, lock) = (Features::LAYERING, Features::EXCLUSIVE_LOCK);
        assert_eq!(records.owed("12ab", left).map(|off| off.features), Some(lock));
        assert!(records.owed("12ab", left | Features::OPERATIONS).is_some(), "it was cloned");
        assert_eq!(records.owed("34cd", left), None, "a clone has a copy");
        assert_eq!(records.owed("12ab", left | lock), None, "they are back");
        let found = records.owed("12ab", left | Features::DEEP_FLATTEN);
        assert_eq!(found, None, "somebody has changed it");
    }

    #[test]
    fn a_rebuild_is_that_of_the_recorded_client_alone() {
        let records = records(OFF, REBUILD);
        let client = |client, address: &str| Watcher { address: address.into(), client, cookie: 1 };
        let watcher = client(7, "10.0.0.1:0/7");
        assert!(records.rebuild_by("12ab", &watcher).is_some());
        assert!(records.rebuild_by("34cd", &watcher).is_none());
        let others = [client(8, "10.0.0.1:0/7"), client(7, "10.0.0.1:0/8")];
        assert!(others.iter().all(|other| records.rebuild_by("12ab", other).is_none()));
        let outdated =
            |watchers: &[Watcher]| records.outdated("12ab", Features::LAYERING, watchers);
        assert!(outdated(&[watcher]).is_empty());
        assert_eq!(outdated(&others), [ImageMetaKey::Rebuild]);
    }

    #[test]
    fn only_a_record_that_is_understood_can_be_outdated() {
        let now = Features::LAYERING | Features::EXCLUSIVE_LOCK;
        let both = [ImageMetaKey::Features, ImageMetaKey::Rebuild];
        assert_eq!(records(OFF, REBUILD).outdated("12ab", now, &[]), both);
        assert_eq!(records(OFF, REBUILD).outdated("34cd", Features::LAYERING, &[]), both);
        assert_eq!(records("[]", "{\"node\":2}"), ImageRecords::default());
    }

    #[test]
    fn the_client_of_a_guest_counts_until_nothing_depends_on_it() {
        let record = |image: &str, features: &str| {
            let text = format!(
                r#"{{"image":"{image}","node":"pve1","boot":"b","client":7,"address":"10.0.0.1:0/7"{features}}}"#
            );
            ImageRecords::of(&[(ImageMetaKey::Client.name().to_owned(), text)])
        };
        let plain = r#","features":["layering"]"#;
        let with_map = Features::LAYERING | Features::EXCLUSIVE_LOCK | Features::OBJECT_MAP;
        let open = [Watcher { address: "10.0.0.1:0/7".into(), client: 7, cookie: 1 }];
        let outdated = |records: ImageRecords, now, watchers: &[Watcher]| {
            !records.outdated("12ab", now, watchers).is_empty()
        };
        assert!(!outdated(record("12ab", plain), Features::LAYERING, &open), "the guest runs");
        assert!(
            outdated(record("12ab", plain), Features::LAYERING, &[]),
            "no map lacks its writes"
        );
        assert!(!outdated(record("12ab", plain), with_map, &[]), "the map may lack its writes");
        assert!(!outdated(record("12ab", ""), with_map, &[]), "it may have left a lock");
        assert!(outdated(record("34cd", plain), with_map, &open), "a clone has a copy");
        assert!(record("12ab", plain).client_of("12ab").unwrap().keeps_no_object_map());
        assert!(!record("12ab", "").client_of("12ab").unwrap().keeps_no_object_map());
    }
}
