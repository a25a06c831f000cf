//! The guests that the HA manager controls, and whether it is armed: `/etc/pve/ha/resources.cfg`
//! and `manager_status` (`PVE::HA::Config`).

use crate::base::reading::Failure;
use crate::facts::pve::config_types::Kind;
use crate::read::pve::sections::{Section, sections};
use crate::sys::root::Root;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

pub const RESOURCES: &str = "/etc/pve/ha/resources.cfg";
pub const STATUS: &str = "/etc/pve/ha/manager_status";

/// An HA-managed guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    pub kind: Kind,
    /// The requested state: `started`, `stopped`, `disabled`.
    pub state: String,
}

/// Returns the HA resources by VMID. Empty if the file does not exist.
pub fn resources(root: &Root) -> Result<BTreeMap<u32, Resource>, Failure> {
    Ok(root.read_text(RESOURCES)?.map_or_default(|text| parse(&text)))
}

/// How somebody has taken back a request to start a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Withdrawal {
    /// HA is to keep the guest down, in this requested state.
    KeptDown(String),
    /// The guest was removed from HA, or set to `ignored`.
    Unmanaged,
}

/// Reads whether a guest that HA was asked to start has another requested state by now. Returns
/// `None` if that is unknown. The request has written the file, so it is only missing while pmxcfs
/// is down.
pub fn read_withdrawal(root: &Root, vmid: u32) -> Option<Withdrawal> {
    let text = root.read_text(RESOURCES).ok()??;
    match parse(&text).remove(&vmid) {
        Some(resource) if resource.state == "started" => None,
        Some(resource) => Some(Withdrawal::KeptDown(resource.state)),
        None => Some(Withdrawal::Unmanaged),
    }
}

/// Returns the guests that HA starts and stops, by VMID. Empty while HA is disarmed in `ignore`
/// mode.
pub fn managed(root: &Root) -> Result<BTreeMap<u32, Resource>, Failure> {
    let managed = resources(root)?;
    let is_ignored = start_method(true, &disarm(root)) == StartMethod::Direct;
    Ok(if is_ignored { BTreeMap::new() } else { managed })
}

/// Whether the boot or HA is to start a guest that is no template. `resource` is its entry in
/// [`managed`].
pub fn starts_unattended(onboot: bool, resource: Option<&Resource>) -> bool {
    resource.map_or(onboot, |resource| resource.state == "started")
}

/// What the manager writes after each of its rounds (`PVE::HA::Manager`).
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct ManagerStatus {
    pub node_status: BTreeMap<String, String>,
    pub node_request: Option<BTreeMap<String, HaNodeRequest>>,
    pub service_status: Option<BTreeMap<String, ServiceStatus>>,
    pub disarm: Option<Disarm>,
}

#[derive(Deserialize)]
pub struct HaNodeRequest {
    #[serde(default)]
    pub maintenance: u8,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct ServiceStatus {
    pub node: Option<String>,
    pub state: String,
    /// 1 once a start has left a process, even a QEMU that hangs. The state is already `started`
    /// while HA still tries.
    running: Value,
    /// The node that it is being moved to. `node` stays the source until the move has succeeded.
    pub target: Option<String>,
    /// A command that the manager has taken and not begun: `["migrate", "pve2"]`.
    pub cmd: Option<Vec<Value>>,
}

/// How a cluster's HA stack was disarmed (`ha-manager crm-command disarm-ha MODE`, pve-ha-manager
/// 5.2 and later).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Disarm {
    /// `freeze`: the guests stay as they are. `ignore`: the manager leaves them alone.
    pub mode: String,
    /// The progress: `disarming` or `disarmed`.
    #[serde(default)]
    pub state: String,
}

/// Reads the manager's status. It is empty before the manager's first run.
pub fn read_status(root: &Root) -> Result<ManagerStatus, Failure> {
    match root.read(STATUS)?.unwrap_or_default().trim_ascii() {
        b"" => Ok(ManagerStatus::default()),
        status => serde_json::from_slice(status)
            .map_err(|error| Failure::new(format!("read {STATUS}"), error.to_string())),
    }
}

/// Returns how the HA stack is disarmed, if it is. An unreadable status counts as armed.
pub fn disarm(root: &Root) -> Option<Disarm> {
    read_status(root).ok()?.disarm
}

/// Whether the guest is in HA's `error` state, in which the manager does not start it until the
/// error is cleared. An unreadable status counts as `false`.
pub fn is_in_error_state(root: &Root, kind: Kind, vmid: u32) -> bool {
    service_status(root, kind, vmid).is_some_and(|service| service.state == "error")
}

/// Returns the node on which HA has started the guest.
pub fn node_of_running(root: &Root, kind: Kind, vmid: u32) -> Option<String> {
    service_status(root, kind, vmid).filter(|it| it.state == "started" && it.running == 1)?.node
}

fn service_status(root: &Root, kind: Kind, vmid: u32) -> Option<ServiceStatus> {
    read_status(root).ok()?.service_status?.remove(&kind.service(vmid))
}

/// How a guest is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMethod {
    /// `qm start` or `pct start`.
    Direct,
    /// `ha-manager set … --state started`.
    Manager,
    /// It cannot be started now, for this reason: the manager starts nothing, and `qm start` only
    /// forwards the request to the manager.
    Nobody(String),
}

/// Returns how to start a guest.
pub fn start_method(managed: bool, disarm: &Option<Disarm>) -> StartMethod {
    match disarm {
        _ if !managed => StartMethod::Direct,
        Some(disarm) if disarm.mode == "ignore" => StartMethod::Direct,
        Some(Disarm { mode, state }) => StartMethod::Nobody(format!(
            "the HA stack is disarmed (mode {mode}, {state}) and starts nothing; arm it first: \
                ha-manager crm-command arm-ha"
        )),
        None => StartMethod::Manager,
    }
}

/// Parses the sections `vm: 100` and `ct: 101`, skipping guests whose state is `ignored`.
fn parse(text: &str) -> BTreeMap<u32, Resource> {
    let resource = |section: Section| {
        let kind = match section.kind.as_str() {
            "vm" => Kind::Qemu,
            "ct" => Kind::Lxc,
            _ => return None,
        };
        // `enabled` is the old name of `started`.
        let state = section.get("state").filter(|state| *state != "enabled");
        let state = state.unwrap_or("started").to_owned();
        let is_managed = state != "ignored";
        is_managed.then_some((section.id.parse().ok()?, Resource { kind, state }))
    };
    sections(text).into_iter().filter_map(resource).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn a_disarmed_manager_starts_nothing_and_an_ignored_guest_is_started_directly() {
        let told = |text: &str| disarm(&tree(&[(STATUS, text)]).1);
        let disarmed = |mode: &str| {
            let status = r#"{"master_node":"pve1","disarm":{"mode":"MODE","state":"disarmed","time":1},"node_status":{}}"#;
            told(&status.replace("MODE", mode))
        };
        assert_eq!(start_method(true, &told("")), StartMethod::Manager);
        assert_eq!(start_method(true, &told("{}")), StartMethod::Manager);
        assert_eq!(start_method(true, &told("{")), StartMethod::Manager, "not known");
        assert_eq!(start_method(true, &disarmed("ignore")), StartMethod::Direct);
        assert_eq!(start_method(false, &disarmed("freeze")), StartMethod::Direct);
        let StartMethod::Nobody(why) = start_method(true, &disarmed("freeze")) else {
            panic!("a frozen guest is not started")
        };
        assert!(why.contains("freeze, disarmed") && why.contains("arm-ha"), "{why}");
    }

    #[test]
    fn a_guest_runs_once_its_start_has_succeeded() {
        let status = r#"{"node_status":{"a":"online"},"node_request":{"a":{}},"service_status":{
            "vm:1":{"node":"a","state":"started","uid":"x"},
            "vm:2":{"node":"a","state":"started","running":1,"failed_nodes":[]},
            "vm:3":{"node":"a","state":"error","running":1}}}"#;
        let (_directory, root) = tree(&[(STATUS, status)]);
        let nodes = [1, 2, 3, 4].map(|vmid| node_of_running(&root, Kind::Qemu, vmid));
        assert_eq!(nodes, [None, Some("a".to_owned()), None, None]);
        let failed = [1, 2, 3, 4].map(|vmid| is_in_error_state(&root, Kind::Qemu, vmid));
        assert_eq!(failed, [false, false, true, false]);
    }

    #[test]
    fn managed_guests_and_what_is_asked_of_them() {
        let text = "vm: 100\n\tstate stopped\n\tmax_restart 2\n\nct: 101\n\tgroup a\n\n\
            vm: 102\n\tstate ignored\n\nfoo: 103\n\nvm: 104\n\tstate enabled\n";
        let resource = |kind, state: &str| Resource { kind, state: state.into() };
        let expected = [
            (100, resource(Kind::Qemu, "stopped")),
            (101, resource(Kind::Lxc, "started")),
            (104, resource(Kind::Qemu, "started")),
        ];
        assert_eq!(parse(text), BTreeMap::from(expected));
    }
}
