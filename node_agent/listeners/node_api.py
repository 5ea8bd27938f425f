"""The daemon's HTTP servers, with the handlers that every node has. `manager_api` adds the rest."""

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Protocol

from node_agent.config import Config, parse_host
from node_agent.dependencies import NodeDependencies
from node_agent.docker_api.http.listeners import ApiListener
from node_agent.docker_api.http.origin_guard import OriginGuard
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.container_names import ContainerNames, NamedContainers
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from node_agent.docker_api.passthrough.remote_containers import RemoteContainers
from node_agent.docker_api.passthrough.request_rewriter import RequestRewriter
from node_agent.docker_api.resources.cluster.membership import MembershipHandlers
from node_agent.docker_api.resources.cluster.system import ProductInfo, SystemHandlers
from node_agent.docker_api.resources.events.events import EventsResource
from node_agent.docker_api.resources.events.live_events import LiveEvents
from node_agent.docker_api.resources.images.image_removal import build_local_image_routes
from node_agent.docker_api.resources.networks import NetworksResource
from node_agent.docker_api.teams.admin_listener import AdminTokenGateway
from node_agent.host.build_priority import BuildMonitor
from node_agent.image_gc.ledger import BuildTracker
from node_agent.listeners.manager_routes import ManagerGateway, StandIns
from node_agent.listeners.metrics_endpoint import MetricsEndpoint, NotFoundUpstream
from node_agent.listeners.network_mapper import SwarmNetworkMapper
from node_agent.listeners.sockets import DaemonSockets
from node_agent.listeners.swarm_backend import SwarmBackend
from node_agent.listeners.team_listener import list_client_hosts
from node_agent.membership.lifecycle import NodeLifecycle
from node_agent.membership.swarm_node import MemberRole
from shoal_common.aio.clock import Clock
from shoal_common.aio.loop_supervisor import Auxiliary, Critical, NodeLoop
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.version import VERSION
from worker.engines.docker.client import EngineClient

METRICS_IDLE_TIMEOUT = 300.0
"""Seconds that a metrics connection may stay idle between scrapes."""


class ManagerRole(MemberRole, Protocol):
    """The interface of `node_agent.manager_role`, which workers don't load."""

    def install_api(self, api: NodeApi) -> tuple[NodeLoop, ...]: ...


class NodeApi:
    def __init__(
        self,
        config: Config,
        swarm: SwarmBackend,
        client: EngineClient,
        clock: Clock,
        *,
        lifecycle: NodeLifecycle,
        product: ProductInfo,
        dependencies: NodeDependencies,
    ) -> None:
        self.config, self.swarm, self.client, self.clock = config, swarm, client, clock
        self.lifecycle, self.dependencies, self._product = lifecycle, dependencies, product
        events, mapper = dependencies.events, SwarmNetworkMapper(swarm, dependencies.networks)
        # Bind mounts of the engine's socket are rewritten to this socket.
        shoal_socket = config.socket_path if config.socket_rewrite else None
        names = ContainerNames(client, swarm.list_local_tasks, swarm.local_snapshot)
        rewriter = RequestRewriter(
            client,
            mapper,
            clock,
            api_socket=shoal_socket,
            sticky_volumes=swarm.sticky_volumes,
            names=names,
            report_volumes=dependencies.inventory.refresh,
        )
        self._builds = BuildMonitor(client, clock)
        self.system = SystemHandlers(product, client, swarm, hostname=config.hostname, builds=self._builds)
        self.networks = NetworksResource(swarm, client, clock, mapper, swarm.get_plane_state)
        self.metrics = MetricsEndpoint(VERSION, swarm, dependencies.snapshot_status, clock)
        event_stream = EventsResource(
            client,
            events,
            clock,
            live_handler=LiveEvents(events, swarm, clock).stream,
            get_complete_since=events.get_complete_since,
            translate_line=rewriter.translate_event,
            find_bridge=mapper.find_bridge,
        )
        resources = (
            self.system,
            event_stream,
            MembershipHandlers(swarm),
            self.networks,
            rewriter,
            self.metrics,
        )
        self.routes = [route for resource in resources for route in resource.routes()]
        self.routes += build_local_image_routes(swarm, client)

        # Requests that match no route are proxied to the engine.
        self._origin_guard = OriginGuard(config.hostname, *(parse_host(host).host for host in config.hosts))
        containers = NamedContainers(client, names, RemoteContainers(swarm, compose_names=True))
        self.proxy = EngineProxy(client, containers, dependencies.standstills, dependencies.start_gate)
        upstream = BuildTracker(self.proxy, dependencies.image_ledger, self._builds.track_build)
        self.server = ApiServer([], upstream, product=product.server, origin_guard=self._origin_guard)
        self.webhook_server = ApiServer([], NotFoundUpstream("webhooks are accepted"), product=product.server)
        self.team_gateway, self.console_gateway = ManagerGateway(lifecycle), ManagerGateway(lifecycle)
        self.server.token_gateway = AdminTokenGateway(swarm, self.team_gateway)

        self._manager_loops = WatchedValue[tuple[NodeLoop, ...]](())
        loader = dependencies.manager_loader
        stand_ins = StandIns(self.server, lifecycle, loader)
        self.server.fallback = stand_ins.require_manager
        if loader.is_loaded:
            self._add_manager_handlers()
        else:
            loader.on_loaded = self._add_manager_handlers
            stand_ins.install(self.routes)
            StandIns(self.webhook_server, lifecycle, loader).install_webhooks()

    def _add_manager_handlers(self) -> None:
        role: ManagerRole = self.dependencies.manager_loader.get_role()
        self._manager_loops.set(role.install_api(self))

    async def _run_manager_loops(self) -> None:
        async for loops in self._manager_loops.values():
            if loops:
                async with self.dependencies.supervisor.start(*loops):
                    await asyncio.get_running_loop().create_future()

    def build_loops(self, sockets: DaemonSockets) -> tuple[NodeLoop, ...]:
        """Return the loops that serve the API on the bound sockets."""
        swarm, product = self.swarm, self._product.server
        team_server = ApiServer(
            [],
            self.team_gateway,
            product=product,
            origin_guard=self._origin_guard,
            reserved_paths=frozenset(),
        )
        team_listeners = sockets.teams.build_listeners(
            swarm.local_snapshot,
            lambda: (
                self.config.hostname,
                swarm.node_addr,
                *list_client_hosts(swarm.local_snapshot(), swarm.node_id),
            ),
            self.clock,
            lambda snapshot, names: swarm.requests.issue_team_certificate(snapshot, names),  # noqa: PLW0108 - set later
        )
        console_server = ApiServer([], self.console_gateway, product=product, reserved_paths=frozenset())
        metrics_server = ApiServer(
            self.metrics.routes(),
            NotFoundUpstream("/metrics is served"),
            product=product,
            idle_timeout=METRICS_IDLE_TIMEOUT,
        )
        return (
            Auxiliary(
                partial(swarm.wake_event_watchers, self.dependencies.events),
                "event notifier",
                "event streams are delayed",
            ),
            Critical(partial(self.server.run, sockets.api)),
            Auxiliary(partial(_serve, metrics_server, sockets.metrics), "metrics server", "scrapes fail"),
            Auxiliary(
                partial(_serve, self.webhook_server, sockets.webhooks), "webhook server", "webhooks fail"
            ),
            Auxiliary(
                partial(_serve, team_server, team_listeners), "team API", "team members cannot connect"
            ),
            Auxiliary(partial(_serve, console_server, sockets.console), "console API", "the console fails"),
            Critical(self._run_manager_loops),
            Auxiliary(self._builds.run, "build monitor", "builds compete with tasks"),
        )


async def _serve(server: ApiServer, listeners: Sequence[ApiListener]) -> None:
    """Serve on copies of the sockets. A server closes its own, and could then not be restarted."""
    with ExitStack() as stack:
        await server.run([item._replace(sock=stack.enter_context(item.sock.dup())) for item in listeners])
