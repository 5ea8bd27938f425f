"""Asks a zone's authoritative name servers what they serve, independently of the provider's API."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from ipaddress import ip_address

from manager.web.certificates.dns_lookups import QUERY_TIMEOUT, resolve_name_servers
from manager.web.certificates.dnspython import dns, load_dnspython
from manager.web.dns_records.records import ADDRESS_TYPES, ProviderError

MAX_SERVERS = 4
"""Bounds the time that a zone without a working name server takes from the others."""
_BATCH_SIZE = 20
"""Number of names that are queried at once."""


async def query_name_servers(zone: str, names: Sequence[str]) -> Mapping[str, Set[str]]:
    """Return each name's addresses, or the targets of its CNAME or delegation. Raises ProviderError."""
    await load_dnspython()
    if not names:
        return {}
    for server in sorted(await resolve_name_servers(zone))[:MAX_SERVERS]:
        with suppress(OSError, EOFError, dns.exception.DNSException):
            address = await _resolve_address(server)
            answers = {}
            for start in range(0, len(names), _BATCH_SIZE):
                batch = names[start : start + _BATCH_SIZE]
                queries = (_query(address, zone, name) for name in batch)
                for name, result in zip(
                    batch, await asyncio.gather(*queries, return_exceptions=True), strict=True
                ):
                    if isinstance(result, BaseException):
                        raise result
                    answers[name] = result
            return answers
    raise ProviderError(
        "cannot check the provider's list of records, because none of the zone's name servers answers. Check "
        "the zone's NS records, and allow the managers to reach those servers on port 53"
    )


async def _resolve_address(server: str) -> str:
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
