"""Workloads for `stead test`. A client supplies the calls to its system, and this module does the rest."""

import json
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from typing import Any, NamedTuple

ADDRESSES = os.environ["STEAD_ADDRESSES"].split()
TIMEOUT = 1.0
# How often `insist` tries an operation, once per second.
ATTEMPTS = 30
# The states of SQL for a serialization failure, a deadlock and a duplicate key.
SQL_CONFLICTS = {"40001", "40P01", "23505"}
# One of ["append", key, element] and ["r", key, elements].
Step = list[Any]

stopped = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())
output = threading.Lock()


class Refused(OSError):
    """The system has said that the operation had no effect."""


class Aborted(Refused):
    """The system has rolled a transaction back because of a conflict. That is an answer, and not an outage."""


class Reply(NamedTuple):
    """An operation's result, with more keys for its line, such as `offset`."""

    value: object
    keys: dict[str, object]


def emit(**event: object) -> None:
    with output:
        print(json.dumps(event), flush=True)


def perform(
    process: int, f: str, action: Callable[[], object], key: object = None, value: object = None, **keys: object
) -> bool:
    """Runs one operation, prints its start and its end, and returns whether it succeeded."""
    emit(type="invoke", process=process, f=f, key=key, value=value, **keys)
    try:
        result = action()
    except Aborted as error:
        emit(type="fail", process=process, error=str(error), aborted=True)
        return False
    except OSError as error:
        # After a timeout or a broken connection, a write may still take effect.
        is_certain = f == "read" or isinstance(error, (Refused, ConnectionRefusedError))
        emit(type="fail" if is_certain else "info", process=process, error=str(error))
        return False
    reply = result if isinstance(result, Reply) else Reply(result, {})
    emit(type="ok", process=process, value=reply.value, **reply.keys)
    return True


def always(condition: bool, claim: str, **details: object) -> None:
    """Reports an assertion of the client, for the check `assertions`."""
    if "ANTITHESIS_SDK_LOCAL_OUTPUT" not in os.environ:
        raise RuntimeError("always() needs the check `assertions` in the scenario")
    report = {"id": claim, "assert_type": "always", "must_hit": True, "hit": True, "condition": condition}
    with output, open(os.environ["ANTITHESIS_SDK_LOCAL_OUTPUT"], "a") as file:
        print(json.dumps({"antithesis_assert": {**report, "details": details}}), file=file)


def until_stopped(step: Callable[[int, int], object], processes: int, pause: float = 0.1) -> None:
    """Calls `step` after each `pause` in each process, with the process and a number that never repeats."""

    def repeat(process: int) -> None:
        number = process
        try:
            while not stopped.wait(pause):
                step(process, number)
                number += processes
        finally:
            stopped.set()

    with ThreadPoolExecutor(processes) as pool:
        list(pool.map(repeat, range(processes)))


def insist(f: str, action: Callable[[], object], key: object = None, value: object = None, **keys: object) -> bool:
    """Repeats an operation until it succeeds, and returns whether it did."""
    for _ in range(ATTEMPTS):
        if perform(0, f, action, key, value, **keys):
            return True
        time.sleep(1)
    return False


def registers(
    read: Callable[[str, str], object],
    write: Callable[[str, str, int], object],
    delete: Callable[[str, str], object] | None = None,
) -> None:
    """For `linearizable`: reads and changes keys on each node. Each function gets an address and a key."""
    written_once: list[str] = []
    # Deletions are rare, so a failed one is repeated. Otherwise the recovery would seem to take longer.
    failed_deletions: set[int] = set()

    def step(process: int, number: int) -> None:
        address, key, dice = ADDRESSES[process], random.choice("abc"), random.random()
        # Only a key that nothing overwrites shows that data has survived every fault.
        if dice < 0.02 or number == process:
            written_once.append(key := f"once-{number}")
        if key not in "abc" or dice < 0.3:
            perform(process, "write", partial(write, address, key, number), key, number, node=address)
        elif delete and dice < (0.7 if process in failed_deletions else 0.4):
            failed_deletions.discard(process)
            if not perform(process, "delete", partial(delete, address, key), key, node=address):
                failed_deletions.add(process)
        else:
            perform(process, "read", partial(read, address, key), key, node=address)

    until_stopped(step, len(ADDRESSES))
    for address in ADDRESSES:
        all(insist("read", partial(read, address, key), key, node=address) for key in [*"abc", *written_once])


def grow_set(
    add: Callable[[int], object],
    read: Callable[[], list[int]] | Mapping[str, Callable[[], list[int]]],
    processes: int = 2,
) -> None:
    """For `no_lost_writes`: adds numbers to a set, and reads it at the end. `read` can be a function per node."""
    until_stopped(lambda process, number: perform(process, "add", partial(add, number), value=number), processes)
    for node, action in read.items() if isinstance(read, Mapping) else [(None, read)]:
        insist("read", action, node=node)


def queue(
    send: Callable[[int], object], receive: Callable[[], int | None], acknowledge: Callable[[int], object] | None = None
) -> None:
    """For `delivery: exactly-once` and `at-least-once`. `receive` takes one message, or returns None."""
    waiting = 0
    recorded: list[int] = []

    def poll() -> list[int]:
        nonlocal waiting
        # The previous poll has printed this message.
        if acknowledge and recorded:
            acknowledge(recorded.pop())
        message = receive()
        waiting = 0 if message is None else max(waiting - 1, 1)
        recorded[:] = [] if message is None else [message]
        return recorded

    def step(process: int, number: int) -> None:
        nonlocal waiting
        # Some messages always wait, so that each fault can lose them.
        if process > 0:
            if perform(process, "send", partial(send, number), value=number):
                waiting += 1
        elif waiting > 10:
            perform(process, "poll", poll)

    until_stopped(step, 2)
    while insist("poll", poll) and waiting > 0:
        pass


def log(append: Callable[[str, int], int], read: Callable[[str], list[list[int]]], key: str = "log") -> None:
    """For `delivery: ordered`. `append` returns an offset, and `read` a node's pairs of offset and message."""

    def step(process: int, number: int) -> None:
        address = ADDRESSES[process % len(ADDRESSES)]
        perform(process, "send", lambda: Reply(None, {"offset": append(address, number)}), key, number, node=address)

    until_stopped(step, max(3, len(ADDRESSES)))
    for address in ADDRESSES:
        insist("poll", partial(read, address), key, None, **{"from": 0, "node": address})


def transactions(run: Callable[[int, list[Step]], list[Step]], processes: int = 8) -> None:
    """For `isolation`. `run` gets a process and the steps of a transaction, and returns them with what it has read."""
    started = count()

    def step(process: int, number: int) -> None:
        # Transactions choose among four keys, which move on so that the lists stay short.
        first_key, steps = next(started) // 4, list[Step]()
        for index in range(random.randint(2, 4)):
            key = first_key + random.randrange(4)
            steps.append(["r", key, None] if random.random() < 0.5 else ["append", key, number * 4 + index])
        if not perform(process, "txn", partial(run, process, steps), value=steps):
            stopped.wait(0.05)

    until_stopped(step, processes, pause=0.02)
    keys = range(next(started) // 4 + 4)
    batches = ([["r", key, None] for key in keys[first : first + 100]] for first in keys[::100])
    all(insist("txn", partial(run, 0, steps), value=steps) for steps in batches)


def sql_transactions(connect: Callable[[], Any], isolation: str = "SERIALIZABLE") -> None:
    """Runs `transactions` in the table `lists`. `connect` returns a connection of a DB-API driver, such as psycopg."""
    connections: dict[int, Any] = {}

    def run_step(cursor: Any, f: str, key: int, element: object) -> Step:
        if f == "r":
            cursor.execute(f"SELECT elements FROM lists WHERE id = {key}")
            return [f, key, [int(word) for row in cursor.fetchall() for word in row[0].split()]]
        cursor.execute(f"UPDATE lists SET elements = CONCAT(elements, ' {element}') WHERE id = {key}")
        if cursor.rowcount == 0:
            cursor.execute(f"INSERT INTO lists VALUES ({key}, '{element}')")
        return [f, key, element]

    def run(process: int, steps: list[Step]) -> list[Step]:
        # A connection that has had another error than a conflict is not used again.
        connection = connections.pop(process, None)
        try:
            if connection is None:
                connection = connect()
                connection.cursor().execute("CREATE TABLE IF NOT EXISTS lists (id int PRIMARY KEY, elements text)")
                connection.commit()
            cursor = connection.cursor()
            cursor.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
            try:
                results = [run_step(cursor, *step) for step in steps]
                connection.commit()
            except Exception as error:
                if getattr(error, "sqlstate", getattr(error, "pgcode", None)) not in SQL_CONFLICTS:
                    raise
                connection.rollback()
                connections[process] = connection
                raise Aborted(error) from error
        except OSError:
            raise
        except Exception as error:
            raise OSError(error) from error
        connections[process] = connection
        return results

    transactions(run)
