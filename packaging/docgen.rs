//! Writes the man pages and the shell completions into a directory, from the command line's own
//! definition: `docgen DIR`. The package is built with it; the product itself carries none of it.

use anyhow::{Context, Result};
use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use rbd_preflight::commands::cli::Cli;
use rbd_preflight::journal::{self, unrecorded};
use rbd_preflight::legacy::own_script_files;
use rbd_preflight::settings;
use rbd_preflight::sys::private_dir;
use std::path::Path;

/// Of system administration's commands.
const SECTION: &str = "8";

fn main() -> Result<()> {
    let directory = std::env::args_os().nth(1).context("usage: docgen DIR")?;
    write_all(Path::new(&directory))
}

/// Writes every man page and the completions into a directory, which is created if it is missing.
pub fn write_all(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let mut command = Cli::command();
    command.build();
    for page in with_subcommands(&command) {
        let path = directory.join(format!("{}.{SECTION}", name(page)));
        let text = man_page(&command, page)?;
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    for shell in [Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut Cli::command(), "rbd-preflight", directory)
            .with_context(|| format!("cannot write the completions of {shell}"))?;
    }
    std::fs::write(directory.join("rbd-preflight.bash"), bash_completion()?)
        .context("cannot write the completions of bash")
}

/// For a program with a hyphen in its name, clap_complete spells the name of each subcommand's
/// state in two ways, and the script then completes nothing after a subcommand (clap's issue 6421).
/// So it is generated for a name without one.
fn bash_completion() -> Result<String> {
    const STAND_IN: &str = "rbdpreflight";
    let mut script = Vec::new();
    clap_complete::generate(Shell::Bash, &mut Cli::command().name(STAND_IN), STAND_IN, &mut script);
    // The name ends a line only where the function is registered for it.
    Ok(String::from_utf8(script)?.replace(&format!(" {STAND_IN}\n"), " rbd-preflight\n"))
}

/// The command and every subcommand below it, such as `keys` and `keys renew`.
fn with_subcommands(command: &Command) -> Vec<&Command> {
    let below = shown(command).flat_map(with_subcommands);
    std::iter::once(command).chain(below).collect()
}

/// The subcommands that have a page.
fn shown(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set())
}

/// A page's name: `rbd-preflight-check`.
fn name(command: &Command) -> &str {
    command.get_display_name().unwrap_or_else(|| command.get_name())
}

/// The page of `page`, which is `command` itself or one of its subcommands.
fn man_page(command: &Command, page: &Command) -> Result<Vec<u8>> {
    let version = command.get_version().unwrap_or_default();
    let man = Man::new(page.clone())
        .section(SECTION)
        .source(format!("rbd-preflight {version}"))
        .manual("Proxmox VE and Ceph");
    let mut text = Vec::new();
    man.render_title(&mut text)?;
    man.render_name_section(&mut text)?;
    man.render_synopsis_section(&mut text)?;
    man.render_description_section(&mut text)?;
    man.render_options_section(&mut text)?;
    if page.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    let mut roff = Roff::new();
    exit_status(&mut roff, command);
    files(&mut roff);
    examples(&mut roff, page);
    see_also(&mut roff, command, page);
    roff.to_writer(&mut text)?;
    Ok(text)
}

/// What the help tells below the options, for every subcommand.
fn exit_status(roff: &mut Roff, command: &Command) {
    let text = command.get_after_help().map_or_default(ToString::to_string);
    roff.control("SH", ["EXIT STATUS"]);
    roff.text([roman(text.trim_start_matches("Exit codes: "))]);
}

fn files(roff: &mut Roff) {
    roff.control("SH", ["FILES"]);
    for (path, what) in [
        (settings::NODE_FILE, "Settings of this node."),
        (
            settings::CLUSTER_FILE,
            "Settings of all nodes of the cluster; a node's own settings take precedence.",
        ),
        (
            "/var/lib/vz/snippets/rbd-preflight",
            "The snippet that Proxmox VE calls as a guest's hookscript, on the storage local. \
                Removing the package leaves it, since guests do not start without it.",
        ),
        (
            unrecorded::ATTACH_RECORDS,
            "The guests that have been attached or detached, which rbd-preflight-attach.timer \
                leaves alone.",
        ),
        (
            own_script_files::DIRECTORY,
            "Hookscripts that guests had before release 0.1.0 was attached, by VMID. They are run \
                if the guest is known to be the same one.",
        ),
        (journal::DIRECTORY, "The journal of all changes."),
        (
            private_dir::RUN,
            "Locks of running changes, and since when the owners of locks have had no watch.",
        ),
        ("/usr/share/doc/rbd-preflight", "The manual; begin with README.md."),
    ] {
        roff.control("TP", []);
        roff.text([bold(path)]);
        roff.text([roman(what)]);
    }
}

/// What an administrator wants, the subcommand on whose page it is shown too, and the command.
pub const EXAMPLES: [(&str, &str, &str); 12] = [
    ("Find out why VM 516 does not start", "check", "rbd-preflight check 516"),
    ("See which guests of this node could start now", "check", "rbd-preflight check --all"),
    (
        "Print the commands that would repair its disks",
        "repair",
        "rbd-preflight repair 516 --dry-run",
    ),
    ("Repair its disks and start it", "start", "rbd-preflight start 516"),
    ("Have every start of this node's guests checked", "attach", "rbd-preflight attach --all"),
    (
        "Attach one guest that has no hookscript, once every node has the package",
        "attach",
        "qm set 516 --hookscript local:snippets/rbd-preflight",
    ),
    (
        "Attach guests that are created from now on (on each node)",
        "attach",
        "systemctl enable --now rbd-preflight-attach.timer",
    ),
    ("See what this node lacks", "doctor", "rbd-preflight doctor"),
    (
        "See which settings apply to VM 516, and why",
        "doctor",
        "rbd-preflight doctor --settings 516",
    ),
    (
        "Switch the hook off on all nodes",
        "doctor",
        r"printf '\nmode: off # for now\n' >>/etc/pve/rbd-preflight.yaml",
    ),
    (
        "Switch it on again",
        "doctor",
        "sed -i '/^mode: off # for now$/d' /etc/pve/rbd-preflight.yaml",
    ),
    ("See what was changed in the last two days", "history", "rbd-preflight history --since 2d"),
];

fn examples(roff: &mut Roff, page: &Command) {
    let is_shown = |subcommand: &str| [subcommand, "rbd-preflight"].contains(&page.get_name());
    let shown = EXAMPLES.iter().filter(|(_, subcommand, _)| is_shown(subcommand));
    for (place, (what, _, command)) in shown.enumerate() {
        if place == 0 {
            roff.control("SH", ["EXAMPLES"]);
        }
        roff.control("TP", []);
        roff.text([roman(format!("{what}:"))]);
        roff.text([bold(*command)]);
    }
}

fn see_also(roff: &mut Roff, command: &Command, page: &Command) {
    let ours = std::iter::once(command).chain(shown(command)).map(|other| (name(other), SECTION));
    let others = [("rbd", "8"), ("qm", "1"), ("pct", "1")];
    let shown = ours.filter(|(other, _)| *other != name(page)).chain(others);
    let names: Vec<String> = shown.map(|(other, section)| format!("{other}({section})")).collect();
    roff.control("SH", ["SEE ALSO"]);
    roff.text([roman(names.join(", "))]);
}
