"""A node continues correctly after a power cut, and removes tasks whose containers never started."""

import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal_common.api.services.exit_reasons import HOST_SHUTDOWN
from testkit import leftovers
from testkit.cluster_rig import Cluster, Daemon
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

IMAGE = "localhost/busybox"
CREATE = ("service", "create", "--detach", "--no-resolve-image")
pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def cluster(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("power", tmp_path_factory.mktemp("power")) as running:
        running.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
        yield running


def cut_power(daemon: Daemon) -> None:
    """Kill everything on the host, empty its runtime directory, and start the daemon again."""
    skip_without_dockerd()
    runtime, data = daemon.folder / "run", daemon.folder / "data"
    daemon.kill()
    leftovers.terminate_all(leftovers.find_processes(runtime, data), by=(signal.SIGKILL,))
    leftovers.delete_runc_containers(runtime)
    if mounts := leftovers.mounts_under(daemon.folder):
        subprocess.run(("umount", "-l", *mounts), capture_output=True, check=False)
    shutil.rmtree(runtime)
    daemon.start()


def statuses(manager: Daemon, service: str) -> dict[str, dict]:
    service_id = manager.get(f"/services/{service}")["ID"]
    return {task["ID"]: task["Status"] for task in manager.get("/tasks") if task["ServiceID"] == service_id}


@pytest.mark.usefixtures("tidy")
def test_a_container_that_never_started_is_removed_when_logs_are_retained(manager: Daemon) -> None:
    manager.shoal("swarm", "update", "--keep-logs", "1d")
    manager.shoal(
        *CREATE, "--name", "x", "--restart-condition", "none", "--user", "nobodyhere", IMAGE, "true"
    )
    wait_until(
        lambda: any(status["State"] in ("failed", "rejected") for status in statuses(manager, "x").values()),
        what="the task fails",
    )
    manager.shoal("service", "rm", "x")
    wait_until(lambda: not manager.engine("ps", "-aq").strip(), what="the container is removed")
    assert "Traceback" not in manager.log.read_text()


@pytest.mark.usefixtures("tidy")
def test_a_task_that_was_ready_during_a_power_cut_starts_and_completes_the_update(manager: Daemon) -> None:
    manager.shoal("network", "create", "--driver", "overlay", "net")
    manager.shoal("secret", "create", "password", "-", stdin=b"hush")
    manager.shoal(
        *(*CREATE, "--name", "slow", "--network", "net", "--secret", "password"),
        *("--stop-grace-period", "10m", "--update-monitor", "1s", IMAGE, "sleep", "1d"),
    )
    (old,) = manager.wait_running("slow", 1)
    manager.shoal("service", "update", "--detach", "--stop-grace-period", "1s", "slow")
    (new,) = wait_until(
        lambda: [task for task, status in statuses(manager, "slow").items() if status["State"] == "ready"],
        what="the new task is prepared",
    )
    cut_power(manager)
    (running,) = manager.wait_running("slow", 1)
    assert statuses(manager, "slow").keys() == {old["ID"], new}
    container = running["Status"]["ContainerStatus"]["ContainerID"]
    assert manager.engine("exec", container, "cat", "/run/secrets/password").strip() == "hush"
    assert "10.72." in manager.engine("exec", container, "nslookup", "-type=a", "slow.")
    wait_until(
        lambda: manager.get("/services/slow")["UpdateStatus"]["State"] == "completed",
        what="the update completes",
    )


@pytest.mark.usefixtures("tidy")
def test_power_cuts_do_not_use_up_restart_attempts(manager: Daemon) -> None:
    limits = ("--restart-max-attempts", "1", "--stop-grace-period", "0s")
    manager.shoal(*CREATE, "--name", "once", *limits, IMAGE, "sleep", "1d")
    for _ in range(2):
        (before,) = manager.wait_running("once", 1)
        cut_power(manager)
        wait_until(
            lambda before=before: [task for task in manager.tasks("once") if task["ID"] != before["ID"]],
            what="a replacement runs",
        )
        assert statuses(manager, "once")[before["ID"]]["Err"] == HOST_SHUTDOWN


@pytest.mark.usefixtures("tidy")
def test_a_cleanup_that_keeps_failing_is_a_problem_in_status(manager: Daemon) -> None:
    skip_without_dockerd()
    manager.shoal(*CREATE, "--name", "stuck", "--stop-grace-period", "0s", IMAGE, "sleep", "1d")
    container = manager.wait_running("stuck", 1)[0]["Status"]["ContainerStatus"]["ContainerID"]
    file = manager.engine("inspect", "--format", "{{.HostnamePath}}", container).strip()
    if subprocess.run(("chattr", "+i", file), check=False).returncode:
        pytest.skip("needs a file system with immutable files")
    try:
        manager.shoal("service", "rm", "stuck")
        wait_until(
            lambda: "task stuck.1" in str(manager.get("/shoal/status")["Troubles"]),
            what="status reports the error",
        )
    finally:
        subprocess.run(("chattr", "-i", file), check=True)
    wait_until(lambda: not manager.engine("ps", "-aq").strip(), what="the container is removed")
