"""The worker records who ended a task, and trusts an exit code only if the engine did not cause the exit."""

from pathlib import Path
from signal import SIGHUP, SIGTERM

import pytest
from msgspec.structs import replace

from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_ITSELF,
    ENDED_BY_OPERATOR,
    ENDED_BY_RESTART,
    ENDED_BY_SIGNAL,
    ENDED_OUT_OF_MEMORY,
    ENDED_UNKNOWN,
    ENDED_UNSTARTED,
)
from shoal_common.api.specs import SECOND, RestartPolicy
from shoal_common.api.states import TaskState
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.engines.docker.missed_stops import EngineHistory
from worker.interfaces import ContainerState
from worker.tasks.actions import Report, Wait
from worker.tasks.engine_watch import PING_INTERVAL
from worker.tasks.lifecycle import Observations, next_action
from worker.tasks.record import TaskRecord, build_task_status

JOB = assigned(desired=TaskState.COMPLETE)
INTERRUPTED = (TaskState.FAILED, ENDED_BY_ENGINE)


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


def container(stage: Stage) -> str:
    return stage.engine.containers()[0].id


def outcome(stage: Stage) -> tuple[TaskState, str]:
    return stage.last("t1").state, stage.last("t1").end_cause


@pytest.mark.parametrize("code", [0, 143])
@pytest.mark.parametrize("stop_time", [0, 60])
@pytest.mark.parametrize("is_socket_activated", [False, True])
async def test_task_stopped_by_engine_fails_once_it_has_exited(stage, code, stop_time, is_socket_activated):
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        (stage.engine.hold if is_socket_activated else stage.engine.refuse_calls)()
        stage.engine.signal_externally(container(stage), SIGTERM)
        await stage.clock.advance(stop_time)
        assert outcome(stage) == (TaskState.RUNNING, "")
        stage.engine.exit(container(stage), code)
        await stage.clock.advance(6)
        assert outcome(stage) == INTERRUPTED
        assert stage.last("t1").container.exit_code == (code if code and not stop_time else 255)


async def test_start_that_fails_as_the_engine_stops_is_retried(stage):
    def begin_shutdown(_plan):
        stage.engine.refuse_calls()
        return ContainerBehavior(start_error="failed to update store")

    stage.engine.behave = begin_shutdown
    async with stage.daemon() as daemon:
        await daemon.complete(JOB, settle=10)
        stage.engine.behave = lambda _: ContainerBehavior()
        stage.engine.revive()
        await stage.clock.advance(20)
        assert outcome(stage) == (TaskState.RUNNING, "")


async def test_signal_after_a_refused_ping_is_not_missed(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        stage.engine.refuse_calls()
        await stage.clock.advance(PING_INTERVAL)
        assert daemon.worker.engine_reachable.value is False
        stage.engine.signal_externally(container(stage), SIGTERM)
        stage.engine.exit(container(stage), 0)
        await stage.clock.advance(6)
        assert outcome(stage) == INTERRUPTED


async def test_cause_survives_a_restart_of_the_daemon(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        stage.engine.signal_externally(container(stage), SIGTERM)
        stage.engine.die()
        await stage.clock.advance(1)
    stage.engine.revive()
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        assert outcome(stage) == (TaskState.RUNNING, ""), "the process may still be writing"
        stage.engine.exit(container(stage), 0)
        await stage.clock.advance(1)
        assert outcome(stage) == INTERRUPTED


async def test_job_that_finishes_as_the_engine_stops_is_complete(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        stage.engine.signal_externally(container(stage), SIGHUP)
        stage.engine.exit(container(stage), 0)
        stage.engine.die()
        await stage.clock.advance(60)
        stage.engine.revive()
        await stage.clock.advance(10)
        assert outcome(stage) == (TaskState.COMPLETE, ENDED_BY_ITSELF)


@pytest.mark.parametrize(("signal", "cause"), [(SIGTERM, ENDED_BY_OPERATOR), (SIGHUP, ENDED_BY_ITSELF)])
async def test_stop_signal_from_a_responsive_engine_is_attributed_to_the_operator(stage, signal, cause):
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        stage.engine.signal_externally(container(stage), signal)
        stage.engine.exit(container(stage), 1)
        await stage.clock.advance(1)
        assert outcome(stage) == (TaskState.FAILED, cause)


async def test_workers_own_signal_does_not_excuse_an_unhealthy_task(stage):
    stage.engine.behave = lambda _: ContainerBehavior(ignores_term=True)
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        stage.engine.health(container(stage), "unhealthy")
        await stage.clock.advance(1)
        stage.engine.signal_externally(container(stage), SIGTERM)
        await stage.clock.advance(60)
        assert outcome(stage) == (TaskState.FAILED, ENDED_BY_ITSELF)


def test_exit_is_not_reported_before_its_cause_is_known():
    record = TaskRecord(task_id="t1", status=TaskStatus(state=TaskState.RUNNING))
    assert next_action(JOB, record, ContainerState(id="c"), Observations(has_pending_signal=True)) == Wait()


@pytest.mark.parametrize("obstacle", ["", "job", "no port", "no restart", "slow engine"])
def test_only_a_restartable_server_fails_without_an_exit_code_while_the_engine_is_down(obstacle):
    task = JOB if obstacle == "job" else assigned()
    policy = RestartPolicy(condition="none" if obstacle == "no restart" else "on-failure")
    status = TaskStatus(state=TaskState.RUNNING, open_ports=() if obstacle == "no port" else (80,))
    action = next_action(
        replace(task, spec=replace(task.spec, restart_policy=policy)),
        TaskRecord(task_id="t1", status=status),
        ContainerState(id="c"),
        Observations(
            is_exit_code_unknown=True, engine_unresponsive=True, is_engine_down=obstacle != "slow engine"
        ),
    )
    assert action.state is (TaskState.RUNNING if obstacle else TaskState.FAILED)


@pytest.mark.parametrize("cause", [ENDED_BY_OPERATOR, ENDED_BY_RESTART])
async def test_job_that_obeys_an_operators_signal_is_not_complete(stage, cause):
    async with stage.daemon() as daemon:
        await daemon.complete(JOB)
        stage.engine.signal_externally(container(stage), SIGTERM)
        stage.engine.exit(container(stage), 0)
        await stage.clock.advance(1)
        if cause == ENDED_BY_RESTART:
            stage.engine.start_externally(container(stage))
        await stage.clock.advance(5)
        assert outcome(stage) == (TaskState.FAILED, cause)


async def test_failed_start_is_recorded(stage):
    stage.engine.behave = lambda _: ContainerBehavior(start_error="executable file not found")
    async with stage.daemon() as daemon:
        await daemon.complete(JOB, settle=10)
        assert outcome(stage) == (TaskState.FAILED, ENDED_UNSTARTED)


@pytest.mark.parametrize(
    ("evidence", "cause"),
    [
        ({"reports_signals": True}, ENDED_BY_ITSELF),
        ({"oom_killed": True}, ENDED_OUT_OF_MEMORY),
        ({}, ENDED_BY_SIGNAL),
    ],
)
def test_exit_code_stands_for_a_signal_only_without_better_evidence(evidence, cause):
    record = TaskRecord(task_id="t1").advance(TaskStatus(state=TaskState.RUNNING, timestamp=SECOND))
    report = Report(state=TaskState.FAILED, exit_code=137)
    status = build_task_status(report, record, ContainerState(id="c", **evidence), now=8 * SECOND)
    assert (status.end_cause, status.uptime) == (cause, 7 * SECOND)


@pytest.mark.parametrize(
    ("task", "condition", "ports", "code", "cause"),
    [
        (JOB, "on-failure", (), 0, ENDED_UNKNOWN),
        (JOB, "none", (), 143, ENDED_BY_ENGINE),
        (JOB, "none", (), 1, ENDED_BY_ITSELF),
        (assigned(), "on-failure", (), 0, ENDED_BY_ENGINE),
        (assigned(), "none", (80,), 0, ENDED_BY_ENGINE),
        (assigned(), "none", (), 0, ENDED_UNKNOWN),
    ],
)
def test_exit_around_an_unobserved_engine_restart_is_no_success(task, condition, ports, code, cause):
    task = replace(task, spec=replace(task.spec, restart_policy=RestartPolicy(condition=condition)))
    record = TaskRecord(task_id="t1").advance(TaskStatus(state=TaskState.RUNNING, internal_ports=ports))
    exited = ContainerState(id="c", exit_code=code, may_be_interrupted=True)
    status = build_task_status(next_action(task, record, exited, Observations()), record, exited, now=SECOND)
    assert (status.state, status.end_cause) == (TaskState.FAILED, cause)


@pytest.mark.parametrize(
    ("history", "has_restarted"),
    [
        (EngineHistory(is_complete=True), True),
        (EngineHistory(kinds=frozenset({("c", "start")}), is_complete=True), False),
        (EngineHistory(started_at=6), True),
        (EngineHistory(started_at=4), False),
        (EngineHistory(), False),
    ],
)
def test_engine_restart_needs_evidence(history, has_restarted):
    assert history.has_restarted_since("c", 5) is has_restarted
