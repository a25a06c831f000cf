//! Formats the events of `watch` as text, systemd journal fields, JSON and metrics.

use crate::base::plain::plain;
use crate::rbd::findings::{Code, Severity};
use crate::report::layout::{hanging, listed};
use crate::report::prometheus::{escaped, family};
use crate::tools::watch::diagnose::trouble::{Trouble, TroubleEvent};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One line, for systemd's journal: `error: guest 516, scsi0 (rbd/vm-516-disk-0): disk is dead: …
/// [disk-dead]`.
pub fn line(event: &TroubleEvent) -> String {
    let heading = heading(event);
    let Trouble { code, seen, guests, .. } = &event.trouble;
    match event.over {
        true => format!("{heading} [{code}]"),
        false => format!("{heading}: {}; to do: {} [{code}]", plain(seen), remedy(*code, guests)),
    }
}

/// Formats an event for a terminal, with the details on separate lines.
pub fn event_text(event: &TroubleEvent, width: Option<usize>) -> String {
    let code = event.trouble.code;
    let mut lines = vec![hanging("", &format!("{} [{code}]", heading(event)), width)];
    if !event.over {
        lines.push(hanging("    seen:  ", &plain(&event.trouble.seen), width));
        lines.push(hanging("    to do: ", &remedy(code, &event.trouble.guests), width));
    }
    lines.join("\n") + "\n"
}

/// Returns the remedy, with the VMID filled in if only one guest is affected.
pub(super) fn remedy(code: Code, guests: &BTreeSet<u32>) -> String {
    match Vec::from_iter(guests).as_slice() {
        [vmid] => code.alarm().remedy.replace("VMID", &vmid.to_string()),
        _ => code.alarm().remedy.to_owned(),
    }
}

/// Returns the severity as a word. A guest that cannot read or write is an error.
pub fn gravity(code: Code) -> &'static str {
    match code.severity() {
        Severity::Note => "notice",
        Severity::Warning | Severity::Unknown => "warning",
        Severity::Blocker | Severity::Unsafe => "error",
    }
}

/// Returns the first line of an event, which must make sense on its own.
fn heading(TroubleEvent { over, trouble }: &TroubleEvent) -> String {
    let code = trouble.code;
    let about = about(trouble, *over);
    let about = if about.is_empty() { about } else { about + ": " };
    match over {
        true => format!("over: {about}{}", code.alarm().over),
        false => format!("{}: {about}{}", gravity(code), code.alarm().headline),
    }
}

/// Names what is affected: `guest 516, scsi0 (rbd/vm-516-disk-0)`. Empty if there is no guest or
/// image, except that a resolved problem then names its client, because its details are not shown.
pub(super) fn about(trouble: &Trouble, over: bool) -> String {
    let place = match (&trouble.disk, &trouble.image) {
        (Some(disk), Some(image)) => Some(format!("{disk} ({image})")),
        (None, Some(image)) => Some(image.clone()),
        _ => None,
    };
    let words: Vec<String> = guests(&trouble.guests).into_iter().chain(place).collect();
    let client = trouble.client.clone().filter(|_| over && words.is_empty());
    plain(&client.unwrap_or_else(|| words.join(", ")))
}

/// `guest 516`, `guests 516, 517`; `None` for none.
pub(super) fn guests(vmids: &BTreeSet<u32>) -> Option<String> {
    let noun = if vmids.len() == 1 { "guest" } else { "guests" };
    (!vmids.is_empty()).then(|| format!("{noun} {}", listed(vmids)))
}

/// Returns the systemd journal fields other than the message. `VMID` appears once per guest.
pub fn fields(event: &TroubleEvent) -> Vec<(&'static str, String)> {
    let TroubleEvent { over, trouble } = event;
    let mut fields = vec![
        ("MESSAGE_ID", trouble.code.alarm().message_id.to_owned()),
        ("CODE", trouble.code.name().to_owned()),
        ("STATE", if *over { "over" } else { "begun" }.to_owned()),
    ];
    fields.extend(trouble.guests.iter().map(|vmid| ("VMID", vmid.to_string())));
    let known = [
        ("DISK", trouble.disk.clone()),
        ("DEVICE", trouble.device.map(|number| format!("/dev/rbd{number}"))),
        ("IMAGE", trouble.image.clone()),
        ("STORAGE", trouble.storage.clone()),
        ("CEPH_FSID", trouble.fsid.clone()),
        ("CEPH_CLIENT", trouble.client.clone()),
        ("ERRNO", trouble.errno.map(|errno| errno.to_string())),
    ];
    fields.extend(known.into_iter().filter_map(|(name, value)| Some((name, plain(&value?)))));
    fields
}

/// Returns the log level of an event. A resolved problem is only informational.
pub fn level(event: &TroubleEvent) -> log::Level {
    match event.trouble.code.severity() {
        _ if event.over => log::Level::Info,
        Severity::Note => log::Level::Info,
        Severity::Warning | Severity::Unknown => log::Level::Warn,
        Severity::Blocker | Severity::Unsafe => log::Level::Error,
    }
}

/// Returns an event as JSON, to be printed on one line.
pub fn json(event: &TroubleEvent, at: u64) -> Value {
    let TroubleEvent { over, trouble } = event;
    json!({
        "schema": 1,
        "at": at,
        "code": trouble.code.name(),
        "gravity": gravity(trouble.code),
        "over": over,
        "guests": trouble.guests,
        "disk": trouble.disk,
        "device": trouble.device.map(|number| format!("/dev/rbd{number}")),
        "image": trouble.image,
        "storage": trouble.storage,
        "fsid": trouble.fsid,
        "client": trouble.client,
        "errno": trouble.errno,
        "seen": trouble.seen,
    })
}

/// Formats the file of `watch --metrics`. `standing` has the unresolved problems, `disks` is the
/// number of watched disks, and `at` is the time of the last poll in seconds since 1970.
pub fn metrics<'a>(
    node: &str,
    standing: impl Iterator<Item = &'a Trouble>,
    disks: usize,
    at: u64,
) -> String {
    let mut samples = Vec::new();
    for trouble in standing {
        let text = |value: &Option<String>| escaped(value.as_deref().unwrap_or_default());
        let device = trouble.device.map(|number| format!("/dev/rbd{number}"));
        let code = trouble.code.name();
        let of = |vmid: &str| {
            format!(
                "node=\"{}\",code=\"{code}\",gravity=\"{}\",vmid=\"{vmid}\",\
            disk=\"{}\",device=\"{}\",image=\"{}\",client=\"{}\"",
                escaped(node),
                gravity(trouble.code),
                text(&trouble.disk),
                text(&device),
                text(&trouble.image),
                text(&trouble.client),
            )
        };
        let vmids: Vec<String> = trouble.guests.iter().map(ToString::to_string).collect();
        match vmids.as_slice() {
            [] => samples.push(of("")),
            all => samples.extend(all.iter().map(|vmid| of(vmid))),
        }
    }
    samples.sort();
    // Problems that differ only in their storage, such as two unreadable files, are one sample.
    samples.dedup();
    let samples = samples.into_iter().map(|labels| (labels, "1".to_owned())).collect();
    let own = format!("node=\"{}\"", escaped(node));
    let of_node = |name, help, value| family(name, help, vec![(own.clone(), value)]);
    [
        family(
            "watch_trouble",
            "What the watcher has reported and is not over yet, by code and guest: 1.",
            samples,
        ),
        of_node("watch_disks", "Disks of guests that run here and are watched.", disks.to_string()),
        of_node("watch_timestamp_seconds", "When the watcher last checked.", at.to_string()),
    ]
    .concat()
}
