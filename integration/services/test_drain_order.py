"""The order in which tasks leave a node, as their clients and their dependents see it."""

import time
from collections.abc import Callable, Iterator

import pytest

from integration.conftest import IMAGE
from testkit.api_client import filtered
from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.traffic import Traffic
from testkit.waits import wait_until

CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
pytestmark = pytest.mark.usefixtures("tidy")

PORT, NETWORK = 8085, "drain-order"
SERVER = "trap 'exit 0' TERM; sleep {}; mkdir /w; hostname >/w/index.html; httpd -h /w; sleep 1d & wait"
WORKER = "trap 'sleep 2; timeout 5 wget -qO- http://queue/ || echo refused; exit 0' TERM; sleep 1d & wait"
JOB = (
    "trap 'echo interrupted; exit 1' TERM; echo started; until [ -e /go ]; do sleep 0.2; done; echo finished"
)


@pytest.fixture
def on_w1(manager: Daemon) -> Iterator[Callable[..., None]]:
    """Return a function that starts a service on w1. Afterward, w2 can take it by getting the label."""

    def create(name: str, script: str, *flags: str) -> None:
        flags += ("--name", name, "--constraint", "node.labels.tier==app")
        manager.shoal(
            "service", "create", "--detach", "--no-resolve-image", *flags, IMAGE, "sh", "-c", script
        )

    manager.shoal("node", "update", "--label-add", "tier=app", "w1")
    yield create
    manager.shoal("node", "update", "--availability", "active", "w1")
    for node in ("w1", "w2"):
        manager.shoal("node", "update", "--label-add", "tier=", node)
        manager.shoal("node", "update", "--label-rm", "tier", node)


def wait_until_running(manager: Daemon, name: str, replicas: int, node: str) -> None:
    def list_nodes() -> list[str]:
        tasks = manager.get(filtered("/tasks", service=[name]))
        return [task["NodeID"] for task in tasks if task["Status"]["State"] == "running"]

    node_id = manager.get(f"/nodes/{node}")["ID"]
    wait_until(lambda: list_nodes() == [node_id] * replicas, what=f"{name} runs on {node}")


@pytest.mark.parametrize(
    "change", [("--availability", "drain"), ("--label-rm", "tier")], ids=["drain", "label"]
)
def test_visitors_lose_no_request_if_all_replicas_must_leave(
    manager: Daemon, on_w1: Callable[..., None], change: tuple[str, str]
) -> None:
    check = ("--health-cmd", "wget -qO- 127.0.0.1", "--health-interval", "1s", "--health-start-period", "1m")
    on_w1("web", SERVER.format(2), "--replicas", "2", "--publish", f"{PORT}:80", *check)
    wait_until_running(manager, "web", 2, "w1")
    manager.shoal("node", "update", "--label-add", "tier=app", "w2")
    assert "1 of 2 tasks ready" in manager.shoal(
        "node", "update", "--availability", "drain", "--dry-run", "w1"
    )
    with Traffic(manager.host, [manager.address], port=PORT, target="/", keep_alive_clients=0) as traffic:
        wait_until(lambda: traffic.answered, what="the site answers")
        began = time.monotonic()
        manager.shoal("node", "update", *change, "w1")
        wait_until_running(manager, "web", 2, "w2")
    visits = traffic.between(began, time.monotonic())
    assert visits
    assert [visit for visit in visits if visit.failed] == []


def test_status_reports_a_drain_whose_replacements_keep_failing(manager, on_w1):
    check = ("--health-cmd", "wget -qO- 127.0.0.1", "--health-interval", "1s", "--health-start-period", "1m")
    flags = ("--hostname", "{{.Node.Hostname}}", "--update-order", "start-first", "--restart-delay", "0s")
    on_w1("web", f"[ $(hostname) = w1 ] || exit 1; {SERVER.format(0)}", *flags, *check)
    wait_until_running(manager, "web", 1, "w1")
    manager.shoal("node", "update", "--label-add", "tier=app", "w2")
    manager.shoal("node", "update", "--availability", "drain", "w1")
    wait_until(
        lambda: b"the task on w1 cannot move" in shoal("-H", manager.url, "status").stdout,
        what="status reports the move",
    )
    assert manager.shoal("exec", "web", "wget", "-qO-", "127.0.0.1").split() == ["w1"]


def test_drain_stops_dependents_first_and_lets_a_job_finish(
    cluster: Cluster, manager: Daemon, on_w1: Callable[..., None]
) -> None:
    manager.shoal("network", "create", "--driver", "overlay", NETWORK)
    on_w1("queue", SERVER.format(0), "--network", NETWORK)
    on_w1("worker", WORKER, "--network", NETWORK, "--depends-on", "queue")
    on_w1("migrate", JOB, "--mode", "replicated-job")
    for name in ("queue", "worker", "migrate"):
        wait_until_running(manager, name, 1, "w1")
    old_queue = manager.shoal("exec", "queue.1", "hostname").split()
    manager.shoal("node", "update", "--label-add", "tier=app", "w2")
    manager.shoal("node", "update", "--availability", "drain", "w1")
    wait_until_running(manager, "queue", 1, "w2")
    assert manager.shoal("service", "logs", "--raw", "worker").split() == old_queue

    [job] = manager.get(filtered("/tasks", service=["migrate"]))
    cluster.daemons["w1"].engine("exec", job["Status"]["ContainerStatus"]["ContainerID"], "touch", "/go")
    manager.shoal("node", "update", "--detach=false", "w1")
    assert manager.shoal("service", "logs", "--raw", "migrate").split() == ["started", "finished"]
    manager.remove_services()
    manager.shoal("network", "rm", NETWORK)


@pytest.mark.soak
def test_job_outlasts_the_plain_deadline_and_a_forced_drain_names_it(
    manager: Daemon, on_w1: Callable[..., None]
) -> None:
    on_w1("migrate", JOB, "--mode", "replicated-job", "--update-progress-deadline", "10s")
    wait_until_running(manager, "migrate", 1, "w1")
    drain = ("node", "update", "--availability", "drain", "w1")
    assert "6 hours" in manager.shoal(*drain, "--dry-run")
    manager.shoal(*drain)
    time.sleep(15)
    assert manager.shoal("service", "logs", "--raw", "migrate").split() == ["started"]
    assert "interrupted" in manager.shoal(*drain, "--force", "--dry-run")
    forced = shoal("-H", manager.url, *drain, "--force", "--detach=false")
    assert (forced.returncode, b"interrupts unfinished jobs: migrate.1" in forced.stderr) == (0, True)
    assert manager.shoal("service", "logs", "--raw", "migrate").split() == ["started", "interrupted"]


@pytest.mark.soak
def test_a_plain_drain_follows_the_update_order(manager: Daemon) -> None:
    flags = ("--update-order", "start-first", "--constraint", "node.role==worker")
    manager.shoal("node", "update", "--availability", "pause", "w2")
    manager.shoal(*CREATE, "--name", "web", *flags, IMAGE, "sleep", "1d")
    manager.shoal(*CREATE, "--name", "side", "--sidecar-of", "web", IMAGE, "sleep", "1d")
    volume = ("--mount", "source=drained,target=/data", "--label", "io.shoal.sticky=false")
    manager.shoal(*CREATE, "--name", "db", *flags, *volume, IMAGE, "sleep", "1d")
    old = {name: manager.wait_running(name, 1)[0]["ID"] for name in ("web", "side", "db")}
    manager.shoal("node", "update", "--availability", "active", "w2")
    try:
        assert "per-service" in manager.shoal("node", "update", "--availability", "drain", "--dry-run", "w1")
        manager.docker("node", "update", "--availability", "drain", "w1")
        for name, overlaps in (("web", True), ("db", False), ("side", None)):
            task = f"/tasks/{old[name]}"
            wait_until(
                lambda task=task: manager.get(task)["Status"]["State"] in ("shutdown", "failed"),
                what=f"the old task of {name} stops",
            )
            (new,) = manager.wait_running(name, 1)
            started, stopped = new["Status"]["Timestamp"], manager.get(task)["Status"]["Timestamp"]
            assert overlaps in (None, started < stopped), name
    finally:
        manager.shoal("node", "update", "--availability", "active", "w1")
