//! The object maps of an image and its snapshots, and the order in which they may be rebuilt.
//! No I/O.
//!
//! A rollback copies the snapshot's object map to the image, but not its "invalid" flag (librbd's
//! `SnapshotRollbackRequest`). If the image's map counts as valid then, clients read zeros from
//! each object that the copy lacks, and later snapshots inherit it. So no map may be valid while an
//! older snapshot's is not. Such a map is *suspect*: the rollback may already have happened.
//!
//! `rbd group snap rollback` does the same with a group's snapshot, whose map `rbd` cannot rebuild.
//! The snapshots of mirroring and those in the trash are left out, because nobody can roll an image
//! that the tool changes back to them.

use crate::facts::ceph::image::{Flags, ImageFacts};
use crate::rbd::action::Change;

/// The object map of an image, or of one of its snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectMap<'a> {
    /// `None` is the image's own.
    pub snapshot: Option<&'a str>,
    /// `None` if they could not be read.
    flags: Option<Flags>,
    /// Whether the snapshot was made by `rbd group snap create`.
    pub is_of_group: bool,
}

impl ObjectMap<'_> {
    pub fn is_valid(&self) -> bool {
        self.flags.is_some_and(|flags| !flags.object_map_invalid)
    }

    pub fn is_invalid(&self) -> bool {
        self.flags.is_some_and(|flags| flags.object_map_invalid)
    }

    /// Whether the map or its fast-diff data is flagged invalid.
    pub fn is_flagged(&self) -> bool {
        self.flags.is_some_and(Flags::any)
    }

    /// Whether `IMAGE@SNAPSHOT` means this map. librbd allows any name, and `rbd` takes `image@a/b`
    /// for the image `b` in a pool `image@a`. It does not find a group's snapshot by name.
    pub fn can_be_named(&self) -> bool {
        let is_plain = self.snapshot.is_none_or(|name| {
            !name.is_empty() && !name.contains(['/', '@', char::REPLACEMENT_CHARACTER])
        });
        is_plain && !self.is_of_group
    }

    pub fn name(&self) -> String {
        match self.snapshot {
            None => "the image".to_owned(),
            Some(name) if self.is_of_group => format!("group snapshot {name}"),
            Some(name) => format!("snapshot {name}"),
        }
    }

    pub fn invalidate(&self) -> Change {
        Change::InvalidateObjectMap { snapshot: self.snapshot.map(str::to_owned) }
    }

    pub fn rebuild(&self) -> Change {
        Change::RebuildObjectMap { snapshot: self.snapshot.map(str::to_owned) }
    }
}

/// The maps of the snapshots that a user can roll back to, oldest first, and then the image's.
#[derive(Debug, Clone)]
pub struct ObjectMaps<'a> {
    maps: Vec<ObjectMap<'a>>,
    has_all_snapshots: bool,
}

impl<'a> ObjectMaps<'a> {
    pub fn of(facts: &'a ImageFacts) -> Self {
        let known = facts.snapshots.known();
        let mut snapshots = Vec::from_iter(known.into_iter().flatten());
        snapshots.retain(|snapshot| ["user", "group"].contains(&snapshot.namespace.as_str()));
        snapshots.sort_by_key(|snapshot| snapshot.id);
        let mut maps = Vec::from_iter(snapshots.into_iter().map(|snapshot| ObjectMap {
            snapshot: Some(&snapshot.name),
            flags: snapshot.flags.known().copied(),
            is_of_group: snapshot.namespace == "group",
        }));
        let flags = facts.flags.known().copied();
        maps.push(ObjectMap { snapshot: None, flags, is_of_group: false });
        Self { maps, has_all_snapshots: known.is_some() }
    }

    pub fn iter(&self) -> impl Iterator<Item = ObjectMap<'a>> + '_ {
        self.maps.iter().copied()
    }

    /// Whether the list of snapshots and all flags could be read.
    pub fn is_read(&self) -> bool {
        self.has_all_snapshots && self.iter().all(|map| map.flags.is_some())
    }

    /// The oldest invalid map, and all that are newer.
    fn since_invalid(&self) -> impl Iterator<Item = ObjectMap<'a>> + '_ {
        self.iter().skip_while(|map| !map.is_invalid())
    }

    /// The valid maps that are newer than an invalid one.
    pub fn suspects(&self) -> Vec<ObjectMap<'a>> {
        self.since_invalid().filter(ObjectMap::is_valid).collect()
    }

    /// The suspects that a change can name.
    pub fn suspects_to_flag(&self) -> Vec<ObjectMap<'a>> {
        self.suspects().into_iter().filter(ObjectMap::can_be_named).collect()
    }

    /// Returns a map that would have to be rebuilt before newer ones, but that `rbd` cannot name.
    pub fn nameless(&self) -> Option<ObjectMap<'a>> {
        self.since_invalid().find(|map| !map.can_be_named())
    }

    /// Returns the rebuilds of all flagged and suspect maps, in the only safe order.
    pub fn rebuilds(&self) -> Vec<Change> {
        let flagged = self.iter().take_while(|map| !map.is_invalid()).filter(ObjectMap::is_flagged);
        let wanted = flagged.chain(self.since_invalid().filter(|map| map.flags.is_some()));
        wanted.filter(ObjectMap::can_be_named).map(|map| map.rebuild()).collect()
    }

    /// Returns the rebuilds that follow once all maps are invalid, as they are after the feature
    /// has been enabled.
    pub fn all_rebuilds(&self) -> Vec<Change> {
        let can_finish = self.iter().all(|map| map.can_be_named());
        self.iter().filter(|_| can_finish).map(|map| map.rebuild()).collect()
    }

    /// # Errors
    /// Why no map may be rebuilt, even after the suspects have been flagged.
    pub fn allow_rebuilds(&self) -> Result<(), String> {
        if !self.is_read() {
            return Err("it is not known which of its object maps are invalid".to_owned());
        }
        match self.nameless() {
            None => Ok(()),
            Some(map) if map.is_of_group => Err(format!(
                "`rbd` cannot rebuild the map of {}, which has to come first",
                map.name()
            )),
            Some(map) => Err(format!(
                "`rbd` cannot name {}; remove or rename that snapshot first",
                map.name()
            )),
        }
    }

    /// # Errors
    /// Why this map may not be rebuilt now.
    pub fn allow_rebuild(&self, snapshot: Option<&str>) -> Result<(), String> {
        self.allow_rebuilds()?;
        // The rebuild could remove the only flag that shows them to be suspect.
        if let Some(map) = self.suspects().first() {
            return Err(format!("the object map of {} has to be flagged first", map.name()));
        }
        let mut older = self.iter().take_while(|map| map.snapshot != snapshot);
        older.find(ObjectMap::is_invalid).map_or(Ok(()), |map| {
            Err(format!("the object map of {} has to be rebuilt first", map.name()))
        })
    }
}

/// Checks that an image's object maps may be turned off and on again. That empties all of them. A
/// snapshot's map that stays empty makes the disk read zeros after a rebuild by hand and a
/// rollback, and no run can be sure to get through its rebuilds.
///
/// # Errors
/// Why they must stay as they are.
pub fn allow_emptying(facts: &ImageFacts) -> Result<(), String> {
    if facts.snapshots.known().is_some_and(|snapshots| !snapshots.is_empty()) {
        return Err("it has snapshots, and a reset would empty their object maps".to_owned());
    }
    if !ObjectMaps::of(facts).is_read() {
        return Err("its snapshots or the flags of its object map could not be read".to_owned());
    }
    Ok(())
}

/// Returns the changes that flag these maps, which are ordered by age. The image comes first,
/// because that protects the guest. Snapshots follow oldest first, which makes the rest suspect.
pub fn invalidations(maps: &[ObjectMap]) -> Vec<Change> {
    let mut maps = maps.to_vec();
    maps.sort_by_key(|map| map.snapshot.is_some());
    maps.iter().map(ObjectMap::invalidate).collect()
}
