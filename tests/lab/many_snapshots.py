"""Creates an image with many snapshots, of which only the oldest has an invalid object map.

Usage: many_snapshots.py CEPH_CONF POOL IMAGE COUNT
The snapshot `old` is from before the image had an object map. COUNT more follow: daily0, daily1, ...
"""

import sys

import rados
import rbd

LOCKED: int = rbd.RBD_FEATURE_LAYERING | rbd.RBD_FEATURE_DEEP_FLATTEN | rbd.RBD_FEATURE_EXCLUSIVE_LOCK


def create(pool: rados.Ioctx, name: str, count: int) -> None:
    rbd.RBD().create(pool, name, 8 << 20, old_format=False, features=LOCKED)
    with rbd.Image(pool, name) as image:
        image.create_snap("old")
        image.update_features(rbd.RBD_FEATURE_OBJECT_MAP | rbd.RBD_FEATURE_FAST_DIFF, True)
        image.rebuild_object_map()
        for number in range(count):
            image.create_snap(f"daily{number}")


def main() -> None:
    conf, pool, name, count = sys.argv[1:]
    with rados.Rados(conffile=conf, rados_id="admin") as cluster, cluster.open_ioctx(pool) as ioctx:
        create(ioctx, name, int(count))


if __name__ == "__main__":
    main()
