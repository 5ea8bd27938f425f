"""`/shoal/volumes`: list the volumes that tasks mount, and get or set their primary nodes.

The volumes themselves are managed by the engines: see `/volumes`, and `/shoal/nodes/ID/volumes` for other
nodes.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from manager.controlapi.storage.backup_repository import get_backup_settings
from manager.data.claims import as_anonymous, as_stateful, get_owner
from manager.data.copies import list_copies
from manager.data.copy_records import BackupUnit, find_copy_record
from manager.data.listing import ListedVolume, list_volumes
from manager.queries.backups.backup_policies import get_backup_policy
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from manager.volumes.schedules import next_backup_time
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.storage.node_paths import fetch_host_paths
from node_agent.docker_api.resources.views.views import Json
from shoal_common.api.commands import SetVolumePrimary
from shoal_common.api.errors import FailedPrecondition, MissingField, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task, Volume
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volumes import StaleCopy, VolumeBackup, VolumeJobResult
from shoal_common.text.suggestion import Suggestion
from shoal_common.text.timestamps import format_rfc3339
from worker.engines.docker.client import EngineClient

EngineClientFactory = Callable[[Snapshot, Id], EngineClient]
"""Returns the client for a node's engine."""


class VolumeHandlers:
    """Handlers for the `/shoal/volumes` endpoints."""

    def __init__(self, swarm: Swarm, engine_client_for: EngineClientFactory) -> None:
        self._swarm = swarm
        self._engine_client_for = engine_client_for

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/volumes", self.list),
            Route("POST", "/shoal/volumes/{name}/home", self.set_primary),
            Route("DELETE", "/shoal/volumes/{name}/home", self.forget),
        )

    async def list(self, _: ApiRequest) -> ApiResponse:
        snapshot = await self._swarm.read()
        return json_response(
            await asyncio.to_thread(
                lambda: [volume_to_json(snapshot, item) for item in list_volumes(snapshot)]
            )
        )

    async def set_primary(self, request: ApiRequest) -> ApiResponse:
        """Make `node` the volume's primary node, pinning the volume's tasks to it.

        The node must already have the data: from now on, tasks do not start without it.
        """
        reference = request.query.get("node")
        if not reference:
            raise MissingField(
                "missing parameter node: specify the node that holds the volume's data", "node"
            )
        snapshot, name = await self._swarm.read(), request.params["name"]
        node: Node = resolve_object(snapshot, Kind.NODE, reference)
        volume = snapshot.volumes.get(name)
        replica = None if volume is None else volume.replica
        as_of = replica.at if replica is not None and replica.node_id == node.id else 0
        await self._check_volume_exists(snapshot, name, node)
        outcome = await self._swarm.execute(
            SetVolumePrimary(
                request_id=self._swarm.generate_id(),
                name=name,
                node_id=node.id,
                beside=request.query.get("beside", ""),
            )
        )
        view = {"Home": node.id, "AsOf": format_rfc3339(as_of) if as_of else ""}
        return json_response({**view, "Warnings": list(outcome.warnings)})

    async def _check_volume_exists(self, snapshot: Snapshot, name: str, node: Node) -> None:
        """Raise FailedPrecondition if the node lacks the volume. The check is skipped if the node is
        unreachable.
        """
        engine = self._engine_client_for(snapshot, node.id)
        with suppress(Unavailable):
            if is_host_path(name):
                paths = await fetch_host_paths(engine, [name], is_local=node.id == self._swarm.node_id)
                if not paths[name].kind:
                    raise FailedPrecondition(
                        f"path {name} does not exist on node {get_node_name(snapshot, node.id)}. Create it "
                        "first",
                        code="volume_not_on_node",
                        volume=name,
                        node=get_node_name(snapshot, node.id),
                    )
                return
            # Remote nodes expose only their volume list, not individual volumes.
            reply = await engine.request("GET", "/volumes")
            if reply.ok and all(volume["Name"] != name for volume in reply.json()["Volumes"] or ()):
                record = snapshot.volumes.get(name)
                hint = (
                    "To start its tasks without the data, unpin the volume with "
                    f"`{Suggestion('volume forget', name)}`"
                )
                if record is None or not record.has_data:
                    hint = f"List all volumes and their nodes with `{Suggestion('volume ls --long')}`"
                raise FailedPrecondition(
                    f"{describe_volume(name)} does not exist on node {get_node_name(snapshot, node.id)}. "
                    f"{hint}",
                    code="volume_not_on_node",
                    volume=name,
                    node=get_node_name(snapshot, node.id),
                )

    async def forget(self, request: ApiRequest) -> ApiResponse:
        """Unpin the volume and abandon its data. The next task starts elsewhere with an empty volume."""
        request_id = self._swarm.generate_id()
        await self._swarm.execute(SetVolumePrimary(request_id=request_id, name=request.params["name"]))
        return no_content()


# -- JSON views ----------------------------------------------------------------------------------------------
def volume_to_json(snapshot: Snapshot, entry: ListedVolume) -> Json:
    """Return a volume and its tasks as JSON. Pure."""
    view: Json = {"Name": entry.name, "Note": entry.note}
    view["Tasks"] = [_task_ref_to_json(snapshot, task) for task in entry.tasks]
    if copies := list_copies(snapshot, entry.name):
        view["Copies"] = [
            {
                **_node_ref_to_json(snapshot, node_id, ""),
                "Replicas": copy.replicas,
                "FormerReplicas": copy.former,
                **_copy_backup_to_json(find_copy_record(snapshot, entry.name, node_id)),
            }
            for node_id, copy in sorted(copies.items())
        ]
    if entry.volume is not None:
        view |= _volume_state_to_json(snapshot, entry.volume)
        if entry.is_suspect:
            view["InDoubt"] = True
    return view


def _copy_backup_to_json(copy: VolumeCopy | None) -> Json:
    view: Json = {}
    if copy is not None and copy.backup is not None:
        view["Backup"] = backup_to_json(copy.backup, copy)
    if copy is not None and copy.backup_result is not None and copy.backup_result.error:
        view["BackupError"] = copy.backup_result.error
    return view


def _volume_state_to_json(snapshot: Snapshot, volume: Volume) -> Json:
    """Return a volume's stored state: primary node, replica, stale copies, move and backups."""
    view: Json = {
        "Home": _node_ref_to_json(snapshot, volume.primary_node, volume.hostname)
        if volume.primary_node
        else None,
        "HasData": volume.has_data,
        "OldCopies": [_stale_copy_to_json(snapshot, volume, copy) for copy in volume.stale_copies],
    }
    owner = get_owner(snapshot, volume.id)
    for key, replica in (("Owner", as_anonymous(owner)), ("Claim", as_stateful(owner))):
        view |= {} if replica is None else {key: msgspec.to_builtins(replica)}
    if volume.move is not None:
        target = get_node_name(snapshot, volume.move.target)
        view["Move"] = {**msgspec.to_builtins(volume.move), "TargetHostname": target}
    if volume.replica is not None:
        view["Copy"] = replica_to_json(snapshot, volume.replica)
    if volume.last_failover is not None:
        failover = volume.last_failover
        view["WentOn"] = {
            "At": format_rfc3339(failover.at),
            "AsOf": format_rfc3339(failover.as_of),
            "Lost": failover.failed_node,
        }
    if volume.project is not None:
        view["Project"] = volume.project
    if volume.project_path:
        view["Beside"] = volume.project_path
    if volume.missing_since:
        view["Missing"] = True
    for name, result in (("LastMove", volume.last_move), ("LastRestore", volume.restore_result)):
        if result is not None:
            view[name] = {"At": format_rfc3339(result.at) if result.at else "", "Error": result.error}
    return {**view, **_backup_state_to_json(snapshot, volume)}


def _backup_state_to_json(snapshot: Snapshot, volume: Volume) -> Json:
    view: dict[str, Any] = {}
    if volume.backup is not None:
        view["Backup"] = backup_to_json(volume.backup, volume)
        settings = get_backup_settings(snapshot)
        if settings is not None and volume.backup.repository not in ("", settings.repository):
            view["Backup"]["InOtherRepository"] = True
    policy = get_backup_policy(snapshot, volume.id)
    if policy.schedule or policy.keep:
        view["BackupPolicy"] = {"Schedule": policy.schedule, "Keep": policy.keep}
    due = next_backup_time(snapshot, volume)
    if due is not None:
        view["NextBackup"] = format_rfc3339(due)
    if volume.backup_result is not None and volume.backup_result.error:
        view["BackupError"] = volume.backup_result.error
    if volume.backup_run is not None:
        backup_job = volume.backup_run
        view["Saving"] = {
            "Done": backup_job.done,
            "Size": backup_job.size,
            "WaitsFor": backup_job.wait_reason,
        }
    if volume.restore is not None:
        restore = volume.restore
        view["Restore"] = {
            "Node": get_node_name(snapshot, restore.target),
            "Phase": restore.phase,
            "Done": restore.done,
            "Size": restore.size or restore.backup.size,
            "WaitsFor": restore.wait_reason,
        }
    if volume.previous_files and volume.previous_files[-1].node_id == volume.primary_node:
        view["Former"] = {"At": format_rfc3339(volume.previous_files[-1].at)}
    return view


def replica_to_json(snapshot: Snapshot, replica: VolumeReplica) -> Json:
    """Return a volume replica as JSON. Pure."""
    last = replica.last_result or VolumeJobResult(id="")
    return {
        **_node_ref_to_json(snapshot, replica.node_id, replica.hostname),
        "At": format_rfc3339(replica.at) if replica.at else "",
        "Every": replica.every,
        "Interval": replica.interval,
        "TakeOver": replica.failover_after,
        "StoodStill": replica.freeze_duration / SECOND,
        "Took": replica.sync_duration / SECOND,
        "Done": replica.done,
        "Size": replica.size,
        "Error": last.error,
    }


def _stale_copy_to_json(snapshot: Snapshot, volume: Volume, copy: StaleCopy) -> Json:
    view = _node_ref_to_json(snapshot, copy.node_id, copy.hostname)
    view |= {"Volume": copy.name or volume.id, "Since": format_rfc3339(copy.since)}
    if copy.until:
        view["RemovedAt"] = format_rfc3339(copy.until)
    return view


def starting_task_ids(snapshot: Snapshot, name: str) -> Sequence[Id]:
    """Return the IDs of the volume's tasks that should be running but have not started yet."""
    for entry in list_volumes(snapshot):
        if entry.name == name:
            return [task.id for task in entry.tasks if task.is_desired and task.state < TaskState.RUNNING]
    return []


def backup_to_json(backup: VolumeBackup, volume: BackupUnit | None) -> Json:
    is_damaged = volume is not None and backup.id in volume.damaged_backups
    return {
        "ID": backup.id,
        "At": format_rfc3339(backup.at),
        "Size": backup.size,
        "Added": backup.added,
        "Node": backup.node,
        "IsDump": backup.is_dump,
        "StoodStill": backup.freeze_duration / SECOND,
        "Doubt": backup.suspect_reason,
        **({"Damaged": True} if is_damaged else {}),
    }


def _node_ref_to_json(snapshot: Snapshot, node_id: str, hostname: str) -> Json:
    node = snapshot.nodes.get(node_id)
    state = "removed" if node is None else node.status.state.value
    return {
        "NodeID": node_id,
        "Node": hostname if node is None else get_node_name(snapshot, node_id),
        "State": state,
    }


def _task_ref_to_json(snapshot: Snapshot, task: Task) -> Json:
    name = f"{snapshot.template_of(task).service_name}.{task.slot or task.node_id}"
    return {
        "ID": task.id,
        "Name": name,
        "ServiceID": task.service_id,
        "NodeID": task.node_id,
        "Node": snapshot.hostname_of(task.node_id),
        "State": task.state.api_name,
    }
