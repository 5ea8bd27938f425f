"""The tests of what Docker Swarm lacks share one cluster, a manager and two workers.

Each file leaves no service.
"""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.netlab import engine_skip_reason


@pytest.fixture(scope="package")
def cluster(archive: Path) -> Iterator[Cluster]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="shoal-extensions-"))
    with Cluster("extensions", folder, network="10.90.0") as running:
        running.bring_up("--metrics-addr", "0.0.0.0:9323", managers=1, workers=2, archive=archive)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def manager(cluster: Cluster) -> Iterator[Daemon]:
    yield cluster.daemons["m1"]
    cluster.daemons["m1"].remove_services()
