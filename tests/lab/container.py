"""A container's init process. Writes and flushes numbered records on its root volume.

Usage: container.py STATE
The file STATE contains the number of records found at startup, the number flushed so far, and any
error. Create STATE.poweroff or STATE.reboot to have the container do that. See `pct`.
"""

import ctypes
import os
import signal
import sys
import time

# The arguments of reboot(2), which in a PID namespace only ends that namespace.
REQUESTS: dict[str, int] = {"poweroff": 0x4321FEDC, "reboot": 0x01234567}

if os.getpid() != 1:
    sys.exit("container.py runs only as a container's init")
state = sys.argv[1]
# This is how lxc-stop asks for a shutdown.
signal.signal(signal.SIGPWR, lambda *_: sys.exit())


def record(number: int) -> bytes:
    return b"%015d\n" % number


def tell(words: str) -> None:
    with open(state + ".new", "w") as file:
        file.write(words)
    os.rename(state + ".new", state)


def follow_requests() -> None:
    for name, argument in REQUESTS.items():
        if os.path.exists(f"{state}.{name}"):
            os.unlink(state)
            os.unlink(f"{state}.{name}")
            ctypes.CDLL(None).reboot(argument)


records = os.open("/records", os.O_RDWR | os.O_CREAT, 0o644)
found = 0
while os.read(records, 16) == record(found + 1):
    found += 1
number = found
while True:
    try:
        os.pwrite(records, record(number + 1), 16 * number)
        os.fsync(records)
        # Read it back from Ceph, not from the cache.
        os.posix_fadvise(records, 0, 0, os.POSIX_FADV_DONTNEED)
        if os.pread(records, 16, 16 * number) != record(number + 1):
            raise OSError("the record does not read back")
        number += 1
        tell(f"{found} {number}")
    except OSError as error:
        tell(f"{found} {number} {error}")
    time.sleep(0.3)
    follow_requests()
