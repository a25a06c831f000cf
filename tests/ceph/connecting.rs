//! Tests storages whose cluster cannot be queried, using real files, names, ports and monitors. The
//! report must name the step that failed, `rbd` must also fail with Proxmox VE's arguments, and
//! standard output must contain only our own output.

use super::advice::{paste, run_all, steps_of};
use crate::common::link::{self, Link};
use crate::common::node::{DEFAULT, Node, Ran, codes, finding, new_vmid};
use crate::common::{HANG, Lab, executable, not_tested, succeed, tool};
use serde_json::Value;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

const CONF: &str = "/etc/pve/ceph.conf";
const KEYRING: &str = "/etc/pve/priv/ceph/ceph-librbd.keyring";

/// A node with a guest whose one disk QEMU opens, on the storage `id`.
fn node_on(lab: Lab, id: &str) -> (Node, u32) {
    let (node, vmid) = (Node::on(lab), new_vmid());
    node.image(&format!("rbd/vm-{vmid}-disk-0"), DEFAULT);
    node.vm(vmid, &format!("scsi0: {id}:vm-{vmid}-disk-0,size=8M\n"));
    (node, vmid)
}

fn node() -> (Node, u32) {
    node_on(Lab::shared(), "ceph-librbd")
}

/// Gives the VM a cloud-init drive, so that its start needs the storage's key whatever QEMU finds.
fn with_cloudinit(node: &Node, vmid: u32, storage: &str) {
    let cloudinit = format!("ide2: {storage}:vm-{vmid}-cloudinit,media=cdrom");
    node.vm(vmid, &format!("scsi0: {storage}:vm-{vmid}-disk-0,size=8M\n{cloudinit}\n"));
}

/// Returns the value of `mon_host` in a lab's ceph.conf.
fn mon_host(lab: &Lab) -> String {
    let conf = std::fs::read_to_string(lab.conf()).unwrap();
    let line = conf.lines().find_map(|line| line.trim().strip_prefix("mon_host = "));
    line.unwrap().to_owned()
}

/// Returns the monitor's msgr2 and msgr1 ports, in that order.
fn ports(lab: &Lab) -> (u16, u16) {
    let list = mon_host(lab);
    let port = |protocol: &str| {
        let (_, rest) = list.split_once(&format!("{protocol}:127.0.0.1:")).unwrap();
        rest.split([',', ']']).next().unwrap().parse().unwrap()
    };
    (port("v2"), port("v1"))
}

/// Replaces `mon_host` in the node's ceph.conf, or removes it if `list` is `None`.
fn monitors(node: &Node, list: Option<&str>) {
    let line = format!("mon_host = {}", mon_host(&node.lab));
    let conf = std::fs::read_to_string(node.path(CONF)).unwrap();
    assert!(conf.contains(&line), "{conf}");
    node.write(
        CONF,
        &conf.replace(&line, &list.map_or_default(|list| format!("mon_host = {list}"))),
    );
}

/// Shortens the timeouts.
fn in_haste(node: &Node) {
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 6\ndeadline: 10\n");
}

/// `rbd ls` as Proxmox VE would run it for its own cluster.
fn rbd_of_pve(node: &Node, keyring: Option<&str>) -> std::process::Output {
    let mut command = Command::new("timeout");
    command
        .args(["60", "rbd", "-p", "rbd", "-c"])
        .arg(node.path(CONF))
        .args(["-n", "client.admin"]);
    match keyring {
        Some(path) => {
            command.args(["--auth_client_required", "cephx", "--keyring"]).arg(node.path(path))
        }
        None => command.args(["--auth_client_required", "none"]),
    };
    command.arg("ls").env_remove("CEPH_CONF").env_remove("CEPH_ARGS").output().unwrap()
}

/// Asserts that the hook refuses the start with this finding right away, since waiting cannot fix
/// it.
fn stops_at_once(node: &Node, vmid: u32, code: &str) -> Ran {
    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains(&format!("start refused ({code})")), "{ran:?}");
    assert!(!ran.stderr.contains("checking again for"), "{ran:?}");
    assert_eq!(ran.stdout, "", "{ran:?}");
    ran
}

/// Returns the detail of the only finding that blocks the guest.
fn stopper(report: &Value, code: &str) -> String {
    let grave =
        |f: &&Value| ["unknown", "blocker", "unsafe"].contains(&f["severity"].as_str().unwrap());
    let all: Vec<&Value> = report["findings"].as_array().unwrap().iter().filter(grave).collect();
    assert_eq!(all.len(), 1, "{report:#}");
    assert_eq!(all[0]["code"], code, "{report:#}");
    all[0]["detail"].as_str().unwrap().to_owned()
}

#[test]
fn a_line_of_ceph_conf_that_is_none_is_named() {
    let (node, vmid) = node();
    node.assert_healthy(vmid);
    let conf = std::fs::read_to_string(node.path(CONF)).unwrap();
    node.write(CONF, &conf.replacen("[global]\n", "[global]\nthis is junk\n", 1));
    let detail = stopper(&node.check(vmid), "ceph-conf-invalid");
    assert!(detail.contains("/etc/pve/ceph.conf, line 3:"), "{detail}");
    let rbd = rbd_of_pve(&node, Some(KEYRING));
    assert!(String::from_utf8_lossy(&rbd.stderr).contains("error reading config file"), "{rbd:?}");
    stops_at_once(&node, vmid, "ceph-conf-invalid");
}

/// Releases differ in what they accept, so the real `rbd` says what the answer must be.
#[test]
fn a_value_at_which_librados_aborts_is_named_and_any_other_is_used() {
    let (node, vmid) = node();
    let (conf, own) = (std::fs::read_to_string(node.path(CONF)).unwrap(), mon_host(&node.lab));
    let first = own.trim_start_matches("[v2:").split(',').next().unwrap();
    let many = Vec::from_iter((1..=257).map(|_| format!("v2:{first}"))).join(",");
    for (line, words) in [
        (format!("mon_host = {own},{own}"), format!("`mon_host` names {first} twice")),
        (format!("mon_host = v2:{first} {own}"), format!("`mon_host` names {first} twice")),
        (format!("mon_host_override = {own} {own}"), "`mon_host_override` names".to_owned()),
        (format!("mon_host = {many},{own}"), "more than 256 entries".to_owned()),
        ("ms_type = simple".to_owned(), "`ms_type = simple`".to_owned()),
        // These two only look suspicious.
        (format!("mon_host = {own},v2:{first}"), "cannot abort".to_owned()),
        ("ms_type = async".to_owned(), "cannot abort".to_owned()),
    ] {
        node.write(CONF, &format!("{conf}\n[client.admin]\n{line}\n"));
        if rbd_of_pve(&node, Some(KEYRING)).status.code().is_some() {
            node.assert_healthy(vmid);
            continue;
        }
        let detail = stopper(&node.check(vmid), "ceph-conf-invalid");
        let place = format!("ceph.conf: line {}: ", conf.lines().count() + 3);
        assert!(detail.contains(&place) && detail.contains(&words), "{detail}");
        stops_at_once(&node, vmid, "ceph-conf-invalid");
        for ran in [node.run(["doctor"]), node.run(["check", "--all"])] {
            assert!(ran.code > 0, "{ran:?}");
        }
    }
}

#[test]
fn monitors_that_nobody_names_were_not_asked() {
    let (node, vmid) = node();
    for list in [None, Some("")] {
        let conf = std::fs::read_to_string(node.lab.conf()).unwrap();
        node.write(CONF, &conf);
        monitors(&node, list);
        let detail = stopper(&node.check(vmid), "monitors-not-named");
        assert!(
            detail.contains("no mon_host for client.admin")
                && detail.contains("no monitor was contacted"),
            "{detail}"
        );
        assert_eq!(rbd_of_pve(&node, Some(KEYRING)).status.code(), Some(2));
        stops_at_once(&node, vmid, "monitors-not-named");
    }
}

#[test]
fn an_empty_list_of_monitors_is_named_in_the_first_line() {
    for list in ["[]", "[ ]", ","] {
        let (node, vmid) = node();
        monitors(&node, Some(list));
        assert!(!rbd_of_pve(&node, Some(KEYRING)).status.success());
        let report = node.run(["check", &vmid.to_string()]).stdout;
        assert!(report.lines().next().unwrap().contains("ceph.conf names no monitor"), "{report}");
        assert!(stopper(&node.check(vmid), "monitors-not-named").contains("ceph.conf, line 4"));
        stops_at_once(&node, vmid, "monitors-not-named");
    }
}

/// `ceph auth import` does not check caps, as `ceph auth caps` does. The cluster then has
/// `HEALTH_ERR`, so no other test may share it.
#[test]
fn caps_that_the_monitors_cannot_parse_are_named_as_a_possible_cause() {
    let (node, vmid) = node_on(Lab::own(&[]), "quoted");
    let user = format!("quoted{vmid}");
    node.storage("quoted", &format!("username {user}"));
    let key = node.lab.ceph(&["auth", "get-key", "client.vms"]);
    let keyring = format!("[client.{user}]\n\tkey = {}\n", key.trim());
    node.write("/etc/pve/priv/ceph/quoted.keyring", &keyring);
    let caps = "\tcaps mon = \"'profile rbd'\"\n\tcaps osd = \"profile rbd\"\n";
    node.write("/import", &(keyring + caps));
    let mut import = node.lab.command("ceph");
    import.args(["auth", "import", "-i"]).arg(node.path("/import"));
    if !import.output().unwrap().status.success() {
        return not_tested("this release of Ceph imports no malformed caps");
    }
    in_haste(&node);
    let report = node.check(vmid);
    // Ceph 20 rejects such a user, and earlier releases leave it waiting.
    let (found, who) = if report["verdict"] == "blocked" {
        let mut rbd = node.lab.command("rbd");
        rbd.args(["--id", &user, "--keyring"]).arg(node.path("/etc/pve/priv/ceph/quoted.keyring"));
        assert_eq!(rbd.arg("ls").output().unwrap().status.code(), Some(13));
        (finding(&report, "cluster-auth-failed"), "the user".to_owned())
    } else {
        assert_eq!(report["verdict"], "unknown");
        let found = finding(&report, "cluster-not-asked");
        assert!(found["summary"].as_str().unwrap().contains("caps"), "{found:#}");
        (found, format!("client.{user}"))
    };
    let advice = format!("`ceph health detail` lists {who} under AUTH_BAD_CAPS");
    assert!(found["remedy"]["text"].as_str().unwrap().contains(&advice), "{found:#}");
    let health = paste(&node, "ceph health detail").stdout;
    assert!(health.contains("AUTH_BAD_CAPS") && health.contains(&user), "{health}");
}

/// librados writes `server name not found` to standard output.
#[test]
fn one_name_that_does_not_resolve_is_named_and_json_stays_json() {
    let (node, vmid) = node();
    let good = ports(&node.lab).0;
    monitors(&node, Some(&format!("127.0.0.1:{good},mon-x.invalid:{good}")));
    let rbd = rbd_of_pve(&node, Some(KEYRING));
    assert_eq!(rbd.status.code(), Some(22), "{rbd:?}");
    // check() parses all of standard output as JSON.
    let report = node.check(vmid);
    let detail = stopper(&report, "monitor-name-unresolved");
    assert!(
        detail.contains("/etc/pve/ceph.conf, line 4") && detail.contains("mon-x.invalid ("),
        "{detail}"
    );
    assert_eq!(
        finding(&report, "monitor-name-unresolved")["remedy"]["commands"][0],
        "getent ahosts mon-x.invalid"
    );
    stops_at_once(&node, vmid, "monitor-name-unresolved");
    // Output from a library is not lost. It goes to standard error.
    let ran = node.run(["check", &vmid.to_string()]);
    assert!(!ran.stdout.contains("server name not found"), "{ran:?}");
    assert_eq!(
        String::from_utf8_lossy(&rbd.stdout).contains("server name not found"),
        ran.stderr.contains("server name not found"),
        "{ran:?}"
    );
}

/// A guest's own script inherits our original standard output.
#[test]
fn an_earlier_hookscript_writes_to_the_output_that_was_ours() {
    let (node, vmid) = node();
    let script = "/var/lib/vz/snippets/mine.sh";
    executable(&node.path(script), "#!/bin/sh\necho out $2\necho err $2 >&2\n");
    for phase in ["pre-start", "post-stop"] {
        let ran =
            node.run(["hook", "--earlier", "local:snippets/mine.sh", &vmid.to_string(), phase]);
        assert_eq!((ran.code, ran.stdout), (0, format!("out {phase}\n")), "{}", ran.stderr);
        assert!(ran.stderr.contains(&format!("err {phase}\n")));
    }
}

#[test]
fn a_monhost_line_that_pve_ignores_is_told_with_the_form_that_it_takes() {
    let (node, vmid) = node_on(Lab::shared(), "far");
    let (v2, v1) = ports(&node.lab);
    node.storage("far", &format!("krbd 0; monhost [v2:127.0.0.1:{v2}/0,v1:127.0.0.1:{v1}/0]"));
    let report = node.check(vmid);
    let dropped = finding(&report, "monhost-dropped");
    assert_eq!(
        (&report["verdict"], &dropped["severity"]),
        (&"ready".into(), &"warning".into()),
        "{report:#}"
    );
    let command = format!("pvesm set far --monhost 127.0.0.1:{v2},127.0.0.1:{v1}");
    assert_eq!(steps_of(dropped["remedy"]["commands"][0].as_str().unwrap()), command);
    // The same storage on a node that has no Ceph cluster of its own.
    std::fs::remove_file(node.path(CONF)).unwrap();
    let report = node.check(vmid);
    stopper(&report, "ceph-conf-missing");
    assert!(codes(&report).contains(&"monhost-dropped".to_owned()), "{report:#}");
}

#[test]
fn a_user_whose_prefix_is_doubled_and_a_keyring_of_somebody_else_are_named() {
    let (node, vmid) = node_on(Lab::shared(), "twice");
    node.storage("twice", "krbd 0; username client.vms");
    let keyring = "/etc/pve/priv/ceph/twice.keyring";
    std::fs::copy(node.lab.keyring("vms"), node.path(keyring)).unwrap();
    let report = node.check(vmid);
    let detail = stopper(&report, "keyring-without-user");
    assert!(
        detail.contains("no key for client.client.vms; it has the key of client.vms"),
        "{detail}"
    );
    let remedy = &finding(&report, "keyring-without-user")["remedy"];
    let steps = "pvesm set twice --username vms && rbd-preflight keys repair twice --yes";
    assert_eq!(steps_of(remedy["commands"][0].as_str().unwrap()), steps);
    assert!(remedy["text"].as_str().unwrap().contains("write `username vms`"), "{remedy}");
    stops_at_once(&node, vmid, "keyring-without-user");
    run_all(&node, finding(&report, "keyring-without-user"));
    node.assert_healthy(vmid);

    std::fs::copy(node.lab.keyring("poor"), node.path(KEYRING)).unwrap();
    with_cloudinit(&node, vmid, "ceph-librbd");
    let report = node.check(vmid);
    let detail = stopper(&report, "keyring-without-user");
    assert!(detail.contains("no key for client.admin; it has the key of client.poor"), "{detail}");
    let commands = &finding(&report, "keyring-without-user")["remedy"]["commands"];
    let steps = steps_of(commands[0].as_str().unwrap());
    assert!(steps.starts_with(&format!("cp --backup=numbered {KEYRING} /root/ && ")), "{steps}");
}

#[test]
fn a_keyring_that_is_not_there_is_named_by_its_file() {
    let (node, vmid) = node();
    with_cloudinit(&node, vmid, "ceph-librbd");
    std::fs::remove_file(node.path(KEYRING)).unwrap();
    let detail = stopper(&node.check(vmid), "keyring-missing");
    assert!(detail.contains("there is no /etc/pve/priv/ceph/ceph-librbd.keyring"), "{detail}");
    assert_eq!(rbd_of_pve(&node, None).status.code(), Some(13));
    stops_at_once(&node, vmid, "keyring-missing");
}

#[test]
fn only_a_key_that_the_monitors_refused_is_told_as_refused() {
    let (node, vmid) = node();
    with_cloudinit(&node, vmid, "ceph-librbd");
    let key = std::fs::read_to_string(node.lab.keyring("vms")).unwrap();
    node.write(KEYRING, &key.replace("[client.vms]", "[client.admin]"));
    let detail = stopper(&node.check(vmid), "cluster-auth-failed");
    assert!(detail.contains("the monitors reject client.admin"), "{detail}");
    stops_at_once(&node, vmid, "cluster-auth-failed");
}

/// Repeats the check until the finding contains `what`, because on a busy machine the address may
/// answer only after our timeout.
fn seen(node: &Node, vmid: u32, code: &str, what: &str) -> Value {
    let mut report = Value::Null;
    crate::common::wait_until(what, HANG, || {
        report = node.check(vmid);
        report["findings"]
            .as_array()
            .unwrap()
            .iter()
            .any(|f| f["code"] == code && f["detail"].as_str().unwrap().contains(what))
    });
    stopper(&report, code);
    report
}

#[test]
fn monitors_without_a_majority_are_named() {
    let lab = Lab::own(&["--hosts", "pve1=mon,osd pve2=mon,osd pve3=mon,osd"]);
    let (node, vmid) = node_on(lab, "ceph-librbd");
    node.assert_healthy(vmid);
    let monitor = |what: &str, host: &str| {
        succeed(tool("ceph").arg(what).arg(node.lab.directory()).args([host, "mon"]));
    };
    monitor("host-down", "pve2");
    monitor("host-down", "pve3");
    // The last monitor takes a few seconds to notice that it has lost quorum.
    seen(&node, vmid, "monitors-too-few", "1 of 3 monitors answer, but 127.0.0.1:");
    monitor("host-up", "pve2");
    crate::common::wait_until("a majority is there", HANG, || {
        node.check(vmid)["verdict"] == "ready"
    });
}

#[test]
fn a_port_where_nobody_listens_does_not_answer_and_says_why() {
    let (node, vmid) = node();
    in_haste(&node);
    monitors(&node, Some("127.0.0.1:1"));
    let report =
        seen(&node, vmid, "cluster-unreachable", "127.0.0.1:1: error 111 (Connection refused)");
    assert_eq!(finding(&report, "cluster-unreachable")["remedy"]["kind"], "wait");
    // An external storage that lists only this monitor.
    node.storage("far", "krbd 0; monhost 127.0.0.1:1");
    node.vm(vmid, &format!("scsi0: far:vm-{vmid}-disk-0,size=8M\n"));
    let report = seen(&node, vmid, "cluster-unreachable", "(monhost in storage.cfg)");
    let text = finding(&report, "cluster-unreachable")["remedy"]["text"].as_str().unwrap();
    assert!(text.contains("`monhost` names only one monitor"), "{text}");
}

#[test]
fn a_port_of_something_else_is_told_from_a_monitor() {
    let (node, vmid) = node();
    in_haste(&node);
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    std::thread::spawn(move || {
        // This thread is never joined. It ends with the process.
        for stream in other.incoming() {
            let _ = stream.map(|mut stream| stream.write_all(b"SSH-2.0-OpenSSH_9.2\r\n"));
        }
    });
    monitors(&node, Some(&format!("127.0.0.1:{port}")));
    let what = format!("127.0.0.1:{port} is not a port of Ceph");
    let report = seen(&node, vmid, "monitor-port-wrong", &what);
    assert_eq!(finding(&report, "monitor-port-wrong")["severity"], "blocker");
}

/// Returns a port that relays to the local `port`, like a port forward or a container's published
/// port.
fn forward_to(port: u16) -> u16 {
    let forward = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = forward.local_addr().unwrap().port();
    std::thread::spawn(move || {
        // This thread is never joined. It ends with the process.
        for near in forward.incoming().flatten() {
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            for (mut from, mut to) in
                [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)]
            {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    });
    near
}

#[test]
fn a_monitor_that_goes_by_another_address_is_named() {
    let (node, vmid) = node();
    in_haste(&node);
    let (v2, v1) = ports(&node.lab);
    let port = forward_to(v1);
    monitors(&node, Some(&format!("[v1:127.0.0.1:{port}]")));
    let what =
        format!("127.0.0.1:{port} leads to a Ceph daemon whose own address is 127.0.0.1:{v1}");
    let report = seen(&node, vmid, "monitor-forwarded", &what);
    assert_eq!(finding(&report, "monitor-forwarded")["severity"], "blocker");
    // With msgr2, a daemon does not send its own address, only the client address that it sees.
    node.write(CONF, &std::fs::read_to_string(node.lab.conf()).unwrap());
    monitors(&node, Some(&format!("[v2:127.0.0.1:{}]", forward_to(v2))));
    let report =
        seen(&node, vmid, "cluster-unreachable", "so something in between relays the connection");
    let text = finding(&report, "cluster-unreachable")["remedy"]["text"].as_str().unwrap();
    assert!(text.contains("configure the monitors by their own addresses"), "{text}");
}

/// A guest on a node with an MTU of 9000, connected to Ceph through a switch with a smaller MTU.
struct Behind {
    node: Node,
    vmid: u32,
    link: Link,
}

impl Behind {
    fn a_switch_that_carries(largest: &str) -> Self {
        Self::a_link(&["0", largest])
    }

    /// `words` are the arguments for `tests/lab/slow-link`.
    fn a_link(words: &[&str]) -> Self {
        let (node, vmid) = (Node::on(Link::lab()), new_vmid());
        link::image(&node.lab, &format!("rbd/vm-{vmid}-disk-0"));
        node.vm(vmid, &format!("scsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
        in_haste(&node);
        let link = Link::to(&node.lab, words);
        Self { node, vmid, link }
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let mut command = self.node.command([]);
        command.args(arguments);
        let ran = Ran::of(self.link.within(&command));
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    fn check(&self) -> Value {
        self.json(&["check", &self.vmid.to_string(), "--json"])
    }
}

#[test]
fn packets_that_are_too_large_for_the_way_are_named_and_smaller_ones_help() {
    let behind = Behind::a_switch_that_carries("1500");
    let report = behind.check();
    let detail = stopper(&report, "packets-lost");
    assert!(detail.contains("packets of 9000 bytes do not reach 10.77.0.1"), "{detail}");
    let ping = finding(&report, "packets-lost")["remedy"]["commands"][0].as_str().unwrap();
    let mut shell = Command::new("sh");
    assert_eq!(
        behind.link.within(shell.args(["-c", ping])).status().unwrap().code(),
        Some(1),
        "{ping}"
    );
    let mut smaller = Command::new("ip");
    succeed(&mut behind.link.within(smaller.args(["link", "set", "slow0", "mtu", "1500"])));
    assert_eq!(behind.check()["verdict"], "ready");
}

#[test]
fn a_closed_port_is_named_and_a_missing_route_is_not_blamed_on_the_monitor() {
    let behind = Behind::a_link(&["0"]);
    let (node, vmid) = (&behind.node, behind.vmid);
    node.write("/etc/rbd-preflight/config.yaml", "connect_timeout: 4\n");
    // 6 is TCP. `ip` knows the name only from /etc/protocols, which a minimal Debian lacks.
    let rule = "ip rule add ipproto 6 sport 3300 blackhole".split(' ');
    succeed(tool("ceph").arg("exec").arg(node.lab.directory()).args(rule));
    let wait_for = |key: &str, words: &str| {
        crate::common::wait_until(words, HANG, || {
            let report = behind.check();
            let mut findings = report["findings"].as_array().unwrap().iter();
            findings.any(|found| found[key].to_string().contains(words))
        });
    };
    let closed = "connections to 10.77.0.1:3300 (msgr2) do not get through";
    wait_for("summary", closed);
    // A client that connects with msgr1 is redirected to the monitor's msgr2 port.
    node.storage("far", "krbd 0; monhost 10.77.0.1:6789");
    node.vm(vmid, &format!("scsi0: far:vm-{vmid}-disk-0,size=8M\n"));
    wait_for("summary", closed);
    let mut route = Command::new("ip");
    succeed(&mut behind.link.within(route.args(["route", "add", "unreachable", "10.77.0.1"])));
    wait_for("remedy", "There is no route to 10.77.0.1:6789: check whether that host is on");
}

#[test]
fn a_node_without_a_route_is_told_to_ask_another_node() {
    let behind = Behind::a_link(&["0"]);
    let mut route = Command::new("ip");
    succeed(&mut behind.link.within(route.args(["route", "del", "10.77.0.0/24"])));
    let report = behind.check().to_string();
    assert!(report.contains("Run `ceph -s` on another node"), "{report}");
    assert!(!report.contains("may be slow"), "{report}");
    let lab = &behind.node.lab;
    assert!(succeed(link::beside_ceph(lab, &lab.command("ceph")).arg("-s")).contains("quorum"));
}

/// The client does not appear in the node's /proc, as if it ran on a neighboring node.
#[test]
fn a_client_behind_the_same_nat_is_not_taken_for_one_that_has_exited() {
    let behind = Behind::a_link(&["0", "--nat"]);
    let (node, image) = (&behind.node, format!("vm-{}-disk-0", behind.vmid));
    let mut addresses = Command::new("cat");
    let addresses = succeed(&mut behind.link.within(addresses.arg("/proc/net/fib_trie")));
    node.write("/proc/net/fib_trie", &addresses);
    assert_eq!(behind.check()["verdict"], "ready");
    let mut watch = node.lab.command("rbd");
    let mut watch = behind.link.within(watch.args(["watch", &image]));
    let mut client = watch.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut report = Value::Null;
    crate::common::wait_until("the client has the image open", HANG, || {
        report = behind.check();
        report["verdict"] == "refused"
    });
    client.kill().unwrap();
    client.wait().unwrap();
    let found = finding(&report, "in-use-elsewhere");
    let (detail, text) = (found["detail"].to_string(), found["remedy"]["text"].to_string());
    assert!(detail.contains("at 10.79.0.2:0/") && detail.contains("the same NAT"), "{found:#}");
    assert!(
        text.contains("it may be a running guest") && !text.contains("blocklist add"),
        "{text}"
    );
}

/// An upgrade has renamed the network interface, so /etc/network/interfaces no longer configures
/// it.
#[test]
fn a_node_that_has_lost_its_address_in_cephs_network_is_told_so() {
    let behind = Behind::a_switch_that_carries("9000");
    let conf = std::fs::read_to_string(behind.node.path(CONF)).unwrap();
    let network = "[global]\n    public_network = 10.77.0.0/24";
    behind.node.write(CONF, &conf.replacen("[global]", network, 1));
    assert_eq!(behind.check()["verdict"], "ready");
    let mut flush = Command::new("ip");
    succeed(&mut behind.link.within(flush.args(["addr", "flush", "dev", "slow0"])));
    let report = behind.check();
    stopper(&report, "cluster-unreachable");
    let summary = finding(&report, "cluster-unreachable")["summary"].as_str().unwrap();
    assert!(summary.contains("no address in Ceph's network, 10.77.0.0/24"), "{summary}");
}

/// All requests made before a start are small enough to get through, so only a running guest would
/// notice the loss.
#[test]
fn doctor_names_the_hosts_of_osds_that_large_packets_do_not_reach() {
    let behind = Behind::a_switch_that_carries("8900");
    // The OSD gets an address of its own, and the monitor only gets packets that arrive.
    let lab = &behind.node.lab;
    let address = "ip addr add 10.77.0.5/24 dev lab0".split(' ');
    succeed(tool("ceph").arg("exec").arg(lab.directory()).args(address));
    let conf = std::fs::read_to_string(lab.conf()).unwrap();
    std::fs::write(lab.conf(), conf + "\n[osd.0]\npublic_addr = 10.77.0.5\n").unwrap();
    lab.restart_osd();
    let route = "route add 10.77.0.1 dev slow0 mtu 1500".split(' ');
    succeed(&mut behind.link.within(Command::new("ip").args(route)));
    // This waits until the pool serves requests again.
    link::image(lab, "rbd/after-the-restart");
    assert_eq!(behind.check()["verdict"], "ready");
    assert_doctor_names_the_host(&behind, "10.77.0.5");
}

#[test]
fn doctor_names_the_monitors_if_the_list_of_osds_is_lost_too() {
    let behind = Behind::a_switch_that_carries("8900");
    let lab = behind.node.lab.directory();
    let ceph = |words: &[&str]| succeed(tool("ceph").arg("exec").arg(lab).arg("ceph").args(words));
    while ceph(&["osd", "dump", "--format", "json"]).len() < 9000 {
        ceph(&["osd", "create"]);
    }
    assert_doctor_names_the_host(&behind, "10.77.0.1");
}

fn assert_doctor_names_the_host(behind: &Behind, host: &str) {
    let report = behind.json(&["doctor", "--json"]);
    let checks = report["checks"].as_array().unwrap();
    let of_network = checks.iter().find(|check| check["name"] == "network:ceph-librbd");
    let check = of_network.unwrap_or_else(|| panic!("{report:#}"));
    assert_eq!(check["state"], "warn", "{check:#}");
    let detail = check["detail"].as_str().unwrap();
    assert!(detail.contains("packets of 9000 bytes") && detail.contains(host), "{detail}");
}

#[test]
fn a_protocol_that_a_monitor_does_not_speak_at_its_port_is_named() {
    let (node, vmid) = node();
    in_haste(&node);
    let (v2, v1) = ports(&node.lab);
    for (list, what) in [
        (
            format!("[v2:127.0.0.1:{v1}]"),
            format!("127.0.0.1:{v1} speaks msgr1 (v1), but the configuration asks for msgr2 (v2)"),
        ),
        (
            format!("[v1:127.0.0.1:{v2}]"),
            format!("127.0.0.1:{v2} speaks msgr2 (v2), but the configuration asks for msgr1 (v1)"),
        ),
    ] {
        node.write(CONF, &std::fs::read_to_string(node.lab.conf()).unwrap());
        monitors(&node, Some(&list));
        seen(&node, vmid, "monitor-port-wrong", &what);
    }
}

#[test]
fn a_monitor_that_hangs_was_asked_and_does_not_answer() {
    let (node, vmid) = node_on(Lab::own(&[]), "ceph-librbd");
    in_haste(&node);
    node.lab.pause("mon");
    let detail = stopper(&node.check(vmid), "cluster-unreachable");
    assert!(detail.contains("accepts the connection, but sends nothing"), "{detail}");
    node.lab.resume("mon");
}

#[test]
fn either_protocol_alone_will_do() {
    let (node, vmid) = node();
    let (v2, v1) = ports(&node.lab);
    for list in
        [format!("[v2:127.0.0.1:{v2}]"), format!("[v1:127.0.0.1:{v1}]"), format!("localhost:{v2}")]
    {
        node.write(CONF, &std::fs::read_to_string(node.lab.conf()).unwrap());
        monitors(&node, Some(&list));
        let report = node.check(vmid);
        assert_eq!(report["verdict"], "ready", "{report:#}");
        let grave = report["findings"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|f| f["severity"] != "note")
            .count();
        assert_eq!(grave, 0, "{report:#}");
    }
}

/// An external storage uses `monhost`, and its own ceph.conf if it has one.
#[test]
fn an_external_storages_own_conf_is_read_and_its_monhost_goes_before_it() {
    let (node, vmid) = node_on(Lab::shared(), "ceph-poor");
    let own = "/etc/pve/priv/ceph/ceph-poor.conf";
    let conf = std::fs::read_to_string(node.path(own)).unwrap();
    node.write(own, &format!("{conf}mon_host = mon-x.invalid\n"));
    assert_eq!(node.check(vmid)["verdict"], "ready", "monhost of storage.cfg goes before it");
    node.write(own, &format!("{conf}junk\n"));
    let detail = stopper(&node.check(vmid), "ceph-conf-invalid");
    assert!(detail.contains("/etc/pve/priv/ceph/ceph-poor.conf, line 4"), "{detail}");
    node.write(own, &conf);
    let config = std::fs::read_to_string(node.path("/etc/pve/storage.cfg")).unwrap();
    let line = config.lines().find(|line| line.contains("monhost")).unwrap();
    node.write("/etc/pve/storage.cfg", &config.replace(line, "\tmonhost mon-x.invalid"));
    let detail = stopper(&node.check(vmid), "monitor-name-unresolved");
    assert!(detail.contains("monitors: mon-x.invalid (monhost in storage.cfg)"), "{detail}");
}

/// QEMU gets a user and a ceph.conf, but no keyring as of machine version 10.0.
#[test]
fn a_key_that_only_rbd_is_told_of_is_missed_by_qemu() {
    let (node, vmid) = node_on(Lab::shared(), "ceph-poor");
    let status = |release: &str| {
        let text =
            format!("Package: pve-qemu-kvm\nStatus: install ok installed\nVersion: {release}\n\n");
        node.write("/var/lib/dpkg/status", &text);
    };
    let own = "/etc/pve/priv/ceph/ceph-poor.conf";
    let good = std::fs::read_to_string(node.path(own)).unwrap();
    let line = good.lines().find(|line| line.starts_with("keyring = ")).unwrap();
    let elsewhere = node.path("/nowhere/keyring");
    node.write(own, &good.replace(line, &format!("keyring = {}", elsewhere.display())));
    let as_qemu = || {
        let mut command = Command::new("timeout");
        command.args(["60", "rbd", "-p", "rbd", "-c"]).arg(node.path(own)).args([
            "-n",
            "client.poor",
            "-m",
        ]);
        command.arg(format!("[v2:127.0.0.1:{}]", ports(&node.lab).0)).arg("ls");
        command.env_remove("CEPH_CONF").env_remove("CEPH_ARGS").output().unwrap().status.success()
    };
    assert!(!as_qemu());
    let severity = |config: &str| {
        node.vm(vmid, &format!("scsi0: ceph-poor:vm-{vmid}-disk-0,size=8M\n{config}"));
        let report = node.check(vmid);
        let found =
            report["findings"].as_array().unwrap().iter().find(|f| f["code"] == "qemu-key-missing");
        found.map(|found| {
            let detail = found["detail"].as_str().unwrap();
            assert!(detail.contains(&elsewhere.display().to_string()), "{detail}");
            let remedy = found["remedy"]["text"].as_str().unwrap();
            assert!(
                remedy
                    .contains("in the section [client.poor] of /etc/pve/priv/ceph/ceph-poor.conf"),
                "{remedy}"
            );
            found["severity"].as_str().unwrap().to_owned()
        })
    };
    let blocker = Some("blocker".to_owned());
    status("10.0.2-4");
    assert_eq!(severity(""), blocker);
    assert_eq!(severity("machine: q35\n"), blocker);
    assert_eq!(severity("machine: pc-i440fx-9.2+pve1\n"), None);
    assert_eq!(
        severity("ostype: win11\n"),
        Some("note".to_owned()),
        "PVE goes by when it was made"
    );
    assert_eq!(severity("ostype: win11\nmachine: type=pc-q35-10.0+pve1,viommu=virtio\n"), blocker);
    status("9.2.0-7");
    assert_eq!(severity(""), None);
    status("10.0.2-4");
    node.vm(vmid, &format!("scsi0: ceph-poor:vm-{vmid}-disk-0,size=8M\n"));
    stops_at_once(&node, vmid, "qemu-key-missing");
    node.write(own, &good);
    assert!(as_qemu());
    assert_eq!(severity(""), None);
    assert_eq!(node.check(vmid)["verdict"], "ready");
}

#[test]
fn doctor_says_the_same_of_a_storage() {
    let (node, _) = node();
    monitors(&node, Some("mon-x.invalid"));
    let ran = node.run(["doctor", "--json"]);
    let told: Value =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    let check = told["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["name"] == "storage:ceph-librbd");
    let check = check.unwrap();
    assert_eq!(check["state"], "fail", "{check:#}");
    assert!(check["detail"].as_str().unwrap().contains("mon-x.invalid ("), "{check:#}");
    assert_eq!(check["remedy"], "getent ahosts mon-x.invalid");
}

/// The monitors have answered, so "the cluster does not answer" would point to the wrong daemons.
#[test]
fn osds_that_are_down_or_say_nothing_are_named() {
    let (node, vmid) = node_on(Lab::own(&[]), "ceph-librbd");
    in_haste(&node);
    node.assert_healthy(vmid);
    let ceph = |words: &[&str]| node.lab.ceph(words);
    let commands = |code| {
        let report = node.check(vmid);
        let told = finding(&report, code);
        let command = told["remedy"]["commands"][0].as_str().unwrap_or_default().to_owned();
        (told["detail"].as_str().unwrap().to_owned(), command)
    };

    node.lab.pause("osd");
    let (detail, _) = commands("osds-silent");
    assert!(detail.contains("osd.0 on ") && detail.contains("sends nothing"), "{detail}");
    let checks: Value = serde_json::from_str(&node.run(["doctor", "--json"]).stdout).unwrap();
    let mut checks = checks["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == "storage:ceph-librbd").unwrap();
    assert!(check["remedy"].to_string().contains("check --all"), "`rbd ls` would hang: {check:#}");
    node.lab.resume("osd");
    node.assert_healthy(vmid);

    ceph(&["osd", "set", "noup"]);
    ceph(&["osd", "down", "0"]);
    let (detail, command) = commands("osds-silent");
    assert!(detail.contains("1 of 1 OSDs are down: osd.0 on "), "{detail}");
    let hook = stops_after_waiting(&node, vmid);
    assert!(hook.stderr.contains("osds-silent"), "{hook:?}");
    // The printed command fixes the problem.
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    ceph(&words);
    let up = || node.check(vmid)["verdict"] == "ready";
    assert!((0..10).any(|_| up()), "{:#}", node.check(vmid));
}

/// The monitors have a separate connection mode setting, so they still answer.
#[test]
fn osds_that_offer_another_mode_than_this_node_accepts_are_named() {
    let lab = Lab::own(&[]);
    let conf = std::fs::read_to_string(lab.conf()).unwrap();
    std::fs::write(lab.conf(), conf.replace("[osd]", "[osd]\n    ms_service_mode = crc")).unwrap();
    lab.restart_osd();
    let (node, vmid) = node_on(lab, "ceph-librbd");
    in_haste(&node);
    node.assert_healthy(vmid);
    let own = std::fs::read_to_string(node.path("/etc/pve/ceph.conf")).unwrap();
    let with = |mode: &str| {
        let line = format!("[global]\n    ms_client_mode = {mode}");
        node.write("/etc/pve/ceph.conf", &own.replace("[global]", &line));
    };
    with("secure");
    let report = node.check(vmid);
    let told = finding(&report, "osds-silent");
    assert!(
        told["detail"].as_str().unwrap().contains("only accepts the mode `secure`"),
        "{told:#}"
    );
    let text = told["remedy"]["text"].as_str().unwrap();
    assert!(text.contains("`ms_client_mode = crc secure`"), "{text}");
    with("crc secure");
    node.assert_healthy(vmid);
}

fn stops_after_waiting(node: &Node, vmid: u32) -> Ran {
    let ran = node.run(["hook", &vmid.to_string(), "pre-start"]);
    assert!(ran.code == 3 && ran.stderr.contains("checking again for"), "{ran:?}");
    ran
}

#[test]
fn monitors_that_have_moved_are_told_from_a_firewall() {
    let (node, vmid) = node();
    let (v2, _) = ports(&node.lab);
    in_haste(&node);
    monitors(&node, Some(&format!("v2:127.0.0.9:{v2}")));
    let conf = std::fs::read_to_string(node.path(CONF)).unwrap();
    // A section's address at which nothing answers is as old as `mon_host`, or older.
    for (address, has_moved) in [("127.0.0.1", true), ("127.0.0.8", false)] {
        node.write(CONF, &format!("{conf}\n[mon.new]\n\tpublic_addr = v2:{address}:{v2}\n"));
        let report = node.check(vmid);
        let summary = finding(&report, "cluster-unreachable")["summary"].as_str().unwrap();
        assert_eq!(
            summary.contains("`mon_host`") && summary.contains(address),
            has_moved,
            "{report:#}"
        );
    }
}
