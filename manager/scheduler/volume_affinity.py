"""Node affinity for tasks with sticky volumes, and primary node assignment. No I/O.

A volume's primary node is set in the same change set that assigns its first task, so it can never have two.
Later assignments are conditional on the volume's version: if the primary node changes concurrently, the whole
change set is rejected.

Tasks are pinned to the primary node as soon as it may hold data (see `manager.data.volumes`).
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from manager.data.claims import record_owner
from manager.data.copies import find_claim
from manager.data.copy_records import explain_restore_wait, find_copy_record, find_restored_node
from manager.data.file_deliveries import is_awaiting_files
from manager.data.host_directories import find_stranded_directory, list_filled_directories
from manager.data.mounts import Copies, DataMount, describe_task_data
from manager.data.needs import has_mounts
from manager.data.pins import (
    describe_slot_data,
    find_borrowed_node,
    find_moved_node,
    find_own_copies,
    find_successor,
    list_fences,
)
from manager.data.replicas import get_project_id, has_replica_volumes, keeps_anonymous_volumes
from manager.data.stateful_volumes import map_replica_volumes
from manager.data.volumes import (
    VolumeUsers,
    find_possible_writers,
    format_node_name,
    get_pinned_volumes,
    get_pinned_volumes_with_sidecars,
    has_fixed_primary,
    is_volume_blocked,
    predates_image_volumes,
)
from manager.queries.availability.identity import is_on_down_node
from manager.queries.availability.update_order import may_overlap
from manager.store.indexes import slot_of
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Expect, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task, Volume
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import RestorePhase
from shoal_common.text.suggestion import Suggestion


class VolumeAffinity(Struct, frozen=True, kw_only=True, gc=False):
    """Placement restrictions that a task's sticky volumes impose."""

    volumes: tuple[str, ...] = ()
    """Names of the task's sticky volumes."""
    pinned_volume: Volume | None = None
    """The volume that pins the task to its primary node. If None, the task's node becomes the primary."""
    planned_node: Id = ""
    """The preferred node: where the replica's copy has moved, or where its new volumes are meant to be."""
    fenced: frozenset[Id] = frozenset()
    """Nodes with a stale or unfinished copy that must not be mounted."""
    avoided: frozenset[Id] = frozenset()
    """Nodes that hold the volumes of a stateful service's other replicas, which may not be running yet."""
    unschedulable_reason: str = ""
    """The task's error if no node is left, where the filters' counts would mislead."""
    is_split: bool = False
    """True if the task is blocked because its volumes are on different nodes."""
    is_routine_wait: bool = False
    """True if `blocked_reason` is a normal step that ends without intervention."""
    blocked_reason: str = ""
    """Why the task cannot currently start on any node, or ""."""
    suspect_volume: Volume | None = None
    """A volume that may have moved after the state used for a forced recovery was saved."""


NO_AFFINITY = VolumeAffinity()


_UNAVAILABLE_REASONS = {Availability.DRAIN: "is drained", Availability.PAUSE: "is paused"}


class VolumeAffinityResolver:
    """Tracks volumes' primary nodes during a scheduling pass, including those assigned by the pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._volumes: dict[str, Volume | None] = {}
        self._touched: dict[str, None] = {}
        """Volumes used by tasks assigned in this pass."""
        self._copies: dict[Id, int] = {}
        """The versions of the copies' records, whose restores must not miss a task of this pass."""
        self._fencing: dict[str, Volume] = {}
        """The records that the assignments of this pass depend on, although they pin none of the tasks."""
        self._owners: dict[str, list[Put]] = {}
        self._cached_users: VolumeUsers | None = None
        self._replica_volumes: dict[Id, Mapping[str, int]] = {}
        self._sidecar_volume_nodes: dict[Id, dict[str, Id]] = {}
        """For each main service, the node of a replica that has each volume."""

    def resolve(self, task: Task) -> VolumeAffinity:
        """Return the task's volume affinity, or the reason that it cannot run on any node."""
        if (unconverted := self._find_unconverted_task(task)) is not None:
            where = f"task {unconverted.id} on {format_node_name(self._snapshot, unconverted.node_id)}"
            reason = f"waiting for {where} to stop, so that the replica can take over its volumes"
            return VolumeAffinity(blocked_reason=reason, is_routine_wait=True)
        names = get_pinned_volumes_with_sidecars(self._snapshot, task)
        mounts = describe_slot_data(self._snapshot, task)
        fenced = frozenset(list_fences(self._snapshot, mounts))
        if not names:
            return self._resolve_unpinned(task, mounts, fenced)
        own_names = get_pinned_volumes(self._snapshot, task)
        self._adopt_claimed_copies(task, mounts)
        volumes = [*filter(None, map(self._get_volume, names))]
        if (wait := self._find_wait(task, volumes, mounts)) is not None:
            return wait

        # All of a task's volumes must be on the same node.
        by_primary_node = {volume.primary_node: volume for volume in volumes if self._is_bound(volume)}
        if len(by_primary_node) > 1:
            # A sidecar whose volume is elsewhere stays pending, but does not keep its main task down.
            own = {one.primary_node: one for one in volumes if one.id in own_names and self._is_bound(one)}
            by_primary_node = own or self._select_sidecar_volume(task, by_primary_node)
        own_copies = find_own_copies(self._snapshot, task)
        if len({*by_primary_node, *own_copies.values()}) > 1:
            places = {one.id: format_primary_node(self._snapshot, one) for one in by_primary_node.values()}
            places |= {
                name: format_node_name(self._snapshot, node_id) for name, node_id in own_copies.items()
            }
            locations = ", ".join(f"{name} on {node}" for name, node in sorted(places.items()))
            reason = f"the task's volumes are on different nodes: {locations}"
            return VolumeAffinity(blocked_reason=reason, is_split=True)
        # A volume may have moved after the snapshot used for recovery was taken.
        if self._snapshot.recovered_at:
            for volume in volumes:
                if self._volume_users.find_suspect_tasks(volume):
                    return VolumeAffinity(
                        blocked_reason=describe_suspect_volume(self._snapshot, volume), suspect_volume=volume
                    )

        sticky_names = tuple(volume.id for volume in volumes if volume.id in own_names)
        # At most one primary node remains at this point.
        for volume in by_primary_node.values():
            return VolumeAffinity(volumes=sticky_names, pinned_volume=volume)
        planned = (volume.primary_node for volume in volumes if not volume.placed_tasks)
        return VolumeAffinity(
            volumes=sticky_names,
            planned_node=max(planned, default="")
            or self._find_sidecar_volume_node(task, names)
            or find_restored_node(self._snapshot, task, mounts),
            fenced=fenced,
            avoided=self._find_sibling_nodes(task),
        )

    def _resolve_unpinned(
        self, task: Task, mounts: Sequence[DataMount], fenced: frozenset[Id]
    ) -> VolumeAffinity:
        """A task that no volume pins prefers the node that has its files, and avoids those that lack them."""
        snapshot = self._snapshot
        planned = (
            find_restored_node(snapshot, task, mounts)
            or find_moved_node(snapshot, task, mounts)
            or find_borrowed_node(snapshot, task, mounts)
        )
        reason = ""
        for directory in list_filled_directories(snapshot, task):
            if lacking := directory.list_lacking_nodes(task):
                fenced, reason = (
                    fenced.union(lacking),
                    f"no suitable node ({directory.format_reason(snapshot)})",
                )
            node, tasks = snapshot.nodes.get(directory.claim.node_id), snapshot.tasks_of_slot(*slot_of(task))
            if (
                node is not None
                and node.is_responsive
                and not any(
                    other.was_rejected
                    and other.node_id == node.id
                    and other.template_version == task.template_version
                    for other in tasks
                )
            ):
                planned = planned or node.id
        if not planned and not fenced:
            return NO_AFFINITY
        return VolumeAffinity(planned_node=planned, fenced=fenced, unschedulable_reason=reason)

    def _find_wait(
        self, task: Task, volumes: Sequence[Volume], mounts: Sequence[DataMount]
    ) -> VolumeAffinity | None:
        """Return the reason why one of the volumes can't be mounted on any node for now."""
        snapshot = self._snapshot
        for volume in volumes:
            if is_volume_blocked(volume):
                reason = f"{describe_volume(volume.id)} {_describe_hold(snapshot, volume)}"
                return VolumeAffinity(blocked_reason=reason)
            # A node that is down is the better explanation, and keeps the task from starting as well.
            if is_awaiting_files(volume) and not describe_node_unavailability(snapshot, volume.primary_node):
                reason = f"waiting for the new files in {describe_volume(volume.id)}"
                return VolumeAffinity(blocked_reason=reason, is_routine_wait=True)
        for data in mounts:
            if data.copies is not Copies.CLUSTER or data.volume is None:
                continue
            claim = find_claim(snapshot, task.service_id, task.slot, data)
            if (
                claim
                and claim.node_id != PRIMARY_COPY
                and (successor := find_successor(snapshot, data.volume))
            ):
                node = format_node_name(snapshot, successor.node_id)
                reason = f"waiting for {node} to become the primary node of {describe_volume(data.name)}"
                return VolumeAffinity(blocked_reason=reason, is_routine_wait=True)
        return None

    def _adopt_claimed_copies(self, task: Task, mounts: Sequence[DataMount]) -> None:
        """Give a volume that has just become sticky the copy that the replica wrote, if no task shows one."""
        snapshot = self._snapshot
        for data in mounts:
            if data.copies is not Copies.CLUSTER or data.volume is not None or data.name in self._volumes:
                continue
            claim = find_claim(snapshot, task.service_id, task.slot, data)
            # An earlier service's volume may have been removed since.
            if claim is None or claim.written_at < snapshot.services[task.service_id].created_at:
                continue
            if claim.node_id in snapshot.nodes and not self._volume_users.find_data_nodes(data.name):
                hostname = snapshot.hostname_of(claim.node_id)
                self._volumes[data.name] = Volume(
                    id=data.name, primary_node=claim.node_id, hostname=hostname, has_data=True
                )

    def find_fence(self, task: Task, node_id: Id) -> str:
        """Return why the task must not mount what the node has, or ""."""
        snapshot = self._snapshot
        if snapshot.copies and (
            reason := explain_restore_wait(snapshot, task, describe_slot_data(snapshot, task), node_id)
        ):
            return reason
        if not has_mounts(snapshot.template_of(task).spec.container):
            return ""
        directory = find_stranded_directory(snapshot, task)
        if directory is not None and node_id in directory.list_lacking_nodes(task):
            return directory.format_reason(snapshot)
        return (
            list_fences(snapshot, describe_task_data(snapshot, task)).get(node_id, "")
            if snapshot.volumes
            else ""
        )

    def _select_sidecar_volume(self, task: Task, by_primary_node: Mapping[Id, Volume]) -> dict[Id, Volume]:
        """Choose among sidecar volumes on different nodes, preferring the node where the slot last ran."""
        earlier = self._snapshot.tasks_of_slot(task.service_id, task.slot)
        candidates = [
            (other.created_at, other.node_id) for other in earlier if other.node_id in by_primary_node
        ]
        _, node_id = max(candidates, default=(0, min(by_primary_node)))
        return {node_id: by_primary_node[node_id]}

    def _find_sidecar_volume_node(self, task: Task, names: Sequence[str]) -> Id:
        """Return the node of another replica whose sidecar will create one of the volumes, or "".

        Main tasks are placed before their sidecars exist, so such a volume has no primary node yet.
        """
        if not find_sidecars(self._snapshot, task.service_id):
            return ""
        if task.service_id not in self._sidecar_volume_nodes:
            self._sidecar_volume_nodes[task.service_id] = {
                name: other.node_id
                for _, other in sorted(self._snapshot.tasks_of(task.service_id).items())
                if other.node_id and other.is_desired and not other.state.is_terminal
                for name in get_pinned_volumes_with_sidecars(self._snapshot, other)
            }
        return next(filter(None, map(self._sidecar_volume_nodes[task.service_id].get, names)), "")

    def _find_unconverted_task(self, task: Task) -> Task | None:
        """Return a task from before the replica kept its volumes, which this task may inherit.

        Its node reports its anonymous volumes before it stops. Replica 1 also inherits the named volumes of
        other slots.
        """
        if not self._snapshot.template_of(task).stateful:
            return self._find_unadopted_database(task)
        for other in self._snapshot.tasks_of(task.service_id).values():
            is_leaving = not other.is_desired and not is_on_down_node(self._snapshot, other)
            is_predecessor = other.slot == task.slot or (task.slot == 1 and is_leaving)
            is_live = TaskState.ASSIGNED <= other.state <= TaskState.RUNNING
            if is_predecessor and is_live and not self._snapshot.template_of(other).stateful:
                return other
        return None

    def _find_unadopted_database(self, task: Task) -> Task | None:
        snapshot, template = self._snapshot, self._snapshot.template_of(task)
        if get_project_id(snapshot, template) or not keeps_anonymous_volumes(
            snapshot, template, task.service_id
        ):
            return None
        for other in snapshot.tasks_of_slot(task.service_id, task.slot):
            is_unadopted = other.status.anonymous_targets and not other.status.anonymous_volumes
            if is_unadopted and other.state is TaskState.RUNNING:
                return other
        return None

    def _find_sibling_nodes(self, task: Task) -> frozenset[Id]:
        if task.service_id not in self._replica_volumes:
            self._replica_volumes[task.service_id] = map_replica_volumes(self._snapshot, task.service_id)
        names = (name for name, slot in self._replica_volumes[task.service_id].items() if slot != task.slot)
        volumes = (self._volumes.get(name) or self._snapshot.volumes.get(name) for name in names)
        return frozenset(volume.primary_node for volume in volumes if volume and volume.primary_node)

    def _is_bound(self, volume: Volume) -> bool:
        """Return True if the volume has a primary node, possibly assigned earlier in this pass."""
        return volume.id in self._touched or has_fixed_primary(self._snapshot, volume)

    def find_blocking_task(self, task: Task, affinity: VolumeAffinity) -> Task | None:
        """Return a task on the primary node that uses the same volumes and must stop first, or None.

        Concurrent writers would corrupt a database, so a task waits for earlier tasks in its slot and for
        tasks left by a removed service. A task that is only being prepared need not wait for its slot here,
        because it is not started until those tasks have stopped.
        """
        assert affinity.pinned_volume is not None
        needed = frozenset(affinity.volumes)
        for other in self._snapshot.tasks_on(affinity.pinned_volume.primary_node).values():
            if other.id == task.id or other.state.is_terminal:
                continue
            if other.service_id == task.service_id:
                must_stop_first = must_wait_for(self._snapshot, task, other)
            else:
                # The tasks of a removed service are marked for removal only after a short delay.
                must_stop_first = not other.is_desired or other.service_id not in self._snapshot.services
            if (
                must_stop_first
                and not needed.isdisjoint(get_pinned_volumes(self._snapshot, other))
                and not predates_image_volumes(self._snapshot, other)
            ):
                return other
        return None

    def record_assignment(self, task: Task, affinity: VolumeAffinity, node_id: Id) -> None:
        """Record the task's assignment, making the node the primary for volumes that have none."""
        template = self._snapshot.template_of(task)
        if (nodes := self._sidecar_volume_nodes.get(task.service_id)) is not None:
            nodes |= dict.fromkeys(get_pinned_volumes_with_sidecars(self._snapshot, task), node_id)
        if self._snapshot.volumes and has_mounts(template.spec.container):
            mounts = describe_task_data(self._snapshot, task)
            self._fencing |= {data.name: data.volume for data in mounts if data.volume is not None}
        for data in describe_task_data(self._snapshot, task) if self._snapshot.copies else ():
            if (copy := find_copy_record(self._snapshot, data.name, node_id)) is not None:
                self._copies[copy.id] = copy.version
        for name in affinity.volumes:
            volume = self._get_volume(name)
            assert volume is not None
            self._touched[name] = None
            if name not in self._owners and has_replica_volumes(self._snapshot, template):
                owner = Claim(id="", service_name=template.service_name, slot=task.slot, is_stateful=True)
                volume, self._owners[name] = record_owner(self._snapshot, volume, owner)
                self._volumes[name] = volume
            if volume.has_data and volume.version:
                continue  # the primary node is already final
            writer_ids: tuple[Id, ...] = ()
            if not volume.has_data:
                # Until a node reports data, any of these tasks may have written to the volume.
                writer_ids = (*find_possible_writers(self._snapshot, volume), task.id)
            hostname = self._snapshot.nodes[node_id].description.hostname
            self._volumes[name] = replace(
                volume, primary_node=node_id, hostname=hostname, placed_tasks=writer_ids
            )

    def iter_changes(self) -> Iterator[Change]:
        """Yield the volume changes to commit with this pass's assignments.

        These are primary node updates, and version preconditions for unchanged volumes.
        """
        for name in self._touched:
            volume = self._volumes[name]
            assert volume is not None
            # The volume is unchanged, but the assignments depend on its primary node.
            if volume == self._snapshot.volumes.get(name):
                yield Expect(kind=Kind.VOLUME, id=name, base=volume.version)
            else:
                yield Put(object=volume, base=volume.version)
            yield from self._owners.get(name, ())
        for copy_id, version in self._copies.items():
            yield Expect(kind=Kind.COPY, id=copy_id, base=version)
        for name, volume in self._fencing.items():
            if name not in self._touched:
                yield Expect(kind=Kind.VOLUME, id=name, base=volume.version)

    def _get_volume(self, name: str) -> Volume | None:
        """Return the volume, or None if its tasks cannot be pinned to it.

        A volume that was in use before it became sticky uses the node with its data as the primary. If
        several nodes hold live data, none is preferred and tasks are scheduled without affinity.
        """
        if name not in self._volumes:
            self._volumes[name] = self._snapshot.volumes.get(name) or self._infer_volume(name)
        return self._volumes[name]

    @property
    def _volume_users(self) -> VolumeUsers:
        self._cached_users = self._cached_users or VolumeUsers(self._snapshot)
        return self._cached_users

    def _infer_volume(self, name: str) -> Volume | None:
        data_nodes = self._volume_users.find_data_nodes(name)
        if len(data_nodes) > 1:
            return None
        return self._volume_users.build_record(name, *data_nodes.values()) if data_nodes else Volume(id=name)


def must_wait_for(snapshot: Snapshot, task: Task, other: Task) -> bool:
    """Return True if a pinned task can't be assigned while another task of its service is on the node."""
    is_start = other.slot == task.slot and task.desired_state >= TaskState.RUNNING
    return is_start and not may_overlap(snapshot, task, other)


# -- messages ------------------------------------------------------------------------------------------------
def describe_suspect_volume(snapshot: Snapshot, volume: Volume) -> str:
    return (
        f"the swarm was recovered from an earlier state, and {describe_volume(volume.id)} may have moved "
        f"from {format_primary_node(snapshot, volume)} since then. Select the node that has the latest data "
        f"with `{Suggestion('volume set-primary', volume.id, 'NODE')}`"
    )


def _describe_hold(snapshot: Snapshot, volume: Volume) -> str:
    """Describe why the volume cannot currently be mounted, such as "is being moved to w3"."""
    restore = volume.restore
    if restore is None:
        assert volume.move is not None
        return f"is being moved to {format_node_name(snapshot, volume.move.target)}"
    target = format_node_name(snapshot, restore.target)
    if restore.phase is RestorePhase.UNDOING:
        return f"is being rolled back on {target} after a failed restore: {restore.error}"
    return f"is being restored on {target}"


def format_primary_node(snapshot: Snapshot, volume: Volume) -> str:
    """Return the name of the volume's primary node, even if that node has left the cluster."""
    if volume.primary_node in snapshot.nodes:
        return format_node_name(snapshot, volume.primary_node)
    return volume.hostname or volume.primary_node


def describe_node_unavailability(snapshot: Snapshot, node_id: Id) -> str:
    """Describe why the node accepts no tasks, such as "is down", or return "" if it is schedulable."""
    node = snapshot.nodes.get(node_id)
    if node is None:
        return "was removed from the swarm"
    if node.has_left:
        return "has left the swarm"
    if node.status.state is not NodeState.READY:
        return f"is {node.status.state}"
    if node.description.engine_unavailable:
        return "has an unresponsive container engine"
    return _UNAVAILABLE_REASONS.get(node.spec.availability, "")
