//! Reads the legacy records of guests' own scripts, which the first release stored by VMID in
//! `/etc/pve/rbd-preflight/chain/VMID`.
//!
//! VMIDs are reused, and the script would run as root. It is therefore run only for a guest known
//! to have had the VMID when the file was written ([`ScriptOwner`]). `attach` then moves it into
//! the guest's config, encoded in the snippet's name ([`crate::read::pve::our_snippet`]).
//!
//! Snapshots from that release still reference our plain snippet. What a rollback must restore is
//! kept in `/etc/pve/rbd-preflight/snapshots/VMID`: the script, then one line with the time and
//! name of each such snapshot.

use crate::base::command::Command;
use crate::base::dates::from_ctime;
use crate::base::reading::error_text;
use crate::facts::pve::connection::rbd_arguments;
use crate::facts::pve::guest::Disk;
use crate::facts::pve::our_snippet;
use crate::rbd::findings::Advice;
use crate::read::pve::connection::connection;
use crate::read::pve::node::{GuestFile, all_guests, find_guest};
use crate::read::pve::{guest, storage};
use crate::sys::process;
use crate::sys::root::Root;
use anyhow::{Context, Result, bail};
use serde::Deserialize;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

pub const DIRECTORY: &str = "/etc/pve/rbd-preflight/chain";
/// The directory that records the guests' own scripts to restore after a rollback.
pub const SNAPSHOTS: &str = "/etc/pve/rbd-preflight/snapshots";
/// Longer than any volume id, in bytes.
const MAX_FILE_BYTES: u64 = 4096;
/// Time limit for reading when an image was created: the guest may be waiting for its start.
const IMAGE_LIMIT: Duration = Duration::from_secs(3);
/// A config written within this many seconds after the record is unchanged since the first
/// release's `attach`, which wrote the record first.
const ATTACH_WINDOW_SECS: i64 = 20;
/// As in `creation-qemu=9.0.2,ctime=1700000000`. Clones and restored guests inherit the value.
const CREATED: &str = "ctime=";

/// The guest that a recorded hookscript belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptOwner {
    /// The guest that has the VMID now.
    ThisGuest,
    /// A guest that had the VMID before.
    EarlierGuest,
    /// It could be either.
    Unknown,
}

/// A guest's own script recorded for a VMID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyOwnScript {
    pub script: String,
    pub owner: ScriptOwner,
    /// The script comes from the snapshot that the guest was rolled back to, not from a legacy
    /// record.
    pub from_snapshot: bool,
}

/// Returns the path of the legacy record for a VMID.
pub fn file(vmid: u32) -> String {
    format!("{DIRECTORY}/{vmid}")
}

/// Returns the hookscript recorded for a VMID, or `None` if there is none or it is our own snippet.
///
/// # Errors
/// The file cannot be read or does not hold a snippet's volume ID.
pub fn read_own_script(root: &Root, vmid: u32) -> Result<Option<LegacyOwnScript>> {
    let Some((volid, written)) = read_noted(root, vmid)? else { return rolled_back(root, vmid) };
    let Some(script) = our_snippet::innermost(&volid) else { return Ok(None) };
    let owner = match find_guest(root, vmid)? {
        Some(guest) => owner(root, &guest, written)?,
        None => ScriptOwner::EarlierGuest,
    };
    Ok(Some(LegacyOwnScript { script, owner, from_snapshot: false }))
}

/// Returns the recorded script if it belongs to the guest that has the VMID now.
///
/// # Errors
/// It may belong to an earlier guest. The text tells the administrator what to do.
pub fn script_to_run(root: &Root, vmid: u32) -> Result<Option<String>, String> {
    let subject = match read_own_script(root, vmid) {
        Ok(None) => return Ok(None),
        Ok(Some(LegacyOwnScript { owner, script, .. })) => match owner {
            ScriptOwner::ThisGuest => return Ok(Some(script)),
            ScriptOwner::EarlierGuest => return Ok(None),
            ScriptOwner::Unknown => format!("the hookscript {script}"),
        },
        Err(error) => format!("{}: an earlier hookscript", error_text(&error)),
    };
    let advice = Advice::KeepOrForgetHookscript { vmid: vmid.to_string(), file: file(vmid) }.text();
    Err(format!(
        "{subject} was recorded for VMID {vmid}, but may belong to an earlier guest, so it is not \
            run: {advice}"
    ))
}

/// Returns the volume ID in the record and the file's mtime, in seconds since 1970.
pub fn read_noted(root: &Root, vmid: u32) -> Result<Option<(String, i64)>> {
    let name = file(vmid);
    let what = || format!("cannot read {name}");
    let file = match std::fs::File::open(root.path(&name)) {
        Ok(file) => file,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) => return Err(error).with_context(what),
    };
    let written = file.metadata().with_context(what)?.mtime();
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text).with_context(what)?;
    let volid = text.trim_end_matches('\n');
    if crate::facts::pve::snippet::parse(volid).is_none() {
        bail!("{name} does not hold a snippet's volume id");
    }
    Ok(Some((volid.to_owned(), written)))
}

/// Determines whether this guest already had its VMID at the time `written`.
fn owner(root: &Root, guest: &GuestFile, written: i64) -> Result<ScriptOwner> {
    let config = GuestPast::read(root, guest)?;
    // Clones and restored guests do not inherit snapshots.
    if config.snapshots.iter().any(|snapshot| snapshot.time.is_some_and(|time| time < written)) {
        return Ok(ScriptOwner::ThisGuest);
    }
    if config.created.is_some_and(|created| created >= written) {
        return Ok(ScriptOwner::EarlierGuest);
    }
    if config.written <= written + ATTACH_WINDOW_SECS {
        return Ok(ScriptOwner::ThisGuest);
    }
    if let Some(created) = config.created {
        let same = |other: GuestFile| {
            other.vmid != guest.vmid
                && GuestPast::read(root, &other).is_ok_and(|other| other.created == Some(created))
        };
        if !all_guests(root)?.into_iter().any(same) {
            return Ok(ScriptOwner::ThisGuest);
        }
    }
    let older = has_older_image(root, guest, written).unwrap_or_default();
    Ok(if older { ScriptOwner::ThisGuest } else { ScriptOwner::Unknown })
}

/// Whether the guest has an image named after its VMID that predates `written`. Clones and restored
/// guests get new images.
fn has_older_image(root: &Root, file: &GuestFile, written: i64) -> Result<bool> {
    let storages = storage::load(root)?;
    let guest = guest::load(root, file, &storages)?;
    let prefixes = [format!("vm-{}-", file.vmid), format!("base-{}-", file.vmid)];
    let own = guest.disks.iter().filter_map(|Disk { storage, image, .. }| {
        let image = image.as_ref()?;
        let is_own = prefixes.iter().any(|prefix| image.starts_with(prefix));
        Some((storages.rbd(storage).filter(|_| is_own)?, image))
    });
    for (storage, image) in own {
        let command = Command::new("rbd")
            .args(rbd_arguments(storage, &connection(root, storage)?))
            .args(["info", image, "--format", "json"])
            .env("TZ", "UTC")
            .deadline(IMAGE_LIMIT);
        let info: Info = process::ask(&command)?.json()?;
        if from_ctime(&info.create_timestamp).is_some_and(|created| created < written) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[derive(Deserialize)]
struct Info {
    create_timestamp: String,
}

/// What a guest's config says of its past.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GuestPast {
    /// When the file was written, in seconds since 1970.
    written: i64,
    /// When the guest was created, in seconds since 1970; of a clone, when its origin was.
    created: Option<i64>,
    /// The last snapshot, or the one that the guest was rolled back to.
    parent: Option<String>,
    /// Its hookscript is our snippet, and calls the guest's own script.
    calls_another: bool,
    pub snapshots: Vec<NotedSnapshot>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct NotedSnapshot {
    pub name: String,
    pub time: Option<i64>,
    parent: Option<String>,
    /// Its hookscript is our snippet, and calls no other.
    pub plain: bool,
}

impl GuestPast {
    pub fn read(root: &Root, guest: &GuestFile) -> Result<Self> {
        let written = std::fs::metadata(root.path(&guest.file))?.mtime();
        Ok(Self { written, ..Self::parse(&String::from_utf8_lossy(&guest.read(root)?)) })
    }

    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.lines() {
            let header = line.strip_prefix('[').and_then(|name| name.trim_end().strip_suffix(']'));
            if let Some(name) = header {
                config
                    .snapshots
                    .push(NotedSnapshot { name: name.to_owned(), ..NotedSnapshot::default() });
                continue;
            }
            let Some((key, value)) = line.split_once(':') else { continue };
            let value = value.trim();
            let ours = || our_snippet::ours(value);
            match (key, config.snapshots.last_mut()) {
                ("meta", None) => {
                    let mut parts = value.split(',').map(str::trim);
                    let created = parts.find_map(|part| part.strip_prefix(CREATED));
                    config.created = created.and_then(|seconds| seconds.parse().ok());
                }
                ("hookscript", None) => {
                    config.calls_another = ours().is_some_and(|ours| ours.own_script.is_some());
                }
                ("parent", None) => config.parent = Some(value.to_owned()),
                ("parent", Some(snapshot)) => snapshot.parent = Some(value.to_owned()),
                ("snaptime", Some(snapshot)) => snapshot.time = value.parse().ok(),
                ("hookscript", Some(snapshot)) => {
                    snapshot.plain = ours().is_some_and(|ours| ours.own_script.is_none());
                }
                _ => {}
            }
        }
        config
    }

    /// Yields the guest's ancestor snapshots, newest first, as long as each uses our plain snippet.
    fn plain_ancestors(&self) -> impl Iterator<Item = &NotedSnapshot> {
        let find = |name: &Option<String>| {
            let name = name.as_ref()?;
            self.snapshots.iter().find(|snapshot| snapshot.name == *name && snapshot.plain)
        };
        // A hand-edited config may contain a cycle.
        std::iter::successors(find(&self.parent), move |snapshot| find(&snapshot.parent))
            .take(self.snapshots.len())
    }
}

/// Returns the VMIDs that have a legacy record.
pub fn all(root: &Root) -> Result<Vec<u32>> {
    let entries = match std::fs::read_dir(root.path(DIRECTORY)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("cannot list {DIRECTORY}")),
    };
    let mut vmids = Vec::new();
    for entry in entries {
        vmids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    vmids.sort_unstable();
    Ok(vmids)
}

/// Returns the guest's own script in the snapshot that it was rolled back to.
fn rolled_back(root: &Root, vmid: u32) -> Result<Option<LegacyOwnScript>> {
    let Some(text) = root.read_text(format!("{SNAPSHOTS}/{vmid}"))? else { return Ok(None) };
    let Some(guest) = find_guest(root, vmid)? else { return Ok(None) };
    let mut lines = text.lines();
    let script = lines.next().unwrap_or_default().to_owned();
    let kept: Vec<&str> = lines.collect();
    let config = GuestPast::read(root, &guest)?;
    let is_kept = |NotedSnapshot { time, name, .. }: &NotedSnapshot| {
        time.is_some_and(|time| kept.contains(&format!("{time} {name}").as_str()))
    };
    let found = !config.calls_another
        && config.plain_ancestors().any(is_kept)
        && crate::facts::pve::snippet::parse(&script).is_some();
    Ok(found.then_some(LegacyOwnScript {
        script,
        owner: ScriptOwner::ThisGuest,
        from_snapshot: true,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{put, tree};
    use std::time::UNIX_EPOCH;

    /// When the first release wrote its file.
    const THEN: i64 = 1_750_000_000;

    fn write(root: &Root, file: &str, text: &str, written: i64) {
        put(root, file, text);
        let time = UNIX_EPOCH + Duration::from_secs(written.try_into().unwrap());
        let file = std::fs::File::options().write(true).open(root.path(file)).unwrap();
        file.set_modified(time).unwrap();
    }

    #[test]
    fn a_file_is_of_the_guest_that_had_the_number_when_it_was_written() {
        let meta = |created: i64| format!("meta: creation-qemu=9.0.2,ctime={}\n", THEN + created);
        let (before, later) = (meta(-9), THEN + 9000);
        for (config, written, owner) in [
            (before.clone(), later, ScriptOwner::ThisGuest),
            (meta(9), later, ScriptOwner::EarlierGuest),
            // Another guest has the same time of creation: one of the two is a clone, or both were
            // created at once.
            (meta(-5), later, ScriptOwner::Unknown),
            (meta(-5), THEN + 2, ScriptOwner::ThisGuest),
            // Containers have none, before pve-container writes it.
            (String::new(), later, ScriptOwner::Unknown),
            (format!("\n[a]\nsnaptime: {}\n", THEN - 1), later, ScriptOwner::ThisGuest),
            (format!("\n[a]\nsnaptime: {}\n{before}", THEN + 1), later, ScriptOwner::Unknown),
        ] {
            let (_directory, root) = tree(&[("/etc/pve/storage.cfg", "")]);
            write(&root, "/etc/pve/nodes/pve1/qemu-server/517.conf", &config, written);
            write(&root, "/etc/pve/nodes/pve2/qemu-server/516.conf", &meta(-5), later);
            write(&root, &file(517), "local:snippets/a b.sh\n", THEN);
            let script = "local:snippets/a b.sh".to_owned();
            let expected = LegacyOwnScript { script, owner, from_snapshot: false };
            assert_eq!(
                read_own_script(&root, 517).unwrap(),
                Some(expected),
                "{config:?} {written}"
            );
        }
    }

    #[test]
    fn files_are_found() {
        let (_directory, root) = tree(&[("/etc/pve/nodes/pve1/x", "")]);
        assert_eq!((read_own_script(&root, 516).unwrap(), all(&root).unwrap()), (None, vec![]));
        for name in ["517", "516", "new.x1"] {
            put(&root, &format!("{DIRECTORY}/{name}"), "local:snippets/a\n");
        }
        let owner = read_own_script(&root, 516).unwrap().unwrap().owner;
        assert_eq!(owner, ScriptOwner::EarlierGuest, "there is no such guest");
        assert_eq!(all(&root).unwrap(), [516, 517]);
        for text in ["", "/bin/sh\n", "local:snippets/a\nlocal:snippets/b\n", "local:iso/a\n"] {
            put(&root, &file(516), text);
            assert!(read_own_script(&root, 516).is_err(), "{text:?}");
        }
    }

    #[test]
    fn rbds_times_are_read() {
        assert_eq!(from_ctime("Sat Jan  1 00:00:05 2000"), Some(946_684_805));
        assert_eq!(from_ctime("Fri Dec 18 17:41:42 2026"), Some(1_797_615_702));
        assert_eq!(from_ctime("now"), None);
    }
}
