"""Replicated and global jobs: completions, concurrency, retries and iterations."""

import pytest

from manager.orchestrator.volatile_state import VolatileState
from shoal_common.api.objects import JobStatus
from shoal_common.api.specs import SECOND, GlobalJobMode, ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import NodeState, TaskState


def job(total: int, at_a_time: int) -> ServiceMode:
    return ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=at_a_time, total_completions=total))


def completed(world) -> list[int]:
    return sorted(task.slot for task in world.tasks() if task.state is TaskState.COMPLETE)


def completes(task):
    if task.desired_state > TaskState.COMPLETE:
        return TaskState.SHUTDOWN
    return TaskState.COMPLETE if task.state is TaskState.RUNNING else TaskState.RUNNING


def test_job_runs_until_it_reaches_total_completions(world, make_web) -> None:
    world.script = completes
    world.create(make_web(mode=job(5, 2)))
    world.settle()
    assert completed(world) == [1, 2, 3, 4, 5]
    assert len(world.tasks()) == 5
    assert {task.desired_state for task in world.tasks()} == {TaskState.COMPLETE}


def test_job_never_exceeds_max_concurrent(world, make_web) -> None:
    world.script = completes
    world.create(make_web(mode=job(7, 3)))
    for _ in range(40):
        world.orchestrate()
        world.equip()
        world.place()
        assert sum(not task.state.is_terminal for task in world.tasks()) <= 3
        world.work()
    assert len(completed(world)) == 7


def test_a_failed_task_of_a_job_is_tried_again_in_its_slot(world, make_web, at_once) -> None:
    world.create(make_web(mode=job(1, 1), restart_policy=at_once))
    world.settle()
    (first,) = world.tasks()
    world.report(first.id, TaskState.FAILED)
    world.script = completes
    world.settle()
    assert [(task.slot, task.state) for task in world.tasks()] == [
        (1, TaskState.FAILED),
        (1, TaskState.COMPLETE),
    ]


def test_permanently_failed_slot_leaves_the_job_incomplete(world, make_web) -> None:
    world.create(make_web(mode=job(2, 1), restart_policy=RestartPolicy(condition="none")))
    world.settle()
    world.report(world.tasks()[0].id, TaskState.FAILED)
    world.script = completes
    world.settle()
    world.wait(60, step=30)
    assert [task.state for task in world.tasks()] == [TaskState.FAILED, TaskState.COMPLETE]


def test_a_jobs_task_is_replaced_when_its_node_is_lost(world, make_web) -> None:
    world.create(make_web(mode=job(1, 1), restart_policy=RestartPolicy(delay=60 * SECOND)))
    world.settle()
    (task,) = world.tasks()
    world.change_node(task.node_id, state=NodeState.DOWN)
    world.script = completes
    world.settle()
    assert len(completed(world)) == 1


def run_again(world, make_web, iteration: int, mode: ServiceMode) -> None:
    world.time += 1
    world.update(make_web(mode=mode, force_update=iteration), job_status=JobStatus(job_iteration=iteration))
    world.settle()


def test_a_new_iteration_runs_again_and_keeps_the_last_ones_within_the_history_limit(world, make_web) -> None:
    world.script = completes
    world.create(make_web(mode=job(2, 2)), job_status=JobStatus(job_iteration=1))
    world.settle()
    for iteration in range(2, 9):
        run_again(world, make_web, iteration, job(2, 2))
    runs = {
        slot: sorted(task.job_iteration for task in world.tasks() if task.slot == slot) for slot in (1, 2)
    }
    assert runs == {1: [4, 5, 6, 7, 8], 2: [4, 5, 6, 7, 8]}
    assert {task.desired_state for task in world.tasks()} == {TaskState.COMPLETE}
    world.wait(60, step=30)
    assert world.want().changes == []


def test_a_run_that_is_interrupted_by_the_next_stays_in_the_history(world, make_web) -> None:
    world.create(make_web(mode=job(1, 1)), job_status=JobStatus(job_iteration=1))
    world.settle()
    run_again(world, make_web, 2, job(1, 1))
    assert [(task.job_iteration, task.state) for task in world.tasks()] == [
        (1, TaskState.SHUTDOWN),
        (2, TaskState.RUNNING),
    ]


def test_failure_of_an_earlier_run_stays_in_the_history(world, make_web, at_once) -> None:
    world.create(
        make_web(mode=job(1, 1), restart_policy=RestartPolicy(condition="none")),
        job_status=JobStatus(job_iteration=1),
    )
    world.settle()
    world.report(world.tasks()[0].id, TaskState.FAILED, err="no space")
    world.settle()
    run_again(world, make_web, 2, job(1, 1))
    assert [(task.job_iteration, task.status.err) for task in world.tasks()] == [(1, "no space"), (2, "")]


def test_a_global_job_completes_once_on_every_node(world, make_web) -> None:
    world.script = completes
    world.create(make_web(mode=ServiceMode(global_job=GlobalJobMode())))
    world.settle()
    assert sorted(task.node_id for task in world.tasks() if task.state is TaskState.COMPLETE) == [
        "n1",
        "n2",
        "n3",
    ]
    world.add_node("n4")
    world.settle()
    assert len(world.tasks()) == 4
    world.change_node("n1", state=NodeState.DOWN)
    world.change_node("n1", state=NodeState.READY)
    world.settle()
    assert len(world.tasks()) == 4


def test_completed_job_needs_no_further_changes(world, make_web) -> None:
    world.script = completes
    world.create(make_web(mode=job(3, 1)))
    world.settle()
    world.wait(60, step=30)
    assert world.want().changes == []


ONE_RETRY = RestartPolicy(delay=0, max_attempts=1, window=15 * SECOND)


def fail_running_tasks(world) -> None:
    world.settle()
    assert world.running()
    for task in world.running():
        world.report(task.id, TaskState.FAILED)
    world.settle()


def resync(world) -> None:
    world.do(*world.want().changes)
    world.settle()


def elect_leader(world) -> None:
    world.volatile = VolatileState(leader_since=world.time)
    resync(world)


@pytest.mark.parametrize("history", [1, 5])
@pytest.mark.parametrize("mode", [job(1, 1), ServiceMode(global_job=GlobalJobMode())])
def test_job_without_restarts_left_stays_failed(make_world, make_web, mode, history) -> None:
    world = make_world(history=history)
    world.create(make_web(mode=mode, restart_policy=ONE_RETRY))
    for _ in range(2):
        fail_running_tasks(world)
        elect_leader(world)
    world.wait(60, step=10)
    elect_leader(world)
    assert not world.wanted()


def test_job_is_restarted_if_its_failures_are_a_window_apart(world, make_web) -> None:
    world.create(make_web(mode=job(1, 1), restart_policy=ONE_RETRY))
    for _ in range(3):
        fail_running_tasks(world)
        world.wait(16, step=8)
    assert world.running()


def test_next_run_of_a_job_has_its_own_restarts(world, make_web) -> None:
    spec = make_web(mode=job(1, 1), restart_policy=ONE_RETRY)
    world.create(spec)
    for iteration in (1, 2):
        fail_running_tasks(world)
        fail_running_tasks(world)
        assert not world.wanted()
        world.update(spec, job_status=JobStatus(job_iteration=iteration))


def test_service_without_restarts_left_tries_again_after_the_window(world, make_web) -> None:
    world.create(make_web(restart_policy=ONE_RETRY))
    fail_running_tasks(world)
    fail_running_tasks(world)
    assert not world.wanted()
    world.wait(16, step=8)
    resync(world)
    assert world.running()
