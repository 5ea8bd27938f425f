"""The task lifecycle: the next action for each assignment, journal record and container state."""

import pytest
from msgspec.structs import replace

from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import HOST_SHUTDOWN
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import SECOND, ContainerSpec, Limits, Resources
from shoal_common.api.states import InvalidTransition, TaskState
from testkit.assertions import GoldenTable
from tests.unit.worker.worker_fixtures import assigned
from worker.interfaces import ContainerState
from worker.tasks.actions import (
    Attach,
    Cleanup,
    Create,
    DeleteRecord,
    Deregister,
    Drain,
    PostStart,
    PreStop,
    Pull,
    RemoveContainer,
    Report,
    SetFinalState,
    Start,
    Stop,
    Wait,
    WaitForPorts,
    WaitForPropagation,
)
from worker.tasks.lifecycle import Observations, next_action
from worker.tasks.port_watch import is_ready_by_ports
from worker.tasks.record import (
    StopStage,
    TaskRecord,
    adopt_container,
    build_initial_record,
    build_task_status,
    merge_terminal_state,
)
from worker.tasks.status_messages import CONTAINER_REMOVED_ERROR, EXTERNAL_RESTART_ERROR

GOLDEN = GoldenTable("task_failures")

CREATED = ContainerState(id="c1", created_only=True)
RUNNING = ContainerState(id="c1", running=True, pid=7, started_at="start 1")
ATTACHED = Observations(attached_pid=7)
HERE = Observations()


def known(state: TaskState, **more: object) -> TaskRecord:
    record = TaskRecord(task_id="t1", status=TaskStatus(state=state, message="before"))
    return replace(record, **more)


def exited(code: int, **more: object) -> ContainerState:
    return replace(ContainerState(id="c1", exit_code=code, started_at="start 1"), **more)


RUNS = known(TaskState.RUNNING, container_id="c1", start_requested=True, started_at="start 1", pulled=True)
STARTS = replace(RUNS, status=TaskStatus(state=TaskState.STARTING, message="starting"))


# -- towards running -----------------------------------------------------------------------------------------
def test_a_new_task_is_accepted_then_prepared() -> None:
    assert next_action(assigned(), known(TaskState.ASSIGNED), None, HERE) == Report(
        state=TaskState.ACCEPTED, message="accepted"
    )
    assert next_action(assigned(), known(TaskState.ACCEPTED), None, HERE) == Report(
        state=TaskState.PREPARING, message="preparing"
    )


def test_preparing_is_pull_then_create_then_ready() -> None:
    assert next_action(assigned(), known(TaskState.PREPARING), None, HERE) == Pull()
    assert next_action(assigned(), known(TaskState.PREPARING, pulled=True), None, HERE) == Create()
    done = known(TaskState.PREPARING, pulled=True, container_id="c1")
    assert next_action(assigned(), done, CREATED, HERE) == Report(state=TaskState.READY, message="prepared")


def test_task_with_a_missing_secret_is_rejected_once_assignments_are_synced() -> None:
    action = next_action(
        assigned(), known(TaskState.PREPARING), None, Observations(missing_files=("secret pw",))
    )
    assert isinstance(action, Report)
    assert (action.state, "secret pw not found" in action.err) == (TaskState.REJECTED, True)
    assert (
        next_action(
            assigned(),
            known(TaskState.PREPARING),
            None,
            Observations(missing_files=("secret pw",), has_synced=False),
        )
        == Wait()
    )


def test_restarted_daemon_starts_no_task_before_assignments_are_synced() -> None:
    exit_unknown = Observations(has_synced=False)
    assert next_action(assigned(), known(TaskState.PREPARING), None, exit_unknown) == Wait()
    assert next_action(assigned(), known(TaskState.PREPARING, pulled=True), None, exit_unknown) == Wait()
    assert next_action(assigned(), STARTS, CREATED, exit_unknown) == Wait()


def test_task_fails_if_the_engine_lost_control_of_its_container():
    action = next_action(assigned(), RUNS, replace(RUNNING, is_lost=True), ATTACHED)
    assert isinstance(action, SetFinalState)
    assert action.state is TaskState.FAILED


def test_terminal_state_from_the_manager_overrides_a_running_record() -> None:
    record = merge_terminal_state(RUNS, assigned(state=TaskState.ORPHANED), now=1)
    assert record.state == TaskState.ORPHANED
    assert next_action(assigned(), record, RUNNING, ATTACHED) == Stop(grace=3 * SECOND)
    assert merge_terminal_state(RUNS, assigned(state=TaskState.RUNNING), now=1) is RUNS


def test_task_with_desired_state_ready_is_not_started() -> None:
    ready = known(TaskState.READY, pulled=True, container_id="c1")
    assert next_action(assigned(desired=TaskState.READY), ready, CREATED, HERE) == Wait()
    assert next_action(assigned(), ready, CREATED, HERE) == Report(
        state=TaskState.STARTING, message="starting"
    )


def test_a_started_container_is_attached_before_it_counts_as_running() -> None:
    assert next_action(assigned(), replace(STARTS, start_requested=False), CREATED, HERE) == Start()
    assert next_action(assigned(), STARTS, RUNNING, HERE) == Attach(pid=7)
    assert next_action(assigned(), STARTS, RUNNING, ATTACHED) == Report(
        state=TaskState.RUNNING, message="started"
    )
    assert next_action(assigned(), RUNS, RUNNING, ATTACHED) == Wait()


def test_post_start_hooks_run_before_the_task_is_reported_running() -> None:
    task = replace(assigned(), post_start=(Hook(args=("warm-up",)),))
    assert next_action(task, STARTS, RUNNING, ATTACHED) == PostStart()
    done = replace(STARTS, has_post_started=True)
    assert isinstance(next_action(task, done, RUNNING, ATTACHED), Report)


def test_pre_stop_hooks_run_after_connections_are_drained() -> None:
    task = replace(assigned(desired=TaskState.SHUTDOWN, connected=True), pre_stop=(Hook(args=("leave",)),))
    assert next_action(task, RUNS, RUNNING, ATTACHED) == Deregister()
    drained = replace(RUNS, stop_stage=StopStage.DRAINED)
    assert next_action(task, drained, RUNNING, ATTACHED) == PreStop(timeout=3 * SECOND)
    assert next_action(task, replace(drained, has_pre_stopped=True), RUNNING, ATTACHED) == Stop(
        grace=3 * SECOND
    )


def test_a_task_with_a_health_check_runs_once_it_is_healthy() -> None:
    assert next_action(assigned(), STARTS, replace(RUNNING, health="starting"), ATTACHED) == Wait()
    healthy = next_action(assigned(), STARTS, replace(RUNNING, health="healthy"), ATTACHED)
    assert healthy == Report(state=TaskState.RUNNING, message="started")


def test_a_published_task_runs_at_once_and_takes_traffic_once_it_listens() -> None:
    web = assigned(connected=True, listens=(80,))
    assert next_action(web, STARTS, RUNNING, ATTACHED) == Report(
        state=TaskState.RUNNING, message="started", ready=False
    )
    unready = replace(RUNS, status=TaskStatus(state=TaskState.RUNNING, message="started", ready=False))
    assert next_action(web, unready, RUNNING, ATTACHED) == WaitForPorts()
    assert next_action(web, RUNS, RUNNING, ATTACHED) == Wait()


def test_healthy_task_is_ready_without_waiting_for_its_published_port() -> None:
    healthy = replace(RUNNING, health="healthy")
    assert next_action(assigned(listens=(80,)), STARTS, healthy, ATTACHED) == Report(
        state=TaskState.RUNNING, message="started"
    )


@pytest.mark.parametrize(
    ("listening", "waited", "since_first", "ready"),
    [
        (frozenset({80, 443}), 0.0, 0.0, True),
        (frozenset({80}), 0.5, 0.5, False),
        (frozenset({80}), 2.0, 1.0, True),
        (frozenset({9000}), 9.0, 0.0, False),
        (frozenset[int](), 10.0, 0.0, True),
    ],
    ids=[
        "on all ports",
        "not yet on all",
        "long on some",
        "elsewhere only",
        "nowhere, for long",
    ],
)
def test_task_is_ready_when_all_ports_listen_or_the_wait_times_out(
    listening: frozenset[int], waited: float, since_first: float, ready: bool
) -> None:
    assert is_ready_by_ports((80, 443), listening, elapsed=waited, since_first_port=since_first) is ready


def test_a_daemon_that_finds_its_container_running_attaches_it_again_and_does_not_start_it() -> None:
    assert next_action(assigned(), RUNS, RUNNING, Observations(attached_pid=0)) == Attach(pid=7)


def test_start_interrupted_by_a_daemon_crash_is_retried() -> None:
    assert next_action(assigned(), STARTS, CREATED, HERE) == Start()


def test_job_task_runs_with_desired_state_complete() -> None:
    assert next_action(assigned(desired=TaskState.COMPLETE), STARTS, RUNNING, HERE) == Attach(pid=7)


# -- ends by itself ------------------------------------------------------------------------------------------
def test_exit_0_is_complete() -> None:
    assert next_action(assigned(), RUNS, exited(0), ATTACHED) == Report(
        state=TaskState.COMPLETE, message="finished"
    )


def test_nonzero_exit_fails_the_task_with_dockers_message() -> None:
    failed = next_action(assigned(), RUNS, exited(137), ATTACHED)
    assert failed == Report(
        state=TaskState.FAILED, message="before", err="task: non-zero exit (137)", exit_code=137
    )


def test_out_of_memory_names_the_limit() -> None:
    task = assigned()
    task = replace(task, spec=replace(task.spec, resources=Resources(limits=Limits(memory_bytes=64 << 20))))
    failed = next_action(task, RUNS, exited(137, oom_killed=True), ATTACHED)
    assert isinstance(failed, Report)
    GOLDEN.check("out of memory", failed.err)


def test_unhealthy_container_is_stopped_and_fails_with_the_probe_output() -> None:
    sick = replace(RUNNING, health="unhealthy", health_log="no route\nto db\n")
    assert next_action(assigned(), RUNS, sick, ATTACHED) == SetFinalState(
        state=TaskState.FAILED, err="unhealthy container: no route to db"
    )
    doomed = replace(
        RUNS, final_status=TaskStatus(state=TaskState.FAILED, message="started", err="unhealthy container")
    )
    assert next_action(assigned(), doomed, sick, ATTACHED) == Stop(grace=3 * SECOND)
    down = next_action(assigned(), doomed, exited(143), ATTACHED)
    assert down == Report(state=TaskState.FAILED, message="started", err="unhealthy container", exit_code=143)


def test_container_removed_right_after_its_exit_keeps_its_exit_code() -> None:
    told = Observations(exit_code=143)
    stopped = next_action(assigned(desired=TaskState.SHUTDOWN), RUNS, None, told)
    assert stopped == Report(state=TaskState.SHUTDOWN, message="shutdown", exit_code=143)
    assert next_action(assigned(), RUNS, None, Observations(exit_code=0)) == Report(
        state=TaskState.COMPLETE, message="finished"
    )


def test_externally_removed_container_fails_its_task() -> None:
    gone = next_action(assigned(), RUNS, None, ATTACHED)
    assert isinstance(gone, Report)
    assert (gone.state, gone.err) == (TaskState.FAILED, CONTAINER_REMOVED_ERROR)


def test_externally_restarted_container_ends_its_task() -> None:
    restarted = replace(RUNNING, started_at="start 2", pid=8)
    doom = next_action(assigned(), RUNS, restarted, ATTACHED)
    assert isinstance(doom, SetFinalState)
    assert doom.err == EXTERNAL_RESTART_ERROR


def test_externally_started_container_is_stopped() -> None:
    ready = known(TaskState.READY, pulled=True, container_id="c1")
    doom = next_action(assigned(desired=TaskState.READY), ready, RUNNING, HERE)
    assert isinstance(doom, SetFinalState)
    ended = known(TaskState.COMPLETE, container_id="c1", cleaned=True)
    assert next_action(assigned(), ended, RUNNING, HERE) == Stop(grace=3 * SECOND)


# -- told to end ---------------------------------------------------------------------------------------------
STOPPING = assigned(desired=TaskState.SHUTDOWN, connected=True)


def test_task_is_deregistered_and_drained_before_it_is_stopped() -> None:
    steps = [
        next_action(STOPPING, replace(RUNS, stop_stage=stop_stage), RUNNING, ATTACHED)
        for stop_stage in StopStage
    ]
    assert steps == [Deregister(), WaitForPropagation(), Drain(), Stop(grace=3 * SECOND)]


def test_a_task_without_networks_and_ports_is_stopped_at_once() -> None:
    assert next_action(assigned(desired=TaskState.SHUTDOWN), RUNS, RUNNING, ATTACHED) == Stop(
        grace=3 * SECOND
    )


def test_the_grace_period_is_dockers_ten_seconds_unless_given() -> None:
    task = assigned(desired=TaskState.SHUTDOWN, spec=ContainerSpec(image="app", stop_signal="SIGINT"))
    assert next_action(task, RUNS, RUNNING, ATTACHED) == Stop(grace=10 * SECOND, signal="SIGINT")
    task = assigned(desired=TaskState.SHUTDOWN, spec=ContainerSpec(image="app", stop_grace_period=0))
    assert next_action(task, RUNS, RUNNING, ATTACHED) == Stop(grace=0)


def test_a_stopped_task_is_shut_down_whatever_its_exit_code() -> None:
    assert next_action(STOPPING, RUNS, exited(137), ATTACHED) == Report(
        state=TaskState.SHUTDOWN, message="shutdown", exit_code=137
    )


def test_a_task_told_to_stop_before_it_has_a_container_is_shut_down() -> None:
    preparing = known(TaskState.PREPARING)
    assert next_action(STOPPING, preparing, None, HERE) == Report(
        state=TaskState.SHUTDOWN, message="shutdown"
    )


def test_ended_task_is_cleaned_up_but_keeps_its_container() -> None:
    ended = known(TaskState.FAILED, container_id="c1")
    assert next_action(assigned(), ended, exited(1), HERE) == Cleanup()
    assert (
        next_action(assigned(desired=TaskState.SHUTDOWN), replace(ended, cleaned=True), exited(1), HERE)
        == Wait()
    )


def test_container_is_removed_when_the_desired_state_is_remove() -> None:
    ended = known(TaskState.SHUTDOWN, container_id="c1", cleaned=True)
    task = assigned(desired=TaskState.REMOVE)
    assert next_action(task, ended, exited(0), HERE) == RemoveContainer()
    assert next_action(task, replace(ended, removed=True), None, HERE) == Wait()


def test_unassigned_task_is_stopped_and_its_container_and_record_are_removed() -> None:
    assert next_action(assigned(), RUNS, RUNNING, ATTACHED, unassigned=True) == Stop(grace=3 * SECOND)
    ended = known(TaskState.SHUTDOWN, container_id="c1", cleaned=True)
    assert next_action(assigned(), ended, exited(0), HERE, unassigned=True) == RemoveContainer()
    assert (
        next_action(assigned(), replace(ended, removed=True), None, HERE, unassigned=True) == DeleteRecord()
    )


def test_terminal_state_is_final_even_with_desired_state_running() -> None:
    ended = known(TaskState.COMPLETE, container_id="c1", cleaned=True)
    assert next_action(assigned(desired=TaskState.RUNNING), ended, exited(0), HERE) == Wait()


# -- the host is being shut down -----------------------------------------------------------------------------
def test_host_shutdown_drains_and_stops_the_task() -> None:
    going = Observations(attached_pid=7, host_shutting_down=True)
    [decided] = {next_action(task, RUNS, RUNNING, going) for task in (assigned(), assigned(connected=True))}
    assert decided == SetFinalState(state=TaskState.FAILED, err=HOST_SHUTDOWN, end_cause="node")
    ending = replace(RUNS, final_status=TaskStatus(state=decided.state, err=decided.err))
    steps = [
        next_action(assigned(connected=True), replace(ending, stop_stage=stage), RUNNING, going)
        for stage in StopStage
    ]
    assert steps == [Deregister(), WaitForPropagation(), Drain(), Stop(grace=3 * SECOND)]


def test_job_stopped_by_host_shutdown_fails_even_with_exit_code_zero() -> None:
    """With exit code 0 it would count as complete, and never run again."""
    ending = replace(RUNS, final_status=TaskStatus(state=TaskState.FAILED, err=HOST_SHUTDOWN))
    said = next_action(
        assigned(desired=TaskState.COMPLETE), ending, exited(0), Observations(host_shutting_down=True)
    )
    assert said == Report(state=TaskState.FAILED, message="", err=HOST_SHUTDOWN)


@pytest.mark.parametrize("state", [TaskState.PREPARING, TaskState.READY, TaskState.STARTING])
def test_no_task_starts_during_host_shutdown(state: TaskState) -> None:
    assert (
        next_action(
            assigned(),
            known(state, container_id="c1", pulled=True),
            CREATED,
            Observations(host_shutting_down=True),
        )
        == Wait()
    )


# -- records -------------------------------------------------------------------------------------------------
def test_transition_to_an_earlier_state_is_rejected() -> None:
    with pytest.raises(InvalidTransition, match=r"running.*preparing"):
        RUNS.advance(TaskStatus(state=TaskState.PREPARING))


def test_a_node_that_lost_its_journal_does_not_run_an_ended_task_again() -> None:
    record = build_initial_record(assigned(state=TaskState.COMPLETE), None, now=1)
    assert next_action(assigned(), record, None, HERE) == Cleanup()


def test_a_node_that_lost_its_journal_adopts_the_container_it_finds() -> None:
    record = build_initial_record(assigned(state=TaskState.RUNNING), RUNNING, now=1)
    assert (record.state, record.container_id, record.start_requested) == (TaskState.RUNNING, "c1", True)
    assert next_action(assigned(), record, RUNNING, HERE) == Attach(pid=7)


def test_a_node_that_lost_its_journal_still_has_the_log_of_an_ended_task() -> None:
    record = build_initial_record(assigned(state=TaskState.COMPLETE), exited(0), now=1)
    assert (record.container_id, record.start_requested) == ("c1", True)
    assert not build_initial_record(assigned(state=TaskState.FAILED), CREATED, now=1).start_requested


def test_running_task_without_a_record_or_container_fails() -> None:
    record = build_initial_record(assigned(state=TaskState.RUNNING), None, now=1)
    assert record.state == TaskState.FAILED
    GOLDEN.check("no record and no container", record.status.err)


def test_running_container_is_adopted_after_a_daemon_restart() -> None:
    record = adopt_container(known(TaskState.READY, pulled=True), RUNNING)
    assert (record.state, record.started_at) == (TaskState.STARTING, "start 1")
    assert next_action(assigned(), record, RUNNING, ATTACHED) == Report(
        state=TaskState.RUNNING, message="started"
    )


def test_an_exit_while_the_daemon_was_away_is_reported_with_its_code() -> None:
    record = adopt_container(STARTS, exited(5))
    report = next_action(assigned(), record, exited(5), HERE)
    assert isinstance(report, Report)
    assert (report.state, report.exit_code) == (TaskState.FAILED, 5)


def test_a_status_shows_the_container_and_its_process_while_it_runs() -> None:
    running = build_task_status(Report(state=TaskState.RUNNING, message="started"), RUNS, RUNNING, now=3)
    assert running.container is not None
    assert (running.container.container_id, running.container.pid, running.timestamp) == ("c1", 7, 3)
    ended = build_task_status(Report(state=TaskState.FAILED, err="e", exit_code=9), RUNS, exited(9), now=3)
    assert ended.container is not None
    assert (ended.container.pid, ended.container.exit_code) == (0, 9)
