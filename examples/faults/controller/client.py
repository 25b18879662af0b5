#!/usr/bin/env python3
"""Asks the controller to add numbers to its ledger, and reads the ledger at the end."""

import base64
import http.client
import json
import os
import ssl
import time
from pathlib import Path
from typing import Any

from history import ADDRESSES, TIMEOUT, grow_set

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
KUBECONFIG = Path(os.environ["KUBECONFIG"])
CA = json.loads(KUBECONFIG.read_text())["clusters"][0]["cluster"]["certificate-authority-data"]
TLS = ssl.create_default_context(cadata=base64.b64decode(CA).decode())
TLS.load_cert_chain(KUBECONFIG.with_name("client.crt"), KUBECONFIG.with_name("client.key"))


def call(method: str, path: str, body: object = None) -> Any:
    """Returns the API server's answer, or None if the object does not exist."""
    connection = http.client.HTTPSConnection(ADDRESSES[0], 6443, timeout=TIMEOUT, context=TLS)
    try:
        connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
        response = connection.getresponse()
        if response.status >= 300 and response.status != 404:
            raise OSError(f"status {response.status}")
        return None if response.status == 404 else json.load(response)
    except http.client.HTTPException as error:
        raise OSError(error) from error
    finally:
        connection.close()


def add(number: int) -> None:
    name = f"request-{number}"
    call("POST", CONFIG_MAPS, {"metadata": {"name": name, "labels": {"request": str(number)}}})
    for _ in range(10):
        time.sleep(0.2)
        if call("GET", f"{CONFIG_MAPS}/{name}") is None:
            return
    raise TimeoutError("no controller has taken the request")


grow_set(add, lambda: [int(number) for number in call("GET", f"{CONFIG_MAPS}/ledger")["data"]])
