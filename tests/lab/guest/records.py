"""Verifies the records that the guest in this directory wrote to a disk.

Usage: records.py IMAGE NONCE FLUSHED
IMAGE is a file with the disk's content, NONCE identifies the boot, and FLUSHED is the last record
that the guest reported as flushed. If any record is missing, torn or wrong, prints a line for each
of the first 20 and exits with 1.
"""

import struct
import sys

BLOCK, SECTOR, AT_ONCE = 4096, 512, 4


def record(block, nonce):
    """Returns the record's number, or None if the block is torn or is not a record."""
    numbers = set()
    for sector in range(BLOCK // SECTOR):
        words = struct.unpack_from("<128I", block, sector * SECTOR)
        total = 2166136261
        for word in words[:-1]:
            total = (total ^ word) * 16777619 & 0xFFFFFFFF
        if words[0] != 0x0A636572 or words[1] != nonce or words[3] != sector or words[-1] != total:
            return None
        numbers.add(words[2])
    return numbers.pop() if len(numbers) == 1 else None


def faults(file, nonce, flushed):
    blocks = file.seek(0, 2) // BLOCK
    for expected in range(max(1, flushed - blocks + 1), flushed + 1):
        file.seek(expected % blocks * BLOCK)
        found = record(file.read(BLOCK), nonce)
        # Up to four newer records were in flight. Each may have overwritten the older record in its
        # block, fully or in part.
        newer = range(flushed + 1, flushed + AT_ONCE + 1)
        if found != expected and (expected + blocks not in newer or found not in (None, expected + blocks)):
            yield f"record {expected}: {'torn or missing' if found is None else f'found {found}'}"


with open(sys.argv[1], "rb") as image:
    found = list(faults(image, int(sys.argv[2]), int(sys.argv[3])))
print("\n".join(found[:20]) or f"{sys.argv[3]} records, none missing or torn")
sys.exit(bool(found))
