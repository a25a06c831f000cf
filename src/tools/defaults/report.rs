//! Formats the default features of new images (`defaults`) as text and JSON.

use crate::base::plain::plain;
use crate::base::reading::Reading;
use crate::facts::ceph::conf::Setting;
use crate::facts::krbd::KernelFacts;
use crate::rbd::features::Features;
use crate::rbd::findings::Advice;
use crate::read::ceph::monitors::parse_features;
use crate::report::json::SCHEMA;
use crate::report::layout::{hanging, lines};
use crate::report::text;
use crate::tools::defaults::diagnose::{
    DefaultSource, RECOMMENDED, UserDefaults, WHY, line, misread,
};
use serde_json::{Value, json};

/// Formats a block per connection, then the recommended features if the defaults differ from them.
pub fn report(places: &[UserDefaults], kernel: &KernelFacts, width: Option<usize>) -> String {
    let blocks: Vec<String> = places.iter().map(|place| block(place, kernel, width)).collect();
    let mut own = places.iter().filter(|place| place.connection.mon_host.is_none());
    let recommended = if own.any(|place| place.effective().0.known() != Some(&RECOMMENDED)) {
        let how = Advice::SetDefaults.text();
        format!("\nrecommended: {}\n  {WHY}\n  {how}", line(RECOMMENDED))
    } else {
        String::new()
    };
    blocks.join("\n") + &lines(&recommended, width)
}

fn block(place: &UserDefaults, kernel: &KernelFacts, width: Option<usize>) -> String {
    let of = match place.storages.as_slice() {
        [] => String::new(),
        storages => format!(" of {}", storages.join(", ")),
    };
    let (effective, cluster_failure) = place.effective();
    let get = match effective {
        Reading::Known(features) => shown(features),
        Reading::Unknown(failure) => format!("unknown: {failure}"),
    };
    let fsid = place.seen.cluster.known().map(|cluster| format!(", cluster {}", cluster.fsid));
    let mut rows = Vec::new();
    let mut row = |name: &str, text: String| rows.push(vec![name.to_owned(), text]);
    row("set by", source(place));
    row("this kernel", of_kernel(effective, kernel));
    row("asked as", format!("client.{}{}", place.connection.user, fsid.unwrap_or_default()));
    for (pool, own) in place.seen.cluster.known().iter().flat_map(|cluster| &cluster.pools) {
        match own {
            Reading::Known(None) => {}
            Reading::Known(Some(value)) => {
                let meant = parse_features(value).map_or_else(|| value.clone(), |all| shown(&all));
                row("but", format!("the pool {pool} has a value of its own: {meant}"));
            }
            Reading::Unknown(failure) => row("but", format!("not read: {failure}")),
        }
    }
    if let Some(failure) = cluster_failure {
        row("but", format!("the cluster did not answer: {failure}"));
    }
    if let DefaultSource::File(line) = &place.source
        && misread(line, &place.seen)
    {
        let value = &line.value;
        row("but", format!("Ceph does not understand `{value}` and uses its built-in default"));
    }
    if place.connection.mon_host.is_some() {
        row("to change", format!("edit {}: this is a different cluster", place.conf));
    }
    let title = hanging("", &plain(&format!("new images{of} get {get}")), width);
    format!("{title}\n{}", text::table(rows, width))
}

fn shown(features: &Features) -> String {
    format!("{features} ({})", features.0)
}

fn source(place: &UserDefaults) -> String {
    match &place.source {
        DefaultSource::File(Setting { section, line, .. }) => {
            format!("{}, line {line} in [{section}]", place.conf)
        }
        DefaultSource::FileSomewhere => place.conf.clone(),
        DefaultSource::Monitors(held) => format!("the cluster's monitors, for {}", held.section),
        DefaultSource::BuiltIn => "Ceph's built-in default".to_owned(),
        DefaultSource::Unknown => {
            format!("not {}; what the monitors have could not be read", place.conf)
        }
    }
}

fn of_kernel(effective: &Reading<Features>, kernel: &KernelFacts) -> String {
    let release = &kernel.release;
    match (effective, &kernel.supported) {
        (Reading::Known(all), Reading::Known(supported)) if supported.contains(*all) => {
            format!("{release} can map such images")
        }
        (Reading::Known(all), Reading::Known(supported)) => {
            format!("{release} CANNOT map such images: it lacks {}", *all - *supported)
        }
        (_, Reading::Unknown(failure)) => format!(
            "it is not known what {release} can map: \
            {failure}"
        ),
        (Reading::Unknown(_), _) => format!("{release}: unknown"),
    }
}

/// `{"schema": 1, "clusters": [...], "kernel": {...}, "recommended": {...}}`.
pub fn json(places: &[UserDefaults], kernel: &KernelFacts) -> Value {
    json!({
        "schema": SCHEMA,
        "clusters": places.iter().map(|place| of_place(place, kernel)).collect::<Vec<_>>(),
        "kernel": { "release": kernel.release, "supported": kernel.supported.known() },
        "recommended": features(&RECOMMENDED),
    })
}

fn features(features: &Features) -> Value {
    json!({ "number": features.0, "names": features })
}

fn of_place(place: &UserDefaults, kernel: &KernelFacts) -> Value {
    let (effective, cluster_failure) = place.effective();
    let cluster = place.seen.cluster.known();
    let own = |(pool, value): &(String, Reading<Option<String>>)| {
        let error = value.failure().map(ToString::to_string);
        json!({ "pool": pool, "value": value.known(), "error": error })
    };
    let supported = kernel.supported.known();
    let mappable =
        effective.known().zip(supported).map(|(all, supported)| supported.contains(*all));
    let source = match &place.source {
        DefaultSource::File(line) => {
            json!({ "kind": "file", "file": place.conf, "section": line.section, "line": line.line,
                "value": line.value })
        }
        DefaultSource::FileSomewhere => json!({ "kind": "file", "file": place.conf }),
        DefaultSource::Monitors(held) => {
            json!({ "kind": "monitors", "section": held.section, "value": held.value })
        }
        DefaultSource::BuiltIn => json!({ "kind": "built-in" }),
        DefaultSource::Unknown => json!({ "kind": "unknown" }),
    };
    json!({
        "storages": place.storages,
        "user": place.connection.user,
        "external": place.connection.mon_host.is_some(),
        "fsid": cluster.map(|cluster| &cluster.fsid),
        "effective": effective.known().map(features),
        "source": source,
        "mappable": mappable,
        "pools": cluster.iter().flat_map(|cluster| &cluster.pools).map(own).collect::<Vec<_>>(),
        "error": cluster_failure.or(effective.failure()).map(ToString::to_string),
    })
}
