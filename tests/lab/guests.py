"""Holds images open as running guests do, and reports which of them are frozen.

Usage: guests.py CEPH_CONF IMAGE-SPEC...     (POOL/IMAGE)
Prints an empty line once all images are open. It answers each line on stdin with the images that
have unfinished writes, separated by spaces. The line `write` also starts a write to every object of
each image, without waiting for any of them.
"""

import os
import sys
import threading

import rados
import rbd

conf, *specs = sys.argv[1:]
cluster = rados.Rados(conffile=conf, rados_id="admin")
cluster.connect()
images, pending, lock = {}, dict.fromkeys(specs, 0), threading.Lock()
for spec in specs:
    pool, name = spec.split("/")
    image = images[spec] = rbd.Image(cluster.open_ioctx(pool), name)
    if image.features() & rbd.RBD_FEATURE_EXCLUSIVE_LOCK:
        image.lock_acquire(rbd.RBD_LOCK_MODE_EXCLUSIVE)


def write(spec):
    def done(_):
        with lock:
            pending[spec] -= 1

    offsets = range(0, images[spec].size(), images[spec].stat()["obj_size"])
    with lock:
        pending[spec] += len(offsets)
    for offset in offsets:
        images[spec].aio_write(b"x" * 4096, offset, done)


print(flush=True)
for line in sys.stdin:
    if line.strip() == "write":
        for spec in specs:
            # Even an asynchronous call can block, on the lock or on the object map.
            threading.Thread(target=write, args=[spec], daemon=True).start()
    with lock:
        print(*[spec for spec in specs if pending[spec]], flush=True)
# Skip the cleanup, because closing an image hangs if its cluster is unreachable.
os._exit(0)
