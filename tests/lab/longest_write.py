"""Writes to an image continuously, and reports how long the slowest write took.

Usage: longest_write.py CEPH_CONF POOL/IMAGE
Prints an empty line after the first write. It answers each line on stdin with the duration in
seconds of the slowest write since the previous line, including a write still in progress.
"""

import os
import sys
import threading
import time

import rados
import rbd

conf, spec = sys.argv[1:]
pool, name = spec.split("/")
cluster = rados.Rados(conffile=conf, rados_id="admin", conf={"rbd_cache": "false"})
cluster.connect()
image = rbd.Image(cluster.open_ioctx(pool), name)
objects, size = image.stat()["num_objs"], image.stat()["obj_size"]
lock, state = threading.Lock(), {"begun": time.monotonic(), "longest": 0.0}


def write():
    number = 0
    while True:
        with lock:
            state["begun"] = time.monotonic()
        image.write(b"x" * 4096, number % objects * size)
        with lock:
            state["longest"] = max(state["longest"], time.monotonic() - state["begun"])
        if number == 0:
            print(flush=True)
        number += 1
        time.sleep(0.01)


threading.Thread(target=write, daemon=True).start()
for _ in sys.stdin:
    with lock:
        now = time.monotonic()
        print(f'{max(state["longest"], now - state["begun"]):.3f}', flush=True)
        state["longest"] = 0.0
# Skip the cleanup, because closing an image hangs if its cluster is unreachable.
os._exit(0)
