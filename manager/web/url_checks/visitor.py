"""Visits a URL as a browser would, at a path that the cluster's proxy answers itself.

Redirects are followed only to the same path on the cluster's own hostnames and the default ports, so neither
an application nor a third party gets a request. Each hop has the address checks of the certificate preflight.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import quote, urlsplit

from manager.store.store import Store
from manager.web.certificates.acme import challenge_path
from manager.web.certificates.preflight import (
    PROBE_TIMEOUT,
    SELF_CHECK_TOKEN,
    HttpPreflight,
    ValidationBlocked,
    fetch_path,
    make_lenient_context,
    parse_redirect,
)
from manager.web.certificates.resolver import is_routable
from manager.web.url_checks.checker import CheckUrl
from manager.web.url_checks.targets import Target, is_own_hostname
from manager.web.url_checks.verdict import Ending, Verdict, Visit, judge
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.web import URL_CHECK_MARKER, URL_CHECK_PATH
from shoal_common.http.client import HttpResponse
from shoal_common.http.dial import describe_connection_error
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.trust import load_client_context
from shoal_common.http.urls import DEFAULT_PORTS
from shoal_common.text.escape import escape_control_chars

MAX_HOPS = 5
_WRONG_CERTIFICATE_CODES = (10, 62)
"""OpenSSL's codes for an expired certificate and for a hostname mismatch."""


class UrlVisitor:
    def __init__(
        self,
        clock: Clock,
        resolve: Callable[[str], Awaitable[Sequence[str]]],
        is_own_hostname: Callable[[str], bool],
    ) -> None:
        self._clock, self._resolve, self._is_own_hostname = clock, resolve, is_own_hostname
        self._verifying: ssl.SSLContext | None = None
        self._context_lock = asyncio.Lock()

    async def check(self, target: Target) -> Verdict:
        path = quote(urlsplit(target.url).path, safe="/%") + URL_CHECK_PATH
        plain_path = (
            challenge_path(SELF_CHECK_TOKEN) if target.awaits_certificate and target.thumbprint else path
        )
        plain = await self._visit(target, "http", plain_path)
        visit = await self._visit(target, "https", path) if target.is_https else plain
        return judge(target, visit, plain)

    async def _visit(self, target: Target, scheme: str, path: str) -> Visit:
        hops, redirects = [(scheme, target.host)], list[int]()
        while True:
            visit, location = await self._request(*hops[-1], path, target.thumbprint)
            hop = parse_redirect(location, path)
            if hop is None or not self._is_own_hostname(hop[1]) or len(hops) == MAX_HOPS:
                return visit._replace(redirects=tuple(redirects))
            redirects.append(visit.status)
            if hop in hops:
                return Visit(Ending.LOOP, "the request is redirected in a loop", redirects=tuple(redirects))
            hops.append(hop)

    async def _request(self, scheme: str, host: str, path: str, thumbprint: str) -> tuple[Visit, str]:
        """Return the result of one request, and the location if it is a redirect."""
        try:
            addresses = await self._resolve(host)
        except ValidationBlocked:
            return Visit(Ending.UNKNOWN, "the manager's DNS lookup failed"), ""
        if not addresses:
            return Visit(Ending.NO_RECORD, f"{host} has no A or AAAA record"), ""
        if not all(map(is_routable, addresses)):
            return Visit(Ending.UNKNOWN, f"{host} resolves to an address that is not routable"), ""
        try:
            response, error = await self._fetch(scheme, addresses, host, path)
        except ssl.SSLError as failure:
            # A server that demands a client certificate is an access wall.
            reason = getattr(failure, "reason", "") or "no reason"
            ending = Ending.UNKNOWN if reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED" else Ending.NO_HANDSHAKE
            return Visit(ending, f"the TLS handshake failed ({reason})"), ""
        except OSError as failure:
            reason = "timed out" if isinstance(failure, TimeoutError) else describe_connection_error(failure)
            detail = f"the manager gets no response from port {DEFAULT_PORTS[scheme]} of {host} ({reason})"
            return Visit(Ending.NO_CONNECTION, detail), ""
        except RemoteProtocolError, ShoalError:
            return Visit(Ending.FOREIGN, "invalid HTTP response"), ""
        visit = _classify(response, thumbprint)
        if error is not None:
            visit = visit._replace(
                certificate_error=error.verify_message,
                is_certificate_wrong=error.verify_code in _WRONG_CERTIFICATE_CODES,
            )
        return visit, response.headers.get("location") if 300 <= response.status < 400 else ""

    async def _fetch(
        self, scheme: str, addresses: Sequence[str], host: str, path: str
    ) -> tuple[HttpResponse, ssl.SSLCertVerificationError | None]:
        async def fetch(context: ssl.SSLContext | None) -> HttpResponse:
            async with self._clock.timeout(PROBE_TIMEOUT):
                return await fetch_path(addresses, DEFAULT_PORTS[scheme], host, path, context, truncate=True)

        if scheme == "http":
            return await fetch(None), None
        async with self._context_lock:  # loading the trust store costs more than a check
            self._verifying = self._verifying or await load_client_context()
        try:
            return await fetch(self._verifying), None
        except ssl.SSLCertVerificationError as error:
            # Visitors may trust a private CA that this host doesn't. The request contains no secret.
            return await fetch(make_lenient_context()), error


def build_url_check(advertise_addr: str, store: Store, clock: Clock) -> CheckUrl | None:
    """A cluster on a loopback address is a local trial, whose hostnames may belong to someone else."""
    if advertise_addr.startswith(("127.", "[::1]", "localhost:")):
        return None
    return UrlVisitor(
        clock, HttpPreflight(clock).resolve, lambda host: is_own_hostname(store.snapshot, host)
    ).check


def _classify(response: HttpResponse, thumbprint: str) -> Visit:
    words = response.body.decode("latin-1").split() if response.status == 200 else []
    if words == [f"{SELF_CHECK_TOKEN}.{thumbprint}"]:
        return Visit(Ending.PROXY)
    # Another cluster has another thumbprint.
    if len(words) > 1 and words[0] == URL_CHECK_MARKER and words[2:] == thumbprint.split():
        return Visit(Ending.PROXY, scheme=words[1])
    server = escape_control_chars(response.headers.get("server"))[:40]
    return Visit(Ending.FOREIGN, f"status {response.status}{server and f' from {server}'}", response.status)
