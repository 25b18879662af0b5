#!/usr/bin/env python3
"""Workloads for PostgreSQL: `rows` inserts rows, and `transactions` appends to lists. Any other argument is SQL."""

import contextlib
import socket
import struct
import sys

from history import ADDRESSES, SQL_CONFLICTS, TIMEOUT, Aborted, grow_set, stopped, transactions


class Connection:
    def __init__(self, timeout: float = 3 * TIMEOUT) -> None:
        self.stream = socket.create_connection((ADDRESSES[0], 5432), timeout).makefile("rwb")
        self.exchange(b"", struct.pack("!I", 3 << 16) + b"user\0postgres\0\0")

    def exchange(self, kind: bytes, body: bytes) -> list[str]:
        self.stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.stream.flush()
        rows: list[str] = []
        fields: dict[str, str] = {}
        while len(header := self.stream.read(5)) == 5:
            kind, body = header[:1], self.stream.read(int.from_bytes(header[1:], "big") - 4)
            if kind == b"D":
                rows.append(body[6:].decode())
            elif kind == b"E":
                fields = {field[:1]: field[1:] for field in body.decode(errors="replace").split("\0")}
            elif kind == b"Z" and not fields:
                return rows
            elif kind == b"Z":
                raise (Aborted if fields["C"] in SQL_CONFLICTS else OSError)(fields["M"])
        raise ConnectionResetError(fields.get("M", "the server closed the connection"))

    def query(self, sql: str) -> list[str]:
        """Returns the first column."""
        return self.exchange(b"Q", sql.encode() + b"\0")


def create(table: str) -> None:
    while not stopped.wait(0.2):
        with contextlib.suppress(OSError):
            Connection().query(f"CREATE TABLE IF NOT EXISTS {table}")
            return


def rows() -> None:
    create("numbers (n int, note text)")
    grow_set(
        lambda number: Connection().query(f"INSERT INTO numbers VALUES ({number}, repeat('x', 1000))"),
        lambda: [int(row) for row in Connection(10).query("SELECT n FROM numbers")],
    )


def run_step(connection: Connection, step: list[object]) -> list[object]:
    f, key, element = step
    if f == "r":
        found = connection.query(f"SELECT elements FROM lists WHERE key = {key}")
        return [f, key, [int(word) for row in found for word in row.split()]]
    if not connection.query(f"UPDATE lists SET elements = elements || ' {element}' WHERE key = {key} RETURNING key"):
        connection.query(f"INSERT INTO lists VALUES ({key}, '{element}')")
    return step


def lists() -> None:
    create("lists (key int PRIMARY KEY, elements text)")
    connections: dict[int, Connection] = {}

    def run(process: int, steps: list[list[object]]) -> list[list[object]]:
        # A connection that has had another error than a conflict is not put back.
        connection = connections.pop(process, None) or Connection()
        try:
            connection.query("BEGIN ISOLATION LEVEL SERIALIZABLE")
            results = [run_step(connection, step) for step in steps]
            connection.query("COMMIT")
        except Aborted:
            connection.query("ROLLBACK")
            connections[process] = connection
            raise
        connections[process] = connection
        return results

    transactions(run)


if sys.argv[1] == "rows":
    rows()
elif sys.argv[1] == "transactions":
    lists()
else:
    Connection(10).query(sys.argv[1])
