"""Requests wait for a service that has just lost its last ready task, on a real HAProxy."""

import asyncio
import json
import socket
import time
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from integration.ingress import test_web_proxy
from integration.ingress.test_web_proxy import API, APP, Echo, Server, curl, site, status
from shoal_common.api.ingress.web import WebCertificate, WebProxyConfig
from shoal_common.api.specs import SECOND
from testkit.certificates import self_signed
from testkit.netlab import Lab
from testkit.waits import WAIT_TIMEOUT, eventually
from worker.data_plane.plan.gaps import GAP_SECONDS
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_entries import ServiceEntries
from worker.data_plane.plan.service_state import NO_SERVICES, with_service_entries
from worker.data_plane.web import configuration

pytestmark, proxy = test_web_proxy.pytestmark, test_web_proxy.proxy

BEYOND_RETRIES = 4.5
"""Seconds after which a request has failed outside a gap."""
SIZES = (10, 39_000, 41_000, 100_000, 1_000_000, 5_000_000)


class Shop(Echo):
    """Records the path of each request that arrives whole, and never responds to /crash."""

    received: list[str]

    def do_GET(self):  # noqa: N802
        length = int(self.headers.get("Content-Length", 0))
        self.body = self.rfile.read(length)
        if len(self.body) == length:
            Shop.received.append(self.path)
        if self.path == "/crash" or len(self.body) < length:
            self.close_connection = True
        else:
            super().do_GET()

    def do_POST(self):  # noqa: N802
        self.do_GET()

    def extra(self):
        return {"received": len(self.body)}


@pytest.fixture(scope="module")
def host():
    """Nothing listens on APP until a test calls `start_task`."""
    with Lab("gaps") as lab:
        host = lab.host("one", "10.97.5.1/24")
        with host.inside():
            server = Server(("0.0.0.0", API), Echo)
        yield host
        server.end()


@pytest.fixture
def start_task(host):
    Shop.received = []

    def start():
        with host.inside():
            stack.callback((server := Server(("0.0.0.0", APP), Shop)).end)
        server.socket.listen(128)

    with ExitStack() as stack:
        yield start


async def open_gap(proxy, seconds=GAP_SECONDS):
    certificates = (WebCertificate(names=("secure",), pem=self_signed("secure")),)
    sites = [site(APP, "shop", "secure"), site(API, "other")]
    await proxy.configure(sites, WebProxyConfig(certificates=certificates))
    port = PublishedPort(protocol="tcp", port=APP, target=80, web=True)
    port = replace(port, waits_until=time.time_ns() + seconds * SECOND)
    await proxy.update_lanes(with_service_entries(NO_SERVICES, {"s": ServiceEntries(published=(port,))}))


async def send(host, path, size=None, *, name="shop", headers="Accept-Encoding: gzip\r\n"):
    """Open a connection and start sending a request, which is a POST if it has a size."""
    with host.inside():
        connection = socket.create_connection((host.address, 80), WAIT_TIMEOUT)
    reader, writer = await asyncio.open_connection(sock=connection)
    head = f"GET {path}" if size is None else f"POST {path}"
    length = "" if size is None else f"Content-Length: {size}\r\n"
    writer.write(f"{head} HTTP/1.1\r\nHost: {name}\r\n{headers}{length}\r\n".encode() + bytes(size or 0))
    return reader, writer


async def read_status(request):
    reader, writer = request
    try:
        return int((await asyncio.wait_for(reader.readline(), WAIT_TIMEOUT)).split()[1])
    finally:
        writer.close()


async def test_requests_wait_and_arrive_once_unless_their_client_has_left(host, proxy, start_task, tmp_path):
    await open_gap(proxy, seconds=0)
    early = await send(host, "/early", 10)  # it finds the task gone before the daemon does
    await asyncio.sleep(0.3)
    await open_gap(proxy)
    requests = {f"/{size}": await send(host, f"/{size}", size) for size in (None, *SIZES)} | {"/early": early}
    crash = await send(host, "/crash", 10)
    (tmp_path / "upload").write_bytes(bytes(2_000_000))
    upload = ("--http2", "--data-binary", f"@{tmp_path}/upload")
    http2 = asyncio.create_task(asyncio.to_thread(curl, host, "https://secure/http2", *upload))
    leaving = [await send(host, f"/left-{size}", size) for size in (None, *SIZES)]
    leaving.append(await send(host, "/left-script", 10, headers=""))
    with pytest.raises(RuntimeError):
        await asyncio.to_thread(curl, host, "https://secure/left-http2", *upload, "--max-time", "1")
    for _, writer in leaving:
        writer.transport.abort()  # the kernel still sends what it has queued
    await asyncio.sleep(BEYOND_RETRIES - 1)
    start_task()
    assert {path: await read_status(request) for path, request in requests.items()} == dict.fromkeys(
        requests, 200
    )
    assert (await read_status(crash), json.loads(await http2)["received"]) == (502, 2_000_000)
    await asyncio.sleep(1.5)  # one more attempt
    assert sorted(Shop.received) == sorted([*requests, "/crash", "/http2"])


async def test_request_fails_after_ten_seconds_in_a_gap_and_after_three_once_it_has_ended(host, proxy):
    async def time_failure(size):
        began = time.monotonic()
        assert await read_status(await send(host, "/", size)) == 503
        return time.monotonic() - began

    await open_gap(proxy, seconds=2)
    waiting = asyncio.gather(time_failure(None), time_failure(10))
    await asyncio.sleep(2)  # nothing tells the proxy that the gap has ended
    assert max(await asyncio.gather(time_failure(None), time_failure(10))) < GAP_SECONDS - 3
    assert all(GAP_SECONDS - 1 < seconds < GAP_SECONDS + 3 for seconds in await waiting)


async def test_only_a_limited_number_of_requests_wait_for_one_site(host, proxy, start_task, monkeypatch):
    monkeypatch.setattr(configuration, "MAX_WAITING_REQUESTS", 20)
    await proxy.ensure_running()
    await open_gap(proxy)
    responses = [asyncio.create_task(read_status(await send(host, "/", 10))) for _ in range(50)]

    async def has_refused_the_rest():
        return sum(response.done() for response in responses) >= 30

    await eventually(has_refused_the_rest, what="the requests beyond the limit fail")
    assert status(host, "http://other/") == "200"
    start_task()
    assert sorted(await asyncio.gather(*responses)) == [200] * 20 + [503] * 30


async def test_response_to_an_upload_that_has_waited_for_continue_arrives_whole(host, proxy):
    """Before 3.2, HAProxy cuts off a response that it reads together with a 100."""

    async def respond(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if b"/rejected" in head:
            writer.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        else:
            await reader.readexactly(300_000)
            interim = b"HTTP/1.1 100 Continue\r\n\r\n" if b"expect:" in head.lower() else b""
            writer.write(interim + b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n")
            await asyncio.sleep(0.3)
            writer.write(b"whole")
        writer.close()

    async def announce_upload(path):
        with host.inside():
            connection = socket.create_connection((host.address, 80), WAIT_TIMEOUT)
        reader, writer = await asyncio.open_connection(sock=connection)
        writer.write(
            b"POST %s HTTP/1.1\r\nHost: shop\r\nAccept-Encoding: gzip\r\nContent-Length: 300000\r\n"
            b"Expect: 100-continue\r\n\r\n" % path
        )
        return reader, writer

    await open_gap(proxy)
    reader, writer = await announce_upload(b"/")
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100 ")
        writer.write(bytes(300_000))
        with host.inside():
            listener = socket.create_server(("0.0.0.0", APP))
        async with await asyncio.start_server(respond, sock=listener):
            assert (await reader.readuntil(b"whole")).startswith(b"HTTP/1.1 200 ")
            writer.close()
            # Outside a gap, the task decides whether the client sends its body.
            await open_gap(proxy, seconds=0)
            assert await read_status(await announce_upload(b"/rejected")) == 413
