"""DNS queries for DNS-01 challenges: where the record belongs, and whether it has propagated."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

lazy import dns.asyncquery
lazy import dns.asyncresolver
lazy import dns.exception
lazy import dns.message
lazy import dns.name
lazy import dns.rcode
lazy import dns.rdatatype
lazy import dns.resolver

from manager.web.certificates.dnspython import load_dnspython
from manager.web.certificates.preflight import ValidationBlocked
from manager.web.certificates.resolver import MAX_CNAME_DEPTH
from shoal_common.aio.clock import Clock
from shoal_common.api.ingress.certificates import ChallengeRecord
from shoal_common.http.dial import resolve_host
from shoal_common.text.escape import escape_control_chars

QUERY_TIMEOUT = 10.0
"""In seconds."""
_UNUSED_LABEL = "_shoal"

Query = Callable[["dns.name.Name", "dns.rdatatype.RdataType"], Awaitable["dns.message.Message"]]
"""Raises ValidationBlocked."""


class CnameLoop(ValidationBlocked):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"CNAME loop detected at {challenge_record_name(name)[:-1]}", "Fix the domain's CNAME records"
        )


class WildcardInUse(ValidationBlocked):
    def __init__(self, owner: str) -> None:
        parent = owner.partition(".")[2]
        super().__init__(
            f"the TXT record {owner} would stop {parent} from resolving, because only a wildcard record "
            "covers it",
            f"At the DNS provider, copy the wildcard record to {parent}, and to *.{parent} if names below it "
            "are in use",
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
    """Return the zone and the name of the challenge record, according to the leader's resolver."""
    await load_dnspython()
    owner, ancestor = await follow_aliases(name, resolve)
    try:
        zone = await dns.asyncresolver.zone_for_name(ancestor)
    except dns.exception.DNSException as error:
        raise LookupFailed(owner, error) from None
    return zone.to_text(True).lower(), owner.to_text(True).lower()


async def follow_aliases(name: str, query: Query) -> tuple[dns.name.Name, dns.name.Name]:
    """Return the name of the challenge record, and a name in its zone that no CNAME answers for.

    Follows CNAMEs as the CA does, except one that comes from a wildcard: the new record will override it.
    Only a wildcard gives the same answer for a name below.
    """

    async def find_alias(owner: dns.name.Name) -> dns.name.Name | None:
        return find_cname_target(await query(owner, dns.rdatatype.CNAME), owner)

    owner = dns.name.from_text(challenge_record_name(name))
    for _ in range(MAX_CNAME_DEPTH):
        if (alias := await find_alias(owner)) is None:
            return owner, owner
        with suppress(dns.name.NameTooLong):
            if await find_alias(dns.name.from_text(_UNUSED_LABEL, owner)) == alias:
                ancestor = owner.parent()
                while len(ancestor) > 1 and await find_alias(ancestor) is not None:
                    ancestor = ancestor.parent()
                return owner, ancestor
        owner = alias
    raise CnameLoop(name)


async def would_hide_wildcard(zone: str, owner: str, query: Query) -> bool:
    """Return True if the record's parent has no records at or below it, and a wildcard answers in its place.

    The record would make the parent exist, so the wildcard would stop covering it and all names below it (RFC
    4592). If the parent exists, no wildcard covers a name below `*.PARENT`, not even that one.
    """
    parent = owner.partition(".")[2]
    if len(parent) <= len(zone):
        return False
    probe = dns.name.from_text(f"{_UNUSED_LABEL}.*.{parent}")
    for kind in (dns.rdatatype.CNAME, dns.rdatatype.A, dns.rdatatype.AAAA):
        if (await query(probe, kind)).answer:
            return True
    return False


async def resolve(
    owner: dns.name.Name, kind: dns.rdatatype.RdataType, resolver: dns.asyncresolver.Resolver | None = None
) -> dns.message.Message:
    try:
        result = await (resolver or dns.asyncresolver.Resolver()).resolve(
            owner, kind, search=False, raise_on_no_answer=False, lifetime=QUERY_TIMEOUT
        )
    except dns.resolver.NXDOMAIN:
        return dns.message.Message()
    except dns.exception.DNSException as error:
        raise LookupFailed(owner, error) from None
    return result.response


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


async def is_record_served(record: ChallengeRecord) -> bool | None:
    """Return whether any of the zone's name servers has the record, or None if none responds."""
    await load_dnspython()
    servers = await resolve_name_servers(record.zone)
    results = set(await asyncio.gather(*(_serves_txt(one, record.name, record.text) for one in servers)))
    return True in results if results - {None} else None


async def _serves_txt(server: str, owner: str, text: str) -> bool | None:
    """Return None if the name server is unreachable or fails."""
    query = dns.message.make_query(owner, dns.rdatatype.TXT, flags=0)
    try:
        (address, _), *_ = await resolve_host(server, 53)
        response, _ = await dns.asyncquery.udp_with_fallback(query, address, timeout=QUERY_TIMEOUT / 2)
    except OSError, EOFError, UnicodeError, dns.exception.DNSException:  # IDNA rejects some names
        return None
    if response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return None
    rrsets = (rrset for rrset in response.answer if rrset.rdtype is dns.rdatatype.TXT)
    return any(text.encode() in record.strings for rrset in rrsets for record in rrset)
