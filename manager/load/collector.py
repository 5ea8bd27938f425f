"""Collects one day of usage history and two weeks of utilization history on every manager.

The leader takes the samples, and managers fetch missing buckets from each other. The histories are not stored
in the Raft log, because gaps are harmless. An error here causes a gap but never stops the manager.

Each manager computes its own capacity forecasts once an hour.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from manager.load.load_history import (
    BUCKET_SECONDS,
    BucketHistory,
    UsageAccumulator,
    UsagePoint,
    UsageSampler,
    count_new_failures,
)
from manager.load.utilization_history import (
    SECONDS_PER_HOUR,
    Forecast,
    PeakAccumulator,
    compute_forecast,
    compute_utilization,
    create_utilization_history,
    find_forecast_candidates,
    find_top_growing_service,
)
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.web.traffic import TrafficHistory
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.time_slicing import Steps, run_with_pauses
from shoal_common.api.assignment import NodeUsage
from shoal_common.api.contracts import (
    Caller,
    LoadHistory,
    TrafficPage,
    TrafficRequest,
    UsageBucket,
    UsageBuckets,
    UsageHistoryRequest,
)
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.rpc.pool import ConnectionPool

log = logging.getLogger(__name__)

SAMPLE_INTERVAL = 15.0
"""Seconds between usage samples."""
UTILIZATION_SAMPLE_STRIDE = 4
"""Utilization is recorded on every Nth usage sample."""
SYNC_TIMEOUT = 5.0
"""Timeout for history requests to other managers, in seconds."""
MAX_BUCKETS_PER_RESPONSE = 12
"""Keeps a response within 1 MiB."""
BUCKETS_PER_SAVE = 6
"""Number of buckets between writes to disk. The history is also saved on shutdown."""

_decoder = msgspec.msgpack.Decoder(tuple[UsageBucket, ...])


class HistoryFile(Protocol):
    """On-disk storage for a history."""

    async def read(self) -> bytes:
        """Return the saved history, or empty bytes if there is none."""
        ...

    async def write(self, content: bytes) -> None: ...


class _ReplicatedHistory(NamedTuple):
    """A history, with the RPC that replicates it and the file that persists it."""

    history: BucketHistory
    rpc_method: Callable[[LoadHistory, Caller, UsageHistoryRequest], Awaitable[UsageBuckets]]
    """Fetches buckets from another manager."""
    file: HistoryFile | None


class LoadCollector:
    """Collects and replicates the histories. Implements the LoadHistory RPCs."""

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        pool: ConnectionPool,
        get_peers: Callable[[], Sequence[str]],
        get_usages: Callable[[], Mapping[Id, NodeUsage] | None],
        usage_file: HistoryFile | None = None,
        utilization_file: HistoryFile | None = None,
        traffic: TrafficHistory | None = None,
    ) -> None:
        """`get_peers` returns the addresses of the other managers.

        `get_usages` returns the nodes' recent reports, or None if this manager is not the leader.
        """
        self._store = store
        self._clock = clock
        self._pool = pool
        self._traffic = traffic or TrafficHistory()
        self._get_peers = get_peers
        self._get_usages = get_usages
        self._usage_history, self._utilization_history, self._sampler = (
            BucketHistory(),
            create_utilization_history(),
            UsageSampler(),
        )
        self._histories = (
            _ReplicatedHistory(self._usage_history, LoadHistory.steps, usage_file),
            _ReplicatedHistory(self._utilization_history, LoadHistory.hours, utilization_file),
        )
        self._current_bucket: UsageAccumulator | None = None
        self._current_peaks: PeakAccumulator | None = None
        self._sample_count = 0
        self._previous_snapshot: Snapshot | None = None
        """Snapshot at the time of the previous sample."""
        self.forecasts: Sequence[Forecast] = ()
        """Resources predicted to run out soon."""
        self._last_forecast_hour = 0
        """Timestamp of the newest hourly bucket included in `forecasts`."""

    def get_points(self, id_: Id) -> Sequence[UsagePoint]:
        """Return the last day's usage of a node or service."""
        if self._current_bucket is None:
            return self._usage_history.get_points(id_)
        return self._usage_history.get_points(id_, self._build_bucket(self._current_bucket, [id_]))

    def _build_bucket(self, usage: UsageAccumulator, service_ids: Iterable[Id]) -> UsageBucket:
        """Return the accumulated usage, along with the requests of these services."""
        requests = {}
        for service in filter(None, map(self._store.snapshot.services.get, service_ids)):
            if summary := self._traffic.summarize(service, usage.start, usage.start + BUCKET_SECONDS):
                requests[service.id] = summary
        return replace(usage.to_bucket(), requests=requests)

    # The RPC contract's role check has already authorized the caller.
    async def steps(self, caller: Caller, request: UsageHistoryRequest) -> UsageBuckets:  # noqa: ARG002
        """Return the usage buckets that the calling manager is missing."""
        return UsageBuckets(self._usage_history.get_missing(request.known, limit=MAX_BUCKETS_PER_RESPONSE))

    async def hours(self, caller: Caller, request: UsageHistoryRequest) -> UsageBuckets:  # noqa: ARG002
        """Return the hourly utilization buckets that the calling manager is missing."""
        return UsageBuckets(
            self._utilization_history.get_missing(request.known, limit=MAX_BUCKETS_PER_RESPONSE)
        )

    async def traffic(self, caller: Caller, request: TrafficRequest) -> TrafficPage:  # noqa: ARG002
        """Return the request counts that the calling manager is missing."""
        if request.is_awaited:
            self._traffic.awaited.set()
        samples = self._traffic.get_page(request.after)
        return TrafficPage(samples, has_more=bool(samples) and samples[-1].end < self._traffic.updated_at)

    async def run(self) -> None:
        """Collect until canceled, then save the partial buckets so that a restart leaves no gap."""
        await self._load()
        try:
            while True:
                try:
                    await self._collect_loop()
                except Exception:
                    log.exception("failed to collect node and service metrics, usage history will have a gap")
        finally:
            self._close_bucket()
            self._close_hour()
            await self._save()

    async def _collect_loop(self) -> None:
        """Sample periodically, and sync with the other managers after each completed bucket."""
        last_bucket, needs_sync = 0, True
        # Restore the forecasts from the saved history after a restart.
        await self._update_forecasts()
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), SAMPLE_INTERVAL))
            await run_with_pauses(self._sample_usage())
            bucket = self._now() // BUCKET_SECONDS
            if needs_sync:  # one interval later, so the leader has closed the previous bucket
                await self._sync_from_peers()
                await self._update_forecasts()
            needs_sync = bucket != last_bucket
            if needs_sync and last_bucket and bucket % BUCKETS_PER_SAVE == 0:
                await self._save()
            last_bucket = bucket

    def _now(self) -> int:
        return self._clock.wall() // 1_000_000_000

    def _sample_usage(self) -> Steps[None]:
        """Add a sample to the current bucket, if this manager is the leader."""
        usages = self._get_usages()
        snapshot = self._store.snapshot
        bucket_start = self._now() // BUCKET_SECONDS * BUCKET_SECONDS
        # Close the bucket when its interval ends or leadership is lost.
        if usages is None or (
            self._current_bucket is not None and self._current_bucket.start != bucket_start
        ):
            self._close_bucket()
        if usages is None:
            # The new leader also takes over the hourly bucket.
            self._close_hour()
            self._previous_snapshot = None
            return
        failures = (
            {} if self._previous_snapshot is None else count_new_failures(self._previous_snapshot, snapshot)
        )
        loads = yield from self._sampler.sample(snapshot, usages)
        self._current_bucket = self._current_bucket or UsageAccumulator(bucket_start)
        self._current_bucket.add(loads, failures)
        self._previous_snapshot = snapshot
        yield from self._sample_utilization(snapshot, usages)

    def _close_bucket(self) -> None:
        """Move the current bucket into the usage history."""
        if self._current_bucket is not None:
            bucket = self._build_bucket(self._current_bucket, self._store.snapshot.services)
            self._usage_history.add([bucket], now=self._now())
        self._current_bucket = None

    def _sample_utilization(self, snapshot: Snapshot, usages: Mapping[Id, NodeUsage]) -> Steps[None]:
        """Add a utilization sample to the hourly bucket, closing the previous one if its hour has ended."""
        hour = self._now() // SECONDS_PER_HOUR * SECONDS_PER_HOUR
        if self._current_peaks is not None and self._current_peaks.start != hour:
            self._close_hour()
        if self._sample_count % UTILIZATION_SAMPLE_STRIDE == 0:
            self._current_peaks = self._current_peaks or PeakAccumulator(hour)
            for node_id, usage in usages.items():
                self._current_peaks.add(compute_utilization(snapshot, {node_id: usage}))
                yield len(usage.tasks)
        self._sample_count += 1

    def _close_hour(self) -> None:
        if self._current_peaks is not None:
            self._utilization_history.add([self._current_peaks.to_bucket()], now=self._now())
        self._current_peaks = None

    async def _update_forecasts(self) -> None:
        """Recompute the capacity forecasts if there is a new hourly bucket."""
        last = self._utilization_history.last
        if last is None or last.at == self._last_forecast_hour:
            return
        forecasts = []
        now = self._now()
        for key in find_forecast_candidates(self._utilization_history, now):
            forecast = compute_forecast(self._utilization_history, key, now)
            if forecast is not None:
                subject = forecast.resource
                if not subject.path and subject.id in self._store.snapshot.nodes:
                    top_service = find_top_growing_service(
                        self._store.snapshot, self._usage_history, subject.id
                    )
                    forecast = forecast._replace(top_service_id=top_service)
                forecasts.append(forecast)
            # Yield to the event loop: each forecast takes up to 3 ms, and there may be thousands.
            await asyncio.sleep(0)
        self.forecasts, self._last_forecast_hour = forecasts, last.at

    async def _sync_from_peers(self) -> None:
        """Fetch missing buckets from the other managers: all of them after startup, then only the newest."""
        for address in self._get_peers():
            try:
                for replicated in self._histories:
                    while await self._fetch_buckets(address, replicated):
                        pass
            except ShoalError as error:  # the peer is unreachable
                log.debug("cannot fetch usage history from manager %s: %s", address, error)

    async def _fetch_buckets(self, address: str, replicated: _ReplicatedHistory) -> bool:
        """Fetch one batch of buckets from another manager. Return True if there may be more."""
        history = replicated.history
        timestamps = history.timestamps
        response = await self._pool.get_client(address).unary(
            replicated.rpc_method, UsageHistoryRequest(timestamps), timeout=SYNC_TIMEOUT
        )
        history.add(response.buckets, now=self._now())
        # Stop if no bucket was accepted, which happens when clock skew exceeds one bucket.
        return bool(response.buckets) and timestamps != history.timestamps

    async def _load(self) -> None:
        """Load the saved histories. A history whose file is unreadable starts empty."""
        for replicated in self._histories:
            try:
                if replicated.file is not None and (content := await replicated.file.read()):
                    replicated.history.add(_decoder.decode(content), now=self._now())
            except (OSError, msgspec.MsgspecError) as error:
                log.warning("cannot load usage history, starting with an empty history: %s", error)

    async def _save(self) -> None:
        for replicated in self._histories:
            try:
                if replicated.file is not None:
                    await replicated.file.write(msgspec.msgpack.encode(replicated.history.get_missing(())))
            except OSError as error:
                log.warning("cannot save usage history: %s", error)
