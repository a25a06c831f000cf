//! Explains why placement groups have no copy to spare: OSDs on other hosts are down, or have not
//! caught up yet. Pure.

use std::collections::BTreeSet;

/// Why the placement groups that would stall have fewer complete copies than their pools ask for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MissingCopies {
    /// The OSDs that are down, without those of the node itself and of nodes that count as down.
    pub down_osds: Vec<DownOsd>,
    pub is_recovering: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DownOsd {
    pub id: u32,
    /// Empty if the OSD has never started.
    pub host: String,
    /// Whether Ceph has stopped placing data on it.
    pub is_out: bool,
}

/// The copies of a placement group that would be left with too few.
pub struct GroupCopies<'a> {
    /// How many copies its pool asks for.
    pub size: usize,
    /// The OSDs that are up, and have the group or are to get it.
    pub osds: BTreeSet<u32>,
    /// The OSDs that lack none of its objects; `None` unless it is degraded.
    pub complete: Option<&'a BTreeSet<u32>>,
}

impl MissingCopies {
    /// `down` has all OSDs that are down, and `stopping` those of the node and of the nodes that
    /// count as down.
    pub fn of(groups: &[GroupCopies], mut down: Vec<DownOsd>, stopping: &BTreeSet<u32>) -> Self {
        // The map does not say which groups a down OSD had. One that is out may have been dead for
        // months, so it is named only if no other OSD explains a missing copy.
        if down.iter().any(|osd| !osd.is_out) {
            down.retain(|osd| !osd.is_out);
        }
        down.retain(|osd| !stopping.contains(&osd.id));
        if groups.iter().all(|group| group.osds.len() >= group.size) {
            down.clear();
        }
        let is_recovering = groups.iter().any(|group| group.is_recovering_outside(stopping));
        Self { down_osds: down, is_recovering }
    }
}

impl GroupCopies<'_> {
    /// Whether an OSD that stays up has an incomplete copy.
    fn is_recovering_outside(&self, stopping: &BTreeSet<u32>) -> bool {
        let Some(complete) = self.complete else { return false };
        self.osds.difference(stopping).any(|osd| !complete.contains(osd))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a group of three copies while osd.2 is to stop. Each down OSD is given with whether
    /// it is out.
    fn judge(osds: &[u32], complete: Option<&[u32]>, down: &[(u32, bool)]) -> (Vec<u32>, bool) {
        let complete = complete.map(|osds| BTreeSet::from_iter(osds.iter().copied()));
        let osds = osds.iter().copied().collect();
        let group = GroupCopies { size: 3, osds, complete: complete.as_ref() };
        let down = down.iter().map(|&(id, is_out)| DownOsd { id, host: String::new(), is_out });
        let missing = MissingCopies::of(&[group], down.collect(), &[2].into());
        (missing.down_osds.iter().map(|osd| osd.id).collect(), missing.is_recovering)
    }

    #[test]
    fn a_down_osd_is_named_only_if_it_may_be_the_missing_copy() {
        assert_eq!(judge(&[0, 2], Some(&[0, 2]), &[(1, false)]), (vec![1], false));
        assert_eq!(judge(&[0, 2], None, &[(1, true)]), (vec![1], false));
        assert_eq!(judge(&[0, 2], None, &[(1, false), (7, true)]), (vec![1], false));
        assert_eq!(judge(&[0, 1], None, &[(2, false), (7, true)]), (vec![], false));
        assert_eq!(judge(&[0, 1, 2], None, &[(7, false)]), (vec![], false));
    }

    #[test]
    fn recovery_is_named_only_if_an_osd_that_stays_is_behind() {
        assert_eq!(judge(&[0, 1, 2], Some(&[0, 2]), &[]), (vec![], true));
        assert_eq!(judge(&[0, 1, 2], Some(&[0, 1]), &[]), (vec![], false));
    }
}
