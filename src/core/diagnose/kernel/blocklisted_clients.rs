//! Findings about this node's kernel clients that are on the OSD blocklist, one per client.

use crate::base::first_few::{FEW, first_few, is_long};
use crate::base::reading::{Reading, errno_text};
use crate::diagnose::finding::Finding;
use crate::diagnose::kernel::krbd_client_sharing::{KernelClientUse, clients, takes};
use crate::diagnose::kernel::unmapping::{allow_unmap, gave_up, unmap, unmap_by_hand};
use crate::facts::krbd::Mapping;
use crate::facts::krbd::client::Sharing;
use crate::facts::survey::Survey;
use crate::rbd::action::Action;
use crate::rbd::findings::{Advice, Code, Variant};
use std::collections::BTreeMap;

/// Findings about the dead kernel clients; `allowed` is whether anything may be unmapped.
pub fn findings(survey: &Survey, allowed: &Result<(), String>) -> Vec<Finding> {
    let all = clients(survey);
    let dead = all.iter().filter(|client| client.entry.is_some());
    dead.map(|client| of_client(survey, client, &all, allowed)).collect()
}

/// What a dead client means to a guest.
enum Concern {
    /// Mapping one of its disks would share the client.
    Taken,
    /// A map might share it, with the reason why that is uncertain.
    Perhaps(String),
    /// One of its disks is mapped through it, but no new map would share it.
    Mapped,
    Nothing,
}

fn concern(survey: &Survey, client: &KernelClientUse<'_>, all: &[KernelClientUse<'_>]) -> Concern {
    let mut perhaps = None;
    for disk in &survey.disks {
        match takes(survey, disk, client, all) {
            Sharing::Yes => return Concern::Taken,
            Sharing::Unknown(why) => perhaps = Some(Concern::Perhaps(why)),
            Sharing::No(_) => {}
        }
    }
    let is_through = |mapping: &Mapping| mapping.client_address == client.address;
    let mut mapped = survey.disks.iter().filter_map(|disk| survey.mapped(disk).take().ok());
    let mapped = mapped.any(|own| own.iter().any(is_through)).then_some(Concern::Mapped);
    perhaps.or(mapped).unwrap_or(Concern::Nothing)
}

/// Lists a dead client's devices, and names each guest once:
/// `/dev/rbd0 rbd/vm-100-disk-0, /dev/rbd1 rbd/vm-100-disk-1 (guest 100, not running)`.
fn devices_by_guest(survey: &Survey, mappings: &[&Mapping]) -> String {
    let mut groups: Vec<(&GuestsOfDevice, Vec<String>)> = Vec::new();
    for mapping in mappings {
        let device = format!("/dev/rbd{} {}", mapping.id, mapping.spec());
        let guests = guests_of(survey, mapping);
        match groups.iter_mut().find(|(others, _)| *others == guests) {
            Some((_, devices)) => devices.push(device),
            None => groups.push((guests, vec![device])),
        }
    }
    let mut parts = Vec::new();
    for (guests, devices) in groups {
        parts.push(format!("{} ({})", devices.join(", "), describe_guests(guests, devices.len())));
    }
    parts.join("; ")
}

/// The guests whose configs name a device's image, and whether each of them runs.
type GuestsOfDevice = BTreeMap<u32, Reading<bool>>;

fn guests_of<'a>(survey: &'a Survey, mapping: &Mapping) -> &'a GuestsOfDevice {
    static NO_GUESTS: GuestsOfDevice = BTreeMap::new();
    survey.node.mapping_users.get(&mapping.id).map_or(&NO_GUESTS, |users| &users.guests)
}

fn describe_guests(guests: &GuestsOfDevice, devices: usize) -> String {
    if guests.is_empty() {
        return "no known guest".to_owned();
    }
    let dead = if devices == 1 { "its disk is dead" } else { "these disks are dead" };
    let described = guests.iter().map(|(vmid, running)| match running {
        Reading::Known(true) => format!("guest {vmid}, running: {dead}"),
        Reading::Known(false) => format!("guest {vmid}, not running"),
        Reading::Unknown(_) => format!("guest {vmid}"),
    });
    Vec::from_iter(described).join(", ")
}

/// Says what keeps a dead client in use. The finding's detail lists the devices of running guests
/// already, so this names only the guests.
fn users_in_short(survey: &Survey, kept: &[(&Mapping, String)]) -> String {
    let mut users = Vec::new();
    for (mapping, why) in kept {
        let user = match running_guest(survey, mapping) {
            Some(vmid) => format!("guest {vmid} is running"),
            None => why.clone(),
        };
        if !users.contains(&user) {
            users.push(user);
        }
    }
    first_few(&users, "; ")
}

fn running_guest(survey: &Survey, mapping: &Mapping) -> Option<u32> {
    let mut guests = guests_of(survey, mapping).iter();
    guests.find(|(_, running)| **running == Reading::Known(true)).map(|(vmid, _)| *vmid)
}

/// Reports one dead client. It exists as long as any image is mapped through it, so either all are
/// unmapped or none. They are unmapped only if a map for this guest would share the client.
fn of_client(
    survey: &Survey,
    client: &KernelClientUse<'_>,
    all: &[KernelClientUse<'_>],
    allowed: &Result<(), String>,
) -> Finding {
    let until = client.entry.map_or_default(|entry| entry.until.as_str());
    let told = client.told(all);
    let through = devices_by_guest(survey, &client.mappings);
    let detail = format!("{told}, on the blocklist until {until}; mapped through it: {through}");
    let mut finding = Finding::new(Code::NodeClientBlocklisted, detail);
    let count = client.mappings.len();
    if is_long(count) {
        let first = devices_by_guest(survey, &client.mappings[..FEW]);
        finding.long_lists.push((through, format!("{count} devices, among them {first}")));
    }
    let unmaps: Vec<Action> = client.mappings.iter().map(|mapping| unmap(mapping)).collect();
    let commands = client.mappings.iter().map(|mapping| unmap_by_hand(survey, mapping));
    // The devices that are in use, each with what uses it.
    let mut kept = Vec::new();
    for mapping in client.mappings.iter().copied() {
        if let Err(why) = allow_unmap(survey, mapping) {
            kept.push((mapping, why));
        }
    }
    let others = Advice::RestartOnDeadClient.text();
    match concern(survey, client, all) {
        Concern::Taken if kept.is_empty() => {
            let tried = || unmaps.iter().find_map(|action| gave_up(survey, action));
            let mut finding = finding.commands(commands);
            if let Some(why) = allowed.clone().err().or_else(tried) {
                return finding.unrepaired(why);
            }
            finding.remedy.actions = unmaps;
            finding.told_as(Variant::UnmapDeadClient)
        }
        Concern::Taken => {
            let why = format!("the dead client is still in use: {}", users_in_short(survey, &kept));
            finding.unrepaired(why).told_as(Variant::DeadClientReplaced { others })
        }
        Concern::Perhaps(why) => {
            let errno = errno_text(libc::ESHUTDOWN);
            finding.told_as(Variant::DeadClientPerhapsShared { why, errno, others })
        }
        Concern::Mapped => finding.told_as(Variant::DeadClientUnderThisGuest { others }),
        Concern::Nothing if !kept.is_empty() => {
            finding.told_as(Variant::DeadClientOfOthers { others })
        }
        Concern::Nothing => finding.told_as(Variant::DeadClientLeftOver).commands(commands),
    }
}
