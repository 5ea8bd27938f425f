"""Builds the API handlers for one user's view of the cluster."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from node_agent.docker_api.http.messages import ApiRequest, ApiResponse
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.cluster.audit import AuditResource
from node_agent.docker_api.resources.cluster.node_resources import NodeResourceHandlers
from node_agent.docker_api.resources.cluster.nodes import NodeHandlers, UnreachableNodeHandlers
from node_agent.docker_api.resources.cluster.system import SystemHandlers
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.events.events import EventsResource
from node_agent.docker_api.resources.events.live_events import LiveEvents
from node_agent.docker_api.resources.events.timeline_route import TimelineHandlers
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.secrets import SecretConfigHandlers
from node_agent.docker_api.resources.services.connections import ConnectionHandlers
from node_agent.docker_api.resources.services.port_forward import PortForwardHandlers
from node_agent.docker_api.resources.services.progress import ProgressHandlers
from node_agent.docker_api.resources.services.rebuilds import RebuildHandlers
from node_agent.docker_api.resources.services.rollouts import RolloutHandlers
from node_agent.docker_api.resources.services.runs import JobRunHandlers
from node_agent.docker_api.resources.services.service_logs import LogHandlers
from node_agent.docker_api.resources.services.services import ServiceHandlers
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from node_agent.docker_api.resources.stack_check import StackCheckHandlers
from node_agent.docker_api.resources.stacks.gitops import GitOpsResource
from node_agent.docker_api.resources.stacks.planner_api import PlannerThreads, ReadOnlyRoutes
from node_agent.docker_api.resources.stacks.project_files import ProjectFileHandlers
from node_agent.docker_api.resources.stacks.stack_deploys import StackDeployHandlers
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer, StackPlanHandlers, TeamMember
from node_agent.docker_api.resources.stacks.stack_revisions import StackRevisionHandlers
from node_agent.docker_api.resources.stacks.stacks import StackFileHandlers
from node_agent.docker_api.resources.stacks.variables import VariableHandlers
from node_agent.docker_api.resources.storage.node_files import ContentImages
from node_agent.docker_api.resources.storage.service_restores import ServiceRestoreHandlers
from node_agent.docker_api.resources.storage.volume_backups import VolumeBackupHandlers
from node_agent.docker_api.teams.containers import TeamContainerHandlers
from node_agent.docker_api.teams.networks import TeamNetworkHandlers
from node_agent.docker_api.teams.own_teams import TeamMemberHandlers
from node_agent.docker_api.teams.routes import filter_allowed_routes
from node_agent.docker_api.teams.status import TeamStatusHandlers
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.docker_api.teams.usage import TeamUsageHandlers
from node_agent.docker_api.teams.variable_values import hide_values_from_viewers
from node_agent.docker_api.teams.volumes import TeamVolumeHandlers
from node_agent.docker_api.teams.why import TeamExplainHandlers
from node_agent.docker_api.uploads.handlers import ImageUploadHandlers, UploadPins
from node_agent.docker_api.uploads.store import UploadStore
from shoal_common.aio.clock import Clock
from shoal_common.api.images.uploads import CLIENT_BUILDS_HEADER
from shoal_common.api.states import Kind
from worker.engines.docker.client import EngineClient


class SharedDependencies(NamedTuple):
    """Node components shared by the handlers of all users."""

    link: EngineClient
    events: EventLog
    clock: Clock
    images: SharedImages
    system: SystemHandlers
    lists: NodeResourceHandlers
    planner_threads: PlannerThreads
    content: ContentImages
    uploads: UploadStore


async def _skip_network_check(_: str) -> None:
    """Accept any network name.

    Team members cannot see the local engine's networks, so a conflict error would leak their names.
    """


async def _ping(system: SystemHandlers, request: ApiRequest) -> ApiResponse:
    response = await system.ping(request)
    return replace(response, headers={**response.headers, CLIENT_BUILDS_HEADER: "1"})


def build_team_routes(dependencies: SharedDependencies, swarm: TeamSwarm) -> Sequence[Route]:
    """Return all candidate routes. `routes.filter_allowed_routes` selects those that the user may call."""
    engine, events, clock, images, system, node_resources, planner_threads, content, uploads = dependencies
    swarm.images = images

    # The `resources` handlers see only the filtered view. The others filter the full state themselves.
    live = LiveEvents(events, swarm, clock, redact=swarm.filter_event)
    resources = (
        TeamContainerHandlers(swarm, engine, system, clock),
        EventsResource(
            None,
            events,
            clock,
            redact=swarm.filter_event,
            live_handler=live.stream,
            get_complete_since=events.get_complete_since,
        ),
        AuditResource(swarm, clock),
        TimelineHandlers(
            swarm,
            events,
            clock,
            unfiltered=swarm.unfiltered,
            filter_event=swarm.filter_event,
            redact=swarm.redact_messages,
        ),
        ServiceHandlers(swarm, clock, images, unfiltered=swarm.unfiltered),
        LogHandlers(swarm, clock),
        TaskHandlers(swarm),
        TeamExplainHandlers(swarm, clock),
        RolloutHandlers(swarm),
        ProgressHandlers(swarm, clock, unfiltered=swarm.unfiltered, redact=swarm.redact_messages),
        RebuildHandlers(swarm, swarm.unfiltered, swarm.user),
        PortForwardHandlers(swarm, swarm.authorize_container_access),
        ConnectionHandlers(
            swarm,
            clock,
            unfiltered=swarm.unfiltered,
            authorize=swarm.authorize_container_access,
            redact=swarm.redact_messages,
        ),
        JobRunHandlers(swarm),
        NodeHandlers(swarm),
        UnreachableNodeHandlers(swarm, lambda ping: swarm.find_unreachable_nodes(ping=ping)),
        SecretConfigHandlers(swarm, Kind.SECRET),
        SecretConfigHandlers(swarm, Kind.CONFIG),
        TeamNetworkHandlers(swarm),
        TeamStatusHandlers(swarm, clock),
        TeamMemberHandlers(swarm, clock),
        TeamUsageHandlers(swarm, clock),
        TeamVolumeHandlers(swarm, node_resources),
        ServiceRestoreHandlers(swarm, swarm.backups, swarm.unfiltered, swarm.user),
        VolumeBackupHandlers(swarm, swarm.backups),
        StackFileHandlers(swarm, swarm.authorize_stack_write),
        VariableHandlers(swarm, clock, TeamMember(swarm.scope, swarm.unfiltered)),
        ProjectFileHandlers(swarm.unfiltered, node_resources, content, swarm.scope),
        ImageUploadHandlers(uploads, swarm.scope),
        UploadPins(images, swarm.scope),
        StackRevisionHandlers(
            swarm,
            images,
            unfiltered=swarm.unfiltered,
            user=swarm.user,
            redact=swarm.redact_messages,
            clock=clock,
            get_traffic=lambda: swarm.traffic,
            get_urls=lambda: swarm.urls,
        ),
        StackDeployHandlers(swarm, swarm.scope, swarm.unfiltered),
        GitOpsResource(swarm),
        StackCheckHandlers(swarm.unfiltered, _skip_network_check, user=swarm.user),
    )
    # `TeamContainerHandlers` serves a filtered /info.
    system_routes = [
        route._replace(handler=partial(_ping, system)) if route.pattern == "/_ping" else route
        for route in system.routes()
        if route.pattern != "/info"
    ]
    routes = [*system_routes, *(route for resource in resources for route in resource.routes())]
    routes = hide_values_from_viewers(routes, swarm)
    reads = ReadOnlyRoutes(filter_allowed_routes(routes, swarm.scope), None, is_admin=False)
    deployer = StackDeployer(
        swarm, planner_threads, reads, images, clock, member=TeamMember(swarm.scope, swarm.unfiltered)
    )
    return [*routes, *StackPlanHandlers(swarm, deployer).routes()]
