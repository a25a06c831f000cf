//! The work grows in step with the input, and a file beyond its limit is refused.

use crate::usage::Node;
use crate::vectors::processor_time;
use rbd_preflight::read::pve::claims::read_outlines;
use rbd_preflight::settings::Settings;
use rbd_preflight::sys::root::Root;
use rbd_preflight::tools::doctor::settings_report::SettingsReport;
use std::net::TcpListener;
use std::process::Command;

/// Counts the allocations for `doctor --settings`, which unlike its time do not depend on the load.
fn allocations(heading: &str, section: &str, sections: u32) -> u64 {
    let section = |number: u32| section.replace('N', &(1000 + number).to_string());
    let text = format!("mode: off\n{heading}:\n{}", (0..sections).map(section).collect::<String>());
    let counted = allocation_counter::measure(|| {
        let settings = Settings::parse([("settings.yaml", text.as_str())]);
        let report = SettingsReport::general(&settings, "pve1").text(None);
        assert!(report.contains(&format!("settings.yaml:{}\n", text.lines().count())), "{report}");
        assert!(settings.switched_off().is_some());
    });
    counted.count_total
}

#[test]
fn showing_the_settings_takes_linear_work() {
    for (heading, section) in [
        ("guests", "  N:\n    colour: red\n    deadline: 60\n    mode: check\n"),
        ("guests", "  N: repair\n"),
        ("storages", "  ceph-N:\n    ignore: [lock-stale]\n    mode: off\n"),
    ] {
        let [few, many] = [50, 400].map(|sections| allocations(heading, section, sections));
        assert!(many < 9 * few, "{section}: {few} for 50 sections, {many} for 400");
    }
}

/// Returns the processor time in which `start --all --onboot` finds the guests to start, on a node
/// with so many guests and tasks. The load of the machine hardly changes that.
fn seconds_to_list(guests: u32, tasks: u32) -> f64 {
    let node = Node::new();
    for vmid in 1000..1000 + guests {
        let config = format!(
            "onboot: 1\nhookscript: local:snippets/a.sh\nscsi0: local:{vmid}/vm-{vmid}-disk-0.raw\n"
        );
        node.write(&format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf"), &config);
    }
    let now = rbd_preflight::sys::time::now().as_secs();
    for task in 0..tasks {
        let upid = format!("UPID:pve1:{task:08X}:00000001:{now:08X}:vzdump::root@pam:");
        node.write(&format!("/var/log/pve/tasks/0/{upid}"), "TASK OK\n");
    }
    let output = Command::new("bash")
        .args(["-c", r#"TIMEFORMAT=%U; time "$0" start --all --onboot"#])
        .arg(env!("CARGO_BIN_EXE_rbd-preflight"))
        .env("RBD_PREFLIGHT_ROOT", node.0.path())
        .env("LC_ALL", "C")
        .output()
        .unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("there is no terminal to ask on"), "{said}");
    said.lines().last().unwrap().parse().unwrap()
}

#[test]
fn finding_the_guests_to_start_takes_linear_work() {
    let (few, many) = (seconds_to_list(250, 0), seconds_to_list(2000, 0));
    assert!(many < 20.0 * few, "{few} s for 250 guests, {many} s for 2,000");
    let (tasks, both) = (seconds_to_list(1, 5000), seconds_to_list(250, 5000));
    assert!(
        both < 5.0 * (few + tasks),
        "{few} s for guests, {tasks} s for tasks, {both} s for both"
    );
}

/// Returns the processor time that is spent on a guest with 50,000 such lines: by two looks of the
/// service at the cluster, and by the commands that read a guest of their own node.
fn seconds_for_lines(directory: &str, header: &str, line: &str) -> [f64; 2] {
    let node = Node::new();
    let lines = (0..50_000).map(|number| line.replace('N', &number.to_string()) + "\n");
    let config = format!("{header}{}", lines.collect::<String>());
    node.write(&format!("/etc/pve/nodes/pve1/{directory}/103.conf"), &config);
    let root = Root::new(node.0.path());
    let begun = processor_time();
    let [first, second] = [(); 2].map(|()| read_outlines(&root).unwrap().remove(&103).unwrap());
    assert_eq!(second.known().unwrap().new_drive(first.known().unwrap()), None);
    let of_looks = (processor_time() - begun).as_secs_f64();
    let commands = r#"TIMEFORMAT=%U; time { "$0" start --all --onboot; "$0" disks 103; }"#;
    let mut bash = Command::new("bash");
    bash.args(["-c", commands, env!("CARGO_BIN_EXE_rbd-preflight")]);
    let output = bash.env("RBD_PREFLIGHT_ROOT", node.0.path()).env("LC_ALL", "C").output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    [of_looks, said.lines().last().unwrap().parse().unwrap()]
}

#[test]
fn slots_that_cannot_exist_cost_no_more_than_other_lines() {
    let usual = seconds_for_lines("qemu-server", "", "tags: a-tag-for-vm-103-N");
    for (directory, header, line) in [
        ("qemu-server", "", "hostpciN: 01:00"),
        ("qemu-server", "", "scsiN: other:vm-103-N"),
        ("qemu-server", "[PENDING]\n", "scsiN: other:vm-103-N"),
        ("lxc", "", "mpN: other:vm-103-N,mp=/N"),
        ("lxc", "", "devN: /dev/N"),
    ] {
        let taken = seconds_for_lines(directory, header, line);
        let is_usual = taken.iter().zip(usual).all(|(taken, usual)| *taken < 3.0 * usual);
        assert!(is_usual, "{header}{line}: {taken:?} s, against {usual:?} s");
    }
}

/// Makes a sparse file of 8 GiB, and runs a command line with 2 GiB of memory. Returns its exit
/// code and all its output.
fn run_with_huge(node: &Node, file: &str, line: &str) -> (Option<i32>, String) {
    node.write(file, "");
    let file = std::fs::File::options().write(true).open(node.0.path().join(&file[1..])).unwrap();
    file.set_len(8 << 30).unwrap();
    let output = Command::new("sh")
        .args(["-c", r#"ulimit -c 0; ulimit -v 2097152; exec "$@""#, "sh"])
        .arg(env!("CARGO_BIN_EXE_rbd-preflight"))
        .args(line.split(' '))
        .env("RBD_PREFLIGHT_ROOT", node.0.path())
        .current_dir(node.0.path())
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_refused(said: &str, file: &str, mebibytes: u32) {
    let limit = format!("the limit is {mebibytes} MiB");
    assert!(said.contains(file) && said.contains(&limit), "{said}");
}

#[test]
fn a_huge_survey_is_refused_by_name_and_limit() {
    let (code, said) = run_with_huge(&Node::new(), "/huge.json", "check --survey huge.json");
    assert_refused(&said, "huge.json", 16);
    assert_eq!(code, Some(1), "{said}");
}

#[test]
fn a_huge_journal_is_refused_by_name_and_limit() {
    let (code, said) =
        run_with_huge(&Node::new(), "/var/lib/rbd-preflight/journal.jsonl", "history");
    assert_refused(&said, "journal.jsonl", 64);
    assert_eq!(code, Some(1), "{said}");
}

/// A limit of ours is no reason to refuse a start.
#[test]
fn a_huge_keyring_or_ceph_conf_is_refused_by_name_and_limit_and_stops_no_start() {
    const CONF: &str = "/etc/pve/priv/ceph/vm-pool.conf";
    let monitor = TcpListener::bind("127.0.0.1:0").unwrap();
    let storage = format!("rbd: vm-pool\n\tmonhost {}\n", monitor.local_addr().unwrap());
    for file in ["/etc/pve/priv/ceph/vm-pool.keyring", CONF] {
        let node = Node::new();
        node.write("/etc/pve/storage.cfg", &storage);
        node.write(CONF, "[global]\n");
        for line in ["check 100", "doctor", "hook 100 pre-start"] {
            let (code, said) = run_with_huge(&node, file, line);
            assert_refused(&said, file, 4);
            assert!(code.is_some(), "{line}: {said}");
            assert!(code == Some(0) || !line.starts_with("hook"), "{said}");
        }
    }
}

/// Returns what `check` prints for a VM with this config.
fn check_of(config: &str) -> String {
    let node = Node::new();
    node.write("/etc/pve/storage.cfg", "rbd: vm-pool\n\tmonhost 127.0.0.1:1\n");
    node.write("/etc/pve/nodes/pve1/qemu-server/100.conf", config);
    let mut check = Command::new(env!("CARGO_BIN_EXE_rbd-preflight"));
    check.args(["check", "100", "--verbose"]).env("RBD_PREFLIGHT_ROOT", node.0.path());
    String::from_utf8(check.output().unwrap().stdout).unwrap()
}

#[test]
fn the_first_ignored_lines_are_named_and_the_rest_are_counted() {
    for line in ["net0: x\n", "no setting\n", "nvme0: vm-pool:vm-100-disk-1\n"] {
        let said = check_of(&line.repeat(1000));
        assert!(said.contains("990 more lines") && said.lines().count() < 80, "{said}");
    }
}

#[test]
fn an_rbd_volume_under_an_unknown_key_is_noted() {
    let said = check_of(
        "nvme0: vm-pool:vm-100-disk-1,size=1G\nnvme1: size=1G,file=vm-pool:vm-100-disk-2\n\
        nvme2: local:vm-100-disk-3\nunused0: vm-pool:vm-100-disk-4\n",
    );
    let noted = [1, 2, 3, 4].map(|disk| said.contains(&format!("disk-{disk} is not checked")));
    assert_eq!(noted, [true, true, false, false], "{said}");
}
