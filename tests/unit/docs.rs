//! Checks that the documentation matches the code. `tests/scripts/docs-generate` regenerates the
//! documents that are derived from the code.

use clap::Parser;
use clap::error::ErrorKind;
use rbd_preflight::commands::cli::Cli;
use rbd_preflight::facts::krbd::messages;
use rbd_preflight::rbd::findings::{Code, SafeWhen, Severity};
use rbd_preflight::settings::{self, Settings};
use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

const CONFIG: &str = include_str!("../../packaging/config.yaml");
const GUIDE: &str = "docs/when-a-guest-does-not-start.md";
const HEAD: &str =
    "<!-- Made by tests/scripts/docs-generate; edit what it is made from instead. -->\n\n";

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// The generator that the package build uses.
#[allow(dead_code)] // its `main`
#[path = "../../packaging/docgen.rs"]
mod docgen;

/// Returns the name and text of each document for readers, at the top level and in docs/.
fn documents() -> Vec<(String, String)> {
    let top = ["README.md", "README.zh-CN.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
    let mut names: Vec<String> = top.map(str::to_owned).into();
    for file in files_below(&path("docs")) {
        let name = file.strip_prefix(path("")).unwrap().to_str().unwrap();
        if name.ends_with(".md") {
            names.push(name.to_owned());
        }
    }
    names.into_iter().map(|name| (name.clone(), read(&name))).collect()
}

/// Compares a document with the generated text. Under `tests/scripts/docs-generate`, writes the
/// document first.
fn assert_generated(name: &str, text: &str) {
    if std::env::var_os("RBD_PREFLIGHT_WRITE_DOCS").is_some() {
        std::fs::write(path(name), text).unwrap();
    }
    let there = std::fs::read_to_string(path(name)).unwrap_or_default();
    assert!(
        there == text,
        "{name} is not what the code says; tests/scripts/docs-generate writes it anew"
    );
}

#[test]
fn the_findings_are_the_codes() {
    let mut text = format!("{HEAD}# What rbd-preflight finds\n\n");
    text.push_str(
        "Look a code up here when you see it in brackets in a message, or in `check --json`. The \
            codes never change.\n\
         For a guest that does not start, [the guide](when-a-guest-does-not-start.md) explains \
         more.\n\n\
         - The codes are sorted by their usual severity. A code that can have another severity \
         says so in brackets.\n\
         - \"What fixes it\" is the general advice. `check` gives the advice and the commands for \
         your case, and writes\n  \
         `repair:` before a fix that the hook or `rbd-preflight repair` makes for you.\n\
         - \"Safe\" says when you can follow the advice without losing data or stopping a healthy \
         guest. If that cell is\n  \
         empty, you can follow it at any time.\n\n\
         The commands that `check` prints are safe to paste even an hour later. A command that \
         could do harm by then\n\
         first tests whether the advice still applies. If not, it stops with \"nothing was done\". \
         That test cannot replace\n\
         a step that the advice leaves to you, such as making sure that a host is off.\n",
    );
    for (severity, meaning) in [
        (
            Severity::Unsafe,
            "The start would succeed and put data at risk. `check` says `refused`, and exits \
                with 4.",
        ),
        (
            Severity::Blocker,
            "The start is certain to fail. `check` says `blocked` or `repairable`, and exits \
                with 3.",
        ),
        (Severity::Unknown, "It is not known whether the guest can start. `check` exits with 1."),
        (Severity::Warning, "The guest starts, but something is not as it should be."),
        (Severity::Note, "Worth knowing."),
    ] {
        let _ = write!(
            text,
            "\n## {severity}\n\n{meaning}\n\n| code | meaning | what fixes it | safe \
                |\n|---|---|---|---|\n"
        );
        for code in Code::all().filter(|code| code.severity() == severity) {
            let safe = safe_cell(code.safe_when());
            let others: Vec<String> =
                code.other_severities().iter().map(Severity::to_string).collect();
            let others = match others.as_slice() {
                [] => String::new(),
                others => format!(" (sometimes {})", others.join(" or ")),
            };
            let _ = writeln!(
                text,
                "| <a name=\"{code}\"></a>`{code}`{others} | {} | {} | {safe} |",
                cell(code.summary()),
                remedy_cell(code)
            );
        }
    }
    text.push_str(
        "\n## What `start --ignore` refuses\n\nYou cannot ignore these codes for a start, \
            because the guest could lose its own writes, or destroy those of another client:\n\n",
    );
    for code in Code::all().filter(|code| code.risks_data()) {
        let _ = writeln!(text, "- `{code}`");
    }
    text.push_str(
        "\n## Running printed commands from a script\n\nIn JSON, each finding has its commands in \
            `remedy.commands`. A script can run each of them unchanged.\n\
         The same goes for each line that `--dry-run` prints. A command that needs a shell calls \
         `bash -c '…'` itself, and\n\
         a line that begins with `#` is a comment.\n",
    );
    assert_generated("docs/findings.md", &text);
}

/// Returns a code's general advice, followed by what only the manual says about it.
fn remedy_cell(code: Code) -> String {
    let mut remedy = cell(code.remedy());
    let Some(more) = further_advice(code) else { return remedy };
    // The program prints advice of a single step in lower case, and here a sentence follows it.
    remedy[..1].make_ascii_uppercase();
    format!("{remedy}. {}", cell(more))
}

/// Details for a reader who looks a code up without the output of `check` at hand.
fn further_advice(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::SnapshotsTooMany => "With more than 510 snapshots, `rbd map` hangs",
        Code::DevicePathTaken => "Such a file is usually left by a `dd`",
        Code::MappingBusy => {
            "That may be a mount or LVM, and `check` names it. `rbd-preflight repair` unmaps \
                the device afterwards"
        }
        Code::MappingOtherImage | Code::MappingReadOnly => {
            "Let a copy or a restore finish first, and stop anything else that has the device \
                open. The hook then unmaps it at the next start"
        }
        Code::OsdsSilent => {
            "If `check` does not name an OSD, check that network instead of restarting them"
        }
        Code::PacketsLost => {
            "`ping -M do -s 8972 MONITOR` tests whether the path carries an MTU of 9000"
        }
        Code::ClusterFull => "While an OSD is full, even deleting an image fails",
        Code::ClusterPaused => {
            "The command for that is `ceph osd unpause`. If the flag `nodown` is set, unset \
                it before you look at the OSDs"
        }
        Code::CephConfInvalid => "A no-break space is enough to crash Ceph 16",
        Code::KeyringUnreadable => {
            "The guide has [the commands](when-a-guest-does-not-start.md#rewrite-a-keyring)"
        }
        Code::KeyringRefusedByPve => {
            "The guide has [the commands](when-a-guest-does-not-start.md#rewrite-a-keyring). \
                For a key of type aes256k, upgrade libpve-storage-perl to 9.1.9 or later \
                instead, which needs Proxmox VE 9. Older versions reject every such key"
        }
        Code::KeyringMissing => "That is /etc/pve/priv/ceph/STORAGE.keyring",
        Code::KeyringWithoutUser => "The `username` must not begin with `client.`",
        Code::ClusterAuthFailed => "If cephx is turned off in the cluster, move the keyring away",
        Code::QemuKeyMissing | Code::QemuKeyOutdated => {
            "If `check` advises setting `keyring` in ceph.conf instead, run the command that \
                it prints"
        }
        Code::StorageUnknown => "If `check` names a line of storage.cfg, correct that one",
        Code::VolumeNameInvalid => {
            "If the image itself has that name, first give it one like `vm-516-disk-0` with \
                `rbd rename`, while no client has it open"
        }
        Code::GuestLocked => {
            "`check` says whether that is safe. `lock: import` can stay although the import \
                has finished, so **read the task's log before you delete the VM**"
        }
        Code::ShareOffline => {
            "If the guest only has an ISO image there, you can empty the drive instead"
        }
        Code::ClusterNotAsked => {
            "Make sure that you are root. If the monitors' names did not resolve in time, use \
                their addresses, or add the names to /etc/hosts. If the monitors answer but the \
                login does not finish, look for malformed mon caps of the storage's user"
        }
        _ => return None,
    })
}

/// Most advice is safe at any time, so the tables only show the exceptions.
fn safe_cell(when: SafeWhen) -> &'static str {
    if when == SafeWhen::Anytime { "" } else { when.meaning() }
}

/// Escapes text for a Markdown table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|")
}

#[test]
fn the_settings_are_those_that_are_shipped() {
    let mut text = format!("{HEAD}# Settings\n\n");
    text.push_str(
        "The settings of a node are in `/etc/rbd-preflight/config.yaml`, which does not have to \
            exist.\n\
         The values below are the built-in ones.\n",
    );
    let mut paragraphs = CONFIG.split("\n\n");
    let head: Vec<&str> = paragraphs.next().unwrap().split("\n#\n").collect();
    let [_, files, mistakes] = head[..] else { panic!("{head:?}") };
    let _ = writeln!(text, "\n{}", prose(files));
    let mut keys = BTreeSet::new();
    for paragraph in paragraphs {
        let value = paragraph.lines().filter(|line| !is_prose(line)).map(|line| &line[1..]);
        let value = value.collect::<Vec<_>>().join("\n");
        let (key, first) = value.split_once(':').unwrap();
        let _ = write!(text, "\n## {key}\n\n{}\n", prose(paragraph));
        if first.starts_with(' ') && !first.contains('[') {
            let (_, possible) = settings::keys().find(|(known, _)| *known == key).unwrap();
            let _ = write!(text, "\nPossible: {possible}.\n");
        }
        let _ = write!(text, "\n```yaml\n{value}\n```\n");
        keys.insert(key.to_owned());
    }
    assert_eq!(
        keys,
        settings::keys().map(|(key, _)| key.to_owned()).collect(),
        "packaging/config.yaml does not describe every key, or one that there is not"
    );
    let _ = write!(text, "\n## Mistakes\n\n{}\n", prose(mistakes));
    assert_generated("docs/settings.md", &text);
}

/// Whether a line is prose. `#key: value` and the indented lines below it are settings.
fn is_prose(line: &&str) -> bool {
    line.starts_with("# ") && !line.starts_with("#  ")
}

/// The prose of a paragraph of comments.
fn prose(paragraph: &str) -> String {
    paragraph.lines().filter(is_prose).map(|line| &line[2..]).collect::<Vec<_>>().join("\n")
}

/// The text of the fenced blocks in this language.
fn blocks<'a>(document: &'a str, language: &str) -> Vec<&'a str> {
    let opening = format!("```{language}\n");
    document.split(opening.as_str()).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

#[test]
fn every_command_that_is_shown_is_one() {
    let word = Regex::new(r"[a-z0-9][^ ]*|--?[a-z][a-z-]*(=[^ ]+)?|[A-Z]+").unwrap();
    let inline = Regex::new(r"`(rbd-preflight [^`]+)`").unwrap();
    let in_block = Regex::new(r"(?m)^(?:[#$] )?(rbd-preflight [a-z][^#:\n]*)(?:#.*)?$").unwrap();
    let mut seen = 0;
    for (name, text) in documents() {
        let shown = inline.captures_iter(&text).chain(in_block.captures_iter(&text));
        for line in shown.map(|c| c[1].trim().to_owned()) {
            let words = line.split(' ').take_while(|w| *w != "&&");
            let words = words.filter(|w| word.is_match(w)).map(|w| match w {
                "COMMAND" => "check",
                "VMID" => "516",
                "CODE" => "map-failed",
                "RUN" => "20261123T061500Z-4711",
                w => w,
            });
            // Only a missing argument may be left to the reader.
            if let Err(error) = Cli::try_parse_from(words) {
                let kind = error.kind();
                let is_fine = matches!(
                    kind,
                    ErrorKind::MissingRequiredArgument
                        | ErrorKind::DisplayHelp
                        | ErrorKind::DisplayVersion
                );
                assert!(is_fine, "{name}: `{line}`: {kind:?}: {error}");
            }
            seen += 1;
        }
    }
    assert!(seen > 20, "only {seen} commands were found in the documents");
}

#[test]
fn every_link_leads_to_a_file() {
    let link = Regex::new(r"\]\(([^)#:]+)(?:#[^)]*)?\)").unwrap();
    for (name, text) in documents() {
        for target in link.captures_iter(&text).map(|c| c[1].to_owned()) {
            let file = path(&name).parent().unwrap().join(&target);
            assert!(file.exists(), "{name}: there is no {target}");
        }
    }
}

/// Returns the anchors that GitHub gives to a document's headings, and those that it names itself.
fn anchors(document: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let prose: String = document.split("```").step_by(2).collect();
    for heading in prose.lines().filter(|line| line.starts_with('#')) {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        anchors.insert(anchor);
    }
    let named = Regex::new(r#"<a name="([^"]+)">"#).unwrap();
    anchors.extend(named.captures_iter(&prose).map(|found| found[1].to_owned()));
    anchors
}

#[test]
fn every_link_to_a_heading_leads_to_one() {
    let link = Regex::new(r"\]\(([^)#:]*)#([^)]+)\)").unwrap();
    let mut broken = Vec::new();
    let mut known = BTreeMap::new();
    for (name, text) in documents() {
        for (_, [page, anchor]) in link.captures_iter(&text).map(|found| found.extract()) {
            let file = if page.is_empty() { path(&name) } else { path(&name).with_file_name(page) };
            let of_page =
                |file: &PathBuf| anchors(&std::fs::read_to_string(file).unwrap_or_default());
            if !known.entry(file).or_insert_with_key(of_page).contains(anchor) {
                broken.push(format!("{name}: {page}#{anchor}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Messages, man pages, units, alert rules and the dashboard send their readers to the manual.
#[test]
fn every_page_that_the_product_names_is_there() {
    let named = Regex::new(r#"(?:\\"([^"]+)\\" in the manual \()?(docs/[\w/.-]+\.md)"#).unwrap();
    let (mut pages, mut headings) = (0, 0);
    for file in ["src", "packaging", "hooks"].iter().flat_map(|top| files_below(&path(top))) {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        for found in named.captures_iter(&text) {
            assert!(path(&found[2]).exists(), "{}: there is no {}", file.display(), &found[2]);
            pages += 1;
            if let Some(heading) = found.get(1) {
                let line = format!("# {}\n", heading.as_str());
                assert!(read(&found[2]).contains(&line), "{}: {}", file.display(), &found[0]);
                headings += 1;
            }
        }
    }
    assert!(pages > 5 && headings > 0, "{pages} pages, {headings} headings");
}

#[test]
fn every_man_page_that_another_one_names_is_there() {
    let directory = tempfile::tempdir().unwrap();
    docgen::write_all(directory.path()).unwrap();
    let named = Regex::new(r"(rbd-preflight[a-z-]*)\(8\)").unwrap();
    let mut seen = 0;
    for page in
        files_below(directory.path()).iter().filter(|file| file.extension() == Some("8".as_ref()))
    {
        let text = std::fs::read_to_string(page).unwrap().replace("\\-", "-");
        for name in named.captures_iter(&text).map(|c| c[1].to_owned()) {
            let file = directory.path().join(format!("{name}.8"));
            assert!(file.exists(), "{} names {name}(8), which is not there", page.display());
            seen += 1;
        }
    }
    assert!(seen > 20, "only {seen} pages are named");
}

#[test]
fn the_man_page_has_examples_that_work() {
    let directory = tempfile::tempdir().unwrap();
    docgen::write_all(directory.path()).unwrap();
    let page = std::fs::read_to_string(directory.path().join("rbd-preflight.8")).unwrap();
    assert!(page.contains(".SH EXAMPLES") && page.contains(".SH FILES"));
    let manual: String = documents().into_iter().map(|(_, text)| text).collect();
    for (_, subcommand, command) in docgen::EXAMPLES {
        assert!(directory.path().join(format!("rbd-preflight-{subcommand}.8")).exists());
        match command.starts_with("rbd-preflight ") {
            true => assert!(Cli::try_parse_from(command.split(' ')).is_ok(), "{command}"),
            false => assert!(manual.contains(command), "the manual does not have: {command}"),
        }
    }
}

/// Calls the function that the completion script registers, as bash does when you press Tab.
#[test]
fn bash_completes_commands_options_and_values() {
    const TAB: &str = r#"
        . "$1"
        shift
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        function=$(complete -p rbd-preflight) && function=${function#*-F }
        "${function%% *}" "$1" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
        echo "${COMPREPLY[@]}""#;
    let directory = tempfile::tempdir().unwrap();
    docgen::write_all(directory.path()).unwrap();
    for (typed, offered) in [
        ("rbd-preflight che", "check"),
        ("rbd-preflight check --sa", "--save-survey"),
        ("rbd-preflight check 516 --js", "--json"),
        ("/usr/sbin/rbd-preflight attach --dr", "--dry-run"),
        ("rbd-preflight check --only bl", "blocked"),
        ("rbd-preflight keys ren", "renew"),
        ("rbd-preflight keys renew ceph --y", "--yes"),
    ] {
        let mut bash = std::process::Command::new("bash");
        bash.args(["-c", TAB, "bash"]).arg(directory.path().join("rbd-preflight.bash"));
        let output = bash.args(typed.split(' ')).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), offered, "{typed}: {output:?}");
    }
}

#[test]
fn settings_that_are_shown_are_understood() {
    for (name, text) in documents() {
        for block in blocks(&text, "yaml") {
            assert_eq!(Settings::parse([(name.as_str(), block)]).problems(), [], "{block}");
        }
    }
}

#[test]
fn the_guide_has_every_code_that_stops_a_start() {
    let guide = read(GUIDE);
    for code in Code::all().filter(|code| code.severity() >= Severity::Unknown) {
        assert!(
            guide.contains(&format!("`{code}`")),
            "{GUIDE} does not say what to do about {code}"
        );
    }
}

#[test]
fn a_linked_code_leads_to_its_own_row() {
    let link = Regex::new(r"\[`([a-z-]+)`\]\(findings\.md#([^)]+)\)").unwrap();
    let mut seen = 0;
    for (name, text) in documents() {
        for (_, [code, anchor]) in link.captures_iter(&text).map(|found| found.extract()) {
            assert_eq!(code, anchor, "{name}");
            seen += 1;
        }
    }
    assert!(seen > 100, "only {seen} codes are linked");
}

#[test]
fn the_guides_lines_of_the_kernel_are_understood() {
    let guide = read(GUIDE);
    let blocks = blocks(&guide, "kernel");
    assert!(blocks.len() > 5, "only {} blocks of the kernel's lines", blocks.len());
    for line in blocks.iter().flat_map(|block| block.lines()) {
        assert!(messages::parse(line).is_some(), "the kernel does not say: {line}");
    }
}

/// The parts of a document that a translation must keep unchanged.
#[derive(Debug, PartialEq)]
struct Kept {
    /// Codes of findings.
    codes: BTreeSet<String>,
    /// The headings' levels.
    headings: Vec<usize>,
    /// The lines of the fenced blocks, without comments.
    blocks: Vec<String>,
}

fn kept(document: &str) -> Kept {
    let name = Regex::new("`([^`\n]+)`").unwrap();
    let (mut headings, mut blocks, mut prose, mut inside) =
        (Vec::new(), Vec::new(), String::new(), false);
    for line in document.lines() {
        if line.starts_with("```") {
            inside = !inside;
        } else if inside {
            blocks.push(line.split(" # ").next().unwrap().trim_end().to_owned());
        } else {
            headings.extend(line.starts_with('#').then(|| line.split(' ').next().unwrap().len()));
            prose += line;
            prose.push('\n');
        }
    }
    let names = name.captures_iter(&prose).map(|c| c[1].to_owned());
    Kept { codes: names.filter(|name| Code::from_name(name).is_some()).collect(), headings, blocks }
}

#[test]
fn pages_in_chinese_are_those_in_english() {
    let names: Vec<String> = documents().into_iter().map(|(name, _)| name).collect();
    let chinese = names.iter().filter(|name| name.starts_with("docs/") && name.contains(".zh-CN."));
    let mut seen = 0;
    for name in chinese {
        assert_eq!(kept(&read(name)), kept(&read(&name.replace(".zh-CN.", "."))), "{name}");
        seen += 1;
    }
    assert!(seen > 3, "{seen}");
}

#[test]
fn what_readme_shows_in_chinese_it_shows_in_english() {
    let (chinese, english) = (kept(&read("README.zh-CN.md")), kept(&read("README.md")));
    assert!(chinese.blocks.len() > 5, "only {} lines are shown", chinese.blocks.len());
    for line in &chinese.blocks {
        assert!(english.blocks.contains(line), "README.md does not show: {line}");
    }
}

/// Returns the commands that a README shows before its first section, without comments.
fn first_commands(name: &str) -> Vec<String> {
    let text = read(name);
    let first = text.split("\n## ").next().unwrap();
    let lines = blocks(first, "sh").concat();
    lines.lines().map(|line| line.split(" #").next().unwrap().trim().to_owned()).collect()
}

#[test]
fn ci_runs_the_first_commands_of_readme() {
    let commands = first_commands("README.md");
    assert_eq!(commands.len(), 2, "{commands:?}");
    assert_eq!(first_commands("README.zh-CN.md"), commands);
    for command in &commands {
        assert!(read(".ci/run").lines().any(|line| line == command), "CI does not run {command}");
    }
}

#[test]
fn the_pasted_line_turns_report_mode_on_however_the_file_ends() {
    for name in ["README.md", "README.zh-CN.md"] {
        let shown = blocks(&read(name), "sh").concat();
        let line = shown.lines().find(|line| line.contains(settings::CLUSTER_FILE)).unwrap();
        for before in
            [None, Some("# ours"), Some("deadline: 90"), Some("guests:\n  101:\n    map: false")]
        {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join("settings");
            before.inspect(|text| std::fs::write(&file, text).unwrap());
            let mut shell = std::process::Command::new("bash");
            shell.arg("-c").arg(line.replace(settings::CLUSTER_FILE, "settings"));
            assert!(shell.current_dir(directory.path()).status().unwrap().success());
            let text = std::fs::read_to_string(file).unwrap();
            let settings = Settings::parse([(settings::CLUSTER_FILE, text.as_str())]);
            assert_eq!(settings.problems(), [], "{text}");
            assert_eq!(settings.general().mode, settings::Mode::Report, "{text}");
        }
    }
}

/// A newcomer sees at once what the tool is, how to try it and how to install it.
#[test]
fn readme_begins_with_commands() {
    let rows = |text: &str| text.lines().filter(|line| line.starts_with("| ")).count();
    for name in ["README.md", "README.zh-CN.md"] {
        let text = read(name);
        let install = text.lines().position(|line| line.starts_with("## ")).unwrap();
        assert!(install < 25, "{name}: the first heading is in line {}", install + 1);
        assert!(text.contains("](docs/incident.svg)"), "{name} does not show the recording");
    }
    let worth = |name: &str| {
        rows(read(name).split("\n## ").find(|it| it.contains("scripts/worth")).unwrap())
    };
    assert_eq!(worth("README.zh-CN.md"), worth("README.md"), "rows of the table of faults");
}

/// docs/development/interfaces.md lists every program that the code runs and every long option that
/// it passes, with the releases that support them.
#[test]
fn every_program_and_long_option_is_in_the_list_of_interfaces() {
    let text = read("docs/development/interfaces.md");
    let listed: Vec<&str> = text.split(|c: char| c.is_whitespace() || "`,|".contains(c)).collect();
    let literal = Regex::new(r#"Command::new\("([a-z-]+)"\)|"(--[a-z][a-z_-]+)""#).unwrap();
    let mut seen = 0;
    for file in files_below(&path("src")) {
        if file.ends_with("tests.rs") || file.starts_with(path("src/testing")) {
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        for found in literal.captures_iter(code) {
            let word = found.get(1).or(found.get(2)).unwrap().as_str();
            assert!(
                listed.contains(&word) || ["cp", "mv"].contains(&word),
                "{}: {word}",
                file.display()
            );
            seen += 1;
        }
    }
    assert!(seen > 20, "{seen}");
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}
