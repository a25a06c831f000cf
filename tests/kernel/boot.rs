//! A node boots after a power cut, and its Ceph comes back only after the hook's deadline. Without
//! the hook, Proxmox VE waits in `rbd map` and the guests start, so they must also start with it.

use crate::common::kernel::{KRBD, Kernel, on_the_kernel, say};
use crate::common::node::{DEFAULT, Ran};
use crate::common::wait_until;
use std::time::{Duration, Instant};

/// The process title of the task that starts all of a node's guests.
const AT_BOOT: &str = "task UPID:pve1:0000ABCD:00000001:67000000:startall::root@pam:";
/// The process title of a task that a user started manually.
const BY_HAND: &str = "task UPID:pve1:0000ABCD:00000001:67000000:qmstart:516:root@pam:";

/// What is unavailable while the node boots.
#[derive(Debug, Clone, Copy)]
enum Away {
    Cluster,
    Osds,
}

impl Away {
    fn during<T>(self, kernel: &Kernel, work: impl FnOnce() -> T) -> T {
        match self {
            Self::Cluster => kernel.without_the_cluster(work),
            Self::Osds => kernel.without_the_osd(work),
        }
    }
}

/// Cuts the power to a node with a running guest, and restarts the guest from a task titled
/// `starter`. Ceph comes back once the hook has exited and `late` has elapsed. Returns the result
/// of the whole start.
fn start_after_a_power_cut(
    kernel: &Kernel,
    away: Away,
    starter: &str,
    settings: &str,
    late: Duration,
) -> Ran {
    let node = kernel.node(1);
    let (vmid, disks) = node.guest_with(&[(KRBD, DEFAULT), (KRBD, DEFAULT)]);
    node.must("rm -rf /etc/rbd-preflight");
    assert_eq!(node.pve_start(&disks), [0, 0]);
    node.run_guest(vmid, &disks[0]);
    let config = node.must(&format!("cat /etc/pve/qemu-server/{vmid}.conf"));
    let mut begun = Instant::now();
    let start = away.during(kernel, || {
        node.crash();
        node.come_up();
        // An emulated node may need the whole deadline to read Ceph's libraries for the first time.
        node.must("rbd --version");
        node.guest(vmid, &config);
        node.put("/etc/rbd-preflight/config.yaml", settings);
        let maps: String = disks
            .iter()
            .map(|disk| {
                format!(
                    "test -b {} || {} >/dev/null || exit 9\n",
                    node.device(disk),
                    disk.rbd("map")
                )
            })
            .collect();
        node.put(
            "/run/lab-path/start",
            &format!(
                "rbd-preflight hook {vmid} pre-start\necho $? >/run/lab-path/code\n{maps}exit \
                    $(cat /run/lab-path/code)\n"
            ),
        );
        begun = Instant::now();
        let start =
            node.spawn(&format!("bash -c 'exec -a \"$0\" bash /run/lab-path/start' '{starter}'"));
        wait_until("the hook has ended", Duration::from_mins(5), || {
            node.run("test -s /run/lab-path/code").code == 0
        });
        std::thread::sleep(late.saturating_sub(begun.elapsed()));
        start
    });
    let ran = start.join().unwrap();
    say(&format!("{away:?} away: the start took {:.0} s", begun.elapsed().as_secs_f32()));
    if ran.code == 0 {
        node.assert_ready(&disks);
    }
    ran
}

const SHORT: &str = "deadline: 15\nconnect_timeout: 4\nwatcher_grace: 15\n";

fn starts_at_boot(away: Away) {
    on_the_kernel(|kernel| {
        let ran = start_after_a_power_cut(kernel, away, AT_BOOT, SHORT, Duration::ZERO);
        assert_eq!(ran.code, 0, "{ran:#?}");
        assert!(ran.stderr.contains("Proxmox VE continues with the start"), "{ran:#?}");
    });
}

#[test]
fn a_guest_starts_at_boot_though_ceph_comes_after_the_deadline() {
    starts_at_boot(Away::Cluster);
}

#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_starts_at_boot_though_the_osds_come_after_the_deadline() {
    starts_at_boot(Away::Osds);
}

/// A user who is waiting at a terminal gets an answer.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_start_by_hand_is_refused_at_the_deadline() {
    on_the_kernel(|kernel| {
        let ran = start_after_a_power_cut(kernel, Away::Cluster, BY_HAND, SHORT, Duration::ZERO);
        assert_eq!(ran.code, 3, "{ran:#?}");
        assert!(ran.stderr.contains("cluster-unreachable"), "{ran:#?}");
    });
}

/// Uses the default settings.
#[test]
#[ignore = "nightly: tests/run kernel"]
fn a_guest_starts_at_boot_though_ceph_comes_200_s_late() {
    on_the_kernel(|kernel| {
        for away in [Away::Cluster, Away::Osds] {
            let ran = start_after_a_power_cut(kernel, away, AT_BOOT, "", Duration::from_secs(200));
            assert_eq!(ran.code, 0, "{away:?}: {ran:#?}");
        }
    });
}
