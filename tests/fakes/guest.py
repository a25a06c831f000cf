"""The code shared by the fake qm and pct, which are nearly identical."""

import hashlib
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import uuid

import pve
import qemu
import tree
from tree import Died

# The keys of a container that tests use, without their numbers.
CONTAINER_KEYS = ("arch", "cores", "dev", "features", "hookscript", "hostname", "lock", "memory", "meta", "mp", "net",
                  "onboot", "ostype", "parent", "rootfs", "startup", "swap", "template", "unprivileged", "unused")


def is_passed_to_lxc(key: str) -> bool:
    """Knows a few of the `lxc.` keys that a container's parser keeps."""
    if key == "lxc.init.uid":
        return pve.installed("pve-container") >= (6, 1, 0)
    whole = ("lxc.apparmor.profile", "lxc.cap.drop", "lxc.hook.start", "lxc.idmap", "lxc.mount.entry")
    return key in whole or key.startswith("lxc.cgroup2.")


class Tool:
    def __init__(self, directory, lock, kind, ha):
        self.directory, self.lock_path, self.kind, self.ha = directory, lock, kind, ha
        # The one `lock:` with which the guest still starts.
        self.harmless_lock = "suspended" if kind == "qm" else "mounted"

    def file(self, vmid):
        return f"/etc/pve/nodes/{pve.node()}/{self.directory}/{vmid}.conf"

    def load(self, vmid):
        """Returns the main section's notes, settings and raw lines, and the other sections'
        text.
        """
        text = tree.read(self.file(vmid))
        if text is None:
            raise Died(f"Configuration file 'nodes/{pve.node()}/{self.directory}/{vmid}.conf' does not exist")
        main, header, others = text.partition("\n[") if not text.startswith("[") else ("", "[", text[1:])
        notes, conf, raw = [], {}, []
        for line in main.splitlines():
            key, colon, value = line.partition(":")
            if line.startswith("#"):
                notes.append(line)
            elif self.kind == "pct" and (of_lxc := re.fullmatch(r"(lxc\.[\w.-]+) *[:=] *(.*)", line)):
                raw += [f"{of_lxc[1]}: {of_lxc[2]}"] if is_passed_to_lxc(of_lxc[1]) else []
            elif colon and re.fullmatch(r"[a-z][a-z_-]*\d*", key) and not self.is_dropped(key, value.strip()):
                conf[key] = value.strip()
        return notes, conf, raw, header.lstrip("\n") + others

    def is_dropped(self, key: str, value: str) -> bool:
        """Knows a few of the invalid values that a VM's parser drops. A container's keeps them."""
        ends_in_snapstate = value.endswith(("snapstate: prepare", "snapstate: delete"))
        if self.kind == "pct":
            is_unknown = key.rstrip("0123456789") not in CONTAINER_KEYS
            return ends_in_snapstate or (is_unknown and pve.installed("pve-container") >= (6, 1, 20))
        is_wrong_display = key == "vga" and value not in ("std", "serial0")
        is_swallowed = ends_in_snapstate and pve.installed("qemu-server") < (9, 2, 16)
        return is_wrong_display or is_swallowed or bool(re.search(r",size=\d+[kmgt]\b", value))

    def save(self, vmid, notes, conf, raw, others):
        """Writes a config as Proxmox VE does: notes, sorted settings, then the other sections."""
        lines = notes + [f"{key}: {conf[key]}" for key in sorted(conf)] + raw
        main = "".join(line + "\n" for line in lines)
        pve.write(self.file(vmid), main + ("\n" + others if others else ""))

    def lock(self, vmid):
        return pve.Lock(self.lock_path.format(vmid))

    def set(self, vmid, arguments):
        options = dict(zip(arguments[::2], arguments[1::2]))
        script, delete = options.pop("--hookscript", None), options.pop("--delete", None)
        digest = options.pop("--digest", None)
        disks = {key[2:]: value for key, value in options.items() if re.fullmatch(r"--(scsi|virtio|sata|ide)\d+|--boot", key)}
        if len(disks) < len(options) or len(arguments) % 2 or (script, delete, disks) == (None, None, {}):
            raise Died(f"this stand-in knows only --hookscript VOLID, --delete hookscript and disks: {arguments}")
        if script is not None:
            pve.check_hookscript(script)
        with self.lock(vmid):
            notes, conf, raw, others = self.load(vmid)
            if digest not in (None, hashlib.sha1(tree.read(self.file(vmid)).encode()).hexdigest()):
                raise Died("detected modified configuration - file changed by other user? Try again.")
            self.check_lock(conf)
            for key, line in disks.items():
                print(f"update VM {vmid}: -{key} {line}")
                # If the disk has a pending change, it stays pending and gets the new value.
                if line in (conf.get(f"unused{number}") for number in range(256)):
                    conf = {name: value for name, value in conf.items() if value != line}
                others, pending = re.subn(rf"(?m)(?<=^\[PENDING\]\n){key}: .*", f"{key}: {line}", others)
                conf[key] = conf[key] if pending else line
            if script is not None:
                conf["hookscript"] = script
                if self.kind == "qm":
                    print(f"update VM {vmid}: -hookscript {script}")
            elif delete is not None:
                conf.pop(delete, None)
                if self.kind == "qm":
                    print(f"update VM {vmid}: -delete {delete}")
            self.save(vmid, notes, conf, raw, others)

    def check_lock(self, conf):
        if "lock" in conf:
            raise Died(f"{'VM' if self.kind == 'qm' else 'CT'} is locked ({conf['lock']})")

    def unlock(self, vmid):
        """Removes `lock:` from the config, whatever its value, and does nothing else."""
        notes, conf, raw, others = self.load(vmid)
        conf.pop("lock", None)
        self.save(vmid, notes, conf, raw, others)

    def unmount(self, vmid):
        """`pct unmount`, which only accepts a container mounted by `pct mount`."""
        notes, conf, raw, others = self.load(vmid)
        if self.kind != "pct" or conf.get("lock") != "mounted":
            raise Died("no lock found trying to remove 'mounted'  lock")
        del conf["lock"]
        self.save(vmid, notes, conf, raw, others)

    def config(self, vmid):
        for key, value in sorted(self.load(vmid)[1].items()):
            print(f"{key}: {value}")

    def pid_file(self, vmid):
        return f"/var/run/{self.directory}/{vmid}.pid"

    def pid(self, vmid):
        text = tree.read(self.pid_file(vmid), "")
        return int(text) if text and tree.alive(text.strip()) else None

    def status(self, vmid):
        self.load(vmid)
        print(f"status: {'running' if self.pid(vmid) else 'stopped'}")

    def start(self, vmid):
        pve.check_quorum()
        state = pve.ha_state(f"{self.ha}:{vmid}")
        if state not in (None, "ignored") and "FAKE_HA" not in os.environ:
            print(f"Requesting HA start for {'VM' if self.kind == 'qm' else 'CT'} {vmid}", flush=True)
            subprocess.run(["ha-manager", "set", f"{self.ha}:{vmid}", "--state", "started"], check=True)
            return
        if self.kind == "pct" and pve.has_command_socket(vmid):
            raise Died(f"CT {vmid} already running")
        with pve.Task(f"{'qm' if self.kind == 'qm' else 'vz'}start", vmid), self.lock(vmid):
            conf = self.load(vmid)[1]
            if conf.get("template") == "1":
                raise Died("you can't start a vm if it's a template")
            if self.kind == "qm" and conf.get("lock") == "backup" and self.pid(vmid):
                qemu.resume(vmid)
                return
            if conf.get("lock") != self.harmless_lock:
                self.check_lock(conf)
            if self.pid(vmid):
                raise Died(f"{'VM' if self.kind == 'qm' else 'CT'} {vmid} already running")
            if self.kind == "qm":
                os.environ["PVE_MIGRATED_FROM"] = ""
            if conf.get("lock") != "suspended" and "vmstate" not in conf:
                conf = self.apply_pending(vmid)
            # A container's volumes are activated before its hookscript is called, a VM's after.
            early = self.kind == "pct"
            if early:
                self.activate(vmid)
            pve.check_cicustom(conf, vmid)
            if qemu.is_real():
                qemu.write_cloudinit(conf)
            storages = pve.storages()
            pve.exec_hookscript(conf, vmid, "pre-start", stop_on_error=True)
            if not early:
                pve.check_storages_enabled(conf, storages)
                pve.activate_isos(conf)
                self.activate(vmid)
            self.launch(vmid, conf)
            # A resume from hibernation ends the lock.
            if conf.get("lock") == "suspended":
                self.unlock(vmid)
            pve.exec_hookscript(conf, vmid, "post-start")

    def apply_pending(self, vmid: int) -> dict[str, str]:
        """Moves the pending changes into the main section, and returns its settings."""
        notes, conf, raw, others = self.load(vmid)
        pending = re.search(r"(?ms)^\[(?:PENDING|pve:pending)\]\n(.*?)(?=^\[|\Z)", others)
        if pending:
            conf |= dict(re.findall(r"(?m)^([\w-]+): *(.*)", pending[1]))
            for key in conf.pop("delete", "").split(","):
                conf.pop(key.lstrip("!"), None)
            self.save(vmid, notes, conf, raw, others.replace(pending[0], ""))
        return conf

    def activate(self, vmid):
        """Simulates a failure to activate the volumes, or of a later step of the start.

        The first line of ROOT/fakes.fail/VMID is the number of times to fail, and the rest is the
        error message. Any text before a `---` line is printed first, like QEMU's own output.
        """
        often, _, message = tree.read(f"/fakes.fail/{vmid}", "0").partition("\n")
        if int(often) > 0:
            pve.write(f"/fakes.fail/{vmid}", f"{int(often) - 1}\n{message}")
            printed, dies, words = message.partition("---\n")
            if dies:
                print(printed, end="", flush=True)
            raise Died((words if dies else message).strip())

    def showcmd(self, vmid: int) -> None:
        print(shlex.join(["/usr/bin/kvm", "-id", str(vmid), *qemu.disk_options(self.load(vmid)[1])]))

    def launch(self, vmid: int, conf: dict[str, str]) -> None:
        """Runs a real QEMU, ROOT/fakes.qemu/VMID if that starts one, or else a process that sleeps."""
        if qemu.is_real():
            qemu.start(vmid, conf)
            return
        if os.path.exists(script := tree.at(f"/fakes.qemu/{vmid}")):
            if code := subprocess.run([script], check=False).returncode:
                raise Died(f"start failed: QEMU exited with code {code}")
            pve.link_process(self.pid(vmid))
            return
        dummy = [sys.executable, "-c", "import time; time.sleep(600)", "-id", str(vmid)]
        quiet = subprocess.DEVNULL
        child = subprocess.Popen(dummy, stdin=quiet, stdout=quiet, stderr=quiet, start_new_session=True)
        pve.write(self.pid_file(vmid), f"{child.pid}\n")
        pve.link_process(child.pid)
        self.set_sockets(vmid, pve.LISTENING)
        # With ROOT/fakes.hang/VMID, this one start times out, and leaves its QEMU behind.
        if os.path.exists(hang := tree.at(f"/fakes.hang/{vmid}")):
            os.unlink(hang)
            raise Died(f"start failed: command '/usr/bin/kvm -id {vmid}' failed: got timeout")

    def set_sockets(self, vmid: int, *states: str) -> None:
        if self.kind == "pct":
            pve.set_command_sockets(vmid, states)

    def stop(self, vmid):
        if self.kind == "pct" and not self.pid(vmid):
            raise Died(f"CT {vmid} not running")
        with pve.Task(f"{'qm' if self.kind == 'qm' else 'vz'}stop", vmid), self.lock(vmid):
            conf, pid = self.load(vmid)[1], self.pid(vmid)
            if pid is None:
                return
            if (self.kind, conf.get("lock")) != ("pct", "mounted"):
                self.check_lock(conf)
            self.set_sockets(vmid, pve.LISTENING, pve.CONNECTED)
            pve.exec_hookscript(conf, vmid, "pre-stop")
            os.kill(pid, signal.SIGKILL)
            while tree.alive(pid):
                time.sleep(0.02)
            os.unlink(tree.at(self.pid_file(vmid)))
            if os.path.islink(tree.at(f"/proc/{pid}")):
                os.unlink(tree.at(f"/proc/{pid}"))
            # The connections of this task and of lxc-stop last until the hook has ended.
            self.set_sockets(vmid, pve.CONNECTED, pve.CONNECTED)
            pve.exec_hookscript(self.apply_pending(vmid), vmid, "post-stop", by_lxc=self.kind == "pct")
            self.set_sockets(vmid)

    def destroy(self, vmid):
        """Deletes the config. Like Proxmox VE, it leaves files that it does not know about."""
        self.load(vmid)
        os.unlink(tree.at(self.file(vmid)))

    def clone(self, vmid, new):
        """Copies the config with its hookscript, but without snapshots. A VM gets a new UUID."""
        notes, conf, raw, _ = self.load(vmid)
        conf = {key: value for key, value in conf.items() if key not in ("lock", "parent", "template")}
        if self.kind == "qm":
            conf["smbios1"] = f"uuid={uuid.uuid4()}"
        self.save(new, notes, conf, raw, "")

    def snapshot(self, vmid, name):
        """Adds a section with a timestamp and all current settings, including the hookscript."""
        notes, conf, raw, others = self.load(vmid)
        section = {key: conf[key] for key in conf if key != "lock"} | {"snaptime": int(time.time())}
        copied = "".join(f"{key}: {section[key]}\n" for key in sorted(section))
        self.save(vmid, notes, conf | {"parent": name}, raw, f"[{name}]\n{copied}" + ("\n" + others if others else ""))

    def rollback(self, vmid, name):
        """Replaces the guest's settings with the snapshot's."""
        notes, _, raw, others = self.load(vmid)
        section = others.split(f"[{name}]\n", 1)[1].split("\n[", 1)[0]
        lines = (line.partition(":") for line in section.splitlines())
        conf = {key: value.strip() for key, colon, value in lines if colon and key != "snaptime"}
        self.save(vmid, notes, conf | {"parent": name}, raw, others)

    def delsnapshot(self, vmid, name):
        """Removes the snapshot's section, even if it was left half created or half deleted."""
        notes, conf, raw, others = self.load(vmid)
        sections = re.split(r"(?m)^(?=\[)", others)
        self.save(vmid, notes, conf, raw, "".join(part for part in sections if not part.startswith(f"[{name}]")))

    def run(self, arguments):
        command, vmid, rest = arguments[0], int(arguments[1]), arguments[2:]
        if command == "set":
            self.set(vmid, rest)
        elif command in ("config", "status", "start", "stop", "destroy", "unlock", "unmount", "showcmd") and not rest:
            getattr(self, command)(vmid)
        elif command in ("snapshot", "rollback") and len(rest) == 1:
            getattr(self, command)(vmid, rest[0])
        elif command == "delsnapshot" and rest[1:] in ([], ["--force"]):
            self.delsnapshot(vmid, rest[0])
        elif command == "clone" and len(rest) == 1:
            self.clone(vmid, int(rest[0]))
        else:
            raise Died(f"this stand-in does not know: {arguments}")
