"""Prometheus `GET /metrics` endpoint, served on the API listeners and on a dedicated address."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough
from node_agent.docker_api.http.routing import Route
from node_agent.listeners.swarm_backend import SwarmBackend
from node_agent.snapshots.status import SnapshotStatus
from shoal_common.aio.clock import Clock
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.errors import NotFound
from shoal_common.rpc.call_stats import CALL_STATS
lazy from node_agent.listeners import node_metrics
lazy from node_agent.listeners.metrics import SlotCollector, SwarmCollector

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class NotFoundUpstream:
    """Upstream that responds 404 to everything, for listeners that must not proxy to the engine."""

    def __init__(self, served: str) -> None:
        self._served = served

    # The signature is fixed by the interface.
    async def forward(
        self,
        exchange: Exchange,  # noqa: ARG002
        request: ApiRequest,  # noqa: ARG002
        passthrough: EnginePassthrough,  # noqa: ARG002
    ) -> None:
        raise NotFound(f"page not found: only {self._served} here")


class MetricsEndpoint:
    """Handler for `GET /metrics`."""

    def __init__(
        self, version: str, swarm: SwarmBackend, snapshot_status: SnapshotStatus, clock: Clock
    ) -> None:
        self._version = version
        self._swarm = swarm
        self._snapshot_status = snapshot_status
        self._clock = clock
        self.get_problem_counts: Callable[[], Mapping[str, int] | None] | None = None
        """Set once the manager's code is loaded."""
        self.replica_counters: Any = None
        """Set with it. The type is `ReplicaCounters`, which a worker must not import."""

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/metrics", self.get_metrics),)

    async def get_metrics(self, _: ApiRequest) -> ApiResponse:
        await load_modules("node_agent.listeners.node_metrics")
        swarm = self._swarm
        collectors: list[Any] = [
            node_metrics.NodeCollector(
                self._version, lambda: swarm.state, swarm.live_tasks, swarm.session_addr
            ),
            node_metrics.ReplicaUsageCollector(await swarm.measure_replicas()),
            node_metrics.HttpIngressCollector(await swarm.fetch_ingress_metrics()),
            node_metrics.RelayCollector(await swarm.fetch_relayed_bytes()),
            node_metrics.RpcCollector(CALL_STATS),
        ]
        slots = b""
        if self.get_problem_counts is None:
            collectors.append(node_metrics.RoleCollector(is_manager=False))
        else:
            await load_modules("node_agent.listeners.metrics")
            if (snapshot := swarm.local_snapshot()) is not None:
                slots = await SlotCollector(snapshot, self.replica_counters).render()
            age = self._snapshot_status.age(at=self._clock.wall() / 1e9)
            collectors.append(
                SwarmCollector(swarm.local_snapshot, swarm.raft_status, age, self.get_problem_counts())
            )
        return ApiResponse(body=node_metrics.render_metrics(collectors) + slots, content_type=CONTENT_TYPE)
