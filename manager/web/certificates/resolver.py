"""Looks up a hostname as a CA might: at its zone's name servers, and through the leader's resolver.

A public CA sees a new record at once, while the resolver may cache the old answer for hours. But only the
resolver knows split DNS, and a firewall may let the leader reach nothing else.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

lazy import dns.asyncquery
lazy import dns.asyncresolver
lazy import dns.exception
lazy import dns.flags
lazy import dns.message
lazy import dns.rcode
lazy import dns.rdatatype
lazy import dns.resolver

from manager.web.certificates.dnspython import load_dnspython
from shoal_common.aio.clock import Clock
from shoal_common.text.escape import escape_control_chars

RESOLVER_TIMEOUT = 10.0
"""Seconds per query for a hostname's addresses."""
NAME_SERVER_TIMEOUT = 1.5
"""Seconds per query on the way to an authoritative answer. `up` waits for it, to check the URL."""
SILENT_SERVER_DELAY = 20.0
"""Seconds for which a name server that did not respond is left out."""
MAX_NAME_SERVERS = 4
MAX_CNAME_DEPTH = 8
"""Roughly the limit that resolvers apply."""
_ADDRESS_TYPES = ("A", "AAAA")
_SYSTEMD_STUB = "127.0.0.53"


class Answers(NamedTuple):
    authoritative: tuple[str, ...] | None
    """The addresses at any of the zone's name servers, or None if none of them responds."""
    local: tuple[str, ...]
    error: str = ""
    """Why the resolver has no answer."""


def is_routable(address: str) -> bool:
    """Return False for link-local (e.g. cloud metadata), multicast and unspecified addresses."""
    parsed = ip_address(_unmap(address))
    return not (parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified)


def is_loopback(address: str) -> bool:
    return _unmap(address).startswith("127.") or address == "::1"


def _unmap(address: str) -> str:
    """An AAAA record can contain an IPv4 address."""
    return str(IPv6Address(address).ipv4_mapped or address) if ":" in address else address


class HostnameResolver:
    def __init__(self, clock: Clock, *, root: Path = Path("/"), port: int = 53) -> None:
        """The host's configuration is read from below `root`."""
        self._clock, self._root, self._port = clock, root, port
        self._silent_until: dict[str, float] = {}

    async def look_up(self, name: str) -> Answers:
        await load_dnspython()
        authoritative, (local, error) = await asyncio.gather(
            self._ask_name_servers(name, _ADDRESS_TYPES), self._ask_resolver(name, RESOLVER_TIMEOUT)
        )
        return Answers(authoritative, local, error)

    async def fetch_caa_records(self, name: str) -> tuple[str, ...]:
        """Return the CAA records of the name and of its parents, as far as their name servers respond."""
        await load_dnspython()
        results = await asyncio.gather(
            *(self._ask_name_servers(one, ("CAA",)) for one in _list_domains(name))
        )
        return tuple(record for records in results for record in records or ())

    # -- the resolver ----------------------------------------------------------------------------------------
    def _open_resolver(self, name: str = "") -> dns.asyncresolver.Resolver:
        """systemd-resolved makes up the addresses of this host's own names, so ask its servers for those."""
        resolver = dns.asyncresolver.Resolver(str(self._root / "etc/resolv.conf"))
        if name and _SYSTEMD_STUB in resolver.nameservers and name in self._list_own_names():
            resolver = dns.asyncresolver.Resolver(str(self._root / "run/systemd/resolve/resolv.conf"))
        resolver.port = self._port
        return resolver

    def _list_own_names(self) -> list[str]:
        names = [socket.gethostname().lower()]
        with suppress(OSError):
            for line in (self._root / "etc/hosts").read_text(errors="replace").lower().splitlines():
                names += line.partition("#")[0].split()[1:]
        return names

    async def _ask_resolver(self, name: str, timeout: float) -> tuple[tuple[str, ...], str]:
        """Return the addresses, or else an error. One address family is enough for the CA as well."""
        addresses, last_error = list[str](), ""
        for kind in _ADDRESS_TYPES:
            try:
                answer = await self._open_resolver(name).resolve(
                    f"{name}.", kind, search=False, raise_on_no_answer=False, lifetime=timeout
                )
            except dns.resolver.NXDOMAIN:
                return (), ""
            except dns.exception.DNSException as error:
                last_error = escape_control_chars(str(error))
                continue
            addresses += sorted(str(record.address) for record in answer.rrset or ())
        return tuple(addresses), "" if addresses else last_error

    # -- the name servers ------------------------------------------------------------------------------------
    async def _ask_name_servers(self, name: str, kinds: Sequence[str]) -> tuple[str, ...] | None:
        """Return the records at the end of the name's CNAME chain, or None if they are unknown."""
        for _ in range(MAX_CNAME_DEPTH):
            servers = await self._find_name_servers(name)
            queries = (self._query(server, name, kind) for kind in kinds for server in servers)
            responses = [response for response in await asyncio.gather(*queries) if response is not None]
            rrsets = [
                rrset
                for response in responses
                for rrset in response.answer
                if rrset.name == response.question[0].name
            ]
            if aliases := [rrset[0].target for rrset in rrsets if rrset.rdtype is dns.rdatatype.CNAME]:
                name = aliases[0].to_text(True).lower()
                continue
            records = {str(record) for rrset in rrsets if rrset.rdtype.name in kinds for record in rrset}
            is_complete = len({response.question[0].rdtype for response in responses}) == len(kinds)
            return tuple(sorted(records)) if records or is_complete else None
        return None

    async def _find_name_servers(self, name: str) -> list[str]:
        """Return an address for each name server of the closest zone."""
        for domain in _list_domains(name):
            try:
                answer = await self._open_resolver().resolve(
                    f"{domain}.", "NS", search=False, lifetime=NAME_SERVER_TIMEOUT
                )
            except dns.exception.Timeout:
                break
            except dns.exception.DNSException:
                continue
            if answer.canonical_name == answer.qname:  # not an alias of another zone
                hosts = sorted(record.target.to_text(True).lower() for record in answer)[:MAX_NAME_SERVERS]
                results = await asyncio.gather(
                    *(self._ask_resolver(one, NAME_SERVER_TIMEOUT) for one in hosts)
                )
                return [addresses[0] for addresses, _ in results if addresses and is_routable(addresses[0])]
        return []

    async def _query(self, server: str, name: str, kind: str) -> dns.message.Message | None:
        """Return the server's authoritative response. A firewall may answer in its place, from a cache."""
        now = self._clock.monotonic()
        self._silent_until = {address: at for address, at in self._silent_until.items() if at > now}
        if server in self._silent_until:
            return None
        try:
            response, _ = await dns.asyncquery.udp_with_fallback(
                dns.message.make_query(f"{name}.", kind, flags=0), server, NAME_SERVER_TIMEOUT, self._port
            )
        except OSError, EOFError, dns.exception.DNSException:
            self._silent_until[server] = now + SILENT_SERVER_DELAY
            return None
        is_answer = response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN) and response.question
        return response if is_answer and response.flags & dns.flags.AA else None


def _list_domains(name: str) -> list[str]:
    """Return the name and its parents, except the top-level domain."""
    labels = name.split(".")
    return [".".join(labels[start:]) for start in range(len(labels) - 1)]
