"""The proxy finds a client that has vanished, and keeps the connection of one that is only idle."""

import re
import select
import socket
from contextlib import ExitStack

import pytest

from integration.ingress import test_web_proxy
from integration.ingress.test_web_proxy import APP, site
from shoal_common.api.ingress.web import WebProxyConfig
from testkit.netlab import Lab
from testkit.waits import WAIT_TIMEOUT

pytestmark, proxy = test_web_proxy.pytestmark, test_web_proxy.proxy
UPGRADE = b"Connection: upgrade\r\nUpgrade: chat\r\n\r\n"


@pytest.fixture
def lab():
    with Lab("idle") as lab:
        yield lab


@pytest.fixture
def host(lab):
    return lab.host("one", "10.97.6.1/24")


@pytest.fixture
async def websockets(lab, host, proxy):
    """The client's and the task's socket of two visitors, by the visitor's name."""
    await proxy.configure([site(APP, "chat")], WebProxyConfig())
    sockets = {}
    with ExitStack() as cleanup:
        with host.inside():
            listener = cleanup.enter_context(socket.create_server(("0.0.0.0", APP)))
        listener.settimeout(WAIT_TIMEOUT)
        for number, name in enumerate(("idle", "gone"), 8):
            with lab.host(name, f"10.97.6.{number}/24").inside():
                client = cleanup.enter_context(socket.create_connection((host.address, 80), WAIT_TIMEOUT))
            client.sendall(b"GET / HTTP/1.1\r\nHost: chat\r\n" + UPGRADE)
            task = cleanup.enter_context(listener.accept()[0])
            task.recv(4096)
            task.sendall(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE)
            assert client.recv(4096).startswith(b"HTTP/1.1 101 ")
            client.sendall(b"hello")  # acknowledges the response
            assert task.recv(4096) == b"hello"
            sockets[name] = client, task
        yield sockets


@pytest.mark.usefixtures("websockets")
async def test_idle_clients_are_probed_within_two_minutes(host):
    timers = re.findall(r"keepalive,(\d+)min", host.run("ss", "-Htno", "sport = :80"))
    assert [int(minutes) <= 2 for minutes in timers] == [True, True]


@pytest.mark.soak
async def test_only_the_vanished_client_is_closed_within_five_minutes(lab, websockets):
    lab.unplug("gone")
    (client, kept), (_, abandoned) = websockets["idle"], websockets["gone"]
    assert select.select([kept, abandoned], (), (), 300)[0] == [abandoned]
    kept.sendall(b"still here")
    assert client.recv(4096) == b"still here"
