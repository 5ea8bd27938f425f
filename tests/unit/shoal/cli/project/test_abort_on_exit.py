"""A test run succeeds only if one of its own containers started and exited with 0."""

from itertools import batched

import pytest

from shoal.cli.project import abort_on_exit
from shoal.cli.project.abort_on_exit import Run
from shoal.cli.project.follow_logs import ExitCondition, ExitPolicy
from shoal.cli.project.logs import LogLine, LogPosition
from shoal.client.errors import ConvergenceError
from shoal.deploy.deployed import DeployedProject, ProjectTask
from shoal.deploy.progress import Progress, Result
from tests.unit.shoal.cli import test_redeploy

swarm, shoal = test_redeploy.swarm, test_redeploy.shoal
FROM_TESTS = ExitPolicy(ExitCondition.FIRST_EXITED, "tests")
every_policy = pytest.mark.parametrize(
    "policy", [FROM_TESTS, ExitPolicy(ExitCondition.FIRST_EXITED), ExitPolicy(ExitCondition.FIRST_FAILED)]
)


def task(state, code=0, *, service="tests", version=1):
    status = {"State": state, "ContainerStatus": {"ContainerID": "c", "ExitCode": code}}
    fields = {"ID": f"{service}{version}", "ServiceID": service, "Version": {"Index": version}}
    return ProjectTask(service, "1", {**fields, "Status": status, "Shoal": {"SpecVersion": version}})


def start(policy=FROM_TESTS, *, names=("tests",), earlier=(), condition=""):
    tests = {"Shoal": {"DependsOn": [{"Service": "ci_db", "Condition": condition}]}}
    return Run(DeployedProject("ci", {"db": {}, "tests": tests}), names, policy, [t.task for t in earlier])


def poll(run, *tasks, outdated=(), tests="progressing", db="healthy"):
    run.observe([*tasks, *outdated], {item.task["ID"] for item in tasks})
    states = {"tests": tests, "db": db}
    return run.is_over(
        {
            name: Result(Progress(state=state, desired=1), is_failed=state == "failed")
            for name, state in states.items()
        }
    )


def get_code(run):
    return run.get_exit_code(run.list_deciding_tasks())


@every_policy
@pytest.mark.parametrize(("state", "code"), [("complete", 0), ("failed", 7)])
def test_run_waits_for_its_own_container(policy, state, code):
    run = start(policy, earlier=[task("complete"), task("running", version=2)])
    assert not poll(run)
    assert not poll(run, task("complete"), outdated=[task("failed", 3, version=2)])
    assert poll(run, task(state, code, version=3), tests="healthy")
    assert get_code(run) == code


@every_policy
@pytest.mark.parametrize("state", ["failed", "rejected", "shutdown", "orphaned"])
def test_task_without_an_exit_is_a_failure(policy, state):
    run = start(policy)
    assert poll(run, task(state), tests="healthy")
    with pytest.raises(ConvergenceError):
        get_code(run)


@every_policy
def test_success_of_a_rolled_back_version_does_not_count(policy):
    run = start(policy)
    assert poll(run, task("complete", version=3), outdated=[task("failed", 7, version=2)])
    assert get_code(run) == 7


@every_policy
def test_run_that_another_client_stops_is_a_failure(policy):
    run = start(policy, names=("db", "tests"), condition="service_completed_successfully")
    assert not poll(run, task("complete", service="db"), task("running"), tests="healthy")
    assert poll(run, task("shutdown"), tests="healthy")
    with pytest.raises(ConvergenceError):
        get_code(run)


def test_exit_of_another_service_returns_the_code_of_the_stopped_tests():
    run = start(names=("db", "tests"))
    assert not poll(run, task("complete", service="db"), task("ready"))
    assert poll(run, task("running"))
    deciding = run.list_deciding_tasks()
    poll(run, task("shutdown", 143))
    assert run.get_exit_code(deciding) == 143


def test_tests_that_a_crash_interrupts_do_not_pass():
    run = start(names=("db", "tests"))
    assert poll(run, task("failed", 5, service="db"), task("running"))
    deciding = run.list_deciding_tasks()
    poll(run, task("shutdown", 0))
    with pytest.raises(ConvergenceError, match="db"):
        run.get_exit_code(deciding)


def test_unhealthy_dependency_ends_only_a_run_that_waits_for_its_health():
    tasks = task("running", service="db"), task("ready")
    assert not poll(start(), *tasks, tests="waiting", db="failed")
    with pytest.raises(ConvergenceError, match="db"):
        poll(start(condition="service_healthy"), *tasks, tests="waiting", db="failed")


@pytest.mark.parametrize(
    "flags",
    [
        "--exit-code-from web",
        "-d --exit-code-from web",
        "--abort-on-container-exit",
        "--abort-on-container-failure",
    ],
)
def test_interrupted_run_is_a_failure(shoal, monkeypatch, flags):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(abort_on_exit, "run_until_exit", interrupt)
    test_redeploy.write_file("web")
    shoal(f"up -p interrupted {flags}", 130)


@pytest.mark.parametrize(("followed", "rotated"), [(0, 0), (2, 0), (2, 1), (3, 3), (4, 0)])
def test_final_read_prints_each_remaining_line_once(followed, rotated):
    lines = [LogLine("tests", "1", 1, b"%d" % n, timestamp=b"%d" % at) for n, at in enumerate((1, 2, 2, 3))]
    position = LogPosition()
    printed = [*position.record(batched(lines[:followed], 2, strict=False))]
    printed += position.skip_printed(batched(lines[rotated:], 2, strict=False))
    assert [line for batch in printed for line in batch] == lines
    assert not [*position.record(iter([lines[followed:]]))]
