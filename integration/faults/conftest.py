"""The tests of this folder share one cluster: three managers, two workers, a service with a task on each.

Each test leaves it whole.
"""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, create, reachable, states
from testkit.cluster_rig import Cluster, start_all
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until


@pytest.fixture(scope="package")
def cluster(archive: Path) -> Iterator[Cluster]:
    """Its service `agent` has been there for longer than any test: what a test does not mean to move stays as
    it is.
    """
    if reason := engine_skip_reason():
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="shoal-faults-"))
    with Cluster("faults", folder, network="10.97.0") as running:
        first = running.bring_up(managers=3, workers=2, archive=archive, image=IMAGE)
        wait_until(lambda: len(reachable(first)) == 3, what="three managers agree")
        create(first, "agent", "--mode", "global")
        first.wait_running("agent", 5)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def down_after(cluster: Cluster) -> Iterator[Callable[[str], None]]:
    """Set `--node-down-after` for one test."""
    yield cluster.daemons["m1"].set_down_after
    wait_until(lambda: cluster.leader().set_down_after() or True, what="the default is restored")


@pytest.fixture(autouse=True)
def whole(request: pytest.FixtureRequest) -> Iterator[None]:
    """Each test on the cluster ends with five ready nodes, three of them managers, and a task of `agent` on
    each.
    """
    yield
    if "cluster" not in request.fixturenames:
        return
    cluster: Cluster = request.getfixturevalue("cluster")
    for name in cluster.daemons:
        cluster.lab.plug(name)
    for daemon in cluster.daemons.values():
        if daemon.is_up:
            daemon.resume()
    start_all(*(daemon for daemon in cluster.daemons.values() if not daemon.is_up))
    manager = cluster.daemons["m1"]
    agent = manager.get("/services/agent")["ID"]
    if others := [service["ID"] for service in manager.get("/services") if service["ID"] != agent]:
        manager.docker("service", "rm", *others)
    wait_until(lambda: sorted(states(manager).values()) == ["ready"] * 5, what="all nodes are ready")
    wait_until(
        lambda: {task["ServiceID"] for task in manager.get("/tasks")} == {agent},
        what="all other tasks are gone",
    )
    manager.wait_running("agent", 5)
