//! Detects a path MTU black hole with ping. If a switch or tunnel silently drops large packets, a
//! monitor accepts the connection and then appears to hang.

use crate::base::command::Command;
use crate::facts::ceph::mon_probe::packet_header_size;
use crate::sys::parallel::{AT_ONCE, beside, for_each};
use crate::sys::process::{self, Status};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// The payload size, in bytes, of a ping that fits any MTU.
const SMALL: u32 = 56;
/// Time limit of each program.
const LIMIT: Duration = Duration::from_secs(2);

/// Returns this node's MTU if packets of that size do not reach `host` but small ones do. `None` if
/// they arrive or the result is unknown.
pub fn find_dropped_packet_size(host: IpAddr) -> Option<u32> {
    let route = process::ask(
        &Command::new("ip").args(["-j", "route", "get", &host.to_string()]).deadline(LIMIT),
    );
    let route: serde_json::Value = route.ok()?.json().ok()?;
    let device = route.get(0)?.get("dev")?.as_str().filter(|device| *device != "lo")?;
    let size = std::fs::read_to_string(format!("/sys/class/net/{device}/mtu")).ok()?;
    let size: u32 = size.trim().parse().ok()?;
    let payload = size.checked_sub(packet_header_size(host))?;
    let (small, large) = beside(|| answers(host, SMALL), || answers(host, payload));
    (small.ok()?? && !large?).then_some(size)
}

/// Returns the hosts that MTU-sized packets do not reach, each with that size. Omits hosts with an
/// unknown result.
pub fn hosts_with_loss(hosts: BTreeSet<IpAddr>) -> Vec<(IpAddr, u32)> {
    let lost = for_each(hosts, AT_ONCE, |host| Some((host, find_dropped_packet_size(host)?)));
    lost.into_iter().filter_map(|lost| lost.ok().flatten()).collect()
}

/// Whether a ping with the don't-fragment bit is answered within a second.
fn answers(host: IpAddr, payload: u32) -> Option<bool> {
    let ping = Command::new("ping")
        .args(["-n", "-q", "-w", "1", "-i", "0.2", "-M", "do", "-s", &payload.to_string()])
        .arg(host.to_string());
    let outcome = process::ask(&ping.deadline(LIMIT)).ok()?;
    // An ICMP error is harmless: TCP reacts to it by sending smaller packets.
    let told = [outcome.stdout.as_slice(), outcome.stderr_tail.as_bytes()].concat();
    let told = String::from_utf8_lossy(&told).contains("error");
    match outcome.status {
        Status::Exit(0) => Some(true),
        Status::Exit(1) if !told => Some(false),
        _ => None,
    }
}
