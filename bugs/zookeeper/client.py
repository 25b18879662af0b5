#!/usr/bin/env python3
"""Creates a znode for each number through each server, and lists them at the end."""

import socket
import struct
from functools import partial

from history import ADDRESSES, TIMEOUT, grow_set

CREATE, GET_CHILDREN, SYNC = 1, 8, 9
SESSION_TIMEOUT_MS = 4000
PROCESSES = 3


def text(value: str) -> bytes:
    return struct.pack("!i", len(value)) + value.encode()


class Session:
    def __init__(self, address: str) -> None:
        self.stream = socket.create_connection((address, 2181), 2 * TIMEOUT).makefile("rwb")
        self.exchange(struct.pack("!iqiq", 0, 0, SESSION_TIMEOUT_MS, 0) + text("\0" * 16))

    def exchange(self, packet: bytes) -> bytes:
        self.stream.write(struct.pack("!i", len(packet)) + packet)
        self.stream.flush()
        length = int.from_bytes(self.stream.read(4), "big")
        if length == 0 or len(reply := self.stream.read(length)) < length:
            raise ConnectionResetError("the server closed the connection")
        return reply

    def call(self, operation: int, body: bytes) -> bytes:
        reply = self.exchange(struct.pack("!ii", 1, operation) + body)
        if error := struct.unpack_from("!iqi", reply)[2]:
            raise OSError(f"ZooKeeper's error {error}")
        return reply[16:]


sessions: dict[int, Session] = {}


def add(number: int) -> None:
    process = number % PROCESSES
    # A session that has had an error is not put back.
    session = sessions.pop(process, None) or Session(ADDRESSES[process % len(ADDRESSES)])
    open_to_all = struct.pack("!ii", 1, 31) + text("world") + text("anyone")
    session.call(CREATE, text(f"/{number}") + text("") + open_to_all + struct.pack("!i", 0))
    sessions[process] = session


def read(address: str) -> list[int]:
    session = Session(address)
    session.call(SYNC, text("/"))
    rest, names = session.call(GET_CHILDREN, text("/") + b"\0")[4:], []
    while rest:
        end = 4 + int.from_bytes(rest[:4], "big")
        names.append(rest[4:end])
        rest = rest[end:]
    return [int(name) for name in names if name.isdigit()]


grow_set(add, {address: partial(read, address) for address in ADDRESSES}, PROCESSES)
