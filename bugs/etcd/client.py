#!/usr/bin/env python3
"""Workloads and maintenance commands for etcd. The argument names one of the functions at the end."""

import base64
import contextlib
import json
import random
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any

import history
from history import ADDRESSES, TIMEOUT, always, emit, insist, perform, stopped, until_stopped

LEASE_TTL = 3
# The number of revisions that etcd deletes in one transaction of a compaction.
COMPACTION_BATCH = 1000
MAX_CONDITIONS = 128
# How long the watchers may take to catch up after the run, in seconds.
CATCH_UP_TIME = 25


def encode(value: object) -> str:
    return base64.b64encode(str(value).encode()).decode()


EVENTS = {"key": encode("event/"), "range_end": encode("event0")}


def request(address: str, path: str, body: object, timeout: float | None) -> HTTPResponse:
    connection = HTTPConnection(address, 2379, timeout=timeout)
    connection.request("POST", f"/v3/{path}", json.dumps(body))
    return connection.getresponse()


def call(address: str, path: str, timeout: float = TIMEOUT, **body: object) -> Any:
    try:
        response = request(address, path, body, timeout)
        text = response.read().decode()
    except HTTPException as error:
        raise OSError(repr(error)) from error
    if response.status != 200:
        raise OSError(text)
    return json.loads(text)


def revision_of(reply: Any) -> int:
    return int(reply["header"]["revision"])


def entries(pairs: list[Any]) -> list[list[int]]:
    return sorted([int(pair["mod_revision"]), int(base64.b64decode(pair["value"]))] for pair in pairs)


def read(address: str, key: str, timeout: float = TIMEOUT) -> int | None:
    found = entries(call(address, "kv/range", timeout, key=encode(key)).get("kvs", []))
    return found[0][1] if found else None


def write(address: str, key: str, value: int, lease: str = "0") -> int:
    return revision_of(call(address, "kv/put", key=encode(key), value=encode(value), lease=lease))


def write_if(address: str, key: str, value: int) -> int:
    """Writes under conditions that always hold, but are slow to evaluate."""
    conditions = [{**EVENTS, "target": "VERSION", "result": "LESS", "version": 100}] * MAX_CONDITIONS
    put = {"request_put": {"key": encode(key), "value": encode(value)}}
    return revision_of(call(address, "kv/txn", compare=conditions, success=[put]))


class Watcher(threading.Thread):
    """Follows the events on one member. After an error, it continues where it stopped, as etcd's own clients do."""

    def __init__(self, process: int, address: str) -> None:
        super().__init__(daemon=True)
        self.process, self.address, self.position = process, address, 1

    def run(self) -> None:
        while True:
            with contextlib.suppress(OSError, HTTPException, ValueError):
                self.follow()
            time.sleep(0.2)

    def follow(self) -> None:
        start: dict[str, object] = {"from": self.position}
        for line in request(self.address, "watch", {"create_request": {**EVENTS, "start_revision": self.position}}, 20):
            result = json.loads(line).get("result", {"canceled": True})
            if result.get("canceled"):
                self.position = max(self.position, int(result.get("compact_revision", 0)))
                return
            if found := [entries([event["kv"]])[0] for event in result.get("events", [])]:
                emit(
                    type="invoke",
                    process=self.process,
                    f="poll",
                    key="events",
                    node=self.address,
                    may_lag=True,
                    **start,
                )
                emit(type="ok", process=self.process, value=found)
                self.position, start = found[-1][0] + 1, {}


def registers() -> None:
    history.registers(read, write, lambda address, key: call(address, "kv/deleterange", key=encode(key)))


def send_and_watch(put: Callable[[str, str, int], int]) -> None:
    """Creates keys and watches them on each member. A revision is an offset."""
    watchers = [Watcher(100 + index, address) for index, address in enumerate(ADDRESSES)]
    for watcher in watchers:
        watcher.start()
    revisions = [0]

    def append(address: str, number: int) -> int:
        revisions.append(revision := put(address, f"event/{number}", number))
        return revision

    history.log(append, lambda address: entries(call(address, "kv/range", 5, **EVENTS).get("kvs", [])), "events")
    deadline = time.monotonic() + CATCH_UP_TIME
    while time.monotonic() < deadline and any(watcher.position <= max(revisions) for watcher in watchers):
        time.sleep(0.1)
    # The interpreter must not exit while a watcher prints.
    history.output.acquire()


def events() -> None:
    send_and_watch(write)


def conditional_events() -> None:
    send_and_watch(write_if)


def leases() -> None:
    """Keeps a lease alive through each member, and reads its key for as long as the lease cannot have expired."""

    def hold(process: int, number: int) -> None:
        address, key = ADDRESSES[process], f"lease/{number}"
        valid_until = time.monotonic() + LEASE_TTL
        try:
            lease = call(address, "lease/grant", TTL=LEASE_TTL)["ID"]
        except OSError:
            return
        if not perform(process, "write", lambda: write(address, key, number, lease), key, number, node=address):
            return
        while not stopped.wait(0.3) and (sent := time.monotonic()) < valid_until + 2 * LEASE_TTL:
            with contextlib.suppress(OSError):
                if call(address, "lease/keepalive", ID=lease).get("result", {}).get("TTL"):
                    valid_until = sent + LEASE_TTL
            with contextlib.suppress(OSError):
                value = read(address, key)
                if time.monotonic() < valid_until:
                    emit(type="invoke", process=process, f="read", key=key, node=address)
                    emit(type="ok", process=process, value=value)
                if value is None:
                    return

    # A key without a lease shows that data has survived the faults.
    insist("write", partial(write, ADDRESSES[0], "lease/none", 0), "lease/none", 0)
    until_stopped(hold, len(ADDRESSES))
    for address in ADDRESSES:
        insist("read", partial(read, address, "lease/none"), "lease/none", node=address)


def revision() -> None:
    """Only reads, and asserts that the store's revision never decreases."""
    highest = 0

    def get() -> None:
        nonlocal highest
        found = revision_of(call(ADDRESSES[0], "kv/range", key=encode("none")))
        always(found >= highest, "the revision never decreases", before=highest, after=found)
        highest = found

    until_stopped(lambda process, _: perform(process, "get", get), 1)


def status(address: str) -> Any:
    return call(address, "maintenance/status")


def leads(address: str, member: int) -> bool:
    """Returns whether the member at `address` takes the one with this ID for the leader."""
    return int(status(address).get("leader", 0)) == member


def old_leader() -> None:
    """Reads from the other members, and from the first only after another leader has accepted a write."""
    insist("write", partial(write, ADDRESSES[0], "a", -1), "a", -1)
    first = int(status(ADDRESSES[0])["header"]["member_id"])

    def step(process: int, number: int) -> None:
        address = ADDRESSES[process]
        if process > 0:
            perform(process, "read", partial(read, address, "a"), "a", node=address)
            return
        with contextlib.suppress(OSError):
            put = partial(write, ADDRESSES[1], "a", number)
            if not leads(ADDRESSES[1], first) and perform(process, "write", put, "a", number, node=ADDRESSES[1]):
                perform(process, "read", partial(read, address, "a", 5), "a", node=address)

    until_stopped(step, len(ADDRESSES), pause=0.02)
    for address in ADDRESSES:
        insist("read", partial(read, address, "a"), "a", node=address)


def elect_first() -> None:
    first = int(status(ADDRESSES[0])["header"]["member_id"])
    while not all(leads(address, first) for address in ADDRESSES):
        with contextlib.suppress(OSError):
            call(random.choice(ADDRESSES[1:]), "maintenance/transfer-leadership", targetID=first)
        time.sleep(0.1)


def leader() -> None:
    states = [(address, status(address)) for address in ADDRESSES]
    print(next(address for address, state in states if state["leader"] == state["header"]["member_id"]))


def compact() -> None:
    address = random.choice(ADDRESSES)
    call(address, "kv/compaction", 5, revision=revision_of(status(address)), physical=True)


def defragment() -> None:
    for address in ADDRESSES:
        call(address, "maintenance/defragment", 5)


def move_leader() -> None:
    states = {address: status(address) for address in ADDRESSES}
    for address, state in states.items():
        if state["leader"] == state["header"]["member_id"]:
            successor = random.choice([other for other in states.values() if other is not state])
            call(address, "maintenance/transfer-leadership", 5, targetID=successor["header"]["member_id"])


def fill() -> None:
    """Writes exactly one batch of a compaction, and ends it with a deletion."""
    for number in range(COMPACTION_BATCH - 1):
        write(ADDRESSES[0], "filler", number)
    call(ADDRESSES[0], "kv/deleterange", key=encode("filler"))


WORKLOADS = [registers, events, conditional_events, leases, revision, old_leader]
COMMANDS = [leader, elect_first, compact, defragment, move_leader, fill]
{command.__name__: command for command in WORKLOADS + COMMANDS}[sys.argv[1]]()
