"""A container's init process. Writes and flushes ten numbered records a second on its volume.

Usage: container.py VMID STATE
The file STATE contains the number of records found at startup, the number flushed so far, and any
error. See `container`.
"""

import os
import socket
import sys
import time

vmid, state = sys.argv[1:]
# Proxmox VE uses this socket to detect that a container is running.
command = socket.socket(socket.AF_UNIX)
command.bind(f"\0/var/lib/lxc/{vmid}/command")
command.listen()


def record(number):
    return b"%015d\n" % number


def tell(words):
    with open(state + ".new", "w") as file:
        file.write(words)
    os.rename(state + ".new", state)


records = os.open(f"/var/lib/lxc/{vmid}/rootfs/records", os.O_RDWR | os.O_CREAT, 0o644)
found = 0
while os.read(records, 16) == record(found + 1):
    found += 1
number = found
while True:
    try:
        os.pwrite(records, record(number + 1), 16 * number)
        os.fsync(records)
        number += 1
        tell(f"{found} {number}")
        time.sleep(0.1)
    except OSError as error:
        tell(f"{found} {number} {error}")
        time.sleep(1)
