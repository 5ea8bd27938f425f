"""Health checks for node-local images that exist on only one node, or on none. No I/O.

An image that is not in a registry is only safe while a container uses it. A job between runs or a service
scaled to 0 has no containers, so `docker system prune -af` deletes its image and the next task fails.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from manager.deployments.images import find_shared_images, iter_service_versions, iter_shared_images
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.jobs.cron import next_run_time
from manager.jobs.messages import format_schedule_time
from manager.scheduler.filters import supports_platform
from manager.store.snapshot import Snapshot
from manager.streams.image_sources import (
    MIN_COPIES,
    list_copy_nodes,
    list_image_sharing_nodes,
)
from manager.streams.stream_broker import get_node_name
from shoal_common.api.ids import Id
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind, NodeState
from shoal_common.text.images import strip_digest
from shoal_common.text.suggestion import Suggestion


def list_prunable_images(snapshot: Snapshot, services: Iterable[Service]) -> frozenset[str]:
    """Return the node-local images of services that have no active tasks.

    The caller must query the nodes to find out whether these images still exist.
    """
    return frozenset(image for image, _ in _iter_idle_service_images(snapshot, services))


def check_lost_images(
    snapshot: Snapshot, services: Sequence[Service], lost_images: Collection[str]
) -> Iterator[Problem]:
    """Yield a problem for each idle service whose image is in `lost_images` (not found on any node)."""
    if not lost_images:
        return
    down = sorted(
        get_node_name(snapshot, node.id)
        for node in snapshot.nodes.values()
        if node.status.state is not NodeState.READY and not node.has_left
    )
    cause = f"be on an unavailable node ({format_name_list(down)})" if down else "have been pruned"
    for image, service in _iter_idle_service_images(snapshot, services):
        if image not in lost_images:
            continue
        name, due = service.spec.name, next_run_time(service)
        yield Problem(
            type_key="image-gone",
            kind=Kind.SERVICE,
            ids=(service.id,),
            title=f"The image for {name} is missing",
            reason=f"{image} was not found on any reachable node or in a registry; it may {cause}",
            context=""
            if due is None
            else f"the next run, at {format_schedule_time(service, due)}, will fail",
            remediation=Remediation(
                code="rebuild_image",
                text="Build or load the image on a node, then update the service",
                command=Suggestion("service update --image", strip_digest(image) or image, name),
                details={"service": name, "image": image},
            ),
            details={"service": name, "image": image},
        )


def check_single_copies(snapshot: Snapshot, single_copies: Mapping[str, Id]) -> Iterator[Problem]:
    """Yield a note for each node that has the only copy of an image in use."""
    if not single_copies:
        return
    images = find_shared_images(iter_service_versions(snapshot))
    affected: dict[tuple[Id, bool], dict[Id, str]] = {}
    for service in snapshot.services.values():
        for image in iter_shared_images(service.spec, service.extensions):
            if (holder := single_copies.get(image)) is not None:
                is_confined = set(list_copy_nodes(snapshot, images[image].users)) <= {holder}
                affected.setdefault((holder, is_confined), {})[service.id] = service.spec.name
    for (node_id, is_confined), services in sorted(affected.items()):
        node, names = get_node_name(snapshot, node_id), sorted(services.values())
        if is_confined:
            context = (
                "no other available node may have a copy; copies go only to managers, and to active workers "
                "that satisfy the service's placement constraints"
            )
        elif snapshot.is_inactive:
            context = "images are replicated after the cluster is activated"
        else:
            context = "replication is pending; if this persists, check the leader's log"
        yield Problem(
            type_key=f"image-single-copy {node_id}{' confined' if is_confined else ''}",
            kind=Kind.SERVICE,
            ids=tuple(sorted(services)),
            title=f"Only node {node} has the image or files of {format_name_list(names)}",
            reason=f"if {node} fails, the tasks cannot start on another node",
            context=context,
            is_note=True,
            details={"node": node},
        )


def check_incomplete_images(snapshot: Snapshot, holders: Mapping[str, Id]) -> Iterator[Problem]:
    """Yield a note for each image in use that no node can send. `holders` has a node that can run it."""
    for image, node_id in sorted(holders.items()):
        users = {
            service.id: service.spec.name
            for service in snapshot.services.values()
            if image in iter_shared_images(service.spec, service.extensions)
        }
        node, names = get_node_name(snapshot, node_id), format_name_list(sorted(users.values()))
        yield Problem(
            type_key=f"image-single-copy {image} incomplete",
            kind=Kind.SERVICE,
            ids=tuple(sorted(users)),
            title=f"No node has a complete copy of the image or files of {names}",
            reason=f"the copy on {node} runs, but lacks layers that transfers and backups need",
            remediation=Remediation(
                code="rebuild_image", text="Deploy a new build, or pull or load the image on another node"
            ),
            is_note=True,
            details={"node": node, "image": image},
        )


def check_single_platforms(
    snapshot: Snapshot, services: Sequence[Service], single_copies: Collection[str]
) -> Iterator[Problem]:
    """Yield a note for each node that alone can run a built image. A spare copy then only preserves it."""
    nodes = [snapshot.nodes[node_id] for node_id in list_image_sharing_nodes(snapshot)]
    affected: dict[Id, dict[Id, str]] = {}
    for service in services if len(nodes) >= MIN_COPIES else ():
        template = service.spec.task_template
        is_built = service.extensions.image_from in (FROM_NODES, FROM_NODES_AUTO)
        if is_built and template.placement is not None and template.container.image not in single_copies:
            suitable = [*islice(filter(partial(supports_platform, template.placement.platforms), nodes), 2)]
            if len(suitable) == 1:
                affected.setdefault(suitable[0].id, {})[service.id] = service.spec.name
    for node_id, users in sorted(affected.items()):
        node = get_node_name(snapshot, node_id)
        yield Problem(
            type_key=f"image-single-copy {node_id} platform",
            kind=Kind.SERVICE,
            ids=tuple(sorted(users)),
            title=f"Only node {node} can run the image of {format_name_list(sorted(users.values()))}",
            reason=f"if {node} fails, the tasks cannot start on another node",
            context="no other available node has the platform that the image was built for",
            is_note=True,
            details={"node": node},
        )


def _iter_idle_service_images(
    snapshot: Snapshot, services: Iterable[Service]
) -> Iterator[tuple[str, Service]]:
    for service in services:
        container = service.spec.task_template.container_spec
        if service.extensions.image_from not in (FROM_NODES, FROM_NODES_AUTO) or container is None:
            continue
        tasks = snapshot.tasks_of(service.id).values()
        if not any(task.is_desired and not task.state.is_terminal for task in tasks):
            yield container.image, service
