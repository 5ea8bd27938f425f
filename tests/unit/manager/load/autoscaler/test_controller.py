"""The leader changes the number of tasks when it knows enough, and never while another change of the service
is under way.
"""

import pytest
from msgspec.structs import replace

from manager.dispatcher.usages import UsageCache
from manager.load.autoscaler.controller import EVALUATION_INTERVAL, METRICS_TTL, UPDATE_IDLE_AFTER, Autoscaler
from manager.loops.leader_loop import StoreDelta
from manager.store.snapshot import EMPTY_SNAPSHOT, Changes, Snapshot
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import NodeUsage, TaskUsage
from shoal_common.api.changes import Change, Put, Scale
from shoal_common.api.objects import Node, NodeStatus, Service, Task, UpdateStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.autoscale import (
    LABEL_CPU_TARGET,
    Autoscale,
    is_external_autoscaler,
    resolve_autoscale,
)
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, ReplicatedMode, ServiceMode, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState, TaskState, UpdateState
from testkit.assertions import GoldenTable
from testkit.snapshots import apply_changes, new_cluster

GOLDEN = GoldenTable("autoscaler_status")
WISH = Autoscale(min=2, max=5, cpu=50, up_after=0, down_after=0)


def spec(name: str = "web", replicas: int = 2, image: str = "a", **labels: str) -> ServiceSpec:
    mode = ServiceMode(replicated=ReplicatedMode(replicas=replicas))
    return ServiceSpec(
        name=name, mode=mode, labels=labels, task_template=TaskSpec(container_spec=ContainerSpec(image=image))
    )


class Leader:
    """A stage with its store; `hear` says what each task of the service uses."""

    def __init__(self, service: Service) -> None:
        self.clock = ManualClock()
        self.usages = UsageCache()
        self.now = EMPTY_SNAPSHOT
        self.put(Put(object=new_cluster()))
        self.put(Put(object=Node(id="n1", status=NodeStatus(state=NodeState.READY))))
        self.put(Put(object=service))
        template = self.now.services["s"].template_version
        running = TaskStatus(state=TaskState.RUNNING, ready=True)
        for slot in (1, 2):
            task = Task(
                id=f"t{slot}",
                service_id="s",
                slot=slot,
                node_id="n1",
                template_version=template,
                status=running,
            )
            self.put(Put(object=replace(task, desired_state=TaskState.RUNNING)))
        self.stage = Autoscaler(self.clock, self.usages)

    def put(self, *changes: Change) -> Snapshot:
        self.now = apply_changes(self.now, *changes)
        return self.now

    def hear(self, percent: float) -> None:
        tasks = tuple(TaskUsage(f"t{slot}", round(percent * 1e7), 0) for slot in (1, 2))
        self.usages.record(
            "n1", NodeUsage(nano_cpus=0, memory_bytes=0, tasks=tasks), now=self.clock.monotonic()
        )

    async def look(self) -> list[Change]:
        await self.clock.advance(EVALUATION_INTERVAL)
        self.stage.on_change(self.now, None)
        return list(self.stage.plan(self.now, self.stage.dequeue(100)).changes)

    @property
    def said(self) -> list[str]:
        return [one.summary for one in self.stage.get_reports()]


def web(**fields: object) -> Service:
    return Service(**{"id": "s", "spec": spec(), "extensions": Extensions(autoscale=WISH), **fields})


async def test_the_second_look_at_more_load_makes_more_tasks() -> None:
    leader = Leader(web())
    leader.hear(100)
    assert await leader.look() == [], "a new leader changes nothing at its first look"
    version = leader.now.services["s"].version
    reason = "cpu 100% (target 50%): scaled from 2 to 4"
    assert await leader.look() == [Scale(service_id="s", base=version, replicas=4, reason=reason)]
    assert leader.said == [f"4 of 2..5: {reason}"]
    assert leader.stage.dequeue(100) == [], "until the next look is due"


async def test_figures_that_are_old_or_missing_change_nothing() -> None:
    leader = Leader(web())
    leader.hear(100)
    await leader.clock.advance(METRICS_TTL)
    assert [await leader.look() for _ in range(3)] == [[]] * 3
    GOLDEN.check("service without metrics", leader.said)
    leader.hear(100)
    assert await leader.look() == [], "the windows begin anew"


async def test_nothing_changes_while_an_update_replaces_tasks_and_it_may_rest_for_days() -> None:
    """An update that waits for room needs fewer tasks to go on: each would wait for the other."""
    leader = Leader(web())
    service = leader.now.services["s"]
    leader.put(
        Put(
            object=replace(service, update_status=UpdateStatus(state=UpdateState.UPDATING)),
            base=service.version,
        )
    )
    leader.hear(100)
    for _ in range(round(UPDATE_IDLE_AFTER / EVALUATION_INTERVAL) - 1):
        assert await leader.look() == []
        GOLDEN.check("service being updated", leader.said)
    leader.hear(100)
    assert [len(await leader.look()) for _ in range(2)] == [0, 1]

    before = leader.now
    task = replace(before.tasks["t1"], id="t3", slot=3)
    leader.put(Put(object=task))
    leader.stage.on_change(leader.now, StoreDelta(before, Changes(tasks=frozenset({"t3"}))))
    assert await leader.look() == [], "it goes on"


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED])
async def test_a_paused_update_keeps_nobody_from_scaling(state: UpdateState) -> None:
    leader = Leader(web())
    service = leader.now.services["s"]
    paused = replace(service, spec=spec(image="b"), update_status=UpdateStatus(state=state))
    leader.put(Put(object=paused, base=service.version))
    leader.hear(100)
    assert [len(await leader.look()) for _ in range(2)] == [0, 1]


async def test_a_stopped_service_stays_stopped_and_new_limits_hold_without_figures() -> None:
    leader = Leader(web())
    stopped = replace(leader.now.services["s"], spec=spec(replicas=0))
    leader.put(Put(object=stopped, base=stopped.version))
    leader.hear(100)
    assert [await leader.look() for _ in range(3)] == [[]] * 3
    GOLDEN.check("service scaled to zero", leader.said)
    wish = replace(WISH, min=3)
    leader.put(Put(object=web(extensions=Extensions(autoscale=wish)), base=leader.now.services["s"].version))
    assert [one.replicas for one in await leader.look() if isinstance(one, Scale)] == [3]


async def test_labels_of_the_usual_tools_are_a_wish_unless_such_a_tool_runs() -> None:
    labels = {"swarm.autoscaler": "true", "swarm.autoscaler.minimum": "2", "swarm.autoscaler.maximum": "4"}
    leader = Leader(web(spec=spec(**labels), extensions=Extensions()))
    leader.hear(200)
    await leader.look()
    assert [one.replicas for one in await leader.look() if isinstance(one, Scale)] == [], "15 s are not over"
    await leader.clock.advance(13)
    leader.hear(200)
    assert [one.replicas for one in await leader.look() if isinstance(one, Scale)] == [4]
    leader.put(Put(object=Service(id="tool", spec=spec("tool", image="jcwimer/docker-swarm-autoscaler:0.3"))))
    assert await leader.look() == []
    assert leader.said == []


@pytest.mark.parametrize(
    ("least", "most", "wish"),
    [
        ("2", "4", Autoscale(min=2, max=4, cpu=LABEL_CPU_TARGET)),
        (None, "4", Autoscale(min=1, max=4, cpu=LABEL_CPU_TARGET)),
        *(
            (one, other, None)
            for one, other in (
                ("2", None),
                ("0", "4"),
                ("5", "4"),
                ("x", "4"),
                ("1", "9" * 5000),
                ("1", "²"),
                ("-1", "4"),
            )
        ),
    ],
)
def test_labels_that_nobody_checked_are_a_wish_or_none(
    least: str | None, most: str | None, wish: Autoscale | None
) -> None:
    labels = {"swarm.autoscaler": "true", "swarm.autoscaler.minimum": least, "swarm.autoscaler.maximum": most}
    labelled = spec(**{name: value for name, value in labels.items() if value is not None})
    assert resolve_autoscale(labelled, None, ()) == wish


@pytest.mark.parametrize(
    ("image", "is_one"),
    [
        ("jcwimer/docker-swarm-autoscaler:0.3", True),
        ("localhost:5000/scalebee@sha256:ab", True),
        ("autoscale/web:1", False),
        ("nginx", False),
    ],
)
def test_such_a_tool_is_known_by_its_image(image: str, is_one: bool) -> None:
    assert is_external_autoscaler(spec(image=image)) is is_one


async def test_news_of_one_service_tells_what_all_services_would() -> None:
    """Also where one of them is a tool that has the others wait, or no longer is."""
    leader = Leader(
        web(
            extensions=Extensions(),
            spec=spec(**{"swarm.autoscaler": "true", "swarm.autoscaler.maximum": "5"}),
        )
    )
    leader.stage.on_change(leader.now, None)
    for image, looks in (("scalebee", False), ("other", True)):
        before, tool = leader.now, leader.now.services.get("t")
        leader.put(
            Put(
                object=Service(id="t", spec=spec("tool", image=image)),
                base=0 if tool is None else tool.version,
            )
        )
        leader.stage.on_change(leader.now, StoreDelta(before, Changes(services=frozenset({"t"}))))
        await leader.clock.advance(EVALUATION_INTERVAL)
        assert leader.stage.dequeue(100) == (["s"] if looks else [])
