"""Prometheus `GET /metrics` endpoint, served on the API listeners and on a dedicated address."""

from collections.abc import Sequence

from cluster.aio.clock import Clock
from cluster.aio.lazy_import import load_modules
from cluster.api.errors import NotFound
from cluster.rpc.call_stats import CALL_STATS
from docker_api.http.exchange import Exchange
from docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough
from docker_api.http.routing import Route
from docker_api.resources.problem_events import ProblemMonitor
from node_agent.api.swarm_backend import SwarmBackend
from node_agent.snapshots.controller import SnapshotStatus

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
        self,
        version: str,
        swarm: SwarmBackend,
        snapshot_status: SnapshotStatus,
        problems: ProblemMonitor,
        clock: Clock,
    ) -> None:
        self._version = version
        self._swarm = swarm
        self._snapshot_status = snapshot_status
        self._problems = problems
        self._clock = clock

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/metrics", self.get_metrics),)

    async def get_metrics(self, _: ApiRequest) -> ApiResponse:
        # Imported lazily so that nodes that are never scraped avoid the cost.
        await load_modules("node_agent.api.metrics")
        from node_agent.api.metrics import (  # noqa: PLC0415
            HttpIngressCollector,
            NodeCollector,
            RelayCollector,
            RpcCollector,
            SwarmCollector,
            render_metrics,
        )

        swarm = self._swarm
        node = NodeCollector(self._version, lambda: swarm.state, swarm.live_tasks, swarm.session_addr)
        age = self._snapshot_status.age(at=self._clock.wall() / 1e9)
        ingress = HttpIngressCollector(await swarm.fetch_ingress_metrics())
        relayed = RelayCollector(await swarm.fetch_relayed_bytes())
        rpcs = RpcCollector(CALL_STATS)
        return ApiResponse(
            body=render_metrics(
                (
                    node,
                    ingress,
                    relayed,
                    rpcs,
                    SwarmCollector(swarm.local_snapshot, swarm.raft_status, age, self._problems.counts),
                )
            ),
            content_type=CONTENT_TYPE,
        )
