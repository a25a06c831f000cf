//! The `log` backend: changes are logged to the systemd journal, if there is one, and stderr gets
//! the level that the administrator asks for.

use crate::base::plain::plain;
use log::{LevelFilter, Log, Metadata, Record};
use systemd_journal_logger::JournalLog;

/// The systemd journal gets each change, and any errors that accompany it.
const JOURNAL: LevelFilter = LevelFilter::Info;

struct Both {
    journal: Option<JournalLog>,
    stderr: LevelFilter,
}

impl Log for Both {
    fn enabled(&self, metadata: &Metadata) -> bool {
        metadata.level() <= self.stderr || (self.journal.is_some() && metadata.level() <= JOURNAL)
    }

    fn log(&self, record: &Record) {
        let message = plain(&record.args().to_string());
        if record.level() <= JOURNAL
            && let Some(journal) = &self.journal
        {
            journal.log(&record.to_builder().args(format_args!("{message}")).build());
        }
        if record.level() <= self.stderr {
            let level = record.level().as_str().to_lowercase();
            errln!("rbd-preflight: {level}: {message}");
        }
    }

    fn flush(&self) {}
}

/// Installs the logger. `stderr` is the most verbose level that is printed there.
pub fn begin(stderr: LevelFilter) {
    let journal = JournalLog::new()
        .ok()
        .map(|journal| journal.with_syslog_identifier("rbd-preflight".to_owned()));
    let max_level = if journal.is_some() { JOURNAL.max(stderr) } else { stderr };
    if log::set_boxed_logger(Box::new(Both { journal, stderr })).is_ok() {
        log::set_max_level(max_level);
    }
    let arguments: Vec<_> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    log::debug!("version {}, called with: {}", env!("CARGO_PKG_VERSION"), arguments.join(" "));
}
