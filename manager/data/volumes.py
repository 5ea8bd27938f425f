"""The volumes that pin a task to their primary node, and the state of their records. Pure.

A record (`shoal_common.api.objects.Volume`) follows one copy of a volume or host path through moves, backups
and restores. `manager.data.mounts` says what a mount asks for, and `manager.data.pins` which replicas use
that copy.
"""

import posixpath
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache

from msgspec.structs import replace

from manager.data.claims import get_anonymous_owner, is_automatic
from manager.data.copies import has_started, is_copy_on
from manager.data.mount_index import MountIndex, list_task_slots
from manager.data.mounts import (
    NEVER,
    Copies,
    DataMount,
    Reason,
    Storage,
    describe_data,
    find_path_record,
    get_sticky_label,
    get_sticky_paths,
    is_occupied,
    is_sticky_by_default,
)
from manager.data.pins import (
    find_own_node,
    is_carrying,
    is_draining_volumes,
    is_needed,
    iter_staying_claims,
    list_recorded_paths,
    uses_primary_copy,
)
from manager.data.replicas import (
    get_anonymous_volumes,
    get_replica_mounts,
    keeps_anonymous_volumes,
)
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import find_main_service, find_sidecars, has_sidecar_in_slot
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.changes import Change, Put, Remove
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Template, Volume
from shoal_common.api.services.canaries import is_canary_enabled
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import Mode, Mount, replica_count, service_mode
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL, is_file_volume
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY
from shoal_common.api.storage.databases import list_database_mounts, list_server_mounts
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume
from shoal_common.api.storage.volumes import (
    TASK_ENDED_BEFORE_RECOVERY,
    TASK_RECORD_LOST,
    MoveResult,
    StaleCopy,
)


# -- task pinning --------------------------------------------------------------------------------------------
def may_be_pinned(snapshot: Snapshot, template: Template, service_id: Id) -> bool:
    """Return True if any task of the template could be pinned. This cheap check rules out most templates."""
    if get_sticky_paths(snapshot, template, service_id) or keeps_anonymous_volumes(
        snapshot, template, service_id
    ):
        return True
    if snapshot.volumes and (list_recorded_paths(snapshot, template) or _list_templated_paths(template)):
        return True
    mounts = list(_local_mounts(template))
    if not mounts:
        return False
    return (
        bool(snapshot.volumes)
        or is_sticky_by_default(snapshot)
        or any(get_sticky_label(mount) == "true" for mount in mounts)
    )


def may_be_fenced(snapshot: Snapshot, template: Template) -> bool:
    """Return True if the template mounts a restored copy, or a host path that may be stale or empty."""
    if snapshot.copies and any(_local_mounts(template)):
        return True
    paths = filter(None, map(get_host_path, template.spec.container.mounts))
    return any(
        "{{" in path or path in snapshot.indexes.name_claims or find_path_record(snapshot, path)
        for path in paths
    )


def has_local_volumes(template: Template) -> bool:
    """Return True if the template's tasks store data in node-local volumes.

    Mounts labeled as not sticky, such as caches, are ignored.
    """
    return any(_pinnable_mounts(template))


def get_pinned_volumes(snapshot: Snapshot, task: Task) -> tuple[str, ...]:
    """Return the names of the volumes that pin the task."""
    return get_slot_pinned_volumes(snapshot, snapshot.template_of(task), task.service_id, task.slot)


def get_pinned_volumes_with_sidecars(snapshot: Snapshot, task: Task) -> tuple[str, ...]:
    """Return the volumes that constrain the task's placement: its own and those of its sidecars."""
    names = dict.fromkeys(get_pinned_volumes(snapshot, task))
    for service_id in find_sidecars(snapshot, task.service_id):
        names |= dict.fromkeys(
            _get_sidecar_volumes(snapshot, task.service_id, service_id, task.slot, get_slot_pinned_volumes)
        )
    return tuple(names)


def _get_sidecar_volumes(
    snapshot: Snapshot,
    main_id: Id,
    sidecar_id: Id,
    slot: int,
    get_names: Callable[[Snapshot, Template, Id, int], tuple[str, ...]],
) -> tuple[str, ...]:
    """Return the sidecar's volumes that belong with a slot of its main service.

    A slot without the sidecar keeps its own volumes for a later scale-up, but not those that all slots share.
    """
    template = snapshot.templates[sidecar_id, snapshot.services[sidecar_id].template_version]
    names = get_names(snapshot, template, sidecar_id, slot)
    if not names or has_sidecar_in_slot(snapshot, main_id, sidecar_id, slot):
        return names
    shared = get_names(snapshot, template, sidecar_id, 1)
    return tuple(name for name in names if name not in shared)


def get_slot_pinned_volumes(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int
) -> tuple[str, ...]:
    """Return the names of the volumes that pin a slot's tasks. Empty for global services (slot 0)."""
    return _list_names(snapshot, template, service_id, slot, lambda _: False)


def get_requested_pins(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> tuple[str, ...]:
    """Return the slot's pinned volumes that a user has asked for, as by a label or by replicating them."""
    if not slot:
        return ()
    names = (
        data.name
        for data in describe_data(snapshot, template, service_id, slot)
        if data.reason is not Reason.STICKY_PATH and not data.declines
        if data.copies is Copies.CLUSTER or (data.volume is not None and _is_requested(data.volume))
        if uses_primary_copy(snapshot, template, service_id, slot, data)
    )
    return (*dict.fromkeys((*names, *get_sticky_paths(snapshot, template, service_id))),)


def _is_requested(volume: Volume) -> bool:
    return not is_automatic(volume) or volume.replica is not None


def get_slot_paths(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> Sequence[str]:
    """Return the host paths that pin a slot: those that its service lists, and those of its database."""
    if not slot:
        return get_sticky_paths(snapshot, template, service_id)
    return [*filter(is_host_path, get_slot_pinned_volumes(snapshot, template, service_id, slot))]


def _list_names(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int, also: Callable[[DataMount], bool]
) -> tuple[str, ...]:
    """Return the volumes whose primary copy the slot uses or that meet the condition, and then such paths."""
    if not slot:
        return ()
    names, paths = [], [*get_sticky_paths(snapshot, template, service_id)]
    for data in describe_data(snapshot, template, service_id, slot):
        if data.storage is Storage.VOLUME:
            if also(data) or uses_primary_copy(snapshot, template, service_id, slot, data):
                names.append(data.name)
        elif data.is_database and data.reason is not Reason.STICKY_PATH:
            paths += [data.name] * uses_primary_copy(snapshot, template, service_id, slot, data)
    return (*dict.fromkeys((*names, *paths)),)


def _list_templated_paths(template: Template) -> list[Mount]:
    """Return the mounts of a database's host paths that contain a template, as in `/srv/db{{.Task.Slot}}`."""
    container = template.spec.container
    mounts = [mount for mount in container.mounts if "{{" in get_host_path(mount)]
    return [mount for mount in mounts if mount in list_server_mounts(container)]


def filter_sticky_volumes(snapshot: Snapshot, names: Iterable[str]) -> tuple[str, ...]:
    """Return the given volumes that have a record, or that would pin a service once it has tasks."""
    pinned_names = set[str]()
    for service in snapshot.services.values():
        template = snapshot.templates.get((service.id, service.template_version))
        if template is not None and service_mode(service.spec) not in (Mode.GLOBAL, Mode.GLOBAL_JOB):
            pinned_names.update(get_slot_pinned_volumes(snapshot, template, service.id, 1))
    return tuple(name for name in names if name in snapshot.volumes or name in pinned_names)


def is_slot_pinned(snapshot: Snapshot, service: Service, slot: int) -> bool:
    """Return True if a volume pins the slot's tasks to a node."""
    template = snapshot.templates.get((service.id, service.template_version))
    if template is None or not may_be_pinned(snapshot, template, service.id):
        return False
    return bool(get_slot_pinned_volumes(snapshot, template, service.id, slot))


def stays_with_data(snapshot: Snapshot, service: Service, slot: int) -> bool:
    """Return True if the slot is pinned to a primary copy, or to a copy of its own."""
    return is_slot_pinned(snapshot, service, slot) or bool(find_own_node(snapshot, service, slot))


def has_one_writer(snapshot: Snapshot, service: Service, slot: int) -> bool:
    """Return True if the slot's tasks must never run concurrently, whether or not they can change nodes."""
    template = snapshot.templates.get((service.id, service.template_version))
    return bool(list_database_mounts(service.spec)) or (
        template is not None
        and may_be_pinned(snapshot, template, service.id)
        and bool(get_requested_pins(snapshot, template, service.id, slot))
    )


def list_exclusive_volumes(snapshot: Snapshot, service: Service) -> tuple[str, ...]:
    """Return the data to which two tasks of the first replica must never write. It need not be stored yet."""
    names = get_requested_pins(snapshot, build_task_template(service.spec, service.extensions), service.id, 1)
    mounts = list_database_mounts(service.spec)
    return (*names, *(mount.source for mount in mounts))


def get_image_volumes(snapshot: Snapshot, template: Template, slot: Slot) -> dict[str, str]:
    """Return the replica's known volumes that an image's VOLUME instruction created, by mount target."""
    mounted = {posixpath.normpath(mount.target) for mount in template.spec.container.mounts}
    volumes = get_anonymous_volumes(snapshot, template, slot)
    return {target: name for target, name in volumes.items() if target not in mounted}


def predates_image_volumes(snapshot: Snapshot, task: Task) -> bool:
    """Return True if a running task mounts none of its slot's volumes, because only another image has any."""
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    if service is None or task.state is not TaskState.RUNNING or task.status.anonymous_volumes:
        return False
    if template.spec.container.image == service.spec.task_template.container.image:
        return False
    image_volumes = get_image_volumes(snapshot, template, slot_of(task)).values()
    return {*get_pinned_volumes(snapshot, task)} <= {*image_volumes}


def find_canary_conflict(snapshot: Snapshot, service: Service) -> str:
    """Return a volume that the service's canaries would share with its other tasks, or an empty string."""
    if not is_canary_enabled(service.extensions.update_canary):
        return ""
    volumes = list_exclusive_volumes(snapshot, service)
    if service.spec.mode.global_ is not None:
        nodes = sorted({task.node_id for task in snapshot.tasks_of(service.id).values() if task.is_desired})
        volumes += tuple(
            name for node_id in nodes for name in get_global_replica_volumes(snapshot, service, node_id)
        )
    return next(iter(volumes), "")


def get_global_replica_volumes(snapshot: Snapshot, service: Service, node_id: Id) -> tuple[str, ...]:
    """Return the anonymous volumes, except caches, that a global service's next task on the node inherits.

    They have no primary node but, like sticky volumes, must not have two writers.
    """
    template, slot = snapshot.templates.get((service.id, service.template_version)), (service.id, 0, node_id)
    if template is None or not (names := get_anonymous_volumes(snapshot, template, slot).values()):
        return ()
    mounts = get_replica_mounts(snapshot, template, slot)
    return tuple(
        mount.source for mount in mounts if mount.source in names and get_sticky_label(mount) != "false"
    )


def is_bound_to_primary(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task can run only on the primary node of its volumes."""
    for name in get_pinned_volumes(snapshot, task):
        volume = snapshot.volumes.get(name)
        if volume is not None and has_fixed_primary(snapshot, volume):
            return True
    return False


def has_fixed_primary(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if the volume's primary node holds data, or has been assigned a task that may have written
    some.

    Until then the primary is tentative: if that node rejects every task, another node can be chosen.
    """
    return volume.has_data or bool(volume.primary_node and find_possible_writers(snapshot, volume))


def _is_abandoned(snapshot: Snapshot, name: str, task: Task) -> bool:
    """Return True if the task is left over from a copy that the volume's record has given up."""
    volume, node = snapshot.volumes.get(name), snapshot.nodes.get(task.node_id)
    if volume is None or volume.primary_node:
        return False
    return task.desired_state is TaskState.REMOVE or (
        node is not None and has_stale_copy(snapshot, volume, node)
    )


def list_needed_data(snapshot: Snapshot, node_ids: Collection[Id]) -> list[str]:
    """Return the volumes and host paths of which these nodes have a copy that tasks would wait for."""
    return sorted(
        volume.id
        for volume in snapshot.volumes.values()
        if (
            volume.primary_node in node_ids
            and has_fixed_primary(snapshot, volume)
            and is_awaited(snapshot, volume)
        )
        or (
            is_automatic(volume)
            and any(claim.node_id in node_ids for claim in iter_staying_claims(snapshot, volume))
        )
    )


def is_awaited(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if an existing replica stays with the primary copy.

    A stopped service has its first replica, and so does a job, whose next run would wait for the copy.
    """
    if is_automatic(volume):
        return is_needed(snapshot, volume)
    return any(claim.node_id == PRIMARY_COPY for claim in iter_staying_claims(snapshot, volume)) or any(
        service_mode(service.spec) in (Mode.REPLICATED, Mode.REPLICATED_JOB)
        and RUN_OF not in service.spec.labels
        and any(
            (slot == 1 or is_occupied(snapshot, service.id, slot))
            for slot in _iter_mounting_slots(snapshot, service, volume.id)
        )
        for service in find_mounting_services(snapshot, volume.id)
    )


def find_possible_writers(snapshot: Snapshot, volume: Volume) -> tuple[Id, ...]:
    """Return the tasks assigned to the primary, except those known to have terminated without a container."""
    writers = []
    for task_id in volume.placed_tasks:
        task = snapshot.tasks.get(task_id)
        # A task that was already deleted from the store may have written data.
        if task is None or not task.state.is_terminal or task.status.container is not None:
            writers.append(task_id)
    return tuple(writers)


def forget_unstarted_tasks(snapshot: Snapshot, changes: Sequence[Change]) -> Iterator[Put]:
    """Update the volumes of tasks that the changes delete, and that never had a container.

    Once deleted, they would count as writers, and tie an empty volume to their node.
    """
    removed = {change.id for change in changes if isinstance(change, Remove) and change.kind is Kind.TASK}
    # An orphaned task may have started without its node reporting it.
    removed = {task_id for task_id in removed if snapshot.tasks[task_id].state is not TaskState.ORPHANED}
    names = {name for task_id in removed for name in get_pinned_volumes(snapshot, snapshot.tasks[task_id])}
    # A change set that modifies a volume twice is rejected.
    names -= {change.object.id for change in changes if isinstance(change, Put)}
    for volume in filter(None, map(snapshot.volumes.get, sorted(names))):
        unstarted = removed.intersection(volume.placed_tasks).difference(
            find_possible_writers(snapshot, volume)
        )
        if unstarted:
            placed = tuple(task_id for task_id in volume.placed_tasks if task_id not in unstarted)
            yield Put(object=replace(volume, placed_tasks=placed), base=volume.version)


def _local_mounts(template: Template) -> Iterator[Mount]:
    return filter(is_local_volume, template.spec.container.mounts)


def _pinnable_mounts(template: Template) -> Iterator[Mount]:
    """Return the local volume mounts that are not labeled as non-sticky."""
    return (mount for mount in _local_mounts(template) if get_sticky_label(mount) != "false")


# -- replicas and stale copies -------------------------------------------------------------------------------
def has_stale_copy(snapshot: Snapshot, volume: Volume, node: Node) -> bool:
    """Return True if the node holds a stale copy of the volume, which no task may mount."""
    return any(is_copy_on(snapshot, copy, node) for copy in volume.stale_copies)


def has_replica_on(snapshot: Snapshot, name: str, node_id: Id) -> bool:
    """Return True if the node holds the volume replica, or is assigned to receive it."""
    volume = snapshot.volumes.get(name)
    return (
        volume is not None
        and volume.replica is not None
        and bool(node_id)
        and volume.replica.node_id == node_id
    )


def is_primary_available(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if the volume's primary node is ready and has the data."""
    primary = snapshot.nodes.get(volume.primary_node)
    return primary is not None and primary.status.state is NodeState.READY and not volume.missing_since


def may_be_last_copy(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if the volume replica may be the only remaining copy. Only a user may then remove it."""
    return (
        volume.replica is not None and bool(volume.replica.at) and not is_primary_available(snapshot, volume)
    )


def should_retain_record(volume: Volume) -> bool:
    """Return True if the volume has a primary node, a stale copy, or a move or restore in progress."""
    return (
        bool(volume.primary_node or volume.stale_copies)
        or volume.move is not None
        or volume.restore is not None
    )


def has_copy_on(snapshot: Snapshot, name: str, node_id: Id) -> bool:
    """Return True if the node holds any known copy of the volume: primary, replica or stale."""
    volume, node = snapshot.volumes.get(name), snapshot.nodes.get(node_id)
    if volume is None or node is None:
        return False
    is_primary = volume.primary_node == node_id and volume.has_data
    return is_primary or has_replica_on(snapshot, name, node_id) or has_stale_copy(snapshot, volume, node)


def get_stale_cutoff(snapshot: Snapshot, volume: Volume, node: Node) -> int:
    """Return when the node's copy was last declared non-authoritative (wall clock, nanoseconds).

    Data written on the node before that time is stale. Later writes are divergent data, unless the node holds
    the volume replica.
    """
    if has_replica_on(snapshot, volume.id, node.id):
        return NEVER
    cutoffs = [copy.divergence_cutoff for copy in volume.stale_copies if is_copy_on(snapshot, copy, node)]
    return max((volume.primary_set_at or volume.created_at, *cutoffs))


def format_node_name(snapshot: Snapshot, node_id: Id) -> str:
    """Return the node's display name, or its ID if it was removed."""
    node = snapshot.nodes.get(node_id)
    return node_id if node is None else node.called


def without_replica_on(volume: Volume, node_id: Id) -> Volume:
    """Return the volume without its replica on this node, which a move or restore is about to overwrite.

    Do not call this any earlier, because the node may turn out to be unable to receive the data.
    """
    has_replica = volume.replica is not None and volume.replica.node_id == node_id
    return without_replica(volume) if has_replica else volume


def without_replica(volume: Volume, *, until: int = 0) -> Volume:
    """Return the volume with its replica demoted to a stale copy.

    `until` is when the node deletes the copy (wall clock, nanoseconds), or 0 to leave that to a user. The
    next replica may be placed on a different node.
    """
    replica = volume.replica
    if replica is None or not replica.node_id:
        return volume
    others = tuple(copy for copy in volume.stale_copies if copy.node_id != replica.node_id)
    # A replica that never completed a sync is useless, and has not replaced an older stale copy on its node.
    stale_copy = StaleCopy(
        node_id=replica.node_id, hostname=replica.hostname, until=until if replica.at else 1
    )
    # Until the node passes the preflight check, which records the size, any files there belong to a user.
    if replica.at or (replica.size and others == volume.stale_copies):
        stale_copies = (*others, stale_copy)
    else:
        stale_copies = volume.stale_copies
    unassigned = replace(
        replica,
        node_id="",
        hostname="",
        at=0,
        sync_duration=0,
        freeze_duration=0,
        size=0,
        done=0,
        attempted_at=0,
    )
    return replace(volume, stale_copies=stale_copies, replica=unassigned)


# -- moves and restores --------------------------------------------------------------------------------------
def is_volume_blocked(volume: Volume | None) -> bool:
    """Return True if no task may use the volume, because its primary node or its data is about to change."""
    return volume is not None and volume.is_blocked


def is_awaiting_volume_move(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task must wait to leave its draining node together with its volumes."""
    node = snapshot.nodes.get(task.node_id)
    if node is None or not is_draining_volumes(node):
        return bool(list_carried_with(snapshot, task))
    if get_movable_volumes(snapshot, task):
        return True
    for service_id in find_sidecars(snapshot, task.service_id):
        # A sidecar may have no task in this slot. Nothing will then move, unless it has left data here.
        is_running_here = any(
            other.node_id == node.id and not other.state.is_terminal
            for other in snapshot.tasks_of_slot(service_id, task.slot)
        )
        for name in _get_sidecar_volumes(
            snapshot, task.service_id, service_id, task.slot, get_slot_movable_volumes
        ):
            volume = snapshot.volumes.get(name)
            if is_running_here or (volume is not None and volume.has_data and volume.primary_node == node.id):
                return True
    return False


def list_carried_with(snapshot: Snapshot, task: Task) -> list[Volume]:
    """Return the volumes of the task and its sidecars that the drain of its node has yet to carry."""
    node = snapshot.nodes.get(task.node_id)
    if node is None or not node.carried:
        return []
    names = (name for name in get_pinned_volumes_with_sidecars(snapshot, task) if is_carrying(node, name))
    return [
        volume for volume in map(snapshot.volumes.get, names) if volume and volume.primary_node == node.id
    ]


def list_switching_tasks(snapshot: Snapshot, node: Node) -> list[Task]:
    """Return the tasks that a move has stopped on a drained node, which must stay up for the final pass."""
    if node.spec.availability is not Availability.DRAIN:
        return []
    users, last = VolumeUsers(snapshot), dict[Slot, Task]()
    for volume in snapshot.volumes.values():
        if volume.primary_node == node.id and volume.move is not None and volume.is_blocked:
            tasks = (task for task in users.find_tasks(volume.id) if task.node_id == node.id)
            for task in sorted(tasks, key=lambda task: (has_started(task), task.created_at, task.id)):
                last[slot_of(task)] = task
    return [*last.values()]


def get_movable_volumes(snapshot: Snapshot, task: Task) -> tuple[str, ...]:
    """Return the volumes that move with the task, whether or not they currently pin it."""
    return get_slot_movable_volumes(snapshot, snapshot.template_of(task), task.service_id, task.slot)


def get_slot_movable_volumes(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int
) -> tuple[str, ...]:
    return _list_names(snapshot, template, service_id, slot, _awaits_record)


def _awaits_record(data: DataMount) -> bool:
    """Return True for a volume that would pin the slot once a command such as a move gives it a record."""
    is_named = bool(data.name) and "{{" not in data.name
    is_cache = data.reason is Reason.SCRATCH or get_sticky_label(data.mount) == "false"
    return data.volume is None and is_named and not is_cache


# -- volume users --------------------------------------------------------------------------------------------
class VolumeUsers:
    """Finds the tasks that mount a volume. A lookup reads only the services that may mount it."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._candidates = MountIndex.of(snapshot).candidates
        self._colocated: dict[str, tuple[str, ...]] = {}
        self._suspect_task_ids: set[Id] | None = None
        """Tasks that had exited before the cluster was recovered. Computed lazily."""

    def find_tasks(self, name: str) -> Iterator[Task]:
        """Yield the non-global tasks that mount the volume, including terminal tasks."""
        snapshot = self._snapshot
        for (service_id, version), slot in sorted(self._candidates.get(name, ())):
            template = snapshot.templates[service_id, version]
            tasks = (
                snapshot.tasks_of(service_id).values()
                if slot is None
                else snapshot.tasks_of_slot(service_id, slot)
            )
            for task in tasks:
                if task.template_version != version:
                    continue
                if name in get_slot_movable_volumes(snapshot, template, service_id, task.slot):
                    yield task

    def find_suspect_tasks(self, volume: Volume) -> Sequence[Task]:
        """Return the tasks that a recovered cluster wrongly assumed to be running on the volume's primary
        node.

        These tasks had already exited, so the volume may have moved after the recovered state was written.
        """
        if self._suspect_task_ids is None:
            self._suspect_task_ids = set(self._find_exited_before_recovery())
        if not self._suspect_task_ids:  # common case; avoids a lookup for each of thousands of volumes
            return ()
        return [
            task
            for task in self.find_tasks(volume.id)
            if task.id in self._suspect_task_ids and task.node_id == volume.primary_node
        ]

    def _find_exited_before_recovery(self) -> Iterator[Id]:
        if not self._snapshot.recovered_at:
            return
        for task in self._snapshot.tasks.values():
            if (
                task.status.err in (TASK_RECORD_LOST, TASK_ENDED_BEFORE_RECOVERY)
                and task.desired_state < TaskState.REMOVE
            ):
                yield task.id

    def find_data_nodes(self, name: str) -> Mapping[Id, Task]:
        """Return the nodes that hold the volume's data, each mapped to a task that used it there.

        These are the nodes of non-terminal tasks or, if there are none, the node of the most recent task.
        """
        running: dict[Id, Task] = {}
        terminated: list[Task] = []
        for task in self.find_tasks(name):
            if _is_abandoned(self._snapshot, name, task):
                continue
            if task.node_id and not task.state.is_terminal:
                running[task.node_id] = task
            elif task.node_id and task.status.container is not None:
                terminated.append(task)
        # The newest data wins. Nodes that ran only earlier tasks hold stale copies.
        if running or not terminated:
            return running
        last = max(terminated, key=lambda task: (task.created_at, task.id))
        return {last.node_id: last}

    def build_record(self, name: str, task: Task) -> Volume:
        """Return a volume's first record, on the node of a task from `find_data_nodes`.

        The node has data only if a container has mounted the volume there.
        """
        has_data = any(
            other.node_id == task.node_id and other.status.container is not None
            for other in self.find_tasks(name)
        )
        return Volume(
            id=name,
            primary_node=task.node_id,
            hostname=self._snapshot.hostname_of(task.node_id),
            has_data=has_data,
            placed_tasks=() if has_data else (task.id,),
        )

    def find_colocated(self, name: str) -> tuple[str, ...]:
        """Return the volume and all volumes that must be on the same node, because a slot mounts them
        together.
        """
        if name in self._colocated:
            return self._colocated[name]
        # Colocation is transitive: if one service mounts A and B, and another B and C, all three stay
        # together.
        colocated, pending = {name}, [name]
        slot_volumes = cache(self._get_slot_volumes)
        while pending:
            volume = pending.pop()
            for service_id, slot in self._iter_candidate_slots(volume):
                if volume in (names := slot_volumes(service_id, slot)):
                    pending += names - colocated
                    colocated |= names
        self._colocated |= dict.fromkeys(colocated, tuple(sorted(colocated)))
        return self._colocated[name]

    def _iter_candidate_slots(self, name: str) -> Iterator[tuple[Id, int]]:
        """Yield the slots in which a task or its sidecar may mount the volume from now on."""
        snapshot = self._snapshot
        for key, slot in self._candidates.get(name, ()):
            service = snapshot.services.get(key[0])
            if service is None or service.template_version != key[1]:
                continue
            for user in filter(None, (service, find_main_service(snapshot, snapshot.templates[key]))):
                if slot is None:
                    yield from ((user.id, number) for number in list_task_slots(snapshot, user.id))
                elif snapshot.tasks_of_slot(user.id, slot) or (slot == 1 and not snapshot.tasks_of(user.id)):
                    yield user.id, slot

    def _get_slot_volumes(self, service_id: Id, slot: int) -> set[str]:
        """Return a slot's volume names, including those of its sidecars, which run on the same node."""
        snapshot, service = self._snapshot, self._snapshot.services[service_id]
        template, mode = snapshot.templates.get((service_id, service.template_version)), service.spec.mode
        # A pre-start job mounts the volumes of its service, but outlives a change to them.
        if template is None or service.hook_run is not None or not (mode.replicated or mode.replicated_job):
            return set()
        names = {*get_slot_movable_volumes(snapshot, template, service_id, slot)}
        for sidecar_id in find_sidecars(snapshot, service_id):
            names.update(
                _get_sidecar_volumes(snapshot, service_id, sidecar_id, slot, get_slot_movable_volumes)
            )
        return names


def with_current_template(snapshot: Snapshot, task: Task) -> Task:
    """Return the task with its service's current template, which its replacement would use.

    Some updates, such as removing a constraint, do not replace tasks, so a task's template can be outdated.
    """
    service = snapshot.services.get(task.service_id)
    if service is None or (service.id, service.template_version) not in snapshot.templates:
        return task
    return replace(task, template_version=service.template_version)


def get_dump_volume(snapshot: Snapshot, task: Task) -> str:
    return get_slot_dump_volume(snapshot, snapshot.template_of(task), task.service_id, task.slot)


def get_slot_dump_volume(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> str:
    """Return the volume that the slot's backup and restore commands apply to, or "". It is the first one.

    A dump cannot stand for a tree of project files that the task mounts only part of: the rest would have no
    backup, and a restore would empty it.
    """
    mounts = template.spec.container.mounts
    for name in get_slot_movable_volumes(snapshot, template, service_id, slot):
        own = [mount for mount in mounts if mount.source == name and DIRECTORY_LABEL in mount.labels]
        if not own or not all(mount.volume_options and mount.volume_options.subpath for mount in own):
            return name
        if not is_file_volume(name) and not all(mount.read_only for mount in own):
            break  # the database may be here, so the dump cannot stand for a later volume either
    return ""


def find_dump_tasks(snapshot: Snapshot, name: str) -> Iterator[tuple[Task, Service]]:
    """Yield (task, service) for the tasks whose backup and restore commands apply to this volume."""
    for task in VolumeUsers(snapshot).find_tasks(name):
        service = snapshot.services.get(task.service_id)
        if service is not None and get_dump_volume(snapshot, with_current_template(snapshot, task)) == name:
            yield task, service


def service_mounts_volume(snapshot: Snapshot, service: Service, name: str) -> bool:
    """Return True if the volume moves with the service's tasks, even if the service currently has none."""
    return next(_iter_mounting_slots(snapshot, service, name), None) is not None


def find_mounting_services(snapshot: Snapshot, name: str) -> list[Service]:
    """Return the services for which `service_mounts_volume` holds, sorted by ID, without visiting others."""
    index = MountIndex.of(snapshot)
    # The index lacks slots without tasks. Their volumes are named after the first slot's, or the replica.
    names = (name, name.rpartition(".")[0])
    ids = {*index.named_by_slot, *(key[0] for each in names for key, _ in index.candidates.get(each, ()))}
    owners = [name[: replica.start()] for replica in re.finditer(r"\.\d+_", name)]
    if (owner := get_anonymous_owner(snapshot, name)) is not None:
        owners.append(owner.service_name)
    ids.update(item.id for each in owners if (item := snapshot.get_by_name(Kind.SERVICE, each)))
    services = filter(None, map(snapshot.services.get, sorted(ids)))
    return [service for service in services if service_mounts_volume(snapshot, service, name)]


def service_needs_volume(snapshot: Snapshot, service: Service, name: str) -> bool:
    """Return True if the service keeps a task running with the volume, unlike a job or a removed replica."""
    if service.job_status is not None:
        return False
    is_replicated = service_mode(service.spec) is Mode.REPLICATED
    return any(
        not is_replicated or 0 < slot <= replica_count(service.spec)
        for slot in _iter_mounting_slots(snapshot, service, name)
    )


def _iter_mounting_slots(snapshot: Snapshot, service: Service, name: str) -> Iterator[int]:
    template = snapshot.templates.get((service.id, service.template_version))
    if template is None:
        return
    # If the name is templated with the slot number, that number is among these.
    slots = {1, *map(int, re.findall(r"\d{1,9}", name))}
    if (owner := get_anonymous_owner(snapshot, name)) is not None:
        slots.add(owner.slot)
    yield from (
        slot for slot in slots if name in get_slot_movable_volumes(snapshot, template, service.id, slot)
    )


# -- updates -------------------------------------------------------------------------------------------------


def abort_move(volume: Volume, reason: str, *, at: int = 0) -> Volume:
    """Return the volume after a failed move, with the target's partial copy marked for removal."""
    move = volume.move
    if move is None:
        return volume
    stale_copies = []
    for copy in volume.stale_copies:
        is_incomplete = bool(move.started_at) and copy.node_id == move.target and bool(copy.until)
        # Avoid 1, which means user-requested removal: until the primary responds, this may be the only copy.
        stale_copies.append(replace(copy, until=max(at, 2)) if is_incomplete else copy)
    result = MoveResult(id=move.id, error=reason, at=at)
    return replace(volume, stale_copies=tuple(stale_copies), move=None, last_move=result)
