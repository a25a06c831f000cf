"""Simulates Proxmox VE's bulk start of guests on this node, as far as the tests need it."""

import glob
import os
import signal
import subprocess
import time

import pve
import tree
from tree import Died

KINDS = {"qemu-server": "qm", "lxc": "pct"}
# A guest without an order comes last.
LAST = 1 << 32


def settings(directory, vmid):
    """Returns the main section of a guest's config, or None if the guest is not on this node."""
    text = tree.read(f"/etc/pve/nodes/{pve.node()}/{directory}/{vmid}.conf")
    lines = [] if text is None else text.split("\n[")[0].splitlines()
    return None if text is None else {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}


def without_ha():
    """Returns the guests on this node that HA does not manage."""
    vmids = []
    for directory, kind in (("qemu-server", "vm"), ("lxc", "ct")):
        place = tree.at(f"/etc/pve/nodes/{pve.node()}/{directory}")
        names = [name.removesuffix(".conf") for name in os.listdir(place)] if os.path.isdir(place) else []
        vmids += [int(vmid) for vmid in names if pve.ha_state(f"{kind}:{vmid}") in (None, "ignored")]
    return vmids


def running(directory, vmid):
    pid = (tree.read(f"/var/run/{directory}/{vmid}.pid") or "").strip()
    return bool(pid) and tree.alive(pid)


def wanted(vmids):
    """Returns (directory, tool, VMID, delay) for each `onboot` guest, grouped by start order."""
    orders = {}
    for vmid in sorted(vmids):
        for directory, tool in KINDS.items():
            conf = settings(directory, vmid)
            if conf is None or conf.get("onboot") != "1" or conf.get("template") == "1":
                continue
            startup = dict(part.split("=") for part in conf.get("startup", "").split(",") if "=" in part)
            delay = int(startup.get("up", 3 if tool == "qm" else 0))
            orders.setdefault(int(startup.get("order", LAST)), []).append((directory, tool, vmid, delay))
    return [orders[order] for order in sorted(orders)]


def remove_backup_locks():
    """Removes the locks left by interrupted backups from all guests on the node."""
    for directory in KINDS:
        place = tree.at(f"/etc/pve/nodes/{pve.node()}/{directory}")
        for name in os.listdir(place) if os.path.isdir(place) else []:
            path = f"/etc/pve/nodes/{pve.node()}/{directory}/{name}"
            text = tree.read(path, "")
            if "lock: backup\n" in text:
                pve.write(path, text.replace("lock: backup\n", ""))


def start_guest(directory, tool, vmid, delay, children):
    if running(directory, vmid):
        return
    print(f"Starting {'VM' if tool == 'qm' else 'CT'} {vmid}", flush=True)
    begun, workers = time.monotonic(), int(tree.read("/max-workers", "4"))
    children.append(subprocess.Popen([tool, "start", str(vmid)], stdin=subprocess.DEVNULL,
                                     stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    # The delay counts from the beginning of the start.
    while time.monotonic() < begun + delay or sum(child.poll() is None for child in children) >= workers:
        time.sleep(0.05)


def await_order(children: list[subprocess.Popen[bytes]]) -> None:
    """Waits for the starts of one order, and then for one more second, as Proxmox VE does.

    That second lasts for as long as ROOT/slow-bulk-start exists.
    """
    for child in children:
        child.wait()
    if children:
        time.sleep(1)
    while tree.read("/slow-bulk-start") is not None:
        time.sleep(0.2)


def start(orders):
    for guests in orders:
        children = []
        for guest in guests:
            pve.check_quorum()
            # Neither a failed start nor SIGTERM stops the bulk start.
            try:
                start_guest(*guest, children)
            except Died as died:
                print(died, flush=True)
        await_order(children)


def is_late(unit):
    """Whether the boot's pvesh holds back its last log line, as ROOT/late-last-line requests."""
    return unit == "pve-guests.service" and tree.read("/late-last-line") is not None


def log_end(worker, line):
    for log in glob.glob(tree.at(f"/var/log/pve/tasks/*/UPID:*:{worker:08X}:*:startall:*")):
        with open(log, "a", encoding="utf-8") as file:
            file.write(line)


def work(vmids, unit):
    """Runs the task's worker process."""
    def interrupt(*_):
        raise Died("received interrupt")

    signal.signal(signal.SIGTERM, interrupt)
    with pve.Task("startall", "", unit, logs_end=not is_late(unit)):
        if not tree.read("/backup-runs"):
            remove_backup_locks()
        start(wanted(vmids))


def run(vmids, unit):
    """Acts as pvesh running in the given systemd unit.

    If the worker is killed, it stays a zombie and its log gets no last line while any of the guests
    is running, because the guests have inherited the pipe that pvesh reads.
    """
    worker = os.fork()
    if worker == 0:
        try:
            work(vmids, unit)
        finally:
            os._exit(0)
    if os.waitid(os.P_PID, worker, os.WEXITED | os.WNOWAIT).si_code != os.CLD_EXITED:
        while any(running(directory, vmid) for directory in KINDS for vmid in vmids):
            time.sleep(0.2)
        log_end(worker, "TASK ERROR: got unexpected control message: \n")
    elif is_late(unit):
        pve.write("/worker-has-ended", "")
        while is_late(unit):
            time.sleep(0.2)
        log_end(worker, "TASK OK\n")
    os.waitpid(worker, 0)


def stop(upid):
    """Acts like the web interface's Stop button: SIGTERM, then SIGKILL after five seconds."""
    worker = int(upid.split(":")[2], 16)
    os.kill(worker, signal.SIGTERM)
    until = time.monotonic() + 5
    while tree.alive(worker) and time.monotonic() < until:
        time.sleep(0.05)
    if tree.alive(worker):
        os.kill(worker, signal.SIGKILL)
