//! What `attach` tells the administrator before it changes a guest.

use crate::diagnose::live::write_caches;
use crate::rbd::findings::Advice;
use crate::read::guest_caches::cached_disks;
use crate::read::pve::load::load;
use crate::report::layout::listed;
use crate::tools::attach::plan::{AttachDecision, AttachFacts};
use crate::tools::attach::read::AttachContext;
use anyhow::Result;

/// What any `hookscript:` line costs a guest.
pub const LIMITS: &str = "A hookscript limits a guest in two ways, in every mode. Proxmox VE \
    cannot migrate it to another cluster until you detach it. And its backups do not start on a \
    host that lacks the snippet, until root writes that or removes the hookscript. The steps are \
    in the manual (docs/move-and-restore.md).";

/// What changes for a guest that has a hookscript already.
pub const RENAMED: &str = "A guest's own hookscript still runs, but its config now names our \
    snippet. If another tool has set that script, its uninstaller no longer finds the line, and \
    the guest does not start once the file is gone. So detach the guest before you uninstall that \
    tool.";

/// Returns a warning if any of the guests to be attached is a template.
pub fn template_warning<'a>(guests: impl Iterator<Item = &'a AttachFacts>) -> Option<String> {
    let templates: Vec<u32> = guests.filter(|it| it.is_template).map(|it| it.vmid).collect();
    let is = if templates.len() == 1 { "is a template" } else { "are templates" };
    let guests = listed(&templates);
    (!templates.is_empty()).then(|| {
        format!(
            "Warning: {guests} {is}. Clones inherit the hookscript, and Terraform and OpenTofu \
                then try to delete it: with an API token the clone fails (\"only root can set \
                'hookscript' config\"), and with a password it loses the hook. See \
                \"Terraform\" in the manual (docs/limits.md)."
        )
    })
}

/// Returns a warning for each line that a planned change deletes from a config, or may delete.
pub fn lost_line_warnings(planned: &[(AttachFacts, AttachDecision)]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (guest, _) in planned.iter().filter(|(_, decision)| decision.writes_config()) {
        for line in &guest.ignored_lines {
            let unless =
                if line.is_certain { "" } else { ", unless this version of it knows that" };
            warnings.push(format!(
                "Warning: guest {}: Proxmox VE deletes a line that it ignores{unless}: {line}",
                guest.vmid
            ));
        }
    }
    warnings
}

/// Returns a warning if write caches would keep `rescue` from saving guests that pause on errors.
pub fn cache_warning(
    here: &AttachContext<'_>,
    planned: &[(AttachFacts, AttachDecision)],
) -> Result<Option<String>> {
    let mut guests = Vec::new();
    for (facts, decision) in planned {
        if matches!(decision, AttachDecision::Change(_) | AttachDecision::Nothing(_)) {
            guests.push((load(here.root, facts.vmid)?.0, facts.pausing.clone()));
        }
    }
    let limit = here.settings.general().connect_timeout;
    let disks = cached_disks(here.root, &here.storages, &guests, limit);
    let has_cache = disks.iter().any(|disk| disk.doubt.is_certain());
    Ok(write_caches::warning(&disks).map(|warning| match has_cache {
        true => format!("{warning}. To fix that, {}.", Advice::TurnCachesOff.text()),
        false => format!("{warning}."),
    }))
}
