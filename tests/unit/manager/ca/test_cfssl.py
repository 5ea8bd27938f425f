"""An external CA is asked at any URL and with each version of HTTP, and says why it does not sign."""

import base64
import json
import socket
import ssl
import time
from pathlib import Path

import pytest

from manager.ca.cfssl import MAX_RESPONSE_BYTES
from manager.ca.external import CfsslSigner
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.cluster_spec import CAConfig, ClusterSpec, ExternalCA
from shoal_common.api.errors import InvalidArgument, Unavailable
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.states import Role
from shoal_common.http.protocol import encode_chunk
from shoal_common.http.urls import parse_url, strip_url_credentials
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.servers.external_ca import Authority, make_ca
from testkit.servers.https_rig import HOST, manager_identity, serve_responses
from testkit.snapshots import new_cluster

GOLDEN = GoldenTable("external_ca_errors")
CLUSTER, NODE = id_from_bytes(b"cluster-id-bytes"), id_from_bytes(b"a-node's-id-byte")
SIGN = "/api/v1/cfssl/sign"


@pytest.mark.parametrize(
    ("url", "host", "port", "target", "authority"),
    [
        ("https://ca", "ca", 443, "/", "ca"),
        ("https://CA.example.com:443/sign", "ca.example.com", 443, "/sign", "ca.example.com"),
        (
            "https://10.0.0.1:8888/a b/%41?x=1&y=ü#part",
            "10.0.0.1",
            8888,
            "/a%20b/%41?x=1&y=%C3%BC",
            "10.0.0.1:8888",
        ),
        ("https://[fd00::1]:8888/sign?", "fd00::1", 8888, "/sign", "[fd00::1]:8888"),
        ("https://bücher.example/", "xn--bcher-kva.example", 443, "/", "xn--bcher-kva.example"),
    ],
)
def test_a_url_is_taken_apart(url: str, host: str, port: int, target: str, authority: str) -> None:
    read = parse_url(url)
    assert (read.host, read.port, read.target, read.authority, read.credentials) == (
        host,
        port,
        target,
        authority,
        "",
    )


def test_who_is_named_in_a_url_is_told_to_the_server() -> None:
    read = parse_url("https://me%40here:p%3Aw@ca/sign")
    assert (read.host, read.credentials) == ("ca", "Basic " + base64.b64encode(b"me@here:p:w").decode())
    assert parse_url("https://me@ca").credentials == "Basic " + base64.b64encode(b"me:").decode()


@pytest.mark.parametrize(
    ("url", "code"),
    [
        *((url, "invalid_url") for url in ("https://ca:port", "https://ca:99999", "https://[::1")),
        *((url, "unsupported_url_scheme") for url in ("https://", "http://ca", "ca")),
    ],
)
def test_what_is_no_url_of_https_is_said_to_be_none(url: str, code: str) -> None:
    with raises_code(InvalidArgument, code):
        parse_url(url)


def test_a_password_is_shown_to_nobody() -> None:
    assert strip_url_credentials("https://me:p@w@ca:8888/sign?to=a@b") == "https://ca:8888/sign?to=a@b"
    assert strip_url_credentials("https://ca/a@b") == "https://ca/a@b"


class Asker:
    """Has an authority in a folder sign for a node, over HTTPS."""

    def __init__(self, folder: Path) -> None:
        make_ca(folder)
        self._authority, self._root = Authority(folder), (folder / "ca.pem").read_text()
        self._identity: Identity = manager_identity()
        self.context: ssl.SSLContext = self._authority.context(HOST)
        self.csr = create_csr(generate_private_key())
        asked = {
            "certificate_request": self.csr,
            "hosts": ["swarm-worker", NODE],
            "subject": {"CN": NODE, "names": [{"OU": "swarm-worker", "O": CLUSTER}]},
        }
        self.signed = self._authority.sign(json.dumps(asked).encode())

    async def sign(self, *urls: str, within: float = 60.0) -> str:
        externals = tuple(ExternalCA(url=url) for url in urls)
        cluster = new_cluster(
            id=CLUSTER,
            root_ca=RootCA(cert=self._root),
            spec=ClusterSpec(ca_config=CAConfig(external_cas=externals)),
        )
        return await CfsslSigner(lambda: self._identity, timeout=within).sign(
            cluster, self.csr, node_id=NODE, role=Role.WORKER
        )


@pytest.fixture(scope="module")
def asker(tmp_path_factory: pytest.TempPathFactory) -> Asker:
    return Asker(tmp_path_factory.mktemp("ca"))


def ok(body: bytes) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body


async def test_the_certificate_is_read_however_its_end_is_told(asker: Asker) -> None:
    said = asker.signed
    ways = (
        ok(said),
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        + encode_chunk(said[:900])
        + encode_chunk(said[900:])
        + encode_chunk(b""),
        b"HTTP/1.0 200 OK\r\n\r\n" + said,
    )
    async with serve_responses(asker.context, *ways) as server:
        for _ in ways:
            certificate = await asker.sign(f"https://user:word@{HOST}:{server.port}{SIGN}?x=1")
            assert parse_certificate(certificate).node_id == NODE
            assert parse_certificate(certificate).not_after > time.time()
    head, _, body = server.requests[0].partition(b"\r\n\r\n")
    assert head.startswith(b"POST /api/v1/cfssl/sign?x=1 HTTP/1.1\r\nHost: 127.0.0.1:%d\r\n" % server.port)
    assert b"\r\nAuthorization: Basic dXNlcjp3b3Jk" in head
    assert json.loads(body)["certificate_request"] == asker.csr


def redirect(status: int, to: str) -> bytes:
    return b"HTTP/1.1 %d Elsewhere\r\nLocation: %b\r\nContent-Length: 0\r\n\r\n" % (status, to.encode())


async def test_a_redirect_that_keeps_the_post_is_followed_and_tells_nobody_else_the_password(
    asker: Asker,
) -> None:
    async with serve_responses(asker.context, ok(asker.signed)) as there:
        to = f"https://{HOST}:{there.port}/there"
        async with serve_responses(asker.context, redirect(308, "/new"), redirect(307, to)) as here:
            assert (
                parse_certificate(await asker.sign(f"https://user:word@{HOST}:{here.port}/old")).node_id
                == NODE
            )
    (old, new), (last,) = here.requests, there.requests
    assert [one.split(b" ")[1] for one in (old, new, last)] == [b"/old", b"/new", b"/there"]
    assert (
        old.partition(b"\r\n\r\n")[2]
        == new.partition(b"\r\n\r\n")[2]
        == last.partition(b"\r\n\r\n")[2]
        != b""
    )
    assert [b"Authorization" in one for one in (old, new, last)] == [True, True, False]


@pytest.mark.parametrize(
    ("answer", "case"),
    [
        (
            redirect(301, "https://new.example/sign"),
            "permanent redirect",
        ),
        (redirect(308, "http://new.example/sign"), "redirect to HTTP"),
        (
            b"HTTP/1.1 200 OK\r\n\r\n" + b" " * (MAX_RESPONSE_BYTES + 1),
            "oversized response",
        ),
        (
            b'HTTP/1.1 400 Bad Request\r\n\r\n{"success":false,"errors":[{"code":1,"message":"bad day"}]}',
            "rejected request",
        ),
        (b"HTTP/1.1 500 Internal Server Error\r\n\r\n<html>", "HTML response"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "wrong protocol"),
        (b"", "closed connection"),
    ],
)
async def test_it_says_why_nobody_signed(asker: Asker, answer: bytes, case) -> None:
    async with serve_responses(asker.context, answer) as server:
        with raises_code(Unavailable, "external_ca_failed", node=NODE) as caught:
            await asker.sign(f"https://{HOST}:{server.port}{SIGN}")
        GOLDEN.check(case, str(caught.value).replace(NODE, "NODE").replace(str(server.port), "PORT"))


async def test_one_that_says_nothing_or_has_no_good_url_is_passed_over(asker: Asker) -> None:
    with (
        socket.create_server((HOST, 0)) as silent,
        raises_code(Unavailable, "external_ca_failed") as caught,
    ):
        await asker.sign(f"https://{HOST}:{silent.getsockname()[1]}", "https://ca:port", within=0.05)
    assert mentions(str(caught.value), "0.05 s", "https://ca:port")


async def test_a_refusal_does_not_name_the_password(asker: Asker) -> None:
    with raises_code(Unavailable, "external_ca_failed") as refused:
        await asker.sign("https://me:hunter2@nowhere:port/")
    assert mentions(str(refused.value), "https://nowhere")
    assert "hunter2" not in str(refused.value)


async def test_its_certificate_must_be_for_the_name_in_the_url(asker: Asker) -> None:
    async with serve_responses(asker.context, ok(asker.signed), ok(asker.signed)) as server:
        with raises_code(Unavailable, "external_ca_failed") as caught:
            await asker.sign(f"https://localhost:{server.port}{SIGN}")
        assert mentions(str(caught.value), "Hostname mismatch", "localhost")
        assert (
            parse_certificate(
                await asker.sign(f"https://localhost:{server.port}", f"https://{HOST}:{server.port}")
            ).node_id
            == NODE
        )
    assert len(server.requests) == 1
