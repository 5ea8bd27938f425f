"""A private Unix socket through which a Docker CLI plugin reaches the daemon as this client does.

Given an ssh:// address, a plugin would log in by itself, run `docker` on the host and bypass Shoal. It may
also drop a token: buildx builds without the headers that Docker's client is configured to send.
"""

import selectors
import socket
import ssl
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from shoal.client.connection.client import Client
from shoal.client.connection.endpoint import Endpoint
from shoal.client.errors import CliError

_READ_SIZE = 65536


@contextmanager
def forward_local_socket(endpoint: Endpoint) -> Iterator[Endpoint]:
    """Yield the socket's endpoint, and forward its connections for the duration of the block."""
    with tempfile.TemporaryDirectory(prefix="shoal-") as directory, socket.socket(socket.AF_UNIX) as listener:
        path = f"{directory}/shoal.sock"
        listener.bind(path)
        listener.listen()

        def accept() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(
                        target=_proxy, args=(listener.accept()[0], endpoint), daemon=True
                    ).start()

        threading.Thread(target=accept, daemon=True).start()
        try:
            yield Endpoint(address=f"unix://{path}", path=path)
        finally:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


def _proxy(local: socket.socket, endpoint: Endpoint) -> None:
    with local, suppress(OSError):
        request = b""
        if endpoint.token:
            while b"\r\n\r\n" not in request:
                if not (data := local.recv(_READ_SIZE)):
                    return
                request += data
            request = _add_headers(request, endpoint)
        try:
            remote = Client(endpoint).open_socket()
        except CliError as error:  # the plugin sees only a closed connection
            sys.stderr.write(f"{error.message}\n")
            return
        with remote:
            _relay(local, remote, request)


def _add_headers(request: bytes, endpoint: Endpoint) -> bytes:
    """Add the endpoint's headers, and make this the connection's only request, as no other would get them."""
    head, _, body = request.partition(b"\r\n\r\n")
    request_line, *lines = head.decode("latin-1").split("\r\n")
    added = {"host": endpoint.host_header, **{name.lower(): value for name, value in endpoint.headers}}
    if not any(line.lower().startswith("upgrade:") for line in lines):
        added["connection"] = "close"
    lines = [line for line in lines if line.partition(":")[0].lower() not in added]
    lines += (f"{name}: {value}" for name, value in added.items())
    return "\r\n".join((request_line, *lines, "", "")).encode("latin-1") + body


def _relay(local: socket.socket, remote: socket.socket, request: bytes) -> None:
    """Copy in both directions until the daemon closes. One thread, as TLS sockets are not thread-safe."""
    local.setblocking(False)
    remote.setblocking(False)
    targets, unsent = {local: remote, remote: local}, {local: b"", remote: request}
    while remote in targets:
        awaited: dict[socket.socket, int] = {}
        is_blocked = True
        for source, target in list(targets.items()):
            is_sending = bool(unsent[target])
            try:
                if is_sending:
                    unsent[target] = unsent[target][target.send(unsent[target]) :]
                elif data := source.recv(_READ_SIZE):
                    unsent[target] = data
                else:
                    raise EOFError
                is_blocked = False
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                is_write = (
                    is_sending
                    if isinstance(error, BlockingIOError)
                    else isinstance(error, ssl.SSLWantWriteError)
                )
                sock = target if is_sending else source
                awaited[sock] = awaited.get(sock, 0) | (
                    selectors.EVENT_WRITE if is_write else selectors.EVENT_READ
                )
            except OSError, EOFError:
                # The other direction may still carry a response, or the output of a process.
                del targets[source]
                is_blocked = False
                with suppress(OSError):
                    socket.socket.shutdown(target, socket.SHUT_WR)  # a TLS socket's own method also ends TLS
        if is_blocked:
            with selectors.PollSelector() as selector:
                for sock, events in awaited.items():
                    selector.register(sock, events)
                selector.select()
