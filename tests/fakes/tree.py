"""What every fake needs: the files of the tree at RBD_PREFLIGHT_ROOT, its log, and a way to fail.

Each fake logs its arguments to ROOT/fakes.log, along with the start and end of every hookscript.
Any call logged between those two lines was made by the hookscript.

The product asks `systemctl` again and again, so this module imports nothing that is slow to load.
"""

import os
import shlex
import sys

ROOT = os.environ.get("RBD_PREFLIGHT_ROOT", "")
if ROOT in ("", "/"):
    sys.exit("RBD_PREFLIGHT_ROOT is not set: this is a stand-in for tests, not Proxmox VE")


class Died(Exception):
    """Like Perl's die: prints a message to stderr, and exits with the current errno or 255."""

    def __init__(self, message, code=255):
        super().__init__(message)
        self.code = code


def at(path):
    return os.path.join(ROOT, path.lstrip("/"))


def read(path, default=None):
    try:
        with open(at(path), encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except FileNotFoundError:
        return default


def log(line):
    with open(at("/fakes.log"), "a", encoding="utf-8") as file:
        file.write(line + "\n")


def main(run):
    """Runs a fake. If it raises Died, prints the message to stderr and exits with its code."""
    name = os.path.basename(sys.argv[0])
    log(shlex.join([name] + sys.argv[1:]))
    try:
        run(sys.argv[1:])
    except Died as died:
        sys.stdout.flush()
        print(died, file=sys.stderr)
        sys.exit(died.code)


def alive(pid):
    """Whether the process exists and is not a zombie, which has an empty command line."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            return bool(file.read())
    except OSError:
        return False
