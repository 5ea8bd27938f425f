"""Tasks that dockerd stops are replaced, and jobs that finish during its outage do not run again."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import Engine, engine_skip_reason
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "localhost/busybox"
JOB = ("--mode", "replicated-job")
SCRIPT = """
trap 'exit 0' TERM
echo started >>/data/$0
until [ -e /data/$0.finish ]; do sleep 0.2; done
"""


@pytest.fixture(scope="module")
def node(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A manager on an engine that the tests start and stop, with Docker's default settings."""
    skip_without_dockerd()
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("restart", tmp_path_factory.mktemp("restart")) as cluster:
        daemon = cluster.add("m1")
        daemon.host_engine = daemon.host.engine(cluster.folder / "engine")
        daemon.start("--engine", f"unix://{daemon.host_engine.socket}")
        daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        daemon.enter_by_api("init", AdvertiseAddr=daemon.address)
        yield daemon


@pytest.fixture
def engine(node: Daemon) -> Iterator[Engine]:
    assert node.host_engine is not None
    yield node.host_engine
    node.remove_services()


def create(node: Daemon, data: Path, name: str, *flags: str) -> None:
    (data / name).touch()
    node.shoal(
        *("service", "create", "--detach", "--no-resolve-image", "--name", name, *flags),
        *("--mount", f"type=bind,source={data},target=/data", IMAGE, "sh", "-c", SCRIPT, name),
    )


def list_statuses(node: Daemon, service: str) -> list[dict]:
    service_id = node.get(f"/services/{service}")["ID"]
    return [task["Status"] for task in node.get("/tasks") if task["ServiceID"] == service_id]


def list_containers(node: Daemon, service: str) -> list[str]:
    """Return the containers of the service's running tasks."""
    statuses = list_statuses(node, service)
    return [status["ContainerStatus"]["ContainerID"] for status in statuses if status["State"] == "running"]


def wait_state(node: Daemon, service: str, state: str) -> dict:
    return wait_until(
        lambda: next((status for status in list_statuses(node, service) if status["State"] == state), None),
        what=f"a task of {service} is {state}",
    )


def wait_starts(data: Path, **counts: int) -> None:
    wait_until(
        lambda: {name: len((data / name).read_text().split()) for name in counts} == counts,
        what=f"the programs have started this often: {counts}",
    )


def finish(data: Path, name: str, status: dict) -> None:
    (data / f"{name}.finish").touch()
    process = Path(f"/proc/{status['ContainerStatus']['PID']}")
    wait_until(lambda: not process.exists(), what=f"{name} has exited")


@pytest.mark.parametrize("has_crashed", [False, True])
def test_tasks_are_replaced_without_live_restore(node, engine, tmp_path, has_crashed):
    create(node, tmp_path, "app", "--restart-condition", "on-failure")
    create(node, tmp_path, "job", *JOB)
    create(node, tmp_path, "after", "--depends-on", "job:service_completed_successfully")
    wait_starts(tmp_path, app=1, job=1, after=0)
    for name, state in (("app", "running"), ("job", "running"), ("after", "ready")):
        wait_state(node, name, state)

    if has_crashed:
        engine.kill()
    else:
        engine.stop()
        wait_state(node, "app", "failed")  # another node could take over now
    engine.start()
    wait_starts(tmp_path, app=2, job=2, after=0)
    (tmp_path / "job.finish").touch()
    wait_starts(tmp_path, app=2, job=2, after=1)


@pytest.mark.parametrize(
    "event", ["restart", *(pytest.param(name, marks=pytest.mark.soak) for name in ("crash", "finish"))]
)
def test_exits_while_the_daemon_is_stopped_are_judged_by_evidence(node, engine, tmp_path, event):
    create(node, tmp_path, "app", "--restart-condition", "on-failure")
    create(node, tmp_path, "job", *JOB, "--restart-delay", "0s")
    wait_starts(tmp_path, app=1, job=1)
    wait_state(node, "app", "running")
    job = wait_state(node, "job", "running")
    node.stop()
    if event == "finish":
        finish(tmp_path, "job", job)
    else:
        engine.kill() if event == "crash" else engine.stop()
        engine.start()
    node.start("--engine", f"unix://{engine.socket}")
    wait_state(node, "job", "complete" if event == "finish" else "failed")
    if event == "restart":
        wait_until(
            lambda: "may have been interrupted" in str(node.get("/shoal/status")), what="it is reported"
        )
    wait_starts(tmp_path, app=1 if event == "finish" else 2, job=2 if event == "crash" else 1)
    if event != "crash":
        assert {status["State"] for status in list_statuses(node, "job")} <= {
            "complete",
            "failed",
            "shutdown",
        }


@pytest.mark.soak
@pytest.mark.parametrize("is_project", [False, True])
def test_deployment_does_not_repeat_a_job_that_may_have_finished(node, engine, tmp_path, is_project):
    file, stack = tmp_path / "compose.yaml", "project" if is_project else "stack"
    job = {
        "image": IMAGE,
        "command": ["sh", "-c", SCRIPT.replace("$", "$$"), "job"],
        "volumes": [f"{tmp_path}:/data"],
        "deploy": {"mode": "replicated-job"},
    }

    def deploy(seconds: str) -> None:
        app = {"image": IMAGE, "init": True, "command": ["sleep", seconds]}
        file.write_text(json.dumps({"services": {"job": job, "app": app}}))
        if is_project:
            node.shoal("project", "-p", stack, "-f", str(file), "up", "-d")
        else:
            node.shoal("stack", "deploy", "--resolve-image=never", "-c", str(file), "--detach=false", stack)

    (tmp_path / "job.finish").touch()
    deploy("1000")
    (tmp_path / "job.finish").unlink()
    node.shoal("service", "update", "--force", "--detach", "--no-resolve-image", f"{stack}_job")
    status = wait_state(node, f"{stack}_job", "running")
    node.stop()
    finish(tmp_path, "job", status)
    engine.restart()
    node.start("--engine", f"unix://{engine.socket}")
    wait_state(node, f"{stack}_job", "failed")

    for seconds in ("1000", "2000"):
        with pytest.raises(CommandFailed, match="may have been interrupted"):
            deploy(seconds)
    wait_starts(tmp_path, job=2)
    assert "may have been interrupted" in str(node.get("/shoal/status"))
    node.shoal("service", "run", f"{stack}_job")
    deploy("2000")
    wait_starts(tmp_path, job=3)


def test_nothing_runs_twice_with_live_restore(node, engine, tmp_path):
    engine.restart("--live-restore")
    try:
        create(node, tmp_path, "app", "--restart-condition", "on-failure")
        create(node, tmp_path, "job", *JOB)
        wait_state(node, "app", "running")
        job = wait_state(node, "job", "running")
        # A task that was assigned while the engine was reported as down has been replaced before it started.
        containers = list_containers(node, "app")
        engine.stop()
        finish(tmp_path, "job", job)
        engine.start("--live-restore")
        wait_state(node, "job", "complete")
        assert list_containers(node, "app") == containers
        wait_starts(tmp_path, app=1)
        container = job["ContainerStatus"]["ContainerID"]
        if engine.docker("inspect", "--format", "{{.State.ExitCode}}", container) == "255":
            pytest.xfail("this dockerd lost the job's exit code, so the job is retried")
        wait_starts(tmp_path, app=1, job=1)
    finally:
        engine.restart()


def test_restarts_of_container_and_engine_do_not_roll_back(node, engine, tmp_path):
    watched = ("--update-failure-action", "rollback", "--update-monitor", "1h", "--restart-delay", "0s")
    create(node, tmp_path, "app", *watched)
    tasks = node.wait_running("app", 1)

    def wait_replaced() -> str:
        seen = {task["ID"] for task in tasks}
        tasks.extend(
            wait_until(
                lambda: [task for task in node.tasks("app") if task["ID"] not in seen], what="a new task"
            )
        )
        container = tasks[-1]["Status"]["ContainerStatus"]["ContainerID"]
        assert engine.docker("exec", container, "sh", "-c", "echo $VERSION") == "2", node.shoal(
            "service", "ps", "--no-trunc", "app"
        )
        return container

    node.shoal("service", "update", "--detach", "--env-add", "VERSION=2", "app")
    # The start fails if the worker has already cleaned up after the exit, so the status is ignored.
    send_request(engine.socket, "POST", f"/containers/{wait_replaced()}/restart", timeout=120)
    wait_replaced()
    engine.restart()
    wait_replaced()
    assert node.get("/services/app")["UpdateStatus"]["State"] == "updating"


def test_restarted_container_goes_on_and_stopped_job_is_not_complete(node, engine, tmp_path):
    create(node, tmp_path, "app", "--restart-condition", "none")
    create(node, tmp_path, "job", *JOB, "--restart-condition", "none")
    wait_starts(tmp_path, app=1, job=1)
    app, job = (
        wait_state(node, name, "running")["ContainerStatus"]["ContainerID"] for name in ("app", "job")
    )
    engine.docker("stop", job)
    engine.docker("restart", "-t", "0", app)
    wait_state(node, "job", "failed")
    wait_state(node, "app", "failed")
    engine.docker("exec", wait_state(node, "app", "running")["ContainerStatus"]["ContainerID"], "true")
    assert len(list_statuses(node, "job")) == 1
