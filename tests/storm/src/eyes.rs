//! Who has the images open, whom they belong to, and who is on the blocklist, all the while.

use crate::ceph::DRIVER;
use crate::layout::here;
use crate::log::now;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Result};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A client that was seen at an image so short a time before it was fenced was no dead one: an OSD
/// keeps the watch of a dead one for ten seconds, and nobody may fence it before.
const JUST_SEEN: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub struct Seen {
    /// When a client was last seen at an image.
    at: BTreeMap<String, (Duration, String)>,
    /// When a client was seen for the first time.
    first: BTreeMap<String, Duration>,
    listed: Vec<String>,
    /// Clients that were fenced while they had an image open.
    pub fenced: Vec<Fenced>,
    features: BTreeMap<String, u64>,
    /// The header objects of images whose features were changed.
    pub changed: BTreeSet<String>,
}

/// A client that was seen at an image until it was fenced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fenced {
    pub client: String,
    pub image: String,
    pub first_seen: Duration,
    pub at: Duration,
}

impl Fenced {
    /// Whether it died with its host: `cuts` are hosts' addresses, and when each lost its power.
    pub fn had_no_power(&self, cuts: &[(Duration, String)]) -> bool {
        let host = self.client.split(':').next().unwrap_or_default();
        cuts.iter().any(|(at, cut)| cut == host && (self.first_seen..self.at).contains(at))
    }
}

pub struct Eyes {
    child: Child,
    pub seen: Arc<Mutex<Seen>>,
}

impl Eyes {
    pub fn open(script: &Path) -> Result<Self> {
        let mut python = Command::new("/usr/bin/python3");
        python
            .arg(script)
            .arg(here("driver.conf"))
            .arg(DRIVER)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = python.spawn()?;
        let (seen, output) = (Arc::<Mutex<Seen>>::default(), child.stdout.take());
        let known = Arc::clone(&seen);
        std::thread::spawn(move || {
            for line in output
                .into_iter()
                .flat_map(|output| BufReader::new(output).lines())
                .map_while(Result::ok)
            {
                if let Ok(look) = serde_json::from_str(&line)
                    && let Ok(mut known) = known.lock()
                {
                    known.add(now(), &look);
                }
            }
        });
        Ok(Self { child, seen })
    }
}

impl Drop for Eyes {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Seen {
    fn add(&mut self, now: Duration, look: &Value) {
        let texts = |value: &Value| -> Vec<String> {
            value
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect()
        };
        // Without an answer nothing is known, and the list stays as it was.
        if look["blocklist"].is_array() {
            let listed = texts(&look["blocklist"]);
            for client in listed.iter().filter(|client| !self.listed.contains(client)) {
                let seen = self.at.get(client).filter(|(at, _)| now - *at < JUST_SEEN);
                let first_seen = self.first.get(client).copied().unwrap_or_default();
                self.fenced.extend(seen.map(|(_, image)| Fenced {
                    client: client.clone(),
                    image: image.clone(),
                    first_seen,
                    at: now,
                }));
            }
            self.listed = listed;
        }
        for (header, features) in look["features"].as_object().into_iter().flatten() {
            let Some(features) = features.as_u64() else { continue };
            if self
                .features
                .insert(header.clone(), features)
                .is_some_and(|before| before != features)
            {
                self.changed.insert(header.clone());
            }
        }
        for (image, watchers) in look["watchers"].as_object().into_iter().flatten() {
            for client in texts(watchers) {
                self.first.entry(client.clone()).or_insert(now);
                self.at.insert(client, (now, image.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changed_features_are_kept_in_mind() {
        let mut seen = Seen::default();
        for features in [61, 61, 57, 61] {
            seen.add(
                Duration::ZERO,
                &json!({ "features": { "rbd_header.1": features, "rbd_header.2": 1 } }),
            );
        }
        assert_eq!(seen.changed, ["rbd_header.1".to_owned()].into());
    }

    #[test]
    fn a_client_is_fenced_alive_if_it_was_just_seen() {
        let look = |client: &str, listed: &[&str]| {
            json!({ "watchers": { "vm-1": [client] },
            "blocklist": listed })
        };
        let seconds = Duration::from_secs;
        let mut seen = Seen::default();
        seen.add(seconds(1), &look("a:0/1", &[]));
        seen.add(seconds(2), &json!({}));
        seen.add(seconds(3), &look("a:0/2", &["a:0/1"]));
        let fenced = seen.fenced[0].clone();
        assert_eq!(
            (&*fenced.client, fenced.first_seen, fenced.at),
            ("a:0/1", seconds(1), seconds(3))
        );
        let cut = |host: &str, at| fenced.had_no_power(&[(seconds(at), host.to_owned())]);
        assert!(cut("a", 2) && !cut("b", 2) && !cut("a", 0) && !cut("a", 4));
        seen.add(seconds(20), &look("a:0/3", &["a:0/1", "a:0/2"]));
        assert_eq!(seen.fenced.len(), 1, "its watch had been gone for long");
    }
}
