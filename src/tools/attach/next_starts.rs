//! Finds the guests whose next start the hook would refuse
//! ([`crate::diagnose::guests::after_attach`]).

use crate::base::reading::Reading;
use crate::diagnose::guests::after_attach::foreseen_refusal;
use crate::diagnose::guests::own_hookscript::own_hookscript;
use crate::facts::survey::Survey;
use crate::node::many_guests::{BulkSurveyOptions, look_at_guests};
use crate::read::pve::node::{guests_of_node, node_name, running};
use crate::read::pve::{guest, storage};
use crate::settings::policy::Policy;
use crate::sys::root::Root;
use anyhow::Result;
use std::collections::BTreeMap;

/// Returns why the hook would refuse to start any of these guests of this node.
pub fn foreseen_refusals(root: &Root, vmids: &[u32]) -> Result<BTreeMap<u32, String>> {
    if vmids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let storages = storage::load(root)?;
    let mut files = guests_of_node(root, &node_name(root)?)?;
    let up = files.iter().filter(|it| running(root, it.kind, it.vmid) == Reading::Known(true));
    let up: Vec<_> = up.filter_map(|file| guest::load(root, file, &storages).ok()).collect();
    files.retain(|file| vmids.contains(&file.vmid));
    let judge = |survey: Survey, policy: &Policy| {
        let why = foreseen_refusal(&survey, policy, &up)?;
        let unless = match own_hookscript(&survey.guest) {
            Some(_) => ", unless its own hookscript removes the cause",
            None => "",
        };
        Some((survey.guest.vmid, format!("the hook would refuse its next start{unless}: {why}")))
    };
    let options = BulkSurveyOptions { quiet: true, is_acting: true, ..Default::default() };
    Ok(look_at_guests(root, &files, options, &judge)?.reports.into_iter().flatten().collect())
}
