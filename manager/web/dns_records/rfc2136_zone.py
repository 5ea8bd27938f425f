"""Zones on a server that accepts dynamic updates (RFC 2136). Needs no zone transfer."""

from collections.abc import Mapping, Sequence
from ipaddress import ip_address

lazy import dns.flags
lazy import dns.name
lazy import dns.rcode
lazy import dns.rdatatype
lazy import dns.update

from manager.web.certificates.dns_updates import Rfc2136Provider
from manager.web.certificates.dnspython import load_dnspython
from manager.web.certificates.preflight import ValidationBlocked
from manager.web.dns_records.name_servers import query_name_servers
from manager.web.dns_records.records import ADDRESS_TYPES, Answers, ProviderError, Record, RecordChange
from shoal_common.aio.clock import Clock
from shoal_common.api.ingress.dns_key import DnsKey


class DynamicZone:
    """Implements `Zone`."""

    def __init__(self, key: DnsKey, zone: str, clock: Clock) -> None:
        self._server, self._zone, self._key = Rfc2136Provider(key, clock), zone, key

    async def read(self, names: Sequence[str]) -> Sequence[Record]:
        await load_dnspython()
        records = set[Record]()
        try:
            for name in names:
                found = {
                    record for kind in (*ADDRESS_TYPES, "MX") for record in await self._query(name, kind)
                }
                if any(record.type == "NS" for record in found) or (found and await self._exists(name)):
                    records |= found
        except ValidationBlocked as error:
            raise ProviderError(error.reason) from None
        return sorted(records)

    async def query_name_servers(self, names: Sequence[str]) -> Answers | None:
        """The server that takes the updates is itself authoritative, so its answers suffice if need be."""
        if self._key.signs_queries and not self._key.name_servers:
            return None  # the key selects a view that other queries don't see
        answers = await query_name_servers(self._zone, names, self._key.name_servers)
        return answers if any(answers.values()) else None

    async def apply(self, changes: Sequence[RecordChange]) -> Mapping[str, str]:
        await load_dnspython()
        rejections: dict[str, str] = {}
        try:
            for change in changes:
                if change.name not in rejections and (rcode := await self._update(change)):
                    rejections[change.name] = self._describe(rcode)
        except ValidationBlocked as error:
            raise ProviderError(error.reason) from None
        return rejections

    async def _query(self, name: str, kind: str) -> list[Record]:
        owner, zone = dns.name.from_text(name), dns.name.from_text(self._zone)
        response = await self._server.query(owner, dns.rdatatype.from_text(kind))
        rrsets = [rrset for rrset in response.answer if rrset.name == owner]
        if not response.flags & dns.flags.AA:
            # A referral shows that the name is delegated.
            rrsets = [
                rrset
                for rrset in response.authority
                if rrset.rdtype is dns.rdatatype.NS and rrset.name.is_subdomain(zone) and rrset.name != zone
            ]
            if not rrsets:
                raise ProviderError(f"DNS server {self._server.host} is not authoritative for {self._zone}")
        if not rrsets and response.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ProviderError(self._describe(response.rcode()))
        records = []
        for rrset in rrsets:
            found = dns.rdatatype.to_text(rrset.rdtype)
            for text in map(str, rrset):
                value = str(ip_address(text)) if found in ADDRESS_TYPES else text
                records.append(Record(name, found, value, rrset.ttl))
        return records

    async def _exists(self, name: str) -> bool:
        """A wildcard answers queries for other names, but does not satisfy the prerequisite of an update."""
        update = dns.update.UpdateMessage(self._zone, keyring=self._server.key)
        update.present(f"{name}.")
        rcode = (await self._server.exchange(update)).rcode()
        if rcode not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            raise ProviderError(self._describe(rcode))
        return rcode == dns.rcode.NOERROR

    async def _update(self, change: RecordChange) -> dns.rcode.Rcode:
        update = dns.update.UpdateMessage(self._zone, keyring=self._server.key)
        owner, ttl = f"{change.name}.", self._key.ttl
        if change.expected:
            for value in change.expected:
                update.present(owner, change.type, value)
            ttl = max((record.ttl for record in await self._query(change.name, change.type)), default=ttl)
        elif change.expected is not None:
            update.absent(owner, change.type)
        for value in change.add:
            update.add(owner, ttl, change.type, value)
        for value in change.delete:
            update.delete(owner, change.type, value)
        return (await self._server.exchange(update)).rcode()

    def _describe(self, rcode: dns.rcode.Rcode) -> str:
        return f"DNS server {self._server.host} responded with {dns.rcode.to_text(rcode)}"
