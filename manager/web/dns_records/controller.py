"""The leader's loop for DNS failover. It sleeps unless a zone is listed.

Each pass lists a zone, queries its name servers, commits the plan and applies its edits. The next pass
confirms them. A provider's errors are stored for `shoal status`, and never cost the leadership.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from manager.loops.commit import commit_with_retry
from manager.loops.leader_loop import Proposal
from manager.secrets.secret_consumers import get_usable_secret_data
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.web.dns_records import nodes, plan
from manager.web.dns_records.lexicon_zone import LexiconZone
from manager.web.dns_records.records import ProviderError, Record, RecordChange, Zone
from manager.web.dns_records.rfc2136_zone import DynamicZone
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import background
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.ingress.dns_failover import DNS_FAILOVER_LABEL
from shoal_common.api.ingress.dns_key import DnsKey
from shoal_common.api.ingress.dns_providers import DnsCredentials, parse_dns_credentials
from shoal_common.api.specs import SECOND

log = logging.getLogger(__name__)

PASS_INTERVAL = 1.0
RESYNC_INTERVAL = 300.0
"""Seconds between listings of a zone that needs no change."""
RETRY_DELAYS = (5.0, 10.0, 30.0, 60.0)
"""Seconds after consecutive failures. A change in the cluster ends the delay."""
MAX_EDITS_PER_PASS = 20
PROPAGATION_TIMEOUT, PROPAGATION_INTERVAL = 120.0, 5.0
"""Seconds for which the name servers may differ from the listing without an error, and between checks."""
MAX_LISTING_AGE = 30.0
"""Seconds for which these checks reuse a listing."""
_CONFLICT = "too many concurrent updates to the swarm settings"


def open_zone(credentials: DnsCredentials, zone: str, clock: Clock) -> Zone:
    if isinstance(credentials, DnsKey):
        return DynamicZone(credentials, zone, clock)
    return LexiconZone(credentials, zone, clock)


@dataclass
class _Progress:
    inputs: object = None
    """What the last pass over the zone was based on."""
    due: float = 0.0
    failures: int = 0
    attempted: dict[RecordChange, str] = field(default_factory=dict)
    """The edits since the last delay, with the error to report if they are still needed."""
    unconfirmed_since: dict[str, float] = field(default_factory=dict)
    """By name."""
    awaited: tuple[float, dict[str, list[Record]]] | None = None
    """The listing that the name servers have yet to confirm, and when it was read."""


class DnsFailoverController:
    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        clock: Clock,
        open_zone: Callable[[DnsCredentials, str, Clock], Zone] = open_zone,
    ) -> None:
        self.stall_detector = StallDetector("DNS failover controller")
        self._store, self._proposer, self._clock, self._open_zone = store, proposer, clock, open_zone
        self._health: dict[Id, nodes.NodeHealth] = {}

    async def run(self) -> None:
        while True:
            with self.stall_detector.track_pass():
                self._health, progress = {}, dict[str, _Progress]()
            await self._store.latest.wait_until(_is_enabled)
            async with background(self._watch_nodes):
                while _is_enabled(self._store.snapshot):
                    desired = self._select_addresses()
                    for zone, hostnames in plan.group_hostnames(self._store.snapshot).items():
                        with suppress(Unavailable):  # the zone stays due
                            await self._sync_if_due(
                                zone, hostnames, desired, progress.setdefault(zone, _Progress())
                            )
                    await self._clock.sleep(PASS_INTERVAL)

    async def _watch_nodes(self) -> None:
        """Keep the timers running while the provider is slow."""
        while True:
            await self._clock.sleep(PASS_INTERVAL)
            self._select_addresses()

    def _select_addresses(self) -> frozenset[str]:
        with self.stall_detector.track_pass():
            snapshot = self._store.snapshot
            published = plan.find_published_addresses(snapshot)
            self._health = nodes.track_health(snapshot, self._health, published, self._clock.monotonic())
            return nodes.select_addresses(snapshot, self._health, published)

    async def _sync_if_due(
        self, zone: str, hostnames: list[plan.Hostname], desired: frozenset[str], progress: _Progress
    ) -> None:
        snapshot = self._store.snapshot
        settings, credentials = plan.get_failover_settings(snapshot), _read_credentials(snapshot)
        inputs = (settings, credentials, set(hostnames), desired)
        if inputs != progress.inputs:
            progress.inputs, progress.due, progress.attempted, progress.awaited = inputs, 0.0, {}, None
        is_limited = self._clock.wall() < plan.get_dns_state(snapshot).rate_limited_until
        if is_limited or self._clock.monotonic() < progress.due or zone not in settings.zones:
            return
        try:
            if isinstance(credentials, str):
                raise ProviderError(credentials)
            if await self._edit(self._open_zone(credentials, zone, self._clock), zone, hostnames, progress):
                return
        except ProviderError as error:
            log.warning("cannot update DNS zone %s: %s", zone, error)
            delay = RETRY_DELAYS[min(progress.failures, len(RETRY_DELAYS) - 1)]
            progress.failures += 1
            if progress.awaited:  # other names are still propagating
                delay = PROPAGATION_INTERVAL
            await self._record_error(zone, str(error), error.retry_after)
        else:
            delay, progress.failures = RESYNC_INTERVAL, 0
            await self._record_error(zone, "", 0)
        progress.due, progress.attempted = self._clock.monotonic() + delay, {}

    async def _edit(
        self, provider: Zone, zone: str, hostnames: list[plan.Hostname], progress: _Progress
    ) -> bool:
        """Take one step. Return False if the zone needs no change."""
        (listed_at, listing), progress.awaited = progress.awaited or (0.0, {}), None
        if not listing or self._clock.monotonic() - listed_at > MAX_LISTING_AGE:
            listing = {name: [] for name in plan.list_names_to_read(zone, hostnames)}
            for record in await provider.read(list(listing)):
                listing[record.name].append(record)
            listed_at = self._clock.monotonic()
        served = await provider.query_name_servers([host.name for host in hostnames])

        def decide() -> plan.ZonePlan:
            desired = self._select_addresses()
            return plan.plan_zone(
                self._store.snapshot, zone, listing, desired, self._clock.wall(), served=served
            )

        _, needed, unconfirmed = await commit_with_retry(decide, self._proposer, conflict_message=_CONFLICT)
        now = self._clock.monotonic()
        since = {name: progress.unconfirmed_since.get(name, now) for name in unconfirmed}
        progress.unconfirmed_since = since
        if not needed:
            overdue = [name for name in since if now - since[name] >= PROPAGATION_TIMEOUT]
            if len(overdue) < len(unconfirmed):
                progress.due, progress.awaited = now + PROPAGATION_INTERVAL, (listed_at, listing)
            if overdue:
                others = f" and {len(overdue) - 1} more" if len(overdue) > 1 else ""
                raise ProviderError(f"DNS does not confirm {overdue[0]}{others}: {unconfirmed[overdue[0]]}")
            return bool(unconfirmed)
        edits = [edit for edit in needed if edit not in progress.attempted][:MAX_EDITS_PER_PASS]
        if not edits:
            raise ProviderError(f"{needed[0].name}: {progress.attempted[needed[0]]}")
        rejections = await provider.apply(edits)
        for edit in edits:
            progress.attempted[edit] = rejections.get(edit.name, "the provider has not applied the change")
            if edit.name not in rejections:
                values = (*(f"+{value}" for value in edit.add), *(f"-{value}" for value in edit.delete))
                log.info("updated the DNS records of %s: %s", edit.name, " ".join(values))
        return True

    async def _record_error(self, zone: str, error: str, retry_after: float) -> None:
        def decide() -> Proposal:
            snapshot = self._store.snapshot
            state, zones = plan.get_dns_state(snapshot), plan.get_failover_settings(snapshot).zones
            errors = {
                key: text for key, text in {**state.errors, zone: error}.items() if text and key in zones
            }
            until = self._clock.wall() + int(retry_after * SECOND) if retry_after else 0
            return Proposal(
                plan.store_dns_state(snapshot, replace(state, errors=errors, rate_limited_until=until))
            )

        await commit_with_retry(decide, self._proposer, conflict_message=_CONFLICT)


def _is_enabled(snapshot: Snapshot) -> bool:
    # Called for every store change, so parse the settings only if there are any.
    return DNS_FAILOVER_LABEL in snapshot.settings and bool(plan.get_failover_settings(snapshot).zones)


def _read_credentials(snapshot: Snapshot) -> DnsCredentials | str:
    """Return the credentials, or why they are unusable."""
    settings = plan.get_failover_settings(snapshot)
    parse = partial(parse_dns_credentials, settings.provider)
    data = get_usable_secret_data(snapshot, settings.secret, parse)
    try:
        return f"secret {settings.secret} does not exist" if data is None else parse(data)
    except ValueError as error:
        return f"invalid secret {settings.secret}: {error}"
