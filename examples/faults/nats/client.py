#!/usr/bin/env python3
"""Publishes numbers to a stream with three replicas, and reads the stream at the end."""

import base64
import json
import secrets
import socket
from typing import Any

from history import ADDRESSES, TIMEOUT, grow_set


class Connection:
    def __init__(self, number: int) -> None:
        self.stream = socket.create_connection((ADDRESSES[number % len(ADDRESSES)], 4222), TIMEOUT).makefile("rwb")
        self.inbox = secrets.token_hex(8)
        self.stream.write(f'CONNECT {{"verbose":false}}\r\nSUB {self.inbox} 1\r\n'.encode())

    def request(self, subject: str, body: object) -> Any:
        text = json.dumps(body)
        self.stream.write(f"PUB {subject} {self.inbox} {len(text)}\r\n{text}\r\n".encode())
        self.stream.flush()
        while line := self.stream.readline():
            if line.startswith(b"MSG"):
                return json.loads(self.stream.read(int(line.split()[-1]) + 2))
        raise ConnectionResetError("the server closed the connection")


def require(reply: Any) -> Any:
    if "error" in reply:
        raise OSError(reply["error"]["description"])
    return reply


def read() -> list[int]:
    connection, numbers = Connection(secrets.randbelow(len(ADDRESSES))), []
    state = require(connection.request("$JS.API.STREAM.INFO.s", {}))["state"]
    for sequence in range(1, state["last_seq"] + 1):
        reply = connection.request("$JS.API.STREAM.MSG.GET.s", {"seq": sequence})
        if reply.get("error", {}).get("code") != 404:
            numbers.append(int(base64.b64decode(require(reply)["message"]["data"])))
    return numbers


grow_set(lambda number: require(Connection(number).request("s", number)), read)
