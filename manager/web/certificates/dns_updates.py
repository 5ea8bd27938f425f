"""DNS-01 challenge records through dynamic updates (RFC 2136) authenticated with TSIG.

BIND, Knot and PowerDNS support these updates. DNS-01 is the only challenge for wildcard certificates, and
also works for names that the CA cannot reach over HTTP. The CA follows CNAMEs, so the record is written at
the CNAME target, often in a small zone dedicated to challenges.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

lazy import dns.asyncquery
lazy import dns.asyncresolver
lazy import dns.exception
lazy import dns.flags
lazy import dns.message
lazy import dns.name
lazy import dns.rcode
lazy import dns.rdatatype
lazy import dns.rrset
lazy import dns.tsig
lazy import dns.update

from manager.web.certificates.dns_lookups import (
    QUERY_TIMEOUT,
    WildcardInUse,
    follow_aliases,
    list_name_servers,
    resolve,
    wait_for_txt,
    would_hide_wildcard,
)
from manager.web.certificates.dnspython import load_dnspython
from manager.web.certificates.preflight import ValidationBlocked
from shoal_common.aio.clock import Clock
from shoal_common.api.ingress.certificates import ChallengeRecord
from shoal_common.api.ingress.dns_key import DnsKey
from shoal_common.http.dial import resolve_host
from shoal_common.text.escape import escape_control_chars

PROPAGATION_TIMEOUT = 60.0
"""Seconds to wait for the zone's other name servers to receive a record."""
TTL = 60


class DnsUpdateDenied(ValidationBlocked):
    """The record cannot be updated with these credentials."""


class ChallengeZone(Protocol):
    """An updatable DNS zone that holds a name's challenge record."""

    @property
    def zone(self) -> str: ...

    @property
    def owner(self) -> str:
        """The record's name, without the final dot."""
        ...

    async def publish_txt(self, text: str) -> None:
        """Add `text` to the record, and wait for the name servers, since the CA may query any of them.

        Raises ValidationBlocked or its subclass DnsUpdateDenied.
        """
        ...


class DnsProvider(Protocol):
    """All methods raise ValidationBlocked."""

    async def find_zone(self, name: str) -> ChallengeZone | None:
        """Return the zone for a hostname's challenge record, or None if the server does not host it.

        Raises WildcardInUse if the record would interrupt name resolution.
        """
        ...

    async def delete_txt(self, record: ChallengeRecord) -> None:
        """Delete only this value, because a wildcard and its base name share the record's name."""
        ...


# -- update server -------------------------------------------------------------------------------------------
class Rfc2136Provider:
    """Implements `DnsProvider` with dynamic updates."""

    def __init__(self, key: DnsKey, clock: Clock, resolver: dns.asyncresolver.Resolver | None = None) -> None:
        self.clock = clock
        self.host, self._port = key.host, key.port
        self._settings, self._resolver = key, resolver

    @property
    def key(self) -> dns.tsig.Key:
        return dns.tsig.Key(self._settings.key, self._settings.secret, self._settings.algorithm)

    async def find_zone(self, name: str) -> Rfc2136Zone | None:
        await load_dnspython()
        owner, ancestor = await follow_aliases(name, self._query_or_resolve)
        response = await self.query(ancestor, dns.rdatatype.SOA)
        zones = [rrset.name for rrset in _get_rrsets(response) if rrset.rdtype is dns.rdatatype.SOA]
        if not (response.flags & dns.flags.AA and zones):
            return None
        found = Rfc2136Zone(self, zones[0].to_text(True).lower(), owner.to_text(True).lower())
        if await would_hide_wildcard(found.zone, found.owner, self.query):
            raise WildcardInUse(found.owner)
        return found

    async def delete_txt(self, record: ChallengeRecord) -> None:
        await load_dnspython()
        update = dns.update.UpdateMessage(record.zone, keyring=self.key)
        update.delete(f"{record.name}.", dns.rdatatype.TXT, f'"{record.text}"')
        await self.send_update(update, record.name)

    async def send_update(self, update: dns.update.UpdateMessage, owner: str) -> None:
        rcode = (await self.exchange(update)).rcode()
        if rcode != dns.rcode.NOERROR:
            raise DnsUpdateDenied(
                f"DNS server {self.host} rejected the update of {owner}: {dns.rcode.to_text(rcode)}",
                "Grant the TSIG key permission to update this TXT record",
            )

    async def _query_or_resolve(
        self, name: dns.name.Name, rdtype: dns.rdatatype.RdataType
    ) -> dns.message.Message:
        """A CNAME chain may leave this server's zones and return to them."""
        response = await self.query(name, rdtype)
        return response if response.flags & dns.flags.AA else await resolve(name, rdtype, self._resolver)

    async def query(self, name: dns.name.Name, rdtype: dns.rdatatype.RdataType) -> dns.message.Message:
        query = dns.message.make_query(name, rdtype, flags=0)
        if self._settings.signs_queries:
            query.use_tsig(self.key)
        return await self.exchange(query)

    async def exchange(self, message: dns.message.Message) -> dns.message.Message:
        """Send a message to the server and return the response, trying each of its addresses in turn."""
        reason = "no addresses found"
        try:
            addresses = [address for address, _ in await resolve_host(self.host, self._port)]
        except OSError as lookup_error:
            addresses, reason = [], escape_control_chars(str(lookup_error))
        for address in dict.fromkeys(addresses):
            try:
                return await dns.asyncquery.tcp(message, address, timeout=QUERY_TIMEOUT, port=self._port)
            except dns.tsig.PeerError as tsig_error:
                raise ValidationBlocked(
                    f"DNS server {self.host} rejected TSIG key {self.key.name}: {tsig_error}",
                    "Check that the key name, secret and algorithm match the DNS server's configuration",
                ) from None
            except (OSError, EOFError, dns.exception.DNSException) as error:
                reason = escape_control_chars(str(error) or type(error).__name__)
        raise ValidationBlocked(
            f"DNS server {self.host} is not responding: {reason}",
            "Check that the managers can reach the DNS server",
        )


# -- record publication --------------------------------------------------------------------------------------
class Rfc2136Zone(NamedTuple):
    """Implements `ChallengeZone`."""

    server: Rfc2136Provider
    zone: str
    owner: str

    async def publish_txt(self, text: str) -> None:
        update = dns.update.UpdateMessage(self.zone, keyring=self.server.key)
        update.add(f"{self.owner}.", TTL, dns.rdatatype.TXT, f'"{text}"')
        await self.server.send_update(update, self.owner)
        servers = list_name_servers(await self.server.query(dns.name.from_text(self.zone), dns.rdatatype.NS))
        await wait_for_txt(servers, self.owner, text, self.server.clock, PROPAGATION_TIMEOUT)


def _get_rrsets(response: dns.message.Message) -> Sequence[dns.rrset.RRset]:
    return (*response.answer, *response.authority)
