"""A swarm that an earlier version wrote to its disks continues with this one: every manager, every service,
every secret.
"""

import shutil
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from integration.state_sample import unpack
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.host_state import containers
from testkit.netlab import run_parallel
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
NODES = ("m1", "m2", "m3", "w1")
SAMPLES = [
    pytest.param(
        path.parent, id=path.parent.name, marks=[] if path.parent.name == "d1ab769" else pytest.mark.soak
    )
    for path in sorted((REPOSITORY / "tests" / "formats").glob("*/objects.json"))
]


@pytest.fixture(params=SAMPLES)
def cluster(request: pytest.FixtureRequest, archive: Path) -> Iterator[Cluster]:
    """Its four nodes at the addresses that they had, with new engines."""
    folder = Path(tempfile.mkdtemp(prefix="shoal-old-"))
    with Cluster("old", folder, network="10.97.0") as made:
        for name in NODES:
            daemon = made.add(name)
            unpack(request.param, name, daemon.folder / "data")

        def start(name: str) -> None:
            made.daemons[name].start()
            made.daemons[name].import_image("shoal-lab", archive, "ENV PATH=/bin")

        with engine_start_lock():
            run_parallel(start, NODES)
        # The samples contain no engine data, and a task is rejected while its pinned volume is missing.
        made.daemons["w1"].engine("volume", "create", "shop_data")
        yield made
    shutil.rmtree(folder, ignore_errors=True)


def test_its_managers_agree_and_its_services_run_again(cluster: Cluster) -> None:
    first = cluster.daemons["m1"]

    def runs(service: str, count: int) -> bool:
        """True if the engines have its tasks. The managers still know those of before as running."""
        tasks = {task["ID"] for task in first.tasks(service)}
        return len(tasks) == count and tasks <= {one.task for one in containers(cluster.daemons.values())}

    for service, count in {"shop_web": 2, "shop_db": 1, "each": 3, "moved": 3}.items():
        wait_until(partial(runs, service, count), what=f"{service} runs again")
    wait_until(
        lambda: {node["Status"]["State"] for node in first.get("/nodes")} == {"ready"},
        what="all nodes are back",
    )
    container = first.tasks("shop_web")[0]["Status"]["ContainerStatus"]["ContainerID"]
    assert first.docker("exec", container, "cat", "/etc/key").startswith("s3cret")
    assert first.docker("exec", container, "cat", "/settings") == "colour = Grün"
