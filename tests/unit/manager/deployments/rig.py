"""A leader's real admission and controllers on virtual time, with scripted nodes.

A task behaves as its image name says: `crash`, `exit` (code 0) or `close` (stops being ready), each at once
or after N seconds as in `crash-N`; `unhealthy`, `unready`, `pulling` (never starts), `missing` (rejected at
once), `unstartable` (rejected at the start) or `slow` (starts when the test removes the image from `Rig.held`).
Any other task runs.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count

from msgspec.structs import replace

from manager.allocator.controller import Allocator
from manager.controlapi.control import Control
from manager.controlapi.deployment_actions import AdmittedActions
from manager.controlapi.stacks.runs import expire_runs
from manager.deployments.controller import DeploymentController
from manager.deployments.progress import get_service_progress
from manager.loops.leader_loop import LeaderLoop
from manager.loops.reconcilers import Reconciler, ReconcilerLoop
from manager.orchestrator.controller import Orchestrator
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.secret_versions.controller import SecretVersionController
from manager.queries.availability.reserves import is_answering
from manager.scheduler.controller import Scheduler
from manager.scheduler.explain import explain_permanent_rejections
from manager.store.store import Store
from manager.web.traffic import TrafficHistory
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.cluster_spec import ClusterSpec, OrchestrationConfig
from shoal_common.api.commands import AsUser, AttributedCommand, CreateService, DeployStack, UpdateService
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Node, NodeStatus
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.services.exit_reasons import UNHEALTHY
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    STACK_LABEL,
    ContainerSpec,
    NetworkAttachmentConfig,
    ReplicatedMode,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.sim import virtual_time
from tests.sim.virtual_time import LoopClock

ONE_SHOT = RestartPolicy(condition="none")


def service(name, image="v1", *, replicas=1, restarts_after=(), restart=None, placement=None, **fields):
    """Return a service's spec and extensions. `fields` belong to either."""
    options = {key: fields.pop(key) for key in list(fields) if key in Extensions.__struct_fields__}
    labels = {STACK_LABEL: "shop", **fields.pop("labels", {})}
    if restarts_after:
        labels[RESTARTS_AFTER_LABEL] = ",".join(restarts_after)
        options["depends_on"] = tuple(Dependency(service=f"shop_{other}") for other in restarts_after)
    template = TaskSpec(
        container_spec=fields.pop("container", ContainerSpec(image=image)),
        restart_policy=restart or RestartPolicy(delay=SECOND),
        placement=placement,
        networks=tuple(NetworkAttachmentConfig(target=target) for target in fields.pop("networks", ())),
    )
    fields.setdefault("mode", ServiceMode(replicated=ReplicatedMode(replicas=replicas)))
    return ServiceSpec(name=f"shop_{name}", labels=labels, task_template=template, **fields), Extensions(
        **options
    )


class Rig:
    def __init__(self):
        self.clock, self.store = LoopClock(), Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.control = Control(store=self.store, proposer=self.proposer, clock=self.clock)
        self._ids = count()
        self.traffic = TrafficHistory()
        self.id_random = None
        """If set, IDs are unordered, as real ones are."""
        self.held = {"slow"}
        self.outage = ""
        """If set, such as to `crash-2`, every task of an image `v1`, `v2` and so on behaves like that image."""
        self.silent = set()
        """Nodes that send no heartbeats."""
        self.check_traffic = None
        """If set, the next leader has nodes check a deployment's traffic with it."""
        self.cleanups = []
        self.cleanup_may_finish = asyncio.Event()
        self.controller = None
        self._term_ended = asyncio.Event()

    @property
    def snapshot(self):
        return self.store.snapshot

    @property
    def deployment(self):
        return self.snapshot.deployments[self.snapshot.current_revision("shop").id]

    @property
    def states(self):
        return [self.snapshot.deployments[item.id].state.value for item in self.snapshot.revisions_of("shop")]

    def generate_id(self):
        return f"id{self.id_random.randrange(10) if self.id_random else ''}{next(self._ids):05}"

    def get(self, name):
        return self.snapshot.get_by_name(Kind.SERVICE, f"shop_{name}")

    def image(self, name):
        return self.get(name).spec.task_template.container.image

    def serving(self, name):
        """Return the images of the service's ready tasks. A reserve counts while it answers."""
        tasks = self.snapshot.tasks_of(self.get(name).id).values()
        tasks = [task for task in tasks if not task.is_reserve or is_answering(self.snapshot, task)]
        return sorted(self.snapshot.template_of(task).spec.container.image for task in tasks if task.is_ready)

    def restarts(self, name):
        return self.get(name).spec.task_template.force_update

    def progress(self, name):
        since = self.snapshot.current_revision("shop").version
        return get_service_progress(self.snapshot, f"shop_{name}", self.get(name).id, since=since)

    async def execute(self, command):
        await self.control.execute(None, command)

    async def deploy(
        self, *services, parts=(), trees=(), is_project=True, user="", admin="", following=None, **options
    ):
        commands = list(parts)
        for spec, extensions in services:
            live = self.snapshot.get_by_name(Kind.SERVICE, spec.name)
            if live is None:
                commands.append(CreateService(id=self.generate_id(), spec=spec, extensions=extensions))
            else:
                commands.append(self._build_update(live, spec, extensions))
        command = DeployStack(
            request_id=self.generate_id(),
            spec=StackSpec(name="shop", text="services: {}", is_project=is_project),
            parts=tuple(commands),
            trees=trees,
            following=following,
            deployment=options.get("deployment")
            or DeploymentOptions(**{"restart_dependents": True, **options}),
        )
        if admin:
            command = AttributedCommand(by=admin, user=admin, command=command)
        await self.execute(AsUser(person=user, command=command) if user else command)

    async def update(self, spec, extensions):
        """Change a service outside a deploy."""
        await self.execute(
            self._build_update(self.snapshot.get_by_name(Kind.SERVICE, spec.name), spec, extensions)
        )

    def build_restart(self, name):
        live = self.get(name)
        template = replace(live.spec.task_template, force_update=self.restarts(name) + 1)
        command = self._build_update(live, live.spec, live.extensions)
        return replace(command, spec=replace(live.spec, task_template=template))

    def _build_update(self, live, spec, extensions):
        template = replace(spec.task_template, force_update=live.spec.task_template.force_update)
        return UpdateService(
            request_id=self.generate_id(),
            id=live.id,
            version=live.version,
            spec=replace(spec, task_template=template),
            extensions=extensions,
        )

    async def put(self, item, **changes):
        await self.proposer.propose([Put(object=replace(item, **changes), base=item.version)])

    async def limit_history(self, limit):
        orchestration = OrchestrationConfig(task_history_retention_limit=limit)
        await self.put(self.snapshot.cluster, spec=ClusterSpec(orchestration=orchestration))

    async def report(self, name, state=TaskState.FAILED, err="task: non-zero exit (1)", **fields):
        """Change the status of one of the service's running tasks. By default, the task crashes."""
        tasks = self.snapshot.tasks_of(self.get(name).id).values()
        task_id = min(task.id for task in tasks if task.state is TaskState.RUNNING and not task.is_reserve)
        await self.proposer.propose(
            [TaskChange(id=task_id, status=TaskStatus(state=state, err=err, **fields))]
        )

    async def change_leader(self):
        self._term_ended.set()
        await asyncio.sleep(0.01)

    # -- the simulated cluster -------------------------------------------------------------------------------
    @asynccontextmanager
    async def running(self):
        nodes = [
            Node(
                id=name,
                description=NodeDescription(hostname=name, feature_level=FEATURE_LEVEL),
                status=NodeStatus(state=NodeState.READY),
            )
            for name in ("n1", "n2")
        ]
        cluster = new_cluster()
        await self.proposer.propose([Put(object=item) for item in (cluster, *nodes)])
        async with background(self._run_nodes, self._lead):
            yield self

    async def _lead(self):
        clock = self.clock
        while True:
            self._term_ended.clear()
            actions = AdmittedActions(
                self.store, self.proposer, self.control.team_member_lock, self.generate_id
            )
            releases = ReleaseState(self.traffic)
            self.controller = DeploymentController(
                self.store,
                self.proposer,
                clock,
                actions=actions,
                remove_old_images=self._remove_old_images,
                releases=releases,
                check_traffic=self.check_traffic,
            )
            controllers = (
                Orchestrator(
                    clock, self.generate_id, explain_permanent_rejections, self._has_heartbeat, releases
                ),
                Allocator(),
                Scheduler(clock),
                SecretVersionController(clock),
            )
            loops = [
                LeaderLoop(controller, self.store, self.proposer, clock).run for controller in controllers
            ]
            expiry = Reconciler(partial(self._expire_runs, leader_since=clock.wall()))
            loops.append(ReconcilerLoop([expiry], self.store, self.proposer, clock).run)
            async with background(self.controller.run, *loops):
                await self._term_ended.wait()

    def _expire_runs(self, snapshot, leader_since):
        return expire_runs(snapshot, self.clock.wall(), leader_since)

    def _has_heartbeat(self, node_id, _since):
        return node_id not in self.silent

    async def _remove_old_images(self, stack):
        self.cleanups.append(stack)
        await self.cleanup_may_finish.wait()

    async def _run_nodes(self):
        while True:
            revision = self.store.latest.revision
            await self.store.latest.wait_change_within(
                self.clock.timeout(1.0), revision - bool(self._next_changes())
            )
            await asyncio.sleep(0.05)
            if changes := self._next_changes():
                with suppress(StaleSnapshot):
                    await self.proposer.propose(changes)

    def _next_changes(self):
        changes = []
        for task in self.snapshot.tasks.values():
            is_up = task.node_id and self.snapshot.nodes[task.node_id].status.state is NodeState.READY
            if is_up and TaskState.ASSIGNED <= task.state <= TaskState.RUNNING:
                status = self._next_status(task, self.snapshot.template_of(task).spec.container.image)
                if status is not None and (status.state > task.state or status.ready < task.status.ready):
                    if task.status.container or TaskState.READY <= status.state <= TaskState.RUNNING:
                        status = replace(status, container=ContainerStatus(container_id=task.id))
                    if status.state.is_terminal:
                        status = replace(status, uptime=self._measure_uptime(task))
                    changes.append(TaskChange(id=task.id, status=status))
        return changes

    def _measure_uptime(self, task):
        return self.clock.wall() - task.status.timestamp if task.state is TaskState.RUNNING else 0

    def _next_status(self, task, image):
        if task.assigned_state >= TaskState.SHUTDOWN:
            return TaskStatus(state=TaskState.SHUTDOWN)
        if self.outage and image.startswith("v"):
            image = self.outage
        if image == "pulling":
            return TaskStatus(state=TaskState.PREPARING)
        if image == "missing" or (image == "unstartable" and task.desired_state is not TaskState.READY):
            return TaskStatus(state=TaskState.REJECTED, err=image)
        if task.desired_state is TaskState.READY:
            return TaskStatus(state=TaskState.READY)
        if image in self.held:
            return TaskStatus(state=TaskState.STARTING)
        if image == "unhealthy":
            return TaskStatus(state=TaskState.RUNNING, ready=False, err=UNHEALTHY)
        if image == "unready":
            return TaskStatus(state=TaskState.RUNNING, ready=False, err="not ready: connection refused")
        if task.state is not TaskState.RUNNING:
            return TaskStatus(state=TaskState.RUNNING)
        name, _, uptime = image.partition(":")[0].partition("-")
        is_due = uptime.isdigit() and self.clock.wall() >= task.status.timestamp + int(uptime) * SECOND
        is_due |= not uptime
        if name == "close" and is_due and task.is_ready:
            return TaskStatus(state=TaskState.RUNNING, ready=False, err="readiness: port 80 is closed")
        if name == "crash" and is_due:
            return TaskStatus(state=TaskState.FAILED, err="task: non-zero exit (1)")
        return TaskStatus(state=TaskState.COMPLETE) if name == "exit" and is_due else None


def with_rig(test):
    """Run an async test on virtual time. It receives a running `Rig`, and optionally a parameter `case`."""

    async def run(*args):
        async with Rig().running() as rig:
            await test(rig, *args)

    def run_once():
        virtual_time.run(run(), at_most=86400)

    def run_case(case):
        virtual_time.run(run(case), at_most=86400)

    # pytest reads the signature, so only a parametrized test may have an argument.
    return run_case if test.__code__.co_argcount > 1 else run_once
