//! Sends the mails of `watch --mail`, and remembers across restarts what was mailed.

use crate::base::reading::error_text;
use crate::base::secret::without_keys;
use crate::change::mail::send_mail;
use crate::node::files::NodeFiles;
use crate::node::mail::has_agent;
use crate::read::pve::node::node_name;
use crate::report::deferred_starts;
use crate::sys::private_dir::PrivateDir;
use crate::sys::root::Root;
use crate::sys::write::whole;
use crate::sys::{boot, time};
use crate::tools::watch::diagnose::Watch;
use crate::tools::watch::mail_text;
use anyhow::Result;
use std::time::Duration;

/// The directory and name of the file that keeps the state of `watch` across restarts.
const STATE_FILE: &str = "watch.json";
const STATE_DIRECTORY: &str = "/var/lib/rbd-preflight";

/// The clock for scheduling mail.
#[derive(Debug, Clone, Copy)]
pub struct MailClock {
    start: Duration,
    speed: u32,
}

impl MailClock {
    /// Returns a clock that runs `speed` times as fast as real time, so a test can simulate an
    /// hour.
    pub fn new(speed: u32) -> Self {
        Self { start: time::now(), speed }
    }

    /// Seconds since 1970.
    fn now(&self) -> u64 {
        (self.start + time::now().saturating_sub(self.start) * self.speed).as_secs()
    }
}

pub struct Mailer {
    root: Root,
    to: String,
    clock: MailClock,
    boot: String,
    /// The current contents of the state file.
    kept: String,
}

impl Mailer {
    /// Restores the state that an earlier run saved into `watch`.
    pub fn open(root: &Root, to: &str, clock: MailClock, watch: &mut Watch) -> Self {
        let read = |file: &str| root.read_text(file).ok().flatten().unwrap_or_default();
        let boot = read(boot::ID);
        let kept = read(&format!("{STATE_DIRECTORY}/{STATE_FILE}"));
        // A missing or corrupt file only causes a duplicate mail.
        watch.recall(serde_json::from_str(&kept).unwrap_or_default(), &boot);
        Self { root: root.clone(), to: to.to_owned(), clock, boot, kept }
    }

    /// How long it is until a mail is due, if one will be.
    pub fn wait(&self, watch: &Watch) -> Option<Duration> {
        Some(watch.mails.wait(self.clock.now())? / self.clock.speed)
    }

    /// Records the current problems. They are mailed only after the next poll confirms them.
    pub fn note(&self, watch: &mut Watch) {
        watch.note_for_mail(self.clock.now());
    }

    /// Sends the pending mail, if it is due.
    pub fn mail(&mut self, watch: &mut Watch) {
        let now = self.clock.now();
        watch.note_for_mail(now);
        let handed = self.hand_over(watch, now);
        if let Err(error) = handed.and_then(|()| self.keep(watch)) {
            if watch.mails.failed() {
                let to = &self.to;
                let why = error_text(&error);
                errln!(
                    "rbd-preflight: could not send mail to {to}: {why}; still watching, and \
                    will try again"
                );
            }
            let _ = self.keep(watch);
        }
    }

    fn hand_over(&mut self, watch: &mut Watch, now: u64) -> Result<()> {
        has_agent(&self.root)?;
        let node = node_name(&self.root).unwrap_or_default();
        let text = |changes: &[_]| {
            let deferred = NodeFiles::new(&self.root)
                .boot_status()
                .filter(|status| !status.waiting.is_empty());
            let boot = deferred.as_ref().map(deferred_starts::line);
            mail_text::mail_text(&node, &self.to, changes, boot.as_deref())
        };
        let Some(text) = watch.mails.next(now, text) else { return Ok(()) };
        send_mail(&self.root, text)?;
        watch.mails.sent();
        Ok(())
    }

    /// Saves the state if it has changed.
    fn keep(&mut self, watch: &Watch) -> Result<()> {
        let kept = without_keys(&serde_json::to_string(&watch.keep(&self.boot))?);
        if kept != self.kept {
            let directory = self.root.path(STATE_DIRECTORY);
            PrivateDir::create(&directory)?;
            whole(&directory.join(STATE_FILE), ".watch.", kept.as_bytes(), |_| Ok(()))?;
            self.kept = kept;
        }
        Ok(())
    }
}
