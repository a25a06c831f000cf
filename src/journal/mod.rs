//! What was changed, when and why: `/var/lib/rbd-preflight/journal.jsonl`, one JSON record a line.
//!
//! Every change is recorded durably before it is made (an intent, with the previous state) and
//! again afterwards (an outcome), so the journal shows where an interrupted run stopped. If an
//! intent cannot be recorded, the change must not be made.

pub mod boots;
pub mod deferred_starts;
pub mod last_start;
pub mod permit;
pub mod run_files;
pub mod run_lock;
pub mod runs;
pub mod script_success;
pub mod unrecorded;
pub mod valid_settings;

use crate::base::reading::error_text;
use crate::facts::run_id::RunId;
use crate::rbd::action::ActionResult;
use crate::rbd::features::Features;
use crate::sys::limited_read::SizeLimit;
use crate::sys::private_dir::PrivateDir;
use crate::sys::root::Root;
use crate::sys::time::now;
use anyhow::{Context, Result, bail};
use nix::fcntl::{FlockArg, OFlag};
use nix::unistd::AccessFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

pub const DIRECTORY: &str = "/var/lib/rbd-preflight";
/// The file that is written to; older ones are `journal.jsonl.1`, `.2` and so on.
pub const FILE: &str = "journal.jsonl";
/// The version of the records.
pub const SCHEMA: u32 = 1;

/// The size in bytes beyond which the file is rotated.
const LARGEST_FILE: u64 = 4 << 20;
/// The number of rotated files that are kept.
const MAX_ROTATED_FILES: u32 = 4;
/// How long another process may hold the journal: it writes one line.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Before or after the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordPhase {
    /// It is about to be made.
    Intent,
    /// It was made, or failed.
    Outcome,
}

/// A change that is about to be made.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Intent {
    /// The change as JSON: an [`crate::rbd::action::Action`], or what a command of ours changes.
    pub action: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest: Option<u32>,
    /// Distinguishes the guest from others with the same VMID
    /// ([`crate::facts::pve::guest::Guest::uuid`]). Absent for containers and in older journals.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest_uuid: Option<String>,
    /// The guest's `uid` ([`crate::facts::pve::guest::Guest::uid`]), if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_uid: Option<String>,
    /// The image, `pool/image` or `pool/namespace/image`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The previous state, enough to restore it: the features, flags and lock of an image.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub before: Value,
    /// The command, as an administrator can paste it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The run that this change undoes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undoes: Option<RunId>,
    /// The features that the same run re-enables after disabling them here. This record covers both
    /// changes, so the second one works on a full disk. They are also recorded in the image
    /// metadata ([`crate::facts::ceph::image_meta`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub puts_back: Option<Features>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JournalRecord {
    /// The version of the records' form, [`SCHEMA`].
    pub schema: u32,
    pub run: RunId,
    /// The number of the change, shared by its intent and its outcome.
    pub step: u32,
    /// When, in seconds since 1970.
    pub at: u64,
    pub phase: RecordPhase,
    #[serde(flatten)]
    pub change: Intent,
    /// The result of the change. Only outcomes have one.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub result: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
}

/// The result of a change.
pub trait ChangeResult: Sized {
    /// Returns the result as the journal stores it.
    fn record(&self) -> Value;

    /// The change was not made, for this reason.
    fn refused(why: anyhow::Error) -> Self;

    /// Adds the duration, if the type has a field for it.
    #[must_use]
    fn after(self, _duration: Duration) -> Self {
        self
    }
}

impl<T> ChangeResult for Result<T> {
    fn record(&self) -> Value {
        match self {
            Ok(_) => json!({ "result": "done" }),
            Err(error) => json!({ "result": "failed", "message": error_text(error) }),
        }
    }

    fn refused(why: anyhow::Error) -> Self {
        Err(why)
    }
}

impl ChangeResult for ActionResult {
    fn record(&self) -> Value {
        json!(self)
    }

    fn refused(why: anyhow::Error) -> Self {
        Self::withheld(error_text(&why))
    }

    fn after(self, duration: Duration) -> Self {
        let duration_ms = duration.as_millis().try_into().unwrap_or(u64::MAX);
        if matches!(self, Self::Done { .. }) { Self::Done { duration_ms } } else { self }
    }
}

#[derive(Debug, Clone)]
pub struct Journal {
    directory: PathBuf,
    largest_file: u64,
}

/// The id of a run of this process that begins now.
pub fn new_run_id() -> RunId {
    RunId::new(now(), std::process::id())
}

impl Journal {
    /// The journal under this root. Nothing is created before the first record.
    pub fn open(root: &Root) -> Self {
        Self { directory: root.path(DIRECTORY), largest_file: LARGEST_FILE }
    }

    /// Records what is about to be changed. When this returns it is on the disk; an error means
    /// that the change must not be made.
    fn intent(&self, run: &RunId, at: u64, intent: Intent) -> Result<JournalRecord> {
        static STEP: AtomicU32 = AtomicU32::new(0);
        let record = JournalRecord {
            schema: SCHEMA,
            run: run.clone(),
            step: STEP.fetch_add(1, Ordering::Relaxed),
            at,
            phase: RecordPhase::Intent,
            change: intent,
            result: Value::Null,
            duration_ms: None,
        };
        self.append(&record).context("the journal cannot be written")?;
        Ok(record)
    }

    fn outcome(
        &self,
        intent: JournalRecord,
        at: u64,
        result: Value,
        duration: Duration,
    ) -> Result<()> {
        let duration_ms = u64::try_from(duration.as_millis()).ok();
        let record =
            JournalRecord { at, phase: RecordPhase::Outcome, result, duration_ms, ..intent };
        self.append(&record).context("the journal cannot be written")
    }

    /// Makes a change whose intent is recorded, and records its outcome.
    fn between<T: ChangeResult>(&self, intent: JournalRecord, make: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = make().after(began.elapsed());
        // The change is made, even if the journal cannot be written now.
        if let Err(error) = self.outcome(intent, now().as_secs(), result.record(), began.elapsed())
        {
            log::error!("a change was made, but {}", error_text(&error));
        }
        result
    }

    /// Every record, oldest first, and a note for each invalid line: torn, or a newer version's.
    pub fn read_all(&self) -> Result<(Vec<JournalRecord>, Vec<String>)> {
        let mut records = Vec::new();
        let mut notes = Vec::new();
        let Some(directory) = PrivateDir::open(&self.directory)? else {
            return Ok((records, notes));
        };
        // Prevents a rotation while the files are being read.
        let _lock = directory.lock(FlockArg::LockSharedNonblock, LOCK_TIMEOUT)?;
        for name in (1..=MAX_ROTATED_FILES).rev().map(rotated).chain([FILE.to_owned()]) {
            let Some(file) = directory.try_file(&name, OFlag::O_RDONLY)? else { continue };
            let bytes =
                SizeLimit::LIST.read_open(&file).with_context(|| format!("cannot read {name}"))?;
            parse(&name, &bytes, &mut records, &mut notes);
        }
        Ok((records, notes))
    }

    /// Whether a record could be written, as far as that can be told without writing.
    pub fn writable(&self) -> Result<()> {
        if let Some(directory) = PrivateDir::open(&self.directory)? {
            directory.try_file(FILE, OFlag::O_RDWR | OFlag::O_APPEND)?;
        }
        let mut ancestors = self.directory.ancestors();
        let existing = ancestors.find(|path| path.exists()).unwrap_or(&self.directory);
        nix::unistd::access(existing, AccessFlags::W_OK | AccessFlags::X_OK)
            .with_context(|| format!("{} cannot be written to", existing.display()))
    }

    fn append(&self, record: &JournalRecord) -> Result<()> {
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');
        let directory = PrivateDir::create(&self.directory)?;
        let _lock = directory.lock(FlockArg::LockExclusiveNonblock, LOCK_TIMEOUT)?;
        let mut file = open(&directory)?;
        let mut size = file.metadata()?.len();
        if size > 0 && size + line.len() as u64 > self.largest_file {
            rotate(&directory)?;
            file = open(&directory)?;
            size = 0;
        }
        if torn(&file, size)? {
            line.insert(0, b'\n');
        }
        write_once(&mut file, &line)?;
        file.sync_data()?;
        if size == 0 {
            directory.sync()?;
        }
        Ok(())
    }
}

fn open(directory: &PrivateDir) -> Result<File> {
    directory.file(FILE, OFlag::O_CREAT | OFlag::O_RDWR | OFlag::O_APPEND)
}

/// Returns the name of the `n`th rotated file.
fn rotated(n: u32) -> String {
    format!("{FILE}.{n}")
}

/// Rotates the files, dropping the oldest.
fn rotate(directory: &PrivateDir) -> Result<()> {
    for n in (1..MAX_ROTATED_FILES).rev() {
        directory.rename(&rotated(n), &rotated(n + 1))?;
    }
    directory.rename(FILE, &rotated(1))
}

/// Whether the file lacks a final newline, which means that a crash truncated its last record.
fn torn(file: &File, size: u64) -> Result<bool> {
    let mut last = *b"\n";
    if size > 0 {
        file.read_exact_at(&mut last, size - 1)?;
    }
    Ok(last != *b"\n")
}

/// Uses a single write per record. With two, a crash in between could mix two processes' lines.
fn write_once(file: &mut File, line: &[u8]) -> Result<()> {
    match file.write(line)? {
        n if n == line.len() => Ok(()),
        n => bail!("only {n} of {} bytes were written: is the disk full?", line.len()),
    }
}

fn parse(name: &str, bytes: &[u8], records: &mut Vec<JournalRecord>, notes: &mut Vec<String>) {
    let lines = (1..).zip(bytes.split(|byte| *byte == b'\n'));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty()) {
        match serde_json::from_slice(line) {
            Ok(JournalRecord { schema, .. }) if schema != SCHEMA => {
                notes.push(format!("{name}: line {number} has the unknown schema {schema}"));
            }
            Ok(record) => records.push(record),
            Err(e) => notes.push(format!("{name}: line {number} is not a whole record: {e}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn journal() -> (tempfile::TempDir, Journal) {
        let directory = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Root::new(directory.path()));
        (directory, journal)
    }

    fn run() -> RunId {
        RunId::new(Duration::from_millis(1_795_410_000_123), 4242)
    }

    fn intent() -> Intent {
        Intent {
            action: json!({"feature_enable": ["exclusive-lock"]}),
            guest: Some(516),
            guest_uuid: Some("4ed1cbc9-0000-4000-8000-000000000001".into()),
            guest_uid: Some("abcdefghijklmnopqrst".into()),
            image: Some("rbd/vm-516-disk-0".into()),
            before: json!({"features": ["layering"]}),
            command: Some("rbd feature enable rbd/vm-516-disk-0 exclusive-lock".into()),
            undoes: None,
            puts_back: None,
        }
    }

    #[test]
    fn nothing_is_created_by_reading() {
        let (directory, journal) = journal();
        assert_eq!(journal.read_all().unwrap(), (vec![], vec![]));
        assert_eq!(std::fs::read_dir(directory).unwrap().count(), 0);
    }

    #[test]
    fn an_intent_and_its_outcome_are_read_back() {
        let ((_directory, journal), run) = (journal(), run());
        let recorded = journal.intent(&run, 7, intent()).unwrap();
        assert_eq!(journal.read_all().unwrap().0.len(), 1);
        journal.outcome(recorded, 9, json!({"exit": 0}), Duration::from_millis(1500)).unwrap();
        let (records, notes) = journal.read_all().unwrap();
        let (step, phase, result) = (records[0].step, RecordPhase::Intent, Value::Null);
        let change = intent();
        let begun = JournalRecord {
            schema: SCHEMA,
            run,
            step,
            at: 7,
            phase,
            change,
            result,
            duration_ms: None,
        };
        let (phase, result) = (RecordPhase::Outcome, json!({"exit": 0}));
        let ended =
            JournalRecord { at: 9, phase, result, duration_ms: Some(1500), ..begun.clone() };
        assert_eq!((records, notes), (vec![begun, ended], vec![]));
    }

    #[test]
    fn a_torn_line_is_read_past_and_the_next_record_starts_afresh() {
        let (_directory, journal) = journal();
        journal.intent(&run(), 1, intent()).unwrap();
        let file = journal.directory.join(FILE);
        let whole = std::fs::read(&file).unwrap();
        for cut in 1..whole.len() {
            let torn = [whole.as_slice(), &whole[..cut]].concat();
            std::fs::write(&file, torn).unwrap();
            journal.intent(&run(), 2, intent()).unwrap();
            let (records, notes) = journal.read_all().unwrap();
            assert_eq!(records.last().map(|record| record.at), Some(2), "cut at {cut}");
            // Cut off just before its line end, the record is whole.
            let expected = if cut == whole.len() - 1 { (3, 0) } else { (2, 1) };
            assert_eq!((records.len(), notes.len()), expected, "cut at {cut}");
        }
        assert_eq!(journal.read_all().unwrap().1.len(), 0);
    }

    #[test]
    fn a_newer_schema_is_noted_and_not_taken_for_ours() {
        let (mut records, mut notes) = (vec![], vec![]);
        let line = br#"{"schema":2,"run":"r","step":0,"at":1,"phase":"intent","action":"x"}"#;
        parse("f", line, &mut records, &mut notes);
        assert!(records.is_empty());
        assert_eq!(notes, ["f: line 1 has the unknown schema 2"]);
    }

    #[test]
    fn old_files_are_moved_aside_and_the_oldest_go() {
        let (_directory, mut journal) = journal();
        journal.largest_file = 900;
        for at in 0..40 {
            journal.intent(&run(), at, intent()).unwrap();
        }
        let names = std::fs::read_dir(&journal.directory).unwrap().count();
        assert_eq!(names, MAX_ROTATED_FILES as usize + 1);
        let (records, notes) = journal.read_all().unwrap();
        let times: Vec<_> = records.iter().map(|r| r.at).collect();
        assert!(notes.is_empty() && times.len() < 40 && times.len() > 5);
        assert_eq!(times, (40 - times.len() as u64..40).collect::<Vec<_>>());
    }

    #[test]
    fn a_writer_waits_for_another_process() {
        let (_directory, journal) = journal();
        let directory = PrivateDir::create(&journal.directory).unwrap();
        let held = directory.lock(FlockArg::LockExclusiveNonblock, Duration::ZERO).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| journal.intent(&run(), 1, intent()).is_ok());
            std::thread::sleep(Duration::from_millis(100));
            assert!(!journal.directory.join(FILE).exists());
            drop(held);
            assert!(writer.join().unwrap());
        });
    }

    #[test]
    fn many_writers_do_not_mix_their_lines() {
        let (_directory, mut journal) = journal();
        journal.largest_file = 8_000;
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for at in 0..20 {
                        journal.intent(&run(), at, intent()).unwrap();
                    }
                });
            }
        });
        let (records, notes) = journal.read_all().unwrap();
        assert_eq!((records.len(), notes), (80, vec![]));
    }
}
