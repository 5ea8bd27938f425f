"""A cluster whose nodes plan containers with the worker's own code, for tests of stateful services."""

from itertools import count

from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import CreateService, UpdateService
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.states import NodeState, TaskState
from tests.unit.manager.volumes.volume_world import VolumeWorld, database
from tests.unit.worker.worker_fixtures import HOST
from worker.interfaces import SandboxPlan
from worker.tasks.container_plan import build_container_plan
from worker.volumes.anonymous import with_image_volumes

STATEFUL, STATELESS = Extensions(stateful=True), Extensions()
IMAGE_VOLUMES = {"postgres": ["/var/lib/pg"]}


def db(*sources, replicas=3, sticky="", **fields):
    return database(*sources, replicas=replicas, sticky=sticky, **fields)


def with_mounts(spec, *mounts):
    container = replace(spec.task_template.container, mounts=mounts)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


class StatefulWorld(VolumeWorld):
    """`mounted` has the volumes of each task's container. Commands return their warnings about volumes."""

    def __init__(self, nodes=3):
        super().__init__(nodes)
        self.mounted = {}
        self.request_ids = (f"r{number}" for number in count())

    def submit(self, command):
        admission = admit(self.now, command)
        self.do(*admission.changes)
        self.wait(10, step=5)
        return [warning for warning in admission.warnings if "volume" in warning]

    def deploy(self, spec, extensions=STATEFUL, service_id="s1", **fields):
        service = self.now.services.get(service_id)
        if service is None:
            return self.submit(CreateService(id=service_id, spec=spec, extensions=extensions))
        return self.submit(
            UpdateService(
                request_id=next(self.request_ids),
                id=service_id,
                version=service.version,
                spec=spec,
                extensions=extensions,
                **fields,
            )
        )

    def replicas(self, service_id="s1"):
        """Return (node, volume...) of each running task, by slot."""
        return {task.slot: (task.node_id, *self.mounted[task.id]) for task in self.running(service_id)}

    def work(self):
        changes = []
        for task in self.now.tasks.values():
            node = self.now.nodes.get(task.node_id)
            if node is None or node.status.state is not NodeState.READY:
                continue
            state = self.script(task) if TaskState.ASSIGNED <= task.state <= TaskState.RUNNING else None
            if state is None or state <= task.state:
                continue
            assigned, status = build_assigned_task(self.now, task, previous=None, version=1), task.status
            if status.container is None and state <= TaskState.RUNNING:
                status = self.create_container(assigned)
            elif assigned.keeps_volumes and status.container and not status.anonymous_volumes:
                paths = IMAGE_VOLUMES.get(assigned.spec.container.image, ())
                status = replace(status, anonymous_volumes=dict.fromkeys(paths, f"generated-{task.id}"))
            changes.append(TaskChange(id=task.id, status=replace(status, state=state)))
        if changes:
            self.do(*changes)
        return bool(changes)

    def create_container(self, assigned):
        plan, anonymous = build_container_plan(assigned, HOST, SandboxPlan(), ()), {}
        if assigned.keeps_volumes:
            plan, anonymous = with_image_volumes(plan, assigned, IMAGE_VOLUMES.get(plan.spec.image, ()))
        self.mounted[assigned.id] = [mount.source for mount in plan.spec.mounts]
        named = {mount.target for mount in plan.spec.mounts if mount.source}
        return TaskStatus(
            container=ContainerStatus(container_id=assigned.id),
            anonymous_volumes=anonymous,
            anonymous_targets=tuple(
                path for path in IMAGE_VOLUMES.get(plan.spec.image, ()) if path not in named
            ),
        )
