"""Finds the services that may mount a volume or host path, without visiting the others. Pure."""

import operator
import posixpath
from collections.abc import Iterable, Iterator, Mapping
from typing import ClassVar, NamedTuple

from manager.data.mounts import resolve_host_path, resolve_volume_name
from manager.data.replicas import get_project_id, get_replica_mounts, keeps_anonymous_volumes
from manager.store.indexes import TemplateKey
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task, Template
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume


class _FixedNames(NamedTuple):
    """The names that all slots of a template mount. The next index reuses them if `inputs` are the same."""

    inputs: tuple[object, ...]
    names: frozenset[str]


class MountIndex:
    """The slots that may mount each volume name or host path, whatever the volumes' records say.

    A planner that changes only those records, once for each of many volumes, can therefore keep its index.
    """

    _latest: ClassVar[dict[bool, MountIndex]] = {}
    """By `Snapshot.is_filtered`. If a team member's view evicted the index, writes would rebuild it."""

    @classmethod
    def of(cls, snapshot: Snapshot) -> MountIndex:
        """Return the snapshot's index, which is the previous one unless its inputs have changed."""
        index = cls._latest.get(snapshot.is_filtered)
        if index is None or not all(map(operator.is_, index.inputs, cls._get_inputs(snapshot), strict=True)):
            index = cls._latest[snapshot.is_filtered] = cls(snapshot, index.fixed if index else {})
        return index

    @staticmethod
    def _get_inputs(snapshot: Snapshot) -> tuple[object, ...]:
        owners = snapshot.indexes.anonymous_volumes
        return snapshot.templates, snapshot.services, snapshot.tasks, snapshot.stacks, owners

    def __init__(self, snapshot: Snapshot, previous: Mapping[TemplateKey, _FixedNames]) -> None:
        self.inputs = self._get_inputs(snapshot)
        self.candidates: dict[str, list[tuple[TemplateKey, int | None]]] = {}
        """The slot is None if all of the template's slots mount the same names."""
        self.named_by_slot: set[Id] = set()
        """The services that would mount further names in further slots, because of a template."""
        self.fixed: dict[TemplateKey, _FixedNames] = {}
        for key, template in snapshot.templates.items():
            for slot, names in self._iter_slots(snapshot, key, template, previous.get(key)):
                for name in names:
                    self.candidates.setdefault(name, []).append((key, slot))

    def _iter_slots(
        self, snapshot: Snapshot, key: TemplateKey, template: Template, known: _FixedNames | None
    ) -> Iterator[tuple[int | None, frozenset[str]]]:
        service, main = snapshot.services.get(key[0]), find_main_service(snapshot, template)
        inputs = template, service, main, bool(get_project_id(snapshot, template))
        if known is not None and all(map(operator.is_, known.inputs, inputs, strict=True)):
            self.fixed[key] = known
            yield None, known.names
            return
        if any("Task" in mount.source + get_host_path(mount) for mount in template.spec.container.mounts):
            self.named_by_slot.add(key[0])
        for slot in self._list_distinct_slots(snapshot, template, key[0]):
            names = frozenset(self._iter_names(snapshot, template, key[0], slot or 1))
            if slot is None:
                self.fixed[key] = _FixedNames(inputs, names)
            yield slot, names

    @staticmethod
    def _list_distinct_slots(snapshot: Snapshot, template: Template, service_id: Id) -> Iterable[int | None]:
        mounts = template.spec.container.mounts
        is_templated = any("{{" in mount.source or "{{" in get_host_path(mount) for mount in mounts)
        if not is_templated and not keeps_anonymous_volumes(snapshot, template, service_id):
            return (None,)
        main = find_main_service(snapshot, template)
        return {
            1,
            *list_task_slots(snapshot, service_id),
            *(list_task_slots(snapshot, main.id) if main else ()),
        }

    @staticmethod
    def _iter_names(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> Iterator[str]:
        yield from template.sticky_paths
        if (service := snapshot.services.get(service_id)) is not None:
            yield from service.extensions.sticky_paths
        for mount in filter(is_local_volume, get_replica_mounts(snapshot, template, (service_id, slot, ""))):
            yield resolve_volume_name(mount, template, service_id, slot)
        for mount in template.spec.container.mounts:
            # A host path belongs to the record of any directory that contains it.
            path = resolve_host_path(mount, template, service_id, slot)
            while path.strip("/"):
                yield path
                path = posixpath.dirname(path)


def list_task_slots(snapshot: Snapshot, service_id: Id) -> set[int]:
    """Return the slots of the service's tasks, or slot 1 if it has none."""
    return {task.slot for task in snapshot.tasks_of(service_id).values()} or {1}


def iter_candidate_tasks(snapshot: Snapshot, name: str, node_id: Id) -> Iterator[Task]:
    """Yield the node's tasks that may mount the name, in a stable order."""
    for (service_id, version), slot in sorted(MountIndex.of(snapshot).candidates.get(name, ())):
        if slot is None:
            tasks: Iterable[Task] = snapshot.tasks_of(service_id).values()
        else:
            tasks = snapshot.tasks_of_slot(service_id, slot, node_id)
        placed = (task for task in tasks if task.node_id == node_id and task.template_version == version)
        yield from sorted(placed, key=operator.attrgetter("id"))


def iter_naming_tasks(snapshot: Snapshot, source: str) -> Iterator[Task]:
    """Yield the tasks on all nodes that have a mount with exactly this source."""
    for (service_id, version), template in snapshot.templates.items():
        if any(mount.source == source for mount in template.spec.container.mounts):
            tasks = snapshot.tasks_of(service_id).values()
            yield from (task for task in tasks if task.template_version == version)
