"""The API handlers that only managers need. They replace the stand-ins of `manager_routes`."""

from functools import partial

from node_agent.docker_api.http.routing import Router
from node_agent.docker_api.resources.access.accounts import AccountsResource
from node_agent.docker_api.resources.access.passwords import PasswordVerifier
from node_agent.docker_api.resources.access.teams import TeamAdminHandlers
from node_agent.docker_api.resources.cluster.audit import AuditResource
from node_agent.docker_api.resources.cluster.cluster import ClusterResource
from node_agent.docker_api.resources.cluster.cluster_backups import ClusterBackupHandlers
from node_agent.docker_api.resources.cluster.node_resources import NodeResourceHandlers
from node_agent.docker_api.resources.cluster.nodes import NodeHandlers, UnreachableNodeHandlers
from node_agent.docker_api.resources.cluster.reboots import RebootHandlers
from node_agent.docker_api.resources.cluster.status import StatusHandlers
from node_agent.docker_api.resources.cluster.swarm import SwarmHandlers
from node_agent.docker_api.resources.cluster.upgrades import UpgradeHandlers
from node_agent.docker_api.resources.cluster.usage import UsageHandlers
from node_agent.docker_api.resources.events.problem_events import ProblemMonitor
from node_agent.docker_api.resources.events.timeline_route import TimelineHandlers
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.secrets import SecretConfigHandlers
from node_agent.docker_api.resources.services.connections import ConnectionHandlers
from node_agent.docker_api.resources.services.explanations import ExplanationsResource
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
from node_agent.docker_api.resources.stacks.gitops_setup import GitOpsSetupResource
from node_agent.docker_api.resources.stacks.planner_api import PlannerThreads, ReadOnlyRoutes
from node_agent.docker_api.resources.stacks.project_files import ProjectFileHandlers
from node_agent.docker_api.resources.stacks.stack_deploys import StackDeployHandlers
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer, StackPlanHandlers
from node_agent.docker_api.resources.stacks.stack_revisions import StackRevisionHandlers
from node_agent.docker_api.resources.stacks.stacks import StackFileHandlers
from node_agent.docker_api.resources.stacks.variables import VariableHandlers
from node_agent.docker_api.resources.stacks.webhooks import WebhookHandlers
from node_agent.docker_api.resources.storage.data_locations import DataLocationsResource
from node_agent.docker_api.resources.storage.existing_volumes import VolumeAdopter
from node_agent.docker_api.resources.storage.mounts import MountHandlers
from node_agent.docker_api.resources.storage.node_files import ContentImages
from node_agent.docker_api.resources.storage.service_restores import ServiceRestoreHandlers
from node_agent.docker_api.resources.storage.volume_backups import VolumeBackupHandlers
from node_agent.docker_api.resources.storage.volume_moves import VolumeMoveHandlers
from node_agent.docker_api.resources.storage.volume_replicas import VolumeReplicaHandlers
from node_agent.docker_api.resources.storage.volumes import VolumeHandlers
from node_agent.docker_api.teams.console_listener import create_console_gateway
from node_agent.docker_api.teams.gateway import TeamGateway
from node_agent.docker_api.teams.handlers import SharedDependencies, build_team_routes
from node_agent.docker_api.teams.sessions import SessionManager
from node_agent.docker_api.uploads.handlers import ImageUploadHandlers
from node_agent.docker_api.uploads.store import UploadStore
from node_agent.gitops.on_demand import OnDemandGitOps
from node_agent.listeners.manager_requests import LocalManagerRequests
from node_agent.listeners.node_api import NodeApi
from node_agent.listeners.replica_counters import ReplicaCounters
from node_agent.process import system as machine
from node_agent.upgrade.snapshots import ManagerUpgradeStorage
from shoal_common.aio.loop_supervisor import Auxiliary, NodeLoop
from shoal_common.api.states import Kind
from shoal_common.version import VERSION


def install_manager_api(api: NodeApi) -> tuple[NodeLoop, ...]:
    """Add the manager's handlers to the API's servers, and return their background loops."""
    config, swarm, client, dependencies = api.config, api.swarm, api.client, api.dependencies
    clock, events = api.clock, dependencies.events
    swarm.requests = LocalManagerRequests(swarm, api.lifecycle, config, clock)
    status = StatusHandlers(swarm, clock)
    problems = ProblemMonitor(status.fetch_status, swarm.local_snapshot, events, clock)
    api.metrics.get_problem_counts = lambda: problems.counts
    api.metrics.replica_counters = counters = ReplicaCounters(since=clock.wall())
    images = SharedImages(swarm, client)
    lists = NodeResourceHandlers(swarm, client, clock)
    passwords = PasswordVerifier(swarm, clock, machine.generate_token_secret)
    data_locations = DataLocationsResource(swarm, lists.engine_client_for)
    content = ContentImages(
        client,
        images.copy_here,
        str(config.data),
        dependencies.image_ledger.reserve,
        dependencies.reused_images,
    )
    uploads = UploadStore(
        swarm,
        client,
        clock,
        directory=str(config.data),
        copy_here=images.copy_here,
        reserve=dependencies.image_ledger.reserve,
        reused=dependencies.reused_images,
    )
    volume_adopter, planner_threads = VolumeAdopter(swarm, data_locations), PlannerThreads()
    gitops = OnDemandGitOps(
        swarm,
        clock,
        api_socket=config.socket_path,
        checkout_dir=config.data / "repositories",
        key_dir=config.runtime / "repositories",
    )

    resources = (
        ServiceHandlers(swarm, clock, images, volume_adopter),
        images,
        LogHandlers(swarm, clock),
        TaskHandlers(swarm),
        RolloutHandlers(swarm),
        ProgressHandlers(swarm, clock),
        RebuildHandlers(swarm),
        PortForwardHandlers(swarm),
        ConnectionHandlers(swarm, clock),
        ExplanationsResource(swarm, clock),
        JobRunHandlers(swarm),
        VolumeMoveHandlers(swarm),
        VolumeReplicaHandlers(swarm),
        ServiceRestoreHandlers(swarm, lambda volume: swarm.manager().list_backups(volume)),
        VolumeBackupHandlers(swarm, lambda volume: swarm.manager().list_backups(volume)),
        ClusterBackupHandlers(swarm, lists.engine_client_for),
        status,
        NodeHandlers(swarm),
        UnreachableNodeHandlers(swarm, lambda ping: swarm.manager().find_unreachable_nodes(ping=ping)),
        RebootHandlers(swarm),
        UpgradeHandlers(swarm, ManagerUpgradeStorage(config.data, clock)),
        UsageHandlers(swarm, clock),
        SecretConfigHandlers(swarm, Kind.SECRET),
        SecretConfigHandlers(swarm, Kind.CONFIG),
        SwarmHandlers(swarm, clock, generate_serial=machine.generate_serial),
        ClusterResource(swarm, clock, product=VERSION),
        StackCheckHandlers(swarm, api.networks.check_name_available),
        StackFileHandlers(swarm),
        VariableHandlers(swarm, clock),
        StackRevisionHandlers(
            swarm,
            images,
            clock=clock,
            get_traffic=lambda: swarm.manager().traffic,
            get_urls=lambda: swarm.manager().urls,
        ),
        StackDeployHandlers(swarm),
        GitOpsResource(swarm),
        GitOpsSetupResource(swarm, gitops.preview),
        lists,
        VolumeHandlers(swarm, lists.engine_client_for),
        data_locations,
        MountHandlers(swarm, lists.engine_client_for, dependencies.mounts),
        ProjectFileHandlers(swarm, lists, content),
        ImageUploadHandlers(uploads),
        TeamAdminHandlers(swarm, clock, machine.generate_serial),
        AccountsResource(swarm, clock, passwords),
        AuditResource(swarm, clock),
        TimelineHandlers(swarm, events, clock),
    )
    routes = [*api.routes, *(route for resource in resources for route in resource.routes())]
    reads = ReadOnlyRoutes(routes, client, is_admin=True)
    deployer = StackDeployer(
        swarm, planner_threads, reads, images, clock, locations=data_locations, volumes=volume_adopter
    )
    routes += StackPlanHandlers(swarm, deployer).routes()
    api.server.router = Router(routes)
    api.webhook_server.router = Router(WebhookHandlers(swarm).routes())

    # Team API
    node_services = SharedDependencies(
        client, events, clock, images, api.system, lists, planner_threads, content, uploads
    )
    sessions = SessionManager(swarm, clock)
    api.team_gateway.target = gateway = TeamGateway(
        swarm,
        clock,
        admin_server=api.server,
        upstream=api.proxy,
        routes=partial(build_team_routes, node_services),
        sessions=sessions,
    )
    api.console_gateway.target = create_console_gateway(
        swarm, clock, passwords=passwords, sessions=sessions, team_gateway=gateway
    )
    return (
        Auxiliary(problems.run, "problem watcher", "problems cause no events"),
        Auxiliary(
            partial(swarm.watch_store, counters.observe),
            "restart counter",
            "metrics miss restarts and kills for memory",
        ),
        Auxiliary(sessions.run, "session recorder", "active console sessions can expire"),
        Auxiliary(passwords.failed_sign_ins.run, "sign-in audit", "failed sign-ins are not recorded"),
        Auxiliary(
            partial(gitops.run, swarm.wait_for_local_snapshot, deployer, machine.new_rng()),
            "Git sync",
            "stacks are not deployed from Git",
        ),
    )
