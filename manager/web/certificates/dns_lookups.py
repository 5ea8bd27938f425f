"""DNS queries for DNS-01 challenges: where the record belongs, and whether it has propagated."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from cluster.aio.clock import Clock
from cluster.http.dial import resolve_host
from cluster.text.escape import escape_control_chars
from manager.web.certificates.dnspython import dns, load_dnspython
from manager.web.certificates.preflight import ValidationBlocked

QUERY_TIMEOUT = 10.0
"""In seconds."""
MAX_CNAME_DEPTH = 8
"""Roughly the limit that resolvers apply."""


class CnameLoop(ValidationBlocked):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"CNAME loop detected at {challenge_record_name(name)[:-1]}", "Fix the domain's CNAME records"
        )


class LookupFailed(ValidationBlocked):
    def __init__(self, name: dns.name.Name, error: Exception) -> None:
        super().__init__(
            f"DNS lookup failed for {name.to_text(True)}: {escape_control_chars(str(error))}",
            "Check the domain's name servers",
        )


def challenge_record_name(name: str) -> str:
    """Return the FQDN of the name's DNS-01 challenge record."""
    return f"_acme-challenge.{name.removeprefix('*.')}."


async def locate_challenge(name: str) -> tuple[str, str]:
    """Return the zone and the name of the challenge record, following CNAMEs as the CA does."""
    await load_dnspython()
    owner = dns.name.from_text(challenge_record_name(name))
    for _ in range(MAX_CNAME_DEPTH):
        if (alias := await resolve_cname(owner)) is None:
            try:
                zone = await dns.asyncresolver.zone_for_name(owner)
            except dns.exception.DNSException as error:
                raise LookupFailed(owner, error) from None
            return zone.to_text(True).lower(), owner.to_text(True).lower()
        owner = alias
    raise CnameLoop(name)


async def resolve_cname(
    owner: dns.name.Name, resolver: dns.asyncresolver.Resolver | None = None
) -> dns.name.Name | None:
    try:
        result = await (resolver or dns.asyncresolver.Resolver()).resolve(
            owner, dns.rdatatype.CNAME, search=False, raise_on_no_answer=False, lifetime=QUERY_TIMEOUT
        )
    except dns.resolver.NXDOMAIN:
        return None
    except dns.exception.DNSException as error:
        raise LookupFailed(owner, error) from None
    return find_cname_target(result.response, owner)


def find_cname_target(response: dns.message.Message, name: dns.name.Name) -> dns.name.Name | None:
    for rrset in response.answer:
        if rrset.rdtype is dns.rdatatype.CNAME and rrset.name == name:
            target: dns.name.Name = rrset[0].target
            return target
    return None


# -- propagation ---------------------------------------------------------------------------------------------
async def resolve_name_servers(zone: str) -> list[str]:
    try:
        result = await dns.asyncresolver.Resolver().resolve(f"{zone}.", "NS", lifetime=QUERY_TIMEOUT)
    except dns.exception.DNSException:
        return []
    return list_name_servers(result.response)


def list_name_servers(response: dns.message.Message) -> list[str]:
    rrsets = (rrset for rrset in response.answer if rrset.rdtype is dns.rdatatype.NS)
    return [record.target.to_text() for rrset in rrsets for record in rrset]


async def wait_for_txt(servers: Sequence[str], owner: str, text: str, clock: Clock, timeout: float) -> bool:
    """Wait until every responding server has the record, since the CA may query any of them.

    Returns False if none responds.
    """
    with suppress(TimeoutError):  # one may lag indefinitely, and the CA may query another
        async with clock.timeout(timeout):
            while True:
                results = await asyncio.gather(*(_serves_txt(server, owner, text) for server in servers))
                if False not in results:
                    return True in results
                await clock.sleep(1)
    return True


async def _serves_txt(server: str, owner: str, text: str) -> bool | None:
    """Return None if the name server is unreachable."""
    query = dns.message.make_query(owner, dns.rdatatype.TXT, flags=0)
    try:
        (address, _), *_ = await resolve_host(server, 53)
        response, _ = await dns.asyncquery.udp_with_fallback(query, address, timeout=QUERY_TIMEOUT / 2)
    except (OSError, EOFError, dns.exception.DNSException):
        return None
    rrsets = (rrset for rrset in response.answer if rrset.rdtype is dns.rdatatype.TXT)
    return any(text.encode() in record.strings for rrset in rrsets for record in rrset)
