"""Leaves the exclusive locks of a dead node on images of the pool rbd.

Usage: dead_owner.py CEPH_CONF qemu|kernel IMAGE...
`qemu` uses a new client for each image, and `kernel` one client for all of them.

The images are left as they are once Ceph has dropped the owners' watches: each header has a lock
with the name, tag and kind of cookie that librbd or krbd gives it, and no watch.
"""

import sys

import rados
import rbd

# librbd's cookie is an address in its memory. The kernel counts from CEPH_LINGER_ID_START.
FIRST_COOKIE: dict[str, int] = {"qemu": 0x7F00_0000_1000, "kernel": 0xFFFF_0000_0000_0001}


def lock_with_one_client(conf: str, names: list[str], first_cookie: int) -> None:
    with rados.Rados(conffile=conf, rados_id="admin") as cluster, cluster.open_ioctx("rbd") as ioctx:
        for cookie, name in enumerate(names, first_cookie):
            with rbd.Image(ioctx, name, read_only=True) as image:
                header = f"rbd_header.{image.id()}"
            ioctx.execute(header, "lock", "lock", lock_request(f"auto {cookie}"))


def lock_request(cookie: str) -> bytes:
    """Encodes Ceph's cls_lock_lock_op. librados has no call for an exclusive lock with a tag."""

    def text(value: str) -> bytes:
        return len(value).to_bytes(4, "little") + value.encode()

    exclusive, no_description, no_expiry, no_flags = b"\x01", text(""), bytes(8), b"\x00"
    body = text("rbd_lock") + exclusive + text(cookie) + text("internal") + no_description + no_expiry + no_flags
    return b"\x01\x01" + len(body).to_bytes(4, "little") + body


conf, kind, *images = sys.argv[1:]
for names in [images] if kind == "kernel" else [[name] for name in images]:
    lock_with_one_client(conf, names, FIRST_COOKIE[kind])
