"""The steps that users take. Each sends control API commands to any manager, and retries like a client."""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from manager.controlapi.storage.backups import find_colocated_volumes
from manager.diagnostics.checks.status import build_cluster_status
from manager.queries.backups.service_backups import list_placed_volumes
from manager.volumes.backups.nodes import RepositoryBackup
from node_agent.docker_api.resources.storage.service_restores import (
    RestoreSelection,
    select_previous_files,
    select_service_backups,
)
from shoal_common.api import commands as api
from shoal_common.api.access.teams import PutMember, PutTeam, Team, TeamRole
from shoal_common.api.contracts import Ack, Membership
from shoal_common.api.errors import NotFound, ShoalError
from shoal_common.api.services.log_retention import KEEP_LOGS
from shoal_common.api.specs import SECOND, NetworkSpec, SecretSpec, StackSpec
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.states import Availability, Kind, NodeState, Role
from shoal_common.api.storage.backup_settings import BACKUP_KEYS_LABEL, BACKUP_REPOSITORY_LABEL
from shoal_common.api.storage.sticky_paths import is_host_path
from tests.remedies.admission import translate
from tests.sim.services import STACK, build_service, get_definition
from tests.sim.steps import find, find_host, step
from tests.sim.workload import ConfigClient

EXEMPT_COMMANDS = {
    api.SetStackRepository: "the Git poller runs outside the manager, in a subprocess",
    api.RenewStackRun: "the API server sends it, and is not simulated; see deployments/test_docker_runs.py",
    api.RecordFailedLogins: "only appends to the audit log",
    api.UpgradeCluster: "nodes install packages and re-execute the daemon, which is not simulated",
    api.CancelUpgrade: "no upgrade is ever in progress",
    api.EnableClusterBackups: "simulated nodes cannot export images, and a restore creates a second cluster",
    api.ControlClusterBackups: "cluster backups are never enabled",
}
PROGRESS_DEADLINE = 30
TEAM_MEMBER = "ann"


async def _send(world, command_type, **fields):
    await world.execute(command_type(request_id=world.generate_id(), **fields))


async def _send_for_service(world, command_type, name, **fields):
    await _send(world, command_type, id=find(await world.read(), Kind.SERVICE, name).id, **fields)


# -- services ------------------------------------------------------------------------------------------------
def _build_create(world, name, definition):
    spec, extensions = build_service(name, definition)
    return api.CreateService(id=world.generate_id(), spec=spec, extensions=extensions)


def _build_update(world, service, definition):
    spec, extensions = build_service(service.spec.name, definition)
    template = replace(spec.task_template, force_update=service.spec.task_template.force_update)
    return api.UpdateService(
        request_id=world.generate_id(),
        id=service.id,
        version=service.spec_version,
        spec=replace(spec, task_template=template),
        extensions=extensions,
    )


@step(api.CreateService, api.AttributedCommand)
async def create_service(world, new_service, definition):
    await world.execute(
        api.AttributedCommand(by="root", command=_build_create(world, new_service, definition))
    )


@step(api.UpdateService, weight=4)
async def update_service(world, service, changes):
    """A change to None removes the setting."""
    current = find(await world.read(), Kind.SERVICE, service)
    definition = {
        key: value for key, value in (get_definition(current) | changes).items() if value is not None
    }
    await world.execute(_build_update(world, current, definition))


@step(api.UpdateService)
async def scale(world, service, replicas):
    await update_service(world, service, {"replicas": replicas})


@step(api.UpdateService)
async def roll_back_service(world, service):
    current = find(await world.read(), Kind.SERVICE, service)
    await _send(
        world,
        api.UpdateService,
        id=current.id,
        version=current.spec_version,
        spec=current.spec,
        rollback=True,
    )


@step(api.RemoveService, weight=0.5)
async def remove_service(world, removed_service):
    await _send_for_service(world, api.RemoveService, removed_service)


@step(api.RebalanceService)
async def rebalance(world, service):
    await _send_for_service(world, api.RebalanceService, service)


@step(api.RebuildReplica, weight=0.5)
async def rebuild_replica(world, service, slot, flag):
    await _send_for_service(world, api.RebuildReplica, service, slot=slot, force=not flag)


@step(api.PauseUpdate, weight=0.5)
async def pause_update(world, service):
    await _send_for_service(world, api.PauseUpdate, service)


@step(api.ResumeUpdate)
async def resume_update(world, service, flag):
    await _send_for_service(world, api.ResumeUpdate, service, promote=flag)


@step(api.RunService)
async def run_job(world, job):
    await _send_for_service(world, api.RunService, job)


@step()
async def set_load(world, load):
    world.load = load


@step(weight=1.5)
async def follow_remedy(world, topics):
    """Read `status`, and soon run a command that it recommends in one of these command groups."""
    status = build_cluster_status(await world.read(), at=find_host(world, "leader").clock.wall())
    remedies = {str(problem.remediation.command) for problem in status.problems if problem.remediation}
    prefixes = tuple(f"shoal {topic} " for topic in topics)
    if lines := sorted(line for line in remedies if line.startswith(prefixes)):
        line = world.rng.choice(lines)
        await asyncio.sleep(world.rng.uniform(0, 5))
        if (command := translate(await world.read(), line)) is not None:
            world.log(f"the user runs: {line}")
            await world.execute(replace(_unpin_image(command), request_id=world.generate_id()))
            world.counts["remedies followed"] += 1


def _unpin_image(command):
    """The dry run pins an image that comes from the nodes to a made-up ID, which no simulated node has."""
    if not isinstance(command, api.UpdateService):
        return command
    template = command.spec.task_template
    container = replace(template.container, image=template.container.image.partition("@")[0])
    template = replace(template, container_spec=container)
    return replace(command, spec=replace(command.spec, task_template=template))


# -- stacks --------------------------------------------------------------------------------------------------
@step(api.DeployStack, api.AsUser, weight=3)
async def deploy(world, stack, flag, user):
    """`flag` enables the automatic rollback."""
    snapshot = await world.read()
    live = {
        item.spec.name: item for item in snapshot.services_of_stack(STACK).values() if item.hook_run is None
    }
    parts = [api.RemoveService(id=live[name].id) for name in sorted(live.keys() - stack.keys())]
    for name, definition in stack.items():
        parts.append(
            _build_update(world, live[name], definition)
            if name in live
            else _build_create(world, name, definition)
        )
    command = api.DeployStack(
        request_id=world.generate_id(),
        spec=StackSpec(name=STACK, text=repr(stack), is_project=world.settings.seed % 2 == 0),
        parts=tuple(parts),
        version=snapshot.stacks[STACK].version if STACK in snapshot.stacks else 0,
        deployment=DeploymentOptions(
            rollback_on_failure=flag, progress_deadline=PROGRESS_DEADLINE * SECOND, restart_dependents=True
        ),
    )
    is_member = user == TEAM_MEMBER and snapshot.cluster.teams is not None and snapshot.cluster.teams.teams
    await world.execute(api.AsUser(person=user, command=command) if is_member else command)


@step(api.RollbackStack)
async def roll_back_stack(world, revision):
    await _send(world, api.RollbackStack, name=STACK, to=revision)


@step(api.RemoveStack, weight=0.2)
async def remove_stack(world):
    await _send(world, api.RemoveStack, name=STACK)
    for service in sorted((await world.read()).services_of_stack(STACK)):
        await _send(world, api.RemoveService, id=service)


@step(api.ChangeVariables, api.RecordVariablesRead, api.ApplyVariables, weight=0.2)
async def change_variables(world, flag):
    await _send(world, api.ChangeVariables, name=STACK, values={"KEY": b"value" if flag else None})
    await _send(world, api.RecordVariablesRead, name=STACK)
    await _send(world, api.ApplyVariables, name=STACK)


@step(api.ChangeTeams, weight=0.5)
async def create_team(world):
    await _send(world, api.ChangeTeams, change=PutTeam(team=Team(name="shop", stacks=(STACK,)), is_new=True))
    await _send(world, api.ChangeTeams, change=PutMember(team="shop", user=TEAM_MEMBER, role=TeamRole.DEPLOY))


# -- secrets, configs and networks ---------------------------------------------------------------------------
@step(api.UpdateSecret, api.UpdateConfigObject)
async def rotate_file(world, flag):
    kind, name, command = (
        (Kind.SECRET, "token", api.UpdateSecret)
        if flag
        else (Kind.CONFIG, "settings", api.UpdateConfigObject)
    )
    item = find(await world.read(), kind, name)
    spec = replace(item.spec, data=world.generate_id().encode())
    await _send(world, command, id=item.id, version=item.version, spec=spec, renewal=api.Renewal())


@step(api.CreateConfig, api.UpdateConfigObject, api.RemoveConfig, weight=0.5)
async def write_configs(world, seconds):
    """Concurrent clients create, update, remove and read configs. Their history must be linearizable."""
    until = world.loop.now + min(seconds, 10)
    await asyncio.gather(*(ConfigClient(world).run(until) for _ in range(3)))


@step(api.CreateSecret, api.RemoveSecret, weight=0.3)
async def create_and_remove_secret(world):
    secret_id = world.generate_id()
    await world.execute(api.CreateSecret(id=secret_id, spec=SecretSpec(name=secret_id, data=b"x")))
    await _send(world, api.RemoveSecret, id=secret_id)


@step(api.CreateNetwork, api.RemoveNetwork, weight=0.3)
async def create_and_remove_network(world, seconds):
    network_id = world.generate_id()
    await world.execute(api.CreateNetwork(id=network_id, spec=NetworkSpec(name=network_id)))
    await asyncio.sleep(min(seconds, 5))
    await world.execute(api.RemoveNetwork(id=network_id))


@step(api.AttachContainer, api.DetachContainer, weight=0.3)
async def attach_container(world, host, seconds):
    attachment = {"id": world.generate_id(), "node_id": find_host(world, host).id}
    await world.execute(api.AttachContainer(network="net", **attachment))
    await asyncio.sleep(min(seconds, 5))
    await world.execute(api.DetachContainer(**attachment))


@step(api.UpdateCluster, weight=0.3)
async def configure_cluster(world):
    """Enable backups and log retention."""
    cluster = (await world.read()).cluster
    labels = {BACKUP_REPOSITORY_LABEL: "/backups", BACKUP_KEYS_LABEL: "backup-keys", KEEP_LOGS: "1d"}
    await _send(world, api.UpdateCluster, version=cluster.version, spec=replace(cluster.spec, labels=labels))


# -- volumes -------------------------------------------------------------------------------------------------
@step(api.MoveVolume, weight=2)
async def move_volume(world, volume, node):
    await _send(world, api.MoveVolume, name=volume, target=find_host(world, node).id)


@step(api.CancelVolumeMove, weight=0.5)
async def cancel_move(world, volume):
    await _send(world, api.CancelVolumeMove, name=volume)


@step(api.ReplicateVolume)
async def replicate_volume(world, volume, flag):
    await _send(world, api.ReplicateVolume, name=volume, every=60 * SECOND, take_over=60 * SECOND * flag)


@step(api.DisableVolumeReplication, weight=0.3)
async def stop_replication(world, volume):
    await _send(world, api.DisableVolumeReplication, name=volume)


@step(api.SetVolumePrimary, weight=0.5)
async def set_primary(world, volume, host):
    await _send(world, api.SetVolumePrimary, name=volume, node_id=find_host(world, host).id)


@step(api.SetVolumePrimary, weight=0.2)
async def forget_volume(world, volume):
    await _send(world, api.SetVolumePrimary, name=volume)


@step(api.ReleaseVolumeCopy, api.RemoveVolumeCopy)
async def remove_stale_copy(world, volume):
    """Like `volume rm --node`."""

    def find_stale_host():
        current = find(world.snapshot, Kind.VOLUME, volume)
        hosts = [world.find_host(copy.node_id) for copy in current.stale_copies]
        if current.move or current.restore or current.replica or not any(hosts):
            raise NotFound("no copy is stale and idle")
        return next(filter(None, hosts))

    host = find_stale_host()
    await _send(world, api.ReleaseVolumeCopy, name=volume, node_id=host.id)
    await asyncio.sleep(1)
    await host.engine.ping()
    if find_stale_host() is host:
        if not is_host_path(volume):
            await host.volumes.remove(volume)
        await _send(world, api.RemoveVolumeCopy, name=volume, node_id=host.id)


@step(api.BackUpVolume, weight=2)
async def back_up_volume(world, volume):
    await _send(world, api.BackUpVolume, name=volume)


@step(api.SetBackupPolicy)
async def end_scheduled_backups(world, volume):
    await _send(world, api.SetBackupPolicy, name=volume, schedule="off")


@step(api.RestoreVolume, weight=2)
async def restore_volume(world, volume, host):
    snapshot, target = await world.read(), find_host(world, host).id
    latest = {entry.volume: entry.backup for entry, _ in world.ledger.backups.values()}
    names = (volume, *find_colocated_volumes(snapshot, volume, target))
    if latest.keys() >= set(names):
        await _send(
            world,
            api.RestoreVolume,
            name=volume,
            target=target,
            backups={name: latest[name] for name in names},
        )


@step(api.BackUpVolume, weight=2)
async def back_up_service(world, service):
    snapshot = await world.read()
    for volume in list_placed_volumes(snapshot, find(snapshot, Kind.SERVICE, service)):
        await _send(world, api.BackUpVolume, name=volume.id)


@step(api.RestoreService, weight=2)
async def restore_service(world, service):
    snapshot = await world.read()
    current = find(snapshot, Kind.SERVICE, service)
    available = [
        RepositoryBackup(entry.volume, entry.swarm, entry.backup)
        for entry, _ in world.ledger.backups.values()
    ]
    selected = select_service_backups(snapshot, current, available, RestoreSelection())
    await _send(world, api.RestoreService, id=current.id, **selected._asdict())


@step(api.RestoreService)
async def undo_service_restore(world, service):
    snapshot = await world.read()
    current = find(snapshot, Kind.SERVICE, service)
    selected = select_previous_files(snapshot, current, RestoreSelection())
    await _send(world, api.RestoreService, id=current.id, **selected._asdict())


@step(api.StopVolumeJob, weight=0.5)
async def cancel_volume_job(world, volume):
    is_restore = find(await world.read(), Kind.VOLUME, volume).restore is not None
    await _send(world, api.StopVolumeJob, name=volume, is_restore=is_restore)


# -- nodes ---------------------------------------------------------------------------------------------------
async def update_node(world, node_id, **changes):
    node = (await world.read()).nodes.get(node_id)
    if node is not None and (spec := replace(node.spec, **changes)) != node.spec:
        await _send(world, api.UpdateNode, id=node_id, version=node.version, spec=spec)


@step(api.UpdateNode, weight=2)
async def drain(world, host, labels):
    await update_node(world, find_host(world, host).id, availability=Availability.DRAIN, labels=labels)


@step(api.UpdateNode)
async def set_availability(world, node, availability):
    await update_node(world, find_host(world, node).id, availability=Availability(availability), labels={})


@step(api.UpdateNode, weight=0)
async def label_node(world, node, labels):
    await update_node(world, find_host(world, node).id, labels=labels)


@step(api.UpdateNode, weight=0)
async def activate_workers(world):
    for host in world.hosts[world.settings.managers :]:
        await update_node(world, host.id, availability=Availability.ACTIVE, labels={})


@step(api.RebootNodes, api.ResumeMaintenance, api.CancelMaintenance, weight=1.5)
async def reboot_nodes(world, host, flag, seconds):
    """All nodes with `flag`. The timeout is short, so that some operations halt."""
    nodes = sorted((await world.read()).nodes) if flag else [find_host(world, host).id]
    await _send(world, api.RebootNodes, nodes=tuple(nodes), timeout=40 * SECOND, allow_outage=True)
    await asyncio.sleep(min(seconds, 60))
    await _send(world, api.ResumeMaintenance)
    if world.rng.random() < 0.4:
        await _send(world, api.CancelMaintenance)


@step(api.UpdateNode, weight=0.5)
async def change_role(world, host):
    target = find_host(world, host)
    if not world.departed:
        await update_node(world, target.id, role=Role.WORKER if target.manager else Role.MANAGER)


@step(api.RemoveNode, weight=0.5)
async def remove_down_node(world, host):
    """Like `node rm --force`. The node joins again when it learns of its removal."""
    node = (await world.read()).nodes.get(find_host(world, host).id)
    if node is not None and node.status.state is NodeState.DOWN:
        await world.execute(api.RemoveNode(id=node.id, force=True))


@step(api.RemoveNode, weight=0.3)
async def replace_node(world, host, flag):
    """A node leaves, with notice if `flag` is set, and joins as a new node. Then the old one is removed."""
    target = find_host(world, host)
    node_id, daemon, role = target.id, target.daemon, target.role
    if not _can_lose(world, target):
        return
    world.departed.add(node_id)
    if flag:
        await asyncio.wait([daemon.spawn(_announce_leave(daemon))], timeout=10)
    if target.id == node_id:
        target.reset_identity(role)
        target.start()
    while node_id in world.snapshot.nodes:
        with suppress(ShoalError):
            await update_node(world, node_id, role=Role.WORKER)
            await world.execute(api.RemoveNode(id=node_id, force=True))
        await asyncio.sleep(1)
    world.departed.remove(node_id)


def _can_lose(world, host):
    """Return True if the membership is stable, and keeps its quorum without the host."""
    nodes = world.snapshot.nodes
    managers = {node.id for node in nodes.values() if node.spec.role is Role.MANAGER}
    rafts = [other.daemon.raft for other in world.hosts if other.manager]
    return (
        not world.departed
        and all(other.daemon and other.id in nodes for other in world.hosts)
        and len(rafts) == len(managers)
        and all(set(raft.configuration.value.voters) == managers for raft in rafts)
        and (host.id not in managers or len(managers) >= 3)
    )


async def _announce_leave(daemon):
    with suppress(ShoalError):
        if daemon.manager is not None:
            await daemon.manager.transfer_leadership()
        await daemon.call_leader(Membership.leave, Ack())
