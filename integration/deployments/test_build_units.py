"""No process of a build starts before the build's migration has succeeded, or after the build was undone."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from integration.deployments.docker_stack import DockerStack, relay
from testkit.api_client import filtered
from testkit.assertions import fails_with, mentions
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
UP = ("up", "-d", "-p", "unit", "-f")
STACK_DEPLOY = ("stack", "deploy", "--detach=false", "--resolve-image", "never", "unit", "-c")
MIGRATE = (
    "echo migrating-$$VERSION >> /state/log; until test -s /state/exit$$VERSION; do sleep 0.2; done; "
    "read code < /state/exit$$VERSION; echo exit$$code-$$VERSION >> /state/log; exit $$code"
)


@pytest.fixture
def state(manager, archive, tmp_path):
    for version in (1, 2, 3):
        manager.import_image(f"localhost/unit:{version}", archive, "ENV PATH=/bin", f"ENV VERSION={version}")
    (state := tmp_path / "state").mkdir()
    (state / "log").touch()
    yield state
    remove_stack(manager, "unit", state)


def remove_stack(manager, name, state):
    manager.shoal("stack", "rm", name)
    if any(volume["Name"] == str(state) for volume in manager.get("/shoal/volumes")):
        manager.shoal("volume", "forget", str(state))


def write_file(state, version):
    def build(name, then, **deploy):
        return {
            "image": f"localhost/unit:{version}",
            "command": ["sh", "-c", f"echo {name}-$$VERSION >> /state/log; {then}"],
            "stop_grace_period": "0s",
            "volumes": [f"{state}:/state"],
            "deploy": {"placement": {"constraints": ["node.hostname == m1"]}, **deploy},
        }

    update = {"failure_action": "rollback", "monitor": "1s"}
    services = {
        "api": build("api", "exec sleep 999", update_config=update)
        | {"x-shoal": {"pre_start": [{"command": ["sh", "-c", MIGRATE]}]}},
        "worker": build("worker", "exec sleep 999", update_config=update),
        "report": build("report", "true", mode="replicated-job", restart_policy={"condition": "none"})
        | {"x-shoal": {"schedule": {"cron": "@every 3s"}}},
    }
    (path := state.parent / "compose.yaml").write_text(json.dumps({"services": services}))
    return str(path)


@pytest.mark.parametrize("command", [STACK_DEPLOY, pytest.param(UP, marks=pytest.mark.soak)])
def test_build_waits_for_its_migration_and_goes_back_whole(manager, state, command):
    def read_log():
        return (state / "log").read_text().split()

    def release(version, *, exit_code):
        """The migration lasts until a run of the job has become due."""
        with ThreadPoolExecutor() as pool:
            deploying = pool.submit(manager.shoal, *command, write_file(state, version))
            try:
                wait_until(lambda: f"migrating-{version}" in read_log(), what="the migration starts")
                wait_until(lambda: has_prepared_run(version), what="a run is due")
            finally:
                (state / f"exit{version}").write_text(f"{exit_code}\n")
        return deploying.result()

    def has_prepared_run(version):
        tasks = manager.get(filtered("/tasks", service=["unit_report"]))
        tasks = [task for task in tasks if f"unit:{version}" in task["Spec"]["ContainerSpec"]["Image"]]
        return any(task["Status"]["State"] in ("ready", "complete") for task in tasks)

    (state / "exit1").write_text("0\n")
    manager.shoal(*command, write_file(state, 1))
    release(2, exit_code=0)
    wait_until(lambda: {"api-2", "worker-2", "report-2"} <= {*read_log()}, what="the build runs")
    assert [line for line in read_log() if line.endswith("-2")][:2] == ["migrating-2", "exit0-2"]

    with fails_with("pre-start"):
        release(3, exit_code=1)
    runs = read_log().count("report-2")
    wait_until(lambda: read_log().count("report-2") > runs + 1, what="the job runs the restored build")
    assert [line for line in read_log() if line.endswith("-3")] == ["migrating-3", "exit1-3"]
    assert read_log().count("worker-2") == 1
    [problem] = [item for item in manager.problems("update_rolled_back") if "unit_api" in json.dumps(item)]
    assert mentions(json.dumps(problem), "unit_report")


def test_dockers_cli_deploys_a_build_as_one_revision(manager, archive, tmp_path, request):
    request.addfinalizer(lambda: remove_stack(manager, "whole", tmp_path / "state"))
    stack, flags = DockerStack("whole", tmp_path, manager, archive), ("--resolve-image", "never")
    stack.deploy(manager.url, 1, *flags)
    wait_until(lambda: {"api", "worker"} <= {*stack.read_log(1)}, what="the stack runs")
    with relay(manager, manager.folder / "relay.sock") as (url, _):
        with fails_with("paused"):
            stack.deploy(url, 2, "--detach=false", *flags, code=1, action="pause")
        stack.check_kept(manager, 1, instead_of=2)
    stack.deploy(manager.url, 2, *flags, action="pause")
    manager.shoal("stack", "status", "--wait", "whole")
    stack.check_released(2)
    manager.docker("service", "logs", "whole_api.pre-start")
    history = manager.get("/shoal/stacks/whole/deployments")
    assert [row["Source"] for row in history] == ["docker"] * 3
    assert [row["State"] for row in history[:2]] == ["successful", "failed"]
