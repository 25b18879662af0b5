#!/usr/bin/env python3
"""Adds numbers to a set on the master that a Sentinel names. With the argument `master`, prints that master."""

import socket
import sys
from typing import IO, Any

from history import ADDRESSES, TIMEOUT, Refused, grow_set


def parse(stream: IO[bytes]) -> Any:
    line = stream.readline().decode().strip()
    match line[:1]:
        case "*":
            return [parse(stream) for _ in range(int(line[1:]))]
        case "$":
            return stream.readline().decode().strip()
        case "-":
            raise Refused(line[1:])
        case "":
            raise ConnectionResetError("the server closed the connection")
    return line[1:]


def call(address: str, port: int, command: str) -> Any:
    with socket.create_connection((address, port), TIMEOUT) as connection:
        connection.sendall(command.encode() + b"\r\n")
        return parse(connection.makefile("rb"))


def master(sentinel: str) -> str:
    # Sentinels learn of each other and of the replicas within ten seconds, and cannot fail over before that.
    fields = call(sentinel, 26379, "SENTINEL master main")
    state = dict(zip(fields[::2], fields[1::2], strict=True))
    if int(state["num-slaves"]) < 2 or int(state["num-other-sentinels"]) < 2:
        raise Refused("the Sentinel does not know all nodes yet")
    return str(state["ip"])


def agreed_master() -> str:
    masters = set(map(master, ADDRESSES))
    if len(masters) > 1:
        raise Refused("the Sentinels disagree")
    return masters.pop()


if sys.argv[1:] == ["master"]:
    print(agreed_master())
else:
    grow_set(
        lambda number: call(master(ADDRESSES[number % len(ADDRESSES)]), 6379, f"SADD numbers {number}"),
        lambda: [int(member) for member in call(agreed_master(), 6379, "SMEMBERS numbers")],
    )
