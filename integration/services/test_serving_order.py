"""What serves is stopped last, restarts as the version that served, and stays until clients can follow."""

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.usefixtures("tidy")]

IMAGE = "localhost/serving"
SERVER = """trap "exit 0" TERM; [ $V = exits ] && exit 1
mkdir -p /www; echo $V >/www/index.html; touch /www/ready; [ $V = slow ] && sleep 8
if [ $V = hangs ]; then sleep 9999 & else httpd -f -h /www & fi; echo $! >/pid; wait $!"""
CLIENT = 'trap "exit 0" TERM; while :; do timeout 5 wget -qO- http://api/ || echo failed; sleep 0.5; done'
START_FIRST = ("--update-order", "start-first")
ON_WORKERS = ("--constraint", "node.role==worker")


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with (
        tempfile.TemporaryDirectory(prefix="so") as directory,
        Cluster("serving", Path(directory), network="10.86.17") as running,
    ):
        running.bring_up(managers=1, workers=2, archive=archive, image=IMAGE)
        yield running


def create(manager: Daemon, name: str, *flags: str, script: str = SERVER) -> None:
    common = ("--detach", "--no-resolve-image", "--env", "V=old")
    manager.docker("service", "create", "--name", name, *common, *flags, IMAGE, "sh", "-c", script)


def update(manager: Daemon, name: str, *flags: str) -> None:
    manager.docker("service", "update", "--detach", "--no-resolve-image", *flags, name)


def fetch(manager: Daemon, port: int, count: int = 1) -> list[str]:
    request = f"curl -s --noproxy '*' -m 5 http://{manager.address}:{port}/ || echo failed"
    return manager.host.run("sh", "-c", "; ".join([request] * count)).split()


def wait_for_answer(manager: Daemon, port: int, answer: str = "old") -> None:
    wait_until(
        lambda: fetch(manager, port, 6) == [answer] * 6, what=f"{port} says {answer}", seconds=120, every=1
    )


def wait_for_update(manager: Daemon, name: str, state: str) -> None:
    wait_until(
        lambda: manager.get(f"/services/{name}")["UpdateStatus"]["State"] == state,
        what=f"{name} is {state}",
        seconds=120,
        every=1,
    )


def list_containers(cluster: Cluster, name: str, version: str = "old") -> list[tuple[Daemon, str]]:
    """Return the node and container of each running task of a version, by slot."""
    manager = cluster.daemons["m1"]
    nodes = {node["ID"]: cluster.daemons[node["Description"]["Hostname"]] for node in manager.get("/nodes")}
    return [
        (nodes[task["NodeID"]], task["Status"]["ContainerStatus"]["ContainerID"])
        for task in sorted(manager.tasks(name), key=lambda task: task.get("Slot", 0))
        if f"V={version}" in task["Spec"]["ContainerSpec"]["Env"]
    ]


@contextmanager
def expect_return(cluster: Cluster, name: str, port: int) -> Iterator[list[tuple[Daemon, str]]]:
    """Yield the old version's containers, and then wait until as many others of that version serve."""
    before = list_containers(cluster, name)
    assert before
    yield before
    wait_until(
        lambda: len({*list_containers(cluster, name)} - {*before}) == len(before),
        what=f"the old version of {name} is back",
        seconds=120,
        every=1,
    )
    wait_for_answer(cluster.daemons["m1"], port)


@contextmanager
def unplugged(cluster: Cluster, node: Daemon) -> Iterator[None]:
    def is_ready() -> bool:
        return "Ready" in cluster.daemons["m1"].shoal("node", "ls", "--filter", f"name={node.name}")

    cluster.lab.unplug(node.name)
    try:
        wait_until(lambda: not is_ready(), what="the node is silent", every=1)
        yield
    finally:
        cluster.lab.plug(node.name)
        wait_until(is_ready, what="the node is back", seconds=120, every=1)


@pytest.mark.timeout(900)
def test_last_old_task_returns_during_a_paused_update(cluster: Cluster, manager: Daemon) -> None:
    create(manager, "web", "-p", "8001:80", *START_FIRST, *ON_WORKERS)
    wait_for_answer(manager, 8001)
    update(manager, "web", "--env-add", "V=exits")
    wait_for_update(manager, "web", "paused")
    with expect_return(cluster, "web", 8001) as [(node, container)]:
        node.engine("exec", "--detach", container, "sh", "-c", "kill -9 $(cat /pid)")
    with expect_return(cluster, "web", 8001) as [(node, container)]:
        node.kill_container(container)
        update(manager, "web", "--env-add", "ATTEMPT=2")
        manager.stop()
        manager.start()
    with expect_return(cluster, "web", 8001) as [(node, container)]:
        # Shoal's own engine has live restore, so the container must end while the engine is away.
        pid = int(node.engine("inspect", "--format", "{{.State.Pid}}", container))
        node.kill_engine()
        os.kill(pid, signal.SIGKILL)
    with expect_return(cluster, "web", 8001) as [(node, _)]:
        manager.docker("node", "update", "--availability", "drain", node.name)
    manager.docker("node", "update", "--availability", "active", node.name)
    wait_until(lambda: len(list_containers(cluster, "web")) == 1, what="the drained task has stopped")
    [(node, _)] = list_containers(cluster, "web")
    with ExitStack() as stack, expect_return(cluster, "web", 8001):
        stack.enter_context(unplugged(cluster, node))
        wait_until(
            lambda: manager.get(f"/nodes/{node.name}")["Status"]["State"] == "down",
            what="the node is down",
            every=1,
        )
    wait_for_update(manager, "web", "paused")
    update(manager, "web", "--env-add", "V=fixed")
    wait_for_answer(manager, 8001, "fixed")


@pytest.mark.parametrize("mode", ["--replicas=3", "--mode=global"])
def test_old_tasks_return_during_a_stuck_update(cluster: Cluster, manager: Daemon, mode: str) -> None:
    create(manager, "web", "-p", "8002:80", mode, *START_FIRST, "--update-failure-action", "rollback")
    manager.wait_running("web", 3)
    wait_for_answer(manager, 8002)
    update(manager, "web", "--env-add", "V=hangs")
    wait_until(
        lambda: list_containers(cluster, "web", "hangs") or manager.tasks("web", "starting"),
        what="a new task has started",
        every=1,
    )
    with expect_return(cluster, "web", 8002) as containers:
        for node, container in containers:
            with suppress(CommandFailed):  # the node may remove the container before it has restarted
                node.engine("restart", container)
    assert sum("V=hangs" in str(task["Spec"]) for task in manager.get("/tasks")) == 1


def test_scaling_down_keeps_the_ready_replica(cluster: Cluster, manager: Daemon) -> None:
    flags = (
        "--no-resolve-image",
        "--replicas=2",
        "-p",
        "8003:80",
        "--readiness-http",
        "80/ready",
        "-e",
        "V=old",
    )
    manager.shoal("service", "create", "--name", "web", *flags, IMAGE, "sh", "-c", SERVER)
    (node, container), good = list_containers(cluster, "web")
    node.engine("exec", container, "sh", "-c", "echo broken >/www/index.html; rm /www/ready")
    wait_until(lambda: fetch(manager, 8003, 24) == ["old"] * 24, what="replica 1 has no traffic", every=1)
    manager.shoal("service", "scale", "web=1")
    assert (list_containers(cluster, "web"), fetch(manager, 8003, 12)) == ([good], ["old"] * 12)


@pytest.mark.parametrize(("silent", "change"), [(0, "--replicas=1"), (1, "--env-add=V=slow")])
def test_replica_on_a_silent_node_goes_first(
    cluster: Cluster, manager: Daemon, silent: int, change: str
) -> None:
    create(manager, "web", "-p", "8004:80", "--replicas=2", *ON_WORKERS)
    manager.wait_running("web", 2)
    wait_for_answer(manager, 8004)
    node, _ = list_containers(cluster, "web")[silent]
    with unplugged(cluster, node):
        wait_for_answer(manager, 8004)
        assert manager.get(f"/nodes/{node.name}")["Status"]["State"] != "down"
        update(manager, "web", change)
        answers = list[str]()

        def is_done() -> bool:
            answers.extend(fetch(manager, 8004))
            is_down = manager.get(f"/nodes/{node.name}")["Status"]["State"] == "down"
            return len(list_containers(cluster, "web", "slow")) == 2 if silent else is_down

        wait_until(is_done, what="the change is complete", seconds=120, every=0.5)
    assert "failed" not in answers


def test_scaling_down_keeps_both_zones(cluster: Cluster, manager: Daemon) -> None:
    for name, zone in (("m1", "a"), ("w1", "a"), ("w2", "b")):
        manager.docker("node", "update", "--label-add", f"z={zone}", name)
    create(
        manager,
        "web",
        "--replicas=2",
        "--placement-pref=spread=node.labels.z",
        "--constraint=node.labels.z==a",
    )
    manager.wait_running("web", 2)
    update(manager, "web", "--replicas=4", "--constraint-rm=node.labels.z==a")
    manager.wait_running("web", 4)
    assert [node.name for node, _ in list_containers(cluster, "web")][2:] == ["w2", "w2"]
    update(manager, "web", "--replicas=2")
    manager.wait_running("web", 2)
    assert [node.name == "w2" for node, _ in list_containers(cluster, "web")] == [False, True]


def test_update_waits_for_the_daemon_of_a_client(cluster: Cluster, manager: Daemon) -> None:
    manager.docker("network", "create", "--driver", "overlay", "back")
    create(manager, "api", "--network=back", "-p", "8005:80", "--constraint=node.hostname==w1", *START_FIRST)
    wait_for_answer(manager, 8005)
    create(manager, "client", "--network=back", "--constraint=node.hostname==w2", script=CLIENT)
    manager.wait_running("client", 1)
    [(node, client)] = list_containers(cluster, "client")
    for leave, come_back, seconds in ((node.stop, node.start, 35), (node.pause, node.resume, 16)):
        leave()
        back_at = time.monotonic() + seconds
        update(manager, "api", "--env-add", f"V={seconds}")
        time.sleep(max(0, back_at - time.monotonic()))  # the length of the absence is the test's input
        come_back()
        wait_for_update(manager, "api", "completed")
        wait_until(
            lambda seconds=seconds: node.engine("logs", client).split()[-6:] == [str(seconds)] * 6,
            what="the client has followed",
            every=1,
        )
    answers = node.engine("logs", client).split()
    assert "failed" not in answers[answers.index("old") :]
