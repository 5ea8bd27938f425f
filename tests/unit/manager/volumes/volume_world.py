"""A cluster whose nodes have disks: a task makes the volumes that its node lacks, and writes to those that
there are.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.listing import list_volumes
from manager.data.recording import list_subjects, plan_claims
from manager.data.volume_records import iter_pinned_task_ids, reconcile_volumes
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.commands import Command
from shoal_common.api.objects import Task, Volume
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import (
    ContainerSpec,
    Mount,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    VolumeOptions,
)
from shoal_common.api.states import NodeState, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.orchestrator.conftest import World

UNLABELLED = ""


def database(
    *sources: str, sticky: str = "true", image: str = "a", replicas: int = 1, **fields: object
) -> ServiceSpec:
    """A service with these volumes. `template`: fields of its task template."""
    options = VolumeOptions(labels={STICKY_LABEL: sticky}) if sticky else None
    mounts = tuple(
        Mount(type="volume", source=one, target=f"/srv/{one}", volume_options=options)
        for one in sources or ("data",)
    )
    template = TaskSpec(
        container_spec=ContainerSpec(image=image, mounts=mounts), **fields.pop("template", {})
    )
    mode = ServiceMode(replicated=ReplicatedMode(replicas=replicas))
    return ServiceSpec(**{"name": "db", "task_template": template, "mode": mode, **fields})


class VolumeWorld(World):
    """`disks` has what each node's volumes hold: the tasks that wrote there, in their order."""

    def __init__(self, nodes: int = 3, *, by_default: bool = False) -> None:
        super().__init__(nodes)
        self.disks: dict[str, dict[str, list[str]]] = {}
        self.refused: dict[str, list[str]] = {}
        self.problems: list[str] = []
        cluster = self.now.cluster
        assert cluster is not None
        labels = {STICKY_VOLUMES_LABEL: "true"} if by_default else {}
        self.do(
            Put(
                object=replace(cluster, spec=replace(cluster.spec, labels={**cluster.spec.labels, **labels})),
                base=cluster.version,
            )
        )

    def ask(self, command: Command) -> None:
        if changes := admit(self.now, command).changes:
            self.do(*changes)

    def volume(self, name: str = "data") -> Volume:
        return self.now.volumes[name]

    def home(self, name: str = "data") -> str:
        return self.volume(name).primary_node

    def written(self, name: str = "data") -> dict[str, list[str]]:
        return {node_id: disk[name] for node_id, disk in self.disks.items() if name in disk}

    # -- what nodes do ---------------------------------------------------------------------------------------
    def work(self) -> bool:
        changes: list[Change] = []
        for task in sorted(
            self.now.tasks.values(), key=lambda one: (one.desired_state <= TaskState.COMPLETE, one.id)
        ):
            node = self.now.nodes.get(task.node_id)
            if (
                node is None
                or node.status.state is not NodeState.READY
                or task.state.is_terminal
                or task.state < TaskState.ASSIGNED
            ):
                continue
            state = self.script(task)
            if state is None or state <= task.state:
                continue
            container = task.status.container
            if container is None and state <= TaskState.RUNNING:
                container = self.make(task)
            if state is TaskState.RUNNING:
                self.start(task)
            changes.append(TaskChange(id=task.id, status=TaskStatus(state=state, container=container)))
        if changes:
            self.do(*changes)
        return bool(changes)

    def make(self, task: Task) -> ContainerStatus:
        for name in self.names(task):
            self.disks.setdefault(task.node_id, {}).setdefault(name, [])
        return ContainerStatus(container_id=f"c-{task.id}")

    def start(self, task: Task) -> None:
        for name in self.names(task):
            self.disks[task.node_id][name].append(task.id)

    def names(self, task: Task) -> Sequence[str]:
        return [one.name for one in list_volumes(self.now) if task.id in {user.id for user in one.tasks}]

    def settle(self) -> None:
        for _ in range(200):
            if not any([self.orchestrate(), self.equip(), self.place(), self.work(), self.keep()]):
                return
        raise AssertionError("the cluster never comes to rest")

    def keep(self) -> bool:
        changes, _ = reconcile_volumes(self.now, sorted(iter_pinned_task_ids(self.now)))
        if changes:
            self.do(*changes)
        if claims := plan_claims(self.now, list_subjects(self.now))[0]:
            self.do(*claims)
        return bool(changes or claims)
