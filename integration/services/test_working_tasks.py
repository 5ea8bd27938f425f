"""A working task keeps its traffic and its place through a hung engine, a drain, a crash and a clone."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.engines.test_cluster_engines import held
from node_agent.inventory import ENGINE_UNAVAILABLE_MESSAGE
from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]

IMAGE = "localhost/working"
SERVER = ("sh", "-c", 'mkdir /www; echo $V >/www/index.html; httpd -f -h /www & trap "exit 0" TERM; wait')
ON_WORKER = "node.hostname==w1"


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with (
        tempfile.TemporaryDirectory(prefix="wt") as directory,
        Cluster("working", Path(directory), network="10.86.7") as running,
    ):
        running.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        yield running


def create(manager: Daemon, name: str, *flags: str, image: str = IMAGE) -> None:
    common = ("--detach", "--no-resolve-image", "--constraint", ON_WORKER, "--env", "V={{.Node.Hostname}}")
    manager.shoal("service", "create", "--name", name, *common, *flags, image, *SERVER)


def fetch(manager: Daemon, port: int) -> str:
    url = f"http://{manager.address}:{port}/"
    return run(manager.host.command("curl", "-sS", "--noproxy", "*", "-m", "20", url))


def wait_for_answer(manager: Daemon, port: int, answer: str) -> None:
    wait_until(
        lambda: fetch(manager, port) == answer, what=f"port {port} answers {answer}", seconds=180, every=0.5
    )


def unpin(manager: Daemon, name: str) -> None:
    manager.shoal("service", "update", "--detach", "--constraint-rm", ON_WORKER, name)


def test_update_keeps_the_old_task_serving_while_its_engine_hangs(cluster: Cluster, manager: Daemon) -> None:
    ports = {"movable": 8001, "pinned": 8002}
    for name, port in ports.items():
        create(manager, name, "--publish", f"{port}:80")
        wait_for_answer(manager, port, "w1")
    unpin(manager, "movable")
    with held(cluster.daemons["w1"]):
        wait_until(
            lambda: ENGINE_UNAVAILABLE_MESSAGE in str(manager.get("/shoal/status")["Troubles"]),
            what="the hang is reported",
            every=1,
        )
        for name in ports:
            manager.shoal("service", "update", "--detach", "--env-add", "V=2", name)
        wait_until(
            lambda: any(task["Status"]["State"] == "ready" for task in manager.get("/tasks")),
            what="a successor is prepared",
        )
        explanations = [manager.shoal("service", "why", name) for name in ports]
        assert [fetch(manager, port) for port in ports.values()] == ["w1", "w1"]
        assert all("engine on w1" in text for text in explanations)
        with fails_with("engine on w1"):
            flags = ("--update-progress-deadline", "3s", "--stop-grace-period", "1s")
            manager.shoal("service", "update", *flags, "pinned")
        assert [fetch(manager, port) for port in ports.values()] == ["w1", "w1"]
    for port in ports.values():
        wait_for_answer(manager, port, "2")


def test_drained_task_serves_until_the_new_node_has_the_image(
    cluster: Cluster, manager: Daemon, archive: Path
) -> None:
    image = "localhost/late"
    cluster.daemons["w1"].import_image(image, archive, "ENV PATH=/bin")
    create(manager, "late", "--publish", "8003:80", image=image)
    wait_for_answer(manager, 8003, "w1")
    unpin(manager, "late")
    try:
        with fails_with(image):
            manager.shoal("node", "update", "--availability", "drain", "--detach=false", "w1")
        assert fetch(manager, 8003) == "w1"
        manager.import_image(image, archive, "ENV PATH=/bin")
        wait_for_answer(manager, 8003, "m1")
    finally:
        manager.shoal("node", "update", "--availability", "active", "w1")


def test_drain_waits_for_the_shutdown_of_a_start_first_task(cluster: Cluster, manager: Daemon) -> None:
    flags = (
        "--name",
        "slow",
        "--update-order",
        "start-first",
        "--stop-grace-period",
        "1h",
        "--constraint",
        ON_WORKER,
    )
    script = "until [ -e /done ]; do sleep 0.5; done"
    manager.shoal("service", "create", "--detach", "--no-resolve-image", *flags, IMAGE, "sh", "-c", script)
    manager.wait_running("slow", 1)
    unpin(manager, "slow")
    drain = ("node", "update", "--availability", "drain", "--detach=false", "w1")

    def release(daemon: Daemon) -> None:
        for container in daemon.docker("ps", "-q", "--filter", "name=slow").split():
            daemon.docker("exec", "--detach", container, "touch", "/done")

    try:
        manager.shoal("node", "update", "--availability", "drain", "w1")
        wait_until(
            lambda: "Shutdown" in manager.docker("service", "ps", "slow"), what="the old task must stop"
        )
        with fails_with("timed out"):
            manager.shoal(*drain, "--wait-timeout", "2s")
        release(cluster.daemons["w1"])
        manager.shoal(*drain)
        assert "slow" not in cluster.daemons["w1"].docker("ps")
    finally:
        manager.shoal("service", "rm", "slow")
        for daemon in cluster.daemons.values():
            release(daemon)
        manager.shoal("node", "update", "--availability", "active", "w1")


def test_crashed_task_keeps_its_reservation(cluster: Cluster, manager: Daemon) -> None:
    cpus = manager.get("/nodes/w1")["Description"]["Resources"]["NanoCPUs"] / 1e9
    flags = ("--reserve-cpu", str(0.75 * cpus), "--restart-delay", "1s")
    create(manager, "db", *flags, "--mount", "src=data,dst=/data", "--publish", "8004:80")
    [old] = manager.wait_running("db", 1)
    create(manager, "batch", *flags)
    wait_until(lambda: manager.tasks("batch", "pending"), what="batch waits for room")
    cluster.daemons["w1"].kill_container(old["Status"]["ContainerStatus"]["ContainerID"])
    wait_until(
        lambda: any(task["ID"] != old["ID"] for task in manager.tasks("db") + manager.tasks("batch")),
        what="another task runs",
    )
    assert not manager.tasks("batch")
    wait_for_answer(manager, 8004, "w1")


@pytest.mark.parametrize("role", ["worker", pytest.param("manager", marks=pytest.mark.soak)])
def test_clone_leaves_without_affecting_the_original(cluster: Cluster, manager: Daemon, role: str) -> None:
    original = cluster.daemons["w1"]
    if role == "manager":
        manager.shoal("node", "promote", "w1")
        wait_until(lambda: original.get("/nodes"), what="w1 is a manager")
    create(manager, "web", "--publish", "8005:80")
    wait_for_answer(manager, 8005, "w1")
    clone = cluster.add(f"c{role[0]}")
    shutil.copytree(original.folder / "data/swarm", clone.folder / "data/swarm")
    shutil.copy(original.folder / "data/format", clone.folder / "data")
    clone.start()
    wait_until(lambda: "clone" in str(clone.get("/info")), what="the clone is rejected", every=1)
    if role == "worker":
        wait_until(
            lambda: clone.address in str(manager.get("/shoal/status")), what="status names the clone", every=1
        )

    clone.shoal("swarm", "leave", "--force")
    node = manager.get("/nodes/w1")
    assert node["Status"]["State"] != "down"
    assert node["Spec"]["Role"] == role
    assert fetch(manager, 8005) == "w1"
    cluster.join(clone, manager, "worker")
    assert clone.get("/info")["Swarm"]["NodeID"] != node["ID"]


def test_reserve_that_exits_is_not_restarted(cluster: Cluster, manager: Daemon) -> None:
    skip_without_dockerd()
    flags = ("--publish", "8006:80", "--update-order", "start-first", "--update-failure-action", "rollback")
    # The long monitor period keeps the release on probation, however slow the machine is.
    create(manager, "site", *flags, "--update-reserve", "--update-monitor", "10m")
    wait_for_answer(manager, 8006, "w1")
    manager.shoal("service", "update", "--detach", "--env-add", "V=2", "site")

    def list_reserves(state: str) -> list[str]:
        reserves = (task for task in manager.get("/tasks") if task["Shoal"].get("Reserve"))
        return [task["ID"] for task in reserves if task["Status"]["State"] == state]

    (reserve,) = wait_until(lambda: list_reserves("running"), what="the old task is in reserve")
    container = manager.get(f"/tasks/{reserve}")["Status"]["ContainerStatus"]
    # Its shell exits with 0 once the server has ended.
    cluster.daemons["w1"].engine("exec", "-d", container["ContainerID"], "killall", "httpd")
    wait_until(lambda: list_reserves("complete") == [reserve], what="the exited task stays the reserve")
    wait_for_answer(manager, 8006, "2")
    assert "never restarted" in manager.shoal("task", "why", reserve)
    assert not list_reserves("running")
