"""Service dependencies: new tasks wait for them, old tasks keep running, and cycles block nothing."""

import pytest
from msgspec.structs import replace

from manager.queries.lifecycle.dependencies import get_wait_reason
from shoal_common.api.changes import Put
from shoal_common.api.objects import JobStatus, Stack
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.exit_reasons import HOST_SHUTDOWN, START_FAILED
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import STACK_LABEL, ReplicatedJobMode, RestartPolicy, ServiceMode, StackSpec
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.unit.manager.assertions import assert_wording
from tests.unit.manager.orchestrator.conftest import runs


def after(*dependencies: str) -> Extensions:
    """`db` or `db:service_healthy`."""
    pairs = [one.partition(":") for one in dependencies]
    return Extensions(
        depends_on=tuple(Dependency(service=name, condition=condition) for name, _, condition in pairs)
    )


def reason(world, service_id: str = "s1") -> str:
    return get_wait_reason(world.now, world.now.services[service_id])


def test_tasks_are_prepared_but_wait_for_a_missing_dependency(world, make_web) -> None:
    world.create(make_web(), extensions=after("db"))
    world.settle()
    assert [(task.state, task.desired_state) for task in world.tasks()] == [
        (TaskState.READY, TaskState.READY)
    ]
    assert_wording("orchestration", "dependency missing", reason(world))
    world.create(make_web(name="db"), "s2")
    world.settle()
    assert len(world.running()) == 1
    assert reason(world) == ""


def test_a_dependency_has_not_started_until_its_container_has_a_process(world, make_web) -> None:
    world.script = _runs
    world.create(make_web(name="db"), "s2")
    world.create(make_web(), extensions=after("db"))
    world.settle()
    (database,) = world.tasks("s2")
    for pid, running in ((0, 0), (42, 1)):
        world.report(database.id, TaskState.STARTING, container=ContainerStatus(container_id="c", pid=pid))
        world.settle()
        assert len(world.running("s1")) == running


def _runs(task) -> TaskState | None:
    if task.service_id == "s2":
        return None
    goal = TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING
    return goal if task.state < goal else None


def test_unready_dependency_does_not_count_as_healthy(world, make_web) -> None:
    world.create(make_web(name="db"), "s2")
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.RUNNING, ready=False)
    world.create(make_web(), extensions=after("db:service_healthy"))
    world.settle()
    assert world.running() == []
    world.report(world.running("s2")[0].id, TaskState.RUNNING, ready=True)
    world.settle()
    assert len(world.running()) == 1


@pytest.mark.parametrize("job", [True, False])
def test_a_job_is_waited_for_until_it_has_completed(world, make_web, job: bool) -> None:
    mode = (
        {"mode": ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=2))}
        if job
        else {"replicas": 2}
    )
    world.create(
        make_web(name="migrate", restart_policy=RestartPolicy(condition="on-failure", delay=0), **mode), "s2"
    )
    world.create(make_web(), extensions=after("migrate:service_completed_successfully"))
    world.settle()
    for _ in range(2):
        assert world.running() == []
        task = next(task for task in world.tasks("s2") if task.state is TaskState.RUNNING)
        world.report(task.id, TaskState.COMPLETE)
        world.settle()
    assert len(world.running()) == 1


def test_failed_dependency_delays_restarts_but_stops_no_running_task(world, make_web, at_once) -> None:
    world.create(make_web(name="db", restart_policy=RestartPolicy()), "s2")
    world.create(make_web(replicas=2, restart_policy=at_once), extensions=after("db:service_healthy"))
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.FAILED)
    world.settle()
    assert len(world.running()) == 2
    world.report(world.running()[0].id, TaskState.FAILED)
    world.settle()
    assert len(world.running()) == 1
    world.wait(5)
    assert (len(world.running()), len(world.running("s2"))) == (2, 1)


def test_service_and_dependency_recover_after_all_nodes_were_down(world, make_web) -> None:
    world.create(make_web(name="db"), "s2")
    world.create(make_web(replicas=3), extensions=after("db:service_healthy"))
    world.settle()
    for node_id in ("n1", "n2", "n3"):
        world.change_node(node_id, state=NodeState.DOWN)
    world.settle()
    assert not [
        task for task in world.running() if world.now.nodes[task.node_id].status.state is not NodeState.DOWN
    ]
    world.change_node("n2", state=NodeState.READY)
    world.settle()
    assert (len(world.running()), len(world.running("s2"))) == (3, 1)


def test_dependency_cycle_blocks_no_service(world, make_web) -> None:
    world.create(make_web(name="a"), "s1", extensions=after("b:service_healthy"))
    world.create(make_web(name="b"), "s2", extensions=after("c"))
    world.create(make_web(name="c"), "s3", extensions=after("a:service_healthy"))
    world.settle()
    assert [len(world.running(one)) for one in ("s1", "s2", "s3")] == [1, 1, 1]


def test_dependency_scaled_to_zero_is_not_awaited(world, make_web) -> None:
    world.create(make_web(name="db", replicas=0), "s2")
    world.create(make_web(), extensions=after("db"))
    world.settle()
    assert len(world.running()) == 1


def test_removed_dependency_blocks_new_services_but_not_restarts(world, make_web, at_once) -> None:
    world.create(make_web(name="db"), "s2")
    world.create(make_web(restart_policy=at_once), extensions=after("db"))
    world.settle()
    world.remove("s2")
    world.settle()
    assert len(world.running()) == 1
    world.report(world.running()[0].id, TaskState.FAILED)
    world.settle()
    assert len(world.running()) == 1, "a version that has run restarts after a crash"
    world.remove("s1")
    world.create(make_web(), "s3", extensions=after("db"))
    world.settle()
    assert world.running("s3") == []


# -- updates -------------------------------------------------------------------------------------------------
AFTER_MIGRATION = after("migrate:service_completed_successfully")


def begin_update(world, make_web, *, is_job: bool = True, **fields) -> None:
    """Three tasks of `a` serve. A deploy changes them to `b`, after a migration that runs still."""
    mode = (
        {"mode": ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))}
        if is_job
        else {}
    )
    migration = {"name": "migrate", "restart_policy": RestartPolicy(condition="none"), **mode}
    world.create(make_web("a", **migration), "s2", job_status=JobStatus() if is_job else None)
    world.create(make_web("a", replicas=3, **fields), extensions=AFTER_MIGRATION)
    world.settle()
    end_migration(world, TaskState.COMPLETE)
    assert world.images() == ["a"] * 3
    world.update(make_web("b", **migration), "s2", job_status=JobStatus(job_iteration=1) if is_job else None)
    world.update(make_web("b", replicas=3, **fields))
    world.settle()


def end_migration(world, state: TaskState) -> None:
    world.report(world.running("s2")[0].id, state)
    world.settle()


@pytest.mark.parametrize("is_job", [True, False])
def test_old_tasks_serve_until_the_migration_completes(world, make_web, is_job: bool) -> None:
    begin_update(world, make_web, is_job=is_job)
    assert world.images() == ["a"] * 3
    end_migration(world, TaskState.COMPLETE)
    world.wait(30)
    assert world.images() == ["b"] * 3


def test_old_version_is_restarted_scaled_and_moved_after_a_failed_migration(world, make_web, at_once) -> None:
    begin_update(world, make_web, restart_policy=at_once)
    end_migration(world, TaskState.FAILED)
    world.wait(60)
    assert world.images() == ["a"] * 3
    world.report(world.running()[0].id, TaskState.FAILED)
    world.settle()
    assert world.images() == ["a"] * 3
    world.scale(4)
    world.settle()
    assert world.images() == ["a"] * 4
    world.change_node("n1", availability=Availability.DRAIN)
    world.settle()
    assert world.images() == ["a"] * 4
    assert all(task.node_id != "n1" for task in world.running())


def test_prepared_replacement_starts_although_the_next_migration_fails(world, make_web) -> None:
    begin_update(world, make_web)
    world.script = lambda task: None if task.desired_state is TaskState.SHUTDOWN else runs(task)
    end_migration(world, TaskState.COMPLETE)  # the first old task is told to stop, which takes a while
    mode = world.now.services["s2"].spec.mode
    migration = make_web("c", name="migrate", restart_policy=RestartPolicy(condition="none"), mode=mode)
    world.update(migration, "s2", job_status=JobStatus(job_iteration=2))
    world.update(make_web("c", replicas=3))
    world.settle()
    end_migration(world, TaskState.FAILED)
    world.script = runs
    world.wait(30)
    assert world.images() == ["a", "a", "b"]


def test_a_version_that_never_ran_does_not_start_before_its_migration(world, make_web) -> None:
    world.create(make_web(name="migrate", restart_policy=RestartPolicy(condition="none")), "s2")
    world.create(make_web("a"), extensions=AFTER_MIGRATION)
    world.settle()
    world.update(make_web("b"))
    world.settle()
    assert world.running() == []
    end_migration(world, TaskState.COMPLETE)
    assert world.images() == ["b"]


def test_drain_keeps_a_task_until_its_dependency_is_healthy(world, make_web) -> None:
    world.create(make_web(name="db"), "s2")
    world.create(make_web(), extensions=after("db:service_healthy"))
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.RUNNING, ready=False)
    (task,) = world.running()
    world.change_node(task.node_id, availability=Availability.DRAIN)
    world.settle()
    assert task.id in {task.id for task in world.running()}
    for database in world.running("s2"):
        world.report(database.id, TaskState.RUNNING, ready=True)
    world.settle()
    assert task.node_id not in {task.node_id for task in world.running()}


@pytest.mark.parametrize("availability", [Availability.DRAIN, Availability.ACTIVE])
def test_a_stop_first_task_that_a_drain_kept_stops_before_its_replacement_starts(
    world, make_web, availability
) -> None:
    world.create(make_web(name="db"), "s2")
    world.create(make_web(), extensions=after("db:service_healthy"))
    world.settle()
    (old,), (database,) = world.running(), world.running("s2")
    assert old.node_id != database.node_id
    world.report(database.id, TaskState.RUNNING, ready=False)
    world.change_node(old.node_id, availability=Availability.DRAIN)
    world.settle()
    world.change_node(old.node_id, availability=availability)
    world.settle()
    world.report(database.id, TaskState.RUNNING, ready=True)
    world.orchestrate()
    assert {task.id == old.id: task.desired_state for task in world.tasks()} == {
        True: TaskState.SHUTDOWN,
        False: TaskState.READY,
    }
    world.settle()
    assert len(world.running()) == 1


def test_a_job_whose_next_run_is_due_later_counts_as_completed(world, make_web) -> None:
    """New settings of a scheduled job count from its next run on."""
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    world.create(make_web("a", name="migrate", mode=mode), "s2", job_status=JobStatus())
    world.settle()
    end_migration(world, TaskState.COMPLETE)
    world.update(make_web("b", name="migrate", mode=mode), "s2")
    world.create(make_web(), extensions=AFTER_MIGRATION)
    world.settle()
    assert len(world.running()) == 1


def test_a_project_replaces_a_dependent_after_its_dependency(world, make_web) -> None:
    def spec(name: str, image: str):
        return replace(make_web(name=name, image=image), labels={STACK_LABEL: "shop"})

    world.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
    world.create(spec("db", "v1"), "s2")
    world.create(spec("app", "v1"), extensions=after("db"))
    world.settle()
    (old,) = world.running()

    world.script = _runs  # the new database is not prepared yet
    world.update(spec("db", "v2"), "s2")
    world.update(spec("app", "v2"))
    world.settle()
    assert_wording("orchestration", "dependency updating", reason(world))
    assert [task.id for task in world.running()] == [old.id]

    world.script = runs
    world.wait(30)
    (new,) = world.running()
    assert new.id != old.id


# -- dependencies that have exited ---------------------------------------------------------------------------
@pytest.mark.parametrize("state", [TaskState.COMPLETE, TaskState.FAILED])
@pytest.mark.parametrize("restart", ["none", "any"])
def test_exited_dependency_counts_as_started_but_not_healthy(world, make_web, state, restart) -> None:
    world.create(make_web(name="setup", restart_policy=RestartPolicy(condition=restart)), "s2")
    world.settle()
    world.report(world.running("s2")[0].id, state)
    world.settle()
    world.create(make_web(), extensions=after("setup"))
    world.create(make_web(name="app"), "s3", extensions=after("setup:service_healthy"))
    world.settle()
    assert [len(world.running(service)) for service in ("s1", "s2", "s3")] == [1, 0, 0]


@pytest.mark.parametrize("state", [TaskState.COMPLETE, TaskState.FAILED])
@pytest.mark.parametrize("condition", ["service_started", "service_healthy"])
def test_finished_dependency_does_not_block_restarts(world, make_web, at_once, state, condition) -> None:
    world.create(make_web(name="setup", restart_policy=RestartPolicy(condition="none")), "s2")
    world.create(make_web(restart_policy=at_once), extensions=after(f"setup:{condition}"))
    world.settle()
    world.report(world.running("s2")[0].id, state)
    world.settle()
    world.report(world.running()[0].id, TaskState.FAILED)
    world.settle()
    assert len(world.running()) == 1


@pytest.mark.parametrize(
    ("err", "condition"), [(START_FAILED + "no such file", "none"), (HOST_SHUTDOWN, "on-failure")]
)
def test_dependency_that_did_not_exit_by_itself_is_awaited(world, make_web, err, condition) -> None:
    world.script = _runs
    world.create(make_web(name="db", restart_policy=RestartPolicy(condition=condition)), "s2")
    world.create(make_web(), extensions=after("db"))
    world.settle()
    world.report(world.tasks("s2")[0].id, TaskState.FAILED, err=err)
    world.settle()
    assert world.running() == []


def test_new_version_of_finished_dependency_is_awaited(world, make_web) -> None:
    once = RestartPolicy(condition="none")
    world.create(make_web(name="setup", restart_policy=once), "s2")
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.COMPLETE)
    world.settle()
    world.script = _runs
    world.update(make_web(name="setup", image="setup:2", restart_policy=once), "s2")
    world.create(make_web(), extensions=after("setup"))
    world.settle()
    assert world.running() == []
