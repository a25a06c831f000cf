//! The advice for a hookscript that cannot be run although it may exist. Each command that reports
//! such a script takes it from here.

use crate::base::quote::quoted;
use crate::facts::pve::our_snippet::ours;
use crate::facts::pve::snippet::{OWN_SCRIPT, ScriptFault, SnippetFacts};
use crate::rbd::findings::{Advice, Variant};

/// Returns the cure that fits a guest's script, or `None` if the script is simply missing.
pub fn advice(vmid: u32, script: &SnippetFacts) -> Option<Advice> {
    let vmid = vmid.to_string();
    let storage = quoted(storage_of(script));
    let is_ours = script.option != OWN_SCRIPT && ours(&script.volid).is_some();
    Some(match script.fault.as_ref()? {
        ScriptFault::NotExecutable { path } => Advice::MakeExecutable { path: quoted(path) },
        // For our snippet, and for the script that it calls, `attach` has to follow.
        ScriptFault::Misplaced if is_ours || script.option == OWN_SCRIPT => return None,
        ScriptFault::Misplaced => Advice::MoveHookscript,
        ScriptFault::StorageOff { instead: Some(other), .. } if is_ours => {
            Advice::AttachOnOtherStorage { vmid, storage: quoted(other) }
        }
        ScriptFault::StorageOff { is_disabled: true, .. } => Advice::EnableStorage { storage },
        ScriptFault::StorageOff { is_disabled: false, .. } => Advice::AddNodeToStorage { storage },
    })
}

/// Returns the finding's texts for such a script.
pub(super) fn variant(vmid: u32, script: &SnippetFacts) -> Option<Variant> {
    let advice = advice(vmid, script)?.text();
    Some(match script.fault.as_ref()? {
        ScriptFault::NotExecutable { .. } => Variant::HookscriptNotExecutable { advice },
        ScriptFault::Misplaced => Variant::HookscriptMisplaced { advice },
        ScriptFault::StorageOff { is_disabled, .. } => Variant::HookscriptStorageOff {
            advice,
            storage: storage_of(script).to_owned(),
            state: if *is_disabled { "disabled" } else { "not available on this node" }.to_owned(),
        },
    })
}

fn storage_of(script: &SnippetFacts) -> &str {
    script.volid.split(':').next().unwrap_or_default()
}
