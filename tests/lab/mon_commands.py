"""Reads monitor commands from stdin, one JSON object per line, and runs them on one connection.

Starting a lab takes several commands, and each `ceph COMMAND` would cost half a second, mostly in
startup time.

Usage: mon_commands.py SECONDS     (the timeout for the monitor)
"""

import sys

import rados

seconds = sys.argv[1]
with rados.Rados(conffile="", conf={"client_mount_timeout": seconds, "rados_mon_op_timeout": seconds}) as cluster:
    for line in sys.stdin:
        code, _, said = cluster.mon_command(line, b"")
        if code:
            sys.exit(f"{line.strip()}: {said} ({-code})")
