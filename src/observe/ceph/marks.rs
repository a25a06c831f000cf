//! What a run of this tool notes on an image for the other nodes, in the image's metadata
//! (`rbd image-meta ls IMAGE`). A clone gets a copy of the metadata, so each mark names the id of
//! the image that it is for. Pure.

use crate::rbd::features::Features;
use crate::rbd::lock::Watcher;
use crate::sys::procfs::ProcessIdentity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// All keys begin with this.
pub const PREFIX: &str = "rbd-preflight";

/// Where a mark is in the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkKey {
    Features,
    Rebuild,
    Client,
}

impl MarkKey {
    pub fn name(self) -> &'static str {
        match self {
            Self::Features => "rbd-preflight.features",
            Self::Rebuild => "rbd-preflight.rebuild",
            Self::Client => "rbd-preflight.client",
        }
    }
}

/// The marks on an image. A mark that this version does not understand is not among them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Marks {
    /// Features that a run takes off and puts back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub features: Option<FeaturesOff>,
    /// A run rebuilds an object map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Rebuild>,
    /// The client through which a guest has the image open, or had it when it last ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<GuestClient>,
}

/// Written before the features are taken off, and removed once they are back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FeaturesOff {
    /// The image's id.
    pub image: String,
    /// The node of the run.
    pub node: String,
    /// The run, by its name in that node's journal.
    pub run: String,
    /// The features to put back.
    pub features: Features,
    /// The image's features while these are off.
    pub left: Features,
}

/// Written while the object map is being rebuilt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestClient {
    /// The image's id.
    pub image: String,
    /// The node on which the guest was started.
    pub node: String,
    /// The machine that the node is ([`crate::sys::boot::machine`]): two clusters may have nodes of
    /// one name.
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
    /// For librbd: the QEMU process that has the client in its memory. The client does not outlive
    /// it. `None` for krbd, whose client lives on in the kernel, and where it was not certain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<ProcessIdentity>,
}

impl GuestClient {
    pub fn is(&self, watcher: &Watcher) -> bool {
        (self.client, &self.address) == (watcher.client, &watcher.address)
    }

    /// Whether its writes are missing from an object map that the image has had since.
    pub fn keeps_no_object_map(&self) -> bool {
        self.features.is_some_and(|features| !features.contains(Features::OBJECT_MAP))
    }
}

impl Marks {
    pub fn of(metadata: &[(String, String)]) -> Self {
        Self {
            features: parse(metadata, MarkKey::Features),
            rebuild: parse(metadata, MarkKey::Rebuild),
            client: parse(metadata, MarkKey::Client),
        }
    }

    /// The client through which a guest has the image open, or had it when it last ran.
    pub fn client_of(&self, image: &str) -> Option<&GuestClient> {
        self.client.as_ref().filter(|mark| mark.image == image)
    }

    /// The features that an ended run has to put back on the image, which has the features `now`.
    /// If somebody has changed its features since, they stay so.
    pub fn owed(&self, image: &str, now: Features) -> Option<&FeaturesOff> {
        let is_left = |off: &&FeaturesOff| off.left.set_by_hand() == now.set_by_hand();
        self.features.as_ref().filter(|off| off.image == image).filter(is_left)
    }

    pub fn rebuild_by(&self, image: &str, watcher: &Watcher) -> Option<&Rebuild> {
        let mark = self.rebuild.as_ref().filter(|mark| mark.image == image)?;
        let is_its = (mark.client, &mark.address) == (watcher.client, &watcher.address);
        is_its.then_some(mark)
    }

    /// The marks that mean nothing any more: their work is done, their client is gone, or they are
    /// another image's.
    pub fn outdated(&self, image: &str, now: Features, watchers: &[Watcher]) -> Vec<MarkKey> {
        let features = self.features.is_some() && self.owed(image, now).is_none();
        let is_rebuilt = watchers.iter().any(|watcher| self.rebuild_by(image, watcher).is_some());
        let rebuild = self.rebuild.is_some() && !is_rebuilt;
        let client = self.client.as_ref().is_some_and(|mark| {
            let is_open = watchers.iter().any(|watcher| mark.is(watcher));
            // An object map that the image gets later is built from all that was written.
            let has_no_map = !now.contains(Features::OBJECT_MAP);
            mark.image != image || !is_open && mark.keeps_no_object_map() && has_no_map
        });
        let all =
            [(MarkKey::Features, features), (MarkKey::Rebuild, rebuild), (MarkKey::Client, client)];
        all.into_iter().filter(|(_, outdated)| *outdated).map(|(key, _)| key).collect()
    }
}

/// The mark with this key; `None` if there is none, or none that this version understands.
fn parse<T: DeserializeOwned>(metadata: &[(String, String)], key: MarkKey) -> Option<T> {
    let (_, text) = metadata.iter().find(|(name, _)| name == key.name())?;
    serde_json::from_str(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFF: &str = r#"{"image":"12ab","node":"pve1","run":"r","features":["exclusive-lock"],"left":["layering"]}"#;
    const REBUILD: &str = r#"{"image":"12ab","node":"pve1","client":7,"address":"10.0.0.1:0/7"}"#;

    fn marks(features: &str, rebuild: &str) -> Marks {
        let entry = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let [of_features, of_rebuild] = [MarkKey::Features, MarkKey::Rebuild].map(MarkKey::name);
        Marks::of(&[entry(of_features, features), entry(of_rebuild, rebuild), entry("z", "1")])
    }

    #[test]
    fn features_are_owed_to_the_marked_image_while_nobody_has_changed_it() {
        let marks = marks(OFF, REBUILD);
        let (left, lock) = (Features::LAYERING, Features::EXCLUSIVE_LOCK);
        assert_eq!(marks.owed("12ab", left).map(|off| off.features), Some(lock));
        assert!(marks.owed("12ab", left | Features::OPERATIONS).is_some(), "it was cloned");
        assert_eq!(marks.owed("34cd", left), None, "a clone has a copy");
        assert_eq!(marks.owed("12ab", left | lock), None, "they are back");
        let found = marks.owed("12ab", left | Features::DEEP_FLATTEN);
        assert_eq!(found, None, "somebody has changed it");
    }

    #[test]
    fn a_rebuild_is_that_of_the_marked_client_alone() {
        let marks = marks(OFF, REBUILD);
        let client = |client, address: &str| Watcher { address: address.into(), client, cookie: 1 };
        let watcher = client(7, "10.0.0.1:0/7");
        assert!(marks.rebuild_by("12ab", &watcher).is_some());
        assert!(marks.rebuild_by("34cd", &watcher).is_none());
        let others = [client(8, "10.0.0.1:0/7"), client(7, "10.0.0.1:0/8")];
        assert!(others.iter().all(|other| marks.rebuild_by("12ab", other).is_none()));
        let outdated = |watchers: &[Watcher]| marks.outdated("12ab", Features::LAYERING, watchers);
        assert!(outdated(&[watcher]).is_empty());
        assert_eq!(outdated(&others), [MarkKey::Rebuild]);
    }

    #[test]
    fn only_a_mark_that_is_understood_can_be_outdated() {
        let now = Features::LAYERING | Features::EXCLUSIVE_LOCK;
        let both = [MarkKey::Features, MarkKey::Rebuild];
        assert_eq!(marks(OFF, REBUILD).outdated("12ab", now, &[]), both);
        assert_eq!(marks(OFF, REBUILD).outdated("34cd", Features::LAYERING, &[]), both);
        assert_eq!(marks("[]", "{\"node\":2}"), Marks::default());
    }

    #[test]
    fn the_client_of_a_guest_counts_until_nothing_depends_on_it() {
        let mark = |image: &str, features: &str| {
            let text = format!(
                r#"{{"image":"{image}","node":"pve1","boot":"b","client":7,"address":"10.0.0.1:0/7"{features}}}"#
            );
            Marks::of(&[(MarkKey::Client.name().to_owned(), text)])
        };
        let plain = r#","features":["layering"]"#;
        let with_map = Features::LAYERING | Features::EXCLUSIVE_LOCK | Features::OBJECT_MAP;
        let open = [Watcher { address: "10.0.0.1:0/7".into(), client: 7, cookie: 1 }];
        let outdated = |marks: Marks, now, watchers: &[Watcher]| {
            !marks.outdated("12ab", now, watchers).is_empty()
        };
        assert!(!outdated(mark("12ab", plain), Features::LAYERING, &open), "the guest runs");
        assert!(outdated(mark("12ab", plain), Features::LAYERING, &[]), "no map lacks its writes");
        assert!(!outdated(mark("12ab", plain), with_map, &[]), "the map may lack its writes");
        assert!(!outdated(mark("12ab", ""), with_map, &[]), "it may have left a lock");
        assert!(outdated(mark("34cd", plain), with_map, &open), "a clone has a copy");
        assert!(mark("12ab", plain).client_of("12ab").unwrap().keeps_no_object_map());
        assert!(!mark("12ab", "").client_of("12ab").unwrap().keeps_no_object_map());
    }
}
