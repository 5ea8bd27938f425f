"""The load meter samples autoscaling metrics from tasks. A failed probe is reported and delays no other."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import AssignedTask, TaskLoad
from shoal_common.api.services.autoscale import MetricsRequest
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.probes import PortProbe
from testkit.assertions import GoldenTable
from testkit.fakes.memory_engine import ContainerBehavior, MemoryEngine
from testkit.fakes.memory_sandbox import MemorySandbox
from tests.unit.worker.worker_fixtures import HOST, assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import SandboxPlan
from worker.tasks.container_plan import build_container_plan
from worker.tasks.load_meter import (
    COUNT_DELAY_FACTOR,
    QUERY_TIMEOUT,
    SAMPLE_INTERVAL,
    LoadMeter,
    parse_metric_value,
    parse_response_body,
)

GOLDEN = GoldenTable("load_probe_errors")


class Node:
    """Tasks that run, and the meter that asks them."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.behaviors: dict[str, ContainerBehavior] = {}
        self.engine = MemoryEngine(self.clock, images=["app"], behave=lambda plan: self.behaviors[plan.name])
        self.sandbox = MemorySandbox()
        self.request: list[tuple[AssignedTask, str]] = []
        self.meter = LoadMeter(lambda: self.request, self.engine, self.sandbox, self.clock)

    async def run(
        self, name: str, question: MetricsRequest, behavior: ContainerBehavior | None = None
    ) -> None:
        task = replace(assigned(name), load=question)
        self.behaviors[task.name] = behavior or ContainerBehavior()
        container_id = await self.engine.create(build_container_plan(task, HOST, SandboxPlan(), ()))
        await self.engine.start(container_id)
        self.request.append((task, container_id))


async def test_each_task_is_sampled_for_its_requested_metrics() -> None:
    node = Node()
    await node.run("web", MetricsRequest(connections=True, test=("HTTP", "8080/queue")))
    await node.run(
        "cmd", MetricsRequest(test=("CMD-SHELL", "redis-cli llen jobs")), ContainerBehavior(prints="17\n")
    )
    node.sandbox.connections["web"] = 5
    node.sandbox.answers[8080] = b"HTTP/1.1 200 OK\r\nX: y\r\n\r\n12.5\n"
    async with background(node.meter.run):
        await node.clock.advance(0)
        assert set(node.meter.latest) == {
            TaskLoad(task_id="web", connections=5, number=12.5),
            TaskLoad(task_id="cmd", number=17.0),
        }
        assert node.engine.execs == [("web.1.cmd", ("/bin/sh", "-c", "redis-cli llen jobs"))]
        del node.request[0]
        await node.clock.advance(SAMPLE_INTERVAL)
        assert [one.task_id for one in node.meter.latest] == ["cmd"]


async def test_failed_or_hung_probe_is_reported_and_does_not_delay_others() -> None:
    node = Node()
    await node.run("silent", MetricsRequest(connections=True, test=("HTTP", "1/x")))
    await node.run("closed", MetricsRequest(test=("HTTP", "2/x")))
    await node.run(
        "failing", MetricsRequest(test=("CMD", "x")), ContainerBehavior(answers=3, prints="no such\nqueue")
    )
    await node.run("good", MetricsRequest(test=("CMD", "x")), ContainerBehavior(prints="1"))
    node.sandbox.answers[1] = None
    async with background(node.meter.run):
        await node.clock.advance(0)
        assert {one.task_id: one.problem for one in node.meter.latest} == {
            "closed": "Connection refused",
            "failing": "exit code 3: no such queue",
            "good": "",
            "silent": "",
        }
        await node.clock.advance(QUERY_TIMEOUT)
        [silent] = [load for load in node.meter.latest if load.task_id == "silent"]
        assert silent == TaskLoad(task_id="silent", connections=0, problem=silent.problem)
        GOLDEN.check("timeout", silent.problem)


@pytest.mark.parametrize(("text", "number"), [("0", 0.0), (" 12.5\n", 12.5), ("1e3", 1000.0)])
def test_single_number_is_parsed_as_the_metric_value(text: str, number: float) -> None:
    assert parse_metric_value(text) == number


@pytest.mark.parametrize(
    "text",
    [
        "",
        "many",
        "nan",
        "-1",
        "1\n2",
    ],
)
def test_invalid_metric_value_is_rejected(text: str) -> None:
    with GOLDEN.raises(ValueError, repr(text)):
        parse_metric_value(text)


@pytest.mark.parametrize(
    "answer",
    [
        b"SSH-2.0",
        b"HTTP/1.1 404 Not Found\r\n\r\n5",
        b"HTTP/1.1 302 Found\r\nLocation: /y\r\n\r\n",
    ],
)
def test_unsuccessful_or_malformed_http_response_is_rejected(answer: bytes) -> None:
    with GOLDEN.raises(ValueError, repr(answer)):
        parse_response_body(PortProbe(port=80, path="/x"), answer)


async def test_only_ready_tasks_with_requested_metrics_are_sampled(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(answers=1))
    question = MetricsRequest(connections=True)
    readiness = Readiness(test=("CMD", "x"))
    async with stage.daemon() as daemon:
        serving, other = replace(assigned("t1"), load=question), assigned("t2", slot=2)
        unready = replace(assigned("t3", slot=3), load=question, readiness=readiness)
        await daemon.complete(serving, other, unready)
        assert [task.id for task, _ in daemon.worker.load_targets] == ["t1"]


async def test_slow_connection_counts_are_sampled_less_often() -> None:
    node = Node()
    await node.run("web", MetricsRequest(connections=True))
    counts = []

    async def slowly(task_id: str) -> int:
        await node.clock.sleep(1)
        counts.append(task_id)
        return 7

    node.sandbox.count_connections = slowly  # type: ignore[method-assign]
    async with background(node.meter.run):
        await node.clock.advance(1)
        assert node.meter.latest == (TaskLoad(task_id="web", connections=7),)
        await node.clock.advance(COUNT_DELAY_FACTOR - 1)
        assert len(counts) == 1
        await node.clock.advance(2 * SAMPLE_INTERVAL)
        assert len(counts) == 2
