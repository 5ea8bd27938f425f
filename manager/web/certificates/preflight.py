"""HTTP-01 self-check, run before contacting the CA because CAs rate-limit failed validations.

Resolves the name and requests a test token from each address, as the CA will. NAT and load balancer addresses
therefore need no configuration, unless the leader cannot reach them from inside the cluster.
"""

from __future__ import annotations

import asyncio
import enum
import ssl
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple, Protocol

from manager.store.snapshot import Snapshot
from manager.web.certificates.acme import challenge_path
from manager.web.certificates.dnspython import dns, load_dnspython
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
from shoal_common.text.escape import escape_control_chars

SELF_CHECK_TOKEN = "shoal"
"""Every node's proxy serves this token like a real challenge token."""
PROBE_TIMEOUT = 3.0
"""Seconds per address."""
DNS_TIMEOUT = 10.0
"""Seconds per query."""
MAX_LISTED_ADDRESSES = 3


class ValidationBlocked(Exception):
    """A configuration problem prevents validating the name. Detected locally, not by the CA."""

    def __init__(self, reason: str, remediation: str, command: str = "") -> None:
        super().__init__(reason)
        self.reason, self.remediation, self.command = reason, remediation, command


class ProbeOutcome(enum.Enum):
    """Classification of the response from one address."""

    MATCH = enum.auto()
    REDIRECT = enum.auto()
    """Acceptable, because the CA follows redirects."""
    MISMATCH = enum.auto()
    UNREACHABLE = enum.auto()


class ProbeResult(NamedTuple):
    address: str
    outcome: ProbeOutcome
    detail: str = ""


class PreflightCheck(Protocol):
    async def __call__(self, snapshot: Snapshot, name: str, thumbprint: str) -> None:
        """Raise ValidationBlocked unless the name reaches nodes that respond with this thumbprint."""
        ...


# -- evaluation ----------------------------------------------------------------------------------------------
def check_probe_results(
    name: str,
    results: Sequence[ProbeResult],
    *,
    nodes: Mapping[str, str],
    public_addresses: Collection[str],
    configured: Collection[str] = (),
) -> None:
    """Raise ValidationBlocked if the CA would not reach the cluster at the probed addresses.

    `nodes` maps node addresses to names. `configured` has those of the `public_addresses` that a user set for
    web traffic. Advice prefers them, because a node's recorded address may be outdated.
    """
    expected_records = _describe_records(configured or public_addresses or nodes)
    if not results:
        raise ValidationBlocked(
            f"no DNS record found for {name}",
            f"Add {expected_records} for {name}",
        )
    for address, outcome, detail in results:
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
                f"Replace the DNS record with {expected_records}",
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


def is_routable(address: str) -> bool:
    """Return False for link-local (e.g. cloud metadata), multicast and unspecified addresses."""
    parsed = ip_address(address)
    if isinstance(parsed, IPv6Address):  # an AAAA record can contain an IPv4 address
        parsed = parsed.ipv4_mapped or parsed
    return not (parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified)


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


class HttpPreflight:
    """Implements `PreflightCheck` with DNS lookups and HTTP probes."""

    def __init__(
        self, clock: Clock, *, port: int = 80, resolver: dns.asyncresolver.Resolver | None = None
    ) -> None:
        self._clock, self._port, self._resolver = clock, port, resolver

    async def __call__(self, snapshot: Snapshot, name: str, thumbprint: str) -> None:
        settings = snapshot.settings
        configured, recorded = set[str](), set[str]()
        for host in parse_web_addresses(settings):
            with suppress(ValidationBlocked):  # the name itself may still resolve
                configured.update(await self.resolve(host))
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
        addresses = await self.resolve(name)
        results = await asyncio.gather(
            *(self._probe(address, name, f"{SELF_CHECK_TOKEN}.{thumbprint}") for address in addresses)
        )
        check_probe_results(
            name,
            results,
            nodes=dict(sorted(nodes.items())),
            public_addresses=sorted(configured | recorded),
            configured=sorted(configured),
        )

    async def resolve(self, name: str) -> list[str]:
        """Resolve a name through DNS, ignoring /etc/hosts. An IP address is returned as is."""
        if ":" in name or name.replace(".", "").isdecimal():
            return [name]
        await load_dnspython()
        addresses, last_error = list[str](), ""
        for rdtype in (dns.rdatatype.A, dns.rdatatype.AAAA):
            try:
                resolver = self._resolver or dns.asyncresolver.Resolver()
                answer = await resolver.resolve(
                    f"{name}.", rdtype, search=False, raise_on_no_answer=False, lifetime=DNS_TIMEOUT
                )
            except dns.resolver.NXDOMAIN:
                return []
            except dns.exception.DNSException as error:
                last_error = escape_control_chars(str(error))
                continue
            addresses += [str(record.address) for record in answer.rrset or ()]
        if last_error and not addresses:  # one address family is enough for the CA as well
            raise ValidationBlocked(
                f"DNS lookup failed for {name}: {last_error}", "Check the domain's name servers"
            )
        return addresses

    async def _probe(self, address: str, name: str, expected: str) -> ProbeResult:
        if not is_routable(address):
            return ProbeResult(address, ProbeOutcome.MISMATCH, "the address is not routable")
        try:
            async with self._clock.timeout(PROBE_TIMEOUT):
                response = await fetch_path([address], self._port, name, challenge_path(SELF_CHECK_TOKEN))
        except TimeoutError:
            return ProbeResult(address, ProbeOutcome.UNREACHABLE, f"timed out after {PROBE_TIMEOUT:g} s")
        except OSError as error:
            return ProbeResult(address, ProbeOutcome.UNREACHABLE, describe_connection_error(error))
        except (RemoteProtocolError, ShoalError):
            return ProbeResult(address, ProbeOutcome.MISMATCH, "invalid HTTP response")
        if response.status == 200 and response.body.decode("latin-1").strip() == expected:
            return ProbeResult(address, ProbeOutcome.MATCH)
        server = escape_control_chars(response.headers.get("server"))[:40]
        outcome = ProbeOutcome.REDIRECT if 300 <= response.status < 400 else ProbeOutcome.MISMATCH
        return ProbeResult(address, outcome, f"{response.status}" + (f" from {server}" if server else ""))
