"""Cluster-wide removal of a project's services, volumes and images, including images from earlier deploys."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

from shoal.client.all_nodes import query_all_nodes, query_local_volumes
from shoal.client.connection.client import Json, Query, encode_filters, escape_path_segment
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.tasks import NameCache
from shoal.client.util.parallel import start_parallel
from shoal.client.waiting import QUICK, Waiter
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    fetch_project_tasks,
    get_run_service,
)
from shoal.deploy.planner.api import HttpApi
from shoal.deploy.planner.existing import fetch_stored_file
from shoal.deploy.project.files.sources import Checkout, format_project_path
from shoal.deploy.project.files.state import format_volume_name
from shoal.deploy.project.lifecycle import has_pre_stop_hooks, stop_services, wait_for_tasks_to_exit
from shoal.deploy.project.mount_sources import collect_mount_sources
from shoal.deploy.removal import (
    remove_objects,
    remove_stack,
    remove_stack_file,
    retry_while_in_use,
)
from shoal.deploy.service_order import plan_stop_order
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL, directory_image_tag
from shoal_common.api.stacks.project_data import format_tree_claim, is_tree_volume
from shoal_common.api.states import NODE_LEFT_MESSAGE
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.system_paths import is_system_path
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names
from shoal_common.text.images import is_same_reference
from shoal_common.text.suggestion import Suggestion
from stack_specs.compose.external_volumes import find_external_volumes
from stack_specs.compose.project import Project, ProjectOutline
from stack_specs.compose.swarm.mounts import SLOT_TEMPLATE
from stack_specs.names import NAMESPACE_LABEL

_COMPOSE_PROJECT_LABEL = "com.docker.compose.project"
_ANONYMOUS_VOLUME_PREFIX = re.compile(r"(?P<service>[^.]+)\.(\d+|[a-z0-9]{25})_")
"""Matches the prefix of `anonymous_volume_name`: the service name, then a slot number or node ID."""
_CONTAINER_REMOVAL_TIMEOUT = 15.0


class NodeVolume(NamedTuple):
    """A volume on a specific node."""

    name: str
    node: str
    size: int
    source: str = ""
    """The project files that it holds, such as ./data."""
    nested: tuple[str, ...] = ()
    """The paths inside `source` that services mount separately."""


def get_declared_volume_names(project: Project) -> set[str]:
    """Return the names of the non-external volumes in the Compose files.

    Names are needed because a volume loses its project label when it moves to another node.
    """
    named = {volume.name for volume in project.model.volumes.values() if not volume.external}
    sources = collect_mount_sources(project.model, project.directory)
    implicit = {source.name for source in sources if not source.is_path and source.can_create}
    paths = (bind.source.path for bind in Checkout(project).iter_binds() if bind.is_enabled)
    return named | implicit | {format_volume_name(project.model.name, path) for path in paths}


def _fetch_external_volume_names(session: ClientContext, name: str) -> set[str]:
    """Return the volumes that are mounted without the project's label, or are external in its stored file."""
    project, stored = fetch_deployed_project(session, name), fetch_stored_file(HttpApi(session), name)
    variables = {key: value for key, value in (stored.get("Variables") or {}).items() if value is not None}
    return find_external_volumes(stored.get("Text") or "", variables) | {
        mount["Source"]
        for mount in _iter_volume_mounts(project, project.services)
        if ((mount.get("VolumeOptions") or {}).get("Labels") or {}).get(NAMESPACE_LABEL) != name
    }


def _find_tree_volumes(project: str, records: Iterable[Json]) -> dict[str, str]:
    """Map the volumes that were created for the project's files to their paths."""
    prefix = format_tree_claim(project, "")
    return {
        record["Name"]: record["Beside"].removeprefix(prefix)
        for record in records
        if record.get("Beside", "").startswith(prefix)
    }


def _describe_source(project: str, name: str, trees: Mapping[str, str]) -> str:
    if name in trees:
        return format_project_path(trees[name])
    return "a bind-mounted directory" if is_tree_volume(name, project) else ""


def fetch_project_volumes(
    session: ClientContext, project: str, names: Collection[str], *, external: Collection[str] | None = None
) -> list[NodeVolume]:
    """Return the project's volumes on all nodes. `names` lists unlabeled volumes to include.

    The managers' record of the owner decides. The engine's label counts only for volumes without one, such as
    those of global services. A caller that has read the local files passes their `external` volumes. These
    files are newer than the deployment, so they decide for both `names` and `external`.
    """
    records = session.client.list("/shoal/volumes")
    owners = {
        row["Name"]: row.get("Project", (row.get("Owner") or {}).get("Project") or None) for row in records
    }
    kept = {name for name, owner in owners.items() if owner not in (None, project)}
    kept |= _fetch_external_volume_names(session, project)
    if external is not None:
        kept = kept.difference(names).union(external)
    trees = _find_tree_volumes(project, records)
    names = {*names, *trees, *(name for name, owner in owners.items() if owner == project)}
    names |= _expand_slots(names, [record["Name"] for record in records]) | find_replica_volumes(
        names, records
    )
    node_volumes = []
    for node, usage in query_local_volumes(session):
        # The cluster may have a record of a volume that the engine never created or has lost.
        missing = names - {volume["Name"] for volume in usage.get("Volumes") or ()}
        for record in records:
            if record["Name"] in missing and (record.get("Home") or {}).get("Node") == node:
                node_volumes.append(NodeVolume(str(record["Name"]), node, 0))
        for volume in usage.get("Volumes") or ():
            labels = volume.get("Labels") or {}
            if volume["Name"] in names or project in (
                labels.get(NAMESPACE_LABEL),
                labels.get(_COMPOSE_PROJECT_LABEL),
            ):
                size = int((volume.get("UsageData") or {}).get("Size") or 0)
                source = _describe_source(project, volume["Name"], trees)
                node_volumes.append(NodeVolume(str(volume["Name"]), node, size, source))
    kept |= _expand_slots(kept, [volume.name for volume in node_volumes])
    kept |= find_replica_volumes(kept, records)
    return [volume for volume in node_volumes if volume.name not in kept]


def add_nested_paths(volumes: Sequence[NodeVolume], project: Project) -> list[NodeVolume]:
    """Add the writable paths that each volume holds besides its source, such as ./data/db in that of `.`."""
    checkout = Checkout(project)
    roots = {volume.source: checkout.locate(os.path.normpath(volume.source)).real for volume in volumes}
    nested: dict[str, set[str]] = {source: set() for source in roots}
    for bind in checkout.iter_binds():
        holders = [source for source, root in roots.items() if source and is_subpath(bind.source.real, root)]
        if holders and not bind.read_only:
            holder = max(holders, key=lambda source: len(roots[source]))
            nested[holder] |= {bind.source.label} - {holder}
    return [volume._replace(nested=tuple(sorted(nested[volume.source]))) for volume in volumes]


def _expand_slots(names: Iterable[str], candidates: Iterable[str]) -> set[str]:
    """Return the candidates that match a name with a slot template."""
    patterns = [
        re.escape(name).replace(re.escape(SLOT_TEMPLATE), r"\d+") for name in names if SLOT_TEMPLATE in name
    ]
    return {name for name in candidates if any(re.fullmatch(pattern, name) for pattern in patterns)}


def find_replica_volumes(names: Collection[str], records: Iterable[Json]) -> set[str]:
    """Return the volumes that replicas of stateful services use in place of the named ones."""
    return {
        record["Name"]
        for record in records
        if (claim := record.get("Claim")) and record["Name"].removesuffix(f".{claim['Slot']}") in names
    }


def fetch_active_volume_names(
    session: ClientContext, project: Project, volumes: Sequence[NodeVolume]
) -> set[str]:
    """Return the names of the volumes used by services in the active profiles."""
    existing, names = [volume.name for volume in volumes], get_declared_volume_names(project)
    owners = {f"{project.model.name}_{service}" for service in project.model.services}
    records = session.client.list("/shoal/volumes")
    checkout = Checkout(project)
    active = [bind.source.real for bind in checkout.iter_binds() if bind.is_enabled]
    for name, path in _find_tree_volumes(project.model.name, records).items():
        is_active = any(is_subpath(checkout.locate(path).real, source) for source in active)
        names = names | {name} if is_active else names - {name}
    return _add_derived_names(names, owners, existing, records)


def fetch_outlined_volume_names(
    session: ClientContext, project: DeployedProject, outline: ProjectOutline, volumes: Sequence[NodeVolume]
) -> set[str]:
    """Return the names of the files' volumes in all profiles, and of their services' uploaded directories."""
    mounted = get_mounted_volume_names(project, project.services.keys() & outline.services)
    return _add_derived_names(
        {*outline.volumes, *(name for name in mounted if is_tree_volume(name, project.name))},
        {f"{project.name}_{service}" for service in outline.services},
        [volume.name for volume in volumes],
        session.client.list("/shoal/volumes"),
    )


def fetch_used_volume_names(
    session: ClientContext, project: DeployedProject, services: Collection[str], volumes: Sequence[NodeVolume]
) -> set[str]:
    """Return the names of the volumes that the deployed services use, whether or not they are running."""
    return _add_derived_names(
        get_mounted_volume_names(project, services),
        {f"{project.name}_{service}" for service in services},
        [volume.name for volume in volumes],
        session.client.list("/shoal/volumes"),
    )


def fetch_listed_volumes(session: ClientContext, project: str, names: Collection[str]) -> list[NodeVolume]:
    """Return those of the project's volumes that the user has confirmed by name."""
    return [volume for volume in fetch_project_volumes(session, project, names) if volume.name in names]


def _add_derived_names(
    names: set[str], owners: Collection[str], existing: Sequence[str], records: Sequence[Json]
) -> set[str]:
    """Add the volumes that replicas use in place of the named ones, and the anonymous ones of `owners`."""
    anonymous = filter_anonymous_volumes(existing, records, owners)
    return names | _expand_slots(names, existing) | find_replica_volumes(names, records) | anonymous


def fetch_anonymous_volumes(
    session: ClientContext, project: str, services: Collection[str]
) -> list[NodeVolume]:
    """Return the services' anonymous volumes on all nodes."""
    owners = {f"{project}_{service}" for service in services}
    node_volumes = fetch_project_volumes(session, project, ())
    names = filter_anonymous_volumes(
        [volume.name for volume in node_volumes], session.client.list("/shoal/volumes"), owners
    )
    return [volume for volume in node_volumes if volume.name in names]


def filter_anonymous_volumes(
    names: Iterable[str], records: Sequence[Json], owners: Collection[str]
) -> set[str]:
    """Return the subset of `names` that are anonymous volumes of the `owners` services.

    Volumes without a primary node, such as those of global services, have no recorded owner and are matched
    by name. A named volume can look similar: `db.backups` in the Compose file becomes `shop_db.backups`.
    """
    owned = {record["Name"] for record in records if (record.get("Owner") or {}).get("ServiceName") in owners}
    with_primary = {record["Name"] for record in records if record.get("Home")}

    def looks_anonymous(name: str) -> bool:
        match = _ANONYMOUS_VOLUME_PREFIX.match(name)
        return match is not None and match["service"] in owners

    return {name for name in names if name in owned or (name not in with_primary and looks_anonymous(name))}


def check_replicas_reachable(session: ClientContext, volumes: Sequence[NodeVolume]) -> None:
    """Raise CliError if deleting the volumes would leave another replica's data on an unreachable node.

    That replica would later return with the old data, next to empty peers.
    """
    if not volumes or not session.is_partial:
        return
    nodes, names = {volume.node for volume in volumes}, {volume.name for volume in volumes}
    records = [record for record in session.client.list("/shoal/volumes") if record.get("Claim")]
    services = {record["Claim"]["ServiceName"] for record in records if record["Name"] in names}
    for record in records:
        name, primary = record["Name"], record.get("Home")
        if not primary or not record["HasData"] or record["Claim"]["ServiceName"] not in services:
            continue
        if primary["Node"] not in nodes:
            raise CliError(
                f"cannot delete the volumes: volume {name} is on node {primary['Node']}, which is "
                "unreachable. No changes were made. Try again when the node is available, or give up that "
                f"volume with `{Suggestion('volume forget', name)}`"
            )


def tear_down_project(
    session: ClientContext,
    project: DeployedProject,
    tasks: Sequence[ProjectTask],
    volumes: Sequence[NodeVolume],
    *,
    timeout: float | None = None,
) -> list[bool | None]:
    """Remove a project and the given volumes.

    Returns one result per step: whether it succeeded, or None if there was nothing to remove. The first step
    removes the stored file and the revisions. `timeout` limits the wait for tasks to stop.
    """
    # Networks, volumes and images cannot be removed until the tasks have stopped.
    has_uploads = has_uploaded_directories(project)
    had_file = remove_stack_file(session, project.name)
    project_with_runs = fetch_deployed_project(session, project.name, with_runs=True)
    results: list[bool | None] = [had_file or None]
    if project_with_runs.services:
        results.append(
            _remove_in_order(session, project_with_runs, project_with_runs.services, timeout=timeout)
        )
    results.append(remove_stack(session, project.name, ("secret", "config", "network")))
    if volumes or has_uploads:
        nodes = {str(task.task["NodeID"]) for task in tasks if task.container}
        # A stopped container keeps its volumes and image in use until the engine removes it.
        wait_for_container_removal(session, project.name, nodes | _fetch_volume_node_ids(session, volumes))
        results.append(remove_volumes(session, volumes))
        if has_uploads:
            remove_uploaded_directories(session, project.name)
    return results


def tear_down_services(
    session: ClientContext,
    project: DeployedProject,
    names: Collection[str],
    volumes: Sequence[NodeVolume],
    *,
    timeout: float | None = None,
) -> None:
    """Remove a part of a project: the named services, their one-off containers and the given volumes.

    The networks, secrets, configs and revisions stay for the other services. Raises CliError.
    """
    project = fetch_deployed_project(session, project.name, with_runs=True)
    removed = [name for name, item in project.services.items() if (get_run_service(item) or name) in names]
    if not remove_services(session, project, removed, timeout=timeout):
        raise CliError("failed to remove some services")
    remove_service_volumes(session, project.name, removed, volumes)


def remove_services(
    session: ClientContext, project: DeployedProject, names: Collection[str], *, timeout: float | None = None
) -> bool:
    """Remove services, dependents first, and wait until their containers are gone. Return True on success."""
    is_last = ends_history(session, project.name, names)
    all_removed = _remove_in_order(session, project, names, timeout=timeout)
    if is_last and all_removed:
        session.report_progress(f"Deleted the rollback history of {project.name} with its last service")
    return all_removed


def _remove_in_order(
    session: ClientContext, project: DeployedProject, names: Collection[str], *, timeout: float | None
) -> bool:
    all_removed, containers = True, []
    for batch in plan_stop_order(project, names):
        tasks = fetch_project_tasks(
            session, project, [ProjectTarget(name) for name in batch], with_reserves=True
        )
        history = session.client.list("/tasks", {"service": [project.services[name]["ID"] for name in batch]})
        stopping = [name for name in batch if _must_stop_first(project.services[name])]
        with suppress(ApiError):  # remove the service even if the update is rejected
            stop_services(session, project, stopping, timeout=timeout)
        if remove_objects(session, "service", [project.services[name] for name in batch]):
            wait_for_tasks_to_exit(session, project, tasks, timeout=timeout)
            containers += history
        else:
            all_removed = False
    _wait_for_containers_of(session, project.name, containers)
    return all_removed


def ends_history(session: ClientContext, project: str, names: Collection[str]) -> bool:
    """Return True if these are the project's last services, with which the managers delete its revisions."""
    deployed = fetch_deployed_project(session, project, with_runs=True).services
    is_last = bool(deployed) and deployed.keys() <= {*names}
    return is_last and bool(fetch_stored_file(HttpApi(session), project))


def wait_for_removed_replicas(session: ClientContext, project: str, earlier: Sequence[Json]) -> None:
    """Wait until the containers of those `earlier` tasks are gone that scaling or pruning has removed."""
    current = session.client.list("/tasks", {"label": [f"{NAMESPACE_LABEL}={project}"]})
    kept = {task["ID"] for task in current if task["DesiredState"] != "remove"}
    removed = [task for task in earlier if task["ID"] not in kept]
    wait_for_tasks_to_exit(session, DeployedProject(project, {}), [ProjectTask("", "", t) for t in removed])
    _wait_for_containers_of(session, project, removed)


def _wait_for_containers_of(session: ClientContext, project: str, tasks: Sequence[Json]) -> None:
    nodes = {one: task["NodeID"] for task in tasks if (one := ProjectTask("", "", task).container)}
    if nodes:
        ready = {node["ID"] for node in session.client.list("/nodes") if node["Status"]["State"] == "ready"}
        wait_for_container_removal(session, project, ready.intersection(nodes.values()), ids=nodes)


def remove_service_volumes(
    session: ClientContext, project: str, services: Iterable[str], volumes: Sequence[NodeVolume]
) -> None:
    """Wait for the removed services' containers to be deleted, then remove the volumes. Raises CliError."""
    if not volumes:
        return
    nodes = _fetch_volume_node_ids(session, volumes)
    for name in services:
        wait_for_container_removal(session, project, nodes, service=name)
    if not remove_volumes(session, volumes):
        raise CliError("some volumes could not be removed")


def _fetch_volume_node_ids(session: ClientContext, volumes: Sequence[NodeVolume]) -> set[str]:
    """Return the IDs of the nodes that store the volumes.

    The latest tasks are not enough: a pending task has no node, but its predecessor's container still exists.
    """
    names = {volume.node for volume in volumes}
    return {
        node["ID"]
        for node in session.client.list("/nodes")
        if ((node.get("Description") or {}).get("Hostname") or node["ID"]) in names
    }


def get_mounted_volume_names(project: DeployedProject, services: Iterable[str]) -> set[str]:
    """Return the names of the volumes mounted in the services' specs."""
    return {mount["Source"] for mount in _iter_volume_mounts(project, services)}


def _iter_volume_mounts(project: DeployedProject, services: Iterable[str]) -> Iterator[Json]:
    for name in services:
        for mount in _get_mounts(project.services[name]["Spec"]["TaskTemplate"]):
            if mount["Type"] == "volume" and mount.get("Source") and not directory_image_tag(mount["Source"]):
                yield mount


def _must_stop_first(service: Json) -> bool:
    """Removing a service drops its DNS names immediately, and later the results of its pre-stop hooks."""
    is_job = service["Spec"]["Mode"].keys() & {"ReplicatedJob", "GlobalJob"}
    return not is_job and (has_pre_stop_hooks(service) or bool((service.get("Shoal") or {}).get("DependsOn")))


def wait_for_container_removal(
    session: ClientContext,
    project: str,
    nodes: Collection[str],
    *,
    service: str = "",
    ids: Collection[str] = (),
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait for the nodes to remove the project's containers, which keep volumes and images in use.

    Skips a node whose containers cannot be listed, which is always so for team members. After a
    timeout, the subsequent removal reports the error. `service` and the container `ids` restrict the wait.
    """
    label = (
        f"com.docker.swarm.service.name={project}_{service}" if service else f"{NAMESPACE_LABEL}={project}"
    )
    query = {"all": True, **encode_filters({"label": [label]})}
    ongoing = "The containers are still being removed. Run the same command again to remove the rest."
    with Waiter(
        session, ongoing, timeout=_CONTAINER_REMOVAL_TIMEOUT, pace=QUICK, clock=clock, sleep=sleep
    ) as waiter:
        for node_id in nodes:
            while not waiter.is_expired:
                try:
                    containers = session.client.get(f"/shoal/nodes/{node_id}/containers/json", query)
                except CliError:
                    break
                if not any(not ids or container["Id"] in ids for container in containers or ()):
                    break
                waiter.pause()


def remove_volumes(session: ClientContext, volumes: Sequence[NodeVolume]) -> bool:
    """Remove the volumes, and return True if all were removed. Waits for containers that are leaving."""
    # Volumes are listed by node name, but the API requires the node ID.
    node_ids: dict[str, list[str]] = {}
    for node in session.client.list("/nodes"):
        if (node.get("Status") or {}).get("Message") == NODE_LEFT_MESSAGE:
            continue  # the host may have rejoined as a new node with the same name
        name = (node.get("Description") or {}).get("Hostname") or node["ID"]
        node_ids.setdefault(name, []).append(node["ID"])
    # Remove primaries first: a volume replica cannot be removed while its primary exists.
    records = session.client.list("/shoal/volumes")
    primaries = {(volume["Name"], (volume.get("Home") or {}).get("Node")) for volume in records}
    all_removed = True
    for volume in sorted(volumes, key=lambda volume: (volume.name, volume.node) not in primaries):
        if len(node_ids[volume.node]) > 1:
            # The node name is ambiguous, so the wrong node's data could be deleted.
            all_removed = False
            session.warn(f"Skipped volume {volume.name}: multiple nodes are named {volume.node}")
            continue
        session.report_progress(f"Removing volume {volume.name} on {volume.node}")
        try:
            _remove_volume(session, node_ids[volume.node][0], volume.name)
        except CliError as error:
            if isinstance(error, ApiError) and error.status == 404:
                continue  # the volume existed only as a cluster record
            all_removed = False
            session.warn(f"Failed to remove volume {volume.name}: {error.message}")
    return all_removed


def _remove_volume(session: ClientContext, node_id: str, name: str) -> None:
    def is_worth_retrying(error: ApiError) -> bool:
        if error.status != 409 or error.has_code("volume_is_replica"):
            return False
        if users := _fetch_lasting_users(session, node_id, name):
            raise CliError(
                f"it is in use by {escape_control_chars(join_names(users))}. Remove "
                f"{'that' if len(users) == 1 else 'those'} first, and run this command again"
            ) from error
        return True

    path = f"/shoal/nodes/{node_id}/volumes/{escape_path_segment(name)}"
    retry_while_in_use(
        partial(session.client.delete, path), is_in_use=is_worth_retrying, timeout=_CONTAINER_REMOVAL_TIMEOUT
    )


def _fetch_lasting_users(session: ClientContext, node_id: str, volume: str) -> list[str]:
    """Name the standalone containers and running services that mount a volume, as far as they are known."""
    users = set()
    with suppress(CliError):  # team members cannot list containers
        containers = session.client.get(f"/shoal/nodes/{node_id}/containers/json", {"all": True})
        services = {service["ID"]: service["Spec"]["Name"] for service in session.client.list("/services")}
        for container in containers or ():
            if all(mount.get("Name") != volume for mount in container.get("Mounts") or ()):
                continue
            service_id = (container.get("Labels") or {}).get("com.docker.swarm.service.id")
            if not service_id:
                users.add(f"container {(container['Names'] or [container['Id']])[0].removeprefix('/')}")
            elif service_id in services and container["State"] == "running":
                users.add(f"service {services[service_id]}")
    return sorted(users)


# -- images --------------------------------------------------------------------------------------------------
def remove_built_images(session: ClientContext, project: str) -> None:
    """Remove the images built for the project from all nodes."""
    responses: list[tuple[str, Json]] = query_all_nodes(
        session, "/images/prune", _build_prune_filter(f"{NAMESPACE_LABEL}={project}"), method="POST"
    )
    for node, response in responses:
        for image in response.get("ImagesDeleted") or ():
            # Entries without `Untagged` are layers.
            if image.get("Untagged"):
                session.report_progress(f"Removing image {image['Untagged']} on {node}")


def remove_images(session: ClientContext, images: Collection[str]) -> None:
    """Remove the images from all nodes. As in Compose, one that is in use stays."""
    for node in session.client.list("/nodes"):
        path = f"/shoal/nodes/{node['ID']}/images"
        hostname = (node.get("Description") or {}).get("Hostname") or node["ID"]
        if node["Status"].get("Message") == NODE_LEFT_MESSAGE:
            continue
        try:
            # Removing a repository's last tag also removes its digests, so list again for those.
            for field in ("RepoTags", "RepoDigests"):
                names = [name for item in session.client.list(f"{path}/json") for name in item[field] or ()]
                for name in names:
                    if any(is_same_reference(name, image) for image in images):
                        _remove_image(session, f"{path}/{quote(name, safe='/:@')}", f"{name} on {hostname}")
        except CliError as error:
            session.warn_partial(f"{hostname}: {error.cause}")


def _remove_image(session: ClientContext, path: str, description: str) -> None:
    try:
        session.client.delete(path)
    except ApiError as error:
        if error.status != 409:
            raise
        session.report_progress(f"Keeping image {description}: still in use")
    else:
        session.report_progress(f"Removing image {description}")


def has_uploaded_directories(project: DeployedProject) -> bool:
    """Return True if any service mounts a directory that was uploaded with the project."""
    for service in project.services.values():
        for mount in _get_mounts(service["Spec"]["TaskTemplate"]):
            if directory_image_tag(str(mount.get("Source"))):
                return True
    return False


def remove_uploaded_directories(session: ClientContext, project: str) -> None:
    """Prune the images of the project's uploaded directories. Any node can have a spare copy."""
    nodes = [node["ID"] for node in session.client.list("/nodes") if node["Status"]["State"] == "ready"]
    _prune_images(session, nodes, _build_prune_filter(f"{DIRECTORY_IMAGE_LABEL}={project}"))


def describe_bind_mounts(session: ClientContext, tasks: Iterable[ProjectTask]) -> list[str]:
    """Return "PATH on NODE" for each node-specific host directory that the tasks bind-mounted."""
    names = NameCache(session.client, resolve=True)
    descriptions = set()
    for task in tasks:
        for mount in _get_mounts(task.task["Spec"]):
            if mount["Type"] == "bind" and not is_system_path(mount["Source"]):
                descriptions.add(f"{mount['Source']} on {names.get_task_node_name(task.task)}")
    return sorted(descriptions)


def _get_mounts(template: Json) -> Sequence[Json]:
    return template["ContainerSpec"].get("Mounts") or ()


def _prune_images(session: ClientContext, nodes: Collection[str], query: Query) -> None:
    """Prune images on the nodes in parallel. Errors are ignored, because the next `up` retries."""

    def prune(node_id: str) -> None:
        with session.open_client() as client, suppress(CliError):
            client.post(f"/shoal/nodes/{node_id}/images/prune", None, query)

    with start_parallel([*nodes], prune) as wait_for:
        for node_id in nodes:
            wait_for(node_id)


def _build_prune_filter(label: str) -> Query:
    """Return a prune filter for unused images with the label. Includes tagged images, which prune skips by
    default.
    """
    return encode_filters({"dangling": ["false"], "label": [label]})
