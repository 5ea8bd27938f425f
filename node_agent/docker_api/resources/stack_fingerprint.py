"""`/shoal/stacks/NAME/fingerprint`: a digest of the cluster state that deploying a stack depends on.

If neither the fingerprint nor the manifest has changed since a deployment that changed nothing, repeating it
would have the same result. `shoal up` relies on this to skip loading and planning (see `shoal.cli.up_cache`).

The fingerprint must therefore cover everything that the planner reads. Covering more only costs a full run.
It is computed from IDs and versions, never from the contents of specs or secrets.
"""

import asyncio
import hashlib
import os
from collections.abc import Collection, Iterator, Sequence

import msgspec

from manager.deployments.progress import get_service_progress
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.planner_api import ReadOnlyRoutes
from shoal.client.connection.client import Json, build_target
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.stacks.project_data import NodeDataReport
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.system_paths import is_system_path

_BUILD = os.stat(__file__).st_mtime_ns
"""Distinguishes builds of the daemon, whose planners may differ even if their version numbers do not."""
_NO_ACCESS = (403, 404)


class _Unsettled(Exception):
    """A read failed, or found a problem that a full run must report."""


async def compute_fingerprint(
    snapshot: Snapshot, reads: ReadOnlyRoutes, stack: str, caller: Sequence[str]
) -> str:
    """Return the stack's fingerprint, or an empty string unless the stack is deployed and healthy.

    `snapshot` is unfiltered. `caller` identifies the node and the user that `reads` belongs to.
    """
    services = sorted(snapshot.services_of_stack(stack).values(), key=lambda service: service.id)
    if not _is_settled(snapshot, stack, services):
        return ""
    results = await asyncio.gather(
        _check_status(reads, services),
        _describe_data(snapshot, reads, stack, services),
        *(_describe_image(reads, path) for path in dict.fromkeys(_iter_image_paths(services))),
        return_exceptions=True,
    )
    for result in results:
        if isinstance(result, _Unsettled):
            return ""
        if isinstance(result, BaseException):
            raise result
    state = (_BUILD, caller, _list_versions(snapshot, stack, services), results)
    return hashlib.sha256(msgspec.json.encode(state, order="sorted")).hexdigest()


# -- the store -----------------------------------------------------------------------------------------------
def _is_settled(snapshot: Snapshot, stack: str, services: Sequence[Service]) -> bool:
    revision = snapshot.current_revision(stack)
    if revision is None or stack not in snapshot.stacks:
        return False
    deployment = snapshot.deployments[revision.id]
    if deployment.state is not DeploymentState.SUCCESSFUL or deployment.pending_restarts:
        return False
    return all(
        get_service_progress(snapshot, service.spec.name, service.id, since=revision.version).state
        is ProgressState.HEALTHY
        for service in services
    )


def _list_versions(snapshot: Snapshot, stack: str, services: Sequence[Service]) -> list[object]:
    """List the versions of the stack's objects, and of all objects that it could refer to.

    Omits what still changes after a successful deployment: replaced tasks and the status of the update.
    """
    tasks = (task for service in services for task in snapshot.tasks_of(service.id).values())
    objects = (
        *(() if snapshot.cluster is None else (snapshot.cluster,)),
        snapshot.stacks[stack],
        *snapshot.revisions_of(stack),
        *(task for task in tasks if task.is_desired),
        *snapshot.nodes.values(),
        *snapshot.networks.values(),
        *snapshot.secrets.values(),
        *snapshot.configs.values(),
        *snapshot.volumes.values(),
    )
    return [
        sorted((type(item).__name__, item.id, item.version) for item in objects),
        [(service.template_version, service.job_iteration, service.files_in_place) for service in services],
        # Another stack's service also matters, for example if it shares a volume.
        sorted((item.id, item.spec_version, item.state_version) for item in snapshot.services.values()),
    ]


# -- outside the store ---------------------------------------------------------------------------------------
async def _read(reads: ReadOnlyRoutes, method: str, path: str, body: Json = None) -> Json:
    """Return the response, or None if the object is missing or hidden from the caller."""
    data = b"" if body is None else msgspec.json.encode(body)
    response = await reads.call(method, build_target(path, None), None, data)
    if response.status in _NO_ACCESS:
        return None
    if response.status != 200:
        raise _Unsettled
    return msgspec.json.decode(response.body)


async def _check_status(reads: ReadOnlyRoutes, services: Sequence[Service]) -> None:
    """Problems can arise without a change in the store, for example when a grace period ends."""
    status = await _read(reads, "GET", "/shoal/status")
    if status is None or not status["Leader"]:
        raise _Unsettled
    ids = {service.id for service in services}
    if any(not ids.isdisjoint(problem["IDs"]) for problem in status["Troubles"]):
        raise _Unsettled


def _iter_image_paths(services: Sequence[Service]) -> Iterator[str]:
    for service in services:
        container = service.spec.task_template.container
        name, is_pinned, _ = container.image.partition("@")
        # The planner follows a tag that the connected node has pulled, and looks for others on all nodes.
        yield f"/images/{name}/json" if is_pinned else f"/shoal/images/{name}/pinned"
        # `up` uploads a directory again if its image was pruned.
        yield from (f"/images/{mount.source}/json" for mount in container.mounts if mount.type == "image")


async def _describe_image(reads: ReadOnlyRoutes, path: str) -> Json:
    image = await _read(reads, "GET", path) or {}
    digests = sorted(image.get("RepoDigests") or ())
    return [digests, *(image.get(key) for key in ("Id", "Metadata", "Image"))]


async def _describe_data(
    snapshot: Snapshot, reads: ReadOnlyRoutes, stack: str, services: Sequence[Service]
) -> Json:
    """Describe the nodes' copies of the mounted data, apart from the writes of the running tasks."""
    mounts = [mount for service in services for mount in service.spec.task_template.container.mounts]
    volumes = {mount.source for mount in mounts if mount.type == "volume" and _is_fixed_name(mount.source)}
    paths = {
        mount.source
        for mount in mounts
        if mount.type == "bind" and _is_fixed_name(mount.source) and not is_system_path(mount.source)
    }
    # The query scans directories. With one node, data that the cluster tracks cannot have a second copy.
    has_copies = len(snapshot.nodes) > 1 and bool(volumes or paths)
    if not has_copies and all(_is_tracked(path, snapshot.volumes) for path in paths):
        return None
    query = {"Paths": sorted(paths), "Volumes": sorted(volumes), "Project": stack}
    reports = msgspec.convert(await _read(reads, "POST", "/shoal/data", query) or [], list[NodeDataReport])
    return {
        node.id: [
            node.error,
            sorted(node.containers),
            {
                name: [info.kind, info.share, name in node.decided and info.changed > node.decided[name]]
                for name, info in {**node.paths, **node.found}.items()
            },
        ]
        for node in reports
    }


def _is_fixed_name(source: str) -> bool:
    """Return False for an anonymous volume or a template, which differ between tasks."""
    return bool(source) and "{{" not in source


def _is_tracked(path: str, volumes: Collection[str]) -> bool:
    return any(is_subpath(path, name) for name in volumes)
