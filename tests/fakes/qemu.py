"""What `qm start` gives QEMU for a VM's RBD disks, and the `rbd` commands that it runs for them.

tests/fixtures/qemu/showcmd.txt has the options of the real `qm showcmd`, and a test compares them
with these. Only SCSI disks are passed on, with the cache mode `none`.
"""

import hashlib
import json
import os
import re
import socket
import subprocess

import pve
import tree
from tree import Died

Config = dict[str, str]

# The first machine version that gets `-blockdev`, and the QEMU that the stand-in has installed.
BLOCKDEV: tuple[int, int] = (10, 0)


class Volume:
    """A volume on an RBD storage, with the options of its line in the config."""

    def __init__(self, key: str, line: str) -> None:
        self.key = key
        self.volid, *options = line.split(",")
        self.options = dict(option.split("=", 1) for option in options)
        storage, name = self.volid.split(":", 1)
        self.image = name.split("/")[-1]
        self.section = pve.storages()[storage]
        self.pool = self.section.get("pool", "rbd")
        self.namespace = self.section.get("namespace")
        self.monitors = re.split(r"[,; ]+", self.section["monhost"]) if "monhost" in self.section else []
        self.user = self.section.get("username", "admin")
        self.keyring = existing(f"/etc/pve/priv/ceph/{storage}.keyring")
        self.conf = existing(f"/etc/pve/priv/ceph/{storage}.conf") if self.monitors else tree.at("/etc/pve/ceph.conf")
        self.authentication = "cephx" if self.keyring else "none"

    def path(self) -> str:
        """Returns the name by which `-drive` and `-loadstate` open it."""
        path = "rbd:" + "/".join(filter(None, [self.pool, self.namespace, self.image]))
        if self.conf:
            path += f":conf={self.conf}"
        if self.monitors:
            monitors = ";".join(self.monitors).replace(":", "\\:")
            path += f":mon_host={monitors}:auth_supported={self.authentication}"
        if self.keyring:
            path += f":id={self.user}:keyring={self.keyring}"
        return path

    def drive(self) -> list[str]:
        options = f"file={self.path()},if=none,id=drive-{self.key}"
        if self.options.get("snapshot") == "1":
            options += ",snapshot=on"
        if self.options.get("ro") == "1":
            options += ",readonly=on"
        return ["-drive", options + ",format=raw,cache=none,aio=io_uring,detect-zeroes=on"]

    def blockdev(self) -> list[str]:
        """Unlike `-drive`, it names no keyring."""
        if self.options.get("snapshot") == "1":
            raise Died("'snapshot' option is not yet supported for '-blockdev'")
        rbd: dict[str, object] = {"driver": "rbd", "pool": self.pool, "image": self.image}
        if self.namespace:
            rbd["namespace"] = self.namespace
        if self.conf:
            rbd["conf"] = self.conf
        if self.monitors:
            rbd["server"] = [server(monitor) for monitor in self.monitors]
            rbd["auth-client-required"] = [self.authentication]
        if self.keyring:
            rbd["user"] = self.user
        name = hashlib.sha256(f"{self.key}{self.volid}".encode()).hexdigest()[:30]
        of_all = {"detect-zeroes": "on", "discard": "ignore", "read-only": self.options.get("ro") == "1"}
        below = of_all | {"cache": {"direct": True, "no-flush": False}}
        raw = below | {"driver": "raw", "node-name": f"f{name}", "file": below | rbd | {"node-name": f"e{name}"}}
        group = f"throttle-drive-{self.key}"
        top = of_all | {"driver": "throttle", "node-name": f"drive-{self.key}", "throttle-group": group, "file": raw}
        limits = {"id": group, "limits": {}, "qom-type": "throttle-group"}
        return ["-object", compact(limits), "-blockdev", compact(top)]

    def goes_by_conf(self) -> bool:
        """Whether `rbd` is left to find the authentication in the own cluster's ceph.conf."""
        is_set = re.search(r"(?m)^\s*auth_client_required *= *\S", tree.read("/etc/pve/ceph.conf", ""))
        return bool(is_set) and not self.monitors and pve.installed("libpve-storage-perl") >= (9, 1, 12)

    def rbd(self, *arguments: str) -> None:
        """Runs `rbd` with the storage's own key, and dies if it fails."""
        command = ["rbd", "-p", self.pool, "-n", f"client.{self.user}"]
        if not self.goes_by_conf():
            command += ["--auth_client_required", self.authentication]
        given = {"--namespace": self.namespace, "-c": self.conf, "-m": ",".join(self.monitors), "--keyring": self.keyring}
        for option, value in given.items():
            if value:
                command += [option, value]
        ran = subprocess.run([*command, *arguments], capture_output=True, text=True, check=False)
        if ran.returncode:
            raise Died(f"rbd error: {ran.stderr.strip().splitlines()[-1]}")


def existing(path: str) -> str | None:
    return tree.at(path) if os.path.exists(tree.at(path)) else None


def server(monitor: str) -> dict[str, str]:
    host, _, port = monitor.partition(":")
    return {"host": host, "port": port or "3300"}


def compact(value: object) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"))


def volumes(conf: Config, keys: str) -> list[Volume]:
    """Returns the volumes on RBD storages whose keys in the config match a pattern."""
    storages = pve.storages()
    found = []
    for key, line in sorted(conf.items()):
        if re.fullmatch(keys, key) and storages.get(line.split(":")[0], {}).get("type") == "rbd":
            found.append(Volume(key, line))
    return found


def has_blockdev(conf: Config) -> bool:
    machine = conf.get("runningmachine", "") if "vmstate" in conf else conf.get("machine", "")
    if pinned := re.search(r"-(\d+)\.(\d+)", machine):
        return (int(pinned[1]), int(pinned[2])) >= BLOCKDEV
    # Proxmox VE gives a Windows VM the version that it was created with, or else 5.1.
    if conf.get("ostype", "").startswith("w"):
        created = re.search(r"creation-qemu=(\d+)\.(\d+)", conf.get("meta", ""))
        return created is not None and (int(created[1]), int(created[2])) >= BLOCKDEV
    return True


def disk_options(conf: Config) -> list[str]:
    options = []
    for number, disk in enumerate(volumes(conf, r"scsi\d+")):
        device = f"scsi-hd,bus=virtioscsi{number}.0,channel=0,scsi-id=0,lun={number},drive=drive-{disk.key},id={disk.key}"
        options += ["-device", f"virtio-scsi-pci,id=virtioscsi{number}"]
        if has_blockdev(conf):
            options += [*disk.blockdev(), "-device", f"{device},device_id=drive-{disk.key},write-cache=on"]
        else:
            options += [*disk.drive(), "-device", device]
    return options


def is_real() -> bool:
    """Whether starts run a real QEMU, with the firmware of tests/lab/guest at ROOT/fakes.rom."""
    return os.path.exists(tree.at("/fakes.rom"))


def write_cloudinit(conf: Config) -> None:
    """Needs the storage's key, as Proxmox VE does before the hook, but writes nothing."""
    for volume in volumes(conf, r"(ide|sata)\d+"):
        if volume.image.endswith("-cloudinit"):
            volume.rbd("info", volume.image)


def set_cache_policy(efi_disk: Volume) -> None:
    """By its changelog, libpve-storage-perl only warns of a failure since 9.1.24."""
    try:
        efi_disk.rbd("config", "image", "set", efi_disk.image, "rbd_cache_policy", "writeback")
    except Died as error:
        if pve.installed("libpve-storage-perl") < (9, 1, 24):
            raise
        print(f"WARN: {error}")


def resume(vmid: int) -> None:
    with socket.socket(socket.AF_UNIX) as monitor:
        monitor.connect(tree.at(f"/var/run/qemu-server/{vmid}.qmp"))
        monitor.sendall(b'{"execute":"qmp_capabilities"}{"execute":"cont","id":"last"}')
        for line in monitor.makefile():
            if json.loads(line).get("id") == "last":
                return


def start(vmid: int, conf: Config, paused: bool = False) -> None:
    """Runs the steps that follow the hook. A `paused` QEMU stays in the state `prelaunch`."""
    for volume in volumes(conf, r"scsi\d+|tpmstate0"):
        if volume.key == "tpmstate0" or volume.section.get("krbd") == "1":
            volume.rbd("info", volume.image)
            raise Died("this stand-in maps no image")
    if has_blockdev(conf) and conf.get("bios") == "ovmf":
        for volume in volumes(conf, "efidisk0"):
            set_cache_policy(volume)
    # The guest has no memory to load, so the saved state is only opened.
    saved = volumes(conf, "vmstate")
    run = tree.at("/var/run/qemu-server")
    command = ["qemu-system-x86_64", "-accel", "tcg", "-m", "16", "-nodefaults", "-display", "none", "-daemonize"]
    command += ["-bios", tree.at("/fakes.rom"), "-debugcon", f"file:{tree.at(f'/run/lab-guest.{vmid}')}"]
    command += ["-chardev", f"socket,id=qmp,path={run}/{vmid}.qmp,server=on,wait=off", "-mon", "chardev=qmp,mode=control"]
    command += ["-pidfile", f"/var/run/qemu-server/{vmid}.pid", *disk_options(conf)]
    if paused:
        command.append("-S")
    for volume in saved:
        command += ["-drive", f"file={volume.path()},if=none,format=raw,readonly=on"]
    # Ceph 20.2.4 no longer knows `auth_supported`. Every release knows the option that replaces it.
    command = [word.replace(":auth_supported=", ":auth_client_required=") for word in command]
    # A VM is known by the path of its pid file, so QEMU gets the tree's /run.
    with_run = ["unshare", "--mount", "sh", "-euc", 'mount --bind "$0" /run; exec "$@"', tree.at("/run")]
    if code := subprocess.run([*with_run, *command], check=False).returncode:
        raise Died(f"start failed: QEMU exited with code {code}")
    pve.link_process(int(tree.read(f"/run/qemu-server/{vmid}.pid")))
    for volume in saved:
        volume.rbd("snap", "ls", volume.image)
