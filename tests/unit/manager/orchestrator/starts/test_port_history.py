"""A new task must open the ports of its routes, and the published ports on which it takes over traffic."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import TaskChange
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import Task, UpdateStatus
from shoal_common.api.services.extensions import Dependency, Extensions, Readiness
from shoal_common.api.specs import EndpointSpec, PortConfig, RestartPolicy, ServiceSpec, UpdateConfig
from shoal_common.api.states import TaskState, UpdateState
from tests.unit.manager.orchestrator.conftest import World, web

OPEN_PORTS = {"good": (80,), "both": (80, 443)}
"""By image. Other images never listen."""
ROUTES = Extensions(
    web=Web(routes=(WebRoute(host="a.example", port=80), WebRoute(host="b.example", port=443)))
)


class ListeningWorld(World):
    """A cluster whose tasks are ready if their image opens the required ports."""

    def __init__(self, *, history: int = 1) -> None:
        super().__init__(history=history)
        self.network("ingress", ingress=True)

    def required(self, task: Task) -> tuple[int, ...]:
        return build_assigned_task(self.now, task, previous=None, version=1).required_ports

    def work(self) -> bool:
        before, has_changed = self.now.tasks, super().work()
        for task in self.tasks():
            status = replace(task.status, open_ports=before[task.id].status.open_ports)
            if task.state is TaskState.RUNNING and not before[task.id].is_ready:
                ports = OPEN_PORTS.get(self.image(task), ())
                is_ready = set(self.required(task)) <= set(ports)
                status = replace(status, ready=is_ready, open_ports=ports if is_ready else ())
            if status != task.status:
                self.do(TaskChange(id=task.id, status=status))
        return has_changed

    def deploy(self, spec: ServiceSpec, **fields: object) -> list[str]:
        """Return the images of the tasks that are ready afterward."""
        (self.update if "s1" in self.now.services else self.create)(spec, **fields)
        self.wait(10)
        return [self.image(task) for task in self.wanted() if task.is_ready]


def published(
    image: str, ports: tuple[int, ...] = (80, 443), order: str = "", replicas: int = 1
) -> ServiceSpec:
    return web(
        image,
        replicas,
        endpoint_spec=EndpointSpec(ports=tuple(PortConfig(target_port=port) for port in ports)),
        update_config=UpdateConfig(parallelism=1, order=order),
        restart_policy=RestartPolicy(delay=0),
    )


@pytest.mark.parametrize(("order", "serving"), [("stop-first", []), ("start-first", ["good"])])
def test_served_port_is_required_across_broken_releases(order: str, serving: list[str]) -> None:
    world = ListeningWorld()
    world.deploy(published("good", order=order))
    for number in range(4):
        assert world.deploy(published(f"broken{number}", order=order)) == serving
    assert world.deploy(published("both", order=order)) == ["both"]


@pytest.mark.parametrize(("ready_for", "state"), [(None, "paused"), (3, "paused"), (6, "completed")])
def test_monitor_period_starts_when_the_task_is_ready(ready_for: int | None, state: str) -> None:
    world = ListeningWorld()
    world.deploy(published("good"))
    world.deploy(published("slow"))
    (task,) = world.running()
    if ready_for is not None:
        world.report(task.id, TaskState.RUNNING)
        world.wait(ready_for)
    world.report(task.id, TaskState.FAILED)
    world.settle()
    assert world.status()[0] == state


@pytest.mark.parametrize(("has_recovered", "state"), [(False, "paused"), (True, "completed")])
def test_exit_during_the_monitor_period_counts_although_the_engine_reports_it_late(has_recovered, state):
    world = ListeningWorld()
    world.deploy(published("good"))
    world.deploy(published("slow"))
    (task,) = world.running()
    world.report(task.id, TaskState.RUNNING)
    world.wait(3)
    world.report(task.id, TaskState.RUNNING, ready=False)
    world.wait(1)
    world.report(task.id, TaskState.RUNNING, ready=has_recovered)
    world.wait(3)
    world.report(task.id, TaskState.FAILED)
    world.settle()
    assert world.status()[0] == state


def test_replicas_added_by_a_broken_release_are_not_ready() -> None:
    world = ListeningWorld()
    world.deploy(published("good", order="start-first"))
    assert world.deploy(published("broken", order="start-first", replicas=3)) == ["good"]


def test_unused_and_unpublished_ports_are_not_required() -> None:
    world = ListeningWorld()
    for image in ("idle1", "idle2", "both"):
        assert world.deploy(published(image)) == [image]
    assert world.deploy(published("good")) == []
    assert world.deploy(published("good", ports=(80,))) == ["good"]


@pytest.mark.parametrize("history", [1, 5])
def test_rollback_does_not_need_the_ports_of_a_later_version(history: int) -> None:
    world = ListeningWorld(history=history)
    world.deploy(published("good"))
    world.deploy(published("both"))
    status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED)
    assert world.deploy(published("good"), update_status=status) == ["good"]


def test_first_task_needs_the_ports_of_all_routes() -> None:
    world = ListeningWorld()
    assert world.deploy(published("good", ()), extensions=ROUTES) == []
    assert world.deploy(published("both", ())) == ["both"]


def test_restart_does_not_wait_for_a_route_that_the_version_never_served() -> None:
    world = ListeningWorld()
    world.deploy(published("good"))
    world.deploy(published("good"), extensions=ROUTES)
    world.report(world.running()[0].id, TaskState.FAILED, open_ports=(80,))
    world.wait(1)
    assert [world.required(task) for task in world.running()] == [(80,)]


@pytest.mark.parametrize(
    ("order", "condition", "is_ready"),
    [("", "service_started", False), ("", "service_healthy", True), ("start-first", "service_started", True)],
)
def test_task_does_not_wait_for_a_sidecar_that_waits_for_it(
    order: str, condition: str, is_ready: bool
) -> None:
    world = ListeningWorld()
    options = Extensions(companion_of="web", depends_on=(Dependency(service="web", condition=condition),))
    world.create(web(name="app"), "s2", extensions=options)
    assert bool(world.deploy(published("vpn", (), order), extensions=ROUTES)) is is_ready


@pytest.mark.parametrize(
    ("extensions", "watched"),
    [
        (Extensions(), (21, 8080, 8081)),
        (ROUTES, (21, 80, 443, 8080, 8081)),
        (replace(ROUTES, primary=Readiness(test=("CMD", "true"))), (80, 443)),
    ],
    ids=["published", "routes", "primary"],
)
def test_watched_ports_omit_ranges_and_ports_that_depend_on_a_role(
    extensions: Extensions, watched: tuple[int, ...]
) -> None:
    world = ListeningWorld()
    world.deploy(published("both", (21, 8080, 8081, *range(30000, 30010))), extensions=extensions)
    assert (
        build_assigned_task(world.now, world.wanted()[0], previous=None, version=1).watched_ports == watched
    )


@pytest.mark.parametrize(("condition", "watched"), [("service_started", (80,)), ("service_healthy", ())])
def test_port_is_not_watched_if_its_sidecar_needs_a_ready_task(
    condition: str, watched: tuple[int, ...]
) -> None:
    world = ListeningWorld()
    options = Extensions(companion_of="web", depends_on=(Dependency(service="web", condition=condition),))
    world.create(web(name="app"), "s2", extensions=options)
    world.deploy(published("vpn", (80,)))
    (task,) = world.now.tasks_of("s1").values()
    assert build_assigned_task(world.now, task, previous=None, version=1).watched_ports == watched
