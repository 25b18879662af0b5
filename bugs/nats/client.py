#!/usr/bin/env python3
"""Creates a stream with a replica on each node, publishes to it, and reads each replica at the end.

With arguments, runs an operator's command instead: `step-down`, `elect NODE` or `remove NODE...`.
"""

import contextlib
import json
import random
import secrets
import socket
import sys
import time
from typing import Any

from history import ADDRESSES, TIMEOUT, Reply, always, perform, stopped, until_stopped

# How long the replicas may take to catch up after the run, in seconds.
CATCH_UP_TIME = 15
OPERATOR = {"user": "operator", "pass": "operator"}


class Connection:
    def __init__(self, address: str, **login: str) -> None:
        self.stream = socket.create_connection((address, 4222), TIMEOUT).makefile("rwb")
        self.inbox = secrets.token_hex(8)
        self.stream.write(f"CONNECT {json.dumps({'verbose': False, **login})}\r\nSUB {self.inbox} 1\r\n".encode())

    def publish(self, subject: str, body: object) -> None:
        text = "" if body is None else json.dumps(body)
        self.stream.write(f"PUB {subject} {self.inbox} {len(text)}\r\n{text}\r\n".encode())
        self.stream.flush()

    def receive(self) -> tuple[list[str], bytes]:
        """Returns the words of the next message's first line, and its body."""
        while line := self.stream.readline():
            if line.startswith(b"MSG"):
                words = line.decode().split()
                return words, self.stream.read(int(words[-1]) + 2)[:-2]
        raise ConnectionResetError("the server closed the connection")

    def request(self, subject: str, body: object = None) -> Any:
        self.publish(subject, body)
        reply = json.loads(self.receive()[1] or '{"error": {"description": "an empty reply"}}')
        if "error" in reply:
            raise OSError(reply["error"]["description"])
        return reply


def send(address: str, number: int) -> Reply:
    try:
        return Reply(None, {"offset": Connection(address).request("s", number)["seq"]})
    except TimeoutError:
        # Nothing answers for a stream that is gone. This request says so.
        try:
            Connection(address).request("$JS.API.STREAM.INFO.s")
        except OSError as error:
            # The message may have been stored, even if this second connection is refused.
            raise TimeoutError(f"timed out, and then: {error}") from error
        raise


def read_replica() -> tuple[str, list[list[object]]]:
    """Returns the name and the messages of the replica on which the cluster places a new consumer."""
    connection = Connection(random.choice(ADDRESSES))
    config = {"ack_policy": "none", "num_replicas": 1, "mem_storage": True, "inactive_threshold": 2 * 10**9}
    consumer = connection.request("$JS.API.CONSUMER.CREATE.s", {"stream_name": "s", "config": config})
    connection.publish(f"$JS.API.CONSUMER.MSG.NEXT.s.{consumer['name']}", {"batch": 10**6, "no_wait": True})
    messages: list[list[object]] = []
    # The status that ends the batch has no subject to reply to. That of a message has its offset.
    while len((message := connection.receive())[0]) == 5:
        words, body = message
        text = body.decode(errors="replace")
        messages.append([int(words[3].split(".")[-4]), int(text) if text.isdecimal() else text])
    return consumer["cluster"]["leader"], messages


def read_replicas() -> None:
    replicas: dict[str, list[list[object]]] = {}
    deadline = time.monotonic() + CATCH_UP_TIME
    agree = False
    while time.monotonic() < deadline and not (agree and len(replicas) == len(ADDRESSES)):
        with contextlib.suppress(OSError, KeyError):
            name, messages = read_replica()
            replicas[name] = messages
        agree = len({json.dumps(messages) for messages in replicas.values()}) <= 1
        time.sleep(0.1)
    always(agree, "the replicas have the same messages", **{name: len(own) for name, own in replicas.items()})
    for name, messages in replicas.items():
        perform(0, "poll", messages.copy, "s", None, **{"from": 0, "node": name})


def step(process: int, number: int) -> None:
    perform(process, "send", lambda: send(ADDRESSES[process], number), "s", number, node=ADDRESSES[process])


def create_stream() -> None:
    while not stopped.wait(0.2):
        try:
            Connection(ADDRESSES[0]).request("$JS.API.STREAM.CREATE.s", {"name": "s", "num_replicas": len(ADDRESSES)})
        except OSError as error:
            print(f"cannot create the stream yet: {error}", file=sys.stderr)
        else:
            return


def elect(node: str) -> None:
    """Makes a server the leader of the cluster and of the stream."""
    for login, subject in [(OPERATOR, "$JS.API.META.LEADER.STEPDOWN"), ({}, "$JS.API.STREAM.LEADER.STEPDOWN.s")]:
        try:
            Connection(ADDRESSES[0], **login).request(subject, {"placement": {"preferred": node}})
        except OSError as error:
            if "already leader" not in str(error):
                raise
        time.sleep(1)


if sys.argv[1:] == ["step-down"]:
    Connection(random.choice(ADDRESSES)).request("$JS.API.STREAM.LEADER.STEPDOWN.s")
elif sys.argv[1:2] == ["elect"]:
    elect(sys.argv[2])
elif sys.argv[1:2] == ["remove"]:
    for server in sys.argv[2:]:
        Connection(ADDRESSES[0], **OPERATOR).request("$JS.API.SERVER.REMOVE", {"peer": server})
else:
    create_stream()
    until_stopped(step, len(ADDRESSES))
    read_replicas()
