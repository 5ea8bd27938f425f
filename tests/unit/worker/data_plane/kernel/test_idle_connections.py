"""Which of a reserve's connections count as idle, judged by the kernel's statistics for real sockets."""

import socket
import struct
import time

import pytest

from worker.data_plane.kernel import connection_resets


@pytest.mark.parametrize("is_answered", [True, False])
def test_polling_client_is_idle_between_requests_but_not_during_one(is_answered):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        time.sleep(0.02)  # the kernel counts in ticks
        client.sendall(b"request")
        server.recv(100)
        if is_answered:
            server.sendall(b"response")
            client.recv(100)
        time.sleep(0.3)
        info = server.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
    attribute = struct.pack("=HH", 4 + len(info), connection_resets._DIAG_INFO) + info
    assert connection_resets._is_idle(bytes(connection_resets._DIAG_MESSAGE_SIZE) + attribute) == is_answered
