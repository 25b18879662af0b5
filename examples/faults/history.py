"""What the example clients share: printing operations for `stead test`, and running until SIGTERM."""

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

ADDRESSES = os.environ["STEAD_ADDRESSES"].split()
TIMEOUT = 1.0
stopped = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopped.set())
output = threading.Lock()


class Refused(OSError):
    """The system has said that the operation had no effect."""


def emit(**event: object) -> None:
    with output:
        print(json.dumps(event), flush=True)


def perform(process: int, f: str, action: Callable[[], object], key: object = None, value: object = None) -> bool:
    """Runs one operation, prints its start and its end, and returns whether it succeeded."""
    emit(type="invoke", process=process, f=f, key=key, value=value)
    try:
        result = action()
    except OSError as error:
        # After a timeout or a broken connection, a write may still take effect.
        is_certain = f == "read" or isinstance(error, (Refused, ConnectionRefusedError))
        emit(type="fail" if is_certain else "info", process=process, error=str(error))
        return False
    emit(type="ok", process=process, value=result)
    return True


def until_stopped(step: Callable[[int, int], object], processes: int) -> None:
    """Calls `step` ten times per second in each process, with the process and a number that never repeats."""

    def repeat(process: int) -> None:
        number = process
        try:
            while not stopped.wait(0.1):
                step(process, number)
                number += processes
        finally:
            stopped.set()

    with ThreadPoolExecutor(processes) as pool:
        list(pool.map(repeat, range(processes)))


def grow_set(add: Callable[[int], object], read: Callable[[], list[int]]) -> None:
    """The workload for `no_lost_writes`: adds numbers to a set, and reads it at the end."""
    until_stopped(lambda process, number: perform(process, "add", lambda: add(number), value=number), 2)
    for _ in range(30):
        if perform(0, "read", read):
            return
        time.sleep(1)
    sys.exit("the final read failed")
