//! Advice on Ceph's daemons, which depends on who manages them.
//!
//! systemd no longer starts an OSD that has been started three times in 30 minutes, or a monitor
//! after five (`StartLimitBurst` in Ceph's units), until `reset-failed` has cleared that count. No
//! advice restarts a target, because that would also restart the healthy daemons of the host.

use crate::facts::pve::storage::RbdStorage;
use crate::rbd::findings::Advice;

/// Who manages the daemons of a storage's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DaemonManagement {
    OfProxmoxVe,
    /// cephadm and Rook have other units, or none.
    External,
}

impl DaemonManagement {
    pub(crate) fn of(storage: &RbdStorage) -> Self {
        if storage.monhost.is_some() { Self::External } else { Self::OfProxmoxVe }
    }

    pub(crate) fn start_osds(self) -> String {
        match self {
            Self::OfProxmoxVe => Advice::StartOsds.text(),
            Self::External => Advice::StartExternalOsds.text(),
        }
    }

    pub(crate) fn restart_osd(self, number: String) -> String {
        match self {
            Self::OfProxmoxVe => Advice::RestartOsd { number }.text(),
            Self::External => Advice::RestartExternalOsd.text(),
        }
    }

    /// Returns the words that follow "whether the OSD is running".
    pub(crate) fn status_of_osd(self, number: &str) -> String {
        match self {
            Self::OfProxmoxVe => format!(" (`systemctl status ceph-osd@{number}`)"),
            Self::External => String::new(),
        }
    }

    pub(crate) fn start_monitors(self, addresses: String) -> Advice {
        match self {
            Self::OfProxmoxVe => Advice::MonitorNotListening { addresses },
            Self::External => Advice::ExternalMonitorNotListening { addresses },
        }
    }
}
