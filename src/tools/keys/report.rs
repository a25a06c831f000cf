//! Formats the report of `keys` as text and JSON: which clients use each storage's key.

use crate::base::plain::plain;
use crate::change::steps::key_step::KeyStep;
use crate::facts::pve::guest::RbdDriver;
use crate::rbd::findings::Advice;
use crate::report::json::SCHEMA;
use crate::report::layout::{group_similar, hanging, listed};
use crate::report::text::count;
use crate::tools::keys::diagnose::{StorageKeys, UserKeys, UserState};
use crate::tools::keys::facts::OpenDisk;
use crate::tools::keys::facts::pending::{HeldKey, KeyChange};
use crate::tools::keys::facts::silent::KeyDoubt;
use crate::tools::keys::pve_key_migration::PROGRAM;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Formats a block per key. Storages with the same key and the same report share a block.
pub fn keys_text(storages: &[StorageKeys], width: Option<usize>) -> String {
    if storages.is_empty() {
        return "storage.cfg has no rbd storage\n".to_owned();
    }
    let groups = group_similar(storages, |one, other| is_said_alike(one, other));
    groups.iter().map(|group| block(group, width)).collect::<Vec<_>>().join("\n")
}

/// How [`StorageKeys::shared_with`] names a storage.
fn as_sharer(storage: &StorageKeys) -> String {
    format!("storage {}", storage.storage)
}

/// Whether two storages differ only in their names and their open disks.
fn is_said_alike(one: &StorageKeys, other: &StorageKeys) -> bool {
    let comparable = |keys: &StorageKeys| {
        let users = keys.users.iter().map(|user| UserKeys { disks: Vec::new(), ..user.clone() });
        let sharers: BTreeSet<_> =
            keys.shared_with.iter().cloned().chain([as_sharer(keys)]).collect();
        (
            sharers,
            keys.key.clone(),
            users.collect::<Vec<_>>(),
            keys.renew.clone(),
            keys.unknown.clone(),
        )
    };
    comparable(one) == comparable(other)
}

fn block(group: &[&StorageKeys], width: Option<usize>) -> String {
    let [StorageKeys { storage: id, user, key, shared_with, users, renew, unknown }, rest @ ..] =
        group
    else {
        return String::new();
    };
    let ids = listed(group.iter().map(|it| &it.storage));
    let Some(key) = key else {
        return plain(&format!("{ids}: no keyring; Proxmox VE connects without a key")) + "\n";
    };
    let mut page = Page { text: plain(&format!("{ids}: client.{user}, {key}")) + "\n", width };
    let others = shared_with.iter().filter(|name| !rest.iter().any(|it| as_sharer(it) == **name));
    let others = listed(others);
    if !others.is_empty() {
        page.line(1, &format!("also used by {others}"));
    }
    if let Some(why) = unknown {
        page.line(1, &format!("it is not known who uses it: {why}"));
    }
    for (index, user) in users.iter().enumerate() {
        let of_each = group.iter().filter_map(|it| it.users.get(index));
        let disks = of_each.flat_map(|user| user.disks.clone()).collect();
        page.user(&UserKeys { disks, ..user.clone() });
    }
    if let Some(why) = renew {
        let renew = Advice::RenewKey { storage: id.to_string(), why: why.to_string() }.text();
        let same = match rest {
            [] => String::new(),
            _ => format!("; then the same for {}", listed(rest.iter().map(|it| &it.storage))),
        };
        page.line(1, &format!("to do: {renew}{same}"));
    }
    page.text
}

struct Page {
    text: String,
    width: Option<usize>,
}

impl Page {
    fn line(&mut self, depth: usize, text: &str) {
        self.text += &hanging(&"  ".repeat(depth), &plain(text), self.width);
        self.text.push('\n');
    }

    fn user(&mut self, user_keys: &UserKeys) {
        let name = format!("client.{}", user_keys.user);
        let earlier = format!("{name}, an earlier user");
        let refresh = Advice::RefreshKey.text();
        let guests = have(user_keys.guests, "running guest");
        match &user_keys.state {
            UserState::Current if user_keys.change.is_some() || user_keys.guests == 0 => {}
            UserState::Current => {
                let why = Advice::NeverInPlace.text();
                self.line(1, &format!("{name}: {guests} its key. {why}"));
                self.by_node(&user_keys.disks);
            }
            UserState::InUse if user_keys.guests == 0 => {
                self.line(1, &(earlier + ": still in use"))
            }
            UserState::InUse => {
                self.line(1, &format!("{earlier}: {guests} its key. {refresh}:"));
                self.each(2, &user_keys.disks, |key| key != Some(HeldKey::Ended));
            }
            UserState::Kept { why } => self.line(
                1,
                &format!(
                    "{earlier}: it is kept, because \
                {why}"
                ),
            ),
            UserState::Unknown { why } => {
                // Multiple reasons are listed below instead.
                let why = if user_keys.doubts.len() > 1 && is_first(&user_keys.doubts, why) {
                    ""
                } else {
                    why
                };
                let text = format!(
                    "{earlier}: it is not known whether somebody still uses it: \
                    {why}"
                );
                self.line(1, text.trim_end());
            }
            UserState::Unused { command } => {
                self.line(1, &format!("{earlier}: nobody uses it now"));
                let advice = Advice::RemoveUnusedUser { command: command.clone() };
                self.line(2, &advice.text());
            }
        }
        // A guest of an earlier user will switch to another user, and so to another key.
        let is_current = user_keys.state == UserState::Current;
        if let Some(change) = user_keys.change.as_ref()
            && (is_current || user_keys.guests == 0)
        {
            self.change(&name, user_keys, change);
        }
        if user_keys.disks.iter().any(|disk| disk.key == Some(HeldKey::Ended)) {
            let why = "These guests have a key that is no longer valid, and will freeze when the \
                OSDs next restart.";
            self.line(2, &format!("{why} {refresh} now:"));
            self.each(3, &user_keys.disks, |key| key == Some(HeldKey::Ended));
        }
        if !user_keys.programs.is_empty() {
            self.line(2, &format!("other clients: {}", hosts(&user_keys.programs)));
        }
        if !user_keys.watchers.is_empty() {
            let nodes = listed(user_keys.watchers.keys());
            self.line(2, &format!("rbd-preflight's own watcher on {nodes}: nothing to do"));
        }
        self.doubts(user_keys);
    }

    /// Describes a user that has both an old and a new key.
    fn change(&mut self, name: &str, user_keys: &UserKeys, change: &KeyChange) {
        let new = format!("{} it", have(change.new.len(), "running guest"));
        if change.done {
            let all = "every client that is visible has it";
            self.line(1, &format!("{name} has a new key, and {all}: {new}."));
            self.line(2, &Advice::ConfirmNewKey { program: PROGRAM.to_owned() }.text());
            return;
        }
        let not_all = format!("{new}, but not all clients do");
        let wait = Advice::DoNotConfirmYet { why: not_all }.text();
        self.line(1, &format!("{name} has a new key. {wait}"));
        let has = |key| user_keys.disks.iter().any(|disk| disk.key == Some(key));
        if has(HeldKey::Old) {
            let refresh = Advice::RefreshKey.text();
            self.line(2, &format!("These guests have the old key. {refresh}:"));
            self.each(3, &user_keys.disks, |key| key == Some(HeldKey::Old));
        }
        if has(HeldKey::Unknown) {
            let since = "Ceph's monitors report it since 19.2.6-pve4 and 20.2.4-pve4";
            self.line(2, &format!("It is not known which key these guests have; {since}:"));
            self.each(3, &user_keys.disks, |key| key == Some(HeldKey::Unknown));
        }
        if !change.programs.is_empty() {
            let programs = hosts(&change.programs);
            self.line(2, &format!("other clients that may have the old key: {programs}"));
        }
    }

    /// Adds one line per guest, for guests that need action.
    fn each(
        &mut self,
        depth: usize,
        disks: &[OpenDisk],
        is_shown: impl Fn(Option<HeldKey>) -> bool,
    ) {
        let mut guests: BTreeMap<u32, Vec<&OpenDisk>> = BTreeMap::new();
        for disk in disks.iter().filter(|disk| is_shown(disk.key)) {
            guests.entry(disk.guest).or_default().push(disk);
        }
        for disks in guests.values() {
            let [OpenDisk { guest, kind, node, .. }, ..] = disks.as_slice() else { continue };
            let keys = disks.iter().map(|disk| match disk.access {
                RbdDriver::Krbd => format!("{} (krbd)", disk.disk),
                RbdDriver::Librbd => disk.disk.clone(),
            });
            let keys = listed(keys);
            self.line(depth, &format!("{} {guest} on {node}: {keys}", kind.label()));
        }
    }

    /// Adds one line per node with its VMIDs, for guests that need no action.
    fn by_node(&mut self, disks: &[OpenDisk]) {
        let mut nodes: BTreeMap<&str, BTreeMap<&str, BTreeSet<u32>>> = BTreeMap::new();
        for disk in disks.iter().filter(|disk| disk.key != Some(HeldKey::Ended)) {
            let kinds = nodes.entry(&disk.node).or_default();
            kinds.entry(disk.kind.label()).or_default().insert(disk.guest);
        }
        for (node, kinds) in nodes {
            let kinds = kinds.into_iter().rev();
            let guests = kinds.map(|(kind, guests)| format!("{kind} {}", listed(guests)));
            let guests = guests.collect::<Vec<_>>().join("; ");
            self.line(2, &format!("{node}: {guests}"));
        }
    }

    fn doubts(&mut self, user_keys: &UserKeys) {
        let is_shown = matches!(&user_keys.state,
            UserState::Unknown { why } if is_first(&user_keys.doubts, why));
        match user_keys.doubts.as_slice() {
            [] => {}
            // The reason is already in the user's line.
            [only] if is_shown => self.line(2, &format!("ask again when {}", only.until)),
            all => {
                if !is_shown {
                    self.line(2, "These may have the old key too:");
                }
                for KeyDoubt { why, until, .. } in all {
                    self.line(3, &format!("{why}; ask again when {until}"));
                }
            }
        }
    }
}

/// Whether `why` is the first of the doubts, as opposed to one about the whole storage.
fn is_first(doubts: &[KeyDoubt], why: &str) -> bool {
    doubts.first().is_some_and(|doubt| doubt.why == why)
}

/// `2 running guests have`
fn have(n: usize, noun: &str) -> String {
    format!("{} {}", count(n, noun), if n == 1 { "has" } else { "have" })
}

/// `2 on pve1, 1 on pve2`
fn hosts(clients: &BTreeMap<String, usize>) -> String {
    listed(clients.iter().map(|(host, clients)| format!("{clients} on {host}")))
}

/// `{"schema": 1, "storages": [...]}`.
pub fn json(storages: &[StorageKeys]) -> Value {
    json!({ "schema": SCHEMA, "storages": storages })
}

/// `{"schema": 1, "storage": …, "state": …, "steps": [...]}`.
pub fn steps_json(
    storage: &str,
    state: &str,
    run: Option<&str>,
    steps: &[KeyStep],
    command: impl Fn(&KeyStep) -> String,
) -> Value {
    let step = |step: &KeyStep| json!({ "text": step.describe(), "command": command(step) });
    json!({
        "schema": SCHEMA,
        "storage": storage,
        "state": state,
        "run": run,
        "steps": steps.iter().map(step).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::ceph::keyring::KeyType;
    use crate::facts::pve::config_types::Kind;

    fn disk(guest: u32, key: Option<HeldKey>) -> OpenDisk {
        OpenDisk {
            guest,
            kind: if guest.is_multiple_of(20) { Kind::Lxc } else { Kind::Qemu },
            node: format!("pve{}", 1 + guest % 3),
            disk: "scsi0".into(),
            storage: "vms".into(),
            access: if guest.is_multiple_of(20) { RbdDriver::Krbd } else { RbdDriver::Librbd },
            clients: Vec::new(),
            key,
        }
    }

    fn user(name: &str, disks: Vec<OpenDisk>, state: UserState) -> UserKeys {
        UserKeys {
            user: name.into(),
            guests: disks.len(),
            disks,
            programs: BTreeMap::new(),
            watchers: BTreeMap::new(),
            change: None,
            doubts: Vec::new(),
            state,
        }
    }

    fn storage(users: Vec<UserKeys>) -> StorageKeys {
        StorageKeys {
            storage: "vms".into(),
            user: users[0].user.clone(),
            key: Some(KeyType::Aes256k),
            shared_with: Vec::new(),
            users,
            renew: None,
            unknown: None,
        }
    }

    /// Returns the text report without its heading.
    fn shown(user: UserKeys, width: usize) -> String {
        let text = keys_text(&[storage(vec![user])], Some(width));
        assert!(text.lines().all(|line| console::measure_text_width(line) <= width), "{text}");
        text.split_once('\n').unwrap().1.to_owned()
    }

    #[test]
    fn sixty_guests_with_nothing_to_do_are_a_few_lines() {
        let disks = (101..=160).map(|guest| disk(guest, None)).collect();
        let text = shown(user("pve-vms", disks, UserState::Current), 80);
        let first = "  client.pve-vms: 60 running guests have its key. Never change";
        assert!(text.starts_with(first), "{text}");
        assert!(text.contains("\n    pve1: VM 102, 105,") && text.contains("; CT 120\n"), "{text}");
        assert!(text.lines().count() < 12, "{text}");
    }

    #[test]
    fn storages_that_share_a_key_share_a_block() {
        let sharing = |id: &str, other: &str, guest| {
            let user = user("admin", vec![disk(guest, None)], UserState::Current);
            StorageKeys {
                storage: id.into(),
                shared_with: vec![format!("storage {other}"), "/etc/admin.keyring".into()],
                renew: Some("it is shared".into()),
                ..storage(vec![UserKeys { guests: 2, ..user }])
            }
        };
        // The third has the same user on another cluster.
        let all = [sharing("a", "b", 101), sharing("b", "a", 104), sharing("far", "c", 102)];
        let text = keys_text(&all, None);
        let (shared, far) = text.split_once("\n\n").unwrap();
        let lines: Vec<&str> = shared.lines().collect();
        assert!(lines[0].starts_with("a, b: client.admin, "), "{text}");
        assert_eq!(lines[1], "  also used by /etc/admin.keyring");
        let to_do =
            "  to do: `rbd-preflight keys renew a`, because it is shared; then the same for b";
        assert_eq!(lines[3..], ["    pve3: VM 101, 104", to_do]);
        assert!(far.starts_with("far: ") && far.contains("keys renew far`"), "{text}");
    }

    #[test]
    fn what_is_not_known_of_the_whole_storage_hides_no_other_reason() {
        let why = "pve2, which is offline, may have images mapped";
        let doubt = KeyDoubt { guests: Vec::new(), why: why.into(), until: "it is back".into() };
        let said = |why: &str| {
            let state = UserState::Unknown { why: why.into() };
            shown(UserKeys { doubts: vec![doubt.clone()], ..user("vms", Vec::new(), state) }, 200)
        };
        let first =
            "  client.vms, an earlier user: it is not known whether somebody still uses it: ";
        assert_eq!(said(why), format!("{first}{why}\n    ask again when it is back\n"));
        let reason = format!("      {why}; ask again when it is back\n");
        let expected = format!("{first}no answer\n    These may have the old key too:\n{reason}");
        assert_eq!(said("no answer"), expected);
    }

    #[test]
    fn guests_with_the_old_key_are_a_list_to_work_through() {
        let key = |guest| if guest < 104 { HeldKey::Old } else { HeldKey::New };
        let disks: Vec<OpenDisk> = (101..=160).map(|guest| disk(guest, Some(key(guest)))).collect();
        let mut change = KeyChange::default();
        disks.iter().for_each(|disk| change.add_guest(disk.guest, disk.key.unwrap()));
        let silence = KeyDoubt {
            guests: vec![161, 162],
            why: "guests 161, 162 may run on pve3, which is offline".into(),
            until: "it is back".into(),
        };
        let mut one = user("pve-vms", disks, UserState::Current);
        one.doubts = vec![silence];
        one.watchers = BTreeMap::from([("pve1".into(), 1)]);
        one.change = Some(change.clone());
        let expected =
            "  client.pve-vms has a new key. Do not confirm it yet: 57 running guests have
  it, but not all clients do.
    These guests have the old key. Migrate each live, or stop and start it:
      VM 101 on pve3: scsi0
      VM 102 on pve1: scsi0
      VM 103 on pve2: scsi0
    rbd-preflight's own watcher on pve1: nothing to do
    These may have the old key too:
      guests 161, 162 may run on pve3, which is offline; ask again when it is
      back
";
        assert_eq!(shown(one.clone(), 80), expected);
        one.disks.retain(|disk| disk.key == Some(HeldKey::New));
        one.doubts.clear();
        one.change = Some(KeyChange { old: BTreeSet::new(), done: true, ..change });
        let done = shown(one, 200);
        assert!(done.contains("every client that is visible has it: 57 running guests"), "{done}");
        assert!(done.contains(PROGRAM) && !done.contains("VM 1"), "{done}");
    }

    #[test]
    fn a_key_that_holds_no_more_comes_with_what_to_do() {
        let disks = vec![disk(101, Some(HeldKey::Ended)), disk(102, None)];
        let text = shown(user("pve-vms", disks, UserState::Current), 200);
        assert!(text.contains("pve1: VM 102\n") && !text.contains("pve3: VM 101"), "{text}");
        let to_do = "or stop and start it now:\n      VM 101 on pve3: scsi0\n";
        assert!(text.contains(to_do), "{text}");
    }
}
