"""Planning of the data restore in a cluster that was created from a backup. Pure.

    wait for the nodes -> restore files and current images -> load dumps -> release all tasks

Each group of volumes that must share a node gets an ordinary volume restore, and `copy_placement` finds
the nodes for the other copies. No task is scheduled meanwhile,
so the replicas of a database start together, and no client sees a partly loaded dump. A volume that doesn't
fit on its node is tried on the others. After any other failure, it keeps its placeholder primary node, and
from then on holds back only its own tasks.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from manager.data.copy_records import find_copy_record, get_destination, list_backup_units
from manager.data.mounts import NEVER
from manager.data.volumes import VolumeUsers, find_mounting_services
from manager.deployments.images import list_current_images
from manager.queries.availability.disruption import get_main_service
from manager.queries.backups.backup_policies import get_restore_command
from manager.queries.backups.service_backups import assign_recorded_backups, list_placed_volumes
from manager.queries.lifecycle.dependencies import (
    find_all_dependencies,
    get_pre_start_job,
    get_wait_reason,
    should_release_resources,
)
from manager.queries.lifecycle.drift import is_task_unschedulable
from manager.queries.services.sites import get_allocated_routes
from manager.scheduler.feasibility_cache import is_schedulable
from manager.scheduler.plan import schedule_tasks
from manager.store.apply import apply_change_set
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.volumes.backups.copy_restores import MAX_RESTORES_PER_NODE
from manager.volumes.cluster_backups.copy_placement import can_run, is_unplaced, place_copies
from manager.web.routes import get_console_hostname, list_ingress_nodes
from shoal_common.api.changes import Change, ChangeSet, Put
from shoal_common.api.external_addresses import list_public_addresses
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.ingress.certificates import parse_web_addresses
from shoal_common.api.network.wireguard import is_public_address
from shoal_common.api.objects import Node, Service, Volume
from shoal_common.api.specs import SECOND, replica_count
from shoal_common.api.states import NodeState
from shoal_common.api.storage.cluster_backups import PENDING_RESTORE_NODE, ClusterRestore
from shoal_common.api.storage.sticky_paths import list_parents
from shoal_common.api.storage.volume_copies import COPY_SEPARATOR, VolumeCopy
from shoal_common.api.storage.volumes import StaleCopy, VolumeRestore

MAX_AGE_GAP = 3600 * SECOND
"""Backups that are further apart than this do not count as one run."""
_UNLIMITED = 1 << 62


def update_restore(snapshot: Snapshot, **fields: Any) -> list[Change]:
    cluster = snapshot.cluster
    if cluster is None or cluster.restore is None:
        return []
    updated = replace(cluster.restore, **fields)
    if updated == cluster.restore:
        return []
    return [Put(object=replace(cluster, restore=updated), base=cluster.version)]


def list_target_nodes(snapshot: Snapshot, restore: ClusterRestore) -> list[Node]:
    """Return the nodes that can receive data, or none until all expected nodes have joined."""
    joined = [
        node for _, node in sorted(snapshot.nodes.items()) if node.status.state is not NodeState.UNKNOWN
    ]
    if restore.holds_tasks and len(joined) < restore.expected_nodes:
        return []
    return [node for node in joined if is_schedulable(node)]


def plan_restore(snapshot: Snapshot, generate_id: IdGenerator) -> Sequence[Change]:
    """Return the changes that start the next volume restores, or that release the tasks."""
    restore = snapshot.cluster_restore
    if restore is None or not (nodes := list_target_nodes(snapshot, restore)):
        return ()
    # The labels decide where the volumes belong.
    if labeled := _plan_node_labels(snapshot, restore):
        return labeled
    started, placements = place_copies(snapshot, nodes, generate_id)
    if changed := [*started, *update_restore(snapshot, placements={**restore.placements, **placements})]:
        return changed
    running = {unit.restore.id: unit.restore for unit in list_backup_units(snapshot) if unit.restore}
    groups = list_startable_groups(snapshot)
    needs_images = not list_current_images(snapshot).isdisjoint(list_images_to_load(snapshot, restore))
    if not groups:
        return (
            ()
            if running or needs_images
            else update_restore(snapshot, holds_tasks=False, released_services=())
        )
    # Loading a dump takes a running task, and therefore its image and the data of its dependencies.
    shared_jobs = _plan_service_jobs(snapshot, generate_id)
    file_groups = [
        group for group in groups if not any(_is_dump(volume) or volume.id in shared_jobs for volume in group)
    ]
    is_restoring_files = bool(running) and not restore.released_services
    if file_groups or needs_images or is_restoring_files:
        groups = file_groups
    targets = [job.target for job in running.values()]
    scheduled = _simulate_scheduling(snapshot)
    changes: list[Change] = []
    released, tried = {*restore.released_services}, dict(restore.tried_nodes)
    for group in groups:
        target = next(filter(None, (scheduled.get(volume.id) for volume in group)), "")
        untried = _list_untried_nodes(snapshot, group[0]) if group[0].id in tried else ()
        outer = {volume.id: copy for volume in group if (copy := _find_enclosing_copy(snapshot, volume))}
        if any(copy.restore for copy in outer.values()):
            continue
        fixed = (
            *(restore.placements.get(one.id) for one in group),
            *(one.primary_node for one in outer.values()),
        )
        if placed := next(filter(None, fixed), ""):
            target = placed
        elif untried or not target or not _is_free(snapshot, group, target):
            free = [node for node in untried or nodes if _is_free(snapshot, group, node.id)]
            target = _choose_node(snapshot, group, free or nodes, targets)
        shared = next((shared_jobs[volume.id] for volume in group if volume.id in shared_jobs), None)
        has_dump = shared is not None or any(map(_is_dump, group))
        if targets.count(target) >= MAX_RESTORES_PER_NODE and not has_dump:
            continue
        targets.append(target)
        restore_id = generate_id() if shared is None else shared.id
        for volume in group:
            assert volume.backup is not None
            job = VolumeRestore(
                id=restore_id,
                backup=shared_jobs[volume.id].backup if volume.id in shared_jobs else volume.backup,
                target=target,
                service_name="" if shared is None else shared.service_name,
                signal=volume.restore_signal,
                undo_signal=volume.restore_signal,
                skips_damaged=restore.skips_damaged,
            )
            started_volume = replace(volume, restore=job)
            if volume.id in outer and outer[volume.id].primary_node == target:
                # Its own backup replaces the files that came with the directory around it.
                stale = StaleCopy(node_id=target, hostname=snapshot.hostname_of(target), until=NEVER)
                started_volume = replace(started_volume, stale_copies=(stale,))
            changes.append(Put(object=started_volume, base=volume.version))
            tried[volume.id] = (*tried.get(volume.id, ()), target)
            if _is_dump(volume):
                released.update(_iter_services_for_dump(snapshot, volume))
    return [*changes, *update_restore(snapshot, released_services=tuple(sorted(released)), tried_nodes=tried)]


def plan_late_copies(snapshot: Snapshot, generate_id: IdGenerator) -> Sequence[Change]:
    """In an active cluster, restore the copies that have been waiting for a node."""
    if not any(map(is_unplaced, snapshot.copies.values())):
        return ()
    nodes = [node for _, node in sorted(snapshot.nodes.items()) if is_schedulable(node)]
    return place_copies(snapshot, nodes, generate_id)[0]


def _find_enclosing_copy(snapshot: Snapshot, volume: Volume) -> VolumeCopy | None:
    """Return the restored copy of a directory that contained the pinned path on its old host."""
    assert snapshot.cluster_restore is not None
    hostname = snapshot.cluster_restore.old_hosts.get(volume.id)
    copies = (snapshot.copies.get(f"{path}{COPY_SEPARATOR}{hostname}") for path in list_parents(volume.id))
    return next((copy for copy in copies if copy and get_destination(copy) in snapshot.nodes), None)


def _is_free(snapshot: Snapshot, group: Sequence[Volume], node_id: Id) -> bool:
    return not any(find_copy_record(snapshot, volume.id, node_id) for volume in group)


def _plan_node_labels(snapshot: Snapshot, restore: ClusterRestore) -> Sequence[Change]:
    """Give each node the labels of the old node with its hostname, except those that it has set itself."""
    remaining, changes = dict(restore.node_labels), list[Change]()
    for _, node in sorted(snapshot.nodes.items()):
        if labels := remaining.pop(node.description.hostname, None):
            spec = replace(node.spec, labels={**labels, **node.spec.labels})
            changes.append(Put(object=replace(node, spec=spec), base=node.version))
    return [*changes, *update_restore(snapshot, node_labels=remaining)]


def _plan_service_jobs(snapshot: Snapshot, generate_id: IdGenerator) -> dict[str, VolumeRestore]:
    """Return one job, without targets, for all volumes of each service whose primary must load a dump."""
    jobs = {}
    for _, service in sorted(snapshot.services.items()):
        has_primary = service.extensions.stateful and service.extensions.primary is not None
        if has_primary and any(map(_is_dump, list_placed_volumes(snapshot, service))):
            job_id = generate_id()
            for name, backup in assign_recorded_backups(snapshot, service).backups.items():
                jobs[name] = VolumeRestore(
                    id=job_id, backup=backup, target="", service_name=service.spec.name
                )
    return jobs


def list_startable_groups(snapshot: Snapshot) -> list[list[Volume]]:
    """Return the volumes that await their restore, grouped by the tasks that use them together."""
    waiting = {
        name: volume
        for name, volume in snapshot.volumes.items()
        if volume.primary_node == PENDING_RESTORE_NODE
    }
    users, groups = VolumeUsers(snapshot), []
    while waiting:
        group = [waiting.pop(name) for name in users.find_colocated(min(waiting)) if name in waiting]
        if not any(volume.restore or explain_unrestored(snapshot, volume) for volume in group):
            groups.append(group)
    return groups


def explain_unrestored(snapshot: Snapshot, volume: Volume) -> str:
    """Return why a volume's pending restore cannot proceed without the user, or ""."""
    result = volume.restore_result
    if result is not None and result.error:
        is_too_large = result.code == "insufficient_disk_space"
        if not is_too_large or not _list_untried_nodes(snapshot, volume):
            return result.error
    if snapshot.nodes and not any(_is_free(snapshot, [volume], node_id) for node_id in snapshot.nodes):
        return "every node has another copy of it. Add a node"
    if not _is_dump(volume):
        return ""
    loaders = _find_loaders(snapshot, volume)
    if not loaders:
        return "its backup is a dump, and no service with replicas has a --restore-cmd to load it"
    if not any(can_run(snapshot, service, node) for service in loaders for node in snapshot.nodes.values()):
        return f"its backup is a dump, and no node can run service {loaders[0].spec.name} to load it"
    return ""


def _is_dump(volume: Volume) -> bool:
    return volume.backup is not None and volume.backup.is_dump


def _find_loaders(snapshot: Snapshot, volume: Volume) -> list[Service]:
    return [
        service
        for service in _find_services(snapshot, [volume])
        if get_restore_command(snapshot, service, volume.id) and replica_count(service.spec)
    ]


def _find_services(snapshot: Snapshot, volumes: Collection[Volume]) -> list[Service]:
    services = {
        service.id: service for volume in volumes for service in find_mounting_services(snapshot, volume.id)
    }
    return [service for _, service in sorted(services.items())]


def _iter_services_for_dump(snapshot: Snapshot, volume: Volume) -> Iterator[Id]:
    for loader in _find_loaders(snapshot, volume):
        for start in (loader, get_main_service(snapshot, loader)):
            for service in (start, *find_all_dependencies(snapshot, start).values()):
                yield service.id
                yield from find_sidecars(snapshot, service.id)
                if (job := get_pre_start_job(snapshot, service)) is not None:
                    yield job.id


# -- placement -----------------------------------------------------------------------------------------------
def _simulate_scheduling(snapshot: Snapshot) -> Mapping[str, Id]:
    """Return the node on which the scheduler would create each volume if it were new."""
    assert snapshot.cluster is not None
    volumes = snapshot.volumes
    for name, volume in snapshot.volumes.items():
        if volume.restore is not None:
            volumes = volumes.set(name, replace(volume, primary_node=volume.restore.target, restore=None))
        elif volume.primary_node not in snapshot.nodes:
            volumes = volumes.set(name, replace(volume, primary_node="", has_data=False))
    released = replace(snapshot, cluster=replace(snapshot.cluster, restore=None), volumes=volumes)
    return {
        change.object.id: change.object.primary_node
        for change in schedule_tasks(released, limit=_UNLIMITED, max_visits=_UNLIMITED).changes
        if isinstance(change, Put) and isinstance(change.object, Volume)
    }


def _choose_node(
    snapshot: Snapshot, group: Sequence[Volume], nodes: Sequence[Node], busy: Sequence[Id]
) -> Id:
    """Choose a node for volumes without a schedulable task, such as those of a stopped service."""
    for name in VolumeUsers(snapshot).find_colocated(group[0].id):
        if (other := snapshot.volumes.get(name)) is not None and other.primary_node in snapshot.nodes:
            return other.primary_node
    services = _find_services(snapshot, group)
    load = [*busy, *(volume.primary_node for volume in snapshot.volumes.values())]

    def rank(node: Node) -> tuple[int, int]:
        return sum(not can_run(snapshot, service, node) for service in services), load.count(node.id)

    return min(nodes, key=rank).id


def _list_untried_nodes(snapshot: Snapshot, volume: Volume) -> list[Node]:
    """Return the nodes that can run the volume's tasks, and that have not been its target."""
    restore = snapshot.cluster_restore
    names = VolumeUsers(snapshot).find_colocated(volume.id)
    group = [*filter(None, map(snapshot.volumes.get, names))]
    # A volume that already has its node decides for the others.
    if restore is None or any(
        other.primary_node in snapshot.nodes or other.id in restore.placements for other in group
    ):
        return []
    tried = {node_id for name in names for node_id in restore.tried_nodes.get(name, ())}
    services = _find_services(snapshot, group)
    return [
        node
        for node in list_target_nodes(snapshot, restore)
        if node.id not in tried
        and _is_free(snapshot, group, node.id)
        and all(can_run(snapshot, service, node) for service in services)
    ]


# -- images and results --------------------------------------------------------------------------------------
def list_images_to_load(snapshot: Snapshot, restore: ClusterRestore) -> list[str]:
    """Return the pending images. Those that only a rollback needs come last, and hold back no task."""
    current = list_current_images(snapshot)
    pending = restore.pending_images.keys() - restore.image_errors.keys()
    return sorted(pending, key=lambda reference: (reference not in current, reference))


def record_image(snapshot: Snapshot, reference: str, error: str) -> Sequence[Change]:
    restore = snapshot.cluster_restore
    if restore is None:
        return ()
    if error:
        return update_restore(
            snapshot, image_errors={**restore.image_errors, reference: error}, wait_reason=""
        )
    pending = {other: backup for other, backup in restore.pending_images.items() if other != reference}
    return update_restore(snapshot, pending_images=pending, wait_reason="")


def is_restore_finished(snapshot: Snapshot, restore: ClusterRestore) -> bool:
    return not (
        restore.holds_tasks
        or list_images_to_load(snapshot, restore)
        or any(unit.restore for unit in list_backup_units(snapshot))
        or list_startable_groups(snapshot)
        or place_copies(snapshot, list_target_nodes(snapshot, restore), str)[0]
    )


def has_restored_data(volume: Volume) -> bool:
    """Return True if a volume that is no longer pending has its data from a backup, not from a user."""
    if (result := volume.restore_result) is None:
        return False
    return not volume.primary_set_at or (not result.error and result.at > volume.primary_set_at)


def find_mixed_ages(snapshot: Snapshot, restore: ClusterRestore) -> list[list[str]]:
    """Return the groups of restored volumes that tasks use together, but that are from different runs."""
    restored = {
        name: volume
        for name, volume in snapshot.volumes.items()
        if name in restore.volumes and volume.primary_node in snapshot.nodes and has_restored_data(volume)
    }
    users, groups = VolumeUsers(snapshot), []
    while restored:
        group = [restored.pop(name) for name in users.find_colocated(min(restored)) if name in restored]
        times = [restore.volumes[volume.id] for volume in group]
        is_older = {
            volume.skipped_backup is not None or (volume.backup is not None and at < volume.backup.at)
            for volume, at in zip(group, times, strict=True)
        }
        if len(is_older) > 1 or max(times) - min(times) > MAX_AGE_GAP:
            groups.append([volume.id for volume in group])
    return groups


def find_unplaced_services(snapshot: Snapshot) -> dict[str, str]:
    """Return the services that have a task that no node can run, or that wait for such a service."""
    # The scheduler may not have seen the latest changes yet.
    changes = tuple(schedule_tasks(snapshot, limit=_UNLIMITED, max_visits=_UNLIMITED).changes)
    snapshot, _ = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=0, changes=changes))
    unplaced = {}
    for service in snapshot.services.values():
        tasks = snapshot.tasks_of(get_main_service(snapshot, service).id).values()
        if errors := [task.status.err for task in tasks if task.is_desired and is_task_unschedulable(task)]:
            unplaced[service.spec.name] = min(errors)
        elif should_release_resources(snapshot, service):
            unplaced[service.spec.name] = get_wait_reason(snapshot, service)
    return dict(sorted(unplaced.items()))


def list_hostnames(snapshot: Snapshot) -> list[str]:
    routes = (route for service in snapshot.services.values() for route in get_allocated_routes(service))
    return sorted({get_console_hostname(snapshot), *(route.host for route in routes)} - {"", "*"})


def list_ingress_addresses(snapshot: Snapshot) -> list[str]:
    """Return the addresses for the DNS records. A node's address in a WireGuard mesh is private."""
    configured = parse_web_addresses(snapshot.settings)
    candidates = filter(None, map(list_public_addresses, list_ingress_nodes(snapshot)))
    return [*configured] or sorted(next(filter(is_public_address, hosts), hosts[0]) for hosts in candidates)
