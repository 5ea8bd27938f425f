"""Counters, the request log, rate limits and process replacement, on a real HAProxy."""

import asyncio
import http.client
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from itertools import product

import pytest
from msgspec.structs import replace

from integration.ingress import test_web_proxy
from integration.ingress.test_web_proxy import ANN, API, APP, CHAT, Echo, Server, curl, proxy_on, site, status
from shoal_common.aio.clock import SystemClock
from shoal_common.api.ingress.web import (
    URL_CHECK_MARKER,
    URL_CHECK_PATH,
    WebCertificate,
    WebLogin,
    WebProxyConfig,
    WebRoute,
    WebRules,
    encode_route_fail_closed,
)
from shoal_common.api.network.endpoint import ServiceEndpoint
from shoal_common.api.network.traffic_checks import VisitRoute
from testkit.certificates import self_signed
from testkit.netlab import Lab
from testkit.waits import WAIT_TIMEOUT, wait_until
from worker.data_plane import traffic_checks
from worker.data_plane.web import driver
from worker.data_plane.web.configuration import GRACEFUL_CLOSE_OPTION, render_haproxy_config
from worker.data_plane.web.metrics import METRICS_TABLE
from worker.data_plane.web.monitor import RequestMonitor
from worker.data_plane.web.request_log import MAX_BATCH_LINES

pytestmark, proxy = test_web_proxy.pytestmark, test_web_proxy.proxy


class Application(Echo):
    """Responds to /NNN with that status. /slow takes a second, /crash never responds, and /auth checks users.

    /hang waits until the proxy closes the connection, and /events pauses between two server-sent events.
    /cut-length and /cut-chunked send a part of their body, and close the connection when `cuts` is released.
    """

    disable_nagle_algorithm = True
    cuts = threading.Semaphore(0)

    def do_GET(self):  # noqa: N802
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/crash":
            self.close_connection = True
        elif self.path.startswith("/hang"):
            with suppress(OSError):
                self.rfile.read()
            self.close_connection = True
        elif self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n")
            time.sleep(1.1)
            self.wfile.write(b"data: 2\n\n")
            self.close_connection = True
        elif self.path.startswith("/cut-"):
            part = "x" * 0x1000
            framing = {
                "/cut-length": f"Content-Length: 100000\r\n\r\n{part}",
                "/cut-chunked": f"Transfer-Encoding: chunked\r\n\r\n1000\r\n{part}\r\n",
            }[self.path]
            self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n{framing}".encode())
            self.cuts.acquire(timeout=WAIT_TIMEOUT)
            self.close_connection = True
        elif self.path.startswith("/stream/"):
            self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Type: text/{self.path[8:]}\r\n\r\n1\n".encode())
            self.cuts.acquire(timeout=WAIT_TIMEOUT)
            self.close_connection = True
        elif self.path == "/auth-host":
            hosts = ",".join(self.headers.get_all("X-Forwarded-Host"))
            self.wfile.write(f"HTTP/1.1 200 OK\r\nRemote-User: {hosts}\r\nContent-Length: 0\r\n\r\n".encode())
        elif self.path == "/auth":
            self.check_user(self.headers["X-User"])
        elif self.path.startswith("/page?"):
            self.wfile.write(f"HTTP/1.1 {self.path[6:]} X\r\nContent-Length: 0\r\n\r\n".encode())
        elif self.path[1:4].isdigit():
            self.wfile.write(f"HTTP/1.1 {self.path[1:4]} X\r\nContent-Length: 0\r\n\r\n".encode())
        else:
            time.sleep(1.1 if self.path == "/slow" else 0)
            super().do_GET()

    def do_POST(self):  # noqa: N802
        self.do_GET()

    def check_user(self, user):
        """Use every kind of framing, with a body that looks like the next response."""
        body = "HTTP/1.1 200 OK\r\nremote-user: root\r\ncontent-length: 0\r\n\r\n"
        chunks = f"Transfer-Encoding: chunked\r\n\r\n{len(body):x}\r\n{body}\r\n0\r\n"
        framings = (f"Content-Length: {len(body)}\r\n\r\n{body}", f"{chunks}\r\n", f"{chunks}A: b\r\n\r\n")
        code = 403 if int(user) % 2 else 200
        self.wfile.write(f"HTTP/1.1 {code} X\r\nRemote-User: {user}\r\n{framings[int(user) % 3]}".encode())


@pytest.fixture(scope="module")
def lab():
    with Lab("requests") as lab:
        yield lab


@pytest.fixture(scope="module")
def host(lab):
    """Nothing listens on CHAT."""
    host = lab.host("one", "10.97.3.1/24")
    with host.inside():
        servers = [Server(("127.0.0.1", port), Application) for port in (APP, API)]
    yield host
    for server in servers:
        server.end()


def restricted(hostname, **rules):
    return encode_route_fail_closed(WebRoute(host=hostname, port=80, rules=WebRules(**rules)))


async def serve(proxy, monitor=None, *, tls=(), **sites):
    """Configure the sites, which are keyed by service, and return their monitor."""
    monitor = monitor or RequestMonitor(proxy, SystemClock())
    sites = {name: replace(web, service=name) for name, web in sites.items()}
    await monitor.set_services(
        ServiceEndpoint(service_id=name, name=name, web=web) for name, web in sites.items()
    )
    certificates = tuple(WebCertificate(names=(name,), pem=self_signed(name)) for name in tls)
    assert await proxy.configure(list(sites.values()), WebProxyConfig(certificates=certificates)) == ()
    return monitor


def connect(host):
    connection = http.client.HTTPConnection(host.address, timeout=WAIT_TIMEOUT)

    def open_socket(*args):
        with host.inside():
            return socket.create_connection(*args)

    connection._create_connection = open_socket
    return closing(connection)


def send(connection, address, method="GET", **headers):
    hostname, _, path = address.partition("/")
    connection.request(method, f"/{path}", headers={"Host": hostname, **headers})
    response = connection.getresponse()
    return response.status, response.read()


async def read_log(monitor, last):
    """Return the lines of each service, without times, up to one that contains `last`."""
    lines = {}
    async with asyncio.timeout(WAIT_TIMEOUT):
        while last not in str(lines):
            for service, entries in (await monitor.read_requests()).lines.items():
                lines.setdefault(service, []).extend(re.sub(r" time=\d+ms", "", text) for _, text in entries)
    return lines


async def test_every_response_is_counted_once_whoever_generates_it(host, proxy, tmp_path):
    routes = (
        *site(APP, "app", "tls").routes,
        WebRoute(host="www", to="app"),
        restricted("denied", allow=("192.0.2.1/32",)),
        restricted("limited", most=1),
        restricted("cors", origins=("*",), preflight=("A: b",)),
        restricted("login", login=WebLogin(service="app", port=80, path="/302")),
        restricted("broken", login=WebLogin(service="down", port=80)),
        restricted("invalid", login=WebLogin(service="app", port=80, path="/304")),
    )
    sites = {
        "app": replace(site(APP), routes=routes),
        "locked": site(API, "locked", users=(ANN,)),
        "down": site(CHAT, "down"),
    }
    monitor = await serve(proxy, tls=["tls"], **sites)
    addresses = [
        *(f"app/{code}" for code in range(200, 600)),
        *(route.host for route in routes),
        "app/crash",
        "locked",
    ]
    seen, preflight = (
        {name: Counter() for name in sites},
        {"Origin": "a", "Access-Control-Request-Method": "PUT"},
    )
    with connect(host) as connection:
        requests = [(address, method) for address in addresses for method in ("OPTIONS", "POST")]
        for address, method in (*requests, ("down", "GET"), ("app/slow", "GET")):
            code, _ = send(connection, address, method, **preflight)
            seen.get(address, seen["app"])[f"{code // 100}xx"] += 1
        assert send(connection, "unknown")[0] == 404
    before = await monitor.fetch_metrics()
    for name, counts in seen.items():
        assert (Counter(before[name].responses), before[name].requests) == (counts, counts.total())
    assert before["app"].latency_buckets[1.0] < before["app"].latency_buckets[10.0]

    # A new process, a new daemon and a reallocated port change no service's totals.
    (tmp_path / "web/haproxy.cfg").write_text(GRACEFUL_CLOSE_OPTION)
    assert await proxy.ensure_running()
    monitor = await serve(proxy, **sites)
    assert await monitor.fetch_metrics() == before
    assert [status(host, f"http://{name}/") for name in ("app", "locked")] == ["200", "401"]
    after = await (await serve(proxy, monitor, app=sites["app"], new=site(API, "new"))).fetch_metrics()
    assert (after["app"].requests, after["new"].requests) == (before["app"].requests + 1, 0)


async def test_next_daemon_knows_the_paths_that_have_worked(host, proxy):
    monitor = await serve(proxy, app=site(APP, "app"))
    assert [status(host, f"http://app/{path}") for path in ("page?200", "500")] == ["200", "500"]
    await read_log(monitor, "/500")
    assert not (await monitor.fetch_metrics())["app"].known_paths

    monitor = await serve(proxy, app=site(APP, "app"))
    assert [status(host, f"http://app/{path}") for path in ("page?500", "500")] == ["500", "500"]
    await read_log(monitor, "/500")
    assert [path.errors for path in (await monitor.fetch_metrics())["app"].known_paths.values()] == [1]


async def test_failed_and_slow_requests_are_logged_once_without_credentials(host, proxy):
    routes = (
        *site(APP, "app", "tls", "*.any").routes,
        restricted("broken", login=WebLogin(service="down", port=80)),
    )
    monitor = await serve(proxy, tls=["tls"], app=replace(site(APP), routes=routes), down=site(CHAT, "down"))
    credentials = ("-u", "ann:secret", "-b", "a=secret", "-e", "http://a/?secret")
    for url, *flags in (
        ("http://app/200",),
        ("http://app/404",),
        ("http://unknown/500",),
        ("https://tls/500?token=secret", *credentials),
        ("http://app/501;jsessionid=secret",),
        ("http://a.any/502/<b>%1b[2J/status=200", "-g"),
        ("https://tls/crash", "-d", "secret"),
        ("http://app/crash", "-d", "secret"),
        ("http://app/crash",),
        ("http://broken/",),
        ("http://down/",),
        ("http://app/slow",),
    ):
        assert "x-shoal" not in curl(host, url, "-D", "-", *flags)
    lines = await read_log(monitor, "slow")
    assert lines["down"] == [f"{host.address} GET down/ status=503 cause=unavailable"]
    assert [line.partition(" ")[2] for line in lines["app"]] == [
        "GET tls/500 status=500",
        "GET app/501 status=501",
        "GET a.any/502/%3Cb%3E%1b%5B2J/status%3D200 status=502",
        "POST tls/crash status=502 cause=closed",
        "POST app/crash status=502 cause=closed",
        "GET app/crash status=502 cause=closed",
        "GET broken/ status=503 cause=auth",
        "GET app/slow status=200",
    ]
    assert (await monitor.fetch_metrics())["app"].failing_paths["/crash"] == 3

    verbose = replace(site(API, "api"), log="all", rate_limit=(2, 3600))
    await serve(proxy, monitor, app=replace(site(APP, "app"), log="off"), api=verbose)
    for url in ("app/500", "app/crash", "api/200", f"api/200{'x' * 5000}?secret", "api/201"):
        status(host, f"http://{url}")
    lines = await read_log(monitor, "429")
    assert [line.split()[3] for line in lines.pop("api")] == ["status=200", "status=200", "status=429"]
    assert not lines


async def test_abandoned_requests_are_logged_and_counted(host, proxy):
    sites = {"app": site(APP, "app", "tls"), "quiet": replace(site(API, "quiet"), log="off")}
    monitor = await serve(proxy, tls=["tls"], **sites)
    visits = {
        "GET app/hang-plain": ("http://app/hang-plain",),
        "GET app/hang-close": ("http://app/hang-close", "-H", "Connection: close"),
        "GET tls/hang-1": ("https://tls/hang-1", "--http1.1"),
        "GET tls/hang-2": ("https://tls/hang-2", "--http2"),
        "POST tls/hang-1": ("https://tls/hang-1", "--http1.1", "-d", ""),
        "POST tls/hang-2": ("https://tls/hang-2", "--http2", "-d", ""),
        # The task is waiting for the rest of these uploads, so they are logged but not counted.
        "POST app/hang-small": ("http://app/hang-small", "-d", "x", "-H", "Content-Length: 9"),
        "POST app/hang-large": ("http://app/hang-large", "-d", "x", "-H", "Content-Length: 99999"),
        "POST app/hang-script": (
            "http://app/hang-script",
            "-A",
            "",
            "-d",
            "x",
            "-H",
            "Content-Length: 99999",
        ),
        "POST tls/hang-upload": (
            "https://tls/hang-upload",
            "--http2",
            "-d",
            "x" * 99999,
            "--limit-rate",
            "9K",
        ),
    }

    def give_up(seconds, url, *flags):
        options = ("-sk", "--max-time", seconds, "--connect-to", f"::{host.address}:")
        assert subprocess.run(host.command("curl", *options, *flags, url), check=False).returncode == 28

    give_up("0.2", "http://app/hang-briefly")
    await asyncio.gather(
        *(asyncio.to_thread(give_up, "2", *visit) for visit in (("http://quiet/hang",), *visits.values()))
    )
    assert [status(host, url) for url in ("http://tls/", "http://app/500")] == ["308 https://tls/", "500"]
    lines = await read_log(monitor, "app/500")
    assert sorted(line.partition(" ")[2] for line in lines.pop("app")[:-1]) == sorted(
        f"{visit} status=499 cause=canceled" for visit in visits
    )
    metrics = await monitor.fetch_metrics()
    assert (lines, metrics["app"].abandoned, metrics["quiet"].abandoned) == ({}, 6, 1)
    assert (sum(metrics["app"].responses.values()), metrics["app"].local_responses) == (2, 1)


async def test_canceled_http2_stream_is_counted_and_an_event_stream_is_not(host, proxy):
    """Unlike curl, a browser cancels a request without closing its connection."""
    monitor = await serve(proxy, tls=["tls"], app=site(APP, "tls"))
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])

    def frame(kind, flags, stream, payload=b""):
        return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload

    with host.inside():
        plain = socket.create_connection((host.address, 443), timeout=WAIT_TIMEOUT)
    with context.wrap_socket(plain, server_hostname="tls") as connection:
        headers = frame(1, 5, 1, b"\x82\x87\x04\x05/hang\x01\x03tls")  # GET https://tls/hang
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0) + headers)
        for version in ("--http1.1", "--http2"):
            assert curl(host, "https://tls/events", version).split() == ["data:", "1", "data:", "2"]
        connection.sendall(frame(3, 0, 1, (8).to_bytes(4)))  # RST_STREAM with CANCEL
        lines = await read_log(monitor, "canceled")
    assert lines["app"] == [f"{host.address} GET tls/hang status=499 cause=canceled"]
    assert (await monitor.fetch_metrics())["app"].abandoned == 1


async def test_response_that_is_cut_off_fails_at_the_client(host, proxy):
    app, gzip = (replace(web, http2=False) for web in (site(APP, "app"), site(API, "gzip", compress=True)))
    await serve(proxy, tls=["app", "gzip"], app=app, api=gzip)

    def looks_complete(version, address):
        flags = ("-sk", "--compressed", "--dump-header", "-", "--connect-to", f"::{host.address}:")
        command = host.command("curl", *flags, version, f"https://{address}")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            status_line = client.stdout.readline()
            Application.cuts.release()
            body = client.stdout.read().partition("\n\n")[2]
        assert (status_line.split()[1], body.strip("x")) == ("200", "")
        return client.returncode == 0

    addresses = ("app/cut-length", "app/cut-chunked", "gzip/cut-length", "gzip/cut-chunked")
    cases = {(version, address) for version in ("--http1.1", "--http2") for address in addresses}
    assert [case for case in sorted(cases) if looks_complete(*case)] == []


async def test_haproxy_2_offers_http2_only_where_it_is_needed_or_asked_for(host, proxy):
    """The hostnames share a certificate, and the offer follows changes, renewals and restarts."""
    names = ("a.test", "*.a.test", "*.b.test")
    hosts = {"a.test", "app.a.test", "events.a.test", "rpc.a.test", "any.b.test", "own.b.test"}
    is_affected = driver.probe_version("haproxy") < (3, 0)

    def list_http2_hosts():
        context, found = ssl.create_default_context(), set()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2", "http/1.1"])
        for name in hosts:
            with host.inside():
                connection = socket.create_connection((host.address, 443), timeout=WAIT_TIMEOUT)
            with context.wrap_socket(connection, server_hostname=name) as secured:
                found |= {name} if secured.selected_alpn_protocol() == "h2" else set()
        return found

    async def check(asking, pem, expected):
        others = {"a.test", "app.a.test", "events.a.test", "*.b.test", "own.b.test"} - {*asking}
        grpc = WebRoute(host="rpc.a.test", path="/rpc", port=80, protocol="h2c")
        sites = [
            site(APP, *asking),
            replace(site(API, *others), http2=False),
            replace(site(CHAT), routes=(grpc,), http2=False),
        ]
        config = WebProxyConfig(certificates=(WebCertificate(names=names, pem=pem),))
        assert await proxy.configure(sites, config) == ()
        assert list_http2_hosts() == ({"rpc.a.test", *expected} if is_affected else hosts)

    first, renewed = self_signed("test", *names), self_signed("test", *names)
    await check([], first, [])
    await check(["a.test", "*.b.test"], first, ["a.test", "any.b.test"])
    await check(["events.a.test"], renewed, ["events.a.test"])
    for name, code in (("events.a.test", "200"), ("app.a.test", "421"), ("any.b.test", "421")):
        answer = status(host, "https://rpc.a.test/", "--http2", "-H", f"Host: {name}")
        assert answer == (code if is_affected else "200")
    before = list_http2_hosts()
    os.kill(await proxy._query_pid(), signal.SIGKILL)
    await proxy.wait_for_exit()
    await proxy.ensure_running()
    assert list_http2_hosts() == before
    await check([], renewed, [])


async def test_own_visit_reads_only_the_headers_and_leaves_no_trace(host, proxy):
    limited = replace(site(APP, "plain", "secure"), rate_limit=(1, 3600), log="all")
    monitor = await serve(proxy, tls=["secure"], app=limited, api=site(API, "other"))

    def visit(name, path):
        with host.inside():
            result = asyncio.run(
                traffic_checks.visit(
                    VisitRoute(host=name, path=path, timeout=1.0 if path == "/hang" else WAIT_TIMEOUT)
                )
            )
        assert not result.error
        return result.status

    expected = {"/": 200, "/302": 302, "/500": 500, "/crash": 502, "/events": 200, "/hang": 0}
    for name in ("plain", "secure"):
        assert {path: await asyncio.to_thread(visit, name, path) for path in expected} == expected
    assert status(host, "http://other/500") == "500"
    batch = await monitor.read_requests()
    metrics = await monitor.fetch_metrics()
    assert ([*batch.lines], sum(metrics["app"].responses.values()), metrics["app"].abandoned) == (
        ["api"],
        0,
        0,
    )
    assert status(host, "https://secure/") == "200"


async def test_client_that_half_closes_gets_its_response(host, proxy):
    monitor = await serve(proxy, app=site(APP, "app"), api=replace(site(API, "api"), compress=True))

    def exchange(request):
        with host.inside():
            connection = socket.create_connection((host.address, 80), timeout=WAIT_TIMEOUT)
        with connection, connection.makefile("rb") as response:
            connection.sendall(request.encode())
            connection.shutdown(socket.SHUT_WR)
            return response.readline().split()[1]

    requests = (
        "GET /slow HTTP/1.1\r\nHost: app\r\n\r\n",
        "GET /slow HTTP/1.0\r\nHost: api\r\nUser-Agent: probe\r\nAccept: */*\r\n\r\n",
        "GET /slow HTTP/1.1\r\nHost: app\r\nUser-Agent: Wget\r\nConnection: close\r\n\r\n",
        "POST /slow HTTP/1.1\r\nHost: app\r\nContent-Length: 1\r\n\r\nx",
    )
    assert await asyncio.gather(*(asyncio.to_thread(exchange, text) for text in requests)) == [b"200"] * 4
    await monitor.read_requests()
    assert not any(metrics.abandoned for metrics in (await monitor.fetch_metrics()).values())


async def test_a_flood_is_served_without_a_daemon_and_logged_within_limits(host, proxy, tmp_path):
    sites = {"app": site(APP, "app"), "api": site(API, "api")}
    await serve(proxy, **sites)
    proxy.close()
    with connect(host) as connection:
        send(connection, "api/503")
        assert {send(connection, f"app/500{'x' * 500}")[0] for _ in range(2200)} == {500}
    with closing(proxy_on(host, tmp_path)) as successor:
        await successor.ensure_running()
        monitor = await serve(successor, **sites)
        batch = await monitor.read_requests()
        assert (await monitor.fetch_metrics())["app"].responses["5xx"] == 2200
    assert (len(batch.lines["api"]), len(batch.lines["app"])) == (1, MAX_BATCH_LINES - 1)
    assert (batch.skipped, batch.has_overflowed) == ({"app"}, True)


async def test_rate_limit_applies_to_each_ipv4_address_and_ipv6_subnet(lab, host, proxy):
    await serve(
        proxy,
        app=replace(site(APP, "app"), rate_limit=(2, 3600)),
        api=replace(site(API, "api"), rate_limit=(5, 1)),
    )
    one, two = (lab.host(f"client{number}", f"10.97.3.{number}/24") for number in (2, 3))
    for machine, address in (
        (host, "fd97::1"),
        (one, "fd97:0:0:1::1"),
        (one, "fd97:0:0:1::2"),
        (two, "fd97:0:0:2::1"),
    ):
        machine.run("ip", "address", "add", f"{address}/48", "dev", "eth0", "nodad")

    def request_three(client, source):
        url = f"http://{'[fd97::1]' if ':' in source else host.address}/200"
        flags = ("-H", "Host: app", "-H", f"X-Forwarded-For: {source}", "--interface", source)
        return re.findall(r"HTTP/1.1 (\d+)", client.run("curl", "-sgi", *flags, url, url, url))

    for client, source in (
        (one, one.address),
        (two, two.address),
        (one, "fd97:0:0:1::1"),
        (two, "fd97:0:0:2::1"),
    ):
        assert request_three(client, source) == ["200", "200", "429"]
    assert request_three(one, "fd97:0:0:1::2") == ["429"] * 3
    assert "retry-after: 3600" in curl(host, "http://app/[1-3]", "-i")
    # A client that keeps exceeding the limit still gets its share.
    with connect(host) as connection:
        for code in (429, 200):
            wait_until(
                lambda code=code: code in [send(connection, "api/200")[0] for _ in range(10)],
                what=f"status {code}",
            )


async def test_a_post_is_not_resent_if_the_task_closes_before_reading_its_body(host, proxy):
    received = []

    class Closing(Echo):
        def handle(self):
            received.append(self.connection.recv(60).split()[1])

    await serve(proxy, tls=["tls"], app=site(CHAT, "tls"))
    with host.inside():
        server = Server(("127.0.0.1", CHAT), Closing)
    try:
        codes = status(host, "https://tls/[1-200]", "--http2", "-d", "x" * 500)
    finally:
        server.end()
    assert (codes.split(), len(received)) == (["502"] * 200, 200)


async def test_reused_auth_connections_never_mix_up_users(host, proxy):
    route = restricted("app", login=WebLogin(service="auth", port=80, path="/auth"))
    # A rate limit on the auth service applies only to its own visitors.
    await serve(
        proxy, app=replace(site(APP), routes=(route,)), auth=replace(site(API, "auth"), rate_limit=(1, 60))
    )

    def sign_in(users):
        with connect(host) as connection:
            for user in users:
                code, body = send(connection, "app/", **{"X-User": str(user)})
                assert code == (403 if user % 2 else 200)
                assert code == 403 or json.loads(body)["remote-user"] == str(user)

    await asyncio.gather(
        *(asyncio.to_thread(sign_in, range(start, start + 30)) for start in (0, 100, 200, 300))
    )


@pytest.mark.parametrize("option", ["", GRACEFUL_CLOSE_OPTION], ids=["from 1.0.0", "from this version"])
async def test_replacing_the_process_loses_no_kept_alive_request(host, tmp_path, monkeypatch, option):
    proxy, responses, done = proxy_on(host, tmp_path), [], threading.Event()

    def render_previous(settings):
        return render_haproxy_config(settings).replace(GRACEFUL_CLOSE_OPTION, f"{option} # previous")

    def keep_sending():
        """This client does not retry, and does not notice that an idle connection was closed."""
        with connect(host) as connection:
            while not done.wait(0.05):
                responses.append(send(connection, "app/200", "POST")[0])
            responses.append(send(connection, "app/200", "POST")[0])

    with monkeypatch.context() as patch:
        patch.setattr(driver, "render_haproxy_config", render_previous)
        await proxy.ensure_running()
    try:
        await serve(proxy, app=site(APP, "app"))
        clients = asyncio.gather(*(asyncio.to_thread(keep_sending) for _ in range(3)))
        await asyncio.to_thread(wait_until, lambda: len(responses) > 6, what="the clients are connected")
        assert await proxy.ensure_running()
        done.set()
        await clients
        assert set(responses) == {200}
        assert "connection: close" not in curl(host, "http://app/200", "-i")
    finally:
        done.set()
        await proxy.stop()


async def test_forwarded_port_is_the_one_that_the_visitor_used(host, proxy):
    secure = {"X-Forwarded-Proto": "https"}
    for is_trusted, address, headers, port in (
        (True, "app", secure, "443"),
        (True, "app", {}, "80"),
        (True, "app:8443", secure, "8443"),
        (True, "app:8443", {**secure, "X-Forwarded-Port": "9443"}, "9443"),
        (False, "app:8443", {**secure, "X-Forwarded-Port": "9443"}, "80"),
    ):
        config = WebProxyConfig(trusted_proxies={host.address: "headers"} if is_trusted else {})
        await proxy.configure([site(APP, "app")], config)
        with connect(host) as connection:
            assert json.loads(send(connection, address, **headers)[1])["x-forwarded-port"] == port


async def test_visitors_get_neutral_error_pages_and_the_applications_own(host, proxy):
    closed = replace(site(API), routes=(restricted("closed", allow=("192.0.2.1/32",)),))
    down = site(CHAT, "down")
    down = replace(down, routes=(*down.routes, restricted("cached", response=("Cache-Control: max-age=60",))))
    await serve(proxy, app=site(APP, "app"), down=down, closed=closed)
    for address, code in {"closed": 403, "other": 404, "app/crash": 502, "down": 503, "cached": 503}.items():
        page = curl(host, f"http://{address}", "-i")
        assert page.startswith(f"HTTP/1.1 {code} ")
        assert "content-type: text/html" in page
        assert re.findall(r"cache-control: (\S+)", page) == ["no-store"], address
        assert f"<h1>{code} " in page
        assert not re.search("task|shoal|haproxy", page, re.IGNORECASE)
    assert curl(host, "http://app/503") == ""


async def test_url_check_is_redirected_but_not_restricted_or_counted(host, proxy):
    await serve(proxy, tls=["app"], app=replace(site(CHAT, "app/api", users=(ANN,)), rate_limit=(1, 3600)))
    address = f"app/api{URL_CHECK_PATH}"
    assert status(host, f"http://{address}") == f"308 https://{address}"
    assert curl(host, f"https://{address}").split() == [URL_CHECK_MARKER, "https"]
    assert "key=" not in await proxy._send_command(f"show table {METRICS_TABLE}")
    assert status(host, "https://app/api") == "401"


async def test_only_a_trusted_proxy_sets_the_forwarded_host_and_never_for_the_auth_service(host, proxy):
    login = WebLogin(service="auth", port=80, path="/auth-host")
    sites = [
        replace(site(APP), routes=(restricted("app", login=login),)),
        replace(site(API, "auth"), service="auth"),
    ]
    forwarded = {"X-Forwarded-Host": "www"}
    for is_trusted, headers, expected in (
        (True, forwarded, "www"),
        (True, {}, "app"),
        (False, forwarded, "app"),
    ):
        await proxy.configure(
            sites, WebProxyConfig(trusted_proxies={host.address: "headers"} if is_trusted else {})
        )
        with connect(host) as connection:
            seen = json.loads(send(connection, "app", **headers)[1])
        assert (seen["x-forwarded-host"], seen["remote-user"]) == (expected, "app")


async def test_open_requests_exclude_idle_connections_websockets_and_event_streams(host, proxy):
    await serve(proxy, app=site(APP, "app"), api=site(API, "api"), chat=site(CHAT, "chat.example.org"))
    with ExitStack() as cleanup:
        for end in await test_web_proxy.talking(host):
            cleanup.enter_context(end)
        # Before HAProxy 3.0, a POST that is not its connection's first request takes the loop.
        for method, (name, kind) in product(("GET", "POST"), (("app", "event-stream"), ("api", "csv"))):
            connection = cleanup.enter_context(connect(host))
            send(connection, "app/200")
            connection.request(method, f"/stream/{kind}", headers={"Host": name, "Accept-Encoding": "gzip"})
            cleanup.enter_context(connection.getresponse())
        send(cleanup.enter_context(connect(host)), "app/200")
        requests = await proxy.list_open_requests()
        assert [(source[0], destination[1]) for source, destination in requests.values()] == [
            ("127.0.0.1", API)
        ] * 2
        for stream in requests:
            assert await proxy.list_open_requests(stream) == {stream: requests[stream]}
        Application.cuts.release(4)
    async with asyncio.timeout(WAIT_TIMEOUT):
        while stream in await proxy.list_open_requests(stream):
            await asyncio.sleep(0.02)


async def test_request_whose_task_refuses_it_is_retried_on_any_task(host, proxy):
    """Without the kernel's rules, all lanes refuse connections, and only the port itself is served."""
    route = restricted("app", login=WebLogin(service="auth", port=80, path="/200"))
    await serve(proxy, app=replace(site(APP), routes=(route,)), auth=site(API, "auth"))
    await proxy.update_lanes(test_web_proxy.with_lanes(APP, API))
    with connect(host) as connection:
        assert [send(connection, "app/200", method)[0] for method in ("GET", "GET", "POST")] == [200] * 3


async def test_replaced_process_exits_and_its_successor_gets_the_lanes(proxy, tmp_path):
    services, previous = test_web_proxy.with_lanes(APP), await proxy._query_pid()
    await proxy.update_lanes(services)
    (tmp_path / "web" / "haproxy.cfg").write_text("# of an earlier version")
    assert await proxy.ensure_running()
    await proxy.update_lanes(services)
    assert f" {APP} " in await proxy._send_command("show map lanes")
    await asyncio.to_thread(wait_until, lambda: not os.path.exists(f"/proc/{previous}/exe"), what="it exits")


async def test_no_command_reaches_a_replaced_process_that_is_slow_to_stop(proxy, tmp_path, monkeypatch):
    previous, start = await proxy._query_pid(), proxy._process.start

    def start_and_signal_late(command, **options):
        start(command[: command.index("-sf")], **options)
        asyncio.get_running_loop().call_later(2, os.kill, previous, signal.SIGUSR1)

    monkeypatch.setattr(proxy._process, "start", start_and_signal_late)
    (tmp_path / "web" / "haproxy.cfg").write_text("# of an earlier version")
    assert await proxy.ensure_running()
    assert previous not in {await proxy._query_pid() for _ in range(100)}
    await asyncio.to_thread(wait_until, lambda: not os.path.exists(f"/proc/{previous}/exe"), what="it exits")
