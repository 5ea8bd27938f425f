"""PostgreSQL clients that record each acknowledged row, and cost too little to disturb a test with many."""

import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import BinaryIO

from testkit.cluster_rig import Daemon

_STARTUP = struct.pack("!I", 3 << 16) + b"user\0postgres\0\0"


class Connection:
    """The simple query protocol, without authentication. Every failure raises OSError."""

    def __init__(self, sock: socket.socket, replies: BinaryIO) -> None:
        self._socket, self._replies = sock, replies
        self._exchange(b"", _STARTUP)

    def query(self, statement: str) -> list[int]:
        """Return the first column. A statement has been committed once this returns."""
        return self._exchange(b"Q", statement.encode() + b"\0")

    def _exchange(self, kind: bytes, body: bytes) -> list[int]:
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        rows = []
        while True:
            kind, length = struct.unpack("!cI", self._read(5))
            body = self._read(length - 4)
            if kind == b"E":
                raise ConnectionError(body)
            if kind == b"D":
                rows.append(int(body[6:]))
            if kind == b"Z":
                return rows

    def _read(self, size: int) -> bytes:
        if len(data := self._replies.read(size)) < size:
            raise ConnectionError("the server has closed the connection")
        return data


@contextmanager
def connect(node: Daemon, port: int) -> Iterator[Connection]:
    """Connect from the node to its own published port, which works on both sides of a partition."""
    with node.host.inside():
        sock = socket.socket()
    with sock, sock.makefile("rb") as replies:
        sock.settimeout(5)
        sock.connect((node.address, port))
        yield Connection(sock, replies)


class Ledger:
    """The clients of one database. Like an application, they create their table if it is missing."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.acknowledged: set[int] = set()
        self.last_write: dict[str, float] = {}
        """By node, the monotonic time at which the latest acknowledged row was sent."""
        self._numbers = count()

    def write_until(self, node: Daemon, stop: threading.Event) -> None:
        while not stop.wait(0.5):
            with suppress(OSError), connect(node, self.port) as connection:
                connection.query("create table if not exists done (n int)")
                while not stop.wait(0.2):
                    number, sent_at = next(self._numbers), time.monotonic()
                    connection.query(f"insert into done values ({number})")
                    self.acknowledged.add(number)
                    self.last_write[node.name] = sent_at

    def find_lost(self, node: Daemon) -> set[int]:
        acknowledged = self.acknowledged.copy()
        with connect(node, self.port) as connection:
            return acknowledged - set(connection.query("select n from done"))
