"""Keeps two database servers off one data directory. No I/O.

Their lock files do not work across containers, so both servers would start, and lose committed data. The
second server goes to a node with another copy of the directory, or waits. Placement is the one step that
every way to a second server passes: a deployment or scaling by any client, autoscaling, a rollback, and a
node's removal. The service's label `io.shoal.sticky=false` is no way around it, because diagnostics advise
that label.

The rule covers the replicas of a service, and the services of different stacks. One stack's file may declare
two servers on a directory, so `manager.controlapi.storage.second_servers` judges those.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.external_volumes import is_on_shared_storage
from manager.data.mounts import resolve_source
from manager.data.replicas import has_replica_volumes
from manager.store.indexes import TemplateKey, slot_of
from manager.store.memo import cache_latest
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.stateful_mounts import to_replica_mount
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, Mount, ServiceSpec
from shoal_common.api.states import TaskState
from shoal_common.api.storage.databases import DataDirectory, Protection, recognize_database
from shoal_common.api.storage.filesystems import is_local_filesystem
from shoal_common.api.storage.sticky_paths import PathIndex, describe_volume
from shoal_common.api.storage.volume_options import get_host_path
from shoal_common.api.storage.volumes import STICKY_LABEL

_FOREVER = 1 << 62


class Occupant(NamedTuple):
    """Another server's use of a directory."""

    directory: DataDirectory
    """As the server that has to stay away mounts it."""
    replica: int = 0
    """The other replica of the same service, or 0 for another stack's server."""
    is_unreported: bool = False
    """True while the other server's node has yet to say whether the directory is on its own disk."""

    @property
    def reason(self) -> str:
        """The task's error. It doesn't name another stack's service, which may belong to another team."""
        where = describe_volume(self.directory.source)
        if self.is_unreported:
            return f"waiting for the node of another database server to report whether {where} is shared"
        owner = f"replica {self.replica}" if self.replica else "another stack or service"
        return f"no suitable node ({owner} has its database in {where}, and a second server would corrupt it)"

    @property
    def remedy(self) -> str:
        if self.replica:
            fix = "Run fewer replicas, or give each its own data by adding {{.Task.Slot}} to the name or path"
        else:
            fix = (
                "Give the service its own data, for example by removing the volume's `name:` or changing its "
                "path, or stop the other server first"
            )
        label = f", or label the volume {STICKY_LABEL}=false" if self.directory.mount.type == "volume" else ""
        return f"{fix}. If it isn't a database server, mount the directory read-only{label}"


class _Storage(Enum):
    LOCAL = auto()
    SHARED = auto()
    OPAQUE = auto()
    """A filesystem that isn't known to be either."""
    UNREPORTED = auto()


_REMOTE = (_Storage.SHARED, _Storage.OPAQUE)


class _Replica(NamedTuple):
    service: Service
    template: Template
    slot: int


class DataDirectories:
    """The directories of database servers during one scheduling pass.

    `find_data_node` returns the only node that has an unassigned task's data, or "".
    """

    def __init__(self, snapshot: Snapshot, find_data_node: Callable[[Snapshot, Task], Id]) -> None:
        self._snapshot = snapshot
        self._find_data_node = find_data_node
        self._directories: dict[Id, Sequence[DataDirectory]] = {}
        self._replicas: dict[Id, dict[str, list[tuple[Task, Mount]]]] = {}
        self._data_nodes: dict[Id, Id] = {}
        self._storage: dict[tuple[Id, Id, str], _Storage] = {}
        self.assigned: dict[Id, Id] = {}
        """By task, the node that this pass has given it."""

    def find_occupied(self, task: Task) -> dict[Id, Occupant]:
        """Return the nodes on which the task would open another server's directory."""
        if not self._list_directories(task):
            return {}
        replica = _Replica(
            self._snapshot.services[task.service_id], self._snapshot.template_of(task), task.slot
        )
        found = [
            *self._iter_other_replicas(task, replica),
            *self._iter_other_stacks(replica, self._iter_foreign_tasks(replica)),
        ]
        known = {node_id: occupant for node_id, occupant in found if not occupant.is_unreported}
        # A task that already has data on a node doesn't wait for a report.
        return known if len(known) == len(found) or self._get_data_node(task) else dict(found) | known

    # -- replicas of one service -----------------------------------------------------------------------------
    def _iter_other_replicas(self, task: Task, replica: _Replica) -> Iterator[tuple[Id, Occupant]]:
        own = [item for item in self._list_directories(task) if item.is_exclusive and not item.opts_out]
        # A job's slots are its runs, which may follow each other.
        if not own or not task.slot or replica.service.job_status is not None:
            return
        users = self._map_replicas(task.service_id)
        for directory in own:
            for other, mount in (
                user for location in directory.locations for user in users.get(location, ())
            ):
                if other.slot != task.slot and (node_id := self._locate_replica(other, task)):
                    occupant = Occupant(directory, other.slot)
                    yield from self._iter_occupied(replica, occupant, other, node_id, mount)

    def _map_replicas(self, service_id: Id) -> Mapping[str, Sequence[tuple[Task, Mount]]]:
        """Return the service's tasks that haven't ended, by the locations of their directories."""
        if service_id not in self._replicas:
            users = self._replicas[service_id] = {}
            for task in self._snapshot.tasks_of(service_id).values():
                for directory in () if task.state.is_terminal else self._list_directories(task):
                    for location in directory.locations:
                        users.setdefault(location, []).append((task, directory.mount))
        return self._replicas[service_id]

    def _locate_replica(self, other: Task, task: Task) -> Id:
        """Return the node of the other replica. If both wait for one directory, the lower slot gets it."""
        if (node_id := self._get_node(other)) or not other.is_desired:
            return node_id
        node_id = self._get_data_node(other)
        return "" if other.slot > task.slot and node_id == self._get_data_node(task) else node_id

    # -- servers of other stacks -----------------------------------------------------------------------------
    def find_other_stacks(self, service: Service, template: Template, slot: int) -> dict[Id, Occupant]:
        """Like `find_occupied`, without the waits that end by themselves. The service need not be stored."""
        replica = _Replica(service, template, slot)
        found = self._iter_other_stacks(
            replica, (task for task in self._iter_foreign_tasks(replica) if task.is_desired)
        )
        return {node_id: occupant for node_id, occupant in found if not occupant.is_unreported}

    def _iter_other_stacks(self, replica: _Replica, tasks: Iterable[Task]) -> Iterator[tuple[Id, Occupant]]:
        snapshot, (service, template, slot) = self._snapshot, replica
        own = _filter_guarded(template, _list_replica_directories(snapshot, template, service.id, slot))
        for other in tasks if own else ():
            guarded = _filter_guarded(snapshot.template_of(other), self._list_directories(other))
            for directory, theirs in ((one, two) for one in own for two in guarded if _collide(one, two)):
                node_id = self._get_node(other)
                if not node_id and not (other.is_desired and self._goes_first(other, replica)):
                    continue
                node_id = node_id or other.node_id or self._get_data_node(other)
                if not self._has_run_beside(replica, other, theirs):
                    yield from self._iter_occupied(replica, Occupant(directory), other, node_id, theirs.mount)

    def _iter_foreign_tasks(self, replica: _Replica) -> Iterator[Task]:
        snapshot, (service, template, _) = self._snapshot, replica
        stack = _get_stack(snapshot, service, template)
        index = _index_directories(snapshot.templates)
        for key in sorted(
            {key for path in _list_locations(template, service.id) for key in index.find_overlapping(path)}
        ):
            other, theirs = snapshot.services.get(key[0]), snapshot.templates[key]
            if other is None or other.id == service.id or _get_stack(snapshot, other, theirs) == stack:
                continue
            if are_both_servers(template.spec.container, theirs.spec.container):
                tasks = snapshot.tasks_of(other.id).values()
                yield from (
                    task for task in tasks if task.template_version == key[1] and not task.state.is_terminal
                )

    def _goes_first(self, other: Task, replica: _Replica) -> bool:
        """Return True if an unassigned task keeps its directory: it has run there, or else it is older."""

        def rank(service: Service, slot: int) -> tuple[bool, bool, int, Id]:
            is_new = service.id not in self._snapshot.services
            return not self._list_runs(service.id, slot), is_new, service.created_at, service.id

        return rank(self._snapshot.services[other.service_id], other.slot) < rank(
            replica.service, replica.slot
        )

    def _has_run_beside(self, replica: _Replica, other: Task, theirs: DataDirectory) -> bool:
        """Return True for a pair that already runs. Either one may be production, so neither is held."""
        own = [
            task
            for task in self._list_runs(replica.service.id, replica.slot)
            if any(_collide(item, theirs) for item in self._list_directories(task))
        ]
        return any(
            max(_get_start(task), _get_start(run)) < min(_get_end(task), _get_end(run))
            and (task.node_id == run.node_id or self._locate_files(run, run.node_id, theirs.mount) in _REMOTE)
            for run in (self._list_runs(other.service_id, other.slot) if own else ())
            for task in own
        )

    def _list_runs(self, service_id: Id, slot: int) -> list[Task]:
        return [
            task
            for task in self._snapshot.tasks_of(service_id).values()
            if task.slot == slot and task.has_run
        ]

    # -- where a directory is --------------------------------------------------------------------------------
    def _iter_occupied(
        self, replica: _Replica, occupant: Occupant, other: Task, node_id: Id, mount: Mount
    ) -> Iterator[tuple[Id, Occupant]]:
        """Yield the nodes that may have the files which the other task mounts on its node, if it has one."""
        if node_id:
            yield node_id, occupant
        storage, exempt = self._locate_files(other, node_id, mount), {node_id}
        if storage is _Storage.LOCAL:
            # The node may export its disk to those that have rejected the replica (`list_contested_paths`).
            visits = (
                self._snapshot.tasks_of_slot(replica.service.id, replica.slot) if get_host_path(mount) else ()
            )
            for visit in visits:
                if visit.was_rejected and self._get_report(visit, occupant.directory.mount) in _REMOTE:
                    yield visit.node_id, occupant
            return
        if storage is _Storage.UNREPORTED:
            if not self._get_node(other):
                return  # no node is about to report
            occupant = occupant._replace(is_unreported=True)
        elif storage is _Storage.OPAQUE and get_host_path(own := occupant.directory.mount):
            # The replica's earlier tasks may have shown that their nodes have another directory.
            runs = self._list_runs(replica.service.id, replica.slot)
            exempt.update(run.node_id for run in runs if self._get_report(run, own) is _Storage.LOCAL)
        yield from ((each, occupant) for each in self._snapshot.nodes if each not in exempt)

    def _locate_files(self, task: Task, node_id: Id, mount: Mount) -> _Storage:
        """Return where the task has the mount's files. Until its node has looked, ask the other tasks."""
        key = task.service_id, node_id, mount.source
        if key not in self._storage:
            self._storage[key] = self._infer_storage(task, node_id, mount)
        return self._storage[key]

    def _infer_storage(self, task: Task, node_id: Id, mount: Mount) -> _Storage:
        if is_on_shared_storage(self._snapshot, task, node_id, mount):
            return _Storage.SHARED
        if _has_unknown_type(mount):
            return _Storage.OPAQUE
        if "{{" in (path := get_host_path(mount)):
            return _Storage.LOCAL  # it is named after the node
        tasks = (task, *self._snapshot.tasks_of(task.service_id).values()) if path else (task,)
        tasks = tuple(each for each in tasks if not each.was_rejected)
        for nearest in ([each for each in tasks if each.node_id == node_id], tasks):
            reports = {self._get_report(each, mount) for each in nearest}
            if found := [storage for storage in (*_REMOTE, _Storage.LOCAL) if storage in reports]:
                return found[0]
        return _Storage.UNREPORTED if path else _Storage.LOCAL

    def _get_report(self, task: Task, mount: Mount) -> _Storage:
        """A node reports the filesystems of a task's host paths before it creates the container."""
        if mount.source in task.status.shares:
            return _Storage.SHARED
        if mount.source in task.status.opaque_mounts:
            return _Storage.OPAQUE
        is_prepared = task.has_run or TaskState.READY <= task.state <= TaskState.RUNNING
        is_mounted = any(item.source == mount.source for item in self._list_directories(task))
        return _Storage.LOCAL if is_prepared and is_mounted else _Storage.UNREPORTED

    def _get_node(self, task: Task) -> Id:
        """A global service's task has its node before the scheduler has accepted it."""
        return task.node_id if task.state >= TaskState.ASSIGNED else self.assigned.get(task.id, "")

    def _get_data_node(self, task: Task) -> Id:
        if task.id not in self._data_nodes:
            self._data_nodes[task.id] = self._find_data_node(self._snapshot, task)
        return self._data_nodes[task.id]

    def _list_directories(self, task: Task) -> Sequence[DataDirectory]:
        template = self._snapshot.template_of(task)
        if not template.spec.container.mounts:
            return ()
        if task.id not in self._directories:
            self._directories[task.id] = _list_replica_directories(
                self._snapshot, template, task.service_id, task.slot
            )
        return self._directories[task.id]


def list_contested_paths(snapshot: Snapshot, task: Task) -> tuple[str, ...]:
    """Return the sources of a new server's host paths that another server uses on its own node's disk.

    That node may export the directory, so the task's node must find it on a local filesystem.
    """
    container = snapshot.template_of(task).spec.container
    if not any(map(get_host_path, container.mounts)) or task.service_id not in snapshot.services:
        return ()
    if any(other.has_run for other in snapshot.tasks_of_slot(*slot_of(task))):
        return ()
    occupants = DataDirectories(snapshot, lambda _snapshot, _task: "").find_occupied(task).values()
    mounts = (occupant.directory.mount for occupant in occupants if not occupant.is_unreported)
    return tuple(sorted({mount.source for mount in mounts if get_host_path(mount)}))


def _list_replica_directories(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int
) -> list[DataDirectory]:
    """Return a server's directories with the replica's names, unless a name depends on the node or task."""
    directories = recognize_database(template.spec.container).list_directories(Protection.EXCLUSIVE_DIRECTORY)
    if directories and has_replica_volumes(snapshot, template):
        directories = tuple(item._replace(mount=to_replica_mount(item.mount, slot)) for item in directories)
    return [_expand(directory, template, service_id, slot) for directory in directories]


def list_served_directories(spec: ServiceSpec) -> list[DataDirectory]:
    """Return a server's directories whose names are the same for every replica."""
    directories = recognize_database(spec.task_template.container).list_directories(Protection.ONE_WRITER)
    return [directory for directory in directories if "{{" not in directory.source]


def are_both_servers(first: ContainerSpec, second: ContainerSpec) -> bool:
    """Return False if one runs an unknown command, which may be a backup, unless the other runs it too."""
    has_script = recognize_database(first).runs_script or recognize_database(second).runs_script
    return not has_script or has_same_program(first, second)


def has_same_program(first: ContainerSpec, second: ContainerSpec) -> bool:
    one, other = (
        (item.short_image.partition(":")[0], *item.command, *item.args)[:3] for item in (first, second)
    )
    return one == other


def settles_directory(snapshot: Snapshot, old: Task, task: Task) -> bool:
    """Return True if a task's change is the report that other replicas may be waiting for."""
    is_prepared = old.state < TaskState.READY <= task.state
    return is_prepared and bool(recognize_database(snapshot.template_of(task).spec.container).directories)


def _filter_guarded(template: Template, directories: Iterable[DataDirectory]) -> list[DataDirectory]:
    """Return the directories that another stack must not use. A volume's label can only correct a guess."""
    database = recognize_database(template.spec.container)
    is_certain = database.gets(Protection.REFUSE_SECOND_SERVER)
    return [
        item
        for item in directories
        if not (item.is_selected or "{{" in item.source or database.saves_nothing)
        if not item.opts_out or (is_certain and item.is_exclusive)
    ]


def _collide(first: DataDirectory, second: DataDirectory) -> bool:
    return first.is_same(second) or (
        bool(first.family) and first.family == second.family and first.overlaps(second)
    )


def _get_stack(snapshot: Snapshot, service: Service, template: Template) -> str:
    """A service outside a stack forms one with its sidecars and its pre-start hook."""
    if service.hook_run is not None:
        service = snapshot.services.get(service.hook_run.service_id, service)
    return service.spec.labels.get(STACK_LABEL) or (find_main_service(snapshot, template) or service).id


def _has_unknown_type(mount: Mount) -> bool:
    filesystem = "" if mount.driver is None else mount.driver.options.get("type", "")
    return bool(filesystem) and not get_host_path(mount) and not is_local_filesystem(filesystem)


def _get_start(task: Task) -> int:
    return task.status.timestamp - (task.uptime if task.state.is_terminal else 0)


def _get_end(task: Task) -> int:
    return task.status.timestamp if task.state.is_terminal else _FOREVER


@cache_latest
def _index_directories(templates: Mapping[TemplateKey, Template]) -> PathIndex[TemplateKey]:
    """Index the templates by the directories of their first replica, so that no pass compares all pairs."""
    return PathIndex(
        (location, key)
        for key, template in templates.items()
        if template.spec.container.mounts
        for location in _list_locations(template, key[0])
    )


def _list_locations(template: Template, service_id: Id) -> list[str]:
    directories = recognize_database(template.spec.container).list_directories(Protection.EXCLUSIVE_DIRECTORY)
    return [location for item in directories for location in _expand(item, template, service_id, 1).locations]


def _expand(directory: DataDirectory, template: Template, service_id: Id, slot: int) -> DataDirectory:
    if "{{" not in directory.source:
        return directory
    source = resolve_source(directory.source, template, service_id, slot) or directory.source
    return directory._replace(mount=replace(directory.mount, source=source))
