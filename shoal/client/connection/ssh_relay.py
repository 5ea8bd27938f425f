"""The program that a client runs on a host after an SSH login, and the client's end of its protocol.

It reports which socket the user's daemon has, and carries any number of connections over its standard
streams, because sshd allows only ten sessions per login.

The client sends this file to the host's `python3`, so both ends always match, whichever version of Shoal the
host runs. It must therefore use only the standard library of Python 3.8.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import queue
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import IO, Any

GREETING = b"shoal-relay "
WINDOW = 2 << 20
"""Unacknowledged bytes per stream, so that a stalled reader neither blocks other streams nor fills memory."""
_HEADER = struct.Struct("!IBI")
"""Stream number, kind and a byte count. Only `_DATA` has a payload, which is empty at the end of a stream."""
_OPEN, _DATA, _ACK, _STOP = range(4)


class Multiplexer:
    """Relays any number of sockets over one pair of byte streams, with half-close and flow control."""

    def __init__(self, reader: IO[bytes], write: Callable[[bytes], None]) -> None:
        self._reader, self._write = reader, write
        self._write_lock = threading.Lock()
        self._numbers = itertools.count()
        self.streams: dict[int, _Stream] = {}
        self.is_closed = False

    def open(self) -> socket.socket:
        """Return a new connection to the peer's daemon, without waiting for the peer."""
        near, far = socket.socketpair()
        stream = _Stream(self, next(self._numbers), far)
        self.send(stream.number, _OPEN)
        stream.start()
        if self.is_closed:
            stream.abort()
        return near

    def send(self, number: int, kind: int, count: int = 0, payload: bytes = b"") -> None:
        with self._write_lock, suppress(OSError):  # `run` notices a lost peer
            self._write(_HEADER.pack(number, kind, count) + payload)

    def run(self, connect: Callable[[], socket.socket] | None = None) -> None:
        """Dispatch frames until the peer is gone. `connect` serves the streams that the peer opens."""
        with self._reader, suppress(OSError, struct.error):
            while True:
                number, kind, count = _HEADER.unpack(self._reader.read(_HEADER.size))
                payload = self._reader.read(count) if kind == _DATA else b""
                if kind == _OPEN and connect is not None:
                    self._accept(number, connect)
                elif stream := self.streams.get(number):
                    stream.receive(kind, count, payload)
        self.is_closed = True
        for stream in list(self.streams.values()):
            stream.abort()

    def _accept(self, number: int, connect: Callable[[], socket.socket]) -> None:
        try:
            _Stream(self, number, connect()).start()
        except OSError:
            self.send(number, _DATA)
            self.send(number, _STOP)


class _Stream:
    """One socket, with a thread for each direction."""

    def __init__(self, multiplexer: Multiplexer, number: int, sock: socket.socket) -> None:
        self._multiplexer, self.number, self._sock = multiplexer, number, sock
        self._incoming: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._changed = threading.Condition()
        self._credit, self._is_stopped = WINDOW, False
        multiplexer.streams[number] = self

    def start(self) -> None:
        threading.Thread(target=self._run, daemon=True).start()

    def receive(self, kind: int, count: int = 0, payload: bytes = b"") -> None:
        if kind == _DATA:
            self._incoming.put(payload)
            return
        with self._changed:
            self._credit += count
            if kind == _STOP:
                self._is_stopped = True
                with suppress(OSError):
                    self._sock.shutdown(socket.SHUT_RD)
            self._changed.notify()

    def abort(self) -> None:
        self.receive(_DATA)
        self.receive(_STOP)

    def _run(self) -> None:
        sender = threading.Thread(target=self._send_to_peer, daemon=True)
        sender.start()
        try:
            while data := self._incoming.get():
                self._sock.sendall(data)
                self._multiplexer.send(self.number, _ACK, len(data))
            self._sock.shutdown(socket.SHUT_WR)
        except OSError:
            self._multiplexer.send(self.number, _STOP)
        sender.join()
        del self._multiplexer.streams[self.number]
        with self._changed:
            self._sock.close()

    def _send_to_peer(self) -> None:
        with suppress(OSError):
            while not self._is_stopped and (data := self._sock.recv(65536)):
                with self._changed:
                    self._changed.wait_for(lambda: self._credit > 0 or self._is_stopped)
                    self._credit -= len(data)
                self._multiplexer.send(self.number, _DATA, len(data), data)
        self._multiplexer.send(self.number, _DATA)
        try:
            self._sock.send(b"")
        except OSError:  # closed, not half-closed
            self._multiplexer.send(self.number, _STOP)


# -- on the host ---------------------------------------------------------------------------------------------
def find_socket(default: str, env: Mapping[str, str]) -> str:
    """Return the user's socket, or an empty string if only the host's `shoal` can tell where to connect.

    A user who may not use the default socket is a team member. Theirs is in their Docker context, or has the
    name that the teams guide uses.
    """
    config = env.get("DOCKER_CONFIG") or os.path.join(env.get("HOME", "/"), ".docker")
    host, context = env.get("SHOAL_HOST"), env.get("SHOAL_CONTEXT") or _read(f"{config}/shoal-context")
    if host:
        return _to_path(host)
    if context not in ("", "default"):
        return _read_context_socket(config, context)
    if not os.path.exists(default):
        return ""
    for path in (default, os.path.join(os.path.dirname(default), "teams.sock")):
        if os.access(path, os.W_OK):
            return path
    path = _read_context_socket(config, _read_field(f"{config}/config.json", "currentContext"))
    # The user's own socket belongs to something else, such as a rootless Docker.
    return path if os.access(path, os.W_OK) and os.stat(path).st_uid == os.stat(default).st_uid else default


def _read_context_socket(config: str, name: str) -> str:
    file = f"{config}/contexts/meta/{hashlib.sha256(name.encode()).hexdigest()}/meta.json"
    return _to_path(_read_field(file, "Endpoints", "docker", "Host"))


def _to_path(host: str) -> str:
    return host[len("unix://") :] if host.startswith("unix:///") else ""


def _read(path: str) -> str:
    with suppress(OSError, ValueError), open(path, encoding="utf-8-sig") as file:
        return file.read().strip()
    return ""


def _read_field(path: str, *keys: str) -> str:
    with suppress(ValueError, LookupError, TypeError):
        value: Any = json.loads(_read(path))
        for key in keys:
            value = value[key]
        return str(value)
    return ""


def _connect(path: str) -> socket.socket:
    if path:
        sock = socket.socket(socket.AF_UNIX)
        sock.connect(path)
        return sock
    sock, other = socket.socketpair()
    with other:
        subprocess.Popen(("shoal", "system", "dial-stdio"), stdin=other.fileno(), stdout=other.fileno())
    return sock


def _write_stdout(data: bytes) -> None:
    while data:
        data = data[os.write(1, data) :]


def serve(path: str, default: str) -> None:
    """Print the greeting, then relay connections to `path`, or to the user's socket if it is empty."""
    path = path or find_socket(default, os.environ)
    is_denied = os.path.exists(path) and not os.access(path, os.W_OK)
    # Login scripts may have printed an incomplete line.
    _write_stdout(b"\n%b%b\n" % (GREETING, json.dumps([path, is_denied]).encode()))
    Multiplexer(sys.stdin.buffer, _write_stdout).run(lambda: _connect(path))
