"""An operator who only does what `shoald recover` prints gets a real swarm back after any disaster.

.venv/bin/python -m integration.disasters.test_disasters FIRST COUNT
"""

import shutil
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from integration.disasters.disaster_rig import Night
from integration.disasters.recovery_operator import Operator
from testkit.cluster_rig import Cluster
from testkit.images import busybox_archive
from testkit.sampling import draw_seeds

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


def survive(seed: int, archive: Path, tell: Callable[[str], object]) -> None:
    """Break a swarm, and have it back.

    Nothing that is left on a disk may be lost unsaid, and no volume used twice.
    """
    folder, over = Path(tempfile.mkdtemp(prefix="shoal-disaster-")), threading.Event()
    with Cluster("disaster", folder, network="10.98.0") as cluster:
        night = Night(cluster, archive, Random(seed), tell)
        watching = threading.Thread(target=night.watch, args=(over,))
        watching.start()
        try:
            night.fall()
            left = night.on_disks()
            operator = Operator(night)
            operator.recover()
            assert left - night.configs() <= operator.named
        finally:
            over.set()
            watching.join()
        assert not night.twice
    shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.parametrize("seed", draw_seeds(4))
def test_a_tired_operator_has_a_real_swarm_back(seed: int, archive: Path) -> None:
    survive(seed, archive, print)


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    with tempfile.TemporaryDirectory() as home:
        image = busybox_archive(Path(home))
        for number in range(first, first + count):
            print(f"== seed {number}", flush=True)
            survive(number, image, lambda line: print(line, flush=True))
