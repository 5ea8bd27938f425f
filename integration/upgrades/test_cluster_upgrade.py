"""A rolling upgrade of managers that are in use loses no write, and an older node cannot be a manager afterwards.

The older version is this one, told to keep to the previous level (`shoald --feature-level`).
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, MANAGERS, create, nodes, reachable, running, state_of, states
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL
from testkit.api_client import RequestFailed
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.invariants import assert_cluster_invariants
from testkit.recording_clients import Clients
from testkit.releases import level
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
BEFORE = MIN_FEATURE_LEVEL
OLD = ("--feature-level", str(BEFORE))


@pytest.fixture
def cluster(archive: Path) -> Iterator[Cluster]:
    """Three managers of the older version."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-upgrade-"))
    with Cluster("upgrade", folder, network="10.92.0") as made:
        first = made.bring_up(*OLD, managers=3, workers=0, archive=archive, image=IMAGE)
        wait_until(lambda: len(reachable(first)) == 3, what="three managers agree")
        first.set_heartbeat("10s")
        yield made
    shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.soak
def test_managers_are_upgraded_one_by_one_under_load(cluster: Cluster, archive: Path) -> None:
    """No write is lost, no container ended, no client kept waiting: true of every restart of managers, one
    after the other.
    """
    managers = [cluster.daemons[name] for name in MANAGERS]
    first = managers[0]
    create(first, "web", "--replicas", "3")
    first.wait_running("web", 3)
    before = running(cluster)
    assert level(first) == BEFORE
    leader = cluster.leader()
    with Clients(managers, seed=2, count=3) as clients:
        for place, daemon in enumerate((*(one for one in managers if one is not leader), leader)):
            daemon.stop()
            daemon.start()
            wait_until(
                lambda daemon=daemon: daemon.get("/nodes") and len(reachable(daemon)) == 3,
                what=f"{daemon.name} is a manager again",
            )
            create(daemon, f"web-{place}", "--replicas", "1")
            daemon.wait_running(f"web-{place}", 1)
        wait_until(
            lambda: {level(daemon) for daemon in managers} == {FEATURE_LEVEL}, what="the swarm's level rose"
        )
    print(f"rolling restart: slowest write {clients.slowest:.2f} s of {len(clients.acknowledged)}")
    assert not [daemon.name for daemon in managers if "shutdown timed out" in daemon.log.read_text()], (
        "all stopped in time"
    )
    assert clients.slowest <= scale_for_load(10)
    assert_cluster_invariants(managers, clients)
    assert before <= running(cluster)
    wait_until(lambda: set(states(first).values()) == {"ready"}, what="all nodes are ready")
    late = cluster.add("late").start(*OLD)
    late.import_image(IMAGE, archive, "ENV PATH=/bin")
    _no_way_back(cluster, managers[1], late)


def _no_way_back(cluster: Cluster, manager: Daemon, late: Daemon) -> None:
    """An older version can neither join as a manager, nor be promoted, nor come back as one."""
    first = cluster.daemons["m1"]
    levels = (f"feature level {BEFORE}", FEATURE_LEVEL)
    with pytest.raises(RequestFailed) as rejected:
        cluster.join(late, first, "manager")
    assert mentions(str(rejected.value), *levels, "manager")
    assert late.docker("info", "--format", "{{.Swarm.LocalNodeState}}") == "inactive"
    cluster.join(late, first, "worker")
    wait_until(lambda: "late" in nodes(first), what="the node's hostname is stored")
    with fails_with(*levels, "manager"):
        first.docker("node", "promote", "late")
    create(first, "old", "--constraint", "node.hostname==late")
    first.wait_running("old", 1)
    manager.stop()
    manager.start(*OLD)
    wait_until(
        lambda: mentions(_trouble(manager), *levels),
        what="it says what is wrong with it",
    )
    with fails_with(*levels):
        manager.docker("node", "ls")
    wait_until(
        lambda: any(mentions(one["Title"], manager.name) for one in first.problems("node_too_old")),
        what="the others say it too",
    )
    assert state_of(first, manager.name) == "ready", "it goes on as a worker, so its tasks are not replaced"
    first.docker("config", "create", "without-it", "-", stdin=b"x")
    manager.stop()
    manager.start()
    wait_until(lambda: len(reachable(manager)) == 3, what="the newer version is a manager again")
    late.stop()
    late.start()
    wait_until(
        lambda: "late" in first.docker("node", "promote", "late"),
        what="the worker was upgraded and can be promoted",
    )
    wait_until(lambda: len(reachable(first)) == 4, what="it is a manager")


def _trouble(daemon: Daemon) -> str:
    return daemon.docker("info", "--format", "{{.Swarm.Error}}")
