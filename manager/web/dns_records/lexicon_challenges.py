"""DNS-01 challenge records at the providers that Lexicon supports."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from manager.web.certificates import dns_lookups
from manager.web.certificates.dns_updates import DnsProvider, DnsUpdateDenied, Rfc2136Provider
from manager.web.certificates.preflight import ValidationBlocked
from manager.web.dns_records.lexicon_zone import LexiconZone
from manager.web.dns_records.records import ProviderError, RecordChange
from shoal_common.aio.clock import Clock
from shoal_common.api.ingress.certificates import ChallengeRecord
from shoal_common.api.ingress.dns_key import DnsKey
from shoal_common.api.ingress.dns_providers import DnsCredentials, LexiconCredentials

PROPAGATION_TIMEOUT = 600.0
"""Seconds to wait for the zone's name servers to receive a record."""
UNVERIFIED_DELAY = 60.0
"""Seconds to wait instead if the leader cannot reach any of them."""
FAILURE_PAUSE = 30.0
"""Seconds for which a zone's error is reused, so that the retries of many names don't each send requests."""


class DnsProviders:
    """Selects the provider for a secret. Orders with the same credentials share one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lexicon: LexiconProvider | None = None

    def get(self, credentials: DnsCredentials) -> DnsProvider:
        if isinstance(credentials, DnsKey):
            return Rfc2136Provider(credentials, self._clock)
        if self._lexicon is None or self._lexicon.credentials != credentials:
            self._lexicon = LexiconProvider(credentials, self._clock)
        return self._lexicon


class LexiconProvider:
    """Implements `DnsProvider`. Queues its changes, so that DNS failover waits for at most one of them."""

    def __init__(self, credentials: LexiconCredentials, clock: Clock) -> None:
        self.credentials, self.clock = credentials, clock
        self._lock = asyncio.Lock()
        self._failures: dict[str, tuple[float, str]] = {}
        """Expiry time and message by zone. A rate limit applies to all zones, and has an empty key."""

    async def find_zone(self, name: str) -> LexiconChallenge:
        zone, owner = await dns_lookups.locate_challenge(name)
        if await dns_lookups.would_hide_wildcard(zone, owner, dns_lookups.resolve):
            # A resolver's answer may be outdated, and some providers apply wildcards more widely than usual.
            parent = owner.partition(".")[2]
            try:
                async with self._open(zone) as api:
                    records = await api.read([parent, f"*.{parent}"])
            except ProviderError as error:
                raise ValidationBlocked(f"cannot read zone {zone}: {error}", _advise(zone)) from None
            if not records:
                raise dns_lookups.WildcardInUse(owner)
        return LexiconChallenge(self, zone, owner)

    async def delete_txt(self, record: ChallengeRecord) -> None:
        if error := await self.apply(record.zone, RecordChange(record.name, "TXT", delete=(record.text,))):
            raise DnsUpdateDenied(error, _advise(record.zone))

    async def apply(self, zone: str, change: RecordChange) -> str:
        """Return the error, or an empty string."""
        try:
            async with self._open(zone) as api:
                return (await api.apply([change])).get(change.name, "")
        except ProviderError as error:
            return str(error)

    @asynccontextmanager
    async def _open(self, zone: str) -> AsyncIterator[LexiconZone]:
        async with self._lock:
            now = self.clock.monotonic()
            self._failures = {key: failure for key, failure in self._failures.items() if failure[0] > now}
            if failure := self._failures.get("") or self._failures.get(zone):
                raise ProviderError(failure[1])
            try:
                yield LexiconZone(self.credentials, zone, self.clock)
            except ProviderError as error:
                until = self.clock.monotonic() + (error.retry_after or FAILURE_PAUSE)
                self._failures["" if error.retry_after else zone] = until, str(error)
                raise


class LexiconChallenge(NamedTuple):
    """Implements `ChallengeZone`."""

    provider: LexiconProvider
    zone: str
    owner: str

    async def publish_txt(self, text: str) -> None:
        if error := await self.provider.apply(self.zone, RecordChange(self.owner, "TXT", add=(text,))):
            raise DnsUpdateDenied(f"cannot create the TXT record {self.owner}: {error}", _advise(self.zone))
        servers, clock = await dns_lookups.resolve_name_servers(self.zone), self.provider.clock
        if not await dns_lookups.wait_for_txt(servers, self.owner, text, clock, PROPAGATION_TIMEOUT):
            await clock.sleep(UNVERIFIED_DELAY)


def _advise(zone: str) -> str:
    return f"Check that the provider hosts zone {zone}, and that the credentials can edit it"
