//! `doctor` checks of the node itself: programs, libraries, kernel module, udev rule, clock,
//! settings and services.

use crate::base::reading::Reading;
use crate::journal;
use crate::journal::deferred_starts::UNIT;
use crate::rbd::findings::{Advice, Severity};
use crate::read::pve::our_snippet::{OtherNode, Presence};
use crate::settings::origin::SwitchedOff;
use crate::settings::{Concerns, NODE_FILE};
use crate::tools::doctor::diagnose::guests::is_hooked;
use crate::tools::doctor::diagnose::{DoctorCheck, OwnSettings, blocks_if};
use crate::tools::doctor::facts::{DoctorFacts, PROGRAMS};
use std::collections::BTreeMap;

pub(super) fn checks(facts: &DoctorFacts, own: &OwnSettings) -> Vec<DoctorCheck> {
    let mut checks = Vec::new();
    if !facts.is_pve {
        let detail = "there is no Proxmox VE on this machine, so there are no guests to check";
        checks.push(DoctorCheck::fail("proxmox-ve", detail).remedy(&Advice::OnlyOnNode));
    } else if !facts.has_pmxcfs {
        let detail = "/etc/pve is not mounted: no guest can start";
        checks.push(match &facts.why_no_pmxcfs {
            Some(why) => DoctorCheck::fail("pmxcfs", format!("{detail}. {why}"))
                .remedy(&Advice::EditFile { file: "/etc/hosts".to_owned() }),
            None => DoctorCheck::fail("pmxcfs", detail).remedy(&Advice::RestartPmxcfs),
        });
    }
    if !facts.may_read {
        let detail = "only root can read Proxmox VE's files and keyrings: other checks may fail \
            for that reason alone";
        checks.push(DoctorCheck::fail("root", detail).remedy(&Advice::DoctorAsRoot));
    }
    checks.extend(PROGRAMS.iter().map(|program| self::program(facts, program)));
    checks.push(match &facts.libraries {
        Ok(()) => DoctorCheck::ok("librbd", "librados2 and librbd1 can be loaded"),
        Err(why) => DoctorCheck::fail("librbd", format!("no Ceph cluster can be reached: {why}"))
            .remedy(&Advice::InstallPackage { package: "librados2 librbd1".to_owned() }),
    });
    checks.push(module(facts));
    checks.push(udev(facts));
    checks.push(match &facts.kernel_log {
        Ok(()) => DoctorCheck::ok("kernel-log", "/dev/kmsg can be read"),
        Err(why) => DoctorCheck::warn(
            "kernel-log",
            format!(
                "the reason for a failed map can only be guessed: \
                {why}"
            ),
        )
        .remedy(&Advice::KernelLogAsRoot),
    });
    checks.extend(clock(facts));
    checks.push(settings(facts, own));
    checks.extend(own.switched_off.as_ref().map(switched_off).or_else(|| own.mode.clone()));
    checks.extend(other_releases(&facts.elsewhere));
    checks.push(match &facts.journal {
        Ok(()) => DoctorCheck::ok("journal", format!("{} can be written", journal::DIRECTORY)),
        Err(why) => {
            DoctorCheck::fail("journal", format!("nothing is changed without a journal: {why}"))
                .remedy(&Advice::ShowFolder { folder: journal::DIRECTORY.to_owned() })
        }
    });
    checks.push(match facts.watch_unit {
        true => DoctorCheck::ok("watcher", "it reports running guests whose disks fail"),
        false => {
            let detail =
                "if a disk fails under a running guest, or a guest pauses because of it, nobody is \
                    told";
            DoctorCheck::warn("watcher", detail)
                .remedy(&Advice::EnableService { unit: "rbd-preflight-watch.service".to_owned() })
        }
    });
    checks.extend(late_start(facts, own));
    checks
}

/// Only guests with the hook have their start deferred.
fn late_start(facts: &DoctorFacts, own: &OwnSettings) -> Option<DoctorCheck> {
    if !own.late_start || !facts.guests().any(is_hooked) {
        return None;
    }
    let name = "late-start";
    Some(if facts.late_start_unit {
        DoctorCheck::ok(name, "after a power cut, it starts each guest once Ceph serves its disks")
    } else {
        let detail = "after a power cut, a guest stays down if Ceph was not ready when Proxmox VE \
            tried to start it";
        DoctorCheck::warn(name, detail).remedy(&Advice::EnableService { unit: UNIT.to_owned() })
    })
}

fn program(
    facts: &DoctorFacts,
    (name, without, state, package): &(&str, &str, Option<Severity>, &str),
) -> DoctorCheck {
    match facts.programs.get(name).and_then(Option::as_ref) {
        Some(path) => DoctorCheck::ok(*name, path),
        None => {
            let detail = format!("the program `{name}` is not in the PATH: {without}");
            DoctorCheck::new(*name, *state, detail)
                .remedy(&Advice::InstallPackage { package: (*package).to_owned() })
        }
    }
}

/// Checks the rbd kernel module. A missing module is a blocker only if krbd is used.
fn module(facts: &DoctorFacts) -> DoctorCheck {
    let kernel = &facts.kernel;
    let name = "kernel-module";
    let can = match &kernel.supported {
        Reading::Known(features) => {
            format!("Linux {} can map images with {features}", kernel.release)
        }
        Reading::Unknown(failure) => {
            let detail = format!("it is not known what the kernel can map: {failure}");
            return DoctorCheck::unknown(name, detail);
        }
    };
    match (&facts.loadable, kernel.module_loaded) {
        (_, true) => DoctorCheck::ok(name, format!("rbd is loaded; {can}")),
        (Some(Ok(())), _) => {
            DoctorCheck::ok(name, format!("rbd is not loaded yet, but can be; {can}"))
        }
        (Some(Err(why)), _) => {
            let detail = format!("no image can be mapped: {why}");
            DoctorCheck::new(name, blocks_if(facts.uses_kernel()), detail)
                .remedy(&Advice::LoadModule)
        }
        (None, false) => {
            DoctorCheck::unknown(name, "rbd is not loaded, and it is not known whether it can be")
                .remedy(&Advice::LoadModule)
        }
    }
}

fn udev(facts: &DoctorFacts) -> DoctorCheck {
    let name = "udev-rule";
    if facts.udev_missing.is_empty() {
        let detail = "50-rbd-pve.rules and ceph-rbdnamer-pve create Proxmox VE's links in \
            /dev/rbd-pve";
        return DoctorCheck::ok(name, detail);
    }
    let missing = facts.udev_missing.join(", ");
    let detail = format!("Proxmox VE does not find the images that it maps; missing: {missing}");
    DoctorCheck::new(name, blocks_if(facts.uses_kernel()), detail)
        .remedy(&Advice::ReinstallPackage { package: "libpve-storage-perl".to_owned() })
}

/// Checks time synchronization, because cephx keys and blocklist entries expire by the clock.
fn clock(facts: &DoctorFacts) -> Option<DoctorCheck> {
    if facts.clock? {
        return Some(DoctorCheck::ok("clock", "it is synchronized with a time server"));
    }
    let detail = "it is not synchronized: if it is off, Ceph rejects keys";
    Some(DoctorCheck::warn("clock", detail).remedy(&Advice::KeepTime))
}

fn switched_off(SwitchedOff { origin, overrides }: &SwitchedOff) -> DoctorCheck {
    let is_on = overrides.iter().any(|(concerns, ..)| *concerns == Concerns::All);
    let overrides = overrides.iter().map(|(concerns, mode, origin)| {
        let whom = match concerns {
            Concerns::All => "this whole node".to_owned(),
            Concerns::Storage(id) => format!("the storage {id}"),
            Concerns::Guest(vmid) => format!("guest {vmid}"),
        };
        format!("for {whom} by `mode: {mode}` in {origin}")
    });
    let overrides = overrides.collect::<Vec<_>>().join("; ");
    let off = format!("`mode: off` in {origin}");
    let detail = match (is_on, overrides.is_empty()) {
        (true, _) => format!("the hook is still on: {off} is overridden {overrides}"),
        (false, true) => format!("the hook is off for every guest on this node: {off}"),
        (false, false) => format!("the hook is off ({off}), but that is overridden {overrides}"),
    };
    DoctorCheck::warn("mode", detail)
}

/// Names the nodes whose program is from another release, or does not say which one it is from.
fn other_releases(others: &[OtherNode]) -> Vec<DoctorCheck> {
    const OWN: &str = env!("CARGO_PKG_VERSION");
    // A node has a row for each snippet.
    let installed = others.iter().filter(|other| other.program == Presence::Present);
    let releases: BTreeMap<_, _> = installed.map(|it| (&it.node, it.release.as_deref())).collect();
    let mut checks = Vec::new();
    for (node, release) in releases {
        let name = format!("release:{node}");
        let check = match release {
            Some(OWN) => continue,
            Some(release) => {
                let detail = format!("{node} has rbd-preflight {release}, and this node has {OWN}");
                DoctorCheck::warn(name, detail)
            }
            None => {
                let detail = format!("`rbd-preflight --version` prints no release on {node}");
                DoctorCheck::unknown(name, detail)
            }
        };
        checks.push(check.remedy(&Advice::UpgradeNodes { nodes: node.clone() }));
    }
    checks
}

fn settings(facts: &DoctorFacts, own: &OwnSettings) -> DoctorCheck {
    let files = own.files.join(" and ");
    let problems = match &own.problems {
        Ok(problems) => problems,
        Err(why) if facts.is_pve && !facts.has_pmxcfs => {
            return DoctorCheck::unknown("settings", why);
        }
        Err(why) => {
            let file = own.files.iter().find(|file| why.contains(**file)).unwrap_or(&NODE_FILE);
            return DoctorCheck::fail(
                "settings",
                format!("no guest is checked or repaired: {why}"),
            )
            .remedy(&Advice::EditFile { file: (*file).to_owned() });
        }
    };
    let Some(first) = problems.first() else {
        let built_in = || format!("the built-in ones: there is no {NODE_FILE}");
        return DoctorCheck::ok("settings", if files.is_empty() { built_in() } else { files });
    };
    let state = blocks_if(problems.iter().any(|problem| problem.forbids));
    let all: Vec<String> = problems.iter().map(ToString::to_string).collect();
    DoctorCheck::new("settings", state, all.join("; "))
        .remedy(&Advice::EditFile { file: first.file.clone() })
}
