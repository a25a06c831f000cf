//! Reads the settings files of the cluster and of this node.

use crate::base::plain::plain;
use crate::facts::outage::Outage;
use crate::journal::valid_settings;
use crate::rbd::findings::Advice;
use crate::read::pve::node::all_guests;
use crate::read::pve::storage;
use crate::settings::LARGEST_FILE;
use crate::settings::matching::KnownNames;
use crate::settings::{CLUSTER_FILE, Concerns, NODE_FILE, Problem, Settings};
use crate::sys::decode::decode;
use crate::sys::pmxcfs::OutageCheck;
use crate::sys::root::Root;
use anyhow::{Result, anyhow, bail};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

/// Reports misnamed settings files, which have no effect. However, if `forbids` says that such a
/// file restricts changes, none are made.
pub(super) fn other_files(root: &Root, forbids: impl Fn(&str) -> bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    for path in [CLUSTER_FILE, NODE_FILE] {
        for extension in [".yml", ".yaml.txt", ".yml.txt", ".YAML"] {
            let file = path.replace(".yaml", extension);
            if !root.path(&file).is_file() {
                continue;
            }
            let forbids = forbids(&file);
            let effect = if forbids {
                "the file forbids changes, so none are made, but"
            } else {
                "the file has no effect:"
            };
            let what = format!("{effect} only {path} is read; {}", Advice::RenameSettings.text());
            problems.push(Problem { file, line: None, what, concerns: Concerns::All, forbids });
        }
    }
    problems
}

/// Returns `None` if Proxmox VE's files cannot be read. No name is reported as unknown then.
pub fn read_known_names(root: &Root) -> Option<KnownNames> {
    let config = storage::load(root).ok()?;
    let guests = all_guests(root).ok()?;
    let pools =
        config.rbd.iter().map(|storage| (storage.pool.clone(), storage.id.clone())).collect();
    let rbd = config.rbd.into_iter().map(|storage| storage.id);
    let storages = rbd.chain(config.others.into_keys()).chain(config.foreign.into_keys()).collect();
    Some(KnownNames {
        storages,
        pools,
        guests: guests.into_iter().map(|guest| guest.vmid).collect(),
    })
}

/// Like `load`, but falls back to the last valid version of an unreadable file, and returns the
/// error alongside the settings.
pub fn load_readable_settings(root: &Root) -> (Settings, Option<anyhow::Error>) {
    let mut settings = Settings::default();
    let mut read_error = None;
    let check = OutageCheck::begin(root);
    let mut cluster_text = read_file(root, CLUSTER_FILE);
    let node_text = read_file(root, NODE_FILE);
    // Most nodes have no settings, so most starts need no list of all guests.
    let has_text = [&cluster_text, &node_text].into_iter().flatten().any(|text| !text.is_empty());
    let mut cluster = if has_text { read_known_names(root) } else { None };
    let misnamed = other_files(root, |file| {
        let text = read_file(root, file).unwrap_or_default();
        Settings::parse([(file, text.as_str())]).forbids()
    });
    if let Err(outage) = check.end() {
        let message = format!("cannot read the settings {CLUSTER_FILE}: {outage}");
        cluster_text = Err(Outage { message, ..outage }.into());
        cluster = None;
    }
    for (file, text) in [(CLUSTER_FILE, cluster_text), (NODE_FILE, node_text)] {
        let text = match text {
            Ok(text) => text,
            Err(error) => {
                read_error = Some(error);
                settings.add_last_valid(file, &valid_settings::last(root, file));
                continue;
            }
        };
        match settings.add(file, &text, cluster.as_ref()) {
            Ok(()) => valid_settings::keep(root, file, &text),
            Err(why) => settings.add_broken(file, &text, why, &valid_settings::last(root, file)),
        }
    }
    misnamed.into_iter().for_each(|problem| settings.add_problem(problem));
    (settings, read_error)
}

/// Reads both files; a missing one counts as empty. While a file is not valid YAML, no changes
/// are made, and its last valid version applies, plus any `mode: off` and `ignore` in the
/// broken one. An invalid setting in a valid file has no effect.
/// [`crate::settings::Settings::problems`] lists all such mistakes.
///
/// # Errors
/// A file exists but cannot be read.
pub fn load_settings(root: &Root) -> Result<Settings> {
    let (settings, read_error) = load_readable_settings(root);
    read_error.map_or(Ok(settings), Err)
}

/// The text of a settings file; empty if there is none.
pub fn read_file(root: &Root, name: &str) -> Result<String> {
    let bytes = root
        .read(name)
        .map_err(|failure| anyhow!("cannot read the settings {name}: {}", failure.message))?
        .unwrap_or_default();
    if bytes.len() > LARGEST_FILE {
        bail!("the settings {name} are larger than {LARGEST_FILE} bytes");
    }
    Ok(decode(&bytes))
}

/// Prints problems to stderr, each only once, however many guests it affects.
pub fn warn_of(problems: &[Problem]) {
    static NAMED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = NAMED.lock().unwrap_or_else(PoisonError::into_inner);
    for problem in problems {
        let line = plain(&problem.to_string());
        if printed.insert(line.clone()) {
            errln!("rbd-preflight: settings: {line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rbd::findings::Code;
    use crate::settings::{GuestSettings, Mode, OnError};
    use crate::testing::{make_unreadable, tree};

    const NODE: &str = "node.yaml";
    const NO_STORAGE: [&str; 0] = [];

    fn node(text: &str) -> Settings {
        Settings::parse([(NODE, text)])
    }

    #[test]
    fn without_any_file_the_built_in_values_hold() {
        let empty = tempfile::tempdir().unwrap();
        let settings = load_settings(&Root::new(empty.path())).unwrap();
        assert_eq!(settings.for_guest(516, NO_STORAGE), GuestSettings::default());
    }

    #[test]
    fn both_files_are_read_and_the_node_wins() {
        let cluster = (CLUSTER_FILE, "deadline: 50\ncommand_timeout: 7");
        let (_dir, root) = tree(&[cluster, (NODE_FILE, "deadline: 70")]);
        let resolved = load_settings(&root).unwrap().for_guest(516, NO_STORAGE);
        assert_eq!((resolved.deadline.as_secs(), resolved.command_timeout.as_secs()), (70, 7));
    }

    #[test]
    fn a_file_may_be_in_any_encoding_that_editors_save() {
        let utf16 = "\u{feff}on_error: block\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        let utf16: Vec<u8> = utf16.collect();
        let (utf8, latin1) =
            (b"\xef\xbb\xbfon_error: block\n", b"# f\xfcr pve1\non_error: block\n");
        for bytes in [utf8.as_slice(), &utf16, latin1] {
            let (_dir, root) = tree(&[(NODE_FILE, bytes)]);
            let settings = load_settings(&root).unwrap();
            assert_eq!(settings.for_guest(516, NO_STORAGE).on_error, OnError::Block, "{bytes:x?}");
            assert_eq!(settings.problems(), [], "{bytes:x?}");
        }
    }

    #[test]
    fn a_file_that_is_there_but_unreadable_is_an_error() {
        let (_dir, root) = tree(&[(CLUSTER_FILE, "on_error: block")]);
        std::fs::create_dir_all(root.path(NODE_FILE)).unwrap();
        assert!(load_settings(&root).unwrap_err().to_string().contains(NODE_FILE));
        let (readable, unread) = load_readable_settings(&root);
        let on_error = readable.for_guest(1, NO_STORAGE).on_error;
        assert_eq!((on_error, unread.is_some()), (OnError::Block, true));
        std::fs::remove_dir(root.path(NODE_FILE)).unwrap();
        std::os::unix::fs::symlink("config.yaml", root.path(NODE_FILE)).unwrap();
        assert!(load_settings(&root).unwrap_err().to_string().contains(NODE_FILE));
    }

    #[test]
    fn mode_off_is_not_missed_while_etc_pve_is_away() {
        let (_dir, root) =
            tree(&[(CLUSTER_FILE, "mode: off"), ("/var/lib/pve-cluster/config.db", "")]);
        std::fs::create_dir(root.path("/etc/pve/nodes")).unwrap();
        load_settings(&root).unwrap();
        // After a crash, the kernel's cache may still show /etc/pve/nodes.
        std::fs::remove_file(root.path(CLUSTER_FILE)).unwrap();
        make_unreadable(&root, "/etc/pve/.version");
        let (settings, error) = load_readable_settings(&root);
        assert_eq!(settings.for_guest(516, NO_STORAGE).mode, Mode::Off);
        assert!(error.unwrap().is::<Outage>());
    }

    /// While a file is not valid, its last valid version holds, and nothing is changed.
    #[test]
    fn a_broken_edit_loses_no_setting_and_forbids_changes() {
        let valid = "map: false\nignore: [image-missing]\nstorages: {ceph: off}\n";
        for file in [CLUSTER_FILE, NODE_FILE] {
            for broken in [
                "deadline: 'x\nmap: true\n".as_bytes(),
                b"map: true\n- deadline: 5\n",
                b"mode = repair\n",
                &[0; 40],
            ] {
                let (_dir, root) = tree(&[(file, valid)]);
                assert_eq!(load_settings(&root).unwrap().problems(), []);
                std::fs::write(root.path(file), broken).unwrap();
                // The broken version must not take the place of the valid one.
                for _ in 0..2 {
                    let settings = load_settings(&root).unwrap();
                    let resolved = settings.for_guest(7, ["ceph", "other"]);
                    assert_eq!((resolved.map, resolved.mode), (false, Mode::Check));
                    assert_eq!(resolved.general.ignore, [Code::ImageMissing]);
                    assert_eq!(resolved.disk("ceph").mode, Mode::Off);
                    let problem = &settings.problems_of(7, &["ceph"])[0];
                    assert!(problem.file == file && problem.line.is_some(), "{problem}");
                }
                std::fs::write(root.path(file), "map: true\n").unwrap();
                let corrected = load_settings(&root).unwrap();
                assert_eq!(
                    corrected.for_guest(7, ["ceph"]),
                    node("map: true").for_guest(7, ["ceph"])
                );
            }
        }
    }

    /// A start does not depend on it.
    #[test]
    fn settings_hold_where_no_copy_of_them_can_be_kept() {
        let (_dir, root) = tree(&[(NODE_FILE, "map: false"), ("/var/lib/rbd-preflight", "")]);
        let settings = load_settings(&root).unwrap();
        assert_eq!((settings.general().map, settings.problems()), (false, &[][..]));
        std::fs::write(root.path(NODE_FILE), "'").unwrap();
        assert_eq!(load_settings(&root).unwrap().general().mode, Mode::Check);
    }

    /// Settings that were removed with their file do not come back.
    #[test]
    fn without_a_valid_version_the_built_in_values_hold() {
        let (_dir, root) = tree(&[(NODE_FILE, "ignore: [image-missing]")]);
        load_settings(&root).unwrap();
        std::fs::remove_file(root.path(NODE_FILE)).unwrap();
        load_settings(&root).unwrap();
        std::fs::write(root.path(NODE_FILE), "'").unwrap();
        let mut expected = GuestSettings { mode: Mode::Check, ..GuestSettings::default() };
        expected.general.mode = Mode::Check;
        expected.general.forbidden_by = Some(format!("{NODE_FILE}:1"));
        assert_eq!(load_settings(&root).unwrap().for_guest(7, NO_STORAGE), expected);
    }

    #[test]
    fn a_file_of_another_name_is_named_and_forbids_what_it_says() {
        for (text, mode) in [("mode: off", Mode::Check), ("deadline: 5\n# mode: off", Mode::Repair)]
        {
            let (_dir, root) = tree(&[("/etc/rbd-preflight/config.yml", text)]);
            let settings = load_settings(&root).unwrap();
            assert_eq!(settings.for_guest(7, NO_STORAGE).mode, mode);
            let said = settings.problems()[0].to_string();
            let is_named = said.starts_with("/etc/rbd-preflight/config.yml: ");
            assert!(is_named && said.contains(NODE_FILE), "{said}");
        }
    }

    /// The settings that do not have their built-in value, a line each.
    fn written(settings: &Settings, vmid: u32, storage: Option<&str>) -> Vec<String> {
        let applied = settings.applied(vmid, storage).into_iter();
        applied.filter_map(|it| Some(format!("{} {} {}", it.name, it.value, it.origin?))).collect()
    }

    #[test]
    fn a_mistake_or_a_broken_file_is_named_as_the_origin() {
        let settings = Settings::parse([("n", "mode: repair\nread_only: yes")]);
        let mode = "mode check n:2 (a mistake there forbids changes)";
        assert_eq!(written(&settings, 7, None), [mode]);

        let (_dir, root) = tree(&[(NODE_FILE, "map: false")]);
        load_settings(&root).unwrap();
        std::fs::write(root.path(NODE_FILE), "mode: off\nmap: true\ndeadline: '").unwrap();
        let expected = [
            format!("mode off {NODE_FILE} (not valid YAML)"),
            format!("map false {NODE_FILE} (its last valid version)"),
        ];
        assert_eq!(written(&load_settings(&root).unwrap(), 7, None), expected);
    }
}
