"""A new task inherits the internal ports of its predecessors, if another task can serve while it waits."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.changes import TaskChange
from shoal_common.api.network.port_mismatch import EXPOSE_LABEL, FIRST_PORT_TIMEOUT
from shoal_common.api.objects import Task
from shoal_common.api.reports import Standby
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, UpdateConfig
from shoal_common.api.states import TaskState
from tests.unit.manager.orchestrator.conftest import World, web


class BackendWorld(World):
    """A cluster whose tasks wait for their inherited ports until `finish` is called."""

    def assigned(self, task: Task) -> AssignedTask:
        return build_assigned_task(self.now, task, previous=None, version=1)

    def work(self) -> bool:
        before, has_changed = self.now.tasks, super().work()
        for task in self.running():
            if before[task.id].state < TaskState.RUNNING and (ports := self.assigned(task).inherited_ports):
                status = replace(task.status, ready=False, standby=Standby(awaited_ports=ports))
                self.do(TaskChange(id=task.id, status=status))
        return has_changed

    def deploy(self, image: str, order: str = "start-first", **fields: object) -> None:
        config = UpdateConfig(parallelism=1, order=order, failure_action="rollback")
        (self.update if self.now.services else self.create)(web(image, 2, update_config=config), **fields)
        self.wait(6)

    def finish(self, image: str, ports: tuple[int, ...] | None) -> None:
        for task in self.running():
            if self.image(task) == image:
                status = replace(task.status, ready=True, standby=None, internal_ports=ports)
                self.do(TaskChange(id=task.id, status=status))
        self.wait(6)

    def list_serving(self) -> list[str]:
        return sorted(self.image(task) for task in self.wanted() if task.is_ready)


@pytest.mark.parametrize(
    ("ports", "serving"),
    [((3000,), ["new", "old"]), ((), ["new", "new"]), (None, ["new", "old"])],
    ids=["kept", "dropped", "older node"],
)
def test_each_replica_waits_unless_the_first_has_dropped_the_port(ports, serving: list[str]) -> None:
    world = BackendWorld()
    world.deploy("old")
    world.finish("old", (3000,))
    world.deploy("abandoned")
    world.deploy("new")
    assert world.list_serving() == ["old", "old"]
    world.finish("new", ports)
    assert world.list_serving() == serving


@pytest.mark.parametrize("case", ["worker", "stateful"])
def test_update_does_not_wait_where_port_inheritance_does_not_apply(case: str) -> None:
    world = BackendWorld()
    extensions = Extensions(stateful=case == "stateful")
    world.deploy("old", extensions=extensions)
    world.finish("old", None if case == "worker" else (3000,))
    world.deploy("new", extensions=extensions)
    world.wait(10)
    assert world.list_serving() == ["new", "new"]


def test_stop_first_update_keeps_an_old_replica_until_the_first_new_one_listens() -> None:
    world = BackendWorld()
    world.deploy("old", "stop-first")
    world.finish("old", (3000,))
    world.deploy("new", "stop-first")
    world.wait(10)
    assert world.list_serving() == ["old"]
    world.finish("new", (3000,))
    assert world.list_serving() == ["new"]


def test_only_replica_of_a_stop_first_service_waits_for_no_port() -> None:
    world = BackendWorld()
    world.create(web("old", 1))
    world.wait(6)
    world.finish("old", (3000,))
    world.update(web("new", 1))
    world.wait(10)
    assert world.list_serving() == ["new"]


@pytest.mark.parametrize(("was_declared", "serving"), [(False, "old"), (True, "new")])
def test_port_that_no_old_task_was_asked_about_is_awaited(was_declared: bool, serving: str) -> None:
    world, labels = BackendWorld(), {EXPOSE_LABEL: "3000"}
    world.create(replace(web("old", 1), labels=labels if was_declared else {}))
    world.wait(6)
    world.update(replace(web("new", 1, update_config=UpdateConfig(order="start-first")), labels=labels))
    world.wait(10)
    assert world.list_serving() == [serving]


def test_wait_does_not_count_against_the_progress_deadline() -> None:
    world = BackendWorld()
    world.deploy("old")
    world.finish("old", (3000,))
    world.deploy("new", extensions=Extensions(update_progress_deadline=10 * SECOND))
    world.wait(FIRST_PORT_TIMEOUT - 5)
    world.finish("new", ())
    world.wait(10)
    assert (world.status()[0], world.list_serving()) == ("completed", ["new", "new"])


def test_declared_tcp_ports_reach_a_running_task() -> None:
    world = BackendWorld()
    world.create(web("old", 1))
    world.settle()
    (task,) = world.running()
    before = world.now
    label = "80,81/tcp,53/udp,90-91,10000-20000,99999,x,"
    world.update(replace(web("old", 1), labels={EXPOSE_LABEL: label}))
    assert find_affected_objects(before, world.now, world.now.changes_since(before)).tasks == {
        task.node_id: {task.id}
    }
    world.settle()
    assert [other.id for other in world.running()] == [task.id]
    assert world.assigned(task).declared_ports == (80, 81, 90, 91)
