"""Reconciles sticky volume records with observed task state. No I/O.

The scheduler assigns a volume's primary node when it places the first task. This module handles the rest:

- A volume that was in use before it became sticky is pinned to the node that holds its data.
- Once a container has used a volume, `has_data` is set. From then on, tasks do not start if the volume is
  missing from the primary node.
- An anonymous volume gets its owner's claim, so that its replica finds it again after all its tasks are
  removed.
- The hostname of the volume's tasks is recorded, so that it survives a change of `stateful`.
- The volume's stack is recorded, so that it outlives the stack and follows the data to other nodes.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from msgspec.structs import replace

from manager.data.claims import record_owner
from manager.data.mounts import resolve_volume_name
from manager.data.replicas import (
    get_anonymous_volumes,
    get_project_id,
    get_task_hostname,
    keeps_anonymous_volumes,
)
from manager.data.volume_stacks import get_volume_stacks, record_volume_stacks
from manager.data.volumes import VolumeUsers, get_pinned_volumes, may_be_pinned
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task, Volume
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.volume_stacks import get_implied_stack
from shoal_common.api.storage.claims import Claim


def reconcile_volumes(snapshot: Snapshot, task_ids: Iterable[Id]) -> tuple[list[Put], list[Id]]:
    """Return the volume record updates implied by the given tasks, and the tasks to try again after those.

    A change set updates a record only once, so the volume's other tasks must wait for the next.
    """
    users: VolumeUsers | None = None
    changes: dict[str, list[Put]] = {}
    postponed = []
    for task_id in task_ids:
        task = snapshot.tasks.get(task_id)
        if task is None or not has_used_volumes(task):
            continue
        owners = _find_anonymous_volume_owners(snapshot, task)
        for name in get_pinned_volumes(snapshot, task):
            if name in changes:
                if changes[name]:
                    postponed.append(task_id)
                continue
            volume, owner = snapshot.volumes.get(name), owners.get(name)
            # Once `has_data` is set, only a missing owner, the stacks and the hostnames are updated.
            if volume is not None and (volume.has_data or volume.primary_node != task.node_id):
                hostnames = _record_hostname(snapshot, volume, task)
                updated = replace(_record_stack(snapshot, volume, task), task_hostnames=hostnames)
                updated, claims = (updated, []) if owner is None else record_owner(snapshot, updated, owner)
                if updated != volume or claims:
                    changes[name] = [Put(object=updated, base=volume.version), *claims]
                continue
            changes[name] = []
            if volume is None:
                # Built lazily because it scans all templates.
                users = users or VolumeUsers(snapshot)
                data_nodes = users.find_data_nodes(name)
                if len(data_nodes) != 1:
                    continue  # in-use data exists on several nodes; the user must choose
                volume = users.build_record(name, *data_nodes.values())
                if not volume.has_data:
                    continue  # the task may yet be rejected
            node = snapshot.nodes.get(volume.primary_node)
            hostname = volume.hostname if node is None else node.description.hostname
            updated = replace(
                _record_stack(snapshot, volume, task),
                has_data=True,
                placed_tasks=(),
                hostname=hostname,
                task_hostnames=_record_hostname(snapshot, volume, task),
            )
            updated, claims = (updated, []) if owner is None else record_owner(snapshot, updated, owner)
            changes[name] = [Put(object=updated, base=volume.version), *claims]
    return [*chain.from_iterable(changes.values())], postponed


def _record_stack(snapshot: Snapshot, volume: Volume, task: Task) -> Volume:
    """Record the volume's stacks. An unlabeled `shop_eu_db` belongs to `shop_eu` once that stack uses it."""
    stack = snapshot.template_of(task).service_labels.get(STACK_LABEL, "")
    is_owner = "_" in stack and volume.id.startswith(f"{stack}_")
    volume = replace(volume, project=_find_project(snapshot, volume, task))
    return record_volume_stacks(snapshot, volume, [stack] if is_owner else [])


def _find_project(snapshot: Snapshot, volume: Volume, task: Task) -> str | None:
    """A project owns a volume while it doesn't mount it as external. It never takes over another's."""
    template = snapshot.template_of(task)
    stack = template.service_labels.get(STACK_LABEL, "")
    if not stack or not task.is_desired:
        return volume.project
    declared = {
        mount.labels.get(STACK_LABEL) == stack
        for mount in template.spec.container.mounts
        if mount.type == "volume"
        and resolve_volume_name(mount, template, task.service_id, task.slot) == volume.id
    }
    if False in declared and volume.project == stack:
        return ""
    if declared != {True} or volume.project:
        return volume.project
    owners = {*get_volume_stacks(snapshot, volume.id), get_implied_stack(volume.id)}
    return stack if owners <= {"", stack} else volume.project


def _record_hostname(snapshot: Snapshot, volume: Volume, task: Task) -> Mapping[str, str]:
    """Return the volume's hostnames with the task's. If replicas share the volume, the first counts."""
    template, recorded = snapshot.template_of(task), volume.task_hostnames
    if (
        not task.is_desired
        or RUN_OF in template.service_labels
        or (template.service_name in recorded and task.slot > 1 and not template.stateful)
    ):
        return recorded
    hostnames = {**recorded, template.service_name: get_task_hostname(snapshot, task)}
    return {service: hostname for service, hostname in hostnames.items() if hostname}


def _find_anonymous_volume_owners(snapshot: Snapshot, task: Task) -> dict[str, Claim]:
    """Return the owner for each anonymous volume that the task has reported and its successor inherits."""
    if not task.status.anonymous_volumes:
        return {}
    template = snapshot.template_of(task)
    if not keeps_anonymous_volumes(snapshot, template, task.service_id):
        return {}
    project = get_project_id(snapshot, template)
    return {
        name: Claim(id="", project=project, service_name=template.service_name, slot=task.slot, target=target)
        for target, name in get_anonymous_volumes(snapshot, template, slot_of(task)).items()
        if task.status.anonymous_volumes.get(target) == name
    }


def has_used_volumes(task: Task) -> bool:
    """Return True if the task has had a container. Excludes global tasks, whose volumes are per node."""
    return bool(task.slot and task.node_id) and task.status.container is not None


def iter_pinned_task_ids(snapshot: Snapshot) -> Iterator[Id]:
    """Yield the IDs of tasks that may be pinned to volumes, without scanning every task."""
    for (service_id, version), template in snapshot.templates.items():
        if not may_be_pinned(snapshot, template, service_id):
            continue
        for task in snapshot.tasks_of(service_id).values():
            if task.template_version == version:
                yield task.id
