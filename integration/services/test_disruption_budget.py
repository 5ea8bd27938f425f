"""Drains, updates and volume moves wait for a replica that is not ready, say so, and can be overridden."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from testkit.assertions import mentions
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy", "quorum")]
FLAGS = (
    *("--detach", "--no-resolve-image", "--stop-grace-period", "0s", "--stateful", "--replicas", "2"),
    *("--mount", "source=votes,target=/data", "--readiness-cmd", "test ! -e /sick"),
    *("--readiness-interval", "200ms", "--readiness-retries", "1"),
)


@pytest.fixture
def quorum(manager):
    manager.shoal("service", "create", "--name", "quorum", *FLAGS, "shoal-lab", "sleep", "inf")
    yield
    for node in manager.get("/nodes"):
        if node["Spec"]["Availability"] != "active":
            manager.shoal("node", "update", "--availability", "active", node["ID"])
    manager.remove_services()
    for volume in manager.get("/shoal/volumes"):
        if volume["Name"].startswith("votes"):
            for copy in filter(None, (volume["Home"], *volume["OldCopies"])):
                manager.remove_volumes(volume["Name"], node=copy["Node"])


def wait_ready(manager, count):
    wait_until(
        lambda: manager.get("/shoal/services/quorum/why")["RunningTasks"] == count, what=f"{count} are ready"
    )
    return sorted(manager.tasks("quorum"), key=lambda task: task["Slot"])


def run_in(manager, task, *command):
    manager.shoal("exec", task["Status"]["ContainerStatus"]["ContainerID"], *command)


def get_state(manager, task):
    return manager.get(f"/tasks/{task['ID']}")["Status"]["State"]


def test_attached_drain_returns_only_when_its_task_has_stopped(manager):
    first, second = wait_ready(manager, 2)
    run_in(manager, second, "touch", "/sick")
    wait_ready(manager, 1)
    drain = ("node", "update", "--availability", "drain", first["NodeID"])
    assert mentions(manager.shoal(*drain, "--dry-run"), "quorum.1", "quorum.2", "disruption budget")
    manager.shoal(*drain)
    with ThreadPoolExecutor() as pool:
        draining = pool.submit(manager.shoal, "node", "update", "--detach=false", first["NodeID"])
        try:
            wait_until(lambda: "--force" in manager.shoal("service", "why", "quorum"), what="the drain waits")
            assert (draining.done(), get_state(manager, first)) == (False, "running")
        finally:
            manager.shoal(*drain, "--force", "--detach")
        draining.result()
    assert get_state(manager, first) == "shutdown"


@pytest.mark.soak
def test_move_and_update_wait_until_they_are_overridden(manager):
    first, second = wait_ready(manager, 2)
    (spare, *_) = {node["ID"] for node in manager.get("/nodes")} - {first["NodeID"], second["NodeID"]}
    run_in(manager, second, "touch", "/sick")
    wait_ready(manager, 1)
    manager.shoal("volume", "move", "--detach", "votes", spare)
    wait_until(
        lambda: "quorum.2" in manager.get("/shoal/volumes/votes/move")["WaitsFor"], what="the move waits"
    )
    manager.shoal("volume", "move", "--force", "votes", spare)
    run_in(manager, second, "rm", "/sick")
    first, _ = wait_ready(manager, 2)
    assert first["NodeID"] == spare

    manager.shoal("node", "update", "--availability", "drain", second["NodeID"])
    manager.shoal("service", "update", "--detach", "--force", "quorum")
    wait_until(
        lambda: manager.get("/services/quorum").get("UpdateStatus", {}).get("Code") == "disruption_budget",
        what="the update waits",
    )
    assert get_state(manager, first) == "running"
    manager.shoal("service", "update", "--detach", "--max-unavailable", "2", "quorum")
    wait_until(lambda: get_state(manager, first) == "shutdown", what="the update continues")
