"""Keeps a manager's HTTP ingress traffic up to date: a follower copies it from the leader.

Nodes report every few seconds. While a command waits for a release's first responses, the leader asks them.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from manager.load.collector import SYNC_TIMEOUT
from manager.queries.services.sites import get_allocated_routes
from manager.store.service_keys import ServiceKey
from manager.store.store import Store
from manager.web.traffic import SAMPLE_SECONDS, TrafficHistory
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.contracts import LoadHistory, TrafficRequest
from shoal_common.api.errors import ShoalError
from shoal_common.rpc.pool import ConnectionPool

log = logging.getLogger(__name__)

MIN_REQUEST_INTERVAL = 0.25


async def follow_traffic(
    traffic: TrafficHistory,
    store: Store,
    pool: ConnectionPool,
    clock: Clock,
    get_leader: Callable[[], str],
    *,
    request_reports: Callable[[], None],
) -> None:
    """Poll until canceled. `get_leader` returns the leader's address if that is another manager."""
    is_awaited = False
    while True:
        if is_awaited:
            await clock.sleep(MIN_REQUEST_INTERVAL)
        with suppress(TimeoutError):
            async with clock.timeout(align_interval(clock.monotonic(), SAMPLE_SECONDS)):
                await traffic.awaited.wait()
        if is_awaited := traffic.awaited.is_set():
            traffic.awaited.clear()
            request_reports()
        address = get_leader()
        if not address or not any(map(get_allocated_routes, store.snapshot.find_services(ServiceKey.WEB))):
            continue
        try:
            while True:
                page = await pool.get_client(address).unary(
                    LoadHistory.traffic, TrafficRequest(traffic.updated_at, is_awaited), timeout=SYNC_TIMEOUT
                )
                if get_leader() != address:
                    break
                traffic.add(page.samples)
                if not page.has_more:
                    break
        except ShoalError as error:  # the leader is unreachable
            log.debug("cannot fetch request counts from manager %s: %s", address, error)
