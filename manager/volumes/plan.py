"""Keeps the record of each followed volume true to what its tasks do.

Pure.

The scheduler gives volumes their home, when it places their first task. This is what remains:
- A volume that tasks used before it was sticky gets its home where its data is.
- Once a container has used a volume, its home has data. From then on, no task starts if the volume is missing
  there.
- An anonymous volume gets its owner, so that the replica finds it after all its tasks were removed.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cluster.api.changes import Put
from cluster.api.features import REPLICA_IDENTITY
from cluster.api.ids import Id
from cluster.api.objects import Task, Volume
from cluster.api.volumes import VolumeOwner
from manager.store.indexes import slot_of
from manager.store.replicas import anonymous_volumes, project_of
from manager.store.snapshot import Snapshot
from manager.store.volumes import VolumeUsers, followed, may_follow


def observe(now: Snapshot, task_ids: Iterable[Id]) -> Iterator[Put]:
    """Return the records that have changed with these tasks."""
    users: VolumeUsers | None = None
    done = set()
    for task_id in task_ids:
        task = now.tasks.get(task_id)
        if task is None or not has_used_volumes(task):
            continue
        owners = _owners(now, task)
        for name in followed(now, task):
            if name in done:
                continue
            volume, owner = now.volumes.get(name), owners.get(name)
            # Once the home has data, only a missing owner is added.
            if volume is not None and (volume.has_data or volume.home != task.node_id):
                if owner is not None and volume.owner is None:
                    done.add(name)
                    yield Put(object=replace(volume, owner=owner), base=volume.version)
                continue
            done.add(name)
            if volume is None:
                # Only now, as this looks at all templates.
                users = users or VolumeUsers(now)
                places = users.places(name)
                if len(places) != 1:
                    continue  # several nodes have data that is in use: only a user can choose
                volume = Volume(id=name, home=next(iter(places)))
            node = now.nodes.get(volume.home)
            hostname = volume.hostname if node is None else node.description.hostname
            used = replace(volume, has_data=True, placed=(), hostname=hostname, owner=volume.owner or owner)
            yield Put(object=used, base=volume.version)


def _owners(snapshot: Snapshot, task: Task) -> dict[str, VolumeOwner]:
    """Return the owner for each anonymous volume that the task has reported and its successor inherits."""
    if not task.status.anonymous_volumes or snapshot.feature_level < REPLICA_IDENTITY.level:
        return {}
    template = snapshot.template_of(task)
    project = project_of(snapshot, template)
    return {
        name: VolumeOwner(project=project, service_name=template.service_name, slot=task.slot, target=target)
        for target, name in anonymous_volumes(snapshot, template, slot_of(task)).items()
        if project and task.status.anonymous_volumes.get(target) == name
    }


def has_used_volumes(task: Task) -> bool:
    """True if the task had a container. Global services have volumes of their own on each node."""
    return bool(task.slot and task.node_id) and task.status.container is not None


def users_of_followed(now: Snapshot) -> Iterator[Id]:
    """Return the tasks that may follow volumes, without a look at every task of the swarm."""
    for (service_id, version), template in now.templates.items():
        if not may_follow(now, template, service_id):
            continue
        for task in now.tasks_of(service_id).values():
            if task.template_version == version:
                yield task.id
