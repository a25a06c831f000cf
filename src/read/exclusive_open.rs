//! Asks the kernel whether devices with no visible user are held open exclusively.

use crate::base::reading::Reading;
use crate::facts::survey::{MappingUsers, Survey};
use crate::read::krbd::exclusive_open::unseen;
use crate::sys::root::Root;
use std::collections::BTreeSet;

/// Adds in-kernel exclusive holders to the users of this node's devices.
pub fn probe_exclusive_opens(root: &Root, surveys: &mut [Survey]) {
    let users = surveys.iter().flat_map(|survey| &survey.node.mapping_users);
    let ids: BTreeSet<u32> =
        users.filter(|(_, users)| is_to_be_asked(users)).map(|(id, _)| *id).collect();
    let found = unseen(root, &Vec::from_iter(ids));
    for survey in surveys {
        for (id, users) in &mut survey.node.mapping_users {
            if let Some(holders) = found.get(id)
                && is_to_be_asked(users)
            {
                users.holders = holders.clone();
            }
        }
    }
}

/// Whether a device has no visible user and no Proxmox VE task is working on its guests. Such a
/// task may be about to mount the device, and the mount would fail if it coincided with the probe.
fn is_to_be_asked(users: &MappingUsers) -> bool {
    let holders = users.holders.known();
    let is_unseen = holders.is_some_and(|all| all.iter().all(|holder| holder.is_built_on_it()));
    is_unseen && users.locked.values().all(|held| *held == Reading::Known(false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::krbd::holders::Holder;
    use std::collections::BTreeMap;

    #[test]
    fn a_device_is_left_alone_that_has_a_user_or_may_get_one() {
        let is_asked = |holders: &[Holder], held: bool| {
            let holders = Reading::Known(holders.to_vec());
            let locked = BTreeMap::from([(516, Reading::Known(held))]);
            is_to_be_asked(&MappingUsers { holders, guests: BTreeMap::new(), locked, udev: false })
        };
        let block = Holder::Block { device: "dm-3".into(), name: None, maker: None };
        let holders = [block, Holder::Swap { device: "rbd0p1".into() }];
        assert!(is_asked(&[], false) && is_asked(&holders[..1], false));
        assert!(!is_asked(&[], true) && !is_asked(&holders, false));
    }
}
