"""A scripted cluster with heartbeats, roles and volume moves that checks the budget after every change."""

from msgspec.structs import replace

from manager.orchestrator.plan import plan
from manager.orchestrator.volatile_state import VolatileState
from manager.queries.availability.volume_stops import plan_stop_request, plan_stop_tasks
from manager.scheduler.explain import explain_permanent_rejections
from manager.volumes.moves import plan as moves
from manager.volumes.steps import RequestStop, Wait
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.commands import MoveVolume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.states import Availability, NodeState, TaskState
from testkit.invariants import check_disruption_budget, check_stateful_identity
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.volumes.volume_world import VolumeWorld, database

STATEFUL = Extensions(stateful=True)


class BudgetWorld(VolumeWorld):
    def __init__(self, nodes=3):
        self.silent = set()
        """Nodes that have failed, but are not marked down yet."""
        self.unready = set()
        """Images whose tasks run without becoming ready."""
        self.stopped = []
        """The slots of the ready tasks that were told to stop, in order."""
        self.moves = {}
        super().__init__(nodes)
        self.script = lambda task: None if task.node_id in self.silent else runs(task)

    def do(self, *changes):
        before = self.now
        super().do(*map(self._apply_readiness, changes))
        check_disruption_budget(before, self.now)
        check_stateful_identity(self.now)
        for task in self.tasks():
            old = before.tasks.get(task.id)
            if old is not None and old.is_desired and old.is_ready and not task.is_desired:
                self.stopped.append(task.slot)

    def _apply_readiness(self, change):
        is_running = (
            isinstance(change, TaskChange) and change.status and change.status.state is TaskState.RUNNING
        )
        if is_running and self.image(self.now.tasks[change.id]) in self.unready:
            return replace(change, status=replace(change.status, ready=False))
        return change

    def want(self, keys=None, limit=500):
        self.volatile.observe_tasks(self.now, self.now.tasks, self.at)
        self.volatile.observe_services(self.now, self.now.services, self.at)
        return plan(
            self.now,
            timestamp=self.at,
            volatile=self.volatile,
            generate_id=lambda: f"t{next(self._ids):04}",
            keys=keys,
            limit=limit,
            find_infeasible_nodes=explain_permanent_rejections,
            has_heartbeat=lambda node_id, since: node_id not in self.silent and self.time > since,
        )

    # -- user actions ----------------------------------------------------------------------------------------
    def deploy(self, extensions=STATEFUL, *, volumes=False, replicas=3, **fields):
        spec = (
            database(replicas=replicas, **fields) if volumes else web(replicas=replicas, name="db", **fields)
        )
        self.create(spec, extensions=extensions)
        self.settle()
        return self

    def set_image(self, image, service_id="s1"):
        spec = self.now.services[service_id].spec
        container = replace(spec.task_template.container, image=image)
        template = replace(spec.task_template, container_spec=container)
        self.update(replace(spec, task_template=template), service_id)

    def set_options(self, **fields):
        service = self.now.services["s1"]
        self.do(
            Put(
                object=replace(service, extensions=replace(service.extensions, **fields)),
                base=service.version,
            )
        )

    def drain(self, node_id, **labels):
        self.change_node(node_id, availability=Availability.DRAIN, **labels)

    def activate(self, node_id):
        self.change_node(node_id, availability=Availability.ACTIVE)

    def move(self, name, target, **fields):
        self.ask(MoveVolume(request_id=f"m{self.now.version}", name=name, target=target, **fields))

    # -- faults and roles ------------------------------------------------------------------------------------
    def fail_node(self, node_id):
        self.change_node(node_id, state=NodeState.DOWN)

    def recover_node(self, node_id):
        self.silent.discard(node_id)
        self.change_node(node_id, state=NodeState.READY)

    def change_leader(self):
        self.volatile = VolatileState(leader_since=self.time)
        self.moves.clear()
        self._alarms = [(self.time, service_id) for service_id in self.now.services]

    def set_status(self, task, **fields):
        self.do(TaskChange(id=task.id, status=replace(task.status, **fields)))

    def elect(self, slot):
        for task in self.running():
            self.set_status(task, primary=task.slot == slot, replica=task.slot != slot)

    # -- queries ---------------------------------------------------------------------------------------------
    def task(self, slot, service_id="s1"):
        (task,) = (task for task in self.running(service_id) if task.slot == slot)
        return task

    def node(self, slot):
        return self.task(slot).node_id

    # -- the move controller ---------------------------------------------------------------------------------
    def keep(self):
        return any(
            [
                super().keep(),
                *(self._step_move(volumes[0].move.id) for volumes in moves.group_by_move(self.now)),
            ]
        )

    def _step_move(self, move_id):
        volumes, progress = (
            moves.get_job_volumes(self.now, move_id),
            self.moves.get(move_id, moves.MoveProgress()),
        )
        step = moves.next_step(self.now, volumes, progress, at=self.time)
        self.moves[move_id] = moves.record_success(
            step, progress, started_at=self.time, finished_at=self.time
        )
        changes = ()
        match step:
            case Wait(reason=reason):
                changes = moves.update_progress(volumes, wait_reason=reason)
            case RequestStop():
                changes = plan_stop_request(volumes)
            case moves.StopTasks():
                changes = plan_stop_tasks(volumes)
            case moves.Switch():
                changes = moves.plan_switch(self.now, volumes, at=self.at.wall)
            case moves.Abort(reason=reason):
                changes = moves.abort_move(volumes, reason, at=self.at.wall)
        if changes:
            self.do(*changes)
        return bool(changes) or not isinstance(step, Wait)
