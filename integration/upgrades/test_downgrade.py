"""The manual's way back from an upgraded cluster to the previous release works."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, MANAGERS, create, reachable, states
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, start_all
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
    upgrade_stopped,
)
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


@pytest.fixture(scope="module")
def old_source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("old"))


@pytest.fixture(scope="module")
def cluster(old_source: Path, archive: Path) -> Iterator[Cluster]:
    """Three managers that run the old code."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-upgrade-from-"))
    with Cluster("upgrade-from", folder, network="10.91.0", source=old_source) as made:
        first = made.bring_up(managers=3, workers=0, archive=archive, image=IMAGE)
        wait_until(lambda: len(reachable(first)) == 3, what="three managers agree")
        first.docker("config", "create", "kept", "-", stdin=b"x")
        create(first, "web", "--replicas", "3")
        first.wait_running("web", 3)
        first.shoal("cluster", "snapshot", "save", "-q", str(folder / "before.snap"))
        yield made
    shutil.rmtree(folder, ignore_errors=True)


def test_whole_cluster_returns_to_the_previous_release(cluster: Cluster, old_source: Path) -> None:
    """docs/guides/upgrade.md, "Downgrade"."""
    managers = [cluster.daemons[name] for name in MANAGERS]
    upgrade_stopped(*managers)
    for daemon in managers:
        daemon.stop()
        daemon.source = old_source
        (daemon.folder / "data" / "format").unlink()
        (daemon.folder / "data" / "swarm" / "raft").rename(daemon.folder / "data" / "raft.newer")
    first = managers[0]
    (first.folder / "data" / "swarm").rename(first.folder / "data" / "swarm.before")
    first.offline(
        "restore", str(cluster.folder / "before.snap"), "--advertise-addr", first.address, "--node", "m1"
    )
    start_all(*managers)
    wait_until(lambda: send_request(first, "GET", "/nodes").status == 200, what="the restored manager leads")
    first.docker("node", "promote", "m2", "m3")
    wait_until(lambda: len(reachable(first)) == 3, what="three managers agree")
    wait_until(lambda: set(states(first).values()) == {"ready"}, what="all nodes are ready")
    assert [one["Spec"]["Name"] for one in first.get("/configs")] == ["kept"]
    assert [one["Spec"]["Name"] for one in first.get("/services")] == ["web"]
    first.wait_running("web", 3)
