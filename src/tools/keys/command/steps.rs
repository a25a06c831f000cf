//! Shows the steps of a key change, asks for confirmation, and runs and journals them.

use crate::base::secret::without_keys;
use crate::change::steps::key_step::KeyStep;
use crate::commands::cli::ChangeOptions;
use crate::commands::confirm::confirm;
use crate::diagnose::remedies::external_cluster::ClusterRoute;
use crate::facts::ceph::conf::settings;
use crate::facts::pve::connection::Connection;
use crate::facts::run_id::RunId;
use crate::flow::deadlines::PMXCFS_WAIT;
use crate::journal::{Intent, new_run_id};
use crate::rbd::findings::guard::own_script;
use crate::report::json::printed;
use crate::sys::limited_read::read_config_text;
use crate::sys::pmxcfs::read_when_mounted;
use crate::tools::keys::ceph_users::fingerprint;
use crate::tools::keys::change::storage::KeyStorage;
use crate::tools::keys::change::{change_keys, new_key};
use crate::tools::keys::report::steps_json;
use anyhow::Result;
use serde_json::{Value, json};

/// The journal's field for the fingerprint of the key that replaced another.
pub const REPLACED_BY: &str = "replaced_by";

/// The planned key changes for one storage.
pub struct PlannedKeySteps<'a> {
    pub storage: &'a KeyStorage<'a>,
    pub steps: Vec<KeyStep>,
    /// The command that plans these steps, quoted for a shell: `keys renew ceph`.
    pub source: String,
    /// The connection for creating users and reading keys, if a step needs one.
    pub administrator: Option<&'a Connection>,
    /// The run that this one undoes.
    pub undoes: Option<&'a RunId>,
    /// The effect on running guests, shown in the confirmation prompt.
    pub meaning: String,
}

impl PlannedKeySteps<'_> {
    /// Shows the steps, asks for confirmation and runs them. Returns the run's ID, or `None` with
    /// `--dry-run` or `--json`, where the caller must print nothing more.
    pub fn carry_out(&self, manner: &ChangeOptions) -> Result<Option<RunId>> {
        let id = &self.storage.section.id;
        let route = ClusterRoute::for_keys(self.administrator, Some(&self.storage.own));
        let command = |step: &KeyStep| step.command(route);
        if manner.dry_run {
            if manner.json {
                outln!("{}", printed(&steps_json(id, "planned", None, &self.steps, command)));
            } else {
                out!("{}", own_script(&self.source, self.steps.iter().map(KeyStep::describe)));
            }
            return Ok(None);
        }
        confirm(manner.yes, || {
            let lines: String =
                self.steps.iter().map(|step| format!("  {}\n", step.describe())).collect();
            format!("This will be done:\n{lines}{}\n", self.meaning)
        })?;
        let run = new_run_id();
        for step in &self.steps {
            let intent = Intent {
                action: serde_json::to_value(step)?,
                before: read_when_mounted(self.storage.root, PMXCFS_WAIT, || self.before(step))?,
                command: Some(command(step)),
                undoes: self.undoes.cloned(),
                ..Intent::default()
            };
            change_keys(self.storage, self.administrator, step, &run, intent)?;
            if !manner.json {
                outln!("done: {}", step.describe());
            }
        }
        if manner.json {
            outln!("{}", printed(&steps_json(id, "done", Some(&run.0), &self.steps, command)));
            return Ok(None);
        }
        outln!();
        Ok(Some(run))
    }

    /// Returns the state before a step, for the journal.
    fn before(&self, step: &KeyStep) -> Result<Value> {
        let mut before = json!({ "username": self.storage.section.username });
        if let KeyStep::LeadQemu { user, conf, .. } = step {
            let section = format!("client.{user}");
            let set = settings(&read_config_text(conf).unwrap_or_default(), "keyring");
            let own = set.into_iter().rfind(|setting| setting.section == section);
            // `undo` does not need this path, which may be a key by mistake.
            before["keyring"] = json!(own.map(|setting| without_keys(&setting.value)));
        }
        if let KeyStep::AddKey { user, kept: Some(_), from, .. } = step {
            let key = new_key(self.storage, self.administrator, user, from.as_deref())?;
            before[REPLACED_BY] = json!(fingerprint(&key.0));
        }
        Ok(before)
    }
}
