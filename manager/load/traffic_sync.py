"""Copies the leader's recent HTTP ingress traffic to a follower."""

import logging
from collections.abc import Callable

from manager.load.collector import SYNC_TIMEOUT
from manager.store.service_keys import ServiceKey
from manager.store.store import Store
from manager.web.routes import get_allocated_routes
from manager.web.traffic import SAMPLE_SECONDS, TrafficHistory
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.contracts import LoadHistory, TrafficRequest
from shoal_common.api.errors import ShoalError
from shoal_common.rpc.pool import ConnectionPool

log = logging.getLogger(__name__)


async def follow_traffic(
    traffic: TrafficHistory, store: Store, pool: ConnectionPool, clock: Clock, get_leader: Callable[[], str]
) -> None:
    """Poll until canceled. `get_leader` returns the leader's address if that is another manager."""
    while True:
        await clock.sleep(align_interval(clock.monotonic(), SAMPLE_SECONDS))
        address = get_leader()
        if not address or not any(map(get_allocated_routes, store.snapshot.find_services(ServiceKey.WEB))):
            continue
        try:
            while True:
                page = await pool.get_client(address).unary(
                    LoadHistory.traffic, TrafficRequest(traffic.updated_at), timeout=SYNC_TIMEOUT
                )
                if get_leader() != address:
                    break
                traffic.add(page.samples)
                if not page.has_more:
                    break
        except ShoalError as error:  # the leader is unreachable
            log.debug("cannot fetch request counts from manager %s: %s", address, error)
