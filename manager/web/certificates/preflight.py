"""HTTP-01 self-check, run before contacting the CA because CAs rate-limit failed validations.

Resolves the name, requests a test token from each address and follows redirects, as the CA will. NAT and load
balancer addresses therefore need no configuration, unless the leader cannot reach them from inside.
"""

from __future__ import annotations

import asyncio
import enum
import ssl
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit

from manager.store.snapshot import Snapshot
from manager.web.certificates.acme import challenge_path
from manager.web.certificates.resolver import Answers, HostnameResolver, is_loopback, is_routable
from shoal_common.aio.clock import Clock
from shoal_common.api.cluster_spec import WEB_NODES_LABEL
from shoal_common.api.constraints import matches_constraints, parse_constraint_list
from shoal_common.api.errors import ShoalError
from shoal_common.api.external_addresses import list_public_addresses, parse_public_address
from shoal_common.api.ingress.certificates import parse_web_addresses
from shoal_common.api.ingress.dns_failover import parse_node_addresses
from shoal_common.http.client import HttpResponse, send_request
from shoal_common.http.dial import connect, describe_connection_error
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.urls import DEFAULT_PORTS
from shoal_common.text.escape import escape_control_chars

SELF_CHECK_TOKEN = "shoal"
"""Every node's proxy serves this token like a real challenge token."""
PROBE_TIMEOUT = 3.0
"""Seconds per request."""
MAX_REDIRECTS = 10
"""As at Let's Encrypt."""
MAX_LISTED_ADDRESSES = 3
ORIGIN_TLS_ERRORS = (525, 526)
"""The statuses with which Cloudflare reports a failed TLS handshake with the server behind it."""
STOP_REDIRECT_HINT = 'Turn off the redirect in the proxy (at Cloudflare, "Always Use HTTPS")'
_CACHE_HINT = (
    "If the record is already correct, wait for its TTL: the leader gets no answer from the domain's name "
    "servers, so it depends on its resolver's cache"
)


class ValidationBlocked(Exception):
    """A configuration problem prevents validating the name. Detected locally, not by the CA."""

    def __init__(self, reason: str, remediation: str, command: str = "") -> None:
        super().__init__(reason)
        self.reason, self.remediation, self.command = reason, remediation, command


class ProbeOutcome(enum.Enum):
    """Classification of the response from one address."""

    MATCH = enum.auto()
    NEEDS_CERTIFICATE = enum.auto()
    """A proxy redirects to HTTPS, where its TLS handshake with the server behind it fails."""
    MISMATCH = enum.auto()
    UNREACHABLE = enum.auto()


class ProbeResult(NamedTuple):
    address: str
    outcome: ProbeOutcome
    detail: str = ""


class _Probe(NamedTuple):
    name: str
    expected: str
    public_addresses: Sequence[str]
    is_local: bool
    """True if the nodes have loopback addresses."""


class PreflightCheck(Protocol):
    async def __call__(self, snapshot: Snapshot, name: str, thumbprint: str) -> Hashable:
        """Raise ValidationBlocked unless the name reaches nodes that respond with this thumbprint.

        The result differs from an earlier one if something that the CA depends on has changed.
        """
        ...


# -- evaluation ----------------------------------------------------------------------------------------------
def check_probe_results(
    name: str,
    results: Sequence[ProbeResult],
    *,
    nodes: Mapping[str, str],
    public_addresses: Collection[str],
    configured: Collection[str] = (),
    may_be_cached: bool = False,
) -> None:
    """Raise ValidationBlocked if the CA would not reach the cluster at the probed addresses.

    `nodes` maps node addresses to names. `configured` has those of the `public_addresses` that a user set for
    web traffic. Advice prefers them, because a node's recorded address may be outdated.
    """
    expected_records = _describe_records(configured or public_addresses or nodes)
    hint = f". {_CACHE_HINT}" if may_be_cached else ""
    if not results:
        raise ValidationBlocked(f"no DNS record found for {name}", f"Add {expected_records} for {name}{hint}")
    for address, outcome, detail in results:
        if outcome is ProbeOutcome.NEEDS_CERTIFICATE:
            raise ValidationBlocked(
                f"a proxy at {address} redirects the CA to HTTPS, which needs a certificate first ({detail})",
                STOP_REDIRECT_HINT,
            )
        if outcome is ProbeOutcome.MISMATCH and address in nodes:
            raise ValidationBlocked(
                f"another process is listening on port 80 of {nodes[address]} ({detail})",
                "Stop the process or move it to another port",
            )
        if outcome is ProbeOutcome.MISMATCH and address in (configured or public_addresses):
            raise ValidationBlocked(
                f"a proxy at {address} did not pass the challenge for {name} to this cluster ({detail})",
                f"Make it forward {challenge_path('')} to port 80 of the nodes, without access checks",
            )
        if outcome is ProbeOutcome.MISMATCH:
            raise ValidationBlocked(
                f"{name} resolves to {address}, which does not route to this cluster ({detail})",
                f"Replace the DNS record with {expected_records}{hint}",
            )
    # The CA may reach a load balancer that the cluster cannot reach from inside.
    if any(
        outcome is not ProbeOutcome.UNREACHABLE or address in public_addresses
        for address, outcome, _ in results
    ):
        return
    address, _, detail = results[0]
    if address in nodes:
        raise ValidationBlocked(
            f"port 80 on {nodes[address]} ({address}) is unreachable: {detail}",
            "Open ports 80 and 443 in the node's firewall",
        )
    raise ValidationBlocked(
        (
            f"{name} resolves to {address}, which is not an ingress node and is unreachable on port 80: "
            f"{detail}"
        ),
        (
            f"Replace the DNS record with {expected_records}. If {address} is a load balancer or NAT "
            "gateway in front of the nodes, set it as the public address"
        ),
        f"shoal swarm update --web-address {address}",
    )


def _describe_records(addresses: Collection[str]) -> str:
    """Describe the DNS records for these addresses, e.g. `an A record pointing to 192.0.2.1`."""
    by_type = {
        "A": [address for address in addresses if ":" not in address],
        "AAAA": [address for address in addresses if ":" in address],
    }
    records = [
        f"an {kind} record pointing to {' or '.join(matching[:MAX_LISTED_ADDRESSES])}"
        for kind, matching in by_type.items()
        if matching
    ]
    return " and ".join(records) or "an A record pointing to a cluster node"


def list_views(answers: Answers, *, keep_loopback: bool = False) -> list[tuple[str, ...]]:
    """Return the sets of addresses that a CA might get, the name servers' first. None of them is empty.

    Only this host gets a loopback address from its resolver.
    """
    local = tuple(address for address in answers.local if keep_loopback or not is_loopback(address))
    return [*dict.fromkeys(filter(None, (answers.authoritative, local)))]


# -- probing -------------------------------------------------------------------------------------------------
async def fetch_path(
    addresses: Sequence[str],
    port: int,
    name: str,
    path: str,
    context: ssl.SSLContext | None = None,
    *,
    truncate: bool = False,
) -> HttpResponse:
    """Send a GET request to the first address that accepts a connection. The caller sets the deadline."""
    connection = await connect([(address, port) for address in addresses], context, server_hostname=name)
    try:
        headers = (("Host", name), ("User-Agent", "Shoal"), ("Connection", "close"))
        return await send_request(
            connection, "GET", path, headers=headers, max_bytes=1 << 16, truncate=truncate
        )
    finally:
        connection.abort()


def is_hostname(host: str) -> bool:
    """Return False for an IP address, to which a CA follows no redirect."""
    return ":" not in host and not host.replace(".", "").isdecimal()


def make_lenient_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def parse_redirect(location: str, path: str) -> tuple[str, str] | None:
    """Return the scheme and host of a redirect that keeps the path and uses a default port."""
    try:
        url = urlsplit(location)
        is_default = url.scheme in DEFAULT_PORTS and url.port in (None, DEFAULT_PORTS[url.scheme])
    except ValueError:
        return None
    return (
        (url.scheme, url.hostname)
        if is_default and url.hostname and url.path == path and not url.query
        else None
    )


class HttpPreflight:
    """Implements `PreflightCheck` with DNS lookups and HTTP probes."""

    def __init__(
        self,
        clock: Clock,
        *,
        ports: Mapping[str, int] = DEFAULT_PORTS,
        resolver: HostnameResolver | None = None,
    ) -> None:
        self._clock, self._ports, self._resolver = clock, ports, resolver or HostnameResolver(clock)

    async def __call__(self, snapshot: Snapshot, name: str, thumbprint: str) -> Hashable:
        settings = snapshot.settings
        configured, recorded = set[str](), set[str]()
        constraints = parse_constraint_list(settings.get(WEB_NODES_LABEL, ""))
        nodes = dict[str, str]()
        for node in snapshot.nodes.values():
            if matches_constraints(constraints, node):
                with suppress(ValueError):
                    configured.update(parse_node_addresses(node.spec.labels))
                recorded.update(filter(None, [parse_public_address(node.spec.labels)]))
                nodes |= dict.fromkeys(
                    list_public_addresses(node), node.spec.name or node.description.hostname
                )
        is_local = any(map(is_loopback, nodes))  # a trial on one machine
        for host in parse_web_addresses(settings):
            with suppress(ValidationBlocked):  # the name itself may still resolve
                configured.update(await self.resolve(host, keep_loopback=is_local))
        answers, caa_records = await asyncio.gather(
            self._look_up(name), self._resolver.fetch_caa_records(name)
        )
        views = list_views(answers, keep_loopback=is_local) or [()]
        probe = _Probe(name, f"{SELF_CHECK_TOKEN}.{thumbprint}", sorted(configured | recorded), is_local)
        results = await asyncio.gather(
            *(asyncio.gather(*(self._probe(probe, address, view) for address in view)) for view in views)
        )
        # The leader cannot tell which view the CA has. A private one may share the resolver.
        errors = []
        for view_results in results:
            try:
                check_probe_results(
                    name,
                    view_results,
                    nodes=dict(sorted(nodes.items())),
                    public_addresses=probe.public_addresses,
                    configured=sorted(configured),
                    may_be_cached=answers.authoritative is None,
                )
            except ValidationBlocked as error:
                errors.append(error)
        if len(errors) == len(views):
            raise errors[0]
        return tuple(tuple((one.address, one.outcome) for one in view) for view in results), caa_records

    async def resolve(self, name: str, *, keep_loopback: bool = False) -> list[str]:
        """Return a name's addresses in any view, ignoring /etc/hosts. An IP address is returned as is."""
        if not is_hostname(name):
            return [name]
        views = list_views(await self._look_up(name), keep_loopback=keep_loopback)
        return [*dict.fromkeys(address for view in views for address in view)]

    async def _look_up(self, name: str) -> Answers:
        answers = await self._resolver.look_up(name)
        if answers.error and answers.authoritative is None:
            raise ValidationBlocked(
                f"DNS lookup failed for {name}: {answers.error}", "Check the domain's name servers"
            )
        return answers

    async def _probe(self, probe: _Probe, address: str, view: Sequence[str]) -> ProbeResult:
        """Request the token from one address in a view of the name, and follow its redirects.

        Only the token's own path is followed. No other leads to the token, and a third party must not choose
        what the leader requests from its network.
        """
        scheme, host, addresses, trail = "http", probe.name, [address], ""
        outcome, detail, response = await self._request(probe, scheme, host, addresses)
        for _ in range(MAX_REDIRECTS):
            location = response.headers.get("location") if response and 300 <= response.status < 400 else ""
            if (hop := parse_redirect(location, challenge_path(SELF_CHECK_TOKEN))) is None:
                break
            scheme, host = hop
            trail = f"redirected to {scheme}://{escape_control_chars(host)[:253]}: "
            addresses = [*view] if host == probe.name else []
            if host != probe.name and is_hostname(host):
                with suppress(ValidationBlocked):
                    addresses = await self.resolve(host, keep_loopback=probe.is_local)
            outcome, detail, response = await self._request(probe, scheme, host, addresses)
        if trail and outcome is ProbeOutcome.UNREACHABLE:
            if own := next((one for one in addresses if one in probe.public_addresses), None):
                return ProbeResult(own, outcome, detail)
            outcome = ProbeOutcome.MISMATCH
        if trail and response is not None and response.status in ORIGIN_TLS_ERRORS:
            outcome = ProbeOutcome.NEEDS_CERTIFICATE
        return ProbeResult(address, outcome, f"{trail}{detail}")

    async def _request(
        self, probe: _Probe, scheme: str, host: str, addresses: Sequence[str]
    ) -> tuple[ProbeOutcome, str, HttpResponse | None]:
        if not addresses:
            return ProbeOutcome.MISMATCH, "the name has no address", None
        if not all(is_routable(one) and (probe.is_local or not is_loopback(one)) for one in addresses):
            return ProbeOutcome.MISMATCH, "the address is not routable", None
        context = make_lenient_context() if scheme == "https" else None  # the CA verifies no certificate here
        try:
            async with self._clock.timeout(PROBE_TIMEOUT):
                path = challenge_path(SELF_CHECK_TOKEN)
                response = await fetch_path(
                    addresses, self._ports[scheme], host, path, context, truncate=True
                )
        except TimeoutError:
            return ProbeOutcome.UNREACHABLE, f"timed out after {PROBE_TIMEOUT:g} s", None
        except ssl.SSLError, UnicodeError:
            return ProbeOutcome.MISMATCH, "the TLS handshake failed", None
        except OSError as error:
            return ProbeOutcome.UNREACHABLE, describe_connection_error(error), None
        except RemoteProtocolError, ShoalError:
            return ProbeOutcome.MISMATCH, "invalid HTTP response", None
        if response.status == 200 and response.body.decode("latin-1").strip() == probe.expected:
            return ProbeOutcome.MATCH, "", response
        server = escape_control_chars(response.headers.get("server"))[:40]
        return ProbeOutcome.MISMATCH, f"{response.status}{server and f' from {server}'}", response
