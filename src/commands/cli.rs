//! The command line: all clap definitions and value parsers.

use crate::base::dates::When;
use crate::base::nearest::nearest;
use crate::change::hook::phase::HookPhase;
use crate::diagnose::start_verdict::Verdict;
use crate::rbd::default_features;
use crate::rbd::features::Features;
use crate::rbd::findings::{Code, RETIRED};
use crate::settings::seconds_in;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use std::convert::Infallible;
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Checks that a Proxmox VE guest's Ceph RBD disks can be opened before the guest starts.
#[derive(Debug, Parser)]
#[command(
    name = "rbd-preflight",
    version,
    max_term_width = 100,
    disable_help_subcommand = true,
    arg_required_else_help = true,
    help_expected = true
)]
#[command(
    after_help = "Exit codes: 0 ready, 1 error, 2 usage, 3 something would stop the start, 4 \
        refused for safety, 75 busy, 124 deadline passed."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalOptions,
    /// What to do
    #[command(subcommand)]
    pub command: CliCommand,
}

/// The options that every command takes.
#[derive(Debug, Args)]
pub struct GlobalOptions {
    /// Use this directory instead of / (for tests)
    #[arg(long, global = true, hide = true, env = "RBD_PREFLIGHT_ROOT", default_value = "/")]
    pub root: PathBuf,
    /// Show notes too, where a command has any
    #[arg(long, short, global = true, hide = true, overrides_with = "verbose")]
    pub verbose: bool,
    /// Print nothing, and exit with 0 only if the command would still give the advice with this ID
    // Only the commands that we print use this.
    #[arg(long, global = true, hide = true, value_name = "ID")]
    pub still_advised: Option<String>,
    /// Log progress to stderr at this level: off, error, warn, info, debug (debug shows every
    /// command)
    #[arg(
        long,
        global = true,
        value_name = "LEVEL",
        env = "RBD_PREFLIGHT_LOG",
        default_value = "off"
    )]
    pub log: log::LevelFilter,
}

// `--help` lists them in this order: the everyday ones first, then by subject.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Show what would stop a start, and what repair would do; changes nothing
    Check(CheckOptions),
    /// Show what is safe to fix, ask, and fix it
    Repair(Repair),
    /// Repair and start a guest, and retry if that can help
    Start(Start),
    /// Make Proxmox VE call this tool before guests start; a guest's existing hookscript still runs
    Attach(Attach),
    /// Check whether this node has what the tool needs, or show the settings that apply
    Doctor(Doctor),
    /// Undo `attach`, and restore the hookscript that a guest had before
    Detach(Detach),
    /// Show what was changed, when, and with what result
    History(History),
    /// Revert a run: restore image features, a storage's Ceph user, or a key that it replaced
    Undo(UndoOptions),
    /// List a guest's RBD disks and how each is opened; does not need Ceph
    Disks(DisksOptions),
    /// Save a paused VM whose disks are dead, without shutting it down
    Rescue(Rescue),
    /// Report failing disks of running guests, until stopped
    Watch(WatchOptions),
    /// Show which guest could start on which node now; asks every node over ssh, changes nothing
    Rehearse(Rehearse),
    /// Say whether a node may go down now (exit code 0) or not (3), and why
    Leave(Leave),
    /// Show or set the features that new images get
    Defaults(Defaults),
    /// Show who uses the key of each RBD storage; `keys renew` gives a storage a new key
    Keys(KeysOptions),
    /// Called by the hookscript; not meant to be run by hand
    Hook(Hook),
}

/// A guest as given on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestName {
    /// By its VMID.
    Vmid(u32),
    /// By the name in its config, which need not be unique.
    Name(String),
}

/// The guests that a command is for: by number or name, or all of this node.
#[derive(Debug, Args)]
pub struct GuestArguments {
    /// One or more guests, by VMID or name
    #[arg(value_name = "VMID", value_parser = guest, value_delimiter = ',')]
    pub named: Vec<GuestName>,
    /// All guests of this node
    #[arg(long, conflicts_with = "named")]
    pub all: bool,
}

#[derive(Debug, Args)]
pub struct CheckOptions {
    #[command(flatten)]
    pub guests: GuestArguments,
    /// All guests of all nodes, as seen from this node; --all is not needed
    #[arg(long, conflicts_with = "named")]
    pub cluster: bool,
    /// Check every guest of the cluster as if it were stopped and about to start on this node (used
    /// by `rehearse`)
    #[arg(long, conflicts_with_all = ["named", "all", "cluster", "survey", "save_survey",
        "prometheus"])]
    pub here: bool,
    #[command(flatten)]
    pub filter: CheckFilter,
    /// Print JSON
    #[arg(long, conflicts_with = "prometheus")]
    pub json: bool,
    /// Print metrics in Prometheus's text format, for the textfile collector of node_exporter
    #[arg(long, conflicts_with_all = ["survey", "verbose", "quiet"])]
    pub prometheus: bool,
    /// Show notes too; after a table, also each guest's report
    #[arg(long, short, overrides_with = "verbose")]
    pub verbose: bool,
    /// Show only guests that are not ready, and no progress bar
    #[arg(long, short, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Save everything that was read in FILE; `check --survey FILE` diagnoses it on any machine
    #[arg(long, value_name = "FILE", conflicts_with_all = ["survey", "all", "cluster"])]
    pub save_survey: Option<PathBuf>,
    /// Diagnose a saved survey, without Ceph and without Proxmox VE
    #[arg(long, value_name = "FILE", conflicts_with_all = ["named", "all", "cluster"])]
    pub survey: Option<PathBuf>,
    /// Give up after this many seconds [default: `check_deadline` from the settings]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=3600))]
    pub deadline: Option<u64>,
}

/// Which guests a check shows; its exit code and its JSON are those of the guests shown.
#[derive(Debug, Args)]
pub struct CheckFilter {
    /// Only guests with this verdict; may be given more than once
    #[arg(long, value_name = "VERDICT", value_parser = verdict_parser())]
    pub only: Vec<Verdict>,
    /// Only guests with a disk on this storage
    #[arg(long, value_name = "STORAGE")]
    pub storage: Option<String>,
    /// Only guests with this finding, such as `image-missing`
    #[arg(long, value_name = "CODE", value_parser = code)]
    pub code: Option<Code>,
}

/// Parses a finding code.
fn code(text: &str) -> Result<Code, String> {
    // Kernels that raised a retired code also report the features as unsupported.
    let retired = || RETIRED.contains(&text).then_some(Code::FeaturesUnsupported);
    Code::from_name(text).or_else(retired).ok_or_else(|| {
        match nearest(text, Code::all().map(Code::name)) {
            Some(meant) => format!("there is no such finding; did you mean `{meant}`?"),
            None => "there is no such finding; docs/findings.md lists them".to_owned(),
        }
    })
}

#[derive(Debug, Args)]
pub struct Rehearse {
    /// Ask only this node; may be given more than once
    #[arg(long, value_name = "NODE")]
    pub node: Vec<String>,
    #[command(flatten)]
    pub filter: CheckFilter,
    /// Print JSON
    #[arg(long, conflicts_with = "prometheus")]
    pub json: bool,
    /// Print metrics in Prometheus's text format, for the textfile collector of node_exporter
    #[arg(long, conflicts_with = "quiet")]
    pub prometheus: bool,
    /// Show only guests that could not start on every node
    #[arg(long, short)]
    pub quiet: bool,
    /// How long to wait for a node to answer, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120,
        value_parser = seconds(2..=3600))]
    pub deadline: u64,
    /// How many nodes to ask at a time; each of them queries the Ceph cluster
    #[arg(long, value_name = "N", default_value_t = 4,
        value_parser = clap::value_parser!(u8).range(1..=64))]
    pub parallel: u8,
}

#[derive(Debug, Args)]
pub struct Leave {
    /// The node that should go down [default: this one]
    #[arg(value_name = "NODE")]
    pub node: Option<String>,
    /// Wait until the node may go down, then reserve its turn: until it has rebooted, other nodes
    /// count it as down
    #[arg(long)]
    pub wait: bool,
    /// Give up this node's reserved turn, if it is to stay up after all
    #[arg(long, conflicts_with_all = ["node", "wait", "json"])]
    pub cancel: bool,
    /// Wait no longer than this many seconds [default: no limit]
    #[arg(long, value_name = "SECONDS", requires = "wait",
        value_parser = seconds(1..=604_800))]
    pub deadline: Option<u64>,
    /// Print JSON; with --wait, only the last answer
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct Repair {
    #[command(flatten)]
    pub guests: GuestArguments,
    /// Only guests that start at boot or are managed by HA. `deadline` from the settings limits the
    /// time for each guest, and `rebuild_deadline` the time for all object map rebuilds together.
    /// The other guests only get their images' map options restored
    #[arg(long, requires = "all")]
    pub onboot: bool,
    /// Wait until the cluster has quorum, as Proxmox VE does before it starts guests at boot. The
    /// list of guests is read after that, and --deadline counts from then on
    #[arg(long, requires = "all")]
    pub wait_quorum: bool,
    #[command(flatten)]
    pub manner: ChangeOptions,
    /// Show notes too
    #[arg(long, short, overrides_with = "verbose")]
    pub verbose: bool,
    /// Show only what is changed, and what still stops a start
    #[arg(long, short, conflicts_with_all = ["verbose", "json"])]
    pub quiet: bool,
    /// Do not begin another change after this many seconds [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=86400))]
    pub deadline: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Start {
    /// The number of the guest (VMID), or its name
    #[arg(value_name = "VMID", value_parser = guest, required_unless_present = "all")]
    pub guest: Option<GuestName>,
    /// Start all guests of this node that start at boot and are down, each as soon as Ceph serves
    /// its disks, in Proxmox VE's order
    #[arg(long, requires = "onboot", conflicts_with_all = ["guest", "tries", "json"])]
    pub all: bool,
    /// Required with --all: start only guests that start at boot
    #[arg(long, requires = "all")]
    pub onboot: bool,
    /// Only guests that Proxmox VE could not start at boot because Ceph did not serve their disks
    /// yet (used by the package's systemd unit)
    #[arg(long, requires = "all")]
    pub at_boot: bool,
    /// Do not let this finding stop this one start; may be given more than once. Findings that can
    /// put data at risk are refused, and so are guests that HA manages
    #[arg(long, value_name = "CODE", value_parser = code, value_delimiter = ',',
        conflicts_with = "all")]
    pub ignore: Vec<Code>,
    /// How many times to try; if an image cannot be opened or mapped, the last try turns the image
    /// features of the guest's disks off and on again, where that is safe
    #[arg(long, value_name = "N", default_value_t = 4,
        value_parser = clap::value_parser!(u32).range(1..=20))]
    pub tries: u32,
    /// Do not try again after this many seconds [default: 600; with --all, `late_start` from the
    /// settings]. With --all, guests may also be held up this long before they are left to you,
    /// instead of `leave_to_person_after` if that is shorter
    #[arg(long, value_name = "SECONDS", value_parser = seconds(1..=604_800))]
    pub deadline: Option<u64>,
    /// Do not ask before changing anything
    #[arg(long, short)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct Rescue {
    /// The number of the guest (VMID), or its name
    #[arg(value_name = "VMID", value_parser = guest)]
    pub guest: GuestName,
    /// Print the commands instead of running them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask before changing anything
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct DisksOptions {
    /// The number of the guest (VMID), or its name
    #[arg(value_name = "VMID", value_parser = guest)]
    pub guest: GuestName,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct History {
    /// Only runs on this guest
    #[arg(value_name = "VMID", value_parser = guest)]
    pub named: Option<GuestName>,
    /// Same as the argument VMID
    #[arg(long, value_name = "VMID", value_parser = guest, conflicts_with = "named")]
    pub guest: Option<GuestName>,
    /// Only changes of this image: POOL/[NAMESPACE/]IMAGE, or its name alone
    #[arg(long, value_name = "SPEC")]
    pub image: Option<String>,
    /// Only runs since WHEN: 2h or 3d ago, a date (UTC), or a time in RFC 3339 format
    #[arg(long, value_name = "WHEN", value_parser = When::parse)]
    pub since: Option<When>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct UndoOptions {
    /// The run to undo, as `history` names it
    #[arg(value_name = "RUN")]
    pub run: String,
    /// Print the commands instead of running them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask before changing anything
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Attach {
    /// Of all guests, those that have RBD disks.
    #[command(flatten)]
    pub guests: GuestArguments,
    /// The storage for the snippet. It has to be a directory that every node has, even while Ceph
    /// is down. The default is `local`, or if that is disabled, another storage that is enabled on
    /// all nodes, and is not shared, marked as a mount point, or only for backups
    #[arg(long, value_name = "STORAGE")]
    pub storage: Option<String>,
    /// Attach even if a node lacks the program or the snippet; without the snippet, attached guests
    /// do not start on that node
    #[arg(long)]
    pub even_if_missing: bool,
    /// Also make each VM pause on an I/O error of an RBD disk, instead of passing the error on to
    /// it: `rescue` can then save it without a shutdown
    #[arg(long)]
    pub pause_on_error: bool,
    /// After an upgrade: attach no new guests, but update the files that attached guests use (the
    /// snippet, and hookscripts recorded by release 0.1.0), and record the Ceph clients of those
    /// that are running
    #[arg(long, conflicts_with_all = ["named", "all", "storage", "pause_on_error"])]
    pub update: bool,
    /// Only guests that were never attached or detached, and no templates or locked guests. New
    /// guests do not get the hook by themselves; `systemctl enable --now
    /// rbd-preflight-attach.timer` runs this every five minutes
    #[arg(long, requires = "all", conflicts_with_all = ["named", "update"])]
    pub new: bool,
    /// Attach no guest; only put the snippet on this node, so that `qm set VMID --hookscript
    /// local:snippets/rbd-preflight` works, and each copy of it that a guest of the cluster names.
    /// Installing the package does this
    #[arg(long, conflicts_with_all = ["named", "all", "new", "update", "pause_on_error",
        "even_if_missing"])]
    pub snippet_only: bool,
    /// With --snippet-only, for the boot: wait for quorum, then write only the copies that guests
    /// name on local storages, within 5 seconds
    #[arg(long, requires = "snippet_only", conflicts_with_all = ["named", "all", "update",
        "storage", "json"])]
    pub wait_quorum: bool,
    #[command(flatten)]
    pub manner: ChangeOptions,
}

#[derive(Debug, Args)]
pub struct Detach {
    #[command(flatten)]
    pub guests: GuestArguments,
    #[command(flatten)]
    pub manner: ChangeOptions,
}

/// How to go about a change.
#[derive(Debug, Args)]
pub struct ChangeOptions {
    /// Print the commands instead of running them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask before changing anything
    #[arg(long, short)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct Defaults {
    /// Write `rbd_default_features` to `[global]` in /etc/pve/ceph.conf. FEATURES are names joined
    /// with commas, or a number (29, 0x1d); without a value: layering, exclusive-lock, object-map,
    /// fast-diff
    #[arg(long, value_name = "FEATURES", num_args = 0..=1, default_missing_value = "29",
        value_parser = default_features::parse)]
    pub set: Option<Features>,
    /// Store it in the cluster's monitors instead (`ceph config set global`); a value in ceph.conf
    /// overrides it
    #[arg(long, requires = "set")]
    pub mon: bool,
    #[command(flatten)]
    pub manner: ChangeOptions,
}

/// The options of `keys`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct KeysOptions {
    /// What to change
    #[command(subcommand)]
    pub change: Option<KeysChange>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print which keys this node can use (used by `keys renew`)
    #[arg(long, hide = true)]
    pub here: bool,
}

/// What `keys` can change.
#[derive(Debug, Subcommand)]
pub enum KeysChange {
    /// Give a storage its own user with a new key; guests use it from their next start or live
    /// migration
    Renew(Renew),
    /// Make QEMU read the storage's own keyring instead of another copy of the key; changes nothing
    /// in Ceph
    Repair(Renew),
}

/// The options of `keys renew` and `keys repair`.
#[derive(Debug, Args)]
pub struct Renew {
    /// The RBD storage, as storage.cfg names it
    #[arg(value_name = "STORAGE")]
    pub storage: String,
    /// How to go about it
    #[command(flatten)]
    pub manner: ChangeOptions,
}

#[derive(Debug, Args)]
pub struct Doctor {
    /// Instead of checking, show the settings that apply on this node, or to this guest, each with
    /// its file and line. `mode: off` in /etc/pve/rbd-preflight.yaml switches the hook off on all
    /// nodes
    #[arg(long, value_name = "VMID", num_args = 0..=1, value_parser = guest)]
    pub settings: Option<Option<GuestName>>,
    /// Show the checks that are ok too
    #[arg(long, short, overrides_with = "verbose")]
    pub verbose: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct WatchOptions {
    /// Write metrics to FILE for the textfile collector of node_exporter, if its directory exists;
    /// the file is removed when the watcher ends
    #[arg(long, value_name = "FILE")]
    pub metrics: Option<PathBuf>,
    /// Send an email to ADDRESS, through /usr/sbin/sendmail, when a problem begins and when it is
    /// over; `off` sends none
    #[arg(long, value_name = "ADDRESS", env = "RBD_PREFLIGHT_MAIL", default_value = "off")]
    pub mail: String,
    /// Let the clock that says when to mail go so many times as fast, for a test
    #[arg(long, value_name = "TIMES", hide = true, default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub mail_speed: u32,
    /// Resume guests that were paused by an I/O error, once their disks answer again and `rescue`
    /// considers it safe
    #[arg(long, env = "RBD_PREFLIGHT_RESUME", value_parser = is_yes)]
    pub resume: bool,
    /// How often to check the guests and their clusters, in seconds; the kernel log is followed
    /// continuously
    #[arg(long, value_name = "SECONDS", default_value_t = 30,
        value_parser = seconds(1..=3600))]
    pub every: u64,
    /// Print JSON, one object per line
    #[arg(long)]
    pub json: bool,
}

/// The arguments that Proxmox VE gives a hookscript, and what the snippet adds.
#[derive(Debug, Args)]
pub struct Hook {
    /// The hookscript that the guest had before, which is called too; the snippet's name says it
    #[arg(long = "earlier", value_name = "VOLID", hide = true)]
    pub own_script: Option<String>,
    /// The number of the guest (VMID)
    #[arg(value_name = "VMID", value_parser = vmid)]
    pub vmid: u32,
    /// The phase that Proxmox VE calls it in
    #[arg(value_name = "PHASE", value_parser = hook_phase)]
    pub phase: HookPhase,
}

/// Words that ask for a guest's status. They suggest `check`, never the similar-looking `start`.
const STATUS: [&str; 5] = ["status", "state", "stat", "show", "info"];

/// Parses a command line. `help [COMMAND]` means `-h`, and a guest alone means `check`.
///
/// # Errors
/// Fails if the command line is invalid. The error prints the correct usage.
pub fn parse(
    words: impl IntoIterator<Item = OsString>,
    version: &'static str,
) -> Result<Cli, clap::Error> {
    let mut words: Vec<OsString> = words.into_iter().collect();
    if let Some(cli) = parse_hook(&words) {
        return Ok(cli);
    }
    let mut error = match parse_once(&words, version) {
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => error,
        parsed => return parsed,
    };
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return Err(error);
    };
    let word = word.clone();
    let place = words.iter().skip(1).position(|other| *other == *word);
    let place = place.map_or(words.len(), |place| place + 1);
    if word == "help" && place < words.len() {
        words.remove(place);
        words.push("-h".into());
        return parse_once(&words, version);
    }
    let commands = Cli::command();
    let known = commands.get_subcommands().map(clap::Command::get_name);
    let meant = if STATUS.contains(&word.as_str()) { Some("check") } else { nearest(&word, known) };
    let Some(meant) = meant else {
        words.insert(place, "check".into());
        return parse_once(&words, version);
    };
    error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![meant.to_owned()]));
    Err(error)
}

/// Parses a valid call of the hook, and nothing else. For a guest without RBD disks, building the
/// arguments of all other commands would be a good part of the hook's run time.
fn parse_hook(words: &[OsString]) -> Option<Cli> {
    let program = GlobalOptions::augment_args(clap::Command::new("rbd-preflight"));
    let program = program.subcommand(Hook::augment_args(clap::Command::new("hook")));
    Cli::from_arg_matches(&program.try_get_matches_from(words).ok()?).ok()
}

/// Like `Cli::try_parse_from`, but with a version string that includes the commit.
fn parse_once(words: &[OsString], version: &'static str) -> Result<Cli, clap::Error> {
    let matches = Cli::command().version(version).try_get_matches_from(words)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))
}

/// Parses a boolean environment variable. Unknown words (`never`, `disabled`) mean no.
fn is_yes(text: &str) -> Result<bool, Infallible> {
    let text = text.trim().to_lowercase();
    Ok(["yes", "y", "true", "t", "on", "1"].contains(&text.as_str()))
}

/// Parses a VMID: 100 to 999999999 (`PVE::JSONSchema`, `pve-vmid`).
fn vmid(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(vmid @ 100..=999_999_999) => Ok(vmid),
        _ => Err("a VMID is a number from 100 to 999999999".to_owned()),
    }
}

/// Returns a parser for a duration within `range` seconds, written as in the settings: `120`, `2m`.
fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| {
        let (least, most) = (range.start(), range.end());
        let why = || format!("a time from {least} to {most} seconds, such as 90 or 2m");
        seconds_in(text).filter(|seconds| range.contains(seconds)).ok_or_else(why)
    }
}

/// Extracts the VMID from informal spellings such as `VM 100`, `vm-100` or `ct:100`.
pub fn spoken_vmid(text: &str) -> Option<u32> {
    let text = text.to_ascii_lowercase();
    let number = text.strip_prefix("vm").or_else(|| text.strip_prefix("ct"))?;
    vmid(number.trim_start_matches([' ', '-', ':', '_'])).ok()
}

/// Parses a VMID or a guest name. A string of digits is always a VMID.
fn guest(text: &str) -> Result<GuestName, String> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return vmid(text).map(GuestName::Vmid);
    }
    let plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    // Guest names cannot contain any other characters.
    match spoken_vmid(text) {
        _ if plain => Ok(GuestName::Name(text.to_owned())),
        Some(vmid) => Ok(GuestName::Vmid(vmid)),
        None => Err("a VMID or the name of a guest".to_owned()),
    }
}

/// Accepts any phase, because a later Proxmox VE may add new ones.
fn hook_phase(text: &str) -> Result<HookPhase, String> {
    Ok(HookPhase::from(text))
}

fn verdict_parser() -> impl TypedValueParser<Value = Verdict> {
    const VERDICTS: [(Verdict, &str); 5] = [
        (Verdict::Ready, "Nothing stops the start, and there is nothing to repair"),
        (Verdict::Repairable, "`repair` can fix everything that stops the start"),
        (Verdict::Unknown, "A reading failed, or the guest was not checked"),
        (Verdict::Blocked, "The start is certain to fail, and fixing it needs an administrator"),
        (Verdict::Refused, "The start would put data at risk"),
    ];
    let values = VERDICTS.map(|(verdict, help)| PossibleValue::new(verdict.name()).help(help));
    PossibleValuesParser::new(values).try_map(|name| {
        let mut verdicts = VERDICTS.into_iter().map(|(verdict, _)| verdict);
        verdicts.find(|verdict| verdict.name() == name).ok_or("there is no such verdict")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    fn parsed(line: &str) -> Result<Cli, clap::Error> {
        parse(line.split(' ').map(OsString::from), "")
    }

    #[test]
    fn the_hooks_own_parser_agrees_with_the_full_one() {
        for (line, is_hook) in [
            ("hook 516 pre-start", true),
            ("--root /node hook --earlier local:snippets/own 516 post-stop --log info", true),
            ("hook 516 a-later-phase -v", true),
            ("hook 5 pre-start", false),
            ("hook 516", false),
            ("hook --help", false),
            ("check 516", false),
            ("--log info", false),
        ] {
            let words = Vec::from_iter(format!("program {line}").split(' ').map(OsString::from));
            let full = is_hook.then(|| parse_once(&words, "").unwrap());
            assert_eq!(format!("{:?}", parse_hook(&words)), format!("{full:?}"), "{line}");
        }
    }

    #[test]
    fn a_guest_without_a_command_is_checked() {
        for (line, guest, json) in [
            ("rbd-preflight 516", GuestName::Vmid(516), false),
            ("rbd-preflight vm:516", GuestName::Vmid(516), false),
            ("rbd-preflight web1 --json", GuestName::Name("web1".to_owned()), true),
            (
                "rbd-preflight --log info db.example",
                GuestName::Name("db.example".to_owned()),
                false,
            ),
        ] {
            match parsed(line).unwrap().command {
                CliCommand::Check(check) => {
                    assert_eq!((check.guests.named, check.json), (vec![guest], json), "{line}")
                }
                other => panic!("{line}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_time_and_a_guest_are_taken_as_people_write_them() {
        let deadline = |line: &str| match parsed(line).map(|cli| cli.command) {
            Ok(CliCommand::Start(start)) => Ok(start.deadline),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        };
        assert_eq!(deadline("rbd-preflight start 516 --deadline 2m"), Ok(Some(120)));
        assert_eq!(deadline("rbd-preflight start 516 -v --deadline 90"), Ok(Some(90)));
        let refused = deadline("rbd-preflight start 516 --deadline never").unwrap_err();
        assert!(refused.contains("from 1 to 604800 seconds"), "{refused}");
        for text in ["VM100", "vm-100", "ct:100", "VM 100"] {
            assert_eq!(spoken_vmid(text), Some(100), "{text}");
        }
        assert_eq!(["vmware", "vm-100-db", "vm7"].map(spoken_vmid), [None; 3]);
        assert!(parsed("rbd-preflight check 516 -vv").is_ok());
    }

    #[test]
    fn verbose_may_stand_anywhere() {
        for line in [
            "-v check 516",
            "check -v 516",
            "check 516 -v",
            "516 -v",
            "-v 516",
            "--verbose repair 516",
        ] {
            let cli = parsed(&format!("rbd-preflight {line}")).unwrap();
            let verbose = match cli.command {
                CliCommand::Check(check) => check.verbose,
                CliCommand::Repair(repair) => repair.verbose,
                other => panic!("{line}: {other:?}"),
            };
            assert!(verbose, "{line}");
        }
        for line in ["disks 516 -v", "history -v", "-v doctor"] {
            assert!(parsed(&format!("rbd-preflight {line}")).is_ok(), "{line}");
        }
    }

    #[test]
    fn only_a_yes_lets_the_watcher_resume_guests() {
        for (word, resumes) in
            [("yes", true), ("True", true), ("1", true), ("", false), ("never", false)]
        {
            assert_eq!(is_yes(word), Ok(resumes), "{word}");
        }
        for (line, resumes) in [("watch --resume", true), ("watch", false)] {
            match parsed(&format!("rbd-preflight {line}")).unwrap().command {
                CliCommand::Watch(watch) => assert_eq!(watch.resume, resumes, "{line}"),
                other => panic!("{line}: {other:?}"),
            }
        }
    }

    #[test]
    fn without_a_command_the_help_comes() {
        let error = parse(["rbd-preflight".into()], "").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand);
        assert_eq!(error.exit_code(), 2);
    }

    #[test]
    fn help_is_a_command_and_a_slip_is_answered_with_what_was_meant() {
        for (line, kind, part) in [
            ("help", ErrorKind::DisplayHelp, "Exit codes"),
            ("help check", ErrorKind::DisplayHelp, "--survey"),
            ("status", ErrorKind::InvalidSubcommand, "'check'"),
            ("status 516", ErrorKind::InvalidSubcommand, "'check'"),
            ("chekc 516", ErrorKind::InvalidSubcommand, "'check'"),
            ("99", ErrorKind::ValueValidation, "a number from 100 to 999999999"),
            ("1000000000", ErrorKind::ValueValidation, "a number from 100 to 999999999"),
            ("hook 5a pre-start", ErrorKind::ValueValidation, "a number from 100 to 999999999"),
            ("hook -- -1 pre-start", ErrorKind::ValueValidation, "a number from 100 to 999999999"),
            ("hook  pre-start", ErrorKind::ValueValidation, "a number from 100 to 999999999"),
        ] {
            let error = parsed(&format!("rbd-preflight {line}")).unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), kind, "{line}: {text}");
            assert!(text.contains(part) && !text.contains("'start'"), "{line}: {text}");
        }
    }
}
