//! Our snippet, which Proxmox VE calls as the guest's hookscript: its text, its name, and how to
//! recognize it.
//!
//! The name also encodes the guest's own script, the one that it had before:
//! `rbd-preflight+STORAGE+NAME` for `STORAGE:snippets/NAME`
//! ([`crate::change::hook::script_runner`] explains why).

use crate::base::reading::Failure;
use crate::facts::pve::our_snippet::{MARK, NAME, innermost, ours};
use crate::facts::pve::perl::lossy;
use crate::facts::pve::snippet;
use crate::read::pve::config::parse_config;
use crate::read::pve::node::all_guests;
use crate::sys::root::Root;
use serde::Serialize;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

/// The maximum length of a file name, in bytes.
const LONGEST_NAME: usize = 255;

/// The text of the snippet that becomes guests' hookscript (`hooks/rbd-preflight`).
pub const SNIPPET: &str = include_str!("../../../hooks/rbd-preflight");

/// The SHA-256 of every released snippet, one per line.
pub const RELEASED: &str = include_str!("../../../hooks/released.sha256");

/// How messages describe a file that has the snippet's name but matches no released checksum.
pub const NOT_RELEASED: &str =
    "is not from rbd-preflight, has been edited, or is from a later release";

/// The maximum size of a snippet, in bytes.
const LONGEST_SNIPPET: u64 = 1 << 16;

/// Returns the volume ID of our snippet on `storage` for a guest whose previous hookscript is
/// `own_script`.
///
/// # Errors
/// Returns a message if `own_script` is not a snippet or the file name would be too long.
pub fn snippet_for(storage: &str, own_script: Option<&str>) -> Result<String, String> {
    let Some(own_script) = own_script.and_then(innermost) else {
        return Ok(format!("{storage}:snippets/{NAME}"));
    };
    let Some((own_storage, name)) = snippet::parse(&own_script) else {
        return Err(format!("{own_script} is not the volume ID of a snippet"));
    };
    let file = format!("{NAME}{MARK}{own_storage}{MARK}{name}");
    if file.len() > LONGEST_NAME {
        return Err(format!(
            "the name of {own_script} is too long to be kept in our snippet's: give it a shorter \
                one"
        ));
    }
    Ok(format!("{storage}:snippets/{file}"))
}

/// The snippet's volume ID on its usual storage, for a guest without a script.
pub const ON_LOCAL: &str = "local:snippets/rbd-preflight";

/// Returns the volume IDs of our snippet that the cluster's guests name, also in a snapshot. Skips
/// configs that cannot be read.
pub fn named_by_guests(root: &Root) -> Result<BTreeSet<String>, Failure> {
    let mut named = BTreeSet::new();
    for guest in all_guests(root)? {
        let Ok(bytes) = guest.read(root) else { continue };
        let config = parse_config(guest.kind, &guest.file, &bytes);
        let sections = config.others.iter().chain([&config.main]);
        let scripts = sections.filter_map(|section| section.setting(guest.kind, "hookscript"));
        named.extend(scripts.map(lossy).filter(|volid| ours(volid).is_some()));
    }
    Ok(named)
}

/// Whether the file is our snippet under any name, or a link to this program.
pub fn is_ours(path: &Path) -> bool {
    let this =
        || Some(path.canonicalize().ok()? == std::env::current_exe().ok()?.canonicalize().ok()?);
    read_snippet(path).is_some_and(|bytes| bytes == SNIPPET.as_bytes()) || this() == Some(true)
}

/// Whether the file equals the snippet of this release or an earlier one. Any other may be an
/// administrator's work, also if it calls this program.
pub fn is_released(path: &Path) -> bool {
    read_snippet(path).is_some_and(|bytes| {
        let sum: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
        RELEASED.lines().any(|line| line == sum)
    })
}

fn read_snippet(path: &Path) -> Option<Vec<u8>> {
    // Opening a FIFO would block until a writer appears.
    let file = path.is_file().then(|| std::fs::File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(LONGEST_SNIPPET).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Presence {
    Present,
    Missing,
    Unknown,
}

/// The installation state of rbd-preflight on another node of the cluster.
#[derive(Debug, Clone, Serialize)]
pub struct OtherNode {
    pub node: String,
    /// It is up and in the cluster.
    #[serde(skip)]
    pub online: bool,
    pub volid: String,
    /// Whether Proxmox VE can run the snippet there. If it is missing, guests that use it fail to
    /// start on that node.
    pub snippet: Presence,
    /// Whether the program is installed. Without it the snippet lets guests start unchecked.
    pub program: Presence,
    /// The program's release, such as `0.3.6`; `None` where that is not known.
    #[serde(skip)]
    pub release: Option<String>,
    /// The snippet is missing, and `attach` can put it there.
    #[serde(skip)]
    pub is_writable: bool,
    /// What to do, or why the state is unknown. Empty if everything is installed.
    pub text: String,
}

impl OtherNode {
    /// Whether the node is online and may lack something that `attach` cannot install.
    pub fn is_unprepared(&self) -> bool {
        let snippet = self.snippet == Presence::Present || self.is_writable;
        self.online && !(snippet && self.program == Presence::Present)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::pve::our_snippet::OurSnippetName;

    #[test]
    fn the_snippets_name_says_what_it_calls_too() {
        for own_script in [None, Some("local:snippets/old.sh"), Some("nas-1.x:snippets/a b+c.sh")] {
            let volid = snippet_for("local", own_script).unwrap();
            let expected = OurSnippetName {
                storage: "local".to_owned(),
                own_script: own_script.map(str::to_owned),
            };
            assert_eq!(ours(&volid), Some(expected), "{volid}");
        }
        let volid = snippet_for("nas", Some("local:snippets/old.sh")).unwrap();
        assert_eq!(volid, "nas:snippets/rbd-preflight+local+old.sh");
        for more in [".sh", "+local", "++a", "+local+"] {
            assert_eq!(ours(&format!("local:snippets/rbd-preflight{more}")), None, "{more}");
        }
        assert_eq!(ours("local:snippets/old.sh"), None);
        for (nested, own_script) in [
            ("rbd-preflight+nas+rbd-preflight+local+old.sh", Some("local:snippets/old.sh")),
            ("rbd-preflight+nas+rbd-preflight+nas+rbd-preflight", None),
        ] {
            let nested = format!("local:snippets/{nested}");
            assert_eq!(ours(&nested).unwrap().own_script.as_deref(), own_script, "{nested}");
            assert_eq!(snippet_for("local", Some(&nested)), snippet_for("local", own_script));
        }
        assert!(snippet_for("local", Some("local:iso/a")).is_err());
        let long = |length: usize| format!("local:snippets/{}", "x".repeat(length));
        assert!(snippet_for("local", Some(&long(235))).is_ok());
        assert!(snippet_for("local", Some(&long(236))).unwrap_err().contains("too long"));
    }

    #[test]
    fn the_snippet_of_every_release_is_known() {
        let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/released");
        for release in std::fs::read_dir(releases).unwrap() {
            let path = release.unwrap().path().join("node/var/lib/vz/snippets").join(NAME);
            assert!(is_released(&path), "{}", path.display());
        }
    }

    #[test]
    fn our_snippet_is_known_under_any_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("other");
        assert!(!is_ours(&path));
        std::fs::write(&path, SNIPPET).unwrap();
        assert!(is_ours(&path));
        assert!(is_released(&path), "add the snippet's SHA-256 to hooks/released.sha256");
        std::fs::write(&path, format!("{SNIPPET}x")).unwrap();
        assert!(!is_ours(&path) && !is_released(&path));
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(std::env::current_exe().unwrap(), &link).unwrap();
        assert!(is_ours(&link));
    }
}
