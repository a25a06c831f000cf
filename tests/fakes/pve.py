"""The code shared by the fake qm, pct, pvesh and ha-manager.

The fakes work on the tree at RBD_PREFLIGHT_ROOT. They are based on the behaviour of Proxmox VE 9
(its output, locks and exit codes), not on its code. README.md lists what was compared with the real
programs.
"""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import time

from tree import Died, at, log, read

OF_9_2: dict[str, tuple[int, ...]] = {
    "libpve-storage-perl": (9, 1, 7),
    "libpve-guest-common-perl": (6, 0, 2),
    "pve-container": (6, 1, 10),
    "qemu-server": (9, 2, 6),
}


def write(path, text):
    """Writes a new file and renames it over the old one, like PVE::Tools::file_set_contents.

    Without quorum, pmxcfs refuses all writes.
    """
    if path.startswith("/etc/pve/") and not has_quorum():
        raise Died(f"unable to open file '{path}.tmp.{os.getpid()}' - Permission denied", code=2)
    os.makedirs(os.path.dirname(at(path)), exist_ok=True)
    new = at(f"{path}.tmp.{os.getpid()}")
    with open(new, "w", encoding="utf-8", errors="surrogateescape") as file:
        file.write(text)
    os.rename(new, at(path))


def has_quorum():
    """Checks the owner's write bit on /etc/pve/local, like PVE::Cluster::check_cfs_quorum.

    pmxcfs clears that bit when quorum is lost. In most tests the path is a symlink, whose mode
    cannot be changed, so `.members` is checked too.
    """
    members = json.loads(read("/etc/pve/.members", "{}"))
    by_members = members.get("cluster", {}).get("quorate", 1) == 1
    return by_members and bool(os.lstat(at("/etc/pve/local")).st_mode & 0o200)


def check_quorum():
    if not has_quorum():
        raise Died("cluster not ready - no quorum?", code=2)


def node():
    """Returns the node's name, from the symlink /etc/pve/local.

    If a test has replaced the link with a directory to change its mode, returns the hostname.
    """
    local = at("/etc/pve/local")
    return os.path.basename(os.readlink(local)) if os.path.islink(local) else os.uname().nodename.split(".")[0]


def storages():
    """Parses storage.cfg into a map from storage ID to properties, including `type`."""
    found, section = {}, None
    for line in read("/etc/pve/storage.cfg", "").splitlines():
        words = line.split(None, 1)
        if not words:
            section = None
        elif section is None:
            section = found.setdefault(words[1], {"type": words[0].rstrip(":")})
        else:
            section[words[0]] = words[1] if len(words) > 1 else "1"
    found.setdefault("local", {"type": "dir", "path": "/var/lib/vz", "content": "snippets"})
    return found


def directory(storage, content, usual, tree=""):
    section = storages().get(storage)
    if section is None:
        raise Died(f"storage '{storage}' does not exist")
    overrides = dict(part.split("=", 1) for part in section.get("content-dirs", "").split(",") if "=" in part)
    return at(f"{tree}{section['path']}/{overrides.get(content, usual)}")


def snippet_directory(storage, tree=""):
    return directory(storage, "snippets", "snippets", tree)


def installed(package: str) -> tuple[int, ...]:
    """Returns a package's version, which is that of Proxmox VE 9.2 unless a test sets it."""
    found = re.search(rf"Package: {package}\nVersion: (\S+)", read("/var/lib/dpkg/status", ""))
    return tuple(map(int, found[1].split("."))) if found else OF_9_2[package]


def activate_storage(storage: str) -> None:
    """Refuses a storage that is off, and mounts a share. Its server has ROOT/fakes.shares/STORAGE."""
    section = storages()[storage]
    if section.get("disable", "0") != "0":
        raise Died(f"storage '{storage}' is disabled")
    if node() not in section.get("nodes", node()).split(","):
        raise Died(f"storage '{storage}' is not available on node '{node()}'")
    mounts = read("/proc/self/mountinfo", "")
    if section["type"] not in ("nfs", "cifs", "cephfs") or f" {section['path']} " in mounts:
        return
    if not os.path.isdir(at(f"/fakes.shares/{storage}")):
        raise Died(f"storage '{storage}' is not online")
    shutil.copytree(at(f"/fakes.shares/{storage}"), at(section["path"]), dirs_exist_ok=True)
    write("/proc/self/mountinfo", f"{mounts}90 22 0:90 / {section['path']} rw - nfs4 server:/export rw\n")


def check_hookscript(volid):
    storage, name = volid.split(":", 1)
    if not name.startswith("snippets/"):
        raise Died(f"'{volid}' is not in the snippets directory")
    path = os.path.join(snippet_directory(storage), name[len("snippets/"):])
    if installed("libpve-guest-common-perl") >= (6, 0, 7):
        activate_storage(storage)
    if not os.path.isfile(path):
        raise Died(f"script '{volid}' does not exist")
    if not os.stat(path).st_mode & 0o111:
        raise Died(f"script '{volid}' is not executable")
    return path


def check_cicustom(conf, vmid):
    """Requires the `cicustom` snippets if the VM has a cloud-init image.

    PVE::QemuServer::Cloudinit reads them when it writes the image.
    """
    image = any(f"vm-{vmid}-cloudinit" in value for key, value in conf.items() if key != "cicustom")
    for part in filter(None, conf.get("cicustom", "").split(",") if image else []):
        volid = part.split("=", 1)[1]
        storage, name = volid.split(":", 1)
        if not os.path.exists(os.path.join(snippet_directory(storage), name[len("snippets/"):])):
            raise Died(f"volume '{volid}' does not exist")


def check_storages_enabled(conf: dict[str, str], known: dict[str, dict[str, str]]) -> None:
    """Like PVE::Storage::activate_storage, with storage.cfg as it was before the hookscript."""
    for key, value in conf.items():
        storage = value.partition(":")[0]
        is_disk = key.rstrip("0123456789") in ("scsi", "virtio", "sata", "ide")
        if is_disk and known.get(storage, {}).get("disable", "0") != "0":
            raise Died(f"storage '{storage}' is disabled")


def activate_isos(conf):
    """Requires the VM's ISO images to exist, like PVE::Storage::Plugin::activate_volume."""
    for value in conf.values():
        volid = value.split(",")[0]
        storage, _, name = volid.partition(":iso/")
        if name and not os.path.exists(os.path.join(directory(storage, "iso", "template/iso"), name)):
            raise Died(f"volume '{volid}' does not exist")


def exec_hookscript(conf, vmid, phase, stop_on_error=False, by_lxc=False):
    """Runs the hookscript with an empty stdin.

    Reads stdout and stderr until every process that inherited them has closed them. With
    `by_lxc`, it runs outside the task, and its output goes to ROOT/lxc.log instead of the task's log.
    """
    if "hookscript" not in conf:
        return
    log(f"hook {vmid} {phase} begins")
    try:
        path = check_hookscript(conf["hookscript"])
        command = [path, str(vmid), phase]
        env = dict(os.environ, LC_ALL="C", LVM_SUPPRESS_FD_WARNINGS="1")
        sys.stdout.flush()
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=env,
                                 start_new_session=by_lxc)
        out, err = child.communicate(b"")
        if by_lxc:
            write("/lxc.log", (out + err).decode(errors="surrogateescape"))
            return
        emit(out, sys.stdout)
        emit(err, sys.stderr)
        code = child.returncode
        if code:
            how = f"got signal {-code}" if code < 0 else f"exit code {code}"
            raise Died(f"command '{' '.join(command)}' failed: {how}")
    except (Died, OSError) as error:
        message = f"hookscript error for {vmid} on {phase}: {error}"
        if stop_on_error:
            raise Died(message) from error
        print(message, file=sys.stderr)
    finally:
        log(f"hook {vmid} {phase} ends")


def emit(output, stream):
    stream.buffer.write(output)
    stream.flush()


# The columns Flags, Type and St of /proc/net/unix.
LISTENING, CONNECTED = "00010000 0001 01", "00000000 0001 03"


def command_socket(vmid: int) -> str:
    return f"@/var/lib/lxc/{vmid}/command\n"


def has_command_socket(vmid: int) -> bool:
    """Whether Proxmox VE takes the container for running, like PVE::LXC::check_running."""
    return command_socket(vmid) in read("/proc/net/unix", "")


def set_command_sockets(vmid: int, states: tuple[str, ...]) -> None:
    """Lists the sockets of a container's monitor in the tree's /proc, unless that is a real one."""
    if os.path.islink(at("/proc/net")):
        return
    with Lock("/proc/net/unix.lock"):
        lines = read("/proc/net/unix", "").splitlines(keepends=True)
        lines = [line for line in lines if not line.endswith(command_socket(vmid))]
        lines += [f"0000000000000000: 00000002 00000000 {state} 4711 {command_socket(vmid)}" for state in states]
        write("/proc/net/unix", "".join(lines))


class Lock:
    """The config lock: an exclusive flock with a timeout of 10 s."""

    def __init__(self, path, patience=10):
        self.path, self.patience = path, patience

    def __enter__(self):
        os.makedirs(os.path.dirname(at(self.path)), exist_ok=True)
        self.file = open(at(self.path), "a")
        until, told = time.monotonic() + self.patience, False
        while True:
            try:
                fcntl.flock(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if not told:
                    told = True
                    print("trying to acquire lock...", file=sys.stderr, flush=True)
                if time.monotonic() > until:
                    raise Died(f"can't lock file '{self.path}' - got timeout") from None
                time.sleep(0.05)
            else:
                if told:
                    print(" OK", file=sys.stderr)
                return self

    def __exit__(self, *_):
        self.file.close()


class Task:
    """A worker's task log, which ends with TASK OK or TASK ERROR.

    Its path is /var/log/pve/tasks/<last digit of the start time>/UPID…

    A worker's stdout and stderr are merged (fork_worker). Everything that the worker, its
    hookscript and QEMU print goes to the log, and to the stdout of the program that follows the
    task. A fatal error is the exception: the program itself prints it to stderr.
    """

    def __init__(self, kind, vmid, unit=None, logs_end=True):
        self.unit, self.logs_end = unit, logs_end
        now = f"{int(time.time()):08X}"
        with open("/proc/self/stat", encoding="utf-8") as stat:
            begun = int(stat.read().rpartition(")")[2].split()[19])
        upid = f"UPID:{node()}:{os.getpid():08X}:{begun:08X}:{now}:{kind}:{vmid}:root@pam:"
        self.path = f"/var/log/pve/tasks/{now[7]}/{upid}"

    def __enter__(self):
        os.makedirs(os.path.dirname(at(self.path)), exist_ok=True)
        # A worker leads its process group, by which a hookscript finds its task.
        if os.getpgrp() != os.getpid():
            os.setpgid(0, 0)
        link_process(os.getpid(), f"task {os.path.basename(self.path)}", self.unit or "pvedaemon.service")
        sys.stdout.flush()
        self.saved = [os.dup(1), os.dup(2)]
        self.tee = subprocess.Popen(["tee", "-a", at(self.path)], stdin=subprocess.PIPE, stdout=self.saved[0])
        for fd in (1, 2):
            os.dup2(self.tee.stdin.fileno(), fd)
        self.tee.stdin.close()
        return self

    def __exit__(self, _type, error, _trace):
        sys.stdout.flush()
        sys.stderr.flush()
        for fd, saved in zip((1, 2), self.saved):
            os.dup2(saved, fd)
            os.close(saved)
        self.tee.wait()
        if not self.logs_end:
            return
        with open(at(self.path), "a", encoding="utf-8") as file:
            file.write("TASK OK\n" if error is None else f"TASK ERROR: {error}\n")


def link_process(pid, title=None, unit=None):
    """Makes a process visible in the test tree's /proc. With a real /proc, it does nothing.

    A task's worker has its UPID as its title, which the hook looks for among its ancestors. It also
    belongs to a unit's cgroup.
    """
    os.makedirs(at("/proc"), exist_ok=True)
    if os.path.lexists(at(f"/proc/{pid}")):
        return
    if title is None:
        os.symlink(f"/proc/{pid}", at(f"/proc/{pid}"))
        return
    write(f"/proc/{pid}/cmdline", title)
    write(f"/proc/{pid}/cgroup", f"0::/system.slice/{unit}\n")
    os.symlink(f"/proc/{pid}/stat", at(f"/proc/{pid}/stat"))


def ha_state(sid):
    """Returns the requested HA state.

    Returns None if HA does not manage the guest, or is disarmed in `ignore` mode.
    """
    if manager_status().get("disarm", {}).get("mode") == "ignore":
        return None
    section = state = None
    for line in read("/etc/pve/ha/resources.cfg", "").splitlines():
        words = line.split()
        if words and not line[0].isspace():
            section = f"{words[0].rstrip(':')}:{words[1]}"
            state = "started" if section == sid else state
        elif section == sid and words[:1] == ["state"]:
            state = words[1]
    return state


def manager_status():
    return json.loads(read("/etc/pve/ha/manager_status", "{}"))
