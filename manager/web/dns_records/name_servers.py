"""Asks a zone's authoritative name servers what they serve, independently of the provider's API."""

import asyncio
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from ipaddress import ip_address

lazy import dns.asyncquery
lazy import dns.asyncresolver
lazy import dns.exception
lazy import dns.flags
lazy import dns.message
lazy import dns.name
lazy import dns.rcode
lazy import dns.rdatatype

from manager.web.certificates.dns_lookups import QUERY_TIMEOUT, resolve_name_servers
from manager.web.certificates.dnspython import load_dnspython
from manager.web.dns_records.records import ADDRESS_TYPES, Answers

MAX_SERVERS = 6
_BATCH_SIZE = 20
"""Number of names that are queried at once."""
_SLOW_SERVER_DELAY = 2.0
"""Seconds to wait for another server once one has answered, so that a dead one barely delays a failover."""


async def query_name_servers(zone: str, names: Sequence[str], servers: Sequence[str] = ()) -> Answers:
    """Ask `servers`, or else those in the zone's NS records."""
    await load_dnspython()
    if not names:
        return {}
    servers = servers or sorted(await resolve_name_servers(zone))
    results = list[Mapping[str, Set[str]]]()
    async with asyncio.TaskGroup() as group:
        pending = {group.create_task(_query_server(server, zone, names)) for server in servers[:MAX_SERVERS]}
        while pending:
            done, pending = await asyncio.wait(
                pending, timeout=_SLOW_SERVER_DELAY if results else None, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            results += filter(None, (task.result() for task in done))
        for task in pending:
            task.cancel()
    return {name: [result[name] for result in results] for name in names}


async def _query_server(server: str, zone: str, names: Sequence[str]) -> Mapping[str, Set[str]] | None:
    with suppress(OSError, EOFError, dns.exception.DNSException):
        address, answers = await _resolve_address(server), {}
        for start in range(0, len(names), _BATCH_SIZE):
            batch = names[start : start + _BATCH_SIZE]
            results = await asyncio.gather(
                *(_query(address, zone, name) for name in batch), return_exceptions=True
            )
            for name, result in zip(batch, results, strict=True):
                if isinstance(result, BaseException):
                    raise result
                answers[name] = result
        return answers
    return None


async def _resolve_address(server: str) -> str:
    with suppress(ValueError):
        return str(ip_address(server))
    answers = await dns.asyncresolver.Resolver().resolve_name(server, lifetime=QUERY_TIMEOUT)
    return min(answers.addresses(), key=lambda address: ":" in address)


async def _query(address: str, zone: str, name: str) -> Set[str]:
    owner, values = dns.name.from_text(name), set[str]()
    for kind in ADDRESS_TYPES:
        query = dns.message.make_query(owner, kind, flags=0)
        response, _ = await dns.asyncquery.udp_with_fallback(query, address, timeout=QUERY_TIMEOUT / 2)
        rrsets = [rrset for rrset in response.answer if rrset.name == owner]
        if not response.flags & dns.flags.AA:
            # Only a referral to a child zone is an answer. Anything else comes from a cache or is a refusal.
            rrsets = [
                rrset
                for rrset in response.authority
                if rrset.rdtype is dns.rdatatype.NS and rrset.name.to_text().lower().endswith(f".{zone}.")
            ]
            if not rrsets:
                raise OSError(f"{address} is not authoritative for {zone}")
        elif not rrsets and response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise OSError(f"{address} failed to answer")
        for rrset in rrsets:
            is_address = dns.rdatatype.to_text(rrset.rdtype) in ADDRESS_TYPES
            for text in map(str, rrset):
                values.add(str(ip_address(text)) if is_address else text.lower().removesuffix("."))
    return values
