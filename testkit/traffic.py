"""Steady HTTP load from a host outside the cluster.

Some clients use keep-alive or HTTP/2, and others open a connection per request.

A request fails if the connection is refused or reset, or the response is truncated or takes more than five
seconds. A server may close an idle keep-alive connection: the client then reconnects, like a browser, and no
failure is counted. A connection that closes mid-request is a failure.
"""

import asyncio
import threading
import time
from collections.abc import Sequence
from types import TracebackType
from typing import NamedTuple

from testkit.netlab import Host

REQUEST_TIMEOUT = 5.0
REQUEST_INTERVAL = 0.005
HOST_NAME = "test"
"""Default value of the Host header."""
SLOW_EVERY = 25
"""Every Nth request is slow, so that some request is always in flight."""


class Sample(NamedTuple):
    """Result of one request: monotonic start time, duration, connection type, node address, error and body."""

    at: float
    seconds: float
    keep_alive: bool
    via: str
    failed: str
    body: str


class Traffic:
    """Load generator that sends requests to all `addresses` from a thread in the network namespace of `host`.

    `target` is the request path, in which `{ms}` is replaced by the desired server-side delay. `pause` is
    each client's interval between requests, in seconds. Short intervals saturate a CPU. `headers` are
    lines to add to each request.
    """

    def __init__(
        self,
        host: Host,
        addresses: Sequence[str],
        *,
        port: int,
        target: str = "/?ms={ms}",
        keep_alive_clients: int = 2,
        one_shot_clients: int = 2,
        http2_clients: int = 0,
        slow_ms: int = 300,
        pause: float = REQUEST_INTERVAL,
        host_name: str = HOST_NAME,
        headers: Sequence[str] = (),
        timeout: float = REQUEST_TIMEOUT,
    ) -> None:
        self._host, self._timeout = host, timeout
        self._headers = "".join(f"{line}\r\n" for line in (f"Host: {host_name}", *headers))
        self._port = port
        self._target = target
        self._slow_ms = slow_ms
        self._pause = pause
        kinds: list[tuple[type[_Client], bool]] = [(_Client, True)] * keep_alive_clients
        kinds += [(_Client, False)] * one_shot_clients
        kinds += [(_Http2Client, True)] * http2_clients
        self._workers = [(address, *kind) for address in addresses for kind in kinds]
        self._excluded: frozenset[str] = frozenset()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traffic", daemon=True)
        self.samples: list[Sample] = []

    def __enter__(self) -> Traffic:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join(self._timeout + 5)

    def avoid(self, address: str) -> None:
        """Stop sending requests to an address whose host is powered off."""
        self._excluded |= {address}

    @property
    def answered(self) -> list[Sample]:
        return [sample for sample in list(self.samples) if not sample.failed]

    @property
    def failures(self) -> list[Sample]:
        return [sample for sample in list(self.samples) if sample.failed]

    def between(self, start: float, end: float) -> list[Sample]:
        return [sample for sample in list(self.samples) if start <= sample.at < end]

    def _run(self) -> None:
        with self._host.inside():
            asyncio.run(self._run_clients())

    async def _run_clients(self) -> None:
        async with asyncio.TaskGroup() as group:
            for address, kind, keep_alive in self._workers:
                group.create_task(self._run_client(address, kind, keep_alive=keep_alive))

    async def _run_client(self, address: str, kind: type[_Client], *, keep_alive: bool) -> None:
        client, count = kind(address, self._port, self._headers), 0
        while not self._stop.is_set() and address not in self._excluded:
            count += 1
            start = time.monotonic()
            failure = body = ""
            try:
                async with asyncio.timeout(self._timeout):
                    ms = self._slow_ms if count % SLOW_EVERY == 0 else 2
                    body = await client.get(self._target.format(ms=ms), keep_alive=keep_alive)
            except (OSError, ValueError, EOFError) as error:
                failure = type(error).__name__ + (f": {error}" if str(error) else "")
                client.close()
            self.samples.append(Sample(start, time.monotonic() - start, keep_alive, address, failure, body))
            await asyncio.sleep(self._pause)
        client.close()


class _Client:
    def __init__(self, address: str, port: int, headers: str) -> None:
        self._address, self._port, self._headers = address, port, headers
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    async def get(self, target: str, *, keep_alive: bool) -> str:
        """Send a GET request and return the response body."""
        if self._reader is None or self._writer is None or self._reader.at_eof():
            self.close()
            self._reader, self._writer = await asyncio.open_connection(self._address, self._port)
        self._writer.write(f"GET {target} HTTP/1.1\r\n{self._headers}\r\n".encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            raise ValueError(head[:40].decode(errors="replace"))
        headers = head.lower()  # proxies may change the case of header names
        length = headers.partition(b"content-length: ")[2].split(b"\r\n", 1)[0]
        body = await self._reader.readexactly(int(length)) if length else await self._reader.read()
        if not body:
            raise EOFError("an empty answer")
        if not (keep_alive and length) or b"connection: close" in headers:
            self.close()
        return body.decode()

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._reader = self._writer = None


_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
_END_STREAM, _END_HEADERS, _ACK = 1, 4, 1
_STATUS_200 = b"\x88"
_MAX_WINDOW = 1 << 30


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


class _Http2Client(_Client):
    """HTTP/2 without TLS, one stream at a time, for short headers and bodies."""

    _stream = -1

    async def get(self, target: str, *, keep_alive: bool) -> str:
        if self._reader is None or self._writer is None or self._reader.at_eof():
            self.close()
            self._reader, self._writer = await asyncio.open_connection(self._address, self._port)
            self._writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(_SETTINGS, 0, 0))
            self._writer.write(_frame(_WINDOW_UPDATE, 0, 0, _MAX_WINDOW.to_bytes(4)))
            self._stream = -1
        self._stream += 2
        lines = (":method: GET", ":scheme: http", f":path: {target}", *self._headers.splitlines())
        block = body = b""
        for line in lines:
            name, _, value = line.encode().partition(b": ")
            name = b":authority" if name == b"Host" else name.lower()
            block += bytes((0, len(name), *name, len(value), *value))
        self._writer.write(_frame(_HEADERS, _END_STREAM | _END_HEADERS, self._stream, block))
        while True:
            head = await self._reader.readexactly(9)
            kind, flags, payload = head[3], head[4], await self._reader.readexactly(int.from_bytes(head[:3]))
            if kind == _SETTINGS and not flags:
                self._writer.write(_frame(_SETTINGS, _ACK, 0))
            elif kind == _GOAWAY and int.from_bytes(payload[:4]) < self._stream:
                self.close()  # The server has not taken the request, so a browser sends it again.
                return await self.get(target, keep_alive=keep_alive)
            elif kind == _RST_STREAM or (kind == _HEADERS and not payload.startswith(_STATUS_200)):
                raise ValueError(f"HTTP/2 frame {kind}: {payload[:5]!r}")
            keep_alive &= kind != _GOAWAY
            body += payload if kind == _DATA else b""
            if kind in (_DATA, _HEADERS) and flags & _END_STREAM:
                break
        if not keep_alive:
            self.close()
        return body.decode()
