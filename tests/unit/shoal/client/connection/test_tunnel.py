"""A tunnel carries both directions at once over TLS, passes on half-closes, and reports the task's error."""

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.client.connection.tunnel import relay_tunnel
from shoal.client.errors import CliError
from shoal_common.formats.port_frames import CLOSE, DATA, FrameDecoder, encode_frame
from testkit.certificates import Authority


def echo(sock, context):
    """Act as a manager whose task echoes its input, and answers EOF with a last message."""
    decoder = FrameDecoder()
    with context.wrap_socket(sock, server_side=True) as peer:
        while data := peer.recv(1 << 16):
            for _, payload in decoder.feed(data):
                peer.sendall(encode_frame(DATA, payload or b"bye"))
                if not payload:
                    peer.sendall(encode_frame(DATA) + encode_frame(CLOSE))
                    return


def test_a_transfer_larger_than_all_buffers_is_echoed_over_tls(tmp_path):
    Authority(tmp_path).issue("server")
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    (application, local), (remote, manager), data = (
        socket.socketpair(),
        socket.socketpair(),
        os.urandom(2 << 20),
    )

    def relay():
        with local, client.wrap_socket(remote) as wrapped:
            relay_tunnel(local, wrapped)

    def send():
        application.sendall(data)
        application.shutdown(socket.SHUT_WR)

    with ThreadPoolExecutor(3) as pool, application:
        jobs = pool.submit(echo, manager, server), pool.submit(relay), pool.submit(send)
        assert b"".join(iter(lambda: application.recv(1 << 16), b"")) == data + b"bye"
        assert [job.result() for job in jobs] == [None] * 3


@pytest.mark.parametrize(
    ("last", "message"),
    [(encode_frame(CLOSE, b'{"message": "refused"}'), "refused"), (b"", "lost connection")],
)
def test_a_failure_is_raised_after_the_data_is_delivered(last, message):
    (application, local), (remote, manager) = socket.socketpair(), socket.socketpair()
    with application, local, remote, manager:
        manager.sendall(encode_frame(DATA, b"partial") + last)
        manager.shutdown(socket.SHUT_WR)
        with pytest.raises(CliError, match=message):
            relay_tunnel(local, remote)
        assert application.recv(100) == b"partial"
