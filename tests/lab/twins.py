#!/usr/bin/python3
"""twins.py PROGRAM CONF VMID SEED

Plays one life of two equal disks. PROGRAM, the real rbd-preflight, only ever sees one of them, the
disk of guest VMID on the node at $RBD_PREFLIGHT_ROOT. A model says what the image, each snapshot
and each clone must hold. Whatever the untouched twin gets right, the other must get right too,
except for what safety rule 16 names: two faults that librbd has with every valid object map (`copy`
and `rolled_back`), and a rollback after a rebuild by hand, if a run was cut off or `undo` has turned
the maps off (`start`).

Prints each step, and exits with 1 at the first difference. tests/ceph/twins.rs runs it.
"""

import contextlib
import json
import os
import random
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import rados
import rbd

# The changes that write or remove an object map, by their names in the journal.
CHANGES_OF_MAPS: set[str] = {"disable-features", "enable-features", "rebuild-object-map"}
ORDER: int = 16
OBJECT: int = 1 << ORDER
STEPS: int = 22
LAYERING: int = rbd.RBD_FEATURE_LAYERING | rbd.RBD_FEATURE_DEEP_FLATTEN
LOCK: int = rbd.RBD_FEATURE_EXCLUSIVE_LOCK
MAPS: int = rbd.RBD_FEATURE_OBJECT_MAP | rbd.RBD_FEATURE_FAST_DIFF
JOURNALING: int = rbd.RBD_FEATURE_JOURNALING
# Proxmox VE's default is no cache either. The rest saves processor time.
LEAN: dict[str, str] = {"rbd_cache": "false", "debug_rbd": "0/0", "debug_rados": "0/0", "ms_async_op_threads": "1"}

# A range of a diff, with its data, or None if it is a hole.
Extent = tuple[int, int, bytes | None]


class DifferenceError(Exception):
    pass


class ExcusedError(Exception):
    """Ends a life in a state that the safety rules excuse."""


def resized(data: bytes, size: int) -> bytes:
    return data[:size].ljust(size, b"\0")


def patched(data: bytes, extents: list[Extent]) -> bytes:
    result = bytearray(data)
    for offset, length, part in extents:
        result[offset : offset + length] = part or bytes(length)
    return bytes(result[: len(data)])


def parse_diff(stream: bytes) -> list[Extent]:
    """Reads the format "rbd diff v1"."""
    extents: list[Extent] = []
    at = stream.index(b"\n") + 1
    while (tag := stream[at : at + 1]) != b"e":
        at += 1
        if tag in b"ft":
            at += 4 + struct.unpack_from("<I", stream, at)[0]
        elif tag == b"s":
            at += 8
        else:
            offset, length = struct.unpack_from("<QQ", stream, at)
            at += 16
            extents.append((offset, length, stream[at : at + length] if tag == b"w" else None))
            at += length if tag == b"w" else 0
    return extents


class Disk:
    """One of the twins, and the ways in which programs read it."""

    def __init__(self, conf: str, pool: rados.Ioctx, name: str) -> None:
        self.conf, self.pool, self.name = conf, pool, name
        self.opened: dict[str | None, rbd.Image] = {}
        # These are never closed. librbd can abort the process if a snapshot or a clone is closed
        # right after it was opened read-only (see `OPEN_FOR` in src/read/ceph/ffi.rs).
        self.forgotten: list[rbd.Image] = []
        # The image's snapshot for each snapshot of its group. librbd finds those only by ID.
        self.group_ids: dict[str, int] = {}

    @contextlib.contextmanager
    def open(self, suffix: str = "") -> Iterator[rbd.Image]:
        """A client uses the object map only while it owns the lock."""
        with rbd.Image(self.pool, self.name + suffix) as image:
            if image.features() & LOCK:
                image.lock_acquire(rbd.RBD_LOCK_MODE_EXCLUSIVE)
            yield image

    def peek(self, snapshot: str | None = None) -> rbd.Image:
        """Opens the image read-only, which needs no watch, and reuses it until `forget`."""
        if snapshot in self.opened:
            return self.opened[snapshot]
        if snapshot in self.group_ids:
            image = rbd.Image(self.pool, self.name, read_only=True)
            image.set_snap_by_id(self.group_ids[snapshot])
        else:
            image = rbd.Image(self.pool, self.name, snapshot=snapshot, read_only=True)
        self.opened[snapshot] = image
        return image

    def group(self) -> rbd.Group:
        return rbd.Group(self.pool, self.name + "-group")

    def forget(self) -> None:
        """A client that only reads does not learn of changes."""
        self.forgotten += self.opened.values()
        self.opened.clear()

    def read(self, snapshot: str | None = None, suffix: str = "") -> bytes:
        with contextlib.nullcontext(self.peek(snapshot)) if snapshot else self.open(suffix) as image:
            return image.read(0, image.size())

    def copy(self, snapshot: str | None) -> bytes:
        self.peek(snapshot).copy(self.pool, self.name + "-copy", features=LAYERING)
        data = self.read(suffix="-copy")
        rbd.RBD().remove(self.pool, self.name + "-copy")
        return data

    def diff(self, since: str | None, until: str | None, whole: bool) -> list[Extent]:
        """Makes the calls of `rbd export-diff`, which takes too long to run after each step."""
        found: list[tuple[int, int, bool]] = []
        image = self.peek(until)
        image.diff_iterate(0, image.size(), since, lambda *it: found.append(it), whole_object=whole)
        return [(at, length, image.read(at, length) if exists else None) for at, length, exists in found]

    def export_diff(self, since: str | None, until: str | None, whole: bool) -> list[Extent]:
        command = ["rbd", "-c", self.conf, "export-diff", "--no-progress"]
        command += ["--from-snap", since] if since else []
        command += ["--whole-object"] if whole else []
        command += [f"{self.name}@{until}" if until else self.name, "-"]
        return parse_diff(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def invalid(self, snapshots: list[str]) -> set[str | None]:
        return {name for name in [*snapshots, None] if self.peek(name).flags() & rbd.RBD_FLAG_OBJECT_MAP_INVALID}

    def is_suspect(self, snapshots: list[str]) -> bool:
        """Whether the image's map counts as valid although a snapshot's is invalid."""
        invalid = self.invalid(snapshots)
        return bool(invalid) and None not in invalid


class Life:
    def __init__(self, program: str, conf: str, vmid: str, seed: int) -> None:
        self.program, self.conf, self.vmid = program, conf, vmid
        self.dice = random.Random(seed)
        self.root = Path(os.environ["RBD_PREFLIGHT_ROOT"])
        self.cluster = self.connect()
        self.pool = self.cluster.open_ioctx("rbd")
        self.ours = Disk(conf, self.pool, f"vm-{vmid}-disk-0")
        self.twin = Disk(conf, self.pool, f"twin-{vmid}")
        self.disks = [self.ours, self.twin]
        self.data = bytes(8 * OBJECT)
        # What each snapshot holds, oldest first. That includes those of the disk's group.
        self.snapshots: dict[str, bytes] = {}
        self.protected: str | None = None
        # Whether our twin is suspect because of a rebuild by hand that did less harm to the other.
        self.is_rebuilt_by_hand = False
        # Whether the program may have left a map of our twin incomplete, and not only flagged.
        self.may_have_emptied_map = False
        # Each rollback: the snapshots that were newer than its target, and what the target held.
        self.rollbacks: list[tuple[list[str], bytes]] = []
        self.clone_of: str | None = None
        self.has_parent = self.dice.random() < 0.3
        self.last_run: str | None = None
        self.journal: list[dict] = []
        self.journal_size = self.step = 0

    def connect(self) -> rados.Rados:
        cluster = rados.Rados(conffile=self.conf, conf=LEAN)
        cluster.connect()
        return cluster

    def say(self, text: str) -> None:
        """Prints a step, after which the disks have to be opened again."""
        print(f"{self.step}: {text}", flush=True)
        for disk in self.disks:
            disk.forget()

    def on_both(self, what: str, operation: Callable[[rbd.Image], object]) -> None:
        self.say(what)
        for disk in self.disks:
            with rbd.Image(self.pool, disk.name) as image:
                operation(image)

    def create(self) -> None:
        features = LAYERING | self.dice.choice([0, 0, LOCK, LOCK | MAPS, LOCK | MAPS, LOCK | JOURNALING])
        self.say(f"create {'a clone' if self.has_parent else 'an image'} with the features {features}")
        parent = f"base-{self.vmid}"
        if self.has_parent:
            rbd.RBD().create(self.pool, parent, len(self.data), ORDER, False, LAYERING | LOCK | MAPS)
            self.data = resized(b"p" * 5 * OBJECT, len(self.data))
            with rbd.Image(self.pool, parent) as image:
                image.write(self.data[: 5 * OBJECT], 0)
                image.create_snap("base")
                image.protect_snap("base")
        for disk in self.disks:
            if self.has_parent:
                rbd.RBD().clone(self.pool, parent, "base", self.pool, disk.name, features, ORDER)
            else:
                rbd.RBD().create(self.pool, disk.name, len(self.data), ORDER, False, features)
            rbd.RBD().group_create(self.pool, disk.name + "-group")
            disk.group().add_image(self.pool, disk.name)

    # What guests, Proxmox VE, backup programs and administrators do.

    def draw_write(self) -> tuple[bytes, int]:
        offset = self.dice.randrange(0, len(self.data), 4096)
        part = bytes([self.dice.randrange(1, 256)]) * self.dice.choice([4096, OBJECT, 2 * OBJECT])
        part = part[: len(self.data) - offset]
        self.data = patched(self.data, [(offset, len(part), part)])
        return part, offset

    def write(self) -> None:
        part, offset = self.draw_write()
        self.on_both(f"write {len(part)} at {offset / OBJECT}", lambda image: image.write(part, offset))

    def crash(self) -> None:
        """A guest writes, and is fenced while it owns the lock."""
        part, offset = self.draw_write()
        self.say(f"write {len(part)} at {offset / OBJECT}, and crash")
        client = self.connect()
        with client.open_ioctx("rbd") as pool:
            images = [rbd.Image(pool, disk.name) for disk in self.disks]
            for image in images:
                image.write(part, offset)
                image.flush()
            self.fence()
            for image in images:
                with contextlib.suppress(rbd.Error):
                    image.close()
        client.shutdown()
        self.run_program()

    def fence(self) -> None:
        """Ends the watches of dead clients at once."""
        for disk in self.disks:
            while watchers := list(disk.peek().watchers_list()):
                for watcher in watchers:
                    add = {"prefix": "osd blocklist", "blocklistop": "add", "addr": watcher["addr"]}
                    self.cluster.mon_command(json.dumps(add), b"")
                self.cluster.wait_for_latest_osdmap()
                time.sleep(0.05)

    def discard(self) -> None:
        offset = self.dice.randrange(0, len(self.data), OBJECT)
        self.data = patched(self.data, [(offset, OBJECT, None)])
        self.on_both(f"discard {offset // OBJECT}", lambda image: image.discard(offset, OBJECT))

    def resize(self) -> None:
        """Proxmox VE only grows a disk. A rollback shrinks it again."""
        self.data += bytes(2 * OBJECT)
        self.on_both("grow", lambda image: image.resize(len(self.data)))

    def snapshot(self) -> None:
        if len(self.image_snapshots()) < 4:
            # The names sort against their age.
            name = f"s{99 - self.step}-{len(self.snapshots)}"
            self.snapshots[name] = self.data
            self.on_both(f"snapshot {name}", lambda image: image.create_snap(name))

    def snapshot_group(self) -> None:
        if len(self.ours.group_ids) < 2:
            name = f"g{self.step}"
            self.snapshots[name] = self.data
            self.say(f"snapshot the group as {name}")
            for disk in self.disks:
                disk.group().create_snap(name)
                disk.group_ids[name] = max(snapshot["id"] for snapshot in disk.peek().list_snaps())
                disk.forget()

    def image_snapshots(self) -> list[str]:
        """Returns the snapshots that `rbd snap ls` shows. Only they can be cloned or backed up."""
        return [name for name in self.snapshots if name not in self.ours.group_ids]

    def draw(self, names: list[str]) -> str | None:
        return self.dice.choice(names) if names else None

    def remove_snapshot(self) -> None:
        name = self.draw([name for name in self.snapshots if name not in (self.clone_of, self.protected)])
        if name in self.ours.group_ids:
            self.say(f"remove {name} of the group")
            for disk in self.disks:
                disk.group().remove_snap(name)
                del disk.group_ids[name]
        elif name:
            self.on_both(f"remove {name}", lambda image: image.remove_snap(name))
        self.snapshots.pop(name, None)

    def roll_back(self) -> None:
        if not (name := self.draw(list(self.snapshots))):
            return
        self.data, names = self.snapshots[name], list(self.snapshots)
        self.rollbacks.append((names[names.index(name) + 1 :], self.data))
        if name in self.ours.group_ids:
            self.say(f"roll the group back to {name}")
            for disk in self.disks:
                disk.group().rollback_to_snap(name)
        else:
            self.on_both(f"roll back to {name}", lambda image: image.rollback_to_snap(name))
        if self.is_rebuilt_by_hand and self.may_have_emptied_map:
            self.say("our twin is started, because its map was rebuilt by hand")
            self.start()

    def protect(self) -> None:
        """Protects a snapshot without cloning it. The next time, it lifts the protection."""
        if name := self.protected:
            self.protected = None
            self.on_both(f"unprotect {name}", lambda image: image.unprotect_snap(name))
        elif name := self.draw_unprotected():
            self.protected = name
            self.on_both(f"protect {name}", lambda image: image.protect_snap(name))

    def draw_unprotected(self) -> str | None:
        return self.draw([name for name in self.image_snapshots() if name not in (self.clone_of, self.protected)])

    def clone(self) -> None:
        """Clones a snapshot. The next time, it flattens that clone, compares it and removes it."""
        if name := self.clone_of:
            self.say("flatten the clone")
            for disk in self.disks:
                with rbd.Image(self.pool, disk.name + "-clone") as image:
                    image.flatten()
            self.compare("the flattened clone", self.snapshots[name], lambda disk: disk.read(suffix="-clone"))
            for disk in self.disks:
                rbd.RBD().remove(self.pool, disk.name + "-clone")
            self.on_both(f"unprotect {name}", lambda image: image.unprotect_snap(name))
            self.clone_of = None
        elif name := self.draw_unprotected():
            self.on_both(f"clone {name}", lambda image: image.protect_snap(name))
            for disk in self.disks:
                features = LAYERING | LOCK | MAPS
                rbd.RBD().clone(self.pool, disk.name, name, self.pool, disk.name + "-clone", features, ORDER)
            self.clone_of = name

    def flatten(self) -> None:
        if self.has_parent:
            self.has_parent = False
            self.on_both("flatten", lambda image: image.flatten())

    def copy(self) -> None:
        # `rbd cp` of a clone's snapshot omits the parent's data whenever the snapshot has a valid
        # map, as it has by default. Proxmox VE copies by reading, which is compared anyway.
        name = None if self.has_parent else self.draw(self.image_snapshots())
        self.say(f"copy {name or 'the image'}")
        self.compare("the copy", self.held(name), lambda disk: disk.copy(name))

    def enable_features(self) -> None:
        """Proxmox VE does this before a map, and rebuilds nothing."""

        def enable(image: rbd.Image) -> None:
            if missing := (LOCK | MAPS) & ~image.features():
                image.update_features(missing, True)

        self.on_both("enable the maps", enable)

    def disable_features(self) -> None:
        self.on_both("disable the maps", lambda image: image.features() & MAPS and image.update_features(MAPS, False))

    def rebuild_by_hand(self) -> None:
        """Rebuilds only the image's map, as most instructions say. That makes a later rollback
        unsafe, and more so for our twin if it has flagged snapshots that the other lacks."""
        self.enable_features()
        self.is_rebuilt_by_hand |= self.is_uneven()
        self.on_both("rebuild the image's map by hand", lambda image: image.rebuild_object_map())

    def is_uneven(self) -> bool:
        """Whether our twin has a flagged snapshot whose map is valid in the other."""
        names = list(self.snapshots)
        has_maps = self.twin.peek().features() & MAPS
        return bool(has_maps and self.ours.invalid(names) - self.twin.invalid(names) - {None})

    # What rbd-preflight does.

    def records(self) -> list[dict]:
        journal = self.root / "var/lib/rbd-preflight/journal.jsonl"
        if journal.exists() and journal.stat().st_size != self.journal_size:
            text = journal.read_bytes()
            self.journal_size, self.journal = len(text), [json.loads(line) for line in text.split(b"\n")[:-1]]
        return self.journal

    def run_program(self) -> None:
        runs = [["repair", self.vmid, "--yes"]] * 4 + [["hook", self.vmid, "pre-start"]] * 2
        runs += [["hook", self.vmid, "post-stop"], ["undo"]] + [["start", self.vmid, "--yes", "--tries", "2"]] * 2
        arguments = self.dice.choice(runs)
        if arguments == ["undo"]:
            arguments = ["undo", self.last_run, "--yes"] if self.last_run else runs[0]
        cut = self.dice.choice([1, 1, 2, 2, 3, 3, 4, None, None, None])
        self.run(arguments, self.dice.choice([0, 60]), cut, self.dice.choice(["before", "during", "after"]))

    def run(self, arguments: list[str], budget: int, cut: int | None = None, moment: str = "") -> None:
        """Kills the run at that moment of its change number `cut`, which has two records in the journal."""
        self.say(f"rbd-preflight {' '.join(arguments)}, with rebuild_deadline: {budget}")
        (self.root / "etc/rbd-preflight/config.yaml").write_text(f"map: false\nrebuild_deadline: {budget}\n")
        known = len(self.records())
        quiet = subprocess.DEVNULL
        with subprocess.Popen([self.program, *arguments], stdin=quiet, stdout=quiet, stderr=quiet) as process:
            last = cut and known + 2 * cut - (moment != "after")
            while last and process.poll() is None:
                if len(records := self.records()) >= last:
                    change = records[last - 1]["action"]["change"]
                    # `rbd` needs longer to get to its work than the program's own calls do.
                    own = change in ("invalidate-object-map", "break-lock")
                    time.sleep(random.uniform(0.01, 0.05 if own else 0.2) if moment == "during" else 0)
                    process.kill()
                    self.say(f"cut {moment} {change}")
                    break
                time.sleep(0.008)
        if process.returncode not in (0, 1, 3, 4, -9):
            raise DifferenceError(f"the program ended with {process.returncode}")
        for record in self.records()[known:]:
            self.last_run, action = record["run"], record["action"]
            if (record.get("result") or {}).get("result") == "done":
                self.say(f"made {action['change']} {action.get('snapshot') or action.get('features') or ''}")
            is_cut_off = process.returncode == -9 and action["change"] in CHANGES_OF_MAPS
            is_undone = arguments[0] == "undo" and action["change"] == "disable-features"
            self.may_have_emptied_map |= is_cut_off or is_undone
        if process.returncode == -9:
            # Its `rbd` dies with it.
            time.sleep(0.1)
            self.fence()
            self.say("its clients are gone")

    def start(self) -> None:
        """Starts our twin through the hook, which cures it by flagging its suspect map. Beside a
        protected snapshot the hook only warns, and the administrator follows the advice."""
        self.run(["hook", self.vmid, "pre-start"], 0)
        if not self.ours.is_suspect(list(self.snapshots)):
            return
        if not (self.protected or self.clone_of):
            raise DifferenceError("a start has left the image's map suspect")
        if "may read zeros" not in self.output_of("check").splitlines()[0]:
            raise DifferenceError("the first line of `check` does not warn of zeros")
        findings = json.loads(self.output_of("check", "--json"))["findings"]
        remedy = next(finding["remedy"] for finding in findings if finding["code"] == "object-map-invalid")
        if not remedy["commands"] and self.ours.group_ids:
            raise ExcusedError("the disk has both a protected snapshot and a group's, so it only gets a warning")
        self.say("run the commands that `check` prints")
        [command] = remedy["commands"]
        subprocess.run(["bash", "-c", command], stderr=subprocess.DEVNULL, check=True)

    def output_of(self, command: str, *options: str) -> str:
        arguments = [self.program, command, self.vmid, *options]
        return subprocess.run(arguments, stdout=subprocess.PIPE, text=True, check=False).stdout

    # The comparison.

    def held(self, snapshot: str | None) -> bytes:
        return self.snapshots[snapshot] if snapshot else self.data

    def compare(self, what: str, right: bytes, read: Callable[[Disk], bytes]) -> bool:
        """Returns whether our twin is right. It may only be wrong if the other one is too."""
        if (found := read(self.ours)) == right:
            return True
        if read(self.twin) == right:
            objects = range(0, len(right), OBJECT)
            wrong = [at // OBJECT for at in objects if found[at : at + OBJECT] != right[at : at + OBJECT]]
            raise DifferenceError(f"{what} is wrong only with rbd-preflight, in the objects {wrong}")
        self.say(f"{what} is wrong in both twins")
        return False

    def compare_backup(self, since: str | None, until: str | None, diff: Callable[..., list[Extent]]) -> None:
        right = self.held(until)
        base = resized(self.snapshots[since] if since else b"", len(right))
        excused = [(at, OBJECT, right[at : at + OBJECT]) for at in self.rolled_back(base, since, until)]
        for whole, start in ((False, base), (True, patched(base, excused))):
            what = f"the backup from {since} to {until}{' with --whole-object' if whole else ''}"
            self.compare(what, right, lambda disk, w=whole, s=start: patched(s, diff(disk, since, until, w)))

    def rolled_back(self, base: bytes, since: str | None, until: str | None) -> set[int]:
        """Returns the objects that a rollback past `since` has changed. Fast-diff can miss them on any
        image with valid maps, because a rollback also restores which objects counted as unchanged."""
        spanned = [held for newer, held in self.rollbacks if since in newer and until not in newer]
        objects = range(0, len(base), OBJECT)
        return {at for held in spanned for at in objects if held[at : at + OBJECT] != base[at : at + OBJECT]}

    def pairs(self) -> list[tuple[str | None, str | None]]:
        return list(pairwise([None, *self.image_snapshots(), None]))

    def compare_all(self) -> None:
        for name, data in self.snapshots.items():
            self.compare(f"snapshot {name}", data, partial(Disk.read, snapshot=name))
        if self.clone_of:
            self.compare("the clone", self.snapshots[self.clone_of], lambda disk: disk.read(suffix="-clone"))
        for since, until in self.pairs():
            self.compare_backup(since, until, Disk.diff)

    def cure(self) -> None:
        """Both twins read zeros after a rollback. One start has to bring the data back."""
        if not self.ours.invalid(list(self.snapshots)) - {None}:
            raise ExcusedError("both twins are wrong, and no flag is left that would show it")
        self.start()
        if self.ours.read() != self.data:
            raise DifferenceError("a start has not cured the rollback")
        self.say("cured")

    def draw_step(self, steps: list[Callable[[], None]]) -> Callable[[], None]:
        """Favors the rare steps that could harm only our twin: a rebuild by hand, and then a rollback."""
        step, is_favored = self.dice.choice(steps), self.dice.random() < 0.6
        if is_favored and self.is_rebuilt_by_hand:
            return self.roll_back
        if is_favored and self.is_uneven():
            return self.rebuild_by_hand
        return step

    def play(self) -> None:
        self.create()
        for step in (self.write, self.write, self.snapshot, self.write, self.snapshot):
            step()
        steps = [self.write] * 5 + [self.snapshot] * 3 + [self.roll_back] * 4 + [self.run_program] * 6
        steps += [self.discard, self.resize, self.remove_snapshot, self.clone, self.flatten, self.copy, self.crash]
        steps += [self.enable_features, self.disable_features, self.rebuild_by_hand]
        steps += [self.snapshot_group, self.protect]
        for self.step in range(1, STEPS + 1):
            step = self.draw_step(steps)
            records = len(self.records())
            step()
            # From here on, only the program could make it suspect again, and no start may hide that.
            if self.is_rebuilt_by_hand and not self.ours.is_suspect(list(self.snapshots)):
                self.is_rebuilt_by_hand = False
            has_changed = len(self.records()) > records
            if has_changed or step in (self.roll_back, self.remove_snapshot) or self.step == STEPS:
                if not self.compare("the image", self.data, Disk.read):
                    # Further writes would go by a wrong map, and the model would no longer hold.
                    return self.cure()
                self.compare_all()
        return self.compare_backup(*self.dice.choice(self.pairs()), Disk.export_diff)


def main() -> None:
    program, conf, vmid, seed = sys.argv[1:]
    # The variable keeps Python from closing the life's images before the exit.
    life = Life(program, conf, vmid, int(seed))
    status = 0
    try:
        life.play()
    except ExcusedError as excuse:
        print(f"excused: {excuse}", flush=True)
    except DifferenceError as difference:
        print(f"DIFFERENCE: {difference}", flush=True)
        status = 1
    # The exit handlers of Ceph's libraries may crash while a connection is open.
    os._exit(status)


if __name__ == "__main__":
    main()
