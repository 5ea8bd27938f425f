"""DNS-01 challenge records through dynamic updates (RFC 2136) authenticated with TSIG.

BIND, Knot and PowerDNS support these updates. DNS-01 is the only challenge for wildcard certificates, and
also works for names that the CA cannot reach over HTTP. The CA follows CNAMEs, so the record is written at
the CNAME target, often in a small zone dedicated to challenges.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Protocol

from cluster.aio.clock import Clock
from cluster.api.dns_key import DnsKey
from cluster.http.dial import resolve_host
from cluster.text.escape import escape_control_chars
from manager.web.certificates.dns_lookups import (
    MAX_CNAME_DEPTH,
    QUERY_TIMEOUT,
    CnameLoop,
    challenge_record_name,
    find_cname_target,
    list_name_servers,
    resolve_cname,
    wait_for_txt,
)
from manager.web.certificates.dnspython import dns, load_dnspython
from manager.web.certificates.preflight import ValidationBlocked

PROPAGATION_TIMEOUT = 60.0
"""Seconds to wait for the zone's other name servers to receive a record."""
TTL = 60


class DnsUpdateDenied(ValidationBlocked):
    """The record cannot be updated with these credentials."""


class ChallengeZone(Protocol):
    """An updatable DNS zone that holds a name's challenge record."""

    def publish_txt(self, text: str) -> AbstractAsyncContextManager[None]:
        """Publish `text` in the challenge TXT record for the duration of the block.

        Raises ValidationBlocked or its subclass DnsUpdateDenied.
        """
        ...


class DnsProvider(Protocol):
    async def find_zone(self, name: str) -> ChallengeZone | None:
        """Return the zone for a hostname's challenge record, or None if the server does not host it.

        Raises ValidationBlocked.
        """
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
        owner = dns.name.from_text(challenge_record_name(name))
        for _ in range(MAX_CNAME_DEPTH):
            response = await self.query(owner, dns.rdatatype.SOA)
            # A CNAME chain may leave this server's zones and return to them.
            is_authoritative = bool(response.flags & dns.flags.AA)
            if is_authoritative:
                alias = find_cname_target(response, owner)
            else:
                alias = await resolve_cname(owner, self._resolver)
            if alias is not None:
                owner = alias
                continue
            zones = [rrset.name for rrset in _get_rrsets(response) if rrset.rdtype is dns.rdatatype.SOA]
            if is_authoritative and zones:
                return Rfc2136Zone(self, zones[0], owner)
            return None
        raise CnameLoop(name)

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
class Rfc2136Zone:
    def __init__(self, server: Rfc2136Provider, zone: dns.name.Name, owner: dns.name.Name) -> None:
        self._server, self._zone, self._owner = server, zone, owner

    @asynccontextmanager
    async def publish_txt(self, text: str) -> AsyncIterator[None]:
        """Publish the record and wait until all name servers have it, since the CA may query any of them."""
        owner = self._owner
        update = dns.update.UpdateMessage(self._zone, keyring=self._server.key)
        update.add(owner, TTL, dns.rdatatype.TXT, f'"{text}"')
        await self._send_update(update)
        try:
            servers = list_name_servers(await self._server.query(self._zone, dns.rdatatype.NS))
            await wait_for_txt(servers, owner.to_text(), text, self._server.clock, PROPAGATION_TIMEOUT)
            yield
        finally:
            update = dns.update.UpdateMessage(self._zone, keyring=self._server.key)
            update.delete(owner, dns.rdatatype.TXT, f'"{text}"')
            with suppress(ValidationBlocked):
                await self._send_update(update)

    async def _send_update(self, update: dns.update.UpdateMessage) -> None:
        response = await self._server.exchange(update)
        if response.rcode() != dns.rcode.NOERROR:
            record, rcode = self._owner.to_text(omit_final_dot=True), dns.rcode.to_text(response.rcode())
            raise DnsUpdateDenied(
                f"DNS server {self._server.host} rejected the update of {record}: {rcode}",
                "Grant the TSIG key permission to update this TXT record",
            )


def _get_rrsets(response: dns.message.Message) -> Sequence[dns.rrset.RRset]:
    return (*response.answer, *response.authority)
