//! `pvesh`, `pvesm`, `ha-manager`, `qmrestore`, `systemctl` and `systemd-run`, as far as
//! rbd-preflight or an administrator asks them.

use super::config::{self, RESOURCES, replace};
use super::{Died, Outcome, boot, qemu, task};
use serde_json::{Value, json};
use std::fs::read_to_string;
use std::path::Path;

const HA_STATUS: &str = "/etc/pve/ha/manager_status";

pub fn run(name: &str, words: &[&str]) -> Outcome {
    match (name, words) {
        ("systemctl", ["is-system-running", ..]) => {
            print!("{}", read_to_string("/run/state").unwrap_or_default());
            Ok(())
        }
        ("systemctl", ["start", "--no-block", "rbd-preflight-late-start.service"]) => {
            boot::late_start();
            Ok(())
        }
        ("systemctl", ["show", "--property=ActiveState,Job", unit]) => {
            println!("{}", boot::show_unit(unit));
            Ok(())
        }
        ("systemctl", ["stop", "--quiet", unit]) => boot::stop_unit(unit),
        ("systemd-run", words) => boot::run_unit(words),
        ("pvesh", ["create", "/nodes/localhost/startall", "--vms", guests]) => {
            task::run("startall", "", &["startall", guests])
        }
        // What the archive holds is what the guest was.
        ("qmrestore", [_, vmid]) => task::run("qmrestore", vmid, &["restore", vmid]),
        ("ha-manager", ["set", service, "--state", state]) => {
            let vmid = service.strip_prefix("vm:").and_then(|number| number.parse().ok());
            ask_ha(vmid.ok_or_else(|| Died(format!("no such resource '{service}'")))?, state)
        }
        ("ha-manager", ["status"]) => {
            let status: Value =
                serde_json::from_str(&read_to_string(HA_STATUS).unwrap_or_default())?;
            println!("quorum OK");
            for (service, of) in status["service_status"].as_object().into_iter().flatten() {
                println!(
                    "service {service} ({}, {})",
                    of["node"].as_str().unwrap_or(""),
                    of["state"].as_str().unwrap_or("")
                );
            }
            Ok(())
        }
        ("pvesm", ["path", volume]) => {
            let name = volume.split_once(":snippets/").map_or_default(|(_, name)| name);
            println!("/var/lib/vz/snippets/{name}");
            Ok(())
        }
        ("pvesm", ["set", storage, "--disable", value]) => {
            config::set_storage(storage, "disable", (*value == "1").then_some("disable"))
        }
        ("pvesm", ["set", storage, "--username", user]) => {
            config::set_storage(storage, "username", Some(&format!("username {user}")))
        }
        ("pvesm", ["set", storage, "--delete", "username"]) => {
            config::set_storage(storage, "username", None)
        }
        ("pvesh", ["get", path, .., "--output-format", "json"]) => {
            println!("{}", get(path)?);
            Ok(())
        }
        _ => Err(Died(format!("this stand-in does not know: {name} {}", words.join(" ")))),
    }
}

/// Writes the state that HA is asked for; its manager looks there.
pub fn ask_ha(vmid: u32, state: &str) -> Outcome {
    let mut managed = config::managed(&read_to_string(RESOURCES)?);
    if managed.insert(vmid, state.to_owned()).is_none() {
        return Err(Died(format!("no such resource 'vm:{vmid}'")));
    }
    let text: String =
        managed.iter().map(|(vmid, state)| format!("vm: {vmid}\n\tstate {state}\n\n")).collect();
    replace(Path::new(RESOURCES), &text)
}

fn get(path: &str) -> Outcome<Value> {
    let members: Value = serde_json::from_str(&read_to_string("/etc/pve/.members")?)?;
    let nodes = members["nodelist"].as_object().cloned().unwrap_or_default();
    let status = |online: &Value| if online == 1 { "online" } else { "offline" };
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "nodes"] => {
            let node = |(name, of): (&String, &Value)| {
                json!({ "node": name,
                "status": status(&of["online"]), "id": format!("node/{name}"), "type": "node" })
            };
            Ok(nodes.iter().map(node).collect())
        }
        ["", "nodes", node, "storage", _, "content"] => {
            if nodes.get(node).is_some_and(|of| of["online"] != 1) {
                return Err(Died("595 No route to host".to_owned()));
            }
            Ok(json!([{ "volid": "local:snippets/rbd-preflight", "content": "snippets",
                    "format": "snippet" }]))
        }
        ["", "cluster", "tasks"] => super::task::running(),
        ["", "cluster", "resources"] => {
            let of_node = |node: &String| {
                let node = node.clone();
                config::guests_of(&node).into_iter().map(move |vmid| {
                    // What runs elsewhere pvestatd knows in reality; here nobody asks for it.
                    let status = if qemu::pid(vmid).is_some() { "running" } else { "stopped" };
                    json!({ "id": format!("qemu/{vmid}"), "vmid": vmid, "type": "qemu",
                        "node": node, "status": status })
                })
            };
            Ok(nodes.keys().flat_map(of_node).collect())
        }
        _ => Err(Died(format!("No 'get' handler defined for '{path}'"))),
    }
}
