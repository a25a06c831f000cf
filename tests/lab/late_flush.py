"""Lets a write time out, and flushes the image only afterwards. Pauses the cluster meanwhile.

Usage: late_flush.py CEPH_CONF POOL/IMAGE
Prints as JSON whether librbd confirmed both the write and the flush, and whether Ceph has the data.
"""

import json
import os
import sys

import rados
import rbd

OLD: bytes = b"o" * 4096
NEW: bytes = b"n" * 4096


def change_pause(cluster: rados.Rados, verb: str) -> None:
    status, _, error = cluster.mon_command(json.dumps({"prefix": f"osd {verb}", "key": "pause"}), b"")
    if status != 0:
        sys.exit(error)
    cluster.wait_for_latest_osdmap()


def succeeds(request: rbd.Completion) -> bool:
    request.wait_for_complete_and_cb()
    return request.get_return_value() >= 0


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    conf, spec = sys.argv[1:]
    pool, name = spec.split("/")
    cluster = rados.Rados(conffile=conf, rados_id="admin", conf={"rados_osd_op_timeout": "10"})
    cluster.connect()
    image = rbd.Image(cluster.open_ioctx(pool), name)
    image.write(OLD, 0)
    # A cache holds no write before its first flush.
    image.flush()

    change_pause(cluster, "set")
    is_written = succeeds(image.aio_write(NEW, 0, lambda *_: None))
    # A read waits for a cached write to the same block, so the write has ended when the read has.
    if succeeds(image.aio_read(0, len(NEW), lambda *_: None)):
        sys.exit("the read did not time out")
    change_pause(cluster, "unset")

    is_confirmed = is_written and succeeds(image.aio_flush(lambda *_: None))
    print(json.dumps({"confirmed": is_confirmed, "stored": image.read(0, len(NEW)) == NEW}), flush=True)
    # Closing the image would flush it again.
    os._exit(0)


if __name__ == "__main__":
    main()
