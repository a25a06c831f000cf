//! Hands mails to this node's mail transfer agent; for `watch --mail` also keeps what was mailed.

use crate::act::outbox::{SENDMAIL, send_mail};
use crate::commands::node_files::NodeFiles;
use crate::diagnose::watch::Watch;
use crate::observe::pve::node::node_name;
use crate::rbd::findings::Advice;
use crate::report::{self, mail};
use crate::sys::boot;
use crate::sys::private_dir::PrivateDir;
use crate::sys::reading::error_text;
use crate::sys::root::Root;
use crate::sys::time;
use crate::sys::write::whole;
use anyhow::{Result, bail};
use std::time::Duration;

/// What the next run of the watcher has to know.
const KEPT: (&str, &str) = ("/var/lib/rbd-preflight", "watch.json");

/// The clock that says when to mail.
#[derive(Debug, Clone, Copy)]
pub struct MailClock {
    start: Duration,
    speed: u32,
}

impl MailClock {
    /// One that goes so many times as fast as time from now on, so that a test can play an hour.
    pub fn new(speed: u32) -> Self {
        Self { start: time::now(), speed }
    }

    /// Seconds since 1970.
    fn now(&self) -> u64 {
        (self.start + time::now().saturating_sub(self.start) * self.speed).as_secs()
    }
}

/// Where the services mail to; `off`: nowhere.
const ADDRESS: &str = "RBD_PREFLIGHT_MAIL";

/// Sends one mail to root, or where the service's environment says. `text` gets the node's name and
/// the address. A mail that cannot be sent is no reason to stop.
pub fn mail_root(root: &Root, text: impl FnOnce(&str, &str) -> String) {
    let to = std::env::var(ADDRESS).unwrap_or_else(|_| "root".to_owned());
    if to == "off" {
        return;
    }
    let node = node_name(root).unwrap_or_default();
    if let Err(error) = has_agent(root).and_then(|()| send_mail(root, &text(&node, &to))) {
        log::info!("no mail to {to}: {}", error_text(&error));
    }
}

fn has_agent(root: &Root) -> Result<()> {
    if !root.exists(SENDMAIL)? {
        bail!("there is no {SENDMAIL}: {}", Advice::InstallMailer.text());
    }
    Ok(())
}

pub struct Post {
    root: Root,
    to: String,
    clock: MailClock,
    boot: String,
    /// What the file holds.
    kept: String,
}

impl Post {
    /// Gives the watcher what an earlier run of it has kept.
    pub fn open(root: &Root, to: &str, clock: MailClock, watch: &mut Watch) -> Self {
        let read = |file: &str| root.read_text(file).ok().flatten().unwrap_or_default();
        let (boot, kept) = (read(boot::ID), read(&format!("{}/{}", KEPT.0, KEPT.1)));
        // One that is not whole, or not there, costs a mail too many.
        watch.recall(serde_json::from_str(&kept).unwrap_or_default(), &boot);
        Self { root: root.clone(), to: to.to_owned(), clock, boot, kept }
    }

    /// How long it is until a mail is due, if one will be.
    pub fn wait(&self, watch: &Watch) -> Option<Duration> {
        Some(watch.mails.wait(self.clock.now())? / self.clock.speed)
    }

    /// Notes what is wrong now, which is not mailed before the next look has confirmed it.
    pub fn note(&self, watch: &mut Watch) {
        watch.note_for_mail(self.clock.now());
    }

    /// Mails what there is to mail, if it is time for it.
    pub fn mail(&mut self, watch: &mut Watch) {
        let now = self.clock.now();
        watch.note_for_mail(now);
        let handed = self.hand_over(watch, now);
        if let Err(error) = handed.and_then(|()| self.keep(watch)) {
            if watch.mails.failed() {
                let (to, why) = (&self.to, error_text(&error));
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
        let text = |news: &[_]| {
            let waits = NodeFiles::new(&self.root)
                .boot_status()
                .filter(|status| !status.waiting.is_empty());
            let boot = waits.as_ref().map(report::deferred_starts::line);
            mail::mail_text(&node, &self.to, news, boot.as_deref())
        };
        let Some(text) = watch.mails.next(now, text) else { return Ok(()) };
        send_mail(&self.root, text)?;
        watch.mails.sent();
        Ok(())
    }

    /// Writes the file where it is not as it should be.
    fn keep(&mut self, watch: &Watch) -> Result<()> {
        let kept = serde_json::to_string(&watch.keep(&self.boot))?;
        if kept != self.kept {
            let directory = self.root.path(KEPT.0);
            PrivateDir::create(&directory)?;
            whole(&directory.join(KEPT.1), ".watch.", kept.as_bytes(), |_| Ok(()))?;
            self.kept = kept;
        }
        Ok(())
    }
}
