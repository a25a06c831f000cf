"""name_server.py SECONDS ADDRESS COMMAND...

Runs the command beside a name server on 127.0.0.1, which gives every name this IPv4 address after
so many seconds. Use it only in a network namespace of your own.
"""

import socket
import struct
import subprocess
import sys
import threading

HEADER_SIZE = 12
TYPE_A = b"\x00\x01"


def answer(query: bytes, address: str) -> bytes:
    """Builds the response to a query (RFC 1035, section 4.1)."""
    name_end = query.index(0, HEADER_SIZE) + 1
    question = query[HEADER_SIZE : name_end + 4]
    records = []
    if query[name_end : name_end + 2] == TYPE_A:
        records.append(question + struct.pack("!IH", 0, 4) + socket.inet_aton(address))
    header = query[:2] + struct.pack("!5H", 0x8180, 1, len(records), 0, 0)
    return header + question + b"".join(records)


def serve(server: socket.socket, seconds: float, address: str) -> None:
    while True:
        query, client = server.recvfrom(512)
        threading.Timer(seconds, server.sendto, (answer(query, address), client)).start()


def main() -> int:
    seconds, address, *command = sys.argv[1:]
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve, args=(server, float(seconds), address), daemon=True).start()
    return subprocess.call(command)


sys.exit(main())
