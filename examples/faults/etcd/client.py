#!/usr/bin/env python3
"""Reads and writes a few keys, with one process for each member."""

import argparse
import base64
import json
from http.client import HTTPConnection, HTTPException
from typing import Any

from history import TIMEOUT, registers

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--port", type=int, default=2379)
parser.add_argument("--serializable", action="store_true", help="let each member answer reads by itself")
arguments = parser.parse_args()


def encode(value: object) -> str:
    return base64.b64encode(str(value).encode()).decode()


def call(address: str, method: str, **body: object) -> Any:
    connection = HTTPConnection(address, arguments.port, timeout=TIMEOUT)
    try:
        connection.request("POST", f"/v3/kv/{method}", json.dumps(body))
        response = connection.getresponse()
        text = response.read().decode()
    except HTTPException as error:
        raise OSError(repr(error)) from error
    if response.status != 200:
        raise OSError(text)
    return json.loads(text)


def read(address: str, key: str) -> int | None:
    found = call(address, "range", key=encode(key), serializable=arguments.serializable).get("kvs")
    return int(base64.b64decode(found[0]["value"])) if found else None


registers(read, lambda address, key, value: call(address, "put", key=encode(key), value=encode(value)))
