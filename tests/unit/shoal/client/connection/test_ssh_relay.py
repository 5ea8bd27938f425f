"""The relay keeps its streams independent, and a write is never repeated after a lost connection."""

import os
import socket
import threading
from contextlib import ExitStack, closing
from queue import SimpleQueue

import pytest

from shoal.client.connection.client import Client
from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.connection.ssh_relay import WINDOW, Multiplexer
from shoal.client.errors import DaemonUnavailable


@pytest.fixture
def open_stream():
    """Provides a function that returns the client's and the daemon's ends of a new stream."""
    accepted = SimpleQueue()

    def connect():
        near, far = socket.socketpair()
        accepted.put(far)
        return near

    with ExitStack() as stack:
        for sock, argument in zip(socket.socketpair(), (connect, None), strict=True):
            end = Multiplexer(stack.enter_context(sock).makefile("rb"), sock.sendall)
            stack.callback(sock.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=end.run, args=(argument,), daemon=True).start()
        yield lambda: (stack.enter_context(end.open()), stack.enter_context(accepted.get()))


def test_stalled_stream_is_bounded_and_does_not_block_others(open_stream):
    stalled, _ = open_stream()
    stalled.settimeout(0.3)
    with pytest.raises(TimeoutError):
        stalled.sendall(bytes(3 * WINDOW))
    client, daemon = open_stream()
    client.shutdown(socket.SHUT_WR)
    assert daemon.recv(1) == b""
    daemon.sendall(b"x")
    assert client.recv(1) == b"x"


def test_rejected_upload_ends_and_keeps_the_response(open_stream):
    client, daemon = open_stream()
    daemon.sendall(b"no")
    daemon.close()
    with pytest.raises(ConnectionError):
        client.sendall(bytes(3 * WINDOW))
    assert client.recv(2) == b"no"


def test_unanswered_write_is_sent_once_over_an_ssh_without_multiplexing(tmp_path, monkeypatch):
    script = f'[ "$1" = -T ] || exit\necho >>{tmp_path}/logins\nshift $(($# - 1))\nexec sh -c "$1"'
    (tmp_path / "ssh").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    methods = []

    def serve():
        for _ in range(2):
            with listener.accept()[0] as sock:
                while request := sock.recv(4096):
                    methods.append(request.split()[0])
                    if request.startswith(b"POST"):
                        break
                    sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n7")

    with (
        socket.create_server(f"{tmp_path}/s", family=socket.AF_UNIX) as listener,
        closing(Client(parse_endpoint(f"ssh://far{tmp_path}/s"), timeout=30)) as client,
    ):
        threading.Thread(target=serve, daemon=True).start()
        with pytest.raises(DaemonUnavailable):
            client.post("/configs/create")
        assert client.get("/configs") == 7
    assert methods.count(b"POST") == 1
    assert (tmp_path / "logins").read_text() == "\n"
