//! Runs commands on another cluster node over SSH, the way Proxmox VE does (`PVE::SSHInfo`): as
//! root, at the address known to pmxcfs, and only if the host key matches the one stored in the
//! cluster.

use crate::base::command::Command;
use crate::sys::root::Root;
use std::net::IpAddr;
use std::time::Duration;

/// The maximum connect timeout in seconds, which limits the wait for a node that is down.
const CONNECT: u64 = 10;

/// Builds the `ssh` command that runs `words` on a node with the timeout `limit`, like Proxmox VE's
/// `ssh_info_to_command`. The remote shell parses `words`, so none of them may need quoting.
pub fn command(
    root: &Root,
    node: &str,
    address: IpAddr,
    words: &[&str],
    limit: Duration,
) -> Command {
    let ssh =
        Command::new("ssh").args(["-e", "none", "-o", "BatchMode=yes"]).args(host_key(root, node));
    let connect = limit.as_secs().clamp(1, CONNECT);
    let ssh = ssh.args(["-o", &format!("ConnectTimeout={connect}"), &format!("root@{address}")]);
    ssh.args(words).deadline(limit)
}

/// Builds the `scp` command that copies a local file to another node.
pub fn copy(root: &Root, node: &str, address: IpAddr, file: &str, target: &str) -> Command {
    let host = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
    Command::new("scp").args(host_key(root, node)).args([file, &format!("root@{host}:{target}")])
}

/// Returns the ssh options for verifying a node's host key.
fn host_key(root: &Root, node: &str) -> Vec<String> {
    let mut options = vec![format!("HostKeyAlias={node}")];
    let known_hosts = root.path(format!("/etc/pve/nodes/{node}/ssh_known_hosts"));
    if known_hosts.is_file() {
        // Before Proxmox VE 8.2 the keys are in one cluster-wide file instead, which
        // /etc/ssh/ssh_known_hosts links to.
        options.push(format!("UserKnownHostsFile={}", known_hosts.display()));
        options.push("GlobalKnownHostsFile=none".to_owned());
    }
    options.into_iter().flat_map(|option| ["-o".to_owned(), option]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;

    #[test]
    fn ssh_is_called_as_proxmox_ve_calls_it() {
        let said = |root: &Root| {
            let address = "10.0.0.2".parse().unwrap();
            command(root, "pve2", address, &["rbd-preflight", "check"], Duration::from_mins(1))
                .display()
        };
        let older = "ssh -e none -o BatchMode=yes -o HostKeyAlias=pve2 -o ConnectTimeout=10 \
            root@10.0.0.2 rbd-preflight check";
        assert_eq!(said(&tree::<&str>(&[]).1), older);
        let (directory, newer) = tree(&[("/etc/pve/nodes/pve2/ssh_known_hosts", "")]);
        let file = directory.path().join("etc/pve/nodes/pve2/ssh_known_hosts");
        let options =
            format!("-o UserKnownHostsFile={} -o GlobalKnownHostsFile=none", file.display());
        assert!(said(&newer).contains(&options), "{}", said(&newer));
    }
}
