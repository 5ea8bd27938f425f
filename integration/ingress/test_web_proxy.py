"""HAProxy as the data plane runs it, on a host of its own: names, passwords, certificates, and what happens
when it or the daemon dies.
"""

import asyncio
import hashlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import threading
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, BinaryIO

import grpc
import pytest
from msgspec.structs import replace

from shoal_common.api.ingress.web import (
    FORWARD_AUTH_COOKIE,
    WebCertificate,
    WebLogin,
    WebProxyConfig,
    WebRoute,
    WebRules,
    WebSite,
    encode_route_fail_closed,
)
from shoal_common.api.network.endpoint import ServiceEndpoint
from testkit.assertions import mentions
from testkit.certificates import self_signed
from testkit.console.browsers import CHROME, COOKIES, FIREFOX, curl_flags, with_cookies
from testkit.netlab import Host, Lab, lab_skip_reason
from testkit.waits import WAIT_TIMEOUT, wait_until
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_entries import ServiceEntries
from worker.data_plane.plan.service_state import NO_SERVICES, ServiceState, with_service_entries
from worker.data_plane.web.controller import IngressController
from worker.data_plane.web.driver import (
    PROXY_SOCKET,
    ProxyUnavailable,
    WebProxy,
    lookup_proxy_owner,
    probe_version,
)
from worker.data_plane.web.plan import build_console_ca_bundle

REASON = lab_skip_reason() or ("" if shutil.which("haproxy") else "needs haproxy")
pytestmark = [pytest.mark.root, pytest.mark.skipif(bool(REASON), reason=REASON)]
APP, API, CHAT = 30001, 30002, 30003
ANN = hashlib.sha256(b"Basic " + b64encode(b"ann:secret")).hexdigest()


class Echo(BaseHTTPRequestHandler):
    """Answers with what it was asked."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        said = {
            "port": self.server.server_address[1],
            "path": self.path,
            **{key.lower(): value for key, value in self.headers.items()},
        }
        if "Cookie" in self.headers:
            said["cookie"] = "; ".join(self.headers.get_all("Cookie", ()))
        body = json.dumps(said | self.extra()).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def extra(self) -> dict[str, object]:
        """What else to answer."""
        return {}

    def log_message(self, *words: object) -> None:
        """Say nothing."""


class Server(ThreadingHTTPServer):
    """Ends with its connections, which would hold their namespace."""

    def __init__(
        self, address: tuple[str, int], answer: type[Echo], tls: ssl.SSLContext | None = None
    ) -> None:
        super().__init__(address, answer)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self._open: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        self._open.append(request)
        super().process_request(request, client_address)

    def end(self) -> None:
        self.shutdown()
        self.server_close()
        for one in self._open:
            with suppress(OSError):  # it has ended
                one.shutdown(socket.SHUT_RDWR)


@contextmanager
def serving(host: Host, *ports: int) -> Iterator[None]:
    """A server at each of these ports of 127.0.0.1."""
    with host.inside():
        servers = [Server(("127.0.0.1", port), Echo) for port in ports]
    yield
    for server in servers:
        server.end()


@pytest.fixture
def host() -> Iterator[Host]:
    with Lab("web") as lab:
        made = lab.host("one", "10.97.1.1/24")
        with serving(made, APP, API):
            yield made


def proxy_on(host: Host, folder: Path) -> WebProxy:
    return WebProxy(control=folder / PROXY_SOCKET, directory=folder / "web", namespace=host.namespace)


@pytest.fixture
async def proxy(host: Host, tmp_path: Path) -> AsyncIterator[WebProxy]:
    made = proxy_on(host, tmp_path)
    await made.ensure_running()
    yield made
    await made.stop()


def site(port: int, *places: str, users: tuple[str, ...] = (), compress: bool = False) -> WebSite:
    routes = tuple(
        WebRoute(host=host, path=f"/{path}", port=80)
        for place in places
        for host, _, path in [place.partition("/")]
    )
    return WebSite(routes=routes, ports={80: port}, users=users, compress=compress, http2=True)


def with_lanes(*ports: int) -> ServiceState:
    """Return a state in which each of these backend ports has two tasks."""
    tasks = {"1/a": "10.96.0.2", "2/b": "10.96.0.3"}
    published = (PublishedPort(protocol="tcp", port=port, target=80, web=True, tasks=tasks) for port in ports)
    return with_service_entries(NO_SERVICES, {"s": ServiceEntries(published=tuple(published))})


def curl(host: Host, url: str, *flags: str, browser: Mapping[str, str] = CHROME) -> str:
    """Return the response that a browser on this host gets. Every name resolves to the host itself."""
    options = ("-s", "-m", str(WAIT_TIMEOUT), "-k", "--connect-to", f"::{host.address}:")
    return host.run("curl", *options, *curl_flags(*flags, browser=browser), url)


def status(host: Host, url: str, *flags: str, browser: Mapping[str, str] = CHROME) -> str:
    shown = ("-o", "/dev/null", "-w", "%{http_code} %{redirect_url}")
    return curl(host, url, *shown, *flags, browser=browser).strip()


async def test_names_and_paths_lead_to_their_ports(host: Host, proxy: WebProxy) -> None:
    assert (
        await proxy.configure(
            [site(APP, "app.example.org", "*.example.net"), site(API, "app.example.org/api")],
            WebProxyConfig(),
        )
        == ()
    )
    for url, port in {
        "http://app.example.org/": APP,
        "http://APP.example.org:80/apix?a=b": APP,
        "http://app.example.org./api": API,
        "http://app.example.org/api/v1": API,
        "http://any.example.net/": APP,
    }.items():
        assert json.loads(await asyncio.to_thread(curl, host, url))["port"] == port, url
    assert await asyncio.to_thread(status, host, "http://other.example.org/") == "404"


async def test_the_application_sees_its_client_whatever_that_one_writes_itself(
    host: Host, proxy: WebProxy
) -> None:
    await proxy.configure([site(APP, "app.example.org")], WebProxyConfig())
    forged = {
        "X-Forwarded-For",
        "x_forwarded_for",
        "X-Forwarded-Proto",
        "X-Forwarded-Tls-Client-Cert",
        "X_REAL_IP",
        "True-Client-IP",
        "Cf-Access-Authenticated-User-Email",
        "Proxy",
        "Forwarded",
        "Remote-User",
        "Remote-Sub",
        "X-Scheme",
        "X-Url-Scheme",
        "Front-End-Https",
        "CloudFront-Forwarded-Proto",
        "Forwarded-For",
        "X-Forwarded",
    }
    kept = {"X-Requested-With", "Authorization", "X-Api-Key"}
    flags = [word for name in (*forged, *kept) for word in ("-H", f"{name}: forged")]
    seen = json.loads(
        await asyncio.to_thread(
            curl, host, "http://app.example.org/", *flags, "-H", "Connection: X-Forwarded-For"
        )
    )
    assert (seen["x-forwarded-for"], seen["x-forwarded-proto"], seen["host"]) == (
        host.address,
        "http",
        "app.example.org",
    )
    assert {name for name, value in seen.items() if value == "forged"} == {name.lower() for name in kept}
    # One connection in a hundred is closed after its request, so that new tasks get their share.
    assert seen.get("connection", "close") == "close", "a proxy of the application would remove what it names"
    for browser in (CHROME, FIREFOX):
        seen = json.loads(await asyncio.to_thread(curl, host, "http://app.example.org/", browser=browser))
        assert {name: seen.get(name.lower()) for name in browser} == browser
    for names in ("other.example.org, app.example.org", "app.example.org, other.example.org"):
        listed = await asyncio.to_thread(status, host, "http://app.example.org/", "-H", f"Host: {names}")
        assert listed in ("404", "400"), "Host is not a list"


async def test_a_load_balancer_is_believed_who_its_client_is_if_it_is_a_known_one(
    host: Host, proxy: WebProxy
) -> None:
    certificates = (WebCertificate(names=("app.example.org",), pem=self_signed("app")),)
    asked = (
        "http://app.example.org/",
        "-H",
        "X-Forwarded-For: 192.0.2.1, 192.0.2.7",
        "-H",
        "X-Forwarded-Proto: https",
    )
    one, two = {host.address: "headers"}, {host.address: "headers", "192.0.2.7/32": "headers"}
    for balancers, client in (({}, ""), (one, "192.0.2.7"), (two, "192.0.2.1")):
        await proxy.configure(
            [site(APP, "app.example.org")],
            WebProxyConfig(certificates=certificates, trusted_proxies=balancers),
        )
        if not client:
            assert (await asyncio.to_thread(status, host, *asked)).startswith("308 ")
            continue
        seen = json.loads(await asyncio.to_thread(curl, host, *asked))
        assert (seen["x-forwarded-for"], seen["x-real-ip"], seen["x-forwarded-proto"]) == (
            client,
            client,
            "https",
        )
    await proxy.configure(
        [site(APP, "app.example.org")], WebProxyConfig(trusted_proxies={"10.97.1.0/24": "proxy"})
    )
    seen = json.loads(await asyncio.to_thread(curl, host, "http://app.example.org/", "--haproxy-protocol"))
    assert seen["x-forwarded-for"] == host.address
    with pytest.raises(RuntimeError):
        await asyncio.to_thread(curl, host, "http://app.example.org/")


async def test_people_are_led_from_one_name_to_another(host: Host, proxy: WebProxy) -> None:
    routes = (
        WebRoute(host="example.org", port=80),
        WebRoute(host="www.example.org", to="example.org"),
        WebRoute(host="old.example.org", to="example.com"),
    )
    led = WebSite(routes=routes, ports={80: APP})
    await proxy.configure([led], WebProxyConfig())
    assert (
        await asyncio.to_thread(status, host, "http://www.example.org/a?b=c")
        == "308 http://example.org/a?b=c"
    )
    names = ("example.org", "www.example.org", "old.example.org")
    await proxy.configure(
        [led], WebProxyConfig(certificates=(WebCertificate(names=names, pem=self_signed("example.org")),))
    )
    for scheme in ("http", "https"):
        assert (
            await asyncio.to_thread(status, host, f"{scheme}://www.example.org/a?b=c")
            == "308 https://example.org/a?b=c"
        )
        assert (
            await asyncio.to_thread(status, host, f"{scheme}://old.example.org/a")
            == f"308 {scheme}://example.com/a"
        ), "nobody here knows whether it has HTTPS"


async def test_nobody_gets_past_a_closed_path_by_writing_it_in_another_way(
    host: Host, proxy: WebProxy
) -> None:
    closed = WebSite(routes=(WebRoute(host="app.example.org", path="/admin", matches="beginning"),))
    await proxy.configure([site(APP, "app.example.org"), closed], WebProxyConfig())
    paths = (
        "admin",
        "admin/x",
        "admin.php",
        "%61dmin",
        "/admin",
        "./admin",
        "x/../admin",
        "x/%2E%2e/admin",
        "%zz/../admin",
        "x%2F..%2Fadmin",
        "admin;a=b",
        ";a/admin",
        "x/..;a/admin",
        "\\admin",
        "x\\..\\admin",
    )
    for path in paths:
        assert (
            await asyncio.to_thread(status, host, f"http://app.example.org/{path}", "--path-as-is") == "404"
        ), path
    for path in ("", "x/admin", "a%20b", ".well-known/x", "x//y", "..x", "x;a=b/y", "x%5Cy"):
        assert (
            await asyncio.to_thread(status, host, f"http://app.example.org/{path}", "--path-as-is") == "200"
        ), path
    odd = await asyncio.to_thread(
        status, host, "http://app.example.org/admin", "-H", "Host: app.example.org/x"
    )
    assert odd in ("404", "400"), "newer versions of HAProxy refuse such a name"


async def test_a_certificate_turns_https_on_and_its_successor_is_used_at_once(
    host: Host, proxy: WebProxy
) -> None:
    sites = [site(APP, "app.example.org")]
    for serial in ("one", "two"):
        answers = WebProxyConfig(
            certificates=(WebCertificate(names=("app.example.org",), pem=self_signed(serial)),)
        )
        assert await proxy.configure(sites, answers) == ()
        for name in ("app.example.org", "App.example.org.:80"):
            redirected = await asyncio.to_thread(
                status, host, "http://app.example.org/a?b=c", "-H", f"Host: {name}"
            )
            assert redirected == "308 https://app.example.org/a?b=c"
        said = await asyncio.to_thread(
            curl, host, "https://app.example.org/", "-w", "%{http_version} %{certs}"
        )
        assert f"CN = {serial}" in said or f"CN={serial}" in said
        assert json.JSONDecoder().raw_decode(said)[0]["x-forwarded-proto"] == "https"
    assert await proxy.configure(sites, WebProxyConfig()) == ()
    assert await asyncio.to_thread(status, host, "http://app.example.org/") == "200"


async def test_a_broken_certificate_is_named_and_the_former_one_stays(host: Host, proxy: WebProxy) -> None:
    good = WebCertificate(names=("app.example.org",), pem=self_signed("good"))
    sites = [site(APP, "app.example.org"), site(API, "api.example.org")]
    assert await proxy.configure(sites, WebProxyConfig(certificates=(good,))) == ()
    broken = [
        WebCertificate(names=(name,), pem=b"-----BEGIN CERTIFICATE-----\nx")
        for name in ("app.example.org", "api.example.org")
    ]
    problems = await proxy.configure(sites, WebProxyConfig(certificates=tuple(broken)))
    for problem, name in zip(problems, ("app.example.org", "api.example.org"), strict=True):
        assert mentions(problem, "certificate", name)
    assert await asyncio.to_thread(status, host, "https://app.example.org/") == "200"
    assert await asyncio.to_thread(status, host, "http://api.example.org/") == "200"


async def test_passwords_are_asked_for(host: Host, proxy: WebProxy) -> None:
    await proxy.configure(
        [site(APP, "app.example.org", users=(ANN,)), site(API, "api.example.org")], WebProxyConfig()
    )
    url = "http://app.example.org/"
    assert await asyncio.to_thread(status, host, url) == "401"
    assert await asyncio.to_thread(status, host, url, "-u", "ann:wrong") == "401"
    assert await asyncio.to_thread(status, host, url, "-u", "ann:secret") == "200"
    for scheme in ("basic", "BASIC "):
        sent = f"Authorization: {scheme} {b64encode(b'ann:secret').decode()}"
        assert await asyncio.to_thread(status, host, url, "-H", sent) == "200"
    assert await asyncio.to_thread(status, host, "http://api.example.org/") == "200"


async def test_with_acme_no_password_is_asked_for_before_the_certificate_is_issued(host, proxy):
    def guarded(name, **rules):
        route = WebRoute(host=f"{name}.example.org", rules=WebRules(port=80, **rules))
        return WebSite(routes=(route,), ports={80: API})

    sites = [
        site(APP, "app.example.org", users=(ANN,)),
        replace(site(APP, "plain.example.org", users=(ANN,)), plain=True),
        guarded("labels", users=("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",)),
        guarded("login", login=WebLogin(service="open.example.org")),
        guarded("office", allow=(f"{host.address}/32",)),
        site(API, "open.example.org"),
    ]

    def get_statuses(*flags):
        names = ("app", "labels", "login", "plain", "office", "open")
        return [int(status(host, f"http://{name}.example.org/", *flags)[:3]) for name in names]

    config, https = WebProxyConfig(uses_acme=True, thumbprint="key"), ("-H", "X-Forwarded-Proto: https")
    await proxy.configure(sites, config)
    assert await asyncio.to_thread(get_statuses) == [503, 503, 503, 401, 200, 200]
    assert await asyncio.to_thread(get_statuses, "-u", "ann:secret", *https) == [503, 503, 503, 200, 200, 200]
    challenge = "http://app.example.org/.well-known/acme-challenge/token"
    assert await asyncio.to_thread(curl, host, challenge) == "token.key"

    await proxy.configure(sites, replace(config, trusted_proxies={host.address: "headers"}))
    assert await asyncio.to_thread(get_statuses, *https) == [401, 401, 200, 401, 200, 200]
    assert (await asyncio.to_thread(get_statuses))[:3] == [503] * 3

    certificate = WebCertificate(names=("app.example.org",), pem=self_signed("app"))
    await proxy.configure(sites, replace(config, certificates=(certificate,)))
    assert (await asyncio.to_thread(get_statuses))[0] == 308
    assert await asyncio.to_thread(status, host, "https://app.example.org/", "-u", "ann:secret") == "200"


async def test_a_sign_on_service_decides_who_passes_and_without_it_nobody_does(
    host: Host, proxy: WebProxy
) -> None:
    def behind(name: str) -> WebSite:
        login = WebLogin(
            service="auth", port=9, path=f"/{name}?a=b", free=("/free",), page="http://auth/?to="
        )
        route = WebRoute(host=f"{name}.example.org", port=80, rules=WebRules(login=login))
        return WebSite(routes=(encode_route_fail_closed(route),), ports={80: APP})

    answers = {
        "in": (
            b"200 OK\r\nRemote-User: ann\r\nRemote-Groups: a\r\nRemote-Groups: b,c\r\nRemote-Email: \r\n"
            b"Set-Cookie: s=1; Expires=Tue, 05 Mar 2080 10:00:00 GMT"
        ),
        # The response of Authelia's endpoint for nginx.
        "portal": b"401 Unauthorized\r\nLocation: http://auth.example.org/?rd=x",
        "page": b"302 Found\r\nLocation: http://auth.example.org/\r\nSet-Cookie: s=1\r\nSet-Cookie: t=1",
        "bare": b"401 Unauthorized",
        "same": b"304 Not Modified",
        "odd": b"\0\r\n",
    }

    def answer(head: bytes) -> bytes:
        said = answers[head.partition(b"?")[0].rpartition(b"/")[2].decode()]
        return b"HTTP/1.1 " + said + b"\r\nContent-Length: 0\r\n\r\n"

    auth = WebSite(service="auth", routes=(WebRoute(host="auth.example.org", port=9),), ports={9: CHAT})
    await proxy.configure([*map(behind, answers), auth], WebProxyConfig())
    forged = ("-H", "Remote_User: root", "-H", "X-Auth-Request-User: root")
    statuses = {}
    with application(host, answer) as asked:
        seen = json.loads(await asyncio.to_thread(curl, host, "http://in.example.org/x?y", *forged))
        assert (seen["remote-user"], seen["remote-groups"], seen["remote-email"]) == ("ann", "b,c", "")
        assert seen["cookie"] == COOKIES
        assert "root" not in seen.values()
        question = asked[0].lower()
        for line in (
            b"x-forwarded-method: get",
            b"x-forwarded-uri: /x?y",
            b"x-forwarded-host: in.example.org",
            *(f"{name}: {CHROME[name]}".lower().encode() for name in ("Accept", "Cookie", "User-Agent")),
        ):
            assert line in question
        for name in answers:
            url = f"http://{name}.example.org/a"
            statuses[name] = await asyncio.to_thread(status, host, url, *forged)
            assert await asyncio.to_thread(status, host, url, *forged, browser=FIREFOX) == statuses[name]
        # Scripts cannot follow a redirect to a sign-in page.
        for script in ("Accept: application/json, text/plain, */*", "X-Requested-With: XMLHttpRequest"):
            for name in ("bare", "portal"):
                assert (
                    await asyncio.to_thread(status, host, f"http://{name}.example.org/", "-H", script)
                    == "401"
                )
        renewed = await asyncio.to_thread(curl, host, "http://in.example.org/", "-D", "-")
        assert "set-cookie: s=1; Expires=Tue, 05 Mar 2080 10:00:00 GMT" in renewed
        cookies = await asyncio.to_thread(curl, host, "http://page.example.org/", "-D", "-")
        assert cookies.count("set-cookie") == 2
        assert await asyncio.to_thread(status, host, "http://odd.example.org/free/x") == "200"
    assert statuses == {
        "in": "200",
        "portal": "302 http://auth.example.org/?rd=x",
        "page": "302 http://auth.example.org/",
        "bare": "302 http://auth/?to=http%3A%2F%2Fbare.example.org%2Fa",
        "same": "503",
        "odd": "502",
    }
    # A load balancer passes on what its clients wrote.
    rules = WebRules(login=WebLogin(service="auth", port=9, path="/in?", headers=("Remote-User",)))
    route = encode_route_fail_closed(WebRoute(host="in.example.org", port=80, rules=rules))
    balanced = WebProxyConfig(trusted_proxies={host.address: "headers"})
    await proxy.configure([WebSite(routes=(route,), ports={80: APP}), auth], balanced)
    page = "<p>Sign in</p>" * 1000
    for framing in (
        f"Content-Length: {len(page)}\r\n\r\n{page}",
        f"Transfer-Encoding: chunked\r\n\r\n3\r\n{page[:3]}\r\n{len(page) - 3:x}\r\n{page[3:]}\r\n0\r\n\r\n",
        f"Connection: close\r\n\r\n{page}",
    ):
        response = f"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 403 Forbidden\r\n{framing}".encode()
        with application(host, lambda head, response=response: response):
            shown = await asyncio.to_thread(curl, host, "http://in.example.org/", "-w", "%{http_code}")
            assert shown == f"{page}403"
    with application(host, lambda head: b"HTTP/1.0 403 Forbidden\r\n\r\n"):
        assert await asyncio.to_thread(status, host, "http://in.example.org/") == "403"
    with application(host, answer):
        seen = json.loads(
            await asyncio.to_thread(curl, host, "http://in.example.org/", "-H", "Remote-Groups: x")
        )
    assert (seen["remote-user"], seen.get("remote-groups")) == ("ann", None)
    assert await asyncio.to_thread(status, host, "http://in.example.org/") == "503", "it is gone"
    await proxy.configure([behind("in")], WebProxyConfig())
    assert await asyncio.to_thread(status, host, "http://in.example.org/") == "503", "it has no name"


async def test_the_console_is_asked_about_a_visitor_and_not_about_every_picture(
    host: Host, proxy: WebProxy
) -> None:
    questions: list[bytes] = []
    is_signed_in = True

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        questions.append(await reader.readuntil(b"\r\n\r\n"))
        said = b"200 OK\r\nRemote-User: ann" if is_signed_in else b"401 Unauthorized"
        writer.write(b"HTTP/1.1 " + said + b"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    login = WebLogin(accounts=True, teams=("shop",), free=("/free",))
    route = encode_route_fail_closed(WebRoute(host="app.example.org", port=80, rules=WebRules(login=login)))
    sites, url = [WebSite(routes=(route,), ports={80: APP})], "http://app.example.org/"
    await proxy.configure(sites, WebProxyConfig())
    assert await asyncio.to_thread(status, host, url) == "503", "there is no console"
    await proxy.configure(sites, WebProxyConfig(console="console.example.org"))
    assert await asyncio.to_thread(status, host, url) == "503", "no manager answers"

    server = await asyncio.start_unix_server(answer, proxy.console_socket)
    if (owner := lookup_proxy_owner()) is not None:
        os.chown(proxy.console_socket, *owner)
    async with server:
        cookies = ("-H", f"Cookie: {with_cookies(f'{FORWARD_AUTH_COOKIE}=p')}", "-H", "Remote-User: root")
        # One connection, as each thread of HAProxy asks for itself.
        seen = await asyncio.to_thread(curl, host, f"{url}[1-9]", *cookies)
        assert seen.count('"remote-user": "ann"') == 9
        assert seen.count(f'"cookie": {json.dumps(with_cookies())}') == 9, (
            "the application does not get what people are known by"
        )
        large = "a=" + "x," * 15_000
        for sent, left in {
            (f"{FORWARD_AUTH_COOKIE}=p",): "",
            (f"{FORWARD_AUTH_COOKIE}=p; b=2,3",): "b=2,3",
            (f"a=1; {FORWARD_AUTH_COOKIE}=p; {FORWARD_AUTH_COOKIE}=q",): "a=1",
            (
                f"my{FORWARD_AUTH_COOKIE}=1; a=1,{FORWARD_AUTH_COOKIE}=2; {FORWARD_AUTH_COOKIE}=p",
            ): f"my{FORWARD_AUTH_COOKIE}=1; a=1,{FORWARD_AUTH_COOKIE}=2",
            (f"{large}; {FORWARD_AUTH_COOKIE}=p",): large,
            ("a=1", f"{FORWARD_AUTH_COOKIE}=p; b=2", "c=3"): "a=1; b=2; c=3",
        }.items():
            lines = (word for line in sent for word in ("-H", f"Cookie: {line}"))
            free = json.loads(await asyncio.to_thread(curl, host, f"{url}free", *lines))
            assert free.get("cookie", "") == left
        assert len(questions) == 1
        assert questions[0].startswith(b"GET /?console=console.example.org&team=shop HTTP/1.1\r\n")
        assert b"\r\nhost: sign-on\r\n" in questions[0].lower()
        # A ticket is for the console, also if the visitor is known.
        await asyncio.to_thread(status, host, f"{url}?shoal-ticket=t", *cookies)
        assert len(questions) == 2
        is_signed_in = False
        for more in ((), ("-b", f"{FORWARD_AUTH_COOKIE}=another"), ("-b", f"a=1,{FORWARD_AUTH_COOKIE}=p")):
            assert await asyncio.to_thread(status, host, url, *more) == "401"
    assert await asyncio.to_thread(status, host, url, *cookies) == "200"
    assert await asyncio.to_thread(status, host, url, "-b", f"{FORWARD_AUTH_COOKIE}=another") == "503", (
        "others wait"
    )


async def test_another_node_takes_the_visitors_of_the_console_while_a_daemon_is_gone(tmp_path: Path) -> None:
    name, requests = "console.example.org", list[bytes]()
    certificate = WebCertificate(names=(name,), pem=self_signed(name))
    another = WebCertificate(names=(name,), pem=self_signed(name))

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    with Lab("web") as lab:
        hosts = [lab.host(which, f"10.97.1.{number}/24") for number, which in enumerate(("one", "two"), 1)]
        proxies = [proxy_on(host, tmp_path / host.address) for host in hosts]

        async def hold(proxy: WebProxy, certificate: WebCertificate) -> None:
            answers = WebProxyConfig(console=name, certificates=(certificate,))
            others = [host.address for host, its in zip(hosts, proxies, strict=True) if its is not proxy]
            await proxy.ensure_running(ca_bundle=build_console_ca_bundle(answers))
            assert await proxy.configure([], answers, peer_addresses=others) == ()

        async def visit(*flags: str) -> str:
            return await asyncio.to_thread(status, hosts[0], f"https://{name}/live", *flags)

        try:
            for proxy in proxies:
                await hold(proxy, certificate)
            assert await visit() == "503", "both daemons are gone"
            async with await asyncio.start_unix_server(answer, proxies[1].console_socket):
                if (owner := lookup_proxy_owner()) is not None:
                    os.chown(proxies[1].console_socket, *owner)
                for flags in ((), ("-d", "name=ann"), ("--http1.1", "-H", "X-Forwarded-For: 192.0.2.1")):
                    assert await visit(*flags) == "204"
                    assert f"x-forwarded-for: {hosts[0].address}\r\n".encode() in requests.pop().lower()
                await hold(proxies[1], another)
                assert await visit() == "503", "a host with another certificate may be anybody"
            assert requests == []
        finally:
            for proxy in proxies:
                await proxy.stop()


async def test_a_site_is_open_to_some_addresses_only(host: Host, proxy: WebProxy) -> None:
    for network, code in (("10.97.0.0/16", "200"), ("10.98.0.0/16", "403"), ("fd00::/8", "403")):
        route = WebRoute(host="app.example.org", port=80, rules=WebRules(allow=("192.0.2.1/32", network)))
        await proxy.configure(
            [WebSite(routes=(encode_route_fail_closed(route),), ports={80: APP})], WebProxyConfig()
        )
        assert await asyncio.to_thread(status, host, "http://app.example.org/") == code
    # HAProxy takes no line of this length, and would give the path to the site around it.
    many = tuple(f"10.97.{number}.0/24" for number in range(256)) * 8
    admin = WebRoute(host="app.example.org", path="/admin", port=80, rules=WebRules(allow=many))
    guarded = WebSite(routes=(encode_route_fail_closed(admin),), ports={80: API})
    (problem,) = await proxy.configure([site(APP, "app.example.org"), guarded], WebProxyConfig())
    assert mentions(problem, "app.example.org/admin", "disabled")
    assert await asyncio.to_thread(status, host, "http://app.example.org/admin") == "404"


async def test_rules_from_labels_change_what_tasks_and_people_get(host: Host, proxy: WebProxy) -> None:
    rules = WebRules(
        strip=("/api",),
        add="/v1",
        request=("X-Team: a: b",),
        response=("Server: ", "X-Frame-Options: DENY"),
    )
    limited = WebRules(most=2)
    shared = WebRules(origins=("https://a.example",), preflight=("Access-Control-Allow-Methods: PUT",))
    # Both have the password "secret".
    users = "ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/", "bob:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="
    routes = (
        WebRoute(host="app.example.org", path="/api", port=80, rules=rules),
        WebRoute(host="few.example.org", port=80, rules=limited),
        WebRoute(host="api.example.org", port=80, rules=shared),
        WebRoute(host="own.example.org", port=80, rules=WebRules(users=users)),
    )
    site = WebSite(routes=tuple(map(encode_route_fail_closed, routes)), ports={80: APP})
    await proxy.configure([site], WebProxyConfig())
    said = await asyncio.to_thread(curl, host, "http://app.example.org/api/a%20b?c=d", "-D", "-")
    assert "x-frame-options: DENY" in said
    assert "server:" not in said
    seen = json.loads(said[said.index("{") :])
    assert (seen["path"], seen["x-team"], seen["x-forwarded-prefix"]) == ("/v1/a%20b?c=d", "a: b", "/api")
    for prefix in ("//api", "/%61pi"):
        output = await asyncio.to_thread(curl, host, f"http://app.example.org{prefix}/a%2Fb", "--path-as-is")
        assert json.loads(output)["path"] == "/v1/a%2Fb"
    for user, code in {"ann:secret": "200", "bob:secret": "200", "ann:secreT": "401", "eve:": "401"}.items():
        assert await asyncio.to_thread(status, host, "http://own.example.org/", "-u", user) == code
    assert await asyncio.to_thread(status, host, "http://own.example.org/") == "401"
    shouted = f"Authorization: BASIC {b64encode(b'ann:secret').decode()}"
    assert await asyncio.to_thread(status, host, "http://own.example.org/", "-H", shouted) == "200"
    for origin, is_allowed in {"https://a.example": True, "https://b.example": False}.items():
        asked = "-D", "-", "-H", f"Origin: {origin}"
        preflight = "-X", "OPTIONS", "-H", "Access-Control-Request-Method: PUT"
        for flags in (asked, (*asked, *preflight)):
            said = await asyncio.to_thread(curl, host, "http://api.example.org/", *flags)
            assert said.startswith("HTTP/1.1 200")
            assert (f"access-control-allow-origin: {origin}" in said) == is_allowed
    # The rate is that of ten seconds, so one client asks three times.
    assert await asyncio.to_thread(status, host, "http://few.example.org/[1-3]") == "200 200 429"


async def test_a_ca_finds_an_answer_to_each_token_at_all_names_that_need_a_certificate(
    host: Host, proxy: WebProxy
) -> None:
    plain = replace(site(API, "plain.example.org"), plain=True)
    await proxy.configure([site(APP, "app.example.org/only"), plain], WebProxyConfig(thumbprint="def"))
    for name in ("app.example.org", "new.example.org"):
        assert (
            await asyncio.to_thread(curl, host, f"http://{name}/.well-known/acme-challenge/a-b_c")
            == "a-b_c.def"
        )
    for path in ("a/b", "<a>", ""):
        assert (
            await asyncio.to_thread(status, host, f"http://app.example.org/.well-known/acme-challenge/{path}")
            == "404"
        ), path
    told = json.loads(
        await asyncio.to_thread(curl, host, "http://plain.example.org/.well-known/acme-challenge/abc")
    )
    assert told["port"] == API, "an application may speak to a CA itself"


async def test_it_starts_again_with_all_that_it_held(host: Host, proxy: WebProxy, tmp_path: Path) -> None:
    answers = WebProxyConfig(
        certificates=(WebCertificate(names=("app.example.org",), pem=self_signed("kept")),)
    )
    await proxy.configure([site(APP, "app.example.org")], answers)
    assert {oct(path.stat().st_mode)[-2:] for path in (tmp_path / "web").iterdir() if path.is_file()} == {
        "00"
    }, "only root may read the keys"
    gone = asyncio.create_task(proxy.wait_for_exit())
    await asyncio.sleep(0)
    os.kill(await proxy._query_pid(), signal.SIGKILL)
    await gone
    assert await proxy.ensure_running(), "it is a new one"
    assert await asyncio.to_thread(status, host, "https://app.example.org/") == "200"


@pytest.mark.parametrize("has_invalid_certificate", [False, True])
async def test_a_new_process_serves_its_routes_from_the_first_request(
    host, tmp_path, monkeypatch, has_invalid_certificate
):
    proxy, first_responses = proxy_on(host, tmp_path), []
    controller, configure = IngressController(proxy), proxy.configure
    services = [ServiceEndpoint(service_id="id", name="app", web=site(APP, "app.example.org"))]
    certificates = [WebCertificate(names=("app.example.org",), pem=self_signed("app"))]
    if has_invalid_certificate:
        certificates.append(WebCertificate(names=("other.example.org",), pem=b"invalid"))

    async def request_and_configure(*args):
        url = f"{'http' if has_invalid_certificate else 'https'}://app.example.org/"
        first_responses.append(await asyncio.to_thread(status, host, url))
        return await configure(*args)

    monkeypatch.setattr(proxy, "configure", request_and_configure)
    options = {"source": "", "peer_addresses": (), "recheck": False}
    try:
        await controller.apply(services, None, {}, **options)
        assert not await proxy._query_pid()
        await controller.apply(services, WebProxyConfig(certificates=tuple(certificates)), {}, **options)
        assert first_responses == ["308 https://app.example.org/" if has_invalid_certificate else "200"]
        assert len(controller.problems) == has_invalid_certificate
        assert await asyncio.to_thread(status, host, "https://app.example.org/") == "200"
    finally:
        await controller.stop()


async def test_a_process_that_starts_too_slowly_is_killed_and_the_certificates_are_kept(
    host, tmp_path, monkeypatch
):
    slow = tmp_path / "bin/haproxy"
    slow.parent.mkdir()
    slow.write_text('#!/bin/sh\n[ "$1" = -v ] || exec sleep 100\n')
    slow.chmod(0o755)
    certificates = tmp_path / "web/certificates"
    certificates.parent.mkdir()
    certificates.write_text("a.pem app.example.org\n")
    monkeypatch.setenv("PATH", f"{slow.parent}:{os.environ['PATH']}")
    monkeypatch.setattr("worker.data_plane.web.driver._START_TIMEOUT", 0.2)
    proxy = proxy_on(host, tmp_path)
    with pytest.raises(ProxyUnavailable):
        await proxy.ensure_running()
    wait_until(proxy._process.reap, what="the process has exited")
    assert certificates.read_text() == "a.pem app.example.org\n"


async def test_the_next_daemon_takes_it_over_as_it_is(host: Host, proxy: WebProxy, tmp_path: Path) -> None:
    answers = WebProxyConfig(
        certificates=(WebCertificate(names=("app.example.org",), pem=self_signed("kept")),)
    )
    await proxy.configure([site(APP, "app.example.org")], answers)
    before = await proxy._query_pid()
    proxy.close()
    after = proxy_on(host, tmp_path)
    assert await after.ensure_running()
    assert await after._query_pid() == before
    assert await after.configure([site(API, "app.example.org")], answers) == ()
    assert json.loads(await asyncio.to_thread(curl, host, "https://app.example.org/"))["port"] == API


async def test_the_program_at_port_80_is_named(host: Host, tmp_path: Path) -> None:
    with serving(host, 80), pytest.raises(ProxyUnavailable, match=rf"\b80\b.*\b{os.getpid()}\b"):
        await proxy_on(host, tmp_path).ensure_running()
    made = proxy_on(host, tmp_path)
    await made.ensure_running()
    await made.stop()
    wait_until(lambda: not (tmp_path / "web").exists(), what="its files are gone")


async def talking(host: Host) -> tuple[socket.socket, socket.socket]:
    """A websocket that is open: the client's end, and the application's."""
    with host.inside():
        listener = socket.create_server(("127.0.0.1", CHAT))
        client = socket.create_connection((host.address, 80), timeout=WAIT_TIMEOUT)
    key = b64encode(os.urandom(16))
    client.sendall(
        b"GET /chat HTTP/1.1\r\nHost: chat.example.org\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: " + key + b"\r\n\r\n"
    )
    application, _ = await asyncio.to_thread(listener.accept)
    listener.close()
    asked = await asyncio.to_thread(application.recv, 4000)
    assert b"websocket" in asked.lower()
    accepted = b64encode(hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
    application.sendall(
        (
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "
            b"websocket\r\nSec-WebSocket-Accept: "
        )
        + accepted
        + b"\r\n\r\n"
    )
    assert b" 101 " in await asyncio.to_thread(client.recv, 4000)
    return client, application


async def test_a_websocket_lives_through_a_hundred_changes_and_an_upgrade(
    host: Host, proxy: WebProxy, tmp_path: Path
) -> None:
    chat = site(CHAT, "chat.example.org")
    await proxy.configure([chat], WebProxyConfig())
    client, application = await talking(host)
    with client, application:
        for number in range(100):
            assert (
                await proxy.configure([chat, site(APP, f"app{number}.example.org")], WebProxyConfig()) == ()
            )
        before = await proxy._query_pid()
        assert not await proxy.has_unlisted_requests()
        (tmp_path / "web" / "haproxy.cfg").write_text("# of an earlier version")
        assert await proxy.ensure_running()
        assert await proxy._query_pid() != before
        assert await proxy.has_unlisted_requests()
        assert await asyncio.to_thread(status, host, "http://app99.example.org/") == "200"
        for one, other in ((client, application), (application, client)):
            one.sendall(b"still here")
            assert await asyncio.to_thread(other.recv, 100) == b"still here"
    async with asyncio.timeout(WAIT_TIMEOUT):
        while Path(f"/proc/{before}").exists():  # it ends with its last connection
            assert not await proxy.ensure_running()
            await asyncio.sleep(0.05)


def read_by_http2(connection: socket.socket, said: BinaryIO) -> None:
    """Read up to the head of the first request, behind the first line of HTTP/2."""
    said.read(len("SM\r\n\r\n"))
    connection.sendall(bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)))  # no settings
    while (frame := said.read(9))[3] != 1:
        said.read(int.from_bytes(frame[:3]))


@contextmanager
def application(
    host: Host, answer: Callable[[bytes], bytes], tls: ssl.SSLContext | None = None
) -> Iterator[list[bytes]]:
    """An application that reads a request, answers it, and ends the connection.

    Gives the heads of the requests.
    """
    with host.inside():
        listener = socket.create_server(("127.0.0.1", CHAT), backlog=100)
    heads: list[bytes] = []

    def serve() -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                if tls is not None:
                    connection = tls.wrap_socket(connection, server_side=True)
                with connection, connection.makefile("rb") as said:
                    heads.append(b"".join(iter(said.readline, b"\r\n")))
                    if heads[-1] == b"PRI * HTTP/2.0\r\n":
                        read_by_http2(connection, said)
                    if length := re.search(rb"content-length: (\d+)", heads[-1].lower()):
                        said.read(int(length[1]))
                    connection.sendall(answer(heads[-1]))

    threading.Thread(target=serve, daemon=True).start()
    yield heads
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()


CERTIFICATE = WebCertificate(names=("chat.example.org",), pem=self_signed("chat"))


async def test_a_request_that_an_application_does_not_answer_fails_and_nobody_sends_it_again(
    host: Host, proxy: WebProxy, tmp_path: Path
) -> None:
    """HTTP/2 has an error that tells clients to do so, as has the end of an HTTP/1.1 connection that was used
    before.
    """
    (tmp_path / "own.pem").write_bytes(self_signed("own"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "own.pem")
    requests = ((("-d", "order=1"), 1), (("-T", "/proc/self/exe"), 1), ((), 2))
    # By HTTP/2, the application ends before it has read an upload, and no question is repeated.
    for protocol, tls, tried in (
        ("", None, requests),
        ("https", context, requests),
        ("h2c", None, requests[:1]),
    ):
        chat = WebRoute(host="chat.example.org", port=80, protocol=protocol)
        await proxy.configure(
            [WebSite(routes=(chat,), ports={80: CHAT}, http2=True)],
            WebProxyConfig(certificates=(CERTIFICATE,)),
        )
        with application(host, lambda head: b"", tls) as asked:
            for version in ("--http2", "--http1.1"):
                for body, times in tried:
                    assert (
                        await asyncio.to_thread(status, host, "https://chat.example.org/", version, *body)
                        == "502"
                    ), (protocol, version, body)
                    assert len(asked) == times, "only a question may be asked a second time"
                    asked.clear()
    await proxy.configure([site(CHAT, "chat.example.org"), site(APP, "app.example.org")], WebProxyConfig())
    with application(host, lambda head: b"") as asked:
        with host.inside():
            client = socket.create_connection((host.address, 80), timeout=WAIT_TIMEOUT)
        with client:
            for request, code in (
                (b"GET / HTTP/1.1\r\nHost: app", 200),
                (b"POST / HTTP/1.1\r\nContent-Length: 0\r\nHost: chat", 502),
            ):
                client.sendall(request + b".example.org\r\n\r\n")
                with http.client.HTTPResponse(client) as response:
                    await asyncio.to_thread(response.begin)
                    await asyncio.to_thread(response.read)
                assert response.status == code
        assert len(asked) == 1


async def test_large_and_many_headers_pass_in_both_directions(host: Host, proxy: WebProxy) -> None:
    await proxy.configure([site(CHAT, "chat.example.org")], WebProxyConfig(certificates=(CERTIFICATE,)))
    many = b"".join(b"X-Field-%d: x\r\n" % number for number in range(200))
    cookie = "a=" + "x" * 42_000  # 46 KB with the other fields
    flags = [
        "-H",
        f"Cookie: {cookie}",
        *(word for number in range(200) for word in ("-H", f"X-Field-{number}: x")),
    ]
    with application(
        host,
        lambda head: (
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nSet-Cookie: %b\r\n%b\r\n" % (cookie.encode(), many)
        ),
    ) as asked:
        for version in ("--http2", "--http1.1"):
            assert (
                await asyncio.to_thread(status, host, "https://chat.example.org/", version, *flags) == "200"
            )
            assert cookie.encode() in asked[-1]
            assert asked[-1].lower().count(b"x-field-") == 200


async def test_http2_and_compression(host: Host, proxy: WebProxy) -> None:
    answers = WebProxyConfig(
        certificates=(WebCertificate(names=("app.example.org",), pem=self_signed("app")),)
    )
    await proxy.configure([site(APP, "app.example.org", compress=True)], answers)
    shown = ("-o", "/dev/null", "-D", "-", "-H", "Accept-Encoding: gzip")
    said = await asyncio.to_thread(curl, host, "https://app.example.org/", *shown)
    assert said.startswith("HTTP/2 200")
    assert "content-encoding: gzip" in said.lower()


async def test_tasks_that_only_speak_tls_are_asked_by_it(host: Host, proxy: WebProxy, tmp_path: Path) -> None:
    route = WebRoute(host="chat.example.org", port=80, protocol="https")
    await proxy.configure([WebSite(routes=(route,), ports={80: CHAT})], WebProxyConfig())
    (tmp_path / "own.pem").write_bytes(self_signed("own"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "own.pem")
    asked = []
    context.sni_callback = lambda connection, name, _: asked.append(name)
    with host.inside():
        server = Server(("127.0.0.1", CHAT), Echo, context)
    assert json.loads(await asyncio.to_thread(curl, host, "http://chat.example.org/"))["port"] == CHAT
    server.end()
    assert asked == ["chat.example.org"]


class Calls(grpc.GenericRpcHandler):
    """A service with a call that answers, and one that fails."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
            if handler_call_details.method.endswith("fail"):
                context.abort(grpc.StatusCode.NOT_FOUND, "not here")
            return request

        return grpc.unary_unary_rpc_method_handler(answer)


NO_HTTP2_RETRY = pytest.mark.xfail(
    not REASON and probe_version("haproxy") >= (3, 2),
    reason="HAProxy 3.2 doesn't retry a refused HTTP/2 connection",
    raises=AssertionError,
)


@pytest.mark.parametrize("needs_retry", [False, pytest.param(True, marks=NO_HTTP2_RETRY)])
async def test_grpc_reaches_tasks_that_are_asked_by_http2(
    host: Host, proxy: WebProxy, tmp_path: Path, needs_retry: bool
) -> None:
    route = WebRoute(host="chat.example.org", port=80, protocol="h2c")
    await proxy.configure(
        [WebSite(routes=(route,), ports={80: CHAT})], WebProxyConfig(certificates=(CERTIFICATE,))
    )
    server = grpc.server(ThreadPoolExecutor(1), handlers=[Calls()])
    with host.inside():
        server.add_insecure_port(f"127.0.0.1:{CHAT}")
    server.start()
    (tmp_path / "message").write_bytes(b"\0\0\0\0\2hi")
    flags = (
        "-D",
        "-",
        "-H",
        "Content-Type: application/grpc",
        "-H",
        "TE: trailers",
        "--data-binary",
        f"@{tmp_path}/message",
    )
    if needs_retry:
        await proxy.update_lanes(with_lanes(CHAT))  # nothing listens on the lanes
    try:
        for call, status_code in (("echo", 0), ("fail", 5)):
            said = await asyncio.to_thread(curl, host, f"https://chat.example.org/test/{call}", *flags)
            assert f"grpc-status: {status_code}" in said
    finally:
        server.stop(None).wait()
