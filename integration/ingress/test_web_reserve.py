"""A reserve that fails requests gets them only after they have waited for a new task, on a real HAProxy."""

import asyncio
import json
import socket
import time

import pytest
from msgspec.structs import replace

from integration.ingress import test_web_proxy
from integration.ingress.test_web_proxy import API, APP, Echo, Server, curl, site, status
from shoal_common.api.ingress.web import WebCertificate, WebProxyConfig
from testkit.certificates import self_signed
from testkit.netlab import Lab
from testkit.waits import WAIT_TIMEOUT
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_entries import ServiceEntries
from worker.data_plane.plan.service_state import NO_SERVICES, with_service_entries
from worker.data_plane.web.configuration import RESERVE_FAILURES_MAP

pytestmark, proxy = test_web_proxy.pytestmark, test_web_proxy.proxy

WRITE = ("--data", "order")
WAIT_SECONDS = 4


class Shop(Echo):
    """Only the new version can place orders. The response says how many the two versions have received."""

    is_new, orders = False, 0

    def do_GET(self):  # noqa: N802
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        Shop.orders += self.path == "/order"
        if self.path == "/order" and not Shop.is_new:
            self.wfile.write(b"HTTP/1.1 500 X\r\nContent-Length: 0\r\n\r\n")
        else:
            super().do_GET()

    def do_POST(self):  # noqa: N802
        self.do_GET()

    def extra(self):
        return {"is_new": Shop.is_new, "orders": Shop.orders, "received": len(self.body)}


@pytest.fixture(scope="module")
def host():
    with Lab("reserve") as lab:
        host = lab.host("one", "10.97.4.1/24")
        with host.inside():
            servers = [Server(("0.0.0.0", port), Shop) for port in (APP, API)]
        yield host
        for server in servers:
            server.end()


async def route(proxy, *, is_on_reserve):
    Shop.is_new = not is_on_reserve
    ports = tuple(
        PublishedPort(protocol="tcp", port=port, target=80, web=True, is_on_reserve=is_on_reserve)
        for port in (APP, API)
    )
    await proxy.update_lanes(with_service_entries(NO_SERVICES, {"s": ServiceEntries(published=ports)}))


@pytest.fixture(autouse=True, params=[False, True], ids=["plain", "sticky"])
async def _sites(request, proxy):
    Shop.orders = 0
    sites = [replace(site(APP, "shop"), sticky=request.param), site(API, "other")]
    await proxy.configure(sites, WebProxyConfig(), {APP: [1]} if request.param else {})
    await route(proxy, is_on_reserve=True)


def start(host, url, *flags):
    return asyncio.create_task(asyncio.to_thread(curl, host, url, *flags))


@pytest.mark.parametrize("flags", [(), WRITE], ids=["read", "write"])
async def test_request_waits_for_a_new_task_after_the_reserve_has_failed(host, proxy, flags):
    assert status(host, "http://shop/order", *flags) == "500"
    order = start(host, "http://shop/order", *flags)
    await asyncio.sleep(0.5)
    await route(proxy, is_on_reserve=False)
    response = json.loads(await order)
    assert (response["is_new"], response["orders"]) == (True, 2)


@pytest.mark.parametrize(("minutes", "reaches_new_task"), [(9, True), (11, False)])
async def test_failure_of_the_reserve_is_forgotten_after_ten_minutes(host, proxy, minutes, reaches_new_task):
    assert status(host, "http://shop/order") == "500"
    failed_at = int((time.time() - minutes * 60) * 1000)
    assert not (await proxy._send_command(f"set map {RESERVE_FAILURES_MAP} read/{APP} {failed_at}")).strip()
    page = start(host, "http://shop/")
    await asyncio.wait([page], timeout=0.5 if reaches_new_task else WAIT_SECONDS - 0.5)
    await route(proxy, is_on_reserve=False)
    assert json.loads(await page)["is_new"] == reaches_new_task


async def test_waiting_upload_arrives_whole_over_http2(host, proxy, tmp_path):
    (tmp_path / "upload").write_bytes(bytes(5_000_000))
    assert status(host, "http://shop/order", *WRITE) == "500"
    certificates = (WebCertificate(names=("secure",), pem=self_signed("secure")),)
    await proxy.configure([site(APP, "secure")], WebProxyConfig(certificates=certificates))
    upload = start(host, "https://secure/order", "--http2", "--data-binary", f"@{tmp_path}/upload")
    await asyncio.sleep(0.5)
    await route(proxy, is_on_reserve=False)
    assert json.loads(await upload)["received"] == 5_000_000


async def test_failed_write_delays_only_the_writes_of_its_service_and_loses_none(host):
    assert status(host, "http://shop/order", *WRITE) == "500"
    began = asyncio.get_running_loop().time()
    write = start(host, "http://shop/", *WRITE)
    await asyncio.sleep(0.5)
    for url, flags in (("http://shop/", ()), ("http://other/", WRITE)):
        assert not json.loads(await start(host, url, *flags))["is_new"]
    assert not write.done()
    assert not json.loads(await write)["is_new"]
    assert asyncio.get_running_loop().time() - began >= WAIT_SECONDS


async def test_script_that_closes_its_side_gets_a_response_without_flooding_the_log(host, tmp_path):
    assert status(host, "http://shop/order") == "500"
    with host.inside():
        script = socket.create_connection((host.address, 80), WAIT_TIMEOUT)
    with script:
        script.sendall(b"GET / HTTP/1.0\r\nHost: shop\r\n\r\n")
        script.shutdown(socket.SHUT_WR)
        assert b" 200 " in script.recv(100)
    assert (tmp_path / "web" / "log").read_text().count("Lua function") <= 1
