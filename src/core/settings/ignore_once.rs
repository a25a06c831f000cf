//! How `start --ignore` reaches the hook: in the environment of `qm start` or `pct start`, which
//! Proxmox VE passes on to the hookscript (`PVE::GuestHelpers::exec_hookscript`). Nothing is
//! stored, so nothing can be left behind.

use crate::rbd::findings::Code;
use std::fmt;

/// Its value is an [`IgnoreOnce`]: `516:4242:kernel-too-old,map-failed`.
pub const VARIABLE: &str = "RBD_PREFLIGHT_IGNORE";

/// The findings that one run of `start` ignores for one guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IgnoreOnce {
    pub vmid: u32,
    /// The PID of that run.
    pub pid: u32,
    pub codes: Vec<Code>,
}

impl IgnoreOnce {
    /// Reads the variable's value; `None` if any part of it is not understood.
    pub fn parse(text: &str) -> Option<Self> {
        let (vmid, rest) = text.split_once(':')?;
        let (pid, codes) = rest.split_once(':')?;
        let codes = codes.split(',').map(Code::from_name).collect::<Option<_>>()?;
        Some(Self { vmid: vmid.parse().ok()?, pid: pid.parse().ok()?, codes })
    }

    /// Whether this applies to the hook of guest `vmid`, given the hook's ancestor processes. The
    /// PID matters because a process that a hookscript leaves running inherits the variable too,
    /// and may start a guest much later.
    pub fn is_for(&self, vmid: u32, ancestors: impl IntoIterator<Item = u32>) -> bool {
        self.vmid == vmid && ancestors.into_iter().any(|pid| pid == self.pid)
    }
}

impl fmt::Display for IgnoreOnce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.vmid, self.pid, joined(&self.codes))
    }
}

/// Returns codes as `--ignore` takes them.
pub fn joined<'a>(codes: impl IntoIterator<Item = &'a Code>) -> String {
    codes.into_iter().map(|code| code.name()).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_for_one_guest_below_one_process() {
        let codes = vec![Code::KernelTooOld, Code::MapFailed];
        let once = IgnoreOnce { vmid: 516, pid: 42, codes };
        assert_eq!(IgnoreOnce::parse(&once.to_string()), Some(once.clone()));
        assert!(once.is_for(516, [44, 43, 42, 7]));
        assert!(!once.is_for(517, [44, 43, 42, 7]) && !once.is_for(516, [44, 43]));
        for text in ["", "516", "516:42", "516:42:", "516:x:map-failed", "516:42:map-failed,all"] {
            assert_eq!(IgnoreOnce::parse(text), None, "{text}");
        }
    }
}
