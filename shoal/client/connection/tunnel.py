"""Relays one local TCP connection through a hijacked API connection, for `shoal port-forward`.

One thread serves both directions with non-blocking sockets, because a TLS socket must not be used by two
threads at once. Neither side is read while its earlier data is unsent, which provides backpressure.
"""

import json
import selectors
import socket
import ssl
from contextlib import suppress

from shoal.client.connection.http import HttpError
from shoal.client.errors import CliError
from shoal_common.formats.port_frames import CLOSE, DATA, FrameDecoder, encode_frame

_READ_SIZE = 256 * 1024


class _LocalDisconnect(Exception):
    """The local client reset its connection."""


def relay_tunnel(local: socket.socket, remote: socket.socket) -> None:
    """Relay until either side closes. Raises CliError if the connection to the task fails."""
    with suppress(_LocalDisconnect):
        _Tunnel(local, remote).run()


class _Tunnel:
    def __init__(self, local: socket.socket, remote: socket.socket) -> None:
        self._local, self._remote = local, remote
        self._decoder = FrameDecoder()
        self._to_local, self._to_remote = bytearray(), bytearray()
        self._is_local_open = True
        self._needs_local_eof = False
        self._close_payload: bytes | None = None
        self._awaited: dict[socket.socket, int] = {}
        """Events that the operations of the current pass are blocked on."""

    def run(self) -> None:
        self._local.setblocking(False)
        self._remote.setblocking(False)
        while self._close_payload is None or self._to_local:
            self._awaited = {}
            if not self._upload() | self._download():
                with selectors.PollSelector() as selector:
                    for sock, events in self._awaited.items():
                        selector.register(sock, events)
                    selector.select()
        if self._close_payload:
            raise CliError(json.loads(self._close_payload)["message"])

    def _upload(self) -> bool:
        """Take one step toward the task. Return True if it made progress."""
        if self._to_remote:
            return self._send(self._remote, self._to_remote)
        data = self._receive(self._local) if self._is_local_open else None
        if data is not None:
            self._to_remote += encode_frame(DATA, data)
            self._is_local_open = bool(data)
        return data is not None

    def _download(self) -> bool:
        """Take one step toward the local client. Return True if it made progress."""
        if self._to_local:
            return self._send(self._local, self._to_local)
        if self._needs_local_eof:
            self._needs_local_eof = False
            with suppress(OSError):
                self._local.shutdown(socket.SHUT_WR)
        data = self._receive(self._remote)
        if data == b"":
            raise HttpError("connection closed")
        try:
            for kind, payload in self._decoder.feed(data or b""):
                if kind == CLOSE:
                    self._close_payload = payload
                elif payload:
                    self._to_local += payload
                else:
                    self._needs_local_eof = True
        except ValueError as error:
            raise HttpError(str(error)) from error
        return data is not None

    def _receive(self, sock: socket.socket) -> bytes | None:
        try:
            return sock.recv(_READ_SIZE)
        except OSError as error:
            self._handle_error(sock, error, selectors.EVENT_READ)
            return None

    def _send(self, sock: socket.socket, buffer: bytearray) -> bool:
        try:
            count = sock.send(buffer)
        except OSError as error:
            self._handle_error(sock, error, selectors.EVENT_WRITE)
            return False
        del buffer[:count]
        return True

    def _handle_error(self, sock: socket.socket, error: OSError, event: int) -> None:
        """Record the event that a blocked operation awaits, or raise an exception for a real error."""
        if isinstance(error, ssl.SSLWantReadError):
            event = selectors.EVENT_READ
        elif isinstance(error, ssl.SSLWantWriteError):
            event = selectors.EVENT_WRITE
        elif not isinstance(error, BlockingIOError):
            raise (_LocalDisconnect() if sock is self._local else HttpError(str(error))) from error
        self._awaited[sock] = self._awaited.get(sock, 0) | event
