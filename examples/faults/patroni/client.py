#!/usr/bin/env python3
"""Inserts numbers on each node that Patroni calls the primary. With the argument `primary`, prints that node."""

import socket
import struct
import sys
from http.client import HTTPConnection

from history import ADDRESSES, TIMEOUT, Refused, grow_set


def query(address: str, sql: str) -> list[int]:
    """Returns the first column. A driver would do this, but the example should need nothing installed."""
    with socket.create_connection((address, 5432), TIMEOUT) as connection:
        start, text = struct.pack("!I", 3 << 16) + b"user\0postgres\0\0", sql.encode() + b"\0"
        connection.sendall(struct.pack("!I", len(start) + 4) + start + b"Q" + struct.pack("!I", len(text) + 4) + text)
        stream, rows, ready = connection.makefile("rb"), [], 0
        while len(header := stream.read(5)) == 5:
            kind, body = header[:1], stream.read(int.from_bytes(header[1:], "big") - 4)
            # A warning says that a commit was not replicated.
            if kind == b"E" or (kind == b"N" and b"SWARNING" in body):
                raise OSError(next(field[1:] for field in body.decode().split("\0") if field.startswith("M")))
            if kind == b"D":
                rows.append(int(body[6:]))
            if kind == b"Z" and (ready := ready + 1) == 2:
                return rows
        raise ConnectionResetError("the server closed the connection")


def has_role(address: str, role: str) -> bool:
    try:
        connection = HTTPConnection(address, 8008, timeout=TIMEOUT / 2)
        connection.request("GET", f"/{role}")
        return connection.getresponse().status == 200
    except OSError:
        return False


def primary(number: int = 0) -> str:
    """Asks each node in turn, as a load balancer does."""
    for offset in range(len(ADDRESSES)):
        if has_role(address := ADDRESSES[(number + offset) % len(ADDRESSES)], "primary"):
            return address
    raise Refused("no node is the primary")


if sys.argv[1:] == ["primary"]:
    if sum(has_role(address, "replica") for address in ADDRESSES) < len(ADDRESSES) - 1:
        sys.exit("a replica is not ready")
    print(primary())
else:
    grow_set(
        lambda number: query(primary(number), f"INSERT INTO numbers VALUES ({number})"),
        lambda: query(primary(), "SELECT * FROM numbers"),
    )
