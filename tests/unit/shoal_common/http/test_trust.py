"""Certificates as Docker's instructions make them: a CA without key usage, and nothing in the others that
names their issuer's key.
"""

import asyncio
import os
import ssl
from pathlib import Path

import pytest

from shoal_common.http.tls import TlsCodec
from shoal_common.http.trust import apply_docker_verify_flags, load_client_context
from testkit.certificates import Authority


def greeted(client: ssl.SSLContext, server: ssl.SSLContext) -> bool:
    """Whether the client accepts the server."""
    asking, answering = TlsCodec(client, server_side=False, server_hostname="localhost"), TlsCodec(server)
    try:
        while not asking.handshake_done:
            answering.decrypt(asking.take_output())
            asking.decrypt(answering.take_output())
    except ssl.SSLError:
        return False
    return True


@pytest.mark.parametrize("trusted", ["ca.pem", "server.pem"])
def test_they_are_accepted_though_python_may_be_strict(tmp_path: Path, trusted: str) -> None:
    Authority(tmp_path).issue("server")
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.create_default_context(cafile=str(tmp_path / trusted)),
    )
    server.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    client.verify_flags = ssl.VERIFY_X509_STRICT  # which Python 3.13 sets by itself
    assert not greeted(client, server)
    apply_docker_verify_flags(client)
    assert greeted(client, server)


def test_those_of_another_authority_are_not(tmp_path: Path) -> None:
    for name in ("ours", "theirs"):
        (tmp_path / name).mkdir()
        Authority(tmp_path / name).issue("server")
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.create_default_context(cafile=str(tmp_path / "ours/ca.pem")),
    )
    server.load_cert_chain(tmp_path / "theirs/server.pem", tmp_path / "theirs/server-key.pem")
    apply_docker_verify_flags(client)
    assert not greeted(client, server)


@pytest.mark.timeout(60, method="thread")
async def test_others_go_on_while_the_hosts_certificates_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader whose event loop reads them itself is silent for so long on a busy machine that it loses its
    leadership.
    """
    Authority(tmp_path).issue("server")
    pipe = tmp_path / "certificates"
    os.mkfifo(pipe)  # opening it for reading blocks until it has a writer
    monkeypatch.setenv("SSL_CERT_FILE", str(pipe))
    reading = asyncio.create_task(load_client_context())
    await asyncio.sleep(0)  # it begins, and would not come back
    await asyncio.to_thread(pipe.write_bytes, (tmp_path / "ca.pem").read_bytes())
    assert len((await reading).get_ca_certs()) == 1
